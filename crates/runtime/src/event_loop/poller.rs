//! Waits for the event loop's next socket event, mailbox message, timer or signal.

use std::io::{self, ErrorKind};
use std::time::Duration;

use mio::{Events, Poll, Registry};
use mutirao_wire::time::Time;

use super::busy_poll::BusyPoll;
use super::clock::LoopClock;
use super::mailbox::LoopMailbox;
use super::scheduler::LoopScheduler;
use super::spin_guard::SpinGuard;
use super::tokens;
use crate::os;

pub(crate) struct Poller {
    poll: Poll,
    pub(super) mailbox: LoopMailbox,
    pub(super) alarm: os::PollAlarm,
    signals: Option<os::Signals>,
    busy_poll: BusyPoll,
    spin_guard: SpinGuard,
    /// Whether the core received a message in this iteration whose sender is waiting, and so is likely to send another
    /// soon.
    pub(super) expects_more: bool,
}

impl Poller {
    pub(super) fn new() -> io::Result<Poller> {
        let poll = Poll::new()?;
        Ok(Poller {
            alarm: os::PollAlarm::new(poll.registry(), tokens::ALARM)?,
            mailbox: LoopMailbox::new(poll.registry(), tokens::WAKER)?,
            poll,
            signals: None,
            busy_poll: BusyPoll::default(),
            spin_guard: SpinGuard::new(os::now()),
            expects_more: false,
        })
    }

    pub(crate) fn registry(&self) -> &Registry {
        self.poll.registry()
    }

    /// Makes signals stop the node gracefully instead of killing the process.
    pub(crate) fn watch_signals(&mut self) -> io::Result<()> {
        let stopper = self.mailbox.sender.stopper();
        self.signals = Some(os::Signals::watch(self.poll.registry(), tokens::SIGNALS, stopper)?);
        Ok(())
    }

    /// Takes the pending signals. `None` if no stop was requested. Otherwise the value says whether the signal forces
    /// an immediate exit if the node is already stopping, which SIGHUP does not.
    pub(super) fn take_signals(&mut self) -> Option<bool> {
        self.signals.as_mut().and_then(os::Signals::pending)
    }

    /// The minimum wait for this loop iteration. It is zero unless the loop has been spinning without doing work.
    pub(super) fn min_wait(&self, now: Time) -> Duration {
        self.spin_guard.min_wait(now)
    }

    /// Records whether this loop iteration did any work, and warns if the loop is spinning.
    pub(super) fn end_turn(&mut self, scheduler: &mut LoopScheduler) {
        if self.spin_guard.record_turn(std::mem::take(&mut scheduler.worked), scheduler.now) {
            log::warn!(
                target: crate::LOG,
                "bug: the event loop of this node spins without doing any work. The node continues, with a pause of \
                 10 ms after each idle turn. Please report this line"
            );
        }
    }

    /// Waits up to `timeout` for events, then updates `scheduler.now`.
    pub(super) fn wait(
        &mut self,
        events: &mut Events,
        timeout: Option<Duration>,
        scheduler: &mut LoopScheduler,
    ) -> io::Result<()> {
        // Busy-poll only after messages that reached the core. Requests that connections answer by themselves, such as
        // heartbeats, are cheaper to handle after a sleep, when several have accumulated.
        let is_busy = std::mem::take(&mut self.expects_more) && timeout != Some(Duration::ZERO);
        let begun = if is_busy { scheduler.clock.now() } else { scheduler.now };
        if !(is_busy && self.poll_briefly(events, begun, &mut scheduler.clock)?) {
            self.poll_once(events, timeout)?;
        }
        self.mailbox.mark_awake();
        scheduler.now = scheduler.clock.now();
        if is_busy {
            self.busy_poll.record_wait(scheduler.now.since(begun));
        }
        Ok(())
    }

    fn poll_once(&mut self, events: &mut Events, timeout: Option<Duration>) -> io::Result<()> {
        match self.poll.poll(events, timeout) {
            // A signal interrupted the wait. No action is needed here, because the next poll reports the signal as an
            // event.
            Err(error) if error.kind() == ErrorKind::Interrupted => {
                events.clear();
                Ok(())
            }
            result => result,
        }
    }

    /// Busy-polls for a short time instead of sleeping, if recent waits were short. Returns whether any event arrived,
    /// including that of the deadline timer.
    fn poll_briefly(&mut self, events: &mut Events, begun: Time, clock: &mut LoopClock) -> io::Result<bool> {
        let until = begun + self.busy_poll.spin_duration();
        if until == begun {
            return Ok(false);
        }
        loop {
            self.poll_once(events, Some(Duration::ZERO))?;
            if !events.is_empty() {
                return Ok(true);
            }
            if clock.now() >= until {
                self.busy_poll.record_miss();
                return Ok(false);
            }
            std::thread::yield_now();
        }
    }
}

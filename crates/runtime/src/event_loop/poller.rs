//! Waits for the next event: of a socket, of the mailbox, of the alarm, or a signal.

use std::io::{self, ErrorKind};
use std::time::Duration;

use mio::{Events, Poll, Registry};
use mutirao_wire::time::Time;

use super::busy_poll::BusyPoll;
use super::clock::Clock;
use super::mailbox::Mailbox;
use super::scheduler::Scheduler;
use super::spin_guard::SpinGuard;
use super::tokens;
use crate::os;

pub(crate) struct Poller {
    poll: Poll,
    pub(super) mailbox: Mailbox,
    pub(super) alarm: os::Alarm,
    signals: Option<os::Signals>,
    busy_poll: BusyPoll,
    spin_guard: SpinGuard,
    /// Whether the core got a message in this turn for which others wait. Their next one is likely to follow at once.
    pub(super) expects_more: bool,
}

impl Poller {
    pub(super) fn new() -> io::Result<Poller> {
        let poll = Poll::new()?;
        Ok(Poller {
            alarm: os::Alarm::new(poll.registry(), tokens::ALARM)?,
            mailbox: Mailbox::new(poll.registry(), tokens::WAKER)?,
            poll,
            signals: None,
            busy_poll: BusyPoll::default(),
            spin_guard: SpinGuard::new(os::now()),
            expects_more: false,
        })
    }

    /// Where sockets are registered.
    pub(crate) fn registry(&self) -> &Registry {
        self.poll.registry()
    }

    /// Makes signals stop the node gracefully instead of killing the process.
    pub(crate) fn watch_signals(&mut self) -> io::Result<()> {
        let stopper = self.mailbox.post.stopper();
        self.signals = Some(os::Signals::watch(self.poll.registry(), tokens::SIGNALS, stopper)?);
        Ok(())
    }

    /// Takes the signals that have come. `Some`: they ask to stop; `true` if they may also force that.
    pub(super) fn take_signals(&mut self) -> Option<bool> {
        self.signals.as_mut().and_then(os::Signals::pending)
    }

    /// The shortest wait of this turn. It is zero unless the loop has been spinning without work.
    pub(super) fn rest(&self, now: Time) -> Duration {
        self.spin_guard.rest(now)
    }

    /// Notes whether the turn that ends has done any work.
    pub(super) fn end_turn(&mut self, scheduler: &mut Scheduler) {
        if self.spin_guard.turned(std::mem::take(&mut scheduler.worked), scheduler.now) {
            log::warn!(
                target: crate::LOG,
                "bug: the event loop of this node spins without doing any work. The node continues, with a pause of 10 ms after each idle turn. \
                 Please report this line"
            );
        }
    }

    /// Waits for events, at most for `timeout`, and sets the time of the turn.
    pub(super) fn wait(
        &mut self,
        events: &mut Events,
        timeout: Option<Duration>,
        scheduler: &mut Scheduler,
    ) -> io::Result<()> {
        // Poll briefly only after messages for the core. Requests that the sessions answer themselves are handled more
        // cheaply in larger bursts.
        let is_busy = std::mem::take(&mut self.expects_more) && timeout != Some(Duration::ZERO);
        let begun = if is_busy { scheduler.clock.now() } else { scheduler.now };
        if !(is_busy && self.poll_briefly(events, begun, &mut scheduler.clock)?) {
            self.poll_once(events, timeout)?;
        }
        self.mailbox.wakes_up();
        scheduler.now = scheduler.clock.now();
        if is_busy {
            self.busy_poll.waited(scheduler.now.since(begun));
        }
        Ok(())
    }

    fn poll_once(&mut self, events: &mut Events, timeout: Option<Duration>) -> io::Result<()> {
        match self.poll.poll(events, timeout) {
            Ok(()) => Ok(()),
            // A signal interrupted the wait. It has its own event.
            Err(error) if error.kind() == ErrorKind::Interrupted => {
                events.clear();
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    /// Polls for events for a short time instead of sleeping, if that is likely to help. Returns whether there are
    /// any, the alarm included.
    fn poll_briefly(&mut self, events: &mut Events, begun: Time, clock: &mut Clock) -> io::Result<bool> {
        let until = begun + self.busy_poll.time();
        if until == begun {
            return Ok(false);
        }
        loop {
            self.poll_once(events, Some(Duration::ZERO))?;
            if !events.is_empty() {
                return Ok(true);
            }
            if clock.now() >= until {
                self.busy_poll.in_vain();
                return Ok(false);
            }
            std::thread::yield_now();
        }
    }
}

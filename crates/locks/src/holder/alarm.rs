//! The current time, and an alarm on a clock that includes suspended time, so that a due alarm rings as soon as the
//! machine wakes up.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mio::{Events, Poll, Token, Waker};
use mutirao_runtime as runtime;
use mutirao_wire::time::Time;

use super::{ClockPair, os};

/// The current time on both clocks.
pub(super) fn now() -> ClockPair {
    // A clock before 1970 reads as zero, so no scheduled run is due.
    let unix = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
    ClockPair { at: mutirao_os::now(), unix }
}

/// Estimates when this process started. Call it early: the estimate uses CPU time, which equals the process's age only
/// until it first blocks.
pub(super) fn process_start() -> ClockPair {
    // CPU time is inherited across `exec`. Cap it at the time needed to load this program, since any more was used by
    // the previous one.
    const LOADING: Duration = Duration::from_millis(10);
    let age = os::cpu_time().min(LOADING);
    let now = now();
    ClockPair { at: now.at - age, unix: now.unix.saturating_sub(age) }
}

/// Shortest time until an alarm rings. It limits the CPU load if something is always due.
const MIN_DELAY: Duration = Duration::from_millis(1);

/// The longest sleep on systems whose timeouts may not advance while the machine is suspended.
const MAX_SLEEP: Duration = Duration::from_millis(200);

/// Calls a function on its own thread at the chosen time.
pub(super) struct AlarmThread {
    /// The time at which the alarm rings, in microseconds; [`Time::FAR`] if it is not set.
    at: Arc<AtomicU64>,
    /// Tells the thread that the time has changed.
    waker: Waker,
}

impl AlarmThread {
    /// Creates an alarm that is not set.
    pub(super) fn new(mut ring: impl FnMut() + Send + 'static) -> io::Result<AlarmThread> {
        let mut poll = Poll::new()?;
        let waker = Waker::new(poll.registry(), Token(0))?;
        let mut timer = runtime::PollAlarm::new(poll.registry(), Token(1))?;
        let at = Arc::new(AtomicU64::new(Time::FAR.as_micros()));
        let due = Arc::clone(&at);
        let wait = move || {
            let mut events = Events::with_capacity(4);
            loop {
                let at = due.load(Ordering::SeqCst);
                let now = mutirao_os::now();
                if Time::from_micros(at) <= now {
                    let far = Time::FAR.as_micros();
                    // Do not ring if the alarm was set to another time in the meantime.
                    if due.compare_exchange(at, far, Ordering::SeqCst, Ordering::SeqCst).is_ok() {
                        ring();
                    }
                    continue;
                }
                let timeout = timer.arm(Time::from_micros(at), now).map(|left| left.min(MAX_SLEEP));
                // An interrupted wait only causes an extra iteration.
                if poll.poll(&mut events, timeout).is_ok() && events.iter().any(|event| event.token() == Token(1)) {
                    timer.rang();
                }
            }
        };
        thread::Builder::new().name("alarm".to_owned()).spawn(wait)?;
        Ok(AlarmThread { at, waker })
    }

    /// Sets the time of the alarm, or turns it off with `None`. A past time rings almost at once.
    pub(super) fn set(&self, at: Option<Time>) {
        let soon = mutirao_os::now() + MIN_DELAY;
        self.at.store(at.map_or(Time::FAR, |at| at.max(soon)).as_micros(), Ordering::SeqCst);
        if let Err(error) = self.waker.wake() {
            // Cannot happen, because the thread lives as long as this process.
            log::error!("timer: {error}");
        }
    }
}

#[cfg(test)]
mod tests {
    use crossbeam_channel::unbounded;

    use super::*;

    #[test]
    fn the_alarm_fires_on_time_unless_it_is_postponed() {
        let (rings, rang) = unbounded();
        let alarm = AlarmThread::new(move || rings.send(mutirao_os::now()).unwrap()).unwrap();
        for pause in [0, 5, 30] {
            let at = mutirao_os::now() + Duration::from_millis(pause);
            alarm.set(Some(at));
            assert!(rang.recv_timeout(Duration::from_secs(20)).unwrap() >= at);
        }
        let at = mutirao_os::now() + Duration::from_millis(20);
        alarm.set(Some(at));
        alarm.set(None);
        // If this thread was delayed past `at` before it cancelled the alarm, the alarm may legitimately have rung.
        let was_too_late = mutirao_os::now() >= at;
        assert!(rang.recv_timeout(Duration::from_millis(60)).is_err() || was_too_late);
        alarm.set(Some(Time::from_micros(1)));
        assert!(rang.recv_timeout(Duration::from_secs(20)).is_ok(), "what is over rings at once");
    }
}

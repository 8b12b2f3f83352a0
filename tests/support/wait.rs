//! Waiting for conditions. No other module of the tests puts a thread to sleep.

use std::time::{Duration, Instant};

/// How long a condition may take to come true before a test fails. Generous: tests share two cores.
pub(crate) const DEADLINE: Duration = Duration::from_secs(20);

/// How long a test waits for a guest. It gets only the CPU that others leave: beside six busy sessions, a command
/// of 30 ms takes 10 s.
pub(crate) const GUEST_DEADLINE: Duration = Duration::from_secs(300);

/// Blocks until `condition` is true, or panics after [`DEADLINE`] naming `what` was waited for.
pub(crate) fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    wait_for(what, || condition().then_some(()))
}

/// Blocks until `probe` finds something, or panics after [`DEADLINE`] naming `what` was waited for.
pub(crate) fn wait_for<T>(what: &str, probe: impl FnMut() -> Option<T>) -> T {
    wait_within(DEADLINE, what, probe)
}

/// The same with another deadline.
pub(crate) fn wait_within<T>(deadline: Duration, what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    poll(deadline, || probe().ok_or(())).unwrap_or_else(|()| panic!("waited {deadline:?} in vain for: {what}"))
}

/// Blocks until `probe` succeeds, or panics after [`DEADLINE`] with its last error, which says what is missing.
pub(crate) fn wait_ok(what: &str, probe: impl FnMut() -> Result<(), String>) {
    poll(DEADLINE, probe).unwrap_or_else(|missing| panic!("waited {DEADLINE:?} in vain for {what}: {missing}"));
}

/// The first success of `probe`, or its last error once `deadline` has passed.
pub(crate) fn poll<T, E>(deadline: Duration, mut probe: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    let started = Instant::now();
    loop {
        let outcome = probe();
        if outcome.is_ok() || started.elapsed() >= deadline {
            return outcome;
        }
        // A long wait probes less often: each probe takes CPU from the node that is waited for.
        sleep((started.elapsed() / 8).clamp(Duration::from_millis(5), Duration::from_millis(50)));
    }
}

/// Looks for all of `duration`, ten times a second and once more at its end.
pub(crate) fn watch(duration: Duration, mut look: impl FnMut()) {
    let started = Instant::now();
    while started.elapsed() < duration {
        look();
        sleep(Duration::from_millis(100).min(duration.saturating_sub(started.elapsed())));
    }
    look();
}

/// Sleeps where time itself is meant: between two probes, as the pace of a played program, or as the length of a fault.
/// It never orders two events; [`wait_until`] does that.
pub(crate) fn sleep(duration: Duration) {
    std::thread::sleep(duration);
}

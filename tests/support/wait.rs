//! Waiting for conditions. No other module of the tests puts a thread to sleep.

use std::time::{Duration, Instant};

/// How long a condition may take to come true before a test fails. Generous: tests share two cores.
pub(crate) const DEADLINE: Duration = Duration::from_secs(20);

/// Blocks until `condition` is true, or panics after [`DEADLINE`] naming `what` was waited for.
pub(crate) fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    wait_for(what, || condition().then_some(()))
}

/// Blocks until `probe` finds something, or panics after [`DEADLINE`] naming `what` was waited for.
pub(crate) fn wait_for<T>(what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(found) = probe() {
            return found;
        }
        assert!(started.elapsed() < DEADLINE, "waited {DEADLINE:?} in vain for: {what}");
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

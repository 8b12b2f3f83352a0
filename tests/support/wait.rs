//! Polls for conditions with a deadline. This is the only test module that sleeps.

use std::time::{Duration, Instant};

/// How long a test waits for a condition before it fails. This is generous, because tests share two cores.
pub(crate) const DEADLINE: Duration = Duration::from_secs(20);

/// How long a test waits for a guest job. Guests only get idle CPU time: next to six busy sessions, a command of 30 ms
/// takes 10 s.
pub(crate) const GUEST_DEADLINE: Duration = Duration::from_secs(300);

/// Blocks until `condition` is true. Panics after [`DEADLINE`], with `what` in the message.
pub(crate) fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    wait_for(what, || condition().then_some(()))
}

/// Blocks until `probe` returns a value. Panics after [`DEADLINE`], with `what` in the message.
pub(crate) fn wait_for<T>(what: &str, probe: impl FnMut() -> Option<T>) -> T {
    wait_within(DEADLINE, what, probe)
}

/// Like `wait_for`, with another deadline.
pub(crate) fn wait_within<T>(deadline: Duration, what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    poll(deadline, || probe().ok_or(())).unwrap_or_else(|()| panic!("waited {deadline:?} in vain for: {what}"))
}

/// Blocks until `probe` succeeds, or panics after [`DEADLINE`] with its last error, which says what is missing.
pub(crate) fn wait_ok(what: &str, probe: impl FnMut() -> Result<(), String>) {
    poll(DEADLINE, probe).unwrap_or_else(|missing| panic!("waited {DEADLINE:?} in vain for {what}: {missing}"));
}

/// Retries `probe` until it succeeds. Returns its last error once `deadline` has passed.
pub(crate) fn poll<T, E>(deadline: Duration, mut probe: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    let started = Instant::now();
    loop {
        let outcome = probe();
        if outcome.is_ok() || started.elapsed() >= deadline {
            return outcome;
        }
        // Back off, because each probe takes CPU time away from the node being waited for.
        sleep((started.elapsed() / 8).clamp(Duration::from_millis(5), Duration::from_millis(50)));
    }
}

/// Calls `check` ten times a second for `duration`, and once more at the end.
pub(crate) fn watch(duration: Duration, mut check: impl FnMut()) {
    let started = Instant::now();
    while started.elapsed() < duration {
        check();
        sleep(Duration::from_millis(100).min(duration.saturating_sub(started.elapsed())));
    }
    check();
}

/// Sleeps when the delay itself matters: between two probes, as the interval of a fake program, or as the length of a
/// fault. Never use it to order two events; use [`wait_until`] for that.
pub(crate) fn sleep(duration: Duration) {
    std::thread::sleep(duration);
}

//! Tells cheaply that no process of a tree has run since the last look, so that the next one would find the same.
//!
//! Measuring a tree takes over a millisecond, which adds up on a worker with many commands that only wait.

use std::time::Duration;

use mutirao_wire::time::Time;

/// A search can miss a process, so even a tree at rest gets a look this often.
const LONGEST: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Rest {
    /// The processes that the last look has found.
    ids: Vec<i32>,
    /// Their CPU times from before that look.
    times: Option<Vec<Duration>>,
    ends: Time,
}

impl Rest {
    /// Whether a look can be left out. If not, make it and call [`Rest::found`].
    pub(super) fn lasts(&mut self, now: Time) -> bool {
        let before = std::mem::replace(&mut self.times, self.ids.iter().map(|id| cpu_time(*id)).collect());
        now < self.ends && before.is_some() && before == self.times
    }

    pub(super) fn found(&mut self, ids: Vec<i32>, now: Time) {
        self.ends = if ids == self.ids && !ids.is_empty() { now + LONGEST } else { now };
        self.ids = ids;
    }
}

/// Of all its threads, exact to the nanosecond.
#[cfg(target_os = "linux")]
fn cpu_time(id: i32) -> Option<Duration> {
    Some(nix::time::clock_getcpuclockid(nix::unistd::Pid::from_raw(id)).ok()?.now().ok()?.into())
}

#[cfg(not(target_os = "linux"))]
fn cpu_time(_id: i32) -> Option<Duration> {
    None
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn only_a_process_that_does_not_run_is_at_rest_and_not_for_ever() {
        let mut rest = Rest::default();
        let mut skips = |id: u32, now: Time| {
            let lasts = rest.lasts(now);
            rest.found(vec![id.cast_signed()], now);
            lasts
        };
        assert!(!(0..5).any(|_| skips(std::process::id(), Time::ZERO)));
        let mut waiting = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        assert!((0..100_000_000).any(|_| skips(waiting.id(), Time::ZERO)));
        assert!(!skips(waiting.id(), Time::ZERO + LONGEST));
        waiting.wait().unwrap();
        assert!(!skips(waiting.id(), Time::ZERO + LONGEST));
    }
}

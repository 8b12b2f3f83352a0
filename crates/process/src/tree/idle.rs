//! Detects cheaply that no process of a tree has run since its resource usage was last sampled, so that the next sample
//! can be skipped.
//!
//! Measuring a tree takes over a millisecond, which adds up on a worker with many commands that only wait.

use std::time::Duration;

use mutirao_primitives::time::Time;

/// Even a tree that seems idle is sampled this often, because the previous sample may have missed one of its processes.
const MAX_SKIP_TIME: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct IdleDetector {
    /// The processes found by the last sample.
    ids: Vec<i32>,
    /// The CPU times of those processes just before that sample.
    times: Option<Vec<Duration>>,
    expires_at: Time,
}

impl IdleDetector {
    /// Whether the next sample can be skipped. If not, take it and call [`IdleDetector::record_sample`].
    pub(super) fn is_idle(&mut self, now: Time) -> bool {
        let before = std::mem::replace(&mut self.times, self.ids.iter().map(|id| cpu_time(*id)).collect());
        now < self.expires_at && before.is_some() && before == self.times
    }

    pub(super) fn record_sample(&mut self, ids: Vec<i32>, now: Time) {
        self.expires_at = if ids == self.ids && !ids.is_empty() { now + MAX_SKIP_TIME } else { now };
        self.ids = ids;
    }
}

/// The CPU time of all threads of a process, with nanosecond precision.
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
    fn only_a_sleeping_process_counts_as_idle_and_only_for_a_limited_time() {
        let mut idle = IdleDetector::default();
        let mut skips = |id: u32, now: Time| {
            let is_idle = idle.is_idle(now);
            idle.record_sample(vec![id.cast_signed()], now);
            is_idle
        };
        assert!(!(0..5).any(|_| skips(std::process::id(), Time::ZERO)));
        let mut waiting = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        assert!((0..100_000_000).any(|_| skips(waiting.id(), Time::ZERO)));
        assert!(!skips(waiting.id(), Time::ZERO + MAX_SKIP_TIME));
        waiting.wait().unwrap();
        assert!(!skips(waiting.id(), Time::ZERO + MAX_SKIP_TIME));
    }
}

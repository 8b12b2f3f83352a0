//! Decides how long a resident process may wait for another job.

use std::path::{Path, PathBuf};
use std::time::Duration;

use mutirao_wire::command::ResidentRequest;

/// An idle process is stopped after this long, unless its first job set a different timeout.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A sandboxed process must not hold the machine owner's memory for longer than this without a job.
const MAX_SANDBOXED_IDLE: Duration = Duration::from_secs(600);

/// How long a process waits for another job.
pub(super) enum IdlePolicy {
    For(Duration),
    WhileExists(PathBuf),
}

impl IdlePolicy {
    pub(super) fn of(resident: &ResidentRequest, is_sandboxed: bool) -> IdlePolicy {
        let time = resident.idle_ms.map_or(IDLE_TIMEOUT, Duration::from_millis);
        match &resident.while_exists {
            _ if is_sandboxed => IdlePolicy::For(time.min(MAX_SANDBOXED_IDLE)),
            Some(path) if Path::new(path).exists() => IdlePolicy::WhileExists(path.into()),
            _ => IdlePolicy::For(time),
        }
    }

    pub(super) fn left_after(&self, idle: Duration) -> Duration {
        match self {
            IdlePolicy::For(time) => time.saturating_sub(idle),
            IdlePolicy::WhileExists(path) if path.exists() => Duration::MAX,
            IdlePolicy::WhileExists(_) => Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn only_an_unsandboxed_process_gets_the_idle_timeout_that_its_job_asks_for() {
        let hour = Duration::from_secs(3600);
        let dir = TempDir::new().unwrap();
        let while_exists = Some(dir.path().display().to_string());
        let resident = ResidentRequest { idle_ms: Some(3_600_000), while_exists, ..ResidentRequest::default() };
        assert!(IdlePolicy::of(&resident, true).left_after(MAX_SANDBOXED_IDLE).is_zero());
        let idle_policy = IdlePolicy::of(&resident, false);
        assert!(!idle_policy.left_after(2 * hour).is_zero());
        drop(dir);
        assert!(idle_policy.left_after(Duration::ZERO).is_zero());
        assert_eq!(IdlePolicy::of(&resident, false).left_after(Duration::ZERO), hour);
    }
}

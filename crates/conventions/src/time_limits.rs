//! How much time is set aside for setting up and for stopping a job.

use std::time::Duration;

/// How long a job may spend on its setup before its own time limit, `job_limit`, starts to count.
pub fn max_setup_time(job_limit: Duration) -> Duration {
    job_limit.max(Duration::from_secs(3600))
}

/// The maximum time needed to stop a job. With a checkpoint, SIGTERM may be delayed by up to one more grace period so
/// that a write can finish.
pub fn max_stop_time(grace_period: Duration, has_checkpoint: bool) -> Duration {
    grace_period.saturating_mul(if has_checkpoint { 2 } else { 1 })
}

/// The part of a worker's `lifetime` that is available to jobs without a checkpoint. The rest is reserved for stopping
/// them.
pub fn time_for_jobs(lifetime: Duration) -> Duration {
    lifetime - (lifetime / 10).min(Duration::from_secs(30))
}

//! Keeps the job options `PREEMPTIBLE` and `GPU_MEMORY` away from earlier releases, which would ignore them.
//!
//! A master adds [`NEED`] to the needs of a job with either option. No worker lists that need, so a lender or backup
//! running an earlier release finds no worker for the job. A job that is only preemptible is placed without the need,
//! because any worker can stop a job.

/// The need that is added to a job with `PREEMPTIBLE` or `GPU_MEMORY`. They share it, because a job has few names.
pub const NEED: &str = "mutirao-sharing";

//! Grace periods for running attempts when another node stops responding.
//!
//! After [`crate::lost_after`], an unresponsive node gets no new work. In a lab, its running attempts count as lost
//! only after a grace period, which grows with the age of the attempt. The side running an attempt always waits longer
//! than the side that would rerun it.

use std::time::Duration;

/// The upper limit of any grace period.
pub const MAX_GRACE: Duration = Duration::from_secs(30 * 60);

/// Roughly how long a machine takes to reboot.
const REBOOT_TIME: Duration = Duration::from_secs(120);

/// Whether a node grants a grace period to attempts on an unresponsive connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum GracePolicy {
    /// No grace period: `rerun_after` and `stop_after` both return zero.
    #[default]
    Strict,
    /// The grace period grows with the age of the attempt. Used in labs.
    Growing,
}

impl GracePolicy {
    /// How long a node may be unresponsive before its attempt of this age is rerun elsewhere.
    pub fn rerun_after(self, age: Duration) -> Duration {
        match self {
            GracePolicy::Strict => Duration::ZERO,
            GracePolicy::Growing => (age / 4).min(MAX_GRACE),
        }
    }

    /// How long the master may be unresponsive before a running attempt of this age may be stopped.
    pub fn stop_after(self, age: Duration) -> Duration {
        match self {
            GracePolicy::Strict => Duration::ZERO,
            GracePolicy::Growing => age.saturating_mul(10).clamp(REBOOT_TIME, MAX_GRACE),
        }
    }
}

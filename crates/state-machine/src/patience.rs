//! How long work outlasts the silence of another node.
//!
//! After [`crate::lost_after`], a silent node gets nothing new. In a lab its work is not lost yet: that takes a second
//! timeout, which grows with the age of the attempt. The side that runs an attempt always waits longer than the side
//! that would repeat it.

use std::time::Duration;

/// The longest silence that anybody waits for.
pub const LONGEST: Duration = Duration::from_secs(30 * 60);

/// About as long as a machine takes to restart.
const REBOOT: Duration = Duration::from_secs(120);

/// Whether a node has the second timeout.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Patience {
    /// It has none, so both durations are zero.
    #[default]
    Strict,
    /// The node belongs to a lab.
    Growing,
}

impl Patience {
    /// The silence after which an attempt of this age is repeated elsewhere.
    pub fn before_repeating(self, age: Duration) -> Duration {
        match self {
            Patience::Strict => Duration::ZERO,
            Patience::Growing => (age / 4).min(LONGEST),
        }
    }

    /// The silence of its master after which a running attempt of this age may be stopped.
    pub fn before_stopping(self, age: Duration) -> Duration {
        match self {
            Patience::Strict => Duration::ZERO,
            Patience::Growing => age.saturating_mul(10).clamp(REBOOT, LONGEST),
        }
    }
}

//! The named resources that describe a worker's software, and the keys of `WHY` that tell a user when this software
//! does not match a job.

use crate::declaration::declare::{Sparse, declare};

/// The prefix of the resource for the minor version that `python3` runs on the worker, such as
/// `mutirao-runs-python3-11`.
pub const RUNS_PYTHON: &str = "mutirao-runs-python3-";

/// The prefix of the resource for the `python3` version that sandboxed guests get, if it differs from the worker's own.
pub const GUESTS_PYTHON: &str = "mutirao-guests-python3-";

/// Like `GUESTS_PYTHON`, for guests from a circle that the worker does not trust, if they get a different version from
/// other guests.
pub const CIRCLES_PYTHON: &str = "mutirao-circles-python3-";

declare! {
    /// Extra keys of the answer to `WHY`, for a command in a batch, a job that depends on its worker's software, or one
    /// that is kept from neighbours.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct SoftwareAdvice {
        /// `NOTES`: which workers or neighbours cannot run the job's workload, and why. A note's text does not change
        /// while it remains true.
        pub notes: Vec<String> = "NOTES" as Sparse,
        /// `INSTALLING`: a status message, if jobs like this one are waiting for an installation. It changes every 30
        /// seconds.
        pub installing: Option<String> = "INSTALLING",
        /// `IDLE_NEIGHBOURS`: jobs like this one are waiting because of `LAB_ONLY`, and a neighbour has had a free slot
        /// meanwhile.
        pub has_idle_neighbours: bool = "IDLE_NEIGHBOURS" as Sparse,
        /// `ASK_AGAIN`: always true, because the other keys may change while the jobs run.
        pub ask_again: bool = "ASK_AGAIN" as Sparse,
    }
}

/// Whether the resource name is a platform, such as `linux-x86_64`.
pub fn is_platform(name: &str) -> bool {
    ["linux-", "macos-", "windows-"].iter().any(|start| name.starts_with(start))
}

//! What a worker reports about its software, and the keys of `WHY` that tell a user when this software
//! does not match a job.

use crate::declaration::declare::{NodeName, Sparse, declare};

declare! {
    /// What a worker's built-in `shell` service can do.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct ShellFeatures {
        /// `CONDA`: it can install environments.
        pub conda: bool = "CONDA" as Sparse,
        /// `OWN_PATH`: it can show its own lab's jobs their project at the project's own path.
        pub own_path: bool = "OWN_PATH" as Sparse,
        /// `PYTHON`: the version that `python3` runs, such as `3.11`.
        pub python: Option<String> = "PYTHON" as NodeName,
        /// `GUEST_PYTHON`: the version that sandboxed guests get, if it differs from `PYTHON`.
        pub guest_python: Option<String> = "GUEST_PYTHON" as NodeName,
        /// `CIRCLE_PYTHON`: the version for guests from a circle that the worker does not trust, if it differs from
        /// that of other guests.
        pub circle_python: Option<String> = "CIRCLE_PYTHON" as NodeName,
    }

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

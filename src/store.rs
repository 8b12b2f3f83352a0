//! A node's persistent state.

#[doc(inline)]
pub use mutirao_store::{LogWriter, Owner, SealError, SealKey, StateDir, StateError, Writer, age, default_base};

/// The persistent state of the consensus group.
pub mod group {
    #[doc(inline)]
    pub use mutirao_store::group::{GroupNote, GroupStore, GroupWriter, describe};
}

/// The stored jobs.
pub mod jobs {
    #[doc(inline)]
    pub use mutirao_store::jobs::{JobStore, JobWriter, Recovered, StoreNote};
}

//! The task CONTROL: an operator decides about one worker.

use super::ServerId;
use super::declare::{Sentence, declare, words};

words! {
    /// What to do with a worker.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
    pub enum ControlAction of "DRAIN, RESUME or RELEASE" {
        /// Let it finish its jobs, and give it no more.
        Drain = "DRAIN",
        /// Undo `DRAIN`.
        Resume = "RESUME",
        /// End its loan, so that it goes home.
        Release = "RELEASE",
    }
}

declare! {
    /// `CONTROL`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Control {
        /// `ACTION`.
        pub action: ControlAction = "ACTION",
        /// `WORKER_UUID`: the id of the worker, or its name.
        pub worker: ServerId = "WORKER_UUID",
    }

    /// The answer to `CONTROL`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct ControlAnswer {
        /// `WORKER_UUID`: the id of the worker.
        pub worker: ServerId = "WORKER_UUID",
        /// `DETAIL`: one sentence on what happens now.
        pub detail: String = "DETAIL" as Sentence,
    }
}

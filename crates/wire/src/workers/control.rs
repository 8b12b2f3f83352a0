//! The task CONTROL: an operator decides about one worker or master.

use serde::{Deserialize, Serialize};

use crate::declaration::declare::{Sentence, Sparse, declare, words};
use crate::{Address, ServerId};

/// The shared value `mutirao.drain:ID` exists while this worker or master is drained. It holds a [`DrainMark`].
pub const DRAIN_PREFIX: &str = "mutirao.drain:";

/// How the `REASON` of a drained master begins in `NODES`.
pub const DRAINED: &str = "drained by an operator";

/// The longest key of a shared value, in bytes.
const MAX_KEY_BYTES: usize = 128;

/// The stored fact that a node is drained.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub struct DrainMark {
    pub id: String,
    pub name: String,
    /// Whether the node is a master.
    #[serde(default)]
    pub master: bool,
    /// The only master at which the mark counts. Ids of foreign workers are not unique among masters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<String>,
}

impl DrainMark {
    /// The key of its shared value.
    pub fn key(&self) -> String {
        let at = self.at.as_ref().map(|at| format!("{at}:")).unwrap_or_default();
        let mut key = format!("{DRAIN_PREFIX}{at}{}", self.id);
        while key.len() > MAX_KEY_BYTES {
            key.pop();
        }
        key
    }
}

words! {
    /// What to do with a worker or a master.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
    pub enum ControlAction of "DRAIN, RESUME, RELEASE or CHECK" {
        /// Let it finish its jobs, and give it no more.
        Drain = "DRAIN",
        /// Undo `DRAIN`.
        Resume = "RESUME",
        /// End its loan, so that it goes home.
        Release = "RELEASE",
        /// Tell whether a drained node can be switched off. Changes nothing.
        Check = "CHECK",
    }
}

declare! {
    /// `CONTROL`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Control {
        /// `ACTION`.
        pub action: ControlAction = "ACTION",
        /// `WORKER_UUID`: the id or name of the worker or master.
        pub worker: ServerId = "WORKER_UUID",
    }

    /// The answer to `CONTROL`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct ControlAnswer {
        /// `WORKER_UUID`: the id of the worker or master.
        pub worker: ServerId = "WORKER_UUID",
        /// `DETAIL`: one sentence on what happens now.
        pub detail: String = "DETAIL" as Sentence,
        /// `SAFE`: the answer to `CHECK` is that the node can be switched off.
        pub safe: bool = "SAFE" as Sparse,
        /// `ADDRESS`: the node is another master, and answers `CHECK` there.
        pub address: Option<Address> = "ADDRESS",
    }
}

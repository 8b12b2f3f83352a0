//! The CONTROL task, with which an operator drains, resumes or releases a worker or master.

use serde::{Deserialize, Serialize};

use crate::declaration::declare::{MessageText, Sparse, declare, words};
use crate::{Address, ServerId};

/// The shared value `mutirao.drain:ID` exists while this worker or master is drained. It holds a [`DrainMark`].
pub const DRAIN_PREFIX: &str = "mutirao.drain:";

/// The longest key of a shared value, in bytes.
const MAX_KEY_BYTES: usize = 128;

/// The stored record that a node is drained.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub struct DrainMark {
    pub id: String,
    pub name: String,
    /// Whether the node is a master.
    #[serde(default)]
    pub master: bool,
    /// If set, the only master at which the worker is drained. This is needed because third-party worker ids are not
    /// unique across masters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<String>,
}

impl DrainMark {
    /// The key of the shared value that holds this mark.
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
        /// Let the node finish its jobs, and give it no new ones.
        Drain = "DRAIN",
        /// Undo `DRAIN`.
        Resume = "RESUME",
        /// End the worker's loan, so that it returns to its lender.
        Release = "RELEASE",
        /// Report whether a drained node can safely be switched off, without changing anything.
        Check = "CHECK",
    }
}

declare! {
    /// `CONTROL`: an operator's command for one node.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Control {
        /// `ACTION` to perform.
        pub action: ControlAction = "ACTION",
        /// `WORKER_UUID`: the id or name of the worker or master.
        pub worker: ServerId = "WORKER_UUID",
    }

    /// The answer to `CONTROL`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct ControlAnswer {
        /// `WORKER_UUID`: the id of the worker or master.
        pub worker: ServerId = "WORKER_UUID",
        /// `DETAIL`: a one-sentence description of the effect.
        pub detail: String = "DETAIL" as MessageText,
        /// `SAFE`: in answer to `CHECK`, whether the node can be switched off.
        pub safe: bool = "SAFE" as Sparse,
        /// `ADDRESS`: if the node is another master, the address to send `CHECK` to.
        pub address: Option<Address> = "ADDRESS",
    }
}

//! `NON_VOTERS` in the answer to `ELECT`: the ALIVE peers that are not members of the group, and why.

use crate::Address;
use crate::declaration::codecs::AtMost;
use crate::declaration::declare::{Value, declare, words};

/// The most peers that an answer names.
pub const MAX_NON_VOTERS: usize = 64;

words! {
    /// Why a peer does not vote.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub enum NonVoterCause of "the code of a cause" else Other {
        /// It is a native master that listens on loopback, and answers only heartbeats from other machines.
        HeartbeatsOnly = "HEARTBEATS_ONLY",
        /// It is in another group of the same name.
        SeparateGroup = "SEPARATE_GROUP",
        /// It is a program that takes no part in elections.
        ThirdParty = "THIRD_PARTY",
        /// It is still joining, or has left its group.
        NoGroup = "NO_GROUP",
        /// Its group has another name.
        OtherGroup = "OTHER_GROUP",
        /// It is a worker.
        Worker = "WORKER",
        /// A cause that this release does not know.
        Other = "OTHER",
    }
}

declare! {
    /// An ALIVE peer that is not a member of the group.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct NonVoter {
        /// `NAME`, or its id if it has told no name.
        pub name: String = "NAME",
        /// `ADDRESS` at which the speaker calls it.
        pub address: Address = "ADDRESS",
        /// `CAUSE`: the code for the reason.
        pub cause: NonVoterCause = "CAUSE",
        /// `REASON`: one sentence.
        pub reason: String = "REASON",
    }

    /// The key that the answer to `ELECT` has if there are such peers.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct NonVoters {
        /// `NON_VOTERS`.
        pub peers: Vec<NonVoter> = "NON_VOTERS" as AtMost<MAX_NON_VOTERS>,
    }
}

impl NonVoters {
    /// The peers that an answer to `ELECT` names. Earlier releases name none.
    pub fn in_line(line: &str) -> Vec<NonVoter> {
        NonVoters::read_json(line).map(|found| found.peers).unwrap_or_default()
    }
}

//! `NON_VOTERS` in the answer to `ELECT`: the ALIVE peers that are not members of the group, and why.

use crate::Address;
use crate::declaration::codecs::AtMost;
use crate::declaration::declare::{FieldValue, declare, words};

/// The maximum number of peers that an answer names.
pub const MAX_NON_VOTERS: usize = 64;

words! {
    /// Why a peer does not vote.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub enum NonVoterCause of "the code of a cause" else Other {
        /// The peer is a native master that listens on loopback, and answers only heartbeats from other machines.
        HeartbeatsOnly = "HEARTBEATS_ONLY",
        /// The peer is in a different group with the same name.
        SeparateGroup = "SEPARATE_GROUP",
        /// The peer is a third-party program that does not take part in elections.
        ThirdParty = "THIRD_PARTY",
        /// The peer is still joining, or has left its group.
        NoGroup = "NO_GROUP",
        /// The peer's group has a different name.
        OtherGroup = "OTHER_GROUP",
        /// The peer is a worker.
        Worker = "WORKER",
        /// A cause that this release does not know.
        Other = "OTHER",
    }
}

declare! {
    /// An ALIVE peer that is not a member of the group.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct NonVoter {
        /// `NAME` of the peer, or its id if it has not sent a name.
        pub name: String = "NAME",
        /// `ADDRESS` at which the responding node connects to the peer.
        pub address: Address = "ADDRESS",
        /// `CAUSE`: the code for the reason.
        pub cause: NonVoterCause = "CAUSE",
        /// `REASON`: a human-readable explanation.
        pub reason: String = "REASON",
    }

    /// The `NON_VOTERS` field, which is added to the answer to `ELECT` if there are ALIVE peers outside the group.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct NonVoters {
        /// `NON_VOTERS`.
        pub peers: Vec<NonVoter> = "NON_VOTERS" as AtMost<MAX_NON_VOTERS>,
    }
}

impl NonVoters {
    /// Parses the non-voters from an answer to `ELECT`. Empty for earlier releases.
    pub fn from_line(line: &str) -> Vec<NonVoter> {
        NonVoters::read_json(line).map(|found| found.peers).unwrap_or_default()
    }
}

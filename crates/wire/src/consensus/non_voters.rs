//! `NON_VOTERS` in the answer to `ELECT`: the ALIVE peers that are not members of the group, and why.

use crate::declaration::codecs::AtMost;
use crate::declaration::declare::{FieldValue, codec, declare, maybe, words};
use crate::declaration::schema::Schema;
use crate::{Address, MAX_LINE_BYTES};

/// The maximum size of `NON_VOTERS` with one entry, in bytes.
const FIRST_ENTRY_RESERVE: usize = 4096;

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

}

codec! {
    /// `NON_VOTERS`, omitted if empty.
    NonVoterList for Vec<NonVoter> {
        schema(Schema::Optional(&Vec::<NonVoter>::SCHEMA))
        read(parts, key) { Ok(maybe(parts, key)?.unwrap_or_default()) }
        write(peers, key, object) {
            // The members of a very large group may already have filled the line. The list must then be left out,
            // because a list always includes its first entry, which might not fit.
            if peers.is_empty() || object.length() > MAX_LINE_BYTES - FIRST_ENTRY_RESERVE {
                return object;
            }
            AtMost::<MAX_NON_VOTERS>::write(peers, key, object)
        }
    }
}

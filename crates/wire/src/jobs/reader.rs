//! The keys of `RESULT` with which a client makes its master keep the output that it has not received yet.
//!
//! Earlier masters ignore them.

use crate::declaration::codecs::Id;
use crate::declaration::declare::{Sparse, Value, declare};

declare! {
    /// How far a client has read the output of a job. It also shows that the client is awake.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct Bookmark {
        /// `READER`: a random id, which stays the same on all connections.
        pub reader: String = "READER" as Id,
        /// `READ_ATTEMPT`: the attempt of the last output received, or 0.
        pub attempt: u32 = "READ_ATTEMPT" as Sparse,
        /// `READ_THROUGH`: the position after that output, in bytes.
        pub through: u64 = "READ_THROUGH" as Sparse,
        /// `READ_HERE`: the client receives the output on this connection.
        pub is_here: bool = "READ_HERE" as Sparse,
        /// `READ_DONE`: it wants no more.
        pub is_done: bool = "READ_DONE" as Sparse,
    }
}

impl Bookmark {
    pub(crate) fn in_line(line: &str) -> Option<Bookmark> {
        if line.contains("\"READER\"") { Bookmark::read_json(line) } else { None }
    }
}

//! The keys of `RESULT` with which a client asks the master to retain the job output that it has not received
//! yet.

use crate::declaration::codecs::IdString;
use crate::declaration::declare::{Sparse, declare};

declare! {
    /// A client's read position in a job's output. Sending it also shows that the client is alive.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct OutputCursor {
        /// `READER`: a random id that identifies the client across connections.
        pub reader: String = "READER" as IdString,
        /// `READ_ATTEMPT`: the attempt of the last output received, or 0.
        pub attempt: u32 = "READ_ATTEMPT" as Sparse,
        /// `READ_THROUGH`: the byte offset just past the last output received.
        pub through: u64 = "READ_THROUGH" as Sparse,
        /// `READ_HERE`: send the output on this connection, and close the reader's previous one.
        pub is_here: bool = "READ_HERE" as Sparse,
        /// `READ_DONE`: the client wants no more output.
        pub is_done: bool = "READ_DONE" as Sparse,
    }
}

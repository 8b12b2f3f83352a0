//! Tools for people who write their own programs: a conformance checker, a practice partner, a recorder and a load
//! tester.
//!
//! They speak plain JSON over sockets of their own, and use none of the node's decoders. These are lenient on purpose,
//! and would hide the mistakes that the tools must show.

pub mod check;
pub mod load;
pub mod partner;
pub mod recording;
pub(crate) mod socket;

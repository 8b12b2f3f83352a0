//! Tools for students who implement the protocol themselves: checkers for one program and for a cluster, a practice
//! partner, a recorder, a load tester, and the validation of teams' manifests.
//!
//! The tools exchange plain JSON over their own sockets. They avoid the node's decoders, which are deliberately lenient
//! and would hide the mistakes that the tools have to report.

pub mod check;
pub mod load;
pub mod manifest;
pub mod partner;
pub mod recording;
pub mod relay;
pub(crate) mod socket;

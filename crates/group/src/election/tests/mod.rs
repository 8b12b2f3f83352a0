//! Tests of the Raft engine: the rules from the Raft paper, forged messages, random faults, and a bounded exhaustive
//! search.

mod bench;
mod directed;
mod hostile;
mod learners;
mod random;
mod search;
mod snapshots;

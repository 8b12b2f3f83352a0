//! Tests of the engine: rules of the paper, forged messages, random faults, and a bounded search of all paths.

mod bench;
mod directed;
mod hostile;
mod learners;
mod random;
mod search;
mod snapshots;

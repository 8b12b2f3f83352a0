//! The line protocol: its documented examples, and input that breaks its rules.

mod corpus;
#[cfg(unix)]
mod hostile;
mod json_suite;
mod transcripts;

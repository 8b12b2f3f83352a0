//! Tests the line protocol: its documented examples, the classroom protocol generations, and malformed input.

mod corpus;
mod course;
#[cfg(unix)]
mod four_tasks;
#[cfg(unix)]
mod hostile;
mod json_suite;
mod netcat;
#[cfg(unix)]
mod numbers;
mod sprints;
mod transcripts;

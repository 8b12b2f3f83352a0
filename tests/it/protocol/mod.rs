//! The line protocol: its documented examples, the generations of the classroom, and input that breaks its rules.

mod corpus;
mod course;
#[cfg(unix)]
mod four_tasks;
#[cfg(unix)]
mod hostile;
mod json_suite;
mod netcat;
mod sprints;
mod transcripts;

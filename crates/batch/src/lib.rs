//! Turns users' job files and input lists into jobs, and formats their results as tables. The engine that runs those
//! jobs is in `client`.
//!
//! It may use `cli-support`, `client` and the crates below that.
//!
//! ```text
//!   job_file   reads and checks a file of jobs          result_lines   the results of such a file
//!   inputs     the lines, lists and tables of `each`    table          the results of a batch as CSV
//!   fields     checks of single fields
//! ```

pub mod fields;
pub mod inputs;
pub mod job_file;
mod printed;
pub mod result_lines;
pub mod table;

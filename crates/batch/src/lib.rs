//! Turns users' job files and input lists into jobs, collects their results, and formats those as tables. The engine
//! that runs the jobs is in `client`.
//!
//! It may use `cli-support`, `client` and the crates below that.
//!
//! ```text
//!   job_file   reads and checks a file of jobs          result_lines   the results of such a file
//!   inputs     the lines, lists and tables of `each`    table          the results of a batch as CSV
//!   fields     checks of single fields                  collect        saves outputs, and sums up failures
//!   hints      notes on what a failed job may lack
//! ```

pub mod collect;
pub mod fields;
pub mod hints;
pub mod inputs;
pub mod job_file;
mod printed;
pub mod result_lines;
pub mod table;

//! Submits many jobs over one connection and collects their results, for `node submit --file`, `each`, `batch` and
//! `demo`. Their arguments and progress bars belong to the command line.
//!
//! It may use `cli-support`, `client` and what is below that.
//!
//! ```text
//!   job_file   reads and checks a file of jobs          fields     checks of single fields
//!   exchange   many requests over one connection        pipeline   decides what is sent, and when
//!   record     which jobs were accepted, on disk        results    asks for results as the jobs end
//!   inputs     the lines, lists and tables of `each`  table      the results of a batch as CSV
//!   submitter  sends a stream of jobs, each once        shelf      keeps many values in little memory
//! ```

pub mod exchange;
mod failing;
pub mod fields;
pub mod inputs;
pub mod job_file;
pub mod pipeline;
mod printed;
pub mod record;
pub mod results;
pub mod shelf;
pub mod submitter;
pub mod table;

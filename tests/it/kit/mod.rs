//! The tools for the classroom: checker, partner, recorder and load generator.

mod check;
mod course;
mod generated;
mod load;
mod partner;
#[cfg(unix)]
mod recorder;

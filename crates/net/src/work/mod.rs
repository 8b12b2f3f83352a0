//! What a worker runs: services, instances, and what they print.

pub mod instances;
pub(crate) mod run_output;
pub(crate) mod services;

//! What a worker runs: services, instances, and what they print.

pub mod instances;
mod listeners;
pub(crate) mod run_output;
pub(crate) mod services;
pub(crate) mod session;

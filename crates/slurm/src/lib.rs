//! When a login node asks Slurm for allocations, and how. The crate `supervisor` connects this with a lab, and
//! `docs/slurm.md` is the manual. Errors are sentences for the user.

pub mod commands;
pub mod directives;
pub mod options;
pub mod planner;

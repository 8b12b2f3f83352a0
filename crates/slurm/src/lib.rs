//! Decides when a login node requests Slurm allocations, and runs Slurm's commands. The `supervisor` crate connects
//! this to a lab, and `docs/reference/slurm.md` is the manual. Errors are messages for the user.

pub mod commands;
pub mod directives;
pub mod options;
pub mod planner;

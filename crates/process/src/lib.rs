//! Starts child processes, enforces their resource limits, and kills them with all their descendants.
//!
//! This crate may use `os` and `ptrace`. It knows nothing of jobs and services: its callers decide what runs, and with which limits.
//!
//! ```text
//!   tree          a process with its descendants, and the watchdog that kills them
//!   sandbox       isolates a process tree from the machine owner's files and processes
//!   observer      reports the paths that a process tree uses
//!   view          shows a process tree a directory at another path
//!   cgroup        the memory limit of this program, and the number of OOM kills
//!   limits        how many commands the limits on open files and processes allow
//!   start_error   explains why a program does not start
//!   arenas        limits malloc arenas under `ulimit -v`;  loader: re-executes this program
//! ```

pub mod arenas;
pub mod cgroup;
pub mod limits;
#[cfg(unix)]
mod loader;
pub mod observer;
pub mod sandbox;
pub mod start_error;
pub mod tree;
pub mod view;

/// The environment variables that set the thread count of numeric libraries.
pub const THREAD_VARIABLES: [&str; 9] = [
    "OMP_NUM_THREADS",
    "OPENBLAS_NUM_THREADS",
    "MKL_NUM_THREADS",
    "BLIS_NUM_THREADS",
    "VECLIB_MAXIMUM_THREADS",
    "NUMEXPR_NUM_THREADS",
    "NUMBA_NUM_THREADS",
    "RAYON_NUM_THREADS",
    "POLARS_MAX_THREADS",
];

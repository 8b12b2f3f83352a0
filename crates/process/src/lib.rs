//! Starts the processes of other programs, keeps them within limits, and ends them with all their descendants.
//!
//! It may use `os`. It knows nothing of jobs and services: its callers decide what runs, and on which terms.
//!
//! ```text
//!   tree          a process with its descendants, and the guard that ends them
//!   confine       keeps a tree from what belongs to the owner of the machine
//!   cgroup        the memory limit of this program, and the number of OOM kills
//!   start_error   explains why a program does not start
//!   arenas        keeps this program within its address space;  loader: starts this program again
//! ```

pub mod arenas;
pub mod cgroup;
pub mod confine;
#[cfg(unix)]
mod loader;
pub mod start_error;
pub mod tree;

/// The variables from which numeric libraries take their number of threads.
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

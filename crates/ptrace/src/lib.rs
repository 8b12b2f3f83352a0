//! The system calls of a tracer for which `nix` has no safe form. This is the only unsafe code in the program.
//!
//! `nix` can neither pass on a real-time signal, which every threaded program of glibc uses, nor leave a traced process
//! suspended, which job control needs.
#![cfg(target_os = "linux")]

use std::os::unix::fs::MetadataExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::{fs, io, ptr};

// That crate only enables Cargo features. This import keeps Cargo from reporting it as unused.
use mutirao_dependency_features as _;

/// Runs `work` in a child process, which then exits with 127. Returns the child's id. Fails if this process has more
/// than one thread.
pub fn fork(work: impl FnOnce()) -> io::Result<i32> {
    // The directory has a link for each thread, and two more.
    if fs::metadata("/proc/self/task")?.nlink() != 3 {
        return Err(io::Error::other("a process with several threads cannot fork"));
    }
    // SAFETY: There is no other thread, whose locks the child could find held.
    match unsafe { libc::fork() } {
        -1 => Err(io::Error::last_os_error()),
        0 => {
            drop(catch_unwind(AssertUnwindSafe(work)));
            // SAFETY: The call has no preconditions. Unlike `exit`, it runs none of the parent's handlers.
            unsafe { libc::_exit(127) }
        }
        child => Ok(child),
    }
}

/// Resumes a stopped tracee, and delivers `signal` to it unless that is 0.
pub fn resume(thread: i32, signal: i32) -> io::Result<()> {
    // SAFETY: This request takes a number, and touches no memory of this process.
    check(unsafe { libc::ptrace(libc::PTRACE_CONT, thread, ptr::null_mut::<()>(), libc::c_long::from(signal)) })
}

/// Leaves a tracee in its group-stop, from which SIGCONT wakes it.
pub fn listen(thread: i32) -> io::Result<()> {
    // SAFETY: This request ignores its arguments.
    check(unsafe { libc::ptrace(libc::PTRACE_LISTEN, thread, ptr::null_mut::<()>(), ptr::null_mut::<()>()) })
}

fn check(returned: libc::c_long) -> io::Result<()> {
    if returned == -1 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

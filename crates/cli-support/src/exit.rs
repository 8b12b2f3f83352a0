//! The program's exit codes. Each code has exactly one meaning.
//!
//! `mutirao submit --wait shell.run -- command` and `mutirao lock run name -- command` instead exit with the code of
//! the command, or with 128 plus the signal number. If something else failed, they report it on standard error.

/// Success, which includes a node that shut down gracefully on request.
pub const OK: u8 = 0;
/// A runtime failure: no response, an error response or an operating system error.
pub const FAILURE: u8 = 1;
/// The command line, environment or configuration file is invalid. Nothing was started.
pub const USAGE: u8 = 2;
/// Another process is listening on the port. Nothing was changed.
pub const PORT_TAKEN: u8 = 3;
/// Another process has locked the state directory. Nothing was changed.
pub const STATE_IN_USE: u8 = 4;
/// The stored state is unreadable, corrupt or ambiguous. Nothing was changed.
pub const STATE_UNUSABLE: u8 = 5;
/// The job has not finished yet, or did not finish within the `--wait` timeout. It keeps running.
pub const UNFINISHED: u8 = 6;
/// No test case of `mutirao class check` failed, but most could not be run or were inconclusive.
pub const NOT_REACHED: u8 = 7;
/// `mutirao lock run --within` did not obtain the lease in time, and did not start the command. This is `EX_TEMPFAIL`.
pub const NOT_OBTAINED: u8 = 75;
/// Aborted by Ctrl-C (for a node, by a second Ctrl-C). This is the shell's code for SIGINT.
pub const INTERRUPTED: u8 = 130;

/// The exit codes and their descriptions. `NOT_REACHED` is left out, because adding it would change the array's length,
/// which is part of the public API.
pub const TABLE: [(u8, &str); 9] = [
    (OK, "success"),
    (FAILURE, "runtime failure: no response, an error response or a system error"),
    (USAGE, "invalid command line, environment or configuration file"),
    (PORT_TAKEN, "port taken by another process"),
    (STATE_IN_USE, "state in use by another process"),
    (STATE_UNUSABLE, "state unreadable, damaged or ambiguous (see --fresh)"),
    (UNFINISHED, "the job has not finished yet, and keeps running"),
    (NOT_OBTAINED, "lock run --within: another process holds the lock; nothing was run"),
    (INTERRUPTED, "interrupted by Ctrl-C (for a node, by the second one)"),
];

/// All exit codes and their descriptions in ascending order, for `--help` and the man page.
pub fn all() -> Vec<(u8, &'static str)> {
    let mut all = TABLE.to_vec();
    all.push((NOT_REACHED, "check: no case failed, but most were not reached"));
    all.sort_unstable();
    all
}

//! Exit codes, each with one meaning.
//!
//! `node submit --wait shell.run -- command` and `node elect name -- command` instead exit with the code of the
//! command, or with 128 plus the signal number. If something else failed, they report it on standard error.

/// Success; or the node was told to stop and said goodbye to its peers.
pub const OK: u8 = 0;
/// Failed at run time: no answer, an error answer, or an error of the operating system.
pub const FAILURE: u8 = 1;
/// The command line, the environment or the configuration file is wrong. Nothing was started.
pub const USAGE: u8 = 2;
/// Another process listens on the port. Nothing was changed.
pub const PORT_TAKEN: u8 = 3;
/// Another process holds the state directory. Nothing was changed.
pub const STATE_IN_USE: u8 = 4;
/// The state cannot be read, is damaged or is ambiguous. Nothing was changed.
pub const STATE_UNUSABLE: u8 = 5;
/// The job has not ended yet, or not within the time of `--wait`. It continues.
pub const UNFINISHED: u8 = 6;
/// `node elect --wait` did not obtain the lease in time, and did not start the command. This is `EX_TEMPFAIL`.
pub const NOT_OBTAINED: u8 = 75;
/// Stopped at once by Ctrl-C (a node: by the second one). This is the shell's code for SIGINT.
pub const INTERRUPTED: u8 = 130;

/// All codes with their meaning, for `--help` and the man page.
pub const TABLE: [(u8, &str); 9] = [
    (OK, "all went well"),
    (FAILURE, "failed at run time: no answer, an error answer or an error of the system"),
    (USAGE, "wrong command line, environment or configuration file"),
    (PORT_TAKEN, "port taken by another process"),
    (STATE_IN_USE, "state in use by another process"),
    (STATE_UNUSABLE, "state unreadable, damaged or ambiguous (see --fresh)"),
    (UNFINISHED, "the job has not ended yet; it continues"),
    (NOT_OBTAINED, "elect --wait: another process holds the lease; nothing was run"),
    (INTERRUPTED, "stopped at once by Ctrl-C (a node: by the second one)"),
];

/// Prints an error on standard error, and returns `code`.
pub fn error(code: u8, error: impl std::fmt::Display) -> u8 {
    eprintln!("error: {error}");
    code
}

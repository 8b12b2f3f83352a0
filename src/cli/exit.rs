//! The program's exit codes. Each code has exactly one meaning.
//!
//! `mutirao submit --wait shell.run -- command` and `mutirao lock run name -- command` instead exit with the code of
//! the command, or with 128 plus the signal number. If something else failed, they report it on standard error.

pub use mutirao_cli_support::exit::{
    FAILURE, INTERRUPTED, NOT_OBTAINED, OK, PORT_TAKEN, STATE_IN_USE, STATE_UNUSABLE, TABLE, UNFINISHED, USAGE,
};
pub(crate) use mutirao_cli_support::exit::{NOT_REACHED, all};

//! The ways in which the sandbox may have changed a result, other than by denying the owner's data.

use std::fmt;

use serde::{Deserialize, Serialize};

/// One reason to doubt the result of a confined command. Its text continues the words "the sandbox".
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Doubt {
    /// Reading, changing or executing this path was denied.
    File(String),
    /// This system call was refused.
    Call(String),
    /// The command tried to reach this destination.
    Network(String),
    /// This signal may have made an intercepted system call fail.
    Signal(String),
    /// This signal did make one fail.
    Interrupted(String),
}

impl fmt::Display for Doubt {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // The command chooses its paths, so they may contain control characters.
            Doubt::File(path) => write!(out, "denied access to {}", mutirao_wire::abridge(path, 200).escape_debug()),
            Doubt::Call(name) => write!(out, "refused the system call {name}"),
            Doubt::Network(destination) => write!(out, "denied a connection to {destination}"),
            Doubt::Signal(name) => write!(out, "may have let the signal {name} interrupt a file operation"),
            Doubt::Interrupted(name) => write!(out, "let the signal {name} interrupt a file operation"),
        }
    }
}

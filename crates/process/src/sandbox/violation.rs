//! Sandbox violations: interventions that may have changed a command's result. Denied access to the machine owner's
//! data is reported separately.

use std::fmt;

use serde::{Deserialize, Serialize};

/// An intervention by the sandbox that may have changed a command's result. It is displayed after the words "the
/// sandbox".
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SandboxViolation {
    /// Reading, changing or executing this path was denied.
    File(String),
    /// This system call was refused.
    #[serde(rename = "Call")]
    Syscall(String),
    /// The command tried to reach this destination.
    Network(String),
    /// This signal may have made an intercepted system call fail.
    Signal(String),
    /// This signal definitely made an intercepted system call fail.
    Interrupted(String),
}

/// What the sandbox has observed of a command that has ended. The fields are those of [`crate::tree::TreeExit`].
#[cfg(unix)]
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct SandboxFindings {
    pub(crate) denied: Option<String>,
    pub(crate) violations: Vec<SandboxViolation>,
}

impl fmt::Display for SandboxViolation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // The command chooses its paths, so they may contain control characters.
            SandboxViolation::File(path) => {
                write!(out, "denied access to {}", mutirao_primitives::text::abridge(path, 200).escape_debug())
            }
            SandboxViolation::Syscall(name) => write!(out, "refused the system call {name}"),
            SandboxViolation::Network(destination) => write!(out, "denied a connection to {destination}"),
            SandboxViolation::Signal(name) => write!(out, "may have let the signal {name} interrupt a file operation"),
            SandboxViolation::Interrupted(name) => write!(out, "let the signal {name} interrupt a file operation"),
        }
    }
}

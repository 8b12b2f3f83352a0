//! Commands that run in the user's project. The job's directory is a copy of the project's root, and the command starts
//! in the same subdirectory as the user's terminal. `docs/protocol/setup.md` describes the member of `PARAMS`.

use std::ops::Not;

use serde::{Deserialize, Serialize};

/// The environment variable with the path at which a command sees the root of its project.
pub const ROOT_VARIABLE: &str = "JOB_PROJECT";

/// The project of a command. Paths within it are escaped as in a file listing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct ProjectSpec {
    /// The absolute path of the root on the user's machine, without symlinks.
    pub root: String,
    /// The directory in which the command starts. Empty for the root.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub dir: String,
    /// The path in the project, such as `.venv`, that leads to the job's software environment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub environment: Option<String>,
    /// Whether the command must not start unless it sees the project at `root`.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub needs_own_path: bool,
    /// Whether the command or a script names the project after `~` or `$HOME`.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub is_named_from_home: bool,
}

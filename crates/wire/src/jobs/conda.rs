//! A command may run in a conda environment that travels with it, as a *bundle* of archives with their installer.
//! `docs/protocol/setup.md` describes the bundle, and its member in the `PARAMS` of `shell.run`.

use serde::{Deserialize, Serialize};

/// The name that such a job needs. A worker that has it also understands setups and datasets.
pub const NEED: &str = "mutirao-conda";

/// Begins the name for a version of the C library, such as `glibc-2-28`.
pub const GLIBC: &str = "glibc-2-";

/// The member that lists the files of the bundle, in the answer about the inputs of a job.
pub const MEMBER: &str = "conda";

/// The path of the bundle among the datasets of a job.
pub const BUNDLE: &str = ".mutirao-conda";

/// The environment of a command.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct Conda {
    /// A digest of the bundle.
    pub id: String,
}

//! Conda environments for commands. An environment is sent with the job as a *bundle* of package archives and their
//! installer. `docs/protocol/setup.md` describes the bundle, and its member in the `PARAMS` of `shell.run`.

use serde::{Deserialize, Serialize};

/// The named resource that a job with a conda environment requires. A worker that has it also supports setups and
/// datasets.
pub const NEED: &str = "mutirao-conda";

/// The prefix of the resource name for a glibc version, such as `glibc-2-28`.
pub const GLIBC: &str = "glibc-2-";

/// The key under which the answer about a job's inputs lists the bundle's files.
pub const MEMBER: &str = "conda";

/// The path of the bundle among the datasets of a job.
pub const BUNDLE: &str = ".mutirao-conda";

/// The conda environment of a command.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct CondaEnvironment {
    /// A digest of the bundle.
    pub id: String,
}

//! Software environments for commands. An environment is sent with the job as a *bundle* of conda archives, wheels and
//! their installers. `docs/protocol/setup.md` describes the bundle, and its member in the `PARAMS` of `shell.run`. The
//! protocol calls every such environment `conda`, even one that has only wheels.

use serde::{Deserialize, Serialize};

/// The bundle's directory with the source files of editable packages. A worker updates it without reinstalling the rest.
pub const PROJECTS: &str = "projects";

/// The bundle's file with a version such as `3.12`, if the environment is built on the worker's own Python.
pub const PYTHON_VERSION_FILE: &str = "python-version";

/// The prefix of the resource name for a glibc version, such as `glibc-2-28`.
pub const GLIBC: &str = "glibc-2-";

/// The JSON key that lists the bundle's files when a master lists a job's inputs.
pub const MEMBER: &str = "conda";

/// The path of the bundle among the datasets of a job.
pub const BUNDLE: &str = ".mutirao-conda";

/// The conda environment of a command.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct CondaEnvironment {
    /// A digest of the bundle.
    pub id: String,
}

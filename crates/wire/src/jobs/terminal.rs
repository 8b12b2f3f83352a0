//! Describes the terminal environment from which a job was submitted. `docs/protocol/terminal.md` has the protocol.
//!
//! The client stores the terminal's variables on the master as [`InheritedVariables`], and sends a [`TerminalSnapshot`]
//! with each job, which has no values. The worker compares it with the command's actual environment, and reports the
//! [`TerminalDifferences`].

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::ops::Not;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
pub use mutirao_primitives::fingerprint::{DirectoryId, MountKind, checksum};
use mutirao_primitives::name_filter::NameFilter;
use serde::{Deserialize, Serialize};

/// The key in a command's result that holds its [`TerminalDifferences`].
pub const DIFFERENCES: &str = "DIFFERENCES";

/// The name of the folder in a file set, and of the file in it, that stores [`InheritedVariables`].
pub const VARIABLES_FILE: &str = "variables";

/// The name prefix of internal variables that each hold a [`ProgramDirectory`] as JSON. The worker reads them, and
/// hides them from the command. They are sent as inherited variables because a master stores those only once for
/// all jobs submitted together.
pub const PROGRAMS_PREFIX: &str = "MUTIRAO_PROGRAMS_";

/// An internal variable with the names of those that a neighbour's worker gets, separated by `=`, which no name contains.
pub const FOR_NEIGHBOURS: &str = "MUTIRAO_FOR_NEIGHBOURS";

/// An internal variable with the minor version of the terminal's `python3`, if that belongs to no environment.
pub const OWN_PYTHON: &str = "MUTIRAO_OWN_PYTHON";

/// The maximum encoded size of [`InheritedVariables`]. Linux usually allows a process 2 MiB.
pub const MAX_VARIABLES_BYTES: usize = 3 << 20;

/// The maximum length of each [`TerminalSnapshot`] list that is only used for warnings.
pub const MAX_NAMES: usize = 12;

/// The variables that hold the directory of an active virtual or conda environment, each with a name for that kind of
/// environment.
pub const ENVIRONMENTS: [(&str, &str); 2] = [("VIRTUAL_ENV", "venv"), ("CONDA_PREFIX", "conda environment")];

/// The variable that lists the loaded environment modules.
pub const MODULES: &str = "LOADEDMODULES";

/// Advice on running commands in a directory that the workers do not share.
pub const SEND_DIRECTORY: &str =
    "--project sends the directory with the rest of your project, and brings the changes back";

/// The warning for [`TerminalDifferences::shares_slurm_id`]. It continues a sentence that begins with the worker.
pub const SHARED_SLURM_ID: &str = "gives all its jobs the same $SLURM_JOB_ID, because this command needs the real one for \
    Slurm's commands or directories. Files that are named after it collide; name them after $JOB_ID";

/// `terminal` in a command's `PARAMS`: a description of the submitter's environment. It is not part of the job's
/// identity.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct TerminalSnapshot {
    /// Makes the worker fetch the job's variables from its master: a keyed digest of their values, a dash, and a secret
    /// word. A worker reuses the variables for jobs with the same text, so no listing may show it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub variables: Option<String>,
    /// Whether the command has `FILES`, `INPUT` and `OUTPUT` only if it names them.
    #[serde(skip_serializing_if = "Not::not")]
    pub only_named_paths: bool,
    /// Variables without which the command does not start. Jobs of releases up to 0.7.0 have them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub required: BTreeSet<String>,
    /// Programs that must exist before the command starts, because a shell might carry on without them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub required_programs: BTreeSet<String>,
    /// The client's working directory, if the command runs there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directory: Option<DirectoryId>,
    /// The terminal's `PWD`, if it leads to the working directory through a symbolic link.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pwd: Option<String>,
    /// A random number that the jobs of one run share. A worker that has the directory on NFS refreshes its cache of the
    /// project before the first of them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub run: Option<u32>,
    /// How many levels the working directory is below the root of its project. `None` for the root itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub depth: Option<usize>,
    /// The entries of the client's working directory. With these, a worker that lacks it may observe the command in an
    /// empty one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub entries: Option<NameFilter>,
    /// Whether a worker that lacks the client's working directory may run the command in its own if it cannot observe it.
    #[serde(skip_serializing_if = "Not::not")]
    pub runs_anywhere: bool,
    /// Whether a worker must refuse the command if it has only a copy of the client's working directory, rather than
    /// sharing it.
    #[serde(skip_serializing_if = "Not::not")]
    pub refuses_copy: bool,
    /// Whether the user has piped or redirected input that was not sent. The command then fails if it reads any.
    #[serde(skip_serializing_if = "Not::not")]
    pub withholds_input: bool,
    /// Whether the worker observes the command, if it can, and reports what it has [used](crate::observation).
    #[serde(skip_serializing_if = "Not::not")]
    pub observes: bool,
    /// The user's umask, which the command gets in place of the worker's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub umask: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub places: Option<super::places::UserPlaces>,
}

/// How a command's environment on the worker differed from its [`TerminalSnapshot`].
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE", default)]
pub struct TerminalDifferences {
    /// Whether the worker has only a copy of the client's working directory, rather than sharing it.
    #[serde(skip_serializing_if = "Not::not")]
    pub is_copy: bool,
    /// Whether the project has more files than the worker refreshes, so that the command may have seen old ones.
    #[serde(skip_serializing_if = "Not::not")]
    pub may_be_stale: bool,
    /// The programs that the command started whose version on the worker differs from the submitter's at the same path.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub versions: Vec<String>,
    /// The requested time zone and locales that are not installed on the worker.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub locales: Vec<String>,
    /// Whether the command uses `SLURM_JOB_ID`, and got the same value as the other jobs of its allocation.
    #[serde(skip_serializing_if = "Not::not")]
    pub shares_slurm_id: bool,
    /// The GPUs that a command without one could not see, because other jobs held them when it started.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub hidden_gpus: Vec<String>,
    /// The GPUs that a command has used without requesting one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub used_gpus: Vec<String>,
}

/// A directory on the submitter's `PATH` that is not one of the system's. With `IgnoredAny` for `P`, it is read
/// without its programs, which is much quicker.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct ProgramDirectory<P: Default = BTreeMap<String, u32>> {
    pub path: String,
    /// Tells a worker whether it sees the same directory, and so need not compare the programs.
    pub id: Option<DirectoryId>,
    /// The programs that the submitter's shell finds in this directory, each with a checksum of its version.
    pub programs: P,
}

/// The terminal's variables. They may hold secrets, so `Debug` does not show them.
#[derive(Clone, Default, PartialEq)]
pub struct InheritedVariables(pub BTreeMap<String, OsString>);

impl InheritedVariables {
    /// Those that a neighbour's worker gets. `None` if the job must not run there.
    pub fn for_neighbours(mut self) -> Option<InheritedVariables> {
        let names = self.0.remove(FOR_NEIGHBOURS)?.into_string().ok()?;
        let names = BTreeSet::from_iter(names.split('='));
        self.0.retain(|name, _| names.contains(name.as_str()));
        Some(self)
    }
}

impl std::fmt::Debug for InheritedVariables {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} variables", self.0.len())
    }
}

/// The variables are sent as one string: the output of `env -0` in Base64.
impl Serialize for InheritedVariables {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let entries = self.0.iter().flat_map(|(name, value)| [name.as_bytes(), b"=", value.as_encoded_bytes(), b"\0"]);
        serializer.serialize_str(&BASE64_STANDARD.encode(Vec::from_iter(entries).concat()))
    }
}

impl<'de> Deserialize<'de> for InheritedVariables {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<InheritedVariables, D::Error> {
        let bytes = BASE64_STANDARD.decode(String::deserialize(deserializer)?).map_err(serde::de::Error::custom)?;
        let parse = |entry: &[u8]| {
            let (name, value) = entry.split_at(memchr::memchr(b'=', entry)?);
            #[cfg(unix)]
            let value = std::os::unix::ffi::OsStringExt::from_vec(value[1..].to_vec());
            #[cfg(not(unix))]
            let value = String::from_utf8_lossy(&value[1..]).into_owned().into();
            Some((String::from_utf8_lossy(name).into_owned(), value))
        };
        Ok(InheritedVariables(bytes.split(|byte| *byte == 0).filter_map(parse).collect()))
    }
}

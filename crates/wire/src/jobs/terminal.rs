//! Describes the terminal environment from which a job was submitted. `docs/protocol/terminal.md` has the protocol.
//!
//! The client sends a [`TerminalSnapshot`], which has names and digests but no values. The worker compares it with the
//! command's actual environment, and reports the [`TerminalDifferences`]. Values are sent only with `--inherit-env`, as
//! [`InheritedVariables`].

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::ops::Not;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde::{Deserialize, Serialize};

/// The need of a job with inherited variables, because older workers would run the job without them.
pub const NEED: &str = "mutirao-inherit-env";

/// The key in a command's result that holds its [`TerminalDifferences`].
pub const DIFFERENCES: &str = "DIFFERENCES";

/// The name of the folder in a file set, and of the file in it, that stores [`InheritedVariables`].
pub const VARIABLES_FILE: &str = "variables";

/// The maximum encoded size of [`InheritedVariables`]. Linux usually allows a process 2 MiB.
pub const MAX_VARIABLES_BYTES: usize = 3 << 20;

/// The maximum length of each [`TerminalSnapshot`] list that is only used for warnings.
pub const MAX_NAMES: usize = 12;

/// The variables that name the directory of an active environment, each with its kind.
pub const ENVIRONMENTS: [(&str, &str); 2] = [("VIRTUAL_ENV", "venv"), ("CONDA_PREFIX", "conda environment")];

/// The variable that lists the loaded environment modules.
pub const MODULES: &str = "LOADEDMODULES";

/// Advice on running commands in a directory that the workers do not share.
pub const SEND_DIRECTORY: &str = "`node each --input . --output .` sends the directory and brings the changes back";

/// The warning for [`TerminalDifferences::shares_slurm_id`], as a clause whose grammatical subject is the worker.
pub const SHARED_SLURM_ID: &str = "gives all its jobs the same $SLURM_JOB_ID, because this command needs the real one for \
    Slurm's commands or directories. Files that are named after it collide; name them after $JOB_ID";

/// Variables that `--inherit-env` skips: those that describe the machine, the login session or allocated resources, and
/// this program's own.
const NOT_INHERITED: &str = "_ PWD OLDPWD SHLVL HOME USER USERNAME LOGNAME MAIL HOST HOSTNAME HOSTTYPE MACHTYPE OSTYPE \
    TMPDIR TMP TEMP TERM TERM_PROGRAM* TERM_SESSION_ID TERM_FEATURES TERMINFO* TERMCAP COLORTERM COLORFGBG COLUMNS LINES \
    PS1 PS2 PROMPT_COMMAND DISPLAY WAYLAND_DISPLAY XAUTHORITY WINDOWID WINDOWPATH XDG_RUNTIME_DIR XDG_SESSION_* XDG_SEAT* \
    XDG_VTNR XDG_CURRENT_DESKTOP XDG_MENU_PREFIX XDG_ACTIVATION_TOKEN DBUS_* DESKTOP_* SESSION_MANAGER SSH_AUTH_SOCK \
    SSH_AGENT_* SSH_CLIENT SSH_CONNECTION SSH_TTY SSH_USER_AUTH GPG_TTY GPG_AGENT_INFO KRB5CCNAME SUDO_* MOTD_SHOWN \
    INVOCATION_ID JOURNAL_STREAM MANAGERPID* SYSTEMD_EXEC_PID MEMORY_PRESSURE_* GIO_LAUNCHED_* GNOME_* KDE_* KONSOLE_* \
    SHELL_SESSION_ID VTE_VERSION TMUX TMUX_* STY ZELLIJ* KITTY_* ALACRITTY_* WEZTERM_* GHOSTTY_* TILIX_ID TERMINATOR_* \
    ITERM_* LC_TERMINAL* VSCODE_* NVIM SWAYSOCK I3SOCK HYPRLAND_* STARSHIP_* ATUIN_* P9K_* _P9K_* XPC_* __CF* \
    SECURITYSESSIONID LaunchInstanceID WT_SESSION WT_PROFILE_ID WSL_* COMPUTERNAME USERPROFILE SESSIONNAME =* \
    SLURM* PBS_* LSB_* SGE_* NSLOTS PMI_* PMIX_* CUDA_VISIBLE_DEVICES ROCR_VISIBLE_DEVICES HIP_VISIBLE_DEVICES \
    NVIDIA_VISIBLE_DEVICES GPU_DEVICE_ORDINAL JOB_ID JOB_CONFINED MUTIRAO_* P2P_* NODE_TO NODE_TOKEN* NODE_SECRET* \
    NODE_SEAL_* NODE_REDIS_* NODE_MQTT_* NODE_TLS_CA NODE_TLS_CERT NODE_TLS_KEY NODE_CONFIG NODE_DATA_DIR";

/// Whether `name` is in a space-separated list. An entry ending in `*` matches as a prefix.
pub fn is_listed(list: &str, name: &str) -> bool {
    list.split(' ').any(|entry| entry.strip_suffix('*').map_or(entry == name, |prefix| name.starts_with(prefix)))
}

/// Whether `--inherit-env` passes this variable on.
pub fn is_inherited(name: &str) -> bool {
    !is_listed(NOT_INHERITED, name)
}

/// If `variable` is a function exported by bash, returns the function's name.
pub fn exported_function_name(variable: &str) -> Option<&str> {
    let name = variable.strip_prefix("BASH_FUNC_")?;
    name.strip_suffix("%%").or(name.strip_suffix("()"))
}

/// The checksum that represents a path or setting in a [`TerminalSnapshot`].
pub fn checksum(value: impl AsRef<OsStr>) -> u32 {
    crc32fast::hash(value.as_ref().as_encoded_bytes())
}

/// A checksum of a file's content, deliberately too short to confirm a guess of that content.
pub fn short_checksum(bytes: &[u8]) -> u16 {
    crc32fast::hash(bytes) as u16
}

/// Computes a variable's entry in [`TerminalSnapshot::settings`]. Environment modules are compared by their effect on
/// the search paths, because a lab stores only that.
pub fn setting_checksum(name: &str, value_of: &dyn Fn(&str) -> Option<OsString>) -> u32 {
    if name == "LANG" {
        // `LANG` is compared only for the sort order, which other variables may override, and which is the same in all
        // C locales.
        let locale = ["LC_ALL", "LC_COLLATE", name].into_iter().filter_map(value_of).find(|value| !value.is_empty());
        let locale = locale.unwrap_or_default().to_string_lossy().into_owned();
        return checksum(locale.split('.').next().filter(|it| !matches!(*it, "C" | "POSIX")).unwrap_or_default());
    }
    let names: &[&str] = if name == MODULES { &["PATH", "LD_LIBRARY_PATH"] } else { &[name] };
    checksum(OsString::from_iter(names.iter().filter_map(|name| value_of(name))))
}

/// `terminal` in a command's `PARAMS`: a description of the submitter's environment. It is not part of the job's
/// identity.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct TerminalSnapshot {
    /// Exported variables that the command expands. The command does not start if one is missing.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub required: BTreeSet<String>,
    /// Programs that must exist before the command starts, because a shell might carry on without them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub required_programs: BTreeSet<String>,
    /// Exported variables and functions that the command may use.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub optional: BTreeSet<String>,
    /// The [`setting_checksum`] of each variable that affects the command's programs.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, u32>,
    /// For each program, the [`checksum`] of the directory in which the user's shell finds it.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub programs: BTreeMap<String, u32>,
    /// Identifies the client's running kernel, so that a worker can tell if it is on the same machine. On other
    /// machines, programs are expected to be in different places.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub boot: Option<u32>,
    /// The client's working directory, if the command runs there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directory: Option<DirectoryId>,
    /// Checksums of the files in the working directory that the command mentions.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub files: BTreeMap<String, u16>,
    /// Whether a worker that lacks the directory may run the command in its own working directory.
    #[serde(skip_serializing_if = "Not::not")]
    pub runs_anywhere: bool,
    /// Whether a worker that has only a copy of the directory must refuse the command.
    #[serde(skip_serializing_if = "Not::not")]
    pub refuses_copy: bool,
}

/// Distinguishes a directory from a copy at the same path, without writing to it. All numbers are checksums.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize, Serialize)]
pub struct DirectoryId {
    /// Identifies the running kernel.
    pub boot: u32,
    /// The device, whose number may change at a reboot.
    pub device: u32,
    pub inode: u32,
    /// The host name and the time at which the directory was created.
    pub origin: u32,
    pub mount: MountKind,
}

/// The kind of file system that a directory is on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum MountKind {
    #[default]
    Local,
    /// A network file system that shows the inode numbers of its server, as NFS does.
    Network,
    /// A file system that may invent its own inode numbers, as sshfs does.
    Opaque,
}

impl DirectoryId {
    /// Whether both ids refer to the same directory. `None` if that cannot be determined on their file systems.
    pub fn is_same(self, other: DirectoryId) -> Option<bool> {
        let is_same_inode = self.inode == other.inode;
        match self.mount.max(other.mount) {
            _ if self == other => Some(true),
            MountKind::Opaque => None,
            MountKind::Network => Some(is_same_inode),
            MountKind::Local if self.boot == other.boot => Some(is_same_inode && self.device == other.device),
            MountKind::Local => Some(is_same_inode && self.origin == other.origin),
        }
    }
}

/// How a command's environment on the worker differed from its [`TerminalSnapshot`]. Each list holds names from the
/// snapshot's field of the same name.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE", default)]
pub struct TerminalDifferences {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub optional: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub settings: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub programs: Vec<String>,
    /// Whether the worker has only a copy of the directory.
    #[serde(skip_serializing_if = "Not::not")]
    pub is_copy: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<String>,
    /// The requested time zone and locales that are not installed on the worker.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub locales: Vec<String>,
    /// Whether the command uses `SLURM_JOB_ID`, and got the same value as the other jobs of its allocation.
    #[serde(skip_serializing_if = "Not::not")]
    pub shares_slurm_id: bool,
}

/// The variables of `--inherit-env`. They may hold secrets, so `Debug` does not show them.
#[derive(Clone, Default, PartialEq)]
pub struct InheritedVariables(pub BTreeMap<String, OsString>);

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_recognised_through_a_mount_and_after_a_reboot_but_not_in_a_clone() {
        let own = DirectoryId::default();
        let clone = DirectoryId { boot: 1, origin: 1, ..own };
        let mounted = DirectoryId { mount: MountKind::Network, device: 1, ..clone };
        let same = [mounted, DirectoryId { boot: 1, device: 1, ..own }, DirectoryId { origin: 1, ..own }];
        assert_eq!(same.map(|other| own.is_same(other)), [Some(true); 3]);
        let copies = [clone, DirectoryId { inode: 1, ..mounted }, DirectoryId { device: 1, ..own }];
        assert_eq!(copies.map(|other| own.is_same(other)), [Some(false); 3]);
        assert_eq!(own.is_same(DirectoryId { mount: MountKind::Opaque, ..clone }), None);
    }

    #[test]
    fn credentials_and_the_session_are_not_inherited() {
        assert_eq!(["NODE_TOKEN", "SSH_TTY", "SLURM_JOB_ID", "HOME"].map(is_inherited), [false; 4]);
        assert_eq!(["NODE_ENV", "PATH", "BASH_FUNC_f%%", "AWS_SESSION_TOKEN", "TERMS"].map(is_inherited), [true; 5]);
    }
}

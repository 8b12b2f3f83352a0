//! What a job knows about the terminal from which it was submitted. `docs/protocol/terminal.md` has the protocol.
//!
//! The client describes that terminal in a [`Terminal`], with names and digests but no values. The worker compares it
//! with what the command gets, and reports the [`Differences`]. Values travel only with `--inherit-env`, as [`Variables`].

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::ops::Not;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde::{Deserialize, Serialize};

/// A job with inherited variables needs this name, because older workers would run it without them.
pub const NEED: &str = "mutirao-inherit-env";

/// The member of a command's result that has its [`Differences`].
pub const DIFFERENCES: &str = "DIFFERENCES";

/// The folder of a set, and the file in it, that stores [`Variables`].
pub const VARIABLES_FILE: &str = "variables";

/// The limit for encoded [`Variables`]. Linux usually allows a process 2 MiB.
pub const MAX_VARIABLES_BYTES: usize = 3 << 20;

/// The limit for the names in each list of a [`Terminal`] that only causes warnings.
pub const MAX_NAMES: usize = 12;

/// The variables that name the directory of an active environment, each with its kind.
pub const ENVIRONMENTS: [(&str, &str); 2] = [("VIRTUAL_ENV", "venv"), ("CONDA_PREFIX", "conda environment")];

/// The variable that lists the loaded environment modules.
pub const MODULES: &str = "LOADEDMODULES";

/// How to run commands in a directory that workers do not share.
pub const SEND_DIRECTORY: &str = "`node each --input . --output .` sends the directory and brings the changes back";

/// The warning for [`Differences::shares_slurm_id`]. Its subject is the worker.
pub const SHARED_SLURM_ID: &str = "gives all its jobs the same $SLURM_JOB_ID, because this command needs the real one for \
    Slurm's commands or directories. Files that are named after it collide; name them after $JOB_ID";

/// Variables that describe the machine, the login session or allocated resources, and those of this program.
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

/// Whether a list of names with blanks between them has this one. An entry that ends with `*` is a prefix.
pub fn is_listed(list: &str, name: &str) -> bool {
    list.split(' ').any(|entry| entry.strip_suffix('*').map_or(entry == name, |prefix| name.starts_with(prefix)))
}

/// Whether `--inherit-env` passes this variable on.
pub fn is_inherited(name: &str) -> bool {
    !is_listed(NOT_INHERITED, name)
}

/// The function that bash exports in this variable.
pub fn function_in(variable: &str) -> Option<&str> {
    let name = variable.strip_prefix("BASH_FUNC_")?;
    name.strip_suffix("%%").or(name.strip_suffix("()"))
}

/// Stands for a path or a setting in a [`Terminal`].
pub fn checksum(value: impl AsRef<OsStr>) -> u32 {
    crc32fast::hash(value.as_ref().as_encoded_bytes())
}

/// Stands for the content of a file. It is too short to confirm a guess of that content.
pub fn short_checksum(bytes: &[u8]) -> u16 {
    crc32fast::hash(bytes) as u16
}

/// The entry of [`Terminal::settings`] for a variable. Modules are compared by their effect, because a lab stores only that.
pub fn setting(name: &str, value_of: &dyn Fn(&str) -> Option<OsString>) -> u32 {
    if name == "LANG" {
        // It is compared for the sort order, which other variables may decide, and which is the same in all C locales.
        let locale = ["LC_ALL", "LC_COLLATE", name].into_iter().filter_map(value_of).find(|value| !value.is_empty());
        let locale = locale.unwrap_or_default().to_string_lossy().into_owned();
        return checksum(locale.split('.').next().filter(|it| !matches!(*it, "C" | "POSIX")).unwrap_or_default());
    }
    let names: &[&str] = if name == MODULES { &["PATH", "LD_LIBRARY_PATH"] } else { &[name] };
    checksum(OsString::from_iter(names.iter().filter_map(|name| value_of(name))))
}

/// `terminal` in the `PARAMS` of a command. It is no part of the job's identity.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct Terminal {
    /// Exported variables that the command expands. It does not start without them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub required: BTreeSet<String>,
    /// Programs without which it does not start, because a shell might carry on without them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub required_programs: BTreeSet<String>,
    /// Exported variables and functions that it may use.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub optional: BTreeSet<String>,
    /// The [`setting`] of variables that influence its programs.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, u32>,
    /// The [`checksum`] of the directory in which the terminal finds each of these programs.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub programs: BTreeMap<String, u32>,
    /// Tells whether the worker is on the client's machine. Elsewhere, programs are expected to be in other places.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub boot: Option<u32>,
    /// The client's working directory, if the command runs there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directory: Option<DirectoryId>,
    /// The versions of the files in that directory that the command names.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub files: BTreeMap<String, u16>,
    /// Whether a worker that lacks the directory may run the command in its own.
    #[serde(skip_serializing_if = "Not::not")]
    pub runs_anywhere: bool,
    /// Whether a worker that has only a copy of the directory must refuse the command.
    #[serde(skip_serializing_if = "Not::not")]
    pub refuses_copy: bool,
}

/// Tells a directory from a copy at the same path, without writing into it. All numbers are checksums.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize, Serialize)]
pub struct DirectoryId {
    /// The running kernel.
    pub boot: u32,
    /// The device, whose number may change at a reboot.
    pub device: u32,
    pub inode: u32,
    /// The host name and the time at which the directory was created.
    pub origin: u32,
    pub mount: Mount,
}

/// The kind of file system that has a directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Mount {
    #[default]
    Local,
    /// A network file system that shows the inode numbers of its server, as NFS does.
    Network,
    /// One that may make up its own, as sshfs does.
    Opaque,
}

impl DirectoryId {
    /// Whether two machines see the same directory. `None` if their file systems do not tell.
    pub fn is_same(self, other: DirectoryId) -> Option<bool> {
        let is_same_inode = self.inode == other.inode;
        match self.mount.max(other.mount) {
            _ if self == other => Some(true),
            Mount::Opaque => None,
            Mount::Network => Some(is_same_inode),
            Mount::Local if self.boot == other.boot => Some(is_same_inode && self.device == other.device),
            Mount::Local => Some(is_same_inode && self.origin == other.origin),
        }
    }
}

/// How the surroundings of a command differed from its [`Terminal`]. Each list has names from the member of that name.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE", default)]
pub struct Differences {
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
    /// The time zone and the locale that the job should have had, and that the worker has not installed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub locales: Vec<String>,
    /// Whether the command uses `SLURM_JOB_ID`, and got the same value as the other jobs of its allocation.
    #[serde(skip_serializing_if = "Not::not")]
    pub shares_slurm_id: bool,
}

/// The variables of `--inherit-env`. They may hold secrets, so `Debug` does not show them.
#[derive(Clone, Default, PartialEq)]
pub struct Variables(pub BTreeMap<String, OsString>);

impl std::fmt::Debug for Variables {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} variables", self.0.len())
    }
}

/// On the wire they are one string: the output of `env -0` in Base64.
impl Serialize for Variables {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let entries = self.0.iter().flat_map(|(name, value)| [name.as_bytes(), b"=", value.as_encoded_bytes(), b"\0"]);
        serializer.serialize_str(&BASE64_STANDARD.encode(Vec::from_iter(entries).concat()))
    }
}

impl<'de> Deserialize<'de> for Variables {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Variables, D::Error> {
        let bytes = BASE64_STANDARD.decode(String::deserialize(deserializer)?).map_err(serde::de::Error::custom)?;
        let parse = |entry: &[u8]| {
            let (name, value) = entry.split_at(memchr::memchr(b'=', entry)?);
            #[cfg(unix)]
            let value = std::os::unix::ffi::OsStringExt::from_vec(value[1..].to_vec());
            #[cfg(not(unix))]
            let value = String::from_utf8_lossy(&value[1..]).into_owned().into();
            Some((String::from_utf8_lossy(name).into_owned(), value))
        };
        Ok(Variables(bytes.split(|byte| *byte == 0).filter_map(parse).collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_recognised_through_a_mount_and_after_a_reboot_but_not_in_a_clone() {
        let own = DirectoryId::default();
        let clone = DirectoryId { boot: 1, origin: 1, ..own };
        let mounted = DirectoryId { mount: Mount::Network, device: 1, ..clone };
        let same = [mounted, DirectoryId { boot: 1, device: 1, ..own }, DirectoryId { origin: 1, ..own }];
        assert_eq!(same.map(|other| own.is_same(other)), [Some(true); 3]);
        let copies = [clone, DirectoryId { inode: 1, ..mounted }, DirectoryId { device: 1, ..own }];
        assert_eq!(copies.map(|other| own.is_same(other)), [Some(false); 3]);
        assert_eq!(own.is_same(DirectoryId { mount: Mount::Opaque, ..clone }), None);
    }

    #[test]
    fn credentials_and_the_session_are_not_inherited() {
        assert_eq!(["NODE_TOKEN", "SSH_TTY", "SLURM_JOB_ID", "HOME"].map(is_inherited), [false; 4]);
        assert_eq!(["NODE_ENV", "PATH", "BASH_FUNC_f%%", "AWS_SESSION_TOKEN", "TERMS"].map(is_inherited), [true; 5]);
    }
}

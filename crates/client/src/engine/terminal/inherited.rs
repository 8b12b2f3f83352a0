//! The variables of `--inherit-env`: which are passed on, how they count in a job's identity, and their upload.
//!
//! Job identities are visible in listings, so every digest here is keyed with a per-account secret. Otherwise it could
//! be used to confirm a guessed password.

use std::collections::{BTreeMap, HashSet};
use std::ffi::OsStr;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::{env, fs};

use mutirao_auth::nonce;
use mutirao_conventions::variables::{exported_function_name, is_inherited, is_listed};
use mutirao_files::link::{LinkPool, LinkRequest, TransferPeer};
use mutirao_os::fingerprints::{directory_id, is_system_directory, program_version, programs_in};
use mutirao_os::{create_scratch_dir, state_directory};
use mutirao_wire::ServiceName;
use mutirao_wire::batch::digest;
use mutirao_wire::terminal::{ENVIRONMENTS, InheritedVariables, PROGRAMS_PREFIX, ProgramDirectory};
use ring::hmac;

use crate::connection::Connection;
use crate::files::open_link;

/// Variables in which tools keep their own state. Jobs inherit them, but they differ between terminals without
/// affecting results.
const BOOKKEEPING: &str = "CONDA_SHLVL CONDA_PREFIX_* CONDA_PROMPT_MODIFIER VIRTUAL_ENV_PROMPT _OLD_VIRTUAL_* _ModuleTable* \
    __LMOD_* __MODULES_* DIRENV_* __MISE_* FNM_MULTISHELL_PATH LS_COLORS GIT_ASKPASS BROWSER";

/// The variables of the active Python or conda environment, which are dropped if the jobs have their own conda
/// environment.
const ACTIVE_ENV_VARIABLES: &str = "CONDA_* VIRTUAL_ENV PYTHONHOME";

/// The maximum number of programs in one `ProgramDirectory`; longer lists are split. Each list is sent as an inherited
/// variable, and so stays below the 128 KiB that Linux allows a variable.
const MAX_PROGRAMS_PER_VARIABLE: usize = 400;

/// The environment variables that the jobs of one run inherit.
#[derive(Clone, Debug)]
pub struct InheritedEnv {
    /// The user's shell, if it is bash or has the same quoting rules.
    pub shell: Option<&'static str>,
    variables: InheritedVariables,
    /// A fingerprint of each variable whose change makes a job run again.
    pub(crate) fingerprints: BTreeMap<String, u64>,
    /// A digest of all the fingerprints.
    pub(crate) digest: String,
}

impl InheritedEnv {
    /// Selects the `exported` variables that jobs inherit. `has_conda` means that the jobs have their own conda
    /// environment. Fails if the digest key can be neither read nor created.
    pub fn new(exported: InheritedVariables, has_conda: bool) -> io::Result<InheritedEnv> {
        Ok(InheritedEnv::with_key(exported, has_conda, &account_key()?))
    }

    fn with_key(mut variables: InheritedVariables, has_conda: bool, key: &[u8]) -> InheritedEnv {
        // GNU screen sets `WINDOW`, but users may use that name too, so it is dropped only inside screen.
        let is_in_screen = variables.0.contains_key("STY");
        variables.0.retain(|name, value| {
            let is_deleted = ENVIRONMENTS.iter().any(|(known, _)| known == name) && !Path::new(value).is_dir();
            let is_replaced = has_conda && is_listed(ACTIVE_ENV_VARIABLES, name);
            let is_set_by_screen = is_in_screen && name == "WINDOW" && value.len() == 1;
            is_inherited(name) && !is_deleted && !is_replaced && !is_set_by_screen
        });
        let key = hmac::Key::new(hmac::HMAC_SHA256, key);
        let counted = variables.0.iter().filter(|(name, _)| !is_listed(BOOKKEEPING, name));
        let fingerprints = BTreeMap::from_iter(
            counted.map(|(name, value)| (name.clone(), digest([hmac::sign(&key, &normalised(name, value))]))),
        );
        let digest = format!("{:x}", digest(fingerprints.iter().map(|(name, number)| format!("{name}={number}"))));
        InheritedEnv { shell: shell_of(&variables), variables, fingerprints, digest }
    }

    /// Whether the terminal exports a function of this name.
    pub fn has_function(&self, name: &str) -> bool {
        self.variables.0.keys().any(|variable| exported_function_name(variable) == Some(name))
    }

    /// Uploads the variables to a master, and returns the name of their set. The set is deleted after a day unless a
    /// job refers to it.
    pub(crate) fn upload(&self, master: &mut Connection) -> io::Result<ServiceName> {
        master.connect().map_err(io::Error::other)?;
        let set = nonce()[..24].to_owned();
        let mut variables = self.variables.clone();
        for (index, dir) in self.variables.0.get("PATH").into_iter().flat_map(|path| programs_on(path)).enumerate() {
            variables.0.insert(format!("{PROGRAMS_PREFIX}{index}"), serde_json::to_string(&dir)?.into());
        }
        let request = LinkRequest { variables: Some((set.clone(), variables)), ..LinkRequest::default() };
        let connect = |_| open_link(master);
        TransferPeer::new(&LinkPool::default(), Some(&connect), request, &|| Ok(())).variables().map_err(|error| {
            io::Error::new(
                error.kind(),
                format!("--inherit-env: {} cannot store the variables: {error}", master.address()),
            )
        })?;
        Ok(ServiceName::new(set).expect("it has only letters and digits"))
    }
}

/// Lists the programs on `search_path` that are outside the system directories, with their versions. A worker uses this
/// to detect whether the same names would run different programs there.
fn programs_on(search_path: &OsStr) -> Vec<ProgramDirectory> {
    let mut found = Vec::new();
    let mut seen = HashSet::new();
    let mut system_dirs: Vec<PathBuf> = Vec::new();
    for dir in env::split_paths(search_path).filter(|dir| dir.is_absolute()) {
        if is_system_directory(&dir) {
            system_dirs.push(dir);
            continue;
        }
        let mut names = Vec::from_iter(programs_in(&dir));
        names.retain(|name| seen.insert(name.clone()) && !system_dirs.iter().any(|it| it.join(name).exists()));
        let programs =
            Vec::from_iter(names.into_iter().filter_map(|it| Some((it.clone(), program_version(&dir.join(it))?))));
        let entry = |part: &[(String, u32)]| ProgramDirectory {
            path: dir.to_string_lossy().into_owned(),
            id: directory_id(&dir),
            programs: part.iter().cloned().collect(),
        };
        found.extend(programs.chunks(MAX_PROGRAMS_PER_VARIABLE).map(entry));
    }
    found
}

/// Detects the user's shell. The parent process takes precedence over `SHELL`, which only names the login shell.
fn shell_of(variables: &InheritedVariables) -> Option<&'static str> {
    let known = |path: &Path| ["bash", "zsh", "ksh"].into_iter().find(|name| path.ends_with(name));
    #[cfg(unix)]
    if let Ok(parent) = fs::read_link(format!("/proc/{}/exe", std::os::unix::process::parent_id()))
        && let Some(shell) = known(&parent)
    {
        return Some(shell);
    }
    let has_functions = variables.0.keys().any(|name| exported_function_name(name).is_some());
    if has_functions { Some("bash") } else { known(variables.0.get("SHELL")?.as_ref()) }
}

/// Removes duplicate entries from a search path, because each nested shell adds its profile's entries again.
fn normalised(name: &str, value: &OsStr) -> Vec<u8> {
    if !name.ends_with("PATH") && !name.ends_with("_DIRS") {
        return value.as_encoded_bytes().to_vec();
    }
    let mut seen = HashSet::new();
    let dirs = env::split_paths(value).filter(|dir| seen.insert(dir.clone()));
    Vec::from_iter(dirs.map(|dir| dir.into_os_string().into_encoded_bytes())).join(&0)
}

fn account_key() -> io::Result<Vec<u8>> {
    let dir = state_directory().map_err(io::Error::other)?;
    let path = dir.join("variables.key");
    if !path.exists() {
        create_scratch_dir(&dir)?;
        let mut file = tempfile::NamedTempFile::new_in(&dir)?;
        file.write_all(nonce().as_bytes())?;
        mutirao_os::sync_file(file.as_file())?;
        // If another client created the key first, use that one.
        let _: Result<_, _> = file.persist_noclobber(&path);
    }
    fs::read(path)
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    fn digest_of(variables: &str, key: &[u8]) -> String {
        let pairs = variables.split(' ').filter_map(|pair| pair.split_once('='));
        InheritedEnv::with_key(
            InheritedVariables(pairs.map(|(name, value)| (name.into(), value.into())).collect()),
            false,
            key,
        )
        .digest
    }

    #[test]
    fn the_digest_depends_on_values_and_the_key_but_not_on_the_session() {
        let first = digest_of("A=1 PATH=/a:/b SSH_TTY=1", b"key");
        assert_eq!(first, digest_of("A=1 PATH=/a:/a:/b TMUX_PANE=2 CONDA_SHLVL=2 STY=3 WINDOW=4 SHLVL=5", b"key"));
        for other in ["A=2 PATH=/a:/b", "A=1 PATH=/b:/a", "PATH=/a:/b", "A=1 PATH=/a:/b WINDOW=4"] {
            assert_ne!(first, digest_of(other, b"key"), "{other}");
        }
        assert_ne!(first, digest_of("A=1 PATH=/a:/b", b"other"));
    }
}

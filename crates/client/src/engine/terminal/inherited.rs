//! Decides which of the terminal's variables a job gets, and how they count in its identity. Commands, Python and
//! Snakemake all use this table.
//!
//! | Variables | In the user's lab | At a neighbour |
//! |---|---|---|
//! | of the machine or the login session | no | no |
//! | that look like credentials | if named | no; a job that gets one stays in the lab |
//! | `PATH` and the active environment | yes, as far as the worker has them | no |
//! | all others | yes | if named, or if they are settings of interpreters and numerical libraries |
//!
//! A variable is *named* if its name is a word in the command or in a text file that is sent. With `--inherit-env`, a
//! job gets all credentials, and runs only on its own master's workers.
//!
//! Job identities are visible in listings, so every digest here is keyed with a per-account secret. Otherwise it could
//! be used to confirm a guessed password.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ffi::OsStr;
use std::io::{self, Write};
use std::path::Path;
use std::sync::OnceLock;
use std::{env, fs};

use data_encoding::HEXLOWER;
use mutirao_auth::nonce;
use mutirao_conventions::variables::{
    ACTIVE_ENV_VARIABLES, exported_function_name, is_credential, is_inherited, is_listed, is_portable_setting,
};
use mutirao_os::{create_scratch_dir, state_directory};
use mutirao_wire::batch::digest;
use mutirao_wire::command::SANDBOXED_VARIABLE;
use mutirao_wire::places::SETTINGS_VARIABLE;
use mutirao_wire::terminal::{ENVIRONMENTS, FOR_NEIGHBOURS, InheritedVariables};
use ring::hmac;
use serde::Deserialize;

use crate::files::settings::home_settings;

/// Variables in which tools and editors keep their own state. Jobs inherit them, but they differ between terminals
/// without affecting results.
const BOOKKEEPING: &str = "CONDA_SHLVL CONDA_PREFIX_* CONDA_PROMPT_MODIFIER VIRTUAL_ENV_PROMPT _OLD_VIRTUAL_* _ModuleTable* \
    __LMOD_* __MODULES_* DIRENV_* __MISE_* FNM_MULTISHELL_PATH LS_COLORS GIT_ASKPASS BROWSER EDITOR VISUAL GIT_EDITOR \
    PAGER GIT_PAGER SSH_ASKPASS* XDG_DATA_DIRS XDG_CONFIG_DIRS ORIGINAL_XDG_* CHROME_DESKTOP GDK_* GDM* GTK* QT_IM_MODULE* \
    QT_ACCESSIBILITY XMODIFIERS IM_CONFIG_* XCURSOR_* PYTHONSTARTUP PYTHON_BASIC_REPL BUNDLED_DEBUGPY_PATH PYDEVD_* \
    DEBUGPY_* TERMINAL_EMULATOR INSIDE_EMACS VIM VIMRUNTIME VIM_* MYVIMRC NVIM_* RSTUDIO* JUPYTER_SERVER_* \
    PYTEST_CURRENT_TEST NODE_CPU_THRESHOLD NODE_FILE NODE_GROUP_LABEL NODE_INSECURE NODE_INTERVAL NODE_LOG_LEVEL \
    NODE_NEIGHBOURS NODE_PORT NODE_SUPERVISOR";

/// Parts of the directories that editors and version managers add to the `PATH` of each terminal.
const SESSION_DIRS: [&str; 4] = ["/.vscode", "/.cursor", "/Code/User/", "/fnm_multishells/"];

/// What a worker sets for one job. A client that runs in a job must not pass it on to others.
const JOB_VARIABLES: &str = "FILES INPUT OUTPUT SETUP_DIR ATTEMPT JOB_SLOTS JOB_MEMORY JOB_GPU_MEMORY NEEDS_*";

/// Which credentials the jobs get.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum InheritMode {
    /// The named ones.
    Default,
    /// All, as with `--inherit-env`.
    #[default]
    All,
}

/// The terminal's variables, from which each job of a run gets a [`Selection`].
#[derive(Clone, Debug)]
pub struct InheritedEnv {
    pub mode: InheritMode,
    /// With [`InheritMode::All`], the user's shell, if it is bash or has the same quoting rules.
    pub shell: Option<&'static str>,
    variables: InheritedVariables,
    /// A fingerprint of each variable that all jobs get, and whose change makes them run again.
    pub(crate) fingerprints: BTreeMap<String, u64>,
    /// A digest of these fingerprints.
    pub(crate) digest: String,
    /// The fingerprint of each variable that a job gets only if it is named.
    credentials: BTreeMap<String, u64>,
    /// The variables that each word names.
    words: HashMap<Vec<u8>, Vec<String>>,
    /// The internal variables that describe the programs on the `PATH`, and hold the settings files.
    internal: OnceLock<InheritedVariables>,
    key: hmac::Key,
}

/// What one job gets.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Selection {
    /// A digest of the values that count.
    pub(crate) digest: String,
    /// The named credentials. If there are any, the job must stay in the lab.
    pub(crate) credentials: Vec<String>,
    named: BTreeSet<String>,
}

impl InheritedEnv {
    /// Selects the `exported` variables that jobs may inherit. `has_conda` means that the jobs have their own conda
    /// environment. With [`InheritMode::All`], it fails if the digest key can be neither read nor created.
    pub fn new(exported: InheritedVariables, mode: InheritMode, has_conda: bool) -> io::Result<InheritedEnv> {
        let key = match account_key() {
            // Commands must work without a state directory. An update then takes all values for changed.
            Err(_) if mode == InheritMode::Default => nonce().into_bytes(),
            key => key?,
        };
        Ok(InheritedEnv::with_key(exported, mode, has_conda, &key))
    }

    fn with_key(mut variables: InheritedVariables, mode: InheritMode, has_conda: bool, key: &[u8]) -> InheritedEnv {
        // GNU screen sets `WINDOW`, but users may use that name too, so it is dropped only inside screen.
        let is_in_screen = variables.0.contains_key("STY");
        let is_in_job = variables.0.contains_key(SANDBOXED_VARIABLE);
        variables.0.retain(|name, value| {
            let is_deleted = ENVIRONMENTS.iter().any(|(known, _)| known == name) && !Path::new(value).is_dir();
            let is_replaced = has_conda && is_listed(ACTIVE_ENV_VARIABLES, name);
            let is_set_by_screen = is_in_screen && name == "WINDOW" && value.len() == 1;
            let is_set_by_worker = is_in_job && is_listed(JOB_VARIABLES, name);
            is_inherited(name) && !is_deleted && !is_replaced && !is_set_by_screen && !is_set_by_worker
        });
        let key = hmac::Key::new(hmac::HMAC_SHA256, key);
        let mut fingerprints = BTreeMap::new();
        let mut credentials = BTreeMap::new();
        let mut words = HashMap::<Vec<u8>, Vec<String>>::new();
        for (name, value) in &variables.0 {
            let fingerprint = digest([hmac::sign(&key, &normalised(name, value))]);
            if mode == InheritMode::Default && is_credential(name, &value.to_string_lossy()) {
                credentials.insert(name.clone(), fingerprint);
            } else if !is_listed(BOOKKEEPING, name) {
                fingerprints.insert(name.clone(), fingerprint);
            }
            if mode == InheritMode::Default
                && let Some(word) = words_of(exported_function_name(name).unwrap_or(name).as_bytes()).next()
            {
                words.entry(word.to_vec()).or_default().push(name.clone());
            }
        }
        let shell = if mode == InheritMode::All { shell_of(&variables) } else { None };
        let digest = digest_of(fingerprints.iter());
        InheritedEnv {
            mode,
            shell,
            variables,
            fingerprints,
            digest,
            credentials,
            words,
            internal: OnceLock::new(),
            key,
        }
    }

    /// Whether the terminal exports a function of this name.
    pub fn has_function(&self, name: &str) -> bool {
        self.variables.0.keys().any(|variable| exported_function_name(variable) == Some(name))
    }

    /// Adds the variables that `text` names to `named`. The body of a named function counts as part of the text.
    pub(crate) fn search(&self, text: &[u8], named: &mut BTreeSet<String>) {
        for name in words_of(text).filter_map(|word| self.words.get(word)).flatten() {
            if named.insert(name.clone()) && exported_function_name(name).is_some() {
                self.search(self.variables.0[name].as_encoded_bytes(), named);
            }
        }
    }

    pub(crate) fn is_credential(&self, name: &str) -> bool {
        self.credentials.contains_key(name)
    }

    /// What a job gets that has named these variables.
    pub(crate) fn select(&self, named: BTreeSet<String>) -> Selection {
        let passed = || self.credentials.iter().filter(|(name, _)| named.contains(*name));
        let credentials = Vec::from_iter(passed().map(|(name, _)| name.clone()));
        let digest = if credentials.is_empty() {
            self.digest.clone()
        } else {
            digest_of(self.fingerprints.iter().chain(passed()))
        };
        Selection { digest, credentials, named }
    }

    /// The credentials that a job does not get.
    pub(crate) fn withheld(&self, selection: &Selection) -> Vec<String> {
        self.credentials.keys().filter(|name| !selection.named.contains(*name)).cloned().collect()
    }

    /// A word that is equal for equal [`InheritedEnv::contents`] of this account, and that nobody else can compute.
    pub(super) fn signature(&self, contents: &InheritedVariables) -> String {
        let mut signer = hmac::Context::with_key(&self.key);
        for (name, value) in &contents.0 {
            [name.as_bytes(), b"=", value.as_encoded_bytes(), b"\0"].iter().for_each(|part| signer.update(part));
        }
        HEXLOWER.encode(&signer.sign().as_ref()[..12])
    }

    /// The variables that a master stores for a job, with the internal ones.
    pub(super) fn contents(&self, selection: &Selection) -> InheritedVariables {
        let mut passed = self.variables.clone();
        passed.0.retain(|name, _| !self.is_credential(name) || selection.named.contains(name));
        if self.mode == InheritMode::Default && selection.credentials.is_empty() {
            let may_leave = |name: &str, value: &OsStr| {
                let is_wanted = selection.named.contains(name) || is_portable_setting(name, &value.to_string_lossy());
                is_wanted && name != "PATH" && !is_listed(ACTIVE_ENV_VARIABLES, name)
            };
            let names = passed.0.iter().filter(|(name, value)| may_leave(name, value)).map(|(name, _)| name.as_str());
            let names = Vec::from_iter(names).join("=");
            passed.0.insert(FOR_NEIGHBOURS.to_owned(), names.into());
        }
        let describe = || {
            let mut described = super::programs::describe(&self.variables);
            let settings = home_settings().and_then(|settings| serde_json::to_string(&settings).ok());
            described.0.extend(settings.map(|text| (SETTINGS_VARIABLE.to_owned(), text.into())));
            described
        };
        passed.0.extend(self.internal.get_or_init(describe).0.clone());
        passed
    }
}

fn digest_of<'a>(fingerprints: impl Iterator<Item = (&'a String, &'a u64)>) -> String {
    format!("{:x}", digest(fingerprints.map(|(name, number)| format!("{name}={number}"))))
}

fn words_of(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split(|byte| !byte.is_ascii_alphanumeric() && *byte != b'_').filter(|word| !word.is_empty())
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

/// Removes duplicate entries from a search path, because each nested shell adds its profile's entries again, and those
/// of one terminal.
fn normalised(name: &str, value: &OsStr) -> Vec<u8> {
    if !name.ends_with("PATH") && !name.ends_with("_DIRS") {
        return value.as_encoded_bytes().to_vec();
    }
    let mut seen = HashSet::new();
    let is_lasting = |dir: &Path| !SESSION_DIRS.iter().any(|part| dir.to_string_lossy().contains(part));
    let dirs = env::split_paths(value).filter(|dir| is_lasting(dir) && seen.insert(dir.clone()));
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

    fn terminal(variables: &str, mode: InheritMode, key: &[u8]) -> InheritedEnv {
        let pairs = variables.split(' ').filter_map(|pair| pair.split_once('='));
        let exported = InheritedVariables(pairs.map(|(name, value)| (name.into(), value.into())).collect());
        InheritedEnv::with_key(exported, mode, false, key)
    }

    #[test]
    fn the_digest_depends_on_values_and_the_key_but_not_on_the_session() {
        let digest = |variables| terminal(variables, InheritMode::Default, b"key").digest;
        let first = digest("A=1 PATH=/a:/b SSH_TTY=1");
        for same in [
            "A=1 PATH=/a:/a:/b TMUX_PANE=2 CONDA_SHLVL=2 STY=3 WINDOW=4 SHLVL=5",
            "A=1 PATH=/h/.vscode-server/bin:/a:/b PYTHONSTARTUP=x NODE_NEIGHBOURS=1 HF_TOKEN=x",
            "A=1 PATH=/a:/b JOB_CONFINED=0 OUTPUT=/job/output",
        ] {
            assert_eq!(first, digest(same), "{same}");
        }
        for other in ["A=2 PATH=/a:/b", "A=1 PATH=/b:/a", "PATH=/a:/b", "A=1 PATH=/a:/b WINDOW=4"] {
            assert_ne!(first, digest(other), "{other}");
        }
        assert_ne!(first, terminal("A=1 PATH=/a:/b", InheritMode::Default, b"other").digest);
    }

    #[test]
    fn credentials_and_neighbours_depend_on_the_names_in_the_text() {
        let exported = "A=1 B=2 BASH_FUNC_f%%=$B HF_TOKEN=x HOME=/h OMP_NUM_THREADS=2 PATH=/bin";
        let passed = |mode, text: &str| {
            let terminal = terminal(exported, mode, b"key");
            let mut named = BTreeSet::new();
            terminal.search(text.as_bytes(), &mut named);
            let contents = terminal.contents(&terminal.select(named));
            assert!(contents.0.contains_key("A") && !contents.0.contains_key("HOME"));
            let for_neighbours = contents.clone().for_neighbours().map(|it| Vec::from_iter(it.0.into_keys()).join(" "));
            (contents.0.contains_key("HF_TOKEN"), for_neighbours)
        };
        let at_neighbour = |names: &str| (false, Some(names.to_owned()));
        assert_eq!(passed(InheritMode::Default, "AB HF_TOKENS $PATH $HOME"), at_neighbour("OMP_NUM_THREADS"));
        assert_eq!(passed(InheritMode::Default, "f ${A:-0}"), at_neighbour("A B BASH_FUNC_f%% OMP_NUM_THREADS"));
        assert_eq!(passed(InheritMode::Default, "environ['HF_TOKEN']"), (true, None));
        assert_eq!(passed(InheritMode::All, ""), (true, None));
    }
}

//! [`CommandSpec`], the typed form of the `PARAMS` of `shell.run`. No other Rust module knows their keys, which
//! `tidy` checks. The Python package also writes them, for its calls.
//!
//! A *member* is a key of the `PARAMS` object with its value.
//!
//! Messages and logs carry `PARAMS` as the text that was submitted. The client builds a spec in `engine/command.rs`, a
//! worker parses it once for each attempt, and a master reads only a [`CommandSummary`].
//!
//! ```text
//!   check          validation on the worker, and its error messages
//!   summary        the members that a master reads, and those that it adds to an assignment
//!   implied_needs  what the members require of a worker
//!   lost_attempt   the member that a master adds after an attempt was cut short
//!   encodings      values embedded in other members, and encodings that stored digests depend on
//! ```
//!
//! Parsing never fails. A member of the wrong type leaves its field empty, and [`CommandSpec::check`] reports it.
//! Writing changes only the members whose fields have changed, so unknown keys survive.
//!
//! To add a member, declare its field and read it in `from`. It must not be written while it is empty, because the
//! identity of a job is a digest of this text. If only some workers can obey it, add it to [`ImpliedNeeds`].
//!
//! Whether a command is sandboxed is not part of its spec. The worker decides that, and sets [`SANDBOXED_VARIABLE`].
//!
//! The Python package writes the `PARAMS` of its calls itself, and `encodings` reads their time limit.

mod check;
mod encodings;
mod implied_needs;
mod lost_attempt;
mod summary;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::Not;
use std::time::Duration;

pub use implied_needs::{ImpliedNeeds, UnmetNeed};
pub use lost_attempt::LostAttempt;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
pub use summary::{
    CommandSummary, has_space_for_files, may_be_resident, may_have_conda, may_have_datasets, may_have_setup,
    may_want_origin, with_default_locale, with_locale, with_one_thread, with_terminal, without_env_values,
    without_terminal,
};

use super::conda::CondaEnvironment;
use super::places::UserPlaces;
use super::project::ProjectSpec;
use super::setup::SetupSpec;
use super::terminal::{DirectoryId, TerminalSnapshot};
use crate::Json;
use crate::shell::{Shell, quoted_line};

/// The environment variable that tells a command whether it is sandboxed: `1` or `0`. A job cannot override it.
pub const SANDBOXED_VARIABLE: &str = "JOB_CONFINED";

/// A command with its files and software. Each field has the name of its key in `PARAMS`.
///
/// Paths within the job's directory are escaped as in a file listing, except for `checkpoints`.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct CommandSpec {
    /// The program and its arguments. A valid command has either this or `line`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    /// A command line for the worker's shell.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub line: Option<String>,
    /// Environment variables, which are added to those of the worker.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub env: BTreeMap<String, String>,
    /// A keyed digest of the variables passed with `--inherit-env`. The worker must fetch the variables from its
    /// master.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inherited: Option<String>,
    /// A description of the environment that the command would have in the user's terminal.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub terminal: Option<TerminalSnapshot>,
    /// The working directory on the worker. By default, a job with files runs in its private directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dir: Option<String>,
    /// The user's project, whose root is the job's private directory. `dir` must then be absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub project: Option<ProjectSpec>,
    /// The standard input.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stdin: Option<String>,

    /// The outputs that the command must write.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub outputs: Vec<String>,
    /// The outputs that the command may write.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub optional_outputs: Vec<String>,
    /// The outputs that may already exist as inputs. They count as written even if the command leaves them unchanged.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub in_place: Vec<String>,
    /// The outputs whose parent directories the worker does not create.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub without_directories: Vec<String>,
    /// The checkpoint's paths after the first, which is in the job option `CHECKPOINT`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub checkpoints: Vec<String>,
    /// The inputs that are datasets.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub datasets: Vec<String>,
    /// The version of each dataset that is used in place rather than transferred, keyed by absolute path.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub datasets_in_place: BTreeMap<String, String>,

    /// The setup command, which runs once per worker before this command.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub setup: Option<SetupSpec>,
    /// The conda environment of the command and its setup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub conda: Option<CondaEnvironment>,
    /// A Python version such as `3.11`. If set, the command and its setup run with an interpreter of that version.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub python: Option<String>,
    /// Keeps the process alive to serve further jobs. Requires a `setup`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resident: Option<ResidentRequest>,
    /// Whether the job's memory is only reserved. The command may then use more.
    #[serde(skip_serializing_if = "Not::not")]
    pub may_exceed_memory: bool,
    /// Whether the command runs without the observer and without its project's own path. A sandbox still applies.
    #[serde(skip_serializing_if = "Not::not")]
    pub plain: bool,
    /// Whether the master marks the result [with its origin](super::setup::with_origin), as for a resident command.
    #[serde(skip_serializing_if = "Not::not")]
    pub wants_origin: bool,

    /// The number of threads that numeric libraries should start. The master sets it for a job that explicitly requests
    /// one slot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub threads: Option<u64>,
    /// The master adds this for a command with `dir` if an earlier attempt may have been cut short.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost_attempt: Option<LostAttempt>,
    /// The master's time zone and locale variables. The master adds them for a job that runs in a neighbour's cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub locale: Option<BTreeMap<String, String>>,
    /// Like `locale`, but added for a job that runs in the master's own lab. Variables set with `up --env` override
    /// these.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_locale: Option<BTreeMap<String, String>>,

    /// The time limit for the command alone, used when the job's timeout also covers the setup. The command enforces it
    /// itself. Read-only: it is derived from `env`, and not serialised.
    #[serde(skip)]
    pub time_limit: Option<Duration>,
    /// The working directory of the Python program that made this call. A sandboxed process may try to enter it.
    /// Read-only: it is derived from `resident`, and not serialised.
    #[serde(skip)]
    pub caller_dir: Option<String>,

    /// The original JSON, including unknown keys and members of the wrong type.
    #[serde(skip)]
    source: Value,
}

/// A job for a *resident* process, which stays alive and serves one job after another. `docs/protocol/setup.md`
/// describes its streams.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
pub struct ResidentRequest {
    /// Jobs with the same key may be served by the same process.
    pub key: String,
    /// The request to pass to the process.
    pub request: String,
    /// The working directory of the caller, which a sandboxed process may try to enter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub caller_dir: Option<String>,
    /// Identifies `caller_dir`. A worker that does not have that very directory observes the process.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub caller_id: Option<DirectoryId>,
    /// Whether the job has inputs in addition to those of its setup.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub has_inputs: bool,
    /// Whether the process may write outputs to the job's input directory. The job's datasets are then placed there
    /// too.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub has_outputs: bool,
    /// How long the process waits for another job afterwards, in milliseconds. `None` means the default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub idle_ms: Option<u64>,
    /// A path that replaces `idle_ms` if it exists on the worker: an idle, unsandboxed process then stays alive until
    /// the path disappears.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub while_exists: Option<String>,
    /// Whether the job restarts in a new process if a reused process is killed for its memory use.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub may_repeat: bool,
}

impl From<Value> for CommandSpec {
    fn from(source: Value) -> CommandSpec {
        let resident: Option<ResidentRequest> = read(&source["resident"]);
        let text_of = |(name, value): (&String, &Value)| Some((name.clone(), value.as_str()?.to_owned()));
        CommandSpec {
            command: read(&source["command"]),
            line: read(&source["line"]),
            env: string_map(&source["env"]),
            inherited: read(&source["inherited"]),
            terminal: read(&source["terminal"]),
            default_locale: read(&source["default_locale"]),
            dir: read(&source["dir"]),
            project: read(&source["project"]),
            stdin: read(&source["stdin"]),
            outputs: read(&source["outputs"]),
            optional_outputs: read(&source["optional_outputs"]),
            in_place: read(&source["in_place"]),
            without_directories: read(&source["without_directories"]),
            checkpoints: read(&source["checkpoints"]),
            datasets: read(&source["datasets"]),
            datasets_in_place: string_map(&source["datasets_in_place"]),
            setup: read(&source["setup"]),
            conda: read(&source["conda"]),
            python: read(&source["python"]),
            may_exceed_memory: read(&source["may_exceed_memory"]),
            plain: read(&source["plain"]),
            wants_origin: read(&source["wants_origin"]),
            threads: read(&source["threads"]),
            lost_attempt: read(&source["lost_attempt"]),
            locale: source["locale"].as_object().map(|members| members.iter().filter_map(text_of).collect()),
            time_limit: source["env"][encodings::TIME_LIMIT_VARIABLE].as_str().and_then(encodings::time_limit),
            caller_dir: resident
                .as_ref()
                .and_then(|it| it.caller_dir.clone().or_else(|| encodings::caller_dir(&it.request))),
            resident,
            source,
        }
    }
}

impl Default for CommandSpec {
    fn default() -> CommandSpec {
        CommandSpec::from(Value::Object(Map::new()))
    }
}

impl CommandSpec {
    /// A spec with only a program and its arguments.
    pub fn new(command: Vec<String>) -> CommandSpec {
        CommandSpec { command, ..CommandSpec::default() }
    }

    /// Parses `PARAMS`. If it is not an object, all fields are empty.
    pub fn parse(params: &Json) -> CommandSpec {
        CommandSpec::from(params.value())
    }

    /// The `PARAMS` for this spec: compact, with the keys in ascending order.
    pub fn to_params(&self) -> Json {
        Json::of(&self.to_value())
    }

    /// Like [`CommandSpec::to_params`], but returns a parsed JSON value.
    pub fn to_value(&self) -> Value {
        let fields = |spec: &CommandSpec| serde_json::to_value(spec).expect("all its maps have strings as keys");
        if self.source.as_object().is_some_and(Map::is_empty) {
            return fields(self);
        }
        let parsed = CommandSpec::from(self.source.clone());
        let before = fields(&parsed);
        let mut value = parsed.source;
        patch(&mut value, &before, fields(self));
        value
    }

    /// Replaces the setup, including any unknown keys in it.
    pub fn set_setup(&mut self, setup: SetupSpec) {
        self.remove_source_key("setup");
        self.setup = Some(setup);
    }

    /// Replaces the conda environment, including any unknown keys in it.
    pub fn set_conda(&mut self, conda: CondaEnvironment) {
        self.remove_source_key("conda");
        self.conda = Some(conda);
    }

    /// Removes the variables whose values the master has [hidden](without_env_values), and returns their names.
    pub fn remove_hidden_env(&mut self) -> Vec<String> {
        let Some(variables) = self.source.get_mut("env").and_then(Value::as_object_mut) else { return Vec::new() };
        let hidden = self.env.extract_if(.., |name, _| variables.get(name).is_some_and(Value::is_null));
        let names = Vec::from_iter(hidden.map(|(name, _)| name));
        variables.retain(|_, value| !value.is_null());
        names
    }

    fn remove_source_key(&mut self, key: &str) {
        if let Some(members) = self.source.as_object_mut() {
            members.remove(key);
        }
    }

    /// Whether the client wants to know what the command uses.
    pub fn observes(&self) -> bool {
        !self.plain && self.terminal.as_ref().is_some_and(|terminal| terminal.observes)
    }

    /// The user's home directory, and the named paths outside the job's directory.
    pub fn places(&self) -> Option<&UserPlaces> {
        self.terminal.as_ref()?.places.as_ref()
    }

    /// The umask of the command. `None` for that of the worker.
    pub fn umask(&self) -> Option<u16> {
        Some(self.terminal.as_ref()?.umask? & 0o777)
    }

    /// The command's arguments and shell line, whichever are set.
    pub fn texts(&self) -> impl Iterator<Item = &str> {
        self.command.iter().chain(&self.line).map(String::as_str)
    }

    /// The line that the command gives to a shell, or else its words as such a line.
    pub fn shell_line(&self) -> String {
        let words = Vec::from_iter(self.command.iter().map(String::as_str));
        match (&self.line, Shell::from_command(&words)) {
            (Some(line), _) => line.clone(),
            (None, Some((_, [line]))) => (*line).to_owned(),
            (None, _) => quoted_line(&words),
        }
    }

    /// Every string in the parsed `PARAMS`, also under unknown keys, except for the names of required outputs.
    pub fn strings_without_outputs(&self) -> Vec<&str> {
        let mut values = vec![&self.source];
        let mut strings = Vec::new();
        while let Some(value) = values.pop() {
            match value {
                Value::Array(items) => values.extend(items),
                Value::Object(members) => {
                    let others = members
                        .iter()
                        .filter(|(key, _)| !matches!(key.as_str(), "outputs" | "in_place" | "terminal" | "project"));
                    values.extend(others.map(|(_, value)| value));
                }
                Value::String(text) => strings.push(text.as_str()),
                _ => {}
            }
        }
        strings
    }
}

/// Deserialises a member, falling back to the default if it is missing, `null` or of the wrong type.
fn read<T: DeserializeOwned + Default>(member: &Value) -> T {
    // Most members are missing, and making an error for each would be slow.
    if member.is_null() { T::default() } else { T::deserialize(member).unwrap_or_default() }
}

/// Converts an object to a string map. Non-string values are kept as their JSON text.
fn string_map(member: &Value) -> BTreeMap<String, String> {
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    member.as_object().into_iter().flatten().map(|(name, value)| (name.clone(), text(value))).collect()
}

/// Applies the differences between `before` and `after` to `target`, and leaves the rest of it alone.
fn patch(target: &mut Value, before: &Value, after: Value) {
    if *before == after {
        return;
    }
    match (target, before, after) {
        (Value::Object(target), Value::Object(before), Value::Object(after)) => {
            target.retain(|key, _| after.contains_key(key) || !before.contains_key(key));
            for (key, new) in after {
                let old = before.get(&key).unwrap_or(&Value::Null);
                if *old != new {
                    patch(target.entry(key).or_insert(Value::Null), old, new);
                }
            }
        }
        (target, _, after) => *target = after,
    }
}

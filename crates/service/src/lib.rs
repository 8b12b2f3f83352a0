//! Services: execute work on this node.
//!
//! The core decides what to run ([`Run`]). An [`Executor`] runs it on its own threads and in child processes, and sends
//! the outcome to a [`Report`]. There are three kinds of services:
//!
//! - **Rust**: any implementation of [`Service`], such as the built-ins ([`builtins`]). They run on a thread pool.
//!   Cheap methods (see [`Service::is_cheap`]) run on the calling thread.
//! - **Programs**: a manifest `*.toml` in [`ExecutorConfig::directory`] names a program that reads requests as lines
//!   from its standard input and writes answers as lines to its standard output. It is started with the node,
//!   monitored, restarted after a crash, and stopped with the node. See [`manifest_help`].
//! - **`shell`**, only with [`ExecutorConfig::allow_exec`]: any command of the operating system.
//!
//! ```text
//!   core ── Run ──> Executor ──> thread pool ──> Service::call           built-ins, shell
//!                      │   └───> one runner for each program ──> its process
//!                      └── watch thread: deadlines, and runs that do not stop when told to
//!   core <── Report: finished (once for each run), printed, offers, calls of other services
//! ```
//!
//! Every process that is started here leads its own process group and has the limit of open files that the node was
//! started with. [`mutirao_process::tree`] ends it with its descendants, also after a `kill -9` of the node.

mod allocation;
mod allotment;
mod builtin;
mod cache;
pub mod checkpoint;
mod context;
mod executor;
mod files;
mod inner_call;
mod interface;
pub mod locale;
mod output;
pub mod platform;
mod pool;
mod program;
pub mod pythons;
mod running;
mod runs;
pub mod setup;
mod shell;
mod spill;

use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

pub use allocation::Allocation;
pub use allotment::{check_devices, usable_memory, variables as allotment_variables};
pub use builtin::{Primes, Query, Sleep, SlowQuery, SumRange, System, builtins};
pub use cache::{CacheCounts, Redis};
pub use context::Context;
pub use executor::Executor;
pub use files::{Dataset, JobFiles, Workspace};
pub use inner_call::Answer;
pub use interface::{Services, ServicesAtRest};
pub use mutirao_process::tree::use_guards;
#[cfg(doc)]
use mutirao_state_machine::Run;
use mutirao_state_machine::{Outcome, RunId};
use mutirao_wire::cause::Cause;
use mutirao_wire::{Call, Json, MAX_JSON_BYTES, Progress, ServiceOffer, Stream, json_mistake};
pub use program::{PYTHON_MODULE, manifest_help};
pub use running::READER_GONE;
use serde_json::Value;
pub use shell::{CONDA_INSTALLER, confining_shell};

/// A service written in Rust.
pub trait Service: Send + Sync + 'static {
    /// Name and methods of the service. Called once, at the start.
    fn offer(&self) -> ServiceOffer;

    /// Runs a method, which is one of the offered ones. May be called on several threads at a time. Work that takes
    /// longer than about a second should regularly check [`Context::is_stopped`], which is true when nobody waits for
    /// the result any more. A panic counts as [`Failure::broken`] with its text.
    fn call(&self, method: &str, params: &Value, context: &Context) -> Result<Value, Failure>;

    /// Like [`Service::call`], but with JSON text. The executor calls this method; the default parses PARAMS, calls
    /// [`Service::call`] and formats the result. A [`Value`] rounds numbers of more than 64 bits or 17 digits. Services
    /// that pass values on, or that calculate with longer numbers, should therefore implement this method, too.
    fn call_json(&self, method: &str, params: &Json, context: &Context) -> Result<Json, Failure> {
        call_with_values(self, method, params, context)
    }

    /// Whether a method never waits and takes at most some microseconds. It then runs on the calling thread, often the
    /// node's event loop. This saves the two thread switches (about 10 us) of other methods.
    fn is_cheap(&self, _method: &str) -> bool {
        false
    }

    /// How long the result of a call may be reused for calls with equal PARAMS, counted from the start of the call.
    /// More than 24 h counts as 24 h. The default, `None`, turns caching off. Jobs and failures are never cached, and
    /// cheap methods only in memory. Asked before each call, on the event loop.
    fn cache_time(&self, _method: &str) -> Option<Duration> {
        None
    }

    /// Whether a program or another Rust service of the same name replaces this one. By default, a name can be used
    /// only once.
    fn is_fallback(&self) -> bool {
        false
    }

    /// Whether this takes the place of the `shell` that [`ExecutorConfig::allow_exec`] adds.
    #[doc(hidden)]
    fn is_shell(&self) -> bool {
        false
    }

    /// The names that a worker has because of this service.
    #[doc(hidden)]
    fn abilities(&self) -> Vec<String> {
        Vec::new()
    }
}

/// Calls [`Service::call`] with parsed PARAMS.
fn call_with_values<S: Service + ?Sized>(
    service: &S,
    method: &str,
    params: &Json,
    context: &Context,
) -> Result<Json, Failure> {
    service.call(method, &parse_params(params)?, context).map(|result| Json::of(&result))
}

fn parse_params(params: &Json) -> Result<Value, Failure> {
    // PARAMS were valid on the wire, where values are not parsed. They may still be nested too deeply or contain a
    // number that is too large.
    let text = params.as_str();
    serde_json::from_str(text).map_err(|error| {
        let cause = json_mistake(text.as_bytes()).map_or_else(|| error.to_string(), str::to_owned);
        Failure::refused(format!("cannot parse PARAMS: {cause}"))
    })
}

/// Why a run has no result.
#[derive(Clone, Debug, PartialEq)]
pub struct Failure {
    /// One sentence for people.
    pub detail: String,
    /// Additional data for programs.
    pub result: Option<Value>,
    /// Whether another attempt may succeed.
    pub retry: bool,
}

impl Failure {
    /// A permanent failure: the request is invalid, or it was rejected.
    pub fn refused(detail: impl Into<String>) -> Failure {
        Failure { detail: detail.into(), result: None, retry: false }
    }

    /// A temporary failure: another attempt may succeed.
    pub fn broken(detail: impl Into<String>) -> Failure {
        Failure { detail: detail.into(), result: None, retry: true }
    }

    /// Adds data for programs.
    pub fn with(mut self, result: Value) -> Failure {
        self.result = Some(result);
        self
    }
}

impl From<Failure> for Outcome {
    fn from(failure: Failure) -> Outcome {
        let result = failure.result.map(|result| Json::of(&result));
        Outcome::Failed { detail: failure.detail, result, retry: failure.retry }
    }
}

/// Receives events of an executor. Called on its threads, and for cheap methods on the thread that called
/// [`Executor::run`]. It must therefore return quickly, and it must not call the executor.
pub trait Report: Send + Sync + 'static {
    /// A run has ended. Called exactly once for each run.
    fn finished(&self, run: RunId, outcome: Outcome);

    /// A run printed 1 to [`mutirao_wire::MAX_OUTPUT_BYTES`] bytes, if its output was requested. Never called after the
    /// end of the run. `at`: position of `data` in the output. If the run is too far ahead, it pauses until
    /// [`Executor::taken`] is called. `None`: the output is not acknowledged.
    fn printed(&self, run: RunId, stream: Stream, data: Vec<u8>, at: Option<u64>);

    /// The command of a job has printed this so far. The master keeps it in case the job gets no other result.
    #[doc(hidden)]
    fn progress(&self, _progress: Progress) {}

    /// A run is about to fail for this cause, for which the published [`Outcome`] has no field.
    #[doc(hidden)]
    fn fails(&self, _run: RunId, _cause: Cause) {}

    /// A run calls another service. `answer` is to be called once, on any thread.
    #[doc(hidden)]
    fn call(&self, _run: RunId, _call: Call, answer: Answer) {
        answer(Err(Failure::refused("this executor is not part of a node, so its services cannot call others")));
    }

    /// Nobody waits for the calls of this run any more. They still get an answer.
    #[doc(hidden)]
    fn withdraw_calls(&self, _run: RunId) {}

    /// The services that can be run, ordered by name. Called before [`Executor::start`] returns, and after each change.
    fn offers(&self, offers: Vec<ServiceOffer>);
}

/// Settings of an executor.
pub struct ExecutorConfig {
    /// Services written in Rust. Default: [`builtins`].
    pub services: Vec<Box<dyn Service>>,
    /// `--services`: directory with the manifests of programs. Default: none. If it cannot be read at the start, this
    /// is an error. If it disappears later, the services stay as they are.
    pub directory: Option<PathBuf>,
    /// `--allow-exec`: offer `shell`, with which anybody who can submit jobs to this node can run any command as the
    /// user of the node. Default: false.
    pub allow_exec: bool,
    /// Maximum number of simultaneous runs of Rust services and `shell`; further runs wait. Default 64, range 1
    /// to 4096. A worker needs at least as many as it has slots. Threads are started on demand and end when idle, so a
    /// high number costs nothing. Programs have their own concurrency limit.
    pub threads: usize,
    /// How often the directory is checked for changes. Default 1 s, range 10 ms to 1 h.
    pub rescan: Duration,
}

impl Default for ExecutorConfig {
    fn default() -> ExecutorConfig {
        let rescan = Duration::from_secs(1);
        ExecutorConfig { services: builtins(), directory: None, allow_exec: false, threads: 64, rescan }
    }
}

/// Time between the request to stop a run and its forced end. The core relies on this value.
const STOP_GRACE: Duration = Duration::from_secs(2);

/// Creates the command of a job or a program. It inherits the environment of the node, except for the secrets.
fn child_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.env_remove("NODE_TOKEN").env_remove("NODE_REDIS_URL").env_remove("NODE_MQTT_PASSWORD");
    command.env_remove("P2P_REDIS_URL").env_remove("P2P_JWT_SECRET").env_remove("MUTIRAO_SUPERVISED");
    command.env_remove(locale::NAMED_VARIABLES);
    if let Some(allocation) = Allocation::current() {
        allocation.hide_from(&mut command);
    }
    mutirao_process::arenas::restore_for(&mut command);
    command
}

/// A variable that the command has already is the user's.
fn set_unless_given(command: &mut Command, name: &str, value: impl AsRef<OsStr>) {
    if command.get_envs().all(|(given, _)| given != name) {
        command.env(name, value);
    }
}

/// The absolute path of a directory in which commands work. On Windows links stay, because resolving them would turn a
/// drive letter into a network path, in which `cmd.exe` cannot work.
fn real_dir(dir: &std::path::Path) -> std::io::Result<std::path::PathBuf> {
    if cfg!(windows) { std::path::absolute(dir) } else { dir.canonicalize() }
}

/// Lets `PWD` name the directory of the command, as a shell does. `make` believes it without a check.
fn set_pwd(command: &mut Command) {
    let dir = match command.get_current_dir() {
        Some(dir) if dir.is_absolute() && !dir.iter().any(|part| part == "..") => Ok(dir.components().collect()),
        Some(dir) => dir.canonicalize(),
        None => std::env::current_dir(),
    };
    if let Some(dir) = dir.ok().filter(|_| cfg!(unix)) {
        set_unless_given(command, "PWD", dir);
    }
}

/// Applies the size limit for results on the wire.
fn within_limits(outcome: Outcome) -> Outcome {
    let too_long = |json: &Json| json.as_str().len() > MAX_JSON_BYTES;
    let outcome = match outcome {
        // Try to remove whitespace first.
        Outcome::Ok(result) if too_long(&result) => Outcome::Ok(Json::compact(result.as_str())),
        other => other,
    };
    match outcome {
        Outcome::Ok(result) if too_long(&result) => {
            let bytes = result.as_str().len();
            let detail = format!("the result has {bytes} bytes; at most {MAX_JSON_BYTES} are allowed");
            Outcome::Failed { detail, result: None, retry: false }
        }
        Outcome::Failed { detail, result: Some(result), retry } if too_long(&result) => {
            Outcome::Failed { detail, result: None, retry }
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_result_that_does_not_fit_a_line_is_a_failure_and_one_that_just_fits_is_not() {
        let of = |length| Outcome::Ok(Json::string(&"x".repeat(length - 2)));
        assert_eq!(within_limits(of(MAX_JSON_BYTES)), of(MAX_JSON_BYTES));
        let Outcome::Failed { detail, result: None, retry: false } = within_limits(of(MAX_JSON_BYTES + 1)) else {
            panic!("a result that is too long went through");
        };
        assert_eq!(detail, "the result has 61441 bytes; at most 61440 are allowed");
        let failure = Outcome::from(Failure::broken("x").with(json!("y".repeat(MAX_JSON_BYTES))));
        assert_eq!(within_limits(failure), Failure::broken("x").into());
        let failure = Outcome::from(Failure::refused("x").with(json!({"EXIT": 1})));
        assert_eq!(within_limits(failure.clone()), failure);
    }
}

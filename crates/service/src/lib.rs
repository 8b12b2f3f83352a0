//! Executes jobs and calls on this node, using built-in services, external programs or shell commands.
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
//!                      │   ├───> one runner for each program ──> its process
//!                      │   └───> an idle resident process, without a thread (`parked`)
//!                      └── watch thread: deadlines, and runs that do not stop when told to
//!   core <── Report: finished (once for each run), printed, offers, calls of other services
//! ```
//!
//! Every process that is started here leads its own process group and has the limit of open files that the node was
//! started with. [`mutirao_process::tree`] ends it with its descendants, also after a `kill -9` of the node.

mod active_run;
mod allocation;
mod builtin;
mod cache;
pub mod checkpoint;
mod context;
mod executor;
mod files;
pub mod gpus;
mod inner_call;
mod interface;
pub mod locale;
mod observation;
mod output;
#[cfg(target_os = "linux")]
mod parked;
pub mod platform;
mod pool;
mod program;
pub mod pythons;
mod resources;
mod run_table;
pub mod setup;
mod shell;
mod spill;

use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

pub use active_run::READER_TIMEOUT;
pub use allocation::{SlurmAllocation, enforce_memory_limit};
pub use builtin::{Primes, Query, Sleep, SlowQuery, SumRange, System, builtins};
pub use cache::{CacheCounts, Redis};
pub use context::Context;
pub use executor::Executor;
pub use files::{JobFiles, JobProject, LocalDataset, Workspace};
pub use inner_call::CallCallback;
pub use interface::{Services, ServicesAtRest};
pub use mutirao_process::tree::use_guards;
#[cfg(doc)]
use mutirao_state_machine::Run;
use mutirao_state_machine::{Outcome, RunId};
use mutirao_wire::cause::Cause;
use mutirao_wire::{AttemptProgress, Call, Json, MAX_JSON_BYTES, ServiceOffer, Stream, json_mistake};
pub use program::{PYTHON_MODULE, manifest_help};
pub use resources::{check_devices, usable_memory, variables as allotment_variables};
use serde_json::Value;
pub use shell::{CONDA_INSTALLER, sandboxing_shell};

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

    /// Whether a method never blocks and takes at most a few microseconds. It then runs on the calling thread, often
    /// the node's event loop, which saves the two thread switches (about 10 us) that other methods need.
    fn is_cheap(&self, _method: &str) -> bool {
        false
    }

    /// How long a result may be reused for calls with equal PARAMS, measured from the start of the call and capped at
    /// 24 h. The default, `None`, disables caching. Jobs and failures are never cached, and cheap methods are cached
    /// only in memory. This is called on the event loop before each call.
    fn cache_time(&self, _method: &str) -> Option<Duration> {
        None
    }

    /// Whether a program or another Rust service of the same name replaces this one. By default, a name can be used
    /// only once.
    fn is_fallback(&self) -> bool {
        false
    }

    /// Whether this service replaces the `shell` that [`ExecutorConfig::allow_exec`] adds.
    #[doc(hidden)]
    fn is_shell(&self) -> bool {
        false
    }

    /// Sends a job to a process that is waiting for one, if that needs no blocking. Called before
    /// [`Service::call_json`], which is left out if the process simply answers.
    #[doc(hidden)]
    fn send_ahead(&self, _context: &Context) {}

    /// Ends the processes that are waiting for a job. Never blocks.
    #[doc(hidden)]
    fn end_idle_processes(&self) {}

    /// What the built-in `shell` service can do on this machine. `None` for all other services.
    #[doc(hidden)]
    fn shell_features(&self) -> Option<mutirao_wire::software::ShellFeatures> {
        None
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

/// The error returned by a failed run.
#[derive(Clone, Debug, PartialEq)]
pub struct Failure {
    /// A human-readable message of one sentence.
    pub detail: String,
    /// Additional machine-readable data.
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

    /// Attaches machine-readable data.
    pub fn with(mut self, result: Value) -> Failure {
        self.result = Some(result);
        self
    }
}

impl From<Failure> for Outcome {
    fn from(failure: Failure) -> Outcome {
        let result = failure.result.map(|result| Json::of(&result));
        Outcome::Failed { detail: failure.detail, result, retry: failure.retry, cause: Cause::Other }
    }
}

/// Receives events of an executor. Called on its threads, and for cheap methods on the thread that called
/// [`Executor::run`]. It must therefore return quickly, and it must not call the executor.
pub trait Report: Send + Sync + 'static {
    /// Called exactly once for each run, when it finishes.
    fn finished(&self, run: RunId, outcome: Outcome);

    /// Delivers 1 to [`mutirao_wire::MAX_OUTPUT_BYTES`] bytes of a run's output, if that was requested. Never called
    /// after the run has finished. `at` is the offset of `data` in the output, or `None` if the output needs no
    /// acknowledgement. A run that gets too far ahead pauses until [`Executor::taken`] is called.
    fn printed(&self, run: RunId, stream: Stream, data: Vec<u8>, at: Option<u64>);

    /// Reports a job's output so far. The master keeps it in case the job gets no other result.
    #[doc(hidden)]
    fn progress(&self, _progress: AttemptProgress) {}

    /// Makes a nested call to another service on behalf of a run. `answer` must be called once, from any thread.
    #[doc(hidden)]
    fn call(&self, _run: RunId, _call: Call, answer: CallCallback) {
        answer(Err(Failure::refused("this executor is not part of a node, so its services cannot call others")));
    }

    /// Cancels a run's nested calls, because it no longer waits for them. Their callbacks are still invoked.
    #[doc(hidden)]
    fn cancel_calls(&self, _run: RunId) {}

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

/// The grace period between asking a run to stop and killing it. The core relies on this value.
const STOP_GRACE: Duration = Duration::from_secs(2);

/// Creates the command of a job or a program. It inherits the environment of the node, except for the secrets.
fn child_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.env_remove("NODE_TOKEN").env_remove("NODE_REDIS_URL").env_remove("NODE_MQTT_PASSWORD");
    command.env_remove("P2P_REDIS_URL").env_remove("P2P_JWT_SECRET").env_remove("MUTIRAO_SUPERVISED");
    command.env_remove(locale::NAMED_VARIABLES);
    if let Some(allocation) = SlurmAllocation::current() {
        allocation.hide_from(&mut command);
    }
    resources::apply_device_order(&mut command);
    mutirao_process::arenas::restore_for(&mut command);
    command
}

/// Sets a variable unless the user has already set it for this command.
fn set_unless_given(command: &mut Command, name: &str, value: impl AsRef<OsStr>) {
    if command.get_envs().all(|(given, _)| given != name) {
        command.env(name, value);
    }
}

/// The absolute path of a working directory for commands. On Windows, links are not resolved, because that would turn a
/// drive letter into a network path, which `cmd.exe` cannot use.
fn real_dir(dir: &std::path::Path) -> std::io::Result<std::path::PathBuf> {
    if cfg!(windows) { std::path::absolute(dir) } else { dir.canonicalize() }
}

/// Sets `PWD` to the command's directory, as a shell does. `make` trusts it without checking.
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
fn enforce_result_limit(outcome: Outcome) -> Outcome {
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
            Outcome::Failed { detail, result: None, retry: false, cause: Cause::Other }
        }
        Outcome::Failed { detail, result: Some(result), retry, cause } if too_long(&result) => {
            Outcome::Failed { detail, result: None, retry, cause }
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
        assert_eq!(enforce_result_limit(of(MAX_JSON_BYTES)), of(MAX_JSON_BYTES));
        let Outcome::Failed { detail, result: None, retry: false, .. } = enforce_result_limit(of(MAX_JSON_BYTES + 1))
        else {
            panic!("a result that is too long went through");
        };
        assert_eq!(detail, "the result has 61441 bytes; at most 61440 are allowed");
        let failure = Outcome::from(Failure::broken("x").with(json!("y".repeat(MAX_JSON_BYTES))));
        assert_eq!(enforce_result_limit(failure), Failure::broken("x").into());
        let failure = Outcome::from(Failure::refused("x").with(json!({"EXIT": 1})));
        assert_eq!(enforce_result_limit(failure.clone()), failure);
    }
}

//! The `shell` service, which runs arbitrary commands if the node's owner allows it.

mod conda;
mod datasets;
mod denial;
mod empty_directory;
mod gpus;
mod observed;
mod outputs;
mod overuse;
mod project;
mod refreshes;
mod repeats;
mod residents;
mod sandbox_dirs;
mod setup_uses;
mod slurm;
mod start;
mod stubs;
mod surroundings;
mod terminal;
mod with_setup;
#[cfg(unix)]
mod withheld_input;

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::time::Duration;

use mutirao_process::limits;
use mutirao_process::sandbox::{SandboxPolicy, SandboxSpec, SandboxSupport};
use mutirao_process::start_error::explain_start_error;
use mutirao_process::tree::{self, Handle, TreeExit, TreeOptions};
use mutirao_process::view::{self, ViewError};
use mutirao_wire::cause::Cause;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::files::STDIN_FILE;
use mutirao_wire::observation::{PathUse, escape_path};
use mutirao_wire::slots::{CIRCLE_METHOD, CONFINED_METHOD, GUEST_METHOD, ISOLATED_METHOD};
use mutirao_wire::software::ShellFeatures;
use mutirao_wire::text::bytes_text;
use mutirao_wire::{InvalidInput, Json, ServiceOffer, shell};
use serde_json::Value;

use self::outputs::OutputCollector;
use self::project::ProjectLayout;
pub(crate) use self::project::places::JobPlaces;
use self::residents::ResidentPool;
pub(crate) use self::residents::SentJob;
use self::sandbox_dirs::SandboxDirs;
use self::start::{PreparedCommand, build_command, build_run_command};
use self::stubs::ProgramStubs;
use super::{Context, Failure, STOP_GRACE, Service, parse_params};

/// The bash script that installs a software bundle. The first lines of `install.sh` say how it is used.
pub const CONDA_INSTALLER: &str = concat!(
    "IFS= read -r -d '' link_wheels <<'END'\n",
    include_str!("conda/link_wheels.py"),
    "END\nIFS= read -r -d '' compile_ahead <<'END'\n",
    include_str!("conda/compile_ahead.py"),
    "END\n",
    include_str!("conda/install.sh")
);

/// How long to wait before reporting that SIGTERM killed a job. If the worker itself gets SIGTERM in that time, it
/// returns the job to its master instead of failing it.
const SHUTDOWN_SIGNAL_DELAY: Duration = Duration::from_secs(2);

const STDOUT_NOT_SAVED: &str = "mutirao: warning: an earlier release has saved this job's checkpoint, so its standard \
    output lacks what it had printed before\n";

const MISSED_INPUT: &str = "the command reads standard input, but what is piped or redirected to the client was not \
    sent; send it with `submit --input -`, let the command read a file, or add `< /dev/null` if it needs no input";

/// `shell.run` runs a [`CommandSpec`], such as `{"command":["prog","arg"]}` or `{"line":"a line for the shell"}`.
///
/// All output is reported while the command runs. The result is `{"EXIT":0,"STDOUT":"..","STDERR":".."}`. A job keeps
/// the last 16 KiB of each output; a call as much as fits into one line. If the exit code is not 0, the run fails with
/// the same result. `SIGNAL` replaces `EXIT` if a signal killed the command.
///
/// `STDOUT_LEFT_OUT` and `STDERR_LEFT_OUT` are the numbers of omitted bytes, if any. Output that is not UTF-8 is also
/// included unchanged in `STDOUT_BASE64` and `STDERR_BASE64`.
///
/// Processes that outlive the command get ten seconds to finish their work. Those that remain are stopped, and named in
/// `PROCESSES_STOPPED` and on standard error. If one was still at work, the run fails. A command that is stopped fails
/// with what it has printed, without `EXIT` and `SIGNAL`.
///
/// With `setup`, another command runs first, once for all jobs of a run. With `resident` too, the process stays for the
/// next job. See [`mutirao_wire::setup`]. With `conda`, all of them run in an environment: [`mutirao_wire::conda`].
/// With `project`, the command starts in a copy of the user's project: [`mutirao_wire::project`].
///
/// Four more methods take the same parameters: `shell.guest` for a sandboxed neighbour's command, `shell.circle` for a
/// circle member's, `shell.confined` for a sandboxed user's, and `shell.isolated` for a speculative attempt.
#[derive(Default)]
pub(super) struct ShellService {
    /// The sandbox policy. With `None`, nothing is sandboxed, and guests that need a sandbox are refused.
    sandbox_policy: Option<SandboxPolicy>,
    /// The policy for the jobs of other labs in a circle. It lacks the extra permissions that the owner has granted.
    without_grants: SandboxPolicy,
    /// The reason why this machine cannot sandbox commands, if any.
    sandbox_error: Option<String>,
    residents: ResidentPool,
    refreshes: refreshes::ProjectRefreshes,
    background_installs: conda::BackgroundInstalls,
}

impl Service for ShellService {
    fn offer(&self) -> ServiceOffer {
        let takes_guests =
            self.sandbox_policy.as_ref().is_some_and(|it| self.sandbox_error.is_none() || it.lends_unsandboxed);
        if self.sandbox_error.is_some()
            && let broken @ SandboxSupport::Broken(_) = SandboxSupport::probe(&[])
        {
            log::warn!("{broken}");
        } else if let Some(why) = &self.sandbox_error {
            let what = if takes_guests { "run without a sandbox, because of" } else { "do not run here without" };
            log::info!(
                "this worker cannot sandbox commands: {why}; neighbours' commands that need a sandbox {what} \
                 --lend-unconfined"
            );
        }
        let methods: &[&str] = match self.policy_for(GUEST_METHOD) {
            Some(policy) if policy.has_network => &["run", GUEST_METHOD, CIRCLE_METHOD, CONFINED_METHOD],
            Some(_) => &["run", GUEST_METHOD, ISOLATED_METHOD, CIRCLE_METHOD, CONFINED_METHOD],
            None if takes_guests => &["run", GUEST_METHOD],
            None => &["run"],
        };
        super::builtin::offer("shell", methods, &[])
    }

    fn is_shell(&self) -> bool {
        true
    }

    #[cfg(target_os = "linux")]
    fn send_ahead(&self, context: &Context) {
        self.residents.send_ahead(context);
    }

    fn end_idle_processes(&self) {
        self.residents.evict_all();
    }

    fn shell_features(&self) -> Option<ShellFeatures> {
        let [python, guest_python, circle_python] = crate::pythons::default_versions(
            self.policy_for("run"),
            self.policy_for(GUEST_METHOD),
            self.policy_for(CIRCLE_METHOD),
        );
        let own_path = self.policy_for("run").is_none() && view::unavailable_reason().is_none();
        Some(ShellFeatures { conda: cfg!(unix), own_path, python, guest_python, circle_python })
    }

    fn call(&self, method: &str, params: &Value, context: &Context) -> Result<Value, Failure> {
        self.run_spec(method, &CommandSpec::from(params.clone()), context)
    }

    fn call_json(&self, method: &str, params: &Json, context: &Context) -> Result<Json, Failure> {
        let result = match context.0.workspace.as_ref().and_then(|workspace| workspace.command.as_ref()) {
            // Reuse the parsed spec, unless an input file has replaced the parameters of the assignment.
            Some((assigned, spec)) if assigned == params && spec.is_object() => self.run_spec(method, spec, context),
            _ => self.run_spec(method, &CommandSpec::from(parse_params(params)?), context),
        };
        result.map(|result| Json::of(&result))
    }
}

/// Creates the `shell` service with a sandbox policy. It needs [`crate::use_guards`]. `private` lists the paths of the
/// worker's state and credentials.
///
/// # Errors
/// The errors of [`SandboxPolicy::prepare`].
pub fn sandboxing_shell(mut policy: SandboxPolicy, private: &[PathBuf]) -> Result<Box<dyn Service>, InvalidInput> {
    let sandbox_error = policy.prepare(private)?;
    Ok(Box::new(ShellService {
        without_grants: policy.without_grants(),
        sandbox_policy: Some(policy),
        sandbox_error,
        ..ShellService::default()
    }))
}

impl ShellService {
    fn run_spec(&self, method: &str, spec: &CommandSpec, context: &Context) -> Result<Value, Failure> {
        // The offer is not enough, because a change of options may have replaced this service since it was made.
        if method == CONFINED_METHOD && self.policy_for(method).is_none() {
            return Err(Failure::broken("the command did not run: it needs a sandbox, and this worker has none"));
        }
        // This comes first, because the directory itself may be new.
        self.refreshes.ensure(spec, context);
        let run_in = |layout: Option<&ProjectLayout<'_>>| {
            if spec.specifies_setup_or_resident() {
                return self.run_with_setup(layout, method, spec, context);
            }
            if let Some(outcome) = self.run_without_directory(method, spec, context) {
                return outcome;
            }
            let mut prepared =
                self.prepare_in_project(build_run_command(spec, context)?, layout, None, method, spec, context)?;
            run(&mut prepared, layout, spec, context)
        };
        let work = || self.with_project(method, spec, context, run_in);
        let outcome = self.with_datasets(method, spec, context, || self.with_conda(method, spec, context, work));
        outcome.map_err(|failure| {
            // Any step before the start may have failed for lack of open files or threads.
            let may_be_exhausted = context.0.tree().is_none() && !context.is_stopped();
            may_be_exhausted
                .then(limits::probe)
                .and_then(Result::err)
                .map_or(failure, |error| hand_back(&error, context))
        })
    }

    /// The sandbox policy for commands of this method, or `None` if they are not sandboxed.
    fn policy_for(&self, method: &str) -> Option<&SandboxPolicy> {
        let policy = self.sandbox_policy.as_ref()?;
        match method {
            _ if self.sandbox_error.is_some() => None,
            CIRCLE_METHOD => Some(&self.without_grants),
            GUEST_METHOD | ISOLATED_METHOD | CONFINED_METHOD => Some(policy),
            _ => policy.applies_to_all.then_some(policy),
        }
    }
}

/// Whether a command refers to a file, by name or as `$INPUT`. If so, the file should not also be its stdin: the
/// command opens the file itself, and might treat stdin as keyboard input.
fn names_file(command: &Command, file: &Path) -> bool {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    // A program name without a directory refers to `PATH`, not to an input.
    let program = Some(command.get_program()).filter(|program| Path::new(program).components().count() > 1);
    let mut texts = command.get_args().chain(program).map(OsStr::to_string_lossy);
    name != STDIN_FILE
        && texts.any(|text| shell::mentions_file(&text, &name) || shell::mentions_variable(&text, "INPUT"))
}

fn command_of(program: &str, arguments: &[impl AsRef<OsStr>]) -> Command {
    let mut command = super::child_command(program);
    command.args(arguments);
    command
}

/// Runs a job's command with its datasets linked into its directory.
fn run(
    prepared: &mut PreparedCommand,
    layout: Option<&ProjectLayout<'_>>,
    spec: &CommandSpec,
    context: &Context,
) -> Result<Value, Failure> {
    context.0.check_start()?;
    if prepared.empty_directory.is_none() {
        prepared.observe(layout, spec, context);
    }
    prepared.guard(spec, context)?;
    let outcome = datasets::with_job_datasets(context, &mut || {
        let _added = layout.map(ProjectLayout::complete).transpose()?;
        run_to_result(prepared, spec.stdin.as_deref(), context)
    });
    if prepared.empty_directory.is_none() {
        context.0.workspace.iter().for_each(|workspace| prepared.collect_outside(workspace));
    }
    outcome
}

fn run_to_result(prepared: &PreparedCommand, input: Option<&str>, context: &Context) -> Result<Value, Failure> {
    let command = &prepared.command;
    let sandbox = prepared.sandbox();
    let file = context.files().and_then(|files| files.input.as_ref());
    // An earlier attempt may have deleted the input, or replaced it with a link that leads out of the sandbox.
    let is_file = |file: &Path| file.symlink_metadata().is_ok_and(|found| found.is_file());
    let file = file.filter(|file| input.is_none() && !names_file(command, file) && is_file(file));
    // A job without inputs gets an empty file in their place.
    let is_placeholder = |file: &PathBuf| file.ends_with(STDIN_FILE) && file.metadata().is_ok_and(|it| it.len() == 0);
    let lacks_input = prepared.lacks_input && input.is_none() && file.is_none_or(is_placeholder);
    let stdin_path = file.cloned();
    let file = file.map(File::open).transpose();
    let file = file.map_err(|error| Failure::broken(format!("cannot read the input: {error}")))?;
    let mut outputs = OutputCollector::new(context);
    outputs.warn(&prepared.warnings);
    if prepared.is_reported {
        outputs.reserved += crate::observation::RESERVED_BYTES;
    }
    if let Some(sandbox) = sandbox.filter(|sandbox| sandbox.reruns_on_violation()) {
        outputs.held = denial::HeldOutput::new(sandbox, !prepared.violations.is_empty());
    }
    outputs.differences.clone_from(&prepared.differences);
    outputs.watch_denials(sandbox, &prepared.violations);
    let end = match lacks_input {
        #[cfg(unix)]
        true => withheld_input::watch(context, |file| execute(prepared, Some(file), None, &mut outputs)),
        _ => execute(prepared, file, input, &mut outputs).map(|end| (end, false)),
    };
    let (end, has_missed_input) = end
        .map_err(|error| start_failure(&command.get_program().to_string_lossy(), &error, sandbox.is_some(), context))?;
    let mut outcome = judge(prepared, &end, has_missed_input, outputs);
    if prepared.is_reported
        && let Some(mut observation) = end.observed.map(|findings| findings.observation)
    {
        // A stub has answered in the place of each of these.
        let missed = prepared.stubs.as_ref().map(|stubs| stubs.started().missed).unwrap_or_default();
        if let Some(empty) = &prepared.empty_directory {
            empty.translate(&mut observation, &missed, context)?;
        }
        // The command has not opened its standard input itself.
        observed::add_input(&mut observation, stdin_path.as_deref(), context);
        observation
            .outside
            .extend(missed.into_iter().map(|path| (escape_path(&path), PathUse { read: true, ..PathUse::default() })));
        if prepared.reports_only_misses {
            let copy = if prepared.may_be_in_copy { command.get_current_dir() } else { None };
            observed::keep_misses(&mut observation, copy);
        }
        observed::report(observation, Some(prepared), &mut outcome, context);
    }
    outcome
}

/// The outcome of a command that has ended.
fn judge(
    prepared: &PreparedCommand,
    end: &TreeExit,
    has_missed_input: bool,
    mut outputs: OutputCollector<'_>,
) -> Result<Value, Failure> {
    let context = outputs.context;
    let sandbox = prepared.sandbox();
    let denial =
        outputs.apply_violations(sandbox, end.denied.as_deref(), &[&prepared.violations[..], &end.violations].concat());
    // After a success, the job's failure names the denied path.
    if end.denied.is_some() && (end.stopped || !end.status.is_some_and(|status| status.success())) {
        outputs.warn(&outputs.denial_warning());
    }
    if prepared.view.is_some() && end.status.is_some_and(|status| !status.success()) {
        let note = outputs.result(None, end)["STDERR"].as_str().and_then(project::namespace_note);
        outputs.warn(note.unwrap_or_default());
    }
    outputs.finish(&end.left_behind);
    let started = prepared.stubs.as_ref().map(ProgramStubs::started).unwrap_or_default();
    outputs.differences.versions = started.other_versions;
    let status = end.status.filter(|_| !end.stopped && end.excess_memory.is_none() && end.exceeded_limit.is_none());
    let result = outputs.result(status, end);
    let spill_error = outputs.spill_truncated(&result).filter(|_| context.files().is_some());
    if let Some(failure) = end.observed.as_ref().and_then(|findings| prepared.guard_failure(findings, context)) {
        return Err(failure.with(outputs.result(None, end)));
    }
    if has_missed_input {
        return Err(Failure::refused(MISSED_INPUT).with(outputs.result(None, end)));
    }
    if let Some(why) = exceeded_limit(end, sandbox, context) {
        return Err(Failure::refused(why).with(result));
    }
    if let Some(status) = status
        && let Some(why) = overuse::oom_reason(end, sandbox)
    {
        // Omit an exit code of 0, because clients exit with the command's code and the job has failed.
        let result = if status.success() { outputs.result(None, end) } else { result };
        return Err(overuse::oom_failure(why, context).with(result));
    }
    // Fail the job if it tried to run a program that this worker lacks, even if it exited with 0. A pipeline or a
    // script may have ignored the failure of the stub that stands in for that program.
    if let Some(why) = started.missing.or_else(|| observed::obstruction(end.observed.as_ref()?))
        && let Some(status) = status
    {
        return Err(Failure::refused(why).with(outputs.result(Some(status).filter(|it| !it.success()), end)));
    }
    // A denial overrides success: `cat FILE | wc -l` exits with 0 even if it cannot read the file.
    if let Some(why) = denial
        && status.is_some_and(|status| status.success())
    {
        return Err(Failure::refused(why).with(outputs.result(None, end)));
    }
    if let Some(why) = unfinished_work(end)
        && status.is_some_and(|status| status.success())
    {
        return Err(Failure::refused(why).with(outputs.result(None, end)));
    }
    let failure = match (status, spill_error) {
        (None, _) => {
            // Also send the result as progress, because the master ignores the outcome of an attempt that it has
            // abandoned.
            context.0.report_progress(&result);
            let without_status = || Failure::broken("the command was killed, and its exit status is unknown");
            context.0.stop_reason().map_or_else(without_status, |why| context.0.stop_failure(why))
        }
        (Some(status), Some(error)) => {
            let failure = Failure::refused(format!("cannot save the command's output: {error}"));
            // Omit an exit code of 0, because clients exit with the command's code and the job has failed.
            return Err(failure.with(outputs.result(Some(status).filter(|it| !it.success()), end)));
        }
        (Some(status), None) if status.success() => {
            overuse::report_cores(end, context);
            return Ok(result);
        }
        (Some(status), None) => exit_failure(status, context),
    };
    Err(failure.with(result))
}

/// The error message for a command whose background work had to be stopped.
fn unfinished_work(end: &TreeExit) -> Option<String> {
    (!end.unfinished.is_empty()).then(|| {
        format!(
            "background processes were still running {} s after the command had exited, and were stopped: {}; end the \
             command with `wait` to let them finish, or stop them in the command",
            tree::BACKGROUND_WAIT.as_secs(),
            end.unfinished.join(", ")
        )
    })
}

/// The failure for a command that exited unsuccessfully on its own.
fn exit_failure(status: ExitStatus, context: &Context) -> Failure {
    if is_terminated(status) && context.attempt().is_some() {
        context.0.set_cause(Cause::Terminated);
        context.0.wait(SHUTDOWN_SIGNAL_DELAY);
    }
    Failure::refused(describe_exit(status))
}

/// Whether a process was killed by SIGTERM, either directly or as reported by a shell.
pub(super) fn is_terminated(status: ExitStatus) -> bool {
    signal_of(status) == Some(15) || status.code() == Some(143)
}

/// The error message for a command that was killed for exceeding a limit.
fn exceeded_limit(end: &TreeExit, sandbox: Option<&SandboxSpec>, context: &Context) -> Option<String> {
    if let Some((used, limit)) = end.excess_memory.zip(context.memory_limit()) {
        let used = bytes_text(used);
        let limit = bytes_text(limit);
        return Some(format!("killed at {used} of memory, because the job requested only {limit}; raise --memory"));
    }
    exceeded_guest_limit(end, sandbox)
}

fn exceeded_guest_limit(end: &TreeExit, sandbox: Option<&SandboxSpec>) -> Option<String> {
    let excess = end
        .excess_memory
        .and(sandbox)
        .map(|sandbox| format!("the command uses more than {} of memory", bytes_text(sandbox.memory)));
    excess
        .as_ref()
        .or(end.exceeded_limit.as_ref())
        .map(|why| format!("killed, because {why} (--guest-limit of the worker)"))
}

fn tree_options(sandbox: Option<&SandboxSpec>, context: &Context) -> TreeOptions {
    // If the worker dies, kill the command without a grace period, because the next attempt may start immediately.
    TreeOptions {
        grace_without_owner: Duration::ZERO,
        is_measured: true,
        is_detached: true,
        // A guest's sandbox sets the priority itself.
        is_low_priority: context.0.grant.as_ref().is_some_and(|grant| grant.is_low_priority)
            && !sandbox.is_some_and(|sandbox| sandbox.is_guest),
        memory: sandbox.map(|sandbox| sandbox.memory).or(context.memory_limit()),
        ..TreeOptions::with_grace(context.0.workspace.as_ref().map_or(STOP_GRACE, |it| it.grace))
    }
}

/// Runs the command to completion. Its standard input is `input` if given, and otherwise `file`.
fn execute(
    prepared: &PreparedCommand,
    file: Option<File>,
    input: Option<&str>,
    outputs: &mut OutputCollector<'_>,
) -> io::Result<TreeExit> {
    let sandbox = prepared.sandbox();
    let (stdin, input) = match input {
        Some(text) => {
            tree::pipe().map(|(reader, writer)| (Some(Handle::from(reader)), Some((writer, text.as_bytes()))))?
        }
        None => (file.map(Handle::from), None),
    };
    let (stdout, stdout_writer) = tree::pipe()?;
    let (stderr, stderr_writer) = tree::pipe()?;
    outputs.denial_scanner = denial::DenialScanner::for_stderr(sandbox);
    if outputs.is_setup {
        outputs.watch_denials(sandbox, &[]);
    }
    let options = TreeOptions { awaits_background: true, ..tree_options(sandbox, outputs.context) };
    let workspace = if outputs.is_setup { None } else { outputs.context.0.workspace.clone() };
    let checkpoint = workspace.as_ref().and_then(|it| it.checkpoint.clone());
    let mut printed = None;
    if let Some(workspace) = &workspace
        && let Some(has_stdout) = workspace.resumes_with_stdout.get()
    {
        printed = crate::checkpoint::open_printed(&workspace.root)?;
        if !has_stdout {
            outputs.warn(STDOUT_NOT_SAVED);
        }
    }
    checkpoint.iter().for_each(|checkpoint| checkpoint.record_directory(&[]));
    let streams = [stdin, Some(stdout_writer.into()), Some(stderr_writer.into())];
    let (tree, waiter) = prepared.spawn(streams, options)?;
    let tree = Arc::new(tree);
    let to_stop = Arc::clone(&tree);
    outputs.observed_tree = prepared.is_reported.then(|| Arc::downgrade(&tree));
    outputs.reports_only_misses = prepared.reports_only_misses;
    outputs.empty_directory.clone_from(&prepared.empty_directory);
    outputs.context.0.set_tree(&tree);
    outputs.context.0.allow_raise(&tree);
    let to_protect = checkpoint.clone();
    let running = Arc::downgrade(&outputs.context.0);
    outputs.context.0.on_stop(move || {
        let limit = running.upgrade().map_or(Duration::ZERO, |running| running.time_until_kill());
        match to_protect {
            Some(checkpoint) => checkpoint.begin_stop(to_stop, options.grace, limit),
            None => to_stop.stop(limit),
        }
    });
    if let Some(printed) = &mut printed {
        outputs.repeat(printed).inspect_err(|_| tree.stop(Duration::ZERO))?;
    }
    if let Some(checkpoint) = &checkpoint {
        checkpoint.record_printed(printed.map(io::Take::into_inner));
        checkpoint.on_started(&tree, sandbox);
    }
    let end = waiter.communicate(input, [stdout, stderr], |printed| outputs.on_output(printed))?;
    checkpoint.inspect(|checkpoint| {
        checkpoint
            .on_ended(&end, denial::explain(end.denied.as_deref(), &end.violations, outputs.is_strict()).is_some())
    });
    Ok(end)
}

/// Returns a job that could not start because this worker is at a limit of its own, so that the attempt does not count.
fn hand_back(error: &io::Error, context: &Context) -> Failure {
    if let Some(attempt) = context.attempt() {
        context.0.set_cause(Cause::HandedBack);
        // The master may send the job straight back, and stops excusing it after a hundred times. Wait longer each time.
        context.0.wait(Duration::from_secs(attempt.attempt.min(60).into()));
    }
    Failure::broken(limits::explain_exhaustion(error))
}

/// What to append to the error if the default shell is missing on this worker.
fn advice_without_bash(program: &std::ffi::OsStr, error: &io::Error) -> &'static str {
    let is_missing = program == "bash" && error.kind() == io::ErrorKind::NotFound;
    if is_missing { "; install it on the worker, or add --shell sh" } else { "" }
}

fn start_failure(program: &str, error: &io::Error, is_sandboxed: bool, context: &Context) -> Failure {
    if let Some(why) = ViewError::of(error) {
        return project::view_failure(why, context);
    }
    if limits::is_exhaustion(error) {
        return hand_back(error, context);
    }
    let detail = match is_sandboxed {
        // Skip the detailed explanation, which could quote a file that the sandboxed command may not read.
        true => format!("{program} cannot be started: {error}"),
        false => explain_start_error(Path::new(program), error),
    } + advice_without_bash(program.as_ref(), error);
    match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidInput => {
            Failure::refused(detail)
        }
        _ => Failure::broken(detail),
    }
}

/// Describes how a process ended.
pub(super) fn describe_exit(status: ExitStatus) -> String {
    match (status.code(), signal_of(status)) {
        (Some(code), _) => format!("exit status {code}"),
        (None, Some(signal)) => format!("ended by signal {signal}"),
        (None, None) => "ended".to_owned(),
    }
}

#[cfg(unix)]
pub(super) fn signal_of(status: ExitStatus) -> Option<i32> {
    std::os::unix::process::ExitStatusExt::signal(&status)
}

#[cfg(not(unix))]
pub(super) fn signal_of(_: ExitStatus) -> Option<i32> {
    None
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_missing_directory_is_named() {
        let error = build_command(&json!({"line": "ls", "dir": "/nowhere/at/all"}).into()).unwrap_err();
        assert!(error.contains("cannot find or access the directory /nowhere/at/all"), "{error}");
        assert!(build_command(&json!({"command": ["ls", "-l"], "env": {"A": "b"}, "dir": "."}).into()).is_ok());
    }

    #[test]
    fn a_worker_without_a_sandbox_never_offers_to_run_a_sandboxed_users_commands() {
        let policy = SandboxPolicy { lends_unsandboxed: true, ..SandboxPolicy::default() };
        let offers = |sandbox_error| {
            let shell = ShellService { sandbox_policy: Some(policy.clone()), sandbox_error, ..ShellService::default() };
            shell.offer().methods.iter().any(|method| method.as_str() == CONFINED_METHOD)
        };
        assert_eq!([offers(None), offers(Some("no Landlock".to_owned()))], [true, false]);
    }

    #[test]
    fn a_command_names_its_input_as_a_word_or_by_the_variable() {
        let names = |line: &str, file: &str| {
            names_file(&build_command(&json!({"line": line}).into()).unwrap(), &Path::new("/job").join(file))
        };
        for line in ["ffmpeg -i a.mp3 out.ogg", "dd if=./a.mp3", "cat 'a.mp3'", "wc \"$INPUT\""] {
            assert!(names(line, "a.mp3"), "{line}");
        }
        for line in ["gzip > a.mp3.gz", "cat > data.mp3", "echo $INPUTS", "sort"] {
            assert!(!names(line, "a.mp3"), "{line}");
        }
        assert!(names(r"_in0='it'\''s'; cat $_in0", "it's") && !names("cat - stdin", "stdin") && !names("cat", "sh"));
    }
}

//! `shell`: runs any command of the operating system, if the owner of this node allows it.

mod conda;
mod datasets;
mod denial;
mod gpus;
mod outputs;
mod overuse;
mod prepared;
mod residents;
mod slurm;
mod start;
mod stay;
mod terminal;

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::time::Duration;

use mutirao_process::confine::{Cell, Confinement, Sandbox};
use mutirao_process::start_error::explain_start_error;
use mutirao_process::tree::{self, End, Handle, Rules, Tree};
use mutirao_wire::cause::Cause;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::files::STDIN_FILE;
use mutirao_wire::slots::{CIRCLE, GUEST, ISOLATED};
use mutirao_wire::text::bytes_text;
use mutirao_wire::{Json, ServiceOffer, shell};
use serde_json::Value;

use self::outputs::Outputs;
use self::residents::Residents;
use self::start::{Start, process_for, process_of};
use self::stay::Stay;
use super::{Context, Failure, STOP_GRACE, Service, parse_params};

/// The bash script that installs a conda bundle. Its first lines say how it is used.
pub const CONDA_INSTALLER: &str = include_str!("conda/install.sh");

/// How long the end of a job by SIGTERM is held back. If the signal reaches the worker meanwhile, it hands the job back.
const SHUTDOWN_SPREADS: Duration = Duration::from_secs(2);

/// `shell.run` runs a [`CommandSpec`], such as `{"command":["prog","arg"]}` or `{"line":"a line for the shell"}`.
///
/// All output is reported while the command runs. The result is `{"EXIT":0,"STDOUT":"..","STDERR":".."}`. A job keeps
/// the last 16 KiB of each output; a call as much as fits into one line. If the exit code is not 0, the run fails with
/// the same result. `SIGNAL` replaces `EXIT` if a signal killed the command.
///
/// `STDOUT_LEFT_OUT` and `STDERR_LEFT_OUT` are the numbers of omitted bytes, if any. Output that is not UTF-8 is also
/// included unchanged in `STDOUT_BASE64` and `STDERR_BASE64`.
///
/// Processes that outlive the command are stopped, and named in `PROCESSES_STOPPED` and on standard error. A command
/// that is stopped fails with what it has printed, without `EXIT` and `SIGNAL`.
///
/// With `setup`, another command runs first, once for all jobs of a run. With `resident` too, the process stays for the
/// next job. See [`mutirao_wire::setup`]. With `conda`, all of them run in an environment: [`mutirao_wire::conda`].
///
/// `shell.guest` is the same for the command of a confined neighbour, `shell.circle` for that of a member of a circle,
/// and `shell.isolated` for a speculative attempt.
#[derive(Default)]
pub(super) struct Shell {
    /// `None`: it confines nothing, and takes no such guests.
    confinement: Option<Confinement>,
    /// The terms for members of circles.
    without_grants: Confinement,
    /// Why this machine cannot confine commands.
    obstacle: Option<String>,
    residents: Residents,
    unattended: conda::Unattended,
}

impl Service for Shell {
    fn offer(&self) -> ServiceOffer {
        let takes_guests = self.confinement.as_ref().is_some_and(|it| self.obstacle.is_none() || it.lends_unconfined);
        if self.obstacle.is_some()
            && let broken @ Sandbox::Broken(_) = Sandbox::probe(&[])
        {
            log::warn!("{broken}");
        } else if let Some(why) = &self.obstacle {
            let what = if takes_guests { "run unconfined, because of" } else { "do not run here without" };
            log::info!(
                "this worker cannot confine commands: {why}; those of confined neighbours {what} --lend-unconfined"
            );
        }
        let methods: &[&str] = match self.terms(GUEST) {
            Some(terms) if terms.has_network => &["run", GUEST, CIRCLE],
            Some(_) => &["run", GUEST, ISOLATED, CIRCLE],
            None if takes_guests => &["run", GUEST],
            None => &["run"],
        };
        super::builtin::offer("shell", methods, &[])
    }

    fn is_shell(&self) -> bool {
        true
    }

    fn abilities(&self) -> Vec<String> {
        crate::pythons::usual_names(self.terms("run"), self.terms(GUEST), self.terms(CIRCLE))
    }

    fn call(&self, method: &str, params: &Value, context: &Context) -> Result<Value, Failure> {
        self.run_spec(method, &CommandSpec::from(params.clone()), context)
    }

    fn call_json(&self, method: &str, params: &Json, context: &Context) -> Result<Json, Failure> {
        let result = match context.0.workspace.as_ref().and_then(|workspace| workspace.command.as_ref()) {
            // An input of the job may have replaced the parameters of its order.
            Some((ordered, spec)) if ordered == params && spec.is_object() => self.run_spec(method, spec, context),
            _ => self.run_spec(method, &CommandSpec::from(parse_params(params)?), context),
        };
        result.map(|result| Json::of(&result))
    }
}

/// The service `shell` on these terms. It needs [`crate::use_guards`]. `private`: the paths of the worker's state and
/// credentials.
///
/// # Errors
/// Those of [`Confinement::prepare`].
pub fn confining_shell(mut terms: Confinement, private: &[PathBuf]) -> Result<Box<dyn Service>, String> {
    let obstacle = terms.prepare(private)?;
    Ok(Box::new(Shell {
        without_grants: terms.without_grants(),
        confinement: Some(terms),
        obstacle,
        ..Shell::default()
    }))
}

impl Shell {
    fn run_spec(&self, method: &str, spec: &CommandSpec, context: &Context) -> Result<Value, Failure> {
        let work = || {
            if spec.states_preparation() {
                return self.run_prepared(method, spec, context);
            }
            let start = self.equip(process_for(spec, context)?, method, spec, context)?;
            run(&start, spec.stdin.as_deref(), context)
        };
        self.with_datasets(method, spec, context, || self.with_conda(method, spec, context, work))
    }

    /// The terms on which a command of this method is confined, if it is.
    fn terms(&self, method: &str) -> Option<&Confinement> {
        let terms = self.confinement.as_ref()?;
        match method {
            _ if self.obstacle.is_some() => None,
            CIRCLE => Some(&self.without_grants),
            GUEST | ISOLATED => Some(terms),
            _ => terms.is_for_all.then_some(terms),
        }
    }
}

/// Whether a command names a file, as a word or as `$INPUT`. It then opens the file itself, and would take the same bytes
/// on its standard input for keystrokes.
fn names_file(command: &Command, file: &Path) -> bool {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    // A program without a directory is looked for elsewhere.
    let program = Some(command.get_program()).filter(|program| Path::new(program).components().count() > 1);
    let mut texts = command.get_args().chain(program).map(OsStr::to_string_lossy);
    name != STDIN_FILE && texts.any(|text| shell::names_file(&text, &name) || shell::names_variable(&text, "INPUT"))
}

fn command_of(program: &str, arguments: &[impl AsRef<OsStr>]) -> Command {
    let mut command = super::child_command(program);
    command.args(arguments);
    command
}

/// Runs the command of a job, while its directory has the datasets.
fn run(start: &Start, input: Option<&str>, context: &Context) -> Result<Value, Failure> {
    context.0.ask_to_start()?;
    datasets::shown_to(context, &mut || run_and_judge(start, input, context))
}

fn run_and_judge(start: &Start, input: Option<&str>, context: &Context) -> Result<Value, Failure> {
    let command = &start.command;
    let cell = start.cell();
    let file = context.files().and_then(|files| files.input.as_ref());
    let file = file.filter(|file| input.is_none() && !names_file(command, file));
    let file = file.map(File::open).transpose();
    let file = file.map_err(|error| Failure::broken(format!("cannot read the input: {error}")))?;
    let mut outputs = Outputs::new(context);
    outputs.warn(&start.warnings);
    if let Some(cell) = cell.filter(|cell| cell.reruns_in_doubt()) {
        outputs.held = denial::HeldOutput::new(cell, !start.doubts.is_empty());
    }
    outputs.differences.clone_from(&start.differences);
    let end = execute(command, file, input, cell, &mut outputs);
    let end = end.map_err(|error| cannot_start(&command.get_program().to_string_lossy(), &error, cell.is_some()))?;
    let denial = outputs.judge(cell, end.denied.as_deref(), &[&start.doubts[..], &end.doubts].concat());
    outputs.finish(&end.left_behind);
    let status = end.status.filter(|_| !end.stopped && end.excess.is_none() && end.breach.is_none());
    let result = outputs.result(status, &end);
    let lost = outputs.keep_what_is_left_out(&result).filter(|_| context.files().is_some());
    if let Some(why) = limit_passed(&end, cell, context) {
        return Err(Failure::refused(why).with(result));
    }
    if let Some(status) = status
        && let Some(why) = overuse::oom_reason(&end, cell)
    {
        // Clients end with the exit code of the command, which must not be 0 now.
        let result = if status.success() { outputs.result(None, &end) } else { result };
        return Err(overuse::oom_failure(why, context).with(result));
    }
    // `cat FILE | wc -l` ends with 0 even if it may not read the file.
    if let Some(why) = denial
        && status.is_some_and(|status| status.success())
    {
        return Err(Failure::refused(why).with(outputs.result(None, &end)));
    }
    let failure = match (status, lost) {
        (None, _) => {
            // The master may have given up the attempt, and then takes no outcome.
            context.0.progress(&result);
            let without_status = || Failure::broken("the command was killed, and its exit status is unknown");
            context.0.why().map_or_else(without_status, |why| context.0.stopped(why))
        }
        (Some(status), Some(error)) => {
            let failure = Failure::refused(format!("cannot keep what the command printed: {error}"));
            // Clients end with the exit code of the command, which must not be 0 now.
            return Err(failure.with(outputs.result(Some(status).filter(|it| !it.success()), &end)));
        }
        (Some(status), None) if status.success() => {
            overuse::report_cores(&end, context);
            return Ok(result);
        }
        (Some(status), None) => failure_of(status, context),
    };
    Err(failure.with(result))
}

/// The failure of a command that has ended by itself.
fn failure_of(status: ExitStatus, context: &Context) -> Failure {
    if is_terminated(status) && context.attempt().is_some() {
        context.0.fails(Cause::Terminated);
        context.0.wait(SHUTDOWN_SPREADS);
    }
    Failure::refused(said(status))
}

/// Whether SIGTERM has ended a process, or a shell reports such an end.
pub(super) fn is_terminated(status: ExitStatus) -> bool {
    signal_of(status) == Some(15) || status.code() == Some(143)
}

/// Why a command was killed, if that was for a limit.
fn limit_passed(end: &End, cell: Option<&Cell>, context: &Context) -> Option<String> {
    if let Some((used, limit)) = end.excess.zip(context.memory_limit()) {
        let used = bytes_text(used);
        let limit = bytes_text(limit);
        return Some(format!("killed at {used} of memory, because it has asked for only {limit}; raise --memory"));
    }
    guest_limit_passed(end, cell)
}

fn guest_limit_passed(end: &End, cell: Option<&Cell>) -> Option<String> {
    let excess = end.excess.and(cell).map(|cell| format!("it has more than {} of memory", bytes_text(cell.memory)));
    excess.as_ref().or(end.breach.as_ref()).map(|why| format!("killed, because {why} (--guest-limit of the worker)"))
}

fn rules_for(cell: Option<&Cell>, context: &Context) -> Rules {
    // When a worker dies, the next attempt may begin at once, and must not find this one still at work.
    Rules {
        grace_without_owner: Duration::ZERO,
        is_measured: true,
        is_detached: true,
        // The cell of a neighbour's command has a priority of its own.
        yields: context.0.allotment.as_ref().is_some_and(|got| got.yields) && !cell.is_some_and(|cell| cell.is_guest),
        memory: cell.map(|cell| cell.memory).or(context.memory_limit()),
        ..Rules::with_grace(context.0.workspace.as_ref().map_or(STOP_GRACE, |it| it.grace))
    }
}

/// Runs the command to its end. Its standard input is `input`, or else `file`.
fn execute(
    command: &Command,
    file: Option<File>,
    input: Option<&str>,
    cell: Option<&Cell>,
    outputs: &mut Outputs<'_>,
) -> io::Result<End> {
    let (stdin, input) = match input {
        Some(text) => {
            tree::pipe().map(|(reader, writer)| (Some(Handle::from(reader)), Some((writer, text.as_bytes()))))?
        }
        None => (file.map(Handle::from), None),
    };
    let (stdout, stdout_writer) = tree::pipe()?;
    let (stderr, stderr_writer) = tree::pipe()?;
    outputs.refusals = denial::Search::in_errors(cell);
    let rules = rules_for(cell, outputs.context);
    let workspace = outputs.context.0.workspace.as_ref();
    let checkpoint = workspace.and_then(|it| it.checkpoint.clone()).filter(|_| !outputs.is_of_setup);
    checkpoint.iter().for_each(|checkpoint| checkpoint.note_others());
    let streams = [stdin, Some(stdout_writer.into()), Some(stderr_writer.into())];
    #[cfg(unix)]
    let (tree, ending) = Tree::spawn_in(cell, command, streams, rules)?;
    #[cfg(windows)]
    let (tree, ending) = Tree::spawn(command, streams, rules)?;
    let tree = Arc::new(tree);
    let to_stop = Arc::clone(&tree);
    outputs.context.0.follow(&tree);
    outputs.context.0.allow_raise(&tree);
    let to_spare = checkpoint.clone().inspect(|checkpoint| checkpoint.started(&tree, cell));
    let running = Arc::downgrade(&outputs.context.0);
    outputs.context.0.on_stop(move || {
        let limit = running.upgrade().map_or(Duration::ZERO, |running| running.time_until_kill());
        match to_spare {
            Some(checkpoint) => checkpoint.begin_to_stop(to_stop, rules.grace, limit),
            None => to_stop.stop(limit),
        }
    });
    let end = ending.follow(input, [stdout, stderr], |printed| outputs.take(printed))?;
    checkpoint.inspect(|checkpoint| {
        checkpoint
            .ended(&end, denial::explain(end.denied.as_deref(), &end.doubts, outputs.refusals.has_found).is_some())
    });
    Ok(end)
}

fn cannot_start(program: &str, error: &io::Error, is_confined: bool) -> Failure {
    let detail = match is_confined {
        // An explanation would quote a file that the command may not read.
        true => format!("{program} cannot be started: {error}"),
        false => explain_start_error(Path::new(program), error),
    };
    match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidInput => {
            Failure::refused(detail)
        }
        _ => Failure::broken(detail),
    }
}

/// Describes how a process ended.
pub(super) fn said(status: ExitStatus) -> String {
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
        let error = process_of(&json!({"line": "ls", "dir": "/nowhere/at/all"}).into()).unwrap_err();
        assert!(error.contains("lacks the directory /nowhere/at/all"), "{error}");
        assert!(process_of(&json!({"command": ["ls", "-l"], "env": {"A": "b"}, "dir": "."}).into()).is_ok());
    }

    #[test]
    fn a_command_names_its_input_as_a_word_or_by_the_variable() {
        let names = |line: &str, file: &str| {
            names_file(&process_of(&json!({"line": line}).into()).unwrap(), &Path::new("/job").join(file))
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

//! `shell`: runs any command of the operating system, if the owner of this node allows it.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use crossbeam_channel::{Sender, bounded};
use mutirao_wire::{MAX_JSON_BYTES, ServiceOffer, Stream};
use serde_json::{Map, Value, json};

use super::output::Joiner;
use super::spill::Printed;
use super::start_error::explain_start_error;
use super::tree::{Stop, Tree, small_thread};
use super::{Context, Failure, Service};

/// How many bytes of each output are kept in the result of a job, which the master stores. This is enough for an error
/// message with a stack trace, and both outputs usually fit into one line.
const KEPT: usize = 16 * 1024;

/// How long the outputs are read after all processes that wrote to them were killed.
const LAST_WORDS: Duration = Duration::from_secs(1);

/// How much longer they are read if they go to files.
const SLOW_DISK: Duration = Duration::from_secs(30);

/// `shell.run {"command":["prog","arg",..]}` or `{"line":"a line for the shell"}`. Optional fields: `env` (an object of
/// strings, added to this node's environment), `dir` (working directory) and `stdin` (a string; default: empty input).
///
/// All output is reported while the command runs. The result is `{"EXIT":0,"STDOUT":"..","STDERR":".."}`. A job keeps the
/// last 16 KiB of each output; a call as much as fits into one line. If the exit code is not 0, the run fails with the same
/// result. `SIGNAL` replaces `EXIT` if a signal killed the command.
///
/// `STDOUT_LEFT_OUT` and `STDERR_LEFT_OUT` are the numbers of omitted bytes, if any. Output that is not UTF-8 is also
/// included unchanged in `STDOUT_BASE64` and `STDERR_BASE64`. Background processes of the command are ended with it.
pub(super) struct Shell;

impl Service for Shell {
    fn offer(&self) -> ServiceOffer {
        super::builtin::offer("shell", &["run"], &[])
    }

    fn call(&self, _: &str, params: &Value, context: &Context) -> Result<Value, Failure> {
        let (mut command, input) = read(params).map_err(Failure::refused)?;
        if let Some(attempt) = context.attempt() {
            command.env("JOB_ID", attempt.job_id.as_str()).env("ATTEMPT", attempt.attempt.to_string());
        }
        if let Some(files) = context.files() {
            command.envs(files.named());
            if command.get_current_dir().is_none() {
                command.current_dir(&files.dir);
            }
        }
        run(command, input, context)
    }
}

/// Parses PARAMS into the command and its standard input. The error names the field.
fn read(params: &Value) -> Result<(Command, Option<String>), String> {
    let Value::Object(fields) = params else {
        return Err(format!("PARAMS is {}; expected an object with `command` or `line`", kind(params)));
    };
    let wrong = |field: &str, expected: &str| {
        let found = fields.get(field).map_or("missing", kind);
        Err(format!("PARAMS `{field}` is {found}; expected {expected}"))
    };
    let mut command = match (fields.get("command"), fields.get("line")) {
        (Some(words), None) => {
            let texts: Option<Vec<&str>> = words.as_array().and_then(|words| words.iter().map(Value::as_str).collect());
            match texts.as_deref() {
                Some([program, arguments @ ..]) if !program.is_empty() => command_of(program, arguments),
                _ => return wrong("command", "a list of texts, the program first"),
            }
        }
        (None, Some(Value::String(line))) if cfg!(windows) => command_of("cmd", &["/C", line]),
        (None, Some(Value::String(line))) => command_of("sh", &["-c", line]),
        (Some(_), Some(_)) => return Err("PARAMS has both `command` and `line`; expected one of them".to_owned()),
        (None, Some(_)) => return wrong("line", "a text"),
        (None, None) => return Err("PARAMS has neither `command` nor `line`; expected one of them".to_owned()),
    };
    match fields.get("env") {
        None | Some(Value::Null) => {}
        Some(Value::Object(variables)) => set(&mut command, variables)?,
        Some(_) => return wrong("env", "an object of texts"),
    }
    match fields.get("dir") {
        None | Some(Value::Null) => {}
        Some(Value::String(dir)) if Path::new(dir).is_dir() => {
            command.current_dir(dir);
        }
        Some(Value::String(dir)) => return Err(format!("PARAMS `dir` is {dir:?}; expected a directory that exists")),
        Some(_) => return wrong("dir", "a text"),
    }
    let input = match fields.get("stdin") {
        None | Some(Value::Null) => None,
        Some(Value::String(text)) => Some(text.clone()),
        Some(_) => return wrong("stdin", "a text"),
    };
    Ok((command, input))
}

fn set(command: &mut Command, variables: &Map<String, Value>) -> Result<(), String> {
    for (name, value) in variables {
        // The operating system does not allow other names and values.
        let fits = !name.is_empty() && !name.contains(['=', '\0']);
        match value {
            Value::String(text) if fits && !text.contains('\0') => command.env(name, text),
            _ => return Err(format!("PARAMS `env` has {name:?} = {value}; expected a name and a text")),
        };
    }
    Ok(())
}

fn command_of(program: &str, arguments: &[&str]) -> Command {
    let mut command = super::child_command(program);
    command.args(arguments);
    command
}

/// Type of a JSON value, for people.
fn kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "true or false",
        Value::Number(_) => "a number",
        Value::String(_) => "a text",
        Value::Array(_) => "a list",
        Value::Object(_) => "an object",
    }
}

/// An event from the threads of a command.
enum Note {
    /// The command has ended.
    Ended,
    /// The run shall stop.
    Stop,
    /// An output was closed.
    Closed,
}

fn run(mut command: Command, input: Option<String>, context: &Context) -> Result<Value, Failure> {
    let stdin = match context.files().and_then(|files| files.input.as_ref()) {
        _ if input.is_some() => Stdio::piped(),
        Some(path) => {
            File::open(path).map_err(|error| Failure::broken(format!("cannot read the input: {error}")))?.into()
        }
        None => Stdio::null(),
    };
    command.stdin(stdin).stdout(Stdio::piped()).stderr(Stdio::piped());
    let program = command.get_program().to_string_lossy().into_owned();
    let mut tree = Tree::spawn(&mut command).map_err(|error| cannot_start(&program, &error))?;
    let started =
        |result: io::Result<()>| result.map_err(|error| Failure::broken(format!("cannot start a thread: {error}")));
    // There is room for all events, so that sending one never blocks.
    let (notes, told) = bounded(4);
    let (stdin, stdout, stderr) = tree.pipes();
    if let (Some(mut stdin), Some(input)) = (stdin, input) {
        // A write error only means that the command did not read all input.
        started(small_thread("shell-in", move || drop(stdin.write_all(input.as_bytes()))))?;
    }
    let kept = if context.attempt().is_some() { KEPT } else { MAX_JSON_BYTES };
    let [out, err] = [Stream::Out, Stream::Err]
        .map(|stream| Arc::new(Mutex::new(Printed::new(stream, kept, context.0.workspace.clone()))));
    if let Some(stdout) = stdout {
        started(follow(stdout, Stream::Out, Arc::clone(&out), context.clone(), notes.clone()))?;
    }
    if let Some(stderr) = stderr {
        started(follow(stderr, Stream::Err, Arc::clone(&err), context.clone(), notes.clone()))?;
    }
    let ended = notes.clone();
    started(tree.when_ended(move || drop(ended.send(Note::Ended))))?;
    context.0.on_stop(move || drop(notes.send(Note::Stop)));

    let mut open = 2;
    let mut kill_at = None;
    loop {
        let note = kill_at.map_or_else(|| told.recv().ok(), |at| told.recv_deadline(at).ok());
        match note {
            None | Some(Note::Ended) => break,
            Some(Note::Closed) => open -= 1,
            Some(Note::Stop) => {
                kill_at = context.0.kill_at();
                tree.signal(Stop::Gracefully);
            }
        }
    }
    let status = tree.end();
    // All processes that could write are gone, so the outputs end as soon as the readers have caught up. Do not wait
    // for processes that escaped.
    let mut until = Instant::now() + LAST_WORDS;
    let mut may_wait_for_disk = context.0.workspace.as_ref();
    while open > 0 {
        match told.recv_deadline(until) {
            Ok(Note::Closed) => open -= 1,
            Ok(_) => {}
            Err(_) if context.0.has_waited() => until = Instant::now() + LAST_WORDS,
            Err(_) if may_wait_for_disk.take().is_some_and(|it| it.is_used()) => until += SLOW_DISK,
            Err(_) => break,
        }
    }
    if let (true, Some(why)) = (kill_at.is_some(), context.0.why()) {
        return Err(context.0.stopped(why));
    }
    let [out, err] = [&out, &err].map(|printed| printed.lock().expect("no holder of this lock panics"));
    let Some(status) = status else { return Err(Failure::broken("the command was killed but has not ended")) };
    let result = fitting(kept, |most| result_of(status, out.tail.end(most), err.tail.end(most)));
    for (mut printed, field) in [(out, "STDOUT_LEFT_OUT"), (err, "STDERR_LEFT_OUT")] {
        if result.get(field).is_some() {
            printed.spill(&[]);
        }
        if let Some(error) = printed.lost.as_ref().filter(|_| context.files().is_some()) {
            return Err(Failure::refused(format!("cannot keep what the command printed: {error}")));
        }
    }
    match status.success() {
        true => Ok(result),
        false => Err(Failure::refused(said(status)).with(result)),
    }
}

fn cannot_start(program: &str, error: &io::Error) -> Failure {
    let detail = explain_start_error(Path::new(program), error);
    match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidInput => {
            Failure::refused(detail)
        }
        _ => Failure::broken(detail),
    }
}

/// Reads an output to its end, reports it, and keeps its last bytes.
fn follow(
    mut from: impl Read + Send + 'static,
    stream: Stream,
    tail: Arc<Mutex<Printed>>,
    context: Context,
    notes: Sender<Note>,
) -> io::Result<()> {
    small_thread("shell-out", move || {
        let mut joiner = Joiner::default();
        let mut bytes = [0; 8 * 1024];
        loop {
            match from.read(&mut bytes) {
                Ok(0) => break,
                Ok(count) => {
                    tail.lock().expect("no holder of this lock panics").push(&bytes[..count]);
                    context.print_bytes(stream, &joiner.whole(&bytes[..count]));
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(_) => break,
            }
        }
        context.print_bytes(stream, &joiner.rest());
        let _ = notes.send(Note::Closed);
    })
}

/// Builds the result from the exit status, and the end and number of omitted bytes of each output.
fn result_of(status: ExitStatus, stdout: (Vec<u8>, u64), stderr: (Vec<u8>, u64)) -> Value {
    let mut result = json!({});
    for (name, (kept, left_out)) in [("STDOUT", stdout), ("STDERR", stderr)] {
        let text = String::from_utf8_lossy(&kept);
        if let Cow::Owned(_) = text {
            result[format!("{name}_BASE64")] = BASE64_STANDARD.encode(&kept).into();
        }
        result[name] = text.into();
        if left_out > 0 {
            result[format!("{name}_LEFT_OUT")] = left_out.into();
        }
    }
    match (status.code(), signal_of(status)) {
        (Some(code), _) => result["EXIT"] = code.into(),
        (None, Some(signal)) => result["SIGNAL"] = signal.into(),
        (None, None) => {}
    }
    result
}

/// Builds the largest result that fits into a line, with at most `kept` bytes of each output.
fn fitting(kept: usize, result: impl Fn(usize) -> Value) -> Value {
    let fits = |result: &Value| result.to_string().len() <= MAX_JSON_BYTES;
    let whole = result(kept);
    if fits(&whole) {
        return whole;
    }
    // Binary search between a size that fits and one that does not.
    let (mut fitting, mut too_much) = (0, kept);
    while too_much - fitting > 64 {
        let most = fitting.midpoint(too_much);
        if fits(&result(most)) { fitting = most } else { too_much = most }
    }
    result(fitting)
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
fn signal_of(status: ExitStatus) -> Option<i32> {
    std::os::unix::process::ExitStatusExt::signal(&status)
}

#[cfg(not(unix))]
fn signal_of(_: ExitStatus) -> Option<i32> {
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_params_are_named() {
        for (params, part) in [
            (json!("ls"), "PARAMS is a text; expected an object"),
            (json!({}), "neither `command` nor `line`"),
            (json!({"command": ["ls"], "line": "ls"}), "both `command` and `line`"),
            (json!({"command": "ls"}), "`command` is a text"),
            (json!({"command": []}), "`command` is a list"),
            (json!({"command": ["ls", 1]}), "`command` is a list"),
            (json!({"line": ["ls"]}), "`line` is a list"),
            (json!({"line": "ls", "env": {"A=B": "c"}}), "`env` has \"A=B\""),
            (json!({"line": "ls", "env": {"A": 1}}), "`env` has \"A\" = 1"),
            (json!({"line": "ls", "env": []}), "`env` is a list"),
            (json!({"line": "ls", "dir": "/nowhere/at/all"}), "expected a directory that exists"),
            (json!({"line": "ls", "stdin": 1}), "`stdin` is a number"),
        ] {
            let error = read(&params).map(drop).unwrap_err();
            assert!(error.contains(part), "{params}: {error}");
        }
        assert!(read(&json!({"command": ["ls", "-l"], "env": {"A": "b"}, "dir": ".", "stdin": "x"})).is_ok());
    }

    #[test]
    fn tails_are_cut_until_the_result_fits() {
        let noisy = "\u{1}".repeat(KEPT);
        let result = fitting(KEPT, |most| json!({ "STDOUT": noisy[..most], "STDERR": noisy[..most] }));
        let bytes = result.to_string().len();
        assert!((MAX_JSON_BYTES - 2000..=MAX_JSON_BYTES).contains(&bytes), "{bytes} bytes");
    }
}

//! Runs real nodes and commands as child processes, and captures their output.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::ffi::{OsStr, OsString};
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, LazyLock, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::client::LineClient;
use super::ports::free_port;
use super::wait::wait_for;

/// The program under test.
pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_node");

/// The exit codes of a node that fails to start.
pub(crate) const EXIT_USAGE: i32 = 2;
pub(crate) const EXIT_PORT_TAKEN: i32 = 3;
pub(crate) const EXIT_STATE_IN_USE: i32 = 4;
pub(crate) const EXIT_STATE_UNUSABLE: i32 = 5;

/// Clock ticks per second in `/proc/PID/stat` (USER_HZ), which is 100 on all common Linux architectures.
#[cfg(target_os = "linux")]
const TICKS_PER_SECOND: f64 = 100.0;

/// The lines captured so far from a process's stdout or stderr.
#[derive(Clone, Default)]
pub(crate) struct CapturedOutput(Arc<Mutex<Vec<String>>>);

impl CapturedOutput {
    /// Captures `stream` on a background thread until EOF.
    pub(crate) fn read(stream: impl Read + Send + 'static) -> CapturedOutput {
        let output = CapturedOutput::default();
        let lines = output.clone();
        thread::spawn(move || {
            let mut stream = BufReader::new(stream);
            let mut line = Vec::new();
            while matches!(stream.read_until(b'\n', &mut line), Ok(count) if count > 0) {
                let text = String::from_utf8_lossy(&line).trim_end_matches(['\n', '\r']).to_owned();
                lines.0.lock().expect("no holder of this lock panics").push(text);
                line.clear();
            }
        });
        output
    }

    pub(crate) fn lines(&self) -> Vec<String> {
        self.0.lock().expect("no holder of this lock panics").clone()
    }

    /// The captured lines, joined with newlines.
    pub(crate) fn text(&self) -> String {
        self.lines().join("\n")
    }
}

/// A child process with captured output. It is killed on drop.
pub(crate) struct TestProcess {
    child: Child,
    /// The captured standard output.
    pub(crate) stdout: CapturedOutput,
    /// The captured standard error.
    pub(crate) stderr: CapturedOutput,
}

impl TestProcess {
    /// Spawns `command` with stdout and stderr captured, and no stdin.
    pub(crate) fn spawn(command: &mut Command) -> TestProcess {
        TestProcess::spawn_reading(command, Stdio::null())
    }

    /// Like `spawn`, with this standard input.
    pub(crate) fn spawn_reading(command: &mut Command, input: Stdio) -> TestProcess {
        let child = command.stdin(input).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = child.unwrap_or_else(|error| panic!("starting {command:?}: {error}"));
        let stdout = CapturedOutput::read(child.stdout.take().expect("the output is piped"));
        let stderr = CapturedOutput::read(child.stderr.take().expect("the output is piped"));
        TestProcess { child, stdout, stderr }
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    /// The exit status, if the process has exited.
    pub(crate) fn ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("a child can be waited for")
    }

    /// Waits for the process to exit. Returns its status and how long that took.
    pub(crate) fn wait(&mut self) -> (ExitStatus, Duration) {
        let started = Instant::now();
        let status = wait_for("the process to end", || self.ended());
        (status, started.elapsed())
    }

    /// Kills the process, as `kill -9` does, and waits until it has exited.
    pub(crate) fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Waits until the process logs its listening address after `words`, and returns the port.
    pub(crate) fn logged_port(&mut self, words: &str) -> u16 {
        wait_for("the port", || {
            assert_eq!(self.ended(), None, "it has ended before it listened");
            let log = self.stderr.text();
            let (_, rest) = log.split_once(&format!("{words} 127.0.0.1:"))?;
            rest.split(|letter: char| !letter.is_ascii_digit()).next()?.parse().ok()
        })
    }

    #[cfg(unix)]
    pub(crate) fn signal(&self, signal: rustix::process::Signal) {
        let id = i32::try_from(self.id()).ok().and_then(rustix::process::Pid::from_raw);
        let id = id.expect("a running process has an id above zero");
        rustix::process::kill_process(id, signal).expect("a child can be signalled");
    }
}

/// How many processes that a test has already dropped, such as a master before its restart, are shown if it fails.
const MAX_EARLIER_PROCESSES: usize = 16;

thread_local! {
    /// The id, standard output and standard error of the processes that this test has dropped last.
    static DROPPED: RefCell<VecDeque<(u32, CapturedOutput, CapturedOutput)>> = const { RefCell::new(VecDeque::new()) };
}

impl Drop for TestProcess {
    fn drop(&mut self) {
        self.kill();
        DROPPED.with_borrow_mut(|dropped| {
            dropped.push_back((self.id(), self.stdout.clone(), self.stderr.clone()));
            if thread::panicking() {
                for (id, stdout, stderr) in dropped.drain(..) {
                    eprintln!("--- process {id}: stdout\n{}\n--- stderr\n{}", stdout.text(), stderr.text());
                }
            } else if dropped.len() > MAX_EARLIER_PROCESSES {
                dropped.pop_front();
            }
        });
    }
}

/// Builds a command whose process receives SIGHUP, SIGINT and SIGQUIT, because tests send them. Under `nohup` or in a
/// shell's background job the test run ignores some of these signals, and its children would inherit that.
pub(super) fn with_default_signals(program: &str) -> Command {
    let ignored = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = ignored.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or_default();
    // The lowest three bits of the mask stand for SIGHUP, SIGINT and SIGQUIT.
    if mask & 0b111 == 0 {
        return Command::new(program);
    }
    let mut command = Command::new("env");
    command.arg("--default-signal=INT,QUIT,HUP,TERM").arg(program);
    command
}

/// With this variable, a worker does not mistake the CPU load of other tests for its owner's activity, and lends all
/// its slots.
pub(crate) const IGNORE_LOAD: (&str, &str) = ("MUTIRAO_CPU_TIMES", "/dev/null");

/// The variable that lets a command's jobs go to neighbours, unless it has `--local`.
pub(crate) const WITH_NEIGHBOURS: (&str, &str) = ("NODE_NEIGHBOURS", "1");

/// Builds a command for the program under test, without any inherited `NODE_*` variables. Nodes log at debug level,
/// which includes individual jobs and repeated messages.
pub(crate) fn command<S: AsRef<OsStr>>(args: impl IntoIterator<Item = S>) -> Command {
    let mut command = with_default_signals(PROGRAM);
    command.args(args);
    for (key, _) in std::env::vars_os().filter(|(key, _)| key.to_string_lossy().starts_with("NODE_")) {
        command.env_remove(key);
    }
    // A failed job would name the credentials of whoever runs the tests.
    for (key, value) in std::env::vars_os() {
        if mutirao_conventions::variables::is_credential(&key.to_string_lossy(), &value.to_string_lossy()) {
            command.env_remove(key);
        }
    }
    command.env("NODE_LOG_LEVEL", "debug").envs([IGNORE_LOAD]);
    command.envs(PATH_BEFORE_SHIMS.as_ref().map(|path| ("PATH", path)));
    command
}

/// A PATH that puts the real Python ahead of any pyenv, asdf or mise shims. Each worker queries the version of
/// `python3`, and doing so through a shim takes more CPU time than most tests.
static PATH_BEFORE_SHIMS: LazyLock<Option<OsString>> = LazyLock::new(|| {
    let mut dirs = Vec::from_iter(std::env::split_paths(&std::env::var_os("PATH")?));
    let first = dirs.iter().position(|dir| dir.join("python3").is_file())?;
    if !dirs[first].ends_with("shims") {
        return None;
    }
    let answer = Command::new("python3").args(["-c", "import sys; print(sys.executable)"]).output().ok()?;
    let python = String::from_utf8(answer.stdout).ok()?;
    dirs.insert(first, Path::new(python.trim_end()).parent()?.to_owned());
    std::env::join_paths(dirs).ok()
});

/// Builds a command that runs one of the programs in `examples`.
pub(crate) fn example(name: &str) -> Command {
    let file = format!("examples/{name}{}", std::env::consts::EXE_SUFFIX);
    let program = Path::new(PROGRAM).with_file_name(file);
    assert!(program.exists(), "{} is missing; `cargo test` and `cargo build --examples` build it", program.display());
    Command::new(program)
}

/// Runs the program under test to completion, and returns its output and exit status.
pub(crate) fn run<S: AsRef<OsStr>>(args: impl IntoIterator<Item = S>) -> std::process::Output {
    command(args).stdin(Stdio::null()).output().expect("the program under test starts")
}

/// Runs a command, asserts its exit code, and returns its stdout and stderr.
#[track_caller]
pub(crate) fn exits(code: i32, command: &mut Command) -> (String, String) {
    let output = command.output().unwrap_or_else(|error| panic!("starting {command:?}: {error}"));
    assert_eq!(output.status.code(), Some(code), "{command:?}: {output:?}");
    (String::from_utf8_lossy(&output.stdout).into_owned(), String::from_utf8_lossy(&output.stderr).into_owned())
}

/// Runs a command, asserts that it succeeds, and returns its stdout.
#[track_caller]
pub(crate) fn succeeds(command: &mut Command) -> String {
    exits(0, command).0
}

/// Runs the program under test, and asserts that it exits with `code` and prints `cause` to stderr. Returns its stderr.
#[track_caller]
pub(crate) fn fails<S: AsRef<OsStr>>(args: impl IntoIterator<Item = S>, code: i32, cause: &str) -> String {
    let mut command = command(args);
    let (_, text) = exits(code, &mut command);
    assert!(text.contains(cause), "{command:?} does not say `{cause}`: {text}");
    text
}

/// A running node that listens on a local port.
pub(crate) struct NodeProcess {
    /// The node's process.
    pub(crate) process: TestProcess,
    /// The node's port on 127.0.0.1.
    pub(crate) port: u16,
}

impl NodeProcess {
    /// Starts an ephemeral node on a free port, and waits until it is listening.
    pub(crate) fn start(args: &[&str]) -> NodeProcess {
        // Retry, because another process may take the port before the node binds it.
        for _ in 0..5 {
            if let Some(node) = NodeProcess::try_start(free_port(), &[args, &["--ephemeral"]].concat()) {
                return node;
            }
        }
        panic!("five free ports in a row were taken by others");
    }

    /// Starts a node on this port with these options only, and waits until it listens.
    pub(crate) fn start_on(port: u16, args: &[&str]) -> NodeProcess {
        NodeProcess::try_start(port, args).unwrap_or_else(|| panic!("port {port} is taken"))
    }

    fn try_start(port: u16, args: &[&str]) -> Option<NodeProcess> {
        let port_text = port.to_string();
        let process = TestProcess::spawn(&mut command(["--port", &port_text].iter().chain(args)));
        NodeProcess::listening(process, port)
    }

    /// Waits until `process` listens on `port`; `None` if it ended because the port was taken.
    pub(crate) fn listening(mut process: TestProcess, port: u16) -> Option<NodeProcess> {
        let listens = wait_for(&format!("a node to listen on port {port}"), || match process.ended() {
            Some(status) if status.code() == Some(EXIT_PORT_TAKEN) => Some(false),
            Some(status) => panic!("the node ended before it listened: {status}"),
            None => LineClient::connect(port).ok().map(|_| true),
        });
        listens.then_some(NodeProcess { process, port })
    }

    pub(crate) fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Opens a new connection to the node.
    pub(crate) fn client(&self) -> LineClient {
        LineClient::connect(self.port).unwrap_or_else(|error| panic!("connecting to {}: {error}", self.address()))
    }

    /// Sends one request on a new connection, and returns the answer.
    pub(crate) fn ask(&self, request: &str) -> Value {
        self.client().ask(request)
    }

    /// Sends a task such as `WORKERS`, and returns the list of the same name in the answer.
    pub(crate) fn list(&self, task: &str) -> Vec<Value> {
        let answer = self.ask(&format!(r#"{{"TASK":"{task}"}}"#));
        answer[task].as_array().unwrap_or_else(|| panic!("no list {task} in {answer}")).clone()
    }

    /// The node's entry for the worker with this name, if any.
    pub(crate) fn worker(&self, name: &str) -> Option<Value> {
        self.list("WORKERS").into_iter().find(|worker| worker["NAME"] == name)
    }

    /// Builds a CLI command from space-separated arguments, with `--to` set to this node.
    pub(crate) fn command(&self, line: &str) -> Command {
        command(line.split(' ').chain(["--to", &self.address()]))
    }

    /// Runs a command against this node and returns its output. The command must succeed.
    #[track_caller]
    pub(crate) fn ok(&self, line: &str) -> String {
        succeeds(&mut self.command(line))
    }

    /// The node's id, from its answer to a heartbeat.
    pub(crate) fn server_id(&self) -> String {
        let answer = self.ask(r#"{"TASK":"HEARTBEAT"}"#);
        answer["SERVER_ID"].as_str().unwrap_or_else(|| panic!("no SERVER_ID in {answer}")).to_owned()
    }

    /// The node's registry: the first page of `NODES`.
    pub(crate) fn nodes(&self) -> Vec<Value> {
        self.list("NODES")
    }

    /// The registry entry of the peer at this address, if any. A configured peer that connects before it has answered
    /// briefly has two entries. This returns the configured one.
    pub(crate) fn entry_of(&self, address: &str) -> Option<Value> {
        let entries = self.nodes().into_iter().filter(|entry| entry["ADDRESS"] == *address);
        entries.min_by_key(|entry| entry["LEARNT"] != "configured")
    }

    /// The STATUS of the peer at this address, if there is one.
    pub(crate) fn status_of(&self, address: &str) -> Option<String> {
        self.entry_of(address)?["STATUS"].as_str().map(str::to_owned)
    }

    /// Waits until the peer at this address has this STATUS.
    pub(crate) fn wait_status(&self, address: &str, status: &str) {
        let what = format!("{} to show {address} {status}", self.address());
        super::wait_until(&what, || self.status_of(address).as_deref() == Some(status));
    }

    /// Asserts that the node answers a heartbeat on a new connection.
    pub(crate) fn assert_healthy(&self) {
        let answer = self.ask(r#"{"TASK":"HEARTBEAT"}"#);
        assert_eq!(answer["RESPONSE"], "ALIVE", "{answer}");
    }

    /// The CPU seconds that the node has used so far.
    #[cfg(target_os = "linux")]
    pub(crate) fn cpu_seconds(&self) -> f64 {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.process.id())).expect("the node runs");
        // The parenthesised program name may contain spaces. utime and stime are the 12th and 13th fields after it.
        let fields: Vec<&str> = stat.rsplit_once(')').expect("a stat line").1.split_whitespace().collect();
        let ticks = fields[11].parse::<f64>().expect("utime") + fields[12].parse::<f64>().expect("stime");
        ticks / TICKS_PER_SECOND
    }
}

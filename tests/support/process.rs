//! Real nodes, as processes.

use std::ffi::{OsStr, OsString};
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, LazyLock, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::client::Client;
use super::ports::free_port;
use super::wait::wait_for;

/// The program under test.
pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_node");

/// The exit codes of a node that does not start.
pub(crate) const EXIT_USAGE: i32 = 2;
pub(crate) const EXIT_PORT_TAKEN: i32 = 3;
pub(crate) const EXIT_STATE_IN_USE: i32 = 4;
pub(crate) const EXIT_STATE_UNUSABLE: i32 = 5;

/// Ticks of a second in `/proc/PID/stat`: USER_HZ, which Linux fixes at 100 for all common machines.
#[cfg(target_os = "linux")]
const TICKS_PER_SECOND: f64 = 100.0;

/// The lines that a process wrote so far to one of its outputs.
#[derive(Clone, Default)]
pub(crate) struct Output(Arc<Mutex<Vec<String>>>);

impl Output {
    /// Reads `stream` on a thread of its own until it ends.
    pub(crate) fn read(stream: impl Read + Send + 'static) -> Output {
        let output = Output::default();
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

    /// The lines so far.
    pub(crate) fn lines(&self) -> Vec<String> {
        self.0.lock().expect("no holder of this lock panics").clone()
    }

    /// The lines so far, as one text.
    pub(crate) fn text(&self) -> String {
        self.lines().join("\n")
    }
}

/// A process with its outputs. Killed when dropped.
pub(crate) struct Process {
    child: Child,
    /// What it wrote to standard output.
    pub(crate) stdout: Output,
    /// What it wrote to standard error.
    pub(crate) stderr: Output,
}

impl Process {
    /// Starts `command` with its outputs read and its input closed.
    pub(crate) fn spawn(command: &mut Command) -> Process {
        Process::spawn_reading(command, Stdio::null())
    }

    /// The same with this standard input.
    pub(crate) fn spawn_reading(command: &mut Command, input: Stdio) -> Process {
        let child = command.stdin(input).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = child.unwrap_or_else(|error| panic!("starting {command:?}: {error}"));
        let stdout = Output::read(child.stdout.take().expect("the output is piped"));
        let stderr = Output::read(child.stderr.take().expect("the output is piped"));
        Process { child, stdout, stderr }
    }

    /// The id of the process.
    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    /// How it ended, if it has.
    pub(crate) fn ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("a child can be waited for")
    }

    /// Waits until it ends, and says how long that took.
    pub(crate) fn wait(&mut self) -> (ExitStatus, Duration) {
        let started = Instant::now();
        let status = wait_for("the process to end", || self.ended());
        (status, started.elapsed())
    }

    /// Ends it at once, as `kill -9` does, and waits until it is gone.
    pub(crate) fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Waits until it has logged where it listens, behind these words, and returns the port.
    pub(crate) fn logged_port(&mut self, words: &str) -> u16 {
        wait_for("the port", || {
            assert_eq!(self.ended(), None, "it has ended before it listened");
            let log = self.stderr.text();
            let (_, rest) = log.split_once(&format!("{words} 127.0.0.1:"))?;
            rest.split(|letter: char| !letter.is_ascii_digit()).next()?.parse().ok()
        })
    }

    /// Sends a signal.
    #[cfg(unix)]
    pub(crate) fn signal(&self, signal: rustix::process::Signal) {
        let id = i32::try_from(self.id()).ok().and_then(rustix::process::Pid::from_raw);
        let id = id.expect("a running process has an id above zero");
        rustix::process::kill_process(id, signal).expect("a child can be signalled");
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
        if thread::panicking() {
            eprintln!("--- process {}: stdout\n{}\n--- stderr\n{}", self.id(), self.stdout.text(), self.stderr.text());
        }
    }
}

/// Builds a command whose process receives SIGHUP, SIGINT and SIGQUIT, because tests send them. Under `nohup` or in a
/// shell's background job the test run ignores some of these signals, and its children would inherit that.
pub(super) fn heedful(program: &str) -> Command {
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

/// With this variable, a worker does not take the other tests for programs of its owner, and lends all its slots.
pub(crate) const IGNORE_LOAD: (&str, &str) = ("MUTIRAO_CPU_TIMES", "/dev/null");

/// A command that runs the program under test with a clean environment: no option comes from outside the test. Nodes
/// log everything, single jobs and messages that repeat included.
pub(crate) fn command<S: AsRef<OsStr>>(args: impl IntoIterator<Item = S>) -> Command {
    let mut command = heedful(PROGRAM);
    command.args(args);
    for (key, _) in std::env::vars_os().filter(|(key, _)| key.to_string_lossy().starts_with("NODE_")) {
        command.env_remove(key);
    }
    command.env("NODE_LOG_LEVEL", "debug").envs([IGNORE_LOAD]);
    command.envs(PATH_BEFORE_SHIMS.as_ref().map(|path| ("PATH", path)));
    command
}

/// The PATH with the real Python before the shims of pyenv, asdf or mise, if there are any. Each worker asks `python3`
/// for its version, which through a shim takes more CPU time than most tests.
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

/// A command that runs a program of `examples`.
pub(crate) fn example(name: &str) -> Command {
    let file = format!("examples/{name}{}", std::env::consts::EXE_SUFFIX);
    let program = Path::new(PROGRAM).with_file_name(file);
    assert!(program.exists(), "{} is missing; `cargo test` and `cargo build --examples` build it", program.display());
    Command::new(program)
}

/// A command that ends by itself: what it wrote and how it ended.
pub(crate) fn run<S: AsRef<OsStr>>(args: impl IntoIterator<Item = S>) -> std::process::Output {
    command(args).stdin(Stdio::null()).output().expect("the program under test starts")
}

/// Standard output and standard error of a command that must end with this code.
#[track_caller]
pub(crate) fn exits(code: i32, command: &mut Command) -> (String, String) {
    let output = command.output().unwrap_or_else(|error| panic!("starting {command:?}: {error}"));
    assert_eq!(output.status.code(), Some(code), "{command:?}: {output:?}");
    (String::from_utf8_lossy(&output.stdout).into_owned(), String::from_utf8_lossy(&output.stderr).into_owned())
}

/// Standard output of a command that must succeed.
#[track_caller]
pub(crate) fn succeeds(command: &mut Command) -> String {
    exits(0, command).0
}

/// Standard error of the program under test, which must end with this code and say `cause` there.
#[track_caller]
pub(crate) fn fails<S: AsRef<OsStr>>(args: impl IntoIterator<Item = S>, code: i32, cause: &str) -> String {
    let mut command = command(args);
    let (_, text) = exits(code, &mut command);
    assert!(text.contains(cause), "{command:?} does not say `{cause}`: {text}");
    text
}

/// A node that listens.
pub(crate) struct NodeProcess {
    /// Its process.
    pub(crate) process: Process,
    /// Its port on 127.0.0.1.
    pub(crate) port: u16,
}

impl NodeProcess {
    /// Starts a node without state on a free port, and waits until it listens.
    pub(crate) fn start(args: &[&str]) -> NodeProcess {
        // Between the choice of a port and its use another program may take it: then another is chosen.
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
        let process = Process::spawn(&mut command(["--port", &port_text].iter().chain(args)));
        NodeProcess::listening(process, port)
    }

    /// Waits until `process` listens on `port`; `None` if it ended because the port was taken.
    pub(crate) fn listening(mut process: Process, port: u16) -> Option<NodeProcess> {
        let listens = wait_for(&format!("a node to listen on port {port}"), || match process.ended() {
            Some(status) if status.code() == Some(EXIT_PORT_TAKEN) => Some(false),
            Some(status) => panic!("the node ended before it listened: {status}"),
            None => Client::connect(port).ok().map(|_| true),
        });
        listens.then_some(NodeProcess { process, port })
    }

    /// `127.0.0.1:port`.
    pub(crate) fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// A new connection.
    pub(crate) fn client(&self) -> Client {
        Client::connect(self.port).unwrap_or_else(|error| panic!("connecting to {}: {error}", self.address()))
    }

    /// The answer to one line on a connection of its own.
    pub(crate) fn ask(&self, request: &str) -> Value {
        self.client().ask(request)
    }

    /// The list in its answer to a task that has the name of the task, such as `WORKERS`.
    pub(crate) fn list(&self, task: &str) -> Vec<Value> {
        let answer = self.ask(&format!(r#"{{"TASK":"{task}"}}"#));
        answer[task].as_array().unwrap_or_else(|| panic!("no list {task} in {answer}")).clone()
    }

    /// Its worker of this name, if it has one.
    pub(crate) fn worker(&self, name: &str) -> Option<Value> {
        self.list("WORKERS").into_iter().find(|worker| worker["NAME"] == name)
    }

    /// A command with these words that is sent to this node.
    pub(crate) fn command(&self, line: &str) -> Command {
        command(line.split(' ').chain(["--to", &self.address()]))
    }

    /// What such a command prints. It must succeed.
    #[track_caller]
    pub(crate) fn ok(&self, line: &str) -> String {
        succeeds(&mut self.command(line))
    }

    /// Its id, as its heartbeat says it.
    pub(crate) fn server_id(&self) -> String {
        let answer = self.ask(r#"{"TASK":"HEARTBEAT"}"#);
        answer["SERVER_ID"].as_str().unwrap_or_else(|| panic!("no SERVER_ID in {answer}")).to_owned()
    }

    /// Its registry: the first page of `NODES`.
    pub(crate) fn nodes(&self) -> Vec<Value> {
        self.list("NODES")
    }

    /// The entry of the peer at this address, if there is one. A configured peer that has called before it has answered
    /// has two for a moment, and the configured one is meant.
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

    /// Waits until it answers a heartbeat on a new connection.
    pub(crate) fn assert_healthy(&self) {
        let answer = self.ask(r#"{"TASK":"HEARTBEAT"}"#);
        assert_eq!(answer["RESPONSE"], "ALIVE", "{answer}");
    }

    /// Seconds of CPU that it has used so far.
    #[cfg(target_os = "linux")]
    pub(crate) fn cpu_seconds(&self) -> f64 {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.process.id())).expect("the node runs");
        // The name of the program, in parentheses, may hold blanks; utime and stime are the 12th and 13th after it.
        let fields: Vec<&str> = stat.rsplit_once(')').expect("a stat line").1.split_whitespace().collect();
        let ticks = fields[11].parse::<f64>().expect("utime") + fields[12].parse::<f64>().expect("stime");
        ticks / TICKS_PER_SECOND
    }
}

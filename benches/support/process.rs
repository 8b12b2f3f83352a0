//! Child processes: the node, redis-server and the built-in baseline servers. Each is killed on drop.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

use super::load::{CheckedRequest, ReplyCheck, excerpt};
use super::ports::free_port;
use super::proxies::{self, ProxySetup};
use super::server::{BaselineKind, HEARTBEAT, LOAD};
use super::transport::BenchTls;
use super::{BenchError, machine};

const START_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for any condition that a benchmark waits for.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// The program that a server process runs.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ServerProgram<'a> {
    /// The node at this path, without persistence.
    Node(&'a Path),
    /// A built-in baseline server.
    Baseline(BaselineKind),
    /// redis-server from the PATH, without persistence.
    Redis,
    /// The node at this path, with these extra options and its own data directory.
    NodeWith(&'a Path, &'a [&'a str]),
    /// redis-server that syncs each write to disk before it answers.
    RedisDurable,
    /// A broker from the PATH: `nats`, `gearmand` or `beanstalkd`.
    Broker(&'static str),
    /// nginx from the PATH, which always sends this HTTP response.
    Nginx(&'a str, Option<&'a BenchTls>),
    /// A load balancer: ours, or one from the PATH.
    Proxy(&'a ProxySetup<'a>),
}

impl ServerProgram<'_> {
    /// Whether this is a third-party program, which may not be installed.
    fn is_third_party(self) -> bool {
        !matches!(
            self,
            ServerProgram::Node(_)
                | ServerProgram::NodeWith(..)
                | ServerProgram::Baseline(_)
                | ServerProgram::Proxy(ProxySetup { kind: proxies::ProxyProgram::Node(_), .. })
        )
    }
}

/// A process that is killed when this is dropped.
pub(crate) struct ChildGuard(pub(crate) Child);

impl ChildGuard {
    /// Starts `command` in this directory, without standard input and output. Returns `None` if the program is not
    /// installed and `may_be_missing` is set.
    pub(crate) fn spawn(
        command: &mut Command,
        directory: &Path,
        may_be_missing: bool,
    ) -> Result<Option<ChildGuard>, BenchError> {
        match command.current_dir(directory).stdin(Stdio::null()).stdout(Stdio::null()).spawn() {
            Ok(child) => Ok(Some(ChildGuard(child))),
            Err(error) if error.kind() == ErrorKind::NotFound && may_be_missing => Ok(None),
            Err(error) => Err(format!("cannot start {command:?}: {error}").into()),
        }
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        // Under packaging/tune.sh, a node writes its profile when it exits. SIGKILL would lose that profile.
        if std::env::var_os("LLVM_PROFILE_FILE").is_some() && matches!(self.0.try_wait(), Ok(None)) {
            let _ = kill_process(Pid::from_child(&self.0), Signal::TERM);
            let deadline = Instant::now() + Duration::from_secs(3);
            while matches!(self.0.try_wait(), Ok(None)) && Instant::now() < deadline {
                sleep(Duration::from_millis(10));
            }
        }
        // Ignore errors, because the process may already have exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Builds a command, splitting `line` into arguments at whitespace.
pub(crate) fn command(program: impl AsRef<OsStr>, line: &str) -> Command {
    let mut command = Command::new(program);
    command.args(line.split_whitespace());
    command
}

/// Writes `conf` to `directory`, and returns the command that runs nginx with it.
pub(crate) fn nginx(directory: &Path, conf: &str) -> Result<Command, BenchError> {
    std::fs::write(directory.join("nginx.conf"), conf)?;
    let mut command = command("nginx", "-e stderr -c nginx.conf -p");
    command.arg(directory);
    Ok(command)
}

/// Calls `probe` at the given interval until it returns a value. Fails after [`WAIT_TIMEOUT`].
pub(crate) fn wait<T>(what: &str, interval: Duration, mut probe: impl FnMut() -> Option<T>) -> Result<T, BenchError> {
    let started = Instant::now();
    while started.elapsed() < WAIT_TIMEOUT {
        if let Some(found) = probe() {
            return Ok(found);
        }
        sleep(interval);
    }
    Err(format!("waited {WAIT_TIMEOUT:?} in vain for {what}").into())
}

/// A running server process.
pub(crate) struct BenchServer {
    /// The server's name in reports.
    pub(crate) name: &'static str,
    pub(crate) address: SocketAddr,
    pub(crate) pid: u32,
    /// The worker process ids, if the server is an nginx proxy.
    pub(crate) workers: Vec<u32>,
    /// The time from spawning the server to its first correct answer.
    pub(crate) startup_time: Duration,
    child: ChildGuard,
    _directory: TempDir,
}

impl BenchServer {
    /// Starts `program` and waits for its first answer. `None` if it is not installed.
    pub(crate) fn start(program: ServerProgram<'_>) -> Result<Option<BenchServer>, BenchError> {
        let directory = tempfile::tempdir()?;
        let port = free_port();
        let (name, mut command) = match program {
            ServerProgram::Node(path) => {
                ("node", command(path, &format!("--ephemeral --log-level error --output json --port {port}")))
            }
            ServerProgram::Baseline(kind) => {
                (kind.name(), command(std::env::current_exe()?, &format!("{} {port}", kind.option())))
            }
            ServerProgram::NodeWith(path, options) => {
                let mut command = command(path, &format!("--log-level error --output text --port {port} --data-dir"));
                command.arg(directory.path()).args(options);
                ("node", command)
            }
            ServerProgram::Nginx(response, tls) => {
                ("nginx", nginx(directory.path(), &super::http::nginx_conf(port, response, tls))?)
            }
            ServerProgram::Proxy(proxy) => proxy.prepare(port, directory.path())?,
            ServerProgram::Redis | ServerProgram::RedisDurable => {
                let options = match program {
                    ServerProgram::Redis => "--appendonly no --maxclients 15000",
                    _ => "--appendonly yes --appendfsync always",
                };
                let mut command = command("redis-server", &format!("--bind 127.0.0.1 --port {port} {options}"));
                command.args(["--save", ""]);
                ("redis", command)
            }
            ServerProgram::Broker(name) => {
                let mut command = match name {
                    "nats" => command("nats-server", "-a 127.0.0.1"),
                    // gearmand gets only one core here, so extra threads slow it down.
                    "gearmand" => command(name, "-t 0 -L 127.0.0.1 --log-file none --verbose FATAL"),
                    _ => command("beanstalkd", "-l 127.0.0.1"),
                };
                command.args(["-p", &port.to_string()]).stderr(Stdio::null());
                (name, command)
            }
        };
        let begin = Instant::now();
        let Some(child) = ChildGuard::spawn(&mut command, directory.path(), program.is_third_party())? else {
            return Ok(None);
        };
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let pid = child.0.id();
        let mut server = BenchServer {
            name,
            address,
            pid,
            workers: Vec::new(),
            startup_time: Duration::ZERO,
            child,
            _directory: directory,
        };
        match program {
            ServerProgram::Broker(name) => server.wait(
                |address| Ok(super::broker::probe(name, address).is_ok_and(|answer| !answer.is_empty())),
                begin,
            )?,
            ServerProgram::Redis | ServerProgram::RedisDurable => {
                server.wait(|address| Ok(exchange(address, PING)? == PONG), begin)?
            }
            ServerProgram::Nginx(..) => server.wait(|address| Ok(TcpStream::connect(address).map(|_| true)?), begin)?,
            ServerProgram::Proxy(proxy) => {
                let is_up = |address| match machine::children_of(pid)?.len() == proxy.workers() {
                    true => Ok(TcpStream::connect(address).map(|_| true)?),
                    false => Err("a worker is missing".into()),
                };
                server.wait(is_up, begin)?;
                server.workers = machine::children_of(pid)?;
            }
            _ => server.wait(|address| Ok(is_alive(&exchange(address, HEARTBEAT)?)), begin)?,
        }
        server.startup_time = begin.elapsed();
        Ok(Some(server))
    }

    /// Starts a server that must be available: the node or a built-in baseline.
    pub(crate) fn required(program: ServerProgram<'_>) -> Result<BenchServer, BenchError> {
        BenchServer::start(program)?.ok_or_else(|| format!("{program:?} is not installed").into())
    }

    fn wait(
        &mut self,
        answers: impl Fn(SocketAddr) -> Result<bool, BenchError>,
        begin: Instant,
    ) -> Result<(), BenchError> {
        loop {
            match answers(self.address) {
                Ok(true) => return Ok(()),
                Ok(false) if self.name != "nats" && self.name != "gearmand" && self.name != "beanstalkd" => {
                    return Err(format!("{}: a wrong first answer", self.name).into());
                }
                Ok(false) | Err(_) => {}
            }
            if let Some(status) = self.child.0.try_wait()? {
                return Err(format!("{} ended before it answered ({status})", self.name).into());
            }
            if begin.elapsed() > START_TIMEOUT {
                return Err(format!("{} has not answered within {START_TIMEOUT:?}", self.name).into());
            }
            sleep(Duration::from_micros(100));
        }
    }

    /// The process ids of the server and its workers.
    pub(crate) fn pids(&self) -> Vec<u32> {
        self.workers.iter().copied().chain([self.pid]).collect()
    }

    /// Pins the server to `cores`.
    pub(crate) fn pin(&self, cores: &[usize]) -> Result<(), BenchError> {
        machine::pin_process(self.pid, cores)
    }

    /// A minimal HEARTBEAT request, which expects this server's exact answer.
    pub(crate) fn heartbeat(&self) -> Result<CheckedRequest, BenchError> {
        let answer = exchange(self.address, HEARTBEAT)?;
        if !is_alive(&answer) {
            return Err(format!("a wrong answer to HEARTBEAT: {}", excerpt(&answer)).into());
        }
        Ok(CheckedRequest { request: HEARTBEAT.to_vec(), check: ReplyCheck::Exact(answer) })
    }

    /// A minimal LOAD request. The figures vary between answers, so only the text before the first figure must match.
    pub(crate) fn load(&self) -> Result<CheckedRequest, BenchError> {
        let answer = exchange(self.address, LOAD)?;
        let line = answer.strip_suffix(b"\n").unwrap_or(&answer);
        is_load(line)?;
        let figure = memchr::memmem::find(line, b"\"CPU\":").ok_or("LOAD: CPU is written in an unexpected form")?;
        let prefix = line[..figure].to_vec();
        if memchr::memmem::find(&prefix, b"\"RESPONSE\":\"OK\"").is_none() {
            return Err(
                "LOAD: expected RESPONSE before CPU, so that the beginning of a line tells right from wrong".into()
            );
        }
        Ok(CheckedRequest {
            request: LOAD.to_vec(),
            check: ReplyCheck::Varying { prefix, length: line.len(), slack: 24, parse: is_load },
        })
    }
}

impl Drop for BenchServer {
    fn drop(&mut self) {
        // SIGKILL would leave the server's worker processes running.
        if !self.workers.is_empty() && matches!(self.child.0.try_wait(), Ok(None)) {
            let _ = kill_process(Pid::from_child(&self.child.0), Signal::TERM);
            let _ = self.child.0.wait();
        }
    }
}

/// Redis's PING, encoded as its clients send it. The inline form costs Redis nearly 50 % more.
pub(crate) const PING: &[u8] = b"*1\r\n$4\r\nPING\r\n";
const PONG: &[u8] = b"+PONG\r\n";

/// [`PING`] and its check.
pub(crate) fn ping() -> CheckedRequest {
    CheckedRequest { request: PING.to_vec(), check: ReplyCheck::Exact(PONG.to_vec()) }
}

/// Sends one line on a new connection and returns the answer, including its newline.
pub(crate) fn exchange(to: SocketAddr, line: &[u8]) -> Result<Vec<u8>, BenchError> {
    ask(&mut TcpStream::connect(to)?, line)
}

/// Like [`exchange`], for a message and its answer as JSON.
pub(crate) fn query(to: SocketAddr, message: &Value) -> Result<Value, BenchError> {
    Ok(serde_json::from_slice(&exchange(to, format!("{message}\n").as_bytes())?)?)
}

/// Sends a line `count` times on one connection, and checks that each answer contains `expected`.
pub(crate) fn send_many(to: SocketAddr, line: &str, count: usize, expected: &str) -> Result<(), BenchError> {
    let mut stream = TcpStream::connect(to)?;
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    let mut answers = BufReader::new(stream.try_clone()?).lines();
    for started in (0..count).step_by(500) {
        let batch = 500.min(count - started);
        stream.write_all(format!("{line}\n").repeat(batch).as_bytes())?;
        for _ in 0..batch {
            let answer = answers.next().ok_or("the connection ended before the answers did")??;
            if !answer.contains(expected) {
                return Err(format!("a wrong answer: {answer}").into());
            }
        }
    }
    Ok(())
}

/// Runs a command, which must succeed, and returns its standard output.
pub(crate) fn output(command: &mut Command) -> Result<String, BenchError> {
    let output = command.output()?;
    if output.status.success() { Ok(String::from_utf8(output.stdout)?) } else { Err(format!("{output:?}").into()) }
}

/// Sends one line on a connection and returns the answer, including its newline.
pub(crate) fn ask(stream: &mut TcpStream, line: &[u8]) -> Result<Vec<u8>, BenchError> {
    stream.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    stream.write_all(line)?;
    let mut answer = Vec::new();
    match BufReader::with_capacity(1024, stream).read_until(b'\n', &mut answer) {
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
            return Err(format!("no answer to {} within {ANSWER_TIMEOUT:?}", excerpt(line).trim_end()).into());
        }
        other => other?,
    };
    if answer.last() == Some(&b'\n') { Ok(answer) } else { Err("the connection ended before the answer did".into()) }
}

/// Whether `answer` is a heartbeat answer with exactly the fields TASK, RESPONSE and SERVER_ID.
fn is_alive(answer: &[u8]) -> bool {
    let Ok(value) = serde_json::from_slice::<Value>(answer) else { return false };
    let id = value["SERVER_ID"].as_str().unwrap_or("");
    value == serde_json::json!({"TASK": "HEARTBEAT", "RESPONSE": "ALIVE", "SERVER_ID": id}) && id.len() == 36
}

fn is_load(line: &[u8]) -> Result<(), String> {
    let value: Value = serde_json::from_slice(line).map_err(|error| format!("LOAD: {error}: {}", excerpt(line)))?;
    if value["TASK"] != "LOAD" || value["RESPONSE"] != "OK" {
        return Err(format!("LOAD: expected RESPONSE OK: {}", excerpt(line)));
    }
    for field in ["CPU", "MEMORY", "PENDING", "RUNNING", "WORKERS", "SCORE"] {
        if !value[field].is_number() {
            return Err(format!("LOAD: expected a number as {field}: {}", excerpt(line)));
        }
    }
    Ok(())
}

//! Child processes: the node, redis-server, and our own yardsticks. Each is killed when it is dropped.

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

use super::load::{Ask, Check, text};
use super::ports::free_port;
use super::proxies::{self, Proxy};
use super::server::{HEARTBEAT, Kind, LOAD};
use super::transport::Tls;
use super::{Failure, machine};

const START_WITHIN: Duration = Duration::from_secs(10);
/// Whatever is waited for comes within this.
pub(crate) const WAIT_WITHIN: Duration = Duration::from_secs(90);
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// What a child is.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Program<'a> {
    /// The node at this path, keeping nothing.
    Node(&'a Path),
    /// A yardstick of ours.
    Ours(Kind),
    /// redis-server from the PATH, keeping nothing.
    Redis,
    /// The node at this path with these options beside the usual ones, and its state in a directory of its own.
    NodeWith(&'a Path, &'a [&'a str]),
    /// redis-server that has each write on disk before it answers.
    RedisDurable,
    /// A broker from the PATH: `nats`, `gearmand` or `beanstalkd`.
    Broker(&'static str),
    /// nginx from the PATH, which always sends this HTTP response.
    Nginx(&'a str, Option<&'a Tls>),
    /// A load balancer: ours, or one from the PATH.
    Proxy(&'a Proxy<'a>),
}

impl Program<'_> {
    /// Whether it may be missing on this machine.
    fn is_foreign(self) -> bool {
        !matches!(
            self,
            Program::Node(_)
                | Program::NodeWith(..)
                | Program::Ours(_)
                | Program::Proxy(Proxy { kind: proxies::Kind::Node(_), .. })
        )
    }
}

/// A process that is killed when this is dropped.
pub(crate) struct Owned(pub(crate) Child);

impl Owned {
    /// Starts `command` in this directory, without input and standard output. `None` if it `may_be_missing`, and is.
    pub(crate) fn spawn(
        command: &mut Command,
        directory: &Path,
        may_be_missing: bool,
    ) -> Result<Option<Owned>, Failure> {
        match command.current_dir(directory).stdin(Stdio::null()).stdout(Stdio::null()).spawn() {
            Ok(child) => Ok(Some(Owned(child))),
            Err(error) if error.kind() == ErrorKind::NotFound && may_be_missing => Ok(None),
            Err(error) => Err(format!("cannot start {command:?}: {error}").into()),
        }
    }
}

impl Drop for Owned {
    fn drop(&mut self) {
        // Under packaging/tune.sh, a node writes its profile when it exits. SIGKILL would lose that profile.
        if std::env::var_os("LLVM_PROFILE_FILE").is_some() && matches!(self.0.try_wait(), Ok(None)) {
            let _ = kill_process(Pid::from_child(&self.0), Signal::TERM);
            let patience = Instant::now() + Duration::from_secs(3);
            while matches!(self.0.try_wait(), Ok(None)) && Instant::now() < patience {
                sleep(Duration::from_millis(10));
            }
        }
        // It may have ended by itself: then there is nothing to kill.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A command whose arguments are the words of `line`.
pub(crate) fn command(program: impl AsRef<OsStr>, line: &str) -> Command {
    let mut command = Command::new(program);
    command.args(line.split_whitespace());
    command
}

/// nginx with this configuration, which is written to `directory`.
pub(crate) fn nginx(directory: &Path, conf: &str) -> Result<Command, Failure> {
    std::fs::write(directory.join("nginx.conf"), conf)?;
    let mut command = command("nginx", "-e stderr -c nginx.conf -p");
    command.arg(directory);
    Ok(command)
}

/// Calls `probe` after each `pause` until it has found something. It ends the bench if that takes longer than
/// [`WAIT_WITHIN`].
pub(crate) fn wait<T>(what: &str, pause: Duration, mut probe: impl FnMut() -> Option<T>) -> Result<T, Failure> {
    let begun = Instant::now();
    while begun.elapsed() < WAIT_WITHIN {
        if let Some(found) = probe() {
            return Ok(found);
        }
        sleep(pause);
    }
    Err(format!("waited {WAIT_WITHIN:?} in vain for {what}").into())
}

/// A server that runs.
pub(crate) struct Server {
    /// Name in tables.
    pub(crate) name: &'static str,
    /// Where it listens.
    pub(crate) address: SocketAddr,
    /// Its process.
    pub(crate) pid: u32,
    /// The worker processes of nginx as a proxy.
    pub(crate) workers: Vec<u32>,
    /// From the spawn to its first right answer.
    pub(crate) started_in: Duration,
    child: Owned,
    _directory: TempDir,
}

impl Server {
    /// Starts `program` and waits for its first answer. `None` if it is not installed.
    pub(crate) fn start(program: Program<'_>) -> Result<Option<Server>, Failure> {
        let directory = tempfile::tempdir()?;
        let port = free_port();
        let (name, mut command) = match program {
            Program::Node(path) => {
                ("node", command(path, &format!("--ephemeral --log-level error --output json --port {port}")))
            }
            Program::Ours(kind) => {
                (kind.name(), command(std::env::current_exe()?, &format!("{} {port}", kind.option())))
            }
            Program::NodeWith(path, options) => {
                let mut command = command(path, &format!("--log-level error --output text --port {port} --data-dir"));
                command.arg(directory.path()).args(options);
                ("node", command)
            }
            Program::Nginx(response, tls) => {
                ("nginx", nginx(directory.path(), &super::http::nginx_conf(port, response, tls))?)
            }
            Program::Proxy(proxy) => proxy.prepare(port, directory.path())?,
            Program::Redis | Program::RedisDurable => {
                let options = match program {
                    Program::Redis => "--appendonly no --maxclients 15000",
                    _ => "--appendonly yes --appendfsync always",
                };
                let mut command = command("redis-server", &format!("--bind 127.0.0.1 --port {port} {options}"));
                command.args(["--save", ""]);
                ("redis", command)
            }
            Program::Broker(name) => {
                let mut command = match name {
                    "nats" => command("nats-server", "-a 127.0.0.1"),
                    // On the one core that it gets here, threads beside its main one make it slower.
                    "gearmand" => command(name, "-t 0 -L 127.0.0.1 --log-file none --verbose FATAL"),
                    _ => command("beanstalkd", "-l 127.0.0.1"),
                };
                command.args(["-p", &port.to_string()]).stderr(Stdio::null());
                (name, command)
            }
        };
        let begin = Instant::now();
        let Some(child) = Owned::spawn(&mut command, directory.path(), program.is_foreign())? else { return Ok(None) };
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let pid = child.0.id();
        let mut server = Server {
            name,
            address,
            pid,
            workers: Vec::new(),
            started_in: Duration::ZERO,
            child,
            _directory: directory,
        };
        match program {
            Program::Broker(name) => server.wait(
                |address| Ok(super::broker::knock(name, address).is_ok_and(|answer| !answer.is_empty())),
                begin,
            )?,
            Program::Redis | Program::RedisDurable => {
                server.wait(|address| Ok(exchange(address, PING)? == PONG), begin)?
            }
            Program::Nginx(..) => server.wait(|address| Ok(TcpStream::connect(address).map(|_| true)?), begin)?,
            Program::Proxy(proxy) => {
                let is_up = |address| match machine::children_of(pid)?.len() == proxy.workers() {
                    true => Ok(TcpStream::connect(address).map(|_| true)?),
                    false => Err("a worker is missing".into()),
                };
                server.wait(is_up, begin)?;
                server.workers = machine::children_of(pid)?;
            }
            _ => server.wait(|address| Ok(is_alive(&exchange(address, HEARTBEAT)?)), begin)?,
        }
        server.started_in = begin.elapsed();
        Ok(Some(server))
    }

    /// A server that is always there: the node or one of ours.
    pub(crate) fn required(program: Program<'_>) -> Result<Server, Failure> {
        Server::start(program)?.ok_or_else(|| format!("{program:?} is not installed").into())
    }

    fn wait(&mut self, answers: impl Fn(SocketAddr) -> Result<bool, Failure>, begin: Instant) -> Result<(), Failure> {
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
            if begin.elapsed() > START_WITHIN {
                return Err(format!("{} has not answered within {START_WITHIN:?}", self.name).into());
            }
            sleep(Duration::from_micros(100));
        }
    }

    /// Its process and those of its workers.
    pub(crate) fn pids(&self) -> Vec<u32> {
        self.workers.iter().copied().chain([self.pid]).collect()
    }

    /// Pins it to `cores`.
    pub(crate) fn pin(&self, cores: &[usize]) -> Result<(), Failure> {
        machine::pin_process(self.pid, cores)
    }

    /// The bare heartbeat, with this server's exact answer as the check.
    pub(crate) fn heartbeat(&self) -> Result<Ask, Failure> {
        let answer = exchange(self.address, HEARTBEAT)?;
        if !is_alive(&answer) {
            return Err(format!("a wrong answer to HEARTBEAT: {}", text(&answer)).into());
        }
        Ok(Ask { request: HEARTBEAT.to_vec(), check: Check::Exact(answer) })
    }

    /// The bare LOAD. Its figures change from answer to answer: what stands before the first one must be the same.
    pub(crate) fn load(&self) -> Result<Ask, Failure> {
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
        Ok(Ask {
            request: LOAD.to_vec(),
            check: Check::Varying { prefix, length: line.len(), slack: 24, parse: is_load },
        })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // SIGKILL would leave its workers running.
        if !self.workers.is_empty() && matches!(self.child.0.try_wait(), Ok(None)) {
            let _ = kill_process(Pid::from_child(&self.child.0), Signal::TERM);
            let _ = self.child.0.wait();
        }
    }
}

/// Redis' own heartbeat, as its clients say it: in its inline form it costs Redis nearly half more.
pub(crate) const PING: &[u8] = b"*1\r\n$4\r\nPING\r\n";
const PONG: &[u8] = b"+PONG\r\n";

/// [`PING`] and its check.
pub(crate) fn ping() -> Ask {
    Ask { request: PING.to_vec(), check: Check::Exact(PONG.to_vec()) }
}

/// One line to a server and its answer, newline included, on a connection of its own.
pub(crate) fn exchange(to: SocketAddr, line: &[u8]) -> Result<Vec<u8>, Failure> {
    ask(&mut TcpStream::connect(to)?, line)
}

/// Like [`exchange`], for a message and its answer as JSON.
pub(crate) fn query(to: SocketAddr, message: &Value) -> Result<Value, Failure> {
    Ok(serde_json::from_slice(&exchange(to, format!("{message}\n").as_bytes())?)?)
}

/// Sends a line so many times on one connection, and checks that each answer contains `expected`.
pub(crate) fn send_many(to: SocketAddr, line: &str, count: usize, expected: &str) -> Result<(), Failure> {
    let mut stream = TcpStream::connect(to)?;
    stream.set_read_timeout(Some(WAIT_WITHIN))?;
    let mut answers = BufReader::new(stream.try_clone()?).lines();
    for begun in (0..count).step_by(500) {
        let batch = 500.min(count - begun);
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

/// What a command prints. It must succeed.
pub(crate) fn output(command: &mut Command) -> Result<String, Failure> {
    let output = command.output()?;
    if output.status.success() { Ok(String::from_utf8(output.stdout)?) } else { Err(format!("{output:?}").into()) }
}

/// One line on a connection and its answer, newline included.
pub(crate) fn ask(stream: &mut TcpStream, line: &[u8]) -> Result<Vec<u8>, Failure> {
    stream.set_read_timeout(Some(ANSWER_WITHIN))?;
    stream.write_all(line)?;
    let mut answer = Vec::new();
    match BufReader::with_capacity(1024, stream).read_until(b'\n', &mut answer) {
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
            return Err(format!("no answer to {} within {ANSWER_WITHIN:?}", text(line).trim_end()).into());
        }
        other => other?,
    };
    if answer.last() == Some(&b'\n') { Ok(answer) } else { Err("the connection ended before the answer did".into()) }
}

/// Whether `answer` is a heartbeat's: exactly TASK, RESPONSE and SERVER_ID.
fn is_alive(answer: &[u8]) -> bool {
    let Ok(value) = serde_json::from_slice::<Value>(answer) else { return false };
    let id = value["SERVER_ID"].as_str().unwrap_or("");
    value == serde_json::json!({"TASK": "HEARTBEAT", "RESPONSE": "ALIVE", "SERVER_ID": id}) && id.len() == 36
}

fn is_load(line: &[u8]) -> Result<(), String> {
    let value: Value = serde_json::from_slice(line).map_err(|error| format!("LOAD: {error}: {}", text(line)))?;
    if value["TASK"] != "LOAD" || value["RESPONSE"] != "OK" {
        return Err(format!("LOAD: expected RESPONSE OK: {}", text(line)));
    }
    for field in ["CPU", "MEMORY", "PENDING", "RUNNING", "WORKERS", "SCORE"] {
        if !value[field].is_number() {
            return Err(format!("LOAD: expected a number as {field}: {}", text(line)));
        }
    }
    Ok(())
}

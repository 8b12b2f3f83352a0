//! Runs masters and their workers as processes on loopback. The processes are killed on drop.

use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tempfile::TempDir;

use super::BenchError;
use super::ports::free_port;
use super::process::{ChildGuard, WAIT_TIMEOUT, query, send_many, wait};

/// The interval at which a master is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A master and its workers.
pub(crate) struct BenchFarm {
    /// The master's listen address.
    pub(crate) address: SocketAddr,
    /// The master's process id.
    pub(crate) pid: u32,
    program: std::path::PathBuf,
    // The workers are dropped first, because workers that outlive their master would look for another one.
    workers: Vec<ChildGuard>,
    _master: ChildGuard,
    state: TempDir,
}

impl BenchFarm {
    /// Starts a master with these extra options and this many single-slot workers, and waits until they have joined.
    pub(crate) fn start(program: &Path, name: &str, workers: usize, options: &[&str]) -> Result<BenchFarm, BenchError> {
        let state = tempfile::tempdir()?;
        let port = free_port();
        let mut command = Command::new(program);
        command.args(["--log-level", "error", "--output", "json", "--name", name, "--port", &port.to_string()]);
        command.arg("--data-dir").arg(state.path()).args(options).stdout(Stdio::null()).stdin(Stdio::null());
        let master = ChildGuard(command.spawn()?);
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let pid = master.0.id();
        let mut farm =
            BenchFarm { address, pid, program: program.to_owned(), workers: Vec::new(), _master: master, state };
        farm.wait("the master to answer", |farm| farm.ask(&json!({"TASK": "HEARTBEAT"})).is_ok())?;
        for nth in 0..workers {
            farm.spawn_worker(&format!("{name}-w{nth}"))?;
        }
        farm.wait("all workers at home", |farm| farm.worker_count().is_ok_and(|count| count == workers))?;
        Ok(farm)
    }

    fn spawn_worker(&mut self, name: &str) -> Result<(), BenchError> {
        let mut command = Command::new(&self.program);
        command.args(["worker", "--master", &self.address.to_string(), "--name", name, "--port", "0", "--slots", "1"]);
        command.args(["--log-level", "error", "--output", "json", "--data-dir"]).arg(self.state.path().join(name));
        self.workers.push(ChildGuard(command.stdout(Stdio::null()).stdin(Stdio::null()).spawn()?));
        Ok(())
    }

    /// Sends a request to the master and returns the answer.
    pub(crate) fn ask(&self, question: &Value) -> Result<Value, BenchError> {
        query(self.address, question)
    }

    /// The number of workers that the master currently has, both local and borrowed.
    pub(crate) fn worker_count(&self) -> Result<usize, BenchError> {
        let answer = self.ask(&json!({"TASK": "WORKERS"}))?;
        let workers = answer["WORKERS"].as_array().ok_or("WORKERS without a list")?;
        Ok(workers.iter().filter(|worker| worker["STATUS"] == "IDLE" || worker["STATUS"] == "BUSY").count())
    }

    pub(crate) fn jobs_succeeded(&self) -> Result<u64, BenchError> {
        let answer = self.ask(&json!({"TASK": "JOBS"}))?;
        answer["OK"].as_u64().ok_or_else(|| format!("no count of OK in {answer}").into())
    }

    /// Submits `count` sleep jobs on one connection, and waits until all are accepted.
    pub(crate) fn submit(&self, count: usize, sleep: Duration) -> Result<(), BenchError> {
        let line = json!({"TASK": "SUBMIT", "SERVICE": "sleep", "PARAMS": {"ms": sleep.as_millis() as u64}});
        send_many(self.address, &line.to_string(), count, "\"RESPONSE\":\"OK\"")
    }

    /// Waits until a condition holds.
    pub(crate) fn wait(&self, what: &str, condition: impl Fn(&BenchFarm) -> bool) -> Result<(), BenchError> {
        wait(what, POLL_INTERVAL, || condition(self).then_some(()))
    }

    /// Subscribes to the master's events, and timestamps each one on receipt.
    pub(crate) fn events(&self) -> Result<TimedEvents, BenchError> {
        let mut stream = TcpStream::connect(self.address)?;
        stream.write_all(b"{\"TASK\":\"EVENTS\"}\n")?;
        let mut lines = BufReader::new(stream);
        let mut first = String::new();
        lines.read_line(&mut first)?;
        let (sender, events) = mpsc::channel();
        thread::spawn(move || {
            for line in lines.lines().map_while(Result::ok) {
                let now = Instant::now();
                let Ok(event) = serde_json::from_str(&line) else { return };
                if sender.send((now, event)).is_err() {
                    return;
                }
            }
        });
        Ok(TimedEvents { events })
    }
}

/// A stream of a master's events, each with the time of its receipt.
pub(crate) struct TimedEvents {
    events: Receiver<(Instant, Value)>,
}

impl TimedEvents {
    /// Waits for the next matching event and returns when it was received. Earlier events are discarded.
    pub(crate) fn next(&self, what: &str, matches: impl Fn(&Value) -> bool) -> Result<Instant, BenchError> {
        let started = Instant::now();
        loop {
            match self.events.recv_timeout(WAIT_TIMEOUT.saturating_sub(started.elapsed())) {
                Ok((at, event)) if matches(&event) => return Ok(at),
                Ok(_) => {}
                Err(RecvTimeoutError::Timeout) => {
                    return Err(format!("waited {WAIT_TIMEOUT:?} in vain for {what}").into());
                }
                Err(RecvTimeoutError::Disconnected) => return Err(format!("events ended before {what}").into()),
            }
        }
    }

    /// Discards the events received so far.
    pub(crate) fn clear(&self) {
        while self.events.try_recv().is_ok() {}
    }
}

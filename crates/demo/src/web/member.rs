//! Keeps one server or the proxy running: starts it, checks its health, and replaces it after a growing pause.

use std::io::{self, BufRead, BufReader, Read};
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;
use std::thread;
use std::thread::sleep;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, bounded};
use mutirao_process::tree::{self, Rules, Tree};
use mutirao_proxy::checker::is_healthy;
use mutirao_runtime::Listener;
use mutirao_transport::blocking::{Stream, http, is_timeout};
use mutirao_wire::text::one_line;
use mutirao_wire::time::Backoff;

use super::WebOptions;
use super::output::{Label, Output};
use crate::child::how;
use crate::{merge::LogLine, seconds};

/// Failed checks in a row after which a process is replaced.
const MAX_MISSES: u32 = 3;
/// Before a process is replaced. The longest is also the age from which a healthy process counts as stable.
const PAUSES: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(30));
/// Longer lines of output are split.
const MAX_LINE_BYTES: u64 = 8192;

pub(super) struct Member<'a> {
    options: &'a WebOptions,
    label: Label,
    pub(super) port: u16,
    command: Command,
    process: Option<Process>,
    /// When to start the next process.
    due: Option<Instant>,
    pauses: Backoff,
    /// Whether a failed process is replaced. Not so until one has been healthy.
    proven: bool,
    /// The last failure since [`Member::start`], as a sentence.
    pub(super) failure: Option<String>,
}

/// A program with its descendants. Dropping it kills them.
struct Process {
    tree: Tree,
    /// How it ended, and whether that took KILL.
    ended: Receiver<(String, bool)>,
    checks: Receiver<io::Result<()>>,
    started: Instant,
    /// Failed checks since the last good one; `None` before the first good one.
    misses: Option<u32>,
    /// Whether it was asked to end, and is not to be replaced.
    is_stopping: bool,
    /// Why it is being stopped in order to be replaced.
    illness: Option<String>,
}

impl Process {
    fn fall_ill(&mut self, why: String, grace: Duration) {
        self.illness = Some(why);
        self.tree.stop(grace);
    }
}

impl<'a> Member<'a> {
    pub(super) fn new(options: &'a WebOptions, label: Label, port: u16, command: Command) -> Member<'a> {
        Member { options, label, port, command, process: None, due: None, pauses: PAUSES, proven: false, failure: None }
    }

    pub(super) fn name(&self) -> &str {
        &self.label.1
    }

    pub(super) fn is_running(&self) -> bool {
        self.process.is_some()
    }

    pub(super) fn is_healthy(&self) -> bool {
        self.process.as_ref().is_some_and(|process| process.misses == Some(0))
    }

    /// Has the next tick start a process, unless one runs.
    pub(super) fn start(&mut self) {
        self.due = Some(Instant::now());
        self.pauses = PAUSES;
        self.failure = None;
    }

    /// Asks the process to end. It is killed after `--grace`.
    pub(super) fn stop(&mut self) {
        self.due = None;
        if let Some(process) = &mut self.process {
            process.is_stopping = true;
            process.tree.stop(self.options.grace.0);
        }
    }

    pub(super) fn tick(&mut self, now: Instant, output: &Output) {
        let Err(why) = self.advance(now, output) else { return };
        let text = format!("{} {why}", self.name());
        if self.process.take().is_some_and(|process| process.is_stopping) {
            return output.say(text);
        }
        let pause = self.pauses.fail();
        self.due = self.proven.then_some(now + pause);
        if self.proven {
            output.say(format!("{text}; starting it again in {}", seconds(pause)));
        }
        self.failure = Some(text);
    }

    /// The error says why the process is gone.
    fn advance(&mut self, now: Instant, output: &Output) -> Result<(), String> {
        let Some(process) = &mut self.process else {
            if self.due.is_some_and(|due| due <= now) {
                self.process = Some(self.spawn(output.clone()).map_err(|error| format!("cannot start: {error}"))?);
            }
            return Ok(());
        };
        let WebOptions { grace, start_timeout, .. } = self.options;
        let age = now - process.started;
        match process.ended.try_recv() {
            Ok((how, _)) if !process.is_stopping => return Err(process.illness.take().unwrap_or(how)),
            Ok((_, true)) => return Err(format!("was killed after --grace {grace}")),
            Ok((_, false)) => return Err("stopped".to_owned()),
            Err(_) if process.is_stopping || process.illness.is_some() => return Ok(()),
            Err(_) => {}
        }
        match (process.checks.try_recv(), process.misses) {
            (Ok(Ok(())), before) => {
                if before.is_none() {
                    output.say(format!("{} is healthy at {}", self.label.1, super::url(self.port)));
                }
                process.misses = Some(0);
                self.proven = true;
                self.pauses = if age > PAUSES.longest { PAUSES } else { self.pauses };
            }
            (Ok(Err(_)), Some(misses)) if misses + 1 < MAX_MISSES => process.misses = Some(misses + 1),
            (Ok(Err(why)), Some(_)) => process.fall_ill(format!("failed {MAX_MISSES} health checks: {why}"), grace.0),
            (Ok(Err(why)), None) if age > start_timeout.0 => {
                process.fall_ill(format!("is not healthy after --start-timeout {start_timeout}: {why}"), grace.0);
            }
            _ => {}
        }
        Ok(())
    }

    fn spawn(&mut self, output: Output) -> io::Result<Process> {
        // Otherwise another program could pass the health checks in its place.
        Listener::bind((Ipv4Addr::LOCALHOST, self.port).into()).map_err(io::Error::other)?;
        let (lines, writer) = tree::pipe()?;
        let streams = [None, Some(writer.try_clone()?.into()), Some(writer.into())];
        let (tree, mut ending) = Tree::spawn(&self.command, streams, Rules::with_grace(self.options.grace.0))?;
        if let Some(id) = ending.started() {
            output.print(Some(self.label.clone()), format!("started as process {id}"));
        }
        let (end, ended) = bounded(1);
        let (report, checks) = bounded(0);
        let (tell_last, last_line) = bounded(1);
        let label = self.label.clone();
        let is_proxy = self.port == self.options.proxy_port;
        thread::Builder::new().spawn(move || {
            let mut lines = BufReader::new(lines);
            let mut line = Vec::new();
            let mut last = String::new();
            while matches!(lines.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut line), Ok(1..)) {
                let text = one_line(String::from_utf8_lossy(&line).trim_end());
                last = format!(" after printing \"{text}\"");
                output.print(Some(label.clone()), if is_proxy { LogLine::parse(&text).text } else { text });
                line.clear();
            }
            tell_last.send(last)
        })?;
        thread::Builder::new().spawn(move || {
            let ended = ending.wait();
            let killed = ended.as_ref().is_ok_and(|end| end.killed);
            let how = ended.map_or_else(|error| error.to_string(), |end| how(end.status));
            // A process that has escaped may keep the output open.
            let last = last_line.recv_timeout(Duration::from_secs(1)).unwrap_or_default();
            end.send((format!("ended ({how}){last}"), killed))
        })?;
        let path = if is_proxy { "/proxy/status" } else { &self.options.health_path }.to_owned();
        let port = self.port;
        let interval = self.options.health_interval.0;
        let timeout = self.options.health_timeout.0;
        thread::Builder::new().spawn(move || {
            let mut pause = Duration::from_millis(100);
            loop {
                let health = check(port, &path, timeout);
                if health.is_ok() {
                    pause = interval;
                }
                if report.send(health).is_err() {
                    break;
                }
                sleep(pause);
            }
        })?;
        Ok(Process { tree, ended, checks, started: Instant::now(), misses: None, is_stopping: false, illness: None })
    }
}

/// Judges a server as the proxy does.
fn check(port: u16, path: &str, timeout: Duration) -> io::Result<()> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let response = Stream::connect(address, timeout).and_then(|stream| http::get(stream, path, address, ""));
    let why = match response.and_then(http::read_short) {
        Ok((status, _)) if is_healthy(status, path) => return Ok(()),
        Ok((status, _)) => format!("status {status}"),
        Err(error) if is_timeout(&error) => format!("no answer within {}", seconds(timeout)),
        Err(error) => error.to_string(),
    };
    Err(io::Error::other(format!("GET {}{path}: {why}", super::url(port))))
}

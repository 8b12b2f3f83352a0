//! Keeps one server or the proxy running: starts it, checks its health, and restarts it with backoff.
//!
//! A *member* is one such server or proxy, across all restarts of its process.

use std::io::{self, BufRead, BufReader, Read};
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;
use std::thread;
use std::thread::sleep;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, bounded};
use mutirao_http_framing::health::is_healthy;
use mutirao_process::tree::{self, ProcessTree, TreeOptions};
use mutirao_runtime::Listener;
use mutirao_transport::blocking::{BlockingStream, http, is_timeout};
use mutirao_wire::text::one_line;
use mutirao_wire::time::Backoff;

use super::WebOptions;
use super::output::{MergedOutput, ProcessLabel};
use crate::child::describe_exit;
use crate::{format_seconds, merge::NodeLogLine};

/// The number of consecutive failed health checks after which a process is replaced.
const MAX_FAILED_CHECKS: u32 = 3;
/// The backoff before a process is replaced. It resets once a healthy process has run for longer than the maximum
/// delay.
const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(30));
/// Longer lines of output are split.
const MAX_LINE_BYTES: u64 = 8192;

pub(super) struct WebMember<'a> {
    options: &'a WebOptions,
    label: ProcessLabel,
    pub(super) port: u16,
    command: Command,
    process: Option<MemberProcess>,
    /// When to start the next process.
    due: Option<Instant>,
    backoff: Backoff,
    /// Whether any process has become healthy. Until then, a failed process is not replaced.
    was_healthy: bool,
    /// The message of the last failure since [`WebMember::start`].
    pub(super) failure: Option<String>,
}

/// A running process and its descendants. Dropping it kills them all.
struct MemberProcess {
    tree: ProcessTree,
    /// Receives how the process exited, and whether it had to be killed.
    ended: Receiver<(String, bool)>,
    checks: Receiver<io::Result<()>>,
    started: Instant,
    /// The number of consecutive failed health checks. `None` until the first check passes.
    misses: Option<u32>,
    /// Whether the process was asked to stop and should not be replaced.
    is_stopping: bool,
    /// Why the process is being stopped for replacement.
    unhealthy_reason: Option<String>,
}

impl MemberProcess {
    fn stop_unhealthy(&mut self, why: String, grace: Duration) {
        self.unhealthy_reason = Some(why);
        self.tree.stop(grace);
    }
}

impl<'a> WebMember<'a> {
    pub(super) fn new(options: &'a WebOptions, label: ProcessLabel, port: u16, command: Command) -> WebMember<'a> {
        WebMember {
            options,
            label,
            port,
            command,
            process: None,
            due: None,
            backoff: RESTART_BACKOFF,
            was_healthy: false,
            failure: None,
        }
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

    /// Makes the next tick start a process, unless one is running.
    pub(super) fn start(&mut self) {
        self.due = Some(Instant::now());
        self.backoff = RESTART_BACKOFF;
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

    pub(super) fn tick(&mut self, now: Instant, output: &MergedOutput) {
        let Err(why) = self.advance(now, output) else { return };
        let text = format!("{} {why}", self.name());
        if self.process.take().is_some_and(|process| process.is_stopping) {
            return output.announce(text);
        }
        let delay = self.backoff.fail();
        self.due = self.was_healthy.then_some(now + delay);
        if self.was_healthy {
            output.announce(format!("{text}; starting it again in {}", format_seconds(delay)));
        }
        self.failure = Some(text);
    }

    /// Starts the process if it is due, and handles its health checks. An error describes why the process exited or
    /// could not start.
    fn advance(&mut self, now: Instant, output: &MergedOutput) -> Result<(), String> {
        let Some(process) = &mut self.process else {
            if self.due.is_some_and(|due| due <= now) {
                self.process = Some(self.spawn(output.clone()).map_err(|error| format!("cannot start: {error}"))?);
            }
            return Ok(());
        };
        let WebOptions { grace, start_timeout, .. } = self.options;
        let age = now - process.started;
        match process.ended.try_recv() {
            Ok((how, _)) if !process.is_stopping => return Err(process.unhealthy_reason.take().unwrap_or(how)),
            Ok((_, true)) => return Err(format!("was killed, because it did not exit within --grace {grace}")),
            Ok((_, false)) => return Err("stopped".to_owned()),
            Err(_) if process.is_stopping || process.unhealthy_reason.is_some() => return Ok(()),
            Err(_) => {}
        }
        match (process.checks.try_recv(), process.misses) {
            (Ok(Ok(())), before) => {
                if before.is_none() {
                    output.announce(format!("{} is healthy at {}", self.label.1, super::url(self.port)));
                }
                process.misses = Some(0);
                self.was_healthy = true;
                self.backoff = if age > RESTART_BACKOFF.longest { RESTART_BACKOFF } else { self.backoff };
            }
            (Ok(Err(_)), Some(misses)) if misses + 1 < MAX_FAILED_CHECKS => process.misses = Some(misses + 1),
            (Ok(Err(why)), Some(_)) => {
                process.stop_unhealthy(format!("failed {MAX_FAILED_CHECKS} health checks: {why}"), grace.0)
            }
            (Ok(Err(why)), None) if age > start_timeout.0 => {
                process.stop_unhealthy(format!("is not healthy after --start-timeout {start_timeout}: {why}"), grace.0);
            }
            _ => {}
        }
        Ok(())
    }

    fn spawn(&mut self, output: MergedOutput) -> io::Result<MemberProcess> {
        // Check that the port is free. Otherwise another program could pass the health checks instead.
        Listener::bind((Ipv4Addr::LOCALHOST, self.port).into()).map_err(io::Error::other)?;
        let (lines, writer) = tree::pipe()?;
        let streams = [None, Some(writer.try_clone()?.into()), Some(writer.into())];
        let (tree, mut ending) =
            ProcessTree::spawn(&self.command, streams, TreeOptions::with_grace(self.options.grace.0))?;
        if let Some(id) = ending.started() {
            output.print(Some(self.label.clone()), format!("started as process {id}"));
        }
        let (end, ended) = bounded(1);
        let (report, checks) = bounded(0);
        let (last_line_sender, last_line) = bounded(1);
        let label = self.label.clone();
        let is_proxy = self.port == self.options.proxy_port;
        thread::Builder::new().spawn(move || {
            let mut lines = BufReader::new(lines);
            let mut line = Vec::new();
            let mut last = String::new();
            while matches!(lines.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut line), Ok(1..)) {
                let text = one_line(String::from_utf8_lossy(&line).trim_end());
                last = format!(" after printing \"{text}\"");
                output.print(Some(label.clone()), if is_proxy { NodeLogLine::parse(&text).text } else { text });
                line.clear();
            }
            last_line_sender.send(last)
        })?;
        thread::Builder::new().spawn(move || {
            let ended = ending.wait();
            let killed = ended.as_ref().is_ok_and(|end| end.killed);
            let how = ended.map_or_else(|error| error.to_string(), |end| describe_exit(end.status));
            // Use a timeout, because a descendant that escaped the process tree may keep the pipe open.
            let last = last_line.recv_timeout(Duration::from_secs(1)).unwrap_or_default();
            end.send((format!("ended ({how}){last}"), killed))
        })?;
        let path = if is_proxy { "/proxy/status" } else { &self.options.health_path }.to_owned();
        let port = self.port;
        let interval = self.options.health_interval.0;
        let timeout = self.options.health_timeout.0;
        thread::Builder::new().spawn(move || {
            let mut delay = Duration::from_millis(100);
            loop {
                let health = check(port, &path, timeout);
                if health.is_ok() {
                    delay = interval;
                }
                if report.send(health).is_err() {
                    break;
                }
                sleep(delay);
            }
        })?;
        Ok(MemberProcess {
            tree,
            ended,
            checks,
            started: Instant::now(),
            misses: None,
            is_stopping: false,
            unhealthy_reason: None,
        })
    }
}

/// Checks a server's health in the same way as the proxy.
fn check(port: u16, path: &str, timeout: Duration) -> io::Result<()> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let response = BlockingStream::connect(address, timeout).and_then(|stream| http::get(stream, path, address, ""));
    let why = match response.and_then(http::read_short) {
        Ok((status, _)) if is_healthy(status, path) => return Ok(()),
        Ok((status, _)) => format!("status {status}"),
        Err(error) if is_timeout(&error) => format!("no answer within {}", format_seconds(timeout)),
        Err(error) => error.to_string(),
    };
    Err(io::Error::other(format!("GET {}{path}: {why}", super::url(port))))
}

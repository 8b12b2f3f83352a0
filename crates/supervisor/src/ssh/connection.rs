//! Runs `sh` on a host through the user's `ssh`, which keeps the terminal for its prompts.
//!
//! Threads serve the pipes, so that a signal or a silent host ends any wait. They are not joined, because a
//! `ProxyCommand` or a connection that `ControlPersist` keeps may hold a pipe open after `ssh` has exited.

use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, bounded, select, unbounded};
use mutirao_cli_support::interrupts::is_interrupted;
use mutirao_lab::LabResult;

/// The settings that `scp` overrides too, because they are meant for interactive logins.
const OVERRIDES: [&str; 6] =
    ["-T", "-x", "-a", "-oClearAllForwardings=yes", "-oPermitLocalCommand=no", "-oRemoteCommand=none"];

/// How long a host may neither read nor write. It leaves time to answer prompts.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(300);

/// How long `ssh` gets to write its last error, and to exit. Killing it at a prompt would leave the terminal without
/// echo.
const EXIT_TIMEOUT: Duration = Duration::from_secs(3);

const MAX_LINE_BYTES: u64 = 64 << 10;
const CHUNK_BYTES: usize = 64 << 10;

/// A line of output that is not blank.
pub(super) enum SshOutput {
    Stdout(String),
    Stderr(String),
}

enum PipeEvent {
    Line(SshOutput),
    Wrote,
    StdoutClosed,
}

/// A running `ssh`. Dropping it closes the connection.
pub(super) struct SshConnection {
    child: Child,
    input: Option<Sender<Arc<[u8]>>>,
    events: Receiver<PipeEvent>,
    signals: Receiver<()>,
    last_error: Option<String>,
}

impl SshConnection {
    pub(super) fn open(host: &str, signals: Receiver<()>) -> LabResult<SshConnection> {
        let settings = Command::new("ssh").args(["-G", "--", host]).output().map(|output| output.stdout);
        let mut command = Command::new("ssh");
        command.args(OVERRIDES).args(missing_timeouts(&String::from_utf8_lossy(&settings.unwrap_or_default())));
        // A single word means the same in every login shell.
        command.args(["--", host, "sh"]).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().map_err(|error| format!("cannot run ssh: {error}. Nothing was changed"))?;
        let stdin = child.stdin.take().expect("it is piped");
        let stdout = child.stdout.take().expect("it is piped");
        let stderr = child.stderr.take().expect("it is piped");
        let (input, inputs) = unbounded();
        let (sender, events) = bounded(64);
        let [for_stdin, for_stderr] = [sender.clone(), sender.clone()];
        thread::spawn(move || write_inputs(stdin, &inputs, &for_stdin));
        thread::spawn(move || read_lines(stderr, SshOutput::Stderr, &for_stderr));
        thread::spawn(move || {
            read_lines(stdout, SshOutput::Stdout, &sender)?;
            sender.send(PipeEvent::StdoutClosed).ok()
        });
        Ok(SshConnection { child, input: Some(input), events, signals, last_error: None })
    }

    /// Queues bytes for the host's standard input. If they cannot be sent, [`SshConnection::next`] reports the end.
    pub(super) fn send(&self, bytes: Arc<[u8]>) {
        if let Some(input) = &self.input {
            let _: Result<(), _> = input.send(bytes);
        }
    }

    /// Waits for a line. Returns `None` once the connection has ended. Fails after a signal or a long silence.
    pub(super) fn next(&mut self) -> LabResult<Option<SshOutput>> {
        loop {
            let is_open = self.input.is_some();
            let event = select! {
                recv(self.events) -> event => event.ok(),
                recv(self.signals) -> _ => None,
                default(if is_open { SILENCE_TIMEOUT } else { EXIT_TIMEOUT }) => None,
            };
            match event {
                _ if is_interrupted() => Err("interrupted")?,
                Some(PipeEvent::Line(output)) => {
                    if let SshOutput::Stderr(line) = &output {
                        self.last_error = Some(line.clone());
                    }
                    return Ok(Some(output));
                }
                Some(PipeEvent::Wrote) => {}
                Some(PipeEvent::StdoutClosed) => self.input = None,
                None if is_open => Err(format!("no response for {} s", SILENCE_TIMEOUT.as_secs()))?,
                None => return Ok(None),
            }
        }
    }

    /// The last line that `ssh` wrote to standard error.
    pub(super) fn last_error(&self) -> Option<&str> {
        self.last_error.as_deref()
    }
}

impl Drop for SshConnection {
    fn drop(&mut self) {
        // At the end of its input, the host removes its temporary files and exits.
        self.input = None;
        let deadline = Instant::now() + EXIT_TIMEOUT;
        while matches!(self.child.try_wait(), Ok(None)) && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(10));
        }
        let _: std::io::Result<_> = self.child.kill().and_then(|()| self.child.wait());
    }
}

/// Options that stop a dead host from delaying the others for minutes, where the `settings` that `ssh -G` printed have
/// none.
fn missing_timeouts(settings: &str) -> Vec<&'static str> {
    let has = |prefix: &str| settings.lines().any(|line| line.starts_with(prefix));
    let mut options = Vec::new();
    // Behind a proxy, this timeout would also run while the user types the proxy's password.
    if has("connecttimeout none") && !has("proxyjump ") && !has("proxycommand ") {
        options.push("-oConnectTimeout=15");
    }
    if has("serveraliveinterval 0") {
        options.push("-oServerAliveInterval=15");
    }
    options
}

/// Returns `None` if the pipe or the connection was closed first.
fn write_inputs(mut pipe: ChildStdin, inputs: &Receiver<Arc<[u8]>>, events: &Sender<PipeEvent>) -> Option<()> {
    for bytes in inputs {
        for chunk in bytes.chunks(CHUNK_BYTES) {
            pipe.write_all(chunk).ok()?;
            events.send(PipeEvent::Wrote).ok()?;
        }
    }
    Some(())
}

/// Reads to the end of the pipe. Returns `None` if the connection was dropped first.
fn read_lines(pipe: impl Read, wrap: fn(String) -> SshOutput, events: &Sender<PipeEvent>) -> Option<()> {
    let mut reader = BufReader::new(pipe);
    loop {
        let mut line = Vec::new();
        if reader.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut line).unwrap_or(0) == 0 {
            return Some(());
        }
        let text = String::from_utf8_lossy(line.trim_ascii_end());
        if !text.is_empty() {
            events.send(PipeEvent::Line(wrap(text.into_owned()))).ok()?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_users_timeouts_stay_and_a_jump_host_has_time_to_ask_for_a_password() {
        assert_eq!(missing_timeouts("serveraliveinterval 0\nconnecttimeout none\n").len(), 2);
        assert!(missing_timeouts("serveraliveinterval 60\nconnecttimeout 90\n").is_empty());
        assert!(missing_timeouts("connecttimeout none\nproxyjump gate\n").is_empty());
    }
}

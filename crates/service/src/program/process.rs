//! The child process of a service program, and the threads that serve its pipes.

use std::io::{self, Read, Write};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, bounded, unbounded};
use mutirao_process::tree::{self, ProcessTree, TreeExit, TreeOptions, spawn_small_thread};
use mutirao_wire::Stream;

use super::lines::{ProgramLine, read_lines};
use super::manifest::ProgramManifest;
use super::python;
use crate::STOP_GRACE;
use crate::output::{OutputTail, log_excerpt};
use crate::shell::{describe_exit, is_terminated};

/// Maximum number of lines that have been read but not processed. Beyond it, the program blocks when it writes to its
/// pipe.
const MAX_UNREAD_LINES: usize = 64;

/// How many bytes of standard error are included in the message about a crash.
const STDERR_TAIL_BYTES: usize = 1024;

/// Longest line of standard error, in bytes.
const MAX_STDERR_LINE: usize = 8 * 1024;

/// A message from the threads of a process.
pub(super) enum ProgramEvent {
    /// The process wrote a line.
    Line(Stream, ProgramLine),
    /// An output was closed.
    Closed(Stream),
    /// The program's main process has ended. Its descendants may still be running.
    FirstEnded,
    /// All processes have ended.
    Ended,
}

/// A running process.
pub(super) struct ProgramProcess {
    pub(super) tree: ProcessTree,
    /// The id of the program's main process.
    pub(super) id: u32,
    end: Receiver<io::Result<TreeExit>>,
    /// Dropped to close the standard input of the process.
    requests: Option<Sender<Vec<u8>>>,
    /// Messages from the threads. Dropping the receiver ends them.
    pub(super) events: Receiver<ProgramEvent>,
    /// Start time.
    pub(super) started: Instant,
    /// Whether the process has answered a request.
    pub(super) has_answered: bool,
    stderr: OutputTail,
    /// The temporary directory that provides the `mutirao` Python module to the program. It is deleted when this struct
    /// is dropped.
    _module: Option<tempfile::TempDir>,
}

impl ProgramProcess {
    /// Starts the program.
    pub(super) fn start(manifest: &ProgramManifest) -> io::Result<ProgramProcess> {
        if manifest.memory.is_some() && !cfg!(target_os = "linux") {
            log::warn!("service {}: memory limits are only supported on Linux", manifest.offer.name);
        }
        let (input, mut stdin) = tree::pipe()?;
        let (stdout, output) = tree::pipe()?;
        let (stderr, errors) = tree::pipe()?;
        let streams = [Some(input.into()), Some(output.into()), Some(errors.into())];
        let options =
            TreeOptions { address_space: manifest.memory, is_detached: true, ..TreeOptions::with_grace(STOP_GRACE) };
        let mut command = manifest.command();
        let module = python::provide(manifest, &mut command);
        let (tree, mut waiter) = ProcessTree::spawn(&command, streams, options)?;
        let Some(id) = waiter.started() else {
            return Err(waiter
                .wait()
                .err()
                .unwrap_or_else(|| io::Error::other("the process that monitors the program was killed")));
        };
        let (sender, events) = bounded(MAX_UNREAD_LINES);
        let (requests, to_write) = unbounded::<Vec<u8>>();
        spawn_small_thread("program-in", move || {
            // A write error means that the process has stopped reading. Its exit is reported separately.
            to_write.iter().try_for_each(|line| stdin.write_all(&line)).unwrap_or_default();
        })?;
        spawn_reader(stdout, Stream::Out, manifest.output, sender.clone())?;
        spawn_reader(stderr, Stream::Err, MAX_STDERR_LINE, sender.clone())?;
        let (exit_sender, end) = bounded(1);
        spawn_small_thread("program-end", move || {
            // Sending fails only if the process handle has been dropped.
            waiter.wait_for_first();
            let _ = sender.send(ProgramEvent::FirstEnded);
            let _ = exit_sender.send(waiter.wait());
            let _ = sender.send(ProgramEvent::Ended);
        })?;
        Ok(ProgramProcess {
            tree,
            id,
            end,
            requests: Some(requests),
            events,
            started: Instant::now(),
            has_answered: false,
            stderr: OutputTail::new(STDERR_TAIL_BYTES),
            _module: module,
        })
    }

    /// Queues a line for the standard input.
    pub(super) fn write(&self, line: Vec<u8>) {
        if let Some(requests) = &self.requests {
            // This fails if the process has stopped reading. Its exit is reported separately.
            let _ = requests.send(line);
        }
    }

    /// The number of lines still queued for standard input.
    pub(super) fn unwritten(&self) -> usize {
        self.requests.as_ref().map_or(0, Sender::len)
    }

    /// Closes the standard input after all queued lines were written.
    pub(super) fn close_input(&mut self) {
        self.requests = None;
    }

    /// Remembers the last lines of standard error.
    pub(super) fn keep_stderr(&mut self, line: &str) {
        self.stderr.push(line.as_bytes());
        self.stderr.push(b"\n");
    }

    /// Kills the remaining processes. Returns a description of how the main process exited, and whether SIGTERM killed
    /// it.
    pub(super) fn end(self) -> (String, bool) {
        drop(self.events);
        drop(self.tree);
        let end = self.end.recv_timeout(Duration::from_secs(1)).ok().and_then(Result::ok);
        let status = end.and_then(|end| end.status);
        let mut text = status.map_or("it was killed, and its exit status is unknown".to_owned(), describe_exit);
        let last = self.stderr.text();
        if !last.trim().is_empty() {
            text += &format!("; stderr ends: {}", log_excerpt(last.trim(), STDERR_TAIL_BYTES));
        }
        (text, status.is_some_and(is_terminated))
    }
}

fn spawn_reader(
    from: impl Read + Send + 'static,
    stream: Stream,
    max: usize,
    sender: Sender<ProgramEvent>,
) -> io::Result<()> {
    spawn_small_thread("program-out", move || {
        read_lines(from, max, |line| sender.send(ProgramEvent::Line(stream, line)).is_ok());
        let _ = sender.send(ProgramEvent::Closed(stream));
    })
    .map(drop)
}

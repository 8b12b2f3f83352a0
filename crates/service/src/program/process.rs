//! A process of a program, with the threads for its pipes.

use std::io::{self, Read, Write};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, bounded, unbounded};
use mutirao_process::tree::{self, End, Rules, Tree, small_thread};
use mutirao_wire::Stream;

use super::lines::{Line, read_lines};
use super::manifest::Manifest;
use super::python;
use crate::STOP_GRACE;
use crate::output::{Tail, head};
use crate::shell::{is_terminated, said};

/// Maximum number of lines that have been read but not processed. Beyond it, the program blocks when it writes to its
/// pipe.
const UNREAD: usize = 64;

/// How many bytes of standard error are included in the message about a crash.
const STDERR_KEPT: usize = 1024;

/// Longest line of standard error, in bytes.
const STDERR_LINE: usize = 8 * 1024;

/// A message from the threads of a process.
pub(super) enum Note {
    /// The process wrote a line.
    Line(Stream, Line),
    /// An output was closed.
    Closed(Stream),
    /// The first process has ended.
    FirstEnded,
    /// All processes have ended.
    Ended,
}

/// A running process.
pub(super) struct Process {
    pub(super) tree: Tree,
    /// The id of the first process.
    pub(super) id: u32,
    end: Receiver<io::Result<End>>,
    /// Dropped to close the standard input of the process.
    requests: Option<Sender<Vec<u8>>>,
    /// Messages from the threads. Dropping the receiver ends them.
    pub(super) notes: Receiver<Note>,
    /// Start time.
    pub(super) started: Instant,
    /// Whether the process has answered a request.
    pub(super) has_answered: bool,
    stderr: Tail,
    /// The directory with the Python module, which is deleted with the process.
    _module: Option<tempfile::TempDir>,
}

impl Process {
    /// Starts the program.
    pub(super) fn start(manifest: &Manifest) -> io::Result<Process> {
        if manifest.memory.is_some() && !cfg!(target_os = "linux") {
            log::warn!("service {}: memory limits are only supported on Linux", manifest.offer.name);
        }
        let (input, mut stdin) = tree::pipe()?;
        let (stdout, output) = tree::pipe()?;
        let (stderr, errors) = tree::pipe()?;
        let streams = [Some(input.into()), Some(output.into()), Some(errors.into())];
        let rules = Rules { address_space: manifest.memory, is_detached: true, ..Rules::with_grace(STOP_GRACE) };
        let mut command = manifest.command();
        let module = python::provide(manifest, &mut command);
        let (tree, mut ending) = Tree::spawn(&command, streams, rules)?;
        let Some(id) = ending.started() else {
            return Err(ending.wait().err().unwrap_or_else(|| io::Error::other("its guard process was killed")));
        };
        let (tell, notes) = bounded(UNREAD);
        let (requests, to_write) = unbounded::<Vec<u8>>();
        small_thread("program-in", move || {
            // A write error means that the process no longer reads. Its end will be reported.
            to_write.iter().try_for_each(|line| stdin.write_all(&line)).unwrap_or_default();
        })?;
        follow(stdout, Stream::Out, manifest.output, tell.clone())?;
        follow(stderr, Stream::Err, STDERR_LINE, tell.clone())?;
        let (tell_end, end) = bounded(1);
        small_thread("program-end", move || {
            // Sending fails only if the process has been given up.
            ending.wait_for_first();
            let _ = tell.send(Note::FirstEnded);
            let _ = tell_end.send(ending.wait());
            let _ = tell.send(Note::Ended);
        })?;
        let stderr = Tail::new(STDERR_KEPT);
        let started = Instant::now();
        Ok(Process {
            tree,
            id,
            end,
            requests: Some(requests),
            notes,
            started,
            has_answered: false,
            stderr,
            _module: module,
        })
    }

    /// Queues a line for the standard input.
    pub(super) fn write(&self, line: Vec<u8>) {
        if let Some(requests) = &self.requests {
            // This fails if the process no longer reads. Its end will be reported.
            let _ = requests.send(line);
        }
    }

    /// How many lines wait for room in the standard input.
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

    /// Kills the remaining processes, and describes how the first one ended. Also returns whether SIGTERM did that.
    pub(super) fn end(self) -> (String, bool) {
        drop(self.notes);
        drop(self.tree);
        let end = self.end.recv_timeout(Duration::from_secs(1)).ok().and_then(Result::ok);
        let status = end.and_then(|end| end.status);
        let mut text = status.map_or("it was killed, and its exit status is unknown".to_owned(), said);
        let last = self.stderr.text();
        if !last.trim().is_empty() {
            text += &format!("; stderr ends: {}", head(last.trim(), STDERR_KEPT));
        }
        (text, status.is_some_and(is_terminated))
    }
}

fn follow(from: impl Read + Send + 'static, stream: Stream, most: usize, tell: Sender<Note>) -> io::Result<()> {
    small_thread("program-out", move || {
        read_lines(from, most, |line| tell.send(Note::Line(stream, line)).is_ok());
        let _ = tell.send(Note::Closed(stream));
    })
    .map(drop)
}

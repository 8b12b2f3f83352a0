//! A process of a program, with the threads for its pipes.

use std::io::{self, Read, Write};
use std::time::Instant;

use crossbeam_channel::{Receiver, Sender, bounded, unbounded};
use mutirao_wire::Stream;

use super::lines::{Line, read_lines};
use super::manifest::Manifest;
use crate::output::{Tail, head};
use crate::shell::said;
use crate::tree::{Tree, small_thread};

/// Maximum number of lines that have been read but not processed. Beyond it, the program blocks when it writes to its pipe.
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
    Ended,
}

/// A running process.
pub(super) struct Process {
    pub(super) tree: Tree,
    /// Dropped to close the standard input of the process.
    requests: Option<Sender<Vec<u8>>>,
    /// Messages from the threads. Dropping the receiver ends them.
    pub(super) notes: Receiver<Note>,
    /// Start time.
    pub(super) started: Instant,
    /// Whether the process has answered a request.
    pub(super) has_answered: bool,
    stderr: Tail,
}

impl Process {
    /// Starts the program.
    pub(super) fn start(manifest: &Manifest) -> io::Result<Process> {
        let mut tree = Tree::spawn(&mut manifest.command())?;
        if let Some(bytes) = manifest.memory
            && let Err(error) = tree.limit_memory(bytes)
        {
            log::warn!("service {}: cannot limit its memory: {error}", manifest.offer.name);
        }
        let (stdin, stdout, stderr) = tree.pipes();
        let (tell, notes) = bounded(UNREAD);
        let (requests, to_write) = unbounded::<Vec<u8>>();
        if let Some(mut stdin) = stdin {
            small_thread("program-in", move || {
                // A write error means that the process no longer reads. Its end will be reported.
                to_write.iter().try_for_each(|line| stdin.write_all(&line)).unwrap_or_default();
            })?;
        }
        if let Some(stdout) = stdout {
            follow(stdout, Stream::Out, manifest.output, tell.clone())?;
        }
        if let Some(stderr) = stderr {
            follow(stderr, Stream::Err, STDERR_LINE, tell.clone())?;
        }
        tree.when_ended(move || drop(tell.send(Note::Ended)))?;
        let stderr = Tail::new(STDERR_KEPT);
        let started = Instant::now();
        Ok(Process { tree, requests: Some(requests), notes, started, has_answered: false, stderr })
    }

    /// Queues a line for the standard input.
    pub(super) fn write(&self, line: Vec<u8>) {
        if let Some(requests) = &self.requests {
            // This fails if the process no longer reads. Its end will be reported.
            let _ = requests.send(line);
        }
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

    /// Kills the remaining processes, and describes how the first one ended.
    pub(super) fn end(self) -> String {
        let status = self.tree.end().map_or("it was killed but has not ended".to_owned(), said);
        let last = self.stderr.text();
        if last.trim().is_empty() {
            status
        } else {
            format!("{status}; stderr ends: {}", head(last.trim(), STDERR_KEPT))
        }
    }
}

fn follow(from: impl Read + Send + 'static, stream: Stream, most: usize, tell: Sender<Note>) -> io::Result<()> {
    small_thread("program-out", move || {
        read_lines(from, most, |line| tell.send(Note::Line(stream, line)).is_ok());
        let _ = tell.send(Note::Closed(stream));
    })
}

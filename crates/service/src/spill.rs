//! Captures one output stream of a command: its tail in memory, and all of it in a spill file if it is longer.

use std::fs::{self, File};
use std::io::{self, Write};
use std::sync::Arc;

use mutirao_wire::Stream;

use super::Workspace;
use super::output::OutputTail;

pub(super) struct CapturedStream {
    pub(super) tail: OutputTail,
    kept: usize,
    bytes: u64,
    stream: Stream,
    /// The workspace for the spill file, or `None` if no file is to be written.
    workspace: Option<Arc<Workspace>>,
    file: Option<File>,
    /// The error that prevented the spill file from being written.
    pub(super) spill_error: Option<io::Error>,
}

impl CapturedStream {
    /// Keeps the last `kept` bytes in memory.
    pub(super) fn new(stream: Stream, kept: usize, workspace: Option<Arc<Workspace>>) -> CapturedStream {
        CapturedStream { tail: OutputTail::new(kept), kept, bytes: 0, stream, workspace, file: None, spill_error: None }
    }

    /// How many bytes are kept in memory.
    pub(super) fn in_memory(&self) -> u32 {
        self.bytes.min(self.kept as u64) as u32
    }

    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.bytes += bytes.len() as u64;
        if self.bytes > self.kept as u64 {
            self.spill(bytes);
        }
        self.tail.push(bytes);
    }

    /// Appends `more` to the spill file, first writing any earlier output that is not in the file yet.
    pub(super) fn spill(&mut self, more: &[u8]) {
        let Some(workspace) = self.workspace.take() else { return };
        match self.write(&workspace, more) {
            Ok(()) => self.workspace = Some(workspace),
            Err(error) => {
                log::warn!("cannot save the {} of a command: {error}", self.stream.as_str());
                self.file = None;
                self.spill_error = Some(error);
                // Delete the partial file, so that it is not mistaken for the complete output.
                let _ = fs::remove_file(workspace.root.join(self.stream.as_str()));
            }
        }
    }

    fn write(&mut self, workspace: &Workspace, more: &[u8]) -> io::Result<()> {
        if self.bytes > workspace.max_bytes {
            let detail =
                format!("the output has more than {} bytes, the master's --max-file-bytes", workspace.max_bytes);
            return Err(io::Error::other(detail));
        }
        match &mut self.file {
            Some(file) => file.write_all(more),
            none => none
                .insert(workspace.create_spill_file(self.stream.as_str())?)
                .write_all(&[&self.tail.last_bytes(self.kept).0, more].concat()),
        }
    }
}

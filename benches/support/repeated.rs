//! A buffer with many copies of a line that is sent or expected repeatedly, so that a hundred requests take one write
//! and a hundred replies take one comparison.

use std::io::{self, Write};

use super::server::write_some;

/// Many consecutive copies of one line.
#[derive(Clone, Debug)]
pub(crate) struct RepeatedLine {
    bytes: Vec<u8>,
    pub(crate) line_len: usize,
}

impl RepeatedLine {
    /// Makes enough copies for any slice of `span` bytes, wherever in the line it starts.
    pub(crate) fn new(line: &[u8], span: usize) -> RepeatedLine {
        RepeatedLine { bytes: line.repeat(span / line.len() + 2), line_len: line.len() }
    }

    /// Returns at most `length` bytes, starting `offset` bytes into the line.
    pub(crate) fn slice(&self, offset: usize, length: usize) -> &[u8] {
        let end = self.bytes.len().min(offset + length);
        &self.bytes[offset..end]
    }
}

/// The copies of a repeated line that have yet to be written.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PendingLines {
    bytes: usize,
    offset: usize,
}

impl PendingLines {
    /// Queues `lines` more copies.
    pub(crate) fn add(&mut self, lines: usize, repeated: &RepeatedLine) {
        self.bytes += lines * repeated.line_len;
    }

    /// Writes until nothing is pending (true) or the socket is full (false).
    pub(crate) fn flush(&mut self, repeated: &RepeatedLine, stream: &mut impl Write) -> io::Result<bool> {
        while self.bytes > 0 {
            let slice = repeated.slice(self.offset, self.bytes);
            let sent = write_some(stream, slice)?;
            self.bytes -= sent;
            self.offset = (self.offset + sent) % repeated.line_len;
            if sent < slice.len() {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

//! A line that is sent or awaited again and again: its bytes are laid out many times over, so that a hundred
//! requests are one write and a hundred replies are one comparison.

use std::io::{self, Write};

use super::server::write_some;

/// The same line many times over.
#[derive(Clone, Debug)]
pub(crate) struct Repeated {
    bytes: Vec<u8>,
    /// Length of the line.
    pub(crate) unit: usize,
}

impl Repeated {
    /// Room for any stretch of `span` bytes, wherever in the line it begins.
    pub(crate) fn new(line: &[u8], span: usize) -> Repeated {
        Repeated { bytes: line.repeat(span / line.len() + 2), unit: line.len() }
    }

    /// At most `length` bytes from `phase` bytes into the line.
    pub(crate) fn stretch(&self, phase: usize, length: usize) -> &[u8] {
        let end = self.bytes.len().min(phase + length);
        &self.bytes[phase..end]
    }
}

/// What is still to be written of a repeated line.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Due {
    bytes: usize,
    phase: usize,
}

impl Due {
    /// `lines` more.
    pub(crate) fn add(&mut self, lines: usize, repeated: &Repeated) {
        self.bytes += lines * repeated.unit;
    }

    /// Writes until nothing is due (true) or the socket is full (false).
    pub(crate) fn flush(&mut self, repeated: &Repeated, stream: &mut impl Write) -> io::Result<bool> {
        while self.bytes > 0 {
            let stretch = repeated.stretch(self.phase, self.bytes);
            let sent = write_some(stream, stretch)?;
            self.bytes -= sent;
            self.phase = (self.phase + sent) % repeated.unit;
            if sent < stretch.len() {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

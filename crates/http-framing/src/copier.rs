//! Copies an HTTP body from one connection to another. Chunks are re-encoded, so the receiver never parses the sender's
//! framing. The proxy also writes every head anew, so it and a backend cannot disagree about where a request ends.

use std::io::Write;

use super::{BodyDecoder, Length, Violation};

/// Copies one body incrementally, buffering only the trailers.
#[derive(Debug)]
pub struct BodyCopier {
    /// `None` if the body is terminated by closing the connection.
    decoder: Option<BodyDecoder>,
    chunked: bool,
    trailers: Vec<u8>,
    done: bool,
}

impl BodyCopier {
    /// Creates a copier. `length` is `None` if the body ends when the connection closes. If `chunked` is set, the copy
    /// uses chunked encoding and can have trailers.
    pub fn new(length: Option<Length>, chunked: bool) -> BodyCopier {
        let done = length == Some(Length::Fixed(0)) && !chunked;
        BodyCopier { decoder: length.map(BodyDecoder::new), chunked, trailers: Vec::new(), done }
    }

    /// Whether the whole body is copied.
    pub fn is_done(&self) -> bool {
        self.done
    }

    /// Moves body bytes from the front of `input` to `out`. `keeps` selects trailers by name.
    ///
    /// # Errors
    /// The chunked encoding is malformed. The copy stays incomplete.
    pub fn copy(
        &mut self,
        input: &mut &[u8],
        out: &mut Vec<u8>,
        keeps: impl Fn(&[u8]) -> bool,
    ) -> Result<(), Violation> {
        let Some(decoder) = &mut self.decoder else {
            write_content(std::mem::take(input), self.chunked, out);
            return Ok(());
        };
        while let Some(content) = decoder.next_with_trailers(input, |byte| self.trailers.push(byte))? {
            write_content(content, self.chunked, out);
        }
        if decoder.is_done() {
            self.finish(out, keeps);
        }
        Ok(())
    }

    /// Handles the end of the input. Returns whether the body is complete.
    pub fn end(&mut self, out: &mut Vec<u8>) -> bool {
        if self.decoder.is_none() {
            self.finish(out, |_| false);
        }
        self.done
    }

    fn finish(&mut self, out: &mut Vec<u8>, keeps: impl Fn(&[u8]) -> bool) {
        if std::mem::replace(&mut self.done, true) || !self.chunked {
            return;
        }
        out.extend_from_slice(b"0\r\n");
        for line in self.trailers.split_inclusive(|byte| *byte == b'\n') {
            if memchr::memchr(b':', line).is_some_and(|colon| keeps(&line[..colon])) {
                out.extend_from_slice(line);
            }
        }
        out.extend_from_slice(b"\r\n");
    }
}

fn write_content(content: &[u8], chunked: bool, out: &mut Vec<u8>) {
    // An empty chunk would end the body.
    if chunked && !content.is_empty() {
        write!(out, "{:x}\r\n", content.len()).expect("writing to memory succeeds");
        out.extend_from_slice(content);
        out.extend_from_slice(b"\r\n");
    } else {
        out.extend_from_slice(content);
    }
}

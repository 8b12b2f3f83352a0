//! Decodes a body as it arrives, in pieces of any size.

use super::{MAX_HEAD_BYTES, Violation, bad, is_token};

/// How the end of a body is found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Length {
    /// It has this many bytes.
    Fixed(u64),
    /// It comes in chunks.
    Chunked,
}

/// Takes the content of one body from its encoding. Chunk extensions and trailers are checked and dropped.
#[derive(Clone, Debug)]
pub struct BodyDecoder {
    state: State,
    /// Bytes that remain of the body or chunk; in a size line, the size so far.
    left: u64,
    /// Bytes of extensions and trailers so far.
    extras: usize,
}

/// What comes next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Content,
    Size { digits: u8 },
    BeforeExtension,
    Extension { quoted: bool },
    Escaped,
    SizeLf,
    Chunk,
    ChunkCr,
    ChunkLf,
    Trailer,
    TrailerName,
    TrailerValue,
    TrailerLf,
    LastLf,
    Done,
}

impl BodyDecoder {
    /// A decoder at the start of a body.
    pub fn new(length: Length) -> BodyDecoder {
        let (state, left) = match length {
            Length::Fixed(0) => (State::Done, 0),
            Length::Fixed(bytes) => (State::Content, bytes),
            Length::Chunked => (State::Size { digits: 0 }, 0),
        };
        BodyDecoder { state, left, extras: 0 }
    }

    /// Whether the body has ended.
    pub fn is_done(&self) -> bool {
        self.state == State::Done
    }

    /// Takes bytes from the front of `input` and returns the next piece of content. `None` if `input` is used up or the
    /// body has ended.
    ///
    /// # Errors
    /// The chunked encoding is malformed, or its extensions and trailers are too long.
    pub fn next<'b>(&mut self, input: &mut &'b [u8]) -> Result<Option<&'b [u8]>, Violation> {
        self.next_with_trailers(input, drop)
    }

    /// Like [`BodyDecoder::next`], and passes each byte of the trailer section to `trailer`.
    pub(super) fn next_with_trailers<'b>(
        &mut self,
        input: &mut &'b [u8],
        mut trailer: impl FnMut(u8),
    ) -> Result<Option<&'b [u8]>, Violation> {
        while let Some((byte, rest)) = input.split_first().filter(|_| !self.is_done()) {
            if let State::Content | State::Chunk = self.state {
                let (content, rest) = input.split_at(input.len().min(self.left.try_into().unwrap_or(usize::MAX)));
                *input = rest;
                self.left -= content.len() as u64;
                if self.left == 0 {
                    self.state = if self.state == State::Chunk { State::ChunkCr } else { State::Done };
                }
                return Ok(Some(content));
            }
            *input = rest;
            if let State::Trailer | State::TrailerName | State::TrailerValue | State::TrailerLf = self.state {
                trailer(*byte);
            }
            self.state = self.after(*byte).ok_or(bad("the chunked encoding of the body is malformed"))?;
            if self.extras > MAX_HEAD_BYTES {
                return Err(Violation { status: 431, detail: "chunk extensions and trailers are longer than 16 KiB" });
            }
        }
        Ok(None)
    }

    /// The state after a byte that is not content. `None` if the byte may not stand here.
    fn after(&mut self, byte: u8) -> Option<State> {
        use State::*;
        let is_text = byte == b'\t' || !byte.is_ascii_control();
        self.extras += usize::from(!matches!(self.state, Size { .. } | SizeLf | ChunkCr | ChunkLf));
        Some(match (self.state, byte) {
            (Size { digits: 1.. } | Extension { quoted: false }, b'\r') => SizeLf,
            (Size { digits: 1.. } | BeforeExtension, b' ' | b'\t') => BeforeExtension,
            (Size { digits: 1.. } | BeforeExtension, b';') => Extension { quoted: false },
            (Size { digits: digits @ ..16 }, _) => {
                self.left = self.left << 4 | u64::from(char::from(byte).to_digit(16)?);
                Size { digits: digits + 1 }
            }
            (Extension { quoted }, b'"') => Extension { quoted: !quoted },
            (Extension { quoted: true }, b'\\') => Escaped,
            (Escaped, _) if is_text => Extension { quoted: true },
            (Extension { .. } | TrailerValue, _) if is_text => self.state,
            (SizeLf, b'\n') if self.left > 0 => Chunk,
            (SizeLf | TrailerLf, b'\n') => Trailer,
            (ChunkCr, b'\r') => ChunkLf,
            (ChunkLf, b'\n') => Size { digits: 0 },
            (Trailer, b'\r') => LastLf,
            (Trailer | TrailerName, _) if is_token(byte) => TrailerName,
            (TrailerName, b':') => TrailerValue,
            (TrailerValue, b'\r') => TrailerLf,
            (LastLf, b'\n') => Done,
            _ => return None,
        })
    }
}

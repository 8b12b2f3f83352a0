//! Decodes a body as it arrives, in pieces of any size.

use super::{MAX_HEAD_BYTES, Violation, bad, is_token};

/// How the end of a body is found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Length {
    /// The body has this many bytes.
    Fixed(u64),
    /// The body uses chunked encoding.
    Chunked,
}

/// Extracts the content of one body from its transfer encoding. Chunk extensions and trailers are checked and dropped.
#[derive(Clone, Debug)]
pub struct BodyDecoder {
    state: DecoderState,
    /// The bytes remaining in the body or chunk. While a size line is parsed, the size read so far.
    left: u64,
    /// Bytes of extensions and trailers so far.
    extras: usize,
}

/// The part of the body that the decoder expects next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DecoderState {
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
            Length::Fixed(0) => (DecoderState::Done, 0),
            Length::Fixed(bytes) => (DecoderState::Content, bytes),
            Length::Chunked => (DecoderState::Size { digits: 0 }, 0),
        };
        BodyDecoder { state, left, extras: 0 }
    }

    /// Whether the body has ended.
    pub fn is_done(&self) -> bool {
        self.state == DecoderState::Done
    }

    /// Consumes bytes from `input`, and returns the next slice of content. Returns `None` once `input` is exhausted or
    /// the body has ended.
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
            if let DecoderState::Content | DecoderState::Chunk = self.state {
                let (content, rest) = input.split_at(input.len().min(self.left.try_into().unwrap_or(usize::MAX)));
                *input = rest;
                self.left -= content.len() as u64;
                if self.left == 0 {
                    self.state =
                        if self.state == DecoderState::Chunk { DecoderState::ChunkCr } else { DecoderState::Done };
                }
                return Ok(Some(content));
            }
            *input = rest;
            if let DecoderState::Trailer
            | DecoderState::TrailerName
            | DecoderState::TrailerValue
            | DecoderState::TrailerLf = self.state
            {
                trailer(*byte);
            }
            self.state = self.next_state(*byte).ok_or(bad("the chunked encoding of the body is malformed"))?;
            if self.extras > MAX_HEAD_BYTES {
                return Err(Violation { status: 431, detail: "chunk extensions and trailers are longer than 16 KiB" });
            }
        }
        Ok(None)
    }

    /// The state after a framing byte. `None` if the byte is not allowed here.
    fn next_state(&mut self, byte: u8) -> Option<DecoderState> {
        use DecoderState::*;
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

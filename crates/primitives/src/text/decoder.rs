//! The decoder for all user-supplied text. It reads no further than necessary, so it also works on pipes.
//!
//! Only a byte order mark selects UTF-16. No encoding is guessed and no character is replaced: invalid UTF-8 is passed
//! through for the caller to handle, because it may be a file name.

use std::io::{self, BufRead, BufReader, Chain, Read, Take};

use encoding_rs_io::{DecodeReaderBytes, DecodeReaderBytesBuilder};

/// Why bytes cannot be decoded. A [`TextDecoder`] wraps it in an `InvalidData` error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotText {
    /// There is a NUL byte, as in nearly all binary formats.
    #[error(
        "there is a NUL byte, so this is not plain text, but perhaps a spreadsheet, a compressed file, UTF-32, or \
         UTF-16 without a byte order mark; save it as text or CSV in UTF-8"
    )]
    Nul,
    /// The text has the byte order mark of UTF-16, but does not go on like that.
    #[error("this begins as UTF-16, but is damaged or mixed with other text; save it as UTF-8")]
    BrokenUtf16,
}

type MarkedSource<R> = Chain<&'static [u8], Take<BufReader<R>>>;

/// A reader that converts text to UTF-8 without a byte order mark, or fails with [`NotText`].
#[derive(Debug)]
pub struct TextDecoder<R> {
    text: DecodeReaderBytes<MarkedSource<R>, Vec<u8>>,
    is_utf16: bool,
}

impl<R: Read> TextDecoder<R> {
    /// Creates a decoder, and waits for the first byte. An error of the source shows at the first read.
    pub fn new(source: R) -> TextDecoder<R> {
        let mut source = BufReader::new(source);
        let first = source.fill_buf().map(|arrived| arrived.first().copied());
        // The library waits for three bytes, which would hold back a first line such as `1` in a pipe. Text that begins
        // with ASCII has no mark, so it can be given that of UTF-8.
        let mark = if matches!(first, Ok(Some(..0x80))) { "\u{feff}" } else { "" };
        // A terminal reports the end of its input only once.
        let source = source.take(if matches!(first, Ok(None)) { 0 } else { u64::MAX });
        let text =
            DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(mark.as_bytes().chain(source));
        TextDecoder { text, is_utf16: matches!(first, Ok(Some(0xfe | 0xff))) }
    }
}

impl<R: Read> Read for TextDecoder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.text.read(buffer)?;
        let text = &buffer[..length];
        if text.contains(&0) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, NotText::Nul));
        }
        // The library replaces what it cannot decode.
        if self.is_utf16 && memchr::memmem::find(text, "\u{fffd}".as_bytes()).is_some() {
            return Err(io::Error::new(io::ErrorKind::InvalidData, NotText::BrokenUtf16));
        }
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A pipe that gives one byte at a time, and fails where a real one would block.
    struct BytewiseReader<'a>(&'a [u8]);

    impl Read for BytewiseReader<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            if self.0.is_empty() { Err(io::ErrorKind::WouldBlock.into()) } else { self.0.read(&mut buffer[..1]) }
        }
    }

    #[test]
    fn a_line_is_given_out_as_soon_as_its_last_byte_has_arrived() {
        let utf16 = Vec::from_iter("\u{feff}a🎉\n".encode_utf16().flat_map(u16::to_le_bytes));
        for (sent, expected) in [(&b"1\n"[..], "1\n"), ("\u{feff}a🎉\n".as_bytes(), "a🎉\n"), (&utf16, "a🎉\n")] {
            let mut line = String::new();
            BufReader::new(TextDecoder::new(BytewiseReader(sent))).read_line(&mut line).unwrap();
            assert_eq!(line, expected);
        }
    }

    #[test]
    fn what_is_not_text_is_refused() {
        for (bytes, expected) in [
            (&b"PK\x03\x04\x14\0"[..], NotText::Nul),
            (b"\x1f\x8b\x08\x08\n\n\n\n\x02\x03a.csv\0", NotText::Nul),
            (b"a\0\n\0", NotText::Nul),
            (b"\xff\xfe\0\0a\0\0\0", NotText::Nul),
            (b"\xff\xfea\0\n\0b", NotText::BrokenUtf16),
        ] {
            let error = io::read_to_string(TextDecoder::new(bytes)).unwrap_err();
            assert_eq!(error.downcast::<NotText>().unwrap(), expected, "{bytes:?}");
        }
    }
}

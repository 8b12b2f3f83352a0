//! The decoder for all user-supplied text. It reads no further than necessary, so it also works on pipes.
//!
//! [`TextDecoder`] produces UTF-8 without a byte order mark, and [`TextLines`] splits it at LF, CRLF or CR. Neither
//! replaces characters or guesses a code page: invalid UTF-8 is passed through for the caller to handle.

use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, Read};

/// The byte order mark of UTF-8.
const BOM: &[u8] = "\u{feff}".as_bytes();

/// Old Windows programs end a file with Ctrl-Z.
const CTRL_Z: u8 = 0x1a;

/// Magic bytes of files that users pass by mistake, each with its error message.
const UNSUPPORTED_FORMATS: [(&[u8], &str); 5] = [
    (b"PK\x03\x04", "this is a spreadsheet such as .xlsx or .ods, or a ZIP archive; save it as CSV or text in UTF-8"),
    (b"\xd0\xcf\x11\xe0", "this is an Excel (.xls) or Word file; save it as CSV or text in UTF-8"),
    (b"\x1f\x8b\x08", "this is compressed with gzip; unpack it first"),
    (b"\xff\xfe\0\0", "this is UTF-32; save the file as UTF-8"),
    (b"\0\0\xfe\xff", "this is UTF-32; save the file as UTF-8"),
];

#[derive(Clone, Copy, Debug)]
enum Encoding {
    /// UTF-8 or an unknown encoding, passed through unchanged.
    Bytes,
    Utf16(fn([u8; 2]) -> u16),
}

/// A reader that converts text to UTF-8 without a byte order mark. Invalid UTF-16 and known binary formats fail with a
/// descriptive `InvalidData` error.
#[derive(Debug)]
pub struct TextDecoder<R> {
    source: R,
    has_file_names: bool,
    /// `None` until enough bytes have arrived to detect the encoding.
    encoding: Option<Encoding>,
    undecoded: Vec<u8>,
    decoded: VecDeque<u8>,
}

impl<R: Read> TextDecoder<R> {
    /// Creates a decoder for ordinary text. UTF-16 without a byte order mark is detected by a line break or by an ASCII
    /// first character.
    pub fn new(source: R) -> TextDecoder<R> {
        TextDecoder { source, has_file_names: false, encoding: None, undecoded: Vec::new(), decoded: VecDeque::new() }
    }

    /// Creates a decoder for a list that may contain file names, which can be mistaken for UTF-16.
    pub fn for_file_names(source: R) -> TextDecoder<R> {
        TextDecoder { has_file_names: true, ..TextDecoder::new(source) }
    }

    /// Detects the encoding from the first bytes, and removes any byte order mark.
    fn detect_encoding(&mut self) -> io::Result<Encoding> {
        let head = self.undecoded.as_slice();
        if let Some((_, reason)) = UNSUPPORTED_FORMATS.iter().find(|(start, _)| head.starts_with(start)) {
            return Err(invalid(*reason));
        }
        let little = Encoding::Utf16(u16::from_le_bytes);
        let big = Encoding::Utf16(u16::from_be_bytes);
        let units = head.as_chunks::<2>().0;
        let (encoding, mark) = match head {
            _ if head.starts_with(BOM) => (Encoding::Bytes, BOM.len()),
            // A line break without any NUL byte rules out UTF-16, whatever the first bytes look like.
            [.., b'\n'] if self.has_file_names && !head.contains(&0) => (Encoding::Bytes, 0),
            [0xff, 0xfe, ..] => (little, 2),
            [0xfe, 0xff, ..] => (big, 2),
            [1..=255, 0, ..] if !self.has_file_names => (little, 0),
            [0, 1..=255, ..] if !self.has_file_names => (big, 0),
            _ if units.contains(b"\n\0") => (little, 0),
            _ if units.contains(b"\0\n") => (big, 0),
            _ => (Encoding::Bytes, 0),
        };
        self.undecoded.drain(..mark);
        Ok(encoding)
    }

    /// Reads once from the source, and decodes all complete characters. Returns whether more input may follow.
    fn advance(&mut self) -> io::Result<bool> {
        let mut chunk = [0; 8192];
        let length = self.source.read(&mut chunk)?;
        self.undecoded.extend_from_slice(&chunk[..length]);
        let is_open = length > 0;
        let encoding = match self.encoding {
            Some(encoding) => encoding,
            None if is_open && (self.undecoded.len() < 2 || self.undecoded == BOM[..2]) => return Ok(true),
            None => self.detect_encoding()?,
        };
        self.encoding = Some(encoding);
        let Encoding::Utf16(unit) = encoding else {
            self.decoded.extend(self.undecoded.drain(..));
            return Ok(is_open);
        };
        let mut units: Vec<u16> = self.undecoded.as_chunks::<2>().0.iter().map(|pair| unit(*pair)).collect();
        // Hold back a trailing high surrogate until its other half arrives.
        units.pop_if(|last| (0xd800..0xdc00).contains(last));
        match String::from_utf16(&units) {
            Ok(text) if is_open || self.undecoded.is_empty() => self.decoded.extend(text.as_bytes()),
            _ => {
                return Err(invalid(
                    "this begins as UTF-16, but is damaged or mixed with other text; save it as UTF-8",
                ));
            }
        }
        self.undecoded.drain(..2 * units.len());
        Ok(is_open)
    }
}

impl<R: Read> Read for TextDecoder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.decoded.is_empty() && self.advance()? {}
        self.decoded.read(buffer)
    }
}

fn invalid(reason: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.into())
}

/// A line of text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TextLine {
    /// The line number, starting at 1.
    pub number: u64,
    /// The content, without the line break.
    pub bytes: Vec<u8>,
    /// The first byte of the line terminator, or `None` at the end of the text.
    pub end: Option<u8>,
}

/// Yields each line as soon as its LF, CRLF or CR arrives. Drops a trailing Ctrl-Z and the byte order marks of
/// concatenated files.
#[derive(Debug)]
pub struct TextLines<R> {
    source: BufReader<TextDecoder<R>>,
    max_bytes: usize,
    count: u64,
    is_after_cr: bool,
    has_ended: bool,
}

impl<R: Read> TextLines<R> {
    /// Creates a reader that fails on lines longer than `max_bytes`.
    pub fn new(text: TextDecoder<R>, max_bytes: usize) -> TextLines<R> {
        TextLines { source: BufReader::new(text), max_bytes, count: 0, is_after_cr: false, has_ended: false }
    }

    fn read(&mut self) -> io::Result<TextLine> {
        self.count += 1;
        let mut line = TextLine { number: self.count, bytes: Vec::new(), end: None };
        while line.end.is_none() {
            let arrived = match self.source.fill_buf() {
                Ok([]) => break,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                arrived => arrived?,
            };
            if std::mem::take(&mut self.is_after_cr) && arrived[0] == b'\n' {
                self.source.consume(1);
                continue;
            }
            let length = memchr::memchr2(b'\n', b'\r', arrived).unwrap_or(arrived.len());
            line.bytes.extend_from_slice(&arrived[..length]);
            line.end = arrived.get(length).copied();
            self.source.consume(length + usize::from(line.end.is_some()));
            if line.bytes.len() > self.max_bytes {
                return Err(invalid(format!("line {} is longer than {} bytes", line.number, self.max_bytes)));
            }
        }
        self.is_after_cr = line.end == Some(b'\r');
        if line.bytes.starts_with(BOM) {
            line.bytes.drain(..BOM.len());
        }
        if line.end.is_none() || line.bytes == [CTRL_Z] {
            line.bytes.pop_if(|last| *last == CTRL_Z);
        }
        Ok(line)
    }
}

impl<R: Read> Iterator for TextLines<R> {
    type Item = io::Result<TextLine>;

    fn next(&mut self) -> Option<io::Result<TextLine>> {
        if self.has_ended {
            return None;
        }
        let line = self.read();
        self.has_ended = !line.as_ref().is_ok_and(|line| line.end.is_some());
        Some(line).filter(|line| !line.as_ref().is_ok_and(|line| line.end.is_none() && line.bytes.is_empty()))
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

    fn lines(bytes: &[u8]) -> Result<Vec<Vec<u8>>, String> {
        let lines = TextLines::new(TextDecoder::for_file_names(bytes), 20);
        lines.map(|line| line.map(|line| line.bytes).map_err(|error| error.to_string())).collect()
    }

    #[test]
    fn a_line_is_given_out_as_soon_as_its_last_byte_has_arrived() {
        let text = "\u{feff}a🎉\r\nb\r";
        for saved in [text.as_bytes().to_vec(), text.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
            let lines = TextLines::new(TextDecoder::for_file_names(BytewiseReader(&saved)), 20).take(2);
            let lines: Vec<_> = lines.map(Result::unwrap).map(|line| (line.number, line.bytes)).collect();
            assert_eq!(lines, [(1, "a🎉".into()), (2, "b".into())]);
        }
    }

    #[test]
    fn the_line_breaks_and_marks_of_all_systems_give_the_same_lines() {
        let unmarked: Vec<u8> = "é\r\n\r\nb".encode_utf16().flat_map(u16::to_be_bytes).collect();
        let texts = ["é\n\nb", "é\r\rb\r", "é\r\n\r\nb\r\n\x1a", "\u{feff}é\n\r\n\u{feff}b\x1a"];
        for saved in texts.map(str::as_bytes).into_iter().chain([unmarked.as_slice()]) {
            assert_eq!(lines(saved).unwrap(), ["é", "", "b"].map(str::as_bytes), "{saved:?}");
        }
    }

    #[test]
    fn names_that_look_like_utf16_stay_as_they_are() {
        assert_eq!(lines(b"\xff\xfe.txt\n").unwrap(), [b"\xff\xfe.txt"]);
        assert_eq!(lines(b"a\0b\0").unwrap(), [b"a\0b\0"]);
    }

    #[test]
    fn non_text_files_are_identified_in_the_error() {
        assert!(lines(b"PK\x03\x04\x14\0").unwrap_err().contains(".xlsx"));
        assert!(lines(b"\xff\xfea\0\n\0b").unwrap_err().contains("UTF-16"));
        assert_eq!(lines(&[b'a'; 21]).unwrap_err(), "line 1 is longer than 20 bytes");
    }
}

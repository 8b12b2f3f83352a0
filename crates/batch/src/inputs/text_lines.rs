//! Splits a list or a table into lines at LF, CRLF or CR, and yields each as soon as its line break arrives.

use std::io::{self, BufRead, BufReader, Read};

use mutirao_wire::MAX_JSON_BYTES;
use mutirao_wire::text::TextDecoder;

/// The byte order mark of UTF-8.
pub(super) const BOM: &[u8] = "\u{feff}".as_bytes();

/// Old Windows programs end a file with Ctrl-Z.
const CTRL_Z: u8 = 0x1a;

#[derive(Debug)]
pub(super) struct TextLine {
    /// The line number, starting at 1.
    pub(super) number: u64,
    /// The content, without the line break.
    pub(super) bytes: Vec<u8>,
}

/// The decoded lines, without a trailing Ctrl-Z and the byte order marks of concatenated files. An error is the last
/// item.
#[derive(Debug)]
pub(super) struct TextLines<R> {
    source: BufReader<TextDecoder<R>>,
    count: u64,
    is_after_cr: bool,
    has_ended: bool,
}

impl<R: Read> TextLines<R> {
    /// Creates a reader, and waits for the first byte.
    pub(super) fn new(source: R) -> TextLines<R> {
        TextLines { source: BufReader::new(TextDecoder::new(source)), count: 0, is_after_cr: false, has_ended: false }
    }

    fn read(&mut self) -> io::Result<Option<TextLine>> {
        self.count += 1;
        let mut bytes = Vec::new();
        let mut end = None;
        while end.is_none() {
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
            bytes.extend_from_slice(&arrived[..length]);
            end = arrived.get(length).copied();
            self.source.consume(length + usize::from(end.is_some()));
            if bytes.len() > MAX_JSON_BYTES {
                let reason = format!("line {} is longer than {MAX_JSON_BYTES} bytes", self.count);
                return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
            }
        }
        self.is_after_cr = end == Some(b'\r');
        self.has_ended = end.is_none();
        if bytes.starts_with(BOM) {
            bytes.drain(..BOM.len());
        }
        if self.has_ended || bytes == [CTRL_Z] {
            bytes.pop_if(|last| *last == CTRL_Z);
        }
        Ok(if self.has_ended && bytes.is_empty() { None } else { Some(TextLine { number: self.count, bytes }) })
    }
}

impl<R: Read> Iterator for TextLines<R> {
    type Item = io::Result<TextLine>;

    fn next(&mut self) -> Option<io::Result<TextLine>> {
        if self.has_ended {
            return None;
        }
        self.read().inspect_err(|_| self.has_ended = true).transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A pipe that fails where a real one would block.
    struct Blocked;

    impl Read for Blocked {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Err(io::ErrorKind::WouldBlock.into())
        }
    }

    #[test]
    fn a_line_does_not_wait_for_the_next() {
        for sent in ["1\n", "1\r", "\u{feff}1\r\n"] {
            let line = TextLines::new(sent.as_bytes().chain(Blocked)).next().unwrap().unwrap();
            assert_eq!((line.number, line.bytes), (1, "1".into()), "{sent:?}");
        }
    }

    #[test]
    fn the_line_breaks_and_marks_of_all_systems_give_the_same_lines() {
        let utf16 = Vec::from_iter("\u{feff}é\r\n\r\nb".encode_utf16().flat_map(u16::to_be_bytes));
        let texts = ["é\n\nb", "é\r\rb\r", "é\r\n\r\nb\r\n\x1a", "\u{feff}é\n\r\n\u{feff}b\x1a"];
        for saved in texts.map(str::as_bytes).into_iter().chain([utf16.as_slice()]) {
            let lines = Vec::from_iter(TextLines::new(saved).map(|line| line.unwrap().bytes));
            assert_eq!(lines, ["é", "", "b"].map(str::as_bytes), "{saved:?}");
        }
    }
}

//! Cuts what an instance prints into lines.

use std::io;
use std::time::Duration;

use super::os::Pipe;

/// Longer lines are split.
const LINE_BYTES: usize = 2000;

/// The most lines that are passed together, so that the event loop soon gets to its other work.
const LINES_AT_ONCE: usize = 256;

/// A line without an end is passed when nothing has followed it for this time.
const UNENDED: Duration = Duration::from_secs(1);

/// Passes on the lines of a pipe until it is closed. Those that arrive together are passed together.
pub(crate) fn pass_lines(mut output: Pipe, tell: impl Fn(Vec<String>)) {
    let mut buffer = [0; Pipe::BYTES];
    let mut line = Line::default();
    loop {
        if !line.bytes.is_empty() && output.stays_silent(UNENDED) {
            tell(vec![line.cut()]);
        }
        let count = match output.read(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(_) | Ok(0) => break,
            Ok(count) => count,
        };
        let mut lines = buffer[..count].iter().filter_map(|byte| line.add(*byte)).peekable();
        while lines.peek().is_some() {
            tell(lines.by_ref().take(LINES_AT_ONCE).collect());
        }
    }
    if !line.bytes.is_empty() {
        tell(vec![line.cut()]);
    }
}

#[derive(Default)]
struct Line {
    bytes: Vec<u8>,
    /// Its beginning has been passed on, so its end alone is no further line.
    is_rest: bool,
}

impl Line {
    /// Adds a byte, and returns the line that is complete with or before it.
    fn add(&mut self, byte: u8) -> Option<String> {
        if byte == b'\n' {
            let was_cut = self.is_rest;
            let text = self.cut();
            self.is_rest = false;
            return Some(text).filter(|text| !was_cut || !text.is_empty());
        }
        // The further bytes of a character stay with its first.
        let limit = if byte & 0xc0 == 0x80 { LINE_BYTES + 3 } else { LINE_BYTES };
        let full = (self.bytes.len() >= limit).then(|| self.cut());
        self.bytes.push(byte);
        full
    }

    fn cut(&mut self) -> String {
        let text = String::from_utf8_lossy(&self.bytes).trim_end_matches('\r').to_owned();
        self.bytes.clear();
        self.is_rest = true;
        text
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn lines_without_an_end_are_passed_and_long_ones_are_split_between_characters() {
        let (output, mut program) = io::pipe().unwrap();
        let (sender, told) = crossbeam_channel::unbounded();
        std::thread::spawn(move || pass_lines(Pipe::new(output).unwrap(), |lines| sender.send(lines).unwrap()));
        let mut told = told.iter().flatten();
        write!(program, "one\r\n\nwaiting").unwrap();
        assert_eq!(Vec::from_iter(told.by_ref().take(3)), ["one", "", "waiting"]);
        let long = "x".repeat(LINE_BYTES - 1) + "é";
        write!(program, "\n{long}rest\n{long}\nlast").unwrap();
        drop(program);
        assert_eq!(Vec::from_iter(told), [long.as_str(), "rest", &long, "last"]);
    }
}

//! Splits the output of an app instance into lines.

use std::io;
use std::time::Duration;

use super::os::Pipe;

/// Longer lines are split.
const LINE_BYTES: usize = 2000;

/// The maximum number of lines forwarded in one batch, so that the event loop is not held up.
const MAX_BATCH_LINES: usize = 256;

/// An unterminated line is forwarded after this much silence.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Forwards lines from a pipe until it is closed, batching those that arrive together.
pub(crate) fn forward_lines(mut output: Pipe, notify: impl Fn(Vec<String>)) {
    let mut buffer = [0; Pipe::BYTES];
    let mut line = OutputLineBuffer::default();
    loop {
        if !line.bytes.is_empty() && output.stays_silent(FLUSH_TIMEOUT) {
            notify(vec![line.take_line()]);
        }
        let count = match output.read(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(_) | Ok(0) => break,
            Ok(count) => count,
        };
        let mut lines = buffer[..count].iter().filter_map(|byte| line.add(*byte)).peekable();
        while lines.peek().is_some() {
            notify(lines.by_ref().take(MAX_BATCH_LINES).collect());
        }
    }
    if !line.bytes.is_empty() {
        notify(vec![line.take_line()]);
    }
}

#[derive(Default)]
struct OutputLineBuffer {
    bytes: Vec<u8>,
    /// Whether the start of this line was already forwarded, so that a lone newline does not produce an empty line.
    is_continuation: bool,
}

impl OutputLineBuffer {
    /// Adds a byte, and returns a line if this completes one or the buffer was full.
    fn add(&mut self, byte: u8) -> Option<String> {
        if byte == b'\n' {
            let was_cut = self.is_continuation;
            let text = self.take_line();
            self.is_continuation = false;
            return Some(text).filter(|text| !was_cut || !text.is_empty());
        }
        // Do not split inside a UTF-8 character.
        let limit = if byte & 0xc0 == 0x80 { LINE_BYTES + 3 } else { LINE_BYTES };
        let full = (self.bytes.len() >= limit).then(|| self.take_line());
        self.bytes.push(byte);
        full
    }

    fn take_line(&mut self) -> String {
        let text = String::from_utf8_lossy(&self.bytes).trim_end_matches('\r').to_owned();
        self.bytes.clear();
        self.is_continuation = true;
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
        let (sender, received) = crossbeam_channel::unbounded();
        std::thread::spawn(move || forward_lines(Pipe::new(output).unwrap(), |lines| sender.send(lines).unwrap()));
        let mut received = received.iter().flatten();
        write!(program, "one\r\n\nwaiting").unwrap();
        assert_eq!(Vec::from_iter(received.by_ref().take(3)), ["one", "", "waiting"]);
        let long = "x".repeat(LINE_BYTES - 1) + "é";
        write!(program, "\n{long}rest\n{long}\nlast").unwrap();
        drop(program);
        assert_eq!(Vec::from_iter(received), [long.as_str(), "rest", &long, "last"]);
    }
}

//! The latest lines of output, in a bounded amount of memory.

use std::collections::VecDeque;

use mutirao_wire::fleet::{LogLine, Stored};
use mutirao_wire::literal;

/// The bytes of JSON that a log keeps, and that one message carries.
const KEPT: usize = 256 << 10;
const BATCH: usize = 24 << 10;

/// Lines with positions from 1.
#[derive(Debug, Default)]
pub(super) struct Log {
    /// Each line with its size.
    lines: VecDeque<(LogLine, usize)>,
    bytes: usize,
    /// The position of the newest line.
    pub(super) last: u64,
}

impl Log {
    pub(super) fn push(&mut self, line: LogLine) {
        let size = line.to_json().as_str().len() + 1;
        self.last += 1;
        // Only a foreign worker sends such a line. It would block all later ones.
        let line =
            if size > BATCH { literal!(LogLine { text: "[a line is too long]".to_owned(), ..line }) } else { line };
        self.bytes += size.min(BATCH);
        self.lines.push_back((line, size.min(BATCH)));
        while self.bytes > KEPT {
            self.bytes -= self.lines.pop_front().map_or(0, |(_, size)| size);
        }
    }

    /// Forgets all lines. Their positions are not used again.
    pub(super) fn clear(&mut self) {
        *self = Log { last: self.last, ..Log::default() };
    }

    /// The next lines after a position that fit into a message, and the position of the last one.
    pub(super) fn after(&self, position: u64) -> (Vec<LogLine>, u64) {
        let dropped = self.last - self.lines.len() as u64;
        let (position, mut room) = (position.clamp(dropped, self.last), BATCH);
        let fits = |(_, size): &&(LogLine, usize)| room.checked_sub(*size).map(|rest| room = rest).is_some();
        let next = self.lines.range((position - dropped) as usize..).take_while(fits);
        let lines: Vec<LogLine> = next.map(|(line, _)| line.clone()).collect();
        let through = position + lines.len() as u64;
        (lines, through)
    }
}

#[cfg(test)]
mod tests {
    use mutirao_wire::ServiceName;

    use super::*;

    #[test]
    fn the_newest_lines_are_kept_and_read_once_each() {
        let mut log = Log::default();
        for seq in 1..=10_000 {
            log.push(literal!(LogLine { name: ServiceName::run(), index: 0, session: 1, seq, text: "x".repeat(100) }));
        }
        let (mut seen, mut position) = (Vec::new(), 0);
        while position < log.last {
            let (lines, through) = log.after(position);
            seen.extend(lines.iter().map(|line| line.seq));
            position = through;
        }
        assert!((1000..KEPT / 100).contains(&seen.len()));
        assert_eq!(seen, Vec::from_iter(seen[0]..=10_000));
        assert_eq!(log.after(u64::MAX), (Vec::new(), 10_000));
    }
}

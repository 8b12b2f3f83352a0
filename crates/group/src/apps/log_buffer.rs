//! A size-limited buffer of the most recent output lines of app instances.
//!
//! A *session* is one start of a worker process. A line's *position* numbers it across all streams of the buffer.
//!
//! The lines of one instance index on one worker form a *stream*, and `NTH` numbers them. A reader can therefore tell
//! how many are missing, wherever they were dropped. The oldest lines are dropped first, but half of the space is
//! divided evenly among the streams, so a noisy one cannot push out a quiet one.

use std::collections::{BTreeMap, VecDeque};

use mutirao_wire::AppName;
use mutirao_wire::apps::LogLine;

/// Maximum total size of the log lines in one worker report. The rest of the message is reserved for instance states.
pub(super) const BATCH_BYTES: usize = 24 << 10;

/// The encoded size of a log line, excluding its app name and text.
const LINE_OVERHEAD: usize = 100;

/// Maximum number of streams of a log. Beyond that, the one that has been silent longest is dropped.
const MAX_STREAMS: usize = 256;

/// A buffer of output lines, whose positions start at 1.
#[derive(Debug, Default)]
pub(super) struct AppLogBuffer {
    /// The streams by app, session and index. No stream is empty.
    streams: BTreeMap<(AppName, u64, u32), InstanceLog>,
    bytes: usize,
    /// The position of the newest line.
    pub(super) last: u64,
}

#[derive(Debug, Default)]
struct InstanceLog {
    lines: VecDeque<BufferedLine>,
    bytes: usize,
}

#[derive(Debug)]
struct BufferedLine {
    position: u64,
    size: usize,
    line: LogLine,
}

/// A close upper bound on a line's size as JSON.
pub(super) fn size_of(line: &LogLine) -> usize {
    let escaped = line.text.bytes().filter(|byte| matches!(byte, ..b' ' | b'"' | b'\\'));
    let escapes: usize = escaped.map(|byte| if byte < b' ' { 5 } else { 1 }).sum();
    LINE_OVERHEAD + line.name.as_str().len() + line.text.len() + escapes
}

impl AppLogBuffer {
    /// Appends a line. If it has no sequence number (`NTH`), it gets the next one of its instance's stream, after
    /// skipping `missed` numbers for lost lines.
    pub(super) fn push(&mut self, mut line: LogLine, missed: u64) {
        // An oversized line would block all later ones. Only a third-party worker can send one.
        if size_of(&line) > BATCH_BYTES {
            line = LogLine { text: "[a line is too long]".to_owned(), ..line };
        }
        let stream = self.streams.entry((line.name.clone(), line.session, line.index)).or_default();
        if line.nth == 0 {
            line.nth =
                stream.lines.back().map_or(0, |buffered| buffered.line.nth).saturating_add(missed).saturating_add(1);
        }
        let size = size_of(&line);
        self.last += 1;
        self.bytes += size;
        stream.bytes += size;
        stream.lines.push_back(BufferedLine { position: self.last, size, line });
    }

    /// Drops lines until the rest fit into `max_bytes`.
    pub(super) fn trim(&mut self, max_bytes: usize) {
        while self.streams.len() > MAX_STREAMS {
            let ends = self.streams.values().filter_map(|stream| stream.lines.back());
            let oldest = ends.map(|buffered| buffered.position).min();
            self.streams.retain(|_, stream| stream.lines.back().map(|buffered| buffered.position) != oldest);
            self.bytes = self.streams.values().map(|stream| stream.bytes).sum();
        }
        while self.bytes > max_bytes {
            let share = max_bytes / 2 / self.streams.len().max(1);
            // Avoid dropping a stream's only line, because its number shows how many lines were lost.
            let rank = |it: &&mut InstanceLog| (it.bytes <= share || it.lines.len() == 1, it.lines[0].position);
            let Some(stream) = self.streams.values_mut().min_by_key(rank) else { return };
            let size = stream.lines.pop_front().map_or(0, |buffered| buffered.size);
            stream.bytes -= size;
            self.bytes -= size;
            if stream.lines.is_empty() {
                self.streams.retain(|_, stream| !stream.lines.is_empty());
            }
        }
    }

    /// The lines after `position` that fit into `max_bytes`, and the position of the last one. `max_bytes` is at least
    /// [`BATCH_BYTES`].
    pub(super) fn after(&self, position: u64, mut max_bytes: usize) -> (Vec<LogLine>, u64) {
        let mut next: Vec<&BufferedLine> = Vec::new();
        for InstanceLog { lines, .. } in self.streams.values() {
            next.extend(
                lines
                    .range(lines.partition_point(|buffered| buffered.position <= position)..)
                    .take(max_bytes / LINE_OVERHEAD + 1),
            );
        }
        next.sort_by_key(|buffered| buffered.position);
        let fitting = next
            .iter()
            .take_while(|buffered| max_bytes.checked_sub(buffered.size).map(|rest| max_bytes = rest).is_some());
        let count = fitting.count();
        let through = next[..count].last().map_or(self.last, |buffered| buffered.position);
        (next[..count].iter().map(|buffered| buffered.line.clone()).collect(), through)
    }
}

#[cfg(test)]
mod tests {
    use mutirao_wire::apps::JsonRecord;

    use super::*;

    const MAX_BYTES: usize = 256 << 10;

    fn print(log: &mut AppLogBuffer, index: u32, text: &str) {
        let seq = log.last + 1;
        log.push(LogLine { name: AppName::run(), index, session: 1, seq, nth: 0, text: text.into() }, 0);
        log.trim(MAX_BYTES);
    }

    fn read(log: &AppLogBuffer) -> Vec<LogLine> {
        let mut seen = Vec::new();
        let mut position = 0;
        while position < log.last {
            let (lines, through) = log.after(position, BATCH_BYTES);
            assert!(lines.iter().map(|line| line.to_json().as_str().len() + 1).sum::<usize>() <= BATCH_BYTES);
            seen.extend(lines);
            position = through;
        }
        seen
    }

    #[test]
    fn a_noisy_instance_loses_its_oldest_lines_and_a_quiet_one_none() {
        let mut log = AppLogBuffer::default();
        for count in 0..10_000 {
            print(&mut log, 0, &"\"\u{1}x".repeat(count % 30));
            if count % 100 == 0 {
                print(&mut log, 1, "quiet");
            }
        }
        let seen = read(&log);
        let numbers = |index| Vec::from_iter(seen.iter().filter(|line| line.index == index).map(|line| line.nth));
        assert!(seen.is_sorted_by_key(|line| line.seq));
        assert!((1000..MAX_BYTES / LINE_OVERHEAD).contains(&seen.len()));
        assert_eq!(numbers(0), Vec::from_iter(numbers(0)[0]..=10_000));
        assert_eq!(numbers(1), Vec::from_iter(1..=100));
        assert_eq!(log.after(u64::MAX, BATCH_BYTES), (Vec::new(), 10_100));
    }

    #[test]
    fn many_streams_and_long_lines_stay_within_the_limits() {
        for length in [1, BATCH_BYTES - 2 * LINE_OVERHEAD, 2 * BATCH_BYTES] {
            let mut log = AppLogBuffer::default();
            (0..300).for_each(|index| print(&mut log, index, &"x".repeat(length)));
            assert!(log.streams.len() <= MAX_STREAMS && log.bytes <= MAX_BYTES);
            assert_eq!(read(&log).last().unwrap().index, 299);
        }
    }
}

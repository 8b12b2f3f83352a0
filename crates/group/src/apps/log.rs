//! The latest lines of output, in a bounded amount of memory.
//!
//! The lines of one index on one worker form a *stream*, and `NTH` counts them. A reader can therefore tell how many
//! are missing, wherever they were dropped. The oldest lines are dropped first, but half of the room is divided evenly
//! among the streams, so a loud one cannot push out a quiet one.

use std::collections::VecDeque;

use mutirao_sorted::{Order, SortedMap};
use mutirao_wire::apps::LogLine;
use mutirao_wire::{AppName, literal};

/// The bytes of lines in the report of a worker. The rest of the message is for its instances.
pub(super) const BATCH: usize = 24 << 10;

/// The bytes that a line takes in a message besides its name and its text.
const FRAME: usize = 100;

/// The most streams of a log. Beyond that, the one that has been silent longest is dropped.
const STREAMS: usize = 256;

/// Lines with positions from 1.
#[derive(Debug, Default)]
pub(super) struct Log {
    /// By app, session and index. None is empty.
    streams: SortedMap<(AppName, u64, u32), Stream>,
    bytes: usize,
    /// The position of the newest line.
    pub(super) last: u64,
}

#[derive(Debug, Default)]
struct Stream {
    lines: VecDeque<Kept>,
    bytes: usize,
}

#[derive(Debug)]
struct Kept {
    position: u64,
    size: usize,
    line: LogLine,
}

/// The bytes of a line as JSON, or a few more.
pub(super) fn size_of(line: &LogLine) -> usize {
    let escaped = line.text.bytes().filter(|byte| matches!(byte, ..b' ' | b'"' | b'\\'));
    let escapes: usize = escaped.map(|byte| if byte < b' ' { 5 } else { 1 }).sum();
    FRAME + line.name.as_str().len() + line.text.len() + escapes
}

impl Log {
    /// Adds a line. If it has no `NTH`, it gets the next one after `missed` lines that did not arrive.
    pub(super) fn push(&mut self, mut line: LogLine, missed: u64) {
        // Only a foreign worker sends such a line. It would block all later ones.
        if size_of(&line) > BATCH {
            line = literal!(LogLine { text: "[a line is too long]".to_owned(), ..line });
        }
        let stream = self.streams.entry((line.name.clone(), line.session, line.index)).or_default();
        if line.nth == 0 {
            line.nth = stream.lines.back().map_or(0, |kept| kept.line.nth).saturating_add(missed).saturating_add(1);
        }
        let size = size_of(&line);
        self.last += 1;
        self.bytes += size;
        stream.bytes += size;
        stream.lines.push_back(Kept { position: self.last, size, line });
    }

    /// Drops lines until the rest fits into `room` bytes.
    pub(super) fn trim(&mut self, room: usize) {
        while self.streams.len() > STREAMS {
            let ends = self.streams.values().filter_map(|stream| stream.lines.back());
            let oldest = ends.map(|kept| kept.position).min();
            self.streams.retain(|_, stream| stream.lines.back().map(|kept| kept.position) != oldest);
            self.bytes = self.streams.values().map(|stream| stream.bytes).sum();
        }
        while self.bytes > room {
            let share = room / 2 / self.streams.len().max(1);
            // The last line of a stream tells how many came before it.
            let rank = |it: &&mut Stream| (it.bytes <= share || it.lines.len() == 1, it.lines[0].position);
            let Some(stream) = self.streams.values_mut().min_by_key(rank) else { return };
            let size = stream.lines.pop_front().map_or(0, |kept| kept.size);
            stream.bytes -= size;
            self.bytes -= size;
            if stream.lines.is_empty() {
                self.streams.retain(|_, stream| !stream.lines.is_empty());
            }
        }
    }

    /// The next lines after a position that fit into `room` bytes, and the position of the last one. `room` is at least
    /// [`BATCH`].
    pub(super) fn after(&self, position: u64, mut room: usize) -> (Vec<LogLine>, u64) {
        let mut next: Vec<&Kept> = Vec::new();
        for Stream { lines, .. } in self.streams.values() {
            next.extend(lines.range(lines.partition_point(|kept| kept.position <= position)..).take(room / FRAME + 1));
        }
        next.order_by_key(|kept| kept.position);
        let fitting = next.iter().take_while(|kept| room.checked_sub(kept.size).map(|rest| room = rest).is_some());
        let count = fitting.count();
        let through = next[..count].last().map_or(self.last, |kept| kept.position);
        (next[..count].iter().map(|kept| kept.line.clone()).collect(), through)
    }
}

#[cfg(test)]
mod tests {
    use mutirao_wire::apps::Stored;

    use super::*;

    const ROOM: usize = 256 << 10;

    fn print(log: &mut Log, index: u32, text: &str) {
        let seq = log.last + 1;
        log.push(literal!(LogLine { name: AppName::run(), index, session: 1, seq, nth: 0, text: text.into() }), 0);
        log.trim(ROOM);
    }

    fn read(log: &Log) -> Vec<LogLine> {
        let mut seen = Vec::new();
        let mut position = 0;
        while position < log.last {
            let (lines, through) = log.after(position, BATCH);
            assert!(lines.iter().map(|line| line.to_json().as_str().len() + 1).sum::<usize>() <= BATCH);
            seen.extend(lines);
            position = through;
        }
        seen
    }

    #[test]
    fn a_loud_instance_loses_its_oldest_lines_and_a_quiet_one_none() {
        let mut log = Log::default();
        for count in 0..10_000 {
            print(&mut log, 0, &"\"\u{1}x".repeat(count % 30));
            if count % 100 == 0 {
                print(&mut log, 1, "quiet");
            }
        }
        let seen = read(&log);
        let numbers = |index| Vec::from_iter(seen.iter().filter(|line| line.index == index).map(|line| line.nth));
        assert!(seen.is_sorted_by_key(|line| line.seq));
        assert!((1000..ROOM / FRAME).contains(&seen.len()));
        assert_eq!(numbers(0), Vec::from_iter(numbers(0)[0]..=10_000));
        assert_eq!(numbers(1), Vec::from_iter(1..=100));
        assert_eq!(log.after(u64::MAX, BATCH), (Vec::new(), 10_100));
    }

    #[test]
    fn many_streams_and_long_lines_stay_within_the_limits() {
        for length in [1, BATCH - 2 * FRAME, 2 * BATCH] {
            let mut log = Log::default();
            (0..300).for_each(|index| print(&mut log, index, &"x".repeat(length)));
            assert!(log.streams.len() <= STREAMS && log.bytes <= ROOM);
            assert_eq!(read(&log).last().unwrap().index, 299);
        }
    }
}

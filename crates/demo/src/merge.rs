//! Merges the log messages of several nodes in time order. Messages from different nodes may arrive out of order, so
//! each is buffered briefly.

use std::collections::BTreeMap;

/// How long each message is buffered. Unless the machine is very busy, all earlier messages arrive within this time.
pub(super) const WINDOW_MS: u64 = 120;

/// Holds items briefly so that they can be emitted in time order. Times are in milliseconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ReorderBuffer<T> {
    waiting: BTreeMap<(u64, usize, u64), T>,
    /// The next sequence number, which keeps items with equal time and rank in arrival order.
    next_sequence: u64,
}

impl<T> Default for ReorderBuffer<T> {
    fn default() -> ReorderBuffer<T> {
        ReorderBuffer { waiting: BTreeMap::new(), next_sequence: 0 }
    }
}

impl<T> ReorderBuffer<T> {
    /// Adds an item. If times are equal, items with a lower rank come first.
    pub(super) fn push(&mut self, at: u64, rank: usize, item: T) {
        self.waiting.insert((at, rank, self.next_sequence), item);
        self.next_sequence += 1;
    }

    /// Removes the next item whose delay has elapsed.
    pub(super) fn pop_due(&mut self, now: u64) -> Option<(u64, T)> {
        let ((at, ..), _) = self.waiting.first_key_value()?;
        if *at + WINDOW_MS <= now { self.pop_any() } else { None }
    }

    /// Removes the next item without waiting for its delay. Use it once no more items can arrive.
    pub(super) fn pop_any(&mut self) -> Option<(u64, T)> {
        self.waiting.pop_first().map(|((at, ..), item)| (at, item))
    }
}

/// A parsed log line of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NodeLogLine {
    /// Milliseconds since 1970; `None` for lines without a time, such as those of a panic.
    pub(super) at: Option<u64>,
    /// Level such as `INFO` or `WARN`; empty if there is none.
    pub(super) level: String,
    pub(super) text: String,
}

impl NodeLogLine {
    /// Parses a line such as `2026-11-21T23:55:09.839Z INFO  [93d0b36c] text`.
    pub(super) fn parse(line: &str) -> NodeLogLine {
        let plain = || NodeLogLine { at: None, level: String::new(), text: line.to_owned() };
        let Some((stamp, rest)) = line.split_once(' ') else { return plain() };
        let Some(at) = parse_timestamp(stamp) else { return plain() };
        let (level, text) = rest.trim_start().split_once(' ').unwrap_or((rest, ""));
        let text = text.trim_start();
        // Remove the short id of the node, since its name is printed instead.
        let after_id = text.strip_prefix('[').and_then(|text| text.split_once("] ")).filter(|(id, _)| id.len() <= 36);
        NodeLogLine { at: Some(at), level: level.to_owned(), text: after_id.map_or(text, |(_, text)| text).to_owned() }
    }
}

/// Converts a time such as `2026-11-21T23:55:09.839Z` into milliseconds since 1970.
fn parse_timestamp(stamp: &str) -> Option<u64> {
    // `jiff` accepts many more forms than a node writes.
    if stamp.len() != "2026-11-21T23:55:09.839Z".len() || !stamp.ends_with('Z') {
        return None;
    }
    stamp.parse::<jiff::Timestamp>().ok()?.as_millisecond().try_into().ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn all(merge: &mut ReorderBuffer<&'static str>, now: u64) -> Vec<&'static str> {
        std::iter::from_fn(|| merge.pop_due(now)).map(|(_, item)| item).collect()
    }

    #[test]
    fn items_that_arrive_out_of_order_are_emitted_by_time() {
        let mut merge = ReorderBuffer::default();
        merge.push(1010, 2, "w4 is told");
        merge.push(1010, 1, "m2 agrees");
        merge.push(1000, 0, "m1 asks");
        merge.push(1010, 1, "m2 lends");
        assert_eq!(all(&mut merge, 1000 + WINDOW_MS - 1), [""; 0]);
        assert_eq!(all(&mut merge, 1000 + WINDOW_MS), ["m1 asks"]);
        merge.push(1005, 2, "w4 is well");
        assert_eq!(all(&mut merge, 1010 + WINDOW_MS), ["w4 is well", "m2 agrees", "m2 lends", "w4 is told"]);
        merge.push(900, 0, "late");
        assert_eq!(all(&mut merge, 1020 + WINDOW_MS), ["late"], "told all the same");
        merge.push(5000, 0, "the last");
        assert_eq!((merge.pop_any(), merge.pop_any()), (Some((5000, "the last")), None));
    }

    proptest! {
        #[test]
        fn nothing_is_lost_and_each_source_keeps_its_order(steps in proptest::collection::vec((0..3usize, 0..40u64, 0..WINDOW_MS), 0..60)) {
            let mut merge = ReorderBuffer::default();
            let mut clocks = [1000u64; 3];
            let mut now = 1000u64;
            let mut output = Vec::new();
            let mut pushed = 0;
            for (source, pause, late) in steps {
                clocks[source] = clocks[source].max(now.saturating_sub(late)) + pause;
                now = now.max(clocks[source]);
                merge.push(clocks[source], source, (source, pushed));
                pushed += 1;
                output.extend(std::iter::from_fn(|| merge.pop_due(now)));
            }
            output.extend(std::iter::from_fn(|| merge.pop_any()));
            prop_assert_eq!(output.len(), pushed);
            for source in 0..3 {
                let own: Vec<usize> = output.iter().filter(|(_, item)| item.0 == source).map(|(_, item)| item.1).collect();
                prop_assert!(own.is_sorted());
            }
            // The output is sorted, because no item arrived later than the reorder window allows.
            prop_assert!(output.iter().map(|(at, _)| at).is_sorted());
        }
    }

    #[test]
    fn a_log_line_is_parsed() {
        let line = NodeLogLine::parse("2026-11-21T23:55:09.839Z INFO  [93d0b36c] SATURATED: 111 pending");
        assert_eq!(
            (line.at, line.level.as_str(), line.text.as_str()),
            (Some(1_795_305_309_839), "INFO", "SATURATED: 111 pending")
        );
        let early = NodeLogLine::parse("2026-11-21T23:55:05.498Z WARN  state: new in /tmp/trial");
        assert_eq!((early.level.as_str(), early.text.as_str()), ("WARN", "state: new in /tmp/trial"));
        for odd in
            ["", "thread 'main' panicked at x", "2026-11-21 x", "2026-11-21T23:55Z x", "9999999-1-1T1:1:1.000Z x"]
        {
            assert_eq!(NodeLogLine::parse(odd), NodeLogLine { at: None, level: String::new(), text: odd.to_owned() });
        }
    }

    #[test]
    fn timestamps_follow_the_calendar() {
        for (stamp, seconds) in [
            ("1970-01-01T00:00:00.000Z", 0),
            ("1972-02-29T23:59:59.000Z", 68_255_999),
            ("2000-03-01T00:00:00.000Z", 951_868_800),
            ("2100-03-01T00:00:00.000Z", 4_107_542_400),
        ] {
            assert_eq!(parse_timestamp(stamp), Some(seconds * 1000), "{stamp}");
        }
        assert_eq!(parse_timestamp("2026-13-01T00:00:00.000Z"), None);
    }
}

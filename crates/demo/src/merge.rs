//! Merges messages of many nodes by time. Messages of one node arrive in order, but those of different nodes may not.
//! Each message is therefore delayed for a moment.

use mutirao_sorted::SortedMap;

/// Delay in milliseconds. Unless the machine is very busy, all earlier messages arrive within this time.
pub(super) const WINDOW: u64 = 120;

/// Items waiting for their turn. Times are in milliseconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Merge<T> {
    waiting: SortedMap<(u64, usize, u64), T>,
    /// Number of the next item. Items with equal time and rank keep their order of arrival.
    number: u64,
}

impl<T> Default for Merge<T> {
    fn default() -> Merge<T> {
        Merge { waiting: SortedMap::new(), number: 0 }
    }
}

impl<T> Merge<T> {
    /// Adds an item. If times are equal, items with a lower rank come first.
    pub(super) fn push(&mut self, at: u64, rank: usize, item: T) {
        self.waiting.insert((at, rank, self.number), item);
        self.number += 1;
    }

    /// Removes the next item whose delay is over.
    pub(super) fn due(&mut self, now: u64) -> Option<(u64, T)> {
        let ((at, ..), item) = self.waiting.pop_first_if(|(at, ..), _| *at + WINDOW <= now)?;
        Some((at, item))
    }

    /// Removes the next item regardless of its delay, when no more items can arrive.
    pub(super) fn rest(&mut self) -> Option<(u64, T)> {
        self.waiting.pop_first().map(|((at, ..), item)| (at, item))
    }
}

/// A parsed log line of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LogLine {
    /// Milliseconds since 1970; `None` for lines without a time, such as those of a panic.
    pub(super) at: Option<u64>,
    /// Level such as `INFO` or `WARN`; empty if there is none.
    pub(super) level: String,
    /// The message.
    pub(super) text: String,
}

impl LogLine {
    /// Parses a line such as `2026-11-21T23:55:09.839Z INFO  [93d0b36c] text`.
    pub(super) fn parse(line: &str) -> LogLine {
        let plain = || LogLine { at: None, level: String::new(), text: line.to_owned() };
        let Some((stamp, rest)) = line.split_once(' ') else { return plain() };
        let Some(at) = millis(stamp) else { return plain() };
        let (level, text) = rest.trim_start().split_once(' ').unwrap_or((rest, ""));
        let text = text.trim_start();
        // Remove the short id of the node, since its name is printed instead.
        let after_id = text.strip_prefix('[').and_then(|text| text.split_once("] ")).filter(|(id, _)| id.len() <= 36);
        LogLine { at: Some(at), level: level.to_owned(), text: after_id.map_or(text, |(_, text)| text).to_owned() }
    }
}

/// Converts a time such as `2026-11-21T23:55:09.839Z` into milliseconds since 1970.
fn millis(stamp: &str) -> Option<u64> {
    let (date, time) = stamp.strip_suffix('Z')?.split_once('T')?;
    let numbers =
        |text: &str, between: char| -> Option<Vec<u64>> { text.split(between).map(|part| part.parse().ok()).collect() };
    let (whole, millis) = time.split_once('.')?;
    let ([year, month, day], [hour, minute, second]) = (&numbers(date, '-')?[..], &numbers(whole, ':')?[..]) else {
        return None;
    };
    let fits = (1970..=9999).contains(year) && (1..=12).contains(month) && (1..=31).contains(day);
    if !fits || *hour > 23 || *minute > 59 || *second > 60 || millis.len() != 3 {
        return None;
    }
    // Let years begin in March, so that a leap day is the last day of a year.
    let (year, month) = if *month > 2 { (*year, month - 3) } else { (year - 1, month + 9) };
    let days = year * 365 + year / 4 - year / 100 + year / 400 + (month * 153 + 2) / 5 + day - 1;
    let days = days.checked_sub(719_468)?;
    Some((((days * 24 + hour) * 60 + minute) * 60 + second) * 1000 + millis.parse::<u64>().ok()?)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn all(merge: &mut Merge<&'static str>, now: u64) -> Vec<&'static str> {
        std::iter::from_fn(|| merge.due(now)).map(|(_, item)| item).collect()
    }

    #[test]
    fn what_crossed_on_its_way_is_told_in_the_order_of_its_time() {
        let mut merge = Merge::default();
        merge.push(1010, 2, "w4 is told");
        merge.push(1010, 1, "m2 agrees");
        merge.push(1000, 0, "m1 asks");
        merge.push(1010, 1, "m2 lends");
        assert_eq!(all(&mut merge, 1000 + WINDOW - 1), [""; 0]);
        assert_eq!(all(&mut merge, 1000 + WINDOW), ["m1 asks"]);
        merge.push(1005, 2, "w4 is well");
        assert_eq!(all(&mut merge, 1010 + WINDOW), ["w4 is well", "m2 agrees", "m2 lends", "w4 is told"]);
        merge.push(900, 0, "late");
        assert_eq!(all(&mut merge, 1020 + WINDOW), ["late"], "told all the same");
        merge.push(5000, 0, "the last");
        assert_eq!((merge.rest(), merge.rest()), (Some((5000, "the last")), None));
    }

    proptest! {
        #[test]
        fn nothing_is_lost_and_each_teller_keeps_its_order(steps in proptest::collection::vec((0..3usize, 0..40u64, 0..WINDOW), 0..60)) {
            let mut merge = Merge::default();
            let mut clocks = [1000u64; 3];
            let mut now = 1000u64;
            let mut told = Vec::new();
            let mut pushed = 0;
            for (teller, pause, late) in steps {
                clocks[teller] = clocks[teller].max(now.saturating_sub(late)) + pause;
                now = now.max(clocks[teller]);
                merge.push(clocks[teller], teller, (teller, pushed));
                pushed += 1;
                told.extend(std::iter::from_fn(|| merge.due(now)));
            }
            told.extend(std::iter::from_fn(|| merge.rest()));
            prop_assert_eq!(told.len(), pushed);
            for teller in 0..3 {
                let own: Vec<usize> = told.iter().filter(|(_, item)| item.0 == teller).map(|(_, item)| item.1).collect();
                prop_assert!(own.is_sorted());
            }
            // All items arrived within the delay.
            prop_assert!(told.iter().map(|(at, _)| at).is_sorted());
        }
    }

    #[test]
    fn a_line_is_taken_apart() {
        let line = LogLine::parse("2026-11-21T23:55:09.839Z INFO  [93d0b36c] SATURATED: 111 pending");
        assert_eq!(
            (line.at, line.level.as_str(), line.text.as_str()),
            (Some(1_795_305_309_839), "INFO", "SATURATED: 111 pending")
        );
        let early = LogLine::parse("2026-11-21T23:55:05.498Z WARN  state: new in /tmp/trial");
        assert_eq!((early.level.as_str(), early.text.as_str()), ("WARN", "state: new in /tmp/trial"));
        for odd in
            ["", "thread 'main' panicked at x", "2026-11-21 x", "2026-11-21T23:55Z x", "9999999-1-1T1:1:1.000Z x"]
        {
            assert_eq!(LogLine::parse(odd), LogLine { at: None, level: String::new(), text: odd.to_owned() });
        }
    }

    #[test]
    fn dates_are_counted_as_the_calendar_does() {
        for (stamp, seconds) in [
            ("1970-01-01T00:00:00.000Z", 0),
            ("1972-02-29T23:59:59.000Z", 68_255_999),
            ("2000-03-01T00:00:00.000Z", 951_868_800),
            ("2100-03-01T00:00:00.000Z", 4_107_542_400),
        ] {
            assert_eq!(millis(stamp), Some(seconds * 1000), "{stamp}");
        }
        assert_eq!(millis("2026-13-01T00:00:00.000Z"), None);
    }
}

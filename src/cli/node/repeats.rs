//! Suppresses repeated log messages. Each message is shown once a minute, followed by a summary with the latest repeat
//! and the number suppressed. A different message flushes the pending summaries early, so that the log stays in order.
//!
//! Messages count as repeats if they differ only in timestamps, numbers, and job, loan or request ids. State changes
//! are always shown, and reset the suppression for that node.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long repeats of a message are suppressed.
const SUPPRESS_PERIOD: Duration = Duration::from_secs(60);

/// Length of the timestamp at the start of a log line, `2026-11-21T23:55:09.839Z `.
const TIMESTAMP_LEN: usize = 25;

/// The maximum number of distinct messages tracked. Any further messages are not suppressed.
const MAX_MESSAGES: usize = 1000;

/// Tracks the last minute's messages to detect repeats.
#[derive(Debug, Default)]
pub(crate) struct RepeatFilter {
    /// The recently shown messages, keyed by their text without timestamp and numbers.
    shown: BTreeMap<String, Repeat>,
    /// The total number of suppressed messages.
    count: u64,
}

#[derive(Debug)]
struct Repeat {
    /// When the suppression expires.
    until: Instant,
    /// Number of suppressed messages.
    suppressed: u64,
    /// The latest suppressed message.
    latest: Vec<u8>,
    /// The sequence number of `latest` among all suppressed messages, used to order the summaries.
    number: u64,
}

impl RepeatFilter {
    /// Records a log line, and returns whether to show it now.
    pub(crate) fn should_show(&mut self, line: &[u8], now: Instant) -> bool {
        let message = without_numbers(&String::from_utf8_lossy(line.get(TIMESTAMP_LEN..).unwrap_or(line)));
        if let Some(repeat) = self.shown.get_mut(&message).filter(|repeat| now < repeat.until) {
            repeat.suppressed += 1;
            self.count += 1;
            repeat.number = self.count;
            repeat.latest = line.to_vec();
            return false;
        }
        if self.shown.len() < MAX_MESSAGES {
            self.shown
                .insert(message, Repeat { until: now + SUPPRESS_PERIOD, suppressed: 0, latest: Vec::new(), number: 0 });
        }
        true
    }

    /// Forgets the messages about a node whose state has changed, and returns summaries of the suppressed ones. `about`
    /// is an id or address as in the log; an empty text means all messages.
    pub(crate) fn on_state_change(&mut self, about: &str) -> Vec<Vec<u8>> {
        let about = without_numbers(about);
        let lines = self.summaries();
        self.shown.retain(|message, _| !message.contains(&about));
        lines
    }

    /// Returns the summaries if any suppression period has expired.
    pub(crate) fn due(&mut self, now: Instant) -> Vec<Vec<u8>> {
        self.shown.retain(|_, repeat| now < repeat.until || repeat.suppressed > 0);
        if self.deadline().is_none_or(|due| now < due) {
            return Vec::new();
        }
        self.shown
            .values_mut()
            .filter(|repeat| repeat.suppressed > 0)
            .for_each(|repeat| repeat.until = now + SUPPRESS_PERIOD);
        self.summaries()
    }

    /// Takes the summaries of all suppressed messages, in the order of their latest occurrences.
    pub(crate) fn summaries(&mut self) -> Vec<Vec<u8>> {
        let mut lines: Vec<_> = self.shown.values_mut().filter_map(|it| Some((it.number, it.summary()?))).collect();
        lines.sort();
        lines.into_iter().map(|(_, line)| line).collect()
    }

    /// When [`RepeatFilter::due`] next has a summary.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.shown.values().filter(|repeat| repeat.suppressed > 0).map(|repeat| repeat.until).min()
    }
}

impl Repeat {
    /// Takes the latest suppressed line, annotated with the number of earlier repeats. `None` if nothing was
    /// suppressed.
    fn summary(&mut self) -> Option<Vec<u8>> {
        let before = std::mem::take(&mut self.suppressed).checked_sub(1)?;
        let mut line = std::mem::take(&mut self.latest);
        if before > 0 {
            line.truncate(line.trim_ascii_end().len());
            let what = if before == 1 { "message was" } else { "messages were" };
            line.extend_from_slice(format!("; {before} similar {what} suppressed\n").as_bytes());
        }
        Some(line)
    }
}

/// Replaces each number, and each id of a job, loan or request, by `#`.
pub(super) fn without_numbers(message: &str) -> String {
    let mut before = "";
    let words = message.split_whitespace().map(|word| {
        let bare = word.trim_matches(|letter: char| !letter.is_alphanumeric());
        let changes = is_number(bare) || is_generated_id(bare) || before == "request_id";
        before = word;
        if changes { word.replacen(bare, "#", 1) } else { word.to_owned() }
    });
    words.collect::<Vec<String>>().join(" ")
}

fn is_number(word: &str) -> bool {
    !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.')
}

/// Whether `word` is an id such as `93d0b36c-1-9`: a master's short id followed by numbers.
fn is_generated_id(word: &str) -> bool {
    let Some((master, numbers)) = word.split_once('-') else { return false };
    let hexadecimal = master.len() == 8 && master.bytes().all(|byte| byte.is_ascii_hexdigit());
    hexadecimal && numbers.len() < 24 && numbers.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(second: u64, text: &str) -> Vec<u8> {
        format!("2026-11-21T23:{:02}:{:02}.839Z INFO  [93d0b36c] {text}\n", second / 60, second % 60).into_bytes()
    }

    /// Feeds in each message at its given second, up to second `last`, and returns the lines shown.
    fn shown(messages: &[(u64, String)], last: u64) -> Vec<String> {
        let mut repeats = RepeatFilter::default();
        let begin = Instant::now();
        let mut shown = Vec::new();
        for second in 0..=last {
            let now = begin + Duration::from_secs(second);
            shown.extend(repeats.due(now));
            for (_, text) in messages.iter().filter(|(at, _)| *at == second) {
                let line = line(second, text);
                if repeats.should_show(&line, now) {
                    shown.push(line);
                }
            }
        }
        shown.into_iter().map(|line| String::from_utf8(line).unwrap()[14..].to_owned()).collect()
    }

    #[test]
    fn a_message_that_repeats_is_shown_once_a_minute_with_the_count_of_the_others() {
        let search = |second: u64| (second, format!("nobody answered; again in {}.5 s", second % 7));
        let messages: Vec<_> = (0..=130).step_by(5).map(search).collect();
        assert_eq!(
            shown(&messages, 200),
            [
                "00:00.839Z INFO  [93d0b36c] nobody answered; again in 0.5 s\n",
                "00:55.839Z INFO  [93d0b36c] nobody answered; again in 6.5 s; 10 similar messages were suppressed\n",
                "01:55.839Z INFO  [93d0b36c] nobody answered; again in 3.5 s; 11 similar messages were suppressed\n",
                "02:10.839Z INFO  [93d0b36c] nobody answered; again in 4.5 s; 2 similar messages were suppressed\n",
            ]
        );
    }

    #[test]
    fn messages_differ_by_peer_and_wording_but_not_by_job() {
        let texts = ["m2 at a:1 refuses", "m3 at a:2 refuses", "m2 at a:1 agrees", "job 93d0b36c-1-9 is lost"];
        let messages: Vec<_> = texts.iter().map(|text| (0, (*text).to_owned())).collect();
        assert_eq!(shown(&messages, 1).len(), texts.len());
        let jobs: Vec<_> = (0..50).map(|job| (job, format!("job 93d0b36c-1-{job} is lost"))).collect();
        assert_eq!(shown(&jobs, 50).len(), 1);
        let requests =
            ["r-1", "5f5f116f-5bcb", "7"].map(|id| (0, format!("loan message request_help to m2, request_id {id}")));
        assert_eq!(shown(&requests, 1).len(), 1);
    }

    #[test]
    fn a_state_change_ends_the_suppression_for_that_peer() {
        let mut repeats = RepeatFilter::default();
        let now = Instant::now();
        let alive = line(0, "ALIVE a:1 (12345678): answered");
        let other = line(0, "ALIVE a:2 (2f1e9b3c): answered");
        assert!(repeats.should_show(&alive, now) && repeats.should_show(&other, now));
        assert!(!repeats.should_show(&other, now) && !repeats.should_show(&alive, now));
        assert_eq!(
            repeats.on_state_change("2f1e9b3c"),
            [other.clone(), alive.clone()],
            "what was left out is not lost"
        );
        assert!(repeats.should_show(&other, now) && !repeats.should_show(&alive, now));
        repeats.on_state_change("12345678");
        assert!(repeats.should_show(&alive, now), "ids of digits only are found too");
        repeats.on_state_change("");
        assert!(repeats.should_show(&alive, now) && repeats.should_show(&other, now));
    }

    #[test]
    fn the_memory_is_bounded() {
        let mut repeats = RepeatFilter::default();
        let now = Instant::now();
        assert!((0..5000).all(|peer| repeats.should_show(&line(0, &format!("peer p{peer} calls")), now)));
        assert_eq!(repeats.shown.len(), MAX_MESSAGES);
        assert!(repeats.due(now + SUPPRESS_PERIOD).is_empty() && repeats.shown.is_empty());
    }
}

//! Splits a byte stream into lines, regardless of packet boundaries.
//!
//! A line ends with `\n`. Leading whitespace is skipped, so `\r\n` and empty lines need no special handling. Only an
//! unfinished line is buffered, so a connection without one uses no heap memory.
//!
//! Some programs send objects in other ways: without a newline between them, over several lines, with a byte order mark
//! or their length in front, or with a NUL at the end. [`Scanner`] finds such objects byte by byte. Normal lines avoid
//! that cost: they are cut at the newline and returned as [`Framed::Unscanned`]. If such a line is not valid JSON, the
//! caller returns it with [`LineFramer::rescan`], and [`Scanner`] examines it.

mod scan;

use std::borrow::Cow;
use std::mem;

use memchr::memchr;
use scan::{ScanStep, Scanner};

use crate::limits::{LINE_DEADLINE, MAX_LINE_BYTES};
use crate::time::Time;

/// Splits a byte stream into lines.
pub struct LineFramer {
    /// The buffered unfinished line, without leading whitespace.
    tail: Vec<u8>,
    /// The scanner's state after the bytes in `tail`.
    scan: Scanner,
    /// When the first byte of `tail` arrived.
    started_at: Time,
    /// When the last byte arrived.
    last_byte_at: Time,
}

/// A line, or a framing error.
#[derive(Debug, PartialEq, Eq)]
pub enum Framed<'a> {
    /// The bytes before a newline, not yet scanned and possibly ending in `\r`. If they are not valid JSON, pass them
    /// to [`LineFramer::rescan`].
    Unscanned(LineBytes<'a>),
    /// A line whose end the scanner has confirmed. Invalid JSON in it is an error.
    Line(LineBytes<'a>),
    /// The line exceeds [`MAX_LINE_BYTES`].
    TooLong,
    /// A line that did not end within [`LINE_DEADLINE`].
    TooSlow,
}

/// The bytes of a line: borrowed if the whole line is in the input, owned if it arrived in pieces that were joined.
pub type LineBytes<'a> = Cow<'a, [u8]>;

/// Whether a byte is JSON white space.
#[inline]
pub fn is_blank(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\r' | b'\n')
}

/// Returns the first message in a complete buffer, such as a datagram. Skips any byte order mark, length prefix or NUL
/// around it.
pub fn first_message_in(bytes: &[u8]) -> Option<LineBytes<'_>> {
    let mut lines = LineFramer::new();
    match lines.scan(&mut &*bytes, Time::ZERO) {
        Some(Framed::Line(line)) => Some(line),
        _ => lines.finish(),
    }
}

impl LineFramer {
    pub fn new() -> LineFramer {
        LineFramer { tail: Vec::new(), scan: Scanner::START, started_at: Time::ZERO, last_byte_at: Time::ZERO }
    }

    /// Whether the framer is between lines, so that the next byte starts a new one.
    pub fn is_idle(&self) -> bool {
        self.tail.is_empty() && self.scan.is_fresh()
    }

    /// The bytes of the unfinished line.
    pub fn tail(&self) -> &[u8] {
        &self.tail
    }

    /// Heap memory that the unfinished line uses, in bytes.
    pub fn heap_bytes(&self) -> usize {
        self.tail.capacity()
    }

    /// When the unfinished line began. Meaningless if there is none.
    pub fn started_at(&self) -> Time {
        self.started_at
    }

    /// Skips leading whitespace in `input`. Only call this between lines.
    pub fn skip_blanks(input: &mut &[u8]) {
        while let [first, rest @ ..] = *input
            && is_blank(*first)
        {
            *input = rest;
        }
    }

    /// Consumes `input` up to the end of the next line. Consumes all of it if no line ends there.
    #[inline]
    pub fn next<'a>(&mut self, input: &mut &'a [u8], now: Time) -> Option<Framed<'a>> {
        if self.is_idle() {
            LineFramer::skip_blanks(input);
            if let Some(end) = memchr(b'\n', input)
                && end <= MAX_LINE_BYTES
            {
                let line = &input[..end];
                *input = &input[end + 1..];
                return Some(Framed::Unscanned(Cow::Borrowed(line)));
            }
        }
        self.next_partial(input, now)
    }

    /// Like [`LineFramer::next`], for a line that has already begun or does not end in the input.
    fn next_partial<'a>(&mut self, input: &mut &'a [u8], now: Time) -> Option<Framed<'a>> {
        if input.is_empty() {
            return None;
        }
        // If the idle timeout elapsed before these bytes arrived, end the line now, although its timer has not fired
        // yet.
        if self.scan.idle_timeout().is_some_and(|timeout| now >= self.last_byte_at + timeout)
            && let Some(line) = self.end_on_idle(now)
        {
            return Some(Framed::Line(line));
        }
        if !self.tail.is_empty()
            && self.scan.may_be_single_line()
            && let Some(end) = memchr(b'\n', input)
            && !self.would_exceed_limit(&input[..end])
        {
            let chunk = &input[..end];
            *input = &input[end + 1..];
            self.scan = Scanner::START;
            return Some(Framed::Unscanned(self.take(chunk)));
        }
        self.scan(input, now)
    }

    /// Rewinds over a line that is not valid JSON, so that it is scanned byte by byte. `from` is the input as it was
    /// before [`LineFramer::next`] returned the line.
    pub fn rescan<'a>(&mut self, line: LineBytes<'a>, from: &'a [u8], input: &mut &'a [u8]) {
        self.scan = Scanner::RESCAN;
        if let Cow::Owned(mut bytes) = line {
            let chunk_len = from.len() - input.len() - 1;
            bytes.truncate(bytes.len() - chunk_len);
            for byte in &bytes {
                self.scan.step(*byte);
            }
            self.tail = bytes;
        }
        *input = from;
    }

    /// Like [`LineFramer::next`], but examines every byte.
    fn scan<'a>(&mut self, input: &mut &'a [u8], now: Time) -> Option<Framed<'a>> {
        let bytes = *input;
        // The range of the input that belongs to the line.
        let mut start = 0;
        let mut end = 0;
        self.started_at = if self.tail.is_empty() { now } else { self.started_at };
        self.last_byte_at = now;
        while let Some(&byte) = bytes.get(end) {
            let step = self.scan.step(byte);
            match step {
                ScanStep::Take => {}
                ScanStep::Drop | ScanStep::StartLine => {
                    self.tail = Vec::new();
                    self.started_at = now;
                    start = end + usize::from(step == ScanStep::Drop);
                }
                ScanStep::EndBefore | ScanStep::EndAfter => {
                    *input = &bytes[end + usize::from(step == ScanStep::EndAfter)..];
                    return Some(Framed::Line(self.take(&bytes[start..end])));
                }
            }
            end += 1;
            if self.would_exceed_limit(&bytes[start..end]) {
                self.tail = Vec::new();
                *input = &bytes[end..];
                return Some(Framed::TooLong);
            }
        }
        *input = &[];
        self.tail.extend_from_slice(&bytes[start..]);
        None
    }

    /// Appends bytes to the unfinished line, starting one if needed. They must not contain the end of a line.
    pub fn append(&mut self, chunk: &[u8], now: Time) {
        let ended = self.scan(&mut &*chunk, now);
        debug_assert!(ended.is_none(), "{ended:?}");
    }

    /// Handles the end of the stream, returning any unfinished line.
    pub fn finish(&mut self) -> Option<LineBytes<'static>> {
        self.end()
    }

    /// When to call [`LineFramer::expire`]. `None` if there is no unfinished line.
    pub fn deadline(&self) -> Option<Time> {
        if self.tail.is_empty() {
            return None;
        }
        let slow = self.started_at + LINE_DEADLINE;
        Some(self.scan.idle_timeout().map_or(slow, |timeout| slow.min(self.last_byte_at + timeout)))
    }

    /// Ends the unfinished line if its deadline has passed. Returns it as a line if an idle timeout ends it, and
    /// otherwise [`Framed::TooSlow`].
    pub fn expire(&mut self, now: Time) -> Option<Framed<'static>> {
        if self.deadline().is_none_or(|deadline| now < deadline) {
            return None;
        }
        if self.scan.idle_timeout().is_some_and(|timeout| now >= self.last_byte_at + timeout) {
            return self.end_on_idle(now).map(Framed::Line);
        }
        self.tail = Vec::new();
        self.scan = Scanner::START;
        Some(Framed::TooSlow)
    }

    fn end_on_idle(&mut self, now: Time) -> Option<LineBytes<'static>> {
        self.last_byte_at = now;
        self.end()
    }

    /// Ends the unfinished line. `None` if it contains no message.
    fn end(&mut self) -> Option<LineBytes<'static>> {
        let is_line = self.scan.end();
        let tail = mem::take(&mut self.tail);
        (is_line && !tail.is_empty()).then_some(Cow::Owned(tail))
    }

    /// Whether the line would be too long with `chunk`. The limit does not count the `\n` or one `\r` before it, so one
    /// more byte is allowed if it is a `\r`.
    fn would_exceed_limit(&self, chunk: &[u8]) -> bool {
        let length = self.tail.len() + chunk.len();
        let ends_in_return = chunk.last().or(self.tail.last()) == Some(&b'\r');
        length > MAX_LINE_BYTES + usize::from(ends_in_return)
    }

    /// Returns the unfinished line with `chunk` appended.
    fn take<'a>(&mut self, chunk: &'a [u8]) -> LineBytes<'a> {
        if self.tail.is_empty() {
            return Cow::Borrowed(chunk);
        }
        self.tail.extend_from_slice(chunk);
        Cow::Owned(mem::take(&mut self.tail))
    }
}
#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;
    use crate::limits::{OBJECT_PAUSE, SILENCE_ENDS_LINE};

    const MS: Duration = Duration::from_millis(1);

    fn line(text: &[u8]) -> Option<Framed<'_>> {
        Some(Framed::Line(Cow::Borrowed(text)))
    }

    /// Returns the next line. Like a real caller, it rescans lines that are not valid JSON.
    fn next<'a>(lines: &mut LineFramer, input: &mut &'a [u8], now: Time) -> Option<Framed<'a>> {
        let before = *input;
        match lines.next(input, now)? {
            Framed::Unscanned(line) => {
                if serde_json::from_slice::<serde::de::IgnoredAny>(&line).is_ok() {
                    return Some(Framed::Line(line));
                }
                lines.rescan(line, before, input);
                next(lines, input, now)
            }
            framed => Some(framed),
        }
    }

    /// Feeds `stream` in chunks of `size` bytes, and returns all its lines.
    fn all_lines(stream: &[u8], size: usize) -> Vec<String> {
        let mut lines = LineFramer::new();
        let mut found = Vec::new();
        let mut note = |line: &[u8]| found.push(String::from_utf8_lossy(line.trim_ascii()).into_owned());
        for mut chunk in stream.chunks(size) {
            while !chunk.is_empty() {
                if let Some(Framed::Line(line)) = next(&mut lines, &mut chunk, Time::ZERO) {
                    note(&line);
                }
            }
        }
        if let Some(line) = lines.finish() {
            note(&line);
        }
        found
    }

    #[test]
    fn lines_end_with_newline_and_blanks_before_them_do_not_count() {
        let mut lines = LineFramer::new();
        let mut input: &[u8] = b"\r\n \n\t{\"a\":1}\r\n\n{}\n{\"rest";
        assert_eq!(next(&mut lines, &mut input, Time::ZERO), line(b"{\"a\":1}\r"));
        assert_eq!(next(&mut lines, &mut input, Time::ZERO), line(b"{}"));
        assert_eq!(next(&mut lines, &mut input, Time::ZERO), None);
        assert_eq!(lines.tail(), b"{\"rest");
        let mut input: &[u8] = b"\":2}\n";
        assert_eq!(next(&mut lines, &mut input, Time::ZERO), line(b"{\"rest\":2}"));
        assert_eq!(lines.tail.capacity(), 0, "an idle link owns no memory");
        assert!(lines.is_idle());
    }

    #[test]
    fn an_ordinary_line_is_returned_unscanned() {
        let mut lines = LineFramer::new();
        let mut input: &[u8] = b"{\"a\":1}{\"b\":2}\n";
        assert!(matches!(lines.next(&mut input, Time::ZERO), Some(Framed::Unscanned(Cow::Borrowed(_)))));
    }

    #[test]
    fn blanks_alone_begin_no_line_and_no_deadline() {
        let mut lines = LineFramer::new();
        let mut input: &[u8] = b"  \r\n\t ";
        assert_eq!(next(&mut lines, &mut input, Time::ZERO), None);
        assert!(lines.is_idle() && input.is_empty());
        assert_eq!(lines.deadline(), None);
        assert_eq!(lines.finish(), None);
    }

    #[test]
    fn objects_are_found_however_programs_send_them() {
        let one = "{\"a\":[\"}{\",{\"b\":\"\\\"\"}]}";
        let two = format!("{one}{one}");
        let length = one.len() as u8;
        let binary = |prefix: &[u8]| [prefix, one.as_bytes(), prefix, one.as_bytes()].concat();
        for stream in [
            two.clone().into_bytes(),
            format!("{two}\n").into_bytes(),
            format!("{one} \t{one}\r\n").into_bytes(),
            format!("{one}\0{one}\0").into_bytes(),
            format!("{one}\n\0{one}\n\0").into_bytes(),
            format!("\u{feff}{one}\r\n{one}").into_bytes(),
            format!("\u{feff}{one}\u{feff}{one}").into_bytes(),
            binary(&[0, length]),
            binary(&[0, 0, 0, length]),
            binary(&[length, 0, 0, 0]),
            binary(&[0, 0, 0, 0, 0, 0, 0, length]),
            // Binary length prefixes that contain the byte of a bracket, newline or digit.
            binary(&[0, b'{']),
            binary(&[0, 0, 1, b'\n']),
            binary(&[b'2', 0, 0, 0]),
            binary(&[1, 0x2c]),
            format!("{length:<10}{one}{length:<10}{one}").into_bytes(),
            format!("{length:04}{one}\n{length:04}{one}\n").into_bytes(),
        ] {
            for size in [1, 2, 7, 1000] {
                assert_eq!(all_lines(&stream, size), [one, one], "{} by {size}", String::from_utf8_lossy(&stream));
            }
        }
    }

    #[test]
    fn a_multi_line_object_or_array_is_one_message() {
        let object = "{\r\n    \"a\": 1,\r\n    \"b\": [\r\n        {\r\n\"c\": null}\r\n, 2\r\n]\r\n}";
        let array = "[\n  {\"a\": 1},\n  {\"b\":\n2}\n]";
        for size in [1, 3, 1000] {
            let stream = format!("{object}\n{array}\n{object}{object}");
            assert_eq!(all_lines(stream.as_bytes(), size), [object, array, object, object]);
        }
    }

    #[test]
    fn invalid_json_and_its_continuation_lines_count_as_one_line() {
        for (stream, lines) in [
            ("hello\n{}\n", vec!["hello", "{}"]),
            ("x\ny\n", vec!["x", "y"]),
            ("{'a': 1}\n{}\n", vec!["{'a': 1}", "{}"]),
            ("{'a': {'b': 1},\n 'c': 2}\n{}\n", vec!["{'a': {'b': 1},", "{}"]),
            ("{\n  'a': 1,\n  'b': 2\n}\n{}\n", vec!["{\n  'a': 1,", "{}"]),
            ("{\"a\":\"x\ny\",\n\"b\":1}\n{}\n", vec!["{\"a\":\"x", "{}"]),
            // A closing bracket is missing, and another message follows.
            ("{\"a\":1\n{\"b\":2}\n", vec!["{\"a\":1", "{\"b\":2}"]),
            ("{\"a\":1,\n{\"b\":2}\n", vec!["{\"a\":1,", "{\"b\":2}"]),
            ("{\n[]\n{}\n", vec!["{", "[]", "{}"]),
            ("{} x\n{}\n", vec!["{} x", "{}"]),
            ("{}}\n{}\n", vec!["{}}", "{}"]),
            ("5\n{}\n", vec!["5", "{}"]),
            ("123\0\n{}\n", vec!["123\0", "{}"]),
        ] {
            for size in [1, 2, 1000] {
                assert_eq!(all_lines(stream.as_bytes(), size), lines, "{stream} by {size}");
            }
        }
    }

    #[test]
    fn the_limit_counts_neither_newline_nor_return() {
        let longest = [&b"{\"a\":\""[..], &vec![b'x'; MAX_LINE_BYTES - 8], b"\"}"].concat();
        for (end, fits) in [("\n", true), ("\r\n", true), (" \n", false), ("\r\r\n", false)] {
            let whole = [&longest, end.as_bytes()].concat();
            let mut pieces = LineFramer::new();
            let mut found = None;
            for byte in &whole {
                found = found.or(next(&mut pieces, &mut std::slice::from_ref(byte), Time::ZERO));
            }
            let direct = next(&mut LineFramer::new(), &mut &whole[..], Time::ZERO);
            assert_eq!(direct, found, "{end:?}");
            assert_eq!(matches!(found, Some(Framed::Line(_))), fits, "{end:?}");
        }
    }

    #[test]
    fn an_overlong_line_is_discarded_before_it_ends() {
        let mut lines = LineFramer::new();
        let flood = vec![b'{'; 1000];
        let mut fed = 0;
        while next(&mut lines, &mut &flood[..], Time::ZERO).is_none() {
            fed += flood.len();
            assert!(fed <= MAX_LINE_BYTES);
        }
        assert_eq!(lines.tail.capacity(), 0);
    }

    #[test]
    fn the_idle_timeout_ends_complete_and_invalid_lines() {
        for text in
            ["{}", r#"{"a":{"b":"}"}}"#, r#"{"a":"\"}{"}"#, "{} \t", r#"{"a":"\\"}"#, "[1]", "hello", "{} x", "}{"]
        {
            let mut lines = LineFramer::new();
            for byte in text.bytes() {
                assert_eq!(next(&mut lines, &mut &[byte][..], Time::ZERO), None);
            }
            assert_eq!(lines.deadline(), Some(Time::ZERO + SILENCE_ENDS_LINE), "{text}");
            assert_eq!(lines.expire(Time::ZERO + SILENCE_ENDS_LINE - MS), None);
            assert_eq!(lines.expire(Time::ZERO + SILENCE_ENDS_LINE), line(text.as_bytes()));
            assert_eq!((lines.deadline(), lines.tail.capacity()), (None, 0));
        }
    }

    #[test]
    fn an_unclosed_object_waits_for_more_input() {
        for text in ["{", r#"{"a":"}"#, r#"{"a":"\"}"#, r#"{"a":{}"#] {
            let mut lines = LineFramer::new();
            assert_eq!(next(&mut lines, &mut text.as_bytes(), Time::ZERO), None);
            assert_eq!(lines.deadline(), Some(Time::ZERO + LINE_DEADLINE), "{text}");
            assert_eq!(lines.expire(Time::ZERO + LINE_DEADLINE - MS), None);
            assert_eq!(lines.expire(Time::ZERO + LINE_DEADLINE), Some(Framed::TooSlow));
            assert_eq!((lines.deadline(), lines.tail.capacity()), (None, 0));
        }
    }

    #[test]
    fn an_object_unclosed_at_a_newline_has_a_short_timeout() {
        let mut lines = LineFramer::new();
        assert_eq!(next(&mut lines, &mut &b"{\"a\":1\n"[..], Time::ZERO), None);
        assert_eq!(lines.deadline(), Some(Time::ZERO + OBJECT_PAUSE));
        assert_eq!(lines.expire(Time::ZERO + OBJECT_PAUSE), line(b"{\"a\":1\n"));
        // The rest of the object is dropped if it arrives immediately. If it arrives later, it is a separate line.
        let now = Time::ZERO + OBJECT_PAUSE;
        assert_eq!(next(&mut lines, &mut &b"}\n"[..], now), None);
        assert_eq!(lines.deadline(), None);
        assert_eq!(next(&mut lines, &mut &b"}\n"[..], now + OBJECT_PAUSE), line(b"}"));
    }

    #[test]
    fn nuls_and_boms_alone_are_not_a_line() {
        for text in [&b"\0"[..], b"\0\0\0", b"\xef\xbb\xbf", b"\xef\xbb"] {
            let mut lines = LineFramer::new();
            assert_eq!(next(&mut lines, &mut &*text, Time::ZERO), None);
            assert_eq!(lines.expire(Time::ZERO + OBJECT_PAUSE), None, "{text:?}");
            assert_eq!((lines.deadline(), lines.tail.capacity()), (None, 0), "{text:?}");
            assert_eq!(next(&mut lines, &mut &*text, Time::ZERO), None);
            assert_eq!(lines.finish(), None);
        }
    }

    #[test]
    fn trickling_bytes_do_not_extend_the_line_deadline() {
        let mut lines = LineFramer::new();
        let mut now = Time::ZERO;
        for _ in 0..50 {
            assert_eq!(next(&mut lines, &mut &b"{"[..], now), None);
            now = now + Duration::from_secs(1);
        }
        assert_eq!(lines.deadline(), Some(Time::ZERO + LINE_DEADLINE));
    }

    #[test]
    fn silence_before_more_bytes_ends_the_line_though_no_timer_fired() {
        let mut lines = LineFramer::new();
        assert_eq!(next(&mut lines, &mut &b"{}"[..], Time::ZERO), None);
        let mut input: &[u8] = b"{\"b\":1}\n";
        let later = Time::ZERO + SILENCE_ENDS_LINE;
        assert_eq!(next(&mut lines, &mut input, later), line(b"{}"));
        assert_eq!(next(&mut lines, &mut input, later), line(b"{\"b\":1}"));
    }

    #[test]
    fn remaining_bytes_at_eof_are_a_line() {
        let mut lines = LineFramer::new();
        assert_eq!(next(&mut lines, &mut &b"\n{\"a\""[..], Time::ZERO), None);
        assert_eq!(lines.finish().as_deref(), Some(&b"{\"a\""[..]));
        assert_eq!(lines.finish(), None);
    }

    #[test]
    fn a_complete_message_is_found_among_surrounding_bytes() {
        for text in ["{\"a\":1}", "\u{feff}{\"a\":1}\r\n", "{\"a\":1}\0", "\0\u{7}{\"a\":1}", " {\"a\":1} {}"] {
            assert_eq!(
                first_message_in(text.as_bytes()).as_deref().map(<[u8]>::trim_ascii),
                Some(&b"{\"a\":1}"[..]),
                "{text:?}"
            );
        }
        assert_eq!((first_message_in(b""), first_message_in(b"\0")), (None, None));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]
        #[test]
        fn packet_boundaries_do_not_affect_framing(
            pieces in proptest::collection::vec(proptest::sample::select(PIECES.to_vec()), 0..12), size in 1usize..9
        ) {
            let stream = pieces.concat();
            prop_assert_eq!(all_lines(&stream, stream.len().max(1)), all_lines(&stream, size));
        }
    }

    const PIECES: [&[u8]; 28] = [
        b"{}",
        b"{\"a\":1}",
        b"{",
        b"}",
        b"[",
        b"]",
        b"\"",
        b"\\",
        b",",
        b":",
        b"\n",
        b"\r\n",
        b" ",
        b"\0",
        b"\x01",
        b"\x16",
        b"5",
        b"x",
        b"'",
        b"\xef\xbb\xbf",
        b"\xef",
        b"\xff\xfe",
        b"{\n  \"a\": 1\n}\n",
        b"\0\x07{\"a\":1}",
        b"[{}]",
        b"\"a\"",
        b"null",
        b"1",
    ];
}

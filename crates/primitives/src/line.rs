//! Framing: splits a stream of bytes into lines, no matter how the bytes are cut into packets.
//!
//! A line ends with `\n`. Blanks before a line (spaces, tabs, `\r`, `\n`) are skipped, so `\r\n` and empty lines need
//! no special rule. Only an unfinished line is copied. A connection without one uses no heap memory.
//!
//! Some programs send objects in other ways: without a newline between them, over several lines, with a byte order mark
//! or their length in front, or with a NUL at the end. [`Scan`] finds such objects byte by byte. Normal lines avoid
//! that cost: they are cut at the newline and returned as [`Framed::Unread`]. If such a line is not valid JSON, the
//! caller returns it with [`Lines::reread`], and [`Scan`] examines it.

mod scan;

use std::mem;
use std::ops::Deref;

use memchr::memchr;
use scan::{Scan, Step};

use crate::limits::{LINE_DEADLINE, MAX_LINE_BYTES};
use crate::time::Time;

/// Splits one stream of bytes into lines.
pub struct Lines {
    /// The unfinished line, from its first byte that is not blank.
    tail: Vec<u8>,
    /// The state of the scan after the bytes in `tail`.
    scan: Scan,
    /// When the first byte of `tail` arrived.
    begun: Time,
    /// When the last byte arrived.
    last: Time,
}

/// A result of the framing.
#[derive(Debug, PartialEq, Eq)]
pub enum Framed<'a> {
    /// The bytes before a newline, not examined yet. If they are not valid JSON, return them with [`Lines::reread`].
    /// They may end with a `\r`.
    Unread(Line<'a>),
    /// A line whose end is certain, with or without a newline. If it is not valid JSON, it is an error.
    Line(Line<'a>),
    /// A line that is longer than [`MAX_LINE_BYTES`], or is going to be.
    TooLong,
    /// A line that did not end within [`LINE_DEADLINE`].
    TooSlow,
}

/// The bytes of a line.
#[derive(Debug)]
pub enum Line<'a> {
    /// The whole line is in the input.
    Read(&'a [u8]),
    /// The line arrived in pieces, which were joined.
    Pieced(Vec<u8>),
}

impl Deref for Line<'_> {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        match self {
            Line::Read(line) => line,
            Line::Pieced(line) => line,
        }
    }
}

impl PartialEq for Line<'_> {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for Line<'_> {}

/// Whether a byte is JSON white space.
#[inline]
pub fn is_blank(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\r' | b'\n')
}

/// The first message in `bytes`, which are complete, such as a datagram. A byte order mark, a length or a NUL around
/// the message is skipped.
pub fn first_in(bytes: &[u8]) -> Option<Line<'_>> {
    let mut lines = Lines::new();
    match lines.scan(&mut &*bytes, Time::ZERO) {
        Some(Framed::Line(line)) => Some(line),
        _ => lines.finish(),
    }
}

impl Lines {
    /// A stream without an unfinished line.
    pub fn new() -> Lines {
        Lines { tail: Vec::new(), scan: Scan::START, begun: Time::ZERO, last: Time::ZERO }
    }

    /// Whether there is no unfinished line and any next byte begins a new one.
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
    pub fn begun(&self) -> Time {
        self.begun
    }

    /// Removes blanks from the front of `input`. Only valid between lines.
    pub fn skip_blanks(input: &mut &[u8]) {
        while let [first, rest @ ..] = *input
            && is_blank(*first)
        {
            *input = rest;
        }
    }

    /// Takes bytes from the front of `input` up to the end of a line. Takes all of them if no line ends in `input`.
    #[inline]
    pub fn next<'a>(&mut self, input: &mut &'a [u8], now: Time) -> Option<Framed<'a>> {
        if self.is_idle() {
            Lines::skip_blanks(input);
            if let Some(end) = memchr(b'\n', input)
                && end <= MAX_LINE_BYTES
            {
                let line = &input[..end];
                *input = &input[end + 1..];
                return Some(Framed::Unread(Line::Read(line)));
            }
        }
        self.next_piece(input, now)
    }

    /// Like [`Lines::next`], for a line that has already begun or does not end in the input.
    fn next_piece<'a>(&mut self, input: &mut &'a [u8], now: Time) -> Option<Framed<'a>> {
        if input.is_empty() {
            return None;
        }
        // The silence before these bytes was long enough to end the line, but the timer has not fired yet.
        if self.scan.patience().is_some_and(|pause| now >= self.last + pause)
            && let Some(line) = self.end_by_silence(now)
        {
            return Some(Framed::Line(line));
        }
        if !self.tail.is_empty()
            && self.scan.may_be_usual()
            && let Some(end) = memchr(b'\n', input)
            && !self.grows_too_long(&input[..end])
        {
            let piece = &input[..end];
            *input = &input[end + 1..];
            self.scan = Scan::START;
            return Some(Framed::Unread(self.take(piece)));
        }
        self.scan(input, now)
    }

    /// Takes back a line that is not valid JSON, to scan it byte by byte. `from` is the input before [`Lines::next`]
    /// returned the line.
    pub fn reread<'a>(&mut self, line: Line<'a>, from: &'a [u8], input: &mut &'a [u8]) {
        self.scan = Scan::CLOSELY;
        if let Line::Pieced(mut bytes) = line {
            let piece = from.len() - input.len() - 1;
            bytes.truncate(bytes.len() - piece);
            for byte in &bytes {
                self.scan.step(*byte);
            }
            self.tail = bytes;
        }
        *input = from;
    }

    /// Like [`Lines::next`], but examines every byte.
    fn scan<'a>(&mut self, input: &mut &'a [u8], now: Time) -> Option<Framed<'a>> {
        let bytes = *input;
        // The range of the input that belongs to the line.
        let mut start = 0;
        let mut end = 0;
        self.begun = if self.tail.is_empty() { now } else { self.begun };
        self.last = now;
        while let Some(&byte) = bytes.get(end) {
            let step = self.scan.step(byte);
            match step {
                Step::Take => {}
                Step::Drop | Step::Anew => {
                    self.tail = Vec::new();
                    self.begun = now;
                    start = end + usize::from(step == Step::Drop);
                }
                Step::EndBefore | Step::EndAfter => {
                    *input = &bytes[end + usize::from(step == Step::EndAfter)..];
                    return Some(Framed::Line(self.take(&bytes[start..end])));
                }
            }
            end += 1;
            if self.grows_too_long(&bytes[start..end]) {
                self.tail = Vec::new();
                *input = &bytes[end..];
                return Some(Framed::TooLong);
            }
        }
        *input = &[];
        self.tail.extend_from_slice(&bytes[start..]);
        None
    }

    /// Appends bytes to the unfinished line, or begins one. No line may end in them.
    pub fn keep(&mut self, piece: &[u8], now: Time) {
        let ended = self.scan(&mut &*piece, now);
        debug_assert!(ended.is_none(), "{ended:?}");
    }

    /// Ends the stream. The unfinished line counts as a line.
    pub fn finish(&mut self) -> Option<Line<'static>> {
        self.end()
    }

    /// When to call [`Lines::expire`]. `None` if there is no unfinished line.
    pub fn deadline(&self) -> Option<Time> {
        if self.tail.is_empty() {
            return None;
        }
        let slow = self.begun + LINE_DEADLINE;
        Some(self.scan.patience().map_or(slow, |pause| slow.min(self.last + pause)))
    }

    /// Ends the unfinished line if its deadline has passed: as a line or as [`Framed::TooSlow`].
    pub fn expire(&mut self, now: Time) -> Option<Framed<'static>> {
        if self.deadline().is_none_or(|deadline| now < deadline) {
            return None;
        }
        if self.scan.patience().is_some_and(|pause| now >= self.last + pause) {
            return self.end_by_silence(now).map(Framed::Line);
        }
        self.tail = Vec::new();
        self.scan = Scan::START;
        Some(Framed::TooSlow)
    }

    fn end_by_silence(&mut self, now: Time) -> Option<Line<'static>> {
        self.last = now;
        self.end()
    }

    /// Ends the unfinished line. `None` if it contains no message.
    fn end(&mut self) -> Option<Line<'static>> {
        let is_line = self.scan.end();
        let tail = mem::take(&mut self.tail);
        (is_line && !tail.is_empty()).then_some(Line::Pieced(tail))
    }

    /// Whether the line would be too long with `piece`. The limit does not count the `\n` or one `\r` before it, so one
    /// more byte is allowed if it is a `\r`.
    fn grows_too_long(&self, piece: &[u8]) -> bool {
        let length = self.tail.len() + piece.len();
        let ends_in_return = piece.last().or(self.tail.last()) == Some(&b'\r');
        length > MAX_LINE_BYTES + usize::from(ends_in_return)
    }

    /// Returns the unfinished line with `piece` appended.
    fn take<'a>(&mut self, piece: &'a [u8]) -> Line<'a> {
        if self.tail.is_empty() {
            return Line::Read(piece);
        }
        self.tail.extend_from_slice(piece);
        Line::Pieced(mem::take(&mut self.tail))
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
        Some(Framed::Line(Line::Read(text)))
    }

    /// The next line. Like a real caller, returns lines that are not valid JSON for another scan.
    fn next<'a>(lines: &mut Lines, input: &mut &'a [u8], now: Time) -> Option<Framed<'a>> {
        let before = *input;
        match lines.next(input, now)? {
            Framed::Unread(line) => {
                if serde_json::from_slice::<serde::de::IgnoredAny>(&line).is_ok() {
                    return Some(Framed::Line(line));
                }
                lines.reread(line, before, input);
                next(lines, input, now)
            }
            framed => Some(framed),
        }
    }

    /// All lines of a stream that arrives in pieces of `size` bytes, as text.
    fn all(stream: &[u8], size: usize) -> Vec<String> {
        let mut lines = Lines::new();
        let mut found = Vec::new();
        let mut note = |line: &[u8]| found.push(String::from_utf8_lossy(line.trim_ascii()).into_owned());
        for mut piece in stream.chunks(size) {
            while !piece.is_empty() {
                if let Some(Framed::Line(line)) = next(&mut lines, &mut piece, Time::ZERO) {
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
        let mut lines = Lines::new();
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
    fn a_usual_line_is_given_out_without_a_look_at_its_bytes() {
        let mut lines = Lines::new();
        let mut input: &[u8] = b"{\"a\":1}{\"b\":2}\n";
        assert!(matches!(lines.next(&mut input, Time::ZERO), Some(Framed::Unread(Line::Read(_)))));
    }

    #[test]
    fn blanks_alone_begin_no_line_and_no_deadline() {
        let mut lines = Lines::new();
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
            // Lengths with a byte that is also a bracket, a newline or a digit.
            binary(&[0, b'{']),
            binary(&[0, 0, 1, b'\n']),
            binary(&[b'2', 0, 0, 0]),
            binary(&[1, 0x2c]),
            format!("{length:<10}{one}{length:<10}{one}").into_bytes(),
            format!("{length:04}{one}\n{length:04}{one}\n").into_bytes(),
        ] {
            for size in [1, 2, 7, 1000] {
                assert_eq!(all(&stream, size), [one, one], "{} by {size}", String::from_utf8_lossy(&stream));
            }
        }
    }

    #[test]
    fn an_object_or_an_array_on_several_lines_is_one() {
        let object = "{\r\n    \"a\": 1,\r\n    \"b\": [\r\n        {\r\n\"c\": null}\r\n, 2\r\n]\r\n}";
        let array = "[\n  {\"a\": 1},\n  {\"b\":\n2}\n]";
        for size in [1, 3, 1000] {
            let stream = format!("{object}\n{array}\n{object}{object}");
            assert_eq!(all(stream.as_bytes(), size), [object, array, object, object]);
        }
    }

    #[test]
    fn what_is_no_json_is_one_line_with_all_that_is_the_rest_of_it() {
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
                assert_eq!(all(stream.as_bytes(), size), lines, "{stream} by {size}");
            }
        }
    }

    #[test]
    fn the_limit_counts_neither_newline_nor_return() {
        let longest = [&b"{\"a\":\""[..], &vec![b'x'; MAX_LINE_BYTES - 8], b"\"}"].concat();
        for (end, fits) in [("\n", true), ("\r\n", true), (" \n", false), ("\r\r\n", false)] {
            let whole = [&longest, end.as_bytes()].concat();
            let mut pieces = Lines::new();
            let mut found = None;
            for byte in &whole {
                found = found.or(next(&mut pieces, &mut std::slice::from_ref(byte), Time::ZERO));
            }
            let direct = next(&mut Lines::new(), &mut &whole[..], Time::ZERO);
            assert_eq!(direct, found, "{end:?}");
            assert_eq!(matches!(found, Some(Framed::Line(_))), fits, "{end:?}");
        }
    }

    #[test]
    fn an_endless_line_is_noticed_without_its_end_and_forgotten() {
        let mut lines = Lines::new();
        let flood = vec![b'{'; 1000];
        let mut fed = 0;
        while next(&mut lines, &mut &flood[..], Time::ZERO).is_none() {
            fed += flood.len();
            assert!(fed <= MAX_LINE_BYTES);
        }
        assert_eq!(lines.tail.capacity(), 0);
    }

    #[test]
    fn silence_ends_what_is_complete_or_can_never_be() {
        for text in
            ["{}", r#"{"a":{"b":"}"}}"#, r#"{"a":"\"}{"}"#, "{} \t", r#"{"a":"\\"}"#, "[1]", "hello", "{} x", "}{"]
        {
            let mut lines = Lines::new();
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
    fn an_object_that_is_open_waits_for_its_rest() {
        for text in ["{", r#"{"a":"}"#, r#"{"a":"\"}"#, r#"{"a":{}"#] {
            let mut lines = Lines::new();
            assert_eq!(next(&mut lines, &mut text.as_bytes(), Time::ZERO), None);
            assert_eq!(lines.deadline(), Some(Time::ZERO + LINE_DEADLINE), "{text}");
            assert_eq!(lines.expire(Time::ZERO + LINE_DEADLINE - MS), None);
            assert_eq!(lines.expire(Time::ZERO + LINE_DEADLINE), Some(Framed::TooSlow));
            assert_eq!((lines.deadline(), lines.tail.capacity()), (None, 0));
        }
    }

    #[test]
    fn an_object_that_is_open_at_a_newline_waits_for_a_moment() {
        let mut lines = Lines::new();
        assert_eq!(next(&mut lines, &mut &b"{\"a\":1\n"[..], Time::ZERO), None);
        assert_eq!(lines.deadline(), Some(Time::ZERO + OBJECT_PAUSE));
        assert_eq!(lines.expire(Time::ZERO + OBJECT_PAUSE), line(b"{\"a\":1\n"));
        // The rest of the object is dropped if it arrives at once. Later it is a line of its own.
        let now = Time::ZERO + OBJECT_PAUSE;
        assert_eq!(next(&mut lines, &mut &b"}\n"[..], now), None);
        assert_eq!(lines.deadline(), None);
        assert_eq!(next(&mut lines, &mut &b"}\n"[..], now + OBJECT_PAUSE), line(b"}"));
    }

    #[test]
    fn nuls_and_marks_alone_are_no_line() {
        for text in [&b"\0"[..], b"\0\0\0", b"\xef\xbb\xbf", b"\xef\xbb"] {
            let mut lines = Lines::new();
            assert_eq!(next(&mut lines, &mut &*text, Time::ZERO), None);
            assert_eq!(lines.expire(Time::ZERO + OBJECT_PAUSE), None, "{text:?}");
            assert_eq!((lines.deadline(), lines.tail.capacity()), (None, 0), "{text:?}");
            assert_eq!(next(&mut lines, &mut &*text, Time::ZERO), None);
            assert_eq!(lines.finish(), None);
        }
    }

    #[test]
    fn a_drip_does_not_move_the_line_deadline() {
        let mut lines = Lines::new();
        let mut now = Time::ZERO;
        for _ in 0..50 {
            assert_eq!(next(&mut lines, &mut &b"{"[..], now), None);
            now = now + Duration::from_secs(1);
        }
        assert_eq!(lines.deadline(), Some(Time::ZERO + LINE_DEADLINE));
    }

    #[test]
    fn silence_before_more_bytes_ends_the_line_though_no_timer_fired() {
        let mut lines = Lines::new();
        assert_eq!(next(&mut lines, &mut &b"{}"[..], Time::ZERO), None);
        let mut input: &[u8] = b"{\"b\":1}\n";
        let later = Time::ZERO + SILENCE_ENDS_LINE;
        assert_eq!(next(&mut lines, &mut input, later), line(b"{}"));
        assert_eq!(next(&mut lines, &mut input, later), line(b"{\"b\":1}"));
    }

    #[test]
    fn at_the_end_of_the_stream_any_rest_is_a_line() {
        let mut lines = Lines::new();
        assert_eq!(next(&mut lines, &mut &b"\n{\"a\""[..], Time::ZERO), None);
        assert_eq!(lines.finish().as_deref(), Some(&b"{\"a\""[..]));
        assert_eq!(lines.finish(), None);
    }

    #[test]
    fn a_message_that_came_whole_is_found_among_what_is_around_it() {
        for text in ["{\"a\":1}", "\u{feff}{\"a\":1}\r\n", "{\"a\":1}\0", "\0\u{7}{\"a\":1}", " {\"a\":1} {}"] {
            assert_eq!(
                first_in(text.as_bytes()).as_deref().map(<[u8]>::trim_ascii),
                Some(&b"{\"a\":1}"[..]),
                "{text:?}"
            );
        }
        assert_eq!((first_in(b""), first_in(b"\0")), (None, None));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]
        #[test]
        fn cuts_make_no_difference_to_any_bytes(
            pieces in proptest::collection::vec(proptest::sample::select(PIECES.to_vec()), 0..12), size in 1usize..9
        ) {
            let stream = pieces.concat();
            prop_assert_eq!(all(&stream, stream.len().max(1)), all(&stream, size));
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

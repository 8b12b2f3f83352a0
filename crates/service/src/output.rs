//! Splits the output of runs at UTF-8 boundaries, and keeps its tail.

use std::collections::VecDeque;

/// Joins characters that were split between two reads, so that the output can be shown as text. The bytes stay
/// unchanged.
#[derive(Debug, Default)]
pub(super) struct Utf8Joiner {
    /// Start of an incomplete character, at most three bytes.
    partial: Vec<u8>,
}

impl Utf8Joiner {
    /// Adds bytes and returns everything except an incomplete character at the end.
    pub(super) fn push(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut whole = std::mem::take(&mut self.partial);
        whole.extend_from_slice(bytes);
        self.partial = whole.split_off(whole.len() - incomplete_suffix_len(&whole));
        whole
    }

    /// Returns the remaining bytes at the end of the output.
    pub(super) fn flush(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.partial)
    }
}

/// Number of bytes at the end that may be the start of an incomplete character.
fn incomplete_suffix_len(bytes: &[u8]) -> usize {
    let is_incomplete =
        |tail| std::str::from_utf8(tail).is_err_and(|it| it.error_len().is_none() && it.valid_up_to() == 0);
    (1..=bytes.len().min(3)).find(|back| is_incomplete(&bytes[bytes.len() - back..])).unwrap_or(0)
}

/// Splits `bytes` into pieces of at most `max` bytes, which must be at least four. Characters are never split.
pub(super) fn utf8_chunks(bytes: &[u8], max: usize) -> impl Iterator<Item = &[u8]> {
    let mut rest = bytes;
    std::iter::from_fn(move || {
        let mut end = rest.len().min(max);
        if end < rest.len() {
            end -= incomplete_suffix_len(&rest[..end]);
        }
        let (piece, after) = rest.split_at(end);
        rest = after;
        (!piece.is_empty()).then_some(piece)
    })
}

/// A ring buffer with the last bytes of an output stream.
#[derive(Debug)]
pub(super) struct OutputTail {
    bytes: VecDeque<u8>,
    max: usize,
    /// Number of dropped bytes.
    dropped: u64,
}

impl OutputTail {
    /// Keeps the last `max` bytes.
    pub(super) fn new(max: usize) -> OutputTail {
        OutputTail { bytes: VecDeque::new(), max, dropped: 0 }
    }

    pub(super) fn push(&mut self, bytes: &[u8]) {
        let kept = &bytes[bytes.len().saturating_sub(self.max)..];
        let over = (self.bytes.len() + kept.len()).saturating_sub(self.max);
        self.bytes.drain(..over);
        self.bytes.extend(kept);
        self.dropped += (over + bytes.len() - kept.len()) as u64;
    }

    /// The last `max` bytes, and the number of bytes before them. An incomplete character at the start is dropped.
    pub(super) fn last_bytes(&self, max: usize) -> (Vec<u8>, u64) {
        let mut from = self.bytes.len().saturating_sub(max);
        if self.dropped > 0 || from > 0 {
            from += self.bytes.range(from..).take(3).take_while(|byte| **byte & 0xC0 == 0x80).count();
        }
        (self.bytes.range(from..).copied().collect(), self.dropped + from as u64)
    }

    /// The retained output as text, with invalid UTF-8 replaced.
    pub(super) fn text(&self) -> String {
        String::from_utf8_lossy(&self.last_bytes(self.max).0).into_owned()
    }
}

/// Start of a text for log messages: at most `max` bytes, on one line.
pub(super) fn log_excerpt(text: &str, max: usize) -> String {
    let end = (0..=max.min(text.len())).rev().find(|at| text.is_char_boundary(*at)).unwrap_or(0);
    let shown: String = text[..end].escape_debug().collect();
    // Quotes need no escaping here, and JSON contains many of them.
    let shown = shown.replace("\\\"", "\"").replace("\\'", "'");
    if text.len() > max { shown + "..." } else { shown }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn text_in_pieces_is_the_same_text(text in "\\PC{0,40}", cuts in prop::collection::vec(0usize..200, 0..8)) {
            let bytes = text.as_bytes();
            let mut cuts: Vec<usize> = cuts.into_iter().map(|cut| cut % (bytes.len() + 1)).collect();
            cuts.sort_unstable();
            let mut joiner = Utf8Joiner::default();
            let mut got = String::new();
            let mut from = 0;
            for cut in cuts.into_iter().chain([bytes.len()]) {
                got += &String::from_utf8(joiner.push(&bytes[from..cut])).expect("only whole characters");
                from = cut;
            }
            prop_assert!(joiner.flush().is_empty());
            prop_assert_eq!(got, text);
        }

        #[test]
        fn no_byte_is_changed_and_nothing_is_held_back_for_long(bytes in prop::collection::vec(any::<u8>(), 0..60)) {
            let mut joiner = Utf8Joiner::default();
            let mut got = Vec::new();
            for byte in &bytes {
                got.extend(joiner.push(&[*byte]));
                prop_assert!(joiner.partial.len() <= 3);
            }
            got.extend(joiner.flush());
            prop_assert_eq!(got, bytes);
        }

        #[test]
        fn pieces_cover_the_text_and_respect_the_limit(text in "\\PC{0,60}", max in 4usize..20) {
            let all: Vec<&[u8]> = utf8_chunks(text.as_bytes(), max).collect();
            prop_assert!(all.iter().all(|piece| !piece.is_empty() && piece.len() <= max));
            prop_assert!(all.iter().all(|piece| std::str::from_utf8(piece).is_ok()));
            prop_assert_eq!(all.concat(), text.into_bytes());
        }

        #[test]
        fn splitting_arbitrary_bytes_loses_none(bytes in prop::collection::vec(any::<u8>(), 0..60), max in 4usize..20) {
            prop_assert_eq!(utf8_chunks(&bytes, max).collect::<Vec<_>>().concat(), bytes);
        }

        #[test]
        fn a_tail_keeps_the_last_bytes(parts in prop::collection::vec(prop::collection::vec(b'a'..=b'z', 0..12), 0..8)) {
            let mut tail = OutputTail::new(10);
            for part in parts.iter() { tail.push(part); }
            let all = parts.concat();
            for max in [10, 4] {
                let from = all.len().saturating_sub(max);
                prop_assert_eq!(tail.last_bytes(max), (all[from..].to_vec(), from as u64));
            }
        }
    }

    #[test]
    fn a_character_that_is_cut_off_at_the_front_is_left_out() {
        let mut tail = OutputTail::new(4);
        tail.push("aéé".as_bytes());
        assert_eq!(tail.last_bytes(4), ("éé".into(), 1));
        assert_eq!(tail.last_bytes(3), ("é".into(), 3));
    }

    #[test]
    fn an_excerpt_is_one_short_line() {
        assert_eq!(log_excerpt("{\"a\"}\n\u{1b}[2J", 100), "{\"a\"}\\n\\u{1b}[2J");
        assert_eq!(log_excerpt("abcdef", 3), "abc...");
    }
}

//! Processes the output of runs: splits it at character boundaries, and keeps its end.

use std::collections::VecDeque;

/// Joins characters that were split between two reads, so that the output can be shown as text. The bytes stay
/// unchanged.
#[derive(Debug, Default)]
pub(super) struct Joiner {
    /// Start of an incomplete character, at most three bytes.
    begun: Vec<u8>,
}

impl Joiner {
    /// Adds bytes and returns everything except an incomplete character at the end.
    pub(super) fn whole(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut whole = std::mem::take(&mut self.begun);
        whole.extend_from_slice(bytes);
        self.begun = whole.split_off(whole.len() - unfinished(&whole));
        whole
    }

    /// Returns the remaining bytes at the end of the output.
    pub(super) fn rest(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.begun)
    }
}

/// Number of bytes at the end that may be the start of an incomplete character.
fn unfinished(bytes: &[u8]) -> usize {
    let is_begun = |tail| std::str::from_utf8(tail).is_err_and(|it| it.error_len().is_none() && it.valid_up_to() == 0);
    (1..=bytes.len().min(3)).find(|back| is_begun(&bytes[bytes.len() - back..])).unwrap_or(0)
}

/// Splits `bytes` into pieces of at most `most` bytes, which must be at least four. Characters are never split.
pub(super) fn pieces(bytes: &[u8], most: usize) -> impl Iterator<Item = &[u8]> {
    let mut rest = bytes;
    std::iter::from_fn(move || {
        let mut end = rest.len().min(most);
        if end < rest.len() {
            end -= unfinished(&rest[..end]);
        }
        let (piece, after) = rest.split_at(end);
        rest = after;
        (!piece.is_empty()).then_some(piece)
    })
}

/// Keeps the end of an output.
#[derive(Debug)]
pub(super) struct Tail {
    bytes: VecDeque<u8>,
    most: usize,
    /// Number of dropped bytes.
    left_out: u64,
}

impl Tail {
    /// Keeps the last `most` bytes.
    pub(super) fn new(most: usize) -> Tail {
        Tail { bytes: VecDeque::new(), most, left_out: 0 }
    }

    /// Adds output.
    pub(super) fn push(&mut self, bytes: &[u8]) {
        let kept = &bytes[bytes.len().saturating_sub(self.most)..];
        let over = (self.bytes.len() + kept.len()).saturating_sub(self.most);
        self.bytes.drain(..over);
        self.bytes.extend(kept);
        self.left_out += (over + bytes.len() - kept.len()) as u64;
    }

    /// The last `most` bytes, and the number of bytes before them. An incomplete character at the start is dropped.
    pub(super) fn end(&self, most: usize) -> (Vec<u8>, u64) {
        let mut from = self.bytes.len().saturating_sub(most);
        if self.left_out > 0 || from > 0 {
            from += self.bytes.range(from..).take(3).take_while(|byte| **byte & 0xC0 == 0x80).count();
        }
        (self.bytes.range(from..).copied().collect(), self.left_out + from as u64)
    }

    /// The kept output as text, for people.
    pub(super) fn text(&self) -> String {
        String::from_utf8_lossy(&self.end(self.most).0).into_owned()
    }
}

/// Start of a text for log messages: at most `most` bytes, on one line.
pub(super) fn head(text: &str, most: usize) -> String {
    let end = (0..=most.min(text.len())).rev().find(|at| text.is_char_boundary(*at)).unwrap_or(0);
    let shown: String = text[..end].escape_debug().collect();
    // Quotes need no escaping here, and JSON contains many of them.
    let shown = shown.replace("\\\"", "\"").replace("\\'", "'");
    if text.len() > most { shown + "..." } else { shown }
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
            let mut joiner = Joiner::default();
            let mut got = String::new();
            let mut from = 0;
            for cut in cuts.into_iter().chain([bytes.len()]) {
                got += &String::from_utf8(joiner.whole(&bytes[from..cut])).expect("only whole characters");
                from = cut;
            }
            prop_assert!(joiner.rest().is_empty());
            prop_assert_eq!(got, text);
        }

        #[test]
        fn no_byte_is_changed_and_nothing_is_held_back_for_long(bytes in prop::collection::vec(any::<u8>(), 0..60)) {
            let mut joiner = Joiner::default();
            let mut got = Vec::new();
            for byte in &bytes {
                got.extend(joiner.whole(&[*byte]));
                prop_assert!(joiner.begun.len() <= 3);
            }
            got.extend(joiner.rest());
            prop_assert_eq!(got, bytes);
        }

        #[test]
        fn pieces_are_all_of_it_and_short(text in "\\PC{0,60}", most in 4usize..20) {
            let all: Vec<&[u8]> = pieces(text.as_bytes(), most).collect();
            prop_assert!(all.iter().all(|piece| !piece.is_empty() && piece.len() <= most));
            prop_assert!(all.iter().all(|piece| std::str::from_utf8(piece).is_ok()));
            prop_assert_eq!(all.concat(), text.into_bytes());
        }

        #[test]
        fn pieces_of_any_bytes_are_all_of_them(bytes in prop::collection::vec(any::<u8>(), 0..60), most in 4usize..20) {
            prop_assert_eq!(pieces(&bytes, most).collect::<Vec<_>>().concat(), bytes);
        }

        #[test]
        fn a_tail_is_the_end_of_all(parts in prop::collection::vec(prop::collection::vec(b'a'..=b'z', 0..12), 0..8)) {
            let mut tail = Tail::new(10);
            for part in parts.iter() { tail.push(part); }
            let all = parts.concat();
            for most in [10, 4] {
                let from = all.len().saturating_sub(most);
                prop_assert_eq!(tail.end(most), (all[from..].to_vec(), from as u64));
            }
        }
    }

    #[test]
    fn a_character_that_is_cut_off_at_the_front_is_left_out() {
        let mut tail = Tail::new(4);
        tail.push("aéé".as_bytes());
        assert_eq!(tail.end(4), ("éé".into(), 1));
        assert_eq!(tail.end(3), ("é".into(), 3));
    }

    #[test]
    fn a_head_is_one_short_line() {
        assert_eq!(head("{\"a\"}\n\u{1b}[2J", 100), "{\"a\"}\\n\\u{1b}[2J");
        assert_eq!(head("abcdef", 3), "abc...");
    }
}

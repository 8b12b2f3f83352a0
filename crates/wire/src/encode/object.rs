//! A streaming JSON writer that appends fields directly to the output buffer.

use std::time::Duration;

use crate::declaration::declare::Declared;
use crate::declaration::scan::{both_ends, is_special, plain_prefix_len};
use crate::{Address, Json, MAX_LINE_BYTES, Permille, RequestId};

/// Writes one JSON object. Keys are not escaped, because they are constants of this program.
pub struct ObjectWriter<'o> {
    pub(super) out: &'o mut Vec<u8>,
    /// The offset of the object in `out`. Every key is written with a leading comma, and the first comma, at this
    /// offset, is later replaced by `{`.
    pub(super) start: usize,
    /// Whether the last paginated list written was truncated. `None` if there was no such list, or if its `MORE` flag
    /// has already been written.
    pub(crate) page: Option<bool>,
}

// These methods are inlined, so that each key and its punctuation compile to a few constant stores.
impl<'o> ObjectWriter<'o> {
    /// Starts an object at the end of `out`.
    #[inline(always)]
    pub fn begin(out: &'o mut Vec<u8>) -> ObjectWriter<'o> {
        let start = out.len();
        ObjectWriter { out, start, page: None }
    }

    /// Ends the object and the line: writes `}` and a newline.
    #[inline(always)]
    pub(crate) fn end(self) {
        self.open_brace().extend_from_slice(b"}\n");
    }

    /// Closes the object without ending the line.
    pub fn close(self) {
        self.open_brace().push(b'}');
    }

    /// Writes `{` at the beginning of the object, and returns the buffer, which still lacks the `}`.
    #[inline(always)]
    fn open_brace(self) -> &'o mut Vec<u8> {
        match self.out.get_mut(self.start) {
            Some(comma) => *comma = b'{',
            None => self.out.push(b'{'),
        }
        self.out
    }

    /// Writes the key of the next value, and the punctuation around the key.
    #[inline(always)]
    pub(crate) fn key(&mut self, key: &str) {
        push_joined(self.out, [",\"", key, "\":"]);
    }

    /// Writes a string field.
    #[inline(always)]
    pub fn text(mut self, key: &str, text: &str) -> ObjectWriter<'o> {
        self.key(key);
        push_text(self.out, text);
        self
    }

    /// Writes a constant string that needs no escaping, in one operation with its key.
    #[inline(always)]
    pub(crate) fn constant(self, key: &str, word: &str) -> ObjectWriter<'o> {
        debug_assert!(!word.bytes().any(is_special), "{word:?}");
        push_joined(self.out, [",\"", key, "\":\"", word, "\""]);
        self
    }

    /// Writes a list of strings.
    pub(crate) fn texts<'t>(self, key: &str, texts: impl IntoIterator<Item = &'t str>) -> ObjectWriter<'o> {
        self.each(key, texts, |text, out| push_text(out, text))
    }

    /// Writes a list, cut after the last item that keeps the line within `space` bytes. Returns whether it was cut.
    ///
    /// The first item is always written. Otherwise a paginating client would get an empty page and request it again for
    /// ever.
    pub(crate) fn list<T>(
        mut self,
        key: &str,
        space: usize,
        items: impl IntoIterator<Item = T>,
        mut write: impl FnMut(T, &mut Vec<u8>),
    ) -> (ObjectWriter<'o>, bool) {
        self.key(key);
        self.out.push(b'[');
        for (nth, item) in items.into_iter().enumerate() {
            let before = self.out.len();
            if nth > 0 {
                self.out.push(b',');
            }
            write(item, self.out);
            if nth > 0 && self.out.len() - self.start > space {
                self.out.truncate(before);
                self.out.push(b']');
                return (self, true);
            }
        }
        self.out.push(b']');
        (self, false)
    }

    /// Writes a list without a size limit.
    pub fn each<T>(
        self,
        key: &str,
        items: impl IntoIterator<Item = T>,
        write: impl FnMut(T, &mut Vec<u8>),
    ) -> ObjectWriter<'o> {
        self.list(key, usize::MAX, items, write).0
    }

    /// Writes the fields of a [`Declared`] struct into this object.
    #[inline(always)]
    pub(crate) fn flatten<T: Declared>(self, fields: &T) -> ObjectWriter<'o> {
        fields.write(self)
    }

    /// The output buffer, which ends with the line being written.
    #[inline(always)]
    pub(crate) fn out(&mut self) -> &mut Vec<u8> {
        self.out
    }

    /// The number of bytes written for this object so far.
    pub(crate) fn length(&self) -> usize {
        self.out.len() - self.start
    }

    /// Writes a raw JSON value.
    #[inline(always)]
    pub fn json(mut self, key: &str, json: &Json) -> ObjectWriter<'o> {
        self.key(key);
        self.out.extend_from_slice(json.as_str().as_bytes());
        self
    }

    /// Writes a human-readable text, truncated so that the line is at most [`MAX_LINE_BYTES`] long. No other long field
    /// may follow it.
    pub(crate) fn message_text(self, key: &str, text: &str) -> ObjectWriter<'o> {
        // Space for the key itself and for what follows the text: a flag or a `CAUSE`.
        const RESERVE: usize = 64;
        let space = (MAX_LINE_BYTES - RESERVE).saturating_sub(self.length());
        self.text(key, truncate_to_fit(text, space))
    }

    /// Writes a human-readable text, truncated to at most `space` bytes of JSON.
    pub(crate) fn truncated_text(self, key: &str, text: &str, space: usize) -> ObjectWriter<'o> {
        self.text(key, truncate_to_fit(text, space))
    }

    /// Writes an address as a string.
    pub(crate) fn address(self, key: &str, address: &Address) -> ObjectWriter<'o> {
        self.text(key, &address.to_string())
    }

    /// Writes a string field, unless it is `None`.
    #[inline(always)]
    pub(crate) fn maybe(self, key: &str, text: Option<&str>) -> ObjectWriter<'o> {
        match text {
            Some(text) => self.text(key, text),
            None => self,
        }
    }

    /// Writes the request `ID`, unless it is `None`.
    #[inline(always)]
    pub(crate) fn id(self, id: Option<&RequestId>) -> ObjectWriter<'o> {
        self.maybe("ID", id.map(RequestId::as_str))
    }

    /// Writes an integer field.
    #[inline(always)]
    pub fn number(mut self, key: &str, number: u64) -> ObjectWriter<'o> {
        self.key(key);
        push_number(self.out, number);
        self
    }

    /// Writes a boolean field.
    #[inline(always)]
    pub(crate) fn flag(mut self, key: &str, flag: bool) -> ObjectWriter<'o> {
        self.key(key);
        self.out.extend_from_slice(if flag { b"true" } else { b"false" });
        self
    }

    /// Writes a duration in whole milliseconds.
    #[inline(always)]
    pub fn millis(self, key: &str, duration: Duration) -> ObjectWriter<'o> {
        let seconds = duration.as_secs().saturating_mul(1000);
        self.number(key, seconds.saturating_add(u64::from(duration.subsec_millis())))
    }

    /// Writes a boolean field only if it is `true`.
    #[inline(always)]
    pub(crate) fn flag_if_set(self, key: &str, flag: bool) -> ObjectWriter<'o> {
        if flag { self.flag(key, true) } else { self }
    }

    /// Writes a percentage with one decimal place.
    pub(super) fn percent(mut self, key: &str, share: Permille) -> ObjectWriter<'o> {
        self.key(key);
        push_decimal(self.out, share.get() / 10, share.get() % 10, 1);
        self
    }

    /// Writes `number / 1000` with one to three decimal places.
    pub(crate) fn thousandths(mut self, key: &str, number: u64) -> ObjectWriter<'o> {
        self.key(key);
        push_thousandths(self.out, number);
        self
    }
}

/// Writes `number / 1000` with one to three decimal places.
pub(crate) fn push_thousandths(out: &mut Vec<u8>, number: u64) {
    let whole = number / 1000;
    let rest = number % 1000;
    match rest {
        rest if rest % 100 == 0 => push_decimal(out, whole, rest / 100, 1),
        rest if rest % 10 == 0 => push_decimal(out, whole, rest / 10, 2),
        rest => push_decimal(out, whole, rest, 3),
    }
}

/// Writes a decimal number. `rest` is its fractional part, as an integer of `digits` digits (1 to 3).
pub(crate) fn push_decimal(out: &mut Vec<u8>, whole: u64, rest: u64, digits: usize) {
    push_number(out, whole);
    out.push(b'.');
    let digit = |power: u64| b'0' + (rest / power % 10) as u8;
    out.extend_from_slice(&[digit(100), digit(10), digit(1)][3 - digits..]);
}

/// The longest prefix of `text` that takes at most `space` bytes as a JSON string without its quotes.
fn truncate_to_fit(text: &str, space: usize) -> &str {
    // An escape takes at most six bytes, so a text this short always fits.
    if text.len().saturating_mul(6) <= space {
        return text;
    }
    let mut length = 0;
    for (at, ch) in text.char_indices() {
        length += match ch {
            '"' | '\\' | '\n' | '\r' | '\t' | '\u{8}' | '\u{c}' => 2,
            ch if ch < ' ' => 6,
            ch => ch.len_utf8(),
        };
        if length > space {
            return &text[..at];
        }
    }
    text
}

/// Writes a string in quotes.
pub(crate) fn push_text(out: &mut Vec<u8>, text: &str) {
    match text.len() {
        ..4 => push_short::<2>(out, text),
        4..8 => push_short::<4>(out, text),
        8..16 => push_short::<8>(out, text),
        16..32 => push_short::<16>(out, text),
        _ => push_short::<32>(out, text),
    }
}

/// Fast path for short strings such as ids and names. A string of `N` to `2 * N` bytes is checked and copied as two
/// overlapping halves, without loops or calls.
#[inline(never)]
fn push_short<const N: usize>(out: &mut Vec<u8>, text: &str) {
    let bytes = text.as_bytes();
    let start = out.len();
    let length = text.len();
    if length > 2 * N || out.capacity() - start < 2 * N + 2 || !both_ends::<N>(bytes, |byte| !is_special(byte)) {
        return push_any(out, text);
    }
    out.extend_from_slice(&[b'"'; 66][..2 * N + 2]);
    let space = &mut out[start + 1..];
    space[..N].copy_from_slice(&bytes[..N]);
    space[length - N..length].copy_from_slice(&bytes[length - N..]);
    out.truncate(start + length + 2);
}

#[inline(never)]
fn push_any(out: &mut Vec<u8>, text: &str) {
    if plain_prefix_len(text.as_bytes()) < text.len() {
        return serde_json::to_writer(out, text).expect("writing a string into memory cannot fail");
    }
    out.push(b'"');
    out.extend_from_slice(text.as_bytes());
    out.push(b'"');
}

/// Writes several texts one after another.
#[inline(always)]
fn push_joined<const N: usize>(out: &mut Vec<u8>, texts: [&str; N]) {
    // If all texts are constants, the compiler joins them in advance, and writes the result without a call.
    let mut joined = [0; 64];
    let mut length = 0;
    for text in texts {
        let Some(space) = joined.get_mut(length..length + text.len()) else {
            return texts.iter().for_each(|text| out.extend_from_slice(text.as_bytes()));
        };
        space.copy_from_slice(text.as_bytes());
        length += text.len();
    }
    out.extend_from_slice(&joined[..length]);
}

#[inline]
pub fn push_number(out: &mut Vec<u8>, number: u64) {
    match u8::try_from(number) {
        Ok(digit @ 0..=9) => out.push(b'0' + digit),
        _ => push_digits(out, number),
    }
}

fn push_digits(out: &mut Vec<u8>, number: u64) {
    const EIGHT_DIGITS: u64 = 100_000_000;
    let high = number / EIGHT_DIGITS;
    let low = number % EIGHT_DIGITS;
    if high > 0 {
        push_number(out, high);
    }
    // Splits the number into groups of four, two and one digits, packed into one `u64`. Each multiplication divides all
    // groups at once, by 100 and then by 10.
    let fours = (low / 10_000) | ((low % 10_000) << 32);
    let hundreds = ((fours * 10_486) >> 20) & 0x7f_0000_007f;
    let pairs = hundreds | ((fours - 100 * hundreds) << 16);
    let tens = ((pairs * 103) >> 10) & 0xf_000f_000f_000f;
    let digits = tens | ((pairs - 10 * tens) << 8);
    let zeros = if high > 0 { 0 } else { (digits | 1 << 56).trailing_zeros() as usize / 8 };
    out.extend_from_slice(&((digits | u64::from_le_bytes([b'0'; 8])) >> (8 * zeros)).to_le_bytes());
    out.truncate(out.len() - zeros);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(write: impl for<'o> FnOnce(ObjectWriter<'o>) -> ObjectWriter<'o>) -> String {
        // Start with a non-empty buffer, as when a connection already has output queued.
        let mut out = b"before\n".to_vec();
        // Reserve spare capacity, or short texts would not take their fast path.
        out.reserve(100);
        write(ObjectWriter::begin(&mut out)).end();
        let line = String::from_utf8(out).unwrap();
        line.strip_prefix("before\n").unwrap().to_owned()
    }

    #[test]
    fn strings_of_every_length_match_serde_json() {
        for length in 0..70 {
            let plain: String = ('0'..='9').cycle().take(length).collect();
            let json = |text: &str| serde_json::to_string(text).unwrap();
            assert_eq!(line(|o| o.text("KEY", &plain)), format!("{{\"KEY\":{}}}\n", json(&plain)));
            assert_eq!(line(|o| o.text("A", &plain).text("B", "x")), format!("{{\"A\":\"{plain}\",\"B\":\"x\"}}\n"));
            assert_eq!(line(|o| o.constant("A", &plain)), format!("{{\"A\":\"{plain}\"}}\n"));
            for special in ["\"", "\\", "\n", "\u{1f}", "é", "\u{7f}"] {
                for at in 0..=length {
                    let text = format!("{}{special}{}", &plain[..at], &plain[at..]);
                    assert_eq!(line(|o| o.text("KEY", &text)), format!("{{\"KEY\":{}}}\n", json(&text)));
                }
            }
        }
    }

    #[test]
    fn keys_may_be_longer_than_any_of_ours() {
        let key = "K".repeat(200);
        assert_eq!(line(|o| o.number(&key, 1).text(&key, "x")), format!("{{\"{key}\":1,\"{key}\":\"x\"}}\n"));
    }

    #[test]
    fn objects_nest_and_may_be_empty() {
        assert_eq!(line(|o| o), "{}\n");
        let empty = |_, out: &mut Vec<u8>| ObjectWriter::begin(out).close();
        assert_eq!(line(|o| o.list("A", 99, [1, 2], empty).0), "{\"A\":[{},{}]}\n");
    }

    #[test]
    fn numbers_and_durations_are_whole() {
        let mut numbers = vec![0, u64::MAX];
        numbers.extend((0..20).flat_map(|power| [10_u64.pow(power) - 1, 10_u64.pow(power), 10_u64.pow(power) + 1]));
        numbers.extend((0..10_000).flat_map(|four| [four, four * 10_001]));
        for number in numbers {
            assert_eq!(line(|o| o.number("A", number)), format!("{{\"A\":{number}}}\n"));
            assert_eq!(line(|o| o.millis("A", Duration::from_millis(number))), format!("{{\"A\":{number}}}\n"));
        }
        assert_eq!(line(|o| o.millis("A", Duration::from_micros(1_999))), "{\"A\":1}\n");
        assert_eq!(line(|o| o.millis("A", Duration::MAX)), format!("{{\"A\":{}}}\n", u64::MAX));
    }
}

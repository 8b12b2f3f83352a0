//! Splits a plain object into its fields in less than half the time that the parser takes.
//!
//! A plain object has keys without escapes and is not nested deeply. All other text goes to the parser, above all what
//! is invalid, so that only one place decides what is an error and how it is worded. This code may refuse any text. It
//! must never accept a text that the parser refuses or reads differently, and its tests check that.

use std::borrow::Cow;

use super::parts::Part;

/// Deepest nesting of objects and arrays in a value. [`Scan::skip_value`] stores one bit for each level in a `u64`.
const MAX_DEPTH: u32 = 64;

/// The fields of a JSON object. `None` means that the parser must read the text.
pub(crate) fn object(text: &str) -> Option<Vec<Part<'_>>> {
    let mut scan = Scan { text, bytes: text.as_bytes(), at: 0 };
    let parts = scan.object()?;
    scan.skip_blanks();
    (scan.at == text.len()).then_some(parts)
}

/// Whether all bytes pass a test. Most texts are ids and names, for which this needs no loop.
#[inline(always)]
pub(crate) fn all_bytes(text: &str, test: impl Fn(u8) -> bool) -> bool {
    match text.len() {
        4..8 => both_ends::<4>(text.as_bytes(), test),
        8..16 => both_ends::<8>(text.as_bytes(), test),
        16..32 => both_ends::<16>(text.as_bytes(), test),
        _ => text.bytes().fold(true, |all, byte| all & test(byte)),
    }
}

/// Whether there are at least `N` bytes, and the first and the last `N` pass a test. The compiler tests them all at
/// once.
#[inline(always)]
pub(crate) fn both_ends<const N: usize>(bytes: &[u8], test: impl Fn(u8) -> bool) -> bool {
    let (Some(first), Some(last)) = (bytes.first_chunk::<N>(), bytes.last_chunk::<N>()) else { return false };
    let mut all = true;
    for (first, last) in first.iter().zip(last) {
        all &= test(*first) & test(*last);
    }
    all
}

/// Length in bytes of the JSON value at the start of a text. `None` if there is none, or if only the parser can decide.
pub(crate) fn value_length(text: &str) -> Option<usize> {
    let mut scan = Scan { text, bytes: text.as_bytes(), at: 0 };
    scan.skip_value()?;
    Some(scan.at)
}

/// The number of bytes before the first quote, backslash or control character, or before the end.
#[inline]
pub(crate) fn plain_bytes(bytes: &[u8]) -> usize {
    let Some(head) = bytes.first_chunk() else { return bytes.iter().take_while(|byte| !is_special(**byte)).count() };
    first_special(head).unwrap_or_else(|| many_plain_bytes(bytes))
}

/// Like [`plain_bytes`], if the first 16 bytes are plain. Whether a chunk has a special byte is found faster than
/// where.
#[inline(never)]
fn many_plain_bytes(bytes: &[u8]) -> usize {
    let mut rest = &bytes[16..];
    while let Some((chunk, next)) = rest.split_first_chunk::<16>()
        && both_ends::<16>(chunk, |byte| !is_special(byte))
    {
        rest = next;
    }
    // At the end of the text, the last chunk overlaps with plain bytes.
    let at = bytes.len() - rest.len().max(16);
    at + bytes[at..].first_chunk().and_then(first_special).unwrap_or(16)
}

/// The position of the first quote, backslash or control character: [`is_special`] for eight bytes at once, twice.
#[inline(always)]
fn first_special(bytes: &[u8; 16]) -> Option<usize> {
    const ONES: u64 = u64::MAX / 255;
    for (nth, half) in bytes.as_chunks().0.iter().enumerate() {
        let half = u64::from_le_bytes(*half);
        // Sets the high bit of each byte below `limit`. The subtraction borrows from the following bytes, so only the
        // first mark is certain.
        let below = |flip: u8, limit: u64| (half ^ (ONES * u64::from(flip))).wrapping_sub(ONES * limit);
        let marks = (below(2, 0x21) | below(b'\\', 1)) & !half & (ONES << 7);
        if marks != 0 {
            return Some(8 * nth + marks.trailing_zeros() as usize / 8);
        }
    }
    None
}

/// Whether a byte ends a JSON string or must be escaped in one.
// Uses `|` without short-circuiting, so that the compiler can check many bytes at once.
#[inline(always)]
pub(crate) fn is_special(byte: u8) -> bool {
    // Flipping this bit exchanges the quote with the blank, which follows the control characters. That saves a
    // comparison.
    (byte ^ 2 <= b' ') | (byte == b'\\')
}

struct Scan<'a> {
    text: &'a str,
    /// The bytes of `text`.
    bytes: &'a [u8],
    /// Position of the next byte to read.
    at: usize,
}

impl<'a> Scan<'a> {
    fn object(&mut self) -> Option<Vec<Part<'a>>> {
        let mut parts = Vec::with_capacity(16);
        self.take(b'{')?;
        if self.take(b'}').is_some() {
            return Some(parts);
        }
        loop {
            self.take(b'"')?;
            let start = self.at;
            self.skip_to_special();
            let key = &self.text[start..self.at];
            self.next_is(b'"').then_some(())?;
            self.take(b':')?;
            self.skip_blanks();
            let start = self.at;
            self.skip_value()?;
            parts.push((Cow::Borrowed(key), &self.text[start..self.at]));
            if self.take(b',').is_none() {
                self.take(b'}')?;
                return Some(parts);
            }
        }
    }

    fn peek(&self) -> Option<u8> {
        self.bytes.get(self.at).copied()
    }

    /// Takes the next byte if it equals `byte`.
    fn next_is(&mut self, byte: u8) -> bool {
        let is = self.peek() == Some(byte);
        self.at += usize::from(is);
        is
    }

    /// Skips blanks and takes `byte`. If another byte follows, only the blanks are taken.
    fn take(&mut self, byte: u8) -> Option<()> {
        if self.next_is(byte) {
            return Some(());
        }
        self.skip_blanks();
        self.next_is(byte).then_some(())
    }

    fn skip_blanks(&mut self) {
        while self.peek().is_some_and(mutirao_primitives::line::is_blank) {
            self.at += 1;
        }
    }

    /// Takes `word` if it comes next.
    fn word(&mut self, word: &[u8]) -> Option<()> {
        self.bytes[self.at..].starts_with(word).then(|| self.at += word.len())
    }

    /// Skips to the next quote, backslash or control character, or to the end.
    fn skip_to_special(&mut self) {
        self.at += plain_bytes(&self.bytes[self.at..]);
    }

    /// Takes a value of any kind.
    fn skip_value(&mut self) -> Option<()> {
        // One bit for each open bracket, the innermost lowest: 1 for an object, 0 for an array.
        let mut open = 0_u64;
        let mut depth = 0;
        loop {
            match self.peek()? {
                b'"' => {
                    self.at += 1;
                    self.skip_string()?;
                }
                b'-' | b'0'..=b'9' => self.number()?,
                b't' => self.word(b"true")?,
                b'f' => self.word(b"false")?,
                b'n' => self.word(b"null")?,
                byte @ (b'{' | b'[') if depth < MAX_DEPTH => {
                    self.at += 1;
                    if byte == b'{' && self.take(b'}').is_none() {
                        open = open << 1 | 1;
                        depth += 1;
                        self.skip_key()?;
                        continue;
                    }
                    if byte == b'[' && self.take(b']').is_none() {
                        open <<= 1;
                        depth += 1;
                        continue;
                    }
                }
                _ => return None,
            }
            // A value has ended. It may have been the last one in its object or array.
            loop {
                if depth == 0 {
                    return Some(());
                }
                let object = open & 1 == 1;
                if self.take(b',').is_some() {
                    if object {
                        self.skip_key()?;
                    } else {
                        self.skip_blanks();
                    }
                    break;
                }
                self.take(if object { b'}' } else { b']' })?;
                open >>= 1;
                depth -= 1;
            }
        }
    }

    /// Takes a key that is ignored, its colon, and the blanks before the value.
    fn skip_key(&mut self) -> Option<()> {
        self.take(b'"')?;
        self.skip_string()?;
        self.take(b':')?;
        self.skip_blanks();
        Some(())
    }

    /// Takes the rest of a string that may have escapes, and its closing quote.
    fn skip_string(&mut self) -> Option<()> {
        loop {
            self.skip_to_special();
            if self.next_is(b'"') {
                return Some(());
            }
            self.next_is(b'\\').then_some(())?;
            match self.peek()? {
                b'"' | b'\\' | b'/' | b'b' | b'f' | b'n' | b'r' | b't' => self.at += 1,
                b'u' => {
                    let digits = self.bytes.get(self.at + 1..self.at + 5)?;
                    digits.iter().all(u8::is_ascii_hexdigit).then_some(())?;
                    self.at += 5;
                }
                _ => return None,
            }
        }
    }

    fn number(&mut self) -> Option<()> {
        self.next_is(b'-');
        if !self.next_is(b'0') {
            self.digits()?;
        } else if self.peek().is_some_and(|byte| byte.is_ascii_digit()) {
            return None;
        }
        if self.next_is(b'.') {
            self.digits()?;
        }
        if self.next_is(b'e') || self.next_is(b'E') {
            let _sign = self.next_is(b'+') || self.next_is(b'-');
            self.digits()?;
        }
        Some(())
    }

    /// Takes one or more digits.
    fn digits(&mut self) -> Option<()> {
        let start = self.at;
        while self.peek().is_some_and(|byte| byte.is_ascii_digit()) {
            self.at += 1;
        }
        (self.at > start).then_some(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::strategy::ValueTree;

    use super::*;
    use crate::declaration::parts::Parts;

    fn parsed(text: &str) -> Option<Vec<Part<'_>>> {
        serde_json::from_str::<Parts<'_>>(text).ok().map(|parts| parts.all().to_vec())
    }

    /// Checks that the parser accepts every text that the scan accepts, and gives the same fields.
    fn agrees(text: &str) -> Result<bool, String> {
        let Some(scanned) = object(text) else { return Ok(false) };
        match parsed(text) {
            Some(parsed) if parsed == scanned => Ok(true),
            parsed => Err(format!("{text:?}: {scanned:?}, and the parser {parsed:?}")),
        }
    }

    #[test]
    fn what_nodes_say_to_each_other_is_plain() {
        for line in [
            r#"{"TASK":"SUBMIT","ID":"7","SERVICE":"bench","WAIT_MS":60000,"PARAMS":"0123456789abcdef"}"#,
            r#"{"TASK":"SUBMIT","SERVICE":"a.b","PARAMS":{"n":[1,-2.5e+3,{"a\"b":"\u00e9\\"}, true ,null,{},[]],"é":0}}"#,
            r#"{"STATUS":"OK","TASK":"JOB","WORKER_UUID":"w","JOB_ID":"3fa9c1d2-7-42","ATTEMPT":1,"RESULT":"\n"}"#,
            r#"{"TASK":"JOB","JOB_ID":"3fa9c1d2-7-42","ATTEMPT":1,"SERVICE":"a","METHOD":"run","PARAMS":null,"TIMEOUT_MS":9}"#,
            r#"{"TASK":"HEARTBEAT","SERVER_ID":"x","SATURATED":false,"OUTPUT":true,"WORKERS":0,"a key that is longer":1}"#,
            r#"{"TASK":"SUBMIT","RESPONSE":"OK","JOB_ID":"3fa9c1d2-7-42","STATUS":"OK","DELAY_MS":9999999999999999999}"#,
            r#"{"TASK":"HEARTBEAT","CPU":31.5,"MEMORY":0.0,"PENDING":100.25,"RUNNING":12345678901.1234}"#,
            " { \"TASK\" : \"LOAD\" ,\t\"x\" : [ 1 , 2 ] , \"ID\":\"1\", \"ID\":2 } \r\n",
            "{}",
            " { } ",
        ] {
            assert_eq!(agrees(line), Ok(true), "{line}");
        }
    }

    #[test]
    fn what_is_not_plain_is_left_to_the_parser() {
        for line in [r#"{"T\u0041SK":"a"}"#, r#"{"ID\u0000":"a"}"#] {
            assert!(object(line).is_none(), "{line}");
            assert!(parsed(line).is_some(), "{line}");
        }
        let nested = |depth: usize| format!("{{\"x\":{}{}}}", "[".repeat(depth), "]".repeat(depth));
        assert_eq!((agrees(&nested(64)), agrees(&nested(65))), (Ok(true), Ok(false)));
    }

    #[test]
    fn every_beginning_and_every_one_byte_change_of_a_line_is_read_as_the_parser_reads_it() {
        let line = r#"{"TASK":"SUBMIT", "x":{"a":[1,"\u12aF"],"b":{}},"ID":"7","PARAMS":[-1.5e+3,"é\\",tru e],"RETRY":false,"ATTEMPT":10}"#;
        for line in [line.to_owned(), line.replace("tru e", "true"), line.replace("tru e", "{\"n\":null}")] {
            for at in (0..line.len()).filter(|at| line.is_char_boundary(*at)) {
                agrees(&line[..at]).unwrap();
                agrees(&format!("{}{}", &line[..at], line[at..].chars().skip(1).collect::<String>())).unwrap();
                for byte in 0..128_u8 {
                    let with = |rest: &str| format!("{}{}{rest}", &line[..at], char::from(byte));
                    agrees(&with(&line[at..])).unwrap();
                    agrees(&with(&line[at..].chars().skip(1).collect::<String>())).unwrap();
                }
            }
        }
    }

    #[test]
    fn the_first_special_byte_of_sixteen_is_found_wherever_it_is() {
        for byte in 0..=255_u8 {
            let ends = byte < b' ' || byte == b'"' || byte == b'\\';
            assert_eq!(is_special(byte), ends);
            for at in 0..16 {
                for (before, after) in
                    [(b' ', b' '), (0xff, 0x00), (b'#', b'"'), (0x80, 0x1f), (b'[', b'\\'), (b'!', b'!')]
                {
                    let mut bytes = [after; 16];
                    bytes[..at].fill(before);
                    bytes[at] = byte;
                    let found = bytes.iter().position(|byte| *byte < b' ' || *byte == b'"' || *byte == b'\\');
                    assert_eq!(plain_bytes(&bytes), found.unwrap_or(16), "{bytes:?}");
                    assert!(!ends || found == Some(at));
                }
            }
        }
    }

    #[test]
    fn the_first_special_byte_of_any_text_is_found_wherever_it_is() {
        let is_plain = |text: &str| all_bytes(text, |byte| !is_special(byte));
        for length in 0..100 {
            let plain = vec![b'x'; length];
            assert_eq!(plain_bytes(&plain), length);
            assert!(is_plain(str::from_utf8(&plain).unwrap()));
            for at in 0..length {
                for (byte, after) in [(b'"', b'"'), (b'\\', b'x'), (0x1f, b'x'), (0, 0), (b'"', 0xff)] {
                    let mut bytes = vec![0x80; length];
                    bytes[at..].fill(after);
                    bytes[at] = byte;
                    assert_eq!(plain_bytes(&bytes), at, "{bytes:?}");
                    let mut text = plain.clone();
                    text[at] = byte;
                    assert!(!is_plain(str::from_utf8(&text).unwrap()), "{text:?}");
                }
            }
        }
    }

    /// Generates a value that is nearly always valid JSON.
    fn value() -> impl Strategy<Value = String> {
        let texts = |texts: &'static str| proptest::sample::select(texts.split(',').collect::<Vec<_>>());
        let plain =
            texts(r#""a","","é","0123456789abcdef",0,7,60000,31.5,0.10,9999999999999999999,true,false,null,{},[]"#);
        let other = texts(r#""a\nb","\ud800","\u00e9","\\",-0,-5,1.5,1e9,1E-2,1e999,18446744073709551615"#);
        let wrong = texts("\"\\x\",\"\t\",\"a,01,-,1.,.5,1e,nul,True,'a',\u{e9},}");
        let leaf = prop_oneof![60 => plain, 10 => other, 1 => wrong].prop_map(str::to_owned);
        leaf.prop_recursive(4, 24, 4, |inner| {
            let list = (blank(), proptest::collection::vec(inner.clone(), 0..4));
            let array = list.prop_map(|(blank, items)| format!("[{blank}{}{blank}]", items.join(&format!("{blank},"))));
            let members = (blank(), proptest::collection::vec((key(), inner), 0..4));
            prop_oneof![array, members.prop_map(|(blank, members)| written(blank, &members))]
        })
    }

    fn blank() -> impl Strategy<Value = &'static str> + Clone {
        proptest::sample::select(vec!["", "", "", " ", "\t", "\r\n "])
    }

    fn key() -> impl Strategy<Value = String> {
        let plain = "TASK,ID,SERVICE,PARAMS,RESULT,ATTEMPT,RETRY,JOBS,USER,SELECTED_MASTER,task,x,,é,a key of sixteen,\
                     a key of more than sixteen,SELECTED_MASTERS,ID ,WAIT_MS,STATUS,METHOD,KEY,HOPS";
        let other = r"T\u0041SK,ID\u0000,\ud800,\n";
        let texts = |texts: &'static str| proptest::sample::select(texts.split(',').collect::<Vec<_>>());
        prop_oneof![60 => texts(plain), 1 => texts(other)].prop_map(str::to_owned)
    }

    fn written(blank: &str, members: &[(String, String)]) -> String {
        let members: Vec<String> =
            members.iter().map(|(key, value)| format!("{blank}\"{key}\"{blank}:{blank}{value}{blank}")).collect();
        format!("{{{}{blank}}}", members.join(","))
    }

    #[test]
    fn the_lines_that_are_compared_are_plain_often_and_not_always() {
        let mut runner = proptest::test_runner::TestRunner::deterministic();
        let lines = proptest::collection::vec((key(), value()), 0..10);
        let plain = (0..200).filter(|_| {
            let members = lines.new_tree(&mut runner).unwrap().current();
            agrees(&written("", &members)).unwrap()
        });
        let plain = plain.count();
        assert!((40..190).contains(&plain), "{plain} of 200");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]
        #[test]
        fn what_is_accepted_is_read_as_the_parser_reads_it(
            blank in blank(),
            members in proptest::collection::vec((key(), value()), 0..10),
            change in proptest::option::of((any::<prop::sample::Index>(), any::<u8>(), 0..3_u8)),
        ) {
            let mut line = written(blank, &members).into_bytes();
            if let Some((at, byte, how)) = change {
                let at = at.index(line.len());
                match how {
                    0 => line[at] = byte,
                    1 => line.insert(at, byte),
                    _ => drop(line.remove(at)),
                }
            }
            if let Ok(line) = str::from_utf8(&line) {
                let plain = agrees(line);
                prop_assert!(plain.is_ok(), "{plain:?}");
            }
        }
    }
}

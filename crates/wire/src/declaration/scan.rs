//! A fast path that splits a plain JSON object into its fields in less than half the time of the full parser.
//!
//! A plain object has no escapes in its keys and is not deeply nested. All other text, in particular invalid text, goes
//! to the full parser, so that only one place decides what is an error and how to word it. This code may reject any
//! text, but must never accept a text that the parser rejects or reads differently. The tests check that.

use std::borrow::Cow;

use super::parts::RawField;

/// Deepest nesting of objects and arrays in a value. [`ObjectScanner::skip_value`] stores one bit for each level in a
/// `u64`.
const MAX_DEPTH: u32 = 64;

/// Splits a JSON object into its fields. Returns `None` if the full parser is needed.
pub(crate) fn object(text: &str) -> Option<Vec<RawField<'_>>> {
    let mut scan = ObjectScanner { text, bytes: text.as_bytes(), at: 0 };
    let parts = scan.object()?;
    scan.skip_blanks();
    (scan.at == text.len()).then_some(parts)
}

/// Whether all bytes satisfy `test`. Short texts, such as most ids and names, are checked without a loop.
#[inline(always)]
pub(crate) fn all_bytes(text: &str, test: impl Fn(u8) -> bool) -> bool {
    match text.len() {
        4..8 => both_ends::<4>(text.as_bytes(), test),
        8..16 => both_ends::<8>(text.as_bytes(), test),
        16..32 => both_ends::<16>(text.as_bytes(), test),
        _ => text.bytes().fold(true, |all, byte| all & test(byte)),
    }
}

/// Whether there are at least `N` bytes, and the first and last `N` all satisfy `test`. Written so that the compiler
/// vectorises it.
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
    let mut scan = ObjectScanner { text, bytes: text.as_bytes(), at: 0 };
    scan.skip_value()?;
    Some(scan.at)
}

/// The number of bytes before the first quote, backslash or control character, or before the end.
#[inline]
pub(crate) fn plain_prefix_len(bytes: &[u8]) -> usize {
    let Some(head) = bytes.first_chunk() else { return bytes.iter().take_while(|byte| !is_special(**byte)).count() };
    first_special(head).unwrap_or_else(|| long_plain_prefix_len(bytes))
}

/// Like [`plain_prefix_len`], for input with no quote, backslash or control character in its first 16 bytes. It first
/// finds the chunk that has such a byte, because testing a chunk is faster than locating the byte.
#[inline(never)]
fn long_plain_prefix_len(bytes: &[u8]) -> usize {
    let mut rest = &bytes[16..];
    while let Some((chunk, next)) = rest.split_first_chunk::<16>()
        && both_ends::<16>(chunk, |byte| !is_special(byte))
    {
        rest = next;
    }
    // At the end of the text, the last chunk overlaps bytes that were already checked.
    let at = bytes.len() - rest.len().max(16);
    at + bytes[at..].first_chunk().and_then(first_special).unwrap_or(16)
}

/// The position of the first quote, backslash or control character. Evaluates [`is_special`] on eight bytes at a time.
#[inline(always)]
fn first_special(bytes: &[u8; 16]) -> Option<usize> {
    const ONES: u64 = u64::MAX / 255;
    for (nth, half) in bytes.as_chunks().0.iter().enumerate() {
        let half = u64::from_le_bytes(*half);
        // Sets the high bit of each byte below `limit`. The subtraction borrows from the following bytes, so only the
        // first marked byte is certain to be a real match.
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
    // XOR with 2 swaps the quote with the space, which directly follows the control characters. One comparison then
    // finds both quotes and control characters.
    (byte ^ 2 <= b' ') | (byte == b'\\')
}

struct ObjectScanner<'a> {
    text: &'a str,
    /// The bytes of `text`.
    bytes: &'a [u8],
    /// Position of the next byte to read.
    at: usize,
}

impl<'a> ObjectScanner<'a> {
    fn object(&mut self) -> Option<Vec<RawField<'a>>> {
        let mut parts = Vec::with_capacity(16);
        self.expect_byte(b'{')?;
        if self.expect_byte(b'}').is_some() {
            return Some(parts);
        }
        loop {
            self.expect_byte(b'"')?;
            let start = self.at;
            self.skip_to_special();
            let key = &self.text[start..self.at];
            self.eat(b'"').then_some(())?;
            self.expect_byte(b':')?;
            self.skip_blanks();
            let start = self.at;
            self.skip_value()?;
            parts.push((Cow::Borrowed(key), &self.text[start..self.at]));
            if self.expect_byte(b',').is_none() {
                self.expect_byte(b'}')?;
                return Some(parts);
            }
        }
    }

    fn peek(&self) -> Option<u8> {
        self.bytes.get(self.at).copied()
    }

    /// Consumes the next byte if it equals `byte`.
    fn eat(&mut self, byte: u8) -> bool {
        let matched = self.peek() == Some(byte);
        self.at += usize::from(matched);
        matched
    }

    /// Skips whitespace, then consumes `byte`. Returns `None` if a different byte follows.
    fn expect_byte(&mut self, byte: u8) -> Option<()> {
        if self.eat(byte) {
            return Some(());
        }
        self.skip_blanks();
        self.eat(byte).then_some(())
    }

    fn skip_blanks(&mut self) {
        while self.peek().is_some_and(mutirao_primitives::line::is_blank) {
            self.at += 1;
        }
    }

    /// Consumes `word` if it comes next.
    fn expect_literal(&mut self, word: &[u8]) -> Option<()> {
        self.bytes[self.at..].starts_with(word).then(|| self.at += word.len())
    }

    /// Skips to the next quote, backslash or control character, or to the end.
    fn skip_to_special(&mut self) {
        self.at += plain_prefix_len(&self.bytes[self.at..]);
    }

    /// Skips any JSON value.
    fn skip_value(&mut self) -> Option<()> {
        // A stack of the open brackets, one bit each, with the innermost in the lowest bit: 1 for an object, 0 for an
        // array.
        let mut open = 0_u64;
        let mut depth = 0;
        loop {
            match self.peek()? {
                b'"' => {
                    self.at += 1;
                    self.skip_string()?;
                }
                b'-' | b'0'..=b'9' => self.skip_number()?,
                b't' => self.expect_literal(b"true")?,
                b'f' => self.expect_literal(b"false")?,
                b'n' => self.expect_literal(b"null")?,
                byte @ (b'{' | b'[') if depth < MAX_DEPTH => {
                    self.at += 1;
                    if byte == b'{' && self.expect_byte(b'}').is_none() {
                        open = open << 1 | 1;
                        depth += 1;
                        self.skip_key()?;
                        continue;
                    }
                    if byte == b'[' && self.expect_byte(b']').is_none() {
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
                if self.expect_byte(b',').is_some() {
                    if object {
                        self.skip_key()?;
                    } else {
                        self.skip_blanks();
                    }
                    break;
                }
                self.expect_byte(if object { b'}' } else { b']' })?;
                open >>= 1;
                depth -= 1;
            }
        }
    }

    /// Skips a key, its colon, and the whitespace before the value.
    fn skip_key(&mut self) -> Option<()> {
        self.expect_byte(b'"')?;
        self.skip_string()?;
        self.expect_byte(b':')?;
        self.skip_blanks();
        Some(())
    }

    /// Skips the rest of a string, including escapes and the closing quote.
    fn skip_string(&mut self) -> Option<()> {
        loop {
            self.skip_to_special();
            if self.eat(b'"') {
                return Some(());
            }
            self.eat(b'\\').then_some(())?;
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

    fn skip_number(&mut self) -> Option<()> {
        self.eat(b'-');
        if !self.eat(b'0') {
            self.skip_digits()?;
        } else if self.peek().is_some_and(|byte| byte.is_ascii_digit()) {
            return None;
        }
        if self.eat(b'.') {
            self.skip_digits()?;
        }
        if self.eat(b'e') || self.eat(b'E') {
            let _sign = self.eat(b'+') || self.eat(b'-');
            self.skip_digits()?;
        }
        Some(())
    }

    /// Skips one or more digits.
    fn skip_digits(&mut self) -> Option<()> {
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
    use crate::declaration::parts::JsonParts;

    fn parsed(text: &str) -> Option<Vec<RawField<'_>>> {
        serde_json::from_str::<JsonParts<'_>>(text).ok().map(|parts| parts.all().to_vec())
    }

    /// Checks that the parser accepts every text that the scan accepts, and gives the same fields.
    fn agrees_with_parser(text: &str) -> Result<bool, String> {
        let Some(scanned) = object(text) else { return Ok(false) };
        match parsed(text) {
            Some(parsed) if parsed == scanned => Ok(true),
            parsed => Err(format!("{text:?}: {scanned:?}, and the parser {parsed:?}")),
        }
    }

    #[test]
    fn messages_between_nodes_take_the_fast_path() {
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
            assert_eq!(agrees_with_parser(line), Ok(true), "{line}");
        }
    }

    #[test]
    fn other_text_is_left_to_the_parser() {
        for line in [r#"{"T\u0041SK":"a"}"#, r#"{"ID\u0000":"a"}"#] {
            assert!(object(line).is_none(), "{line}");
            assert!(parsed(line).is_some(), "{line}");
        }
        let nested = |depth: usize| format!("{{\"x\":{}{}}}", "[".repeat(depth), "]".repeat(depth));
        assert_eq!((agrees_with_parser(&nested(64)), agrees_with_parser(&nested(65))), (Ok(true), Ok(false)));
    }

    #[test]
    fn every_prefix_and_one_byte_mutation_agrees_with_the_parser() {
        let line = r#"{"TASK":"SUBMIT", "x":{"a":[1,"\u12aF"],"b":{}},"ID":"7","PARAMS":[-1.5e+3,"é\\",tru e],"RETRY":false,"ATTEMPT":10}"#;
        for line in [line.to_owned(), line.replace("tru e", "true"), line.replace("tru e", "{\"n\":null}")] {
            for at in (0..line.len()).filter(|at| line.is_char_boundary(*at)) {
                agrees_with_parser(&line[..at]).unwrap();
                agrees_with_parser(&format!("{}{}", &line[..at], line[at..].chars().skip(1).collect::<String>()))
                    .unwrap();
                for byte in 0..128_u8 {
                    let with = |rest: &str| format!("{}{}{rest}", &line[..at], char::from(byte));
                    agrees_with_parser(&with(&line[at..])).unwrap();
                    agrees_with_parser(&with(&line[at..].chars().skip(1).collect::<String>())).unwrap();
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
                    assert_eq!(plain_prefix_len(&bytes), found.unwrap_or(16), "{bytes:?}");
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
            assert_eq!(plain_prefix_len(&plain), length);
            assert!(is_plain(str::from_utf8(&plain).unwrap()));
            for at in 0..length {
                for (byte, after) in [(b'"', b'"'), (b'\\', b'x'), (0x1f, b'x'), (0, 0), (b'"', 0xff)] {
                    let mut bytes = vec![0x80; length];
                    bytes[at..].fill(after);
                    bytes[at] = byte;
                    assert_eq!(plain_prefix_len(&bytes), at, "{bytes:?}");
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
            prop_oneof![array, members.prop_map(|(blank, members)| object_text(blank, &members))]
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

    fn object_text(blank: &str, members: &[(String, String)]) -> String {
        let members: Vec<String> =
            members.iter().map(|(key, value)| format!("{blank}\"{key}\"{blank}:{blank}{value}{blank}")).collect();
        format!("{{{}{blank}}}", members.join(","))
    }

    #[test]
    fn generated_lines_often_but_not_always_take_the_fast_path() {
        let mut runner = proptest::test_runner::TestRunner::deterministic();
        let lines = proptest::collection::vec((key(), value()), 0..10);
        let plain = (0..200).filter(|_| {
            let members = lines.new_tree(&mut runner).unwrap().current();
            agrees_with_parser(&object_text("", &members)).unwrap()
        });
        let plain = plain.count();
        assert!((40..190).contains(&plain), "{plain} of 200");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]
        #[test]
        fn accepted_text_is_read_as_the_parser_reads_it(
            blank in blank(),
            members in proptest::collection::vec((key(), value()), 0..10),
            change in proptest::option::of((any::<prop::sample::Index>(), any::<u8>(), 0..3_u8)),
        ) {
            let mut line = object_text(blank, &members).into_bytes();
            if let Some((at, byte, how)) = change {
                let at = at.index(line.len());
                match how {
                    0 => line[at] = byte,
                    1 => line.insert(at, byte),
                    _ => drop(line.remove(at)),
                }
            }
            if let Ok(line) = str::from_utf8(&line) {
                let plain = agrees_with_parser(line);
                prop_assert!(plain.is_ok(), "{plain:?}");
            }
        }
    }
}

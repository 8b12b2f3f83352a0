//! Explains why a line is not valid JSON, and how to fix it. Covers common mistakes in programs and in hand-typed
//! input.
//!
//! This only runs on lines that the parser has rejected, so it may be slow, and may misjudge valid lines.

/// HTTP methods, to recognise an HTTP request.
const METHODS: [&str; 7] = ["GET ", "POST ", "PUT ", "DELETE ", "HEAD ", "OPTIONS ", "PATCH "];

/// Shorter lines get only the parser's own message, so that the answer is not much longer than the line.
const MIN_LINE_BYTES: usize = 4;

/// Explains why the line is invalid JSON, if it contains a known mistake.
pub fn json_mistake(line: &[u8]) -> Option<&'static str> {
    if line.len() < MIN_LINE_BYTES {
        return None;
    }
    if line.starts_with(b"\x16\x03") || line.starts_with(b"\x15\x03") {
        return Some("this is TLS, but plain text is expected; connect without TLS");
    }
    if line.starts_with(b"\xac\xed\x00\x05") {
        return Some("this is a Java object stream; send text, for example with PrintWriter.println()");
    }
    if line.starts_with(b"\x1f\x8b") {
        return Some("this is compressed by gzip; send plain text");
    }
    let Ok(text) = str::from_utf8(line) else {
        return Some("this is not UTF-8 but perhaps UTF-16, Latin-1 or Windows-1252; send it as UTF-8");
    };
    let text = text.trim_start_matches('\0');
    if text.starts_with("HTTP/") || (METHODS.iter().any(|method| text.starts_with(method)) && text.contains("HTTP/")) {
        return Some("this is HTTP; expected lines of JSON");
    }
    if text.starts_with(['{', '[', '"']) { mistake_in_value(text) } else { None }
}

/// Explains the first mistake in a JSON value.
fn mistake_in_value(text: &str) -> Option<&'static str> {
    let mut chars = text.char_indices().peekable();
    let mut depth = 0_usize;
    let mut last = ' ';
    while let Some((at, char)) = chars.next() {
        let rest = &text[at..];
        match char {
            ' ' | '\t' | '\r' | '\n' => continue,
            '"' => loop {
                match chars.next() {
                    Some((_, '"')) => break,
                    Some((at, '\\')) => match escape_length(&text[at + 1..]) {
                        Some(length) => chars.by_ref().take(length).for_each(drop),
                        None => {
                            return Some("a string contains half a character: \\ud800 to \\udfff must come in pairs");
                        }
                    },
                    Some((_, '\n')) => {
                        return Some("a string is not closed, or has a line break in it; write that as \\n");
                    }
                    Some((_, char)) if char < ' ' => {
                        return Some("a string has a control character in it; write a tab as \\t, others as \\u0000");
                    }
                    Some(_) => {}
                    None => {
                        return Some(
                            "a string is not closed on its line; expected \" at its end, and \\n for a line break inside",
                        );
                    }
                }
            },
            '\'' => {
                return Some(
                    "strings are in single quotes, as Python's str() writes them; use double quotes, or \
                     json.dumps()",
                );
            }
            '\u{201c}'..='\u{201f}' | '\u{2018}'..='\u{201b}' | '\u{ab}' | '\u{bb}' => {
                return Some(
                    "strings are in typographic quotes, as a word processor makes them; use plain double \
                     quotes",
                );
            }
            '\0' => return Some("this has a NUL byte, as UTF-16 does; send it as UTF-8"),
            '/' | '#' => return Some("the text contains comments, which JSON does not allow; remove them"),
            '}' | ']' if last == ',' => return Some("there is a comma before the closing bracket"),
            '}' | ']' => {
                depth = depth.saturating_sub(1);
                if depth == 0 && chars.any(|(_, char)| !char.is_whitespace()) {
                    return Some("something follows the closing bracket; expected a newline, or the next object");
                }
            }
            '{' | '[' => depth += 1,
            _ if ["True", "False", "None"].iter().any(|word| rest.starts_with(word)) => {
                return Some(
                    "the text contains Python's True, False or None; write true, false or null, or use \
                     json.dumps()",
                );
            }
            _ if ["NaN", "Infinity", "-Infinity"].iter().any(|word| rest.starts_with(word)) => {
                return Some(
                    "the text contains NaN or Infinity, which JSON does not allow; send null or a string \
                     instead",
                );
            }
            char if matches!(last, '{' | ',') && (char.is_alphabetic() || char == '_') && is_key(rest) => {
                return Some("a key is written without quotes; put it in double quotes, as in {\"KEY\": 1}");
            }
            char if char.is_whitespace() || char == '\u{feff}' => {
                return Some(
                    "the text contains a special space, perhaps from a web page or word processor; expected plain spaces",
                );
            }
            _ => {}
        }
        last = char;
    }
    (depth > 0).then_some("a closing bracket is missing")
}

/// Whether the text begins with a word and a colon.
fn is_key(text: &str) -> bool {
    text.trim_start_matches(|char: char| char.is_alphanumeric() || matches!(char, '_' | '-'))
        .trim_start()
        .starts_with(':')
}

/// How many characters follow the backslash of an escape. `None` if the escape is half of a surrogate pair and the
/// other half is missing.
fn escape_length(text: &str) -> Option<usize> {
    let unit = |escape: Option<&str>| u16::from_str_radix(escape?.strip_prefix('u')?, 16).ok();
    match unit(text.get(..5)) {
        Some(0xd800..=0xdbff) => {
            let second = unit(text.get(5..11).and_then(|escape| escape.strip_prefix('\\')));
            matches!(second, Some(0xdc00..=0xdfff)).then_some(11)
        }
        Some(0xdc00..=0xdfff) => None,
        _ => Some(1),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn common_mistakes_are_explained() {
        for (line, named) in [
            (&b"{'TASK': 'HEARTBEAT'}"[..], "single quotes"),
            ("{\u{201c}TASK\u{201d}: \u{201c}HEARTBEAT\u{201d}}".as_bytes(), "typographic"),
            ("{\u{ab}TASK\u{bb}: 1}".as_bytes(), "typographic"),
            (b"{TASK: \"HEARTBEAT\"}", "without quotes"),
            (b"{\"A\":1, b:2}", "without quotes"),
            (b"{\"A\":True}", "Python"),
            (b"{\"A\":[None]}", "Python"),
            (b"{\"A\":NaN}", "NaN"),
            (b"{\"A\":-Infinity}", "NaN"),
            (b"{\"A\":1,}", "comma"),
            (b"[1,2, ]", "comma"),
            (b"{\"A\":1 // one\n}", "comments"),
            (b"{\"A\":\"x\ny\"}", "line break"),
            (b"{\"A\":\"x\ty\"}", "control character"),
            (b"{\"A\":\"x}", "not closed"),
            (b"{\"A\":{\"B\":1}", "closing bracket is missing"),
            (b"{\"A\":1}}", "follows the closing bracket"),
            (b"{\"A\":\"\\ud83c\"}", "half a character"),
            (b"{\"A\":\"\\ud83c\\u0041\"}", "half a character"),
            (b"{\"A\":\"\\udf00\"}", "half a character"),
            (b"\"\\ud83c\"", "half a character"),
            ("{\u{a0}\"A\":1}".as_bytes(), "special space"),
            (b"{\"A\":\"caf\xe9\"}", "Latin-1"),
            (b"\xff\xfe{\0\"\0A\0", "UTF-16"),
            (b"{\0\"\0A\0\"\0:\x001\0}\0", "UTF-16"),
            (b"\0{\0\"\0A\0\"\0:\x001\0}", "UTF-16"),
            (b"GET /jobs HTTP/1.1\r", "HTTP"),
            (b"HTTP/1.1 400 Bad Request\r", "HTTP"),
            (b"\x15\x03\x03\0\x02\x02F", "TLS"),
            (b"\xac\xed\0\x05t\0\x14{\"TASK\":\"HEARTBEAT\"}", "Java"),
        ] {
            let hint = json_mistake(line).unwrap_or_else(|| panic!("{}", String::from_utf8_lossy(line)));
            assert!(hint.contains(named), "{}: {hint}", String::from_utf8_lossy(line));
            assert!(hint.len() < 110, "{hint}");
        }
    }

    #[test]
    fn valid_json_and_unknown_mistakes_get_no_hint() {
        let right = "{\"A\":[true,false,null,-1.5e3,\"it's # // \\\" \\ud83d\\ude00 \\\\\"],\"b\":{}}";
        for line in [right, "hello?", "x", "GETTING STARTED", "[1 2]", "{\"a\" 1}"] {
            assert_eq!(json_mistake(line.as_bytes()), None, "{line}");
        }
    }

    proptest! {
        #[test]
        fn no_line_makes_it_panic(bytes in proptest::collection::vec(any::<u8>(), 0..60), text in "[\\[{][\"\\\\ud8dcf0:,é\n}]{0,40}") {
            let _ = (json_mistake(&bytes), json_mistake(text.as_bytes()));
        }
    }
}

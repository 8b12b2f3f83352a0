//! Decodes and sanitises external text: files saved by editors, spreadsheets and shells (UTF-8, or UTF-16 with
//! a byte order mark), and strings from peers.

mod decoder;

use std::io::{self, Read};
use std::str::Utf8Error;

use crate::InvalidInput;

pub use decoder::{NotText, TextDecoder};

/// Converts to UTF-8 without a byte order mark, or fails with [`NotText`]. Invalid UTF-8 is kept.
pub fn try_to_utf8(bytes: &[u8]) -> io::Result<Vec<u8>> {
    // With room for the longest possible result, the decoder never has to split a character.
    let mut decoded = Vec::with_capacity(2 * bytes.len() + 4);
    TextDecoder::new(bytes).read_to_end(&mut decoded)?;
    Ok(decoded)
}

/// Like [`try_to_utf8`], but returns bytes that are not text unchanged.
pub fn to_utf8(bytes: Vec<u8>) -> Vec<u8> {
    try_to_utf8(&bytes).unwrap_or(bytes)
}

/// Decodes a text file. In a file without LF, CR ends the lines. A trailing Ctrl-Z is dropped. An error gives the cause
/// and how to fix the file.
pub fn decode(bytes: Vec<u8>) -> Result<String, InvalidInput> {
    let mut text = decode_exactly(bytes)?;
    text.truncate(text.trim_end_matches('\x1a').len());
    Ok(if text.contains('\n') { text } else { text.replace('\r', "\n") })
}

/// Like [`decode`], but preserves every character, as passwords require.
pub fn decode_exactly(bytes: Vec<u8>) -> Result<String, InvalidInput> {
    let decoded = try_to_utf8(&bytes).map_err(|error| error.to_string())?;
    String::from_utf8(decoded).map_err(|error| {
        let good = error.utf8_error().valid_up_to();
        let reason = not_utf8(error.utf8_error());
        let line = 1 + error.as_bytes()[..good].iter().filter(|byte| **byte == b'\n').count();
        format!("line {line}: {reason}").into()
    })
}

/// Returns the error message for invalid UTF-8.
pub fn not_utf8(error: Utf8Error) -> String {
    let position = error.valid_up_to() + 1;
    format!("not UTF-8 at byte {position}, perhaps Latin-1 or Windows-1252; save the file as UTF-8")
}

/// Returns a hint if the parse error at byte `offset` was caused by a typographic quote.
pub fn typographic_quote(text: &str, offset: usize) -> Option<String> {
    let quote = text.get(offset..)?.trim_start().chars().next()?;
    let is_typographic = matches!(quote, '“' | '”' | '„' | '‟' | '‘' | '’' | '‚' | '«' | '»' | '″');
    is_typographic.then(|| format!("the typographic quote {quote} where the plain quote \" is expected"))
}

/// Escapes control characters except newlines, and invisible characters such as bidirectional overrides, so that
/// untrusted text can neither control a terminal nor pass for other text. The escapes are those of JSON.
///
/// A joiner or variation selector after a non-ASCII character is kept, because many scripts and emoji need it there.
pub fn printable(text: &str) -> String {
    let mut may_shape = false;
    escape(text, |c| {
        let is_unsafe = c.is_control() && c != '\n' || is_invisible(c) && !(may_shape && is_shaping(c));
        may_shape = !c.is_ascii() && !is_unsafe;
        is_unsafe
    })
}

/// Like [`printable`], but keeps tabs.
pub fn printable_with_tabs(text: &str) -> String {
    Vec::from_iter(text.split('\t').map(printable)).join("\t")
}

/// Escapes only control characters, except newlines and tabs. This is for data that other programs read.
pub fn escape_controls(text: &str) -> String {
    escape(text, |c| c.is_control() && !matches!(c, '\n' | '\t'))
}

fn escape(text: &str, mut needs_escape: impl FnMut(char) -> bool) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if needs_escape(c) {
            escaped.extend(c.encode_utf16(&mut [0; 2]).iter().map(|unit| format!("\\u{unit:04x}")));
        } else {
            escaped.push(c);
        }
    }
    escaped
}

/// Whether a character has no glyph: Unicode's default ignorable code points, which include all bidirectional
/// controls, and its line separators, annotation marks and hieroglyph format controls.
fn is_invisible(c: char) -> bool {
    matches!(
        u32::from(c),
        0xad | 0x34f | 0x61c | 0x115f..=0x1160 | 0x17b4..=0x17b5 | 0x180b..=0x180f | 0x200b..=0x200f | 0x2028..=0x202e
            | 0x2060..=0x206f | 0x3164 | 0xfe00..=0xfe0f | 0xfeff | 0xffa0 | 0xfff0..=0xfffb | 0x13430..=0x1343f
            | 0x1bca0..=0x1bca3 | 0x1d173..=0x1d17a | 0xe0000..=0xe0fff
    )
}

/// Whether an invisible character only selects the shape of the one before it.
fn is_shaping(c: char) -> bool {
    matches!(u32::from(c), 0x180b..=0x180f | 0x200c..=0x200d | 0xfe00..=0xfe0f | 0xe0100..=0xe01ef)
}

/// Like [`printable`], but replaces newlines with spaces.
pub fn one_line(text: &str) -> String {
    printable(text).replace('\n', " ")
}

/// Formats a size for display: `640 B`, `12.5 KiB`, `1.0 GiB`.
pub fn bytes_text(bytes: u64) -> String {
    let mut amount = bytes as f64;
    let mut unit = "B";
    for next in ["KiB", "MiB", "GiB", "TiB"] {
        if amount < 1024.0 {
            break;
        }
        amount /= 1024.0;
        unit = next;
    }
    if unit == "B" { format!("{bytes} B") } else { format!("{amount:.1} {unit}") }
}

/// Formats a count with a regularly pluralised noun: `1 job`, `2 jobs`.
pub fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Whether the protocol forbids a character in names: a control character, or a common invisible one. The set cannot
/// grow, because stored names must stay valid, so use [`printable`] to display text.
pub fn is_unsafe_char(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}')
}

fn is_quotable(c: &char) -> bool {
    !is_unsafe_char(*c) && (!is_invisible(*c) || is_shaping(*c))
}

/// The first `most` characters of an untrusted text, without characters that could control a terminal. The result is
/// one displayable line.
pub fn quote(text: &str, most: usize) -> String {
    text.chars().filter(is_quotable).take(most).collect()
}

/// Like [`quote`], but elides the middle instead of the end, because an error message ends with its cause.
pub fn abridge(text: &str, most: usize) -> String {
    let mut chars: Vec<char> = text.chars().filter(is_quotable).collect();
    if chars.len() > most {
        chars.splice(most.saturating_sub(1) / 2..chars.len() - most / 2, ['…']);
    }
    chars.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn each_encoding_that_marks_itself_gives_the_same_text() {
        let text = "{\"é\": \"🎉\"}\r\n";
        for saved in [
            text.as_bytes().to_vec(),
            format!("\u{feff}{text}").into_bytes(),
            utf16(&format!("\u{feff}{text}"), u16::to_le_bytes),
            utf16(&format!("\u{feff}{text}"), u16::to_be_bytes),
        ] {
            assert_eq!(decode(saved.clone()).as_deref(), Ok(text), "{saved:?}");
        }
        assert_eq!(decode(Vec::new()).as_deref(), Ok(""));
    }

    #[test]
    fn the_line_breaks_and_the_end_mark_of_old_systems_are_understood_except_in_a_password() {
        assert_eq!(decode(b"a\rb\r\x1a".to_vec()).unwrap(), "a\nb\n");
        assert_eq!(decode_exactly(b"a\rb\x1a".to_vec()).unwrap(), "a\rb\x1a");
    }

    #[test]
    fn utf16_without_a_mark_is_named_in_the_error() {
        for bytes in [u16::to_le_bytes, u16::to_be_bytes] {
            let error = decode(utf16("a = 1\n", bytes)).unwrap_err().to_string();
            assert!(error.contains("UTF-16 without a byte order mark"), "{error}");
        }
    }

    #[test]
    fn only_a_typographic_quote_at_the_fault_is_blamed() {
        let text = "{“a”: 1, \"b\": “c”}";
        assert!(typographic_quote(text, 1).unwrap().starts_with("the typographic quote “"));
        assert_eq!(typographic_quote(text, 0), None);
        assert_eq!((typographic_quote(text, 2), typographic_quote(text, 999)), (None, None), "no boundary, no text");
    }

    #[test]
    fn text_from_a_peer_cannot_control_the_terminal() {
        assert_eq!(printable("a\x1b[2J\u{9b}2Jé\n"), "a\\u001b[2J\\u009b2Jé\n");
    }

    proptest::proptest! {
        #[test]
        fn no_invisible_character_hides_in_a_name(
            hidden in r"[\p{Default_Ignorable_Code_Point}&&\p{Assigned}]|\p{Bidi_Control}|\p{Zl}|\p{Zp}",
        ) {
            let name = format!("a{hidden}b");
            assert!(printable(&name).is_ascii());
            assert_eq!(serde_json::from_str::<String>(&printable(&format!("\"{name}\""))).unwrap(), name);
            assert_eq!(escape_controls(&name), name);
        }
    }

    #[test]
    fn scripts_and_emoji_keep_their_joiners_but_nothing_reorders_text() {
        let text = "می\u{200c}خواهم ❤\u{fe0f}\u{200d}🔥 São\tPaulo";
        assert_eq!(printable_with_tabs(text), text);
        assert_eq!(one_line("é\u{202e}\u{200d}txt.sh"), r"é\u202e\u200dtxt.sh");
        assert_eq!(quote("é\u{202e}\u{61c}\u{e0041}!", 9), "é!");
    }

    #[test]
    fn undecodable_bytes_are_never_replaced() {
        let error = decode(b"a = 1\nname = 'S\xe3o'\n".to_vec()).unwrap_err();
        assert!(
            error.to_string().starts_with("line 2: not UTF-8") && error.to_string().contains("save the file as UTF-8"),
            "{error}"
        );
        let half_emoji = [0xff, 0xfe, 0x3c, 0xd8, b'a', 0];
        assert_eq!(to_utf8(half_emoji.to_vec()), half_emoji);
        assert!(decode(half_emoji.to_vec()).is_err());
    }
}

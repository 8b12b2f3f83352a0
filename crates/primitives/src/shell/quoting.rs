//! Quotes arguments for shells.

/// Quotes the bytes as one word for `sh` or `bash`. The result is the same on every platform.
///
/// The output format must never change, because it ends up in commands and therefore in job identities.
pub fn quoted(bytes: &[u8]) -> String {
    if !bytes.is_empty() && bytes.iter().all(|byte| byte.is_ascii_alphanumeric() || b"_-+./:@%".contains(byte)) {
        return String::from_utf8_lossy(bytes).into_owned();
    }
    let mut word = String::from("'");
    for chunk in bytes.utf8_chunks() {
        word += &escape_single_quotes(chunk.valid());
        // JSON cannot carry invalid UTF-8, so generate those bytes with `printf`.
        word.extend(chunk.invalid().iter().map(|byte| format!(r#"'"$(printf '\{byte:o}')"'"#)));
    }
    word + "'"
}

/// Builds an `sh` or `bash` command line that passes exactly these words.
pub fn quoted_line(words: &[impl AsRef<str>]) -> String {
    Vec::from_iter(words.iter().map(|word| quoted(word.as_ref().as_bytes()))).join(" ")
}

/// Quotes an argument for the local shell as a user would type it: `--to=a,b` and `joão` stay unquoted.
pub fn shell_word(word: &str) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "-_./:=,@%+".contains(c) || cfg!(windows) && c == '\\';
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.to_owned();
    }
    if cfg!(windows) { format!("\"{word}\"") } else { quoted(word.as_bytes()) }
}

/// Joins words for display only. Only words with spaces are quoted, so a shell might misread the result.
pub fn readable_line(words: &[&str]) -> String {
    let readable = |word: &&str| if word.contains(' ') { format!("'{word}'") } else { (*word).to_owned() };
    Vec::from_iter(words.iter().map(readable)).join(" ")
}

/// Escapes `text` for use between single quotes.
pub(super) fn escape_single_quotes(text: &str) -> String {
    text.replace('\'', r"'\''")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoting_in_commands_is_stable() {
        let line = quoted_line(&["a_-+./:@%1", "", "a=b", "a,b", "é", "it's $x"]);
        assert_eq!(line, r"a_-+./:@%1 '' 'a=b' 'a,b' 'é' 'it'\''s $x'");
        assert_eq!(quoted(b"a\xffb"), r#"'a'"$(printf '\377')"'b'"#);
    }

    #[test]
    fn displayed_words_get_fewer_quotes() {
        assert_eq!(["--to=a,b", "joão"].map(shell_word), ["--to=a,b", "joão"]);
        let expected = if cfg!(windows) { [r#""""#, r#""it's""#] } else { ["''", r"'it'\''s'"] };
        assert_eq!(["", "it's"].map(shell_word), expected);
        assert_eq!(readable_line(&["echo", "$a", "b c"]), "echo $a 'b c'");
    }
}

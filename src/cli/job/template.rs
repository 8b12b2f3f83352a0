//! Puts an input of `node each` into a line for `sh`.
//!
//! An input with special characters is assigned to a variable, and its placeholder becomes a reference to that. The shell
//! therefore never reads an input as code, even where this module misjudges the quotes around a placeholder.

/// The whole input; without its extension; without its directory; without both.
const PLACEHOLDERS: [&str; 4] = ["{}", "{.}", "{/}", "{/.}"];

/// The command line for an input, which may have any bytes but NUL. Without a placeholder, the input is the last argument.
pub(crate) fn fill(template: &str, input: &[u8]) -> String {
    if !PLACEHOLDERS.iter().any(|placeholder| template.contains(placeholder)) {
        return fill(&format!("{} {{}}", template.trim_end()), input);
    }
    let name = memchr::memrchr(b'/', input).map_or(0, |slash| slash + 1);
    let dot = memchr::memrchr(b'.', input).filter(|dot| *dot > name).unwrap_or(input.len());
    let values = [input, &input[..dot], &input[name..], &input[name..dot]];
    let (mut assignments, mut line) = (<[String; 4]>::default(), String::new());
    // The characters that will close the open quotes and parentheses.
    let (mut open, mut rest, mut escaped) = (Vec::new(), template, false);
    while let Some(letter) = rest.chars().next() {
        let within = open.last().copied();
        if let Some(n) = PLACEHOLDERS.iter().position(|placeholder| !escaped && rest.starts_with(placeholder)) {
            let word = quoted(values[n]);
            // After `$NAME`, even a plain word would become a part of that name.
            if word.as_bytes() == values[n] && !line.trim_end_matches(is_in_name).ends_with('$') {
                line += &word;
            } else {
                assignments[n] = format!("_in{n}={word}; ");
                line += &match within {
                    Some('"') => format!("${{_in{n}}}"),
                    Some('\'') => format!("'\"$_in{n}\"'"),
                    _ => format!("\"$_in{n}\""),
                };
            }
            rest = &rest[PLACEHOLDERS[n].len()..];
            continue;
        }
        match (within, letter) {
            _ if escaped => escaped = false,
            _ if within == Some(letter) => _ = open.pop(),
            (Some('\''), _) => {}
            (_, '\\') => escaped = true,
            (_, '(') if within != Some('"') || line.ends_with('$') => open.push(')'),
            (Some('"'), '\'') => {}
            (_, '\'' | '"' | '`') => open.push(letter),
            _ => {}
        }
        line.push(letter);
        rest = &rest[letter.len_utf8()..];
    }
    assignments.concat() + &line
}

fn is_in_name(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || letter == '_'
}

/// One word of the shell that stands for these bytes.
pub(crate) fn quoted(bytes: &[u8]) -> String {
    if !bytes.is_empty() && bytes.iter().all(|byte| byte.is_ascii_alphanumeric() || b"_-+./:@%".contains(byte)) {
        return String::from_utf8_lossy(bytes).into_owned();
    }
    let mut word = String::from("'");
    for chunk in bytes.utf8_chunks() {
        word += &chunk.valid().replace('\'', r"'\''");
        // JSON cannot carry these bytes.
        word.extend(chunk.invalid().iter().map(|byte| format!(r#"'"$(printf '\{byte:o}')"'"#)));
    }
    word + "'"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_stand_for_parts_of_a_path() {
        assert_eq!(fill("{} {.} {/} {/.}", b"a.d/b.tar.gz"), "a.d/b.tar.gz a.d/b.tar b.tar.gz b.tar");
        assert_eq!(fill("{.} {/.}", b"a.d/.rc"), "a.d/.rc .rc");
        assert_eq!(fill("gzip -9", b"a"), "gzip -9 a");
        assert_eq!(fill(r"find {} -exec ls \{} +", b"a"), r"find a -exec ls \{} +");
        assert_eq!(fill("ls $DIR{}", b"a"), "_in0=a; ls $DIR\"$_in0\"");
    }
}

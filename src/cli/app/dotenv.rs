//! Parses `--env-file` files like the dotenv libraries, but without variable expansion. Errors never include the file's
//! content, which may be secret.

use std::collections::BTreeMap;

pub(super) fn is_valid_variable_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

/// Parses the variables in a file. If a name is repeated, the last value wins.
pub(super) fn parse(text: &str) -> Result<BTreeMap<String, String>, String> {
    let mut variables = BTreeMap::new();
    let mut lines = text.lines().zip(1..);
    while let Some((line, number)) = lines.next() {
        let line = line.trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let line_error = |what: &str| format!("line {number}: {what}");
        let (name, rest) = line.split_once('=').unwrap_or_default();
        let ([name] | ["export", name]) = Vec::from_iter(name.split_whitespace())[..] else {
            return Err(line_error("expected NAME=VALUE"));
        };
        if !is_valid_variable_name(name) {
            return Err(line_error("expected NAME=VALUE, with a name of letters, digits and `_`"));
        }
        variables.insert(name.to_owned(), parse_value(rest, lines.by_ref().map(|(line, _)| line)).map_err(line_error)?);
    }
    Ok(variables)
}

/// Parses the value after a `=`. A quoted value may continue on the `next` lines.
fn parse_value<'a>(text: &str, mut next: impl Iterator<Item = &'a str>) -> Result<String, &'static str> {
    let comment = text.match_indices('#').map(|(at, _)| at).find(|at| text[..*at].ends_with([' ', '\t']));
    let plain = text[..comment.unwrap_or(text.len())].trim().to_owned();
    let Some(quote) = plain.chars().next().filter(|first| matches!(first, '"' | '\'')) else { return Ok(plain) };
    let mut line = &text.trim_start()[1..];
    let is_windows_path =
        matches!(line.as_bytes(), [b'A'..=b'Z' | b'a'..=b'z', b':', b'\\', after, ..] if *after != b'\\');
    let has_escapes = quote == '"' && !is_windows_path;
    let mut inner = String::new();
    loop {
        let is_escaped = |at: usize| has_escapes && (at - line[..at].trim_end_matches('\\').len()) % 2 == 1;
        let quotes = Vec::from_iter(line.match_indices(quote).map(|(at, _)| at).filter(|at| !is_escaped(*at)));
        // The closing quote is followed only by blanks or a comment. Other quotes are part of the value, as in
        // "{"colour":"#fff"}".
        let closes = |at: &&usize| match &line[**at + 1..] {
            rest if rest.starts_with('#') => !rest.contains(quote),
            rest => rest.trim().is_empty() || rest.trim_start().starts_with('#'),
        };
        match quotes.iter().find(closes) {
            Some(at) if inner.is_empty() || *at == quotes[0] => break inner.push_str(&line[..*at]),
            None if quotes.is_empty() => inner.extend([line, "\n"]),
            // The quotes enclose only the start of the value, as in "Ana" <ana@shop.example>, so treat the value as
            // unquoted.
            None if inner.is_empty() && quotes.len() % 2 == 1 && !line[..quotes[0]].contains('#') => return Ok(plain),
            _ => return Err("the quotes of this value do not match"),
        }
        line = next.next().ok_or("the quote that begins this value is never closed")?;
    }
    if quote == '\'' && (inner.contains("\\'") || inner.contains("'\"'\"'")) {
        return Err("a value in single quotes cannot contain a single quote; use double quotes");
    }
    match unescaped(&inner).filter(|_| has_escapes) {
        Some(value) => Ok(value),
        None if has_escapes && inner.contains("\\\"") => {
            Err("this value has an escaped quote, and a backslash that escapes nothing; double that backslash")
        }
        None => Ok(inner),
    }
}

/// Resolves backslash escapes. Returns `None` if a backslash starts no valid escape: the text is then a path or a
/// pattern, to be taken literally.
fn unescaped(text: &str) -> Option<String> {
    let mut letters = text.chars();
    let mut value = String::new();
    while let Some(letter) = letters.next() {
        value.push(match if letter == '\\' { letters.next() } else { None } {
            None => letter,
            Some('n') => '\n',
            Some('r') => '\r',
            Some('t') => '\t',
            Some(same @ ('\\' | '"' | '\'' | '$' | '`')) => same,
            Some(_) => return None,
        });
    }
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_read_as_dotenv_reads_them_and_nothing_is_expanded() {
        for (written, meant) in [
            ("live  # or test", "live"),
            ("\"My shop\"\t# the \"title\"", "My shop"),
            ("'a # b'# c", "a # b"),
            (" # nothing", ""),
            ("\"\"", ""),
            ("#fff", "#fff"),
            ("http://a/?b=c#d", "http://a/?b=c#d"),
            ("  it's $HOME `id` \\n ", "it's $HOME `id` \\n"),
            (r#""a\nb\t\"c\" \\ \$d ${E}""#, "a\nb\t\"c\" \\ $d ${E}"),
            (r"'a\nb'", r"a\nb"),
            (r#""C:\new\temp\""#, r"C:\new\temp\"),
            (r#""C:\\new""#, r"C:\new"),
            (r#""^\d+\t$""#, r"^\d+\t$"),
            (r##""{"colour":"#fff"}""##, r##"{"colour":"#fff"}"##),
            ("\"Ana\" <ana@shop.example>", "\"Ana\" <ana@shop.example>"),
            ("\"--- KEY\r\n# é= \r\n\r\n---\" # the end", "--- KEY\n# é= \n\n---"),
            ("'\n{\"a\": 1}\n'", "\n{\"a\": 1}\n"),
        ] {
            let read = parse(&format!("# a comment\n\n export\tA={written}\r\nexport = 1")).unwrap();
            assert_eq!(read, [("A", meant), ("export", "1")].map(|(a, b)| (a.into(), b.into())).into(), "{written}");
        }
    }

    #[test]
    fn an_ambiguous_line_is_rejected_without_quoting_it() {
        for line in [
            "hunter2",
            "hunter.2=a",
            "A: hunter2",
            "A=\"hunter2",
            "A=\"hunter2\nB=\"b\"",
            "A='hunter2\nB=''",
            r"A='hunter'\''2'",
            r#"A="hunter\2\"""#,
        ] {
            let error = parse(&format!("Z=1\n{line}\n")).unwrap_err();
            assert!(error.starts_with("line 2: ") && !error.contains("hunter"), "{line}: {error}");
        }
    }
}

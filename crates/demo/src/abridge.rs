//! Shortens a line of JSON for display. The retained parts are copied verbatim and in order, and `...` marks each
//! omission.

/// The number of leading characters shown for an id.
const SHORT_ID_LEN: usize = 8;

/// Keeps only the fields named in `keys`, at any depth, and truncates UUIDs. Expects compact JSON, as written by the
/// nodes.
pub(super) fn abridge(json: &str, keys: &[&str]) -> String {
    if let Some(members) = strip_delimiters(json, '{', '}') {
        let member = |member: &str| match member.split_once(':') {
            Some((key, value)) if keys.contains(&key.trim_matches('"')) => format!("{key}:{}", abridge(value, keys)),
            _ => "...".to_owned(),
        };
        let mut kept: Vec<String> = split(members).into_iter().map(member).collect();
        kept.dedup();
        return format!("{{{}}}", kept.join(","));
    }
    if let Some(items) = strip_delimiters(json, '[', ']') {
        let items: Vec<String> = split(items).into_iter().map(|item| abridge(item, keys)).collect();
        return format!("[{}]", items.join(","));
    }
    match strip_delimiters(json, '"', '"') {
        Some(id) if uuid::Uuid::try_parse(id).is_ok() => format!("\"{}...\"", &id[..SHORT_ID_LEN]),
        _ => json.to_owned(),
    }
}

fn strip_delimiters(json: &str, open: char, close: char) -> Option<&str> {
    json.strip_prefix(open)?.strip_suffix(close)
}

/// Splits the contents of an object or array at the commas that are outside strings and nested values.
fn split(contents: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    let mut start = 0;
    let mut depth = 0;
    let mut in_string = false;
    let mut bytes = contents.bytes().enumerate();
    while let Some((at, byte)) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => in_string = !in_string,
            _ if in_string => {}
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth -= 1,
            b',' if depth == 0 => {
                parts.push(&contents[start..at]);
                start = at + 1;
            }
            _ => {}
        }
    }
    if !contents.is_empty() {
        parts.push(&contents[start..]);
    }
    parts
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn members_keep_their_order_and_each_gap_is_marked_once() {
        let line = r#"{"Z":1.50,"X":"a,\"}","Y":[1,{"Z":2}],"L":[{"X":0,"A":true},{}],"A":[],"X2":null}"#;
        assert_eq!(abridge(line, &["A", "L", "Z"]), r#"{"Z":1.50,...,"L":[{...,"A":true},{}],"A":[],...}"#);
        assert_eq!(abridge(line, &["A", "L", "X", "X2", "Y", "Z"]), line);
    }

    #[test]
    fn only_ids_are_truncated() {
        let line = r#"{"ID":"24f456d2-c165-4905-8696-921d0987fc4c","AT":"127.0.0.1:9101"}"#;
        assert_eq!(abridge(line, &["ID", "AT"]), r#"{"ID":"24f456d2...","AT":"127.0.0.1:9101"}"#);
    }

    proptest! {
        #[test]
        fn what_remains_of_any_text_is_taken_from_it(text in r#"\{[\[\]{}",:\\aé1]{0,40}\}"#) {
            let mut rest = text.as_str();
            for piece in abridge(&text, &["a"]).split("...") {
                let at = rest.find(piece);
                prop_assert!(at.is_some(), "{piece}");
                rest = &rest[at.unwrap() + piece.len()..];
            }
        }
    }
}

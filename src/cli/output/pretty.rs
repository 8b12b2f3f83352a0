//! Pretty-prints JSON with indentation and coloured keys, preserving key order and number formatting.

const KEY_COLOUR: &str = "\x1b[36m";
const RESET: &str = "\x1b[0m";

/// Formats `json` over several lines. Invalid JSON is returned unchanged.
pub(crate) fn pretty(json: &str, colour: bool) -> String {
    if serde_json::from_str::<serde::de::IgnoredAny>(json).is_err() {
        return json.to_owned();
    }
    let mut out = String::with_capacity(json.len() * 2);
    let mut depth = 0;
    let mut rest = json.trim();
    while let Some(first) = rest.chars().next() {
        let length = match first {
            '"' => string_length(rest),
            _ => first.len_utf8(),
        };
        let (token, after) = rest.split_at(length);
        rest = after.trim_start();
        match first {
            '{' | '[' if rest.starts_with(['}', ']']) => {
                // Keep an empty object or array on one line.
                out.push(first);
                out.push_str(&rest[..1]);
                rest = rest[1..].trim_start();
            }
            '{' | '[' => {
                out.push(first);
                depth += 1;
                new_line(&mut out, depth);
            }
            '}' | ']' => {
                depth -= 1;
                new_line(&mut out, depth);
                out.push(first);
            }
            ',' => {
                out.push(',');
                new_line(&mut out, depth);
            }
            ':' => out.push_str(": "),
            '"' if colour && rest.starts_with(':') => out.extend([KEY_COLOUR, token, RESET]),
            _ => out.push_str(token),
        }
    }
    out
}

fn new_line(out: &mut String, depth: usize) {
    out.push('\n');
    out.extend(std::iter::repeat_n("  ", depth));
}

/// Length of the string at the start of `text`, including the quotes.
fn string_length(text: &str) -> usize {
    let mut escaped = false;
    for (at, byte) in text.bytes().enumerate().skip(1) {
        match byte {
            _ if escaped => escaped = false,
            b'\\' => escaped = true,
            b'"' => return at + 1,
            _ => {}
        }
    }
    text.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn order_numbers_and_strings_are_preserved() {
        let json = r#"{"Z":1.50,"A":[],"s":"a \"b\" {,}: \\","n":{"x":[1,{"y":null}]}}"#;
        let text = pretty(json, false);
        assert_eq!(
            text,
            "{\n  \"Z\": 1.50,\n  \"A\": [],\n  \"s\": \"a \\\"b\\\" {,}: \\\\\",\n  \"n\": {\n    \"x\": [\n      1,\n      \
             {\n        \"y\": null\n      }\n    ]\n  }\n}"
        );
        let value = |text: &str| serde_json::from_str::<serde_json::Value>(text).unwrap();
        assert_eq!(value(&text), value(json));
    }

    #[test]
    fn keys_are_coloured_and_values_are_not() {
        assert_eq!(pretty(r#"{"a":"b"}"#, true), format!("{{\n  {KEY_COLOUR}\"a\"{RESET}: \"b\"\n}}"));
    }

    #[test]
    fn invalid_json_is_unchanged() {
        assert_eq!(pretty("HTTP/1.1 400 {", true), "HTTP/1.1 400 {");
    }
}

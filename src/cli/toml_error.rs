//! Rewords TOML errors for users who do not know Rust's types.

use mutirao_wire::text::{printable, typographic_quote};

/// Replaces the Rust type at the end of an error message with a plain description and an example.
pub(super) fn in_plain_words(message: &str) -> String {
    let Some((found, expected)) = message.rsplit_once(", expected ") else { return message.to_owned() };
    let plain = match expected {
        "u8" => "a whole number from 0 to 255, such as 3",
        "u16" => "a whole number from 0 to 65535, such as 8080",
        "u32" | "u64" | "usize" => "a whole number without quotes or a sign, such as 3",
        "i32" | "i64" => "a whole number without quotes, such as 3",
        "f32" | "f64" => "a number without quotes, such as 1.5",
        "a boolean" => "true or false, without quotes",
        "a string" | "path string" => "a text in quotes, such as \"text\"",
        "a sequence" if found.ends_with("map") => "a list; the heading of a table in a list has double brackets",
        "a sequence" => "a list, such as [\"first\", \"second\"]",
        _ if expected.starts_with("a nonzero ") => "a whole number from 1, such as 3",
        _ if expected == "a map" || expected.starts_with("struct ") => "a table, such as { name = \"text\" }",
        _ => expected,
    };
    format!("{}, expected {plain}", found.replace("type: sequence", "type: list").replace("type: map", "type: table"))
}

/// Describes an error in an apps file by line and key, without quoting the value, which may be a secret.
pub(super) fn without_values(mut error: toml::de::Error, text: &str) -> String {
    let at = error.span().map_or(0, |span| span.start);
    let before = text.get(..at).unwrap_or_default();
    let line = before.split('\n').count();
    // Remove the source text from the error. It then prints the path of keys instead of quoting the line.
    error.set_input(None);
    let whole = error.to_string();
    let keys = whole.trim_end().rsplit_once("\nin `").map(|(_, keys)| keys.trim_end_matches('`'));
    let key = keys.or_else(|| Some(before.rsplit('\n').next()?.split_once('=')?.0.trim())).map(printable);
    let message = typographic_quote(text, at).unwrap_or_else(|| in_plain_words(error.message()));
    // Keep only the part after "expected", because the part before it quotes the value.
    let expected = message.rsplit_once("expected ").filter(|_| keys.is_some() && !message.starts_with("unknown field"));
    match (key, expected) {
        (Some(key), Some((_, expected))) => {
            let expected = match Vec::from_iter(key.split('.'))[..] {
                [_, _, "command"] => "a list of texts, such as [\"./web.py\", \"--quiet\"]",
                [_, _, "needs"] => "a list of texts, such as [\"gpu\"]",
                [_, _, "input"] => "a path or a list of paths, such as [\"web.py\", \"static\"]",
                [_, _, "memory"] => "a size in quotes, such as \"512M\"",
                [_] | [_, _] => "a table for each service, under a heading such as [services.web]",
                _ => expected,
            };
            format!("line {line}: `{key}`: expected {expected}")
        }
        (Some(key), None) if !message.starts_with("unknown field") => format!("line {line}: `{key}`: {message}"),
        _ => format!("line {line}: {message}"),
    }
}

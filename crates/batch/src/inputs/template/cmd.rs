//! Substitutes an input's values into a command line for `cmd.exe`, which must run with `/V:OFF` so that `!` is
//! literal.
//!
//! A value with special characters is put in double quotes. Variables would not protect it, because `cmd.exe` parses
//! each side of a pipe a second time. A value that quotes cannot protect is rejected.

use mutirao_wire::quote;

use super::{CommandTemplate, Placeholder, part_of, selected};

impl CommandTemplate {
    /// The line for the job with this number. Fails if `cmd.exe` could read a value as code.
    pub(super) fn fill_for_cmd(&self, number: u64, values: &[Vec<u8>]) -> Result<String, String> {
        let mut line = self.start.clone();
        let number = [number.to_string().into_bytes()];
        for substitution in &self.substitutions {
            let (part, chosen) = match substitution.placeholder {
                Placeholder::Number => (0, &number[..]),
                Placeholder::Part(part, index) => (part, &values[selected(index, values.len())]),
            };
            for (nth, value) in chosen.iter().enumerate() {
                line += if nth > 0 { " " } else { "" };
                let text = String::from_utf8(part_of_path(value, part))
                    .map_err(|_| "an input is not UTF-8, which cmd requires; save the inputs as UTF-8")?;
                let is_plain =
                    !text.is_empty() && text.chars().all(|it| it.is_alphanumeric() || r"_-+./:@\".contains(it));
                if !is_plain {
                    check(&text, &line)?;
                }
                // Quote before a redirection, because a digit in `{}>out` would become a stream number.
                let needs_quotes =
                    substitution.within.is_code() && (!is_plain || substitution.after.starts_with(['<', '>']));
                if needs_quotes {
                    double_last_backslashes(&mut line);
                    line.push('"');
                }
                line += &text;
                if needs_quotes || (nth + 1 == chosen.len() && substitution.after.starts_with('"')) {
                    double_last_backslashes(&mut line);
                }
                line += if needs_quotes { "\"" } else { "" };
            }
            line += &substitution.after;
        }
        Ok(line)
    }
}

/// Fails if `cmd.exe` could read `text` as code even within double quotes. `before` is the command line up to that
/// point.
fn check(text: &str, before: &str) -> Result<(), String> {
    let why = if text.contains(|it: char| it.is_control() || "\"%".contains(it)) {
        "it has a double quote, a percent sign or a control character"
    } else if before.contains("^\"") {
        // `cmd.exe` parses each side of a pipe twice, and the second time it takes `^"` for an opening quote.
        "it follows ^\" in the command"
    } else {
        return Ok(());
    };
    Err(format!("cmd.exe could read `{}` as code, because {why}; pass this value in a file instead", quote(text, 40)))
}

/// Doubles the trailing backslashes of `line` before a double quote is appended, so that they do not escape it.
fn double_last_backslashes(line: &mut String) {
    let count = line.len() - line.trim_end_matches('\\').len();
    *line += &"\\".repeat(count);
}

/// Like [`part_of`], but a backslash separates directories too.
fn part_of_path(path: &[u8], part: usize) -> Vec<u8> {
    let slashed: Vec<u8> = path.iter().map(|byte| if *byte == b'\\' { b'/' } else { *byte }).collect();
    let found = part_of(&slashed, part);
    // A part that contains separators is always a prefix of the path. Copy it from `path`, to keep its backslashes.
    if slashed.starts_with(found) { path[..found.len()].to_vec() } else { found.to_vec() }
}

#[cfg(test)]
mod tests {
    use super::super::{CommandText, InputKind, Shell};
    use super::*;

    fn line(command: &str, input: &str) -> Result<String, String> {
        let command = CommandText { line: command, shell: Shell::Cmd };
        CommandTemplate::new(command, InputKind::Lines, &["input".to_owned()])?.fill(7, &[input.into()])
    }

    #[test]
    fn values_with_special_characters_are_quoted_or_refused() {
        assert_eq!(line("type {}", "a & b").unwrap(), r#"type "a & b""#);
        assert_eq!(line(r#"type "x {}""#, "a & b").unwrap(), r#"type "x a & b""#);
        assert_eq!(line("echo it's {}", "a|b").unwrap(), r#"echo it's "a|b""#);
        for input in ["%PATH%", "a\"b", "a\nb"] {
            assert!(line("type {}", input).is_err_and(|error| error.contains("as code")), "{input}");
        }
    }

    #[test]
    fn a_backslash_separates_directories_and_a_caret_keeps_braces() {
        assert_eq!(line(r"copy {} small\{/} ^{}", r"a\b.jpg").unwrap(), r"copy a\b.jpg small\b.jpg ^{}");
    }
}

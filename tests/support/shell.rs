//! Parses the example commands in run_examples.txt, and matches their output against the expected patterns.
//!
//! A command is written as `$ command`. With a trailing `&`, it runs in the background until the end of the file. The
//! following lines, up to the next command, blank line or comment (`# text`), are its expected output. There, `...`
//! matches any text within a line or, on its own, any number of lines, and `<uuid>`, `<hex8>`, `<number>` and
//! `<string>` match such values. A final `[exit N]` gives the exit code, which defaults to 0. A comment
//! `# NAME shows: LINE` waits for that line in the log of the node with this `--name`. If it ends with
//! `(in a pipe: LINE)`, the first line applies to a terminal and the second to a pipe.

use super::pattern::is_uuid;
use super::transcript::escapes;

/// An example command and its expected output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Example {
    /// The command as written, without `$` and `&`.
    pub(crate) command: String,
    /// Whether the command ends with `&`.
    pub(crate) background: bool,
    /// The expected output lines.
    pub(crate) expected: Vec<String>,
    /// The expected exit code.
    pub(crate) exit: i32,
}

impl Example {
    /// For a `# NAME shows:` step, the `--name` option of the node whose log is checked. `None` for a command.
    pub(crate) fn watched(&self) -> Option<String> {
        self.command.strip_prefix("# ").map(|name| format!("--name {name} "))
    }

    /// Whether any line of `log` matches the expected line.
    pub(crate) fn appears_in(&self, log: &[String]) -> bool {
        log.iter().any(|line| matches(&self.expected[0], line))
    }
}

/// Parses all examples in a file.
pub(crate) fn parse(text: &str) -> Vec<Example> {
    let mut examples: Vec<Example> = Vec::new();
    let mut open = false;
    for line in text.lines() {
        let step = |command, expected| Example { command, background: false, expected, exit: 0 };
        if let Some(jobs) = line.strip_prefix("$ kill ") {
            examples.extend(jobs.split(' ').map(|job| step(format!("kill {job}"), Vec::new())));
        } else if let Some((name, shown)) = line.split_once(" shows: ") {
            let both = shown.strip_suffix(')').and_then(|both| both.split_once(" (in a pipe: "));
            let (terminal, pipe) = both.unwrap_or((shown, shown));
            examples.push(step(name.to_owned(), vec![format!("...{pipe}..."), format!("...{}...", terminal.trim())]));
        } else if let Some(command) = line.strip_prefix("$ ") {
            let background = command.trim_end().ends_with('&');
            let command = command.trim_end().trim_end_matches('&').trim_end().to_owned();
            examples.push(Example { command, background, expected: Vec::new(), exit: 0 });
            open = true;
        } else if line.trim().is_empty() || line.starts_with("# ") || line == "#" {
            open = false;
        } else {
            let example = examples.last_mut().filter(|_| open);
            let example = example.unwrap_or_else(|| panic!("run_examples.txt: `{line}` belongs to no command"));
            match line.strip_prefix("[exit ").and_then(|rest| rest.strip_suffix(']')) {
                Some(code) => example.exit = code.parse().expect("[exit N] has a number"),
                None => example.expected.push(line.to_owned()),
            }
        }
    }
    examples
}

/// Splits a command into words. `'...'` and `"..."` quoting is the only supported shell syntax.
pub(crate) fn words(command: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quote = None;
    for letter in command.chars() {
        match quote {
            Some(mark) if letter == mark => quote = None,
            Some(_) => word.get_or_insert_default().push(letter),
            None if letter == '\'' || letter == '"' => {
                quote = Some(letter);
                word.get_or_insert_default();
            }
            None if letter.is_whitespace() => words.extend(word.take()),
            None => word.get_or_insert_default().push(letter),
        }
    }
    assert!(quote.is_none(), "a quote is not closed in `{command}`");
    words.extend(word);
    words
}

/// Parses a command of the form `printf 'TEXT' [VALUES] | nc HOST PORT` into the bytes to send and the port.
pub(crate) fn netcat(command: &str) -> Option<(Vec<u8>, u16)> {
    let words = words(command);
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let (["printf", text, values @ ..], ["|", "nc", .., port]) =
        words.split_at(words.iter().position(|word| *word == "|")?)
    else {
        return None;
    };
    let filled = values.iter().map(|value| text.replace("%s", value)).reduce(|first, next| first + &next);
    Some((escapes(filled.as_deref().unwrap_or(text)), port.parse().ok()?))
}

/// Whether the printed lines are exactly the expected ones.
pub(crate) fn lines_match(expected: &[String], printed: &[String]) -> bool {
    match expected.split_first() {
        None => printed.is_empty(),
        Some((first, rest)) if first.trim() == "..." => {
            (0..=printed.len()).any(|skipped| lines_match(rest, &printed[skipped..]))
        }
        Some((first, rest)) => match printed.split_first() {
            Some((line, printed)) => {
                let line = line.trim_end();
                (matches(first, line) || matches(&as_piped(first), line)) && lines_match(rest, printed)
            }
            None => false,
        },
    }
}

/// The piped form of a line about jobs. The manual shows a terminal, but its examples are tested through pipes.
pub(crate) fn as_piped(line: &str) -> String {
    line.replace(" succeeded", " OK").replace(" finished (", " ended (").replace(" failed: ", " NOK: ")
}

/// Whether an output line matches a pattern, which may contain `...` and placeholders such as `<uuid>`.
pub(crate) fn matches(pattern: &str, text: &str) -> bool {
    let Some(head) = pattern.chars().next() else { return text.is_empty() };
    if let Some(rest) = pattern.strip_prefix("...") {
        let mut starts = text.char_indices().map(|(at, _)| at).chain([text.len()]);
        return starts.any(|at| matches(rest, &text[at..]));
    }
    if let Some(rest) = pattern.strip_prefix("<uuid>") {
        return text.get(..36).is_some_and(is_uuid) && matches(rest, &text[36..]);
    }
    if let Some(rest) = pattern.strip_prefix("<hex8>") {
        let hex = |head: &str| head.bytes().all(|byte| byte.is_ascii_hexdigit());
        return text.get(..8).is_some_and(hex) && matches(rest, &text[8..]);
    }
    if let Some(rest) = pattern.strip_prefix("<number>") {
        let number = |byte: &u8| byte.is_ascii_digit() || matches!(byte, b'.' | b'-');
        let length = text.bytes().take_while(|byte| number(byte)).count();
        return (1..=length).rev().any(|end| matches(rest, &text[end..]));
    }
    if let Some(rest) = pattern.strip_prefix("<string>") {
        let ends = text.char_indices().skip(1).map(|(at, _)| at).chain([text.len()]);
        return !text.is_empty() && ends.into_iter().any(|at| matches(rest, &text[at..]));
    }
    text.strip_prefix(head).is_some_and(|rest| matches(&pattern[head.len_utf8()..], rest))
}

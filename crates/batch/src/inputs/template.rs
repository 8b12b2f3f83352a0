//! Puts the values of an input of `node each` into a line for `sh`, or for `cmd.exe` (see `cmd.rs`).
//!
//! A value with special characters is assigned to a variable, and its placeholder becomes a reference to that. The
//! shell therefore never reads an input as code, even where this module misjudges the quotes around a placeholder.

mod cmd;
mod path;

use mutirao_sorted::SortedMap;
use mutirao_wire::quote;
pub use path::PathTemplate;

/// What may follow the name of a value. They stand for all of it; for it without its extension, without its directory,
/// and without both; and for its directory.
const PARTS: [&str; 5] = ["", ".", "/", "/.", "//"];

/// Placeholders of GNU parallel that mean nothing here.
const FOREIGN: [&str; 12] = ["%", "##", "0#", "0%", "..", "...", "/..", "/...", "+/", "+.", "+..", "+..."];

/// Stands for the innermost parenthesis of `$(( ))` among the open quotes.
const ARITHMETIC: char = '+';

/// The shell that reads the lines on the workers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shell {
    Sh,
    /// The `cmd.exe` of Windows.
    Cmd,
}

impl Shell {
    /// The program and the arguments that come before a line.
    pub fn words(self) -> &'static [&'static str] {
        match self {
            Shell::Sh => &["sh", "-c"],
            Shell::Cmd => &["cmd", "/D", "/V:OFF", "/S", "/C"],
        }
    }

    /// Takes the meaning from the next character, in the shell and before a placeholder.
    fn escape(self) -> char {
        if self == Shell::Cmd { '^' } else { '\\' }
    }
}

/// What the user has typed, with its placeholders.
#[derive(Clone, Copy, Debug)]
pub struct Command<'a> {
    pub line: &'a str,
    pub shell: Shell,
}

/// Where the inputs come from, which decides what a placeholder is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    Lines,
    Lists,
    Table,
}

#[derive(Clone, Copy, Debug)]
enum Placeholder {
    Number,
    /// An index into [`PARTS`] of the value with this index, or else of all values.
    Part(usize, Option<usize>),
}

#[derive(Debug)]
struct Gap {
    placeholder: Placeholder,
    /// The innermost quote or parenthesis around it.
    within: Option<char>,
    /// The text up to the next placeholder.
    after: String,
}

/// A command with its placeholders.
#[derive(Debug)]
pub(super) struct Template {
    shell: Shell,
    start: String,
    gaps: Vec<Gap>,
    /// What looks like a placeholder but is none, each as a sentence.
    pub(super) warnings: Vec<String>,
}

impl Template {
    /// Finds the placeholders for values with these names. Without any, the values are the last arguments. Fails if the
    /// command clearly asks for a column that the table lacks.
    pub(super) fn new(command: Command<'_>, origin: Origin, names: &[String]) -> Result<Template, String> {
        let Command { line: command, shell } = command;
        let escape = shell.escape();
        let mut template = Template { shell, start: String::new(), gaps: Vec::new(), warnings: Vec::new() };
        // The characters that will close the open quotes and parentheses.
        let mut open = Vec::new();
        let mut is_escaped = false;
        let mut rest = command;
        while let Some(letter) = rest.chars().next() {
            let before = &command[..command.len() - rest.len()];
            let within = open.last().copied();
            let is_quoted = matches!(within, Some('\'' | '"'));
            if let Some(name) = braced(before, rest) {
                let has_backslash = (before.len() - before.trim_end_matches(escape).len()) % 2 == 1;
                match placeholder(name, origin, names) {
                    // Outside quotes, the shell removes the backslash.
                    Some(_) if has_backslash && is_quoted => _ = template.text().pop(),
                    _ if has_backslash => {}
                    Some(placeholder) => {
                        template.gaps.push(Gap { placeholder, within, after: String::new() });
                        rest = &rest[name.len() + 2..];
                        continue;
                    }
                    None => {
                        let warning = doubt(name, before, is_quoted, escape, origin, names)?;
                        template.warnings.extend(warning.filter(|warning| !template.warnings.contains(warning)));
                    }
                }
            }
            match (within, letter) {
                _ if is_escaped => is_escaped = false,
                // `cmd.exe` has only double quotes, and no escapes within them.
                _ if shell == Shell::Cmd && letter != '"' && (within.is_some() || letter != escape) => {}
                (Some(ARITHMETIC), ')') => _ = open.pop(),
                (_, ARITHMETIC) => {}
                _ if within == Some(letter) => _ = open.pop(),
                (Some('\''), _) => {}
                _ if letter == escape => is_escaped = true,
                (_, '(') if before.ends_with('$') => open.push(')'),
                (Some('"'), '(' | '\'') => {}
                (_, '(') if before.ends_with("$(") || within == Some(ARITHMETIC) => open.push(ARITHMETIC),
                (_, '(') => open.push(')'),
                (_, '\'' | '"' | '`') => open.push(letter),
                _ => {}
            }
            template.text().push(letter);
            rest = &rest[letter.len_utf8()..];
        }
        if template.gaps.is_empty() {
            template.start = format!("{} ", template.start.trim_end());
            let within = open.last().copied();
            template.gaps.push(Gap { placeholder: Placeholder::Part(0, None), within, after: String::new() });
        }
        Ok(template)
    }

    /// The text behind the last placeholder.
    fn text(&mut self) -> &mut String {
        self.gaps.last_mut().map_or(&mut self.start, |gap| &mut gap.after)
    }

    /// The line for the job with this number. There is a value for each name, with any bytes but NUL. Fails if the
    /// shell would evaluate a value as an expression.
    pub(super) fn fill(&self, number: u64, values: &[Vec<u8>]) -> Result<String, String> {
        if self.shell == Shell::Cmd {
            return self.fill_for_cmd(number, values);
        }
        let mut assignments = SortedMap::new();
        let mut line = self.start.clone();
        let number = [number.to_string().into_bytes()];
        for gap in &self.gaps {
            // Each part of each value has a variable of its own, and the number of the job has the last one.
            let (part, first, chosen) = match gap.placeholder {
                Placeholder::Number => (0, values.len(), &number[..]),
                Placeholder::Part(part, Some(index)) => (part, index, &values[index..=index]),
                Placeholder::Part(part, None) => (part, 0, values),
            };
            for (nth, value) in chosen.iter().map(|value| part_of(value, part)).enumerate() {
                line += if nth > 0 { " " } else { "" };
                let word = quoted(value);
                let is_plain = word.as_bytes() == value;
                if !is_plain && gap.within == Some(ARITHMETIC) {
                    return Err(format!("`{}` is no number, but stands in $(( ))", quote(&word, 40)));
                }
                // A plain word would become a part of the name in `$NAME{}`, and a file descriptor in `{}>out`.
                if is_plain && !line.trim_end_matches(is_in_name).ends_with('$') && !gap.after.starts_with(['<', '>']) {
                    line += &word;
                    continue;
                }
                let index = (first + nth) * PARTS.len() + part;
                assignments.insert(index, format!("_in{index}={word}; "));
                line += &match gap.within {
                    Some('"' | ARITHMETIC) => format!("${{_in{index}}}"),
                    Some('\'') => format!("'\"$_in{index}\"'"),
                    _ => format!("\"$_in{index}\""),
                };
            }
            line += &gap.after;
        }
        Ok(assignments.values().map(String::as_str).chain([line.as_str()]).collect())
    }
}

/// What stands between the braces with which `rest` begins, unless they belong to the shell or to awk.
fn braced<'a>(before: &str, rest: &'a str) -> Option<&'a str> {
    let (name, _) = rest.strip_prefix('{')?.split_once('}')?;
    // `${}` and its like mean nothing to the shell, so they are a dollar sign and a placeholder.
    let is_variable = before.ends_with('$') && !PARTS.contains(&name);
    let is_awk = before.contains("awk") && ["print", "next", "nextfile", "exit", "getline"].contains(&name);
    (!is_variable && !is_awk).then_some(name)
}

fn placeholder(text: &str, origin: Origin, names: &[String]) -> Option<Placeholder> {
    if text == "#" {
        return Some(Placeholder::Number);
    }
    if let Some(part) = PARTS.iter().position(|part| *part == text) {
        return Some(Placeholder::Part(part, None));
    }
    let by_position = |name: &str| match name.strip_prefix('-') {
        Some(from_end) if is_number(from_end) => names.len().checked_sub(from_end.parse().ok()?),
        _ if is_number(name) => name.parse::<usize>().ok()?.checked_sub(1),
        _ => None,
    };
    PARTS.iter().enumerate().filter(|_| origin != Origin::Lines).find_map(|(part, suffix)| {
        let name = text.strip_suffix(suffix)?;
        let exact = names.iter().position(|known| known == name);
        let by_name = exact.or_else(|| names.iter().position(|known| known.eq_ignore_ascii_case(name)));
        let index = by_name.or_else(|| by_position(name))?;
        (index < names.len()).then_some(Placeholder::Part(part, Some(index)))
    })
}

/// The warning about braces that are no placeholder, if they may be meant as one. An error if they surely are.
fn doubt(
    text: &str,
    before: &str,
    is_quoted: bool,
    escape: char,
    origin: Origin,
    names: &[String],
) -> Result<Option<String>, String> {
    let shown = format!("{{{}}}", quote(text, 40));
    let name = text.trim_end_matches(['.', '/']);
    let modifier = text.trim_start_matches(|letter: char| letter.is_ascii_digit());
    let is_perl = modifier.starts_with('=') && modifier.ends_with('=');
    let is_edit = !is_quoted && (modifier.starts_with(['#', '%', '/', ':', '^']) || modifier.starts_with(",,"));
    if is_number(name.trim_start_matches('-')) && PARTS.contains(&&text[name.len()..]) {
        // In a regular expression, a count follows what it repeats.
        let may_be_count = name == text && text != "1" && !before.ends_with([' ', '\'', '"', '=', '/']);
        return Ok(match origin {
            _ if may_be_count && (is_quoted || origin == Origin::Lines) => None,
            Origin::Lines => Some(format!("{shown} stays as it is: it is a placeholder only with ::: or --csv")),
            _ => Some(format!("{shown} stays as it is: the values of a job have the numbers 1 to {}", names.len())),
        });
    }
    if FOREIGN.contains(&text) || FOREIGN.contains(&modifier) || is_perl || is_edit {
        return Ok(Some(format!("{shown} stays as it is: GNU parallel replaces it, but `node each` does not")));
    }
    // curl writes `%{name}`, and git `@{name}` and `^{name}`.
    let is_word = name.starts_with(char::is_alphabetic) && !before.ends_with(['%', '@', '^']);
    if origin != Origin::Table || !is_word || !name.chars().all(|it| it.is_alphanumeric() || "_-".contains(it)) {
        return Ok(None);
    }
    let lack = format!("the first row of the table names the columns {}", quote(&names.join(", "), 200));
    match is_quoted {
        true => Ok(Some(format!("{shown} stays as it is: {lack}"))),
        false => Err(format!("{shown} is no column: {lack}; write {escape}{shown} to keep it as it is")),
    }
}

/// The part of a path that has this index in [`PARTS`].
fn part_of(path: &[u8], part: usize) -> &[u8] {
    let name = memchr::memrchr(b'/', path).map_or(0, |slash| slash + 1);
    let dot = memchr::memrchr(b'.', path).filter(|dot| *dot > name).unwrap_or(path.len());
    [path, &path[..dot], &path[name..], &path[name..dot], directory(path)][part]
}

/// What `dirname` prints.
fn directory(path: &[u8]) -> &[u8] {
    let end_of_name = |path: &[u8]| path.iter().rposition(|byte| *byte != b'/').map_or(0, |last| last + 1);
    let parent = memchr::memrchr(b'/', &path[..end_of_name(path)]).map_or(0, |slash| end_of_name(&path[..slash]));
    match parent {
        0 if path.starts_with(b"/") => b"/",
        0 => b".",
        _ => &path[..parent],
    }
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

fn is_in_name(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || letter == '_'
}

/// One word of the shell that stands for these bytes.
pub fn quoted(bytes: &[u8]) -> String {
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

#[cfg(all(test, not(windows)))]
mod tests {
    use super::*;

    fn template(command: &str, origin: Origin) -> Result<Template, String> {
        let names: &[&str] = if origin == Origin::Lines { &["input"] } else { &["file", "print", "a rate"] };
        Template::new(
            Command { line: command, shell: Shell::Sh },
            origin,
            &names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>(),
        )
    }

    fn line(command: &str, input: &str) -> String {
        template(command, Origin::Lines).unwrap().fill(7, &[input.into()]).unwrap()
    }

    fn row(command: &str) -> String {
        template(command, Origin::Table).unwrap().fill(7, &["a/b.c", "p", "0.5"].map(Vec::from)).unwrap()
    }

    #[test]
    fn placeholders_stand_for_parts_of_a_path() {
        assert_eq!(line("{} {.} {/} {/.}", "a.d/b.tar.gz"), "a.d/b.tar.gz a.d/b.tar b.tar.gz b.tar");
        assert_eq!(line("{.} {/.} {#}", "a.d/.rc"), "a.d/.rc .rc 7");
        assert_eq!(line("gzip -9", "a"), "gzip -9 a");
        let directories = ["a", "a/b/c", "/a", "/", "a/b/", "a//b", "../x"].map(|path| line("{//}", path));
        assert_eq!(directories, [".", "a/b", "/", "/", "a", "a", ".."]);
    }

    #[test]
    fn values_are_chosen_by_name_or_position() {
        assert_eq!(row("{1} {1.} {FILE/.} {1//} {a rate} {-1} {print}"), "a/b.c a/b b a 0.5 0.5 p");
        assert_eq!(row("echo"), "echo a/b.c p 0.5");
        assert_eq!(row("echo {/}"), "echo b.c p 0.5");
    }

    #[test]
    fn the_braces_of_the_shell_and_of_other_programs_stay_whole() {
        let others =
            "echo ${#} ${1} ${file} {a,b} {1..3} | awk '{print}' | awk '{n++} END {print n}' | curl -w %{time}";
        assert_eq!(row(others), format!("{others} a/b.c p 0.5"));
        assert_eq!(template(others, Origin::Table).unwrap().warnings, [""; 0]);
        let counted = "grep -E '[0-9]{2}' x{3}";
        assert_eq!(line(counted, "a"), format!("{counted} a"));
        assert_eq!(template(counted, Origin::Lines).unwrap().warnings, [""; 0]);
    }

    #[test]
    fn a_backslash_keeps_a_placeholder_within_any_quotes() {
        assert_eq!(line(r#"find {} \{} '\{}' "\{}" '\\{}'"#, "a"), r#"find a \{} '{}' "{}" '\\a'"#);
        assert_eq!(row(r"grep -E 'x\{2}' 'x\{2\}' {2}"), r"grep -E 'x{2}' 'x\{2\}' p");
    }

    #[test]
    fn what_only_looks_like_a_placeholder_is_named() {
        for text in ["{%}", "{##}", "{= s/a/b/ =}", "{1=uq=}", "{+.}", "{..}", "{%.gz}", "{1}", "{2}", "{2/.}"] {
            let warnings = template(&format!("echo {text} {text}"), Origin::Lines).unwrap().warnings;
            assert!(matches!(&warnings[..], [only] if only.starts_with(text)), "{text}: {warnings:?}");
        }
        assert!(template("echo {4}", Origin::Lists).unwrap().warnings[0].contains("1 to 3"));
        assert!(template("echo '{fiel}'", Origin::Table).unwrap().warnings[0].contains("file, print"));
        assert!(template("echo {fiel}", Origin::Table).unwrap_err().starts_with("{fiel} is no column"));
    }

    #[test]
    fn a_value_never_changes_how_the_shell_reads_the_line() {
        assert_eq!(line("ls $DIR{}", "a"), "_in0=a; ls $DIR\"$_in0\"");
        assert_eq!(line("echo {}>out", "2"), "_in0=2; echo \"$_in0\">out");
        assert_eq!(line("echo $((({} + 1) * 2)) {}", "-3"), "echo $(((-3 + 1) * 2)) -3");
        assert_eq!(line("echo $(($(wc -l <{})+1))", "a b"), "_in0='a b'; echo $(($(wc -l <\"$_in0\")+1))");
        let sum = template("echo $((1+{}))", Origin::Lines).unwrap();
        assert!(sum.fill(1, &["a[$(id)]".into()]).unwrap_err().contains("no number"));
    }
}

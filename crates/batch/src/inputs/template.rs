//! Substitutes the values of a `mutirao each` input into a command line for `sh`, `bash` or `cmd.exe` (see `cmd.rs`).
//!
//! A value with special characters is assigned to a variable, and its placeholder becomes a reference to that. The
//! shell therefore never reads an input as code, even where this module misjudges the quotes around a placeholder.

mod cmd;
mod path;

use std::collections::BTreeMap;
use std::ops::Range;

use mutirao_wire::quote;
use mutirao_wire::shell::{HereDoc, Shell, ShellLexer, SyntaxContext, is_name_char, quoted, shell_word};
pub use path::PathTemplate;

/// The modifiers that may follow a value's name in a placeholder. In order, they select the whole path, the path
/// without its extension, the file name, the file name without its extension, and the directory.
const PARTS: [&str; 5] = ["", ".", "/", "/.", "//"];

/// GNU parallel's placeholders that are not supported here.
const UNSUPPORTED: [&str; 12] = ["%", "##", "0#", "0%", "..", "...", "/..", "/...", "+/", "+.", "+..", "+..."];

/// What to use in place of GNU parallel's job slot, which has no meaning across machines.
pub(super) const SLOT_ADVICE: &str = "{#} is unique to each job, and --needs gpu=1 assigns a GPU";

/// Constructs in which bash may evaluate text as an expression, where `a[$(...)]` runs a command.
const EVALUATING: [&str; 10] = ["((", "[[", "$[", "${", "]=", "let ", "declare ", "typeset ", "local ", "-v "];

/// Commands that pass their argument to a second shell.
const SECOND_SHELLS: [&str; 3] = ["sh -c ", "ssh ", "eval "];

/// The command as the user typed it, with its placeholders. If `line` is empty, each input is itself a command.
#[derive(Clone, Copy, Debug)]
pub struct CommandText<'a> {
    pub line: &'a str,
    pub shell: Shell,
}

/// The source of the inputs, which determines the valid placeholders.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InputKind {
    Lines,
    Lists,
    Table,
    /// Lists whose jobs may have any number of values. A placeholder for a missing position expands to nothing.
    Columns,
}

#[derive(Clone, Copy, Debug)]
enum Placeholder {
    Number,
    /// A modifier (an index into [`PARTS`]) applied to the value at this position, or to all values for `None`. A
    /// negative position counts from the end.
    Part(usize, Option<isize>),
}

/// The range of a job's `count` values that the `index` of a [`Placeholder::Part`] selects.
fn selected(index: Option<isize>, count: usize) -> Range<usize> {
    let Some(index) = index else { return 0..count };
    let start = if index < 0 { count } else { 0 };
    start.checked_add_signed(index).filter(|at| *at < count).map_or(0..0, |at| at..at + 1)
}

#[derive(Debug)]
struct Substitution {
    placeholder: Placeholder,
    within: SyntaxContext,
    /// The text up to the next placeholder.
    after: String,
}

/// A replacement for a range of bytes in the command.
enum TemplateEdit {
    Text(String),
    Substitution(Placeholder, SyntaxContext),
}

/// A command with its placeholders.
#[derive(Debug)]
pub(super) struct CommandTemplate {
    shell: Shell,
    /// Whether the command has any of [`EVALUATING`].
    may_evaluate: bool,
    /// Whether values are quoted inline instead of assigned to variables. See [`CommandTemplate::quote_in_place`].
    is_inline: bool,
    start: String,
    substitutions: Vec<Substitution>,
}

impl CommandTemplate {
    /// Parses the placeholders in a command. `names` are the names of the lists or columns. If the command has no
    /// placeholders, the values are appended as arguments. Fails if the command has a placeholder that would
    /// not be replaced.
    pub(super) fn new(
        command: CommandText<'_>,
        origin: InputKind,
        names: &[String],
    ) -> Result<CommandTemplate, String> {
        let CommandText { line: command, shell } = command;
        let escape = shell.escape();
        let mut edits = Vec::new();
        let mut reader = ShellLexer::new(command, shell);
        while let Some((before, rest)) = reader.peek() {
            let at = before.len();
            let within = reader.context();
            if let Some(name) = braced(before, rest) {
                let has_backslash = (at - before.trim_end_matches(escape).len()) % 2 == 1;
                let found = placeholder(name, origin, names);
                let unescaped = &before[..at - usize::from(has_backslash)];
                let why = if found.is_none() {
                    why_unreplaced(name, unescaped, within.is_text(), origin, names)
                } else {
                    None
                };
                if has_backslash {
                    // A backslash makes the placeholder literal. Within quotes the shell would keep the backslash, so
                    // remove it here.
                    if within.is_text() && (found.is_some() || why.is_some()) {
                        edits.push((at - 1..at, TemplateEdit::Text(String::new())));
                    }
                } else if let Some(placeholder) = found {
                    reader.at += name.len() + 2;
                    edits.push((at..reader.at, TemplateEdit::Substitution(placeholder, within)));
                    continue;
                } else if let Some(why) = why {
                    let shown = format!("{{{}}}", quote(name, 40));
                    return Err(format!("{shown} {why}; write {escape}{shown} for the literal text"));
                }
            }
            reader.advance();
        }
        for document in reader.documents.iter().filter(|document| document.is_literal) {
            allow_variables(command, document, &mut edits);
        }
        if !edits.iter().any(|(_, edit)| matches!(edit, TemplateEdit::Substitution(..))) {
            let end = command.trim_end().len();
            // If the command ends with a here-document, add the values after its `<<WORD`, because nothing may follow
            // the closing delimiter.
            let range = match reader.documents.last().filter(|last| last.closing.end >= end) {
                Some(last) => last.opening.end..last.opening.end,
                None => end..command.len(),
            };
            edits.push((range.start..range.start, TemplateEdit::Text(" ".to_owned())));
            edits.push((range, TemplateEdit::Substitution(Placeholder::Part(0, None), reader.context())));
        }
        let may_evaluate = shell == Shell::Bash && EVALUATING.iter().any(|text| command.contains(text));
        let mut template =
            CommandTemplate { shell, may_evaluate, is_inline: false, start: String::new(), substitutions: Vec::new() };
        edits.sort_by_key(|(range, _)| range.start);
        let mut done = 0;
        for (range, edit) in edits {
            // Skip an edit inside a range that was already replaced.
            let Some(unchanged) = command.get(done..range.start) else { continue };
            template.trailing_text().push_str(unchanged);
            match edit {
                TemplateEdit::Text(text) => template.trailing_text().push_str(&text),
                TemplateEdit::Substitution(placeholder, within) => {
                    template.substitutions.push(Substitution { placeholder, within, after: String::new() })
                }
            }
            done = range.end;
        }
        template.trailing_text().push_str(&command[done..]);
        Ok(template)
    }

    /// The text after the last placeholder.
    fn trailing_text(&mut self) -> &mut String {
        self.substitutions.last_mut().map_or(&mut self.start, |substitution| &mut substitution.after)
    }

    /// Whether the command uses the value at `position`, given `count` values.
    pub(super) fn uses(&self, position: usize, count: usize) -> bool {
        self.substitutions.iter().any(
            |substitution| matches!(substitution.placeholder, Placeholder::Part(_, index) if selected(index, count).contains(&position)),
        )
    }

    /// Whether a placeholder that stands for all values, such as `{}`, is quoted or part of a longer word.
    pub(super) fn has_values_within_word(&self) -> bool {
        let texts = [&self.start].into_iter().chain(self.substitutions.iter().map(|substitution| &substitution.after));
        texts.zip(&self.substitutions).enumerate().any(|(nth, (before, substitution))| {
            let is_last = substitution.after.is_empty() && nth + 1 == self.substitutions.len();
            let ends_word = is_last || substitution.after.starts_with([' ', '\n', ';', '|', ')', '>']);
            matches!(substitution.placeholder, Placeholder::Part(_, None)) && !(before.ends_with(' ') && ends_word)
        })
    }

    /// Quotes values inline from now on instead of using variables, if nothing in the command could change the meaning
    /// of a quote.
    pub(super) fn quote_in_place(&mut self) {
        let is_simple = |text: &str| !text.contains(['\'', '"', '`', '\\', '$', '#', '(', '[', '\n']);
        self.is_inline =
            is_simple(&self.start) && self.substitutions.iter().all(|substitution| is_simple(&substitution.after));
    }

    /// A warning if GNU parallel would insert one of these values differently, in a way that the command may rely on.
    pub(super) fn parallel_warning(&self, values: &[Vec<u8>]) -> Option<&'static str> {
        let mut is_for_shell = false;
        let texts = [&self.start].into_iter().chain(self.substitutions.iter().map(|substitution| &substitution.after));
        for (before, substitution) in texts.zip(&self.substitutions) {
            is_for_shell |= SECOND_SHELLS.iter().any(|shell| before.contains(shell));
            let Placeholder::Part(part, index) = substitution.placeholder else { continue };
            // A second shell reads a double-quoted value as code, except in forms such as `sh -c '...' _ "{}"` and `sh
            // -c "cat '{}'"`.
            let is_code =
                is_for_shell && substitution.within == SyntaxContext::DoubleQuotes && !before.ends_with(['"', '\'']);
            for value in &values[selected(index, values.len())] {
                let name = value.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
                if PARTS[part].ends_with('.') && name.len() > 1 && memchr::memrchr(b'.', name) == Some(0) {
                    return Some(
                        "{.} and {/.} keep a name such as .profile, whereas GNU parallel removes it as an extension",
                    );
                }
                if is_code && !str::from_utf8(part_of(value, part)).is_ok_and(|text| shell_word(text) == text) {
                    return Some(
                        "a second shell reads the value in double quotes as code, whereas GNU parallel quotes it; pass \
                         it as an argument, as in: sh -c 'cat \"$1\"' sh {}",
                    );
                }
            }
        }
        None
    }

    /// The line for the job with this number. The values may have any bytes but NUL. Fails if the
    /// shell would evaluate a value as an expression.
    pub(super) fn fill(&self, number: u64, values: &[Vec<u8>]) -> Result<String, String> {
        if self.shell == Shell::Cmd {
            return self.fill_for_cmd(number, values);
        }
        let mut assignments = BTreeMap::new();
        let mut line = self.start.clone();
        let number = [number.to_string().into_bytes()];
        for substitution in &self.substitutions {
            // Each combination of value and modifier gets its own shell variable. The job number is treated as one more
            // value, after the last.
            let (part, first, chosen) = match substitution.placeholder {
                Placeholder::Number => (0, values.len(), &number[..]),
                Placeholder::Part(part, index) => {
                    let range = selected(index, values.len());
                    (part, range.start, &values[range])
                }
            };
            for (nth, value) in chosen.iter().map(|value| part_of(value, part)).enumerate() {
                line += if nth > 0 { " " } else { "" };
                let word = quoted(value);
                let is_plain = word.as_bytes() == value;
                if !is_plain && substitution.within == SyntaxContext::Arithmetic {
                    return Err(format!("the input `{}` is used in $(( )), but is not a number", quote(&word, 40)));
                }
                if self.may_evaluate && value.iter().skip_while(|byte| **byte != b'[').any(|byte| b"$`".contains(byte))
                {
                    return Err(format!(
                        "bash could run a part of `{}` as code in an expression; use --shell sh, which does not \
                         evaluate inputs",
                        quote(&word, 40)
                    ));
                }
                // A value inserted directly would extend the name in `$NAME{}`, or become a file descriptor in
                // `{}>out`.
                let would_join =
                    line.trim_end_matches(is_name_char).ends_with('$') || substitution.after.starts_with(['<', '>']);
                // In a here-document, a value inserted directly could be mistaken for the delimiter.
                if (is_plain || self.is_inline)
                    && !would_join
                    && !matches!(substitution.within, SyntaxContext::HereDoc | SyntaxContext::LiteralHereDoc)
                {
                    line += &word;
                    continue;
                }
                let index = (first + nth) * PARTS.len() + part;
                assignments.insert(index, format!("_in{index}={word}; "));
                line += &match substitution.within {
                    SyntaxContext::DoubleQuotes
                    | SyntaxContext::Arithmetic
                    | SyntaxContext::HereDoc
                    | SyntaxContext::LiteralHereDoc => {
                        format!("${{_in{index}}}")
                    }
                    SyntaxContext::AnsiCQuotes => format!("'\"$_in{index}\"$'"),
                    SyntaxContext::SingleQuotes => format!("'\"$_in{index}\"'"),
                    _ => format!("\"$_in{index}\""),
                };
            }
            line += &substitution.after;
        }
        Ok(assignments.values().map(String::as_str).chain([line.as_str()]).collect())
    }
}

impl CommandText<'_> {
    /// The words in braces that look like column names.
    pub(super) fn columns(self) -> Vec<String> {
        let starts = self.line.match_indices('{').map(|(at, _)| self.line.split_at(at));
        let starts = starts.filter(|(before, _)| !before.ends_with(['%', '@', '^', self.shell.escape()]));
        let names =
            starts.filter_map(|(before, rest)| braced(before, rest)).map(|text| text.trim_end_matches(['.', '/']));
        let is_name = |name: &&str| {
            name.starts_with(char::is_alphabetic) && name.chars().all(|it| it.is_alphanumeric() || "_-. ".contains(it))
        };
        names.filter(is_name).map(str::to_owned).collect()
    }
}

/// Lets variables expand in a here-document that has placeholders, by unquoting its delimiter. The rest of its text is
/// escaped so that it stays literal.
fn allow_variables(command: &str, document: &HereDoc, edits: &mut Vec<(Range<usize>, TemplateEdit)>) {
    let HereDoc { opening, body, closing, .. } = document;
    if !edits.iter().any(|(range, edit)| matches!(edit, TemplateEdit::Substitution(..)) && body.contains(&range.start))
    {
        return;
    }
    let mut delimiter = "_END".to_owned();
    while command.contains(&delimiter) {
        delimiter.push('_');
    }
    for (at, _) in command[body.clone()].match_indices(['\\', '$', '`']) {
        edits.push((body.start + at..body.start + at, TemplateEdit::Text("\\".to_owned())));
    }
    if closing.start < command.len() {
        edits.push((closing.clone(), TemplateEdit::Text(delimiter.clone())));
    }
    edits.push((opening.clone(), TemplateEdit::Text(delimiter)));
}

/// The text between the braces at the start of `rest`, unless they belong to the shell or to awk.
fn braced<'a>(before: &str, rest: &'a str) -> Option<&'a str> {
    let (name, _) = rest.strip_prefix('{')?.split_once('}')?;
    // `${name}` is a shell variable. But `${}`, `${.}` and the like are not, so they are a dollar sign followed by a
    // placeholder.
    let is_variable = before.ends_with('$') && !PARTS.contains(&name);
    let is_awk = before.contains("awk") && ["print", "next", "nextfile", "exit", "getline"].contains(&name);
    (!is_variable && !is_awk).then_some(name)
}

fn placeholder(text: &str, origin: InputKind, names: &[String]) -> Option<Placeholder> {
    if text == "#" {
        return Some(Placeholder::Number);
    }
    if let Some(part) = PARTS.iter().position(|part| *part == text) {
        return Some(Placeholder::Part(part, None));
    }
    let by_position = |name: &str| match name.strip_prefix('-') {
        Some(from_end) if is_number(from_end) => name.parse().ok().filter(|index: &isize| *index < 0),
        _ if is_number(name) => Some(name.parse::<isize>().ok()? - 1).filter(|index| *index >= 0),
        _ => None,
    };
    PARTS.iter().enumerate().filter(|_| origin != InputKind::Lines).find_map(|(part, suffix)| {
        let name = text.strip_suffix(suffix)?;
        let exact = names.iter().position(|known| known == name);
        let by_name = exact.or_else(|| names.iter().position(|known| known.eq_ignore_ascii_case(name)));
        let index = by_name.map(usize::cast_signed).or_else(|| by_position(name))?;
        let may_exist = origin == InputKind::Columns || !selected(Some(index), names.len()).is_empty();
        may_exist.then_some(Placeholder::Part(part, Some(index)))
    })
}

/// Explains why the `text` in a pair of braces is not replaced, if it looks like a placeholder. The result continues a
/// sentence that begins with the braces. `None` if they belong to the shell or to another program.
fn why_unreplaced(text: &str, before: &str, is_quoted: bool, origin: InputKind, names: &[String]) -> Option<String> {
    let name = text.trim_end_matches(['.', '/']);
    let modifier = text.trim_start_matches(|letter: char| letter.is_ascii_digit());
    if is_number(name.trim_start_matches('-')) && PARTS.contains(&&text[name.len()..]) {
        // Within quotes, `{N}` directly after other text may be a regex repetition count.
        let may_be_count =
            is_quoted && name == text && text != "1" && !before.ends_with([' ', '\'', '"', '=', '/', '_']);
        return match origin {
            _ if may_be_count => None,
            InputKind::Lines => {
                Some("is a placeholder only with :::, --colsep, -N or --csv, and {} is the whole line".to_owned())
            }
            _ => Some(format!("has no value, because a job's values are numbered 1 to {}", names.len())),
        };
    }
    if modifier.starts_with('=') && modifier.ends_with('=') {
        return Some(
            "is a Perl expression of GNU parallel, which `mutirao each` does not evaluate; pair a second list with \
             :::+, as in '{1} {2}' ::: *_1.fq :::+ *_2.fq"
                .to_owned(),
        );
    }
    // With a comma, as in `{/usr,/opt}`, this is the shell's brace expansion.
    let is_edit = modifier.starts_with(['#', '%', '/', ':', '^']) && !modifier.contains(',') || modifier == ",,";
    if UNSUPPORTED.contains(&text) || UNSUPPORTED.contains(&modifier) || is_edit && !is_quoted {
        let advice = match text {
            "%" | "0%" => SLOT_ADVICE,
            "##" | "0#" => "{#} is the number of the job",
            _ => "let the shell edit the value, as in 'f={}; echo \"${f%.*.*}\"'",
        };
        return Some(format!("is a placeholder of GNU parallel that `mutirao each` lacks; {advice}"));
    }
    // These are not column names: curl's `%{name}`, and git's `@{name}` and `^{name}`.
    let is_word = name.starts_with(char::is_alphabetic) && !before.ends_with(['%', '@', '^']);
    // Within quotes, braces that contain dots or spaces are probably another program's code, not a column name.
    let signs = if is_quoted { "_-" } else { "_-. " };
    let is_name = name.chars().all(|it| it.is_alphanumeric() || signs.contains(it)) && !name.contains("..");
    if origin != InputKind::Table || !is_word || !(is_name || names.iter().any(|column| is_similar(name, column))) {
        return None;
    }
    Some(format!("is not a column: the first row of the table names the columns {}", quote(&names.join(", "), 200)))
}

/// Whether `text` could be a misspelling of this column name.
fn is_similar(text: &str, column: &str) -> bool {
    let mut surplus = BTreeMap::<char, isize>::new();
    for (word, step) in [(text, 1), (column, -1)] {
        word.to_lowercase().chars().for_each(|letter| *surplus.entry(letter).or_default() += step);
    }
    let is_list = text.contains(',') && !column.contains(',');
    !is_list && surplus.values().map(|count| count.unsigned_abs()).sum::<usize>() <= (column.len() / 3).min(4)
}

/// Applies the modifier with this index in [`PARTS`] to a path.
fn part_of(path: &[u8], part: usize) -> &[u8] {
    // As for `basename`, slashes at the end do not count, unless there is nothing else.
    let end = end_of_name(path).max(path.len().min(1));
    let name = memchr::memrchr(b'/', &path[..end_of_name(path)]).map_or(0, |slash| slash + 1);
    let dot = memchr::memrchr(b'.', path).filter(|dot| *dot > name && &path[name..end] != b"..");
    let stem = dot.filter(|_| end == path.len()).unwrap_or(path.len());
    [path, &path[..stem], &path[name..end], &path[name..dot.unwrap_or(end)], directory(path)][part]
}

fn end_of_name(path: &[u8]) -> usize {
    path.iter().rposition(|byte| *byte != b'/').map_or(0, |last| last + 1)
}

/// The directory part of a path, as `dirname` prints it.
fn directory(path: &[u8]) -> &[u8] {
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

#[cfg(all(test, not(windows)))]
mod tests {
    use super::*;

    fn template(command: &str, origin: InputKind) -> Result<CommandTemplate, String> {
        let names: &[&str] = if origin == InputKind::Lines { &["input"] } else { &["file", "print", "a rate"] };
        CommandTemplate::new(
            CommandText { line: command, shell: Shell::Sh },
            origin,
            &names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>(),
        )
    }

    fn line(command: &str, input: &str) -> String {
        template(command, InputKind::Lines).unwrap().fill(7, &[input.into()]).unwrap()
    }

    fn row(command: &str) -> String {
        template(command, InputKind::Table).unwrap().fill(7, &["a/b.c", "p", "0.5"].map(Vec::from)).unwrap()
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
        let counted = "grep -E '[0-9]{2}' 'x{3}' {/usr,/opt}";
        assert_eq!(line(counted, "a"), format!("{counted} a"));
    }

    #[test]
    fn a_backslash_keeps_a_placeholder_within_any_quotes() {
        assert_eq!(line(r#"find {} \{} '\{}' "\{}" '\\{}'"#, "a"), r#"find a \{} '{}' "{}" '\\a'"#);
        assert_eq!(row(r"grep -E 'x\{2}' 'x\{2\}' {2}"), r"grep -E 'x{2}' 'x\{2\}' p");
    }

    #[test]
    fn a_perl_expression_is_refused_unless_it_is_escaped() {
        for text in ["cat {=s/_1/_2/=}", "cat {1=uq=}", "cat '{= s/a/b/ =}'", "cat '{= x =}'"] {
            assert!(template(text, InputKind::Lines).unwrap_err().contains(":::+"), "{text}");
        }
        assert!(line(r"echo \{=s/a/b/=} '\{= x =}' {}", "a").ends_with("{=s/a/b/=} '{= x =}' a"));
    }

    #[test]
    fn a_placeholder_that_is_not_replaced_is_refused_with_the_way_to_keep_it() {
        for text in ["{%}", "{##}", "{+.}", "{..}", "{%.gz}", "{1}", "{2}", "{2/.}"] {
            let error = template(&format!("echo out{text}"), InputKind::Lines).unwrap_err();
            assert!(error.starts_with(text) && error.contains(&format!(r"write \{text} for")), "{error}");
            let escaped = format!(r"printf %s \{text} {{}}");
            assert_eq!(printed(Shell::Bash, &escaped, "a"), format!("{text}a"));
        }
        assert_eq!(line(r#"echo '\{%}' "out_\{2}" 'x\{2}' {}"#, "a"), r#"echo '{%}' "out_{2}" 'x\{2}' a"#);
        assert_eq!(row(r"jq '\{name}' {1}"), "jq '{name}' a/b.c");
        assert!(template("echo \"out_{4}\"", InputKind::Lists).unwrap_err().contains("1 to 3"));
        assert!(template("echo '{fiel}'", InputKind::Table).unwrap_err().contains("file, print"));
        assert!(template("echo {fiel}", InputKind::Table).unwrap_err().starts_with("{fiel} is not a column"));
    }

    #[test]
    fn a_value_never_changes_how_the_shell_reads_the_line() {
        assert_eq!(line("ls $DIR{}", "a"), "_in0=a; ls $DIR\"$_in0\"");
        assert_eq!(line("echo {}>out", "2"), "_in0=2; echo \"$_in0\">out");
        assert_eq!(line("echo $((({} + 1) * 2)) {}", "-3"), "echo $(((-3 + 1) * 2)) -3");
        assert_eq!(line("echo $(($(wc -l <{})+1))", "a b"), "_in0='a b'; echo $(($(wc -l <\"$_in0\")+1))");
        let sum = template("echo $((1+{}))", InputKind::Lines).unwrap();
        assert!(sum.fill(1, &["a[$(id)]".into()]).unwrap_err().contains("not a number"));
    }

    #[test]
    fn only_a_difference_from_parallel_that_may_matter_gets_a_warning() {
        for (line, value, warns) in [
            ("echo {.}", "d/.rc", true),
            ("echo {.} {/}", "./.rc.old", false),
            (r#"cat "{}" "out/{}""#, "a b", false),
            (r#"bash -c "cat {}""#, "a b", true),
            (r#"bash -c "cat {}""#, "é,b", false),
            (r#"sh -c 'cat "$1"' sh "{}""#, "a b", false),
        ] {
            assert_eq!(
                template(line, InputKind::Lines).unwrap().parallel_warning(&[value.into()]).is_some(),
                warns,
                "{line}"
            );
        }
    }

    #[test]
    fn a_trailing_slash_is_not_part_of_the_name() {
        let names = ["photos/", "a/b.d//", "/", ".."].map(|path| line("{/} {/.}", path));
        assert_eq!(names, ["photos photos", "b.d b", "/ /", ".. .."]);
    }

    #[test]
    fn a_misspelt_column_is_detected_despite_punctuation() {
        for text in ["{a raet}", "{Sepal.Lenght}", "{a rate%}"] {
            assert!(
                template(&format!("echo {text}"), InputKind::Table).unwrap_err().contains("not a column"),
                "{text}"
            );
        }
        assert!(template("echo '{a raet}'", InputKind::Table).unwrap_err().contains("a rate"));
    }

    fn filled(shell: Shell, line: &str, value: &str) -> Result<String, String> {
        CommandTemplate::new(CommandText { line, shell }, InputKind::Lines, &["input".to_owned()])?
            .fill(1, &[value.into()])
    }

    fn printed(shell: Shell, line: &str, value: &str) -> String {
        let mut command = std::process::Command::new(shell.words()[0]);
        String::from_utf8(command.arg("-c").arg(filled(shell, line, value).unwrap()).output().unwrap().stdout).unwrap()
    }

    #[test]
    fn values_arrive_unchanged_in_documents_and_after_comments() {
        for (line, expected) in [
            ("cat <<END\n{}\nit's \"{}\" \\{} $(printf %s {})\nEND", "@\nit's \"@\" {} @\n"),
            ("cat <<'END'\n{}\n$x `y` \\n \\{} ${}\\\nEND\nprintf %s {}", "@\n$x `y` \\n {} $@\\\n@"),
            ("cat <<-\\A; cat << \"B C\" # it's\n\t{}\n\tA\n'{}\nB C\n", "@\n'@\n"),
            ("x=$(cat <<END\n{}\nEND\n); printf %s \"$x\" {}", "@@"),
            ("cat <<END\nEND\n# it's\nprintf %s a#'{}' $((1 << 2))\nprintf %s {}", "a#@4@"),
            ("sh -s <<'END'\nprintf %s \"$1\"\nEND\n", "@"),
        ] {
            for value in ["END", "São Paulo", "\t'\"$(echo a)` \\\nEND\n_END\n*"] {
                for shell in [Shell::Sh, Shell::Bash] {
                    assert_eq!(printed(shell, line, value), expected.replace('@', value), "{shell:?}: {line}");
                }
            }
        }
    }

    #[test]
    fn the_syntax_of_bash_keeps_values_as_text() {
        assert_eq!(printed(Shell::Bash, "printf %s $'\\'{}\\t'; cat <<< {}\necho {}", "a  b"), "'a  b\ta  b\na  b\n");
        for line in ["(( {} > 1 ))", "[[ {} -gt 1 ]]", "n={}; echo $((n))"] {
            assert!(filled(Shell::Bash, line, "a[$(id)]").is_err(), "{line}");
        }
    }
}

//! Finds a command line's dependencies on environment variables and on the working directory.

use std::collections::BTreeMap;

use super::Shell;
use super::search::mentions_program;
use super::split::{QUOTES, split};
use super::syntax::{ShellLexer, SyntaxContext, first_name, is_name_char};

/// How a line uses a variable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum VariableUse {
    /// The line expands the inherited value.
    Certain,
    /// The line might not depend on the inherited value: it may set or test the variable itself, or leave the expansion
    /// to a nested shell.
    Possible,
}

/// Keywords that may precede a command or an assignment.
const KEYWORDS: &str = "if then else elif while until do ! { time";

/// Commands that may set the variables named in their arguments.
const SETTERS: &str = "for select read export local declare typeset readonly unset let getopts mapfile readarray";

/// Commands that may set any variable.
const LOADERS: &str = ". source eval module ml";

/// Commands that expand variables in quoted text.
const NESTED_SHELLS: &str = "sh bash zsh dash ksh eval envsubst trap";

fn list_contains(list: &str, word: &str) -> bool {
    list.split(' ').any(|known| known == word)
}

fn leading_name(text: &str) -> &str {
    let name = first_name(text);
    if name.starts_with(|first: char| first.is_ascii_digit()) { "" } else { name }
}

fn assigned_name(word: &str) -> Option<&str> {
    let name = leading_name(word);
    (!name.is_empty() && word[name.len()..].starts_with('=')).then_some(name)
}

/// Splits a line into simple commands, ignoring quotes. Each is a pair: the leading assignments and keywords, and the
/// remaining words.
fn statements(line: &str) -> impl Iterator<Item = (Vec<&str>, Vec<&str>)> {
    line.split([';', '&', '|', '(', '`', '\n']).map(|statement| {
        let mut words = Vec::from_iter(statement.split_whitespace());
        let prefix =
            words.iter().take_while(|word| list_contains(KEYWORDS, word) || assigned_name(word).is_some()).count();
        let rest = words.split_off(prefix);
        (words, rest)
    })
}

/// Returns the variables that a POSIX command line reads, filtered by `wanted`.
pub fn used_variables<'a>(line: &'a str, wanted: &dyn Fn(&str) -> bool) -> BTreeMap<&'a str, VariableUse> {
    let mut found = BTreeMap::new();
    let mut quoted = Vec::new();
    let mut lexer = ShellLexer::new(line, Shell::Bash);
    while let Some((before, rest)) = lexer.peek() {
        let context = lexer.context();
        let is_operand = context == SyntaxContext::Arithmetic && !before.ends_with(is_name_char);
        let text = match rest.strip_prefix('$') {
            Some(text) => text.strip_prefix('{').map_or(text, |inner| inner.trim_start_matches(['#', '!'])),
            None if is_operand => rest,
            None => "",
        };
        let name = leading_name(text);
        if !name.is_empty() && context != SyntaxContext::Comment && wanted(name) {
            let after = text[name.len()..].trim_start_matches(':');
            if lexer.is_escaped
                || matches!(
                    context,
                    SyntaxContext::SingleQuotes | SyntaxContext::AnsiCQuotes | SyntaxContext::LiteralHereDoc
                )
            {
                quoted.push(name);
            } else if rest.starts_with("${") && after.starts_with(['-', '=', '+', '?']) {
                found.insert(name, VariableUse::Possible);
            } else {
                let classify =
                    || if may_set_or_test(line, name) { VariableUse::Possible } else { VariableUse::Certain };
                found.entry(name).or_insert_with(classify);
            }
        }
        lexer.advance();
    }
    if !quoted.is_empty() && NESTED_SHELLS.split(' ').any(|shell| mentions_program(line, shell)) {
        quoted.into_iter().for_each(|name| _ = found.entry(name).or_insert(VariableUse::Possible));
    }
    found
}

fn may_set_or_test(line: &str, name: &str) -> bool {
    // `[ -f $DIR/a ]` tests a file, not the variable.
    let is_subject = |word: &&str| !word.contains('/') && word.split(|it| !is_name_char(it)).any(|part| part == name);
    let is_set = |word: &&str| assigned_name(word) == Some(name);
    statements(line).any(|(prefix, words)| {
        // An assignment can end up in `words` instead of `prefix` if it follows a quoted value with spaces, or a `case`
        // pattern. In those cases, search `words` too.
        let may_be_hidden =
            prefix.iter().any(|word| word.contains(['\'', '"'])) || words.iter().any(|it| it.ends_with(')'));
        prefix.iter().any(is_set)
            || may_be_hidden && words.iter().any(is_set)
            || match words[..] {
                [] => false,
                ["[" | "[[" | "test" | "case", ..] => words.iter().any(is_subject),
                ["printf", "-v", target, ..] => target == name,
                [first, ..] if list_contains(SETTERS, first) => words.iter().any(|word| leading_name(word) == name),
                [first, ..] => list_contains(LOADERS, first),
            }
    })
}

/// Whether a line activates its own software environment, which makes the user's active one irrelevant.
pub fn selects_software(line: &str) -> bool {
    statements(line).any(|(_, words)| {
        matches!(
            words[..],
            ["module", "load" | "add", ..] | ["uv" | "pixi" | "conda" | "mamba" | "micromamba", "run", ..]
        )
    }) || split(line, QUOTES).any(|word| word == "activate" || word.ends_with("/activate"))
}

/// Whether a line is certainly independent of the working directory, because it only uses commands such as `echo` and
/// `sleep`.
pub fn ignores_directory(line: &str) -> bool {
    const COMMANDS: &str =
        "echo printf sleep true false : exit seq expr factor hostname uname nproc whoami id printenv";
    // This redirection opens no file.
    let line = &format!("{line} ").replace(">&2 ", " ").replace(">&2;", ";");
    let is_harmless = |first: &&str| list_contains(COMMANDS, first.trim_end_matches([')', '"']));
    !line.contains(['<', '>', '*', '?', '[', '`', '~'])
        && !line.contains("PWD")
        && statements(line).all(|(prefix, words)| {
            // Reject assignments with quotes, `$` or `\`. Their value may continue into the next words, so the first of
            // `words` may not be the command.
            prefix.iter().all(|word| !word.contains(['\'', '"', '$', '\\'])) && words.first().is_none_or(is_harmless)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(expected: Option<VariableUse>, lines: &[&str]) {
        for line in lines {
            assert_eq!(used_variables(line, &|name| name == "X").get("X").copied(), expected, "{line}");
        }
    }

    #[test]
    fn an_expansion_is_certain_unless_the_line_might_set_or_test_the_variable() {
        check(
            Some(VariableUse::Certain),
            &["ls $X/a", "a \"b'${X%.c}'\"", "make X=$X", "echo $((X + 1))", "cat <<E\n$X\nE"],
        );
        check(Some(VariableUse::Certain), &["[ -f $X/a ] || b", "for f in $X; do a; done", "a ${X:2}", "cp $X ."]);
        check(
            Some(VariableUse::Possible),
            &["X=1; a $X", "for X in 1; do a $X; done", "a | while read -r X; do b $X; done"],
        );
        check(Some(VariableUse::Possible), &["a $X ${X:-b}", "if [ -n \"$X\" ]; then a $X; fi", ". ./vars; a $X"]);
        check(Some(VariableUse::Possible), &["bash -c 'a $X'", "A='b c' X=1; a $X", "case a in a) X=1;; esac; a $X"]);
        check(None, &["echo '$X' \\$X", "a $XY X # $X", "cat <<'E'\n$X\nE", "awk '{print $X}'", "$", "é${"]);
    }

    #[test]
    fn only_known_commands_without_paths_ignore_the_directory() {
        assert_eq!(["echo hello a.txt", "sleep 1 && echo \"$(hostname)\" a"].map(ignores_directory), [true; 2]);
        assert_eq!(["echo a >&2; echo b >&2", "printenv A", "echo >&2x"].map(ignores_directory), [true, true, false]);
        for line in ["ls", "echo *", "echo > a", "echo $(cat a)", "echo $PWD", "A='b echo ' rm a", "A=$(id) rm a"] {
            assert!(!ignores_directory(line), "{line}");
        }
    }
}

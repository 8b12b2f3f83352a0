//! Finds what a line takes from its surroundings: environment variables and the working directory.

use std::collections::BTreeMap;

use super::Shell;
use super::search::names_program;
use super::split::{QUOTES, split};
use super::syntax::{Reader, Within, is_in_name};

/// How a line uses a variable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Use {
    /// It expands the inherited value.
    Certain,
    /// It might set or test the variable itself, or leave it to a second shell.
    Possible,
}

/// These may precede a command or an assignment.
const KEYWORDS: &str = "if then else elif while until do ! { time";

/// These may set the variables that their arguments name.
const SETTERS: &str = "for select read export local declare typeset readonly unset let getopts mapfile readarray";

/// These may set any variable.
const LOADERS: &str = ". source eval module ml";

/// These expand variables in quoted text.
const SECOND_SHELLS: &str = "sh bash zsh dash ksh eval envsubst trap";

fn is_among(list: &str, word: &str) -> bool {
    list.split(' ').any(|known| known == word)
}

fn leading_name(text: &str) -> &str {
    let name = text.split(|letter| !is_in_name(letter)).next().unwrap_or_default();
    if name.starts_with(|first: char| first.is_ascii_digit()) { "" } else { name }
}

fn assigned(word: &str) -> Option<&str> {
    let name = leading_name(word);
    (!name.is_empty() && word[name.len()..].starts_with('=')).then_some(name)
}

/// The simple commands of a line, each as its assignments and keywords, and its other words. Quotes do not count.
fn statements(line: &str) -> impl Iterator<Item = (Vec<&str>, Vec<&str>)> {
    line.split([';', '&', '|', '(', '`', '\n']).map(|statement| {
        let mut words = Vec::from_iter(statement.split_whitespace());
        let prefix = words.iter().take_while(|word| is_among(KEYWORDS, word) || assigned(word).is_some()).count();
        let rest = words.split_off(prefix);
        (words, rest)
    })
}

/// The variables that a line for a POSIX shell reads, among those that are `wanted`.
pub fn used_variables<'a>(line: &'a str, wanted: &dyn Fn(&str) -> bool) -> BTreeMap<&'a str, Use> {
    let mut found = BTreeMap::new();
    let mut quoted = Vec::new();
    let mut reader = Reader::new(line, Shell::Bash);
    while let Some((before, rest)) = reader.look() {
        let within = reader.within();
        let is_operand = within == Within::Arithmetic && !before.ends_with(is_in_name);
        let text = match rest.strip_prefix('$') {
            Some(text) => text.strip_prefix('{').map_or(text, |inner| inner.trim_start_matches(['#', '!'])),
            None if is_operand => rest,
            None => "",
        };
        let name = leading_name(text);
        if !name.is_empty() && within != Within::Comment && wanted(name) {
            let after = text[name.len()..].trim_start_matches(':');
            if reader.is_escaped || matches!(within, Within::Single | Within::Escapes | Within::LiteralDocument) {
                quoted.push(name);
            } else if rest.starts_with("${") && after.starts_with(['-', '=', '+', '?']) {
                found.insert(name, Use::Possible);
            } else {
                let judge = || if may_set_or_test(line, name) { Use::Possible } else { Use::Certain };
                found.entry(name).or_insert_with(judge);
            }
        }
        reader.advance();
    }
    if !quoted.is_empty() && SECOND_SHELLS.split(' ').any(|shell| names_program(line, shell)) {
        quoted.into_iter().for_each(|name| _ = found.entry(name).or_insert(Use::Possible));
    }
    found
}

fn may_set_or_test(line: &str, name: &str) -> bool {
    // `[ -f $DIR/a ]` tests a file, not the variable.
    let is_subject = |word: &&str| !word.contains('/') && word.split(|it| !is_in_name(it)).any(|part| part == name);
    let is_set = |word: &&str| assigned(word) == Some(name);
    statements(line).any(|(prefix, words)| {
        // A quoted value with blanks, or a pattern of `case`, may hide that an assignment comes first.
        let may_be_hidden =
            prefix.iter().any(|word| word.contains(['\'', '"'])) || words.iter().any(|it| it.ends_with(')'));
        prefix.iter().any(is_set)
            || may_be_hidden && words.iter().any(is_set)
            || match words[..] {
                [] => false,
                ["[" | "[[" | "test" | "case", ..] => words.iter().any(is_subject),
                ["printf", "-v", target, ..] => target == name,
                [first, ..] if is_among(SETTERS, first) => words.iter().any(|word| leading_name(word) == name),
                [first, ..] => is_among(LOADERS, first),
            }
    })
}

/// Whether a line selects its own software, so that the active environment of its user does not matter.
pub fn selects_software(line: &str) -> bool {
    statements(line).any(|(_, words)| {
        matches!(
            words[..],
            ["module", "load" | "add", ..] | ["uv" | "pixi" | "conda" | "mamba" | "micromamba", "run", ..]
        )
    }) || split(line, QUOTES).any(|word| word == "activate" || word.ends_with("/activate"))
}

/// Whether a line certainly does the same in every directory, because it has only commands such as `echo` and `sleep`.
pub fn ignores_directory(line: &str) -> bool {
    const COMMANDS: &str = "echo printf sleep true false : exit seq expr factor hostname uname nproc whoami id";
    let is_harmless = |first: &&str| is_among(COMMANDS, first.trim_end_matches([')', '"']));
    !line.contains(['<', '>', '*', '?', '[', '`', '~'])
        && !line.contains("PWD")
        && statements(line).all(|(prefix, words)| {
            // The words after an open quote may be part of a value, and the command may follow them.
            prefix.iter().all(|word| !word.contains(['\'', '"', '$', '\\'])) && words.first().is_none_or(is_harmless)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(expected: Option<Use>, lines: &[&str]) {
        for line in lines {
            assert_eq!(used_variables(line, &|name| name == "X").get("X").copied(), expected, "{line}");
        }
    }

    #[test]
    fn an_expansion_is_certain_unless_the_line_might_set_or_test_the_variable() {
        check(Some(Use::Certain), &["ls $X/a", "a \"b'${X%.c}'\"", "make X=$X", "echo $((X + 1))", "cat <<E\n$X\nE"]);
        check(Some(Use::Certain), &["[ -f $X/a ] || b", "for f in $X; do a; done", "a ${X:2}", "cp $X ."]);
        check(Some(Use::Possible), &["X=1; a $X", "for X in 1; do a $X; done", "a | while read -r X; do b $X; done"]);
        check(Some(Use::Possible), &["a $X ${X:-b}", "if [ -n \"$X\" ]; then a $X; fi", ". ./vars; a $X"]);
        check(Some(Use::Possible), &["bash -c 'a $X'", "A='b c' X=1; a $X", "case a in a) X=1;; esac; a $X"]);
        check(None, &["echo '$X' \\$X", "a $XY X # $X", "cat <<'E'\n$X\nE", "awk '{print $X}'", "$", "é${"]);
    }

    #[test]
    fn only_known_commands_without_paths_ignore_the_directory() {
        assert_eq!(["echo hello a.txt", "sleep 1 && echo \"$(hostname)\" a"].map(ignores_directory), [true; 2]);
        for line in ["ls", "echo *", "echo > a", "echo $(cat a)", "echo $PWD", "A='b echo ' rm a", "A=$(id) rm a"] {
            assert!(!ignores_directory(line), "{line}");
        }
    }
}

//! Finds what only bash understands in a line for `sh`. On Debian and Ubuntu that is dash, which reads most of it as
//! something else, or skips the command, and may still end with the exit code 0.

use super::Shell;
use super::syntax::{Reader, Within, begins_word, is_in_name};

const OPERATORS: [&str; 7] = ["&>", "|&", "<<<", "<(", ">(", "$'", "$["];

const COMMANDS: [&str; 14] = [
    "[[ ",
    "((",
    "source ",
    "echo -e ",
    "echo -ne ",
    "echo -en ",
    "let ",
    "declare ",
    "shopt ",
    "pushd ",
    "mapfile ",
    "readarray ",
    "function ",
    "printf -v ",
];

const VARIABLES: [&str; 11] = [
    "RANDOM",
    "SRANDOM",
    "SECONDS",
    "EPOCHSECONDS",
    "EPOCHREALTIME",
    "HOSTNAME",
    "UID",
    "EUID",
    "OSTYPE",
    "BASHPID",
    "PIPESTATUS",
];

/// The parts of a line that `sh` may misread, in their order and each once.
pub fn bashisms(line: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut reader = Reader::new(line, Shell::Sh);
    while let Some((before, rest)) = reader.look() {
        let within = reader.within();
        let text = variable(before, rest, within).or_else(|| within.is_code().then(|| syntax(before, rest))?);
        if let Some(text) = text.map(|text| text.trim().to_owned())
            && !reader.is_escaped
            && !found.contains(&text)
        {
            found.push(text);
        }
        reader.advance();
    }
    found
}

fn first_name(text: &str) -> &str {
    text.split(|letter| !is_in_name(letter)).next().unwrap_or_default()
}

/// The variable of bash with which `rest` begins, unless the line has set it.
fn variable(before: &str, rest: &str, within: Within) -> Option<String> {
    let name = first_name(match within {
        Within::Single | Within::Comment | Within::LiteralDocument => return None,
        Within::Arithmetic if !before.ends_with(is_in_name) => rest,
        _ => rest.strip_prefix('$')?.trim_start_matches('{'),
    });
    // In bash, `SECONDS=0` starts the count.
    let is_set = || !matches!(name, "SECONDS" | "RANDOM") && before.contains(&format!("{name}="));
    (VARIABLES.contains(&name) && !is_set()).then(|| format!("${name}"))
}

/// The syntax of bash with which `rest` begins.
fn syntax(before: &str, rest: &str) -> Option<String> {
    let starts = |text: &&str| rest.starts_with(text);
    if let Some(operator) = OPERATORS.into_iter().find(starts) {
        return Some(operator.to_owned());
    }
    if let Some((inside, _)) = rest.strip_prefix('{').and_then(|rest| rest.split_once('}')) {
        let is_range =
            inside.split_once("..").is_some_and(|(first, last)| first.ends_with(is_in_name) && !last.is_empty());
        let expands = (is_range || inside.contains(',')) && !inside.contains([' ', '\n']) && !before.ends_with('$');
        return expands.then(|| format!("{{{inside}}}"));
    }
    let is_keyword = |word: &&str| ["if", "then", "elif", "else", "while", "until", "do", "!", "{"].contains(word);
    let program =
        || before.rsplit(['\n', ';', '&', '|', '(', '`']).next()?.split_whitespace().find(|it| !is_keyword(it));
    let found = match rest {
        _ if !begins_word(before) || (before.ends_with("$(") && rest.starts_with('(')) => None,
        _ if rest.starts_with("== ") => {
            before.split([' ', '\n', ';']).any(|word| matches!(word, "[" | "test")).then_some("==")
        }
        _ if rest[first_name(rest).len()..].starts_with("+=") => program().is_none().then_some("+="),
        _ => COMMANDS.into_iter().find(starts).filter(|_| program().is_none()),
    };
    found.map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_dash_would_misread_is_named() {
        for (line, named) in [
            ("work {} &> log", "`&>`"),
            ("if [ $(cat {}) == a ]; then :; fi", "`==`"),
            ("for i in {1..3}; do cp a{,.old}; done", "`{1..3}`, `{,.old}`"),
            ("echo \"${RANDOM}\" $((RANDOM % 3))", "`$RANDOM`"),
            ("cat <<END\n$HOSTNAME\nEND", "`$HOSTNAME`"),
            ("# it's\nsource env; if [[ -f a ]]; then x+=1; fi", "`source`, `[[`, `+=`"),
            ("((n > 3)) && echo -e $'a'", "`((`, `echo -e`, `$'`"),
            ("x=$(echo -e a)", "`echo -e`"),
        ] {
            assert_eq!(format!("`{}`", bashisms(line).join("`, `")), named, "{line}");
        }
    }

    #[test]
    fn portable_lines_and_quoted_text_have_none() {
        for line in [
            "work {} {.} {1/.} {#} > log 2>&1 # &>",
            "bash -c '[[ $RANDOM == {1..3} ]]' \"a &> b\" \\$RANDOM $RANDOM_SEED",
            "cp source target; make CFLAGS+=-g; echo == $(((1 + 2) == 3)) ${a:-1,2}; { echo a,b; }",
            "python3 <<'END'\nx = {1,2} # $RANDOM\nEND",
            "UID=$(id -u); echo $UID",
        ] {
            assert_eq!(bashisms(line), [""; 0], "{line}");
        }
    }
}

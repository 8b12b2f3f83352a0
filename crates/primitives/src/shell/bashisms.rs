//! Finds bash-only syntax in a command line for `sh`. On Debian and Ubuntu `sh` is dash, which misreads most such
//! syntax or skips the command, and may still exit with code 0.

use super::Shell;
use super::syntax::{ShellLexer, SyntaxContext, begins_word, first_name, is_name_char};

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

/// Returns the bash-only constructs in `line`, in order and without duplicates.
pub fn bashisms(line: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut lexer = ShellLexer::new(line, Shell::Sh);
    while let Some((before, rest)) = lexer.peek() {
        let context = lexer.context();
        let text =
            bash_variable(before, rest, context).or_else(|| context.is_code().then(|| bash_syntax(before, rest))?);
        if let Some(text) = text.map(|text| text.trim().to_owned())
            && !lexer.is_escaped
            && !found.contains(&text)
        {
            found.push(text);
        }
        lexer.advance();
    }
    found
}

/// The bash-only variable at the start of `rest`, unless the preceding text, `before`, assigns a value to it.
fn bash_variable(before: &str, rest: &str, context: SyntaxContext) -> Option<String> {
    let name = first_name(match context {
        SyntaxContext::SingleQuotes | SyntaxContext::Comment | SyntaxContext::LiteralHereDoc => return None,
        SyntaxContext::Arithmetic if !before.ends_with(is_name_char) => rest,
        _ => rest.strip_prefix('$')?.trim_start_matches('{'),
    });
    // `SECONDS=0` resets bash's timer, so assigning it does not make it portable.
    let is_set = || !matches!(name, "SECONDS" | "RANDOM") && before.contains(&format!("{name}="));
    (VARIABLES.contains(&name) && !is_set()).then(|| format!("${name}"))
}

/// The bash-only syntax at the start of `rest`, if any.
fn bash_syntax(before: &str, rest: &str) -> Option<String> {
    let starts = |text: &&str| rest.starts_with(text);
    if let Some(operator) = OPERATORS.into_iter().find(starts) {
        return Some(operator.to_owned());
    }
    if let Some((inside, _)) = rest.strip_prefix('{').and_then(|rest| rest.split_once('}')) {
        let is_range =
            inside.split_once("..").is_some_and(|(first, last)| first.ends_with(is_name_char) && !last.is_empty());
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
    fn syntax_that_dash_would_misread_is_reported() {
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

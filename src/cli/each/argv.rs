//! Splits the arguments of `mutirao each` into its own options, the command and the input lists, before they are passed
//! to clap.
//!
//! As in GNU parallel, options end where the command starts, and the command extends to the first input list. Unlike
//! there, our options may also follow the values of a list. Where the user may mean either, the line is refused.

use std::ffi::{OsStr, OsString};

use clap::{Arg, Command};
use mutirao_batch::inputs::is_separator;
use mutirao_os::PROGRAM;

use super::parallel;
use crate::cli::submit::project::{DIRECTORY_TIP, is_directory};

/// The options that are inputs at the start of a list, as in `julia ::: --project`.
const PASSED_ON_OPTIONS: [&str; 3] = ["project", "neighbours", "discard"];

/// The arguments after `each`.
#[derive(Default)]
pub(crate) struct EachArgv {
    options: Vec<OsString>,
    /// The command, joined into one argument, followed by the input lists.
    operands: Vec<OsString>,
    /// Whether `--` has ended the options.
    is_literal: bool,
    pub(crate) warnings: Vec<String>,
}

impl EachArgv {
    /// Splits the arguments, using the option definitions in `each`. Fails on an unsupported GNU parallel option, and
    /// on an option whose place is ambiguous; all other errors are left to clap.
    pub(crate) fn split(mut rest: &[OsString], each: &Command) -> Result<EachArgv, String> {
        let all = Vec::from_iter(each.get_arguments());
        let is_own = |arg: &&Arg| {
            arg.get_help_heading() != Some(parallel::HEADING) && !PASSED_ON_OPTIONS.contains(&arg.get_id().as_str())
        };
        let own = Vec::from_iter(each.get_arguments().filter(is_own));
        let mut words = EachArgv::default();
        rest = words.take_options(rest, &all)?;
        if words.options.last().is_some_and(|it| it == "--project") && rest.first().is_some_and(is_directory) {
            return Err(DIRECTORY_TIP.to_owned());
        }
        let end = rest.iter().position(|word| is_separator(word.as_encoded_bytes())).unwrap_or(rest.len());
        let (command, lists) = rest.split_at(end);
        match command {
            [] => {}
            [first, next, ..] if !words.is_literal && is_line(first) && option_word_count(next, &all).is_some() => {
                return Err(format!(
                    "`{}` follows a command in quotes; move it before the command if it is an option of `{PROGRAM} \
                     each`, or into the quotes if it is the command's",
                    next.display()
                ));
            }
            _ => words.operands.push(command.join(OsStr::new(" "))),
        }
        words.take_lists(lists, &own, &all)?;
        Ok(words)
    }

    /// The arguments for the parser.
    pub(crate) fn into_arguments(self) -> Vec<OsString> {
        [self.options, vec!["--".into()], self.operands].concat()
    }

    /// Takes the leading options, and returns the remaining words.
    fn take_options<'w>(&mut self, mut rest: &'w [OsString], all: &[&Arg]) -> Result<&'w [OsString], String> {
        while !self.is_literal && rest.first().is_some_and(|word| looks_like_option(word)) {
            rest = self.take_option(rest, all)?;
        }
        Ok(rest)
    }

    fn take_option<'w>(&mut self, words: &'w [OsString], all: &[&Arg]) -> Result<&'w [OsString], String> {
        let length = option_word_count(&words[0], all);
        let text = words[0].to_string_lossy();
        if length.is_none() {
            parallel::check_supported(&text)?;
        }
        self.warnings.extend(parallel::results_warning(&text));
        let (option, rest) = words.split_at(length.unwrap_or(1).min(words.len()));
        self.is_literal = text == "--";
        if !self.is_literal {
            self.options.extend_from_slice(option);
        }
        Ok(rest)
    }

    fn take_lists(&mut self, mut rest: &[OsString], own: &[&Arg], all: &[&Arg]) -> Result<(), String> {
        let mut has_plain_value = false;
        let mut follows_option = false;
        while let [word, others @ ..] = rest {
            let bytes = word.as_encoded_bytes();
            let is_number = !follows_option && matches!(bytes, [b'-', b'0'..=b'9' | b'.', ..]);
            // Treat a trailing `--word` as an option, so that a misspelt `--dry-run` does not become an input.
            let is_trailing = has_plain_value && bytes.starts_with(b"--");
            follows_option = !self.is_literal && !is_number && (is_trailing || option_word_count(word, own).is_some());
            if follows_option {
                if !has_plain_value && word != "--" {
                    return Err(format!(
                        "`{}` could be an input or an option of `{PROGRAM} each`; put -- before the command if it is \
                         an input, and otherwise move it there",
                        word.display()
                    ));
                }
                rest = self.take_option(rest, all)?;
            } else {
                has_plain_value = !is_separator(bytes) && (has_plain_value || is_number || !looks_like_option(word));
                self.operands.push(word.clone());
                rest = others;
            }
        }
        Ok(())
    }
}

fn looks_like_option(word: &OsStr) -> bool {
    matches!(word.as_encoded_bytes(), [b'-', _, ..])
}

/// Whether a word is a command line that was typed in quotes, rather than the name of a program.
fn is_line(word: &OsStr) -> bool {
    word.as_encoded_bytes().iter().any(|byte| byte.is_ascii_whitespace() || b";|&<>".contains(byte))
}

/// The number of words in the option that starts with `word`. `None` if it is not one of the `known` options.
fn option_word_count(word: &OsStr, known: &[&Arg]) -> Option<usize> {
    let text = word.to_string_lossy();
    if ["--", "-h", "--help"].contains(&&*text) {
        return Some(1);
    }
    if let Some(long) = text.strip_prefix("--") {
        let name = long.split('=').next()?;
        let has_name =
            |arg: &Arg| arg.get_long() == Some(name) || arg.get_all_aliases().unwrap_or_default().contains(&name);
        let arg = known.iter().find(|arg| has_name(arg))?;
        return Some(1 + usize::from(arg.get_action().takes_values() && !arg.is_require_equals_set() && name == long));
    }
    let letters = text.strip_prefix('-').filter(|letters| !letters.is_empty())?;
    for (at, letter) in letters.char_indices() {
        if known.iter().find(|arg| arg.get_short() == Some(letter))?.get_action().takes_values() {
            return Some(1 + usize::from(at + 1 == letters.len()));
        }
    }
    Some(1)
}

#[cfg(test)]
mod tests {
    use mutirao_cli_support::ProgramName;

    use super::*;

    /// An underscore stands for a space within an argument.
    fn words(line: &str) -> Vec<OsString> {
        line.split(' ').map(|word| OsString::from(word.replace('_', " "))).collect()
    }

    fn split(line: &str) -> Result<Vec<OsString>, String> {
        let tree = crate::cli::command(ProgramName::Node);
        EachArgv::split(&words(line), tree.find_subcommand("each").unwrap()).map(EachArgv::into_arguments)
    }

    #[test]
    fn everything_between_the_command_and_the_first_list_belongs_to_the_command() {
        for (line, expected) in [
            ("-kj 2 gzip -9 -k ::: a", "-kj 2 -- gzip_-9_-k ::: a"),
            ("gzip -k ::: a", "-- gzip_-k ::: a"),
            ("rsync --dry-run ::: a", "-- rsync_--dry-run ::: a"),
            ("echo -0 --timeout 5", "-- echo_-0_--timeout_5"),
            ("-P2 --batch=b sort -k 2", "-P2 --batch=b -- sort_-k_2"),
            ("ls -a :::: list", "-- ls_-a :::: list"),
            ("--project julia --project=. ::: a", "--project -- julia_--project=. ::: a"),
            ("du -h", "-- du_-h"),
            ("make -j ::: a", "-- make_-j ::: a"),
            ("rm -- {}", "-- rm_--_{}"),
            ("sh_fit --rate {}", "-- sh_fit_--rate_{}"),
            ("sh_fit_{} --fast ::: a", "-- sh_fit_{}_--fast ::: a"),
            ("-- head_{} -n 3", "-- head_{}_-n_3"),
        ] {
            assert_eq!(split(line), Ok(words(expected)), "{line}");
        }
    }

    #[test]
    fn options_may_follow_the_values_of_a_list() {
        for (line, expected) in [
            ("echo ::: a -k", "-k -- echo ::: a"),
            ("rm ::: a --dry-rn", "--dry-rn -- rm ::: a"),
            ("-- gzip -k ::: -k", "-- gzip_-k ::: -k"),
            ("cc ::: -O2 --fast ::: -0 -a", "-- cc ::: -O2 --fast ::: -0 -a"),
            ("echo ::: -0.5 ::: -1..0 --batch b -- ::: -k", "--batch b -- echo ::: -0.5 ::: -1..0 ::: -k"),
        ] {
            assert_eq!(split(line), Ok(words(expected)), "{line}");
        }
    }

    #[test]
    fn an_option_that_could_be_meant_either_way_is_refused() {
        for line in ["mv_{}_old --dry-run ::: a", "cat>{} -k", "head_{} -n 3", "sh_fit --project ::: a"] {
            assert!(split(line).unwrap_err().contains("into the quotes"), "{line}");
        }
        for line in ["ls ::: -l -k", "echo ::: a ::: --dry-run"] {
            assert!(split(line).unwrap_err().contains("put -- before the command"), "{line}");
        }
    }
}

//! Splits the arguments of `mutirao each` into its own options, the command and the input lists, before they are passed
//! to clap.
//!
//! As in GNU parallel, options end where the command starts, and the command extends to the first input list. However,
//! options are also accepted on either side of a single-argument command, with a warning if that is ambiguous.

use std::ffi::{OsStr, OsString};

use clap::{Arg, Command};
use mutirao_batch::inputs::is_separator;
use mutirao_os::PROGRAM;

use super::parallel;
use crate::cli::submit::project::{DIRECTORY_TIP, is_directory};

/// The options that are passed on if they come after the command, as in `julia --project`.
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
    /// Splits the arguments, using the option definitions in `each`. Fails on an unsupported GNU parallel option; all
    /// other errors are left to clap.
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
            [first, tail @ ..] if !words.is_literal && is_followed_by_options(first, tail, &own) => {
                let stray = words.take_options(tail, &all)?;
                words.operands.push(first.clone());
                words.operands.extend_from_slice(stray);
                words.warn(
                    &tail[..tail.len() - stray.len()],
                    "pass it to the command",
                    "put the whole command in quotes",
                );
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
                if !is_trailing && word != "--" {
                    self.warn(&rest[..1], "use it as an input", "put -- before the command");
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

    fn warn(&mut self, option: &[OsString], theirs: &str, fix: &str) {
        self.warnings.push(format!(
            "`{PROGRAM} each` reads `{}` as its own option, whereas GNU parallel would {theirs}. If you meant \
             that, {fix}; otherwise move the option before the command",
            option.join(OsStr::new(" ")).display()
        ));
    }
}

fn looks_like_option(word: &OsStr) -> bool {
    matches!(word.as_encoded_bytes(), [b'-', _, ..])
}

/// Whether `first` is the whole command, so that the words in `tail` are options of `mutirao each` rather than
/// arguments of the command.
fn is_followed_by_options(first: &OsStr, mut tail: &[OsString], own: &[&Arg]) -> bool {
    let Some(next) = tail.first().filter(|next| looks_like_option(next)) else { return false };
    let first = first.to_string_lossy();
    if first.contains(char::is_whitespace) {
        // `first` is a quoted command. If it has a placeholder, it is probably complete, so treat even an unknown
        // `--word` after it as our option. The parser then reports a misspelling instead of passing it to the command.
        let may_be_misspelt = first.contains('{') && next.as_encoded_bytes().starts_with(b"--");
        return may_be_misspelt || option_word_count(next, own).is_some();
    }
    while let Some(word) = tail.first() {
        // In `du -h`, the `-h` belongs to the command and is not a request for help.
        if word == "-h" || (word == "--" && tail.len() > 1) {
            return false;
        }
        let Some(rest) = option_word_count(word, own).and_then(|length| tail.get(length..)) else { return false };
        tail = rest;
    }
    true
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

    #[test]
    fn options_end_at_the_command_unless_earlier_releases_accepted_them_there() {
        let tree = crate::cli::command(ProgramName::Node);
        // An underscore stands for a space within an argument.
        for (line, expected, warnings) in [
            ("-kj 2 gzip -9 -k ::: a", "-kj 2 -- gzip_-9_-k ::: a", 0),
            ("-P2 --batch=b sort -k 2", "-P2 --batch=b -- sort_-k_2", 0),
            ("ls -a :::: list", "-- ls_-a :::: list", 0),
            ("head_{} -n 3", "-- head_{}_-n_3", 0),
            ("--project julia --project=. ::: a", "--project -- julia_--project=. ::: a", 0),
            ("du -h", "-- du_-h", 0),
            ("make -j ::: a", "-- make_-j ::: a", 0),
            ("rm -- {}", "-- rm_--_{}", 0),
            ("sh_fit --rate {}", "-- sh_fit_--rate_{}", 0),
            ("-- gzip -k ::: -k", "-- gzip_-k ::: -k", 0),
            ("cc ::: -O2 --fast ::: -0 -a", "-- cc ::: -O2 --fast ::: -0 -a", 0),
            ("echo ::: -0.5 ::: -1..0 --batch b -- ::: -k", "--batch b -- echo ::: -0.5 ::: -1..0 ::: -k", 0),
            ("rm ::: a --dry-rn", "--dry-rn -- rm ::: a", 0),
            ("rm_{} --dry-rn ::: a", "--dry-rn -- rm_{} ::: a", 1),
            ("gzip -k ::: a", "-k -- gzip ::: a", 1),
            ("echo -0 --timeout 5 --token-file t", "-0 --timeout 5 --token-file t -- echo", 1),
            ("echo -- ::: -k", "-- echo ::: -k", 1),
            ("ls ::: -l -k", "-k -- ls ::: -l", 1),
        ] {
            let split = |line: &str| Vec::from_iter(line.split(' ').map(|word| OsString::from(word.replace('_', " "))));
            let words = EachArgv::split(&split(line), tree.find_subcommand("each").unwrap()).unwrap();
            assert_eq!(words.warnings.len(), warnings, "{line}");
            assert_eq!(words.into_arguments(), split(expected), "{line}");
        }
    }
}

//! Sorts the arguments of `node each` into its own options, the command and the lists, before the parser sees them.
//!
//! As in GNU parallel, options end at the command, which extends to the first list. But earlier releases took options
//! anywhere around a one-argument command. Such lines keep that meaning, with a warning where they are ambiguous.

use std::ffi::{OsStr, OsString};

use clap::{Arg, Command};
use mutirao_batch::inputs::is_separator;
use mutirao_os::PROGRAM;

use super::parallel;

/// The arguments after `each`.
#[derive(Default)]
pub(crate) struct Words {
    options: Vec<OsString>,
    /// The command as one argument, and then the lists.
    operands: Vec<OsString>,
    /// Whether `--` has ended the options.
    is_literal: bool,
    pub(crate) warnings: Vec<String>,
}

impl Words {
    /// `each` has the definitions of the options. Fails for an unsupported option of GNU parallel; all other mistakes
    /// are left to the parser.
    pub(crate) fn sort(mut rest: &[OsString], each: &Command) -> Result<Words, String> {
        let all = Vec::from_iter(each.get_arguments());
        let own = Vec::from_iter(each.get_arguments().filter(|arg| arg.get_help_heading() != Some(parallel::HEADING)));
        let mut words = Words::default();
        rest = words.take_options(rest, &all)?;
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
        while !self.is_literal && rest.first().is_some_and(|word| is_dashed(word)) {
            rest = self.take_option(rest, all)?;
        }
        Ok(rest)
    }

    fn take_option<'w>(&mut self, words: &'w [OsString], all: &[&Arg]) -> Result<&'w [OsString], String> {
        let length = length_of_option(&words[0], all);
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
            // A misspelt `--dry-run` at the end of the line must not become an input.
            let is_trailing = has_plain_value && bytes.starts_with(b"--");
            follows_option = !self.is_literal && !is_number && (is_trailing || length_of_option(word, own).is_some());
            if follows_option {
                if !is_trailing && word != "--" {
                    self.warn(&rest[..1], "use it as an input", "put -- before the command");
                }
                rest = self.take_option(rest, all)?;
            } else {
                has_plain_value = !is_separator(bytes) && (has_plain_value || is_number || !is_dashed(word));
                self.operands.push(word.clone());
                rest = others;
            }
        }
        Ok(())
    }

    fn warn(&mut self, option: &[OsString], theirs: &str, fix: &str) {
        self.warnings.push(format!(
            "`{PROGRAM} each` takes `{}` for itself, whereas GNU parallel would {theirs}. If you meant that, {fix}; \
             otherwise move it before the command",
            option.join(OsStr::new(" ")).display()
        ));
    }
}

fn is_dashed(word: &OsStr) -> bool {
    matches!(word.as_encoded_bytes(), [b'-', _, ..])
}

/// Whether `first` is the whole command, and `tail` is meant for `node each`.
fn is_followed_by_options(first: &OsStr, mut tail: &[OsString], own: &[&Arg]) -> bool {
    let Some(next) = tail.first().filter(|next| is_dashed(next)) else { return false };
    let first = first.to_string_lossy();
    if first.contains(char::is_whitespace) {
        // After a quoted line, a misspelt option must remain an error.
        let may_be_misspelt = first.contains('{') && next.as_encoded_bytes().starts_with(b"--");
        return may_be_misspelt || length_of_option(next, own).is_some();
    }
    while let Some(word) = tail.first() {
        // In `du -h`, nobody asks for our help.
        if word == "-h" || (word == "--" && tail.len() > 1) {
            return false;
        }
        let Some(rest) = length_of_option(word, own).and_then(|length| tail.get(length..)) else { return false };
        tail = rest;
    }
    true
}

/// How many words the option has that begins with this one. `None` if it is not among the `known` ones.
fn length_of_option(word: &OsStr, known: &[&Arg]) -> Option<usize> {
    let text = word.to_string_lossy();
    if ["--", "-h", "--help"].contains(&&*text) {
        return Some(1);
    }
    if let Some(long) = text.strip_prefix("--") {
        let name = long.split('=').next()?;
        let has_name =
            |arg: &Arg| arg.get_long() == Some(name) || arg.get_all_aliases().unwrap_or_default().contains(&name);
        let arg = known.iter().find(|arg| has_name(arg))?;
        return Some(1 + usize::from(arg.get_action().takes_values() && name == long));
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
            let words = Words::sort(&split(line), tree.find_subcommand("each").unwrap()).unwrap();
            assert_eq!(words.warnings.len(), warnings, "{line}");
            assert_eq!(words.into_arguments(), split(expected), "{line}");
        }
    }
}

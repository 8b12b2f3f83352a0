//! The arguments of `node each` that say what to run, and for which inputs.

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::path::PathBuf;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use mutirao_batch::inputs::{Command, Inputs, LIST, Shell};

/// Put before a value that the parser would take for an option. No real argument can hold it.
const SHIELD: &str = "\0";

/// The command and its inputs.
#[derive(Args, Debug)]
pub(crate) struct InputArgs {
    /// A line for the shell, as one argument, in which {} stands for the input [default: each input is such a line]
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub(crate) command: Option<String>,

    /// Lists of values and ranges such as 1..100, each after :::, instead of standard input; {1} is a value of the
    /// first
    #[arg(value_name = "::: VALUES", conflicts_with_all = ["null", "csv"])]
    lists: Vec<OsString>,

    /// Inputs end with a NUL byte instead of a line break, as from find -print0
    #[arg(short = '0', long, conflicts_with = "csv")]
    null: bool,

    /// Run a job for each row of this table, with {NAME} for the column of that name; - is standard input
    #[arg(long, value_name = "FILE", value_parser = crate::cli::path::parser())]
    csv: Option<PathBuf>,
}

impl InputArgs {
    /// The inputs, which are read as they are asked for. Every error is a mistake in the command or in its inputs.
    pub(crate) fn open(&self, shell: Shell) -> Result<Inputs, String> {
        let command = Command { line: self.command.as_deref().unwrap_or_default(), shell };
        if self.command.is_none() && (self.csv.is_some() || io::stdin().is_terminal()) {
            return Err("the command is missing; expected one, or a file of commands on standard input".to_owned());
        }
        if let Some(path) = &self.csv {
            return Inputs::table(command, path);
        }
        if command.line == LIST {
            return Err("the command is missing; expected it before :::".to_owned());
        }
        if !self.lists.is_empty() {
            let words = self.lists.iter().map(|word| word.as_encoded_bytes());
            let words: Vec<_> =
                words.map(|word| word.strip_prefix(SHIELD.as_bytes()).unwrap_or(word).to_vec()).collect();
            return Inputs::lists(command, &words);
        }
        if io::stdin().is_terminal() {
            eprintln!("type one input on each line, and then Ctrl-D");
        }
        if self.null { Inputs::names(command, io::stdin()) } else { Inputs::lines(command, io::stdin()) }
    }
}

/// Keeps the parser from taking `-0.5` or `-3..3` in a list of `node each` for options.
pub(crate) fn shield_negative_values(mut words: Vec<OsString>) -> Vec<OsString> {
    if words.get(1).is_none_or(|command| command != "each") {
        return words;
    }
    let mut is_in_list = false;
    for word in &mut words {
        match word.as_encoded_bytes() {
            [b'-', b'0'..=b'9' | b'.', ..] if is_in_list => {
                *word = [SHIELD.as_ref(), word.as_os_str()].into_iter().collect()
            }
            [b'-', _, ..] => is_in_list = false,
            other => is_in_list |= other == LIST.as_bytes(),
        }
    }
    words
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Each {
        #[command(flatten)]
        inputs: InputArgs,
        #[arg(long)]
        batch: Option<String>,
    }

    fn parsed(line: &str) -> Each {
        Each::parse_from(&shield_negative_values(line.split(' ').map(OsString::from).collect())[1..])
    }

    #[test]
    fn lists_may_have_negative_values_and_options_may_follow_them() {
        let each = parsed("node each echo ::: -0.5 ::: -1..0 --batch b -- ::: -O2");
        let lines: Vec<String> = each.inputs.open(Shell::Sh).unwrap().map(|input| input.unwrap().line).collect();
        assert_eq!(lines, ["echo -0.5 -1 -O2", "echo -0.5 0 -O2"]);
        assert_eq!(each.batch.as_deref(), Some("b"));
        assert!(parsed("node each echo -0").inputs.null);
    }
}

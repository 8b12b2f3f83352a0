//! The arguments of `mutirao each` that specify the command and its inputs.

use std::ffi::{OsStr, OsString};
use std::io::{self, IsTerminal};
use std::path::PathBuf;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use mutirao_batch::inputs::{CommandText, EachInputs, FILES, Shell, is_separator};
use mutirao_wire::InvalidInput;

use super::parallel::ParallelArgs;

/// The command and its inputs.
#[derive(Args, Debug)]
pub(crate) struct InputArgs {
    /// Shell command line to run; one argument or several, where {} stands for the input [default: each input is
    /// such a line]
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub(crate) command: Option<String>,

    /// Input values, instead of standard input; each ::: starts a list of values or ranges such as 1..100, and {1} is a
    /// value from the first list. :::: reads lists from files, and :::+ pairs a list with the one before it
    #[arg(value_name = "::: VALUES", conflicts_with = "csv")]
    lists: Vec<OsString>,

    /// Inputs are separated by NUL, not newline; as from find -print0
    #[arg(short = '0', long, conflicts_with = "csv")]
    null: bool,

    /// Run a job for each row of this CSV file; {NAME} is the column of that name; - is standard input
    #[arg(long, value_name = "FILE", value_parser = crate::cli::path::parser())]
    csv: Option<PathBuf>,
}

impl InputArgs {
    /// Whether the inputs, or some of them, come from standard input.
    pub(super) fn reads_stdin(&self, parallel: &ParallelArgs) -> bool {
        let is_stdin = |word: &OsStr| word == "-" || word == "/dev/stdin";
        if let Some(path) = &self.csv {
            return is_stdin(path.as_os_str());
        }
        let words = self.command.iter().map(OsStr::new).chain(self.lists.iter().map(OsString::as_os_str));
        let mut files = words.skip_while(|word| !word.to_string_lossy().starts_with(FILES));
        self.lists.is_empty() && parallel.arg_file.is_empty()
            || parallel.arg_file.iter().any(|file| is_stdin(file))
            || files.any(is_stdin)
    }

    /// Opens the inputs for lazy reading. All errors are user errors in the command or its inputs.
    pub(super) fn open(&self, shell: Shell, parallel: &ParallelArgs) -> Result<EachInputs, InvalidInput> {
        let layout = parallel.layout(self.null);
        let mut command = CommandText { line: self.command.as_deref().unwrap_or_default(), shell };
        let mut lists = Vec::from_iter(parallel.arg_file.iter().flat_map(|file| [FILES.into(), file.clone()]));
        // If the command was omitted, clap has parsed the first separator as the command.
        if is_separator(command.line.as_bytes()) {
            lists.push(std::mem::take(&mut command.line).into());
        }
        lists.extend_from_slice(&self.lists);
        let reads_terminal = lists.is_empty() && io::stdin().is_terminal();
        if command.line.is_empty() && (self.csv.is_some() || reads_terminal) {
            return Err("the command is missing; expected one, or a file of commands on standard input".into());
        }
        if let Some(path) = &self.csv {
            return EachInputs::table(command, path);
        }
        if reads_terminal {
            eprintln!("type one input per line, then Ctrl-D; or press Ctrl-C and list the inputs after `:::`");
        }
        if !lists.is_empty() {
            EachInputs::lists(command, &lists, &layout)
        } else if layout.reshapes() {
            EachInputs::lists(command, &[FILES.into(), "-".into()], &layout)
        } else if self.null {
            EachInputs::names(command, io::stdin())
        } else {
            EachInputs::lines(command, io::stdin(), layout.skips_blank)
        }
    }
}

//! `mutirao tool privacy`: tells the Python package which files must stay in the lab. It is hidden, because only the
//! package of the same wheel calls it.
//!
//! It reads NUL-terminated paths with forward slashes, relative to the directory. For each, it prints a line with a
//! JSON array of the reasons, the gravest first, as pairs of a name and a text. An empty array means that the file may
//! leave.

use std::io::{self, BufRead};
use std::path::PathBuf;

use clap::Args;
use mutirao_cli_support::CliResult;
use mutirao_files::local::path_from_bytes;
use mutirao_files::scan::Privacy;
use serde_json::json;

use crate::cli::exit;
use crate::cli::output::command_output::print;

/// Options of `mutirao tool privacy`.
#[derive(Args, Debug)]
pub(crate) struct PrivacyArgs {
    /// The directory that contains the files
    #[arg(value_name = "DIR", value_parser = crate::cli::path::parser())]
    base: PathBuf,

    /// The files belong to a Python package
    #[arg(long)]
    package: bool,
}

/// Answers once its input has ended. Returns the exit code.
pub(crate) fn run(args: &PrivacyArgs) -> CliResult {
    let privacy = Privacy::new(&args.base);
    let mut lines = String::new();
    for path in io::stdin().lock().split(0) {
        let path = path_from_bytes(path?).ok_or("a path is not valid on this system")?;
        let reasons = if args.package { privacy.reasons_in_package(&path) } else { privacy.reasons(&path) };
        lines += &format!("{}\n", json!(Vec::from_iter(reasons.into_iter().map(|reason| (reason, reason.text())))));
    }
    Ok(print(lines.as_bytes(), exit::OK))
}

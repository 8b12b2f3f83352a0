//! `node tool conda`, and progress reporting for `--conda`. Long steps are shown on standard error, as a spinner on a
//! terminal and as periodic lines otherwise.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use clap::Args;
use indicatif::{DecimalBytes, ProgressBar, ProgressFinish};
use mutirao_client::files::bundle::CondaBundle;
use mutirao_conda::{CondaReporter, DownloadProgress, StepDisplay};
use serde_json::json;

use super::exit;
use super::output::command_output::CommandOutput;

/// Whether this command uploads a conda bundle, in which case its transfers are reported as steps too.
pub(crate) static SENDS_BUNDLE: AtomicBool = AtomicBool::new(false);

/// The delay before a step's first progress line, and the interval between later ones.
const FIRST_LINE_SECS: u64 = 1;
const LINE_INTERVAL_SECS: u64 = 10;

/// Options of `node tool conda`.
#[derive(Args, Debug)]
pub(crate) struct CondaArgs {
    /// An environment.yml, or a list of conda packages
    #[arg(value_name = "FILE", value_parser = crate::cli::path::parser())]
    file: PathBuf,

    /// Add this version of Python, such as 3.11
    #[arg(long, value_name = "VERSION")]
    python: Option<String>,

    /// Solve the conda environment again, even if its file is unchanged
    #[arg(long)]
    solve_again: bool,
}

/// Prepares a conda bundle, and prints its path, packages and requirements. Returns the exit code.
pub(crate) fn run(args: &CondaArgs) -> u8 {
    match prepare(&args.file, args.python.as_deref(), args.solve_again) {
        Ok(bundle) => {
            let line = json!({"PATH": bundle.path.to_string_lossy(), "CONDA": {"id": bundle.id},
                "NEEDS": bundle.needs, "PACKAGES": bundle.packages()});
            CommandOutput::line(line.to_string(), exit::OK).print()
        }
        Err(error) => exit::error(exit::FAILURE, format!("{}: {error}", args.file.display())),
    }
}

/// Calls [`mutirao_conda::prepare`] with progress reporting.
pub(crate) fn prepare(path: &Path, python: Option<&str>, solve_again: bool) -> io::Result<CondaBundle> {
    mutirao_conda::prepare(
        path,
        python,
        solve_again,
        CondaReporter { line: |line| eprintln!("{line}"), step: show_step },
    )
}

fn show_step(what: &str) -> StepDisplay<'_> {
    let lines = ProgressLines::begin();
    let bar = ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear);
    Box::new(move |measure| {
        let text = || match measure() {
            None => format!("conda: {what}"),
            Some(DownloadProgress { bytes, total: 0 }) => format!("conda: {what}, {}", DecimalBytes(bytes)),
            Some(DownloadProgress { bytes, total }) => {
                format!("conda: {what}, {} of {}", DecimalBytes(bytes), DecimalBytes(total))
            }
        };
        if bar.is_hidden() {
            lines.print_if_due(text);
        } else {
            bar.set_message(text());
            bar.tick();
        }
    })
}

/// Prints a step's progress as periodic lines, for use without a terminal.
pub(crate) struct ProgressLines {
    start: Instant,
    /// When the next line is due, in seconds since the start.
    due: AtomicU64,
}

impl ProgressLines {
    pub(crate) fn begin() -> ProgressLines {
        ProgressLines { start: Instant::now(), due: FIRST_LINE_SECS.into() }
    }

    /// Prints the text if a line is due.
    pub(crate) fn print_if_due(&self, text: impl FnOnce() -> String) {
        let seconds = self.start.elapsed().as_secs();
        if seconds >= self.due.load(Ordering::Relaxed) {
            self.due.store(seconds + LINE_INTERVAL_SECS, Ordering::Relaxed);
            eprintln!("{} ({seconds} s)", text());
        }
    }
}

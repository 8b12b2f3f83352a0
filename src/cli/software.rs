//! `mutirao tool software` and `mutirao tool conda`, and progress reporting for `--software` and `--conda`. Long steps
//! are shown on standard error, as a spinner on a terminal and as periodic lines otherwise.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use clap::Args;
use indicatif::{DecimalBytes, ProgressBar, ProgressFinish};
use mutirao_cli_support::CliResult;
use mutirao_client::files::bundle::SoftwareBundle;
use mutirao_software::{DownloadProgress, ProjectCopy, SoftwareReporter, SoftwareRequest, StepDisplay};
use serde_json::json;

use super::exit;
use super::output::command_output::CommandOutput;

/// Whether this command uploads a software bundle. If so, file transfers print periodic progress lines when there is no
/// progress bar.
pub(crate) static SENDS_BUNDLE: AtomicBool = AtomicBool::new(false);

/// The [`SoftwareBundle::failure_note`] of this command's bundle.
static FAILURE_NOTE: OnceLock<String> = OnceLock::new();

/// The delay before a step's first progress line, and the interval between later ones.
const FIRST_LINE_SECS: u64 = 1;
const LINE_INTERVAL_SECS: u64 = 10;

/// Options of `mutirao tool conda`.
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

    /// Prepare it for jobs of the project with this root
    #[arg(long, value_name = "DIR", value_parser = crate::cli::path::parser())]
    project: Option<PathBuf>,
}

/// Options of `mutirao tool software`.
#[derive(Args, Debug)]
pub(crate) struct SoftwareArgs {
    /// A project, a file of requirements, a script, or an installed environment, as for --software
    #[arg(value_name = "PATH", value_parser = crate::cli::path::parser())]
    path: PathBuf,

    /// Require this version of Python, such as 3.11
    #[arg(long, value_name = "VERSION")]
    python: Option<String>,

    /// Install a requirements file for this Python [default: python3]
    #[arg(long, value_name = "PROGRAM", value_parser = crate::cli::path::parser())]
    interpreter: Option<PathBuf>,

    /// Give an installed environment the variables of this environment.yml
    #[arg(long, value_name = "FILE", value_parser = crate::cli::path::parser())]
    variables_from: Option<PathBuf>,

    /// Import editable packages from the jobs' copy of this directory
    #[arg(long, value_name = "DIR", value_parser = crate::cli::path::parser())]
    sources_in: Option<PathBuf>,

    /// Choose the versions again, unless they are locked or installed
    #[arg(long)]
    solve_again: bool,

    /// Prepare it for jobs of the project with this root
    #[arg(long, value_name = "DIR", value_parser = crate::cli::path::parser())]
    project: Option<PathBuf>,
}

pub(crate) fn run_conda(args: &CondaArgs) -> CliResult {
    print_bundle(SoftwareRequest {
        python: args.python.as_deref(),
        project: args.project.as_deref().map(ProjectCopy::Project),
        ..request(&args.file, true, args.solve_again)
    })
}

pub(crate) fn run(args: &SoftwareArgs) -> CliResult {
    let project = args.project.as_deref().map(ProjectCopy::Project);
    print_bundle(SoftwareRequest {
        python: args.python.as_deref(),
        interpreter: args.interpreter.as_deref(),
        variables_from: args.variables_from.as_deref(),
        project: project.or(args.sources_in.as_deref().map(ProjectCopy::Input)),
        ..request(&args.path, false, args.solve_again)
    })
}

/// Builds the request to bundle the path given by `--software`, or by `--conda` if `is_conda_file` is set.
pub(crate) fn request(path: &Path, is_conda_file: bool, solve_again: bool) -> SoftwareRequest<'_> {
    SoftwareRequest {
        path,
        is_conda_file,
        python: None,
        interpreter: None,
        variables_from: None,
        solve_again,
        project: None,
        run_line: None,
    }
}

/// Prepares a bundle, and prints its path, packages and requirements. Returns the exit code.
fn print_bundle(request: SoftwareRequest<'_>) -> CliResult {
    let bundle = prepare(request).map_err(|error| format!("{}: {error}", request.path.display()))?;
    let sources = Vec::from_iter(bundle.project_sources.iter().map(|path| path.to_string_lossy()));
    let line = json!({"PATH": bundle.path.to_string_lossy(), "CONDA": {"id": bundle.id},
        "NEEDS": bundle.needs, "PACKAGES": bundle.packages(), "SOURCES": sources,
        "ENVIRONMENT": bundle.environment.as_deref().and_then(Path::to_str)});
    Ok(CommandOutput::line(line.to_string(), exit::OK).print())
}

/// Calls [`mutirao_software::prepare`] with progress reporting.
pub(crate) fn prepare(request: SoftwareRequest<'_>) -> io::Result<SoftwareBundle> {
    let reporter = SoftwareReporter { line: |line| eprintln!("{line}"), step: show_step };
    let bundle = mutirao_software::prepare(request, reporter)?;
    mutirao_software::trim_cache(mutirao_supervisor::machine::cache_limit());
    if let Some(note) = &bundle.failure_note {
        FAILURE_NOTE.get_or_init(|| note.clone());
    }
    Ok(bundle)
}

/// Reminds the user of the files that the jobs have lacked, if the command ends with the `code` of a failure.
pub(crate) fn explain_exit(code: u8) {
    if let Some(note) = FAILURE_NOTE.get()
        && code != exit::OK
    {
        eprintln!("{note}");
    }
}

fn show_step(what: &str) -> StepDisplay<'_> {
    let lines = ProgressLines::begin();
    let bar = ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear);
    Box::new(move |measure| {
        let text = || match measure() {
            None => format!("software: {what}"),
            Some(DownloadProgress { bytes, total: 0 }) => format!("software: {what}, {}", DecimalBytes(bytes)),
            Some(DownloadProgress { bytes, total }) => {
                format!("software: {what}, {} of {}", DecimalBytes(bytes), DecimalBytes(total))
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

//! `mutirao batch undo` and `mutirao job undo`: restore the user's files from the trash, without contacting a master.

use std::num::NonZeroUsize;

use clap::Args;
use mutirao_batch::fields::parse_name;
use mutirao_cli_support::CliResult;
use mutirao_client::files::format_paths;
use mutirao_client::transaction::undo;
use mutirao_client::user_files::FileVersion;
use mutirao_client::user_files::undo::{LogSubject, UndoError, UndoReport, UndoTarget, logged_batches, logged_jobs};
use mutirao_os::PROGRAM;
use mutirao_wire::ServiceName;
use serde_json::json;

use crate::cli::names;
use crate::cli::output::command_output::{CommandOutput, OutputStyle};
use crate::cli::submit::project::InProject;
use crate::cli::submit::work::parse_job_names;

const SHARED_DIR_NOTE: &str = "undo cannot restore files that jobs wrote directly to a shared directory";

/// Options of `mutirao batch undo`.
#[derive(Args, Debug)]
pub(crate) struct BatchUndoArgs {
    /// The names of the batches, the latest first; `last` is the latest one in this directory
    #[arg(required = true, value_parser = parse_name)]
    name: Vec<ServiceName>,

    /// Undo the batch's last COUNT runs in the current directory
    #[arg(long, value_name = "COUNT", default_value = "1")]
    runs: NonZeroUsize,

    #[command(flatten)]
    common: UndoArgs,
}

/// Options of `mutirao job undo`.
#[derive(Args, Debug)]
pub(crate) struct JobUndoArgs {
    /// Ids of the jobs, the latest first; `last` is the latest one that saved files in this directory
    #[arg(value_name = "JOB_ID", required = true, value_parser = parse_job_names)]
    job_id: Vec<String>,

    #[command(flatten)]
    common: UndoArgs,
}

#[derive(Args, Debug)]
struct UndoArgs {
    /// Revert the undo instead
    #[arg(long)]
    redo: bool,

    /// Print the paths as JSON
    #[arg(long)]
    json: bool,
}

impl BatchUndoArgs {
    pub(crate) fn run(&self) -> CliResult {
        Ok(names::for_each(names::typed(self.name.iter().map(ServiceName::as_str)), |name| {
            let _root = enter_project(name, LogSubject::Batch(name));
            self.common.run(UndoTarget::Batch(&or_latest(name, logged_batches), self.runs.get()))
        }))
    }
}

impl JobUndoArgs {
    pub(crate) fn run(&self) -> CliResult {
        Ok(names::for_each(names::typed(self.job_id.iter().map(String::as_str)), |id| {
            let _root = enter_project(id, LogSubject::Job(id));
            if logged_batches().iter().any(|batch| batch == id) {
                return Err(format!("`{id}` is a batch; use `{PROGRAM} batch undo {id}`").into());
            }
            self.common.run(UndoTarget::Job(&or_latest(id, logged_jobs)))
        }))
    }
}

/// Changes to the project of `subject`, which the user has called `name`.
fn enter_project(name: &str, subject: LogSubject<'_>) -> InProject {
    let named = InProject::of(subject);
    if name == names::LAST && named.get().is_none() { InProject::of(LogSubject::Latest) } else { named }
}

/// Replaces `last` with the last of the `logged` names, unless it is one of them.
fn or_latest(name: &str, logged: fn() -> Vec<String>) -> String {
    let mut all = if name == names::LAST { logged() } else { Vec::new() };
    if all.iter().any(|it| it == name) { name.to_owned() } else { all.pop().unwrap_or_else(|| name.to_owned()) }
}

impl UndoArgs {
    /// Undoes the target's file changes. The exit code is 0 only if every file was restored.
    fn run(&self, target: UndoTarget<'_>) -> CliResult {
        let (noun, name) = match target {
            UndoTarget::Batch(name, _) => ("batch", name),
            UndoTarget::Job(id) => ("job", id),
        };
        let why = match undo(target, self.redo) {
            Ok(mut report) => {
                report.removed.sort();
                return Ok(self.show(&report, target, &format!("{PROGRAM} {noun} undo {name}")).print());
            }
            Err(UndoError::NoRecord(Some(dir))) if std::env::current_dir().is_ok_and(|here| here == dir) => {
                "its files were saved in an earlier directory at this path; if you have renamed that, undo it there"
                    .to_owned()
            }
            Err(UndoError::NoRecord(Some(dir))) => {
                format!("its files were saved by a command run in {dir:?}; repeat the undo in that directory")
            }
            Err(UndoError::NoRecord(None)) => format!(
                "no command in this directory saved its output files in the last 30 days, or the trash was emptied \
                 since; {SHARED_DIR_NOTE}"
            ),
            Err(error) => error.to_string(),
        };
        Err(format!("cannot undo {noun} {name}, so nothing was changed: {why}").into())
    }

    /// Formats the undo report. `command` is the invoked command without its options, for use in hints.
    fn show(&self, report: &UndoReport, target: UndoTarget<'_>, command: &str) -> CommandOutput {
        let UndoReport { removed, edited, lost, failed, .. } = report;
        let restored = report.restored.iter().filter(|it| it.version != FileVersion::Directory);
        let restored = Vec::from_iter(restored.map(|it| it.path.clone()));
        let mut lines = Vec::new();
        lines.extend((!restored.is_empty()).then(|| format!("restored {}", format_paths(&restored))));
        lines.extend((!removed.is_empty()).then(|| format!("moved to the trash: {}", format_paths(removed))));
        match target {
            _ if !lines.is_empty() && self.redo => {}
            _ if !lines.is_empty() => lines.push(format!("to reverse the undo: {command} --redo")),
            UndoTarget::Batch(_, runs) if report.has_earlier_runs && !self.redo => lines
                .push(format!("no file was changed; to undo the run before that too: {command} --runs {}", runs + 1)),
            _ => lines.push("no file was changed".to_owned()),
        }
        let texts = |paths: &[std::path::PathBuf]| Vec::from_iter(paths.iter().map(|path| path.display().to_string()));
        let fields = json!({"RESTORED": texts(&restored), "REMOVED": texts(removed), "EDITED": texts(edited), "LOST": texts(lost)});
        let mut errors = Vec::from_iter(report.ran_in_shared_directory.then(|| SHARED_DIR_NOTE.to_owned()));
        errors.extend(
            edited
                .iter()
                .map(|path| format!("{} was edited after the run, so it was left unchanged", format_paths([path]))),
        );
        errors.extend(
            (!lost.is_empty()).then(|| format!("the earlier versions of {} are no longer kept", format_paths(lost))),
        );
        errors.extend(failed.iter().map(|(path, error)| format!("cannot restore {}: {error}", format_paths([path]))));
        OutputStyle::for_stdout(self.json).text_or_json(lines.join("\n"), &fields).with_errors(errors)
    }
}

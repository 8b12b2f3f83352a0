//! Collects job outputs for `node each` and `node batch results`. Each output is either printed without interleaving or
//! written to a folder named after its job. Failed jobs are reported on standard error.
//!
//! A *merge* applies a job's file changes to the user's directory, for `--output .`.

use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use crossbeam_channel::Receiver;
use indicatif::ProgressBar;
use mutirao_client::command_result::{is_truncated, printed_bytes};
use mutirao_client::engine::exchange::PipelinedRequests;
use mutirao_client::engine::results::{CollectedJob, CollectedStatus, OutcomeCounts, ResultsError, collect_results};
use mutirao_client::engine::saving::{
    FileLinkPools, JobDescription, left_behind_message, parent_warning, save_folder, save_named, write, write_error,
};
use mutirao_client::files::SaveReport;
use mutirao_client::files::edits::EditTracker;
use mutirao_client::files::merge::{JobToMerge, OutputMerge};
use mutirao_client::files::outputs::JobOutputs;
use mutirao_client::files::saved::SavedOutputs;
use mutirao_files::attached::OutputsSummary;
use mutirao_os::PROGRAM;
use mutirao_wire::cause::Cause;
use mutirao_wire::files::LEFT_BEHIND_FIELD;
use mutirao_wire::text::one_line;
use mutirao_wire::{BatchName, JobId, JobStatus, Json, Stream, status_words};
use serde_json::json;

use super::failures::FailureGroups;
use crate::cli::node_args::{RequestArgs, ToArgs};
use crate::cli::output::command_output::OutputStyle;
use crate::cli::output::tagged::TaggedWriter;
use crate::cli::submit::paths::unsent_note;
use crate::cli::submit::progress::{print_over_bar, show};
use crate::cli::{exit, stderr};

/// Prints the job counts on standard error, and returns the exit code.
pub(crate) fn report(counts: OutcomeCounts) -> u8 {
    report_with_unsaved(counts, 0)
}

/// Prints the job counts and returns the exit code. `unsaved` is the number of successful jobs whose outputs were not
/// saved or merged.
fn report_with_unsaved(OutcomeCounts { ok, failed, unfinished }: OutcomeCounts, unsaved: usize) -> u8 {
    let rest = if unfinished > 0 { format!(", {unfinished} have not finished yet") } else { String::new() };
    let not_saved = if unsaved > 0 { format!(" ({unsaved} not saved)") } else { String::new() };
    eprintln!("{ok} {}{not_saved}, {failed} failed{rest}", status_words::label("OK", stderr::is_terminal()));
    match (failed + unsaved, unfinished) {
        (0, 0) => exit::OK,
        (0, _) => exit::UNFINISHED,
        _ => exit::FAILURE,
    }
}

/// Prints the notes, warnings and errors from saving files, and returns the exit code.
pub(crate) fn print_report(SaveReport { notes, warnings, errors }: SaveReport) -> u8 {
    for note in notes {
        eprintln!("note: {note}");
    }
    for warning in warnings {
        eprintln!("warning: {warning}");
    }
    errors.into_iter().fold(exit::OK, |_, error| exit::error(exit::FAILURE, error))
}

/// The exit code for an error that left results missing. Jobs on an unavailable master count as unfinished, not failed.
pub(crate) fn exit_code_for(error: &ResultsError) -> u8 {
    if matches!(error, ResultsError::Lost(_)) { exit::UNFINISHED } else { exit::FAILURE }
}

/// Fetches the outputs of a batch's jobs, and prints or saves them.
pub(crate) struct BatchCollector<'a> {
    to: &'a ToArgs,
    batch: &'a BatchName,
    dir: Option<&'a Path>,
    /// The progress bar, which counts finished jobs.
    pub(crate) bar: ProgressBar,
    /// Whether some output was not delivered completely.
    pub(crate) is_incomplete: bool,
    /// Whether an output could not be fetched or saved, so that trying again may help.
    pub(crate) is_unsaved: bool,
    /// Whether any job finished unsuccessfully.
    pub(crate) has_failure: bool,
    /// Whether each job is printed as a line of JSON, in place of its output.
    json: bool,
    has_missing_dir: bool,
    /// Why the last job with a missing directory or environment could not start.
    last_start_failure: Option<String>,
    /// A hint about a file that a failed job could not find.
    unsent_note: Option<String>,
    pub(crate) can_retry: bool,
    /// Whether the jobs come from `each --update`, in which case repeating the command reruns the failed ones.
    pub(crate) is_update: bool,
    /// The prefix for each output line of the next job.
    pub(crate) tag: Vec<u8>,
    /// The output merges (`--output .`) of the runs that these jobs may belong to.
    pub(crate) merges: Vec<Arc<OutputMerge>>,
    /// Whether `merges` applies only to jobs whose changes an earlier command left unmerged, because they had failed or
    /// their merge was postponed.
    pub(crate) merges_only_awaited: bool,
    /// The records of which input files were edited in place. There is one for each command that may have submitted the
    /// batch's jobs.
    pub(crate) edits: Vec<Arc<EditTracker>>,
    /// Whether any job has files to save.
    pub(crate) saves_files: bool,
    /// The number of jobs collected so far, and the number of successful ones whose files were not fully saved.
    shown: u64,
    unsaved: usize,
    has_warned_of_parent: bool,
    links: FileLinkPools,
    saved: SavedOutputs,
    /// Whether saving a job's `--output` paths was postponed because the job failed.
    has_postponed: bool,
    /// Whether the user has been warned about files left behind on a worker.
    has_warned_of_left_behind: bool,
    /// How many jobs have written files that stay on the master.
    with_files: usize,
    /// How many jobs have not run because their setup has failed.
    setup_failures: usize,
    failures: FailureGroups,
}

impl<'a> BatchCollector<'a> {
    /// Creates `dir` up front, so that a bad path fails before any work is done. Without `dir`, outputs are printed.
    pub(crate) fn new(
        RequestArgs { to, json }: &'a RequestArgs,
        batch: &'a BatchName,
        dir: Option<&'a Path>,
        saved: SavedOutputs,
        bar: ProgressBar,
    ) -> Result<Self, String> {
        dir.map_or(Ok(()), |dir| saved.make_dir(dir).map_err(|error| write_error(dir, &error)))?;
        Ok(BatchCollector {
            to,
            batch,
            dir,
            bar,
            json: *json,
            is_incomplete: false,
            is_unsaved: false,
            has_failure: false,
            has_missing_dir: false,
            last_start_failure: None,
            unsent_note: None,
            can_retry: false,
            is_update: false,
            tag: Vec::new(),
            merges: Vec::new(),
            merges_only_awaited: false,
            edits: Vec::new(),
            saves_files: dir.is_some(),
            shown: 0,
            unsaved: 0,
            has_warned_of_parent: false,
            links: FileLinkPools::default(),
            saved,
            has_postponed: false,
            has_warned_of_left_behind: false,
            with_files: 0,
            setup_failures: 0,
            failures: FailureGroups::default(),
        })
    }

    /// Collects the jobs, waiting no later than `until`. Returns the exit code.
    pub(crate) fn run(mut self, jobs: &Receiver<(JobId, JobDescription)>, until: Option<Instant>) -> u8 {
        let total = jobs.len() as u64;
        let outcome =
            collect_results(jobs, PipelinedRequests::long_polling(&self.to.open(), show), until, &mut |jobs, _| {
                jobs.iter().filter(|job| job.ended).try_for_each(|job| self.show(job))
            });
        self.report_saving();
        self.finish(outcome, Some(total))
    }

    /// Prints or saves the output of a finished job. Returns an error only if writing to standard output fails.
    pub(crate) fn show(&mut self, job: &CollectedJob<'_, JobDescription>) -> io::Result<()> {
        self.bar.inc(1);
        self.shown += 1;
        self.has_failure |= !job.status.is_ok();
        let has_setup_failed = job.cause == Cause::SetupFailed;
        self.setup_failures += usize::from(has_setup_failed);
        // Print a failed setup's output only once, because it is the same for all jobs.
        let mut is_repeated = has_setup_failed && self.setup_failures > 1;
        if matches!(job.cause, Cause::NoEnvironment | Cause::NoDirectory) {
            is_repeated = self.last_start_failure.as_deref() == job.reason;
            self.last_start_failure = job.reason.map(str::to_owned);
        }
        let is_saved = self.dir.is_some() || !self.merges.is_empty() || !job.info.outputs.is_empty();
        self.with_files +=
            usize::from(!is_saved && job.result.and_then(OutputsSummary::from_result).is_some_and(|it| it.count > 0));
        if !job.status.is_ok() && !job.info.outputs.is_empty() {
            self.saved.postpone(job.id, &job.info.outputs);
            self.has_postponed = true;
        }
        self.warn_of_left_behind(job);
        self.warn_of_parent(job);
        let outputs = is_saved.then(|| self.links.outputs_of(&self.to.open_at(job.master), job.id, job.result));
        let saved = outputs.as_ref().map_or(Ok(true), |outputs| self.bar.suspend(|| self.save(job, outputs)));
        self.unsaved += usize::from(job.status.is_ok() && !matches!(saved, Ok(true)));
        let is_reported = saved.map_err(|error| self.report_error(job, &error)).is_err();
        if self.json {
            self.bar.suspend(|| writeln!(io::stdout(), "{}", OutputStyle::for_stdout(true).value(&json_line(job))))?;
        } else if !is_saved && job.status.is_ok() && job.info.is_shell && job.result.and_then(printed_bytes) == Some(0)
        {
            return Ok(());
        }
        self.bar.clone().suspend(|| {
            let mut out = TrackedStdout(None);
            let outputs =
                outputs.unwrap_or_else(|| self.links.outputs_of(&self.to.open_at(job.master), job.id, job.result));
            let is_printed = self.dir.is_none() && !self.json && !is_repeated;
            let printed = if is_printed { print(job, &outputs, &self.tag, &mut out) } else { Ok(()) };
            out.0.map_or_else(|| io::stdout().flush(), Err)?;
            if let Err(error) = printed {
                if !is_reported {
                    self.report_error(job, &error);
                }
            } else if self.json && self.dir.is_none() && job.result.is_some_and(is_truncated) {
                eprintln!("error: job {}: its output is truncated in JSON; --output-dir saves all of it", job.id);
                self.is_incomplete = true;
            }
            if !job.status.is_ok() && (has_setup_failed || self.failures.insert(job)) && !is_repeated {
                let status = status_words::label(job.status.as_str(), stderr::is_terminal());
                let reason = job.reason.map(|reason| format!(": {reason}")).unwrap_or_default();
                eprintln!("{}", one_line(&format!("{} {status}{reason} ({})", job.id, job.info.text)));
            }
            if !job.status.is_ok() && !is_repeated {
                self.has_missing_dir |= job.cause == Cause::NoDirectory;
                self.unsent_note = self.unsent_note.take().or_else(|| unsent_note(job.result, job.reason, &[]));
                self.can_retry |= matches!(job.status, CollectedStatus::Known(JobStatus::Nok | JobStatus::Buried))
                    && job.cause != Cause::NoEnvironment;
            }
            Ok(())
        })
    }

    /// Merges or saves the files of a finished job. Returns false if the job failed or cannot be merged.
    fn save(&self, job: &CollectedJob<'_, JobDescription>, outputs: &JobOutputs) -> io::Result<bool> {
        let saved = &self.saved.for_job(job.id);
        let is_ok = job.status.is_ok();
        let line = &job.info.text;
        let in_project = || {
            let merge = self.merges.iter().find(|merge| !self.merges_only_awaited || merge.awaits(job.id));
            let ended = JobToMerge { id: job.id, is_ok, line, outputs };
            // Unless this job's changes are being merged (`--output .`), save the `--output` paths only if the job
            // succeeded, so that a failed job's outputs cannot replace good files.
            let edited = merge.map_or(Ok(is_ok.then(Vec::new)), |merge| merge.apply(&ended, saved))?;
            edited.map(|edited| save_named(outputs, &job.info.outputs, saved).map(|()| edited)).transpose()
        };
        let is_saved = if self.is_skipped(job.id) {
            job.info.outputs.iter().for_each(|path| saved.protect(path));
            Ok(true)
        } else if job.info.outputs.is_empty() && self.merges.is_empty() {
            Ok(true)
        } else {
            EditTracker::record(self.edits.iter().map(Arc::as_ref), (job.id, line), saved, in_project)
                .map(|edited| edited.is_some())
        };
        let in_folder = self.dir.map_or(Ok(()), |dir| save_folder(job, outputs, dir, saved));
        is_saved.and_then(|is_saved| in_folder.map(|()| is_saved))
    }

    /// Whether this job was skipped because an earlier run already applied its edits.
    pub(crate) fn is_skipped(&self, job: &JobId) -> bool {
        self.edits.iter().any(|edits| edits.is_skipped(job))
    }

    fn report_error(&mut self, job: &CollectedJob<'_, JobDescription>, error: &io::Error) {
        print_over_bar(&format!("error: job {}: {error}", job.id));
        self.is_incomplete = true;
        self.is_unsaved |= job.result.is_some_and(|result| result.member(LEFT_BEHIND_FIELD).is_none());
    }

    /// Reports how the saved files differ from what running the jobs locally would have produced. Call it after the
    /// last job.
    pub(crate) fn report_saving(&mut self) {
        let batch = self.batch.as_str();
        let reports =
            self.merges.iter().map(|merge| merge.report(batch)).chain(self.edits.iter().map(|it| it.report(batch)));
        let codes = Vec::from_iter(reports.map(|report| self.bar.suspend(|| print_report(report))));
        self.is_incomplete |= codes.iter().any(|code| *code != exit::OK);
    }

    /// Whether collection stopped before the files of all jobs were saved. `total` is the number of jobs, if known.
    pub(crate) fn has_left_unsaved(&self, total: Option<u64>) -> bool {
        self.saves_files && total != Some(self.shown)
    }

    /// Warns once about a job that wrote to the parent of its working directory. Does nothing with `--output .`, where
    /// this is reported as an error.
    fn warn_of_parent(&mut self, job: &CollectedJob<'_, JobDescription>) {
        if !self.has_warned_of_parent
            && self.merges.is_empty()
            && let Some(warning) = job.result.and_then(|result| parent_warning(job.id, result))
        {
            print_over_bar(&format!("warning: {warning}"));
            self.has_warned_of_parent = true;
        }
    }

    /// Warns once about output files that a job's worker did not deliver. Does nothing with `--output-dir` or `--output
    /// .`, where this is reported as an error.
    fn warn_of_left_behind(&mut self, job: &CollectedJob<'_, JobDescription>) {
        let has_left = job.result.is_some_and(|result| result.as_str().contains(LEFT_BEHIND_FIELD));
        if has_left
            && !self.has_warned_of_left_behind
            && self.dir.is_none()
            && self.merges.is_empty()
            && let Some(text) =
                left_behind_message(&self.links.outputs_of(&self.to.open_at(job.master), job.id, job.result))
        {
            self.bar.suspend(|| eprintln!("warning: job {}: {text}", job.id));
            self.has_warned_of_left_behind = true;
        }
    }

    /// Warns if the output directory has folders from another run, which `DIR/*/stdout` would mix with these results.
    fn warn_of_other_folders(&self, counts: OutcomeCounts) {
        let Some(dir) = self.dir else { return };
        let folders = fs::read_dir(dir).into_iter().flatten().flatten().filter(|it| it.path().join("exit").exists());
        let visible = folders.filter(|it| !it.file_name().as_encoded_bytes().starts_with(b"."));
        let others = visible.count().saturating_sub(counts.ok + counts.failed + counts.unfinished);
        if others > 0 {
            eprintln!(
                "warning: {} also has the folders of {others} other jobs, which are not part of these results",
                dir.display()
            );
        }
    }

    /// Prints the final summary and hints, and returns the exit code. `total` is the number of jobs, if known.
    pub(crate) fn finish(&self, outcome: Result<OutcomeCounts, ResultsError>, total: Option<u64>) -> u8 {
        let batch = self.batch;
        self.bar.finish_and_clear();
        self.failures.report(batch);
        let code = match outcome {
            Ok(counts) => {
                self.warn_of_other_folders(counts);
                report_with_unsaved(counts, self.unsaved)
            }
            Err(ResultsError::Output(error)) if self.has_left_unsaved(total) => exit::error(
                exit::FAILURE,
                format!(
                    "cannot write to standard output: {error}, so the files of only {} jobs were saved; repeat the \
                     command to save the rest",
                    self.shown
                ),
            ),
            Err(ResultsError::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe && self.has_failure => {
                exit::error(
                    exit::FAILURE,
                    format!("a job failed; to check the whole batch: {PROGRAM} batch show {batch}"),
                )
            }
            Err(ResultsError::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => exit::OK,
            Err(error) => exit::error(
                exit_code_for(&error),
                format!("{error}; to try again: {PROGRAM} batch results {batch} --wait"),
            ),
        };
        if self.setup_failures > 1 {
            eprintln!("{} jobs did not run, because their setup failed on every worker", self.setup_failures);
        }
        if self.with_files > 0 {
            eprintln!(
                "note: {} of the jobs wrote files, which stay on the master. To save them, run `{PROGRAM} batch \
                 results {batch} --output-dir DIR`, or give `{PROGRAM} each` an --output such as '{{.}}.out'",
                self.with_files
            );
        }
        if let Some(note) = &self.unsent_note {
            eprintln!("{note}");
        }
        if self.has_missing_dir {
            eprintln!(
                "the jobs' working directory is missing on a worker; with `{PROGRAM} each --input . --output .` \
                 the files travel with the jobs, and with `--workdir .` the commands run in the worker's own \
                 directory"
            );
        } else if self.can_retry && self.is_update {
            // Don't suggest `batch retry`, which would use the old input files even after the user has fixed them.
            eprintln!("to run the failed jobs again, with any edits to your files: repeat this command");
        } else if self.can_retry {
            let wait = if self.has_postponed || !self.merges.is_empty() { " --wait" } else { "" };
            eprintln!("to run the failed jobs again: {PROGRAM} batch retry {batch} --failed{wait}");
        }
        if self.is_incomplete { exit::FAILURE } else { code }
    }
}

/// Formats a finished job as JSON with its raw `RESULT`, which holds only the end of a long output.
fn json_line(job: &CollectedJob<'_, JobDescription>) -> String {
    let status = job.status.as_str();
    let fields = json!({"JOB_ID": job.id.as_str(), "COMMAND": job.info.text, "STATUS": status, "REASON": job.reason});
    let fields = fields.to_string();
    format!("{},\"RESULT\":{}}}", &fields[..fields.len() - 1], job.result.map_or("null", Json::as_str))
}

fn print(
    job: &CollectedJob<'_, JobDescription>,
    outputs: &JobOutputs,
    tag: &[u8],
    out: &mut dyn Write,
) -> io::Result<()> {
    let printed = write(job, outputs, Stream::Out, &mut TaggedWriter::new(tag, out));
    printed.and(write(job, outputs, Stream::Err, &mut TaggedWriter::new(tag, &mut io::stderr())))
}

/// A writer for standard output that keeps its last error, to distinguish a closed pipe from a failed download.
struct TrackedStdout(Option<io::Error>);

impl Write for TrackedStdout {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        io::stdout().write_all(bytes).map(|()| bytes.len()).map_err(|error| self.0.insert(error).kind().into())
    }

    /// Does nothing, because the collector flushes standard output after each job.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

//! Prints what a [`Collector`] collects, for `mutirao each` and `mutirao batch results`: each job's output in one
//! piece, and on standard error its failure, and a summary at the end.

use std::io::{self, BufWriter, Write};

use indicatif::ProgressBar;
use mutirao_batch::collect::{Collector, Delivery, FinishedJob, Rerun};
use mutirao_cli_support::CommandError;
use mutirao_client::command_result::is_truncated;
use mutirao_client::engine::results::{OutcomeCounts, ResultsError};
use mutirao_client::engine::saving::{FileLinkPools, write};
use mutirao_client::files::SaveReport;
use mutirao_client::outside::ResultCheck;
use mutirao_client::write_with::write_with;
use mutirao_os::PROGRAM;
use mutirao_wire::text::one_line;
use mutirao_wire::{BatchName, Json, Stream, status_words};
use serde_json::json;

use crate::cli::node_args::RequestArgs;
use crate::cli::output::tagged::tagged;
use crate::cli::submit::outside::kept_note;
use crate::cli::submit::progress::print_over_bar;
use crate::cli::{exit, stderr};

/// Prints the job counts and returns the exit code. `unsaved` is the number of successful jobs whose outputs were not
/// saved or merged.
pub(crate) fn report(OutcomeCounts { ok, failed, cancelled, unfinished }: OutcomeCounts, unsaved: usize) -> u8 {
    let rest = if unfinished > 0 { format!(", {unfinished} have not finished yet") } else { String::new() };
    let not_saved = if unsaved > 0 { format!(" ({unsaved} not saved)") } else { String::new() };
    let stopped = if cancelled > 0 { format!(", {cancelled} cancelled") } else { String::new() };
    let succeeded = status_words::label("OK", stderr::is_terminal());
    eprintln!("{ok} {succeeded}{not_saved}, {} failed{stopped}{rest}", failed - cancelled);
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
    errors.into_iter().fold(exit::OK, |_, error| CommandError::from(error).report())
}

/// The exit code for an error that left results missing. Jobs on an unavailable master count as unfinished, not failed.
pub(crate) fn exit_code_for(error: &ResultsError) -> u8 {
    if matches!(error, ResultsError::Lost(_)) { exit::UNFINISHED } else { exit::FAILURE }
}

/// Passes finished jobs to a collector, and prints them.
pub(crate) struct ResultPrinter<'a> {
    pub(crate) request: &'a RequestArgs,
    pub(crate) batch: &'a BatchName,
    /// The progress bar, which counts finished jobs.
    pub(crate) bar: ProgressBar,
    pub(crate) collector: Collector,
    pub(crate) links: FileLinkPools,
    pub(crate) check: ResultCheck,
    /// Whether the next job is only saved, because the output for its input has been printed before.
    pub(crate) is_muted: bool,
}

impl ResultPrinter<'_> {
    /// Saves and prints a job, with `tag` before each line. Fails only if standard output cannot be written.
    pub(crate) fn show(&mut self, job: &FinishedJob<'_>, tag: &[u8]) -> io::Result<()> {
        let ResultPrinter { request, bar, collector, links, check, is_muted, .. } = self;
        collector.transaction.follow(check, job.id, job.status.is_ok());
        let mut open = || links.outputs_of(&request.to.open_at(job.master), job.id, job.result);
        bar.inc(1);
        let is_repeated = collector.failures.repeats(job);
        collector.add(job, &mut open).iter().for_each(|warning| print_over_bar(&format!("warning: {warning}")));
        if !request.json && collector.is_silent(job) {
            return Ok(());
        }
        let report_error = |collector: &mut Collector, error: io::Error| {
            print_over_bar(&format!("error: job {}: {error}", job.id));
            collector.on_error(job);
        };
        bar.suspend(|| {
            let outputs = open();
            let is_saved = collector.save(job, &outputs).map_err(|error| report_error(collector, error)).is_ok();
            // One write keeps the notes of other threads from coming between a job's errors and its status.
            let mut errors = BufWriter::new(io::stderr());
            if *is_muted && job.status.is_ok() {
                return Ok(());
            } else if request.json {
                writeln!(io::stdout(), "{}", request.style().value(&json_line(job)))?;
                if collector.transaction.folders_in().is_none() && job.result.is_some_and(is_truncated) {
                    eprintln!("error: job {}: its output is truncated in JSON; --output-dir saves all of it", job.id);
                    collector.delivery = collector.delivery.max(Delivery::Partial);
                }
            } else if collector.transaction.folders_in().is_none() && !is_repeated {
                let copy = |stream, out: &mut dyn Write| write(job, &outputs, stream, &mut tagged(tag, out));
                // Keep an error of standard output apart from a failed download, which concerns only this job.
                let mut out_error = None;
                let out = |bytes: &[u8]| io::stdout().write_all(bytes).map_err(|it| out_error.insert(it).kind().into());
                let printed = copy(Stream::Out, &mut write_with(out)).and(copy(Stream::Err, &mut errors));
                out_error.map_or_else(|| io::stdout().flush(), Err)?;
                // One error for a job is enough, because both probably have the same cause.
                if is_saved && let Err(error) = printed {
                    let _: io::Result<()> = errors.flush();
                    report_error(collector, error);
                }
            }
            if !job.status.is_ok() && collector.failures.record(job, is_repeated) {
                let status = job.with_reason(status_words::label(job.status.as_str(), stderr::is_terminal()));
                let line = one_line(&format!("{} {status} ({})", job.id, job.info.text)).to_string() + "\n";
                let _: io::Result<()> = errors.write_all(line.as_bytes());
            }
            Ok(())
        })
    }

    /// Reports how the saved files differ from what running the jobs locally would have produced. Call it after the
    /// last job.
    pub(crate) fn report_saving(&mut self) {
        let Collector { transaction, delivery, .. } = &mut self.collector;
        if self.bar.suspend(|| print_report(transaction.report(self.batch))) != exit::OK {
            *delivery = Delivery::Partial.max(*delivery);
        }
    }

    /// Prints the final summary and hints, and returns the exit code. `total` is the number of jobs, if known.
    pub(crate) fn finish(
        &self,
        outcome: Result<OutcomeCounts, ResultsError>,
        total: Option<u64>,
        rerun: Option<Rerun>,
    ) -> u8 {
        let ResultPrinter { batch, collector: Collector { transaction, failures, tally, delivery, .. }, .. } = self;
        self.bar.finish_and_clear();
        failures.repeated(batch).iter().for_each(|text| eprintln!("{text}"));
        let code = match outcome {
            Ok(counts) => {
                let jobs = counts.ok + counts.failed + counts.unfinished;
                transaction.other_folders_warning(jobs).inspect(|warning| eprintln!("warning: {warning}"));
                report(counts, tally.unsaved)
            }
            Err(ResultsError::Output(error)) if self.collector.has_left_unsaved(total) => {
                let saved = format!("the files of only {} jobs were saved", tally.all);
                let cause = format!("cannot write to standard output: {error}, so {saved}");
                CommandError::from(cause).with_hint("repeat the command to save the rest").report()
            }
            Err(ResultsError::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => {
                let hint = format!("to check the whole batch: {PROGRAM} batch show {batch}");
                if tally.failed > 0 { CommandError::from("a job failed").with_hint(hint).report() } else { exit::OK }
            }
            Err(error) => {
                let hint = format!("to try again: {PROGRAM} batch results {batch} --wait");
                CommandError::new(exit_code_for(&error), error).with_hint(hint).report()
            }
        };
        if failures.setup_failures > 1 {
            eprintln!("{} jobs did not run, because their setup failed on every worker", failures.setup_failures);
        }
        if tally.left_on_master > 0 {
            eprintln!(
                "note: {} of the jobs wrote files, which stay on the master. To save them, run `{PROGRAM} batch \
                 results {batch} --output-dir DIR`, or give `{PROGRAM} each` an --output such as '{{.}}.out'",
                tally.left_on_master
            );
        }
        if self.check.has_refused() {
            // A retry would lack the same files.
            eprint!("{}", kept_note(&self.check, &format!("batch results {batch} --wait")));
        } else {
            let advice = failures.advice(batch, rerun, transaction.merges());
            failures.note.iter().chain(&advice).for_each(|text| eprintln!("{text}"));
        }
        if *delivery == Delivery::Complete { code } else { exit::FAILURE }
    }
}

/// Formats a finished job as JSON with its raw `RESULT`, which holds only the end of a long output.
fn json_line(job: &FinishedJob<'_>) -> String {
    let status = job.status.as_str();
    let fields = json!({"JOB_ID": job.id.as_str(), "COMMAND": job.info.text, "STATUS": status, "REASON": job.reason});
    let fields = fields.to_string();
    format!("{},\"RESULT\":{}}}", &fields[..fields.len() - 1], job.result.map_or("null", Json::as_str))
}

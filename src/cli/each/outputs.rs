//! Waits for the accepted jobs of `node each` and prints their outputs, in input order with `-k`. It also tells the
//! submitting thread when it may continue and when `--halt` stops it.

use std::io;
use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender, unbounded};
use indicatif::ProgressBar;
use mutirao_cli_support::CliResult;
use mutirao_client::command_result::exit_code;
use mutirao_client::engine::BatchPlan;
use mutirao_client::engine::exchange::PipelinedRequests;
use mutirao_client::engine::results::{CollectedJob, CollectedStatus, OutcomeCounts, ResultsError, collect_results};
use mutirao_client::engine::saving::JobDescription;
use mutirao_client::engine::spill_map::{SpillMap, SpillQueue};
use mutirao_wire::cause::Cause;
use mutirao_wire::{Address, BatchName, Body, JobId, JobStatus, Json};
use serde::{Deserialize, Serialize};

use super::EachArgs;
use super::files::BatchPaths;
use super::halt::HaltMode;
use crate::cli::batch::collect::BatchCollector;
use crate::cli::exit;
use crate::cli::job::change::change_many;
use crate::cli::submit::progress::{print_over_bar, progress_bar, show};

/// An input's 1-based number, command, output paths and `--tag` prefix.
pub(super) type InputInfo = (u64, String, Vec<Vec<u8>>, Vec<u8>);

/// A message from the collecting thread to the submitting thread.
pub(super) enum CollectorFeedback {
    /// The job for this input number has finished.
    Ended(u64),
    /// The job for this input number has triggered `--halt`, so no more jobs may start.
    Halt(u64, HaltMode),
}

/// A finished job whose output is held back until those of earlier inputs have been printed.
#[derive(Deserialize, Serialize)]
struct BufferedOutput {
    master: String,
    id: String,
    command: String,
    outputs: Vec<Vec<u8>>,
    tag: Vec<u8>,
    status: String,
    result: Option<String>,
    reason: Option<String>,
    cause: String,
}

/// The state of the thread that collects outputs.
pub(super) struct EachCollector<'a> {
    args: &'a EachArgs,
    pub(super) collector: BatchCollector<'a>,
    /// The number of inputs, or 0 if it is not known.
    total: usize,
    has_files: bool,
    /// The channel to the submitting thread, used only if the number of unfinished jobs is limited. It closes when
    /// collection stops.
    feedback: Sender<CollectorFeedback>,
}

/// The result of collecting the outputs.
pub(super) struct CollectOutcome {
    pub(super) code: u8,
    /// Whether the run is finished, so that repeating the command starts a new run instead of resuming.
    pub(super) is_finished: bool,
    /// Whether the outputs of all accepted jobs have arrived.
    pub(super) is_complete: bool,
}

/// The progress of collecting the outputs.
#[derive(Default)]
struct CollectProgress {
    counts: OutcomeCounts,
    /// The exit code, once `--halt` has stopped the batch.
    halted: Option<u8>,
    /// Jobs that `--halt soon` kept from starting by burying them, and that still have to be cancelled.
    buried: Vec<(Address, JobId)>,
    buffered: SpillMap<BufferedOutput>,
    /// The inputs up to this number have been printed.
    printed: u64,
    highest: u64,
}

impl<'a> EachCollector<'a> {
    /// Creates the collector and the receiver for its feedback. Fails if the output directory cannot be created.
    /// `is_shared` means that the jobs run in one of the user's directories.
    pub(super) fn new(
        args: &'a EachArgs,
        batch: &'a BatchName,
        plan: &BatchPlan,
        paths: &BatchPaths,
        is_shared: bool,
    ) -> CliResult<(Self, Receiver<CollectorFeedback>)> {
        let total = plan.total.unwrap_or_default();
        let bar = if args.detach { ProgressBar::hidden() } else { progress_bar(total) };
        // Register the run first, so that the undo log attributes the directories created below to this run.
        paths.saved.files.start_run(batch, &plan.record.run, is_shared);
        let mut collector =
            BatchCollector::new(&args.request, batch, args.results.as_deref(), paths.saved.clone(), bar)?;
        if let Some((merge, shared)) = paths.merge.as_ref().zip(plan.shared.as_ref()) {
            merge.start(&plan.record.run, shared, &plan.content);
            collector.merges.push(Arc::clone(merge));
        }
        if let Some(edits) = &paths.edits {
            edits.start(&plan.record.run);
            collector.edits.push(Arc::clone(edits));
            collector.saves_files = true;
        }
        collector.is_update = args.job.update;
        let has_files = plan.shared.is_some() || plan.options.files.is_some() || plan.options.checkpoint.is_some();
        let (feedback, receiver) = unbounded();
        Ok((EachCollector { args, collector, total, has_files, feedback }, receiver))
    }

    pub(super) fn run(mut self, jobs: &SpillQueue<InputInfo>) -> CollectOutcome {
        let mut progress = CollectProgress::default();
        let mut exchange = PipelinedRequests::long_polling(&self.args.request.to.open(), show);
        exchange.may_gather = self.args.max_in_flight().is_none();
        let outcome = collect_results(jobs, exchange, None, &mut |ended, _| {
            self.collector.bar.set_length(jobs.count().max(self.total as u64));
            ended.iter().try_for_each(|job| self.on_job_end(job, &mut progress))
        });
        if jobs.count() == 0 {
            return CollectOutcome { code: exit::OK, is_finished: true, is_complete: false };
        }
        let outcome = outcome.and_then(|_| Ok(self.print_buffered(&mut progress, true)?)).map(|()| progress.counts);
        // If cancelling fails, the jobs stay BURIED and still do not run.
        change_many(&self.args.request.to, progress.buried, Body::Cancel);
        let total = (self.total > 0).then_some(self.total as u64);
        let is_finished = match &outcome {
            Err(ResultsError::Output(error)) => {
                error.kind() == io::ErrorKind::BrokenPipe
                    && !self.collector.has_left_unsaved(total)
                    && !self.collector.is_unsaved
            }
            other => other.is_ok() && !self.collector.is_unsaved && progress.halted.is_none_or(|code| code == exit::OK),
        };
        self.collector.report_saving();
        let is_complete = outcome.is_ok() && !self.collector.is_incomplete;
        // Don't suggest a retry after a halt, because it would omit the inputs that were never started.
        self.collector.can_retry &= progress.halted.is_none();
        self.collector.has_failure |= progress.counts.failed > 0;
        let code = self.collector.finish(outcome, total);
        let code = match self.args.halt {
            Some(halt) if is_complete => progress.halted.unwrap_or_else(|| halt.code(progress.counts, self.total)),
            _ => code,
        };
        CollectOutcome { code, is_finished, is_complete }
    }

    fn on_job_end(&mut self, job: &CollectedJob<'_, InputInfo>, progress: &mut CollectProgress) -> io::Result<()> {
        let (number, command, outputs, tag) = job.info;
        let is_buried = job.cause == Cause::BuriedOnRequest && job.result.is_none();
        if progress.halted.is_some() && (is_buried || job.status == CollectedStatus::Known(JobStatus::Cancelled)) {
            if is_buried {
                progress.buried.push((job.master.clone(), job.id.clone()));
            }
            return Ok(());
        }
        let forgotten;
        let mut job = job;
        // Treat a skipped job as successful: its edits are already applied, even if its master no longer has the job.
        if !job.status.is_ok() && self.collector.is_skipped(job.id) {
            forgotten = CollectedJob {
                status: CollectedStatus::Known(JobStatus::Ok),
                result: None,
                reason: None,
                cause: Cause::default(),
                ..*job
            };
            job = &forgotten;
        }
        let is_ok = job.status.is_ok();
        *(if is_ok { &mut progress.counts.ok } else { &mut progress.counts.failed }) += 1;
        if let (Some(halt), None) = (self.args.halt, progress.halted) {
            let failure = || job.result.and_then(exit_code).filter(|code| *code != 0).unwrap_or(exit::FAILURE);
            progress.halted = halt.check(progress.counts, if is_ok { exit::OK } else { failure() }, self.total);
            if progress.halted.is_some() {
                let _: Result<(), _> = self.feedback.send(CollectorFeedback::Halt(*number, halt.when));
                let running = if halt.when == HaltMode::Now { "are cancelled" } else { "may finish" };
                print_over_bar(&format!(
                    "halting after input {number}: no more jobs are started, and the running ones {running}"
                ));
            }
        }
        if self.args.max_in_flight().is_some() {
            let _: Result<(), _> = self.feedback.send(CollectorFeedback::Ended(*number));
        }
        if !self.args.keep_order || *number == progress.printed + 1 {
            progress.printed += 1;
            let CollectedJob { master, id, status, ended, result, reason, cause, .. } = *job;
            let about = &self.describe_job(command.clone(), outputs.clone());
            self.collector.tag.clone_from(tag);
            self.collector.show(&CollectedJob { master, id, info: about, status, ended, result, reason, cause })?;
            return self.print_buffered(progress, false);
        }
        let buffered = BufferedOutput {
            master: job.master.to_string(),
            id: job.id.to_string(),
            command: command.clone(),
            outputs: outputs.clone(),
            tag: tag.clone(),
            status: job.status.as_str().to_owned(),
            result: job.result.map(|result| result.as_str().to_owned()),
            reason: job.reason.map(str::to_owned),
            cause: job.cause.as_str().to_owned(),
        };
        progress.buffered.put(*number, &buffered);
        progress.highest = progress.highest.max(*number);
        Ok(())
    }

    /// Prints the buffered outputs that are next in input order. At the end, inputs without a job are skipped.
    fn print_buffered(&mut self, progress: &mut CollectProgress, is_at_end: bool) -> io::Result<()> {
        while progress.printed < progress.highest {
            match progress.buffered.take(progress.printed + 1)? {
                None if is_at_end => {}
                None => break,
                Some(BufferedOutput { master, id, command, outputs, tag, status, result, reason, cause }) => {
                    self.collector.tag = tag;
                    self.collector.show(&CollectedJob {
                        master: &master.parse().map_err(io::Error::other)?,
                        id: &JobId::new(id).ok_or(io::ErrorKind::InvalidData)?,
                        info: &self.describe_job(command, outputs),
                        status: CollectedStatus::parse(&status),
                        ended: true,
                        result: result.and_then(Json::new).as_ref(),
                        reason: reason.as_deref(),
                        cause: Cause::parse(&cause).unwrap_or_default(),
                    })?
                }
            }
            progress.printed += 1;
        }
        Ok(())
    }

    fn describe_job(&self, text: String, outputs: Vec<Vec<u8>>) -> JobDescription {
        let outputs = outputs.into_iter().map(super::files::path_from_bytes).collect();
        JobDescription { text, is_shell: true, has_files: self.has_files, outputs }
    }
}

//! Waits for the accepted jobs of `mutirao each` and prints their outputs, in input order with `-k`. It also tells the
//! submitting thread when it may continue and when `--halt` stops it.

use std::{io, mem};

use crossbeam_channel::{Receiver, Sender, unbounded};
use indicatif::ProgressBar;
use mutirao_batch::collect::{Collector, Delivery, InputOrder, Rerun};
use mutirao_client::batches::BatchUses;
use mutirao_client::command_result::exit_code;
use mutirao_client::engine::BatchPlan;
use mutirao_client::engine::exchange::PipelinedRequests;
use mutirao_client::engine::results::{CollectedJob, CollectedStatus, OutcomeCounts, ResultsError, collect_results};
use mutirao_client::engine::saving::JobDescription;
use mutirao_client::engine::spill_map::SpillQueue;
use mutirao_client::outside::ResultCheck;
use mutirao_client::transaction::Transaction;
use mutirao_wire::cause::Cause;
use mutirao_wire::{Address, BatchName, Body, JobId, JobStatus};

use super::EachArgs;
use super::halt::HaltMode;
use super::rounds::Rounds;
use crate::cli::batch::printer::ResultPrinter;
use crate::cli::exit;
use crate::cli::job::change::change_many;
use crate::cli::submit::progress::{print_over_bar, progress_bar, show};

/// An input's 1-based number, command, output paths, and its `--tag` prefix and `ROW`.
pub(super) type InputInfo = (u64, String, Vec<Vec<u8>>, (Vec<u8>, String));

/// A message from the collecting thread to the submitting thread.
pub(super) enum CollectorFeedback {
    /// The job for this input number has finished.
    Ended(u64),
    /// The job for this input number has triggered `--halt`, so no more jobs may start.
    Halt(u64, HaltMode),
}

/// The state of the thread that collects outputs.
pub(super) struct EachCollector<'a> {
    args: &'a EachArgs,
    pub(super) printer: ResultPrinter<'a>,
    /// The number of inputs, or 0 if it is not known.
    total: usize,
    has_files: bool,
    uses: BatchUses,
    is_shared: bool,
    /// The channel to the submitting thread, used only if the number of unfinished jobs is limited. It closes when
    /// collection stops.
    feedback: Sender<CollectorFeedback>,
    rounds: &'a mut Rounds,
    /// How many jobs were counted as successful, but run again.
    overtaken: usize,
}

/// The result of collecting the outputs.
pub(super) struct CollectOutcome {
    pub(super) code: u8,
    /// Whether the run is finished, so that repeating the command starts a new run instead of resuming.
    pub(super) is_finished: bool,
    /// Whether the outputs of all accepted jobs have arrived.
    pub(super) is_complete: bool,
    /// Whether `--discard` would deliver a result that was refused.
    pub(super) has_refusals: bool,
}

/// The progress of collecting the outputs.
#[derive(Default)]
struct CollectProgress {
    counts: OutcomeCounts,
    /// The exit code, once `--halt` has stopped the batch.
    halted: Option<u8>,
    /// Jobs that `--halt soon` kept from starting by burying them, and that still have to be cancelled.
    buried: Vec<(Address, JobId)>,
    order: InputOrder<InputInfo>,
}

impl<'a> EachCollector<'a> {
    /// Creates the collector and the receiver for its feedback. `is_shared` means that the jobs run in one of the
    /// user's directories.
    pub(super) fn new(
        args: &'a EachArgs,
        batch: &'a BatchName,
        plan: &BatchPlan,
        transaction: &Transaction,
        is_shared: bool,
        (check, rounds): (&ResultCheck, &'a mut Rounds),
    ) -> (Self, Receiver<CollectorFeedback>) {
        let total = plan.settings().total.unwrap_or_default();
        let bar = if args.detach { ProgressBar::hidden() } else { progress_bar(total) };
        let mut collector = Collector::new(transaction.clone());
        collector.failures.project = transaction.project().cloned();
        let printer = ResultPrinter {
            request: &args.request,
            batch,
            bar,
            collector,
            links: Default::default(),
            check: check.clone(),
            is_muted: false,
        };
        let (feedback, receiver) = unbounded();
        let uses = plan.uses.clone();
        (
            EachCollector {
                args,
                printer,
                total,
                uses,
                has_files: plan.has_files(),
                is_shared,
                feedback,
                rounds,
                overtaken: 0,
            },
            receiver,
        )
    }

    pub(super) fn run(mut self, jobs: &SpillQueue<InputInfo>) -> CollectOutcome {
        let mut progress = CollectProgress::default();
        let mut exchange = PipelinedRequests::long_polling(&self.args.request.to.open(), show);
        exchange.may_gather = self.args.max_in_flight().is_none();
        let check = self.printer.check.clone();
        let outcome = collect_results(jobs, exchange, None, &check, &mut |ended, _| {
            self.printer.bar.set_length(jobs.count().max(self.total as u64));
            ended.iter().for_each(|job| self.uses.on_collected(job));
            ended.iter().try_for_each(|job| self.on_job_end(job, &mut progress))
        });
        if self.is_shared {
            mutirao_client::engine::terminal::refresh_project();
        }
        if jobs.count() == 0 {
            return CollectOutcome { code: exit::OK, is_finished: true, is_complete: false, has_refusals: false };
        }
        let outcome = outcome.and_then(|_| Ok(progress.order.release(true, &mut |job| self.show(job))?));
        progress.counts.ok -= self.overtaken;
        if progress.halted.is_some() || outcome.is_err() {
            // No round follows, so these jobs stay failed.
            progress.counts.failed += mem::take(&mut self.rounds.repeated).len();
        }
        let outcome = outcome.map(|()| progress.counts);
        // If cancelling fails, the jobs stay BURIED and still do not run.
        change_many(&self.args.request.to, progress.buried, Body::cancel);
        let total = (self.total > 0).then_some(self.total as u64);
        let collector = &mut self.printer.collector;
        // Count the failures that `-k` has not shown yet, too.
        collector.tally.failed = progress.counts.failed;
        let is_over = match &outcome {
            Err(ResultsError::Output(error)) => {
                error.kind() == io::ErrorKind::BrokenPipe && !collector.has_left_unsaved(total)
            }
            other => other.is_ok() && progress.halted.is_none_or(|code| code == exit::OK),
        };
        let is_finished = is_over && collector.delivery != Delivery::Failed;
        self.printer.report_saving();
        let is_complete = outcome.is_ok() && self.printer.collector.delivery == Delivery::Complete;
        let is_last_round = self.rounds.repeated.is_empty();
        if is_complete && is_finished && is_last_round && progress.counts.failed == 0 {
            self.printer.collector.transaction.settle_folders();
        }
        let rerun = if self.args.job.update { Rerun::RepeatUpdate } else { Rerun::Retry };
        // Don't suggest a retry after a halt, because it would omit the inputs that were never started.
        let code = if is_last_round || progress.counts != OutcomeCounts::default() {
            self.printer.finish(outcome, total, progress.halted.is_none().then_some(rerun))
        } else {
            self.printer.bar.finish_and_clear();
            exit::OK
        };
        let code = match self.args.halt {
            Some(halt) if is_complete => progress.halted.unwrap_or_else(|| halt.code(progress.counts, self.total)),
            _ => code,
        };
        let has_refusals = is_last_round && !check.discard_options().is_empty();
        CollectOutcome { code, is_finished, is_complete: is_complete && is_last_round, has_refusals }
    }

    fn on_job_end(&mut self, job: &CollectedJob<'_, InputInfo>, progress: &mut CollectProgress) -> io::Result<()> {
        let (number, ..) = job.info;
        let is_buried = job.cause == Cause::BuriedOnRequest && job.result.is_none();
        if progress.halted.is_some() && (is_buried || job.status == CollectedStatus::Known(JobStatus::Cancelled)) {
            if is_buried {
                progress.buried.push((job.master.clone(), job.id.clone()));
            }
            return Ok(());
        }
        // With -k or -j 1, a job must not overtake an earlier one that runs again.
        let is_ordered = self.args.keep_order || self.args.is_serial() && self.printer.collector.transaction.merges();
        let follows_repeated = is_ordered && self.rounds.repeated.first().is_some_and(|first| first < number);
        if self.printer.check.is_repeated(job.id) || follows_repeated && !self.is_shared {
            self.repeat(job);
            self.release(*number);
            return Ok(());
        }
        let forgotten;
        let mut job = job;
        // Treat a skipped job as successful: its edits are already applied, even if its master no longer has the job.
        if !job.status.is_ok() && self.printer.collector.transaction.is_skipped(job.id) {
            forgotten = CollectedJob {
                status: CollectedStatus::Known(JobStatus::Ok),
                result: None,
                reason: None,
                cause: Cause::default(),
                ..*job
            };
            job = &forgotten;
        }
        // `--halt soon` also buries a job that has failed but was not collected yet. Report that failure instead.
        let failed;
        let reason;
        if progress.halted.is_some() && job.cause == Cause::BuriedOnRequest {
            reason = job.result.and_then(exit_code).map(|code| format!("exit status {code}"));
            let reason = reason.as_deref();
            failed = CollectedJob { status: CollectedStatus::Known(JobStatus::Nok), reason, ..*job };
            job = &failed;
        }
        let is_ok = job.status.is_ok();
        *(if is_ok { &mut progress.counts.ok } else { &mut progress.counts.failed }) += 1;
        progress.counts.cancelled += usize::from(job.status == CollectedStatus::Known(JobStatus::Cancelled));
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
        let awaits_merge = self.args.is_serial() && self.printer.collector.transaction.merges();
        if !awaits_merge {
            self.release(*number);
        }
        if self.args.keep_order {
            progress.order.add(*number, job, &mut |job| self.show(job))?;
        } else {
            self.show(job)?;
        }
        if awaits_merge {
            self.release(*number);
        }
        Ok(())
    }

    /// Leaves a job's input to the next round.
    fn repeat(&mut self, job: &CollectedJob<'_, InputInfo>) {
        self.rounds.repeated.insert(job.info.0);
        self.rounds.withdrawn.push(job.id.clone());
        self.printer.bar.inc(1);
    }

    /// Lets another job start in place of the one for this input.
    fn release(&self, number: u64) {
        if self.args.max_in_flight().is_some() {
            let _: Result<(), _> = self.feedback.send(CollectorFeedback::Ended(number));
        }
    }

    fn show(&mut self, job: &CollectedJob<'_, InputInfo>) -> io::Result<()> {
        let (number, ..) = job.info;
        // This job has finished before the earlier one was found to run again.
        if self.args.keep_order && !self.is_shared && self.rounds.repeated.first().is_some_and(|first| first < number) {
            self.overtaken += usize::from(job.status.is_ok());
            self.repeat(job);
            return Ok(());
        }
        if self.args.job.update {
            let is_printed = self.rounds.shown.entry(*number).or_default();
            self.printer.is_muted = *is_printed;
            *is_printed |= job.status.is_ok();
        }
        let CollectedJob { master, id, info: (_, command, outputs, (tag, row)), status, ended, result, reason, cause } =
            *job;
        let outputs = outputs.iter().cloned().map(super::files::path_from_bytes).collect();
        let info = &JobDescription {
            text: command.clone(),
            row: Some(row.clone()),
            sees_edits: self.is_shared,
            is_shell: true,
            has_files: self.has_files,
            outputs,
        };
        self.printer.show(&CollectedJob { master, id, info, status, ended, result, reason, cause }, tag)
    }
}

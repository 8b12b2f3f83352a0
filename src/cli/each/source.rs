//! Feeds the jobs of `mutirao each` to the batch engine, as fast as `-j` allows. It stops when the inputs end, an input
//! is invalid or refused, `--halt` triggers, or the outputs are no longer being read.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::{io, thread};

use crossbeam_channel::{Receiver, Select, Sender, TryRecvError, bounded};
use indicatif::ProgressBar;
use mutirao_cli_support::interrupts::is_interrupted;
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_client::advisor::JobAdvisor;
use mutirao_client::connection::Connection;
use mutirao_client::engine::pipeline::WINDOW;
use mutirao_client::engine::record::SubmissionRecord;
use mutirao_client::engine::submitter::SubmitVerdict;
use mutirao_client::engine::{Error, JobSource, NextJob, SubmitSummary};
use mutirao_client::files::inputs::InputFiles;
use mutirao_client::transaction::{RunEnd, Transaction};
use mutirao_client::waiting::check_no_worker;
use mutirao_wire::{Address, BatchName, Body, JobId};
use serde_json::json;

use super::files::path_from_bytes;
use super::halt::HaltMode;
use super::jobs::JobTemplate;
use super::outputs::{CollectOutcome, CollectorFeedback, InputInfo};
use super::resume::InputStream;
use crate::cli::exit;
use crate::cli::job::change::change_many;
use crate::cli::submit::job_args::note_time_limit;
use crate::cli::submit::progress::{InputProblems, SubmitMonitor, collection_hint, print_over_bar};

pub(super) struct EachJobSource<'a> {
    template: JobTemplate<'a>,
    transaction: &'a Transaction,
    batch: &'a BatchName,
    /// The remaining inputs, or `None` once reading has stopped.
    inputs: Option<InputStream>,
    feedback: Receiver<CollectorFeedback>,
    /// How many jobs may be unfinished. `None` if they are not counted.
    limit: Option<usize>,
    /// The limits that `batch set -j` has stored at the master. They replace this command's `-j`.
    new_limits: (Sender<u64>, Receiver<u64>),
    progress: InputProgress,
    bar: ProgressBar,
}

/// The progress of submitting the inputs.
#[derive(Default)]
struct InputProgress {
    /// The number of the last input that was supplied.
    last: u64,
    /// The `--output` paths of that input.
    outputs: Vec<PathBuf>,
    /// The unfinished jobs by input number, tracked only if their count is limited. Accepted jobs also have their
    /// master and id.
    in_flight: BTreeMap<u64, Option<(Address, JobId)>>,
    halted: Option<HaltMode>,
    /// The error in the input at which reading stopped.
    input_error: Option<String>,
    refused: InputProblems,
    /// `None` until the batch name is printed. Then `exit::OK`, or an error code if standard output could not be
    /// written.
    announced: Option<u8>,
    advisor: Option<JobAdvisor>,
}

impl<'a> EachJobSource<'a> {
    pub(super) fn new(
        template: JobTemplate<'a>,
        transaction: &'a Transaction,
        batch: &'a BatchName,
        inputs: InputStream,
        feedback: Receiver<CollectorFeedback>,
        bar: ProgressBar,
    ) -> Self {
        let limit = template.args.max_in_flight();
        let progress = InputProgress::default();
        let inputs = Some(inputs);
        EachJobSource { template, transaction, batch, inputs, feedback, limit, new_limits: bounded(1), progress, bar }
    }

    /// Finishes the run, tells the user about any remaining work, and returns the exit code. `collected` is the
    /// collector thread's result.
    pub(super) fn finish(
        self,
        sent: SubmitSummary<InputInfo>,
        collected: CollectOutcome,
        watch: &SubmitMonitor,
    ) -> CliResult {
        drop(self.progress.advisor);
        let CollectOutcome { code, is_finished, is_complete, has_refusals } = collected;
        let code = if sent.is_mixed { code.max(exit::FAILURE) } else { code };
        self.progress.refused.print("input");
        sent.outcome.map_err(|error| watch.failure(error))?;
        if let Some(what) = self.progress.input_error {
            return Err(CommandError::usage(watch.with_progress(what)));
        } else if self.progress.refused.count > 0 {
            return Err(watch.unfinished().into());
        } else if !is_finished {
            eprintln!("repeat the command within 20 h to run only the remaining jobs");
        }
        if self.template.args.detach && self.transaction.expects_files() {
            eprintln!("{}", collection_hint(self.batch));
        }
        let is_complete = is_complete && self.progress.halted.is_none();
        self.transaction.finish(sent.submitter.record, RunEnd { is_finished, is_complete, has_refusals });
        Ok(code.max(self.progress.announced.unwrap_or(exit::OK)))
    }

    fn can_submit(&self) -> bool {
        self.limit.is_none_or(|limit| self.progress.in_flight.len() < limit)
    }

    /// Prints the batch name and starts progress reporting, once the first job has been accepted.
    fn announce(&mut self, job: &JobId, master: &Connection) -> u8 {
        let args = self.template.args;
        let batch = self.batch.as_str();
        eprintln!("batch {batch}");
        if let Some(note) = check_no_worker(&mut args.request.to.open(), job) {
            eprintln!("note: {note}");
        }
        self.progress.advisor = JobAdvisor::start(master, job, args.job.advisor_options(), print_over_bar);
        if !self.bar.is_hidden() || self.limit.is_some() {
            let bar = self.bar.clone();
            let new_limits = self.new_limits.0.clone();
            mutirao_client::traffic::follow(master, self.batch, move |view| {
                let (throttle, traffic) = view.map(|view| (view.throttle, view.traffic)).unwrap_or_default();
                if let Some(limit) = throttle.max_running {
                    // If the last limit is still unread, this one is sent again in a second.
                    let _: Result<(), _> = new_limits.try_send(limit);
                }
                let suffix = throttle.suffix() + &traffic.suffix();
                if !bar.is_finished() && bar.message() != suffix {
                    bar.set_message(suffix);
                }
                !bar.is_finished()
            });
        }
        if args.job.table.job.submit.timeout.is_none() {
            note_time_limit(&mut master.duplicate(), job);
        }
        if args.detach { args.request.style().text_or_json(batch, &json!({"BATCH": batch})).print() } else { exit::OK }
    }

    fn on_feedback(&mut self, feedback: CollectorFeedback, record: &mut SubmissionRecord) {
        let (CollectorFeedback::Ended(number) | CollectorFeedback::Halt(number, _)) = feedback;
        self.progress.in_flight.remove(&number);
        if let CollectorFeedback::Halt(_, when) = feedback {
            self.progress.halted = Some(when);
            record.mark_halted();
            self.inputs = None;
            self.withdraw();
        }
    }

    /// Withdraws the accepted jobs after a halt. `--halt now` cancels them. `--halt soon` uses BURY, which lets running
    /// jobs finish.
    fn withdraw(&mut self) {
        let Some(when) = self.progress.halted else { return };
        let mut jobs: Vec<_> = self.progress.in_flight.values_mut().filter_map(Option::take).collect();
        if when == HaltMode::Now {
            // Cancel the newest jobs first. Otherwise each freed slot would start a job that is about to be cancelled.
            jobs.reverse();
        }
        let change = if when == HaltMode::Now { Body::cancel } else { Body::Bury };
        let request = &self.template.args.request;
        eprint!("{}", change_many(&request.to, jobs, change).into_output("withdrawn", request.style()).err);
    }
}

impl JobSource for EachJobSource<'_> {
    type JobInfo = InputInfo;

    fn next(&mut self) -> io::Result<NextJob<InputInfo>> {
        let (true, Some(inputs)) = (self.can_submit(), &mut self.inputs) else { return Ok(NextJob::Nothing) };
        let next = inputs.ahead.pop_front().map_or_else(|| inputs.rest.try_recv(), Ok);
        // Ctrl-C also kills the program that produces the inputs, so the last line may be truncated. Don't submit it;
        // wait for another thread to exit the process.
        while is_interrupted() {
            thread::park();
        }
        match next.map(|input| self.template.job(input?, self.transaction)) {
            Ok(Ok((draft, key_suffix, about))) => {
                self.progress.last = about.0;
                self.progress.outputs = about.2.iter().cloned().map(path_from_bytes).collect();
                if self.limit.is_some() {
                    self.progress.in_flight.insert(about.0, None);
                }
                return Ok(NextJob::Job(Box::new(draft), key_suffix, about));
            }
            Ok(Err(what)) => self.progress.input_error = Some(what),
            Err(TryRecvError::Empty) => return Ok(NextJob::Nothing),
            Err(TryRecvError::Disconnected) => {}
        }
        self.inputs = None;
        Ok(if self.progress.input_error.is_some() { NextJob::Nothing } else { NextJob::End })
    }

    fn update_shared(&mut self, shared: &mut InputFiles) -> io::Result<bool> {
        // `batch set -j` may have raised the limit.
        if self.template.args.is_serial() && self.progress.in_flight.len() == 1 {
            return self.transaction.forward_changes(shared);
        }
        Ok(false)
    }

    fn on_rejected(&mut self, error: Error) {
        self.progress.input_error = Some(format!("input {}: {error}", self.progress.last));
        self.inputs = None;
    }

    fn on_verdicts(&mut self, verdicts: &[(InputInfo, SubmitVerdict)], master: &Connection) {
        for ((number, _, outputs, _), verdict) in verdicts {
            match verdict {
                SubmitVerdict::Accepted(id) => {
                    let outputs = Vec::from_iter(outputs.iter().cloned().map(path_from_bytes));
                    self.transaction.on_accepted(*number, id, &outputs);
                    if self.progress.announced.is_none() {
                        self.progress.announced = Some(self.announce(id, master));
                    }
                    if let Some(open) = self.progress.in_flight.get_mut(number) {
                        *open = Some((master.address().clone(), id.clone()));
                    }
                }
                SubmitVerdict::Refused(why) | SubmitVerdict::InDoubt(why) => {
                    // Stop reading: the remaining inputs would be refused too, and may be endless.
                    self.inputs = None;
                    self.progress.refused.add(number, why.clone());
                }
            }
        }
        self.withdraw();
    }

    fn wait(&mut self) -> bool {
        let Some(inputs) = &self.inputs else { return false };
        let mut either = Select::new();
        either.recv(&self.feedback);
        either.recv(&self.new_limits.1);
        if self.can_submit() {
            if !inputs.ahead.is_empty() {
                return true;
            }
            either.recv(&inputs.rest);
        }
        either.ready();
        true
    }

    fn is_stopped(&mut self, record: &mut SubmissionRecord) -> bool {
        if let Ok(new) = self.new_limits.1.try_recv()
            && let Some(limit) = &mut self.limit
        {
            let most = if self.template.args.halts() { WINDOW } else { usize::MAX };
            *limit = if new == 0 { most } else { new.try_into().unwrap_or(most) };
        }
        loop {
            match self.feedback.try_recv() {
                Ok(feedback) => self.on_feedback(feedback, record),
                Err(TryRecvError::Empty) => return self.progress.halted.is_some(),
                Err(TryRecvError::Disconnected) => break,
            }
        }
        if self.inputs.take().is_some() {
            print_over_bar(
                "note: this command stopped collecting outputs, so the remaining inputs were not read and got \
                 no jobs",
            );
        }
        true
    }

    fn on_kept(&mut self, job: &JobId) {
        self.transaction.on_kept(job, &self.progress.outputs);
    }

    fn on_replaced(&mut self, jobs: &[JobId]) {
        self.transaction.on_replaced(jobs);
    }

    /// Keeps handling `--halt` feedback until all jobs have finished.
    fn await_results(&mut self, record: &mut SubmissionRecord) {
        self.inputs = None;
        while let Ok(feedback) = self.feedback.recv() {
            self.on_feedback(feedback, record);
        }
    }
}

//! Follows the accepted jobs of `node each` to their ends: passes on their outputs, with `-k` in the order of the
//! inputs, and tells the thread that submits when it may go on and when `--halt` stops it.

use std::io;
use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender, unbounded};
use indicatif::ProgressBar;
use mutirao_client::command_result::exit_code;
use mutirao_client::engine::Plan;
use mutirao_client::engine::exchange::Exchange;
use mutirao_client::engine::results::{Outcome, ResultsError, Tally, results};
use mutirao_client::engine::saving::Work;
use mutirao_client::engine::shelf::{Backlog, Shelf};
use mutirao_wire::cause::Cause;
use mutirao_wire::{Address, BatchName, Body, JobId, Json};
use serde::{Deserialize, Serialize};

use super::EachArgs;
use super::files::Paths;
use super::halt::When;
use crate::cli::batch::collect::Collector;
use crate::cli::exit;
use crate::cli::job::change::change_many;
use crate::cli::submit::progress::{Failure, over_bar, progress_bar, show};

/// The number of an input, from 1, its command, the paths of its outputs, and its prefix for `--tag`.
pub(super) type Numbered = (u64, String, Vec<Vec<u8>>, Vec<u8>);

/// What the thread that submits must know.
pub(super) enum News {
    /// The job of this input has ended.
    Ended(u64),
    /// The job of this input has ended, and no further job may start.
    Halt(u64, When),
}

/// An ended job whose output waits for those of earlier inputs.
#[derive(Deserialize, Serialize)]
struct Early {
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

/// The settings and the state of the thread that collects.
pub(super) struct Outputs<'a> {
    args: &'a EachArgs,
    pub(super) collector: Collector<'a>,
    /// The number of inputs, or 0 if it is not known.
    total: usize,
    has_files: bool,
    /// Gets news only if the number of open jobs is limited. It is closed when nothing is collected any more.
    news: Sender<News>,
}

/// How the collecting has ended.
pub(super) struct Ending {
    /// The exit code.
    pub(super) code: u8,
    /// Whether the same command should begin anew instead of continuing.
    pub(super) is_over: bool,
    /// Whether the outputs of all accepted jobs have arrived.
    pub(super) is_whole: bool,
}

/// How far the jobs have come.
#[derive(Default)]
struct Course {
    tally: Tally,
    /// The exit code, once `--halt` has stopped the batch.
    halted: Option<u8>,
    /// Jobs that were put aside before they started, and are still to be cancelled.
    put_aside: Vec<(Address, JobId)>,
    early: Shelf<Early>,
    /// The inputs up to this number have been printed.
    printed: u64,
    highest: u64,
}

impl<'a> Outputs<'a> {
    /// Also returns where its news arrive. Fails if the directory for the outputs cannot be made. `is_shared`: the jobs
    /// run in a directory of the user.
    pub(super) fn new(
        args: &'a EachArgs,
        batch: &'a BatchName,
        plan: &Plan,
        paths: &Paths,
        is_shared: bool,
    ) -> Result<(Self, Receiver<News>), Failure> {
        let total = plan.total.unwrap_or_default();
        let bar = if args.detach { ProgressBar::hidden() } else { progress_bar(total) };
        // The log must know its run before the first directory is made.
        paths.saved.files.start_run(batch, &plan.record.run, is_shared);
        let mut collector = Collector::new(&args.request, batch, args.results.as_deref(), paths.saved.clone(), bar)
            .map_err(Failure::Other)?;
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
        let (news, heard) = unbounded();
        Ok((Outputs { args, collector, total, has_files, news }, heard))
    }

    pub(super) fn run(mut self, jobs: &Backlog<Numbered>) -> Ending {
        let mut course = Course::default();
        let mut exchange = Exchange::patient(&self.args.request.to.open(), show);
        exchange.may_gather = self.args.most_open().is_none();
        let outcome = results(jobs, exchange, None, &mut |ended, _| {
            self.collector.bar.set_length(jobs.count().max(self.total as u64));
            ended.iter().try_for_each(|job| self.take(job, &mut course))
        });
        if jobs.count() == 0 {
            return Ending { code: exit::OK, is_over: true, is_whole: false };
        }
        let outcome = outcome.and_then(|_| Ok(self.print_early(&mut course, true)?)).map(|()| course.tally);
        // If this fails they stay BURIED, and do not run either.
        change_many(&self.args.request.to, course.put_aside, Body::Cancel);
        let total = (self.total > 0).then_some(self.total as u64);
        let is_over = match &outcome {
            Err(ResultsError::Output(error)) => {
                error.kind() == io::ErrorKind::BrokenPipe
                    && !self.collector.has_left_unsaved(total)
                    && !self.collector.is_unsaved
            }
            other => other.is_ok() && !self.collector.is_unsaved && course.halted.is_none_or(|code| code == exit::OK),
        };
        self.collector.report_saving();
        let is_whole = outcome.is_ok() && !self.collector.is_incomplete;
        // A retry would leave out the inputs that were not started.
        self.collector.can_retry &= course.halted.is_none();
        self.collector.has_failure |= course.tally.failed > 0;
        let code = self.collector.conclude(outcome, total);
        let code = match self.args.halt {
            Some(halt) if is_whole => course.halted.unwrap_or_else(|| halt.code(course.tally, self.total)),
            _ => code,
        };
        Ending { code, is_over, is_whole }
    }

    fn take(&mut self, job: &Outcome<'_, Numbered>, course: &mut Course) -> io::Result<()> {
        let (number, command, outputs, tag) = job.about;
        let is_put_aside = job.cause == Cause::BuriedOnRequest && job.result.is_none();
        if course.halted.is_some() && (is_put_aside || job.status == "CANCELLED") {
            if is_put_aside {
                course.put_aside.push((job.master.clone(), job.id.clone()));
            }
            return Ok(());
        }
        let forgotten;
        let mut job = job;
        // The edits of a skipped job are in place, also if its master no longer has it.
        if job.status != "OK" && self.collector.is_skipped(job.id) {
            forgotten = Outcome { status: "OK", result: None, reason: None, cause: Cause::default(), ..*job };
            job = &forgotten;
        }
        let is_ok = job.status == "OK";
        *(if is_ok { &mut course.tally.ok } else { &mut course.tally.failed }) += 1;
        if let (Some(halt), None) = (self.args.halt, course.halted) {
            let failure = || job.result.and_then(exit_code).filter(|code| *code != 0).unwrap_or(exit::FAILURE);
            course.halted = halt.check(course.tally, if is_ok { exit::OK } else { failure() }, self.total);
            if course.halted.is_some() {
                let _: Result<(), _> = self.news.send(News::Halt(*number, halt.when));
                let running = if halt.when == When::Now { "are cancelled" } else { "may finish" };
                over_bar(&format!(
                    "halting after input {number}: no more jobs are started, and the running ones {running}"
                ));
            }
        }
        if self.args.most_open().is_some() {
            let _: Result<(), _> = self.news.send(News::Ended(*number));
        }
        if !self.args.keep_order || *number == course.printed + 1 {
            course.printed += 1;
            let Outcome { master, id, status, ended, result, reason, cause, .. } = *job;
            let about = &self.work(command.clone(), outputs.clone());
            self.collector.tag.clone_from(tag);
            self.collector.show(&Outcome { master, id, about, status, ended, result, reason, cause })?;
            return self.print_early(course, false);
        }
        let early = Early {
            master: job.master.to_string(),
            id: job.id.to_string(),
            command: command.clone(),
            outputs: outputs.clone(),
            tag: tag.clone(),
            status: job.status.to_owned(),
            result: job.result.map(|result| result.as_str().to_owned()),
            reason: job.reason.map(str::to_owned),
            cause: job.cause.as_str().to_owned(),
        };
        course.early.put(*number, &early);
        course.highest = course.highest.max(*number);
        Ok(())
    }

    /// Prints the outputs whose turn has come. At the end, inputs without a job are passed over.
    fn print_early(&mut self, course: &mut Course, is_at_end: bool) -> io::Result<()> {
        while course.printed < course.highest {
            match course.early.take(course.printed + 1)? {
                None if is_at_end => {}
                None => break,
                Some(Early { master, id, command, outputs, tag, status, result, reason, cause }) => {
                    self.collector.tag = tag;
                    self.collector.show(&Outcome {
                        master: &master.parse().map_err(io::Error::other)?,
                        id: &JobId::new(id).ok_or(io::ErrorKind::InvalidData)?,
                        about: &self.work(command, outputs),
                        status: &status,
                        ended: true,
                        result: result.and_then(Json::new).as_ref(),
                        reason: reason.as_deref(),
                        cause: Cause::parse(&cause).unwrap_or_default(),
                    })?
                }
            }
            course.printed += 1;
        }
        Ok(())
    }

    fn work(&self, text: String, outputs: Vec<Vec<u8>>) -> Work {
        let outputs = outputs.into_iter().map(super::files::path_of).collect();
        Work { text, is_shell: true, has_files: self.has_files, outputs }
    }
}

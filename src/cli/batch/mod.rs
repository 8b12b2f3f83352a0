//! `node batch`: follows, retries, cancels, collects and removes the jobs that were submitted under one name.

pub(super) mod collect;
pub(super) mod jobs;
mod lacks;
mod ls;
mod results;
pub(super) mod retried;
pub(super) mod table;

use std::error::Error;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use indicatif::ProgressBar;
use mutirao_batch::fields::{parse_key, parse_name};
use mutirao_client::Client;
use mutirao_client::batches::Census;
pub(super) use mutirao_client::batches::total;
use mutirao_client::command_result;
use mutirao_client::connection::WATCH_EVERY;
use mutirao_client::files::merge::Merge;
use mutirao_client::files::saved::Saved;
use mutirao_client::masters::AWAY;
use mutirao_os::PROGRAM;
use mutirao_wire::cause::Cause;
use mutirao_wire::text::printable;
use mutirao_wire::time::age_text;
use mutirao_wire::{Address, BatchView, Body, JobCounts, JobId, JobRecord, JobStatus, ServiceName, Stream, quote};

use super::job::change::{RETRIED, change_many, ids};
use super::job::ls::work_text;
use super::submit::interruption::tell_of_unsaved;
use super::submit::work::{WaitLimit, runs_command};
use crate::cli::everywhere::Gathered;
use crate::cli::exit;
use crate::cli::node_args::RequestArgs;
use crate::cli::output::command_output::CommandOutput;
use lacks::Lacks;
use ls::list;

/// Options of `node batch show`.
#[derive(Args, Debug)]
pub(crate) struct ShowArgs {
    /// Show the progress of this batch [default: list all]
    #[arg(value_parser = parse_name)]
    name: Option<ServiceName>,

    #[command(flatten)]
    wait: Wait,

    #[command(flatten)]
    request: RequestArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum BatchCommand {
    /// List the batches with their progress and their size
    Ls {
        /// List only this user's batches
        #[arg(long, value_name = "NAME", value_parser = parse_key)]
        owner: Option<String>,
        #[command(flatten)]
        request: RequestArgs,
    },
    /// Show the progress of a batch and the remaining time
    Show(ShowArgs),
    /// Retry a batch's failed jobs, optionally with new limits or inputs
    Retry {
        #[command(flatten)]
        batch: Batch,
        /// Retry NOK and BURIED jobs; this is the default
        #[arg(long = "failed")]
        _failed: bool,
        #[command(flatten)]
        changes: super::job::retry::RetryArgs,
        #[command(flatten)]
        wait: Wait,
    },
    /// Cancel a batch's waiting and running jobs
    Cancel(Batch),
    /// Mark a batch as fully submitted
    Close(Batch),
    /// Remove a batch with its jobs, results and files; running jobs are stopped
    Rm(Batch),
    /// Restore your files to what they were before a batch's latest run
    Undo(super::undo::BatchUndoArgs),
    /// Print or save the results of a batch's finished jobs
    Results {
        #[command(flatten)]
        batch: Batch,
        /// Save each job's results in DIR/JOB_ID; the files are stdout, stderr, exit, status and command
        #[arg(long, value_parser = crate::cli::path::parser())]
        dir: Option<PathBuf>,
        /// Download the --output files of `node each` here. This is the default in the directory from which the jobs
        /// were submitted with --detach
        #[arg(long, conflicts_with = "table")]
        save: bool,
        /// Print CSV with one row per job; lists its inputs, exit code, duration, worker, and its output or output
        /// fields
        #[arg(long, conflicts_with_all = ["dir", "json"])]
        table: bool,
        /// Start the CSV with a byte order mark; without it, Excel garbles accents
        #[arg(long, requires = "table")]
        bom: bool,
        #[command(flatten)]
        wait: Wait,
    },
}

#[derive(Args, Debug)]
pub(crate) struct Batch {
    /// The name of the batch; in a lab, USER__NAME refers to another user's batch
    #[arg(value_parser = parse_name)]
    name: ServiceName,
    #[command(flatten)]
    request: RequestArgs,
}

#[derive(Args, Debug)]
pub(crate) struct Wait {
    /// Wait for all jobs to finish; with a value, at most this long. The exit code is 0 only if the batch is complete
    /// and every job succeeded
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, require_equals = true, requires = "name",
          default_missing_value = WaitLimit::FOR_EVER)]
    wait: Option<WaitLimit>,
}

impl Wait {
    /// When the waiting ends; `None` for never.
    fn until(&self) -> Option<Instant> {
        Instant::now().checked_add(self.wait.map_or(Some(Duration::ZERO), |limit| limit.0)?)
    }
}

type Outcome<T> = Result<T, Box<dyn Error>>;

/// Runs the command, and returns its exit code.
pub(crate) fn run(command: BatchCommand) -> Outcome<u8> {
    match command {
        BatchCommand::Show(ShowArgs { name: Some(name), wait, request }) => Batch { name, request }.follow(&wait),
        BatchCommand::Show(args) => Ok(list(&args.request, None)),
        BatchCommand::Ls { owner, request } => Ok(list(&request, owner.as_ref())),
        BatchCommand::Retry { batch, changes, wait, .. } => {
            let failed = batch.jobs(|status| status.is_ended() && status != JobStatus::Ok)?;
            let code = changes.many(&batch.request.to, failed).shown(RETRIED, batch.request.form()).print();
            if code == exit::OK && wait.wait.is_some() {
                if !Saved::postponed().is_empty() || Merge::earlier().next().is_some() {
                    tell_of_unsaved("repeat this command".to_owned())?;
                }
                Ok(batch.follow(&wait)?.max(batch.save_retried()?))
            } else {
                Ok(code)
            }
        }
        BatchCommand::Cancel(batch) => {
            // The newest first: otherwise each freed slot would start a job that is about to be cancelled.
            let open = batch.jobs(|status| !status.is_ended())?.into_iter().rev();
            Ok(change_many(&batch.request.to, ids(open), Body::Cancel).shown("cancelled", batch.request.form()).print())
        }
        BatchCommand::Close(batch) => batch.change(Client::close_batch, "closed"),
        BatchCommand::Undo(args) => Ok(args.run()),
        BatchCommand::Rm(batch) => batch.change(Client::remove_batch, "removed"),
        BatchCommand::Results { batch, table: true, bom, wait, .. } => {
            let until = wait.until();
            let (jobs, lacks) = batch.all_jobs(until)?;
            let first = std::cell::Cell::new(Some(jobs));
            let list = || first.take().map_or_else(|| batch.jobs(|_| true), Ok);
            table::print(&batch.request.to, list, until, bom).map(|code| lacks.report(code))
        }
        BatchCommand::Results { batch, dir, save, wait, .. } => batch.results(dir.as_deref(), save, wait.until()),
    }
}

/// The error about a batch that no master has.
pub(super) fn unknown(name: &ServiceName) -> String {
    format!("the cluster has no batch `{name}`; `{PROGRAM} batch ls` lists its batches")
}

impl Batch {
    fn unknown(&self) -> Box<dyn Error> {
        unknown(&self.name).into()
    }

    fn change(
        &self,
        change: fn(&mut Client, &ServiceName) -> Result<(), mutirao_client::Error>,
        done: &str,
    ) -> Outcome<u8> {
        let talk = self.request.to.join()?;
        jobs::tell_whose(&Census::take(&talk, Some(&self.name))?, &self.name);
        change(&mut Client::over(talk), &self.name)?;
        let fields = serde_json::json!({"BATCH": self.name.as_str(), done.to_uppercase(): true});
        Ok(self.request.form().either(format!("{}: {done}", self.name), &fields).print())
    }

    /// Each job with a wanted status and its master, oldest first.
    fn jobs(&self, wanted: fn(JobStatus) -> bool) -> Outcome<Vec<(Address, JobRecord)>> {
        let talk = self.request.to.join()?;
        let until = Instant::now() + talk.patience;
        let mut all = jobs::jobs(&talk, &self.name)?;
        // The master that has the batch may just be restarting.
        while all.found.is_empty() && !all.away.is_empty() && Instant::now() < until {
            sleep(Duration::from_millis(200));
            all = jobs::jobs(&talk, &self.name)?;
        }
        let mut jobs = all.noted();
        if jobs.is_empty() {
            return Err(self.unknown());
        }
        if jobs.iter().any(|(_, job)| job.options.owner.is_some()) {
            jobs::tell_whose(&Census::take(&talk, Some(&self.name))?, &self.name);
        }
        jobs.retain(|(_, job)| wanted(job.view.status));
        Ok(jobs)
    }

    /// Prints the progress, after waiting if that was asked for. Masters may restart or be lost meanwhile.
    fn follow(&self, wait: &Wait) -> Outcome<u8> {
        let talk = self.request.to.join()?;
        let began = Instant::now();
        let until = wait.until();
        let bar = ProgressBar::new_spinner();
        // The most jobs that the batch has had. Those that are missing are at a master that is away, or forgotten.
        let mut most = 0;
        let mut told_failure = None;
        let mut explained = began;
        let mut told_lacks = Lacks::default();
        let (lines, batch, lacks) = loop {
            let asked = Instant::now();
            let is_over = until.is_some_and(|until| until <= asked);
            talk.look_around();
            match jobs::views(&talk, Some(&self.name)) {
                Ok(Gathered { found: (lines, mut batches), away }) => {
                    let batch = batches.pop();
                    let count = batch.as_ref().map_or(0, |batch| total(&batch.counts));
                    // A master that knows what its batches lack may also have removed jobs on purpose.
                    most =
                        if batch.as_ref().is_some_and(|it| it.is_complete.is_some()) { count } else { most.max(count) };
                    let lacks = Lacks::of(batch.as_ref(), &away);
                    let may_be_away = count < most || (count == 0 && began.elapsed() < AWAY);
                    let is_open = batch.as_ref().is_some_and(|batch| open(&batch.counts) > 0);
                    if is_over || !(is_open || lacks.may_end || (may_be_away && !away.is_empty())) {
                        let batch = Gathered { found: batch, away }.noted();
                        break (lines, batch.ok_or_else(|| self.unknown())?, lacks);
                    }
                    bar.suspend(|| lacks.tell_if_new(&mut told_lacks));
                    bar.set_message(batch.as_ref().map(progress).unwrap_or_default());
                    if batch.as_ref().is_none_or(|batch| batch.counts.running > 0 || batch.counts.queued == 0) {
                        explained = asked;
                    } else if explained.elapsed() >= WATCH_EVERY {
                        explained = asked;
                        if let Some(line) = jobs::news_of_queued(&talk, &self.name) {
                            bar.suspend(|| eprintln!("{line}"));
                        }
                    }
                    let failure =
                        batch.filter(|batch| batch.cause() == Some(Cause::AwaitsRetry)).and_then(|batch| batch.held);
                    if failure != told_failure
                        && let Some(why) = &failure
                    {
                        bar.suspend(|| eprintln!("batch {} {}", self.name, printable(why)));
                    }
                    told_failure = failure;
                }
                Err(error) if !is_over && error.retry() => bar.set_message(error.to_string()),
                Err(error) => return Err(error.into()),
            }
            // A batch at several masters is costly to count.
            let pause = (began.elapsed() / 20).clamp(Duration::from_millis(5), Duration::from_millis(500));
            sleep(pause.max(asked.elapsed().min(Duration::from_secs(2))));
        };
        bar.finish_and_clear();
        let code = match &batch.counts {
            counts if wait.wait.is_none() || counts.ok == total(counts) => exit::OK,
            counts if open(counts) > 0 => exit::UNFINISHED,
            _ => exit::FAILURE,
        };
        let shown = CommandOutput::answer(Ok((lines, &batch)), self.request.form(), describe);
        let code = match wait.wait {
            Some(_) if code == exit::OK && batch.gaps.cut > 0 => exit::FAILURE,
            Some(_) => lacks.code(code),
            None => code,
        };
        let missing = most - total(&batch.counts);
        let fault =
            (missing > 0).then(|| format!("{missing} jobs of the batch are forgotten, or at a master that is away"));
        Ok(CommandOutput { code, ..shown }.with_faults(fault).print())
    }
}

/// The numbers of jobs that wait, run, are OK, have failed and are cancelled.
pub(crate) fn grouped(counts: &JobCounts) -> [u64; 5] {
    let JobCounts { delayed, queued, running, ok, nok, cancelled, buried } = *counts;
    [delayed.saturating_add(queued), running, ok, nok.saturating_add(buried), cancelled]
}

fn open(counts: &JobCounts) -> u64 {
    grouped(counts)[0].saturating_add(counts.running)
}

fn remaining(batch: &BatchView) -> Option<String> {
    batch.remaining.filter(|_| open(&batch.counts) > 0).map(age_text)
}

/// `photos: 40 of 100 ended (56 waiting, 4 running, 40 OK), about 2 min left`.
fn progress(batch: &BatchView) -> String {
    let groups = grouped(&batch.counts).into_iter().zip(["waiting", "running", "OK", "failed", "cancelled"]);
    let groups: Vec<_> =
        groups.filter(|(count, _)| *count > 0).map(|(count, word)| format!("{count} {word}")).collect();
    let left = remaining(batch).map(|time| format!(", about {time} left")).unwrap_or_default();
    let total = total(&batch.counts);
    let traffic = batch.traffic.suffix();
    format!("{}: {} of {total} ended ({}){left}{traffic}", batch.name, total - open(&batch.counts), groups.join(", "))
}

/// The progress of a batch, why its jobs are held, and what it lacks, each on a line.
fn describe(batch: &BatchView) -> String {
    let mut lines = vec![progress(batch)];
    lines.extend(batch.held.as_ref().map(|why| format!("it {}", printable(why))));
    lines.extend(batch.gaps.describe(batch.name.as_str()).iter().map(|lack| format!("incomplete: {lack}")));
    lines.extend(batch.warning());
    if batch.gaps.cut > 0 {
        let advice = format!("`{PROGRAM} batch results {} --output-dir DIR` names them", batch.name);
        lines.push(format!("incomplete: outputs of {} jobs were cut or left behind; {advice}", batch.gaps.cut));
    }
    lines.join("\n")
}

/// For `node why`: the answer about a batch and the explanation of its state. `None` if there is no such batch.
pub(super) fn explain(talk: &mutirao_client::connection::Connection, name: &ServiceName) -> Option<(String, String)> {
    let (lines, mut batches) = jobs::views(talk, Some(name)).ok()?.found;
    let mut text = describe(&batches.pop()?);
    for status in [JobStatus::Queued, JobStatus::Nok, JobStatus::Buried, JobStatus::Cancelled] {
        if let Some(job) = jobs::newest(talk, name, status).next() {
            let reason = printable(job.view.reason.as_deref().unwrap_or_default());
            text += &format!("\njob {} is {}: {reason}", job.view.job_id, status.as_str());
            if matches!(status, JobStatus::Nok | JobStatus::Buried) && runs_command(&job.view) {
                text += &format!("\n  command: {}", quote(&work_text(&job), 200));
                text.extend(last_complaint(talk, &job.view.job_id).map(|line| format!("\n  last error: {line}")));
            }
        }
    }
    Some((lines.join("\n"), text))
}

/// The last line that a command has printed on standard error, made safe for a terminal.
fn last_complaint(talk: &mutirao_client::connection::Connection, job: &JobId) -> Option<String> {
    let result = Client::over(talk.another()).status(job, Duration::ZERO).ok()?.result?;
    let (bytes, _) = command_result::stream(&result, Stream::Err)?;
    String::from_utf8_lossy(&bytes).lines().rfind(|line| !line.trim().is_empty()).map(|line| quote(line, 200))
}

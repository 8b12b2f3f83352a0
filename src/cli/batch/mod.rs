//! `mutirao batch`: follows, retries, cancels, collects and removes the jobs that were submitted under one name.

mod control;
mod ls;
mod missing;
pub(super) mod printer;
mod results;
pub(super) mod retried;

use std::io;
use std::path::PathBuf;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use indicatif::ProgressBar;
use mutirao_batch::fields::{parse_key, parse_name};
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_client::Client;
use mutirao_client::ask::AskError;
pub(super) use mutirao_client::batches::total;
use mutirao_client::batches::{BatchSummary, jobs_of, unfinished};
use mutirao_client::command_result::{command_text, last_stderr_line, runs_command};
use mutirao_client::connection::{Connection, LIVENESS_INTERVAL};
use mutirao_client::engine::terminal::gpu_remarks;
use mutirao_client::files::pending::PendingOutputs;
use mutirao_client::gather::{Gathered, PlacedJobs};
use mutirao_client::masters::OUTAGE_TIMEOUT;
use mutirao_client::outside::ResultCheck;
use mutirao_client::question::{WithLines, question};
use mutirao_client::stalls::stuck_job_note;
use mutirao_client::user_files::undo::LogSubject;
use mutirao_os::PROGRAM;
use mutirao_wire::cause::Cause;
use mutirao_wire::text::printable;
use mutirao_wire::time::age_text;
use mutirao_wire::{
    BatchView, BatchesAnswer, Body, JobCounts, JobRecord, JobStatus, RecordsAnswer, RecordsQuery, ServiceName, quote,
    status_words,
};

use super::job::change::{self, RETRIED};
use super::names::{self, Access, Noun, Work};
use super::submit::interruption::{say_on_interrupt, warn_on_interrupt};
use super::submit::work::WaitLimit;
use crate::cli::all_masters::ReportUnreachable;
use crate::cli::confirmation;
use crate::cli::exit;
use crate::cli::node_args::RequestArgs;
use crate::cli::output::command_output::{CommandOutput, OutputStyle};
use crate::cli::submit::outside::DiscardArgs;
use crate::cli::submit::project::{InProject, locate};
use ls::list;
use missing::BatchCompleteness;

/// Options of `mutirao batch show`.
#[derive(Args, Debug)]
pub(crate) struct ShowArgs {
    #[command(flatten)]
    batches: BatchNames,

    #[command(flatten)]
    wait: BatchWaitArgs,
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
        batch: BatchNames,
        /// Retry NOK and BURIED jobs; this is the default
        #[arg(long = "failed")]
        _failed: bool,
        #[command(flatten)]
        changes: super::job::retry::RetryArgs,
        #[command(flatten)]
        wait: BatchWaitArgs,
    },
    /// Cancel a batch's waiting and running jobs
    Cancel(BatchNames),
    /// Start no more jobs of these batches; running jobs finish
    Pause(BatchNames),
    /// Let the jobs of paused batches start again
    Resume(BatchNames),
    /// Change how many jobs of a batch run at a time, their priority or their time limit
    Set(control::SetArgs),
    /// Mark a batch as fully submitted
    Close(BatchNames),
    /// Remove a batch with its jobs, results and files; running jobs are stopped
    Rm {
        #[command(flatten)]
        batch: BatchNames,
        /// Do not ask, even if the batch has files that nobody has fetched
        #[arg(long)]
        force: bool,
    },
    /// Restore your files to what they were before a batch's latest run
    Undo(super::undo::BatchUndoArgs),
    /// Print or save the results of a batch's finished jobs
    Results {
        #[command(flatten)]
        batch: BatchNames,
        /// Save each job's results in DIR/JOB_ID; the files are stdout, stderr, exit, status and command
        #[arg(long, value_name = "DIR", value_parser = crate::cli::path::parser())]
        output_dir: Option<PathBuf>,
        /// Download the --output files of `mutirao each` here. In the directory where the run started, those that are
        /// not saved yet are downloaded anyway
        #[arg(long, conflicts_with = "table")]
        save: bool,
        /// Print the outputs in the order of the inputs
        #[arg(short, long)]
        keep_order: bool,
        /// Print CSV with one row per job; lists its inputs, exit code, duration, worker, and its output or output
        /// fields
        #[arg(long, conflicts_with_all = ["output_dir", "json"])]
        table: bool,
        /// Start the CSV with a byte order mark; without it, Excel garbles accents
        #[arg(long, requires = "table")]
        bom: bool,
        #[command(flatten)]
        discard: DiscardArgs,
        #[command(flatten)]
        wait: BatchWaitArgs,
    },
}

/// The batches that a command was given.
#[derive(Args, Debug)]
pub(crate) struct BatchNames {
    /// The names of the batches; `last` is your latest one. In a lab, USER__NAME refers to another user's batch
    #[arg(required = true, value_parser = parse_name)]
    name: Vec<ServiceName>,
    #[command(flatten)]
    request: RequestArgs,
}

impl BatchNames {
    fn resolve(&self, access: Access) -> CliResult<Vec<Work>> {
        let typed = names::typed(self.name.iter().map(ServiceName::as_str));
        typed.into_iter().map(|name| names::resolve(&self.request.to, name, Noun::Batch, access)).collect()
    }

    /// Runs a command for each batch. `job_verb` is the command of `mutirao job` to suggest for a job's id.
    fn for_each(&self, access: Access, job_verb: &str, mut run: impl FnMut(BatchArgs) -> CliResult) -> CliResult {
        let run = |work: Work| run(BatchArgs::new(work.batch(job_verb)?, &self.request));
        Ok(names::for_each(self.resolve(access)?, run))
    }
}

/// One batch, and the masters to ask about it.
pub(crate) struct BatchArgs {
    name: ServiceName,
    request: RequestArgs,
    check: ResultCheck,
}

#[derive(Args, Debug)]
pub(crate) struct BatchWaitArgs {
    /// Wait for all jobs to finish; with a value, at most this long. The exit code is 0 only if the batch is complete
    /// and every job succeeded
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, require_equals = true,
          default_missing_value = WaitLimit::FOR_EVER)]
    wait: Option<WaitLimit>,

    #[arg(skip)]
    started: OnceLock<Instant>,
}

impl BatchWaitArgs {
    /// If the command waits, makes Ctrl-C say that this does not stop the batch.
    fn explain_interrupt(&self, name: &ServiceName) -> io::Result<()> {
        let message = format!("unfinished jobs keep running; to cancel them: {PROGRAM} batch cancel {name}");
        if self.wait.is_some() { say_on_interrupt(message) } else { Ok(()) }
    }

    /// The deadline for waiting, or `None` to wait indefinitely. All batches of a command share it.
    fn deadline(&self) -> Option<Instant> {
        self.started.get_or_init(Instant::now).checked_add(self.wait.map_or(Some(Duration::ZERO), |limit| limit.0)?)
    }
}

/// Runs the command, and returns its exit code.
pub(crate) fn run(command: BatchCommand) -> CliResult {
    match command {
        BatchCommand::Show(ShowArgs { batches, wait }) => batches.for_each(Access::Read, "show", |batch| {
            wait.explain_interrupt(&batch.name)?;
            batch.follow(&wait)
        }),
        BatchCommand::Ls { owner, request } => list(&request, owner.as_ref()),
        BatchCommand::Retry { batch, changes, wait, .. } => {
            // Retry all batches before waiting for the first.
            let mut retried = Vec::new();
            let code = batch.for_each(Access::Change, "retry", |batch| {
                let failed = batch.jobs(|status| status.is_ended() && status != JobStatus::Ok)?;
                let ids = failed.iter().map(|(_, job)| job.view.job_id.clone()).collect();
                let root = InProject::of(LogSubject::Batch(batch.name.as_str()));
                retried::note_unsaved(failed.iter().map(|(_, job)| job), wait.wait.is_some());
                drop(root);
                let code =
                    changes.retry_many(&batch.request.to, failed).into_output(RETRIED, batch.request.style()).print();
                retried.extend((code == exit::OK && wait.wait.is_some()).then_some((batch, ids)));
                Ok(code)
            })?;
            Ok(code.max(names::for_each(retried, |(batch, ids)| {
                wait.explain_interrupt(&batch.name)?;
                let _root = InProject::of(LogSubject::Batch(batch.name.as_str()));
                if !PendingOutputs::of(".".as_ref()).is_empty() {
                    warn_on_interrupt("repeat this command".to_owned())?;
                }
                Ok(batch.follow(&wait)?.max(batch.save_retried(&ids)?))
            })))
        }
        BatchCommand::Cancel(all) => Ok(names::for_each(all.resolve(Access::Change)?, |work| match work {
            Work::Job(job) => change::cancel(&all.request, &job),
            Work::Batch(name) => BatchArgs::new(name, &all.request).cancel(),
        })),
        BatchCommand::Close(all) => {
            all.for_each(Access::Change, "show", |batch| batch.change(|_, _| Ok(()), Client::close_batch, "closed"))
        }
        BatchCommand::Pause(batches) => batches.set_paused(true),
        BatchCommand::Resume(batches) => batches.set_paused(false),
        BatchCommand::Set(args) => args.run(),
        BatchCommand::Undo(args) => args.run(),
        BatchCommand::Rm { batch, force } => batch.for_each(Access::Change, "cancel", |batch| {
            let confirm = if force { |_: &_, _: &_| Ok(()) } else { confirmation::for_removing };
            batch.change(confirm, Client::remove_batch, "removed")
        }),
        BatchCommand::Results { batch, table: true, .. } if batch.name.len() > 1 => {
            Err(CommandError::usage("--table takes one batch, because each has its own columns"))
        }
        BatchCommand::Results { batch, table: true, bom, wait, discard, .. } => {
            batch.for_each(Access::Read, "show", |batch| {
                let batch = BatchArgs { check: discard.check(), ..batch };
                wait.explain_interrupt(&batch.name)?;
                let until = wait.deadline();
                let (jobs, gaps) = batch.all_jobs(until)?;
                Ok(gaps.report(batch.print_table(mutirao_batch::table::in_input_order(jobs), until, bom)?))
            })
        }
        BatchCommand::Results { batch, output_dir: dir, save, keep_order, wait, discard, .. } => {
            batch.for_each(Access::Read, "show", |batch| {
                let batch = BatchArgs { check: discard.check(), ..batch };
                wait.explain_interrupt(&batch.name)?;
                let root = InProject::of(LogSubject::Batch(batch.name.as_str()));
                let dir = dir.as_deref().map(|dir| locate(root.get(), dir));
                batch.results(root.get(), dir.as_deref(), save, keep_order, wait.deadline())
            })
        }
    }
}

/// Cancels a batch that was given to `mutirao job cancel`, unless other users have jobs in it.
pub(super) fn cancel_if_own(name: ServiceName, request: &RequestArgs) -> CliResult {
    if !BatchSummary::fetch(&request.to.join()?, Some(&name))?.other_users().is_empty() {
        let hint = format!("to cancel it anyway: {PROGRAM} batch cancel {name}");
        return Err(CommandError::from(format!("`{name}` is a batch with other users' jobs")).with_hint(hint));
    }
    BatchArgs::new(name, request).cancel()
}

impl BatchArgs {
    fn new(name: ServiceName, request: &RequestArgs) -> BatchArgs {
        BatchArgs { name, request: request.clone(), check: ResultCheck::default() }
    }

    fn cancel(&self) -> CliResult {
        let open = self.jobs(|status| !status.is_ended())?;
        confirmation::for_cancelling(&mut self.request.to.open(), open.iter().map(|(_, job)| job))?;
        Ok(change::cancel_many(&self.request, open).print())
    }

    fn change(
        &self,
        confirm: fn(&BatchSummary, &ServiceName) -> CliResult<()>,
        change: fn(&mut Client, &ServiceName) -> Result<(), mutirao_client::Error>,
        done: &str,
    ) -> CliResult {
        let connection = self.request.to.join()?;
        let summary = BatchSummary::fetch(&connection, Some(&self.name))?;
        print_owner_notes(&summary, &self.name);
        confirm(&summary, &self.name)?;
        change(&mut Client::from_connection(connection), &self.name)?;
        let fields = serde_json::json!({"BATCH": self.name.as_str(), done.to_uppercase(): true});
        Ok(self.request.style().text_or_json(format!("{}: {done}", self.name), &fields).print())
    }

    /// The batch's jobs whose status matches `wanted`, oldest first, each with its master.
    fn jobs(&self, wanted: fn(JobStatus) -> bool) -> CliResult<PlacedJobs> {
        let connection = self.request.to.join()?;
        let until = Instant::now() + connection.timeout;
        let mut all = jobs_of(&connection, &self.name)?;
        // Retry for a while, because the master that holds the batch may be restarting.
        while all.found.is_empty() && !all.unreachable.is_empty() && Instant::now() < until {
            sleep(Duration::from_millis(200));
            all = jobs_of(&connection, &self.name)?;
        }
        let mut jobs = all.report_unreachable();
        if jobs.is_empty() {
            return Err(BatchSummary::not_found(&connection, &self.name).into());
        }
        if jobs.iter().any(|(_, job)| job.options.owner.is_some()) {
            print_owner_notes(&BatchSummary::fetch(&connection, Some(&self.name))?, &self.name);
        }
        jobs.retain(|(_, job)| wanted(job.view.status));
        Ok(jobs)
    }

    /// Prints the batch's progress, after waiting for it to finish if requested. Tolerates masters restarting or
    /// failing during the wait.
    fn follow(&self, wait: &BatchWaitArgs) -> CliResult {
        let connection = self.request.to.join()?;
        let started_at = Instant::now();
        let until = wait.deadline();
        let bar = ProgressBar::new_spinner();
        // The last job count seen. Any missing jobs are on an offline master, or have expired.
        let mut max_count = 0;
        let mut reported_failure = None;
        let mut explained = started_at;
        let mut reported_gaps = BatchCompleteness::default();
        let (lines, batch, gaps) = loop {
            let polled_at = Instant::now();
            let is_expired = until.is_some_and(|until| until <= polled_at);
            connection.refresh_masters();
            match views(&connection, Some(&self.name)) {
                Ok(Gathered { found: (lines, mut batches), unreachable }) => {
                    let batch = batches.pop();
                    let count = batch.as_ref().map_or(0, |batch| total(&batch.counts));
                    // The masters track missing jobs of a batch that they know, and jobs may have been removed on purpose.
                    if batch.is_some() {
                        max_count = count;
                    }
                    let gaps = BatchCompleteness::new(batch.as_ref(), &unreachable);
                    let may_be_unavailable = count < max_count || (count == 0 && started_at.elapsed() < OUTAGE_TIMEOUT);
                    let is_open = batch.as_ref().is_some_and(|batch| unfinished(&batch.counts) > 0);
                    if is_expired || !(is_open || gaps.may_arrive || (may_be_unavailable && !unreachable.is_empty())) {
                        let batch = Gathered { found: batch, unreachable }.report_unreachable();
                        break (lines, batch.ok_or_else(|| BatchSummary::not_found(&connection, &self.name))?, gaps);
                    }
                    bar.suspend(|| gaps.report_if_changed(&mut reported_gaps));
                    bar.set_message(batch.as_ref().map(|batch| progress(batch, true)).unwrap_or_default());
                    if batch.as_ref().is_none_or(|batch| batch.counts.running > 0 || batch.counts.queued == 0) {
                        explained = polled_at;
                    } else if explained.elapsed() >= LIVENESS_INTERVAL {
                        explained = polled_at;
                        let note = |job: JobRecord| stuck_job_note(&job.view, &job.codes, connection.masters());
                        if let Some(line) = newest(&connection, &self.name, JobStatus::Queued).find_map(note) {
                            bar.suspend(|| eprintln!("{line}"));
                        }
                    }
                    let failure =
                        batch.filter(|batch| batch.cause == Some(Cause::AwaitsRetry)).and_then(|batch| batch.held);
                    if failure != reported_failure
                        && let Some(why) = &failure
                    {
                        bar.suspend(|| eprintln!("batch {} {}", self.name, printable(why)));
                    }
                    reported_failure = failure;
                }
                Err(error) if !is_expired && error.retry() => bar.set_message(error.to_string()),
                Err(error) => return Err(error.into()),
            }
            // Poll less often over time, because counting a batch across several masters is expensive.
            let pause = (started_at.elapsed() / 20).clamp(Duration::from_millis(5), Duration::from_millis(500));
            sleep(pause.max(polled_at.elapsed().min(Duration::from_secs(2))));
        };
        bar.finish_and_clear();
        if wait.wait.is_some() {
            mutirao_client::engine::terminal::refresh_project();
        }
        let code = match &batch.counts {
            counts if wait.wait.is_none() || counts.ok == total(counts) => exit::OK,
            counts if unfinished(counts) > 0 => exit::UNFINISHED,
            _ => exit::FAILURE,
        };
        let style = self.request.style();
        let shown = CommandOutput::answer(Ok((lines, &batch)), style, |batch| describe(batch, style.terminal));
        let code = match wait.wait {
            Some(_) if code == exit::OK && batch.gaps.cut > 0 => exit::FAILURE,
            Some(_) => gaps.exit_code(code),
            None => code,
        };
        let missing = max_count - total(&batch.counts);
        let fault =
            (missing > 0).then(|| format!("{missing} jobs of the batch have expired, or are on an unavailable master"));
        let is_success = wait.wait.is_some() && code == exit::OK;
        let refusal = if is_success { self.check.refusal_of_batch(&connection, &self.name) } else { None };
        Ok(CommandOutput { code, ..shown }.with_errors(fault).with_errors(refusal).print())
    }
}

/// The newest job of the batch with this status at each master.
fn newest(connection: &Connection, name: &ServiceName, status: JobStatus) -> impl Iterator<Item = JobRecord> {
    let batch = Some(name.clone());
    let status = Some(status);
    let query = Box::new(RecordsQuery { batch, status, newest: Some(1), ..RecordsQuery::default() });
    let pages = connection
        .query_all(|connection| question::<RecordsAnswer>(connection, Body::Records(query.clone()), Duration::ZERO));
    pages.into_iter().filter_map(|(_, page)| page.ok()?.1.jobs.into_iter().next())
}

/// Fetches the progress of one batch or all batches, merged across masters. Also returns it as a raw response, as if a
/// single master held all the jobs.
pub(crate) fn views(connection: &Connection, name: Option<&ServiceName>) -> GatheredViews {
    let summary = BatchSummary::fetch(connection, name)?;
    if let Some(name) = name {
        print_owner_notes(&summary, name);
    }
    merged_views(summary)
}

/// Prints a note if other users have jobs in this batch. Prints it only once per batch.
fn print_owner_notes(summary: &BatchSummary, name: &ServiceName) {
    static REPORTED: Mutex<Vec<ServiceName>> = Mutex::new(Vec::new());
    let mut reported = REPORTED.lock().unwrap_or_else(PoisonError::into_inner);
    if !reported.contains(name) && summary.holders().next().is_some() {
        reported.push(name.clone());
        summary.note(name).iter().for_each(|note| eprintln!("{note}"));
    }
}

/// The progress of batches, with the lines that `--json` prints for it.
type GatheredViews = Result<Gathered<WithLines<Vec<BatchView>>>, AskError>;

fn merged_views(summary: BatchSummary) -> GatheredViews {
    let batches = summary.views()?;
    let lines = if let [only] = &summary.answers[..] { only.lines.clone() } else { pages(&batches) };
    Ok(Gathered { found: (lines, batches), unreachable: summary.unavailable })
}

/// Encodes batches as a master would answer with them.
fn pages(batches: &[BatchView]) -> Vec<String> {
    OutputStyle::pages(batches, false, |batches, more| Body::BatchesAnswer(Box::new(BatchesAnswer { batches, more })))
}

/// The counts of waiting, running, successful, failed and cancelled jobs.
pub(crate) fn grouped(counts: &JobCounts) -> [u64; 5] {
    let JobCounts { delayed, queued, running, ok, nok, cancelled, buried } = *counts;
    [delayed.saturating_add(queued), running, ok, nok.saturating_add(buried), cancelled]
}

fn remaining(batch: &BatchView) -> Option<String> {
    if unfinished(&batch.counts) > 0 && !batch.throttle.is_paused { batch.remaining.map(age_text) } else { None }
}

/// Formats a progress line such as `photos: 40 of 100 ended (56 waiting, 4 running, 40 OK), about 2 min left`.
fn progress(batch: &BatchView, is_terminal: bool) -> String {
    let ok = status_words::label("OK", is_terminal);
    let finished = if is_terminal { "finished" } else { "ended" };
    let groups = grouped(&batch.counts).into_iter().zip(["waiting", "running", ok, "failed", "cancelled"]);
    let groups: Vec<_> =
        groups.filter(|(count, _)| *count > 0).map(|(count, word)| format!("{count} {word}")).collect();
    let left = remaining(batch).map(|time| format!(", about {time} left")).unwrap_or_default();
    let total = total(&batch.counts);
    let throttle = if unfinished(&batch.counts) > 0 { batch.throttle.suffix() } else { String::new() };
    let traffic = batch.traffic.suffix();
    format!(
        "{}: {} of {total} {finished} ({}){left}{throttle}{traffic}",
        batch.name,
        total - unfinished(&batch.counts),
        groups.join(", ")
    )
}

/// Says that a batch is paused, or that its limit keeps jobs waiting.
fn throttle_note(batch: &BatchView) -> Option<String> {
    if batch.throttle.is_paused || batch.counts.queued > 0 {
        batch.throttle.describe(batch.name.as_str())
    } else {
        None
    }
}

/// Describes a batch's progress, why its jobs are held, and which jobs are missing, one item per line.
fn describe(batch: &BatchView, is_terminal: bool) -> String {
    let mut lines = vec![progress(batch, is_terminal)];
    lines.extend(throttle_note(batch));
    lines.extend(batch.held.as_ref().map(|why| format!("the batch {}", printable(why))));
    lines.extend(batch.gaps.describe(batch.name.as_str()).iter().map(|gap| format!("incomplete: {gap}")));
    lines.extend(batch.why_outdated());
    if batch.gaps.cut > 0 {
        let advice = format!("`{PROGRAM} batch results {} --output-dir DIR` names those jobs", batch.name);
        lines.push(format!(
            "incomplete: outputs of {} jobs were truncated or left on a worker; {advice}",
            batch.gaps.cut
        ));
    }
    lines.join("\n")
}

/// Explains a batch's state for `mutirao why`. Returns the raw response and the explanation, or `None` if there is no
/// such batch.
pub(super) fn explain(connection: &Connection, name: &ServiceName) -> Option<(String, String)> {
    let (lines, mut batches) = views(connection, Some(name)).ok()?.found;
    let mut text = describe(&batches.pop()?, OutputStyle::for_stdout(false).terminal);
    for status in [JobStatus::Queued, JobStatus::Nok, JobStatus::Buried, JobStatus::Cancelled] {
        if let Some(job) = newest(connection, name, status).next() {
            let reason = job.view.reason.as_deref().unwrap_or_default();
            let reason = printable(reason.trim_start_matches("waits: "));
            text += &format!("\njob {} {}: {reason}", job.view.job_id, status_words::phrase(status));
            if matches!(status, JobStatus::Nok | JobStatus::Buried) && runs_command(&job.view) {
                text += &format!("\n  command: {}", quote(&command_text(&job), 200));
                let view = Client::from_connection(connection.duplicate()).status(&job.view.job_id, Duration::ZERO);
                let result = view.ok().and_then(|view| view.result);
                text.extend(result.as_ref().and_then(last_stderr_line).map(|line| format!("\n  last error: {line}")));
                text.extend(result.iter().flat_map(gpu_remarks).map(|remark| format!("\n  {remark}")));
            }
        }
    }
    Some((lines.join("\n"), text))
}

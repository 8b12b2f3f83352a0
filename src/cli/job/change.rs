//! `mutirao job cancel`, `bury`, `requeue` and `retry`: cancel a job, dead-letter it, or requeue running, buried and
//! failed jobs.

use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_client::ask::{AskError, RequestChannel, ask, encode_line, job_line, refusal, unexpected};
use mutirao_client::batches::current_user;
use mutirao_client::engine::exchange::PipelinedRequests;
use mutirao_client::engine::pipeline::SubmitOutcome;
use mutirao_client::failover::ask_about;
use mutirao_client::gather::{Gathered, PlacedJobs, matching};
use mutirao_client::masters::OUTAGE_TIMEOUT;
use mutirao_client::question::each_page_of_jobs;
use mutirao_os::PROGRAM;
use mutirao_wire::{
    Address, Body, ErrorCode, JobAnswer, JobId, JobRecord, JobRef, JobStatus, JobTask, JobsQuery, Message,
    RecordsQuery, RequestId,
};
use serde_json::json;

use super::retry::RetryArgs;
use crate::cli::all_masters::{MasterScopeArgs, ReportUnreachable};
use crate::cli::names::{self, Access, Work};
use crate::cli::node_args::{RequestArgs, ToArgs};
use crate::cli::output::command_output::{CommandOutput, OutputStyle, status_line};
use crate::cli::submit::work::JobArgs;
use crate::cli::{batch, confirmation};

/// Options of `mutirao job cancel`, `bury` and `requeue`.
#[derive(Args, Debug)]
pub(crate) struct JobChangeArgs {
    #[command(flatten)]
    job: JobArgs,

    #[command(flatten)]
    request: RequestArgs,
}

/// The commands that change a job.
#[derive(Debug, Subcommand)]
pub(crate) enum ChangeCommand {
    /// Cancel jobs
    #[command(mut_arg("job_id", JobArgs::or_all))]
    Cancel {
        #[command(flatten)]
        jobs: JobChangeArgs,

        /// Cancel all your waiting and running jobs
        #[arg(long, conflicts_with_all = ["job_id", "key"])]
        all: bool,
    },
    /// Hold a waiting job until it is retried
    Bury(JobChangeArgs),
    /// Stop a running job and put it at the end of its queue; it resumes from its checkpoint, if it has one
    Requeue(JobChangeArgs),
    /// Retry a failed or buried job, optionally with new limits or inputs
    #[command(name = "retry", mut_arg("local", |arg| arg.help("With --all: only this master's jobs")))]
    #[command(mut_arg("job_id", JobArgs::or_all))]
    Kick {
        #[command(flatten)]
        jobs: JobArgs,

        /// Retry all buried jobs
        #[arg(long, conflicts_with_all = ["job_id", "key"], conflicts_with_all = RetryArgs::ids())]
        all: bool,

        #[command(flatten)]
        changes: RetryArgs,

        #[command(flatten)]
        scope: MasterScopeArgs,

        #[command(flatten)]
        request: RequestArgs,
    },
}

/// Changes the jobs and prints their statuses. A job that has already ended cannot be cancelled and stays unchanged.
pub(crate) fn run(command: ChangeCommand) -> CliResult {
    match command {
        ChangeCommand::Cancel { jobs, all: true } => cancel_own(&jobs.request),
        ChangeCommand::Cancel { jobs, .. } => jobs.for_each(|work| match work {
            Work::Job(job) => cancel(&jobs.request, &job),
            Work::Batch(name) => batch::cancel_if_own(name, &jobs.request),
        }),
        ChangeCommand::Bury(args) => args.for_each(|work| {
            let bury: JobChange = |to, job, style| send_change(to, Body::Bury, job, style);
            confirmed(&args.request, &work.job("pause")?, "Bury", bury)
        }),
        ChangeCommand::Requeue(args) => {
            args.for_each(|work| confirmed(&args.request, &work.job("pause")?, "Stop and requeue", requeue))
        }
        ChangeCommand::Kick { jobs, all: false, changes, request, .. } => {
            let jobs = jobs.resolve(&request.to, Access::Change)?;
            if jobs.len() > 1 {
                changes.check_for_several().map_err(CommandError::usage)?;
            }
            Ok(names::for_each(jobs, |work| changes.retry_one(&work.job("retry")?, &request)))
        }
        ChangeCommand::Kick { changes, request, scope, .. } => {
            let changed =
                if scope.local { retry_all_local(&mut request.to.open()) } else { retry_all(&request.to, &changes) };
            Ok(changed.into_output(RETRIED, request.style()).print())
        }
    }
}

impl JobChangeArgs {
    fn for_each(&self, change: impl FnMut(Work) -> CliResult) -> CliResult {
        Ok(names::for_each(self.job.resolve(&self.request.to, Access::Change)?, change))
    }
}

type JobChange = fn(&mut dyn RequestChannel, &JobRef, OutputStyle) -> CommandOutput;

/// Makes the `change`, unless the job is another user's and the user does not confirm the `action`.
fn confirmed(request: &RequestArgs, job: &JobRef, action: &str, change: JobChange) -> CliResult {
    let mut connection = request.to.open();
    confirmation::for_job(&mut connection, action, job)?;
    Ok(change(&mut connection, job, request.style()).print())
}

pub(crate) fn cancel(request: &RequestArgs, job: &JobRef) -> CliResult {
    confirmed(request, job, "Cancel", |to, job, style| send_change(to, Body::cancel, job, style))
}

/// Cancels the user's unfinished jobs at all masters.
fn cancel_own(request: &RequestArgs) -> CliResult {
    let mut connection = request.to.join()?;
    let Some(user) = current_user(&mut connection) else {
        let error = CommandError::from("--all cancels only your own jobs, but jobs have no user here");
        return Err(error
            .with_hint(format!("name the jobs or batches; `{PROGRAM} job ls` lists them"))
            .before_any_change());
    };
    let query = RecordsQuery { owner: Some(user), ..RecordsQuery::default() };
    let Gathered { found: mut jobs, unreachable } = matching(&connection, &query)?;
    jobs.retain(|(_, job)| !job.view.status.is_ended());
    Ok(cancel_many(request, jobs).with_errors(unreachable).print())
}

/// Cancels these jobs, which are given oldest first.
pub(crate) fn cancel_many(request: &RequestArgs, jobs: PlacedJobs) -> CommandOutput {
    // Cancel the newest jobs first. Otherwise each freed slot would start a job that is about to be cancelled.
    change_many(&request.to, ids(jobs.into_iter().rev()), Body::cancel).into_output("cancelled", request.style())
}

/// Sends a change to the master that holds the job, and formats the job's new status.
fn send_change(
    connection: &mut dyn RequestChannel,
    change: fn(JobRef) -> Body,
    job: &JobRef,
    style: OutputStyle,
) -> CommandOutput {
    let outcome = ask_about(connection, job, &change(job.clone())).and_then(|reply| reply.read(connection.address()));
    CommandOutput::answer(outcome.map(|(line, answer)| (vec![line], answer)), style, |it: JobAnswer| {
        if it.task == JobTask::Cancel && matches!(it.job.status, JobStatus::Ok | JobStatus::Nok) {
            eprintln!("note: job {} had already finished, so it was not cancelled", it.job.job_id);
        }
        status_line(&it, style.terminal)
    })
}

/// Requeues a running job at the master that holds it, and formats the job's new status.
fn requeue(connection: &mut dyn RequestChannel, job: &JobRef, style: OutputStyle) -> CommandOutput {
    let outcome = ask_about(connection, job, &Body::Requeue(job.clone())).and_then(|reply| match reply.message.body {
        Body::RequeueAnswer(job) => Ok((vec![reply.line], *job)),
        _ => Err(unexpected(connection.address(), &reply.line)),
    });
    CommandOutput::answer(outcome, style, |job| job_line(&job, style.terminal))
}

/// The wording for jobs that were retried.
pub(crate) const RETRIED: &str = "queued again";

/// The result of changing many jobs: the number changed, and any errors.
pub(crate) struct BulkChange {
    pub(crate) count: u64,
    pub(crate) errors: Vec<String>,
}

impl BulkChange {
    /// Calls `change` once per master, with that master's jobs and the counter to increment.
    pub(super) fn per_master<T>(
        mut jobs: Vec<(Address, T)>,
        change: impl Fn(&Address, Vec<T>, &mut u64) -> Result<(), String>,
    ) -> BulkChange {
        let mut changed = BulkChange { count: 0, errors: Vec::new() };
        while let Some(master) = jobs.first().map(|(master, _)| master.clone()) {
            let here = jobs.extract_if(.., |(at, _)| *at == master).map(|(_, job)| job).collect();
            if let Err(failure) = change(&master, here, &mut changed.count) {
                changed.errors.push(format!("{failure}; the other jobs at that master may be unchanged"));
            }
        }
        changed
    }

    /// Reports the number of changed jobs, with `done` as the verb.
    pub(crate) fn into_output(self, done: &str, style: OutputStyle) -> CommandOutput {
        style.text_or_json(format!("{} {done}", self.count), &json!({"CHANGED": self.count})).with_errors(self.errors)
    }
}

/// Retries the buried jobs of all masters. A replicated job is retried at only one of them.
fn retry_all(to: &ToArgs, changes: &RetryArgs) -> BulkChange {
    let buried = RecordsQuery { status: Some(JobStatus::Buried), ..RecordsQuery::default() };
    match to.join().and_then(|connection| matching(&connection, &buried)) {
        Ok(jobs) => changes.retry_many(to, jobs.report_unreachable()),
        Err(error) => BulkChange { count: 0, errors: vec![error.to_string()] },
    }
}

/// Retries one master's buried jobs. Jobs that were retried or cancelled in the meantime are skipped.
fn retry_all_local(connection: &mut dyn RequestChannel) -> BulkChange {
    let mut kicked = 0_u64;
    let buried = JobsQuery { status: Some(JobStatus::Buried), ..JobsQuery::default() };
    let outcome: Result<(), AskError> = each_page_of_jobs(connection, buried, |connection, _, page| {
        for job in page.jobs.iter().flatten() {
            match ask(connection, Body::Kick(JobRef::Id(job.job_id.clone())), Duration::ZERO) {
                Ok(_) => kicked += 1,
                Err(error) if error.is_code(&ErrorCode::NotFound) || error.is_code(&ErrorCode::WrongState) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    });
    BulkChange { count: kicked, errors: outcome.err().iter().map(ToString::to_string).collect() }
}

/// The ids of these jobs, each with its master.
pub(crate) fn ids(jobs: impl Iterator<Item = (Address, JobRecord)>) -> Vec<(Address, JobId)> {
    jobs.map(|(master, job)| (master, job.view.job_id)).collect()
}

/// Buries or cancels many jobs, each at its master. Jobs that have changed in the meantime are skipped.
pub(crate) fn change_many(to: &ToArgs, jobs: Vec<(Address, JobId)>, change: fn(JobRef) -> Body) -> BulkChange {
    BulkChange::per_master(jobs, |master, ids, count| {
        change_at(to, master, &Vec::from_iter(ids.into_iter().map(JobRef::Id).map(change)), count)
    })
}

/// Sends pipelined changes to one master. If the connection fails, only `CANCEL` is resent, because a duplicate `KICK`
/// could run a job again.
pub(super) fn change_at(to: &ToArgs, master: &Address, changes: &[Body], changed: &mut u64) -> Result<(), String> {
    let request =
        |job: usize| encode_line(&Message { id: RequestId::new(job.to_string()), body: changes[job].clone() });
    let find = |id: &RequestId| id.as_str().parse().ok().filter(|job| *job < changes.len());
    let mut exchange = PipelinedRequests::new(changes.len(), &to.open(), crate::cli::submit::progress::show);
    exchange.switch_to(master);
    let mut open = vec![true; changes.len()];
    let mut answered = Instant::now();
    let mut failure = None;
    let mut elsewhere = Vec::new();
    while !exchange.jobs.is_done() {
        let answers = exchange.poll(&request, &find).map_err(|error| error.to_string())?;
        for (job, answer, _) in answers {
            let is_cancel = matches!(changes[job], Body::Cancel(_));
            match answer {
                Body::Error(error) if is_cancel && error.retry => {
                    exchange.jobs.on_answer(job, SubmitOutcome::RetryLater(refusal(exchange.address(), &error)));
                    continue;
                }
                Body::Error(error) if error.code == ErrorCode::NotFound && exchange.address() != master => {
                    elsewhere.push(&changes[job]);
                }
                Body::Error(error) if matches!(error.code, ErrorCode::NotFound | ErrorCode::WrongState) => {}
                Body::Error(error) => failure = Some(refusal(exchange.address(), &error)),
                Body::JobAnswer(answer) if is_cancel && answer.job.status != JobStatus::Cancelled => {}
                _ => *changed += 1,
            }
            exchange.jobs.on_answer(job, SubmitOutcome::Accepted { known: false });
            open[job] = false;
            answered = Instant::now();
        }
        let Some(pause) = exchange.jobs.take_backoff() else { continue };
        match open.iter().position(|is_open| *is_open).map(|job| &changes[job]) {
            Some(Body::Cancel(cancel)) if answered.elapsed() < OUTAGE_TIMEOUT => {
                sleep(pause);
                exchange.client.find_job(&cancel.job);
            }
            _ => return Err(exchange.jobs.last_error),
        }
    }
    // Cancel the jobs that this master does not hold one by one, looking up each job's master. After a master is lost,
    // the replicas of its jobs may be spread over several others.
    let mut connection = exchange.client.duplicate();
    for change in elsewhere {
        let Body::Cancel(cancel) = change else { continue };
        let reply = ask_about(&mut connection, &cancel.job, change).map_err(|error| error.to_string())?;
        *changed +=
            u64::from(matches!(reply.message.body, Body::JobAnswer(it) if it.job.status == JobStatus::Cancelled));
    }
    failure.map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use mutirao_testing::scripted::{ScriptStep, ScriptedNode};
    use mutirao_wire::{ErrorAnswer, JobAnswer, JobId, JobStatus};

    use super::*;
    use crate::cli::exit;
    use crate::cli::job::ls::tests::answer;
    use crate::cli::output::command_output::tests::job;

    const PLAIN: OutputStyle = OutputStyle { json: false, terminal: false, colour: false };

    #[test]
    fn the_current_status_is_shown_and_an_unexpected_answer_is_an_error() {
        let answer = JobAnswer {
            task: JobTask::Cancel,
            duplicate: false,
            job: job(JobStatus::Cancelled),
            codes: Default::default(),
        };
        let mut script = ScriptedNode::new(
            "a:1",
            [ScriptStep::Answer(Body::JobAnswer(Box::new(answer))), ScriptStep::Answer(Body::NoTask)],
        );
        let job = JobRef::Id(JobId::new("a-1-1").unwrap());
        let shown = send_change(&mut script, Body::cancel, &job, PLAIN);
        assert_eq!(shown, CommandOutput::line("a-1-1 CANCELLED", exit::OK));
        let shown = send_change(&mut script, Body::cancel, &job, PLAIN);
        assert!(shown.code == exit::FAILURE && shown.err.contains("does not answer like a node"), "{shown:?}");
    }

    fn page(ids: &[&str], more: bool) -> ScriptStep {
        ScriptStep::Answer(Body::JobsAnswer(Box::new(answer(ids, JobStatus::Buried, more))))
    }

    fn done() -> ScriptStep {
        let answer =
            JobAnswer { task: JobTask::Kick, duplicate: false, job: job(JobStatus::Queued), codes: Default::default() };
        ScriptStep::Answer(Body::JobAnswer(Box::new(answer)))
    }

    fn refused(code: ErrorCode) -> ScriptStep {
        ScriptStep::Answer(Body::Error(Box::new(ErrorAnswer::new("KICK", code, "no"))))
    }

    #[test]
    fn all_pages_of_buried_jobs_are_retried_except_jobs_no_longer_buried() {
        let acts = [
            page(&["a-1-1", "a-1-2"], true),
            done(),
            refused(ErrorCode::WrongState),
            page(&["a-1-3", "a-1-4"], false),
            refused(ErrorCode::NotFound),
            done(),
        ];
        let mut script = ScriptedNode::new("a:1", acts);
        assert_eq!(
            retry_all_local(&mut script).into_output(RETRIED, PLAIN),
            CommandOutput::line("2 queued again", exit::OK)
        );
        let sent = script.requests();
        assert!(matches!(&sent[0], Body::Jobs(query) if query.status == Some(JobStatus::Buried)));
        assert_eq!(sent.iter().filter(|body| matches!(body, Body::Kick(_))).count(), 4);
    }

    #[test]
    fn jobs_retried_before_an_error_are_reported() {
        let mut script =
            ScriptedNode::new("a:1", [page(&["a-1-1", "a-1-2"], false), done(), refused(ErrorCode::StoreFailed)]);
        let shown = retry_all_local(&mut script).into_output(RETRIED, PLAIN);
        assert_eq!((shown.out.as_str(), shown.code), ("1 queued again\n", exit::FAILURE));
        assert!(shown.err.contains("STORE_FAILED"), "{}", shown.err);
    }
}

//! `mutirao member drain`, `member resume` and `loan end`: commands that control one worker or master.

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use mutirao_cli_support::CliResult;
use mutirao_client::ask::AskError;
use mutirao_client::connection::Connection;
use mutirao_client::question::{WithLines, list_workers, question};
use mutirao_wire::text::printable;
use mutirao_wire::{
    Address, Body, Control, ControlAction, ControlAnswer, FailingAnswer, FailingQuery, LoanState, ServerId,
};

use crate::cli::all_masters::{MasterScopeArgs, ReportUnreachable, gather};
use crate::cli::node_args::{AddressList, RequestArgs, ToArgs};
use crate::cli::output::command_output::{CommandOutput, OutputStyle};
use crate::cli::submit::work::WaitLimit;
use crate::cli::{exit, loan};

/// How long `--wait` tolerates an unreachable master, which may be restarting.
const MASTER_TIMEOUT: Duration = Duration::from_secs(60);

/// The minimum interval between progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Args, Debug)]
pub(crate) struct ControlArgs {
    /// Name or id, as printed by `member ls`
    #[arg(value_parser = |text: &str| ServerId::new(text).ok_or("expected the name or id of a worker or master"))]
    worker: ServerId,

    #[command(flatten)]
    request: RequestArgs,

    #[command(flatten)]
    scope: MasterScopeArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ControlCommand {
    /// Let a worker or master finish its jobs, and give it no new ones
    #[command(after_long_help = EXAMPLES, mut_arg("worker", |arg| arg.value_name("WORKER|MASTER")))]
    Drain {
        #[command(flatten)]
        args: ControlArgs,

        /// Wait until the machine can be switched off; with a value, at most this long
        #[arg(long, value_name = "SECONDS", num_args = 0..=1, require_equals = true,
              default_missing_value = WaitLimit::FOR_EVER)]
        wait: Option<WaitLimit>,
    },
    /// Let a drained member or a quarantined worker accept jobs again
    #[command(mut_arg("worker", |arg| arg.value_name("WORKER|MASTER")))]
    Resume(ControlArgs),
    /// `loan end`.
    #[command(skip)]
    Release(ControlArgs),
}

const EXAMPLES: &str = "\
Examples:
  node member drain w1 --wait
  node member drain ana --wait=10m --to 10.0.0.2:9101
  node member resume w1

A drained master also hands over its workers and its leadership. A drain lasts
until `node member resume`, even across restarts. If --wait times out, the exit
code is 6 and the drain continues.";

/// Sends the control request, and prints its outcome.
pub(crate) fn run(command: ControlCommand) -> CliResult {
    let (action, ControlArgs { mut worker, request, scope }, wait) = match command {
        ControlCommand::Drain { args, wait } => (ControlAction::Drain, args, wait),
        ControlCommand::Resume(args) => (ControlAction::Resume, args, None),
        ControlCommand::Release(args) => (ControlAction::Release, args, None),
    };
    let mut to = request.to;
    let located = if scope.local { None } else { locate(&to, action, &worker)? };
    let retried = (action == ControlAction::Resume && !scope.local).then(|| resume_failing(&to, &worker)).flatten();
    if let Some((master, id)) = located {
        to = ToArgs::new(AddressList(vec![master]), to.timeout);
        worker = id;
    }
    let mut outcome = send_control(&mut to.open(), action, &worker).or_else(|error| retried.ok_or(error));
    if let Some(WaitLimit(limit)) = wait {
        outcome = outcome.and_then(|(_, answer)| wait_until_drained(&to, answer, limit));
    }
    let timed_out = wait.is_some() && outcome.as_ref().is_ok_and(|(_, answer)| !answer.safe);
    let shown =
        CommandOutput::answer(outcome, OutputStyle::for_stdout(request.json), |answer| printable(&answer.detail));
    Ok(CommandOutput { code: if timed_out { exit::UNFINISHED } else { shown.code }, ..shown }.print())
}

/// Resumes a worker on every master that lists it as failing, because each master tracks failures separately. Returns
/// the answer of one of those masters.
fn resume_failing(to: &ToArgs, word: &ServerId) -> Option<WithLines<ControlAnswer>> {
    let resume = |connection: &mut Connection| {
        let query = Body::Failing(Box::new(FailingQuery { failing: true }));
        let (_, failing) = question::<FailingAnswer>(connection, query, Duration::ZERO)?;
        let named = failing.workers.iter().find(|it| it.matches_name(word.as_str()));
        named.map(|it| send_control(connection, ControlAction::Resume, &it.worker)).transpose()
    };
    gather(&to.join().ok()?, resume).ok()?.found.into_iter().find_map(|part| part.answer)
}

/// Resolves `word`, a name or id, to a worker and the master responsible for it. Returns `None` if no reachable master
/// has such a worker. The node that gets the request then resolves `word` itself, since it may name a master, or a
/// drained worker that has disconnected.
fn locate(to: &ToArgs, action: ControlAction, word: &ServerId) -> CliResult<Option<(Address, ServerId)>> {
    let names = |id: &ServerId| [id.as_str(), id.tag()].contains(&word.as_str());
    let is_release = action == ControlAction::Release;
    let matching = |connection: &mut Connection| {
        let workers =
            list_workers(connection)?.1.into_iter().filter(|it| names(&it.worker) || it.name == word.as_str());
        let open = loan::fetch_all(connection)?.1.loans.into_iter().filter(|it| it.status != LoanState::Ended);
        let lent =
            open.filter(|it| (it.out && names(&it.worker)) || (is_release && it.loan_id.as_str() == word.as_str()));
        Ok(workers.map(|it| it.worker).chain(lent.map(|it| it.worker)).collect::<BTreeSet<_>>())
    };
    // The token may permit the change but not listing workers. In that case, let the target master resolve the name.
    let Ok(all) = gather(&to.join()?, matching) else { return Ok(None) };
    let mut parts = all.report_unreachable();
    // Worker names are only unique per master, so prefer a match on the target master.
    if parts[0].address == to.to && !parts[0].answer.is_empty() {
        parts.truncate(1);
    }
    let found: Vec<_> = parts.iter().flat_map(|part| part.answer.iter().map(move |id| (part, id))).collect();
    let Some((part, id)) = found.first() else { return Ok(None) };
    match found.iter().find(|(_, other)| other != id) {
        None => Ok(Some((part.address.clone(), (*id).clone()))),
        Some((_, other)) => {
            Err(format!("several workers are called `{word}`; expected an id, such as {id} or {other}").into())
        }
    }
}

fn send_control(
    master: &mut Connection,
    action: ControlAction,
    node: &ServerId,
) -> Result<WithLines<ControlAnswer>, AskError> {
    question(master, Body::Control(Box::new(Control { action, worker: node.clone() })), Duration::ZERO)
}

/// Polls until the drained node can be switched off or the time limit expires, and reports on standard error what it is
/// waiting for.
fn wait_until_drained(
    to: &ToArgs,
    drained: ControlAnswer,
    limit: Option<Duration>,
) -> Result<WithLines<ControlAnswer>, AskError> {
    eprintln!("{}", printable(&drained.detail));
    let mut master = to.open();
    if let Some(address) = drained.address {
        master = mutirao_cli_support::credentials::connection(&address, to.timeout.0);
        // Send the request directly to the drained master too, because it may not have heard of the drain yet.
        send_control(&mut master, ControlAction::Drain, &drained.worker)?;
    }
    let started_at = Instant::now();
    let mut answered = started_at;
    let mut last_report = None::<(String, Instant)>;
    loop {
        let is_expired = limit.is_some_and(|limit| started_at.elapsed() >= limit);
        let state = match send_control(&mut master, ControlAction::Check, &drained.worker) {
            Ok(last) if last.1.safe || is_expired => return Ok(last),
            Ok((_, answer)) => {
                answered = Instant::now();
                printable(&answer.detail)
            }
            Err(error) if error.is_retryable_read() && !is_expired && answered.elapsed() < MASTER_TIMEOUT => {
                error.to_string()
            }
            Err(error) => return Err(error),
        };
        if last_report.as_ref().is_none_or(|(last, at)| *last != state && at.elapsed() >= PROGRESS_INTERVAL) {
            eprintln!("{state}");
            last_report = Some((state, Instant::now()));
        }
        sleep((started_at.elapsed() / 20).clamp(Duration::from_millis(5), Duration::from_millis(250)));
    }
}

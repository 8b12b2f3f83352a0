//! `node drain`, `resume` and `release`: decide about one worker or master.

use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use mutirao_api::ask::AskError;
use mutirao_api::connection::Connection;
use mutirao_api::question::{Told, question};
use mutirao_wire::text::printable;
use mutirao_wire::{Body, Control, ControlAction, ControlAnswer, ServerId};

use crate::cli::exit;
use crate::cli::job::work::WaitLimit;
use crate::cli::node_args::{RequestArgs, ToArgs};
use crate::cli::output::command_output::{CommandOutput, Form};

/// How long the master may be unreachable while `--wait` waits. It may be restarting.
const AWAY: Duration = Duration::from_secs(60);

/// The shortest time between two lines about the progress.
const TELL_EVERY: Duration = Duration::from_secs(1);

#[derive(Args, Debug)]
pub(crate) struct ControlArgs {
    /// Name or id of the worker, as printed by `node workers`; drain and resume also take a master of `node nodes`
    #[arg(value_parser = |text: &str| ServerId::new(text).ok_or("expected the name or id of a worker or master"))]
    worker: ServerId,

    #[command(flatten)]
    request: RequestArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ControlCommand {
    /// Take a worker or a master out for maintenance: it finishes its jobs, and gets no more
    #[command(after_long_help = EXAMPLES, mut_arg("worker", |arg| arg.value_name("WORKER|MASTER")))]
    Drain {
        #[command(flatten)]
        args: ControlArgs,

        /// Wait until its machine can be switched off, or for this long
        #[arg(long, value_name = "SECONDS", num_args = 0..=1, require_equals = true,
              default_missing_value = WaitLimit::FOR_EVER)]
        wait: Option<WaitLimit>,
    },
    /// Put a drained worker or master back into service
    #[command(mut_arg("worker", |arg| arg.value_name("WORKER|MASTER")))]
    Resume(ControlArgs),
    /// End the loan of a worker, so that it goes home
    Release(ControlArgs),
}

const EXAMPLES: &str = "\
Examples:
  node drain w1 --wait
  node drain ana --wait=10m --to 10.0.0.2:9101
  node resume w1

A drained master also hands over its workers and its leadership. A drain lasts
until `node resume`, even across restarts. If the time of --wait is over first,
the exit code is 6 and the drain goes on.";

/// Sends the request, and prints what happens now.
pub(crate) fn run(command: ControlCommand) -> u8 {
    let (action, ControlArgs { worker, request }, wait) = match command {
        ControlCommand::Drain { args, wait } => (ControlAction::Drain, args, wait),
        ControlCommand::Resume(args) => (ControlAction::Resume, args, None),
        ControlCommand::Release(args) => (ControlAction::Release, args, None),
    };
    let mut outcome = ask(&mut request.to.open(), action, &worker);
    if let Some(WaitLimit(limit)) = wait {
        outcome = outcome.and_then(|(_, answer)| await_safety(&request.to, answer, limit));
    }
    let is_late = wait.is_some() && outcome.as_ref().is_ok_and(|(_, answer)| !answer.safe);
    let shown = CommandOutput::answer(outcome, Form::here(request.json), |answer| printable(&answer.detail));
    CommandOutput { code: if is_late { exit::UNFINISHED } else { shown.code }, ..shown }.print()
}

fn ask(master: &mut Connection, action: ControlAction, node: &ServerId) -> Result<Told<ControlAnswer>, AskError> {
    question(master, Body::Control(Box::new(Control { action, worker: node.clone() })), Duration::ZERO)
}

/// Asks until the drained node can be switched off or the time is over, and tells on standard error what it waits for.
fn await_safety(to: &ToArgs, drained: ControlAnswer, limit: Option<Duration>) -> Result<Told<ControlAnswer>, AskError> {
    eprintln!("{}", printable(&drained.detail));
    let mut master = to.open();
    if let Some(address) = drained.address {
        master = mutirao_command::credentials::connection(&address, to.patience.0);
        // That master may not have heard of its drain yet.
        ask(&mut master, ControlAction::Drain, &drained.worker)?;
    }
    let began = Instant::now();
    let (mut answered, mut told) = (began, None::<(String, Instant)>);
    loop {
        let is_over = limit.is_some_and(|limit| began.elapsed() >= limit);
        let state = match ask(&mut master, ControlAction::Check, &drained.worker) {
            Ok(last) if last.1.safe || is_over => return Ok(last),
            Ok((_, answer)) => {
                answered = Instant::now();
                printable(&answer.detail)
            }
            Err(error) if error.retry() && !is_over && answered.elapsed() < AWAY => error.to_string(),
            Err(error) => return Err(error),
        };
        if told.as_ref().is_none_or(|(last, at)| *last != state && at.elapsed() >= TELL_EVERY) {
            eprintln!("{state}");
            told = Some((state, Instant::now()));
        }
        sleep((began.elapsed() / 20).clamp(Duration::from_millis(5), Duration::from_millis(250)));
    }
}

//! `node top`: the dashboard in a terminal. Only other threads wait for the node, so keys work while it is frozen.
//!
//! `rows` turns the state of the cluster into lines of text. `view` handles keys and draws.

mod rows;
#[cfg(test)]
mod tests;
mod view;

use std::error::Error;
use std::thread::sleep;
use std::time::{Duration, Instant};
use std::{env, thread};

use clap::Args;
use crossbeam_channel::{Receiver, bounded, never, select};
use mutirao_cli_support::interrupts::interrupts;
use mutirao_client::ask::AskError;
use mutirao_client::connection::Connection;
use ratatui::DefaultTerminal;
use ratatui::crossterm::event;
use serde_json::Value;
use view::{Action, View};

use crate::cli::exit;
use crate::cli::node_args::{NodeArgs, ToArgs};
use crate::cli::output::command_output::{CommandOutput, Form};

const STATE: &str = "/cluster/state";
const EVERY: Duration = Duration::from_secs(1);

#[derive(Args, Debug)]
pub(crate) struct TopArgs {
    #[command(flatten)]
    node: NodeArgs,

    /// Print the state of the cluster once, as one line of JSON
    #[arg(long)]
    json: bool,
}

/// Shows the cluster until the user quits. Without a terminal, prints it once.
pub(crate) fn run(args: &TopArgs) -> u8 {
    let to = &args.node.to();
    if args.json {
        return open(to).get(STATE).map_or_else(CommandOutput::error, |state: Value| state.to_string().into()).print();
    }
    let form = Form::here(false);
    let locale = ["LC_ALL", "LC_CTYPE", "LANG"].iter().find_map(|key| env::var(key).ok().filter(|it| !it.is_empty()));
    let unicode = locale.map_or(cfg!(windows), |name| name.to_lowercase().contains("utf"));
    let mut view = View::new(to.to.to_string(), form.colour, unicode);
    if !form.terminal || env::var("TERM").is_ok_and(|name| name == "dumb") {
        return open(to).get(STATE).map_or_else(CommandOutput::error, |state| view.text(state).into()).print();
    }
    let outcome = interrupts(true).map_err(Box::from).and_then(|signals| {
        // This also installs a panic hook that restores the terminal.
        let mut terminal = ratatui::try_init()?;
        let outcome = watch(&mut terminal, &mut view, to, &signals);
        if ratatui::try_restore().and_then(|()| terminal.show_cursor()).is_err() {
            // The terminal is gone. Its destructor would panic while it reports that.
            std::mem::forget(terminal);
            return Ok(());
        }
        outcome
    });
    outcome.map_or_else(|error| exit::error(exit::FAILURE, error), |()| exit::OK)
}

/// A connection that prints nothing while it waits.
fn open(to: &ToArgs) -> Connection {
    to.open().another()
}

/// Calls `next` again and again on a thread, until the receiver is dropped.
fn repeat<T: Send + 'static>(pause: Duration, mut next: impl FnMut() -> T + Send + 'static) -> Receiver<T> {
    let (sender, receiver) = bounded(0);
    thread::spawn(move || {
        while sender.send(next()).is_ok() {
            sleep(pause);
        }
    });
    receiver
}

fn watch(
    terminal: &mut DefaultTerminal,
    view: &mut View,
    to: &ToArgs,
    signals: &Receiver<()>,
) -> Result<(), Box<dyn Error>> {
    let mut node = open(to);
    let first = to.clone();
    let states = repeat(EVERY, move || {
        let state = node.get(STATE);
        if state.is_err() {
            // Begin at the first node again: a worker may have another master by now.
            node = open(&first);
        }
        state
    });
    let events = repeat(Duration::ZERO, event::read);
    let mut reasons = never();
    loop {
        terminal.draw(|frame| view.draw(frame, Instant::now()))?;
        select! {
            recv(signals) -> _ => return Ok(()),
            recv(states) -> state => match state? {
                Ok(state) => view.update(state, Instant::now()),
                Err(error) if view.heard.is_none() => return Err(error.into()),
                Err(error) => view.failure = Some(error.to_string()),
            },
            recv(reasons) -> text => view.answer = text?,
            recv(events) -> event => match event??.as_key_press_event().and_then(|key| view.press(key)) {
                Some(Action::Quit) => return Ok(()),
                Some(Action::Ask(targets)) => {
                    let mut node = open(to);
                    reasons = repeat(EVERY, move || explain(&mut node, &targets).unwrap_or_else(|it| vec![it.to_string()]));
                }
                Some(Action::StopAsking) => reasons = never(),
                None => {}
            },
            default(EVERY) => {}
        }
    }
}

/// The reasons in the answers to WHY and JOBS at these targets.
fn explain(node: &mut Connection, targets: &[String]) -> Result<Vec<String>, AskError> {
    let mut lines = Vec::new();
    for target in targets {
        let answer: Value = node.get(target)?;
        lines.extend(answer["WHY"].as_str().map(str::to_owned));
        for job in answer["JOBS"].as_array().into_iter().flatten().take(5) {
            lines.push(["JOB_ID", "STATUS", "REASON"].map(|key| job[key].as_str().unwrap_or_default()).join("  "));
        }
    }
    Ok(lines)
}

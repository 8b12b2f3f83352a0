//! `mutirao top`: a terminal dashboard. Requests run on background threads, so the interface stays responsive if the
//! node hangs.
//!
//! `rows` turns the state of the cluster into lines of text. `view` handles keys and draws.

mod rows;
#[cfg(test)]
mod tests;
mod view;

use std::thread::sleep;
use std::time::{Duration, Instant};
use std::{env, thread};

use clap::Args;
use crossbeam_channel::{Receiver, bounded, never, select};
use mutirao_cli_support::CliResult;
use mutirao_cli_support::interrupts::interrupts;
use mutirao_client::ask::AskError;
use mutirao_client::connection::Connection;
use mutirao_wire::status_words;
use ratatui::DefaultTerminal;
use ratatui::crossterm::event;
use serde_json::Value;
use view::{KeyAction, TopView};

use crate::cli::exit;
use crate::cli::node_args::{NodeArgs, ToArgs};
use crate::cli::output::command_output::{CommandOutput, OutputStyle};

const STATE: &str = "/cluster/state";
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Args, Debug)]
pub(crate) struct TopArgs {
    #[command(flatten)]
    node: NodeArgs,

    /// Print the state of the cluster once, as one line of JSON
    #[arg(long)]
    json: bool,
}

/// Shows the cluster until the user quits. Without a terminal, prints it once.
pub(crate) fn run(args: &TopArgs) -> CliResult {
    let to = &args.node.to();
    if args.json {
        return Ok(CommandOutput::from(open(to).get::<Value>(STATE)?.to_string()).print());
    }
    let style = OutputStyle::for_stdout(false);
    let locale = ["LC_ALL", "LC_CTYPE", "LANG"].iter().find_map(|key| env::var(key).ok().filter(|it| !it.is_empty()));
    let unicode = locale.map_or(cfg!(windows), |name| name.to_lowercase().contains("utf"));
    let mut view = TopView::new(to.to.to_string(), style.colour, unicode);
    if !style.terminal || env::var("TERM").is_ok_and(|name| name == "dumb") {
        return Ok(CommandOutput::from(view.text(open(to).get(STATE)?)).print());
    }
    let signals = interrupts(true)?;
    // This also installs a panic hook that restores the terminal.
    let mut terminal = ratatui::try_init()?;
    let outcome = watch(&mut terminal, &mut view, to, &signals);
    if ratatui::try_restore().and_then(|()| terminal.show_cursor()).is_err() {
        // The terminal is gone. Skip the destructor, which would panic trying to report that.
        std::mem::forget(terminal);
        return Ok(exit::OK);
    }
    outcome?;
    Ok(exit::OK)
}

/// A connection that prints nothing while it waits.
fn open(to: &ToArgs) -> Connection {
    to.open().duplicate()
}

/// Calls `next` repeatedly on a background thread, until the returned receiver is dropped.
fn repeat<T: Send + 'static>(interval: Duration, mut next: impl FnMut() -> T + Send + 'static) -> Receiver<T> {
    let (sender, receiver) = bounded(0);
    thread::spawn(move || {
        while sender.send(next()).is_ok() {
            sleep(interval);
        }
    });
    receiver
}

fn watch(terminal: &mut DefaultTerminal, view: &mut TopView, to: &ToArgs, signals: &Receiver<()>) -> CliResult<()> {
    let mut node = open(to);
    let first = to.clone();
    let states = repeat(REFRESH_INTERVAL, move || {
        let state = node.get(STATE);
        if state.is_err() {
            // Reconnect to the original node, because if it is a worker, it may have a different master by now.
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
                Err(error) if view.last_update.is_none() => return Err(error.into()),
                Err(error) => view.failure = Some(error.to_string()),
            },
            recv(reasons) -> text => view.answer = text?,
            recv(events) -> event => match event??.as_key_press_event().and_then(|key| view.press(key)) {
                Some(KeyAction::Quit) => return Ok(()),
                Some(KeyAction::Ask(targets)) => {
                    let mut node = open(to);
                    reasons = repeat(REFRESH_INTERVAL, move || explain(&mut node, &targets).unwrap_or_else(|it| vec![it.to_string()]));
                }
                Some(KeyAction::StopAsking) => reasons = never(),
                None => {}
            },
            default(REFRESH_INTERVAL) => {}
        }
    }
}

/// Fetches these URLs, and returns lines of explanation from the `WHY` and `JOBS` fields of the responses.
fn explain(node: &mut Connection, targets: &[String]) -> Result<Vec<String>, AskError> {
    let mut lines = Vec::new();
    for target in targets {
        let answer: Value = node.get(target)?;
        lines.extend(answer["WHY"].as_str().map(str::to_owned));
        for job in answer["JOBS"].as_array().into_iter().flatten().take(5) {
            let [id, status, reason] = ["JOB_ID", "STATUS", "REASON"].map(|key| job[key].as_str().unwrap_or_default());
            lines.push([id, status_words::label(status, true), reason].join("  "));
        }
    }
    Ok(lines)
}

//! Puts one question to all masters of the cluster, for the commands that list or search what each master keeps for
//! itself.
//!
//! The masters are asked at the same time. The one that the user has named comes first, and those that do not answer
//! are named on standard error. A question fails only if no master answers it.

use std::time::Duration;

use clap::Args;
use mutirao_client::ask::AskError;
use mutirao_client::connection::Connection;
use mutirao_client::question::{Told, question};
use mutirao_sorted::Order;
use mutirao_wire::text::one_line;
use mutirao_wire::{Address, Body, ErrorCode, HelloAnswer};
use serde_json::json;

use super::node_args::ToArgs;
use super::output::command_output::{CommandOutput, Form};

/// Which masters a command looks at.
#[derive(Args, Clone, Copy, Debug, Default)]
pub(super) struct Scope {
    /// Query only this master, not the whole cluster
    #[arg(long)]
    pub(super) local: bool,

    /// Keep the words and the exit codes of the old spelling
    #[arg(long, hide = true)]
    pub(super) as_before: bool,
}

/// What the masters have said, and why the others could not be asked.
pub(super) struct Gathered<T> {
    pub(super) found: T,
    pub(super) away: Vec<AskError>,
}

impl<T> Gathered<T> {
    /// Tells the user which masters are left out.
    pub(super) fn noted(self) -> T {
        for error in &self.away {
            eprintln!("note: what only this master has is left out: {error}");
        }
        self.found
    }
}

/// The answer of one master.
pub(super) struct Part<T> {
    pub(super) address: Address,
    /// Empty with `--local`.
    pub(super) name: String,
    pub(super) answer: T,
}

impl<T> Part<T> {
    /// Adds the key `MASTER` to a line of JSON from this master, unless no other one was to be asked.
    pub(super) fn signed(&self, line: &str) -> String {
        match line.trim_end().strip_suffix('}').filter(|_| !self.name.is_empty()) {
            Some(fields) => format!("{fields},\"MASTER\":{}}}", json!(self.name)),
            None => line.to_owned(),
        }
    }
}

/// Asks all masters that this connection has learnt of.
pub(super) fn gather<T: Send>(
    talk: &Connection,
    ask: impl Fn(&mut Connection) -> Result<T, AskError> + Sync,
) -> Result<Gathered<Vec<Part<T>>>, AskError> {
    let introduced = |other: &mut Connection| {
        let (_, hello) = question::<HelloAnswer>(other, Body::Hello, Duration::ZERO)?;
        other.patience = talk.patience;
        Ok((hello.presence, ask(other)?))
    };
    let mut all = Gathered { found: Vec::new(), away: Vec::new() };
    let mut ids = Vec::new();
    for (address, outcome) in talk.survey(introduced) {
        match outcome {
            // The user may have named a master by another address than the others know.
            Ok((master, _)) if ids.contains(&master.server_id) => {}
            Ok((master, answer)) => {
                ids.push(master.server_id);
                all.found.push(Part { address, name: master.name, answer });
            }
            Err(error) => all.away.push(error),
        }
    }
    if all.found.is_empty() {
        all.away.order_by_key(|error| (error.is_code(&ErrorCode::NotAMaster), !error.retry()));
        return Err(all.away.remove(0));
    }
    // A worker that was named has only shown the way to the masters.
    all.away.retain(|error| !error.is_code(&ErrorCode::NotAMaster));
    Ok(all)
}

impl Scope {
    /// Asks the masters of this scope.
    pub(super) fn gather<T: Send>(
        self,
        to: &ToArgs,
        ask: impl Fn(&mut Connection) -> Result<T, AskError> + Sync,
    ) -> Result<Gathered<Vec<Part<T>>>, AskError> {
        if !self.local {
            return gather(&to.join()?, ask);
        }
        let mut talk = to.open();
        let answer = ask(&mut talk)?;
        let part = Part { address: talk.address().clone(), name: String::new(), answer };
        Ok(Gathered { found: vec![part], away: Vec::new() })
    }

    /// Shows what each master says. If there are several, each text stands under the name of its master.
    pub(super) fn sections(
        self,
        to: &ToArgs,
        form: Form,
        ask: impl Fn(&mut Connection) -> Result<Told<String>, AskError> + Sync,
    ) -> CommandOutput {
        let section =
            |part: &Part<Told<String>>| format!("{}  {}\n{}", one_line(&part.name), part.address, part.answer.1);
        let parts = self.gather(to, ask).map(Gathered::noted).map(|parts| (lines(&parts), parts));
        CommandOutput::answer(parts, form, |parts| match &parts[..] {
            [only] => only.answer.1.clone(),
            several => several.iter().map(section).collect::<Vec<_>>().join("\n\n"),
        })
    }
}

/// The lines of all masters, for `--json`.
pub(super) fn lines<T>(parts: &[Part<Told<T>>]) -> Vec<String> {
    parts.iter().flat_map(|part| part.answer.0.iter().map(|line| part.signed(line))).collect()
}

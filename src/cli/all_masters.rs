//! Sends one query to all masters of the cluster, for commands that list or search per-master data.
//!
//! The masters are queried concurrently. The one that the user named is listed first, and those that do not answer are
//! reported on standard error. A query only fails if no master answers.

use std::time::Duration;

use clap::Args;
use mutirao_client::ask::AskError;
use mutirao_client::connection::Connection;
use mutirao_client::question::{WithLines, question};
use mutirao_sorted::SliceOrder;
use mutirao_wire::text::one_line;
use mutirao_wire::{Address, Body, ErrorCode, HelloAnswer};
use serde_json::json;

use super::node_args::ToArgs;
use super::output::command_output::{CommandOutput, OutputStyle};

/// Which masters a command looks at.
#[derive(Args, Clone, Copy, Debug, Default)]
pub(super) struct MasterScopeArgs {
    /// Query only this master, not the whole cluster
    #[arg(long)]
    pub(super) local: bool,

    /// Keep the words and the exit codes of the old spelling
    #[arg(long, hide = true)]
    pub(super) as_before: bool,
}

/// The masters' answers, and the errors from those that could not be queried.
pub(super) struct Gathered<T> {
    pub(super) found: T,
    pub(super) unreachable: Vec<AskError>,
}

impl<T> Gathered<T> {
    /// Prints a note for each master that could not be queried, and returns the results.
    pub(super) fn report_unreachable(self) -> T {
        for error in &self.unreachable {
            eprintln!("note: skipped a master, so the results may be incomplete: {error}");
        }
        self.found
    }
}

/// The answer of one master.
pub(super) struct MasterAnswer<T> {
    pub(super) address: Address,
    /// The master's name. Empty with `--local`.
    pub(super) name: String,
    pub(super) answer: T,
}

impl<T> MasterAnswer<T> {
    /// Adds the key `MASTER` to a JSON line from this master, except with `--local`.
    pub(super) fn with_master_key(&self, line: &str) -> String {
        match line.trim_end().strip_suffix('}').filter(|_| !self.name.is_empty()) {
            Some(fields) => format!("{fields},\"MASTER\":{}}}", json!(self.name)),
            None => line.to_owned(),
        }
    }
}

/// Queries all masters known to this connection.
pub(super) fn gather<T: Send>(
    connection: &Connection,
    ask: impl Fn(&mut Connection) -> Result<T, AskError> + Sync,
) -> Result<Gathered<Vec<MasterAnswer<T>>>, AskError> {
    let query_master = |other: &mut Connection| {
        let (_, hello) = question::<HelloAnswer>(other, Body::Hello, Duration::ZERO)?;
        other.timeout = connection.timeout;
        Ok((hello.presence, ask(other)?))
    };
    let mut all = Gathered { found: Vec::new(), unreachable: Vec::new() };
    let mut ids = Vec::new();
    for (address, outcome) in connection.query_all(query_master) {
        match outcome {
            // Skip duplicates, because the user may have given a different address for a master than its peers use.
            Ok((master, _)) if ids.contains(&master.server_id) => {}
            Ok((master, answer)) => {
                ids.push(master.server_id);
                all.found.push(MasterAnswer { address, name: master.name, answer });
            }
            Err(error) => all.unreachable.push(error),
        }
    }
    if all.found.is_empty() {
        all.unreachable.order_by_key(|error| (error.is_code(&ErrorCode::NotAMaster), !error.retry()));
        return Err(all.unreachable.remove(0));
    }
    // If the user named a worker, it only served to discover the masters, so its error is not reported.
    all.unreachable.retain(|error| !error.is_code(&ErrorCode::NotAMaster));
    Ok(all)
}

impl MasterScopeArgs {
    /// Queries all masters or, with `--local`, only the target.
    pub(super) fn gather<T: Send>(
        self,
        to: &ToArgs,
        ask: impl Fn(&mut Connection) -> Result<T, AskError> + Sync,
    ) -> Result<Gathered<Vec<MasterAnswer<T>>>, AskError> {
        if !self.local {
            return gather(&to.join()?, ask);
        }
        let mut connection = to.open();
        let answer = ask(&mut connection)?;
        let part = MasterAnswer { address: connection.address().clone(), name: String::new(), answer };
        Ok(Gathered { found: vec![part], unreachable: Vec::new() })
    }

    /// Queries the masters and formats their responses. With several masters, each response gets a heading with the
    /// master's name.
    pub(super) fn sections(
        self,
        to: &ToArgs,
        style: OutputStyle,
        ask: impl Fn(&mut Connection) -> Result<WithLines<String>, AskError> + Sync,
    ) -> CommandOutput {
        let section = |part: &MasterAnswer<WithLines<String>>| {
            format!("{}  {}\n{}", one_line(&part.name), part.address, part.answer.1)
        };
        let parts = self.gather(to, ask).map(Gathered::report_unreachable).map(|parts| (lines(&parts), parts));
        CommandOutput::answer(parts, style, |parts| match &parts[..] {
            [only] => only.answer.1.clone(),
            several => several.iter().map(section).collect::<Vec<_>>().join("\n\n"),
        })
    }
}

/// The raw response lines of all masters, for `--json`.
pub(super) fn lines<T>(parts: &[MasterAnswer<WithLines<T>>]) -> Vec<String> {
    parts.iter().flat_map(|part| part.answer.0.iter().map(|line| part.with_master_key(line))).collect()
}

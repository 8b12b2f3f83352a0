//! Sends one query to all masters of the cluster, for commands that list or search per-master data.
//!
//! The masters are queried concurrently. The one that the user named is listed first, and those that do not answer are
//! reported on standard error. A query only fails if no master answers.

use clap::Args;
use mutirao_client::ask::AskError;
use mutirao_client::connection::Connection;
pub(super) use mutirao_client::gather::{Gathered, MasterAnswer, gather};
use mutirao_client::question::WithLines;
use mutirao_wire::text::one_line;

use super::node_args::ToArgs;
use super::output::command_output::{CommandOutput, OutputStyle};

/// Which masters a command looks at.
#[derive(Args, Clone, Copy, Debug, Default)]
pub(super) struct MasterScopeArgs {
    /// Query only this master, not the whole cluster
    #[arg(long)]
    pub(super) local: bool,
}

/// Lets a command use a partial answer, after telling the user so.
pub(super) trait ReportUnreachable<T> {
    /// Prints a note for each master that could not be queried, and returns the results.
    fn report_unreachable(self) -> T;
}

impl<T> ReportUnreachable<T> for Gathered<T> {
    fn report_unreachable(self) -> T {
        for error in &self.unreachable {
            eprintln!("note: skipped a master, so the results may be incomplete: {error}");
        }
        self.found
    }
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

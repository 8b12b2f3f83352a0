//! Cancels a revoked member's unfinished jobs on all masters, or reports that they keep running.

use mutirao_client::gather::{Gathered, matching};
use mutirao_os::PROGRAM;
use mutirao_wire::{Body, RecordsQuery};

use crate::cli::confirmation;
use crate::cli::job::change::{BulkChange, change_many, ids};
use crate::cli::node_args::ToArgs;
use crate::cli::output::command_output::CommandOutput;

/// Cancels the member's jobs unless `keeps_jobs` is set or the user declines, and adds the outcome to the
/// revocation's `output`.
pub(super) fn cancel_or_keep(name: &str, keeps_jobs: bool, to: &ToArgs, mut output: CommandOutput) -> CommandOutput {
    let query = RecordsQuery { owner: Some(name.to_owned()), ..RecordsQuery::default() };
    let listed = to.join().and_then(|connection| matching(&connection, &query));
    let Gathered { found, unreachable } =
        listed.unwrap_or_else(|error| Gathered { found: Vec::new(), unreachable: vec![error] });
    for error in unreachable {
        output.err += &format!("warning: jobs of {name} may keep running, so repeat this command later: {error}\n");
    }
    let open = Vec::from_iter(found.into_iter().filter(|(_, job)| !job.view.status.is_ended()));
    if open.is_empty() {
        return output;
    }
    let keeps_jobs =
        keeps_jobs || confirmation::for_cancelling(&mut to.open(), open.iter().map(|(_, job)| job)).is_err();
    let (outcome, BulkChange { count, errors }) = if keeps_jobs {
        ("keep running", BulkChange { count: open.len() as u64, errors: Vec::new() })
    } else {
        ("are cancelled", change_many(to, ids(open.into_iter()), Body::cancel))
    };
    output.err +=
        &format!("note: the unfinished jobs of {name} {outcome} ({count}); see `{PROGRAM} job ls --owner {name}`\n");
    output.with_errors(errors)
}

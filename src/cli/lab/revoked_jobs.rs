//! Cancels the unfinished jobs of a revoked member at all masters, or says that they go on.

use mutirao_os::PROGRAM;
use mutirao_wire::{Body, RecordsQuery, literal};

use crate::cli::batch::jobs;
use crate::cli::everywhere::Gathered;
use crate::cli::job::change::{Changed, change_many, ids};
use crate::cli::node_args::ToArgs;
use crate::cli::output::command_output::CommandOutput;

/// Adds to the `output` of a revocation what has become of the jobs.
pub(super) fn settle(name: &str, keeps_jobs: bool, to: &ToArgs, mut output: CommandOutput) -> CommandOutput {
    let query = literal!(RecordsQuery { owner: Some(name.to_owned()), ..RecordsQuery::default() });
    let listed = to.join().and_then(|talk| jobs::matching(&talk, &query));
    let Gathered { found, away } = listed.unwrap_or_else(|error| Gathered { found: Vec::new(), away: vec![error] });
    for error in away {
        output.err += &format!("warning: jobs of {name} may go on, so repeat this command later: {error}\n");
    }
    let open = ids(found.into_iter().filter(|(_, job)| !job.view.status.is_ended()));
    if open.is_empty() {
        return output;
    }
    let (fate, Changed { count, faults }) = if keeps_jobs {
        ("go on", Changed { count: open.len() as u64, faults: Vec::new() })
    } else {
        ("are cancelled", change_many(to, open, Body::Cancel))
    };
    output.err +=
        &format!("note: the unfinished jobs of {name} {fate} ({count}); see `{PROGRAM} job ls --owner {name}`\n");
    output.with_faults(faults)
}

//! `node member workers`: shows the workers of a master.

use std::time::Duration;

use clap::Args;
use comfy_table::Color;
use mutirao_client::ask::RequestChannel;
use mutirao_client::question::list_workers;
use mutirao_os::PROGRAM;
use mutirao_wire::facts::Facts;
use mutirao_wire::text::one_line;
use mutirao_wire::time::age_text;
use mutirao_wire::{NodeEntry, ServerId, WorkerState, WorkerView};

use crate::cli::loan;
use crate::cli::node_args::NodeArgs;
use crate::cli::output::command_output::{CommandOutput, OutputStyle};
use crate::cli::output::table::{self, TableColumns, name_and_id};

/// Options of `node member workers`.
#[derive(Args, Debug)]
pub(crate) struct WorkersArgs {
    #[command(flatten)]
    node: NodeArgs,

    /// Print the raw JSON responses, one line per page
    #[arg(long)]
    json: bool,
}

/// Requests the workers and prints them.
pub(crate) fn run(args: &WorkersArgs) -> u8 {
    let style = OutputStyle::for_stdout(args.json);
    let mut node = args.node.to().open();
    let workers = list_workers(&mut node);
    let facts = workers.as_ref().map(|(lines, _)| Facts::from_lines(lines)).unwrap_or_default();
    CommandOutput::answer(workers, style, |workers| listing(&workers, &facts, style) + &slot_loans(&mut node)).print()
}

/// Describes any lent and borrowed slots, for printing below the worker table. The table itself does not show whose
/// jobs a worker runs, and it omits the workers on which this master has borrowed slots.
fn slot_loans(connection: &mut dyn RequestChannel) -> String {
    let all = loan::fetch_all(connection).map(|(_, answer)| answer.loans).unwrap_or_default();
    let lines: Vec<String> = all.iter().filter(|loan| loan.is_slot_loan()).map(|loan| one_line(&loan.reason)).collect();
    if lines.is_empty() { String::new() } else { format!("\n\n{}", lines.join("\n")) }
}

const FARM: TableColumns = TableColumns {
    titles: &["NAME/ID", "STATUS", "RUNNING", "DONE", "FAILED", "SEEN", "SERVICES", "OWNER", "HAS"],
    numbers: &[2, 3, 4, 5],
    droppable: &[7, 5, 4, 3, 6, 8],
    coloured: Some((1, colour)),
};

/// The worker columns of a master's live display. On a narrow terminal, the owner column is dropped last.
pub(crate) const LIVE: TableColumns = TableColumns {
    titles: &["WORKER", "STATUS", "RUNNING", "DONE", "FAILED", "SEEN", "SERVICES", "OWNER"],
    droppable: &[5, 6, 4, 3, 7],
    ..FARM
};

/// Builds a worker's row for the live display. Its lender is shown by name if it is in `peers`. `since` is the age of
/// the data.
pub(crate) fn live_row(worker: &WorkerView, peers: &[NodeEntry], since: Duration) -> [String; 8] {
    let mut cells = row(worker, since);
    if let Some(owner) = worker.owner.as_deref().and_then(ServerId::new) {
        let name = peers.iter().find(|peer| peer.server_id.as_ref() == Some(&owner)).and_then(|it| it.name.as_deref());
        cells[7] = name.unwrap_or(owner.tag()).to_owned();
    }
    cells
}

fn colour(status: &str) -> Color {
    match WorkerState::parse(status) {
        Some(WorkerState::Idle | WorkerState::Busy) => table::HEALTHY,
        Some(WorkerState::Quarantined) => table::BROKEN,
        Some(WorkerState::Draining | WorkerState::Away) | None => table::UNUSUAL,
    }
}

fn listing(workers: &[WorkerView], sent: &[Facts], style: OutputStyle) -> String {
    if workers.is_empty() {
        return format!("no workers yet: start one with {PROGRAM} worker --master HOST:PORT");
    }
    let resources = |worker| Facts::of_worker(worker, sent).resources.unwrap_or_default();
    let rows = Vec::from_iter(workers.iter().map(|it| [&row(it, Duration::ZERO)[..], &[resources(it)]].concat()));
    let has_resources = workers.iter().any(|worker| !resources(worker).is_empty());
    let mut lines = table::grid_with_optional(&FARM, &[("HAS", has_resources)], &rows, style.viewport());
    // Explain why a worker gets no jobs.
    let unavailable = workers.iter().filter(|worker| !matches!(worker.status, WorkerState::Idle | WorkerState::Busy));
    let reason = |worker: &WorkerView| {
        let who = name_and_id(Some(&worker.name), Some(worker.worker.tag()));
        one_line(&format!("{who}: {}", Facts::of_worker(worker, sent).why.unwrap_or_default()))
    };
    let reasons: Vec<String> = unavailable.filter(|worker| !worker.reason.is_empty()).map(reason).collect();
    if !reasons.is_empty() {
        lines.push(String::new());
        lines.extend(reasons);
    }
    lines.join("\n")
}

/// A label for the worker's protocol, unless it is the native one.
pub(crate) fn protocol_label(worker: &WorkerView) -> Option<&'static str> {
    // A worker that speaks generation 2026/2 counts as third-party, because the master cannot tell whether it runs this
    // program. Recognise it by its only service, which no other third-party worker offers.
    let is_course_worker = matches!(&worker.services[..], [only] if only.as_str() == mutirao_wire::course::SUM_RANGE);
    (!worker.native).then_some(if is_course_worker { "2026/2" } else { "foreign" })
}

/// Builds a worker's table row. `since` is the age of the data, and is added to the last-seen time.
fn row(worker: &WorkerView, since: Duration) -> [String; 8] {
    let services: Vec<&str> = worker.services.iter().map(|service| service.as_str()).collect();
    let id = name_and_id(Some(&worker.name), Some(worker.worker.tag()));
    [
        protocol_label(worker).map_or_else(|| id.clone(), |kind| format!("{id} ({kind})")),
        worker.status.as_str().to_owned(),
        format!("{}/{}", worker.running, worker.slots),
        worker.done.to_string(),
        worker.failed.to_string(),
        age_text(worker.last_seen + since),
        services.join(" "),
        worker.owner.clone().unwrap_or_default(),
    ]
}

#[cfg(test)]
mod tests {
    use mutirao_testing::scripted::{ScriptStep, ScriptedNode};
    use mutirao_wire::{Body, ServiceName, WorkersAnswer};

    use super::*;

    const PLAIN: OutputStyle = OutputStyle { json: false, terminal: false, colour: false };

    fn worker(id: &str, status: WorkerState) -> WorkerView {
        WorkerView {
            worker: ServerId::new(id).unwrap(),
            name: "w".to_owned(),
            status,
            native: id != "w9",
            owner: None,
            slots: 4,
            running: 1,
            done: 10,
            failed: 2,
            services: vec![ServiceName::new("sleep").unwrap(), ServiceName::new("primes").unwrap()],
            last_seen: Duration::from_millis(1500),
            reason: "it failed fast\nthree times".to_owned(),
        }
    }

    fn page(ids: &[&str], more: bool) -> ScriptStep {
        let workers = ids.iter().map(|id| worker(id, WorkerState::Busy)).collect();
        let server_id = ServerId::new("m").unwrap();
        ScriptStep::Answer(Body::WorkersAnswer(Box::new(WorkersAnswer { server_id, workers, more })))
    }

    #[test]
    fn all_pages_are_fetched_and_a_paging_loop_is_broken() {
        let mut script = ScriptedNode::new("a:1", [page(&["w1", "w2"], true), page(&["w3"], false)]);
        assert_eq!(list_workers(&mut script).unwrap().1.len(), 3);
        assert_eq!(script.requests()[1], Body::Workers { after: ServerId::new("w2") });
        let mut script = ScriptedNode::new("a:1", (0..9).map(|_| page(&["w1"], true)));
        list_workers(&mut script).unwrap();
        assert_eq!(script.requests().len(), 2);
        let mut script = ScriptedNode::new("a:1", [page(&[], true)]);
        assert_eq!(list_workers(&mut script).unwrap().1.len(), 0);
    }

    #[test]
    fn the_table_is_followed_by_the_reasons_of_unavailable_workers() {
        let text = listing(&[worker("w1", WorkerState::Busy), worker("w9", WorkerState::Quarantined)], &[], PLAIN);
        let lines: Vec<String> =
            text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        assert_eq!(lines[0], "NAME/ID STATUS RUNNING DONE FAILED SEEN SERVICES OWNER");
        assert_eq!(lines[1], "w w1 BUSY 1/4 10 2 1.5 s sleep primes");
        assert_eq!(lines[2], "w w9 (foreign) QUARANTINED 1/4 10 2 1.5 s sleep primes");
        assert_eq!(lines[3..], ["", "w w9: it failed fast three times"]);
        assert!(listing(&[], &[], PLAIN).contains("node worker --master"));
    }
}

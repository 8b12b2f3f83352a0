//! Describes workers, for a master's live display and for `mutirao member ls`.

use std::time::Duration;

use comfy_table::Color;
use mutirao_wire::time::age_text;
use mutirao_wire::{NodeEntry, ServerId, WorkerState, WorkerView};

use crate::cli::output::table::{self, TableColumns, name_and_id};

/// The worker columns of a master's live display. On a narrow terminal, the owner column is dropped last.
pub(crate) const LIVE: TableColumns = TableColumns {
    titles: &["WORKER", "STATUS", "RUNNING", "DONE", "FAILED", "SEEN", "SERVICES", "OWNER"],
    numbers: &[2, 3, 4, 5],
    droppable: &[5, 6, 4, 3, 7],
    coloured: Some((1, colour)),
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
    use mutirao_client::question::list_workers;
    use mutirao_testing::scripted::{ScriptStep, ScriptedNode};
    use mutirao_wire::{Body, ServiceName, WorkersAnswer};

    use super::*;

    fn worker(id: &str, status: WorkerState) -> WorkerView {
        WorkerView {
            other_protocol: None,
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
            resources: None,
            facts: Box::default(),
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
    fn a_row_has_the_counts_and_marks_a_third_party_worker() {
        let text = |id, status| live_row(&worker(id, status), &[], Duration::ZERO).join(" ");
        assert_eq!(text("w1", WorkerState::Busy).trim_end(), "w w1 BUSY 1/4 10 2 1.5 s sleep primes");
        let foreign = text("w9", WorkerState::Quarantined);
        assert_eq!(foreign.trim_end(), "w w9 (foreign) QUARANTINED 1/4 10 2 1.5 s sleep primes");
    }
}

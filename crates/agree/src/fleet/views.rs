//! What a leader tells users about the services: why each instance is in its state, and what it has printed.

use mutirao_wire::fleet::{
    FleetAnswer, FleetLines, FleetLogs, FleetQuery, InstanceReport, InstanceState, InstanceView, ServiceRecord,
    ServiceView,
};
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{ServiceName, literal};

use super::scheduler::{MAX_ON_WORKER, Scheduler};
use crate::ledger::{Ledger, Seat};

/// The most instances that are shown of a service, so that it fits into a line.
const SHOWN: usize = 128;

impl Scheduler {
    pub(crate) fn view(&self, query: &FleetQuery, ledger: &Ledger, now: Time) -> FleetAnswer {
        let seats: Vec<Seat> = ledger.seats().collect();
        let is_asked = |name: &ServiceName| query.name.iter().all(|it| it == name) && Some(name) > query.after.as_ref();
        let view = |(name, record): (&ServiceName, &ServiceRecord)| {
            let seats = || seats.iter().filter(|seat| seat.service == *name);
            let mut instances: Vec<InstanceView> = seats().map(|seat| self.seated(seat, record, now)).collect();
            let (copies, revision, updating) = (record.copies, record.current.number, record.fallback.is_some());
            for index in (0..copies).filter(|index| seats().all(|seat| seat.index != *index)) {
                let report = literal!(InstanceReport {
                    reason: self.obstacle(record, ledger, now),
                    ..InstanceReport::default()
                });
                instances.push(literal!(InstanceView { index, revision, worker: None, report }));
            }
            instances.sort_by_key(|instance| (instance.index, instance.report.fence));
            let is_good = |it: &InstanceView| it.report.state == InstanceState::Ready && it.revision == revision;
            let counts = [instances.len(), ledger.services().ready(name).len()];
            let settled =
                !record.stopped && !updating && counts == [copies as usize; 2] && instances.iter().all(is_good);
            instances.truncate(SHOWN);
            literal!(ServiceView {
                name: name.clone(),
                copies,
                revision,
                updating,
                settled,
                note: record.note.clone(),
                instances,
            })
        };
        let records = ledger.services().records.iter().filter(|(name, _)| is_asked(name));
        literal!(FleetAnswer { services: records.map(view).collect(), more: false })
    }

    fn seated(&self, seat: &Seat, record: &ServiceRecord, now: Time) -> InstanceView {
        let (worker, said) = (self.workers.get(&seat.holder), self.report_of(seat).cloned());
        let mut report =
            said.unwrap_or(literal!(InstanceReport { state: InstanceState::Starting, ..InstanceReport::default() }));
        report.fence = seat.fence;
        let moves = format!("it moves after {} s of silence", Seconds(seat.ttl));
        match worker {
            None => (report.state, report.reason) = (InstanceState::Unknown, Some(format!("no report yet; {moves}"))),
            Some(worker) if worker.silent_at <= now => {
                let reason = format!("no contact with its worker; {moves}");
                (report.state, report.reason) = (InstanceState::Unknown, Some(reason));
            }
            Some(_) if self.retiring.contains_key(&seat.fence) => report.state = InstanceState::Stopping,
            Some(worker) => {
                let waits = worker.refusal(record).map(|why| format!("it waits for another worker: this one {why}"));
                report.reason = waits.or(report.reason);
            }
        }
        let name = worker.map_or_else(|| seat.worker().chars().take(8).collect(), |worker| worker.said.name.clone());
        literal!(InstanceView { index: seat.index, revision: seat.revision, worker: Some(name), report })
    }

    /// Why no worker can take an instance. `None` if one can.
    fn obstacle(&self, record: &ServiceRecord, ledger: &Ledger, now: Time) -> Option<String> {
        let mut reason = "no worker with --allow-exec is connected".to_owned();
        for (holder, worker) in self.workers.iter().filter(|(_, worker)| now < worker.silent_at) {
            let is_full = || ledger.seats().filter(|seat| seat.holder == *holder).count() >= MAX_ON_WORKER;
            let why = worker.refusal(record).or_else(|| is_full().then_some("has too many instances"))?;
            reason = format!("no worker takes it: {} {why}", worker.said.name);
        }
        Some(reason)
    }

    /// The next lines of a service. `term` is that of this leader.
    pub(crate) fn lines(&self, query: &FleetLogs, term: u64) -> FleetLines {
        let Some(log) = self.logs.get(&query.name) else {
            return literal!(FleetLines { term, through: 0, more: false, lines: Vec::new() });
        };
        let (lines, through) = log.after(if query.term == term { query.through } else { 0 });
        literal!(FleetLines { term, through, more: through < log.last, lines })
    }
}

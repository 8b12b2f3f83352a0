//! The history of a master: its most recent finished jobs and events.
//!
//! Recording is on the hot path of every job, so a [`HistoryRecord`] holds only numbers and shared ids; names and
//! message texts are added on reading. `page` searches the local history, and `search` merges the pages of all masters.
//! The event loop persists new records, and restores them at startup. `usage` keeps totals, which outlast the records.

mod implied_facts;
mod neighbours;
mod page;
pub mod search;
#[cfg(test)]
mod tests;
pub mod usage;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use mutirao_state_machine::JobNumber;
use mutirao_wire::facts::Facts;
use mutirao_wire::time::Time;
use mutirao_wire::{Event, EventKind, HistoryKind, JobStatus, LoanId, ServerId, ServiceName, quote};

/// The names and capacities of the history's ring buffers. They are separate so that frequent records do not evict rare
/// ones.
pub const RINGS: [(&str, usize); 4] = [("jobs", 10_000), ("events", 10_000), ("attempts", 1000), ("guests", 10_000)];

/// How far the records' sequence numbers jump at each restart. This exceeds the number of records that a crash can
/// lose, so no number is reused.
const SEQ_GAP: u64 = 1_000_000_000;

/// The maximum length of a record's text, in characters.
const MAX_TEXT_CHARS: usize = 300;

/// One entry of a history.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct HistoryRecord {
    pub seq: u64,
    /// The time of the entry, as [`millis`]. May be negative after a restart.
    pub at: i64,
    /// The worker or peer that the record concerns.
    pub node: Option<ServerId>,
    pub payload: RecordPayload,
    /// The event's detail, or the reason why the job did not succeed.
    pub text: Box<str>,
}

/// The job, event or incident that a record describes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum RecordPayload {
    Job {
        number: JobNumber,
        status: JobStatus,
        service: ServiceName,
        method: ServiceName,
        attempt: u32,
        took_ms: u64,
        owner: Option<Box<str>>,
    },
    Event {
        kind: EventKind,
        loan: Option<LoanId>,
        /// The event's facts. `None` if it was stored without them: see `implied_facts`.
        facts: Option<Box<Facts>>,
    },
    Incident {
        kind: EventKind,
        app: ServiceName,
    },
    /// A neighbour's guest job finished on this master.
    Guest(Box<mutirao_wire::guests::GuestView>),
}

/// The records of each of the history's ring buffers, oldest first. Each comes with the name of the worker or peer that
/// it concerns.
pub type HistoryRecords = [Vec<(HistoryRecord, Option<Arc<str>>)>; RINGS.len()];

/// Converts a time on the node's clock to milliseconds.
pub fn millis(time: Time) -> i64 {
    (time.as_micros() / 1000) as i64
}

/// Flattens text to a single line, and truncates it with `…` if it is too long.
pub(crate) fn one_line_text(text: &str) -> Box<str> {
    let end = if text.chars().count() > MAX_TEXT_CHARS { "…" } else { "" };
    (quote(&text.replace('\n', " "), MAX_TEXT_CHARS) + end).into()
}

/// Returns an event's history category, and whether the event concerns a worker.
pub fn classify(kind: EventKind) -> (HistoryKind, bool) {
    use EventKind::*;
    match kind {
        JobEnded | JobBuried => (HistoryKind::Job, false),
        LoanAsked | LoanAccepted | LoanRefused => (HistoryKind::Loan, false),
        WorkerLent | WorkerBorrowed | WorkerRecalled | WorkerReturned | LoanEnded => (HistoryKind::Loan, true),
        Leader => (HistoryKind::Election, false),
        WorkerLost | WorkerQuarantined | ServiceCrashed | ServiceRolledBack => (HistoryKind::Failure, true),
        PeerTimeout | StoreFailed | StoreSlow | QuorumLost | Twins | SupervisorUnreachable => {
            (HistoryKind::Failure, false)
        }
        _ => (HistoryKind::Event, matches!(kind, WorkerJoined | WorkerLeft | WorkerAdopted | ServiceMoved)),
    }
}

/// One master's history, kept in ring buffers.
#[derive(Debug, Default)]
pub struct History {
    /// Within each ring, `seq` is strictly increasing and `at` is non-decreasing.
    rings: [VecDeque<HistoryRecord>; RINGS.len()],
    seq: u64,
    names: BTreeMap<ServerId, Arc<str>>,
    /// The size of `names` after it was last pruned.
    names_in_use: usize,
    pub usage: usage::UsageMeter,
}

impl History {
    /// Restores the history from stored records. `boot` is the master's boot count.
    pub fn restored(stored: HistoryRecords, boot: u32, now: Time) -> History {
        // The boot count keeps sequence numbers increasing even if no record could be stored.
        let mut history = History { seq: u64::from(boot.saturating_sub(1)) * SEQ_GAP, ..History::default() };
        for (ring, stored) in history.rings.iter_mut().zip(stored) {
            ring.reserve_exact(stored.len());
            for (mut record, name) in stored.into_iter().rev() {
                let (seq, at) = ring.front().map_or((u64::MAX / 2, millis(now)), |next| (next.seq, next.at));
                if record.seq < seq {
                    // Keep the times in order, even if the wall clock was set back between two records.
                    record.at = record.at.min(at);
                    history.seq = history.seq.max(record.seq + SEQ_GAP / 2);
                    if let (Some(node), Some(name)) = (&record.node, name) {
                        history.names.entry(node.clone()).or_insert(name);
                    }
                    ring.push_front(record);
                }
            }
        }
        history
    }

    /// The current sequence number: no existing record has a higher one, and every future record will.
    pub fn seq(&self) -> u64 {
        self.seq
    }

    /// Returns clones of the records with a sequence number above `seq`.
    pub fn records_after(&self, seq: u64) -> HistoryRecords {
        self.rings.each_ref().map(|ring| {
            let new = ring.range(ring.partition_point(|record| record.seq <= seq)..);
            new.map(|record| (record.clone(), self.name(record).cloned())).collect()
        })
    }

    /// Adds a record, and drops the oldest of its ring if that is full.
    #[inline]
    pub(crate) fn add(&mut self, node: Option<ServerId>, payload: RecordPayload, text: Box<str>, now: Time) {
        let index = match payload {
            RecordPayload::Job { .. } => 0,
            RecordPayload::Event { kind, .. } if kind.is_change() => 1,
            RecordPayload::Event { .. } => 2,
            RecordPayload::Incident { .. } => 1,
            RecordPayload::Guest(_) => 3,
        };
        let ring = &mut self.rings[index];
        let capacity = RINGS[index].1;
        if ring.len() >= capacity {
            ring.pop_front();
        } else if ring.len() == ring.capacity() && 2 * ring.len() > capacity {
            ring.reserve_exact(capacity - ring.len());
        }
        self.seq += 1;
        ring.push_back(HistoryRecord { seq: self.seq, at: millis(now), node, payload, text });
    }

    /// Records an event. Pass `loan` if the event starts or ends a loan. Other loan events of a worker are attributed
    /// to that worker's current loan.
    pub fn add_event(
        &mut self,
        kind: EventKind,
        node: Option<ServerId>,
        loan: Option<LoanId>,
        detail: &str,
        facts: Facts,
        now: Time,
    ) {
        let loan = loan.or_else(|| self.open_loan(kind, node.as_ref()?));
        // The record gets another sequence number than the event had.
        let facts = Some(Box::new(Facts { of: String::new(), ..facts }));
        self.add(node, RecordPayload::Event { kind, loan, facts }, one_line_text(detail), now);
    }

    /// Records an event about an app.
    pub fn add_incident(&mut self, Event { kind, service, server_id, detail, .. }: Event, now: Time) {
        let Some(app) = service else { return };
        self.add(server_id, RecordPayload::Incident { kind, app }, one_line_text(&detail), now);
    }

    fn open_loan(&self, kind: EventKind, worker: &ServerId) -> Option<LoanId> {
        if classify(kind) != (HistoryKind::Loan, true) {
            return None;
        }

        self.rings[1].iter().rev().find_map(|record| match &record.payload {
            RecordPayload::Event { kind, loan: Some(loan), .. } if record.node.as_ref() == Some(worker) => {
                Some((!matches!(kind, EventKind::WorkerReturned | EventKind::LoanEnded)).then(|| loan.clone()))
            }
            _ => None,
        })?
    }

    /// Records the name of a worker or peer. The name is kept while a record refers to the node or `is_present` returns
    /// true for it.
    pub fn record_name(&mut self, node: &ServerId, name: &str, is_present: impl Fn(&ServerId) -> bool) {
        if self.names.len() > 2 * self.names_in_use + 1000 {
            let used: BTreeSet<&ServerId> = self.rings.iter().flatten().flat_map(|record| &record.node).collect();
            self.names.retain(|node, _| used.contains(node) || is_present(node));
            self.names_in_use = self.names.len();
        }
        self.names.insert(node.clone(), name.into());
    }

    /// The name of a worker or peer, even if it has left.
    pub fn known_name(&self, node: &ServerId) -> Option<&str> {
        self.names.get(node).map(|name| &**name)
    }

    fn name(&self, record: &HistoryRecord) -> Option<&Arc<str>> {
        self.names.get(record.node.as_ref()?)
    }
}

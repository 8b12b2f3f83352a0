//! The history of a master: its last ended jobs and events.
//!
//! Recording is on the path of every job, so a [`Record`] holds numbers and shared ids. Names and sentences are added
//! when it is read. `page` searches this history, and `search` merges the pages of all masters. The event loop fetches
//! new records for the disk, and restores them at the start.

mod neighbours;
mod page;
pub mod search;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::Arc;

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::JobNumber;
use mutirao_wire::incident::{Incident, IncidentKind};
use mutirao_wire::time::Time;
use mutirao_wire::{EventKind, HistoryKind, JobStatus, LoanId, ServerId, ServiceName, quote};

/// The ring buffers of a history, with their capacities. They are separate so that frequent records do not displace
/// rare ones.
pub const RINGS: [(&str, usize); 4] = [("jobs", 10_000), ("events", 10_000), ("attempts", 1000), ("guests", 10_000)];

/// Each start skips more numbers than a crash can have left unstored.
const SEQ_GAP: u64 = 1_000_000_000;

/// The longest text of a record, in characters.
const MAX_TEXT: usize = 300;

/// One entry of a history.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Record {
    pub seq: u64,
    /// When it happened, as [`millis`]. May be negative after a restart.
    pub at: i64,
    /// The worker or peer.
    pub node: Option<ServerId>,
    pub what: What,
    /// The detail of an event, or why a job is not OK.
    pub text: Box<str>,
}

/// What has happened.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum What {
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
    },
    Incident {
        kind: IncidentKind,
        app: ServiceName,
    },
    /// A job of a neighbour has ended here.
    Guest(Box<mutirao_wire::guests::GuestView>),
}

/// The records of each ring, oldest first, each with the name of its node.
pub type Records = [Vec<(Record, Option<Arc<str>>)>; RINGS.len()];

/// Milliseconds on the clock of the node.
pub fn millis(time: Time) -> i64 {
    (time.as_micros() / 1000) as i64
}

/// The text for a record: one line, which ends with `…` if it was cut.
pub(crate) fn brief(text: &str) -> Box<str> {
    let end = if text.chars().count() > MAX_TEXT { "…" } else { "" };
    (quote(&text.replace('\n', " "), MAX_TEXT) + end).into()
}

/// The kind of the entry for an event, and whether the event is about a worker.
pub fn classify(kind: EventKind) -> (HistoryKind, bool) {
    use EventKind::*;
    match kind {
        JobEnded | JobBuried => (HistoryKind::Job, false),
        LoanAsked | LoanAccepted | LoanRefused => (HistoryKind::Loan, false),
        WorkerLent | WorkerBorrowed | WorkerRecalled | WorkerReturned | LoanEnded => (HistoryKind::Loan, true),
        Leader => (HistoryKind::Election, false),
        WorkerLost | WorkerQuarantined => (HistoryKind::Failure, true),
        PeerTimeout | StoreFailed | StoreSlow | QuorumLost | Twins | SupervisorUnreachable => {
            (HistoryKind::Failure, false)
        }
        _ => (HistoryKind::Event, matches!(kind, WorkerJoined | WorkerLeft | WorkerAdopted)),
    }
}

/// The records of one master.
#[derive(Debug, Default)]
pub struct History {
    /// Within a ring, `seq` grows and `at` never falls.
    rings: [VecDeque<Record>; RINGS.len()],
    seq: u64,
    names: SortedMap<ServerId, Arc<str>>,
    /// How many names were left when unused ones were last dropped.
    names_in_use: usize,
}

impl History {
    /// Continues with stored records. `boot` counts the starts of the master.
    pub fn restored(stored: Records, boot: u32, now: Time) -> History {
        // The count of starts keeps the numbers growing even if nothing could be stored.
        let mut history = History { seq: u64::from(boot.saturating_sub(1)) * SEQ_GAP, ..History::default() };
        for (ring, stored) in history.rings.iter_mut().zip(stored) {
            ring.reserve_exact(stored.len());
            for (mut record, name) in stored.into_iter().rev() {
                let (seq, at) = ring.front().map_or((u64::MAX / 2, millis(now)), |next| (next.seq, next.at));
                if record.seq < seq {
                    // The wall clock may have been set back.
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

    /// No record has a larger number, and all later ones will.
    pub fn seq(&self) -> u64 {
        self.seq
    }

    /// Copies of the records with a larger number.
    pub fn after(&self, seq: u64) -> Records {
        self.rings.each_ref().map(|ring| {
            let new = ring.range(ring.partition_point(|record| record.seq <= seq)..);
            new.map(|record| (record.clone(), self.name(record).cloned())).collect()
        })
    }

    /// Adds a record, and drops the oldest of its ring if that is full.
    #[inline]
    pub(crate) fn add(&mut self, node: Option<ServerId>, what: What, text: Box<str>, now: Time) {
        let index = match what {
            What::Job { .. } => 0,
            What::Event { kind, .. } if kind.is_change() => 1,
            What::Event { .. } => 2,
            What::Incident { .. } => 1,
            What::Guest(_) => 3,
        };
        let ring = &mut self.rings[index];
        let capacity = RINGS[index].1;
        if ring.len() >= capacity {
            ring.pop_front();
        } else if ring.len() == ring.capacity() && 2 * ring.len() > capacity {
            ring.reserve_exact(capacity - ring.len());
        }
        self.seq += 1;
        ring.push_back(Record { seq: self.seq, at: millis(now), node, what, text });
    }

    /// `loan`: the one that the event begins or ends. Events in between belong to the open loan of their worker.
    pub fn add_event(
        &mut self,
        kind: EventKind,
        node: Option<ServerId>,
        loan: Option<LoanId>,
        detail: &str,
        now: Time,
    ) {
        let loan = loan.or_else(|| self.open_loan(kind, node.as_ref()?));
        self.add(node, What::Event { kind, loan }, brief(detail), now);
    }

    pub fn add_incident(&mut self, Incident { kind, app, worker, detail, .. }: Incident, now: Time) {
        self.add(worker, What::Incident { kind, app }, brief(&detail), now);
    }

    fn open_loan(&self, kind: EventKind, worker: &ServerId) -> Option<LoanId> {
        if classify(kind) != (HistoryKind::Loan, true) {
            return None;
        }

        self.rings[1].iter().rev().find_map(|record| match &record.what {
            What::Event { kind, loan: Some(loan) } if record.node.as_ref() == Some(worker) => {
                Some((!matches!(kind, EventKind::WorkerReturned | EventKind::LoanEnded)).then(|| loan.clone()))
            }
            _ => None,
        })?
    }

    /// Remembers the name of a worker or peer, for as long as it has a record or `is_here`.
    pub fn learn_name(&mut self, node: &ServerId, name: &str, is_here: impl Fn(&ServerId) -> bool) {
        if self.names.len() > 2 * self.names_in_use + 1000 {
            let used: SortedSet<&ServerId> = self.rings.iter().flatten().flat_map(|record| &record.node).collect();
            self.names.retain(|node, _| used.contains(node) || is_here(node));
            self.names_in_use = self.names.len();
        }
        self.names.insert(node.clone(), name.into());
    }

    /// The name of a worker or node, also of one that has gone.
    pub fn known_name(&self, node: &ServerId) -> Option<&str> {
        self.names.get(node).map(|name| &**name)
    }

    fn name(&self, record: &Record) -> Option<&Arc<str>> {
        self.names.get(record.node.as_ref()?)
    }
}

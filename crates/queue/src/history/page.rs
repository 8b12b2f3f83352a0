//! Searches the local history, and converts the matching records into a page of entries for a `HISTORY` answer.

use std::time::Duration;

use mutirao_state_machine::{Identity, JobNumber};
use mutirao_wire::facts::Facts;
use mutirao_wire::time::{Time, span_text};
use mutirao_wire::{
    ABOUT_OWNER, EventKind, HISTORY_PAGE, HistoryAnswer, HistoryEntry, HistoryKind, HistoryQuery, JobId,
    MAX_LINE_BYTES, status_words,
};

use super::{History, HistoryRecord, RecordPayload, classify, implied_facts, millis, one_line_text};

/// The maximum size of a page's content. The rest of the message is reserved for the `ID` and other fields.
pub(super) const MAX_PAGE_BYTES: usize = MAX_LINE_BYTES - 2048;

/// The maximum age of the entries returned by a `SINCE` query, in milliseconds.
const SINCE_WINDOW_MS: i64 = 3_600_000;

/// The maximum number of entries in the answer to this query.
pub(super) fn limit(query: &HistoryQuery) -> usize {
    query.limit.unwrap_or(if query.since.is_some() { HISTORY_PAGE } else { 100 }) as usize
}

impl HistoryRecord {
    /// The structured details (facts) of an event, with the `name` of its node in place of the id.
    fn facts(&self, name: Option<&str>) -> Option<Facts> {
        let RecordPayload::Event { facts: Some(facts), .. } = &self.payload else { return None };
        let mut facts = Facts { of: self.seq.to_string(), ..(**facts).clone() };
        if let Some(id) = &self.node {
            let name = facts.name.get_or_insert_with(|| name.unwrap_or(id.tag()).to_owned());
            for master in facts.lender.iter_mut().chain(&mut facts.borrower).filter(|it| it.as_str() == id.as_str()) {
                master.clone_from(name);
            }
        }
        Some(facts)
    }

    /// Whether the record only counts similar events that were left out.
    fn is_omitted_count(&self) -> bool {
        match &self.payload {
            RecordPayload::Event { facts: Some(facts), .. } => facts.omitted.is_some(),
            _ => implied_facts::is_omitted_count(&self.text),
        }
    }

    /// The record's `KIND` and `STATE`, and whether its node is a worker.
    fn class(&self) -> (HistoryKind, &'static str, bool) {
        match self.payload {
            RecordPayload::Job { status, .. } => (HistoryKind::Job, status.as_str(), true),
            RecordPayload::Event { kind, .. } | RecordPayload::Incident { kind, .. } => {
                (classify(kind).0, kind.as_str(), classify(kind).1)
            }
            RecordPayload::Guest(ref guest) => (HistoryKind::Job, guest.status().as_str(), true),
        }
    }
}

impl History {
    /// Builds the history entry for a new event, without truncating its detail. `name` names its worker or peer.
    pub fn event_entry(
        &self,
        event: &mutirao_wire::Event,
        name: Option<&str>,
        master: &Identity,
        job_id: &dyn Fn(JobNumber) -> JobId,
        now: Time,
    ) -> HistoryEntry {
        let node = event.server_id.clone().or_else(|| mutirao_wire::ServerId::new(event.address.as_ref()?.to_string()));
        // The history may have attributed the event to a loan, so prefer its record.
        let text = one_line_text(&event.detail);
        let is_match = |it: &&HistoryRecord| {
            it.node == node
                && it.text == text
                && matches!(it.payload, RecordPayload::Event { kind, .. } if kind == event.kind)
        };
        let ring = &self.rings[if event.kind.is_change() { 1 } else { 2 }];
        let recorded = ring.iter().rev().find(is_match).map(|record| record.payload.clone());
        let payload = recorded.unwrap_or_else(|| RecordPayload::Event {
            kind: event.kind,
            loan: event.loan_id.clone(),
            facts: Some(event.facts.clone()),
        });
        let record =
            HistoryRecord { seq: event.seq, at: millis(now), node, payload, text: event.detail.as_str().into() };
        History::entry(&record, name, master, job_id, now)
    }

    /// Answers a `LOCAL` query with one page of entries, which fits in a single message.
    pub fn page(
        &self,
        query: &HistoryQuery,
        master: &Identity,
        job_id: &dyn Fn(JobNumber) -> JobId,
        now: Time,
    ) -> HistoryAnswer {
        let before = query.before.as_ref().and_then(|cursor| cursor.get(&master.server_id)).unwrap_or(u64::MAX);
        let limit = limit(query);
        let mut found = Vec::new();
        let matches = |record: &&HistoryRecord| record.seq < before && self.matches(record, query, master, job_id);
        if let Some(since) = query.since {
            for ring in &self.rings[1..3] {
                let first =
                    ring.partition_point(|record| record.seq <= since || record.at < millis(now) - SINCE_WINDOW_MS);
                found.extend(ring.range(first..).filter(matches).take(limit));
            }
            found.sort_by_key(|record| record.seq);
        } else {
            found.extend(self.rings.iter().flat_map(|ring| ring.iter().rev().filter(matches).take(limit + 1)));
            found.sort_by_key(|record| std::cmp::Reverse(record.seq));
        }
        let mut answer = HistoryAnswer::default();
        let mut bytes = 0;
        let entries = found
            .iter()
            .take(limit)
            .map(|record| History::entry(record, self.name(record).map(|name| &**name), master, job_id, now));
        answer.entries.extend(entries.take_while(|entry| {
            bytes += entry.size() + if entry.facts.of.is_empty() { 0 } else { entry.facts.size() };
            bytes <= MAX_PAGE_BYTES
        }));
        if query.since.is_some() {
            answer.entries.reverse();
        } else if let Some(next) = found.get(answer.entries.len()) {
            answer.next.get_or_insert_default().set(&master.server_id, next.seq + 1);
        }
        answer
    }

    fn matches(
        &self,
        record: &HistoryRecord,
        query: &HistoryQuery,
        master: &Identity,
        job_id: &dyn Fn(JobNumber) -> JobId,
    ) -> bool {
        let (kind, state, is_worker) = record.class();
        let payload = &record.payload;
        let is_node = |text: &str| match &record.node {
            // A short name such as `a` or `w1` must not match every id that happens to start with it.
            Some(id) => is_id_prefix(id.as_str(), text) || self.name(record).is_some_and(|name| **name == *text),
            None => !is_worker && (is_id_prefix(master.server_id.as_str(), text) || master.name == text),
        };
        let has_id = |text: &str| match payload {
            // Match complete ids exactly, so that a search for job 1 does not also return jobs 10 to 19, 100 to 199,
            // and so on.
            RecordPayload::Job { number, .. } if text.splitn(3, '-').nth(2).is_some_and(|count| !count.is_empty()) => {
                job_id(*number).as_str() == text
            }
            RecordPayload::Job { number, .. } => is_id_prefix(job_id(*number).as_str(), text),
            RecordPayload::Event { loan, .. } => loan.as_ref().is_some_and(|loan| is_id_prefix(loan.as_str(), text)),
            RecordPayload::Guest(guest) => {
                guest.attempt.job_id.as_str() == text || guest.neighbour.split([' ', '(', ')']).any(|name| name == text)
            }
            RecordPayload::Incident { app, .. } => app.as_str() == text,
        };
        let is_about = |text: &str| is_node(text) || has_id(text);
        let is_owned = |text: &str| {
            let RecordPayload::Job { owner: Some(owner), .. } = payload else { return false };
            text.split_once(':').map_or(text == &**owner, |(name, rest)| name == &**owner && is_about(rest))
        };
        query.kind.is_none_or(|wanted| wanted == kind)
            && query.state.is_none_or(|wanted| wanted == state)
            && query.service.as_ref().is_none_or(|it| match payload {
                RecordPayload::Job { service, .. } | RecordPayload::Incident { app: service, .. } => service == it,
                RecordPayload::Guest(guest) => guest.service == *it,
                RecordPayload::Event { .. } => false,
            })
            && query.worker.as_deref().is_none_or(|text| is_worker && is_node(text))
            && query
                .about
                .as_deref()
                .is_none_or(|text| text.strip_prefix(ABOUT_OWNER).map_or_else(|| is_about(text), is_owned))
    }

    fn entry(
        record: &HistoryRecord,
        name: Option<&str>,
        master: &Identity,
        job_id: &dyn Fn(JobNumber) -> JobId,
        now: Time,
    ) -> HistoryEntry {
        let (kind, state, is_worker) = record.class();
        let HistoryRecord { node, text, .. } = record;
        let named = node.as_ref().map(|id| (id.as_str(), name.unwrap_or(id.tag())));
        let (about, loan, task, detail) = match &record.payload {
            RecordPayload::Job { number, service, method, attempt, took_ms, owner, status, .. } => {
                let took = span_text(Duration::from_millis(*took_ms));
                let on = named.map(|(_, name)| format!(" on {name}, attempt {attempt},")).unwrap_or_default();
                let colon = if text.is_empty() { "" } else { ": " };
                let of = owner.as_ref().map(|owner| format!(" of {owner}")).unwrap_or_default();
                let outcome = status_words::phrase(*status);
                let detail = format!("{service}.{method}{of} {outcome}{on} after {took}{colon}{text}");
                (Some(job_id(*number).to_string()), None, (Some(service.clone()), Some(method.clone())), detail)
            }
            RecordPayload::Event { kind, loan, .. } => {
                let detail = match (text.strip_prefix("this node "), named) {
                    (Some(rest), _) if !is_worker => format!("{} {rest}", master.name),
                    (_, Some((_, name))) if omits_name(*kind) || record.is_omitted_count() => format!("{name}: {text}"),
                    (_, Some((id, name))) => text.replacen(id, name, 1),
                    (_, None) => text.to_string(),
                };
                (named.map(|(id, _)| id.to_owned()), loan.clone(), (None, None), detail)
            }
            RecordPayload::Guest(guest) => {
                let task = (Some(guest.service.clone()), Some(guest.method.clone()));
                (Some(guest.attempt.job_id.to_string()), None, task, guest.describe())
            }
            RecordPayload::Incident { app, .. } => {
                (Some(app.to_string()), None, (Some(app.clone()), None), text.to_string())
            }
        };
        let (service, method) = task;
        let mut entry = HistoryEntry {
            kind,
            state: state.to_owned(),
            age: Duration::from_millis(millis(now).abs_diff(record.at)),
            seq: record.seq,
            master: master.server_id.clone(),
            master_name: master.name.clone(),
            about,
            loan,
            service,
            method,
            worker: node.clone().filter(|_| is_worker),
            worker_name: name.filter(|_| is_worker).map(str::to_owned),
            detail,
            facts: Box::default(),
        };
        if let RecordPayload::Event { .. } = record.payload {
            *entry.facts = record.facts(name).unwrap_or_else(|| implied_facts::of_entry(&entry));
        }
        entry
    }
}

/// Whether `text` is `id` or a prefix of it that is at least four bytes long.
fn is_id_prefix(id: &str, text: &str) -> bool {
    id.starts_with(text) && text.len() >= id.len().min(4)
}

/// Whether an event's detail omits the name of the node that it concerns.
fn omits_name(kind: EventKind) -> bool {
    use EventKind::*;
    matches!(kind, PeerAlive | PeerTimeout | PeerLeft | PeerReplaced | PeerForgotten | WorkerQuarantined)
}

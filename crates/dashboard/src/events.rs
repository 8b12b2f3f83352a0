//! Collects the last hour's events from all masters for the dashboard, and removes redundant ones. HISTORY has the
//! complete list.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_wire::log_text::without_counts;
use mutirao_wire::{DRAIN_PREFIX, EventKind, HistoryEntry, ServerId, quote};

use super::lost_workers::LostWorkers;
use super::summaries::{is_routine, is_slot_loan, summarise};
use super::survey::SurveyFindings;
use super::{DashboardEvent, MasterOverview, key_of};

/// The maximum number of events in the state. They make up most of a snapshot.
const MAX_EVENTS: usize = 1000;

const MAX_CHARS: usize = 240;
pub(super) const KEPT_SECONDS: u64 = 3600;

/// A recurring event, such as a loan request, is shown at most once in this many seconds.
const REPEAT_SECONDS: u64 = 10;

/// A worker's arrival or departure within this many seconds of a loan event is attributed to that loan.
const MOVE_SECONDS: u64 = 2;

/// Masters that observe the same event report it within this many seconds of each other.
const DUPLICATE_SECONDS: u64 = 30;

#[derive(Default)]
pub(super) struct EventLog {
    /// The events, by time and key.
    all: BTreeMap<(u64, u64), DashboardEvent>,
    last_key: u64,
    pub(super) losses: LostWorkers,
    /// The names of the drained members, by their key.
    drained: BTreeMap<String, String>,
}

impl EventLog {
    /// Adds a page of a master's history. `now` is the time since 1970.
    pub(super) fn add(&mut self, master: &ServerId, mut entries: Vec<HistoryEntry>, now: Duration) {
        entries.sort_by_key(|entry| entry.seq);
        let events = entries.iter().map(|entry| DashboardEvent {
            time: now.saturating_sub(entry.age).as_secs(),
            master: key_of(master.as_str()),
            about: entry.about.as_deref().map(key_of).unwrap_or_default(),
            kind: quote(&entry.state, MAX_CHARS),
            text: quote(without_counts(&entry.detail), MAX_CHARS),
            sentence: quote(&summarise(entry), MAX_CHARS),
            routine: is_routine(&entry.state) || entry.facts.is_preliminary,
            echo: false,
            of_slots: is_slot_loan(entry),
        });
        let events: Vec<DashboardEvent> = events.collect();
        for (entry, event) in entries.iter().zip(&events) {
            self.losses.record(entry, event.time);
        }
        self.insert(&events);
    }

    /// Creates an event for each node that was drained or resumed, because the masters' histories do not record this.
    /// Each drain is stored as a shared value, whose version gives the time and the master that wrote it.
    pub(super) fn record_drain_events(&mut self, own: &ServerId, findings: &SurveyFindings, now: Duration) {
        let event = |time, master: &ServerId, about: &String, kind: &str, text| DashboardEvent {
            time,
            master: key_of(master.as_str()),
            about: about.clone(),
            kind: kind.to_owned(),
            text,
            ..DashboardEvent::default()
        };
        let before = std::mem::take(&mut self.drained);
        let mut events = Vec::new();
        for (_, (version, mark)) in findings.records.iter().filter(|(key, _)| key.starts_with(DRAIN_PREFIX)) {
            let Some((id, name)) = mark["ID"].as_str().zip(mark["NAME"].as_str()) else { continue };
            let key = key_of(&quote(id, 128));
            let name = quote(name, 64);
            if !before.contains_key(&key) {
                let time = ((version.clock >> 16) / 1000).min(now.as_secs());
                events.push(event(time, &version.node, &key, "DRAINED", format!("{name} is drained")));
            }
            self.drained.insert(key, name);
        }
        for (key, name) in before.iter().filter(|(key, _)| !self.drained.contains_key(*key)) {
            events.push(event(now.as_secs(), own, key, "RESUMED", format!("{name} is no longer drained")));
        }
        self.insert(&events);
    }

    fn insert(&mut self, page: &[DashboardEvent]) {
        for event in page {
            if !self.is_redundant(event, page) {
                self.last_key += 1;
                self.all.insert((event.time, self.last_key), event.clone());
            }
            if self.all.len() > MAX_EVENTS {
                self.all.pop_first();
            }
        }
    }

    fn is_redundant(&self, event: &DashboardEvent, page: &[DashboardEvent]) -> bool {
        use EventKind::*;
        let recent = self.all.range((event.time.saturating_sub(REPEAT_SECONDS - 1), 0)..).map(|(_, other)| other);
        let mut recent = recent.filter(|other| other.master == event.master);
        match EventKind::parse(&event.kind) {
            // Hide arrivals and departures caused by a loan, since "has left" would suggest that the worker was lost.
            Some(WorkerJoined | WorkerLeft) => recent.chain(page).any(|other| {
                other.about == event.about
                    && other.time.abs_diff(event.time) <= MOVE_SECONDS
                    && matches!(EventKind::parse(&other.kind), Some(WorkerLent | WorkerBorrowed | WorkerReturned))
                    && !other.of_slots
            }),
            Some(kind) if !kind.is_change() => recent.any(|other| other.kind == event.kind),
            _ => false,
        }
    }

    /// Replaces masters' keys (short ids) with their names in the event texts. A text may contain a key because gossip
    /// does not reveal a master's name at first.
    pub(super) fn name_masters(&mut self, masters: &BTreeMap<String, MasterOverview>) {
        for event in self.all.values_mut() {
            let Some(master) = masters.get(&event.about).filter(|it| !it.name.starts_with(&event.about)) else {
                continue;
            };
            if let Some(rest) = event.sentence.strip_prefix(&event.about).filter(|rest| rest.starts_with(' ')) {
                event.sentence = format!("{}{rest}", master.name);
            }
        }
    }

    pub(super) fn expire(&mut self, now: Duration) {
        self.all.retain(|(time, _), _| time + KEPT_SECONDS >= now.as_secs());
    }

    /// The events by key. Those that only duplicate another master's event are marked with `echo`.
    pub(super) fn by_key(&self) -> BTreeMap<u64, DashboardEvent> {
        // Maps each summary text to the time of its last non-duplicate event, and the masters that have reported it
        // since. If the same master reports it again, that is a new event and not a duplicate.
        let mut seen: BTreeMap<&str, (u64, Vec<&str>)> = BTreeMap::new();
        let mut events = BTreeMap::new();
        for ((time, key), event) in self.all.iter() {
            let (since, reporters) = seen.entry(&event.sentence).or_default();
            let is_known = !event.sentence.is_empty() && !reporters.is_empty() && *time <= *since + DUPLICATE_SECONDS;
            let echo = is_known && !reporters.contains(&event.master.as_str());
            if !echo {
                *since = *time;
                reporters.clear();
            }
            reporters.push(&event.master);
            events.insert(*key, DashboardEvent { echo, ..event.clone() });
        }
        events
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_loss_of_a_worker_is_shown_although_its_slots_were_lent() {
        let left = DashboardEvent { kind: "WORKER_LEFT".into(), about: "w".into(), ..DashboardEvent::default() };
        let text = "the slots of w are back from beta: loan slots-1, after 2.0 s and 0 jobs".to_owned();
        let mut events = EventLog::default();
        events.insert(&[left.clone(), DashboardEvent { kind: "WORKER_RETURNED".into(), text, of_slots: true, ..left }]);
        assert_eq!(events.by_key().len(), 2);
    }

    #[test]
    fn a_master_that_was_known_only_by_its_key_gets_its_name() {
        let mut events = EventLog::default();
        events.insert(&[DashboardEvent {
            about: "2271ae7f".into(),
            sentence: "2271ae7f is alive".into(),
            ..DashboardEvent::default()
        }]);
        events.name_masters(
            &[("2271ae7f".into(), MasterOverview { name: "beta".into(), ..MasterOverview::default() })].into(),
        );
        assert_eq!(events.by_key()[&1].sentence, "beta is alive");
    }

    #[test]
    fn repeats_and_the_side_effects_of_loans_are_left_out() {
        let page = [
            (1, "LOAN_ASKED", "m"),
            (2, "WORKER_JOINED", "guest"),
            (3, "WORKER_BORROWED", "guest"),
            (4, "WORKER_LEFT", "other"),
            (9, "WORKER_LEFT", "guest"),
            (10, "LOAN_ASKED", "m"),
            (11, "LOAN_ASKED", "m"),
        ];
        let mut events = EventLog::default();
        events.insert(&page.map(|(time, kind, about)| DashboardEvent {
            time,
            kind: kind.into(),
            about: about.into(),
            ..DashboardEvent::default()
        }));
        let times = |events: &EventLog| events.by_key().values().map(|event| event.time).collect::<Vec<_>>();
        assert_eq!(times(&events), [1, 3, 4, 9, 11]);
        events.expire(Duration::from_secs(KEPT_SECONDS + 5));
        assert_eq!(times(&events), [9, 11]);
    }
}

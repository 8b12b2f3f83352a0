//! The events of the last hour from all masters, without those that tell a viewer nothing new. HISTORY has all of them.

use std::time::Duration;

use mutirao_sorted::{Order, SortedMap};
use mutirao_wire::sentences::shown::{is_preliminary, without_counts};
use mutirao_wire::{DRAIN_PREFIX, EventKind, HistoryEntry, ServerId, quote};

use super::losses::Losses;
use super::sentences::{is_of_slots, is_routine, sentence};
use super::survey::Findings;
use super::{Event, Master, key_of};

/// Events in the state. They are the larger part of a snapshot.
const MAX_EVENTS: usize = 1000;

const MAX_CHARS: usize = 240;
pub(super) const KEPT_SECONDS: u64 = 3600;

/// An attempt that a master repeats, such as a request for help, is shown once in this many seconds.
const REPEAT_SECONDS: u64 = 10;

/// A worker joins or leaves a master within this many seconds of the loan that causes it.
const MOVE_SECONDS: u64 = 2;

/// Masters that see the same happening report it within this many seconds of each other.
const ECHO_SECONDS: u64 = 30;

#[derive(Default)]
pub(super) struct Events {
    /// By their time and their key.
    all: SortedMap<(u64, u64), Event>,
    last_key: u64,
    pub(super) losses: Losses,
    /// The names of the drained members, by their key.
    drained: SortedMap<String, String>,
}

impl Events {
    /// Adds a page of a master's history. `now`: the time since 1970.
    pub(super) fn add(&mut self, master: &ServerId, mut entries: Vec<HistoryEntry>, now: Duration) {
        entries.order_by_key(|entry| entry.seq);
        let events = entries.iter().map(|entry| Event {
            time: now.saturating_sub(entry.age).as_secs(),
            master: key_of(master.as_str()),
            about: entry.about.as_deref().map(key_of).unwrap_or_default(),
            kind: quote(&entry.state, MAX_CHARS),
            text: quote(without_counts(&entry.detail), MAX_CHARS),
            sentence: quote(&sentence(entry), MAX_CHARS),
            routine: is_routine(&entry.state) || is_preliminary(entry),
            echo: false,
            of_slots: is_of_slots(entry),
        });
        let events: Vec<Event> = events.collect();
        for (entry, event) in entries.iter().zip(&events) {
            self.losses.note(entry, event.time);
        }
        self.insert(&events);
    }

    /// Histories do not record drains. But each has a shared value, whose version tells where and when it was made.
    pub(super) fn follow_drains(&mut self, own: &ServerId, findings: &Findings, now: Duration) {
        let event = |time, master: &ServerId, about: &String, kind: &str, text| Event {
            time,
            master: key_of(master.as_str()),
            about: about.clone(),
            kind: kind.to_owned(),
            text,
            ..Event::default()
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

    fn insert(&mut self, page: &[Event]) {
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

    fn is_redundant(&self, event: &Event, page: &[Event]) -> bool {
        use EventKind::*;
        let recent = self.all.range((event.time.saturating_sub(REPEAT_SECONDS - 1), 0)..).map(|(_, other)| other);
        let mut recent = recent.filter(|other| other.master == event.master);
        match EventKind::parse(&event.kind) {
            // A lent worker that "has left" would read like a loss.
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

    /// A master that hears of another by gossip calls it by its key at first. This puts in the name.
    pub(super) fn name_masters(&mut self, masters: &SortedMap<String, Master>) {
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

    /// The events, of which those that only repeat another master are marked as echoes.
    pub(super) fn by_key(&self) -> SortedMap<u64, Event> {
        // For each sentence: when it was last news, and who has said it since. A master that says it again has news.
        let mut told: SortedMap<&str, (u64, Vec<&str>)> = SortedMap::new();
        let mut events = SortedMap::new();
        for ((time, key), event) in self.all.iter() {
            let (since, tellers) = told.entry(&event.sentence).or_default();
            let is_known = !event.sentence.is_empty() && !tellers.is_empty() && *time <= *since + ECHO_SECONDS;
            let echo = is_known && !tellers.contains(&event.master.as_str());
            if !echo {
                *since = *time;
                tellers.clear();
            }
            tellers.push(&event.master);
            events.insert(*key, Event { echo, ..event.clone() });
        }
        events
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_loss_of_a_worker_is_shown_although_its_slots_were_lent() {
        let left = Event { kind: "WORKER_LEFT".into(), about: "w".into(), ..Event::default() };
        let text = "the slots of w are back from beta: loan slots-1, after 2.0 s and 0 jobs".to_owned();
        let mut events = Events::default();
        events.insert(&[left.clone(), Event { kind: "WORKER_RETURNED".into(), text, of_slots: true, ..left }]);
        assert_eq!(events.by_key().len(), 2);
    }

    #[test]
    fn a_master_that_was_known_only_by_its_key_gets_its_name() {
        let mut events = Events::default();
        events.insert(&[Event { about: "2271ae7f".into(), sentence: "2271ae7f is alive".into(), ..Event::default() }]);
        events.name_masters(&[("2271ae7f".into(), Master { name: "beta".into(), ..Master::default() })].into());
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
        let mut events = Events::default();
        events.insert(&page.map(|(time, kind, about)| Event {
            time,
            kind: kind.into(),
            about: about.into(),
            ..Event::default()
        }));
        let times = |events: &Events| events.by_key().values().map(|event| event.time).collect::<Vec<_>>();
        assert_eq!(times(&events), [1, 3, 4, 9, 11]);
        events.expire(Duration::from_secs(KEPT_SECONDS + 5));
        assert_eq!(times(&events), [9, 11]);
    }
}

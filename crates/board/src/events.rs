//! The events of the last hour from all masters, without those that tell a viewer nothing new. HISTORY has all of them.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_wire::{EventKind, HistoryEntry, LoanView, ServerId, quote};

use super::{Event, key_of};

/// Events in the state. They are the larger part of a snapshot.
const MAX_EVENTS: usize = 1000;

const MAX_CHARS: usize = 240;
const KEPT_SECONDS: u64 = 3600;

/// An attempt that a master repeats, such as a request for help, is shown once in this many seconds.
const REPEAT_SECONDS: u64 = 10;

/// A worker joins or leaves a master within this many seconds of the loan that causes it.
const MOVE_SECONDS: u64 = 2;

#[derive(Default)]
pub(super) struct Events {
    /// By their time and their key.
    all: SortedMap<(u64, u64), Event>,
    last_key: u64,
}

impl Events {
    /// Adds a page of a master's history. `now`: the time since 1970.
    pub(super) fn add(&mut self, master: &ServerId, mut entries: Vec<HistoryEntry>, now: Duration) {
        entries.sort_by_key(|entry| entry.seq);
        let events = entries.iter().map(|entry| Event {
            time: now.saturating_sub(entry.age).as_secs(),
            master: key_of(master.as_str()),
            about: entry.about.as_deref().map(key_of).unwrap_or_default(),
            kind: quote(&entry.state, MAX_CHARS),
            text: quote(without_counts(&entry.detail), MAX_CHARS),
        });
        self.insert(&events.collect::<Vec<_>>());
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
                    && !is_about_slots(other)
            }),
            Some(kind) if !kind.is_change() => recent.any(|other| other.kind == event.kind),
            _ => false,
        }
    }

    pub(super) fn expire(&mut self, now: Duration) {
        self.all.retain(|(time, _), _| time + KEPT_SECONDS >= now.as_secs());
    }

    pub(super) fn by_key(&self) -> SortedMap<u64, Event> {
        self.all.iter().map(|((_, key), event)| (*key, event.clone())).collect()
    }
}

/// A loan of slots moves no worker, so one that leaves at that time is really gone.
fn is_about_slots(event: &Event) -> bool {
    event.text.contains(&format!(" loan {}", LoanView::OF_SLOTS))
}

/// Events about loans end with the numbers of own, lent and borrowed workers, which the farms show already.
fn without_counts(detail: &str) -> &str {
    detail.rsplit_once("; ").filter(|(_, counts)| counts.ends_with(" borrowed")).map_or(detail, |(rest, _)| rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_loss_of_a_worker_is_shown_although_its_slots_were_lent() {
        let left = Event { kind: "WORKER_LEFT".into(), about: "w".into(), ..Event::default() };
        let text = "the slots of w are back from beta: loan slots-1, after 2.0 s and 0 jobs".to_owned();
        let mut events = Events::default();
        events.insert(&[left.clone(), Event { kind: "WORKER_RETURNED".into(), text, ..left }]);
        assert_eq!(events.by_key().len(), 2);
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

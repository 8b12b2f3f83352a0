//! What the history remembers of neighbours: their ended jobs, and when those that call this master came and went.

use std::time::Duration;

use mutirao_sorted::SortedSet;
use mutirao_wire::guests::{GuestView, NeighbourView};
use mutirao_wire::sentences::shown;
use mutirao_wire::time::{Time, age_text};
use mutirao_wire::{EventKind, ServerId};

use super::{History, Record, What, millis};

/// A neighbour that has not called for this long is not missed any more.
const MISSED_FOR: Duration = Duration::from_secs(7 * 24 * 3600);

/// The texts by which the events of a neighbour differ from those of peers.
const CAME: &str = "the neighbour is connected";
const WENT: &str = "the neighbour is not connected: ";

fn age(record: &Record, now: Time) -> Duration {
    Duration::from_millis(millis(now).abs_diff(record.at))
}

impl History {
    pub fn add_guest(&mut self, guest: Box<GuestView>, now: Time) {
        self.add(Some(guest.worker.clone()), What::Guest(guest), Box::default(), now);
    }

    /// The ended guests from this number on, oldest first, each with its number.
    pub fn guests(&self, from: u64, now: Time) -> impl Iterator<Item = (u64, GuestView)> {
        let [.., ring] = &self.rings;
        ring.range(ring.partition_point(|record| record.seq < from)..).filter_map(move |record| {
            let What::Guest(guest) = &record.what else { return None };
            Some((record.seq, GuestView { age: age(record, now), ..(**guest).clone() }))
        })
    }

    /// A neighbour that calls this master is connected, or is `gone` for this reason.
    pub fn add_caller(&mut self, id: ServerId, gone: Option<&str>, now: Time) {
        match gone {
            Some(reason) => self.add_event(EventKind::PeerTimeout, Some(id), None, &format!("{WENT}{reason}"), now),
            None => self.add_event(EventKind::PeerAlive, Some(id), None, CAME, now),
        }
    }

    /// The neighbours that have called lately, each once, as they are shown if they are not connected now. `uptime`:
    /// how long this master has run.
    pub fn callers(&self, uptime: Duration, now: Time) -> impl Iterator<Item = (&ServerId, NeighbourView)> {
        let mut seen = SortedSet::new();
        self.rings[1].iter().rev().filter_map(move |record| {
            if !shown::is_of_neighbour(&record.text) {
                return None;
            }
            let What::Event { kind, .. } = record.what else { return None };
            let (ago, why) = match kind {
                EventKind::PeerTimeout => (age(record, now), record.text.trim_start_matches(WENT)),
                EventKind::PeerAlive => (uptime, "this master was restarted"),
                _ => return None,
            };
            let name = self.name(record).filter(|name| seen.insert(*name) && ago < MISSED_FOR)?.to_string();
            let reason = format!("it has not called for {} ({why})", age_text(ago));
            Some((record.node.as_ref()?, NeighbourView { name, reason, ..NeighbourView::default() }))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_caller_is_missed_for_a_week_and_a_peer_is_no_caller() {
        let mut history = History::default();
        let [rui, peer] = ["rui/1", "peer"].map(|id| ServerId::new(id).unwrap());
        history.learn_name(&rui, "rui", |_| true);
        history.learn_name(&peer, "peer", |_| true);
        history.add_event(EventKind::PeerTimeout, Some(peer), None, "no answer", Time::ZERO);
        history.add_caller(rui.clone(), None, Time::ZERO);
        history.add_caller(rui, Some("closed"), Time::ZERO);
        let after = |time| Vec::from_iter(history.callers(Duration::ZERO, Time::ZERO + time).map(|it| it.1.reason));
        assert!(matches!(&after(MISSED_FOR / 2)[..], [only] if only.ends_with("(closed)")));
        assert!(after(MISSED_FOR).is_empty());
    }
}

//! History records about neighbours: their finished guest jobs, and when *inbound* neighbours (those that connect to
//! this master) connected and disconnected.

use std::collections::BTreeSet;
use std::time::Duration;

use mutirao_wire::facts::Facts;
use mutirao_wire::guests::{GuestView, NeighbourView};
use mutirao_wire::time::{Time, age_text};
use mutirao_wire::{EventKind, ServerId};

use super::{History, HistoryRecord, RecordPayload, implied_facts, millis};

/// How long a disconnected inbound neighbour is still listed.
const DISCONNECTED_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);

fn age(record: &HistoryRecord, now: Time) -> Duration {
    Duration::from_millis(millis(now).abs_diff(record.at))
}

impl History {
    pub fn add_guest(&mut self, guest: Box<GuestView>, now: Time) {
        self.add(Some(guest.worker.clone()), RecordPayload::Guest(guest), Box::default(), now);
    }

    /// The finished guests from sequence number `from` onwards, oldest first, each with its sequence number.
    pub fn guests(&self, from: u64, now: Time) -> impl Iterator<Item = (u64, GuestView)> {
        let [.., ring] = &self.rings;
        ring.range(ring.partition_point(|record| record.seq < from)..).filter_map(move |record| {
            let RecordPayload::Guest(guest) = &record.payload else { return None };
            Some((record.seq, GuestView { age: age(record, now), ..(**guest).clone() }))
        })
    }

    /// Records that an inbound neighbour has connected or, if `gone` gives a reason, disconnected.
    pub fn add_inbound_neighbour(&mut self, id: ServerId, gone: Option<&str>, now: Time) {
        let facts = Facts { is_about_neighbour: true, why: gone.map(str::to_owned), ..Facts::default() };
        let (kind, detail) = match gone {
            Some(reason) => (EventKind::PeerTimeout, format!("the neighbour is not connected: {reason}")),
            None => (EventKind::PeerAlive, "the neighbour is connected".to_owned()),
        };
        self.add_event(kind, Some(id), None, &detail, facts, now);
    }

    /// The neighbours that have recently connected to this master. Each comes with the `NeighbourView` to show in case
    /// it is no longer connected. `uptime` is this master's uptime.
    pub fn inbound_neighbours(&self, uptime: Duration, now: Time) -> impl Iterator<Item = (&ServerId, NeighbourView)> {
        let mut seen = BTreeSet::new();
        self.rings[1].iter().rev().filter_map(move |record| {
            let RecordPayload::Event { kind, facts, .. } = &record.payload else { return None };
            let why_gone = match facts {
                Some(facts) if facts.is_about_neighbour => facts.why.as_deref().unwrap_or_default(),
                Some(_) => return None,
                None => implied_facts::why_neighbour_left(&record.text)?,
            };
            let (ago, why) = match kind {
                EventKind::PeerTimeout => (age(record, now), why_gone),
                EventKind::PeerAlive => (uptime, "this master was restarted"),
                _ => return None,
            };
            let name = self.name(record).filter(|name| seen.insert(*name) && ago < DISCONNECTED_RETENTION)?.to_string();
            let reason = format!("last connected {} ago ({why})", age_text(ago));
            Some((record.node.as_ref()?, NeighbourView { name, reason, ..NeighbourView::default() }))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disconnected_neighbour_is_listed_for_a_week_and_peers_are_not() {
        let mut history = History::default();
        let [rui, peer] = ["rui/1", "peer"].map(|id| ServerId::new(id).unwrap());
        history.record_name(&rui, "rui", |_| true);
        history.record_name(&peer, "peer", |_| true);
        history.add_event(EventKind::PeerTimeout, Some(peer), None, "no answer", Facts::default(), Time::ZERO);
        history.add_inbound_neighbour(rui.clone(), None, Time::ZERO);
        history.add_inbound_neighbour(rui, Some("closed"), Time::ZERO);
        let after =
            |time| Vec::from_iter(history.inbound_neighbours(Duration::ZERO, Time::ZERO + time).map(|it| it.1.reason));
        assert!(matches!(&after(DISCONNECTED_RETENTION / 2)[..], [only] if only.ends_with("(closed)")));
        assert!(after(DISCONNECTED_RETENTION).is_empty());
    }
}

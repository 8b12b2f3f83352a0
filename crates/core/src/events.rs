//! Assigns sequence numbers to events, and tracks the links that have subscribed with `EVENTS`.

use std::collections::BTreeSet;

use mutirao_state_machine::LinkId;
use mutirao_wire::facts::{EventDetail, Facts};
use mutirao_wire::{Address, Event, EventKind, ServerId};

/// The maximum number of event streams. Each event is sent once per stream, so this bounds the work per event.
const MAX_STREAMS: usize = 1024;

/// The event sequence counter and the subscribed links.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct EventStreams {
    seq: u64,
    streams: BTreeSet<LinkId>,
}

impl EventStreams {
    /// The number of the last event; 0 before the first.
    pub(crate) fn seq(&self) -> u64 {
        self.seq
    }

    /// Whether any stream is open.
    pub(crate) fn has_subscribers(&self) -> bool {
        !self.streams.is_empty()
    }

    /// Opens a stream. Returns `false` and does nothing if there are too many.
    pub(crate) fn subscribe(&mut self, link: LinkId) -> bool {
        if self.streams.len() >= MAX_STREAMS && !self.streams.contains(&link) {
            return false;
        }
        self.streams.insert(link);
        true
    }

    pub(crate) fn unsubscribe(&mut self, link: LinkId) {
        self.streams.remove(&link);
    }

    pub(crate) fn streams(&self) -> impl Iterator<Item = LinkId> + '_ {
        self.streams.iter().copied()
    }

    /// Creates an event with the next sequence number.
    pub(crate) fn new_event(
        &mut self,
        kind: EventKind,
        server_id: Option<ServerId>,
        address: Option<Address>,
        detail: EventDetail,
    ) -> Event {
        let EventDetail { text: detail, mut facts } = detail;
        let seq = self.next_seq();
        if *facts != Facts::default() {
            facts.of = seq.to_string();
        }
        Event {
            seq,
            kind,
            server_id,
            address,
            detail,
            job_id: None,
            loan_id: None,
            facts,
            service: None,
            worker_name: None,
        }
    }

    pub(crate) fn next_seq(&mut self) -> u64 {
        self.seq += 1;
        self.seq
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_are_limited_and_each_link_has_at_most_one() {
        let mut events = EventStreams::default();
        for n in 0..MAX_STREAMS as u64 {
            assert!(events.subscribe(LinkId(n * 2)));
        }
        assert!(!events.subscribe(LinkId(1_000_000)));
        assert!(events.subscribe(LinkId(0)), "a stream that runs is not a second one");
        events.unsubscribe(LinkId(0));
        assert!(events.subscribe(LinkId(1_000_000)));
        assert_eq!(events.streams().count(), MAX_STREAMS);
    }

    #[test]
    fn numbers_have_no_gaps() {
        let mut events = EventStreams::default();
        let seqs: Vec<_> =
            (0..3).map(|_| events.new_event(EventKind::Hot, None, None, String::new().into()).seq).collect();
        assert_eq!(seqs, [1, 2, 3]);
    }
}

//! Spreads news. Each round sends one packet of it to a few members, so the rate of packets has a fixed limit.
//!
//! The first round is sent at once. It includes the next member in the ring of ids, so without losses everybody is
//! reached.

use std::cmp::Reverse;
use std::time::Duration;

use mutirao_wire::gossip::{Kind, MAX_PACKET_BYTES, Packet, Rumor, State, ValueNote};
use mutirao_wire::time::Time;

use super::{Gossip, Member, Purpose};

/// Members that get each round.
const FANOUT: usize = 4;

/// Members that get a goodbye, which has only one round.
const GOODBYE_FANOUT: usize = 12;

const ROUND: Duration = Duration::from_millis(50);

/// Over TCP, each packet may need a connection.
const TCP_ROUND: Duration = Duration::from_millis(200);

/// The bytes of a packet that its other fields leave free.
const ROOM: usize = MAX_PACKET_BYTES - 300;

/// News that may wait. Pulls carry more than this faster than packets would.
const MAX_WAITING: usize = 128;

#[derive(Debug, Default)]
pub(super) struct Rumors {
    waiting: Vec<Waiting>,
    next_round: Time,
}

#[derive(Debug)]
struct Waiting {
    news: News,
    bytes: usize,
    /// The rounds that it was in.
    rounds: u32,
    added: Time,
}

#[derive(Debug)]
enum News {
    Member(Rumor),
    Value(ValueNote),
}

impl Rumors {
    pub(super) fn deadline(&self) -> Option<Time> {
        (!self.waiting.is_empty()).then_some(self.next_round)
    }

    /// Puts members before values, and then what was sent least and is newest.
    fn sort(&mut self) {
        self.waiting.sort_by_key(|it| (matches!(it.news, News::Value(_)), it.rounds, Reverse(it.added)));
    }
}

impl Gossip {
    /// Tells others that this node has a new version of a shared value.
    pub fn spread_value(&mut self, note: ValueNote, now: Time) {
        self.advance(now);
        self.rumors.waiting.retain(|it| !matches!(&it.news, News::Value(old) if old.key == note.key));
        self.enqueue(note.bytes(), News::Value(note));
    }

    /// Tells some members of a value without waiting for the next round, because they need it if this node dies.
    pub fn tell_value_at_once(&mut self, note: &ValueNote) {
        for member in self.others(GOODBYE_FANOUT, None) {
            self.tell(&member, Vec::new(), vec![note.clone()]);
        }
    }

    pub(super) fn spread(&mut self, mut rumor: Rumor) {
        self.rumors.waiting.retain_mut(|it| match &mut it.news {
            News::Member(old) if old.server_id == rumor.server_id => {
                rumor.profile = rumor.profile.take().or(old.profile.take());
                false
            }
            _ => true,
        });
        // The digests then differ, and others pull the profile.
        if rumor.bytes() > ROOM {
            rumor.profile = None;
        }
        self.enqueue(rumor.bytes(), News::Member(rumor));
    }

    fn enqueue(&mut self, bytes: usize, news: News) {
        if bytes > ROOM {
            return;
        }
        self.rumors.next_round = self.rumors.next_round.max(self.clock);
        self.rumors.waiting.push(Waiting { news, bytes, rounds: 0, added: self.clock });
        if self.rumors.waiting.len() > MAX_WAITING {
            self.rumors.sort();
            self.rumors.waiting.pop();
        }
    }

    pub(super) fn send_news(&mut self) {
        if self.rumors.deadline().is_none_or(|due| self.clock < due) {
            return;
        }
        self.rumors.next_round = self.clock + if self.has_udp() { ROUND } else { TCP_ROUND };
        self.rumors.sort();
        let mut rumors = Vec::new();
        let mut values = Vec::new();
        let mut room = ROOM;
        let mut is_first = false;
        for waiting in &mut self.rumors.waiting {
            let Some(left) = room.checked_sub(waiting.bytes) else { continue };
            room = left;
            is_first = is_first || waiting.rounds == 0;
            waiting.rounds += 1;
            match &waiting.news {
                News::Member(rumor) => rumors.push(rumor.clone()),
                News::Value(note) => values.push(note.clone()),
            }
        }
        // If each of n members tells ln(n) + c others, all hear of it with a probability of about 1 - e^-c.
        let rounds = 2 + self.members.live().max(1).ilog2() / 5;
        self.rumors.waiting.retain(|it| it.rounds < rounds);
        let next = self.members.successor(&self.own.server_id).filter(|_| is_first);
        let others = self.others(FANOUT - usize::from(next.is_some()), next.as_deref());
        // Nobody else sends news to a suspect, and it must hear of the suspicion to refute it.
        let raised = rumors.iter().find(|it| it.by.as_ref() == Some(&self.own.server_id));
        let suspect = raised.and_then(|it| self.members.get(&it.server_id)).cloned();
        for member in next.into_iter().chain(others).chain(suspect) {
            self.tell(&member, rumors.clone(), values.clone());
        }
    }

    /// Says goodbye. The machine must get no further input.
    pub fn leave(&mut self) {
        self.replace_own(Member { state: State::Left, ..Member::clone(&self.own) });
        for member in self.others(GOODBYE_FANOUT, None) {
            self.tell(&member, vec![self.own.rumor(false)], Vec::new());
        }
    }

    /// Handles a goodbye that a member has said on a connection.
    pub fn left(&mut self, member: &mutirao_wire::ServerId, now: Time) {
        self.advance(now);
        if let Some(member) = self.members.get(member) {
            self.merge(Rumor { state: State::Left, by: None, ..member.rumor(false) }, true);
        }
    }

    fn tell(&mut self, member: &Member, rumors: Vec<Rumor>, values: Vec<ValueNote>) {
        let packet = Packet { rumors, values, ..self.packet(Kind::News, member.profile.run, 0) };
        if self.has_udp() && member.profile.address.socket().is_some() {
            self.send(member, packet);
        } else {
            self.send_over_tcp(member, packet, Purpose::News);
        }
    }
}

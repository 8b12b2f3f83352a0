//! Spreads updates about members and shared values through the cluster. Each round sends one packet of updates to a few
//! members, so the packet rate has a fixed limit.
//!
//! The first round is sent at once. It includes the next member in the ring of ids, so without losses everybody is
//! reached.

use std::cmp::Reverse;
use std::time::Duration;

use mutirao_wire::gossip::{Kind, MAX_PACKET_BYTES, Packet, Rumor, State, ValueNote};
use mutirao_wire::time::Time;

use super::{Gossip, GossipMember, GossipPurpose};

/// The number of members that each round is sent to.
const FANOUT: usize = 4;

/// The number of members that are told when this node leaves. That announcement gets only one round.
const GOODBYE_FANOUT: usize = 12;

const ROUND_INTERVAL: Duration = Duration::from_millis(50);

/// Rounds are slower over TCP, where each packet may need a new connection.
const TCP_ROUND_INTERVAL: Duration = Duration::from_millis(200);

/// The space in a packet that is available for updates.
const PAYLOAD_BYTES: usize = MAX_PACKET_BYTES - 300;

/// Maximum number of queued updates. Larger numbers of changes spread faster when members fetch each other's tables
/// over TCP than they would in gossip packets.
const MAX_WAITING: usize = 128;

#[derive(Debug, Default)]
pub(super) struct RumorQueue {
    waiting: Vec<QueuedUpdate>,
    next_round: Time,
}

#[derive(Debug)]
struct QueuedUpdate {
    update: GossipUpdate,
    bytes: usize,
    /// The number of rounds in which the update has been sent.
    rounds: u32,
    added: Time,
}

#[derive(Debug)]
enum GossipUpdate {
    Member(Rumor),
    Value(ValueNote),
}

impl RumorQueue {
    pub(super) fn deadline(&self) -> Option<Time> {
        (!self.waiting.is_empty()).then_some(self.next_round)
    }

    /// Sorts the queue: member updates before values, then the least often sent, then the newest.
    fn sort(&mut self) {
        self.waiting.sort_by_key(|it| (matches!(it.update, GossipUpdate::Value(_)), it.rounds, Reverse(it.added)));
    }
}

impl Gossip {
    /// Tells others that this node has a new version of a shared value.
    pub fn spread_value(&mut self, note: ValueNote, now: Time) {
        self.advance(now);
        self.rumors.waiting.retain(|it| !matches!(&it.update, GossipUpdate::Value(old) if old.key == note.key));
        self.enqueue(note.size(), GossipUpdate::Value(note));
    }

    /// Announces a value to several members immediately, so that they can fetch it before this node might die.
    pub fn spread_value_now(&mut self, note: &ValueNote) {
        for member in self.random_members(GOODBYE_FANOUT, None) {
            self.send_updates(&member, Vec::new(), vec![note.clone()]);
        }
    }

    pub(super) fn spread(&mut self, mut rumor: Rumor) {
        self.rumors.waiting.retain_mut(|it| match &mut it.update {
            GossipUpdate::Member(old) if old.server_id == rumor.server_id => {
                rumor.profile = rumor.profile.take().or(old.profile.take());
                false
            }
            _ => true,
        });
        // If the rumor does not fit in a packet, send it without the profile. Other members then see a different
        // digest, and fetch the profile over TCP.
        if rumor.size() > PAYLOAD_BYTES {
            rumor.profile = None;
        }
        self.enqueue(rumor.size(), GossipUpdate::Member(rumor));
    }

    fn enqueue(&mut self, bytes: usize, update: GossipUpdate) {
        if bytes > PAYLOAD_BYTES {
            return;
        }
        self.rumors.next_round = self.rumors.next_round.max(self.clock);
        self.rumors.waiting.push(QueuedUpdate { update, bytes, rounds: 0, added: self.clock });
        if self.rumors.waiting.len() > MAX_WAITING {
            self.rumors.sort();
            self.rumors.waiting.pop();
        }
    }

    pub(super) fn send_round(&mut self) {
        if self.rumors.deadline().is_none_or(|due| self.clock < due) {
            return;
        }
        self.rumors.next_round = self.clock + if self.has_udp() { ROUND_INTERVAL } else { TCP_ROUND_INTERVAL };
        self.rumors.sort();
        let mut rumors = Vec::new();
        let mut values = Vec::new();
        let mut space = PAYLOAD_BYTES;
        let mut is_first = false;
        for waiting in &mut self.rumors.waiting {
            let Some(left) = space.checked_sub(waiting.bytes) else { continue };
            space = left;
            is_first = is_first || waiting.rounds == 0;
            waiting.rounds += 1;
            match &waiting.update {
                GossipUpdate::Member(rumor) => rumors.push(rumor.clone()),
                GossipUpdate::Value(note) => values.push(note.clone()),
            }
        }
        // If each of n members tells ln(n) + c others, all hear of it with a probability of about 1 - e^-c.
        let rounds = 2 + self.members.live().max(1).ilog2() / 5;
        self.rumors.waiting.retain(|it| it.rounds < rounds);
        let next = self.members.successor(&self.own.server_id).filter(|_| is_first);
        let others = self.random_members(FANOUT - usize::from(next.is_some()), next.as_deref());
        // If this node has raised a suspicion, also send it to the suspected member. No other node sends that member
        // updates, and it must learn of the suspicion to refute it.
        let raised = rumors.iter().find(|it| it.by.as_ref() == Some(&self.own.server_id));
        let suspect = raised.and_then(|it| self.members.get(&it.server_id)).cloned();
        for member in next.into_iter().chain(others).chain(suspect) {
            self.send_updates(&member, rumors.clone(), values.clone());
        }
    }

    /// Announces that this node is leaving. The state machine must get no further input.
    pub fn leave(&mut self) {
        self.replace_own(GossipMember { state: State::Left, ..GossipMember::clone(&self.own) });
        for member in self.random_members(GOODBYE_FANOUT, None) {
            self.send_updates(&member, vec![self.own.rumor(false)], Vec::new());
        }
    }

    /// Handles a member's announcement, received over a connection, that it is leaving.
    pub fn on_member_left(&mut self, member: &mutirao_wire::ServerId, now: Time) {
        self.advance(now);
        if let Some(member) = self.members.get(member) {
            self.merge(Rumor { state: State::Left, by: None, ..member.rumor(false) }, true);
        }
    }

    fn send_updates(&mut self, member: &GossipMember, rumors: Vec<Rumor>, values: Vec<ValueNote>) {
        let packet = Packet { rumors, values, ..self.packet(Kind::News, member.profile.run, 0) };
        if self.has_udp() && member.profile.address.socket().is_some() {
            self.send(member, packet);
        } else {
            self.send_over_tcp(member, packet, GossipPurpose::Rumors);
        }
    }
}

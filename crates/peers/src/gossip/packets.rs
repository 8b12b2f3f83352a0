//! Makes packets, and decides which ones to believe.
//!
//! A datagram counts only if it names this node's run, comes from the current run of a member, and is newer than that
//! member's last one. Others get no answer, and answers go to the address in the table, never to a datagram's source.

use std::time::Duration;

use mutirao_wire::gossip::{Bits, Kind, Packet, Request, State};
use mutirao_wire::time::Time;

use super::{Gossip, Member, Notice, Purpose};

/// What this node has itself seen of a member.
#[derive(Clone, Copy, Debug, Default)]
pub struct Contact {
    /// When its last packet arrived.
    pub heard: Time,
    /// The round-trip time of the last direct probe.
    pub rtt: Option<Duration>,
    /// `RUN` and `SEQ` of its last datagram.
    last: (Bits, u64),
}

impl Gossip {
    /// Handles a datagram, and returns whether it was accepted.
    pub fn datagram(&mut self, mut packet: Packet, now: Time) -> bool {
        let is_replayed =
            self.contacts.get(&packet.from).is_some_and(|it| it.last.0 == packet.run && packet.seq <= it.last.1);
        if packet.to != self.own.profile.run || is_replayed || !self.is_from_member(&packet) {
            return false;
        }
        self.advance(now);
        self.contacts.entry(packet.from.clone()).or_default().last = (packet.run, packet.seq);
        let was_doubted = self.absorb(&mut packet);
        let Some(sender) = self.members.get(&packet.from).cloned() else { return false };
        match packet.kind {
            Kind::Ping => {
                let ack = self.ack(&packet, was_doubted);
                self.send(&sender, ack);
            }
            Kind::Relay => self.probe_for(sender, &packet),
            Kind::Ack => self.acked(&packet),
            Kind::News => {}
        }
        true
    }

    /// Handles a packet that came over TCP. Anybody who may connect as a node gets an answer.
    pub(super) fn answer_packet(&mut self, mut packet: Packet) -> Packet {
        let was_doubted = self.is_from_member(&packet) && self.absorb(&mut packet);
        self.ack(&packet, was_doubted)
    }

    /// Whether the sender is the current run of a member. After a restart, the packet itself may show that.
    pub(super) fn is_from_member(&self, packet: &Packet) -> bool {
        let Some(known) = self.members.get(&packet.from).filter(|_| packet.from != self.own.server_id) else {
            return false;
        };
        let mut told = packet.rumors.iter().filter(|it| it.server_id == packet.from).flat_map(|it| &it.profile);
        told.find(|it| it.version > known.profile.version).unwrap_or(&known.profile).run == packet.run
    }

    /// Takes the news out of a member's packet. Returns whether a rumor was about this node.
    pub(super) fn absorb(&mut self, packet: &mut Packet) -> bool {
        self.contacts.entry(packet.from.clone()).or_default().heard = self.now();
        let is_mentioned = packet.rumors.iter().any(|rumor| rumor.server_id == self.own.server_id);
        for rumor in std::mem::take(&mut packet.rumors) {
            self.merge(rumor, true);
        }
        if let Some(sender) = self.members.get(&packet.from).filter(|_| !packet.values.is_empty()) {
            self.out.notice(Notice::Values {
                at: sender.profile.address.clone(),
                notes: std::mem::take(&mut packet.values),
            });
        }
        is_mentioned
    }

    /// An empty packet for the run `to`.
    pub(super) fn packet(&mut self, kind: Kind, to: Bits, probe: u64) -> Packet {
        self.seq += 1;
        Packet {
            kind,
            from: self.own.server_id.clone(),
            run: self.own.profile.run,
            to,
            seq: self.seq,
            probe,
            target: None,
            members_digest: Bits(0),
            values_digest: Bits(0),
            rumors: Vec::new(),
            values: Vec::new(),
        }
    }

    /// A ping. It tells a member that is not `ALIVE` what to refute.
    pub(super) fn ping(&mut self, to: &Member, probe: u64) -> Packet {
        let rumors = Vec::from_iter((to.state != State::Alive).then(|| to.rumor(false)));
        Packet { rumors, ..self.packet(Kind::Ping, to.profile.run, probe) }
    }

    fn ack(&mut self, ping: &Packet, was_doubted: bool) -> Packet {
        let sender = self.members.get(&ping.from).filter(|sender| sender.state != State::Alive);
        Packet {
            rumors: sender.into_iter().chain(was_doubted.then_some(&self.own)).map(|it| it.rumor(false)).collect(),
            members_digest: self.members.digest(),
            values_digest: self.values_digest,
            ..self.packet(Kind::Ack, ping.run, ping.probe)
        }
    }

    /// Sends a datagram. A member with a host name gets none.
    pub(super) fn send(&mut self, to: &Member, packet: Packet) {
        if let Some(to) = to.profile.address.socket() {
            self.out.notice(Notice::Send { to, packet });
        }
    }

    pub(super) fn send_over_tcp(&mut self, to: &Member, packet: Packet, purpose: Purpose) {
        self.out.notice(Notice::Ask { to: to.profile.address.clone(), request: Request::Packet(packet), purpose });
    }
}

//! Builds gossip packets, and decides which received ones to accept.
//!
//! A datagram is accepted only if it is addressed to this node's current process (`RUN`), comes from a member's current
//! process, and is newer than that member's last one. Others get no answer. Answers go to the address in the membership
//! table, never to the datagram's source.

use std::time::Duration;

use mutirao_wire::gossip::{Bits, Kind, Packet, Request, State};
use mutirao_wire::time::Time;

use super::{Gossip, GossipMember, GossipNotice, GossipPurpose};

/// This node's direct observations of a member.
#[derive(Clone, Copy, Debug, Default)]
pub struct GossipContact {
    /// When the member's last packet arrived.
    pub last_seen: Time,
    /// The round-trip time of the last direct probe.
    pub rtt: Option<Duration>,
    /// The `RUN` (process identifier) and `SEQ` (sequence number) of the member's last datagram, used to reject
    /// replays.
    last: (Bits, u64),
}

impl Gossip {
    /// Handles a datagram, and returns whether it was accepted.
    pub fn on_datagram(&mut self, mut packet: Packet, now: Time) -> bool {
        let is_replayed =
            self.contacts.get(&packet.from).is_some_and(|it| it.last.0 == packet.run && packet.seq <= it.last.1);
        if packet.to != self.own.profile.run || is_replayed || !self.is_from_member(&packet) {
            return false;
        }
        self.advance(now);
        self.contacts.entry(packet.from.clone()).or_default().last = (packet.run, packet.seq);
        let was_mentioned = self.merge_packet(&mut packet);
        let Some(sender) = self.members.get(&packet.from).cloned() else { return false };
        match packet.kind {
            Kind::Ping => {
                let ack = self.ack(&packet, was_mentioned);
                self.send(&sender, ack);
            }
            Kind::Relay => self.on_relay(sender, &packet),
            Kind::Ack => self.on_ack(&packet),
            Kind::News => {}
        }
        true
    }

    /// Answers a packet received over TCP. Any peer that is allowed to connect as a node gets an answer.
    pub(super) fn answer_packet(&mut self, mut packet: Packet) -> Packet {
        let was_mentioned = self.is_from_member(&packet) && self.merge_packet(&mut packet);
        self.ack(&packet, was_mentioned)
    }

    /// Whether the packet comes from a known member's current process, as identified by `RUN`. If the member has just
    /// restarted, the new `RUN` may be in a profile that the packet itself carries.
    pub(super) fn is_from_member(&self, packet: &Packet) -> bool {
        let Some(known) = self.members.get(&packet.from).filter(|_| packet.from != self.own.server_id) else {
            return false;
        };
        let mut profiles = packet.rumors.iter().filter(|it| it.server_id == packet.from).flat_map(|it| &it.profile);
        profiles.find(|it| it.version > known.profile.version).unwrap_or(&known.profile).run == packet.run
    }

    /// Merges the updates in a member's packet. Returns whether a rumor was about this node.
    pub(super) fn merge_packet(&mut self, packet: &mut Packet) -> bool {
        self.contacts.entry(packet.from.clone()).or_default().last_seen = self.now();
        let is_mentioned = packet.rumors.iter().any(|rumor| rumor.server_id == self.own.server_id);
        for rumor in std::mem::take(&mut packet.rumors) {
            self.merge(rumor, true);
        }
        if let Some(sender) = self.members.get(&packet.from).filter(|_| !packet.values.is_empty()) {
            self.out.notice(GossipNotice::Values {
                at: sender.profile.address.clone(),
                notes: std::mem::take(&mut packet.values),
            });
        }
        is_mentioned
    }

    /// An empty packet for the process whose `RUN` is `to`.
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

    /// Builds a ping. If the member is not `ALIVE`, it includes the rumor that the member must refute.
    pub(super) fn ping(&mut self, to: &GossipMember, probe: u64) -> Packet {
        let rumors = Vec::from_iter((to.state != State::Alive).then(|| to.rumor(false)));
        Packet { rumors, ..self.packet(Kind::Ping, to.profile.run, probe) }
    }

    fn ack(&mut self, ping: &Packet, was_mentioned: bool) -> Packet {
        let sender = self.members.get(&ping.from).filter(|sender| sender.state != State::Alive);
        Packet {
            rumors: sender.into_iter().chain(was_mentioned.then_some(&self.own)).map(|it| it.rumor(false)).collect(),
            members_digest: self.members.digest(),
            values_digest: self.values_digest,
            ..self.packet(Kind::Ack, ping.run, ping.probe)
        }
    }

    /// Sends a datagram, unless the member's address is a host name.
    pub(super) fn send(&mut self, to: &GossipMember, packet: Packet) {
        if let Some(to) = to.profile.address.socket() {
            self.out.notice(GossipNotice::Send { to, packet });
        }
    }

    pub(super) fn send_over_tcp(&mut self, to: &GossipMember, packet: Packet, purpose: GossipPurpose) {
        self.out.notice(GossipNotice::SendRequest {
            to: to.profile.address.clone(),
            request: Request::Packet(packet),
            purpose,
        });
    }
}

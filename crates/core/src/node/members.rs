//! Builds the list of known nodes, by merging the peers that this node monitors by heartbeat with the members known
//! through gossip. Each status change produces one event, even if both sources report it.
//!
//! Here, a *member* is a master that takes part in gossip, whether or not it is in this master's consensus group.
//!
//! In clusters no larger than [`FULL_MESH_LIMIT`], heartbeats determine a peer's status, and gossip only adds the
//! masters to which this node sends no heartbeats. In larger clusters, gossip determines the status, and members get no
//! regular heartbeats.

use std::collections::{BTreeMap, BTreeSet};

use mutirao_peers::gossip::GossipMember;
use mutirao_peers::peer::GossipStatus;
use mutirao_state_machine::{FULL_MESH_LIMIT, LinkId};
use mutirao_wire::facts::Facts;
use mutirao_wire::gossip::{State, WebServer};
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{
    Address, Body, ErrorAnswer, ErrorCode, EventKind, Learnt, NODES_PAGE, NodeEntry, NodesAnswer, NodesQuery, Role,
    ServerId, ServiceName, ServiceOffer, Status,
};

use super::subjects::{ClusterMembers, Peers};

/// The state for merging heartbeat peers and gossip members.
#[derive(Debug, Default)]
pub(super) struct MembershipState {
    /// Whether the cluster is large enough that gossip replaces heartbeats between masters.
    pub(super) is_large: bool,
    /// Each member's status as last published in an event.
    published: BTreeMap<ServerId, Status>,
    next_heartbeat: Time,
    /// Whether this node is the leader, and its services with their methods, as last sent in heartbeats. Gossip does
    /// not carry these.
    announced: (bool, Vec<ServiceOffer>),
}

const EVENTS: [(Status, EventKind); 3] = [
    (Status::Alive, EventKind::PeerAlive),
    (Status::Timeout, EventKind::PeerTimeout),
    (Status::Left, EventKind::PeerLeft),
];

fn status_of(member: &GossipMember) -> Status {
    match member.state {
        State::Alive | State::Suspect | State::Refused => Status::Alive,
        State::Timeout => Status::Timeout,
        State::Left => Status::Left,
    }
}

impl<'a> ClusterMembers<'a> {
    /// The known nodes, ordered by key. A native node has one entry, however many addresses lead to it.
    pub(super) fn entries(&self, now: Time) -> Vec<NodeEntry> {
        let mut entries = self.rows(now);
        entries.retain(|entry| !entry.is_second_address());
        entries
    }

    /// Whether gossip says that a named peer, which has never answered this node, left more than the timeout ago.
    fn has_left_long_ago(&self, member: &GossipMember, now: Time) -> bool {
        let is_at = |it: &GossipMember| it.profile.address == member.profile.address;
        member.state == State::Left
            && member.since + self.own.config.timeout <= now
            && self.registry.rows().any(|row| {
                row.is_named && row.status == Status::Unknown && row.address == member.profile.address
            })
            // If several nodes have used the address, only the latest is shown.
            && !self.other_members().any(|it| is_at(it) && (it.state.is_live() || it.since > member.since))
    }

    /// The entries of `NODES`, ordered by key.
    pub(super) fn rows(&self, now: Time) -> Vec<NodeEntry> {
        let mut entries = self.registry.view(now);
        let Some(gossip) = &self.gossip else { return entries };
        for entry in entries.iter_mut().filter(|_| self.cluster.is_large) {
            let member = entry.server_id.as_ref().and_then(|id| self.member(id));
            if let Some(member) = member.filter(|member| status_of(member) == entry.status) {
                let since_contact = gossip.contact(&member.server_id).map(|contact| now.since(contact.last_seen));
                entry.last_seen = entry.last_seen.into_iter().chain(since_contact).min();
                entry.reason = self.reason_for(member, now);
            }
        }
        // List a registry peer only once its first connection attempt has succeeded or failed. Omit it if the attempt
        // failed and gossip says that the node is gone. If several nodes have used one address, show only the latest.
        let is_gone = |address: &Address| {
            self.other_members().filter(|it| it.profile.address == *address).map(|it| it.state.is_live()).max()
                == Some(false)
        };
        let rows = || {
            self.registry
                .rows()
                .filter(|row| row.status != Status::Unknown || (row.last_error.is_some() && !is_gone(&row.address)))
        };
        let monitored: BTreeSet<&ServerId> = rows().flat_map(|row| &row.server_id).collect();
        let mut taken: BTreeSet<&Address> = rows().map(|row| &row.address).collect();
        taken.insert(&gossip.own().profile.address);
        let mut added: Vec<&GossipMember> =
            self.other_members().filter(|it| !monitored.contains(&it.server_id)).collect();
        added.sort_by_key(|member| (!member.state.is_live(), now.since(member.since)));
        added.retain(|member| taken.insert(&member.profile.address));
        entries.retain(|row| {
            let is_match = |it: &&GossipMember| it.profile.address == row.address || it.server_id.as_str() == row.key;
            row.status != Status::Unknown || !added.iter().any(is_match)
        });
        entries.extend(added.into_iter().map(|member| self.entry_of(member, now)));
        entries.sort_by(|one, other| one.key.cmp(&other.key));
        for entry in entries.iter_mut().filter(|it| it.server_id.as_ref().is_some_and(|id| self.drains.has_master(id)))
        {
            // Clear the load score, so that no client is redirected to the drained master.
            entry.score = None;
            entry.is_drained = true;
            entry.reason = format!("drained by an operator; {}", entry.reason);
        }
        entries
    }

    pub(super) fn nodes(&self, query: &NodesQuery, service: Option<&ServiceName>, now: Time) -> Body {
        let asked = |entry: &NodeEntry| {
            query.server_id.as_ref().is_none_or(|id| entry.server_id.as_ref() == Some(id))
                && query.address.as_ref().is_none_or(|address| entry.address == *address)
                && query.name.as_ref().is_none_or(|name| entry.name.as_ref() == Some(name))
                && service.is_none_or(|it| entry.server_id.as_ref().is_some_and(|id| self.is_offered_by(id, it)))
        };
        let after = |entry: &NodeEntry| query.after.as_ref().is_none_or(|after| entry.key > *after);
        let all = self.rows(now);
        let mut nodes: Vec<NodeEntry> = all.into_iter().filter(|entry| asked(entry) && after(entry)).collect();
        let one = query.server_id.is_some() || query.address.is_some() || query.name.is_some();
        if one && nodes.is_empty() && query.after.is_none() {
            let detail = "no such node is known; `mutirao member ls` lists them";
            return Body::Error(Box::new(ErrorAnswer::new("NODES", ErrorCode::NotFound, detail)));
        }
        let more = nodes.len() > NODES_PAGE;
        nodes.truncate(NODES_PAGE);
        Body::NodesAnswer(Box::new(NodesAnswer { server_id: self.own.identity.server_id.clone(), nodes, more }))
    }

    /// Whether a native master may be down, because gossip suspects it or the connection to it was lost.
    pub(super) fn is_suspect(&self, master: &ServerId) -> bool {
        let was_connected = self.registry.rows_of(master).any(|row| row.last_seen.is_some());
        let is_suspected = self.member(master).is_some_and(|member| member.state != State::Alive);
        (was_connected && self.registry.native_link_to(master).is_none())
            || (is_suspected && (self.cluster.is_large || !was_connected))
    }

    /// The healthy web servers registered with other live masters, except those bound to another machine's loopback.
    pub(super) fn remote_servers(self) -> impl Iterator<Item = &'a WebServer> {
        let own = self.gossip.as_ref().map(|gossip| &gossip.own().profile.address.host);
        self.other_members().filter(|member| member.state.is_live()).flat_map(
            move |GossipMember { profile, .. }| {
                let is_here = profile.address.is_loopback() || Some(&profile.address.host) == own;
                profile.servers.iter().filter(move |server| is_here || !server.address.is_loopback())
            },
        )
    }

    /// Whether a native node or one of its workers offers this service.
    fn is_offered_by(&self, id: &ServerId, service: &ServiceName) -> bool {
        let offered = self.member(id).map(|member| member.profile.services.contains(service)).or_else(|| {
            let presence = self.registry.rows_of(id).find_map(|row| row.presence.as_ref())?;
            Some(presence.services.iter().any(|offer| offer.name == *service))
        });
        offered.is_some_and(|offered| offered || service.as_str() == "system")
    }

    pub(super) fn member(self, id: &ServerId) -> Option<&'a GossipMember> {
        self.gossip.as_ref()?.members().get(id).map(|member| &**member)
    }

    pub(super) fn other_members(self) -> impl Iterator<Item = &'a GossipMember> {
        let all = self.gossip.iter().flat_map(|gossip| gossip.members().iter());
        all.map(|member| &**member).filter(move |member| member.server_id != self.own.identity.server_id)
    }

    fn entry_of(&self, member: &GossipMember, now: Time) -> NodeEntry {
        let GossipMember { server_id, profile, .. } = member;
        let contact = self.gossip.as_ref().and_then(|gossip| gossip.contact(server_id));
        NodeEntry {
            key: server_id.to_string(),
            server_id: Some(server_id.clone()),
            name: Some(profile.name.clone()),
            address: profile.address.clone(),
            role: Some(Role::Master),
            group: Some(profile.group.clone()),
            group_id: None,
            leads: false,
            status: if self.has_left_long_ago(member, now) { Status::Timeout } else { status_of(member) },
            last_seen: Some(now.since(contact.map_or(member.since, |contact| contact.last_seen))),
            rtt: contact.and_then(|contact| contact.rtt),
            load: Some(profile.load),
            // Give no score, because clients are redirected only to masters that this node sends heartbeats to.
            score: None,
            learnt: Learnt::Heartbeat,
            reason: self.reason_for(member, now),
            stopped_cleanly: member.state == State::Left,
            unreported: Vec::new(),
            is_drained: false,
        }
    }

    fn reason_for(&self, member: &GossipMember, now: Time) -> String {
        let rest = match member.state {
            State::Alive => return "alive according to gossip".to_owned(),
            State::Left => return format!("said goodbye {} s ago", Seconds(now.since(member.since))),
            State::Suspect | State::Refused => "may be down, waiting for a response",
            State::Timeout => "it did not respond in time",
        };
        let when = member.suspicion.as_ref().map_or(member.since, |(_, when)| *when);
        format!("suspected by {} {} s ago; {rest}", self.accuser_of(member), Seconds(now.since(when)))
    }

    fn accuser_of(&self, member: &GossipMember) -> String {
        let Some((by, _)) = &member.suspicion else { return "another master".to_owned() };
        self.member(by)
            .map_or_else(|| by.tag().to_owned(), |it| format!("{} at {}", it.profile.name, it.profile.address))
    }
}

impl Peers<'_> {
    pub(super) fn on_member_changed(&mut self, before: Option<&GossipMember>, member: &GossipMember, now: Time) {
        let id = &member.server_id;
        let status = status_of(member);
        if before.map_or(State::Alive, |before| before.state) != member.state && status != Status::Left {
            self.record_suspicion(before, member, now);
        }
        self.sync_gossip_status(id, now);
        if before.is_some_and(|before| status_of(before) == status && before.profile.run == member.profile.run) {
            return;
        }
        let address = &member.profile.address;
        let reason = self.members().reason_for(member, now);
        let answered = || self.registry.rows().filter(|row| row.status != Status::Unknown);
        if let Some(row) = answered().find(|row| row.server_id.as_ref() == Some(id)) {
            self.cluster.published.entry(id.clone()).or_insert(row.status);
        } else if answered().all(|row| row.address != *address)
            && self.cluster.published.insert(id.clone(), status) != Some(status)
            && let Some((_, kind)) = EVENTS.into_iter().find(|(of, _)| *of == status)
        {
            let detail = Facts { is_from_gossip: true, ..Facts::default() }.with_text(reason.clone());
            self.outbox.event(kind, Some(id.clone()), Some(address.clone()), detail);
        }
        if self.cluster.is_large {
            match status {
                Status::Timeout => self.registry.time_out(id, &reason, now),
                Status::Left => self.registry.on_peer_left(id, now),
                _ => self.registry.heartbeat_now(id, Some(address), now),
            }
            if let Some(group) = self.group.as_mut() {
                group.poll_soon(now);
            }
        }
        let is_large = self.gossip.as_ref().is_some_and(|gossip| gossip.members().live() > FULL_MESH_LIMIT);
        if std::mem::replace(&mut self.cluster.is_large, is_large) != is_large {
            let peers: Vec<ServerId> = self.registry.rows().filter_map(|row| row.server_id.clone()).collect();
            for peer in peers.iter() {
                self.sync_gossip_status(peer, now);
            }
        }
    }

    pub(super) fn on_member_forgotten(&mut self, GossipMember { server_id, profile, .. }: &GossipMember) {
        let has_row =
            self.registry.rows().any(|row| row.server_id.as_ref() == Some(server_id) || row.address == profile.address);
        if self.cluster.published.remove(server_id).is_some() && !has_row {
            let detail = format!("gone for {} s", Seconds(self.own.config.forget));
            self.outbox.event(EventKind::PeerForgotten, Some(server_id.clone()), Some(profile.address.clone()), detail);
        }
    }

    /// Records a peer's status change as seen by the registry. Returns whether to publish an event for it, which is
    /// false if the same change was already published because of gossip.
    pub(super) fn is_unpublished(&mut self, kind: EventKind, peer: &ServerId) -> bool {
        let Some(published) = self.cluster.published.get_mut(peer) else { return true };
        match EVENTS.into_iter().find(|(_, of)| *of == kind) {
            Some((status, _)) => std::mem::replace(published, status) != status,
            None => kind == EventKind::PeerReplaced,
        }
    }

    /// Copies a peer's gossip status to the registry.
    pub(super) fn sync_gossip_status(&mut self, peer: &ServerId, now: Time) {
        let member = self.members().member(peer).filter(|_| self.cluster.is_large);
        let status = member.map(|member| GossipStatus { is_live: member.state.is_live(), load: member.profile.load });
        self.registry.set_gossip_status(peer, status, now);
    }

    /// Handles a link closed by the other side. If it led to a member that only gossip monitors, that member is probed
    /// immediately.
    pub(super) fn probe_peer_on(&mut self, link: LinkId, now: Time) {
        let peer = self.registry.peer_of(link).filter(|_| self.cluster.is_large && !self.own.stopped);
        if let (Some(peer), Some(gossip)) = (peer, &mut self.gossip) {
            gossip.probe_now(peer, now);
        }
    }

    /// Sends the few heartbeats that are still needed in a large cluster. Called on each gossip probe, so that they
    /// need no timer of their own.
    pub(super) fn send_remaining_heartbeats(&mut self, now: Time) {
        if !self.cluster.is_large {
            return;
        }
        let current = (
            self.directory().group_presence().leader.as_ref() == Some(&self.own.identity.server_id),
            self.own.known_services(self.farm),
        );
        if self.cluster.announced != current {
            self.cluster.announced = current;
            self.registry.send_heartbeats_now(now);
        }
        if self.cluster.next_heartbeat <= now {
            self.cluster.next_heartbeat = now + self.own.config.interval;
            self.registry.send_keepalive(now);
            // Keep sending heartbeats to the masters with which this one has worker loans, because heartbeats renew the
            // loans between groups.
            let partners = self.loans.iter().flat_map(|loans| loans.lent().chain(loans.borrowed_workers()));
            for partner in partners.map(|(_, master)| master).collect::<BTreeSet<_>>() {
                self.registry.heartbeat_now(partner, None, now);
            }
        }
    }

    /// Adds a decision log entry, for `WHY`, when gossip suspects that a member is down, or confirms or refutes that.
    /// The gossip state itself keeps no trace of a refuted suspicion.
    fn record_suspicion(&mut self, before: Option<&GossipMember>, member: &GossipMember, now: Time) {
        let name = &member.profile.name;
        let by = self.members().accuser_of(member);
        let text = match (member.state, before) {
            (State::Suspect, _) => format!("{by} suspects that {name} is down: it did not answer a probe"),
            (State::Refused, _) => format!("{by} suspects that {name} is down: it no longer listens at its address"),
            (State::Timeout, _) => format!("{name} did not respond in time after {by} suspected it was down"),
            (State::Alive, Some(before)) if before.state != State::Left => {
                format!("{name} responded after {} suspected it was down", self.members().accuser_of(before))
            }
            _ => return,
        };
        self.outbox.decisions.record(member.server_id.to_string(), text, now);
    }
}

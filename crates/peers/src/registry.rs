//! The registry: this node's table of peers, which it monitors with heartbeats.
//!
//! A *presence* is the description of itself that a native node puts into its heartbeats. A *plain* heartbeat has no
//! field other than `TASK`.
//!
//! Peers are configured, or discovered through their own heartbeats. Each row is an address that this node connects to,
//! and the answers show which node is there. If another id answers at an address, it replaces the old one, unless it
//! belongs to another cluster (`occupants`). If a discovered node turns out to be at a configured address, only the
//! configured row remains. So the table contains no outdated rows. `rows` decides which of them users see.

mod activity;
mod occupants;
mod probes;
mod rows;
mod suppression;
mod views;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use mutirao_state_machine::links::LinkOwner;
use mutirao_state_machine::masters::ExpectedMaster;
use mutirao_state_machine::rng::Rng;
use mutirao_state_machine::{Config, LinkId, LogLevel, Outbox, Output, StateMachine};
use mutirao_wire::time::{Seconds, Time, micros};
use mutirao_wire::{Address, EventKind, HeartbeatAnswer, Host, Learnt, Presence, Role, ServerId, Status, is_error};

pub(crate) use self::probes::CapabilityProbes;
pub use self::probes::LoadError;
pub use self::views::{ConnectedMaster, ThirdPartyTarget};
use super::heartbeat::{HeartbeatSender, HeartbeatStep};
use super::peer::RegistryPeer;

/// Maximum number of discovered peers. Anyone who can connect can add one. Configured peers do not count.
pub(crate) const MAX_DISCOVERED: usize = 1024;

/// Maximum number of discovered peers per host, so that a host that invents ids cannot crowd out others. This is enough
/// for a whole class sharing one machine.
pub const MAX_DISCOVERED_PER_HOST: usize = 256;

/// An address that answered with this node's own id is retried after this time, because another program may have taken
/// it over.
const SELF_RECHECK_DELAY: Duration = Duration::from_secs(60);

/// Maximum number of heartbeat steps per peer in one tick. More than one is needed, because a step can make the next
/// one due at once.
const MAX_STEPS: usize = 4;

type RegistryEffect = mutirao_state_machine::Effect<RegistryNotice>;

/// Notices from [`Registry`] to the rest of the node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum RegistryNotice {
    /// Send a heartbeat.
    SendHeartbeat { link: LinkId, sequence: u64 },
    /// Send a heartbeat whose only field is `TASK`.
    SendPlainHeartbeat { link: LinkId },
    /// Send `HELLO`, and pass its answer to [`Registry::on_hello_answer`].
    SendHello { link: LinkId },
    /// Send `LOAD` on a connection of its own, and pass the outcome to [`Registry::on_load_answer`].
    SendLoad { address: Address },
    /// A peer was added or removed, or its status has changed. The node publishes the event.
    Changed { kind: EventKind, server_id: Option<ServerId>, address: Address, detail: String },
}

impl RegistryNotice {
    fn changed(peer: &RegistryPeer, kind: EventKind, detail: String) -> RegistryNotice {
        RegistryNotice::Changed { kind, server_id: peer.server_id.clone(), address: peer.address.clone(), detail }
    }
}

/// Identifies a row of the registry. Ids are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct PeerRowId(u64);

/// The table of peers.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Registry {
    own_id: ServerId,
    /// The address on which this node listens, and the one that it advertises.
    own_addresses: (SocketAddr, Option<Address>),
    interval: Duration,
    timeout: Duration,
    forget: Duration,
    peers: BTreeMap<PeerRowId, RegistryPeer>,
    /// When each row is due. Contains each row once, at its `due_at` time.
    deadlines: BTreeSet<(Time, PeerRowId)>,
    by_link: BTreeMap<LinkId, PeerRowId>,
    /// The row from which [`Registry::send_keepalive`] continues.
    keepalive_cursor: Option<PeerRowId>,
    next_keepalive: Time,
    next_key: u64,
    next_link: u64,
    rng: Rng,
    out: Outbox<RegistryNotice>,
    /// Whether the consensus group checks if a peer that answers with this node's id really is this process, rather
    /// than another one with the same id.
    checks_duplicates: bool,
    /// Whether this node is a master. Only a master remembers which master belongs at each address. A worker serves
    /// whichever master is at the address that it is given.
    is_master: bool,
    has_unstored_occupants: bool,
    has_probes: bool,
    /// When this node last received a heartbeat with its own id.
    heard_itself_at: Option<Time>,
}

impl Registry {
    pub fn new(config: &Config, own_id: ServerId, seed: u64, now: Time) -> Registry {
        let mut registry = Registry {
            own_id,
            own_addresses: (config.bind, config.advertise.clone()),
            interval: config.interval,
            timeout: config.timeout,
            forget: config.forget,
            peers: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            by_link: BTreeMap::new(),
            keepalive_cursor: None,
            next_keepalive: now,
            next_key: 0,
            next_link: 0,
            rng: Rng::new(seed),
            out: Outbox::default(),
            checks_duplicates: false,
            is_master: config.role == Role::Master,
            has_unstored_occupants: false,
            has_probes: false,
            heard_itself_at: None,
        };
        let unique: BTreeSet<&Address> = config.peers.iter().collect();
        for address in unique {
            let key = registry.insert(address.clone(), Learnt::Configured, now);
            registry.with_row(key, |peer, _| peer.is_named = true);
        }
        registry
    }

    fn tick_row(&mut self, key: PeerRowId, now: Time) {
        let timeout = self.timeout;
        let forget = self.forget;
        let Some(peer) = self.peers.get_mut(&key) else { return };
        if peer.timeout_due(timeout) <= now {
            peer.mark_lost(Status::Timeout, now);
            peer.heartbeat.resume(now);
            peer.probes.on_heartbeat_failed();
            let detail = format!("no answer for {} s", Seconds(now.since(peer.silent_since)));
            // Reconnect, because an answer on the old connection would come too late, and a new connection may work.
            let stale = if peer.heartbeat.keeps_open() { None } else { peer.heartbeat.reconnect(now) };
            self.out.notice(RegistryNotice::changed(peer, EventKind::PeerTimeout, detail));
            self.disconnect(stale);
        }
        let Some(peer) = self.peers.get_mut(&key) else { return };
        if peer.forget_due(forget) <= now {
            self.out.notice(RegistryNotice::changed(
                peer,
                EventKind::PeerForgotten,
                format!("gone for {} s", Seconds(forget)),
            ));
            return self.drop_row(key);
        }
        self.tick_probes(key, now);
        for _ in 0..MAX_STEPS {
            let Some(peer) = self.peers.get_mut(&key) else { return };
            match peer.heartbeat.tick(now, &mut self.rng) {
                None => break,
                Some(HeartbeatStep::Send { link, sequence }) => {
                    // The connection works, so clear any earlier error.
                    peer.last_error = None;
                    if peer.may_push_here(self.is_master) {
                        peer.heartbeat.keep_open();
                    }
                    let notice = self.heartbeat_notice(key, link, sequence, now);
                    self.out.notice(notice);
                }
                Some(HeartbeatStep::Disconnect { link }) => {
                    peer.left_unanswered = true;
                    peer.probes.on_heartbeat_failed();
                    peer.last_error
                        .get_or_insert_with(|| "the peer accepted the connection but did not answer".to_owned());
                    let works_silently = peer.activity.is_some() && peer.last_seen.is_none();
                    if !self.is_master && works_silently && peer.heartbeat.failures() >= activity::MAX_ALTERNATE_FORMS {
                        peer.heartbeat.keep_open();
                    }
                    self.disconnect(Some(link));
                }
                Some(HeartbeatStep::Connect { within }) => {
                    let link = LinkOwner::Registry.link(self.next_link);
                    self.next_link += 1;
                    peer.heartbeat.on_connecting(link);
                    peer.is_masked = peer.occupant.is_some();
                    self.by_link.insert(link, key);
                    self.out.output(Output::Open { link, address: peer.address.clone(), within });
                }
            }
        }
    }

    /// Handles the opening of a connection to a peer.
    pub fn on_opened(&mut self, link: LinkId, local: SocketAddr, remote: SocketAddr, now: Time) {
        let is_own_port = local.ip() == remote.ip() && remote.port() == self.own_addresses.0.port();
        self.with_link(link, |peer, _| {
            peer.is_own_port = is_own_port;
            peer.heartbeat.on_opened(now);
        });
        self.tick(now);
    }

    /// Handles a failed connection attempt.
    pub fn on_connect_failed(&mut self, link: LinkId, reason: String, now: Time) {
        self.with_link(link, |peer, rng| {
            peer.heartbeat.on_connect_failed(now, rng);
            peer.probes.on_connect_failed();
            peer.left_unanswered = false;
            peer.activity = None;
            peer.pushes = false;
            peer.last_error = Some(reason);
            peer.refusal = None;
        });
        self.by_link.remove(&link);
    }

    /// Handles the closing of a connection to a peer.
    pub fn on_closed(&mut self, link: LinkId, reason: String, now: Time) {
        self.with_link(link, |peer, rng| {
            if peer.heartbeat.is_paused() {
                peer.silent_since = now;
            }
            if peer.heartbeat.on_closed(now, rng) {
                peer.left_unanswered = true;
                peer.has_disconnected = true;
                peer.probes.on_heartbeat_failed();
                peer.last_error
                    .get_or_insert_with(|| format!("the peer accepted the connection but did not answer: {reason}"));
            }
        });
        self.by_link.remove(&link);
    }

    /// Handles an error response to a heartbeat, which still shows that the peer is alive. `may_be_about_form` means
    /// that the peer may have rejected the heartbeat's format, so the next connection tries a plain heartbeat.
    pub fn on_rejected(&mut self, link: LinkId, reason: String, may_be_about_form: bool, now: Time) {
        let Some(&key) = self.by_link.get(&link) else { return };
        let waited =
            self.peers.get(&key).filter(|peer| peer.has_no_presence()).and_then(|peer| peer.heartbeat.waited(now));
        if let Some(rtt) = waited {
            self.on_nonstandard_reply(key, None, rtt, now);
        }
        let stale = self.with_link(link, |peer, rng| {
            peer.last_error = Some(reason);
            if waited.is_some() && may_be_about_form {
                peer.probes.on_heartbeat_rejected();
            }
            peer.heartbeat.on_rejected(now, rng)
        });
        self.disconnect(stale.flatten());
    }

    /// Handles a peer that follows its heartbeat answer with a task, as if this node were a worker. Each heartbeat
    /// would trigger another task, so heartbeats are paused for as long as the peer accepts connections. Returns
    /// `false` if they were not paused, because the peer has never answered or a heartbeat is still pending.
    pub fn on_unexpected_task(&mut self, link: LinkId) -> bool {
        let Some(peer) = self.row_on(link) else { return false };
        let address = peer.address.clone();
        let was_paused = peer.heartbeat.is_paused();
        let is_paused =
            self.with_link(link, |peer, _| peer.last_seen.is_some() && peer.heartbeat.pause()) == Some(true);
        if is_paused && !was_paused {
            let text = format!(
                "peer {address} answers heartbeats with tasks, as if this master were a worker: it gets no more heartbeats, and counts \
                 as ALIVE while it can be connected to"
            );
            self.out.log(LogLevel::Info, text);
        }
        is_paused
    }

    /// Pauses heartbeats on this link while this worker runs a task received on it, because the master expects the
    /// result as the next message. Returns the peer's address.
    pub fn pause(&mut self, link: LinkId) -> Option<Address> {
        self.with_link(link, |peer, _| {
            peer.heartbeat.pause();
            peer.keep_connection();
            peer.address.clone()
        })
    }

    /// Resumes heartbeats, on this link or the next one.
    pub fn resume(&mut self, link: LinkId, now: Time) {
        self.with_link(link, |peer, _| {
            if peer.heartbeat.is_paused() {
                peer.silent_since = now;
                peer.heartbeat.resume(now);
            }
        });
    }

    /// Handles a line that is not a heartbeat answer. From a third-party program, it still counts as a sign of life.
    pub fn on_stray_line(&mut self, link: LinkId, line: &str, now: Time) {
        let Some(&key) = self.by_link.get(&link) else { return };
        let Some(peer) = self.peers.get_mut(&key) else { return };
        let is_prompt =
            self.is_master || peer.heartbeat.waited(now).is_some_and(|waited| waited <= activity::PROMPT_REPLY_WINDOW);
        let waited = if peer.has_no_presence() && is_prompt { peer.heartbeat.on_answer(None, now) } else { None };
        if let Some(rtt) = waited {
            if is_error(line.as_bytes()) {
                peer.probes.on_heartbeat_rejected();
            }
            self.on_nonstandard_reply(key, sender_id_in(line), rtt, now);
        }
        if let Some(peer) = self.peers.get_mut(&key) {
            peer.last_error =
                Some(format!("the peer answered `{line}`; expected RESPONSE ALIVE with SERVER_ID or SERVER_UUID"));
        }
        self.tick(now);
    }

    /// Handles a third-party program's nonstandard answer to a heartbeat. `named` is the id in the answer, if any;
    /// otherwise the address serves as the id.
    fn on_nonstandard_reply(&mut self, key: PeerRowId, named: Option<ServerId>, rtt: Duration, now: Time) {
        let named = named.filter(|named| *named != self.own_id);
        let Some(peer) = self.peers.get_mut(&key) else { return };
        let known = named.or_else(|| peer.server_id.clone()).or_else(|| ServerId::new(peer.address.to_string()));
        let Some(server_id) = known else { return };
        peer.is_self = false;
        let is_new_id = peer.server_id.replace(server_id.clone()).as_ref() != Some(&server_id);
        if peer.on_answer(rtt, now) {
            let detail = "answered the heartbeat, but not with ALIVE".to_owned();
            self.out.notice(RegistryNotice::changed(peer, EventKind::PeerAlive, detail));
        }
        if is_new_id {
            self.on_new_id(key, now);
        }
        self.identify(key, &server_id, None, now);
        self.rearm(key);
    }

    /// Handles the answer to a heartbeat. `echo` is the ID of the answer. Third-party peers send none.
    pub fn on_answer(&mut self, link: LinkId, echo: Option<&str>, answer: HeartbeatAnswer, now: Time) {
        let Some(&key) = self.by_link.get(&link) else { return };
        let Some(peer) = self.peers.get_mut(&key) else { return };
        if answer.presence.is_none() && peer.takes_second_answer() {
            return;
        }
        let Some(rtt) = peer.heartbeat.on_answer(echo, now) else { return };
        let HeartbeatAnswer { server_id, presence, .. } = answer;
        let address = peer.address.clone();
        // Some third-party programs echo the `SERVER_UUID` of the heartbeat they received. Do not mistake that for a
        // connection to this node itself.
        let echoes = server_id == self.own_id
            && presence.is_none()
            && !peer.is_own_port
            && !is_own_address(&self.own_addresses, &address);
        if echoes && !peer.probes.is_course && !std::mem::replace(&mut peer.has_used_own_id, true) {
            let text = format!("peer {address} answers with the id of this node; give each node its own SERVER_ID");
            self.out.log(LogLevel::Warn, text);
        }
        let named = peer.server_id.clone().or_else(|| ServerId::new(address.to_string())).filter(|_| echoes);
        let server_id = named.unwrap_or(server_id);
        if server_id == self.own_id {
            let first_time = !std::mem::replace(&mut peer.is_self, true);
            peer.server_id = None;
            peer.presence = None;
            peer.last_seen = None;
            peer.status = Status::Unknown;
            let asked = self.checks_duplicates && presence.is_some_and(|presence| presence.role == Role::Master);
            if !asked {
                // Check the address again later, because another program may have taken it over by then.
                let stale = peer.heartbeat.disconnect_until(now + SELF_RECHECK_DELAY);
                self.disconnect(stale);
            }
            self.rearm(key);
            if !first_time {
                return;
            }
            let text = format!(
                "peer {address} answers with the id of this node: it is this node itself, or uses a copy of \
                 this node's state directory, so it is ignored"
            );
            return self.out.log(LogLevel::Warn, text);
        }
        self.identify(key, &server_id, presence.as_deref(), now);
        let Some(peer) = self.peers.get_mut(&key) else { return };
        peer.is_self = false;
        peer.has_answered_alive = true;
        let is_new_id = peer.server_id.as_ref() != Some(&server_id);
        // An id equal to the address was only a placeholder, so no real node was replaced.
        let unnamed = |old: &ServerId| old.as_str() == address.to_string();
        let replaced = peer.server_id.replace(server_id.clone()).filter(|old| *old != server_id && !unnamed(old));
        let is_hidden = peer.presence.as_deref().is_some_and(|known| peer.cannot_reach(known));
        if replaced.is_some() || presence.is_some() || is_hidden {
            peer.presence = presence;
        }
        let became_alive = peer.on_answer(rtt, now);
        let stale =
            if replaced.is_some() && peer.probes.on_peer_replaced() { peer.heartbeat.reconnect(now) } else { None };
        if let Some(old) = replaced {
            self.out.notice(RegistryNotice::changed(peer, EventKind::PeerReplaced, format!("was {old}")));
        }
        if became_alive {
            let detail = format!("answered in {}.{:03} ms", micros(rtt) / 1000, micros(rtt) % 1000);
            self.out.notice(RegistryNotice::changed(peer, EventKind::PeerAlive, detail));
        }
        self.disconnect(stale);
        self.probe(key, link, now);
        self.rearm(key);
        self.merge(key, &server_id);
        if is_new_id {
            self.on_new_id(key, now);
        }
        // After a late answer, the next request is due at once.
        self.tick(now);
    }

    /// Whether the pending heartbeat on this link may have reached this node itself or a copy of it, judging by the port
    /// and by the heartbeats that this node has received.
    pub fn may_lead_here(&self, link: LinkId, now: Time) -> bool {
        let Some(peer) = self.row_on(link) else { return true };
        let waited = peer.heartbeat.waited(now);
        let has_arrived = self.heard_itself_at.is_some_and(|at| waited.is_none_or(|waited| now.since(at) <= waited));
        !peer.has_used_own_id && (has_arrived || peer.address.port == self.own_addresses.0.port())
    }

    /// Keeps links that answer with this node's own id open, until [`Registry::confirm_self`] confirms that they lead
    /// to this process.
    pub fn enable_duplicate_check(&mut self) {
        self.checks_duplicates = true;
    }

    /// Closes a link that is confirmed to lead back to this node.
    pub fn confirm_self(&mut self, link: LinkId, now: Time) {
        let stale = self.with_link(link, |peer, _| {
            if peer.is_self { peer.heartbeat.disconnect_until(now + SELF_RECHECK_DELAY) } else { None }
        });
        self.disconnect(stale.flatten());
    }

    /// Adds or updates the row of a native node that has identified itself on an inbound link. Its advertised address
    /// is used only if it matches the connection or a configured peer. Otherwise the connection's host is used, with
    /// the advertised port.
    pub fn on_presence(&mut self, presence: &Presence, remote: SocketAddr, now: Time) {
        if presence.server_id == self.own_id {
            self.heard_itself_at = Some(now);
            return;
        }
        // Workers connect to their master, which does not connect back.
        if presence.role == Role::Worker {
            return;
        }
        let address = self.connect_address(&presence.address, remote);
        let by_id = self.find(|peer| peer.server_id.as_ref() == Some(&presence.server_id));
        let Some(key) = by_id.or_else(|| self.find(|peer| peer.address == address)) else {
            return self.add_discovered(presence, address, now);
        };
        let Some(peer) = self.peers.get_mut(&key) else { return };
        if peer.is_self {
            return;
        }
        let is_hidden = peer.presence.is_none() && peer.cannot_reach(presence);
        if !is_hidden {
            peer.probes.on_native_presence();
        }
        if peer.server_id.as_ref() == Some(&presence.server_id) && !is_hidden {
            peer.presence = Some(Box::new(presence.clone()));
        }
        if peer.status != Status::Alive {
            if peer.learnt == Learnt::Heartbeat && peer.address != address && peer.heartbeat.link().is_none() {
                peer.address = address;
            }
            peer.heartbeat.reconnect_soon(now);
        }
        self.set_occupant(key, Some(ExpectedMaster::from_presence(presence)));
        self.rearm(key);
        self.tick(now);
    }

    /// Handles a native node's announcement that it is leaving.
    pub fn on_peer_left(&mut self, server_id: &ServerId, now: Time) {
        let matches = |peer: &RegistryPeer| peer.server_id.as_ref() == Some(server_id) && peer.status != Status::Left;
        while let Some((&key, peer)) = self.peers.iter_mut().find(|(_, peer)| matches(peer)) {
            peer.mark_lost(Status::Left, now);
            peer.last_error = None;
            // A configured peer may be restarted at any time, so keep reconnecting. A discovered one will connect by
            // itself.
            let due = if peer.learnt == Learnt::Configured { now + self.interval } else { Time::FAR };
            let stale = peer.heartbeat.disconnect_until(due);
            self.out.notice(RegistryNotice::changed(peer, EventKind::PeerLeft, "said goodbye".to_owned()));
            self.disconnect(stale);
            self.rearm(key);
        }
    }

    /// The id of the peer on this link, if the registry opened the link and the peer has answered.
    pub fn peer_of(&self, link: LinkId) -> Option<&ServerId> {
        self.row_on(link)?.server_id.as_ref()
    }

    /// The address to which the registry opened this link.
    pub fn address_of(&self, link: LinkId) -> Option<&Address> {
        Some(&self.row_on(link)?.address)
    }

    /// The row for which the registry has opened this link.
    pub fn row_on(&self, link: LinkId) -> Option<&RegistryPeer> {
        self.peers.get(self.by_link.get(&link)?)
    }

    /// Sets the display name of a peer that does not describe itself, and a remark for users on why loans with it will
    /// fail. The remark lasts until the peer's next answer.
    pub fn set_description(&mut self, link: LinkId, label: String, remark: Option<String>) {
        self.with_link(link, |peer, _| (peer.label, peer.remark) = (peer.server_id.clone().zip(Some(label)), remark));
    }

    /// Whether the registry opened this link.
    pub fn owns_link(&self, link: LinkId) -> bool {
        self.by_link.contains_key(&link)
    }

    /// Open links to native peers.
    pub fn native_links(&self) -> impl Iterator<Item = LinkId> + '_ {
        self.peers.values().filter(|peer| peer.presence.is_some()).filter_map(RegistryPeer::link)
    }

    /// Monitors this address like a configured peer. A worker watches its master in this way.
    pub fn watch(&mut self, address: &Address, now: Time) {
        self.ensure_configured(address, now);
        self.tick(now);
    }

    fn ensure_configured(&mut self, address: &Address, now: Time) -> PeerRowId {
        let known = self.find(|peer| peer.address == *address);
        let key = known.unwrap_or_else(|| self.insert(address.clone(), Learnt::Configured, now));
        self.with_row(key, |peer, _| {
            peer.learnt = Learnt::Configured;
            peer.heartbeat.reconnect_soon(now);
        });
        key
    }

    /// Stops monitoring this address.
    pub fn unwatch(&mut self, address: &Address) {
        if let Some(key) = self.find(|peer| peer.address == *address) {
            self.drop_row(key);
        }
    }

    /// A master's status, how long it has been down, and its address. If it has several rows, the healthiest is used.
    /// `None` if it is unknown.
    pub fn status_of(&self, server_id: &ServerId, now: Time) -> Option<(Status, Duration, Address)> {
        let here = self.rows_of(server_id).filter(|peer| !peer.is_self);
        let best = here.min_by_key(|peer| (peer.status != Status::Alive, now.since(peer.silent_since)))?;
        let silent = if best.status == Status::Alive { Duration::ZERO } else { now.since(best.gone_since) };
        Some((best.status, silent, best.address.clone()))
    }

    /// The name of a peer.
    pub fn name_of(&self, server_id: &ServerId) -> Option<&str> {
        self.rows_of(server_id).find_map(RegistryPeer::name)
    }

    /// The open link to this native peer, if any.
    pub fn native_link_to(&self, server_id: &ServerId) -> Option<LinkId> {
        let rows = self.rows_of(server_id).filter(|peer| peer.presence.is_some());
        rows.filter(|peer| peer.status == Status::Alive).find_map(RegistryPeer::link)
    }

    /// The registry's open link to this peer, if any.
    pub fn link_to(&self, server_id: &ServerId) -> Option<LinkId> {
        self.rows_of(server_id).find_map(RegistryPeer::link)
    }

    /// Sends a heartbeat soon to every connected peer that may be native, because this node's description of itself has
    /// changed.
    pub fn send_heartbeats_now(&mut self, now: Time) {
        let keys: Vec<PeerRowId> = self.by_link.values().copied().collect();
        for key in keys {
            self.with_row(key, |peer, _| {
                if peer.last_seen.is_none() || !peer.has_no_presence() {
                    peer.heartbeat.send_now(now);
                }
            });
        }
        self.tick(now);
    }

    fn add_discovered(&mut self, presence: &Presence, address: Address, now: Time) {
        let learnt = || self.peers.values().filter(|peer| peer.learnt == Learnt::Heartbeat);
        let from_host = learnt().filter(|peer| peer.address.host == address.host).count();
        if learnt().count() >= MAX_DISCOVERED || from_host >= MAX_DISCOVERED_PER_HOST {
            let text = format!("{} at {address} is not added: too many peers were discovered", presence.server_id);
            return self.out.log(LogLevel::Debug, text);
        }
        let detail = format!("{} sent a heartbeat from {address}", presence.name);
        let key = self.insert(address, Learnt::Heartbeat, now);
        if let Some(peer) = self.peers.get_mut(&key) {
            peer.server_id = Some(presence.server_id.clone());
            peer.presence = Some(Box::new(presence.clone()));
            self.out.notice(RegistryNotice::changed(peer, EventKind::PeerLearnt, detail));
        }
        self.tick(now);
        // Set the expected master only after `tick` has started to connect. The peer has just contacted this node, so
        // the first connection need not hide that this node is a master (see `occupants`).
        self.set_occupant(key, Some(ExpectedMaster::from_presence(presence)));
    }

    /// The address at which to reach a node that connects from `remote` and advertises `reported`.
    pub fn connect_address(&self, reported: &Address, remote: SocketAddr) -> Address {
        // All loopback addresses mean this machine. A node may connect from ::1 and listen on 127.0.0.1.
        let looped = |host: &Host| matches!(host, Host::Ip(ip) if ip.is_loopback());
        if remote.ip().to_canonical().is_loopback() && looped(&reported.host) {
            return reported.clone();
        }
        let own = Address { host: Host::Ip(remote.ip().to_canonical()), port: reported.port };
        let configured = || self.find(|peer| peer.learnt == Learnt::Configured && peer.address == *reported).is_some();
        if own != *reported && configured() { reported.clone() } else { own }
    }

    fn insert(&mut self, address: Address, learnt: Learnt, now: Time) -> PeerRowId {
        let key = PeerRowId(self.next_key);
        self.next_key += 1;
        let heartbeat = HeartbeatSender::new(self.interval, self.timeout, now);
        self.peers.insert(key, RegistryPeer::new(address, learnt, heartbeat, now));
        self.rearm(key);
        key
    }

    /// Removes the discovered rows that duplicate a node, after `server_id` has answered on row `key`.
    fn merge(&mut self, key: PeerRowId, server_id: &ServerId) {
        let Some(peer) = self.peers.get(&key) else { return };
        let learnt = peer.learnt;
        let same = |(other, peer): (&PeerRowId, &RegistryPeer)| {
            let same = *other != key && peer.server_id.as_ref() == Some(server_id);
            same.then_some((*other, peer.learnt, peer.status))
        };
        let others: Vec<_> = self.peers.iter().filter_map(same).collect();
        for (other, other_learnt, status) in others {
            if other_learnt == Learnt::Heartbeat {
                self.drop_row(other);
            } else if learnt == Learnt::Heartbeat && status == Status::Alive {
                self.drop_row(key);
                return;
            }
        }
    }

    fn drop_row(&mut self, key: PeerRowId) {
        if let Some(mut peer) = self.peers.remove(&key) {
            self.deadlines.remove(&(peer.due_at, key));
            let stale = peer.heartbeat.disconnect_until(Time::FAR);
            self.disconnect(stale);
        }
    }

    fn disconnect(&mut self, link: Option<LinkId>) {
        if let Some(link) = link {
            self.by_link.remove(&link);
            self.out.push(RegistryEffect::Close { link });
        }
    }

    fn with_link<T>(&mut self, link: LinkId, act: impl FnOnce(&mut RegistryPeer, &mut Rng) -> T) -> Option<T> {
        self.with_row(*self.by_link.get(&link)?, act)
    }

    /// Changes a row, and updates its entry in the deadline queue.
    fn with_row<T>(&mut self, key: PeerRowId, act: impl FnOnce(&mut RegistryPeer, &mut Rng) -> T) -> Option<T> {
        let peer = self.peers.get_mut(&key)?;
        let done = act(peer, &mut self.rng);
        peer.apply_gossip_status();
        self.deadlines.remove(&(peer.due_at, key));
        peer.due_at = peer.due(self.timeout, self.forget);
        self.deadlines.insert((peer.due_at, key));
        Some(done)
    }

    fn find(&self, wanted: impl Fn(&RegistryPeer) -> bool) -> Option<PeerRowId> {
        self.peers.iter().find(|(_, peer)| wanted(peer)).map(|(key, _)| *key)
    }

    /// Whether any peer has neither answered nor refused a connection yet, and so may be slow rather than down.
    pub fn has_untried_peer(&self) -> bool {
        let mut unknown = self.rows().filter(|peer| peer.status == Status::Unknown && !peer.is_self);
        unknown.any(|peer| peer.last_error.is_none() || peer.left_unanswered)
    }

    fn rearm(&mut self, key: PeerRowId) {
        self.with_row(key, |_, _| ());
    }
}

/// Whether `address` leads to this node, which listens on `bind` and advertises `advertise`.
fn is_own_address((bind, advertise): &(SocketAddr, Option<Address>), address: &Address) -> bool {
    let here = match &address.host {
        Host::Ip(ip) => ip.is_loopback() || ip.to_canonical() == bind.ip().to_canonical(),
        Host::Name(name) => name == "localhost",
    };
    advertise.as_ref() == Some(address) || (here && address.port == bind.port())
}

/// Finds the sender's id in a line, as `SERVER_UUID` or `SERVER_ID` in any letter case. `None` if it is missing,
/// perhaps because a long line was cut.
fn sender_id_in(line: &str) -> Option<ServerId> {
    let serde_json::Value::Object(reported) = serde_json::from_str(line).ok()? else { return None };
    let names = |key: &str| ["server_uuid", "server_id"].iter().any(|name| name.eq_ignore_ascii_case(key));
    reported.iter().find(|(key, _)| names(key)).and_then(|(_, name)| ServerId::new(name.as_str()?))
}

impl StateMachine for Registry {
    type Notice = RegistryNotice;

    fn deadline(&self) -> Option<Time> {
        self.deadlines.first().map(|(due, _)| *due).filter(|due| *due < Time::FAR)
    }

    fn tick(&mut self, now: Time) {
        // Handle each row once per tick, so that a row that is due again at once cannot block the others.
        let due: Vec<PeerRowId> =
            self.deadlines.iter().take_while(|(due, _)| *due <= now).map(|(_, key)| *key).collect();
        for key in due {
            self.tick_row(key, now);
            self.rearm(key);
            debug_assert!(
                self.peers.get(&key).is_none_or(|peer| peer.due_at > now),
                "a row that was handled is not due"
            );
        }
    }

    fn compensate_for_suspend(&mut self, lost: Duration, now: Time) {
        let keys: Vec<PeerRowId> = self.peers.keys().copied().collect();
        for key in keys {
            self.with_row(key, |peer, _| {
                peer.silent_since = (peer.silent_since + lost).min(now);
                peer.heartbeat.compensate_for_suspend(lost);
                peer.probes.compensate_for_suspend(lost);
            });
        }
    }

    fn check_invariants(&self) {
        assert_eq!(self.deadlines.len(), self.peers.len(), "each peer has one deadline");
        let mut links = 0;
        for (key, peer) in &self.peers {
            assert!(self.deadlines.contains(&(peer.due_at, *key)), "{key:?} is scheduled at its deadline");
            assert_eq!(peer.due_at, peer.due(self.timeout, self.forget), "{key:?} is armed for what is due");
            assert!(
                peer.last_seen.is_none_or(|seen| seen <= peer.silent_since),
                "silence begins with the last answer or later"
            );
            assert!((peer.status == Status::Unknown) <= peer.last_seen.is_none(), "UNKNOWN has never answered");
            assert!((peer.status == Status::Alive) <= peer.server_id.is_some(), "ALIVE has an id");
            if let Some(link) = peer.heartbeat.link() {
                links += 1;
                assert!(link.is_outbound());
                assert_eq!(self.by_link.get(&link), Some(key), "{key:?} owns its link");
            }
        }
        assert_eq!(links, self.by_link.len(), "each link belongs to a row");
    }

    fn outbox(&mut self) -> Option<&mut Outbox<Self::Notice>> {
        Some(&mut self.out)
    }
}

//! The registry: the table of peers.
//!
//! Peers are configured, or discovered by their own heartbeats. A row stands for an address that this node calls. Its
//! answers show which node is there. If another id answers at an address, it replaces the old one, unless it belongs to
//! another cluster (`occupants`). If a discovered node turns out to be at a configured address, only the configured row
//! remains. So the table contains no outdated rows.

mod deeds;
mod occupants;
mod probes;
mod sparing;
mod views;

use std::net::SocketAddr;
use std::time::Duration;

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::links::LinkOwner;
use mutirao_state_machine::masters::Occupant;
use mutirao_state_machine::rng::Rng;
use mutirao_state_machine::{Config, LinkId, LogLevel, Outbox, Output, StateMachine};
use mutirao_wire::time::{Seconds, Time, micros};
use mutirao_wire::{Address, EventKind, HeartbeatAnswer, Host, Learnt, Presence, Role, ServerId, Status, is_error};

pub use self::probes::LoadError;
pub(crate) use self::probes::Probes;
pub use self::views::{Neighbour, ThirdPartyTarget};
use super::heartbeat::{Heartbeat, Step};
use super::peer::Peer;

/// The most discovered peers. Anyone who can connect can add one. Configured peers do not count.
pub(crate) const MAX_LEARNT: usize = 1024;

/// The most discovered peers of one host, so that a host that invents ids leaves room for others. Enough for a class
/// that shares one machine.
pub const MAX_LEARNT_PER_HOST: usize = 256;

/// A peer that answered with this node's own id is called again after this time, because another program may have
/// replaced it.
const SELF_AGAIN: Duration = Duration::from_secs(60);

/// The most heartbeat steps for one peer in one tick. Two can follow directly on each other.
const STEPS: usize = 4;

type Effect = mutirao_state_machine::Effect<Notice>;

/// What [`Registry`] tells the rest of the node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Notice {
    /// Send a heartbeat.
    Ask { link: LinkId, sequence: u64 },
    /// Send a heartbeat that has no other field than `TASK`.
    AskPlainly { link: LinkId },
    /// Send `HELLO`, and pass its answer to [`Registry::hello_answered`].
    AskHello { link: LinkId },
    /// Send `LOAD` on a connection of its own, and pass the outcome to [`Registry::load_answered`].
    AskLoad { address: Address },
    /// A peer has come, gone or changed its status. The node publishes the event.
    Changed { kind: EventKind, server_id: Option<ServerId>, address: Address, detail: String },
}

impl Notice {
    fn changed(peer: &Peer, kind: EventKind, detail: String) -> Notice {
        Notice::Changed { kind, server_id: peer.server_id.clone(), address: peer.address.clone(), detail }
    }
}

/// The number of a row. Never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Key(u64);

/// The table of peers.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Registry {
    own_id: ServerId,
    /// The address on which this node listens, and the one that it advertises.
    own: (SocketAddr, Option<Address>),
    interval: Duration,
    timeout: Duration,
    forget: Duration,
    peers: SortedMap<Key, Peer>,
    /// When each row is due. Contains each row once, at its `armed` time.
    agenda: SortedSet<(Time, Key)>,
    by_link: SortedMap<LinkId, Key>,
    /// The row from which [`Registry::call_next`] goes on.
    turn: Option<Key>,
    next_turn: Time,
    next_key: u64,
    next_link: u64,
    rng: Rng,
    out: Outbox<Notice>,
    /// Whether the group checks if a node that answers with this node's own id is this node itself.
    asks_doubles: bool,
    /// Only a master remembers occupants. A worker serves the master at the address that it is given.
    is_master: bool,
    has_unstored_occupants: bool,
    has_probes: bool,
}

impl Registry {
    pub fn new(config: &Config, own_id: ServerId, seed: u64, now: Time) -> Registry {
        let mut registry = Registry {
            own_id,
            own: (config.bind, config.advertise.clone()),
            interval: config.interval,
            timeout: config.timeout,
            forget: config.forget,
            peers: SortedMap::new(),
            agenda: SortedSet::new(),
            by_link: SortedMap::new(),
            turn: None,
            next_turn: now,
            next_key: 0,
            next_link: 0,
            rng: Rng::new(seed),
            out: Outbox::default(),
            asks_doubles: false,
            is_master: config.role == Role::Master,
            has_unstored_occupants: false,
            has_probes: false,
        };
        let once: SortedSet<&Address> = config.peers.iter().collect();
        for address in once {
            let key = registry.insert(address.clone(), Learnt::Configured, now);
            registry.on_row(key, |peer, _| peer.is_named = true);
        }
        registry
    }

    fn tick_row(&mut self, key: Key, now: Time) {
        let timeout = self.timeout;
        let forget = self.forget;
        let Some(peer) = self.peers.get_mut(&key) else { return };
        if peer.timeout_due(timeout) <= now {
            peer.lost(Status::Timeout, now);
            peer.beat.ask_again(now);
            peer.probes.heartbeat_failed();
            let detail = format!("no answer for {} s", Seconds(now.since(peer.silent)));
            // An answer on the old connection would come too late, and a new connection may work.
            let stale = if peer.beat.is_patient() { None } else { peer.beat.redial(now) };
            self.out.notice(Notice::changed(peer, EventKind::PeerTimeout, detail));
            self.hang_up(stale);
        }
        let Some(peer) = self.peers.get_mut(&key) else { return };
        if peer.forget_due(forget) <= now {
            self.out.notice(Notice::changed(peer, EventKind::PeerForgotten, format!("gone for {} s", Seconds(forget))));
            return self.drop_row(key);
        }
        self.tick_probes(key, now);
        for _ in 0..STEPS {
            let Some(peer) = self.peers.get_mut(&key) else { return };
            match peer.beat.tick(now, &mut self.rng) {
                None => break,
                Some(Step::Ask { link, sequence }) => {
                    // The connection works, so earlier problems are over.
                    peer.trouble = None;
                    if peer.may_push_here(self.is_master) {
                        peer.beat.be_patient();
                    }
                    let notice = self.heartbeat_notice(key, link, sequence, now);
                    self.out.notice(notice);
                }
                Some(Step::HangUp { link }) => {
                    peer.mute = true;
                    peer.probes.heartbeat_failed();
                    peer.trouble.get_or_insert_with(|| "it accepted the connection but did not answer".to_owned());
                    let works_silently = peer.deed.is_some() && peer.seen.is_none();
                    if !self.is_master && works_silently && peer.beat.failures() >= deeds::OTHER_FORMS {
                        peer.beat.be_patient();
                    }
                    self.hang_up(Some(link));
                }
                Some(Step::Dial { within }) => {
                    let link = LinkOwner::Registry.link(self.next_link);
                    self.next_link += 1;
                    peer.beat.dialling(link);
                    peer.is_masked = peer.occupant.is_some();
                    self.by_link.insert(link, key);
                    self.out.output(Output::Open { link, address: peer.address.clone(), within });
                }
            }
        }
    }

    /// A requested connection is open.
    pub fn opened(&mut self, link: LinkId, local: SocketAddr, remote: SocketAddr, now: Time) {
        let is_own_port = local.ip() == remote.ip() && remote.port() == self.own.0.port();
        self.on_link(link, |peer, _| {
            peer.is_own_port = is_own_port;
            peer.beat.opened(now);
        });
        self.tick(now);
    }

    /// A requested connection could not be made.
    pub fn refused(&mut self, link: LinkId, reason: String, now: Time) {
        self.on_link(link, |peer, rng| {
            peer.beat.refused(now, rng);
            peer.probes.refused();
            peer.mute = false;
            peer.deed = None;
            peer.pushes = false;
            peer.trouble = Some(reason);
            peer.refusal = None;
        });
        self.by_link.remove(&link);
    }

    /// A connection to a peer was closed.
    pub fn closed(&mut self, link: LinkId, reason: String, now: Time) {
        self.on_link(link, |peer, rng| {
            if peer.beat.is_quiet() {
                peer.silent = now;
            }
            if peer.beat.closed(now, rng) {
                peer.mute = true;
                peer.has_hung_up = true;
                peer.probes.heartbeat_failed();
                peer.trouble.get_or_insert_with(|| format!("it accepted the connection but did not answer: {reason}"));
            }
        });
        self.by_link.remove(&link);
    }

    /// The peer answered the heartbeat with an error, so it is alive. If the error `may_be_about_form`, the next
    /// connection tries the plain heartbeat.
    pub fn rejected(&mut self, link: LinkId, reason: String, may_be_about_form: bool, now: Time) {
        let Some(&key) = self.by_link.get(&link) else { return };
        let waited = self.peers.get(&key).filter(|peer| peer.is_stranger()).and_then(|peer| peer.beat.waited(now));
        if let Some(rtt) = waited {
            self.replied(key, None, rtt, now);
        }
        let stale = self.on_link(link, |peer, rng| {
            peer.trouble = Some(reason);
            if waited.is_some() && may_be_about_form {
                peer.probes.heartbeat_rejected();
            }
            peer.beat.rejected(now, rng)
        });
        self.hang_up(stale.flatten());
    }

    /// The peer answered a heartbeat and then sent a task, as if this node were a worker. Each further heartbeat would
    /// make it send another task, so heartbeats pause as long as connections to it are open. Returns `false` if it has
    /// not answered.
    pub fn gives_tasks(&mut self, link: LinkId) -> bool {
        let quiet = self.on_link(link, |peer, _| {
            let known = peer.beat.is_quiet();
            let quiet = peer.seen.is_some() && peer.beat.fall_quiet();
            (quiet, (quiet && !known).then(|| peer.address.clone()))
        });
        let Some((quiet, news)) = quiet else { return false };
        if let Some(address) = news {
            let text = format!(
                "peer {address} answers heartbeats with tasks, as if this master were a worker: it gets no more heartbeats, and counts \
                 as ALIVE while it can be connected to"
            );
            self.out.log(LogLevel::Info, text);
        }
        quiet
    }

    /// Pauses heartbeats on this link while a task from it runs, because the master waits for the result. Returns the
    /// peer's address.
    pub fn pause(&mut self, link: LinkId) -> Option<Address> {
        self.on_link(link, |peer, _| {
            peer.beat.fall_quiet();
            peer.keep_connection();
            peer.address.clone()
        })
    }

    /// Resumes heartbeats, on this link or the next one.
    pub fn go_on(&mut self, link: LinkId, now: Time) {
        self.on_link(link, |peer, _| {
            if peer.beat.is_quiet() {
                peer.silent = now;
                peer.beat.ask_again(now);
            }
        });
    }

    /// The peer sent something that is not an answer to a heartbeat. For a foreign program, this is still a sign of
    /// life.
    pub fn stray(&mut self, link: LinkId, line: &str, now: Time) {
        let Some(&key) = self.by_link.get(&link) else { return };
        let Some(peer) = self.peers.get_mut(&key) else { return };
        let is_prompt = self.is_master || peer.beat.waited(now).is_some_and(|waited| waited <= deeds::PROMPT);
        let waited = if peer.is_stranger() && is_prompt { peer.beat.answered(None, now) } else { None };
        if let Some(rtt) = waited {
            if is_error(line.as_bytes()) {
                peer.probes.heartbeat_rejected();
            }
            self.replied(key, named_in(line), rtt, now);
        }
        if let Some(peer) = self.peers.get_mut(&key) {
            peer.trouble = Some(format!("it answered `{line}`; expected RESPONSE ALIVE with SERVER_ID or SERVER_UUID"));
        }
        self.tick(now);
    }

    /// A foreign program has answered a heartbeat in some way. `named` is its id, if the answer contains one. Otherwise
    /// its address serves as id.
    fn replied(&mut self, key: Key, named: Option<ServerId>, rtt: Duration, now: Time) {
        let named = named.filter(|named| *named != self.own_id);
        let Some(peer) = self.peers.get_mut(&key) else { return };
        let known = named.or_else(|| peer.server_id.take()).or_else(|| ServerId::new(peer.address.to_string()));
        let Some(server_id) = known else { return };
        peer.is_self = false;
        peer.server_id = Some(server_id.clone());
        if peer.answered(rtt, now) {
            let detail = "answered the heartbeat, but not with ALIVE".to_owned();
            self.out.notice(Notice::changed(peer, EventKind::PeerAlive, detail));
        }
        self.identify(key, &server_id, None, now);
        self.rearm(key);
    }

    /// Handles the answer to a heartbeat. `echo` is the ID of the answer. Foreign peers send none.
    pub fn answered(&mut self, link: LinkId, echo: Option<&str>, answer: HeartbeatAnswer, now: Time) {
        let Some(&key) = self.by_link.get(&link) else { return };
        let Some(peer) = self.peers.get_mut(&key) else { return };
        if answer.presence.is_none() && peer.takes_second_answer() {
            return;
        }
        let Some(rtt) = peer.beat.answered(echo, now) else { return };
        let HeartbeatAnswer { server_id, presence } = answer;
        let address = peer.address.clone();
        // Some foreign programs answer with the SERVER_UUID of the sender.
        let echoes = server_id == self.own_id && presence.is_none() && !peer.is_own_port && !is_at(&self.own, &address);
        let named = peer.server_id.clone().or_else(|| ServerId::new(address.to_string())).filter(|_| echoes);
        let server_id = named.unwrap_or(server_id);
        if server_id == self.own_id {
            let news = !std::mem::replace(&mut peer.is_self, true);
            peer.server_id = None;
            peer.presence = None;
            peer.seen = None;
            peer.status = Status::Unknown;
            let asked = self.asks_doubles && presence.is_some_and(|presence| presence.role == Role::Master);
            if !asked {
                // Another program may use this address later.
                let stale = peer.beat.rest(now + SELF_AGAIN);
                self.hang_up(stale);
            }
            self.rearm(key);
            if !news {
                return;
            }
            let text = format!(
                "peer {address} answers with the id of this node: it is this node itself, or runs on a copy of its state; \
                 it is ignored"
            );
            return self.out.log(LogLevel::Warn, text);
        }
        self.identify(key, &server_id, presence.as_deref(), now);
        let Some(peer) = self.peers.get_mut(&key) else { return };
        peer.is_self = false;
        peer.has_said_alive = true;
        // An id that is just the address was only a substitute, so no real node was replaced.
        let unnamed = |old: &ServerId| old.as_str() == address.to_string();
        let replaced = peer.server_id.replace(server_id.clone()).filter(|old| *old != server_id && !unnamed(old));
        let is_hidden = peer.presence.as_deref().is_some_and(|known| peer.cannot_reach(known));
        if replaced.is_some() || presence.is_some() || is_hidden {
            peer.presence = presence;
        }
        let back = peer.answered(rtt, now);
        let stale = if replaced.is_some() && peer.probes.replaced() { peer.beat.redial(now) } else { None };
        if let Some(old) = replaced {
            self.out.notice(Notice::changed(peer, EventKind::PeerReplaced, format!("was {old}")));
        }
        if back {
            let detail = format!("answered in {}.{:03} ms", micros(rtt) / 1000, micros(rtt) % 1000);
            self.out.notice(Notice::changed(peer, EventKind::PeerAlive, detail));
        }
        self.hang_up(stale);
        self.probe(key, link, now);
        self.rearm(key);
        self.merge(key, &server_id);
        // After a late answer, the next request is due at once.
        self.tick(now);
    }

    /// From now on, links on which this node's own id answers stay open until [`Registry::is_self`] confirms that it is
    /// this node.
    pub fn ask_doubles(&mut self) {
        self.asks_doubles = true;
    }

    /// This link leads back to this node.
    pub fn is_self(&mut self, link: LinkId, now: Time) {
        let stale = self.on_link(link, |peer, _| if peer.is_self { peer.beat.rest(now + SELF_AGAIN) } else { None });
        self.hang_up(stale.flatten());
    }

    /// A native node has identified itself on an accepted link. Updates its row, or adds one. The address that it names
    /// is used only if it matches the connection or a configured peer. Otherwise the address of the connection is used,
    /// with the port that the node names.
    pub fn heard(&mut self, presence: &Presence, remote: SocketAddr, now: Time) {
        // Workers call their master. A master does not call them back.
        if presence.server_id == self.own_id || presence.role == Role::Worker {
            return;
        }
        let called = self.callable(&presence.address, remote);
        let by_id = self.find(|peer| peer.server_id.as_ref() == Some(&presence.server_id));
        let Some(key) = by_id.or_else(|| self.find(|peer| peer.address == called)) else {
            return self.learn(presence, called, now);
        };
        let Some(peer) = self.peers.get_mut(&key) else { return };
        if peer.is_self {
            return;
        }
        let is_hidden = peer.presence.is_none() && peer.cannot_reach(presence);
        if !is_hidden {
            peer.probes.heard_native();
        }
        if peer.server_id.as_ref() == Some(&presence.server_id) && !is_hidden {
            peer.presence = Some(Box::new(presence.clone()));
        }
        if peer.status != Status::Alive {
            if peer.learnt == Learnt::Heartbeat && peer.address != called && peer.beat.link().is_none() {
                peer.address = called;
            }
            peer.beat.nudge(now);
        }
        self.set_occupant(key, Some(Occupant::of(presence)));
        self.rearm(key);
        self.tick(now);
    }

    /// The native node with this id has said goodbye.
    pub fn left(&mut self, server_id: &ServerId, now: Time) {
        let is_it = |peer: &Peer| peer.server_id.as_ref() == Some(server_id) && peer.status != Status::Left;
        while let Some((&key, peer)) = self.peers.iter_mut().find(|(_, peer)| is_it(peer)) {
            peer.lost(Status::Left, now);
            peer.trouble = None;
            // A configured peer may be restarted at any time, so keep calling it. A discovered one will call by itself.
            let due = if peer.learnt == Learnt::Configured { now + self.interval } else { Time::FAR };
            let stale = peer.beat.rest(due);
            self.out.notice(Notice::changed(peer, EventKind::PeerLeft, "said goodbye".to_owned()));
            self.hang_up(stale);
            self.rearm(key);
        }
    }

    /// The id of the peer on this link, if the registry opened the link and the peer has answered.
    pub fn peer_of(&self, link: LinkId) -> Option<&ServerId> {
        self.peers.get(self.by_link.get(&link)?)?.server_id.as_ref()
    }

    /// The address that the registry has called for this link.
    pub fn address_of(&self, link: LinkId) -> Option<&Address> {
        Some(&self.peers.get(self.by_link.get(&link)?)?.address)
    }

    /// The row for which the registry has opened this link.
    pub fn row_on(&self, link: LinkId) -> Option<&Peer> {
        self.peers.get(self.by_link.get(&link)?)
    }

    /// Sets what users see about a peer without a presence. The remark lasts until its next answer.
    pub fn describe(&mut self, link: LinkId, label: String, remark: Option<String>) {
        self.on_link(link, |peer, _| (peer.label, peer.remark) = (peer.server_id.clone().zip(Some(label)), remark));
    }

    /// Whether the registry opened this link.
    pub fn peer_of_link(&self, link: LinkId) -> bool {
        self.by_link.contains_key(&link)
    }

    /// Open links to native peers.
    pub fn native_links(&self) -> impl Iterator<Item = LinkId> + '_ {
        self.peers.values().filter(|peer| peer.presence.is_some()).filter_map(Peer::link)
    }

    /// Keeps calling this address like a configured peer. A worker watches its master in this way.
    pub fn watch(&mut self, address: &Address, now: Time) {
        self.keep_calling(address, now);
        self.tick(now);
    }

    fn keep_calling(&mut self, address: &Address, now: Time) -> Key {
        let known = self.find(|peer| peer.address == *address);
        let key = known.unwrap_or_else(|| self.insert(address.clone(), Learnt::Configured, now));
        self.on_row(key, |peer, _| {
            peer.learnt = Learnt::Configured;
            peer.beat.nudge(now);
        });
        key
    }

    /// Stops calling this address.
    pub fn unwatch(&mut self, address: &Address) {
        if let Some(key) = self.find(|peer| peer.address == *address) {
            self.drop_row(key);
        }
    }

    /// Status, time of silence and address of the master with this id. If it has several rows, the best one counts.
    /// `None` if it is unknown.
    pub fn standing_of(&self, server_id: &ServerId, now: Time) -> Option<(Status, Duration, Address)> {
        let here = self.peers.values().filter(|peer| !peer.is_self && peer.server_id.as_ref() == Some(server_id));
        let best = here.min_by_key(|peer| (peer.status != Status::Alive, now.since(peer.silent)))?;
        let silent = if best.status == Status::Alive { Duration::ZERO } else { now.since(best.gone) };
        Some((best.status, silent, best.address.clone()))
    }

    /// The name of a peer.
    pub fn name_of(&self, server_id: &ServerId) -> Option<&str> {
        self.peers.values().filter(|peer| peer.server_id.as_ref() == Some(server_id)).find_map(Peer::name)
    }

    /// The open link to this native peer, if any.
    pub fn native_link_to(&self, server_id: &ServerId) -> Option<LinkId> {
        let its =
            self.peers.values().filter(|peer| peer.presence.is_some() && peer.server_id.as_ref() == Some(server_id));
        its.filter(|peer| peer.status == Status::Alive).find_map(Peer::link)
    }

    /// The registry's open link to this peer, if any.
    pub fn link_to(&self, server_id: &ServerId) -> Option<LinkId> {
        let its = self.peers.values().filter(|peer| peer.server_id.as_ref() == Some(server_id));
        its.into_iter().find_map(Peer::link)
    }

    /// What this node says about itself has changed: sends a heartbeat soon to every connected peer that may be native.
    pub fn hurry(&mut self, now: Time) {
        let keys: Vec<Key> = self.by_link.values().copied().collect();
        for key in keys {
            self.on_row(key, |peer, _| {
                if peer.seen.is_none() || !peer.is_stranger() {
                    peer.beat.hurry(now);
                }
            });
        }
        self.tick(now);
    }

    fn learn(&mut self, presence: &Presence, called: Address, now: Time) {
        let learnt = || self.peers.values().filter(|peer| peer.learnt == Learnt::Heartbeat);
        let from_host = learnt().filter(|peer| peer.address.host == called.host).count();
        if learnt().count() >= MAX_LEARNT || from_host >= MAX_LEARNT_PER_HOST {
            let text = format!("{} at {called} is not added: too many peers were discovered", presence.server_id);
            return self.out.log(LogLevel::Debug, text);
        }
        let detail = format!("{} called from {called}", presence.name);
        let key = self.insert(called, Learnt::Heartbeat, now);
        if let Some(peer) = self.peers.get_mut(&key) {
            peer.server_id = Some(presence.server_id.clone());
            peer.presence = Some(Box::new(presence.clone()));
            self.out.notice(Notice::changed(peer, EventKind::PeerLearnt, detail));
        }
        self.tick(now);
        // The node has just called from there, so only later connections are masked.
        self.set_occupant(key, Some(Occupant::of(presence)));
    }

    /// Where a node may be called that connects from `remote` and names the address `said`.
    pub fn callable(&self, said: &Address, remote: SocketAddr) -> Address {
        // All loopback addresses mean this machine. A node may call from ::1 and listen on 127.0.0.1.
        let looped = |host: &Host| matches!(host, Host::Ip(ip) if ip.is_loopback());
        if remote.ip().to_canonical().is_loopback() && looped(&said.host) {
            return said.clone();
        }
        let own = Address { host: Host::Ip(remote.ip().to_canonical()), port: said.port };
        let configured = || self.find(|peer| peer.learnt == Learnt::Configured && peer.address == *said).is_some();
        if own != *said && configured() { said.clone() } else { own }
    }

    fn insert(&mut self, address: Address, learnt: Learnt, now: Time) -> Key {
        let key = Key(self.next_key);
        self.next_key += 1;
        let beat = Heartbeat::new(self.interval, self.timeout, now);
        self.peers.insert(key, Peer::new(address, learnt, beat, now));
        self.rearm(key);
        key
    }

    /// `server_id` has answered on the row `key`: removes discovered rows of the same node.
    fn merge(&mut self, key: Key, server_id: &ServerId) {
        let Some(peer) = self.peers.get(&key) else { return };
        let learnt = peer.learnt;
        let same = |(other, peer): (&Key, &Peer)| {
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

    fn drop_row(&mut self, key: Key) {
        if let Some(mut peer) = self.peers.remove(&key) {
            self.agenda.remove(&(peer.armed, key));
            let stale = peer.beat.rest(Time::FAR);
            self.hang_up(stale);
        }
    }

    fn hang_up(&mut self, link: Option<LinkId>) {
        if let Some(link) = link {
            self.by_link.remove(&link);
            self.out.push(Effect::Close { link });
        }
    }

    fn on_link<T>(&mut self, link: LinkId, act: impl FnOnce(&mut Peer, &mut Rng) -> T) -> Option<T> {
        self.on_row(*self.by_link.get(&link)?, act)
    }

    /// Changes a row, and moves it to its new place on the agenda.
    fn on_row<T>(&mut self, key: Key, act: impl FnOnce(&mut Peer, &mut Rng) -> T) -> Option<T> {
        let peer = self.peers.get_mut(&key)?;
        let done = act(peer, &mut self.rng);
        peer.follow_hearsay();
        self.agenda.remove(&(peer.armed, key));
        peer.armed = peer.due(self.timeout, self.forget);
        self.agenda.insert((peer.armed, key));
        Some(done)
    }

    fn find(&self, wanted: impl Fn(&Peer) -> bool) -> Option<Key> {
        self.peers.iter().find(|(_, peer)| wanted(peer)).map(|(key, _)| *key)
    }

    /// Whether a peer has neither answered nor refused yet. It may only be slow.
    pub fn has_untried_peer(&self) -> bool {
        self.find(|peer| peer.status == Status::Unknown && (peer.trouble.is_none() || peer.mute) && !peer.is_self)
            .is_some()
    }

    fn rearm(&mut self, key: Key) {
        self.on_row(key, |_, _| ());
    }
}

/// Whether this address leads to this node, which listens on the first and advertises the second.
fn is_at((bind, advertise): &(SocketAddr, Option<Address>), address: &Address) -> bool {
    let here = match &address.host {
        Host::Ip(ip) => ip.is_loopback() || ip.to_canonical() == bind.ip().to_canonical(),
        Host::Name(name) => name == "localhost",
    };
    advertise.as_ref() == Some(address) || (here && address.port == bind.port())
}

/// Finds the sender's id in a line, as `SERVER_UUID` or `SERVER_ID` in any letter case. `None` if it is missing,
/// perhaps because a long line was cut.
fn named_in(line: &str) -> Option<ServerId> {
    let serde_json::Value::Object(said) = serde_json::from_str(line).ok()? else { return None };
    let names = |key: &str| ["server_uuid", "server_id"].iter().any(|name| name.eq_ignore_ascii_case(key));
    said.iter().find(|(key, _)| names(key)).and_then(|(_, name)| ServerId::new(name.as_str()?))
}

impl StateMachine for Registry {
    type Notice = Notice;

    fn deadline(&self) -> Option<Time> {
        self.agenda.first().map(|(due, _)| *due).filter(|due| *due < Time::FAR)
    }

    fn tick(&mut self, now: Time) {
        // Handle each row once per tick, so that a row that is due again at once cannot block the others.
        let due: Vec<Key> = self.agenda.iter().take_while(|(due, _)| *due <= now).map(|(_, key)| *key).collect();
        for key in due {
            self.tick_row(key, now);
            self.rearm(key);
            debug_assert!(
                self.peers.get(&key).is_none_or(|peer| peer.armed > now),
                "a row that was handled is not due"
            );
        }
    }

    fn excuse(&mut self, lost: Duration, now: Time) {
        let keys: Vec<Key> = self.peers.keys().copied().collect();
        for key in keys {
            self.on_row(key, |peer, _| {
                peer.silent = (peer.silent + lost).min(now);
                peer.beat.excuse(lost);
                peer.probes.excuse(lost);
            });
        }
    }

    fn check_invariants(&self) {
        assert_eq!(self.agenda.len(), self.peers.len(), "each row is on the agenda once");
        let mut links = 0;
        for (key, peer) in &self.peers {
            assert!(self.agenda.contains(&(peer.armed, *key)), "{key:?} is on the agenda at its time");
            assert_eq!(peer.armed, peer.due(self.timeout, self.forget), "{key:?} is armed for what is due");
            assert!(peer.seen.is_none_or(|seen| seen <= peer.silent), "silence begins with the last answer or later");
            assert!((peer.status == Status::Unknown) <= peer.seen.is_none(), "UNKNOWN has never answered");
            assert!((peer.status == Status::Alive) <= peer.server_id.is_some(), "ALIVE has an id");
            if let Some(link) = peer.beat.link() {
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

//! Detects what a peer implements, so that a program with only the protocol's four basic tasks is a full peer.
//!
//! The four basic tasks are `HEARTBEAT`, `LOAD`, `REDIRECT` and `ELECT`. A *plain* heartbeat has no field other than
//! `TASK`, whereas the *full* one also describes this node.
//!
//! | probe | sent to | shows |
//! |---|---|---|
//! | the plain heartbeat | a configured peer that ignores or rejects the full one | whether it knows only that line |
//! | `HELLO` | a peer that describes itself as a master | its protocol number, or that it only copies the form of our heartbeat |
//! | `LOAD` | a third-party peer, after each heartbeat | its load |
//!
//! `HELLO` is sent on the heartbeat connection. A native node answers in order, so an answer to the next heartbeat
//! proves that the peer has skipped it, however slow the network is. `LOAD` gets its own connection, so a program that
//! hangs or disconnects on it stays ALIVE. Programs that use the course's protocol generations are never sent `LOAD`.
//!
//! Only these probes decide what a peer implements, because any program can copy the form of a native heartbeat. A
//! peer that closes the connection three times also counts as third-party. A time limit would mistake a slow native
//! master for one, and founding a group without it would give two groups.

use std::time::Duration;

use mutirao_state_machine::masters::Implementation;
use mutirao_state_machine::{LinkId, LogLevel};
use mutirao_wire::third_party::PeerLoad;
use mutirao_wire::time::{Backoff, Time};
use mutirao_wire::{Address, Learnt, LoadField, Protocol, Role, Status};

use super::{PeerRowId, Registry, RegistryNotice};
use crate::peer::RegistryPeer;

/// How long to wait for an answer to the first heartbeat before also sending a plain one. The probe for the protocol of
/// generation 2026/2 is sent before this delay ends.
const PLAIN_HEARTBEAT_DELAY: Duration = Duration::from_secs(2);

/// A peer is considered third-party once it has closed this many consecutive connections instead of answering `HELLO`.
const MAX_DISCONNECTS: u8 = 3;

/// A peer that reached `MAX_DISCONNECTS` is sent `HELLO` again after this time, in case its connections had merely
/// broken.
const HELLO_RETRY_DELAY: Duration = Duration::from_secs(60);

/// The minimum and maximum backoff after a failed `LOAD`.
const LOAD_BACKOFF: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(30));

/// The state of probing with the plain heartbeat, `{"TASK":"HEARTBEAT"}` without other fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum PlainHeartbeat {
    #[default]
    Unused,
    /// At this time, a plain heartbeat is sent in addition to the unanswered full one.
    Due(Time),
    /// A plain heartbeat was sent after this connection's first, full heartbeat went unanswered. A slow peer may still
    /// answer both.
    Added,
    /// The peer has answered with an error, so the next heartbeat is plain.
    Next,
    /// A plain heartbeat was sent instead of a full one, and is awaiting its answer.
    Replaced,
    /// The peer has rejected the plain heartbeat too.
    Rejected,
    /// The peer answers only plain heartbeats.
    Required,
}

/// Why a peer's load is unknown.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum LoadError {
    /// The peer answered `FORBIDDEN`, as a native master's heartbeat-only port does.
    Forbidden,
    /// The peer does not know the task, or has not answered in time.
    Unanswered,
    /// The peer refused the heartbeat connection.
    Unreachable,
    /// The peer's answer is invalid, for this reason.
    Invalid(String),
}

/// What the probes have shown about the program at an address.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct CapabilityProbes {
    plain: PlainHeartbeat,
    /// Whether the peer has answered in the form of one of the course's generations.
    pub(super) is_course: bool,
    /// The values of the load that the peer's last heartbeat answer has omitted, although it had the native form.
    pub(crate) omitted: Vec<LoadField>,
    pub(crate) implementation: Implementation,
    /// The number in the last answer to `HELLO`.
    pub(crate) protocol: Protocol,
    /// The link on which `HELLO` is pending.
    hello_link: Option<LinkId>,
    hello_due: Time,
    disconnects: u8,
    /// The outcome of the last `LOAD`.
    pub(crate) load: Option<Result<PeerLoad, LoadError>>,
    /// The earliest time for the next `LOAD`. [`Time::FAR`] while one is pending.
    load_due: Time,
    load_failures: u32,
}

impl CapabilityProbes {
    /// When the plain heartbeat is due.
    pub(crate) fn deadline(&self) -> Time {
        if let PlainHeartbeat::Due(due) = self.plain { due } else { Time::FAR }
    }

    /// Extends the deadline by the time for which this process was suspended.
    pub(super) fn compensate_for_suspend(&mut self, lost: Duration) {
        if let PlainHeartbeat::Due(due) = &mut self.plain {
            *due = *due + lost;
        }
    }

    /// Handles an unanswered heartbeat. The next connection starts with the full format again.
    pub(super) fn on_heartbeat_failed(&mut self) {
        if self.plain != PlainHeartbeat::Rejected {
            self.plain = PlainHeartbeat::Unused;
        }
    }

    /// Handles a heartbeat error that a native node would not send.
    pub(super) fn on_heartbeat_rejected(&mut self) {
        self.plain = match self.plain {
            PlainHeartbeat::Replaced | PlainHeartbeat::Rejected => PlainHeartbeat::Rejected,
            PlainHeartbeat::Required => PlainHeartbeat::Unused,
            _ => PlainHeartbeat::Next,
        };
    }

    /// Records that the peer has identified itself as a native node on an inbound connection.
    pub(super) fn on_native_presence(&mut self) {
        if self.plain == PlainHeartbeat::Required {
            self.plain = PlainHeartbeat::Unused;
        }
    }

    /// Resets the probes after a refused connection, because the program may come back changed. Any pending `LOAD` is
    /// ignored.
    pub(super) fn on_connect_failed(&mut self) {
        let omitted = std::mem::take(&mut self.omitted);
        *self = CapabilityProbes {
            implementation: self.implementation,
            protocol: self.protocol,
            omitted,
            load: Some(Err(LoadError::Unreachable)),
            ..CapabilityProbes::default()
        };
    }

    /// Whether `HELLO` is pending.
    pub(crate) fn awaits_hello(&self) -> bool {
        self.hello_link.is_some()
    }

    /// Resets the probes after a node with a different id has answered, keeping only what that answer showed about its
    /// message format. Returns true if only plain heartbeats were being sent. The caller must then reconnect and try a
    /// full one, because a native node does not describe itself in answer to plain ones.
    pub(super) fn on_peer_replaced(&mut self) -> bool {
        let was_plain = self.plain == PlainHeartbeat::Required;
        let plain = if was_plain { PlainHeartbeat::Unused } else { self.plain };
        let omitted = std::mem::take(&mut self.omitted);
        *self = CapabilityProbes { plain, is_course: self.is_course, omitted, ..CapabilityProbes::default() };
        was_plain
    }

    fn conclude(&mut self, implementation: Implementation, ask_again: Time) {
        self.implementation = implementation;
        self.protocol = Protocol::OWN;
        self.hello_link = None;
        self.disconnects = 0;
        self.hello_due = ask_again;
    }
}

impl RegistryPeer {
    /// Whether this answer, which has no self-description, is the second one from a slow peer that was sent both a full
    /// and a plain heartbeat. If so, records that the peer does not need plain heartbeats.
    pub(super) fn takes_second_answer(&mut self) -> bool {
        let is_second = self.probes.plain == PlainHeartbeat::Added && self.heartbeat.has_answered();
        if is_second {
            self.probes.plain = PlainHeartbeat::Unused;
        }
        is_second
    }
}

impl Registry {
    /// Enables capability probes, which only masters send. Without them, every peer that describes itself counts as
    /// native.
    pub fn enable_probes(&mut self) {
        self.has_probes = self.is_master;
    }

    /// The notice for a heartbeat that is due on this row.
    pub(super) fn heartbeat_notice(
        &mut self,
        key: PeerRowId,
        link: LinkId,
        sequence: u64,
        now: Time,
    ) -> RegistryNotice {
        let full = RegistryNotice::SendHeartbeat { link, sequence };
        let Some(peer) = self.peers.get_mut(&key) else { return full };
        if !self.has_probes || peer.learnt != Learnt::Configured {
            return full;
        }
        match peer.probes.plain {
            PlainHeartbeat::Required => return RegistryNotice::SendPlainHeartbeat { link },
            PlainHeartbeat::Next => {
                peer.probes.plain = PlainHeartbeat::Replaced;
                return RegistryNotice::SendPlainHeartbeat { link };
            }
            PlainHeartbeat::Rejected => {}
            _ if peer.heartbeat.has_answered() => {}
            // The peer has answered on another connection, perhaps only because it was sent a plain heartbeat there, so
            // send one on this connection too.
            _ if peer.status == Status::Alive
                && peer.has_answered_alive
                && peer.has_no_presence()
                && !peer.probes.is_course =>
            {
                peer.probes.plain = PlainHeartbeat::Due(now + PLAIN_HEARTBEAT_DELAY.min(self.timeout / 3));
            }
            _ if peer.status == Status::Alive => peer.probes.plain = PlainHeartbeat::Unused,
            _ => peer.probes.plain = PlainHeartbeat::Due(now + PLAIN_HEARTBEAT_DELAY.min(self.timeout * 2 / 3)),
        }
        full
    }

    /// Sends the plain heartbeat after the full one. It uses the same connection, because `nc -l` accepts only one.
    pub(super) fn tick_probes(&mut self, key: PeerRowId, now: Time) {
        let Some(peer) = self.peers.get_mut(&key).filter(|peer| peer.probes.deadline() <= now) else { return };
        peer.probes.plain = PlainHeartbeat::Unused;
        if let (Some(link), Some(_), false) = (peer.heartbeat.open_link(), peer.heartbeat.waited(now), peer.is_self) {
            peer.probes.plain = PlainHeartbeat::Added;
            self.out.notice(RegistryNotice::SendPlainHeartbeat { link });
        }
    }

    /// Records whether the heartbeat answer about to be handled on this link uses the format of one of the course's
    /// protocol generations, and which values of the load it omits.
    pub fn set_answer_form(&mut self, link: LinkId, is_course: bool, omitted: Vec<LoadField>) {
        self.with_link(link, |peer, _| {
            peer.probes.is_course = is_course;
            peer.probes.omitted = omitted;
        });
    }

    /// Sends the probes that are due after an answer to a heartbeat.
    pub(super) fn probe(&mut self, key: PeerRowId, link: LinkId, now: Time) {
        let Some(peer) = self.peers.get_mut(&key) else { return };
        if !self.has_probes {
            peer.probes.implementation = Implementation::Native;
            return;
        }
        let role = peer.presence.as_ref().map(|presence| presence.role);
        let probes = &mut peer.probes;
        probes.plain = match probes.plain {
            PlainHeartbeat::Added if role.is_some() => PlainHeartbeat::Added,
            PlainHeartbeat::Added | PlainHeartbeat::Replaced | PlainHeartbeat::Required if !probes.is_course => {
                PlainHeartbeat::Required
            }
            _ => PlainHeartbeat::Unused,
        };
        if let Some(asked_on) = probes.hello_link.take() {
            probes.disconnects += 1;
            if asked_on == link {
                probes.conclude(Implementation::ThirdParty, Time::FAR);
            } else if probes.disconnects >= MAX_DISCONNECTS {
                probes.conclude(Implementation::ThirdParty, now + HELLO_RETRY_DELAY);
            }
        }
        if role == Some(Role::Master) && probes.hello_due <= now {
            probes.hello_link = Some(link);
            self.out.notice(RegistryNotice::SendHello { link });
        }
        probes.load.take_if(|load| *load == Err(LoadError::Unreachable));
        let lacks_load =
            if role.is_some() { probes.implementation == Implementation::ThirdParty } else { !probes.is_course };
        if lacks_load && probes.load_due <= now {
            probes.load_due = Time::FAR;
            self.out.notice(RegistryNotice::SendLoad { address: peer.address.clone() });
        }
    }

    /// Handles an answer to [`RegistryNotice::SendHello`]. Returns `false` if none was pending on this link.
    pub fn on_hello_answer(&mut self, link: LinkId, implementation: Implementation, protocol: Protocol) -> bool {
        let Some(peer) = self.row_on(link).filter(|peer| peer.probes.hello_link == Some(link)) else { return false };
        if protocol.is_other() && protocol != peer.probes.protocol {
            let mismatch = protocol.mismatch(&format!("the master at {}", peer.address), "this master");
            self.out.log(LogLevel::Warn, format!("{mismatch}. Until then they share no votes, replicas or slots"));
        }
        // Keep asking a master with another number, because its upgrade may be too quick for a connection to fail.
        let ask_again = if protocol.is_other() { Time::ZERO } else { Time::FAR };
        self.with_link(link, |peer, _| {
            peer.probes.conclude(implementation, ask_again);
            peer.probes.protocol = protocol;
            peer.probes.load = None;
        });
        true
    }

    /// Handles the outcome of [`RegistryNotice::SendLoad`].
    pub fn on_load_answer(&mut self, address: &Address, outcome: Result<PeerLoad, LoadError>, now: Time) {
        let is_waiting = |peer: &&mut RegistryPeer| peer.address == *address && peer.probes.load_due == Time::FAR;
        let Some(RegistryPeer { probes, .. }) = self.peers.values_mut().find(is_waiting) else { return };
        if outcome.is_ok() {
            probes.load_due = now;
            probes.load_failures = 0;
        } else {
            probes.load_due = now + Backoff::new(LOAD_BACKOFF.0, LOAD_BACKOFF.1).delay(probes.load_failures);
            probes.load_failures = probes.load_failures.saturating_add(1);
        }
        probes.load = Some(outcome);
    }
}

#[cfg(test)]
mod tests;

//! Finds out what a peer implements, so that a program with only the four tasks is a full peer.
//!
//! | probe | sent to | shows |
//! |---|---|---|
//! | the plain heartbeat | a configured peer that ignores or rejects the full one | whether it knows only that line |
//! | `HELLO` | a peer that describes itself as a master | whether it is native, or only copies the form of our heartbeat |
//! | `LOAD` | a third-party peer, after each heartbeat | its load |
//!
//! `HELLO` travels on the connection for heartbeats. A native node answers in order, so an answer to the next
//! heartbeat proves that the peer has skipped it, however slow the network is. `LOAD` gets a connection of its own, so
//! a program that hangs or hangs up on it stays ALIVE. Programs of the course's generations are never asked for it.

use std::time::Duration;

use mutirao_state_machine::LinkId;
use mutirao_state_machine::masters::Implementation;
use mutirao_wire::third_party::PeerLoad;
use mutirao_wire::time::{Backoff, Time};
use mutirao_wire::{Address, Learnt, Role, Status};

use super::{Key, Notice, Registry};
use crate::peer::Peer;

/// How long a first heartbeat may be unanswered before the plain one follows. Generation 2026/2 is tried earlier.
const PLAIN_AFTER: Duration = Duration::from_secs(2);

/// A peer is a third-party program once this many connections in a row have ended in place of an answer to `HELLO`.
const MAX_HANG_UPS: u8 = 3;

/// A peer that has hung up that often is sent `HELLO` again after this time, in case its connections had only broken.
const HELLO_AGAIN: Duration = Duration::from_secs(60);

/// The shortest and the longest pause after a `LOAD` that has failed.
const LOAD_BACKOFF: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(30));

/// The use of `{"TASK":"HEARTBEAT"}` without other fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum PlainHeartbeat {
    #[default]
    Unused,
    /// It follows the pending heartbeat at this time.
    Due(Time),
    /// It has followed the first heartbeat of this connection. A slow peer answers both.
    Added,
    /// The peer has answered with an error, so the next heartbeat is plain.
    Next,
    /// The pending heartbeat is plain.
    Replaced,
    /// The peer has rejected it too.
    Rejected,
    /// The peer answers only this form.
    Required,
}

/// Why a peer's load is unknown.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum LoadError {
    /// It has answered `FORBIDDEN`, as the port of a native master does that serves only heartbeats.
    Forbidden,
    /// It does not know the task, or has not answered in time.
    Unanswered,
    /// It has refused the connection for heartbeats.
    Unreachable,
    /// Its answer has this mistake.
    Invalid(String),
}

/// What the probes have shown about the program at an address.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Probes {
    plain: PlainHeartbeat,
    /// Whether it has answered in the form of one of the course's generations.
    is_course: bool,
    pub(crate) implementation: Implementation,
    /// The link on which `HELLO` is pending.
    hello_link: Option<LinkId>,
    hello_due: Time,
    hang_ups: u8,
    /// The outcome of the last `LOAD`.
    pub(crate) load: Option<Result<PeerLoad, LoadError>>,
    /// The earliest time for the next `LOAD`. [`Time::FAR`] while one is pending.
    load_due: Time,
    load_failures: u32,
}

impl Probes {
    /// When the plain heartbeat is due.
    pub(crate) fn deadline(&self) -> Time {
        if let PlainHeartbeat::Due(due) = self.plain { due } else { Time::FAR }
    }

    /// Moves the deadline by the time for which this process did not run.
    pub(super) fn excuse(&mut self, lost: Duration) {
        if let PlainHeartbeat::Due(due) = &mut self.plain {
            *due = *due + lost;
        }
    }

    /// A heartbeat has got no answer, so the next connection starts with the full form again.
    pub(super) fn heartbeat_failed(&mut self) {
        if self.plain != PlainHeartbeat::Rejected {
            self.plain = PlainHeartbeat::Unused;
        }
    }

    /// The peer has answered a heartbeat with an error that a native node would not give.
    pub(super) fn heartbeat_rejected(&mut self) {
        self.plain = match self.plain {
            PlainHeartbeat::Replaced | PlainHeartbeat::Rejected => PlainHeartbeat::Rejected,
            PlainHeartbeat::Required => PlainHeartbeat::Unused,
            _ => PlainHeartbeat::Next,
        };
    }

    /// The peer has identified itself as a native node on a connection of its own.
    pub(super) fn heard_native(&mut self) {
        if self.plain == PlainHeartbeat::Required {
            self.plain = PlainHeartbeat::Unused;
        }
    }

    /// Nothing listens at the address. The program may come back changed, so it is probed again, and a pending `LOAD`
    /// is ignored.
    pub(super) fn refused(&mut self) {
        let implementation = self.implementation;
        *self = Probes { implementation, load: Some(Err(LoadError::Unreachable)), ..Probes::default() };
    }

    /// Whether `HELLO` is pending.
    pub(crate) fn awaits_hello(&self) -> bool {
        self.hello_link.is_some()
    }

    /// Another id has answered, so only the form of that answer is still known. Returns whether a new connection must
    /// try the full heartbeat: a native node answers plain ones without describing itself.
    pub(super) fn replaced(&mut self) -> bool {
        let was_plain = self.plain == PlainHeartbeat::Required;
        let plain = if was_plain { PlainHeartbeat::Unused } else { self.plain };
        *self = Probes { plain, is_course: self.is_course, ..Probes::default() };
        was_plain
    }

    fn conclude(&mut self, implementation: Implementation, ask_again: Time) {
        self.implementation = implementation;
        self.hello_link = None;
        self.hang_ups = 0;
        self.hello_due = ask_again;
    }
}

impl Peer {
    /// Whether this answer without a presence is the second one, of a slow peer that has got two heartbeats.
    pub(super) fn takes_second_answer(&mut self) -> bool {
        let is_second = self.probes.plain == PlainHeartbeat::Added && self.beat.has_answered();
        if is_second {
            self.probes.plain = PlainHeartbeat::Unused;
        }
        is_second
    }
}

impl Registry {
    /// Turns the probes on. Without them, every peer that describes itself counts as native. A worker sends none.
    pub fn enable_probes(&mut self) {
        self.has_probes = self.is_master;
    }

    /// The notice for a heartbeat that is due on this row.
    pub(super) fn heartbeat_notice(&mut self, key: Key, link: LinkId, sequence: u64, now: Time) -> Notice {
        let full = Notice::Ask { link, sequence };
        let Some(peer) = self.peers.get_mut(&key) else { return full };
        if !self.has_probes || peer.learnt != Learnt::Configured {
            return full;
        }
        match peer.probes.plain {
            PlainHeartbeat::Required => return Notice::AskPlainly { link },
            PlainHeartbeat::Next => {
                peer.probes.plain = PlainHeartbeat::Replaced;
                return Notice::AskPlainly { link };
            }
            PlainHeartbeat::Rejected => {}
            _ if peer.beat.has_answered() => {}
            // It has answered on another connection, perhaps only because that began with the plain form.
            _ if peer.status == Status::Alive
                && peer.has_said_alive
                && peer.is_stranger()
                && !peer.probes.is_course =>
            {
                peer.probes.plain = PlainHeartbeat::Due(now + PLAIN_AFTER.min(self.timeout / 3));
            }
            _ if peer.status == Status::Alive => peer.probes.plain = PlainHeartbeat::Unused,
            _ => peer.probes.plain = PlainHeartbeat::Due(now + PLAIN_AFTER.min(self.timeout * 2 / 3)),
        }
        full
    }

    /// Sends the plain heartbeat after the full one. It uses the same connection, because `nc -l` accepts only one.
    pub(super) fn tick_probes(&mut self, key: Key, now: Time) {
        let Some(peer) = self.peers.get_mut(&key).filter(|peer| peer.probes.deadline() <= now) else { return };
        peer.probes.plain = PlainHeartbeat::Unused;
        if let (Some(link), Some(_), false) = (peer.beat.open_link(), peer.beat.waited(now), peer.is_self) {
            peer.probes.plain = PlainHeartbeat::Added;
            self.out.notice(Notice::AskPlainly { link });
        }
    }

    /// Tells whether the next answer on this link has the form of one of the course's generations.
    pub fn set_course_form(&mut self, link: LinkId, is_course: bool) {
        self.on_link(link, |peer, _| peer.probes.is_course = is_course);
    }

    /// Sends the probes that are due after an answer to a heartbeat.
    pub(super) fn probe(&mut self, key: Key, link: LinkId, now: Time) {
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
            probes.hang_ups += 1;
            if asked_on == link {
                probes.conclude(Implementation::ThirdParty, Time::FAR);
            } else if probes.hang_ups >= MAX_HANG_UPS {
                probes.conclude(Implementation::ThirdParty, now + HELLO_AGAIN);
            }
        }
        if role == Some(Role::Master) && probes.hello_due <= now {
            probes.hello_link = Some(link);
            self.out.notice(Notice::AskHello { link });
        }
        probes.load.take_if(|load| *load == Err(LoadError::Unreachable));
        let lacks_load =
            if role.is_some() { probes.implementation == Implementation::ThirdParty } else { !probes.is_course };
        if lacks_load && probes.load_due <= now {
            probes.load_due = Time::FAR;
            self.out.notice(Notice::AskLoad { address: peer.address.clone() });
        }
    }

    /// Handles an answer to [`Notice::AskHello`]. Returns `false` if none was pending on this link.
    pub fn hello_answered(&mut self, link: LinkId, implementation: Implementation) -> bool {
        let is_pending = self.row_on(link).is_some_and(|peer| peer.probes.hello_link == Some(link));
        if is_pending {
            self.on_link(link, |peer, _| {
                peer.probes.conclude(implementation, Time::FAR);
                peer.probes.load = None;
            });
        }
        is_pending
    }

    /// Handles the outcome of [`Notice::AskLoad`].
    pub fn load_answered(&mut self, address: &Address, outcome: Result<PeerLoad, LoadError>, now: Time) {
        let is_waiting = |peer: &&mut Peer| peer.address == *address && peer.probes.load_due == Time::FAR;
        let Some(Peer { probes, .. }) = self.peers.values_mut().find(is_waiting) else { return };
        if outcome.is_ok() {
            probes.load_due = now;
            probes.load_failures = 0;
        } else {
            probes.load_due = now + Backoff::new(LOAD_BACKOFF.0, LOAD_BACKOFF.1).pause(probes.load_failures);
            probes.load_failures = probes.load_failures.saturating_add(1);
        }
        probes.load = Some(outcome);
    }
}

#[cfg(test)]
mod tests;

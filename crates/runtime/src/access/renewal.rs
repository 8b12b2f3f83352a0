//! Shows renewed credentials on the connections that this node has opened, and keeps track of when the credentials of
//! its callers expire: those of workers, masters, neighbours and proxies.

use std::time::Duration;

use mutirao_auth::Rights;
use mutirao_os::wall_clock;
use mutirao_sorted::SortedMap;
use mutirao_state_machine::LinkId;
use mutirao_transport::expiry::Warned;
use mutirao_transport::{Certificates, TokenFile};
use mutirao_wire::expiry::{CredentialKind, ExpiryQuery, Lifetime, Urgency};
use mutirao_wire::slots::SlotMessage;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, Message, Permission, RequestId, Token};

use super::{AccessControl, Handshake};
use crate::event_loop::subjects::Gate;
use crate::expiry::most_urgent_of_each;
use crate::sockets::connection::Phase;

/// Time between two looks at all connections. It needs no timer, because the sampler wakes the loop.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// Time until a refused token is offered again. The other side may have got its secret by then.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// A caller that goes away within this many seconds before its credential expires was probably thrown out for that.
const LAPSE_SECONDS: u64 = 10;

/// For this many seconds after that, its credential is still listed.
const LISTED_SECONDS: u64 = 3600;

/// The most credentials of callers that are known at a time.
const MAX_KNOWN: usize = 50_000;

/// The id of the request that tells the certificates of this node. Its answer is dropped.
pub(super) const REPORT_ID: &str = "own-certificates";

/// What is known about the credentials of the side that has opened a connection.
#[derive(Default)]
pub(super) struct Shown {
    /// Who has called this node. Empty for clients.
    holder: String,
    /// The certificates of the caller. TLS shows them only once, so it reports later ones.
    certificates: Vec<Lifetime>,
    /// The token in the last challenge of this node.
    pub(super) token: Option<Token>,
    /// When to offer it again, if it was refused.
    pub(super) retry_at: Option<Time>,
}

/// The credentials of callers, by holder and kind.
#[derive(Default)]
pub(super) struct Callers {
    known: SortedMap<(String, CredentialKind), Known>,
    /// Whether any caller has ever said who it is.
    are_named: bool,
    look_at: Option<Time>,
}

struct Known {
    lifetime: Lifetime,
    warned: Warned,
    /// When a connection last had it, in seconds since 1970.
    seen: u64,
    is_listed: bool,
}

impl AccessControl {
    /// What this node shows to this neighbour, or else within its cluster.
    pub(super) fn shown_to(&self, neighbour: Option<usize>) -> (Option<&TokenFile>, Option<&Certificates>) {
        match neighbour.map(|index| &self.neighbours[index]) {
            Some(login) => (Some(&login.token), login.certificates.as_ref()),
            None => (self.token.as_ref(), self.certificates.as_ref()),
        }
    }
}

impl Gate<'_> {
    /// Renews open connections and warns of callers, if that is due.
    pub(crate) fn follow_expiry(&mut self) {
        let callers = &mut self.access.callers;
        if !(self.access.is_active || callers.are_named) || Some(self.scheduler.now) < callers.look_at {
            return;
        }
        callers.look_at = Some(self.scheduler.now + LOOK_INTERVAL);
        let opened = self
            .sockets
            .connections
            .iter()
            .filter(|(_, it)| it.link.is_outbound() && it.in_core && it.phase == Phase::Open);
        for (slot, link) in opened.map(|(slot, it)| (slot, it.link)).collect::<Vec<_>>() {
            self.renew(slot, link);
        }
        self.look_at_callers();
    }

    fn renew(&mut self, slot: usize, link: LinkId) {
        let neighbour = self.called_neighbour(slot);
        let (token, certificates) = self.access.shown_to(neighbour);
        let Some(connection) = self.sockets.connections.get(slot) else { return };
        let Some(access) = connection.access.as_mut().filter(|it| matches!(it.handshake, Handshake::None)) else {
            return;
        };
        let shown = &mut access.shown;
        let is_due = shown.retry_at.is_some_and(|at| at <= self.scheduler.now);
        let newest = token.map(TokenFile::newest);
        let own =
            certificates.filter(|_| connection.stream.is_encrypted()).map(Certificates::lifetimes).unwrap_or_default();
        if shown.token.is_some() && (shown.token != newest || is_due) {
            self.challenge(slot, None);
        } else if shown.certificates != own {
            shown.certificates.clone_from(&own);
            let body = Body::Expiry(Box::new(ExpiryQuery { expiry: false, own }));
            self.writer().send(link, &Message { id: RequestId::new(REPORT_ID), body });
        }
    }

    /// Tells the token's file how the other side has answered the last challenge on a connection.
    pub(super) fn token_answered(&mut self, slot: usize, answer: Result<(), &str>) {
        let neighbour = self.called_neighbour(slot);
        let Some(access) = self.sockets.connections.get(slot).and_then(|it| it.access.as_mut()) else { return };
        let (Some(file), Some(token)) = (self.access.shown_to(neighbour).0, &access.shown.token) else { return };
        match answer {
            Ok(()) => file.accepted(token),
            Err(why) => {
                file.refused(token, why);
                access.shown.retry_at = Some(self.scheduler.now + RETRY_AFTER);
            }
        }
    }

    /// Learns from a message who has called this node, or which certificates it uses now.
    pub(crate) fn note_caller(&mut self, slot: usize, body: &Body) {
        let is_hello = matches!(body, Body::Slots(message) if matches!(**message, SlotMessage::Hello(_)));
        if !is_hello && !matches!(body, Body::WorkerAlive(_) | Body::Heartbeat(_) | Body::Expiry(_)) {
            return;
        }
        let rights = self.rights(slot);
        let is_trusted =
            matches!(rights, Rights::Neighbour(_)) || rights.has(Permission::Work) || rights.has(Permission::Read);
        if !is_trusted || self.access_of(slot).is_none() {
            return;
        }
        let Some(connection) = self.sockets.connections.get(slot).filter(|it| !it.link.is_outbound()) else { return };
        let Some(shown) = connection.access.as_mut().map(|access| &mut access.shown) else { return };
        if let Body::Expiry(report) = body
            && !report.expiry
        {
            // A proxy has the most: a certificate and an authority each for its site, its registry and its backends.
            shown.certificates = report.own.iter().take(6).map(|it| it.clone().of("")).collect();
        } else if shown.certificates.is_empty() {
            shown.certificates.extend(connection.stream.peer_lifetime());
        }
        if shown.holder.is_empty() {
            let holder = match (body, &rights) {
                (_, Rights::Neighbour(Some(claims))) => Some(format!("neighbour {}", claims.name())),
                (Body::Expiry(report), _) if !report.expiry && connection.http.is_some() => connection
                    .stream
                    .socket()
                    .peer_addr()
                    .ok()
                    .map(|it| format!("the proxy at {}", it.ip().to_canonical())),
                _ if !rights.has(body.permission()) => None,
                (Body::WorkerAlive(alive), _) => alive.native.as_ref().map(|it| format!("worker {}", it.name)),
                (Body::Heartbeat(beat), _) => {
                    beat.presence.as_ref().map(|it| format!("{} {}", it.role.as_str(), it.name))
                }
                _ => None,
            };
            self.access.callers.are_named |= holder.is_some();
            shown.holder = holder.unwrap_or_default();
        }
    }

    fn look_at_callers(&mut self) {
        let now = wall_clock().as_secs();
        let own = self.access.certificates.as_ref().map(Certificates::lifetimes).unwrap_or_default();
        let is_own_authority = |it: &Lifetime| it.kind == CredentialKind::Authority && own.contains(it);
        let mut current = Vec::new();
        for (_, connection) in self.sockets.connections.iter() {
            let Some(access) = connection.access.as_ref().filter(|it| !it.shown.holder.is_empty()) else { continue };
            let rights = connection.http.as_ref().map_or(&access.rights, |session| &session.caller.rights);
            let certificates = access.shown.certificates.iter().filter(|it| !is_own_authority(it)).cloned();
            current.extend(certificates.chain(rights.lifetime()).map(|it| it.of(&access.shown.holder)));
        }
        let known = &mut self.access.callers.known;
        // Callers that have gone are remembered, so that one that keeps connecting causes no further warnings.
        known.retain(|_, it| {
            it.is_listed = it.lifetime.expires <= it.seen + LAPSE_SECONDS;
            it.lifetime.urgency(now) >= Urgency::Soon && now < it.lifetime.expires + LISTED_SECONDS
                || now < it.seen + LAPSE_SECONDS
        });
        for lifetime in most_urgent_of_each(current) {
            let key = (lifetime.holder.clone(), lifetime.kind);
            let warned = known.remove(&key).map(|it| it.warned).unwrap_or_default();
            if known.len() < MAX_KNOWN {
                known.insert(key, Known { lifetime, warned, seen: now, is_listed: true });
            }
        }
        known.values_mut().filter(|it| it.is_listed).for_each(|it| it.warned.follow(&it.lifetime, now));
    }

    /// The lifetimes of this node's credentials, and of those of its callers if that is asked for. The most urgent are
    /// first.
    pub(crate) fn lifetimes(&mut self, with_callers: bool, limit: usize) -> Vec<Lifetime> {
        let view = self.core.view();
        let name = format!("{} {}", view.config().role.as_str(), view.identity().name);
        let calls = self.access.neighbours.iter().enumerate();
        let calls = calls.map(|(index, login)| (Some(index), format!("{name} for the neighbour {}", login.address)));
        let mut all = Vec::new();
        for (neighbour, holder) in calls.chain([(None, name.clone())]) {
            let (token, certificates) = self.access.shown_to(neighbour);
            let own =
                certificates.into_iter().flat_map(Certificates::lifetimes).chain(token.and_then(TokenFile::lifetime));
            all.extend(own.map(|it| it.of(&holder)));
        }
        if with_callers {
            self.look_at_callers();
            all.extend(self.access.callers.known.values().filter(|it| it.is_listed).map(|it| it.lifetime.clone()));
        }
        let mut all = most_urgent_of_each(all);
        all.truncate(limit);
        all
    }
}

//! Presents renewed credentials on outbound connections, and tracks when the credentials of inbound callers expire:
//! those of workers, masters, neighbours and proxies.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_auth::Rights;
use mutirao_conventions::expiry::{ExpiryUrgency, urgency};
use mutirao_os::wall_clock;
use mutirao_state_machine::LinkId;
use mutirao_transport::expiry::ExpiryWarnings;
use mutirao_transport::{Certificates, TokenFile};
use mutirao_wire::expiry::{CredentialKind, CredentialLifetime, ExpiryQuery};
use mutirao_wire::slots::SlotMessage;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, Message, Permission, RequestId, Token};

use super::{AccessControl, AuthHandshake};
use crate::event_loop::subjects::AccessGate;
use crate::expiry::most_urgent_of_each;
use crate::sockets::connection::ConnectionPhase;

/// How often the credentials of all connections are checked. No timer is needed, because the thread that samples the
/// machine's load wakes the event loop regularly.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The delay before a refused token is retried. The peer may have received the matching secret by then.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// If a caller disconnects at most this many seconds before its credential expires, the expiry is assumed to be the
/// cause.
const LAPSE_SECONDS: u64 = 10;

/// If a caller was disconnected because its credential expired, the credential stays in the list of expiry times for
/// this many seconds.
const LISTED_SECONDS: u64 = 3600;

/// The maximum number of caller credentials that are tracked.
const MAX_TRACKED: usize = 50_000;

/// The id of the request that reports this node's certificates. Its answer is dropped.
pub(super) const REPORT_ID: &str = "own-certificates";

/// The credentials presented by the side that opened a connection.
#[derive(Default)]
pub(super) struct PresentedCredentials {
    /// A description of the node that has connected. Empty for clients.
    holder: String,
    /// The caller's certificates. TLS presents them only once, so the caller reports renewed ones itself.
    certificates: Vec<CredentialLifetime>,
    /// The token that this node used in its last challenge.
    pub(super) token: Option<Token>,
    /// When to offer the token again, if it was refused.
    pub(super) retry_at: Option<Time>,
}

/// The credentials of callers, by holder and kind.
#[derive(Default)]
pub(super) struct CallerCredentials {
    known: BTreeMap<(String, CredentialKind), TrackedCredential>,
    /// Whether any caller has ever identified itself.
    any_identified: bool,
    check_at: Option<Time>,
}

struct TrackedCredential {
    lifetime: CredentialLifetime,
    warned: ExpiryWarnings,
    /// When a connection last used the credential, in seconds since 1970.
    last_seen: u64,
    is_listed: bool,
}

impl AccessControl {
    /// The credentials that this node presents to this neighbour, or within its own cluster if `None`.
    pub(super) fn credentials_for(&self, neighbour: Option<usize>) -> (Option<&TokenFile>, Option<&Certificates>) {
        match neighbour.map(|index| &self.neighbours[index]) {
            Some(login) => (Some(&login.token), login.certificates.as_ref()),
            None => (self.token.as_ref(), self.certificates.as_ref()),
        }
    }
}

impl AccessGate<'_> {
    /// Renews the credentials of open connections, and warns about callers' expiring credentials, if a check is due.
    pub(crate) fn check_expiry(&mut self) {
        let callers = &mut self.access.callers;
        if !(self.access.is_active || callers.any_identified) || Some(self.scheduler.now) < callers.check_at {
            return;
        }
        callers.check_at = Some(self.scheduler.now + CHECK_INTERVAL);
        let opened = self
            .sockets
            .connections
            .iter()
            .filter(|(_, it)| it.link.is_outbound() && it.in_core && it.phase == ConnectionPhase::Open);
        for (slot, link) in opened.map(|(slot, it)| (slot, it.link)).collect::<Vec<_>>() {
            self.renew(slot, link);
        }
        self.check_callers();
    }

    fn renew(&mut self, slot: usize, link: LinkId) {
        let neighbour = self.outbound_neighbour(slot);
        let (token, certificates) = self.access.credentials_for(neighbour);
        let Some(connection) = self.sockets.connections.get(slot) else { return };
        let Some(access) = connection.access.as_mut().filter(|it| matches!(it.handshake, AuthHandshake::None)) else {
            return;
        };
        let presented = &mut access.credentials;
        let is_due = presented.retry_at.is_some_and(|at| at <= self.scheduler.now);
        let newest = token.map(TokenFile::newest);
        let own =
            certificates.filter(|_| connection.stream.is_encrypted()).map(Certificates::lifetimes).unwrap_or_default();
        if presented.token.is_some() && (presented.token != newest || is_due) {
            self.challenge(slot, None);
        } else if presented.certificates != own {
            presented.certificates.clone_from(&own);
            let body = Body::Expiry(Box::new(ExpiryQuery { expiry: false, own }));
            self.writer().send(link, &Message { id: RequestId::new(REPORT_ID), body });
        }
    }

    /// Reports to the token file whether the peer accepted the token in the connection's last challenge.
    pub(super) fn on_token_result(&mut self, slot: usize, answer: Result<(), &str>) {
        let neighbour = self.outbound_neighbour(slot);
        let Some(access) = self.sockets.connections.get(slot).and_then(|it| it.access.as_mut()) else { return };
        let (Some(file), Some(token)) = (self.access.credentials_for(neighbour).0, &access.credentials.token) else {
            return;
        };
        match answer {
            Ok(()) => file.on_accepted(token),
            Err(why) => {
                file.on_refused(token, why);
                access.credentials.retry_at = Some(self.scheduler.now + RETRY_AFTER);
            }
        }
    }

    /// Learns from a message who has connected to this node, or which certificates that caller uses now.
    pub(crate) fn record_caller(&mut self, slot: usize, body: &Body) {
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
        let Some(presented) = connection.access.as_mut().map(|access| &mut access.credentials) else { return };
        if let Body::Expiry(report) = body
            && !report.expiry
        {
            // Six is enough for a proxy: a certificate and a CA each for its site, its registry and its backends.
            presented.certificates = report.own.iter().take(6).map(|it| it.clone().with_holder("")).collect();
        } else if presented.certificates.is_empty() {
            presented.certificates.extend(connection.stream.peer_lifetime());
        }
        if presented.holder.is_empty() {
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
            self.access.callers.any_identified |= holder.is_some();
            presented.holder = holder.unwrap_or_default();
        }
    }

    fn check_callers(&mut self) {
        let now = wall_clock().as_secs();
        let own = self.access.certificates.as_ref().map(Certificates::lifetimes).unwrap_or_default();
        let is_own_authority = |it: &CredentialLifetime| it.kind == CredentialKind::Authority && own.contains(it);
        let mut current = Vec::new();
        for (_, connection) in self.sockets.connections.iter() {
            let Some(access) = connection.access.as_ref().filter(|it| !it.credentials.holder.is_empty()) else {
                continue;
            };
            let rights = connection.http.as_ref().map_or(&access.rights, |session| &session.caller.rights);
            let certificates = access.credentials.certificates.iter().filter(|it| !is_own_authority(it)).cloned();
            current.extend(certificates.chain(rights.lifetime()).map(|it| it.with_holder(&access.credentials.holder)));
        }
        let known = &mut self.access.callers.known;
        // Remember disconnected callers, so that one that keeps reconnecting does not repeat the warnings.
        known.retain(|_, it| {
            it.is_listed = it.lifetime.expires <= it.last_seen + LAPSE_SECONDS;
            urgency(&it.lifetime, now) >= ExpiryUrgency::Soon && now < it.lifetime.expires + LISTED_SECONDS
                || now < it.last_seen + LAPSE_SECONDS
        });
        for lifetime in most_urgent_of_each(current) {
            let key = (lifetime.holder.clone(), lifetime.kind);
            let warned = known.remove(&key).map(|it| it.warned).unwrap_or_default();
            if known.len() < MAX_TRACKED {
                known.insert(key, TrackedCredential { lifetime, warned, last_seen: now, is_listed: true });
            }
        }
        known.values_mut().filter(|it| it.is_listed).for_each(|it| it.warned.warn_if_due(&it.lifetime, now));
    }

    /// Lists the lifetimes of this node's credentials, and optionally of its callers', most urgent first.
    pub(crate) fn lifetimes(&mut self, with_callers: bool, limit: usize) -> Vec<CredentialLifetime> {
        let view = self.core.view();
        let name = format!("{} {}", view.config().role.as_str(), view.identity().name);
        let calls = self.access.neighbours.iter().enumerate();
        let calls = calls.map(|(index, login)| (Some(index), format!("{name} for the neighbour {}", login.address)));
        let mut all = Vec::new();
        for (neighbour, holder) in calls.chain([(None, name.clone())]) {
            let (token, certificates) = self.access.credentials_for(neighbour);
            let own =
                certificates.into_iter().flat_map(Certificates::lifetimes).chain(token.and_then(TokenFile::lifetime));
            all.extend(own.map(|it| it.with_holder(&holder)));
        }
        if with_callers {
            self.check_callers();
            all.extend(self.access.callers.known.values().filter(|it| it.is_listed).map(|it| it.lifetime.clone()));
        }
        let mut all = most_urgent_of_each(all);
        all.truncate(limit);
        all
    }
}

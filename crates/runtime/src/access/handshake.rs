//! Authenticates both ends of a connection between nodes. `docs/protocol/auth.md` has the messages.
//!
//! ```text
//!   caller ── CHALLENGE ──> callee
//!          <── its proof ──          the caller's core learns of the connection only now
//!          ──── PROVE ────>          the callee grants rights
//! ```
//!
//! A caller that switches to another secret or token repeats this on its open connections, which go on working
//! meanwhile.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use mio::net::TcpStream;
use mutirao_auth as auth;
use mutirao_auth::{Challenge, Key, Rights, Side, unauthorized};
use mutirao_os::wall_clock;
use mutirao_state_machine::LinkId;
use mutirao_transport::stream::Stream;
use mutirao_wire::gossip::Bits;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Auth, AuthProof, Body, Decoded, ErrorAnswer, ErrorCode, Message, quote};

use super::renewal::REPORT_ID;
use super::{Access, AccessControl, describe};
use crate::event_loop::subjects::Gate;
use crate::sockets::canonical;
use crate::sockets::connection::Phase;

/// Time for the proof of a node that was called.
const PROOF_WITHIN: Duration = Duration::from_secs(5);

const UNPROVED: &str = "it did not prove the secret; give it the same --secret-file, or name it in --allow-open";

const OTHER_SECRET: &str = "it was made with a secret that the node does not have";

/// How far the handshake of a connection has come. `Bits` are the fingerprint of its secret, unless it uses a token.
#[derive(Default)]
pub(crate) enum Handshake {
    #[default]
    None,
    /// This node has called an address of `--allow-open`. It sends a challenge only if a native node answers there,
    /// because other programs would not understand it.
    Optional,
    /// This node waits for the proof of the node that it has called. `None`: the connection works without it.
    Challenged(Box<Challenge>, Option<Time>, Option<Bits>),
    /// This node has answered with this nonce, and grants these rights for the caller's proof.
    Answered(Box<Challenge>, String, Rights, Option<Bits>),
}

impl Handshake {
    /// When the connection fails without a proof.
    pub(crate) fn deadline(&self) -> Option<Time> {
        if let Handshake::Challenged(_, until, _) = self { *until } else { None }
    }
}

impl Access {
    /// The secret that the connection has proved, and the one that it is about to prove.
    fn secrets(&self) -> [Option<Bits>; 2] {
        match self.handshake {
            Handshake::Challenged(.., pending) | Handshake::Answered(.., pending) => [self.proved, pending],
            Handshake::None | Handshake::Optional => [self.proved, None],
        }
    }
}

/// What an input has meant for the handshake of a connection that this node has opened.
pub(crate) enum HandshakeStep {
    /// Nothing: the input goes its usual way.
    Unrelated,
    /// The handshake has used it up.
    Taken,
    /// It was the proof, so the core may learn of the connection.
    Proved,
    /// The connection must be closed, for this reason.
    Failed(String),
}

impl AccessControl {
    /// Adds TLS to a connection that this node has opened, if it is needed. Also returns whether only a native node can
    /// be at the other end.
    pub(crate) fn secure(&self, socket: TcpStream, link: LinkId, address: &Address) -> io::Result<(Stream, bool)> {
        if let Some(neighbour) = self.neighbour_at(link, address) {
            return Ok(match &self.neighbours[neighbour].certificates {
                Some(tls) => (Stream::Layered(tls.connect_to_neighbour(socket, &address.host)?), true),
                None => (Stream::Plain(socket), true),
            });
        }
        Ok(match (self.basic_rights(socket.peer_addr()?.ip(), false), &self.certificates) {
            (Rights::Unencrypted, Some(tls)) => (Stream::Layered(tls.connect(socket, &address.host)?), true),
            (rights, _) => (Stream::Plain(socket), rights == Rights::Anonymous),
        })
    }
}

impl Gate<'_> {
    /// Begins the handshake of a connection that this node has opened. Returns whether the core may learn of it now,
    /// and not only after the other side's proof.
    pub(crate) fn greet(&mut self, slot: usize) -> bool {
        if self.called_neighbour(slot).is_some() {
            self.grant(slot, Rights::Neighbour(None), None);
            self.challenge(slot, Some(self.scheduler.now + PROOF_WITHIN));
            return false;
        }
        if self.access.authority.is_protected() {
            match self.access_of(slot) {
                Some(Access { rights: Rights::Open, handshake, .. }) => *handshake = Handshake::Optional,
                _ => {
                    self.challenge(slot, Some(self.scheduler.now + PROOF_WITHIN));
                    return false;
                }
            }
        }
        true
    }

    /// After a change of the secrets: ends the connections of those that are no longer accepted, and moves the ones
    /// that this node has opened to the current secret.
    pub(crate) fn follow_rotation(&mut self) {
        let keys = self.access.authority.secret.as_ref().map(|secret| secret.accepted());
        let Some(keys) = keys.filter(|keys| !Arc::ptr_eq(keys, &self.access.keys)) else { return };
        let open = self.sockets.connections.iter().filter(|(_, connection)| connection.phase == Phase::Open);
        let open: Vec<_> = open.filter_map(|(slot, it)| Some((slot, it.link, it.access.as_ref()?.secrets()))).collect();
        let is_retired = |used: &Bits| keys.iter().all(|key| key.fingerprint != *used);
        for (slot, link, secrets) in open {
            match secrets {
                _ if secrets.iter().flatten().any(is_retired) => {
                    self.writer().hang_up_later(slot, "its secret was replaced")
                }
                [Some(proved), _] if link.is_outbound() && proved != keys[0].fingerprint => self.challenge(slot, None),
                _ => _ = self.expel_if_invalid(link),
            }
        }
        self.access.keys = keys;
    }

    pub(super) fn challenge(&mut self, slot: usize, until: Option<Time>) {
        let neighbour = self.called_neighbour(slot);
        let is_open = self.rights(slot) == Rights::Open;
        let secret =
            self.access.authority.secret.as_ref().filter(|_| neighbour.is_none()).map(|secret| secret.current());
        // A connection that works without the proof loses nothing by trying a token that was refused before.
        let token = self.access.shown_to(neighbour).0.map(|it| if until.is_none() { it.newest() } else { it.token() });
        let (key, claims) = match (&secret, &token) {
            (Some(secret), _) => (secret.node_key(), None),
            (None, Some(token)) => (token.clone(), Some(auth::unsigned(token).to_owned())),
            (None, None) => return,
        };
        let Some(connection) = self.sockets.connections.get(slot) else { return };
        // Strangers can be at an address that the operator did not choose, and could pass the challenge on to a real
        // node. Chosen addresses are not named, so that they may be forwarded ports.
        let config = self.core.view().config();
        let chosen = config.worker.as_ref().map_or(&config.peers, |worker| &worker.masters);
        let is_listed = connection.outbound.as_ref().is_some_and(|it| chosen.contains(&it.address));
        let is_chosen = neighbour.is_some() || (is_listed && !is_open);
        let called = connection.outbound.as_ref().map(|outbound| outbound.address.clone());
        let reached = connection.stream.socket().peer_addr().ok().map(canonical).map(Address::of);
        let to: Vec<Address> = called.into_iter().chain(reached).filter(|_| !is_chosen).collect();
        let link = connection.link;
        let nonce = auth::marked_nonce(&key);
        let challenge = Challenge::new(&key, &nonce, &text(&to));
        if let Some(access) = self.access_of(slot) {
            access.handshake = Handshake::Challenged(Box::new(challenge), until, secret.map(|it| it.fingerprint));
            access.shown.token = token;
            access.shown.retry_at = None;
        }
        self.writer().send(link, &Message::plain(Body::Auth(Box::new(Auth::Challenge { nonce, claims, to }))));
    }

    /// Takes what belongs to the handshake of a connection that this node has opened.
    pub(crate) fn continue_handshake(&mut self, slot: usize, decoded: &Decoded) -> HandshakeStep {
        let neighbour = self.called_neighbour(slot);
        let open = self.sockets.connections.get(slot).filter(|it| it.link.is_outbound() && it.phase == Phase::Open);
        let Some((link, Some(access))) = open.map(|it| (it.link, it.access.as_mut())) else {
            return HandshakeStep::Unrelated;
        };
        let message = if let Decoded::Message(message) = decoded { Some(message) } else { None };
        if message.and_then(|it| it.id.as_ref()).is_some_and(|id| id.as_str() == REPORT_ID) {
            return HandshakeStep::Taken;
        }
        let body = message.map(|message| &message.body);
        match (&access.handshake, body) {
            (Handshake::Optional, Some(Body::HeartbeatAnswer(answer))) if answer.presence.is_some() => {
                self.challenge(slot, None);
                return HandshakeStep::Unrelated;
            }
            (Handshake::Challenged(challenge, _, secret), Some(Body::AuthProof(answer)))
                if challenge.is_proved(Side::Callee, &answer.nonce, &answer.proof) =>
            {
                let proof = challenge.proof(Side::Caller, &answer.nonce);
                let secret = *secret;
                access.handshake = Handshake::None;
                self.token_answered(slot, Ok(()));
                self.writer().send(link, &Message::plain(Body::Auth(Box::new(Auth::Prove { proof }))));
                // A neighbour knows only its token, not our secret, so its proof gives it no more rights.
                if neighbour.is_none() {
                    self.grant(slot, Rights::All, secret);
                }
                return HandshakeStep::Proved;
            }
            (Handshake::Challenged(_, None, _), Some(Body::AuthProof(_))) => {
                access.handshake = Handshake::None;
                self.token_answered(slot, Err(OTHER_SECRET));
            }
            (Handshake::Challenged(_, None, _), Some(Body::Error(error))) if error.task == "AUTH" => {
                access.handshake = Handshake::None;
                // Other errors come from a neighbour that takes this token only on a new connection.
                if error.code == ErrorCode::Unauthorized {
                    self.token_answered(slot, Err(&quote(&error.detail, 200)));
                }
            }
            (handshake, Some(Body::Error(error)))
                if (neighbour.is_some() || handshake.deadline().is_some())
                    && matches!(error.code, ErrorCode::Unauthorized | ErrorCode::Busy) =>
            {
                let detail = quote(&error.detail, 200);
                if handshake.deadline().is_some() && error.code == ErrorCode::Unauthorized {
                    self.token_answered(slot, Err(&detail));
                }
                return HandshakeStep::Failed(match neighbour {
                    Some(_) => self.why_turned_away(slot, Some(error)),
                    None => format!("it refuses this node: {detail}"),
                });
            }
            (Handshake::Challenged(_, Some(_), _), Some(Body::AuthProof(_))) => {
                self.token_answered(slot, Err(OTHER_SECRET));
                return HandshakeStep::Failed(self.why_unproved(slot));
            }
            (Handshake::Challenged(_, Some(_), _), _) => return HandshakeStep::Failed(self.why_unproved(slot)),
            (_, Some(Body::AuthProof(_) | Body::AuthAnswer(_))) => {}
            (_, Some(Body::Error(error))) if error.task == "AUTH" => {}
            _ => return HandshakeStep::Unrelated,
        }
        HandshakeStep::Taken
    }

    /// Why a connection ends whose other side has not given its proof.
    pub(crate) fn why_unproved(&mut self, slot: usize) -> String {
        match self.called_neighbour(slot) {
            Some(_) => self.why_turned_away(slot, None),
            None => UNPROVED.to_owned(),
        }
    }

    /// Answers the challenge of a caller.
    pub(super) fn challenged(
        &mut self,
        slot: usize,
        their_nonce: &str,
        claims: Option<&str>,
        to: &[Address],
    ) -> Result<Option<Body>, ErrorAnswer> {
        let local =
            self.sockets.connections.get(slot).and_then(|connection| connection.stream.socket().local_addr().ok());
        let own = [local.map(canonical).map(Address::of), self.core.view().config().advertise.clone()];
        if let Some(to) = to.first().filter(|_| !own.iter().flatten().any(|own| to.contains(own))) {
            return Err(unauthorized(format!(
                "{to} is not its address; if that port is forwarded, it needs --advertise"
            )));
        }
        let authority = &self.access.authority;
        let accepted = authority.secret()?.accepted();
        let key_of = |secret: &Key| claims.map_or_else(|| secret.node_key(), |claims| secret.complete(claims));
        let secret = accepted[1..].iter().find(|it| auth::is_marked(&key_of(it), their_nonce)).unwrap_or(&accepted[0]);
        let key = key_of(secret);
        let (rights, secret) = match claims {
            Some(_) => (authority.check(&key, wall_clock().as_secs())?, None),
            None => (Rights::All, Some(secret.fingerprint)),
        };
        let challenge = Box::new(Challenge::new(&key, their_nonce, &text(to)));
        let nonce = auth::nonce();
        let proof = challenge.proof(Side::Callee, &nonce);
        if let Some(access) = self.access_of(slot) {
            access.handshake = Handshake::Answered(challenge, nonce.clone(), rights, secret);
        }
        Ok(Some(Body::AuthProof(Box::new(AuthProof { nonce, proof }))))
    }

    /// Checks the proof of a caller. A challenge allows one try.
    pub(super) fn proved(&mut self, slot: usize, proof: &str) -> Result<Option<Body>, ErrorAnswer> {
        match self.access_of(slot).map(|access| std::mem::take(&mut access.handshake)) {
            Some(Handshake::Answered(challenge, nonce, rights, secret))
                if challenge.is_proved(Side::Caller, &nonce, proof) =>
            {
                let answer = describe(&rights);
                self.grant(slot, rights, secret);
                Ok(Some(answer))
            }
            _ => Err(unauthorized("the proof does not fit the last CHALLENGE of this connection")),
        }
    }
}

fn text(addresses: &[Address]) -> String {
    addresses.iter().map(Address::to_string).collect::<Vec<_>>().join(",")
}

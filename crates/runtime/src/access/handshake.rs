//! Mutual authentication of connections between nodes. `docs/protocol/auth.md` describes the messages.
//!
//! ```text
//!   caller ── CHALLENGE ──> callee
//!          <── its proof ──          the caller's core learns of the connection only now
//!          ──── PROVE ────>          the callee grants rights
//! ```
//!
//! A caller that switches to another secret or token repeats the handshake on its open connections, which keep working
//! meanwhile.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use mio::net::TcpStream;
use mutirao_auth as auth;
use mutirao_auth::{Challenge, ProofSide, Rights, SecretKey, join_addresses, unauthorized};
use mutirao_os::wall_clock;
use mutirao_state_machine::LinkId;
use mutirao_transport::stream::TransportStream;
use mutirao_wire::cause::Cause;
use mutirao_wire::gossip::Bits;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Auth, AuthProof, Body, Decoded, ErrorAnswer, ErrorCode, Message, quote};

use super::renewal::REPORT_ID;
use super::{AccessControl, ConnectionAuth, auth_answer};
use crate::event_loop::subjects::AccessGate;
use crate::sockets::canonical;
use crate::sockets::connection::ConnectionPhase;

/// How long the node that accepted a connection has to send its proof.
const PROOF_TIMEOUT: Duration = Duration::from_secs(5);

const MISSING_PROOF: &str =
    "the other node did not prove that it has the secret; give it the same --secret-file, or list it in --allow-open";

const WRONG_SECRET: &str = "it was made with a secret that the node does not have";

/// The progress of a connection's handshake. The `Option<Bits>` fields hold the fingerprint of the secret being used,
/// or `None` if a token is used instead.
#[derive(Default)]
pub(crate) enum AuthHandshake {
    #[default]
    None,
    /// This node has connected to an address of `--allow-open`. It sends a challenge only if a native node answers
    /// there, because other programs would not understand it.
    Optional,
    /// This node has connected, sent a challenge, and waits for the peer's proof until the given deadline. If there is
    /// no deadline, the proof is optional and the connection is already usable.
    Challenged(Box<Challenge>, Option<Time>, Option<Bits>),
    /// This node has answered a challenge with this nonce, and will grant these rights once the caller's proof arrives.
    Answered(Box<Challenge>, String, Rights, Option<Bits>),
}

impl AuthHandshake {
    /// The time by which the peer's proof must arrive, if one is required.
    pub(crate) fn deadline(&self) -> Option<Time> {
        if let AuthHandshake::Challenged(_, until, _) = self { *until } else { None }
    }
}

impl ConnectionAuth {
    /// The fingerprints of the secret that authenticated the connection, and of the one in a pending handshake.
    fn secrets(&self) -> [Option<Bits>; 2] {
        match self.handshake {
            AuthHandshake::Challenged(.., pending) | AuthHandshake::Answered(.., pending) => [self.proved, pending],
            AuthHandshake::None | AuthHandshake::Optional => [self.proved, None],
        }
    }
}

/// The effect of an input on the handshake of an outbound connection.
pub(crate) enum HandshakeStep {
    /// The input is not part of the handshake, and is handled normally.
    Unrelated,
    /// The handshake has consumed the input.
    Consumed,
    /// The input was the proof, so the core may learn of the connection.
    Proved,
    /// The connection must be closed, for this reason.
    Failed(String),
}

impl AccessControl {
    /// Wraps an outbound connection in TLS if required. Also returns whether the peer must be a native node.
    pub(crate) fn secure(
        &self,
        socket: TcpStream,
        link: LinkId,
        address: &Address,
    ) -> io::Result<(TransportStream, bool)> {
        if let Some(neighbour) = self.neighbour_at(link, address) {
            return Ok(match &self.neighbours[neighbour].certificates {
                Some(tls) => (TransportStream::Layered(tls.connect_to_neighbour(socket, &address.host)?), true),
                None => (TransportStream::Plain(socket), true),
            });
        }
        Ok(match (self.basic_rights(socket.peer_addr()?.ip(), false), &self.certificates) {
            (Rights::Unencrypted, Some(tls)) => (TransportStream::Layered(tls.connect(socket, &address.host)?), true),
            (rights, _) => (TransportStream::Plain(socket), rights == Rights::Anonymous),
        })
    }
}

impl AccessGate<'_> {
    /// Starts the handshake of an outbound connection. Returns `true` if the core may use the connection immediately,
    /// and `false` if it must wait for the peer's proof.
    pub(crate) fn begin_handshake(&mut self, slot: usize) -> bool {
        if self.outbound_neighbour(slot).is_some() {
            self.grant(slot, Rights::Neighbour(None), None);
            self.challenge(slot, Some(self.scheduler.now + PROOF_TIMEOUT));
            return false;
        }
        if self.access.authority.is_protected() {
            match self.access_of(slot) {
                Some(ConnectionAuth { rights: Rights::Open, handshake, .. }) => *handshake = AuthHandshake::Optional,
                _ => {
                    self.challenge(slot, Some(self.scheduler.now + PROOF_TIMEOUT));
                    return false;
                }
            }
        }
        true
    }

    /// After a secret rotation, closes the connections whose secret is no longer accepted, and re-authenticates
    /// outbound connections with the current secret.
    pub(crate) fn apply_secret_rotation(&mut self) {
        let keys = self.access.authority.secret.as_ref().map(|secret| secret.accepted());
        let Some(keys) = keys.filter(|keys| !Arc::ptr_eq(keys, &self.access.keys)) else { return };
        let open = self.sockets.connections.iter().filter(|(_, connection)| connection.phase == ConnectionPhase::Open);
        let open: Vec<_> = open.filter_map(|(slot, it)| Some((slot, it.link, it.access.as_ref()?.secrets()))).collect();
        let is_retired = |used: &Bits| keys.iter().all(|key| key.fingerprint != *used);
        for (slot, link, secrets) in open {
            match secrets {
                _ if secrets.iter().flatten().any(is_retired) => {
                    self.writer().disconnect_later(slot, "the connection's secret was replaced")
                }
                [Some(proved), _] if link.is_outbound() && proved != keys[0].fingerprint => self.challenge(slot, None),
                _ => _ = self.disconnect_if_invalid(link),
            }
        }
        self.access.keys = keys;
    }

    pub(super) fn challenge(&mut self, slot: usize, until: Option<Time>) {
        let neighbour = self.outbound_neighbour(slot);
        let is_open = self.rights(slot) == Rights::Open;
        let secret =
            self.access.authority.secret.as_ref().filter(|_| neighbour.is_none()).map(|secret| secret.current());
        // Without a deadline, the connection stays usable even if this handshake fails. It is then safe to offer the
        // newest token, even if that was refused before.
        let token =
            self.access.credentials_for(neighbour).0.map(|it| if until.is_none() { it.newest() } else { it.token() });
        let (key, claims) = match (&secret, &token) {
            (Some(secret), _) => (secret.node_key(), None),
            (None, Some(token)) => (token.clone(), Some(auth::unsigned(token).to_owned())),
            (None, None) => return,
        };
        let Some(connection) = self.sockets.connections.get(slot) else { return };
        // If the operator did not choose this address, an impostor there could relay the challenge to a real node. The
        // challenge therefore names the address, so that other nodes reject it. A chosen address is not named, because
        // it may be a forwarded port that the node does not know as its own.
        let config = self.core.view().config();
        let chosen = config.worker.as_ref().map_or(&config.peers, |worker| &worker.masters);
        let is_listed = connection.outbound.as_ref().is_some_and(|it| chosen.contains(&it.address));
        let is_chosen = neighbour.is_some() || (is_listed && !is_open);
        let called = connection.outbound.as_ref().map(|outbound| outbound.address.clone());
        let reached = connection.stream.socket().peer_addr().ok().map(canonical).map(Address::of);
        let to: Vec<Address> = called.into_iter().chain(reached).filter(|_| !is_chosen).collect();
        let link = connection.link;
        let nonce = auth::marked_nonce(&key);
        let challenge = Challenge::new(&key, &nonce, &join_addresses(&to));
        if let Some(access) = self.access_of(slot) {
            access.handshake = AuthHandshake::Challenged(Box::new(challenge), until, secret.map(|it| it.fingerprint));
            access.credentials.token = token;
            access.credentials.retry_at = None;
        }
        self.writer().send(link, &Message::plain(Body::Auth(Box::new(Auth::Challenge { nonce, claims, to }))));
    }

    /// Handles the handshake messages of an outbound connection.
    pub(crate) fn continue_handshake(&mut self, slot: usize, decoded: &Decoded) -> HandshakeStep {
        self.check_for_own_revocation(slot, decoded);
        let neighbour = self.outbound_neighbour(slot);
        let open =
            self.sockets.connections.get(slot).filter(|it| it.link.is_outbound() && it.phase == ConnectionPhase::Open);
        let Some((link, Some(access))) = open.map(|it| (it.link, it.access.as_mut())) else {
            return HandshakeStep::Unrelated;
        };
        let message = if let Decoded::Message(message) = decoded { Some(message) } else { None };
        if message.and_then(|it| it.id.as_ref()).is_some_and(|id| id.as_str() == REPORT_ID) {
            return HandshakeStep::Consumed;
        }
        let body = message.map(|message| &message.body);
        match (&access.handshake, body) {
            (AuthHandshake::Optional, Some(Body::HeartbeatAnswer(answer))) if answer.presence.is_some() => {
                self.challenge(slot, None);
                return HandshakeStep::Unrelated;
            }
            (AuthHandshake::Challenged(challenge, _, secret), Some(Body::AuthProof(answer)))
                if challenge.verify_proof(ProofSide::Callee, &answer.nonce, &answer.proof) =>
            {
                let proof = challenge.proof(ProofSide::Caller, &answer.nonce);
                let secret = *secret;
                access.handshake = AuthHandshake::None;
                self.on_token_result(slot, Ok(()));
                self.writer().send(link, &Message::plain(Body::Auth(Box::new(Auth::Prove { proof }))));
                // A neighbour's proof covers only the token, not our secret, so it grants no additional rights.
                if neighbour.is_none() {
                    self.grant(slot, Rights::All, secret);
                }
                return HandshakeStep::Proved;
            }
            (AuthHandshake::Challenged(_, None, _), Some(Body::AuthProof(_))) => {
                access.handshake = AuthHandshake::None;
                self.on_token_result(slot, Err(WRONG_SECRET));
            }
            (AuthHandshake::Challenged(_, None, _), Some(Body::Error(error))) if error.task == "AUTH" => {
                access.handshake = AuthHandshake::None;
                // Only `Unauthorized` means that the token was refused. Any other error means that a neighbour cannot
                // switch to this token on an open connection, but would accept it on a new one.
                if error.code == ErrorCode::Unauthorized {
                    self.on_token_result(slot, Err(&quote(&error.detail, 200)));
                }
            }
            (handshake, Some(Body::Error(error)))
                if (neighbour.is_some() || handshake.deadline().is_some())
                    && matches!(error.code, ErrorCode::Unauthorized | ErrorCode::Busy) =>
            {
                let detail = quote(&error.detail, 200);
                if handshake.deadline().is_some() && error.code == ErrorCode::Unauthorized {
                    self.on_token_result(slot, Err(&detail));
                }
                return HandshakeStep::Failed(match neighbour {
                    Some(_) => self.rejection_reason(slot, Some(error)),
                    None => format!("the other node refused the connection: {detail}"),
                });
            }
            (AuthHandshake::Challenged(_, Some(_), _), Some(Body::AuthProof(_))) => {
                self.on_token_result(slot, Err(WRONG_SECRET));
                return HandshakeStep::Failed(self.missing_proof_reason(slot));
            }
            (AuthHandshake::Challenged(_, Some(_), _), _) => {
                return HandshakeStep::Failed(self.missing_proof_reason(slot));
            }
            (_, Some(Body::AuthProof(_) | Body::AuthAnswer(_))) => {}
            (_, Some(Body::Error(error))) if error.task == "AUTH" => {}
            _ => return HandshakeStep::Unrelated,
        }
        HandshakeStep::Consumed
    }

    /// The reason for closing a connection whose other side has not sent its proof.
    pub(crate) fn missing_proof_reason(&mut self, slot: usize) -> String {
        match self.outbound_neighbour(slot) {
            Some(_) => self.rejection_reason(slot, None),
            None => MISSING_PROOF.to_owned(),
        }
    }

    /// Answers the challenge of a caller.
    pub(super) fn on_challenge(
        &mut self,
        slot: usize,
        their_nonce: &str,
        claims: Option<&str>,
        to: &[Address],
    ) -> Result<Option<Body>, ErrorAnswer> {
        let local =
            self.sockets.connections.get(slot).and_then(|connection| connection.stream.socket().local_addr().ok());
        let own = [local.map(canonical).map(Address::of), self.core.view().config().advertise.clone()];
        auth::check_called(to, &own)?;
        let authority = &self.access.authority;
        let accepted = authority.secret()?.accepted();
        let key_of =
            |secret: &SecretKey| claims.map_or_else(|| secret.node_key(), |claims| secret.append_signature(claims));
        let secret = accepted[1..].iter().find(|it| auth::is_marked(&key_of(it), their_nonce)).unwrap_or(&accepted[0]);
        let key = key_of(secret);
        if claims.is_some() && authority.is_revoked(&key) {
            let error = ErrorAnswer::new("AUTH", ErrorCode::Unauthorized, auth::REVOKED_TOKEN);
            return Ok(Some(Body::Error(Box::new(error.with_cause(Cause::Revoked)))));
        }
        let (rights, secret) = match claims {
            Some(_) => (authority.check(&key, wall_clock().as_secs())?, None),
            None => (Rights::All, Some(secret.fingerprint)),
        };
        let challenge = Box::new(Challenge::new(&key, their_nonce, &join_addresses(to)));
        let nonce = auth::nonce();
        let proof = challenge.proof(ProofSide::Callee, &nonce);
        if let Some(access) = self.access_of(slot) {
            access.handshake = AuthHandshake::Answered(challenge, nonce.clone(), rights, secret);
        }
        Ok(Some(Body::AuthProof(Box::new(AuthProof { nonce, proof }))))
    }

    /// Verifies a caller's proof. Each challenge allows one attempt.
    pub(super) fn on_proof(&mut self, slot: usize, proof: &str) -> Result<Option<Body>, ErrorAnswer> {
        match self.access_of(slot).map(|access| std::mem::take(&mut access.handshake)) {
            Some(AuthHandshake::Answered(challenge, nonce, rights, secret))
                if challenge.verify_proof(ProofSide::Caller, &nonce, proof) =>
            {
                let answer = auth_answer(&rights);
                self.grant(slot, rights, secret);
                Ok(Some(answer))
            }
            _ => Err(unauthorized("authentication failed: the proof does not match this connection's last CHALLENGE")),
        }
    }
}

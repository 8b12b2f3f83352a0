//! Authenticates both ends of a connection between nodes. `docs/protocol/auth.md` has the messages.
//!
//! ```text
//!   caller ── CHALLENGE ──> callee
//!          <── its proof ──          the caller's core learns of the connection only now
//!          ──── PROVE ────>          the callee grants rights
//! ```

use std::io;
use std::time::Duration;

use mio::net::TcpStream;

use super::{Access, describe};
use crate::auth::{self, Challenge, Rights, Side, unauthorized};
use crate::net::clock::wall_clock;
use crate::net::connection::Phase;
use crate::net::lifecycle::canonical;
use crate::net::reactor::Reactor;
use crate::net::transport::Stream;
use crate::time::Time;
use crate::wire::{Address, Auth, AuthProof, Body, Decoded, ErrorAnswer, ErrorCode, Message, quote};

/// Time for the proof of a node that was called.
const PROOF_WITHIN: Duration = Duration::from_secs(5);

const UNPROVED: &str = "it did not prove the secret; give it the same --secret-file, or name it in --allow-open";

/// How far the handshake of a connection has come.
#[derive(Default)]
pub(in crate::net) enum Handshake {
    #[default]
    None,
    /// This node has called an address of `--allow-open`. It sends a challenge only if a native node answers there,
    /// because other programs would not understand it.
    Optional,
    /// This node waits for the proof of the node that it has called. `None`: the connection works without it.
    Challenged(Box<Challenge>, Option<Time>),
    /// This node has answered with this nonce, and grants these rights for the caller's proof.
    Answered(Box<Challenge>, String, Rights),
}

impl Handshake {
    /// When the connection fails without a proof.
    pub(in crate::net) fn deadline(&self) -> Option<Time> {
        if let Handshake::Challenged(_, until) = self { *until } else { None }
    }
}

impl Reactor {
    /// Adds TLS to a connection that this node has opened, if it is needed. Also returns whether only a native node can be at
    /// the other end.
    pub(in crate::net) fn secure(&self, socket: TcpStream, address: &Address) -> io::Result<(Stream, bool)> {
        Ok(match (self.guard.basic_rights(socket.peer_addr()?.ip(), false), &self.guard.certificates) {
            (Rights::Unencrypted, Some(tls)) => (Stream::Layered(tls.connect(socket, &address.host)?), true),
            (rights, _) => (Stream::Plain(socket), rights == Rights::Anonymous),
        })
    }

    /// Announces a connection that this node has opened to the core, now or after the other side's proof.
    pub(in crate::net) fn greet(&mut self, slot: usize) {
        if self.guard.authority.is_protected() {
            match self.access(slot) {
                Some(Access { rights: Rights::Open, handshake }) => *handshake = Handshake::Optional,
                _ => return self.challenge(slot, Some(self.now + PROOF_WITHIN)),
            }
        }
        self.introduce(slot);
    }

    fn challenge(&mut self, slot: usize, until: Option<Time>) {
        let (key, claims) = match (&self.guard.authority.secret, &self.guard.authority.token) {
            (Some(secret), _) => (secret.node_key(), None),
            (None, Some(token)) => (token.clone(), Some(auth::unsigned(token).to_owned())),
            (None, None) => return,
        };
        let Some(connection) = self.connections.get(slot) else { return };
        // Strangers can be at an address that the operator did not choose, and could pass the challenge on to a real node.
        // Chosen addresses are not named, so that they may be forwarded ports.
        let config = self.node.config();
        let chosen = config.worker.as_ref().map_or(&config.peers, |worker| &worker.masters);
        let is_chosen = until.is_some() && connection.outbound.as_ref().is_some_and(|it| chosen.contains(&it.address));
        let called = connection.outbound.as_ref().map(|outbound| outbound.address.clone());
        let reached = connection.stream.socket().peer_addr().ok().map(canonical).map(Address::of);
        let to: Vec<Address> = called.into_iter().chain(reached).filter(|_| !is_chosen).collect();
        let (link, nonce) = (connection.link, auth::nonce());
        let challenge = Challenge::new(&key, &nonce, &text(&to));
        if let Some(access) = self.access(slot) {
            access.handshake = Handshake::Challenged(Box::new(challenge), until);
        }
        self.send(link, &Message::plain(Body::Auth(Box::new(Auth::Challenge { nonce, claims, to }))));
    }

    /// Takes what belongs to the handshake of a connection that this node has opened. Returns `false` for anything else.
    pub(in crate::net) fn continue_handshake(&mut self, slot: usize, decoded: &Decoded) -> bool {
        let open = self.connections.get(slot).filter(|it| it.link.is_outbound() && it.phase == Phase::Open);
        let Some((link, Some(access))) = open.map(|it| (it.link, it.access.as_mut())) else { return false };
        let body = if let Decoded::Message(message) = decoded { Some(&message.body) } else { None };
        match (&access.handshake, body) {
            (Handshake::Optional, Some(Body::HeartbeatAnswer(answer))) if answer.presence.is_some() => {
                self.challenge(slot, None);
                return false;
            }
            (Handshake::Challenged(challenge, _), Some(Body::AuthProof(answer)))
                if challenge.is_proved(Side::Callee, &answer.nonce, &answer.proof) =>
            {
                let proof = challenge.proof(Side::Caller, &answer.nonce);
                access.handshake = Handshake::None;
                self.send(link, &Message::plain(Body::Auth(Box::new(Auth::Prove { proof }))));
                self.grant(slot, Rights::All);
                self.introduce(slot);
            }
            (Handshake::Challenged(_, Some(_)), Some(Body::Error(error)))
                if matches!(error.code, ErrorCode::Unauthorized | ErrorCode::Busy) =>
            {
                self.close(slot, &format!("it refuses this node: {}", quote(&error.detail, 200)));
            }
            (Handshake::Challenged(_, Some(_)), _) => self.unproved(slot),
            (_, Some(Body::AuthProof(_) | Body::AuthAnswer(_))) => {}
            (_, Some(Body::Error(error))) if error.task == "AUTH" => {}
            _ => return false,
        }
        true
    }

    /// Closes a connection whose other side has not given its proof.
    pub(in crate::net) fn unproved(&mut self, slot: usize) {
        self.close(slot, UNPROVED);
    }

    /// Answers the challenge of a caller.
    pub(super) fn challenged(
        &mut self,
        slot: usize,
        their_nonce: &str,
        claims: Option<&str>,
        to: &[Address],
    ) -> Result<Option<Body>, ErrorAnswer> {
        let local = self.connections.get(slot).and_then(|connection| connection.stream.socket().local_addr().ok());
        let own = [local.map(canonical).map(Address::of), self.node.config().advertise.clone()];
        if let Some(to) = to.first().filter(|_| !own.iter().flatten().any(|own| to.contains(own))) {
            return Err(unauthorized(format!(
                "{to} is not its address; if that port is forwarded, it needs --advertise"
            )));
        }
        let authority = &self.guard.authority;
        let secret = authority.secret()?;
        let (rights, key) = match claims.map(|claims| secret.complete(claims)) {
            Some(token) => (authority.check(&token, wall_clock().as_secs())?, token),
            None => (Rights::All, secret.node_key()),
        };
        let (challenge, nonce) = (Box::new(Challenge::new(&key, their_nonce, &text(to))), auth::nonce());
        let proof = challenge.proof(Side::Callee, &nonce);
        if let Some(access) = self.access(slot) {
            access.handshake = Handshake::Answered(challenge, nonce.clone(), rights);
        }
        Ok(Some(Body::AuthProof(Box::new(AuthProof { nonce, proof }))))
    }

    /// Checks the proof of a caller. A challenge allows one try.
    pub(super) fn proved(&mut self, slot: usize, proof: &str) -> Result<Option<Body>, ErrorAnswer> {
        match self.access(slot).map(|access| std::mem::take(&mut access.handshake)) {
            Some(Handshake::Answered(challenge, nonce, rights)) if challenge.is_proved(Side::Caller, &nonce, proof) => {
                let answer = describe(&rights);
                self.grant(slot, rights);
                Ok(Some(answer))
            }
            _ => Err(unauthorized("the proof does not fit the last CHALLENGE of this connection")),
        }
    }
}

fn text(addresses: &[Address]) -> String {
    addresses.iter().map(Address::to_string).collect::<Vec<_>>().join(",")
}

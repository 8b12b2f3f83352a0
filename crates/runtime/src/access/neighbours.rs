//! Connections with masters of other clusters. Both ends allow only heartbeats and `SLOTS` on them.
//!
//! One cluster issues a neighbour token to the other. The master that holds the token connects, and authenticates with
//! it as a worker would. That master needs no cluster secret of its own.

use std::fmt;

use mutirao_auth::{AnyClaims, NeighbourClaims, Rights};
use mutirao_loans::slots::NeighbourGrant;
use mutirao_state_machine::LinkId;
use mutirao_state_machine::links::LinkOwner;
use mutirao_transport::{Certificates, TokenFile};
use mutirao_wire::cause::Cause;
use mutirao_wire::{Address, Auth, Body, ErrorAnswer, Permission, Token, quote};

use super::AccessControl;
use crate::event_loop::subjects::AccessGate;

/// The disconnect reason when a neighbour's proof is wrong or missing.
const MISSING_PROOF: &str = "the neighbour did not prove that it issued the token; check the address, and ask that \
    cluster for a new token";

/// The credentials with which a master connects to one neighbour.
#[derive(Clone)]
pub struct NeighbourLogin {
    /// The neighbour's address, exactly as it appears in the slot lending settings.
    pub address: Address,
    /// A token with the role `neighbour`, from the cluster at that address.
    pub token: TokenFile,
    /// The TLS certificates for this neighbour, or `None` for plain TCP.
    pub certificates: Option<Certificates>,
}

impl fmt::Debug for NeighbourLogin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("NeighbourLogin").field(&self.address).finish()
    }
}

impl AccessControl {
    /// The certificates, if any, for an outbound link to a neighbour. The outer `None` means that the link leads
    /// elsewhere.
    pub(crate) fn certificates_for_neighbour(&self, link: LinkId, address: &Address) -> Option<Option<Certificates>> {
        self.neighbour_at(link, address).map(|neighbour| self.neighbours[neighbour].certificates.clone())
    }

    /// The index of the neighbour to which this outbound link leads.
    pub(super) fn neighbour_at(&self, link: LinkId, address: &Address) -> Option<usize> {
        self.neighbours.iter().position(|it| it.address == *address).filter(|_| LinkOwner::Slots.owns(link))
    }
}

impl AccessGate<'_> {
    /// Replaces or removes the login for an address. Existing connections to it are closed first, because without a
    /// login they would be treated as connections within the cluster.
    pub(crate) fn set_login(&mut self, address: &Address, login: Option<NeighbourLogin>) {
        let open = self.sockets.connections.iter().filter(|(_, connection)| {
            LinkOwner::Slots.owns(connection.link)
                && connection.outbound.as_ref().is_some_and(|it| it.address == *address)
        });
        for slot in open.map(|(slot, _)| slot).collect::<Vec<_>>() {
            self.writer().disconnect_later(slot, "the settings for this neighbour changed");
        }
        self.access.neighbours.retain(|known| known.address != *address);
        self.access.neighbours.extend(login);
    }

    /// The index of the neighbour, if the connection in this slot is an outbound one to a neighbour.
    pub(super) fn outbound_neighbour(&mut self, slot: usize) -> Option<usize> {
        let connection = self.sockets.connections.get(slot)?;
        self.access.neighbour_at(connection.link, &connection.outbound.as_ref()?.address)
    }

    /// The reason for closing the connection to a neighbour that has refused the token with this error, or sent no
    /// proof.
    pub(super) fn rejection_reason(&mut self, slot: usize, error: Option<&ErrorAnswer>) -> String {
        let is_plain = self.sockets.connections.get(slot).is_some_and(|it| !it.stream.is_encrypted());
        match error.map(|error| quote(&error.detail, 200)) {
            Some(_) if is_plain && error.is_some_and(|error| error.cause == Some(Cause::TlsOnly)) => {
                "the neighbour requires TLS; add ca=FILE to --neighbour".to_owned()
            }
            Some(detail) => format!("the neighbour refused this master: {detail}"),
            None => MISSING_PROOF.to_owned(),
        }
    }
}

/// Checks that a neighbour may send this message to the core. Its heartbeats are answered without the core.
pub(super) fn permits(caller: Option<&NeighbourClaims>, body: &Body) -> Result<(), ErrorAnswer> {
    // The signature of the claims is verified later in the handshake.
    let is_renewal = |claims: &str| match AnyClaims::inspect(&Token::new(format!("{claims}."))) {
        Ok(AnyClaims::Neighbour(new)) => caller.is_some_and(|old| grant_of(old) == grant_of(&new)),
        _ => false,
    };
    match body {
        Body::Slots(_) | Body::Error(_) | Body::Hello => Ok(()),
        Body::Auth(auth) if matches!(&**auth, Auth::Challenge { claims: Some(it), .. } if is_renewal(it)) => Ok(()),
        Body::Auth(auth) if caller.is_some() && matches!(**auth, Auth::Prove { .. }) => Ok(()),
        // Everything else fails this check, including other AUTH messages. Otherwise a neighbour could switch to
        // another kind of token, and keep the first token's permission to use slots.
        _ => Rights::Neighbour(None).require(Permission::Node),
    }
}

/// Converts a neighbour token's claims into its permission to use this master's slots.
pub(super) fn grant_of(claims: &NeighbourClaims) -> NeighbourGrant {
    NeighbourGrant {
        name: claims.name().to_owned(),
        slots: claims.slots,
        methods: claims.methods().to_vec(),
        sandboxed: claims.sandboxed,
        circle: claims.circle.clone(),
    }
}

//! Connections with masters of other clusters. Both ends allow only heartbeats and `SLOTS` on them.
//!
//! The master that has the token calls, and proves it as a worker would. Its own secret plays no part, so it needs
//! none.

use std::fmt;

use mutirao_auth::{AnyClaims, NeighbourClaims, Rights};
use mutirao_loans::slots::Grant;
use mutirao_state_machine::LinkId;
use mutirao_state_machine::links::LinkOwner;
use mutirao_transport::{Certificates, TokenFile};
use mutirao_wire::sentences::shown;
use mutirao_wire::{Address, Auth, Body, ErrorAnswer, Permission, Token, quote};

use super::AccessControl;
use crate::event_loop::subjects::Gate;

/// Why the connection ends if the proof of a neighbour is wrong or missing.
const UNPROVED: &str = "it did not prove that it has issued the token; check the address, and ask that cluster \
                        for a token from its current secret";

/// What a master needs to call one neighbour.
#[derive(Clone)]
pub struct NeighbourLogin {
    /// The address, as in the settings for slots.
    pub address: Address,
    /// A token with the role `neighbour`, from the cluster at that address.
    pub token: TokenFile,
    /// TLS to this neighbour. `None`: plain TCP.
    pub certificates: Option<Certificates>,
}

impl fmt::Debug for NeighbourLogin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("NeighbourLogin").field(&self.address).finish()
    }
}

impl AccessControl {
    /// If a link that this node has opened leads to a neighbour: the certificates for it, if it needs any.
    pub(crate) fn certificates_for_neighbour(&self, link: LinkId, address: &Address) -> Option<Option<Certificates>> {
        self.neighbour_at(link, address).map(|neighbour| self.neighbours[neighbour].certificates.clone())
    }

    /// The index of the neighbour to which a link leads that this node opens.
    pub(super) fn neighbour_at(&self, link: LinkId, address: &Address) -> Option<usize> {
        self.neighbours.iter().position(|it| it.address == *address).filter(|_| LinkOwner::Slots.owns(link))
    }
}

impl Gate<'_> {
    /// Replaces or removes the login for an address. Its connections end first, because without their login they would
    /// count as connections within the cluster.
    pub(crate) fn set_login(&mut self, address: &Address, login: Option<NeighbourLogin>) {
        let open = self.sockets.connections.iter().filter(|(_, connection)| {
            LinkOwner::Slots.owns(connection.link)
                && connection.outbound.as_ref().is_some_and(|it| it.address == *address)
        });
        for slot in open.map(|(slot, _)| slot).collect::<Vec<_>>() {
            self.writer().hang_up_later(slot, "this master no longer calls it there");
        }
        self.access.neighbours.retain(|known| known.address != *address);
        self.access.neighbours.extend(login);
    }

    /// The index of the neighbour that this node has called on a connection.
    pub(super) fn called_neighbour(&mut self, slot: usize) -> Option<usize> {
        let connection = self.sockets.connections.get(slot)?;
        self.access.neighbour_at(connection.link, &connection.outbound.as_ref()?.address)
    }

    /// Why the connection to a neighbour ends that has refused the token with this error, or has given no proof.
    pub(super) fn why_turned_away(&mut self, slot: usize, error: Option<&ErrorAnswer>) -> String {
        let is_plain = self.sockets.connections.get(slot).is_some_and(|it| !it.stream.is_encrypted());
        match error.map(|error| quote(&error.detail, 200)) {
            Some(_) if is_plain && error.is_some_and(shown::demands_tls) => {
                "it demands TLS; add ca=FILE to --neighbour".to_owned()
            }
            Some(detail) => format!("it refuses this master: {detail}"),
            None => UNPROVED.to_owned(),
        }
    }
}

/// Checks that a neighbour may send this message to the core. Its heartbeats are answered without the core.
pub(super) fn permits(caller: Option<&NeighbourClaims>, body: &Body) -> Result<(), ErrorAnswer> {
    // The signature of the claims is proved later in the handshake.
    let is_renewal = |claims: &str| match AnyClaims::inspect(&Token::new(format!("{claims}."))) {
        Ok(AnyClaims::Neighbour(new)) => caller.is_some_and(|old| grant_of(old) == grant_of(&new)),
        _ => false,
    };
    match body {
        Body::Slots(_) | Body::Error(_) | Body::Hello => Ok(()),
        Body::Auth(auth) if matches!(&**auth, Auth::Challenge { claims: Some(it), .. } if is_renewal(it)) => Ok(()),
        Body::Auth(auth) if caller.is_some() && matches!(**auth, Auth::Prove { .. }) => Ok(()),
        // Also other uses of AUTH: with another kind of token, the connection would keep what the first has granted.
        _ => Rights::Neighbour(None).require(Permission::Node),
    }
}

/// What the holder of a token may do with the slots of this master.
pub(super) fn grant_of(claims: &NeighbourClaims) -> Grant {
    Grant {
        name: claims.name().to_owned(),
        slots: claims.slots,
        methods: claims.methods().to_vec(),
        confined: claims.confined,
        circle: claims.circle.clone(),
    }
}

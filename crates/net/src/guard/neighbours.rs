//! Connections with masters of other clusters. Both ends allow only heartbeats and `SLOTS` on them.
//!
//! The master that has the token calls, and proves it as a worker would. Its own secret plays no part, so it needs none.

use std::fmt;
use std::sync::Arc;

use mutirao_auth::{NeighbourClaims, Rights};
use mutirao_farm::slots::Grant;
use mutirao_machine::LinkId;
use mutirao_machine::links::LinkOwner;
use mutirao_wire::{Address, Body, ErrorAnswer, Permission, Token, quote};

use super::Guard;
use crate::Certificates;
use crate::event_loop::reactor::Reactor;

/// Why the connection ends if the proof of a neighbour is wrong or missing.
const UNPROVED: &str = "it did not prove that it has issued the token; check the address, and ask that cluster \
                        for a token from its current secret";

/// What a master needs to call one neighbour.
#[derive(Clone)]
pub struct NeighbourLogin {
    /// The address, as in the settings for slots.
    pub address: Address,
    /// A token with the role `neighbour`, from the cluster at that address.
    pub token: Token,
    /// Reads the token again after a refusal. It may block. `None`: the last one stays in use.
    pub reread: Arc<dyn Fn() -> Option<Token> + Send + Sync>,
    /// TLS to this neighbour. `None`: plain TCP.
    pub certificates: Option<Certificates>,
}

impl fmt::Debug for NeighbourLogin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("NeighbourLogin").field(&self.address).finish()
    }
}

/// A neighbour that this master calls.
pub(super) struct Called {
    pub(super) login: NeighbourLogin,
    /// A thread reads its token.
    is_rereading: bool,
}

impl Called {
    pub(super) fn new(login: NeighbourLogin) -> Called {
        Called { login, is_rereading: false }
    }
}

impl Guard {
    /// The index of the neighbour to which a link leads that this node opens.
    pub(super) fn neighbour_at(&self, link: LinkId, address: &Address) -> Option<usize> {
        self.neighbours.iter().position(|it| it.login.address == *address).filter(|_| LinkOwner::Slots.owns(link))
    }
}

impl Reactor {
    /// The index of the neighbour that this node has called on a connection.
    pub(super) fn called_neighbour(&mut self, slot: usize) -> Option<usize> {
        let connection = self.connections.get(slot)?;
        self.guard.neighbour_at(connection.link, &connection.outbound.as_ref()?.address)
    }

    /// Closes the connection to a neighbour that has refused the token with this error, or has given no proof. The next
    /// call uses the token that is in its file by then.
    pub(super) fn turned_away(&mut self, slot: usize, neighbour: usize, error: Option<&ErrorAnswer>) {
        let is_plain = self.connections.get(slot).is_some_and(|it| !it.stream.is_encrypted());
        let reason = match error.map(|error| quote(&error.detail, 200)) {
            Some(detail) if is_plain && detail.contains("TLS") => {
                "it demands TLS; add ca=FILE to --neighbour".to_owned()
            }
            Some(detail) => format!("it refuses this master: {detail}"),
            None => UNPROVED.to_owned(),
        };
        self.close(slot, &reason);
        let called = &mut self.guard.neighbours[neighbour];
        if std::mem::replace(&mut called.is_rereading, true) {
            return;
        }
        let reread = Arc::clone(&called.login.reread);
        self.in_background(
            move || Ok(reread()),
            move |reactor, read| {
                let called = &mut reactor.guard.neighbours[neighbour];
                called.is_rereading = false;
                if let Ok(Some(token)) = read {
                    called.login.token = token;
                }
            },
        );
    }
}

/// Checks that a neighbour may send this message to the core. The guard answers its heartbeats itself.
pub(super) fn permits(body: &Body) -> Result<(), ErrorAnswer> {
    match body {
        Body::Slots(_) | Body::Error(_) | Body::Hello => Ok(()),
        // Also AUTH: with a second token, the connection would outlive the revocation of the first.
        _ => Rights::Neighbour(None).require(Permission::Node),
    }
}

/// What the holder of a token may do with the slots of this master.
pub(super) fn grant_of(claims: &NeighbourClaims) -> Grant {
    Grant { name: claims.name().to_owned(), slots: claims.slots, methods: claims.methods().to_vec() }
}

//! A node's own identity, configuration and lifecycle state. Every handler may read this state, but only the node
//! changes it.

use mutirao_farm::farm::Farm;
use mutirao_state_machine::{Config, Identity};
use mutirao_wire::time::Time;
use mutirao_wire::{MAX_SERVICES, ServiceOffer};

/// The identity, configuration and lifecycle state of this node.
#[derive(Debug)]
pub(super) struct OwnState {
    pub(super) config: Config,
    pub(super) identity: Identity,
    pub(super) started: Time,
    /// The latest `now` that was passed in.
    pub(super) now: Time,
    /// The node has sent LEAVE to its peers, and is only waiting for its disk writes.
    pub(super) stopped: bool,
    /// The node has emitted `Output::Stopped`.
    pub(super) ended: bool,
    /// Whether the event loop authenticates connections.
    pub(super) protected: bool,
    /// The services that this node itself can run.
    pub(super) offers: Vec<ServiceOffer>,
    /// The latest announcement of each login node, and when it arrived.
    pub(super) announcements: Vec<(super::LoginAnnouncement, Time)>,
}

impl OwnState {
    pub(super) fn new(config: Config, identity: Identity, now: Time) -> OwnState {
        OwnState {
            config,
            identity,
            started: now,
            now,
            stopped: false,
            ended: false,
            protected: false,
            offers: Vec::new(),
            announcements: Vec::new(),
        }
    }

    /// The services of this node and its workers, as announced in heartbeats.
    pub(super) fn known_services(&self, farm: &Farm) -> Vec<ServiceOffer> {
        let mut known = self.offers.clone();
        for offer in farm.offers() {
            if !known.iter().any(|own| own.name == offer.name) {
                known.push(offer);
            }
        }
        // The service `system` is left out, because every node has its own.
        known.retain(|offer| offer.name.as_str() != "system");
        known.truncate(MAX_SERVICES);
        known
    }
}

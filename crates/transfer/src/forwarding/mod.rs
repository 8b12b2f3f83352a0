//! Peer-to-peer distribution of large inputs: a master's workers forward them to each other while still receiving them.
//!
//! ```text
//!   master ──> worker ──> worker ──> worker       the bytes cross each link once
//!
//!   tracker   the master decides who fetches from whom, and signs tickets
//!   port      a worker serves its caches to the holders of tickets
//!   feed      a worker fetches, and changes its source when the master says so
//! ```
//!
//! Forwarding is best effort. The receiver verifies each hash, and gets whatever is left from the master.
//!
//! Forwarding only whole files would gain little, and chunks would change every stored format. The price is that damage
//! shows only at the end of a file. The master arranges the chain, because only it can tell a slow worker from one that
//! waits for its own source.

pub(crate) mod feed;
pub(crate) mod port;
#[cfg(test)]
mod tests;
pub(crate) mod tracker;

use std::io;

use mutirao_files::link::{LinkAnswer, LinkRequest};
use mutirao_files::{Object, ObjectHasher};
use mutirao_os::locked;

use crate::SharedFiles;

/// Smaller fetches go straight to the master, because asking for a source costs two round trips.
const MIN_BYTES: u64 = 2 << 20;

/// Forwarding tickets are signed as if for a set with this name, which no job can use.
const TICKET_KIND: &str = "+forward";

/// The digest by which a ticket identifies a list of objects.
fn digest_of(objects: impl Iterator<Item = Object>) -> String {
    let mut hasher = ObjectHasher::new();
    for object in objects {
        hasher.update(&object.hash);
        hasher.update(&object.size.to_be_bytes());
    }
    hasher.finish().to_string()
}

impl SharedFiles {
    /// Answers a `SOURCE` request with the node to fetch from. For a new fetch, the caller must have checked that the
    /// worker may read the objects.
    pub(crate) fn route(&self, request: &LinkRequest) -> io::Result<LinkAnswer> {
        let load = self.pacer.load();
        let route = locked(&self.tracker).answer(request, load, mutirao_os::now())?;
        Ok(LinkAnswer { route: Some(route), ..LinkAnswer::default() })
    }

    /// Whether a `GET` is a trial, which tests whether the master is a faster source than the worker's current one. A
    /// trial must bypass the admission queue.
    pub(crate) fn is_trial(&self, request: &LinkRequest) -> bool {
        request.fetch.is_some_and(|fetch| locked(&self.tracker).is_trial(fetch))
    }
}

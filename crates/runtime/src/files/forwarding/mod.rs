//! Workers of one master pass large inputs on to each other while they receive them.
//!
//! ```text
//!   master ──> worker ──> worker ──> worker       the bytes cross each link once
//!
//!   tracker   the master decides who fetches from whom, and signs tickets
//!   port      a worker serves its caches to the holders of tickets
//!   feed      a worker fetches, and changes its source when the master says so
//! ```
//!
//! All of it is optional. The receiver verifies each hash, and gets whatever is left from the master.

pub(super) mod feed;
pub(super) mod port;
#[cfg(test)]
mod tests;
pub(super) mod tracker;

use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};

use mutirao_files::link::{Answer, Request};
use mutirao_files::{Hasher, Object};

use super::Shared;

/// Fewer bytes come from the master at once, because asking for a source costs two round trips.
const MIN_BYTES: u64 = 2 << 20;

/// A ticket is signed like one for this set, which no job can name.
const TICKET_KIND: &str = "+forward";

/// What a ticket for these objects names.
fn digest_of(objects: impl Iterator<Item = Object>) -> String {
    let mut hasher = Hasher::new();
    for object in objects {
        hasher.update(&object.hash);
        hasher.update(&object.size.to_be_bytes());
    }
    hasher.finish().to_string()
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Shared {
    /// Answers `SOURCE`. For a new fetch, the caller has checked that a worker of this master may read its objects.
    pub(super) fn route(&self, request: &Request) -> io::Result<Answer> {
        let load = self.pacer.load();
        let route = locked(&self.tracker).answer(request, load, mutirao_os::now())?;
        Ok(Answer { route: Some(route), ..Answer::default() })
    }

    /// Whether a `GET` measures the link to its worker, and so must not wait for a turn.
    pub(super) fn is_trial(&self, request: &Request) -> bool {
        request.fetch.is_some_and(|fetch| locked(&self.tracker).is_trial(fetch))
    }
}

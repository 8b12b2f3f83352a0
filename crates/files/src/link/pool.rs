//! The open links to one master. A request takes one and gives it back, so that the next needs no new connection.
//!
//! A lender that cannot call its borrower has a pool too. The borrower opens the links, and they are *parked* in it.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::bulk::{Bulk, Permit};
use super::{Action, Link, cut};
use crate::store::Scope;
use crate::{Object, Pulse, STALLED};

/// The most links to one master. Each has a thread there.
pub const MAX_LINKS: usize = 8;

/// How long a request waits for a parked link. The borrower opens one within a round trip or two.
const PARKED_WITHIN: Duration = Duration::from_secs(5);

/// How long a thread waits for a link before it looks whether it is still wanted.
pub(super) const PAUSE: Duration = Duration::from_millis(100);

#[derive(Default)]
struct State {
    /// The newest is the last.
    idle: Vec<(Link, Instant)>,
    in_use: usize,
    local_ip: Option<IpAddr>,
}

/// See the module.
#[derive(Default)]
pub struct Pool {
    state: Mutex<State>,
    changed: Condvar,
    bulk: Bulk,
    arriving: Mutex<HashMap<(Scope, Object), u64>>,
}

/// A link that is in use. It is closed when this is dropped, unless [`Lease::give_back`] is called.
pub struct Lease<'a> {
    pub link: Link,
    /// Whether it was open before. The other side may have closed it since.
    pub is_reused: bool,
    place: Place<'a>,
}

struct Place<'a>(&'a Pool);

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.0.state().in_use -= 1;
        self.0.changed.notify_one();
    }
}

impl Lease<'_> {
    /// Lets the next request use the link, if its last answer was read to the end.
    pub fn give_back(self) {
        if self.link.is_reusable && self.link.is_answered && self.link.left.is_none() {
            self.place.0.park(self.link);
        }
    }
}

impl Pool {
    fn state(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        // The other side has closed these.
        state.idle.retain(|(_, since)| since.elapsed() < STALLED);
        state
    }

    /// The permit for a transfer of this many bytes. Wait for it before taking a link.
    pub fn permit(&self, action: Action, bytes: u64) -> Permit<'_> {
        self.bulk.permit(action, bytes)
    }

    /// How many bytes have arrived of each large object that some thread is fetching into a store.
    pub(super) fn arriving(&self) -> MutexGuard<'_, HashMap<(Scope, Object), u64>> {
        self.arriving.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// This machine's address on the link that was opened last. It is a loopback address if the master is here too.
    pub fn local_ip(&self) -> Option<IpAddr> {
        self.state().local_ip
    }

    /// Adds a link.
    pub fn park(&self, link: Link) {
        let mut state = self.state();
        if state.idle.len() >= 2 * MAX_LINKS {
            state.idle.remove(0);
        }
        state.idle.push((link, Instant::now()));
        self.changed.notify_one();
    }

    /// Closes the links that have been idle for too long.
    pub fn tidy(&self) {
        drop(self.state());
    }

    /// Whether a link is waiting for a request.
    pub fn has_idle(&self) -> bool {
        !self.state().idle.is_empty()
    }

    /// Takes an idle link, or else opens one. Without `open` it waits for a parked one.
    pub fn take(&self, open: Option<&dyn Fn() -> io::Result<Link>>, pulse: Pulse<'_>) -> io::Result<Lease<'_>> {
        let mut since = Instant::now();
        loop {
            let mut state = self.state();
            let idle = state.idle.pop().map(|(link, _)| link);
            if idle.is_some() || (open.is_some() && state.in_use < MAX_LINKS) {
                state.in_use += 1;
                drop(state);
                let place = Place(self);
                let is_reused = idle.is_some();
                let link = idle.map(Ok).or_else(|| open.map(|open| open())).expect("one of them is there")?;
                if !is_reused {
                    self.state().local_ip = link.local_ip;
                }
                return Ok(Lease { link, is_reused, place });
            }
            if state.in_use > 0 {
                since = Instant::now();
            } else if since.elapsed() > PARKED_WITHIN {
                return Err(cut("it has opened no connection for files"));
            }
            drop(self.changed.wait_timeout(state, PAUSE));
            pulse()?;
        }
    }
}

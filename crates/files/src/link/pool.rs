//! A pool of open links to one master, so that requests can reuse connections.
//!
//! A lender that cannot connect to its borrower has a pool too. The borrower opens the links, and they are *parked* in
//! the pool.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::bulk::{BulkLimiter, BulkPermit};
use super::{LinkAction, TransferLink, disconnect_error};
use crate::store::AccessScope;
use crate::{KeepaliveFn, Object, STALL_TIMEOUT};

/// The maximum number of links to one master. Each link occupies a thread on the master.
pub const MAX_LINKS: usize = 8;

/// How long a lender's request waits for the borrower to open a link. That normally takes a round trip or two.
const PARK_TIMEOUT: Duration = Duration::from_secs(5);

/// How often a thread that waits for a link checks for cancellation.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Default)]
struct LinkPoolState {
    /// The idle links, newest last.
    idle: Vec<(TransferLink, Instant)>,
    in_use: usize,
    local_ip: Option<IpAddr>,
}

/// The open links to one master.
#[derive(Default)]
pub struct LinkPool {
    state: Mutex<LinkPoolState>,
    changed: Condvar,
    bulk: BulkLimiter,
    in_flight: Mutex<HashMap<(AccessScope, Object), u64>>,
}

/// A link checked out of the pool. Dropping it closes the link, unless [`PooledLink::release`] is called.
pub struct PooledLink<'a> {
    pub link: TransferLink,
    /// Whether the link was already open. The other side may have closed it since.
    pub is_reused: bool,
    in_use_guard: InUseGuard<'a>,
}

struct InUseGuard<'a>(&'a LinkPool);

impl Drop for InUseGuard<'_> {
    fn drop(&mut self) {
        self.0.state().in_use -= 1;
        self.0.changed.notify_one();
    }
}

impl PooledLink<'_> {
    /// Returns the link to the pool if its last answer was read completely.
    pub fn release(self) {
        if self.link.is_reusable && self.link.is_answered && self.link.remaining.is_none() {
            self.in_use_guard.0.park(self.link);
        }
    }
}

impl LinkPool {
    fn state(&self) -> MutexGuard<'_, LinkPoolState> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        // The other side has closed links that were idle for this long.
        state.idle.retain(|(_, since)| since.elapsed() < STALL_TIMEOUT);
        state
    }

    /// Creates a permit for a transfer of this size. Wait for the permit before acquiring a link.
    pub fn permit(&self, action: LinkAction, bytes: u64) -> BulkPermit<'_> {
        self.bulk.permit(action, bytes)
    }

    /// The number of bytes received so far for each large object that is being fetched into a store.
    pub(super) fn in_flight(&self) -> MutexGuard<'_, HashMap<(AccessScope, Object), u64>> {
        self.in_flight.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The local IP address of the most recently opened link. It is a loopback address if the master is on this
    /// machine.
    pub fn local_ip(&self) -> Option<IpAddr> {
        self.state().local_ip
    }

    /// Adds an idle link to the pool.
    pub fn park(&self, link: TransferLink) {
        let mut state = self.state();
        if state.idle.len() >= 2 * MAX_LINKS {
            state.idle.remove(0);
        }
        state.idle.push((link, Instant::now()));
        self.changed.notify_one();
    }

    /// Closes the links that have been idle for too long.
    pub fn close_idle(&self) {
        drop(self.state());
    }

    pub fn has_idle(&self) -> bool {
        !self.state().idle.is_empty()
    }

    /// Acquires an idle link or opens a new one. If `open` is `None`, waits for the other side to open one.
    pub fn acquire(
        &self,
        open: Option<&dyn Fn() -> io::Result<TransferLink>>,
        keepalive: KeepaliveFn<'_>,
    ) -> io::Result<PooledLink<'_>> {
        let mut since = Instant::now();
        loop {
            let mut state = self.state();
            let idle = state.idle.pop().map(|(link, _)| link);
            if idle.is_some() || (open.is_some() && state.in_use < MAX_LINKS) {
                state.in_use += 1;
                drop(state);
                let in_use_guard = InUseGuard(self);
                let is_reused = idle.is_some();
                let link = idle.map(Ok).or_else(|| open.map(|open| open())).expect("one of them is there")?;
                if !is_reused {
                    self.state().local_ip = link.local_ip;
                }
                return Ok(PooledLink { link, is_reused, in_use_guard });
            }
            if state.in_use > 0 {
                since = Instant::now();
            } else if since.elapsed() > PARK_TIMEOUT {
                return Err(disconnect_error(
                    "timed out waiting for the other master to open a file transfer connection",
                ));
            }
            drop(self.changed.wait_timeout(state, POLL_INTERVAL));
            keepalive()?;
        }
    }
}

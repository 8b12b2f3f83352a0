//! Keeps large transfers from taking all links of a pool, so that small requests never wait behind them.

use std::io::{self, ErrorKind};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

use super::pool::POLL_INTERVAL;
use super::{LinkAction, MAX_LINKS};
use crate::{KeepaliveFn, LARGE_BYTES};

/// The maximum number of concurrent large transfers. One more is allowed if it is much smaller than all running
/// transfers in the same direction, or if there are none in that direction.
const MAX_LARGE: usize = MAX_LINKS - 2;

/// Limits the number of concurrent large transfers, and tracks their sizes in bytes.
#[derive(Default)]
pub(super) struct BulkLimiter {
    running: Mutex<Vec<(LinkAction, u64)>>,
    ended: Condvar,
}

impl BulkLimiter {
    fn running(&self) -> MutexGuard<'_, Vec<(LinkAction, u64)>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn permit(&self, action: LinkAction, bytes: u64) -> BulkPermit<'_> {
        BulkPermit { bulk: self, action, bytes, is_held: false }
    }
}

/// A permit for one large transfer, released on drop. A small transfer needs none.
pub struct BulkPermit<'a> {
    bulk: &'a BulkLimiter,
    action: LinkAction,
    bytes: u64,
    is_held: bool,
}

impl BulkPermit<'_> {
    /// Acquires the permit if a message of this size needs one. Fails with `ResourceBusy` if none is available; the
    /// caller should then release its link and call [`BulkPermit::wait`].
    pub(super) fn try_acquire(&mut self, bytes: u64) -> io::Result<()> {
        if self.is_held || bytes < LARGE_BYTES {
            return Ok(());
        }
        self.bytes = bytes;
        let mut running = self.bulk.running();
        let overtakes = running.iter().all(|(action, size)| *action != self.action || size / 4 > bytes);
        if running.len() >= MAX_LARGE + usize::from(overtakes) {
            return Err(ErrorKind::ResourceBusy.into());
        }
        running.push((self.action, bytes));
        self.is_held = true;
        Ok(())
    }

    /// Waits until the transfer may take a link, and returns whether it had to wait. Fails only if the callback does.
    pub fn wait(&mut self, keepalive: KeepaliveFn<'_>) -> io::Result<bool> {
        let mut has_waited = false;
        while self.try_acquire(self.bytes).is_err() {
            has_waited = true;
            drop(self.bulk.ended.wait_timeout(self.bulk.running(), POLL_INTERVAL));
            keepalive()?;
        }
        Ok(has_waited)
    }
}

impl Drop for BulkPermit<'_> {
    fn drop(&mut self) {
        if self.is_held {
            let mut running = self.bulk.running();
            if let Some(at) = running.iter().position(|it| *it == (self.action, self.bytes)) {
                running.swap_remove(at);
            }
            self.bulk.ended.notify_all();
        }
    }
}

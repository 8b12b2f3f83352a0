//! Keeps large transfers from taking all links of a pool, so that small requests never wait behind them.

use std::io::{self, ErrorKind};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

use super::pool::PAUSE;
use super::{Action, MAX_LINKS};
use crate::{LARGE, Pulse};

/// The most large transfers at a time. One more is allowed if it goes the other way or is much smaller.
const MAX_LARGE: usize = MAX_LINKS - 2;

/// The large transfers that are under way, with their sizes in bytes.
#[derive(Default)]
pub(super) struct Bulk {
    running: Mutex<Vec<(Action, u64)>>,
    ended: Condvar,
}

impl Bulk {
    fn running(&self) -> MutexGuard<'_, Vec<(Action, u64)>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn permit(&self, action: Action, bytes: u64) -> Permit<'_> {
        Permit { bulk: self, action, bytes, is_held: false }
    }
}

/// The place of one transfer among the large ones, until it is dropped. A small transfer takes none.
pub struct Permit<'a> {
    bulk: &'a Bulk,
    action: Action,
    bytes: u64,
    is_held: bool,
}

impl Permit<'_> {
    /// Makes it cover a message of this many bytes. After `ResourceBusy`, give the link back and [`Permit::wait`].
    pub(super) fn cover(&mut self, bytes: u64) -> io::Result<()> {
        if self.is_held || bytes < LARGE {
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

    /// Waits until the transfer may take a link, and returns whether it had to. Fails only if the pulse does.
    pub fn wait(&mut self, pulse: Pulse<'_>) -> io::Result<bool> {
        let mut has_waited = false;
        while self.cover(self.bytes).is_err() {
            has_waited = true;
            drop(self.bulk.ended.wait_timeout(self.bulk.running(), PAUSE));
            pulse()?;
        }
        Ok(has_waited)
    }
}

impl Drop for Permit<'_> {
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

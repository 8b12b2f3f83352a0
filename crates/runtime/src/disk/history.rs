//! Saves new history records to disk, at most once a second.

use std::io;
use std::time::Duration;

use mutirao_core::Startup;
use mutirao_os::wall_clock;
use mutirao_queue::history::{History, millis};
use mutirao_store::DataDir;
use mutirao_store::history::HistoryStore;
use mutirao_wire::ServerId;
use mutirao_wire::time::Time;

use crate::event_loop::timers::{TimerOwner, Timers};
use crate::os;

const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the history of a master on disk.
pub(crate) struct HistorySaver {
    store: HistoryStore,
    /// The store has all records up to this number.
    saved: u64,
    /// When to save next. Set only while there are unsaved records.
    due: Option<Time>,
}

impl HistorySaver {
    /// Opens the history store, and loads its records into `startup`.
    pub(crate) fn open(
        dir: &DataDir,
        own: &ServerId,
        startup: &mut Startup,
        boot: u32,
        now: Time,
    ) -> io::Result<HistorySaver> {
        let (store, found) = HistoryStore::open(dir, own, epoch())?;
        let history = History::restored(found, boot, now);
        let saved = history.seq();
        startup.history(history);
        Ok(HistorySaver { store, saved, due: None })
    }

    /// Saves new records if a save is due, or schedules one. Called at the end of each loop iteration.
    pub(crate) fn save_if_due(&mut self, history: &History, timers: &mut Timers, now: Time) {
        if self.due.take_if(|due| *due <= now).is_some() && !self.store.is_busy() {
            self.save(history);
        }
        if self.due.is_none() && self.saved < history.seq() {
            timers.arm(*self.due.insert(now + SAVE_INTERVAL), TimerOwner::History);
        }
    }

    /// Queues all new records now.
    pub(crate) fn save(&mut self, history: &History) {
        self.store.save(history.records_after(std::mem::replace(&mut self.saved, history.seq())), epoch());
    }
}

/// The origin of the node's clock, in milliseconds since the Unix epoch.
fn epoch() -> i64 {
    wall_clock().as_millis() as i64 - millis(os::now())
}

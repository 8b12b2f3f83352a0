//! Saves new history records and the usage totals to disk, at most once a second.

use std::io;
use std::time::Duration;

use mutirao_core::{CoreView, Startup};
use mutirao_os::wall_clock;
use mutirao_queue::history::usage::UsageMeter;
use mutirao_queue::history::{History, millis};
use mutirao_store::DataDir;
use mutirao_store::history::HistoryStore;
use mutirao_store::usage::UsageStore;
use mutirao_wire::ServerId;
use mutirao_wire::time::Time;

use crate::event_loop::timers::{TimerOwner, Timers};
use crate::os;

const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// How long each row of a usage snapshot delays the next snapshot. It limits the disk traffic of a large table.
const DELAY_PER_ROW: Duration = Duration::from_micros(500);

/// Keeps the history of a master on disk.
pub(crate) struct HistorySaver {
    store: HistoryStore,
    /// The store has all records up to this number.
    saved: u64,
    /// `None` if the stored usage must not be overwritten.
    usage_store: Option<UsageStore>,
    /// The meter's count of changes in the last snapshot.
    saved_usage: u64,
    /// The earliest time for the next snapshot that is not urgent.
    next_usage: Time,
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
        let mut history = History::restored(found, boot, now);
        let warn = |error: &io::Error| {
            log::warn!(
                "history: cannot load the usage totals: {error}; they are left unchanged, and new usage is not saved"
            );
        };
        let (usage_store, usage) = UsageStore::open(dir).inspect_err(warn).ok().unzip();
        history.usage = UsageMeter::restored(usage.flatten());
        let saved = history.seq();
        startup.history = Some(history);
        Ok(HistorySaver { store, saved, usage_store, saved_usage: 0, next_usage: now, due: None })
    }

    /// Saves new records if a save is due, or schedules one. Called at the end of each loop iteration.
    pub(crate) fn save_if_due(&mut self, node: CoreView<'_>, timers: &mut Timers, now: Time) {
        let history = node.history();
        let is_due = self.due.take_if(|due| *due <= now).is_some();
        if is_due && !self.store.is_busy() {
            self.save_records(history);
        }
        if is_due && now >= self.next_usage || history.usage.is_urgent(self.saved_usage) {
            self.next_usage = now + DELAY_PER_ROW * self.save_usage(node);
        }
        if self.due.is_none() && (self.saved < history.seq() || self.saved_usage < history.usage.changes()) {
            timers.arm(*self.due.insert(now + SAVE_INTERVAL), TimerOwner::History);
        }
    }

    /// Queues everything that is new now.
    pub(crate) fn save(&mut self, node: CoreView<'_>) {
        self.save_records(node.history());
        self.save_usage(node);
    }

    /// Queues a snapshot of the usage if it has changed, and returns the number of its rows.
    fn save_usage(&mut self, node: CoreView<'_>) -> u32 {
        let changes = node.history().usage.changes();
        let has_changed = std::mem::replace(&mut self.saved_usage, changes) != changes;
        let (Some(store), true) = (&self.usage_store, has_changed) else { return 0 };
        let usage = node.stored_usage();
        let rows = usage.state.totals.rows(0..u32::MAX) + usage.state.watermarks.len() + usage.uncounted.len();
        store.save(usage);
        u32::try_from(rows).unwrap_or(u32::MAX)
    }

    fn save_records(&mut self, history: &History) {
        self.store.save(history.records_after(std::mem::replace(&mut self.saved, history.seq())), epoch());
    }
}

/// The origin of the node's clock, in milliseconds since the Unix epoch.
fn epoch() -> i64 {
    wall_clock().as_millis() as i64 - millis(os::now())
}

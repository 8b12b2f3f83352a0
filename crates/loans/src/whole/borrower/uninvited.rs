//! Recognises third-party workers that name another owner in every ALIVE, although they belong to this master.
//!
//! Many programs send a hard-coded `SERVER_UUID`, so their workers look borrowed although no lender promised them. If
//! such a worker is sent home but keeps asking this master for work, it is treated as local.

use std::time::Duration;

use mutirao_wire::ServerId;
use mutirao_wire::time::Time;

use crate::whole::{MAX_LOANS, WorkerLoans};

/// A worker that asks for work within this time of being sent home has not left. Some workers wait 30 s between
/// requests.
const REPOLL_WINDOW: Duration = Duration::from_secs(60);

/// A worker that arrived without being promised, and was sent home.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct UninvitedWorker {
    sent_home: Time,
    /// Whether another ALIVE from the worker proves that it never left. True if the return command named no address to
    /// go to, or if this is the second time in a short while that the worker was sent home. Otherwise the worker may
    /// have left and been lent again.
    is_certain: bool,
}

impl WorkerLoans {
    /// Records that a borrowed worker was ordered to go home.
    pub(super) fn record_sent_home(&mut self, worker: &ServerId, now: Time) {
        let Some(borrowed) = self.borrower.workers.get(worker) else { return };
        let before = self.borrower.uninvited.remove(worker);
        if borrowed.invited || borrowed.native || borrowed.loan_id.is_some() {
            return;
        }
        let is_repeated = before.is_some_and(|before| now < before.sent_home + REPOLL_WINDOW * 2);
        let entry = UninvitedWorker { sent_home: now, is_certain: borrowed.home.is_none() || is_repeated };
        if self.borrower.uninvited.len() >= MAX_LOANS {
            self.borrower.uninvited.pop_first();
        }
        self.borrower.uninvited.insert(worker.clone(), entry);
    }

    /// Whether a third-party worker belongs to this master, even though it names another owner. `is_own` is true if the
    /// farm already treats it as local.
    pub fn is_actually_local(&self, worker: &ServerId, is_own: bool, now: Time) -> bool {
        let entry = self.borrower.uninvited.get(worker).filter(|entry| entry.is_certain && !self.is_borrowed(worker));
        entry.is_some_and(|entry| is_own || self.has_lent(worker) || now < entry.sent_home + REPOLL_WINDOW)
    }
}

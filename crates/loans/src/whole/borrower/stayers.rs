//! Foreign workers that name an owner in every ALIVE, although they belong to this master.
//!
//! Many programs send a fixed `SERVER_UUID`. Such a worker looks like a guest that nobody has promised. If it is sent
//! home and goes on asking for work here, it counts as this master's own.

use std::time::Duration;

use mutirao_wire::ServerId;
use mutirao_wire::time::Time;

use crate::whole::{Loans, MAX_LOANS};

/// A worker that asks again this soon after its order has not left. Some pause for 30 s between two requests.
const ASKS_AGAIN_WITHIN: Duration = Duration::from_secs(60);

/// A worker that came without a promise and was sent home.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Stayer {
    sent_home: Time,
    /// Whether its next ALIVE proves that it has stayed: its release named no address, or it was released before.
    /// Otherwise its owner may have lent it again.
    is_certain: bool,
}

impl Loans {
    /// Notes that a guest has its order to go home.
    pub(super) fn note_sent_home(&mut self, worker: &ServerId, now: Time) {
        let Some(visit) = self.borrower.guests.get(worker) else { return };
        let before = self.borrower.stayers.remove(worker);
        if visit.invited || visit.native || visit.loan_id.is_some() {
            return;
        }
        let is_repeated = before.is_some_and(|before| now < before.sent_home + ASKS_AGAIN_WITHIN * 2);
        let stayer = Stayer { sent_home: now, is_certain: visit.home.is_none() || is_repeated };
        if self.borrower.stayers.len() >= MAX_LOANS {
            self.borrower.stayers.pop_first();
        }
        self.borrower.stayers.insert(worker.clone(), stayer);
    }

    /// Whether a foreign worker belongs to this master, whichever owner it names. `is_own`: the farm has it as such.
    pub fn stays(&self, worker: &ServerId, is_own: bool, now: Time) -> bool {
        let stayer = self.borrower.stayers.get(worker).filter(|stayer| stayer.is_certain && !self.is_guest(worker));
        stayer.is_some_and(|stayer| is_own || self.has_lent(worker) || now < stayer.sent_home + ASKS_AGAIN_WITHIN)
    }
}

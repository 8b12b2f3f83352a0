//! What the owner of a machine can change while its worker runs.

use std::time::Duration;

use mutirao_state_machine::{Output, RunId, StateMachine};
use mutirao_wire::Attempt;
use mutirao_wire::cause::Cause;
use mutirao_wire::needs::Stock;
use mutirao_wire::time::Time;

use super::phases::Worker;

/// The grace period of a worker in a hurry. It is enough to deliver the results that it has.
pub(super) const HURRIED_GRACE: Duration = Duration::from_secs(2);

/// A change of a running worker.
#[derive(Clone, Debug)]
pub enum Adjustment {
    /// Running jobs go on, even if they take more than this. Of the stock, only the amounts, the slots to lend and the
    /// trusted circles count.
    Limits { slots: u32, stock: Box<Stock>, grace: Duration },
    /// Whether it takes no new jobs. Unlike a drain, this has no deadline and can be undone.
    Closed(bool),
    /// These runs stop, and their jobs are queued again without blame.
    HandBack(Vec<RunId>),
    /// When it ends by itself.
    Ends(crate::Ends),
    /// It has got SIGCONT, which Slurm sends to all processes before SIGTERM.
    SignalExpected,
    /// It has got a signal to stop in an allocation.
    Signalled,
}

impl Worker {
    /// Makes a change, and tells the master.
    pub fn adjust(&mut self, adjustment: Adjustment, now: Time) {
        let mut unwanted = Vec::new();
        match adjustment {
            Adjustment::Limits { slots, stock, grace } => {
                self.grace = grace;
                self.jobs.slots = slots;
                self.jobs.most_slots = self.jobs.most_slots.max(slots);
                if let Some(own) = &mut self.jobs.bookings.stock {
                    own.memory = stock.memory;
                    own.named = stock.named;
                    own.lend_slots = stock.lend_slots;
                    own.trusted_circles = stock.trusted_circles;
                }
                // The verdict of the new terms follows. The old one must not evict those whom only they cover.
                if let Some(withheld) = &mut self.withheld {
                    withheld.evicts = false;
                }
                // They have not begun, and may never fit now.
                unwanted = self.jobs.bookings.waiting();
            }
            Adjustment::Closed(is_closed) if is_closed == self.is_closed => return,
            Adjustment::Closed(is_closed) => self.is_closed = is_closed,
            Adjustment::HandBack(runs) => unwanted = runs,
            Adjustment::Ends(ends) => self.set_ends(ends, now),
            Adjustment::SignalExpected => return self.expect_signal(now),
            Adjustment::Signalled => self.signalled(now),
        }
        if let Some(tie) = self.tie() {
            // If a welcome is on its way, the master is told after it.
            tie.abridged = true;
        }
        self.refresh(now);
        for run in unwanted {
            self.out.output(Output::StopRun { run });
            self.hand_back(run, Cause::HandedBack);
        }
        self.tick(now);
    }

    /// Cuts the present or the next drain short.
    pub fn hurry(&mut self, now: Time) {
        self.grace = self.grace.min(HURRIED_GRACE);
        self.draining = self.draining.map(|until| until.min(now + self.grace));
        self.tick(now);
    }

    /// The attempts that a restart would lose: those that run, and those whose results are not acknowledged.
    pub fn held_attempts(&self) -> Vec<Attempt> {
        self.jobs.attempts()
    }
}

//! Keeps a busy worker of a lab from joining another master while its own is silent, because that would stop its jobs.
//!
//! The worker still tries all addresses, since its master may have a new one. But it first asks who is there.

use mutirao_state_machine::LinkId;
use mutirao_state_machine::patience::Patience;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, ServerId};

use super::phases::Worker;
use super::session::{ANSWER, Stage};

impl Worker {
    /// Sets how long jobs wait for a silent master. Call it before the first input.
    pub fn set_patience(&mut self, patience: Patience) {
        self.jobs.patience = patience;
    }

    /// Sends HELLO on a new link, if only the lost master may take this worker. Returns whether it has.
    pub(super) fn ask_who_is_there(&mut self, link: LinkId, now: Time) -> bool {
        let Some(((lost, _), tie)) = self.awaited.as_ref().zip(self.tied()) else { return false };
        // Another master at the same address shows that the lost one will not return.
        if *lost == tie.address || !self.jobs.are_worth_waiting(self.lost_at, now) {
            return false;
        }
        self.send(link, Body::Hello);
        self.turn(Stage::Identifying { until: now + ANSWER });
        true
    }

    /// Handles the answer to that HELLO. `None`: there was none.
    pub(super) fn identified(&mut self, link: LinkId, master: Option<&ServerId>, now: Time) {
        if master == self.native_owner() {
            self.begin_cycle(link, now);
        } else {
            self.give_up("is not joined yet, because the jobs of this worker wait for their own master", now);
        }
    }
}

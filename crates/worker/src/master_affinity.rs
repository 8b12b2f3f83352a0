//! In a lab, keeps a busy worker from joining another master while its own is unreachable, because joining would stop
//! its jobs.
//!
//! The worker still tries all addresses, since its master may have a new one, but first checks the identity of the
//! master there.

use mutirao_state_machine::LinkId;
use mutirao_state_machine::grace_policy::GracePolicy;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, ServerId};

use super::phases::WorkerMachine;
use super::session::{ANSWER_TIMEOUT, SessionStage};

impl WorkerMachine {
    /// Sets how long jobs survive an unreachable master. Call it before the first input.
    pub fn set_grace_policy(&mut self, policy: GracePolicy) {
        self.jobs.grace_policy = policy;
    }

    /// Sends HELLO to identify the master on a new link, if the worker may only rejoin its lost master. Returns whether
    /// HELLO was sent.
    pub(super) fn identify_master(&mut self, link: LinkId, now: Time) -> bool {
        let Some(((lost, _), session)) = self.lost_master.as_ref().zip(self.session()) else { return false };
        // The lost master's own address needs no check: if another master is there, the lost one will not return.
        if *lost == session.address || !self.jobs.should_wait_for_master(self.lost_at, now) {
            return false;
        }
        self.send(link, Body::Hello);
        self.set_stage(SessionStage::Identifying { until: now + ANSWER_TIMEOUT });
        true
    }

    /// Handles the answer to the identifying HELLO. `master` is `None` if there was no answer.
    pub(super) fn on_master_identified(&mut self, link: LinkId, master: Option<&ServerId>, now: Time) {
        if master == self.native_owner() {
            self.begin_cycle(link, now);
        } else {
            self.give_up("is skipped for now, because this worker still holds jobs of its own master", now);
        }
    }
}

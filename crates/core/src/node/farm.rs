//! Connects the farm with the node: lists the workers, and tells the queue, the calls and the loans what happens to them.

use super::Node;
use super::outgoing::AnswerTo;
use mutirao_farm::calls::CallKey;
use mutirao_farm::farm::Notice;
use mutirao_farm::loans::Counts;
use mutirao_machine::FarmView;
use mutirao_machine::links::Reply;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, Role, ServerId, WorkersAnswer};

impl Node {
    /// The farm of a master. `None` on a worker.
    pub fn farm_view(&self, now: Time) -> Option<FarmView> {
        if self.config.role != Role::Master {
            return None;
        }
        let Counts { local, lent, borrowed } = self.roster().counts();
        Some(FarmView { local, lent, borrowed, workers: self.farm.view(None, now).0 })
    }

    pub(super) fn workers(&mut self, reply: &Reply, after: Option<&ServerId>, now: Time) {
        if let Some(error) = self.not_a_master("WORKERS") {
            return self.reply_error(reply, error);
        }
        let (workers, more) = self.farm.view(after, now);
        let answer = WorkersAnswer { server_id: self.identity.server_id.clone(), workers, more };
        self.reply(reply, Body::WorkersAnswer(Box::new(answer)));
    }

    pub(super) fn on_farm(&mut self, notice: Notice, now: Time) {
        match notice {
            Notice::WentAway { worker } => {
                if let Some(loans) = &mut self.loans {
                    loans.left(&worker, now);
                }
            }
            Notice::Call { worker, address, order } => self.call_worker(worker, address, *order, now),
            Notice::HangUp { worker } => self.cancel_outgoing(&AnswerTo::Worker(worker), now),
            Notice::Lost { attempt, reason, taken, .. } => {
                match taken {
                    true => self.queue.taken_away(&attempt, &reason, now),
                    false => self.queue.lost(&attempt, &reason, now),
                }
                self.may_assign = true;
            }
            Notice::Claim { worker, attempt } => {
                let id = self.farm.id_of(worker).cloned();
                let kept = id.is_some_and(|id| self.queue.claim(&attempt, &id, now));
                self.farm.claimed(worker, &attempt, kept);
            }
            Notice::Welcomed { worker } | Notice::ForeignJoined { worker } => {
                self.may_assign |= self.queue.returned(&worker, now)
            }
            Notice::CallEnded { call, worker, outcome } => {
                if let Some(call) = CallKey::of_job(&call) {
                    self.calls.ended(call, Some(worker), outcome, now);
                }
            }
            Notice::CallLost { call, reason } => {
                if let Some(call) = CallKey::of_job(&call) {
                    self.calls.lost(call, &reason, now);
                }
            }
            Notice::Printed(worker, output) => self.printed(worker, &output),
            Notice::Gone { worker } => self.worker_gone(&worker, now),
        }
    }
}

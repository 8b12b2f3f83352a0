//! Passes the job results that workers and lenders report to the scheduler and the queue. For a failure, it adds what
//! the scheduler needs to decide whether the job or the worker is at fault: the worker's name and lender, and whether
//! other masters could run the job.

use mutirao_conventions::own_workers::TRUST_HINT;
use mutirao_farm::farm::FinishedAttempt;
use mutirao_queue::queue::FinishResult;
use mutirao_scheduler::{AlternativeWorkers, FailureSite};
use mutirao_state_machine::Outcome;
use mutirao_state_machine::attempts::AttemptLoss;
use mutirao_state_machine::links::Reply;
use mutirao_wire::cause::Cause;
use mutirao_wire::command::may_want_origin;
use mutirao_wire::files::{PREPARING, is_fetching};
use mutirao_wire::setup::{NeighbourOrigin, has_answer, with_origin};
use mutirao_wire::slots::{RAN_SANDBOXED, denial_in, is_confined, rerun_reason_in};
use mutirao_wire::time::Time;
use mutirao_wire::traffic::TransferProgress;
use mutirao_wire::{Attempt, AttemptProgress, Body, Json, ServerId, StatusAck, WorkerStatus, is_shell, quote};

use super::slots::has_lender_for;
use super::subjects::JobHandler;

impl JobHandler<'_> {
    /// Records the end of an attempt, as reported by its worker. The worker gets its ACK when the record is durable.
    pub(super) fn on_worker_status(&mut self, reply: Reply, status: WorkerStatus, now: Time) {
        if let Some(error) = super::worker_side::not_a_master(self.worker.as_deref(), "") {
            return self.outbox.refuse_once(&reply, error);
        }
        if self.outbox.links.get(reply.link).is_none() {
            return self.outbox.skip_answer(&reply);
        }
        let Some(FinishedAttempt { attempt, outcome, ack }) = self.farm.on_status(reply, status, now) else {
            return;
        };
        if let Some(slots) =
            self.slots.as_deref_mut().filter(|it| it.has_guests() && it.is_guest(&ack.worker, &attempt))
        {
            slots.guest_ended(&ack.worker, attempt.clone(), outcome, now);
            self.assignments.may_assign = true;
            return self.farm.acknowledge(attempt, ack);
        }
        if let Some(loans) = self.loans.as_mut().filter(|loans| loans.counts().1 > 0) {
            loans.on_job_done(&ack.worker, now);
        }
        let mut changed = None;
        if let &Outcome::Failed { ref detail, ref result, retry: true, cause } = &outcome
            && (cause.is_refusal() || cause == Cause::DiskFull)
        {
            if result.is_none() {
                self.queue.record_unstarted(&attempt);
            }
            let loss = AttemptLoss::from_time_limit(cause).unwrap_or(AttemptLoss::HandedBack);
            match cause.is_refusal() {
                true => self.queue.on_attempt_lost(&attempt, loss, detail, now),
                false => self.on_worker_unfit(&attempt, &ack.worker, cause, detail, now),
            }
            self.bury_if_too_long(&attempt, loss, now);
            // Delay the ACK until the lost attempt is recorded on disk. Otherwise, after a restart, it could count
            // towards the job's attempt limit.
            changed = self.queue.number(&attempt.job_id);
        }
        let raced = self.queue.on_speculation_ended(&attempt, &ack.worker, matches!(outcome, Outcome::Ok(_)), now);
        let finished = raced.as_ref().unwrap_or(&attempt);
        if let FinishResult::Recorded(number) = self.finish(finished, (&ack.worker, None), outcome, now) {
            changed = Some(number);
        }
        match changed {
            Some(number) if !self.queue.is_settled(number) => {
                self.assignments.unacknowledged.entry(number).or_default().push(attempt.clone());
                self.farm.defer_ack(attempt, ack);
            }
            // A native worker's ACK changes no state in the farm, so send it directly.
            _ if ack.native => {
                let answer = StatusAck { worker: Some(ack.worker), attempt: Some(attempt) };
                self.outbox.reply(&ack.reply, Body::StatusAck(Box::new(answer)));
            }
            _ => self.farm.acknowledge(attempt, ack),
        }
        self.assignments.may_assign = true;
    }

    /// The workers that could run an attempt's job.
    pub(super) fn alternatives_for(&self, attempt: &Attempt) -> AlternativeWorkers {
        let Some(job) = self.queue.number(&attempt.job_id).and_then(|number| self.queue.job(number)) else {
            return AlternativeWorkers::default();
        };
        let has_lender = || has_lender_for(self.queue, job.class(), self.slots.as_deref(), self.registry);
        self.scheduler.matcher(self.queue, self.farm).alternatives(job.class(), has_lender)
    }

    fn failure_site<'w>(&self, worker: &'w ServerId) -> FailureSite<'w> {
        if let Some((name, lender)) = self.slots.as_deref().and_then(|slots| slots.names_of(worker)) {
            return FailureSite { worker, name: name.to_owned(), lender: Some(lender.to_owned()), gpu: None };
        }
        let name_of = |lender| ServerId::new(lender).and_then(|id| self.registry.name_of(&id)).unwrap_or(lender);
        let lender = self.farm.owners().find(|(id, _)| *id == worker).map(|(_, lender)| quote(name_of(lender), 64));
        FailureSite { worker, name: self.farm.name_of(worker).to_owned(), lender, gpu: None }
    }

    /// Records the outcome of an attempt on a local or borrowed worker. `neighbour` is set if the worker belongs to
    /// another cluster.
    #[inline]
    pub(super) fn finish(
        &mut self,
        attempt: &Attempt,
        (worker, neighbour): (&ServerId, Option<&NeighbourOrigin>),
        mut outcome: Outcome,
        now: Time,
    ) -> FinishResult {
        if let Outcome::Ok(result) = &outcome
            && let Some(why) = rerun_reason_in(result)
            && let Some(finish) = self.rerun_locally(attempt, worker, &why, now)
        {
            return finish;
        }
        // A lender runs a sandboxed user's job as a guest, which succeeds despite most denials. This rewrites the
        // result, so it must come before the origin is marked.
        if let Outcome::Ok(result) = &outcome
            && let Some(detail) = denial_in(result)
            && let Some(number) = self.queue.number(&attempt.job_id)
            && self.queue.class_of(number).is_some_and(|(_, service, method)| is_confined(service, method))
        {
            // Omit the exit code of 0, because clients exit with the command's code and the job has failed.
            let mut members = result.value();
            members.as_object_mut().and_then(|members| members.remove("EXIT"));
            let detail = format!("{detail}; {TRUST_HINT}");
            outcome = Outcome::Failed { detail, result: Some(Json::of(&members)), retry: false, cause: Cause::Other };
        }
        if let Outcome::Ok(result) | Outcome::Failed { result: Some(result), .. } = &mut outcome
            && let Some(number) = self.queue.number(&attempt.job_id)
            && self.queue.class_of(number).is_some_and(|(_, service, method)| is_shell(service, method))
        {
            let is_wanted =
                has_answer(result) || self.queue.params_of(number).is_some_and(|params| may_want_origin(&params));
            let key = if is_wanted { self.queue.key_of(number) } else { None };
            // Every result of a neighbour is marked, because clients treat its files with more care.
            if (key.is_some() || neighbour.is_some())
                && let Some(marked) = with_origin(result, key.unwrap_or_default(), neighbour)
            {
                *result = marked;
            }
        }
        // A command that was stopped or killed fails with what it has printed.
        if let Outcome::Failed { result: Some(_), retry, cause, .. } = &outcome
            && (*retry || *cause == Cause::Terminated)
        {
            self.queue.record_cut_short(attempt);
        }
        if let Some(finish) = self.queue.retry_if_limits_raised(attempt, worker, &outcome, now) {
            return finish;
        }
        if matches!(outcome, Outcome::Ok(_)) || self.farm.may_quarantine(worker) {
            return self.scheduler.finish(self.queue, attempt, worker, outcome, now);
        }
        let site = self.failure_site(worker);
        let others = self.alternatives_for(attempt);
        self.scheduler.on_attempt_failed(self.queue, attempt, &site, outcome, &others, now)
    }

    fn rerun_locally(&mut self, attempt: &Attempt, worker: &ServerId, why: &str, now: Time) -> Option<FinishResult> {
        let site = self.failure_site(worker);
        let others = self.alternatives_for(attempt);
        self.scheduler.rerun_locally(self.queue, attempt, &site, why, &others, now)
    }

    /// Records that a worker could not run an attempt because it does not meet the job's requirements.
    pub(super) fn on_worker_unfit(
        &mut self,
        attempt: &Attempt,
        worker: &ServerId,
        cause: Cause,
        detail: &str,
        now: Time,
    ) {
        let site = self.failure_site(worker);
        self.scheduler.on_worker_unfit(self.queue, attempt, &site, cause, detail, now);
    }

    /// Handles a progress report: a job's output so far, its transfer progress, or the notice that it is fetching its
    /// files.
    pub(super) fn record_progress(&mut self, progress: AttemptProgress, is_borrowed: bool, now: Time) {
        if let Some(traffic) = TransferProgress::from_report(&progress) {
            return self.queue.on_transfer_report(&progress.attempt, traffic, now);
        }
        match is_fetching(&progress) {
            Some(true) => {
                self.queue.on_fetching(&progress.attempt, is_borrowed, progress.result.as_str() == PREPARING);
                self.assignments.may_assign = true;
            }
            Some(false) => {}
            None => self.queue.on_progress(progress, now),
        }
    }

    /// Handles a lender's report that the result of a running guest will be discarded. The guest continues if its job
    /// cannot be rerun.
    pub(super) fn on_guest_denied(&mut self, attempt: &Attempt, why: &str, now: Time) {
        let Some(worker) = self.slots.as_deref().and_then(|it| it.borrowed_worker(attempt)).cloned() else { return };
        let finish = self.rerun_locally(attempt, &worker, &format!("{why}{RAN_SANDBOXED}"), now);
        if let (Some(FinishResult::Recorded(_)), Some(slots)) = (finish, self.slots.as_deref_mut()) {
            slots.cancel_attempt(attempt, "the job is rerun in its own lab, because of a sandbox denial", now);
        }
    }

    /// Handles a lender's report that a job gets almost no CPU there.
    pub(super) fn on_starved(&mut self, attempt: &Attempt, now: Time) {
        let Some(worker) = self.slots.as_deref().and_then(|it| it.borrowed_worker(attempt)).cloned() else { return };
        let site = self.failure_site(&worker);
        let others = self.alternatives_for(attempt);
        if let Some(slots) = self.slots.as_deref_mut() {
            self.scheduler.on_starved((self.queue, self.farm), slots, attempt, &site, &others, now);
        }
    }

    /// Gives up on a job (status `BURIED`) that was interrupted by its worker's time limit, if no worker will have
    /// enough time for it. Call it after the queue has recorded the lost attempt.
    pub(super) fn bury_if_too_long(&mut self, attempt: &Attempt, loss: AttemptLoss, now: Time) {
        if matches!(loss, AttemptLoss::TimeUp { .. }) {
            self.scheduler.sync(self.queue);
            self.alternatives_for(attempt).bury_if_too_long(self.queue, attempt, now);
        }
    }
}

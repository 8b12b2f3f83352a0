//! Gives the queue what it needs to attribute failures: the worker's identity, and which other workers could run the
//! job. Also finds a better worker for a job that is still fetching its files.

#[cfg(test)]
mod tests;

use mutirao_farm::farm::{Farm, JobRequirements, WorkerKey};
use mutirao_loans::slots::SlotLoans;
use mutirao_peers::registry::Registry;
use mutirao_queue::queue::{AlternativeWorkers, FailureSite, FinishResult, JobClassId, Queue};
use mutirao_state_machine::attempts::{AttemptLoss, PlacementPolicy, PlacementScope, WorkerFilter};
use mutirao_state_machine::{JobNumber, Outcome};
use mutirao_wire::cause::Cause;
use mutirao_wire::files::{PREPARING, is_fetching};
use mutirao_wire::setup::{NeighbourOrigin, has_answer, with_origin};
use mutirao_wire::slots::SANDBOX_VIOLATION;
use mutirao_wire::time::Time;
use mutirao_wire::traffic::TransferProgress;
use mutirao_wire::{Attempt, AttemptProgress, BEFORE_FAILING, Json, ServerId, is_shell, quote};

use super::dispatch::requirements_of;
use super::slots::{masters_offering, queue_info_of};
use super::subjects::{JobHandler, WaitExplainer};

/// The maximum number of workers named in the explanation of one job.
const MAX_NAMED: usize = 3;

/// A placement policy that admits only the workers allowed to take over this job.
#[derive(Debug)]
struct TakeoverPolicy<'a>(&'a Queue, JobNumber, Time);

impl PlacementPolicy for TakeoverPolicy<'_> {
    fn admits(&self, _: PlacementScope, worker: &ServerId, is_borrowed: bool) -> bool {
        let TakeoverPolicy(queue, job, now) = self;
        queue.may_take_over(*job, worker, is_borrowed, *now)
    }
}

fn alternatives_for_class(
    queue: &Queue,
    class: JobClassId,
    farm: &Farm,
    slots: Option<&SlotLoans>,
    registry: &Registry,
) -> AlternativeWorkers {
    let demand = requirements_of(queue, class);
    let (borrowed, own): (Vec<_>, Vec<_>) = farm.suitable(&demand).partition(|(_, is_borrowed)| *is_borrowed);
    let may_lend = |slots: &SlotLoans| {
        slots.has_lender_for(&queue_info_of(queue, class)) || !masters_offering(registry, demand.service).is_empty()
    };
    let may_borrow = !demand.is_local && (!borrowed.is_empty() || slots.is_some_and(may_lend));
    AlternativeWorkers { local: own.into_iter().map(|(worker, _)| worker.clone()).collect(), may_borrow }
}

/// The workers that could run the jobs of a class, each with its free slots.
pub(super) fn free_slots(queue: &Queue, class: JobClassId, farm: &Farm) -> Vec<(ServerId, u32)> {
    let demand = requirements_of(queue, class);
    let free = |id: &ServerId| farm.slots_of(id).unwrap_or(0).saturating_sub(farm.attempt_count(id) as u32);
    let able = farm.suitable(&demand).filter(|(id, _)| farm.could_take(Some(id), &demand));
    able.map(|(id, _)| (id.clone(), free(id))).collect()
}

impl JobHandler<'_> {
    /// The workers that could run an attempt's job.
    pub(super) fn alternatives_for(&self, attempt: &Attempt) -> AlternativeWorkers {
        let class = self.queue.number(&attempt.job_id).and_then(|number| self.queue.class_of(number));
        let others =
            |(class, _, _)| alternatives_for_class(self.queue, class, self.farm, self.slots.as_deref(), self.registry);
        class.map(others).unwrap_or_default()
    }

    fn failure_site<'w>(&self, worker: &'w ServerId) -> FailureSite<'w> {
        if let Some((name, lender)) = self.slots.as_deref().and_then(|slots| slots.names_of(worker)) {
            return FailureSite { worker, name: name.to_owned(), lender: Some(lender.to_owned()) };
        }
        let name_of = |lender| ServerId::new(lender).and_then(|id| self.registry.name_of(&id)).unwrap_or(lender);
        let lender = self.farm.owners().find(|(id, _)| *id == worker).map(|(_, lender)| quote(name_of(lender), 64));
        FailureSite { worker, name: self.farm.name_of(worker).to_owned(), lender }
    }

    /// Records the outcome of an attempt on a local or borrowed worker. `neighbour` is set if the worker belongs to
    /// another cluster.
    #[inline]
    pub(super) fn finish(
        &mut self,
        attempt: &Attempt,
        (worker, neighbour): (&ServerId, Option<&NeighbourOrigin>),
        mut outcome: Outcome,
        cause: Cause,
        now: Time,
    ) -> FinishResult {
        if let Outcome::Ok(result) | Outcome::Failed { result: Some(result), .. } = &mut outcome
            && has_answer(result)
            && let Some(number) = self.queue.number(&attempt.job_id)
            && self.queue.class_of(number).is_some_and(|(_, service, method)| is_shell(service, method))
            && let Some(marked) = self.queue.key_of(number).and_then(|key| with_origin(result, key, neighbour))
        {
            *result = marked;
        }
        if let Some(finish) = self.queue.retry_if_limits_raised(attempt, worker, &outcome, now) {
            return finish;
        }
        if let Outcome::Ok(result) = &outcome
            && let Some(finish) = self.rerun_after_violation(attempt, worker, result, now)
        {
            return finish;
        }
        if matches!(outcome, Outcome::Ok(_)) || self.farm.may_quarantine(worker) {
            return self.queue.finish_with_cause(attempt, worker, outcome, cause, now);
        }
        let site = self.failure_site(worker);
        let others = self.alternatives_for(attempt);
        self.queue.on_attempt_failed(attempt, &site, outcome, cause, &others, now)
    }

    fn rerun_after_violation(
        &mut self,
        attempt: &Attempt,
        worker: &ServerId,
        result: &Json,
        now: Time,
    ) -> Option<FinishResult> {
        // Do a substring search first, which is much faster than parsing the JSON.
        if !result.as_str().contains(SANDBOX_VIOLATION) {
            return None;
        }
        let why = result.member(SANDBOX_VIOLATION)?.value();
        let site = self.failure_site(worker);
        let others = self.alternatives_for(attempt);
        self.queue.rerun_locally(attempt, &site, why.as_str()?, &others, now)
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
        self.queue.on_worker_unfit(attempt, &site, cause, detail, now);
    }

    /// Takes back a job that gets almost no CPU at its lender, if another worker can run it. The attempt does not
    /// count.
    pub(super) fn on_starved(&mut self, attempt: &Attempt, now: Time) {
        const REASON: &str = "it got almost no CPU, because the lender's own programs are busy";
        let Some(number) = self.queue.number(&attempt.job_id) else { return };
        let Some((class, ..)) = self.queue.class_of(number) else { return };
        let Some(slots) = self.slots.as_deref() else { return };
        let Some(worker) = slots.borrowed_worker(attempt).cloned() else { return };
        let demand = requirements_of(self.queue, class);
        let is_candidate =
            |other: &ServerId| *other != worker && demand.filter.is_none_or(|filter| filter.admits(other, true));
        if self.farm.could_take(None, &demand) {
            let others = self.alternatives_for(attempt);
            self.queue.on_guest_lost(attempt, AttemptLoss::Recalled, REASON, &others, now);
        } else if slots.offered_workers().any(is_candidate) && self.queue.may_try_another_lender(number) {
            self.on_worker_unfit(attempt, &worker, Cause::Busy, REASON, now);
        } else {
            return;
        }
        if let Some(slots) = self.slots.as_deref_mut() {
            slots.cancel_attempt(attempt, REASON, now);
        }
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

    /// Runs the queue's failure review if it is due, and then dispatches again. Call it after filling all free slots,
    /// so that a worker between jobs does not appear idle.
    #[inline]
    pub(super) fn review_placement(&mut self, now: Time) {
        if self.queue.needs_review() && !self.own.stopped {
            self.queue.review_failures(
                &|queue, class| alternatives_for_class(queue, class, self.farm, self.slots.as_deref(), self.registry),
                now,
            );
            self.assignments.may_assign = true;
            self.dispatch(now);
            self.fill_borrowed_slots(now);
        }
    }

    /// Revokes a job that is still fetching its files, if an idle worker is a better choice. Returns the job and that
    /// worker.
    #[inline]
    pub(super) fn take_over(&mut self, now: Time) -> Option<(JobNumber, WorkerKey)> {
        let (number, worker) = self.queue.fetching_jobs().into_iter().find_map(|number| {
            let (class, ..) = self.queue.class_of(number)?;
            let policy = TakeoverPolicy(self.queue, number, now);
            let filter = Some(WorkerFilter { policy: &policy, scope: class.scope() });
            let demand = JobRequirements {
                filter,
                estimates: self.queue.estimates_for(number),
                ..requirements_of(self.queue, class)
            };
            Some((number, self.farm.pick_for(number, &demand, |_| false)?))
        })?;
        self.queue.revoke_attempt(number, now);
        Some((number, worker))
    }
}

impl WaitExplainer<'_> {
    /// Explains that a job is waiting because some workers are avoided, due to failures or slow links.
    pub(super) fn why_workers_avoided(&self, number: JobNumber) -> Option<(Cause, String)> {
        let (class, ..) = self.queue.class_of(number)?;
        if class.scope() == PlacementScope::AfterFailure {
            let failure = self.queue.last_failure(number)?;
            return Some((Cause::Busy, format!("waits: another worker is to try it, because it has failed {failure}")));
        }
        let demand = requirements_of(self.queue, class);
        let filter = demand.filter?;
        if self.farm.suitable(&demand).any(|(worker, _)| self.queue.excluded_workers(class).contains(worker)) {
            let reason = "waits: the workers on which it would end soonest are busy, and the others have slow links";
            return Some((Cause::Busy, reason.to_owned()));
        }
        let is_avoided = |(worker, is_borrowed)| !filter.admits(worker, is_borrowed);
        let mut offered = self.slots.iter().flat_map(|slots| slots.offered_workers()).map(|worker| (worker, true));
        if !self.farm.suitable(&demand).any(is_avoided) && !offered.any(is_avoided) {
            return None;
        }
        Some(match self.farm.could_take(None, &demand) {
            true => (Cause::Busy, "waits: the workers on which such jobs do not fail are busy".to_owned()),
            false => (Cause::FailsHere, "waits: no worker of this master can run it for now".to_owned()),
        })
    }

    /// A message suffix that lists the workers on which similar jobs are failing. Empty if there are none.
    pub(super) fn describe_failing_workers(&self, number: JobNumber) -> String {
        let Some((class, ..)) = self.queue.class_of(number) else { return String::new() };
        let failing = self.queue.failing_workers_for(class, self.own.now).take(MAX_NAMED);
        failing.map(|it| BEFORE_FAILING.to_owned() + &it.reason).collect()
    }
}

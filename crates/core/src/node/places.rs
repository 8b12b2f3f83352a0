//! Tells the queue what it needs to judge workers: who they are, and who else could run a job. Also finds a better worker
//! for a job that waits for its files.

#[cfg(test)]
mod tests;

use mutirao_farm::farm::{Demand, Farm, WorkerKey};
use mutirao_loans::slots::Slots;
use mutirao_peers::registry::Registry;
use mutirao_queue::queue::{Finish, Others, Pair, Queue, Site};
use mutirao_state_machine::attempts::{Admission, Filter, Loss, Reach};
use mutirao_state_machine::{JobNumber, Outcome};
use mutirao_wire::cause::Cause;
use mutirao_wire::files::{PREPARING, is_fetching};
use mutirao_wire::setup::{Origin, has_answer, with_origin};
use mutirao_wire::slots::DOUBT;
use mutirao_wire::time::Time;
use mutirao_wire::traffic::Traffic;
use mutirao_wire::{Attempt, BEFORE_FAILING, Json, Progress, ServerId, is_shell, quote};

use super::dispatch::demand_of;
use super::slots::{lane_of, offering};
use super::subjects::{Jobs, Waits};

/// The most workers that are named in the explanation of one job.
const MAX_NAMED: usize = 3;

/// Admits the workers that may take a job over.
#[derive(Debug)]
struct Takers<'a>(&'a Queue, JobNumber, Time);

impl Admission for Takers<'_> {
    fn admits(&self, _: Reach, worker: &ServerId, is_borrowed: bool) -> bool {
        let Takers(queue, job, now) = self;
        queue.may_take_over(*job, worker, is_borrowed, *now)
    }
}

fn others_of(queue: &Queue, pair: Pair, farm: &Farm, slots: Option<&Slots>, registry: &Registry) -> Others {
    let demand = demand_of(queue, pair);
    let (borrowed, own): (Vec<_>, Vec<_>) = farm.suitable(&demand).partition(|(_, is_borrowed)| *is_borrowed);
    let may_lend =
        |slots: &Slots| slots.has_lender_for(&lane_of(queue, pair)) || !offering(registry, demand.service).is_empty();
    let may_borrow = !demand.is_local && (!borrowed.is_empty() || slots.is_some_and(may_lend));
    Others { own: own.into_iter().map(|(worker, _)| worker.clone()).collect(), may_borrow }
}

/// The workers that could run the jobs of a lane, each with its free slots.
pub(super) fn free_slots(queue: &Queue, pair: Pair, farm: &Farm) -> Vec<(ServerId, u32)> {
    let demand = demand_of(queue, pair);
    let free = |id: &ServerId| farm.slots_of(id).unwrap_or(0).saturating_sub(farm.attempts_at(id) as u32);
    let able = farm.suitable(&demand).filter(|(id, _)| farm.could_take(Some(id), &demand));
    able.map(|(id, _)| (id.clone(), free(id))).collect()
}

impl Jobs<'_> {
    /// Who could run the job of an attempt.
    pub(super) fn others(&self, attempt: &Attempt) -> Others {
        let pair = self.queue.number(&attempt.job_id).and_then(|number| self.queue.pair_of(number));
        let others = |(pair, _, _)| others_of(self.queue, pair, self.farm, self.slots.as_deref(), self.registry);
        pair.map(others).unwrap_or_default()
    }

    fn site<'w>(&self, worker: &'w ServerId) -> Site<'w> {
        if let Some((name, owner)) = self.slots.as_deref().and_then(|slots| slots.names_of(worker)) {
            return Site { worker, name: name.to_owned(), owner: Some(owner.to_owned()) };
        }
        let name_of = |owner| ServerId::new(owner).and_then(|id| self.registry.name_of(&id)).unwrap_or(owner);
        let owner = self.farm.owners().find(|(id, _)| *id == worker).map(|(_, owner)| quote(name_of(owner), 64));
        Site { worker, name: self.farm.name_of(worker).to_owned(), owner }
    }

    /// Records the outcome of an attempt on an own or a borrowed worker, which may be that of a `neighbour`.
    #[inline]
    pub(super) fn finish(
        &mut self,
        attempt: &Attempt,
        (worker, neighbour): (&ServerId, Option<&Origin>),
        mut outcome: Outcome,
        cause: Cause,
        now: Time,
    ) -> Finish {
        if let Outcome::Ok(result) | Outcome::Failed { result: Some(result), .. } = &mut outcome
            && has_answer(result)
            && let Some(number) = self.queue.number(&attempt.job_id)
            && self.queue.pair_of(number).is_some_and(|(_, service, method)| is_shell(service, method))
            && let Some(marked) = self.queue.key_of(number).and_then(|key| with_origin(result, key, neighbour))
        {
            *result = marked;
        }
        if let Some(finish) = self.queue.repeat_if_raised(attempt, worker, &outcome, now) {
            return finish;
        }
        if let Outcome::Ok(result) = &outcome
            && let Some(finish) = self.rerun_if_in_doubt(attempt, worker, result, now)
        {
            return finish;
        }
        if matches!(outcome, Outcome::Ok(_)) || self.farm.may_quarantine(worker) {
            return self.queue.finish_as(attempt, worker, outcome, cause, now);
        }
        let site = self.site(worker);
        let others = self.others(attempt);
        self.queue.failed(attempt, &site, outcome, cause, &others, now)
    }

    fn rerun_if_in_doubt(&mut self, attempt: &Attempt, worker: &ServerId, result: &Json, now: Time) -> Option<Finish> {
        // Searching is much faster than parsing.
        if !result.as_str().contains(DOUBT) {
            return None;
        }
        let why = result.member(DOUBT)?.value();
        let site = self.site(worker);
        let others = self.others(attempt);
        self.queue.rerun_at_home(attempt, &site, why.as_str()?, &others, now)
    }

    /// Records that a worker lacks what an attempt needs.
    pub(super) fn unfit(&mut self, attempt: &Attempt, worker: &ServerId, cause: Cause, detail: &str, now: Time) {
        let site = self.site(worker);
        self.queue.unfit(attempt, &site, cause, detail, now);
    }

    /// Takes back a job that gets almost no CPU at its lender, if another place can run it. The attempt does not count.
    pub(super) fn starved(&mut self, attempt: &Attempt, now: Time) {
        const REASON: &str = "it got almost no CPU, because the lender's own programs are busy";
        let Some(number) = self.queue.number(&attempt.job_id) else { return };
        let Some((pair, ..)) = self.queue.pair_of(number) else { return };
        let Some(slots) = self.slots.as_deref() else { return };
        let Some(worker) = slots.borrowed_worker(attempt).cloned() else { return };
        let demand = demand_of(self.queue, pair);
        let is_hope =
            |other: &ServerId| *other != worker && demand.filter.is_none_or(|filter| filter.admits(other, true));
        if self.farm.could_take(None, &demand) {
            let others = self.others(attempt);
            self.queue.lost_away(attempt, Loss::Recalled, REASON, &others, now);
        } else if slots.offered_workers().any(is_hope) && self.queue.may_try_another_lender(number) {
            self.unfit(attempt, &worker, Cause::Busy, REASON, now);
        } else {
            return;
        }
        if let Some(slots) = self.slots.as_deref_mut() {
            slots.unwanted(attempt, REASON, now);
        }
    }

    /// Takes what a job has printed so far, or the news that it waits for its files.
    pub(super) fn note_progress(&mut self, progress: Progress, is_borrowed: bool, now: Time) {
        if let Some(traffic) = Traffic::in_report(&progress) {
            return self.queue.note_traffic(&progress.attempt, traffic, now);
        }
        match is_fetching(&progress) {
            Some(true) => {
                self.queue.fetches(&progress.attempt, is_borrowed, progress.result.as_str() == PREPARING);
                self.assignments.may_assign = true;
            }
            Some(false) => {}
            None => self.queue.progress(progress, now),
        }
    }

    /// Lets the queue review its failures if that is due, and starts what can start afterwards. Call it when all free
    /// slots have got jobs, so that no worker looks idle between two of them.
    #[inline]
    pub(super) fn review_places(&mut self, now: Time) {
        if self.queue.wants_review() && !self.own.stopped {
            self.queue
                .review(&|queue, pair| others_of(queue, pair, self.farm, self.slots.as_deref(), self.registry), now);
            self.assignments.may_assign = true;
            self.dispatch(now);
            self.share_slots(now);
        }
    }

    /// Takes back a job that waits for its files, if a worker here is idle and better. Returns the job and that worker.
    #[inline]
    pub(super) fn take_over(&mut self, now: Time) -> Option<(JobNumber, WorkerKey)> {
        let (number, worker) = self.queue.fetching_jobs().into_iter().find_map(|number| {
            let (pair, ..) = self.queue.pair_of(number)?;
            let takers = Takers(self.queue, number, now);
            let filter = Some(Filter { admission: &takers, reach: pair.reach() });
            let demand = Demand { filter, estimates: self.queue.estimates_for(number), ..demand_of(self.queue, pair) };
            Some((number, self.farm.pick_for(number, &demand, |_| false)?))
        })?;
        self.queue.take_back(number, now);
        Some((number, worker))
    }
}

impl Waits<'_> {
    /// Why a job waits, if that is because of failures of its own or of such jobs.
    pub(super) fn why_kept_away(&self, number: JobNumber) -> Option<(Cause, String)> {
        let (pair, ..) = self.queue.pair_of(number)?;
        if pair.reach() == Reach::Undecided {
            let failure = self.queue.last_failure(number)?;
            return Some((Cause::Busy, format!("waits: another worker is to try it, because it has failed {failure}")));
        }
        let demand = demand_of(self.queue, pair);
        let filter = demand.filter?;
        if self.farm.suitable(&demand).any(|(worker, _)| self.queue.withheld_from(pair).contains(worker)) {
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

    /// Names the workers on which jobs like this one fail. The text is empty, or continues a sentence.
    pub(super) fn failing_workers(&self, number: JobNumber) -> String {
        let Some((pair, ..)) = self.queue.pair_of(number) else { return String::new() };
        let failing = self.queue.failing_for(pair, self.own.now).take(MAX_NAMED);
        failing.map(|it| BEFORE_FAILING.to_owned() + &it.reason).collect()
    }
}

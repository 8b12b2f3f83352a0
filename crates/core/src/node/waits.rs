//! Explains why a job is waiting. The scheduler supplies the basic reason. This module adds what only the node knows:
//! why other masters and Slurm are not helping.

use mutirao_loans::slots::{LendingRule, ReadyQueueInfo};
use mutirao_loans::whole::THIRD_PARTY_SERVICE;
use mutirao_queue::queue::JobClassId;
use mutirao_scheduler::{Matcher, WaitReason, queue_info_of};
use mutirao_state_machine::JobNumber;
use mutirao_state_machine::attempts::PlacementScope;
use mutirao_wire::cause::{Cause, CauseCodes};
use mutirao_wire::course::SUM_RANGE;
use mutirao_wire::software::SoftwareAdvice;
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{FailingWorker, ServiceName};

use super::slots::masters_offering;
use super::subjects::WaitExplainer;

/// The maximum number of workers named in the explanation of one job.
const MAX_NAMED: usize = 3;

impl<'a> WaitExplainer<'a> {
    pub(super) fn matcher(&self) -> Matcher<'a> {
        self.scheduler.matcher(self.queue, self.farm)
    }

    /// Explains in one sentence why a job is waiting for a worker. `None` if it is not.
    pub(super) fn why_queued(&self, number: JobNumber) -> Option<(CauseCodes, String)> {
        let matcher = self.matcher();
        let slots = self.slots.as_deref();
        let reason = matcher.wait_reason(number, slots)?;
        let (class, service, _) = self.queue.class_of(number)?;
        let ready_queue = queue_info_of(self.queue, class);
        let here = matcher.describe(number, reason, self.may_borrow(reason.cause(), &ready_queue))?;
        let (cause, mut text) = match reason {
            // More workers would not help, so say nothing about borrowing or Slurm.
            WaitReason::QueueLimit(_) | WaitReason::BatchLimit(_) => {
                return Some((here.0.into(), here.1 + &self.describe_failing_workers(number)));
            }
            WaitReason::NotOffered => self.with_pending_workers(class, self.why_workers_lent(service).unwrap_or(here)),
            _ => self.with_pending_workers(class, here),
        };
        let mut codes = CauseCodes::from(cause);
        codes.unmet = matches!(cause, Cause::NeedsUnmet | Cause::NoPython).then(|| ready_queue.needs.to_string());
        if self.may_borrow(cause, &ready_queue) {
            codes.help.push(Cause::MayBorrow);
        }
        for (cause, clause) in self.why_not_borrowing(&ready_queue) {
            text = format!("{text}; {clause}");
            codes.help.push(cause);
        }
        codes.help.retain(|cause| *cause != Cause::Other);
        text.extend(matcher.why_python_mismatch(slots, number, self.own.now).map(|clause| format!("; {clause}")));
        text += &matcher.describe_shares(class, codes.cause());
        if codes.cause() == Cause::Busy
            && let Some(clause) = matcher.describe_own_rival(class)
        {
            text += &clause;
            codes.help.push(Cause::BehindOwnBatch);
        }
        text.extend(self.farm.describe_other_protocols(service).map(|clause| format!("; {clause}")));
        Some((codes, text + &self.describe_failing_workers(number)))
    }

    /// Whether another master might have a worker for a job that cannot be placed here because of `cause`.
    fn may_borrow(&self, cause: Cause, ready_queue: &ReadyQueueInfo) -> bool {
        let has_lender = match cause {
            Cause::NotOffered => self.slots.as_deref().is_some_and(|slots| slots.may_have_service(ready_queue)),
            _ if cause.is_unplaceable() => self.slots.as_deref().is_some_and(|slots| slots.may_ask_for(ready_queue)),
            _ => return cause == Cause::FailsHere,
        };
        has_lender || !masters_offering(self.registry, &ready_queue.method.service).is_empty()
    }

    /// Explains, as a list of clauses, why other masters' workers are not running the jobs of a ready queue.
    pub(super) fn why_not_borrowing(&self, ready_queue: &ReadyQueueInfo) -> Vec<(Cause, String)> {
        let service = &ready_queue.method.service;
        let mut others = masters_offering(self.registry, service);
        let mut clauses = Vec::from_iter(self.why_slots_lent(ready_queue).map(|clause| (Cause::Other, clause)));
        if JobClassId::new(ready_queue.number).scope() == PlacementScope::LocalOnly {
            let clause =
                "the job stays on workers of this master, because its attempts elsewhere gave no usable result";
            clauses.push((Cause::Other, clause.to_owned()));
            return clauses;
        }
        if ready_queue.is_local {
            if !others.is_empty() {
                clauses.push((Cause::StaysHere, "it is local, so no other master is asked".to_owned()));
            }
            return clauses;
        }
        clauses.extend(self.slots.iter().flat_map(|slots| slots.why_no_slot(ready_queue)));
        let by_slots = self.slots.as_deref().filter(|slots| slots.policy().rule == LendingRule::Slots);
        others.retain(|(id, _)| !by_slots.is_some_and(|slots| slots.may_borrow_from(id)));
        let is_stranded = self.farm.worker_counts(service, &ready_queue.method.method).offering == 0;
        if is_stranded
            && !self.load.report().saturated
            && let Some((_, name)) = others.first()
        {
            let capacity = self.load.config().capacity;
            let rule = format!(
                "its workers are borrowed only when more than {capacity} jobs wait here, a number that \
                 --capacity sets (threshold rule)"
            );
            clauses.push((Cause::StaysHere, format!("{name} offers it, but {rule}")));
        }
        if self.loans.is_some() && [THIRD_PARTY_SERVICE, SUM_RANGE].contains(&service.as_str()) {
            clauses.extend(super::loans::why_no_third_party(self.registry, self.load).map(|why| (Cause::Other, why)));
        }
        clauses
    }

    /// The scheduler's advice for a job's user, and whether jobs like it are waiting while a neighbour is idle.
    pub(super) fn advice(&self, number: JobNumber, now: Time) -> Option<SoftwareAdvice> {
        let advice = self.matcher().advice(self.slots.as_deref(), number, now);
        let Some(slots) = self.slots.as_deref() else { return advice };
        let (class, ..) = self.queue.class_of(number)?;
        let classes = self.queue.classes();
        let is_alike = |other: JobClassId| match classes.batch(class) {
            Some(batch) => classes.batch(other) == Some(batch),
            None => other.workload() == class.workload(),
        };
        let mut waiting = self.queue.shares().startable().filter(|(other, ..)| is_alike(*other));
        let has_idle_neighbours =
            waiting.any(|(other, ..)| slots.has_idle_neighbour(&queue_info_of(self.queue, other)));
        if advice.is_none() && !has_idle_neighbours && !slots.is_kept_from_neighbours(&queue_info_of(self.queue, class))
        {
            return None;
        }
        Some(SoftwareAdvice { has_idle_neighbours, ask_again: true, ..advice.unwrap_or_default() })
    }

    /// A clause for `why` that says how many slots could run these jobs but are lent.
    fn why_slots_lent(&self, ready_queue: &ReadyQueueInfo) -> Option<String> {
        let slots = self.slots.as_deref()?;
        let required = self.matcher().requirements(JobClassId::new(ready_queue.number));
        let lent = match slots.guests_on(&|worker| self.matcher().could_take(Some(worker), &required)) {
            0 => return None,
            1 => "1 slot is lent".to_owned(),
            more => format!("{more} slots are lent"),
        };
        let grace = Seconds(slots.policy().grace);
        Some(format!("{lent}, and a guest job is stopped once a job of this master has waited {grace} s"))
    }

    /// Explains that no worker here offers a service because they are all lent, if so.
    fn why_workers_lent(&self, service: &ServiceName) -> Option<(Cause, String)> {
        let borrowers: Vec<&str> = self.loans.iter().flat_map(|loans| loans.borrowers_of(service)).collect();
        let reason = match borrowers.as_slice() {
            [] => return None,
            [only] => format!("waits: the only worker that offers `{service}` is lent to {only}"),
            [first, rest @ ..] => {
                let others = if rest.iter().all(|it| it == first) { "" } else { " and others" };
                format!("waits: all {} workers that offer `{service}` are lent to {first}{others}", borrowers.len())
            }
        };
        Some((Cause::Other, reason))
    }

    /// A message suffix that lists the workers on which similar jobs are failing. Empty if there are none.
    pub(super) fn describe_failing_workers(&self, number: JobNumber) -> String {
        self.failing_workers(number).iter().map(|it| format!("; note that {}", it.reason)).collect()
    }

    /// The first few workers on which similar jobs are failing.
    pub(super) fn failing_workers(&self, number: JobNumber) -> Vec<FailingWorker> {
        let Some((class, ..)) = self.queue.class_of(number) else { return Vec::new() };
        self.scheduler.failing_workers_for(self.queue, class, self.own.now).take(MAX_NAMED).collect()
    }
}

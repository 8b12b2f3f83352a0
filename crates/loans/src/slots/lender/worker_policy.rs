//! Restricts offers according to each worker's lending policy: which circles it trusts, how many slots it lends, and
//! whether its owner has declared its GPUs.
//!
//! No restriction applies to masters of the same lab.

use mutirao_wire::cause::Cause;
use mutirao_wire::slots::{CIRCLE_METHOD, SlotRefusal, SlotRequest, is_open_to_circles};

use super::{BorrowerState, SpareWorker};
use crate::slots::SlotLoans;

type SparePredicate<'a> = &'a dyn Fn(&SpareWorker<'_>) -> bool;

/// Where a guest comes from, as reported to its worker.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct GuestOrigin {
    /// The user who submitted the job, unless it comes from a neighbour.
    pub user: Option<String>,
    /// The neighbour's circle, if the job comes from one.
    pub circle: Option<String>,
}

impl SpareWorker<'_> {
    pub(super) fn has_shell(&self, method: &str) -> bool {
        let shell = self.services.iter().filter(|service| service.name.as_str() == "shell");
        shell.flat_map(|service| &service.methods).any(|offered| offered.as_str() == method)
    }

    fn trusts(&self, circle: &str) -> bool {
        self.total.total_resources().is_some_and(|resources| resources.trusts(circle))
    }

    /// Whether a borrower from `circle` may use a service on this worker. Always true outside circles.
    pub fn admits(&self, circle: Option<&str>, service: &str) -> bool {
        circle.is_none_or(|circle| self.trusts(circle) || self.has_shell(CIRCLE_METHOD) && is_open_to_circles(service))
    }

    fn lend_slots(&self) -> Option<u32> {
        self.total.total_resources()?.lend_slots
    }

    /// Whether the worker's lending policy would allow a job requested by `want` from `circle`, if the worker had no
    /// other guest.
    pub(super) fn allows(&self, circle: Option<&str>, want: &SlotRequest) -> bool {
        self.admits(circle, want.method.service.as_str())
            && self.lend_slots().is_none_or(|limit| want.needs.slots() <= limit)
    }
}

impl BorrowerState {
    /// Whether this is a neighbour, and the request is for GPUs that the worker has detected by itself.
    pub(super) fn is_denied_gpus(&self, spare: &SpareWorker<'_>, want: &SlotRequest) -> bool {
        let are_detected = spare.total.total_resources().is_some_and(|resources| resources.are_gpus_detected);
        are_detected && self.partner.grant.is_some() && want.needs.gpu_count() > 0
    }

    /// Whether the borrower is from a circle that this worker does not trust.
    pub(super) fn is_untrusted_on(&self, spare: &SpareWorker<'_>) -> bool {
        self.partner.circle().is_some_and(|circle| !spare.trusts(circle))
    }

    pub(super) fn policy_refusal(&self, want: &SlotRequest) -> Option<&SlotRefusal> {
        self.policy_refusals
            .iter()
            .find(|refusal| refusal.method.as_ref() == Some(&want.method) && refusal.needs == want.needs)
    }
}

impl SlotLoans {
    /// Records a refusal for each slot request that is forbidden by the lending policy of every worker that could run
    /// it. Call it before [`SlotLoans::lend`]. `any_capable(request, test)` must return whether some lendable worker
    /// can run the requested jobs and passes `test`.
    pub fn check_worker_policies(&mut self, any_capable: &dyn Fn(&SlotRequest, SparePredicate<'_>) -> bool) {
        for borrower in self.lending.borrowers.values_mut() {
            if self.lending.is_lab && borrower.partner.grant.is_none() {
                continue;
            }
            let refusals =
                borrower.wants.iter().filter_map(|want| refusal(borrower, want, &|test| any_capable(want, test)));
            borrower.policy_refusals = refusals.collect();
        }
    }

    /// How many more slots of a worker may be offered to masters outside this lab.
    pub(super) fn lendable_slots(&self, spare: &SpareWorker<'_>) -> u32 {
        let Some(limit) = spare.lend_slots() else { return u32::MAX };
        let guests = self.preemptible_guests().filter(|((_, worker), _)| worker == spare.worker);
        let mut lent: u32 = guests.map(|(_, guest)| guest.needs.slots()).sum();
        let outsiders = self.lending.borrowers.values().filter(|borrower| !self.is_same_lab(&borrower.partner));
        for share in outsiders.filter_map(|borrower| borrower.shares.get(spare.worker)) {
            lent += share.offered + share.offered_for.iter().map(|needs| needs.slots() - 1).sum::<u32>();
        }
        limit.saturating_sub(lent)
    }
}

/// The refusal to send if the lending policies of all workers that could serve a request forbid it.
fn refusal(
    borrower: &BorrowerState,
    want: &SlotRequest,
    any_capable: &dyn Fn(SparePredicate<'_>) -> bool,
) -> Option<SlotRefusal> {
    let circle = borrower.partner.circle();
    if any_capable(&|spare| spare.allows(circle, want) && !borrower.is_denied_gpus(spare, want))
        || !any_capable(&|_| true)
    {
        return None;
    }
    let service = want.method.service.as_str();
    let detail = if any_capable(&|spare| spare.allows(circle, want)) {
        "lends neighbours only the GPUs that were declared with --has".to_owned()
    } else if any_capable(&|spare| spare.admits(circle, service)) {
        "has no worker that lends enough slots (--lend-slots)".to_owned()
    } else if is_open_to_circles(service) {
        "has no worker that can confine the jobs of a circle (that needs Linux with Landlock, or \
         --lend-unconfined with --trust-circle)"
            .to_owned()
    } else {
        format!("offers the service `{service}` only to circles that it trusts (--trust-circle)")
    };
    Some(SlotRefusal {
        cause: Cause::Other,
        method: Some(want.method.clone()),
        needs: want.needs.clone(),
        detail,
        has: None,
    })
}

#[cfg(test)]
mod tests {
    use mutirao_state_machine::free_resources::FreeResources;
    use mutirao_wire::needs::WorkerResources;
    use mutirao_wire::{ServerId, ServiceName, ServiceOffer};

    use super::*;

    #[test]
    fn a_circle_needs_a_worker_that_trusts_it_or_can_withhold_its_grants() {
        let name = |text: &str| ServiceName::new(text).unwrap();
        let resources = WorkerResources { trusted_circles: vec!["physics".into()], ..WorkerResources::default() };
        let free = FreeResources::new(1, Some(&resources));
        let worker = ServerId::new("w").unwrap();
        let admits = |method: &str, service: &str| {
            let services = [ServiceOffer { name: name("shell"), methods: vec![name(method)], idempotent: Vec::new() }];
            let spare = SpareWorker { worker: &worker, name: "w", free, total: free, services: &services, cores: 1 };
            [None, Some("physics"), Some("maths")].map(|circle| spare.admits(circle, service))
        };
        assert_eq!(admits("circle", "shell"), [true, true, true]);
        assert_eq!(admits("guest", "shell"), [true, true, false]);
        assert_eq!(admits("guest", "sleep"), [true, true, false]);
        assert_eq!(admits("circle", "payroll"), [true, true, false]);
    }
}

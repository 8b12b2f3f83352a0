//! Keeps offers within what the owner of each worker allows: the circles that it trusts, and the slots that it lends.
//!
//! The masters of the own lab are subject to neither.

use mutirao_wire::cause::Cause;
use mutirao_wire::slots::{CIRCLE, Refusal, Want, is_open_to_circles};

use super::{Borrower, Spare};
use crate::slots::Slots;

/// A question about one worker.
type Test<'a> = &'a dyn Fn(&Spare<'_>) -> bool;

/// Whose a guest is, as its worker is told.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Sender {
    /// The owner of the job, unless it comes from a neighbour.
    pub person: Option<String>,
    /// The circle of that neighbour.
    pub circle: Option<String>,
}

impl Spare<'_> {
    pub(super) fn has_shell(&self, method: &str) -> bool {
        let shell = self.services.iter().filter(|service| service.name.as_str() == "shell");
        shell.flat_map(|service| &service.methods).any(|offered| offered.as_str() == method)
    }

    fn trusts(&self, circle: &str) -> bool {
        self.whole.whole_stock().is_some_and(|stock| stock.trusts(circle))
    }

    /// Whether a borrower from this circle, if it is from any, may use a service here.
    pub fn admits(&self, circle: Option<&str>, service: &str) -> bool {
        circle.is_none_or(|circle| self.trusts(circle) || self.has_shell(CIRCLE) && is_open_to_circles(service))
    }

    fn lend_slots(&self) -> Option<u32> {
        self.whole.whole_stock()?.lend_slots
    }

    /// Whether its terms allow such a job while it has no other guest.
    pub(super) fn allows(&self, circle: Option<&str>, want: &Want) -> bool {
        self.admits(circle, want.method.service.as_str())
            && self.lend_slots().is_none_or(|most| want.needs.slots() <= most)
    }
}

impl Borrower {
    /// Whether it is from a circle that this worker does not trust.
    pub(super) fn lacks_grants_on(&self, spare: &Spare<'_>) -> bool {
        self.partner.circle().is_some_and(|circle| !spare.trusts(circle))
    }

    pub(super) fn barred_from(&self, want: &Want) -> Option<&Refusal> {
        self.barred.iter().find(|barred| barred.method.as_ref() == Some(&want.method) && barred.needs == want.needs)
    }
}

impl Slots {
    /// Finds the wants that the terms of all able workers forbid. Call it before [`Slots::lend`]. `any_able`: whether a
    /// worker that is lent and could run such a job passes a test.
    pub fn review_terms(&mut self, any_able: &dyn Fn(&Want, Test<'_>) -> bool) {
        for borrower in self.lending.borrowers.values_mut() {
            if self.lending.is_lab && borrower.partner.grant.is_none() {
                continue;
            }
            let circle = borrower.partner.circle();
            let refusals = borrower.wants.iter().filter_map(|want| refusal(circle, want, &|test| any_able(want, test)));
            borrower.barred = refusals.collect();
        }
    }

    /// How many more slots of a worker may be offered to masters outside this lab.
    pub(super) fn lendable_slots(&self, spare: &Spare<'_>) -> u32 {
        let Some(most) = spare.lend_slots() else { return u32::MAX };
        let guests = self.recallable().filter(|((_, worker), _)| worker == spare.worker);
        let mut lent: u32 = guests.map(|(_, guest)| guest.needs.slots()).sum();
        let outsiders = self.lending.borrowers.values().filter(|borrower| !self.is_of_own_lab(&borrower.partner));
        for share in outsiders.filter_map(|borrower| borrower.shares.get(spare.worker)) {
            lent += share.offered + share.offered_for.iter().map(|needs| needs.slots() - 1).sum::<u32>();
        }
        most.saturating_sub(lent)
    }
}

/// Why the terms keep a want from all workers that could run it, if they do.
fn refusal(circle: Option<&str>, want: &Want, any_able: &dyn Fn(Test<'_>) -> bool) -> Option<Refusal> {
    if any_able(&|spare| spare.allows(circle, want)) || !any_able(&|_| true) {
        return None;
    }
    let service = want.method.service.as_str();
    let detail = if any_able(&|spare| spare.admits(circle, service)) {
        "has no worker that lends enough slots (--lend-slots)".to_owned()
    } else if is_open_to_circles(service) {
        "has no worker that can confine the jobs of a circle (that needs a recent release on Linux, or \
         --lend-unconfined with --trust-circle)"
            .to_owned()
    } else {
        format!("offers the service `{service}` only to circles that it trusts (--trust-circle)")
    };
    Some(Refusal {
        cause: Cause::Other,
        method: Some(want.method.clone()),
        needs: want.needs.clone(),
        detail,
        has: None,
    })
}

#[cfg(test)]
mod tests {
    use mutirao_state_machine::room::Room;
    use mutirao_wire::needs::Stock;
    use mutirao_wire::{ServerId, ServiceName, ServiceOffer};

    use super::*;

    #[test]
    fn a_circle_needs_a_worker_that_trusts_it_or_can_withhold_its_grants() {
        let name = |text: &str| ServiceName::new(text).unwrap();
        let stock = Stock { trusted_circles: vec!["physics".into()], ..Stock::default() };
        let room = Room::new(1, Some(&stock));
        let worker = ServerId::new("w").unwrap();
        let admits = |method: &str, service: &str| {
            let services = [ServiceOffer { name: name("shell"), methods: vec![name(method)], idempotent: Vec::new() }];
            let spare = Spare { worker: &worker, name: "w", room, whole: room, services: &services, cores: 1 };
            [None, Some("physics"), Some("maths")].map(|circle| spare.admits(circle, service))
        };
        assert_eq!(admits("circle", "shell"), [true, true, true]);
        assert_eq!(admits("guest", "shell"), [true, true, false]);
        assert_eq!(admits("guest", "sleep"), [true, true, false]);
        assert_eq!(admits("circle", "payroll"), [true, true, false]);
    }
}

//! Fair sharing across a lab: its masters divide their workers among users as a single master would.
//!
//! A free slot goes to another master if the user waiting there has fewer slots than the user who is next here. A lender
//! does not preempt the lab's jobs. If they are preemptible, their own master does, when it sees the others' requests.

use mutirao_wire::ServerId;
use mutirao_wire::slots::{SlotRequest, UserShare};
use mutirao_wire::time::Time;

use super::{BorrowerState, GuestAttempt, GuestKey, SpareWorker};
use crate::slots::SlotLoans;
use crate::slots::links::SlotPartner;

impl BorrowerState {
    /// Whether this borrower is a master of this lab that can currently get slots for its users.
    fn competes_in_lab(&self) -> bool {
        let is_allowed =
            self.sent_status.as_ref().is_some_and(|(_, sent)| sent.iter().all(|refusal| refusal.method.is_some()));
        self.partner.grant.is_none() && is_allowed && self.accepts_offers()
    }

    /// The slots held across the lab by the user who is next in line for this request. The borrower's figure is
    /// corrected for the slots that this master has granted or freed since it was sent.
    fn user_share(&self, want: &SlotRequest) -> Option<UserShare> {
        let mut user = want.next_user.clone()?;
        let corrected = |sent: u32, per_job: u32| {
            let [before, now] = [want.running, self.running + self.offered].map(|jobs| jobs.saturating_mul(per_job));
            sent.saturating_add(now).saturating_sub(before)
        };
        user.slots = corrected(user.slots, want.needs.slots());
        user.milli_gpus = user.milli_gpus.map(|sent| corrected(sent, want.needs.gpu_count() * UserShare::WHOLE_GPU));
        Some(user)
    }
}

impl SlotLoans {
    /// Marks this master as part of a lab, so that slots are shared fairly among users.
    pub fn enable_fair_share(&mut self) {
        self.lending.is_lab = true;
    }

    pub(in crate::slots) fn is_same_lab(&self, partner: &SlotPartner) -> bool {
        self.lending.is_lab && partner.grant.is_none()
    }

    /// The guests that may be preempted for one of this master's jobs.
    pub(super) fn preemptible_guests(&self) -> impl Iterator<Item = (&GuestKey, &GuestAttempt)> {
        let guests = self.lending.guests.iter();
        // After a restart, a neighbour looks like a master of this lab until it reconnects. Its guests can still be
        // recognised, because only neighbours' guests have `view` set.
        guests.filter(|(_, guest)| {
            guest.view.is_some() || !self.is_same_lab(&self.lending.borrowers[&guest.borrower].partner)
        })
    }

    /// Whether users' jobs are waiting at other masters of this lab.
    #[inline]
    pub fn has_competing_masters(&self) -> bool {
        self.lending.is_lab && self.lending.borrowers.values().any(BorrowerState::competes_in_lab)
    }

    /// The requests of the lab's other masters for which this one has made too few offers, each with its master and the
    /// user who is next.
    pub fn lab_requests(&self) -> impl Iterator<Item = (&ServerId, &SlotRequest, UserShare)> {
        let masters = self.lending.borrowers.values().filter(|it| self.lending.is_lab && it.competes_in_lab());
        masters.flat_map(|master| {
            let unmet = master.wants.iter().filter(|want| want.count > master.offered.into());
            unmet.filter_map(|want| Some((&master.partner.id, want, master.user_share(want)?)))
        })
    }

    /// Offers capacity for one job to another master whose user has priority over `next`. Returns whether it did; the
    /// node must then reserve what [`SlotLoans::reserved_on`] returns. `healthy` is as for [`SlotLoans::lend`].
    pub fn offer_for_fair_share(
        &mut self,
        spare: &SpareWorker<'_>,
        next: &UserShare,
        healthy: usize,
        now: Time,
    ) -> bool {
        if self.is_kept(spare.worker, healthy) || self.lending.paused.contains_key(spare.worker) {
            return false;
        }
        let competitors = self
            .lending
            .borrowers
            .values()
            .filter(|borrower| borrower.competes_in_lab() && self.is_within_cap(borrower, spare.worker));
        let wants = competitors.flat_map(|borrower| borrower.wants.iter().map(move |want| (borrower, want)));
        let earlier = wants.filter_map(|(borrower, want)| {
            let user = borrower.user_share(want).filter(|user| user.precedes(next))?;
            let fits = spare.free.fits(&want.needs)
                && borrower.wants_more(spare, &want.needs, &self.links.hello)
                && borrower.servable_requests(spare, &want.needs, &self.links.hello).any(|usable| usable == want);
            fits.then_some((user.load(), borrower.link?, borrower.partner.id.clone(), want.needs.clone()))
        });
        let Some((_, link, id, needs)) = earlier.min() else { return false };
        let mut offers = Vec::new();
        self.offer(spare, &id, needs, &mut offers, now);
        self.lending.borrowers.get_mut(&id).expect("it has an offer").flush(link, offers, &mut self.links, now);
        self.needs_flush = true;
        true
    }
}

//! Lets the masters of one lab share their workers as a single master would.
//!
//! A free slot goes to another master if the person who waits there has fewer slots than the one who is next here. Jobs
//! of the lab are not recalled, because one master would not stop them for a waiting job either.

use mutirao_wire::slots::{Standing, Want};
use mutirao_wire::time::Time;

use super::{Borrower, Guest, GuestKey, Spare};
use crate::slots::Slots;
use crate::slots::links::Partner;

impl Borrower {
    /// Whether it is a master of this lab that may get slots for its people now.
    fn is_rival(&self) -> bool {
        let is_allowed =
            self.told.as_ref().is_some_and(|(_, told)| told.iter().all(|refusal| refusal.method.is_some()));
        self.partner.grant.is_none() && is_allowed && self.can_take()
    }

    /// The person of a want, with the slots that were given or freed here since the borrower has counted.
    fn standing(&self, want: &Want) -> Option<Standing> {
        let mut person = want.person.clone()?;
        let [before, now] =
            [want.running, self.running + self.offered].map(|jobs| jobs.saturating_mul(want.needs.slots()));
        person.slots = person.slots.saturating_add(now).saturating_sub(before);
        Some(person)
    }
}

impl Slots {
    /// Makes this the master of a lab.
    pub fn share_among_people(&mut self) {
        self.lending.is_lab = true;
    }

    pub(in crate::slots) fn is_of_own_lab(&self, partner: &Partner) -> bool {
        self.lending.is_lab && partner.grant.is_none()
    }

    /// The guests that are stopped for a job of this master.
    pub(super) fn recallable(&self) -> impl Iterator<Item = (&GuestKey, &Guest)> {
        let guests = self.lending.guests.iter();
        // After a restart, a neighbour has no grant until it is back. Only its jobs are shown.
        guests.filter(|(_, guest)| {
            guest.shown.is_some() || !self.is_of_own_lab(&self.lending.borrowers[&guest.borrower].partner)
        })
    }

    /// Whether people wait at other masters of this lab.
    #[inline]
    pub fn has_rivals(&self) -> bool {
        self.lending.is_lab && self.lending.borrowers.values().any(Borrower::is_rival)
    }

    /// Offers room for one job to a person who comes before `next`. Returns whether there is one; the node must then
    /// reserve what [`Slots::reserved_on`] says. `healthy` is as for [`Slots::lend`].
    pub fn cede(&mut self, spare: &Spare<'_>, next: &Standing, healthy: usize, now: Time) -> bool {
        if self.is_kept(spare.worker, healthy) || self.lending.resting.contains_key(spare.worker) {
            return false;
        }
        let rivals =
            self.lending.borrowers.values().filter(|rival| rival.is_rival() && self.is_within_cap(rival, spare.worker));
        let wants = rivals.flat_map(|rival| rival.wants.iter().map(move |want| (rival, want)));
        let earlier = wants.filter_map(|(rival, want)| {
            let person =
                rival.standing(want).filter(|person| person.user != next.user && person.load() < next.load())?;
            let fits = spare.room.fits(&want.needs)
                && rival.wants_more(spare, &want.needs, &self.links.own)
                && rival.wants_of(spare, &want.needs, &self.links.own).any(|usable| usable == want);
            fits.then_some((person.load(), rival.link?, rival.partner.id.clone(), want.needs.clone()))
        });
        let Some((_, link, id, needs)) = earlier.min() else { return false };
        let mut offers = Vec::new();
        self.offer(spare, &id, needs, &mut offers, now);
        self.lending.borrowers.get_mut(&id).expect("it has an offer").flush(link, offers, &mut self.links, now);
        self.is_unsettled = true;
        true
    }
}

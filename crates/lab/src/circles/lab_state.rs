//! A master's roster and circles in memory, and the invariants between them.
//!
//! Only [`LabState::load`] and [`LabState::save`] touch files. Every change ends with [`LabState::reconcile`], which
//! removes the pairings that are no longer valid.
//!
//! The *roster* lists the lab's members and neighbours. A *pairing* makes two labs neighbours.

use std::{fs, io};

use super::member_list::{CircleList, MAX_LAB_ADDRESSES, MembershipStatus, SignedList};
use super::now;
use super::stored::{Circles, MemberReachability, merge_names};
use crate::LabResult;
use crate::home::LabHome;
use crate::profile::MemberProfile;
use crate::roster::LabRoster;

#[derive(Clone, Default)]
pub(super) struct LabState {
    /// The fingerprint of this lab's CA.
    pub fingerprint: String,
    /// The contents of `ca.pem` and `ca.key`.
    pub ca_files: (String, String),
    pub roster: LabRoster,
    pub circles: Circles,
}

/// Merges the circles of another master of the lab `own`. Call it after merging that master's roster, while holding
/// [`LabHome::lock_for_edit`].
pub(crate) fn merge(home: &LabHome, own: &str, theirs: &Circles) -> LabResult<()> {
    LabState::update_locked(home, |lab| {
        // A master that is still joining has not stored its profile yet.
        lab.fingerprint = own.to_owned();
        lab.merge(theirs)
    })
}

impl LabState {
    pub(super) fn load(home: &LabHome) -> LabResult<LabState> {
        Ok(LabState {
            fingerprint: home.load::<MemberProfile>()?.fingerprint,
            ca_files: (home.read("ca.pem")?, home.read("ca.key")?),
            roster: home.load()?,
            circles: home.load()?,
        })
    }

    /// Loads the state, runs `action` on it, and saves the changes if it succeeds.
    pub(super) fn update<T>(home: &LabHome, action: impl FnOnce(&mut LabState) -> LabResult<T>) -> LabResult<T> {
        let _lock = home.lock_for_edit()?;
        LabState::update_locked(home, action)
    }

    /// Like [`LabState::update`], for a caller that holds [`LabHome::lock_for_edit`].
    pub(super) fn update_locked<T>(home: &LabHome, action: impl FnOnce(&mut LabState) -> LabResult<T>) -> LabResult<T> {
        let before = LabState::load(home)?;
        let mut lab = before.clone();
        let result = action(&mut lab)?;
        lab.reconcile(now())?;
        lab.save(home, &before)?;
        Ok(result)
    }

    fn save(&self, home: &LabHome, before: &LabState) -> LabResult<()> {
        if self.circles != before.circles {
            home.save(&self.circles)?;
        }
        if self.roster != before.roster {
            home.save(&self.roster)?;
        }
        for (lab, inviter) in &self.roster.inviters {
            if inviter.circle.is_some() && inviter.profile.is_none() {
                let _: io::Result<()> = fs::remove_dir_all(home.neighbour_dir(lab).0);
            }
        }
        Ok(())
    }

    /// Whether this lab is a member of a circle that has not ended.
    pub(super) fn is_member_of(&self, id: &str) -> bool {
        self.circles.known.get(id).is_some_and(|circle| {
            let list = &circle.signed.list;
            circle.has_member(&list.founder)
                && circle.has_member(&self.fingerprint)
                && (list.founder == self.fingerprint || list.labs[&self.fingerprint].joined == circle.consent)
        })
    }

    /// Whether this lab and `lab` are both members of the circle `id`.
    pub(super) fn shares_circle(&self, id: &str, lab: &str) -> bool {
        lab != self.fingerprint && self.is_member_of(id) && self.circles.known[id].has_member(lab)
    }

    /// The other members of a known circle.
    pub(super) fn other_members(&self, id: &str) -> Vec<&String> {
        let circle = &self.circles.known[id];
        circle.signed.list.labs.keys().filter(|lab| **lab != self.fingerprint && circle.has_member(lab)).collect()
    }

    /// The addresses of all masters of this lab, with each master's preferred address first.
    pub(super) fn addresses(&self) -> Vec<String> {
        let masters = self.roster.masters();
        let ranked = (0..MAX_LAB_ADDRESSES).flat_map(|rank| masters.values().filter_map(move |all| all.get(rank)));
        ranked.take(MAX_LAB_ADDRESSES).cloned().collect()
    }

    /// The time at which this lab revoked `lab`, unless an invitation has since undone that. Returns 0 if only the
    /// roster records the revocation.
    pub(super) fn refused_at(&self, lab: &str) -> Option<u64> {
        match self.circles.decisions.get(lab) {
            _ if self.roster.is_invited(lab) => None,
            Some(decision) => decision.is_refused.then_some(decision.time),
            None => self.roster.was_invited(lab).then_some(0),
        }
    }

    /// A copy of a circle's member list, if this lab founded the circle.
    pub(super) fn own_list(&self, id: &str) -> Option<CircleList> {
        self.circles
            .known
            .get(id)
            .map(|circle| &circle.signed.list)
            .filter(|list| list.founder == self.fingerprint)
            .cloned()
    }

    /// Signs and stores the member list of a circle that this lab founded, if the list has changed.
    pub(super) fn publish(&mut self, list: CircleList) -> LabResult<()> {
        if self.circles.known.get(&list.id()).is_none_or(|circle| circle.signed.list != list) {
            self.circles.put(SignedList::new(list, &self.ca_files)?);
        }
        Ok(())
    }

    /// Applies a member list from any source if it is valid and contains something new. A founder also recovers lost
    /// entries this way.
    pub(super) fn apply_list(&mut self, id: &str, theirs: &SignedList) -> LabResult<()> {
        let known = self.circles.known.get(id).map(|circle| &circle.signed);
        if known.is_some_and(|own| own.digest == theirs.digest || own.supersedes(theirs)) || !theirs.is_valid_for(id) {
            return Ok(());
        }
        if known.map_or(theirs.list.founder == self.fingerprint, |own| theirs.supersedes(own)) {
            self.circles.put(theirs.clone());
        } else if let Some(mut list) = self.own_list(id) {
            list.merge(&theirs.list);
            self.circles.put(SignedList::new(list, &self.ca_files)?);
        }
        Ok(())
    }

    pub(super) fn merge(&mut self, theirs: &Circles) -> LabResult<()> {
        merge_names(&mut self.circles.names, &theirs.names);
        for (id, circle) in &theirs.known {
            let own = self.circles.known.entry(id.clone()).or_insert_with(|| circle.clone());
            own.consent = own.consent.max(circle.consent);
            circle.left.iter().for_each(|(lab, joined)| own.record_left(lab, *joined));
            merge_names(&mut own.names, &circle.names);
            self.apply_list(id, &circle.signed)?;
        }
        for (lab, decision) in &theirs.decisions {
            let own = self.circles.decisions.entry(lab.clone()).or_insert(*decision);
            *own = *decision.max(own);
        }
        for (lab, reachability) in &theirs.reachability {
            let own = self.circles.reachability_mut(lab);
            own.manual_address = own.manual_address.take().or(reachability.manual_address.clone());
        }
        Ok(())
    }

    /// Updates the member lists of the circles that this lab founded, and ends pairings that are no longer backed by a
    /// circle.
    pub(super) fn reconcile(&mut self, now: u64) -> LabResult<()> {
        let lists: Vec<CircleList> = self.circles.known.keys().filter_map(|id| self.own_list(id)).collect();
        for mut list in lists {
            let circle = &self.circles.known[&list.id()];
            for lab in circle.left.keys().filter(|lab| !circle.has_member(lab)) {
                list.set(lab, MembershipStatus::Left, &[], now);
            }
            list.set(&self.fingerprint, MembershipStatus::Active, &self.addresses(), now);
            self.publish(list)?;
        }
        let pairs = self.roster.pairings().filter_map(|(lab, name, circle)| Some((lab, name, circle?)));
        let ended = pairs.filter(|(lab, name, circle)| !self.is_pair_valid(lab, name, circle));
        for lab in Vec::from_iter(ended.map(|(lab, ..)| lab.to_owned())) {
            self.roster.end_circle_pairing(&lab);
        }
        self.circles.reachability.retain(|_, reachability| *reachability != MemberReachability::default());
        Ok(())
    }

    fn is_pair_valid(&self, lab: &str, name: &str, circle_name: &str) -> bool {
        let Some((id, _)) = self.circles.names.iter().find(|(_, known)| *known == circle_name) else { return false };
        self.is_member_of(id)
            // Keep a pairing with a lab that is not listed at all: another master of this lab may have made it from a
            // member list that this master cannot apply yet.
            && (self.shares_circle(id, lab) || !self.circles.known[id].signed.list.labs.contains_key(lab))
            && self.circles.name_of(id, lab).as_deref() == Some(name)
            && !self.roster.is_invited(lab)
            && self.refused_at(lab).is_none()
    }
}

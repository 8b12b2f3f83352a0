//! The operations that a lab's owner performs on circles: founding, joining, leaving, and removing or refusing members.
//!
//! Leaving and removing notify all reachable members before they return, because the machine may be switched off right
//! afterwards. The other members find out later.

use mutirao_auth::fingerprint;
use serde::{Deserialize, Serialize};

use super::greeting::{CircleGreeting, PeeringState};
use super::lab_state::LabState;
use super::member_list::{CircleList, MembershipStatus, SignedList};
use super::overview::CircleView;
use super::{exchange, now};
use crate::LabResult;
use crate::admission::AdmissionRequest;
use crate::home::LabHome;
use crate::profile::MemberProfile;
use crate::roster::LabRoster;

/// The circle-specific part of an invitation.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CircleInvitation {
    /// The id of the circle.
    pub id: String,
    /// When the invitation was created. Redeeming it lets a revoked lab back in only if the lab was revoked before this
    /// time.
    #[serde(rename = "made")]
    created_at: u64,
}

/// The key under which a circle invitation is stored.
pub fn invitation_key(secret: &str) -> String {
    format!("circle-{}", fingerprint(secret.as_bytes()))
}

/// Founds a circle, unless this lab already has. Fails if the name belongs to another founder's circle. The caller
/// holds [`LabHome::lock_for_edit`].
pub fn create_circle(home: &LabHome, name: &str) -> LabResult<CircleInvitation> {
    LabState::update_locked(home, |lab| lab.create_circle(name, now()))
}

/// Joins a circle by redeeming an invitation's `secret` at the master in `profile`. `offered` is that master's first
/// answer to the invitation.
pub fn join(
    home: &LabHome,
    mut profile: MemberProfile,
    secret: &str,
    offered: &CircleGreeting,
) -> LabResult<CircleView> {
    let before = LabState::load(home)?;
    let id = &offered.id;
    let founder = profile.fingerprint.clone();
    let known = before.circles.known.get(id).map(|circle| &circle.signed);
    if known.is_some_and(|signed| signed.list.founder != founder) {
        Err("the invitation is for a circle that another lab founded; ask that founder for an invitation")?;
    }
    let greeting = CircleGreeting { list: known.cloned(), ..before.greeting(id, &founder) };
    let request = AdmissionRequest {
        invitation: secret.to_owned(),
        name: before.roster.name.clone(),
        ..before.request(greeting)
    };
    let mut answer = profile.request(None, &request)?.circle.unwrap_or_default();
    let signed = answer.list.take().filter(|signed| signed.is_valid_for(id) && signed.list.founder == founder);
    let signed = signed.ok_or(
        "the circle's founder did not send a valid member list, so this lab could not join; ask the founder \
         for a new invitation",
    )?;
    LabState::update(home, |lab| {
        lab.accept_membership(signed)?;
        lab.undo_revocations(&founder, answer.peering, now());
        lab.circles.reachability_mut(&founder).manual_address = profile.routes.values().next().cloned();
        Ok(lab.view(id))
    })
}

/// Leaves a circle. If this lab is the founder, the circle is dissolved.
pub fn leave(home: &LabHome, circle: &CircleView) -> LabResult<()> {
    change_and_notify(home, &circle.id, &|lab| lab.leave(&circle.id, now()))
}

/// Removes a member from a circle that this lab founded.
pub fn remove(home: &LabHome, circle: &CircleView, member: &str) -> LabResult<()> {
    change_and_notify(home, &circle.id, &|lab| lab.remove(&circle.id, member, now()))
}

/// Prevents every circle from making this lab a neighbour of certain labs: those in `ended`, which lists the neighbours
/// being revoked, and the one with the fingerprint `other`.
pub fn refuse(home: &LabHome, ended: &LabRoster, other: Option<&str>) -> LabResult<()> {
    LabState::update(home, |lab| {
        // Include circle members that left voluntarily, because they could otherwise return with the same invitation.
        let inbound = ended.members.values().filter(|member| !member.revoked || member.circle.is_some());
        let labs = inbound.filter_map(|member| member.lab.as_ref()).chain(ended.inviters.keys());
        labs.map(String::as_str).chain(other).for_each(|refused| lab.circles.set_refused(refused, true, now()));
        Ok(())
    })
}

fn change_and_notify(home: &LabHome, id: &str, change: &dyn Fn(&mut LabState) -> LabResult<()>) -> LabResult<()> {
    // Load the addresses first, because the change drops those of departing members.
    let before = LabState::load(home)?;
    let profiles =
        before.other_members(id).into_iter().map(|other| exchange::profile_for(home, &before, id, other)).collect();
    LabState::update(home, change)?;
    exchange::greet_all(home, id, profiles).map(drop)
}

impl LabState {
    pub(super) fn create_circle(&mut self, name: &str, now: u64) -> LabResult<CircleInvitation> {
        let new = CircleList { founder: self.fingerprint.clone(), name: name.to_owned(), ..CircleList::default() };
        let mut list = match self.circles.names.iter().find(|(_, known)| *known == name) {
            Some((id, _)) => self.own_list(id).ok_or_else(|| {
                let founder = self.view(id).founder;
                format!(
                    "only {founder}, the founder, can invite labs to {name}; a circle of your own needs another name. \
                     If the founder is permanently gone, create a new circle and invite the other members to it"
                )
            })?,
            None => self.own_list(&new.id()).unwrap_or(new),
        };
        if list.member(&self.fingerprint).is_none() {
            list.add(&self.fingerprint, &self.roster.name, self.addresses(), now);
        }
        // The invitation must be newer than every recorded change, even if the clock was set back or lags behind
        // another master's.
        let decisions = self.circles.decisions.values().map(|decision| decision.time);
        let created_at =
            list.labs.values().map(|entry| entry.changed).chain(decisions).fold(now, u64::max).saturating_add(1);
        let id = list.id();
        self.publish(list)?;
        Ok(CircleInvitation { id, created_at })
    }

    /// Fails if the circle was dissolved or `joiner` was revoked after the invitation was created.
    pub(super) fn check_invitation(
        &self,
        invitation: &CircleInvitation,
        joiner: Option<&str>,
    ) -> Result<(), &'static str> {
        let list = self.own_list(&invitation.id).unwrap_or_default();
        if list.member(&self.fingerprint).is_none_or(|founder| founder.joined > invitation.created_at) {
            return Err("the circle was dissolved");
        }
        let Some(joiner) = joiner else { return Ok(()) };
        let removal = list.labs.get(joiner).filter(|entry| entry.status == MembershipStatus::Removed);
        if removal.map(|entry| entry.changed).max(self.refused_at(joiner)) >= Some(invitation.created_at) {
            return Err("the circle's founder revoked this lab after creating the invitation");
        }
        Ok(())
    }

    /// Adds a lab to a circle that this lab founded, unless it is already a member. Returns false if the list is full.
    pub(super) fn enrol(&mut self, id: &str, lab: &str, name: &str, addresses: &[String], now: u64) -> LabResult<bool> {
        let mut list = self.own_list(id).ok_or("only the circle's founder can admit members")?;
        if list.member(lab).is_none() {
            list.add(lab, name, addresses.to_vec(), now);
            if list.is_overfull() {
                return Ok(false);
            }
        }
        self.publish(list).map(|()| true)
    }

    /// Accepts this lab's membership in a member list that has been validated.
    pub(super) fn accept_membership(&mut self, signed: SignedList) -> LabResult<()> {
        let joined = signed
            .list
            .member(&self.fingerprint)
            .ok_or(
                "this lab could not join, because the founder did not add it to the circle's member list; ask \
                 for a new invitation",
            )?
            .joined;
        let known = self.circles.known.get(&signed.list.id()).map(|circle| &circle.signed);
        let newest = known.filter(|known| known.supersedes(&signed)).cloned().unwrap_or(signed);
        self.circles.put(newest).consent = joined;
        Ok(())
    }

    /// Clears any revocation between this lab and `lab`, in both directions, when one of them joins the other's circle
    /// by invitation. `theirs` is the peering state that `lab` reported before the invitation.
    pub(super) fn undo_revocations(&mut self, lab: &str, theirs: PeeringState, now: u64) {
        if theirs == PeeringState::Refuses {
            // The other lab ended the pairing. Remove it from this roster too, or it would block a new pairing.
            self.roster.unpair(lab);
        }
        if self.refused_at(lab).is_some() {
            self.circles.set_refused(lab, false, now);
        }
        self.circles.reachability_mut(lab).refuses = false;
    }

    pub(super) fn leave(&mut self, id: &str, now: u64) -> LabResult<()> {
        if let Some(mut list) = self.own_list(id) {
            self.circles.known[id]
                .signed
                .list
                .labs
                .keys()
                .for_each(|lab| list.set(lab, MembershipStatus::Left, &[], now));
            self.publish(list)?;
        } else if let Some(circle) = self.circles.known.get_mut(id) {
            circle.record_left(&self.fingerprint, circle.consent);
        }
        Ok(())
    }

    pub(super) fn remove(&mut self, id: &str, lab: &str, now: u64) -> LabResult<()> {
        let mut list = self.own_list(id).ok_or("only the circle's founder can remove members")?;
        list.set(lab, MembershipStatus::Removed, &[], now);
        if !self.roster.is_invited(lab) {
            self.circles.set_refused(lab, true, now);
        }
        self.publish(list)
    }
}

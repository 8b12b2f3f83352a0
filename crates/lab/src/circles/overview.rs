//! A user-facing view of a lab's circles, built only from this master's local files.

use std::collections::BTreeSet;

use super::lab_state::LabState;
use super::member_list::MembershipStatus;
use crate::LabResult;
use crate::home::LabHome;

/// A circle that this lab belongs to.
#[derive(Clone, Debug)]
pub struct CircleView {
    pub id: String,
    /// The local name, without `@`.
    pub name: String,
    /// The founder, as `NAME@CIRCLE`.
    pub founder: String,
    /// This lab, as `NAME@CIRCLE`.
    pub own_name: String,
    pub is_founder: bool,
    /// Whether this master's last attempt to reach the founder failed.
    pub founder_unreachable: bool,
    /// All members except this lab, sorted by name.
    pub members: Vec<MemberView>,
    /// Pairs of other members that both report being unable to reach each other.
    pub mutually_unreachable: BTreeSet<(String, String)>,
}

#[derive(Clone, Debug)]
pub struct MemberView {
    /// The fingerprint of the member's CA.
    pub lab: String,
    /// The member's name, as `NAME@CIRCLE`.
    pub name: String,
    /// The member's name in the roster, if it is a neighbour. It differs from `name` if an invitation or another circle
    /// paired the labs first.
    pub neighbour: Option<String>,
    pub state: PairState,
}

/// The state of this lab's pairing with another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PairState {
    /// The labs are neighbours through a circle. The other lab may be offline.
    Paired,
    /// The labs are neighbours by invitation.
    Invited,
    /// The labs have had no contact yet, and there is no sign that the other lab is online.
    Unreached,
    /// Both labs were online, but neither could reach the other.
    MutuallyUnreachable,
    /// This lab has revoked the other one.
    RefusedLocally,
    /// The other lab has revoked this one.
    RefusedByPeer,
}

impl PairState {
    pub fn as_str(self) -> &'static str {
        match self {
            PairState::Paired | PairState::Invited => "joined",
            PairState::Unreached => "not reached yet",
            PairState::MutuallyUnreachable => "no reachable port",
            PairState::RefusedLocally => "revoked here",
            PairState::RefusedByPeer => "refuses this lab",
        }
    }
}

/// The circles that this lab belongs to. Empty unless the machine is a master.
pub fn overview(home: &LabHome) -> LabResult<Vec<CircleView>> {
    let lab = LabState::load(home)?;
    Ok(lab.circles.known.keys().filter(|id| lab.is_member_of(id)).map(|id| lab.view(id)).collect())
}

/// The circles that have ended or removed this lab, each as its local name and the reason.
pub fn former_circles(home: &LabHome) -> LabResult<Vec<(String, String)>> {
    let lab = LabState::load(home)?;
    let lost = lab.circles.known.iter().filter_map(|(id, circle)| {
        let list = &circle.signed.list;
        let CircleView { name, founder, is_founder: false, .. } = lab.view(id) else { return None };
        if list.labs.get(&lab.fingerprint)?.status == MembershipStatus::Removed {
            return Some((name, format!("this lab was removed by {founder}")));
        }
        (circle.has_member(&lab.fingerprint) && !circle.has_member(&list.founder))
            .then(|| (name, format!("dissolved by {founder}")))
    });
    Ok(lost.collect())
}

impl LabState {
    pub(super) fn view(&self, id: &str) -> CircleView {
        let name_of = |lab: &str| self.circles.name_of(id, lab).unwrap_or_default();
        let founder = &self.circles.known[id].signed.list.founder;
        let reported = |lab: &str| {
            self.circles
                .reachability
                .get(lab)
                .and_then(|reachability| reachability.mutually_unreachable.get(id))
                .map_or(&[][..], Vec::as_slice)
        };
        let mut members = Vec::new();
        let mut mutually_unreachable = BTreeSet::default();
        for lab in self.other_members(id) {
            let neighbour = self.roster.pairing_with(lab).map(|(name, _)| name.to_owned());
            members.push(MemberView { lab: lab.clone(), name: name_of(lab), neighbour, state: self.pair_state(lab) });
            for other in reported(lab) {
                if self.shares_circle(id, other) && reported(other).contains(lab) && name_of(lab) < name_of(other) {
                    mutually_unreachable.insert((name_of(lab), name_of(other)));
                }
            }
        }
        members.sort_by(|one, other| one.name.cmp(&other.name));
        CircleView {
            id: id.to_owned(),
            name: self.circles.names.get(id).cloned().unwrap_or_default(),
            founder: name_of(founder),
            own_name: name_of(&self.fingerprint),
            is_founder: *founder == self.fingerprint,
            founder_unreachable: self
                .circles
                .reachability
                .get(founder)
                .is_some_and(|reachability| reachability.unreachable_since.is_some()),
            members,
            mutually_unreachable,
        }
    }

    pub(super) fn pair_state(&self, lab: &str) -> PairState {
        match self.circles.reachability.get(lab) {
            _ if self.roster.is_invited(lab) => PairState::Invited,
            _ if self.refused_at(lab).is_some() => PairState::RefusedLocally,
            Some(reachability) if reachability.refuses => PairState::RefusedByPeer,
            Some(reachability) if reachability.is_mutually_unreachable => PairState::MutuallyUnreachable,
            _ if self.roster.pairing_with(lab).is_some() => PairState::Paired,
            _ => PairState::Unreached,
        }
    }
}

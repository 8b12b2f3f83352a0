//! The circles of a lab as its users see them. It reads only the files of this master.

use mutirao_sorted::{Order, SortedSet};

use super::lab::Lab;
use super::list::Status;
use crate::Outcome;
use crate::home::Home;

/// A circle that this lab is in.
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
    /// Whether this master has failed to reach the founder at its last attempt.
    pub misses_founder: bool,
    /// All members but this lab, ordered by name.
    pub members: Vec<MemberView>,
    /// The pairs of other members that have reported that neither reaches the other.
    pub without_port: SortedSet<(String, String)>,
}

#[derive(Clone, Debug)]
pub struct MemberView {
    /// Its fingerprint.
    pub lab: String,
    /// `NAME@CIRCLE`.
    pub name: String,
    /// Its name in the roster, if it is a neighbour. That differs if an invitation or another circle came first.
    pub neighbour: Option<String>,
    pub state: PairState,
}

/// What this lab has with another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PairState {
    /// They are neighbours through a circle. The other one may be off.
    Paired,
    /// They are neighbours through an invitation.
    Invited,
    /// They have not met yet, and nothing shows that the other one is on.
    Unreached,
    /// Both were on, and neither has reached the other.
    NoPort,
    /// This lab has revoked the other one.
    Refused,
    /// The other one has revoked this lab.
    Refuses,
}

impl PairState {
    pub fn as_str(self) -> &'static str {
        match self {
            PairState::Paired | PairState::Invited => "joined",
            PairState::Unreached => "not reached yet",
            PairState::NoPort => "no reachable port",
            PairState::Refused => "revoked here",
            PairState::Refuses => "refuses this lab",
        }
    }
}

/// The circles that this lab belongs to. Empty unless the machine is a master.
pub fn overview(home: &Home) -> Outcome<Vec<CircleView>> {
    let lab = Lab::load(home)?;
    Ok(lab.circles.known.keys().filter(|id| lab.is_in(id)).map(|id| lab.view(id)).collect())
}

/// The local names of the circles that this lab has lost without leaving them, each with what has happened.
pub fn lost(home: &Home) -> Outcome<Vec<(String, String)>> {
    let lab = Lab::load(home)?;
    let lost = lab.circles.known.iter().filter_map(|(id, circle)| {
        let list = &circle.signed.list;
        let CircleView { name, founder, is_founder: false, .. } = lab.view(id) else { return None };
        if list.labs.get(&lab.own)?.status == Status::Removed {
            return Some((name, format!("this lab was removed by {founder}")));
        }
        (circle.has(&lab.own) && !circle.has(&list.founder)).then(|| (name, format!("ended by {founder}")))
    });
    Ok(lost.collect())
}

impl Lab {
    pub(super) fn view(&self, id: &str) -> CircleView {
        let name_of = |lab: &str| self.circles.name_of(id, lab).unwrap_or_default();
        let founder = &self.circles.known[id].signed.list.founder;
        let reported = |lab: &str| {
            self.circles.notes.get(lab).and_then(|note| note.without_port.get(id)).map_or(&[][..], Vec::as_slice)
        };
        let mut members = Vec::new();
        let mut without_port = SortedSet::default();
        for lab in self.others(id) {
            let neighbour = self.roster.pair_with(lab).map(|(name, _)| name.to_owned());
            members.push(MemberView { lab: lab.clone(), name: name_of(lab), neighbour, state: self.state_of(lab) });
            for other in reported(lab) {
                if self.shares(id, other) && reported(other).contains(lab) && name_of(lab) < name_of(other) {
                    without_port.insert((name_of(lab), name_of(other)));
                }
            }
        }
        members.order_by(|one, other| one.name.cmp(&other.name));
        CircleView {
            id: id.to_owned(),
            name: self.circles.names.get(id).cloned().unwrap_or_default(),
            founder: name_of(founder),
            own_name: name_of(&self.own),
            is_founder: *founder == self.own,
            misses_founder: self.circles.notes.get(founder).is_some_and(|note| note.missed_since.is_some()),
            members,
            without_port,
        }
    }

    pub(super) fn state_of(&self, lab: &str) -> PairState {
        match self.circles.notes.get(lab) {
            _ if self.roster.is_invited(lab) => PairState::Invited,
            _ if self.refused_at(lab).is_some() => PairState::Refused,
            Some(note) if note.refuses => PairState::Refuses,
            Some(note) if note.has_no_port => PairState::NoPort,
            _ if self.roster.pair_with(lab).is_some() => PairState::Paired,
            _ => PairState::Unreached,
        }
    }
}

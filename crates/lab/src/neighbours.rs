//! Keeps two labs one pair of neighbours, whichever has invited the other and however often.
//!
//! In a roster, a lab that calls this one is a member, and a lab that this one calls is an inviter. The fingerprint of
//! its authority shows that both are the same. Release 0.3.0 proves none, so there the names have to do.

use crate::Outcome;
use crate::admission::Request;
use crate::home::Home;
use crate::roster::{Member, Role, Roster, numbered};

/// The request with which the lab of this home shows a neighbour who it is.
pub fn introduction(home: &Home) -> Outcome<Request> {
    Ok(Request { authority_files: Some((home.read("ca.pem")?, home.read("ca.key")?)), ..Request::default() })
}

/// The refusal of an invitation that would connect two labs a second time.
pub fn already(name: &str) -> String {
    format!(
        "the two labs are neighbours already, and lend in both directions; one knows the other as {name}. To connect \
         them anew, revoke that first"
    )
}

impl Member {
    /// Whether this is a neighbour that has not proved which lab it is.
    pub fn is_unknown_lab(&self) -> bool {
        self.role == Role::Neighbour && self.lab.is_none()
    }
}

impl Roster {
    /// The name of the lab with this fingerprint, if it may call this one.
    pub fn caller(&self, lab: &str) -> Option<&str> {
        let member = self.members.values().find(|member| !member.revoked && member.lab.as_deref() == Some(lab))?;
        Some(&member.name)
    }

    /// The name of the lab with this fingerprint, if this one calls it.
    pub fn called(&self, lab: &str) -> Option<&str> {
        self.inviters.get(lab).filter(|inviter| inviter.card.is_some()).map(|inviter| inviter.name.as_str())
    }

    /// The fingerprint, name and circle of each neighbour that has proved its lab, once for each direction.
    pub(crate) fn pairs(&self) -> impl Iterator<Item = (&str, &str, Option<&str>)> {
        let callers = self.members.values().filter(|member| !member.revoked);
        let called = self.inviters.iter().filter(|(_, inviter)| inviter.card.is_some());
        callers
            .filter_map(|member| Some((member.lab.as_deref()?, member.name.as_str(), member.circle.as_deref())))
            .chain(called.map(|(lab, inviter)| (lab.as_str(), inviter.name.as_str(), inviter.circle.as_deref())))
    }

    /// The name and circle of a lab, if it is a neighbour.
    pub(crate) fn pair_with(&self, lab: &str) -> Option<(&str, Option<&str>)> {
        self.pairs().find(|(known, ..)| *known == lab).map(|(_, name, circle)| (name, circle))
    }

    /// Whether a lab is a neighbour through an invitation.
    pub fn is_invited(&self, lab: &str) -> bool {
        self.pairs().any(|(known, _, circle)| circle.is_none() && known == lab)
    }

    /// Whether it is or was one.
    pub(crate) fn was_invited(&self, lab: &str) -> bool {
        self.inviters.get(lab).is_some_and(|inviter| inviter.circle.is_none())
            || self.members.values().any(|member| member.circle.is_none() && member.lab.as_deref() == Some(lab))
    }

    /// The roster without the neighbours that circles have introduced.
    pub fn without_circles(mut self) -> Roster {
        self.members.retain(|_, member| member.circle.is_none());
        self.inviters.retain(|_, inviter| inviter.circle.is_none());
        self
    }

    /// Ends the pair that a circle has made with a lab.
    pub fn end_introduced(&mut self, lab: &str) {
        if self.inviters.get(lab).is_some_and(|inviter| inviter.circle.is_some()) {
            self.stop_calling(lab);
        }
        for member in self.members.values_mut() {
            member.revoked |= member.circle.is_some() && member.lab.as_deref() == Some(lab);
        }
    }

    pub(crate) fn stop_calling(&mut self, lab: &str) {
        if let Some(inviter) = self.inviters.get_mut(lab).filter(|inviter| inviter.card.is_some()) {
            inviter.version += 1;
            inviter.card = None;
        }
    }

    /// Ends what this lab has with another one, in both directions.
    pub fn part_from(&mut self, lab: &str) {
        self.stop_calling(lab);
        for member in self.members.values_mut() {
            member.revoked |= member.lab.as_deref() == Some(lab);
        }
    }

    /// Makes room for a `lab` that was invited under this name, and returns the name that it gets. `is_called`: it says
    /// that this lab may call it. The error is a refusal.
    pub(crate) fn welcome(&mut self, name: &str, lab: Option<&str>, is_called: bool) -> Result<String, String> {
        if let Some(lab) = lab {
            self.end_introduced(lab);
            if is_called && let Some(known) = self.called(lab) {
                return Err(already(known));
            }
            self.part_from(lab);
        } else if self.inviters.keys().any(|lab| self.called(lab) == Some(name)) {
            return Err(already(name));
        }
        // A person may have one name as a client and for a desktop.
        let is_taken = self.names().any(|known| known == (name, Role::Neighbour));
        Ok(if is_taken { self.free_name(name) } else { name.to_owned() })
    }

    /// The fingerprint of the lab that a member is, if it is a neighbour.
    pub(crate) fn lab_of<'a>(&'a self, member: &'a Member) -> Option<&'a String> {
        // Release 0.3.0 has added a number if the lab had the name of a member.
        let is_namesake = |name: &str| name == member.name || name == numbered(&member.name, 2);
        if member.is_unknown_lab() && !member.revoked {
            return self.inviters.keys().find(|lab| self.called(lab).is_some_and(is_namesake));
        }
        member.lab.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::card::Card;
    use crate::roster::Inviter;

    /// After both have invited each other with release 0.3.0.
    fn doubled(name: &str, proved: Option<&str>) -> Roster {
        let member =
            Member { name: name.into(), role: Role::Neighbour, lab: proved.map(str::to_owned), ..Member::default() };
        let inviter = Inviter { name: "west-2".into(), version: 0, card: Some(Card::default()), circle: None };
        Roster {
            members: [("id".into(), member)].into(),
            inviters: [("f".into(), inviter)].into(),
            ..Roster::default()
        }
    }

    #[test]
    fn either_name_of_a_lab_means_both_directions() {
        for (first, proved) in [("rui", Some("f")), ("west", None)] {
            for name in [first, "west-2"] {
                assert_eq!(doubled(first, proved).meant_by(name).names().count(), 2, "{first} {name}");
            }
        }
        assert_eq!(doubled("west", Some("another")).meant_by("west").names().count(), 1);
    }

    #[test]
    fn each_lab_has_one_name_of_its_own() {
        let mut roster = doubled("rui", Some("f"));
        assert_eq!(roster.welcome("rui", Some("another"), false).unwrap(), "rui-2");
        assert_eq!(roster.welcome("rui", Some("f"), true), Err(already("west-2")));
        assert_eq!(roster.welcome("rui", Some("f"), false).unwrap(), "rui");
        assert_eq!(roster.names().count(), 0);
    }
}

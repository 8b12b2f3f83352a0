//! Ensures that two labs form only one pair of neighbours, regardless of who invited whom and how often.
//!
//! In a roster, a lab that connects to this one is a member, and a lab that this one connects to is an inviter. The CA
//! fingerprint shows when both are the same lab. A stored member without a fingerprint is matched by name.

use crate::LabResult;
use crate::admission::AdmissionRequest;
use crate::home::LabHome;
use crate::roster::{LabRoster, MemberRole, RosterMember, numbered};

/// Builds a request that proves this lab's identity to a neighbour.
pub fn identity_request(home: &LabHome) -> LabResult<AdmissionRequest> {
    Ok(AdmissionRequest { ca_files: Some((home.read("ca.pem")?, home.read("ca.key")?)), ..AdmissionRequest::default() })
}

/// The error message for an invitation between two labs that are already neighbours.
pub fn already_neighbours_message(name: &str) -> String {
    format!(
        "the two labs are neighbours already, and lend in both directions (neighbour name: {name}). To \
         reconnect them, revoke that neighbour first"
    )
}

impl RosterMember {
    /// Whether this is a neighbour whose fingerprint has not been verified.
    pub fn is_unknown_lab(&self) -> bool {
        self.role == MemberRole::Neighbour && self.lab.is_none()
    }
}

impl LabRoster {
    /// The name of the lab with this fingerprint, if it may connect to this lab.
    pub fn inbound_name(&self, lab: &str) -> Option<&str> {
        let member = self.members.values().find(|member| !member.revoked && member.lab.as_deref() == Some(lab))?;
        Some(&member.name)
    }

    /// The name of the lab with this fingerprint, if this lab connects to it.
    pub fn outbound_name(&self, lab: &str) -> Option<&str> {
        self.inviters.get(lab).filter(|inviter| inviter.profile.is_some()).map(|inviter| inviter.name.as_str())
    }

    /// The fingerprint, name and circle of each verified neighbour, once per connection direction.
    pub(crate) fn pairings(&self) -> impl Iterator<Item = (&str, &str, Option<&str>)> {
        let inbound = self.members.values().filter(|member| !member.revoked);
        let outbound = self.inviters.iter().filter(|(_, inviter)| inviter.profile.is_some());
        inbound
            .filter_map(|member| Some((member.lab.as_deref()?, member.name.as_str(), member.circle.as_deref())))
            .chain(outbound.map(|(lab, inviter)| (lab.as_str(), inviter.name.as_str(), inviter.circle.as_deref())))
    }

    /// The name and circle of a lab, if it is a neighbour.
    pub(crate) fn pairing_with(&self, lab: &str) -> Option<(&str, Option<&str>)> {
        self.pairings().find(|(known, ..)| *known == lab).map(|(_, name, circle)| (name, circle))
    }

    /// Whether a lab is a neighbour through an invitation.
    pub fn is_invited(&self, lab: &str) -> bool {
        self.pairings().any(|(known, _, circle)| circle.is_none() && known == lab)
    }

    /// Whether a lab is or ever was a neighbour by invitation.
    pub(crate) fn was_invited(&self, lab: &str) -> bool {
        self.inviters.get(lab).is_some_and(|inviter| inviter.circle.is_none())
            || self.members.values().any(|member| member.circle.is_none() && member.lab.as_deref() == Some(lab))
    }

    /// Returns the roster without the neighbours that were added through circles.
    pub fn without_circles(mut self) -> LabRoster {
        self.members.retain(|_, member| member.circle.is_none());
        self.inviters.retain(|_, inviter| inviter.circle.is_none());
        self
    }

    /// Ends the pairing with a lab, if a circle created it.
    pub fn end_circle_pairing(&mut self, lab: &str) {
        if self.inviters.get(lab).is_some_and(|inviter| inviter.circle.is_some()) {
            self.stop_outbound(lab);
        }
        for member in self.members.values_mut() {
            member.revoked |= member.circle.is_some() && member.lab.as_deref() == Some(lab);
        }
    }

    pub(crate) fn stop_outbound(&mut self, lab: &str) {
        if let Some(inviter) = self.inviters.get_mut(lab).filter(|inviter| inviter.profile.is_some()) {
            inviter.version += 1;
            inviter.profile = None;
        }
    }

    /// Ends the pairing with another lab, in both directions.
    pub fn unpair(&mut self, lab: &str) {
        self.stop_outbound(lab);
        for member in self.members.values_mut() {
            member.revoked |= member.lab.as_deref() == Some(lab);
        }
    }

    /// Prepares to admit a neighbour that was invited under `name`: ends any earlier pairing with the lab whose
    /// fingerprint is `lab`, and returns a unique name for it. `accepts_connection` means that the other lab already
    /// lets this one connect. Fails with a message for the other lab if the two are already neighbours.
    pub(crate) fn admit_neighbour(
        &mut self,
        name: &str,
        lab: Option<&str>,
        accepts_connection: bool,
    ) -> Result<String, String> {
        if let Some(lab) = lab {
            self.end_circle_pairing(lab);
            if accepts_connection && let Some(known) = self.outbound_name(lab) {
                return Err(already_neighbours_message(known));
            }
            self.unpair(lab);
        }
        // A neighbour may share its name with a client or a machine, so only other neighbours conflict.
        let is_taken = self.names().any(|known| known == (name, MemberRole::Neighbour));
        Ok(if is_taken { self.unused_name(name) } else { name.to_owned() })
    }

    /// The fingerprint of a member's lab, if the member is a neighbour.
    pub(crate) fn lab_of<'a>(&'a self, member: &'a RosterMember) -> Option<&'a String> {
        // Rosters stored by 0.3.0 have no fingerprints, so find the lab among the inviters by name. An inviter's name
        // there has a number appended if a member had the same name.
        let has_same_name = |name: &str| name == member.name || name == numbered(&member.name, 2);
        if member.is_unknown_lab() && !member.revoked {
            return self.inviters.keys().find(|lab| self.outbound_name(lab).is_some_and(has_same_name));
        }
        member.lab.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::profile::MemberProfile;
    use crate::roster::Inviter;

    /// The roster of a lab after it and another lab have invited each other with release 0.3.0.
    fn mutually_invited(name: &str, proved: Option<&str>) -> LabRoster {
        let member = RosterMember {
            name: name.into(),
            role: MemberRole::Neighbour,
            lab: proved.map(str::to_owned),
            ..RosterMember::default()
        };
        let inviter =
            Inviter { name: "west-2".into(), version: 0, profile: Some(MemberProfile::default()), circle: None };
        LabRoster {
            members: [("id".into(), member)].into(),
            inviters: [("f".into(), inviter)].into(),
            ..LabRoster::default()
        }
    }

    #[test]
    fn either_name_of_a_lab_selects_both_connection_directions() {
        for (first, proved) in [("rui", Some("f")), ("west", None)] {
            for name in [first, "west-2"] {
                assert_eq!(
                    mutually_invited(first, proved).affected_by_revoking(name).names().count(),
                    2,
                    "{first} {name}"
                );
            }
        }
        assert_eq!(mutually_invited("west", Some("another")).affected_by_revoking("west").names().count(), 1);
    }

    #[test]
    fn each_lab_has_one_unique_name() {
        let mut roster = mutually_invited("rui", Some("f"));
        assert_eq!(roster.admit_neighbour("rui", Some("another"), false).unwrap(), "rui-2");
        assert_eq!(roster.admit_neighbour("rui", Some("f"), true), Err(already_neighbours_message("west-2")));
        assert_eq!(roster.admit_neighbour("rui", Some("f"), false).unwrap(), "rui");
        assert_eq!(roster.names().count(), 0);
    }
}

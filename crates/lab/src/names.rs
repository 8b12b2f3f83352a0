//! Chooses the names of new members that their invitation does not name. A name owns jobs and their secrets, so nobody
//! gets one that belongs to another person.
//!
//! The roster never forgets a member, so a name stays taken after a revocation. Masters admit members without asking
//! each other, so all but the lab's first put a part of their id into the names of users.

use mutirao_auth::{AnyClaims, MAX_USER_BYTES};
use mutirao_wire::Token;

use crate::LabResult;
use crate::home::LabHome;
use crate::invitation::IssuedInvitations;
use crate::profile::MemberProfile;
use crate::roster::{LabRoster, MemberRole, numbered};

/// What a master knows about names, besides its roster.
pub(crate) struct NamePicker {
    /// The master's own account, and the people who have a personal invitation.
    reserved: Vec<String>,
    /// What this master appends to the names of users.
    tag: String,
}

impl NamePicker {
    pub(crate) fn load(home: &LabHome, roster: &LabRoster, issued: &IssuedInvitations) -> LabResult<NamePicker> {
        let personal = issued.invitations.values().filter(|it| it.is_personal && it.uses > 0);
        let mut reserved = Vec::from_iter(personal.map(|it| it.name.clone()));
        if let Ok(AnyClaims::Own(claims)) = AnyClaims::inspect(&Token::new(home.read("client.token")?)) {
            reserved.extend(claims.subject);
        }
        let id = home.load::<MemberProfile>()?.id();
        let namesakes = roster.members.iter().filter(|(_, it)| it.role == MemberRole::Master && it.name == roster.name);
        let is_first = namesakes.map(|(id, _)| id).eq([&id]);
        Ok(NamePicker { reserved, tag: if is_first { String::new() } else { format!("-m{id:.5}") } })
    }

    /// A valid user name that starts like `wanted`, and that no member has ever had.
    pub(crate) fn for_user(&self, roster: &LabRoster, wanted: &str) -> String {
        let suffixes = [self.tag.clone()].into_iter().chain((2..).map(|number| format!("{}-{number}", self.tag)));
        let names = suffixes.map(|suffix| {
            let stem = String::from_iter(wanted.chars().take(MAX_USER_BYTES - suffix.len()));
            stem.trim_end_matches('_').to_owned() + &suffix
        });
        self.first_free(names, roster, |_| true)
    }

    /// `wanted`, with a numeric suffix if it is taken. A machine may have the name of a revoked one, which it replaces.
    pub(crate) fn for_machine(&self, roster: &LabRoster, wanted: &str) -> String {
        let names = [wanted.to_owned()].into_iter().chain((2..).map(|number| numbered(wanted, number)));
        self.first_free(names, roster, |role| matches!(role, MemberRole::User | MemberRole::Client))
    }

    /// `stays_taken` says whether a revoked member with this role keeps its name.
    fn first_free(
        &self,
        mut names: impl Iterator<Item = String>,
        roster: &LabRoster,
        stays_taken: fn(MemberRole) -> bool,
    ) -> String {
        let is_free = |name: &String| {
            !self.reserved.contains(name)
                && roster.names().all(|(taken, _)| taken != name)
                && roster.members.values().all(|member| member.machine_user.as_ref() != Some(name))
                && !roster.members.values().any(|member| member.name == *name && stays_taken(member.role))
        };
        names.find(is_free).expect("the numbers are unlimited")
    }
}

#[cfg(test)]
mod tests {
    use mutirao_auth::parse_user_name;

    use super::*;
    use crate::roster::RosterMember;

    fn add(roster: &mut LabRoster, name: String, role: MemberRole) -> String {
        let member = RosterMember { name: name.clone(), role, revoked: true, ..RosterMember::default() };
        roster.members.insert(name.clone(), member);
        name
    }

    #[test]
    fn the_name_of_a_former_or_invited_person_goes_to_nobody_else() {
        let picker = NamePicker { reserved: vec!["bia-2".into()], tag: String::new() };
        let mut roster = LabRoster::default();
        add(&mut roster, "pc".into(), MemberRole::Worker);
        for expected in ["bia", "bia-3"] {
            let name = picker.for_user(&roster, "bia");
            assert_eq!(add(&mut roster, name, MemberRole::User), expected);
        }
        assert_eq!([picker.for_machine(&roster, "bia"), picker.for_machine(&roster, "pc")], ["bia-4", "pc"]);
        assert_eq!(picker.for_user(&roster, "pc"), "pc-2");
    }

    #[test]
    fn the_longest_name_stays_valid_and_unique() {
        for tag in ["", "-m12345"] {
            let picker = NamePicker { reserved: Vec::new(), tag: tag.into() };
            let mut roster = LabRoster::default();
            for _ in 0..12 {
                let name = parse_user_name(&picker.for_user(&roster, "a_b_c_d_e_f_g_h_i_j_k_lm")).unwrap();
                add(&mut roster, name, MemberRole::User);
            }
            assert_eq!(roster.members.len(), 12);
        }
    }
}

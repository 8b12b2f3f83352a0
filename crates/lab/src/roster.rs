//! The roster lists a lab's members and the labs that have invited it. Each master has a copy.
//!
//! Rosters can be merged in any order, so joining and revoking do not need a quorum. A member's id is the hash of its
//! public key, and is also the id of every token issued to it.

use std::collections::BTreeMap;

use mutirao_wire::InvalidInput;
use serde::{Deserialize, Serialize};

use crate::home::LabFile;
use crate::profile::{MasterAddresses, MemberProfile};

/// How many characters of a machine's name begin the name of its sandboxed user. A user name has at most 24.
const MACHINE_USER_STEM: usize = 17;

/// The role that an invitation grants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MemberRole {
    Neighbour,
    /// Like a client, but with the token of a sandboxed user.
    User,
    Client,
    Worker,
    #[default]
    Master,
}

impl MemberRole {
    /// All roles. An invitation contains the index of its role, so new ones go at the end.
    pub const ALL: [MemberRole; 5] =
        [MemberRole::Neighbour, MemberRole::Client, MemberRole::Worker, MemberRole::Master, MemberRole::User];

    pub fn as_str(self) -> &'static str {
        ["neighbour", "user", "client", "worker", "master"][self as usize]
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RosterMember {
    pub name: String,
    pub role: MemberRole,
    pub revoked: bool,
    /// The addresses that a master advertises.
    pub addresses: Vec<String>,
    /// The fingerprint of a neighbour's CA, once verified.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lab: Option<String>,
    /// For a clone, the id of the worker whose key it presented instead of an invitation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clone_of: Option<String>,
    /// The local name of the circle through which this neighbour was added.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub circle: Option<String>,
    /// For a worker that joined with a plain invitation, the sandboxed user as whom it submits jobs. Any other worker
    /// is trusted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub machine_user: Option<String>,
}

/// A lab that has invited this one.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Inviter {
    pub name: String,
    /// Incremented on each change. The higher version wins a merge.
    pub version: u64,
    /// The profile for connecting to the inviter. `None` once this lab has ended the pairing.
    #[serde(rename = "card")]
    pub profile: Option<MemberProfile>,
    /// The local name of the circle through which this lab was added.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub circle: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LabRoster {
    /// The lab's name, taken from its first master.
    pub name: String,
    /// The members, by id.
    pub members: BTreeMap<String, RosterMember>,
    /// The labs that invited this one, by CA fingerprint.
    pub inviters: BTreeMap<String, Inviter>,
    /// The number of secret rotations, and a random string that breaks ties between concurrent rotations.
    pub generation: (u64, String),
}

impl LabFile for LabRoster {
    const FILE: &str = "roster.json";
    const FORMAT: u64 = 4;
}

/// Validates a member or lab name.
pub fn parse_name(text: &str) -> Result<String, InvalidInput> {
    let is_plain = text.chars().all(|it| it.is_alphanumeric() || "-_.".contains(it)) && !text.starts_with('-');
    let is_valid = is_plain && (1..=54).contains(&text.len());
    is_valid
        .then(|| text.to_owned())
        .ok_or_else(|| "expected a name of 1 to 54 letters, digits, `-`, `_` and `.`".into())
}

/// Appends a numeric suffix, truncating the name so that [`parse_name`] accepts the result.
pub(crate) fn numbered(name: &str, number: u32) -> String {
    let stem: String = name.char_indices().take_while(|(at, _)| *at < 45).map(|(_, letter)| letter).collect();
    format!("{stem}-{number}")
}

impl LabRoster {
    /// The addresses of all masters that have not been revoked.
    pub fn masters(&self) -> MasterAddresses {
        let masters = self.members.iter().filter(|(_, it)| it.role == MemberRole::Master && !it.revoked);
        masters.map(|(id, master)| (id.clone(), master.addresses.clone())).collect()
    }

    /// The names and roles of all current members and neighbours.
    pub fn names(&self) -> impl Iterator<Item = (&str, MemberRole)> {
        let members = self.members.values().filter(|it| !it.revoked).map(|it| (it.name.as_str(), it.role));
        members.chain(
            self.inviters
                .values()
                .filter(|it| it.profile.is_some())
                .map(|it| (it.name.as_str(), MemberRole::Neighbour)),
        )
    }

    /// Checks that a new member with this role may have this name. A client or user may join again with another machine.
    /// The name owns the jobs, so a user shares it with no other role.
    pub fn check_name(&self, name: &str, role: MemberRole) -> Result<(), InvalidInput> {
        let conflicts = |other: MemberRole| {
            other >= MemberRole::Worker || (other == MemberRole::User) != (role == MemberRole::User)
        };
        if self.members.values().any(|member| member.machine_user.as_deref() == Some(name)) {
            return Err(format!("{name} is the name under which a worker of this lab submits jobs").into());
        }
        match self.names().find(|(known, other)| *known == name && conflicts(*other)) {
            Some((_, other)) => Err(format!("{name} is the name of a {} of this lab", other.as_str()).into()),
            None => Ok(()),
        }
    }

    /// Returns `wanted`, with a numeric suffix if the name is taken. Cloned machines often have the same host name.
    pub fn unused_name(&self, wanted: &str) -> String {
        let mut names = [wanted.to_owned()].into_iter().chain((2..).map(|number| numbered(wanted, number)));
        names.find(|name| self.names().all(|(taken, _)| taken != name)).expect("the numbers are unlimited")
    }

    /// A new name for the sandboxed user of the machine `name`. Its end is random, because a machine chooses its name,
    /// and could otherwise take that of an account or a former member, and with it their jobs.
    pub(crate) fn new_machine_user(&self, name: &str) -> String {
        let letters = name.chars().map(|it| if it.is_ascii_alphanumeric() { it.to_ascii_lowercase() } else { '-' });
        let stem = String::from_iter(letters.take(MACHINE_USER_STEM));
        let is_used =
            |user: &String| self.members.values().any(|it| it.name == *user || it.machine_user.as_ref() == Some(user));
        let mut users = std::iter::repeat_with(|| {
            format!("{stem}-{:.6}", mutirao_auth::nonce()).trim_start_matches('-').to_owned()
        });
        users.find(|user| !is_used(user)).expect("the names are unlimited")
    }

    /// The members and inviters affected by revoking a name: those with that name, the same labs under other names, and
    /// all their clones. Clones are included because a stolen disk could otherwise keep access by having rejoined as a
    /// clone.
    pub fn affected_by_revoking(&self, name: &str) -> LabRoster {
        // If a new member has reused the name, the labs and clones of its previous holders are not affected.
        let is_in_use = self.names().any(|(known, _)| known == name);
        let mut members = self.members.clone();
        members.retain(|_, member| member.name == name && !(is_in_use && member.revoked));
        let named = self
            .inviters
            .iter()
            .filter(|(_, inviter)| inviter.name == name && (inviter.profile.is_some() || !is_in_use));
        let mut labs: Vec<String> = named.map(|(lab, _)| lab.clone()).collect();
        labs.extend(members.values().filter_map(|member| self.lab_of(member).cloned()));
        while let Some((id, clone)) = self.members.iter().find(|(id, member)| {
            !members.contains_key(*id)
                && member.clone_of.as_ref().is_some_and(|original| members.contains_key(original))
        }) {
            members.insert(id.clone(), clone.clone());
        }
        let mut affected = self.clone();
        affected.inviters.retain(|lab, _| labs.contains(lab));
        affected.members.retain(|id, member| {
            member.name == name || members.contains_key(id) || self.lab_of(member).is_some_and(|lab| labs.contains(lab))
        });
        affected
    }

    /// Merges the roster of the master `sender`. A master's addresses are only updated from its own roster.
    pub fn merge(&mut self, other: LabRoster, sender: &str) {
        self.name = other.name;
        for (id, theirs) in other.members {
            let is_sender = id == sender;
            let own = self.members.entry(id).or_insert(theirs.clone());
            own.revoked |= theirs.revoked;
            own.lab = own.lab.take().or(theirs.lab);
            own.clone_of = own.clone_of.take().or(theirs.clone_of);
            own.circle = own.circle.take().or(theirs.circle);
            own.machine_user = own.machine_user.take().or(theirs.machine_user);
            if is_sender {
                own.addresses = theirs.addresses;
            }
        }
        let rank =
            |it: &Inviter| (it.version, it.profile.is_none(), it.profile.as_ref().map(|profile| profile.key.clone()));
        for (fingerprint, theirs) in other.inviters {
            if self.inviters.get(&fingerprint).is_none_or(|own| rank(own) < rank(&theirs)) {
                self.inviters.insert(fingerprint, theirs);
            }
        }
        self.generation = other.generation.max(self.generation.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merging_an_older_roster_keeps_revocations() {
        let mut older = LabRoster::default();
        older.members.insert("a".into(), RosterMember { name: "pc".into(), ..RosterMember::default() });
        older.inviters.insert(
            "f".into(),
            Inviter { name: "pc-2".into(), version: 1, profile: Some(MemberProfile::default()), circle: None },
        );
        assert_eq!(older.unused_name("pc"), "pc-3");
        let mut newer = older.clone();
        newer.members.get_mut("a").unwrap().revoked = true;
        newer.inviters.insert("f".into(), Inviter { name: "pc-2".into(), version: 2, profile: None, circle: None });
        for (mut own, other) in [(older.clone(), newer.clone()), (newer.clone(), older)] {
            own.merge(other, "a");
            assert_eq!(own, newer);
        }
        assert_eq!(newer.unused_name("pc"), "pc");
    }
}

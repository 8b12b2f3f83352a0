//! Who has joined a lab, and which other labs it has joined. Each master has a copy.
//!
//! Copies can be merged in any order, so joining and revoking need no majority. The id of a member is the hash of its
//! public key. It is also the id of all tokens that the member gets.

use mutirao_sorted::SortedMap;
use serde::{Deserialize, Serialize};

use crate::card::{Addresses, Card};
use crate::home::Stored;

/// What somebody is invited as.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    Neighbour,
    Client,
    Worker,
    #[default]
    Master,
}

impl Role {
    pub const ALL: [Role; 4] = [Role::Neighbour, Role::Client, Role::Worker, Role::Master];

    pub fn as_str(self) -> &'static str {
        ["neighbour", "client", "worker", "master"][self as usize]
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Member {
    pub name: String,
    pub role: Role,
    pub revoked: bool,
    /// Where a master says that it can be reached.
    pub addresses: Vec<String>,
    /// The fingerprint of a neighbour's authority, once it has proved that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lab: Option<String>,
    /// The id of the worker whose key this one has shown instead of an invitation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clone_of: Option<String>,
    /// The local name of the circle that has introduced this neighbour.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub circle: Option<String>,
}

/// A lab that has invited this one.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Inviter {
    pub name: String,
    /// Grows with each change. The higher one wins a merge.
    pub version: u64,
    /// `None` once this lab has ended the arrangement.
    pub card: Option<Card>,
    /// The local name of the circle that has introduced this lab.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub circle: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Roster {
    /// The name of the lab, which is that of its first master.
    pub name: String,
    /// By id.
    pub members: SortedMap<String, Member>,
    /// By the fingerprint of their authority.
    pub inviters: SortedMap<String, Inviter>,
    /// How often the secret was replaced, and a random text that decides between concurrent replacements.
    pub generation: (u64, String),
}

impl Stored for Roster {
    const FILE: &str = "roster.json";
    const NEWEST_FORMAT: u64 = 2;

    /// An earlier release would give the members of a circle the rights of invited neighbours.
    fn format(&self) -> u64 {
        if self.pairs().any(|(_, _, circle)| circle.is_some()) { 2 } else { 1 }
    }
}

/// Checks the name of a member or a lab.
pub fn parse_name(text: &str) -> Result<String, &'static str> {
    let is_plain = text.chars().all(|it| it.is_alphanumeric() || "-_.".contains(it)) && !text.starts_with('-');
    let is_valid = is_plain && (1..=54).contains(&text.len());
    is_valid.then(|| text.to_owned()).ok_or("expected a name of 1 to 54 letters, digits, `-`, `_` and `.`")
}

/// A name with a number, which is short enough for [`parse_name`].
pub(crate) fn numbered(name: &str, number: u32) -> String {
    let stem: String = name.char_indices().take_while(|(at, _)| *at < 45).map(|(_, letter)| letter).collect();
    format!("{stem}-{number}")
}

impl Roster {
    /// The masters that are not revoked.
    pub fn masters(&self) -> Addresses {
        let masters = self.members.iter().filter(|(_, it)| it.role == Role::Master && !it.revoked);
        masters.map(|(id, master)| (id.clone(), master.addresses.clone())).collect()
    }

    /// The names and roles of all that belong to the lab or are its neighbours.
    pub fn names(&self) -> impl Iterator<Item = (&str, Role)> {
        let members = self.members.values().filter(|it| !it.revoked).map(|it| (it.name.as_str(), it.role));
        members
            .chain(self.inviters.values().filter(|it| it.card.is_some()).map(|it| (it.name.as_str(), Role::Neighbour)))
    }

    /// `wanted`, with a number if somebody has that name. Cloned machines often have the same host name.
    pub fn free_name(&self, wanted: &str) -> String {
        let mut names = [wanted.to_owned()].into_iter().chain((2..).map(|number| numbered(wanted, number)));
        names.find(|name| self.names().all(|(taken, _)| taken != name)).expect("the numbers are unlimited")
    }

    /// The members and inviters that end when a name is revoked: those with this name, the same labs under other names,
    /// and all clones, because a stolen disk could otherwise outlast its revocation.
    pub fn meant_by(&self, name: &str) -> Roster {
        // If a new member has reused the name, the labs and clones of its earlier holders are not meant.
        let is_in_use = self.names().any(|(known, _)| known == name);
        let mut members = self.members.clone();
        members.retain(|_, member| member.name == name && !(is_in_use && member.revoked));
        let named =
            self.inviters.iter().filter(|(_, inviter)| inviter.name == name && (inviter.card.is_some() || !is_in_use));
        let mut labs: Vec<String> = named.map(|(lab, _)| lab.clone()).collect();
        labs.extend(members.values().filter_map(|member| self.lab_of(member).cloned()));
        while let Some((id, clone)) = self.members.iter().find(|(id, member)| {
            !members.contains_key(*id)
                && member.clone_of.as_ref().is_some_and(|original| members.contains_key(original))
        }) {
            members.insert(id.clone(), clone.clone());
        }
        let mut meant = self.clone();
        meant.inviters.retain(|lab, _| labs.contains(lab));
        meant.members.retain(|id, member| {
            member.name == name || members.contains_key(id) || self.lab_of(member).is_some_and(|lab| labs.contains(lab))
        });
        meant
    }

    /// Adds what the master `sender` knows. Only a master itself changes its addresses.
    pub fn merge(&mut self, other: Roster, sender: &str) {
        self.name = other.name;
        for (id, theirs) in other.members {
            let is_sender = id == sender;
            let own = self.members.entry(id).or_insert(theirs.clone());
            own.revoked |= theirs.revoked;
            own.lab = own.lab.take().or(theirs.lab);
            own.clone_of = own.clone_of.take().or(theirs.clone_of);
            own.circle = own.circle.take().or(theirs.circle);
            if is_sender {
                own.addresses = theirs.addresses;
            }
        }
        let rank = |it: &Inviter| (it.version, it.card.is_none(), it.card.as_ref().map(|card| card.key.clone()));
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
    fn an_older_copy_undoes_no_revocation() {
        let mut older = Roster::default();
        older.members.insert("a".into(), Member { name: "pc".into(), ..Member::default() });
        older
            .inviters
            .insert("f".into(), Inviter { name: "pc-2".into(), version: 1, card: Some(Card::default()), circle: None });
        assert_eq!(older.free_name("pc"), "pc-3");
        let mut newer = older.clone();
        newer.members.get_mut("a").unwrap().revoked = true;
        newer.inviters.insert("f".into(), Inviter { name: "pc-2".into(), version: 2, card: None, circle: None });
        for (mut own, other) in [(older.clone(), newer.clone()), (newer.clone(), older)] {
            own.merge(other, "a");
            assert_eq!(own, newer);
        }
        assert_eq!(newer.free_name("pc"), "pc");
    }
}

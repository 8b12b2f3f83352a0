//! `circles.json`: what a master keeps of circles. Circles that have ended stay, so that no name gets a new meaning.

use mutirao_sorted::SortedMap;
use serde::{Deserialize, Serialize};

use super::list::{Signed, unused_name};
use crate::home::Stored;

/// Local names, by the id of a circle or the fingerprint of a lab. Each occurs once.
pub(super) type Names = SortedMap<String, String>;

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Circles {
    /// By id.
    pub(super) known: SortedMap<String, Circle>,
    pub(super) names: Names,
    /// By lab.
    pub(super) verdicts: SortedMap<String, Verdict>,
    /// By lab. Unlike the rest, each master has its own.
    pub(super) notes: SortedMap<String, Note>,
}

impl Stored for Circles {
    const FILE: &str = "circles.json";
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Circle {
    pub signed: Signed,
    /// The `joined` of the membership that this lab has asked for. So a founder cannot bring it back unasked.
    pub consent: u64,
    /// The `joined` of memberships that their labs have given up, which the founder may not know yet.
    pub left: SortedMap<String, u64>,
    pub names: Names,
}

/// What the owner of this lab has last decided about another one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Verdict {
    pub time: u64,
    pub is_refused: bool,
}

/// What this master has found out about another member.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Note {
    /// Its addresses, if they differ from those in the list.
    pub addresses: Vec<String>,
    /// An address that a user has typed, such as a forwarded port.
    pub typed: Option<String>,
    /// How often it has replaced its secret.
    pub generation: u64,
    /// Since when this master does not reach it.
    pub missed_since: Option<u64>,
    /// It does not reach this lab either.
    pub has_no_port: bool,
    /// The labs of which it says that, by circle.
    pub without_port: SortedMap<String, Vec<String>>,
    pub refuses: bool,
}

impl Circle {
    /// Whether a lab is a member, as far as this one knows.
    pub(super) fn has(&self, lab: &str) -> bool {
        self.signed.list.member(lab).is_some_and(|entry| self.left.get(lab) < Some(&entry.joined))
    }

    pub(super) fn note_left(&mut self, lab: &str, joined: u64) {
        let known = self.left.entry(lab.to_owned()).or_default();
        *known = joined.max(*known);
    }
}

impl Circles {
    /// `NAME@CIRCLE`.
    pub(super) fn name_of(&self, id: &str, lab: &str) -> Option<String> {
        Some(format!("{}@{}", self.known.get(id)?.names.get(lab)?, self.names.get(id)?))
    }

    pub(super) fn note(&mut self, lab: &str) -> &mut Note {
        self.notes.entry(lab.to_owned()).or_default()
    }

    /// Keeps a list that was checked, and names what is new in it.
    pub(super) fn put(&mut self, signed: Signed) -> &mut Circle {
        let id = signed.list.id();
        give_name(&mut self.names, &id, &signed.list.name);
        let new = || Circle { signed: signed.clone(), consent: 0, left: SortedMap::new(), names: Names::new() };
        let circle = self.known.entry(id).or_insert_with(new);
        for (lab, entry) in &signed.list.labs {
            give_name(&mut circle.names, lab, &entry.name);
        }
        circle.signed = signed;
        circle
    }

    pub(super) fn decide(&mut self, lab: &str, is_refused: bool, now: u64) {
        let time = self.verdicts.get(lab).map_or(now, |earlier| now.max(earlier.time + 1));
        self.verdicts.insert(lab.to_owned(), Verdict { time, is_refused });
    }
}

fn give_name(names: &mut Names, key: &str, wanted: &str) {
    if !names.contains_key(key) {
        let name = unused_name(wanted, &|name| names.values().any(|taken| taken == name));
        names.insert(key.to_owned(), name);
    }
}

/// Adds the names of another master, with the same result at both. If they have given one name to two, neither keeps
/// it, because what was granted to that name was meant for only one of them.
pub(super) fn merge_names(names: &mut Names, theirs: &Names) {
    for (key, name) in theirs {
        if names.get(key) < Some(name) {
            names.insert(key.clone(), name.clone());
        }
    }
    let merged = names.clone();
    for (key, name) in &merged {
        if merged.values().filter(|other| *other == name).count() > 1 {
            let numbered = unused_name(name, &|name| merged.values().chain(names.values()).any(|taken| taken == name));
            names.insert(key.clone(), numbered);
        }
    }
}

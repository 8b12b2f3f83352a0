//! `circles.json`: a master's persistent circle state. Ended circles are kept so that their names are never reused.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::member_list::{SignedList, unused_name};
use crate::home::LabFile;

/// Unique local names, keyed by circle id or lab fingerprint.
pub(super) type LocalNames = BTreeMap<String, String>;

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Circles {
    /// All known circles, by id.
    pub(super) known: BTreeMap<String, Circle>,
    pub(super) names: LocalNames,
    /// Whether this lab's owner has refused or re-allowed each other lab, by fingerprint.
    #[serde(rename = "verdicts")]
    pub(super) decisions: BTreeMap<String, RefusalDecision>,
    /// The reachability of other labs, by fingerprint. Unlike the other fields, this is specific to each master.
    #[serde(rename = "notes")]
    pub(super) reachability: BTreeMap<String, MemberReachability>,
}

impl LabFile for Circles {
    const FILE: &str = "circles.json";
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Circle {
    pub signed: SignedList,
    /// The `joined` time in this lab's list entry when it last asked to join. An entry with another time is not
    /// accepted, so that a founder cannot re-add the lab without its consent.
    pub consent: u64,
    /// For each lab that has left, the join time of the membership it gave up. The founder may not know of these yet.
    pub left: BTreeMap<String, u64>,
    pub names: LocalNames,
}

/// The owner's latest decision on whether to refuse another lab.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct RefusalDecision {
    pub time: u64,
    pub is_refused: bool,
}

/// This master's observations about another circle member.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct MemberReachability {
    /// The member's addresses, if they differ from those in the member list.
    pub addresses: Vec<String>,
    /// An address entered by a user, such as a forwarded port.
    #[serde(rename = "typed")]
    pub manual_address: Option<String>,
    /// How many times the member has replaced its secret.
    pub generation: u64,
    /// Since when this master has been unable to reach the member.
    #[serde(rename = "missed_since")]
    pub unreachable_since: Option<u64>,
    /// Whether the member cannot reach this lab either.
    #[serde(rename = "has_no_port")]
    pub is_mutually_unreachable: bool,
    /// The labs that the member reports as mutually unreachable, by circle.
    #[serde(rename = "without_port")]
    pub mutually_unreachable: BTreeMap<String, Vec<String>>,
    pub refuses: bool,
}

impl Circle {
    /// Whether `lab` is a member, as far as this master knows.
    pub(super) fn has_member(&self, lab: &str) -> bool {
        self.signed.list.member(lab).is_some_and(|entry| self.left.get(lab) < Some(&entry.joined))
    }

    pub(super) fn record_left(&mut self, lab: &str, joined: u64) {
        let known = self.left.entry(lab.to_owned()).or_default();
        *known = joined.max(*known);
    }
}

impl Circles {
    /// The local name of a member, as `NAME@CIRCLE`.
    pub(super) fn name_of(&self, id: &str, lab: &str) -> Option<String> {
        Some(format!("{}@{}", self.known.get(id)?.names.get(lab)?, self.names.get(id)?))
    }

    pub(super) fn reachability_mut(&mut self, lab: &str) -> &mut MemberReachability {
        self.reachability.entry(lab.to_owned()).or_default()
    }

    /// Stores a validated member list, and assigns local names to the circle and to new members.
    pub(super) fn put(&mut self, signed: SignedList) -> &mut Circle {
        let id = signed.list.id();
        assign_name(&mut self.names, &id, &signed.list.name);
        let new = || Circle { signed: signed.clone(), consent: 0, left: BTreeMap::new(), names: LocalNames::new() };
        let circle = self.known.entry(id).or_insert_with(new);
        for (lab, entry) in &signed.list.labs {
            assign_name(&mut circle.names, lab, &entry.name);
        }
        circle.signed = signed;
        circle
    }

    pub(super) fn set_refused(&mut self, lab: &str, is_refused: bool, now: u64) {
        let time = self.decisions.get(lab).map_or(now, |earlier| now.max(earlier.time + 1));
        self.decisions.insert(lab.to_owned(), RefusalDecision { time, is_refused });
    }
}

fn assign_name(names: &mut LocalNames, key: &str, wanted: &str) {
    if !names.contains_key(key) {
        let name = unused_name(wanted, &|name| names.values().any(|taken| taken == name));
        names.insert(key.to_owned(), name);
    }
}

/// Merges another master's names, with the same result on both masters. If they assigned the same name to two different
/// keys, neither keeps it, because rights granted to that name were meant for only one of them.
pub(super) fn merge_names(names: &mut LocalNames, theirs: &LocalNames) {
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

//! The greeting that two circle members exchange in a request and its answer, and the resulting state changes. This
//! module does no I/O.
//!
//! A *greeting* pairs two labs as neighbours, and compares their member lists. The lab whose greeting arrives first
//! opens the connections from then on. If both greetings arrive, the one with the lower fingerprint stops connecting.

use std::collections::BTreeMap;

use mutirao_auth::fingerprint;
use serde::{Deserialize, Serialize};

use super::lab_state::LabState;
use super::member_list::{MAX_LABS, MembershipStatus, SignedList, are_valid_addresses, is_fingerprint};
use super::stored::MemberReachability;
use crate::LabResult;
use crate::profile::MemberProfile;
use crate::roster::{Inviter, MemberRole, RosterMember};

/// How many times one lab can be admitted as an inbound neighbour. Each ended admission takes an entry in the list of
/// revoked tokens, whose size is limited.
const MAX_ADMISSIONS: u32 = 32;

/// The state of the sender's pairing with the receiver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum PeeringState {
    /// The sender does not connect to the receiver yet, but is willing to.
    Open,
    #[serde(rename = "calls")]
    Outbound,
    Refuses,
    /// This circle should not pair the two labs: they are already neighbours by invitation, or one of them is not a
    /// member.
    #[default]
    #[serde(rename = "apart")]
    NotApplicable,
}

/// The `circle` field of an admission request or answer.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CircleGreeting {
    pub(super) id: String,
    /// The digest of the sender's member list.
    pub(super) digest: String,
    pub(super) list: Option<SignedList>,
    #[serde(rename = "stance")]
    pub(super) peering: PeeringState,
    /// If the sender has left the circle, the join time of the membership that it gave up.
    pub(super) left: Option<u64>,
    pub(super) addresses: Vec<String>,
    /// How many times the sender has rotated its secret.
    pub(super) generation: u64,
    /// The members that the sender cannot reach.
    #[serde(rename = "misses")]
    pub(super) unreachable: Vec<String>,
    /// The unreachable members that cannot reach the sender either.
    #[serde(rename = "without_port")]
    pub(super) mutually_unreachable: Vec<String>,
    /// In an answer: the sender's last contact with each member that the requester cannot reach.
    #[serde(rename = "sightings")]
    pub(super) last_contacts: BTreeMap<String, LastContact>,
}

/// Describes the last request received from a third member.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct LastContact {
    /// The time since the request, in milliseconds.
    pub age: u64,
    pub addresses: Vec<String>,
    #[serde(rename = "misses_you")]
    pub cannot_reach_you: bool,
}

impl CircleGreeting {
    /// Whether the greeting is safe to store. Its member list is validated separately, when it is applied.
    pub(crate) fn is_valid(&self) -> bool {
        let are_labs = |labs: &[String]| labs.len() <= MAX_LABS && labs.iter().all(|lab| is_fingerprint(lab));
        are_valid_addresses(&self.addresses)
            && are_labs(&self.unreachable)
            && are_labs(&self.mutually_unreachable)
            && self.last_contacts.values().all(|contact| are_valid_addresses(&contact.addresses))
    }
}

impl LabState {
    pub(super) fn peering(&self, id: &str, lab: &str) -> PeeringState {
        if self.refused_at(lab).is_some() {
            PeeringState::Refuses
        } else if !self.shares_circle(id, lab) || self.roster.is_invited(lab) {
            PeeringState::NotApplicable
        } else if self.roster.outbound_name(lab).is_some() {
            PeeringState::Outbound
        } else {
            PeeringState::Open
        }
    }

    /// Builds the greeting for another lab in a circle, without the member list.
    pub(super) fn greeting(&self, id: &str, lab: &str) -> CircleGreeting {
        let circle = self.circles.known.get(id);
        let members = |filter: fn(&MemberReachability) -> bool| {
            let entries = self
                .circles
                .reachability
                .iter()
                .filter(|(lab, reachability)| filter(reachability) && self.shares_circle(id, lab));
            entries.map(|(lab, _)| lab.clone()).take(MAX_LABS).collect()
        };
        CircleGreeting {
            id: id.to_owned(),
            digest: circle.map(|circle| circle.signed.digest.clone()).unwrap_or_default(),
            peering: self.peering(id, lab),
            left: circle.and_then(|circle| circle.left.get(&self.fingerprint).copied()),
            addresses: self.addresses(),
            generation: self.roster.generation.0,
            unreachable: members(|reachability| reachability.unreachable_since.is_some()),
            mutually_unreachable: members(|reachability| reachability.is_mutually_unreachable),
            ..CircleGreeting::default()
        }
    }

    /// Applies a greeting from a lab that has proved its fingerprint. Returns whether that lab is or was on the member
    /// list.
    pub(super) fn on_greeting(&mut self, lab: &str, greeting: &CircleGreeting, now: u64) -> LabResult<bool> {
        let id = &greeting.id;
        if let Some(list) = &greeting.list {
            self.apply_list(id, list)?;
        }
        let Some(circle) = self.circles.known.get_mut(id) else { return Ok(false) };
        let Some(entry) = circle.signed.list.labs.get(lab).cloned() else { return Ok(false) };
        if greeting.left == Some(entry.joined) {
            circle.record_left(lab, entry.joined);
        }
        if self.shares_circle(id, lab) {
            let has_moved = entry.addresses != greeting.addresses;
            let reachability = self.circles.reachability_mut(lab);
            reachability.addresses = if has_moved { greeting.addresses.clone() } else { Vec::new() };
            reachability.generation = greeting.generation;
            reachability.is_mutually_unreachable = false;
            reachability.mutually_unreachable.insert(id.clone(), greeting.mutually_unreachable.clone());
            reachability.mutually_unreachable.retain(|_, labs| !labs.is_empty());
            reachability.refuses = greeting.peering == PeeringState::Refuses;
            if reachability.refuses {
                self.roster.end_circle_pairing(lab);
            }
            if has_moved && let Some(mut list) = self.own_list(id) {
                list.set(lab, MembershipStatus::Active, &greeting.addresses, now);
                if !list.is_overfull() {
                    self.publish(list)?;
                }
            }
        }
        self.reconcile(now)?;
        Ok(true)
    }

    /// Applies an answer's reports about members that this master cannot reach: their addresses, and whether they
    /// cannot reach this master either. `started` is when this master began listening.
    pub(super) fn apply_last_contacts(&mut self, answer: &CircleGreeting, started: u64, now: u64) {
        for (lab, contact) in &answer.last_contacts {
            if self.shares_circle(&answer.id, lab)
                && let Some(reachability) = self.circles.reachability.get_mut(lab)
                && let Some(since) = reachability.unreachable_since
            {
                reachability.addresses.clone_from(&contact.addresses);
                // Ignore reports from before this master started or lost contact with the member. The two labs may
                // simply have been online at different times.
                reachability.is_mutually_unreachable |=
                    contact.cannot_reach_you && now.saturating_sub(contact.age) > since.max(started);
            }
        }
    }

    /// The roster name of a neighbour, and the name of its circle. Two labs have one pairing however many circles they
    /// share.
    fn neighbour_name(&self, id: &str, lab: &str) -> Option<(String, Option<String>)> {
        match self.roster.pairing_with(lab) {
            Some((name, circle)) => Some((name.to_owned(), Some(circle?.to_owned()))),
            None => Some((self.circles.name_of(id, lab)?, Some(self.circles.names.get(id)?.clone()))),
        }
    }

    /// Decides whether the requester should connect to this lab, and if so returns its member id. `is_cut_off` means
    /// that this lab used to connect to the requester but can no longer reach it. `revoked` holds the ids of revoked
    /// tokens.
    pub(super) fn accept_inbound(
        &mut self,
        lab: &str,
        request: &CircleGreeting,
        is_cut_off: bool,
        revoked: &[String],
    ) -> Option<String> {
        match (self.peering(&request.id, lab), request.peering) {
            (PeeringState::Open, PeeringState::Open | PeeringState::Outbound) => {}
            (PeeringState::Outbound, PeeringState::Open | PeeringState::Outbound) if is_cut_off => {}
            (PeeringState::Outbound, PeeringState::Outbound) if self.fingerprint.as_str() < lab => {}
            _ => return None,
        }
        let (name, circle) = self.neighbour_name(&request.id, lab)?;
        // All masters of this lab compute the same id. Unlike other member ids it is not the hash of a key, so nobody
        // can authenticate as this member.
        let mut ids = (0..MAX_ADMISSIONS).map(|count| fingerprint(format!("{lab} {count}").as_bytes()));
        let id =
            ids.find(|id| !revoked.contains(id) && self.roster.members.get(id).is_none_or(|known| !known.revoked))?;
        let member = RosterMember {
            name,
            role: MemberRole::Neighbour,
            lab: Some(lab.to_owned()),
            circle,
            ..RosterMember::default()
        };
        self.roster.members.entry(id.clone()).or_insert(member);
        self.roster.stop_outbound(lab);
        Some(id)
    }

    /// Decides, after an answer, whether this lab connects to the answering lab. `had_inbound` means that the other lab
    /// was allowed to connect here before the request.
    pub(super) fn decide_outbound(
        &mut self,
        lab: &str,
        answer: &CircleGreeting,
        has_token: bool,
        had_inbound: bool,
    ) -> bool {
        let yields = self.fingerprint.as_str() < lab && self.roster.inbound_name(lab).is_some();
        match self.peering(&answer.id, lab) {
            PeeringState::Outbound if answer.peering == PeeringState::Outbound && yields => {
                self.roster.stop_outbound(lab)
            }
            // Both labs greeted each other at the same time. This lab has the lower fingerprint, so it lets the other
            // one connect.
            PeeringState::Open if yields && !had_inbound => {}
            PeeringState::Open if has_token => {
                let Some((name, circle)) = self.neighbour_name(&answer.id, lab) else { return false };
                let version = self.roster.inviters.get(lab).map_or(0, |earlier| earlier.version + 1);
                let profile = Some(MemberProfile { fingerprint: lab.to_owned(), ..MemberProfile::default() });
                self.roster.inviters.insert(lab.to_owned(), Inviter { name, version, profile, circle });
            }
            _ => {}
        }
        self.peering(&answer.id, lab) == PeeringState::Outbound
    }
}

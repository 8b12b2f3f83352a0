//! The member list of a circle, which only the founder's CA can sign.
//!
//! Each change makes a lab's entry compare greater than before, and departed labs keep their entries. A list that drops
//! or reverts anything is therefore detected regardless of its version, and the founder can merge lists from two
//! masters or from a backup.

use std::collections::BTreeMap;

use mutirao_auth::fingerprint;
use mutirao_wire::{Address, InvalidInput};
use serde::{Deserialize, Serialize};

use crate::LabResult;
use crate::proof::LabProof;
use crate::roster::parse_name;

/// The maximum number of members, including the founder.
pub(super) const MAX_LABS: usize = 100;

/// The maximum number of addresses across all masters of one lab.
pub(super) const MAX_LAB_ADDRESSES: usize = 12;

/// The maximum JSON size of a signed list, which must fit into a request.
const MAX_BYTES: usize = 48 << 10;

/// The size beyond which a list accepts no more members or addresses. The remaining space is reserved for the signature
/// and for removals.
const SOFT_MAX_BYTES: usize = 38 << 10;

/// A prefix for the signed text, so that the signature cannot be reused for another purpose.
const SIGNATURE_CONTEXT: &[u8] = b"mutirao circle\n";

/// Validates a circle name, which may have a leading `@`. The length limit is low because the name becomes part of
/// member names.
pub fn parse_circle_name(text: &str) -> Result<String, InvalidInput> {
    let name = parse_name(text.strip_prefix('@').unwrap_or(text)).ok().filter(|name| name.len() <= 24);
    name.ok_or_else(|| "expected a name of 1 to 24 letters, digits, `-`, `_` and `.`".into())
}

pub(super) fn are_valid_addresses(addresses: &[String]) -> bool {
    addresses.len() <= MAX_LAB_ADDRESSES && addresses.iter().all(|address| address.parse::<Address>().is_ok())
}

/// Validates a fingerprint, which matters because fingerprints are used as directory names.
pub(super) fn is_fingerprint(text: &str) -> bool {
    text.len() == 32 && text.bytes().all(|digit| digit.is_ascii_hexdigit())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum MembershipStatus {
    #[serde(rename = "in")]
    Active,
    Left,
    Removed,
}

/// A lab's entry in the member list. When two entries conflict, the greater one wins, so the field order matters.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct CircleListEntry {
    /// When the lab last joined. This distinguishes its successive memberships.
    pub joined: u64,
    pub status: MembershipStatus,
    pub changed: u64,
    pub name: String,
    pub addresses: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct CircleList {
    pub founder: String,
    pub name: String,
    pub version: u64,
    pub labs: BTreeMap<String, CircleListEntry>,
}

impl CircleList {
    /// The circle's id. It is derived from the founder's fingerprint, so no other founder can create a list with the
    /// same id.
    pub(super) fn id(&self) -> String {
        fingerprint(format!("{}/{}", self.founder, self.name).as_bytes())
    }

    /// Returns a lab's entry if the lab is an active member.
    pub(super) fn member(&self, lab: &str) -> Option<&CircleListEntry> {
        self.labs.get(lab).filter(|entry| entry.status == MembershipStatus::Active)
    }

    /// Adds a member. A lab that rejoins keeps its previous name.
    pub(super) fn add(&mut self, lab: &str, wanted: &str, addresses: Vec<String>, now: u64) {
        let (name, joined) = match self.labs.get(lab) {
            Some(earlier) => (earlier.name.clone(), now.max(earlier.changed.saturating_add(1))),
            None => (unused_name(wanted, &|name| self.labs.values().any(|entry| entry.name == name)), now),
        };
        self.labs.insert(
            lab.to_owned(),
            CircleListEntry { joined, status: MembershipStatus::Active, changed: joined, name, addresses },
        );
    }

    /// Updates the status and addresses of an active member.
    pub(super) fn set(&mut self, lab: &str, status: MembershipStatus, addresses: &[String], now: u64) {
        if let Some(entry) = self.labs.get_mut(lab)
            && entry.status == MembershipStatus::Active
            && (status != MembershipStatus::Active || entry.addresses != addresses)
        {
            entry.status = status;
            entry.addresses = addresses.to_vec();
            entry.changed = now.max(entry.changed.saturating_add(1));
        }
    }

    pub(super) fn merge(&mut self, other: &CircleList) {
        self.version = self.version.max(other.version);
        for (lab, entry) in &other.labs {
            if self.labs.get(lab) < Some(entry) {
                self.labs.insert(lab.clone(), entry.clone());
            }
        }
    }

    pub(super) fn is_overfull(&self) -> bool {
        self.labs.values().filter(|entry| entry.status == MembershipStatus::Active).count() > MAX_LABS
            || json_size(self) > SOFT_MAX_BYTES
    }
}

fn json_size(value: &impl Serialize) -> usize {
    serde_json::to_string(value).map_or(usize::MAX, |text| text.len())
}

/// Returns `wanted`, with a numeric suffix if it is taken, and shortened so that `NAME@CIRCLE` fits into a token.
pub(super) fn unused_name(wanted: &str, is_taken: &dyn Fn(&str) -> bool) -> String {
    let letters = wanted.char_indices().take_while(|(at, letter)| at + letter.len_utf8() <= 30);
    let stem: String = letters.map(|(_, letter)| letter).collect();
    let mut names = [stem.clone()].into_iter().chain((2..).map(|number| format!("{stem}-{number}")));
    names.find(|name| !is_taken(name)).expect("the numbers are unlimited")
}

/// A signed member list in its wire form. It keeps the exact text that was signed, so that members also forward JSON
/// keys that they do not know.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct SignedText {
    text: String,
    proof: LabProof,
}

/// A member list with its signature. Deserialising does not verify the signature.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "SignedText", into = "SignedText")]
pub(super) struct SignedList {
    pub list: CircleList,
    /// Distinguishes two lists even if they have the same version.
    pub digest: String,
    envelope: SignedText,
}

impl TryFrom<SignedText> for SignedList {
    type Error = serde_json::Error;

    fn try_from(envelope: SignedText) -> Result<SignedList, serde_json::Error> {
        Ok(SignedList {
            list: serde_json::from_str(&envelope.text)?,
            digest: fingerprint(envelope.text.as_bytes()),
            envelope,
        })
    }
}

impl From<SignedList> for SignedText {
    fn from(signed: SignedList) -> SignedText {
        signed.envelope
    }
}

impl SignedList {
    /// Increments the list's version and signs it, given the contents of `ca.pem` and `ca.key`.
    pub(super) fn new(mut list: CircleList, (authority, key): &(String, String)) -> LabResult<SignedList> {
        list.version = list.version.saturating_add(1);
        let text = serde_json::to_string(&list)?;
        let proof = LabProof::sign(authority, key, SIGNATURE_CONTEXT, text.as_bytes())
            .ok_or("ca.key is damaged; restore it from a backup")?;
        Ok(SignedText { text, proof }.try_into()?)
    }

    /// Whether the list was signed by the founder of the circle `id`, and is safe to store and display.
    pub(super) fn is_valid_for(&self, id: &str) -> bool {
        let SignedList { list, envelope, .. } = self;
        let is_valid = |(lab, entry): (&String, &CircleListEntry)| {
            is_fingerprint(lab) && parse_name(&entry.name).is_ok() && are_valid_addresses(&entry.addresses)
        };
        list.id() == id
            && json_size(envelope) <= MAX_BYTES
            && parse_circle_name(&list.name).as_ref() == Ok(&list.name)
            && list.labs.iter().all(is_valid)
            && envelope.proof.signer(SIGNATURE_CONTEXT, envelope.text.as_bytes()).as_ref() == Some(&list.founder)
    }

    /// Whether this list is newer than `other` and reverts none of its entries.
    pub(super) fn supersedes(&self, other: &SignedList) -> bool {
        (self.list.version, &self.digest) > (other.list.version, &other.digest)
            && other.list.labs.iter().all(|(lab, entry)| self.list.labs.get(lab) >= Some(entry))
    }
}

//! The list of a circle, which only the authority of its founder can sign.
//!
//! Entries only grow in their order, and those of departed labs stay. So a list that forgets or undoes anything is
//! recognised, whatever its version, and the founder can unite the lists of two masters or of a backup.

use mutirao_auth::fingerprint;
use mutirao_sorted::SortedMap;
use mutirao_wire::Address;
use serde::{Deserialize, Serialize};

use crate::Outcome;
use crate::proof::LabProof;
use crate::roster::parse_name;

/// The most members, with the founder.
pub(super) const MAX_LABS: usize = 100;

/// The most addresses of all masters of one lab.
pub(super) const MAX_LAB_ADDRESSES: usize = 12;

/// Of a signed list in JSON. It must fit into a request.
const MAX_BYTES: usize = 48 << 10;

/// Of a list that takes a further member or address. The rest is for the signature, and for removals.
const FULL_BYTES: usize = 38 << 10;

/// Precedes the signed text, so that the signature is of no use elsewhere.
const PURPOSE: &[u8] = b"mutirao circle\n";

/// Checks the name of a circle, which may be typed with its `@`. It is short, because it is part of other names.
pub fn parse_circle_name(text: &str) -> Result<String, &'static str> {
    let name = parse_name(text.strip_prefix('@').unwrap_or(text)).ok().filter(|name| name.len() <= 24);
    name.ok_or("expected a name of 1 to 24 letters, digits, `-`, `_` and `.`")
}

pub(super) fn are_sound(addresses: &[String]) -> bool {
    addresses.len() <= MAX_LAB_ADDRESSES && addresses.iter().all(|address| address.parse::<Address>().is_ok())
}

/// Fingerprints become the names of directories.
pub(super) fn is_fingerprint(text: &str) -> bool {
    text.len() == 32 && text.bytes().all(|digit| digit.is_ascii_hexdigit())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Status {
    In,
    Left,
    Removed,
}

/// Of two entries for a lab, the greater one holds, so the order of the fields matters.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Entry {
    /// When it has last joined. This tells its memberships apart.
    pub joined: u64,
    pub status: Status,
    pub changed: u64,
    pub name: String,
    pub addresses: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct List {
    pub founder: String,
    pub name: String,
    pub version: u64,
    pub labs: SortedMap<String, Entry>,
}

impl List {
    /// No other founder can make a list with this id.
    pub(super) fn id(&self) -> String {
        fingerprint(format!("{}/{}", self.founder, self.name).as_bytes())
    }

    /// The entry of a lab that has not departed.
    pub(super) fn member(&self, lab: &str) -> Option<&Entry> {
        self.labs.get(lab).filter(|entry| entry.status == Status::In)
    }

    /// Begins a membership. A lab that returns keeps its name.
    pub(super) fn add(&mut self, lab: &str, wanted: &str, addresses: Vec<String>, now: u64) {
        let (name, joined) = match self.labs.get(lab) {
            Some(earlier) => (earlier.name.clone(), now.max(earlier.changed.saturating_add(1))),
            None => (unused_name(wanted, &|name| self.labs.values().any(|entry| entry.name == name)), now),
        };
        self.labs.insert(lab.to_owned(), Entry { joined, status: Status::In, changed: joined, name, addresses });
    }

    /// Changes the entry of a lab that has not departed.
    pub(super) fn set(&mut self, lab: &str, status: Status, addresses: &[String], now: u64) {
        if let Some(entry) = self.labs.get_mut(lab)
            && entry.status == Status::In
            && (status != Status::In || entry.addresses != addresses)
        {
            entry.status = status;
            entry.addresses = addresses.to_vec();
            entry.changed = now.max(entry.changed.saturating_add(1));
        }
    }

    pub(super) fn unite(&mut self, other: &List) {
        self.version = self.version.max(other.version);
        for (lab, entry) in &other.labs {
            if self.labs.get(lab) < Some(entry) {
                self.labs.insert(lab.clone(), entry.clone());
            }
        }
    }

    pub(super) fn is_overfull(&self) -> bool {
        self.labs.values().filter(|entry| entry.status == Status::In).count() > MAX_LABS || bytes(self) > FULL_BYTES
    }
}

fn bytes(value: &impl Serialize) -> usize {
    serde_json::to_string(value).map_or(usize::MAX, |text| text.len())
}

/// `wanted`, with a number if it is taken, and short enough that `NAME@CIRCLE` fits into a token.
pub(super) fn unused_name(wanted: &str, is_taken: &dyn Fn(&str) -> bool) -> String {
    let letters = wanted.char_indices().take_while(|(at, letter)| at + letter.len_utf8() <= 30);
    let stem: String = letters.map(|(_, letter)| letter).collect();
    let mut names = [stem.clone()].into_iter().chain((2..).map(|number| format!("{stem}-{number}")));
    names.find(|name| !is_taken(name)).expect("the numbers are unlimited")
}

/// The list travels as the text that was signed, so that members pass on keys which they do not know.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Envelope {
    text: String,
    proof: LabProof,
}

/// A list with a signature, which reading does not check.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "Envelope", into = "Envelope")]
pub(super) struct Signed {
    pub list: List,
    /// Tells apart two lists, also if they have one version.
    pub digest: String,
    envelope: Envelope,
}

impl TryFrom<Envelope> for Signed {
    type Error = serde_json::Error;

    fn try_from(envelope: Envelope) -> Result<Signed, serde_json::Error> {
        Ok(Signed {
            list: serde_json::from_str(&envelope.text)?,
            digest: fingerprint(envelope.text.as_bytes()),
            envelope,
        })
    }
}

impl From<Signed> for Envelope {
    fn from(signed: Signed) -> Envelope {
        signed.envelope
    }
}

impl Signed {
    /// Signs the next version with the contents of `ca.pem` and `ca.key`.
    pub(super) fn new(mut list: List, (authority, key): &(String, String)) -> Outcome<Signed> {
        list.version = list.version.saturating_add(1);
        let text = serde_json::to_string(&list)?;
        let proof = LabProof::sign(authority, key, PURPOSE, text.as_bytes()).ok_or("ca.key is damaged; restore it")?;
        Ok(Envelope { text, proof }.try_into()?)
    }

    /// Whether the founder of the circle `id` has signed it, and it can be stored and shown.
    pub(super) fn is_valid_for(&self, id: &str) -> bool {
        let Signed { list, envelope, .. } = self;
        let is_sound = |(lab, entry): (&String, &Entry)| {
            is_fingerprint(lab) && parse_name(&entry.name).is_ok() && are_sound(&entry.addresses)
        };
        list.id() == id
            && bytes(envelope) <= MAX_BYTES
            && parse_circle_name(&list.name).as_ref() == Ok(&list.name)
            && list.labs.iter().all(is_sound)
            && envelope.proof.signer(PURPOSE, envelope.text.as_bytes()).as_ref() == Some(&list.founder)
    }

    /// Whether it is newer than `other`, and undoes nothing of that.
    pub(super) fn replaces(&self, other: &Signed) -> bool {
        (self.list.version, &self.digest) > (other.list.version, &other.digest)
            && other.list.labs.iter().all(|(lab, entry)| self.list.labs.get(lab) >= Some(entry))
    }
}

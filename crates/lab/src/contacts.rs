//! When each member last asked this master for its credentials, and what it said about itself.
//!
//! Members ask every few seconds, so the master keeps this in memory and stores it only now and then. After a crash, a
//! time may be a minute too early. Times are seconds since 1970 on the clock of the master.

use mutirao_sorted::SortedMap;
use mutirao_wire::quote;
use serde::{Deserialize, Serialize};

use crate::home::{Home, Stored};

/// The version of this program.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Seconds between two writes while members keep asking.
const STORE_EVERY: u64 = 60;

/// After this many seconds without a further contact, the last one is stored.
const STORE_AFTER_SILENCE: u64 = 10;

/// What a machine runs. Its worker stores this, because that may be older than the process that asks.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct About {
    /// Empty for version 0.3.0, which does not tell it.
    pub version: String,
    /// The id of its worker. Empty if it has none, or does not tell it.
    pub worker: String,
    /// Whether its worker has ended as its owner has planned, so that it is not absent.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_ended: bool,
    /// Whether it is a login node, whose workers come and go.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub slurm: bool,
    /// What has gone wrong with its allocations.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trouble: Option<String>,
}

impl Stored for About {
    const FILE: &str = "about.json";
}

impl About {
    /// What the member with this home says about itself.
    pub fn of(home: &Home) -> About {
        let stored: About = home.load().unwrap_or_default();
        if stored.version.is_empty() && !home.is_running("worker") {
            return About { version: VERSION.to_owned(), ..stored };
        }
        stored
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Contact {
    pub time: u64,
    pub about: About,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Contacts {
    /// By the ids of the members.
    pub members: SortedMap<String, Contact>,
}

impl Stored for Contacts {
    const FILE: &str = "contacts.json";
}

impl Contacts {
    /// Notes a contact with a member that has proved who it is.
    pub fn note(&mut self, id: &str, about: &About, now: u64) {
        let trouble = about.trouble.as_ref().map(|text| quote(text, 1400));
        let about = About { version: quote(&about.version, 32), worker: quote(&about.worker, 64), trouble, ..*about };
        self.members.insert(id.to_owned(), Contact { time: now, about });
    }

    /// Whether enough has changed since `stored` to write the file again.
    pub fn is_worth_storing(&self, stored: &Contacts, now: u64) -> bool {
        self.members.iter().any(|(id, contact)| {
            let Some(earlier) = stored.members.get(id) else { return true };
            let has_fallen_silent = contact != earlier && now.abs_diff(contact.time) >= STORE_AFTER_SILENCE;
            has_fallen_silent || contact.about != earlier.about || contact.time.abs_diff(earlier.time) >= STORE_EVERY
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_and_the_last_contact_are_stored_and_one_for_each_minute() {
        let mut contacts = Contacts::default();
        let mut stored = Contacts::default();
        let mut times = Vec::new();
        for now in (0..300).step_by(5) {
            if now <= 135 {
                contacts.note("a", &About::default(), now);
            }
            if contacts.is_worth_storing(&stored, now) {
                stored = contacts.clone();
                times.push(stored.members["a"].time);
            }
        }
        assert_eq!(times, [0, 60, 120, 135]);
    }
}

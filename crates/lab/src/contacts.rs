//! Tracks when each member last requested credentials from this master, and what it reported about itself.
//!
//! Members poll every few seconds, so the master keeps the contacts in memory and only persists them periodically.
//! After a crash, a timestamp may be up to a minute stale. Timestamps are Unix seconds on the master's clock.

use std::collections::BTreeMap;

use mutirao_wire::quote;
use serde::{Deserialize, Serialize};

use crate::home::{LabFile, LabHome};

/// The version of this program.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The interval between writes while members keep sending requests, in seconds.
const STORE_INTERVAL_SECS: u64 = 60;

/// A member's last contact is persisted once the member has been silent for this many seconds.
const STORE_AFTER_IDLE_SECS: u64 = 10;

/// A machine's report on what it is running. The worker process writes the report to a file, because it may run an
/// older version than the process that sends the report to the masters.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MachineInfo {
    /// The program's version. Empty if the member has not reported it.
    pub version: String,
    /// The id of the machine's worker. Empty if it has none or does not report it.
    pub worker: String,
    /// Whether the worker stopped as its owner planned, and so should not be reported as absent.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_ended: bool,
    /// Whether the machine is a Slurm login node, whose workers come and go.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub slurm: bool,
    /// The last error with the machine's Slurm allocations.
    #[serde(rename = "trouble", skip_serializing_if = "Option::is_none")]
    pub slurm_error: Option<String>,
}

impl LabFile for MachineInfo {
    const FILE: &str = "about.json";
}

impl MachineInfo {
    /// Builds the report for the member that owns this lab directory.
    pub fn current(home: &LabHome) -> MachineInfo {
        let stored: MachineInfo = home.load().unwrap_or_default();
        if stored.version.is_empty() && !home.is_running("worker") {
            return MachineInfo { version: VERSION.to_owned(), ..stored };
        }
        stored
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MemberContact {
    pub time: u64,
    #[serde(rename = "about")]
    pub info: MachineInfo,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Contacts {
    /// The last contact with each member, by id.
    pub members: BTreeMap<String, MemberContact>,
}

impl LabFile for Contacts {
    const FILE: &str = "contacts.json";
}

impl Contacts {
    /// Records a contact with an authenticated member.
    pub fn record(&mut self, id: &str, info: &MachineInfo, now: u64) {
        let slurm_error = info.slurm_error.as_ref().map(|text| quote(text, 1400));
        let info =
            MachineInfo { version: quote(&info.version, 32), worker: quote(&info.worker, 64), slurm_error, ..*info };
        self.members.insert(id.to_owned(), MemberContact { time: now, info });
    }

    /// Whether enough has changed since `stored` to write the file again.
    pub fn needs_saving(&self, stored: &Contacts, now: u64) -> bool {
        self.members.iter().any(|(id, contact)| {
            let Some(earlier) = stored.members.get(id) else { return true };
            let is_silent = contact != earlier && now.abs_diff(contact.time) >= STORE_AFTER_IDLE_SECS;
            is_silent || contact.info != earlier.info || contact.time.abs_diff(earlier.time) >= STORE_INTERVAL_SECS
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
                contacts.record("a", &MachineInfo::default(), now);
            }
            if contacts.needs_saving(&stored, now) {
                stored = contacts.clone();
                times.push(stored.members["a"].time);
            }
        }
        assert_eq!(times, [0, 60, 120, 135]);
    }
}

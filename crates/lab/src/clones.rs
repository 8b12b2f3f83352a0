//! Detects machines that share a membership because their disks were cloned from one image.
//!
//! Each clone needs a membership of its own. A worker's machine sends its [`machine_id`] with each request. A reboot or
//! a moved disk also changes that id, so a machine only counts as a clone if requests with the previous id keep
//! arriving too.

use std::collections::BTreeMap;
use std::fs;
use std::sync::{LazyLock, Mutex, PoisonError};

use mutirao_auth::fingerprint;
use serde::{Deserialize, Serialize};

use crate::LabResult;
use crate::admission::AdmissionRequest;
use crate::home::{LabHome, host_name};
use crate::profile::MemberProfile;
use crate::renewal;
use crate::roster::{LabRoster, MemberRole, RosterMember, parse_name};

/// After this many seconds without a request, a machine no longer counts as the original user of a membership, and
/// another machine can use it without counting as a clone.
const IDLE_TIMEOUT_SECS: u64 = 20;

/// The maximum number of clones in a lab, and of machines tracked for one membership.
const MAX_CLONES: usize = 1024;

/// A master's verdict on whether the requesting machine is a clone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CloneStatus {
    #[default]
    Original,
    /// Another machine id used this membership recently, and may or may not still be active.
    Unsure,
    Clone,
}

/// An id for this running machine. All processes that use this lab directory share it until a reboot, and each clone
/// has a different one.
pub fn machine_id(home: &LabHome) -> String {
    // Cache the value, so that a change of host name or clock does not make one supervisor look like two machines.
    static MACHINE: LazyLock<String> = LazyLock::new(|| {
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id");
        boot.unwrap_or_else(|_| sysinfo::System::boot_time().unwrap_or(0).to_string()) + &host_name()
    });
    let created = fs::metadata(&home.0).and_then(|dir| dir.created()).ok();
    fingerprint(format!("{} {} {created:?}", *MACHINE, home.0.display()).as_bytes())
}

/// An id that, unlike [`machine_id`], survives a reboot. Clones share it unless their system id or host name was
/// changed.
fn installation_id(home: &LabHome) -> String {
    let system = fs::read_to_string("/etc/machine-id").unwrap_or_default();
    fingerprint(format!("{system} {} {}", host_name(), home.0.display()).as_bytes())
}

/// Records that the profile in this lab directory was created for this machine.
pub fn record_origin(home: &LabHome) -> LabResult<()> {
    home.write("origin", &installation_id(home))
}

/// Whether the profile was created on another machine, which may be switched off and still need the membership.
pub fn may_be_shared(home: &LabHome) -> bool {
    home.read("origin").is_ok_and(|origin| !origin.is_empty() && origin != installation_id(home))
}

/// Tracks the machines that use one membership.
#[derive(Default)]
struct CloneDetector {
    original: String,
    /// The time of the original's last request, in seconds since 1970.
    last_seen: u64,
    newcomers: BTreeMap<String, CloneStatus>,
}

impl CloneDetector {
    fn record_request(&mut self, machine_id: &str, now: u64) -> CloneStatus {
        if now.abs_diff(self.last_seen) > IDLE_TIMEOUT_SECS {
            *self = CloneDetector { original: machine_id.to_owned(), ..CloneDetector::default() };
        }
        if machine_id == self.original {
            self.last_seen = now;
            self.newcomers.values_mut().for_each(|clone_status| *clone_status = CloneStatus::Clone);
            return CloneStatus::Original;
        }
        if self.newcomers.len() >= MAX_CLONES {
            self.newcomers.pop_first();
        }
        *self.newcomers.entry(machine_id.to_owned()).or_insert(CloneStatus::Unsure)
    }
}

/// Records a request from the member `id`, and returns the machine's clone status. The records are lost on restart.
pub(crate) fn record_request(id: &str, machine_id: &str, now: u64) -> CloneStatus {
    static MEMBERS: Mutex<BTreeMap<String, CloneDetector>> = Mutex::new(BTreeMap::new());
    let mut members = MEMBERS.lock().unwrap_or_else(PoisonError::into_inner);
    members.entry(id.to_owned()).or_default().record_request(&fingerprint(machine_id.as_bytes()), now)
}

/// Creates a roster entry for a clone of the worker `original`, or returns the reason for refusing it.
pub(crate) fn admit(roster: &LabRoster, original: &str, name: &str) -> Result<RosterMember, String> {
    let is_worker =
        roster.members.get(original).is_some_and(|member| member.role == MemberRole::Worker && !member.revoked);
    if !is_worker || roster.members.values().filter(|member| member.clone_of.is_some()).count() >= MAX_CLONES {
        return Err("this machine is a clone of another member, and needs an invitation of its own".to_owned());
    }
    let name = roster.unused_name(&parse_name(name)?);
    let machine_user = roster.members[original].machine_user.is_some().then(|| roster.new_machine_user(&name));
    Ok(RosterMember {
        name,
        role: MemberRole::Worker,
        machine_user,
        clone_of: Some(original.to_owned()),
        ..RosterMember::default()
    })
}

/// Obtains a separate membership for a cloned worker, and returns its new name and its sandboxed user, if any.
pub fn rejoin_as_clone(home: &LabHome) -> LabResult<(String, Option<String>)> {
    let shared: MemberProfile = home.load()?;
    let key = fingerprint((machine_id(home) + &shared.key).as_bytes());
    let request = AdmissionRequest {
        name: host_name(),
        previous_key: Some(shared.key),
        clone: true,
        ..AdmissionRequest::default()
    };
    let mut profile = MemberProfile { key, clone_status: CloneStatus::Original, ..shared };
    let answer = profile.request(None, &request)?;
    let names = (answer.name.clone(), answer.machine_user.clone());
    let _lock = home.lock_for_edit()?;
    renewal::store(home, MemberRole::Worker, &mut profile, answer)?;
    record_origin(home)?;
    Ok(names)
}

/// Detects whether this machine is a clone of a master. If the master of this lab directory is not running here but
/// answers elsewhere, returns the address at which it answers.
pub fn original_master(home: &LabHome) -> LabResult<Option<String>> {
    let mut profile = renewal::current_profile(home, MemberRole::Master)?;
    let id = profile.id();
    let is_elsewhere = !home.is_running("master")
        && profile.request(Some(&id), &AdmissionRequest::default()).is_ok()
        && !home.is_running("master");
    Ok(if is_elsewhere { profile.routes.remove(&id) } else { None })
}

#[cfg(test)]
mod tests {
    use super::CloneStatus::{Clone, Original, Unsure};
    use super::*;

    fn statuses(requests: [(&str, u64); 4]) -> [CloneStatus; 4] {
        let mut detector = CloneDetector::default();
        requests.map(|(machine_id, now)| detector.record_request(machine_id, now))
    }

    #[test]
    fn a_new_machine_id_is_a_clone_only_if_the_previous_id_is_still_active() {
        assert_eq!(statuses([("a", 100), ("b", 101), ("a", 105), ("b", 106)]), [Original, Unsure, Original, Clone]);
        assert_eq!(statuses([("a", 100), ("b", 101), ("b", 120), ("b", 121)]), [Original, Unsure, Unsure, Original]);
    }
}

//! Handles `GET /lab`, which lists a master's roster and when each member was last seen.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use mutirao_dashboard::{LabMember, LabPresence, LabRole};
use mutirao_lab::circles::{self, PairState};
use mutirao_lab::contacts::{Contacts, MachineInfo, VERSION};
use mutirao_lab::home::LabHome;
use mutirao_lab::profile::MemberProfile;
use mutirao_lab::roster::{LabRoster, MemberRole};
use mutirao_lab::{LabResult, now};
use mutirao_runtime::in_process::NodeControls;

/// Registers the handler with a master. Returns a function that records a contact with the member of a given id.
pub(super) fn serve(home: LabHome, controls: &NodeControls) -> io::Result<impl Fn(&str, &MachineInfo) + Send + use<>> {
    // If the file is damaged, only the contact times are lost.
    let mut stored: Contacts = home.load().unwrap_or_default();
    let shared = Arc::new(Mutex::new(stored.clone()));
    let recorded = Arc::clone(&shared);
    controls.serve_presence(move || {
        let contacts = shared.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if contacts.needs_saving(&stored, now()) && home.save(&contacts).is_ok() {
            stored = contacts.clone();
        }
        // Errors are ignored here, because the thread that watches the roster logs them.
        LabPresence { now: now(), version: VERSION.to_owned(), members: members(&home, contacts).unwrap_or_default() }
    })?;
    Ok(move |id: &str, info: &MachineInfo| {
        recorded.lock().unwrap_or_else(PoisonError::into_inner).record(id, info, now())
    })
}

/// Stores the id and version of this machine's worker, to be sent with the next request to each master.
pub(super) fn store_worker_info(home: &LabHome, controls: &NodeControls) -> LabResult<()> {
    let worker = controls.server_id().map(|id| id.to_string()).unwrap_or_default();
    home.save(&MachineInfo { version: VERSION.to_owned(), worker, ..MachineInfo::default() })
}

fn members(home: &LabHome, mut contacts: Contacts) -> LabResult<Vec<LabMember>> {
    let roster: LabRoster = home.load()?;
    contacts.record(&home.load::<MemberProfile>()?.id(), &MachineInfo::current(home), now());
    let mut all = Vec::new();
    for (id, member) in roster.members {
        let (seen, info) = contacts.members.remove(&id).map(|contact| (contact.time, contact.info)).unzip();
        let MachineInfo { version, worker, has_ended, slurm, slurm_error } = info.unwrap_or_default();
        let role = match member.role {
            MemberRole::Master => LabRole::Master,
            MemberRole::Worker => LabRole::Worker,
            MemberRole::Client | MemberRole::User => LabRole::Client,
            MemberRole::Neighbour => LabRole::Neighbour,
        };
        all.push(LabMember {
            name: member.name,
            role,
            circle: member.circle,
            worker,
            slurm,
            allocation_error: slurm_error,
            seen,
            version,
            absent: false,
            has_ended: member.revoked || has_ended,
        });
    }
    for (fingerprint, inviter) in roster.inviters.into_iter().filter(|(_, inviter)| inviter.profile.is_some()) {
        let seen = home.neighbour_dir(&fingerprint).read("answered")?.parse().ok();
        all.push(LabMember {
            name: inviter.name,
            role: LabRole::Neighbour,
            seen,
            circle: inviter.circle,
            ..LabMember::default()
        });
    }
    for circle in circles::overview(home)? {
        // A circle member is only in the roster once the two labs have made contact.
        for member in circle.members {
            if member.neighbour.is_none()
                && matches!(member.state, PairState::Unreached | PairState::MutuallyUnreachable)
            {
                let circle = Some(circle.name.clone());
                all.push(LabMember { name: member.name, role: LabRole::Neighbour, circle, ..LabMember::default() });
            }
        }
    }
    all.sort_by(|one, other| (&one.name, one.has_ended, other.seen).cmp(&(&other.name, other.has_ended, one.seen)));
    // A user or a neighbour may have joined several times. Keep the latest contact.
    all.dedup_by(|later, first| !later.is_machine() && later.role == first.role && later.name == first.name);
    Ok(all)
}

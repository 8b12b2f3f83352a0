//! Answers `GET /lab`: a master lists its roster, with the last contact of each member.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use mutirao_dashboard::{Attendance, LabMember, LabRole};
use mutirao_lab::card::Card;
use mutirao_lab::circles::{self, PairState};
use mutirao_lab::contacts::{About, Contacts, VERSION};
use mutirao_lab::home::Home;
use mutirao_lab::roster::{Role, Roster};
use mutirao_lab::{Outcome, now};
use mutirao_runtime::inside::Controls;
use mutirao_sorted::Order;

/// Lets a master answer. Returns the function that notes a contact with the member of an id.
pub(super) fn serve(home: Home, controls: &Controls) -> io::Result<impl Fn(&str, &About) + Send + use<>> {
    // A damaged file only loses the times.
    let mut stored: Contacts = home.load().unwrap_or_default();
    let shared = Arc::new(Mutex::new(stored.clone()));
    let noted = Arc::clone(&shared);
    controls.serve_attendance(move || {
        let contacts = shared.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if contacts.is_worth_storing(&stored, now()) && home.save(&contacts).is_ok() {
            stored = contacts.clone();
        }
        // The thread that follows the roster logs its errors.
        Attendance { now: now(), version: VERSION.to_owned(), members: members(&home, contacts).unwrap_or_default() }
    })?;
    Ok(move |id: &str, about: &About| noted.lock().unwrap_or_else(PoisonError::into_inner).note(id, about, now()))
}

/// Stores what the worker of this machine is, for the next request to each master.
pub(super) fn introduce_worker(home: &Home, controls: &Controls) -> Outcome<()> {
    let worker = controls.server_id().map(|id| id.to_string()).unwrap_or_default();
    home.save(&About { version: VERSION.to_owned(), worker, ..About::default() })
}

fn members(home: &Home, mut contacts: Contacts) -> Outcome<Vec<LabMember>> {
    let roster: Roster = home.load()?;
    contacts.note(&home.load::<Card>()?.id(), &About::of(home), now());
    let mut all = Vec::new();
    for (id, member) in roster.members {
        let (seen, about) = contacts.members.remove(&id).map(|contact| (contact.time, contact.about)).unzip();
        let About { version, worker, has_ended, slurm, trouble } = about.unwrap_or_default();
        let role = match member.role {
            Role::Master => LabRole::Master,
            Role::Worker => LabRole::Worker,
            Role::Client => LabRole::Client,
            Role::Neighbour => LabRole::Neighbour,
        };
        all.push(LabMember {
            name: member.name,
            role,
            circle: member.circle,
            worker,
            slurm,
            trouble,
            seen,
            version,
            absent: false,
            has_ended: member.revoked || has_ended,
        });
    }
    for (fingerprint, inviter) in roster.inviters.into_iter().filter(|(_, inviter)| inviter.card.is_some()) {
        let seen = home.of_neighbour(&fingerprint).read("answered")?.parse().ok();
        all.push(LabMember {
            name: inviter.name,
            role: LabRole::Neighbour,
            seen,
            circle: inviter.circle,
            ..LabMember::default()
        });
    }
    for circle in circles::overview(home)? {
        // The roster has a member only after the two labs have met.
        for member in circle.members {
            if member.neighbour.is_none() && matches!(member.state, PairState::Unreached | PairState::NoPort) {
                let circle = Some(circle.name.clone());
                all.push(LabMember { name: member.name, role: LabRole::Neighbour, circle, ..LabMember::default() });
            }
        }
    }
    all.order_by(|one, other| (&one.name, one.has_ended, other.seen).cmp(&(&other.name, other.has_ended, one.seen)));
    // A person or a neighbour may have joined several times. The latest contact counts.
    all.dedup_by(|later, first| !later.is_machine() && later.role == first.role && later.name == first.name);
    Ok(all)
}

//! Notices machines that use the same membership, because their disks come from one image.
//!
//! A worker's machine names its [`place`] in each request. A reboot or a moved disk also changes the place, so a
//! machine counts as a clone only if requests keep coming from the earlier place too.

use std::fs;
use std::sync::{LazyLock, Mutex, PoisonError};

use mutirao_auth::fingerprint;
use mutirao_sorted::SortedMap;
use serde::{Deserialize, Serialize};

use crate::Outcome;
use crate::admission::Request;
use crate::card::Card;
use crate::home::{Home, host_name};
use crate::renewal;
use crate::roster::{Member, Role, Roster, parse_name};

/// After this many seconds without a request, a place has given up its membership.
const SILENCE: u64 = 20;

/// The most clones in a lab, and the most places that wait for one membership.
const MAX_CLONES: usize = 1024;

/// What a master says about the place of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Standing {
    #[default]
    Original,
    /// Another place has just used this membership, and may or may not ask again.
    Unsure,
    Clone,
}

/// An id of this running machine. All processes that use this home share it until a reboot; each clone has another.
pub fn place(home: &Home) -> String {
    // A supervisor must not look like two machines when the host name or the clock changes.
    static MACHINE: LazyLock<String> = LazyLock::new(|| {
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id");
        boot.unwrap_or_else(|_| sysinfo::System::boot_time().to_string()) + &host_name()
    });
    let created = fs::metadata(&home.0).and_then(|dir| dir.created()).ok();
    fingerprint(format!("{} {} {created:?}", *MACHINE, home.0.display()).as_bytes())
}

/// Unlike [`place`], this outlasts a reboot. Clones whose systems were not told apart have the same.
fn installation(home: &Home) -> String {
    let system = fs::read_to_string("/etc/machine-id").unwrap_or_default();
    fingerprint(format!("{system} {} {}", host_name(), home.0.display()).as_bytes())
}

/// Notes that the card of this home was made for this machine.
pub fn note_origin(home: &Home) -> Outcome<()> {
    home.write("origin", &installation(home))
}

/// Whether the card was made elsewhere, so that a machine which is switched off may still need its membership.
pub fn may_be_shared(home: &Home) -> bool {
    home.read("origin").is_ok_and(|origin| !origin.is_empty() && origin != installation(home))
}

/// The places from which one membership is used.
#[derive(Default)]
struct Places {
    original: String,
    /// When the original has last asked, in seconds since 1970.
    heard: u64,
    later: SortedMap<String, Standing>,
}

impl Places {
    fn hear(&mut self, place: &str, now: u64) -> Standing {
        if now.abs_diff(self.heard) > SILENCE {
            *self = Places { original: place.to_owned(), ..Places::default() };
        }
        if place == self.original {
            self.heard = now;
            self.later.values_mut().for_each(|standing| *standing = Standing::Clone);
            return Standing::Original;
        }
        if self.later.len() >= MAX_CLONES {
            self.later.pop_first();
        }
        *self.later.entry(place.to_owned()).or_insert(Standing::Unsure)
    }
}

/// Notes a request of the member `id` at this master. A restart forgets them all.
pub(crate) fn hear(id: &str, place: &str, now: u64) -> Standing {
    static MEMBERS: Mutex<SortedMap<String, Places>> = Mutex::new(SortedMap::new());
    let mut members = MEMBERS.lock().unwrap_or_else(PoisonError::into_inner);
    members.entry(id.to_owned()).or_default().hear(&fingerprint(place.as_bytes()), now)
}

/// A new member for a clone of the worker with the id `original`. The error is a refusal.
pub(crate) fn admit(roster: &Roster, original: &str, name: &str) -> Result<Member, String> {
    let is_worker = roster.members.get(original).is_some_and(|member| member.role == Role::Worker && !member.revoked);
    if !is_worker || roster.members.values().filter(|member| member.clone_of.is_some()).count() >= MAX_CLONES {
        return Err("this machine is a clone of another member, and needs an invitation of its own".to_owned());
    }
    let name = roster.free_name(&parse_name(name)?);
    Ok(Member { name, role: Role::Worker, clone_of: Some(original.to_owned()), ..Member::default() })
}

/// Gets a clone of a worker its own membership, and returns its name.
pub fn separate(home: &Home) -> Outcome<String> {
    let shared: Card = home.load()?;
    let key = fingerprint((place(home) + &shared.key).as_bytes());
    let request = Request { name: host_name(), previous_key: Some(shared.key), clone: true, ..Request::default() };
    let mut card = Card { key, standing: Standing::Original, ..shared };
    let answer = card.ask(None, &request)?;
    let name = answer.name.clone();
    let _editing = home.edit()?;
    renewal::store(home, Role::Worker, &mut card, answer)?;
    note_origin(home)?;
    Ok(name)
}

/// The address at which the master of this home answers, although it is not running here.
pub fn original_master(home: &Home) -> Outcome<Option<String>> {
    let mut card = renewal::current_card(home, Role::Master)?;
    let id = card.id();
    let is_elsewhere =
        !home.is_running("master") && card.ask(Some(&id), &Request::default()).is_ok() && !home.is_running("master");
    Ok(if is_elsewhere { card.routes.remove(&id) } else { None })
}

#[cfg(test)]
mod tests {
    use super::Standing::{Clone, Original, Unsure};
    use super::*;

    fn heard(requests: [(&str, u64); 4]) -> [Standing; 4] {
        let mut places = Places::default();
        requests.map(|(place, now)| places.hear(place, now))
    }

    #[test]
    fn a_new_place_is_a_clone_only_if_the_earlier_one_asks_again() {
        assert_eq!(heard([("a", 100), ("b", 101), ("a", 105), ("b", 106)]), [Original, Unsure, Original, Clone]);
        assert_eq!(heard([("a", 100), ("b", 101), ("b", 120), ("b", 121)]), [Original, Unsure, Unsure, Original]);
    }
}

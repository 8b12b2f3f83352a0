//! Sends a greeting to another circle member and stores the result. No lock is held while a request is in flight.
//!
//! A *greeting* is the request by which two labs of a circle pair up as neighbours and compare member lists. A
//! *profile* has the addresses and the CA fingerprint with which a lab is contacted.

use std::thread;

use mutirao_auth::nonce;
use mutirao_wire::Address;

use super::greeting::CircleGreeting;
use super::lab_state::LabState;
use super::now;
use super::overview::PairState;
use crate::admission::{AdmissionAnswer, AdmissionRequest};
use crate::contacts::{MachineInfo, VERSION};
use crate::home::LabHome;
use crate::profile::MemberProfile;
use crate::{CredentialError, LabResult};

/// The result of greeting another circle member, that is, of the request that pairs two labs and compares their member
/// lists.
pub(super) struct GreetingExchange {
    /// The id of the circle.
    pub id: String,
    /// The profile for contacting the other lab, updated with the routes that worked.
    pub profile: MemberProfile,
    /// Whether the other lab was allowed to connect to this one before the greeting.
    had_inbound: bool,
    pub answer: Result<AdmissionAnswer, CredentialError>,
}

impl LabState {
    pub(super) fn request(&self, greeting: CircleGreeting) -> AdmissionRequest {
        AdmissionRequest {
            info: MachineInfo { version: VERSION.to_owned(), ..MachineInfo::default() },
            ca_files: Some(self.ca_files.clone()),
            circle: Some(greeting),
            ..AdmissionRequest::default()
        }
    }

    /// All known addresses of a circle member.
    pub(super) fn addresses_of(&self, id: &str, lab: &str) -> Vec<String> {
        let noted = self
            .circles
            .reachability
            .get(lab)
            .into_iter()
            .flat_map(|reachability| reachability.manual_address.iter().chain(&reachability.addresses));
        noted.chain(&self.circles.known[id].signed.list.labs[lab].addresses).cloned().collect()
    }
}

/// Builds a profile with all known routes to a circle member.
pub(super) fn profile_for(home: &LabHome, lab: &LabState, id: &str, other: &str) -> MemberProfile {
    let mut profile =
        MemberProfile { fingerprint: other.to_owned(), ..home.neighbour_dir(other).load().unwrap_or_default() };
    if profile.key.is_empty() {
        profile.key = nonce();
    }
    profile.masters.insert(String::new(), lab.addresses_of(id, other));
    profile
}

/// Greets the lab in `profile`, and sends it the member list if it needs one.
pub(super) fn greet(lab: &LabState, id: &str, mut profile: MemberProfile) -> GreetingExchange {
    let other = profile.fingerprint.clone();
    let own = &lab.circles.known[id].signed;
    let greet = |profile: &mut MemberProfile, master: Option<&str>, include_list: bool| {
        let greeting = CircleGreeting { list: include_list.then(|| own.clone()), ..lab.greeting(id, &other) };
        profile.request(master, &lab.request(greeting))
    };
    // On first contact, send the member list at once, because the other lab's copy rarely includes this lab yet.
    let is_new = lab.pair_state(&other) == PairState::Unreached;
    let mut answer = greet(&mut profile, None, is_new);
    let needs_list = match &answer {
        Ok(AdmissionAnswer { circle: Some(CircleGreeting { list: Some(theirs), .. }), .. }) => !theirs.supersedes(own),
        Err(CredentialError::Refused(_)) => true,
        _ => false,
    };
    if needs_list && !is_new {
        answer = greet(&mut profile, None, true).or(answer);
    }
    if let Some(answer) = answer.as_ref().ok().filter(|answer| answer.files.contains_key("token")) {
        // Greet the lab's other masters too, to discover routes to them.
        for master in answer.masters.keys().filter(|master| **master != answer.master) {
            let _: Result<AdmissionAnswer, _> = greet(&mut profile, Some(master), is_new || needs_list);
        }
    }
    GreetingExchange { id: id.to_owned(), profile, had_inbound: lab.roster.inbound_name(&other).is_some(), answer }
}

/// Stores the results of several greetings in a single update. `started` is when this master began listening.
pub(super) fn store(home: &LabHome, exchanges: &[GreetingExchange], started: u64) -> LabResult<()> {
    LabState::update(home, |lab| exchanges.iter().try_for_each(|exchange| apply(home, lab, exchange, started)))
}

fn apply(home: &LabHome, lab: &mut LabState, exchange: &GreetingExchange, started: u64) -> LabResult<()> {
    let other = &exchange.profile.fingerprint;
    let reachability = lab.circles.reachability_mut(other);
    let is_unreachable = matches!(exchange.answer, Err(CredentialError::Unreachable(_)));
    reachability.unreachable_since = is_unreachable.then(|| reachability.unreachable_since.unwrap_or_else(now));
    let Ok(AdmissionAnswer { circle: Some(greeting), files, .. }) = &exchange.answer else { return Ok(()) };
    if greeting.id != exchange.id || !lab.on_greeting(other, greeting, now())? {
        return Ok(());
    }
    lab.apply_last_contacts(greeting, started, now());
    let credentials = files.get("ca.pem").zip(files.get("token"));
    if lab.decide_outbound(other, greeting, credentials.is_some(), exchange.had_inbound)
        && let Some((authority, token)) = credentials
    {
        // Skip fsync, which a new member would wait for hundreds of times. The next greeting delivers these files
        // again.
        let theirs = home.neighbour_dir(other);
        mutirao_os::create_scratch_dir(&theirs.0)?;
        theirs.write_unsynced("ca.pem", authority)?;
        theirs.write_unsynced("token", token)?;
        theirs.save_unsynced(&exchange.profile)?;
        theirs.write_unsynced("answered", &crate::now().to_string())?;
    }
    Ok(())
}

/// Greets the labs in `profiles` concurrently. Returns the fingerprints of those that answered.
pub(super) fn greet_all(home: &LabHome, id: &str, profiles: Vec<MemberProfile>) -> LabResult<Vec<String>> {
    let lab = &LabState::load(home)?;
    let exchanges: Vec<GreetingExchange> = thread::scope(|scope| {
        let threads = Vec::from_iter(profiles.into_iter().map(|profile| scope.spawn(move || greet(lab, id, profile))));
        threads.into_iter().filter_map(|thread| thread.join().ok()).filter(|exchange| exchange.answer.is_ok()).collect()
    });
    store(home, &exchanges, now())?;
    Ok(exchanges.into_iter().map(|exchange| exchange.profile.fingerprint).collect())
}

/// Records `address` for whichever circle member answers there. Returns false if none does.
pub fn learn_address(home: &LabHome, address: &Address) -> LabResult<bool> {
    let lab = LabState::load(home)?;
    let profile = |other: &String| {
        let masters = [(String::new(), vec![address.to_string()])].into();
        MemberProfile { fingerprint: other.clone(), key: nonce(), masters, ..MemberProfile::default() }
    };
    for id in lab.circles.known.keys().filter(|id| lab.is_member_of(id)) {
        if let Some(other) = greet_all(home, id, lab.other_members(id).into_iter().map(profile).collect())?.first() {
            return LabState::update(home, |lab| {
                lab.circles.reachability_mut(other).manual_address = Some(address.to_string());
                Ok(true)
            });
        }
    }
    Ok(false)
}

//! Tests the circle rules with in-memory labs.

use super::greeting::{CircleGreeting, PeeringState};
use super::lab_state::LabState;
use super::member_list::{MAX_LABS, SignedList};
use super::overview::PairState;
use super::serving::record_contact;
use crate::roster::{MemberRole, RosterMember};

fn lab(name: &str) -> LabState {
    let key = crate::certificates::new_key().unwrap();
    let certificate = rcgen::CertificateParams::default().self_signed(&key).unwrap();
    let ca_files = (certificate.pem(), key.serialize_pem());
    let mut lab =
        LabState { fingerprint: mutirao_auth::fingerprint(certificate.der()), ca_files, ..LabState::default() };
    lab.roster.name = name.to_owned();
    lab
}

fn list(lab: &LabState, id: &str) -> SignedList {
    lab.circles.known[id].signed.clone()
}

fn join(founder: &mut LabState, name: &str, joiner: &mut LabState) -> String {
    let id = founder.create_circle(name, 1).unwrap().id;
    assert!(founder.enrol(&id, &joiner.fingerprint, &joiner.roster.name, &[], 2).unwrap());
    joiner.accept_membership(list(founder, &id)).unwrap();
    id
}

/// Creates a circle with a founder and two members that have not greeted each other yet.
fn circle() -> (String, [LabState; 3]) {
    let [mut hub, mut east, mut west] = ["hub", "east", "west"].map(lab);
    join(&mut hub, "physics", &mut east);
    let id = join(&mut hub, "physics", &mut west);
    east.apply_list(&id, &list(&hub, &id)).unwrap();
    (id, [hub, east, west])
}

fn send_greeting(id: &str, from: &LabState, to: &mut LabState) -> CircleGreeting {
    let greeting = CircleGreeting { list: Some(list(from, id)), ..from.greeting(id, &to.fingerprint) };
    to.on_greeting(&from.fingerprint, &greeting, 5).unwrap();
    greeting
}

/// Exchanges greetings, and returns whether `from` connects to `to` afterwards.
fn greet(id: &str, from: &mut LabState, to: &mut LabState) -> bool {
    let request = send_greeting(id, from, to);
    let has_token = to.accept_inbound(&from.fingerprint, &request, false, &[]).is_some();
    let answer = send_greeting(id, to, from);
    from.decide_outbound(&to.fingerprint, &answer, has_token, true)
}

fn names(lab: &LabState) -> Vec<&str> {
    lab.roster.names().map(|(name, _)| name).collect()
}

#[test]
fn the_first_lab_to_get_through_connects_until_it_is_cut_off() {
    let (id, [_, mut east, mut west]) = circle();
    assert!(greet(&id, &mut west, &mut east) && !greet(&id, &mut east, &mut west));
    assert_eq!([names(&east), names(&west)], [["west@physics"], ["east@physics"]]);
    assert!(west.accept_inbound(&east.fingerprint, &east.greeting(&id, &west.fingerprint), true, &[]).is_some());
    assert_eq!(west.peering(&id, &east.fingerprint), PeeringState::Open);
}

#[test]
fn only_one_lab_connects_when_requests_cross() {
    let (id, [_, mut east, mut west]) = circle();
    let open = east.greeting(&id, &west.fingerprint);
    assert!(
        west.accept_inbound(&east.fingerprint, &open, false, &[])
            .and(east.accept_inbound(&west.fingerprint, &open, false, &[]))
            .is_some()
    );
    assert_ne!(
        east.decide_outbound(&west.fingerprint, &open, true, false),
        west.decide_outbound(&east.fingerprint, &open, true, false)
    );
}

#[test]
fn outdated_forged_oversized_and_invalid_lists_are_ignored() {
    let (id, [mut hub, mut east, west]) = circle();
    let older = list(&hub, &id);
    hub.remove(&id, &west.fingerprint, 3).unwrap();
    send_greeting(&id, &hub, &mut east);
    let with = |labs: Vec<String>, signer: &LabState| {
        let mut list = hub.own_list(&id).unwrap();
        labs.iter().enumerate().for_each(|(number, lab)| list.add(lab, &number.to_string(), Vec::new(), 4));
        SignedList::new(list, &signer.ca_files).unwrap()
    };
    let many = (0..600).map(|number| format!("{number:032}")).collect();
    for bad in [older, with(vec![west.fingerprint.clone()], &west), with(many, &hub), with(vec!["../up".into()], &hub)]
    {
        east.apply_list(&id, &bad).unwrap();
        assert_eq!(list(&east, &id).digest, list(&hub, &id).digest);
    }
}

#[test]
fn a_full_circle_rejects_new_members_and_its_list_stays_valid() {
    let (id, [mut hub, ..]) = circle();
    let addresses = ["desk.physics.example.org:9101", "192.168.100.100:9101", "172.17.0.1:9101"].map(str::to_owned);
    let enrols = |number: &usize| hub.enrol(&id, &format!("{number:032}"), "desk", &addresses, 1 << 41).unwrap();
    assert_eq!((0..2 * MAX_LABS).take_while(enrols).count(), MAX_LABS - 3);
    assert!(list(&hub, &id).is_valid_for(&id));
}

#[test]
fn a_restored_founder_undoes_no_removal_and_learns_it_from_a_member() {
    let (id, [mut hub, mut east, west]) = circle();
    let mut restored = hub.clone();
    hub.remove(&id, &west.fingerprint, 3).unwrap();
    send_greeting(&id, &hub, &mut east);
    join(&mut restored, "physics", &mut lab("north"));
    join(&mut restored, "physics", &mut lab("south"));
    send_greeting(&id, &restored, &mut east);
    assert!(!east.shares_circle(&id, &west.fingerprint));
    greet(&id, &mut east, &mut restored);
    hub.merge(&restored.circles).unwrap();
    assert!(
        [&east, &restored, &hub]
            .iter()
            .all(|lab| lab.other_members(&id).len() == 3 && !lab.shares_circle(&id, &west.fingerprint))
    );
}

#[test]
fn a_lab_that_ignores_its_removal_is_rejected_and_needs_a_newer_invitation() {
    let (id, [mut hub, mut east, mut west]) = circle();
    greet(&id, &mut west, &mut east);
    let earlier = hub.create_circle("physics", 10).unwrap();
    hub.remove(&id, &west.fingerprint, 20).unwrap();
    send_greeting(&id, &hub, &mut east);
    let request = send_greeting(&id, &west, &mut east);
    assert!(east.accept_inbound(&west.fingerprint, &request, false, &[]).is_none() && names(&east).is_empty());
    let later = hub.create_circle("physics", 20).unwrap();
    assert_eq!(
        [earlier, later].map(|ticket| hub.check_invitation(&ticket, Some(&west.fingerprint)).is_ok()),
        [false, true]
    );
}

#[test]
fn a_founder_cannot_reassign_a_name_or_readd_a_lab_that_left() {
    let (id, [mut hub, mut east, mut west]) = circle();
    west.leave(&id, 3).unwrap();
    let mut changed = hub.own_list(&id).unwrap();
    changed.add(&west.fingerprint, "west", Vec::new(), 4);
    let namesake = lab("west");
    changed.labs.insert(namesake.fingerprint.clone(), changed.labs[&west.fingerprint].clone());
    hub.publish(changed).unwrap();
    assert!(!greet(&id, &mut hub, &mut west) && greet(&id, &mut hub, &mut east));
    assert_eq!(east.circles.name_of(&id, &namesake.fingerprint).unwrap(), "west-2@physics");
}

#[test]
fn circles_get_distinct_names_and_two_labs_are_one_pair_however_many_they_share() {
    let (first, [_, mut east, mut west]) = circle();
    let second = join(&mut west, "optics", &mut east);
    let third = join(&mut lab("other"), "physics", &mut east);
    assert_eq!(east.circles.names[&third], "physics-2");
    assert!(greet(&first, &mut west, &mut east) && greet(&second, &mut west, &mut east));
    assert_eq!(names(&east), ["west@physics"]);
    east.leave(&first, 3).unwrap();
    assert!(!greet(&first, &mut west, &mut east) && greet(&second, &mut west, &mut east));
    assert_eq!(names(&east), ["west@optics"]);
}

#[test]
fn two_masters_resolve_a_circle_name_conflict_identically() {
    let mut first = lab("east");
    let mut second = first.clone();
    join(&mut lab("hub"), "physics", &mut first);
    join(&mut lab("other"), "physics", &mut second);
    first.merge(&second.circles).unwrap();
    second.merge(&first.circles).unwrap();
    assert_eq!(first.circles.names, second.circles.names);
    assert_eq!(Vec::from_iter(first.circles.names.values()), ["physics-2", "physics-3"]);
}

#[test]
fn an_invited_neighbour_keeps_its_pair_and_a_revoked_one_gets_none() {
    for revoked in [false, true] {
        let (id, [_, mut east, mut west]) = circle();
        let lab = Some(west.fingerprint.clone());
        let member =
            RosterMember { name: "rui".into(), role: MemberRole::Neighbour, lab, revoked, ..RosterMember::default() };
        east.roster.members.insert("key".into(), member);
        let before = east.roster.clone();
        assert!(!greet(&id, &mut west, &mut east) && !greet(&id, &mut east, &mut west));
        west.leave(&id, 3).unwrap();
        send_greeting(&id, &west, &mut east);
        assert_eq!(east.roster, before);
    }
}

#[test]
fn no_port_is_reported_only_if_both_labs_fail_to_connect_at_the_same_time() {
    for (asked_at, state) in [(5, PairState::Unreached), (15, PairState::MutuallyUnreachable)] {
        let (id, [hub, mut east, mut west]) = circle();
        west.circles.reachability_mut(&east.fingerprint).unreachable_since = Some(0);
        east.circles.reachability_mut(&west.fingerprint).unreachable_since = Some(10);
        let mut last = Default::default();
        record_contact(&mut last, &west.fingerprint, &west.greeting(&id, &hub.fingerprint), asked_at);
        let last_contacts = record_contact(&mut last, &east.fingerprint, &east.greeting(&id, &hub.fingerprint), 20);
        east.apply_last_contacts(&CircleGreeting { last_contacts, ..hub.greeting(&id, &east.fingerprint) }, 0, 20);
        assert_eq!(east.pair_state(&west.fingerprint), state);
    }
}

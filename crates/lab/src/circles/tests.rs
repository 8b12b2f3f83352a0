//! The rules of circles, between labs in memory.

use super::greeting::{Greeting, Stance};
use super::lab::Lab;
use super::list::{MAX_LABS, Signed};
use super::overview::PairState;
use super::serving::sightings;
use crate::roster::{Member, Role};

fn lab(name: &str) -> Lab {
    let made = rcgen::generate_simple_self_signed(Vec::<String>::new()).unwrap();
    let authority = (made.cert.pem(), made.signing_key.serialize_pem());
    let mut lab = Lab { own: mutirao_auth::fingerprint(made.cert.der()), authority, ..Lab::default() };
    lab.roster.name = name.to_owned();
    lab
}

fn list(lab: &Lab, id: &str) -> Signed {
    lab.circles.known[id].signed.clone()
}

fn join(founder: &mut Lab, name: &str, joiner: &mut Lab) -> String {
    let id = founder.found(name, 1).unwrap().id;
    assert!(founder.enrol(&id, &joiner.own, &joiner.roster.name, &[], 2).unwrap());
    joiner.enter(list(founder, &id)).unwrap();
    id
}

/// The founder and two members, which have not met.
fn circle() -> (String, [Lab; 3]) {
    let [mut hub, mut east, mut west] = ["hub", "east", "west"].map(lab);
    join(&mut hub, "physics", &mut east);
    let id = join(&mut hub, "physics", &mut west);
    east.take_list(&id, &list(&hub, &id)).unwrap();
    (id, [hub, east, west])
}

fn tell(id: &str, from: &Lab, to: &mut Lab) -> Greeting {
    let greeting = Greeting { list: Some(list(from, id)), ..from.greeting(id, &to.own) };
    to.hear(&from.own, &greeting, 5).unwrap();
    greeting
}

/// Returns whether `from` calls `to` afterwards.
fn greet(id: &str, from: &mut Lab, to: &mut Lab) -> bool {
    let asked = tell(id, from, to);
    let has_token = to.let_call(&from.own, &asked, false, &[]).is_some();
    let answer = tell(id, to, from);
    from.call(&to.own, &answer, has_token, true)
}

fn names(lab: &Lab) -> Vec<&str> {
    lab.roster.names().map(|(name, _)| name).collect()
}

#[test]
fn the_first_to_get_through_calls_until_it_is_cut_off() {
    let (id, [_, mut east, mut west]) = circle();
    assert!(greet(&id, &mut west, &mut east) && !greet(&id, &mut east, &mut west));
    assert_eq!([names(&east), names(&west)], [["west@physics"], ["east@physics"]]);
    assert!(west.let_call(&east.own, &east.greeting(&id, &west.own), true, &[]).is_some());
    assert_eq!(west.stance(&id, &east.own), Stance::Open);
}

#[test]
fn of_two_labs_whose_requests_cross_one_calls() {
    let (id, [_, mut east, mut west]) = circle();
    let open = east.greeting(&id, &west.own);
    assert!(west.let_call(&east.own, &open, false, &[]).and(east.let_call(&west.own, &open, false, &[])).is_some());
    assert_ne!(east.call(&west.own, &open, true, false), west.call(&east.own, &open, true, false));
}

#[test]
fn older_foreign_oversized_and_unsound_lists_change_nothing() {
    let (id, [mut hub, mut east, west]) = circle();
    let older = list(&hub, &id);
    hub.remove(&id, &west.own, 3).unwrap();
    tell(&id, &hub, &mut east);
    let with = |labs: Vec<String>, signer: &Lab| {
        let mut list = hub.own_list(&id).unwrap();
        labs.iter().enumerate().for_each(|(number, lab)| list.add(lab, &number.to_string(), Vec::new(), 4));
        Signed::new(list, &signer.authority).unwrap()
    };
    let many = (0..600).map(|number| format!("{number:032}")).collect();
    for bad in [older, with(vec![west.own.clone()], &west), with(many, &hub), with(vec!["../up".into()], &hub)] {
        east.take_list(&id, &bad).unwrap();
        assert_eq!(list(&east, &id).digest, list(&hub, &id).digest);
    }
}

#[test]
fn a_full_circle_takes_nobody_and_its_list_is_valid() {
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
    hub.remove(&id, &west.own, 3).unwrap();
    tell(&id, &hub, &mut east);
    join(&mut restored, "physics", &mut lab("north"));
    join(&mut restored, "physics", &mut lab("south"));
    tell(&id, &restored, &mut east);
    assert!(!east.shares(&id, &west.own));
    greet(&id, &mut east, &mut restored);
    hub.merge(&restored.circles).unwrap();
    assert!([&east, &restored, &hub].iter().all(|lab| lab.others(&id).len() == 3 && !lab.shares(&id, &west.own)));
}

#[test]
fn a_removed_lab_that_ignores_it_is_not_admitted_and_needs_a_newer_invitation() {
    let (id, [mut hub, mut east, mut west]) = circle();
    greet(&id, &mut west, &mut east);
    let earlier = hub.found("physics", 10).unwrap();
    hub.remove(&id, &west.own, 20).unwrap();
    tell(&id, &hub, &mut east);
    let asked = tell(&id, &west, &mut east);
    assert!(east.let_call(&west.own, &asked, false, &[]).is_none() && names(&east).is_empty());
    let later = hub.found("physics", 20).unwrap();
    assert_eq!([earlier, later].map(|ticket| hub.honours(&ticket, Some(&west.own)).is_ok()), [false, true]);
}

#[test]
fn a_founder_can_neither_pass_a_name_on_nor_bring_back_a_lab_that_has_left() {
    let (id, [mut hub, mut east, mut west]) = circle();
    west.leave(&id, 3).unwrap();
    let mut changed = hub.own_list(&id).unwrap();
    changed.add(&west.own, "west", Vec::new(), 4);
    let namesake = lab("west");
    changed.labs.insert(namesake.own.clone(), changed.labs[&west.own].clone());
    hub.publish(changed).unwrap();
    assert!(!greet(&id, &mut hub, &mut west) && greet(&id, &mut hub, &mut east));
    assert_eq!(east.circles.name_of(&id, &namesake.own).unwrap(), "west-2@physics");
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
fn two_masters_that_have_given_one_name_to_two_circles_agree_on_others() {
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
        let lab = Some(west.own.clone());
        let member = Member { name: "rui".into(), role: Role::Neighbour, lab, revoked, ..Member::default() };
        east.roster.members.insert("key".into(), member);
        let before = east.roster.clone();
        assert!(!greet(&id, &mut west, &mut east) && !greet(&id, &mut east, &mut west));
        west.leave(&id, 3).unwrap();
        tell(&id, &west, &mut east);
        assert_eq!(east.roster, before);
    }
}

#[test]
fn a_pair_lacks_a_port_only_if_both_have_missed_each_other_at_one_time() {
    for (asked_at, state) in [(5, PairState::Unreached), (15, PairState::NoPort)] {
        let (id, [hub, mut east, mut west]) = circle();
        west.circles.note(&east.own).missed_since = Some(0);
        east.circles.note(&west.own).missed_since = Some(10);
        let mut last = Default::default();
        sightings(&mut last, &west.own, &west.greeting(&id, &hub.own), asked_at);
        let sightings = sightings(&mut last, &east.own, &east.greeting(&id, &hub.own), 20);
        east.hear_of_others(&Greeting { sightings, ..hub.greeting(&id, &east.own) }, 0, 20);
        assert_eq!(east.state_of(&west.own), state);
    }
}

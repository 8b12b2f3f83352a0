//! Tests with masters and workers of the classroom, which know no leases or recalls and use other forms of messages.

use mutirao_wire::{LoanForm, LoanState, Release, ReleaseAnswer, Returned};

use super::*;
use crate::whole::{Notice, UNHEARD_FOR};

const HOST: [u8; 4] = [10, 0, 0, 7];

/// A stranger asks for workers. `known`: its heartbeats are heard.
fn stranger(known: bool, needed: u32, workers: &[&str]) -> Asked {
    let mut asked = asked(needed, workers);
    asked.from = IpAddr::from(HOST);
    asked.request.native = None;
    asked.request.master = known.then(|| id("MASTER_7"));
    asked.request.address = Some(address("10.0.0.7:21201"));
    asked.known = known.then(|| Neighbour { native: false, member: false, ..neighbour("MASTER_7", 9107) });
    asked
}

/// An owner that has lent these workers to a stranger.
fn lent(known: bool, workers: &[&str], native: bool) -> Harness {
    let config = LoanConfig { keep: 0, ..LoanConfig::default() };
    let mut harness = Harness::with("B", 9102, config);
    let mut asked = stranger(known, workers.len() as u32, workers);
    for one in &mut asked.candidates {
        one.native = native;
    }
    harness.loans.asked(asked, at(0));
    let effects = harness.effects();
    let effects = harness.agree(effects);
    for (_, order) in orders(&effects) {
        assert_eq!(order.native.is_some(), native);
        assert_eq!(order.target, Some(address("10.0.0.7:21201")));
        assert!(order.registers, "the borrower is a stranger that uses envelopes");
    }
    let LoanAnswer::Accepted { workers: offered, .. } = answer_of(&effects) else { panic!() };
    assert!(offered.iter().all(|offer| offer.terms.is_none()), "strangers do not know terms");
    harness
}

fn state_of(harness: &Harness, worker: &str) -> LoanState {
    harness.view(worker).unwrap().status
}

#[test]
fn a_stranger_is_answered_within_five_seconds_whatever_the_group_does() {
    let mut harness = Harness::new("B", 9102);
    harness.loans.asked(stranger(true, 1, &["w1", "w2"]), at(0));
    let effects = harness.pass(at(5_000));
    assert!(matches!(answer_of(&effects), LoanAnswer::Accepted { .. }));
}

#[test]
fn workers_register_at_strangers_of_2026_1_and_at_nobody_else() {
    let registers = |asked: Asked| {
        let mut harness = Harness::with("B", 9102, LoanConfig { keep: 0, ..LoanConfig::default() });
        harness.loans.asked(asked, at(0));
        let effects = harness.effects();
        orders(&harness.agree(effects))[0].1.registers
    };
    assert!(registers(stranger(true, 1, &["w1"])));
    let mut older = stranger(true, 1, &["w1"]);
    older.request.dialect = Some(LoanForm::Older);
    assert!(!registers(older), "in protocol 2025/2 the worker says ALIVE instead");
    assert!(!registers(asked(1, &["w1"])), "a native borrower knows who comes");
}

#[test]
fn a_stranger_gets_workers_that_run_query() {
    let mut harness = Harness::new("B", 9102);
    let mut asked = stranger(true, 1, &["w1", "w2"]);
    for one in &mut asked.candidates {
        one.services = vec![service("sleep")];
    }
    harness.loans.asked(asked, at(0));
    assert_eq!(refusal_of(&harness.effects()), "no_workers_available");
}

#[test]
fn its_heartbeats_renew_and_its_silence_ends_the_loan() {
    let mut harness = lent(true, &["w1"], false);
    harness.loans.left(&id("w1"), at(100));
    assert_eq!(state_of(&harness, "w1"), LoanState::Active, "its departure is all that this master sees");
    for ms in (10_000..100_000).step_by(10_000) {
        harness.pass(at(ms));
        harness.loans.peer_alive(&id("MASTER_7"), at(ms));
        assert_eq!(state_of(&harness, "w1"), LoanState::Active);
    }
    harness.pass(at(121_499));
    assert_eq!(state_of(&harness, "w1"), LoanState::Active);
    harness.pass(at(121_500));
    assert_eq!(state_of(&harness, "w1"), LoanState::Ended);
}

#[test]
fn one_that_is_never_heard_has_an_open_ended_loan_that_ends_some_day() {
    let mut harness = lent(false, &["w1"], false);
    harness.loans.left(&id("w1"), at(100));
    let view = harness.loans.answer(None, Default::default(), at(100)).loans.remove(0);
    assert_eq!((view.lease, view.peer.as_str()), (None, "10.0.0.7:21201"));
    harness.pass(at(0) + UNHEARD_FOR);
    assert_eq!(state_of(&harness, "w1"), LoanState::Active);
    harness.pass(at(0) + UNHEARD_FOR + seconds(2));
    assert_eq!(state_of(&harness, "w1"), LoanState::Ended);
}

#[test]
fn one_that_nobody_calls_lives_by_its_own_heartbeats_and_its_silence_ends_the_loan() {
    let mut stranger = stranger(false, 1, &["w1"]);
    stranger.request.master = Some(id("MASTER_7"));
    // A native worker would come back after ten minutes.
    for one in &mut stranger.candidates {
        one.native = false;
    }
    let mut harness = Harness::with("B", 9102, LoanConfig { keep: 0, ..LoanConfig::default() });
    harness.loans.asked(stranger, at(0));
    let effects = harness.effects();
    harness.agree(effects);
    harness.loans.left(&id("w1"), at(100));
    let lease = |harness: &Harness| harness.loans.answer(None, Default::default(), harness.now).loans.remove(0).lease;
    // Neither another id at its host counts, nor its id at another host.
    harness.loans.borrower_heard(&id("MASTER_8"), IpAddr::from(HOST), at(1_000));
    harness.loans.borrower_heard(&id("MASTER_7"), IpAddr::from([10, 6, 6, 6]), at(1_000));
    assert_eq!(lease(&harness), None, "it was not heard");
    for second in (10..4000).step_by(10) {
        harness.pass(at(second * 1000));
        harness.loans.borrower_heard(&id("MASTER_7"), IpAddr::from(HOST), harness.now);
        assert_eq!(lease(&harness), Some(seconds(30)), "{second} s");
    }
    harness.pass(at(3_990_000 + 31_499));
    assert_eq!(state_of(&harness, "w1"), LoanState::Active);
    harness.pass(at(3_990_000 + 31_500));
    assert_eq!(state_of(&harness, "w1"), LoanState::Ended);
}

#[test]
fn the_heartbeats_of_a_native_borrower_renew_nothing() {
    let mut harness = Harness::with("B", 9102, LoanConfig { keep: 0, ..LoanConfig::default() });
    harness.loans.asked(asked(1, &["w1"]), at(0));
    let effects = harness.effects();
    harness.agree(effects);
    harness.loans.left(&id("w1"), at(100));
    for second in 1..=31 {
        harness.pass(at(second * 1000));
        harness.loans.borrower_heard(&id("A"), IpAddr::from([10, 0, 0, 1]), harness.now);
    }
    harness.pass(at(31_500));
    assert_eq!(state_of(&harness, "w1"), LoanState::Ended, "its lease is over");
}

#[test]
fn a_native_worker_that_does_not_come_back_is_not_counted_as_lent_for_ever() {
    for (known, native, ends) in [(true, true, true), (true, false, false), (false, true, true), (false, false, false)]
    {
        let mut harness = lent(known, &["w1"], native);
        harness.loans.left(&id("w1"), at(100));
        for second in 1..=663 {
            harness.pass(at(second * 1000));
            harness.loans.peer_alive(&id("MASTER_7"), at(second * 1000));
            assert!(second > 660 || state_of(&harness, "w1") == LoanState::Active, "{second} s");
        }
        assert_eq!(state_of(&harness, "w1") == LoanState::Ended, ends, "a foreign one may stay");
    }
}

#[test]
fn a_worker_that_never_goes_to_it_is_taken_back() {
    let mut harness = lent(true, &["w1"], false);
    assert!(harness.pass(at(10_000)).iter().any(|effect| matches!(effect, Effect::Notice(Notice::TakeBack { .. }))));
}

/// Course test S3-CT08.
#[test]
fn when_it_dies_its_loans_are_over() {
    let mut harness = lent(true, &["w1"], false);
    harness.loans.left(&id("w1"), at(100));
    harness.loans.peer_timeout(&id("MASTER_7"), at(1_000));
    assert_eq!((state_of(&harness, "w1"), harness.loans.counts().0), (LoanState::Ended, 0));
    harness.loans.home(&id("w1"), None, 0, at(2_000));
    harness.effects();
    harness.loans.asked(stranger(true, 1, &["w1", "w2"]), at(7_000));
    assert!(!proposals(&harness.effects()).is_empty(), "it can be lent again");
}

#[test]
fn a_saturated_owner_does_not_recall_from_a_stranger() {
    let mut harness = lent(true, &["w1"], true);
    harness.loans.left(&id("w1"), at(100));
    harness.loans.load(saturated(101, 4), at(200));
    assert_eq!(actions(&harness.effects()), []);
    assert!(harness.loans.wants_neighbours(at(200)), "now it has to ask");
}

#[test]
fn command_release_is_acknowledged_and_completed_once() {
    let mut harness = lent(false, &["w1", "w2"], false);
    harness.loans.left(&id("w1"), at(10));
    harness.loans.left(&id("w2"), at(10));
    let master = Some(id("10.0.0.7:21201"));
    let release = Release { master, workers: vec![id("w1"), id("w2"), id("w9")] };
    harness.loans.released(reply(8, "x"), None, IpAddr::from([10, 6, 6, 6]), release.clone(), at(900));
    harness.effects();
    assert_eq!(state_of(&harness, "w1"), LoanState::Active, "another host cannot give the worker back");
    harness.loans.released(reply(6, "x"), None, IpAddr::from(HOST), release, at(1_000));
    let effects = harness.effects();
    let Effect::Answer { body: Body::ReleaseAnswer(answer), .. } = &effects[0] else { panic!("{effects:?}") };
    assert_eq!((answer.completed, answer.workers.len()), (false, 3));
    assert_eq!(state_of(&harness, "w1"), LoanState::Returning);
    harness.loans.home(&id("w1"), None, 0, at(2_000));
    let completed = |effects: Vec<Effect>| {
        effects.into_iter().find_map(|effect| match effect {
            Effect::Notice(Notice::Completed { link, answer, .. }) => Some((link, answer)),
            _ => None,
        })
    };
    let answer = |worker| ReleaseAnswer { master: Some(id("B")), workers: vec![id(worker)], completed: true };
    assert_eq!(completed(harness.effects()), None, "others may come at the same time");
    assert_eq!(completed(harness.pass(at(2_300))), Some((LinkId(6), answer("w1"))));
    harness.loans.home(&id("w2"), None, 0, at(3_000));
    assert_eq!(
        completed(harness.pass(at(3_300))),
        Some((LinkId(6), answer("w2"))),
        "workers that come later are reported in another line"
    );
    harness.loans.home(&id("w2"), None, 0, at(4_000));
    assert_eq!(completed(harness.pass(at(5_000))), None);
    assert_eq!(harness.traces.iter().filter(|(out, kind, ..)| *out && *kind == "release_completed").count(), 2);
}

#[test]
fn workers_that_come_home_together_are_told_of_by_one_line() {
    let mut harness = lent(false, &["w1", "w2"], false);
    harness.loans.left(&id("w1"), at(10));
    harness.loans.left(&id("w2"), at(10));
    let release = Release { master: None, workers: vec![id("w1"), id("w2")] };
    harness.loans.released(reply(6, "x"), None, IpAddr::from(HOST), release, at(1_000));
    harness.effects();
    harness.loans.home(&id("w2"), None, 0, at(2_000));
    let early = harness.pass(at(2_100));
    assert!(
        !early.iter().any(|effect| matches!(effect, Effect::Notice(Notice::Completed { .. }))),
        "others may follow: {early:?}"
    );
    harness.loans.home(&id("w1"), None, 0, at(2_100));
    harness.effects();
    let told: Vec<Vec<ServerId>> = (harness.pass(at(9_000)).into_iter())
        .filter_map(|effect| match effect {
            Effect::Notice(Notice::Completed { answer, .. }) => Some(answer.workers),
            _ => None,
        })
        .collect();
    assert_eq!(told, [vec![id("w2"), id("w1")]]);
}

#[test]
fn a_release_whose_link_is_gone_is_not_completed() {
    let mut harness = lent(false, &["w1"], false);
    harness.loans.left(&id("w1"), at(10));
    let release = Release { master: None, workers: vec![id("w1")] };
    harness.loans.released(reply(6, "x"), None, IpAddr::from(HOST), release, at(1_000));
    harness.loans.link_closed(LinkId(6), at(1_100));
    harness.effects();
    harness.loans.home(&id("w1"), None, 0, at(2_000));
    assert!(
        !harness.pass(at(3_000)).iter().any(|effect| matches!(effect, Effect::Notice(Notice::Completed { .. }))),
        "the receiver is unknown"
    );
}

#[test]
fn a_release_of_somebody_who_says_who_he_is_is_completed_though_its_link_is_gone() {
    let mut harness = lent(false, &["w1"], false);
    harness.loans.left(&id("w1"), at(10));
    let release = Release { master: Some(id("SERVER_1")), workers: vec![id("w1")] };
    harness.loans.released(reply(6, "x"), None, IpAddr::from(HOST), release, at(1_000));
    harness.loans.link_closed(LinkId(6), at(1_100));
    harness.effects();
    harness.loans.home(&id("w1"), None, 0, at(2_000));
    let told = |effect: &Effect| matches!(effect, Effect::Notice(Notice::Completed { to: Some(to), .. }) if *to == id("SERVER_1"));
    assert_eq!(harness.pass(at(3_000)).iter().filter(|effect| told(effect)).count(), 1);
}

#[test]
fn notify_is_believed_of_the_host_that_has_the_worker() {
    let mut harness = lent(false, &["w1"], false);
    harness.loans.left(&id("w1"), at(10));
    let returned = Returned { worker: id("w1"), loan_id: None };
    harness.loans.returned(None, IpAddr::from([10, 6, 6, 6]), returned.clone(), None, at(20));
    assert_eq!(state_of(&harness, "w1"), LoanState::Active);
    harness.loans.returned(None, IpAddr::from(HOST), returned, None, at(30));
    assert_eq!(state_of(&harness, "w1"), LoanState::Returning);
}

fn foreign(worker: &str) -> Guest {
    let home = Some(address("10.0.0.7:21201"));
    let services = vec![service("query")];
    Guest { worker: id(worker), owner: None, lender: None, home, loan_id: None, epoch: None, native: false, services }
}

/// A borrower with these workers, lent by a master that speaks protocol 2025/2.
fn hosting(asks_back: bool, workers: &[&str]) -> Harness {
    let mut harness = Harness::new("A", 9101);
    harness.loans.load(saturated(150, 4), at(0));
    let lender = Neighbour { native: false, asks_back, member: false, ..neighbour("SERVER_2", 9107) };
    harness.loans.neighbours(vec![lender], at(0));
    let token = asks(&harness.effects())[0].0;
    let offers = workers.iter().map(|worker| OfferedWorker { worker: id(worker), address: None, terms: None });
    let master = Some(id("SERVER_2"));
    let offered = workers.len() as u32;
    harness.loans.answered(
        token,
        LoanAnswer::Accepted { master, offered, workers: offers.collect(), dialect: None },
        at(0),
    );
    for worker in workers {
        harness.loans.came(foreign(worker), at(100));
    }
    assert_eq!(actions(&harness.effects()), [], "strangers are not asked for leases");
    harness
}

#[test]
fn a_guest_of_a_stranger_has_no_lease_and_goes_home_by_return() {
    let mut harness = hosting(false, &["W-B1"]);
    assert_eq!(harness.loans.terms(&id("W-B1"), at(200)).unwrap().lease, None);
    assert_eq!(harness.pass(at(600_000)), []);
    harness.loans.load(calm(0), at(600_000));
    let effects = harness.effects();
    let Effect::Notice(Notice::Release { order, .. }) = &effects[0] else { panic!("{effects:?}") };
    assert_eq!((order.native.clone(), order.target.clone()), (None, Some(address("10.0.0.7:21201"))));
    // The worker asks once more before it leaves, and gets the order again.
    harness.loans.came(foreign("W-B1"), at(600_100));
    assert!(harness.effects().iter().any(|effect| matches!(effect, Effect::Notice(Notice::Release { .. }))));
    harness.loans.gone(&id("W-B1"), at(601_000));
    let effects = harness.effects();
    let Effect::Notice(Notice::Notify { to, .. }) = &effects[0] else { panic!("{effects:?}") };
    assert_eq!(to.address, Some(address("10.0.0.7:9107")));
}

#[test]
fn an_owner_of_2025_is_asked_before_its_workers_go() {
    let mut harness = hosting(true, &["W-B1", "W-B2"]);
    harness.loans.load(calm(0), at(1_000));
    let effects = harness.effects();
    let [Effect::Notice(Notice::GiveBack { token, release, .. })] = &effects[..] else { panic!("{effects:?}") };
    assert_eq!(release.workers, [id("W-B1"), id("W-B2")]);
    let answer = ReleaseAnswer { master: Some(id("SERVER_2")), workers: release.workers.clone(), completed: false };
    harness.loans.release_answered(*token, answer, at(1_100));
    let sent =
        harness.effects().iter().filter(|effect| matches!(effect, Effect::Notice(Notice::Release { .. }))).count();
    assert_eq!(sent, 2);
    // There is no answer, and the deadline passes.
    let mut harness = hosting(true, &["W-B1"]);
    harness.loans.load(calm(0), at(1_000));
    harness.effects();
    assert_eq!(harness.pass(at(5_999)), []);
    assert!(harness.pass(at(6_000)).iter().any(|effect| matches!(effect, Effect::Notice(Notice::Release { .. }))));
}

/// Course test S2-CT02: a guest that nobody asked for is served.
#[test]
fn an_uninvited_guest_is_given_work_before_it_is_sent_home() {
    let mut harness = Harness::new("A", 9101);
    harness.loans.load(calm(3), at(0));
    harness.loans.came(foreign("W-X"), at(0));
    assert_eq!(harness.effects(), []);
    assert_eq!(harness.loans.terms(&id("W-X"), at(0)).unwrap().lease, None);
    assert_eq!(harness.loans.borrower.borrows(), 0, "uninvited workers do not keep this master from lending");
    assert_eq!(harness.pass(at(9_999)), []);
    assert!(matches!(&harness.pass(at(10_000))[..], [Effect::Notice(Notice::Release { .. })]));
}

#[test]
fn a_foreign_worker_of_a_native_owner_is_on_the_loan_that_was_promised() {
    let mut harness = Harness::new("A", 9101);
    harness.loans.load(saturated(101, 4), at(0));
    harness.loans.neighbours(vec![neighbour("B", 9102)], at(0));
    let token = asks(&harness.effects())[0].0;
    let loan_id = LoanId::new("B-1").unwrap();
    let epoch = Epoch { generation: 0, counter: 1 };
    let terms = Some(OfferTerms { loan_id: loan_id.clone(), epoch, lease: seconds(30), agreed: false });
    let workers = vec![OfferedWorker { worker: id("W-B1"), address: None, terms }];
    harness.loans.answered(token, LoanAnswer::Accepted { master: None, offered: 1, workers, dialect: None }, at(0));
    harness.loans.came(foreign("W-B1"), at(100));
    let all = actions(&harness.effects());
    assert_eq!(all[0].2, LoanAction::Renew { loans: vec![loan_id] }, "so that the owner hears of it");
    harness.loans.came(foreign("W-B1"), at(200));
    assert_eq!(harness.loans.counts().1, 1, "its next ALIVE does not count as another guest");
    let effects = harness.pass(at(30_000));
    assert!(
        effects.iter().any(|effect| matches!(effect, Effect::Notice(Notice::Stop { .. }))),
        "the borrower must keep to the lease"
    );
}

/// A borrower to which the stranger SERVER_2 has offered one unnamed worker in the form of protocol 2025/2.
fn offered_nameless() -> Harness {
    let mut harness = Harness::new("A", 9101);
    harness.loans.load(saturated(150, 4), at(0));
    let lender = Neighbour { native: false, member: false, ..neighbour("SERVER_2", 9107) };
    harness.loans.neighbours(vec![lender], at(0));
    let token = asks(&harness.effects())[0].0;
    let master = Some(id("SERVER_2"));
    let dialect = Some(LoanForm::Older);
    harness.loans.answered(token, LoanAnswer::Accepted { master, offered: 1, workers: Vec::new(), dialect }, at(0));
    harness.effects();
    harness
}

#[test]
fn a_guest_that_was_promised_without_a_name_is_given_back_to_who_promised_it() {
    let mut harness = offered_nameless();
    let guest = Guest { home: None, owner: Some(id("somebody")), ..foreign("W-B1") };
    harness.loans.came(guest, at(100));
    harness.effects();
    assert_eq!(harness.loans.borrower.borrows(), 1, "it is the one that was promised, and no other is awaited");
    harness.loans.load(calm(0), at(1_000));
    let effects = harness.effects();
    let [Effect::Notice(Notice::GiveBack { token, to, release })] = &effects[..] else { panic!("{effects:?}") };
    assert_eq!((to.peer.as_str(), &to.address), ("SERVER_2", &Some(address("10.0.0.7:9107"))));
    assert_eq!(release.workers, [id("W-B1")]);
    harness.loans.failed(*token, "connection refused", at(1_100));
    let effects = harness.effects();
    let [Effect::Notice(Notice::Release { order, .. })] = &effects[..] else { panic!("{effects:?}") };
    assert_eq!((order.dialect, &order.target), (Some(LoanForm::Older), &Some(address("10.0.0.7:9107"))));
}

#[test]
fn a_guest_of_another_master_is_not_the_one_that_was_promised_without_a_name() {
    let mut harness = offered_nameless();
    let lender = Some(Party { peer: id("SERVER_3"), address: Some(address("10.0.0.8:9108")) });
    harness.loans.came(Guest { lender, home: None, owner: Some(id("SERVER_3")), ..foreign("W-C1") }, at(100));
    harness.effects();
    assert_eq!(harness.loans.borrower.borrows(), 1, "that one is still awaited");
    harness.loans.load(calm(0), at(10_200));
    harness.pass(at(10_200));
    let order = harness.loans.terms(&id("W-C1"), at(10_200)).unwrap();
    assert_eq!((order.owner, order.owner_address), (id("SERVER_3"), Some(address("10.0.0.8:9108"))));
}

#[test]
fn a_master_of_2025_is_asked_for_a_worker_too_that_comes_under_another_name() {
    let mut harness = offered_nameless();
    harness.pass(at(10_000));
    let lender = Some(Party { peer: id("SERVER_2"), address: Some(address("10.0.0.7:9107")) });
    harness.loans.came(Guest { lender, home: None, owner: Some(id("SERVER_2")), ..foreign("W-Z") }, at(10_100));
    harness.effects();
    harness.loans.load(calm(0), at(30_000));
    let effects = harness.effects();
    assert!(
        matches!(&effects[..], [Effect::Notice(Notice::GiveBack { to, .. })] if to.address.is_some()),
        "{effects:?}"
    );
}

/// A worker that understands only one form of order cannot say so. It simply asks for work again.
#[test]
fn a_worker_that_does_not_heed_an_order_is_told_in_another_form_on_its_next_loan_and_then_always_in_the_one_it_heeds() {
    let mut harness =
        Harness::with("B", 9102, LoanConfig { keep: 0, cooldown: Duration::ZERO, ..LoanConfig::default() });
    let mut now = 0;
    let mut lend = |away: u64| {
        now += 1_000_000;
        let mut asked = stranger(true, 1, &["w1"]);
        asked.candidates[0].native = false;
        harness.pass(at(now));
        harness.loans.asked(asked, at(now));
        let effects = harness.effects();
        let form = orders(&harness.agree(effects))[0].1.dialect;
        harness.loans.left(&id("w1"), at(now));
        harness.loans.home(&id("w1"), None, 0, at(now + away));
        harness.effects();
        form
    };
    let forms = [lend(1_000), lend(1_000), lend(1_000), lend(1_000), lend(20_000), lend(1_000), lend(1_000)];
    let [older, draft, envelope] = [LoanForm::Older, LoanForm::Draft, LoanForm::Envelope].map(Some);
    assert_eq!(forms, [None, older, draft, envelope, older, older, older]);
}

//! Tests with third-party classroom masters and workers, which support neither leases nor recalls and use other message
//! formats.

use mutirao_wire::{LoanForm, LoanState, Release, ReleaseAnswer, Returned};

use super::*;
use crate::whole::{LoanNotice, UNMONITORED_LOAN_LIMIT};

const HOST: [u8; 4] = [10, 0, 0, 7];

/// A third-party master's request for workers. `known` is true if its heartbeats are received.
fn third_party_request(known: bool, needed: u32, workers: &[&str]) -> IncomingLoanRequest {
    let mut asked = incoming_request(needed, workers);
    asked.from = IpAddr::from(HOST);
    asked.request.native = None;
    asked.request.master = known.then(|| id("MASTER_7"));
    asked.request.address = Some(address("10.0.0.7:21201"));
    asked.known = known.then(|| LoanPeer { native: false, member: false, ..loan_peer("MASTER_7", 9107) });
    asked
}

/// A lender that has lent these workers to a third-party master.
fn lent(known: bool, workers: &[&str], native: bool) -> WholeLoanHarness {
    let config = LoanConfig { keep: 0, ..LoanConfig::default() };
    let mut harness = WholeLoanHarness::with("B", 9102, config);
    let mut asked = third_party_request(known, workers.len() as u32, workers);
    for one in &mut asked.candidates {
        one.native = native;
    }
    harness.loans.on_loan_request(asked, at(0));
    let effects = harness.effects();
    let effects = harness.agree(effects);
    for (_, order) in move_commands(&effects) {
        assert_eq!(order.native.is_some(), native);
        assert_eq!(order.target, Some(address("10.0.0.7:21201")));
        assert!(order.registers, "the borrower is a third-party master that uses envelopes");
    }
    let LoanAnswer::Accepted { workers: offered, .. } = answer_of(&effects) else { panic!() };
    assert!(offered.iter().all(|offer| offer.terms.is_none()), "third-party masters do not know terms");
    harness
}

fn state_of(harness: &WholeLoanHarness, worker: &str) -> LoanState {
    harness.view(worker).unwrap().status
}

#[test]
fn a_third_party_master_is_answered_within_five_seconds_whatever_the_group_does() {
    let mut harness = WholeLoanHarness::new("B", 9102);
    harness.loans.on_loan_request(third_party_request(true, 1, &["w1", "w2"]), at(0));
    let effects = harness.advance_to(at(5_000));
    assert!(matches!(answer_of(&effects), LoanAnswer::Accepted { .. }));
}

#[test]
fn workers_register_only_at_third_party_masters_of_2026_1() {
    let registers = |asked: IncomingLoanRequest| {
        let mut harness = WholeLoanHarness::with("B", 9102, LoanConfig { keep: 0, ..LoanConfig::default() });
        harness.loans.on_loan_request(asked, at(0));
        let effects = harness.effects();
        move_commands(&harness.agree(effects))[0].1.registers
    };
    assert!(registers(third_party_request(true, 1, &["w1"])));
    let mut older = third_party_request(true, 1, &["w1"]);
    older.request.dialect = Some(LoanForm::Older);
    assert!(!registers(older), "in protocol 2025/2 the worker says ALIVE instead");
    assert!(!registers(incoming_request(1, &["w1"])), "a native borrower knows who comes");
}

#[test]
fn a_third_party_master_gets_workers_that_run_query() {
    let mut harness = WholeLoanHarness::new("B", 9102);
    let mut asked = third_party_request(true, 1, &["w1", "w2"]);
    for one in &mut asked.candidates {
        one.services = vec![service("sleep")];
    }
    harness.loans.on_loan_request(asked, at(0));
    assert_eq!(refusal_of(&harness.effects()), "no_workers_available");
}

#[test]
fn borrower_heartbeats_renew_the_loan_and_silence_ends_it() {
    let mut harness = lent(true, &["w1"], false);
    harness.loans.on_worker_left(&id("w1"), at(100));
    assert_eq!(state_of(&harness, "w1"), LoanState::Active, "its departure is all that this master sees");
    for ms in (10_000..100_000).step_by(10_000) {
        harness.advance_to(at(ms));
        harness.loans.peer_alive(&id("MASTER_7"), at(ms));
        assert_eq!(state_of(&harness, "w1"), LoanState::Active);
    }
    harness.advance_to(at(121_499));
    assert_eq!(state_of(&harness, "w1"), LoanState::Active);
    harness.advance_to(at(121_500));
    assert_eq!(state_of(&harness, "w1"), LoanState::Ended);
}

#[test]
fn a_borrower_without_heartbeats_has_an_open_ended_loan_that_eventually_ends() {
    let mut harness = lent(false, &["w1"], false);
    harness.loans.on_worker_left(&id("w1"), at(100));
    let view = harness.loans.answer(None, Default::default(), at(100)).loans.remove(0);
    assert_eq!((view.lease, view.peer.as_str()), (None, "10.0.0.7:21201"));
    harness.advance_to(at(0) + UNMONITORED_LOAN_LIMIT);
    assert_eq!(state_of(&harness, "w1"), LoanState::Active);
    harness.advance_to(at(0) + UNMONITORED_LOAN_LIMIT + seconds(2));
    assert_eq!(state_of(&harness, "w1"), LoanState::Ended);
}

#[test]
fn an_unmonitored_borrower_keeps_its_loan_only_by_sending_heartbeats() {
    let mut third_party = third_party_request(false, 1, &["w1"]);
    third_party.request.master = Some(id("MASTER_7"));
    // Use a third-party worker, because a native one would come home by itself after ten minutes.
    for one in &mut third_party.candidates {
        one.native = false;
    }
    let mut harness = WholeLoanHarness::with("B", 9102, LoanConfig { keep: 0, ..LoanConfig::default() });
    harness.loans.on_loan_request(third_party, at(0));
    let effects = harness.effects();
    harness.agree(effects);
    harness.loans.on_worker_left(&id("w1"), at(100));
    let lease =
        |harness: &WholeLoanHarness| harness.loans.answer(None, Default::default(), harness.now).loans.remove(0).lease;
    // A heartbeat counts only if both its id and its host match the borrower's.
    harness.loans.on_borrower_heartbeat(&id("MASTER_8"), IpAddr::from(HOST), at(1_000));
    harness.loans.on_borrower_heartbeat(&id("MASTER_7"), IpAddr::from([10, 6, 6, 6]), at(1_000));
    assert_eq!(lease(&harness), None, "it was not heard");
    for second in (10..4000).step_by(10) {
        harness.advance_to(at(second * 1000));
        harness.loans.on_borrower_heartbeat(&id("MASTER_7"), IpAddr::from(HOST), harness.now);
        assert_eq!(lease(&harness), Some(seconds(30)), "{second} s");
    }
    harness.advance_to(at(3_990_000 + 31_499));
    assert_eq!(state_of(&harness, "w1"), LoanState::Active);
    harness.advance_to(at(3_990_000 + 31_500));
    assert_eq!(state_of(&harness, "w1"), LoanState::Ended);
}

#[test]
fn the_heartbeats_of_a_native_borrower_renew_nothing() {
    let mut harness = WholeLoanHarness::with("B", 9102, LoanConfig { keep: 0, ..LoanConfig::default() });
    harness.loans.on_loan_request(incoming_request(1, &["w1"]), at(0));
    let effects = harness.effects();
    harness.agree(effects);
    harness.loans.on_worker_left(&id("w1"), at(100));
    for second in 1..=31 {
        harness.advance_to(at(second * 1000));
        harness.loans.on_borrower_heartbeat(&id("A"), IpAddr::from([10, 0, 0, 1]), harness.now);
    }
    harness.advance_to(at(31_500));
    assert_eq!(state_of(&harness, "w1"), LoanState::Ended, "the lease expired");
}

#[test]
fn a_native_worker_that_does_not_come_back_is_not_counted_as_lent_for_ever() {
    for (known, native, ends) in [(true, true, true), (true, false, false), (false, true, true), (false, false, false)]
    {
        let mut harness = lent(known, &["w1"], native);
        harness.loans.on_worker_left(&id("w1"), at(100));
        for second in 1..=663 {
            harness.advance_to(at(second * 1000));
            harness.loans.peer_alive(&id("MASTER_7"), at(second * 1000));
            assert!(second > 660 || state_of(&harness, "w1") == LoanState::Active, "{second} s");
        }
        assert_eq!(state_of(&harness, "w1") == LoanState::Ended, ends, "a foreign one may stay");
    }
}

#[test]
fn a_worker_that_never_leaves_is_taken_back() {
    let mut harness = lent(true, &["w1"], false);
    assert!(
        harness
            .advance_to(at(10_000))
            .iter()
            .any(|effect| matches!(effect, LoanEffect::Notice(LoanNotice::CancelMove { .. })))
    );
}

/// Course test S3-CT08.
#[test]
fn loans_end_when_the_borrower_dies() {
    let mut harness = lent(true, &["w1"], false);
    harness.loans.on_worker_left(&id("w1"), at(100));
    harness.loans.peer_timeout(&id("MASTER_7"), at(1_000));
    assert_eq!((state_of(&harness, "w1"), harness.loans.counts().0), (LoanState::Ended, 0));
    harness.loans.on_worker_home(&id("w1"), None, 0, at(2_000));
    harness.effects();
    harness.loans.on_loan_request(third_party_request(true, 1, &["w1", "w2"]), at(7_000));
    assert!(!proposals(&harness.effects()).is_empty(), "it can be lent again");
}

#[test]
fn a_saturated_lender_does_not_recall_from_a_third_party_master() {
    let mut harness = lent(true, &["w1"], true);
    harness.loans.on_worker_left(&id("w1"), at(100));
    harness.loans.set_load(saturated(101, 4), at(200));
    assert_eq!(actions(&harness.effects()), []);
    assert!(harness.loans.needs_round(at(200)), "now it has to ask");
}

#[test]
fn command_release_is_acknowledged_and_completed_once() {
    let mut harness = lent(false, &["w1", "w2"], false);
    harness.loans.on_worker_left(&id("w1"), at(10));
    harness.loans.on_worker_left(&id("w2"), at(10));
    let master = Some(id("10.0.0.7:21201"));
    let release = Release { master, workers: vec![id("w1"), id("w2"), id("w9")] };
    harness.loans.on_release_command(reply(8, "x"), None, IpAddr::from([10, 6, 6, 6]), release.clone(), at(900));
    harness.effects();
    assert_eq!(state_of(&harness, "w1"), LoanState::Active, "another host cannot give the worker back");
    harness.loans.on_release_command(reply(6, "x"), None, IpAddr::from(HOST), release, at(1_000));
    let effects = harness.effects();
    let LoanEffect::Answer { body: Body::ReleaseAnswer(answer), .. } = &effects[0] else { panic!("{effects:?}") };
    assert_eq!((answer.completed, answer.workers.len()), (false, 3));
    assert_eq!(state_of(&harness, "w1"), LoanState::Returning);
    harness.loans.on_worker_home(&id("w1"), None, 0, at(2_000));
    let completed = |effects: Vec<LoanEffect>| {
        effects.into_iter().find_map(|effect| match effect {
            LoanEffect::Notice(LoanNotice::ReleaseCompleted { link, answer, .. }) => Some((link, answer)),
            _ => None,
        })
    };
    let answer = |worker| ReleaseAnswer { master: Some(id("B")), workers: vec![id(worker)], completed: true };
    assert_eq!(completed(harness.effects()), None, "others may come at the same time");
    assert_eq!(completed(harness.advance_to(at(2_300))), Some((LinkId(6), answer("w1"))));
    harness.loans.on_worker_home(&id("w2"), None, 0, at(3_000));
    assert_eq!(
        completed(harness.advance_to(at(3_300))),
        Some((LinkId(6), answer("w2"))),
        "workers that come later are reported in another line"
    );
    harness.loans.on_worker_home(&id("w2"), None, 0, at(4_000));
    assert_eq!(completed(harness.advance_to(at(5_000))), None);
    assert_eq!(harness.traces.iter().filter(|(out, kind, ..)| *out && *kind == "release_completed").count(), 2);
}

#[test]
fn workers_that_return_together_are_reported_in_one_line() {
    let mut harness = lent(false, &["w1", "w2"], false);
    harness.loans.on_worker_left(&id("w1"), at(10));
    harness.loans.on_worker_left(&id("w2"), at(10));
    let release = Release { master: None, workers: vec![id("w1"), id("w2")] };
    harness.loans.on_release_command(reply(6, "x"), None, IpAddr::from(HOST), release, at(1_000));
    harness.effects();
    harness.loans.on_worker_home(&id("w2"), None, 0, at(2_000));
    let early = harness.advance_to(at(2_100));
    assert!(
        !early.iter().any(|effect| matches!(effect, LoanEffect::Notice(LoanNotice::ReleaseCompleted { .. }))),
        "others may follow: {early:?}"
    );
    harness.loans.on_worker_home(&id("w1"), None, 0, at(2_100));
    harness.effects();
    let reported: Vec<Vec<ServerId>> = (harness.advance_to(at(9_000)).into_iter())
        .filter_map(|effect| match effect {
            LoanEffect::Notice(LoanNotice::ReleaseCompleted { answer, .. }) => Some(answer.workers),
            _ => None,
        })
        .collect();
    assert_eq!(reported, [vec![id("w2"), id("w1")]]);
}

#[test]
fn a_release_whose_link_is_gone_is_not_completed() {
    let mut harness = lent(false, &["w1"], false);
    harness.loans.on_worker_left(&id("w1"), at(10));
    let release = Release { master: None, workers: vec![id("w1")] };
    harness.loans.on_release_command(reply(6, "x"), None, IpAddr::from(HOST), release, at(1_000));
    harness.loans.on_link_closed(LinkId(6), at(1_100));
    harness.effects();
    harness.loans.on_worker_home(&id("w1"), None, 0, at(2_000));
    assert!(
        !harness
            .advance_to(at(3_000))
            .iter()
            .any(|effect| matches!(effect, LoanEffect::Notice(LoanNotice::ReleaseCompleted { .. }))),
        "the receiver is unknown"
    );
}

#[test]
fn a_release_with_a_sender_id_is_completed_though_its_link_is_gone() {
    let mut harness = lent(false, &["w1"], false);
    harness.loans.on_worker_left(&id("w1"), at(10));
    let release = Release { master: Some(id("SERVER_1")), workers: vec![id("w1")] };
    harness.loans.on_release_command(reply(6, "x"), None, IpAddr::from(HOST), release, at(1_000));
    harness.loans.on_link_closed(LinkId(6), at(1_100));
    harness.effects();
    harness.loans.on_worker_home(&id("w1"), None, 0, at(2_000));
    let is_report = |effect: &LoanEffect| matches!(effect, LoanEffect::Notice(LoanNotice::ReleaseCompleted { to: Some(to), .. }) if *to == id("SERVER_1"));
    assert_eq!(harness.advance_to(at(3_000)).iter().filter(|effect| is_report(effect)).count(), 1);
}

#[test]
fn a_return_notice_is_trusted_from_the_borrowers_host() {
    let mut harness = lent(false, &["w1"], false);
    harness.loans.on_worker_left(&id("w1"), at(10));
    let returned = Returned { worker: id("w1"), loan_id: None };
    harness.loans.on_worker_returned(None, IpAddr::from([10, 6, 6, 6]), returned.clone(), None, at(20));
    assert_eq!(state_of(&harness, "w1"), LoanState::Active);
    harness.loans.on_worker_returned(None, IpAddr::from(HOST), returned, None, at(30));
    assert_eq!(state_of(&harness, "w1"), LoanState::Returning);
}

fn third_party_worker(worker: &str) -> ArrivingWorker {
    let home = Some(address("10.0.0.7:21201"));
    let services = vec![service("query")];
    ArrivingWorker {
        worker: id(worker),
        owner: None,
        lender: None,
        home,
        loan_id: None,
        epoch: None,
        native: false,
        services,
    }
}

/// A borrower with these workers, lent by a master that speaks protocol 2025/2.
fn with_borrowed(needs_release_command: bool, workers: &[&str]) -> WholeLoanHarness {
    let mut harness = WholeLoanHarness::new("A", 9101);
    harness.loans.set_load(saturated(150, 4), at(0));
    let lender = LoanPeer {
        native: false,
        expects_release: needs_release_command,
        member: false,
        ..loan_peer("SERVER_2", 9107)
    };
    harness.loans.start_round(vec![lender], at(0));
    let token = worker_requests(&harness.effects())[0].0;
    let offers = workers.iter().map(|worker| OfferedWorker { worker: id(worker), address: None, terms: None });
    let master = Some(id("SERVER_2"));
    let offered = workers.len() as u32;
    harness.loans.on_loan_answer(
        token,
        LoanAnswer::Accepted { master, offered, workers: offers.collect(), dialect: None },
        at(0),
    );
    for worker in workers {
        harness.loans.on_worker_arrived(third_party_worker(worker), at(100));
    }
    assert_eq!(actions(&harness.effects()), [], "third-party masters are not asked for leases");
    harness
}

#[test]
fn a_borrowed_worker_of_a_third_party_master_has_no_lease_and_goes_home_by_return() {
    let mut harness = with_borrowed(false, &["W-B1"]);
    assert_eq!(harness.loans.terms(&id("W-B1"), at(200)).unwrap().lease, None);
    assert_eq!(harness.advance_to(at(600_000)), []);
    harness.loans.set_load(unsaturated(0), at(600_000));
    let effects = harness.effects();
    let LoanEffect::Notice(LoanNotice::Release { order, .. }) = &effects[0] else { panic!("{effects:?}") };
    assert_eq!((order.native.clone(), order.target.clone()), (None, Some(address("10.0.0.7:21201"))));
    // The worker asks for work once more before it leaves, so the return command is resent.
    harness.loans.on_worker_arrived(third_party_worker("W-B1"), at(600_100));
    assert!(harness.effects().iter().any(|effect| matches!(effect, LoanEffect::Notice(LoanNotice::Release { .. }))));
    harness.loans.on_borrowed_worker_gone(&id("W-B1"), at(601_000));
    let effects = harness.effects();
    let LoanEffect::Notice(LoanNotice::NotifyReturned { to, .. }) = &effects[0] else { panic!("{effects:?}") };
    assert_eq!(to.address, Some(address("10.0.0.7:9107")));
}

#[test]
fn a_lender_of_2025_is_asked_before_its_workers_go() {
    let mut harness = with_borrowed(true, &["W-B1", "W-B2"]);
    harness.loans.set_load(unsaturated(0), at(1_000));
    let effects = harness.effects();
    let [LoanEffect::Notice(LoanNotice::SendRelease { token, release, .. })] = &effects[..] else {
        panic!("{effects:?}")
    };
    assert_eq!(release.workers, [id("W-B1"), id("W-B2")]);
    let answer = ReleaseAnswer { master: Some(id("SERVER_2")), workers: release.workers.clone(), completed: false };
    harness.loans.on_release_answer(*token, answer, at(1_100));
    let sent = harness
        .effects()
        .iter()
        .filter(|effect| matches!(effect, LoanEffect::Notice(LoanNotice::Release { .. })))
        .count();
    assert_eq!(sent, 2);
    // There is no answer, and the deadline passes.
    let mut harness = with_borrowed(true, &["W-B1"]);
    harness.loans.set_load(unsaturated(0), at(1_000));
    harness.effects();
    assert_eq!(harness.advance_to(at(5_999)), []);
    assert!(
        harness
            .advance_to(at(6_000))
            .iter()
            .any(|effect| matches!(effect, LoanEffect::Notice(LoanNotice::Release { .. })))
    );
}

/// Course test S2-CT02: a borrowed worker that nobody asked for is served.
#[test]
fn an_uninvited_borrowed_worker_is_given_work_before_it_is_sent_home() {
    let mut harness = WholeLoanHarness::new("A", 9101);
    harness.loans.set_load(unsaturated(3), at(0));
    harness.loans.on_worker_arrived(third_party_worker("W-X"), at(0));
    assert_eq!(harness.effects(), []);
    assert_eq!(harness.loans.terms(&id("W-X"), at(0)).unwrap().lease, None);
    assert_eq!(harness.loans.borrower.borrowed_count(), 0, "uninvited workers do not keep this master from lending");
    assert_eq!(harness.advance_to(at(9_999)), []);
    assert!(matches!(&harness.advance_to(at(10_000))[..], [LoanEffect::Notice(LoanNotice::Release { .. })]));
}

#[test]
fn a_third_party_worker_of_a_native_lender_is_on_the_loan_that_was_promised() {
    let mut harness = WholeLoanHarness::new("A", 9101);
    harness.loans.set_load(saturated(101, 4), at(0));
    harness.loans.start_round(vec![loan_peer("B", 9102)], at(0));
    let token = worker_requests(&harness.effects())[0].0;
    let loan_id = LoanId::new("B-1").unwrap();
    let epoch = Epoch { generation: 0, counter: 1 };
    let terms = Some(OfferTerms { loan_id: loan_id.clone(), epoch, lease: seconds(30), agreed: false });
    let workers = vec![OfferedWorker { worker: id("W-B1"), address: None, terms }];
    harness.loans.on_loan_answer(
        token,
        LoanAnswer::Accepted { master: None, offered: 1, workers, dialect: None },
        at(0),
    );
    harness.loans.on_worker_arrived(third_party_worker("W-B1"), at(100));
    let all = actions(&harness.effects());
    assert_eq!(all[0].2, LoanAction::Renew { loans: vec![loan_id] }, "so that the owner hears of it");
    harness.loans.on_worker_arrived(third_party_worker("W-B1"), at(200));
    assert_eq!(harness.loans.counts().1, 1, "its next ALIVE does not count as another guest");
    let effects = harness.advance_to(at(30_000));
    assert!(
        effects.iter().any(|effect| matches!(effect, LoanEffect::Notice(LoanNotice::Stop { .. }))),
        "the borrower must keep to the lease"
    );
}

/// A borrower to which the third-party master SERVER_2 has offered one unnamed worker in the form of protocol 2025/2.
fn with_unnamed_offer() -> WholeLoanHarness {
    let mut harness = WholeLoanHarness::new("A", 9101);
    harness.loans.set_load(saturated(150, 4), at(0));
    let lender = LoanPeer { native: false, member: false, ..loan_peer("SERVER_2", 9107) };
    harness.loans.start_round(vec![lender], at(0));
    let token = worker_requests(&harness.effects())[0].0;
    let master = Some(id("SERVER_2"));
    let dialect = Some(LoanForm::Older);
    harness.loans.on_loan_answer(
        token,
        LoanAnswer::Accepted { master, offered: 1, workers: Vec::new(), dialect },
        at(0),
    );
    harness.effects();
    harness
}

#[test]
fn a_worker_from_an_unnamed_promise_is_returned_to_that_lender() {
    let mut harness = with_unnamed_offer();
    let guest = ArrivingWorker { home: None, owner: Some(id("somebody")), ..third_party_worker("W-B1") };
    harness.loans.on_worker_arrived(guest, at(100));
    harness.effects();
    assert_eq!(harness.loans.borrower.borrowed_count(), 1, "it is the one that was promised, and no other is awaited");
    harness.loans.set_load(unsaturated(0), at(1_000));
    let effects = harness.effects();
    let [LoanEffect::Notice(LoanNotice::SendRelease { token, to, release })] = &effects[..] else {
        panic!("{effects:?}")
    };
    assert_eq!((to.peer.as_str(), &to.address), ("SERVER_2", &Some(address("10.0.0.7:9107"))));
    assert_eq!(release.workers, [id("W-B1")]);
    harness.loans.on_failed(*token, "connection refused", at(1_100));
    let effects = harness.effects();
    let [LoanEffect::Notice(LoanNotice::Release { order, .. })] = &effects[..] else { panic!("{effects:?}") };
    assert_eq!((order.dialect, &order.target), (Some(LoanForm::Older), &Some(address("10.0.0.7:9107"))));
}

#[test]
fn another_masters_worker_does_not_match_an_unnamed_promise() {
    let mut harness = with_unnamed_offer();
    let lender = Some(LoanParty { peer: id("SERVER_3"), address: Some(address("10.0.0.8:9108")) });
    harness.loans.on_worker_arrived(
        ArrivingWorker { lender, home: None, owner: Some(id("SERVER_3")), ..third_party_worker("W-C1") },
        at(100),
    );
    harness.effects();
    assert_eq!(harness.loans.borrower.borrowed_count(), 1, "that one is still awaited");
    harness.loans.set_load(unsaturated(0), at(10_200));
    harness.advance_to(at(10_200));
    let order = harness.loans.terms(&id("W-C1"), at(10_200)).unwrap();
    assert_eq!((order.owner, order.owner_address), (id("SERVER_3"), Some(address("10.0.0.8:9108"))));
}

#[test]
fn a_2025_lender_gets_a_release_even_if_its_worker_arrived_under_another_id() {
    let mut harness = with_unnamed_offer();
    harness.advance_to(at(10_000));
    let lender = Some(LoanParty { peer: id("SERVER_2"), address: Some(address("10.0.0.7:9107")) });
    harness.loans.on_worker_arrived(
        ArrivingWorker { lender, home: None, owner: Some(id("SERVER_2")), ..third_party_worker("W-Z") },
        at(10_100),
    );
    harness.effects();
    harness.loans.set_load(unsaturated(0), at(30_000));
    let effects = harness.effects();
    assert!(
        matches!(&effects[..], [LoanEffect::Notice(LoanNotice::SendRelease { to, .. })] if to.address.is_some()),
        "{effects:?}"
    );
}

/// A worker has no way to report that it did not understand a move command. It simply asks for work again.
#[test]
fn move_formats_are_tried_in_turn_until_the_worker_obeys_one() {
    let mut harness =
        WholeLoanHarness::with("B", 9102, LoanConfig { keep: 0, cooldown: Duration::ZERO, ..LoanConfig::default() });
    let mut now = 0;
    let mut lend = |away: u64| {
        now += 1_000_000;
        let mut asked = third_party_request(true, 1, &["w1"]);
        asked.candidates[0].native = false;
        harness.advance_to(at(now));
        harness.loans.on_loan_request(asked, at(now));
        let effects = harness.effects();
        let form = move_commands(&harness.agree(effects))[0].1.dialect;
        harness.loans.on_worker_left(&id("w1"), at(now));
        harness.loans.on_worker_home(&id("w1"), None, 0, at(now + away));
        harness.effects();
        form
    };
    let forms = [lend(1_000), lend(1_000), lend(1_000), lend(1_000), lend(20_000), lend(1_000), lend(1_000)];
    let [older, draft, envelope] = [LoanForm::Older, LoanForm::Draft, LoanForm::Envelope].map(Some);
    assert_eq!(forms, [None, older, draft, envelope, older, older, older]);
}

//! Tests of the borrower's side.

use mutirao_state_machine::StateMachine;
use mutirao_wire::{LoanState, MoveKind, RequestId};

use super::*;
use crate::whole::Notice;

const EPOCH: Epoch = Epoch { generation: 0, counter: 7 };

pub(super) fn loan(n: u64) -> LoanId {
    LoanId::new(format!("B-{n}")).unwrap()
}

pub(super) fn offer(worker: &str, n: u64) -> OfferedWorker {
    let terms = OfferTerms { loan_id: loan(n), epoch: EPOCH, lease: seconds(30), agreed: true };
    OfferedWorker { worker: id(worker), address: None, terms: Some(terms) }
}

pub(super) fn accepted(workers: Vec<OfferedWorker>) -> LoanAnswer {
    LoanAnswer::Accepted { master: Some(id("B")), offered: workers.len() as u32, workers, dialect: None }
}

pub(super) fn rejected(reason: &str) -> LoanAnswer {
    LoanAnswer::Rejected { master: Some(id("B")), reason: reason.to_owned() }
}

pub(super) fn guest(worker: &str, n: u64) -> Guest {
    Guest {
        worker: id(worker),
        owner: Some(id("B")),
        lender: None,
        home: Some(address("10.0.0.2:9102")),
        loan_id: Some(loan(n)),
        epoch: Some(EPOCH),
        native: true,
        services: vec![service("query"), service("sleep")],
    }
}

/// The saturated master A, which needs two workers and asks B, then C.
fn asking() -> Harness {
    let mut harness = Harness::new("A", 9101);
    harness.loans.load(saturated(150, 4), at(0));
    harness.loans.neighbours(vec![neighbour("C", 9103), neighbour("B", 9102)], at(0));
    harness
}

/// A, with these workers lent by B, which have arrived.
pub(super) fn hosting(workers: &[&str]) -> Harness {
    let mut harness = asking();
    let token = asks(&harness.effects())[0].0;
    let offers = workers.iter().zip(1..).map(|(worker, n)| offer(worker, n)).collect();
    harness.loans.answered(token, accepted(offers), at(0));
    for (worker, n) in workers.iter().zip(1..) {
        harness.loans.came(guest(worker, n), at(0));
    }
    let effects = harness.effects();
    for (token, _, action) in actions(&effects) {
        let LoanAction::Renew { loans } = action else { panic!() };
        harness.loans.done_by(token, renewed(&loans.iter().collect::<Vec<_>>()), at(0));
    }
    // Refuse all other requests.
    let effects = [effects, harness.effects()].concat();
    for (token, ..) in asks(&effects) {
        harness.loans.answered(token, rejected("refused"), at(0));
    }
    harness.effects();
    harness
}

pub(super) fn state_of(harness: &Harness, worker: &str) -> LoanState {
    harness.view(worker).unwrap().status
}

fn rest_of(harness: &Harness, worker: &str, now: Time) -> Option<Duration> {
    harness.loans.terms(&id(worker), now).unwrap().lease
}

pub(super) fn releases(effects: &[Effect]) -> Vec<(ServerId, WorkerMove)> {
    let all = effects.iter().filter_map(|effect| match effect {
        Effect::Notice(Notice::Release { worker, order }) => Some((worker.clone(), order.clone())),
        _ => None,
    });
    all.collect()
}

pub(super) fn stopped(effects: &[Effect]) -> Vec<ServerId> {
    let all = effects.iter().filter_map(|effect| match effect {
        Effect::Notice(Notice::Stop { worker, .. }) => Some(worker.clone()),
        _ => None,
    });
    all.collect()
}

#[test]
fn only_a_saturated_master_asks_and_for_as_many_as_it_needs() {
    let mut harness = Harness::new("A", 9101);
    assert!(!harness.loans.wants_neighbours(at(0)));
    harness.loans.load(Saturation { pending: 150, ..calm(0) }, at(0));
    assert!(!harness.loans.wants_neighbours(at(0)), "the hold time is not over");
    harness.loans.load(saturated(150, 4), at(0));
    assert!(harness.loans.wants_neighbours(at(0)));
    harness.loans.neighbours(vec![neighbour("B", 9102)], at(0));
    let effects = harness.effects();
    let Effect::Notice(Notice::Ask { to, request, request_id, link, .. }) = &effects[0] else { panic!("{effects:?}") };
    assert_eq!((to.peer.as_str(), request.needed, request.load, request.capacity), ("B", 2, 150, 100));
    assert_eq!((request.master.clone(), request.address.clone()), (Some(id("A")), Some(address("10.0.0.1:9101"))));
    assert_eq!(request.native.as_ref().unwrap().services, [service("query"), service("sleep")]);
    assert_eq!((*link, request_id.as_str().len()), (Some(LinkId(1)), 36));
    assert_eq!(harness.traces[0].2.as_ref(), Some(request_id), "the log has the id of the request");
    assert!(!harness.loans.wants_neighbours(at(1)), "one round at a time");
}

#[test]
fn the_best_neighbour_that_can_help_is_asked_first() {
    let mut harness = Harness::new("A", 9101);
    harness.loans.load(saturated(150, 4), at(0));
    let mut all: Vec<Neighbour> = (2..8).map(|n| neighbour(&format!("M{n}"), 9100 + n)).collect();
    all.reverse();
    let by_name = |all: &mut Vec<Neighbour>, name: &str| all.iter().position(|one| one.peer == id(name)).unwrap();
    let at_two = by_name(&mut all, "M2");
    all[at_two].alive = false;
    let at_three = by_name(&mut all, "M3");
    all[at_three].saturated = true;
    let at_four = by_name(&mut all, "M4");
    all[at_four].services = vec![service("render")];
    let at_seven = by_name(&mut all, "M7");
    all[at_seven].score = 1;
    all.push(neighbour("A", 9101));
    harness.loans.neighbours(all, at(0));
    let mut order = Vec::new();
    while let Some((token, peer, _)) = asks(&harness.effects()).first().cloned() {
        order.push(peer.to_string());
        harness.loans.answered(token, rejected("high_load"), at(0));
    }
    assert_eq!(order, ["M7", "M5", "M6"], "masters that are dead, saturated or unable are not asked, nor is A itself");
}

/// Course test S3-CT07.
#[test]
fn a_neighbour_that_is_silent_for_five_seconds_is_given_up_and_the_next_is_asked() {
    let mut harness = asking();
    let first = asks(&harness.effects())[0].clone();
    assert_eq!(first.1, id("B"));
    assert_eq!(harness.pass(at(4_999)), []);
    let effects = harness.pass(at(5_000));
    assert!(effects.contains(&Effect::Notice(Notice::Drop { token: first.0 })));
    assert_eq!(asks(&effects)[0].1, id("C"));
    assert!(harness.events.iter().any(|(_, text)| text == "b did not answer within 5.0 s"), "{:?}", harness.events);
    // The late answer promises nothing.
    harness.loans.answered(first.0, accepted(vec![offer("w1", 1)]), at(5_100));
    assert_eq!((harness.effects(), harness.loans.borrower.borrows()), (Vec::new(), 0));
}

#[test]
fn what_one_does_not_offer_the_next_is_asked_for() {
    let mut harness = asking();
    let token = asks(&harness.effects())[0].0;
    harness.loans.answered(token, accepted(vec![offer("w1", 1)]), at(10));
    let next = asks(&harness.effects());
    assert_eq!((next[0].1.as_str(), next[0].2), ("C", 1));
    harness.loans.failed(next[0].0, "connection refused", at(20));
    assert_eq!(asks(&harness.effects()), []);
    assert!(!harness.loans.wants_neighbours(at(5_000)), "no request while promised workers may still arrive");
    assert_eq!(harness.loans.why_asks(at(1_010)), "asks nobody: 1 worker on the way, promised 1.0 s ago by b");
    harness.pass(at(10_010));
    assert!(harness.loans.wants_neighbours(at(10_010)), "it did not come");
    assert_eq!(harness.loans.deadline(), Some(at(2_020)), "the node is told to look");
}

#[test]
fn a_liar_that_offers_too_many_is_believed_for_what_was_asked() {
    let mut harness = asking();
    let token = asks(&harness.effects())[0].0;
    harness.loans.answered(token, accepted((0..64).map(|n| offer(&format!("w{n}"), n)).collect()), at(0));
    assert_eq!(harness.loans.borrower.borrows(), 2);
    let mut harness = asking();
    let token = asks(&harness.effects())[0].0;
    let many = LoanAnswer::Accepted { master: None, offered: u32::MAX, workers: Vec::new(), dialect: None };
    harness.loans.answered(token, many, at(0));
    assert_eq!(harness.loans.borrower.borrows(), 2);
    harness.pass(at(10_000));
    assert_eq!(harness.loans.borrower.borrows(), 0, "but only while they may still arrive");
}

#[test]
fn rounds_that_come_to_nothing_are_followed_by_longer_pauses() {
    let mut harness = Harness::new("A", 9101);
    harness.loans.load(saturated(150, 4), at(0));
    let mut pauses = Vec::new();
    for _ in 0..8 {
        let begun = harness.now;
        harness.loans.neighbours(vec![neighbour("B", 9102)], begun);
        let token = asks(&harness.effects())[0].0;
        harness.loans.answered(token, rejected("no_workers_available"), begun);
        harness.effects();
        let due = harness.loans.deadline().unwrap();
        pauses.push(due.since(begun).as_secs_f32());
        assert!(harness.loans.why_asks(begun).contains("b refuses: no_workers_available"));
        harness.now = due;
        assert!(harness.loans.wants_neighbours(due));
    }
    assert!((1.8..=2.0).contains(&pauses[0]) && (9.0..=10.0).contains(&pauses[7]), "{pauses:?}");
    harness.loans.load(calm(10), harness.now);
    assert_eq!(harness.loans.deadline(), None, "a master that is not saturated asks nobody, ever");
}

#[test]
fn nobody_to_ask_is_a_round_that_comes_to_nothing() {
    let mut harness = Harness::new("A", 9101);
    harness.loans.load(saturated(150, 4), at(0));
    harness.loans.neighbours(Vec::new(), at(0));
    assert_eq!(harness.effects(), []);
    assert!(!harness.loans.wants_neighbours(at(1_000)) && harness.loans.wants_neighbours(at(2_000)));
}

/// Course test S3-CT04.
#[test]
fn a_worker_that_comes_is_borrowed_and_its_owner_hears_of_it_at_once() {
    let mut harness = asking();
    let token = asks(&harness.effects())[0].0;
    harness.loans.answered(token, accepted(vec![offer("w1", 1), offer("w2", 2)]), at(200));
    assert_eq!(harness.effects(), [], "two are enough");
    harness.loans.came(guest("w1", 1), at(1_000));
    let effects = harness.effects();
    // The lease counts from when the worker was requested, at 0 s.
    assert_eq!(harness.loans.terms(&id("w1"), at(1_000)).unwrap().lease, Some(seconds(29)));
    let (token, to, action) = actions(&effects)[0].clone();
    assert_eq!((to.peer.as_str(), action), ("B", LoanAction::Renew { loans: vec![loan(1)] }));
    assert_eq!(harness.told(EventKind::WorkerBorrowed), 1);
    harness.loans.done_by(token, renewed(&[&loan(1)]), at(3_000));
    // The lease counts from when the renewal was sent, at 1 s, not from its answer.
    assert_eq!(rest_of(&harness, "w1", at(3_000)), Some(seconds(28)));
    let terms = harness.loans.terms(&id("w1"), at(3_000)).unwrap();
    assert_eq!((terms.owner, terms.epoch, terms.loan_id), (id("B"), EPOCH, Some(loan(1))));
    assert_eq!(terms.owner_address, Some(address("10.0.0.2:9102")));
    // The next renewal is due after a third of the lease.
    harness.effects();
    assert_eq!(actions(&harness.pass(at(10_199))), []);
    let effects = harness.pass(at(11_000));
    assert_eq!(actions(&effects).len(), 1);
    assert_eq!(harness.view("w2"), None, "it did not come, and is forgotten");
}

#[test]
fn all_loans_of_an_owner_are_renewed_together() {
    let mut harness = hosting(&["w1", "w2"]);
    let all = actions(&harness.pass(at(10_000)));
    assert_eq!(all.len(), 1, "{all:?}");
    let LoanAction::Renew { loans } = &all[0].2 else { panic!() };
    assert_eq!(*loans, [loan(1), loan(2)]);
    harness.loans.done_by(all[0].0, renewed(&[&loan(1), &loan(2)]), at(10_001));
    harness.effects();
    let marks = |kind: &str| -> Vec<RequestId> {
        harness.traces.iter().filter(|trace| trace.1 == kind).filter_map(|trace| trace.2.clone()).collect()
    };
    let asked = marks("loans_renew");
    let answered = marks("loans_renewed");
    assert!(!answered.is_empty() && answered.iter().all(|mark| asked.contains(mark)), "{:?}", harness.traces);
}

#[test]
fn a_guest_whose_lease_runs_out_is_not_used_any_more() {
    let mut harness = hosting(&["w1"]);
    let mut effects = Vec::new();
    for ms in (0..30_000).step_by(500) {
        effects.extend(harness.pass(at(ms)));
        assert_eq!(stopped(&effects), [], "at {ms}");
    }
    assert!(actions(&effects).len() >= 3, "renewals that are not answered are repeated: {effects:?}");
    let effects = harness.pass(at(30_000));
    assert_eq!(stopped(&effects), [id("w1")]);
    let order = &releases(&effects)[0].1;
    assert_eq!(order.native.as_ref().unwrap().grace, Some(Duration::ZERO));
    assert_eq!(rest_of(&harness, "w1", at(30_000)), Some(Duration::ZERO));
    // An answer to the renewal is too late now.
    for (token, ..) in actions(&effects) {
        harness.loans.done_by(token, renewed(&[&loan(1)]), at(30_001));
    }
    assert_eq!(state_of(&harness, "w1"), LoanState::Returning);
    harness.loans.gone(&id("w1"), at(30_500));
    harness.effects();
    assert_eq!(harness.loans.counts().1, 0);
}

#[test]
fn after_a_pause_of_the_borrower_every_lease_that_it_outlived_has_lapsed() {
    let mut harness = hosting(&["w1"]);
    let token = actions(&harness.pass(at(10_000)))[0].0;
    harness.loans.excuse(seconds(25), at(35_000));
    assert_eq!(stopped(&harness.effects()), [id("w1")], "even before buffered messages are read");
    harness.loans.done_by(token, renewed(&[&loan(1)]), at(35_000));
    assert_eq!(harness.effects(), []);
}

#[test]
fn what_others_were_waited_for_is_waited_for_as_long_after_a_pause() {
    let mut harness = asking();
    let token = asks(&harness.effects())[0].0;
    harness.loans.excuse(seconds(60), at(60_000));
    harness.now = at(60_000);
    harness.loans.tick(at(60_000));
    assert_eq!(harness.effects(), [], "its answer may still be in a buffer");
    harness.loans.answered(token, accepted(vec![offer("w1", 1), offer("w2", 2)]), at(60_000));
    harness.loans.came(guest("w1", 1), at(60_100));
    // But the lease counts from when it was requested.
    assert_eq!(stopped(&harness.effects()), [id("w1")]);
}

#[test]
fn a_loan_that_is_not_renewed_ends_with_grace() {
    let mut harness = hosting(&["w1", "w2"]);
    let token = actions(&harness.pass(at(10_000)))[0].0;
    harness.loans.done_by(token, renewed(&[&loan(2)]), at(10_100));
    let sent = releases(&harness.effects());
    assert_eq!((sent.len(), &sent[0].0), (1, &id("w1")));
    assert_eq!(sent[0].1.native.as_ref().unwrap().grace, Some(seconds(10)));
    assert_eq!(stopped(&harness.pass(at(20_100))), [id("w1")]);
    assert_eq!(state_of(&harness, "w2"), LoanState::Active);
}

#[test]
fn a_worker_that_nobody_promised_is_used_while_its_owner_is_asked() {
    let mut harness = Harness::new("A", 9101);
    harness.loans.load(saturated(101, 4), at(0));
    harness.loans.came(guest("w9", 9), at(0));
    let effects = harness.effects();
    assert_eq!(harness.loans.terms(&id("w9"), at(0)).unwrap().lease, Some(seconds(5)));
    let token = actions(&effects)[0].0;
    harness.loans.done_by(token, renewed(&[]), at(100));
    assert_eq!(releases(&harness.effects())[0].0, id("w9"), "its owner has taken it back");
    // If its owner renews the loan, it is a guest like any other.
    let mut harness = Harness::new("A", 9101);
    harness.loans.load(saturated(101, 4), at(0));
    harness.loans.came(guest("w9", 9), at(0));
    assert_eq!(harness.loans.borrower.borrows(), 0);
    let token = actions(&harness.effects())[0].0;
    harness.loans.done_by(token, renewed(&[&loan(9)]), at(100));
    assert_eq!(harness.loans.borrower.borrows(), 1);
    // Without an answer the guest is stopped.
    let mut harness = Harness::new("A", 9101);
    harness.loans.load(saturated(101, 4), at(0));
    harness.loans.came(guest("w9", 9), at(0));
    assert_eq!(stopped(&harness.pass(at(5_000))), [id("w9")]);
}

/// Course test S3-CT06.
#[test]
fn when_the_load_falls_guests_go_home_the_oldest_first_and_the_owner_is_told() {
    let mut harness = hosting(&["w1", "w2"]);
    // One job waits for a service that only the two guests run.
    let mut load = calm(59);
    for need in &mut load.needs {
        need.waiting = 1;
        need.own = need.service != service("sleep");
    }
    harness.loans.load(load, at(4_000));
    let sent = releases(&harness.effects());
    assert_eq!(sent.iter().map(|(worker, _)| worker.as_str()).collect::<Vec<_>>(), ["w1"], "one is still needed");
    let order = &sent[0].1;
    assert_eq!((order.kind, order.target.clone()), (MoveKind::Return, Some(address("10.0.0.2:9102"))));
    let native = order.native.as_ref().unwrap();
    assert_eq!((native.epoch, native.loan_id.clone(), native.grace), (EPOCH, Some(loan(1)), None));
    // The guest finishes its jobs, and its lease is renewed until it has gone.
    let LoanAction::Renew { loans } = &actions(&harness.pass(at(10_000)))[0].2 else { panic!() };
    assert_eq!(loans.len(), 2);
    harness.loans.gone(&id("w1"), at(11_000));
    let effects = harness.effects();
    let Effect::Notice(Notice::Notify { to, returned, .. }) = &effects[0] else { panic!("{effects:?}") };
    assert_eq!((to.peer.as_str(), returned.worker.as_str(), &returned.loan_id), ("B", "w1", &Some(loan(1))));
    harness.loans.load(calm(0), at(12_000));
    assert_eq!(releases(&harness.effects())[0].0, id("w2"));
}

#[test]
fn between_release_and_capacity_nobody_is_asked_and_nobody_leaves() {
    let mut harness = hosting(&["w1", "w2"]);
    harness.loans.load(Saturation { pending: 80, ..saturated(0, 4) }, at(1_000));
    harness.loans.load(Saturation { saturated: false, released: false, ..calm(80) }, at(2_000));
    assert_eq!(harness.effects(), []);
    assert!(!harness.loans.wants_neighbours(at(60_000)));
}

#[test]
fn whoever_has_sent_guests_home_does_not_ask_for_others_at_once() {
    let mut harness = hosting(&["w1", "w2"]);
    harness.loans.load(calm(10), at(20_000));
    assert_eq!(releases(&harness.effects()).len(), 2);
    harness.loans.load(saturated(500, 4), at(20_100));
    assert!(!harness.loans.wants_neighbours(at(24_999)));
    assert!(harness.loans.wants_neighbours(at(25_000)));
}

#[test]
fn a_recalled_guest_finishes_has_grace_and_is_stopped() {
    let mut harness = hosting(&["w1"]);
    let higher = Epoch { counter: 9, ..EPOCH };
    let action = LoanAction::Recall { loan_id: loan(1), worker: id("w1"), epoch: higher, grace: seconds(3) };
    harness.loans.recalled(reply(4, "x"), &id("C"), action.clone(), at(900));
    assert_eq!(releases(&harness.effects()), [], "the worker is not lent by C");
    harness.loans.recalled(reply(4, "r"), &id("B"), action.clone(), at(1_000));
    let effects = harness.effects();
    let native = releases(&effects)[0].1.native.clone().unwrap();
    assert_eq!((native.epoch, native.grace), (higher, Some(seconds(3))));
    assert!(matches!(effects.last(), Some(Effect::Answer { body: Body::LoanDone(_), .. })));
    assert_eq!(harness.told(EventKind::WorkerRecalled), 1);
    // A repeated recall is answered again, but has no other effect.
    harness.loans.recalled(reply(4, "r"), &id("B"), action, at(1_500));
    let effects = harness.effects();
    assert!(releases(&effects).is_empty() && effects.len() == 1);
    // The guest's link was cut, so it is told again, with the rest of the grace period.
    harness.loans.came(guest("w1", 1), at(2_000));
    let native = releases(&harness.effects())[0].1.native.clone().unwrap();
    assert_eq!((native.epoch, native.grace), (higher, Some(seconds(2))));
    assert_eq!(actions(&harness.pass(at(3_999))), [], "its lease is not renewed");
    assert_eq!(stopped(&harness.pass(at(4_000))), [id("w1")]);
}

#[test]
fn a_recall_of_one_that_has_not_come_is_answered_and_it_is_not_waited_for() {
    let mut harness = asking();
    let token = asks(&harness.effects())[0].0;
    harness.loans.answered(token, accepted(vec![offer("w1", 1), offer("w2", 2)]), at(0));
    let higher = Epoch { counter: 9, ..EPOCH };
    let action = LoanAction::Recall { loan_id: loan(1), worker: id("w1"), epoch: higher, grace: seconds(3) };
    harness.loans.recalled(reply(4, "r"), &id("B"), action, at(10));
    assert!(matches!(&harness.effects()[..], [Effect::Answer { body: Body::LoanDone(_), .. }]));
    assert_eq!(harness.loans.borrower.borrows(), 1);
    harness.loans.recalled(reply(4, "r"), &id("B"), LoanAction::Renew { loans: Vec::new() }, at(10));
    assert!(matches!(&harness.effects()[..], [Effect::Answer { body: Body::Error(_), .. }]));
}

#[test]
fn a_guest_that_resumes_is_the_same_guest_and_on_another_loan_it_is_another() {
    let mut harness = hosting(&["w1"]);
    harness.loans.done(&id("w1"), at(1_500));
    harness.loans.came(guest("w1", 1), at(2_000));
    assert_eq!(harness.effects(), []);
    assert_eq!(harness.loans.terms(&id("w1"), at(2_000)).unwrap().lease, Some(seconds(28)));
    assert_eq!(harness.loans.answer(None, Default::default(), at(2_000)).loans[0].done, 1);
    harness.loans.came(guest("w1", 5), at(3_000));
    harness.effects();
    assert_eq!(harness.loans.terms(&id("w1"), at(3_000)).unwrap().loan_id, Some(loan(5)));
    assert_eq!((harness.told(EventKind::WorkerBorrowed), harness.told(EventKind::WorkerReturned)), (2, 1));
}

#[test]
fn a_guest_that_is_quicker_than_the_answer_gets_its_terms_when_it_comes() {
    let mut harness = asking();
    let token = asks(&harness.effects())[0].0;
    harness.loans.came(guest("w1", 1), at(50));
    harness.effects();
    harness.loans.answered(token, accepted(vec![offer("w1", 1)]), at(100));
    assert_eq!(rest_of(&harness, "w1", at(100)), Some(Duration::from_millis(29_900)));
    assert_eq!(harness.loans.borrower.borrows(), 1);
    assert_eq!(asks(&harness.effects())[0].2, 1, "one more is needed");
}

#[test]
fn why_of_a_guest_names_its_owner_and_figures() {
    let mut harness = hosting(&["w1"]);
    harness.now = at(2_000);
    let why = harness.loans.why(&id("w1"), &[], at(2_000)).unwrap();
    assert_eq!(why, "borrowed from B for 2.0 s on loan B-1, ACTIVE, 28.0 s of its lease left: it works here");
    assert!(harness.loans.why_loan(&loan(1), at(2_000)).unwrap().starts_with("w1 is borrowed from B for 2.0 s"));
    harness.loans.gone(&id("w1"), at(3_000));
    let why = harness.loans.why(&id("w1"), &[], at(4_000)).unwrap();
    assert_eq!(why, "not here: its loan B-1 (borrowed from B) ended 1.0 s ago: its link is gone");
    let counts = crate::whole::Counts { local: 4, lent: 1, borrowed: 2 };
    let answer = harness.loans.answer(None, counts, at(4_000));
    assert_eq!((answer.local, answer.lent, answer.borrowed), (4, 1, 2));
    assert!(answer.asks.starts_with("asks again in") || answer.asks.starts_with("is about to ask"), "{}", answer.asks);
}

#[test]
fn who_has_no_home_to_go_to_serves_out_its_lease() {
    let mut harness = hosting(&["w1", "w2"]);
    harness.loans.peer_timeout(&id("B"), at(100));
    harness.loans.load(calm(0), at(100));
    assert_eq!(releases(&harness.effects()), [], "its owner is away");
    assert_eq!(state_of(&harness, "w1"), LoanState::Active);
    // It is not used after its lease has ended, and then leaves.
    let effects = harness.pass(at(30_100));
    assert_eq!(stopped(&effects), [id("w1"), id("w2")]);
    assert_eq!(releases(&effects).len(), 2);

    let mut harness = hosting(&["w1"]);
    harness.loans.peer_timeout(&id("B"), at(100));
    harness.loans.load(calm(0), at(100));
    harness.loans.peer_alive(&id("C"), at(200));
    assert_eq!(releases(&harness.effects()), [], "that was another master");
    harness.loans.peer_alive(&id("B"), at(300));
    assert_eq!(releases(&harness.effects())[0].0, id("w1"), "its owner is back");
    // An answer from the owner counts as a sign of life, too.
    let mut harness = hosting(&["w1"]);
    harness.loans.peer_timeout(&id("B"), at(100));
    harness.loans.load(calm(0), at(100));
    let effects = harness.pass(at(10_000));
    let [(token, ..)] = actions(&effects)[..] else { panic!("{effects:?}") };
    harness.loans.done_by(token, renewed(&[&loan(1)]), at(10_050));
    assert_eq!(releases(&harness.effects())[0].0, id("w1"));
    // The same applies if the owner is already TIMEOUT when its worker arrives.
    let mut harness = hosting(&[]);
    harness.loans.peer_timeout(&id("B"), at(100));
    harness.loans.came(guest("w3", 3), at(200));
    harness.loans.load(calm(0), at(20_000));
    assert_eq!(releases(&harness.effects()), []);
}

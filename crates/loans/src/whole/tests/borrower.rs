//! Tests of the borrower's side.

use mutirao_state_machine::StateMachine;
use mutirao_wire::{LoanState, MoveKind, RequestId};

use super::*;
use crate::whole::LoanNotice;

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

pub(super) fn arrival(worker: &str, n: u64) -> ArrivingWorker {
    ArrivingWorker {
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

/// Creates a saturated master A that needs two workers and asks B first, then C.
fn saturated_borrower() -> WholeLoanHarness {
    let mut harness = WholeLoanHarness::new("A", 9101);
    harness.loans.set_load(saturated(150, 4), at(0));
    harness.loans.start_round(vec![loan_peer("C", 9103), loan_peer("B", 9102)], at(0));
    harness
}

/// Creates master A with these workers already borrowed from B.
pub(super) fn with_borrowed(workers: &[&str]) -> WholeLoanHarness {
    let mut harness = saturated_borrower();
    let token = worker_requests(&harness.effects())[0].0;
    let offers = workers.iter().zip(1..).map(|(worker, n)| offer(worker, n)).collect();
    harness.loans.on_loan_answer(token, accepted(offers), at(0));
    for (worker, n) in workers.iter().zip(1..) {
        harness.loans.on_worker_arrived(arrival(worker, n), at(0));
    }
    let effects = harness.effects();
    for (token, _, action) in actions(&effects) {
        let LoanAction::Renew { loans } = action else { panic!() };
        harness.loans.on_action_done(token, renewed(&loans.iter().collect::<Vec<_>>()), at(0));
    }
    // Refuse all other requests.
    let effects = [effects, harness.effects()].concat();
    for (token, ..) in worker_requests(&effects) {
        harness.loans.on_loan_answer(token, rejected("refused"), at(0));
    }
    harness.effects();
    harness
}

pub(super) fn state_of(harness: &WholeLoanHarness, worker: &str) -> LoanState {
    harness.view(worker).unwrap().status
}

fn lease_left(harness: &WholeLoanHarness, worker: &str, now: Time) -> Option<Duration> {
    harness.loans.terms(&id(worker), now).unwrap().lease
}

pub(super) fn releases(effects: &[LoanEffect]) -> Vec<(ServerId, WorkerMove)> {
    let all = effects.iter().filter_map(|effect| match effect {
        LoanEffect::Notice(LoanNotice::Release { worker, order }) => Some((worker.clone(), order.clone())),
        _ => None,
    });
    all.collect()
}

pub(super) fn stopped(effects: &[LoanEffect]) -> Vec<ServerId> {
    let all = effects.iter().filter_map(|effect| match effect {
        LoanEffect::Notice(LoanNotice::Stop { worker, .. }) => Some(worker.clone()),
        _ => None,
    });
    all.collect()
}

#[test]
fn only_a_saturated_master_asks_and_for_as_many_as_it_needs() {
    let mut harness = WholeLoanHarness::new("A", 9101);
    assert!(!harness.loans.needs_round(at(0)));
    harness.loans.set_load(Saturation { pending: 150, ..unsaturated(0) }, at(0));
    assert!(!harness.loans.needs_round(at(0)), "the hold time is not over");
    harness.loans.set_load(saturated(150, 4), at(0));
    assert!(harness.loans.needs_round(at(0)));
    harness.loans.start_round(vec![loan_peer("B", 9102)], at(0));
    let effects = harness.effects();
    let LoanEffect::Notice(LoanNotice::RequestWorkers { to, request, request_id, link, .. }) = &effects[0] else {
        panic!("{effects:?}")
    };
    assert_eq!((to.peer.as_str(), request.needed, request.load, request.capacity), ("B", 2, 150, 100));
    assert_eq!((request.master.clone(), request.address.clone()), (Some(id("A")), Some(address("10.0.0.1:9101"))));
    assert_eq!(request.native.as_ref().unwrap().services, [service("query"), service("sleep")]);
    assert_eq!((*link, request_id.as_str().len()), (Some(LinkId(1)), 36));
    assert_eq!(harness.traces[0].2.as_ref(), Some(request_id), "the log has the id of the request");
    assert!(!harness.loans.needs_round(at(1)), "one round at a time");
}

#[test]
fn the_best_peer_that_can_help_is_asked_first() {
    let mut harness = WholeLoanHarness::new("A", 9101);
    harness.loans.set_load(saturated(150, 4), at(0));
    let mut all: Vec<LoanPeer> = (2..8).map(|n| loan_peer(&format!("M{n}"), 9100 + n)).collect();
    all.reverse();
    let by_name = |all: &mut Vec<LoanPeer>, name: &str| all.iter().position(|one| one.peer == id(name)).unwrap();
    let at_two = by_name(&mut all, "M2");
    all[at_two].alive = false;
    let at_three = by_name(&mut all, "M3");
    all[at_three].saturated = true;
    let at_four = by_name(&mut all, "M4");
    all[at_four].services = vec![service("render")];
    let at_seven = by_name(&mut all, "M7");
    all[at_seven].score = 1;
    all.push(loan_peer("A", 9101));
    harness.loans.start_round(all, at(0));
    let mut order = Vec::new();
    while let Some((token, peer, _)) = worker_requests(&harness.effects()).first().cloned() {
        order.push(peer.to_string());
        harness.loans.on_loan_answer(token, rejected("high_load"), at(0));
    }
    assert_eq!(order, ["M7", "M5", "M6"], "masters that are dead, saturated or unable are not asked, nor is A itself");
}

/// Course test S3-CT07.
#[test]
fn a_request_times_out_after_five_seconds_and_the_next_peer_is_asked() {
    let mut harness = saturated_borrower();
    let first = worker_requests(&harness.effects())[0].clone();
    assert_eq!(first.1, id("B"));
    assert_eq!(harness.advance_to(at(4_999)), []);
    let effects = harness.advance_to(at(5_000));
    assert!(effects.contains(&LoanEffect::Notice(LoanNotice::CancelRequest { token: first.0 })));
    assert_eq!(worker_requests(&effects)[0].1, id("C"));
    assert!(harness.events.iter().any(|(_, text)| text == "b did not answer within 5.0 s"), "{:?}", harness.events);
    // The late answer is ignored.
    harness.loans.on_loan_answer(first.0, accepted(vec![offer("w1", 1)]), at(5_100));
    assert_eq!((harness.effects(), harness.loans.borrower.borrowed_count()), (Vec::new(), 0));
}

#[test]
fn the_next_peer_is_asked_for_the_remainder() {
    let mut harness = saturated_borrower();
    let token = worker_requests(&harness.effects())[0].0;
    harness.loans.on_loan_answer(token, accepted(vec![offer("w1", 1)]), at(10));
    let next = worker_requests(&harness.effects());
    assert_eq!((next[0].1.as_str(), next[0].2), ("C", 1));
    harness.loans.on_failed(next[0].0, "connection refused", at(20));
    assert_eq!(worker_requests(&harness.effects()), []);
    assert!(!harness.loans.needs_round(at(5_000)), "no request while promised workers may still arrive");
    assert_eq!(harness.loans.describe_borrowing(at(1_010)), "is expecting 1 worker, promised 1.0 s ago by b");
    harness.advance_to(at(10_010));
    assert!(harness.loans.needs_round(at(10_010)), "it did not come");
    assert_eq!(harness.loans.deadline(), Some(at(2_020)), "the node is told to look");
}

#[test]
fn an_excessive_offer_counts_only_up_to_the_request() {
    let mut harness = saturated_borrower();
    let token = worker_requests(&harness.effects())[0].0;
    harness.loans.on_loan_answer(token, accepted((0..64).map(|n| offer(&format!("w{n}"), n)).collect()), at(0));
    assert_eq!(harness.loans.borrower.borrowed_count(), 2);
    let mut harness = saturated_borrower();
    let token = worker_requests(&harness.effects())[0].0;
    let many = LoanAnswer::Accepted { master: None, offered: u32::MAX, workers: Vec::new(), dialect: None };
    harness.loans.on_loan_answer(token, many, at(0));
    assert_eq!(harness.loans.borrower.borrowed_count(), 2);
    harness.advance_to(at(10_000));
    assert_eq!(harness.loans.borrower.borrowed_count(), 0, "but only while they may still arrive");
}

#[test]
fn failed_rounds_back_off() {
    let mut harness = WholeLoanHarness::new("A", 9101);
    harness.loans.set_load(saturated(150, 4), at(0));
    let mut pauses = Vec::new();
    for _ in 0..8 {
        let begun = harness.now;
        harness.loans.start_round(vec![loan_peer("B", 9102)], begun);
        let token = worker_requests(&harness.effects())[0].0;
        harness.loans.on_loan_answer(token, rejected("no_workers_available"), begun);
        harness.effects();
        let due = harness.loans.deadline().unwrap();
        pauses.push(due.since(begun).as_secs_f32());
        assert!(harness.loans.describe_borrowing(begun).contains("b refuses: no_workers_available"));
        harness.now = due;
        assert!(harness.loans.needs_round(due));
    }
    assert!((1.8..=2.0).contains(&pauses[0]) && (9.0..=10.0).contains(&pauses[7]), "{pauses:?}");
    harness.loans.set_load(unsaturated(10), harness.now);
    assert_eq!(harness.loans.deadline(), None, "a master that is not saturated asks nobody, ever");
}

#[test]
fn a_round_without_peers_to_ask_fails() {
    let mut harness = WholeLoanHarness::new("A", 9101);
    harness.loans.set_load(saturated(150, 4), at(0));
    harness.loans.start_round(Vec::new(), at(0));
    assert_eq!(harness.effects(), []);
    assert!(!harness.loans.needs_round(at(1_000)) && harness.loans.needs_round(at(2_000)));
}

/// Course test S3-CT04.
#[test]
fn an_arriving_worker_is_borrowed_and_its_lender_notified_immediately() {
    let mut harness = saturated_borrower();
    let token = worker_requests(&harness.effects())[0].0;
    harness.loans.on_loan_answer(token, accepted(vec![offer("w1", 1), offer("w2", 2)]), at(200));
    assert_eq!(harness.effects(), [], "two are enough");
    harness.loans.on_worker_arrived(arrival("w1", 1), at(1_000));
    let effects = harness.effects();
    // The lease counts from when the worker was requested, at 0 s.
    assert_eq!(harness.loans.terms(&id("w1"), at(1_000)).unwrap().lease, Some(seconds(29)));
    let (token, to, action) = actions(&effects)[0].clone();
    assert_eq!((to.peer.as_str(), action), ("B", LoanAction::Renew { loans: vec![loan(1)] }));
    assert_eq!(harness.event_count(EventKind::WorkerBorrowed), 1);
    harness.loans.on_action_done(token, renewed(&[&loan(1)]), at(3_000));
    // The lease counts from when the renewal was sent, at 1 s, not from its answer.
    assert_eq!(lease_left(&harness, "w1", at(3_000)), Some(seconds(28)));
    let terms = harness.loans.terms(&id("w1"), at(3_000)).unwrap();
    assert_eq!((terms.owner, terms.epoch, terms.loan_id), (id("B"), EPOCH, Some(loan(1))));
    assert_eq!(terms.owner_address, Some(address("10.0.0.2:9102")));
    // The next renewal is due after a third of the lease.
    harness.effects();
    assert_eq!(actions(&harness.advance_to(at(10_199))), []);
    let effects = harness.advance_to(at(11_000));
    assert_eq!(actions(&effects).len(), 1);
    assert_eq!(harness.view("w2"), None, "it did not come, and is forgotten");
}

#[test]
fn all_loans_of_a_lender_are_renewed_together() {
    let mut harness = with_borrowed(&["w1", "w2"]);
    let all = actions(&harness.advance_to(at(10_000)));
    assert_eq!(all.len(), 1, "{all:?}");
    let LoanAction::Renew { loans } = &all[0].2 else { panic!() };
    assert_eq!(*loans, [loan(1), loan(2)]);
    harness.loans.on_action_done(all[0].0, renewed(&[&loan(1), &loan(2)]), at(10_001));
    harness.effects();
    let marks = |kind: &str| -> Vec<RequestId> {
        harness.traces.iter().filter(|trace| trace.1 == kind).filter_map(|trace| trace.2.clone()).collect()
    };
    let asked = marks("loans_renew");
    let answered = marks("loans_renewed");
    assert!(!answered.is_empty() && answered.iter().all(|mark| asked.contains(mark)), "{:?}", harness.traces);
}

#[test]
fn a_borrowed_worker_whose_lease_runs_out_is_not_used_any_more() {
    let mut harness = with_borrowed(&["w1"]);
    let mut effects = Vec::new();
    for ms in (0..30_000).step_by(500) {
        effects.extend(harness.advance_to(at(ms)));
        assert_eq!(stopped(&effects), [], "at {ms}");
    }
    assert!(actions(&effects).len() >= 3, "renewals that are not answered are repeated: {effects:?}");
    let effects = harness.advance_to(at(30_000));
    assert_eq!(stopped(&effects), [id("w1")]);
    let order = &releases(&effects)[0].1;
    assert_eq!(order.native.as_ref().unwrap().grace, Some(Duration::ZERO));
    assert_eq!(lease_left(&harness, "w1", at(30_000)), Some(Duration::ZERO));
    // An answer to the renewal is too late now.
    for (token, ..) in actions(&effects) {
        harness.loans.on_action_done(token, renewed(&[&loan(1)]), at(30_001));
    }
    assert_eq!(state_of(&harness, "w1"), LoanState::Returning);
    harness.loans.on_borrowed_worker_gone(&id("w1"), at(30_500));
    harness.effects();
    assert_eq!(harness.loans.counts().1, 0);
}

#[test]
fn leases_expire_while_the_borrower_is_suspended() {
    let mut harness = with_borrowed(&["w1"]);
    let token = actions(&harness.advance_to(at(10_000)))[0].0;
    harness.loans.compensate_for_suspend(seconds(25), at(35_000));
    assert_eq!(stopped(&harness.effects()), [id("w1")], "even before buffered messages are read");
    harness.loans.on_action_done(token, renewed(&[&loan(1)]), at(35_000));
    assert_eq!(harness.effects(), []);
}

#[test]
fn a_suspension_extends_the_deadlines_for_answers() {
    let mut harness = saturated_borrower();
    let token = worker_requests(&harness.effects())[0].0;
    harness.loans.compensate_for_suspend(seconds(60), at(60_000));
    harness.now = at(60_000);
    harness.loans.tick(at(60_000));
    assert_eq!(harness.effects(), [], "its answer may still be in a buffer");
    harness.loans.on_loan_answer(token, accepted(vec![offer("w1", 1), offer("w2", 2)]), at(60_000));
    harness.loans.on_worker_arrived(arrival("w1", 1), at(60_100));
    // The suspension extended the response timeout but not the lease, which counts from the request and has expired.
    assert_eq!(stopped(&harness.effects()), [id("w1")]);
}

#[test]
fn a_loan_that_is_not_renewed_ends_with_grace() {
    let mut harness = with_borrowed(&["w1", "w2"]);
    let token = actions(&harness.advance_to(at(10_000)))[0].0;
    harness.loans.on_action_done(token, renewed(&[&loan(2)]), at(10_100));
    let sent = releases(&harness.effects());
    assert_eq!((sent.len(), &sent[0].0), (1, &id("w1")));
    assert_eq!(sent[0].1.native.as_ref().unwrap().grace, Some(seconds(10)));
    assert_eq!(stopped(&harness.advance_to(at(20_100))), [id("w1")]);
    assert_eq!(state_of(&harness, "w2"), LoanState::Active);
}

#[test]
fn a_worker_that_nobody_promised_is_used_while_its_lender_is_asked() {
    let mut harness = WholeLoanHarness::new("A", 9101);
    harness.loans.set_load(saturated(101, 4), at(0));
    harness.loans.on_worker_arrived(arrival("w9", 9), at(0));
    let effects = harness.effects();
    assert_eq!(harness.loans.terms(&id("w9"), at(0)).unwrap().lease, Some(seconds(5)));
    let token = actions(&effects)[0].0;
    harness.loans.on_action_done(token, renewed(&[]), at(100));
    assert_eq!(releases(&harness.effects())[0].0, id("w9"), "its owner has taken it back");
    // If its lender renews the loan, it is a borrowed worker like any other.
    let mut harness = WholeLoanHarness::new("A", 9101);
    harness.loans.set_load(saturated(101, 4), at(0));
    harness.loans.on_worker_arrived(arrival("w9", 9), at(0));
    assert_eq!(harness.loans.borrower.borrowed_count(), 0);
    let token = actions(&harness.effects())[0].0;
    harness.loans.on_action_done(token, renewed(&[&loan(9)]), at(100));
    assert_eq!(harness.loans.borrower.borrowed_count(), 1);
    // Without an answer the borrowed worker is stopped.
    let mut harness = WholeLoanHarness::new("A", 9101);
    harness.loans.set_load(saturated(101, 4), at(0));
    harness.loans.on_worker_arrived(arrival("w9", 9), at(0));
    assert_eq!(stopped(&harness.advance_to(at(5_000))), [id("w9")]);
}

/// Course test S3-CT06.
#[test]
fn when_the_load_falls_borrowed_workers_go_home_the_oldest_first_and_the_lender_is_told() {
    let mut harness = with_borrowed(&["w1", "w2"]);
    // One job waits for a service that only the two borrowed workers run.
    let mut load = unsaturated(59);
    for need in &mut load.needs {
        need.waiting = 1;
        need.has_local_worker = need.service != service("sleep");
    }
    harness.loans.set_load(load, at(4_000));
    let sent = releases(&harness.effects());
    assert_eq!(sent.iter().map(|(worker, _)| worker.as_str()).collect::<Vec<_>>(), ["w1"], "one is still needed");
    let order = &sent[0].1;
    assert_eq!((order.kind, order.target.clone()), (MoveKind::Return, Some(address("10.0.0.2:9102"))));
    let native = order.native.as_ref().unwrap();
    assert_eq!((native.epoch, native.loan_id.clone(), native.grace), (EPOCH, Some(loan(1)), None));
    // The borrowed worker finishes its jobs, and its lease is renewed until it has gone.
    let LoanAction::Renew { loans } = &actions(&harness.advance_to(at(10_000)))[0].2 else { panic!() };
    assert_eq!(loans.len(), 2);
    harness.loans.on_borrowed_worker_gone(&id("w1"), at(11_000));
    let effects = harness.effects();
    let LoanEffect::Notice(LoanNotice::NotifyReturned { to, returned, .. }) = &effects[0] else {
        panic!("{effects:?}")
    };
    assert_eq!((to.peer.as_str(), returned.worker.as_str(), &returned.loan_id), ("B", "w1", &Some(loan(1))));
    harness.loans.set_load(unsaturated(0), at(12_000));
    assert_eq!(releases(&harness.effects())[0].0, id("w2"));
}

#[test]
fn between_release_and_capacity_no_worker_is_requested_or_returned() {
    let mut harness = with_borrowed(&["w1", "w2"]);
    harness.loans.set_load(Saturation { pending: 80, ..saturated(0, 4) }, at(1_000));
    harness.loans.set_load(Saturation { saturated: false, released: false, ..unsaturated(80) }, at(2_000));
    assert_eq!(harness.effects(), []);
    assert!(!harness.loans.needs_round(at(60_000)));
}

#[test]
fn a_borrower_cools_down_after_returning_workers() {
    let mut harness = with_borrowed(&["w1", "w2"]);
    harness.loans.set_load(unsaturated(10), at(20_000));
    assert_eq!(releases(&harness.effects()).len(), 2);
    harness.loans.set_load(saturated(500, 4), at(20_100));
    assert!(!harness.loans.needs_round(at(24_999)));
    assert!(harness.loans.needs_round(at(25_000)));
}

#[test]
fn a_recalled_worker_is_stopped_after_its_grace_period() {
    let mut harness = with_borrowed(&["w1"]);
    let higher = Epoch { counter: 9, ..EPOCH };
    let action = LoanAction::Recall { loan_id: loan(1), worker: id("w1"), epoch: higher, grace: seconds(3) };
    harness.loans.on_recall(reply(4, "x"), &id("C"), action.clone(), at(900));
    assert_eq!(releases(&harness.effects()), [], "the worker is not lent by C");
    harness.loans.on_recall(reply(4, "r"), &id("B"), action.clone(), at(1_000));
    let effects = harness.effects();
    let native = releases(&effects)[0].1.native.clone().unwrap();
    assert_eq!((native.epoch, native.grace), (higher, Some(seconds(3))));
    assert!(matches!(effects.last(), Some(LoanEffect::Answer { body: Body::LoanDone(_), .. })));
    assert_eq!(harness.event_count(EventKind::WorkerRecalled), 1);
    // A repeated recall is answered again, but has no other effect.
    harness.loans.on_recall(reply(4, "r"), &id("B"), action, at(1_500));
    let effects = harness.effects();
    assert!(releases(&effects).is_empty() && effects.len() == 1);
    // After a reconnect, the worker is told again to leave, with the remaining grace period.
    harness.loans.on_worker_arrived(arrival("w1", 1), at(2_000));
    let native = releases(&harness.effects())[0].1.native.clone().unwrap();
    assert_eq!((native.epoch, native.grace), (higher, Some(seconds(2))));
    assert_eq!(actions(&harness.advance_to(at(3_999))), [], "its lease is not renewed");
    assert_eq!(stopped(&harness.advance_to(at(4_000))), [id("w1")]);
}

#[test]
fn a_recall_before_arrival_is_answered_and_cancels_the_promise() {
    let mut harness = saturated_borrower();
    let token = worker_requests(&harness.effects())[0].0;
    harness.loans.on_loan_answer(token, accepted(vec![offer("w1", 1), offer("w2", 2)]), at(0));
    let higher = Epoch { counter: 9, ..EPOCH };
    let action = LoanAction::Recall { loan_id: loan(1), worker: id("w1"), epoch: higher, grace: seconds(3) };
    harness.loans.on_recall(reply(4, "r"), &id("B"), action, at(10));
    assert!(matches!(&harness.effects()[..], [LoanEffect::Answer { body: Body::LoanDone(_), .. }]));
    assert_eq!(harness.loans.borrower.borrowed_count(), 1);
    harness.loans.on_recall(reply(4, "r"), &id("B"), LoanAction::Renew { loans: Vec::new() }, at(10));
    assert!(matches!(&harness.effects()[..], [LoanEffect::Answer { body: Body::Error(_), .. }]));
}

#[test]
fn a_reconnecting_worker_keeps_its_entry_unless_its_loan_differs() {
    let mut harness = with_borrowed(&["w1"]);
    harness.loans.on_job_done(&id("w1"), at(1_500));
    harness.loans.on_worker_arrived(arrival("w1", 1), at(2_000));
    assert_eq!(harness.effects(), []);
    assert_eq!(harness.loans.terms(&id("w1"), at(2_000)).unwrap().lease, Some(seconds(28)));
    assert_eq!(harness.loans.answer(None, Default::default(), at(2_000)).loans[0].done, 1);
    harness.loans.on_worker_arrived(arrival("w1", 5), at(3_000));
    harness.effects();
    assert_eq!(harness.loans.terms(&id("w1"), at(3_000)).unwrap().loan_id, Some(loan(5)));
    assert_eq!(
        (harness.event_count(EventKind::WorkerBorrowed), harness.event_count(EventKind::WorkerReturned)),
        (2, 1)
    );
}

#[test]
fn a_worker_that_arrives_before_the_answer_gets_its_terms_later() {
    let mut harness = saturated_borrower();
    let token = worker_requests(&harness.effects())[0].0;
    harness.loans.on_worker_arrived(arrival("w1", 1), at(50));
    harness.effects();
    harness.loans.on_loan_answer(token, accepted(vec![offer("w1", 1)]), at(100));
    assert_eq!(lease_left(&harness, "w1", at(100)), Some(Duration::from_millis(29_900)));
    assert_eq!(harness.loans.borrower.borrowed_count(), 1);
    assert_eq!(worker_requests(&harness.effects())[0].2, 1, "one more is needed");
}

#[test]
fn why_shows_a_borrowed_workers_lender_and_figures() {
    let mut harness = with_borrowed(&["w1"]);
    harness.now = at(2_000);
    let why = harness.loans.explain_worker(&id("w1"), &[], at(2_000)).unwrap();
    assert_eq!(why, "borrowed from B for 2.0 s on loan B-1, ACTIVE, 28.0 s of its lease left: working for this master");
    assert!(harness.loans.explain_loan(&loan(1), at(2_000)).unwrap().starts_with("w1 is borrowed from B for 2.0 s"));
    harness.loans.on_borrowed_worker_gone(&id("w1"), at(3_000));
    let why = harness.loans.explain_worker(&id("w1"), &[], at(4_000)).unwrap();
    assert_eq!(
        why,
        "no longer at this master: its loan B-1 (borrowed from B) ended 1.0 s ago: the worker disconnected"
    );
    let counts = crate::whole::LoanCounts { local: 4, lent: 1, borrowed: 2 };
    let answer = harness.loans.answer(None, counts, at(4_000));
    assert_eq!((answer.local, answer.lent, answer.borrowed), (4, 1, 2));
    assert!(
        answer.asks.starts_with("will ask for workers again in") || answer.asks.starts_with("is about to ask"),
        "{}",
        answer.asks
    );
}

#[test]
fn a_worker_whose_lender_is_down_stays_until_its_lease_expires() {
    let mut harness = with_borrowed(&["w1", "w2"]);
    harness.loans.peer_timeout(&id("B"), at(100));
    harness.loans.set_load(unsaturated(0), at(100));
    assert_eq!(releases(&harness.effects()), [], "its owner is away");
    assert_eq!(state_of(&harness, "w1"), LoanState::Active);
    // The worker is not used after its lease has ended, and then leaves.
    let effects = harness.advance_to(at(30_100));
    assert_eq!(stopped(&effects), [id("w1"), id("w2")]);
    assert_eq!(releases(&effects).len(), 2);

    let mut harness = with_borrowed(&["w1"]);
    harness.loans.peer_timeout(&id("B"), at(100));
    harness.loans.set_load(unsaturated(0), at(100));
    harness.loans.peer_alive(&id("C"), at(200));
    assert_eq!(releases(&harness.effects()), [], "that was another master");
    harness.loans.peer_alive(&id("B"), at(300));
    assert_eq!(releases(&harness.effects())[0].0, id("w1"), "its owner is back");
    // An answer from the lender counts as a sign of life, too.
    let mut harness = with_borrowed(&["w1"]);
    harness.loans.peer_timeout(&id("B"), at(100));
    harness.loans.set_load(unsaturated(0), at(100));
    let effects = harness.advance_to(at(10_000));
    let [(token, ..)] = actions(&effects)[..] else { panic!("{effects:?}") };
    harness.loans.on_action_done(token, renewed(&[&loan(1)]), at(10_050));
    assert_eq!(releases(&harness.effects())[0].0, id("w1"));
    // The worker also stays if its lender is already TIMEOUT when it arrives.
    let mut harness = with_borrowed(&[]);
    harness.loans.peer_timeout(&id("B"), at(100));
    harness.loans.on_worker_arrived(arrival("w3", 3), at(200));
    harness.loans.set_load(unsaturated(0), at(20_000));
    assert_eq!(releases(&harness.effects()), []);
}

//! Tests of the lender's side.

use mutirao_state_machine::StateMachine;
use mutirao_wire::{LoanState, MoveKind, Returned};

use super::*;
use crate::whole::{AGREEMENT_TIMEOUT, Lend, LoanNotice, MAX_COOLDOWNS, MAX_PROPOSED, PROPOSAL_RETRY_DELAY};

mod returns;

/// Creates a lender that has just lent these workers to A. Also returns the epochs of the move commands.
fn lent(workers: &[&str]) -> (WholeLoanHarness, Vec<Epoch>) {
    lent_with(LoanConfig { keep: 0, ..LoanConfig::default() }, workers)
}

fn lent_with(config: LoanConfig, workers: &[&str]) -> (WholeLoanHarness, Vec<Epoch>) {
    let mut harness = WholeLoanHarness::with("B", 9102, config);
    harness.loans.on_loan_request(incoming_request(workers.len() as u32, workers), at(0));
    let effects = harness.effects();
    let effects = harness.agree(effects);
    let epochs = move_commands(&effects).into_iter().map(|(_, order)| order.native.unwrap().epoch).collect();
    (harness, epochs)
}

fn loan_of(harness: &WholeLoanHarness, worker: &str) -> LoanId {
    harness.view(worker).unwrap().loan_id
}

fn state_of(harness: &WholeLoanHarness, worker: &str) -> LoanState {
    harness.view(worker).unwrap().status
}

fn renew(harness: &mut WholeLoanHarness, from: &str, loans: Vec<LoanId>) -> Vec<LoanId> {
    harness.loans.renew(reply(4, "n"), &id(from), true, loans, harness.now);
    let effects = harness.effects();
    let done = effects.iter().find_map(|effect| match effect {
        LoanEffect::Answer { body: Body::LoanDone(done), .. } => Some((**done).clone()),
        _ => None,
    });
    let done = done.expect("every renewal is answered");
    assert_eq!(done.action, "RENEW");
    done.renewed.into_iter().map(|(id, _)| id).collect()
}

#[test]
fn a_loan_is_agreed_and_answered_before_the_worker_moves() {
    let mut harness = WholeLoanHarness::new("B", 9102);
    harness.loans.on_loan_request(incoming_request(2, &["w1", "w2", "w3", "w4"]), at(0));
    let effects = harness.effects();
    let reserved: Vec<&LoanEffect> =
        effects.iter().filter(|one| matches!(one, LoanEffect::Notice(LoanNotice::Reserve { .. }))).collect();
    assert_eq!(reserved.len(), 2);
    assert!(move_commands(&effects).is_empty(), "no order before the group has agreed");
    let all = proposals(&effects);
    assert_eq!(all.len(), 2);
    let LoanRecord::Lend(entry) = &all[0].1 else { panic!() };
    assert_eq!((entry.owner.as_str(), entry.borrower.as_str(), entry.lease), ("B", "A", seconds(30)));
    assert_eq!(entry.loan_id.as_str(), format!("B-{}", entry.epoch.counter));
    harness.loans.on_proposal_result(all[0].0, Ok(7), at(10));
    assert_eq!(harness.effects(), [], "the other is not agreed on yet");
    harness.loans.on_proposal_result(all[1].0, Ok(8), at(20));
    let effects = harness.effects();
    assert!(matches!(effects[0], LoanEffect::Answer { .. }), "the borrower is answered before the orders: {effects:?}");
    let LoanAnswer::Accepted { master, offered, workers, .. } = answer_of(&effects) else { panic!() };
    assert_eq!((master.as_ref().map(ServerId::as_str), *offered, workers.len()), (Some("B"), 2, 2));
    let terms = workers[0].terms.as_ref().unwrap();
    assert!(terms.agreed && terms.lease == seconds(30) && terms.epoch == entry.epoch);
    assert_eq!(workers[0].address, Some(address("10.0.0.9:40000")));
    let orders = move_commands(&effects);
    assert_eq!(orders.len(), 2);
    let order = &orders[0].1;
    assert_eq!((order.kind, order.target.clone()), (MoveKind::Redirect, Some(address("10.0.0.1:9101"))));
    assert_eq!(order.target_id, Some(id("A")));
    let native = order.native.as_ref().unwrap();
    assert_eq!((native.epoch, native.owner.as_str(), native.lease), (entry.epoch, "B", Some(seconds(30))));
    assert_eq!(harness.event_count(EventKind::WorkerLent), 2);
    let received = harness.traces.iter().find(|(out, ..)| !out).unwrap();
    let sent = harness.traces.iter().find(|(out, ..)| *out).unwrap();
    assert_eq!((received.1, received.2.as_ref().unwrap().as_str()), ("request_help", "r-1"));
    assert_eq!((sent.1, sent.2.as_ref().unwrap().as_str()), ("response_accepted", "r-1"));
}

#[test]
fn without_a_quorum_a_loan_starts_within_a_second_and_is_marked_unagreed() {
    let mut harness = WholeLoanHarness::new("B", 9102);
    harness.loans.on_loan_request(incoming_request(1, &["w1", "w2"]), at(0));
    let first = proposals(&harness.effects())[0].0;
    assert_eq!(harness.loans.deadline(), Some(at(0) + AGREEMENT_TIMEOUT));
    assert_eq!(harness.advance_to(at(999)), []);
    let effects = harness.advance_to(at(1000));
    let LoanAnswer::Accepted { workers, .. } = answer_of(&effects) else { panic!() };
    assert!(!workers[0].terms.as_ref().unwrap().agreed);
    assert_eq!(move_commands(&effects).len(), 1);
    // The proposal fails, and is repeated until the group agrees.
    harness.loans.on_proposal_result(first, Err(ProposalFailure::Unknown("no quorum".into())), at(2000));
    let effects = harness.advance_to(at(2000) + PROPOSAL_RETRY_DELAY);
    let again = proposals(&effects);
    assert!(matches!(&again[..], [(_, LoanRecord::Lend(entry))] if entry.worker == id("w1")));
    harness.loans.on_proposal_result(again[0].0, Ok(3), at(7100));
    harness.effects();
    assert!(harness.loans.answer(None, Default::default(), at(7100)).loans[0].agreed);
    harness.loans.on_worker_home(&id("w1"), None, 0, at(7200));
}

#[test]
fn a_rejected_proposal_does_not_delay_the_loan() {
    let mut harness = WholeLoanHarness::new("B", 9102);
    harness.loans.on_loan_request(incoming_request(1, &["w1", "w2"]), at(0));
    let proposal = proposals(&harness.effects())[0].0;
    harness.loans.on_proposal_result(proposal, Err(ProposalFailure::Never("no group".into())), at(3));
    let effects = harness.effects();
    assert!(matches!(answer_of(&effects), LoanAnswer::Accepted { .. }));
    // The loan was never proposed to a group, so its end needs no record.
    let epoch = move_commands(&effects)[0].1.native.as_ref().unwrap().epoch;
    harness.loans.on_worker_left(&id("w1"), at(5));
    harness.loans.on_worker_home(&id("w1"), Some(epoch), 0, at(10));
    assert_eq!(proposals(&harness.effects()), []);
}

#[test]
fn a_loan_that_ends_before_it_is_committed_is_ended_in_the_ledger_afterwards() {
    let mut harness = WholeLoanHarness::new("B", 9102);
    harness.loans.on_loan_request(incoming_request(1, &["w1", "w2"]), at(0));
    let proposal = proposals(&harness.effects())[0].0;
    let epoch = move_commands(&harness.advance_to(at(1000)))[0].1.native.as_ref().unwrap().epoch;
    harness.loans.on_worker_home(&id("w1"), Some(epoch), 0, at(1500));
    assert_eq!(proposals(&harness.effects()), [], "the group may not know the loan");
    harness.loans.on_proposal_result(proposal, Ok(4), at(1600));
    assert!(matches!(&proposals(&harness.effects())[..], [(_, LoanRecord::End { .. })]));
}

#[test]
fn loans_end_immediately_and_are_recorded_when_possible() {
    let (mut harness, epochs) = lent(&["w1"]);
    let loan = loan_of(&harness, "w1");
    harness.loans.on_worker_home(&id("w1"), Some(epochs[0]), 0, at(100));
    let effects = harness.effects();
    assert!(
        effects.iter().any(|effect| matches!(effect, LoanEffect::Notice(LoanNotice::AtHome { .. }))),
        "{effects:?}"
    );
    let end = proposals(&effects)[0].0;
    assert_eq!(harness.loans.counts().0, 0, "over at once");
    let mut proposal = end;
    for _ in 0..3 {
        let now = harness.now;
        harness.loans.on_proposal_result(proposal, Err(ProposalFailure::Unknown("cut".into())), now);
        let again = proposals(&harness.advance_to(now + PROPOSAL_RETRY_DELAY));
        assert!(matches!(&again[..], [(_, LoanRecord::End { loan_id, .. })] if *loan_id == loan), "{again:?}");
        proposal = again[0].0;
    }
    harness.loans.on_proposal_result(proposal, Ok(12), harness.now);
    assert_eq!((harness.effects(), harness.loans.deadline()), (Vec::new(), None));
}

#[test]
fn loans_from_before_a_restart_are_ended_in_the_ledger() {
    let (mut harness, _) = lent(&["w1"]);
    let mine = LentWorker { loan_id: loan_of(&harness, "w1"), ..loan_of_earlier_boot("w1", 9) };
    let old = loan_of_earlier_boot("w2", 3);
    harness.loans.reconcile_with_ledger(&[mine, old.clone()], |_| true, at(1));
    let all = proposals(&harness.effects());
    assert!(matches!(&all[..], [(_, LoanRecord::End { loan_id, .. })] if *loan_id == old.loan_id));
    harness.loans.reconcile_with_ledger(&[old], |_| true, at(2));
    assert_eq!(harness.effects(), [], "it is under way");
    let many: Vec<LentWorker> = (10..200).map(|n| loan_of_earlier_boot(&format!("w{n}"), n)).collect();
    harness.loans.reconcile_with_ledger(&many, |_| true, at(3));
    assert!(proposals(&harness.effects()).len() < MAX_PROPOSED);
}

/// A ledger entry for a loan from before the last restart.
fn loan_of_earlier_boot(worker: &str, counter: u64) -> LentWorker {
    LentWorker {
        loan_id: LoanId::new(format!("B-{counter}")).unwrap(),
        worker: id(worker),
        owner: id("B"),
        borrower: id("A"),
        epoch: Epoch { generation: 0, counter },
        lease: seconds(30),
    }
}

#[test]
fn workers_that_were_lent_before_a_start_count_as_lent_until_they_are_home() {
    let mut harness = WholeLoanHarness::with("B", 9102, LoanConfig { keep: 0, ..LoanConfig::default() });
    let one = loan_of_earlier_boot("w1", 3);
    let two = loan_of_earlier_boot("w2", 4);
    let three = loan_of_earlier_boot("w3", 5);
    let all = [one.clone(), two.clone(), three.clone()];
    harness.loans.reconcile_with_ledger(&all, |worker| *worker == id("w3"), at(0));
    let ended = |effects: &[LoanEffect]| -> Vec<LoanId> {
        let end = |(_, record)| match record {
            LoanRecord::End { loan_id, .. } => loan_id,
            LoanRecord::Lend(loan) => panic!("{loan:?}"),
        };
        proposals(effects).into_iter().map(end).collect()
    };
    assert_eq!(ended(&harness.effects()), [three.loan_id], "a worker at home is not lent");
    assert_eq!(harness.loans.counts().0, 2);
    assert_eq!(state_of(&harness, "w1"), LoanState::Returning);
    let why = harness.loans.explain_worker(&id("w1"), &[], at(1)).unwrap();
    assert!(why.contains("this master was restarted"), "{why}");
    assert_eq!(renew(&mut harness, "A", vec![one.loan_id.clone()]), [], "its borrower sends it home");
    harness.loans.reconcile_with_ledger(&all[..2], |_| false, at(2));
    assert_eq!(harness.effects(), [], "once is enough");
    // The epoch in the home master's welcome supersedes all earlier move commands.
    harness.loans.on_worker_home(&id("w1"), Some(one.epoch), 0, at(100));
    let effects = harness.effects();
    assert_eq!(ended(&effects), [one.loan_id]);
    let home = effects.iter().find_map(|effect| match effect {
        LoanEffect::Notice(LoanNotice::AtHome { epoch, .. }) => Some(*epoch),
        _ => None,
    });
    assert!(home.unwrap() > one.epoch);
    assert_eq!(harness.event_count(EventKind::WorkerReturned), 1);
    // A worker that never returns counts as lent until its lease has certainly expired.
    let effects = harness.advance_to(at(40_000));
    assert_eq!((ended(&effects), harness.loans.counts().0), (vec![two.loan_id], 0));
    let why = harness.loans.explain_worker(&id("w2"), &[], harness.now).unwrap();
    assert!(why.contains("did not return in time"), "{why}");
}

#[test]
fn a_restored_loan_ends_when_the_ledger_drops_it() {
    let mut harness = WholeLoanHarness::with("B", 9102, LoanConfig::default());
    harness.loans.reconcile_with_ledger(&[loan_of_earlier_boot("w1", 3)], |_| false, at(0));
    assert_eq!(harness.loans.counts().0, 1);
    harness.loans.reconcile_with_ledger(&[], |_| false, at(1));
    assert_eq!(harness.loans.counts().0, 0, "the copy of the ledger was out of date");
    let now = Epoch { generation: 0, counter: (1 << 24) + 7 };
    let lately = LentWorker { epoch: now, ..loan_of_earlier_boot("w2", 4) };
    harness.loans.reconcile_with_ledger(&[lately], |_| false, at(2));
    assert_eq!(harness.loans.counts().0, 0, "an unknown loan of this start has ended");
}

#[test]
fn every_refusal_has_a_code_and_a_reason() {
    let refusal = |config: LoanConfig, change: &dyn Fn(&mut IncomingLoanRequest)| {
        let mut harness = WholeLoanHarness::with("B", 9102, config);
        let mut asked = incoming_request(2, &["w1", "w2", "w3"]);
        change(&mut asked);
        harness.loans.on_loan_request(asked, at(0));
        let effects = harness.effects();
        let reason = refusal_of(&effects).to_owned();
        assert_eq!(effects.len(), 1, "nobody is reserved: {effects:?}");
        assert_eq!(harness.event_count(EventKind::LoanRefused), 1);
        (reason, harness.decisions.last().unwrap().clone())
    };
    let fine = LoanConfig::default;
    let all = |change: fn(&mut LendCandidate)| {
        move |asked: &mut IncomingLoanRequest| asked.candidates.iter_mut().for_each(change)
    };
    let cases = [
        (
            refusal(fine(), &all(|one| one.idle = false)),
            "no_workers_available",
            "no worker is idle (0 of 3 workers here idle, keep=1)",
        ),
        (refusal(fine(), &all(|one| one.draining = true)), "no_workers_available", "no worker is idle"),
        (refusal(fine(), &all(|one| one.quarantined = true)), "no_workers_available", "no worker is idle"),
        (refusal(fine(), &all(|one| one.services.clear())), "no_workers_available", "no idle worker offers sleep"),
        (
            refusal(LoanConfig { keep: 3, ..fine() }, &|_| {}),
            "no_workers_available",
            "reserved for this master (3 of 3 workers here idle, keep=3)",
        ),
        (refusal(LoanConfig { lend: Lend::Nobody, ..fine() }, &|_| {}), "refused", "lends no workers (lend=nobody)"),
        (
            refusal(LoanConfig { lend: Lend::Group, ..fine() }, &|asked| asked.known.as_mut().unwrap().member = false),
            "refused",
            "members of its own group only, and a is not one",
        ),
        (refusal(fine(), &|asked| asked.known.as_mut().unwrap().peer = id("B")), "refused", "itself"),
        (
            refusal(fine(), &|asked| {
                asked.request.address = Some(address("10.0.0.2:9102"));
                asked.trusted = vec![address("10.0.0.2:9102")];
            }),
            "refused",
            "itself",
        ),
        (
            refusal(fine(), &|asked| {
                asked.known = None;
                asked.request.address = None;
                asked.request.port = None;
            }),
            "refused",
            "gave no address",
        ),
    ];
    for ((reason, why), word, part) in &cases {
        assert_eq!(reason, word, "{why}");
        assert!(why.contains(part), "{why}");
    }
}

#[test]
fn a_saturated_or_borrowing_master_refuses_to_lend() {
    let mut harness = WholeLoanHarness::new("B", 9102);
    harness.loans.set_load(saturated(101, 4), at(0));
    harness.loans.on_loan_request(incoming_request(1, &["w1", "w2"]), at(0));
    assert_eq!(refusal_of(&harness.effects()), "high_load");
    harness.loans.start_round(vec![loan_peer("C", 9103)], at(0));
    let token = worker_requests(&harness.effects())[0].0;
    let epoch = Epoch { generation: 0, counter: 1 };
    let loan_id = LoanId::new("C-1").unwrap();
    let lease = seconds(30);
    let terms = Some(OfferTerms { loan_id: loan_id.clone(), epoch, lease, agreed: true });
    let workers = vec![OfferedWorker { worker: id("x"), address: None, terms }];
    harness.loans.on_loan_answer(
        token,
        LoanAnswer::Accepted { master: None, offered: 1, workers, dialect: None },
        at(1),
    );
    harness.loans.set_load(unsaturated(70), at(2));
    harness.effects();
    for now in [at(3), at(5)] {
        harness.loans.on_loan_request(incoming_request(1, &["w1", "w2"]), now);
        assert_eq!(refusal_of(&harness.effects()), "high_load");
        let promised = harness.loans.borrower.promised_count() == 1;
        let rests = if promised { "waiting to borrow 1 worker" } else { "borrowing 1 worker" };
        assert!(harness.decisions.last().unwrap().contains(rests), "{:?}", harness.decisions.last());
        let why = harness.loans.explain_worker(&id("w1"), &[candidate("w1"), candidate("w2")], now).unwrap();
        assert_eq!(why, format!("not lent: this master is itself {rests}"));
        assert_eq!(promised, now == at(3));
        let owner = Some(id("C"));
        let loan_id = Some(loan_id.clone());
        let worker = id("x");
        let services = vec![service("sleep")];
        let epoch = Some(epoch);
        let guest = ArrivingWorker { worker, owner, lender: None, home: None, loan_id, epoch, native: true, services };
        harness.loans.on_worker_arrived(guest, at(4));
        harness.effects();
    }
    harness.loans.on_borrowed_worker_gone(&id("x"), at(6));
    harness.effects();
    harness.loans.on_loan_request(incoming_request(1, &["w1", "w2"]), at(7));
    assert_eq!(proposals(&harness.effects()).len(), 1, "it is free to lend again");
}

#[test]
fn keep_cap_and_needed_bound_what_is_lent() {
    let given = |config: LoanConfig, needed: u32, workers: &[&str]| {
        let mut harness = WholeLoanHarness::with("B", 9102, config);
        harness.loans.on_loan_request(incoming_request(needed, workers), at(0));
        proposals(&harness.effects()).len()
    };
    let six = ["w1", "w2", "w3", "w4", "w5", "w6"];
    assert_eq!(given(LoanConfig::default(), 64, &six), 5, "one is kept");
    assert_eq!(given(LoanConfig { keep: 4, ..LoanConfig::default() }, 64, &six), 2);
    assert_eq!(given(LoanConfig { cap: Some(3), ..LoanConfig::default() }, 64, &six), 3);
    assert_eq!(given(LoanConfig::default(), 2, &six), 2);
    assert_eq!(given(LoanConfig::default(), 0, &six), 1, "a request for 0 workers counts as 1");
}

#[test]
fn busy_workers_are_kept_so_that_idle_ones_can_go() {
    let mut harness = WholeLoanHarness::new("B", 9102);
    let mut asked = incoming_request(5, &["w1", "w2", "w3"]);
    asked.candidates[0].idle = false;
    harness.loans.on_loan_request(asked, at(0));
    assert_eq!(proposals(&harness.effects()).len(), 2, "w1 stays here");
}

#[test]
fn no_worker_is_promised_twice_and_lent_workers_count_towards_the_cap() {
    let mut harness = WholeLoanHarness::with("B", 9102, LoanConfig { cap: Some(2), keep: 0, ..LoanConfig::default() });
    harness.loans.on_loan_request(incoming_request(1, &["w1", "w2", "w3"]), at(0));
    let mut again = incoming_request(5, &["w1", "w2", "w3"]);
    again.reply = reply(6, "r-2");
    harness.loans.on_loan_request(again.clone(), at(1));
    let effects = harness.effects();
    let workers: BTreeSet<ServerId> = proposals(&effects)
        .iter()
        .map(|(_, record)| match record {
            LoanRecord::Lend(entry) => entry.worker.clone(),
            LoanRecord::End { .. } => panic!(),
        })
        .collect();
    assert_eq!(workers.len(), 2);
    harness.loans.on_loan_request(again, at(2));
    assert_eq!(refusal_of(&harness.effects()), "refused");
    assert!(harness.decisions.last().unwrap().contains("cap=2"), "{:?}", harness.decisions.last());
}

#[test]
fn after_a_loan_the_borrower_cools_down() {
    let (mut harness, epochs) = lent(&["w1"]);
    harness.loans.on_worker_home(&id("w1"), Some(epochs[0]), 0, at(1000));
    harness.effects();
    harness.loans.on_loan_request(incoming_request(1, &["w1", "w2"]), at(5999));
    assert_eq!(refusal_of(&harness.effects()), "refused");
    assert!(harness.decisions.last().unwrap().contains("before borrowing again"));
    harness.loans.on_loan_request(incoming_request(1, &["w1", "w2"]), at(6000));
    assert_eq!(proposals(&harness.effects()).len(), 1, "the refusal did not restart the cool-down");
}

#[test]
fn an_impostor_cannot_use_up_another_borrowers_quota() {
    let mut harness = WholeLoanHarness::with("B", 9102, LoanConfig { cap: Some(1), keep: 0, ..LoanConfig::default() });
    let mut liar = incoming_request(1, &["w1", "w2"]);
    liar.known = None;
    liar.from = IpAddr::from([10, 6, 6, 6]);
    harness.loans.on_loan_request(liar, at(0));
    let effects = harness.effects();
    let effects = harness.agree(effects);
    assert_eq!(
        move_commands(&effects)[0].1.target,
        Some(address("10.6.6.6:9101")),
        "the worker is sent to the host that asked"
    );
    let LoanAnswer::Accepted { workers, .. } = answer_of(&effects) else { panic!() };
    assert_eq!(workers[0].terms, None);
    harness.loans.on_loan_request(incoming_request(1, &["w2"]), at(1));
    assert_eq!(proposals(&harness.effects()).len(), 1, "the real A has no worker yet, and no cool-down");
}

#[test]
fn the_same_refusal_is_published_once_a_second() {
    let mut harness = WholeLoanHarness::new("B", 9102);
    for ms in (0..2_000).step_by(10) {
        harness.loans.on_loan_request(incoming_request(1, &["w1"]), at(ms));
        assert_eq!(refusal_of(&harness.effects()), "no_workers_available");
    }
    assert_eq!(harness.event_count(EventKind::LoanRefused), 2);
}

#[test]
fn the_cooldown_table_is_bounded() {
    let mut harness = WholeLoanHarness::with("B", 9102, LoanConfig { lend: Lend::Nobody, ..LoanConfig::default() });
    for n in 0..MAX_COOLDOWNS as u64 + 50 {
        let mut asked = incoming_request(1, &["w1"]);
        asked.known = None;
        asked.from = IpAddr::from([10, 1, (n >> 8) as u8, n as u8]);
        asked.request.address = None;
        harness.loans.on_loan_request(asked, at(n));
        harness.effects();
    }
    assert_eq!(harness.loans.lender.active_cooldowns(at(1100)).count(), MAX_COOLDOWNS);
}

#[test]
fn why_and_loans_report_correct_figures() {
    let (mut harness, _) = lent(&["w1", "w2"]);
    harness.now = at(2500);
    let loan = loan_of(&harness, "w1");
    let why = |harness: &WholeLoanHarness, worker: &str, here: &[&str]| {
        let here: Vec<LendCandidate> = here.iter().map(|worker| candidate(worker)).collect();
        harness.loans.explain_worker(&id(worker), &here, harness.now)
    };
    let text = why(&harness, "w1", &[]).unwrap();
    assert_eq!(
        text,
        format!(
            "lent to A for 2.5 s on loan {loan}, MOVING, 27.5 s of its lease left: the worker was told to move to a"
        )
    );
    assert!(harness.loans.explain_loan(&loan, harness.now).unwrap().starts_with("w1 is lent to A for 2.5 s"));
    harness.loans.on_worker_left(&id("w1"), at(2600));
    harness.loans.on_worker_home(&id("w1"), Some(Epoch { generation: 0, counter: 1 << 40 }), 0, at(3000));
    harness.effects();
    harness.now = at(4000);
    assert!(
        harness.loans.explain_loan(&loan, harness.now).unwrap().starts_with("finished 1.0 s ago: w1 was lent to A")
    );
    let text = why(&harness, "w1", &["w1"]).unwrap();
    let last =
        "a asked for workers: 2 wanted, 2 given (2 of 2 workers here idle, keep=0, cap=none, 0 lent to it before)";
    assert_eq!(text, format!("not lent: the last request was 4.0 s ago: {last}; A may borrow again in 4.0 s"));
    harness.now = at(9000);
    let text = why(&harness, "w1", &["w1"]).unwrap();
    assert!(text.contains("the last request was 9.0 s ago: a asked for workers: 2 wanted, 2 given"), "{text}");
    assert_eq!(why(&harness, "unknown", &["w1"]), None);
    let mut harness = WholeLoanHarness::new("B", 9102);
    assert_eq!(
        why(&harness, "w1", &["w1"]).unwrap(),
        "not lent: reserved for this master's own jobs (lending setting keep=1, 1 worker here)"
    );
    assert_eq!(why(&harness, "w1", &["w1", "w2"]).unwrap(), "not lent: no master has asked for workers");
    harness.loans.set_load(saturated(101, 4), at(0));
    assert_eq!(why(&harness, "w1", &["w1", "w2"]).unwrap(), "not lent: this master is overloaded");
}

#[test]
fn the_loan_list_is_paginated() {
    let workers: Vec<String> = (0..150).map(|n| format!("w{n:03}")).collect();
    let workers: Vec<&str> = workers.iter().map(String::as_str).collect();
    let mut harness = WholeLoanHarness::with("B", 9102, LoanConfig { keep: 0, ..LoanConfig::default() });
    for part in workers.chunks(50) {
        harness.loans.on_loan_request(incoming_request(50, part), at(0));
        harness.effects();
    }
    let first = harness.loans.answer(None, Default::default(), at(1));
    assert!(first.more && first.loans.len() == 128);
    let rest = harness.loans.answer(Some(&first.loans[127].loan_id), Default::default(), at(1));
    assert!(!rest.more && rest.loans.len() == 22);
    assert!(first.loans.iter().all(|view| view.status == LoanState::Proposed && view.out));
}

#[test]
fn a_refusal_names_the_exhausted_limit() {
    let capacity_of = |harness: &WholeLoanHarness| harness.loans.lender.loan_capacity(&harness.loans.ctx);
    let mut harness =
        WholeLoanHarness::with("B", 9102, LoanConfig { keep: 0, cooldown: Duration::ZERO, ..LoanConfig::default() });
    assert!(capacity_of(&harness).0 > 0);
    for n in 0..256 {
        let mut asked = incoming_request(1, &[]);
        asked.candidates = vec![candidate(&format!("w{n}"))];
        harness.loans.on_loan_request(asked, at(0));
    }
    assert_eq!(capacity_of(&harness), (0, "too many loan requests are waiting for the group's approval"));
    harness.effects();
    harness.loans.on_loan_request(incoming_request(1, &["x"]), at(0));
    assert_eq!(refusal_of(&harness.effects()), "refused");
    assert!(
        harness
            .decisions
            .last()
            .unwrap()
            .ends_with("refused, too many loan requests are waiting for the group's approval")
    );
    harness.loans.tick(at(0) + AGREEMENT_TIMEOUT);
    harness.effects();
    assert!(capacity_of(&harness).0 > 0, "they have been answered");
    while harness.loans.ctx.next_counter().is_some() {}
    assert_eq!(capacity_of(&harness), (0, "this master must be restarted before it can lend more workers"));
}

#[test]
fn a_refused_request_counts_as_the_last_request() {
    let (mut harness, _) = lent(&["w1"]);
    harness.loans.on_worker_left(&id("w1"), at(100));
    harness.loans.on_worker_home(&id("w1"), Some(Epoch { generation: 0, counter: 1 << 40 }), 0, at(1000));
    let mut other = incoming_request(1, &[]);
    other.known = Some(loan_peer("C", 9103));
    other.request.master = Some(id("C"));
    harness.loans.on_loan_request(other, at(1500));
    harness.effects();
    let why = harness.loans.explain_worker(&id("w1"), &[candidate("w1")], at(2000)).unwrap();
    let refused = "c asked for 1 worker: no_workers_available, no worker is idle (0 of 0 workers here idle, keep=0)";
    let expected = format!("not lent: the last request was 0.5 s ago: {refused}; A may borrow again in 4.0 s");
    assert_eq!(why, expected);
}

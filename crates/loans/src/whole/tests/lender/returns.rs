//! Tests of how the lender renews loans, recalls workers and cancels moves.

use super::*;

#[test]
fn a_worker_that_does_not_arrive_is_taken_back() {
    let (mut harness, epochs) = lent(&["w1"]);
    assert_eq!(harness.advance_to(at(9_999)), []);
    let effects = harness.advance_to(at(10_000));
    let LoanEffect::Notice(LoanNotice::CancelMove { worker, epoch, .. }) = &effects[0] else { panic!("{effects:?}") };
    assert_eq!(*worker, id("w1"));
    assert!(*epoch > epochs[0], "the order is outranked");
    assert_eq!(harness.loans.counts().0, 0);
    // If the worker is at the borrower after all, its lease is not renewed.
    let loan = loan_of(&harness, "w1");
    assert_eq!(renew(&mut harness, "A", vec![loan]), []);
}

#[test]
fn a_renewal_confirms_arrival_and_restarts_the_lease() {
    let (mut harness, _) = lent(&["w1", "w2"]);
    let w1 = loan_of(&harness, "w1");
    let w2 = loan_of(&harness, "w2");
    harness.advance_to(at(9_000));
    let again = renew(&mut harness, "A", vec![w1.clone(), w1.clone()]);
    assert!(matches!(&again[..], [id] if *id == w1), "named once: {again:?}");
    assert_eq!((state_of(&harness, "w1"), state_of(&harness, "w2")), (LoanState::Active, LoanState::Moving));
    harness.advance_to(at(10_000));
    assert_eq!(state_of(&harness, "w2"), LoanState::Ended);
    assert_eq!(renew(&mut harness, "C", vec![w1.clone()]), [], "the worker is not lent by C");
    assert_eq!(renew(&mut harness, "A", vec![w1.clone(), w2]), [w1]);
    // The lease counts from the answer to the renewal, plus 5% for clock drift.
    assert_eq!(harness.advance_to(at(41_499)), []);
    harness.advance_to(at(41_500));
    assert_eq!(state_of(&harness, "w1"), LoanState::Ended);
    assert!(harness.events.last().unwrap().1.contains("without a renewal"), "{:?}", harness.events.last());
}

#[test]
fn a_suspension_of_the_lender_shortens_no_deadline() {
    let (mut harness, _) = lent(&["w1"]);
    let loan = loan_of(&harness, "w1");
    renew(&mut harness, "A", vec![loan.clone()]);
    harness.now = at(60_000);
    harness.loans.compensate_for_suspend(seconds(60), at(60_000));
    harness.loans.tick(at(60_000));
    assert_eq!(harness.effects(), []);
    assert_eq!(renew(&mut harness, "A", vec![loan.clone()]), [loan], "the buffered renewal counts");
}

#[test]
fn the_return_of_a_worker_ends_its_loan_and_gives_it_a_new_epoch() {
    let (mut harness, epochs) = lent(&["w1"]);
    harness.loans.on_worker_left(&id("w1"), at(10));
    let loan = loan_of(&harness, "w1");
    renew(&mut harness, "A", vec![loan]);
    harness.loans.on_worker_home(&id("w1"), Some(epochs[0]), 0, at(500));
    let effects = harness.effects();
    let home = effects.iter().find_map(|effect| match effect {
        LoanEffect::Notice(LoanNotice::AtHome { epoch, .. }) => Some(*epoch),
        _ => None,
    });
    assert!(home.unwrap() > epochs[0]);
    assert_eq!(harness.event_count(EventKind::WorkerReturned), 1);
    assert_eq!(state_of(&harness, "w1"), LoanState::Ended);
    // The worker registers again after a disconnect. Nothing has changed, so no new epoch is used.
    harness.loans.on_worker_home(&id("w1"), home, 0, at(600));
    assert_eq!(harness.effects(), [LoanEffect::Notice(LoanNotice::AtHome { worker: id("w1"), epoch: home.unwrap() })]);
}

#[test]
fn a_move_command_lost_with_its_link_is_resent() {
    let (mut harness, epochs) = lent(&["w1"]);
    harness.loans.on_worker_left(&id("w1"), at(10));
    harness.loans.on_worker_home(&id("w1"), None, 0, at(1000));
    let effects = harness.effects();
    let LoanEffect::Notice(LoanNotice::AtHome { epoch: home, .. }) = &effects[0] else { panic!("{effects:?}") };
    let again = move_commands(&effects);
    let native = again[0].1.native.as_ref().unwrap();
    // Each command gets its own epoch, higher than all earlier ones.
    assert!(epochs[0] < *home && *home < native.epoch);
    assert_eq!((native.lease, native.loan_id.clone()), (Some(seconds(29)), Some(loan_of(&harness, "w1"))));
    assert_eq!(state_of(&harness, "w1"), LoanState::Moving);
    harness.loans.on_worker_home(&id("w1"), Some(*home), 0, at(1500));
    assert_eq!(move_commands(&harness.effects()).len(), 1, "once more");
    harness.loans.on_worker_home(
        &id("w1"),
        Some(Epoch { counter: native.epoch.counter + 2, generation: 0 }),
        0,
        at(2000),
    );
    assert_eq!(state_of(&harness, "w1"), LoanState::Ended, "the worker was away and is back");
}

#[test]
fn a_borrower_that_claims_a_worker_which_never_went_does_not_keep_it() {
    let (mut harness, epochs) = lent(&["w1"]);
    let loan = loan_of(&harness, "w1");
    assert_eq!(renew(&mut harness, "A", vec![loan.clone()]).len(), 1);
    harness.loans.on_worker_home(&id("w1"), None, 0, at(10));
    let effects = harness.effects();
    assert!(
        matches!(&effects[0], LoanEffect::Notice(LoanNotice::CancelMove { epoch, .. }) if *epoch > epochs[0]),
        "{effects:?}"
    );
    assert_eq!(renew(&mut harness, "A", vec![loan]), []);
}

#[test]
fn a_worker_that_was_promised_and_leaves_is_not_offered() {
    let mut harness = WholeLoanHarness::with("B", 9102, LoanConfig { keep: 0, ..LoanConfig::default() });
    harness.loans.on_loan_request(incoming_request(2, &["w1", "w2"]), at(0));
    let all = proposals(&harness.effects());
    harness.loans.on_worker_left(&id("w1"), at(5));
    assert_eq!(harness.effects(), [LoanEffect::Notice(LoanNotice::Unreserve { worker: id("w1") })], "it may resume");
    harness.loans.on_proposal_result(all[1].0, Ok(2), at(6));
    let effects = harness.effects();
    let LoanAnswer::Accepted { offered, workers, .. } = answer_of(&effects) else { panic!() };
    assert_eq!((*offered, workers.len(), workers[0].worker.as_str()), (1, 1, "w2"));
    harness.loans.on_proposal_result(all[0].0, Ok(1), at(7));
    assert!(matches!(&proposals(&harness.effects())[..], [(_, LoanRecord::End { .. })]));
    // The last worker leaves, so the borrower is refused.
    let mut harness = WholeLoanHarness::with("B", 9102, LoanConfig { keep: 0, ..LoanConfig::default() });
    harness.loans.on_loan_request(incoming_request(1, &["w1"]), at(0));
    harness.loans.on_worker_left(&id("w1"), at(5));
    assert_eq!(refusal_of(&harness.effects()), "no_workers_available");
}

#[test]
fn a_promised_worker_that_registers_again_gets_a_higher_move_epoch() {
    let mut harness = WholeLoanHarness::new("B", 9102);
    harness.loans.on_loan_request(incoming_request(1, &["w1", "w2"]), at(0));
    let effects = harness.effects();
    harness.loans.on_worker_home(&id("w1"), Some(Epoch { generation: 0, counter: 5 }), 0, at(1));
    let home = match harness.effects()[..] {
        [LoanEffect::Notice(LoanNotice::AtHome { epoch, .. })] => epoch,
        ref effects => panic!("{effects:?}"),
    };
    let effects = harness.agree(effects);
    assert!(move_commands(&effects)[0].1.native.as_ref().unwrap().epoch > home);
}

#[test]
fn a_borrower_that_disconnects_gets_no_workers() {
    let mut harness = WholeLoanHarness::new("B", 9102);
    harness.loans.on_loan_request(incoming_request(1, &["w1", "w2"]), at(0));
    harness.effects();
    harness.loans.on_link_closed(LinkId(4), at(1));
    let effects = harness.effects();
    assert_eq!(
        effects,
        [
            LoanEffect::Notice(LoanNotice::Unreserve { worker: id("w1") }),
            LoanEffect::Unanswered { reply: reply(4, "r-1") }
        ]
    );
    assert_eq!((harness.loans.counts().0, harness.loans.deadline()), (0, None));
}

#[test]
fn workers_are_not_recalled_for_jobs_they_cannot_run() {
    let (mut harness, _) = lent(&["w1", "w2", "w3"]);
    for worker in ["w1", "w2", "w3"] {
        harness.loans.on_worker_left(&id(worker), at(10));
        let loan = loan_of(&harness, worker);
        renew(&mut harness, "A", vec![loan]);
    }
    harness.now = at(1000);
    harness.loans.set_load(Saturation { needs: needs(&[("slepp", 300)]), ..saturated(300, 4) }, at(1000));
    assert_eq!(actions(&harness.effects()), []);
    // The oldest loan is w1's, but only w2 offers the needed service, so w2 is recalled.
    let (mut other, _) = lent(&["w1", "w2"]);
    for (worker, services) in [("w1", "query"), ("w2", "sleep")] {
        other.loans.on_worker_left(&id(worker), at(10));
        let loan = loan_of(&other, worker);
        renew(&mut other, "A", vec![loan]);
        other.loans.lender.set_only_service(&id(worker), service(services));
    }
    other.loans.set_load(Saturation { needs: needs(&[("sleep", 300)]), ..saturated(300, 1) }, at(1000));
    let sent_actions = actions(&other.effects());
    assert!(
        matches!(&sent_actions[..], [(_, _, LoanAction::Recall { worker, .. })] if *worker == id("w2")),
        "{sent_actions:?}"
    );
    // The lent workers can run only ten of the waiting jobs, so recalling one worker is enough.
    let some = needs(&[("sleep", 10), ("slepp", 290)]);
    harness.loans.set_load(Saturation { needs: some, ..saturated(300, 4) }, at(1100));
    assert_eq!(actions(&harness.effects()).len(), 1);
}

#[test]
fn a_lender_that_saturates_recalls_as_many_as_it_needs_the_oldest_first() {
    let (mut harness, epochs) = lent(&["w1", "w2", "w3"]);
    for worker in ["w1", "w2", "w3"] {
        harness.loans.on_worker_left(&id(worker), at(10));
        let loan = loan_of(&harness, worker);
        renew(&mut harness, "A", vec![loan]);
    }
    harness.now = at(1000);
    // 150 jobs at a capacity of 100 with 4 workers need 2 more workers.
    harness.loans.set_load(saturated(150, 4), at(1000));
    let effects = harness.effects();
    let sent_actions = actions(&effects);
    assert_eq!(sent_actions.len(), 2, "{effects:?}");
    let (token, to, LoanAction::Recall { worker, epoch, grace, .. }) = &sent_actions[0] else { panic!() };
    assert_eq!((to.peer.as_str(), worker.as_str(), *grace), ("A", "w1", seconds(10)));
    assert!(*epoch > epochs[2], "each order has an epoch of its own");
    assert_eq!(worker_requests(&effects), [], "no other master is asked for workers that come home");
    assert!(!harness.loans.needs_round(at(1000)));
    harness.loans.set_load(saturated(150, 4), at(1100));
    assert_eq!(harness.effects(), [], "they are on their way");
    // A recalled loan is not renewed. The recall is repeated until it is answered.
    let loan = loan_of(&harness, "w1");
    assert_eq!(renew(&mut harness, "A", vec![loan]), []);
    harness.loans.on_failed(*token, "link gone", at(2000));
    let effects = harness.advance_to(at(6000));
    assert_eq!(actions(&effects).len(), 2, "both again, one was never answered: {effects:?}");
    let seen = *epoch;
    harness.loans.on_worker_home(&id("w1"), Some(seen), 0, at(7000));
    let effects = harness.effects();
    assert!(effects.iter().any(|effect| matches!(effect, LoanEffect::Notice(LoanNotice::CancelRequest { .. }))));
    assert!(
        effects
            .iter()
            .any(|effect| matches!(effect, LoanEffect::Notice(LoanNotice::AtHome { epoch, .. }) if *epoch > seen))
    );
    assert_eq!(harness.event_count(EventKind::WorkerRecalled), 2);
}

#[test]
fn an_acknowledged_recall_is_repeated_only_after_its_grace() {
    let (mut harness, _) = lent(&["w1"]);
    harness.loans.on_worker_left(&id("w1"), at(10));
    let loan = loan_of(&harness, "w1");
    renew(&mut harness, "A", vec![loan]);
    harness.loans.set_load(saturated(101, 4), at(100));
    let (token, ..) = actions(&harness.effects())[0].clone();
    harness.loans.on_action_done(
        token,
        LoanDone { action: "RECALL".into(), index: None, renewed: Vec::new() },
        at(150),
    );
    assert_eq!(actions(&harness.advance_to(at(15_099))), []);
    let mark = |kind: &str| harness.traces.iter().find(|trace| trace.1 == kind).and_then(|trace| trace.2.clone());
    assert!(mark("loans_recall").is_some() && mark("loans_recalled") == mark("loans_recall"), "{:?}", harness.traces);
    assert_eq!(actions(&harness.advance_to(at(15_100))).len(), 1);
    // If the worker never comes back, the loan still ends with its lease.
    harness.advance_to(at(31_500));
    assert_eq!(state_of(&harness, "w1"), LoanState::Ended);
}

#[test]
fn a_lender_that_saturates_keeps_workers_that_it_has_only_promised() {
    let mut harness = WholeLoanHarness::with("B", 9102, LoanConfig { keep: 0, ..LoanConfig::default() });
    harness.loans.on_loan_request(incoming_request(1, &["w1"]), at(0));
    harness.effects();
    harness.loans.set_load(saturated(101, 4), at(500));
    let effects = harness.effects();
    assert_eq!(refusal_of(&effects), "high_load");
    assert!(effects.contains(&LoanEffect::Notice(LoanNotice::Unreserve { worker: id("w1") })));
    // If the worker has not left yet, its move is cancelled without notifying the borrower.
    let (mut harness, epochs) = lent(&["w1"]);
    harness.loans.set_load(saturated(101, 4), at(500));
    let effects = harness.effects();
    assert!(matches!(&effects[0], LoanEffect::Notice(LoanNotice::CancelMove { epoch, .. }) if *epoch > epochs[0]));
    assert_eq!(actions(&effects), []);
}

#[test]
fn a_borrowers_timeout_ends_its_loans() {
    let (mut harness, epochs) = lent(&["w1", "w2"]);
    harness.loans.on_worker_left(&id("w1"), at(10));
    let loan = loan_of(&harness, "w1");
    renew(&mut harness, "A", vec![loan.clone()]);
    harness.loans.peer_timeout(&id("A"), at(1000));
    let effects = harness.effects();
    let taken: Vec<&LoanEffect> =
        effects.iter().filter(|effect| matches!(effect, LoanEffect::Notice(LoanNotice::CancelMove { .. }))).collect();
    assert_eq!(taken.len(), 1, "w2 has not gone yet: {effects:?}");
    assert_eq!(harness.loans.counts().0, 0);
    assert_eq!(renew(&mut harness, "A", vec![loan]), [], "the borrower was only cut off, and sends its guest home");
    harness.loans.on_worker_home(&id("w1"), Some(epochs[0]), 0, at(5000));
    assert!(harness.effects().iter().any(|effect| matches!(effect, LoanEffect::Notice(LoanNotice::AtHome { .. }))));
}

#[test]
fn a_returned_workers_loan_is_not_renewed_and_ends_even_if_it_never_arrives() {
    let (mut harness, _) = lent(&["w1"]);
    harness.loans.on_worker_left(&id("w1"), at(10));
    let loan = loan_of(&harness, "w1");
    renew(&mut harness, "A", vec![loan.clone()]);
    let returned = Returned { worker: id("w1"), loan_id: Some(loan.clone()) };
    let elsewhere = IpAddr::from([10, 6, 6, 6]);
    harness.loans.on_worker_returned(Some(&id("C")), elsewhere, returned.clone(), None, at(20));
    assert_eq!(state_of(&harness, "w1"), LoanState::Active, "C is not the borrower");
    harness.loans.on_worker_returned(Some(&id("A")), elsewhere, returned, None, at(20));
    assert_eq!(state_of(&harness, "w1"), LoanState::Returning);
    assert_eq!(renew(&mut harness, "A", vec![loan]), []);
    harness.advance_to(at(31_520));
    assert_eq!(state_of(&harness, "w1"), LoanState::Ended);
}

#[test]
fn adoption_ends_a_workers_loan() {
    let (mut harness, _) = lent(&["w1", "w2"]);
    harness.loans.on_worker_adopted(&id("w1"), at(10));
    let effects = harness.effects();
    assert!(
        effects.iter().all(|effect| matches!(effect, LoanEffect::Notice(LoanNotice::Propose { .. }))),
        "{effects:?}"
    );
    assert_eq!(harness.loans.counts().0, 1);
}

#[test]
fn loans_that_new_settings_forbid_are_not_renewed() {
    let config = LoanConfig { keep: 0, ..LoanConfig::default() };
    let renewed = |config: LoanConfig, member: bool| {
        let (mut harness, _) = lent_with(LoanConfig { keep: 0, ..LoanConfig::default() }, &["w1", "w2", "w3"]);
        harness.now = at(1000);
        let all: Vec<LoanId> = ["w1", "w2", "w3"].iter().map(|worker| loan_of(&harness, worker)).collect();
        let before = all.clone();
        assert_eq!(renew(&mut harness, "A", all.clone()), all);
        harness.loans.configure(config);
        harness.now = at(10_000);
        harness.loans.renew(reply(4, "n"), &id("A"), member, all, harness.now);
        let effects = harness.effects();
        let done = effects.iter().find_map(|effect| match effect {
            LoanEffect::Answer { body: Body::LoanDone(done), .. } => Some(done.renewed.clone()),
            _ => None,
        });
        let left: Vec<usize> =
            done.unwrap().iter().map(|(id, _)| before.iter().position(|one| one == id).unwrap()).collect();
        let why = harness.loans.explain_worker(&id("w3"), &[], harness.now).unwrap();
        harness.loans.tick(at(30_999));
        harness.loans.tick(at(32_500));
        harness.effects();
        // Loans that are not renewed end after the lease and its margin.
        for (nth, worker) in ["w1", "w2", "w3"].iter().enumerate() {
            assert_eq!(harness.loans.has_lent(&id(worker)), left.contains(&nth), "{worker}");
        }
        (left, why)
    };
    assert_eq!(renewed(config.clone(), false).0, [0, 1, 2]);
    let (left, why) = renewed(LoanConfig { lend: Lend::Nobody, ..config.clone() }, true);
    assert_eq!(left, [0; 0]);
    assert!(
        why.ends_with(
            "ACTIVE, 21.0 s of its lease left: not renewed: this master lends no workers any more (lend=nobody)"
        ),
        "{why}"
    );
    assert_eq!(renewed(LoanConfig { lend: Lend::Group, ..config.clone() }, true).0, [0, 1, 2]);
    let (left, why) = renewed(LoanConfig { lend: Lend::Group, ..config.clone() }, false);
    assert_eq!(left, [0; 0]);
    assert!(
        why.ends_with("not renewed: this master lends to members of its own group only, and a is not one (lend=group)"),
        "{why}"
    );
    let (left, why) = renewed(LoanConfig { cap: Some(2), ..config }, true);
    assert_eq!(left, [0, 1], "those that were lent first stay");
    assert!(
        why.ends_with("not renewed: a has more than 2 workers from this master, whose limit per borrower is cap=2"),
        "{why}"
    );
}

#[test]
fn the_drift_margin_depends_on_the_granted_lease() {
    let config = |lease: u64| LoanConfig { keep: 0, lease: seconds(lease), ..LoanConfig::default() };
    let (mut harness, _) = lent_with(config(1000), &["w1"]);
    let loan = loan_of(&harness, "w1");
    renew(&mut harness, "A", vec![loan.clone()]);
    harness.loans.configure(config(1));
    // A suspension of the process recomputes all deadlines.
    harness.loans.compensate_for_suspend(Duration::from_millis(1), at(1));
    // The margin is a twentieth of 1000 s, because the borrower's clock may be that much slower.
    harness.loans.tick(at(1_050_000));
    assert!(harness.loans.has_lent(&id("w1")));
    harness.loans.tick(at(1_050_001));
    assert!(!harness.loans.has_lent(&id("w1")));
    harness.effects();
    // Raising the lease setting does not increase the clock drift margin of a lease that was already granted.
    let (mut harness, _) = lent_with(config(1), &["w1"]);
    let loan = loan_of(&harness, "w1");
    renew(&mut harness, "A", vec![loan]);
    harness.loans.configure(config(1000));
    harness.loans.tick(at(1_049));
    assert!(harness.loans.has_lent(&id("w1")));
    harness.loans.tick(at(1_050));
    assert!(!harness.loans.has_lent(&id("w1")));
    harness.effects();
    // The next renewal uses the new lease.
    let (mut harness, _) = lent_with(config(1000), &["w1"]);
    harness.loans.configure(config(1));
    let loan = loan_of(&harness, "w1");
    renew(&mut harness, "A", vec![loan]);
    harness.loans.tick(at(1_049));
    assert!(harness.loans.has_lent(&id("w1")));
    harness.loans.tick(at(1_050));
    assert!(!harness.loans.has_lent(&id("w1")));
    harness.effects();
}

//! Tests of the fair sharing of workers: B owns them, A and C want them.

use super::*;
use crate::whole::LoanConfig;

fn lender() -> WholeLoanHarness {
    WholeLoanHarness::with("B", 9102, LoanConfig { keep: 0, ..LoanConfig::default() })
}

/// Builds a loan request from a native master, with `workers` as B's available workers.
fn request_from(name: &str, port: u16, needed: u32, workers: &[&str]) -> IncomingLoanRequest {
    let from = identity(name, port);
    let master = Some(from.server_id);
    let named = Some(from.name);
    let address = Some(from.address);
    IncomingLoanRequest {
        from: IpAddr::from([10, 0, 0, (port - 9100) as u8]),
        request: LoanRequest { master, name: named, address, port: Some(port), ..request(needed) },
        known: Some(loan_peer(name, port)),
        ..incoming_request(needed, workers)
    }
}

/// Sends B a loan request and returns its effects. Lent workers arrive immediately.
fn request_workers(
    harness: &mut WholeLoanHarness,
    name: &str,
    needed: u32,
    workers: &[&str],
    now: u64,
) -> Vec<LoanEffect> {
    let port = if name == "A" { 9101 } else { 9103 };
    harness.advance_to(at(now));
    harness.loans.on_loan_request(request_from(name, port, needed, workers), at(now));
    let effects = harness.effects();
    let effects = harness.agree(effects);
    for (worker, _) in move_commands(&effects) {
        harness.loans.on_worker_left(&worker, at(now));
        renew(harness, name);
    }
    effects
}

/// Renews all loans of the borrower `from`.
fn renew(harness: &mut WholeLoanHarness, from: &str) {
    let loans = harness.loans.lender.views(harness.now).into_iter().filter(|view| view.peer == from);
    let loans = loans.map(|view| view.loan_id).collect();
    harness.loans.renew(reply(4, "n"), &id(from), true, loans, harness.now);
    harness.effects();
}

/// Renews all loans every ten seconds up to the time `until`.
fn keep_renewing(harness: &mut WholeLoanHarness, until: u64) {
    let mut now = harness.now;
    while now < at(until) {
        now = (now + seconds(10)).min(at(until));
        harness.advance_to(now);
        renew(harness, "A");
        renew(harness, "C");
    }
}

fn recalled(effects: &[LoanEffect]) -> Vec<ServerId> {
    let recalled = actions(effects).into_iter().filter_map(|(_, _, action)| match action {
        LoanAction::Recall { worker, .. } => Some(worker),
        _ => None,
    });
    recalled.collect()
}

fn return_home(harness: &mut WholeLoanHarness, worker: &str) {
    let epoch = harness.view(worker).unwrap().epoch;
    harness.loans.on_worker_home(&id(worker), epoch, 0, harness.now);
    harness.effects();
}

fn lent_workers(effects: &[LoanEffect]) -> Vec<ServerId> {
    move_commands(effects).into_iter().map(|(worker, _)| worker).collect()
}

#[test]
fn workers_are_recalled_after_a_time_slice_and_reserved_for_the_waiting_borrower() {
    let mut harness = lender();
    assert_eq!(lent_workers(&request_workers(&mut harness, "A", 4, &["w1", "w2", "w3", "w4"], 0)).len(), 4);
    for now in [1000, 20_000, 59_000] {
        keep_renewing(&mut harness, now);
        let effects = request_workers(&mut harness, "C", 4, &[], now);
        assert_eq!(
            (refusal_of(&effects), recalled(&effects)),
            ("no_workers_available", vec![]),
            "A's turn is not over"
        );
    }
    keep_renewing(&mut harness, 60_000);
    let effects = request_workers(&mut harness, "C", 4, &[], 60_000);
    assert_eq!(recalled(&effects), [id("w1"), id("w2")], "two each");
    let effects = request_workers(&mut harness, "C", 4, &[], 61_000);
    assert_eq!(recalled(&effects), [], "they are on their way");
    return_home(&mut harness, "w1");
    return_home(&mut harness, "w2");
    keep_renewing(&mut harness, 70_000);
    let why = harness.loans.explain_worker(&id("w1"), &[candidate("w1"), candidate("w2")], harness.now).unwrap();
    assert_eq!(why, "not lent: reserved for a waiting borrower until it asks again");
    let effects = request_workers(&mut harness, "A", 4, &["w1", "w2"], 70_000);
    assert_eq!(refusal_of(&effects), "no_workers_available");
    assert!(
        harness.decisions.last().unwrap().contains("reserved for another waiting master"),
        "{:?}",
        harness.decisions.last()
    );
    assert_eq!(lent_workers(&request_workers(&mut harness, "C", 4, &["w1", "w2"], 71_000)), [id("w1"), id("w2")]);
    // Both borrowers have two workers, so further requests move none.
    for now in [100_000, 140_000, 180_000, 220_000] {
        keep_renewing(&mut harness, now);
        assert_eq!(recalled(&request_workers(&mut harness, "A", 2, &[], now)), []);
        assert_eq!(recalled(&request_workers(&mut harness, "C", 2, &[], now + 1)), []);
    }
}

#[test]
fn one_worker_is_shared_by_turns() {
    let mut harness = lender();
    request_workers(&mut harness, "A", 1, &["w1"], 0);
    let mut has = ("A", "C");
    let mut now = 0;
    for _ in 0..4 {
        let (holder, waits) = has;
        now += 59_000;
        keep_renewing(&mut harness, now);
        assert_eq!(recalled(&request_workers(&mut harness, waits, 1, &[], now)), [], "{holder}'s turn is not over");
        now += 2000;
        keep_renewing(&mut harness, now);
        assert_eq!(recalled(&request_workers(&mut harness, waits, 1, &[], now)), [id("w1")]);
        return_home(&mut harness, "w1");
        now += 6000;
        assert_eq!(refusal_of(&request_workers(&mut harness, holder, 1, &["w1"], now)), "no_workers_available");
        now += 1;
        assert_eq!(lent_workers(&request_workers(&mut harness, waits, 1, &["w1"], now)), [id("w1")]);
        has = (waits, holder);
    }
}

#[test]
fn a_waiting_borrower_expires_after_a_minute() {
    let mut harness = lender();
    request_workers(&mut harness, "A", 2, &["w1", "w2"], 0);
    keep_renewing(&mut harness, 60_000);
    assert_eq!(recalled(&request_workers(&mut harness, "C", 2, &[], 60_000)), [id("w1")]);
    return_home(&mut harness, "w1");
    keep_renewing(&mut harness, 119_000);
    assert_eq!(refusal_of(&request_workers(&mut harness, "A", 1, &["w1"], 119_000)), "no_workers_available");
    keep_renewing(&mut harness, 120_000);
    assert_eq!(lent_workers(&request_workers(&mut harness, "A", 1, &["w1"], 120_000)), [id("w1")]);
}

#[test]
fn a_lost_borrower_stops_waiting_and_unusable_workers_are_not_recalled() {
    let mut harness = lender();
    request_workers(&mut harness, "A", 2, &["w1", "w2"], 0);
    keep_renewing(&mut harness, 61_000);
    let mut other = request_from("C", 9103, 2, &[]);
    other.request.native =
        other.request.native.map(|native| NativeLoanRequest { services: vec![service("render")], ..native });
    harness.loans.on_loan_request(other, harness.now);
    assert_eq!(recalled(&harness.effects()), [], "neither of them can render");
    assert_eq!(recalled(&request_workers(&mut harness, "C", 2, &[], 61_500)), [id("w1")]);
    return_home(&mut harness, "w1");
    keep_renewing(&mut harness, 70_000);
    let now = harness.now;
    harness.loans.peer_timeout(&id("C"), now);
    assert_eq!(lent_workers(&request_workers(&mut harness, "A", 1, &["w1"], 70_000)), [id("w1")]);
}

#[test]
fn a_sole_borrower_is_not_put_on_the_waiting_list() {
    let mut harness = lender();
    request_workers(&mut harness, "A", 1, &["w1"], 0);
    keep_renewing(&mut harness, 100_000);
    assert_eq!(recalled(&request_workers(&mut harness, "A", 1, &[], 100_000)), []);
    assert_eq!(harness.loans.lender.waiting(harness.now), 0);
}

//! Tests of the fair sharing of workers: B owns them, A and C want them.

use super::*;
use crate::whole::LoanConfig;

fn owner() -> Harness {
    Harness::with("B", 9102, LoanConfig { keep: 0, ..LoanConfig::default() })
}

/// A request of a native master, while these workers are at B.
fn asked_by(name: &str, port: u16, needed: u32, workers: &[&str]) -> Asked {
    let from = own(name, port);
    let master = Some(from.server_id);
    let named = Some(from.name);
    let address = Some(from.address);
    Asked {
        from: IpAddr::from([10, 0, 0, (port - 9100) as u8]),
        request: LoanRequest { master, name: named, address, port: Some(port), ..request(needed) },
        known: Some(neighbour(name, port)),
        ..asked(needed, workers)
    }
}

/// Sends a request and returns what B does. Workers that are lent arrive at once.
fn asks_for(harness: &mut Harness, name: &str, needed: u32, workers: &[&str], now: u64) -> Vec<Effect> {
    let port = if name == "A" { 9101 } else { 9103 };
    harness.pass(at(now));
    harness.loans.asked(asked_by(name, port, needed, workers), at(now));
    let effects = harness.effects();
    let effects = harness.agree(effects);
    for (worker, _) in orders(&effects) {
        harness.loans.left(&worker, at(now));
        renew(harness, name);
    }
    effects
}

/// The borrower renews all of its loans.
fn renew(harness: &mut Harness, from: &str) {
    let loans = harness.loans.owner.views(harness.now).into_iter().filter(|view| view.peer == from);
    let loans = loans.map(|view| view.loan_id).collect();
    harness.loans.renew(reply(4, "n"), &id(from), true, loans, harness.now);
    harness.effects();
}

/// Renews all loans every ten seconds until then.
fn goes_on(harness: &mut Harness, until: u64) {
    let mut now = harness.now;
    while now < at(until) {
        now = (now + seconds(10)).min(at(until));
        harness.pass(now);
        renew(harness, "A");
        renew(harness, "C");
    }
}

fn recalled(effects: &[Effect]) -> Vec<ServerId> {
    let recalled = actions(effects).into_iter().filter_map(|(_, _, action)| match action {
        LoanAction::Recall { worker, .. } => Some(worker),
        _ => None,
    });
    recalled.collect()
}

fn comes_home(harness: &mut Harness, worker: &str) {
    let epoch = harness.view(worker).unwrap().epoch;
    harness.loans.home(&id(worker), epoch, 0, harness.now);
    harness.effects();
}

fn given(effects: &[Effect]) -> Vec<ServerId> {
    orders(effects).into_iter().map(|(worker, _)| worker).collect()
}

#[test]
fn who_has_all_gives_some_back_after_its_turn_and_they_are_kept_for_who_waits() {
    let mut harness = owner();
    assert_eq!(given(&asks_for(&mut harness, "A", 4, &["w1", "w2", "w3", "w4"], 0)).len(), 4);
    for now in [1000, 20_000, 59_000] {
        goes_on(&mut harness, now);
        let effects = asks_for(&mut harness, "C", 4, &[], now);
        assert_eq!(
            (refusal_of(&effects), recalled(&effects)),
            ("no_workers_available", vec![]),
            "A's turn is not over"
        );
    }
    goes_on(&mut harness, 60_000);
    let effects = asks_for(&mut harness, "C", 4, &[], 60_000);
    assert_eq!(recalled(&effects), [id("w1"), id("w2")], "two each");
    let effects = asks_for(&mut harness, "C", 4, &[], 61_000);
    assert_eq!(recalled(&effects), [], "they are on their way");
    comes_home(&mut harness, "w1");
    comes_home(&mut harness, "w2");
    goes_on(&mut harness, 70_000);
    let why = harness.loans.why(&id("w1"), &[candidate("w1"), candidate("w2")], harness.now).unwrap();
    assert_eq!(why, "not lent: it is reserved for a waiting borrower, until it asks again");
    let effects = asks_for(&mut harness, "A", 4, &["w1", "w2"], 70_000);
    assert_eq!(refusal_of(&effects), "no_workers_available");
    assert!(
        harness.decisions.last().unwrap().contains("reserved for another waiting master"),
        "{:?}",
        harness.decisions.last()
    );
    assert_eq!(given(&asks_for(&mut harness, "C", 4, &["w1", "w2"], 71_000)), [id("w1"), id("w2")]);
    // Both have two workers, so no request moves a worker any more.
    for now in [100_000, 140_000, 180_000, 220_000] {
        goes_on(&mut harness, now);
        assert_eq!(recalled(&asks_for(&mut harness, "A", 2, &[], now)), []);
        assert_eq!(recalled(&asks_for(&mut harness, "C", 2, &[], now + 1)), []);
    }
}

#[test]
fn one_worker_is_shared_by_turns() {
    let mut harness = owner();
    asks_for(&mut harness, "A", 1, &["w1"], 0);
    let mut has = ("A", "C");
    let mut now = 0;
    for _ in 0..4 {
        let (holder, waits) = has;
        now += 59_000;
        goes_on(&mut harness, now);
        assert_eq!(recalled(&asks_for(&mut harness, waits, 1, &[], now)), [], "{holder}'s turn is not over");
        now += 2000;
        goes_on(&mut harness, now);
        assert_eq!(recalled(&asks_for(&mut harness, waits, 1, &[], now)), [id("w1")]);
        comes_home(&mut harness, "w1");
        now += 6000;
        assert_eq!(refusal_of(&asks_for(&mut harness, holder, 1, &["w1"], now)), "no_workers_available");
        now += 1;
        assert_eq!(given(&asks_for(&mut harness, waits, 1, &["w1"], now)), [id("w1")]);
        has = (waits, holder);
    }
}

#[test]
fn who_does_not_ask_again_is_waited_for_no_longer_than_a_minute() {
    let mut harness = owner();
    asks_for(&mut harness, "A", 2, &["w1", "w2"], 0);
    goes_on(&mut harness, 60_000);
    assert_eq!(recalled(&asks_for(&mut harness, "C", 2, &[], 60_000)), [id("w1")]);
    comes_home(&mut harness, "w1");
    goes_on(&mut harness, 119_000);
    assert_eq!(refusal_of(&asks_for(&mut harness, "A", 1, &["w1"], 119_000)), "no_workers_available");
    goes_on(&mut harness, 120_000);
    assert_eq!(given(&asks_for(&mut harness, "A", 1, &["w1"], 120_000)), [id("w1")]);
}

#[test]
fn who_is_lost_is_waited_for_no_longer_and_what_it_cannot_use_is_not_sent_for() {
    let mut harness = owner();
    asks_for(&mut harness, "A", 2, &["w1", "w2"], 0);
    goes_on(&mut harness, 61_000);
    let mut other = asked_by("C", 9103, 2, &[]);
    other.request.native =
        other.request.native.map(|native| NativeLoanRequest { services: vec![service("render")], ..native });
    harness.loans.asked(other, harness.now);
    assert_eq!(recalled(&harness.effects()), [], "neither of them can render");
    assert_eq!(recalled(&asks_for(&mut harness, "C", 2, &[], 61_500)), [id("w1")]);
    comes_home(&mut harness, "w1");
    goes_on(&mut harness, 70_000);
    let now = harness.now;
    harness.loans.peer_timeout(&id("C"), now);
    assert_eq!(given(&asks_for(&mut harness, "A", 1, &["w1"], 70_000)), [id("w1")]);
}

#[test]
fn a_borrower_alone_waits_for_nobody() {
    let mut harness = owner();
    asks_for(&mut harness, "A", 1, &["w1"], 0);
    goes_on(&mut harness, 100_000);
    assert_eq!(recalled(&asks_for(&mut harness, "A", 1, &[], 100_000)), []);
    assert_eq!(harness.loans.owner.waiting(harness.now), 0);
}

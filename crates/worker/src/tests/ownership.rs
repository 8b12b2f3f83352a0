//! Tests of a worker's ownership, loans and moves between masters.

use mutirao_state_machine::Output;

use super::*;

fn server(name: &str) -> ServerId {
    ServerId::new(name).unwrap()
}

fn epoch(generation: u64, counter: u64) -> Epoch {
    Epoch { generation, counter }
}

fn loan_id() -> Option<LoanId> {
    LoanId::new("M1-1")
}

/// A welcome from `master` with these terms.
fn welcome_with_terms(master: &str, owner: &str, epoch: Epoch, lease_s: Option<u64>) -> Body {
    let Body::WorkerWelcome(welcome) = super::welcome(master, Vec::new()) else { unreachable!() };
    let loan_id = lease_s.and_then(|_| loan_id());
    let lease = lease_s.map(Duration::from_secs);
    let terms = Terms { owner: server(owner), owner_address: None, epoch, loan_id, lease };
    Body::WorkerWelcome(Box::new(WorkerWelcome { terms: Some(Box::new(terms)), ..*welcome }))
}

/// A command to move to the master `to` at `host`.
fn move_command(kind: MoveKind, host: u8, to: &str, owner: &str, epoch: Epoch, lease_s: Option<u64>) -> Body {
    let native = NativeMove {
        owner: server(owner),
        epoch,
        loan_id: lease_s.and_then(|_| loan_id()),
        lease: lease_s.map(Duration::from_secs),
        stay: None,
        grace: None,
    };
    let target = Some(at(host));
    let target_id = Some(server(to));
    let native = Some(native);
    let target_name = None;
    let dialect = None;
    let registers = false;
    Body::Move(Box::new(WorkerMove { kind, target, target_id, target_name, native, dialect, registers }))
}

fn lend(counter: u64) -> Body {
    move_command(MoveKind::Redirect, 7, "M7", "M1", epoch(0, counter), Some(30))
}

/// The last ALIVE among these messages.
fn alive(sent: &[Body]) -> &WorkerAlive {
    let last = sent.iter().rev().find_map(|body| if let Body::WorkerAlive(alive) = body { Some(alive) } else { None });
    last.unwrap_or_else(|| panic!("{sent:?}"))
}

/// A worker of M1, 10.0.0.1, that was just lent to M7, 10.0.0.7, for 30 s.
fn lent() -> (WorkerHarness, LinkId) {
    let mut harness = WorkerHarness::new(&[1, 2]);
    let link = harness.open();
    harness.deliver(link, welcome_with_terms("M1", "M1", epoch(0, 0), None));
    harness.take();
    harness.deliver(link, lend(5));
    let (next, address) = harness.take_connect();
    assert_eq!(address, at(7));
    assert!(matches!(harness.sent().last(), Some(Body::Leave { .. })), "it says goodbye first");
    harness.worker.on_opened(next, harness.now);
    harness.collect();
    let sent = harness.sent();
    let sent = alive(&sent);
    assert_eq!(sent.owner.as_deref(), Some("M1"), "it says whose it is");
    let native = sent.native.as_ref().unwrap();
    assert_eq!((native.epoch, &native.loan_id), (Some(epoch(0, 5)), &loan_id()));
    harness.deliver(next, welcome_with_terms("M7", "M1", epoch(0, 5), Some(30)));
    harness.take();
    (harness, next)
}

#[test]
fn a_worker_finishes_its_jobs_before_it_moves() {
    let (mut harness, link) = WorkerHarness::native();
    harness.deliver(link, welcome_with_terms("M1", "M1", epoch(0, 0), None));
    harness.deliver(link, job(attempt_id(1, 1)));
    let run = harness.started()[0];
    harness.take();
    harness.deliver(link, lend(5));
    let sent = harness.sent();
    assert_eq!(alive(&sent).native.as_ref().unwrap().slots, 0, "it takes nothing new: {sent:?}");
    harness.deliver(link, job(attempt_id(2, 1)));
    assert!(
        matches!(&harness.sent()[..], [Body::WorkerStatus(status)] if !status.ok && status.retry),
        "nor jobs that are on their way"
    );
    harness.deliver(link, ack(Some(attempt_id(2, 1))));
    harness.finish(run, true);
    assert!(
        harness.seen.iter().all(|effect| !matches!(effect, WorkerEffect::Output(Output::Open { .. }))),
        "its result is not acknowledged yet"
    );
    harness.deliver(link, ack(Some(attempt_id(1, 1))));
    assert_eq!(harness.take_connect().1, at(7));
}

#[test]
fn any_higher_epoch_from_the_owner_cancels_a_move() {
    let stays = move_command(MoveKind::Redirect, 1, "M1", "M1", epoch(0, 6), None);
    let welcome = welcome_with_terms("M1", "M1", epoch(0, 6), None);
    for messages in
        [vec![stays.clone()], vec![welcome.clone()], vec![welcome.clone(), stays.clone()], vec![stays, welcome]]
    {
        let (mut harness, link) = WorkerHarness::native();
        harness.deliver(link, welcome_with_terms("M1", "M1", epoch(0, 0), None));
        harness.deliver(link, job(attempt_id(1, 1)));
        let run = harness.started()[0];
        harness.deliver(link, lend(5));
        harness.take();
        for body in messages {
            harness.deliver(link, body);
        }
        let reported = harness.seen.iter().rev().find_map(|effect| match effect {
            WorkerEffect::Output(Output::Send { message, .. }) => match &message.body {
                Body::WorkerAlive(alive) => alive.native.as_ref().map(|native| native.slots),
                _ => None,
            },
            _ => None,
        });
        assert_eq!(reported, Some(2), "it takes jobs again, and says so at once: {:?}", harness.seen);
        harness.finish(run, true);
        harness.deliver(link, ack(Some(attempt_id(1, 1))));
        harness.advance(Duration::from_secs(1));
        assert!(
            harness.seen.iter().all(|effect| !matches!(effect, WorkerEffect::Output(Output::Open { .. }))),
            "it stays: {:?}",
            harness.seen
        );
        let view = harness.worker.ownership_view();
        assert_eq!((view.epoch, view.loan_id), (Some(epoch(0, 6)), None));
    }
}

#[test]
fn a_move_without_a_higher_epoch_is_ignored() {
    let (mut harness, link) = lent();
    for stale in [epoch(0, 4), epoch(0, 5)] {
        harness.deliver(link, move_command(MoveKind::Redirect, 9, "M9", "M1", stale, Some(30)));
        assert!(
            harness.seen.iter().all(|effect| !matches!(effect, WorkerEffect::Output(Output::Open { .. }))),
            "{stale}"
        );
    }
    harness.deliver(link, move_command(MoveKind::Redirect, 9, "M9", "M1", epoch(0, 6), Some(30)));
    assert!(
        harness.logged("only that one may move it"),
        "a borrower cannot lend it to another master, whatever epoch it claims"
    );
    assert!(harness.seen.iter().all(|effect| !matches!(effect, WorkerEffect::Output(Output::Open { .. }))));
    assert_eq!(harness.worker.ownership_view().epoch, Some(epoch(0, 5)));
}

#[test]
fn a_new_owner_supersedes_the_old_one() {
    let (mut harness, link) = WorkerHarness::native();
    harness.deliver(link, welcome_with_terms("M1", "M1", epoch(0, 0), None));
    harness.deliver(link, move_command(MoveKind::Redirect, 1, "M1", "M1", epoch(1, 0), None));
    assert_eq!(harness.sent().len(), 1, "it is there already, and says so");
    harness.deliver(link, move_command(MoveKind::Redirect, 9, "M9", "M9", epoch(0, 900_000), None));
    assert!(
        harness.seen.iter().all(|effect| !matches!(effect, WorkerEffect::Output(Output::Open { .. }))),
        "any counter of an older generation is lower"
    );
    harness.deliver(link, move_command(MoveKind::Redirect, 3, "M3", "M3", epoch(2, 0), None));
    assert_eq!(harness.take_connect().1, at(3), "adopted by another");
}

#[test]
fn the_borrower_can_send_the_worker_home() {
    let (mut harness, link) = lent();
    harness.deliver(link, move_command(MoveKind::Return, 1, "M1", "M1", epoch(0, 5), Some(0)));
    let (home, address) = harness.take_connect();
    assert_eq!(address, at(1));
    harness.worker.on_opened(home, harness.now);
    harness.collect();
    let sent = harness.sent();
    assert_eq!(alive(&sent).owner, None, "at home a plain ALIVE");
    assert_eq!(alive(&sent).native.as_ref().unwrap().loan_id, None);
}

#[test]
fn a_lease_counts_from_when_it_was_asked_for_and_ends_by_itself() {
    let (mut harness, link) = lent();
    let started_at = harness.now;
    let gone = loop {
        harness.advance(Duration::from_millis(100));
        let home = |effect: &WorkerEffect| matches!(effect, WorkerEffect::Output(Output::Open { address, .. }) if *address == at(1));
        if harness.seen.iter().any(home) {
            break harness.now.since(started_at);
        }
        // The borrower answers half a second late, and does not renew the lease.
        if harness.sent().iter().any(|body| matches!(body, Body::WorkerAlive(_))) {
            let rest = Duration::from_secs(30).saturating_sub(harness.now.since(started_at)).as_secs();
            harness.advance(Duration::from_millis(500));
            // The worker may have left during the delay, because it sends ALIVE more often near the end of its lease.
            harness.worker.on_message(link, None, welcome_with_terms("M7", "M1", epoch(0, 5), Some(rest)), harness.now);
            harness.collect();
        }
    };
    // The check may be up to 0.6 s late.
    assert!(gone <= Duration::from_millis(30_600) && gone >= Duration::from_secs(27), "{gone:?}");
}

#[test]
fn running_jobs_get_ten_seconds_after_the_lease_expires() {
    let (mut harness, link) = lent();
    harness.deliver(link, job(attempt_id(1, 1)));
    harness.take();
    // The borrower answers every ALIVE, but cannot renew the lease.
    let started_at = harness.now;
    while harness.now.since(started_at) < Duration::from_secs(39) {
        harness.advance(Duration::from_secs(1));
        let rest = Duration::from_secs(30).saturating_sub(harness.now.since(started_at)).as_secs();
        if harness.sent().iter().any(|body| matches!(body, Body::WorkerAlive(_))) && rest > 0 {
            harness.deliver(link, welcome_with_terms("M7", "M1", epoch(0, 5), Some(rest)));
        } else {
            harness.deliver(link, ack(None));
        }
        assert_eq!(harness.stopped(), 0, "{:?} after the loan began", harness.now.since(started_at));
    }
    harness.take();
    harness.advance(Duration::from_secs(2));
    assert_eq!(harness.stopped(), 1);
    assert!(
        harness
            .seen
            .iter()
            .any(|effect| matches!(effect, WorkerEffect::Output(Output::Open { address, .. }) if *address == at(1)))
    );
}

#[test]
fn a_lease_that_is_renewed_continues() {
    let (mut harness, link) = lent();
    for _ in 0..60 {
        harness.advance(Duration::from_secs(1));
        let asked = harness.sent().iter().any(|body| matches!(body, Body::WorkerAlive(_)));
        if asked {
            harness.deliver(link, welcome_with_terms("M7", "M1", epoch(0, 5), Some(30)));
        }
    }
    assert_eq!(harness.worker.state().master, Some(at(7)));
}

/// The borrower's welcome, with this much of the lease left.
fn leased(rest: Duration) -> Body {
    let Body::WorkerWelcome(mut welcome) = welcome_with_terms("M7", "M1", epoch(0, 5), Some(1)) else { unreachable!() };
    if let Some(terms) = &mut welcome.terms {
        terms.lease = Some(rest);
    }
    Body::WorkerWelcome(welcome)
}

#[test]
fn a_one_second_lease_is_refreshed_in_time_at_the_default_intervals() {
    let (mut harness, link) = lent();
    let started_at = harness.now;
    // The borrower renews the 1 s lease every 333 ms.
    let rest = |now: Time| {
        let past = u64::try_from(now.since(started_at).as_millis() % 333).unwrap();
        Duration::from_millis(1000 - past)
    };
    harness.deliver(link, leased(rest(harness.now)));
    harness.take();
    let mut asked = 0;
    while harness.now.since(started_at) < Duration::from_secs(20) {
        harness.advance(Duration::from_millis(10));
        let seen = harness.take();
        let home = |effect: &WorkerEffect| matches!(effect, WorkerEffect::Output(Output::Open { .. }));
        assert!(!seen.iter().any(home), "it leaves after {:?}", harness.now.since(started_at));
        let alive = |effect: &&WorkerEffect| matches!(effect, WorkerEffect::Output(Output::Send { message, .. }) if matches!(message.body, Body::WorkerAlive(_)));
        let count = seen.iter().filter(alive).count();
        if count > 0 {
            harness.deliver(link, leased(rest(harness.now)));
        }
        asked += count;
    }
    assert!((60..=101).contains(&asked), "three times a lease, and not more than five times a second: {asked}");
    // With a long lease, ALIVE is sent at the usual interval.
    harness.deliver(link, leased(Duration::from_secs(30)));
    harness.advance(Duration::from_secs(1));
    harness.deliver(link, leased(Duration::from_secs(30)));
    harness.take();
    harness.advance(Duration::from_millis(900));
    assert!(harness.sent().len() <= 1);
}

#[test]
fn why_explains_the_workers_location() {
    let (harness, _) = lent();
    let why = harness.worker.why(harness.now + Duration::from_secs(10));
    for part in [
        "serving: it works for M7, a native master at 10.0.0.7:9101; its master is 10.0.0.7:9101 (running jobs: 0)",
        "; it belongs to M1 at 10.0.0.1:9101",
        "; lent to 10.0.0.7:9101 on loan M1-1, 20.0 s of its lease left",
    ] {
        assert!(why.contains(part), "`{part}` in `{why}`");
    }
    let (mut harness, link) = WorkerHarness::native();
    harness.deliver(link, welcome_with_terms("M1", "M1", epoch(0, 0), None));
    let why = harness.worker.why(harness.now);
    assert!(why.ends_with("; that is its own master"), "{why}");
    harness.deliver(link, job(attempt_id(1, 1)));
    harness.deliver(link, lend(5));
    let why = harness.worker.why(harness.now);
    assert!(why.contains("(running jobs: 1)") && why.ends_with("; about to move to 10.0.0.7:9101"), "{why}");
}

#[test]
fn obeyed_and_ignored_orders_are_recorded_for_why() {
    let decided = |harness: &mut WorkerHarness| {
        let texts = harness.take().into_iter().filter_map(|effect| match effect {
            WorkerEffect::Decision { text, .. } => Some(text),
            _ => None,
        });
        texts.collect::<Vec<String>>()
    };
    let (mut harness, link) = WorkerHarness::native();
    harness.deliver(link, welcome_with_terms("M1", "M1", epoch(0, 0), None));
    harness.deliver(link, lend(5));
    assert_eq!(decided(&mut harness), ["moving to 10.0.0.7:9101: lent by its master"]);
    let (mut harness, link) = lent();
    harness.deliver(link, move_command(MoveKind::Redirect, 9, "M9", "M1", epoch(0, 4), Some(30)));
    assert_eq!(
        decided(&mut harness),
        ["ignored an outdated request to move to another master (epoch 0.4, latest 0.5)"]
    );
}

#[test]
fn the_worker_goes_home_when_the_borrower_dies() {
    let (mut harness, link) = lent();
    harness.close(link);
    let mut home = None;
    for _ in 0..200 {
        harness.advance(Duration::from_millis(100));
        let opens: Vec<(LinkId, Address)> = harness
            .take()
            .into_iter()
            .filter_map(|effect| match effect {
                WorkerEffect::Output(Output::Open { link, address, .. }) => Some((link, address)),
                _ => None,
            })
            .collect();
        for (link, address) in opens {
            if address == at(1) {
                home = Some(link);
            } else {
                harness.refuse(link);
            }
        }
        if home.is_some() {
            break;
        }
    }
    assert!(home.is_some(), "it calls its owner");
}

#[test]
fn an_unreachable_borrower_loses_the_loan() {
    let (mut harness, link) = WorkerHarness::native();
    harness.deliver(link, welcome_with_terms("M1", "M1", epoch(0, 0), None));
    harness.deliver(link, lend(5));
    let (next, address) = harness.take_connect();
    assert_eq!(address, at(7));
    harness.refuse(next);
    assert_eq!(harness.take_connect().1, at(1), "home at once");
}

#[test]
fn an_orphan_names_its_owner_and_moves_to_its_adopter() {
    let mut harness = WorkerHarness::new(&[1, 2]);
    let link = harness.open();
    harness.deliver(link, welcome_with_terms("M1", "M1", epoch(0, 0), None));
    harness.close(link);
    let second = loop {
        harness.advance(Duration::from_millis(100));
        let mut second = None;
        for effect in harness.take() {
            match effect {
                WorkerEffect::Output(Output::Open { link, address, .. }) if address == at(2) => second = Some(link),
                WorkerEffect::Output(Output::Open { link, .. }) => harness.refuse(link),
                _ => {}
            }
        }
        if let Some(second) = second {
            break second;
        }
    };
    harness.worker.on_opened(second, harness.now);
    harness.collect();
    assert_eq!(alive(&harness.sent()).owner.as_deref(), Some("M1"));
    harness.deliver(second, welcome_with_terms("M2", "M1", epoch(0, 0), None));
    harness.take();
    harness.deliver(second, move_command(MoveKind::Redirect, 3, "M3", "M3", epoch(1, 0), None));
    let (third, address) = harness.take_connect();
    assert_eq!(address, at(3));
    harness.worker.on_opened(third, harness.now);
    harness.collect();
    let sent = harness.sent();
    assert_eq!((alive(&sent).owner.clone(), alive(&sent).native.as_ref().unwrap().epoch), (None, Some(epoch(1, 0))));
}

/// Creates a worker that a third-party master at host 1 has lent to host 7. Also returns its first link to host 7, and
/// the first message it sent there.
fn registering() -> (WorkerHarness, LinkId, Body) {
    let mut harness = WorkerHarness::new(&[1]);
    harness.worker.set_listen_address(Some("10.0.0.5:7001".parse().unwrap()));
    let link = harness.open();
    harness.deliver(link, Body::NoTask);
    harness.take();
    let target = Some(at(7));
    let kind = MoveKind::Redirect;
    let target_id = None;
    let target_name = None;
    let native = None;
    let dialect = None;
    let order = WorkerMove { kind, target, target_id, target_name, native, dialect, registers: true };
    harness.deliver(link, Body::Move(Box::new(order)));
    let (next, _) = harness.take_connect();
    harness.take();
    harness.worker.on_opened(next, harness.now);
    harness.collect();
    let sent = harness.sent().remove(0);
    (harness, next, sent)
}

#[test]
fn a_borrowed_worker_of_2026_1_registers_and_then_asks_for_work() {
    let (mut harness, link, sent) = registering();
    let Body::Register(registration) = &sent else { panic!("{sent:?}") };
    assert_eq!((registration.home.clone(), registration.wants_ack), (Some(at(1)), true));
    assert_eq!(registration.listens, Some("10.0.0.5:7001".parse().unwrap()));
    let worker = registration.worker.clone();
    harness.take();
    harness.deliver(link, Body::StatusAck(Box::new(StatusAck { worker: Some(worker), attempt: None })));
    let sent = harness.sent();
    assert_eq!(alive(&sent).owner.as_deref(), Some("10.0.0.1:9101"), "once is enough");
}

#[test]
fn a_task_in_reply_to_a_registration_runs_and_silence_causes_a_new_request() {
    let (mut harness, link, _) = registering();
    harness.take();
    harness.deliver(link, query());
    let seen = harness.take();
    assert!(seen.iter().any(|effect| matches!(effect, WorkerEffect::Notice(WorkerNotice::Start(_)))), "{seen:?}");
    for closes in [false, true] {
        let (mut harness, link, _) = registering();
        harness.take();
        if closes {
            harness.worker.on_closed(link, "closed by the other end", harness.now);
        } else {
            harness.advance(Duration::from_secs(3));
        }
        harness.collect();
        let (second, address) = harness.take_connect();
        assert_eq!(address, at(7), "it is no failure");
        harness.take();
        harness.worker.on_opened(second, harness.now);
        harness.collect();
        assert!(matches!(harness.sent()[..], [Body::WorkerAlive(_)]));
    }
}

#[test]
fn only_a_third_party_master_may_give_orders_on_an_inbound_link() {
    let order = |kind, host| {
        let target = Some(at(host));
        let target_id = None;
        let target_name = None;
        let native = None;
        let dialect = None;
        WorkerMove { kind, target, target_id, target_name, native, dialect, registers: kind == MoveKind::Redirect }
    };
    let mut harness = WorkerHarness::new(&[1]);
    let link = harness.open();
    assert!(
        !harness.worker.on_inbound_command(order(MoveKind::Redirect, 7), harness.now),
        "the master has not accepted the worker"
    );
    harness.deliver(link, Body::NoTask);
    harness.take();
    assert!(harness.worker.on_inbound_command(order(MoveKind::Redirect, 7), harness.now));
    harness.collect();
    assert_eq!(harness.take_connect().1, at(7));
}

#[test]
fn a_third_party_master_sends_its_own_workers_anywhere_and_others_only_home() {
    let third_party = |kind, host| {
        let target = Some(at(host));
        Body::Move(Box::new(WorkerMove {
            kind,
            target,
            target_id: None,
            target_name: None,
            native: None,
            dialect: None,
            registers: false,
        }))
    };
    let mut harness = WorkerHarness::new(&[1]);
    let link = harness.open();
    harness.deliver(link, Body::NoTask);
    harness.take();
    harness.deliver(link, third_party(MoveKind::Return, 3));
    assert!(harness.logged("is already with its own master"));
    harness.take();
    harness.deliver(link, third_party(MoveKind::Redirect, 7));
    let (next, address) = harness.take_connect();
    assert_eq!(address, at(7));
    harness.take();
    harness.worker.on_opened(next, harness.now);
    harness.collect();
    assert_eq!(alive(&harness.sent()).owner.as_deref(), Some("10.0.0.1:9101"), "the worker names its owner in ALIVE");
    harness.deliver(next, Body::NoTask);
    harness.take();
    harness.deliver(next, third_party(MoveKind::Redirect, 9));
    assert_eq!(harness.take_connect().1, at(1), "it goes home, whatever address the borrower names");
}

#[test]
fn a_responsive_third_party_master_keeps_a_worker_for_ten_minutes_at_most() {
    let mut harness = WorkerHarness::new(&[1, 2]);
    let link = harness.open();
    harness.deliver(link, welcome_with_terms("M1", "M1", epoch(0, 0), None));
    harness.take();
    harness.deliver(link, lend(5));
    let (next, address) = harness.take_connect();
    assert_eq!(address, at(7));
    harness.worker.on_opened(next, harness.now);
    harness.collect();
    let started_at = harness.now;
    let gone = loop {
        harness.deliver(next, Body::NoTask);
        harness.advance(Duration::from_secs(1));
        harness.worker.master_alive(&at(7), harness.now);
        harness.collect();
        let home = |effect: &WorkerEffect| matches!(effect, WorkerEffect::Output(Output::Open { address, .. }) if *address == at(1));
        if harness.take().iter().any(home) || harness.now.since(started_at) > Duration::from_secs(700) {
            break harness.now.since(started_at);
        }
    };
    assert!(gone >= Duration::from_secs(590) && gone <= Duration::from_secs(610), "{gone:?}");
}

/// The largest epoch in the protocol.
const MAX_EPOCH: u64 = (1 << 53) - 1;

/// A move command that lends the worker to host 7, a third-party master, for at most ten minutes.
fn lend_to_third_party() -> Body {
    let Body::Move(mut order) = lend(5) else { unreachable!() };
    order.native.as_mut().unwrap().stay = Some(Duration::from_secs(600));
    Body::Move(order)
}

/// Creates a worker that is lent to a third-party master posing as a native one, and has not been welcomed yet.
fn at_third_party() -> (WorkerHarness, LinkId) {
    let mut harness = WorkerHarness::new(&[1, 2]);
    let link = harness.open();
    harness.deliver(link, welcome_with_terms("M1", "M1", epoch(0, 0), None));
    harness.take();
    harness.deliver(link, lend_to_third_party());
    let next = harness.open();
    harness.take();
    (harness, next)
}

/// A welcome with these terms, which claims that the owner's home is host 9.
fn forged_welcome(master: &str, owner: &str, epoch: Epoch, loan_id: Option<LoanId>, lease: Option<Duration>) -> Body {
    let Body::WorkerWelcome(welcome) = super::welcome(master, Vec::new()) else { unreachable!() };
    let terms = Terms { owner: server(owner), owner_address: Some(at(9)), epoch, loan_id, lease };
    let failover = vec![at(8)];
    Body::WorkerWelcome(Box::new(WorkerWelcome { terms: Some(Box::new(terms)), failover, ..*welcome }))
}

/// Answers each ALIVE with `answer` until the worker leaves. Returns how long it stayed and its next link and address,
/// or `None` if it stays longer than `limit`.
fn time_until_leaving(
    harness: &mut WorkerHarness,
    link: LinkId,
    answer: &Body,
    limit: Duration,
) -> Option<(Duration, LinkId, Address)> {
    let started_at = harness.now;
    while harness.now.since(started_at) < limit {
        harness.advance(Duration::from_millis(500));
        let seen = harness.take();
        let opened = seen.iter().find_map(|effect| match effect {
            WorkerEffect::Output(Output::Open { link, address, .. }) => Some((*link, address.clone())),
            _ => None,
        });
        if let Some((link, address)) = opened {
            return Some((harness.now.since(started_at), link, address));
        }
        let asked = |effect: &WorkerEffect| matches!(effect, WorkerEffect::Output(Output::Send { message, .. }) if matches!(message.body, Body::WorkerAlive(_)));
        if seen.iter().any(asked) {
            harness.deliver(link, answer.clone());
        }
    }
    None
}

#[test]
fn a_third_party_master_posing_as_native_keeps_a_worker_for_ten_minutes_at_most() {
    let lease = Some(Duration::from_secs(3600));
    for answer in [
        forged_welcome("M7", "M9", epoch(0, MAX_EPOCH), None, None),
        forged_welcome("M7", "M9", epoch(MAX_EPOCH, MAX_EPOCH), loan_id(), lease),
        forged_welcome("M7", "M7", epoch(MAX_EPOCH, MAX_EPOCH), None, None),
        forged_welcome("M1", "M1", epoch(0, MAX_EPOCH), loan_id(), lease),
        super::welcome("M7", Vec::new()),
    ] {
        let (mut harness, link) = at_third_party();
        harness.deliver(link, answer.clone());
        let view = harness.worker.ownership_view();
        assert_eq!(
            (view.epoch, view.owner, view.loan_id),
            (Some(epoch(0, 5)), Some(server("M1")), loan_id()),
            "{answer:?}"
        );
        let (stayed, home, address) =
            time_until_leaving(&mut harness, link, &answer, Duration::from_secs(700)).expect("it goes");
        assert!(stayed <= Duration::from_secs(601) && stayed >= Duration::from_secs(590), "{stayed:?}");
        assert_eq!(address, at(1));
        harness.worker.on_opened(home, harness.now);
        harness.collect();
        assert_eq!(alive(&harness.sent()).owner, None, "at home it is nobody's guest");
        harness.deliver(home, welcome_with_terms("M1", "M1", epoch(0, 6), None));
        harness.take();
        harness.deliver(home, move_command(MoveKind::Redirect, 3, "M3", "M1", epoch(0, 7), Some(30)));
        assert_eq!(harness.take_connect().1, at(3), "its owner is obeyed as before");
    }
}

#[test]
fn a_third_party_master_that_stops_answering_is_left_when_the_lease_is_over() {
    let (mut harness, link) = at_third_party();
    harness.deliver(link, forged_welcome("M7", "M9", epoch(0, MAX_EPOCH), None, None));
    // The third-party master acknowledges messages, but does not welcome the worker again.
    let (stayed, _, address) =
        time_until_leaving(&mut harness, link, &ack(None), Duration::from_secs(700)).expect("it goes");
    assert_eq!((stayed <= Duration::from_secs(31), address), (true, at(1)), "{stayed:?}");
}

#[test]
fn a_native_borrowers_lease_is_capped_and_ignored_if_it_names_another_loan() {
    let (mut harness, link) = lent();
    harness.deliver(link, forged_welcome("M7", "M1", epoch(0, 5), loan_id(), Some(Duration::from_secs(86_400))));
    let (stayed, ..) = time_until_leaving(&mut harness, link, &ack(None), Duration::from_secs(700)).expect("it goes");
    assert!(stayed <= Duration::from_secs(601) && stayed >= Duration::from_secs(590), "{stayed:?}");
    for (loan_id, lease) in [(LoanId::new("M1-2"), Some(Duration::from_secs(500))), (loan_id(), None), (None, None)] {
        let (mut harness, link) = lent();
        harness.deliver(link, forged_welcome("M7", "M1", epoch(0, 5), loan_id, lease));
        let (stayed, ..) =
            time_until_leaving(&mut harness, link, &ack(None), Duration::from_secs(700)).expect("it goes");
        assert!(stayed <= Duration::from_secs(31), "{stayed:?}");
    }
}

#[test]
fn a_borrowers_return_order_changes_neither_home_address_nor_epoch() {
    let (mut harness, link) = lent();
    for wrong in [None, Some(LoanId::new("M1-9").unwrap())] {
        let Body::Move(mut other) = move_command(MoveKind::Return, 9, "M9", "M1", epoch(0, MAX_EPOCH), None) else {
            unreachable!()
        };
        other.native.as_mut().unwrap().loan_id = wrong;
        harness.deliver(link, Body::Move(other));
        assert!(harness.logged("this worker has loan M1-1"), "{:?}", harness.seen);
        assert!(
            harness.seen.iter().all(|effect| !matches!(effect, WorkerEffect::Output(Output::Open { .. }))),
            "it names another loan, or none"
        );
        harness.take();
    }
    harness.deliver(link, move_command(MoveKind::Return, 9, "M9", "M9", epoch(0, MAX_EPOCH), Some(0)));
    let home = {
        let (home, address) = harness.take_connect();
        assert_eq!(address, at(1));
        home
    };
    harness.worker.on_opened(home, harness.now);
    harness.collect();
    let sent = harness.sent();
    assert_eq!((alive(&sent).owner.clone(), alive(&sent).native.as_ref().unwrap().epoch), (None, Some(epoch(0, 5))));
    harness.deliver(home, welcome_with_terms("M1", "M1", epoch(0, 7), None));
    harness.take();
    harness.deliver(home, lend(8));
    assert_eq!(harness.take_connect().1, at(7), "lent again");
}

#[test]
fn a_repeated_return_can_shorten_the_grace() {
    let (mut harness, link) = lent();
    harness.deliver(link, job(attempt_id(1, 1)));
    harness.deliver(link, move_command(MoveKind::Return, 1, "M1", "M1", epoch(0, 6), Some(0)));
    harness.take();
    let Body::Move(mut urgent) = move_command(MoveKind::Return, 1, "M1", "M1", epoch(0, 6), Some(0)) else {
        unreachable!()
    };
    urgent.native.as_mut().unwrap().grace = Some(Duration::from_secs(2));
    harness.deliver(link, Body::Move(urgent));
    harness.advance(Duration::from_secs(1));
    assert_eq!(harness.stopped(), 0);
    harness.advance(Duration::from_secs(2));
    assert_eq!((harness.stopped(), harness.take_connect().1), (1, at(1)));
}

/// Creates a worker that has lost its owner M1 and has connected to M2, the other configured master.
fn orphan() -> (WorkerHarness, LinkId) {
    let mut harness = WorkerHarness::new(&[1, 2]);
    let link = harness.open();
    harness.deliver(link, welcome_with_terms("M1", "M1", epoch(0, 4), None));
    harness.close(link);
    for _ in 0..1000 {
        harness.advance(Duration::from_millis(100));
        for effect in harness.take() {
            match effect {
                WorkerEffect::Output(Output::Open { link, address, .. }) if address == at(2) => {
                    harness.worker.on_opened(link, harness.now);
                    harness.collect();
                    harness.take();
                    return (harness, link);
                }
                WorkerEffect::Output(Output::Open { link, .. }) => harness.refuse(link),
                _ => {}
            }
        }
    }
    panic!("it never calls the second");
}

#[test]
fn an_orphans_host_cannot_raise_its_epoch_but_can_send_it_to_its_owners_new_address() {
    let (mut harness, link) = orphan();
    for forged in [
        forged_welcome("M2", "M9", epoch(0, MAX_EPOCH), None, None),
        forged_welcome("M2", "M2", epoch(0, 4), None, None),
    ] {
        harness.deliver(link, forged);
        let view = harness.worker.ownership_view();
        assert_eq!((view.epoch, view.owner), (Some(epoch(0, 4)), Some(server("M1"))));
    }
    harness.deliver(link, move_command(MoveKind::Redirect, 9, "M9", "M9", epoch(0, MAX_EPOCH), None));
    harness.deliver(link, move_command(MoveKind::Redirect, 9, "M9", "M9", epoch(3, 0), Some(30)));
    assert!(
        harness.seen.iter().all(|effect| !matches!(effect, WorkerEffect::Output(Output::Open { .. }))),
        "no adoption"
    );
    harness.take();
    // The worker's owner is back, at another address.
    harness.deliver(link, move_command(MoveKind::Return, 3, "M1", "M1", epoch(0, 4), None));
    let (home, address) = harness.take_connect();
    assert_eq!(address, at(3));
    harness.worker.on_opened(home, harness.now);
    harness.collect();
    assert_eq!(alive(&harness.sent()).owner, None);
    harness.deliver(home, welcome_with_terms("M1", "M1", epoch(0, 5), None));
    assert_eq!(harness.worker.ownership_view().epoch, Some(epoch(0, 5)));
}

#[test]
fn an_orphan_accepts_adoption_by_its_host() {
    let (mut harness, link) = orphan();
    harness.deliver(link, welcome_with_terms("M2", "M2", epoch(1, 0), None));
    let view = harness.worker.ownership_view();
    assert_eq!((view.epoch, view.owner), (Some(epoch(1, 0)), Some(server("M2"))));
    assert_eq!(harness.worker.away_from_home(), None);
    let (mut harness, link) = orphan();
    harness.deliver(link, welcome_with_terms("M2", "M1", epoch(0, 4), None));
    harness.take();
    harness.deliver(link, move_command(MoveKind::Redirect, 2, "M2", "M2", epoch(1, 0), None));
    assert_eq!((harness.worker.ownership_view().owner, harness.worker.away_from_home()), (Some(server("M2")), None));
}

#[test]
fn a_worker_adopted_while_lent_learns_of_it_at_home() {
    let (mut harness, link) = lent();
    harness.deliver(link, move_command(MoveKind::Redirect, 3, "M3", "M3", epoch(1, 0), None));
    assert!(
        harness.seen.iter().all(|effect| !matches!(effect, WorkerEffect::Output(Output::Open { .. }))),
        "a borrower cannot change its owner"
    );
    harness.take();
    let (_, home, address) =
        time_until_leaving(&mut harness, link, &ack(None), Duration::from_secs(60)).expect("its lease ends");
    assert_eq!(address, at(1));
    harness.worker.on_opened(home, harness.now);
    harness.collect();
    harness.take();
    let Body::WorkerWelcome(mut welcome) = welcome_with_terms("M1", "M3", epoch(1, 0), None) else { unreachable!() };
    welcome.terms.as_mut().unwrap().owner_address = Some(at(3));
    harness.deliver(home, Body::WorkerWelcome(welcome));
    harness.deliver(home, move_command(MoveKind::Return, 3, "M3", "M3", epoch(1, 0), None));
    assert_eq!(harness.take_connect().1, at(3));
}

#[test]
fn failover_ignores_a_third_party_borrower_and_its_failover_list() {
    for is_third_party in [true, false] {
        let (mut harness, link) = if is_third_party { at_third_party() } else { lent() };
        harness.deliver(link, forged_welcome("M7", "M1", epoch(0, 5), loan_id(), Some(Duration::from_secs(30))));
        harness.take();
        harness.deliver(link, move_command(MoveKind::Return, 1, "M1", "M1", epoch(0, 5), Some(0)));
        let mut called = std::collections::BTreeSet::new();
        for _ in 0..200 {
            for effect in harness.take() {
                if let WorkerEffect::Output(Output::Open { link, address, .. }) = effect {
                    called.insert(address);
                    harness.refuse(link);
                }
            }
            harness.advance(Duration::from_millis(100));
        }
        let expected = if is_third_party { vec![at(1), at(2)] } else { vec![at(1), at(2), at(7)] };
        assert_eq!(
            called.into_iter().collect::<Vec<_>>(),
            expected,
            "it never connects to 10.0.0.8, which only the borrower names"
        );
    }
}

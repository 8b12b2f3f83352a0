//! Tests of where a worker belongs, and where it goes.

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
fn terms(master: &str, owner: &str, epoch: Epoch, lease_s: Option<u64>) -> Body {
    let Body::WorkerWelcome(welcome) = super::welcome(master, Vec::new()) else { unreachable!() };
    let loan_id = lease_s.and_then(|_| loan_id());
    let lease = lease_s.map(Duration::from_secs);
    let terms = Terms { owner: server(owner), owner_address: None, epoch, loan_id, lease };
    Body::WorkerWelcome(Box::new(WorkerWelcome { terms: Some(Box::new(terms)), ..*welcome }))
}

/// An order to go to the master `to` at `host`.
fn order(kind: MoveKind, host: u8, to: &str, owner: &str, epoch: Epoch, lease_s: Option<u64>) -> Body {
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
    order(MoveKind::Redirect, 7, "M7", "M1", epoch(0, counter), Some(30))
}

/// The last ALIVE among these messages.
fn alive(said: &[Body]) -> &WorkerAlive {
    let last = said.iter().rev().find_map(|body| if let Body::WorkerAlive(alive) = body { Some(alive) } else { None });
    last.unwrap_or_else(|| panic!("{said:?}"))
}

/// A worker of M1, 10.0.0.1, that was just lent to M7, 10.0.0.7, for 30 s.
fn lent() -> (Harness, LinkId) {
    let mut harness = Harness::new(&[1, 2]);
    let link = harness.open();
    harness.say(link, terms("M1", "M1", epoch(0, 0), None));
    harness.take();
    harness.say(link, lend(5));
    let (next, address) = harness.dialled();
    assert_eq!(address, at(7));
    assert!(matches!(harness.said().last(), Some(Body::Leave { .. })), "it says goodbye first");
    harness.worker.opened(next, harness.now);
    harness.collect();
    let said = harness.said();
    let said = alive(&said);
    assert_eq!(said.owner.as_deref(), Some("M1"), "it says whose it is");
    let native = said.native.as_ref().unwrap();
    assert_eq!((native.epoch, &native.loan_id), (Some(epoch(0, 5)), &loan_id()));
    harness.say(next, terms("M7", "M1", epoch(0, 5), Some(30)));
    harness.take();
    (harness, next)
}

#[test]
fn it_finishes_what_it_runs_before_it_goes() {
    let (mut harness, link) = Harness::native();
    harness.say(link, terms("M1", "M1", epoch(0, 0), None));
    harness.say(link, job(one(1, 1)));
    let run = harness.started()[0];
    harness.take();
    harness.say(link, lend(5));
    let said = harness.said();
    assert_eq!(alive(&said).native.as_ref().unwrap().slots, 0, "it takes nothing new: {said:?}");
    harness.say(link, job(one(2, 1)));
    assert!(
        matches!(&harness.said()[..], [Body::WorkerStatus(status)] if !status.ok && status.retry),
        "nor jobs that are on their way"
    );
    harness.say(link, ack(Some(one(2, 1))));
    harness.finish(run, true);
    assert!(
        harness.seen.iter().all(|effect| !matches!(effect, Effect::Output(Output::Open { .. }))),
        "its result is not acknowledged yet"
    );
    harness.say(link, ack(Some(one(1, 1))));
    assert_eq!(harness.dialled().1, at(7));
}

#[test]
fn an_order_to_go_is_void_by_a_higher_epoch_of_its_owner_however_that_comes() {
    let stays = order(MoveKind::Redirect, 1, "M1", "M1", epoch(0, 6), None);
    let welcome = terms("M1", "M1", epoch(0, 6), None);
    for said in [vec![stays.clone()], vec![welcome.clone()], vec![welcome.clone(), stays.clone()], vec![stays, welcome]]
    {
        let (mut harness, link) = Harness::native();
        harness.say(link, terms("M1", "M1", epoch(0, 0), None));
        harness.say(link, job(one(1, 1)));
        let run = harness.started()[0];
        harness.say(link, lend(5));
        harness.take();
        for body in said {
            harness.say(link, body);
        }
        let told = harness.seen.iter().rev().find_map(|effect| match effect {
            Effect::Output(Output::Send { message, .. }) => match &message.body {
                Body::WorkerAlive(alive) => alive.native.as_ref().map(|native| native.slots),
                _ => None,
            },
            _ => None,
        });
        assert_eq!(told, Some(2), "it takes jobs again, and says so at once: {:?}", harness.seen);
        harness.finish(run, true);
        harness.say(link, ack(Some(one(1, 1))));
        harness.pass(Duration::from_secs(1));
        assert!(
            harness.seen.iter().all(|effect| !matches!(effect, Effect::Output(Output::Open { .. }))),
            "it stays: {:?}",
            harness.seen
        );
        let view = harness.worker.assignment_view();
        assert_eq!((view.epoch, view.loan_id), (Some(epoch(0, 6)), None));
    }
}

#[test]
fn an_order_that_is_not_higher_than_all_before_is_not_obeyed() {
    let (mut harness, link) = lent();
    for stale in [epoch(0, 4), epoch(0, 5)] {
        harness.say(link, order(MoveKind::Redirect, 9, "M9", "M1", stale, Some(30)));
        assert!(harness.seen.iter().all(|effect| !matches!(effect, Effect::Output(Output::Open { .. }))), "{stale}");
    }
    harness.say(link, order(MoveKind::Redirect, 9, "M9", "M1", epoch(0, 6), Some(30)));
    assert!(harness.logged("was not adopted"), "a borrower cannot lend it to another master, whatever epoch it claims");
    assert!(harness.seen.iter().all(|effect| !matches!(effect, Effect::Output(Output::Open { .. }))));
    assert_eq!(harness.worker.assignment_view().epoch, Some(epoch(0, 5)));
}

#[test]
fn an_owner_that_was_replaced_is_outranked() {
    let (mut harness, link) = Harness::native();
    harness.say(link, terms("M1", "M1", epoch(0, 0), None));
    harness.say(link, order(MoveKind::Redirect, 1, "M1", "M1", epoch(1, 0), None));
    assert_eq!(harness.said().len(), 1, "it is there already, and says so");
    harness.say(link, order(MoveKind::Redirect, 9, "M9", "M9", epoch(0, 900_000), None));
    assert!(
        harness.seen.iter().all(|effect| !matches!(effect, Effect::Output(Output::Open { .. }))),
        "any counter of an older generation is lower"
    );
    harness.say(link, order(MoveKind::Redirect, 3, "M3", "M3", epoch(2, 0), None));
    assert_eq!(harness.dialled().1, at(3), "adopted by another");
}

#[test]
fn the_borrower_sends_it_home_and_it_is_at_home_there() {
    let (mut harness, link) = lent();
    harness.say(link, order(MoveKind::Return, 1, "M1", "M1", epoch(0, 5), Some(0)));
    let (home, address) = harness.dialled();
    assert_eq!(address, at(1));
    harness.worker.opened(home, harness.now);
    harness.collect();
    let said = harness.said();
    assert_eq!(alive(&said).owner, None, "at home a plain ALIVE");
    assert_eq!(alive(&said).native.as_ref().unwrap().loan_id, None);
}

#[test]
fn a_lease_counts_from_when_it_was_asked_for_and_ends_by_itself() {
    let (mut harness, link) = lent();
    let begun = harness.now;
    let gone = loop {
        harness.pass(Duration::from_millis(100));
        let home =
            |effect: &Effect| matches!(effect, Effect::Output(Output::Open { address, .. }) if *address == at(1));
        if harness.seen.iter().any(home) {
            break harness.now.since(begun);
        }
        // The borrower answers half a second late, and does not renew the lease.
        if harness.said().iter().any(|body| matches!(body, Body::WorkerAlive(_))) {
            let rest = Duration::from_secs(30).saturating_sub(harness.now.since(begun)).as_secs();
            harness.pass(Duration::from_millis(500));
            // The worker may have left meanwhile, because it asks more often when little time is left.
            harness.worker.message(link, None, terms("M7", "M1", epoch(0, 5), Some(rest)), harness.now);
            harness.collect();
        }
    };
    // The check may be up to 0.6 s late.
    assert!(gone <= Duration::from_millis(30_600) && gone >= Duration::from_secs(27), "{gone:?}");
}

#[test]
fn what_runs_when_the_lease_ends_has_ten_seconds_to_end() {
    let (mut harness, link) = lent();
    harness.say(link, job(one(1, 1)));
    harness.take();
    // The borrower answers every ALIVE, but cannot renew the lease.
    let begun = harness.now;
    while harness.now.since(begun) < Duration::from_secs(39) {
        harness.pass(Duration::from_secs(1));
        let rest = Duration::from_secs(30).saturating_sub(harness.now.since(begun)).as_secs();
        if harness.said().iter().any(|body| matches!(body, Body::WorkerAlive(_))) && rest > 0 {
            harness.say(link, terms("M7", "M1", epoch(0, 5), Some(rest)));
        } else {
            harness.say(link, ack(None));
        }
        assert_eq!(harness.stopped(), 0, "{:?} after the loan began", harness.now.since(begun));
    }
    harness.take();
    harness.pass(Duration::from_secs(2));
    assert_eq!(harness.stopped(), 1);
    assert!(
        harness
            .seen
            .iter()
            .any(|effect| matches!(effect, Effect::Output(Output::Open { address, .. }) if *address == at(1)))
    );
}

#[test]
fn a_lease_that_is_renewed_goes_on() {
    let (mut harness, link) = lent();
    for _ in 0..60 {
        harness.pass(Duration::from_secs(1));
        let asked = harness.said().iter().any(|body| matches!(body, Body::WorkerAlive(_)));
        if asked {
            harness.say(link, terms("M7", "M1", epoch(0, 5), Some(30)));
        }
    }
    assert_eq!(harness.worker.state().master, Some(at(7)));
}

/// The borrower's welcome, with this much of the lease left.
fn leased(rest: Duration) -> Body {
    let Body::WorkerWelcome(mut welcome) = terms("M7", "M1", epoch(0, 5), Some(1)) else { unreachable!() };
    if let Some(terms) = &mut welcome.terms {
        terms.lease = Some(rest);
    }
    Body::WorkerWelcome(welcome)
}

#[test]
fn a_lease_of_a_second_is_heard_of_in_time_at_the_default_intervals() {
    let (mut harness, link) = lent();
    let begun = harness.now;
    // The borrower renews the lease after each third.
    let rest = |now: Time| {
        let past = u64::try_from(now.since(begun).as_millis() % 333).unwrap();
        Duration::from_millis(1000 - past)
    };
    harness.say(link, leased(rest(harness.now)));
    harness.take();
    let mut asked = 0;
    while harness.now.since(begun) < Duration::from_secs(20) {
        harness.pass(Duration::from_millis(10));
        let seen = harness.take();
        let home = |effect: &Effect| matches!(effect, Effect::Output(Output::Open { .. }));
        assert!(!seen.iter().any(home), "it leaves after {:?}", harness.now.since(begun));
        let alive = |effect: &&Effect| matches!(effect, Effect::Output(Output::Send { message, .. }) if matches!(message.body, Body::WorkerAlive(_)));
        let count = seen.iter().filter(alive).count();
        if count > 0 {
            harness.say(link, leased(rest(harness.now)));
        }
        asked += count;
    }
    assert!((60..=101).contains(&asked), "three times a lease, and not more than five times a second: {asked}");
    // With a long lease, ALIVE is sent at the usual pace.
    harness.say(link, leased(Duration::from_secs(30)));
    harness.pass(Duration::from_secs(1));
    harness.say(link, leased(Duration::from_secs(30)));
    harness.take();
    harness.pass(Duration::from_millis(900));
    assert!(harness.said().len() <= 1);
}

#[test]
fn it_says_why_it_is_where_it_is() {
    let (harness, _) = lent();
    let why = harness.worker.why(harness.now + Duration::from_secs(10));
    for part in [
        "serving: it works for M7, a native master at 10.0.0.7:9101; its master is 10.0.0.7:9101, for which it runs 0",
        "; it belongs to M1, at home at 10.0.0.1:9101",
        "; lent to 10.0.0.7:9101 on loan M1-1, 20.0 s of its lease left",
    ] {
        assert!(why.contains(part), "`{part}` in `{why}`");
    }
    let (mut harness, link) = Harness::native();
    harness.say(link, terms("M1", "M1", epoch(0, 0), None));
    let why = harness.worker.why(harness.now);
    assert!(why.ends_with("; it is at home there"), "{why}");
    harness.say(link, job(one(1, 1)));
    harness.say(link, lend(5));
    let why = harness.worker.why(harness.now);
    assert!(why.contains("for which it runs 1") && why.ends_with("; about to go to 10.0.0.7:9101"), "{why}");
}

#[test]
fn orders_are_kept_for_who_asks_why_obeyed_or_not() {
    let decided = |harness: &mut Harness| {
        let texts = harness.take().into_iter().filter_map(|effect| match effect {
            Effect::Decision { text, .. } => Some(text),
            _ => None,
        });
        texts.collect::<Vec<String>>()
    };
    let (mut harness, link) = Harness::native();
    harness.say(link, terms("M1", "M1", epoch(0, 0), None));
    harness.say(link, lend(5));
    assert_eq!(decided(&mut harness), ["it goes to 10.0.0.7:9101: it is lent"]);
    let (mut harness, link) = lent();
    harness.say(link, order(MoveKind::Redirect, 9, "M9", "M1", epoch(0, 4), Some(30)));
    assert_eq!(decided(&mut harness), ["an order with epoch 0.4 is ignored: epoch 0.5 was seen"]);
}

#[test]
fn when_the_borrower_dies_it_goes_home() {
    let (mut harness, link) = lent();
    harness.close(link);
    let mut home = None;
    for _ in 0..200 {
        harness.pass(Duration::from_millis(100));
        let opens: Vec<(LinkId, Address)> = harness
            .take()
            .into_iter()
            .filter_map(|effect| match effect {
                Effect::Output(Output::Open { link, address, .. }) => Some((link, address)),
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
fn a_borrower_that_cannot_be_reached_is_no_borrower() {
    let (mut harness, link) = Harness::native();
    harness.say(link, terms("M1", "M1", epoch(0, 0), None));
    harness.say(link, lend(5));
    let (next, address) = harness.dialled();
    assert_eq!(address, at(7));
    harness.refuse(next);
    assert_eq!(harness.dialled().1, at(1), "home at once");
}

#[test]
fn an_orphan_says_whose_it_is_and_goes_to_who_adopts_it() {
    let mut harness = Harness::new(&[1, 2]);
    let link = harness.open();
    harness.say(link, terms("M1", "M1", epoch(0, 0), None));
    harness.close(link);
    let second = loop {
        harness.pass(Duration::from_millis(100));
        let mut second = None;
        for effect in harness.take() {
            match effect {
                Effect::Output(Output::Open { link, address, .. }) if address == at(2) => second = Some(link),
                Effect::Output(Output::Open { link, .. }) => harness.refuse(link),
                _ => {}
            }
        }
        if let Some(second) = second {
            break second;
        }
    };
    harness.worker.opened(second, harness.now);
    harness.collect();
    assert_eq!(alive(&harness.said()).owner.as_deref(), Some("M1"));
    harness.say(second, terms("M2", "M1", epoch(0, 0), None));
    harness.take();
    harness.say(second, order(MoveKind::Redirect, 3, "M3", "M3", epoch(1, 0), None));
    let (third, address) = harness.dialled();
    assert_eq!(address, at(3));
    harness.worker.opened(third, harness.now);
    harness.collect();
    let said = harness.said();
    assert_eq!((alive(&said).owner.clone(), alive(&said).native.as_ref().unwrap().epoch), (None, Some(epoch(1, 0))));
}

/// A worker of a stranger at host 1 that an envelope has lent to host 7. It is on its first link there. Also returns
/// its first message.
fn registering() -> (Harness, LinkId, Body) {
    let mut harness = Harness::new(&[1]);
    harness.worker.listens_at(Some("10.0.0.5:7001".parse().unwrap()));
    let link = harness.open();
    harness.say(link, Body::NoTask);
    harness.take();
    let target = Some(at(7));
    let kind = MoveKind::Redirect;
    let target_id = None;
    let target_name = None;
    let native = None;
    let dialect = None;
    let order = WorkerMove { kind, target, target_id, target_name, native, dialect, registers: true };
    harness.say(link, Body::Move(Box::new(order)));
    let (next, _) = harness.dialled();
    harness.take();
    harness.worker.opened(next, harness.now);
    harness.collect();
    let said = harness.said().remove(0);
    (harness, next, said)
}

#[test]
fn a_borrowed_worker_of_2026_1_registers_and_then_asks_for_work() {
    let (mut harness, link, said) = registering();
    let Body::Register(registration) = &said else { panic!("{said:?}") };
    assert_eq!((registration.home.clone(), registration.wants_ack), (Some(at(1)), true));
    assert_eq!(registration.listens, Some("10.0.0.5:7001".parse().unwrap()));
    let worker = registration.worker.clone();
    harness.take();
    harness.say(link, Body::StatusAck(Box::new(StatusAck { worker: Some(worker), attempt: None })));
    let said = harness.said();
    assert_eq!(alive(&said).owner.as_deref(), Some("10.0.0.1:9101"), "once is enough");
}

#[test]
fn who_answers_a_registration_with_a_task_has_it_done_and_who_says_nothing_is_asked_anew() {
    let (mut harness, link, _) = registering();
    harness.take();
    harness.say(link, query());
    let seen = harness.take();
    assert!(seen.iter().any(|effect| matches!(effect, Effect::Notice(Notice::Start(_)))), "{seen:?}");
    for closes in [false, true] {
        let (mut harness, link, _) = registering();
        harness.take();
        if closes {
            harness.worker.closed(link, "closed by the other end", harness.now);
        } else {
            harness.pass(Duration::from_secs(3));
        }
        harness.collect();
        let (second, address) = harness.dialled();
        assert_eq!(address, at(7), "it is no failure");
        harness.take();
        harness.worker.opened(second, harness.now);
        harness.collect();
        assert!(matches!(harness.said()[..], [Body::WorkerAlive(_)]));
    }
}

#[test]
fn a_foreign_master_that_calls_is_obeyed_and_a_native_one_orders_on_its_link() {
    let order = |kind, host| {
        let target = Some(at(host));
        let target_id = None;
        let target_name = None;
        let native = None;
        let dialect = None;
        WorkerMove { kind, target, target_id, target_name, native, dialect, registers: kind == MoveKind::Redirect }
    };
    let mut harness = Harness::new(&[1]);
    let link = harness.open();
    assert!(
        !harness.worker.called(order(MoveKind::Redirect, 7), harness.now),
        "the master has not accepted the worker"
    );
    harness.say(link, Body::NoTask);
    harness.take();
    assert!(harness.worker.called(order(MoveKind::Redirect, 7), harness.now));
    harness.collect();
    assert_eq!(harness.dialled().1, at(7));
}

#[test]
fn a_stranger_sends_its_own_workers_anywhere_and_others_only_home() {
    let foreign = |kind, host| {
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
    let mut harness = Harness::new(&[1]);
    let link = harness.open();
    harness.say(link, Body::NoTask);
    harness.take();
    harness.say(link, foreign(MoveKind::Return, 3));
    assert!(harness.logged("this worker is at home there"));
    harness.take();
    harness.say(link, foreign(MoveKind::Redirect, 7));
    let (next, address) = harness.dialled();
    assert_eq!(address, at(7));
    harness.take();
    harness.worker.opened(next, harness.now);
    harness.collect();
    assert_eq!(alive(&harness.said()).owner.as_deref(), Some("10.0.0.1:9101"), "the worker names its owner in ALIVE");
    harness.say(next, Body::NoTask);
    harness.take();
    harness.say(next, foreign(MoveKind::Redirect, 9));
    assert_eq!(harness.dialled().1, at(1), "it goes home, whatever address the borrower names");
}

#[test]
fn a_stranger_that_lives_keeps_a_worker_for_ten_minutes_at_most() {
    let mut harness = Harness::new(&[1, 2]);
    let link = harness.open();
    harness.say(link, terms("M1", "M1", epoch(0, 0), None));
    harness.take();
    harness.say(link, lend(5));
    let (next, address) = harness.dialled();
    assert_eq!(address, at(7));
    harness.worker.opened(next, harness.now);
    harness.collect();
    let begun = harness.now;
    let gone = loop {
        harness.say(next, Body::NoTask);
        harness.pass(Duration::from_secs(1));
        harness.worker.master_alive(&at(7), harness.now);
        harness.collect();
        let home =
            |effect: &Effect| matches!(effect, Effect::Output(Output::Open { address, .. }) if *address == at(1));
        if harness.take().iter().any(home) || harness.now.since(begun) > Duration::from_secs(700) {
            break harness.now.since(begun);
        }
    };
    assert!(gone >= Duration::from_secs(590) && gone <= Duration::from_secs(610), "{gone:?}");
}

/// The largest epoch in the protocol.
const TOP: u64 = (1 << 53) - 1;

/// The last possible order. It lends the worker to host 7, a stranger, for at most ten minutes.
fn lend_to_stranger() -> Body {
    let Body::Move(mut order) = lend(5) else { unreachable!() };
    order.native.as_mut().unwrap().stay = Some(Duration::from_secs(600));
    Body::Move(order)
}

/// A worker that was lent to a stranger that speaks like a native master, before the welcome.
fn at_stranger() -> (Harness, LinkId) {
    let mut harness = Harness::new(&[1, 2]);
    let link = harness.open();
    harness.say(link, terms("M1", "M1", epoch(0, 0), None));
    harness.take();
    harness.say(link, lend_to_stranger());
    let next = harness.open();
    harness.take();
    (harness, next)
}

/// A welcome with these terms, which claims that the owner's home is host 9.
fn claims(master: &str, owner: &str, epoch: Epoch, loan_id: Option<LoanId>, lease: Option<Duration>) -> Body {
    let Body::WorkerWelcome(welcome) = super::welcome(master, Vec::new()) else { unreachable!() };
    let terms = Terms { owner: server(owner), owner_address: Some(at(9)), epoch, loan_id, lease };
    let failover = vec![at(8)];
    Body::WorkerWelcome(Box::new(WorkerWelcome { terms: Some(Box::new(terms)), failover, ..*welcome }))
}

/// How long the worker stays with the master on this link, which answers each ALIVE with `answer`, and where it
/// connects then. `None`: it stays longer than `most`.
fn stay(harness: &mut Harness, link: LinkId, answer: &Body, most: Duration) -> Option<(Duration, LinkId, Address)> {
    let begun = harness.now;
    while harness.now.since(begun) < most {
        harness.pass(Duration::from_millis(500));
        let seen = harness.take();
        let opened = seen.iter().find_map(|effect| match effect {
            Effect::Output(Output::Open { link, address, .. }) => Some((*link, address.clone())),
            _ => None,
        });
        if let Some((link, address)) = opened {
            return Some((harness.now.since(begun), link, address));
        }
        let asked = |effect: &Effect| matches!(effect, Effect::Output(Output::Send { message, .. }) if matches!(message.body, Body::WorkerAlive(_)));
        if seen.iter().any(asked) {
            harness.say(link, answer.clone());
        }
    }
    None
}

#[test]
fn a_stranger_that_speaks_as_natives_do_changes_nothing_and_keeps_it_for_ten_minutes_at_most() {
    let lease = Some(Duration::from_secs(3600));
    for answer in [
        claims("M7", "M9", epoch(0, TOP), None, None),
        claims("M7", "M9", epoch(TOP, TOP), loan_id(), lease),
        claims("M7", "M7", epoch(TOP, TOP), None, None),
        claims("M1", "M1", epoch(0, TOP), loan_id(), lease),
        super::welcome("M7", Vec::new()),
    ] {
        let (mut harness, link) = at_stranger();
        harness.say(link, answer.clone());
        let view = harness.worker.assignment_view();
        assert_eq!(
            (view.epoch, view.owner, view.loan_id),
            (Some(epoch(0, 5)), Some(server("M1")), loan_id()),
            "{answer:?}"
        );
        let (stayed, home, address) = stay(&mut harness, link, &answer, Duration::from_secs(700)).expect("it goes");
        assert!(stayed <= Duration::from_secs(601) && stayed >= Duration::from_secs(590), "{stayed:?}");
        assert_eq!(address, at(1));
        harness.worker.opened(home, harness.now);
        harness.collect();
        assert_eq!(alive(&harness.said()).owner, None, "at home it is nobody's guest");
        harness.say(home, terms("M1", "M1", epoch(0, 6), None));
        harness.take();
        harness.say(home, order(MoveKind::Redirect, 3, "M3", "M1", epoch(0, 7), Some(30)));
        assert_eq!(harness.dialled().1, at(3), "its owner is obeyed as before");
    }
}

#[test]
fn a_stranger_that_stops_answering_is_left_when_the_lease_is_over() {
    let (mut harness, link) = at_stranger();
    harness.say(link, claims("M7", "M9", epoch(0, TOP), None, None));
    // The stranger acknowledges messages, but does not welcome the worker again.
    let (stayed, _, address) = stay(&mut harness, link, &ack(None), Duration::from_secs(700)).expect("it goes");
    assert_eq!((stayed <= Duration::from_secs(31), address), (true, at(1)), "{stayed:?}");
}

#[test]
fn a_native_borrower_grants_no_more_at_a_time_than_the_longest_stay_and_nothing_on_another_loan() {
    let (mut harness, link) = lent();
    harness.say(link, claims("M7", "M1", epoch(0, 5), loan_id(), Some(Duration::from_secs(86_400))));
    let (stayed, ..) = stay(&mut harness, link, &ack(None), Duration::from_secs(700)).expect("it goes");
    assert!(stayed <= Duration::from_secs(601) && stayed >= Duration::from_secs(590), "{stayed:?}");
    for (loan_id, lease) in [(LoanId::new("M1-2"), Some(Duration::from_secs(500))), (loan_id(), None), (None, None)] {
        let (mut harness, link) = lent();
        harness.say(link, claims("M7", "M1", epoch(0, 5), loan_id, lease));
        let (stayed, ..) = stay(&mut harness, link, &ack(None), Duration::from_secs(700)).expect("it goes");
        assert!(stayed <= Duration::from_secs(31), "{stayed:?}");
    }
}

#[test]
fn a_borrower_sends_it_home_to_where_it_knows_its_home_to_be_and_raises_no_epoch() {
    let (mut harness, link) = lent();
    for wrong in [None, Some(LoanId::new("M1-9").unwrap())] {
        let Body::Move(mut other) = order(MoveKind::Return, 9, "M9", "M1", epoch(0, TOP), None) else { unreachable!() };
        other.native.as_mut().unwrap().loan_id = wrong;
        harness.say(link, Body::Move(other));
        assert!(harness.logged("this worker is there on loan M1-1"), "{:?}", harness.seen);
        assert!(
            harness.seen.iter().all(|effect| !matches!(effect, Effect::Output(Output::Open { .. }))),
            "it names another loan, or none"
        );
        harness.take();
    }
    harness.say(link, order(MoveKind::Return, 9, "M9", "M9", epoch(0, TOP), Some(0)));
    let home = {
        let (home, address) = harness.dialled();
        assert_eq!(address, at(1));
        home
    };
    harness.worker.opened(home, harness.now);
    harness.collect();
    let said = harness.said();
    assert_eq!((alive(&said).owner.clone(), alive(&said).native.as_ref().unwrap().epoch), (None, Some(epoch(0, 5))));
    harness.say(home, terms("M1", "M1", epoch(0, 7), None));
    harness.take();
    harness.say(home, lend(8));
    assert_eq!(harness.dialled().1, at(7), "lent again");
}

#[test]
fn a_return_that_is_said_again_takes_a_shorter_grace() {
    let (mut harness, link) = lent();
    harness.say(link, job(one(1, 1)));
    harness.say(link, order(MoveKind::Return, 1, "M1", "M1", epoch(0, 6), Some(0)));
    harness.take();
    let Body::Move(mut urgent) = order(MoveKind::Return, 1, "M1", "M1", epoch(0, 6), Some(0)) else { unreachable!() };
    urgent.native.as_mut().unwrap().grace = Some(Duration::from_secs(2));
    harness.say(link, Body::Move(urgent));
    harness.pass(Duration::from_secs(1));
    assert_eq!(harness.stopped(), 0);
    harness.pass(Duration::from_secs(2));
    assert_eq!((harness.stopped(), harness.dialled().1), (1, at(1)));
}

/// A worker whose owner M1 is lost, and that is with M2, the other configured master.
fn orphan() -> (Harness, LinkId) {
    let mut harness = Harness::new(&[1, 2]);
    let link = harness.open();
    harness.say(link, terms("M1", "M1", epoch(0, 4), None));
    harness.close(link);
    for _ in 0..1000 {
        harness.pass(Duration::from_millis(100));
        for effect in harness.take() {
            match effect {
                Effect::Output(Output::Open { link, address, .. }) if address == at(2) => {
                    harness.worker.opened(link, harness.now);
                    harness.collect();
                    harness.take();
                    return (harness, link);
                }
                Effect::Output(Output::Open { link, .. }) => harness.refuse(link),
                _ => {}
            }
        }
    }
    panic!("it never calls the second");
}

#[test]
fn the_host_of_an_orphan_raises_no_counter_and_may_send_it_to_where_its_owner_is_now() {
    let (mut harness, link) = orphan();
    for said in [claims("M2", "M9", epoch(0, TOP), None, None), claims("M2", "M2", epoch(0, 4), None, None)] {
        harness.say(link, said);
        let view = harness.worker.assignment_view();
        assert_eq!((view.epoch, view.owner), (Some(epoch(0, 4)), Some(server("M1"))));
    }
    harness.say(link, order(MoveKind::Redirect, 9, "M9", "M9", epoch(0, TOP), None));
    harness.say(link, order(MoveKind::Redirect, 9, "M9", "M9", epoch(3, 0), Some(30)));
    assert!(harness.seen.iter().all(|effect| !matches!(effect, Effect::Output(Output::Open { .. }))), "no adoption");
    harness.take();
    // Its owner is back, at another address.
    harness.say(link, order(MoveKind::Return, 3, "M1", "M1", epoch(0, 4), None));
    let (home, address) = harness.dialled();
    assert_eq!(address, at(3));
    harness.worker.opened(home, harness.now);
    harness.collect();
    assert_eq!(alive(&harness.said()).owner, None);
    harness.say(home, terms("M1", "M1", epoch(0, 5), None));
    assert_eq!(harness.worker.assignment_view().epoch, Some(epoch(0, 5)));
}

#[test]
fn an_orphan_believes_its_host_that_has_adopted_it() {
    let (mut harness, link) = orphan();
    harness.say(link, terms("M2", "M2", epoch(1, 0), None));
    let view = harness.worker.assignment_view();
    assert_eq!((view.epoch, view.owner), (Some(epoch(1, 0)), Some(server("M2"))));
    assert_eq!(harness.worker.away_from_home(), None);
    let (mut harness, link) = orphan();
    harness.say(link, terms("M2", "M1", epoch(0, 4), None));
    harness.take();
    harness.say(link, order(MoveKind::Redirect, 2, "M2", "M2", epoch(1, 0), None));
    assert_eq!((harness.worker.assignment_view().owner, harness.worker.away_from_home()), (Some(server("M2")), None));
}

#[test]
fn who_was_adopted_while_it_was_lent_hears_of_it_at_home() {
    let (mut harness, link) = lent();
    harness.say(link, order(MoveKind::Redirect, 3, "M3", "M3", epoch(1, 0), None));
    assert!(
        harness.seen.iter().all(|effect| !matches!(effect, Effect::Output(Output::Open { .. }))),
        "a borrower cannot change its owner"
    );
    harness.take();
    let (_, home, address) = stay(&mut harness, link, &ack(None), Duration::from_secs(60)).expect("its lease ends");
    assert_eq!(address, at(1));
    harness.worker.opened(home, harness.now);
    harness.collect();
    harness.take();
    let Body::WorkerWelcome(mut welcome) = terms("M1", "M3", epoch(1, 0), None) else { unreachable!() };
    welcome.terms.as_mut().unwrap().owner_address = Some(at(3));
    harness.say(home, Body::WorkerWelcome(welcome));
    harness.say(home, order(MoveKind::Return, 3, "M3", "M3", epoch(1, 0), None));
    assert_eq!(harness.dialled().1, at(3));
}

#[test]
fn a_stranger_is_not_called_again_when_the_owner_is_gone_nor_whom_it_names() {
    for stranger in [true, false] {
        let (mut harness, link) = if stranger { at_stranger() } else { lent() };
        harness.say(link, claims("M7", "M1", epoch(0, 5), loan_id(), Some(Duration::from_secs(30))));
        harness.take();
        harness.say(link, order(MoveKind::Return, 1, "M1", "M1", epoch(0, 5), Some(0)));
        let mut called = mutirao_sorted::SortedSet::new();
        for _ in 0..200 {
            for effect in harness.take() {
                if let Effect::Output(Output::Open { link, address, .. }) = effect {
                    called.insert(address);
                    harness.refuse(link);
                }
            }
            harness.pass(Duration::from_millis(100));
        }
        let expected = if stranger { vec![at(1), at(2)] } else { vec![at(1), at(2), at(7)] };
        assert_eq!(
            called.into_iter().collect::<Vec<_>>(),
            expected,
            "it never connects to 10.0.0.8, which only the borrower names"
        );
    }
}

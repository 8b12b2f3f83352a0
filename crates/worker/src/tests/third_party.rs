//! Tests of the rules for third-party owners and borrowers.

use mutirao_wire::course::{Envelope, Party, Payload};

use super::*;

fn move_command(kind: MoveKind, host: u8) -> WorkerMove {
    let target = Some(at(host));
    WorkerMove { kind, target, target_id: None, target_name: None, native: None, dialect: None, registers: false }
}

/// A move command from the native owner M1 for this loan.
fn native_command(kind: MoveKind, loan: &str) -> WorkerMove {
    let native = NativeMove {
        owner: ServerId::new("M1").unwrap(),
        epoch: Epoch { generation: 0, counter: 5 },
        loan_id: LoanId::new(loan),
        lease: Some(Duration::from_secs(30)),
        stay: Some(Duration::from_secs(600)),
        grace: None,
    };
    WorkerMove { native: Some(native), ..move_command(kind, 7) }
}

impl WorkerHarness {
    /// A worker that M1 at host 1 has lent to a third-party master at host 7, and its link there.
    fn at_third_party_borrower() -> (WorkerHarness, LinkId) {
        let mut harness = WorkerHarness::new(&[1]);
        let link = harness.open();
        harness.deliver(link, welcome("M1", Vec::new()));
        harness.deliver(link, Body::Move(Box::new(native_command(MoveKind::Redirect, "M1-5"))));
        let link = harness.open();
        harness.take();
        harness.deliver(link, Body::NoTask);
        (harness, link)
    }

    /// Delivers a move command on the heartbeat link to this host. Returns whether the worker then connects to a
    /// master.
    fn follows(&mut self, host: u8, order: WorkerMove) -> bool {
        self.take();
        self.worker.on_heartbeat_link_command(&at(host), order, self.now);
        self.collect();
        self.seen.iter().any(|effect| matches!(effect, WorkerEffect::Output(Output::Open { .. })))
    }
}

#[test]
fn only_the_current_master_can_move_a_worker_by_heartbeat_link_and_its_id_is_reported() {
    let mut harness = WorkerHarness::new(&[1]);
    let link = harness.open();
    harness.deliver(link, Body::NoTask);
    harness.worker.set_master_id(&at(1), &ServerId::new("SERVER_2").unwrap());
    assert!(!harness.follows(2, move_command(MoveKind::Redirect, 7)));
    assert!(harness.follows(1, move_command(MoveKind::Redirect, 7)));
    harness.worker.set_master_id(&at(7), &ServerId::new("SERVER_7").unwrap());
    harness.open();
    let sent = harness.sent();
    let [Body::WorkerAlive(alive)] = &sent[..] else { panic!("{sent:?}") };
    assert_eq!(alive.owner.as_deref(), Some("SERVER_2"));
    assert!(alive.native.is_some(), "a native borrower can use all its services");

    let mut harness = WorkerHarness::new(&[1]);
    let link = harness.open();
    harness.deliver(link, welcome("M1", Vec::new()));
    assert!(!harness.follows(1, move_command(MoveKind::Redirect, 7)), "a native master orders with an epoch");
    assert!(!harness.follows(1, native_command(MoveKind::Redirect, "M1-5")), "and only in its session");
}

#[test]
fn a_native_owner_calls_its_worker_home_from_a_third_party_master() {
    let (mut harness, _) = WorkerHarness::at_third_party_borrower();
    assert!(
        harness.seen.contains(&WorkerEffect::Notice(WorkerNotice::Watch(at(1)))),
        "it sends heartbeats to its owner"
    );
    assert!(!harness.follows(2, native_command(MoveKind::Return, "M1-5")), "another master");
    assert!(!harness.follows(1, native_command(MoveKind::Return, "M1-4")), "another loan");
    assert!(harness.follows(1, native_command(MoveKind::Return, "M1-5")));
    assert_eq!(harness.take_connect().1, at(1));
}

#[test]
fn each_task_of_a_third_party_borrower_renews_the_lease() {
    let (mut harness, link) = WorkerHarness::at_third_party_borrower();
    harness.now = harness.now + Duration::from_secs(20);
    harness.deliver(link, query());
    assert_eq!(harness.worker.ownership.lease_left(harness.now), Some(Duration::from_secs(30)));
}

#[test]
fn repeated_loans_to_a_dead_address_back_off() {
    let mut harness = WorkerHarness::new(&[1]);
    let end = harness.now + Duration::from_secs(60);
    let mut orders = 0;
    while harness.now < end && orders < 100 {
        let link = harness.open();
        harness.deliver(link, Body::Move(Box::new(move_command(MoveKind::Redirect, 7))));
        orders += 1;
        if harness.worker.master().is_none() {
            harness.advance(harness.worker.deadline().unwrap().since(harness.now));
        }
        let (link, _) = harness.take_connect();
        harness.worker.on_connect_failed(link, "refused", harness.now);
        harness.collect();
    }
    assert!(orders <= 11, "{orders} orders in a minute");
}

/// Runs a worker for 50 s at a master of 2026/2 that gives these answers.
fn run_with_course_master(mut answer: impl FnMut(&Envelope) -> Option<Payload>) {
    let mut harness = WorkerHarness::new(&[1]);
    harness.open();
    let master = Party::master(&ServerId::new("M").unwrap(), "grupo_07_master_01");
    harness.worker.on_course_master_detected(master.clone().at(&at(1)), harness.now);
    harness.collect();
    for _ in 0..500 {
        for effect in harness.take() {
            match effect {
                WorkerEffect::Output(Output::Open { link, .. }) => harness.worker.on_opened(link, harness.now),
                WorkerEffect::Notice(WorkerNotice::SendCourse(_, request)) => {
                    let Some(payload) = answer(&request) else { continue };
                    let envelope = Envelope { payload, source: master.clone(), ..*request };
                    harness.worker.on_course_message(&envelope, harness.now);
                }
                _ => {}
            }
        }
        harness.collect();
        harness.advance(Duration::from_millis(100));
    }
}

const ACCEPTED: Payload = Payload::Registered { accepted: true, assignment_epoch: 0, reason: None };

#[test]
fn a_worker_stays_with_a_master_of_sprint_1_however_that_refuses_tasks() {
    for (code, most) in [(Some("unsupported_type"), 1), (Some("invalid_message"), 2), (None, 1)] {
        let mut registrations = 0;
        let mut heartbeats = 0;
        run_with_course_master(|request| match request.payload {
            Payload::Register { .. } => {
                registrations += 1;
                Some(ACCEPTED)
            }
            Payload::Heartbeat { sequence, .. } => {
                heartbeats += 1;
                Some(Payload::HeartbeatAck { sequence, status: "alive".to_owned() })
            }
            _ => code.map(|code| Payload::error(code, "not yet")),
        });
        assert!(registrations <= most && heartbeats >= 4, "{code:?}: {registrations} and {heartbeats}");
    }
}

#[test]
fn after_an_identity_conflict_a_worker_tries_new_labels_and_its_usual_one_by_turns_and_keeps_the_accepted_one() {
    let mut labels = Vec::new();
    run_with_course_master(|request| match request.payload {
        Payload::Register { .. } => {
            labels.push(request.source.node_label.clone());
            Some(if labels.len() < 4 { Payload::error("identity_conflict", "taken") } else { ACCEPTED })
        }
        _ => {
            assert_eq!(Some(&request.source.node_label), labels.last());
            // This makes the worker register again.
            Some(Payload::error("invalid_state", "unknown worker"))
        }
    });
    let [usual, second, third, accepted, again, ..] = &labels[..] else { panic!("{labels:?}") };
    assert!(second != usual && third == usual, "{labels:?}");
    assert!(accepted != usual && accepted != second && again == accepted, "{labels:?}");
}

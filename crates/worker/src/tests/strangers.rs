//! Tests of the rules for foreign owners and borrowers.

use mutirao_wire::course::{Envelope, Party, Payload};

use super::*;

fn order(kind: MoveKind, host: u8) -> WorkerMove {
    let target = Some(at(host));
    WorkerMove { kind, target, target_id: None, target_name: None, native: None, dialect: None, registers: false }
}

/// An order of the native owner M1 about its loan.
fn native_order(kind: MoveKind, loan: &str) -> WorkerMove {
    let native = NativeMove {
        owner: ServerId::new("M1").unwrap(),
        epoch: Epoch { generation: 0, counter: 5 },
        loan_id: LoanId::new(loan),
        lease: Some(Duration::from_secs(30)),
        stay: Some(Duration::from_secs(600)),
        grace: None,
    };
    WorkerMove { native: Some(native), ..order(kind, 7) }
}

impl Harness {
    /// A worker that M1 at host 1 has lent to a foreign master at host 7, and its link there.
    fn at_foreign_borrower() -> (Harness, LinkId) {
        let mut harness = Harness::new(&[1]);
        let link = harness.open();
        harness.say(link, welcome("M1", Vec::new()));
        harness.say(link, Body::Move(Box::new(native_order(MoveKind::Redirect, "M1-5"))));
        let link = harness.open();
        harness.take();
        harness.say(link, Body::NoTask);
        (harness, link)
    }

    /// Gives an order on the link of the heartbeats to this host. Returns whether the worker then calls a master.
    fn follows(&mut self, host: u8, order: WorkerMove) -> bool {
        self.take();
        self.worker.ordered_by(&at(host), order, self.now);
        self.collect();
        self.seen.iter().any(|effect| matches!(effect, Effect::Output(Output::Open { .. })))
    }
}

#[test]
fn only_its_foreign_master_moves_a_worker_on_the_link_of_the_heartbeats_and_is_named_by_its_id() {
    let mut harness = Harness::new(&[1]);
    let link = harness.open();
    harness.say(link, Body::NoTask);
    harness.worker.master_named(&at(1), &ServerId::new("SERVER_2").unwrap());
    assert!(!harness.follows(2, order(MoveKind::Redirect, 7)));
    assert!(harness.follows(1, order(MoveKind::Redirect, 7)));
    harness.worker.master_named(&at(7), &ServerId::new("SERVER_7").unwrap());
    harness.open();
    let said = harness.said();
    let [Body::WorkerAlive(alive)] = &said[..] else { panic!("{said:?}") };
    assert_eq!(alive.owner.as_deref(), Some("SERVER_2"));
    assert!(alive.native.is_some(), "a native borrower can use all its services");

    let mut harness = Harness::new(&[1]);
    let link = harness.open();
    harness.say(link, welcome("M1", Vec::new()));
    assert!(!harness.follows(1, order(MoveKind::Redirect, 7)), "a native master orders with an epoch");
    assert!(!harness.follows(1, native_order(MoveKind::Redirect, "M1-5")), "and only in its session");
}

#[test]
fn a_native_owner_calls_its_worker_home_from_a_stranger() {
    let (mut harness, _) = Harness::at_foreign_borrower();
    assert!(harness.seen.contains(&Effect::Notice(Notice::Watch(at(1)))), "it sends heartbeats to its owner");
    assert!(!harness.follows(2, native_order(MoveKind::Return, "M1-5")), "another master");
    assert!(!harness.follows(1, native_order(MoveKind::Return, "M1-4")), "another loan");
    assert!(harness.follows(1, native_order(MoveKind::Return, "M1-5")));
    assert_eq!(harness.dialled().1, at(1));
}

#[test]
fn each_task_of_a_foreign_borrower_renews_the_lease() {
    let (mut harness, link) = Harness::at_foreign_borrower();
    harness.now = harness.now + Duration::from_secs(20);
    harness.say(link, query());
    assert_eq!(harness.worker.assignment.rest_of_lease(harness.now), Some(Duration::from_secs(30)));
}

#[test]
fn an_owner_that_always_lends_to_a_dead_address_is_obeyed_with_growing_pauses() {
    let mut harness = Harness::new(&[1]);
    let end = harness.now + Duration::from_secs(60);
    let mut orders = 0;
    while harness.now < end && orders < 100 {
        let link = harness.open();
        harness.say(link, Body::Move(Box::new(order(MoveKind::Redirect, 7))));
        orders += 1;
        if harness.worker.master().is_none() {
            harness.pass(harness.worker.deadline().unwrap().since(harness.now));
        }
        let (link, _) = harness.dialled();
        harness.worker.refused(link, "refused", harness.now);
        harness.collect();
    }
    assert!(orders <= 11, "{orders} orders in a minute");
}

/// Runs a worker for 50 s at a master of 2026/2 that gives these answers.
fn talk_to_course_master(mut answer: impl FnMut(&Envelope) -> Option<Payload>) {
    let mut harness = Harness::new(&[1]);
    harness.open();
    let master = Party::master(&ServerId::new("M").unwrap(), "grupo_07_master_01");
    harness.worker.meets_course_master(master.clone().at(&at(1)), harness.now);
    harness.collect();
    for _ in 0..500 {
        for effect in harness.take() {
            match effect {
                Effect::Output(Output::Open { link, .. }) => harness.worker.opened(link, harness.now),
                Effect::Notice(Notice::Say(_, request)) => {
                    let Some(payload) = answer(&request) else { continue };
                    let envelope = Envelope { payload, source: master.clone(), ..*request };
                    harness.worker.course_message(&envelope, harness.now);
                }
                _ => {}
            }
        }
        harness.collect();
        harness.pass(Duration::from_millis(100));
    }
}

const ACCEPTED: Payload = Payload::Registered { accepted: true, assignment_epoch: 0, reason: None };

#[test]
fn a_worker_stays_with_a_master_of_sprint_1_however_that_refuses_tasks() {
    for (code, most) in [(Some("unsupported_type"), 1), (Some("invalid_message"), 2), (None, 1)] {
        let mut registrations = 0;
        let mut heartbeats = 0;
        talk_to_course_master(|request| match request.payload {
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
    talk_to_course_master(|request| match request.payload {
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

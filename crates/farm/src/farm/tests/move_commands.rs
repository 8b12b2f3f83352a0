//! Tests of delivering move commands by connecting to third-party workers that listen on a port.

use mutirao_state_machine::Output;
use mutirao_wire::{Address, Listens, MoveKind, WorkerMove};

use super::*;
use crate::farm::FarmNotice;

fn redirect() -> WorkerMove {
    let target = at(9101);
    let target_id = None;
    let target_name = None;
    let native = None;
    let dialect = None;
    let kind = MoveKind::Redirect;
    WorkerMove { kind, target: Some(target), target_id, target_name, native, dialect, registers: true }
}

fn at(port: u16) -> Address {
    format!("127.0.0.1:{port}").parse().unwrap()
}

impl FarmHarness {
    /// Sends an ALIVE from a third-party worker that listens on this port and gets no job.
    fn listening(&mut self, link: u64, worker: &str, port: u16) -> Vec<FarmEffect> {
        let reply = self.reply(link);
        let listens = Some(Listens { host: None, port });
        let alive = WorkerAlive { worker: id(worker), owner: None, listens, native: None };
        self.farm.alive(reply, localhost(), alive, self.now);
        self.end()
    }

    fn move_worker(&mut self, worker: &str) -> Vec<FarmEffect> {
        assert!(self.farm.move_worker(&id(worker), redirect(), self.now));
        self.effects()
    }

    fn has_worker(&self, worker: &str) -> bool {
        self.farm.is_borrowed(&id(worker)).is_some()
    }
}

fn connect_notice(worker: &str, port: u16) -> FarmEffect {
    FarmEffect::Notice(FarmNotice::Connect { worker: id(worker), address: at(port), order: Box::new(redirect()) })
}

#[test]
fn a_listening_worker_gets_its_move_command_on_a_new_connection_and_is_removed_on_ack() {
    let mut harness = FarmHarness::new();
    harness.listening(0, "B1", 7001);
    assert_eq!(harness.move_worker("B1"), [connect_notice("B1", 7001)]);
    assert_eq!(sent_bodies(&harness.listening(0, "B1", 7001)), [Some(&Body::NoTask)], "it is not told twice");
    harness.farm.on_connect_result(&id("B1"), Ok(()), harness.now);
    assert!(harness.effects().iter().all(|effect| matches!(effect, FarmEffect::Notice(FarmNotice::Disconnect { .. }))));
    assert!(!harness.has_worker("B1"));
}

#[test]
fn a_worker_waiting_for_a_push_gets_its_move_command_immediately() {
    let mut harness = FarmHarness::new();
    harness.alive(0, "B1");
    harness.wait(Duration::from_secs(20));
    harness.effects();
    let sent = Message::plain(Body::Move(Box::new(redirect())));
    assert_eq!(harness.move_worker("B1"), [FarmEffect::Output(Output::Send { link: LinkId(0), message: sent })]);
    assert!(!harness.has_worker("B1"));
}

#[test]
fn an_unreachable_worker_gets_its_move_command_when_it_asks_for_work() {
    for answers in [true, false] {
        let mut harness = FarmHarness::new();
        harness.listening(0, "B1", 7001);
        harness.move_worker("B1");
        if answers {
            harness.farm.on_connect_result(&id("B1"), Err("connection refused"), harness.now);
            assert_eq!(harness.effects(), []);
        } else {
            // Close the worker's own link. Otherwise the command would be pushed over it when the connection attempt
            // times out.
            harness.closed(0);
            harness.wait(Duration::from_secs(5));
            assert_eq!(harness.effects(), [FarmEffect::Notice(FarmNotice::Disconnect { worker: id("B1") })]);
        }
        harness.farm.on_connect_result(&id("B1"), Ok(()), harness.now);
        assert!(harness.has_worker("B1"), "too late");
        assert_eq!(sent_bodies(&harness.listening(0, "B1", 7001)), [Some(&Body::Move(Box::new(redirect())))]);
        assert!(!harness.has_worker("B1"));
    }
}

#[test]
fn a_busy_worker_is_contacted_once_its_result_is_acknowledged() {
    let mut harness = FarmHarness::new();
    let reply = harness.reply(0);
    let listens = Some(Listens { host: None, port: 7001 });
    let alive = WorkerAlive { worker: id("B1"), owner: None, listens, native: None };
    harness.farm.alive(reply, localhost(), alive, harness.now);
    harness.assign(assignment("j", "query", r#"{"USER":"1"}"#));
    harness.end();
    assert_eq!(harness.move_worker("B1"), [], "it gets no order while it works");
    harness.status(0, Some("B1"), None, true);
    let effects = harness.recorded("j");
    assert!(effects.contains(&connect_notice("B1", 7001)), "{effects:?}");
}

#[test]
fn cancelling_the_move_or_losing_the_worker_closes_the_connection() {
    let mut harness = FarmHarness::new();
    harness.listening(0, "B1", 7001);
    harness.move_worker("B1");
    harness.farm.cancel_move(&id("B1"), harness.now);
    assert_eq!(harness.effects(), [FarmEffect::Notice(FarmNotice::Disconnect { worker: id("B1") })]);
    assert!(harness.has_worker("B1"));
    harness.move_worker("B1");
    harness.farm.on_leave(&id("B1"), harness.now);
    assert!(harness.effects().contains(&FarmEffect::Notice(FarmNotice::Disconnect { worker: id("B1") })));
}

#[test]
fn a_later_message_on_another_link_is_detected() {
    let mut harness = FarmHarness::new();
    harness.wait(Duration::from_secs(1));
    harness.alive(3, "B1");
    let before = harness.now - Duration::from_millis(250);
    assert!(harness.farm.was_seen_on_other_link(&id("B1"), LinkId(4), before));
    assert!(!harness.farm.was_seen_on_other_link(&id("B1"), LinkId(3), before), "that is the link on which it waits");
    assert!(!harness.farm.was_seen_on_other_link(&id("B1"), LinkId(4), harness.now), "that was before");
    assert!(!harness.farm.was_seen_on_other_link(&id("B2"), LinkId(4), before));
}

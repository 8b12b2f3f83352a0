//! Tests of third-party classroom workers, covering each variant of their protocol.

use mutirao_state_machine::Output;
use mutirao_state_machine::links::LinkTable;

use super::*;
use crate::farm::{MAX_DORMANT_PER_HOST, PUSH_AFTER_IDLE, PUSH_DELAY, REPORT_TIMEOUT};

const CPF: &str = r#"{"USER":"11111111111"}"#;

#[test]
fn s2_ct01_alive_is_answered_query_when_there_is_a_task() {
    let mut harness = FarmHarness::new();
    harness.alive_from(localhost(), 0, "W-B1", None);
    assert!(harness.farm.take_changed(), "the node is told to look at its queue");
    assert!(harness.assign(assignment("j", "query", CPF)).is_some());
    assert_eq!(sent_bodies(&harness.end()), [Some(&query(r#""11111111111""#))]);
    assert_eq!(harness.view("W-B1").status, WorkerState::Busy);
    assert_eq!(harness.assign(assignment("k", "query", CPF)), None, "one job at a time");
}

#[test]
fn s2_ct02_a_borrowed_worker_is_known_as_one_and_served_all_the_same() {
    let mut harness = FarmHarness::new();
    harness.alive_from(localhost(), 0, "W-B1", Some("SERVER_2"));
    harness.assign(assignment("j", "query", CPF));
    let effects = harness.all_effects();
    assert!(effects.iter().any(|effect| matches!(effect,
        FarmEffect::Event { kind: EventKind::WorkerJoined, detail, .. } if detail.contains("borrowed from SERVER_2"))));
    assert_eq!(sent_bodies(&effects), [Some(&query(r#""11111111111""#))]);
    assert_eq!(harness.view("W-B1").owner.as_deref(), Some("SERVER_2"));
    let reply = harness.reply(0);
    let worker = Some(id("W-B1"));
    let status = WorkerStatus { worker, attempt: None, ok: true, result: None, detail: None, retry: true, cause: None };
    harness.report(reply, status);
    let finished = "worker W-B1, borrowed from SERVER_2 has finished job j, attempt 1: OK";
    assert!(
        harness
            .all_effects()
            .iter()
            .any(|e| matches!(e, FarmEffect::Output(Output::Log { text, .. }) if text == finished))
    );
}

#[test]
fn s2_ct03_alive_is_answered_no_task_when_the_queue_is_empty() {
    let mut harness = FarmHarness::new();
    assert_eq!(sent_bodies(&harness.alive(0, "W-B1")), [Some(&Body::NoTask)]);
    assert_eq!(harness.view("W-B1").status, WorkerState::Idle);
}

#[test]
fn s2_ct04_status_ok_is_acknowledged_when_it_is_recorded() {
    let mut harness = FarmHarness::new();
    harness.alive_from(localhost(), 0, "W-B1", None);
    harness.assign(assignment("j", "query", CPF));
    harness.end();
    let effects = harness.status(0, Some("W-B1"), None, true);
    let result = Outcome::Ok(Json::new(r#"{"STATUS":"OK"}"#).unwrap());
    assert_eq!(harness.ended(), [(&attempt("j", 1), "W-B1", &result)]);
    assert_eq!(sent_bodies(&effects), [], "not before it is durable");
    let effects = harness.recorded("j");
    assert!(matches!(sent_bodies(&effects)[..], [Some(Body::StatusAck(_))]));
    assert_eq!((harness.view("W-B1").done, harness.view("W-B1").failed), (1, 0));
    assert_eq!(harness.recorded("j"), [], "once");
}

#[test]
fn s2_ct05_status_nok_is_acknowledged_and_the_failure_is_recorded() {
    let mut harness = FarmHarness::new();
    harness.alive_from(localhost(), 0, "W-B1", None);
    harness.assign(assignment("j", "query", CPF));
    harness.end();
    harness.status(0, Some("W-B1"), None, false);
    assert!(matches!(harness.ended()[..], [(_, "W-B1", Outcome::Failed { retry: true, .. })]));
    assert!(is_ack(sent_bodies(&harness.recorded("j"))[0]));
    assert_eq!((harness.view("W-B1").done, harness.view("W-B1").failed), (0, 1));
}

#[test]
fn user_is_the_member_of_that_name_or_all_of_the_params() {
    for (params, user) in [(r#"{"USER":[1,2]}"#, "[1,2]"), (r#""x""#, r#""x""#), (r#"{"n":1}"#, r#"{"n":1}"#)] {
        let mut harness = FarmHarness::new();
        harness.alive_from(localhost(), 0, "W", None);
        harness.assign(assignment("j", "query", params));
        assert_eq!(sent_bodies(&harness.end()), [Some(&query(user))]);
    }
}

#[test]
fn status_may_arrive_on_a_new_connection() {
    let mut harness = FarmHarness::new();
    harness.alive_from(localhost(), 0, "W", None);
    harness.assign(assignment("j", "query", CPF));
    harness.end();
    assert_eq!(harness.closed(0), [], "it may report on another");
    harness.wait(REPORT_TIMEOUT - Duration::from_millis(1));
    assert_eq!(harness.effects(), []);
    harness.status(2, Some("W"), None, true);
    assert_eq!(harness.ended().len(), 1);
    assert!(is_ack(sent_bodies(&harness.recorded("j"))[0]));
    harness.closed(2);
    assert_eq!(sent_bodies(&harness.alive(4, "W")), [Some(&Body::NoTask)]);
    harness.closed(4);
    assert_eq!(harness.view("W").status, WorkerState::Idle);
}

#[test]
fn a_job_is_lost_if_its_worker_disconnects_without_reporting_but_a_late_result_is_passed_on() {
    let mut harness = FarmHarness::new();
    let begin = |harness: &mut FarmHarness, link: u64, job: &str| {
        harness.alive_from(localhost(), link, "W", None);
        assert!(harness.assign(assignment(job, "query", CPF)).is_some());
        harness.end();
        harness.closed(link);
    };
    begin(&mut harness, 0, "j");
    harness.wait(REPORT_TIMEOUT);
    assert_eq!(lost(&harness.effects()), [&attempt("j", 1)]);
    harness.wait(REPORT_TIMEOUT);
    assert_eq!(harness.effects(), [], "once");
    harness.status(2, Some("W"), None, true);
    assert_eq!(harness.ended().len(), 1);
    assert!(is_ack(sent_bodies(&harness.recorded("j"))[0]));
    harness.closed(2);
    // The late result shows that the worker is slow, which extends its report timeout.
    begin(&mut harness, 4, "k");
    harness.wait(REPORT_TIMEOUT * 5);
    assert_eq!(harness.effects(), []);
    harness.wait(REPORT_TIMEOUT);
    assert_eq!(lost(&harness.effects()), [&attempt("k", 1)]);
}

#[test]
fn a_report_without_a_job_means_that_the_worker_did_not_understand_a_line() {
    let mut harness = FarmHarness::new();
    assert_eq!(sent_bodies(&harness.alive(0, "W")), [Some(&Body::NoTask)]);
    assert_eq!(sent_bodies(&harness.status(0, None, None, false)), [None]);
    assert!(harness.farm.lending_candidates(&LinkTable::default()).any(|own| own.idle), "it can still be lent");
    assert_eq!(sent_bodies(&harness.alive(0, "W")), [None], "it is not told NO_TASK again");
    harness.wait(PUSH_DELAY);
    assert!(harness.assign(assignment("j", "query", CPF)).is_some());
    harness.effects();
    harness.status(0, Some("W"), None, true);
    assert_eq!(harness.ended().len(), 1);
    assert_eq!(sent_bodies(&harness.recorded("j")), [None], "nor ACK");
    // A repeated report on another connection means that its ACK was lost.
    let mut harness = FarmHarness::new();
    harness.alive(0, "W");
    assert!(is_ack(sent_bodies(&harness.status(2, Some("W"), None, false))[0]));
}

#[test]
fn an_unknown_worker_that_answers_each_ack_with_nok_gets_three_acks() {
    let mut harness = FarmHarness::new();
    let acks = (0..10).filter(|_| is_ack(sent_bodies(&harness.status(0, Some("W"), None, false))[0])).count();
    assert_eq!(acks, 3);
}

#[test]
fn a_worker_that_asks_again_and_again_without_a_report_loses_its_attempt() {
    let mut harness = FarmHarness::new();
    harness.alive_from(localhost(), 0, "W", None);
    harness.assign(assignment("j", "query", CPF));
    harness.end();
    for _ in 0..3 {
        assert_eq!(sent_bodies(&harness.alive(0, "W")), [Some(&query(r#""11111111111""#))]);
    }
    let effects = harness.alive(0, "W");
    assert_eq!((lost(&effects), sent_bodies(&effects)), (vec![&attempt("j", 1)], vec![Some(&Body::NoTask)]));
}

#[test]
fn the_other_keys_of_a_job_go_with_its_user() {
    let mut harness = FarmHarness::new();
    let params = r#"{"USER":"u","A":1}"#;
    harness.alive_from(localhost(), 0, "W", None);
    harness.assign(assignment("j", "query", params));
    assert_eq!(sent_bodies(&harness.end()), [Some(&Body::QueryWith(Json::new(params).unwrap()))]);
}

#[test]
fn status_without_worker_uuid_is_matched_by_its_link() {
    let mut harness = FarmHarness::new();
    harness.alive_from(localhost(), 0, "W", None);
    harness.assign(assignment("j", "query", CPF));
    harness.end();
    let effects = harness.status(2, None, None, true);
    assert_eq!(harness.ended(), [], "nobody is known on that link");
    assert!(is_ack(sent_bodies(&effects)[0]), "but it wants an ACK and gets one");
    harness.status(0, None, None, true);
    assert_eq!(harness.ended().len(), 1);
}

#[test]
fn an_alive_with_a_job_outstanding_is_answered_by_the_same_query() {
    let mut harness = FarmHarness::new();
    harness.alive_from(localhost(), 0, "W", None);
    harness.assign(assignment("j", "query", CPF));
    harness.end();
    assert_eq!(sent_bodies(&harness.alive(0, "W")), [Some(&query(r#""11111111111""#))]);
    assert_eq!(sent_bodies(&harness.alive(2, "W")), [Some(&query(r#""11111111111""#))], "on another link as well");
    harness.status(2, Some("W"), None, true);
    assert_eq!(harness.ended()[0].0, &attempt("j", 1), "the same attempt");
}

#[test]
fn a_silent_worker_on_a_kept_link_is_pushed_after_a_while() {
    let mut harness = FarmHarness::new();
    harness.alive(0, "W");
    harness.farm.take_changed();
    assert_eq!(harness.assign(assignment("j", "query", CPF)), None, "it may be about to ask");
    harness.wait(PUSH_AFTER_IDLE);
    assert!(harness.farm.take_changed());
    assert!(harness.assign(assignment("j", "query", CPF)).is_some());
    let effects = harness.effects();
    assert!(matches!(
        &effects[..],
        [FarmEffect::Output(Output::Send { link: LinkId(0), message: Message { body: Body::Query { .. }, .. } })]
    ));
    assert_eq!(harness.assign(assignment("k", "query", CPF)), None, "one unasked line at most");
    // The worker sent its ALIVE while the pushed QUERY was in transit, so that QUERY serves as the answer.
    assert_eq!(sent_bodies(&harness.alive(0, "W")), [None]);
    assert_eq!(sent_bodies(&harness.alive(0, "W")), [Some(&query(r#""11111111111""#))], "but not the next one");
    harness.status(0, Some("W"), None, true);
    assert_eq!(harness.ended().len(), 1);
}

#[test]
fn a_query_pushed_on_a_closed_link_does_not_count_as_an_answer() {
    let mut harness = FarmHarness::new();
    harness.alive(0, "W");
    harness.wait(PUSH_AFTER_IDLE);
    harness.assign(assignment("j", "query", CPF));
    harness.effects();
    harness.closed(0);
    assert_eq!(sent_bodies(&harness.alive(2, "W")), [Some(&query(r#""11111111111""#))]);
}

#[test]
fn the_next_push_follows_a_finished_pushed_job_soon_but_not_with_the_ack() {
    let mut harness = FarmHarness::new();
    harness.alive(0, "W");
    harness.wait(PUSH_AFTER_IDLE);
    harness.assign(assignment("j", "query", CPF));
    harness.effects();
    harness.status(0, Some("W"), None, true);
    harness.wait(PUSH_AFTER_IDLE);
    assert_eq!(harness.assign(assignment("k", "query", CPF)), None, "its ACK has not gone out");
    harness.recorded("j");
    assert_eq!(harness.assign(assignment("k", "query", CPF)), None, "never two lines back to back");
    harness.wait(PUSH_DELAY);
    assert!(harness.assign(assignment("k", "query", CPF)).is_some());
    harness.effects();
    harness.status(0, Some("W"), None, true);
    harness.recorded("k");
    harness.alive(0, "W");
    harness.wait(PUSH_DELAY);
    assert_eq!(harness.assign(assignment("l", "query", CPF)), None, "it asks by itself again");
}

#[test]
fn a_worker_that_uses_task_request_gets_ack_for_alive_and_a_task_for_its_request() {
    let mut harness = FarmHarness::new();
    assert_eq!(sent_bodies(&harness.alive(0, "W")), [Some(&Body::NoTask)], "not known yet");
    harness.request(0, None);
    assert_eq!(sent_bodies(&harness.end()), [Some(&Body::NoTask)]);
    assert!(is_ack(sent_bodies(&harness.alive(0, "W"))[0]));
    harness.request(0, Some("W"));
    assert!(harness.assign(assignment("j", "query", CPF)).is_some());
    assert_eq!(sent_bodies(&harness.end()), [Some(&query(r#""11111111111""#))]);
    harness.status(0, Some("W"), None, true);
    assert_eq!(harness.ended().len(), 1);
    harness.request(8, None);
    assert_eq!(sent_bodies(&harness.end()), [Some(&Body::NoTask)], "nobody is known there");
}

#[test]
fn an_unwanted_attempt_keeps_its_slot_until_the_workers_next_message() {
    let mut harness = FarmHarness::new();
    harness.alive_from(localhost(), 0, "W", None);
    harness.assign(assignment("j", "query", CPF));
    harness.end();
    harness.farm.stop_attempt(&id("W"), &attempt("j", 1), "overdue".to_owned(), harness.now);
    assert_eq!(harness.effects(), [], "a foreign worker cannot be told");
    assert_eq!(harness.assign(assignment("k", "query", CPF)), None);
    let mut late = FarmHarness {
        farm: harness.farm.clone(),
        pending_replies: harness.pending_replies.clone(),
        ..FarmHarness::new()
    };
    late.status(0, Some("W"), None, true);
    assert_eq!(late.ended().len(), 1, "a late result is reported");
    assert_eq!((late.view("W").done, late.view("W").failed), (0, 1));
    assert!(is_ack(sent_bodies(&late.recorded("j"))[0]));
    harness.alive_from(localhost(), 0, "W", None);
    assert!(harness.assign(assignment("k", "query", CPF)).is_some(), "it asks for more: the slot is free");
    assert_eq!(sent_bodies(&harness.end()), [Some(&query(r#""11111111111""#))]);
    harness.status(0, Some("W"), None, true);
    assert_eq!(harness.ended()[0].0, &attempt("k", 1));
}

#[test]
fn a_worker_that_is_gone_is_forgotten_after_ten_timeouts() {
    let mut harness = FarmHarness::new();
    harness.alive(0, "W");
    harness.wait(TIMEOUT * 20);
    assert_eq!(harness.farm.worker_count(), 1, "its link stands");
    harness.closed(0);
    harness.alive(2, "W");
    harness.closed(2);
    harness.wait(TIMEOUT);
    assert_eq!(harness.view("W").status, WorkerState::Away);
    harness.wait(TIMEOUT * 9 - Duration::from_micros(1));
    assert_eq!(harness.farm.worker_count(), 1);
    harness.wait(Duration::from_micros(1));
    assert_eq!(harness.farm.worker_count(), 0);
    assert_eq!(harness.farm.worker_counts(&service("query"), &ServiceName::run()).offering, 0);
}

#[test]
fn the_recorded_cycle_of_2025_2() {
    // Two workers stay connected. Each gets a QUERY in answer to its ALIVE, reports a result with the fields CPF
    // (taxpayer number) and SALDO (balance), and waits for the next job to be pushed.
    let mut harness = FarmHarness::new();
    for (link, worker) in [(0, "W-B1"), (2, "W-B2")] {
        harness.alive_from(localhost(), link, worker, None);
        harness.assign(assignment(worker, "query", CPF));
        assert_eq!(sent_bodies(&harness.end()), [Some(&query(r#""11111111111""#))]);
    }
    for (link, worker) in [(0, "W-B1"), (2, "W-B2")] {
        let reply = harness.reply(link);
        let result = Json::new(r#"{"CPF":"11111111111","SALDO":"25.000"}"#);
        let who = Some(id(worker));
        let status =
            WorkerStatus { worker: who, attempt: None, ok: true, result, detail: None, retry: true, cause: None };
        harness.report(reply, status);
        harness.effects();
        assert!(matches!(harness.ended()[..], [(_, _, Outcome::Ok(result))] if result.as_str().contains("SALDO")));
        assert!(is_ack(sent_bodies(&harness.recorded(worker))[0]));
    }
    harness.wait(PUSH_AFTER_IDLE);
    assert!(
        harness.assign(assignment("k", "query", CPF)).is_some()
            && harness.assign(assignment("l", "query", CPF)).is_some()
    );
    assert_eq!(harness.effects().len(), 2, "both are pushed");
    // W-B2 is sent to another master by its owner, disconnects, and comes back as that owner's worker.
    harness.closed(2);
    harness.alive_from(localhost(), 6, "W-B2", None);
    assert_eq!(sent_bodies(&harness.end()), [Some(&query(r#""11111111111""#))]);
}

#[test]
fn dormant_workers_are_limited_per_host() {
    let mut harness = FarmHarness::new();
    let far = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1));
    harness.alive_from(far, 0, "honest", None);
    harness.end();
    harness.closed(0);
    harness.alive_from(localhost(), 0, "busy", None);
    harness.assign(assignment("j", "query", CPF));
    harness.end();
    harness.closed(0);
    for n in 0..MAX_DORMANT_PER_HOST + 10 {
        harness.alive(2, &format!("made-up-{n}"));
        harness.closed(2);
        harness.now = harness.now + Duration::from_micros(1);
    }
    assert_eq!(harness.farm.worker_count() as usize, MAX_DORMANT_PER_HOST + 2);
    assert_eq!(harness.view("honest").status, WorkerState::Idle);
    assert_eq!(harness.view("busy").status, WorkerState::Busy);
    assert!(harness.farm.key_of(&id("made-up-0")).is_none(), "the longest silent go first");
}

#[test]
fn two_ids_on_one_link_are_two_workers_and_the_last_keeps_the_link() {
    let mut harness = FarmHarness::new();
    harness.alive_from(localhost(), 0, "A", None);
    harness.alive_from(localhost(), 0, "B", None);
    assert_eq!(sent_bodies(&harness.effects()), [Some(&Body::NoTask)], "A is answered before B takes the link");
    harness.assign(assignment("j", "query", CPF));
    assert_eq!(sent_bodies(&harness.end()), [Some(&query(r#""11111111111""#))]);
    assert_eq!(harness.view("B").running, 1);
    harness.status(0, Some("B"), None, true);
    assert_eq!(harness.ended().len(), 1);
    harness.closed(0);
    assert!(harness.pending_replies.is_empty(), "{:?}", harness.pending_replies);
}

#[test]
fn a_third_party_worker_cannot_use_the_id_of_a_native_one() {
    let mut harness = FarmHarness::new();
    harness.native(0, "N", 1, &["query"], &[]);
    harness.assign(assignment("j", "query", CPF));
    harness.effects();
    assert_eq!(sent_bodies(&harness.alive(2, "N")), [Some(&Body::NoTask)]);
    harness.request(2, Some("N"));
    assert_eq!(sent_bodies(&harness.end()), [Some(&Body::NoTask)]);
    assert_eq!((harness.view("N").native, harness.view("N").running), (true, 1));
}

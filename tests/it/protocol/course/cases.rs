//! The course's test cases for generation 2026/2, under the course's names, and further interoperability tests with
//! `fixtures/team.py`.
//!
//! As in the course, team `a` borrows and team `b` lends.

#![allow(non_snake_case)]

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use uuid::Uuid;

use super::faults::{NEVER, our_borrower, our_lender, our_worker};
use super::teams::*;
use crate::support::farm::{TestMaster, worker_command};
use crate::support::process::TestProcess;
use crate::support::watch;

fn beat(sequence: u64) -> Value {
    json!({"sequence": sequence, "assignment_epoch": 0})
}

#[test]
fn CT_01_split_and_joined_lines_are_read_once_and_a_long_one_is_refused() {
    let [a] = teams();
    let _master = a.our_master(&[], &[]);
    let mut worker = a.register_worker(0);
    let mut other = a.register_worker(1);
    let text: String = (1..=3).map(|nth| format!("{}\n", worker.message("heartbeat", beat(nth)))).collect();
    for part in [&text[..1], &text[1..90], &text[90..text.len() - 1], "\n"] {
        worker.client.send(part.as_bytes()).unwrap();
        // Give the master time to read this fragment on its own.
        other.ask("heartbeat", beat(1), "heartbeat_ack");
    }
    let padded = |link: &ScriptedLink, bytes: usize| {
        let message = with(&link.message("heartbeat", beat(4)), json!({"padding": ""}));
        with(&message, json!({"padding": "x".repeat(bytes - message.to_string().len())}))
    };
    worker.send(&padded(&worker, 65_535));
    for sequence in 1..=4 {
        assert_eq!(worker.expect("heartbeat_ack"), json!({"sequence": sequence, "status": "alive"}));
    }
    worker.send(&padded(&worker, 65_537));
    assert!(!worker.client.until_closed().concat().contains("heartbeat_ack"));
    other.ask("heartbeat", beat(2), "heartbeat_ack");
}

#[test]
fn CT_02_each_worker_has_one_entry_and_a_taken_identity_is_refused() {
    let [a] = teams();
    let master = a.our_master(&[], &[]);
    let mut first = a.register_worker(0);
    let mut second = a.connect(&a.workers[1]);
    let hello = second.message("register_worker", a.registration(&home(0)));
    let ack = second.exchange(&hello);
    assert_eq!(payload(&ack, "registration_ack"), accepted(0));
    assert_eq!(second.exchange(&hello), ack);
    drop(second);
    let mut back = a.connect(&a.workers[1]);
    assert_eq!(back.exchange(&hello), ack);
    for change in [json!({"node_id": Uuid::new_v4()}), json!({"node_label": "grupo_07_master_01_worker_09"})] {
        let ack = a.connect(&with(&a.workers[0], change)).ask(
            "register_worker",
            a.registration(&home(0)),
            "registration_ack",
        );
        assert!(ack["accepted"] == false && ack["reason"].to_string().contains("identity_conflict"), "{ack}");
    }
    a.load(3);
    first.work(&home(0), 1);
    back.work(&home(0), 1);
    let mut newer = a.register_worker(0);
    first.client.until_closed();
    newer.work(&home(0), 1);
    assert_eq!(master.node.list("WORKERS").len(), 2);
}

#[test]
fn CT_03_invalid_messages_get_protocol_error_and_the_connection_lives_on() {
    let [a] = teams();
    let master = a.our_master(&[], &[]);
    let mut worker = a.register_worker(0);
    let good = worker.message("heartbeat", beat(1));
    let mut lines = ["{broken", "[1]", r#"{"payload":NaN}"#, &good.to_string()[..200]].map(str::to_owned).to_vec();
    for key in good.as_object().unwrap().keys() {
        let mut partial = good.clone();
        partial.as_object_mut().unwrap().remove(key);
        lines.push(partial.to_string());
    }
    for line in lines {
        worker.client.send_line(&line);
        assert_eq!(worker.expect("protocol_error")["error_code"], "invalid_message", "{line}");
    }
    assert_eq!(worker.error_for("make_coffee", json!({})), "unsupported_type");
    assert_eq!(worker.error_for("heartbeat", json!({})), "invalid_message");
    for (start, end) in [(-1, 5), (6, 5), (0, 10_000_001)] {
        let task = json!({"task_id": "t", "task_kind": "sum_range", "parameters": {"start": start, "end": end}});
        assert_eq!(worker.error_for("task_submit", task), "invalid_message");
    }
    worker.send_message("protocol_error", json!({"error_code": "invalid_state", "error_message": "gets no answer"}));
    worker.ask("task_request", home(0), "no_task");
    assert!(!worker.has_received("protocol_error"));
    master.node.assert_healthy();
}

#[test]
fn CT_04_two_workers_do_200_tasks() {
    let [a] = teams();
    let master = a.our_master(&[], &[]);
    let mut stranger = a.register_worker(0);
    a.load(200);
    stranger.work(&home(0), 100);
    let _ours = a.native_worker(1, 0);
    wait_done(&master, 200);
    assert!(stranger.ask("task_request", home(0), "no_task")["retry_after_ms"].is_u64());
    assert_eq!(done_by_each(&master), [100, 100]);
    assert_right_sums(&master, 200);
}

fn done_by_each(master: &TestMaster) -> Vec<Value> {
    master.node.list("WORKERS").iter().map(|worker| worker["DONE"].clone()).collect()
}

fn assert_right_sums(master: &TestMaster, jobs: usize) {
    let mut query = json!({"TASK": "JOBS", "STATUS": "OK"});
    let mut checked = 0;
    while checked < jobs {
        let page = master.ask(&query);
        for job in page["JOBS"].as_array().filter(|jobs| !jobs.is_empty()).expect("more jobs") {
            assert_eq!(job["RESULT"], json!({"sum": 500_500}), "{job}");
            query["AFTER"] = job["JOB_ID"].clone();
            checked += 1;
        }
    }
}

#[test]
fn CT_05_a_repeated_result_counts_once() {
    let [a] = teams();
    let master = a.our_master(&[], &[]);
    let mut worker = a.register_worker(0);
    a.load(2);
    let task = worker.take_task(&home(0));
    let result = worker.follow_up("task_result", task_result(&task));
    let ack = worker.exchange(&result);
    assert_has(&payload(&ack, "task_ack"), json!({"accepted": true, "reason": "completed"}));
    assert_eq!(worker.exchange(&result), ack);
    assert_eq!(
        a.connect(&a.workers[0]).exchange(&result),
        ack,
        "a worker that has moved on does not register for this"
    );
    let again = worker.ask("task_result", task_result(&task), "task_ack");
    assert_has(&again, json!({"accepted": true, "reason": "duplicate result"}));
    assert_eq!((master.count("OK"), master.count("QUEUED"), done_by_each(&master)), (1, 1, vec![json!(1)]));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn CT_05_our_worker_repeats_a_result_whose_ack_is_lost() {
    let [a] = teams();
    let scripted = ScriptedMaster::open(&a);
    let _worker = a.our_worker(0);
    let mut link = scripted.take("register_worker", a.registration(&home(0)));
    link.answer("registration_ack", accepted(0));
    let ack = link.assign(&home(0));
    let first = link.last.clone();
    link.expect("task_result");
    assert_eq!(link.last, first);
    assert!(!link.has_received("task_request"));
    link.send(&ack);
    link.expect("task_request");
}

#[test]
fn CT_06_the_task_of_a_dead_worker_goes_to_another_and_its_late_result_is_refused() {
    let [a] = teams();
    let master = a.our_master(&[], &[]);
    a.load(1);
    let lost = a.register_worker(0).take_task(&home(0));
    let mut other = a.register_worker(1);
    let task = other.take_task(&home(0));
    assert_eq!(task["task_id"], lost["task_id"]);
    let mut late = a.register_worker(0);
    for (attempt, reason) in [(&lost, "stale_attempt"), (&task, "wrong_worker")] {
        assert_has(
            &late.ask("task_result", task_result(attempt), "task_ack"),
            json!({"accepted": false, "reason": reason}),
        );
    }
    assert_eq!(other.ask("task_result", task_result(&task), "task_ack")["reason"], "completed");
    assert_right_sums(&master, 1);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn CT_07_the_state_changes_only_after_three_samples() {
    // The time from the first sample to the third. A slow machine only makes the measured times longer.
    const SAMPLES: Duration = Duration::from_secs(2);
    let [a, b] = teams();
    let scripted = ScriptedMaster::open(&b);
    let _master = a.our_master(&[&b], &[]);
    let loan = b.loan_to(&a);
    let _own = a.register_worker(0);
    a.load(10);
    watch(SAMPLES / 2, || assert!(scripted.poll("request_help").is_none()));
    let crossed = Instant::now();
    a.load(1);
    scripted.grant(&loan);
    assert!(crossed.elapsed() >= SAMPLES);
    let mut guest = a.register_borrowed(&loan);
    guest.work(&assignment_of(&loan), 7);
    watch(SAMPLES / 2, || assert!(!guest.has_received("command_release")));
    let crossed = Instant::now();
    guest.work(&assignment_of(&loan), 1);
    assert_eq!(guest.expect("command_release"), release(&loan));
    assert!(crossed.elapsed() >= SAMPLES);
}

#[test]
fn CT_08_a_whole_loan_with_our_node_in_each_place() {
    our_lender(NEVER);
    our_borrower(NEVER);
    our_worker(NEVER);
}

#[test]
fn CT_09_two_requesters_get_one_reservation() {
    let [a, b, c] = teams();
    let master = b.our_master(&[&a, &c], &[]);
    let _workers = [b.register_worker(0), b.register_worker(1)];
    let mut askers = [&a, &c].map(|team| (b.connect(&team.master), team.help()));
    askers.iter_mut().for_each(|(link, help)| link.send_message("request_help", help.clone()));
    let mut answers = askers.map(|(mut link, _)| link.client.json());
    answers.sort_by_key(|answer| answer["type"].to_string());
    assert_eq!(answers[0]["type"], "response_accepted");
    assert_has(&answers[1], json!({"type": "response_rejected", "payload": {"reason": "min_home_workers"}}));
    assert_eq!(stored(&master, "lent"), ["offered"]);
    let rival = &answers[1]["destination"];
    assert_eq!(
        b.connect(rival).error_for("confirm_loan", assignment_of(&answers[0]["payload"]["loan"])),
        "identity_conflict"
    );
}

#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn CT_10_an_offer_expires_after_15_seconds() {
    let [a, b] = teams();
    let _master = b.our_master(&[&a], &EAGER);
    let mut worker = b.register_worker(0);
    let asked = Instant::now();
    let loan = a.offer_from(&b);
    b.load(1);
    worker.ask("task_request", home(0), "no_task");
    assert_eq!(worker.expect("heartbeat"), beat(1));
    worker.answer("heartbeat_ack", json!({"sequence": 1, "status": "alive"}));
    wait_until("the offer to expire", || a.state_at(&b, &loan) == "expired");
    assert!(asked.elapsed() >= Duration::from_secs(15));
    assert_eq!(b.connect(&a.master).error_for("confirm_loan", assignment_of(&loan)), "reservation_expired");
    worker.work(&home(0), 1);
    assert!(!worker.has_received("command_redirect"));
    assert_eq!(a.offer_from(&b)["assignment_epoch"], 1, "an expired offer does not count");
}

#[test]
fn CT_11_our_borrower_asks_for_the_status_when_the_commit_is_lost() {
    let [a, b] = teams();
    let scripted = ScriptedMaster::open(&b);
    let master = a.our_master(&[&b], &EAGER);
    let loan = b.loan_to(&a);
    a.load(11);
    scripted.offer(&loan);
    // First the confirmation is lost, and then the answer to the second one.
    drop(scripted.take("confirm_loan", assignment_of(&loan)));
    let second = scripted.take("confirm_loan", assignment_of(&loan));
    assert!(scripted.queries() > 0);
    scripted.set_state(&loan, "committed");
    drop(second);
    wait_until("it has learnt of the commit", || stored(&master, "borrowed") == ["waiting_worker"]);
    a.register_borrowed(&loan).work(&assignment_of(&loan), 1);
}

#[test]
fn CT_11_our_lender_continues_when_the_commit_is_lost() {
    let [a, b] = teams();
    let master = b.our_master(&[&a], &EAGER);
    let mut worker = b.register_worker(0);
    let loan = a.offer_from(&b);
    b.connect(&a.master).send_message("confirm_loan", assignment_of(&loan));
    assert_eq!(worker.expect("command_redirect"), json!({"loan": loan}));
    for kind in ["cancel_loan", "get_loan_status"] {
        let status = b.connect(&a.master).ask(kind, pick(&loan, &["loan_id"]), "loan_status");
        assert_eq!(status, json!({"loan_id": loan["loan_id"], "loan_state": "committed", "loan": loan}));
    }
    assert_eq!(stored(&master, "lent"), ["committed"]);
}

#[test]
fn CT_12_a_guest_is_refused_before_the_commit_and_with_an_old_epoch() {
    let [a, b] = teams();
    let scripted = ScriptedMaster::open(&b);
    let _master = a.our_master(&[&b], &EAGER);
    let loan = b.loan_to(&a);
    let assert_refused = |loan: &Value, code: &str| {
        let mut guest = a.connect(&b.workers[0]);
        let ack = guest.ask("register_temporary_worker", json!({"loan": loan}), "registration_ack");
        assert!(ack["accepted"] == false && ack["reason"].to_string().contains(code), "{ack}");
        assert_eq!(guest.error_for("task_request", assignment_of(loan)), "invalid_state");
    };
    a.load(11);
    scripted.offer(&loan);
    let _unanswered = scripted.take("confirm_loan", assignment_of(&loan));
    assert_refused(&loan, "invalid_state");
    scripted.set_state(&loan, "committed");
    let old = with(&loan, json!({"assignment_epoch": 0}));
    assert_refused(&old, "stale_epoch");
    let mut guest = a.register_borrowed(&loan);
    assert_eq!(guest.error_for("task_request", assignment_of(&old)), "stale_epoch");
    guest.work(&assignment_of(&loan), 1);
}

#[test]
fn CT_12_a_repeated_confirmation_gets_the_same_answer_and_repeats_the_redirect() {
    let [a, b] = teams();
    let _master = b.our_master(&[&a], &EAGER);
    let mut worker = b.register_worker(0);
    let loan = a.offer_from(&b);
    let mut requester = b.connect(&a.master);
    assert_eq!(
        requester.error_for("confirm_loan", with(&assignment_of(&loan), json!({"assignment_epoch": 0}))),
        "stale_epoch"
    );
    let confirm = requester.message("confirm_loan", assignment_of(&loan));
    assert_eq!(requester.exchange(&confirm), b.connect(&a.master).exchange(&confirm));
    (0..2).for_each(|_| assert_eq!(worker.expect("command_redirect"), json!({"loan": loan})));
}

#[test]
fn CT_13_a_repeated_return_raises_the_epoch_once() {
    let [a, b] = teams();
    let master = b.our_master(&[&a], &EAGER);
    let mut worker = b.register_worker(0);
    let loan = a.offer_from(&b);
    a.confirm(&b, &loan);
    worker.expect("command_redirect");
    // Nobody listens at the borrower's port.
    let [first, second] = [(); 2].map(|()| worker.message("register_worker", b.registration(&assignment_of(&loan))));
    for proof in [&first, &first, &second] {
        worker = b.connect(&b.workers[0]);
        assert_eq!(payload(&worker.exchange(proof), "registration_ack"), accepted(2));
    }
    assert_eq!(b.connect(&b.workers[0]).error_for("register_worker", b.registration(&home(0))), "stale_epoch");
    wait_no_loans(&master);
    b.load(1);
    worker.work(&home(2), 1);
    assert_eq!(a.offer_from(&b)["assignment_epoch"], 3);
}

#[test]
fn CT_13_our_worker_goes_home_when_its_borrower_dies() {
    let [a, b] = teams();
    let lender = b.our_master(&[&a], &EAGER);
    let _worker = b.native_worker(0, 500);
    lender.wait_worker(label(&b.workers[0]), "IDLE");
    let mut borrower = a.our_master(&[&b], &EAGER);
    a.load(60);
    wait_until("the guest has worked", || borrower.count("OK") > 0);
    borrower.node.process.kill();
    b.load(1);
    wait_done(&lender, 1);
    assert_eq!(a.offer_from(&b)["assignment_epoch"], 3);
}

/// In each direction, the borrower gets the same load three times: with its neighbour down, refusing, and lending. Its
/// own workers only start after the neighbour has been asked, so the outcome does not depend on machine speed. That
/// makes 40 tasks sufficient, instead of the course's 200.
#[test]
#[ignore = "needs python3: .ci/run ignored"]
fn CT_14_two_independent_teams_in_both_directions() {
    run_concurrently(["we borrow", "we lend"], |case| if case == "we borrow" { we_borrow() } else { we_lend() });
}

/// The duration of a borrowed worker's task, long enough that its loan lasts until the next report.
const GUEST_WORK_MS: u32 = 700;

fn we_borrow() {
    let [a, b] = teams();
    let collector = a.python(&a.collector, &[], 0);
    let lender = b.python(&b.master, &[&a], 0);
    let ours = a.our_master(&[&b], &["--hold", "0.2", "--cooldown", "1", "--interval", "0.3", "--timeout", "2"]);
    let finish = |jobs| {
        let _workers = [0, 1].map(|nth| a.native_worker(nth, 0));
        wait_done(&ours, jobs);
    };
    ours.node.wait_status(&b.address(), "ALIVE");
    drop(lender);
    wait_until("the neighbour is missed", || ours.node.status_of(&b.address()).unwrap() != "ALIVE");
    a.load(40);
    finish(40);

    let lender = b.python(&b.master, &[&a], 0);
    let kept = b.python(&b.workers[0], &[], 0);
    a.load(40);
    lender.wait(1, json!({"event": "rejected", "reason": "min_home_workers"}));
    finish(80);

    let guest = b.python(&b.workers[1], &[], GUEST_WORK_MS);
    a.load(40);
    let loan_id = &lender.wait(1, json!({"event": "loan", "state": "committed"}))["loan_id"];
    guest.wait(1, json!({"event": "worked", "master": label(&a.master), "loan_id": loan_id, "reason": "completed"}));
    let report = collector.wait(1, json!({"master": label(&a.master), "workers_received": 1, "workers_lent": 0}));
    assert_has(&report["loans"][0], json!({"loan_id": loan_id, "loan_state": "active", "home_master": b.master}));
    assert_has(&report["neighbors"][0], json!({"node": b.master, "status": "available"}));
    finish(120);
    lender.wait(1, json!({"type": "return_ack", "loan_id": loan_id}));
    guest.wait(1, json!({"event": "registered", "master": label(&b.master), "epoch": 2}));
    assert!(kept.events(&json!({"event": "worked"})).is_empty());
    assert_right_sums(&ours, 120);
    assert_eq!(stored(&ours, "borrowed"), ["closed"]);
    assert!(ours.node.process.stderr.text().contains(loan_id.as_str().unwrap()));
    collector.wait(1, json!({"tasks_completed": 120, "tasks_failed": 0, "workers_received": 0, "loans": []}));
    [collector, lender, kept, guest].iter().for_each(PythonNode::assert_no_complaints);
}

fn we_lend() {
    let [a, b] = teams();
    let collector = a.python(&a.collector, &[], 0);
    let borrower = a.python(&a.master, &[&b], 0);
    let done = json!({"event": "result", "reason": "completed", "result": {"sum": 500_500}});
    let finish = |tasks| {
        let calms = borrower.events(&json!({"event": "calm"})).len();
        let _workers = a.workers.each_ref().map(|worker| a.python(worker, &[], 0));
        borrower.wait(tasks, done.clone());
        borrower.wait(calms + 1, json!({"event": "calm"}));
    };
    let mut ours = b.our_master(&[&a], &[]);
    ours.node.process.kill();
    a.load(40);
    borrower.wait(1, json!({"event": "unavailable"}));
    finish(40);

    ours.crash();
    let join = |nth| (b.native_worker(nth, GUEST_WORK_MS), ours.wait_worker(label(&b.workers[nth]), "IDLE"));
    let _first = join(0);
    a.load(40);
    borrower.wait(1, json!({"type": "response_rejected", "reason": "min_home_workers"}));
    finish(80);
    assert_eq!(borrower.events(&with(&done, json!({"loan_id": null}))).len(), 80);

    let _second = join(1);
    a.load(40);
    let loan = &borrower.wait(1, json!({"type": "loan_committed"}))["loan"];
    assert!(b.workers.contains(&loan["worker"]), "{loan}");
    borrower.wait(1, with(&done, json!({"loan_id": loan["loan_id"], "worker": label(&loan["worker"])})));
    let report = collector.wait(1, json!({"master": label(&b.master), "workers_lent": 1}));
    assert_has(&report, json!({"workers_owned": 2, "workers_active_here": 1, "workers_received": 0}));
    assert_has(&report["loans"][0], json!({"loan_id": loan["loan_id"], "loan_state": "committed"}));
    finish(120);
    borrower.wait(1, json!({"event": "loan", "loan_id": loan["loan_id"], "state": "closed"}));
    assert_eq!(stored(&ours, "lent"), ["closed"]);
    let after =
        json!({"master": label(&b.master), "workers_owned": 2, "workers_idle": 2, "workers_lent": 0, "loans": []});
    collector.wait(collector.events(&after).len() + 1, after);
    [collector, borrower].iter().for_each(PythonNode::assert_no_complaints);
}

#[test]
#[ignore = "needs python3: .ci/run ignored"]
fn our_workers_serve_a_python_master_and_its_borrower_with_and_without_a_manifest() {
    run_concurrently(["manifest", "dialect", "address"], |known| {
        let [a, b] = teams();
        let borrower = a.python(&a.master, &[&b], 0);
        let owner = b.python(&b.master, &[&a], 0);
        let _workers = [0, 1].map(|nth| match known {
            "manifest" => b.our_worker(nth),
            "dialect" => TestProcess::spawn(&mut worker_command(&(b.address() + ",dialect=2026-2"), "w", &[])),
            _ => TestProcess::spawn(&mut worker_command(&b.address(), "w", &[])),
        });
        owner.wait(2, json!({"event": "registered", "epoch": 0}));
        // A worker without a manifest discovers its master's identity from an error answer.
        let refusals = owner.events(&json!({"event": "violation"}));
        let done = json!({"event": "result", "reason": "completed", "result": {"sum": 500_500}});
        a.load(11);
        borrower.wait(8, done.clone());
        owner.wait(1, json!({"type": "return_ack"}));
        b.load(10);
        owner.wait(10, done);
        owner.wait(1, json!({"event": "alive"}));
        assert_eq!(owner.events(&json!({"event": "violation"})), if known == "manifest" { vec![] } else { refusals });
        borrower.assert_no_complaints();
    });
}

#[test]
#[ignore = "needs python3: .ci/run ignored"]
fn our_master_lends_a_python_worker_to_a_python_master_and_to_a_native_one() {
    let [a, b] = teams();
    let borrower = a.python(&a.master, &[&b], 0);
    let owner = b.our_master(&[&a], &EAGER);
    let worker = b.python(&b.workers[0], &[], 0);
    a.load(11);
    worker.wait(8, json!({"master": label(&a.master), "reason": "completed"}));
    borrower.wait(1, json!({"event": "loan", "state": "closed"}));

    let native =
        TestMaster::start(&[&EAGER[..], &["--peer", &b.address(), "--capacity", "2", "--release", "1"]].concat());
    (0..3).for_each(|_| drop(native.submit("sum_range", json!({"start": 1, "end": 1000}))));
    wait_done(&native, 3);
    assert_right_sums(&native, 3);
    worker.wait(1, json!({"event": "registered", "master": label(&b.master), "epoch": 4}));
    [&native, &owner].into_iter().for_each(wait_no_loans);
    b.load(3);
    wait_done(&owner, 3);
    [borrower, worker].iter().for_each(PythonNode::assert_no_complaints);
}

//! Generation 2026/2 with crashes, with third-party programs that make mistakes, and alongside other generations.
//!
//! Team `a` borrows and team `b` lends. The steps of a loan have the course's numbers: 1 request, 2 offer, 3
//! confirmation, 4 commit, 5 redirect, 6 registration, 7 tasks, 8 release, 9 return, 10 notice of the return, 11 its
//! acknowledgement.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};

use mutirao::TokenRole;
use serde_json::{Value, json};
use uuid::Uuid;

use super::teams::*;
use crate::support::fake_peer::FakePeer;
use crate::support::keys::TestSecret;
use crate::support::student::{StudentConn, one_shot};

/// A step number that never occurs, for a run without a crash.
pub(crate) const NEVER: u8 = 0;

/// Runs a loan in which the native lender is killed and restarted after step `crash_after`.
pub(crate) fn our_lender(crash_after: u8) {
    let [a, b] = teams();
    let scripted = ScriptedMaster::open(&a);
    let mut master = b.our_master(&[&a], &EAGER);
    let mut worker = b.register_worker(0);
    let requester = || b.connect(&a.master);
    let mut after = |step, worker: &mut ScriptedLink| {
        if step == crash_after {
            master.crash();
            *worker = b.connect(&b.workers[0]);
            if step <= 5 {
                let ack = worker.ask("register_worker", b.registration(&home(0)), "registration_ack");
                // The confirmation of step 3 may or may not have reached the disk.
                assert!(
                    (step <= 3 && ack == accepted(0)) || (step >= 3 && ack["reason"] == "redirect_pending"),
                    "{ack}"
                );
            }
        }
    };
    let help = requester().message("request_help", a.help());
    requester().send(&help);
    after(1, &mut worker);
    let offer = requester().exchange(&help);
    let loan = payload(&offer, "response_accepted")["loan"].take();
    assert_eq!(loan, with(&b.loan_to(&a), pick(&loan, &["loan_id"])));
    after(2, &mut worker);
    let confirm = requester().message("confirm_loan", assignment_of(&loan));
    requester().send(&confirm);
    after(3, &mut worker);
    let commit = requester().exchange(&confirm);
    assert_eq!(payload(&commit, "loan_committed"), json!({"loan": loan, "loan_state": "committed"}));
    after(4, &mut worker);
    assert_eq!(worker.expect("command_redirect"), json!({"loan": loan}));
    after(5, &mut worker);
    worker = b.connect(&b.workers[0]);
    // Steps 6 to 8 do not involve the lender.
    (6..=8).for_each(|step| after(step, &mut worker));
    assert_eq!(a.state_at(&b, &loan), "committed");
    let proof = worker.message("register_worker", b.registration(&assignment_of(&loan)));
    worker.send(&proof);
    after(9, &mut worker);
    worker = b.connect(&b.workers[0]);
    let welcome = worker.exchange(&proof);
    assert_eq!(payload(&welcome, "registration_ack"), accepted(2));
    let _unanswered = (crash_after == 10).then(|| scripted.take("notify_worker_returned", returned(&loan)));
    after(10, &mut worker);
    scripted.acknowledge_return(&loan);
    after(11, &mut worker);

    assert_eq!(
        [requester().exchange(&help), requester().exchange(&confirm), worker.exchange(&proof)],
        [offer, commit, welcome]
    );
    assert_eq!(stored(&master, "lent"), ["closed"]);
    wait_no_loans(&master);
    b.load(1);
    worker.work(&home(2), 1);
    assert_has(&a.offer_from(&b), json!({"assignment_epoch": 3, "loan_label": "grupo_08_master_01_loan_000002"}));
}

/// Runs a loan in which the native borrower is killed and restarted after step `crash_after`.
pub(crate) fn our_borrower(crash_after: u8) {
    let [a, b] = teams();
    let scripted = ScriptedMaster::open(&b);
    let mut master = a.our_master(&[&b], &EAGER);
    let loan = b.loan_to(&a);
    let mut after = |step| (step == crash_after).then(|| master.crash()).is_some();
    a.load(11);
    let _unanswered = (crash_after == 1).then(|| scripted.take("request_help", a.help()));
    after(1);
    a.load(1);
    scripted.offer(&loan);
    let mut call = scripted.take("confirm_loan", assignment_of(&loan));
    if after(2) {
        call = scripted.take("confirm_loan", assignment_of(&loan));
    }
    scripted.set_state(&loan, "committed");
    after(3);
    call.answer("loan_committed", json!({"loan": loan, "loan_state": "committed"}));
    after(4);
    let mut guest = a.connect(&b.workers[0]);
    let hello = guest.message("register_temporary_worker", json!({"loan": loan}));
    if after(5) {
        guest = a.connect(&b.workers[0]);
    }
    let welcome = guest.exchange(&hello);
    assert_eq!(payload(&welcome, "registration_ack"), accepted(1));
    for (step, tasks) in [(6, 1), (7, 8)] {
        if after(step) {
            guest = a.connect(&b.workers[0]);
        }
        assert_eq!(guest.exchange(&hello), welcome);
        guest.work(&assignment_of(&loan), tasks);
    }
    // Register a local worker, because a master without one would keep the borrowed worker for the remaining tasks.
    let _own = a.register_worker(1);
    assert_eq!(guest.expect("command_release"), release(&loan));
    guest.ask("task_request", assignment_of(&loan), "no_task");
    after(8);
    drop(guest);
    scripted.set_state(&loan, "closed");
    after(9);
    let notice = a.connect(&b.master).message("notify_worker_returned", returned(&loan));
    a.connect(&b.master).send(&notice);
    after(10);
    let ack = a.connect(&b.master).exchange(&notice);
    assert_eq!(payload(&ack, "return_ack"), json!({"loan_id": loan["loan_id"], "loan_state": "closed"}));
    after(11);

    assert_eq!(a.connect(&b.master).exchange(&notice), ack);
    assert_eq!(stored(&master, "borrowed"), ["closed"]);
    wait_no_loans(&master);
    a.register_worker(0).work(&home(0), 3);
    assert_eq!(master.count("OK"), 12);
}

/// Plays steps 6 to 8 as the borrower, and stops after the step for which `is_gone` returns true.
fn play_borrower(guest: &mut ScriptedLink, loan: &Value, mut is_gone: impl FnMut(u8) -> bool) {
    assert_has(&guest.last, json!({"source": loan["worker"], "payload": {"loan": loan}}));
    if is_gone(5) {
        return;
    }
    guest.answer("registration_ack", accepted(1));
    if is_gone(6) {
        return;
    }
    let ack = guest.assign(&assignment_of(loan));
    if is_gone(7) {
        return;
    }
    guest.send_message("command_release", release(loan));
    guest.send(&ack);
    is_gone(8);
}

/// A loan between two third-party masters in which our worker is killed and restarted after this step.
pub(crate) fn our_worker(crash_after: u8) {
    let [a, b] = teams();
    let borrower = ScriptedMaster::open(&a);
    let owner = ScriptedMaster::open(&b);
    let loan = b.loan_to(&a);
    let mut worker = b.our_worker(0);
    let mut after = |step| {
        if step == crash_after {
            worker.kill();
            worker = b.our_worker(0);
        }
        step == crash_after
    };
    let mut link = owner.take("register_worker", b.registration(&home(0)));
    link.answer("registration_ack", accepted(0));
    link.expect("task_request");
    link.answer("no_task", json!({"retry_after_ms": 10_000}));
    if after(4) {
        let pending = json!({"accepted": false, "assignment_epoch": 1, "reason": "redirect_pending"});
        link = owner.take("register_worker", b.registration(&home(0)));
        link.answer("registration_ack", pending);
    }
    (0..2).for_each(|_| link.send_message("command_redirect", json!({"loan": loan})));
    let mut guest = borrower.take("register_temporary_worker", json!({"loan": loan}));
    play_borrower(&mut guest, &loan, &mut after);
    let come_home = || {
        let link = wait_for("the worker", || owner.poll("register_worker"));
        assert_eq!(link.last["payload"], b.registration(&assignment_of(&loan)));
        link
    };
    link = come_home();
    if after(9) {
        link = come_home();
    }
    link.answer("registration_ack", accepted(2));
    link.assign(&home(2));
    if after(10) {
        let hello = wait_for("the worker", || owner.poll("register_worker")).last["payload"].take();
        assert_eq!(hello, b.registration(&home(2)), "it has stored the epoch with which it asked for a task");
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_loan_completes_when_our_lender_is_killed_after_any_step() {
    run_concurrently(1..=11, our_lender);
}

#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn a_loan_completes_when_our_borrower_is_killed_after_any_step() {
    run_concurrently(1..=11, our_borrower);
}

#[test]
fn a_loan_completes_when_our_worker_is_killed_after_any_step() {
    // For the worker, steps 1 to 4 are the same, and so are 10 and 11.
    run_concurrently(4..=10, our_worker);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn the_loan_of_a_native_worker_completes_when_it_or_its_owner_is_killed() {
    let cases = ["owner", "worker"].into_iter().flat_map(|victim| [2, 4, 5, 7, 8].map(|step| (victim, step)));
    run_concurrently(cases, |(victim, crash_after)| {
        let [a, b] = teams();
        let scripted = ScriptedMaster::open(&a);
        let mut master = b.our_master(&[&a], &EAGER);
        let mut worker = b.native_worker(0, 0);
        master.wait_worker(label(&b.workers[0]), "IDLE");
        let mut after = |step| {
            match victim {
                _ if step != crash_after => return false,
                "owner" => master.crash(),
                _ => {
                    worker.kill();
                    worker = b.native_worker(0, 0);
                }
            }
            victim == "worker"
        };
        let loan = a.offer_from(&b);
        after(2);
        a.confirm(&b, &loan);
        after(4);
        // A worker that has missed its redirect is still at home, which ends the loan too.
        let mut guest = None;
        wait_until("the worker to arrive or to be at home", || {
            guest = scripted.poll("register_temporary_worker");
            guest.is_some() || (crash_after <= 4 && a.state_at(&b, &loan) == "closed")
        });
        guest.iter_mut().for_each(|guest| play_borrower(guest, &loan, &mut after));
        scripted.acknowledge_return(&loan);
        b.load(1);
        wait_done(&master, 1);
        assert_has(&a.offer_from(&b), json!({"assignment_epoch": 3, "worker": b.workers[0]}));
    });
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_killed_borrower_recovers_the_task_of_a_guest_that_went_home_meanwhile() {
    let [a, b] = teams();
    let scripted = ScriptedMaster::open(&b);
    let mut master = a.our_master(&[&b], &EAGER);
    let loan = b.loan_to(&a);
    a.load(11);
    scripted.grant(&loan);
    let mut guest = a.register_borrowed(&loan);
    guest.take_task(&assignment_of(&loan));
    // The acknowledgement of this task shows that the start of the attempt is on disk too.
    a.load(1);
    master.node.process.kill();
    scripted.set_state(&loan, "closed");
    master.crash();
    a.register_worker(0).work(&home(0), 12);
    wait_until("it has learnt of the return", || stored(&master, "borrowed") == ["closed"]);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_known_id_with_other_content_changes_nothing_even_after_a_restart() {
    let [a, b] = teams();
    let mut master = b.our_master(&[&a], &EAGER);
    let _workers = [b.register_worker(0), b.register_worker(1)];
    let mut link = b.connect(&a.master);
    let task = |end| json!({"task_id": "t", "task_kind": "sum_range", "parameters": {"start": 1, "end": end}});
    let help = link.message("request_help", a.help());
    let offer = link.exchange(&help);
    let queued = link.ask("task_submit", task(5), "task_submit_ack");
    for _ in 0..2 {
        let changed = with(&help, json!({"payload": with(&a.help(), json!({"tasks_pending": 12}))}));
        assert_eq!(payload(&link.exchange(&changed), "protocol_error")["error_code"], "request_conflict");
        assert_eq!(link.exchange(&with(&help, json!({"message_id": Uuid::new_v4(), "timestamp_ms": 1}))), offer);
        assert_eq!(link.ask("task_submit", task(6), "task_submit_ack")["reason"], "task_id conflict");
        assert_eq!(link.ask("task_submit", task(5), "task_submit_ack"), queued);
        assert_eq!((stored(&master, "lent").len(), master.count("QUEUED")), (1, 1));
        master.crash();
        link = b.connect(&a.master);
    }
}

#[test]
fn a_native_job_with_one_attempt_survives_third_party_workers_that_die_fail_or_miscount() {
    let [a] = teams();
    let mut master = a.our_master(&[], &[]);
    let job = json!({"TASK": "SUBMIT", "SERVICE": "sum_range", "PARAMS": {"start": 1, "end": 1000}, "ATTEMPTS": 1});
    let job = master.ask(&job)["JOB_ID"].take();
    (0..4).for_each(|_| drop(a.register_worker(0).take_task(&home(0))));
    for mistake in [
        json!({"status": "nok", "result": null, "error_code": "invalid_range"}),
        json!({"result": {"sum": 499_500}}),
        json!({"result": {"total": 500_500}}),
        json!({"result": null}),
    ] {
        let mut stranger = a.register_worker(0);
        let result = with(&task_result(&stranger.take_task(&home(0))), mistake);
        assert_eq!(stranger.ask("task_result", result, "task_ack")["reason"], "attempt_failed");
    }
    master.crash();
    let _ours = a.native_worker(1, 0);
    assert_has(&master.result(job.as_str().unwrap()), json!({"STATUS": "OK", "RESULT": {"sum": 500_500}}));
}

#[test]
fn mistakes_in_the_envelope_are_tolerated_or_explained() {
    let [a] = teams();
    let _master = a.our_master(&[], &[]);
    let mut worker = a.connect(&with(&a.workers[0], json!({"node_label": "worker-1"})));
    let hello = worker.message("register_worker", a.registration(&home(0)));
    for (change, code, hint) in [
        (json!({"version": "p2p-v2"}), "unsupported_version", "sd_2026_2_v1"),
        (json!({"request_id": format!("req-{}", Uuid::new_v4())}), "invalid_message", "request_id"),
        (json!({"payload": with(&home(0), json!({"HOME_MASTER": a.master}))}), "invalid_message", "home_master"),
    ] {
        worker.send(&with(&hello, change));
        let error = worker.expect("protocol_error");
        assert!(error["error_code"] == code && error["error_message"].to_string().contains(hint), "{error}");
    }
    assert_eq!(payload(&worker.exchange(&hello), "registration_ack"), accepted(0));
    worker.ask("heartbeat", json!({"sequence": 1, "assignment_epoch": null}), "heartbeat_ack");
}

#[test]
fn our_borrower_cancels_an_offer_whose_target_is_the_lender() {
    let [a, b] = teams();
    let scripted = ScriptedMaster::open(&b);
    let _master = a.our_master(&[&b], &EAGER);
    a.load(11);
    let to_itself = b.loan_to(&b);
    scripted.offer(&to_itself);
    scripted.take("cancel_loan", pick(&to_itself, &["loan_id"]));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn our_borrower_copes_with_the_mistakes_of_a_lender() {
    let [a, b] = teams();
    let scripted = ScriptedMaster::open(&b);
    let master = a.our_master(&[&b], &EAGER);
    a.load(11);
    // This offer has three mistakes: the epoch is not incremented, the address is spelt differently, and there is an
    // extra key.
    let owner = with(&b.master, json!({"host": "localhost"}));
    let loan = with(&b.loan_to(&a), json!({"assignment_epoch": 0, "home_master": owner, "created_ms": 1}));
    scripted.grant(&loan);
    let mut guest = a.connect(&b.workers[0]);
    assert_eq!(guest.ask("register_temporary_worker", json!({"loan": loan}), "registration_ack"), accepted(0));
    guest.work(&assignment_of(&loan), 11);
    assert_eq!(guest.expect("command_release"), release(&loan));

    // The return is reported by the worker instead of the lender.
    assert_eq!(guest.error_for("notify_worker_returned", returned(&loan)), "identity_conflict");
    drop(guest);
    scripted.set_state(&loan, "closed");
    wait_until("it has asked the owner", || stored(&master, "borrowed") == ["closed"]);
    wait_no_loans(&master);
}

#[test]
fn our_worker_comes_home_from_a_borrower_that_refuses_its_group() {
    let [a, b] = teams();
    let scripted = ScriptedMaster::open(&a);
    let master = b.our_master(&[&a], &EAGER);
    let _worker = b.native_worker(0, 0);
    master.wait_worker(label(&b.workers[0]), "IDLE");
    let mut requester = b.connect(&a.master);
    let sloppy = json!({"workers_needed": 2, "note": "extra"});
    let loan = requester.ask("request_help", with(&a.help(), sloppy.clone()), "response_accepted")["loan"].take();
    requester.ask("confirm_loan", with(&assignment_of(&loan), sloppy), "loan_committed");
    b.load(1);
    wait_until("it works at home", || {
        if let Some(mut guest) = scripted.poll("register_temporary_worker") {
            guest
                .answer("registration_ack", json!({"accepted": false, "assignment_epoch": 1, "reason": "group_label"}));
        }
        master.count("OK") == 1
    });
    scripted.acknowledge_return(&loan);
}

/// A loan message of generation 2026/1.
fn envelope_2026_1(kind: &str, payload: Value) -> Value {
    json!({"type": kind, "request_id": Uuid::new_v4(), "payload": payload})
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn one_worker_is_lent_to_2026_1_and_then_to_2026_2_on_the_same_port() {
    let [a, b] = teams();
    let master = b.our_master(&[], &EAGER);
    let _worker = b.native_worker(0, 0);
    master.wait_worker(label(&b.workers[0]), "IDLE");
    let way_home = json!({"original_master_address": b.address()});
    let has_worked = AtomicBool::new(false);
    let old = FakePeer::start(a.port, "A", true, move |conn| {
        while let Some(line) = conn.receive() {
            if line["STATUS"].is_string() {
                has_worked.store(true, Ordering::Relaxed);
                conn.send_json(&json!({"STATUS": "ACK"}));
            } else if line["WORKER"] == "ALIVE" && has_worked.load(Ordering::Relaxed) {
                conn.send_json(&envelope_2026_1("command_release", way_home.clone()));
            } else if line["WORKER"] == "ALIVE" {
                conn.send_json(&json!({"TASK": "QUERY", "USER": "ana"}));
            }
        }
    });
    let help =
        json!({"master_id": "A", "master_address": a.address(), "current_load": 9, "capacity": 5, "workers_needed": 1});
    assert_eq!(one_shot(b.port, &envelope_2026_1("request_help", help))["type"], "response_accepted");
    old.wait_count("a result", 1, |line| line["STATUS"] == "OK");
    wait_no_loans(&master);
    drop(old);

    let scripted = ScriptedMaster::open(&a);
    let loan = a.offer_from(&b);
    a.confirm(&b, &loan);
    let mut guest = scripted.take("register_temporary_worker", json!({"loan": loan}));
    play_borrower(&mut guest, &loan, |_| false);
    scripted.acknowledge_return(&loan);
    b.load(1);
    wait_done(&master, 1);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn our_master_borrows_from_both_generations_at_once() {
    let [a, b, c] = teams();
    let has_lent = AtomicBool::new(false);
    let old = FakePeer::start(c.port, "C", true, move |conn| {
        while let Some(line) = conn.receive() {
            if line["type"] == "request_help" {
                let answer = match has_lent.swap(true, Ordering::Relaxed) {
                    false => envelope_2026_1(
                        "response_accepted",
                        json!({"workers_offered": 1, "worker_details": [{"id": "C1"}]}),
                    ),
                    true => envelope_2026_1("response_rejected", json!({"reason": "no_workers_available"})),
                };
                conn.send_json(&with(&answer, pick(&line, &["request_id"])));
            }
        }
    });
    let scripted = ScriptedMaster::open(&b);
    let loan = b.loan_to(&a);
    // The master has to detect which generation each peer speaks.
    let master = a.our_master(&[], &[&EAGER[..], &["--peer", &b.address(), "--peer", &c.address()]].concat());
    [&b, &c].iter().for_each(|team| master.node.wait_status(&team.address(), "ALIVE"));
    let query = master.submit("query", json!({"USER": "ana"}));
    a.load(25);
    scripted.grant(&loan);
    let mut guest = a.register_borrowed(&loan);
    wait_until("the older master is asked", || {
        if let Some(mut call) = scripted.poll("request_help") {
            call.answer("response_rejected", json!({"reason": "min_home_workers"}));
        }
        old.count(|line| line["type"] == "request_help") > 0
    });
    let mut student = StudentConn::connect(a.port);
    student.ask(&envelope_2026_1(
        "register_temporary_worker",
        json!({"worker_id": "C1", "original_master_address": c.address()}),
    ));
    let alive = json!({"WORKER": "ALIVE", "WORKER_UUID": "C1", "SERVER_UUID": "C"});
    assert_eq!(student.ask(&alive)["TASK"], "QUERY");
    assert_eq!(master.ask(&json!({"TASK": "LOANS"}))["BORROWED"], 2);
    guest.work(&assignment_of(&loan), 25);
    assert_eq!(student.ask(&json!({"STATUS": "OK", "TASK": "QUERY", "WORKER_UUID": "C1"}))["STATUS"], "ACK");
    assert_eq!(master.result(&query)["STATUS"], "OK");
    assert_eq!(guest.expect("command_release"), release(&loan));
    wait_until("the older guest is released", || student.ask(&alive)["type"] == "command_release");
    drop((student, guest));
    a.connect(&b.master).ask("notify_worker_returned", returned(&loan), "return_ack");
    old.wait_count("the notice of the return", 1, |line| line["type"] == "notify_worker_returned");
    wait_no_loans(&master);
}

#[test]
fn a_master_with_a_secret_refuses_these_messages_without_a_token() {
    let [a, b] = teams();
    let keys = TestSecret::new();
    let master = b.our_master(&[], &["--secret-file", &keys.path]);
    let task = json!({"task_id": "t", "task_kind": "sum_range", "parameters": {"start": 1, "end": 2}});
    let loan = a.loan_to(&b);
    for (source, kind, payload) in [
        (&b.workers[0], "register_worker", b.registration(&home(0))),
        (&b.workers[0], "task_submit", task),
        (&b.workers[0], "task_request", home(0)),
        (&a.workers[0], "register_temporary_worker", json!({"loan": loan})),
        (&a.master, "request_help", a.help()),
        (&a.master, "confirm_loan", assignment_of(&loan)),
        (&a.master, "get_loan_status", pick(&loan, &["loan_id"])),
        (&a.master, "cancel_loan", pick(&loan, &["loan_id"])),
        (&a.master, "notify_worker_returned", returned(&loan)),
    ] {
        let refusal = b.connect(source).ask(kind, payload, "protocol_error").to_string();
        assert!(refusal.contains("UNAUTHORIZED"), "{kind}: {refusal}");
    }
    let mut admin = master.node.client();
    admin.ask(&json!({"TASK": "HELLO", "TOKEN": keys.token(TokenRole::Admin, &[])}).to_string());
    assert_has(&admin.ask(r#"{"TASK":"LOAD"}"#), json!({"PENDING": 0, "WORKERS": 0}));
    assert!(!master.state("course.json").exists());

    let _open = a.our_master(&[], &["--secret-file", &keys.path, "--allow-open", "127.0.0.1"]);
    a.load(1);
    a.register_worker(0).work(&home(0), 1);
}

/// The fixture comes from a master that has borrowed one worker, and has lent its own for the second time.
#[test]
fn a_course_file_of_format_1_opens() {
    let [a, b] = teams();
    let text = include_str!("../../../fixtures/course-format-1.json");
    let text = text.replace("61107", &a.port.to_string()).replace("61108", &b.port.to_string());
    let course_state = serde_json::from_str::<Value>(&text).unwrap()["book"].take();
    let mut master = b.our_master(&[&a], &EAGER);
    master.node.process.kill();
    let scripted = ScriptedMaster::open(&a);
    let borrowed = &course_state["borrowed"][0]["loan"];
    scripted.set_state(borrowed, "committed");
    fs::write(master.state("course.json"), text).unwrap();
    master.crash();

    let [closed, open] = [0, 1].map(|nth| &course_state["lent"][nth]["loan"]);
    assert_eq!([closed, open].map(|loan| a.state_at(&b, loan)), ["closed", "committed"]);
    let commit =
        course_state["answers"].as_array().unwrap().iter().rfind(|it| it[0] == "confirm_loan").unwrap()[2].as_str();
    let mut requester = b.connect(&a.master);
    requester.last = serde_json::from_str(commit.unwrap()).unwrap();
    assert_eq!(requester.exchange(&requester.follow_up("confirm_loan", assignment_of(open))), commit.unwrap());
    let mut worker = b.connect(&b.workers[0]);
    assert_eq!(worker.ask("register_worker", b.registration(&assignment_of(open)), "registration_ack"), accepted(4));
    assert_has(&a.offer_from(&b), json!({"assignment_epoch": 5, "loan_label": "grupo_08_master_01_loan_000003"}));
    assert_eq!(stored(&master, "borrowed"), ["active"]);
    b.register_borrowed(borrowed);
}

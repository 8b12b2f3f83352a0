//! Generation 2026/2 with crashes, with strangers that make mistakes, and beside other generations.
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
use crate::support::keys::Keys;
use crate::support::student::{Student, one_shot};

/// A step that no loan has, for a run without a crash.
pub(crate) const NEVER: u8 = 0;

/// A loan in which our lender is killed and restarted after this step.
pub(crate) fn our_lender(crash_after: u8) {
    let [a, b] = teams();
    let desk = Desk::open(&a);
    let mut master = b.our_master(&[&a], &EAGER);
    let mut worker = b.enrol(0);
    let asker = || b.dial(&a.master);
    let mut after = |step, worker: &mut Link| {
        if step == crash_after {
            master.crash();
            *worker = b.dial(&b.workers[0]);
            if step <= 5 {
                let ack = worker.ask("register_worker", b.hello(&home(0)), "registration_ack");
                // The confirmation of step 3 may or may not have reached the disk.
                assert!(
                    (step <= 3 && ack == accepted(0)) || (step >= 3 && ack["reason"] == "redirect_pending"),
                    "{ack}"
                );
            }
        }
    };
    let help = asker().message("request_help", a.help());
    asker().send(&help);
    after(1, &mut worker);
    let offer = asker().exchange(&help);
    let loan = payload(&offer, "response_accepted")["loan"].take();
    assert_eq!(loan, with(&b.loan_to(&a), pick(&loan, &["loan_id"])));
    after(2, &mut worker);
    let confirm = asker().message("confirm_loan", place(&loan));
    asker().send(&confirm);
    after(3, &mut worker);
    let commit = asker().exchange(&confirm);
    assert_eq!(payload(&commit, "loan_committed"), json!({"loan": loan, "loan_state": "committed"}));
    after(4, &mut worker);
    assert_eq!(worker.expect("command_redirect"), json!({"loan": loan}));
    after(5, &mut worker);
    worker = b.dial(&b.workers[0]);
    // The lender sees nothing of these steps.
    (6..=8).for_each(|step| after(step, &mut worker));
    assert_eq!(a.state_at(&b, &loan), "committed");
    let proof = worker.message("register_worker", b.hello(&place(&loan)));
    worker.send(&proof);
    after(9, &mut worker);
    worker = b.dial(&b.workers[0]);
    let welcome = worker.exchange(&proof);
    assert_eq!(payload(&welcome, "registration_ack"), accepted(2));
    let _unanswered = (crash_after == 10).then(|| desk.take("notify_worker_returned", returned(&loan)));
    after(10, &mut worker);
    desk.acknowledge_return(&loan);
    after(11, &mut worker);

    assert_eq!(
        [asker().exchange(&help), asker().exchange(&confirm), worker.exchange(&proof)],
        [offer, commit, welcome]
    );
    assert_eq!(stored(&master, "lent"), ["closed"]);
    wait_no_loans(&master);
    b.load(1);
    worker.work(&home(2), 1);
    assert_has(&a.offer_from(&b), json!({"assignment_epoch": 3, "loan_label": "grupo_08_master_01_loan_000002"}));
}

/// A loan in which our borrower is killed and restarted after this step.
pub(crate) fn our_borrower(crash_after: u8) {
    let [a, b] = teams();
    let desk = Desk::open(&b);
    let mut master = a.our_master(&[&b], &EAGER);
    let loan = b.loan_to(&a);
    let mut after = |step| (step == crash_after).then(|| master.crash()).is_some();
    a.load(11);
    let _unanswered = (crash_after == 1).then(|| desk.take("request_help", a.help()));
    after(1);
    a.load(1);
    desk.offer(&loan);
    let mut call = desk.take("confirm_loan", place(&loan));
    if after(2) {
        call = desk.take("confirm_loan", place(&loan));
    }
    desk.set_state(&loan, "committed");
    after(3);
    call.answer("loan_committed", json!({"loan": loan, "loan_state": "committed"}));
    after(4);
    let mut guest = a.dial(&b.workers[0]);
    let hello = guest.message("register_temporary_worker", json!({"loan": loan}));
    if after(5) {
        guest = a.dial(&b.workers[0]);
    }
    let welcome = guest.exchange(&hello);
    assert_eq!(payload(&welcome, "registration_ack"), accepted(1));
    for (step, tasks) in [(6, 1), (7, 8)] {
        if after(step) {
            guest = a.dial(&b.workers[0]);
        }
        assert_eq!(guest.exchange(&hello), welcome);
        guest.work(&place(&loan), tasks);
    }
    // A master without a worker of its own keeps a guest for the remaining tasks.
    let _own = a.enrol(1);
    assert_eq!(guest.expect("command_release"), release(&loan));
    guest.ask("task_request", place(&loan), "no_task");
    after(8);
    drop(guest);
    desk.set_state(&loan, "closed");
    after(9);
    let notice = a.dial(&b.master).message("notify_worker_returned", returned(&loan));
    a.dial(&b.master).send(&notice);
    after(10);
    let ack = a.dial(&b.master).exchange(&notice);
    assert_eq!(payload(&ack, "return_ack"), json!({"loan_id": loan["loan_id"], "loan_state": "closed"}));
    after(11);

    assert_eq!(a.dial(&b.master).exchange(&notice), ack);
    assert_eq!(stored(&master, "borrowed"), ["closed"]);
    wait_no_loans(&master);
    a.enrol(0).work(&home(0), 3);
    assert_eq!(master.count("OK"), 12);
}

/// Steps 6 to 8 as the borrower, up to the one after which the guest `is_gone`.
fn host(guest: &mut Link, loan: &Value, mut is_gone: impl FnMut(u8) -> bool) {
    assert_has(&guest.last, json!({"source": loan["worker"], "payload": {"loan": loan}}));
    if is_gone(5) {
        return;
    }
    guest.answer("registration_ack", accepted(1));
    if is_gone(6) {
        return;
    }
    let ack = guest.assign(&place(loan));
    if is_gone(7) {
        return;
    }
    guest.tell("command_release", release(loan));
    guest.send(&ack);
    is_gone(8);
}

/// A loan between two strangers in which our worker is killed and restarted after this step.
pub(crate) fn our_worker(crash_after: u8) {
    let [a, b] = teams();
    let borrower = Desk::open(&a);
    let owner = Desk::open(&b);
    let loan = b.loan_to(&a);
    let mut worker = b.our_worker(0);
    let mut after = |step| {
        if step == crash_after {
            worker.kill();
            worker = b.our_worker(0);
        }
        step == crash_after
    };
    let mut link = owner.take("register_worker", b.hello(&home(0)));
    link.answer("registration_ack", accepted(0));
    link.expect("task_request");
    link.answer("no_task", json!({"retry_after_ms": 10_000}));
    if after(4) {
        let pending = json!({"accepted": false, "assignment_epoch": 1, "reason": "redirect_pending"});
        link = owner.take("register_worker", b.hello(&home(0)));
        link.answer("registration_ack", pending);
    }
    (0..2).for_each(|_| link.tell("command_redirect", json!({"loan": loan})));
    let mut guest = borrower.take("register_temporary_worker", json!({"loan": loan}));
    host(&mut guest, &loan, &mut after);
    let come_home = || {
        let link = wait_for("the worker", || owner.poll("register_worker"));
        assert_eq!(link.last["payload"], b.hello(&place(&loan)));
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
        assert_eq!(hello, b.hello(&home(2)), "it has stored the epoch with which it asked for a task");
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_loan_completes_when_our_lender_is_killed_after_any_step() {
    together(1..=11, our_lender);
}

#[test]
#[ignore = "slow: takes 10 s or more"]
fn a_loan_completes_when_our_borrower_is_killed_after_any_step() {
    together(1..=11, our_borrower);
}

#[test]
fn a_loan_completes_when_our_worker_is_killed_after_any_step() {
    // For the worker, steps 1 to 4 are the same, and so are 10 and 11.
    together(4..=10, our_worker);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn the_loan_of_a_native_worker_completes_when_it_or_its_owner_is_killed() {
    let cases = ["owner", "worker"].into_iter().flat_map(|victim| [2, 4, 5, 7, 8].map(|step| (victim, step)));
    together(cases, |(victim, crash_after)| {
        let [a, b] = teams();
        let desk = Desk::open(&a);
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
        // A worker that has missed its order is at home, which ends the loan too.
        let mut guest = None;
        wait_until("the worker to arrive or to be at home", || {
            guest = desk.poll("register_temporary_worker");
            guest.is_some() || (crash_after <= 4 && a.state_at(&b, &loan) == "closed")
        });
        guest.iter_mut().for_each(|guest| host(guest, &loan, &mut after));
        desk.acknowledge_return(&loan);
        b.load(1);
        wait_done(&master, 1);
        assert_has(&a.offer_from(&b), json!({"assignment_epoch": 3, "worker": b.workers[0]}));
    });
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_killed_borrower_recovers_the_task_of_a_guest_that_went_home_meanwhile() {
    let [a, b] = teams();
    let desk = Desk::open(&b);
    let mut master = a.our_master(&[&b], &EAGER);
    let loan = b.loan_to(&a);
    a.load(11);
    desk.grant(&loan);
    let mut guest = a.visit(&loan);
    guest.take_task(&place(&loan));
    // Its acknowledgement shows that the start of the attempt is on disk too.
    a.load(1);
    master.node.process.kill();
    desk.set_state(&loan, "closed");
    master.crash();
    a.enrol(0).work(&home(0), 12);
    wait_until("it has learnt of the return", || stored(&master, "borrowed") == ["closed"]);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_known_id_with_other_content_changes_nothing_even_after_a_restart() {
    let [a, b] = teams();
    let mut master = b.our_master(&[&a], &EAGER);
    let _workers = [b.enrol(0), b.enrol(1)];
    let mut link = b.dial(&a.master);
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
        link = b.dial(&a.master);
    }
}

#[test]
fn a_native_job_with_one_attempt_survives_strangers_that_die_fail_or_miscount() {
    let [a] = teams();
    let mut master = a.our_master(&[], &[]);
    let job = json!({"TASK": "SUBMIT", "SERVICE": "sum_range", "PARAMS": {"start": 1, "end": 1000}, "ATTEMPTS": 1});
    let job = master.ask(&job)["JOB_ID"].take();
    (0..4).for_each(|_| drop(a.enrol(0).take_task(&home(0))));
    for mistake in [
        json!({"status": "nok", "result": null, "error_code": "invalid_range"}),
        json!({"result": {"sum": 499_500}}),
        json!({"result": {"total": 500_500}}),
        json!({"result": null}),
    ] {
        let mut stranger = a.enrol(0);
        let result = with(&solved(&stranger.take_task(&home(0))), mistake);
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
    let mut worker = a.dial(&with(&a.workers[0], json!({"node_label": "worker-1"})));
    let hello = worker.message("register_worker", a.hello(&home(0)));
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
    let desk = Desk::open(&b);
    let _master = a.our_master(&[&b], &EAGER);
    a.load(11);
    let to_itself = b.loan_to(&b);
    desk.offer(&to_itself);
    desk.take("cancel_loan", pick(&to_itself, &["loan_id"]));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn our_borrower_copes_with_the_mistakes_of_a_lender() {
    let [a, b] = teams();
    let desk = Desk::open(&b);
    let master = a.our_master(&[&b], &EAGER);
    a.load(11);
    // The epoch is not raised, the address is spelt differently, and there is an extra key.
    let owner = with(&b.master, json!({"host": "localhost"}));
    let loan = with(&b.loan_to(&a), json!({"assignment_epoch": 0, "home_master": owner, "created_ms": 1}));
    desk.grant(&loan);
    let mut guest = a.dial(&b.workers[0]);
    assert_eq!(guest.ask("register_temporary_worker", json!({"loan": loan}), "registration_ack"), accepted(0));
    guest.work(&place(&loan), 11);
    assert_eq!(guest.expect("command_release"), release(&loan));

    // The worker reports its return, and the owner does not.
    assert_eq!(guest.error_for("notify_worker_returned", returned(&loan)), "identity_conflict");
    drop(guest);
    desk.set_state(&loan, "closed");
    wait_until("it has asked the owner", || stored(&master, "borrowed") == ["closed"]);
    wait_no_loans(&master);
}

#[test]
fn our_worker_comes_home_from_a_borrower_that_refuses_its_group() {
    let [a, b] = teams();
    let desk = Desk::open(&a);
    let master = b.our_master(&[&a], &EAGER);
    let _worker = b.native_worker(0, 0);
    master.wait_worker(label(&b.workers[0]), "IDLE");
    let mut asker = b.dial(&a.master);
    let sloppy = json!({"workers_needed": 2, "note": "extra"});
    let loan = asker.ask("request_help", with(&a.help(), sloppy.clone()), "response_accepted")["loan"].take();
    asker.ask("confirm_loan", with(&place(&loan), sloppy), "loan_committed");
    b.load(1);
    wait_until("it works at home", || {
        if let Some(mut guest) = desk.poll("register_temporary_worker") {
            guest
                .answer("registration_ack", json!({"accepted": false, "assignment_epoch": 1, "reason": "group_label"}));
        }
        master.count("OK") == 1
    });
    desk.acknowledge_return(&loan);
}

/// A loan message of generation 2026/1.
fn older(kind: &str, payload: Value) -> Value {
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
    let old = FakePeer::start(a.port, "A", true, move |talk| {
        while let Some(line) = talk.hear() {
            if line["STATUS"].is_string() {
                has_worked.store(true, Ordering::Relaxed);
                talk.say(&json!({"STATUS": "ACK"}));
            } else if line["WORKER"] == "ALIVE" && has_worked.load(Ordering::Relaxed) {
                talk.say(&older("command_release", way_home.clone()));
            } else if line["WORKER"] == "ALIVE" {
                talk.say(&json!({"TASK": "QUERY", "USER": "ana"}));
            }
        }
    });
    let help =
        json!({"master_id": "A", "master_address": a.address(), "current_load": 9, "capacity": 5, "workers_needed": 1});
    assert_eq!(one_shot(b.port, &older("request_help", help))["type"], "response_accepted");
    old.wait_count("a result", 1, |line| line["STATUS"] == "OK");
    wait_no_loans(&master);
    drop(old);

    let desk = Desk::open(&a);
    let loan = a.offer_from(&b);
    a.confirm(&b, &loan);
    let mut guest = desk.take("register_temporary_worker", json!({"loan": loan}));
    host(&mut guest, &loan, |_| false);
    desk.acknowledge_return(&loan);
    b.load(1);
    wait_done(&master, 1);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn our_master_borrows_from_both_generations_at_once() {
    let [a, b, c] = teams();
    let has_lent = AtomicBool::new(false);
    let old = FakePeer::start(c.port, "C", true, move |talk| {
        while let Some(line) = talk.hear() {
            if line["type"] == "request_help" {
                let answer = match has_lent.swap(true, Ordering::Relaxed) {
                    false => {
                        older("response_accepted", json!({"workers_offered": 1, "worker_details": [{"id": "C1"}]}))
                    }
                    true => older("response_rejected", json!({"reason": "no_workers_available"})),
                };
                talk.say(&with(&answer, pick(&line, &["request_id"])));
            }
        }
    });
    let desk = Desk::open(&b);
    let loan = b.loan_to(&a);
    // It has to find out which generation each of them speaks.
    let master = a.our_master(&[], &[&EAGER[..], &["--peer", &b.address(), "--peer", &c.address()]].concat());
    [&b, &c].iter().for_each(|team| master.node.wait_status(&team.address(), "ALIVE"));
    let query = master.submit("query", json!({"USER": "ana"}));
    a.load(25);
    desk.grant(&loan);
    let mut guest = a.visit(&loan);
    wait_until("the older master is asked", || {
        if let Some(mut call) = desk.poll("request_help") {
            call.answer("response_rejected", json!({"reason": "min_home_workers"}));
        }
        old.count(|line| line["type"] == "request_help") > 0
    });
    let mut student = Student::connect(a.port);
    student
        .ask(&older("register_temporary_worker", json!({"worker_id": "C1", "original_master_address": c.address()})));
    let alive = json!({"WORKER": "ALIVE", "WORKER_UUID": "C1", "SERVER_UUID": "C"});
    assert_eq!(student.ask(&alive)["TASK"], "QUERY");
    assert_eq!(master.ask(&json!({"TASK": "LOANS"}))["BORROWED"], 2);
    guest.work(&place(&loan), 25);
    assert_eq!(student.ask(&json!({"STATUS": "OK", "TASK": "QUERY", "WORKER_UUID": "C1"}))["STATUS"], "ACK");
    assert_eq!(master.result(&query)["STATUS"], "OK");
    assert_eq!(guest.expect("command_release"), release(&loan));
    wait_until("the older guest is released", || student.ask(&alive)["type"] == "command_release");
    drop((student, guest));
    a.dial(&b.master).ask("notify_worker_returned", returned(&loan), "return_ack");
    old.wait_count("the notice of the return", 1, |line| line["type"] == "notify_worker_returned");
    wait_no_loans(&master);
}

#[test]
fn a_master_with_a_secret_refuses_these_messages_without_a_token() {
    let [a, b] = teams();
    let keys = Keys::new();
    let master = b.our_master(&[], &["--secret-file", &keys.path]);
    let task = json!({"task_id": "t", "task_kind": "sum_range", "parameters": {"start": 1, "end": 2}});
    let loan = a.loan_to(&b);
    for (source, kind, payload) in [
        (&b.workers[0], "register_worker", b.hello(&home(0))),
        (&b.workers[0], "task_submit", task),
        (&b.workers[0], "task_request", home(0)),
        (&a.workers[0], "register_temporary_worker", json!({"loan": loan})),
        (&a.master, "request_help", a.help()),
        (&a.master, "confirm_loan", place(&loan)),
        (&a.master, "get_loan_status", pick(&loan, &["loan_id"])),
        (&a.master, "cancel_loan", pick(&loan, &["loan_id"])),
        (&a.master, "notify_worker_returned", returned(&loan)),
    ] {
        let refusal = b.dial(source).ask(kind, payload, "protocol_error").to_string();
        assert!(refusal.contains("UNAUTHORIZED"), "{kind}: {refusal}");
    }
    let mut admin = master.node.client();
    admin.ask(&json!({"TASK": "HELLO", "TOKEN": keys.token(TokenRole::Admin, &[])}).to_string());
    assert_has(&admin.ask(r#"{"TASK":"LOAD"}"#), json!({"PENDING": 0, "WORKERS": 0}));
    assert!(!master.state("course.json").exists());

    let _open = a.our_master(&[], &["--secret-file", &keys.path, "--allow-open", "127.0.0.1"]);
    a.load(1);
    a.enrol(0).work(&home(0), 1);
}

/// The fixture is the file of a master that has borrowed one worker, and has lent its own for the second time.
#[test]
fn a_course_file_of_format_1_opens() {
    let [a, b] = teams();
    let text = include_str!("../../../fixtures/course-format-1.json");
    let text = text.replace("61107", &a.port.to_string()).replace("61108", &b.port.to_string());
    let book = serde_json::from_str::<Value>(&text).unwrap()["book"].take();
    let mut master = b.our_master(&[&a], &EAGER);
    master.node.process.kill();
    let desk = Desk::open(&a);
    let borrowed = &book["borrowed"][0]["loan"];
    desk.set_state(borrowed, "committed");
    fs::write(master.state("course.json"), text).unwrap();
    master.crash();

    let [closed, open] = [0, 1].map(|nth| &book["lent"][nth]["loan"]);
    assert_eq!([closed, open].map(|loan| a.state_at(&b, loan)), ["closed", "committed"]);
    let commit = book["answers"].as_array().unwrap().iter().rfind(|it| it[0] == "confirm_loan").unwrap()[2].as_str();
    let mut asker = b.dial(&a.master);
    asker.last = serde_json::from_str(commit.unwrap()).unwrap();
    assert_eq!(asker.exchange(&asker.follow_up("confirm_loan", place(open))), commit.unwrap());
    let mut worker = b.dial(&b.workers[0]);
    assert_eq!(worker.ask("register_worker", b.hello(&place(open)), "registration_ack"), accepted(4));
    assert_has(&a.offer_from(&b), json!({"assignment_epoch": 5, "loan_label": "grupo_08_master_01_loan_000003"}));
    assert_eq!(stored(&master, "borrowed"), ["active"]);
    b.visit(borrowed);
}

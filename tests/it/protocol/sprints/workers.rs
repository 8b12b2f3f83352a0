//! Tests our master against various styles of third-party worker.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, TcpListener};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};

use super::{alive, status, submit, wait_log};
use crate::support::farm::{TestMaster, worker};
use crate::support::ports::free_port;
use crate::support::student::{StudentConn, StudentRead, one_shot};
use crate::support::wait::sleep;
use crate::support::wait_until;

/// A third-party worker's entry in `WORKERS`.
pub(super) fn shown(master: &TestMaster, worker: &str) -> Option<Value> {
    master.node.list("WORKERS").into_iter().find(|shown| shown["WORKER_UUID"] == worker)
}

/// Whether a line is the ACK of this worker's STATUS, in either of the forms that the course's document shows.
fn is_ack(line: &Value, worker: &str) -> bool {
    *line == json!({"STATUS": "ACK"}) || *line == json!({"STATUS": "ACK", "WORKER_UUID": worker})
}

#[test]
fn s2_ct01_a_local_worker_gets_a_query_with_its_user() {
    let master = TestMaster::start(&[]);
    submit(&master, json!("11111111111"));
    let mut student = StudentConn::connect(master.node.port);
    assert_eq!(student.ask(&alive("W-A1")), json!({"TASK": "QUERY", "USER": "11111111111"}));
    let shown = shown(&master, "W-A1").expect("the farm knows it");
    assert_eq!((&shown["STATUS"], &shown["NATIVE"], shown.get("OWNER")), (&json!("BUSY"), &json!(false), None));
}

#[test]
fn s2_ct02_a_borrowed_worker_is_served_as_well_however_it_names_its_owner() {
    let master = TestMaster::start(&[]);
    let owners = ["Master_B", "0b7c1c7e-5a0e-4a35-9a4c-6d9f9f6d2e11", "192.168.0.17", "192.168.0.17:5000"];
    for (nth, owner) in owners.into_iter().enumerate() {
        let job = submit(&master, json!(nth.to_string()));
        let id = format!("W-B{nth}");
        let mut student = StudentConn::connect(master.node.port);
        let borrowed = json!({"WORKER": "ALIVE", "WORKER_UUID": id, "SERVER_UUID": owner});
        assert_eq!(student.ask(&borrowed), json!({"TASK": "QUERY", "USER": nth.to_string()}));
        assert_eq!(shown(&master, &id).expect("the farm knows it")["OWNER"], owner);
        assert!(is_ack(&student.ask(&status("OK", &id)), &id));
        assert_eq!(master.result(&job)["WORKER_UUID"], *id);
        wait_log(&master.node.process, &[&id, "borrowed from", owner, "has finished", &job]);
    }
}

#[test]
fn s2_ct03_an_empty_queue_is_no_task() {
    let master = TestMaster::start(&[]);
    let mut student = StudentConn::connect(master.node.port);
    for _ in 0..3 {
        assert_eq!(student.ask(&alive("W-A1")), json!({"TASK": "NO_TASK"}));
    }
}

#[test]
fn s2_ct04_ok_is_acknowledged_and_ends_the_job() {
    let master = TestMaster::start(&[]);
    let job = submit(&master, json!("1"));
    let mut student = StudentConn::connect(master.node.port);
    student.ask(&alive("W-A1"));
    assert!(is_ack(&student.ask(&status("OK", "W-A1")), "W-A1"));
    let result = master.result(&job);
    assert_eq!((&result["STATUS"], &result["WORKER_UUID"]), (&json!("OK"), &json!("W-A1")));
    wait_log(&master.node.process, &["worker W-A1 has finished", &job, "OK"]);
    assert_eq!(shown(&master, "W-A1").expect("the farm knows it")["DONE"], 1);
}

#[test]
fn s2_ct05_nok_is_acknowledged_and_recorded() {
    let master = TestMaster::start(&["--attempts", "2", "--retry-pause", "0"]);
    let job = submit(&master, json!("1"));
    let mut student = StudentConn::connect(master.node.port);
    for _ in 0..2 {
        assert_eq!(student.ask(&alive("W-A1"))["TASK"], "QUERY");
        assert!(is_ack(&student.ask(&status("NOK", "W-A1")), "W-A1"));
    }
    let result = master.result(&job);
    assert_eq!((&result["STATUS"], &result["ATTEMPT"]), (&json!("BURIED"), &json!(2)), "{result}");
    wait_log(&master.node.process, &["worker W-A1 has finished", &job, "NOK"]);
    assert_eq!(shown(&master, "W-A1").expect("the farm knows it")["FAILED"], 2);
}

/// Plays a worker that polls on one persistent connection until it has done `tasks` tasks. Returns their users.
fn pull(student: &mut StudentConn, worker: &Value, tasks: usize) -> Vec<Value> {
    let id = worker["WORKER_UUID"].as_str().expect("an id").to_owned();
    let mut users = Vec::new();
    while users.len() < tasks {
        let answer = student.ask(worker);
        if answer["TASK"] == "QUERY" {
            users.push(answer["USER"].clone());
            assert!(is_ack(&student.ask(&status("OK", &id)), &id));
        } else {
            assert_eq!(answer, json!({"TASK": "NO_TASK"}));
            sleep(Duration::from_millis(20));
        }
    }
    users
}

#[test]
fn a_worker_that_pulls_on_a_kept_connection_gets_one_task_after_the_other() {
    let master = TestMaster::start(&[]);
    let mut student = StudentConn::connect(master.node.port);
    assert_eq!(student.ask(&alive("W-1")), json!({"TASK": "NO_TASK"}));
    let jobs: Vec<String> = (0..10).map(|user| submit(&master, json!(user))).collect();
    assert_eq!(pull(&mut student, &alive("W-1"), 10), (0..10).map(Value::from).collect::<Vec<_>>());
    for job in &jobs {
        assert_eq!(master.result(job)["STATUS"], "OK");
    }
}

#[test]
fn one_message_a_connection_and_the_status_on_a_new_one() {
    let master = TestMaster::start(&[]);
    let jobs: Vec<String> = (0..5).map(|user| submit(&master, json!(user))).collect();
    for job in &jobs {
        assert_eq!(one_shot(master.node.port, &alive("W-1"))["TASK"], "QUERY");
        assert!(is_ack(&one_shot(master.node.port, &status("OK", "W-1")), "W-1"));
        assert_eq!(master.result(job)["STATUS"], "OK");
    }
    assert_eq!(one_shot(master.node.port, &alive("W-1")), json!({"TASK": "NO_TASK"}));
}

#[test]
fn the_results_of_two_workers_with_one_message_per_connection_are_not_mixed_up() {
    let master = TestMaster::start(&[]);
    let one = submit(&master, json!("1"));
    let two = submit(&master, json!("2"));
    assert_eq!(one_shot(master.node.port, &alive("W-1"))["USER"], "1");
    assert_eq!(one_shot(master.node.port, &alive("W-2"))["USER"], "2");
    assert!(is_ack(&one_shot(master.node.port, &status("OK", "W-2")), "W-2"));
    assert_eq!(master.result(&two)["WORKER_UUID"], "W-2");
    assert_eq!(master.ask(&json!({"TASK": "RESULT", "JOB_ID": one}))["STATUS"], "RUNNING");
    assert!(is_ack(&one_shot(master.node.port, &status("OK", "W-1")), "W-1"));
    assert_eq!(master.result(&one)["WORKER_UUID"], "W-1");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_worker_that_waits_in_silence_is_pushed_its_tasks() {
    let master = TestMaster::start(&[]);
    let mut student = StudentConn::connect(master.node.port);
    student.send_json(&alive("W-1"));
    assert_eq!(student.receive(), json!({"TASK": "NO_TASK"}));
    let jobs: Vec<String> = (0..3).map(|user| submit(&master, json!(user))).collect();
    for (user, job) in jobs.iter().enumerate() {
        assert_eq!(student.receive(), json!({"TASK": "QUERY", "USER": user}), "it says nothing, and a task comes");
        assert_eq!(student.receive_within(Duration::from_millis(300)), StudentRead::TimedOut, "one at a time");
        student.send_json(&status("OK", "W-1"));
        assert!(is_ack(&student.receive(), "W-1"));
        assert_eq!(master.result(job)["STATUS"], "OK");
    }
    assert_eq!(student.receive_within(Duration::from_millis(500)), StudentRead::TimedOut);
}

#[test]
fn the_family_of_task_request_gets_its_ack_first() {
    let master = TestMaster::start(&[]);
    let mut student = StudentConn::connect(master.node.port);
    let request = json!({"TASK": "REQUEST", "WORKER_UUID": "W-1"});
    // This worker only checks that its ALIVE is answered, and ignores the content.
    assert_eq!(student.ask(&alive("W-1")), json!({"TASK": "NO_TASK"}), "nobody can know yet");
    assert_eq!(student.ask(&request), json!({"TASK": "NO_TASK"}));
    let job = submit(&master, json!("7"));
    assert_eq!(student.ask(&request), json!({"TASK": "QUERY", "USER": "7"}));
    assert!(is_ack(&student.ask(&status("OK", "W-1")), "W-1"));
    assert_eq!(master.result(&job)["STATUS"], "OK");
    assert!(is_ack(&student.ask(&alive("W-1")), "W-1"), "from now on ALIVE is acknowledged");
    assert_eq!(student.ask(&request), json!({"TASK": "NO_TASK"}));
    // The request also works on a new connection, and without a worker id.
    let mut again = StudentConn::connect(master.node.port);
    assert!(is_ack(&again.ask(&alive("W-1")), "W-1"));
    submit(&master, json!("8"));
    assert_eq!(again.ask(&json!({"TASK": "REQUEST"})), json!({"TASK": "QUERY", "USER": "8"}));
}

#[test]
fn a_keepalive_of_the_worker_and_a_pong_disturb_nothing() {
    let master = TestMaster::start(&[]);
    let mut student = StudentConn::connect(master.node.port);
    assert_eq!(student.ask(&alive("W-1")), json!({"TASK": "NO_TASK"}));
    student.send_json(&json!({"STATUS": "PONG", "WORKER_UUID": "W-1"}));
    assert_eq!(student.receive_within(Duration::from_millis(300)), StudentRead::TimedOut, "a PONG is never answered");
    assert_eq!(student.ask(&alive("W-1")), json!({"TASK": "NO_TASK"}));
}

#[test]
fn the_family_in_lower_case_is_answered_in_lower_case() {
    let master = TestMaster::start(&[]);
    let mut student = StudentConn::connect(master.node.port);
    let lower = json!({"worker": "alive", "worker_uuid": "w-1"});
    assert_eq!(student.ask(&lower), json!({"task": "no_task"}));
    let job = submit(&master, json!("7"));
    assert_eq!(student.ask(&lower), json!({"task": "query", "user": "7"}));
    let ack = student.ask(&json!({"status": "ok", "task": "query", "worker_uuid": "w-1"}));
    assert!(ack == json!({"status": "ack"}) || ack == json!({"status": "ack", "worker_uuid": "w-1"}), "{ack}");
    assert_eq!(master.result(&job)["WORKER_UUID"], "w-1");
}

#[test]
fn a_list_of_users_and_what_a_status_adds_pass_as_they_are() {
    let master = TestMaster::start(&[]);
    let job = submit(&master, json!(["111", "222"]));
    let mut student = StudentConn::connect(master.node.port);
    assert_eq!(student.ask(&alive("W-1")), json!({"TASK": "QUERY", "USER": ["111", "222"]}));
    let report = json!({"WORKER_UUID": "W-1", "TASK": "QUERY", "STATUS": "OK", "CPF": "111", "SALDO": "25.000"});
    assert!(is_ack(&student.ask(&report), "W-1"));
    assert_eq!(master.result(&job)["RESULT"], json!({"CPF": "111", "SALDO": "25.000"}));
}

#[test]
fn a_status_that_does_not_say_whose_it_is_belongs_to_its_connection() {
    let master = TestMaster::start(&[]);
    let job = submit(&master, json!("1"));
    let mut student = StudentConn::connect(master.node.port);
    student.ask(&alive("W-1"));
    assert!(is_ack(&student.ask(&json!({"STATUS": "OK", "TASK": "QUERY"})), "W-1"));
    assert_eq!(master.result(&job)["WORKER_UUID"], "W-1");
    // On a new connection the sender is unknown. The status is acknowledged anyway, or the worker would hang.
    submit(&master, json!("2"));
    assert_eq!(one_shot(master.node.port, &alive("W-1"))["TASK"], "QUERY");
    assert_eq!(one_shot(master.node.port, &json!({"STATUS": "OK", "TASK": "QUERY"}))["STATUS"], "ACK");
    assert_eq!(master.count("RUNNING"), 1);
}

#[test]
fn lines_that_never_get_their_newline_are_served() {
    let master = TestMaster::start(&[]);
    let job = submit(&master, json!("1"));
    let mut student = StudentConn::connect(master.node.port);
    student.send(r#"{"WORKER": "ALIVE", "WORKER_UUID": "W-1"}"#);
    assert_eq!(student.receive(), json!({"TASK": "QUERY", "USER": "1"}));
    student.send(r#"{"STATUS": "OK", "TASK": "QUERY", "WORKER_UUID": "W-1"}"#);
    assert!(is_ack(&student.receive(), "W-1"));
    assert_eq!(master.result(&job)["STATUS"], "OK");
}

#[test]
fn heartbeat_and_alive_at_once_are_answered_both_and_in_order() {
    // As in the recording 2026-1-dialled, each connection begins with a heartbeat, and the worker reads the answer
    // before it continues.
    let master = TestMaster::start(&[]);
    let mut student = StudentConn::connect(master.node.port);
    let beat = student.ask(&json!({"SERVER_UUID": "W-1", "TASK": "HEARTBEAT"}));
    assert_eq!((&beat["TASK"], &beat["RESPONSE"]), (&json!("HEARTBEAT"), &json!("ALIVE")));
    assert_eq!(beat["SERVER_UUID"], master.node.server_id(), "always with our own");
    assert_eq!(student.ask(&alive("W-1")), json!({"TASK": "NO_TASK"}));
}

#[test]
fn a_worker_that_restarts_with_a_task_gets_the_same_task_again() {
    let master = TestMaster::start(&[]);
    let job = submit(&master, json!("1"));
    assert_eq!(one_shot(master.node.port, &alive("W-1"))["USER"], "1");
    let mut student = StudentConn::connect(master.node.port);
    assert_eq!(student.ask(&alive("W-1"))["USER"], "1");
    assert!(is_ack(&student.ask(&status("OK", "W-1")), "W-1"));
    let result = master.result(&job);
    assert_eq!((&result["STATUS"], &result["ATTEMPT"]), (&json!("OK"), &json!(1)));
}

/// Runs a third-party worker on a thread until `stop` is set. It records the users of its tasks in `served`.
fn spawn_third_party(
    port: u16,
    me: Value,
    kept: bool,
    stop: Arc<AtomicBool>,
    served: Arc<Mutex<Vec<String>>>,
) -> thread::JoinHandle<()> {
    thread::spawn(move || {
        let id = me["WORKER_UUID"].as_str().expect("an id").to_owned();
        let mut kept = kept.then(|| StudentConn::connect(port));
        let mut ask = |line: &Value| match &mut kept {
            Some(student) => student.ask(line),
            None => one_shot(port, line),
        };
        while !stop.load(Ordering::Acquire) {
            let answer = ask(&me);
            if answer["TASK"] != "QUERY" {
                sleep(Duration::from_millis(10));
                continue;
            }
            sleep(Duration::from_millis(5));
            let user = answer["USER"].as_str().expect("a user").to_owned();
            served.lock().expect("no holder of this lock panics").push(user);
            assert!(is_ack(&ask(&status("OK", &id)), &id));
        }
    })
}

#[test]
fn two_third_party_workers_and_a_native_one_share_a_queue_and_the_log_says_who_did_what() {
    let master = TestMaster::start(&[]);
    let stop = Arc::new(AtomicBool::new(false));
    let served = Arc::new(Mutex::new(Vec::new()));
    let borrowed = json!({"WORKER": "ALIVE", "WORKER_UUID": "W-B9", "SERVER_UUID": "Master_B"});
    let spawn =
        |me: Value, kept: bool| spawn_third_party(master.node.port, me, kept, Arc::clone(&stop), Arc::clone(&served));
    let threads = [spawn(alive("W-A1"), true), spawn(borrowed, false)];
    let _native = worker(&master, "native", &["--slots", "1"]);
    for id in ["W-A1", "W-B9"] {
        wait_until("the foreign workers to be known", || shown(&master, id).is_some());
    }
    let mut jobs: Vec<String> = Vec::new();
    let mut by: BTreeMap<String, Vec<String>> = BTreeMap::new();
    // Repeat until every worker has had a job, because a polling worker may miss a whole round.
    wait_until("everybody to have had a part", || {
        let users: Vec<String> = (jobs.len()..jobs.len() + 30).map(|user| format!("user-{user}")).collect();
        // Submit the jobs all at once, so that they queue up. Otherwise the native worker, which need not poll, would
        // get every one.
        let mut client = master.node.client();
        let line = |user| format!("{}\n", json!({"TASK": "SUBMIT", "SERVICE": "query", "PARAMS": {"USER": user}}));
        client.send(users.iter().map(line).collect::<String>().as_bytes()).expect("the master reads");
        let round: Vec<String> =
            users.iter().map(|_| client.json()["JOB_ID"].as_str().expect("an id").to_owned()).collect();
        for (job, user) in round.iter().zip(&users) {
            let result = master.result(job);
            assert_eq!((&result["STATUS"], &result["ATTEMPT"]), (&json!("OK"), &json!(1)), "{result}");
            let who = result["WORKER_UUID"].as_str().expect("somebody did it").to_owned();
            let words = match who.as_str() {
                "W-A1" => vec!["worker W-A1 has finished", job],
                "W-B9" => vec!["worker W-B9, borrowed from Master_B", "has finished", job],
                native => vec!["JOB_ENDED", job, "by worker", native],
            };
            wait_log(&master.node.process, &words);
            by.entry(who).or_default().push(user.clone());
        }
        jobs.extend(round);
        by.len() == 3
    });
    stop.store(true, Ordering::Release);
    for thread in threads {
        thread.join().expect("a foreign worker hears what it expects");
    }
    let lines = master.node.process.stderr.lines();
    for job in &jobs {
        let logged =
            lines.iter().filter(|line| line.contains("JOB_ENDED") && line.contains(&format!("{job} "))).count();
        assert_eq!(logged, 1, "{job} is told once");
    }
    let mut foreign: Vec<&String> = ["W-A1", "W-B9"].iter().flat_map(|id| &by[*id]).collect();
    let mut served = served.lock().unwrap().clone();
    foreign.sort();
    served.sort();
    assert_eq!(served.iter().collect::<Vec<_>>(), foreign, "nobody was given anything twice");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_worker_without_an_id_is_logged_and_gets_an_error() {
    let master = TestMaster::start(&[]);
    submit(&master, json!("1"));
    let lines = [
        json!({"WORKER": "ALIVE"}),
        json!({"worker": "alive"}),
        json!({"WORKER": "Alive"}),
        json!({"WORKER": "ALIVE", "SERVER_UUID": "Master_B"}),
        json!({"worker": "alive", "server_uuid": "Master_B"}),
        json!({"WORKER": "ALIVE", "WORKER_UUID": null}),
        json!({"WORKER": "ALIVE", "WORKER_UUID": ""}),
        json!({"WORKER": "ALIVE", "WORKER_HOST": "127.0.0.1", "WORKER_PORT": 5001}),
    ];
    // A native worker understands error answers.
    let native = one_shot(master.node.port, &json!({"WORKER": "ALIVE", "NAME": "anna", "SLOTS": 4, "WAIT": true}));
    assert_eq!(native["ERROR"], "MISSING_FIELD", "{native}");
    assert!(native["DETAIL"].as_str().is_some_and(|detail| detail.contains("WORKER_UUID")), "{native}");
    for line in &lines {
        let mut student = StudentConn::connect(master.node.port);
        // Only one such line per second is logged, to prevent flooding, so repeat it until it appears.
        wait_until(&format!("{line} in the log"), || {
            student = StudentConn::connect(master.node.port);
            student.send_json(line);
            let begin = crate::support::student::python_json(line);
            sleep(Duration::from_millis(50));
            let shown = |shown: &String| {
                shown.contains("WARN")
                    && shown.contains(&begin)
                    && shown.contains("ALIVE")
                    && shown.contains("WORKER_UUID")
            };
            master.node.process.stderr.lines().iter().any(shown)
        });
        assert_eq!(student.receive()["ERROR"], "MISSING_FIELD", "{line}");
    }
    // A flood on one connection or on many causes only a few log lines, and the node stays healthy.
    let logged = || master.node.process.stderr.lines().iter().filter(|line| line.contains("is ignored")).count();
    let before = logged();
    let started = std::time::Instant::now();
    let mut flooder = master.node.client();
    flooder.send(&b"{\"WORKER\": \"ALIVE\"}\n".repeat(2000)).unwrap();
    for _ in 0..20 {
        assert_eq!(flooder.json()["ERROR"], "MISSING_FIELD");
    }
    for _ in 0..100 {
        StudentConn::connect(master.node.port).send_json(&lines[0]);
    }
    assert_eq!(flooder.ask(r#"{"WORKER":"ALIVE","WORKER_UUID":"W-1"}"#)["TASK"], "QUERY");
    let most = usize::try_from(started.elapsed().as_secs()).expect("some seconds") + 2;
    assert!(logged() - before <= most, "{} lines in {:?}", logged() - before, started.elapsed());
}

#[test]
fn a_worker_that_listens_on_a_port_of_its_own_is_served_on_the_connection_that_it_opened() {
    let master = TestMaster::start(&[]);
    let own = TcpListener::bind((Ipv4Addr::LOCALHOST, free_port())).expect("the port is free");
    own.set_nonblocking(true).expect("a listener can be made not to block");
    let port = own.local_addr().expect("it is bound").port();
    let variants = [
        json!({"WORKER": "ALIVE", "WORKER_UUID": "W-1", "port": port}),
        json!({"WORKER": "ALIVE", "WORKER_UUID": "W-2", "WORKER_HOST": "127.0.0.1", "WORKER_PORT": port}),
        json!({"worker": "alive", "worker_uuid": "W-3", "worker_host": "127.0.0.1", "worker_port": port}),
    ];
    for (nth, me) in variants.iter().enumerate() {
        let id = format!("W-{}", nth + 1);
        let lower = me["worker"].is_string();
        let job = submit(&master, json!("1"));
        // Use one connection per message, because a worker with its own port need not keep a connection open.
        let task = one_shot(master.node.port, me);
        assert_eq!(task[if lower { "task" } else { "TASK" }], if lower { "query" } else { "QUERY" }, "{task}");
        let ack = one_shot(master.node.port, &status("OK", &id));
        assert!(is_ack(&ack, &id), "{ack}");
        let result = master.result(&job);
        assert_eq!((&result["STATUS"], &result["WORKER_UUID"]), (&json!("OK"), &json!(id)), "{result}");
    }
    // An address in a payload is not trusted, so the master must not connect to it.
    let called = own.accept();
    assert!(called.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock));
}

//! Tests that WHY gives a correct explanation with the right numbers. Each situation is created at a real master, with
//! scripted workers and neighbours.

use serde_json::{Value, json};

use crate::support::fake_peer::FakePeer;
use crate::support::farm::{TestMaster, worker};
use crate::support::ports::free_port;
use crate::support::process::{NodeProcess, TestProcess, command, succeeds};
use crate::support::student::one_shot;
use crate::support::{LineClient, wait_for, wait_until, with};

/// A native worker that the test plays line by line on its own connection.
struct ScriptedWorker {
    client: LineClient,
    uuid: &'static str,
}

impl ScriptedWorker {
    /// Joins a master with one slot for the service `render`.
    fn join(master: &TestMaster, uuid: &'static str) -> ScriptedWorker {
        let mut worker = ScriptedWorker { client: master.node.client(), uuid };
        worker.alive(1);
        worker
    }

    fn alive(&mut self, slots: u32) {
        let line = json!({"WORKER": "ALIVE", "WORKER_UUID": self.uuid, "SLOTS": slots, "SERVICES": ["render"]});
        self.client.send_line(&line.to_string());
        self.until("WORKER");
    }

    /// Skips lines until one with this `TASK` arrives, and returns it.
    fn until(&mut self, task: &str) -> Value {
        loop {
            let line = self.client.json();
            if line["TASK"] == task {
                return line;
            }
        }
    }

    /// Takes a job and reports this outcome.
    fn finish_job(&mut self, ending: &Value) {
        let job = self.until("JOB");
        let status = json!({
            "TASK": "JOB", "WORKER_UUID": self.uuid, "JOB_ID": job["JOB_ID"], "ATTEMPT": job["ATTEMPT"],
        });
        self.client.send_line(&with(&status, ending.clone()).to_string());
    }
}

fn master(options: &[&str]) -> TestMaster {
    TestMaster::start(&[&["--durability", "memory", "--interval", "0.2"], options].concat())
}

fn why(master: &TestMaster, about: &str, what: &str) -> String {
    let answer = master.ask(&json!({"TASK": "WHY", about: what}));
    assert_eq!(answer["RESPONSE"], "OK", "{answer}");
    answer["WHY"].as_str().unwrap_or_else(|| panic!("no sentence in {answer}")).to_owned()
}

/// The text of the newest decision, without the count of similar earlier ones.
fn latest(master: &TestMaster) -> String {
    let answer = master.ask(&json!({"TASK": "WHY"}));
    let text = answer["DECISIONS"][0]["TEXT"].as_str().unwrap_or_else(|| panic!("no decision in {answer}"));
    let folded = text.rsplit_once("; ").filter(|(_, count)| count.contains(" times within "));
    folded.map_or(text, |(text, _)| text).to_owned()
}

fn render(master: &TestMaster) -> String {
    master.submit("render", Value::Null)
}

fn submit(master: &TestMaster, fields: &Value) -> String {
    let line = with(&json!({"TASK": "SUBMIT", "SERVICE": "render"}), fields.clone());
    let answer = master.ask(&line);
    answer["JOB_ID"].as_str().unwrap_or_else(|| panic!("{answer}")).to_owned()
}

fn wait_why(master: &TestMaster, about: &str, what: &str, expected: &str) {
    let mut last = String::new();
    let holds = || {
        last = why(master, about, what);
        last.starts_with(expected)
    };
    wait_until(&format!("WHY of {what} to say `{expected}`"), holds);
}

/// Asks for workers as a 2026/1 master would, and returns the answer.
fn request(master: &TestMaster, name: &str, needed: u64) -> Value {
    let line = json!({"type": "request_help", "request_id": "r1", "payload": {
        "master_id": name, "current_load": 150, "capacity": 100, "workers_needed": needed,
        "master_address": "127.0.0.1:9999",
    }});
    one_shot(master.node.port, &line)
}

// ---- jobs -------------------------------------------------------------------------------------------------------

#[test]
fn a_job_waits_because_nobody_offers_its_service() {
    let master = master(&[]);
    let job = render(&master);
    assert_eq!(why(&master, "JOB_ID", &job), "waits: no worker offers the service `render`");
}

#[test]
fn a_job_waits_because_the_workers_are_busy_and_others_are_ahead_of_it() {
    let master = master(&[]);
    let mut first = ScriptedWorker::join(&master, "w1");
    let jobs: Vec<String> = (0..3).map(|_| render(&master)).collect();
    assert_eq!(first.until("JOB")["JOB_ID"], *jobs[0]);
    assert_eq!(why(&master, "JOB_ID", &jobs[0]), "attempt 1 runs on worker w1");
    let next = "waits: the only worker that offers `render` is busy; it is next";
    assert_eq!(why(&master, "JOB_ID", &jobs[1]), next);
    let mut second = ScriptedWorker::join(&master, "w2");
    second.until("JOB");
    let jobs: Vec<String> = (0..3).map(|_| render(&master)).collect();
    let last = "waits: 2 workers offer `render`, both busy; 3 jobs ahead of it";
    assert_eq!(why(&master, "JOB_ID", &jobs[2]), last);
    // A job with priority 9 goes ahead of all of them.
    let urgent = submit(&master, &json!({"PRIORITY": 9}));
    assert!(why(&master, "JOB_ID", &urgent).ends_with("both busy; it is next"));
    assert!(why(&master, "JOB_ID", &jobs[2]).ends_with("both busy; 4 jobs ahead of it"));
}

#[test]
fn a_job_waits_because_the_only_worker_is_draining() {
    let master = master(&[]);
    ScriptedWorker::join(&master, "w1").alive(0);
    let mut worker = ScriptedWorker::join(&master, "w2");
    worker.alive(0);
    let job = render(&master);
    wait_why(&master, "JOB_ID", &job, "waits: ");
    let all = why(&master, "JOB_ID", &job);
    assert!(all.contains("draining"), "{all}");
}

#[test]
fn a_job_waits_because_the_only_worker_is_not_alive() {
    let master = master(&[]);
    drop(ScriptedWorker::join(&master, "w1"));
    // Wait until the master has noticed the disconnect, or it would still assign the job to the worker.
    wait_until("the worker to be away", || master.ask(&json!({"TASK": "WORKERS"}))["WORKERS"][0]["STATUS"] == "AWAY");
    let job = render(&master);
    wait_why(&master, "JOB_ID", &job, "waits: the only worker that offers `render` is not connected");
}

#[test]
fn a_job_waits_for_its_delay() {
    let master = master(&[]);
    let job = submit(&master, &json!({"DELAY_MS": 60_000}));
    let text = why(&master, "JOB_ID", &job);
    let rest = text
        .strip_prefix("starts in ")
        .and_then(|rest| rest.strip_suffix(" s at the earliest, because it was submitted with a delay"));
    let rest: f64 = rest.and_then(|rest| rest.parse().ok()).unwrap_or_else(|| panic!("{text}"));
    assert!((30.0..=60.0).contains(&rest), "{text}");
}

#[test]
fn a_job_waits_for_its_next_attempt_and_is_buried_after_the_last() {
    let master = master(&["--retry-pause", "30"]);
    let mut worker = ScriptedWorker::join(&master, "w1");
    let again = submit(&master, &json!({"ATTEMPTS": 3}));
    worker.finish_job(&json!({"STATUS": "NOK", "DETAIL": "no ink", "RETRY": true}));
    wait_why(&master, "JOB_ID", &again, "attempt 2 of 3 in ");
    assert!(why(&master, "JOB_ID", &again).contains("no ink"), "{}", why(&master, "JOB_ID", &again));
    let once = submit(&master, &json!({"ATTEMPTS": 1}));
    worker.finish_job(&json!({"STATUS": "NOK", "DETAIL": "no paper", "RETRY": true}));
    wait_why(&master, "JOB_ID", &once, "failed at attempt 1 on worker w1: 1 attempt failed; the last: no paper");
}

#[test]
fn a_job_has_ended() {
    let master = master(&[]);
    let mut worker = ScriptedWorker::join(&master, "w1");
    let job = render(&master);
    worker.finish_job(&json!({"STATUS": "OK", "RESULT": 1}));
    wait_why(&master, "JOB_ID", &job, "succeeded at attempt 1 on worker w1");
    let key = submit(&master, &json!({"KEY": "k"}));
    worker.finish_job(&json!({"STATUS": "NOK", "DETAIL": "no such page", "RETRY": false}));
    wait_why(&master, "JOB_ID", &key, "failed at attempt 1 on worker w1: no such page");
    assert_eq!(why(&master, "KEY", "k"), why(&master, "JOB_ID", &key));
    let cancelled = submit(&master, &json!({"DELAY_MS": 60_000}));
    master.ask(&json!({"TASK": "CANCEL", "JOB_ID": cancelled}));
    wait_why(&master, "JOB_ID", &cancelled, "cancelled before it started");
}

// ---- workers ----------------------------------------------------------------------------------------------------

/// The part of WHY's explanation that follows the worker's status.
fn not_lent(master: &TestMaster, worker: &str) -> String {
    let text = why(master, "WORKER_UUID", worker);
    let (_, lent) = text.split_once("; ").unwrap_or_else(|| panic!("{text}"));
    lent.to_owned()
}

#[test]
fn a_worker_is_kept() {
    let master = master(&["--keep", "1"]);
    let _worker = ScriptedWorker::join(&master, "w1");
    assert_eq!(
        not_lent(&master, "w1"),
        "not lent: reserved for this master's own jobs (lending setting keep=1, 1 worker here)"
    );
}

#[test]
fn the_default_of_keep_is_not_given_as_the_reason_why_slots_are_not_lent() {
    let master = master(&[]);
    let _worker = worker(&master, "wilma", &[]);
    assert_eq!(not_lent(&master, "wilma"), "no other master needs its slots");
}

#[test]
fn a_worker_is_kept_or_not_as_the_group_agrees() {
    let master = master(&["--keep", "1"]);
    let _worker = ScriptedWorker::join(&master, "w1");
    let agree = |name: &str, value: Value| {
        let answer = wait_for("the group to agree", || {
            let answer = master.ask(&json!({"TASK": "SETTINGS", "NAME": name, "VALUE": value}));
            (answer["RESPONSE"] == "OK").then_some(answer)
        });
        assert_eq!(answer["SETTINGS"][0]["NAME"], *name, "{answer}");
    };
    agree("keep", json!(0));
    assert_eq!(not_lent(&master, "w1"), "not lent: no master has asked for workers");
    agree("lend", json!("nobody"));
    assert_eq!(not_lent(&master, "w1"), "not lent: this master lends no workers (lend=nobody)");
    agree("lend", Value::Null);
    agree("keep", Value::Null);
    assert_eq!(
        not_lent(&master, "w1"),
        "not lent: reserved for this master's own jobs (lending setting keep=1, 1 worker here)"
    );
}

#[test]
fn a_worker_is_not_lent_because_nobody_asks() {
    let master = master(&["--keep", "1"]);
    let _workers = [ScriptedWorker::join(&master, "w1"), ScriptedWorker::join(&master, "w2")];
    assert_eq!(not_lent(&master, "w1"), "not lent: no master has asked for workers");
}

#[test]
fn a_worker_is_not_lent_because_it_is_busy_or_draining() {
    let master = master(&["--keep", "0"]);
    let mut worker = ScriptedWorker::join(&master, "w1");
    render(&master);
    worker.until("JOB");
    assert_eq!(not_lent(&master, "w1"), "not lent: it is busy");
    let mut leaving = ScriptedWorker::join(&master, "w2");
    leaving.alive(0);
    assert_eq!(not_lent(&master, "w2"), "not lent: it is draining");
}

#[test]
fn a_worker_is_not_lent_because_it_is_in_quarantine_which_is_a_decision() {
    let master = master(&["--keep", "0"]);
    let mut good = ScriptedWorker::join(&master, "w1");
    let done = render(&master);
    good.finish_job(&json!({"STATUS": "OK", "RESULT": 1}));
    assert_eq!(master.result(&done)["STATUS"], "OK");
    // The good worker accepts no more jobs, so that the other one gets them all.
    good.alive(0);
    let mut bad = ScriptedWorker::join(&master, "w2");
    for _ in 0..3 {
        submit(&master, &json!({"ATTEMPTS": 1}));
        bad.finish_job(&json!({"STATUS": "NOK", "DETAIL": "no ink", "RETRY": true}));
    }
    wait_why(&master, "WORKER_UUID", "w2", "QUARANTINED");
    let text = why(&master, "WORKER_UUID", "w2");
    assert!(text.ends_with("; not lent: it is in quarantine"), "{text}");
    let answer = master.ask(&json!({"TASK": "WHY"}));
    let decision = &answer["DECISIONS"][0];
    assert_eq!(decision["ABOUT"], "w2", "{answer}");
    let text = decision["TEXT"].as_str().unwrap_or_else(|| panic!("{answer}"));
    assert!(text.starts_with("quarantined: failed render 3 times in a row, "), "{text}");
}

#[test]
fn a_worker_is_not_lent_because_workers_are_lent_to_nobody() {
    let master = master(&["--keep", "0", "--lend", "nobody"]);
    let _worker = ScriptedWorker::join(&master, "w1");
    assert_eq!(not_lent(&master, "w1"), "not lent: this master lends no workers (lend=nobody)");
    let answer = request(&master, "Master_A", 1);
    assert_eq!(answer["type"], "response_rejected", "{answer}");
    assert_eq!(latest(&master), "Master_A asked for 1 worker: refused, this master lends no workers (lend=nobody)");
}

#[test]
fn a_worker_is_not_lent_because_its_master_is_saturated_itself() {
    let master = master(&["--keep", "0", "--capacity", "1", "--release", "1", "--hold", "0"]);
    let _worker = ScriptedWorker::join(&master, "w1");
    // No worker offers this service, so the worker stays idle.
    (0..3).for_each(|_| drop(master.submit("paint", Value::Null)));
    wait_why(&master, "WORKER_UUID", "w1", "IDLE");
    wait_until("the master to be saturated", || not_lent(&master, "w1") == "not lent: this master is overloaded");
    request(&master, "Master_A", 2);
    assert_eq!(latest(&master), "Master_A asked for 2 workers: high_load, this master is overloaded");
}

#[test]
fn a_request_is_refused_because_the_idle_ones_are_kept_or_none_is_idle() {
    let master = master(&["--keep", "1"]);
    request(&master, "Master_A", 2);
    let none =
        "Master_A asked for 2 workers: no_workers_available, no worker is idle (0 of 0 workers here idle, keep=1)";
    assert_eq!(latest(&master), none);
    // Use a third-party worker, because third-party masters only have work for workers that offer `query`.
    let alive = json!({"WORKER": "ALIVE", "WORKER_UUID": "B1"});
    assert_eq!(one_shot(master.node.port, &alive)["TASK"], "NO_TASK");
    request(&master, "Master_A", 2);
    let kept = "Master_A asked for 2 workers: no_workers_available, the idle workers are reserved for this master (1 of 1 worker here idle, keep=1)";
    assert_eq!(latest(&master), kept);
    let _other = ScriptedWorker::join(&master, "w1");
    request(&master, "Master_A", 1);
    let text = not_lent(&master, "w1");
    assert!(text.starts_with("not lent: "), "{text}");
}

#[test]
fn a_request_is_refused_because_no_idle_worker_offers_what_is_needed() {
    let master = master(&["--keep", "0"]);
    let _worker = ScriptedWorker::join(&master, "w1");
    request(&master, "Master_A", 1);
    let text = "Master_A asked for 1 worker: no_workers_available, no idle worker offers query (1 of 1 worker here idle, keep=0)";
    assert_eq!(latest(&master), text);
    let asked = not_lent(&master, "w1");
    let last = "not lent: the last request was ";
    assert!(asked.starts_with(last) && asked.ends_with(text), "{asked}");
}

#[test]
fn a_worker_is_lent_and_a_second_one_not_because_of_the_cap_and_then_the_cool_down() {
    let master = master(&["--keep", "0", "--cap", "1", "--cooldown", "60"]);
    for uuid in ["B1", "B2"] {
        assert_eq!(one_shot(master.node.port, &json!({"WORKER": "ALIVE", "WORKER_UUID": uuid}))["TASK"], "NO_TASK");
    }
    let answer = request(&master, "Master_A", 2);
    assert_eq!(answer["payload"]["workers_offered"], 1, "{answer}");
    let given = "2 wanted, 1 given (2 of 2 workers here idle, keep=0, cap=1, 0 lent to it before)";
    let explanation = master.ask(&json!({"TASK": "WHY"})).to_string();
    assert!(explanation.contains(given), "{explanation}");
    let lent = why(&master, "WORKER_UUID", "B1");
    assert!(lent.contains("; lent to 127.0.0.1:9999 for ") && lent.contains("open-ended"), "{lent}");
    let loans = master.ask(&json!({"TASK": "LOANS"}));
    let loan = loans["LOANS"][0]["LOAN_ID"].as_str().unwrap_or_else(|| panic!("{loans}")).to_owned();
    let text = why(&master, "LOAN_ID", &loan);
    assert!(text.starts_with("B1 is lent to 127.0.0.1:9999 for ") && text.contains(&loan), "{text}");
    request(&master, "Master_A", 1);
    assert_eq!(
        latest(&master),
        "Master_A asked for 1 worker: refused, Master_A already has 1 worker from this master, whose limit per \
         borrower is cap=1"
    );
    request(&master, "Master_A", 1);
    let cooling = latest(&master);
    let begin = "Master_A asked for 1 worker: refused, Master_A must wait ";
    assert!(cooling.starts_with(begin) && cooling.ends_with(" s before borrowing again"), "{cooling}");
}

#[test]
fn a_worker_is_not_lent_and_the_last_request_is_told_though_another_borrower_cools_down() {
    let master = master(&["--keep", "0", "--cooldown", "60"]);
    let alive = json!({"WORKER": "ALIVE", "WORKER_UUID": "B1"});
    assert_eq!(one_shot(master.node.port, &alive)["TASK"], "NO_TASK");
    let _worker = ScriptedWorker::join(&master, "w1");
    assert_eq!(request(&master, "Master_A", 1)["type"], "response_accepted");
    // The worker is redirected, and comes home immediately.
    assert_eq!(one_shot(master.node.port, &alive)["type"], "command_redirect");
    wait_until("B1 to be home", || one_shot(master.node.port, &alive)["TASK"] == "NO_TASK");
    master.submit("query", json!({"USER": "1"}));
    wait_until("B1 to be busy", || one_shot(master.node.port, &alive)["TASK"] == "QUERY");
    let line = json!({"type": "request_help", "request_id": "r2", "payload": {
        "master_id": "Master_C", "current_load": 150, "capacity": 100, "workers_needed": 1, "master_address": "127.0.0.1:9998",
    }});
    assert_eq!(one_shot(master.node.port, &line)["type"], "response_rejected");
    let text = not_lent(&master, "w1");
    let begin = "not lent: the last request was ";
    assert!(
        text.starts_with(begin) && text.contains(" ago: Master_C asked for 1 worker: no_workers_available, "),
        "{text}"
    );
    assert!(text.contains("; 127.0.0.1:9999 may borrow again in ") && text.ends_with(" s"), "{text}");
}

#[test]
fn a_job_waits_because_the_only_worker_is_promised_to_another_master() {
    let master = master(&["--keep", "0"]);
    assert_eq!(one_shot(master.node.port, &json!({"WORKER": "ALIVE", "WORKER_UUID": "B1"}))["TASK"], "NO_TASK");
    assert_eq!(request(&master, "Master_A", 1)["type"], "response_accepted");
    // The worker only gets its redirect when it next asks for work.
    let job = master.submit("query", json!({"USER": "1"}));
    assert_eq!(
        why(&master, "JOB_ID", &job),
        "waits: the only worker that offers `query` is promised to another master"
    );
}

/// The output of `mutirao why`.
fn printed(about: &str, address: &str) -> String {
    succeeds(&mut command(["why", about, "--to", address]))
}

#[test]
fn short_ids_names_and_leases_are_understood_as_other_commands_print_them() {
    let master = master(&["--name", "alpha"]);
    let _worker = worker(&master, "wilma", &[]);
    let uuid = master.worker("wilma").expect("it has joined")["WORKER_UUID"].as_str().expect("an id").to_owned();
    let own = master.node.server_id();
    for (word, begin) in [(&uuid[..8], "worker: IDLE"), (&own[..8], "peer: this master is not overloaded")] {
        let text = printed(word, &master.address());
        assert!(text.starts_with(begin) && text.lines().count() == 1, "{word}: {text}");
    }
    let line = json!({"TASK": "LEASE", "ACTION": "ACQUIRE", "NAME": "backup", "HOLDER": "me-1", "TTL_MS": 60_000});
    wait_until("the lease to be granted", || master.ask(&line)["RESPONSE"] == "OK");
    for word in ["backup", "me-1"] {
        let text = printed(word, &master.address());
        assert!(text.starts_with("lock: `backup` is held by me-1, fencing token "), "{word}: {text}");
    }
    assert!(printed("default", &master.address()).starts_with("members: group `default` "));
}

#[test]
fn a_worker_says_itself_why_it_is_where_it_is_and_what_it_did_not_obey() {
    // A student master that releases a worker which is already at home.
    let master = FakePeer::master("Master_B", |conn, line| {
        if line["WORKER"] == "ALIVE" {
            conn.send_json(&json!({"TASK": "NO_TASK"}));
            conn.send_json(&json!({"type": "command_release", "request_id": "r1", "payload": {
                "original_master_address": "127.0.0.1:9999",
            }}));
        }
    });
    let port = free_port();
    let at = master.address();
    let options = ["worker", "--master", &at, "--name", "wilma", "--ephemeral", "--interval", "0.2", "--port"];
    let process = TestProcess::spawn(command(options).arg(port.to_string()));
    let worker = NodeProcess::listening(process, port).expect("the port is free");
    let refused = "RETURN from the master at ";
    let explanation = wait_for("the worker to have refused an order", || {
        let answer = worker.ask(&json!({"TASK": "WHY", "WORKER_UUID": "wilma"}).to_string());
        answer["DECISIONS"].to_string().contains(refused).then_some(answer)
    });
    let why = explanation["WHY"].as_str().unwrap_or_else(|| panic!("{explanation}")).to_owned();
    assert!(why.starts_with("serving: it works for a foreign master at ") && why.contains(&at), "{why}");
    assert_eq!(explanation["DECISIONS"][0]["ABOUT"], explanation["SERVER_ID"], "{explanation}");
    let by_id = json!({"TASK": "WHY", "WORKER_UUID": explanation["SERVER_ID"]});
    assert!(worker.ask(&by_id.to_string())["WHY"].as_str().is_some_and(|why| why.starts_with("serving: ")));
    let text = printed("wilma", &worker.address());
    assert!(text.starts_with("worker: serving: ") && text.contains(refused), "{text}");
    let other = worker.ask(&json!({"TASK": "WHY", "WORKER_UUID": "fred"}).to_string());
    assert_eq!(other["ERROR"], "NOT_FOUND", "{other}");
}

// ---- loans between native masters, and peers --------------------------------------------------------------------

#[test]
fn a_guest_is_borrowed_its_owner_has_lent_it_and_then_the_loan_is_over() {
    let quick = ["--hold", "0", "--cooldown", "0", "--keep", "0"];
    let lender = master(&[&quick[..], &["--name", "lender"]].concat());
    let lent = worker(&lender, "guest", &[]);
    let options = ["--name", "hungry", "--capacity", "2", "--release", "1", "--peer", &lender.address()];
    let borrower = master(&[&quick[..], &options].concat());
    borrower.node.wait_status(&lender.address(), "ALIVE");
    lender.node.wait_status(&borrower.address(), "ALIVE");
    let not_saturated = "; this master is not borrowing: 0 jobs waiting, not above capacity=2";
    assert!(why(&borrower, "PEER", "lender").ends_with(not_saturated), "{}", why(&borrower, "PEER", "lender"));
    let itself = "this master is not overloaded (0 jobs waiting, capacity=2, release=1); it is not borrowing: ";
    for called in ["hungry".to_owned(), borrower.address()] {
        assert!(why(&borrower, "PEER", &called).starts_with(itself), "{}", why(&borrower, "PEER", &called));
    }
    let shown = printed("hungry", &borrower.address());
    assert!(shown.starts_with(&format!("peer: {itself}")), "{shown}");
    let jobs: Vec<String> = (0..8).map(|_| borrower.submit("sleep", json!({"ms": 500_000}))).collect();
    wait_why(&borrower, "PEER", "hungry", "this master is overloaded for ");
    let guest = wait_for("the worker to go over", || borrower.worker("guest"));
    let uuid = guest["WORKER_UUID"].as_str().expect("an id").to_owned();
    let text = why(&borrower, "WORKER_UUID", &uuid);
    assert!(text.contains("; borrowed from lender for ") && text.contains(" of its lease left"), "{text}");
    // The worker can also be looked up by name.
    wait_until("the owner to know that it works there", || {
        why(&lender, "WORKER_UUID", &uuid).starts_with("lent to hungry for ")
    });
    for job in &jobs {
        assert_eq!(borrower.ask(&json!({"TASK": "CANCEL", "JOB_ID": job}))["STATUS"], "CANCELLED");
    }
    lender.wait_worker("guest", "IDLE");
    let loans = lender.ask(&json!({"TASK": "LOANS"}));
    let loan = loans["LOANS"][0]["LOAN_ID"].as_str().unwrap_or_else(|| panic!("{loans}")).to_owned();
    let over = why(&lender, "LOAN_ID", &loan);
    assert!(over.starts_with("finished ") && over.contains(" was lent to hungry: "), "{over}");
    let gone = why(&borrower, "WORKER_UUID", &uuid);
    assert!(
        gone.starts_with("no longer at this master: its loan ") && gone.contains("(borrowed from lender) ended "),
        "{gone}"
    );
    drop(lent);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_job_that_nobody_can_run_keeps_no_guest() {
    let quick = ["--hold", "0", "--cooldown", "0", "--keep", "0"];
    let lender = master(&[&quick[..], &["--name", "lender"]].concat());
    let lent = worker(&lender, "guest", &[]);
    let options = ["--name", "hungry", "--capacity", "3", "--release", "2", "--peer", &lender.address()];
    let borrower = master(&[&quick[..], &options].concat());
    borrower.node.wait_status(&lender.address(), "ALIVE");
    lender.node.wait_status(&borrower.address(), "ALIVE");
    let slepp = borrower.submit("slepp", Value::Null);
    let jobs: Vec<String> = (0..8).map(|_| borrower.submit("sleep", json!({"ms": 100}))).collect();
    for job in &jobs {
        assert_eq!(borrower.result(job)["STATUS"], "OK");
    }
    let arrivals = || borrower.node.process.stderr.text().contains("WORKER_JOINED");
    wait_until("the log to say that the worker has come over", arrivals);
    // The worker stays at home, although that job is still waiting.
    lender.wait_worker("guest", "IDLE");
    assert_eq!(why(&borrower, "JOB_ID", &slepp), "waits: no worker offers the service `slepp`");
    wait_until("nobody to be borrowed any more", || borrower.ask(&json!({"TASK": "LOANS"}))["BORROWED"] == 0);
    // Many such jobs saturate the master. No peer offers their service, and WHY says so.
    (0..4).for_each(|_| drop(borrower.submit("slepp", Value::Null)));
    let nobody = "1 master known, but none is reachable, has spare capacity and offers slepp";
    wait_until("it to say that nobody offers that", || why(&borrower, "PEER", "hungry").ends_with(nobody));
    assert_eq!(lender.worker("guest").map(|guest| guest["STATUS"].clone()), Some(json!("IDLE")));
    drop(lent);
}

#[test]
fn a_peer_has_never_answered_is_alive_and_is_lost() {
    let port = free_port();
    let address = format!("127.0.0.1:{port}");
    let master = master(&["--peer", &address, "--timeout", "1"]);
    wait_why(&master, "PEER", &address, "UNKNOWN: has never answered; ");
    let peer =
        crate::support::NodeProcess::start_on(port, &["--ephemeral", "--name", "neighbour", "--interval", "0.2"]);
    wait_why(&master, "PEER", &address, "ALIVE: answered ");
    wait_why(&master, "PEER", "neighbour", "ALIVE: ");
    drop(peer);
    wait_why(&master, "PEER", &address, "TIMEOUT: no answer for ");
    let text = why(&master, "PEER", &address);
    assert!(text.contains("the timeout is 1.0 s"), "{text}");
}

#[test]
fn a_name_of_two_workers_is_refused_with_their_ids() {
    let master = master(&[]);
    let ids = ["twin-1", "twin-2"];
    let _workers = ids.map(|id| {
        let mut worker = master.node.client();
        let alive = json!({"WORKER": "ALIVE", "WORKER_UUID": id, "NAME": "twin", "SLOTS": 1, "SERVICES": []});
        worker.ask(&alive.to_string());
        worker
    });
    let (_, error) = crate::support::process::exits(1, &mut master.node.command("why twin"));
    assert!(error.contains("2 workers are called `twin`") && ids.iter().all(|id| error.contains(id)), "{error}");
    master.node.ok("why twin-2");
}

//! Tests the HISTORY task and `mutirao history` with real masters and workers.

use std::collections::BTreeSet;
use std::fs;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::call::broadcast::peer_of;
use crate::support::farm::{TestMaster, worker};
use crate::support::process::{NodeProcess, exits};
use crate::support::wait::wait_for;
use crate::support::web::get;
use crate::support::{FakePeer, wait_until};

fn entries(master: &TestMaster, mut query: Value) -> Vec<Value> {
    query["TASK"] = json!("HISTORY");
    let answer = master.ask(&query);
    answer["ENTRIES"].as_array().unwrap_or_else(|| panic!("{answer}")).clone()
}

/// Standard output and standard error of `mutirao history`.
fn history(master: &TestMaster, options: &[&str]) -> [String; 2] {
    exits(0, master.node.command("history").args(options)).into()
}

fn cancelled_job(master: &TestMaster) -> String {
    let job = master.submit("nobody", json!("private"));
    assert_eq!(master.ask(&json!({"TASK": "CANCEL", "JOB_ID": job}))["STATUS"], "CANCELLED");
    job
}

/// Submits and cancels a job, and waits until its history entry is on disk.
fn stored_job(master: &TestMaster) -> String {
    let job = cancelled_job(master);
    let seq = format!(" [{},", entries(master, json!({"ABOUT": job}))[0]["SEQ"]);
    let has_it = |text: String| text.contains(&seq) && text.ends_with('\n');
    wait_until("the write", || fs::read_to_string(master.state("history").join("jobs.v1.log")).is_ok_and(has_it));
    job
}

#[test]
fn the_history_survives_a_stop_a_kill_and_damage_but_not_fresh() {
    let mut master = TestMaster::start(&[]);
    let _worker = worker(&master, "w1", &[]);
    let failed = master.submit("sleep", json!("soon"));
    master.result(&failed);
    master.node.process.signal(Signal::TERM);
    master.node.process.wait();
    master.crash();
    let [out, err] = history(&master, &["--worker", "w1", "--service", "sleep", "--status", "nok"]);
    assert!(out.contains(&format!("{failed}: sleep.run failed on w1")) && err.is_empty(), "{out}{err}");
    assert_eq!(entries(&master, json!({"STATE": "STOPPING"}))[0]["DETAIL"], "alpha is shutting down");

    let stored = stored_job(&master);
    let unstored = entries(&master, json!({"ABOUT": cancelled_job(&master)})).remove(0);
    master.node.process.kill();
    fs::write(master.state("history").join("events.v1.log"), b"\xff\0\nhalf a li").unwrap();
    master.crash();
    let found = get(master.node.port, &format!("/tasks/history?about={stored}"));
    assert!(found.json()["ENTRIES"][0]["STATE"] == "CANCELLED" && !found.text().contains("private"));
    assert_eq!(entries(&master, json!({"ABOUT": failed})).len(), 1);
    wait_until("an election", || !entries(&master, json!({"KIND": "election", "SINCE": unstored["SEQ"]})).is_empty());

    master.node.process.kill();
    let options = ["--fresh", "--data-dir", master.directory().to_str().unwrap()];
    master.node = NodeProcess::start_on(master.node.port, &options);
    assert_eq!(history(&master, &["--kind", "job"])[0], "nothing found\n");
    assert!(!master.state("history").join("jobs.v1.log").exists());
}

#[test]
#[ignore = "runs 10,000 jobs: .ci/run ignored"]
fn the_last_10000_jobs_are_kept_although_the_queue_keeps_none() {
    let mut master = TestMaster::start(&["--durability", "memory", "--keep-results", "0", "--timeout", "60"]);
    let _worker = worker(&master, "w1", &["--slots", "16"]);
    let mut client = master.node.client();
    let mut jobs = Vec::new();
    for _ in 0..102 {
        let submit = json!({"TASK": "SUBMIT", "SERVICE": "sleep", "PARAMS": 0, "WAIT_MS": 60_000});
        client.send(format!("{submit}\n").repeat(100).as_bytes()).unwrap();
        jobs.extend((0..100).map(|_| format!("{}:", client.json()["JOB_ID"].as_str().unwrap())));
    }
    stored_job(&master);
    master.crash();
    let [out, _] = history(&master, &["--kind", "job", "--limit", "20000"]);
    let words = BTreeSet::from_iter(out.split_whitespace());
    assert_eq!((out.lines().count(), out.matches("succeeded on w1").count()), (10_001, 9999));
    assert!(jobs[300..].iter().all(|job| words.contains(&**job)) && !words.contains(&*jobs[199]));
    assert!(history(&master, &[])[1].contains("older entries"));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_search_merges_the_masters_and_names_a_frozen_and_a_killed_one() {
    let mut far = TestMaster::start(&[]);
    let near = peer_of(&far.address());
    let jobs = [&far, &near, &far].map(cancelled_job);
    let has_all = || {
        let [out, err] = history(&near, &["--kind", "job"]);
        err.is_empty() && jobs.iter().all(|job| out.contains(job))
    };
    wait_until("both histories", has_all);
    far.node.process.signal(Signal::STOP);
    let missing = format!("not searched: alpha at {}: ", far.address());
    wait_until("the silence", || history(&near, &[])[1].starts_with(&missing));
    far.node.process.signal(Signal::CONT);
    wait_until("both histories again", has_all);
    far.node.process.kill();
    let [out, err] = history(&near, &["--kind", "job"]);
    assert!(out.contains(&jobs[1]) && out.lines().count() == 2 && err.starts_with(&missing), "{out}{err}");
}

#[test]
fn a_refusing_peer_is_named_and_bad_filters_are_refused() {
    let unknown = json!({"TASK": "HISTORY", "RESPONSE": "ERROR", "ERROR": "UNKNOWN_TASK", "DETAIL": "no history"});
    let peer = FakePeer::native(&json!([]), move |_: &Value| Some(unknown.clone()));
    let master = peer_of(&peer.address());
    wait_until("its error", || history(&master, &[])[1].contains("no history"));
    for key in ["KIND", "STATE", "LIMIT", "BEFORE", "SINCE"] {
        let answer = master.ask(&json!({"TASK": "HISTORY", key: "x"}));
        assert!(answer["ERROR"] == "BAD_FIELD" && answer["DETAIL"].to_string().contains(key), "{answer}");
    }
}

#[test]
fn a_loan_is_found_on_both_masters_by_its_id_and_its_worker() {
    let owner = TestMaster::start(&["--keep", "0", "--timeout", "60"]);
    let _worker = worker(&owner, "w1", &[]);
    let options = format!("--name beta --capacity 2 --release 1 --hold 0.2 --timeout 60 --peer {}", owner.address());
    let borrower = TestMaster::start(&Vec::from_iter(options.split(' ')));
    (0..5).for_each(|_| _ = borrower.submit("sleep", json!(0)));
    let borrowed = wait_for("the loan", || entries(&owner, json!({"STATE": "WORKER_BORROWED"})).pop());
    assert!(borrowed["DETAIL"].as_str().unwrap().starts_with("w1 of alpha"), "{borrowed}");
    let steps = [("alpha", "LENT"), ("beta", "BORROWED"), ("beta", "RETURNED"), ("alpha", "RETURNED")];
    for (key, value) in [("ABOUT", &borrowed["LOAN_ID"]), ("WORKER", &borrowed["ABOUT"]), ("WORKER", &json!("w1"))] {
        wait_until("all steps of the loan", || {
            let found = entries(&borrower, json!({"KIND": "loan", key: value.as_str().unwrap()}));
            steps.iter().all(|(master, step)| {
                found.iter().any(|entry| entry["MASTER_NAME"] == *master && entry["STATE"] == format!("WORKER_{step}"))
            })
        });
    }
}

/// The kind, name and jobs of each row of `mutirao history --usage --csv`.
fn usage(master: &TestMaster) -> Vec<String> {
    let [out, _] = history(master, &["--usage", "--csv"]);
    out.lines().skip(1).map(|row| row.split(',').take(3).collect::<Vec<_>>().join(" ")).collect()
}

#[test]
fn usage_survives_a_kill_and_the_removal_of_its_batch() {
    let mut master = TestMaster::start(&[]);
    let _worker = worker(&master, "w1", &["--slots", "2"]);
    let submit = json!({"TASK": "SUBMIT", "SERVICE": "sleep", "PARAMS": {"ms": 50}, "BATCH": "b", "OWNER": "ana"});
    let run = |master: &TestMaster| master.result(master.ask(&submit)["JOB_ID"].as_str().unwrap());
    let stored = |master: &TestMaster| fs::read_to_string(master.state("history").join("usage.json"));
    run(&master);
    wait_until("the snapshot", || stored(&master).is_ok_and(|text| text.contains("ana")));
    wait_until("the worker's name", || {
        fs::read_to_string(master.state("history").join("jobs.v1.log")).is_ok_and(|text| text.contains("w1"))
    });
    run(&master);
    master.crash();
    assert_eq!(usage(&master), ["user ana 2", "machine w1 2"]);

    exits(0, master.node.command("batch rm").arg("b"));
    wait_until("the snapshot", || stored(&master).is_ok_and(|text| text.contains(r#""ana",[2,"#)));
    master.crash();
    let [out, err] = history(&master, &["--usage", "--json", "--by", "user"]);
    let accounts = &out.parse::<Value>().unwrap()["ACCOUNTS"];
    assert!(accounts[0]["JOBS"] == 2 && accounts[1].is_null() && err.is_empty(), "{out}{err}");
    assert!(accounts[0]["SLOT_HOURS"].as_f64().unwrap() * 3600.0 > 0.09, "{out}");
    assert!(history(&master, &["--usage", "--until", "2020-01"])[0].ends_with("no jobs ran\n"));
}

#[test]
fn usage_adds_up_the_masters_and_fails_if_one_is_missing() {
    let mut far = TestMaster::start(&[]);
    let _worker = worker(&far, "w1", &[]);
    let near = peer_of(&far.address());
    // The job of `near` runs on a slot that `far` lends.
    for master in [&far, &near] {
        master.result(&master.submit("sleep", json!(0)));
    }
    wait_until("both masters", || usage(&near) == ["user  2", "machine w1 2"]);
    far.node.process.kill();
    let [out, err] = exits(1, near.node.command("history").args(["--usage", "--csv"])).into();
    assert!(out.contains("machine,w1,1,") && err.contains("the totals lack a master"), "{out}{err}");
}

//! Tests job replication by killing real masters and deleting their data directories.

use std::collections::BTreeSet;
use std::fs;

use serde_json::{Value, json};

use crate::support::farm::{TestMaster, worker};
use crate::support::files::joined;
use crate::support::process::succeeds;
use crate::support::site::SecuredDir;
use crate::support::web::get;
use crate::support::{wait_for, wait_until};

const QUICK: [&str; 6] = ["--interval", "0.2", "--timeout", "2", "--lend", "nobody"];

fn master(name: &str, peer: Option<&TestMaster>, options: &[&str]) -> TestMaster {
    let peer: Vec<String> = peer.into_iter().flat_map(|peer| ["--peer".to_owned(), peer.address()]).collect();
    let peer: Vec<&str> = peer.iter().map(String::as_str).collect();
    TestMaster::start(&[&QUICK, &["--name", name][..], &peer, options].concat())
}

/// Submits a replicated command, retrying until a second master is available.
fn submit(master: &TestMaster, key: &str, script: &str) -> String {
    let params = json!({"command": ["sh", "-c", script]});
    let request = json!({"TASK": "SUBMIT", "SERVICE": "shell", "PARAMS": params, "KEY": key, "COPIES": 2});
    wait_for("a second master", || master.ask(&request)["JOB_ID"].as_str().map(str::to_owned))
}

/// Submits ten jobs, each of which writes its key to a new file.
fn submit_many(site: &SecuredDir, master: &TestMaster, prefix: &str) -> Vec<String> {
    let runs = site.path("runs");
    let one = |key: String| submit(master, &key, &format!("echo {key} > $(mktemp {}.XXXXXX)", runs.display()));
    (0..10).map(|nth| one(format!("{prefix}{nth}"))).collect()
}

fn assert_all_succeed(master: &TestMaster, jobs: &[String]) {
    jobs.iter().for_each(|job| assert_eq!(master.result(job)["STATUS"], "OK", "{job}"));
}

fn each_ran_once(site: &SecuredDir, count: usize) {
    let runs = joined(&site.path("."), "runs");
    assert_eq!((runs.lines().count(), runs.lines().collect::<BTreeSet<_>>().len()), (count, count), "{runs}");
}

fn why(master: &TestMaster, job: &str) -> String {
    master.ask(&json!({"TASK": "WHY", "JOB_ID": job})).to_string()
}

/// Kills the master with `kill -9`, and deletes its data directory.
fn destroy(mut master: TestMaster) {
    master.node.process.kill();
}

#[test]
fn jobs_survive_the_loss_of_one_disk_after_the_other() {
    let site = SecuredDir::new();
    let first = master("a", None, &[]);
    let second = master("b", Some(&first), &[]);
    let mut jobs = submit_many(&site, &first, "done");
    let mut first_worker = worker_for(&first, "w1");
    assert_all_succeed(&first, &jobs);
    first_worker.kill();
    jobs.extend(submit_many(&site, &first, "waiting"));
    assert!(why(&second, &jobs[19]).contains("this is a copy of a job of master"), "{}", why(&second, &jobs[19]));
    destroy(first);

    let third = master("c", Some(&second), &[]);
    wait_until("a new copy", || jobs.iter().all(|job| why(&second, job).contains("has a copy\"")));
    destroy(second);

    let _worker = worker_for(&third, "w3");
    assert_all_succeed(&third, &jobs);
    assert_eq!(submit(&third, "waiting9", "false"), jobs[19], "the key still leads to its job");
    each_ran_once(&site, 20);
}

fn worker_for(master: &TestMaster, name: &str) -> crate::support::process::TestProcess {
    let command = &mut crate::support::farm::worker_command(&master.address(), name, &["--allow-exec"]);
    crate::support::process::TestProcess::spawn(command)
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn without_a_second_master_old_jobs_continue_and_new_ones_are_refused() {
    let site = SecuredDir::new();
    let first = master("a", None, &["--copies", "2"]);
    let to = first.address();
    let second = master("b", Some(&first), &[]);
    let jobs = submit_many(&site, &first, "job");
    destroy(second);
    let _worker = worker_for(&first, "w");
    assert_all_succeed(&first, &jobs);
    each_ran_once(&site, 10);
    assert!(why(&first, &jobs[0]).contains("it has no current copy"));
    site.fails(&format!("submit --to {to} sleep.run"), 1, "the job needs 2 copies, but no other master");
    site.ok(&format!("submit --to {to} --copies 1 --wait system.echo 1"));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_master_that_comes_back_learns_what_the_other_one_has_done() {
    let site = SecuredDir::new();
    let mut first = master("a", None, &[]);
    let second = master("b", Some(&first), &[]);
    let mut jobs = submit_many(&site, &first, "job");
    let runs = site.path("runs");
    let go = site.path("go");
    let script =
        format!("echo long > $(mktemp {}.XXXXXX); until test -e {}; do sleep 0.02; done", runs.display(), go.display());
    jobs.push(submit(&first, "long", &script));
    first.node.process.kill();
    let _second_worker = worker_for(&second, "w2");
    assert_all_succeed(&second, &jobs[..10]);
    wait_until("the long job", || joined(&site.path("."), "runs").contains("long"));

    first.crash();
    let _first_worker = worker_for(&first, "w1");
    assert_all_succeed(&first, &jobs[..10]);
    wait_until("the attempt to be known", || why(&first, &jobs[10]).contains("runs it"));
    fs::write(go, "").unwrap();
    assert_all_succeed(&first, &jobs);
    each_ran_once(&site, 11);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn files_and_the_longest_parameters_and_results_are_copied() {
    let site = SecuredDir::new();
    let first = master("a", None, &["--copies", "2"]);
    let to = first.address();
    let second = master("b", Some(&first), &[]);
    let mut first_worker = worker(&first, "w1", &["--allow-exec"]);
    submit(&first, "ready", "true");
    let long = Value::from("x".repeat(60 * 1024 - 2));
    let deep = (0..120).fold(json!(1), |inner, _| json!([inner]));
    let echoes = [long, deep].map(|params| (first.submit("system.echo", params.clone()), params));
    echoes.iter().for_each(|(job, _)| assert_eq!(first.result(job)["STATUS"], "OK"));
    fs::write(site.path("in"), "abc\n".repeat(100_000)).unwrap();
    site.ok(&format!("submit --to {to} --key done shell.run --input in --output-dir seen -- cp in out"));
    fs::create_dir_all(site.path("tree/empty")).unwrap();
    site.ok(&format!("submit --to {to} --key tree shell.run --input tree --wait -- cp -R tree copy"));
    first_worker.kill();
    site.ok(&format!("submit --to {to} --key waiting shell.run --input in -- cp in out"));
    destroy(first);

    let _worker = worker_for(&second, "w2");
    let to = second.address();
    for key in ["done", "waiting"] {
        succeeds(&mut site.command(&format!("job show --to {to} --key {key} --wait --output {key}/out")));
        assert!(fs::read(site.path(key).join("out")).unwrap() == fs::read(site.path("in")).unwrap(), "{key}");
    }
    site.ok(&format!("job show --to {to} --key tree --wait --output-dir saved"));
    assert!(site.path("saved/copy/empty").is_dir());
    echoes.iter().for_each(|(job, params)| assert!(second.result(job)["RESULT"] == *params));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_copy_whose_inputs_an_earlier_release_has_stored_gets_its_outputs() {
    let site = SecuredDir::new();
    let first = master("a", None, &["--copies", "2"]);
    let mut second = master("b", Some(&first), &[]);
    submit(&first, "ready", "true");
    fs::write(site.path("in"), "abc").unwrap();
    site.ok(&format!("submit --to {} --key k --input in -- cp in out", first.address()));
    // No request returns the name of a job's file set, so read it from the job log.
    let segments = fs::read_dir(second.state("jobs")).unwrap().map(|file| fs::read(file.unwrap().path()).unwrap());
    let log = String::from_utf8_lossy(&segments.collect::<Vec<_>>().concat()).into_owned();
    let set = log.split(r#""FILES":""#).nth(1).unwrap().split('"').next().unwrap();

    // Recreate the layout in which release 0.2.0 stores a replica's inputs.
    second.node.process.kill();
    let files = second.state("files");
    fs::remove_dir_all(files.join("+store")).unwrap();
    fs::create_dir_all(files.join(set)).unwrap();
    fs::write(files.join(set).join("in.in.file"), "abc").unwrap();
    second.crash();

    let _worker = worker(&first, "w1", &["--allow-exec"]);
    assert_all_succeed(&first, &[submit(&first, "later", "true")]);
    let state_of_copy = || second.ask(&json!({"TASK": "RESULT", "KEY": "k"}))["STATUS"].clone();
    wait_until("the end of the copy", || state_of_copy() == "OK");
    destroy(first);
    site.ok(&format!("job show --to {} --key k --output out", second.address()));
    assert_eq!(fs::read_to_string(site.path("out")).unwrap(), "abc");
}

#[test]
fn a_master_without_a_disk_stores_no_copies() {
    let first = master("a", None, &[]);
    let second = master("b", Some(&first), &["--durability", "memory"]);
    let request = json!({"TASK": "SUBMIT", "SERVICE": "sleep", "COPIES": 2, "WAIT_MS": 1});
    assert_eq!(second.ask(&request)["ERROR"], "BAD_FIELD");
    let mut waiting = Vec::new();
    wait_until("the refusal", || {
        let mut client = crate::support::client::LineClient::connect(first.node.port).unwrap();
        client.send(format!("{request}\n").as_bytes()).unwrap();
        waiting.push(client);
        first.node.process.stderr.text().contains("cannot store job copies: it keeps its jobs in memory only")
    });
    assert_eq!(first.count("QUEUED"), 0, "nothing was accepted");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_download_is_told_to_try_again_until_a_restarted_master_has_heard_from_the_other() {
    let site = SecuredDir::new();
    let mut first = master("a", None, &["--copies", "2"]);
    let mut second = master("b", Some(&first), &[]);
    let _worker = worker_for(&first, "w");
    submit(&first, "ready", "true");
    fs::write(site.path("in"), "abc").unwrap();
    site.ok(&format!("submit --to {} --key done shell.run --input in --output-dir seen -- cp in out", first.address()));
    let job = first.ask(&json!({"TASK": "RESULT", "KEY": "done"}));
    let target = format!("/results/{}/out", job["JOB_ID"].as_str().unwrap());
    let port = first.node.port;
    let arrives = || {
        let answer = get(port, &target);
        assert!(answer.text() == "abc" || answer.json()["error"] == "BUSY", "{}", answer.text());
        answer.text() == "abc"
    };
    second.node.process.kill();
    first.crash();
    arrives();
    second.crash();
    wait_until("the output", arrives);
}

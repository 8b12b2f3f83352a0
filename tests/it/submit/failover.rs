//! Tests client failover: masters are restarted, suspended and killed while CLI commands and the library wait for jobs.

use std::fs;

use mutirao::{Client, json};
use rustix::process::Signal;

use crate::support::farm::{TestMaster, worker, worker_command};
use crate::support::process::{TestProcess, succeeds};
use crate::support::site::{SecuredDir, wait_for_stderr};
use crate::support::timeouts::LONG;
use crate::support::wait_until;

/// Starts two peered masters that store each job on `copies` masters.
pub(super) fn pair(copies: &str) -> (TestMaster, TestMaster) {
    // With replication, use a short timeout, because a master only takes over replicas after its peer has timed out.
    let timeout = if copies == "1" { LONG } else { "2" };
    let options = ["--interval", "0.2", "--timeout", timeout, "--lend", "nobody", "--copies", copies];
    let first = TestMaster::start(&[&options[..], &["--name", "a"]].concat());
    let second = TestMaster::start(&[&options[..], &["--name", "b", "--peer", &first.address()]].concat());
    first.node.wait_status(&second.address(), "ALIVE");
    second.node.wait_status(&first.address(), "ALIVE");
    (first, second)
}

/// A command that prints `before`, waits for the file `go`, prints 100,000 numbers, and creates the file `done`.
fn gated(site: &SecuredDir) -> String {
    let dir = site.path("");
    format!("cd {}; echo before; until test -e go; do sleep 0.02; done; seq 100000; touch done", dir.display())
}

fn submit_gated(site: &SecuredDir, master: &TestMaster) -> TestProcess {
    let line = format!("submit --to {} --wait shell.run -- sh -c", master.address());
    let client = TestProcess::spawn(site.command(&line).arg(gated(site)));
    wait_until("the first line", || client.stdout.lines() == ["before"]);
    client
}

fn ends_with_all_output(mut client: TestProcess) {
    assert_eq!(client.wait().0.code(), Some(0), "{}", client.stderr.text());
    wait_until("the last line", || client.stdout.lines().last().is_some_and(|line| line == "100000"));
    assert_eq!(client.stdout.lines().len(), 100_001);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn output_is_complete_although_the_worker_is_back_before_the_client() {
    let site = SecuredDir::new();
    let mut master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &["--allow-exec"]);
    let client = submit_gated(&site, &master);
    client.signal(Signal::STOP);
    master.crash();
    fs::write(site.path("go"), "").unwrap();
    wait_until("the worker", || master.count("RUNNING") + master.count("OK") == 1);
    client.signal(Signal::CONT);
    ends_with_all_output(client);
}

#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn a_wait_continues_at_the_replica_when_its_master_falls_silent() {
    let site = SecuredDir::new();
    let (first, second) = pair("2");
    let mut first_worker = worker(&first, "w1", &["--allow-exec"]);
    let client = submit_gated(&site, &first);
    first.node.process.signal(Signal::STOP);
    first_worker.kill();
    wait_for_stderr(&client, "waits: ");
    let _second_worker = TestProcess::spawn(&mut worker_command(&second.address(), "w2", &["--allow-exec"]));
    fs::write(site.path("go"), "").unwrap();
    ends_with_all_output(client);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn each_collects_the_jobs_of_a_lost_master_from_their_copies() {
    let site = SecuredDir::new();
    let (mut first, second) = pair("2");
    fs::write(site.path("inputs"), "1\n2\n3\n").unwrap();
    let inputs = fs::File::open(site.path("inputs")).unwrap();
    let line = format!("each --to {} --batch b echo", first.address());
    let mut each = TestProcess::spawn_reading(&mut site.command(&line), inputs.into());
    wait_until("the jobs", || first.count("QUEUED") == 3);
    assert!(site.ok(&format!("batch show b --to {}", second.address())).contains("0 of 3 ended"), "copies count once");
    // A new master without the jobs answers at the same address.
    first.node.process.kill();
    let empty = tempfile::tempdir().unwrap();
    let _stranger = TestMaster::run(first.node.port, empty.path(), &["--group".to_owned(), "other".to_owned()]);
    let _worker = worker(&second, "w", &["--allow-exec"]);
    assert_eq!(each.wait().0.code(), Some(0), "{}", each.stderr.text());
    wait_for_stderr(&each, "3 OK, 0 failed");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn any_master_serves_a_job_by_its_id_its_key_and_its_batch() {
    let site = SecuredDir::new();
    let (first, second) = pair("1");
    let here = first.address();
    let there = second.address();
    let id = site.ok(&format!("submit --to {here} --key k --batch b system.echo 1"));
    let id = id.split(' ').next().unwrap();
    site.ok(&format!("submit --to {there} --batch b system.echo 2"));
    assert!(site.ok(&format!("submit --to {there},{here} --key k system.echo 1")).starts_with(id), "no second job");
    assert!(site.ok(&format!("why --to {there} {id}")).starts_with("job: "));
    assert!(site.ok(&format!("batch show b --to {there}")).contains("0 of 2 ended"));
    fs::write(site.path("jobs"), r#"{"SERVICE":"system","METHOD":"echo","KEY":"k"}"#).unwrap();
    site.ok(&format!("submit --to {there},{here} --file jobs"));
    assert_eq!(second.count("QUEUED"), 1, "a key in a file makes no second job either");
    let _workers = [worker(&first, "w1", &[]), worker(&second, "w2", &[])];
    assert_eq!(site.ok(&format!("job show --to {there} --key k --wait")), "1\n");
    let mut results: Vec<char> = site.ok(&format!("batch results b --wait --to {there}")).chars().collect();
    results.sort_unstable();
    assert_eq!(results, ['\n', '\n', '1', '2']);
    site.ok(&format!("submit --to {here} --key late --delay 1h sleep"));
    assert!(site.ok(&format!("job cancel --to {there} --key late")).contains("CANCELLED"));
    site.fails(&format!("job show --to {there} --key none --wait"), 1, "NOT_FOUND");
}

#[test]
fn commands_and_the_library_fail_over_to_another_master() {
    let site = SecuredDir::new();
    let (mut first, second) = pair("2");
    let mut client = Client::new(first.address()).unwrap();
    let job = client.submit("system.echo", json!(7)).unwrap();
    first.node.process.kill();
    let _worker = worker(&second, "w", &[]);
    assert_eq!(client.wait(&job).unwrap(), json!(7));
    let both = format!("{},{}", first.address(), second.address());
    for line in ["status", "loan ls --local", "job ls --local", "submit --copies 1 --wait system.echo 1"] {
        succeeds(site.command(line).env("NODE_TO", &both));
    }
    site.fails(&format!("member leave --to {both}"), 1, "nothing is listening");
    assert_eq!(site.ok(&format!("job show {job} --to {} --to {}", first.address(), second.address())), "7\n");
}

#[test]
fn a_local_file_is_not_replaced_by_an_output_that_does_not_exist() {
    let site = SecuredDir::new();
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &["--allow-exec"]);
    let to = master.address();
    fs::write(site.path("report"), "yesterday").unwrap();
    site.fails(&format!("submit --to {to} shell.run --output report -- true"), 1, "wrote no such file");
    assert_eq!(fs::read_to_string(site.path("report")).unwrap(), "yesterday");

    let id = site.ok(&format!("submit --to {to} --batch b shell.run --input report -- cp report copy"));
    site.ok(&format!("batch results b --to {to} --wait --output-dir out"));
    let copy = site.path("out").join(id.split(' ').next().unwrap()).join("files/copy");
    assert_eq!(fs::read_to_string(copy).unwrap(), "yesterday");
}

//! One table of cases for every way to submit a job. Each runs a line for the shell in the batch `b`, with the input
//! `runs/a.csv`.

use std::io::{self, PipeWriter, Write};
use std::{fs, thread};

use mutirao::{Client, JobOptions, ServiceName, Submit, json};
use serde_json::Value;

use super::failover::pair;
use crate::support::farm::{Master, worker};
use crate::support::process::Process;
use crate::support::site::Site;
use crate::support::{wait_for, wait_until};

/// Waits for the job. Returns whether it is OK, and the line that it has printed.
type Ending = Box<dyn FnOnce() -> (bool, String)>;

/// Submits a line to the masters with these addresses, as an update if it can.
type Entrance = fn(&Site, &str, &str) -> Ending;

fn command(site: &Site, to: &str, name: &str, words: &[&str]) -> Ending {
    let line = format!("{name} --to {to} --batch b --update --input runs/a.csv");
    let mut process = Process::spawn(site.command(&line).args(words));
    Box::new(move || {
        let is_ok = process.wait().0.success();
        eprintln!("{}", process.stderr.text());
        (is_ok, wait_for("the output", || process.stdout.lines().pop()))
    })
}

fn printed(result: &Value) -> String {
    result["STDOUT"].as_str().unwrap_or_else(|| panic!("{result}")).trim_end().to_owned()
}

fn submit(site: &Site, to: &str, line: &str) -> Ending {
    command(site, to, "submit", &["--wait", "--", "sh", "-c", line])
}

fn each(site: &Site, to: &str, line: &str) -> Ending {
    command(site, to, "each", &[&format!(": {{}}; {line}"), ":::", "1"])
}

fn file(site: &Site, to: &str, line: &str) -> Ending {
    fs::write(site.path("jobs"), json!({"SERVICE": "shell", "PARAMS": {"line": line}}).to_string()).unwrap();
    let ending = command(site, to, "submit", &["--wait", "--file", "jobs"]);
    Box::new(|| {
        let (is_ok, row) = ending();
        (is_ok, printed(&row.parse::<Value>().unwrap()["RESULT"]))
    })
}

fn library(site: &Site, to: &str, line: &str) -> Ending {
    let mut client = Client::new(to).unwrap();
    let mut options = JobOptions::default();
    let _upload = client.upload(&[&site.path("runs")], &mut options).unwrap();
    let job = Submit::to("shell.run", &json!({"line": line})).unwrap();
    let (ids, _) = client.update_batch(&ServiceName::new("b").unwrap(), [(job, options)]).unwrap();
    let waiting = thread::spawn(move || client.wait(&ids[0]));
    Box::new(|| {
        wait_until("the result", || waiting.is_finished());
        match waiting.join().unwrap() {
            Ok(result) => (true, printed(&result)),
            Err(mutirao::Error::Job(job)) => (false, printed(&job.result.unwrap().value())),
            Err(error) => panic!("{error}"),
        }
    })
}

fn bridge(site: &Site, to: &str, line: &str) -> Ending {
    let mut bridge = Bridge::start(site, to);
    bridge.submit("job", line);
    Box::new(|| {
        let job = bridge.heard("ID", "job");
        bridge.end();
        (job["STATUS"] == "OK", printed(&job["RESULT"]))
    })
}

struct Bridge {
    process: Process,
    requests: PipeWriter,
}

impl Bridge {
    fn start(site: &Site, to: &str) -> Bridge {
        let (input, mut requests) = io::pipe().unwrap();
        writeln!(requests, "{}", json!({"TASK": "UPLOAD", "ID": "files", "PATHS": [site.path("runs")]})).unwrap();
        let line = format!("tool bridge --to {to} --batch b");
        Bridge { process: Process::spawn_reading(&mut site.command(&line), input.into()), requests }
    }

    fn submit(&mut self, key: &str, line: &str) {
        let job = json!({
            "TASK": "SUBMIT", "ID": key, "KEY": key, "SERVICE": "shell", "PARAMS": {"line": line}, "BATCH": "b",
            "FILES": self.heard("ID", "files")["SET"], "TREE": true, "WAIT_MS": 3_600_000,
        });
        writeln!(self.requests, "{job}").unwrap();
    }

    fn heard(&self, key: &str, value: &str) -> Value {
        let lines = || self.process.stdout.lines().into_iter().map(|line| line.parse::<Value>().unwrap());
        wait_for(value, || lines().find(|line| line[key] == value))
    }

    fn end(mut self) {
        writeln!(self.requests).unwrap();
        self.process.wait();
    }
}

/// A site with the input, and a line that prints that and notes each of its starts.
fn prepared() -> (Site, String) {
    let site = Site::new();
    fs::create_dir(site.path("runs")).unwrap();
    fs::write(site.path("runs/a.csv"), "first\n").unwrap();
    let line = format!("echo >> {}; cat runs/a.csv", site.path("starts").display());
    (site, line)
}

fn starts(site: &Site) -> usize {
    fs::read(site.path("starts")).unwrap_or_default().len()
}

fn an_input_is_where_the_command_names_it_and_the_batch_ends_complete(enter: Entrance) {
    let (site, line) = prepared();
    let master = Master::start(&[]);
    let _worker = worker(&master, "w", &["--allow-exec"]);
    assert_eq!(enter(&site, &master.address(), &line)(), (true, "first".into()));
    assert_eq!(master.node.ok("batch results b"), "first\n");
}

fn a_failure_is_reported_with_its_output(enter: Entrance) {
    let (site, line) = prepared();
    let master = Master::start(&[]);
    let _worker = worker(&master, "w", &["--allow-exec"]);
    assert_eq!(enter(&site, &master.address(), &format!("{line}; exit 3"))(), (false, "first".into()));
    assert_eq!(starts(&site), 1);
}

fn a_job_runs_once_although_its_master_restarts(enter: Entrance) {
    let (site, line) = prepared();
    let mut master = Master::start(&[]);
    let go = site.path("go");
    let _worker = worker(&master, "w", &["--allow-exec"]);
    let ending =
        enter(&site, &master.address(), &format!("{line}; until test -e {}; do sleep 0.02; done", go.display()));
    wait_until("the start", || starts(&site) == 1);
    master.wait_until_worker_of_attempt_is_stored();
    master.crash();
    fs::write(go, "").unwrap();
    assert_eq!((ending(), starts(&site)), ((true, "first".into()), 1));
}

fn the_result_comes_from_the_copy_when_the_master_is_lost(enter: Entrance) {
    let (site, line) = prepared();
    let (mut first, second) = pair("2");
    let ending = enter(&site, &first.address(), &line);
    wait_until("the copy", || second.count("DELAYED") == 1);
    first.node.process.kill();
    let _worker = worker(&second, "w", &["--allow-exec"]);
    assert_eq!((ending(), starts(&site)), ((true, "first".into()), 1));
}

fn a_named_master_that_is_down_is_passed_over(enter: Entrance) {
    let (site, line) = prepared();
    let (mut first, second) = pair("1");
    first.node.process.kill();
    let _worker = worker(&second, "w", &["--allow-exec"]);
    assert_eq!(enter(&site, &format!("{},{}", first.address(), second.address()), &line)(), (true, "first".into()));
}

fn an_update_runs_the_job_again_only_after_an_edit(enter: Entrance) {
    let (site, line) = prepared();
    let master = Master::start(&[]);
    let _worker = worker(&master, "w", &["--allow-exec"]);
    for (content, count) in [("first", 1), ("first", 1), ("second", 2)] {
        fs::write(site.path("runs/a.csv"), format!("{content}\n")).unwrap();
        assert_eq!((enter(&site, &master.address(), &line)(), starts(&site)), ((true, content.into()), count));
    }
    assert_eq!(master.node.ok("batch results b"), "second\n");
}

/// Makes a test of each case for each of its entrances.
macro_rules! table {
    ($($case:ident: $($entrance:ident)+;)+) => {$(
        mod $case {$(
            #[test]
            fn $entrance() {
                super::$case(super::$entrance);
            }
        )+}
    )+};
}

table! {
    an_input_is_where_the_command_names_it_and_the_batch_ends_complete: submit file each library bridge;
    a_failure_is_reported_with_its_output: submit file each library bridge;
    a_job_runs_once_although_its_master_restarts: submit file each library bridge;
    the_result_comes_from_the_copy_when_the_master_is_lost: submit file each library bridge;
    a_named_master_that_is_down_is_passed_over: submit file each library bridge;
    // The bridge has no updates.
    an_update_runs_the_job_again_only_after_an_edit: submit file each library;
}

#[test]
fn each_job_of_a_file_finds_the_inputs_where_it_expects_them() {
    let (site, _) = prepared();
    let master = Master::start(&[]);
    let _worker = worker(&master, "w", &["--allow-exec", "--slots", "1"]);
    let lines = [
        "cmp a.csv runs/a.csv && cat a.csv",
        "cat",
        "cat $INPUT",
        "mkdir runs && mv a.csv runs/a.csv && cat runs/a.csv",
        "cat ./runs/a.csv",
    ];
    let jobs = lines.map(|line| json!({"SERVICE": "shell", "PARAMS": {"line": line}}).to_string());
    fs::write(site.path("jobs"), jobs.join("\n")).unwrap();
    site.ok(&format!("submit --to {} --batch b --wait --input runs/a.csv --file jobs", master.address()));
    assert_eq!(master.node.ok("batch results b"), "first\n".repeat(lines.len()));
}

#[test]
fn the_bridge_takes_new_jobs_and_their_files_to_another_master_but_doubles_no_job() {
    let (site, line) = prepared();
    let (mut first, second) = pair("1");
    let mut bridge = Bridge::start(&site, &first.address());
    bridge.submit("before", &line);
    wait_until("the job", || first.count("QUEUED") == 1);
    first.node.process.kill();
    bridge.heard("EVENT", "AWAY");
    assert!(!bridge.process.stdout.text().contains("MOVED"), "the other master has no worker yet");
    bridge.submit("after", &line);
    let _second_worker = worker(&second, "w2", &["--allow-exec"]);
    assert_eq!(printed(&bridge.heard("ID", "after")["RESULT"]), "first");
    assert_eq!(starts(&site), 1);
    first.crash();
    let _first_worker = worker(&first, "w1", &["--allow-exec"]);
    assert_eq!(printed(&bridge.heard("ID", "before")["RESULT"]), "first");
    assert_eq!(starts(&site), 2);
}

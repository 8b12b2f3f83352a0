//! `node submit --file` with real processes: what it says while it waits, and that a file which was interrupted is
//! submitted to the end, each job once.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;
use tempfile::TempDir;

use crate::support::farm::{Master, worker};
use crate::support::process::{Process, command};
use crate::support::wait_until;

/// A file of jobs, and a directory for what is kept about it.
struct Batch {
    directory: TempDir,
}

impl Batch {
    fn new(text: impl AsRef<[u8]>) -> Batch {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("jobs"), text).unwrap();
        Batch { directory }
    }

    fn submit(&self, master: &Master, options: &[&str]) -> Command {
        let file: &Path = &self.directory.path().join("jobs");
        let mut command = command(["submit", "--to", &master.address(), "--file"]);
        command.arg(file).args(options).env("XDG_STATE_HOME", self.directory.path().join("state"));
        command
    }

    /// What it says on both outputs, and whether it ended well.
    fn run(&self, master: &Master, options: &[&str]) -> (bool, String) {
        let ran = self.submit(master, options).stdin(Stdio::null()).output().unwrap();
        (ran.status.success(), String::from_utf8([ran.stdout, ran.stderr].concat()).unwrap())
    }
}

fn jobs(count: usize) -> String {
    "{\"SERVICE\":\"sleep\",\"PARAMS\":{\"ms\":1}}\n".repeat(count)
}

#[test]
fn a_file_of_jobs_is_submitted_in_one_go_and_as_a_whole_each_time() {
    let master = Master::start(&[]);
    let batch = Batch::new(jobs(5000));
    for times in 1..=2 {
        let (fine, said) = batch.run(&master, &[]);
        assert!(fine && said.starts_with("5000 accepted in "), "{said}");
        assert_eq!(master.count("QUEUED"), times * 5000);
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_full_queue_is_told_and_after_kill_9_only_the_rest_is_submitted() {
    let master = Master::start(&["--max-jobs", "5"]);
    let batch = Batch::new(jobs(9));
    let mut first = Process::spawn(&mut batch.submit(&master, &[]));
    wait_until("it to say what it waits for", || {
        let said = first.stderr.text();
        said.contains("waiting:") && said.contains("the queue is full") && said.contains("5 of 9 jobs are accepted")
    });
    first.kill();
    let _worker = worker(&master, "w1", &["--slots", "2"]);
    wait_until("the accepted jobs to end", || master.count("OK") == 5);
    let (fine, said) = batch.run(&master, &[]);
    assert!(fine && said.contains("5 of 9 jobs were already accepted") && said.contains("4 accepted in "), "{said}");
    wait_until("each job to be done once", || master.count("OK") == 9);
    assert!(batch.run(&master, &[]).0);
    wait_until("the file to run as a whole again", || master.count("OK") == 18);
}

#[cfg(unix)]
#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn ctrl_c_tells_how_many_jobs_were_accepted_and_again_submits_all() {
    let master = Master::start(&["--max-jobs", "5"]);
    let batch = Batch::new(jobs(9));
    let mut first = Process::spawn(&mut batch.submit(&master, &[]));
    wait_until("the queue to be full", || master.count("QUEUED") == 5 && first.stderr.text().contains("waiting:"));
    first.signal(rustix::process::Signal::INT);
    assert_eq!(first.wait().0.code(), Some(130));
    wait_until("the last words", || first.stderr.text().contains("interrupted: 5 of 9 jobs were accepted"));
    let _worker = worker(&master, "w1", &["--slots", "2"]);
    wait_until("the accepted jobs to end", || master.count("OK") == 5);
    let (fine, said) = batch.run(&master, &["--again"]);
    assert!(fine && said.contains("9 accepted in "), "{said}");
    wait_until("all jobs to run again", || master.count("OK") == 14);
}

#[test]
fn a_master_that_has_lost_its_jobs_gets_all_of_them_again() {
    let mut master = Master::start(&["--max-jobs", "5", "--durability", "memory"]);
    let batch = Batch::new(jobs(9));
    let mut first = Process::spawn(&mut batch.submit(&master, &[]));
    wait_until("the queue to be full", || master.count("QUEUED") == 5);
    first.kill();
    master.crash();
    assert_eq!(master.count("QUEUED"), 0);
    let _worker = worker(&master, "w1", &["--slots", "2"]);
    let (fine, said) = batch.run(&master, &[]);
    assert!(fine && said.starts_with("9 accepted in "), "{said}");
    wait_until("all jobs to be done", || master.count("OK") == 9);
}

/// The lines of standard output as JSON, by where their jobs stand in the file.
fn results(stdout: &[u8]) -> BTreeMap<u64, Value> {
    let lines = str::from_utf8(stdout).unwrap().lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    lines.map(|line| (line["LINE"].as_u64().unwrap(), line)).collect()
}

#[test]
fn waiting_prints_a_line_of_json_for_each_job_and_fails_if_one_of_them_did() {
    let master = Master::start(&[]);
    let _worker = worker(&master, "w1", &["--slots", "2"]);
    let good = "{\"SERVICE\":\"sleep\",\"PARAMS\":{\"ms\":300}}\n\n{\"SERVICE\":\"system.echo\",\"PARAMS\":{\"z\":1.50, \"a\":[ ]},\"KEY\":\"k\"}\n";
    let ran = Batch::new(good).submit(&master, &["--wait"]).output().unwrap();
    assert_eq!(ran.status.code(), Some(0), "{ran:?}");
    let ended = results(&ran.stdout);
    assert_eq!(ended.keys().collect::<Vec<_>>(), [&1, &3]);
    assert_eq!((&ended[&1]["STATUS"], &ended[&3]["KEY"]), (&"OK".into(), &"k".into()));
    let text = String::from_utf8(ran.stdout).unwrap();
    assert!(text.contains("\"RESULT\":{\"z\":1.50, \"a\":[ ]}}\n"), "byte for byte: {text}");
    let bad = "{\"SERVICE\":\"sleep\"}\n{\"SERVICE\":\"primes.count\",\"PARAMS\":{\"n\":\"x\"}}\n";
    let ran = Batch::new(bad).submit(&master, &["--wait"]).output().unwrap();
    assert_eq!((ran.status.code(), &results(&ran.stdout)[&2]["STATUS"]), (Some(1), &"NOK".into()), "{ran:?}");
}

#[test]
#[ignore = "slow: runs 1,500 jobs"]
fn waiting_goes_on_with_the_same_command_and_no_job_runs_twice() {
    let master = Master::start(&[]);
    let batch = Batch::new(jobs(1500));
    let ran = batch.submit(&master, &["--wait=0.1"]).output().unwrap();
    assert_eq!((ran.status.code(), results(&ran.stdout).len()), (Some(6), 1500), "none has ended: {:?}", ran.status);
    let said = String::from_utf8(ran.stderr).unwrap();
    assert!(said.contains("line 1: no worker offers the service `sleep`"), "{said}");
    let _worker = worker(&master, "w1", &["--slots", "8"]);
    let ran = batch.submit(&master, &["--wait"]).output().unwrap();
    let ended = results(&ran.stdout);
    assert!(ran.status.success() && ended.len() == 1500 && ended.values().all(|job| job["STATUS"] == "OK"));
    assert_eq!(master.count("OK"), 1500);
}

#[test]
fn a_service_that_nobody_offers_is_told_at_once_and_the_job_is_queued() {
    let master = Master::start(&[]);
    let submit = |service: &str| {
        let ran = command(["submit", "--to", &master.address(), service]).output().unwrap();
        assert!(ran.status.success() && String::from_utf8(ran.stdout).unwrap().ends_with(" QUEUED\n"));
        String::from_utf8(ran.stderr).unwrap()
    };
    assert!(submit("slepp").starts_with("note: no worker offers the service `slepp`; "));
    let _worker = worker(&master, "w1", &["--slots", "1"]);
    assert_eq!(submit("sleep"), "");
    wait_until("the job that has a worker to start", || master.count("QUEUED") == 1);
}

#[test]
fn files_of_other_programs_are_read_or_refused_with_one_cause() {
    let master = Master::start(&[]);
    let pretty = "[\r\n  {\r\n    \"SERVICE\": \"sleep\"\r\n  },\r\n  {\r\n    \"SERVICE\": \"sleep\"\r\n  }\r\n]\r\n";
    let utf16: Vec<u8> = format!("\u{feff}{pretty}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert!(Batch::new(utf16).run(&master, &[]).0);
    assert_eq!(master.count("QUEUED"), 2);
    let (fine, said) = Batch::new(pretty.replace("},", "}")).run(&master, &[]);
    assert!(!fine && said.contains("line 5: not JSON") && said.contains("the array that begins on line 1"), "{said}");
    assert_eq!(said.lines().count(), 2, "{said}");
}

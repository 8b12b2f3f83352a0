//! Tests `mutirao submit --file` with real processes: its progress messages, and that an interrupted submission resumes
//! without losing or duplicating jobs.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;
use tempfile::TempDir;

use crate::support::farm::{TestMaster, worker};
use crate::support::process::{TestProcess, command};
use crate::support::wait_until;

/// A file of jobs, and a directory for the client's state.
struct JobFileFixture {
    directory: TempDir,
}

impl JobFileFixture {
    fn new(text: impl AsRef<[u8]>) -> JobFileFixture {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("jobs"), text).unwrap();
        JobFileFixture { directory }
    }

    fn submit(&self, master: &TestMaster, options: &[&str]) -> Command {
        let file: &Path = &self.directory.path().join("jobs");
        let mut command = command(["submit", "--to", &master.address(), "--file"]);
        command.arg(file).args(options).env("XDG_STATE_HOME", self.directory.path().join("state"));
        command
    }

    /// Submits the file. Returns whether the command succeeded, and both of its outputs.
    fn run(&self, master: &TestMaster, options: &[&str]) -> (bool, String) {
        let ran = self.submit(master, options).stdin(Stdio::null()).output().unwrap();
        (ran.status.success(), String::from_utf8([ran.stdout, ran.stderr].concat()).unwrap())
    }
}

fn jobs(count: usize) -> String {
    "{\"SERVICE\":\"sleep\",\"PARAMS\":{\"ms\":1}}\n".repeat(count)
}

#[test]
fn a_file_of_jobs_is_submitted_in_one_go_and_as_a_whole_each_time() {
    let master = TestMaster::start(&[]);
    let batch = JobFileFixture::new(jobs(5000));
    for times in 1..=2 {
        let (fine, output) = batch.run(&master, &[]);
        assert!(fine && output.starts_with("5000 accepted in "), "{output}");
        assert_eq!(master.count("QUEUED"), times * 5000);
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_full_queue_is_reported_and_after_kill_9_only_the_rest_is_submitted() {
    let master = TestMaster::start(&["--max-jobs", "5"]);
    let batch = JobFileFixture::new(jobs(9));
    let mut first = TestProcess::spawn(&mut batch.submit(&master, &[]));
    wait_until("it to say what it waits for", || {
        let output = first.stderr.text();
        output.contains("waiting:")
            && output.contains("the queue is full")
            && output.contains("5 of 9 jobs are accepted")
    });
    first.kill();
    let _worker = worker(&master, "w1", &["--slots", "2"]);
    wait_until("the accepted jobs to end", || master.count("OK") == 5);
    let (fine, output) = batch.run(&master, &[]);
    assert!(
        fine && output.contains("5 of 9 jobs were already accepted") && output.contains("4 accepted in "),
        "{output}"
    );
    wait_until("each job to be done once", || master.count("OK") == 9);
    assert!(batch.run(&master, &[]).0);
    wait_until("the file to run as a whole again", || master.count("OK") == 18);
}

#[cfg(unix)]
#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn ctrl_c_tells_how_many_jobs_were_accepted_and_again_submits_all() {
    let master = TestMaster::start(&["--max-jobs", "5"]);
    let batch = JobFileFixture::new(jobs(9));
    let mut first = TestProcess::spawn(&mut batch.submit(&master, &[]));
    wait_until("the queue to be full", || master.count("QUEUED") == 5 && first.stderr.text().contains("waiting:"));
    first.signal(rustix::process::Signal::INT);
    assert_eq!(first.wait().0.code(), Some(130));
    wait_until("the last words", || first.stderr.text().contains("interrupted: 5 of 9 jobs were accepted"));
    let _worker = worker(&master, "w1", &["--slots", "2"]);
    wait_until("the accepted jobs to end", || master.count("OK") == 5);
    let (fine, output) = batch.run(&master, &["--again"]);
    assert!(fine && output.contains("9 accepted in "), "{output}");
    wait_until("all jobs to run again", || master.count("OK") == 14);
}

#[test]
fn a_master_that_has_lost_its_jobs_gets_all_of_them_again() {
    let mut master = TestMaster::start(&["--max-jobs", "5", "--durability", "memory"]);
    let batch = JobFileFixture::new(jobs(9));
    let mut first = TestProcess::spawn(&mut batch.submit(&master, &[]));
    wait_until("the queue to be full", || master.count("QUEUED") == 5);
    first.kill();
    master.crash();
    assert_eq!(master.count("QUEUED"), 0);
    let _worker = worker(&master, "w1", &["--slots", "2"]);
    let (fine, output) = batch.run(&master, &[]);
    assert!(fine && output.starts_with("9 accepted in "), "{output}");
    wait_until("all jobs to be done", || master.count("OK") == 9);
}

/// The JSON lines of standard output, keyed by the job's line number in the file.
fn results(stdout: &[u8]) -> BTreeMap<u64, Value> {
    let lines = str::from_utf8(stdout).unwrap().lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    lines.map(|line| (line["LINE"].as_u64().unwrap(), line)).collect()
}

#[test]
fn waiting_prints_a_line_of_json_for_each_job_and_fails_if_one_of_them_did() {
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w1", &["--slots", "2"]);
    let good = "{\"SERVICE\":\"sleep\",\"PARAMS\":{\"ms\":300}}\n\n{\"SERVICE\":\"system.echo\",\"PARAMS\":{\"z\":1.50, \"a\":[ ]},\"KEY\":\"k\"}\n";
    let ran = JobFileFixture::new(good).submit(&master, &["--wait"]).output().unwrap();
    assert_eq!(ran.status.code(), Some(0), "{ran:?}");
    let ended = results(&ran.stdout);
    assert_eq!(ended.keys().collect::<Vec<_>>(), [&1, &3]);
    assert_eq!((&ended[&1]["STATUS"], &ended[&3]["KEY"]), (&"OK".into(), &"k".into()));
    let text = String::from_utf8(ran.stdout).unwrap();
    assert!(text.contains("\"RESULT\":{\"z\":1.50, \"a\":[ ]}}\n"), "byte for byte: {text}");
    let bad = "{\"SERVICE\":\"sleep\"}\n{\"SERVICE\":\"primes.count\",\"PARAMS\":{\"n\":\"x\"}}\n";
    let ran = JobFileFixture::new(bad).submit(&master, &["--wait"]).output().unwrap();
    assert_eq!((ran.status.code(), &results(&ran.stdout)[&2]["STATUS"]), (Some(1), &"NOK".into()), "{ran:?}");
}

#[test]
#[ignore = "runs 1,500 jobs: .ci/run ignored"]
fn the_same_command_resumes_waiting_and_no_job_runs_twice() {
    let master = TestMaster::start(&[]);
    let batch = JobFileFixture::new(jobs(1500));
    let ran = batch.submit(&master, &["--wait=0.1"]).output().unwrap();
    assert_eq!((ran.status.code(), results(&ran.stdout).len()), (Some(6), 1500), "none has ended: {:?}", ran.status);
    let output = String::from_utf8(ran.stderr).unwrap();
    assert!(output.contains("line 1: no worker offers the service `sleep`"), "{output}");
    let _worker = worker(&master, "w1", &["--slots", "8"]);
    let ran = batch.submit(&master, &["--wait"]).output().unwrap();
    let ended = results(&ran.stdout);
    assert!(ran.status.success() && ended.len() == 1500 && ended.values().all(|job| job["STATUS"] == "OK"));
    assert_eq!(master.count("OK"), 1500);
}

#[test]
fn files_of_other_programs_are_read_or_refused_with_one_cause() {
    let master = TestMaster::start(&[]);
    let pretty = "[\r\n  {\r\n    \"SERVICE\": \"sleep\"\r\n  },\r\n  {\r\n    \"SERVICE\": \"sleep\"\r\n  }\r\n]\r\n";
    let utf16: Vec<u8> = format!("\u{feff}{pretty}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert!(JobFileFixture::new(utf16).run(&master, &[]).0);
    assert_eq!(master.count("QUEUED"), 2);
    let (fine, output) = JobFileFixture::new(pretty.replace("},", "}")).run(&master, &[]);
    assert!(
        !fine && output.contains("line 5: not JSON") && output.contains("the array that begins on line 1"),
        "{output}"
    );
    assert_eq!(output.lines().count(), 2, "{output}");
}

//! Tests batches, job records and queues through the CLI, with a real master and worker.

use std::fs::{self, File};
use std::process::{Command, Output};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::farm::{TestMaster, worker, worker_command};
use crate::support::process::{TestProcess, command};
use crate::support::shell::words;
use crate::support::wait_until;

/// A master, and a working directory for running CLI commands against it.
pub(super) struct CliFixture {
    pub(super) master: TestMaster,
    pub(super) directory: TempDir,
}

impl CliFixture {
    pub(super) fn new(options: &[&str]) -> CliFixture {
        let master = TestMaster::start(&[&["--retry-pause", "0.01"], options].concat());
        CliFixture { master, directory: tempfile::tempdir().unwrap() }
    }

    pub(super) fn worker(&self, slots: &str) -> TestProcess {
        TestProcess::spawn(&mut worker_command(&self.master.address(), "w", &["--allow-exec", "--slots", slots]))
    }

    pub(super) fn command(&self, words: &[impl AsRef<std::ffi::OsStr>]) -> Command {
        let here = self.directory.path();
        let mut node = command(words);
        node.env("NODE_TO", self.master.address()).env("XDG_STATE_HOME", here).current_dir(here);
        node
    }

    fn run(&self, words: &[impl AsRef<std::ffi::OsStr>], input: &[u8]) -> Output {
        // A file in the jobs' directory would be an edit, after which no run is resumed.
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, input).unwrap();
        self.command(words).stdin(File::open(&file).unwrap()).output().unwrap()
    }

    /// Runs a command, asserts its exit code, and returns its stdout and stderr.
    pub(super) fn exits(&self, code: i32, line: &str, input: &str) -> (String, String) {
        let output = self.run(&words(line), input.as_bytes());
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        (String::from_utf8(output.stdout).unwrap(), String::from_utf8(output.stderr).unwrap())
    }

    pub(super) fn node(&self, line: &str) -> String {
        self.exits(0, line, "").0
    }

    pub(super) fn jobs(&self, filters: &str) -> Vec<Value> {
        let output = self.run(&words(&format!("job ls --local --json {filters}")), b"");
        // A batch or queue without jobs does not exist.
        let errors = String::from_utf8_lossy(&output.stderr);
        let is_unknown = errors.contains("no batch `") || errors.contains("no queue `");
        assert!(output.status.success() || is_unknown, "{filters}: {output:?}");
        let pages = String::from_utf8(output.stdout).unwrap();
        let jobs = |line| serde_json::from_str::<Value>(line).unwrap()["JOBS"].as_array().unwrap().clone();
        pages.lines().flat_map(jobs).collect()
    }

    fn id(&self, filters: &str) -> String {
        self.jobs(filters)[0]["JOB_ID"].as_str().unwrap().to_owned()
    }

    pub(super) fn read(&self, file: &str) -> String {
        fs::read_to_string(self.directory.path().join(file)).unwrap()
    }

    pub(super) fn touch(&self, file: &str) {
        fs::write(self.directory.path().join(file), "").unwrap();
    }
}

#[track_caller]
pub(super) fn assert_contains(text: &str, part: &str) {
    assert!(text.split_whitespace().collect::<Vec<_>>().join(" ").contains(part), "no `{part}` in:\n{text}");
}

#[test]
fn any_file_name_arrives_unchanged_within_any_quotes() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("4");
    let names: [&[u8]; 8] =
        [b"plain", b"a  b", b"it's \"so\"", b"$(echo x)`echo y`;z", b"*", b"a\nb\\", b"S\xe3o", b"{} {.}"];
    let template = r#"printf '%s|' {} "{}" '{}' "$(printf %s {})" "`printf %s {}`"; printf '\0'"#;
    let output = fixture.run(&["each", "-0", template], &names.join(&0));
    assert!(output.status.success(), "{output:?}");
    for name in names {
        let expected = [name, b"|"].concat().repeat(5);
        assert!(output.stdout.split(|byte| *byte == 0).any(|printed| printed == expected), "{name:?}: {output:?}");
    }
}

#[test]
fn a_sweep_becomes_a_table_in_the_order_of_its_inputs() {
    let fixture = CliFixture::new(&[]);
    let command =
        r#"test {#} = 3 && { head -c 2000000 /dev/zero | tr '\0' =; exit 3; }; echo '{"sum": '$(({1} + {2}))}"#;
    let output = fixture.run(&["each", command, ":::", "-5", "7", ":::", "1..2", "--batch", "b", "--detach"], b"");
    assert!(output.status.success(), "{output:?}");
    let waiting = fixture.exits(6, "batch results b --table", "").0;
    assert!(waiting.starts_with("1,2,status,exit,duration,worker,output\n-5,1,QUEUED,,,,\n"), "{waiting}");

    let _worker = fixture.worker("4");
    let (table, said) = fixture.exits(1, "batch results b --table --wait", "");
    assert_contains(&said, "1 cells are cut");
    let rows: Vec<Vec<&str>> = table.lines().map(|row| row.split(',').collect()).collect();
    let shown: Vec<String> =
        rows.iter().map(|row| format!("{} {} {:.4}", row[..4].join(" "), row[6], row[7])).collect();
    assert_eq!(shown, ["1 2 status exit sum outp", "-5 1 OK 0 -4 ", "-5 2 OK 0 -3 ", "7 1 NOK 3  '===", "7 2 OK 0 9 "]);
    assert!(rows[1..].iter().all(|row| row[4].parse::<f64>().is_ok() && row[5] == "w"), "{:?}", rows[1]);
}

#[test]
fn the_failed_filter_finds_all_that_have_ended_without_success() {
    let fixture = CliFixture::new(&[]);
    for (key, command) in [("bad", "false"), ("good", "true"), ("aside", "true"), ("unwanted", "true")] {
        fixture.node(&format!("submit --batch b --key {key} -- {command}"));
    }
    fixture.node("job bury --key aside");
    fixture.node("job cancel --key unwanted");
    let count = |status: &str| fixture.jobs(&format!("--status {status}")).len();
    assert_eq!(count("waiting"), 2);
    let _worker = fixture.worker("2");
    assert_contains(&fixture.exits(1, "batch results b --wait", "").1, "1 OK, 2 failed, 1 cancelled");
    assert_eq!(["failed", "nok", "nok,buried", "done", "succeeded,failed", "waiting"].map(count), [3, 1, 2, 1, 4, 0]);
    assert_eq!(fixture.node("history --status failed").lines().count(), 1 + 3);
    assert_eq!(fixture.node("history --status failed --limit 2 --json").matches("MASTER_NAME").count(), 2);
    assert_contains(&fixture.exits(0, "batch retry b --timeout 60", "").1, "use --job-timeout");
}

#[test]
fn failed_jobs_are_named_retried_and_collected() {
    let fixture = CliFixture::new(&["--keep-results", "1"]);
    let _worker = fixture.worker("2");
    fixture.touch("a");
    let each = "each --batch b --output-dir out 'echo {} | tee -a ran; echo oh >&2; test -e {} || exit 3'";
    assert_contains(&fixture.exits(1, each, "a\nb\n\nc\n").1, "node batch retry b --failed");
    let id = fixture.id("--batch b --status nok");
    let files = || ["stdout", "stderr", "exit", "status"].map(|file| fixture.read(&format!("out/{id}/{file}")));
    assert_eq!(files(), ["b\n", "oh\n", "3\n", "NOK: exit status 3\n"]);
    assert_contains(&fixture.node("batch show b"), "3 of 3 ended");
    fixture.touch("b");
    assert_contains(&fixture.exits(1, "batch retry b --failed --wait", "").0, "2 queued again");
    fixture.touch("c");
    assert_contains(&fixture.node("batch retry b --failed --wait"), "1 queued again");
    fixture.node("batch results b --output-dir out");
    assert_eq!(files(), ["b\n", "oh\n", "0\n", "OK\n"]);
    assert_eq!(["a", "b", "c"].map(|name| fixture.read("ran").matches(name).count()), [1, 2, 3]);
    assert_eq!(fixture.node("batch results b"), "a\nb\nc\n");
}

#[test]
fn long_outputs_are_complete_and_unmixed() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("2");
    let one: String = (1..=30_000).map(|n| format!("{n}\n")).collect();
    assert!(fixture.exits(0, "each --batch b seq", "30000\n30000\n").0 == one.repeat(2));
    fixture.node("submit --batch c shell.run -- sh -c 'seq 30000 >&2'");
    fixture.node("batch results c --output-dir out --wait");
    assert!(fixture.read(&format!("out/{}/stderr", fixture.id("--batch c"))) == one);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_batch_of_many_pages_is_cancelled_and_others_stay() {
    let fixture = CliFixture::new(&[]);
    let file = "{\"SERVICE\":\"a\"}\n".repeat(1500) + r#"{"SERVICE":"a","BATCH":"other","QUEUE":"q"}"#;
    fixture.exits(0, "submit --file - --batch big", &file);
    assert_contains(&fixture.exits(6, "batch show big --wait=0", "").0, "0 of 1500 ended");
    assert_eq!(fixture.node("batch cancel big"), "1500 cancelled\n");
    assert_eq!((fixture.master.count("QUEUED"), fixture.jobs("--queue q").len()), (1, 1));
    assert_contains(&fixture.node("batch ls"), "big 1500");
    assert_contains(&fixture.exits(6, "batch results other", "").1, "1 have not finished");
    fixture.exits(1, "batch show big --wait", "");
}

#[test]
fn a_failing_command_uses_its_attempts_only_if_asked_to() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("1");
    let third = "'test $ATTEMPT = {}'";
    fixture.exits(1, &format!("each --attempts 3 {third}"), "3");
    fixture.exits(0, &format!("each --attempts 3 --retry-on-exit {third}"), "3");
    fixture.exits(7, "submit --wait --attempts 2 --retry-on-exit shell.run -- sh -c 'exit 7'", "");
    let line = r#"{"SERVICE":"shell","PARAMS":{"line":"test $ATTEMPT = 2"},"RETRY_ON_EXIT":true}"#;
    fixture.exits(0, "submit --file - --wait", line);
    assert_eq!(fixture.jobs("").iter().map(|job| job["ATTEMPT"].clone()).collect::<Vec<_>>(), [1, 3, 2, 2]);
    let second = "submit --wait --retry-on-exit shell.run -- sh -c 'echo $ATTEMPT; test $ATTEMPT = 2'";
    assert_eq!(fixture.exits(0, second, "").0, "1\n2\n");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn records_are_filtered_and_survive_a_crash() {
    let mut fixture = CliFixture::new(&[]);
    let mut process = worker(&fixture.master, "w", &["--allow-exec"]);
    fixture.exits(3, "submit --wait --batch b shell.run -- sh -c 'sleep 0.05; exit 3'", "");
    fixture.node("submit --queue q nobody [1]");
    for (filters, count) in
        [("--worker w", 1), ("--service nobody", 1), ("--since 1h", 2), ("--before 1d", 0), ("--batch x", 0)]
    {
        assert_eq!(fixture.jobs(filters).len(), count, "{filters}");
    }
    let before = fixture.jobs("--batch b").remove(0);
    assert!(before["DURATION_MS"].as_u64().unwrap() >= 50, "{before}");
    process.kill();
    fixture.master.crash();
    let after = fixture.jobs("--batch b").remove(0);
    for key in ["PARAMS", "EXIT", "DURATION_MS", "WORKER_UUID", "BATCH", "RESULT"] {
        assert!(!before[key].is_null() && before[key] == after[key], "{key}: {before} became {after}");
    }
    assert_contains(&fixture.node("job ls --local"), "3 sleep 0.05; exit 3");
    assert_contains(&fixture.node("job ls --local --queue q"), "[1]");
    // The output keeps all keys of the JOBS answer, for scripts that parse it.
    let page: Value = serde_json::from_str(&fixture.node("job ls --local --json")).unwrap();
    let plain = fixture.master.ask(&json!({"TASK": "JOBS", "LIST": true}));
    for at in ["", "/JOBS/0", "/JOBS/1"] {
        for key in plain.pointer(at).unwrap().as_object().unwrap().keys() {
            assert!(page.pointer(at).unwrap().get(key).is_some(), "no {key} in {page}");
        }
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn why_remembers_what_a_finished_job_waited_for() {
    let fixture = CliFixture::new(&[]);
    fixture.exits(6, "submit --wait=1.1 shell.run -- true", "");
    let id = fixture.id("");
    let _worker = fixture.worker("1");
    fixture.master.result(&id);
    assert_contains(&fixture.node(&format!("why {id}")), "no worker");
}

#[test]
fn queues_share_a_worker_by_their_weights() {
    let fixture = CliFixture::new(&[]);
    fixture.node("queue set late --weight 3");
    fixture.exits(0, "each --detach --batch early 'printf {} >>order'", &"e\n".repeat(30));
    fixture.exits(0, "each --detach --queue late 'printf {} >>order'", &"l\n".repeat(15));
    let _worker = fixture.worker("1");
    fixture.node("batch show early --wait");
    let order = fixture.read("order");
    assert!((11..=13).contains(&order[..16].matches('l').count()), "{order}");
}

#[test]
fn a_limit_holds_jobs_back_until_it_is_lifted() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("4");
    fixture.node("queue set q --limit 1");
    assert_contains(&fixture.node("queue set q --weight 2"), "q 2 1");
    fixture.exits(0, "submit --file - --queue q", &"{\"SERVICE\":\"sleep\",\"PARAMS\":{\"ms\":60000}}\n".repeat(3));
    wait_until("a job to run", || fixture.master.count("RUNNING") > 0);
    fixture.node("submit --wait system.echo 1");
    assert_contains(&fixture.node("job ls --local --summary"), "q 2 1 2 1");
    assert_contains(&fixture.node(&format!("why {}", fixture.id("--status queued"))), "limit");
    fixture.node("queue set q --limit none");
    wait_until("all jobs to run", || fixture.master.count("RUNNING") == 3);
}

//! Batches, job records and queues, from the command line, with a real master and worker.

use std::fs::{self, File};
use std::process::{Command, Output};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::farm::{Master, worker, worker_command};
use crate::support::process::{Process, command};
use crate::support::shell::words;
use crate::support::wait_until;

/// A master, and the directory in which a user types commands.
pub(super) struct Desk {
    pub(super) master: Master,
    pub(super) directory: TempDir,
}

impl Desk {
    pub(super) fn new(options: &[&str]) -> Desk {
        let master = Master::start(&[&["--retry-pause", "0.01"], options].concat());
        Desk { master, directory: tempfile::tempdir().unwrap() }
    }

    pub(super) fn worker(&self, slots: &str) -> Process {
        Process::spawn(&mut worker_command(&self.master.address(), "w", &["--allow-exec", "--slots", slots]))
    }

    pub(super) fn command(&self, words: &[impl AsRef<std::ffi::OsStr>]) -> Command {
        let here = self.directory.path();
        let mut node = command(words);
        node.env("NODE_TO", self.master.address()).env("XDG_STATE_HOME", here).current_dir(here);
        node
    }

    fn run(&self, words: &[impl AsRef<std::ffi::OsStr>], input: &[u8]) -> Output {
        let file = self.directory.path().join("input");
        fs::write(&file, input).unwrap();
        self.command(words).stdin(File::open(file).unwrap()).output().unwrap()
    }

    /// Standard output and standard error of a command that must exit with `code`.
    pub(super) fn exits(&self, code: i32, line: &str, input: &str) -> (String, String) {
        let output = self.run(&words(line), input.as_bytes());
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        (String::from_utf8(output.stdout).unwrap(), String::from_utf8(output.stderr).unwrap())
    }

    pub(super) fn node(&self, line: &str) -> String {
        self.exits(0, line, "").0
    }

    pub(super) fn jobs(&self, filters: &str) -> Vec<Value> {
        let pages = self.node(&format!("jobs --list --json {filters}"));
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
pub(super) fn has(text: &str, part: &str) {
    assert!(text.split_whitespace().collect::<Vec<_>>().join(" ").contains(part), "no `{part}` in:\n{text}");
}

#[test]
fn any_file_name_arrives_unchanged_within_any_quotes() {
    let desk = Desk::new(&[]);
    let _worker = desk.worker("4");
    let names: [&[u8]; 8] =
        [b"plain", b"a  b", b"it's \"so\"", b"$(echo x)`echo y`;z", b"*", b"a\nb\\", b"S\xe3o", b"{} {.}"];
    let template = r#"printf '%s|' {} "{}" '{}' "$(printf %s {})" "`printf %s {}`"; printf '\0'"#;
    let output = desk.run(&["each", "-0", template], &names.join(&0));
    assert!(output.status.success(), "{output:?}");
    for name in names {
        let expected = [name, b"|"].concat().repeat(5);
        assert!(output.stdout.split(|byte| *byte == 0).any(|printed| printed == expected), "{name:?}: {output:?}");
    }
}

#[test]
fn a_sweep_becomes_a_table_in_the_order_of_its_inputs() {
    let desk = Desk::new(&[]);
    let command =
        r#"test {#} = 3 && { head -c 2000000 /dev/zero | tr '\0' =; exit 3; }; echo '{"sum": '$(({1} + {2}))}"#;
    let output = desk.run(&["each", command, ":::", "-5", "7", ":::", "1..2", "--batch", "b", "--detach"], b"");
    assert!(output.status.success(), "{output:?}");
    let waiting = desk.exits(6, "batch results b --table", "").0;
    assert!(waiting.starts_with("1,2,status,exit,duration,worker,output\n-5,1,QUEUED,,,,\n"), "{waiting}");

    let _worker = desk.worker("4");
    let (table, said) = desk.exits(1, "batch results b --table --wait", "");
    has(&said, "1 cells are cut");
    let rows: Vec<Vec<&str>> = table.lines().map(|row| row.split(',').collect()).collect();
    let shown: Vec<String> =
        rows.iter().map(|row| format!("{} {} {:.4}", row[..4].join(" "), row[6], row[7])).collect();
    assert_eq!(shown, ["1 2 status exit sum outp", "-5 1 OK 0 -4 ", "-5 2 OK 0 -3 ", "7 1 NOK 3  '===", "7 2 OK 0 9 "]);
    assert!(rows[1..].iter().all(|row| row[4].parse::<f64>().is_ok() && row[5] == "w"), "{:?}", rows[1]);
}

#[test]
fn failed_jobs_are_named_retried_and_collected() {
    let desk = Desk::new(&["--keep-results", "1"]);
    let _worker = desk.worker("2");
    desk.touch("a");
    let each = "each --batch b --results out 'echo {} | tee -a ran; echo oh >&2; test -e {} || exit 3'";
    let (_, said) = desk.exits(1, each, "a\nb\n\nc\n");
    has(&said, "1 OK, 2 failed");
    has(&said, "node batch retry b --failed");
    let id = desk.id("--batch b --status nok");
    let files = || ["stdout", "stderr", "exit", "status"].map(|file| desk.read(&format!("out/{id}/{file}")));
    assert_eq!(files(), ["b\n", "oh\n", "3\n", "NOK: exit status 3\n"]);
    has(&desk.node("batch b"), "3 of 3 ended");
    desk.touch("b");
    has(&desk.exits(1, "batch retry b --failed --wait", "").0, "2 queued again");
    desk.touch("c");
    has(&desk.node("batch retry b --failed --wait"), "1 queued again");
    desk.node("batch results b --dir out");
    assert_eq!(files(), ["b\n", "oh\n", "0\n", "OK\n"]);
    assert_eq!(["a", "b", "c"].map(|name| desk.read("ran").matches(name).count()), [1, 2, 3]);
    assert_eq!(desk.node("batch results b"), "a\nb\nc\n");
}

#[test]
fn long_outputs_are_complete_and_unmixed() {
    let desk = Desk::new(&[]);
    let _worker = desk.worker("2");
    let one: String = (1..=30_000).map(|n| format!("{n}\n")).collect();
    assert!(desk.exits(0, "each --batch b seq", "30000\n30000\n").0 == one.repeat(2));
    desk.node("submit --batch c shell.run -- sh -c 'seq 30000 >&2'");
    desk.node("batch results c --dir out --wait");
    assert!(desk.read(&format!("out/{}/stderr", desk.id("--batch c"))) == one);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_batch_of_many_pages_is_cancelled_and_others_stay() {
    let desk = Desk::new(&[]);
    let file = "{\"SERVICE\":\"a\"}\n".repeat(1500) + r#"{"SERVICE":"a","BATCH":"other","QUEUE":"q"}"#;
    desk.exits(0, "submit --file - --batch big", &file);
    has(&desk.exits(6, "batch big --wait=0", "").0, "0 of 1500 ended");
    assert_eq!(desk.node("batch cancel big"), "1500 cancelled\n");
    assert_eq!((desk.master.count("QUEUED"), desk.jobs("--queue q").len()), (1, 1));
    has(&desk.node("batch ls"), "big 1500");
    has(&desk.exits(6, "batch results other", "").1, "1 have not ended");
    desk.exits(1, "batch big --wait", "");
}

#[test]
fn a_failing_command_uses_its_attempts_only_if_asked_to() {
    let desk = Desk::new(&[]);
    let _worker = desk.worker("1");
    let third = "'test $ATTEMPT = {}'";
    desk.exits(1, &format!("each --attempts 3 {third}"), "3");
    desk.exits(0, &format!("each --attempts 3 --retry-on-exit {third}"), "3");
    desk.exits(7, "submit --wait --attempts 2 --retry-on-exit shell.run -- sh -c 'exit 7'", "");
    let line = r#"{"SERVICE":"shell","PARAMS":{"line":"test $ATTEMPT = 2"},"RETRY_ON_EXIT":true}"#;
    desk.exits(0, "submit --file - --wait", line);
    assert_eq!(desk.jobs("").iter().map(|job| job["ATTEMPT"].clone()).collect::<Vec<_>>(), [1, 3, 2, 2]);
    let second = "submit --wait --retry-on-exit shell.run -- sh -c 'echo $ATTEMPT; test $ATTEMPT = 2'";
    assert_eq!(desk.exits(0, second, "").0, "1\n2\n");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn records_are_filtered_and_survive_a_crash() {
    let mut desk = Desk::new(&[]);
    let mut process = worker(&desk.master, "w", &["--allow-exec"]);
    desk.exits(3, "submit --wait --batch b shell.run -- sh -c 'sleep 0.05; exit 3'", "");
    desk.node("submit --queue q nobody [1]");
    for (filters, count) in
        [("--worker w", 1), ("--service nobody", 1), ("--since 1h", 2), ("--before 1d", 0), ("--batch x", 0)]
    {
        assert_eq!(desk.jobs(filters).len(), count, "{filters}");
    }
    let before = desk.jobs("--batch b").remove(0);
    assert!(before["DURATION_MS"].as_u64().unwrap() >= 50, "{before}");
    process.kill();
    desk.master.crash();
    let after = desk.jobs("--batch b").remove(0);
    for key in ["PARAMS", "EXIT", "DURATION_MS", "WORKER_UUID", "BATCH", "RESULT"] {
        assert!(!before[key].is_null() && before[key] == after[key], "{key}: {before} became {after}");
    }
    has(&desk.node("jobs --list"), "3 sleep 0.05; exit 3");
    has(&desk.node("jobs --queue q"), "[1]");
    // Scripts that read the answer to JOBS find all its keys.
    let page: Value = serde_json::from_str(&desk.node("jobs --list --json")).unwrap();
    let plain = desk.master.ask(&json!({"TASK": "JOBS", "LIST": true}));
    for at in ["", "/JOBS/0", "/JOBS/1"] {
        for key in plain.pointer(at).unwrap().as_object().unwrap().keys() {
            assert!(page.pointer(at).unwrap().get(key).is_some(), "no {key} in {page}");
        }
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn why_remembers_what_a_finished_job_waited_for() {
    let desk = Desk::new(&[]);
    desk.exits(6, "submit --wait=1.1 shell.run -- true", "");
    let id = desk.id("");
    let _worker = desk.worker("1");
    desk.master.result(&id);
    has(&desk.node(&format!("why {id}")), "no worker");
}

#[test]
fn queues_share_a_worker_by_their_weights() {
    let desk = Desk::new(&[]);
    desk.node("queue late --weight 3");
    desk.exits(0, "each --detach --batch early 'printf {} >>order'", &"e\n".repeat(30));
    desk.exits(0, "each --detach --queue late 'printf {} >>order'", &"l\n".repeat(15));
    let _worker = desk.worker("1");
    desk.node("batch early --wait");
    let order = desk.read("order");
    assert!((11..=13).contains(&order[..16].matches('l').count()), "{order}");
}

#[test]
fn a_limit_holds_jobs_back_until_it_is_lifted() {
    let desk = Desk::new(&[]);
    let _worker = desk.worker("4");
    desk.node("queue q --limit 1");
    has(&desk.node("queue q --weight 2"), "q 2 1");
    desk.exits(0, "submit --file - --queue q", &"{\"SERVICE\":\"sleep\",\"PARAMS\":{\"ms\":60000}}\n".repeat(3));
    wait_until("a job to run", || desk.master.count("RUNNING") > 0);
    desk.node("submit --wait system.echo 1");
    has(&desk.node("jobs"), "q 2 1 2 1");
    has(&desk.node(&format!("why {}", desk.id("--status queued"))), "limit");
    desk.node("queue q --limit none");
    wait_until("all jobs to run", || desk.master.count("RUNNING") == 3);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn mistakes_are_named() {
    let desk = Desk::new(&[]);
    let _worker = desk.worker("1");
    for (code, line, input, said) in [
        (1, "batch nope", "", "no batch `nope`"),
        (1, "batch cancel nope", "", "no batch `nope`"),
        (1, "batch results nope", "", "no batch `nope`"),
        (2, "submit --batch ls a", "", "node batch"),
        (2, "submit --file -", r#"{"SERVICE":"a","QUEUE":""}"#, "`QUEUE`"),
        (2, "queue q --weight 0", "", "--weight"),
        (2, "each echo", "a\0b", "-0"),
        (2, "each ''", "a", "COMMAND"),
        (2, "each echo", &"x".repeat(70_000), "line 1"),
        (0, "each echo", "", "no input"),
        (1, "each --results input echo", "a", "input"),
        (1, "each --workdir missing echo", "a", "--workdir"),
    ] {
        has(&desk.exits(code, line, input).1, said);
    }
    assert_eq!(desk.jobs("").len(), 1, "only the last mistake shows after the submission");
}

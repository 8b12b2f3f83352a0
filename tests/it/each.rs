//! Tests `mutirao each` with real processes: streaming input, resuming runs, and the options shared with GNU parallel.

use std::fs;
use std::io::{PipeWriter, Write};

use rustix::process::Signal;

use crate::batch::{CliFixture, assert_contains};
use crate::support::farm::worker_command;
use crate::support::process::TestProcess;
use crate::support::shell::words;
use crate::support::wait_until;

/// Starts a command and writes `input` to its stdin, which stays open.
pub(super) fn start(fixture: &CliFixture, line: &str, input: &str) -> (TestProcess, PipeWriter) {
    let (reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(input.as_bytes()).unwrap();
    (TestProcess::spawn_reading(&mut fixture.command(&words(line)), reader.into()), writer)
}

fn sorted(text: &str) -> String {
    let mut lines: Vec<&str> = text.lines().collect();
    lines.sort_unstable();
    lines.join(" ")
}

#[test]
fn jobs_start_as_their_lines_arrive() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("1");
    let (mut each, mut input) = start(&fixture, "each echo", "a\n");
    wait_until("the first output", || each.stdout.text().trim() == "a");
    input.write_all(b"b\n").unwrap();
    drop(input);
    assert!(each.wait().0.success());
    wait_until("the second output", || sorted(&each.stdout.text()) == "a b");
}

#[test]
fn the_same_command_continues_an_interrupted_run_and_only_that() {
    for (name, signal) in [("--batch b", Signal::INT), ("", Signal::KILL)] {
        let fixture = CliFixture::new(&[]);
        let _worker = fixture.worker("2");
        // In a hidden folder, the other run's line is no edit.
        std::fs::create_dir(fixture.directory.path().join(".log")).unwrap();
        let line = format!("each -k {name} 'cd .log; echo {{}} | tee -a ran; test {{}} != bad'");
        let (mut first, _input) = start(&fixture, &line, "a\nbad\na\nb\n");
        wait_until("four outputs", || first.stdout.text().lines().count() == 4);
        first.signal(signal);
        first.wait();
        assert_eq!(fixture.exits(0, &line, "other\n").0, "other\n");
        let (out, output) = fixture.exits(1, &line, "a\nbad\na\nc\na\n");
        assert_eq!(out, "a\nbad\na\nc\na\n");
        assert_contains(&output, "4 OK, 1 failed");
        assert_eq!(sorted(&fixture.read(".log/ran")), "a a a b bad c other");
        fixture.exits(0, &line, "a\n");
        assert_eq!(sorted(&fixture.read(".log/ran")), "a a a a b bad c other", "a complete run is not continued");
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_cancelled_batch_begins_anew() {
    let fixture = CliFixture::new(&[]);
    let (mut first, _input) = start(&fixture, "each --batch b echo", "a\n");
    wait_until("the job", || first.stderr.text().contains("batch b"));
    first.kill();
    fixture.node("batch cancel b");
    let _worker = fixture.worker("1");
    assert_eq!(fixture.exits(0, "each --batch b echo", "a\n").0, "a\n");
}

#[test]
fn a_wrong_input_ends_the_reading_and_the_corrected_one_continues() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("1");
    let line = "each -k 'echo {} | tee -a ran'";
    assert_eq!(fixture.exits(2, line, &format!("a\n{}\nc\n", "x".repeat(70_000))).0, "a\n");
    assert_eq!(fixture.exits(0, line, "a\nb\nc\n").0, "a\nb\nc\n");
    assert_eq!(sorted(&fixture.read("ran")), "a b c");
}

#[test]
fn a_full_queue_is_waited_for_and_the_order_is_kept() {
    let fixture = CliFixture::new(&["--max-jobs", "3"]);
    let _worker = fixture.worker("2");
    let line = "each -k 'touch {}; until test {} != 1 -o -e 9; do sleep 0.01; done; echo {}' ::: 1..9";
    assert_eq!(fixture.node(line), "1\n2\n3\n4\n5\n6\n7\n8\n9\n");
}

#[test]
fn the_number_of_jobs_at_a_time_is_limited() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("4");
    fixture.node("each -j 1 'mkdir lock && sleep 0.0{} && rmdir lock' ::: 1..5");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_halt_starts_no_further_job_and_now_also_ends_the_running_ones() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("2");
    fixture.exits(0, "each --batch now --halt now,success=1 sleep ::: 600 0 600 600", "");
    assert_contains(&fixture.node("batch show now"), "(1 OK, 3 cancelled)");

    // Job 1 fails as soon as job 2 is running. The other jobs run until the test lets them finish.
    let line = "each --batch soon --halt soon,fail=1 \
        'touch {}; until test -e go -o {} = 1 -a -e 2; do sleep 0.01; done; test {} != 1' ::: 1..9";
    let (mut each, _input) = start(&fixture, line, "");
    wait_until("the halt", || each.stderr.text().contains("halting") && fixture.master.count("QUEUED") == 0);
    fixture.touch("go");
    assert_eq!(each.wait().0.code(), Some(1));
    let count = |status: &str| fixture.jobs(&format!("--batch soon --status {status}")).len();
    assert!(count("nok") == 1 && count("ok") >= 1 && count("cancelled") >= 6, "{}", fixture.node("batch show soon"));
}

#[test]
fn variables_reach_commands_and_nothing_else() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("1");
    let expected = format!("a=b c\n{}\n", fixture.master.address());
    assert_eq!(fixture.node("each -k --env X=1 --env 'X=a=b c' --env NODE_TO printenv ::: X NODE_TO"), expected);
    assert_eq!(fixture.node("submit --wait --env X=1 shell.run -- printenv X"), "1\n");
    let job = r#"{"SERVICE":"shell","PARAMS":{"line":"echo $X$Y","env":{"Y":"own"}}}"#;
    assert_contains(&fixture.exits(0, "submit --file - --wait --env X=1 --env Y=2", job).0, "1own");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn an_existing_relative_directory_is_resolved_on_the_client() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("1");
    fs::create_dir(fixture.directory.path().join("sub")).unwrap();
    fixture.node("each --workdir sub 'echo {} > made' ::: a");
    assert_eq!(fixture.read("sub/made"), "a\n");
}

#[test]
fn jobs_with_inputs_run_in_their_own_directories_and_continue_until_an_input_changes() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("1");
    let here = fixture.directory.path();
    fs::create_dir(here.join("data")).unwrap();
    fs::write(here.join("data/a"), "one\n").unwrap();
    let line = "each --batch b --input data --output-dir data/out 'cat data/a > {}'";
    let interrupt = || {
        let before = fixture.master.count("OK");
        let (mut each, _input) = start(&fixture, line, "x\n");
        let is_saved =
            |job: &serde_json::Value| here.join(format!("data/out/{}/exit", job["JOB_ID"].as_str().unwrap())).exists();
        wait_until("the job to be saved", || {
            fixture.master.count("OK") > before && fixture.jobs("").iter().all(is_saved)
        });
        each.kill();
    };
    interrupt();
    fixture.exits(0, line, "x\ny\n");
    let jobs = fixture.jobs("");
    assert_eq!(jobs.len(), 2);
    assert_eq!(fixture.read(&format!("data/out/{}/files/y", jobs[1]["JOB_ID"].as_str().unwrap())), "one\n");
    assert!(!here.join("y").exists());
    interrupt();
    fs::write(here.join("data/a"), "another\n").unwrap();
    fixture.exits(0, line, "x\n");
    assert_eq!(fixture.jobs("").len(), 4);
    let job = r#"{"SERVICE":"shell","PARAMS":{"line":"cat data/a"}}"#;
    assert_contains(&fixture.exits(0, "submit --file - --wait --input data", job).0, "another");
}

#[test]
fn an_unquoted_command_gets_its_options_and_tagged_columns() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("2");
    let line = "each -k --tag --colsep , --header : seq -w {from} {-1}";
    assert_eq!(fixture.exits(0, line, "from,to\n9,10\n1\n").0, "9 10\t09\n9 10\t10\n1\t1\n");
}

fn programs_without_bash() -> tempfile::TempDir {
    let programs = tempfile::tempdir().unwrap();
    for (name, path) in [("sh", "/bin/sh"), ("env", "/usr/bin/env")] {
        std::os::unix::fs::symlink(path, programs.path().join(name)).unwrap();
    }
    programs
}

#[test]
fn commands_and_setups_run_in_bash_if_the_user_has_it() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("1");
    let (printed, said) = fixture.exits(0, "each '(echo {} {1..3}) &> log; cat log' ::: a", "");
    assert_eq!((printed.as_str(), said.contains("warning")), ("a 1 2 3\n", false), "{said}");
    assert_eq!(fixture.node("submit --wait --setup 'echo {1..3} > made' -- cat made"), "1 2 3\n");
    assert_eq!(fixture.node("submit --wait --as-line -- 'echo $0'"), "bash\n");
    let programs = programs_without_bash();
    let without_bash = fixture.command(&words("each 'echo $0' ::: a")).env("PATH", programs.path()).output().unwrap();
    assert_eq!(without_bash.stdout, b"sh a\n", "{without_bash:?}");
}

#[test]
fn a_worker_without_bash_fails_the_job_and_the_client_names_the_remedy() {
    let fixture = CliFixture::new(&[]);
    let programs = programs_without_bash();
    let mut worker = worker_command(&fixture.master.address(), "w", &["--allow-exec"]);
    let _worker = TestProcess::spawn(worker.env("PATH", programs.path()));
    let (printed, said) = fixture.exits(1, "each --inherit-env=false echo ::: a", "");
    assert_eq!(printed, "");
    assert_contains(&said, "--shell sh");
    assert_eq!(fixture.node("each --inherit-env=false --shell sh echo ::: a"), "a\n");
}

#[test]
fn a_job_that_ran_in_sh_is_neither_stale_nor_repeated_when_the_default_is_bash() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("1");
    let update = |code, rest: &str| fixture.exits(code, &format!("each --update {rest} ::: a"), "");
    update(0, "--shell sh --batch plain 'echo {} >> plain'");
    assert_contains(&update(0, "--batch plain 'echo {} >> plain'").1, "1 kept");
    assert_eq!(fixture.read("plain"), "a\n");

    let shared = "--batch shared 'echo $0 {} >> shared'";
    update(0, &format!("--shell sh {shared}"));
    let refused = fixture.command(&words(&format!("each --update {shared} ::: a"))).output().unwrap();
    assert!(!refused.status.success());
    assert_contains(&String::from_utf8_lossy(&refused.stderr), "add --shell sh to keep such jobs");
    assert_contains(&update(0, &format!("--shell sh {shared}")).1, "1 kept");
    update(0, &format!("--shell bash {shared}"));
    assert_contains(&update(0, shared).1, "1 kept");
    assert_eq!(fixture.read("shared"), "sh a\nbash a\n");

    fixture.touch("data");
    let private = "--batch private --input data 'echo $0 {}'";
    assert_eq!(update(0, &format!("--shell sh {private}")).0, "sh a\n");
    assert_eq!(update(0, private).0, "bash a\n");
}

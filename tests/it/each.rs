//! The flow of `node each` with real processes: streaming, continuing, and the options that GNU parallel has too.

use std::fs;
use std::io::{PipeWriter, Write};

use rustix::process::Signal;

use crate::batch::{Desk, has};
use crate::support::process::Process;
use crate::support::shell::words;
use crate::support::wait_until;

/// Starts a command whose standard input begins with this text and stays open.
pub(super) fn start(desk: &Desk, line: &str, input: &str) -> (Process, PipeWriter) {
    let (reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(input.as_bytes()).unwrap();
    (Process::spawn_reading(&mut desk.command(&words(line)), reader.into()), writer)
}

fn sorted(text: &str) -> String {
    let mut lines: Vec<&str> = text.lines().collect();
    lines.sort_unstable();
    lines.join(" ")
}

#[test]
fn jobs_start_as_their_lines_arrive() {
    let desk = Desk::new(&[]);
    let _worker = desk.worker("1");
    let (mut each, mut input) = start(&desk, "each echo", "a\n");
    wait_until("the first output", || each.stdout.text().trim() == "a");
    input.write_all(b"b\n").unwrap();
    drop(input);
    assert!(each.wait().0.success());
    wait_until("the second output", || sorted(&each.stdout.text()) == "a b");
}

#[test]
fn the_same_command_continues_an_interrupted_run_and_only_that() {
    for (name, signal) in [("--batch b", Signal::INT), ("", Signal::KILL)] {
        let desk = Desk::new(&[]);
        let _worker = desk.worker("2");
        let line = format!("each -k {name} 'echo {{}} | tee -a ran; test {{}} != bad'");
        let (mut first, _input) = start(&desk, &line, "a\nbad\na\nb\n");
        wait_until("four outputs", || first.stdout.text().lines().count() == 4);
        first.signal(signal);
        first.wait();
        assert_eq!(desk.exits(0, &line, "other\n").0, "other\n");
        let (out, said) = desk.exits(1, &line, "a\nbad\na\nc\na\n");
        assert_eq!(out, "a\nbad\na\nc\na\n");
        has(&said, "4 OK, 1 failed");
        assert_eq!(sorted(&desk.read("ran")), "a a a b bad c other");
        desk.exits(0, &line, "a\n");
        assert_eq!(sorted(&desk.read("ran")), "a a a a b bad c other", "a complete run is not continued");
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_cancelled_batch_begins_anew() {
    let desk = Desk::new(&[]);
    let (mut first, _input) = start(&desk, "each --batch b echo", "a\n");
    wait_until("the job", || first.stderr.text().contains("batch b"));
    first.kill();
    desk.node("batch cancel b");
    let _worker = desk.worker("1");
    assert_eq!(desk.exits(0, "each --batch b echo", "a\n").0, "a\n");
}

#[test]
fn a_wrong_input_ends_the_reading_and_the_corrected_one_continues() {
    let desk = Desk::new(&[]);
    let _worker = desk.worker("1");
    let line = "each -k 'echo {} | tee -a ran'";
    assert_eq!(desk.exits(2, line, &format!("a\n{}\nc\n", "x".repeat(70_000))).0, "a\n");
    assert_eq!(desk.exits(0, line, "a\nb\nc\n").0, "a\nb\nc\n");
    assert_eq!(sorted(&desk.read("ran")), "a b c");
}

#[test]
fn a_full_queue_is_waited_for_and_the_order_is_kept() {
    let desk = Desk::new(&["--max-jobs", "3"]);
    let _worker = desk.worker("2");
    let line = "each -k 'touch {}; until test {} != 1 -o -e 9; do sleep 0.01; done; echo {}' ::: 1..9";
    assert_eq!(desk.node(line), "1\n2\n3\n4\n5\n6\n7\n8\n9\n");
}

#[test]
fn the_number_of_jobs_at_a_time_is_limited() {
    let desk = Desk::new(&[]);
    let _worker = desk.worker("4");
    desk.node("each -j 1 'mkdir lock && sleep 0.0{} && rmdir lock' ::: 1..5");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_halt_starts_no_further_job_and_now_also_ends_the_running_ones() {
    let desk = Desk::new(&[]);
    let _worker = desk.worker("2");
    assert_eq!(desk.exits(7, "each -j 1 --halt soon,fail=1 'echo {}; exit {}'", "0\n7\n0\n").0, "0\n7\n");
    assert_eq!(desk.exits(50, "each -j 1 --halt now,fail=50% 'echo {}; exit {}'", "1\n0\n2\n3\n").0, "1\n0\n2\n");
    desk.exits(0, "each --batch now --halt now,success=1 sleep ::: 600 0 600 600", "");
    has(&desk.node("batch now"), "(1 OK, 3 cancelled)");

    // Input 1 fails once input 2 runs, and the others run until they are told to end.
    let line = "each --batch soon --halt soon,fail=1 \
        'touch {}; until test -e go -o {} = 1 -a -e 2; do sleep 0.01; done; test {} != 1' ::: 1..9";
    let (mut each, _input) = start(&desk, line, "");
    wait_until("the halt", || each.stderr.text().contains("halting") && desk.master.count("QUEUED") == 0);
    desk.touch("go");
    assert_eq!(each.wait().0.code(), Some(1));
    let count = |status: &str| desk.jobs(&format!("--batch soon --status {status}")).len();
    assert!(count("nok") == 1 && count("ok") >= 1 && count("cancelled") >= 6, "{}", desk.node("batch soon"));
}

#[test]
fn a_dry_run_prints_the_commands_and_needs_no_master() {
    let desk = Desk::new(&[]);
    assert_eq!(desk.node("each --to 127.0.0.1:1 --dry-run 'echo {}' ::: a b"), "echo a\necho b\n");
}

#[test]
fn variables_reach_commands_and_nothing_else() {
    let desk = Desk::new(&[]);
    let _worker = desk.worker("1");
    let expected = format!("a=b c\n{}\n", desk.master.address());
    assert_eq!(desk.node("each -k --env X=1 --env 'X=a=b c' --env NODE_TO printenv ::: X NODE_TO"), expected);
    assert_eq!(desk.node("submit --wait --env X=1 shell.run -- printenv X"), "1\n");
    let job = r#"{"SERVICE":"shell","PARAMS":{"line":"echo $X$Y","env":{"Y":"own"}}}"#;
    has(&desk.exits(0, "submit --file - --wait --env X=1 --env Y=2", job).0, "1own");
    has(&desk.exits(2, "submit --env X=1 sleep", "").1, "only for shell.run");
    has(&desk.exits(2, "submit --file - --env X=1", r#"{"SERVICE":"sleep"}"#).1, "line 1: --env is only");
    has(&desk.exits(2, "each --env NOT_SET_HERE echo", "a").1, "not set");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_relative_directory_that_exists_here_is_meant_from_here() {
    let desk = Desk::new(&[]);
    let _worker = desk.worker("1");
    fs::create_dir(desk.directory.path().join("sub")).unwrap();
    desk.node("each --workdir sub 'echo {} > made' ::: a");
    assert_eq!(desk.read("sub/made"), "a\n");
    has(&desk.exits(1, "each --workdir missing echo", "a").1, "--input");
}

#[test]
fn jobs_with_inputs_run_in_their_own_directories_and_continue_until_an_input_changes() {
    let desk = Desk::new(&[]);
    let _worker = desk.worker("1");
    let here = desk.directory.path();
    fs::create_dir(here.join("data")).unwrap();
    fs::write(here.join("data/a"), "one\n").unwrap();
    let line = "each --batch b --input data --results data/out 'cat data/a > {}'";
    let interrupt = || {
        let before = desk.master.count("OK");
        let (mut each, _input) = start(&desk, line, "x\n");
        let is_saved =
            |job: &serde_json::Value| here.join(format!("data/out/{}/exit", job["JOB_ID"].as_str().unwrap())).exists();
        wait_until("the job to be saved", || desk.master.count("OK") > before && desk.jobs("").iter().all(is_saved));
        each.kill();
    };
    interrupt();
    desk.exits(0, line, "x\ny\n");
    let jobs = desk.jobs("");
    assert_eq!(jobs.len(), 2);
    assert_eq!(desk.read(&format!("data/out/{}/files/y", jobs[1]["JOB_ID"].as_str().unwrap())), "one\n");
    assert!(!here.join("y").exists());
    interrupt();
    fs::write(here.join("data/a"), "another\n").unwrap();
    desk.exits(0, line, "x\n");
    assert_eq!(desk.jobs("").len(), 4);
    let job = r#"{"SERVICE":"shell","PARAMS":{"line":"cat data/a"}}"#;
    has(&desk.exits(0, "submit --file - --wait --input data", job).0, "another");
}

#[test]
fn an_unquoted_command_gets_its_options_and_tagged_columns() {
    let desk = Desk::new(&[]);
    let _worker = desk.worker("2");
    let line = "each -k --tag --colsep , --header : seq -w {from} {-1}";
    assert_eq!(desk.exits(0, line, "from,to\n9,10\n1\n").0, "9 10\t09\n9 10\t10\n1\t1\n");
}

#[test]
fn a_row_of_totals_gets_one_warning() {
    let desk = Desk::new(&[]);
    for table in ["-", "input"] {
        let line = format!("each --dry-run --csv {table} echo {{name}}");
        let (printed, said) = desk.exits(0, &line, "Samples\nname,mass\na,1\nb,2\n,3\n");
        assert_eq!(printed, "echo a\necho b\necho ''\n");
        assert_eq!(said.matches("line 5 has no value for `name`").count(), 1, "{said}");
    }
}

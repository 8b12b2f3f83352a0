//! Tests the `shell` service: running commands and cleaning up their process trees.

use std::fs;
use std::process::Command;
use std::time::Instant;

use mutirao_state_machine::Outcome;
use mutirao_wire::{MAX_OUTPUT_BYTES, Stream, Watch};
use serde_json::json;

use super::executor_harness::*;
use crate::support::{DEADLINE, wait_until};

#[test]
fn commands_run_and_their_exit_status_is_reported() {
    let harness = ExecutorHarness::shell();
    assert_eq!(harness.offers(), ["primes", "query", "shell", "sleep", "sum_range", "system"]);
    let all = json!({"EXIT": 0, "STDOUT": "out\n", "STDERR": "err\n"});
    assert_eq!(harness.ok("shell.run", json!({"line": "echo out; echo err >&2"})), all);
    let command = json!({
        "command": ["sh", "-c", "cat; echo $A $JOB_ID $ATTEMPT; pwd"],
        "env": {"A": "b c"}, "dir": "/", "stdin": "given\n",
    });
    let run = harness.begin("shell.run", command, DEADLINE);
    let Outcome::Ok(result) = harness.wait_outcome(run) else { panic!("{:?}", harness.ended(run)) };
    assert_eq!(result.value()["STDOUT"], format!("given\nb c test-1-{} 2\n/\n", run.0));
    let (detail, result, retry) = failed(harness.call("shell.run", json!({"line": "echo no >&2; exit 3"})));
    let expected = json!({"EXIT": 3, "STDOUT": "", "STDERR": "no\n"});
    assert_eq!((detail.as_str(), result, retry), ("exit status 3", Some(expected), false));
    let (detail, result, retry) = failed(harness.call("shell.run", json!({"line": "kill -9 $$"})));
    let expected = json!({"SIGNAL": 9, "STDOUT": "", "STDERR": ""});
    assert_eq!((detail.as_str(), result, retry), ("ended by signal 9", Some(expected), false));
    let (detail, _, retry) = failed(harness.call("shell.run", json!({"command": ["/no/such/program"]})));
    assert!(detail.starts_with("/no/such/program cannot be started: ") && !retry, "{detail}");
    assert!(failed(harness.call("shell.run", json!({"lime": "x"}))).0.contains("neither `command` nor `line`"));
}

#[test]
fn output_is_streamed_and_its_tail_is_kept() {
    let harness = ExecutorHarness::shell();
    let waits = json!({"line": "printf 'h\\303'; read -r x", "stdin": null});
    let run = harness.begin("shell.run", waits, DEADLINE);
    // `read` finds no input and exits. The incomplete character is only reported once no more bytes can follow.
    assert!(failed(harness.wait_outcome(run)).0.contains("exit status 1"));
    assert_eq!(harness.printed_bytes(run, Stream::Out), b"h\xc3");

    let place = harness.file("go");
    let line = format!("echo first; while [ ! -e {} ]; do sleep 0.01; done; echo second", place.display());
    let run = harness.begin("shell.run", json!({ "line": line }), DEADLINE);
    wait_until("the first line", || harness.printed(run, Stream::Out) == "first\n");
    assert_eq!(harness.ended(run), None);
    fs::write(place, "").unwrap();
    harness.wait_outcome(run);
    assert_eq!(harness.printed(run, Stream::Out), "first\nsecond\n");

    let line = "i=0; while [ $i -lt 20000 ]; do echo line $i; i=$((i+1)); done";
    let result = harness.ok("shell.run", json!({ "line": line }));
    let kept = result["STDOUT"].as_str().unwrap();
    assert!(kept.len() <= 16 * 1024 && kept.ends_with("line 19998\nline 19999\n"), "{}", kept.len());
}

#[test]
fn endless_output_is_truncated() {
    let harness = ExecutorHarness::shell();
    let run = harness.begin("shell.run", json!({"line": "yes"}), DEADLINE);
    wait_until("the notice", || harness.printed(run, Stream::Err).contains("the rest of its output is not shown"));
    harness.executor().stop(run);
    assert_eq!(failed(harness.wait_outcome(run)).0, "stopped before it had a result");
    let shown = harness.printed(run, Stream::Out).len();
    assert!((1 << 20..5 << 20).contains(&shown), "{shown} bytes");
}

#[test]
fn a_command_waits_for_its_readers_and_every_byte_arrives() {
    let harness = ExecutorHarness::shell();
    let bytes: Vec<u8> = (0..1_000_000_u32).flat_map(|n| n.wrapping_mul(2_654_435_761).to_le_bytes()).collect();
    fs::write(harness.file("bytes"), &bytes).unwrap();
    let command = json!({"command": ["cat", harness.file("bytes")]});
    let run = harness.begin_watched("shell.run", command, DEADLINE, Watch::Bytes);
    let shown = || harness.printed_len(run, Stream::Out);
    let mut taken = 0;
    while harness.ended(run).is_none() {
        wait_until("more of it", || shown() > taken || harness.ended(run).is_some());
        assert!(shown() < taken + 256 * 1024 + MAX_OUTPUT_BYTES, "{} bytes, and {taken} were taken", shown());
        taken = shown();
        harness.executor().taken(run, taken as u64);
    }
    assert!(harness.printed_bytes(run, Stream::Out) == bytes);
    let Outcome::Ok(result) = harness.wait_outcome(run) else { panic!("{:?}", harness.ended(run)) };
    let result = result.value();
    let kept =
        base64::Engine::decode(&base64::prelude::BASE64_STANDARD, result["STDOUT_BASE64"].as_str().unwrap()).unwrap();
    assert!(!kept.is_empty() && bytes.ends_with(&kept));
    assert_eq!(result["STDOUT_LEFT_OUT"], bytes.len() - kept.len());
}

#[test]
fn a_command_that_waits_for_its_readers_can_be_stopped() {
    let harness = ExecutorHarness::shell();
    let run = harness.begin_watched("shell.run", json!({"line": "yes"}), DEADLINE, Watch::Bytes);
    wait_until("as much as may be ahead", || harness.printed_len(run, Stream::Out) >= 256 * 1024);
    harness.executor().stop(run);
    assert_eq!(failed(harness.wait_outcome(run)).0, "stopped before it had a result");
    assert!(harness.printed(run, Stream::Err).contains("the rest of its output is not shown"));
}

#[test]
fn a_command_that_ignores_the_stop_request_is_killed() {
    let harness = ExecutorHarness::shell();
    let line = "trap '' TERM; echo ready; while :; do sleep 0.05; done";
    let run = harness.begin("shell.run", json!({ "line": line }), 2 * DEADLINE);
    wait_until("the trap", || harness.printed(run, Stream::Out) == "ready\n");
    let started = Instant::now();
    harness.executor().stop(run);
    let printed = json!({"STDOUT": "ready\n", "STDERR": ""});
    assert_eq!(failed(harness.wait_outcome(run)), ("stopped before it had a result".to_owned(), Some(printed), true));
    let took = started.elapsed();
    assert!(took >= ms(1900), "it has two seconds before it is killed: {took:?}");
}

#[test]
fn a_command_ends_at_its_time_out() {
    let harness = ExecutorHarness::shell();
    let run = harness.begin("shell.run", json!({"line": "sleep 1000"}), ms(200));
    assert_eq!(failed(harness.wait_outcome(run)).0, "no result within 200 ms (--job-timeout); stopped");
}

#[test]
fn a_stopped_command_gets_time_to_clean_up() {
    let harness = ExecutorHarness::shell();
    let done = harness.file("done");
    let line = format!("trap 'echo clean > {}; exit 0' TERM; echo ready; while :; do sleep 0.01; done", done.display());
    let run = harness.begin("shell.run", json!({ "line": line }), DEADLINE);
    wait_until("the trap", || harness.printed(run, Stream::Out) == "ready\n");
    harness.executor().stop(run);
    assert_eq!(failed(harness.wait_outcome(run)).0, "stopped before it had a result");
    assert_eq!(harness.line_of("done"), "clean");
}

/// A script that builds a process tree, with a child, a daemon in its own session, and an orphaned grandchild. None
/// of them holds the output.
#[cfg(target_os = "linux")]
const TREE: &str = "exec >/dev/null 2>&1; \
                    sleep 1001 & echo $! > child; (setsid sh -c 'echo $$ > daemon; exec sleep 1002' &) ; \
                    setsid sh -c 'sleep 1003 & echo $! > orphan'; sleep 0.01 & wait $!; ";

#[test]
#[cfg(target_os = "linux")]
fn the_whole_process_tree_ends_with_a_run_and_unrelated_processes_do_not() {
    let harness = ExecutorHarness::shell();
    let mut stranger = Command::new("sleep").arg("1004").env("MUTIRAO_RUN", "somebody else's").spawn().unwrap();
    let dir = harness.dir.path().to_str().unwrap().to_owned();
    let begin = |rest: &str| {
        let _ = ["child", "daemon", "orphan"].map(|file| fs::remove_file(harness.file(file)));
        let run = harness.begin("shell.run", json!({"line": format!("{TREE}{rest}"), "dir": dir}), DEADLINE);
        (run, ["child", "daemon", "orphan"].map(|file| harness.line_of(file)))
    };
    let gone = |pids: &[String]| wait_until("the tree to be gone", || pids.iter().all(|pid| !is_alive(pid)));

    let (run, pids) = begin("sleep 1005");
    assert!(pids.iter().all(|pid| is_alive(pid)), "{pids:?}");
    harness.executor().stop(run);
    assert_eq!(failed(harness.wait_outcome(run)).0, "stopped before it had a result");
    gone(&pids);

    let (run, pids) = begin("trap '' TERM; echo > deaf; while :; do sleep 0.05; done");
    harness.line_of("deaf");
    harness.executor().stop(run);
    assert_eq!(failed(harness.wait_outcome(run)).0, "stopped before it had a result");
    gone(&pids);

    let (run, pids) = begin("exit 0");
    assert!(matches!(harness.wait_outcome(run), Outcome::Ok(_)), "idle helpers and daemons do not fail the run");
    gone(&pids);

    let (_, pids) = begin("sleep 1006");
    drop(harness);
    gone(&pids);
    assert!(is_alive(&stranger.id().to_string()));
    stranger.kill().unwrap();
    stranger.wait().unwrap();
}

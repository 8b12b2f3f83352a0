//! External programs as services: their line protocol, crashes, health checks, limits and manifests.

use std::fs;
use std::time::Duration;

use mutirao_state_machine::{Outcome, RunId};
use mutirao_wire::{Json, Stream};
use serde_json::json;

use super::executor_harness::*;
use crate::support::{DEADLINE, wait_until, watch};

#[test]
fn a_program_replaces_the_built_in_sum_range() {
    let harness =
        ExecutorHarness::programs(&[("s.toml", &manifest("sum_range", "")), ("run.sh", &program("answer 7"))]);
    assert_eq!(harness.offers(), ["primes", "query", "sleep", "sum_range", "system"]);
    let run = harness.begin("sum_range.run", json!({}), DEADLINE);
    assert_eq!(harness.wait_outcome(run), Outcome::Ok(Json::of(&json!(7))));
}

#[test]
fn a_program_exchanges_requests_and_answers_as_lines() {
    let echo = program("answer \"$line\"");
    let harness = ExecutorHarness::programs(&[("e.toml", &manifest("e", "")), ("run.sh", &echo)]);
    assert_eq!(harness.offers(), ["e", "primes", "query", "sleep", "sum_range", "system"]);
    let run = harness.begin("e.run", json!({"a": "é\n"}), Duration::from_secs(60));
    let Outcome::Ok(request) = harness.wait_outcome(run) else { panic!("{:?}", harness.ended(run)) };
    let mut request = request.value();
    let left = request["TIMEOUT_MS"].take().as_u64().unwrap();
    assert!(left <= 60_000 && left > 30_000, "{left}");
    let expected = json!({
        "ID": "1", "METHOD": "run", "PARAMS": {"a": "é\n"}, "JOB_ID": format!("test-1-{}", run.0), "ATTEMPT": 2,
        "TIMEOUT_MS": null,
    });
    assert_eq!(request, expected);
    let (detail, _, retry) = failed(harness.call("e.fly", json!(1)));
    assert_eq!((detail.as_str(), retry), ("e has no method fly; its methods: run, ping", false));
    assert_eq!(harness.lines("pids").len(), 1, "one process for all");
}

#[test]
fn errors_strays_and_unknown_ids_break_nothing() {
    let odd = program(
        "echo 'starting {\"ID\"'; echo warn >&2; echo '{\"ID\":\"99\",\"RESULT\":1}'; echo '{\"ID\":\"x\",\"RESULT\":1}'\n\
         echo '{\"RESULT\":1}'; echo\n\
         case $line in *ping*) printf '{\"ID\":%s,\"ERROR\":\"no\",\"RETRY\":true,\"RESULT\":[1]}\\n' \"$id\";; *) answer 5;; esac",
    );
    let harness = ExecutorHarness::programs(&[("o.toml", &manifest("o", "")), ("run.sh", &odd)]);
    let run = harness.begin("o.run", json!(1), DEADLINE);
    assert_eq!(harness.wait_outcome(run), Outcome::Ok(Json::new("5").unwrap()));
    assert_eq!(harness.printed(run, Stream::Out), "starting {\"ID\"\n{\"ID\":\"x\",\"RESULT\":1}\n{\"RESULT\":1}\n\n");
    assert_eq!(failed(harness.call("o.ping", json!(1))), ("no".to_owned(), Some(json!([1])), true));
    assert_eq!(harness.ok("o.run", json!(1)), json!(5));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn an_answer_that_cannot_be_read_fails_its_call_at_once_and_is_quoted() {
    let bad = program(
        "case $line in\n*nan*) printf '{\"ID\": \"%s\", \"RESULT\": {\"mean\": NaN}}\\n' \"$id\";;\n\
         *python*) printf \"{'ID': '%s', 'RESULT': True}\\\\n\" \"$id\";;\n\
         *nameless*) echo '{\"RESULT\": 5}';;\n\
         *stranger*) echo '{\"ID\": \"a1\", \"RESULT\": 5}';;\n\
         *cut*) printf '{\"ID\": \"%s\", \"RESULT\": {\"a\": 1}\\n' \"$id\";;\n\
         *latin*) printf '{\"ID\": \"%s\", \"RESULT\": \"S\\343o\"}\\n' \"$id\";;\n\
         *) answer 1;; esac",
    );
    let harness = ExecutorHarness::programs(&[("b.toml", &manifest("b", "")), ("run.sh", &bad)]);
    for (case, why, quote) in [
        ("nan", "JSON does not support NaN", "{\"mean\": NaN}"),
        ("python", "json.dumps", "'RESULT': True"),
        ("nameless", "it has no `ID`", "{\"RESULT\": 5}"),
        ("stranger", "`ID` is \"a1\"", "{\"ID\": \"a1\""),
        ("cut", "the JSON is incomplete", "{\"a\": 1}"),
        ("latin", "it is not UTF-8, but perhaps Latin-1", "S\u{fffd}o"),
    ] {
        let run = harness.begin("b.run", json!(case), Duration::from_secs(600));
        let (detail, _, retry) = failed(harness.wait_outcome(run));
        assert!(detail.contains(why) && detail.contains(quote) && !retry, "{case}: {detail}");
        assert_eq!(harness.ok("b.run", json!("good")), json!(1), "after {case}");
    }
    assert_eq!(harness.lines("pids").len(), 1, "it was never ended");
}

#[test]
fn an_unreadable_answer_fails_only_its_own_request() {
    let bad = program(
        "case $line in *bad*) printf '{\"ID\": \"%s\", \"RESULT\": NaN}\\n' \"$id\";; *ping*) kept=$id;; *) id=$kept; answer 1;; esac",
    );
    let harness = ExecutorHarness::programs(&[("b.toml", &manifest("b", "concurrency = 4")), ("run.sh", &bad)]);
    let waits = harness.begin("b.ping", json!(1), DEADLINE);
    assert!(failed(harness.call("b.run", json!("bad"))).0.contains("NaN"));
    assert_eq!(harness.ended(waits), None);
    let last = harness.begin("b.run", json!("free"), DEADLINE);
    assert_eq!(harness.wait_outcome(waits), Outcome::Ok(Json::new("1").unwrap()));
    harness.executor().stop(last);
    harness.wait_outcome(last);
}

#[test]
fn answers_are_read_in_every_form_that_is_unambiguous_and_every_digit_is_kept() {
    let big = "265252859812191058636308480000000";
    for answer in [
        "printf '{\"ID\":\"%s\",\"RESULT\":BIG}' \"$id\"",
        "printf '\\357\\273\\277{\"ID\":\"%s\",\"RESULT\":BIG}\\r\\n' \"$id\"",
        "printf '{\"id\":%s,\"result\":BIG}\\n' \"$id\"",
        "printf '{\\n  \"ID\": \"%s\",\\n  \"RESULT\": BIG\\n}\\n' \"$id\"",
        "printf 'working...{\"ID\":\"%s\",\"RESULT\":BIG}\\n' \"$id\"",
        "printf \"{'ID': '%s', 'RESULT': BIG}\\\\n\" \"$id\"; printf '{\"ID\":\"%s\",\"RESULT\":BIG}\\n' \"$id\"",
        "echo \"$line\"; echo '{'; echo '{\"level\":\"info\",\"error\":null}'; printf '{\"ID\":\"%s\",\"RESULT\":BIG}\\n' \"$id\"",
    ] {
        let text = program(&answer.replace("BIG", big));
        let harness = ExecutorHarness::programs(&[("f.toml", &manifest("f", "")), ("run.sh", &text)]);
        for _ in 0..2 {
            let run = harness.begin("f.run", json!(1), DEADLINE);
            assert_eq!(harness.wait_outcome(run), Outcome::Ok(Json::new(big).unwrap()), "{answer}");
        }
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_timeout_reports_what_the_program_printed() {
    // The program must start and print within the time limit.
    let plain = program("echo 42");
    let harness = ExecutorHarness::programs(&[("p.toml", &manifest("p", "timeout = \"4s\"")), ("run.sh", &plain)]);
    let (detail, _, _) = failed(harness.call("p.run", json!(1)));
    assert_eq!(detail, "no result within 4 s; stopped; its last line of output was not an answer: 42");
}

#[test]
fn what_a_program_prints_is_shown_to_the_only_run_in_flight() {
    let harness = ExecutorHarness::programs(&[
        ("p.toml", &manifest("p", "")),
        ("run.sh", &program("echo working; echo hard >&2\nwhile [ ! -e go ]; do sleep 0.01; done; answer 1")),
    ]);
    let run = harness.begin("p.run", json!(1), DEADLINE);
    wait_until("stdout and stderr", || {
        (harness.printed(run, Stream::Out), harness.printed(run, Stream::Err)) == ("working\n".into(), "hard\n".into())
    });
    assert_eq!(harness.ended(run), None);
    harness.put("go", "");
    assert!(matches!(harness.wait_outcome(run), Outcome::Ok(_)));
}

#[test]
fn requests_wait_for_a_slow_start_and_for_their_turn() {
    let slow = format!("while [ ! -e go ]; do sleep 0.01; done\n{}", program("answer 1"));
    let harness = ExecutorHarness::programs(&[("s.toml", &manifest("s", "")), ("run.sh", &slow)]);
    let early: Vec<RunId> = (0..20).map(|_| harness.begin("s.run", json!(1), DEADLINE)).collect();
    let hurried = harness.begin("s.run", json!(1), ms(50));
    assert_eq!(failed(harness.wait_outcome(hurried)).0, "no result within 50 ms (--job-timeout); stopped");
    assert!(early.iter().all(|run| harness.ended(*run).is_none()));
    harness.put("go", "");
    for run in early {
        assert_eq!(harness.wait_outcome(run), Outcome::Ok(Json::new("1").unwrap()));
    }
}

#[test]
fn concurrency_is_how_many_are_in_flight_and_answers_may_come_in_any_order() {
    // This program answers each pair of requests in reverse order.
    let swap = program("if [ -n \"$kept\" ]; then new=$id; answer 2; id=$kept; answer 1; kept=; else kept=$id; fi");
    let harness = ExecutorHarness::programs(&[("c.toml", &manifest("c", "concurrency = 2")), ("run.sh", &swap)]);
    let runs: Vec<RunId> = (0..6).map(|_| harness.begin("c.run", json!(1), DEADLINE)).collect();
    for (run, expected) in runs.iter().zip(["1", "2"].into_iter().cycle()) {
        assert_eq!(harness.wait_outcome(*run), Outcome::Ok(Json::new(expected).unwrap()));
    }
}

#[test]
fn a_crash_fails_what_is_in_flight_with_the_end_of_stderr_and_the_program_comes_back() {
    let crash = program("case $line in *ping*) echo 'it hurts' >&2; exit 3;; *) answer 1;; esac");
    let harness = ExecutorHarness::programs(&[("c.toml", &manifest("c", "")), ("run.sh", &crash)]);
    for _ in 0..2 {
        let (detail, _, retry) = failed(harness.call("c.ping", json!(1)));
        assert_eq!((detail.as_str(), retry), ("exit status 3; stderr ends: it hurts", true));
        assert_eq!(harness.ok("c.run", json!(1)), json!(1));
    }
    assert_eq!(harness.lines("pids").len(), 3);
}

#[test]
fn a_crash_looping_program_backs_off_and_is_withdrawn() {
    let harness = ExecutorHarness::programs(&[
        ("c.toml", &manifest("c", "")),
        ("run.sh", "date +%s%N >> starts; echo x >&2; exit 1"),
    ]);
    wait_until("it to be withdrawn", || harness.offers() == ["primes", "query", "sleep", "sum_range", "system"]);
    let (detail, _, retry) = failed(harness.call("c.run", json!(1)));
    assert_eq!((detail.as_str(), retry), ("c is down: exit status 1; stderr ends: x", true));
    // The service is withdrawn when the backoff reaches 1.6 s, after delays of 0.1, 0.2, 0.4 and 0.8 s.
    let starts: Vec<u64> = harness.lines("starts").iter().map(|line| line.parse().unwrap()).collect();
    assert_eq!(starts.len(), 5, "{starts:?}");
    for (pair, least) in starts.windows(2).zip([100, 200, 400, 800]) {
        assert!((pair[1] - pair[0]) / 1_000_000 >= least, "{starts:?}");
    }
    harness.put("run.sh", &program("answer 1"));
    wait_until("it to be offered again", || harness.offers().contains(&"c".to_owned()));
    assert_eq!(harness.ok("c.run", json!(1)), json!(1));
}

#[test]
fn a_program_that_cannot_be_started_is_withdrawn_and_says_why() {
    let text = "name = \"n\"\ncommand = [\"./nothing\"]\nmethods = [\"run\"]\n";
    let harness = ExecutorHarness::programs(&[("n.toml", text)]);
    wait_until("it to be withdrawn", || !harness.offers().contains(&"n".to_owned()));
    let (detail, _, retry) = failed(harness.call("n.run", json!(1)));
    assert!(detail.starts_with("n is down: ") && detail.contains("/nothing cannot be started: ") && retry, "{detail}");
}

#[test]
fn a_hung_request_only_kills_its_own_process() {
    let hang = program("case $line in *ping*) sleep 1000;; *) answer 1;; esac");
    let harness = ExecutorHarness::programs(&[("h.toml", &manifest("h", "")), ("run.sh", &hang)]);
    assert_eq!(harness.ok("h.run", json!(1)), json!(1));
    let hanging = harness.begin("h.ping", json!(1), ms(300));
    assert_eq!(
        failed(harness.wait_outcome(hanging)),
        ("no result within 300 ms (--job-timeout); stopped".to_owned(), None, true)
    );
    for _ in 0..3 {
        let stopped = harness.begin("h.ping", json!(1), DEADLINE);
        harness.executor().stop(stopped);
        assert_eq!(failed(harness.wait_outcome(stopped)).0, "stopped before it had a result");
        assert_eq!(harness.ok("h.run", json!(1)), json!(1));
    }
}

#[test]
fn a_stop_does_not_harm_the_other_requests_of_a_process() {
    let shared = program("case $line in *ping*) kept=$id;; *) answer 1;; esac");
    let harness = ExecutorHarness::programs(&[("s.toml", &manifest("s", "concurrency = 4")), ("run.sh", &shared)]);
    let hanging = harness.begin("s.ping", json!(1), DEADLINE);
    let other = harness.begin("s.ping", json!(1), DEADLINE);
    harness.executor().stop(hanging);
    assert_eq!(failed(harness.wait_outcome(hanging)).0, "stopped before it had a result");
    assert_eq!(harness.ok("s.run", json!(1)), json!(1));
    assert_eq!(harness.lines("pids").len(), 1);
    assert_eq!(harness.ended(other), None);
    // A timeout does affect the other requests, because the process may be hung.
    let late = harness.begin("s.ping", json!(1), ms(700));
    assert_eq!(failed(harness.wait_outcome(late)).0, "no result within 700 ms (--job-timeout); stopped");
    failed(harness.wait_outcome(other));
    assert_eq!(harness.ok("s.run", json!(1)), json!(1));
    assert_eq!(harness.lines("pids").len(), 2);
}

/// Waits until the service `h` is offered and answers. A health check times out after one interval, so on a busy
/// machine even a healthy program can be marked down for a while.
fn wait_healthy(harness: &ExecutorHarness) {
    wait_until("it to be offered", || harness.offers().contains(&"h".to_owned()));
    wait_until("it to answer", || harness.call("h.run", json!(1)) == Outcome::Ok(Json::of(&json!(2))));
}

#[test]
fn an_unhealthy_program_is_restarted_and_offered_once_it_is_healthy() {
    let ill = program(
        "case $line in *ping*) if [ -e ill ]; then echo '{\"ID\":'$id',\"ERROR\":\"fever\"}'; else answer 1; fi;; *) answer 2;; esac",
    );
    let health = "health = \"ping\"\ninterval = \"100ms\"";
    let harness = ExecutorHarness::programs(&[("h.toml", &manifest("h", health)), ("run.sh", &ill)]);
    wait_healthy(&harness);
    let starts = harness.lines("pids").len();
    harness.put("ill", "");
    wait_until("it to be withdrawn", || !harness.offers().contains(&"h".to_owned()));
    wait_until("the cause to be told", || match harness.call("h.run", json!(1)) {
        Outcome::Failed { detail, .. } => detail == "h is down: its health check failed: fever",
        Outcome::Ok(_) => false,
    });
    fs::remove_file(harness.file("ill")).unwrap();
    wait_healthy(&harness);
    assert!(harness.lines("pids").len() > starts, "it was started again");
}

#[test]
fn a_program_that_does_not_answer_its_health_check_is_started_again() {
    let ill = program(
        "case $line in *ping*) if [ -e ill ]; then echo $$ > hung; rm ill; sleep 1000; else answer 1; fi;; *) answer 2;; esac",
    );
    let health = "health = \"ping\"\ninterval = \"200ms\"";
    let harness = ExecutorHarness::programs(&[("h.toml", &manifest("h", health)), ("run.sh", &ill)]);
    wait_healthy(&harness);
    harness.put("ill", "");
    let hung = harness.line_of("hung");
    wait_until("another process", || harness.lines("pids").last() != Some(&hung));
    wait_healthy(&harness);
}

#[test]
fn a_program_that_closes_its_output_is_restarted() {
    let mute = program("if [ -e mute ]; then rm mute; exec >&-; else answer 1; fi");
    let harness = ExecutorHarness::programs(&[("m.toml", &manifest("m", "")), ("run.sh", &mute)]);
    harness.put("mute", "");
    let (detail, _, retry) = failed(harness.call("m.run", json!(1)));
    assert_eq!((detail.as_str(), retry), ("the program has closed its standard output", true));
    assert_eq!(harness.ok("m.run", json!(1)), json!(1));
}

#[test]
fn answers_over_the_limit_fail_and_the_program_keeps_running() {
    let long = program(
        "case $line in *ping*) text=0123456789; for i in 1 2 3 4 5 6 7 8 9; do text=$text$text; done; answer \"\\\"$text\\\"\";; \
         *) answer 1;; esac",
    );
    let harness = ExecutorHarness::programs(&[("l.toml", &manifest("l", "output = 2048")), ("run.sh", &long)]);
    for _ in 0..2 {
        let (detail, _, retry) = failed(harness.call("l.ping", json!(1)));
        assert!(detail.contains("longer than 2048 bytes, the limit `output`") && !retry, "{detail}");
        assert_eq!(harness.ok("l.run", json!(1)), json!(1));
    }
    assert_eq!(harness.lines("pids").len(), 1);
}

#[test]
fn a_flood_of_stray_lines_blocks_nothing() {
    let flood = program("i=0; while [ $i -lt 20000 ]; do echo noise; echo more >&2; i=$((i+1)); done; answer 1");
    let harness = ExecutorHarness::programs(&[("f.toml", &manifest("f", "")), ("run.sh", &flood)]);
    let run = harness.begin("f.run", json!(1), DEADLINE);
    assert_eq!(harness.wait_outcome(run), Outcome::Ok(Json::new("1").unwrap()));
    assert_eq!(harness.printed(run, Stream::Out).len(), 20_000 * "noise\n".len());
}

#[test]
fn services_come_change_and_go_with_their_manifests() {
    let harness =
        ExecutorHarness::programs(&[("bad.toml", "name = \"bad\"\n"), ("system.toml", &manifest("system", ""))]);
    assert_eq!(
        harness.offers(),
        ["primes", "query", "sleep", "sum_range", "system"],
        "a bad one and a taken name change nothing"
    );
    assert_eq!(harness.ok("system.echo", json!(1)), json!(1));

    harness.put("run.sh", &program("while [ -e hold ]; do sleep 0.01; done; answer 1"));
    harness.put("a.toml", &manifest("a", ""));
    wait_until("a", || harness.offers() == ["a", "primes", "query", "sleep", "sum_range", "system"]);
    assert_eq!(harness.ok("a.run", json!(1)), json!(1));

    // A changed manifest only takes effect once no request is in flight.
    harness.put("hold", "");
    let old = harness.begin("a.run", json!(1), DEADLINE);
    harness.put("run.sh", &program("answer 2"));
    let new = harness.begin("a.run", json!(1), DEADLINE);
    watch(ms(200), || assert_eq!((harness.ended(old), harness.ended(new)), (None, None)));
    fs::remove_file(harness.file("hold")).unwrap();
    assert_eq!(harness.wait_outcome(old), Outcome::Ok(Json::new("1").unwrap()));
    // The request may have gone to the old process before the change was detected.
    assert!(matches!(harness.wait_outcome(new), Outcome::Ok(_)));
    wait_until("the new program", || harness.ok("a.run", json!(1)) == json!(2));
    assert_eq!(harness.lines("ends"), ["closed"], "the old one was let go, not killed");

    harness.put("a.toml", "name = ");
    harness.put("b.toml", &manifest("b", ""));
    wait_until("b", || harness.offers().contains(&"b".to_owned()));
    assert_eq!(harness.ok("a.run", json!(1)), json!(2), "a manifest that went bad changes nothing");

    fs::remove_file(harness.file("a.toml")).unwrap();
    wait_until("a to go", || harness.offers() == ["b", "primes", "query", "sleep", "sum_range", "system"]);
    assert_eq!(failed(harness.call("a.run", json!(1))).0, "this node has no service a");
    wait_until("its process to end", || harness.lines("ends").len() == 2);
    assert_eq!(harness.ok("b.run", json!(1)), json!(2));
}

#[test]
fn a_program_is_stopped_gracefully_and_its_request_may_still_be_answered() {
    let mut harness = ExecutorHarness::programs(&[
        ("g.toml", &manifest("g", "")),
        ("run.sh", &program("echo begun > begun; while [ ! -e go ]; do sleep 0.01; done; answer 1")),
    ]);
    let run = harness.begin("g.run", json!(1), DEADLINE);
    harness.line_of("begun");
    harness.finish(ms(1000));
    #[cfg(target_os = "linux")]
    assert!(!is_alive(&harness.line_of("pids")));
    assert_eq!(failed(harness.ended(run).unwrap()).0, "stopped before it had a result");
}

#[test]
#[cfg(target_os = "linux")]
fn the_tree_of_a_program_ends_with_it() {
    let daemon = "(setsid sh -c 'trap \"\" TERM; echo $$ > daemon; while :; do sleep 0.05; done' &)\n";
    let crash = program("case $line in *ping*) exit 1;; *) answer 1;; esac");
    let mut harness =
        ExecutorHarness::programs(&[("d.toml", &manifest("d", "")), ("run.sh", &format!("{daemon}{crash}"))]);
    assert_eq!(harness.ok("d.run", json!(1)), json!(1));
    let first = harness.line_of("daemon");
    fs::remove_file(harness.file("daemon")).unwrap();
    assert_eq!(failed(harness.call("d.ping", json!(1))).0, "exit status 1");
    wait_until("the daemon to be gone", || !is_alive(&first));
    assert_eq!(harness.ok("d.run", json!(1)), json!(1));
    let second = harness.line_of("daemon");
    assert!(is_alive(&second));
    harness.finish(ms(200));
    assert!(!is_alive(&second), "nothing is left when the executor is gone");
    assert!(harness.lines("pids").iter().all(|pid| !is_alive(pid)));
}

#[test]
#[cfg(target_os = "linux")]
#[ignore = "needs python3: .ci/run ignored"]
fn memory_has_a_limit() {
    let hungry = "import json, sys\nfor line in sys.stdin:\n    r = json.loads(line)\n    n = len(bytearray(r['PARAMS'] << 20))\n    \
                  print(json.dumps({'ID': r['ID'], 'RESULT': n}), flush=True)\n";
    let text = "name = \"m\"\ncommand = [\"python3\", \"m.py\"]\nmethods = [\"run\"]\nmemory = \"200MiB\"\n";
    let harness = ExecutorHarness::programs(&[("m.toml", text), ("m.py", hungry)]);
    assert_eq!(harness.ok("m.run", json!(10)), json!(10 << 20));
    let (detail, _, retry) = failed(harness.call("m.run", json!(400)));
    assert!(detail.starts_with("exit status 1; stderr ends: ") && detail.contains("MemoryError") && retry, "{detail}");
    assert_eq!(harness.ok("m.run", json!(10)), json!(10 << 20));
}

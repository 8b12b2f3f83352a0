//! Tests `mutirao class check` against our own node, and against the faulty programs in tests/fixtures/mistakes.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Output};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;
use std::{fs, thread};

use serde_json::{Value, json};

use crate::support::ports::free_port;
use crate::support::process::{TestProcess, command};
use crate::support::server::TestServer;
use crate::support::wait::sleep;
use crate::support::{LineClient, NodeProcess, wait_until};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

fn check(args: &str) -> Output {
    command(["class", "check"]).args(args.split_whitespace()).output().unwrap()
}

fn printed(args: &str) -> String {
    String::from_utf8(check(args).stdout).unwrap()
}

fn cases(output: &Output) -> Vec<Value> {
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    report["cases"].as_array().cloned().unwrap_or_default()
}

/// Formats each finding in the checker's JSON report as `ID VERDICT KEY`.
fn findings(output: &Output) -> Vec<String> {
    let mut found = Vec::new();
    for case in cases(output) {
        for finding in case["findings"].as_array().unwrap() {
            found.push(format!("{} {} {}", case["id"], finding["verdict"], finding["key"]).replace('"', ""));
        }
    }
    found
}

/// How long the checker waits for an answer, and for actions that a program takes on its own.
const LIMITS: &str = "--timeout 6 --within 20";

/// Runs all trials concurrently, since they spend most of their time waiting.
fn try_all<T: Sync + std::fmt::Debug>(trials: &[T], trial: impl Fn(&T) -> Result<(), String> + Sync) {
    let trial = &trial;
    thread::scope(|scope| {
        for one in trials {
            scope.spawn(move || trial(one).unwrap_or_else(|error| panic!("{one:?}: {error}")));
        }
    });
}

/// Starts a Python fixture. Starts are serialised to limit the load on other tests, and the real interpreter is
/// resolved once, because `python3` may be a slow wrapper.
fn python(file: &str, class: &str, ports: &[String; 4]) -> TestProcess {
    static PYTHON: Mutex<Option<String>> = Mutex::new(None);
    let mut path = PYTHON.lock().unwrap();
    let find = || Command::new("python3").args(["-c", "import sys; print(sys.executable)"]).output().unwrap().stdout;
    let path = path.get_or_insert_with(|| String::from_utf8(find()).unwrap());
    let program = TestProcess::spawn(Command::new(path.trim()).args(["-BS", file, class]).args(ports));
    wait_until(file, || !(program.stdout.text() + &program.stderr.text()).is_empty());
    program
}

fn check_mistake((file, line): &(String, String)) -> Result<(), String> {
    let ((class, args), expected) =
        line.split_once(" =>").map(|(run, end)| (run.split_once(' ').unwrap_or((run, "")), end)).unwrap();
    let ports = [(); 4].map(|()| free_port().to_string());
    let program = python(file, class, &ports);
    let role = if class.ends_with("Worker") || class == "Searcher" { "--as worker" } else { "" };
    let names = ["PORT", "NEIGHBOUR", "SUPERVISOR", "SPARE"].iter().zip(&ports);
    let output = check(
        &names
            .fold(format!("PORT {args} {role} {LIMITS} --format json"), |args, (name, port)| args.replace(name, port)),
    );
    let found = findings(&output);
    let errors = String::from_utf8_lossy(&output.stderr);
    let reached =
        found.iter().all(|one| !one.contains("not_reached") || one.contains("needs-") || one.ends_with("no-failure"));
    let (right, code) = match expected.trim().split_once(' ') {
        None => (found.is_empty() && !cases(&output).is_empty(), 0),
        Some(("error", word)) => (errors.contains(word), 1),
        Some((verdict, _)) => (
            found.iter().any(|one| one.ends_with(expected)) && (reached || verdict == "not_reached"),
            i32::from(verdict == "failed"),
        ),
    };
    let missed = cases(&output).iter().filter(|case| case["verdict"] == "not_reached").count();
    let code = if code == 0 && missed * 2 > cases(&output).len() { 7 } else { code };
    if right && output.status.code() == Some(code) {
        Ok(())
    } else {
        Err(format!("{found:?} {errors}{}", program.stderr.text()))
    }
}

#[test]
#[ignore = "needs python3: .ci/run ignored"]
fn each_mistake_is_found_and_no_dialect_fails() {
    let mut trials = Vec::new();
    for path in fs::read_dir(format!("{ROOT}/tests/fixtures/mistakes")).unwrap().map(|entry| entry.unwrap().path()) {
        let text = fs::read_to_string(&path).unwrap_or_default();
        let lines = text.lines().filter_map(|line| line.strip_prefix("# check: "));
        trials.extend(lines.map(|line| (path.display().to_string(), line.to_owned())));
    }
    // Start the longest trials first.
    trials.sort_by_key(|(file, _)| !file.ends_with("dialects.py") && !file.ends_with("base.py"));
    assert!(trials.len() > 60);
    try_all(&trials, check_mistake);
}

/// A server that answers one line on each connection.
fn answering(answer: fn(&str) -> &str) -> TestServer {
    TestServer::start(move |mut stream| {
        let line = BufReader::new(stream).lines().next().and_then(Result::ok).unwrap_or_default() + "\n";
        let _ = stream.write_all(answer(&line).as_bytes());
    })
}

fn loaded_master(args: &str) -> NodeProcess {
    let node = NodeProcess::start(&args.split_whitespace().collect::<Vec<_>>());
    for user in 0..30 {
        node.ask(&json!({"TASK": "QUERY", "USER": format!("u{user}")}).to_string());
    }
    node
}

#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn our_master_and_worker_pass_in_each_generation() {
    let mut trials = vec![("seed", "master"), ("seed", "peer"), ("seed", "worker"), ("2026-1", "peer S3-CT03 S3-CT09")];
    // Split the cases across runs. In a single run, they would have to wait out the master's backoff between requests
    // for help.
    let parts = ["master", "worker", "peer S3-CT06", "peer S3-CT07", "peer S3-CT01 S3-CT02 S3-CT04 S3-CT05 S3-CT08 R"];
    trials.extend(parts.iter().flat_map(|part| [("2025-2", *part), ("2026-1", *part)]));
    try_all(&trials, |(generation, role)| {
        let [other, supervisor, udp] = [(); 3].map(|()| free_port());
        let args = format!("--as {role} --generation {generation} --timeout 8 --format json");
        let output = if *role == "worker" {
            let _worker =
                TestProcess::spawn(&mut command(["worker", "--ephemeral", "--master", &format!("127.0.0.1:{other}")]));
            check(&format!("{other} {args}"))
        } else {
            let both = format!("--supervisor 127.0.0.1:{supervisor} --discovery {udp}");
            let node = loaded_master(&format!(
                "{both} --peer 127.0.0.1:{other} --capacity 10 --hold 0.2 --cooldown 0.2 --retry-pause 0"
            ));
            // Until `--hold` has passed, the master refuses to lend for a reason other than its load.
            wait_until("the master to be saturated", || node.process.stderr.text().contains("SATURATED"));
            check(&format!("{} {args} {both} --neighbour {other}", node.port))
        };
        let mut found = findings(&output);
        found.retain(|one| !one.ends_with("needs-discovery") && !one.ends_with("no-failure"));
        if output.status.success() && found.is_empty() && !cases(&output).is_empty() {
            Ok(())
        } else {
            Err(format!("{found:?}"))
        }
    });
}

#[test]
fn a_missing_precondition_is_no_failure_and_a_seed_repeats_the_ids() {
    let node = NodeProcess::start(&[]);
    let run = |seed| check(&format!("{} s2_ct01 S4 S3-CT09 --seed {seed} --timeout 20 --format json", node.port));
    let [first, again, other] = [1, 1, 2].map(run);
    assert!(first.status.code() == Some(7) && String::from_utf8_lossy(&first.stderr).contains("real jobs"));
    assert_eq!(findings(&first), ["S4 not_reached needs-supervisor", "S2-CT01 not_reached no-tasks"]);
    let sent = |output| cases(output)[2]["steps"][0].clone();
    assert!(sent(&first) == sent(&again) && sent(&first) != sent(&other));
    assert!(printed(&format!("{} S4 --generation seed", node.port)).contains("not applicable: 1"));
    assert_eq!(check(&format!("{} S9", node.port)).status.code(), Some(2));
}

#[test]
fn a_program_that_answers_only_envelopes_is_of_2026_2() {
    let server = answering(|line| if line.contains("sd_2026_2_v1") { line } else { "" });
    let report = printed(&format!("{} S1 {LIMITS}", server.address()));
    assert!(report.contains("--generation 2026-2"), "{report}");
}

#[test]
fn cases_that_the_time_limit_cuts_short_are_not_reached() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let args = format!("{} S1 R-SPLIT --generation seed --timeout 600 --time-limit 1", silent.local_addr().unwrap());
    let output = check(&format!("{args} --format json"));
    assert_eq!(findings(&output), ["S1 not_reached out-of-time", "R-SPLIT not_reached out-of-time"]);
    assert_eq!(output.status.code(), Some(7));
    assert!(printed(&args).contains("--time-limit"));
}

#[test]
fn other_cases_run_and_are_reported_while_the_supervisor_waits() {
    let node = loaded_master("");
    let supervisor = free_port();
    let args =
        format!("class check {} R-SILENCE S4 S2-CT01 --supervisor {supervisor} --timeout 20 --within 600", node.port);
    let checker = TestProcess::spawn(&mut command(args.split(' ')));
    wait_until("the later case", || checker.stdout.text().contains("S2-CT01       passed"));
    wait_until("the verdict on the report, which takes two of them", || {
        let _ = TcpStream::connect(("127.0.0.1", supervisor)).and_then(|mut stream| stream.write_all(b"{}"));
        checker.stdout.text().contains("S4            FAILED")
    });
    wait_until("the report that it is about", || checker.stdout.text().contains("> received #"));
}

#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn a_lost_task_counts_as_found_when_the_worker_of_another_case_gets_it() {
    let node = loaded_master("");
    let output = check(&format!("{} R-SILENCE R-LOST-TASK S3-CT06 --timeout 8 --within 45 --format json", node.port));
    assert_eq!(cases(&output)[1]["verdict"], "passed", "{:?}", findings(&output));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_failure_after_a_shortened_wait_is_confirmed_with_the_whole_wait() {
    static HAS_IGNORED_ONE: AtomicBool = AtomicBool::new(false);
    let server = TestServer::start(|mut stream| {
        for line in BufReader::new(stream).lines().map_while(Result::ok) {
            let answer = if line.contains("HEARTBEAT") {
                r#"{"SERVER_UUID":"A","TASK":"HEARTBEAT","RESPONSE":"ALIVE"}"#
            } else if line.contains("ALIVE") {
                r#"{"TASK":"QUERY","USER":"1"}"#
            } else if HAS_IGNORED_ONE.swap(true, SeqCst) {
                sleep(Duration::from_secs(1));
                r#"{"STATUS":"ACK"}"#
            } else {
                continue;
            };
            let _ = stream.write_all(format!("{answer}\n").as_bytes());
        }
    });
    let report = printed(&format!("{} S2-CT01 S2-CT04 --generation 2026-1 --timeout 8", server.address()));
    assert!(report.contains("S2-CT04       passed"), "{report}");
}

const ALIVE: &str = "{\"SERVER_UUID\":\"A\",\"TASK\":\"HEARTBEAT\",\"RESPONSE\":\"ALIVE\"}\n";

#[test]
fn a_failure_that_does_not_happen_again_is_no_failure() {
    static HAS_HUNG_UP: AtomicBool = AtomicBool::new(false);
    let server =
        answering(|line| if line.contains("HEARTBEAT") && HAS_HUNG_UP.swap(true, SeqCst) { ALIVE } else { "" });
    let output = check(&format!("{} S1 --generation seed {LIMITS} --format json", server.address()));
    // The case may also pass, if the checker has detected a machine stall that explains the first failure.
    assert!(!findings(&output).iter().any(|one| one.contains("failed")), "{:?}", findings(&output));
    assert!(matches!(output.status.code(), Some(0 | 7)));
}

#[test]
fn a_failure_that_cannot_be_repeated_is_undecided_and_names_the_fresh_start() {
    static TASKS: AtomicUsize = AtomicUsize::new(0);
    let server = answering(|line| match line {
        _ if line.contains("HEARTBEAT") => ALIVE,
        _ if line.contains("STATUS") => "{\"STATUS\":\"ACK\"}\n",
        _ if line.contains("ALIVE") && TASKS.fetch_add(1, SeqCst) == 0 => "{\"TASK\":\"QUERY\"}\n",
        _ => "{\"TASK\":\"NO_TASK\"}\n",
    });
    let output = check(&format!("{} S1 S2-CT01 --generation 2026-1 {LIMITS}", server.address()));
    let report = String::from_utf8_lossy(&output.stdout);
    let fresh_start = format!("then run: node class check {} S2-CT01 --generation 2026-1", server.address());
    assert!(report.contains("S2-CT01       undecided") && report.contains(&fresh_start), "{report}");
    assert_eq!(output.status.code(), Some(0));
}

#[test]
fn a_worker_that_obeys_only_the_older_redirect_is_reported_as_of_2025_2() {
    let home = free_port();
    let checker =
        TestProcess::spawn(&mut command(format!("class check {home} --as worker S3-CT04 --timeout 2").split(' ')));
    let mut master = home;
    wait_until("the end of the report", || {
        let ask = || {
            let mut stream = TcpStream::connect(("127.0.0.1", master)).ok()?;
            stream.write_all(b"{\"WORKER\":\"ALIVE\",\"WORKER_UUID\":\"W\"}\n").ok()?;
            BufReader::new(stream).lines().next()?.ok()?.parse::<Value>().ok()
        };
        let answer = ask().unwrap_or_default();
        let port = answer["SERVER_REDIRECT"]["port"].as_u64().or(answer["SERVER_RETURN"]["port"].as_u64());
        master = port.map_or(master, |port| port.try_into().unwrap());
        checker.stdout.text().contains("not applicable:")
    });
    assert!(checker.stdout.text().contains("--generation 2025-2"), "{}", checker.stdout.text());
}

#[test]
fn a_master_that_ignores_named_heartbeats_gets_the_framing_cases_without_a_name() {
    let server = answering(|line| if line.contains("HEARTBEAT") && !line.contains("UUID") { ALIVE } else { "" });
    let output = check(&format!("{} S1 R-SPLIT R-EXTRA --generation 2026-1 {LIMITS} --format json", server.address()));
    assert_eq!(findings(&output), ["S1 differs heartbeat-refused"]);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_master_that_serves_one_connection_at_a_time_fails_only_that_case() {
    static TURN: Mutex<usize> = Mutex::new(0);
    static NEXT: Condvar = Condvar::new();
    let serve = |mut stream: &TcpStream, number| {
        let mut turn = NEXT.wait_while(TURN.lock().unwrap(), |turn| *turn != number).unwrap();
        for line in BufReader::new(stream).lines().map_while(Result::ok) {
            let refusal = "{\"type\":\"response_rejected\",\"payload\":{\"reason\":\"high_load\"}}\n";
            let _ = stream.write_all(if line.contains("HEARTBEAT") { ALIVE } else { refusal }.as_bytes());
        }
        *turn += 1;
        NEXT.notify_all();
    };
    let server = TestServer::on(free_port(), Arc::new(serve));
    let output = check(&format!("{} R-SILENCE S3-CT01 --generation 2026-1 {LIMITS} --format json", server.address()));
    let verdicts: Vec<_> = cases(&output).iter().map(|case| case["verdict"].clone()).collect();
    assert!(verdicts[0] != "passed" && verdicts[1] == "not_reached", "{:?}", findings(&output));
}

#[test]
fn a_repeated_finding_is_explained_once() {
    let server = answering(|_| r#"{"SERVER_ID":"A","TASK":"HEARTBEAT","RESPONSE":"ALIVE"}"#);
    for form in ["text", "markdown"] {
        let report =
            printed(&format!("{} S1 R-SPLIT R-EXTRA --generation seed {LIMITS} --format {form}", server.address()));
        assert_eq!(["[no-newline]", "(as in S1)"].map(|part| report.matches(part).count()), [1, 2], "{report}");
    }
}

#[test]
fn a_master_that_answers_only_workers_is_detected_as_2026_2() {
    let server = answering(|line| if line.contains(r#""node_role":"worker""#) { line } else { "" });
    let report = printed(&format!("{} S1 {LIMITS}", server.address()));
    assert!(report.contains("--generation 2026-2"), "{report}");
}

#[test]
fn an_answer_without_an_id_fails_and_shows_no_generation() {
    let server = answering(|_| "{\"TASK\":\"HEARTBEAT\",\"RESPONSE\":\"ALIVE\"}\n");
    let output = check(&format!("{} S1 {LIMITS}", server.address()));
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains("[missing-key]") && report.contains("Only a loan tells"), "{report}");
    assert_eq!(output.status.code(), Some(1));
}

#[test]
fn a_master_that_serves_workers_is_not_detected_as_the_starter() {
    let server = answering(|line| match line.contains("HEARTBEAT") {
        true => "{\"TASK\":\"HEARTBEAT\",\"RESPONSE\":\"ALIVE\",\"SERVER_ID\":\"A\"}\n",
        false => "{\"TASK\":\"NO_TASK\"}\n",
    });
    let output = check(&format!("{} S2-CT03 {LIMITS} --format json", server.address()));
    assert_eq!(cases(&output)[0]["verdict"], "passed");
}

#[test]
fn a_worker_of_the_checker_keeps_its_port_as_long_as_its_id() {
    let server = answering(|line| match line {
        _ if line.contains("HEARTBEAT") => ALIVE,
        _ if line.contains("WORKER_PORT") => "{\"TASK\":\"NO_TASK\"}\n",
        _ => "",
    });
    let [first, second] = [(); 2].map(|()| {
        let output = check(&format!("{} S2-CT03 --generation 2026-1 {LIMITS} --format json", server.address()));
        cases(&output)[0]["steps"][0]["text"].as_str().unwrap().parse::<Value>().unwrap()
    });
    assert!(first["WORKER_PORT"].is_number());
    assert_eq!(first["WORKER_UUID"] == second["WORKER_UUID"], first["WORKER_PORT"] == second["WORKER_PORT"]);
}

/// A 2025/2 master that lends its first two workers. It sends `order` to the port that each worker first announced.
fn calling_master(order: fn(&Value) -> Value) -> TestServer {
    let workers = Mutex::new(serde_json::Map::new());
    TestServer::start(move |mut stream| {
        for line in BufReader::new(stream).lines().map_while(Result::ok) {
            let received: Value = line.parse().unwrap();
            let mut workers = workers.lock().unwrap();
            let answer = if let Some(id) = received["WORKER_UUID"].as_str() {
                workers.entry(id).or_insert(received["port"].clone());
                json!({"TASK": "NO_TASK"})
            } else if received["TASK"] == "WORKER_REQUEST" {
                for port in workers.values().take(2) {
                    let call = TcpStream::connect(format!("127.0.0.1:{port}"));
                    let _ = call.and_then(|mut call| writeln!(call, "{}", order(&received["REQUESTOR_INFO"])));
                }
                let lent: Vec<_> = workers.keys().take(2).collect();
                json!({"SERVER_UUID": "A", "RESPONSE": "AVAILABLE", "WORKERS_UUID": lent})
            } else {
                ALIVE.parse().unwrap()
            };
            let _ = stream.write_all(format!("{answer}\n").as_bytes());
        }
    })
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_master_may_call_workers_at_the_port_that_they_first_named() {
    let server = calling_master(|asker| json!({"TASK": "REDIRECT", "SERVER_REDIRECT": asker}));
    let report = printed(&format!("{} S2-CT03 S3-CT01 --generation 2025-2 {LIMITS}", server.address()));
    assert!(report.contains("S3-CT01       passed"), "{report}");
}

#[test]
fn a_failed_loan_does_not_fail_the_case_of_the_dead_borrower() {
    let server = calling_master(|_| json!({"TASK": "REDIRECT", "SERVER_REDIRECT": {}}));
    let report = printed(&format!("{} S3-CT01 S3-CT08 --generation 2025-2 {LIMITS}", server.address()));
    assert!(report.contains("S3-CT01       FAILED") && report.contains("S3-CT08       not reached"), "{report}");
}

#[test]
fn a_master_that_serves_workers_but_answers_no_heartbeat_fails() {
    let server = answering(|line| if line.contains("ALIVE") { "{\"TASK\":\"NO_TASK\"}\n" } else { "" });
    let output = check(&format!("{} S1 {LIMITS} --format json", server.address()));
    assert_eq!(findings(&output), ["S1 failed workers-only"]);
}

#[test]
fn the_first_exercise_of_2026_2_is_a_dialect() {
    let server = answering(|line| if line.contains("msg_id") { line } else { "" });
    let output = check(&format!("{} R-ENVELOPE CT_01 {LIMITS} --format json", server.address()));
    assert_eq!(findings(&output), ["R-ENVELOPE differs ct-first-exercise", "CT_01 not_applicable ct-first-exercise"]);
}

#[test]
fn a_worker_that_keeps_its_connection_after_a_redirect_is_told_so() {
    let home = free_port();
    let checker =
        TestProcess::spawn(&mut command(format!("class check {home} --as worker S3-CT04 {LIMITS}").split(' ')));
    wait_until("the checker's port", || LineClient::connect(home).is_ok());
    let mut worker = LineClient::connect(home).unwrap();
    worker.ask(r#"{"WORKER":"ALIVE","WORKER_UUID":"W"}"#);
    worker.ask(r#"{"WORKER":"ALIVE","WORKER_UUID":"W","SERVER_UUID":"owner"}"#);
    wait_until("the finding", || checker.stdout.text().contains("[keeps-connection]"));
}

#[test]
fn each_report_format_escapes_program_output() {
    let server = answering(|_| "<b>&\x1b[2J\r\u{9b}```\n");
    for (form, part) in [
        ("text --lang pt-BR", "não é um objeto JSON"),
        ("json", "\"key\": \"not-json\""),
        ("junit", "&lt;b&gt;&amp;"),
        ("markdown", "\n    > received #1 <b>"),
    ] {
        let report = printed(&format!("{} S1 --generation seed --timeout 20 --format {form}", server.address()));
        assert!(report.contains(part) && !report.contains(['\x1b', '\r', '\u{9b}']), "{report}");
    }
}

#[test]
#[ignore = "needs nc: .ci/run ignored"]
fn netcat_lines_get_the_same_answers() {
    try_all(&["R-SPLIT", "R-JOINED", "R-LONG", "R-EXTRA", "S3-CT03", "S2-CT04"], |id| {
        let node = loaded_master("");
        let case = cases(&check(&format!("{} {id} {LIMITS} --format json", node.port))).pop().ok_or("no case")?;
        let output = Command::new("sh").args(["-c", case["netcat"].as_str().unwrap_or_default()]).output().unwrap();
        let gist =
            |line: &str| line.parse::<Value>().ok().map(|line| ["TASK", "STATUS", "type"].map(|key| line[key].clone()));
        let received = case["steps"].as_array().unwrap().iter().filter(|step| step["event"] == "received");
        let before: Vec<_> = received.map(|step| gist(step["text"].as_str().unwrap())).collect();
        let after: Vec<_> = String::from_utf8_lossy(&output.stdout).lines().map(gist).collect();
        if !before.is_empty() && after.starts_with(&before) { Ok(()) } else { Err(format!("{case} {output:?}")) }
    });
}

#[test]
#[ignore = "needs python3 and nc: .ci/run ignored"]
fn a_netcat_line_plays_the_master_of_a_worker() {
    try_all(&[("base", true), ("worker_reads_once", false)], |(name, works)| {
        let ports = [(); 4].map(|()| free_port().to_string());
        let _worker = python(&format!("{ROOT}/tests/fixtures/mistakes/{name}.py"), "Worker", &ports);
        let case = cases(&check(&format!("{} R-SPLIT --as worker {LIMITS} --format json", ports[0])))
            .pop()
            .ok_or("no case")?;
        let output = Command::new("sh").args(["-c", case["netcat"].as_str().unwrap_or_default()]).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        if stderr.contains("ALIVE") && stderr.contains("STATUS") == *works { Ok(()) } else { Err(stderr.into()) }
    });
}

const SEED_ALIVE: &str = "{\"TASK\":\"HEARTBEAT\",\"RESPONSE\":\"ALIVE\",\"SERVER_ID\":\"A\"}\n";

#[test]
fn a_program_without_the_optional_tasks_keeps_its_exit_code() {
    let ignores = TestServer::start(|mut stream| {
        for _ in BufReader::new(stream).lines().map_while(Result::ok).filter(|line| line.contains("HEARTBEAT")) {
            let _ = stream.write_all(SEED_ALIVE.as_bytes());
        }
    });
    let hangs_up = answering(|line| if line.contains("HEARTBEAT") { SEED_ALIVE } else { "" });
    let rejects = answering(|line| if line.contains("HEARTBEAT") { SEED_ALIVE } else { "{\"RESPONSE\":\"ERROR\"}\n" });
    try_all(&[ignores, hangs_up, rejects, answering(|_| SEED_ALIVE)].each_ref().map(TestServer::address), |address| {
        let output = check(&format!("{address} S1 LOAD REDIRECT ELECT --generation seed {LIMITS} --format json"));
        let expected = ["LOAD", "REDIRECT", "ELECT"].map(|id| format!("{id} not_applicable optional-missing"));
        if findings(&output) == expected && output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    });
}

#[test]
fn a_program_that_an_optional_task_ends_keeps_its_exit_code() {
    let listener = TcpListener::bind(("127.0.0.1", free_port())).unwrap();
    let address = listener.local_addr().unwrap();
    let program = thread::spawn(move || {
        loop {
            let (mut stream, _) = listener.accept().unwrap();
            if BufReader::new(&stream).lines().next().is_some_and(|line| line.is_ok_and(|it| it.contains("LOAD"))) {
                return drop(listener);
            }
            let _ = stream.write_all(SEED_ALIVE.as_bytes());
        }
    });
    let output = check(&format!("{address} S1 LOAD REDIRECT ELECT --generation seed {LIMITS} --format json"));
    let verdicts: Vec<_> = cases(&output).iter().map(|case| case["verdict"].clone()).collect();
    assert_eq!(verdicts, ["passed", "not_applicable", "not_applicable", "not_applicable"]);
    assert!(output.status.success());
    program.join().unwrap();
}

#[test]
fn the_optional_cases_pass_for_a_node_and_explain_unusable_answers() {
    let node = NodeProcess::start(&[]);
    let run =
        |address: String| check(&format!("{address} LOAD REDIRECT ELECT --generation seed --timeout 30 --format json"));
    assert!(cases(&run(node.address())).iter().map(|case| &case["verdict"]).eq(["passed"; 3]));
    let server = answering(|line| match line {
        _ if line.contains("LOAD") => "{\"TASK\":\"LOAD\",\"RESPONSE\":\"OK\",\"CPU\":\"5%\"}\n",
        _ if line.contains("REDIRECT") => "{\"TASK\":\"REDIRECT\",\"RESPONSE\":\"REDIRECT\",\"TARGET\":9102}\n",
        _ => "{\"TASK\":\"ELECT\",\"RESPONSE\":\"OK\"}\n",
    });
    let output = run(server.address());
    assert_eq!(findings(&output), ["LOAD", "REDIRECT", "ELECT"].map(|id| format!("{id} differs optional-unusable")));
    assert!(output.status.success());
}

/// Checks a peer whose correct answers are changed by `shape`, with these cases of the lesson.
fn check_peer(cases: &str, shape: fn(&str) -> String) -> Output {
    let server = TestServer::start(move |mut stream| {
        for line in BufReader::new(stream).lines().map_while(Result::ok) {
            let answer = match line.parse::<Value>().unwrap_or_default()["TASK"].as_str() {
                Some("HEARTBEAT") => SEED_ALIVE,
                Some("LOAD") => "{\"TASK\":\"LOAD\",\"RESPONSE\":\"OK\",\"PENDING\":7}\n",
                _ => "{\"RESPONSE\":\"ERROR\"}\n",
            };
            let _ = stream.write_all(shape(answer).as_bytes());
        }
    });
    check(&format!("{} {cases} {LIMITS} --format json", server.address()))
}

#[test]
fn the_habits_of_a_peer_are_named_and_fail_only_if_a_master_cannot_work_with_them() {
    static ANSWERS: AtomicUsize = AtomicUsize::new(0);
    type Shape = fn(&str) -> String;
    let trials: [(&str, Shape, &[&str]); 9] = [
        ("S1", |it| it.replace('\n', "\r\n"), &[]),
        ("S1", |it| format!("\u{feff}{it}"), &["S1 differs byte-order-mark"]),
        ("S1", |it| it.replace('\n', "\0\n"), &["S1 differs extra-bytes"]),
        ("S1", |it| it.replace(',', ",\n  "), &["S1 differs several-lines"]),
        ("S1", |it| it.replace('\n', "\\n"), &["S1 failed not-json"]),
        ("S1", str::to_lowercase, &["S1 differs other-keys", "S1 differs load-unasked"]),
        ("S1", |it| it.replace("\"A\"", "\"A\u{200b}\""), &["S1 differs unusable-id"]),
        ("S1", |it| it.replace("\"A\"", &format!("\"A{}\"", ANSWERS.fetch_add(1, SeqCst))), &["S1 failed changing-id"]),
        ("LOAD", |it| it.replace('7', "7,\"WORKERS\":[]"), &["LOAD differs optional-unusable"]),
    ];
    try_all(&trials, |(cases, shape, expected)| {
        // Detection takes seconds if a peer's answers are not JSON.
        let generation = if expected.contains(&"S1 failed not-json") { "seed" } else { "auto" };
        let found = findings(&check_peer(&format!("{cases} --generation {generation}"), *shape));
        if found == *expected { Ok(()) } else { Err(format!("{found:?}")) }
    });
}

#[test]
fn a_load_that_is_answered_after_a_later_heartbeat_passes() {
    let server = TestServer::start(|mut stream| {
        let mut lines = BufReader::new(stream).lines().map_while(Result::ok);
        let is_load = lines.next().is_some_and(|line| line.contains("LOAD")) && lines.next().is_some();
        let load = if is_load { "{\"TASK\":\"LOAD\",\"RESPONSE\":\"OK\",\"CPU\":5}\n" } else { "" };
        let _ = stream.write_all(format!("{SEED_ALIVE}{load}").as_bytes());
    });
    let output = check(&format!("{} LOAD --generation seed {LIMITS} --format json", server.address()));
    assert_eq!(cases(&output)[0]["verdict"], "passed", "{:?}", findings(&output));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_peer_that_serves_one_connection_at_a_time_is_told_that_a_master_gets_no_load() {
    static TURN: Mutex<()> = Mutex::new(());
    let server = TestServer::start(|mut stream| {
        let _turn = TURN.lock().unwrap();
        for line in BufReader::new(stream).lines().map_while(Result::ok) {
            let load = "{\"TASK\":\"LOAD\",\"RESPONSE\":\"OK\",\"CPU\":5}\n";
            let _ = stream.write_all(if line.contains("LOAD") { load } else { SEED_ALIVE }.as_bytes());
        }
    });
    let output = check(&format!("{} LOAD --generation seed {LIMITS} --format json", server.address()));
    assert_eq!(findings(&output), ["LOAD differs one-at-a-time"]);
}

#[test]
fn a_request_for_help_has_the_address_unless_the_master_ignores_such_requests() {
    for wants_address in [true, false] {
        let server = TestServer::start(move |mut stream| {
            let line = BufReader::new(stream).lines().next().and_then(Result::ok).unwrap_or_default();
            let received: Value = line.parse().unwrap_or_default();
            let payload = &received["payload"];
            let is_plain = payload["master_host"].is_null() && received["type"] == "request_help";
            if received["TASK"] == "HEARTBEAT" {
                let _ = stream.write_all(ALIVE.as_bytes());
            } else if is_plain && payload["master_address"].is_string() == wants_address {
                let refusal = json!({"type": "response_rejected", "request_id": received["request_id"],
                    "payload": {"reason": "high_load"}});
                let _ = stream.write_all(format!("{refusal}\n").as_bytes());
            }
        });
        let output = check(&format!("{} S3-CT02 --generation 2026-1 {LIMITS} --format json", server.address()));
        assert_eq!(cases(&output)[0]["verdict"], "passed", "{:?}", findings(&output));
    }
}

#[test]
fn the_checker_acknowledges_the_return_of_a_worker() {
    let node = NodeProcess::start(&[]);
    let neighbour = free_port();
    let args = format!("class check {} S3-CT07 --neighbour {neighbour} --generation 2026-1 --within 600", node.port);
    let _checker = TestProcess::spawn(&mut command(args.split(' ')));
    wait_until("the checker's port", || LineClient::connect(neighbour).is_ok());
    let notice = r#"{"type":"notify_worker_returned","request_id":"9a07","payload":{"worker_id":"W"}}"#;
    assert_eq!(LineClient::connect(neighbour).unwrap().ask(notice), json!({"STATUS": "ACK", "request_id": "9a07"}));
}

#[test]
fn a_native_worker_is_told_that_the_checker_tests_classroom_workers() {
    let home = free_port();
    let args = format!("class check {home} --as worker --timeout 0.5 --within 600");
    let mut checker = TestProcess::spawn(&mut command(args.split(' ')));
    wait_until("the checker's port", || LineClient::connect(home).is_ok());
    let mut worker = LineClient::connect(home).unwrap();
    worker.send_line(r#"{"WORKER":"ALIVE","WORKER_UUID":"w-1","SLOTS":1,"SERVICES":["greet"]}"#);
    wait_until("the explanation", || checker.stderr.text().contains("only classroom workers"));
    assert_eq!(checker.wait().0.code(), Some(1));
}

#[test]
fn cases_and_findings_have_texts_in_both_languages() {
    let english = printed("--list");
    let portuguese = printed("--list --lang pt");
    assert!(english.lines().count() > 50);
    english.lines().zip(portuguese.lines()).for_each(|(a, b)| assert_ne!(a, b));
    let read = |name: &str| fs::read_to_string(format!("{ROOT}/crates/classroom/src/check/{name}")).unwrap();
    let texts: Value = toml::from_str(&read("texts.toml")).unwrap();
    let code =
        "mod borrowing detect dialect fake_masters fake_worker health master optional peer retry worker worker_pool"
            .split(' ')
            .map(|name| read(&format!("{name}.rs")))
            .collect::<String>();
    for call in ["failed(\"", "differs(\"", "not_reached(\"", "not_applicable(\"", "2026(\"", "blame(\"", "flaw(\""] {
        for key in code.split(call).skip(1).filter_map(|rest| rest.split('"').next()) {
            assert!(["en", "pt"].iter().all(|language| texts["findings"][key][language][1].is_string()), "{key}");
        }
    }
}

//! Tests that real master and worker processes run jobs to completion, and lose none when either of them crashes.

use std::io::{self, BufRead, BufReader};
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::support::farm::{TestMaster, worker, worker_command};
use crate::support::ports::free_port;
use crate::support::process::{TestProcess, command, example, fails, run};
use crate::support::server::TestServer;
use crate::support::timeouts::{EXPIRING, NO_TIMEOUTS, QUICK};
use crate::support::{FakePeer, LineClient, NodeProcess, wait_for, wait_until, watch, with};

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// A command that logs each of its starts, and blocks until the test releases it or ends.
struct GatedCommand(tempfile::TempDir);

impl GatedCommand {
    fn new() -> GatedCommand {
        GatedCommand(tempfile::tempdir().unwrap())
    }

    fn submit(&self, master: &TestMaster) -> String {
        let dir = self.0.path().display();
        let line = format!(
            "cd '{dir}'; own=$(mktemp starts.XXXXXX); echo > $own; while [ -e $own ] && [ ! -e open ]; do sleep 0.05; done"
        );
        master.submit("shell", json!({"line": line}))
    }

    fn starts(&self) -> usize {
        crate::support::files::joined(self.0.path(), "starts").lines().count()
    }

    fn open(&self) {
        std::fs::write(self.0.path().join("open"), "").unwrap();
    }
}

#[test]
fn a_job_is_done_by_a_worker_and_its_result_is_kept() {
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w1", &["--slots", "2"]);
    let job = master.submit("primes.count", json!({"n": 100_000}));
    let result = master.result(&job);
    assert_eq!(result["STATUS"], "OK", "{result}");
    assert!(result["RESULT"].to_string().contains("9592"), "there are 9592 primes below 100000: {result}");
    assert_eq!(master.result(&job)["RESULT"], result["RESULT"]);
    wait_until("the log to say who did it", || {
        master.node.process.stderr.text().lines().any(|line| line.contains(&job) && line.contains("w1"))
    });
}

#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn the_default_log_shows_changes_but_not_individual_jobs() {
    let master =
        TestMaster::start(&[&EXPIRING[..], &["--interval", "0.2", "--log-level", "info", "--output", "none"]].concat());
    let mut worker = worker(&master, "w1", &["--interval", "0.2", "--log-level", "info"]);
    let jobs = [json!({"ms": 1}), json!({"ms": "long"})].map(|params| master.submit("sleep", params));
    assert_eq!(jobs.each_ref().map(|job| master.result(job)["STATUS"].clone()), ["OK", "NOK"]);
    // By the time this new node has printed its registry, the others would have done so as well.
    let other = NodeProcess::start(&["--interval", "0.2"]);
    wait_until("a registry", || other.process.stdout.text().contains("registry: {}"));
    worker.kill();
    let log = &master.node.process.stderr;
    wait_until("the last change", || log.text().contains("WORKER_LOST"));
    assert!(log.text().contains("WORKER_JOINED") && log.text().contains("listening on"), "{}", log.text());
    for job in &jobs {
        assert!(!log.text().contains(job.as_str()), "{}", log.text());
    }
    assert_eq!(master.node.process.stdout.text(), "", "--output none");
    let reported = worker.stdout.lines();
    assert!(
        reported.len() == 1 && reported[0].contains("] Listening on "),
        "a worker prints no registry to a pipe: {reported:?}"
    );
}

#[test]
fn a_worker_counts_what_it_runs() {
    let master = TestMaster::start(&[]);
    let worker = worker(&master, "w1", &["--slots", "2"]);
    let port = wait_for("its port", || worker.stdout.text().rsplit_once(':')?.1.parse::<u16>().ok());
    let jobs = [0; 3].map(|_| master.submit("sleep", json!({"ms": 60_000})));
    wait_until("two to run", || {
        LineClient::try_ask(port, &json!({"TASK": "LOAD"})).is_some_and(|load| load["RUNNING"] == 2)
    });
    for job in jobs {
        master.ask(&json!({"TASK": "CANCEL", "JOB_ID": job}));
    }
    wait_until("none to run", || {
        LineClient::try_ask(port, &json!({"TASK": "LOAD"})).is_some_and(|load| load["RUNNING"] == 0)
    });
}

#[test]
fn accepted_jobs_and_results_survive_kill_9() {
    let mut master = TestMaster::start(&QUICK);
    let worker = worker(&master, "w1", &["--slots", "1"]);
    let done = master.submit("sleep", json!({"ms": 1}));
    let before = master.result(&done);
    drop(worker);
    let jobs: Vec<String> = (0..50).map(|_| master.submit("sleep", json!({"ms": 1}))).collect();
    master.crash();
    let after = master.result(&done);
    assert_eq!((&after["STATUS"], &after["RESULT"]), (&before["STATUS"], &before["RESULT"]));
    let _worker = crate::support::farm::worker(&master, "w2", &["--slots", "4"]);
    for job in &jobs {
        assert_eq!(master.result(job)["STATUS"], "OK");
    }
}

#[test]
fn the_same_key_twice_is_one_job_across_a_crash() {
    let mut master = TestMaster::start(&[]);
    let submit = json!({"TASK": "SUBMIT", "SERVICE": "sleep", "KEY": "only-once"});
    let first = master.ask(&submit);
    master.crash();
    let second = master.ask(&submit);
    assert_eq!(first["JOB_ID"], second["JOB_ID"]);
    assert_eq!(second["DUPLICATE"], true, "{second}");
    assert_eq!(master.count("QUEUED"), 1);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_running_job_is_not_restarted_elsewhere_when_its_master_is_killed() {
    let mut master = TestMaster::start(&NO_TIMEOUTS);
    let options = [&NO_TIMEOUTS[..], &["--slots", "1", "--allow-exec"]].concat();
    let workers = ["w1", "w2"].map(|name| worker(&master, name, &options));
    let gate = GatedCommand::new();
    let job = gate.submit(&master);
    wait_until("the job to run", || gate.starts() == 1);
    let ask = json!({"TASK": "RESULT", "JOB_ID": job});
    let runner = master.ask(&ask)["WORKER_UUID"].clone();
    master.wait_until_worker_of_attempt_is_stored();
    // Suspend the worker that runs the job, so that the other one reconnects first.
    let second = master.worker("w2").is_some_and(|worker| worker["WORKER_UUID"] == runner);
    let first = &workers[usize::from(second)];
    first.signal(rustix::process::Signal::STOP);
    master.crash();
    let fresh = master.submit("sleep", json!({"ms": 1}));
    assert_eq!(master.result(&fresh)["STATUS"], "OK", "the other is back, and a new job starts at once");
    let held = master.ask(&ask);
    assert_eq!(held["STATUS"], "DELAYED", "{held}");
    assert!(held["REASON"].as_str().is_some_and(|why| why.contains("may still run on worker")), "{held}");
    first.signal(rustix::process::Signal::CONT);
    gate.open();
    let result = master.result(&job);
    assert_eq!((&result["STATUS"], &result["ATTEMPT"]), (&json!("OK"), &json!(1)), "{result}");
    assert_eq!((&result["WORKER_UUID"], gate.starts()), (&runner, 1), "{result}");
}

#[test]
fn short_jobs_do_not_wait_for_a_long_one() {
    let master = TestMaster::start(&[]);
    let _one = worker(&master, "w1", &["--slots", "1"]);
    let _two = worker(&master, "w2", &["--slots", "1"]);
    let long = master.submit("sleep", json!({"ms": 600_000}));
    let short: Vec<String> = (0..50).map(|_| master.submit("sleep", json!({"ms": 10}))).collect();
    for job in &short {
        assert_eq!(master.result(job)["STATUS"], "OK");
    }
    let running = master.ask(&json!({"TASK": "RESULT", "JOB_ID": long}));
    assert_eq!(running["STATUS"], "RUNNING", "{running}");
}

#[test]
fn a_worker_that_is_killed_loses_nothing_and_its_job_is_done_by_another() {
    let master = TestMaster::start(&["--interval", "0.2", "--timeout", "3"]);
    let options = ["--slots", "1", "--allow-exec"];
    let mut first = worker(&master, "w1", &options);
    let gate = GatedCommand::new();
    let job = gate.submit(&master);
    wait_until("the job to run", || master.count("RUNNING") == 1);
    first.kill();
    gate.open();
    let _second = TestProcess::spawn(&mut worker_command(&master.address(), "w2", &options));
    let result = master.result(&job);
    assert_eq!((&result["STATUS"], &result["ATTEMPT"]), (&json!("OK"), &json!(2)), "{result}");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_worker_that_is_suspended_beyond_its_deadline_gives_its_job_up() {
    use rustix::process::Signal;
    let master = TestMaster::start(&QUICK);
    let first = worker(&master, "w1", &["--slots", "1", "--interval", "0.2", "--timeout", "1"]);
    let job = master.submit("sleep", json!({"ms": 100}));
    wait_until("the job to be taken", || master.count("RUNNING") == 1 || master.count("OK") == 1);
    first.signal(Signal::STOP);
    let other = master.submit("sleep", json!({"ms": 100}));
    let _second = worker(&master, "w2", &["--slots", "1"]);
    for job in [&job, &other] {
        assert_eq!(master.result(job)["STATUS"], "OK");
    }
    first.signal(Signal::CONT);
    wait_until("the first worker to come back", || {
        master.worker("w1").is_some_and(|worker| worker["STATUS"] == "IDLE")
    });
    assert_eq!(master.count("OK"), 2, "a late result is not a second one");
}

#[test]
fn the_first_ctrl_c_drains_a_worker_and_the_second_ends_it() {
    use rustix::process::Signal;
    let master = TestMaster::start(&[]);
    let mut first = worker(&master, "w1", &["--slots", "1", "--allow-exec"]);
    let gate = GatedCommand::new();
    let job = gate.submit(&master);
    wait_until("the job to run", || master.count("RUNNING") == 1);
    first.signal(Signal::INT);
    master.wait_worker("w1", "DRAINING");
    let waits = master.submit("sleep", json!({"ms": 1}));
    let why = master.ask(&json!({"TASK": "RESULT", "JOB_ID": waits}))["REASON"].clone();
    assert_eq!(why, "waits: the only worker that offers `sleep` is draining");
    gate.open();
    assert_eq!(master.result(&job)["STATUS"], "OK", "what ran is finished");
    let (status, _) = first.wait();
    assert!(status.success(), "{status}");
    assert_eq!(master.ask(&json!({"TASK": "RESULT", "JOB_ID": waits}))["STATUS"], "QUEUED");

    // Neither the job nor the grace period ends within the test, so only the second signal can end the worker.
    let mut second = worker(&master, "w2", &["--slots", "1", "--grace", "600"]);
    master.result(&waits);
    let long = master.submit("sleep", json!({"ms": 500_000}));
    wait_until("the long job to run", || master.count("RUNNING") == 1);
    second.signal(Signal::INT);
    master.wait_worker("w2", "DRAINING");
    second.signal(Signal::INT);
    second.wait();
    wait_until("its goodbye", || {
        master.node.process.stderr.lines().iter().any(|line| line.contains("WORKER_LEFT") && line.contains("w2"))
    });
    // The third worker gets the job before it is ever seen idle.
    let _third = TestProcess::spawn(&mut worker_command(&master.address(), "w3", &["--slots", "1"]));
    wait_until("the long job to run elsewhere", || {
        master.ask(&json!({"TASK": "RESULT", "JOB_ID": long}))["STATUS"] == "RUNNING"
            && master.worker("w3").is_some_and(|worker| worker["STATUS"] == "BUSY")
    });
}

/// `count` times four bytes of incompressible data that contains every byte value.
fn noise(count: u32) -> Vec<u8> {
    (0..count).flat_map(|n| n.wrapping_mul(2_654_435_761).rotate_left(n % 32).to_le_bytes()).collect()
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn what_shell_run_prints_arrives_complete_and_unchanged() {
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w1", &["--slots", "1", "--allow-exec"]);
    let file = master.directory().join("noise");
    let path = file.to_str().unwrap();
    // This is more output than fits in one message.
    let bytes = noise(1_500_000);
    std::fs::write(&file, &bytes).unwrap();
    let ran = run(["submit", "--to", &master.address(), "--wait", "shell.run", "--", "cat", path]);
    assert_eq!(ran.status.code(), Some(0), "{}", text(&ran.stderr));
    assert!(ran.stdout == bytes, "{} bytes became {} other ones", bytes.len(), ran.stdout.len());

    let called = |bytes: usize| {
        let line = json!({"line": format!("head -c {bytes} {path}")}).to_string();
        run(["call", &master.address(), "shell.run", &line])
    };
    let short = called(5000);
    let result: Value = serde_json::from_slice(&short.stdout).unwrap();
    let all = base64::Engine::encode(&base64::prelude::BASE64_STANDARD, &bytes[..5000]);
    assert_eq!((short.status.code(), result["STDOUT_BASE64"].as_str()), (Some(0), Some(all.as_str())));
    let long = called(500_000);
    let result: Value = serde_json::from_slice(&long.stdout).unwrap();
    assert!(result["STDOUT_LEFT_OUT"].as_u64().is_some_and(|bytes| bytes > 400_000), "{}", result["STDOUT_LEFT_OUT"]);
    assert!(long.status.code() == Some(1) && text(&long.stderr).contains("were dropped"), "{}", text(&long.stderr));
}

#[test]
#[ignore = "passes on 15 MB: .ci/run ignored"]
fn a_slow_output_reader_applies_backpressure_to_the_job() {
    const LINES: usize = 150_000;
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w1", &["--slots", "1", "--allow-exec"]);
    let done = master.directory().join("done");
    // Print 15 MB, which exceeds all socket buffers between the job and the client.
    let line = format!("yes {} | head -n {LINES}; echo > {}", "x".repeat(99), done.display());
    let mut client = master.node.client();
    let submit =
        json!({"TASK": "SUBMIT", "SERVICE": "shell", "PARAMS": {"line": line}, "WAIT_MS": 600_000, "OUTPUT": true});
    client.send_line(&submit.to_string());
    wait_until("the job to run", || master.count("RUNNING") == 1);
    // Meanwhile other clients are served, and the worker does not time out.
    watch(Duration::from_secs(2), || assert_eq!(master.count("RUNNING"), 1));
    assert!(!done.exists(), "the job did not wait");
    let mut at = 0;
    loop {
        let reported = client.json();
        if reported["EVENT"] != "OUTPUT" {
            assert_eq!((reported["STATUS"].as_str(), at), (Some("OK"), 100 * LINES as u64), "{reported}");
            break;
        }
        assert_eq!(reported["AT"], at);
        at += reported["DATA"].as_str().unwrap().len() as u64;
    }
    assert!(done.exists());
}

#[test]
fn shell_run_is_offered_only_where_it_is_allowed() {
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w1", &["--slots", "1"]);
    let job = master.submit("shell.run", json!({"command": ["true"]}));
    let answer = master.ask(&json!({"TASK": "RESULT", "JOB_ID": job, "WAIT_MS": 300}));
    assert_eq!(answer["STATUS"], "QUEUED", "{answer}");
    assert!(answer["REASON"].as_str().is_some_and(|why| why.contains("no worker offers")), "{answer}");
    fails(["worker", "--master", "127.0.0.1:1", "--allow-exec", "--insecure", "--host", "0.0.0.0"], 2, "--allow-exec");
}

/// Options for a master that accepts unauthenticated connections from other machines.
const OPEN: [&str; 3] = ["--host", "0.0.0.0", "--insecure"];

#[test]
fn a_worker_runs_no_commands_for_a_master_that_others_can_reach() {
    let master = TestMaster::start(&OPEN);
    let careful = worker(&master, "careful", &["--allow-exec"]);
    let submit = json!({"TASK": "SUBMIT", "SERVICE": "shell", "PARAMS": {"line": "echo reached"}, "WAIT_MS": 20_000});
    let call = json!({"TASK": "CALL", "SERVICE": "shell", "PARAMS": {"line": "echo reached"}});
    for request in [&submit, &call] {
        let answer = master.ask(request).to_string();
        assert!(answer.contains("--allow-exec-from-anybody") && !answer.contains("reached"), "{answer}");
    }
    let done = master.result(&master.submit("sleep", json!({"ms": 1})));
    assert_eq!(done["STATUS"], "OK", "all else is done: {done}");
    wait_until("its log to name the option", || careful.stderr.text().contains("--allow-exec-from-anybody"));
    drop(careful);
    let _willing = worker(&master, "willing", &["--allow-exec", "--allow-exec-from-anybody"]);
    assert_eq!(master.ask(&submit)["RESULT"]["STDOUT"], "reached\n");
}

#[test]
fn an_open_master_passes_no_commands_on_to_a_peer_that_serves_its_own_machine() {
    let near = TestMaster::start(&[]);
    let _worker = worker(&near, "w", &["--allow-exec"]);
    let near_address = near.address();
    let call = json!({"TASK": "CALL", "SERVICE": "shell", "PARAMS": {"line": "echo reached"}});
    let other = TestMaster::start(&["--peer", &near_address]);
    wait_until("a peer on this machine to pass it on", || other.ask(&call)["RESULT"]["STDOUT"] == "reached\n");
    let open = TestMaster::start(&[&OPEN[..], &["--peer", &near_address]].concat());
    let sleep = json!({"TASK": "CALL", "SERVICE": "sleep", "PARAMS": {"ms": 1}});
    wait_until("it to pass on other calls", || open.ask(&sleep)["RESPONSE"] == "OK");
    let answer = open.ask(&call);
    assert_eq!(answer["ERROR"], "NO_SERVICE", "{answer}");

    near.result(&near.submit("shell", json!({"line": "echo reached"})));
    let target = format!("/tasks/records?at={}", near.node.server_id());
    let records = |through: &TestMaster| crate::support::web::get(through.node.port, &target).json();
    wait_until("the peer to show the command", || records(&other)["JOBS"][0]["PARAMS"]["line"] == "echo reached");
    wait_until("the open master to list the job", || records(&open)["JOBS"][0]["STATUS"] == "OK");
    assert!(!records(&open).to_string().contains("reached"));
}

#[test]
fn the_command_line_submits_asks_cancels_and_lists() {
    let master = TestMaster::start(&[]);
    let to = ["--to", &master.address()];
    let node = |args: &[&str]| run([args, &to].concat());
    let submitted = node(&["submit", "sleep.run", "{\"ms\":1}", "--key", "mine", "--json"]);
    assert!(submitted.status.success(), "{submitted:?}");
    let answer: Value = serde_json::from_slice(&submitted.stdout).expect("one line of JSON");
    let id = answer["JOB_ID"].as_str().expect("an id").to_owned();
    assert!(text(&node(&["job", "show", &id]).stdout).contains("QUEUED"));
    assert!(text(&node(&["job", "ls", "--local", "--summary"]).stdout).contains('1'));
    let bad = node(&["submit", "sleep.run", "{ms:1}"]);
    assert_eq!(bad.status.code(), Some(2), "{bad:?}");
    let cancelled = node(&["job", "cancel", "--key", "mine"]);
    assert!(text(&cancelled.stdout).contains("CANCELLED"), "{cancelled:?}");
    assert_eq!(master.count("CANCELLED"), 1);
}

#[test]
fn a_call_is_served_here_by_a_worker_and_by_a_peer() {
    let master = TestMaster::start(&NO_TIMEOUTS);
    let far = TestMaster::start(&[&NO_TIMEOUTS[..], &["--peer", &master.address()]].concat());
    let _worker = worker(&master, "w1", &["--slots", "1"]);
    let call = |at: &TestMaster, service: &str, method: &str, params: Value| {
        at.ask(&json!({"TASK": "CALL", "SERVICE": service, "METHOD": method, "PARAMS": params}))
    };
    assert_eq!(call(&master, "system", "echo", json!(5))["RESULT"], 5);
    let by_worker = call(&master, "primes", "count", json!({"n": 100}));
    assert!(by_worker["RESULT"].to_string().contains("25"), "{by_worker}");
    assert_ne!(by_worker["SERVED_BY"].as_str(), Some(master.node.server_id().as_str()));
    let by_peer = wait_for("the peer to know the service", || {
        let answer = call(&far, "primes", "count", json!({"n": 100}));
        (answer["RESPONSE"] == "OK").then_some(answer)
    });
    assert_eq!(by_peer["SERVED_BY"], by_worker["SERVED_BY"]);
    let ran = run(["call", &far.address(), "primes.count", "{\"n\":100}"]);
    assert!(text(&ran.stdout).contains("25"), "{ran:?}");
}

#[test]
fn calls_that_arrive_together_are_answered_in_order_however_long_each_takes() {
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w1", &[]);
    master.wait_worker("w1", "IDLE");
    let call = |nth: usize| match nth % 3 {
        0 => json!({"TASK": "CALL", "SERVICE": "sleep", "PARAMS": {"ms": 5}}),
        1 => json!({"TASK": "CALL", "SERVICE": "system", "METHOD": "echo", "PARAMS": nth}),
        _ => json!({"TASK": "CALL", "SERVICE": "system", "METHOD": format!("m{nth}")}),
    };
    let lines: String = (0..150).map(|nth| format!("{}\n", call(nth))).collect();
    let mut client = master.node.client();
    client.send(lines.as_bytes()).unwrap();
    let own_id = master.node.server_id();
    for nth in 0..150 {
        let answer = client.json();
        match nth % 3 {
            0 => assert!(answer["RESPONSE"] == "OK" && answer["SERVED_BY"] != own_id, "{nth}: {answer}"),
            1 => assert_eq!(answer["RESULT"], nth, "{answer}"),
            _ => assert!(answer.to_string().contains(&format!("the method `m{nth}` of `system`")), "{answer}"),
        }
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_worker_without_a_master_finds_one_and_another_when_that_dies() {
    let port = crate::support::ports::free_port().to_string();
    let quick = ["--interval", "0.2", "--timeout", "1", "--discovery", &port];
    let mut small = TestMaster::start(&[&quick[..], &["--name", "MASTER_10"]].concat());
    let large = TestMaster::start(&[&quick[..], &["--name", "MASTER_2"]].concat());
    let options = ["worker", "--name", "w", "--port", "0", "--ephemeral"];
    let worker = TestProcess::spawn(&mut command([&options[..], &quick].concat()));
    small.wait_worker("w", "IDLE");
    // The log is written by a separate thread, so a line may appear after the event.
    let logged = |word: &str| wait_until(&format!("{word} in the log"), || worker.stderr.text().contains(word));
    ["DISCOVERY", "ELECTION", "CONNECTING"].into_iter().for_each(logged);
    assert!(large.worker("w").is_none(), "the other is ignored");
    small.node.process.kill();
    large.wait_worker("w", "IDLE");
    logged("FALLBACK");
}

#[test]
fn a_program_with_a_service_of_its_own_is_a_worker() {
    let master = TestMaster::start(&[]);
    let _worker = TestProcess::spawn(example("own_service").arg(master.address()));
    master.wait_worker("anagrams", "IDLE");
    let result = master.result(&master.submit("anagrams", json!({"word": "listen"})));
    assert!(result["RESULT"]["anagrams"].to_string().contains("silent"), "{result}");
}

#[test]
#[ignore = "needs python3 and Node.js: .ci/run ignored"]
fn programs_in_any_language_are_services() {
    let master = TestMaster::start(&[]);
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/services");
    let _worker = worker(&master, "w1", &["--slots", "2", "--services", directory]);
    let jobs = [
        ("wordcount", "wordcount.count", json!({"text": "a b a"}), "\"words\":3"),
        ("slug", "slug.run", json!({"text": "Olá, Mundo"}), "ola-mundo"),
        ("hostinfo", "hostinfo.kernel", json!(null), "\""),
    ];
    for (service, job, params, expected) in jobs {
        let offered = || master.worker("w1").is_some_and(|worker| worker["SERVICES"].to_string().contains(service));
        wait_until(&format!("{service} to be offered"), offered);
        let result = master.result(&master.submit(job, params));
        assert_eq!(result["STATUS"], "OK", "{job}: {result}");
        assert!(result["RESULT"].to_string().contains(expected), "{job}: {result}");
    }
}

/// Keeps half of the machine busy until it is dropped.
struct CpuBurner(std::sync::Arc<AtomicBool>);

impl CpuBurner {
    fn start() -> CpuBurner {
        let burns = std::sync::Arc::new(AtomicBool::new(true));
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        for _ in 0..cores.div_ceil(2) {
            let burns = std::sync::Arc::clone(&burns);
            std::thread::spawn(move || {
                while burns.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });
        }
        CpuBurner(burns)
    }
}

impl Drop for CpuBurner {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

#[test]
fn a_node_with_high_cpu_load_redirects_calls_to_an_idle_peer_but_serves_at_three_hops() {
    let offers = json!([{"NAME": "system", "METHODS": ["echo"]}]);
    let peer = FakePeer::native(&offers, |request| {
        let result = json!({"scripted": request["PARAMS"]});
        (request["TASK"] == "CALL")
            .then(|| json!({"TASK": "CALL", "RESPONSE": "OK", "RESULT": result, "SERVED_BY": FakePeer::ID}))
    });
    // With a threshold of one percent, the CPU load counts as high as soon as anything runs.
    let hot = NodeProcess::start(&[&NO_TIMEOUTS[..], &["--cpu-threshold", "1", "--peer", &peer.address()]].concat());
    hot.wait_status(&peer.address(), "ALIVE");
    let burn = CpuBurner::start();
    wait_until("the node to be hot, with a score well above that of an idle peer", || {
        let load = hot.ask(r#"{"TASK":"LOAD"}"#);
        load["HOT"] == true && load["SCORE"].as_f64().is_some_and(|score| score >= 15.0)
    });
    let call = |hops: u32| {
        let request = json!({"TASK": "CALL", "SERVICE": "system.echo", "PARAMS": [7], "HOPS": hops});
        hot.ask(&request.to_string())
    };
    for hops in 0..3 {
        let answer = call(hops);
        assert_eq!((&answer["RESPONSE"], &answer["TASK"]), (&json!("REDIRECT"), &json!("CALL")), "{answer}");
        assert_eq!((&answer["TARGET"], &answer["HOPS"]), (&json!(peer.address()), &json!(hops + 1)), "{answer}");
        assert!(answer["REASON"].as_str().is_some_and(|reason| reason.contains("CPU")), "{answer}");
    }
    let served = call(3);
    assert_eq!((&served["RESPONSE"], &served["RESULT"]), (&json!("OK"), &json!([7])), "{served}");
    assert_eq!(served["SERVED_BY"].as_str(), Some(hot.server_id().as_str()));
    // A method that the peer does not offer is served locally, however high the load.
    let info = hot.ask(r#"{"TASK":"CALL","SERVICE":"system.info"}"#);
    assert_eq!(info["RESPONSE"], "OK", "{info}");

    let before = peer.requests("CALL").len();
    let ran = run(["call", &hot.address(), "system.echo", "{\"n\":1}", "--json"]);
    drop(burn);
    assert!(ran.status.success(), "{ran:?}");
    let answer: Value = serde_json::from_slice(&ran.stdout).expect("one line of JSON");
    assert_eq!((&answer["RESULT"], &answer["SERVED_BY"]), (&json!({"scripted": {"n": 1}}), &json!(FakePeer::ID)));
    let asked = peer.requests("CALL");
    assert_eq!((asked.len(), &asked[before]["HOPS"]), (before + 1, &json!(1)), "{asked:?}");
}

#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn a_saturated_node_without_help_redirects_submitters_that_follow_redirects() {
    let peer = FakePeer::native(&json!([]), |request| {
        (request["TASK"] == "SUBMIT").then(
            || json!({"TASK": "SUBMIT", "RESPONSE": "OK", "JOB_ID": "scripted-1-0", "STATUS": "QUEUED", "ATTEMPT": 0}),
        )
    });
    let options = ["--cpu-threshold", "0", "--capacity", "1", "--hold", "0.1", "--peer", &peer.address()];
    let full = NodeProcess::start(&[&NO_TIMEOUTS[..], &options].concat());
    full.wait_status(&peer.address(), "ALIVE");
    let submit = |extras: Value| {
        let request = with(&json!({"TASK": "SUBMIT", "SERVICE": "nobody"}), extras);
        full.ask(&request.to_string())
    };
    let started = Instant::now();
    (0..2).for_each(|_| assert_eq!(submit(json!({}))["RESPONSE"], "OK"));
    wait_until("the node to be saturated", || full.ask(r#"{"TASK":"LOAD"}"#)["SATURATED"] == true);
    assert_eq!(submit(json!({"FOLLOW": true}))["RESPONSE"], "OK", "help may still come");
    let redirect = wait_for("a redirect", || {
        let answer = submit(json!({"FOLLOW": true}));
        (answer["RESPONSE"] == "REDIRECT").then_some(answer)
    });
    assert!(started.elapsed() >= Duration::from_secs(5), "after {:?}", started.elapsed());
    assert_eq!((&redirect["TARGET"], &redirect["HOPS"]), (&json!(peer.address()), &json!(1)), "{redirect}");
    assert_eq!(submit(json!({}))["STATUS"], "QUEUED", "who does not follow is queued");
    assert_eq!(submit(json!({"FOLLOW": true, "HOPS": 3}))["STATUS"], "QUEUED", "three hops are enough");
    assert!(peer.requests("SUBMIT").is_empty(), "nothing is passed on behind a client's back");
    let ran = run(["submit", "--to", &full.address(), "--redirect", "--key", "mine", "nobody"]);
    assert_eq!((ran.status.code(), text(&ran.stdout).as_str()), (Some(0), "scripted-1-0 QUEUED\n"), "{ran:?}");
    let asked = peer.requests("SUBMIT");
    assert!(matches!(asked.as_slice(), [one] if one["HOPS"] == 1 && one["KEY"] == "mine"), "{asked:?}");
}

#[test]
fn waiting_for_a_job_shows_its_id_beside_its_result() {
    let master = TestMaster::start(&[]);
    let mut waiting = TestProcess::spawn(&mut command([
        "submit",
        "--to",
        &master.address(),
        "--key",
        "k",
        "--wait",
        "primes.count",
        "{\"n\":100}",
    ]));
    let id = wait_for("its id, though nobody does it yet", || {
        let line = waiting.stderr.lines().into_iter().find_map(|line| line.strip_prefix("job ").map(str::to_owned));
        line.filter(|_| waiting.stdout.lines().is_empty())
    });
    assert_eq!(master.ask(&json!({"TASK": "RESULT", "KEY": "k"}))["JOB_ID"], *id);
    let _worker = worker(&master, "w1", &["--slots", "1"]);
    assert!(waiting.wait().0.success());
    wait_until("the result on standard output", || waiting.stdout.text().contains("25"));
    assert!(!waiting.stdout.text().contains(&id), "{}", waiting.stdout.text());
}

#[test]
#[cfg(target_os = "linux")]
fn jobs_have_the_limit_of_open_files_that_the_worker_was_started_with() {
    let master = TestMaster::start(&[]);
    let plain = worker_command(&master.address(), "w1", &["--allow-exec"]);
    let mut limited = std::process::Command::new("sh");
    // Use a limit as low as that of macOS, so that the worker cannot temporarily restore it while spawning a child.
    limited.args(["-c", "ulimit -Sn 256; exec \"$0\" \"$@\""]).arg(plain.get_program()).args(plain.get_args());
    let worker = TestProcess::spawn(&mut limited);
    master.wait_worker("w1", "IDLE");
    let own = std::fs::read_to_string(format!("/proc/{}/limits", worker.id())).unwrap();
    let own = own.lines().find(|line| line.starts_with("Max open files")).unwrap().to_owned();
    assert!(!own.contains(" 256 "), "the worker itself has raised it: {own}");
    // Jobs must not inherit the node's file descriptors. They have only those that this test passes to any command.
    let line = "ls /proc/self/fd | wc -l";
    let outside = std::process::Command::new("sh").args(["-c", line]).output().unwrap();
    let job = master.submit("shell.run", json!({"line": format!("ulimit -Sn; {line}")}));
    assert_eq!(master.result(&job)["RESULT"]["STDOUT"], format!("256\n{}", text(&outside.stdout)));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_worker_keeps_its_dialect_while_a_port_forwarder_closes_its_connections() {
    let master = TestMaster::start(&[]);
    let port = free_port();
    let forwarder = TestServer::forwarding(port, master.node.port, |_, mut source, mut sink| {
        let _ = io::copy(&mut source, &mut sink);
        let _ = sink.shutdown(Shutdown::Both);
    });
    let _worker = TestProcess::spawn(&mut worker_command(&forwarder.address(), "w", &["--interval", "0.1"]));
    master.wait_worker("w", "IDLE");
    drop(forwarder);
    let (sender, lines) = mpsc::channel();
    let close_after_a_line = move |stream: &TcpStream, _| {
        let mut line = String::new();
        let _ = BufReader::new(stream).read_line(&mut line);
        let _ = sender.send(line);
    };
    let _forwarder = TestServer::on(port, Arc::new(close_after_a_line));
    for _ in 0..5 {
        let alive = wait_for("a registration", || lines.try_iter().find(|line| line.contains(r#""WORKER":"ALIVE""#)));
        assert!(alive.contains("SERVICES"), "{alive}");
    }
}

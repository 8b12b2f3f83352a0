//! Checks how quickly real processes react. Unlike the other tests, which only check that they do, these need an idle
//! machine. Run them with `.ci/run time-limits`.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};
use std::{fs, io};

use mutirao_wire::Stream;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::executor::{ExecutorHarness, is_alive, manifest, program};
use crate::support::farm::{TestMaster, worker, worker_command};
use crate::support::group::MasterGroup;
use crate::support::ports::free_port;
use crate::support::process::{TestProcess, command, succeeds};
use crate::support::server::TestServer;
use crate::support::site::SecuredDir;
use crate::support::timeouts::{NO_TIMEOUTS, QUICK};
use crate::support::wait::sleep;
use crate::support::web::post;
use crate::support::{DEADLINE, FakePeer, NodeProcess, wait_for, wait_until};

/// Runs `action`, and fails if it takes this many seconds or more.
#[track_caller]
fn within<T>(seconds: u64, action: impl FnOnce() -> T) -> T {
    let started = Instant::now();
    let result = action();
    let took = started.elapsed();
    assert!(took < Duration::from_secs(seconds), "it took {took:?}, and the limit is {seconds} s");
    result
}

/// Sends SIGTERM, and asserts that the process exits successfully.
fn terminate(process: &mut TestProcess) {
    process.signal(Signal::TERM);
    assert!(process.wait().0.success(), "{}", process.stderr.text());
}

/// Starts two masters with a 2 s timeout, and waits until they see each other as ALIVE.
fn pair() -> (NodeProcess, NodeProcess) {
    let second = NodeProcess::start(&["--interval", "0.2", "--timeout", "2"]);
    let address = second.address();
    let first = NodeProcess::start(&["--interval", "0.2", "--timeout", "2", "--peer", &address]);
    first.wait_status(&address, "ALIVE");
    second.wait_status(&first.address(), "ALIVE");
    (first, second)
}

fn asks_for_work(line: &Value) -> bool {
    line["WORKER"] == "ALIVE"
}

/// Starts a fake student master that replies to each request for work with `answer`, and never sends ACK.
fn third_party_master(name: &str, answer: Value) -> FakePeer {
    FakePeer::master(name, move |conn, line| {
        if asks_for_work(&line) {
            conn.send_json(&answer);
        }
    })
}

#[test]
fn a_command_that_ignores_the_request_to_stop_is_killed_two_seconds_later() {
    let bench = ExecutorHarness::shell();
    let params = json!({"line": "trap '' TERM; echo ready; while :; do sleep 0.05; done"});
    let run = within(1, || bench.begin("shell.run", params, DEADLINE));
    wait_until("the trap", || bench.printed(run, Stream::Out) == "ready\n");
    within(5, || {
        bench.executor().stop(run);
        bench.wait_outcome(run)
    });
}

#[test]
fn an_executor_takes_runs_at_once_and_ends_without_waiting_for_those_that_sleep() {
    let mut bench = ExecutorHarness::builtin();
    for _ in 0..100 {
        within(1, || bench.begin("sleep.run", json!(600_000), DEADLINE));
    }
    within(10, || bench.finish(DEADLINE));
}

#[test]
fn a_program_that_does_not_answer_is_ended_soon_after_its_grace() {
    let hanging = program("echo begun > begun; while :; do sleep 0.05; done");
    let mut bench = ExecutorHarness::programs(&[("g.toml", &manifest("g", "")), ("run.sh", &hanging)]);
    within(1, || bench.begin("g.run", json!(1), DEADLINE));
    bench.line_of("begun");
    within(4, || bench.finish(Duration::from_secs(1)));
}

#[test]
fn without_a_majority_a_command_is_stopped_before_its_lease_ends() {
    let mut masters = MasterGroup::started(3, &QUICK);
    let addresses = [0, 1, 2].map(|nth| masters.address(nth)).join(",");
    let script = "trap : TERM; echo $$; while :; do sleep 0.02; done";
    let words = ["lock", "run", "job", "--to", &addresses, "--ttl", "1s", "--", "sh", "-c", script];
    let holder = TestProcess::spawn(&mut command(words));
    let process = wait_for("the command to run", || holder.stdout.lines().into_iter().find(|id| is_alive(id)));
    within(1, || {
        masters.kill(0);
        masters.kill(1);
        wait_until("the command to be stopped", || !is_alive(&process));
    });
}

#[test]
fn a_holder_renews_its_lease_in_time_while_the_leader_keeps_changing() {
    let masters = MasterGroup::started(3, &NO_TIMEOUTS);
    let words = ["lock", "run", "job", "--to", &masters.address(0), "--ttl", "6s", "--"];
    let holder = TestProcess::spawn(command(words).args(["sh", "-c", "echo $$; exec sleep 600"]));
    let process = wait_for("the command to run", || holder.stdout.lines().pop());
    let started = Instant::now();
    for nth in (0..3).cycle().take_while(|_| started.elapsed() < Duration::from_secs(6)) {
        masters.hand_over_to(nth);
    }
    assert!(is_alive(&process) && holder.stdout.lines().len() == 1, "{}", holder.stderr.text());
}

#[test]
fn three_masters_that_name_only_the_first_can_soon_spare_one() {
    let first = NodeProcess::start(&["--name", "m0"]);
    let others = ["m1", "m2"].map(|name| NodeProcess::start(&["--name", name, "--peer", &first.address()]));
    within(12, || wait_until("one spare", || others[0].ask(r#"{"TASK":"ELECT"}"#)["SPARE"] == 1));
}

#[test]
fn a_lease_of_a_second_that_nobody_renews_soon_goes_to_the_next_holder() {
    let masters = MasterGroup::started(3, &QUICK);
    for (nth, holder) in [(0, "a"), (2, "b")] {
        let request = json!({
            "TASK": "LEASE", "ACTION": "ACQUIRE", "NAME": "backup", "HOLDER": holder, "TTL_MS": 1000, "WAIT_MS": 10_000,
        });
        let answer = within(10, || masters.ask(nth, &request));
        assert_eq!(answer["RESPONSE"], "OK", "{answer}");
    }
}

#[test]
fn a_killed_peer_is_reported_soon_after_the_timeout() {
    let (first, mut second) = pair();
    second.process.kill();
    within(8, || first.wait_status(&second.address(), "TIMEOUT"));
}

/// Like a cut network, a stopped process leaves its connections open.
#[test]
fn a_silent_peer_is_reported_within_two_seconds_after_the_timeout() {
    let (first, second) = pair();
    second.process.signal(Signal::STOP);
    within(4, || first.wait_status(&second.address(), "TIMEOUT"));
}

#[test]
fn neither_a_peer_nor_an_idle_connection_delays_the_end_of_a_master() {
    let (_first, mut second) = pair();
    let mut idle = second.client();
    assert_eq!(idle.ask(r#"{"TASK":"HEARTBEAT"}"#)["RESPONSE"], "ALIVE");
    within(4, || terminate(&mut second.process));
}

#[test]
fn the_second_ctrl_c_ends_a_busy_worker_at_once() {
    let master = TestMaster::start(&[]);
    let mut worker = worker(&master, "w", &["--slots", "1"]);
    master.submit("sleep", json!({"ms": 60_000}));
    wait_until("the job to run", || master.count("RUNNING") == 1);
    worker.signal(Signal::INT);
    master.wait_worker("w", "DRAINING");
    worker.signal(Signal::INT);
    within(3, || worker.wait());
}

#[test]
fn a_worker_that_is_stopped_while_an_ack_is_owed_ends_within_its_grace() {
    for (grace, limit) in [("1", 4), ("30", 10)] {
        let master = third_party_master("MASTER_1", json!({"TASK": "QUERY", "USER": "1"}));
        let options = ["--interval", "0.2", "--grace", grace];
        let mut worker = TestProcess::spawn(&mut worker_command(&master.address(), "w", &options));
        master.wait_count("STATUS", 1, |line| line["TASK"] == "QUERY");
        within(limit, || terminate(&mut worker));
    }
}

#[test]
fn a_lent_worker_soon_asks_for_work_if_its_registration_gets_no_answer() {
    let borrower = third_party_master("Master_A", json!({"TASK": "NO_TASK"}));
    let payload = json!({"new_master_address": borrower.address()});
    let home =
        third_party_master("Master_B", json!({"type": "command_redirect", "request_id": "r", "payload": payload}));
    let _worker = TestProcess::spawn(&mut worker_command(&home.address(), "w", &["--interval", "0.2"]));
    borrower.wait_count("the registration", 1, |line| line["type"] == "register_temporary_worker");
    within(4, || borrower.wait_count("ALIVE", 1, asks_for_work));
}

#[test]
fn a_redis_that_never_answers_costs_one_timeout_and_not_one_for_each_call() {
    let redis = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let url = format!("redis://{}", redis.local_addr().unwrap());
    let services = tempfile::tempdir().unwrap();
    fs::write(services.path().join("p.toml"), manifest("p", "[cache]\nrun = '1h'")).unwrap();
    fs::write(services.path().join("run.sh"), program("answer 1")).unwrap();
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &["--services", services.path().to_str().unwrap(), "--redis-url", &url]);
    let mut client = master.node.client();
    let mut call = |params: u32| client.ask(&json!({"TASK": "CALL", "SERVICE": "p", "PARAMS": params}).to_string());
    within(5, || {
        wait_until("the service", || call(0)["RESULT"] == 1);
        for params in 1..=100 {
            assert_eq!(call(params)["RESULT"], 1);
        }
    });
    redis.set_nonblocking(true).unwrap();
    redis.accept().expect("the worker has tried to use Redis");
}

#[test]
fn a_report_to_a_supervisor_that_never_answers_is_given_up_in_time() {
    let supervisor = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    supervisor.set_nonblocking(true).unwrap();
    let _node = NodeProcess::start(&["--supervisor", &format!("http://{}/", supervisor.local_addr().unwrap())]);
    let (mut stream, _) = wait_for("a report", || supervisor.accept().ok());
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    within(10, || io::copy(&mut stream, &mut io::sink()).expect("the node closes the connection"));
}

#[test]
fn the_state_of_a_node_that_has_stopped_on_another_machine_is_opened_at_once() {
    let mut master = TestMaster::start(&[]);
    master.node.assert_healthy();
    terminate(&mut master.node.process);
    let mark = fs::read_to_string(master.state("mark")).unwrap();
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    assert!(mark.contains(boot.trim()), "{mark}");
    fs::write(master.state("mark"), mark.replace(boot.trim(), "another-boot")).unwrap();
    // If the other node might still be running, its marker file would be watched for five seconds.
    within(4, || TestMaster::run(master.node.port, master.directory(), &[]).assert_healthy());
}

#[test]
fn each_tour_ends_within_a_minute() {
    for rule in ["slots", "threshold"] {
        within(60, || succeeds(&mut command(["demo", "--lending", rule])));
    }
}

/// The scheduler waits only half a second to learn which inputs a job has.
#[test]
fn the_next_stage_runs_on_the_worker_that_has_written_its_input() {
    let site = SecuredDir::new();
    let master = TestMaster::start(&[]);
    let downloaded = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&downloaded);
    // Throttle to 400 kB/s, so that the workers do not treat the master as local.
    let relay = TestServer::forwarding(free_port(), master.node.port, move |way, mut source, mut sink| {
        let mut buffer = [0; 16384];
        while let Ok(count @ 1..) = source.read(&mut buffer) {
            counter.fetch_add(if way == 1 { count as u64 } else { 0 }, SeqCst);
            sleep(Duration::from_nanos(2500 * count as u64));
            let _ = sink.write_all(&buffer[..count]);
        }
        let _ = sink.shutdown(Shutdown::Write);
    });
    let address = relay.forever().address();
    let _workers = ["v", "w"].map(|name| site.node(&format!("worker --master {address} --allow-exec --name {name}")));
    fs::write(site.path("seed"), "x").unwrap();
    let submit = format!("submit --to {} shell.run --batch a --input seed --wait -- sh -c", master.address());
    succeeds(site.command(&submit).arg("head -c 600000 /dev/urandom > big"));
    for _ in 0..3 {
        let job = json!({"SERVICE": "shell", "PARAMS": {"line": "wc -c < big"}, "FILES": "_none", "AFTER": ["a"]});
        let ended = post(master.node.port, "/jobs?wait=20s", &job).json();
        assert_eq!(ended["RESULT"]["STDOUT"].as_str().map(str::trim), Some("600000"), "{ended}");
    }
    let downloaded = downloaded.load(SeqCst);
    assert!(downloaded < 300_000, "the workers have downloaded {downloaded} bytes");
}

#[test]
fn the_doctor_checks_silent_peers_concurrently() {
    let site = SecuredDir::new();
    let silent = [(); 8].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let node = site.node(&silent.each_ref().map(|it| format!("--peer {}", it.local_addr().unwrap())).join(" "));
    // If the peers were checked one after the other, only three would fit into the time limit.
    wait_until("all are named", || {
        let output = site.command(&format!("doctor {} --timeout 2", node.address())).output().unwrap();
        String::from_utf8_lossy(&output.stdout).matches("not suspended or overloaded").count() == 8
    });
}

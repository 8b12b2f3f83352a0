//! Tests `mutirao tool cluster --nodes`, which supervises a set of web servers and a proxy.

use std::net::TcpListener;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::{Duration, Instant};
use std::{fs, thread};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use tempfile::TempDir;

use crate::support::ports::free_port;
use crate::support::process::{PROGRAM, TestProcess, command};
use crate::support::web::{get, request, request_text, send, try_get};
use crate::support::{wait::sleep, wait_for, wait_until};

/// Returns the cluster command, its directory and the proxy's port. The servers use the ports after that.
fn prepare(nodes: u16, options: &[&str]) -> (Command, TempDir, u16) {
    let port = wait_for("ports in a row", || Some(free_port()).filter(|at| (1..=nodes).all(|n| free_port() == at + n)));
    let dir = tempfile::tempdir().unwrap();
    let mut command = command(format!("tool cluster -n {nodes} -p {port} -b {}", port + 1).split(' '));
    command.args(options).current_dir(&dir).env("XDG_STATE_HOME", dir.path()).env("NODE_PROGRAM", PROGRAM);
    (command, dir, port)
}

struct WebClusterProcess {
    process: TestProcess,
    dir: TempDir,
    port: u16,
}

impl WebClusterProcess {
    fn spawn(nodes: u16, options: &[&str]) -> WebClusterProcess {
        let (mut command, dir, port) = prepare(nodes, options);
        WebClusterProcess { process: TestProcess::spawn(&mut command), dir, port }
    }

    fn start(nodes: u16, options: &[&str]) -> WebClusterProcess {
        let cluster = WebClusterProcess::spawn(nodes, options);
        cluster.prints("ready at", 1);
        cluster
    }

    fn count(&self, text: &str) -> usize {
        self.process.stdout.text().matches(text).count()
    }

    fn prints(&self, text: &str, times: usize) {
        wait_until(&format!("{times} times `{text}`"), || self.count(text) >= times);
    }

    fn signal(&self, name: &str, signal: Signal) {
        let text = self.process.stdout.text();
        let id = text.rsplit_once(&format!("{name:8} started as process ")).unwrap().1.lines().next().unwrap();
        kill_process(Pid::from_raw(id.parse().unwrap()).unwrap(), signal).unwrap();
    }

    fn roll(&self, outcome: &str, times: usize) {
        self.process.signal(Signal::HUP);
        self.prints(&format!("rolling restart {outcome}"), times);
    }

    /// The number of processes whose working directory is the cluster's.
    fn processes(&self) -> usize {
        let dirs = fs::read_dir("/proc").unwrap().flatten().flat_map(|entry| fs::read_link(entry.path().join("cwd")));
        dirs.filter(|dir| dir.file_name() == self.dir.path().file_name()).count()
    }
}

#[test]
fn demo_servers_answer_behind_a_proxy_with_the_chosen_options() {
    let cluster = WebClusterProcess::start(2, &["-a", "least_connections", "-s"]);
    let port = cluster.port;
    let first = get(cluster.port, "/");
    let id = first.field("x-server-id").unwrap();
    assert!(first.text().starts_with(&format!("Hello from {id} ")));
    let cookie = format!("Cookie: {}", first.field("set-cookie").unwrap().split(';').next().unwrap());
    (0..4).for_each(|_| assert_eq!(request(port, "GET /", &[&cookie], "").field("x-server-id"), Some(id)));
    assert_eq!(get(port, "/proxy/status").json()["algorithm"], "least_connections");
    assert_eq!(get(port + 2, "/health").json()["server_id"], "server-2");
    let urls = [1, 2].map(|number| format!("http://127.0.0.1:{}", port + number));
    let stats = get(port, "/cluster/stats").json();
    assert_eq!((&stats["active_nodes"], &stats["algorithm"]), (&json!(urls), &json!("least_connections")));
    assert_eq!(stats["stats"][&urls[usize::from(id == "server-2")]], json!({"connections": 0, "requests": 5}));
    assert_eq!(get(port, "/?delay=soon").status, 400);
    assert_eq!(send(port + 1, "nonsense\r\n\r\n").response().status, 400);
}

#[test]
fn dead_and_frozen_processes_are_replaced() {
    let cluster = WebClusterProcess::start(2, &["--health-interval", "0.1", "--health-timeout", "1"]);
    let victims = [("server-1", Signal::KILL), ("server-2", Signal::STOP), ("proxy", Signal::KILL)];
    victims.iter().for_each(|(name, signal)| cluster.signal(name, *signal));
    cluster.prints("server-1 ended (signal: 9", 1);
    cluster.prints("server-2 failed 3 health checks", 1);
    victims.iter().for_each(|(name, _)| cluster.prints(&format!("{name} is healthy"), 2));
    for id in ["server-1", "server-2"] {
        wait_until(id, || get(cluster.port, "/").field("x-server-id") == Some(id));
    }
    wait_until("the cluster and three programs with their guards", || cluster.processes() == 7);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn no_process_is_left_however_the_cluster_ends() {
    let stubborn = "trap '' TERM; (setsid sleep 100 &); \"$NODE_PROGRAM\" tool webserver; sleep 100";
    for (signal, code) in [(Signal::INT, Some(0)), (Signal::TERM, Some(0)), (Signal::KILL, None)] {
        let mut cluster = WebClusterProcess::start(1, &["--command", stubborn, "--grace", "0.2"]);
        assert!(cluster.processes() >= 7);
        cluster.signal("server-1", Signal::STOP);
        cluster.process.signal(signal);
        assert_eq!(cluster.process.wait().0.code(), code);
        wait_until("all processes to end", || cluster.processes() == 0);
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn running_requests_finish_and_servers_may_clean_up() {
    let tidy = "(trap 'sleep 0.1; echo cleaned up' TERM; \"$NODE_PROGRAM\" tool webserver); true";
    let mut cluster = WebClusterProcess::start(1, &["--command", tidy]);
    for (times, signal, end) in [(1, Signal::HUP, "restart finished"), (2, Signal::TERM, "proxy stopped")] {
        let mut slow = send(cluster.port, request_text("POST /slow?delay=0.8", &[], ""));
        cluster.prints("POST /slow", times);
        cluster.process.signal(signal);
        assert_eq!(slow.response().status, 200);
        drop(slow);
        cluster.prints("server-1 cleaned up", times);
        cluster.prints(end, 1);
    }
    assert!(cluster.process.wait().0.success());
}

#[test]
fn output_that_nobody_reads_stops_no_server() {
    let (mut command, _dir, port) = prepare(1, &["--command", "seq 50000; \"$NODE_PROGRAM\" tool webserver"]);
    let mut child = command.args(["--start-timeout", "20"]).stdout(Stdio::piped()).spawn().unwrap();
    // The cluster briefly binds the port to see whether it is free, which resets any connection made at that moment.
    let answers = || try_get(port, "/").is_ok_and(|response| response.status == 200);
    let answered = std::panic::catch_unwind(|| wait_until("an answer", answers));
    child.kill().and_then(|()| child.wait()).unwrap();
    answered.unwrap();
}

#[test]
fn a_failed_start_names_its_cause() {
    let fails = |process: &mut TestProcess, code, text: &str| {
        assert_eq!(process.wait().0.code(), Some(code));
        wait_until(text, || process.stderr.text().contains(text));
    };
    for (options, code, text) in [
        (&["--command", "echo $CLUSTER_MODE >&2; exit 7"][..], 1, "ended (exit code 7) after printing \"true\""),
        (&["--command", "sleep 100", "--start-timeout", "0.1"], 1, "is not healthy after --start-timeout"),
        (&["--masters", "2"], 2, "cannot be used with"),
        (&["-a", "best"], 2, "least_connections"),
    ] {
        let mut cluster = WebClusterProcess::spawn(2, options);
        fails(&mut cluster.process, code, text);
        wait_until("all processes to end", || cluster.processes() == 0);
    }
    for (offset, option) in [(0, "--proxy-port"), (2, "--base-port")] {
        let (mut command, _dir, port) = prepare(2, &[]);
        let _taken = wait_for("the port", || TcpListener::bind(("127.0.0.1", port + offset)).ok());
        fails(
            &mut TestProcess::spawn(&mut command),
            3,
            &format!("{} is in use; choose another {option}", port + offset),
        );
    }
    fails(&mut TestProcess::spawn(&mut command(["tool", "cluster", "-b", "65535"])), 2, "too high for 2 servers");
    fails(&mut TestProcess::spawn(&mut command(["tool", "cluster", "-p", "5001"])), 2, "a server needs this port");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_bad_release_costs_at_most_one_server_and_never_the_last() {
    for nodes in [1, 3] {
        let line = "test ! -e broken && \"$NODE_PROGRAM\" tool webserver";
        let cluster = WebClusterProcess::start(nodes, &["--command", line, "--health-interval", "0.1"]);
        fs::write(cluster.dir.path().join("broken"), "").unwrap();
        (1..=2).for_each(|times| cluster.roll("halted", times));
        (0..6).for_each(|_| assert_eq!(request(cluster.port, "POST /", &[], "").status, 200));
        assert_eq!(cluster.count(&format!("server-{} stopped", nodes.min(2))), 0);
        if nodes > 1 {
            cluster.prints("starting it again in 0.50 s", 1);
        }
        fs::remove_file(cluster.dir.path().join("broken")).unwrap();
        cluster.roll("finished", 1);
    }
}

#[test]
fn a_rolling_restart_under_load_loses_and_repeats_nothing() {
    for nodes in [1, 3] {
        let cluster = WebClusterProcess::start(nodes, &["--health-interval", "0.2"]);
        let next = AtomicU32::new(0);
        let began = Instant::now();
        thread::scope(|scope| {
            let restarts = std::sync::Arc::new(scope.spawn(|| {
                wait_until("the load", || next.load(Relaxed) > 100);
                (1..=2).for_each(|times| cluster.roll("finished", times));
            }));
            for _ in 0..16 {
                let restarts = restarts.clone();
                let next = &next;
                let mut client = send(cluster.port, "");
                scope.spawn(move || {
                    while !restarts.is_finished() {
                        let number = next.fetch_add(1, Relaxed);
                        sleep((number * Duration::from_millis(1)).saturating_sub(began.elapsed()));
                        let (method, body) = [("POST", "body"), ("GET", "")][number as usize % 2];
                        let what = format!("{method} /{number}?delay=5ms");
                        client.send(request_text(&what, &[], body));
                        let reply = client.response();
                        assert_eq!(reply.status, 200, "{what}: {}", reply.text());
                    }
                });
            }
        });
        let sent = next.into_inner();
        println!("{nodes} servers: {sent} requests, {:.0}/s", f64::from(sent) / began.elapsed().as_secs_f64());
        assert_eq!(cluster.processes(), usize::from(3 + 2 * nodes));
        cluster.process.signal(Signal::TERM);
        (1..=nodes).for_each(|number| cluster.prints(&format!("server-{number} stopped"), 3));
        let lines = cluster.process.stdout.lines();
        let mut seen: Vec<u32> = lines.iter().filter_map(|line| line.split_once(" POST /")?.1.parse().ok()).collect();
        seen.sort_unstable();
        assert_eq!(seen, Vec::from_iter((0..sent).step_by(2)));
    }
}

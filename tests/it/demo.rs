//! Runs `mutirao tool cluster`, `mutirao demo` and `mutirao loan ls` as real processes, and checks their output, that
//! no job is lost, and that no process is left behind.
//!
//! A cluster's processes are found by the name of its directory on their command lines, so these tests only run on
//! Linux.

use std::fs;
use std::path::Path;
use std::process::{Command, ExitStatus};
use std::sync::{Condvar, Mutex};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use crate::support::farm::{TestMaster, worker};
use crate::support::ports::free_port;
use crate::support::process::{CapturedOutput, TestProcess, command, exits, fails, run, succeeds};
use crate::support::terminal::Terminal;
use crate::support::wait::{sleep, wait_within};

/// The deadline for every wait. It is long, because nine processes share two cores with other tests.
const LONG: Duration = Duration::from_secs(60);

/// A cluster needs a third of a core. Too many at once starve each other until their nodes time out.
const MAX_CLUSTERS: usize = 3;

static CLUSTERS: Mutex<usize> = Mutex::new(0);
static CLUSTER_ENDED: Condvar = Condvar::new();

/// A semaphore permit that limits concurrent clusters to [`MAX_CLUSTERS`].
struct ClusterPermit;

impl ClusterPermit {
    fn wait() -> ClusterPermit {
        let running = CLUSTERS.lock().expect("no holder of this lock panics");
        let running = CLUSTER_ENDED.wait_while(running, |running| *running == MAX_CLUSTERS);
        *running.expect("no holder of this lock panics") += 1;
        ClusterPermit
    }
}

impl Drop for ClusterPermit {
    fn drop(&mut self) {
        *CLUSTERS.lock().expect("no holder of this lock panics") -= 1;
        CLUSTER_ENDED.notify_one();
    }
}

/// A running `mutirao tool cluster` with its temporary directory.
struct DemoProcess {
    process: TestProcess,
    dir: TempDir,
    _permit: ClusterPermit,
}

impl DemoProcess {
    /// Starts a cluster whose nodes do not time each other out, even on a busy machine.
    fn start(args: &[&str]) -> DemoProcess {
        DemoProcess::with_default_timeout(&[args, &["--node-timeout", "60"]].concat())
    }

    fn with_default_timeout(args: &[&str]) -> DemoProcess {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().to_str().expect("plain letters").to_owned();
        let all = ["tool", "cluster", "--output-dir", &path].into_iter().chain(args.iter().copied());
        let permit = ClusterPermit::wait();
        DemoProcess { process: TestProcess::spawn(&mut command(all)), dir, _permit: permit }
    }

    /// Waits until the cluster has printed a line that contains all of `parts`.
    fn wait_line(&self, parts: &[&str]) -> String {
        wait_within(LONG, &format!("a line with {parts:?}"), || line_with(&self.process.stdout, parts))
    }

    fn wait_end(&mut self) -> ExitStatus {
        let DemoProcess { process, .. } = self;
        wait_within(LONG, "the cluster to end", || process.ended())
    }

    /// The number of the cluster's nodes that are running.
    fn nodes(&self) -> usize {
        processes_with(self.dir.path())
    }

    fn wait_no_node(&self) {
        wait_within(LONG, "all nodes to be gone", || (self.nodes() == 0).then_some(()));
    }
}

fn line_with(output: &CapturedOutput, parts: &[&str]) -> Option<String> {
    output.lines().into_iter().find(|line| parts.iter().all(|part| line.contains(part)))
}

/// The number of processes with a path below this directory on their command line. Only nodes have one.
fn processes_with(dir: &Path) -> usize {
    let dir = format!("{}/", dir.to_str().expect("plain letters"));
    let entries = fs::read_dir("/proc").expect("Linux has it").flatten();
    let lines = entries.filter_map(|entry| {
        entry.file_name().to_str()?.parse::<u32>().ok()?;
        fs::read(entry.path().join("cmdline")).ok()
    });
    lines.filter(|line| String::from_utf8_lossy(line).contains(&dir)).count()
}

const PHASES: [&str; 7] = ["saturated", "asked", "agreed", "redirected", "working there", "released", "home again"];

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_cluster_lends_slots_by_default_and_no_worker_moves() {
    let mut cluster = DemoProcess::start(&["--jobs", "60"]);
    let status = cluster.wait_end();
    cluster.wait_line(&["8 nodes were stopped"]);
    let text = cluster.process.stdout.text();
    assert_eq!(status.code(), Some(0), "{text}");
    for part in ["lent, seen at m2", "working there, seen at m1", "given back, seen at m1", "60 jobs: 60 OK, 0 failed"]
    {
        assert!(text.contains(part), "{part}: {text}");
    }
    assert!(!text.contains("goes to ") && !text.contains("\n0 of them were done"), "{text}");
    assert_eq!(cluster.nodes(), 0);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn no_worker_leaves_a_master_that_is_held_up_for_less_than_the_timeout() {
    let mut cluster = DemoProcess::start(&["--jobs", "200"]);
    cluster.wait_line(&["working there"]);
    let lender = process_of(&cluster, "m2");
    rustix::process::kill_process(lender, Signal::STOP).expect("it lives");
    sleep(Duration::from_secs(3));
    rustix::process::kill_process(lender, Signal::CONT).expect("it lives");
    let status = cluster.wait_end();
    cluster.wait_line(&["8 nodes were stopped"]);
    let text = cluster.process.stdout.text();
    assert!(status.success() && !text.contains("TIMEOUT") && !text.contains("goes to "), "{text}");
}

#[test]
fn a_cluster_shows_every_phase_returns_all_workers_and_leaves_no_process() {
    let mut cluster = DemoProcess::start(&["--lending", "threshold", "--jobs", "60", "--job-ms", "50"]);
    let status = cluster.wait_end();
    let text = wait_within(LONG, "all that it prints", || {
        let text = cluster.process.stdout.text();
        text.contains("nodes were stopped").then_some(text)
    });
    assert_eq!(status.code(), Some(0), "{text}");
    for phase in PHASES {
        assert!(text.contains(&format!("----    {phase}, seen at ")), "{phase}");
    }
    assert!(text.contains("60 jobs: 60 OK, 0 failed"), "{text}");
    assert!(text.contains("8 nodes were stopped") && text.contains("with their own master"), "{text}");
    let others = text.lines().find_map(|line| line.strip_suffix(" of them were done by workers of other masters"));
    assert!(others.is_some_and(|count| count.parse::<u32>().is_ok_and(|count| count > 0)), "{others:?}");
    for counts in ["-- m1   local 3  lent 0  borrowed 2", "-- m2   local 1  lent 2  borrowed 0"] {
        assert!(text.contains(counts), "{counts}");
    }
    // The logs of all nodes are merged, and each is also saved unchanged in a file.
    for name in ["m1", "m2", "w1", "w2", "w3", "w4", "w5", "w6"] {
        assert!(text.lines().any(|line| line.get(8..).is_some_and(|line| line.starts_with(name))), "{name}");
        let log = fs::read_to_string(cluster.dir.path().join(format!("{name}.log"))).expect("a log");
        assert!(log.contains("INFO"), "{name}: {log}");
    }
    let stamps = text.lines().filter_map(|line| line.get(..7)?.trim().parse::<f64>().ok());
    let stamps: Vec<f64> = stamps.collect();
    // On a very busy machine some log lines may arrive late, but most must be in order.
    let back = stamps.windows(2).filter(|pair| pair[1] < pair[0]).count();
    assert!(stamps.len() > 50 && back * 10 < stamps.len(), "{back} of {}", stamps.len());
    assert!(!text.contains('\u{1b}'), "a pipe gets no colours");
    assert_eq!(cluster.nodes(), 0);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn ctrl_c_in_the_middle_ends_everything() {
    let mut cluster = DemoProcess::start(&["--jobs", "600"]);
    cluster.wait_line(&["working there"]);
    assert_eq!(cluster.nodes(), 8);
    cluster.process.signal(Signal::INT);
    let status = cluster.wait_end();
    cluster.wait_line(&["problem: interrupted"]);
    assert_eq!(status.code(), Some(1));
    assert_eq!(cluster.nodes(), 0);
}

#[test]
fn nodes_exit_with_their_parent_even_if_it_is_killed() {
    let mut cluster = DemoProcess::start(&["--jobs", "600"]);
    cluster.wait_line(&["working there"]);
    cluster.process.kill();
    cluster.wait_no_node();
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn own_and_borrowed_workers_that_are_killed_cost_no_job() {
    let mut cluster = DemoProcess::with_default_timeout(&["--jobs", "150", "--kill", "w4@1", "--kill", "w1@2"]);
    let status = cluster.wait_end();
    cluster.wait_line(&["150 jobs: 150 OK, 0 failed"]);
    cluster.wait_line(&["killing w1, 2.00 s after the jobs were submitted"]);
    cluster.wait_line(&["6 nodes were stopped"]);
    assert_eq!(status.code(), Some(0));
    assert_eq!(cluster.nodes(), 0);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_cluster_whose_jobs_are_done_does_not_wait_for_a_scheduled_kill() {
    let mut cluster = DemoProcess::start(&["--jobs", "3", "--job-ms", "50", "--kill", "m1@1h"]);
    let status = cluster.wait_end();
    cluster.wait_line(&["not killing m1: everything was done"]);
    cluster.wait_line(&["3 jobs: 3 OK, 0 failed"]);
    assert_eq!(status.code(), Some(0), "{}", cluster.process.stdout.text());
    assert_eq!(cluster.nodes(), 0);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_lender_of_slots_that_is_killed_costs_no_job() {
    kill_the_lender("slots");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_lender_of_workers_that_is_killed_costs_no_job() {
    kill_the_lender("threshold");
}

fn kill_the_lender(rule: &str) {
    let mut cluster = DemoProcess::with_default_timeout(&["--lending", rule, "--jobs", "200", "--kill", "m2@2"]);
    let status = cluster.wait_end();
    cluster.wait_line(&["200 jobs: 200 OK, 0 failed"]);
    cluster.wait_line(&["killing m2, 2.00 s after the jobs were submitted"]);
    cluster.wait_line(&["m1 ", "TIMEOUT"]);
    cluster.wait_line(&["7 nodes were stopped"]);
    assert_eq!(status.code(), Some(0), "{}", cluster.process.stdout.text());
    assert_eq!(cluster.nodes(), 0);
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_crashed_node_is_reported_with_the_end_of_its_log() {
    let mut cluster = DemoProcess::with_default_timeout(&["--jobs", "600", "--for", "4"]);
    cluster.wait_line(&["working there, seen at m1"]);
    let pid = process_of(&cluster, "w2");
    rustix::process::kill_process(pid, Signal::KILL).expect("it lives");
    cluster.wait_line(&["w2 ended unexpectedly: signal: 9", "the end of its log:"]);
    let status = cluster.wait_end();
    let text = cluster.process.stdout.text();
    assert!(text.lines().any(|line| line.starts_with("      20") && line.contains("works for m1")), "{text}");
    assert_eq!(status.code(), Some(1));
    cluster.wait_line(&["problem: w2 ended unexpectedly"]);
}

/// Finds the PID of the node called `name`.
fn process_of(cluster: &DemoProcess, name: &str) -> rustix::process::Pid {
    let node_dir = format!("{}/{name}", cluster.dir.path().display());
    let found = fs::read_dir("/proc").expect("Linux has it").flatten().find_map(|entry| {
        let id = entry.file_name().to_str()?.parse::<i32>().ok()?;
        let line = fs::read(entry.path().join("cmdline")).ok()?;
        line.split(|byte| *byte == 0).any(|word| word == node_dir.as_bytes()).then_some(id)
    });
    found.and_then(rustix::process::Pid::from_raw).expect("the node runs")
}

#[test]
fn the_demo_shows_the_sprints_and_a_loan_of_slots_and_compares_three_times() {
    let captions = [
        ("First without help", "Now with help"),
        ("1. Lent.", "m2      WORKER_LENT"),
        ("2. Working there.", "m1      JOB_ENDED: "),
        ("3. Given back.", "m1      WORKER_RETURNED"),
    ];
    let end = end_of_tour(&["demo"], &captions);
    let seconds = |label: &str| -> f64 {
        let number = end.lines().find_map(|line| line.strip_prefix(label)?.split_whitespace().next()?.parse().ok());
        number.unwrap_or_else(|| panic!("{label}: {end}"))
    };
    // The jobs sleep, so no machine can be faster than this.
    assert!(seconds("alone") >= 1.59 && seconds("with help") >= 0.79, "{end}");
    assert!(end.contains("ideal      0.80 s") && end.contains("48 jobs: 48 OK, 0 failed"), "{end}");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn the_tour_of_the_threshold_rule_has_all_captions_with_their_proofs() {
    let captions = [
        ("1. Saturated.", "m1      SATURATED: "),
        ("2. Asked.", "m1      LOAN_ASKED (m2): m2 is asked for "),
        ("3. Agreed.", "LOAN_ACCEPTED"),
        ("4. Redirected.", "m2      WORKER_LENT"),
        ("5. Working there.", "m1      JOB_ENDED: "),
        ("6. Released.", "m1      RELEASED: "),
        ("7. Home again.", "m2      WORKER_RETURNED"),
    ];
    let end = end_of_tour(&["demo", "--lending", "threshold"], &captions);
    assert!(end.contains("120 jobs: 120 OK, 0 failed"), "{end}");
}

/// The heading of each step in the sprint demo, and the text fragments that it must print, in order.
const SPRINTS: [(&str, &[&str]); 6] = [
    ("Sprint 1: heartbeats", &[r#"m2 -> m1   {"TASK":"HEARTBEAT","RESPONSE":"ALIVE""#, r#""STATUS":"ALIVE""#]),
    ("Sprint 1: a killed", &[r#""NAME":"m3",...,"STATUS":"TIMEOUT""#, r#""NAME":"m3",...,"STATUS":"ALIVE""#]),
    ("Sprint 2", &[r#""PENDING":8,...,"SATURATED":true"#, r#""RESPONSE":"REDIRECT","TARGET":"127.0.0.1:"#]),
    ("Sprint 3", &[r#""LEADER_NAME":"m1""#, r#""VOTE_GRANTED":true"#, r#""QUORUM":true"#]),
    ("Sprint 4: a worker", &[r#"m3 -> w1   {"type":"command_redirect""#, r#"w1 -> m2   {"WORKER":"ALIVE""#]),
    ("Sprint 4: the worker", &[r#"m2 -> w1   {"type":"command_release""#, r#""LOCAL":1,"LENT":0"#]),
];

/// Checks that each step shows its lines, and fits a screen of 80x24.
fn assert_sprints(text: &str) {
    assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");
    let steps: Vec<&str> = text.split("\n\n").collect();
    assert!(steps.len() > SPRINTS.len() && steps.iter().all(|step| step.lines().count() < 24), "{text}");
    for (step, (heading, parts)) in steps[1..].iter().zip(SPRINTS) {
        let unwrapped = step.replace(",\n              ", ",");
        let rest = parts.iter().try_fold(unwrapped.as_str(), |rest, part| Some(rest.split_once(part)?.1));
        assert!(step.starts_with(heading) && rest.is_some(), "{heading} with {parts:?}: {text}");
    }
}

/// Starts the demo with its temporary files in `dir`.
fn demo_in(dir: &TempDir) -> Command {
    let mut demo = command(["demo"]);
    demo.env("TMPDIR", dir.path());
    demo
}

fn assert_nothing_is_left(dir: &TempDir) {
    wait_within(LONG, "all nodes to be gone", || (processes_with(dir.path()) == 0).then_some(()));
    assert_eq!(fs::read_dir(dir.path()).expect("a directory").count(), 0);
}

#[test]
fn ctrl_c_on_a_terminal_ends_the_demo_with_all_its_nodes() {
    let dir = tempfile::tempdir().expect("a directory");
    let _permit = ClusterPermit::wait();
    let mut terminal = Terminal::start(&demo_in(&dir), 80, 24);
    wait_within(LONG, "three masters", || (processes_with(dir.path()) >= 3).then_some(()));
    terminal.press(b"\x03");
    assert_eq!(terminal.wait().code(), Some(1));
    let rows = terminal.screen().rows();
    assert!(rows.iter().any(|row| row.contains("interrupted; all nodes were stopped")), "{rows:#?}");
    assert_nothing_is_left(&dir);
}

#[test]
fn a_closed_pipe_ends_the_demo_with_all_its_nodes() {
    let dir = tempfile::tempdir().expect("a directory");
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let _permit = ClusterPermit::wait();
    assert_eq!(exits(1, demo_in(&dir).stdout(writer)).1, "");
    assert_nothing_is_left(&dir);
}

/// Runs the demo, and checks that each caption is followed by the output that demonstrates it. Returns the remaining
/// output.
fn end_of_tour(args: &[&str], captions: &[(&str, &str)]) -> String {
    let _permit = ClusterPermit::wait();
    let text = succeeds(&mut command(args));
    assert_sprints(&text);
    let mut rest = text.as_str();
    for (caption, proof) in captions {
        rest = rest.split_once(caption).unwrap_or_else(|| panic!("{caption}: {text}")).1;
        rest = rest.split_once(proof).unwrap_or_else(|| panic!("{caption} without {proof}: {text}")).1;
    }
    assert!(rest.contains("| nc -w 1 127.0.0.1 9101"), "{rest}");
    assert!(!text.contains("not seen"), "{text}");
    rest.to_owned()
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn loans_are_listed_and_followed() {
    let port = free_port();
    let address = format!("127.0.0.1:{port}");
    let seen =
        |output: &CapturedOutput, parts: &[&str]| wait_within(LONG, &format!("{parts:?}"), || line_with(output, parts));
    // Start following before the master exists. The command retries until it does.
    let follow = TestProcess::spawn(&mut command(["loan", "ls", "--local", &address, "--follow"]));
    let json = TestProcess::spawn(&mut command(["loan", "ls", "--local", &address, "--follow", "--json"]));
    seen(&follow.stdout, &["nothing is listening", "retrying"]);
    seen(&json.stderr, &["nothing is listening", "retrying"]);
    let owner = TestMaster::start(&["--name", "owner", "--keep", "0", "--lending", "threshold"]);
    let directory = tempfile::tempdir().expect("a directory");
    let options = format!("--peer {} --interval 0.2 --capacity 2 --hold 0", owner.address());
    let options: Vec<String> = options.split(' ').map(str::to_owned).collect();
    let mut borrower = TestMaster { node: TestMaster::run(port, directory.path(), &options), options, directory };
    let homes = [(&borrower, "a1"), (&borrower, "a2"), (&owner, "b1")];
    let _workers = homes.map(|(master, name)| worker(master, name, &["--slots", "1"]));
    seen(&follow.stdout, &["following", &address]);
    seen(&json.stderr, &["following", &address]);
    borrower.result(&borrower.submit("sleep", 0.into()));
    // The loan lasts until these jobs are cancelled.
    let jobs: Vec<String> = (0..8).map(|_| borrower.submit("sleep", 600_000.into())).collect();
    seen(&follow.stdout, &["LOAN_ASKED", "[local 2, lent 0, borrowed "]);
    seen(&follow.stdout, &["WORKER_BORROWED", "borrowed 1]"]);
    let list = run(["loan", "ls", "--local", &address]);
    let text = String::from_utf8(list.stdout).expect("text");
    assert!(text.starts_with("local 2, lent 0, borrowed 1\n") && text.contains("ACTIVE"), "{text}");
    let line = seen(&json.stdout, &["\"worker_borrowed\"", "\"borrowed\":1"]);
    let event: Value = serde_json::from_str(&line).expect("JSON");
    assert_eq!((&event["local"], &event["lent"]), (&2.into(), &0.into()), "{event}");
    for job in &jobs {
        borrower.ask(&serde_json::json!({"TASK": "CANCEL", "JOB_ID": job}));
    }
    seen(&follow.stdout, &["WORKER_RETURNED"]);
    borrower.node.process.kill();
    wait_within(LONG, "the end to be told", || (follow.stdout.text().matches("retrying").count() == 2).then_some(()));
    assert!(!follow.stdout.text().contains("JOB_ENDED"));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn invalid_options_are_refused_before_anything_is_started() {
    for (args, code, what) in [
        (&["tool", "cluster", "--kill", "m3@1"][..], 2, "expected m1 to m2 or w1 to w6"),
        (&["tool", "cluster", "--kill", "m1"], 2, "NAME@SECONDS"),
        (&["loan", "ls", "--local", "127.0.0.1:1"], 1, "nothing is listening"),
    ] {
        fails(args, code, what);
    }
    let full = tempfile::tempdir().expect("a directory");
    fs::write(full.path().join("x"), "").expect("a file");
    exits(2, &mut command(["tool", "cluster", "--output-dir", full.path().to_str().expect("plain letters")]));
    let taken = crate::support::NodeProcess::start(&[]);
    let (printed, error) = exits(3, &mut command(["tool", "cluster", "--port", &taken.port.to_string()]));
    assert!(printed.is_empty() && error.contains(&format!("m1: port {} is in use", taken.port)), "{printed}{error}");
}

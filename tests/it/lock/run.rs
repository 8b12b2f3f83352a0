//! Tests that `mutirao lock run` never runs two commands at once, even when processes are killed, suspended or
//! partitioned.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::group::MasterGroup;
use crate::support::process::{NodeProcess, TestProcess, command, fails, run, succeeds};
use crate::support::terminal::Terminal;
use crate::support::timeouts::{NO_TIMEOUTS, STEADY};
use crate::support::wait::sleep;
use crate::support::{wait_for, wait_until, with};

/// A script that records its start and process id, and then keeps appending its fencing token and the time. `$1` is the
/// file, and `$2` is the handler for TERM.
const WRITER: &str = r#"
trap "$2" TERM
echo "$MUTIRAO_FENCE start $$" >> "$1"
while :; do
  echo "$MUTIRAO_FENCE $(date +%s%N)" >> "$1"
  sleep 0.02
done
"#;

/// The file to which the commands of one test write.
struct WriterJournal {
    directory: TempDir,
}

impl WriterJournal {
    fn new() -> WriterJournal {
        WriterJournal { directory: tempfile::tempdir().expect("a directory") }
    }

    fn path(&self) -> PathBuf {
        self.directory.path().join("journal")
    }

    fn lines(&self) -> Vec<Vec<String>> {
        let text = fs::read_to_string(self.path()).unwrap_or_default();
        let whole = text.rsplit_once('\n').map_or("", |(whole, _)| whole);
        whole.lines().map(|line| line.split(' ').map(str::to_owned).collect()).collect()
    }

    /// The starts so far, as fencing token and process id.
    fn starts(&self) -> Vec<(u64, i32)> {
        let starts = self.lines().into_iter().filter(|line| line.len() == 3 && line[1] == "start");
        starts.map(|line| (line[0].parse().expect("a fence"), line[2].parse().expect("a process"))).collect()
    }

    /// Waits until `count` commands have started, and returns the last one.
    fn wait_starts(&self, count: usize) -> (u64, i32) {
        wait_for(&format!("start {count}"), || self.starts().get(count - 1).copied())
    }

    /// Whether any of the started commands is still running.
    fn has_running(&self) -> bool {
        self.starts().into_iter().any(|(_, process)| exists(process))
    }

    /// Asserts that no two commands wrote at the same time, and that the fencing tokens increase.
    fn assert_one_at_a_time(&self) {
        let mut spans: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
        // A command that was killed while it ran `date` wrote no timestamp.
        for line in self.lines().iter().filter(|line| line.len() == 2 && !line[1].is_empty()) {
            let fence: u64 = line[0].parse().expect("a fence");
            let at: u64 = line[1].parse().expect("a time");
            let span = spans.entry(fence).or_insert((at, at));
            *span = (span.0.min(at), span.1.max(at));
        }
        let spans: Vec<(u64, u64)> = spans.into_values().collect();
        for pair in spans.windows(2) {
            assert!(pair[0].1 < pair[1].0, "two commands wrote at the same time: {pair:?}");
        }
        let fences: Vec<u64> = self.starts().into_iter().map(|(fence, _)| fence).collect();
        assert!(fences.windows(2).all(|pair| pair[0] < pair[1]), "{fences:?}");
    }
}

fn exists(process: i32) -> bool {
    // A zombie process does not count as running.
    fs::read_to_string(format!("/proc/{process}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
}

/// Spawns `mutirao lock run` with the given options and command. The lease TTL defaults to one hour.
fn spawn_holder(to: &str, options: &[&str], words: &[&str]) -> TestProcess {
    TestProcess::spawn(&mut holder_command(to, options, words))
}

fn holder_command(to: &str, options: &[&str], words: &[&str]) -> Command {
    let head = [if options.contains(&"--every") { "schedule" } else { "lock" }, "run", "job", "--to", to];
    let ttl = if options.contains(&"--ttl") { &[][..] } else { &["--ttl", "1h"] };
    command(head.iter().chain(ttl).chain(options).chain(&["--"]).chain(words))
}

/// Spawns a lock contender whose command writes to the journal.
fn writer(to: &str, ttl: &str, journal: &WriterJournal) -> TestProcess {
    let path = journal.path();
    spawn_holder(to, &["--ttl", ttl], &["sh", "-c", WRITER, "writer", path.to_str().expect("a path"), ":"])
}

fn child_of(process: u32) -> u32 {
    wait_for("the child of a process", || {
        let children = fs::read_to_string(format!("/proc/{process}/task/{process}/children")).ok()?;
        children.split_whitespace().next()?.parse().ok()
    })
}

fn kill(process: u32, signal: Signal) {
    let pid = i32::try_from(process).ok().and_then(rustix::process::Pid::from_raw).expect("a process");
    rustix::process::kill_process(pid, signal).expect("it can be signalled");
}

/// Starts a single master, and waits until it is the leader.
fn master() -> NodeProcess {
    let node = NodeProcess::start(&NO_TIMEOUTS);
    wait_until("it to lead", || node.ask(r#"{"TASK":"ELECT"}"#)["STATE"] == "LEADER");
    node
}

fn lease(node: &NodeProcess) -> Value {
    node.ask(r#"{"TASK":"LEASE"}"#)["LEASES"][0].clone()
}

#[test]
fn environment_input_outputs_and_exit_codes_pass() {
    let node = master();
    let script =
        r#"echo "$MUTIRAO_LEASE $MUTIRAO_FENCE $MUTIRAO_HOLDER ${MUTIRAO_TICK-none} $OWN"; cat; echo err >&2; exit 3"#;
    let mut child = holder_command(&node.address(), &[], &["sh", "-c", script])
        .env("OWN", "inherited")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(b"from stdin\n").unwrap();
    let output = child.wait_with_output().unwrap();
    let out = String::from_utf8(output.stdout).unwrap();
    let (first, rest) = out.split_once('\n').unwrap();
    let words: Vec<&str> = first.split(' ').collect();
    assert_eq!((words[0], &words[3..]), ("job", &["none", "inherited"][..]), "{out}");
    assert!(words[1].parse::<u64>().is_ok_and(|fence| fence > 0) && words[2].contains('-'), "{out}");
    assert_eq!((rest, output.stderr.as_slice(), output.status.code()), ("from stdin\n", &b"err\n"[..], Some(3)));
    assert!(lease(&node).is_null(), "it is released");

    let code = |words: &[&str]| spawn_holder(&node.address(), &[], words).wait().0.code();
    assert_eq!(code(&["sh", "-c", "kill -9 $$"]), Some(137));
    assert_eq!(code(&["no-such-command-here"]), Some(127));
    assert_eq!(code(&["/etc/passwd"]), Some(126));
    assert_eq!(code(&["true"]), Some(0));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn wrong_command_lines_are_refused_with_what_was_expected() {
    let long = "x".repeat(65);
    for (args, expected) in [
        (&["lock", "run", "job"][..], "COMMAND"),
        (&["lock", "run", "job", "--ttl", "0.5", "--", "true"], "expected 1 s to 1 h"),
        (&["lock", "run", "job", "--ttl", "2h", "--", "true"], "expected 1 s to 1 h"),
        (&["lock", "run", &long, "--", "true"], "1 to 64 bytes"),
        (&["lock", "run", "job", "--to", "91010", "--", "true"], "port"),
        (&["schedule", "run", "job", "--every", "1.5", "--", "true"], "whole seconds"),
        (&["lock", "run", "job", "--grace", "5", "--", "true"], "a quarter of --ttl"),
        (&["schedule", "run", "job", "--missed", "skip", "--", "true"], "--every"),
        (&["lock"], "ls"),
        (&["__guard"], "not a command"),
        (&["__guard-exec", "1"], "not a command"),
    ] {
        fails(args, 2, expected);
    }
    for what in [&["tool", "completions", "bash"][..], &["tool", "completions", "zsh"], &["tool", "man"], &["--help"]] {
        let text = String::from_utf8_lossy(&run(what).stdout).into_owned();
        let hidden = ["guard", "elect-exec", "elect__exec"];
        assert!(text.contains("schedule") && !hidden.iter().any(|word| text.contains(word)), "{what:?}");
    }
}

#[test]
fn signals_reach_the_command_and_end_a_waiter() {
    let node = master();
    let journal = WriterJournal::new();
    let script = r#"for s in INT TERM HUP QUIT USR1 USR2; do trap "echo $s; [ $s = TERM ] && exit 7" $s; done
        echo "$MUTIRAO_FENCE start $$" >> "$1"; while :; do sleep 0.02; done"#;
    let path = journal.path();
    let mut holder =
        spawn_holder(&node.address(), &["--ttl", "1h"], &["sh", "-c", script, "signals", path.to_str().unwrap()]);
    journal.wait_starts(1);
    let mut waiting = writer(&node.address(), "1h", &journal);
    wait_until("it to say who holds it", || waiting.stderr.text().contains("is held by"));
    let text = waiting.stderr.text();
    assert!(text.contains(lease(&node)["HOLDER"].as_str().unwrap()) && text.lines().count() == 1, "{text}");
    let names = [("INT", Signal::INT), ("HUP", Signal::HUP), ("QUIT", Signal::QUIT), ("USR1", Signal::USR1)];
    for (name, signal) in names.into_iter().chain([("USR2", Signal::USR2)]) {
        holder.signal(signal);
        wait_until(&format!("{name} to be passed on"), || holder.stdout.lines().iter().any(|line| line == name));
    }
    waiting.signal(Signal::USR1);
    waiting.signal(Signal::INT);
    assert_eq!(waiting.wait().0.code(), Some(130), "who waits ends at once");
    holder.signal(Signal::TERM);
    assert_eq!(holder.wait().0.code(), Some(7));
    assert!(lease(&node).is_null(), "it is released");
}

#[test]
fn a_killed_holder_is_replaced_and_leaves_no_processes() {
    let masters = MasterGroup::started(3, &STEADY);
    let journal = WriterJournal::new();
    let children = journal.directory.path().join("children");
    // Start grandchildren in their own sessions, one of them orphaned and with an empty environment. TERM is ignored.
    let script = format!(
        r#"(setsid sh -c 'echo $$ >> {0}; exec sleep 1000' &)
           (env -i setsid /bin/sh -c 'echo $$ >> {0}; trap "" TERM; while :; do sleep 1000; done' &)
           {WRITER}"#,
        children.display(),
    );
    let path = journal.path();
    let words = ["sh", "-c", &script, "writer", path.to_str().unwrap(), ":"];
    let mut candidates: Vec<TestProcess> =
        (0..3).map(|nth| spawn_holder(&masters.address(nth), &["--ttl", "1h", "--grace", "0.1"], &words)).collect();
    let (fence, first) = journal.wait_starts(1);
    let grandchildren = wait_for("two grandchildren", || {
        let text = fs::read_to_string(&children).ok()?;
        let found: Vec<i32> = text.lines().map(|line| line.parse().expect("a process")).collect();
        (found.len() == 2).then_some(found)
    });
    let is_ancestor = |candidate: &TestProcess| {
        let child = fs::read_to_string(format!("/proc/{0}/task/{0}/children", candidate.id())).unwrap_or_default();
        !child.trim().is_empty()
    };
    assert_eq!(candidates.iter().filter(|candidate| is_ancestor(candidate)).count(), 1, "one runs");
    let holder = candidates.iter().position(is_ancestor).unwrap();
    candidates[holder].kill();
    wait_until("nothing to be left", || !exists(first) && !grandchildren.iter().any(|process| exists(*process)));
    assert_eq!(journal.starts().len(), 1, "the others wait for the lease");
    // Simulate the expiry of the one-hour lease.
    let holder = &lease(masters.node(0))["HOLDER"];
    let release = json!({"TASK": "LEASE", "ACTION": "RELEASE", "NAME": "job", "HOLDER": holder, "FENCE": fence});
    assert_eq!(masters.ask(0, &release)["RESPONSE"], "OK");
    journal.wait_starts(2);
    journal.assert_one_at_a_time();
}

#[test]
fn without_its_watchdog_the_command_dies_and_is_started_again() {
    let node = master();
    let journal = WriterJournal::new();
    let candidate = writer(&node.address(), "1h", &journal);
    let (_, first) = journal.wait_starts(1);
    kill(child_of(candidate.id()), Signal::KILL);
    wait_until("the command to die", || !exists(first));
    journal.wait_starts(2);
    journal.assert_one_at_a_time();
    wait_until("it to name the cause", || candidate.stderr.text().contains("supervisor process"));
    // If both `mutirao lock run` and its watchdog are killed, the kernel kills the command.
    let (_, second) = journal.wait_starts(2);
    let watchdog = child_of(candidate.id());
    candidate.signal(Signal::STOP);
    kill(watchdog, Signal::KILL);
    wait_until("the command to die", || !exists(second));
}

#[test]
fn a_stopped_process_does_not_let_the_command_outlive_its_lease() {
    let node = master();
    let journal = WriterJournal::new();
    let stopped = writer(&node.address(), "1s", &journal);
    journal.wait_starts(1);
    stopped.signal(Signal::STOP);
    let next = writer(&node.address(), "1h", &journal);
    // On a busy machine the first candidate may have lost its short lease earlier, and started more than once.
    let is_of_next = |process: i32| {
        let environment = fs::read_to_string(format!("/proc/{process}/environ")).unwrap_or_default();
        environment.contains(&format!("-{}-", next.id()))
    };
    let earlier = wait_for("the command of the next one", || {
        let mut starts = journal.starts();
        let (_, last) = starts.pop()?;
        is_of_next(last).then_some(starts)
    });
    assert!(!earlier.iter().any(|(_, process)| exists(*process)), "{earlier:?}");
    stopped.signal(Signal::CONT);
    wait_until("it to say so", || stopped.stderr.text().contains("lost `job`"));
    journal.assert_one_at_a_time();
}

#[test]
fn a_stopped_watchdog_does_not_keep_the_command_alive_when_the_lease_is_lost() {
    let mut node = master();
    let journal = WriterJournal::new();
    let candidate = writer(&node.address(), "1s", &journal);
    wait_until("the guard of a running command to be stopped", || {
        let watchdog = i32::try_from(child_of(candidate.id())).ok().and_then(rustix::process::Pid::from_raw);
        // On a busy machine the short lease may be lost at any time, and then that watchdog is gone.
        journal.has_running() && rustix::process::kill_process(watchdog.expect("a process"), Signal::STOP).is_ok()
    });
    node.process.kill();
    wait_until("the command to be killed", || !journal.has_running());
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_master_that_is_killed_and_leaders_that_change_restart_nothing() {
    transfers(5);
}

#[test]
#[ignore = "holds 100 elections: .ci/run ignored"]
fn a_hundred_elections_restart_nothing() {
    transfers(100);
}

/// Checks that `count` leadership transfers do not restart the command. `tests/slow/time_limits.rs` checks that a
/// holder also renews a short lease in time.
fn transfers(count: usize) {
    let mut masters = MasterGroup::started(3, &NO_TIMEOUTS);
    let journal = WriterJournal::new();
    let leader = masters.wait_leader();
    // The candidate is given only one master, and discovers the others.
    let mut candidate = writer(&masters.address(leader), "1h", &journal);
    let (fence, process) = journal.wait_starts(1);
    let term =
        |masters: &MasterGroup, nth: usize| masters.ask(nth, &json!({"TASK": "ELECT"}))["TERM"].as_u64().unwrap();
    // Look up the leader again: a slow one may have been replaced, and a transfer to the current leader would cause no
    // election.
    let (first, before) = wait_for("a leader and its term", || {
        let before = term(&masters, leader);
        let current = masters.leader()?;
        (term(&masters, current) == before).then_some((current, before))
    });
    let holder = &masters.decide(first, &json!({"TASK": "LEASE"}))["LEASES"][0]["HOLDER"];
    let renewal = json!({"TASK": "LEASE", "ACTION": "RENEW", "NAME": "job", "HOLDER": holder, "FENCE": fence});
    thread::scope(|scope| {
        let elections = scope.spawn(|| (1..=count).for_each(|step| masters.hand_over_to((first + step) % 3)));
        // The holder would not renew such a long lease yet, so renew it on the holder's behalf.
        for nth in (0..3).cycle().take_while(|_| !elections.is_finished()) {
            let renewed = masters.decide(nth, &renewal);
            assert_eq!((&renewed["RESPONSE"], &renewed["FENCE"]), (&json!("OK"), &json!(fence)), "{renewed}");
            sleep(Duration::from_millis(50));
        }
    });
    assert!(term(&masters, (first + count) % 3) >= before + count as u64, "there were as many elections");
    // Kill and restart the leader. Then kill the master that the candidate was given.
    let second = masters.wait_leader();
    masters.kill(second);
    masters.wait_leader();
    masters.start(second);
    masters.wait_voters(3);
    masters.kill(leader);
    let last = masters.wait_leader();
    assert_eq!((journal.starts(), exists(process)), (vec![(fence, process)], true), "{}", candidate.stderr.text());
    let leases = || masters.decide(last, &json!({"TASK": "LEASE"}))["LEASES"].clone();
    assert_eq!(leases()[0]["FENCE"], fence);
    kill(process.cast_unsigned(), Signal::KILL);
    assert_eq!(candidate.wait().0.code(), Some(137));
    wait_until("the release at a master that it has learnt of", || leases() == json!([]));
}

/// `tests/slow/time_limits.rs` checks that the command is stopped before the lease expires.
#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn without_a_majority_the_command_is_stopped_and_starts_again_when_it_is_back() {
    let mut masters = MasterGroup::started(3, &NO_TIMEOUTS);
    let journal = WriterJournal::new();
    let addresses = (0..3).map(|nth| masters.address(nth)).collect::<Vec<_>>().join(",");
    let candidate = writer(&addresses, "1s", &journal);
    journal.wait_starts(1);
    masters.kill(0);
    masters.kill(1);
    wait_until("the command to be stopped", || !journal.has_running());
    wait_until("it to say so", || candidate.stderr.text().contains("stopping the command"));
    let before = journal.starts().len();
    masters.start(0);
    journal.wait_starts(before + 1);
    journal.assert_one_at_a_time();
}

/// The recorded runs of a schedule, as tick and fencing token.
fn ticks(path: &Path) -> Vec<(u64, u64)> {
    let text = fs::read_to_string(path).unwrap_or_default();
    let number = |word: Option<&str>| word.and_then(|word| word.parse::<u64>().ok()).expect("a number");
    text.lines().map(|line| (number(line.split(' ').next()), number(line.split(' ').nth(1)))).collect()
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_schedule_runs_each_tick_once_whoever_fails() {
    let masters = MasterGroup::started(3, &STEADY);
    let journal = WriterJournal::new();
    let path = journal.path();
    let script = r#"echo "$MUTIRAO_TICK $MUTIRAO_FENCE $MUTIRAO_HOLDER" >> "$1"; exit 4"#;
    let words = ["sh", "-c", script, "tick", path.to_str().unwrap()];
    let options = ["--ttl", "3s", "--every", "1s"];
    let mut candidates: Vec<TestProcess> =
        (0..3).map(|nth| spawn_holder(&masters.address(nth), &options, &words)).collect();
    wait_until("two ticks", || ticks(&path).len() >= 2);
    let text = fs::read_to_string(&path).unwrap();
    let holder = candidates.iter().position(|it| text.contains(&format!("-{}-", it.id()))).unwrap();
    wait_until("the failure to be told", || candidates[holder].stderr.text().contains("exit code 4"));
    candidates[holder].kill();
    let its_last = text.lines().rfind(|line| line.contains(&format!("-{}-", candidates[holder].id()))).unwrap();
    let fence: u64 = its_last.split(' ').nth(1).unwrap().parse().unwrap();
    wait_until("two ticks of another", || ticks(&path).iter().filter(|(_, it)| *it > fence).count() >= 2);
    // The current holder now exits gracefully.
    let text = fs::read_to_string(&path).unwrap();
    let holder = candidates.iter().rposition(|it| text.contains(&format!("-{}-", it.id())) && exists(it.id() as i32));
    let holder = &mut candidates[holder.unwrap()];
    holder.signal(Signal::TERM);
    assert_eq!(holder.wait().0.code(), Some(143));
    let all: Vec<u64> = ticks(&path).into_iter().map(|(tick, _)| tick).collect();
    assert!(all.windows(2).all(|pair| pair[0] < pair[1]), "a tick was run twice: {all:?}");
    // The third candidate may have claimed a tick that it has not written yet.
    wait_until("the lease to be listed with a tick that has run", || {
        let text = masters.node(2).ok("lock ls --all");
        text.contains("job") && ticks(&path).iter().any(|(tick, _)| text.contains(&format!(" {tick} ")))
    });
}

#[test]
fn missed_ticks_are_run_once_or_skipped() {
    let node = master();
    let now = || std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs();
    // For the lease of each name, the last claimed tick was long ago.
    let hour = now() / 3600 * 3600;
    for name in ["run", "skip"] {
        let acquire = json!({"TASK": "LEASE", "ACTION": "ACQUIRE", "NAME": name, "HOLDER": "before"});
        let fence = node.ask(&acquire.to_string())["FENCE"].clone();
        for (action, tick) in [("TICK", json!(hour - 36_000)), ("RELEASE", Value::Null)] {
            let request = json!({"TASK": "LEASE", "ACTION": action, "NAME": name, "HOLDER": "before", "FENCE": fence, "TICK": tick});
            assert_eq!(node.ask(&request.to_string())["RESPONSE"], "OK", "{request}");
        }
    }
    let journal = WriterJournal::new();
    let path = journal.path();
    let timetable = |name: &str, missed: &str| {
        let script = r#"echo "$MUTIRAO_TICK $MUTIRAO_FENCE" >> "$1""#;
        let address = node.address();
        let args = ["schedule", "run", name, "--to", &address, "--every", "1h", "--missed", missed, "--"];
        let words = ["sh", "-c", script, "tick", path.to_str().unwrap()];
        TestProcess::spawn(&mut command(args.iter().chain(&words)))
    };
    let held = |name: &str| {
        let leases = node.ask(r#"{"TASK":"LEASE"}"#)["LEASES"].clone();
        leases.as_array().unwrap().iter().any(|it| it["NAME"] == name && it["HOLDER"].is_string())
    };
    let mut skips = timetable("skip", "skip");
    wait_until("it to hold the lease", || held("skip"));
    let runs = timetable("run", "run");
    wait_until("the missed one to be run", || !ticks(&path).is_empty());
    // If a new hour has only just begun, either of the two ticks may have run.
    let run: Vec<u64> = ticks(&path).into_iter().map(|(tick, _)| tick).collect();
    assert!(run == [hour] || now() / 3600 * 3600 != hour, "{run:?}");
    skips.signal(Signal::INT);
    assert_eq!(skips.wait().0.code(), Some(130));
    wait_until("it to be released", || !held("skip"));
    drop(runs);
}

#[test]
fn a_schedule_blocked_by_a_tick_from_a_wrong_clock_resumes_once_it_is_reset() {
    let node = master();
    let unix = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs();
    let request = |action: &str, more: Value| {
        let request = with(&json!({"TASK": "LEASE", "ACTION": action, "NAME": "report", "HOLDER": "ahead"}), more);
        node.ask(&request.to_string())
    };
    let fence = request("ACQUIRE", json!({}))["FENCE"].clone();
    assert_eq!(request("TICK", json!({"FENCE": fence, "TICK": unix + 3000}))["TICK"], unix + 3000);
    request("RELEASE", json!({"FENCE": fence}));
    let address = node.address();
    let args = ["schedule", "run", "report", "--to", &address, "--ttl", "1s", "--every", "1s", "--", "echo", "it runs"];
    let timetable = TestProcess::spawn(&mut command(args));
    wait_until("it to wait", || timetable.stderr.text().contains("ahead of this one; waiting until then"));
    succeeds(&mut command(["schedule", "reset", "report", "--to", &address]));
    wait_until("it to go on", || timetable.stdout.text().contains("it runs"));
}

#[test]
fn on_a_terminal_the_command_reads_and_what_is_typed_reaches_it_once() {
    let node = master();
    let script = r#"trap 'echo "INT $((n += 1))"' INT; read line; echo "read $line"; while :; do sleep 0.02; done"#;
    let mut terminal = Terminal::start(&holder_command(&node.address(), &[], &["sh", "-c", script]), 80, 24);
    terminal.press(b"hello\n");
    wait_until("it to have read", || terminal.screen().rows().iter().any(|row| row.contains("read hello")));
    terminal.press(&[3]);
    wait_until("Ctrl-C to reach it", || terminal.screen().rows().iter().any(|row| row.contains("INT 1")));
    terminal.press(&[3]);
    wait_until("Ctrl-C to reach it again", || terminal.screen().rows().iter().any(|row| row.contains("INT 2")));
    assert!(!terminal.screen().rows().iter().any(|row| row.contains("INT 3")), "it came twice");
    terminal.press(&[28]);
    assert_eq!(terminal.wait().code(), Some(131));
}

/// Root without the capability to signal other users stands in for a user whose command runs `sudo`.
#[test]
#[ignore = "needs root and setpriv: .ci/run ignored"]
fn a_command_that_becomes_another_user_keeps_the_lease_until_it_has_ended() {
    let drop_kill = ["setpriv", "--bounding-set", "-kill", "--inh-caps", "-kill"];
    let node = master();
    let journal = WriterJournal::new();
    let path = journal.path();
    let script = r#"echo "$MUTIRAO_FENCE start $$" >> "$1"; setpriv --reuid 12345 sleep 4; true"#;
    let inner = holder_command(&node.address(), &["--ttl", "1s"], &["sh", "-c", script, "job", path.to_str().unwrap()]);
    let mut outer = command([] as [&str; 0]);
    let program = outer.get_program().to_owned();
    outer = Command::new(drop_kill[0]);
    outer.args(&drop_kill[1..]).arg(program).args(inner.get_args());
    let mut first = TestProcess::spawn(&mut outer);
    journal.wait_starts(1);
    wait_until("a warning", || first.stderr.text().contains("warning: `setpriv` runs the command as another user"));
    wait_until("its process to be named", || first.stderr.text().contains("cannot be stopped"));
    let started = Instant::now();
    let second = writer(&node.address(), "1s", &journal);
    first.signal(Signal::TERM);
    journal.wait_starts(2);
    assert!(
        started.elapsed() > Duration::from_millis(1500),
        "the next one started while it ran: {:?}",
        started.elapsed()
    );
    assert_eq!(first.wait().0.code(), Some(143));
    drop(second);
}

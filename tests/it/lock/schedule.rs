//! Tests `mutirao lock run` with a time limit, `mutirao schedule run` with calendar schedules, and the output of
//! `mutirao schedule ls`.

use std::time::{Duration, Instant, UNIX_EPOCH};

use mutirao::TokenRole;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::group::MasterGroup;
use crate::support::keys::TestSecret;
use crate::support::process::{TestProcess, command, run};
use crate::support::timeouts::{NO_TIMEOUTS, STEADY};
use crate::support::{NodeProcess, wait_for, wait_until};

fn holder_command(to: &str, options: &[&str], script: &str) -> std::process::Command {
    let is_scheduled = options.iter().any(|option| ["--every", "--at", "--cron", "--zone"].contains(option));
    command(
        [
            &[if is_scheduled { "schedule" } else { "lock" }, "run", "job", "--to", to],
            options,
            &["--", "sh", "-c", script],
        ]
        .concat(),
    )
}

/// Waits until the only listed lease satisfies `wanted`, and returns it.
fn listed(to: &[&str], wanted: impl Fn(&Value) -> bool) -> Value {
    wait_for("the lease to be listed", || {
        let answer: Value =
            serde_json::from_slice(&run([&["lock", "ls", "--all", "--json", "--to"], to].concat()).stdout).ok()?;
        Some(answer["LEASES"][0].clone()).filter(&wanted)
    })
}

fn unix() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_secs()
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_waiter_gives_up_at_its_limit_and_never_gets_the_lock_afterwards() {
    let masters = MasterGroup::started(3, &STEADY);
    let leader = masters.wait_leader();
    let mut holder = TestProcess::spawn(&mut holder_command(
        &masters.address(0),
        &["--ttl", "1h", "--within", "1m"],
        "echo held; exec sleep 600",
    ));
    wait_until("the lock to be held", || holder.stdout.text().contains("held"));
    for (nth, wait) in [(leader, 0), (leader, 200), ((leader + 1) % 3, 200)] {
        // If this process were wrongly granted the lock, the last waiter would be blocked for an hour.
        let started = Instant::now();
        let options = ["--ttl", "1h", "--within", &format!("{wait}ms")];
        let output = holder_command(&masters.address(nth), &options, "echo ran").output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!((output.status.code(), output.stdout.len()), (Some(75), 0), "{stderr}");
        assert!(stderr.contains("not obtained") && stderr.contains("is held by"), "{stderr}");
        assert!(started.elapsed() + Duration::from_millis(2) >= Duration::from_millis(wait));
    }
    let mut last = TestProcess::spawn(&mut holder_command(&masters.address(1), &["--within", "1m"], "exit 3"));
    wait_until("it to wait", || last.stderr.text().contains("waiting"));
    holder.signal(Signal::TERM);
    assert_eq!((holder.wait().0.code(), last.wait().0.code()), (Some(143), Some(3)));
    assert_eq!(holder_command(&masters.address(2), &["--within", "0"], "exit 4").status().unwrap().code(), Some(4));
}

#[test]
fn a_missed_time_of_day_runs_once_and_its_result_outlives_holder_and_master() {
    let mut masters = MasterGroup::started(1, &NO_TIMEOUTS);
    masters.wait_leader();
    // India is at UTC+5:30 and has no daylight saving time. The run was due an hour ago, and the previous one was three
    // days earlier.
    let due = unix() / 60 * 60 - 3600;
    let local = (due + 19_800) % 86_400 / 60;
    let at = format!("{:02}:{:02}", local / 60, local % 60);
    let mut request = json!({"TASK": "LEASE", "ACTION": "ACQUIRE", "NAME": "job", "HOLDER": "before"});
    request["FENCE"] = masters.ask(0, &request)["FENCE"].clone();
    request["TICK"] = json!(due - 3 * 86_400);
    for action in ["TICK", "RELEASE"] {
        request["ACTION"] = json!(action);
        assert_eq!(masters.ask(0, &request)["RESPONSE"], "OK");
    }
    let to = masters.address(0);
    let mut first =
        TestProcess::spawn(holder_command(&to, &["--at", &at], "echo $MUTIRAO_TICK; exit 4").env("TZ", "Asia/Kolkata"));
    let lease = listed(&[&to], |lease| lease["LAST_RUN"]["EXIT"] == 4 && lease["NEXT_RUN"] == due + 86_400);
    assert_eq!((&lease["SCHEDULE"], &lease["LAST_RUN"]["TICK"]), (&json!(format!("{at} Asia/Kolkata")), &json!(due)));
    let table = command(["lock", "ls", "--all", "--to", &to]).env("TZ", "Asia/Kolkata").output().unwrap().stdout;
    let table = String::from_utf8(table).unwrap();
    assert!(["NEXT RUN", &format!("{at} IST"), "exit code 4"].iter().all(|part| table.contains(part)), "{table}");
    first.signal(Signal::TERM);
    first.wait();
    wait_until("its output", || !first.stdout.lines().is_empty());
    assert_eq!(first.stdout.lines(), [due.to_string()]);

    masters.kill(0);
    masters.start(0);
    let free = listed(&[&to], |lease| lease["SCHEDULE"].is_string());
    assert_eq!((&free["LAST_RUN"], &free["NEXT_RUN"]), (&lease["LAST_RUN"], &Value::Null));
    let second =
        TestProcess::spawn(&mut holder_command(&to, &["--at", &at, "--zone", "UTC", "--missed", "skip"], "true"));
    wait_until("the other zone to be reported", || second.stderr.text().contains("previous holder had"));
    assert_eq!(listed(&[&to], |lease| lease["NEXT_RUN"].is_u64())["LAST_RUN"], lease["LAST_RUN"]);
}

#[test]
fn a_client_token_runs_a_cron_expression_and_a_killed_holder_leaves_the_result_unknown() {
    let keys = TestSecret::new();
    let node = NodeProcess::start(&[&NO_TIMEOUTS[..], &["--secret-file", &keys.path]].concat());
    let to = node.address();
    let token = keys.file("token", &keys.token(TokenRole::Client, &[]));
    let options = ["--token-file", &token, "--ttl", "2s", "--cron", "*/2 * * * * *"];
    let mut holder = TestProcess::spawn(&mut holder_command(&to, &options, "exec sleep 600"));
    let to = [to.as_str(), "--token-file", &token];
    let run = listed(&to, |lease| lease["LAST_RUN"]["STARTED"].is_u64())["LAST_RUN"].clone();
    let tick = run["TICK"].as_u64().unwrap();
    assert!(run["RESULT"] == "running" && tick.is_multiple_of(2) && tick <= unix(), "{run}");
    holder.kill();
    listed(&to, |lease| lease["LAST_RUN"]["RESULT"] == "unknown" && lease["NEXT_RUN"].is_null());
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn wrong_schedules_are_refused_with_their_cause() {
    let node = NodeProcess::start(&NO_TIMEOUTS);
    for (options, expected) in [
        (&["--at", "25:00", "--zone", "UTC"][..], "--at `25:00`: expected a time"),
        (&["--cron", "* * *", "--zone", "UTC"], "number of fields"),
        (&["--cron", "0 0 31 4 *", "--zone", "UTC"], "no date matches"),
        (&["--at", "02:30", "--zone", "Berlin"], "--zone `Berlin`: unknown time zone"),
        (&["--at", "02:30"], "TZ `Nowhere/Town`: unknown time zone"),
        (&["--zone", "UTC"], "--at"),
        (&["--zone", "UTC", "--every", "1h"], "--at"),
        (&["--at", "02:30", "--every", "1h"], "cannot be used with"),
        (&["--at", "02:30", "--within", "1"], "--within"),
    ] {
        let mut process =
            TestProcess::spawn(holder_command(&node.address(), options, "true").env("TZ", "Nowhere/Town"));
        assert_eq!(process.wait().0.code(), Some(2), "{options:?}");
        wait_until(expected, || process.stderr.text().contains(expected));
    }
}

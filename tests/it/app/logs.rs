//! Tests how an operator observes apps: `mutirao app logs`, events, the history, metrics and `mutirao why`.

use std::fs;

use mutirao::TokenRole;
use serde_json::Value;

use crate::support::farm::{TestMaster, worker, worker_command};
use crate::support::group::MasterGroup;
use crate::support::keys::TestSecret;
use crate::support::process::{NodeProcess, TestProcess, command, exits, succeeds};
use crate::support::site::SecuredDir;
use crate::support::timeouts::NO_TIMEOUTS;
use crate::support::web::get;
use crate::support::{wait_for, wait_until};

const EXEC: [&str; 1] = ["--allow-exec"];

/// Starts a shell script as an app. `options` must begin with the app's name.
fn run(master: &NodeProcess, options: &str, script: &str) {
    succeeds(master.command(&format!("app run {options}")).args(["--", "sh", "-c", script]));
}

/// Returns the number of lines in a log, and the number that it reports as dropped.
fn shown_and_missing(log: &str) -> (usize, usize) {
    let missing = |line: &str| line.split_once("| [")?.1.split_once(" line")?.0.parse::<usize>().ok();
    (log.lines().filter(|line| missing(line).is_none()).count(), log.lines().filter_map(missing).sum())
}

/// The DETAIL of each history entry with the given state.
fn history(master: &NodeProcess, state: &str) -> Vec<String> {
    let answer = master.ask(&format!(r#"{{"TASK":"HISTORY","SERVICE":"web","STATE":"{state}"}}"#));
    answer["ENTRIES"].as_array().unwrap().iter().map(|entry| entry["DETAIL"].as_str().unwrap().to_owned()).collect()
}

#[test]
#[ignore = "takes 10 s or more: .ci/run ignored"]
fn every_line_of_a_flood_is_shown_or_counted_and_a_quiet_app_loses_none() {
    let master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &EXEC);
    let site = SecuredDir::new();
    let waits = format!("until [ -e {} ]; do sleep 0.05; done", site.path("go").display());
    run(&master.node, "quiet", &format!("echo early; {waits}; seq 3000; printf unended; exec sleep 600"));
    run(&master.node, "loud", &format!("{waits}; seq 100000; exec sleep 600"));
    let follow = TestProcess::spawn(&mut master.node.command("app logs loud --follow"));
    wait_until("the follower", || follow.stdout.text().contains("READY"));
    fs::write(site.path("go"), "").unwrap();
    // There is no overall time limit, as long as lines keep arriving.
    let mut last = String::new();
    while !last.contains("| 100000") {
        last = wait_for("a further line", || follow.stdout.lines().pop().filter(|line| *line != last));
    }
    // Two of the lines come from the worker itself.
    let (shown, missing) = shown_and_missing(&follow.stdout.text());
    assert_eq!(shown + missing, 100_002);
    let (shown, missing) = shown_and_missing(&master.node.ok("app logs loud"));
    assert!(missing > 0 && shown + missing == 100_002, "{shown} shown, {missing} missing");
    assert_eq!(master.node.ok("app logs loud --tail 1").trim(), "loud.0 | 100000");
    let quiet =
        wait_for("the unended line", || Some(master.node.ok("app logs quiet")).filter(|it| it.contains("unended")));
    assert_eq!(shown_and_missing(&quiet), (3004, 0));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn the_final_log_lines_of_the_last_app_survive_its_stop_and_a_restart_of_the_master() {
    let mut master = TestMaster::start(&[]);
    let _worker = worker(&master, "w", &EXEC);
    let script = "echo unbuffered=$PYTHONUNBUFFERED; trap 'seq 2000; printf goodbye; exit' TERM; sleep 600 & wait";
    run(&master.node, "web", script);
    master.node.ok("app rm web");
    let has_all = |master: &TestMaster| Some(master.node.ok("app logs web")).filter(|log| log.contains("STOPPED"));
    let log = wait_for("the last lines", || has_all(&master));
    assert!(log.contains("| unbuffered=1\n") && log.contains("| 2000\nweb.0 | goodbye\n"), "{log}");
    master.crash();
    assert_eq!(wait_for("the same lines", || has_all(&master)), log);
    assert!(master.node.ok("why web").contains("web was stopped"));
    let (_, error) = exits(1, &mut master.node.command("app logs never"));
    assert!(error.contains("there is no app `never`") && !error.contains("again"), "{error}");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_change_of_leader_repeats_no_line_and_no_crash() {
    let mut masters = MasterGroup::started(3, &NO_TIMEOUTS);
    let leader = masters.wait_leader();
    let home = (leader + 1) % 3;
    let _worker = TestProcess::spawn(&mut worker_command(&masters.address(home), "w", &EXEC));
    let site = SecuredDir::new();
    let trigger = site.path("crash");
    let script = format!("until rm {} 2>/dev/null; do sleep 0.05; done; echo ouch; exit 3", trigger.display());
    run(masters.node(home), "gone", "echo farewell; exec sleep 600");
    masters.node(home).ok("app rm gone --detach");
    run(masters.node(home), "web", &script);
    let follow = TestProcess::spawn(&mut masters.node(home).command("app logs web --follow"));
    let crash = |times: usize| {
        fs::write(&trigger, "").unwrap();
        wait_until("the restart", || follow.stdout.text().matches("READY").count() > times);
    };
    crash(1);
    assert_eq!(history(masters.node(home), "SERVICE_CRASHED"), ["web.0 failed on w: exit code 3"]);
    masters.kill(leader);
    masters.wait_leader();
    crash(2);
    // The old leader's history is no longer available.
    assert_eq!(history(masters.node(home), "SERVICE_CRASHED"), ["web.0 failed on w: exit code 3"]);
    let text = follow.stdout.text();
    assert_eq!((text.matches("ouch").count(), shown_and_missing(&text)), (2, (10, 0)), "{text}");
    assert!(masters.node(home).ok("app logs gone").contains("farewell"));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn crashes_moves_and_rollbacks_are_events_history_entries_and_metrics() {
    let mut master = TestMaster::start(&[]);
    let _first = worker(&master, "a", &EXEC);
    let mut events = master.node.client();
    events.ask(r#"{"TASK":"EVENTS"}"#);
    run(&master.node, "web", "exec sleep 600");
    exits(1, master.node.command("app run web --update").args(["--", "sh", "-c", "exit 7"]));
    let _second = worker(&master, "b", &EXEC);
    wait_for("the second worker", || master.worker("b"));
    master.node.ok("member drain --local a");
    let all = std::iter::repeat_with(|| serde_json::from_str::<Value>(&events.line()).unwrap());
    let kinds = all.filter(|event| event["SERVICE"] == "web").map(|event| event["EVENT"].as_str().unwrap().to_owned());
    let before_move = Vec::from_iter(kinds.take_while(|kind| kind != "SERVICE_MOVED"));
    assert_eq!(before_move[..2], ["SERVICE_CRASHED", "SERVICE_ROLLED_BACK"]);
    let page = get(master.node.port, "/metrics");
    for sample in ["instances_wanted", "instances_ready", "moves_total", "rollbacks_total"] {
        assert!(page.text().contains(&format!("mutirao_service_{sample}{{service=\"web\"}} 1\n")), "{sample}");
    }
    let why = master.node.ok("why web");
    assert!(why.contains("web.0 moves from a to b") && why.contains("web goes back to revision 1"), "{why}");
    let stored = || fs::read_to_string(master.state("history/events.v1.log")).unwrap_or_default();
    wait_until("the history to be stored", || stored().contains("SERVICE_MOVED"));
    master.crash();
    wait_until("the service", || master.node.ok("app ls").contains("READY"));
    assert_eq!(["SERVICE_MOVED", "SERVICE_ROLLED_BACK"].map(|state| history(&master.node, state).len()), [1, 1]);
    assert!(master.node.ok("history web --worker b").contains("SERVICE_MOVED"));
}

#[test]
fn why_explains_a_failing_app_and_shows_its_lines_only_to_those_who_may_read_them() {
    let keys = TestSecret::new();
    let master = keys.master(&[]);
    let admin = keys.file("admin", &keys.token(TokenRole::Admin, &["shell.run"]));
    let reader = keys.file("reader", &keys.token(TokenRole::Client, &[]));
    let why = |token: &str| succeeds(master.command("why web").args(["--token-file", token]));
    let user =
        succeeds(&mut command(["admin", "token", "--secret-file", &keys.path, "--role", "user", "--subject", "ana"]));
    let mut overheard = master.client();
    overheard.ask(&format!(r#"{{"TASK":"HELLO","TOKEN":"{}"}}"#, user.trim()));
    assert_eq!(overheard.ask(r#"{"TASK":"EVENTS"}"#)["RESPONSE"], "OK");
    run(&master, &format!("web --detach --token-file {admin}"), "echo the database is missing; exit 3");
    assert!(why(&admin).contains("web.0 has no worker"));
    let token = keys.file("worker", &keys.token(TokenRole::Worker, &[]));
    let _worker =
        TestProcess::spawn(&mut worker_command(&master.address(), "w", &["--allow-exec", "--token-file", &token]));
    wait_until("the explanation", || {
        let text = why(&admin);
        ["0 of 1 ready", "in a row on w: exit code 3", "ago: web.0 failed", "| the database is missing"]
            .iter()
            .all(|words| text.contains(words))
    });
    let text = why(&reader);
    assert!(text.contains("exit code 3") && !text.contains("database"), "{text}");
    assert_eq!(overheard.ask(r#"{"TASK":"AUTH"}"#)["TASK"], "AUTH", "a user hears nothing of services");
}

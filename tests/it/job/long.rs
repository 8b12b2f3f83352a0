//! Jobs that take long, and what their clients say meanwhile.

use std::fs;

use serde_json::json;

use crate::support::farm::{Master, worker};
use crate::support::process::exits;
use crate::support::site::Site;
use crate::support::wait_until;

fn client(master: &Master, line: &str) -> std::process::Command {
    let (verb, rest) = line.split_once(' ').unwrap();
    let mut client = master.node.command(verb);
    client.args(rest.split(' '));
    client
}

#[test]
fn who_submits_commands_without_a_time_limit_is_told_that_of_the_master_once() {
    let master = Master::start(&["--job-timeout", "2h"]);
    let _worker = worker(&master, "w", &["--allow-exec"]);
    let site = Site::new();
    fs::write(site.path("jobs"), "{\"SERVICE\":\"shell\",\"PARAMS\":{\"line\":\"true\"}}\n".repeat(2)).unwrap();
    let said = |line: &str| exits(0, client(&master, line).current_dir(site.path(""))).1;
    for line in ["submit shell -- true", "submit --wait shell -- true", "submit --file jobs", "each true ::: 1 2"] {
        assert_eq!(said(line).matches("time limit of a command is 2 h; --job-timeout").count(), 1, "{line}");
        assert!(!said(&line.replacen(' ', " --job-timeout none ", 1)).contains("limit"), "{line}");
    }
    assert_eq!(said("submit sleep"), "");
}

#[test]
fn a_master_without_a_time_limit_names_none_and_serves_older_workers_after_a_restart() {
    let mut master = Master::start(&["--job-timeout", "none"]);
    assert!(!exits(0, &mut client(&master, "submit shell -- true")).1.contains("limit"));
    master.crash();
    let mut older = master.node.client();
    older.ask(r#"{"WORKER":"ALIVE","WORKER_UUID":"older","SLOTS":1,"SERVICES":["shell"]}"#);
    wait_until("the job to start", || master.count("RUNNING") == 1);
    assert_eq!(master.ask(&json!({"TASK": "RECORDS"}))["JOBS"][0]["TIMEOUT_MS"], 365 * 86_400_000_u64);
}

#[test]
fn the_reason_of_a_timeout_has_the_option_and_the_whole_limit_although_inputs_took_some() {
    let master = Master::start(&[]);
    let _worker = worker(&master, "w", &["--allow-exec"]);
    let line = "submit --wait --attempts 1 --job-timeout 1 --input Cargo.toml shell -- sleep 1000";
    let (_, said) = exits(1, &mut client(&master, line));
    // On a busy machine the master gives the attempt up first, and writes its times with a decimal.
    assert!(said.replace("1.0 s", "1 s").contains("within 1 s (--job-timeout)"), "{said}");
}

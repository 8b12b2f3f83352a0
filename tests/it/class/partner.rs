//! Tests `mutirao class partner` against itself, a real node and a plain client.

use serde_json::json;
use tempfile::TempDir;

use crate::support::ports::free_port;
use crate::support::process::{TestProcess, command, fails};
use crate::support::{LineClient, NodeProcess, wait_until};

fn partner(options: &str) -> (TestProcess, TempDir) {
    let dir = TempDir::new().unwrap();
    let process =
        TestProcess::spawn(command(format!("class partner --generation {options}").split(' ')).current_dir(&dir));
    wait_until("the start", || !process.stderr.text().is_empty());
    (process, dir)
}

fn wait_received(partner: &(TestProcess, TempDir), word: &str) {
    wait_until(word, || partner.0.stdout.lines().iter().any(|line| line.contains(" <- ") && line.contains(word)));
}

fn lends_and_borrows(generation: &str, result: &str, returned: &str) {
    let a = free_port();
    let b = free_port();
    let start = |options| partner(&format!("{generation} --rude split,fields {options}"));
    let lender = start(format!("--port {b} --tasks 0"));
    let workers = [1, 2].map(|_| start(format!("--master 127.0.0.1:{b} --work 0")));
    workers.iter().for_each(|worker| wait_received(worker, if generation == "2026-2" { "no_task" } else { "NO_TASK" }));
    let borrower = start(format!("--port {a} --tasks 12 --peer 127.0.0.1:{b}"));
    wait_received(&borrower, result);
    wait_received(if generation == "2026-1" { &lender } else { &borrower }, returned);
}

#[test]
fn a_whole_loan_in_2025_2() {
    lends_and_borrows("2025-2", r#""STATUS":"OK""#, "RELEASE_COMPLETED");
}

#[test]
fn a_whole_loan_in_2026_1() {
    lends_and_borrows("2026-1", r#""STATUS":"OK""#, "notify_worker_returned");
}

#[test]
fn a_whole_loan_in_2026_2_passes_through_the_relay() {
    lends_and_borrows("2026-2", r#""sum":500500"#, "notify_worker_returned");
}

#[test]
fn a_node_and_a_partner_of_the_seed_form_see_each_other() {
    let port = free_port();
    let node = NodeProcess::start(&["--peer", &format!("127.0.0.1:{port}")]);
    let partner = partner(&format!("seed --port {port} --peer {}", node.address()));
    wait_received(&partner, "ALIVE");
    node.wait_status(&format!("127.0.0.1:{port}"), "ALIVE");
}

#[test]
fn an_unfinished_task_is_given_out_again_and_nonsense_is_ignored() {
    let port = free_port();
    let master = partner(&format!("2026-1 --port {port} --tasks 1"));
    let mut client = LineClient::connect(port).unwrap();
    let alive = r#"{"WORKER":"ALIVE","WORKER_UUID":"w"}"#;
    client.send(b"\x1b[2J\xff\n[]\n{\"WORKER\":\"ALIVE\"}\n").unwrap();
    (0..2).for_each(|_| assert_eq!(client.ask(alive)["TASK"], "QUERY"));
    assert_eq!(client.ask(r#"{"STATUS":"OK","TASK":"QUERY","WORKER_UUID":"w"}"#), json!({"STATUS": "ACK"}));
    assert_eq!(client.ask(alive), json!({"TASK": "NO_TASK"}));
    wait_received(&master, "[2J");
    assert!(!master.0.stdout.text().contains('\x1b'));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn the_seed_reproduces_the_misbehaviour_until_the_planned_exit() {
    let story = |seed: u8| {
        let port = free_port();
        let mut master = partner(&format!("seed --name p --port {port} --rude --seed {seed} --die-after 40"));
        let exchange = |_| {
            let mut client = LineClient::connect(port).unwrap();
            client.send_line(r#"{"TASK":"HEARTBEAT"}"#);
            client.finish();
            let kind = |line: &String| ["small_talk", "mood", "ALIVE"].into_iter().find(|it| line.contains(it));
            client.until_closed().iter().flat_map(kind).collect::<Vec<_>>().join(" ")
        };
        let story: Vec<String> = (0..40).map(exchange).collect();
        assert!(master.0.wait().0.success());
        story
    };
    let first = story(1);
    for kind in ["", "mood", "ALIVE ALIVE", "small_talk ALIVE"] {
        assert!(first.contains(&kind.to_owned()), "{kind:?} in {first:?}");
    }
    assert_eq!(first, story(1));
    assert_ne!(first, story(2));
}

#[test]
fn options_that_cannot_work_are_refused() {
    for (options, cause) in
        [("seed --master 127.0.0.1:1", "no workers"), ("2026-1 --host 0.0.0.0", "is sent to other nodes")]
    {
        fails(format!("class partner --generation {options}").split(' '), 2, cause);
    }
}

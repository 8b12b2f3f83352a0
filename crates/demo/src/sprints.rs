//! The first part of `mutirao demo`: the four sprints of the course, in six steps that each fit a screen of 24 rows.
//!
//! Each step acts on the nodes, waits for the result, and prints the protocol messages that show it. All messages are
//! real traffic between the nodes, or between the demo and a node.

use serde_json::{Value, json};

use crate::capture::CapturedLine;
use crate::plan::NodeIndex;
use crate::screen::{DemoAbort, PacedScreen};
use crate::testbed::{CAPACITY, INTERVAL, M1, M2, M3, MASTERS, TIMEOUT, Testbed, W1};

const NODES: &str = r#"{"TASK":"NODES"}"#;
const LOAD: &str = r#"{"TASK":"LOAD"}"#;
const REDIRECT: &str = r#"{"TASK":"REDIRECT"}"#;
const ELECT: &str = r#"{"TASK":"ELECT"}"#;

/// Number of jobs that saturate a master.
const JOBS: u32 = CAPACITY + 3;

/// Starts the nodes and shows all steps.
pub(super) fn show(nodes: &mut Testbed, screen: &mut PacedScreen) -> Result<(), DemoAbort> {
    MASTERS.into_iter().try_for_each(|master| nodes.start(master))?;
    screen.heading("In a mutirão, neighbours come to help the one whose harvest is too large.")?;
    screen.paragraph(
        "Each node here is a real process, and ends with the demo. The demo relays their TCP connections to show the \
         JSON lines that they send; ... marks omissions.",
    )?;
    for master in MASTERS {
        nodes.request_until("the masters to form a group", master, ELECT, |answer| {
            answer["QUORUM"] == true && answer["VOTERS"].as_array().is_some_and(|all| all.len() == MASTERS.len())
        })?;
    }
    for step in [registry, timeout, saturation, election, worker_moves, worker_returns] {
        screen.end_step()?;
        step(nodes, screen)?;
    }
    screen.end_step()
}

fn registry(nodes: &mut Testbed, screen: &mut PacedScreen) -> Result<(), DemoAbort> {
    screen.heading("Sprint 1: heartbeats fill the registry")?;
    screen.paragraph(&format!("Three masters, m1, m2 and m3, send each other a heartbeat every {INTERVAL} s."))?;
    for (from, to, response) in [("m1", "m2", Value::Null), ("m2", "m1", json!("ALIVE"))] {
        let line = nodes.wait_for_line("a heartbeat", |line| {
            is_between(line, from, to) && line.json["TASK"] == "HEARTBEAT" && line.json["RESPONSE"] == response
        })?;
        screen.json(&line, &["TASK", "RESPONSE", "NAME"])?;
    }
    screen.paragraph("Each master keeps a registry of its peers.")?;
    let exchange = nodes.request_until("m1 to list its peers as ALIVE", M1, NODES, |answer| {
        ["m2", "m3"].iter().all(|name| entry(answer, name)["STATUS"] == "ALIVE")
    })?;
    print(screen, &exchange, &["TASK", "NODES", "NAME", "STATUS"])
}

fn timeout(nodes: &mut Testbed, screen: &mut PacedScreen) -> Result<(), DemoAbort> {
    const KEYS: [&str; 5] = ["TASK", "NODES", "NAME", "STATUS", "LAST_SEEN_MS"];
    const ONLY_M3: &str = r#"{"TASK":"NODES","NAME":"m3"}"#;
    let is = |status: &'static str| move |answer: &Value| entry(answer, "m3")["STATUS"] == status;
    screen.heading("Sprint 1: a killed node becomes TIMEOUT")?;
    screen.paragraph(&format!("The demo kills m3, as kill -9 would. m1 waits {TIMEOUT} s for an answer."))?;
    nodes.kill(M3)?;
    print(screen, &nodes.request_until("m1 to mark m3 TIMEOUT", M1, ONLY_M3, is("TIMEOUT"))?, &KEYS)?;
    screen.paragraph("m3 is started again, and answers the next heartbeat.")?;
    nodes.start(M3)?;
    let [_, answer] = nodes.request_until("m3 to be ALIVE again", M1, ONLY_M3, is("ALIVE"))?;
    screen.json(&answer, &KEYS)
}

fn saturation(nodes: &mut Testbed, screen: &mut PacedScreen) -> Result<(), DemoAbort> {
    screen.heading("Sprint 2: a saturated master redirects clients")?;
    screen.paragraph(&format!("m1 has no workers and a capacity of {CAPACITY} waiting jobs. It gets {JOBS}."))?;
    submit(nodes, M1)?;
    let exchange = nodes.request_until("m1 to be saturated", M1, LOAD, |answer| answer["SATURATED"] == true)?;
    print(screen, &exchange, &["TASK", "PENDING", "SATURATED", "CAPACITY"])?;
    let (target, exchange) = nodes.wait_until("m1 to redirect to a peer", |nodes| {
        let exchange = nodes.request(M1, REDIRECT)?;
        let target = nodes.name_at(exchange[1].json["TARGET"].as_str()?)?;
        (target != "m1").then_some((target, exchange))
    })?;
    screen.paragraph(&format!("A new client asks m1 where to go, and is sent to {target}."))?;
    print(screen, &exchange, &["TASK", "RESPONSE", "TARGET", "REASON"])
}

fn election(nodes: &mut Testbed, screen: &mut PacedScreen) -> Result<(), DemoAbort> {
    const KEYS: [&str; 4] = ["TASK", "TERM", "LEADER_NAME", "QUORUM"];
    // Make m1 the leader, because the leader is about to be killed and the last sprint needs m2 and m3 alive.
    let before = nodes.wait_until("m1 to take the lead", |nodes| {
        let [_, own] = nodes.request(M1, ELECT)?;
        if own.json["STATE"] != "LEADER" {
            let lead = json!({"TASK": "MEMBERS", "ACTION": "LEAD", "SERVER_ID": own.json["SERVER_ID"]});
            nodes.request(M1, &lead.to_string());
        }
        nodes.request(M2, ELECT).filter(|[_, answer]| answer.json["LEADER_NAME"] == "m1")
    })?;
    // m1 is about to be killed. Wait until m2 knows that m1 is saturated, so that m2 will not later ask it for workers.
    nodes.request_until("m2 to learn the load of m1", M2, NODES, |answer| entry(answer, "m1")["SATURATED"] == true)?;
    screen.heading("Sprint 3: the masters elect a leader")?;
    screen.paragraph("The masters reach agreement with Raft. At the moment, m1 leads.")?;
    print(screen, &before, &KEYS)?;
    screen.paragraph("The demo kills m1. The other two are still a majority, so they vote.")?;
    nodes.kill(M1)?;
    let [_, after] = nodes.request_until("a new leader", M2, ELECT, |answer| {
        answer["QUORUM"] == true && ["m2", "m3"].iter().any(|name| answer["LEADER_NAME"] == *name)
    })?;
    let leader = after.json["LEADER_NAME"].as_str().unwrap_or_default();
    let is_election_vote = |line: &CapturedLine| line.json["KIND"] == "VOTE" && line.json["TERM"] == after.json["TERM"];
    let vote = nodes.wait_for_line("a vote", |line| {
        is_election_vote(line) && line.to == leader && line.json["VOTE_GRANTED"] == true
    })?;
    let request = nodes.wait_for_line("a request for a vote", |line| {
        is_election_vote(line) && is_between(line, leader, &vote.from) && line.json["RESPONSE"].is_null()
    })?;
    print(screen, &[request, vote], &["TASK", "KIND", "TERM", "VOTE_GRANTED"])?;
    screen.paragraph(&format!("Now {leader} leads, in a later term."))?;
    screen.json(&after, &KEYS)
}

fn worker_moves(nodes: &mut Testbed, screen: &mut PacedScreen) -> Result<(), DemoAbort> {
    nodes.start(W1)?;
    nodes.wait_for_line("w1 to register", |line| is_between(line, "m3", "w1") && line.json["TASK"] == "WORKER")?;
    screen.heading("Sprint 4: a worker moves to a saturated master")?;
    screen.paragraph(&format!("The worker w1 has joined m3. m2 has none, gets {JOBS} jobs, and asks for help."))?;
    submit(nodes, M2)?;
    let offer = nodes.wait_for_line("m3 to offer its worker", |line| line.json["type"] == "response_accepted")?;
    let request = nodes.wait_for_line("a request for help", |line| {
        line.json["type"] == "request_help" && line.json["request_id"] == offer.json["request_id"]
    })?;
    screen.json(&request, &["type", "payload", "current_load", "capacity", "workers_needed"])?;
    let command = nodes.wait_for_line("the order to move", |line| line.json["type"] == "command_redirect")?;
    let is_loan = |entry: &Value| entry["DO"]["LEND"]["LOAN_ID"] == command.json["LOAN_ID"];
    let has_loan = |line: &&CapturedLine| line.json["ENTRIES"].as_array().is_some_and(|all| all.iter().any(is_loan));
    // The log entry may be missing: a master also lends while the group has no leader, which can happen on a busy
    // machine.
    if let Some(entry) = nodes.lines().iter().find(has_loan) {
        screen.paragraph("The masters agree on the loan: the leader adds it to their shared log.")?;
        screen.json(entry, &["TASK", "KIND", "ENTRIES", "DO", "LEND", "WORKER_UUID"])?;
    }
    screen.paragraph("m3 accepts the request and redirects w1, which registers with m2.")?;
    screen.json(&offer, &["type", "payload", "workers_offered"])?;
    screen.json(&command, &["type", "payload", "new_master_address", "new_master_name"])?;
    let arrival =
        nodes.wait_for_line("w1 to reach m2", |line| is_between(line, "w1", "m2") && line.json["WORKER"] == "ALIVE")?;
    screen.json(&arrival, &["WORKER", "WORKER_UUID", "NAME"])
}

fn worker_returns(nodes: &mut Testbed, screen: &mut PacedScreen) -> Result<(), DemoAbort> {
    screen.heading("Sprint 4: the worker returns")?;
    screen.paragraph("w1 runs the jobs of m2. When the queue is short again, m2 releases it.")?;
    let result =
        nodes.wait_for_line("a result from w1", |line| is_between(line, "w1", "m2") && line.json["STATUS"] == "OK")?;
    screen.json(&result, &["STATUS", "TASK", "JOB_ID"])?;
    let command = nodes.wait_for_line("the order to return", |line| line.json["type"] == "command_release")?;
    screen.json(&command, &["type", "payload", "original_master_address"])?;
    screen.paragraph("w1 registers with m3 again, and the loan is over.")?;
    let exchange = nodes.request_until("w1 to be back at m3", M3, r#"{"TASK":"LOANS"}"#, |answer| {
        answer["LOCAL"] == 1 && answer["LENT"] == 0
    })?;
    print(screen, &exchange, &["TASK", "LOCAL", "LENT", "LOANS", "STATUS", "REASON"])
}

/// Submits enough jobs to saturate a master. Each job has an idempotency key, so requests can be retried safely.
fn submit(nodes: &mut Testbed, master: NodeIndex) -> Result<(), DemoAbort> {
    for number in 0..JOBS {
        let job = json!({"TASK": "SUBMIT", "SERVICE": "sleep", "PARAMS": {"ms": 50}, "KEY": number.to_string()});
        nodes.request_until("a job to be accepted", master, &job.to_string(), |answer| answer["RESPONSE"] == "OK")?;
    }
    Ok(())
}

fn print(screen: &mut PacedScreen, lines: &[CapturedLine], keys: &[&str]) -> Result<(), DemoAbort> {
    lines.iter().try_for_each(|line| screen.json(line, keys))
}

fn is_between(line: &CapturedLine, from: &str, to: &str) -> bool {
    line.from == from && line.to == to
}

/// The entry of a peer in an answer to NODES, or null.
fn entry<'a>(answer: &'a Value, name: &str) -> &'a Value {
    answer["NODES"].as_array().into_iter().flatten().find(|entry| entry["NAME"] == name).unwrap_or(&Value::Null)
}

//! The first part of `node demo`: the four sprints of the course, in six steps that each fit a screen of 24 rows.
//!
//! A step acts on the nodes, waits for the result, and prints the lines that show it. Every line was sent by a node, or
//! by the demo to a node.

use serde_json::{Value, json};

use crate::plan::NodeIndex;
use crate::relay::Line;
use crate::screen::{Screen, Stop};
use crate::testbed::{CAPACITY, INTERVAL, M1, M2, M3, MASTERS, TIMEOUT, Testbed, W1};

const NODES: &str = r#"{"TASK":"NODES"}"#;
const LOAD: &str = r#"{"TASK":"LOAD"}"#;
const REDIRECT: &str = r#"{"TASK":"REDIRECT"}"#;
const ELECT: &str = r#"{"TASK":"ELECT"}"#;

/// Number of jobs that saturate a master.
const JOBS: u32 = CAPACITY + 3;

/// Starts the nodes and shows all steps.
pub(super) fn show(nodes: &mut Testbed, screen: &mut Screen) -> Result<(), Stop> {
    MASTERS.into_iter().try_for_each(|master| nodes.start(master))?;
    screen.heading("In a mutirão, neighbours come to help the one whose harvest is too large.")?;
    screen.say(
        "Each node here is a real process, and ends with the demo. The demo relays their TCP connections to show the \
         JSON lines that they send; ... marks omissions.",
    )?;
    for master in MASTERS {
        nodes.ask_until("the masters to form a group", master, ELECT, |answer| {
            answer["QUORUM"] == true && answer["VOTERS"].as_array().is_some_and(|all| all.len() == MASTERS.len())
        })?;
    }
    for step in [registry, timeout, saturation, election, worker_moves, worker_returns] {
        screen.end_step()?;
        step(nodes, screen)?;
    }
    screen.end_step()
}

fn registry(nodes: &mut Testbed, screen: &mut Screen) -> Result<(), Stop> {
    screen.heading("Sprint 1: heartbeats fill the registry")?;
    screen.say(&format!("Three masters, m1, m2 and m3, send each other a heartbeat every {INTERVAL} s."))?;
    for (from, to, response) in [("m1", "m2", Value::Null), ("m2", "m1", json!("ALIVE"))] {
        let line = nodes.sent("a heartbeat", |line| {
            goes(line, from, to) && line.json["TASK"] == "HEARTBEAT" && line.json["RESPONSE"] == response
        })?;
        screen.json(&line, &["TASK", "RESPONSE", "NAME"])?;
    }
    screen.say("Each master keeps a registry of its peers.")?;
    let exchange = nodes.ask_until("m1 to list its peers as ALIVE", M1, NODES, |answer| {
        ["m2", "m3"].iter().all(|name| entry(answer, name)["STATUS"] == "ALIVE")
    })?;
    print(screen, &exchange, &["TASK", "NODES", "NAME", "STATUS"])
}

fn timeout(nodes: &mut Testbed, screen: &mut Screen) -> Result<(), Stop> {
    const KEYS: [&str; 5] = ["TASK", "NODES", "NAME", "STATUS", "LAST_SEEN_MS"];
    const ONLY_M3: &str = r#"{"TASK":"NODES","NAME":"m3"}"#;
    let is = |status: &'static str| move |answer: &Value| entry(answer, "m3")["STATUS"] == status;
    screen.heading("Sprint 1: a killed node becomes TIMEOUT")?;
    screen.say(&format!("The demo kills m3, as kill -9 would. m1 waits {TIMEOUT} s for an answer."))?;
    nodes.kill(M3)?;
    print(screen, &nodes.ask_until("m1 to mark m3 TIMEOUT", M1, ONLY_M3, is("TIMEOUT"))?, &KEYS)?;
    screen.say("m3 is started again, and answers the next heartbeat.")?;
    nodes.start(M3)?;
    let [_, answer] = nodes.ask_until("m3 to be ALIVE again", M1, ONLY_M3, is("ALIVE"))?;
    screen.json(&answer, &KEYS)
}

fn saturation(nodes: &mut Testbed, screen: &mut Screen) -> Result<(), Stop> {
    screen.heading("Sprint 2: a saturated master redirects clients")?;
    screen.say(&format!("m1 has no workers and a capacity of {CAPACITY} waiting jobs. It gets {JOBS}."))?;
    submit(nodes, M1)?;
    let exchange = nodes.ask_until("m1 to be saturated", M1, LOAD, |answer| answer["SATURATED"] == true)?;
    print(screen, &exchange, &["TASK", "PENDING", "SATURATED", "CAPACITY"])?;
    let (target, exchange) = nodes.until("m1 to redirect to a peer", |nodes| {
        let exchange = nodes.ask(M1, REDIRECT)?;
        let target = nodes.name_at(exchange[1].json["TARGET"].as_str()?)?;
        (target != "m1").then_some((target, exchange))
    })?;
    screen.say(&format!("A new client asks m1 where to go, and is sent to {target}."))?;
    print(screen, &exchange, &["TASK", "RESPONSE", "TARGET", "REASON"])
}

fn election(nodes: &mut Testbed, screen: &mut Screen) -> Result<(), Stop> {
    const KEYS: [&str; 4] = ["TASK", "TERM", "LEADER_NAME", "QUORUM"];
    // Any master may lead by now, but the last sprint needs m2 and m3 alive.
    let before = nodes.until("m1 to take the lead", |nodes| {
        let [_, own] = nodes.ask(M1, ELECT)?;
        if own.json["STATE"] != "LEADER" {
            let lead = json!({"TASK": "MEMBERS", "ACTION": "LEAD", "SERVER_ID": own.json["SERVER_ID"]});
            nodes.ask(M1, &lead.to_string());
        }
        nodes.ask(M2, ELECT).filter(|[_, answer]| answer.json["LEADER_NAME"] == "m1")
    })?;
    // Once m2 knows that m1 is saturated, it will not ask the dead m1 for workers.
    nodes.ask_until("m2 to learn the load of m1", M2, NODES, |answer| entry(answer, "m1")["SATURATED"] == true)?;
    screen.heading("Sprint 3: the masters elect a leader")?;
    screen.say("The masters reach agreement with Raft. At the moment, m1 leads.")?;
    print(screen, &before, &KEYS)?;
    screen.say("The demo kills m1. The other two are still a majority, so they vote.")?;
    nodes.kill(M1)?;
    let [_, after] = nodes.ask_until("a new leader", M2, ELECT, |answer| {
        answer["QUORUM"] == true && ["m2", "m3"].iter().any(|name| answer["LEADER_NAME"] == *name)
    })?;
    let leader = after.json["LEADER_NAME"].as_str().unwrap_or_default();
    let is_of_election = |line: &Line| line.json["KIND"] == "VOTE" && line.json["TERM"] == after.json["TERM"];
    let vote =
        nodes.sent("a vote", |line| is_of_election(line) && line.to == leader && line.json["VOTE_GRANTED"] == true)?;
    let request = nodes.sent("a request for a vote", |line| {
        is_of_election(line) && goes(line, leader, &vote.from) && line.json["RESPONSE"].is_null()
    })?;
    print(screen, &[request, vote], &["TASK", "KIND", "TERM", "VOTE_GRANTED"])?;
    screen.say(&format!("Now {leader} leads, in a later term."))?;
    screen.json(&after, &KEYS)
}

fn worker_moves(nodes: &mut Testbed, screen: &mut Screen) -> Result<(), Stop> {
    nodes.start(W1)?;
    nodes.sent("w1 to register", |line| goes(line, "m3", "w1") && line.json["TASK"] == "WORKER")?;
    screen.heading("Sprint 4: a worker moves to a saturated master")?;
    screen.say(&format!("The worker w1 has joined m3. m2 has none, gets {JOBS} jobs, and asks for help."))?;
    submit(nodes, M2)?;
    let offer = nodes.sent("m3 to offer its worker", |line| line.json["type"] == "response_accepted")?;
    let request = nodes.sent("a request for help", |line| {
        line.json["type"] == "request_help" && line.json["request_id"] == offer.json["request_id"]
    })?;
    screen.json(&request, &["type", "payload", "current_load", "capacity", "workers_needed"])?;
    let order = nodes.sent("the order to move", |line| line.json["type"] == "command_redirect")?;
    let is_loan = |entry: &Value| entry["DO"]["LEND"]["LOAN_ID"] == order.json["LOAN_ID"];
    let has_loan = |line: &&Line| line.json["ENTRIES"].as_array().is_some_and(|all| all.iter().any(is_loan));
    // A master also lends while the group has no leader, which a busy machine can cause.
    if let Some(entry) = nodes.lines().iter().find(has_loan) {
        screen.say("The masters agree on the loan: the leader adds it to their shared log.")?;
        screen.json(entry, &["TASK", "KIND", "ENTRIES", "DO", "LEND", "WORKER_UUID"])?;
    }
    screen.say("m3 accepts the request and redirects w1, which registers with m2.")?;
    screen.json(&offer, &["type", "payload", "workers_offered"])?;
    screen.json(&order, &["type", "payload", "new_master_address", "new_master_name"])?;
    let arrival = nodes.sent("w1 to reach m2", |line| goes(line, "w1", "m2") && line.json["WORKER"] == "ALIVE")?;
    screen.json(&arrival, &["WORKER", "WORKER_UUID", "NAME"])
}

fn worker_returns(nodes: &mut Testbed, screen: &mut Screen) -> Result<(), Stop> {
    screen.heading("Sprint 4: the worker returns")?;
    screen.say("w1 runs the jobs of m2. When the queue is short again, m2 releases it.")?;
    let result = nodes.sent("a result from w1", |line| goes(line, "w1", "m2") && line.json["STATUS"] == "OK")?;
    screen.json(&result, &["STATUS", "TASK", "JOB_ID"])?;
    let order = nodes.sent("the order to return", |line| line.json["type"] == "command_release")?;
    screen.json(&order, &["type", "payload", "original_master_address"])?;
    screen.say("w1 registers with m3 again, and the loan is over.")?;
    let exchange = nodes.ask_until("w1 to be back at m3", M3, r#"{"TASK":"LOANS"}"#, |answer| {
        answer["LOCAL"] == 1 && answer["LENT"] == 0
    })?;
    print(screen, &exchange, &["TASK", "LOCAL", "LENT", "LOANS", "STATUS", "REASON"])
}

/// Gives a master enough jobs to saturate it. Their keys make it safe to repeat a request.
fn submit(nodes: &mut Testbed, master: NodeIndex) -> Result<(), Stop> {
    for number in 0..JOBS {
        let job = json!({"TASK": "SUBMIT", "SERVICE": "sleep", "PARAMS": {"ms": 50}, "KEY": number.to_string()});
        nodes.ask_until("a job to be accepted", master, &job.to_string(), |answer| answer["RESPONSE"] == "OK")?;
    }
    Ok(())
}

fn print(screen: &mut Screen, lines: &[Line], keys: &[&str]) -> Result<(), Stop> {
    lines.iter().try_for_each(|line| screen.json(line, keys))
}

fn goes(line: &Line, from: &str, to: &str) -> bool {
    line.from == from && line.to == to
}

/// The entry of a peer in an answer to NODES, or null.
fn entry<'a>(answer: &'a Value, name: &str) -> &'a Value {
    answer["NODES"].as_array().into_iter().flatten().find(|entry| entry["NAME"] == name).unwrap_or(&Value::Null)
}

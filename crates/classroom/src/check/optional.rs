//! The optional conformance tests: LOAD, REDIRECT and ELECT, which protocol.md defines and the course does not require.
//!
//! These cases run last, because an unknown task may crash a fragile program, and none of them ever fails. A program
//! that ignores or rejects a task gets the verdict "not applicable", and an answer that a node could not use gets
//! "differs".

use mutirao_wire::Address;
use serde_json::json;

use super::CheckedRole::Peer;
use super::dialect::{field, kind, text};
use super::*;

pub(super) const CASES: &[CheckCase] = &[
    case("LOAD", SINCE_SEED, Peer, load),
    case("REDIRECT", SINCE_SEED, Peer, redirect),
    case("ELECT", SINCE_SEED, Peer, elect),
];

const STATES: [&str; 5] = ["LEADER", "FOLLOWER", "CANDIDATE", "LEARNER", "NONE"];

/// How long a program may take to sample its CPU load, while it already answers later requests.
const SAMPLING_TIME: Duration = Duration::from_millis(1500);

fn connect(run: &CheckRun) -> CaseOutcome<JsonLink> {
    JsonLink::connect(run.heartbeat_port.get(), run.options.timeout, &run.log)
        .map_err(|_| not_applicable("optional-stopped"))
}

/// Sends `task` without arguments on a new connection, and returns the answer, whose `RESPONSE` must equal `response`.
fn ask(run: &CheckRun, task: &str, response: &str) -> CaseOutcome<Value> {
    let link = connect(run)?;
    link.send(&run.style.get().write(json!({"TASK": task})));
    let mut received = link.receive(SHORT_DELAY);
    if received == ReceivedLine::Silence {
        // Send a heartbeat too. If its answer comes first, the program has ignored the task and there is no need to
        // wait for the timeout.
        link.send(&master::heartbeat(run));
        received = link.receive(run.options.timeout);
        if task == "LOAD" && matches!(&received, ReceivedLine::Object(answer) if kind(answer) == "heartbeat") {
            received = link.receive(SAMPLING_TIME.min(run.options.timeout));
        }
    }
    require(!matches!(received, ReceivedLine::Garbage(_)), not_applicable("not-json"))?;
    let missing = not_applicable("optional-missing").with(task);
    let answer = expect_object(received).map_err(|_| missing.clone())?;
    let is_error = text(&answer, "response status") == "error" || !field(&answer, "error erro").is_null();
    let is_about_task = text(&answer, "task").eq_ignore_ascii_case(task)
        || kind(&answer).is_empty() && text(&answer, "response").eq_ignore_ascii_case(response);
    require(is_about_task && !is_error, missing)?;
    for (key, value) in [("TASK", task), ("RESPONSE", response)] {
        require(text(&answer, key).eq_ignore_ascii_case(value), unusable(format!("{key}={value}")))?;
    }
    Ok(answer)
}

fn unusable(expected: impl ToString) -> CaseFinding {
    differs("optional-unusable").with(expected)
}

fn load(run: &CheckRun) -> CaseOutcome {
    let answer = ask(run, "LOAD", "OK")?;
    require(!field(&answer, "cpu pending saturated").is_null(), unusable("CPU | PENDING | SATURATED"))?;
    let check = |key: &str, form: &str, is_valid: fn(&Value) -> bool| {
        let value = field(&answer, key);
        require(value.is_null() || is_valid(value), unusable(format!("{key}={form}")))
    };
    check("CPU", "0.0..100.0", |cpu| cpu.as_f64().is_some_and(|percent| (0.0..=100.0).contains(&percent)))?;
    check("PENDING", "0|1|2|...", Value::is_u64)?;
    check("SATURATED", "true|false", Value::is_boolean)?;
    // A master discards the whole answer if one of the further fields is invalid.
    check("MEMORY", "0.0..100.0", |memory| memory.as_f64().is_some_and(|percent| percent >= 0.0))?;
    check("RUNNING", "0|1|2|...", Value::is_u64)?;
    check("WORKERS", "0|1|2|...", Value::is_u64)?;
    // A master asks for the load while its connection for heartbeats is open.
    let heartbeats = connect(run)?;
    heartbeats.send(&master::heartbeat(run));
    heartbeats.receive(run.options.timeout);
    ask(run, "LOAD", "OK").map(drop).map_err(|_| differs("one-at-a-time"))
}

fn redirect(run: &CheckRun) -> CaseOutcome {
    let answer = ask(run, "REDIRECT", "REDIRECT")?;
    let target: Address = text(&answer, "target").parse().map_err(|_| unusable(r#"TARGET="HOST:PORT""#))?;
    dialect::require_usable_address(run, &target).map_err(|_| differs("own-address").with(target))
}

fn elect(run: &CheckRun) -> CaseOutcome {
    let state = text(&ask(run, "ELECT", "OK")?, "state").to_uppercase();
    require(STATES.contains(&state.as_str()), unusable(format!("STATE={}", STATES.join("|"))))
}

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

/// Sends `task` without arguments on a new connection, and returns the answer, whose `RESPONSE` must equal `response`.
fn ask(run: &CheckRun, task: &str, response: &str) -> CaseOutcome<Value> {
    let link = JsonLink::connect(run.heartbeat_port.get(), run.options.timeout, &run.log)
        .map_err(|_| not_applicable("optional-stopped"))?;
    link.send(&run.style.get().write(json!({"TASK": task})));
    let mut received = link.receive(SHORT_DELAY);
    if received == ReceivedLine::Silence {
        // Send a heartbeat too. Answers arrive in order, so if the heartbeat's answer comes first, the program has
        // ignored the task and there is no need to wait for the timeout.
        link.send(&master::heartbeat(run));
        received = link.receive(run.short_wait().max(run.options.timeout / 3));
    }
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
    check("SATURATED", "true|false", Value::is_boolean)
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

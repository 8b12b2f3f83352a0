//! Conformance tests for a worker of protocol generation 2026/2. The checker acts as its master, using the identity
//! that the worker expects, and opens a new listener for each case.

use mutirao_wire::Address;
use serde_json::{Value, json};
use uuid::Uuid;

use super::catalogue::{IDENTITY, checker_master, copy_keys, number, reply, with_address};
use super::connection::{
    ASSIGNMENT_KEYS, EnvelopeConn, IncomingMessage, answer_by_default, await_message, listen_as_master, note_invalid,
    require_equal,
};
use super::loans::{new_loan, release};
use super::{SHORT_DELAY, require_supported_dialect, require_version};
use crate::check::{CaseOutcome, CheckRun, expect_object, failed, not_reached, poll_until, require};
use crate::socket::{JsonListener, POLL_INTERVAL};

/// Creates the connection object for a worker that has just registered.
fn accept_registration<'a>(
    run: &'a CheckRun,
    listener: &'a JsonListener,
    (link, hello): IncomingMessage,
) -> EnvelopeConn<'a> {
    let payload = &hello["payload"];
    let mut conn =
        EnvelopeConn::new(run, link, payload.get("home_master").unwrap_or(&hello["destination"]), &hello["source"]);
    let epoch = number(&payload["assignment_epoch"]) + u64::from(payload["loan_id"].is_string());
    conn.listener = Some(listener);
    conn.assignment = payload.get("loan").cloned().unwrap_or(json!({"assignment_epoch": epoch}));
    conn
}

pub(super) fn with_registered_worker(
    run: &CheckRun,
    play: fn(&EnvelopeConn, &JsonListener) -> CaseOutcome,
) -> CaseOutcome {
    require_supported_dialect(run.unsupported_dialect.get())?;
    let home = listen_as_master(run, Some(run.options.target))?;
    let incoming = poll_until(run.options.wait, || {
        let Some((link, Ok(got))) = home.next(POLL_INTERVAL).map(|it| (it.0, expect_object(it.1))) else {
            return Ok(None);
        };
        require_version(&got).map_err(|finding| run.block_later_cases(finding))?;
        note_invalid(run, &got);
        Ok((got["type"] == "register_worker").then_some((link, got)))
    });
    let incoming = incoming?.ok_or_else(|| run.block_later_cases(failed("ct-not-sent").with("register_worker")))?;
    run.ip.set(incoming.0.local().ip());
    play(&accept_registration(run, &home, incoming), &home)
}

/// The next message of this type from the worker, on any connection.
fn next_message(conn: &EnvelopeConn, at: &JsonListener, kind: &str) -> CaseOutcome<IncomingMessage> {
    let is_wanted = |got: &Value| got["type"] == kind && got["source"]["node_label"] == conn.peer["node_label"];
    await_message(conn.run, at, conn.run.options.wait, is_wanted)?.ok_or(failed("ct-not-sent").with(kind))
}

pub(super) fn identity(conn: &EnvelopeConn, home: &JsonListener) -> CaseOutcome {
    let is_twin = |got: &Value| got["type"] == "register_worker" && got["source"]["node_id"] == conn.peer["node_id"];
    // Wait for a second worker with the same id. If there is one, it tries to connect at least every 5 s.
    let twin = await_message(conn.run, home, 22 * SHORT_DELAY, is_twin)?;
    if let Some(twin) =
        twin.filter(|it| it.0.channel != conn.link.channel).map(|it| accept_registration(conn.run, home, it))
    {
        require(twin.check_heartbeat().is_err() || conn.check_heartbeat().is_err(), failed("ct-twins"))?;
        twin.link.close();
    }
    conn.link.close();
    require_equal(&next_message(conn, home, "register_worker")?.1["source"], &conn.peer, IDENTITY)
}

/// Assigns a task, and returns the worker's result without acknowledging it.
fn assign(conn: &EnvelopeConn, start: u64, end: u64) -> CaseOutcome<Value> {
    let request = conn.wait(conn.run.options.timeout, |got| got["type"] == "task_request")?;
    let request = request.ok_or(not_reached("ct-unsupported").with("task_request"))?;
    require_equal(&request["payload"], &conn.assignment, ASSIGNMENT_KEYS)?;
    let task = json!({"task_id": Uuid::new_v4(), "task_label": "task-0001", "task_kind": "sum_range",
        "attempt_id": format!("attempt-{}", Uuid::new_v4()), "parameters": {"start": start, "end": end}});
    let task = copy_keys(&conn.assignment, ASSIGNMENT_KEYS, task);
    conn.link.send(&reply(&request, "task_assignment", task.clone()));
    let result = conn.receive("task_result")?;
    let sum = (start + end) * (end - start + 1) / 2;
    require_equal(&result["payload"], &task, "task_id task_label attempt_id assignment_epoch loan_id")?;
    require_equal(&result, &request, "request_id")?;
    let wrong = failed("ct-sum").with(format!("{start} + ... + {end} = {sum}"));
    require(result["payload"]["result"]["sum"] == sum, wrong).map(|()| result)
}

fn work(conn: &EnvelopeConn, (start, end): (u64, u64)) -> CaseOutcome {
    assign(conn, start, end).map(|result| answer_by_default(&conn.link, &result))
}

pub(super) fn sums(conn: &EnvelopeConn, _: &JsonListener) -> CaseOutcome {
    [(1, 1000), (0, 0), (9_999_000, 10_000_000)].into_iter().try_for_each(|range| work(conn, range))
}

pub(super) fn lost_ack(conn: &EnvelopeConn, home: &JsonListener) -> CaseOutcome {
    let first = assign(conn, 1, 1000)?;
    let (link, second) = next_message(conn, home, "task_result").map_err(|_| failed("ct-not-repeated"))?;
    answer_by_default(&link, &second);
    require_equal(&second, &first, "request_id payload")
}

/// Lends the worker to a second fake master, which then either releases it or dies.
pub(super) fn loan(conn: &EnvelopeConn, home: &JsonListener, releases: bool) -> CaseOutcome {
    let run = conn.run;
    let away = listen_as_master(conn.run, conn.run.options.neighbours.first().copied())?;
    let borrower = checker_master(usize::from(conn.me["node_label"] == checker_master(0)["node_label"]));
    let borrower = with_address(&borrower, &Address::of((run.ip.get(), away.address.port()).into()));
    let loan = new_loan(&conn.peer, &conn.me, &borrower, number(&conn.assignment["assignment_epoch"]) + 1);
    work(conn, (1, 1000))?;
    // A lender sends the redirect again for each repeated confirm_loan, so the worker must tolerate a duplicate.
    (0..2).for_each(|_| conn.link.send(&conn.message("command_redirect", json!({"loan": loan}))));
    let left = |conn: &EnvelopeConn| drop(conn.wait(run.options.timeout, |_| false));
    left(conn);
    let guest = accept_registration(run, &away, next_message(conn, &away, "register_temporary_worker")?);
    require_equal(&guest.assignment, &loan, "loan_id loan_label worker home_master target_master assignment_epoch")?;
    work(&guest, (1, 1000))?;
    if releases {
        guest.link.send(&release(&loan));
        left(&guest);
    }
    let away = releases.then_some(away);
    let back = next_message(conn, home, "register_worker").map_err(|_| failed("ct-stays-away"))?;
    require_equal(&back.1["payload"], &loan, ASSIGNMENT_KEYS)?;
    work(&accept_registration(run, home, back), (1, 1000))?;
    away.map_or(Ok(()), |away| await_message(run, &away, SHORT_DELAY, |_| false).map(drop))
}

//! Conformance tests for a master of protocol generation 2026/2. The checker acts as its workers and as a load
//! generator.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_wire::Address;
use serde_json::{Value, json};
use uuid::Uuid;

use super::catalogue::{GROUP, checker_master, copy_keys, envelope, node, number, text, with_address, worker_of};
use super::connection::{ASSIGNMENT_KEYS, EnvelopeConn, is_refusal, note_invalid, payload, reason, require_equal};
use super::{SHORT_DELAY, require_supported_dialect, require_version};
use crate::check::detect::probe;
use crate::check::{CaseFinding, CaseOutcome, CheckRun, differs, failed, not_reached, poll_until, require};
use crate::socket::TranscriptEvent;

/// The number of fake workers. The third is only needed while a waiting case has reserved one of the others.
const WORKER_COUNT: usize = 3;

/// The information about the checked master that the cases share.
#[derive(Default)]
pub(super) struct CheckedMaster {
    master: Value,
    /// The last known epochs of the checker's workers.
    epochs: [Cell<u64>; WORKER_COUNT],
    /// The ids of the workers that are reserved by a waiting case.
    pub(super) reserved_workers: RefCell<Vec<Value>>,
    /// When the checker last emptied a queue long enough to saturate the master. Reset to `None` once the master shows
    /// that it is no longer saturated.
    pub(super) emptied_at: Cell<Option<Instant>>,
    /// How long a fake worker idled during a lending case, and the master's heartbeat if one arrived. The heartbeat
    /// case uses this instead of waiting again.
    pub(super) listened: RefCell<(Duration, Option<Value>)>,
    /// The reason why the master does not lend, once a case has waited in vain for an offer.
    pub(super) refusal: RefCell<Option<CaseFinding>>,
}

impl CheckedMaster {
    /// The index of `worker`, if it is one of the checker's fake workers.
    pub(super) fn number_of(&self, worker: &Value) -> Option<usize> {
        (0..WORKER_COUNT).find(|number| worker_of(&self.master, *number)["node_id"] == worker["node_id"])
    }
}

/// Messages that make a master reveal its identity, even if only in a refusal. Their senders are listed in no manifest,
/// so the probes do not affect the master's view of its neighbours.
pub(in crate::check) fn identity_probes() -> [Value; 4] {
    let home = checker_master(0);
    let sender = worker_of(&checker_master(0), 8);
    let beat = json!({"sequence": 1, "assignment_epoch": 0});
    [
        envelope("get_loan_status", &sender, &home, json!({"loan_id": Uuid::new_v4()})),
        envelope("heartbeat", &sender, &home, beat.clone()),
        envelope("heartbeat", &checker_master(2), &home, beat),
        // A master written for the course's first exercise may only answer this message.
        json!({"type": "register_worker", "msg_id": Uuid::new_v4(), "request_id": Uuid::new_v4(),
            "origin": {"uuid": sender["node_id"], "label": sender["node_label"]},
            "timestamp": "2026-08-20T12:00:00.000+00:00", "payload": {"host": "127.0.0.1", "port": 61000}}),
    ]
}

pub(super) fn checked_master(run: &CheckRun) -> CaseOutcome<std::rc::Rc<CheckedMaster>> {
    require_supported_dialect(run.unsupported_dialect.get())?;
    run.fixture(|| {
        let got = probe(run, run.options.target, &identity_probes(), |_, _| true)?;
        let (_, got) = got.ok_or_else(|| run.block_later_cases(not_reached("ct-nameless")))?;
        require_version(&got)?;
        Ok(CheckedMaster {
            master: with_address(&got["source"], &Address::of(run.options.target)),
            ..CheckedMaster::default()
        })
    })
}

pub(super) fn connect<'a>(run: &'a CheckRun, me: &Value) -> CaseOutcome<EnvelopeConn<'a>> {
    let known = checked_master(run)?;
    Ok(EnvelopeConn::new(run, run.connect()?, me, &known.master))
}

pub(super) fn register<'a>(
    run: &'a CheckRun,
    me: &Value,
    assignment: &Value,
) -> CaseOutcome<(EnvelopeConn<'a>, Value)> {
    let mut conn = connect(run, me)?;
    let got = conn.ask("register_worker", copy_keys(assignment, ASSIGNMENT_KEYS, json!({"home_master": conn.peer})))?;
    conn.assignment["assignment_epoch"] = json!(number(&got["payload"]["assignment_epoch"]));
    Ok((conn, got))
}

/// Registers the `index`th worker that is not reserved by a waiting case.
pub(super) fn register_free_worker(run: &CheckRun, index: usize) -> CaseOutcome<EnvelopeConn<'_>> {
    let known = checked_master(run)?;
    let is_free =
        |number: &usize| !known.reserved_workers.borrow().contains(&worker_of(&known.master, *number)["node_id"]);
    register_worker(run, (0..WORKER_COUNT).filter(is_free).nth(index).ok_or(not_reached("ct-not-alone"))?)
}

/// Registers a fake worker. Earlier checks may have left it lent, or raised its assignment epoch. A refusal does not
/// reveal the right epoch, so successive values are tried.
pub(super) fn register_worker(run: &CheckRun, index: usize) -> CaseOutcome<EnvelopeConn<'_>> {
    let known = checked_master(run)?;
    let me = worker_of(&known.master, index);
    let epoch = &known.epochs[index];
    for guess in epoch.get()..epoch.get() + 500 {
        let (mut conn, mut got) = register(run, &me, &json!({"assignment_epoch": guess}))?;
        if reason(&got) == "redirect_pending" {
            (conn, got) = register(run, &me, &conn.receive("command_redirect")?["payload"]["loan"])?;
        }
        if !is_refusal(&got) || !reason(&got).contains("epoch") {
            require(!is_refusal(&got), not_reached("ct-worker-refused").with(reason(&got)))?;
            epoch.set(number(&payload(&got, "registration_ack")?["assignment_epoch"]));
            return Ok(conn);
        }
    }
    Err(not_reached("ct-worker-refused").with("stale_epoch"))
}

/// Submits up to `count` tasks, stopping early if `are_wanted` returns false. Returns their ids.
pub(super) fn submit(run: &CheckRun, count: usize, are_wanted: impl Fn() -> bool) -> CaseOutcome<BTreeSet<String>> {
    let as_node = |me: &Value| -> CaseOutcome<BTreeSet<String>> {
        let conn = connect(run, me)?;
        let one = |id: String| {
            let task = json!({"task_id": id, "task_kind": "sum_range", "parameters": {"start": 1, "end": 1000}});
            require_equal(&payload(&conn.ask("task_submit", task.clone())?, "task_submit_ack")?, &task, "task_id")
                .map(|()| id)
        };
        (0..count).take_while(|_| are_wanted()).map(|_| Uuid::new_v4().to_string()).map(one).collect()
    };
    // Try submitting as a worker, then as a client: teams disagree on a load generator's role, and some fill their
    // queue in another way.
    let client = node(GROUP, format!("{GROUP}_client_01"), "client");
    as_node(&worker_of(&checked_master(run)?.master, 8))
        .or_else(|cause| as_node(&client).map_err(|_| cause.into_not_reached()))
}

/// Requests a task and computes its result message, without sending it.
fn take_task(worker: &EnvelopeConn) -> CaseOutcome<Option<Value>> {
    let got = worker.ask("task_request", copy_keys(&worker.assignment, ASSIGNMENT_KEYS, json!({})))?;
    if got["type"] == "no_task" {
        return Ok(None);
    }
    let task = payload(&got, "task_assignment")?;
    require_equal(&task, &worker.assignment, ASSIGNMENT_KEYS)?;
    let [start, end] = ["start", "end"].map(|key| number(&task["parameters"][key]).min(10_000_000));
    let result = json!({"status": "ok", "result": {"sum": (start..=end).sum::<u64>()}, "error_code": null});
    let result = copy_keys(&task, "task_id task_label attempt_id assignment_epoch loan_id", result);
    Ok(Some(copy_keys(&got, "request_id", worker.message("task_result", result))))
}

fn deliver(worker: &EnvelopeConn, result: &Value) -> CaseOutcome<Value> {
    let got = worker.exchange(result)?;
    require_equal(&payload(&got, "task_ack")?, &result["payload"], "task_id attempt_id").map(|()| got)
}

/// Completes tasks until the queue is empty, and returns their ids.
pub(super) fn drain(workers: &[EnvelopeConn]) -> CaseOutcome<BTreeSet<String>> {
    let mut done = BTreeSet::new();
    while done.len() < 10_000 {
        let results = workers.iter().map(take_task).collect::<CaseOutcome<Vec<_>>>()?;
        if results.iter().all(Option::is_none) {
            // A queue of up to three tasks is too short to have saturated the master.
            if done.len() > 3 {
                checked_master(workers[0].run)?.emptied_at.set(Some(Instant::now()));
            }
            return Ok(done);
        }
        for (worker, result) in workers.iter().zip(results).filter_map(|it| Some((it.0, it.1?))) {
            require(done.insert(text(&result["payload"]["task_id"]).to_owned()), failed("ct-task-twice"))?;
            deliver(worker, &result)?;
        }
    }
    Err(not_reached("ct-not-alone"))
}

fn poll(worker: &EnvelopeConn) -> CaseOutcome<Option<Value>> {
    let task = take_task(worker)?;
    if task.is_none() {
        sleep(SHORT_DELAY);
    }
    Ok(task)
}

/// Registers a worker and has it take the master's only task. Returns the worker and its unsent result.
fn busy_worker(run: &CheckRun) -> CaseOutcome<(EnvelopeConn<'_>, Value)> {
    let worker = register_free_worker(run, 0)?;
    drain(std::slice::from_ref(&worker))?;
    submit(run, 1, || true)?;
    let result = poll_until(run.options.timeout, || poll(&worker))?.ok_or(not_reached("ct-not-alone"))?;
    Ok((worker, result))
}

/// Checks that the master sends a heartbeat every 10 s. If a fake worker has already waited for one in another case,
/// that result is reused.
pub(super) fn heartbeats(run: &CheckRun) -> CaseOutcome {
    let worker = register_free_worker(run, 0)?;
    let (listened, received) = checked_master(run)?.listened.take();
    let limit = run.options.wait / 2;
    match received {
        Some(heartbeat) => {
            run.log.add(worker.link.channel, TranscriptEvent::Received, &format!("{heartbeat}\n"));
            note_invalid(run, &heartbeat);
            worker.check_heartbeat()
        }
        None if listened >= limit => worker.check_heartbeat().and(Err(differs("ct-not-sent").with("heartbeat"))),
        None => super::heartbeats(&worker, limit),
    }
}

pub(super) fn identities(run: &CheckRun) -> CaseOutcome {
    let second = register_free_worker(run, 1)?;
    register_free_worker(run, 0)?.link.close();
    sleep(SHORT_DELAY);
    let first = register_free_worker(run, 0).map_err(|cause| failed("ct-no-comeback").with(cause.detail))?;
    let mut again = first
        .message("register_worker", copy_keys(&first.assignment, ASSIGNMENT_KEYS, json!({"home_master": first.peer})));
    require_equal(&first.exchange(&again)?, &first.exchange(&again)?, "type payload")?;
    for key in ["node_id", "node_label"] {
        let twin = copy_keys(&second.me, key, worker_of(&first.peer, WORKER_COUNT));
        match register(run, &twin, &second.assignment) {
            Err(end) if end.key == "closed" => run.note(differs("ct-no-error").with("identity_conflict")),
            answer => require(is_refusal(&answer?.1), failed("ct-taken-identity").with(key))?,
        }
    }
    first.check_heartbeat().and(second.check_heartbeat())?;
    again["payload"]["loan_id"] = json!(Uuid::new_v4());
    let code = "request_conflict";
    require(reason(&first.exchange(&again)?).contains(code), differs("ct-no-error").with(code))
}

pub(super) fn many_tasks(run: &CheckRun) -> CaseOutcome {
    // Submit before registering the workers, which could not answer heartbeats while a slow master is accepting the
    // tasks.
    let mut left = submit(run, 200, || true)?;
    let workers = [register_free_worker(run, 0)?, register_free_worker(run, 1)?];
    let done = poll_until(run.options.timeout, || {
        let drained = drain(&workers)?;
        left.retain(|task| !drained.contains(task));
        sleep(SHORT_DELAY);
        Ok(left.is_empty().then_some(()))
    });
    done?.ok_or(not_reached("ct-not-alone"))
}

pub(super) fn result_twice(run: &CheckRun) -> CaseOutcome {
    let (worker, result) = busy_worker(run)?;
    if deliver(&worker, &result)? != deliver(&worker, &result)? {
        run.note(differs("ct-not-cached"));
    }
    let renewed = worker.ask("task_result", result["payload"].clone())?;
    require(!drain(&[worker])?.contains(text(&result["payload"]["task_id"])), failed("ct-task-twice"))?;
    require(reason(&renewed) != "completed", differs("ct-counted-twice"))
}

pub(super) fn worker_dies(run: &CheckRun) -> CaseOutcome {
    let (first, late) = busy_worker(run)?;
    let second = register_free_worker(run, 1)?;
    first.link.close();
    // Allow extra time for a master that only reassigns the task after its 30 s time limit.
    let again = poll_until(run.options.wait + run.options.timeout, || match poll(&second)? {
        Some(other) if other["payload"]["task_id"] != late["payload"]["task_id"] => {
            deliver(&second, &other).map(|_| None)
        }
        same_task => Ok(same_task),
    })?;
    let answer = register_free_worker(run, 0)?.exchange(&late)?;
    // If the result is a duplicate, one of the master's real workers has completed the task.
    let is_stale = is_refusal(&answer) || reason(&answer).contains("duplicate");
    let again = again.ok_or(if is_stale { not_reached("ct-not-alone") } else { failed("ct-task-lost") })?;
    require(is_stale, failed("ct-late-result")).and(deliver(&second, &again).map(drop))
}

//! The checker as the workers and the load generator of a master.

use std::cell::Cell;
use std::thread::sleep;

use mutirao_sorted::SortedSet;
use mutirao_wire::Address;
use serde_json::{Value, json};
use uuid::Uuid;

use super::catalogue::{envelope, located, number, own_master, pick, text, worker_of};
use super::talk::{PLACE, Talk, is_refusal, payload, reason, same};
use super::{MOMENT, version};
use crate::check::{Outcome, Run, differs, failed, not_reached, require, within};

/// The checked master, and the last known epochs of the checker's two workers there.
struct Known(Value, [Cell<u64>; 2]);

fn known(run: &Run) -> Outcome<std::rc::Rc<Known>> {
    run.keep(|| {
        // A refusal names its sender, too. No manifest has this asker, so nothing is learnt about a neighbour.
        let (link, asker) = (run.connect()?, worker_of(&own_master(0), 8));
        link.send(&envelope("get_loan_status", &asker, &own_master(0), json!({"loan_id": Uuid::new_v4()})));
        let got = run.answer(&link).map_err(|_| run.give_up(failed("ct-no-answer").with("get_loan_status")))?;
        version(&got).map(|()| Known(located(&got["source"], &Address::of(run.options.target)), Default::default()))
    })
}

pub(super) fn dial<'a>(run: &'a Run, me: &Value) -> Outcome<Talk<'a>> {
    let known = known(run)?;
    Ok(Talk::new(run, run.connect()?, me, &known.0))
}

pub(super) fn register<'a>(run: &'a Run, me: &Value, place: &Value) -> Outcome<(Talk<'a>, Value)> {
    let mut talk = dial(run, me)?;
    let got = talk.ask("register_worker", pick(place, PLACE, json!({"home_master": talk.other})))?;
    talk.place["assignment_epoch"] = json!(number(&got["payload"]["assignment_epoch"]));
    Ok((talk, got))
}

/// Registers worker 0 or 1. Earlier checks may have raised its epoch, which a refusal does not tell, or left it lent.
pub(super) fn enrol(run: &Run, index: usize) -> Outcome<Talk<'_>> {
    let known = known(run)?;
    let (me, epoch) = (worker_of(&known.0, index), &known.1[index]);
    for guess in epoch.get()..epoch.get() + 500 {
        let (mut talk, mut got) = register(run, &me, &json!({"assignment_epoch": guess}))?;
        if reason(&got) == "redirect_pending" {
            (talk, got) = register(run, &me, &talk.hear("command_redirect")?["payload"]["loan"])?;
        }
        if !is_refusal(&got) || !reason(&got).contains("epoch") {
            require(!is_refusal(&got), not_reached("ct-worker-refused").with(reason(&got)))?;
            epoch.set(number(&payload(&got, "registration_ack")?["assignment_epoch"]));
            return Ok(talk);
        }
    }
    Err(not_reached("ct-worker-refused").with("stale_epoch"))
}

/// Returns the ids of the new tasks.
pub(super) fn submit(run: &Run, count: usize) -> Outcome<SortedSet<String>> {
    let talk = dial(run, &worker_of(&known(run)?.0, 8))?;
    let one = |id: String| {
        let task = json!({"task_id": id, "task_kind": "sum_range", "parameters": {"start": 1, "end": 1000}});
        same(&payload(&talk.ask("task_submit", task.clone())?, "task_submit_ack")?, &task, "task_id").map(|()| id)
    };
    (0..count).map(|_| Uuid::new_v4().to_string()).map(one).collect()
}

/// Asks for a task, and returns its result, not yet sent.
fn take(worker: &Talk) -> Outcome<Option<Value>> {
    let got = worker.ask("task_request", pick(&worker.place, PLACE, json!({})))?;
    if got["type"] == "no_task" {
        return Ok(None);
    }
    let task = payload(&got, "task_assignment")?;
    same(&task, &worker.place, PLACE)?;
    let [start, end] = ["start", "end"].map(|key| number(&task["parameters"][key]).min(10_000_000));
    let result = json!({"status": "ok", "result": {"sum": (start..=end).sum::<u64>()}, "error_code": null});
    let result = pick(&task, "task_id task_label attempt_id assignment_epoch loan_id", result);
    Ok(Some(pick(&got, "request_id", worker.message("task_result", result))))
}

fn deliver(worker: &Talk, result: &Value) -> Outcome<Value> {
    let got = worker.exchange(result)?;
    same(&payload(&got, "task_ack")?, &result["payload"], "task_id attempt_id").map(|()| got)
}

/// Works until no task is left, and returns the ids of those done.
pub(super) fn drain(workers: &[Talk]) -> Outcome<SortedSet<String>> {
    let mut done = SortedSet::new();
    while done.len() < 10_000 {
        let results = workers.iter().map(take).collect::<Outcome<Vec<_>>>()?;
        if results.iter().all(Option::is_none) {
            return Ok(done);
        }
        for (worker, result) in workers.iter().zip(results).filter_map(|it| Some((it.0, it.1?))) {
            require(done.insert(text(&result["payload"]["task_id"]).to_owned()), failed("ct-task-twice"))?;
            deliver(worker, &result)?;
        }
    }
    Err(not_reached("ct-not-alone"))
}

fn poll(worker: &Talk) -> Outcome<Option<Value>> {
    take(worker).inspect(|task| sleep(MOMENT * u32::from(task.is_none())))
}

/// A worker that holds the master's only task.
fn busy(run: &Run) -> Outcome<(Talk<'_>, Value)> {
    let worker = enrol(run, 0)?;
    drain(std::slice::from_ref(&worker))?;
    submit(run, 1)?;
    let result = within(run.options.timeout, || poll(&worker))?.ok_or(not_reached("ct-not-alone"))?;
    Ok((worker, result))
}

pub(super) fn identities(run: &Run) -> Outcome {
    let second = enrol(run, 1)?;
    enrol(run, 0)?.link.close();
    sleep(MOMENT);
    let first = enrol(run, 0).map_err(|cause| failed("ct-no-comeback").with(cause.detail))?;
    let mut again = first.message("register_worker", pick(&first.place, PLACE, json!({"home_master": first.other})));
    same(&first.exchange(&again)?, &first.exchange(&again)?, "type payload")?;
    for key in ["node_id", "node_label"] {
        let twin = pick(&second.me, key, worker_of(&first.other, 2));
        require(is_refusal(&register(run, &twin, &second.place)?.1), failed("ct-taken-identity").with(key))?;
    }
    first.beat().and(second.beat())?;
    again["payload"]["loan_id"] = json!(Uuid::new_v4());
    let code = "request_conflict";
    require(reason(&first.exchange(&again)?).contains(code), differs("ct-no-error").with(code))
}

pub(super) fn many_tasks(run: &Run) -> Outcome {
    let (workers, mut left) = ([enrol(run, 0)?, enrol(run, 1)?], submit(run, 200)?);
    let done = within(run.options.timeout, || {
        let drained = drain(&workers)?;
        left.retain(|task| !drained.contains(task));
        sleep(MOMENT);
        Ok(left.is_empty().then_some(()))
    });
    done?.ok_or(not_reached("ct-not-alone"))
}

pub(super) fn result_twice(run: &Run) -> Outcome {
    let (worker, result) = busy(run)?;
    if deliver(&worker, &result)? != deliver(&worker, &result)? {
        run.note(differs("ct-not-cached"));
    }
    let renewed = worker.ask("task_result", result["payload"].clone())?;
    require(!drain(&[worker])?.contains(text(&result["payload"]["task_id"])), failed("ct-task-twice"))?;
    require(reason(&renewed) != "completed", differs("ct-counted-twice"))
}

pub(super) fn worker_dies(run: &Run) -> Outcome {
    let ((first, late), second) = (busy(run)?, enrol(run, 1)?);
    first.link.close();
    // The timeout on top covers a master that waits for the task's own limit of 30 s.
    let again = within(run.options.wait + run.options.timeout, || poll(&second))?;
    let is_stale = is_refusal(&enrol(run, 0)?.exchange(&late)?);
    let again = again.ok_or(if is_stale { not_reached("ct-not-alone") } else { failed("ct-task-lost") })?;
    require(is_stale, failed("ct-late-result")).and(deliver(&second, &again).map(drop))
}

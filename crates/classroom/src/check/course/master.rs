//! The checker as the workers and the load generator of a master.

use std::cell::{Cell, RefCell};
use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_sorted::SortedSet;
use mutirao_wire::Address;
use serde_json::{Value, json};
use uuid::Uuid;

use super::catalogue::{GROUP, envelope, located, node, number, own_master, pick, text, validate, worker_of};
use super::talk::{PLACE, Talk, is_refusal, payload, reason, same};
use super::{MOMENT, has_cases, version};
use crate::check::detect::probe;
use crate::check::{Finding, Outcome, Run, differs, failed, not_reached, require, within};
use crate::socket::Event;

/// How many workers the checker plays. The third is needed only while a case waits with one of the others.
const CREW: usize = 3;

/// What the cases know about the checked master.
#[derive(Default)]
pub(super) struct Known {
    master: Value,
    /// The last known epochs of the checker's workers.
    epochs: [Cell<u64>; CREW],
    /// The ids of the workers that a waiting case needs for itself.
    pub(super) held: RefCell<Vec<Value>>,
    /// When a long queue was emptied, unless the master has shown since that it is calm.
    pub(super) emptied: Cell<Option<Instant>>,
    /// For how long a worker has listened in another case, and the heartbeat that it got.
    pub(super) listened: RefCell<(Duration, Option<Value>)>,
    /// Why the master lends nothing, once that has been waited for.
    pub(super) refusal: RefCell<Option<Finding>>,
}

impl Known {
    /// The number of this worker, if the checker plays it.
    pub(super) fn number_of(&self, worker: &Value) -> Option<usize> {
        (0..CREW).find(|number| worker_of(&self.master, *number)["node_id"] == worker["node_id"])
    }
}

/// Envelopes that make a master name itself, if only in a refusal. No manifest has their senders, so the master learns
/// nothing about a neighbour.
pub(in crate::check) fn greetings() -> [Value; 4] {
    let home = own_master(0);
    let asker = worker_of(&own_master(0), 8);
    let beat = json!({"sequence": 1, "assignment_epoch": 0});
    [
        envelope("get_loan_status", &asker, &home, json!({"loan_id": Uuid::new_v4()})),
        envelope("heartbeat", &asker, &home, beat.clone()),
        envelope("heartbeat", &own_master(2), &home, beat),
        // A master of the first exercise may answer nothing else.
        json!({"type": "register_worker", "msg_id": Uuid::new_v4(), "request_id": Uuid::new_v4(),
            "origin": {"uuid": asker["node_id"], "label": asker["node_label"]},
            "timestamp": "2026-08-20T12:00:00.000+00:00", "payload": {"host": "127.0.0.1", "port": 61000}}),
    ]
}

pub(super) fn known(run: &Run) -> Outcome<std::rc::Rc<Known>> {
    has_cases(run.small_dialect.get())?;
    run.keep(|| {
        let got = probe(run, run.options.target, &greetings(), |_, _| true)?;
        let (_, got) = got.ok_or_else(|| run.give_up(not_reached("ct-nameless")))?;
        version(&got)?;
        Ok(Known { master: located(&got["source"], &Address::of(run.options.target)), ..Known::default() })
    })
}

pub(super) fn dial<'a>(run: &'a Run, me: &Value) -> Outcome<Talk<'a>> {
    let known = known(run)?;
    Ok(Talk::new(run, run.connect()?, me, &known.master))
}

pub(super) fn register<'a>(run: &'a Run, me: &Value, place: &Value) -> Outcome<(Talk<'a>, Value)> {
    let mut talk = dial(run, me)?;
    let got = talk.ask("register_worker", pick(place, PLACE, json!({"home_master": talk.other})))?;
    talk.place["assignment_epoch"] = json!(number(&got["payload"]["assignment_epoch"]));
    Ok((talk, got))
}

/// Registers the first or second worker that no waiting case holds.
pub(super) fn enrol(run: &Run, index: usize) -> Outcome<Talk<'_>> {
    let known = known(run)?;
    let is_free = |number: &usize| !known.held.borrow().contains(&worker_of(&known.master, *number)["node_id"]);
    enrol_number(run, (0..CREW).filter(is_free).nth(index).ok_or(not_reached("ct-not-alone"))?)
}

/// Registers a worker. Earlier checks may have raised its epoch, which a refusal does not tell, or left it lent.
pub(super) fn enrol_number(run: &Run, index: usize) -> Outcome<Talk<'_>> {
    let known = known(run)?;
    let me = worker_of(&known.master, index);
    let epoch = &known.epochs[index];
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

/// Submits tasks while they `are_wanted`, at most `count`. Returns their ids.
pub(super) fn submit(run: &Run, count: usize, are_wanted: impl Fn() -> bool) -> Outcome<SortedSet<String>> {
    let as_node = |me: &Value| -> Outcome<SortedSet<String>> {
        let talk = dial(run, me)?;
        let one = |id: String| {
            let task = json!({"task_id": id, "task_kind": "sum_range", "parameters": {"start": 1, "end": 1000}});
            same(&payload(&talk.ask("task_submit", task.clone())?, "task_submit_ack")?, &task, "task_id").map(|()| id)
        };
        (0..count).take_while(|_| are_wanted()).map(|_| Uuid::new_v4().to_string()).map(one).collect()
    };
    // Teams disagree on the role of a load generator, and some fill their queue in another way.
    let client = node(GROUP, format!("{GROUP}_client_01"), "client");
    as_node(&worker_of(&known(run)?.master, 8)).or_else(|cause| as_node(&client).map_err(|_| cause.blocks()))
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
            // Up to three waiting tasks count as a short queue.
            if done.len() > 3 {
                known(workers[0].run)?.emptied.set(Some(Instant::now()));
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

fn poll(worker: &Talk) -> Outcome<Option<Value>> {
    let task = take(worker)?;
    if task.is_none() {
        sleep(MOMENT);
    }
    Ok(task)
}

/// A worker that holds the master's only task.
fn busy(run: &Run) -> Outcome<(Talk<'_>, Value)> {
    let worker = enrol(run, 0)?;
    drain(std::slice::from_ref(&worker))?;
    submit(run, 1, || true)?;
    let result = within(run.options.timeout, || poll(&worker))?.ok_or(not_reached("ct-not-alone"))?;
    Ok((worker, result))
}

/// A master sends a heartbeat every 10 s. What a worker of another case has heard, or has not, counts too.
pub(super) fn heartbeats(run: &Run) -> Outcome {
    let worker = enrol(run, 0)?;
    let (listened, heard) = known(run)?.listened.take();
    let limit = run.options.wait / 2;
    match heard {
        Some(heartbeat) => {
            run.log.add(worker.link.channel, Event::Received, &format!("{heartbeat}\n"));
            for finding in validate(&heartbeat) {
                run.note(finding);
            }
            worker.beat()
        }
        None if listened >= limit => worker.beat().and(Err(differs("ct-not-sent").with("heartbeat"))),
        None => super::heartbeats(&worker, limit),
    }
}

pub(super) fn identities(run: &Run) -> Outcome {
    let second = enrol(run, 1)?;
    enrol(run, 0)?.link.close();
    sleep(MOMENT);
    let first = enrol(run, 0).map_err(|cause| failed("ct-no-comeback").with(cause.detail))?;
    let mut again = first.message("register_worker", pick(&first.place, PLACE, json!({"home_master": first.other})));
    same(&first.exchange(&again)?, &first.exchange(&again)?, "type payload")?;
    for key in ["node_id", "node_label"] {
        let twin = pick(&second.me, key, worker_of(&first.other, CREW));
        match register(run, &twin, &second.place) {
            Err(end) if end.key == "closed" => run.note(differs("ct-no-error").with("identity_conflict")),
            answer => require(is_refusal(&answer?.1), failed("ct-taken-identity").with(key))?,
        }
    }
    first.beat().and(second.beat())?;
    again["payload"]["loan_id"] = json!(Uuid::new_v4());
    let code = "request_conflict";
    require(reason(&first.exchange(&again)?).contains(code), differs("ct-no-error").with(code))
}

pub(super) fn many_tasks(run: &Run) -> Outcome {
    // The workers come afterwards, because they answer no heartbeat while a slow master takes the tasks.
    let mut left = submit(run, 200, || true)?;
    let workers = [enrol(run, 0)?, enrol(run, 1)?];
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
    let (first, late) = busy(run)?;
    let second = enrol(run, 1)?;
    first.link.close();
    // The timeout on top covers a master that waits for the task's own limit of 30 s.
    let again = within(run.options.wait + run.options.timeout, || match poll(&second)? {
        Some(other) if other["payload"]["task_id"] != late["payload"]["task_id"] => {
            deliver(&second, &other).map(|_| None)
        }
        same_task => Ok(same_task),
    })?;
    let answer = enrol(run, 0)?.exchange(&late)?;
    // A duplicate shows that one of the master's own workers has done the task.
    let is_stale = is_refusal(&answer) || reason(&answer).contains("duplicate");
    let again = again.ok_or(if is_stale { not_reached("ct-not-alone") } else { failed("ct-task-lost") })?;
    require(is_stale, failed("ct-late-result")).and(deliver(&second, &again).map(drop))
}

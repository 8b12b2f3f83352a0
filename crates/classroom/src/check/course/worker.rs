//! The checker as the master of a worker. It takes the identity that the worker expects, and listens anew for each
//! case.

use mutirao_wire::Address;
use serde_json::{Value, json};
use uuid::Uuid;

use super::catalogue::{IDENTITY, located, number, own_master, pick, reply, validate};
use super::loans::{new_loan, release};
use super::talk::{Call, PLACE, Talk, answer_plainly, arrival, desk, same};
use super::{MOMENT, has_cases, version};
use crate::check::{Outcome, Run, failed, not_reached, object, require, within};
use crate::socket::{Server, TICK};

/// The conversation that a registration begins.
fn greet<'a>(run: &'a Run, desk: &'a Server, (link, hello): Call) -> Talk<'a> {
    let payload = &hello["payload"];
    let mut talk = Talk::new(run, link, payload.get("home_master").unwrap_or(&hello["destination"]), &hello["source"]);
    let epoch = number(&payload["assignment_epoch"]) + u64::from(payload["loan_id"].is_string());
    talk.desk = Some(desk);
    talk.place = payload.get("loan").cloned().unwrap_or(json!({"assignment_epoch": epoch}));
    talk
}

pub(super) fn visited(run: &Run, play: fn(&Talk, &Server) -> Outcome) -> Outcome {
    has_cases(run.small_dialect.get())?;
    let home = desk(run, Some(run.options.target))?;
    let call = within(run.options.wait, || {
        let Some((link, Ok(got))) = home.next(TICK).map(|it| (it.0, object(it.1))) else { return Ok(None) };
        version(&got).map_err(|finding| run.give_up(finding))?;
        for finding in validate(&got) {
            run.note(finding);
        }
        Ok((got["type"] == "register_worker").then_some((link, got)))
    });
    let call = call?.ok_or_else(|| run.give_up(failed("ct-not-sent").with("register_worker")))?;
    run.ip.set(call.0.local().ip());
    play(&greet(run, &home, call), &home)
}

/// The next message of this type from the worker, on any connection.
fn again(talk: &Talk, at: &Server, kind: &str) -> Outcome<Call> {
    let is_it = |got: &Value| got["type"] == kind && got["source"]["node_label"] == talk.other["node_label"];
    arrival(talk.run, at, talk.run.options.wait, is_it)?.ok_or(failed("ct-not-sent").with(kind))
}

pub(super) fn identity(talk: &Talk, home: &Server) -> Outcome {
    let is_twin = |got: &Value| got["type"] == "register_worker" && got["source"]["node_id"] == talk.other["node_id"];
    // Workers try to connect at least every 5 s.
    let twin = arrival(talk.run, home, 22 * MOMENT, is_twin)?;
    if let Some(twin) = twin.filter(|it| it.0.channel != talk.link.channel).map(|it| greet(talk.run, home, it)) {
        require(twin.beat().is_err() || talk.beat().is_err(), failed("ct-twins"))?;
        twin.link.close();
    }
    talk.link.close();
    same(&again(talk, home, "register_worker")?.1["source"], &talk.other, IDENTITY)
}

/// Gives out a task, and returns the result without confirming it.
fn assign(talk: &Talk, start: u64, end: u64) -> Outcome<Value> {
    let request = talk.wait(talk.run.options.timeout, |got| got["type"] == "task_request")?;
    let request = request.ok_or(not_reached("ct-unsupported").with("task_request"))?;
    same(&request["payload"], &talk.place, PLACE)?;
    let task = json!({"task_id": Uuid::new_v4(), "task_label": "task-0001", "task_kind": "sum_range",
        "attempt_id": format!("attempt-{}", Uuid::new_v4()), "parameters": {"start": start, "end": end}});
    let task = pick(&talk.place, PLACE, task);
    talk.link.send(&reply(&request, "task_assignment", task.clone()));
    let result = talk.hear("task_result")?;
    let sum = (start + end) * (end - start + 1) / 2;
    same(&result["payload"], &task, "task_id task_label attempt_id assignment_epoch loan_id")?;
    same(&result, &request, "request_id")?;
    let wrong = failed("ct-sum").with(format!("{start} + ... + {end} = {sum}"));
    require(result["payload"]["result"]["sum"] == sum, wrong).map(|()| result)
}

fn work(talk: &Talk, (start, end): (u64, u64)) -> Outcome {
    assign(talk, start, end).map(|result| answer_plainly(&talk.link, &result))
}

pub(super) fn sums(talk: &Talk, _: &Server) -> Outcome {
    [(1, 1000), (0, 0), (9_999_000, 10_000_000)].into_iter().try_for_each(|range| work(talk, range))
}

pub(super) fn lost_ack(talk: &Talk, home: &Server) -> Outcome {
    let first = assign(talk, 1, 1000)?;
    let (link, second) = again(talk, home, "task_result").map_err(|_| failed("ct-not-repeated"))?;
    answer_plainly(&link, &second);
    same(&second, &first, "request_id payload")
}

/// Lends the worker to a second master, which releases it or dies.
pub(super) fn loan(talk: &Talk, home: &Server, releases: bool) -> Outcome {
    let run = talk.run;
    let away = desk(talk.run, talk.run.options.neighbours.first().copied())?;
    let borrower = own_master(usize::from(talk.me["node_label"] == own_master(0)["node_label"]));
    let borrower = located(&borrower, &Address::of((run.ip.get(), away.address.port()).into()));
    let loan = new_loan(&talk.other, &talk.me, &borrower, number(&talk.place["assignment_epoch"]) + 1);
    work(talk, (1, 1000))?;
    // A lender sends the order again for each repeated confirm_loan.
    (0..2).for_each(|_| talk.link.send(&talk.message("command_redirect", json!({"loan": loan}))));
    let left = |talk: &Talk| drop(talk.wait(run.options.timeout, |_| false));
    left(talk);
    let guest = greet(run, &away, again(talk, &away, "register_temporary_worker")?);
    same(&guest.place, &loan, "loan_id loan_label worker home_master target_master assignment_epoch")?;
    work(&guest, (1, 1000))?;
    if releases {
        guest.link.send(&release(&loan));
        left(&guest);
    }
    let away = releases.then_some(away);
    let back = again(talk, home, "register_worker").map_err(|_| failed("ct-stays-away"))?;
    same(&back.1["payload"], &loan, PLACE)?;
    work(&greet(run, home, back), (1, 1000))?;
    away.map_or(Ok(()), |away| arrival(run, &away, MOMENT, |_| false).map(drop))
}

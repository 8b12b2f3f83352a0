//! The cases in which the checked master borrows, before 2026/2.
//!
//! They follow one loan of one worker. The checker offers it while the master is still saturated, and it stays
//! connected while other cases empty the queue, so that S3-CT06 sees the release that the master owes it.

use std::thread::sleep;

use serde_json::json;

use super::caller::{Caller, identity};
use super::crew::{GUEST, VISITOR};
use super::dialect::{NAME, address, compare, destination, kind};
use super::peer::{desk, offer};
use super::*;

/// The cases that use up tasks before the release.
const USE_TASKS: &str = "S2-CT01 S2-CT02 S2-CT04 S2-CT05 R-DUPLICATE S3-CT04 S3-CT05 R-LOST-TASK S3-CT06";

#[derive(Default)]
struct Invitation {
    is_tried: Cell<bool>,
    /// The id and port of a worker that was offered and has not come yet.
    waiting: RefCell<Option<(String, Server)>>,
    /// The id of the worker that was offered last, and when.
    offered: RefCell<String>,
    offered_at: Cell<Option<Instant>>,
}

fn invitation(run: &Run) -> Outcome<Rc<Invitation>> {
    run.keep(|| Ok(Invitation::default()))
}

/// Answers a request for help with a worker that comes later.
pub(super) fn accept(run: &Run, link: &Link, request: &Value) -> Outcome {
    let invitation = invitation(run)?;
    let (id, port) = identity(run, GUEST)?;
    link.send(&offer(request, Some((&id, port.address, run.keys.get()))));
    invitation.is_tried.set(true);
    invitation.offered.replace(id.clone());
    invitation.offered_at.set(Some(Instant::now()));
    invitation.waiting.replace(Some((id, port)));
    Ok(())
}

/// Waits for a request for help if the master may still make one, and accepts it.
fn invite(run: &Run) -> Outcome {
    invitation(run)?.is_tried.set(true);
    require(!run.options.neighbours.is_empty(), not_reached("needs-neighbour"))?;
    detect::loans(run)?;
    let desk = desk(run)?;
    let has_tasks = || Caller::worker(run, 1)?.work(|_| true).map(|answer| kind(&answer) == "task");
    let is_untouched = desk.has_been_asked.get() == Some(true) && !run.served.get();
    let may_ask = is_untouched || desk.has_been_asked.get() != Some(false) && has_tasks()?;
    let (link, request) = desk.request(run, if may_ask { run.options.wait } else { Duration::ZERO })?;
    accept(run, &link, &request)
}

/// Offers the guest before the first case that lowers the load, and again before a case with a guest is repeated.
pub(super) fn invite_before(run: &Run, case: &Case) {
    let has_loans = case.role != Role::Worker && SINCE_2025_2.contains(&run.generation());
    let is_wanted = match run.repeat_number() {
        0 => (case.id == "S3-CT06" || run.is_queued("S3-CT06")) && invitation(run).is_ok_and(|it| !it.is_tried.get()),
        _ => case.id.starts_with("S3"),
    };
    if has_loans && is_wanted && schedule::names(USE_TASKS, case) {
        // Without an invitation the guest comes unasked, and the cases are more lenient.
        let _ = invite(run);
    }
}

/// Lets an offered guest register, if no earlier case has done so.
pub(super) fn arrives(run: &Run) {
    if invitation(run).is_ok_and(|it| it.waiting.borrow().is_some()) {
        // S3-CT06 says what is wrong with the registration.
        let notes = run.notes.take();
        let _ = registered(run);
        run.notes.replace(notes);
    }
}

/// A borrowed worker: the guest while its loan lasts, or else one that has not registered.
pub(super) fn borrowed(run: &Run) -> Outcome<Caller<'_>> {
    let guest = Caller::resume(run, GUEST).filter(|guest| guest.seat.release.is_none());
    guest.map_or_else(|| Caller::worker(run, VISITOR), Ok)
}

fn register(run: &Run, worker: &mut Caller) -> Outcome {
    if run.style.get().is_older() {
        return Ok(());
    }
    let home = desk(run)?.address(run);
    let id = &worker.seat.id;
    let at = worker.seat.port.as_ref().map(|port| port.address);
    let payload = run.keys().payload(
        json!({"worker_id": id, "original_master_address": home}),
        json!({"original_master_id": NAME, "worker_address": at, "worker_uuid": id,
            "original_master_host": home.ip(), "original_master_port": home.port()}),
    );
    let message = run.keys().join(
        json!({"type": "register_temporary_worker", "request_id": run.uuid(), "payload": payload}),
        json!({"WORKER_UUID": id, "ORIGINAL_MASTER_HOST": home.ip(), "ORIGINAL_MASTER_PORT": home.port()}),
    );
    let mut answer = worker.ask(message, &["ack", "idle", "task", "release", ""]).unwrap_or_default();
    if answer.is_null() {
        run.note(differs("register-unanswered"));
        answer = worker.poll()?;
    }
    if answer.is_null() {
        answer = worker.renew().and_then(|()| worker.poll())?;
    }
    require(!answer.is_null(), failed("register-unanswered"))?;
    worker.seat.inbox.splice(..0, matches!(kind(&answer), "task" | "release").then_some(answer));
    Ok(())
}

/// The guest, which registers unless an earlier case has left it.
pub(super) fn registered(run: &Run) -> Outcome<Caller<'_>> {
    detect::loans(run).map_err(Finding::blocks)?;
    run.crew.recall(&run.log);
    if let Some(guest) = Caller::resume(run, GUEST) {
        return Ok(guest);
    }
    if !run.served.get() {
        // Only a master that has served workers before can be said to stop at the registration.
        Caller::is_served(run);
    }
    let offered = invitation(run)?.waiting.take();
    if let Some(at) = invitation(run)?.offered_at.get() {
        // The master must have read the offer.
        sleep(MOMENT.saturating_sub(at.elapsed()));
    }
    let mut guest = Caller::named(run, GUEST, offered.map_or_else(|| identity(run, GUEST), Ok)?)?;
    let Err(finding) = register(run, &mut guest) else { return Ok(guest) };
    guest.die();
    // If the master does not serve a local worker either, the registration is not the cause.
    require(Caller::is_served(run), not_reached(if run.served.get() { "no-task-answer" } else { "no-workers" }))?;
    Err(finding)
}

pub(super) fn employs(run: &Run) -> Outcome {
    let mut guest = registered(run).map_err(Finding::blocks)?;
    let task = guest.task()?;
    guest.finish(&task, "OK")
}

pub(super) fn releases(run: &Run) -> Outcome {
    // A master may count the tasks of dead workers as its load.
    crew::revive(run).map_err(Finding::blocks)?;
    let mut guest = registered(run).map_err(Finding::blocks)?;
    let desk = desk(run)?;
    let wait = run.options.wait;
    // The registration is part of this case, also if an earlier one has made it.
    run.keys();
    let is_asked = *invitation(run)?.offered.borrow() == guest.seat.id;
    // A master need not know what to do with a worker that it has not asked for.
    let blame = |key| if is_asked && !run.is_lenient() { failed(key) } else { not_reached(key) };
    let order = within(if is_asked { wait } else { wait / 3 }, || {
        guest.drain()?;
        if guest.seat.release.is_none() {
            sleep(MOMENT);
        }
        Ok(guest.seat.release.clone())
    });
    let Some(order) = order? else {
        guest.die();
        // That the guest gets no task does not show that the queue is empty.
        if let Ok(mut local) = Caller::worker(run, 1)
            && let Ok(task) = local.task()
        {
            let _ = local.finish(&task, "OK");
            return Err(not_reached("still-loaded"));
        }
        // A master may keep a guest that it has not asked for, so that does not confirm the failure of the first run.
        let is_other_loan = run.repeat_number() > 0 && !is_asked;
        return Err(if is_other_loan { not_reached("not-loaded") } else { blame("no-release") });
    };
    compare(run, &order);
    let pushed = guest.hear(&["task"], MOMENT);
    guest.seat.inbox.extend(pushed);
    if guest.catch_up().is_ok() && guest.seat.has_late_task {
        run.note(differs("task-after-release"));
    }
    let id = guest.seat.id.clone();
    guest.die();
    let to = address(&order, "original_master return_to_master server_return").or_else(|| destination(&order));
    let to = to.or_else(|| address(&order, "home_master"));
    // The plan of 2025/2 says less about the return.
    let flaw = |key| if is_asked && run.is_lenient() { differs(key) } else { blame(key) };
    require(to.is_some_and(|to| peer::is_home(run, to.port)), flaw("wrong-way-home").with(desk.address(run)))?;
    let limit = if is_asked { wait } else { run.options.timeout / 2 };
    let (_, notice) = desk.next("returned", &id, limit).ok_or(flaw("no-notice"))?;
    compare(run, &notice);
    Ok(())
}

//! Conformance tests in which the master under test borrows a worker, for protocol generations before 2026/2.
//!
//! These cases follow the loan of one worker, the *guest*. The checker offers the guest while the master is still
//! saturated. The guest stays connected while other cases empty the queue, so that S3-CT06 can check that the master
//! releases it.

use std::thread::sleep;

use serde_json::json;

use super::dialect::{NAME, address, destination, kind, note_deviations};
use super::fake_worker::{FakeWorker, identity};
use super::peer::{neighbour_ports, offer};
use super::worker_pool::{GUEST, UNREGISTERED_GUEST};
use super::*;

/// The cases that take tasks from the master's queue, and so lower its load. The checker offers to lend a worker before
/// them, while the master still wants help.
const TASK_CONSUMING_CASES: &str = "S2-CT01 S2-CT02 S2-CT04 S2-CT05 R-DUPLICATE S3-CT04 S3-CT05 R-LOST-TASK S3-CT06";

#[derive(Default)]
struct GuestOffer {
    is_tried: Cell<bool>,
    /// The id and port of a worker that has been offered but has not connected yet.
    waiting: RefCell<Option<(String, JsonListener)>>,
    /// The id of the worker that was offered last, and when.
    offered: RefCell<String>,
    offered_at: Cell<Option<Instant>>,
}

fn guest_offer(run: &CheckRun) -> CaseOutcome<Rc<GuestOffer>> {
    run.fixture(|| Ok(GuestOffer::default()))
}

/// Accepts a request for help by offering a worker, which connects later.
pub(super) fn accept(run: &CheckRun, link: &JsonLink, request: &Value) -> CaseOutcome {
    let state = guest_offer(run)?;
    let (id, port) = identity(run, GUEST)?;
    link.send(&offer(request, Some((&id, port.address, run.keys.get()))));
    state.is_tried.set(true);
    state.offered.replace(id.clone());
    state.offered_at.set(Some(Instant::now()));
    state.waiting.replace(Some((id, port)));
    Ok(())
}

/// Acts as a neighbour, and offers a worker when the master under test next asks to borrow one. Does not wait for that
/// request if the previous wait timed out, or if the master's queue appears to be empty.
fn offer_guest(run: &CheckRun) -> CaseOutcome {
    guest_offer(run)?.is_tried.set(true);
    require(!run.options.neighbours.is_empty(), not_reached("needs-neighbour"))?;
    detect::loans(run)?;
    let neighbour = neighbour_ports(run)?;
    let has_tasks = || FakeWorker::worker(run, 1)?.work(|_| true).map(|answer| kind(&answer) == "task");
    let is_untouched = neighbour.has_been_asked.get() == Some(true) && !run.has_served_worker.get();
    let may_ask = is_untouched || neighbour.has_been_asked.get() != Some(false) && has_tasks()?;
    let (link, request) = neighbour.request(run, if may_ask { run.options.wait } else { Duration::ZERO })?;
    accept(run, &link, &request)
}

/// Offers a worker to the master before the first case that lowers its load, and again before a case that needs a
/// borrowed worker is rerun.
pub(super) fn offer_guest_before(run: &CheckRun, case: &CheckCase) {
    let has_loans = case.role != CheckedRole::Worker && SINCE_2025_2.contains(&run.generation());
    let is_wanted = match run.repeat_number() {
        0 => (case.id == "S3-CT06" || run.is_queued("S3-CT06")) && guest_offer(run).is_ok_and(|it| !it.is_tried.get()),
        _ => case.id.starts_with("S3"),
    };
    if has_loans && is_wanted && schedule::is_listed(TASK_CONSUMING_CASES, case) {
        // Ignore a failed offer. The worker then registers without having been requested, and the cases judge the
        // master more leniently.
        let _ = offer_guest(run);
    }
}

/// Registers the offered worker with the master, unless an earlier case has already done so.
pub(super) fn ensure_registered(run: &CheckRun) {
    if guest_offer(run).is_ok_and(|it| it.waiting.borrow().is_some()) {
        // Discard the findings: S3-CT06 reports problems with the registration.
        let notes = run.notes.take();
        let _ = registered(run);
        run.notes.replace(notes);
    }
}

/// Returns a fake worker that the master has borrowed: the registered one (`GUEST`) if it is available and not yet
/// released, and otherwise one that skips registration.
pub(super) fn borrowed(run: &CheckRun) -> CaseOutcome<FakeWorker<'_>> {
    let guest = FakeWorker::resume(run, GUEST).filter(|guest| guest.state.release.is_none());
    guest.map_or_else(|| FakeWorker::worker(run, UNREGISTERED_GUEST), Ok)
}

fn register(run: &CheckRun, worker: &mut FakeWorker) -> CaseOutcome {
    if run.style.get().is_older() {
        return Ok(());
    }
    let home = neighbour_ports(run)?.address(run);
    let id = &worker.state.id;
    let at = worker.state.port.as_ref().map(|port| port.address);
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
        answer = worker.open_new_link().and_then(|()| worker.poll())?;
    }
    require(!answer.is_null(), failed("register-unanswered"))?;
    worker.state.inbox.splice(..0, matches!(kind(&answer), "task" | "release").then_some(answer));
    Ok(())
}

/// Returns the guest, after registering it unless an earlier case has already done so.
pub(super) fn registered(run: &CheckRun) -> CaseOutcome<FakeWorker<'_>> {
    detect::loans(run).map_err(CaseFinding::into_not_reached)?;
    run.pool.restore_loan_steps(&run.log);
    if let Some(guest) = FakeWorker::resume(run, GUEST) {
        return Ok(guest);
    }
    if !run.has_served_worker.get() {
        // Find out whether the master serves workers at all. Only then can a failure be blamed on the registration.
        FakeWorker::is_served(run);
    }
    let offered = guest_offer(run)?.waiting.take();
    if let Some(at) = guest_offer(run)?.offered_at.get() {
        // Give the master time to read the offer.
        sleep(SHORT_DELAY.saturating_sub(at.elapsed()));
    }
    let mut guest = FakeWorker::named(run, GUEST, offered.map_or_else(|| identity(run, GUEST), Ok)?)?;
    let Err(finding) = register(run, &mut guest) else { return Ok(guest) };
    guest.kill();
    // If the master does not serve a local worker either, the registration is not the cause.
    require(
        FakeWorker::is_served(run),
        not_reached(if run.has_served_worker.get() { "no-task-answer" } else { "no-workers" }),
    )?;
    Err(finding)
}

pub(super) fn gives_guest_tasks(run: &CheckRun) -> CaseOutcome {
    let mut guest = registered(run).map_err(CaseFinding::into_not_reached)?;
    let task = guest.task()?;
    guest.finish(&task, "OK")
}

pub(super) fn releases(run: &CheckRun) -> CaseOutcome {
    // A master may count tasks assigned to dead workers towards its load, so complete them first.
    worker_pool::report_abandoned_tasks(run).map_err(CaseFinding::into_not_reached)?;
    let mut guest = registered(run).map_err(CaseFinding::into_not_reached)?;
    let neighbour = neighbour_ports(run)?;
    let wait = run.options.wait;
    // Called for its side effect: `keys` counts a use of the official JSON keys, so that a failure of this case is
    // retried with the extended keys. The registration itself may have been sent by an earlier case.
    run.keys();
    let is_asked = *guest_offer(run)?.offered.borrow() == guest.state.id;
    // A master is not required to handle a worker that it did not request.
    let blame = |key| if is_asked && !run.is_lenient() { failed(key) } else { not_reached(key) };
    let command = poll_until(if is_asked { wait } else { wait / 3 }, || {
        guest.drain()?;
        if guest.state.release.is_none() {
            sleep(SHORT_DELAY);
        }
        Ok(guest.state.release.clone())
    });
    let Some(command) = command? else {
        guest.kill();
        // The master may have kept the borrowed worker because it still has tasks. Use a local worker to find out.
        if let Ok(mut local) = FakeWorker::worker(run, 1)
            && let Ok(task) = local.task()
        {
            let _ = local.finish(&task, "OK");
            return Err(not_reached("still-loaded"));
        }
        // A master need not release a worker that it did not request. A rerun with such a worker therefore cannot
        // confirm the first run's failure.
        let is_other_loan = run.repeat_number() > 0 && !is_asked;
        return Err(if is_other_loan { not_reached("not-loaded") } else { blame("no-release") });
    };
    note_deviations(run, &command);
    let pushed = guest.receive(&["task"], SHORT_DELAY);
    guest.state.inbox.extend(pushed);
    if guest.catch_up().is_ok() && guest.state.has_late_task {
        run.note(differs("task-after-release"));
    }
    let id = guest.state.id.clone();
    guest.kill();
    let to = address(&command, "original_master return_to_master server_return").or_else(|| destination(&command));
    let to = to.or_else(|| address(&command, "home_master"));
    // The 2025/2 specification leaves the details of returning a worker open, so there a flaw only counts as a
    // difference.
    let flaw = |key| if is_asked && run.is_lenient() { differs(key) } else { blame(key) };
    require(to.is_some_and(|to| peer::is_home(run, to.port)), flaw("wrong-way-home").with(neighbour.address(run)))?;
    let limit = if is_asked { wait } else { run.options.timeout / 2 };
    let (_, notice) = neighbour.next("returned", &id, limit).ok_or(flaw("no-notice"))?;
    note_deviations(run, &notice);
    Ok(())
}

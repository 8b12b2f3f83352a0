//! Conformance tests for a student's worker, for protocol generations before 2026/2. The checker acts as the worker's
//! masters. Each test case leaves the worker connected to its home master.

use std::thread::sleep;

use serde_json::json;

use super::CheckedRole::Worker;
use super::dialect::{KeySet, MessageStyle, ack, address, field, kind, note_deviations, text};
use super::fake_masters::{BORROWER, FakeMasters, HOME, ONE_MASTER, fake_masters};
use super::*;

/// This many connections or discovery requests within [`DISCOVERY_WINDOW`] mean that the worker retries without a
/// delay.
const FLOOD_THRESHOLD: u32 = 15;
/// How long a worker collects replies to a discovery request.
const DISCOVERY_WINDOW: Duration = Duration::from_secs(3);
const TASK: &str = "{\"TASK\":\"QUERY\",\"USER\":\"11111111111\"}\n";

pub(super) const CASES: &[CheckCase] = &[
    case("S1", &[CheckedGeneration::Seed, CheckedGeneration::G2026_1], Worker, heartbeats),
    case("S2-CT01", SINCE_2025_2, Worker, |run| does_task(run, HOME)),
    case("S2-CT03", SINCE_2025_2, Worker, |run| continues_after(run, json!({"TASK": "NO_TASK"}), "stops").map(drop)),
    case("S2-CT04", SINCE_2025_2, Worker, |run| ready(run).and_then(|()| expect_result(run, HOME, TASK, "stops"))),
    case("R-EXTRA", SINCE_2025_2, Worker, |run| {
        does_task_variant(run, &TASK.replace('}', r#","X":["é"]}"#), "unknown-key")
    }),
    case("S3-CT04", SINCE_2025_2, Worker, |run| lend(run).map(|at_own_port| drop(release(run, at_own_port)))),
    case("S2-CT02", SINCE_2025_2, Worker, |run| on_loan(run, names_owner)),
    case("S3-CT05", SINCE_2025_2, Worker, |run| on_loan(run, |run| does_task(run, BORROWER))),
    case("S3-CT06", SINCE_2025_2, Worker, |run| release(run, lent(run)?)),
    case("R-BUSY", SINCE_2025_2, Worker, redirect_while_busy),
    case("S21-CT01", ONLY_2026_1, Worker, |run| require_discovery(run).and_then(|()| confirms_choice(run))),
    case("S21-CT04", ONLY_2026_1, Worker, |run| elects(run, ONE_MASTER)),
    case("S21-CT02", ONLY_2026_1, Worker, |run| elects(run, &[SECOND, FIRST, ("MASTER_3", Some(BORROWER))])),
    case("S21-CT05", ONLY_2026_1, Worker, |run| elects(run, &[("MASTER_0", None), FIRST])),
    case("S21-CT03", ONLY_2026_1, Worker, |run| elects(run, &[])),
    // The following cases may crash a fragile worker, or send it away for good.
    case("S3-CT09", ONLY_2026_1, Worker, ignores_unknown),
    case("R-SPLIT", SINCE_2025_2, Worker, split_task),
    case("R-SILENCE", ONLY_2026_1, Worker, |run| fake_masters(run)?.check_silent_master(run)),
    case("S2-CT05", SINCE_2025_2, Worker, fails_task),
    case("S3-CT08", SINCE_2025_2, Worker, dead_borrower),
    case("R-RECONNECT", SINCE_2025_2, Worker, reconnects),
];

const FIRST: (&str, Option<usize>) = ONE_MASTER[0];
const SECOND: (&str, Option<usize>) = ("MASTER_2", Some(BORROWER));

/// Fails if the worker introduces itself as a native worker and cannot run a classroom task. Some workers speak both
/// protocols, so a `SLOTS` field alone is not conclusive.
pub(super) fn rule_out_native(run: &CheckRun) -> CaseOutcome {
    let fakes = fake_masters(run)?;
    let first = fakes.unread.borrow().as_ref().map(|(.., first)| first.clone()).unwrap_or_default();
    if kind(&first) != "alive" || field(&first, "slots").is_null() {
        return Ok(());
    }
    let mut services = field(&first, "services").as_array().into_iter().flatten();
    let offers_query = services.any(|service| service == "query" || service["NAME"] == "query");
    let limit = if offers_query { run.options.wait } else { run.options.timeout };
    let Ok(Some((link, result))) = assign_task(run, HOME, TASK, limit) else { return Err(failed("native-worker")) };
    fakes.reply(run, &link, ack(&result));
    run.log.take();
    Ok(())
}

fn heartbeats(run: &CheckRun) -> CaseOutcome {
    let missing = match run.generation() {
        CheckedGeneration::Seed => failed("no-heartbeat"),
        _ if run.is_lenient() => not_applicable("heartbeat-optional"),
        _ => differs("no-heartbeat"),
    };
    let fakes = fake_masters(run)?;
    let heartbeat = poll_until(run.options.wait, || {
        if !run.can_yield() {
            fakes.wait_for(run, HOME, &["heartbeat"], Duration::ZERO)?;
        } else if fakes.heartbeat.borrow().is_none() && fakes.arrives_at(run, HOME, Duration::ZERO)? {
            run.yield_now()?;
        }
        Ok(fakes.heartbeat.borrow().clone())
    })?;
    heartbeat.map(|heartbeat| note_deviations(run, &heartbeat)).ok_or(missing)
}

/// Sends the worker a task and waits for the result. A NUL in `task` inserts a delay between writes.
fn assign_task(run: &CheckRun, master: usize, task: &str, limit: Duration) -> CaseOutcome<Option<(JsonLink, Value)>> {
    let (link, request) = fake_masters(run)?.next_work_request(run, master)?;
    if field(&request, "worker_uuid worker_id").is_null() {
        run.note(failed("missing-key").with("WORKER_UUID"));
    }
    let has_owner_key = ["SERVER_UUID", "server_uuid"].iter().any(|key| request.get(key).is_some());
    if has_owner_key && text(&request, "server_uuid").is_empty() {
        run.note(differs("empty-owner"));
    }
    link.send_raw(&if run.style.get().is_lower() { task.to_lowercase() } else { task.to_owned() });
    fake_masters(run)?.wait_for(run, master, &["result"], limit)
}

fn expect_result(run: &CheckRun, master: usize, task: &str, mistake: &'static str) -> CaseOutcome {
    let (link, result) = assign_task(run, master, task, run.options.wait)?.ok_or(failed(mistake))?;
    fake_masters(run).map(|fakes| fakes.reply(run, &link, ack(&result)))
}

fn does_task(run: &CheckRun, master: usize) -> CaseOutcome {
    let fakes = fake_masters(run)?;
    expect_result(run, master, TASK, "no-result").or_else(|finding| {
        require(finding.key == "no-result" && !fakes.pulls.replace(true), finding.clone())?;
        fakes.pulls.set(fakes.arrives_at(run, master, run.options.timeout * 2)?);
        if fakes.pulls.get() { expect_result(run, master, TASK, "no-result") } else { Err(finding) }
    })
}

fn ready(run: &CheckRun) -> CaseOutcome {
    does_task(run, HOME).map_err(CaseFinding::into_not_reached)
}

fn does_task_variant(run: &CheckRun, task: &str, mistake: &'static str) -> CaseOutcome {
    ready(run)?;
    run.log.take();
    expect_result(run, HOME, task, mistake)
}

fn split_task(run: &CheckRun) -> CaseOutcome {
    does_task_variant(run, &TASK.replace(',', ",\0"), "split-line")?;
    // A worker that reports a result for any input (`stray-result` in an earlier case) would pass without having parsed
    // the split line.
    require(run.is_new(&differs("stray-result")), not_reached("stray-result"))
}

/// Answers a request for work with `message`, and checks that the worker asks again. If it does not, the finding
/// `mistake` is reported. Returns whether the worker keeps its connection.
fn continues_after(run: &CheckRun, message: Value, mistake: &'static str) -> CaseOutcome<bool> {
    let fakes = fake_masters(run)?;
    let (first, _) = fakes.next_work_request(run, HOME)?;
    first.send(&run.style.get().write(message));
    let is_kept = fakes.keeps_connection(run, &first)?;
    let Ok((link, request)) = fakes.next_work_request(run, HOME) else {
        return run.mistake_of_2026(mistake).map(|()| true);
    };
    fakes.unread.replace(Some((HOME, link, request)));
    Ok(is_kept)
}

/// Checks that an unknown message type is ignored. Closing the connection counts as a dialect difference and not a
/// failure, as it does for masters. Some workers close it after every answer.
fn ignores_unknown(run: &CheckRun) -> CaseOutcome {
    let is_kept = continues_after(run, master::unknown_type(run), "stops")?;
    require(is_kept || !continues_after(run, json!({"TASK": "NO_TASK"}), "stops")?, differs("unknown-type"))
}

fn fails_task(run: &CheckRun) -> CaseOutcome {
    let result = assign_task(run, HOME, "{\"TASK\":\"QUERY\",\"USER\":\"\"}\n", run.options.timeout * 2)?;
    let (link, result) = result.ok_or(not_reached("no-failure"))?;
    fake_masters(run)?.reply(run, &link, ack(&result));
    require(text(&result, "status") == "nok", not_reached("no-failure"))
}

fn reconnects(run: &CheckRun) -> CaseOutcome {
    let fakes = fake_masters(run)?;
    let mut count = 0;
    fakes.next_work_request(run, HOME)?.0.close();
    if !fakes.arrives_at(run, HOME, run.options.wait)? {
        return run.mistake_of_2026("no-reconnect");
    }
    let storm = poll_until(DISCOVERY_WINDOW, || {
        count += fakes.wait_for(run, HOME, &["alive"], Duration::ZERO)?.map(|(link, _)| link.close()).map_or(0, |()| 1);
        Ok((count >= FLOOD_THRESHOLD).then_some(()))
    })?;
    require(storm.is_none(), failed("no-pause"))
}

/// Whether the worker presents itself as borrowed in this request.
fn is_borrowed_request(fakes: &FakeMasters, request: &Value) -> bool {
    kind(request) == "register" || !fakes.always_names_master.get() && !text(request, "server_uuid").is_empty()
}

/// Sends a move command, as the answer to a request or to the worker's own port. Returns whether the worker arrives at
/// the other master.
fn obeys_move(run: &CheckRun, from: usize, at_own_port: bool, command: &Value) -> CaseOutcome<bool> {
    let fakes = fake_masters(run)?;
    let CheckOptions { timeout, wait, .. } = run.options;
    let link = match fakes.port.get().filter(|_| at_own_port) {
        Some(port) => JsonLink::connect(port, timeout, &run.log).ok(),
        None if at_own_port => None,
        None => Some(fakes.next_work_request(run, from)?.0),
    };
    let Some(link) = link else { return Ok(false) };
    let old_channel = fakes.requests[from].borrow().as_ref().map(|(link, _)| link.channel);
    link.send(command);
    let start = Instant::now();
    let mut requests = 0;
    // A worker may sleep before it moves, so wait for its next requests to see where it is.
    let has_arrived = poll_until(if fakes.passive.get() { timeout * 2 } else { timeout * 2 + wait }, || {
        let Some((master, link, message)) = fakes.next(run)? else { return Ok(None) };
        let is_request = matches!(kind(&message), "alive" | "register");
        // A lent worker may still send heartbeats to its home master, but any message to the borrower shows that it has
        // moved.
        if master != from && (is_request || master == BORROWER) {
            fakes.unread.replace(Some((master, link, message)));
            return Ok(Some(true));
        }
        if !is_request {
            return Ok(None);
        }
        if master == HOME && is_borrowed_request(&fakes, &message) {
            link.send(&run.style.get().release(KeySet::Extended, run.uuid(), fakes.address(run, HOME)));
            return Err(not_reached(if old_channel == Some(link.channel) { "keeps-connection" } else { "keeps-port" }));
        }
        requests += 1;
        let has_ignored = start.elapsed() >= timeout * 2 || requests > 2 && start.elapsed() >= timeout / 2;
        if has_ignored {
            fakes.unread.replace(Some((master, link, message)));
        } else {
            fakes.reply(run, &link, json!({"TASK": "NO_TASK"}));
        }
        Ok(has_ignored.then_some(false))
    })?;
    Ok(has_arrived == Some(true))
}

/// A way of sending a redirect: the message style, the key set, and whether it goes to the worker's own port.
type RedirectForm = (MessageStyle, KeySet, bool);

/// The ways of sending a redirect, with the official ones first. Each message style is tried twice, since a worker may
/// miss a command.
fn redirect_forms(run: &CheckRun) -> Vec<RedirectForm> {
    let own = run.style.get();
    let other = if own.is_older() { own.newer() } else { own.older() };
    let mut forms =
        vec![(own, KeySet::Official), (own, KeySet::Extended), (other, KeySet::Official), (other, KeySet::Extended)];
    if run.is_generation_guessed.get() {
        forms.swap(1, 2);
    }
    if !own.is_lower() {
        forms.extend([(MessageStyle::Upper, KeySet::Official), (MessageStyle::Upper, KeySet::Extended)]);
    }
    forms.into_iter().flat_map(|(style, keys)| [(style, keys, false), (style, keys, true)]).collect()
}

/// Redirects the worker, trying each known form until one works. Returns whether commands must go to the worker's own
/// port.
fn lend(run: &CheckRun) -> CaseOutcome<bool> {
    let fakes = fake_masters(run)?;
    let known = run.fixture(|| Ok(RefCell::new(None::<CaseOutcome<RedirectForm>>)))?;
    let forms = match known.borrow().clone() {
        Some(Err(cause)) if run.repeat_number() == 0 => return Err(cause),
        // Try twice, because a worker may miss one command.
        Some(Ok(form)) => vec![form; 2],
        _ => redirect_forms(run),
    };
    fakes.open(run, BORROWER, None)?;
    let obeyed = forms.into_iter().find_map(|form @ (style, keys, at_own_port)| {
        let command = style.redirect(keys, run.uuid(), fakes.address(run, BORROWER));
        obeys_move(run, HOME, at_own_port, &command).map(|has_arrived| has_arrived.then_some(form)).transpose()
    });
    let obeyed = obeyed.unwrap_or_else(|| match *known.borrow() {
        Some(Ok(_)) => Err(not_reached("stays-this-time")),
        _ => Err(run.unless_guessed(failed("stays-home"))),
    });
    if !matches!(*known.borrow(), Some(Ok(_))) {
        known.replace(Some(obeyed.clone()));
    }
    let (style, keys, at_own_port) = obeyed?;
    if !run.is_generation_guessed.get() && style.is_older() != (run.generation() == CheckedGeneration::G2025_2) {
        run.note(differs("other-message").with(if style.is_older() { "TASK=REDIRECT" } else { "command_redirect" }));
    }
    run.style.set(style);
    run.keys.set(keys);
    if at_own_port {
        run.note(differs("dialled"));
    }
    answer_registration(run).map(|()| at_own_port)
}

/// Calls [`lend`] to prepare a case that needs a lent worker. Its findings are discarded, because another case checks
/// the redirect and the registration.
fn lent(run: &CheckRun) -> CaseOutcome<bool> {
    let lent = lend(run).map_err(CaseFinding::into_not_reached)?;
    run.notes.borrow_mut().clear();
    Ok(lent)
}

/// Answers a redirected worker's registration, in the form that most workers accept.
fn answer_registration(run: &CheckRun) -> CaseOutcome {
    let fakes = fake_masters(run)?;
    if run.style.get().is_older() {
        return Ok(());
    }
    let (link, first) = fakes.next_work_request(run, BORROWER)?;
    let idle = json!({"TASK": "NO_TASK"});
    if kind(&first) != "register" {
        fakes.reply(run, &link, idle);
        let late = fakes.wait_for(run, BORROWER, &["register"], run.options.timeout)?;
        match late {
            Some((link, register)) => link.send(&ack(&register)),
            None => run.note(if run.is_lenient() { differs("no-register") } else { failed("no-register") }),
        }
        return Ok(());
    }
    run.is_generation_guessed.set(false);
    if address(&first, "original_master").is_some_and(|owner| owner.port != fakes.address(run, HOME).port()) {
        run.note(failed("wrong-way-home").with(fakes.address(run, HOME)));
    }
    if fakes.arrives_at(run, BORROWER, SHORT_DELAY)? {
        // The worker has sent another message before its registration was answered. Report that only for an ALIVE: a
        // second registration is just a retry.
        if fakes.unread.borrow().as_ref().is_some_and(|(.., next)| kind(next) == "alive") {
            run.note(differs("asks-before-answer"));
        }
    } else {
        fakes.reply(
            run,
            &link,
            if field(&first, "worker_address original_master_id").is_null() { idle } else { ack(&first) },
        );
    }
    Ok(())
}

fn release(run: &CheckRun, at_own_port: bool) -> CaseOutcome {
    let fakes = fake_masters(run)?;
    let obeys = |keys| {
        obeys_move(run, BORROWER, at_own_port, &run.style.get().release(keys, run.uuid(), fakes.address(run, HOME)))
    };
    let home = obeys(run.keys.get()).and_then(|has_arrived| Ok(has_arrived || obeys(KeySet::Extended)?));
    fakes.masters[BORROWER].take();
    if home != Ok(true) && !fakes.arrives_at(run, HOME, run.options.wait)? {
        run.note(run.block_later_cases(failed("ignores-release")));
    }
    require(home?, failed("ignores-release"))
}

fn on_loan(run: &CheckRun, play: fn(&CheckRun) -> CaseOutcome) -> CaseOutcome {
    let at_own_port = lent(run)?;
    (play(run), release(run, at_own_port)).0
}

fn names_owner(run: &CheckRun) -> CaseOutcome {
    let (link, request) = fake_masters(run)?.next_work_request(run, BORROWER)?;
    fake_masters(run)?.reply(run, &link, json!({"TASK": "NO_TASK"}));
    let named = kind(&request) == "register" || !text(&request, "server_uuid task").is_empty();
    if named { Ok(()) } else { run.mistake_of_2026("no-owner") }
}

fn redirect_while_busy(run: &CheckRun) -> CaseOutcome {
    let fakes = fake_masters(run)?;
    let at_own_port = lent(run)?;
    release(run, at_own_port).map_err(CaseFinding::into_not_reached)?;
    require(!at_own_port, not_applicable("dialled"))?;
    fakes.open(run, BORROWER, None)?;
    let (link, result) = assign_task(run, HOME, TASK, run.options.wait)?.ok_or(not_reached("no-result"))?;
    link.send(&run.style.get().redirect(run.keys.get(), run.uuid(), fakes.address(run, BORROWER)));
    sleep(SHORT_DELAY);
    fakes.reply(run, &link, ack(&result));
    require(fakes.arrives_at(run, BORROWER, run.options.timeout * 2)?, differs("missed-redirect"))?;
    answer_registration(run)?;
    run.notes.take();
    release(run, at_own_port)
}

fn dead_borrower(run: &CheckRun) -> CaseOutcome {
    let fakes = fake_masters(run)?;
    lent(run).and_then(|_| fakes.next_work_request(run, BORROWER)).map_err(CaseFinding::into_not_reached)?;
    fakes.masters[BORROWER].take();
    if fakes.arrives_at(run, HOME, run.options.wait + SPEC_TIMEOUT)? {
        return Ok(());
    }
    run.mistake_of_2026(run.block_later_cases(failed("stays-away")).key)
}

fn require_discovery(run: &CheckRun) -> CaseOutcome {
    require(fake_masters(run)?.discovery_requests.get() > 0, not_reached("needs-discovery"))
}

fn confirms_choice(run: &CheckRun) -> CaseOutcome {
    let fakes = fake_masters(run)?;
    require(fakes.arrives_at(run, HOME, run.options.wait)? || heartbeats(run).is_ok(), failed("no-request"))?;
    require(fakes.elected.get(), differs("other-keys").with("TYPE=ELECTION_ACK"))
}

/// Replaces the worker's home master with one on a new port, and answers the worker's next discovery request with
/// `replies`. The worker must choose the new home master.
fn elects(run: &CheckRun, replies: &'static [(&str, Option<usize>)]) -> CaseOutcome {
    let fakes = require_discovery(run).and_then(|()| fake_masters(run))?;
    fakes.next_work_request(run, HOME)?;
    let searches = || {
        let before = fakes.discovery_requests.get();
        let again = poll_until(run.options.wait, || {
            fakes.next(run).map(|_| (fakes.discovery_requests.get() > before).then_some(()))
        })?;
        again.ok_or_else(|| run.block_later_cases(failed("no-new-search")))
    };
    fakes.replies.set(replies);
    fakes.open(run, HOME, None).and(fakes.open(run, BORROWER, None))?;
    if replies.is_empty() {
        let before = searches().map(|()| fakes.discovery_requests.get())?;
        fakes.wait_for(run, HOME, &[], DISCOVERY_WINDOW)?;
        (fakes.discovery_requests.get() > before + 2 * FLOOD_THRESHOLD).then(|| run.note(failed("no-pause")));
        fakes.replies.set(ONE_MASTER);
    }
    searches()?;
    let choice = poll_until(run.options.wait, || fakes.next(run))?;
    fakes.unread.replace(choice.clone());
    fakes.replies.set(ONE_MASTER);
    fakes.masters[BORROWER].take();
    require(choice.is_some_and(|(master, ..)| master == HOME), failed("wrong-choice"))
}

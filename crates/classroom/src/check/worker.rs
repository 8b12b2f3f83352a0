//! The cases for a worker before 2026/2. Each leaves the worker at home.

use std::thread::sleep;

use serde_json::json;

use super::Role::Worker;
use super::dialect::{Keys, Style, ack, address, compare, field, kind, text};
use super::stage::{AWAY, HOME, ONE_MASTER, Stage, stage};
use super::*;

/// This many connections or searches within [`WINDOW`] show that the worker does not pause.
const STORM: u32 = 15;
/// How long a worker collects replies to a search.
const WINDOW: Duration = Duration::from_secs(3);
const TASK: &str = "{\"TASK\":\"QUERY\",\"USER\":\"11111111111\"}\n";

pub(super) const CASES: &[Case] = &[
    case("S1", &[Generation::Seed, Generation::G2026_1], Worker, heartbeats),
    case("S2-CT01", SINCE_2025_2, Worker, |run| does_task(run, HOME)),
    case("S2-CT03", SINCE_2025_2, Worker, |run| goes_on(run, json!({"TASK": "NO_TASK"}), "stops").map(drop)),
    case("S2-CT04", SINCE_2025_2, Worker, |run| ready(run).and_then(|()| result(run, HOME, TASK, "stops"))),
    case("R-EXTRA", SINCE_2025_2, Worker, |run| shaped(run, &TASK.replace('}', r#","X":["é"]}"#), "unknown-key")),
    case("S3-CT04", SINCE_2025_2, Worker, |run| lend(run).map(|dial| drop(release(run, dial)))),
    case("S2-CT02", SINCE_2025_2, Worker, |run| on_loan(run, names_owner)),
    case("S3-CT05", SINCE_2025_2, Worker, |run| on_loan(run, |run| does_task(run, AWAY))),
    case("S3-CT06", SINCE_2025_2, Worker, |run| release(run, lent(run)?)),
    case("R-BUSY", SINCE_2025_2, Worker, busy),
    case("S21-CT01", ONLY_2026_1, Worker, |run| searching(run).and_then(|()| confirms_choice(run))),
    case("S21-CT04", ONLY_2026_1, Worker, |run| elects(run, ONE_MASTER)),
    case("S21-CT02", ONLY_2026_1, Worker, |run| elects(run, &[SECOND, FIRST, ("MASTER_3", Some(AWAY))])),
    case("S21-CT05", ONLY_2026_1, Worker, |run| elects(run, &[("MASTER_0", None), FIRST])),
    case("S21-CT03", ONLY_2026_1, Worker, |run| elects(run, &[])),
    // These may end a fragile program, or lose it.
    case("S3-CT09", ONLY_2026_1, Worker, ignores_unknown),
    case("R-SPLIT", SINCE_2025_2, Worker, split_task),
    case("R-SILENCE", ONLY_2026_1, Worker, |run| stage(run)?.falls_silent(run)),
    case("S2-CT05", SINCE_2025_2, Worker, fails_task),
    case("S3-CT08", SINCE_2025_2, Worker, dead_borrower),
    case("R-RECONNECT", SINCE_2025_2, Worker, reconnects),
];

const FIRST: (&str, Option<usize>) = ONE_MASTER[0];
const SECOND: (&str, Option<usize>) = ("MASTER_2", Some(AWAY));

/// Fails if the worker's first line is that of a native worker, and it does not do a classroom task. Some workers speak
/// both protocols, so `SLOTS` alone proves nothing.
pub(super) fn rule_out_native(run: &Run) -> Outcome {
    let stage = stage(run)?;
    let first = stage.unread.borrow().as_ref().map(|(.., first)| first.clone()).unwrap_or_default();
    if kind(&first) != "alive" || field(&first, "slots").is_null() {
        return Ok(());
    }
    let mut services = field(&first, "services").as_array().into_iter().flatten();
    let offers_query = services.any(|service| service == "query" || service["NAME"] == "query");
    let limit = if offers_query { run.options.wait } else { run.options.timeout };
    let Ok(Some((link, result))) = unconfirmed(run, HOME, TASK, limit) else { return Err(failed("native-worker")) };
    stage.reply(run, &link, ack(&result));
    run.log.take();
    Ok(())
}

fn heartbeats(run: &Run) -> Outcome {
    let missing = match run.generation() {
        Generation::Seed => failed("no-heartbeat"),
        _ if run.is_lenient() => not_applicable("heartbeat-optional"),
        _ => differs("no-heartbeat"),
    };
    let stage = stage(run)?;
    let heartbeat = within(run.options.wait, || {
        if !run.has_company() {
            stage.until(run, HOME, &["heartbeat"], Duration::ZERO)?;
        } else if stage.heartbeat.borrow().is_none() && stage.comes(run, HOME, Duration::ZERO)? {
            run.meanwhile()?;
        }
        Ok(stage.heartbeat.borrow().clone())
    })?;
    heartbeat.map(|heartbeat| compare(run, &heartbeat)).ok_or(missing)
}

/// Gives the worker a task, in which NUL stands for a pause, and waits for the result.
fn unconfirmed(run: &Run, master: usize, task: &str, limit: Duration) -> Outcome<Option<(Link, Value)>> {
    let (link, request) = stage(run)?.turn(run, master)?;
    if field(&request, "worker_uuid worker_id").is_null() {
        run.note(failed("missing-key").with("WORKER_UUID"));
    }
    let has_owner_key = ["SERVER_UUID", "server_uuid"].iter().any(|key| request.get(key).is_some());
    if has_owner_key && text(&request, "server_uuid").is_empty() {
        run.note(differs("empty-owner"));
    }
    link.send_raw(&if run.style.get().is_lower() { task.to_lowercase() } else { task.to_owned() });
    stage(run)?.until(run, master, &["result"], limit)
}

fn result(run: &Run, master: usize, task: &str, mistake: &'static str) -> Outcome {
    let (link, result) = unconfirmed(run, master, task, run.options.wait)?.ok_or(failed(mistake))?;
    stage(run).map(|stage| stage.reply(run, &link, ack(&result)))
}

fn does_task(run: &Run, master: usize) -> Outcome {
    let stage = stage(run)?;
    result(run, master, TASK, "no-result").or_else(|finding| {
        require(finding.key == "no-result" && !stage.pulls.replace(true), finding.clone())?;
        stage.pulls.set(stage.comes(run, master, run.options.timeout * 2)?);
        if stage.pulls.get() { result(run, master, TASK, "no-result") } else { Err(finding) }
    })
}

fn ready(run: &Run) -> Outcome {
    does_task(run, HOME).map_err(Finding::blocks)
}

fn shaped(run: &Run, task: &str, mistake: &'static str) -> Outcome {
    ready(run)?;
    run.log.take();
    result(run, HOME, task, mistake)
}

fn split_task(run: &Run) -> Outcome {
    shaped(run, &TASK.replace(',', ",\0"), "split-line")?;
    // A worker that reports a result for any line need not have understood this one.
    require(run.is_new(&differs("stray-result")), not_reached("stray-result"))
}

/// Answers a request for work with `message`. Returns whether the worker keeps its connection.
fn goes_on(run: &Run, message: Value, mistake: &'static str) -> Outcome<bool> {
    let stage = stage(run)?;
    let (first, _) = stage.turn(run, HOME)?;
    first.send(&run.style.get().write(message));
    let is_kept = stage.keeps(run, &first)?;
    let Ok((link, request)) = stage.turn(run, HOME) else { return run.mistake_of_2026(mistake).map(|()| true) };
    stage.unread.replace(Some((HOME, link, request)));
    Ok(is_kept)
}

/// As for a master, the end of the connection is only a habit. Some workers end it after every answer.
fn ignores_unknown(run: &Run) -> Outcome {
    let is_kept = goes_on(run, master::unknown_type(run), "stops")?;
    require(is_kept || !goes_on(run, json!({"TASK": "NO_TASK"}), "stops")?, differs("unknown-type"))
}

fn fails_task(run: &Run) -> Outcome {
    let result = unconfirmed(run, HOME, "{\"TASK\":\"QUERY\",\"USER\":\"\"}\n", run.options.timeout * 2)?;
    let (link, result) = result.ok_or(not_reached("no-failure"))?;
    stage(run)?.reply(run, &link, ack(&result));
    require(text(&result, "status") == "nok", not_reached("no-failure"))
}

fn reconnects(run: &Run) -> Outcome {
    let stage = stage(run)?;
    let mut count = 0;
    stage.turn(run, HOME)?.0.close();
    if !stage.comes(run, HOME, run.options.wait)? {
        return run.mistake_of_2026("no-reconnect");
    }
    let storm = within(WINDOW, || {
        count += stage.until(run, HOME, &["alive"], Duration::ZERO)?.map(|(link, _)| link.close()).map_or(0, |()| 1);
        Ok((count >= STORM).then_some(()))
    })?;
    require(storm.is_none(), failed("no-pause"))
}

/// Whether this request is that of a borrowed worker.
fn is_as_guest(stage: &Stage, request: &Value) -> bool {
    kind(request) == "register" || !stage.always_names_master.get() && !text(request, "server_uuid").is_empty()
}

/// Gives an order as the answer to a request, or at the worker's own port. Returns whether it comes to the other
/// master.
fn moves(run: &Run, from: usize, dial: bool, order: &Value) -> Outcome<bool> {
    let stage = stage(run)?;
    let Options { timeout, wait, .. } = run.options;
    let link = match stage.port.get().filter(|_| dial) {
        Some(port) => Link::connect(port, timeout, &run.log).ok(),
        None if dial => None,
        None => Some(stage.turn(run, from)?.0),
    };
    let Some(link) = link else { return Ok(false) };
    let old_channel = stage.requests[from].borrow().as_ref().map(|(link, _)| link.channel);
    link.send(order);
    let start = Instant::now();
    let mut requests = 0;
    // A worker may sleep before it obeys. Only its next requests show where it is.
    let has_come = within(if stage.passive.get() { timeout * 2 } else { timeout * 2 + wait }, || {
        let Some((master, link, message)) = stage.next(run)? else { return Ok(None) };
        let is_request = matches!(kind(&message), "alive" | "register");
        // An owner may get heartbeats during a loan, but whatever reaches the borrower shows that the worker obeys.
        if master != from && (is_request || master == AWAY) {
            stage.unread.replace(Some((master, link, message)));
            return Ok(Some(true));
        }
        if !is_request {
            return Ok(None);
        }
        if master == HOME && is_as_guest(&stage, &message) {
            link.send(&run.style.get().release(Keys::OfTeams, run.uuid(), stage.address(run, HOME)));
            return Err(not_reached(if old_channel == Some(link.channel) { "keeps-connection" } else { "keeps-port" }));
        }
        requests += 1;
        let has_ignored = start.elapsed() >= timeout * 2 || requests > 2 && start.elapsed() >= timeout / 2;
        if has_ignored {
            stage.unread.replace(Some((master, link, message)));
        } else {
            stage.reply(run, &link, json!({"TASK": "NO_TASK"}));
        }
        Ok(has_ignored.then_some(false))
    })?;
    Ok(has_come == Some(true))
}

/// A form of redirect, and whether it goes to the worker's own port.
type Way = (Style, Keys, bool);

/// The forms of redirect, with those of the plan first. Each style has two, since a worker may miss an order.
fn ways(run: &Run) -> Vec<Way> {
    let own = run.style.get();
    let other = if own.is_older() { own.newer() } else { own.older() };
    let mut forms = vec![(own, Keys::OfPlan), (own, Keys::OfTeams), (other, Keys::OfPlan), (other, Keys::OfTeams)];
    if run.guessed.get() {
        forms.swap(1, 2);
    }
    if !own.is_lower() {
        forms.extend([(Style::Upper, Keys::OfPlan), (Style::Upper, Keys::OfTeams)]);
    }
    forms.into_iter().flat_map(|(style, keys)| [(style, keys, false), (style, keys, true)]).collect()
}

/// Sends the worker away, in each known way until one works. Returns whether it has to be dialled.
fn lend(run: &Run) -> Outcome<bool> {
    let stage = stage(run)?;
    let known = run.keep(|| Ok(RefCell::new(None::<Outcome<Way>>)))?;
    let ways = match known.borrow().clone() {
        Some(Err(cause)) if run.repeat_number() == 0 => return Err(cause),
        // A worker may miss one order.
        Some(Ok(way)) => vec![way; 2],
        _ => ways(run),
    };
    stage.open(run, AWAY, None)?;
    let obeyed = ways.into_iter().find_map(|way @ (style, keys, dial)| {
        let order = style.redirect(keys, run.uuid(), stage.address(run, AWAY));
        moves(run, HOME, dial, &order).map(|has_come| has_come.then_some(way)).transpose()
    });
    let obeyed = obeyed.unwrap_or_else(|| match *known.borrow() {
        Some(Ok(_)) => Err(not_reached("stays-this-time")),
        _ => Err(run.unless_guessed(failed("stays-home"))),
    });
    if !matches!(*known.borrow(), Some(Ok(_))) {
        known.replace(Some(obeyed.clone()));
    }
    let (style, keys, dial) = obeyed?;
    if !run.guessed.get() && style.is_older() != (run.generation() == Generation::G2025_2) {
        run.note(differs("other-message").with(if style.is_older() { "TASK=REDIRECT" } else { "command_redirect" }));
    }
    run.style.set(style);
    run.keys.set(keys);
    if dial {
        run.note(differs("dialled"));
    }
    welcome(run).map(|()| dial)
}

/// [`lend`] as a precondition. What is wrong with the registration has a case of its own.
fn lent(run: &Run) -> Outcome<bool> {
    let lent = lend(run).map_err(Finding::blocks)?;
    run.notes.borrow_mut().clear();
    Ok(lent)
}

/// Answers the registration of a worker that has come, in the way that the most workers understand.
fn welcome(run: &Run) -> Outcome {
    let stage = stage(run)?;
    if run.style.get().is_older() {
        return Ok(());
    }
    let (link, first) = stage.turn(run, AWAY)?;
    let idle = json!({"TASK": "NO_TASK"});
    if kind(&first) != "register" {
        stage.reply(run, &link, idle);
        let late = stage.until(run, AWAY, &["register"], run.options.timeout)?;
        match late {
            Some((link, register)) => link.send(&ack(&register)),
            None => run.note(if run.is_lenient() { differs("no-register") } else { failed("no-register") }),
        }
        return Ok(());
    }
    run.guessed.set(false);
    if address(&first, "original_master").is_some_and(|owner| owner.port != stage.address(run, HOME).port()) {
        run.note(failed("wrong-way-home").with(stage.address(run, HOME)));
    }
    if stage.comes(run, AWAY, MOMENT)? {
        // A worker that registers again has only tired of waiting.
        if stage.unread.borrow().as_ref().is_some_and(|(.., next)| kind(next) == "alive") {
            run.note(differs("asks-before-answer"));
        }
    } else {
        stage.reply(
            run,
            &link,
            if field(&first, "worker_address original_master_id").is_null() { idle } else { ack(&first) },
        );
    }
    Ok(())
}

fn release(run: &Run, dial: bool) -> Outcome {
    let stage = stage(run)?;
    let obeys = |keys| moves(run, AWAY, dial, &run.style.get().release(keys, run.uuid(), stage.address(run, HOME)));
    let home = obeys(run.keys.get()).and_then(|has_come| Ok(has_come || obeys(Keys::OfTeams)?));
    stage.masters[AWAY].take();
    if home != Ok(true) && !stage.comes(run, HOME, run.options.wait)? {
        run.note(run.give_up(failed("ignores-release")));
    }
    require(home?, failed("ignores-release"))
}

fn on_loan(run: &Run, play: fn(&Run) -> Outcome) -> Outcome {
    let dial = lent(run)?;
    (play(run), release(run, dial)).0
}

fn names_owner(run: &Run) -> Outcome {
    let (link, request) = stage(run)?.turn(run, AWAY)?;
    stage(run)?.reply(run, &link, json!({"TASK": "NO_TASK"}));
    let named = kind(&request) == "register" || !text(&request, "server_uuid task").is_empty();
    if named { Ok(()) } else { run.mistake_of_2026("no-owner") }
}

fn busy(run: &Run) -> Outcome {
    let stage = stage(run)?;
    let dial = lent(run)?;
    release(run, dial).map_err(Finding::blocks)?;
    require(!dial, not_applicable("dialled"))?;
    stage.open(run, AWAY, None)?;
    let (link, result) = unconfirmed(run, HOME, TASK, run.options.wait)?.ok_or(not_reached("no-result"))?;
    link.send(&run.style.get().redirect(run.keys.get(), run.uuid(), stage.address(run, AWAY)));
    sleep(MOMENT);
    stage.reply(run, &link, ack(&result));
    require(stage.comes(run, AWAY, run.options.timeout * 2)?, differs("missed-redirect"))?;
    welcome(run)?;
    run.notes.take();
    release(run, dial)
}

fn dead_borrower(run: &Run) -> Outcome {
    let stage = stage(run)?;
    lent(run).and_then(|_| stage.turn(run, AWAY)).map_err(Finding::blocks)?;
    stage.masters[AWAY].take();
    if stage.comes(run, HOME, run.options.wait + PLAN_TIMEOUT)? {
        return Ok(());
    }
    run.mistake_of_2026(run.give_up(failed("stays-away")).key)
}

fn searching(run: &Run) -> Outcome {
    require(stage(run)?.searches.get() > 0, not_reached("needs-discovery"))
}

fn confirms_choice(run: &Run) -> Outcome {
    let stage = stage(run)?;
    require(stage.comes(run, HOME, run.options.wait)? || heartbeats(run).is_ok(), failed("no-request"))?;
    require(stage.elected.get(), differs("other-keys").with("TYPE=ELECTION_ACK"))
}

/// The master dies. The next search gets these replies, and must lead to the new home.
fn elects(run: &Run, replies: &'static [(&str, Option<usize>)]) -> Outcome {
    let stage = searching(run).and_then(|()| stage(run))?;
    stage.turn(run, HOME)?;
    let searches = || {
        let before = stage.searches.get();
        let again =
            within(run.options.wait, || stage.next(run).map(|_| (stage.searches.get() > before).then_some(())))?;
        again.ok_or_else(|| run.give_up(failed("no-new-search")))
    };
    stage.replies.set(replies);
    stage.open(run, HOME, None).and(stage.open(run, AWAY, None))?;
    if replies.is_empty() {
        let before = searches().map(|()| stage.searches.get())?;
        stage.until(run, HOME, &[], WINDOW)?;
        (stage.searches.get() > before + 2 * STORM).then(|| run.note(failed("no-pause")));
        stage.replies.set(ONE_MASTER);
    }
    searches()?;
    let choice = within(run.options.wait, || stage.next(run))?;
    stage.unread.replace(choice.clone());
    stage.replies.set(ONE_MASTER);
    stage.masters[AWAY].take();
    require(choice.is_some_and(|(master, ..)| master == HOME), failed("wrong-choice"))
}

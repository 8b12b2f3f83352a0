//! Finds out which generation and style a program speaks. Unusual lines are sent only if the official one gets no quick
//! answer.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::caller::Caller;
use super::dialect::{Keys, Style, field, kind, without_address};
use super::{Generation, MOMENT, Outcome, Role, Run, course, failed, master, object, peer, stage, within, worker};
use crate::socket::{Link, TICK};

/// Sends each line on a connection of its own: the first at once, and the others if that has no quick answer. Returns
/// the answer that `counts` to the earliest line, with the index of that line.
pub(super) fn probe(
    run: &Run,
    port: SocketAddr,
    lines: &[Value],
    counts: impl Fn(usize, &Value) -> bool,
) -> Outcome<Option<(usize, Value)>> {
    let timeout = run.options.timeout;
    let mut links = Vec::new();
    let mut found: Option<(usize, Value)> = None;
    let mut listen = |links: &mut Vec<(usize, Link)>, limit, is_enough: bool| {
        within(limit, || {
            links.retain(|(at, link)| match object(link.receive(TICK)) {
                Ok(answer) if counts(*at, &answer) && found.as_ref().is_none_or(|best| *at < best.0) => {
                    found = Some((*at, answer));
                    false
                }
                heard => heard.is_err_and(|finding| finding.key == "no-answer"),
            });
            links.retain(|(at, _)| found.as_ref().is_none_or(|best| *at < best.0));
            Ok((links.is_empty() || is_enough && found.is_some()).then_some(()))
        })
        .map(|_| found.is_some())
    };
    let send = |at: usize| run.connect_to(port).inspect(|link| link.send(&lines[at])).map(|link| (at, link));
    links.push(send(0)?);
    if !listen(&mut links, timeout / 5, true)? {
        let start = Instant::now();
        links.extend((1..lines.len()).map(send).collect::<Outcome<Vec<_>>>()?);
        if listen(&mut links, timeout, true)? {
            // A slow program may answer several lines, in any order.
            listen(&mut links, timeout.min(start.elapsed() * 2 + MOMENT), false)?;
        } else {
            // A program that serves one connection at a time gets to the next line only now.
            for (_, link) in links.iter() {
                link.stop_sending();
            }
            listen(&mut links, timeout / 5, false)?;
        }
    }
    Ok(found)
}

/// Whether the message has an envelope of 2026/2.
pub(super) fn is_strict(message: &Value) -> bool {
    message.get("version").is_some() && message.get("source").is_some() || course::is_first_exercise(message)
}

/// The smallest number of workers for which the master answers a request for help, if it answers any.
struct Smallest(Option<usize>);

/// What [`loans`] has found, if it has been called and has found loans.
pub(super) fn known_loans(run: &Run) -> Option<usize> {
    run.keep::<Smallest>(|| Err(failed("no-loans"))).ok()?.0
}

/// Sets the style of loans, and returns the smallest number of workers for which a request is answered.
pub(super) fn loans(run: &Run) -> Outcome<usize> {
    let smallest = run.keep(|| {
        let from = peer::desk(run)?.address(run);
        let own = run.style.get();
        // A request for no workers moves none at most masters.
        let mut tries = vec![(own, 0, Keys::OfPlan), (own, 1, Keys::OfPlan), (own, 1, Keys::OfTeams)];
        if own.is_older() {
            // Its request has no number.
            tries.remove(0);
        } else {
            tries.push((Style::Upper, 1, Keys::OfTeams));
        }
        if run.guessed.get() {
            tries.extend([Keys::OfPlan, Keys::OfTeams].map(|keys| (own.older(), 1, keys)));
        }
        let help = |(style, count, keys): &(Style, usize, Keys)| style.help(*keys, run.uuid(), from, *count, 150);
        let mut lines: Vec<_> = tries.iter().map(help).collect();
        // The plan's example has no address, and a strict master may ignore a request that has one.
        let bare = if own.is_older() { 0..0 } else { 2..4 };
        for at in bare.clone() {
            let plain = tries[at - bare.start];
            tries.insert(at, plain);
            lines.insert(at, without_address(help(&plain)));
        }
        // A refusal in another form is how some programs answer every line that they do not know.
        let keys = |at: usize| if tries[at].0.is_older() { "response task" } else { "type" };
        let counts =
            |at, answer: &Value| matches!(kind(answer), "accepted" | "rejected") && !field(answer, keys(at)).is_null();
        if let Some((at, answer)) = probe(run, run.options.target, &lines, counts)? {
            if !field(&answer, "worker_details workers_uuid")[0].is_null() {
                // A real worker is on its way, and must find somebody who sends it home.
                peer::desk(run)?.next("alive", "", run.options.timeout);
            }
            run.style.set(tries[at].0);
            run.wants_no_address.set(bare.contains(&at));
            if tries[at].2 == Keys::OfTeams {
                run.keys.set(Keys::OfTeams);
            }
            return Ok(Smallest(Some(tries[at].1)));
        }
        Ok(Smallest(None))
    })?;
    smallest.0.ok_or_else(|| run.unless_guessed(failed("no-loans")))
}

/// Later programs may have kept the seed's key, but they also serve workers or answer a request for help.
fn knows_only_heartbeats(run: &Run) -> Outcome<bool> {
    let mut worker = Caller::worker(run, 1)?;
    worker.seat.link.send(&run.style.get().write(worker.signed("WORKER", "ALIVE")));
    let mut is_served = |limit| {
        let answer = worker.hear(&["ack", "idle", "task", "redirect", "release"], limit);
        // The confirmation has cases of its own.
        if let Ok(task) = &answer
            && kind(task) == "task"
        {
            let _ = worker.finish(task, "OK");
        }
        answer.is_ok()
    };
    // One wait covers both questions.
    Ok(!is_served(MOMENT) && loans(run).is_err() && !is_served(Duration::ZERO))
}

/// Sends a heartbeat in each known form to this port, and adopts the form that is answered. Returns the answer, or null.
fn greet(run: &Run, port: SocketAddr) -> Outcome<Value> {
    let counts = |_, answer: &Value| kind(answer) == "heartbeat" || is_strict(answer);
    let mut lines = vec![master::heartbeat(run)];
    lines.extend(course::greetings());
    lines.extend([Style::Lower.write(master::heartbeat(run)), json!({"TASK": "HEARTBEAT"})]);
    let Some((line, answer)) = probe(run, port, &lines, counts)? else { return Ok(Value::Null) };
    run.heartbeat_port.set(port);
    run.small_dialect.set(course::small_dialect(&answer));
    run.has_beaten.set(kind(&answer) == "heartbeat");
    run.wants_no_name.set(line == lines.len() - 1);
    if Style::of(&answer) == Style::Lower {
        run.style.set(run.style.get().lower());
    }
    Ok(answer)
}

pub(super) fn generation(run: &Run) -> Outcome<Generation> {
    let given = Some(run.generation()).filter(|given| *given != Generation::Auto);
    run.guessed.set(given.is_none());
    run.style.set(if given == Some(Generation::G2025_2) { Style::Older } else { Style::Official });
    if run.options.role == Some(Role::Worker) {
        let strict = given == Some(Generation::G2026_2) || stage::stage(run)?.opens_strictly(run)? && given.is_none();
        if !strict && given != Some(Generation::Seed) {
            worker::rule_out_native(run)?;
        }
        // The cases of 2026/2 listen for themselves.
        run.kept.borrow_mut().retain(|_| !strict);
        return Ok(given.unwrap_or(if strict { Generation::G2026_2 } else { Generation::G2026_1 }));
    }
    run.ip.set(run.connect()?.local().ip());
    if let Some(given @ (Generation::Seed | Generation::G2026_2)) = given {
        return Ok(given);
    }
    // In 2026/1 it is the workers that send heartbeats, and before that the masters.
    let [of_masters, of_workers] = [run.options.target, run.options.for_workers()];
    let ports = if given == Some(Generation::G2026_1) { [of_workers, of_masters] } else { [of_masters, of_workers] };
    run.heartbeat_port.set(ports[0]);
    let mut answer = greet(run, ports[0])?;
    if answer.is_null() && of_masters != of_workers {
        answer = greet(run, ports[1])?;
    }
    let has_seed_key = answer.get("SERVER_ID").is_some() && answer.get("SERVER_UUID").is_none();
    Ok(match given {
        Some(given) => given,
        None if is_strict(&answer) => Generation::G2026_2,
        None if has_seed_key && knows_only_heartbeats(run)? => Generation::Seed,
        None => {
            peer::desk(run)?;
            run.guessed.set(loans(run).is_err());
            if run.style.get().is_older() { Generation::G2025_2 } else { Generation::G2026_1 }
        }
    })
}

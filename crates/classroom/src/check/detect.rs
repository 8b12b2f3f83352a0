//! Detects which protocol generation and message style the checked program uses, by sending it probe messages. Other
//! dialects are only tried if the form in the course's specification gets no prompt answer.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::dialect::{KeySet, MessageStyle, field, kind, without_address};
use super::fake_worker::FakeWorker;
use super::{
    CaseOutcome, CheckRun, CheckedGeneration, CheckedRole, SHORT_DELAY, course, expect_object, failed, fake_masters,
    master, peer, poll_until, worker,
};
use crate::socket::{JsonLink, POLL_INTERVAL};

/// Sends each line on its own connection: the first immediately, and the others if the first gets no quick answer.
/// Returns the index and answer of the first of `lines` whose answer `is_valid` accepts.
pub(super) fn probe(
    run: &CheckRun,
    port: SocketAddr,
    lines: &[Value],
    is_valid: impl Fn(usize, &Value) -> bool,
) -> CaseOutcome<Option<(usize, Value)>> {
    let timeout = run.options.timeout;
    let mut links = Vec::new();
    let mut found: Option<(usize, Value)> = None;
    let mut listen = |links: &mut Vec<(usize, JsonLink)>, limit, is_enough: bool| {
        poll_until(limit, || {
            links.retain(|(at, link)| match expect_object(link.receive(POLL_INTERVAL)) {
                Ok(answer) if is_valid(*at, &answer) && found.as_ref().is_none_or(|best| *at < best.0) => {
                    found = Some((*at, answer));
                    false
                }
                received => received.is_err_and(|finding| finding.key == "no-answer"),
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
        links.extend((1..lines.len()).map(send).collect::<CaseOutcome<Vec<_>>>()?);
        if listen(&mut links, timeout, true)? {
            // A slow program may answer several lines, in any order.
            listen(&mut links, timeout.min(start.elapsed() * 2 + SHORT_DELAY), false)?;
        } else {
            // Half-close the connections, so that a program that serves one at a time moves on to the next probe.
            for (_, link) in links.iter() {
                link.stop_sending();
            }
            listen(&mut links, timeout / 5, false)?;
        }
    }
    Ok(found)
}

pub(super) fn is_2026_2_envelope(message: &Value) -> bool {
    message.get("version").is_some() && message.get("source").is_some() || course::is_first_exercise(message)
}

/// The smallest worker count for which the master answers a request for help. `None` if it never answers.
struct MinLoanRequest(Option<usize>);

/// The cached result of [`loans`], if it has been called and the master supports loans.
pub(super) fn known_loans(run: &CheckRun) -> Option<usize> {
    run.fixture::<MinLoanRequest>(|| Err(failed("no-loans"))).ok()?.0
}

/// Detects the master's style of loan messages. Returns the smallest worker count for which it answers a request.
pub(super) fn loans(run: &CheckRun) -> CaseOutcome<usize> {
    let smallest = run.fixture(|| {
        let from = peer::neighbour_ports(run)?.address(run);
        let own = run.style.get();
        // With most masters, a request for zero workers has no side effects, so try that first.
        let mut tries = vec![(own, 0, KeySet::Official), (own, 1, KeySet::Official), (own, 1, KeySet::Extended)];
        if own.is_older() {
            // A 2025/2 request does not state a number of workers.
            tries.remove(0);
        } else {
            tries.push((MessageStyle::Upper, 1, KeySet::Extended));
        }
        if run.is_generation_guessed.get() {
            tries.extend([KeySet::Official, KeySet::Extended].map(|keys| (own.older(), 1, keys)));
        }
        let help = |(style, count, keys): &(MessageStyle, usize, KeySet)| {
            style.help_request(*keys, run.uuid(), from, *count, 150)
        };
        let mut lines: Vec<_> = tries.iter().map(help).collect();
        // The specification's example request has no `master_address`, and a strict master may ignore a request that
        // has one.
        let bare = if own.is_older() { 0..0 } else { 2..4 };
        for at in bare.clone() {
            let plain = tries[at - bare.start];
            tries.insert(at, plain);
            lines.insert(at, without_address(help(&plain)));
        }
        // Only accept an answer in the request's own format, because some programs send a generic refusal for every
        // unknown message.
        let keys = |at: usize| if tries[at].0.is_older() { "response task" } else { "type" };
        let is_valid =
            |at, answer: &Value| matches!(kind(answer), "accepted" | "rejected") && !field(answer, keys(at)).is_null();
        if let Some((at, answer)) = probe(run, run.options.target, &lines, is_valid)? {
            if !field(&answer, "worker_details workers_uuid")[0].is_null() {
                // The probe has borrowed a real worker. Wait for it to arrive, so that it can be sent home.
                peer::neighbour_ports(run)?.next("alive", "", run.options.timeout);
            }
            run.style.set(tries[at].0);
            run.rejects_master_address.set(bare.contains(&at));
            if tries[at].2 == KeySet::Extended {
                run.keys.set(KeySet::Extended);
            }
            return Ok(MinLoanRequest(Some(tries[at].1)));
        }
        Ok(MinLoanRequest(None))
    })?;
    smallest.0.ok_or_else(|| run.unless_guessed(failed("no-loans")))
}

/// Whether the master implements only heartbeats, like the course's starter program. Its `SERVER_ID` key does not prove
/// that, because more advanced programs may still use it, so check that it neither serves workers nor answers requests
/// for help.
fn knows_only_heartbeats(run: &CheckRun) -> CaseOutcome<bool> {
    let mut worker = FakeWorker::worker(run, 1)?;
    worker.state.link.send(&run.style.get().write(worker.with_identity("WORKER", "ALIVE")));
    let mut is_served = |limit| {
        let answer = worker.receive(&["ack", "idle", "task", "redirect", "release"], limit);
        // Ignore errors: other cases test the acknowledgement.
        if let Ok(task) = &answer
            && kind(task) == "task"
        {
            let _ = worker.finish(task, "OK");
        }
        answer.is_ok()
    };
    // The wait for the loan probe also gives the master time to answer the worker.
    Ok(!is_served(SHORT_DELAY) && loans(run).is_err() && !is_served(Duration::ZERO))
}

/// Sends a heartbeat in each known form to this port, and adopts the form that is answered. Returns the answer, or null.
fn probe_heartbeat(run: &CheckRun, port: SocketAddr) -> CaseOutcome<Value> {
    let is_valid = |_, answer: &Value| kind(answer) == "heartbeat" || is_2026_2_envelope(answer);
    let mut lines = vec![master::heartbeat(run)];
    lines.extend(course::identity_probes());
    lines.extend([MessageStyle::Lower.write(master::heartbeat(run)), json!({"TASK": "HEARTBEAT"})]);
    let Some((line, answer)) = probe(run, port, &lines, is_valid)? else { return Ok(Value::Null) };
    run.heartbeat_port.set(port);
    run.unsupported_dialect.set(course::unsupported_dialect(&answer));
    run.has_answered_heartbeat.set(kind(&answer) == "heartbeat");
    run.needs_anonymous_heartbeat.set(line == lines.len() - 1);
    run.answered_probe.replace((kind(&answer) == "heartbeat").then(|| lines[line].clone()));
    // A program that has answered a heartbeat in capitals reads capitals, whichever letter case it writes.
    let reads_capitals = lines[line].get("TASK").is_some();
    if !reads_capitals && [&lines[line], &answer].map(MessageStyle::of).contains(&MessageStyle::Lower) {
        run.style.set(run.style.get().lower());
    }
    Ok(answer)
}

pub(super) fn generation(run: &CheckRun) -> CaseOutcome<CheckedGeneration> {
    let given = Some(run.generation()).filter(|given| *given != CheckedGeneration::Auto);
    run.is_generation_guessed.set(given.is_none());
    run.style.set(if given == Some(CheckedGeneration::G2025_2) { MessageStyle::Older } else { MessageStyle::Official });
    if run.options.role == Some(CheckedRole::Worker) {
        let strict = given == Some(CheckedGeneration::G2026_2)
            || fake_masters::fake_masters(run)?.speaks_2026_2(run)? && given.is_none();
        if !strict && given != Some(CheckedGeneration::Seed) {
            worker::rule_out_native(run)?;
        }
        // The 2026/2 cases open their own listeners.
        run.fixtures.borrow_mut().retain(|_| !strict);
        return Ok(given.unwrap_or(if strict { CheckedGeneration::G2026_2 } else { CheckedGeneration::G2026_1 }));
    }
    run.ip.set(run.connect()?.local().ip());
    if let Some(given @ (CheckedGeneration::Seed | CheckedGeneration::G2026_2)) = given {
        return Ok(given);
    }
    // Try the likelier port first: in 2026/1 heartbeats come from workers, and in earlier generations from masters.
    let [of_masters, of_workers] = [run.options.target, run.options.worker_address()];
    let ports =
        if given == Some(CheckedGeneration::G2026_1) { [of_workers, of_masters] } else { [of_masters, of_workers] };
    run.heartbeat_port.set(ports[0]);
    let mut answer = probe_heartbeat(run, ports[0])?;
    if answer.is_null() && of_masters != of_workers {
        answer = probe_heartbeat(run, ports[1])?;
    }
    let has_seed_key = !field(&answer, "server_id").is_null() && field(&answer, "server_uuid").is_null();
    Ok(match given {
        Some(given) => given,
        None if is_2026_2_envelope(&answer) => CheckedGeneration::G2026_2,
        None if has_seed_key && knows_only_heartbeats(run)? => CheckedGeneration::Seed,
        None => {
            peer::neighbour_ports(run)?;
            run.is_generation_guessed.set(loans(run).is_err());
            if run.style.get().is_older() { CheckedGeneration::G2025_2 } else { CheckedGeneration::G2026_1 }
        }
    })
}

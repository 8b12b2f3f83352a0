//! Finds out which generation and style a program speaks. Unusual lines are sent only after the official one got no answer.

use serde_json::{Value, json};

use super::dialect::{Style, field, kind};
use super::{Generation, Outcome, Role, Run, failed, master, object, peer, stage, within};
use crate::socket::TICK;

/// Sends each line on a connection of its own. Returns the first answer that `counts`, with the index of its line.
fn probe(run: &Run, lines: &[Value], counts: fn(&Value) -> bool) -> Outcome<Option<(usize, Value)>> {
    let mut links = Vec::new();
    for (at, line) in lines.iter().enumerate() {
        links.push((at, run.connect().inspect(|link| link.send(line))?));
    }
    let found = within(run.options.timeout, || {
        let mut found = None;
        links.retain(|(at, link)| match object(link.receive(TICK)) {
            Ok(answer) if found.is_none() && counts(&answer) => found.replace((*at, answer)).is_some(),
            heard => heard.is_err_and(|finding| finding.key == "no-answer"),
        });
        Ok((found.is_some() || links.is_empty()).then_some(found))
    });
    Ok(found?.flatten())
}

/// Whether the message has an envelope of 2026/2.
pub(super) fn is_strict(message: &Value) -> bool {
    message.get("version").is_some() && message.get("source").is_some()
}

/// Sets the style of loans, and returns the smallest number of workers for which a request is answered.
pub(super) fn loans(run: &Run) -> Outcome<usize> {
    struct Smallest(Option<usize>);
    let smallest = run.keep(|| {
        let (from, own) = (peer::desk(run)?.address(run), run.style.get());
        // A request for no workers moves none at most masters.
        let mut tries = vec![(own, 0), (own, 1), (Style::Upper, 1), (Style::Older, 1)];
        tries.truncate(if run.guessed.get() { 4 } else { 3 - usize::from(own == Style::Older) });
        for tries in [&tries[..1], &tries[1..]] {
            let lines: Vec<_> = tries.iter().map(|(style, count)| style.help(run.uuid(), from, *count, 150)).collect();
            if let Some((at, answer)) = probe(run, &lines, |answer| matches!(kind(answer), "accepted" | "rejected"))? {
                if !field(&answer, "worker_details workers_uuid")[0].is_null() {
                    // A real worker is on its way, and must find somebody who sends it home.
                    peer::desk(run)?.next("alive", "", run.options.timeout);
                }
                run.style.set(tries[at].0);
                return Ok(Smallest(Some(tries[at].1)));
            }
        }
        Ok(Smallest(None))
    })?;
    smallest.0.ok_or_else(|| run.unless_guessed(failed("no-loans")))
}

pub(super) fn generation(run: &Run) -> Outcome<Generation> {
    let given = Some(run.generation()).filter(|given| *given != Generation::Auto);
    run.guessed.set(given.is_none());
    run.style.set(if given == Some(Generation::G2025_2) { Style::Older } else { Style::Official });
    if run.options.role == Some(Role::Worker) {
        let strict = given == Some(Generation::G2026_2) || stage::stage(run)?.opens_strictly(run)? && given.is_none();
        // The cases of 2026/2 listen for themselves.
        run.kept.borrow_mut().retain(|_| !strict);
        return Ok(given.unwrap_or(if strict { Generation::G2026_2 } else { Generation::G2026_1 }));
    }
    run.ip.set(run.connect()?.local().ip());
    if let Some(given @ (Generation::Seed | Generation::G2026_2)) = given {
        return Ok(given);
    }
    let counts = |answer: &Value| kind(answer) == "heartbeat" || is_strict(answer);
    let mut answer = probe(run, &[master::heartbeat(run)], counts)?;
    if answer.is_none() {
        let party = json!({"group_label": "grupo_99", "node_id": run.uuid(), "node_label": "grupo_99_master_01", "node_role": "master"});
        let envelope = json!({"version": "sd_2026_2_v1", "type": "heartbeat", "message_id": run.uuid(), "request_id": run.uuid(),
            "timestamp_ms": 1, "source": party, "destination": party, "payload": {"sequence": 1, "assignment_epoch": 0}});
        answer = probe(run, &[envelope, Style::Lower.write(master::heartbeat(run))], counts)?;
    }
    let answer = answer.unwrap_or_default().1;
    if Style::of(&answer) == Style::Lower {
        run.style.set(Style::Lower);
    }
    Ok(match given {
        Some(given) => given,
        None if is_strict(&answer) => Generation::G2026_2,
        None if answer.get("SERVER_ID").is_some() && answer.get("SERVER_UUID").is_none() => Generation::Seed,
        None => {
            peer::desk(run)?;
            run.guessed.set(loans(run).is_err());
            if run.style.get() == Style::Older { Generation::G2025_2 } else { Generation::G2026_1 }
        }
    })
}

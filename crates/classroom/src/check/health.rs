//! Tells a program that has hung or ended from one that only lacks what a case needs.
//!
//! A program counts as stopped only if it no longer does something that it has done earlier in the same check.

use super::caller::Caller;
use super::dialect::{kind, text};
use super::stage::{HOME, stage};
use super::*;

/// The cases that may lose a correct worker, or send it what its plan does not have.
const LOSE_WORKERS: &str = "S21 S3 S2-CT02 S2-CT05 R-BUSY R-SILENCE R-RECONNECT";

/// Whether the master answers a heartbeat on a new connection. The conversation is no part of any case.
pub(super) fn beats(run: &Run, limit: Duration) -> bool {
    let Ok(link) = Link::connect(run.heartbeat_port.get(), run.options.timeout, &Log::default()) else { return false };
    link.send(&master::heartbeat(run));
    let heard = within(limit, || Ok(Some(link.receive(MOMENT)).filter(|heard| *heard != Heard::Silence)));
    heard.is_ok_and(|heard| heard.is_some_and(|heard| heard != Heard::Closed))
}

/// Whether the program has stopped during a case that has ended with `end` after these steps.
pub(super) fn has_stopped(run: &Run, case: &Case, end: &Finding, steps: &[Step]) -> bool {
    let has_sent = steps.iter().any(|step| step.event == Event::Sent);
    let is_lost = |key| run.blocked.borrow().as_ref().is_some_and(|cause| cause.key == key);
    let is_deaf = || Link::connect(run.options.target, run.options.timeout, &Log::default()).is_err();
    let has_stopped = match case.role {
        Role::Worker if end.key == "no-result" => worker_hangs(run, case, steps),
        Role::Worker => is_lost("no-request") && worker_has_stopped(run, case, steps),
        _ if is_lost("unreachable") => is_deaf(),
        _ if !has_sent || run.generation() == Generation::G2026_2 => false,
        _ if run.has_beaten.get() => misses_heartbeats(run) || ignores_workers(run, case, end),
        _ => is_deaf() || ignores_workers(run, case, end),
    };
    has_stopped && schedule::in_time().is_ok()
}

/// Whether a question has got no answer at all, not even a wrong one.
pub(super) fn is_unanswered(finding: &Finding) -> bool {
    ["no-answer", "closed", "unreachable"].contains(&finding.key)
}

fn misses_heartbeats(run: &Run) -> bool {
    if beats(run, run.options.timeout) {
        return false;
    }
    // An idle connection of the checker may be what blocks it.
    crew::dismiss(run, 1..=crew::GUEST);
    !beats(run, run.options.timeout)
}

/// Whether a master that has served workers now serves none. Many are silent while their queue is empty, so it takes a
/// second sign.
fn ignores_workers(run: &Run, case: &Case, end: &Finding) -> bool {
    let is_silence = is_unanswered(end) || ["no-task-answer", "no-ack"].contains(&end.key);
    if !is_silence || !run.served.get() || run.is_silent_when_idle.get() {
        return false;
    }
    run.forget_silences();
    let would_answer = run.has_said_idle.get() && !run.is_lenient()
        || match peer::sounds_out(run) {
            Some(Ok(answer)) => case.id == "S3-CT04" && text(&answer, "reason") == "high_load",
            Some(Err(finding)) => is_unanswered(&finding),
            None => false,
        };
    run.is_silent_when_idle.set(!would_answer && end.key == "no-task-answer");
    let is_silent = || Caller::worker(run, 1).and_then(|mut worker| worker.renew()).is_ok() && !Caller::is_served(run);
    would_answer && is_silent()
}

/// Whether a worker that has done tasks keeps its connection, but has said nothing since it got the latest one.
fn worker_hangs(run: &Run, case: &Case, steps: &[Step]) -> bool {
    let mut talk = steps.iter().filter(|step| !step.text.is_empty());
    let last = talk.rfind(|step| kind(&step.text.parse().unwrap_or_default()) != "heartbeat");
    let is_undisturbed = [Some(case), run.previous()].iter().flatten().all(|it| !schedule::names(LOSE_WORKERS, it));
    is_undisturbed
        && last.is_some_and(|step| step.event == Event::Sent)
        && stage(run).is_ok_and(|it| it.has_worked.get())
}

/// Whether a worker that has asked for nothing in time is gone, and not slow or sent astray by the checker.
fn worker_has_stopped(run: &Run, case: &Case, steps: &[Step]) -> bool {
    let Ok(stage) = stage(run) else { return false };
    let sent = steps.iter().filter(|step| step.event == Event::Sent);
    let sent: Vec<_> = sent.map(|step| kind(&step.text.parse().unwrap_or_default())).collect();
    let redirects = sent.iter().filter(|kind| **kind == "redirect").count();
    let is_own_fault = match sent.iter().any(|kind| *kind != "heartbeat") {
        // Only the first form of redirect is that of the worker's own plan.
        true => case.id != "S2-CT05" && redirects <= usize::from(!run.is_lenient()),
        false => run.previous().is_some_and(|previous| !schedule::names(LOSE_WORKERS, previous)),
    };
    let is_slow = || stage.comes(run, HOME, run.options.wait * 2) != Ok(false);
    is_own_fault && (stage.asked.get() > 2 || stage.has_worked.get() && !is_slow())
}

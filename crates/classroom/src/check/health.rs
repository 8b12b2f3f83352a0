//! Tells the conformance checker why a test case got no answer: the program has hung or exited, or it only lacks a
//! feature that the case needs.
//!
//! A program only counts as stopped if it fails at something that worked earlier in the same check.

use super::dialect::{kind, text};
use super::fake_masters::{HOME, fake_masters};
use super::fake_worker::FakeWorker;
use super::*;

/// The cases after which even a correct worker may not come back, because they send it away or send it messages that
/// its protocol generation does not define.
const LOSE_WORKERS: &str = "S21 S3 S2-CT02 S2-CT05 R-BUSY R-SILENCE R-RECONNECT";

/// Whether the master answers a heartbeat on a new connection. The exchange is not recorded in any case.
pub(super) fn answers_heartbeat(run: &CheckRun, limit: Duration) -> bool {
    let Ok(link) = JsonLink::connect(run.heartbeat_port.get(), run.options.timeout, &TrafficLog::default()) else {
        return false;
    };
    // Silence only proves something after a line that has been answered before.
    link.send(&run.answered_probe.borrow().clone().unwrap_or_else(|| master::heartbeat(run)));
    let received =
        poll_until(limit, || Ok(Some(link.receive(SHORT_DELAY)).filter(|received| *received != ReceivedLine::Silence)));
    received.is_ok_and(|received| received.is_some_and(|received| received != ReceivedLine::Closed))
}

/// Whether the program has hung or exited during a case, given the case's final finding and its transcript.
pub(super) fn has_stopped(run: &CheckRun, case: &CheckCase, outcome: &CaseFinding, steps: &[TranscriptStep]) -> bool {
    let has_sent = steps.iter().any(|step| step.event == TranscriptEvent::Sent);
    let is_lost = |key| run.blocked.borrow().as_ref().is_some_and(|cause| cause.key == key);
    let is_unreachable = || JsonLink::connect(run.options.target, run.options.timeout, &TrafficLog::default()).is_err();
    let has_stopped = match case.role {
        CheckedRole::Worker if outcome.key == "no-result" => worker_hangs(run, case, steps),
        CheckedRole::Worker => is_lost("no-request") && worker_has_stopped(run, case, steps),
        _ if is_lost("unreachable") => is_unreachable(),
        _ if !has_sent || run.generation() == CheckedGeneration::G2026_2 => false,
        _ if run.has_answered_heartbeat.get() => misses_heartbeats(run) || ignores_workers(run, case, outcome),
        _ => is_unreachable() || ignores_workers(run, case, outcome),
    };
    has_stopped && schedule::check_deadline().is_ok()
}

/// Whether the finding means that a request got no answer at all, as opposed to a wrong one.
pub(super) fn is_unanswered(finding: &CaseFinding) -> bool {
    ["no-answer", "closed", "unreachable"].contains(&finding.key)
}

fn misses_heartbeats(run: &CheckRun) -> bool {
    if answers_heartbeat(run, run.options.timeout) {
        return false;
    }
    // The master may be blocked by one of the checker's idle connections.
    worker_pool::disconnect_parked(run, 1..=worker_pool::GUEST);
    !answers_heartbeat(run, run.options.timeout)
}

/// Whether a master that used to serve workers has stopped doing so. Many masters are silent when their queue is empty,
/// so silence alone is not enough evidence.
fn ignores_workers(run: &CheckRun, case: &CheckCase, outcome: &CaseFinding) -> bool {
    let is_silence = is_unanswered(outcome) || ["no-task-answer", "no-ack"].contains(&outcome.key);
    if !is_silence || !run.has_served_worker.get() || run.is_silent_when_idle.get() {
        return false;
    }
    run.reset_timeouts();
    let would_answer = run.has_sent_no_task.get() && !run.is_lenient()
        || match peer::probe_lending(run) {
            Some(Ok(answer)) => case.id == "S3-CT04" && text(&answer, "reason") == "high_load",
            Some(Err(finding)) => is_unanswered(&finding),
            None => false,
        };
    run.is_silent_when_idle.set(!would_answer && outcome.key == "no-task-answer");
    let is_silent = || {
        FakeWorker::worker(run, 1).and_then(|mut worker| worker.open_new_link()).is_ok() && !FakeWorker::is_served(run)
    };
    would_answer && is_silent()
}

/// Whether a worker that has completed tasks is still connected, but has sent nothing since it received its latest
/// task.
fn worker_hangs(run: &CheckRun, case: &CheckCase, steps: &[TranscriptStep]) -> bool {
    let mut messages = steps.iter().filter(|step| !step.text.is_empty());
    let last = messages.rfind(|step| kind(&step.message()) != "heartbeat");
    let is_undisturbed = [Some(case), run.previous()].iter().flatten().all(|it| !schedule::is_listed(LOSE_WORKERS, it));
    is_undisturbed
        && last.is_some_and(|step| step.event == TranscriptEvent::Sent)
        && fake_masters(run).is_ok_and(|it| it.has_worked.get())
}

/// Whether a worker that has not requested work in time has really stopped, rather than being slow or confused by the
/// checker's messages.
fn worker_has_stopped(run: &CheckRun, case: &CheckCase, steps: &[TranscriptStep]) -> bool {
    let Ok(fakes) = fake_masters(run) else { return false };
    let sent = steps.iter().filter(|step| step.event == TranscriptEvent::Sent);
    let sent: Vec<_> = sent.map(|step| kind(&step.message())).collect();
    let redirects = sent.iter().filter(|kind| **kind == "redirect").count();
    let is_own_fault = match sent.iter().any(|kind| *kind != "heartbeat") {
        // Only the first redirect is in the worker's own protocol generation. Later ones try other dialects, which may
        // confuse even a correct worker.
        true => case.id != "S2-CT05" && redirects <= usize::from(!run.is_lenient()),
        false => run.previous().is_some_and(|previous| !schedule::is_listed(LOSE_WORKERS, previous)),
    };
    let is_slow = || fakes.arrives_at(run, HOME, run.options.wait * 2) != Ok(false);
    is_own_fault && (fakes.request_count.get() > 2 || fakes.has_worked.get() && !is_slow())
}

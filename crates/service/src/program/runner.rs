//! Keeps one program running and sends it requests. Each program has its own thread.
//!
//! ```text
//!              start                  crash, hang, failed health check
//! (backoff) ──────────> serving ───────────────────────────────────────> (backoff: 0.1 s, doubled up to 30 s)
//!      ^                  │ manifest changed, no open requests: close input, TERM after 2 s, KILL after 5 s
//!      └──────────────────┘
//! ```
//!
//! A program is restarted without backoff if it hung in a request, or if its only request was stopped. Otherwise,
//! clients with short timeouts could slow it down for everyone else.
//!
//! While a program is waiting for a call of its own, calls from other services may exceed its `concurrency`. Otherwise,
//! services that call each other would deadlock.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, never, select, unbounded};
use mutirao_process::start_error::{cause, explain_start_error};
use mutirao_state_machine::{Outcome, RunId};
use mutirao_wire::Stream;
use mutirao_wire::cause::Cause;
use mutirao_wire::time::{Backoff, human_duration};

use super::SharedPrograms;
use super::answers::{AnswerParser, ParsedOutput, as_call};
use super::calls::{self, CallLine, RequestedCall};
use super::lines::{self, ProgramLine};
use super::log_limiter::ProgramLogLimiter;
use super::manifest::ProgramManifest;
use super::process::{ProgramEvent, ProgramProcess};
use crate::active_run::{ActiveRun, RunStopReason};
use crate::output::log_excerpt;
use crate::run_table::RunTable;
use crate::{Failure, STOP_GRACE, inner_call};

/// The backoff before a crashed program is restarted.
const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));

/// The backoff is reset once a program has run for this long.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(60);

/// A crashed program is no longer offered once its restart delay reaches this value.
const DOWN_THRESHOLD: Duration = Duration::from_secs(1);

/// In a graceful stop, the time from closing a program's stdin until TERM.
const TERM_AFTER: Duration = Duration::from_secs(2);

/// Time from closing the input until KILL.
const KILL_AFTER: Duration = Duration::from_secs(5);

/// How long to keep reading output after a program has exited. All its known processes are dead by then, and escaped
/// ones are not waited for.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a program may keep running after closing its stdout, since it can no longer answer.
const CLOSED_STDOUT_TIMEOUT: Duration = Duration::from_secs(1);

/// A restarted program without a health check is considered healthy after this long.
const RECOVERY_TIME: Duration = Duration::from_secs(1);

/// Time limit for the rest of an answer that spans several lines.
const PARTIAL_ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// Time limit for a valid answer after an invalid one. Some programs print their answers twice: first in the notation
/// of their language, then as JSON.
const CORRECTION_TIMEOUT: Duration = Duration::from_millis(500);

/// Longest quote from a line in an error message, in characters.
const MAX_QUOTED_CHARS: usize = 200;

/// The maximum timeout of a health check.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(5);

/// Time limit for the first health check of a process, which may still be starting.
const FIRST_HEALTH_TIMEOUT: Duration = Duration::from_secs(30);

/// If a program requests a call while this many lines are queued for its stdin, it is assumed to have stopped reading.
/// Its open requests and the answers to its pending calls cannot add up to this many.
const MAX_UNWRITTEN: usize = 4096;

/// The answer to a call that the program made to another service.
struct InnerCallAnswer {
    /// The start time of the calling process, which identifies it.
    process: Instant,
    request: u64,
    line: Vec<u8>,
}

/// A command for the thread of a program.
pub(super) enum RunnerCommand {
    /// Execute this run.
    Request(Arc<ActiveRun>),
    /// Stop this run.
    Stop(RunId),
    /// The manifest or a file of the program has changed.
    Change(Box<ProgramManifest>),
    /// The manifest was removed: finish all requests, then end.
    Retire,
    /// The node is shutting down: stop the program, and kill it at this time.
    Shutdown(Instant),
}

/// A request that was sent to the program.
struct ProgramRequest {
    /// The run that gets the answer. `None` for a health check, or if the run was stopped while the program had other
    /// requests. The answer then only shows that the program can take another request.
    running: Option<Arc<ActiveRun>>,
    is_health: bool,
    deadline: Instant,
    /// The number of this request's inner calls that are unanswered. `None` if it has never made one.
    open_calls: Option<usize>,
}

/// Phase of a process.
enum ProgramPhase {
    /// The process accepts requests.
    Serving,
    /// The process is being stopped: with TERM at `term_at`, unless already sent, and with KILL at `kill_at`.
    Stopping { term_at: Option<Instant>, kill_at: Instant },
    /// All of the program's processes have exited or were killed. Their output is still read until `until`.
    Draining { until: Instant },
}

/// When to restart a program that was ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RestartTiming {
    Immediate,
    AfterBackoff,
}

/// State of the thread of one program.
pub(super) struct ProgramRunner {
    manifest: ProgramManifest,
    pending_manifest: Option<ProgramManifest>,
    runs: Arc<RunTable>,
    is_up: Arc<AtomicBool>,
    /// The shared program table, which is notified when `is_up` changes.
    shared: Weak<SharedPrograms>,
    waiting: VecDeque<Arc<ActiveRun>>,
    in_flight: BTreeMap<u64, ProgramRequest>,
    last_id: u64,
    /// The channel on which answers to the program's calls reach this thread.
    call_answers: (Sender<InnerCallAnswer>, Receiver<InnerCallAnswer>),
    /// Parser for the standard output.
    answers: AnswerParser,
    /// Time limit for the rest of an incomplete answer.
    partial_deadline: Option<Instant>,
    /// Invalid answers: the request id, if known, and the error.
    unreadable: Vec<(Option<u64>, String)>,
    /// When to fail the requests of invalid answers.
    fail_at: Option<Instant>,
    /// The last line of non-protocol output since the last answer.
    last_other_line: Option<String>,
    process: Option<ProgramProcess>,
    phase: ProgramPhase,
    /// Set once the process is being stopped: the error for its pending requests, and when to restart it.
    stop_cause: Option<(String, RestartTiming)>,
    stdout_closed_at: Option<Instant>,
    /// Number of outputs that are still open.
    open_outputs: u8,
    /// Time of the next start, if there is no process.
    start_at: Instant,
    health_at: Instant,
    backoff: Backoff,
    /// Why the program is down.
    down_reason: String,
    is_retiring: bool,
    shutdown_deadline: Option<Instant>,
    log_limiter: ProgramLogLimiter,
}

impl ProgramRunner {
    /// Creates the state. The program is started by [`ProgramRunner::run`].
    pub(super) fn new(
        manifest: ProgramManifest,
        shared: &Arc<SharedPrograms>,
        is_up: Arc<AtomicBool>,
    ) -> ProgramRunner {
        let now = Instant::now();
        ProgramRunner {
            manifest,
            pending_manifest: None,
            runs: Arc::clone(&shared.runs),
            is_up,
            shared: Arc::downgrade(shared),
            waiting: VecDeque::new(),
            in_flight: BTreeMap::new(),
            last_id: 0,
            call_answers: unbounded(),
            answers: AnswerParser::default(),
            partial_deadline: None,
            unreadable: Vec::new(),
            fail_at: None,
            last_other_line: None,
            process: None,
            phase: ProgramPhase::Serving,
            stop_cause: None,
            stdout_closed_at: None,
            open_outputs: 0,
            start_at: now,
            health_at: now,
            backoff: RESTART_BACKOFF,
            down_reason: String::new(),
            is_retiring: false,
            shutdown_deadline: None,
            log_limiter: ProgramLogLimiter::new(now),
        }
    }

    /// The runner's main loop. Returns once the program has been retired or shut down, and has exited.
    pub(super) fn run(mut self, commands: &Receiver<RunnerCommand>) {
        let call_answer = self.call_answers.1.clone();
        while let Some(deadline) = self.advance(Instant::now()) {
            let events = self.process.as_ref().map_or_else(never, |process| process.events.clone());
            let wait = deadline.saturating_duration_since(Instant::now());
            select! {
                // An error means that all senders are gone, so no further command can arrive.
                recv(commands) -> command => self.handle_command(command.unwrap_or_else(|_| RunnerCommand::Shutdown(Instant::now()))),
                recv(events) -> event => if let Ok(event) = event { self.handle_event(event) },
                recv(call_answer) -> call_answer => if let Ok(call_answer) = call_answer { self.forward_call_answer(call_answer) },
                default(wait) => {}
            }
        }
    }

    /// Performs all due actions. Returns the next deadline, or `None` when the runner should exit.
    fn advance(&mut self, now: Instant) -> Option<Instant> {
        if self.process.is_none() {
            if self.shutdown_deadline.is_some() || (self.is_retiring && self.waiting.is_empty()) {
                self.refuse_waiting(&Failure::broken("this node is shutting down"));
                return None;
            }
            if let Some(manifest) = self.pending_manifest.take() {
                self.manifest = manifest;
                self.backoff = RESTART_BACKOFF;
                self.start_at = now;
            }
            if now >= self.start_at {
                self.start(now);
            }
        }
        self.advance_process(now);
        if self.process.is_none() {
            // The next iteration decides whether to restart the program or exit.
            return Some(if self.shutdown_deadline.is_some() || self.is_retiring { now } else { self.start_at });
        }
        Some(self.deadline(now))
    }

    fn advance_process(&mut self, now: Instant) {
        let Some(process) = &self.process else { return };
        match self.phase {
            ProgramPhase::Serving => self.serve(now),
            ProgramPhase::Stopping { kill_at, .. } if kill_at <= now => self.kill(),
            ProgramPhase::Stopping { term_at: Some(term_at), kill_at } if term_at <= now => {
                process.tree.stop(kill_at - now);
                self.phase = ProgramPhase::Stopping { term_at: None, kill_at };
            }
            ProgramPhase::Draining { until } if self.open_outputs == 0 || now >= until => self.on_process_exit(now),
            ProgramPhase::Stopping { .. } | ProgramPhase::Draining { .. } => {}
        }
    }

    /// Time of the next action.
    fn deadline(&self, now: Instant) -> Instant {
        match &self.phase {
            ProgramPhase::Serving => {
                let requests =
                    self.in_flight.values().filter(|pending| pending.running.is_none()).map(|it| it.deadline);
                let health = self.can_check_health().then_some(self.health_at);
                let stdout_deadline = self.stdout_closed_at.map(|since| since + CLOSED_STDOUT_TIMEOUT);
                let recovered_at =
                    self.process.as_ref().filter(|_| !self.is_up()).map(|process| process.started + RECOVERY_TIME);
                let timers =
                    [health, stdout_deadline, recovered_at, self.partial_deadline, self.fail_at].into_iter().flatten();
                requests.chain(timers).min().unwrap_or(now + Duration::from_secs(3600))
            }
            ProgramPhase::Stopping { term_at, kill_at } => term_at.map_or(*kill_at, |at| at.min(*kill_at)),
            ProgramPhase::Draining { until } => *until,
        }
    }

    fn start(&mut self, now: Instant) {
        match ProgramProcess::start(&self.manifest) {
            Ok(process) => {
                log::info!("service {}: process {} started", self.manifest.offer.name, process.id);
                self.process = Some(process);
                self.phase = ProgramPhase::Serving;
                self.open_outputs = 2;
                self.stdout_closed_at = None;
                self.answers = AnswerParser::default();
                self.partial_deadline = None;
                self.last_other_line = None;
                self.unreadable = Vec::new();
                self.fail_at = None;
                // If the program was down, run its health check immediately.
                self.health_at = if self.is_up() { now + self.manifest.interval } else { now };
            }
            Err(error) => {
                self.schedule_restart(explain_start_error(&self.manifest.program(), &error), Duration::ZERO, true)
            }
        }
    }

    /// Schedules a restart with backoff.
    fn schedule_restart(&mut self, reason: String, uptime: Duration, is_down: bool) {
        let delay = restart_delay(&mut self.backoff, uptime);
        log::warn!("service {}: {reason}; restarting in {}", self.manifest.offer.name, human_duration(delay));
        self.start_at = Instant::now() + delay;
        self.down_reason = reason;
        if is_down || delay >= DOWN_THRESHOLD {
            self.set_available(false);
        }
    }

    fn is_up(&self) -> bool {
        self.is_up.load(Ordering::SeqCst)
    }

    fn set_available(&mut self, is_up: bool) {
        if self.is_up.swap(is_up, Ordering::SeqCst) != is_up
            && let Some(shared) = self.shared.upgrade()
        {
            shared.report_offers();
        }
        if !is_up {
            self.refuse_waiting(&self.down_failure());
        }
    }

    fn down_failure(&self) -> Failure {
        Failure::broken(format!("{} is down: {}", self.manifest.offer.name, self.down_reason))
    }

    fn refuse_waiting(&mut self, failure: &Failure) {
        for running in mem::take(&mut self.waiting) {
            self.runs.finish(running.run.run, failure.clone().into());
        }
    }

    /// Handles timeouts, health checks and queued requests for a running process.
    fn serve(&mut self, now: Instant) {
        let Some(process) = &self.process else { return };
        if !self.is_up() && self.manifest.health.is_none() && now >= process.started + RECOVERY_TIME {
            self.set_available(true);
        }
        if self.stdout_closed_at.is_some_and(|since| now >= since + CLOSED_STDOUT_TIMEOUT) {
            return self.terminate(
                "the program has closed its standard output".to_owned(),
                RestartTiming::AfterBackoff,
                now,
            );
        }
        if self.partial_deadline.is_some_and(|by| now >= by) {
            self.flush_partial_answer();
        }
        if self.fail_at.is_some_and(|at| now >= at) {
            self.fail_unreadable();
        }
        if self.manifest.concurrency == 1 && self.in_flight.values().all(|it| it.running.is_none() && !it.is_health) {
            // The program was kept alive for other requests, but only stopped ones are left, so shorten their
            // deadlines.
            self.in_flight.values_mut().for_each(|pending| pending.deadline = pending.deadline.min(now + STOP_GRACE));
        }
        let overdue = self.in_flight.values().find(|pending| pending.running.is_none() && now >= pending.deadline);
        if let Some(pending) = overdue {
            if pending.is_health {
                let reason = format!("no answer to its health check within {}", human_duration(self.health_timeout()));
                self.mark_unhealthy(reason, now);
            } else {
                self.terminate("another request timed out".to_owned(), self.restart_timing(), now);
            }
            return;
        }
        let should_exit = self.shutdown_deadline.is_some()
            || self.pending_manifest.is_some()
            || (self.is_retiring && self.waiting.is_empty());
        if should_exit && self.in_flight.is_empty() {
            return self.stop_gracefully(now);
        }
        // Send inner calls even before a restart, because the open requests may be waiting for them.
        while let Some(running) = self.next_inner_call() {
            self.send_request(running, now);
        }
        if self.pending_manifest.is_some() || self.shutdown_deadline.is_some() {
            return;
        }
        if self.can_check_health() && now >= self.health_at {
            self.check_health(now);
        }
        while self.is_up() && self.in_flight.len() < self.manifest.concurrency {
            let Some(running) = self.waiting.pop_front() else { break };
            self.send_request(running, now);
        }
    }

    /// Takes the next queued call from another service, if the program is waiting for a call of its own and has spare
    /// capacity. Requests that have ever made a call do not count towards the concurrency limit, because in a
    /// single-threaded program they may be stuck on the stack below the request that is waiting.
    fn next_inner_call(&mut self) -> Option<Arc<ActiveRun>> {
        let waits = self.in_flight.values().any(|pending| pending.open_calls.is_some_and(|open| open > 0));
        let working = || self.in_flight.values().filter(|pending| pending.open_calls.is_none()).count();
        if !waits || working() >= self.manifest.concurrency {
            return None;
        }
        let at = self.waiting.iter().position(|running| running.is_inner)?;
        self.waiting.remove(at)
    }

    /// Starts the call that the program requested, or answers with an error.
    fn call(&mut self, CallLine { call_id, call }: CallLine) {
        let Some(process) = &self.process else { return };
        if process.unwritten() >= MAX_UNWRITTEN {
            let reason = "the program calls other services without reading their answers".to_owned();
            return self.terminate(reason, RestartTiming::AfterBackoff, Instant::now());
        }
        let requested =
            call.map_err(Failure::refused).and_then(|RequestedCall { request, method, params, timeout }| {
                let Some(ProgramRequest { running: Some(running), open_calls, .. }) = self.in_flight.get_mut(&request)
                else {
                    let detail = format!("request {request} cannot call services: it finished or is a health check");
                    return Err(Failure::refused(detail));
                };
                let sender = self.call_answers.0.clone();
                let process = process.started;
                inner_call::start(running, &method, params, timeout, move |result| {
                    // This fails only if the program was removed.
                    let _ = sender.send(InnerCallAnswer { process, request, line: calls::answer(call_id, result) });
                })?;
                *open_calls.get_or_insert(0) += 1;
                Ok(())
            });
        if let Err(failure) = requested {
            process.write(calls::answer(call_id, Err(failure)));
        }
    }

    fn forward_call_answer(&mut self, call_answer: InnerCallAnswer) {
        if let Some(process) = self.process.as_ref().filter(|process| process.started == call_answer.process) {
            process.write(call_answer.line);
        }
        if let Some(open) = self.in_flight.get_mut(&call_answer.request).and_then(|pending| pending.open_calls.as_mut())
        {
            *open -= 1;
        }
    }

    /// Whether a health check can be sent once `health_at` is reached.
    fn can_check_health(&self) -> bool {
        let under_way = self.in_flight.values().any(|pending| pending.is_health);
        self.manifest.health.is_some() && !under_way && self.in_flight.len() < self.manifest.concurrency
    }

    /// Time limit for a health check.
    fn health_timeout(&self) -> Duration {
        let is_starting = self.process.as_ref().is_some_and(|process| !process.has_answered);
        if is_starting { FIRST_HEALTH_TIMEOUT } else { self.manifest.interval.min(HEALTH_TIMEOUT) }
    }

    fn check_health(&mut self, now: Instant) {
        let (Some(method), Some(process)) = (&self.manifest.health, &self.process) else { return };
        self.last_id += 1;
        let timeout = self.health_timeout();
        process.write(lines::health_request(self.last_id, method.as_str(), timeout.as_millis() as u64));
        self.in_flight.insert(
            self.last_id,
            ProgramRequest { running: None, is_health: true, deadline: now + timeout, open_calls: None },
        );
    }

    fn send_request(&mut self, running: Arc<ActiveRun>, now: Instant) {
        let Some(process) = &self.process else { return };
        self.last_id += 1;
        let left = running.deadline().saturating_duration_since(now).as_millis() as u64;
        process.write(lines::request(
            self.last_id,
            &running.run,
            running.files(),
            running.grant.as_deref(),
            left.max(1),
        ));
        let deadline = running.deadline();
        self.in_flight.insert(
            self.last_id,
            ProgramRequest { running: Some(running), is_health: false, deadline, open_calls: None },
        );
    }

    fn mark_unhealthy(&mut self, reason: String, now: Instant) {
        self.down_reason = reason.clone();
        self.set_available(false);
        self.terminate(reason, RestartTiming::AfterBackoff, now);
    }

    /// Decides when to restart. A process that has answered before is restarted without backoff.
    fn restart_timing(&self) -> RestartTiming {
        let works = self.process.as_ref().is_some_and(|process| process.has_answered);
        if works { RestartTiming::Immediate } else { RestartTiming::AfterBackoff }
    }

    /// Sends TERM to the process tree, and KILL after the grace period.
    fn terminate(&mut self, reason: String, next: RestartTiming, now: Instant) {
        if let (ProgramPhase::Serving, Some(process)) = (&self.phase, &self.process) {
            process.tree.stop(STOP_GRACE);
            self.stop_cause = Some((reason, next));
            self.phase = ProgramPhase::Stopping { term_at: None, kill_at: now + STOP_GRACE };
        }
    }

    /// Closes the program's stdin, and schedules TERM and KILL.
    fn stop_gracefully(&mut self, now: Instant) {
        let (ProgramPhase::Serving, Some(process)) = (&self.phase, &mut self.process) else { return };
        process.close_input();
        let kill_at = self.shutdown_deadline.map_or(now + KILL_AFTER, |by| by.clamp(now, now + KILL_AFTER));
        let left = kill_at - now;
        let term_at = now + left.checked_sub(STOP_GRACE).unwrap_or(left / 2).min(TERM_AFTER);
        self.stop_cause = Some(("the program was stopped".to_owned(), RestartTiming::Immediate));
        self.phase = ProgramPhase::Stopping { term_at: Some(term_at), kill_at };
    }

    fn handle_command(&mut self, command: RunnerCommand) {
        let now = Instant::now();
        match command {
            RunnerCommand::Request(running) if !self.is_up() => {
                self.runs.finish(running.run.run, self.down_failure().into())
            }
            RunnerCommand::Request(running) => self.waiting.push_back(running),
            RunnerCommand::Stop(run) => self.stop(run, now),
            RunnerCommand::Change(manifest) => self.pending_manifest = Some(*manifest),
            RunnerCommand::Retire => self.is_retiring = true,
            RunnerCommand::Shutdown(by) => {
                self.shutdown_deadline = Some(by);
                self.refuse_waiting(&Failure::broken("this node is shutting down"));
                match &mut self.phase {
                    ProgramPhase::Serving => self.stop_gracefully(now),
                    ProgramPhase::Stopping { kill_at, .. } => *kill_at = by.min(*kill_at),
                    _ => {}
                }
            }
        }
    }

    /// Stops a run that was cancelled or has timed out.
    fn stop(&mut self, run: RunId, now: Instant) {
        if let Some(at) = self.waiting.iter().position(|running| running.run.run == run)
            && let Some(running) = self.waiting.remove(at)
        {
            return self.runs.finish(run, running.interruption().into());
        }
        let is_shared = self.manifest.concurrency > 1 || self.in_flight.len() > 1;
        let is_target =
            |pending: &&mut ProgramRequest| pending.running.as_ref().is_some_and(|running| running.run.run == run);
        let Some(pending) = self.in_flight.values_mut().find(is_target) else { return };
        let Some(running) = pending.running.clone() else { return };
        let why = running.stop_reason().unwrap_or(RunStopReason::Stopped);
        if pending.open_calls.is_some() {
            // Stopping the run makes its inner calls fail. Give the program time to see those failures and answer.
            pending.deadline = pending.deadline.max(now + STOP_GRACE);
        }
        if pending.open_calls.is_some() || (why == RunStopReason::Stopped && is_shared) {
            // Keep the program running for its other requests. This one counts towards the concurrency limit until it
            // is answered or times out.
            pending.running = None;
            return self.runs.finish(run, running.stop_failure(why).into());
        }
        let reason = match why {
            RunStopReason::TimedOut => "another request timed out",
            RunStopReason::Stopped => "its request was stopped",
        };
        self.terminate(format!("the program was terminated because {reason}"), self.restart_timing(), now);
        if let (ProgramPhase::Stopping { kill_at: at, .. }, Some(force)) = (&mut self.phase, running.kill_at()) {
            *at = force.min(*at);
        }
    }

    fn handle_event(&mut self, event: ProgramEvent) {
        match event {
            ProgramEvent::Line(Stream::Out, line) => self.on_stdout_line(line),
            ProgramEvent::Line(Stream::Err, line) => {
                if let Some(process) = &mut self.process {
                    process.keep_stderr(&line.text);
                }
                self.forward_output(Stream::Err, &line.text);
            }
            ProgramEvent::Closed(stream) => {
                self.open_outputs = self.open_outputs.saturating_sub(1);
                if stream == Stream::Out {
                    self.stdout_closed_at = Some(Instant::now());
                }
            }
            // The main process has exited. The watchdog stops its descendants, so no TERM is needed here.
            ProgramEvent::FirstEnded if matches!(self.phase, ProgramPhase::Serving) => {
                self.phase = ProgramPhase::Stopping { term_at: None, kill_at: Instant::now() + KILL_AFTER };
            }
            ProgramEvent::FirstEnded => {}
            ProgramEvent::Ended => self.kill(),
        }
    }

    /// Kills the remaining processes, which also closes the outputs. What they have printed is still read.
    fn kill(&mut self) {
        if let Some(process) = &self.process {
            process.tree.stop(Duration::ZERO);
        }
        self.phase = ProgramPhase::Draining { until: Instant::now() + DRAIN_TIMEOUT };
    }

    /// Processes a line from standard output: an answer, a part of one, or other output.
    fn on_stdout_line(&mut self, line: ProgramLine) {
        if line.is_truncated {
            self.flush_partial_answer();
            return self.on_truncated_line(&line.text);
        }
        let parsed = self.answers.parse_line(line, self.manifest.output);
        self.partial_deadline = self
            .answers
            .has_partial()
            .then(|| self.partial_deadline.unwrap_or_else(|| Instant::now() + PARTIAL_ANSWER_TIMEOUT));
        for parsed in parsed {
            self.on_parsed_output(parsed);
        }
    }

    /// Gives up waiting for the rest of an answer.
    fn flush_partial_answer(&mut self) {
        self.partial_deadline = None;
        for parsed in self.answers.flush() {
            self.on_parsed_output(parsed);
        }
    }

    fn on_parsed_output(&mut self, parsed: ParsedOutput) {
        match parsed {
            ParsedOutput::Answer(id, outcome) => self.on_answer(id, outcome),
            ParsedOutput::Unreadable { id, detail, text } => {
                self.forward_output(Stream::Out, &text);
                self.on_invalid_answer(id, detail);
            }
            ParsedOutput::Call(requested) => self.call(requested),
            ParsedOutput::Other(line) => {
                self.last_other_line = Some(log_excerpt(line.trim(), MAX_QUOTED_CHARS))
                    .filter(|line| !line.is_empty())
                    .or(self.last_other_line.take());
                self.forward_output(Stream::Out, &line);
            }
        }
    }

    fn on_answer(&mut self, id: u64, outcome: Outcome) {
        let Some(pending) = self.in_flight.remove(&id) else {
            let detail = format!("the program answered request {id}, which is not pending; answer each request once");
            self.log_limiter.log_line(&self.manifest.offer.name, &detail);
            return self.on_invalid_answer(Some(id), detail);
        };
        if let Some(process) = &mut self.process {
            process.has_answered = true;
        }
        self.last_other_line = None;
        self.finish_request(pending, outcome);
        // This valid answer supersedes earlier invalid ones that had the same id or none. Keep only those for other
        // requests.
        self.unreadable.retain(|(other, _)| other.is_some_and(|other| other != id));
    }

    /// Records an invalid answer. Its request is failed shortly afterwards, instead of being left to time out.
    fn on_invalid_answer(&mut self, id: Option<u64>, detail: String) {
        let known_id = id.filter(|id| (1..=self.last_id).contains(id));
        let waits = known_id.is_none_or(|id| self.in_flight.contains_key(&id)) && !self.in_flight.is_empty();
        if waits && self.unreadable.len() <= self.in_flight.len() {
            self.unreadable.push((known_id, detail));
            self.fail_at.get_or_insert(Instant::now() + CORRECTION_TIMEOUT);
        } else {
            // Fail no request for this surplus answer, because some programs answer twice. The drawback is that if a
            // program always answers with the same id, its requests time out.
            self.last_other_line = Some(detail);
        }
    }

    /// Fails the requests that got invalid answers. Answers without a known id cannot be matched, so they fail all open
    /// requests once there are at least as many such answers as requests.
    fn fail_unreadable(&mut self) {
        self.fail_at = None;
        for (id, detail) in mem::take(&mut self.unreadable) {
            match id {
                Some(id) => {
                    if let Some(pending) = self.in_flight.remove(&id) {
                        self.finish_request(pending, Failure::refused(detail).into());
                    }
                }
                None => self.unreadable.push((None, detail)),
            }
        }
        if self.unreadable.len() >= self.in_flight.len() {
            let details = mem::take(&mut self.unreadable);
            for (pending, (_, detail)) in mem::take(&mut self.in_flight).into_values().zip(details) {
                self.finish_request(pending, Failure::refused(detail).into());
            }
        }
    }

    /// Reports the outcome of a request.
    fn finish_request(&mut self, pending: ProgramRequest, outcome: Outcome) {
        if pending.is_health {
            let now = Instant::now();
            self.health_at = now + self.manifest.interval;
            match outcome {
                Outcome::Ok(_) => self.set_available(true),
                Outcome::Failed { detail, .. } => {
                    self.mark_unhealthy(format!("its health check failed: {detail}"), now)
                }
            }
        } else if let Some(running) = pending.running {
            self.runs.finish(running.run.run, running.with_stop_reason(outcome));
        }
    }

    /// Processes a line that was too long.
    fn on_truncated_line(&mut self, text: &str) {
        let too_long =
            || Err(format!("it is longer than {} bytes, the limit `output` in the manifest", self.manifest.output));
        if let Some(requested) = as_call(text, too_long) {
            return self.call(requested);
        }
        let only = if self.in_flight.len() == 1 { self.in_flight.keys().next().copied() } else { None };
        let id = lines::id_from_prefix(text).filter(|id| self.in_flight.contains_key(id)).or(only);
        let pending = id.filter(|_| text.trim_start().starts_with('{')).and_then(|id| self.in_flight.remove(&id));
        let max = self.manifest.output;
        let Some(pending) = pending else {
            return self
                .forward_output(Stream::Out, &format!("{}... [longer than {max} bytes]", log_excerpt(text, 200)));
        };
        if let Some(running) = pending.running {
            let detail = format!("the answer is longer than {max} bytes, the limit `output` in the manifest");
            self.runs.finish(running.run.run, Failure::refused(detail).into());
        }
    }

    /// Logs a line that is not an answer. If only one run is active, its clients get the line, too.
    fn forward_output(&mut self, stream: Stream, line: &str) {
        let mut requests = self.in_flight.values().filter_map(|pending| pending.running.as_ref());
        if let (Some(running), None) = (requests.next(), requests.next()) {
            running.write(stream, format!("{line}\n").as_bytes());
        }
        self.log_limiter
            .log_line(&self.manifest.offer.name, &format!("{}: {}", stream.as_str(), log_excerpt(line, 1000)));
    }

    /// Fails the open requests after the end of the process, and schedules the next start.
    fn on_process_exit(&mut self, now: Instant) {
        self.flush_partial_answer();
        let Some(process) = self.process.take() else { return };
        let uptime = now.saturating_duration_since(process.started);
        let (status, is_terminated) = process.end();
        let is_signalled = is_terminated && self.stop_cause.is_none();
        let (reason, next) = self.stop_cause.take().unwrap_or_else(|| match cause(&self.manifest.program()) {
            Some(cause) => (format!("{status}: {cause}"), RestartTiming::AfterBackoff),
            None => (status, RestartTiming::AfterBackoff),
        });
        for running in mem::take(&mut self.in_flight).into_values().filter_map(|pending| pending.running) {
            if is_signalled && running.stop_reason().is_none() {
                running.set_cause(Cause::Terminated);
            }
            let mut outcome = running.with_stop_reason(Failure::broken(reason.clone()).into());
            if let (Outcome::Failed { detail, .. }, Some(last_other_line)) = (&mut outcome, &self.last_other_line)
                && running.stop_reason() == Some(RunStopReason::TimedOut)
            {
                *detail += &format!("; its last line of output was not an answer: {last_other_line}");
            }
            self.runs.finish(running.run.run, outcome);
        }
        match next {
            RestartTiming::Immediate => self.start_at = now,
            RestartTiming::AfterBackoff => self.schedule_restart(reason, uptime, !self.is_up()),
        }
    }
}

/// The delay before restarting a program that crashed after running for `uptime`.
fn restart_delay(backoff: &mut Backoff, uptime: Duration) -> Duration {
    if uptime >= BACKOFF_RESET_AFTER {
        *backoff = RESTART_BACKOFF;
    }
    backoff.fail()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backoff_doubles_up_to_30_s_and_resets_after_a_minute_of_uptime() {
        let mut backoff = RESTART_BACKOFF;
        let pauses = [59, 59, 59, 59, 59, 59, 59, 59, 59, 59, 59, 60, 0]
            .map(|uptime| restart_delay(&mut backoff, Duration::from_secs(uptime)).as_millis());
        assert_eq!(pauses, [100, 200, 400, 800, 1600, 3200, 6400, 12_800, 25_600, 30_000, 30_000, 100, 200]);
    }
}

//! Keeps one program running and sends it requests. Each program has its own thread.
//!
//! ```text
//!              start                  crash, hang, failed health check
//!   (pause) ──────────> serving ───────────────────────────────────────> (pause: 0.1 s, doubled up to 30 s)
//!      ^                  │ manifest changed, no open requests: close input, TERM after 2 s, KILL after 5 s
//!      └──────────────────┘
//! ```
//!
//! A program is restarted without a pause if it hung in a request or if its only request was stopped. Otherwise,
//! clients with short time limits could slow it down for others.
//!
//! While a program waits for a call, it gets the calls of other services beyond its `concurrency`. Otherwise services
//! that call each other would wait for ever.

use std::collections::VecDeque;
use std::mem;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, never, select, unbounded};
use mutirao_process::start_error::{cause, explain_start_error};
use mutirao_sorted::SortedMap;
use mutirao_state_machine::{Outcome, RunId};
use mutirao_wire::Stream;
use mutirao_wire::cause::Cause;
use mutirao_wire::time::{Backoff, spoken};

use super::Shared;
use super::answers::{AnswerParser, Parsed, as_call};
use super::calls::{self, Asked, Wanted};
use super::lines::{self, Line};
use super::log_limiter::LogLimiter;
use super::manifest::Manifest;
use super::process::{Note, Process};
use crate::output::head;
use crate::running::{Running, Why};
use crate::runs::Runs;
use crate::{Failure, STOP_GRACE, inner_call};

/// The pauses before a crashed program is restarted.
const RESTARTS: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));

/// After running for this long, a program starts again with the first pause.
const SERVED: Duration = Duration::from_secs(60);

/// A crashed program with at least this pause is not offered to others.
const DOWN_FROM: Duration = Duration::from_secs(1);

/// Time from closing the input of a program until TERM, when it is ended gracefully.
const ASK_AFTER: Duration = Duration::from_secs(2);

/// Time from closing the input until KILL.
const KILL_AFTER: Duration = Duration::from_secs(5);

/// How long the outputs of an ended process are read. All processes that could write were killed; do not wait for any
/// that escaped.
const LAST_WORDS: Duration = Duration::from_secs(1);

/// Time limit for a program to end after it has closed its standard output, since it can no longer answer.
const MUTE: Duration = Duration::from_secs(1);

/// A program without a health method counts as working again after this time.
const SETTLED: Duration = Duration::from_secs(1);

/// Time limit for the rest of an answer that spans several lines.
const REST: Duration = Duration::from_secs(1);

/// Time limit for a valid answer after an invalid one. Some programs print their answers twice: first in the notation
/// of their language, then as JSON.
const SECOND_TRY: Duration = Duration::from_millis(500);

/// Longest quote from a line in an error message, in characters.
const REMARK: usize = 200;

/// Longest time for a health check.
const HEALTH: Duration = Duration::from_secs(5);

/// Time limit for the first health check of a process, which may still be starting.
const STARTING: Duration = Duration::from_secs(30);

/// A program that asks for a call while this many lines wait for it does not read its input. Its requests and open
/// calls alone are fewer.
const MAX_UNWRITTEN: usize = 4096;

/// The answer to a call of the program.
struct Called {
    /// The start of the process that has asked.
    process: Instant,
    request: u64,
    line: Vec<u8>,
}

/// A command for the thread of a program.
pub(super) enum Command {
    /// Execute this run.
    Request(Arc<Running>),
    /// Stop this run.
    Stop(RunId),
    /// The manifest or a file of the program has changed.
    Change(Box<Manifest>),
    /// The manifest was removed: finish all requests, then end.
    Retire,
    /// The node is stopping: end the program, by force at this time.
    End(Instant),
}

/// A request that was sent to the program.
struct Flight {
    /// The run that gets the answer. `None` for a health check, or if the run was stopped while the program had other
    /// requests. The answer then only shows that the program can take another request.
    running: Option<Arc<Running>>,
    is_health: bool,
    deadline: Instant,
    /// How many of its calls have no answer yet. `None` if it has never asked for one.
    open_calls: Option<usize>,
}

/// Phase of a process.
enum Phase {
    /// It gets requests.
    Serving,
    /// It is being ended: with TERM at `ask_at`, unless that was sent, and with KILL at `kill_at`.
    Ending { ask_at: Option<Instant>, kill_at: Instant },
    /// All its processes have ended or were killed. The outputs are read until `until`.
    Over { until: Instant },
}

/// When to restart a program that was ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    AtOnce,
    AfterPause,
}

/// State of the thread of one program.
pub(super) struct Runner {
    manifest: Manifest,
    change: Option<Manifest>,
    runs: Arc<Runs>,
    is_up: Arc<AtomicBool>,
    /// Is told when `is_up` changes.
    shelf: Weak<Shared>,
    waiting: VecDeque<Arc<Running>>,
    flights: SortedMap<u64, Flight>,
    last_id: u64,
    /// Brings the answers to the program's calls to this thread.
    called: (Sender<Called>, Receiver<Called>),
    /// Parser for the standard output.
    answers: AnswerParser,
    /// Time limit for the rest of an incomplete answer.
    rest_by: Option<Instant>,
    /// Invalid answers: the request id, if known, and the error.
    unreadable: Vec<(Option<u64>, String)>,
    /// When to fail the requests of invalid answers.
    fail_at: Option<Instant>,
    /// The last other line since the last answer.
    remark: Option<String>,
    process: Option<Process>,
    phase: Phase,
    /// If the process was told to end: the reason for failing its open requests, and when to restart it.
    ending: Option<(String, Next)>,
    is_mute_since: Option<Instant>,
    /// Number of outputs that are still open.
    open: u8,
    /// Time of the next start, if there is no process.
    start_at: Instant,
    health_at: Instant,
    backoff: Backoff,
    /// Why the program is down.
    reason: String,
    retires: bool,
    end_by: Option<Instant>,
    chatter: LogLimiter,
}

impl Runner {
    /// Creates the state. The program is started by [`Runner::run`].
    pub(super) fn new(manifest: Manifest, shelf: &Arc<Shared>, is_up: Arc<AtomicBool>) -> Runner {
        let now = Instant::now();
        Runner {
            manifest,
            change: None,
            runs: Arc::clone(&shelf.runs),
            is_up,
            shelf: Arc::downgrade(shelf),
            waiting: VecDeque::new(),
            flights: SortedMap::new(),
            last_id: 0,
            called: unbounded(),
            answers: AnswerParser::default(),
            rest_by: None,
            unreadable: Vec::new(),
            fail_at: None,
            remark: None,
            process: None,
            phase: Phase::Serving,
            ending: None,
            is_mute_since: None,
            open: 0,
            start_at: now,
            health_at: now,
            backoff: RESTARTS,
            reason: String::new(),
            retires: false,
            end_by: None,
            chatter: LogLimiter::new(now),
        }
    }

    /// Runs until the program was told to end and has ended.
    pub(super) fn run(mut self, commands: &Receiver<Command>) {
        let called = self.called.1.clone();
        while let Some(deadline) = self.advance(Instant::now()) {
            let notes = self.process.as_ref().map_or_else(never, |process| process.notes.clone());
            let wait = deadline.saturating_duration_since(Instant::now());
            select! {
                // An error means that all senders are gone, so no further command can arrive.
                recv(commands) -> command => self.obey(command.unwrap_or_else(|_| Command::End(Instant::now()))),
                recv(notes) -> note => if let Ok(note) = note { self.handle(note) },
                recv(called) -> called => if let Ok(called) = called { self.pass_answer(called) },
                default(wait) => {}
            }
        }
    }

    /// Does everything that is due. Returns the latest time for the next call, or `None` at the end.
    fn advance(&mut self, now: Instant) -> Option<Instant> {
        if self.process.is_none() {
            if self.end_by.is_some() || (self.retires && self.waiting.is_empty()) {
                self.refuse_waiting(&Failure::broken("this node stops"));
                return None;
            }
            if let Some(manifest) = self.change.take() {
                self.manifest = manifest;
                self.backoff = RESTARTS;
                self.start_at = now;
            }
            if now >= self.start_at {
                self.start(now);
            }
        }
        self.advance_process(now);
        if self.process.is_none() {
            // The next call decides whether to start or to end.
            return Some(if self.end_by.is_some() || self.retires { now } else { self.start_at });
        }
        Some(self.deadline(now))
    }

    fn advance_process(&mut self, now: Instant) {
        let Some(process) = &self.process else { return };
        match self.phase {
            Phase::Serving => self.serve(now),
            Phase::Ending { kill_at, .. } if kill_at <= now => self.kill(),
            Phase::Ending { ask_at: Some(ask_at), kill_at } if ask_at <= now => {
                process.tree.stop(kill_at - now);
                self.phase = Phase::Ending { ask_at: None, kill_at };
            }
            Phase::Over { until } if self.open == 0 || now >= until => self.settle(now),
            Phase::Ending { .. } | Phase::Over { .. } => {}
        }
    }

    /// Time of the next action.
    fn deadline(&self, now: Instant) -> Instant {
        match &self.phase {
            Phase::Serving => {
                let flights = self.flights.values().filter(|flight| flight.running.is_none()).map(|it| it.deadline);
                let health = self.is_checked().then_some(self.health_at);
                let mute = self.is_mute_since.map(|since| since + MUTE);
                let settled = self.process.as_ref().filter(|_| !self.is_up()).map(|process| process.started + SETTLED);
                let timers = [health, mute, settled, self.rest_by, self.fail_at].into_iter().flatten();
                flights.chain(timers).min().unwrap_or(now + Duration::from_secs(3600))
            }
            Phase::Ending { ask_at, kill_at } => ask_at.map_or(*kill_at, |at| at.min(*kill_at)),
            Phase::Over { until } => *until,
        }
    }

    fn start(&mut self, now: Instant) {
        match Process::start(&self.manifest) {
            Ok(process) => {
                log::info!("service {}: process {} started", self.manifest.offer.name, process.id);
                self.process = Some(process);
                self.phase = Phase::Serving;
                self.open = 2;
                self.is_mute_since = None;
                self.answers = AnswerParser::default();
                self.rest_by = None;
                self.remark = None;
                self.unreadable = Vec::new();
                self.fail_at = None;
                // A program that was down is checked immediately.
                self.health_at = if self.is_up() { now + self.manifest.interval } else { now };
            }
            Err(error) => self.pause(explain_start_error(&self.manifest.program(), &error), Duration::ZERO, true),
        }
    }

    /// Schedules the next start after a pause.
    fn pause(&mut self, reason: String, lived: Duration, is_down: bool) {
        let pause = restart_pause(&mut self.backoff, lived);
        log::warn!("service {}: {reason}; restarting in {}", self.manifest.offer.name, spoken(pause));
        self.start_at = Instant::now() + pause;
        self.reason = reason;
        if is_down || pause >= DOWN_FROM {
            self.set_up(false);
        }
    }

    fn is_up(&self) -> bool {
        self.is_up.load(Ordering::SeqCst)
    }

    fn set_up(&mut self, is_up: bool) {
        if self.is_up.swap(is_up, Ordering::SeqCst) != is_up
            && let Some(shelf) = self.shelf.upgrade()
        {
            shelf.tell();
        }
        if !is_up {
            self.refuse_waiting(&self.down());
        }
    }

    fn down(&self) -> Failure {
        Failure::broken(format!("{} is down: {}", self.manifest.offer.name, self.reason))
    }

    fn refuse_waiting(&mut self, failure: &Failure) {
        for running in mem::take(&mut self.waiting) {
            self.runs.finish(running.run.run, failure.clone().into());
        }
    }

    /// Does everything that is due for a running process.
    fn serve(&mut self, now: Instant) {
        let Some(process) = &self.process else { return };
        if !self.is_up() && self.manifest.health.is_none() && now >= process.started + SETTLED {
            self.set_up(true);
        }
        if self.is_mute_since.is_some_and(|since| now >= since + MUTE) {
            return self.end_process("the program has closed its standard output".to_owned(), Next::AfterPause, now);
        }
        if self.rest_by.is_some_and(|by| now >= by) {
            self.give_up_answer();
        }
        if self.fail_at.is_some_and(|at| now >= at) {
            self.fail_unreadable();
        }
        if self.manifest.concurrency == 1 && self.flights.values().all(|it| it.running.is_none() && !it.is_health) {
            // The program was spared for the sake of other requests, and none of them is left.
            self.flights.values_mut().for_each(|flight| flight.deadline = flight.deadline.min(now + STOP_GRACE));
        }
        let hangs = self.flights.values().find(|flight| flight.running.is_none() && now >= flight.deadline);
        if let Some(flight) = hangs {
            if flight.is_health {
                let reason = format!("no answer to its health check within {}", spoken(self.patience()));
                self.fall_ill(reason, now);
            } else {
                self.end_process("another request had no result in time".to_owned(), self.next_start(), now);
            }
            return;
        }
        let leaves = self.end_by.is_some() || self.change.is_some() || (self.retires && self.waiting.is_empty());
        if leaves && self.flights.is_empty() {
            return self.end_gracefully(now);
        }
        // Also before a restart, because the open requests may wait for these.
        while let Some(running) = self.next_inner_call() {
            self.ask(running, now);
        }
        if self.change.is_some() || self.end_by.is_some() {
            return;
        }
        if self.is_checked() && now >= self.health_at {
            self.check_health(now);
        }
        while self.is_up() && self.flights.len() < self.manifest.concurrency {
            let Some(running) = self.waiting.pop_front() else { break };
            self.ask(running, now);
        }
    }

    /// The call of another service, if the program waits for a call of its own and so has room for one. Requests that
    /// have ever asked do not count: in a program with one thread, they may lie beneath the one that waits.
    fn next_inner_call(&mut self) -> Option<Arc<Running>> {
        let waits = self.flights.values().any(|flight| flight.open_calls.is_some_and(|open| open > 0));
        let working = || self.flights.values().filter(|flight| flight.open_calls.is_none()).count();
        if !waits || working() >= self.manifest.concurrency {
            return None;
        }
        let at = self.waiting.iter().position(|running| running.is_inner)?;
        self.waiting.remove(at)
    }

    /// Asks the node for the call that the program wants, or answers why not.
    fn call(&mut self, Asked { call_id, call }: Asked) {
        let Some(process) = &self.process else { return };
        if process.unwritten() >= MAX_UNWRITTEN {
            let reason = "the program asks for calls and does not read their answers".to_owned();
            return self.end_process(reason, Next::AfterPause, Instant::now());
        }
        let asked = call.map_err(Failure::refused).and_then(|Wanted { request, method, params, timeout }| {
            let Some(Flight { running: Some(running), open_calls, .. }) = self.flights.get_mut(&request) else {
                let detail = format!("request {request} is answered or stopped, or is a health check; it cannot call");
                return Err(Failure::refused(detail));
            };
            let tell = self.called.0.clone();
            let process = process.started;
            inner_call::ask(running, &method, params, timeout, move |result| {
                // This fails only if the program was removed.
                let _ = tell.send(Called { process, request, line: calls::answer(call_id, result) });
            })?;
            *open_calls.get_or_insert(0) += 1;
            Ok(())
        });
        if let Err(failure) = asked {
            process.write(calls::answer(call_id, Err(failure)));
        }
    }

    fn pass_answer(&mut self, called: Called) {
        if let Some(process) = self.process.as_ref().filter(|process| process.started == called.process) {
            process.write(called.line);
        }
        if let Some(open) = self.flights.get_mut(&called.request).and_then(|flight| flight.open_calls.as_mut()) {
            *open -= 1;
        }
    }

    /// Whether a health check is due at `health_at`.
    fn is_checked(&self) -> bool {
        let under_way = self.flights.values().any(|flight| flight.is_health);
        self.manifest.health.is_some() && !under_way && self.flights.len() < self.manifest.concurrency
    }

    /// Time limit for a health check.
    fn patience(&self) -> Duration {
        let is_starting = self.process.as_ref().is_some_and(|process| !process.has_answered);
        if is_starting { STARTING } else { self.manifest.interval.min(HEALTH) }
    }

    fn check_health(&mut self, now: Instant) {
        let (Some(method), Some(process)) = (&self.manifest.health, &self.process) else { return };
        self.last_id += 1;
        let patience = self.patience();
        process.write(lines::health_request(self.last_id, method.as_str(), patience.as_millis() as u64));
        self.flights.insert(
            self.last_id,
            Flight { running: None, is_health: true, deadline: now + patience, open_calls: None },
        );
    }

    fn ask(&mut self, running: Arc<Running>, now: Instant) {
        let Some(process) = &self.process else { return };
        self.last_id += 1;
        let left = running.deadline().saturating_duration_since(now).as_millis() as u64;
        process.write(lines::request(
            self.last_id,
            &running.run,
            running.files(),
            running.allotment.as_deref(),
            left.max(1),
        ));
        let deadline = running.deadline();
        self.flights
            .insert(self.last_id, Flight { running: Some(running), is_health: false, deadline, open_calls: None });
    }

    fn fall_ill(&mut self, reason: String, now: Instant) {
        self.reason = reason.clone();
        self.set_up(false);
        self.end_process(reason, Next::AfterPause, now);
    }

    /// A process that has answered before may be restarted without a pause.
    fn next_start(&self) -> Next {
        let works = self.process.as_ref().is_some_and(|process| process.has_answered);
        if works { Next::AtOnce } else { Next::AfterPause }
    }

    /// Ends the process tree: TERM immediately, KILL soon.
    fn end_process(&mut self, reason: String, next: Next, now: Instant) {
        if let (Phase::Serving, Some(process)) = (&self.phase, &self.process) {
            process.tree.stop(STOP_GRACE);
            self.ending = Some((reason, next));
            self.phase = Phase::Ending { ask_at: None, kill_at: now + STOP_GRACE };
        }
    }

    /// Ends the process tree: closes the input immediately, TERM and KILL follow.
    fn end_gracefully(&mut self, now: Instant) {
        let (Phase::Serving, Some(process)) = (&self.phase, &mut self.process) else { return };
        process.close_input();
        let kill_at = self.end_by.map_or(now + KILL_AFTER, |by| by.clamp(now, now + KILL_AFTER));
        let left = kill_at - now;
        let ask_at = now + left.checked_sub(STOP_GRACE).unwrap_or(left / 2).min(ASK_AFTER);
        self.ending = Some(("the program was stopped".to_owned(), Next::AtOnce));
        self.phase = Phase::Ending { ask_at: Some(ask_at), kill_at };
    }

    fn obey(&mut self, command: Command) {
        let now = Instant::now();
        match command {
            Command::Request(running) if !self.is_up() => self.runs.finish(running.run.run, self.down().into()),
            Command::Request(running) => self.waiting.push_back(running),
            Command::Stop(run) => self.stop(run, now),
            Command::Change(manifest) => self.change = Some(*manifest),
            Command::Retire => self.retires = true,
            Command::End(by) => {
                self.end_by = Some(by);
                self.refuse_waiting(&Failure::broken("this node stops"));
                match &mut self.phase {
                    Phase::Serving => self.end_gracefully(now),
                    Phase::Ending { kill_at, .. } => *kill_at = by.min(*kill_at),
                    _ => {}
                }
            }
        }
    }

    /// Stops a run on request or because its time is over.
    fn stop(&mut self, run: RunId, now: Instant) {
        if let Some(at) = self.waiting.iter().position(|running| running.run.run == run)
            && let Some(running) = self.waiting.remove(at)
        {
            return self.runs.finish(run, running.stopped(running.why().unwrap_or(Why::Stopped)).into());
        }
        let is_shared = self.manifest.concurrency > 1 || self.flights.len() > 1;
        let is_meant = |flight: &&mut Flight| flight.running.as_ref().is_some_and(|running| running.run.run == run);
        let Some(flight) = self.flights.values_mut().find(is_meant) else { return };
        let Some(running) = flight.running.clone() else { return };
        let why = running.why().unwrap_or(Why::Stopped);
        if flight.open_calls.is_some() {
            // Its calls fail now, and the program gets the time to notice that.
            flight.deadline = flight.deadline.max(now + STOP_GRACE);
        }
        if flight.open_calls.is_some() || (why == Why::Stopped && is_shared) {
            // Do not disturb the other requests. The program can take another one after the answer, or after the time
            // limit.
            flight.running = None;
            return self.runs.finish(run, running.stopped(why).into());
        }
        let reason = match why {
            Why::TimedOut => "another request had no result in time",
            Why::Stopped => "its request was stopped",
        };
        self.end_process(format!("the program was ended: {reason}"), self.next_start(), now);
        if let (Phase::Ending { kill_at: at, .. }, Some(force)) = (&mut self.phase, running.kill_at()) {
            *at = force.min(*at);
        }
    }

    fn handle(&mut self, note: Note) {
        match note {
            Note::Line(Stream::Out, line) => self.read(line),
            Note::Line(Stream::Err, line) => {
                if let Some(process) = &mut self.process {
                    process.keep_stderr(&line.text);
                }
                self.show(Stream::Err, &line.text);
            }
            Note::Closed(stream) => {
                self.open = self.open.saturating_sub(1);
                if stream == Stream::Out {
                    self.is_mute_since = Some(Instant::now());
                }
            }
            // The guard stops the other processes.
            Note::FirstEnded if matches!(self.phase, Phase::Serving) => {
                self.phase = Phase::Ending { ask_at: None, kill_at: Instant::now() + KILL_AFTER };
            }
            Note::FirstEnded => {}
            Note::Ended => self.kill(),
        }
    }

    /// Kills the remaining processes, which also closes the outputs. What they have printed is still read.
    fn kill(&mut self) {
        if let Some(process) = &self.process {
            process.tree.stop(Duration::ZERO);
        }
        self.phase = Phase::Over { until: Instant::now() + LAST_WORDS };
    }

    /// Processes a line from standard output: an answer, a part of one, or other output.
    fn read(&mut self, line: Line) {
        if line.is_cut {
            self.give_up_answer();
            return self.read_cut(&line.text);
        }
        let said = self.answers.parse_line(line, self.manifest.output);
        self.rest_by = self.answers.has_begun().then(|| self.rest_by.unwrap_or_else(|| Instant::now() + REST));
        for said in said {
            self.take(said);
        }
    }

    /// Gives up waiting for the rest of an answer.
    fn give_up_answer(&mut self) {
        self.rest_by = None;
        for said in self.answers.give_up() {
            self.take(said);
        }
    }

    fn take(&mut self, said: Parsed) {
        match said {
            Parsed::Answer(id, outcome) => self.take_answer(id, outcome),
            Parsed::Unreadable { id, detail, text } => {
                self.show(Stream::Out, &text);
                self.take_unreadable(id, detail);
            }
            Parsed::Call(asked) => self.call(asked),
            Parsed::Other(line) => {
                self.remark = Some(head(line.trim(), REMARK)).filter(|line| !line.is_empty()).or(self.remark.take());
                self.show(Stream::Out, &line);
            }
        }
    }

    fn take_answer(&mut self, id: u64, outcome: Outcome) {
        let Some(flight) = self.flights.remove(&id) else {
            let detail = format!("unexpected answer to request {id}");
            self.chatter.note(&self.manifest.offer.name, &detail);
            return self.take_unreadable(Some(id), detail);
        };
        if let Some(process) = &mut self.process {
            process.has_answered = true;
        }
        self.remark = None;
        self.conclude(flight, outcome);
        // Drop earlier invalid answers, unless they name a different request: they were meant for this one.
        self.unreadable.retain(|(other, _)| other.is_some_and(|other| other != id));
    }

    /// Records an invalid answer. It fails the request soon, which would otherwise wait until its time limit.
    fn take_unreadable(&mut self, id: Option<u64>, detail: String) {
        let was_asked = id.filter(|id| (1..=self.last_id).contains(id));
        let waits = was_asked.is_none_or(|id| self.flights.contains_key(&id)) && !self.flights.is_empty();
        if waits && self.unreadable.len() <= self.flights.len() {
            self.unreadable.push((was_asked, detail));
            self.fail_at.get_or_insert(Instant::now() + SECOND_TRY);
        } else {
            // Some programs answer twice. Others always use the same id; their requests fail at the time limit.
            self.remark = Some(detail);
        }
    }

    /// Fails the requests of invalid answers. Answers without a known id fail all open requests, once there is one for
    /// each.
    fn fail_unreadable(&mut self) {
        self.fail_at = None;
        for (id, detail) in mem::take(&mut self.unreadable) {
            match id {
                Some(id) => {
                    if let Some(flight) = self.flights.remove(&id) {
                        self.conclude(flight, Failure::refused(detail).into());
                    }
                }
                None => self.unreadable.push((None, detail)),
            }
        }
        if self.unreadable.len() >= self.flights.len() {
            let details = mem::take(&mut self.unreadable);
            for (flight, (_, detail)) in mem::take(&mut self.flights).into_values().zip(details) {
                self.conclude(flight, Failure::refused(detail).into());
            }
        }
    }

    /// Reports the outcome of a request.
    fn conclude(&mut self, flight: Flight, outcome: Outcome) {
        if flight.is_health {
            let now = Instant::now();
            self.health_at = now + self.manifest.interval;
            match outcome {
                Outcome::Ok(_) => self.set_up(true),
                Outcome::Failed { detail, .. } => self.fall_ill(format!("its health check failed: {detail}"), now),
            }
        } else if let Some(running) = flight.running {
            self.runs.finish(running.run.run, running.judged(outcome));
        }
    }

    /// Processes a line that was too long.
    fn read_cut(&mut self, text: &str) {
        let too_long = || Err(format!("it is longer than {} bytes, the limit `output`", self.manifest.output));
        if let Some(asked) = as_call(text, too_long) {
            return self.call(asked);
        }
        let only = if self.flights.len() == 1 { self.flights.keys().next().copied() } else { None };
        let id = lines::id_of_head(text).filter(|id| self.flights.contains_key(id)).or(only);
        let flight = id.filter(|_| text.trim_start().starts_with('{')).and_then(|id| self.flights.remove(&id));
        let most = self.manifest.output;
        let Some(flight) = flight else {
            return self.show(Stream::Out, &format!("{}... [longer than {most} bytes]", head(text, 200)));
        };
        if let Some(running) = flight.running {
            let detail = format!("the answer is longer than {most} bytes, the limit `output` in the manifest");
            self.runs.finish(running.run.run, Failure::refused(detail).into());
        }
    }

    /// Logs a line that is not an answer. If only one run is active, its clients get the line, too.
    fn show(&mut self, stream: Stream, line: &str) {
        let mut flights = self.flights.values().filter_map(|flight| flight.running.as_ref());
        if let (Some(running), None) = (flights.next(), flights.next()) {
            running.write(stream, format!("{line}\n").as_bytes());
        }
        self.chatter.note(&self.manifest.offer.name, &format!("{}: {}", stream.as_str(), head(line, 1000)));
    }

    /// Fails the open requests after the end of the process, and schedules the next start.
    fn settle(&mut self, now: Instant) {
        self.give_up_answer();
        let Some(process) = self.process.take() else { return };
        let lived = now.saturating_duration_since(process.started);
        let (status, is_terminated) = process.end();
        let is_signalled = is_terminated && self.ending.is_none();
        let (reason, next) = self.ending.take().unwrap_or_else(|| match cause(&self.manifest.program()) {
            Some(cause) => (format!("{status}: {cause}"), Next::AfterPause),
            None => (status, Next::AfterPause),
        });
        for running in mem::take(&mut self.flights).into_values().filter_map(|flight| flight.running) {
            if is_signalled && running.why().is_none() {
                running.fails(Cause::Terminated);
            }
            let mut outcome = running.judged(Failure::broken(reason.clone()).into());
            if let (Outcome::Failed { detail, .. }, Some(remark)) = (&mut outcome, &self.remark)
                && running.why() == Some(Why::TimedOut)
            {
                *detail += &format!("; its last line of output was not an answer: {remark}");
            }
            self.runs.finish(running.run.run, outcome);
        }
        match next {
            Next::AtOnce => self.start_at = now,
            Next::AfterPause => self.pause(reason, lived, !self.is_up()),
        }
    }
}

/// The pause after a crash. `lived`: how long the program was running.
fn restart_pause(backoff: &mut Backoff, lived: Duration) -> Duration {
    if lived >= SERVED {
        *backoff = RESTARTS;
    }
    backoff.fail()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_to_half_a_minute_and_begin_anew_after_a_minute_of_service() {
        let mut backoff = RESTARTS;
        let pauses = [59, 59, 59, 59, 59, 59, 59, 59, 59, 59, 59, 60, 0]
            .map(|lived| restart_pause(&mut backoff, Duration::from_secs(lived)).as_millis());
        assert_eq!(pauses, [100, 200, 400, 800, 1600, 3200, 6400, 12_800, 25_600, 30_000, 30_000, 100, 200]);
    }
}

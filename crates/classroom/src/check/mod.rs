//! The conformance checker. It acts as the peer of a student's program, runs test cases against it, and explains the
//! results.
//!
//! In the checker, a *task* is usually a unit of work that a master gives to a worker, and a *neighbour* is any other
//! master. A *sprint* is a stage of the course's assignment; a case id such as `S3-CT06` begins with its sprint (here
//! 3).
//!
//! A case is a function that talks to the program through a [`CheckRun`] and returns the [`CaseFinding`] that ended it.
//! Each case also works on its own. Using a known dialect never fails a case. A case whose precondition the checker
//! cannot create does not fail either: it is reported as not reached. A program that hangs or exits during a case has
//! failed that case.

mod borrowing;
pub mod cluster;
pub mod course;
mod detect;
mod dialect;
mod fake_masters;
mod fake_worker;
mod health;
mod master;
mod netcat;
mod optional;
mod peer;
pub mod report;
mod retry;
mod schedule;
pub mod target;
mod worker;
mod worker_pool;

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use serde::Serialize;
use serde_json::Value;
use uuid::Uuid;

use super::socket::{ChannelKind, JsonLink, JsonListener, ReceivedLine, TrafficLog, TranscriptEvent, TranscriptStep};

/// The test case tables of all modules.
const TABLES: &[&[CheckCase]] = &[master::CASES, optional::CASES, worker::CASES, course::CASES];

/// The titles of the cases and the explanations of the findings.
const TEXTS: &[&str] = &[include_str!("texts.toml"), include_str!("course/texts.toml")];

const SINCE_SEED: &[CheckedGeneration] =
    &[CheckedGeneration::Seed, CheckedGeneration::G2025_2, CheckedGeneration::G2026_1];
const SINCE_2025_2: &[CheckedGeneration] = &[CheckedGeneration::G2025_2, CheckedGeneration::G2026_1];
const ONLY_2026_1: &[CheckedGeneration] = &[CheckedGeneration::G2026_1];

/// The delay between two writes or retries. A correct program passes no matter how short this delay is.
const SHORT_DELAY: Duration = Duration::from_millis(250);
/// The response timeout in the course's specification.
const SPEC_TIMEOUT: Duration = Duration::from_secs(5);

/// A generation of the classroom protocol.
#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
pub enum CheckedGeneration {
    Auto,
    Seed,
    #[value(name = "2025-2")]
    G2025_2,
    #[value(name = "2026-1")]
    G2026_1,
    #[value(name = "2026-2")]
    G2026_2,
}

/// The role of the checked program.
#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
pub enum CheckedRole {
    Master,
    Worker,
    Peer,
}

/// The command-line spelling of an enum value.
pub fn cli_name(value: &impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

/// The verdict of a test case, in increasing severity. A case gets the most severe verdict among its findings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum CaseVerdict {
    Passed,
    Differs,
    NotApplicable,
    NotReached,
    /// The case failed once, but a second run did not confirm the failure.
    Undecided,
    Failed,
}

/// Something that a case has observed. `key` is stable and selects the explanatory texts. `detail` replaces `{}` in
/// them, so it must need no translation.
#[derive(Clone, Debug)]
pub struct CaseFinding {
    verdict: CaseVerdict,
    key: &'static str,
    detail: String,
    /// When the finding was made. Reports use this to locate the transcript line that it refers to.
    at: Instant,
}

impl PartialEq for CaseFinding {
    fn eq(&self, other: &CaseFinding) -> bool {
        (self.verdict, self.key, &self.detail) == (other.verdict, other.key, &other.detail)
    }
}

impl CaseFinding {
    /// The first of the `earlier` cases that has shown the same finding with at least the same severity.
    fn first_in(&self, earlier: &[CaseResult]) -> Option<&'static CheckCase> {
        // These generic failures can have a different cause in each case.
        let is_general = self.verdict == CaseVerdict::Failed && ["no-answer", "closed", "crashed"].contains(&self.key);
        let is_general = is_general || self.verdict == CaseVerdict::Undecided;
        // Don't compare details that contain " = ", because they include a value, such as an id, that differs between
        // messages. So does a length before a message.
        let same = |other: &CaseFinding| {
            let about_same = other.detail.contains(" = ") || other.key == "extra-bytes" || other.detail == self.detail;
            other.key == self.key && other.verdict >= self.verdict && about_same
        };
        earlier.iter().find(|result| !is_general && result.findings.iter().any(same)).map(|result| result.case)
    }

    fn with(self, detail: impl ToString) -> CaseFinding {
        CaseFinding { detail: detail.to_string(), ..self }
    }

    /// Changes the verdict to "not reached", for a problem that occurred while setting up a case.
    fn into_not_reached(self) -> CaseFinding {
        CaseFinding { verdict: CaseVerdict::NotReached, ..self }
    }
}

fn failed(key: &'static str) -> CaseFinding {
    CaseFinding { verdict: CaseVerdict::Failed, key, detail: String::new(), at: Instant::now() }
}

fn differs(key: &'static str) -> CaseFinding {
    CaseFinding { verdict: CaseVerdict::Differs, ..failed(key) }
}

fn not_reached(key: &'static str) -> CaseFinding {
    failed(key).into_not_reached()
}

fn not_applicable(key: &'static str) -> CaseFinding {
    CaseFinding { verdict: CaseVerdict::NotApplicable, ..failed(key) }
}

type CaseOutcome<T = ()> = Result<T, CaseFinding>;

fn require(holds: bool, otherwise: CaseFinding) -> CaseOutcome {
    if holds { Ok(()) } else { Err(otherwise) }
}

/// A conformance test case, uniquely identified by its id and role.
pub struct CheckCase {
    pub id: &'static str,
    pub generations: &'static [CheckedGeneration],
    pub role: CheckedRole,
    play: fn(&CheckRun) -> CaseOutcome,
}

const fn case(
    id: &'static str,
    generations: &'static [CheckedGeneration],
    role: CheckedRole,
    play: fn(&CheckRun) -> CaseOutcome,
) -> CheckCase {
    CheckCase { id, generations, role, play }
}

impl CheckCase {
    /// Whether `name` is this case's id or its group, such as `S3`. Letter case and `_` for `-` do not matter.
    pub fn is_named(&self, name: &str) -> bool {
        let plain = |text: &str| text.to_uppercase().replace('_', "-") + "-";
        plain(self.id).starts_with(&plain(name))
    }

    /// Whether this case tests something that the course does not require. Its verdict must not affect the exit code.
    pub fn is_optional(&self) -> bool {
        optional::CASES.iter().any(|case| case.id == self.id)
    }
}

/// Iterates over all test cases.
pub fn cases() -> impl Iterator<Item = &'static CheckCase> {
    TABLES.iter().copied().flatten()
}

/// The options of a check. `mutirao class check --help` describes the fields.
pub struct CheckOptions {
    pub target: SocketAddr,
    pub worker_port: Option<u16>,
    pub role: Option<CheckedRole>,
    pub generation: CheckedGeneration,
    pub neighbours: Vec<SocketAddr>,
    pub supervisor: Option<SocketAddr>,
    pub discovery: Option<u16>,
    pub seed: u64,
    pub timeout: Duration,
    pub wait: Duration,
    pub time_limit: Option<Duration>,
}

impl CheckOptions {
    fn worker_address(&self) -> SocketAddr {
        SocketAddr::new(self.target.ip(), self.worker_port.unwrap_or(self.target.port()))
    }
}

/// The state shared by all cases of one check.
pub struct CheckRun {
    options: CheckOptions,
    log: TrafficLog,
    /// The traffic at the supervisor's port, which is also recorded while other cases run.
    reports: TrafficLog,
    schedule: schedule::CaseSchedule,
    retry_state: retry::CaseRetryState,
    pool: worker_pool::FakeWorkerPool,
    /// The IP address at which the checked program can reach this machine.
    ip: Cell<IpAddr>,
    /// The running case, and how many ids it has generated.
    uuid_counter: Cell<(&'static str, u32)>,
    style: Cell<dialect::MessageStyle>,
    keys: Cell<dialect::KeySet>,
    /// The address at which the master answers heartbeats.
    heartbeat_port: Cell<SocketAddr>,
    /// Whether the master has ever answered a heartbeat.
    has_answered_heartbeat: Cell<bool>,
    /// The line that got a heartbeat's answer while the generation was detected.
    answered_probe: RefCell<Option<Value>>,
    /// Whether the master has ever sent NO_TASK.
    has_sent_no_task: Cell<bool>,
    /// Whether the master has left a request for work unanswered while it was still running.
    is_silent_when_idle: Cell<bool>,
    /// Whether the generation is only a guess. Only loan messages distinguish 2026/1 from 2025/2.
    is_generation_guessed: Cell<bool>,
    /// Whether the master has ever answered a request for work.
    has_served_worker: Cell<bool>,
    /// When the master's task queue was first found empty. `None` while it has tasks.
    empty_since: Cell<Option<Instant>>,
    /// Whether the master answers while another connection is open. `None` until that has been tested.
    is_concurrent: Cell<Option<bool>>,
    /// Whether the master only answers heartbeats that carry no sender id.
    needs_anonymous_heartbeat: Cell<bool>,
    /// Whether the master only answers requests for help that omit `master_address`.
    rejects_master_address: Cell<bool>,
    /// If the first line was in a 2026/2 dialect for which there are no cases, the key of the finding that says so.
    unsupported_dialect: Cell<Option<&'static str>>,
    notes: RefCell<Vec<CaseFinding>>,
    fixtures: RefCell<Vec<Rc<dyn Any>>>,
    /// The finding that prevents all further cases from running, if any.
    blocked: RefCell<Option<CaseFinding>>,
}

/// The result of running a case.
pub struct CaseResult {
    pub case: &'static CheckCase,
    pub verdict: CaseVerdict,
    findings: Vec<CaseFinding>,
    ended_by: Option<CaseFinding>,
    steps: Vec<TranscriptStep>,
    duration: Duration,
}

impl CaseResult {
    fn new(
        case: &'static CheckCase,
        mut findings: Vec<CaseFinding>,
        ended_by: Option<CaseFinding>,
        steps: Vec<TranscriptStep>,
        duration: Duration,
    ) -> CaseResult {
        findings.sort_by_key(|finding| std::cmp::Reverse(finding.verdict));
        let verdict = findings.first().map_or(CaseVerdict::Passed, |finding| finding.verdict);
        CaseResult { case, verdict, findings, ended_by, steps, duration }
    }
}

impl CheckRun {
    /// Connects to the program, and detects its protocol generation if that is `Auto`. The error explains why the check
    /// cannot run.
    pub fn start(options: CheckOptions) -> CaseOutcome<CheckRun> {
        schedule::start_clock(&options);
        let mut run = CheckRun {
            ip: Cell::new(options.target.ip()),
            heartbeat_port: Cell::new(options.target),
            options,
            log: TrafficLog::default(),
            reports: TrafficLog::default(),
            schedule: Default::default(),
            retry_state: Default::default(),
            uuid_counter: Cell::default(),
            style: Cell::default(),
            keys: Cell::default(),
            pool: Default::default(),
            has_answered_heartbeat: Cell::default(),
            answered_probe: RefCell::default(),
            has_sent_no_task: Cell::default(),
            is_silent_when_idle: Cell::default(),
            is_generation_guessed: Cell::default(),
            has_served_worker: Cell::default(),
            empty_since: Cell::default(),
            is_concurrent: Cell::default(),
            needs_anonymous_heartbeat: Cell::default(),
            rejects_master_address: Cell::default(),
            unsupported_dialect: Cell::default(),
            notes: RefCell::default(),
            fixtures: RefCell::default(),
            blocked: RefCell::default(),
        };
        run.options.generation = detect::generation(&run)?;
        Ok(run)
    }

    /// The program's generation, never `Auto`. A worker is only recognised as 2025/2 when it obeys a redirect of that
    /// generation.
    pub fn generation(&self) -> CheckedGeneration {
        if self.is_generation_guessed.get() && self.style.get().is_older() {
            CheckedGeneration::G2025_2
        } else {
            self.options.generation
        }
    }

    /// Whether the program's messages so far do not distinguish protocol generation 2026/1 from 2025/2.
    fn is_generation_unknown(&self) -> bool {
        self.is_generation_guessed.get() && self.generation() == CheckedGeneration::G2026_1
    }

    /// Runs one case.
    pub fn check(&self, case: &'static CheckCase) -> CaseResult {
        let blocked = self.blocked.borrow().clone();
        // Use different ids when a case is repeated, because a master may ignore a request id that it has already seen.
        self.uuid_counter.set((case.id, self.repeat_number() << 16));
        if blocked.is_none() {
            borrowing::offer_guest_before(self, case);
        }
        let start = Instant::now();
        let was_blocked = blocked.is_some();
        self.notes.take();
        // When checking a worker, keep the traffic log, because this case answers the messages that the worker has sent
        // since the last one.
        if case.role != CheckedRole::Worker {
            self.pool.save_loan_steps(&self.log.take());
        }
        let outcome = match schedule::check_deadline().err().or(blocked).or_else(|| self.earlier_timeout(case)) {
            _ if !case.generations.contains(&self.generation()) => Err(not_applicable("other-generation")),
            Some(cause) => Err(cause.into_not_reached()),
            None => {
                let outcome = (case.play)(self);
                // If the check's time limit has passed, discard the findings: the case may have blamed the program for
                // a wait that the limit cut short.
                schedule::check_deadline().inspect_err(|_| drop(self.notes.take())).and(outcome)
            }
        };
        let took = start.elapsed();
        let mut steps = self.log.take();
        self.pool.save_loan_steps(&steps);
        let outcome = if was_blocked { outcome } else { outcome.map_err(|end| self.diagnose_crash(case, end, &steps)) };
        let ended_by = outcome.clone().err();
        if !self.is_waiting("S4") {
            steps.extend(self.reports.take());
            steps.sort_by_key(|step| step.at);
        }
        let is_line = |step: &&TranscriptStep| {
            step.event == TranscriptEvent::Received
                && matches!(step.channel.way, ChannelKind::Outgoing | ChannelKind::Accepted)
        };
        for [before, object, after] in steps.iter().filter(is_line).filter_map(TranscriptStep::parts) {
            if let Some(extra) = [before, after].map(str::trim_ascii).into_iter().find(|extra| !extra.is_empty()) {
                self.note(differs(if extra == "\u{feff}" { "byte-order-mark" } else { "extra-bytes" }).with(extra));
            }
            // Supervisor reports (S4) need not be lines, because closing the connection terminates them.
            if case.id != "S4" && object.contains('\n') {
                self.note(differs("several-lines"));
            }
            if case.id != "S4" && !after.ends_with('\n') {
                self.note(differs("no-newline"));
            }
        }
        outcome.unwrap_or_else(|finding| self.note(finding));
        CaseResult::new(case, self.notes.take(), ended_by, steps, took)
    }

    /// Returns `finding`, or a crash finding if the program has stopped. No further cases run after a crash.
    fn diagnose_crash(&self, case: &CheckCase, finding: CaseFinding, steps: &[TranscriptStep]) -> CaseFinding {
        let is_known = self.blocked.borrow().as_ref().is_some_and(|cause| cause.key == "crashed");
        if is_known || case.is_optional() || finding.verdict < CaseVerdict::NotReached {
            return finding;
        }
        let notes = self.notes.take();
        let has_stopped = health::has_stopped(self, case, &finding, steps);
        self.notes.replace(notes);
        if !has_stopped {
            return finding;
        }
        let crash = CaseFinding { at: finding.at, ..failed("crashed") };
        self.blocked.replace(Some(not_reached("crashed")));
        crash
    }

    /// Records a finding, once for each key, without ending the case.
    fn note(&self, finding: CaseFinding) {
        let mut notes = self.notes.borrow_mut();
        if !notes.iter().any(|known| known.key == finding.key && known.verdict >= finding.verdict) {
            notes.retain(|known| known.key != finding.key);
            notes.push(finding);
        }
    }

    /// Whether the program may be using protocol generation 2025/2, whose rules are less strict.
    fn is_lenient(&self) -> bool {
        self.is_generation_guessed.get() || self.generation() == CheckedGeneration::G2025_2
    }

    /// Reports behaviour that is a failure in 2026/1, but only a dialect difference in 2025/2.
    fn mistake_of_2026(&self, key: &'static str) -> CaseOutcome {
        require(self.is_lenient(), failed(key)).map(|()| self.note(differs(key)))
    }

    /// Downgrades a finding to "not reached" if the generation is only a guess. It is a guess only if the program has
    /// not implemented loans yet, and unfinished parts of the assignment should not count as failures.
    fn unless_guessed(&self, finding: CaseFinding) -> CaseFinding {
        if self.is_generation_guessed.get() { finding.into_not_reached() } else { finding }
    }

    /// Converts a listening address into one that the program can connect to.
    fn reachable(&self, address: SocketAddr) -> SocketAddr {
        if address.ip().is_unspecified() { (self.ip.get(), address.port()).into() } else { address }
    }

    /// Prevents all later cases from running, and records `finding` as the reason.
    fn block_later_cases(&self, finding: CaseFinding) -> CaseFinding {
        self.blocked.borrow_mut().get_or_insert(finding).clone()
    }

    /// Generates a deterministic UUIDv4 from the seed, the current case and a per-case counter.
    fn uuid(&self) -> String {
        let (case, count) = self.uuid_counter.get();
        self.uuid_counter.set((case, count + 1));
        let hash = Uuid::new_v5(&Uuid::nil(), format!("{} {case} {count}", self.options.seed).as_bytes());
        uuid::Builder::from_random_bytes(hash.into_bytes()).into_uuid().to_string()
    }

    /// Returns the single value of this type that is shared between cases. `make` creates it on first use.
    fn fixture<T: Any>(&self, make: impl FnOnce() -> CaseOutcome<T>) -> CaseOutcome<Rc<T>> {
        if let Some(fixture) = self.fixtures.borrow().iter().find_map(|fixture| fixture.clone().downcast().ok()) {
            return Ok(fixture);
        }
        let made = Rc::new(make()?);
        self.fixtures.borrow_mut().push(made.clone());
        Ok(made)
    }

    /// Connects to the checked master.
    fn connect(&self) -> CaseOutcome<JsonLink> {
        self.connect_to(self.options.target)
    }

    /// Connects a client to the port at which the master answers heartbeats.
    fn heartbeat_client(&self) -> CaseOutcome<fake_worker::FakeWorker<'_>> {
        Ok(fake_worker::FakeWorker::client(self, self.connect_to(self.heartbeat_port.get())?))
    }

    fn connect_to(&self, target: SocketAddr) -> CaseOutcome<JsonLink> {
        JsonLink::connect(target, self.options.timeout, &self.log)
            .map_err(|error| self.block_later_cases(failed("unreachable").with(format!("{target}: {error}"))))
    }

    /// Listens at `address`, or on a free port that the program can reach. See [`JsonListener::bind`] for `auto_reply`.
    fn listen(
        &self,
        address: Option<SocketAddr>,
        auto_reply: impl Fn(&JsonLink, &Value) -> bool + Send + Sync + 'static,
    ) -> CaseOutcome<JsonListener> {
        let address = address.unwrap_or((self.ip.get(), 0).into());
        let log = if Some(address) == self.options.supervisor { &self.reports } else { &self.log };
        JsonListener::bind(address, log, auto_reply).map_err(|error| cannot_listen(address, &error))
    }
}

fn cannot_listen(address: SocketAddr, error: &std::io::Error) -> CaseFinding {
    not_reached("cannot-listen").with(format!("{address}: {error}"))
}

fn expect_object(received: ReceivedLine) -> CaseOutcome<Value> {
    match received {
        ReceivedLine::Object(object) => Ok(object),
        ReceivedLine::Garbage(_) => Err(failed("not-json")),
        ReceivedLine::Silence => Err(failed("no-answer")),
        ReceivedLine::Closed => Err(failed("closed")),
    }
}

/// Repeats `attempt`, which must wait a little itself, until it finds something or `limit` has elapsed.
fn poll_until<T>(limit: Duration, mut attempt: impl FnMut() -> CaseOutcome<Option<T>>) -> CaseOutcome<Option<T>> {
    let start = Instant::now();
    loop {
        schedule::check_deadline()?;
        // Always make one last attempt after the deadline, so that a stall in the checker is not blamed on the program.
        let last = start.elapsed() >= limit;
        let found = attempt()?;
        if last || found.is_some() {
            return Ok(found);
        }
    }
}

//! The conformance checker: plays the other side of a classroom program, runs cases against it, and explains the
//! results.
//!
//! A case is a function that talks through a [`Run`] and returns the [`Finding`] that ended it. Each case also
//! works alone. A known dialect never fails. Nor does a case whose precondition the
//! checker cannot create: it is not reached. A program that hangs or ends during a case has failed that case.

mod caller;
pub mod course;
mod crew;
mod detect;
mod dialect;
mod doubt;
mod guest;
mod health;
mod master;
mod netcat;
mod optional;
mod peer;
pub mod report;
mod schedule;
mod stage;
mod worker;

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use mutirao_sorted::Order;
use serde::Serialize;
use serde_json::Value;
use uuid::Uuid;

use super::socket::{Event, Heard, Link, Log, Server, Step, Way};

/// The tables of cases.
const TABLES: &[&[Case]] = &[master::CASES, optional::CASES, worker::CASES, course::CASES];

/// The titles of the cases and the explanations of the findings.
const TEXTS: &[&str] = &[include_str!("texts.toml"), include_str!("course/texts.toml")];

const SINCE_SEED: &[Generation] = &[Generation::Seed, Generation::G2025_2, Generation::G2026_1];
const SINCE_2025_2: &[Generation] = &[Generation::G2025_2, Generation::G2026_1];
const ONLY_2026_1: &[Generation] = &[Generation::G2026_1];

/// The pause between two writes or attempts. No correct program fails because it is too short.
const MOMENT: Duration = Duration::from_millis(250);
/// How long the course lets a program wait for an answer.
const PLAN_TIMEOUT: Duration = Duration::from_secs(5);

/// A generation of the classroom protocol.
#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
pub enum Generation {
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
pub enum Role {
    Master,
    Worker,
    Peer,
}

/// The word for a value on the command line.
pub fn word(value: &impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

/// The result of a case. The greatest verdict among its findings counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    Passed,
    Differs,
    NotApplicable,
    NotReached,
    /// The case has failed once, and a second run has not confirmed that.
    Undecided,
    Failed,
}

/// An observation. `key` is stable, and names its texts. `detail` replaces `{}` in them, so it must need no
/// translation.
#[derive(Clone, Debug)]
pub struct Finding {
    verdict: Verdict,
    key: &'static str,
    detail: String,
    /// When it was made, which tells the line that it is about.
    at: Instant,
}

impl PartialEq for Finding {
    fn eq(&self, other: &Finding) -> bool {
        (self.verdict, self.key, &self.detail) == (other.verdict, other.key, &other.detail)
    }
}

impl Finding {
    /// The first of these cases that has shown the same habit, and at least as gravely.
    fn first_in(&self, earlier: &[Checked]) -> Option<&'static Case> {
        // These failures have another cause in each case.
        let is_general = self.verdict == Verdict::Failed && ["no-answer", "closed", "crashed"].contains(&self.key);
        let is_general = is_general || self.verdict == Verdict::Undecided;
        // After " = " comes a value, such as an id, that changes from message to message.
        let same = |other: &Finding| {
            let about_same = other.detail.contains(" = ") || other.detail == self.detail;
            other.key == self.key && other.verdict >= self.verdict && about_same
        };
        earlier.iter().find(|result| !is_general && result.findings.iter().any(same)).map(|result| result.case)
    }

    fn with(self, detail: impl ToString) -> Finding {
        Finding { detail: detail.to_string(), ..self }
    }

    /// The same finding, as the reason why a case could not begin.
    fn blocks(self) -> Finding {
        Finding { verdict: Verdict::NotReached, ..self }
    }
}

fn failed(key: &'static str) -> Finding {
    Finding { verdict: Verdict::Failed, key, detail: String::new(), at: Instant::now() }
}

fn differs(key: &'static str) -> Finding {
    Finding { verdict: Verdict::Differs, ..failed(key) }
}

fn not_reached(key: &'static str) -> Finding {
    failed(key).blocks()
}

fn not_applicable(key: &'static str) -> Finding {
    Finding { verdict: Verdict::NotApplicable, ..failed(key) }
}

type Outcome<T = ()> = Result<T, Finding>;

fn require(holds: bool, otherwise: Finding) -> Outcome {
    if holds { Ok(()) } else { Err(otherwise) }
}

/// A row of a table of cases. Id and role together are unique.
pub struct Case {
    pub id: &'static str,
    pub generations: &'static [Generation],
    pub role: Role,
    play: fn(&Run) -> Outcome,
}

const fn case(id: &'static str, generations: &'static [Generation], role: Role, play: fn(&Run) -> Outcome) -> Case {
    Case { id, generations, role, play }
}

impl Case {
    /// Whether `name` is this case's id or its group, such as `S3`. Letter case and `_` for `-` do not matter.
    pub fn is_named(&self, name: &str) -> bool {
        let plain = |text: &str| text.to_uppercase().replace('_', "-") + "-";
        plain(self.id).starts_with(&plain(name))
    }

    /// Whether the course does not require what this case tests. Its verdict must not affect the exit code.
    pub fn is_optional(&self) -> bool {
        optional::CASES.iter().any(|case| case.id == self.id)
    }
}

/// All cases.
pub fn cases() -> impl Iterator<Item = &'static Case> {
    TABLES.iter().copied().flatten()
}

/// What to check. `node class check --help` describes the fields.
pub struct Options {
    pub target: SocketAddr,
    pub worker_port: Option<u16>,
    pub role: Option<Role>,
    pub generation: Generation,
    pub neighbours: Vec<SocketAddr>,
    pub supervisor: Option<SocketAddr>,
    pub discovery: Option<u16>,
    pub seed: u64,
    pub timeout: Duration,
    pub wait: Duration,
    pub time_limit: Option<Duration>,
}

impl Options {
    fn for_workers(&self) -> SocketAddr {
        SocketAddr::new(self.target.ip(), self.worker_port.unwrap_or(self.target.port()))
    }
}

/// What the cases of one check share.
pub struct Run {
    options: Options,
    log: Log,
    /// What comes to the supervisor's port, also while other cases run.
    reports: Log,
    schedule: schedule::Schedule,
    doubts: doubt::Doubts,
    crew: crew::Crew,
    /// The address of this machine that the program reaches.
    ip: Cell<IpAddr>,
    /// The running case, and how many ids it has drawn.
    drawn: Cell<(&'static str, u32)>,
    style: Cell<dialect::Style>,
    keys: Cell<dialect::Keys>,
    /// Where the master hears heartbeats.
    heartbeat_port: Cell<SocketAddr>,
    /// Whether the master has ever answered a heartbeat.
    has_beaten: Cell<bool>,
    /// Whether the master has ever said NO_TASK.
    has_said_idle: Cell<bool>,
    /// Whether the master has ignored a worker and still been alive.
    is_silent_when_idle: Cell<bool>,
    /// Whether nothing has told 2026/1 from 2025/2, which only loans do.
    guessed: Cell<bool>,
    /// Whether the master has ever answered a request for work.
    served: Cell<bool>,
    /// Since when the master has had no task for any worker.
    empty_since: Cell<Option<Instant>>,
    /// Whether the master answers while another connection is open, once that has been tried.
    serves_many: Cell<Option<bool>>,
    /// Whether the master answers only heartbeats without a name.
    wants_no_name: Cell<bool>,
    /// Whether the master answers only requests for help without `master_address`.
    wants_no_address: Cell<bool>,
    /// The key of the finding for a dialect of 2026/2 without cases, if the first line has shown one.
    small_dialect: Cell<Option<&'static str>>,
    notes: RefCell<Vec<Finding>>,
    kept: RefCell<Vec<Rc<dyn Any>>>,
    /// Why no further case can run.
    blocked: RefCell<Option<Finding>>,
}

/// A case that has run.
pub struct Checked {
    pub case: &'static Case,
    pub verdict: Verdict,
    findings: Vec<Finding>,
    ended_by: Option<Finding>,
    steps: Vec<Step>,
    took: Duration,
}

impl Checked {
    fn new(
        case: &'static Case,
        mut findings: Vec<Finding>,
        ended_by: Option<Finding>,
        steps: Vec<Step>,
        took: Duration,
    ) -> Checked {
        findings.order_by_key(|finding| std::cmp::Reverse(finding.verdict));
        let verdict = findings.first().map_or(Verdict::Passed, |finding| finding.verdict);
        Checked { case, verdict, findings, ended_by, steps, took }
    }
}

impl Run {
    /// Contacts the program, and detects its generation if that is `Auto`. The error is why nothing can be checked.
    pub fn start(options: Options) -> Outcome<Run> {
        schedule::start_clock(&options);
        let mut run = Run {
            ip: Cell::new(options.target.ip()),
            heartbeat_port: Cell::new(options.target),
            options,
            log: Log::default(),
            reports: Log::default(),
            schedule: Default::default(),
            doubts: Default::default(),
            drawn: Cell::default(),
            style: Cell::default(),
            keys: Cell::default(),
            crew: Default::default(),
            has_beaten: Cell::default(),
            has_said_idle: Cell::default(),
            is_silent_when_idle: Cell::default(),
            guessed: Cell::default(),
            served: Cell::default(),
            empty_since: Cell::default(),
            serves_many: Cell::default(),
            wants_no_name: Cell::default(),
            wants_no_address: Cell::default(),
            small_dialect: Cell::default(),
            notes: RefCell::default(),
            kept: RefCell::default(),
            blocked: RefCell::default(),
        };
        run.options.generation = detect::generation(&run)?;
        Ok(run)
    }

    /// Never `Auto`. A worker turns out to be of 2025/2 only when it obeys a redirect of that generation.
    pub fn generation(&self) -> Generation {
        if self.guessed.get() && self.style.get().is_older() { Generation::G2025_2 } else { self.options.generation }
    }

    /// Whether the program has shown nothing that tells 2026/1 from 2025/2.
    fn is_generation_unknown(&self) -> bool {
        self.guessed.get() && self.generation() == Generation::G2026_1
    }

    /// Runs one case.
    pub fn check(&self, case: &'static Case) -> Checked {
        let blocked = self.blocked.borrow().clone();
        // A master may ignore a request whose id it has seen in the first run.
        self.drawn.set((case.id, self.repeat_number() << 16));
        if blocked.is_none() {
            guest::invite_before(self, case);
        }
        let start = Instant::now();
        let was_blocked = blocked.is_some();
        self.notes.take();
        // What a worker has said meanwhile is answered in this case.
        if case.role != Role::Worker {
            self.crew.remember(&self.log.take());
        }
        let outcome = match schedule::in_time().err().or(blocked).or_else(|| self.awaited_in_vain(case)) {
            _ if !case.generations.contains(&self.generation()) => Err(not_applicable("other-generation")),
            Some(cause) => Err(cause.blocks()),
            None => {
                let outcome = (case.play)(self);
                // A case may have taken the end of its time for a failure.
                schedule::in_time().inspect_err(|_| drop(self.notes.take())).and(outcome)
            }
        };
        let took = start.elapsed();
        let mut steps = self.log.take();
        self.crew.remember(&steps);
        let outcome = if was_blocked { outcome } else { outcome.map_err(|end| self.cause_of(case, end, &steps)) };
        let ended_by = outcome.clone().err();
        if !self.is_waiting("S4") {
            steps.extend(self.reports.take());
            steps.order_by_key(|step| step.at);
        }
        let is_line =
            |step: &&Step| step.event == Event::Received && matches!(step.channel.way, Way::Dialled | Way::Accepted);
        // A report to the supervisor ends with its connection.
        if case.id != "S4" && steps.iter().filter(is_line).any(|step| step.text.ends_with('}')) {
            self.note(differs("no-newline"));
        }
        outcome.unwrap_or_else(|finding| self.note(finding));
        Checked::new(case, self.notes.take(), ended_by, steps, took)
    }

    /// `end`, or the failure of a program that has stopped. No further case runs then.
    fn cause_of(&self, case: &Case, end: Finding, steps: &[Step]) -> Finding {
        let is_known = self.blocked.borrow().as_ref().is_some_and(|cause| cause.key == "crashed");
        if is_known || case.is_optional() || end.verdict < Verdict::NotReached {
            return end;
        }
        let notes = self.notes.take();
        let has_stopped = health::has_stopped(self, case, &end, steps);
        self.notes.replace(notes);
        if !has_stopped {
            return end;
        }
        let crash = Finding { at: end.at, ..failed("crashed") };
        self.blocked.replace(Some(not_reached("crashed")));
        crash
    }

    /// Records a finding, once for each key. The case goes on.
    fn note(&self, finding: Finding) {
        let mut notes = self.notes.borrow_mut();
        if !notes.iter().any(|known| known.key == finding.key && known.verdict >= finding.verdict) {
            notes.retain(|known| known.key != finding.key);
            notes.push(finding);
        }
    }

    /// Whether the program may be of 2025/2, which has fewer rules.
    fn is_lenient(&self) -> bool {
        self.guessed.get() || self.generation() == Generation::G2025_2
    }

    /// A failure in 2026/1, but a dialect in 2025/2.
    fn mistake_of_2026(&self, key: &'static str) -> Outcome {
        require(self.is_lenient(), failed(key)).map(|()| self.note(differs(key)))
    }

    /// A program without loans is still in an early sprint, and does not fail the later ones.
    fn unless_guessed(&self, finding: Finding) -> Finding {
        if self.guessed.get() { finding.blocks() } else { finding }
    }

    /// A listening address as the program must dial it.
    fn reachable(&self, address: SocketAddr) -> SocketAddr {
        if address.ip().is_unspecified() { (self.ip.get(), address.port()).into() } else { address }
    }

    /// Makes `finding` the reason why all later cases are not reached.
    fn give_up(&self, finding: Finding) -> Finding {
        self.blocked.borrow_mut().get_or_insert(finding).clone()
    }

    /// A UUID4 that depends only on the seed, the case and the number of earlier calls in it.
    fn uuid(&self) -> String {
        let (case, count) = self.drawn.get();
        self.drawn.set((case, count + 1));
        let hash = Uuid::new_v5(&Uuid::nil(), format!("{} {case} {count}", self.options.seed).as_bytes());
        uuid::Builder::from_random_bytes(hash.into_bytes()).into_uuid().to_string()
    }

    /// The one value of this type that lives from case to case. `make` creates it at the first use.
    fn keep<T: Any>(&self, make: impl FnOnce() -> Outcome<T>) -> Outcome<Rc<T>> {
        if let Some(kept) = self.kept.borrow().iter().find_map(|kept| kept.clone().downcast().ok()) {
            return Ok(kept);
        }
        let made = Rc::new(make()?);
        self.kept.borrow_mut().push(made.clone());
        Ok(made)
    }

    /// Connects to the checked master.
    fn connect(&self) -> Outcome<Link> {
        self.connect_to(self.options.target)
    }

    /// A client at the port where the master hears heartbeats.
    fn beating(&self) -> Outcome<caller::Caller<'_>> {
        Ok(caller::Caller::client(self, self.connect_to(self.heartbeat_port.get())?))
    }

    fn connect_to(&self, target: SocketAddr) -> Outcome<Link> {
        Link::connect(target, self.options.timeout, &self.log)
            .map_err(|error| self.give_up(failed("unreachable").with(format!("{target}: {error}"))))
    }

    /// Listens at `address`, or on a free port that the program can reach. See [`Server::bind`] for `reflex`.
    fn listen(
        &self,
        address: Option<SocketAddr>,
        reflex: impl Fn(&Link, &Value) -> bool + Send + Sync + 'static,
    ) -> Outcome<Server> {
        let address = address.unwrap_or((self.ip.get(), 0).into());
        let log = if Some(address) == self.options.supervisor { &self.reports } else { &self.log };
        Server::bind(address, log, reflex).map_err(|error| cannot_listen(address, &error))
    }
}

fn cannot_listen(address: SocketAddr, error: &std::io::Error) -> Finding {
    not_reached("cannot-listen").with(format!("{address}: {error}"))
}

fn object(heard: Heard) -> Outcome<Value> {
    match heard {
        Heard::Object(object) => Ok(object),
        Heard::Garbage(_) => Err(failed("not-json")),
        Heard::Silence => Err(failed("no-answer")),
        Heard::Closed => Err(failed("closed")),
    }
}

/// Repeats `attempt`, which must wait a little itself, until it finds something or `limit` is over.
fn within<T>(limit: Duration, mut attempt: impl FnMut() -> Outcome<Option<T>>) -> Outcome<Option<T>> {
    let start = Instant::now();
    loop {
        schedule::in_time()?;
        // One attempt begins after the limit, so that a stall of this process is not blamed on the program.
        let last = start.elapsed() >= limit;
        let found = attempt()?;
        if last || found.is_some() {
            return Ok(found);
        }
    }
}

//! The worker's side of protocol generation 2026/2, with a master that is its owner or its borrower.
//!
//! A worker's *epoch* is a version number that rises as the worker is moved between masters, so that stale messages can
//! be recognised.
//!
//! ```text
//!   get_loan_status, if the master's identity is unknown
//!   register_worker or register_temporary_worker ──> task_request ── task_assignment ──> task_result ── task_ack ─┐
//!                                                      ^   └ no_task: a delay ─┐                                  │
//!                                                      └───────────────────────┴──────────────────────────────────┘
//! ```
//!
//! Only one request is in flight at a time, and it is sent up to three times. The node answers the master's heartbeats.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_loans::course::{
    CourseSettings, DialectProbes, EnvelopeStamper, HEARTBEAT_INTERVAL, HEARTBEAT_TIMEOUT, MAX_SENDS, REQUEST_TIMEOUT,
    TASK_TIMEOUT,
};
use mutirao_state_machine::course_state::CourseWorkerState;
use mutirao_state_machine::{LogLevel, Run, StateMachine};
use mutirao_wire::course::{Assignment, Envelope, Loan, Master, Party, Payload, Range, SUM_RANGE, TaskResult};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Json, MAX_QUOTE, ServiceName, quote};

use super::WorkerNotice;
use super::jobs::HeldAttempt;
use super::phases::WorkerMachine;
use super::session::SessionStage;

/// The minimum and maximum polling delay after `no_task`.
const NO_TASK_DELAY_RANGE: (Duration, Duration) = (Duration::from_millis(20), HEARTBEAT_INTERVAL);

/// Maximum number of consecutive guesses by which a worker tries to find the epoch that its home master expects.
const MAX_EPOCH_GUESSES: u32 = 64;

/// When task requests keep being refused, the worker re-registers after the first refusal, and then once per this many
/// refusals.
const MAX_REFUSALS: u32 = 6;

/// A worker's state for protocol generation 2026/2.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct CourseClient {
    settings: CourseSettings,
    pub(super) stamper: EnvelopeStamper,
    /// Masters that have identified themselves.
    known_masters: BTreeMap<Address, Master>,
    /// Tracks the probes that detect whether a master speaks generation 2026/2. `None` until `init_course` is called;
    /// no master is probed before that.
    pub(super) dialect_probes: Option<DialectProbes>,
    stored_state: CourseWorkerState,
    /// The loan of the last `command_redirect`.
    loan: Option<Box<Loan>>,
    /// Selects the number in the worker's generated `node_label` (its name in the course protocol). Unused if a label
    /// is configured.
    label_choice: u8,
    /// How many registrations in a row were refused with `identity_conflict`.
    conflicts: u8,
    epoch_guesses: u32,
    /// The number of consecutive task requests that were refused.
    refusals: u32,
    /// The request in flight, and how many times it has been sent.
    request: Option<(Envelope, u32)>,
    /// When to resend the request in flight. If there is none, when to ask for the next task.
    due: Time,
    /// When the next heartbeat is due. `None` until the master has accepted the worker on this link.
    next_heartbeat: Option<Time>,
    heartbeats: u64,
    /// The `task_result` of the current task, which is filled in when the task is done.
    result: Option<Envelope>,
}

impl CourseClient {
    pub(super) fn new(seed: u64) -> CourseClient {
        CourseClient {
            settings: CourseSettings::default(),
            stamper: EnvelopeStamper::new(seed),
            known_masters: BTreeMap::new(),
            dialect_probes: None,
            stored_state: CourseWorkerState::default(),
            loan: None,
            label_choice: 0,
            conflicts: 0,
            epoch_guesses: 0,
            refusals: 0,
            request: None,
            due: Time::default(),
            next_heartbeat: None,
            heartbeats: 0,
            result: None,
        }
    }

    /// Selects the number in the `node_label` with which the worker registers. An `identity_conflict` may mean that
    /// another worker has the label, or that the master still holds this worker's old link. Retries therefore alternate
    /// between a new label and the usual one.
    fn current_choice(&self) -> u8 {
        match self.conflicts.is_multiple_of(2) {
            true => self.label_choice,
            false => self.label_choice.wrapping_add(self.conflicts.div_ceil(2)),
        }
    }
}

impl WorkerMachine {
    /// Sets the course settings, the persisted state and the wall clock reference.
    pub fn init_course(&mut self, settings: CourseSettings, stored_state: CourseWorkerState, wall: (Duration, Time)) {
        self.course.settings = settings;
        self.course.stored_state = stored_state;
        self.course.stamper.wall_clock = wall;
        self.course.dialect_probes = Some(DialectProbes::default());
    }

    /// The loan under which the worker serves its current master.
    pub(super) fn course_loan(&self) -> Option<&Loan> {
        let here = self.ownership.loan_at(&self.session()?.address)?;
        self.course.loan.as_deref().filter(|loan| loan.id() == here)
    }

    /// The current master, if it is known.
    fn course_master(&self) -> Option<&Master> {
        let address = &self.session()?.address;
        self.course.known_masters.get(address).or_else(|| self.course.settings.master_at(address))
    }

    /// The course protocol identities of this worker and its current master.
    pub fn parties(&self) -> (Party, Party) {
        if let Some(loan) = self.course_loan() {
            return (loan.worker.clone(), loan.target_master.party.clone());
        }
        let master = self.course_master().map_or_else(Party::unknown, |master| master.party.clone());
        (self.course.settings.worker(&master, &self.server_id, &self.name, self.course.current_choice()), master)
    }

    /// Whether the master at this address has accepted the worker. If so, the worker knows which protocol generation
    /// that master speaks.
    pub fn has_joined(&self, address: &Address) -> bool {
        self.session().is_some_and(|session| session.joined && session.address == *address)
    }

    /// Restarts the session, now that the current master has identified itself in generation 2026/2.
    pub fn on_course_master_detected(&mut self, master: Master, now: Time) {
        let address = master.address();
        // A worker that belongs to another master, even a lost one, must not register with this master as its home
        // master.
        let is_free = self.ownership.owner.is_none() && !self.ownership.is_lent_to(&address);
        let Some(session) = self.session_mut().filter(|session| session.address == address && is_free) else { return };
        let link = session.link();
        let was_watched = std::mem::take(&mut session.watched);
        session.answers_heartbeats = None;
        if let Some(link) = link {
            self.close(link);
        }
        if was_watched {
            self.out.notice(WorkerNotice::Unwatch(address.clone()));
        }
        self.course.known_masters.insert(address, master);
        self.reconnect_at(now);
        self.tick(now);
    }

    /// Registers on a new link. Returns false if the master is not known to use generation 2026/2.
    pub(super) fn open_course(&mut self, now: Time) -> bool {
        let Some(address) = self.session().map(|session| session.address.clone()) else { return false };
        let is_probe = self.course.dialect_probes.as_mut().is_some_and(|probes| probes.start_if_due(&address, 0));
        let should_try =
            self.course.settings.uses_course_protocol(&address) || (is_probe && !self.ownership.is_lent_to(&address));
        // A worker whose home master is native neither probes nor registers on its own initiative. Its home master
        // tells it which protocol a borrower uses, and which masters to fail over to.
        let is_free = self.ownership.owner.is_none();
        let payload = match (self.course_loan(), self.course_master().filter(|_| is_free)) {
            (Some(loan), _) => Payload::RegisterGuest { loan: Box::new(loan.clone()) },
            (None, Some(home)) => {
                let own = Some(&self.course.stored_state).filter(|it| it.home == Some(home.party.node_id));
                let CourseWorkerState { epoch, loan_id, .. } = own.cloned().unwrap_or_default();
                Payload::Register { home_master: home.clone(), assignment_epoch: epoch, loan_id }
            }
            (None, None) if should_try && is_free => Payload::GetStatus { loan_id: self.course.stamper.id() },
            (None, None) => return false,
        };
        self.course.next_heartbeat = None;
        self.course.heartbeats = 0;
        if let Some(usage) = self.ownership.usage() {
            usage.allow_long_pauses();
        }
        let request = self.stamp(payload, now);
        self.send_request(request, 0, now);
        true
    }

    fn stamp(&mut self, payload: Payload, now: Time) -> Envelope {
        let (own, master) = self.parties();
        self.course.stamper.stamp(own, master, payload, now)
    }

    fn send_envelope(&mut self, envelope: Envelope) {
        if let Some((link, _)) = self.session_link() {
            self.out.notice(WorkerNotice::SendCourse(link, Box::new(envelope)));
        }
    }

    fn send_request(&mut self, request: Envelope, sent: u32, now: Time) {
        self.send_envelope(request.clone());
        self.course.request = Some((request, sent + 1));
        self.wait_until(now + REQUEST_TIMEOUT);
    }

    fn wait_until(&mut self, due: Time) {
        self.course.due = due;
        self.set_stage(SessionStage::Course { until: due.min(self.course.next_heartbeat.unwrap_or(Time::FAR)) });
    }

    fn current_epoch(&self) -> u64 {
        self.course_loan().map_or(self.course.stored_state.epoch, |loan| loan.assignment_epoch)
    }

    fn store_course_state(&mut self, epoch: u64, loan_id: Option<uuid::Uuid>) {
        let stored_state = CourseWorkerState { home: self.course_master().map(|it| it.party.node_id), epoch, loan_id };
        if stored_state != self.course.stored_state {
            self.course.stored_state = stored_state.clone();
            self.out.notice(WorkerNotice::StoreCourseState(stored_state));
        }
    }

    /// When to send the next heartbeat. If a native master has lent this worker, each heartbeat answer renews the
    /// lease, so heartbeats must be sent well before the lease expires.
    fn next_heartbeat_at(&self, now: Time) -> Option<Time> {
        Some(
            now + self
                .ownership
                .lease_left(now)
                .map_or(HEARTBEAT_INTERVAL, |rest| (rest / 3).clamp(NO_TASK_DELAY_RANGE.0 * 10, HEARTBEAT_INTERVAL)),
        )
    }

    pub(super) fn course_tick(&mut self, now: Time) {
        let Some((address, contact)) = self.session().map(|session| (session.address.clone(), session.last_received))
        else {
            return;
        };
        if self.course.next_heartbeat.is_some_and(|due| due <= now) {
            if contact + HEARTBEAT_TIMEOUT <= now {
                return self.give_up("has not answered three heartbeats", now);
            }
            self.course.next_heartbeat = self.next_heartbeat_at(now);
            self.course.heartbeats += 1;
            let beat = self.stamp(
                Payload::Heartbeat { sequence: self.course.heartbeats, assignment_epoch: self.current_epoch() },
                now,
            );
            self.send_envelope(beat);
            return self.wait_until(self.course.due);
        }
        match self.course.request.take() {
            Some((request, sent)) if sent < MAX_SENDS => self.send_request(request, sent, now),
            Some((result @ Envelope { payload: Payload::Result(_), .. }, _)) => {
                self.jobs.task_reported();
                self.out.notice(WorkerNotice::Deliver(address, Box::new(result)));
                self.wait_until(now);
            }
            // A student's master that implements only the course's first stage (sprint 1) answers heartbeats, but may
            // ignore task requests. Stay connected, and ask again later.
            Some((Envelope { payload: Payload::TaskRequest { .. }, .. }, _))
                if now.since(contact) < REQUEST_TIMEOUT * MAX_SENDS && self.course_loan().is_none() =>
            {
                self.wait_until(now + HEARTBEAT_INTERVAL)
            }
            Some((request, _)) => {
                // A different program may be listening at this address by now.
                self.course.known_masters.remove(&address);
                self.give_up(
                    &format!(
                        "did not answer this worker's `{}` request, which was sent three times",
                        request.payload.kind()
                    ),
                    now,
                );
            }
            None => self.next_request(now),
        }
    }

    /// Reports the finished task, or requests a new one.
    fn next_request(&mut self, now: Time) {
        let request = match (self.jobs.task(), self.course.result.clone()) {
            (Some(HeldAttempt::Done(report)), Some(mut envelope)) => {
                if let (Payload::Result(result), true) = (&mut envelope.payload, report.status.ok) {
                    result.status = "ok".to_owned();
                    result.error_code = None;
                    result.result = report.status.result.as_ref().map(Json::value);
                }
                envelope
            }
            (Some(HeldAttempt::Running(_)), _) => return self.wait_until(Time::FAR),
            _ if self.refuses_jobs() => return self.wait_until(Time::FAR),
            _ => {
                let loan_id = self.course_loan().map(|loan| loan.loan_id);
                self.stamp(Payload::TaskRequest { assignment_epoch: self.current_epoch(), loan_id }, now)
            }
        };
        self.send_request(request, 0, now);
    }

    pub(super) fn course_task_done(&mut self, now: Time) {
        if self.course.request.is_none() {
            self.wait_until(now);
        }
    }

    /// Handles a message on the session link.
    pub fn on_course_message(&mut self, envelope: &Envelope, now: Time) {
        let (Some((_, stage)), Some(address)) =
            (self.session_link(), self.session().map(|session| session.address.clone()))
        else {
            return;
        };
        if !matches!(stage, SessionStage::Course { .. }) {
            match &envelope.payload {
                // A native home master sends the loan's details in this message, just before its native move command.
                // Store them for registering with the borrower.
                Payload::Redirect { loan } => self.course.loan = Some(loan.clone()),
                Payload::Error { .. } => self.on_course_master_detected(envelope.source.clone().at(&address), now),
                _ => {}
            }
            return;
        }
        self.record_activity(now);
        self.renew_on_activity(&address, now);
        match &envelope.payload {
            Payload::Redirect { loan } => self.on_course_redirect(loan, now),
            Payload::Release { loan_id, .. } if self.course_loan().is_some_and(|loan| loan.loan_id == *loan_id) => {
                self.go_home(now)
            }
            _ => self.on_course_answer(envelope, &address, now),
        }
        self.tick(now);
    }

    /// Handles `command_redirect`. Only the worker's home master may lend it, and only with a newer epoch.
    fn on_course_redirect(&mut self, loan: &Loan, now: Time) {
        let CourseWorkerState { epoch, loan_id, .. } = self.course.stored_state;
        let is_unregistered = self.course.next_heartbeat.is_none() && loan_id != Some(loan.loan_id);
        let is_new = self.ownership.moving.is_none() && (loan.assignment_epoch > epoch || is_unregistered);
        if is_new && self.course_loan().is_none() && loan.worker.node_id == self.parties().0.node_id {
            self.store_course_state(loan.assignment_epoch, Some(loan.loan_id));
            self.course.loan = Some(Box::new(loan.clone()));
            self.begin_course_loan(loan.id(), loan.target_master.address(), now);
        }
    }

    fn on_course_answer(&mut self, answer: &Envelope, address: &Address, now: Time) {
        let Some((request, _)) = self.course.request.clone().filter(|(it, _)| it.request_id == answer.request_id)
        else {
            return;
        };
        let is_unknown =
            self.course_loan().is_none() && self.course_master().is_none_or(|it| it.party != answer.source);
        if matches!(answer.payload, Payload::Assignment(_) | Payload::NoTask { .. }) {
            self.course.refusals = 0;
        }
        let delay = match (&request.payload, &answer.payload) {
            (Payload::GetStatus { .. }, _) => {
                let is_unconfirmed =
                    self.course.dialect_probes.as_mut().and_then(|probes| probes.on_answer(address)).is_some();
                return match self.session_link().filter(|_| is_unconfirmed) {
                    Some((link, _)) => {
                        self.course.request = None;
                        self.begin_cycle(link, now)
                    }
                    None => self.on_course_master_detected(answer.source.clone().at(address), now),
                };
            }
            (_, Payload::Registered { accepted: true, assignment_epoch, .. }) => {
                if self.course_loan().is_none() {
                    self.store_course_state(*assignment_epoch, None);
                    self.ownership.home = Some(address.clone());
                    self.course.label_choice = self.course.current_choice();
                    self.course.conflicts = 0;
                }
                self.join_third_party();
                self.course.next_heartbeat = self.next_heartbeat_at(now);
                self.course.epoch_guesses = 0;
                Duration::ZERO
            }
            // The master is about to send `command_redirect`, so wait for it.
            (_, Payload::Registered { reason: Some(reason), .. }) if reason == "redirect_pending" => return,
            (Payload::Register { .. } | Payload::RegisterGuest { .. }, refusal) => {
                if is_unknown && answer.source != Party::unknown() {
                    self.course.known_masters.insert(address.clone(), answer.source.clone().at(address));
                }
                return self.on_registration_refused(&request.payload, refusal, now);
            }
            (Payload::TaskRequest { .. }, Payload::Assignment(task)) => {
                if let Some(usage) = self.ownership.usage() {
                    usage.task_began(true, now);
                }
                return self.begin_task(task, request.request_id, now);
            }
            (Payload::TaskRequest { .. }, Payload::NoTask { retry_after_ms }) => {
                if let Some(usage) = self.ownership.usage() {
                    usage.found_no_task();
                }
                Duration::from_millis(*retry_after_ms).clamp(NO_TASK_DELAY_RANGE.0, NO_TASK_DELAY_RANGE.1)
            }
            (Payload::Result(_), Payload::TaskAck { .. } | Payload::Error { .. }) => {
                self.jobs.task_reported();
                Duration::ZERO
            }
            (_, Payload::Error { error_message, .. }) => {
                let why = format!("refuses task_request: {}", quote(error_message, MAX_QUOTE));
                // `unsupported_type` means that the master implements only the course's first stage (sprint 1), which
                // has no task requests. Re-registering would not help then.
                let may_help =
                    self.course.refusals.is_multiple_of(MAX_REFUSALS) && !answer.payload.is_error("unsupported_type");
                self.course.refusals = self.course.refusals.wrapping_add(1);
                if may_help || self.course_loan().is_some() {
                    return self.give_up(&why, now);
                }
                let text = format!("master {address} {why}; this worker stays with it, and retries every 10 s");
                self.out.log(if self.course.refusals <= 2 { LogLevel::Warn } else { LogLevel::Debug }, text);
                HEARTBEAT_INTERVAL
            }
            _ => return,
        };
        self.course.request = None;
        self.wait_until(now + delay);
    }

    fn on_registration_refused(&mut self, request: &Payload, refusal: &Payload, now: Time) {
        if let Payload::Register { assignment_epoch, loan_id, .. } = *request {
            // A worker that lost its stored state may be behind by several loans, so it has to guess its epoch. It
            // tries the next even number, because the epoch is always even while the worker is at its home master.
            let is_behind = refusal.is_error("stale_epoch") || (loan_id.is_some() && refusal.is_error("invalid_state"));
            self.course.epoch_guesses += 1;
            if is_behind && !self.course.epoch_guesses.is_multiple_of(MAX_EPOCH_GUESSES) {
                self.store_course_state((assignment_epoch | 1).saturating_add(1), None);
                self.open_course(now);
                return;
            }
            let is_taken =
                matches!(refusal, Payload::Registered { reason: Some(reason), .. } if reason.contains("node_label"));
            self.course.label_choice = self.course.label_choice.wrapping_add(u8::from(is_taken));
            self.course.conflicts = self.course.conflicts.wrapping_add(u8::from(refusal.is_error("identity_conflict")));
        }
        self.give_up(&format!("refuses this worker: {}", quote(&refusal.json(), 240)), now);
    }

    fn begin_task(&mut self, task: &Assignment, request_id: uuid::Uuid, now: Time) {
        let Assignment { task_id, task_label, attempt_id, task_kind, parameters, assignment_epoch, loan_id } =
            task.clone();
        // Only `SUM_RANGE` is allowed, because anybody can submit tasks to a master of generation 2026/2.
        let fault = if task_kind == SUM_RANGE {
            Range::of(&parameters).err().map(|_| "invalid_range")
        } else {
            Some("unsupported_task")
        };
        let status = "nok".to_owned();
        let error_code = Some(fault.unwrap_or("execution_failed").to_owned());
        let failure =
            TaskResult { task_id, task_label, attempt_id, assignment_epoch, loan_id, status, result: None, error_code };
        let result = Envelope { request_id, ..self.stamp(Payload::Result(failure), now) };
        let Some(service) = ServiceName::new(&task_kind).filter(|_| fault.is_none()) else {
            return self.send_request(result, 0, now);
        };
        let run = Run {
            service,
            params: Json::of(&parameters),
            timeout: TASK_TIMEOUT,
            ..self.jobs.accept_task(&Json::null())
        };
        self.out.notice(WorkerNotice::Start(Box::new(run)));
        self.course.request = None;
        self.course.result = Some(result);
        self.wait_until(Time::FAR);
    }
}

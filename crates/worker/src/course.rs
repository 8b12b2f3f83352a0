//! The conversation with a master of generation 2026/2, which is the worker's owner or its borrower.
//!
//! ```text
//!   get_loan_status, if it is not known who the master is
//!   register_worker or register_temporary_worker ──> task_request ── task_assignment ──> task_result ── task_ack ─┐
//!                                                      ^   └ no_task: a pause ─┐                                  │
//!                                                      └───────────────────────┴──────────────────────────────────┘
//! ```
//!
//! One request is open at a time, and is sent up to three times. The node answers the master's heartbeats.

use std::time::Duration;

use mutirao_loans::course::{ANSWER_WITHIN, BEAT, SENDS, SILENCE, Settings, Stamper, Standing, TASK_TIME, Trials};
use mutirao_sorted::SortedMap;
use mutirao_state_machine::{LogLevel, Run, StateMachine};
use mutirao_wire::course::{Assignment, Envelope, Loan, Master, Party, Payload, Range, SUM_RANGE, TaskResult};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Json, MAX_QUOTE, ServiceName, quote};

use super::Notice;
use super::jobs::Held;
use super::phases::Worker;
use super::session::Stage;

/// The limits of the pause after `no_task`.
const PAUSE: (Duration, Duration) = (Duration::from_millis(20), BEAT);

/// How often in a row a worker raises its epoch to find the one that its owner expects.
const MAX_GUESSES: u32 = 64;

/// A worker whose requests for tasks are refused registers anew after the first refusal, and then after this many.
const MAX_REFUSALS: u32 = 6;

/// What a worker keeps for this generation.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Enrolment {
    settings: Settings,
    pub(super) stamper: Stamper,
    /// Masters that have said who they are.
    met: SortedMap<Address, Master>,
    /// `None` until the worker has its settings. Without them it tries this generation with nobody.
    pub(super) trials: Option<Trials>,
    standing: Standing,
    /// The loan of the last `command_redirect`.
    loan: Option<Box<Loan>>,
    /// Selects the number of a label that nobody has chosen.
    choice: u8,
    /// How many registrations in a row were refused with `identity_conflict`.
    conflicts: u8,
    guesses: u32,
    /// How many requests for a task in a row were refused.
    refusals: u32,
    /// The open request, and how often it was sent.
    request: Option<(Envelope, u32)>,
    /// When to send that again, or else when to ask for a task.
    due: Time,
    /// `None` until the master has accepted the worker on this link.
    next_beat: Option<Time>,
    beats: u64,
    /// The `task_result` of the current task, which is filled in when the task is done.
    result: Option<Envelope>,
}

impl Enrolment {
    pub(super) fn new(seed: u64) -> Enrolment {
        let (settings, met, standing, due) = Default::default();
        let stamper = Stamper::new(seed);
        let loan = None;
        let request = None;
        let next_beat = None;
        let result = None;
        Enrolment {
            settings,
            stamper,
            met,
            trials: None,
            standing,
            loan,
            choice: 0,
            conflicts: 0,
            guesses: 0,
            refusals: 0,
            request,
            due,
            next_beat,
            beats: 0,
            result,
        }
    }

    /// The choice to register with. `identity_conflict` may mean that another worker has the label, or that the master
    /// still has the old link of this one. So after each conflict it is by turns a new choice and the usual one.
    fn current_choice(&self) -> u8 {
        match self.conflicts.is_multiple_of(2) {
            true => self.choice,
            false => self.choice.wrapping_add(self.conflicts.div_ceil(2)),
        }
    }
}

impl Worker {
    /// Passes in the settings, the stored state, and a reading of the wall clock.
    pub fn enrol(&mut self, settings: Settings, standing: Standing, wall: (Duration, Time)) {
        self.course.settings = settings;
        self.course.standing = standing;
        self.course.stamper.wall = wall;
        self.course.trials = Some(Trials::default());
    }

    /// The loan on which the worker is at its current master.
    pub(super) fn visit(&self) -> Option<&Loan> {
        let here = self.assignment.loan_at(&self.tied()?.address)?;
        self.course.loan.as_deref().filter(|loan| loan.id() == here)
    }

    /// The current master, if it is known.
    fn course_master(&self) -> Option<&Master> {
        let address = &self.tied()?.address;
        self.course.met.get(address).or_else(|| self.course.settings.master_at(address))
    }

    /// This worker and its current master.
    pub fn parties(&self) -> (Party, Party) {
        if let Some(loan) = self.visit() {
            return (loan.worker.clone(), loan.target_master.party.clone());
        }
        let master = self.course_master().map_or_else(Party::unknown, |master| master.party.clone());
        (self.course.settings.worker(&master, &self.me, &self.name, self.course.current_choice()), master)
    }

    /// Whether the master at this address has accepted the worker, so that its generation is known.
    pub fn has_joined(&self, address: &Address) -> bool {
        self.tied().is_some_and(|tie| tie.joined && tie.address == *address)
    }

    /// The current master has shown that it speaks this generation, and who it is. The worker starts anew with it.
    pub fn meets_course_master(&mut self, master: Master, now: Time) {
        let address = master.address();
        // An orphan must not become the worker of whoever takes it in.
        let is_free = self.assignment.owner.is_none() && !self.assignment.is_lent_to(&address);
        let Some(tie) = self.tie().filter(|tie| tie.address == address && is_free) else { return };
        let link = tie.link();
        let was_watched = std::mem::take(&mut tie.watched);
        tie.beats = None;
        if let Some(link) = link {
            self.close(link);
        }
        if was_watched {
            self.out.notice(Notice::Unwatch(address.clone()));
        }
        self.course.met.insert(address, master);
        self.set_due(now);
        self.tick(now);
    }

    /// Registers on a new link. Returns false if the master is not known to speak this generation.
    pub(super) fn open_course(&mut self, now: Time) -> bool {
        let Some(address) = self.tied().map(|tie| tie.address.clone()) else { return false };
        let is_tried = self.course.trials.as_mut().is_some_and(|trials| trials.begins(&address, 0));
        let is_told = self.course.settings.speaks(&address) || (is_tried && !self.assignment.is_lent_to(&address));
        // A native owner has said in which protocol its borrower speaks, and where the worker goes without it.
        let is_free = self.assignment.owner.is_none();
        let payload = match (self.visit(), self.course_master().filter(|_| is_free)) {
            (Some(loan), _) => Payload::RegisterGuest { loan: Box::new(loan.clone()) },
            (None, Some(home)) => {
                let own = Some(&self.course.standing).filter(|it| it.home == Some(home.party.node_id));
                let Standing { epoch, loan_id, .. } = own.cloned().unwrap_or_default();
                Payload::Register { home_master: home.clone(), assignment_epoch: epoch, loan_id }
            }
            (None, None) if is_told && is_free => Payload::GetStatus { loan_id: self.course.stamper.id() },
            (None, None) => return false,
        };
        self.course.next_beat = None;
        self.course.beats = 0;
        if let Some(usage) = self.assignment.usage() {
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
        if let Some((link, _)) = self.session() {
            self.out.notice(Notice::Say(link, Box::new(envelope)));
        }
    }

    fn send_request(&mut self, request: Envelope, sent: u32, now: Time) {
        self.send_envelope(request.clone());
        self.course.request = Some((request, sent + 1));
        self.wait_until(now + ANSWER_WITHIN);
    }

    fn wait_until(&mut self, due: Time) {
        self.course.due = due;
        self.turn(Stage::Course { until: due.min(self.course.next_beat.unwrap_or(Time::FAR)) });
    }

    fn current_epoch(&self) -> u64 {
        self.visit().map_or(self.course.standing.epoch, |loan| loan.assignment_epoch)
    }

    fn stand(&mut self, epoch: u64, loan_id: Option<uuid::Uuid>) {
        let standing = Standing { home: self.course_master().map(|it| it.party.node_id), epoch, loan_id };
        if standing != self.course.standing {
            self.course.standing = standing.clone();
            self.out.notice(Notice::Stands(standing));
        }
    }

    /// Answers renew the lease of a native owner, so they must come well within it.
    fn beat_after(&self, now: Time) -> Option<Time> {
        Some(now + self.assignment.rest_of_lease(now).map_or(BEAT, |rest| (rest / 3).clamp(PAUSE.0 * 10, BEAT)))
    }

    pub(super) fn course_tick(&mut self, now: Time) {
        let Some((address, contact)) = self.tied().map(|tie| (tie.address.clone(), tie.contact)) else { return };
        if self.course.next_beat.is_some_and(|due| due <= now) {
            if contact + SILENCE <= now {
                return self.give_up("has not answered three heartbeats", now);
            }
            self.course.next_beat = self.beat_after(now);
            self.course.beats += 1;
            let beat = self
                .stamp(Payload::Heartbeat { sequence: self.course.beats, assignment_epoch: self.current_epoch() }, now);
            self.send_envelope(beat);
            return self.wait_until(self.course.due);
        }
        match self.course.request.take() {
            Some((request, sent)) if sent < SENDS => self.send_request(request, sent, now),
            Some((result @ Envelope { payload: Payload::Result(_), .. }, _)) => {
                self.jobs.task_reported();
                self.out.notice(Notice::Deliver(address, Box::new(result)));
                self.wait_until(now);
            }
            // A master that has only sprint 1 may ignore this request, but answers heartbeats.
            Some((Envelope { payload: Payload::TaskRequest { .. }, .. }, _))
                if now.since(contact) < ANSWER_WITHIN * SENDS && self.visit().is_none() =>
            {
                self.wait_until(now + BEAT)
            }
            Some((request, _)) => {
                // Another program may be there now.
                self.course.met.remove(&address);
                self.give_up(&format!("did not answer {} three times", request.payload.kind()), now);
            }
            None => self.next_request(now),
        }
    }

    /// Reports the task that is done, or asks for a new one.
    fn next_request(&mut self, now: Time) {
        let request = match (self.jobs.task(), self.course.result.clone()) {
            (Some(Held::Done(report)), Some(mut envelope)) => {
                if let (Payload::Result(result), true) = (&mut envelope.payload, report.status.ok) {
                    result.status = "ok".to_owned();
                    result.error_code = None;
                    result.result = report.status.result.as_ref().map(Json::value);
                }
                envelope
            }
            (Some(Held::Running(_)), _) => return self.wait_until(Time::FAR),
            _ if self.takes_nothing() => return self.wait_until(Time::FAR),
            _ => {
                let loan_id = self.visit().map(|loan| loan.loan_id);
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
    pub fn course_message(&mut self, envelope: &Envelope, now: Time) {
        let (Some((_, stage)), Some(address)) = (self.session(), self.tied().map(|tie| tie.address.clone())) else {
            return;
        };
        if !matches!(stage, Stage::Course { .. }) {
            match &envelope.payload {
                // A native owner sends this before its own order.
                Payload::Redirect { loan } => self.course.loan = Some(loan.clone()),
                Payload::Error { .. } => self.meets_course_master(envelope.source.clone().at(&address), now),
                _ => {}
            }
            return;
        }
        self.heard(now);
        self.renewed_by_life(&address, now);
        match &envelope.payload {
            Payload::Redirect { loan } => self.redirected(loan, now),
            Payload::Release { loan_id, .. } if self.visit().is_some_and(|loan| loan.loan_id == *loan_id) => {
                self.go_home(now)
            }
            _ => self.answered(envelope, &address, now),
        }
        self.tick(now);
    }

    /// Only the owner lends a worker, and only with a newer epoch.
    fn redirected(&mut self, loan: &Loan, now: Time) {
        let Standing { epoch, loan_id, .. } = self.course.standing;
        let is_unregistered = self.course.next_beat.is_none() && loan_id != Some(loan.loan_id);
        let is_new = self.assignment.moving.is_none() && (loan.assignment_epoch > epoch || is_unregistered);
        if is_new && self.visit().is_none() && loan.worker.node_id == self.parties().0.node_id {
            self.stand(loan.assignment_epoch, Some(loan.loan_id));
            self.course.loan = Some(Box::new(loan.clone()));
            self.go_on_loan(loan.id(), loan.target_master.address(), now);
        }
    }

    fn answered(&mut self, answer: &Envelope, address: &Address, now: Time) {
        let Some((request, _)) = self.course.request.clone().filter(|(it, _)| it.request_id == answer.request_id)
        else {
            return;
        };
        let is_unknown = self.visit().is_none() && self.course_master().is_none_or(|it| it.party != answer.source);
        if matches!(answer.payload, Payload::Assignment(_) | Payload::NoTask { .. }) {
            self.course.refusals = 0;
        }
        let pause = match (&request.payload, &answer.payload) {
            (Payload::GetStatus { .. }, _) => {
                let is_doubted = self.course.trials.as_mut().and_then(|trials| trials.doubts(address)).is_some();
                return match self.session().filter(|_| is_doubted) {
                    Some((link, _)) => {
                        self.course.request = None;
                        self.begin_cycle(link, now)
                    }
                    None => self.meets_course_master(answer.source.clone().at(address), now),
                };
            }
            (_, Payload::Registered { accepted: true, assignment_epoch, .. }) => {
                if self.visit().is_none() {
                    self.stand(*assignment_epoch, None);
                    self.assignment.home = Some(address.clone());
                    self.course.choice = self.course.current_choice();
                    self.course.conflicts = 0;
                }
                self.join_foreign();
                self.course.next_beat = self.beat_after(now);
                self.course.guesses = 0;
                Duration::ZERO
            }
            // The order follows.
            (_, Payload::Registered { reason: Some(reason), .. }) if reason == "redirect_pending" => return,
            (Payload::Register { .. } | Payload::RegisterGuest { .. }, refusal) => {
                if is_unknown && answer.source != Party::unknown() {
                    self.course.met.insert(address.clone(), answer.source.clone().at(address));
                }
                return self.registration_refused(&request.payload, refusal, now);
            }
            (Payload::TaskRequest { .. }, Payload::Assignment(task)) => {
                if let Some(usage) = self.assignment.usage() {
                    usage.task_began(true, now);
                }
                return self.begin_task(task, request.request_id, now);
            }
            (Payload::TaskRequest { .. }, Payload::NoTask { retry_after_ms }) => {
                if let Some(usage) = self.assignment.usage() {
                    usage.found_no_task();
                }
                Duration::from_millis(*retry_after_ms).clamp(PAUSE.0, PAUSE.1)
            }
            (Payload::Result(_), Payload::TaskAck { .. } | Payload::Error { .. }) => {
                self.jobs.task_reported();
                Duration::ZERO
            }
            (_, Payload::Error { error_message, .. }) => {
                let why = format!("refuses task_request: {}", quote(error_message, MAX_QUOTE));
                // A master that has only sprint 1 does not know the request, and registering anew would not help.
                let may_help =
                    self.course.refusals.is_multiple_of(MAX_REFUSALS) && !answer.payload.is_error("unsupported_type");
                self.course.refusals = self.course.refusals.wrapping_add(1);
                if may_help || self.visit().is_some() {
                    return self.give_up(&why, now);
                }
                let text = format!("master {address} {why}; this worker stays, and asks again every 10 s");
                self.out.log(if self.course.refusals <= 2 { LogLevel::Warn } else { LogLevel::Debug }, text);
                BEAT
            }
            _ => return,
        };
        self.course.request = None;
        self.wait_until(now + pause);
    }

    fn registration_refused(&mut self, request: &Payload, refusal: &Payload, now: Time) {
        if let Payload::Register { assignment_epoch, loan_id, .. } = *request {
            // Without its state a worker has missed some loans. At home its epoch is even.
            let is_behind = refusal.is_error("stale_epoch") || (loan_id.is_some() && refusal.is_error("invalid_state"));
            self.course.guesses += 1;
            if is_behind && !self.course.guesses.is_multiple_of(MAX_GUESSES) {
                self.stand((assignment_epoch | 1).saturating_add(1), None);
                self.open_course(now);
                return;
            }
            let is_taken =
                matches!(refusal, Payload::Registered { reason: Some(reason), .. } if reason.contains("node_label"));
            self.course.choice = self.course.choice.wrapping_add(u8::from(is_taken));
            self.course.conflicts = self.course.conflicts.wrapping_add(u8::from(refusal.is_error("identity_conflict")));
        }
        self.give_up(&format!("refuses this worker: {}", quote(&refusal.json(), 240)), now);
    }

    fn begin_task(&mut self, task: &Assignment, request_id: uuid::Uuid, now: Time) {
        let Assignment { task_id, task_label, attempt_id, task_kind, parameters, assignment_epoch, loan_id } =
            task.clone();
        // No other service is run, because anybody can submit tasks to such a master.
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
        let run =
            Run { service, params: Json::of(&parameters), timeout: TASK_TIME, ..self.jobs.take_task(&Json::null()) };
        self.out.notice(Notice::Start(Box::new(run)));
        self.course.request = None;
        self.course.result = Some(result);
        self.wait_until(Time::FAR);
    }
}

//! The protocol on the session link. A native master pushes jobs, while a third-party one is asked for one task at a
//! time. The first answer to ALIVE shows which kind it is.
//!
//! ```text
//!             ACCEPTED, silence                welcome
//!   Electing ───────────────> AliveSent ───────────────────> Native: JOB, STOP ─>  <─ STATUS; ALIVE again as refresh
//!                 QUERY           │ ^ │ ACK
//!        ┌────────────────────────┤ │ └────> Requested (TASK REQUEST) ──┐ silence
//!        v              NO_TASK,  │ │   interval elapsed               │ NO_TASK
//!     Working          KEEPALIVE  └─────────> Idle <────────────────────┘
//!        │ done   ACK, silence: ALIVE │  ^
//!        └─────> Reported ────────────┘  │ NO_TASK      A pushed QUERY is accepted in any state; Working queues it.
//! ```
//!
//! Many third-party masters process only the first line of each read. The worker therefore never sends them a second
//! line until it has had an answer or five seconds of silence. The exceptions are PONG, and a shorter wait of 250 ms if
//! the master has pushed several tasks.

use std::sync::Arc;
use std::time::Duration;

use mutirao_state_machine::grace_policy::GracePolicy;
use mutirao_state_machine::refusals::{DRAINING, MOVING, NO_GUESTS};
use mutirao_state_machine::worker_timing::next_keepalive_delay;
use mutirao_state_machine::{LinkId, LogLevel, Output, StateMachine};
use mutirao_wire::cause::Cause;
use mutirao_wire::facts::Facts;
use mutirao_wire::text::counted;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Attempt, Body, ErrorAnswer, ErrorCode, EventKind, JobOrder, MAX_METHODS, MAX_NAME_BYTES, MAX_QUOTE, MAX_SERVICES,
    Message, NativeWorker, Piggyback, Protocol, RequestId, ServiceOffer, WorkerAlive, WorkerWelcome, quote,
};

use super::jobs::{AcceptResult, HeldAttempt};
use super::master_session::SessionLinkState;
use super::phases::{AssigningMaster, AttachState, MasterSource, WorkerMachine};
use super::task_cycle::ThirdPartyMessage;
use super::{WorkerEffect, WorkerNotice};
use crate::small_dialects::{MasterDialect, Version1Heartbeat};

/// How long the worker waits for an answer. The course's protocol requires 5 s.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of bytes for `SERVICES` in an ALIVE, so that it fits on a line with the held attempts.
const MAX_SERVICES_BYTES: usize = 16 * 1024;

/// Maximum size of `SERVICES` in the first ALIVE to an unknown master, because many programs treat one 1024-byte read
/// as a whole line. A native master gets the full list after its welcome.
const FIRST_SERVICES_BYTES: usize = 520;

/// Maximum number of bytes for `HAS` in the first ALIVE. If it is longer, it is sent without the named resources.
const FIRST_RESOURCES_BYTES: usize = 128;

/// The protocol state of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum SessionStage {
    /// Nothing has been sent yet. This state is transient.
    Fresh,
    /// Waiting for the answer to HELLO, which shows whether this master assigned the held jobs.
    Identifying { until: Time },
    /// Waiting for the master to accept its election.
    Electing { until: Time },
    /// Waiting for the optional answer to a borrowed worker's registration or return notice.
    Registering { until: Time },
    /// Waiting for the answer to ALIVE.
    AliveSent { until: Time },
    /// Serving a native master. The next ALIVE is sent at `refresh`, and the last one times out at `answer_due`.
    Native { refresh: Time, answer_due: Option<Time> },
    /// Waiting for the answer to TASK REQUEST. `first` is true if that was the first message on this link.
    Requested { until: Time, first: bool },
    /// There was no task. The worker sends ALIVE again at `until`.
    Idle { until: Time },
    /// Waiting for the running task to finish.
    Working,
    /// Waiting for the ACK of a STATUS.
    Reported { until: Time },
    /// The master ignores ALIVE but answers heartbeats or pushes tasks, so it may be push-only. The worker resends
    /// ALIVE at `until`.
    Listening { until: Time },
    /// The master uses generation 2026/2. The protocol state is in `CourseClient`.
    Course { until: Time },
    /// The master speaks version 1.0.
    Version1(Version1Heartbeat),
}

impl SessionStage {
    /// When this stage times out.
    pub(super) fn deadline(&self) -> Time {
        match self {
            SessionStage::Fresh | SessionStage::Working => Time::FAR,
            SessionStage::Version1(beat) => beat.deadline(),
            SessionStage::Native { refresh, answer_due } => answer_due.unwrap_or(Time::FAR).min(*refresh),
            SessionStage::Electing { until }
            | SessionStage::Identifying { until }
            | SessionStage::Registering { until }
            | SessionStage::AliveSent { until }
            | SessionStage::Requested { until, .. }
            | SessionStage::Idle { until }
            | SessionStage::Listening { until }
            | SessionStage::Course { until }
            | SessionStage::Reported { until } => *until,
        }
    }
}

impl WorkerMachine {
    /// Handles a message. Returns false, without any change, if the message is not for a session or did not come on a
    /// link to the master.
    pub fn on_message(&mut self, link: LinkId, id: Option<RequestId>, body: Body, now: Time) -> bool {
        if self.session_link().is_none_or(|(session, _)| session != link) {
            return self.on_registration_link_message(link, body, now);
        }
        if let Some((_, SessionStage::Course { .. })) = self.session_link() {
            return false;
        }
        if let (Some((_, SessionStage::Identifying { .. })), Body::HelloAnswer(answer)) = (self.session_link(), &body) {
            self.on_master_identified(link, Some(&answer.presence.server_id), now);
            self.tick(now);
            return true;
        }
        let native = self.native_link().is_some();
        match body {
            Body::WorkerWelcome(welcome) => {
                self.record_activity(now);
                self.on_welcome(link, *welcome, now);
            }
            Body::Job(order) => {
                self.record_activity(now);
                self.on_job(link, Arc::unwrap_or_clone(order), now);
            }
            Body::JobNeeds(needs) => self.on_job_needs(needs),
            Body::JobStop(stop) => {
                self.record_activity(now);
                self.successors.forget(&stop.attempt);
                if native && let Some(run) = self.jobs.stop(&stop.attempt, link) {
                    let Attempt { job_id, attempt } = stop.attempt;
                    let reason = quote(&stop.reason, MAX_QUOTE);
                    self.out.log(LogLevel::Debug, format!("{job_id}, attempt {attempt}, is stopped: {reason}"));
                    self.out.output(Output::StopRun { run });
                }
            }
            Body::StatusAck(ack) => {
                self.record_activity(now);
                if native {
                    self.jobs.on_ack(&ack);
                } else {
                    self.on_third_party_message(link, ThirdPartyMessage::Ack, now);
                }
            }
            Body::OutputTaken(taken) => {
                self.record_activity(now);
                if native && let Some(run) = self.jobs.on_output_ack(&taken) {
                    self.out.output(Output::Taken { run, through: taken.through });
                }
            }
            Body::Move(order) => {
                self.record_activity(now);
                self.on_move_command(*order, now);
            }
            Body::Query { user } => {
                self.record_activity(now);
                self.on_third_party_message(link, ThirdPartyMessage::Query(user), now);
            }
            Body::NoTask => {
                self.record_activity(now);
                self.on_third_party_message(link, ThirdPartyMessage::NoTask, now);
            }
            Body::Version1(line) => self.on_version1_line(link, &line, now),
            Body::Piggyback(line) if !native => {
                let Piggyback::Ack(task) = *line else { return false };
                self.record_activity(now);
                self.set_dialect(MasterDialect::Piggyback);
                self.on_third_party_message(
                    link,
                    task.map_or(ThirdPartyMessage::NoTask, ThirdPartyMessage::Query),
                    now,
                );
            }
            Body::KeepAlive => {
                self.record_activity(now);
                let pong = Body::Pong { worker: Some(self.server_id.clone()) };
                self.out.send(link, Message { id, body: pong });
                self.mark_master_pushes();
                self.on_third_party_message(link, ThirdPartyMessage::KeepAlive, now);
            }
            Body::ElectionAccepted { master } => {
                self.record_activity(now);
                if let Some((_, SessionStage::Electing { .. })) = self.session_link() {
                    let text = format!("{} confirmed that this worker chose it", quote(&master, MAX_NAME_BYTES));
                    self.out.log(LogLevel::Info, text);
                    self.begin_cycle(link, now);
                }
            }
            Body::Error(error) => {
                self.record_activity(now);
                self.on_error(link, &error, now);
            }
            _ => return false,
        }
        self.tick(now);
        true
    }

    /// Starts the protocol on a newly opened link: reports the election, or starts asking for work.
    pub(super) fn open_session(&mut self, link: LinkId, now: Time) {
        if self.identify_master(link, now) || self.open_course(now) {
            return;
        }
        let election = self
            .session_mut()
            .and_then(|session| session.elected.clone().filter(|_| std::mem::take(&mut session.must_report_election)));
        let Some(selected) = election else { return self.begin_cycle(link, now) };
        self.send(link, Body::ElectionAck { worker: self.server_id.clone(), selected });
        self.set_stage(SessionStage::Electing { until: now + ANSWER_TIMEOUT });
    }

    /// Sends the first message on a link: the STATUS of a finished task, or else ALIVE.
    pub(super) fn begin_cycle(&mut self, link: LinkId, now: Time) {
        let here = self.is_third_party_owner();
        let Some(session) = self.session_mut() else { return };
        let ask_task = std::mem::take(&mut session.request_task_first);
        let address = session.address.clone();
        if session.dialect != Some(MasterDialect::Piggyback) && !std::mem::replace(&mut session.watched, true) {
            self.out.notice(WorkerNotice::Watch(address));
        }
        if self.register(link, now) || self.report_return(link, now) {
            return;
        }
        match self.jobs.task() {
            Some(HeldAttempt::Done(_)) if here => self.report_task(link, now),
            Some(HeldAttempt::Running(_)) if here => self.set_stage(SessionStage::Working),
            _ if ask_task => self.request_task(link, true, now),
            _ => self.poll_with_alive(link, now),
        }
    }

    /// Sends ALIVE to a master that is third-party, or not known yet on this link.
    pub(super) fn poll_with_alive(&mut self, link: LinkId, now: Time) {
        let joined = self.session_mut().is_some_and(|session| session.joined);
        let capacity = match &self.job_owner {
            Some(AssigningMaster::ThirdParty(_)) if joined && self.is_third_party_owner() => None,
            Some(AssigningMaster::Native(_)) if joined => Some(MAX_SERVICES_BYTES),
            _ => Some(FIRST_SERVICES_BYTES),
        };
        let services = capacity.map(|capacity| services_that_fit(&self.services, capacity));
        let abridged = services.as_ref().is_some_and(|listed| *listed != self.services);
        if let Some(session) = self.session_mut() {
            session.needs_refresh = abridged;
            // An ALIVE sent on an earlier link can no longer be answered.
            session.alive_sent_at = None;
        }
        self.send_alive(link, services, now);
        let wait = if self.is_native_owner() { self.answer_timeout() } else { ANSWER_TIMEOUT };
        self.set_stage(SessionStage::AliveSent { until: now + wait });
    }

    /// Sends ALIVE to a native master, with the held attempts and the services.
    pub(super) fn refresh(&mut self, now: Time) {
        let Some(link) = self.native_link() else { return };
        if let Some(session) = self.session_mut() {
            session.needs_refresh = false;
        }
        self.send_alive(link, Some(services_that_fit(&self.services, MAX_SERVICES_BYTES)), now);
        let late = match self.session_link() {
            Some((_, SessionStage::Native { answer_due: Some(late), .. })) => late,
            _ => now + self.answer_timeout(),
        };
        self.set_stage(SessionStage::Native { refresh: self.next_refresh(now), answer_due: Some(late) });
    }

    /// Tells a native master that the services or resources have changed. If the master has not answered the first
    /// ALIVE yet, the change is sent once it has.
    pub(super) fn announce_change(&mut self, now: Time) {
        if let Some(session) = self.session_mut() {
            session.needs_refresh = true;
        }
        self.refresh(now);
    }

    /// The deadline for the next ALIVE, early enough to learn of each renewal before the lease expires.
    fn next_refresh(&self, now: Time) -> Time {
        now + next_keepalive_delay(self.master_timeout, self.ownership.lease_left(now))
    }

    /// Sends ALIVE. If `services` is `None`, the native-only fields are omitted.
    fn send_alive(&mut self, link: LinkId, services: Option<Vec<ServiceOffer>>, now: Time) {
        if self.piggybacks() {
            return self.send(link, Piggyback::Heartbeat(self.server_id.clone()).into());
        }
        // An `ID` lets a native master answer without waiting for results that are still being persisted. Its value
        // tells the master that it has welcomed this process before.
        let id = self.native_owner().and_then(|owner| RequestId::new(owner.as_str()));
        let mut jobs = self.jobs.attempts();
        // A master that has not answered yet may be the one that is waiting for the stashed results.
        if self.session().is_some_and(|session| !session.joined) {
            jobs.extend(self.jobs.stashed_attempts());
        }
        if let Some(session) = self.session_mut() {
            session.alive_sent_at.get_or_insert(now);
        }
        let capacity = self.jobs.reservations.free_for_jobs(self.jobs.slots);
        let slots = if self.refuses_jobs() { 0 } else { capacity.slots() };
        let mut resources = services.as_ref().and_then(|_| capacity.free_resources()).map(Box::new);
        if let Some(resources) = &mut resources {
            self.report_gpus(resources);
            let is_native = self.is_native_owner() || self.native_link().is_some();
            let is_partial = !is_native && resources.shorten(FIRST_RESOURCES_BYTES);
            if is_partial && let Some(session) = self.session_mut() {
                session.needs_refresh = true;
            }
            resources.time = self.time_left(now);
        }
        let here = self.session().map(|session| &session.address);
        let native = services.map(|services| NativeWorker {
            protocol: mutirao_wire::Protocol::OWN,
            name: self.name.clone(),
            slots,
            resources,
            services,
            jobs,
            epoch: self.ownership.epoch,
            loan_id: here.and_then(|here| self.ownership.loan_at(here)),
        });
        let owner = here.and_then(|here| self.ownership.owner_reported_to(here));
        let listens = self.listen_address.clone().filter(|_| self.native_owner().is_none()).map(Into::into);
        let alive = WorkerAlive { worker: self.server_id.clone(), owner, listens, native: native.map(Box::new) };
        self.out.send(link, Message { id, body: Body::WorkerAlive(Box::new(alive)) });
    }

    /// The timeout for the native master's answer to ALIVE.
    fn answer_timeout(&mut self) -> Duration {
        self.session_mut().map_or(ANSWER_TIMEOUT, |session| session.answer_timeout())
    }

    /// Handles the timeout of the current session stage.
    pub(super) fn session_tick(&mut self, now: Time) {
        let Some((link, stage)) = self.session_link() else { return };
        match stage {
            SessionStage::Fresh | SessionStage::Working => {}
            SessionStage::Course { .. } => self.course_tick(now),
            SessionStage::Version1(beat) => self.version1_tick(link, beat, now),
            SessionStage::Electing { .. } => self.begin_cycle(link, now),
            SessionStage::Identifying { .. } => self.on_master_identified(link, None, now),
            SessionStage::Registering { .. } => self.on_registered(link, now),
            SessionStage::AliveSent { .. } if self.is_native_owner() => self.on_link_timeout(now),
            SessionStage::AliveSent { .. } => self.on_alive_timeout(link, now),
            SessionStage::Native { answer_due: Some(late), .. } if late <= now => self.on_link_timeout(now),
            SessionStage::Native { .. } => self.refresh(now),
            SessionStage::Requested { .. } => self.wait_idle(now),
            SessionStage::Idle { .. } | SessionStage::Listening { .. } => self.poll_with_alive(link, now),
            SessionStage::Reported { .. } => {
                self.mark_master_pushes();
                self.continue_after_report(false, link, now);
            }
        }
    }

    /// Handles the loss of the link to a master that had accepted this worker.
    pub(super) fn on_session_closed(&mut self, stage: SessionStage, reason: &str, now: Time) {
        match stage {
            SessionStage::Idle { until } => self.reconnect_at(until),
            // There is nothing to send before the task is done.
            SessionStage::Working => self.reconnect_at(Time::FAR),
            // Many masters close the link instead of sending ACK. They would count a repeated STATUS twice, so it is
            // not repeated.
            SessionStage::Reported { .. } => {
                self.jobs.task_reported();
                self.reconnect_at(now);
            }
            SessionStage::Requested { first: true, .. } => self.reconnect_at(now + self.interval),
            SessionStage::Requested { first: false, .. } => {
                self.reconnect_at(now);
                if let Some(session) = self.session_mut() {
                    session.request_task_first = true;
                }
            }
            SessionStage::Fresh
            | SessionStage::Electing { .. }
            | SessionStage::Identifying { .. }
            | SessionStage::Registering { .. }
            | SessionStage::AliveSent { .. }
            | SessionStage::Native { .. }
            | SessionStage::Course { .. }
            | SessionStage::Version1(_)
            | SessionStage::Listening { .. } => {
                self.schedule_reconnect(now, now);
                self.reason = format!("lost the connection to the master: {reason}");
            }
        }
    }

    /// Handles a native master's welcome, which accepts this worker or answers a refresh.
    fn on_welcome(&mut self, link: LinkId, welcome: WorkerWelcome, now: Time) {
        let known = self.native_link().is_some();
        let name = quote(&welcome.name, MAX_NAME_BYTES);
        let sent_at = self.session_mut().and_then(|session| session.alive_sent_at).unwrap_or(now);
        self.ownership.mark_registered();
        self.ownership.mark_native_master();
        // Ignore a borrower's failover list, because only the owner's says where to go if the owner is lost.
        let lent = self.session().is_some_and(|session| self.ownership.is_lent_to(&session.address));
        let failover = if lent { None } else { Some(&welcome.failover[..]) };
        self.join(AssigningMaster::Native(welcome.server_id.clone()), Some(&name), failover);
        let was_moving = self.ownership.moving.is_some();
        self.apply_terms(&welcome.server_id, welcome.terms.map(|terms| *terms), sent_at);
        self.master_timeout = welcome.timeout;
        if let Some(session) = self.session_mut() {
            session.on_alive_answered(now);
        }
        self.on_master_protocol(welcome.protocol, &name);
        for attempt in &welcome.drop {
            if let Some(run) = self.jobs.drop_attempt(attempt) {
                self.out.output(Output::StopRun { run });
            }
        }
        let next = self.next_refresh(now);
        let refresh = match self.session_link() {
            // The welcome may have shortened the lease, so bring the next ALIVE forward if necessary.
            Some((_, SessionStage::Native { refresh, .. })) => next.min(refresh),
            _ => next,
        };
        self.set_stage(SessionStage::Native { refresh, answer_due: None });
        if known && was_moving && self.ownership.moving.is_none() {
            // The move was cancelled, so tell the master that the worker accepts jobs again.
            self.refresh(now);
        }
        if !known {
            // The master has taken back the successors of the previous link.
            self.successors = Default::default();
            // Resend the output and results that may have been lost on earlier links.
            for output in self.jobs.unacked_output.all() {
                self.send(link, Body::JobOutput(Box::new(output)));
            }
            for status in self.jobs.results() {
                self.send(link, status.body());
            }
            if self.session_mut().is_some_and(|session| std::mem::take(&mut session.needs_refresh)) {
                self.refresh(now);
            }
        }
    }

    /// Records the protocol number of the master `name`. A change opens or closes the slots, so the master must be told.
    fn on_master_protocol(&mut self, protocol: Protocol, name: &str) {
        let Some(session) = self.session_mut().filter(|session| session.protocol != protocol) else { return };
        session.protocol = protocol;
        session.needs_refresh = true;
        if protocol.is_other() {
            let mismatch = protocol.mismatch(&format!("master {name}"), "this worker");
            self.out.log(LogLevel::Warn, format!("taking no new jobs: {mismatch}"));
        }
    }

    fn on_job(&mut self, link: LinkId, order: JobOrder, now: Time) {
        let Attempt { job_id, attempt } = order.attempt.clone();
        if self.native_link().is_none() {
            let text = format!("{job_id}, attempt {attempt}, arrived before this worker was registered and is ignored");
            return self.out.log(LogLevel::Warn, text);
        }
        if let Some(order) = self.keep_successor(order) {
            let accepted = self.accept_job(link, order, now);
            self.on_job_accepted(link, &Attempt { job_id, attempt }, accepted, now);
        }
    }

    /// Gives a job a slot and its other resources, unless it must be refused.
    pub(super) fn accept_job(&mut self, link: LinkId, mut order: JobOrder, now: Time) -> AcceptResult {
        let attempt = order.attempt.clone();
        let is_admitted = self.admit_circle(&mut order) && !self.is_denied_gpus(&order);
        let guest = self.as_guest(&order);
        let user = self.user_of(&order);
        let is_covered = self.policy_covers(guest.is_some(), user.as_deref());
        let timing = self.lifetime.as_ref().map(|lifetime| lifetime.timing(&order, now));
        if let Some(timing) = timing {
            self.close_if_too_late(timing, now);
        }
        let closed = match (self.draining, &self.ownership.moving) {
            _ if !is_admitted => Some((Cause::NoGuests, NO_GUESTS)),
            _ if self.is_closed || self.is_ending() || self.has_other_protocol() => Some((Cause::HandedBack, DRAINING)),
            (Some(_), _) => Some((Cause::HandedBack, DRAINING)),
            (None, Some(_)) => Some((Cause::HandedBack, MOVING)),
            (None, None) => (is_covered && self.lending_block.is_some()).then_some((Cause::NoGuests, NO_GUESTS)),
        };
        let taken = self.jobs.accept(order, link, closed);
        if let Some((lifetime, timing)) = self.lifetime.as_mut().zip(timing)
            && let Some(run) = self.jobs.run_of(&attempt)
        {
            lifetime.runs.entry(run).or_insert(timing);
        }
        if guest.is_some() || user.is_some() {
            self.record_origin(&attempt, guest, user);
        }
        if self.jobs.grace_policy == GracePolicy::Growing || matches!(taken, AcceptResult::Reserved) {
            self.jobs.record_start(attempt, now);
        }
        taken
    }

    pub(super) fn on_job_accepted(&mut self, link: LinkId, attempt: &Attempt, accepted: AcceptResult, now: Time) {
        let Attempt { job_id, attempt } = attempt;
        match accepted {
            AcceptResult::Start(run) => self.out.notice(WorkerNotice::Start(run)),
            AcceptResult::Reply(status) => {
                // The master may have chosen a GPU by an outdated report, and must not choose it again.
                if !self.jobs.reservations.gpus.is_empty() {
                    self.refresh(now);
                }
                self.send(link, status.body());
            }
            AcceptResult::AlreadyRunning => {
                self.out.log(LogLevel::Debug, format!("{job_id}, attempt {attempt}, is already running"))
            }
            AcceptResult::Reserved => self.start_or_wait(now),
        }
    }

    /// Starts the waiting runs whose resources are free now.
    #[inline]
    pub(super) fn start_waiting_runs(&mut self, now: Time) {
        while let Some(mut run) = self.jobs.next_start() {
            self.jobs.add_wait(&mut run, now);
            self.out.notice(WorkerNotice::Start(run));
        }
    }

    /// Handles an error response from the master.
    fn on_error(&mut self, link: LinkId, error: &ErrorAnswer, now: Time) {
        let summary = error.summary();
        match self.session_link() {
            Some((_, SessionStage::Identifying { .. })) => self.on_master_identified(link, None, now),
            Some((_, SessionStage::AliveSent { .. })) => {
                let joined = self.session_mut().is_some_and(|session| session.joined);
                if joined && error.retry {
                    self.close(link);
                    self.schedule_reconnect(now, now);
                    self.reason = format!("the master refused this worker with {summary}");
                } else if !joined && matches!(error.code, ErrorCode::Other(_) | ErrorCode::UnknownTask) {
                    self.on_alive_rejected(&format!("refused this worker with {summary}"), now);
                } else {
                    self.give_up(&format!("refused this worker with {summary}"), now);
                }
            }
            Some((_, SessionStage::Native { .. })) if error.code == ErrorCode::NotAMaster => {
                self.give_up(&format!("is not a master any more: {}", quote(&error.detail, MAX_QUOTE)), now);
            }
            _ => {
                self.out.log(LogLevel::Warn, format!("the master refused a message with {summary}"));
                self.on_third_party_message(link, ThirdPartyMessage::Refused, now);
            }
        }
    }

    pub(super) fn join_third_party(&mut self) {
        if let Some(address) = self.session_mut().map(|session| session.address.clone()) {
            let elected =
                self.session_mut().and_then(|session| session.elected.as_ref()).map(|name| quote(name, MAX_NAME_BYTES));
            self.join(AssigningMaster::ThirdParty(address), elected.as_deref(), None);
        }
    }

    /// Records that the master has accepted this worker. Any jobs of another master are stopped, because a worker never
    /// serves two masters.
    fn join(&mut self, owner: AssigningMaster, name: Option<&str>, failover: Option<&[mutirao_wire::Address]>) {
        if self.job_owner.as_ref() != Some(&owner) {
            let running = self.jobs.running();
            if running > 0 {
                let text =
                    format!("stopping {}, which the previous master will run again", counted(running as u64, "job"));
                self.out.log(LogLevel::Warn, text);
            }
            if let Some(AssigningMaster::Native(former)) = &self.job_owner {
                self.jobs.stash_results(former);
            }
            self.stop_all();
            if let AssigningMaster::Native(master) = &owner {
                self.jobs.unstash_results(master);
            }
            self.job_owner = Some(owner.clone());
            if let Some(session) = self.session_mut() {
                session.pushed.clear();
            }
        }
        let Some(session) = self.session_mut() else { return };
        session.disconnected_since = None;
        let is_new = !std::mem::replace(&mut session.joined, true);
        let address = session.address.clone();
        if let Some(probes) = &mut self.course.dialect_probes {
            probes.remove(&address);
        }
        if let MasterSource::List(masters) = &mut self.source
            && !self.ownership.is_lent_to_third_party(&address)
        {
            masters.on_joined(&address, failover);
        }
        if is_new {
            self.lost_master = None;
            // Keep a heartbeat link to the owner, on which it can recall the worker.
            if self.ownership.owner.is_some() && self.ownership.is_lent_to_third_party(&address) {
                self.watch_only(&self.ownership.home.clone());
            }
            let (server_id, form) = match owner {
                AssigningMaster::Native(id) => (Some(id), "native"),
                AssigningMaster::ThirdParty(address) => {
                    self.out.notice(WorkerNotice::AcceptedBy(address));
                    (None, "foreign")
                }
            };
            let master = name.as_ref().filter(|_| server_id.is_some()).map(ToString::to_string);
            let name = name.map(|name| format!("{name}, ")).unwrap_or_default();
            let detail = format!("works for {name}a {form} master at {address}");
            self.reason = format!("it {detail}");
            let kind = EventKind::WorkerJoined;
            let facts = Box::new(Facts { master, ..Facts::default() });
            self.out.push(WorkerEffect::Event { kind, server_id, address: Some(address), detail, facts });
        }
    }

    pub(super) fn record_activity(&mut self, now: Time) {
        let Some(session) = self.session_mut() else { return };
        session.last_received = now;
        if let SessionLinkState::Up { stage: SessionStage::Native { answer_due, .. }, .. } = &mut session.connection {
            *answer_due = None;
        }
    }

    /// Whether the current master is third-party and is the one that assigned the held work.
    pub(super) fn is_third_party_owner(&self) -> bool {
        let AttachState::Attached(session) = &self.attachment else { return false };
        matches!(&self.job_owner, Some(AssigningMaster::ThirdParty(address)) if *address == session.address)
    }

    /// The session link, if the master on it is native.
    pub fn native_link(&self) -> Option<LinkId> {
        if let (link, SessionStage::Native { .. }) = self.session_link()? { Some(link) } else { None }
    }

    /// The session link and its stage, if it is open.
    pub(super) fn session_link(&self) -> Option<(LinkId, SessionStage)> {
        if let SessionLinkState::Up { link, stage, .. } = self.session()?.connection {
            Some((link, stage))
        } else {
            None
        }
    }

    pub(super) fn set_stage(&mut self, next: SessionStage) {
        if let Some(SessionLinkState::Up { stage, .. }) = self.session_mut().map(|session| &mut session.connection) {
            *stage = next;
        }
    }
}

/// The services that fit into `capacity` bytes.
fn services_that_fit(services: &[ServiceOffer], mut capacity: usize) -> Vec<ServiceOffer> {
    let bytes = |offer: &ServiceOffer| {
        let names = offer.methods.iter().chain(&offer.idempotent).map(|name| name.as_str().len() + 3);
        offer.name.as_str().len() + 48 + names.sum::<usize>()
    };
    // Descriptions must not crowd out services, even if JSON escapes every character in them.
    let is_crowded = services.iter().map(bytes).sum::<usize>() > capacity / 2;
    let shown = |offer: &ServiceOffer| if is_crowded { offer.clone().described("", "") } else { offer.clone() };
    let fits = |offer: &ServiceOffer| match capacity.checked_sub(bytes(offer)) {
        Some(rest) if offer.methods.len() <= MAX_METHODS => {
            capacity = rest;
            true
        }
        _ => false,
    };
    services.iter().map(shown).filter(fits).take(MAX_SERVICES).collect()
}

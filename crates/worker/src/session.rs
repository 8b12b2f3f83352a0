//! The conversation on the session link. A native master pushes jobs; a foreign one is asked for one task at a time.
//! The first answer to ALIVE shows which kind it is.
//!
//! ```text
//!             ACCEPTED, silence                welcome
//!   Electing ───────────────────> Asked ───────────────────> Native: JOB, STOP ─>  <─ STATUS; ALIVE again as refresh
//!                 QUERY           │ ^ │ ACK
//!        ┌────────────────────────┤ │ └────> Requested (TASK REQUEST) ──┐ silence
//!        v              NO_TASK,  │ │   interval is over               │ NO_TASK
//!     Working          KEEPALIVE  └─────────> Resting <─────────────────┘
//!        │ done   ACK, silence: ALIVE │  ^
//!        └─────> Reported ────────────┘  │ NO_TASK      A pushed QUERY is taken in every state, and waits in Working.
//! ```
//!
//! Many foreign masters read only the first line of what arrives together. So the worker never sends them two lines
//! without an answer or five seconds of silence in between. The exceptions are PONG, and 250 ms if the master has
//! pushed several tasks.

use std::sync::Arc;
use std::time::Duration;

use mutirao_state_machine::patience::Patience;
use mutirao_state_machine::refusals::{DRAINING, MOVING, NO_GUESTS};
use mutirao_state_machine::worker_timing::refresh_within;
use mutirao_state_machine::{LinkId, LogLevel, Output, StateMachine};
use mutirao_wire::cause::Cause;
use mutirao_wire::text::counted;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Attempt, Body, ErrorAnswer, ErrorCode, EventKind, JobOrder, Json, MAX_METHODS, MAX_NAME_BYTES, MAX_QUOTE,
    MAX_SERVICES, Message, NativeWorker, Piggyback, RequestId, ServiceOffer, WorkerAlive, WorkerWelcome, quote,
};

use super::jobs::{Held, Taken};
use super::phases::{Owner, Place, Source, Worker};
use super::tie::Line;
use super::{Effect, Notice};
use crate::small_dialects::{Beat, Variant};

/// How long the worker waits for an answer. The course's protocol requires 5 s.
pub(super) const ANSWER: Duration = Duration::from_secs(5);

/// Pause between a STATUS and the next task if the master has already pushed that one. Such masters often send no ACK,
/// and the next STATUS must not arrive together with this one.
const BETWEEN: Duration = Duration::from_millis(250);

/// Maximum number of pushed tasks that wait for the running one. More than one is rare.
const MAX_PUSHED: usize = 64;

/// Maximum number of bytes for `SERVICES` in an ALIVE, so that it fits on a line with the held attempts.
const MAX_SERVICES_BYTES: usize = 16 * 1024;

/// Maximum number of bytes for `SERVICES` in the first ALIVE to an unknown master. Many programs read 1024 bytes and
/// take them for a line. A native master is told the rest after its welcome.
const FIRST_SERVICES_BYTES: usize = 520;

/// The same for `HAS`, which is otherwise sent without its names.
const FIRST_STOCK_BYTES: usize = 128;

/// What a session waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Stage {
    /// Nothing was sent yet. This state never lasts.
    Fresh,
    /// Waits for the answer to HELLO, which says whether this is the master of the held jobs.
    Identifying { until: Time },
    /// Waits for the master to accept its election.
    Electing { until: Time },
    /// Waits for an answer to the registration of a borrowed worker or to the notice of its return, if there is one.
    Registering { until: Time },
    /// Waits for the answer to ALIVE.
    Asked { until: Time },
    /// Takes orders from a native master. At `refresh` the worker sends ALIVE again; at `asked` the answer to the last
    /// one is late.
    Native { refresh: Time, asked: Option<Time> },
    /// Waits for the answer to TASK REQUEST. `first`: that was the first line on this link.
    Requested { until: Time, first: bool },
    /// There was no task. The worker sends ALIVE again at `until`.
    Resting { until: Time },
    /// Waits for the running task to end.
    Working,
    /// Waits for the ACK of a STATUS.
    Reported { until: Time },
    /// The master does not answer ALIVE, but answers heartbeats or pushes tasks. It may be one that only pushes. The
    /// worker sends ALIVE again at `until`.
    Listening { until: Time },
    /// The master speaks generation 2026/2, and `course` has the state.
    Course { until: Time },
    /// The master speaks version 1.0.
    Version1(Beat),
}

impl Stage {
    /// When the wait is over.
    pub(super) fn deadline(&self) -> Time {
        match self {
            Stage::Fresh | Stage::Working => Time::FAR,
            Stage::Version1(beat) => beat.deadline(),
            Stage::Native { refresh, asked } => asked.unwrap_or(Time::FAR).min(*refresh),
            Stage::Electing { until }
            | Stage::Identifying { until }
            | Stage::Registering { until }
            | Stage::Asked { until }
            | Stage::Requested { until, .. }
            | Stage::Resting { until }
            | Stage::Listening { until }
            | Stage::Course { until }
            | Stage::Reported { until } => *until,
        }
    }
}

/// Messages from a foreign master.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Said {
    Query(Json),
    NoTask,
    Ack,
    KeepAlive,
    Refused,
}

impl Worker {
    /// Handles a message. Returns false, without any change, if the message is not for a session or did not come on a
    /// link to the master.
    pub fn message(&mut self, link: LinkId, id: Option<RequestId>, body: Body, now: Time) -> bool {
        if self.session().is_none_or(|(session, _)| session != link) {
            return self.beside_session(link, body, now);
        }
        if let Some((_, Stage::Course { .. })) = self.session() {
            return false;
        }
        if let (Some((_, Stage::Identifying { .. })), Body::HelloAnswer(answer)) = (self.session(), &body) {
            self.identified(link, Some(&answer.presence.server_id), now);
            self.tick(now);
            return true;
        }
        let native = self.native_link().is_some();
        match body {
            Body::WorkerWelcome(welcome) => {
                self.heard(now);
                self.welcomed(link, *welcome, now);
            }
            Body::Job(order) => {
                self.heard(now);
                self.order(link, Arc::unwrap_or_clone(order), now);
            }
            Body::JobNeeds(needs) => self.announced(needs),
            Body::JobStop(stop) => {
                self.heard(now);
                if native && let Some(run) = self.jobs.stop(&stop.attempt, link) {
                    let Attempt { job_id, attempt } = stop.attempt;
                    let reason = quote(&stop.reason, MAX_QUOTE);
                    self.out.log(LogLevel::Debug, format!("{job_id}, attempt {attempt}, is stopped: {reason}"));
                    self.out.output(Output::StopRun { run });
                }
            }
            Body::StatusAck(ack) => {
                self.heard(now);
                if native {
                    self.jobs.acknowledged(&ack);
                } else {
                    self.foreign(link, Said::Ack, now);
                }
            }
            Body::OutputTaken(taken) => {
                self.heard(now);
                if native && let Some(run) = self.jobs.taken(&taken) {
                    self.out.output(Output::Taken { run, through: taken.through });
                }
            }
            Body::Move(order) => {
                self.heard(now);
                self.moved(*order, now);
            }
            Body::Query { user } => {
                self.heard(now);
                self.foreign(link, Said::Query(user), now);
            }
            Body::NoTask => {
                self.heard(now);
                self.foreign(link, Said::NoTask, now);
            }
            Body::Version1(line) => self.version1_says(link, &line, now),
            Body::Piggyback(line) if !native => {
                let Piggyback::Ack(task) = *line else { return false };
                self.heard(now);
                self.adopt_variant(Variant::Piggyback);
                self.foreign(link, task.map_or(Said::NoTask, Said::Query), now);
            }
            Body::KeepAlive => {
                self.heard(now);
                let pong = Body::Pong { worker: Some(self.me.clone()) };
                self.out.send(link, Message { id, body: pong });
                self.note_pushes();
                self.foreign(link, Said::KeepAlive, now);
            }
            Body::ElectionAccepted { master } => {
                self.heard(now);
                if let Some((_, Stage::Electing { .. })) = self.session() {
                    let text = format!("{} accepted its election", quote(&master, MAX_NAME_BYTES));
                    self.out.log(LogLevel::Info, text);
                    self.begin_cycle(link, now);
                }
            }
            Body::Error(error) => {
                self.heard(now);
                self.error(link, &error, now);
            }
            _ => return false,
        }
        self.tick(now);
        true
    }

    /// The link is open: reports the election, or starts to ask for work.
    pub(super) fn open_session(&mut self, link: LinkId, now: Time) {
        if self.ask_who_is_there(link, now) || self.open_course(now) {
            return;
        }
        let election =
            self.tie().and_then(|tie| tie.elected.clone().filter(|_| std::mem::take(&mut tie.tell_election)));
        let Some(selected) = election else { return self.begin_cycle(link, now) };
        self.send(link, Body::ElectionAck { worker: self.me.clone(), selected });
        self.turn(Stage::Electing { until: now + ANSWER });
    }

    /// Sends the first line on a link: the STATUS of a task that is done, or else ALIVE.
    pub(super) fn begin_cycle(&mut self, link: LinkId, now: Time) {
        let here = self.is_foreign_owner();
        let Some(tie) = self.tie() else { return };
        let ask_task = std::mem::take(&mut tie.ask_task);
        let address = tie.address.clone();
        if tie.variant != Some(Variant::Piggyback) && !std::mem::replace(&mut tie.watched, true) {
            self.out.notice(Notice::Watch(address));
        }
        if self.register(link, now) || self.report_return(link, now) {
            return;
        }
        match self.jobs.task() {
            Some(Held::Done(_)) if here => self.report(link, now),
            Some(Held::Running(_)) if here => self.turn(Stage::Working),
            _ if ask_task => self.request(link, true, now),
            _ => self.say_alive(link, now),
        }
    }

    /// Sends ALIVE to a master that is foreign, or not known yet on this link.
    pub(super) fn say_alive(&mut self, link: LinkId, now: Time) {
        let joined = self.tie().is_some_and(|tie| tie.joined);
        let room = match &self.owner {
            Some(Owner::Foreign(_)) if joined && self.is_foreign_owner() => None,
            Some(Owner::Native(_)) if joined => Some(MAX_SERVICES_BYTES),
            _ => Some(FIRST_SERVICES_BYTES),
        };
        let services = room.map(|room| fitting(&self.services, room));
        let abridged = services.as_ref().is_some_and(|told| *told != self.services);
        if let Some(tie) = self.tie() {
            tie.abridged = abridged;
            // Answers to an ALIVE on another link will not come any more.
            tie.said = None;
        }
        self.send_alive(link, services, now);
        let wait = if self.is_native_owner() { self.answer_due() } else { ANSWER };
        self.turn(Stage::Asked { until: now + wait });
    }

    /// Sends TASK REQUEST. `first`: this is the first line on the link.
    fn request(&mut self, link: LinkId, first: bool, now: Time) {
        self.send(link, Body::TaskRequest { worker: Some(self.me.clone()) });
        self.turn(Stage::Requested { until: now + ANSWER, first });
    }

    /// Sends the STATUS of the task that is done.
    fn report(&mut self, link: LinkId, now: Time) {
        let Some(Held::Done(status)) = self.jobs.task() else { return };
        let status = status.clone();
        self.send(link, status.body());
        let more = self.piggybacks() || self.tie().is_some_and(|tie| !tie.pushed.is_empty());
        self.turn(Stage::Reported { until: now + if more { BETWEEN } else { ANSWER } });
    }

    /// Sends ALIVE to a native master, with the held attempts and the services.
    pub(super) fn refresh(&mut self, now: Time) {
        let Some(link) = self.native_link() else { return };
        if let Some(tie) = self.tie() {
            tie.abridged = false;
        }
        self.send_alive(link, Some(fitting(&self.services, MAX_SERVICES_BYTES)), now);
        let late = match self.session() {
            Some((_, Stage::Native { asked: Some(late), .. })) => late,
            _ => now + self.answer_due(),
        };
        self.turn(Stage::Native { refresh: self.next_refresh(now), asked: Some(late) });
    }

    /// When to send ALIVE again, at the latest. Soon enough to learn of each renewal before the lease ends.
    fn next_refresh(&self, now: Time) -> Time {
        now + refresh_within(self.patience, self.assignment.rest_of_lease(now))
    }

    /// Sends ALIVE. Without `services`, it has none of the fields for native masters.
    fn send_alive(&mut self, link: LinkId, mut services: Option<Vec<ServiceOffer>>, now: Time) {
        if self.piggybacks() {
            return self.send(link, Piggyback::Heartbeat(self.me.clone()).into());
        }
        // With an `ID`, the answer of a native master need not wait for results that are still being recorded. Its
        // value tells that master that this is the process that it has welcomed before.
        let id = self.native_owner().and_then(|owner| RequestId::new(owner.as_str()));
        let mut jobs = self.jobs.attempts();
        // A master that has not answered yet may be the one that waits for the shelved results.
        if self.tied().is_some_and(|tie| !tie.joined) {
            jobs.extend(self.jobs.shelved_attempts());
        }
        if let Some(tie) = self.tie() {
            tie.said.get_or_insert(now);
        }
        let room = self.jobs.bookings.for_jobs(self.jobs.slots);
        let mut slots = if self.takes_nothing() { 0 } else { room.slots() };
        if let Some((services, mut stock)) = services.as_mut().zip(room.stock().clone()) {
            let is_native = self.is_native_owner() || self.native_link().is_some();
            let is_too_long = !is_native && stock.as_offer().name.as_str().len() > FIRST_STOCK_BYTES;
            if let Some(tie) = self.tie().filter(|_| is_too_long) {
                tie.abridged = true;
                stock.named = Default::default();
            }
            if stock.owners.is_some() && stock.not_lent.is_some() {
                stock.owner_slots = Some(std::mem::take(&mut slots));
            }
            if stock.lend_slots.is_some() && stock.not_lent.is_none() {
                stock.not_lent = Some("it has --lend-slots, which its master is too old to count".to_owned());
                stock.is_only_limited = true;
            }
            stock.time = self.time_left(now);
            services.push(stock.as_offer());
        }
        let here = self.tied().map(|tie| &tie.address);
        let native = services.map(|services| NativeWorker {
            name: self.name.clone(),
            slots,
            services,
            jobs,
            epoch: self.assignment.epoch,
            loan_id: here.and_then(|here| self.assignment.loan_at(here)),
        });
        let owner = here.and_then(|here| self.assignment.owner_said_at(here));
        let listens = self.listens.clone().filter(|_| self.native_owner().is_none()).map(Into::into);
        let alive = WorkerAlive { worker: self.me.clone(), owner, listens, native: native.map(Box::new) };
        self.out.send(link, Message { id, body: Body::WorkerAlive(Box::new(alive)) });
    }

    /// How long the native owner has to answer.
    fn answer_due(&mut self) -> Duration {
        self.tie().map_or(ANSWER, |tie| tie.patience())
    }

    /// Does what is due for the session.
    pub(super) fn session_tick(&mut self, now: Time) {
        let Some((link, stage)) = self.session() else { return };
        match stage {
            Stage::Fresh | Stage::Working => {}
            Stage::Course { .. } => self.course_tick(now),
            Stage::Version1(beat) => self.version1_tick(link, beat, now),
            Stage::Electing { .. } => self.begin_cycle(link, now),
            Stage::Identifying { .. } => self.identified(link, None, now),
            Stage::Registering { .. } => self.registered(link, now),
            Stage::Asked { .. } if self.is_native_owner() => self.suspect(now),
            Stage::Asked { .. } => self.alive_unanswered(link, now),
            Stage::Native { asked: Some(late), .. } if late <= now => self.suspect(now),
            Stage::Native { .. } => self.refresh(now),
            Stage::Requested { .. } => self.rest(now),
            Stage::Resting { .. } | Stage::Listening { .. } => self.say_alive(link, now),
            Stage::Reported { .. } => {
                self.note_pushes();
                self.go_on(false, link, now);
            }
        }
    }

    /// The link to a master that had accepted this worker is closed.
    pub(super) fn session_closed(&mut self, stage: Stage, reason: &str, now: Time) {
        match stage {
            Stage::Resting { until } => self.set_due(until),
            // There is nothing to send before the task is done.
            Stage::Working => self.set_due(Time::FAR),
            // Many masters close the link instead of sending ACK. They would count a repeated STATUS twice, so it is
            // not repeated.
            Stage::Reported { .. } => {
                self.jobs.task_reported();
                self.set_due(now);
            }
            Stage::Requested { first: true, .. } => self.set_due(now + self.interval),
            Stage::Requested { first: false, .. } => {
                self.set_due(now);
                if let Some(tie) = self.tie() {
                    tie.ask_task = true;
                }
            }
            Stage::Fresh
            | Stage::Electing { .. }
            | Stage::Identifying { .. }
            | Stage::Registering { .. }
            | Stage::Asked { .. }
            | Stage::Native { .. }
            | Stage::Course { .. }
            | Stage::Version1(_)
            | Stage::Listening { .. } => {
                self.redial_later(now, now);
                self.reason = format!("the link to its master dropped: {reason}");
            }
        }
    }

    /// The task of a foreign master is done. Reports it, on a new link if the old one is gone.
    pub(super) fn task_done(&mut self, now: Time) {
        if !self.is_foreign_owner() {
            return;
        }
        if let Some((link, Stage::Working)) = self.session() {
            self.report(link, now);
        } else if let Some((_, Stage::Course { .. })) = self.session() {
            self.course_task_done(now);
        } else if self.tie().is_some_and(|tie| tie.joined && tie.away.is_none() && tie.link().is_none()) {
            self.set_due(now);
        }
    }

    /// A native master accepts this worker, or confirms it.
    fn welcomed(&mut self, link: LinkId, welcome: WorkerWelcome, now: Time) {
        let known = self.native_link().is_some();
        let name = quote(&welcome.name, MAX_NAME_BYTES);
        let said = self.tie().and_then(|tie| tie.said).unwrap_or(now);
        self.assignment.has_registered();
        self.assignment.has_native_master();
        // A borrower's failover list does not say where to go when the owner is gone.
        let lent = self.tied().is_some_and(|tie| self.assignment.is_lent_to(&tie.address));
        let failover = Some(&welcome.failover[..]).filter(|_| !lent);
        self.join(Owner::Native(welcome.server_id.clone()), Some(&name), failover);
        let was_to_go = self.assignment.moving.is_some();
        self.bound(&welcome.server_id, welcome.terms.map(|terms| *terms), said);
        self.patience = welcome.timeout;
        if let Some(tie) = self.tie() {
            tie.answered(now);
        }
        for attempt in &welcome.drop {
            if let Some(run) = self.jobs.drop_attempt(attempt) {
                self.out.output(Output::StopRun { run });
            }
        }
        let next = self.next_refresh(now);
        let refresh = match self.session() {
            // The lease may be shorter than when ALIVE was last sent.
            Some((_, Stage::Native { refresh, .. })) => next.min(refresh),
            _ => next,
        };
        self.turn(Stage::Native { refresh, asked: None });
        if known && was_to_go && self.assignment.moving.is_none() {
            // The master was told that the worker takes no new jobs. That has changed.
            self.refresh(now);
        }
        if !known {
            // Repeat what may have been lost with earlier links.
            for output in self.jobs.unread.all() {
                self.send(link, Body::JobOutput(Box::new(output)));
            }
            for status in self.jobs.results() {
                self.send(link, status.body());
            }
            if self.tie().is_some_and(|tie| std::mem::take(&mut tie.abridged)) {
                self.refresh(now);
            }
        }
    }

    fn order(&mut self, link: LinkId, mut order: JobOrder, now: Time) {
        let Attempt { job_id, attempt } = order.attempt.clone();
        if self.native_link().is_none() {
            let text = format!("{job_id}, attempt {attempt}, came before the welcome and is ignored");
            return self.out.log(LogLevel::Warn, text);
        }
        let is_admitted = self.admit_circle(&mut order);
        let guest = self.as_guest(&order);
        let person = self.person_of(&order);
        let is_covered = self.covers(guest.is_some(), person.as_deref());
        let timed = self.life.as_ref().map(|life| life.timed(&order, now));
        if let Some(timed) = timed {
            self.close_if_too_late(timed, now);
        }
        let closed = match (self.draining, &self.assignment.moving) {
            _ if !is_admitted => Some((Cause::NoGuests, NO_GUESTS)),
            _ if self.is_closed || self.is_ending() => Some((Cause::HandedBack, DRAINING)),
            (Some(_), _) => Some((Cause::HandedBack, DRAINING)),
            (None, Some(_)) => Some((Cause::HandedBack, MOVING)),
            (None, None) => (is_covered && self.withheld.is_some()).then_some((Cause::NoGuests, NO_GUESTS)),
        };
        let taken = self.jobs.take(order, link, closed);
        if let Some((life, timed)) = self.life.as_mut().zip(timed)
            && let Some(run) = self.jobs.run_of(&Attempt { job_id: job_id.clone(), attempt })
        {
            life.runs.entry(run).or_insert(timed);
        }
        if guest.is_some() || person.is_some() {
            self.note_origin(&Attempt { job_id: job_id.clone(), attempt }, guest, person);
        }
        if self.jobs.patience == Patience::Growing {
            self.jobs.note_start(Attempt { job_id: job_id.clone(), attempt }, now);
        }
        match taken {
            Taken::Start(run) => self.out.notice(Notice::Start(run)),
            Taken::Say(status) => self.send(link, status.body()),
            Taken::Known => self.out.log(LogLevel::Debug, format!("{job_id}, attempt {attempt}, is already running")),
            Taken::Booked => self.start_booked(),
        }
    }

    /// Starts the booked runs for which there is room now.
    #[inline]
    pub(super) fn start_booked(&mut self) {
        while let Some(run) = self.jobs.next_start() {
            self.out.notice(Notice::Start(run));
        }
    }

    /// Handles a message from a foreign master.
    fn foreign(&mut self, link: LinkId, said: Said, now: Time) {
        let Some((_, mut stage)) = self.session() else { return };
        match (stage, &said) {
            (Stage::Native { .. }, Said::Query(_) | Said::NoTask) => {
                return self.out.log(LogLevel::Debug, "QUERY or NO_TASK from a native master is ignored".to_owned());
            }
            (Stage::Native { .. }, _) => return,
            (Stage::Registering { .. }, Said::Ack | Said::Refused) => return self.registered(link, now),
            // A master that pushes keeps its connection, and will answer the registration soon.
            (Stage::Registering { .. }, Said::KeepAlive) => return,
            // Treat it like an answer to ALIVE.
            (Stage::Registering { until }, Said::Query(_) | Said::NoTask) => {
                self.assignment.has_registered();
                stage = Stage::Asked { until };
                self.turn(stage);
            }
            // This does not answer the election.
            (Stage::Electing { .. }, Said::KeepAlive) => return,
            // Any other message but a task counts as the answer to the election.
            (Stage::Electing { .. }, Said::NoTask | Said::Ack | Said::Refused) => return self.begin_cycle(link, now),
            _ => {}
        }
        self.join_foreign();
        // Many masters close each link after one answer. Those links do not count as dropped.
        if let (Said::Query(_) | Said::NoTask | Said::Ack, Some(tie)) = (&said, self.tie()) {
            tie.drops = 0;
            tie.declines |= said == Said::NoTask;
        }
        if let (Said::NoTask, Some(usage)) = (&said, self.assignment.usage()) {
            usage.found_no_task();
        }
        if let Said::Query(_) = said {
            self.got_task(now);
            if matches!(stage, Stage::Resting { .. } | Stage::Listening { .. } | Stage::Working) {
                self.note_pushes();
            }
        }
        match (stage, said) {
            (_, Said::Query(_)) if self.takes_nothing() => {
                self.out.log(LogLevel::Info, "QUERY is ignored: this worker is draining or about to leave".to_owned());
            }
            (_, Said::Query(user)) if matches!(self.jobs.task(), Some(Held::Running(_))) => {
                self.put_behind(user);
                self.turn(Stage::Working);
            }
            (_, Said::Query(user)) => {
                if matches!(self.jobs.task(), Some(Held::Done(_))) && !matches!(stage, Stage::Reported { .. }) {
                    return self.report(link, now);
                }
                self.put_behind(user);
                self.reported();
            }
            (Stage::Reported { .. }, Said::Ack | Said::Refused) => self.go_on(false, link, now),
            (Stage::Reported { .. }, Said::NoTask) => self.go_on(true, link, now),
            (Stage::Asked { .. }, Said::Ack) => self.request(link, false, now),
            (
                Stage::Asked { .. } | Stage::Requested { .. } | Stage::Listening { .. },
                Said::NoTask | Said::KeepAlive,
            ) => {
                self.rest(now);
            }
            (Stage::Requested { .. }, Said::Refused) => self.rest(now),
            // A late or unrequested message.
            _ => {}
        }
    }

    /// The master answered with an error.
    fn error(&mut self, link: LinkId, error: &ErrorAnswer, now: Time) {
        let code = quote(error.code.as_str(), 40);
        let detail = quote(&error.detail, MAX_QUOTE);
        match self.session() {
            Some((_, Stage::Identifying { .. })) => self.identified(link, None, now),
            Some((_, Stage::Asked { .. })) => {
                let joined = self.tie().is_some_and(|tie| tie.joined);
                if joined && error.retry {
                    self.close(link);
                    self.redial_later(now, now);
                    self.reason = format!("its master answered ALIVE with {code}: {detail}");
                } else if !joined && matches!(error.code, ErrorCode::Other(_) | ErrorCode::UnknownTask) {
                    self.turned_away(&format!("answered ALIVE with {code}: {detail}"), now);
                } else {
                    self.give_up(&format!("answered ALIVE with {code}: {detail}"), now);
                }
            }
            Some((_, Stage::Native { .. })) if error.code == ErrorCode::NotAMaster => {
                self.give_up(&format!("is not a master any more: {detail}"), now);
            }
            _ => {
                self.out.log(LogLevel::Warn, format!("the master answered with {code}: {detail}"));
                self.foreign(link, Said::Refused, now);
            }
        }
    }

    /// Queues a pushed task.
    fn put_behind(&mut self, user: Json) {
        let Some(tie) = self.tie() else { return };
        if tie.pushed.len() < MAX_PUSHED {
            tie.pushed.push_back(user);
        } else {
            self.out.log(LogLevel::Warn, format!("QUERY is ignored: {MAX_PUSHED} tasks are already waiting"));
        }
    }

    /// The task is reported, so the next pushed one begins. Returns false if there is none.
    fn reported(&mut self) -> bool {
        self.jobs.task_reported();
        let closed = self.takes_nothing();
        let Some(user) = self.tie().filter(|_| !closed).and_then(|tie| tie.pushed.pop_front()) else { return false };
        let run = self.jobs.take_task(&user);
        self.out.notice(Notice::Start(Box::new(run)));
        self.turn(Stage::Working);
        true
    }

    /// Continues after a report: with the next pushed task, or else with ALIVE. `rests`: pause first, because the
    /// master has said that it has no task.
    fn go_on(&mut self, rests: bool, link: LinkId, now: Time) {
        match (self.reported(), rests) {
            (true, _) => {}
            (false, true) => self.rest(now),
            // A worker that drains or is about to leave does not ask for more.
            (false, false) if self.takes_nothing() => self.turn(Stage::Listening { until: Time::FAR }),
            (false, false) => self.say_alive(link, now),
        }
    }

    fn rest(&mut self, now: Time) {
        let until = now + self.rng.shortened(self.interval);
        self.turn(Stage::Resting { until });
    }

    pub(super) fn join_foreign(&mut self) {
        if let Some(address) = self.tie().map(|tie| tie.address.clone()) {
            let elected = self.tie().and_then(|tie| tie.elected.as_ref()).map(|name| quote(name, MAX_NAME_BYTES));
            self.join(Owner::Foreign(address), elected.as_deref(), None);
        }
    }

    /// The master has accepted this worker. If another master owns the running jobs, they are stopped, because a worker
    /// never works for two masters.
    fn join(&mut self, owner: Owner, name: Option<&str>, failover: Option<&[mutirao_wire::Address]>) {
        if self.owner.as_ref() != Some(&owner) {
            let running = self.jobs.running();
            if running > 0 {
                let text = format!("stops {}, which its former master will run again", counted(running as u64, "job"));
                self.out.log(LogLevel::Warn, text);
            }
            if let Some(Owner::Native(former)) = &self.owner {
                self.jobs.shelve(former);
            }
            self.stop_all();
            if let Owner::Native(master) = &owner {
                self.jobs.unshelve(master);
            }
            self.owner = Some(owner.clone());
            if let Some(tie) = self.tie() {
                tie.pushed.clear();
            }
        }
        let Some(tie) = self.tie() else { return };
        tie.away = None;
        let news = !std::mem::replace(&mut tie.joined, true);
        let address = tie.address.clone();
        if let Some(trials) = &mut self.course.trials {
            trials.end(&address);
        }
        if let Source::List(masters) = &mut self.source
            && !self.assignment.is_lent_to_stranger(&address)
        {
            masters.joined(&address, failover);
        }
        if news {
            self.awaited = None;
            // The owner needs a link on which it can call the worker home.
            if self.assignment.owner.is_some() && self.assignment.is_lent_to_stranger(&address) {
                self.watch_only(&self.assignment.home.clone());
            }
            let (server_id, form) = match owner {
                Owner::Native(id) => (Some(id), "native"),
                Owner::Foreign(address) => {
                    self.out.notice(Notice::Served(address));
                    (None, "foreign")
                }
            };
            let name = name.map(|name| format!("{name}, ")).unwrap_or_default();
            let detail = format!("works for {name}a {form} master at {address}");
            self.reason = format!("it {detail}");
            self.out.push(Effect::Event { kind: EventKind::WorkerJoined, server_id, address: Some(address), detail });
        }
    }

    pub(super) fn heard(&mut self, now: Time) {
        let Some(tie) = self.tie() else { return };
        tie.contact = now;
        if let Line::Up { stage: Stage::Native { asked, .. }, .. } = &mut tie.line {
            *asked = None;
        }
    }

    /// Whether the chosen master is foreign and owns what the worker holds.
    pub(super) fn is_foreign_owner(&self) -> bool {
        let Place::Tied(tie) = &self.place else { return false };
        matches!(&self.owner, Some(Owner::Foreign(address)) if *address == tie.address)
    }

    /// The session link, if the master on it is native.
    pub fn native_link(&self) -> Option<LinkId> {
        if let (link, Stage::Native { .. }) = self.session()? { Some(link) } else { None }
    }

    /// The session link and its stage, if it is open.
    pub(super) fn session(&self) -> Option<(LinkId, Stage)> {
        if let Line::Up { link, stage, .. } = self.tied()?.line { Some((link, stage)) } else { None }
    }

    pub(super) fn turn(&mut self, next: Stage) {
        if let Some(Line::Up { stage, .. }) = self.tie().map(|tie| &mut tie.line) {
            *stage = next;
        }
    }
}

/// The services that fit into `room` bytes.
fn fitting(services: &[ServiceOffer], mut room: usize) -> Vec<ServiceOffer> {
    let bytes = |offer: &ServiceOffer| {
        let names = offer.methods.iter().chain(&offer.idempotent).map(|name| name.as_str().len() + 3);
        offer.name.as_str().len() + 48 + names.sum::<usize>()
    };
    // Descriptions must not take the room of services, even if JSON escapes each of their characters.
    let is_crowded = services.iter().map(bytes).sum::<usize>() > room / 2;
    let shown = |offer: &ServiceOffer| if is_crowded { offer.clone().described("", "") } else { offer.clone() };
    let fits = |offer: &ServiceOffer| match room.checked_sub(bytes(offer)) {
        Some(rest) if offer.methods.len() <= MAX_METHODS => {
            room = rest;
            true
        }
        _ => false,
    };
    services.iter().map(shown).filter(fits).take(MAX_SERVICES).collect()
}

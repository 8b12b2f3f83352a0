//! The links to a foreign master of 2025/2 or 2026/1: which the worker keeps, and what it says when it arrives.
//!
//! Many such masters forget a worker when its connection closes. Others do not notice that, and go on pushing tasks into
//! the closed connection. So the worker closes a link only if it has somewhere else to go, or if the master is known to
//! answer every ALIVE.
//!
//! ```text
//!   registration ── an answer, or 1 s ──> ALIVE on the same link ── 2 s of silence ──> ALIVE on a second link
//! ```
//!
//! The first link stays open then, and tasks and orders count on both.

use std::time::Duration;

use mutirao_state_machine::worker_timing::DIAL;
use mutirao_state_machine::{LinkId, LogLevel, StateMachine};
use mutirao_wire::cause::Cause;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, Json, Message, Registration, RequestId, Returned};

use super::Notice;
use super::masters::{ROUND_FIRST, backoff};
use super::phases::{Place, Source, Worker};
use super::search::{LOGGED_ROUNDS, RARE_ROUNDS};
use super::session::{ANSWER, Stage};

/// How long to wait for the answer to a registration. Many masters never send one. The others wait a quarter of a
/// second for an ALIVE before they answer. A later answer does not matter, because ALIVE brings another one.
const REGISTERED: Duration = Duration::from_secs(1);

/// How long to wait for the answer to the ALIVE that follows a registration on its link. Some masters read no workers'
/// lines on a connection that began with an envelope.
const AFTER_REGISTRATION: Duration = Duration::from_secs(2);

/// How long a master that only pushes may be silent if the worker has another one to go to. It sends KEEPALIVE every
/// 10 s, so two of them may be late.
const PUSHES_WITHIN: Duration = Duration::from_secs(30);

/// A task that follows ALIVE within this time was waiting in the master's queue.
const AT_ONCE: Duration = Duration::from_millis(500);

impl Worker {
    /// Registers a borrowed worker if its order says so. The answer is not specified: ACK, QUERY, NO_TASK, or none.
    /// Returns false if the worker need not register, or has done so.
    pub(super) fn register(&mut self, link: LinkId, now: Time) -> bool {
        let Place::Tied(tie) = &mut self.place else { return false };
        if !self.assignment.loan.as_ref().is_some_and(|loan| loan.at == tie.address && loan.registers) {
            return false;
        }
        tie.registered_on = Some(link);
        let home = self.assignment.home.clone();
        let owner = self.assignment.owner_said_at(&tie.address);
        let worker = self.me.clone();
        let listens = self.listens.clone();
        // All kinds of masters are understood, but one that is asked for an ACK answers sooner.
        let wants_ack = owner.is_some() || listens.is_some();
        let registration = Registration { worker, home, owner, listens, wants_ack };
        self.send_envelope_first(link, Body::Register(Box::new(registration)), now);
        true
    }

    /// Sends `notify_worker_returned` in place of a borrower that has forgotten the worker. Some owners count it as
    /// lent until then. Returns false if there is nothing to report.
    pub(super) fn report_return(&mut self, link: LinkId, now: Time) -> bool {
        let is_home = self.tied().map(|tie| &tie.address) == self.assignment.home.as_ref();
        if !is_home || !std::mem::take(&mut self.assignment.reports_return) {
            return false;
        }
        let returned = Returned { worker: self.me.clone(), loan_id: None };
        self.send_envelope_first(link, Body::Returned(Box::new(returned)), now);
        true
    }

    /// Sends the first line of a link with a uuid v4 as its request id, and waits briefly for an answer.
    fn send_envelope_first(&mut self, link: LinkId, body: Body, now: Time) {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&self.rng.next().to_be_bytes());
        bytes[8..].copy_from_slice(&self.rng.next().to_be_bytes());
        let id = RequestId::new(uuid::Builder::from_random_bytes(bytes).into_uuid().to_string());
        self.out.send(link, Message { id, body });
        self.turn(Stage::Registering { until: now + REGISTERED });
    }

    /// Asks for work once the registration or the notice of a return was answered, or the wait for that is over.
    pub(super) fn registered(&mut self, link: LinkId, now: Time) {
        self.assignment.has_registered();
        match self.tie().filter(|tie| tie.registered_on == Some(link)) {
            Some(tie) => {
                // Many masters take one message for each connection, and are about to close this one.
                tie.spare = true;
                self.say_alive(link, now);
                self.turn(Stage::Asked { until: now + AFTER_REGISTRATION });
            }
            // The notice of a return is a master's message, so the owner takes this link for a master's.
            None => {
                self.close(link);
                self.set_due(now);
            }
        }
    }

    /// A master that is foreign or not known yet has not answered ALIVE in time.
    pub(super) fn alive_unanswered(&mut self, link: LinkId, now: Time) {
        let Some(address) = self.tied().map(|tie| tie.address.clone()) else { return };
        let is_lent = self.assignment.is_lent_to_stranger(&address) || self.assignment.is_lent_by_stranger(&address);
        let is_only_master = self.has_only_one_master();
        let timeout = self.timeout;
        let is_foreign_owner = self.is_foreign_owner();
        let Some(tie) = self.tie() else { return };
        let has_served = tie.joined && is_foreign_owner;
        // A borrower has tasks waiting, so one that has said nothing at all gets only one more chance.
        let may_have_tasks = has_served || tie.beats == Some(true) || !tie.is_silent;
        let stays = !tie.declines && if is_lent { may_have_tasks } else { is_only_master };
        let is_silent_everywhere = tie.beats == Some(false) && tie.contact + timeout <= now;
        if tie.registered_on == Some(link) && !tie.joined {
            self.set_due(now);
        } else if is_silent_everywhere && (is_lent || !is_only_master) {
            self.give_up("is TIMEOUT: it answers neither heartbeats nor ALIVE", now);
        } else if tie.beats == Some(true) && (has_served || is_only_master) {
            // The master may have missed the ALIVE, or give tasks only when it is asked.
            let until = now + if tie.declines { ANSWER } else { PUSHES_WITHIN };
            self.join_foreign();
            self.turn(Stage::Listening { until });
        } else if has_served && (stays || (tie.pushes && now < tie.contact + PUSHES_WITHIN)) {
            let until = if stays { now + PUSHES_WITHIN } else { tie.contact + PUSHES_WITHIN };
            self.note_pushes();
            self.turn(Stage::Listening { until });
        } else if stays {
            let is_news = !std::mem::replace(&mut tie.is_silent, true);
            tie.away = None;
            self.reason = format!("master {address} did not answer ALIVE within 5 s");
            if is_news {
                let text = format!("{}; this worker stays connected, in case that it only pushes tasks", self.reason);
                self.out.log(LogLevel::Warn, text);
            }
            self.say_alive(link, now);
        } else {
            self.give_up("did not answer ALIVE within 5 s", now);
        }
    }

    /// Whether the worker knows a single master, and no native one has accepted it.
    fn has_only_one_master(&self) -> bool {
        matches!(&self.source, Source::List(masters) if masters.is_single()) && self.native_owner().is_none()
    }

    /// A master that has not accepted the worker does not understand ALIVE. One of sprint 1 knows only heartbeats, so
    /// these go on if there is no other master to try.
    pub(super) fn turned_away(&mut self, why: &str, now: Time) {
        let has_no_other = self.has_only_one_master() && self.assignment.loan.is_none();
        let tie = match &mut self.place {
            Place::Tied(tie) if has_no_other && tie.watched => tie,
            _ => return self.give_up(why, now),
        };
        let pause = backoff(ROUND_FIRST, tie.refusals, &mut self.rng);
        let (but, longest) = if tie.beats == Some(true) { ("answers heartbeats, but ", ANSWER) } else { ("", DIAL) };
        self.reason = format!("master {} {but}{why}", tie.address);
        if tie.refusals < LOGGED_ROUNDS || tie.refusals.is_multiple_of(RARE_ROUNDS) {
            self.out.log(LogLevel::Warn, format!("{}; this worker goes on asking it for work", self.reason));
        }
        tie.refusals = tie.refusals.wrapping_add(1);
        if let Some(link) = tie.link() {
            self.close(link);
        }
        self.set_due(now + pause.min(longest));
    }

    /// A line that means nothing here, such as another word for KEEPALIVE, still shows that a foreign master is there.
    pub fn heard_unknown_line(&mut self, now: Time) {
        if self.is_foreign_owner() {
            self.heard(now);
        }
    }

    /// A master that was silent has answered a heartbeat on a newer connection. The session link may lead nowhere, as
    /// with a port forwarder that accepted it while the master was down. So the worker opens a new one.
    pub(super) fn end_silence(&mut self, now: Time) {
        let was_silent = self.tie().is_some_and(|tie| std::mem::take(&mut tie.is_silent) && !tie.joined);
        if let Some((link, Stage::Asked { .. })) = self.session().filter(|_| was_silent) {
            self.close(link);
            self.set_due(now);
        }
    }

    /// Notes that the master pushes tasks.
    pub(super) fn note_pushes(&mut self) {
        if self.piggybacks() || self.native_link().is_some() {
            return;
        }
        if let Some(tie) = self.tie().filter(|tie| !tie.pushes) {
            tie.pushes = true;
            let address = tie.address.clone();
            self.out.notice(Notice::Pushes(address));
        }
    }

    /// The foreign master has given a task.
    pub(super) fn got_task(&mut self, now: Time) {
        let was_ready = matches!(self.session(), Some((_, Stage::Asked { until })) if now + ANSWER < until + AT_ONCE);
        if let Some(usage) = self.assignment.usage() {
            usage.task_began(was_ready, now);
        }
        if let Some(address) = self.tied().map(|tie| tie.address.clone()) {
            self.renewed_by_life(&address, now);
        }
    }

    /// Handles a message on the link of the registration, after the session has moved to another one. Returns false if
    /// this is not that link, or the message is neither a task nor an order.
    pub(super) fn beside_session(&mut self, link: LinkId, body: Body, now: Time) -> bool {
        let Some(tie) = self.tied().filter(|tie| tie.registered_on == Some(link)) else { return false };
        let address = tie.address.clone();
        match body {
            Body::Query { user } => {
                self.join_foreign();
                self.note_pushes();
                self.task_after_heartbeat(link, &address, &user, now);
            }
            Body::Move(order) => self.moved(*order, now),
            _ => return false,
        }
        self.heard(now);
        self.tick(now);
        true
    }

    /// Takes a task that a foreign master at `address` gives on another link than the session's, such as after its
    /// answer to a heartbeat. The STATUS is sent there. Returns false if the task is not taken and no STATUS will
    /// follow.
    pub fn task_after_heartbeat(&mut self, link: LinkId, address: &Address, user: &Json, now: Time) -> bool {
        if self.tied().is_none_or(|tie| tie.address != *address) || self.native_owner().is_some() {
            return false;
        }
        self.got_task(now);
        let run = if self.takes_nothing() { None } else { self.jobs.take_task_on(link, user) };
        match run {
            Some(run) => self.out.notice(Notice::Start(Box::new(run))),
            // The master may give the task to another worker.
            None => self.send(link, self.jobs.refusal(None, Cause::HandedBack, "the worker takes no jobs now").body()),
        }
        true
    }
}

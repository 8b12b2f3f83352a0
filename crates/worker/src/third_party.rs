//! Link management and registration with third-party masters of generation 2025/2 or 2026/1.
//!
//! Many such masters forget a worker when its connection closes. Others do not notice that, and keep pushing tasks into
//! the closed connection. So the worker closes a link only if it has somewhere else to go, or if the master is known to
//! answer every ALIVE.
//!
//! ```text
//!   registration ── an answer, or 1 s ──> ALIVE on the same link ── 2 s of silence ──> ALIVE on a second link
//! ```
//!
//! The first link then stays open, and tasks and move commands are accepted on both.

use std::time::Duration;

use mutirao_state_machine::worker_timing::CONNECT_TIMEOUT;
use mutirao_state_machine::{LinkId, LogLevel, StateMachine};
use mutirao_wire::cause::Cause;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, Json, Message, Registration, RequestId, Returned};

use super::WorkerNotice;
use super::masters::{FIRST_ROUND_DELAY, backoff};
use super::phases::{AttachState, MasterSource, WorkerMachine};
use super::search::{LOG_EVERY_ROUNDS, LOGGED_ROUNDS};
use super::session::{ANSWER_TIMEOUT, SessionStage};

/// How long to wait for the answer to a registration. Many masters never send one, and the others first wait 250 ms for
/// an ALIVE. Missing a late answer is harmless, because the next ALIVE is answered too.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout for the ALIVE that follows a registration on the same link. Some masters ignore worker messages on a
/// connection whose first message was in the envelope format, as a registration is.
const FIRST_ALIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a push-only master may be silent before the worker tries another, if it has one. Such masters send
/// KEEPALIVE every 10 s, so this allows for two late ones.
const PUSH_TIMEOUT: Duration = Duration::from_secs(30);

/// A task that follows ALIVE within this time was waiting in the master's queue.
const IMMEDIATE_TASK_WINDOW: Duration = Duration::from_millis(500);

impl WorkerMachine {
    /// Registers with the borrower if the move command requires it. The response is unspecified, and may be ACK, QUERY,
    /// NO_TASK or nothing. Returns false if no registration is due.
    pub(super) fn register(&mut self, link: LinkId, now: Time) -> bool {
        let AttachState::Attached(session) = &mut self.attachment else { return false };
        if !self.ownership.loan.as_ref().is_some_and(|loan| loan.borrower == session.address && loan.registers) {
            return false;
        }
        session.registered_on = Some(link);
        let home = self.ownership.home.clone();
        let owner = self.ownership.owner_reported_to(&session.address);
        let worker = self.server_id.clone();
        let listens = self.listen_address.clone();
        // The worker handles any response, but asking for an ACK gets a faster one.
        let wants_ack = owner.is_some() || listens.is_some();
        let registration = Registration { worker, home, owner, listens, wants_ack };
        self.send_envelope_first(link, Body::Register(Box::new(registration)), now);
        true
    }

    /// Sends `notify_worker_returned` on behalf of a borrower that never released the worker. Some owners count the
    /// worker as lent until they get it. Returns false if there is nothing to report.
    pub(super) fn report_return(&mut self, link: LinkId, now: Time) -> bool {
        let is_home = self.session().map(|session| &session.address) == self.ownership.home.as_ref();
        if !is_home || !std::mem::take(&mut self.ownership.reports_return) {
            return false;
        }
        let returned = Returned { worker: self.server_id.clone(), loan_id: None };
        self.send_envelope_first(link, Body::Returned(Box::new(returned)), now);
        true
    }

    /// Sends a registration or return notice as the first message on a link, with a UUID v4 as its request id, and
    /// waits briefly for an answer.
    fn send_envelope_first(&mut self, link: LinkId, body: Body, now: Time) {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&self.rng.next().to_be_bytes());
        bytes[8..].copy_from_slice(&self.rng.next().to_be_bytes());
        let id = RequestId::new(uuid::Builder::from_random_bytes(bytes).into_uuid().to_string());
        self.out.send(link, Message { id, body });
        self.set_stage(SessionStage::Registering { until: now + REGISTRATION_TIMEOUT });
    }

    /// Starts asking for work once the registration or return notice has been answered or has timed out.
    pub(super) fn on_registered(&mut self, link: LinkId, now: Time) {
        self.ownership.mark_registered();
        match self.session_mut().filter(|session| session.registered_on == Some(link)) {
            Some(session) => {
                // Many masters handle only one message per connection, so expect this one to close.
                session.close_expected = true;
                self.poll_with_alive(link, now);
                self.set_stage(SessionStage::AliveSent { until: now + FIRST_ALIVE_TIMEOUT });
            }
            // Only masters normally send a return notice, so the owner would mistake this link for a master's. Use a
            // new link.
            None => {
                self.close(link);
                self.reconnect_at(now);
            }
        }
    }

    /// Handles an ALIVE timeout at a master that is third-party or not yet identified.
    pub(super) fn on_alive_timeout(&mut self, link: LinkId, now: Time) {
        let Some(address) = self.session().map(|session| session.address.clone()) else { return };
        let is_lent =
            self.ownership.is_lent_to_third_party(&address) || self.ownership.is_lent_by_third_party(&address);
        let is_only_master = self.has_only_one_master();
        let timeout = self.timeout;
        let is_third_party_owner = self.is_third_party_owner();
        let Some(session) = self.session_mut() else { return };
        let has_served = session.joined && is_third_party_owner;
        // A borrower should have tasks waiting, so a completely silent one gets only one retry.
        let may_have_tasks = has_served || session.answers_heartbeats == Some(true) || !session.is_silent;
        let stays = !session.sends_no_task && if is_lent { may_have_tasks } else { is_only_master };
        let is_silent_everywhere = session.answers_heartbeats == Some(false) && session.last_received + timeout <= now;
        if session.registered_on == Some(link) && !session.joined {
            self.reconnect_at(now);
        } else if is_silent_everywhere && (is_lent || !is_only_master) {
            self.give_up("is TIMEOUT: it answers neither heartbeats nor ALIVE", now);
        } else if session.answers_heartbeats == Some(true) && (has_served || is_only_master) {
            // The master is alive, but may have missed the ALIVE or may only send tasks on request. Keep listening, and
            // send ALIVE again later.
            let until = now + if session.sends_no_task { ANSWER_TIMEOUT } else { PUSH_TIMEOUT };
            self.join_third_party();
            self.set_stage(SessionStage::Listening { until });
        } else if has_served && (stays || (session.pushes && now < session.last_received + PUSH_TIMEOUT)) {
            let until = if stays { now + PUSH_TIMEOUT } else { session.last_received + PUSH_TIMEOUT };
            self.mark_master_pushes();
            self.set_stage(SessionStage::Listening { until });
        } else if stays {
            let is_new = !std::mem::replace(&mut session.is_silent, true);
            session.disconnected_since = None;
            self.reason = format!("master {address} did not answer ALIVE within 5 s");
            if is_new {
                let text = format!(
                    "{}; this worker stays connected in case the master sends tasks without being asked",
                    self.reason
                );
                self.out.log(LogLevel::Warn, text);
            }
            self.poll_with_alive(link, now);
        } else {
            self.give_up("did not answer ALIVE within 5 s", now);
        }
    }

    /// Whether the worker knows a single master, and no native one has accepted it.
    fn has_only_one_master(&self) -> bool {
        matches!(&self.source, MasterSource::List(masters) if masters.is_single()) && self.native_owner().is_none()
    }

    /// Handles a master that has not accepted the worker and does not understand ALIVE. A master written for the
    /// course's first sprint supports only heartbeats, so if there is no other master to try, the worker keeps sending
    /// heartbeats and retries ALIVE with backoff.
    pub(super) fn on_alive_rejected(&mut self, why: &str, now: Time) {
        let has_no_other = self.has_only_one_master() && self.ownership.loan.is_none();
        let session = match &mut self.attachment {
            AttachState::Attached(session) if has_no_other && session.watched => session,
            _ => return self.give_up(why, now),
        };
        let delay = backoff(FIRST_ROUND_DELAY, session.refusals, &mut self.rng);
        let (prefix, longest) = if session.answers_heartbeats == Some(true) {
            ("answers heartbeats, but ", ANSWER_TIMEOUT)
        } else {
            ("", CONNECT_TIMEOUT)
        };
        self.reason = format!("master {} {prefix}{why}", session.address);
        if session.refusals < LOGGED_ROUNDS || session.refusals.is_multiple_of(LOG_EVERY_ROUNDS) {
            self.out.log(LogLevel::Warn, format!("{}; this worker continues to ask it for work", self.reason));
        }
        session.refusals = session.refusals.wrapping_add(1);
        if let Some(link) = session.link() {
            self.close(link);
        }
        self.reconnect_at(now + delay.min(longest));
    }

    /// Counts an unrecognised line, such as a variant of KEEPALIVE, as a sign of life from a third-party master.
    pub fn on_unknown_line(&mut self, now: Time) {
        if self.is_third_party_owner() {
            self.record_activity(now);
        }
    }

    /// Reopens the session link when a previously silent master answers a heartbeat on a newer connection. The old link
    /// may be dead, for example if a port forwarder accepted it while the master was down.
    pub(super) fn reopen_silent_link(&mut self, now: Time) {
        let was_silent =
            self.session_mut().is_some_and(|session| std::mem::take(&mut session.is_silent) && !session.joined);
        if let Some((link, SessionStage::AliveSent { .. })) = self.session_link().filter(|_| was_silent) {
            self.close(link);
            self.reconnect_at(now);
        }
    }

    /// Records that the master pushes tasks.
    pub(super) fn mark_master_pushes(&mut self) {
        if self.piggybacks() || self.native_link().is_some() {
            return;
        }
        if let Some(session) = self.session_mut().filter(|session| !session.pushes) {
            session.pushes = true;
            let address = session.address.clone();
            self.out.notice(WorkerNotice::MasterPushes(address));
        }
    }

    /// Updates the usage tracking and the lease when a third-party master sends a task.
    pub(super) fn on_task_received(&mut self, now: Time) {
        let was_ready = matches!(self.session_link(), Some((_, SessionStage::AliveSent { until })) if now + ANSWER_TIMEOUT < until + IMMEDIATE_TASK_WINDOW);
        if let Some(usage) = self.ownership.usage() {
            usage.task_began(was_ready, now);
        }
        if let Some(address) = self.session().map(|session| session.address.clone()) {
            self.renew_on_activity(&address, now);
        }
    }

    /// Handles a message on the registration link after the session has moved to another link. Returns false for any
    /// other link, or if the message is neither a task nor a move command.
    pub(super) fn on_registration_link_message(&mut self, link: LinkId, body: Body, now: Time) -> bool {
        let Some(session) = self.session().filter(|session| session.registered_on == Some(link)) else { return false };
        let address = session.address.clone();
        match body {
            Body::Query { user } => {
                self.join_third_party();
                self.mark_master_pushes();
                self.on_out_of_band_task(link, &address, &user, now);
            }
            Body::Move(order) => self.on_move_command(*order, now),
            _ => return false,
        }
        self.record_activity(now);
        self.tick(now);
        true
    }

    /// Accepts a task that the third-party master at `address` sends outside the session link, for example after a
    /// heartbeat answer. The STATUS is sent on the same link. Returns false if the task is ignored and no STATUS will
    /// follow.
    pub fn on_out_of_band_task(&mut self, link: LinkId, address: &Address, user: &Json, now: Time) -> bool {
        if self.session().is_none_or(|session| session.address != *address) || self.native_owner().is_some() {
            return false;
        }
        self.on_task_received(now);
        let run = if self.refuses_jobs() { None } else { self.jobs.accept_task_on(link, user) };
        match run {
            Some(run) => self.out.notice(WorkerNotice::Start(Box::new(run))),
            // Refuse the task explicitly, so that the master can give it to another worker.
            None => self
                .send(link, self.jobs.refusal(None, Cause::HandedBack, "the worker is not accepting jobs now").body()),
        }
        true
    }
}

//! Third-party workers: classroom programs that take one job at a time, for the service `query`. Their protocol has
//! several variants.
//!
//! ```text
//!   ALIVE ───────────────> QUERY, or else NO_TASK at the end of the input (ACK for programs that then send TASK REQUEST)
//!   ALIVE with a job ────> the same QUERY again, three times at most: the worker restarted, or its STATUS was lost
//!   ALIVE after a push ──> nothing: the pushed QUERY is the answer
//!   3 s of silence ──────> the worker expects pushes: it gets one unsolicited QUERY, and no more until it answers
//!   STATUS on any link ──> matched by WORKER_UUID, or else by the link; ACK when the result is recorded
//!   STATUS without a job > nothing: the worker did not understand the last line, such as NO_TASK or ACK
//!   closes with a job ───> it may report on another connection within 8 s, or three times its longest time so far;
//!                          then another worker gets the job
//! ```

use std::net::IpAddr;
use std::time::Duration;

use mutirao_state_machine::attempts::AttemptLoss;
use mutirao_state_machine::links::Reply;
use mutirao_state_machine::{LinkId, LogLevel};
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{
    Address, Body, EventKind, JobOrder, Json, MAX_NAME_BYTES, Message, ServerId, ServiceName, ServiceOffer, StatusAck,
    WorkerStatus, quote,
};

use super::state_machine::{Farm, FinishedAttempt, PendingAck, describe_attempt, describe_outcome, outcome};
use super::worker::{FarmWorker, ThirdPartyStage, ThirdPartyState, WorkerKind};
use super::{FarmEffect, FarmNotice, MAX_LISTENING, WorkerKey};

/// The service whose jobs are sent to third-party workers as QUERY messages.
const QUERY: &str = "query";

/// How long a worker that polls with heartbeats may hold a job before the job is resent.
const RESEND_AFTER: Duration = Duration::from_secs(30);

/// How many times a job is resent to a worker that asks for work without reporting a result. Also limits how many stray
/// NOKs are acknowledged per link.
const MAX_RESENDS: u8 = 3;

impl Farm {
    /// Handles an ALIVE from a third-party worker that asks for work.
    pub(super) fn on_third_party_alive(
        &mut self,
        reply: Reply,
        host: IpAddr,
        id: ServerId,
        owner: Option<String>,
        listen_address: Option<Address>,
    ) {
        let Some(key) = self.find_or_add_third_party(reply.link, host, id, owner.clone()) else {
            return self.out.answer(reply, Body::NoTask);
        };
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let advertised = self.listen_addresses.get(&worker.id);
        if let Some(third_party) = worker.third_party_mut() {
            third_party.listen_address =
                listen_address.or(third_party.listen_address.take()).or_else(|| advertised.cloned());
        }
        if worker.owner != owner {
            // `reserved` is also set to stop using a borrowed worker. Clear it if that worker now belongs to this
            // master.
            worker.reserved &= worker.owner.is_none() || owner.is_some();
            worker.owner = owner;
            let text = match &worker.owner {
                Some(_) => format!("worker {} works here", worker.display_name()),
                None => format!("worker {} belongs to this master again", worker.id),
            };
            self.out.log(LogLevel::Info, text);
        }
        self.update_borrowed(key);
        self.on_work_request(key, reply, false);
    }

    /// Handles a TASK REQUEST from a third-party worker at `host`.
    pub fn on_task_request(&mut self, reply: Reply, host: IpAddr, id: Option<ServerId>, now: Time) {
        self.advance(now);
        let here = self.worker_on(reply.link).or_else(|| self.pushed_move_on(reply.link)).cloned();
        let Some(id) = id.or(here) else {
            let text = "a worker asked for a task without giving its id, so it gets no job";
            self.out.log_limited(LogLevel::Info, text, text.to_owned());
            return self.out.answer(reply, Body::NoTask);
        };
        let Some(key) = self.find_or_add_third_party(reply.link, host, id, None) else {
            return self.out.answer(reply, Body::NoTask);
        };
        if let Some(third_party) = self.workers.get_mut(&key).and_then(FarmWorker::third_party_mut) {
            third_party.sends_task_requests = true;
        }
        self.on_work_request(key, reply, true);
    }

    /// Handles a heartbeat that also requests work. The answer is QUERY or NO_TASK.
    pub fn on_poll(&mut self, reply: Reply, host: IpAddr, id: ServerId, now: Time) {
        self.advance(now);
        let Some(key) = self.find_or_add_third_party(reply.link, host, id.clone(), None) else {
            return self.out.answer(reply, Body::NoTask);
        };
        self.mark_poll_only(&id);
        // A worker may keep sending heartbeats while it runs a job, so do not resend the job before `RESEND_AFTER`. The
        // worker would run it twice, and the second result would be mistaken for that of its next job.
        let job = self.workers.get(&key).and_then(|worker| worker.running.values().next());
        if job.is_some_and(|job| now < job.started + RESEND_AFTER) {
            return self.out.answer(reply, Body::NoTask);
        }
        self.on_work_request(key, reply, true);
    }

    /// Records that a third-party worker understands only answers to its own requests, so it is never pushed a job or
    /// lent.
    pub fn mark_poll_only(&mut self, id: &ServerId) {
        if let Some(key) = self.key_of(id)
            && let Some(third_party) = self.workers.get_mut(&key).and_then(FarmWorker::third_party_mut)
        {
            third_party.is_poll_only = true;
            self.reindex(key);
        }
    }

    /// Finds or adds the third-party worker with this id, and assigns the link to it. `None` if the farm is full, or
    /// the id belongs to a native worker.
    pub(super) fn find_or_add_third_party(
        &mut self,
        link: LinkId,
        host: IpAddr,
        id: ServerId,
        owner: Option<String>,
    ) -> Option<WorkerKey> {
        let key = match self.key_of(&id) {
            Some(key) if self.workers.get(&key).and_then(FarmWorker::third_party).is_some_and(|it| !it.is_enrolled) => {
                key
            }
            Some(_) => {
                let text = format!(
                    "a program at {host} gets no job, because another worker already uses its id {id}; give \
                        each worker its own id"
                );
                self.out.log_limited(LogLevel::Warn, "third-party programs that use the id of another worker", text);
                return None;
            }
            None => {
                let name = name_of(&id);
                let kind = WorkerKind::ThirdParty(ThirdPartyState::new(self.now));
                let borrowed = owner.as_ref().map_or(String::new(), |o| format!("; borrowed from {}", quote(o, 64)));
                let Some(key) = self.join(id.clone(), name, owner, host, kind) else {
                    let text = format!("this master has too many workers, so {id} at {host} gets no job");
                    self.out.log_limited(LogLevel::Debug, "workers refused because this master has too many", text);
                    return None;
                };
                let query = ServiceName::new(QUERY).expect("a valid name");
                let offer = ServiceOffer { name: query, methods: vec![ServiceName::run()], idempotent: Vec::new() };
                self.set_services(key, vec![offer]);
                let detail = format!("{id} from {host}: one job at a time, for {QUERY}{borrowed}");
                self.out.notice(FarmNotice::ThirdPartyJoined { worker: id.clone() });
                let detail = self.workers.get(&key)?.event_facts().with_text(detail);
                self.out.event(EventKind::WorkerJoined, Some(id), detail);
                key
            }
        };
        self.relink(key, link);
        let worker = self.workers.get_mut(&key)?;
        worker.host = host;
        worker.last_seen = self.now;
        Some(key)
    }

    pub(super) fn on_work_request(&mut self, key: WorkerKey, reply: Reply, requested: bool) {
        // First answer the worker's previous request, if that is still pending.
        self.answer_no_work(key);
        let third_party = self.workers.get(&key).and_then(FarmWorker::third_party);
        if third_party.is_some_and(|it| it.resends >= MAX_RESENDS && !it.is_enrolled) {
            self.mark_job_lost(key, "keeps asking for work without reporting a result");
        }
        let now = self.now;
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let awaited = worker.has_wanted_attempt();
        let job =
            worker.running.values().find_map(|running| running.assignment.as_ref()).map(|order| query(&order.params));
        let Some(third_party) = worker.third_party_mut() else { return };
        match (&mut third_party.stage, job) {
            (ThirdPartyStage::Working { pushed }, Some(query)) if awaited => {
                if pushed.take() == Some(reply.link) {
                    self.out.push(FarmEffect::Unanswered { reply });
                } else {
                    third_party.resends = third_party.resends.saturating_add(1);
                    for (_, running) in worker.running.iter_mut() {
                        running.started = now;
                    }
                    self.out.answer(reply, query);
                }
            }
            // The result of the worker's last job is no longer wanted, so it may get a new one.
            _ => {
                third_party.awaits_push = false;
                worker.running.pop_first();
                self.set_stage(key, ThirdPartyStage::Requesting { reply, requested });
                self.awaiting_work.insert(key);
            }
        }
        self.reindex(key);
    }

    /// Sends an attempt to a worker, either in answer to its request or as a push. The attempt must already be in the
    /// worker's table.
    pub(super) fn assign_to_third_party(&mut self, key: WorkerKey, order: &JobOrder) {
        let query = query(&order.params);
        self.awaiting_work.remove(&key);
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let link = worker.link;
        let Some(third_party) = worker.third_party_mut() else { return };
        third_party.resends = 0;
        match std::mem::replace(&mut third_party.stage, ThirdPartyStage::Working { pushed: None }) {
            ThirdPartyStage::Requesting { reply, .. } => self.out.answer(reply, query),
            _ => {
                third_party.stage = ThirdPartyStage::Working { pushed: link };
                if let Some(link) = link {
                    self.out.send(link, Message::plain(query));
                }
            }
        }
    }

    /// Records the address from a third-party worker's heartbeat. This alone does not add it to the farm.
    pub fn set_listen_address(&mut self, worker: ServerId, address: Address, now: Time) {
        self.advance(now);
        if let Some(key) = self.key_of(&worker)
            && let Some(third_party) = self.workers.get_mut(&key).and_then(FarmWorker::third_party_mut)
        {
            third_party.listen_address = Some(address.clone());
            self.connect_for_move(key);
            self.touch(key);
        }
        if self.listen_addresses.len() >= MAX_LISTENING && !self.listen_addresses.contains_key(&worker) {
            self.listen_addresses.pop_first();
        }
        self.listen_addresses.insert(worker, address);
    }

    /// Handles a STATUS from a worker that has no job. Returns true if the STATUS should be ignored, because it only
    /// means that the worker did not understand the last line sent to it. A STATUS on a different connection is
    /// normally a repeated report whose ACK was lost, and returns false.
    pub(super) fn on_jobless_status(&mut self, key: WorkerKey, reply: &Reply, status: &WorkerStatus) -> bool {
        let Some(worker) = self.workers.get_mut(&key) else { return false };
        let here = worker.link == Some(reply.link);
        let called = worker.display_name();
        let Some(third_party) = worker.third_party_mut().filter(|third_party| here || third_party.rejects_acks) else {
            return false;
        };
        let begins =
            !status.ok && matches!(third_party.stage, ThirdPartyStage::Idle { .. }) && !third_party.rejects_acks;
        third_party.rejects_acks |= begins;
        let text = match begins {
            true => format!("worker {called} rejects messages other than tasks, so from now on it is only sent tasks"),
            false => format!("ignored a result from worker {called}, which has no job from this master"),
        };
        self.out.log_limited(LogLevel::Info, "results from workers that have no job here", text);
        self.reindex(key);
        true
    }

    /// Counts a NOK from an unknown worker, and returns whether to acknowledge it. The limit prevents a loop with
    /// workers that answer every ACK with a NOK.
    pub(super) fn should_ack_stray_nok(&mut self, link: LinkId) -> bool {
        let count = self.stray_noks.entry(link).or_default();
        *count = count.saturating_add(1);
        *count <= MAX_RESENDS
    }

    /// Marks a worker's job as lost if the worker has disconnected and has not reported a result in time.
    pub(super) fn expire_report(&mut self, key: WorkerKey) {
        let now = self.now;
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let overdue =
            |third_party: &&mut ThirdPartyState| third_party.report_deadline().is_some_and(|until| until <= now);
        let Some(gone) =
            worker.third_party_mut().filter(overdue).and_then(|third_party| third_party.disconnected_at.take())
        else {
            return;
        };
        let silent = Seconds(now.since(gone));
        self.mark_job_lost(key, &format!("has closed its connection and has not reported for {silent} s"));
    }

    /// Marks a worker's attempt as lost. `why` completes the message "worker ID …".
    fn mark_job_lost(&mut self, key: WorkerKey, why: &str) {
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let id = worker.id.clone();
        let reason = format!("worker {id} {why}");
        for (attempt, running) in worker.running.iter_mut().filter(|(_, running)| !running.unwanted) {
            // The job will be retried. If this worker still reports a result, whichever result arrives first is used.
            running.unwanted = true;
            worker.failed += 1;
            let attempt = attempt.clone();
            self.out.notice(FarmNotice::Lost {
                attempt,
                worker: id.clone(),
                reason: reason.clone(),
                loss: AttemptLoss::WorkerDiedAlone,
            });
        }
    }

    /// Handles the result of a worker's attempt.
    pub(super) fn on_third_party_status(
        &mut self,
        key: WorkerKey,
        reply: Reply,
        status: WorkerStatus,
    ) -> Option<FinishedAttempt> {
        let now = self.now;
        if let Some(worker) = self.workers.get_mut(&key).filter(|worker| worker.link.is_none()) {
            let took = worker.running.values().next().map_or(Duration::ZERO, |running| now.since(running.started));
            if let Some(third_party) = worker.third_party_mut() {
                third_party.slowest_report = third_party.slowest_report.max(took);
            }
        }
        self.relink(key, reply.link);
        let before = self.set_stage(key, ThirdPartyStage::Reported);
        if let Some(third_party) = self.workers.get_mut(&key).and_then(FarmWorker::third_party_mut) {
            third_party.awaits_push |= matches!(before, Some(ThirdPartyStage::Working { pushed: Some(_) }));
        }
        let outcome = outcome(status, r#"{"STATUS":"OK"}"#, true);
        let worker = self.workers.get_mut(&key)?;
        let id = worker.id.clone();
        let called = worker.display_name();
        let (attempt, running) = worker.running.pop_first()?;
        let late = if running.unwanted { ", too late" } else { "" };
        let text = format!(
            "worker {called} has finished {}{late}: {}",
            describe_attempt(&attempt),
            describe_outcome(&outcome)
        );
        self.out.log(LogLevel::Debug, text);
        self.record_outcome(key, &running, &outcome);
        self.reindex(key);
        self.dedup_result(FinishedAttempt { attempt, outcome, ack: PendingAck { reply, worker: id, native: false } })
    }

    /// Updates a third-party worker's stage after its report has been acknowledged.
    pub(super) fn on_third_party_acked(&mut self, key: WorkerKey) {
        let now = self.now;
        if let Some(third_party) = self.workers.get_mut(&key).and_then(FarmWorker::third_party_mut)
            && matches!(third_party.stage, ThirdPartyStage::Reported | ThirdPartyStage::Idle { .. })
        {
            third_party.stage = ThirdPartyStage::Idle { since: now };
        }
        self.connect_for_move(key);
    }

    /// Answers a worker's pending request for work when there is no job for it.
    pub(super) fn answer_no_work(&mut self, key: WorkerKey) {
        let Some(ThirdPartyStage::Requesting { reply, requested }) = self.take_work_request(key) else { return };
        let called = self.connect_for_move(key);
        let Some(worker) = self.workers.get_mut(&key) else { return };
        if !called && let Some(ordered) = worker.pending_move.take() {
            let body = Body::Move(Box::new(ordered.command));
            self.out.answer(reply, body);
            return self.remove(key, Some(EventKind::WorkerLeft), "moved to another master");
        }
        if worker.third_party().is_some_and(|third_party| third_party.rejects_acks) {
            return self.out.push(FarmEffect::Unanswered { reply });
        }
        let requests = worker.third_party().is_some_and(|third_party| third_party.sends_task_requests);
        let body = if requests && !requested {
            Body::StatusAck(Box::new(StatusAck { worker: Some(worker.id.clone()), attempt: None }))
        } else {
            Body::NoTask
        };
        self.out.answer(reply, body);
    }

    /// Handles a third-party worker losing its link, which has closed or now belongs to another worker. The worker
    /// keeps its job.
    pub(super) fn on_third_party_unlinked(&mut self, key: WorkerKey, is_still_open: bool) {
        if is_still_open {
            self.answer_no_work(key);
        } else if let Some(ThirdPartyStage::Requesting { reply, .. }) = self.take_work_request(key) {
            self.out.push(FarmEffect::Unanswered { reply });
        }
        let now = self.now;
        if let Some(third_party) = self.workers.get_mut(&key).and_then(FarmWorker::third_party_mut)
            && let ThirdPartyStage::Working { pushed } = &mut third_party.stage
        {
            *pushed = None;
            third_party.disconnected_at = (!is_still_open).then_some(now);
        }
    }

    /// Clears a worker's pending request for work, if it has one, and returns the stage that held it.
    fn take_work_request(&mut self, key: WorkerKey) -> Option<ThirdPartyStage> {
        self.awaiting_work
            .remove(&key)
            .then(|| self.set_stage(key, ThirdPartyStage::Idle { since: self.now }))
            .flatten()
    }

    /// Sets the stage of a third-party worker, and returns the previous one.
    fn set_stage(&mut self, key: WorkerKey, stage: ThirdPartyStage) -> Option<ThirdPartyStage> {
        let third_party = self.workers.get_mut(&key).and_then(FarmWorker::third_party_mut)?;
        Some(std::mem::replace(&mut third_party.stage, stage))
    }
}

/// Derives a display name from a worker's id, truncated to the maximum name length.
fn name_of(id: &ServerId) -> String {
    let mut name = quote(id.tag(), MAX_NAME_BYTES);
    while name.len() > MAX_NAME_BYTES {
        name.pop();
    }
    name
}

/// Builds the QUERY for a job. Its `USER` is the `USER` member of the job's `PARAMS`, or else the whole `PARAMS`.
fn query(params: &Json) -> Body {
    match params.member("USER") {
        Some(_) if params.value().as_object().is_some_and(|members| members.len() > 1) => {
            Body::QueryWith(params.clone())
        }
        user => Body::Query { user: user.unwrap_or_else(|| params.clone()) },
    }
}

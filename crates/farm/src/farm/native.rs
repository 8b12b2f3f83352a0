//! The protocol with native workers, which run one job per slot and keep their jobs across reconnections.
//!
//! A *welcome* is a native master's answer to a native worker's ALIVE. A worker *claims* an attempt by listing one that
//! the farm has not assigned to it.
//!
//! ```text
//!   ALIVE on a new link, JOBS [a, b, c]       a is assigned here too   it continues
//!                                             b is unknown             Claim: kept, or DROP in the welcome
//!                                             c ended, not recorded    its STATUS is resent, then acknowledged
//!                                             d is assigned, unlisted  same process: it never arrived, and is resent
//!                                                                      another process: the attempt is lost
//! ```
//!
//! No messages are lost on an open link, so an attempt that is missing from JOBS on such a link is still in transit.
//!
//! The `ID` of an ALIVE is the id of the last master that welcomed the worker process. A new process sends none.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use mutirao_state_machine::LogLevel;
use mutirao_state_machine::attempts::{AttemptLoss, WorkerProcessHistory};
use mutirao_state_machine::links::Reply;
use mutirao_wire::cause::Cause;
use mutirao_wire::text::counted;
use mutirao_wire::{
    Attempt, Body, ErrorAnswer, ErrorCode, EventKind, JobOrder, JobStop, Message, MoveKind, NativeWorker, ServerId,
    Terms, WorkerWelcome, quote,
};

use super::state_machine::{Farm, FinishedAttempt, describe_attempt, describe_outcome};
use super::worker::{AssignedAttempt, NativeState, PendingWelcome, WorkerKind};
use super::{FarmEffect, FarmNotice, MAX_CALLS, MAX_WORKERS, WorkerKey};

/// Reconnections of a worker within this window are logged only once. Otherwise a master that wakes from suspension
/// would log each of the connections that the worker opened in the meantime.
const RESUME_LOG_WINDOW: std::time::Duration = std::time::Duration::from_secs(2);

impl Farm {
    /// Handles an ALIVE from a native worker, which may be joining, refreshing its state or reconnecting.
    pub(super) fn on_native_alive(
        &mut self,
        reply: Reply,
        host: IpAddr,
        id: ServerId,
        owner: Option<String>,
        reported: NativeWorker,
        terms: Option<Terms>,
    ) {
        let NativeWorker { name, slots, mut resources, services, jobs, epoch, loan_id, protocol } = reported;
        if let Some(why) = resources.as_mut().and_then(|resources| resources.not_lent.as_mut()) {
            *why = quote(why, 80);
        }
        resources.as_deref_mut().into_iter().for_each(super::gpus::normalise_report);
        // A worker with another protocol number drains: it keeps its attempts, and gets nothing new.
        let slots = if protocol.is_other() { 0 } else { slots };
        let mut known = self.key_of(&id);
        if let Some(key) =
            known.filter(|key| self.workers.get(key).is_some_and(|worker| worker.third_party().is_some()))
        {
            self.remove(key, None, "the worker reconnected using mutirão's own protocol");
            known = None;
        }
        let current = known.and_then(|key| self.workers.get(&key)?.link);
        if current.is_some_and(|current| reply.link < current) {
            // A late message from before the worker reconnected. Links are numbered in the order in which they were
            // accepted.
            let link = reply.link;
            self.out.push(FarmEffect::Unanswered { reply });
            return self.close(link);
        }
        let joined = known.is_none();
        let kind = WorkerKind::Native(NativeState { slots, ..NativeState::default() });
        let Some(key) = known.or_else(|| self.join(id.clone(), name.clone(), owner.clone(), host, kind)) else {
            let detail = format!("this master has reached its limit of {MAX_WORKERS} workers; use another master");
            let error = ErrorAnswer::new("WORKER", ErrorCode::Busy, detail);
            return self.out.error(reply, error);
        };
        if let Some(old) = current.filter(|link| *link != reply.link) {
            self.close(old);
        }
        let resumes = self.key_on(reply.link) != Some(key);
        self.relink(key, reply.link);
        self.set_services(key, services);
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let was_borrowed = worker.owner.is_some();
        worker.name = name;
        worker.owner = owner;
        worker.host = host;
        let pause = self.now.since(worker.last_seen);
        worker.last_seen = self.now;
        worker.drop_stale_move(epoch, loan_id.as_ref(), terms.as_ref().map(|terms| terms.epoch));
        if let Some(terms) = &terms {
            worker.bind(&self.server_id, &terms.owner, terms.epoch);
        }
        self.update_borrowed(key);
        let Some(worker) = self.workers.get_mut(&key) else { return };
        if was_borrowed && worker.owner.is_none() {
            // The worker now belongs to this master: it was adopted, or was restarted and has forgotten its owner. It
            // can therefore be used again, and would ignore a command to return.
            worker.reserved = false;
            worker.pending_move.take_if(|ordered| ordered.command.kind == MoveKind::Return);
        }
        let jobs: BTreeSet<Attempt> = jobs.into_iter().collect();
        let process = match reply.id.as_ref().map(|id| id.as_str()) {
            Some(id) if id == self.server_id.as_str() => WorkerProcessHistory::Same,
            Some(_) => WorkerProcessHistory::Moved,
            None => WorkerProcessHistory::New,
        };
        if resumes {
            self.settle_successors(key, &jobs, process);
        }
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let unknown = |attempt: &&Attempt| {
            // Do not treat a finished attempt as unknown. The worker must keep its result until it is persisted and
            // acknowledged, or a crash could lose it.
            worker.running.get(attempt).is_none() && !self.pending_acks.contains_key(*attempt)
        };
        let claims: BTreeSet<Attempt> = jobs.iter().filter(unknown).cloned().collect();
        let job_count = counted(jobs.len() as u64, "job");
        let Some(native) = worker.native_mut() else { return };
        let is_repeated = !resumes && native.slots == slots && pause <= self.timeout / 2;
        native.slots = slots;
        native.protocol = protocol;
        native.uploading.retain(|attempt| jobs.contains(attempt));
        if let Some(time) = resources.as_ref().and_then(|resources| resources.time) {
            native.ends_at = self.now + time.left;
            self.next_countdown = self.now;
        }
        // Update the lending policy's fields and the measurements before the comparison below. Otherwise they would
        // count as a change of resources, which revokes unsent assignments.
        if let Some((old, new)) = native.resources.as_mut().zip(resources.as_ref()) {
            self.changed |= std::mem::replace(&mut old.not_lent, new.not_lent.clone()) != new.not_lent;
            self.changed |= std::mem::replace(&mut old.lend_slots, new.lend_slots) != new.lend_slots;
            self.changed |= old.trusted_circles != new.trusted_circles;
            old.trusted_circles.clone_from(&new.trusted_circles);
            self.changed |= super::gpus::update_gpus(old, new);
            old.is_temporary = new.is_temporary;
            old.low_disk = new.low_disk;
            old.caches = new.caches;
            self.changed |= std::mem::replace(&mut old.free_cores, new.free_cores) != new.free_cores;
            self.changed |= std::mem::replace(&mut old.owners, new.owners.clone()) != new.owners;
            self.changed |= std::mem::replace(&mut old.time, new.time) != new.time;
        }
        // The named resources and the features of `shell` may arrive after the first ALIVE. That must not count as a
        // change of resources either, because existing assignments still fit.
        if let Some((old, new)) = native.resources.as_mut().zip(resources.as_ref())
            && old.named == Default::default()
        {
            self.changed |= old.named != new.named || old.shell != new.shell;
            old.named = new.named.clone();
            old.shell.clone_from(&new.shell);
        }
        self.changed |= native.resources.is_none() && resources.is_some();
        let resources_changed = native.resources.is_some() && native.resources != resources;
        native.resources = resources;
        let before = native.welcome.take();
        native.sends_heartbeats |= is_repeated || process == WorkerProcessHistory::Same || native.resources.is_some();
        let resumed = before.as_ref().and_then(|before| before.resumed).or(resumes.then_some(process));
        let is_repeated = native.resumed_at.is_some_and(|at| self.now.since(at) < RESUME_LOG_WINDOW);
        if resumes && !joined {
            native.resumed_at = Some(self.now);
        }
        let terms = terms.map(Box::new);
        native.welcome = Some(PendingWelcome { reply, jobs, resumed, claims: claims.clone(), drop: Vec::new(), terms });
        if joined {
            let borrowed = worker.owner.as_ref().map_or(String::new(), |o| format!("; borrowed from {}", quote(o, 64)));
            let names: Vec<&str> = worker.services.iter().take(8).map(|offer| offer.name.as_str()).collect();
            let names = if worker.services.len() > 8 { names.join(", ") + ", ..." } else { names.join(", ") };
            let slots = counted(slots.into(), "slot");
            let detail = format!("{} from {host}: {slots} for {names}; already has {job_count}{borrowed}", worker.name);
            let detail = worker.event_facts().with_text(detail);
            self.out.event(EventKind::WorkerJoined, Some(id), detail);
        } else if resumed.is_some() {
            let text = format!("worker {} reconnected with {job_count}", worker.display_name());
            self.out.log(if is_repeated { LogLevel::Debug } else { LogLevel::Info }, text);
        }
        if let Some(before) = before {
            self.out.push(FarmEffect::Unanswered { reply: before.reply });
        }
        if resources_changed {
            self.on_resources_changed(key);
        }
        for attempt in claims {
            self.out.notice(FarmNotice::Claim { worker: key, attempt });
        }
        self.try_send_welcome(key);
        self.reindex(key);
    }

    /// Resolves a [`FarmNotice::Claim`]. `kept` means that the worker may continue the attempt.
    pub fn resolve_claim(&mut self, worker: WorkerKey, attempt: &Attempt, kept: bool) {
        let Some(claimant) = self.workers.get_mut(&worker) else { return };
        let Some(welcome) = claimant.native_mut().and_then(|native| native.welcome.as_mut()) else { return };
        if !welcome.claims.remove(attempt) {
            return;
        }
        if kept {
            let running = || AssignedAttempt::new(None, self.now);
            claimant.running.get_or_insert_with(attempt.clone(), running);
        } else {
            welcome.drop.push(attempt.clone());
        }
        self.try_send_welcome(worker);
        self.reindex(worker);
    }

    /// Answers a worker's ALIVE once every attempt that it claims has been accepted or rejected. Also resends
    /// assignments that were lost in transit.
    fn try_send_welcome(&mut self, key: WorkerKey) {
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let id = worker.id.clone();
        let link = worker.link;
        let Some(native) = worker.native_mut() else { return };
        let Some(welcome) = native.welcome.take_if(|welcome| welcome.claims.is_empty()) else { return };
        let mut lost = Vec::new();
        let mut to_resend = Vec::new();
        let mut waiting = Vec::new();
        let ordered = if worker.awaits_disk() { None } else { worker.undelivered_move() };
        let down = worker.loss_if_down();
        // A worker that sends this master's id as the `ID` of its ALIVE lists its attempts in every ALIVE. Other
        // workers are only required to list them on a new link, so a missing attempt means nothing at other times.
        let lists_always = welcome.reply.id.as_ref().is_some_and(|id| id.as_str() == self.server_id.as_str());
        for (attempt, running) in worker.running.iter_mut().filter(|(attempt, _)| !welcome.jobs.contains(attempt)) {
            match (&running.assignment, welcome.resumed) {
                _ if running.gate.is_some() => waiting.push(attempt.clone()),
                (_, None) if !lists_always => {}
                (_, Some(WorkerProcessHistory::New)) => lost.push((attempt.clone(), down, "was restarted")),
                (_, Some(WorkerProcessHistory::Moved)) => {
                    lost.push((attempt.clone(), down, "reconnected without the job"))
                }
                // The worker claimed this attempt when it connected, and has since dropped it.
                (None, _) => lost.push((attempt.clone(), AttemptLoss::HandedBack, "no longer has the job")),
                (Some(_), Some(WorkerProcessHistory::Same)) => to_resend.extend(running.send_late(self.now)),
                (Some(_), None) => {}
            }
        }
        for (attempt, ..) in &lost {
            worker.running.remove(attempt);
        }
        let body = Body::WorkerWelcome(Box::new(WorkerWelcome {
            protocol: mutirao_wire::Protocol::OWN,
            server_id: self.server_id.clone(),
            name: self.name.clone(),
            timeout: self.timeout,
            failover: self.failover.clone(),
            drop: welcome.drop,
            open: Some(self.is_exposed),
            terms: welcome.terms,
        }));
        self.out.answer(welcome.reply, body);
        if let Some(process) = welcome.resumed {
            self.report_other_protocol(key);
            self.out.notice(FarmNotice::Reconnected { worker: id.clone(), process });
        }
        if let (Some(link), Some(order)) = (link, ordered) {
            self.send_move(link, order);
        }
        self.request_attempt_users(key);
        for order in to_resend {
            if let Some(link) = link {
                self.send_job(key, link, order);
            }
        }
        for attempt in waiting.iter() {
            self.try_send_gated(key, attempt);
        }
        for (attempt, loss, why) in lost {
            let reason = format!("worker {id} {why}");
            self.out.notice(FarmNotice::Lost { attempt, worker: id.clone(), reason, loss });
        }
    }

    /// Warns if a worker has another protocol number. The worker gets the warning as an error, which it logs.
    fn report_other_protocol(&mut self, key: WorkerKey) {
        let Some(worker) = self.workers.get(&key) else { return };
        let (Some(link), Some(protocol)) = (worker.link, worker.other_protocol()) else { return };
        let text = protocol.mismatch(&format!("worker {}", worker.name), "this master");
        self.out.log_limited(LogLevel::Warn, "workers with another protocol", text);
        self.out.send(link, Message::plain(Body::Error(Box::new(protocol.refusal("WORKER", "this worker")))));
    }

    /// Tells a worker to stop an attempt or call. A disconnected worker finds out when it reconnects.
    pub(super) fn send_stop(&mut self, key: WorkerKey, attempt: Attempt, reason: String) {
        if let Some(link) = self.workers.get(&key).and_then(|worker| worker.link) {
            let body = Body::JobStop(Box::new(JobStop { attempt, reason }));
            self.out.send(link, Message::plain(body));
        }
    }

    /// Handles a result that carries an attempt id. Both the worker and the attempt may be unknown to this master.
    #[inline]
    pub(super) fn on_native_status(
        &mut self,
        key: Option<WorkerKey>,
        ended: FinishedAttempt,
    ) -> Option<FinishedAttempt> {
        let Some(worker) = key.and_then(|key| self.workers.get_mut(&key)) else { return self.dedup_result(ended) };
        let key = worker.key;
        let FinishedAttempt { attempt, outcome, .. } = &ended;
        if let Some(running) = worker.running.remove(attempt) {
            // Log this only for borrowed workers. For the others, the job's completion is logged elsewhere.
            if worker.owner.is_some() {
                let text = format!(
                    "worker {} has finished {}: {}",
                    worker.display_name(),
                    describe_attempt(attempt),
                    describe_outcome(outcome)
                );
                self.out.log(LogLevel::Debug, text);
            }
            if !matches!(outcome.cause(), Cause::NoGuests | Cause::TimeUp | Cause::Outlasted) {
                self.record_outcome(key, &running, outcome);
            }
        } else if worker.native_mut().is_some_and(|native| native.calls.remove(&attempt.job_id)) {
            let FinishedAttempt { attempt, outcome, ack } = ended;
            self.calls.remove(&attempt.job_id);
            self.out.notice(FarmNotice::CallEnded {
                call: attempt.job_id.clone(),
                worker: ack.worker.clone(),
                outcome,
            });
            self.acknowledge(attempt, ack);
            self.reindex(key);
            return None;
        }
        self.mark_dirty(key);
        self.dedup_result(ended)
    }

    /// Sends a call to a worker if it is below its call limit.
    pub(super) fn send_call(&mut self, key: WorkerKey, call: JobOrder) -> bool {
        self.dispatch_seq += 1;
        let Some(worker) = self.workers.get_mut(&key) else { return false };
        let Some(link) = worker.link else { return false };
        let Some(native) = worker.native_mut().filter(|native| native.calls.len() < MAX_CALLS) else { return false };
        if self.calls.contains_key(&call.attempt.job_id) {
            return false;
        }
        native.last_call_seq = self.dispatch_seq;
        native.calls.insert(call.attempt.job_id.clone());
        self.calls.insert(call.attempt.job_id.clone(), key);
        self.out.send(link, Message::plain(Body::Job(Arc::new(call))));
        true
    }

    /// Handles a native worker losing its link: its attempts stay, its calls are lost, and any pending welcome is
    /// dropped.
    pub(super) fn on_native_unlinked(&mut self, key: WorkerKey) {
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let id = worker.id.clone();
        let Some(native) = worker.native_mut() else { return };
        let calls = std::mem::take(&mut native.calls);
        let welcome = native.welcome.take();
        if let Some(welcome) = welcome {
            self.out.push(FarmEffect::Unanswered { reply: welcome.reply });
        }
        for call in calls {
            self.calls.remove(&call);
            let reason = format!("lost the connection to worker {id}");
            self.out.notice(FarmNotice::CallLost { call, reason });
        }
    }
}

//! The farm's state machine: its inputs, and the logic shared by native and third-party workers.
//!
//! A *welcome* is a native master's answer to a native worker's ALIVE. A *move command* tells a worker to go to another
//! master.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use mutirao_state_machine::links::Reply;
use mutirao_state_machine::worker_timing::lost_after;
use mutirao_state_machine::{Config, Identity, LinkId, LogLevel, Outbox, Outcome, StateMachine};
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{
    Address, Attempt, Body, EventKind, Host, INSTANCES_PAGE, Instance, JobId, JobOrder, JobOutput, Json, Listens,
    MAX_QUOTE, Place, ServerId, ServiceName, ServiceOffer, StatusAck, Terms, WORKERS_PAGE, WorkerAlive, WorkerStatus,
    WorkerView, quote,
};

use super::index::ServiceIndex;
use super::quarantine::RecentSuccesses;
use super::worker::{AssignedAttempt, FarmWorker, ThirdPartyStage, ThirdPartyState, WorkerKind};
use super::{FORGET_AFTER_TIMEOUTS, FarmEffect, FarmNotice, MAX_CANDIDATES, ServiceWorkerCounts, WorkerKey};

/// The state machine that tracks a master's workers and their assigned attempts.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Farm {
    pub(super) server_id: ServerId,
    pub(super) name: String,
    pub(super) timeout: Duration,
    pub(super) failover: Vec<Address>,
    /// Whether other machines can reach this master and anyone may submit jobs to it. Workers are told if so.
    pub(super) is_exposed: bool,
    pub(super) workers: BTreeMap<WorkerKey, FarmWorker>,
    pub(super) by_id: BTreeMap<ServerId, WorkerKey>,
    pub(super) by_link: BTreeMap<LinkId, WorkerKey>,
    pub(super) index: ServiceIndex,
    /// The links on which a move command was pushed to one of this master's third-party workers, with the worker and
    /// its host. They are still open, and nothing has arrived on them since.
    pub(super) pushed_moves: BTreeMap<LinkId, (ServerId, IpAddr)>,
    /// For each open link, the number of NOK (failure) reports received that match no assigned job.
    pub(super) stray_noks: BTreeMap<LinkId, u8>,
    /// The addresses that third-party workers advertised in heartbeats.
    pub(super) listen_addresses: BTreeMap<ServerId, Address>,
    /// Third-party workers that asked for work in the current input and have no answer yet.
    pub(super) awaiting_work: BTreeSet<WorkerKey>,
    /// The worker that is serving each call.
    pub(super) calls: BTreeMap<JobId, WorkerKey>,
    /// Finished attempts whose results are not durable yet, with the ACKs owed for them.
    pub(super) pending_acks: BTreeMap<Attempt, Vec<PendingAck>>,
    /// An index of `pending_acks` by link.
    pub(super) ack_links: BTreeMap<LinkId, BTreeSet<Attempt>>,
    pub(super) successes: RecentSuccesses,
    /// The services whose most recent successful job was slow.
    pub(super) slow_services: BTreeSet<ServiceName>,
    /// Workers that belong to other masters.
    pub(super) borrowed: BTreeSet<WorkerKey>,
    /// The workers that an operator has drained, including those not currently in the farm.
    pub(super) drained: BTreeSet<ServerId>,
    /// The workers that are drained cluster-wide. Their owners know of the drain, so it stays when a loan ends.
    pub(super) drained_everywhere: BTreeSet<ServerId>,
    /// The names of drained or moved workers, so that an operator can still refer to them by name.
    pub(super) names: BTreeMap<ServerId, String>,
    pub(super) timers: BTreeSet<(Time, WorkerKey)>,
    /// Third-party workers with neither a link nor a job, by host, ordered by their last message.
    pub(super) dormant: BTreeMap<IpAddr, BTreeSet<(Time, WorkerKey)>>,
    pub(super) out: Outbox<FarmNotice>,
    /// Workers whose index entries are out of date. They are updated together before the indexes are next read.
    pub(super) dirty: Vec<WorkerKey>,
    pub(super) next_key: u64,
    /// A sequence number, incremented for each job or call sent to a worker.
    pub(super) dispatch_seq: u64,
    pub(super) changed: bool,
    /// When the workers' remaining lifetimes next need updating by [`Farm::update_lifetimes`].
    pub(super) next_countdown: Time,
    /// The latest `now` that was passed in.
    pub(super) now: Time,
}

/// An ACK that is owed to a worker once its attempt's result is recorded.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PendingAck {
    pub reply: Reply,
    pub worker: ServerId,
    /// Whether the worker is native, in which case the ACK includes the attempt id.
    pub native: bool,
}

/// A finished attempt. The node records its result in the queue, and then acknowledges it, using [`Farm::defer_ack`] if
/// the result is not durable yet.
#[derive(Debug)]
pub struct FinishedAttempt {
    pub attempt: Attempt,
    pub outcome: Outcome,
    pub ack: PendingAck,
}

impl Farm {
    /// Creates an empty farm. [`lost_after`] derives the worker timeout from the configured one. The first 16 peers
    /// become the workers' failover list.
    pub fn new(identity: &Identity, config: &Config) -> Farm {
        Farm {
            server_id: identity.server_id.clone(),
            name: identity.name.clone(),
            timeout: config.timeout,
            failover: config.peers.iter().take(16).cloned().collect(),
            is_exposed: config.is_exposed(),
            workers: BTreeMap::new(),
            by_id: BTreeMap::new(),
            by_link: BTreeMap::new(),
            index: ServiceIndex::default(),
            pushed_moves: BTreeMap::new(),
            stray_noks: BTreeMap::new(),
            listen_addresses: BTreeMap::new(),
            awaiting_work: BTreeSet::new(),
            calls: BTreeMap::new(),
            pending_acks: BTreeMap::new(),
            ack_links: BTreeMap::new(),
            successes: RecentSuccesses::default(),
            slow_services: BTreeSet::new(),
            borrowed: BTreeSet::new(),
            drained: BTreeSet::new(),
            drained_everywhere: BTreeSet::new(),
            names: BTreeMap::new(),
            timers: BTreeSet::new(),
            dormant: BTreeMap::new(),
            out: Outbox::default(),
            dirty: Vec::new(),
            next_key: 0,
            dispatch_seq: 0,
            changed: false,
            next_countdown: Time::FAR,
            now: Time::ZERO,
        }
    }

    /// Filters the list of peers to which workers fail over when this master is gone.
    pub fn retain_failover(&mut self, keep: impl FnMut(&Address) -> bool) {
        self.failover.retain(keep);
    }

    /// Marks this master as secured, so that it no longer tells workers that anyone may submit jobs.
    pub fn mark_secured(&mut self) {
        self.is_exposed = false;
    }

    /// Handles an ALIVE from a worker at `host`.
    #[cfg(test)]
    pub(crate) fn alive(&mut self, reply: Reply, host: IpAddr, alive: WorkerAlive, now: Time) {
        self.on_alive(reply, host, alive, None, now);
    }

    /// Handles a worker's ALIVE. `terms` are the owner and loan details to put in the answer to a native worker. If the
    /// worker advertises a listening address, this master may connect to it.
    pub fn on_alive(&mut self, reply: Reply, host: IpAddr, alive: WorkerAlive, terms: Option<Terms>, now: Time) {
        self.advance(now);
        let WorkerAlive { worker, owner, native, listens } = alive;
        match native {
            Some(native) => self.on_native_alive(reply, host, worker, owner, *native, terms),
            None => {
                let at = |Listens { host: at, port }| Address { host: at.unwrap_or(Host::Ip(host)), port };
                self.on_third_party_alive(reply, host, worker, owner, listens.map(at));
            }
        }
    }

    /// Handles a result from a worker. Duplicate reports that arrive before the result is durable return `None`.
    #[inline]
    pub fn on_status(&mut self, reply: Reply, mut status: WorkerStatus, now: Time) -> Option<FinishedAttempt> {
        self.advance(now);
        let key = status.worker.as_ref().map_or_else(|| self.key_on(reply.link), |id| self.key_of(id));
        let known = key.and_then(|key| self.workers.get_mut(&key));
        let id = status.worker.take().or_else(|| known.as_ref().map(|worker| worker.id.clone()));
        match known {
            // Skip reindexing here. It is done once later, covering all changes to the worker.
            Some(worker) if worker.native().is_some() && status.attempt.is_some() => worker.last_seen = self.now,
            Some(worker) => {
                let key = worker.key;
                let is_working = worker.third_party().is_some() && !worker.running.is_empty();
                self.touch(key);
                if is_working {
                    return self.on_third_party_status(key, reply, status);
                }
                if self.on_jobless_status(key, &reply, &status) {
                    self.out.push(FarmEffect::Unanswered { reply });
                    return None;
                }
            }
            None => {}
        }
        match (id, status.attempt.take()) {
            (Some(worker), Some(attempt)) => {
                let ack = PendingAck { reply, worker, native: true };
                let retry = status.retry;
                return self
                    .on_native_status(key, FinishedAttempt { attempt, outcome: outcome(status, "null", retry), ack });
            }
            (None, Some(attempt)) => {
                // Send no ACK, because the sender would then discard the result.
                let text = format!(
                    "ignored the result of {}, because its sender gave no worker id",
                    describe_attempt(&attempt)
                );
                self.out.log_limited(LogLevel::Warn, "job results sent without a worker id", text);
                self.out.push(FarmEffect::Unanswered { reply });
            }
            (_, None) if !status.ok && !self.should_ack_stray_nok(reply.link) => {
                self.out.push(FarmEffect::Unanswered { reply })
            }
            (id, None) => {
                let who = id.as_ref().map_or("a worker without WORKER_UUID", ServerId::as_str);
                let text = format!("{who} sent a result, but has no job from this master; the result was ignored");
                self.out.log_limited(LogLevel::Info, "results from workers that have no job here", text);
                self.out.answer(reply, Body::StatusAck(Box::new(StatusAck { worker: id, attempt: None })));
            }
        }
        None
    }

    /// Returns `ended`, unless it duplicates a result that is still waiting to be persisted. In that case, defers its
    /// ACK as well and returns `None`.
    #[inline]
    pub(super) fn dedup_result(&mut self, ended: FinishedAttempt) -> Option<FinishedAttempt> {
        if !self.pending_acks.contains_key(&ended.attempt) {
            return Some(ended);
        }
        self.defer_ack(ended.attempt, ended.ack);
        None
    }

    /// Handles console output forwarded by a native worker.
    pub fn on_output(&mut self, link: LinkId, output: JobOutput, now: Time) {
        self.advance(now);
        let Some(key) = self.key_on(link) else { return };
        self.touch(key);
        let attempt = Attempt { job_id: output.job_id.clone(), attempt: output.attempt };
        let is_assigned = self.workers.get(&key).is_some_and(|worker| {
            worker.running.get(&attempt).is_some()
                || worker.native().is_some_and(|native| native.calls.contains(&attempt.job_id))
        });
        if is_assigned {
            self.out.notice(FarmNotice::Output(link, output));
        }
    }

    /// Handles the answer to a KEEPALIVE.
    pub fn on_pong(&mut self, link: LinkId, worker: Option<ServerId>, now: Time) {
        self.advance(now);
        if let Some(key) = worker.map_or(self.key_on(link), |id| self.key_of(&id)) {
            self.touch(key);
        }
    }

    /// Refreshes a native worker's liveness, whichever link its message arrived on.
    pub fn mark_alive(&mut self, worker: &ServerId, now: Time) {
        self.advance(now);
        if let Some(key) = self.key_of(worker) {
            self.touch(key);
        }
    }

    /// Handles a worker's announcement that it is leaving.
    pub fn on_leave(&mut self, worker: &ServerId, now: Time) {
        self.advance(now);
        if let Some(key) = self.key_of(worker) {
            self.remove(key, Some(EventKind::WorkerLeft), "it left");
        }
    }

    /// Handles the end of a connection.
    pub fn on_link_closed(&mut self, link: LinkId, now: Time) {
        self.advance(now);
        self.release_replies(link);
        self.stray_noks.remove(&link);
        if let Some((worker, _)) = self.pushed_moves.remove(&link) {
            self.out.notice(FarmNotice::MovedAway { worker });
        }
        self.detach_link(link, false);
    }

    /// Finishes processing an input, by answering the workers that asked for work and were assigned none.
    pub fn end_of_input(&mut self, now: Time) {
        self.advance(now);
        self.reindex_dirty();
        while let Some(key) = self.awaiting_work.first().copied() {
            self.answer_no_work(key);
            self.reindex(key);
        }
    }

    /// Assigns an attempt to a worker, which must have been chosen after the farm's last input. For a native worker,
    /// returns the link on which the node must send the assignment.
    pub fn assign(&mut self, worker: WorkerKey, order: &Arc<JobOrder>, now: Time) -> Option<LinkId> {
        self.advance(now);
        self.dispatch_seq += 1;
        let Some(picked) = self.workers.get_mut(&worker) else {
            debug_assert!(false, "a worker that is gone was not picked");
            return None;
        };
        let had = picked.running.len();
        if picked.can_take_job(now) {
            let running = || AssignedAttempt::new(Some(order.clone()), now);
            picked.running.get_or_insert_with(order.attempt.clone(), running);
        }
        if picked.running.len() == had {
            let attempt = order.attempt.clone();
            let worker = picked.id.clone();
            let reason = "the worker had no free slot".to_owned();
            self.out.notice(FarmNotice::preempted(attempt, worker, reason));
            return None;
        }
        picked.last_job_seq = self.dispatch_seq;
        if picked.third_party().is_some() {
            self.assign_to_third_party(worker, order);
            self.reindex(worker);
            return None;
        }
        let link = picked.link;
        self.mark_dirty(worker);
        link
    }

    /// Sends the ACKs for an attempt whose result is now durable or no longer needed, so that the worker can discard
    /// it.
    pub fn on_recorded(&mut self, attempt: &Attempt) {
        for ack in self.pending_acks.remove(attempt).unwrap_or_default() {
            if let Some(attempts) = self.ack_links.get_mut(&ack.reply.link) {
                attempts.remove(attempt);
                if attempts.is_empty() {
                    self.ack_links.remove(&ack.reply.link);
                }
            }
            self.acknowledge(attempt.clone(), ack);
        }
    }

    /// Acknowledges an attempt's result, so that the worker can discard it.
    pub fn acknowledge(&mut self, attempt: Attempt, ack: PendingAck) {
        let PendingAck { reply, worker, native } = ack;
        let key = if native { None } else { self.key_of(&worker) };
        let rejects_acks = key
            .and_then(|key| self.workers.get(&key)?.third_party())
            .is_some_and(|third_party| third_party.rejects_acks);
        let ack = StatusAck { worker: Some(worker), attempt: native.then_some(attempt) };
        self.out.push(match rejects_acks {
            true => FarmEffect::Unanswered { reply },
            false => FarmEffect::Answer { reply, body: Body::StatusAck(Box::new(ack)) },
        });
        if let Some(key) = key {
            self.on_third_party_acked(key);
            self.reindex(key);
        }
    }

    /// Stops an attempt that is no longer needed, because it was cancelled or timed out, or another attempt of the job
    /// finished first.
    pub fn stop_attempt(&mut self, worker: &ServerId, attempt: &Attempt, reason: String, now: Time) {
        self.advance(now);
        let Some(key) = self.key_of(worker) else { return };
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let Some(running) = worker.running.get_mut(attempt).filter(|running| !running.unwanted) else { return };
        worker.failed += 1;
        if matches!(worker.kind, WorkerKind::ThirdParty(_)) {
            running.unwanted = true;
        } else {
            worker.running.remove(attempt);
            self.send_stop(key, attempt.clone(), reason);
        }
        self.reindex(key);
    }

    /// Connected native workers that offer this method, the one with the fewest calls first.
    pub fn call_candidates(&self, service: &ServiceName, method: &ServiceName) -> Vec<(WorkerKey, ServerId)> {
        let keys = self.index.callable(service, method, MAX_CANDIDATES);
        keys.into_iter().filter_map(|key| Some((key, self.workers.get(&key)?.id.clone()))).collect()
    }

    /// All native workers that offer this method, including those that are disconnected but not lost.
    pub fn offering(&self, service: &ServiceName, method: &ServiceName) -> Vec<(WorkerKey, ServerId)> {
        let fits = |offer: &ServiceOffer| offer.name == *service && offer.has(method);
        let found = self.workers.iter().filter(|(_, it)| it.native().is_some() && it.services.iter().any(fits));
        found.map(|(key, worker)| (*key, worker.id.clone())).collect()
    }

    /// Sends a call to a worker. Returns false if the worker is disconnected or at its call limit.
    pub fn call(&mut self, worker: WorkerKey, call: JobOrder, now: Time) -> bool {
        self.advance(now);
        let given = self.send_call(worker, call);
        self.reindex(worker);
        given
    }

    /// Stops a call whose result is no longer needed.
    pub fn stop_call(&mut self, call: &JobId) {
        let Some(key) = self.calls.remove(call) else { return };
        if let Some(native) = self.workers.get_mut(&key).and_then(FarmWorker::native_mut) {
            native.calls.remove(call);
        }
        let attempt = Attempt { job_id: call.clone(), attempt: 1 };
        self.send_stop(key, attempt, "the caller is no longer waiting".to_owned());
        self.reindex(key);
    }

    /// The services that can be called, merged by name, at most [`mutirao_wire::MAX_SERVICES`]. Only connected native
    /// workers count.
    pub fn offers(&self) -> Vec<ServiceOffer> {
        self.index.offers()
    }

    /// The connected native workers, sorted by id, at most [`INSTANCES_PAGE`].
    pub fn instances(&self) -> Vec<Instance> {
        let linked = self.by_id.values().filter_map(|key| self.workers.get(key)).filter(|w| w.indexed.status.linked);
        linked
            .take(INSTANCES_PAGE)
            .map(|worker| Instance {
                server_id: worker.id.clone(),
                name: worker.name.clone(),
                place: Place::Worker,
                services: worker.services.clone(),
            })
            .collect()
    }

    /// One page of up to [`WORKERS_PAGE`] workers with ids above `after`, and whether more follow.
    pub fn view(&self, after: Option<&ServerId>, now: Time) -> (Vec<WorkerView>, bool) {
        self.view_with_lending(after, &|_| None, now)
    }

    /// Like [`Farm::view`], but `not_offered` returns the reason why this master does not lend a given worker.
    pub fn view_with_lending(
        &self,
        after: Option<&ServerId>,
        not_offered: &dyn Fn(&ServerId) -> Option<String>,
        now: Time,
    ) -> (Vec<WorkerView>, bool) {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let mut rest = self.by_id.range::<ServerId, _>((from, Bound::Unbounded));
        let page = rest.by_ref().take(WORKERS_PAGE);
        let views = page
            .filter_map(|(id, key)| Some(self.workers.get(key)?.view(not_offered(id), self.timeout, now)))
            .collect();
        (views, rest.next().is_some())
    }

    /// Counts the workers that offer a service and method, by state.
    pub fn worker_counts(&self, service: &ServiceName, method: &ServiceName) -> ServiceWorkerCounts {
        self.index.worker_counts(service, method)
    }

    /// The number of workers, including those that are disconnected but have not timed out.
    pub fn worker_count(&self) -> u64 {
        self.workers.len() as u64
    }

    /// Whether a worker may have become free since the last call.
    pub fn take_changed(&mut self) -> bool {
        self.reindex_dirty();
        std::mem::take(&mut self.changed)
    }

    pub(super) fn advance(&mut self, now: Time) {
        self.now = self.now.max(now);
    }

    /// Defers an attempt's ACK until [`Farm::on_recorded`] is called.
    pub fn defer_ack(&mut self, attempt: Attempt, ack: PendingAck) {
        self.ack_links.entry(ack.reply.link).or_default().insert(attempt.clone());
        self.pending_acks.entry(attempt).or_default().push(ack);
    }

    /// Updates a worker's statistics with an attempt's outcome, and quarantines it if necessary.
    pub(super) fn record_outcome(&mut self, key: WorkerKey, running: &AssignedAttempt, outcome: &Outcome) {
        let now = self.now;
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let service = running.assignment.as_ref().map(|order| &order.service);
        match outcome {
            Outcome::Ok(_) => {
                worker.done += u64::from(!running.unwanted);
                if let Some(service) = service {
                    worker.failure_stats.record_success(service);
                    self.successes.record(service, key, now);
                    self.record_duration(service, now.since(running.started));
                }
            }

            Outcome::Failed { retry, .. } => {
                worker.failed += u64::from(!running.unwanted);
                let Some(service) = service.filter(|_| *retry && !running.is_guest && worker.is_single_purpose())
                else {
                    return;
                };
                let works_elsewhere = self.successes.succeeded_elsewhere(service, key, now);
                let begun =
                    worker.failure_stats.record_failure(service, now.since(running.started), works_elsewhere, now);
                let Some(quarantine) = begun else { return };
                let detail = quarantine.reason.clone();
                let worker = worker.id.clone();
                self.out.decision(&worker, format!("quarantined: {detail}"));
                self.out.event(EventKind::WorkerQuarantined, Some(worker), detail);
            }
        }
    }
}

/// Converts a worker's status to an outcome. `default_result` is used for an OK without a result.
pub(super) fn outcome(status: WorkerStatus, default_result: &str, retry: bool) -> Outcome {
    if status.ok {
        return Outcome::Ok(status.result.unwrap_or_else(|| Json::trusted(default_result)));
    }
    let detail = status.detail.unwrap_or_else(|| "the worker reported a failure".to_owned());
    Outcome::Failed { detail, result: status.result, retry, cause: status.cause.unwrap_or_default() }
}

pub(super) fn describe_attempt(attempt: &Attempt) -> String {
    format!("job {}, attempt {}", attempt.job_id, attempt.attempt)
}

/// Formats an outcome for the log.
pub(super) fn describe_outcome(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Ok(_) => "OK".to_owned(),
        Outcome::Failed { detail, .. } => format!("NOK, {}", quote(detail, MAX_QUOTE)),
    }
}

impl StateMachine for Farm {
    type Notice = FarmNotice;

    fn deadline(&self) -> Option<Time> {
        self.timers.first().map(|(due, _)| *due)
    }

    fn tick(&mut self, now: Time) {
        self.advance(now);
        self.reindex_dirty();
        // Collect the due timers first, so that one that is immediately due again cannot cause an endless loop.
        let due: Vec<_> = self.timers.iter().take_while(|(due, _)| *due <= self.now).copied().collect();
        for timer in due {
            if !self.timers.remove(&timer) {
                continue;
            }
            let (_, key) = timer;
            let Some(worker) = self.workers.get_mut(&key) else { continue };
            worker.indexed.due = None;
            worker.failure_stats.lift(self.now);
            self.expire_move_connection(key);
            self.expire_report(key);
            if self.push_move(key) {
                continue;
            }
            let Some(worker) = self.workers.get_mut(&key) else { continue };
            let silent = self.now.since(worker.last_seen);
            if worker.native().is_some() && silent >= lost_after(self.timeout) {
                self.on_native_timeout(key);
            } else if worker.is_dormant() && silent >= self.timeout * FORGET_AFTER_TIMEOUTS {
                let reason = format!("no message for {} s", Seconds(silent));
                self.remove(key, Some(EventKind::WorkerLost), &reason);
            } else {
                self.reindex(key);
            }
        }
    }

    fn compensate_for_suspend(&mut self, lost: Duration, now: Time) {
        self.advance(now);
        let keys: Vec<WorkerKey> = self.workers.keys().copied().collect();
        for key in keys {
            if let Some(worker) = self.workers.get_mut(&key) {
                worker.last_seen = (worker.last_seen + lost).min(now);
                if let Some(ThirdPartyState { stage: ThirdPartyStage::Idle { since }, .. }) = worker.third_party_mut() {
                    *since = (*since + lost).min(now);
                }
                if let Some(ThirdPartyState { disconnected_at: Some(gone), .. }) = worker.third_party_mut() {
                    *gone = (*gone + lost).min(now);
                }
            }
            self.reindex(key);
        }
    }

    fn check_invariants(&self) {
        self.check_tables();
    }

    fn outbox(&mut self) -> Option<&mut Outbox<Self::Notice>> {
        Some(&mut self.out)
    }
}

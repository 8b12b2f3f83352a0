//! The state machine of the farm: its inputs, and what native and foreign workers have in common.

use std::net::IpAddr;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::attempts::Loss;
use mutirao_state_machine::links::Reply;
use mutirao_state_machine::worker_timing::lost_after;
use mutirao_state_machine::{Config, Identity, LinkId, LogLevel, Outbox, Outcome, StateMachine};
use mutirao_wire::cause::Cause;
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{
    Address, Attempt, Body, EventKind, Host, INSTANCES_PAGE, Instance, JobId, JobOrder, JobOutput, Json, Listens,
    MAX_QUOTE, Place, ServerId, ServiceName, ServiceOffer, StatusAck, Terms, WORKERS_PAGE, WorkerAlive, WorkerStatus,
    WorkerView, quote,
};

use super::index::Index;
use super::quarantine::Successes;
use super::worker::{Foreign, Kind, Running, Stage, Worker};
use super::{Census, Effect, FORGET_AFTER, MAX_CANDIDATES, Notice, WorkerKey};

/// The workers of a master.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Farm {
    pub(super) server_id: ServerId,
    pub(super) name: String,
    pub(super) timeout: Duration,
    pub(super) failover: Vec<Address>,
    /// Whether this master is reachable from other machines.
    pub(super) open: bool,
    pub(super) workers: SortedMap<WorkerKey, Worker>,
    pub(super) by_id: SortedMap<ServerId, WorkerKey>,
    pub(super) by_link: SortedMap<LinkId, WorkerKey>,
    pub(super) index: Index,
    /// Links on which foreign workers of this master were pushed an order to go, each with the worker and its host. The
    /// links are still open, and nothing has arrived on them since.
    pub(super) pushed: SortedMap<LinkId, (ServerId, IpAddr)>,
    /// How many NOK without a job each open link has brought.
    pub(super) strays: SortedMap<LinkId, u8>,
    /// The addresses that foreign workers gave in heartbeats.
    pub(super) listening: SortedMap<ServerId, Address>,
    /// Foreign workers that asked for work in the current input and have no answer yet.
    pub(super) asking: SortedSet<WorkerKey>,
    /// The worker of each call.
    pub(super) calls: SortedMap<JobId, WorkerKey>,
    /// Attempts that have ended but are not recorded yet, with the workers that wait for an ACK.
    pub(super) ended: SortedMap<Attempt, Vec<Ack>>,
    /// The attempts in `ended` by the link of their reply.
    pub(super) ack_links: SortedMap<LinkId, SortedSet<Attempt>>,
    pub(super) successes: Successes,
    /// The services whose last successful job here was slow.
    pub(super) slow: SortedSet<ServiceName>,
    /// Workers that belong to other masters.
    pub(super) guests: SortedSet<WorkerKey>,
    /// Workers that an operator has drained, here or not.
    pub(super) drained: SortedSet<ServerId>,
    /// Those of them whose owners know of it, so that it outlasts a loan.
    pub(super) drained_everywhere: SortedSet<ServerId>,
    /// The names of workers that were drained or sent away, so that an operator can still use them.
    pub(super) names: SortedMap<ServerId, String>,
    /// The room that is kept for large jobs, in the order in which they have asked for it.
    pub(super) holds: Vec<super::needs::Hold>,
    pub(super) timers: SortedSet<(Time, WorkerKey)>,
    /// Foreign workers without a link and a job, by host, sorted by their last message.
    pub(super) left_behind: SortedMap<IpAddr, SortedSet<(Time, WorkerKey)>>,
    pub(super) out: Outbox<Notice>,
    /// Workers whose tables are out of date. They are updated together before the tables are read next.
    pub(super) loose: Vec<WorkerKey>,
    pub(super) next_key: u64,
    /// Counts jobs and calls that were given to workers.
    pub(super) given: u64,
    pub(super) changed: bool,
    /// When [`Farm::count_down`] next has something to do.
    pub(super) next_count: Time,
    /// The latest `now` that was passed in.
    pub(super) now: Time,
}

/// A worker that waits until an attempt is recorded.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Ack {
    pub reply: Reply,
    pub worker: ServerId,
    /// Whether the ACK names the attempt.
    pub native: bool,
}

/// An attempt that has ended. The node lets the queue record it, and acknowledges it. If the record is not durable
/// yet, it leaves that to [`Farm::await_record`].
#[derive(Debug)]
pub struct Ended {
    pub attempt: Attempt,
    pub outcome: Outcome,
    pub ack: Ack,
}

impl Farm {
    /// An empty farm. Native workers are lost after [`lost_after`] the timeout, and try the first 16 peers when this
    /// master is gone.
    pub fn new(identity: &Identity, config: &Config) -> Farm {
        Farm {
            server_id: identity.server_id.clone(),
            name: identity.name.clone(),
            timeout: config.timeout,
            failover: config.peers.iter().take(16).cloned().collect(),
            open: config.is_open(),
            workers: SortedMap::new(),
            by_id: SortedMap::new(),
            by_link: SortedMap::new(),
            index: Index::default(),
            pushed: SortedMap::new(),
            strays: SortedMap::new(),
            listening: SortedMap::new(),
            asking: SortedSet::new(),
            calls: SortedMap::new(),
            ended: SortedMap::new(),
            ack_links: SortedMap::new(),
            successes: Successes::default(),
            slow: SortedSet::new(),
            guests: SortedSet::new(),
            drained: SortedSet::new(),
            drained_everywhere: SortedSet::new(),
            names: SortedMap::new(),
            holds: Vec::new(),
            timers: SortedSet::new(),
            left_behind: SortedMap::new(),
            out: Outbox::default(),
            loose: Vec::new(),
            next_key: 0,
            given: 0,
            changed: false,
            next_count: Time::FAR,
            now: Time::ZERO,
        }
    }

    /// Keeps only these peers as places to which workers go when this master is gone.
    pub fn limit_failover(&mut self, keep: impl FnMut(&Address) -> bool) {
        self.failover.retain(keep);
    }

    /// Stops telling workers that anybody may submit jobs here.
    pub fn protect(&mut self) {
        self.open = false;
    }

    /// Handles an ALIVE from a worker at `host`.
    #[cfg(test)]
    pub(crate) fn alive(&mut self, reply: Reply, host: IpAddr, alive: WorkerAlive, now: Time) {
        self.alive_with(reply, host, alive, None, now);
    }

    /// Handles an ALIVE. `terms`: what the welcome tells a native worker about its owner and loan. If the worker says
    /// where it listens, this master may connect to it.
    pub fn alive_with(&mut self, reply: Reply, host: IpAddr, alive: WorkerAlive, terms: Option<Terms>, now: Time) {
        self.advance(now);
        let WorkerAlive { worker, owner, native, listens } = alive;
        match native {
            Some(native) => self.native_alive(reply, host, worker, owner, *native, terms),
            None => {
                let at = |Listens { host: at, port }| Address { host: at.unwrap_or(Host::Ip(host)), port };
                self.foreign_alive(reply, host, worker, owner, listens.map(at));
            }
        }
    }

    /// Handles the result of a worker. An attempt is returned once, even if several reports arrive before it is
    /// recorded.
    #[inline]
    pub fn status(&mut self, reply: Reply, mut status: WorkerStatus, cause: Cause, now: Time) -> Option<Ended> {
        self.advance(now);
        let key = status.worker.as_ref().map_or_else(|| self.key_on(reply.link), |id| self.key_of(id));
        let known = key.and_then(|key| self.workers.get_mut(&key));
        let id = status.worker.take().or_else(|| known.as_ref().map(|worker| worker.id.clone()));
        match known {
            // The worker is settled later, once for all changes.
            Some(worker) if worker.native().is_some() && status.attempt.is_some() => worker.seen = self.now,
            Some(worker) => {
                let key = worker.key;
                let works = worker.foreign().is_some() && !worker.running.is_empty();
                self.note_word(key);
                if works {
                    return self.foreign_status(key, reply, status);
                }
                if self.objects(key, &reply, &status) {
                    self.out.push(Effect::Unanswered { reply });
                    return None;
                }
            }
            None => {}
        }
        match (id, status.attempt.take()) {
            (Some(worker), Some(attempt)) => {
                let ack = Ack { reply, worker, native: true };
                let retry = status.retry;
                return self.native_status(key, Ended { attempt, outcome: outcome(status, "null", retry), ack }, cause);
            }
            (None, Some(attempt)) => {
                // Not acknowledged, because the sender would then forget the result.
                let text = format!("a sender without an id has finished {}: ignored", told(&attempt));
                self.out.log_limited(LogLevel::Warn, "STATUS of a sender without an id", text);
                self.out.push(Effect::Unanswered { reply });
            }
            (_, None) if !status.ok && !self.acknowledges_stray(reply.link) => {
                self.out.push(Effect::Unanswered { reply })
            }
            (id, None) => {
                let who = id.as_ref().map_or("a worker without WORKER_UUID", ServerId::as_str);
                let text = format!("{who} has finished a job, but it has none here: acknowledged and ignored");
                self.out.log_limited(LogLevel::Info, "STATUS of workers that have no job here", text);
                self.out.answer(reply, Body::StatusAck(Box::new(StatusAck { worker: id, attempt: None })));
            }
        }
        None
    }

    /// Returns the end of an attempt, unless an earlier report of it waits to be recorded. Then this one waits, too.
    #[inline]
    pub(super) fn unless_repeated(&mut self, ended: Ended) -> Option<Ended> {
        if !self.ended.contains_key(&ended.attempt) {
            return Some(ended);
        }
        self.await_record(ended.attempt, ended.ack);
        None
    }

    /// Handles output that a native worker has passed on.
    pub fn printed(&mut self, link: LinkId, output: JobOutput, now: Time) {
        self.advance(now);
        let Some(key) = self.key_on(link) else { return };
        self.note_word(key);
        let attempt = Attempt { job_id: output.job_id.clone(), attempt: output.attempt };
        let its = self.workers.get(&key).is_some_and(|worker| {
            worker.running.get(&attempt).is_some()
                || worker.native().is_some_and(|native| native.calls.contains(&attempt.job_id))
        });
        if its {
            self.out.notice(Notice::Printed(link, output));
        }
    }

    /// Handles the answer to a KEEPALIVE.
    pub fn pong(&mut self, link: LinkId, worker: Option<ServerId>, now: Time) {
        self.advance(now);
        if let Some(key) = worker.map_or(self.key_on(link), |id| self.key_of(&id)) {
            self.note_word(key);
        }
    }

    /// Notes that a native worker is alive, on any link.
    pub fn heard(&mut self, worker: &ServerId, now: Time) {
        self.advance(now);
        if let Some(key) = self.key_of(worker) {
            self.note_word(key);
        }
    }

    /// Handles the goodbye of a worker.
    pub fn left(&mut self, worker: &ServerId, now: Time) {
        self.advance(now);
        if let Some(key) = self.key_of(worker) {
            self.remove(key, Some(EventKind::WorkerLeft), "it left");
        }
    }

    /// Handles the end of a connection.
    pub fn closed(&mut self, link: LinkId, now: Time) {
        self.advance(now);
        self.give_back(link);
        self.strays.remove(&link);
        if let Some((worker, _)) = self.pushed.remove(&link) {
            self.out.notice(Notice::WentAway { worker });
        }
        self.vacate(link, false);
    }

    /// Ends an input: workers that asked for work and got none are told so.
    pub fn end_of_input(&mut self, now: Time) {
        self.advance(now);
        self.settle_loose();
        while let Some(key) = self.asking.first().copied() {
            self.decline(key);
            self.settle(key);
        }
    }

    /// Gives an attempt to a worker that was picked since the last input. For a native worker, returns the link on
    /// which the node must send the order.
    pub fn assign(&mut self, worker: WorkerKey, order: &Arc<JobOrder>, now: Time) -> Option<LinkId> {
        self.advance(now);
        self.given += 1;
        let Some(picked) = self.workers.get_mut(&worker) else {
            debug_assert!(false, "a worker that is gone was not picked");
            return None;
        };
        let had = picked.running.len();
        if picked.has_room(now) {
            let running = || Running {
                order: Some(order.clone()),
                begun: now,
                unwanted: false,
                gate: None,
                is_guest: false,
                person: None,
                circle: None,
            };
            picked.running.get_or_insert_with(order.attempt.clone(), running);
        }
        if picked.running.len() == had {
            let attempt = order.attempt.clone();
            let worker = picked.id.clone();
            let reason = "the worker had no free slot".to_owned();
            self.out.notice(Notice::Lost { attempt, worker, reason, loss: Loss::TakenAway });
            return None;
        }
        picked.given = self.given;
        if picked.foreign().is_some() {
            self.foreign_order(worker, order);
            self.settle(worker);
            return None;
        }
        let link = picked.link;
        self.settle_later(worker);
        link
    }

    /// The end of this attempt is durable, or not needed by anybody. The worker gets its ACK and may forget the result.
    pub fn recorded(&mut self, attempt: &Attempt) {
        for ack in self.ended.remove(attempt).unwrap_or_default() {
            if let Some(attempts) = self.ack_links.get_mut(&ack.reply.link) {
                attempts.remove(attempt);
                if attempts.is_empty() {
                    self.ack_links.remove(&ack.reply.link);
                }
            }
            self.acknowledge(attempt.clone(), ack);
        }
    }

    /// Tells a worker that it may forget the result of an attempt.
    pub fn acknowledge(&mut self, attempt: Attempt, ack: Ack) {
        let Ack { reply, worker, native } = ack;
        let key = if native { None } else { self.key_of(&worker) };
        let objects = key.and_then(|key| self.workers.get(&key)?.foreign()).is_some_and(|foreign| foreign.objects);
        let ack = StatusAck { worker: Some(worker), attempt: native.then_some(attempt) };
        self.out.push(match objects {
            true => Effect::Unanswered { reply },
            false => Effect::Answer { reply, body: Body::StatusAck(Box::new(ack)) },
        });
        if let Some(key) = key {
            self.foreign_acknowledged(key);
            self.settle(key);
        }
    }

    /// Stops an attempt that nobody waits for any more: it was cancelled, is overdue, or another one finished first.
    pub fn unwanted(&mut self, worker: &ServerId, attempt: &Attempt, reason: String, now: Time) {
        self.advance(now);
        let Some(key) = self.key_of(worker) else { return };
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let Some(running) = worker.running.get_mut(attempt).filter(|running| !running.unwanted) else { return };
        worker.failed += 1;
        if matches!(worker.kind, Kind::Foreign(_)) {
            running.unwanted = true;
        } else {
            worker.running.remove(attempt);
            self.native_stop(key, attempt.clone(), reason);
        }
        self.settle(key);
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

    /// Gives a call to a worker. Returns false if the worker is gone or has too many calls.
    pub fn call(&mut self, worker: WorkerKey, call: JobOrder, now: Time) -> bool {
        self.advance(now);
        let given = self.native_call(worker, call);
        self.settle(worker);
        given
    }

    /// Stops a call that nobody waits for any more.
    pub fn call_stop(&mut self, call: &JobId) {
        let Some(key) = self.calls.remove(call) else { return };
        if let Some(native) = self.workers.get_mut(&key).and_then(Worker::native_mut) {
            native.calls.remove(call);
        }
        let attempt = Attempt { job_id: call.clone(), attempt: 1 };
        self.native_stop(key, attempt, "nobody waits for this call any more".to_owned());
        self.settle(key);
    }

    /// The services that can be called, merged by name, at most [`mutirao_wire::MAX_SERVICES`]. Only connected native
    /// workers count.
    pub fn offers(&self) -> Vec<ServiceOffer> {
        self.index.offers()
    }

    /// The connected native workers, sorted by id, at most [`INSTANCES_PAGE`].
    pub fn instances(&self) -> Vec<Instance> {
        let linked = self.by_id.values().filter_map(|key| self.workers.get(key)).filter(|w| w.filed.standing.linked);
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

    /// The workers after this one, sorted by id, at most [`WORKERS_PAGE`], and whether there are more.
    pub fn view(&self, after: Option<&ServerId>, now: Time) -> (Vec<WorkerView>, bool) {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let mut rest = self.by_id.range::<ServerId, _>((from, Bound::Unbounded));
        let page = rest.by_ref().take(WORKERS_PAGE);
        let views = page.filter_map(|(_, key)| Some(self.workers.get(key)?.view(self.timeout, now))).collect();
        (views, rest.next().is_some())
    }

    /// Counts the workers for a job.
    pub fn census(&self, service: &ServiceName, method: &ServiceName) -> Census {
        self.index.census(service, method)
    }

    /// The number of known workers, including those that are away but not lost.
    pub fn workers(&self) -> u64 {
        self.workers.len() as u64
    }

    /// Whether a worker may have become free since the last call.
    pub fn changed(&mut self) -> bool {
        self.settle_loose();
        std::mem::take(&mut self.changed)
    }

    pub(super) fn advance(&mut self, now: Time) {
        self.now = self.now.max(now);
    }

    /// Keeps the ACK of an attempt until [`Farm::recorded`].
    pub fn await_record(&mut self, attempt: Attempt, ack: Ack) {
        self.ack_links.entry(ack.reply.link).or_default().insert(attempt.clone());
        self.ended.entry(attempt).or_default().push(ack);
    }

    /// Counts how an attempt has ended, and puts the worker into quarantine if necessary.
    pub(super) fn judge(&mut self, key: WorkerKey, running: &Running, outcome: &Outcome) {
        let now = self.now;
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let service = running.order.as_ref().map(|order| &order.service);
        match outcome {
            Outcome::Ok(_) => {
                worker.done += u64::from(!running.unwanted);
                if let Some(service) = service {
                    worker.conduct.succeeded(service);
                    self.successes.note(service, key, now);
                    self.note_duration(service, now.since(running.begun));
                }
            }

            Outcome::Failed { retry, .. } => {
                worker.failed += u64::from(!running.unwanted);
                let Some(service) = service.filter(|_| *retry && !running.is_guest && worker.has_one_purpose()) else {
                    return;
                };
                let proved = self.successes.by_another(service, key, now);
                let begun = worker.conduct.failed(service, now.since(running.begun), proved, now);
                let Some(quarantine) = begun else { return };
                let detail = quarantine.reason.clone();
                let worker = worker.id.clone();
                self.out.decision(&worker, format!("quarantined: {detail}"));
                self.out.event(EventKind::WorkerQuarantined, Some(worker), detail);
            }
        }
    }
}

/// The outcome of a status. `nothing`: the result of an OK that has none.
pub(super) fn outcome(status: WorkerStatus, nothing: &str, retry: bool) -> Outcome {
    if status.ok {
        return Outcome::Ok(status.result.unwrap_or_else(|| Json::trusted(nothing)));
    }
    let detail = status.detail.unwrap_or_else(|| "the worker answered NOK".to_owned());
    Outcome::Failed { detail, result: status.result, retry }
}

/// An attempt, for display.
pub(super) fn told(attempt: &Attempt) -> String {
    format!("job {}, attempt {}", attempt.job_id, attempt.attempt)
}

/// An outcome, for a line of the log.
pub(super) fn ending(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Ok(_) => "OK".to_owned(),
        Outcome::Failed { detail, .. } => format!("NOK, {}", quote(detail, MAX_QUOTE)),
    }
}

impl StateMachine for Farm {
    type Notice = Notice;

    fn deadline(&self) -> Option<Time> {
        self.timers.first().map(|(due, _)| *due)
    }

    fn tick(&mut self, now: Time) {
        self.advance(now);
        self.settle_loose();
        // Handle each timer only once. A timer that is due again at once would otherwise block everything else.
        let due: Vec<_> = self.timers.iter().take_while(|(due, _)| *due <= self.now).copied().collect();
        for timer in due {
            if !self.timers.remove(&timer) {
                continue;
            }
            let (_, key) = timer;
            let Some(worker) = self.workers.get_mut(&key) else { continue };
            worker.filed.due = None;
            worker.conduct.lift(self.now);
            self.call_unanswered(key);
            self.give_up_report(key);
            if self.push_order(key) {
                continue;
            }
            let Some(worker) = self.workers.get_mut(&key) else { continue };
            let silent = self.now.since(worker.seen);
            if worker.native().is_some() && silent >= lost_after(self.timeout) {
                self.native_timed_out(key);
            } else if worker.is_left_behind() && silent >= self.timeout * FORGET_AFTER {
                let reason = format!("no message for {} s", Seconds(silent));
                self.remove(key, Some(EventKind::WorkerLost), &reason);
            } else {
                self.settle(key);
            }
        }
    }

    fn excuse(&mut self, lost: Duration, now: Time) {
        self.advance(now);
        let keys: Vec<WorkerKey> = self.workers.keys().copied().collect();
        for key in keys {
            if let Some(worker) = self.workers.get_mut(&key) {
                worker.seen = (worker.seen + lost).min(now);
                if let Some(Foreign { stage: Stage::Quiet { since }, .. }) = worker.foreign_mut() {
                    *since = (*since + lost).min(now);
                }
                if let Some(Foreign { gone: Some(gone), .. }) = worker.foreign_mut() {
                    *gone = (*gone + lost).min(now);
                }
            }
            self.settle(key);
        }
    }

    fn check_invariants(&self) {
        self.check_tables();
    }

    fn outbox(&mut self) -> Option<&mut Outbox<Self::Notice>> {
        Some(&mut self.out)
    }
}

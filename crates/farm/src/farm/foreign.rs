//! Foreign workers: programs of the classroom that take one job at a time, for the service `query`. Their protocol has
//! several variants.
//!
//! ```text
//!   ALIVE ───────────────> QUERY, or else NO_TASK at the end of the input (ACK for programs that then send TASK REQUEST)
//!   ALIVE with a job ────> the same QUERY again, three times at most: the worker restarted, or its STATUS was lost
//!   ALIVE after a push ──> nothing: the pushed QUERY is the answer
//!   3 s of silence ──────> the worker waits to be pushed: it gets one QUERY unasked, and no more until it answers
//!   STATUS on any link ──> matched by WORKER_UUID, or else by the link; ACK when the result is recorded
//!   STATUS without a job > nothing: the worker does not know the last line that it got, such as NO_TASK or ACK
//!   closes with a job ───> it may report on another connection within 8 s, or three times its longest time so far;
//!                          then another worker gets the job
//! ```

use std::net::IpAddr;
use std::time::Duration;

use mutirao_state_machine::attempts::Loss;
use mutirao_state_machine::links::Reply;
use mutirao_state_machine::{LinkId, LogLevel};
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{
    Address, Body, EventKind, JobOrder, Json, MAX_NAME_BYTES, Message, ServerId, ServiceName, ServiceOffer, StatusAck,
    WorkerStatus, quote,
};

use super::state_machine::{Ack, Ended, Farm, ending, outcome, told};
use super::worker::{Foreign, Kind, Stage, Worker};
use super::{Effect, MAX_LISTENING, Notice, WorkerKey};

/// The service that QUERY stands for.
const QUERY: &str = "query";

/// How long a worker that asks by heartbeats may have a job before it is sent the job again.
const REPEAT_AFTER: Duration = Duration::from_secs(30);

/// How often a job is sent again to a worker that asks without reporting it, and how many NOK without a job are
/// acknowledged on one link.
const MAX_REPEATS: u8 = 3;

impl Farm {
    /// Handles an ALIVE from a foreign worker that asks for work.
    pub(super) fn foreign_alive(
        &mut self,
        reply: Reply,
        host: IpAddr,
        id: ServerId,
        owner: Option<String>,
        listens: Option<Address>,
    ) {
        let Some(key) = self.stranger(reply.link, host, id, owner.clone()) else {
            return self.out.answer(reply, Body::NoTask);
        };
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let heard = self.listening.get(&worker.id);
        if let Some(foreign) = worker.foreign_mut() {
            foreign.listens = listens.or(foreign.listens.take()).or_else(|| heard.cloned());
        }
        if worker.owner != owner {
            // A worker that was cut off as a guest may be used again once it belongs to this master.
            worker.reserved &= worker.owner.is_none() || owner.is_some();
            worker.owner = owner;
            let text = match &worker.owner {
                Some(_) => format!("worker {} works here", worker.called()),
                None => format!("worker {} belongs to this master again", worker.id),
            };
            self.out.log(LogLevel::Info, text);
        }
        self.note_guest(key);
        self.asks(key, reply, false);
    }

    /// Handles a TASK REQUEST from a foreign worker at `host`.
    pub fn request(&mut self, reply: Reply, host: IpAddr, id: Option<ServerId>, now: Time) {
        self.advance(now);
        let here = self.worker_on(reply.link).or_else(|| self.pushed_away_on(reply.link)).cloned();
        let Some(id) = id.or(here) else {
            let text = "TASK REQUEST of a worker without an id: NO_TASK";
            self.out.log_limited(LogLevel::Info, text, text.to_owned());
            return self.out.answer(reply, Body::NoTask);
        };
        let Some(key) = self.stranger(reply.link, host, id, None) else {
            return self.out.answer(reply, Body::NoTask);
        };
        if let Some(foreign) = self.workers.get_mut(&key).and_then(Worker::foreign_mut) {
            foreign.requests = true;
        }
        self.asks(key, reply, true);
    }

    /// Handles a heartbeat that asks for a task. It is answered QUERY or NO_TASK.
    pub fn polls(&mut self, reply: Reply, host: IpAddr, id: ServerId, now: Time) {
        self.advance(now);
        let Some(key) = self.stranger(reply.link, host, id.clone(), None) else {
            return self.out.answer(reply, Body::NoTask);
        };
        self.only_answer(&id);
        // Heartbeats may go on during a job. If that were repeated, its second result would be taken for that of the
        // next job.
        let job = self.workers.get(&key).and_then(|worker| worker.running.values().next());
        if job.is_some_and(|job| now < job.begun + REPEAT_AFTER) {
            return self.out.answer(reply, Body::NoTask);
        }
        self.asks(key, reply, true);
    }

    /// Notes that a foreign worker understands only answers, so that it is neither pushed a job nor lent.
    pub fn only_answer(&mut self, id: &ServerId) {
        if let Some(key) = self.key_of(id)
            && let Some(foreign) = self.workers.get_mut(&key).and_then(Worker::foreign_mut)
        {
            foreign.only_asks = true;
            self.settle(key);
        }
    }

    /// Finds or adds the foreign worker with this id, and assigns the link to it. `None`: the farm is full, or the id
    /// belongs to a native worker.
    pub(super) fn stranger(
        &mut self,
        link: LinkId,
        host: IpAddr,
        id: ServerId,
        owner: Option<String>,
    ) -> Option<WorkerKey> {
        let key = match self.key_of(&id) {
            Some(key) if self.workers.get(&key).and_then(Worker::foreign).is_some_and(|it| !it.is_enrolled) => key,
            Some(_) => {
                let text = format!("a program at {host} uses the id {id}, which belongs to a native worker: NO_TASK");
                self.out.log_limited(LogLevel::Warn, "foreign programs that use the id of a native worker", text);
                return None;
            }
            None => {
                let name = name_of(&id);
                let kind = Kind::Foreign(Foreign::new(self.now));
                let borrowed = owner.as_ref().map_or(String::new(), |o| format!("; borrowed from {}", quote(o, 64)));
                let Some(key) = self.join(id.clone(), name, owner, host, kind) else {
                    let text = format!("the farm is full: NO_TASK to {id} at {host}");
                    self.out.log_limited(LogLevel::Debug, "workers refused because the farm is full", text);
                    return None;
                };
                let query = ServiceName::new(QUERY).expect("a valid name");
                let offer = ServiceOffer { name: query, methods: vec![ServiceName::run()], idempotent: Vec::new() };
                self.offer(key, vec![offer]);
                let detail = format!("{id} from {host}: one job at a time, for {QUERY}{borrowed}");
                self.out.notice(Notice::ForeignJoined { worker: id.clone() });
                self.out.event(EventKind::WorkerJoined, Some(id), detail);
                key
            }
        };
        self.relink(key, link);
        let worker = self.workers.get_mut(&key)?;
        worker.host = host;
        worker.seen = self.now;
        Some(key)
    }

    pub(super) fn asks(&mut self, key: WorkerKey, reply: Reply, requested: bool) {
        // Answer its last question first, if it asked before within this input or was not answered yet.
        self.decline(key);
        if self
            .workers
            .get(&key)
            .and_then(Worker::foreign)
            .is_some_and(|it| it.repeats >= MAX_REPEATS && !it.is_enrolled)
        {
            self.lose_job(key, "asks for work again and again, and does not report");
        }
        let now = self.now;
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let awaited = worker.is_awaited();
        let job = worker.running.values().find_map(|running| running.order.as_ref()).map(|order| query(&order.params));
        let Some(foreign) = worker.foreign_mut() else { return };
        match (&mut foreign.stage, job) {
            (Stage::Working { pushed }, Some(query)) if awaited => {
                if pushed.take() == Some(reply.link) {
                    self.out.push(Effect::Unanswered { reply });
                } else {
                    foreign.repeats = foreign.repeats.saturating_add(1);
                    for (_, running) in worker.running.iter_mut() {
                        running.begun = now;
                    }
                    self.out.answer(reply, query);
                }
            }
            // Nobody waits for its last job any more, so it may get a new one.
            _ => {
                foreign.waits = false;
                worker.running.pop_first();
                self.set_stage(key, Stage::Asking { reply, requested });
                self.asking.insert(key);
            }
        }
        self.settle(key);
    }

    /// Sends an attempt to a worker, as the answer to its question or unasked. The attempt must already be in the
    /// worker's table.
    pub(super) fn foreign_order(&mut self, key: WorkerKey, order: &JobOrder) {
        let query = query(&order.params);
        self.asking.remove(&key);
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let link = worker.link;
        let Some(foreign) = worker.foreign_mut() else { return };
        foreign.repeats = 0;
        match std::mem::replace(&mut foreign.stage, Stage::Working { pushed: None }) {
            Stage::Asking { reply, .. } => self.out.answer(reply, query),
            _ => {
                foreign.stage = Stage::Working { pushed: link };
                if let Some(link) = link {
                    self.out.send(link, Message::plain(query));
                }
            }
        }
    }

    /// Notes the address from a foreign worker's heartbeat. This alone does not make it a worker of the farm.
    pub fn listens_at(&mut self, worker: ServerId, address: Address, now: Time) {
        self.advance(now);
        if let Some(key) = self.key_of(&worker)
            && let Some(foreign) = self.workers.get_mut(&key).and_then(Worker::foreign_mut)
        {
            foreign.listens = Some(address.clone());
            self.call_to_go(key);
            self.note_word(key);
        }
        if self.listening.len() >= MAX_LISTENING && !self.listening.contains_key(&worker) {
            self.listening.pop_first();
        }
        self.listening.insert(worker, address);
    }

    /// Handles a report from a worker without a job. Returns true if the report only means that the worker does not
    /// know the last line that it was sent. On another connection, it is a repeated report whose ACK was lost.
    pub(super) fn objects(&mut self, key: WorkerKey, reply: &Reply, status: &WorkerStatus) -> bool {
        let Some(worker) = self.workers.get_mut(&key) else { return false };
        let here = worker.link == Some(reply.link);
        let called = worker.called();
        let Some(foreign) = worker.foreign_mut().filter(|foreign| here || foreign.objects) else { return false };
        let begins = !status.ok && matches!(foreign.stage, Stage::Quiet { .. }) && !foreign.objects;
        foreign.objects |= begins;
        let text = match begins {
            true => format!("worker {called} answers NO_TASK or ACK with NOK: from now on it is only sent tasks"),
            false => format!("worker {called} has reported, but it has no job here: ignored"),
        };
        self.out.log_limited(LogLevel::Info, "STATUS of workers that have no job here", text);
        self.settle(key);
        true
    }

    /// Counts a NOK of an unknown worker, and returns whether it gets an ACK. Some workers answer each ACK with a NOK.
    pub(super) fn acknowledges_stray(&mut self, link: LinkId) -> bool {
        let count = self.strays.entry(link).or_default();
        *count = count.saturating_add(1);
        *count <= MAX_REPEATS
    }

    /// Gives the job of a worker to another one, because the worker has closed its connection and not reported in time.
    pub(super) fn give_up_report(&mut self, key: WorkerKey) {
        let now = self.now;
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let overdue = |foreign: &&mut Foreign| foreign.reports_until().is_some_and(|until| until <= now);
        let Some(gone) = worker.foreign_mut().filter(overdue).and_then(|foreign| foreign.gone.take()) else { return };
        let silent = Seconds(now.since(gone));
        self.lose_job(key, &format!("has closed its connection and has not reported for {silent} s"));
    }

    /// Counts the attempt of a worker as lost. `why` continues a sentence that begins with the worker.
    fn lose_job(&mut self, key: WorkerKey, why: &str) {
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let id = worker.id.clone();
        let reason = format!("worker {id} {why}");
        for (attempt, running) in worker.running.iter_mut().filter(|(_, running)| !running.unwanted) {
            // If it reports after all, the first result counts.
            running.unwanted = true;
            worker.failed += 1;
            let attempt = attempt.clone();
            self.out.notice(Notice::Lost { attempt, worker: id.clone(), reason: reason.clone(), loss: Loss::Alone });
        }
    }

    /// Handles the result of a worker's attempt.
    pub(super) fn foreign_status(&mut self, key: WorkerKey, reply: Reply, status: WorkerStatus) -> Option<Ended> {
        let now = self.now;
        if let Some(worker) = self.workers.get_mut(&key).filter(|worker| worker.link.is_none()) {
            let took = worker.running.values().next().map_or(Duration::ZERO, |running| now.since(running.begun));
            if let Some(foreign) = worker.foreign_mut() {
                foreign.slowest = foreign.slowest.max(took);
            }
        }
        self.relink(key, reply.link);
        let before = self.set_stage(key, Stage::Reported);
        if let Some(foreign) = self.workers.get_mut(&key).and_then(Worker::foreign_mut) {
            foreign.waits |= matches!(before, Some(Stage::Working { pushed: Some(_) }));
        }
        let outcome = outcome(status, r#"{"STATUS":"OK"}"#, true);
        let worker = self.workers.get_mut(&key)?;
        let id = worker.id.clone();
        let called = worker.called();
        let (attempt, running) = worker.running.pop_first()?;
        let late = if running.unwanted { ", too late" } else { "" };
        let text = format!("worker {called} has finished {}{late}: {}", told(&attempt), ending(&outcome));
        self.out.log(LogLevel::Debug, text);
        self.judge(key, &running, &outcome);
        self.settle(key);
        self.unless_repeated(Ended { attempt, outcome, ack: Ack { reply, worker: id, native: false } })
    }

    /// The ACK to a worker's report was sent.
    pub(super) fn foreign_acknowledged(&mut self, key: WorkerKey) {
        let now = self.now;
        if let Some(foreign) = self.workers.get_mut(&key).and_then(Worker::foreign_mut)
            && matches!(foreign.stage, Stage::Reported | Stage::Quiet { .. })
        {
            foreign.stage = Stage::Quiet { since: now };
        }
        self.call_to_go(key);
    }

    /// Answers a worker that asked for work and gets none.
    pub(super) fn decline(&mut self, key: WorkerKey) {
        let Some(Stage::Asking { reply, requested }) = self.stop_asking(key) else { return };
        let called = self.call_to_go(key);
        let Some(worker) = self.workers.get_mut(&key) else { return };
        if !called && let Some(ordered) = worker.ordered.take() {
            let body = Body::Move(Box::new(ordered.order));
            self.out.answer(reply, body);
            return self.remove(key, Some(EventKind::WorkerLeft), "it was sent to another master");
        }
        if worker.foreign().is_some_and(|foreign| foreign.objects) {
            return self.out.push(Effect::Unanswered { reply });
        }
        let requests = worker.foreign().is_some_and(|foreign| foreign.requests);
        let body = if requests && !requested {
            Body::StatusAck(Box::new(StatusAck { worker: Some(worker.id.clone()), attempt: None }))
        } else {
            Body::NoTask
        };
        self.out.answer(reply, body);
    }

    /// The link of a worker is closed, or now belongs to another worker. Its job stays.
    pub(super) fn foreign_unlinked(&mut self, key: WorkerKey, stands: bool) {
        if stands {
            self.decline(key);
        } else if let Some(Stage::Asking { reply, .. }) = self.stop_asking(key) {
            self.out.push(Effect::Unanswered { reply });
        }
        let now = self.now;
        if let Some(foreign) = self.workers.get_mut(&key).and_then(Worker::foreign_mut)
            && let Stage::Working { pushed } = &mut foreign.stage
        {
            *pushed = None;
            foreign.gone = (!stands).then_some(now);
        }
    }

    /// Ends the wait of a worker for an answer. Returns its previous stage if it was waiting.
    fn stop_asking(&mut self, key: WorkerKey) -> Option<Stage> {
        self.asking.remove(&key).then(|| self.set_stage(key, Stage::Quiet { since: self.now })).flatten()
    }

    /// Sets the stage of a foreign worker, and returns the previous one.
    fn set_stage(&mut self, key: WorkerKey, stage: Stage) -> Option<Stage> {
        let foreign = self.workers.get_mut(&key).and_then(Worker::foreign_mut)?;
        Some(std::mem::replace(&mut foreign.stage, stage))
    }
}

/// The name of a worker that has only an id: the id, shortened to the length of a name.
fn name_of(id: &ServerId) -> String {
    let mut name = quote(id.tag(), MAX_NAME_BYTES);
    while name.len() > MAX_NAME_BYTES {
        name.pop();
    }
    name
}

/// The QUERY for a job. Its `USER` is that member of the `PARAMS`, or else all of them.
fn query(params: &Json) -> Body {
    match params.member("USER") {
        Some(_) if params.value().as_object().is_some_and(|members| members.len() > 1) => {
            Body::QueryWith(params.clone())
        }
        user => Body::Query { user: user.unwrap_or_else(|| params.clone()) },
    }
}

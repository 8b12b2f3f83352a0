//! Native workers: they get as many jobs as they have slots, and resume their jobs after a link was cut.
//!
//! ```text
//!   ALIVE on a new link, JOBS [a, b, c]       a runs here as well      both go on
//!                                             b is not known           Claim: kept, or DROP in the welcome
//!                                             c ended, not recorded    neither: its STATUS comes again, then ACK
//!                                             d runs here, not there   the same process never got it: it is sent again
//!                                                                      another process: the attempt is lost
//! ```
//!
//! A link that stays open loses nothing. An attempt that is missing in JOBS on such a link is still on its way.
//!
//! The `ID` of an ALIVE is the id of the last master that has welcomed this process. A new process sends none.

use std::net::IpAddr;
use std::sync::Arc;

use mutirao_sorted::SortedSet;
use mutirao_state_machine::LogLevel;
use mutirao_state_machine::attempts::{Loss, Process};
use mutirao_state_machine::links::Reply;
use mutirao_wire::cause::Cause;
use mutirao_wire::text::counted;
use mutirao_wire::{
    Attempt, Body, ErrorAnswer, ErrorCode, EventKind, JobOrder, JobStop, Message, MoveKind, NativeWorker, ServerId,
    Terms, WorkerWelcome, quote,
};

use super::state_machine::{Ended, Farm, ending, told};
use super::worker::{Kind, Native, Running, Welcome};
use super::{Effect, MAX_CALLS, MAX_WORKERS, Notice, WorkerKey};

/// Resumptions of a worker within this time are logged as one. A master that was suspended finds every connection that
/// the worker has opened meanwhile.
const ONE_RESUMPTION: std::time::Duration = std::time::Duration::from_secs(2);

/// The `ID` with which a worker of an older version resumes. It does not name the master.
const OLDER_RESUME: &str = "alive";

impl Farm {
    /// Handles an ALIVE from a native worker that is new, refreshes its data, or resumes.
    pub(super) fn native_alive(
        &mut self,
        reply: Reply,
        host: IpAddr,
        id: ServerId,
        owner: Option<String>,
        mut said: NativeWorker,
        terms: Option<Terms>,
    ) {
        let mut stock = said.take_stock().map(Box::new);
        if let Some(stock) = &mut stock
            && std::mem::take(&mut stock.is_only_limited)
        {
            stock.not_lent = None;
        }
        if let Some(why) = stock.as_mut().and_then(|stock| stock.not_lent.as_mut()) {
            *why = quote(why, 80);
        }
        let NativeWorker { name, slots, services, jobs, epoch, loan_id } = said;
        let slots = stock.as_mut().and_then(|stock| stock.owner_slots.take()).unwrap_or(slots);
        let mut known = self.key_of(&id);
        if let Some(key) = known.filter(|key| self.workers.get(key).is_some_and(|worker| worker.foreign().is_some())) {
            self.remove(key, None, "it came back as a native worker");
            known = None;
        }
        let current = known.and_then(|key| self.workers.get(&key)?.link);
        if current.is_some_and(|current| reply.link < current) {
            // A late message from before the worker reconnected. Links are numbered in the order in which they were
            // accepted.
            let link = reply.link;
            self.out.push(Effect::Unanswered { reply });
            return self.close(link);
        }
        let joined = known.is_none();
        let kind = Kind::Native(Native { slots, ..Native::default() });
        let Some(key) = known.or_else(|| self.join(id.clone(), name.clone(), owner.clone(), host, kind)) else {
            let detail = format!("this master has {MAX_WORKERS} workers, and takes no more");
            let error = ErrorAnswer::new("WORKER", ErrorCode::Busy, detail);
            return self.out.error(reply, error);
        };
        if let Some(old) = current.filter(|link| *link != reply.link) {
            self.close(old);
        }
        let resumes = self.key_on(reply.link) != Some(key);
        self.relink(key, reply.link);
        self.offer(key, services);
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let was_guest = worker.owner.is_some();
        worker.name = name;
        worker.owner = owner;
        worker.host = host;
        let pause = self.now.since(worker.seen);
        worker.seen = self.now;
        worker.has_seen(epoch, loan_id.as_ref(), terms.as_ref().map(|terms| terms.epoch));
        if let Some(terms) = &terms {
            worker.bind(&self.server_id, &terms.owner, terms.epoch);
        }
        self.note_guest(key);
        let Some(worker) = self.workers.get_mut(&key) else { return };
        if was_guest && worker.owner.is_none() {
            // It belongs to this master now: it was adopted, or its process was restarted and has forgotten its owner.
            // So it may be used again, and would not obey an order to return.
            worker.reserved = false;
            worker.ordered.take_if(|ordered| ordered.order.kind == MoveKind::Return);
        }
        let jobs: SortedSet<Attempt> = jobs.into_iter().collect();
        let unknown = |attempt: &&Attempt| {
            // An attempt that has ended is acknowledged after it is recorded. If the worker dropped it earlier, a crash
            // could lose the result.
            worker.running.get(attempt).is_none() && !self.ended.contains_key(*attempt)
        };
        let claims: SortedSet<Attempt> = jobs.iter().filter(unknown).cloned().collect();
        let brought = counted(jobs.len() as u64, "job");
        let Some(native) = worker.native_mut() else { return };
        let is_repeated = !resumes && native.slots == slots && pause <= self.timeout / 2;
        native.slots = slots;
        native.delivering.retain(|attempt| jobs.contains(attempt));
        if let Some(time) = stock.as_ref().and_then(|stock| stock.time) {
            native.ends_at = self.now + time.left;
            self.next_count = self.now;
        }
        // A change of the terms alone takes no job away.
        if let Some((old, new)) = native.stock.as_mut().zip(stock.as_ref()) {
            self.changed |= std::mem::replace(&mut old.not_lent, new.not_lent.clone()) != new.not_lent;
            self.changed |= std::mem::replace(&mut old.lend_slots, new.lend_slots) != new.lend_slots;
            self.changed |= old.trusted_circles != new.trusted_circles;
            old.trusted_circles.clone_from(&new.trusted_circles);
            self.changed |= std::mem::replace(&mut old.free_cores, new.free_cores) != new.free_cores;
            self.changed |= std::mem::replace(&mut old.owners, new.owners.clone()) != new.owners;
            self.changed |= std::mem::replace(&mut old.time, new.time) != new.time;
        }
        // A long list of names follows the first ALIVE. The orders that fitted without it still do.
        if let Some((old, new)) = native.stock.as_mut().zip(stock.as_ref())
            && old.named == Default::default()
        {
            self.changed |= old.named != new.named;
            old.named = new.named.clone();
        }
        self.changed |= native.stock.is_none() && stock.is_some();
        let has_other_stock = native.stock.is_some() && native.stock != stock;
        native.stock = stock;
        let before = native.welcome.take();
        let process = match reply.id.as_ref().map(|id| id.as_str()) {
            Some(id) if id == self.server_id.as_str() || id == OLDER_RESUME => Process::Same,
            Some(_) => Process::Moved,
            None => Process::New,
        };
        native.sends_heartbeats |= is_repeated || process == Process::Same || native.stock.is_some();
        let resumed = before.as_ref().and_then(|before| before.resumed).or(resumes.then_some(process));
        let is_repeated = native.resumed_at.is_some_and(|at| self.now.since(at) < ONE_RESUMPTION);
        if resumes && !joined {
            native.resumed_at = Some(self.now);
        }
        let terms = terms.map(Box::new);
        native.welcome = Some(Welcome { reply, jobs, resumed, claims: claims.clone(), drop: Vec::new(), terms });
        if joined {
            let borrowed = worker.owner.as_ref().map_or(String::new(), |o| format!("; borrowed from {}", quote(o, 64)));
            let names: Vec<&str> = worker.services.iter().take(8).map(|offer| offer.name.as_str()).collect();
            let names = if worker.services.len() > 8 { names.join(", ") + ", ..." } else { names.join(", ") };
            let slots = counted(slots.into(), "slot");
            let detail = format!("{} from {host}: {slots} for {names}; brings {brought}{borrowed}", worker.name);
            self.out.event(EventKind::WorkerJoined, Some(id), detail);
        } else if resumed.is_some() {
            let text = format!("worker {} resumes; it has {brought}", worker.called());
            self.out.log(if is_repeated { LogLevel::Debug } else { LogLevel::Info }, text);
        }
        if let Some(before) = before {
            self.out.push(Effect::Unanswered { reply: before.reply });
        }
        if has_other_stock {
            self.restocked(key);
        }
        for attempt in claims {
            self.out.notice(Notice::Claim { worker: key, attempt });
        }
        self.welcome(key);
        self.settle(key);
    }

    /// Answers a [`Notice::Claim`]. `kept`: the worker may continue this attempt.
    pub fn claimed(&mut self, worker: WorkerKey, attempt: &Attempt, kept: bool) {
        let Some(claimant) = self.workers.get_mut(&worker) else { return };
        let Some(welcome) = claimant.native_mut().and_then(|native| native.welcome.as_mut()) else { return };
        if !welcome.claims.remove(attempt) {
            return;
        }
        if kept {
            let running = || Running {
                order: None,
                begun: self.now,
                unwanted: false,
                gate: None,
                is_guest: false,
                person: None,
                circle: None,
            };
            claimant.running.get_or_insert_with(attempt.clone(), running);
        } else {
            welcome.drop.push(attempt.clone());
        }
        self.welcome(worker);
        self.settle(worker);
    }

    /// Welcomes a worker when all its claims are answered, and resends attempts that were lost on the way.
    fn welcome(&mut self, key: WorkerKey) {
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let id = worker.id.clone();
        let link = worker.link;
        let Some(native) = worker.native_mut() else { return };
        let Some(welcome) = native.welcome.take_if(|welcome| welcome.claims.is_empty()) else { return };
        let mut lost = Vec::new();
        let mut again = Vec::new();
        let mut waiting = Vec::new();
        let ordered = if worker.awaits_disk() { None } else { worker.unseen_order() };
        let down = worker.loss_if_down();
        // Other workers need list their attempts only on a new link.
        let lists_always = welcome.reply.id.as_ref().is_some_and(|id| id.as_str() == self.server_id.as_str());
        for (attempt, running) in worker.running.iter_mut().filter(|(attempt, _)| !welcome.jobs.contains(attempt)) {
            match (&running.order, welcome.resumed) {
                _ if running.gate.is_some() => waiting.push(attempt.clone()),
                (_, None) if !lists_always => {}
                (_, Some(Process::New)) => lost.push((attempt.clone(), down, "was restarted")),
                (_, Some(Process::Moved)) => lost.push((attempt.clone(), down, "is back without it")),
                // The worker brought this attempt along, and has given it up since.
                (None, _) => lost.push((attempt.clone(), Loss::HandedBack, "does not have it any more")),
                (Some(order), Some(Process::Same)) => {
                    running.begun = self.now;
                    again.push(order.clone());
                }
                (Some(_), None) => {}
            }
        }
        for (attempt, ..) in &lost {
            worker.running.remove(attempt);
        }
        let body = Body::WorkerWelcome(Box::new(WorkerWelcome {
            server_id: self.server_id.clone(),
            name: self.name.clone(),
            timeout: self.timeout,
            failover: self.failover.clone(),
            drop: welcome.drop,
            open: Some(self.open),
            terms: welcome.terms,
        }));
        self.out.answer(welcome.reply, body);
        if let Some(process) = welcome.resumed {
            self.out.notice(Notice::Welcomed { worker: id.clone(), process });
        }
        if let (Some(link), Some(order)) = (link, ordered) {
            self.send_order(link, order);
        }
        self.ask_for_people(key);
        for order in again {
            if let Some(link) = link {
                self.send_job(key, link, order);
            }
        }
        for attempt in waiting.iter() {
            self.pass_gate(key, attempt);
        }
        for (attempt, loss, why) in lost {
            let reason = format!("worker {id} {why}");
            self.out.notice(Notice::Lost { attempt, worker: id.clone(), reason, loss });
        }
    }

    /// Tells a worker to stop an attempt or a call. A worker that is away learns this when it resumes.
    pub(super) fn native_stop(&mut self, key: WorkerKey, attempt: Attempt, reason: String) {
        if let Some(link) = self.workers.get(&key).and_then(|worker| worker.link) {
            let body = Body::JobStop(Box::new(JobStop { attempt, reason }));
            self.out.send(link, Message::plain(body));
        }
    }

    /// Handles a result that names its attempt. The worker and the attempt may both be unknown here.
    #[inline]
    pub(super) fn native_status(&mut self, key: Option<WorkerKey>, ended: Ended, cause: Cause) -> Option<Ended> {
        let Some(worker) = key.and_then(|key| self.workers.get_mut(&key)) else { return self.unless_repeated(ended) };
        let key = worker.key;
        let Ended { attempt, outcome, .. } = &ended;
        if let Some(running) = worker.running.remove(attempt) {
            // The log names the jobs of borrowed workers. For other workers the end of the job is logged anyway.
            if worker.owner.is_some() {
                let text = format!("worker {} has finished {}: {}", worker.called(), told(attempt), ending(outcome));
                self.out.log(LogLevel::Debug, text);
            }
            if !matches!(cause, Cause::NoGuests | Cause::TimeUp | Cause::Outlasted) {
                self.judge(key, &running, outcome);
            }
        } else if worker.native_mut().is_some_and(|native| native.calls.remove(&attempt.job_id)) {
            let Ended { attempt, outcome, ack } = ended;
            self.calls.remove(&attempt.job_id);
            self.out.notice(Notice::CallEnded { call: attempt.job_id.clone(), worker: ack.worker.clone(), outcome });
            self.acknowledge(attempt, ack);
            self.settle(key);
            return None;
        }
        self.settle_later(key);
        self.unless_repeated(ended)
    }

    /// Gives a call to a worker if it has room for one.
    pub(super) fn native_call(&mut self, key: WorkerKey, call: JobOrder) -> bool {
        self.given += 1;
        let Some(worker) = self.workers.get_mut(&key) else { return false };
        let Some(link) = worker.link else { return false };
        let Some(native) = worker.native_mut().filter(|native| native.calls.len() < MAX_CALLS) else { return false };
        if self.calls.contains_key(&call.attempt.job_id) {
            return false;
        }
        native.called = self.given;
        native.calls.insert(call.attempt.job_id.clone());
        self.calls.insert(call.attempt.job_id.clone(), key);
        self.out.send(link, Message::plain(Body::Job(Arc::new(call))));
        true
    }

    /// The link of a worker is closed. Its attempts stay, its calls are lost, and it needs no welcome any more.
    pub(super) fn native_unlinked(&mut self, key: WorkerKey) {
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let id = worker.id.clone();
        let Some(native) = worker.native_mut() else { return };
        let calls = std::mem::take(&mut native.calls);
        let welcome = native.welcome.take();
        if let Some(welcome) = welcome {
            self.out.push(Effect::Unanswered { reply: welcome.reply });
        }
        for call in calls {
            self.calls.remove(&call);
            let reason = format!("the link to worker {id} is gone");
            self.out.notice(Notice::CallLost { call, reason });
        }
    }
}

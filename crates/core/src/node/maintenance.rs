//! A master that *retires*, because it is drained or told to stop, gives up its duties in this order:
//!
//! ```text
//!   at once                       no new jobs, no new loans; the leadership goes; lent workers come home
//!   no queued job can run here    guests go home, own workers go to other masters of the group
//!   no job runs                   it can be switched off
//! ```
//!
//! A worker that is handed over keeps its owner. Its host treats it as an orphan, and so sends it home when the owner is
//! alive and not drained. Steps are derived from the current state each time, so a restart continues where it was.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Node;
use mutirao_machine::LogLevel;
use mutirao_peers::registry::Neighbour;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, Durability, ErrorAnswer, ErrorCode, JobRef, MAX_HOPS, Redirect, ServerId, Status, Submit};

/// Time between two steps of a drained master, and of one that is about to stop.
const STEP: Duration = Duration::from_millis(250);
const STOP_STEP: Duration = Duration::from_millis(20);

/// How long a master without a grace period may take to hand over its leadership. It must end within a second.
const LEAD_WITHIN: Duration = Duration::from_millis(300);

/// A worker that comes back is sent to the next master after this pause, [`TRIES`] times at most. It may not reach the
/// others, or they may be too old to know of the drain.
const AGAIN: Duration = Duration::from_secs(1);
const TRIES: usize = 3;

/// After this time the tries of a worker count anew.
const FORGET_TRIES: Duration = Duration::from_secs(60);

/// The state of a master that retires.
#[derive(Debug, Default)]
pub(super) struct Maintenance {
    /// How long this master may go on with its jobs after it is told to stop.
    grace: Duration,
    /// When it stops at the latest, once it was told to.
    stops_by: Option<Time>,
    /// How often each worker was handed over, and when last.
    sent: BTreeMap<ServerId, (usize, Time)>,
    /// Lent workers that will come home.
    recalled: usize,
    /// After a restart with open jobs, workers that run them or could run them may reconnect until this time.
    pub(super) workers_back_by: Time,
}

impl Maintenance {
    pub(super) fn is_stopping(&self) -> bool {
        self.stops_by.is_some()
    }
}

impl Node {
    /// Lets this master go on with its jobs for `grace` after it is told to stop. Default zero.
    pub(super) fn stop_within(&mut self, grace: Duration) {
        self.maintenance.grace = grace;
    }

    #[inline]
    pub(super) fn is_drained(&self) -> bool {
        self.marks.has_master(&self.identity.server_id)
    }

    #[inline]
    pub(super) fn is_retiring(&self) -> bool {
        self.maintenance.is_stopping() || self.is_drained()
    }

    /// This master is told to stop. The second time it does so at once.
    pub(super) fn begin_to_stop(&mut self, now: Time) {
        if self.maintenance.stops_by.replace(now + self.maintenance.grace.max(LEAD_WITHIN)).is_some() {
            return self.stop_now();
        }
        self.hand_over((), now);
        if !self.stopped && !self.maintenance.grace.is_zero() {
            let waits = self.duties().join(", ");
            self.log(LogLevel::Info, format!("stopping: waiting for {waits}; a second signal ends this at once"));
        }
    }

    /// Takes the next steps of a master that retires.
    pub(super) fn hand_over(&mut self, (): (), now: Time) {
        if !self.is_retiring() {
            self.maintenance.sent.clear();
            return self.group.iter_mut().for_each(|group| group.serve_again());
        }
        if let Some(group) = &mut self.group {
            group.retire(|voter| !self.marks.has_master(voter), now);
        }
        let Some(end) = self.maintenance.stops_by else {
            self.handover.due = Some(now + STEP);
            self.recall_lent(now);
            return self.send_workers_away(now);
        };
        let has_grace = !self.maintenance.grace.is_zero();
        let is_done = !self.has_heir() && (!has_grace || self.open_jobs() == 0);
        if !is_done && now < end {
            return self.handover.due = Some(end.min(now + STOP_STEP));
        }
        if has_grace && is_done {
            // Only now, because without a mark their hosts would send them back to a master that is alive.
            self.send_workers_away(now);
            self.carry_out_effects(now);
        }
        self.stop_now();
    }

    /// Whether this master leads, and another could.
    fn has_heir(&self) -> bool {
        self.group.as_ref().is_some_and(|group| group.heir(|voter| !self.marks.has_master(voter)).is_some())
    }

    /// The jobs that run, and those that a worker here will run.
    fn open_jobs(&self) -> u64 {
        self.queue.running() + self.runnable_jobs()
    }

    /// The queued jobs and coming retries that a worker here will run.
    fn runnable_jobs(&self) -> u64 {
        let waiting = self.queue.waiting_services().into_iter().filter(|(service, _)| self.farm.serves(service));
        let retrying = self.queue.retrying().filter(|service| self.farm.serves(service)).count() as u64;
        // A queue at its limit continues when one of its jobs ends.
        let limited = if self.queue.running() > 0 { self.queue.counts().queued - self.queue.pending() } else { 0 };
        waiting.map(|(_, jobs)| jobs).sum::<u64>() + retrying + limited
    }

    /// Ends the loans of own workers, whose leases nobody would renew.
    fn recall_lent(&mut self, now: Time) {
        let lent: Vec<ServerId> = self.loans.iter().flat_map(|loans| loans.lent()).map(|(id, _)| id.clone()).collect();
        let comes = |worker: &&ServerId| self.bring_home(worker, "its owner is drained", now) == Some(true);
        self.maintenance.recalled = lent.iter().filter(comes).count();
    }

    /// Ends the loan of a worker because of a mark. Returns whether it comes home. `None`: it is not lent.
    pub(super) fn bring_home(&mut self, worker: &ServerId, why: &str, now: Time) -> Option<bool> {
        let (_, borrower) = self.loans.as_ref()?.lent().find(|(id, _)| *id == worker)?;
        // A borrower that sees the mark lets the worker finish its jobs. A recall would cut them short.
        if self.shares_marks(borrower) && self.farm.runs_of(worker).is_none() {
            return Some(true);
        }
        Some(self.loans.as_mut()?.call_home(worker, why, now)?.is_ok())
    }

    /// Sends away the workers that are not needed any more. A busy one stays, because its job may need another attempt.
    fn send_workers_away(&mut self, now: Time) {
        self.maintenance.sent.retain(|_, (_, last)| now < *last + FORGET_TRIES);
        if self.runnable_jobs() + self.queue.held() > 0 {
            return;
        }
        let is_idle = |worker: &&ServerId| self.farm.runs_of(worker).is_none_or(|runs| runs == 0);
        let guests = self.loans.iter().flat_map(|loans| loans.guests()).map(|(worker, _)| worker);
        let guests: Vec<ServerId> = guests.filter(is_idle).cloned().collect();
        let own = self.farm.movable().filter(|(_, goes)| !goes).map(|(worker, _)| worker);
        let own: Vec<ServerId> = own.filter(is_idle).cloned().collect();
        let mut orphans = self.roster().orphans();
        orphans.retain(|(worker, ..)| is_idle(&worker));
        for worker in guests {
            self.loans.as_mut().and_then(|loans| loans.dismiss(&worker, "this master is being switched off", now));
        }
        let mut hosts: Vec<_> = self.hosts().map(|it| (it.presence.server_id.clone(), it.address.clone())).collect();
        if hosts.is_empty() {
            return;
        }
        // A drained owner passes its workers on to a master that is not.
        for (worker, owner, epoch) in orphans {
            if let Some((Status::Alive, _, address)) = self.directory().standing_of(&owner) {
                self.farm.send_to_owner(&worker, &owner, epoch, address, now);
            }
        }
        hosts.sort();
        for worker in own {
            let (tries, last) = self.maintenance.sent.get(&worker).map_or((0, None), |it| (it.0, Some(it.1)));
            if tries >= TRIES || last.is_some_and(|last| now < last + AGAIN) {
                continue;
            }
            let generation = self.farm.epoch_of(&worker).unwrap_or_default().generation;
            let epoch = self.loans.as_mut().and_then(|loans| loans.next_epoch(generation));
            let Some(epoch) = epoch else { return };
            let host = hosts[(self.maintenance.sent.len() + tries) % hosts.len()].clone();
            let text = format!("{} is handed over to the master at {}", self.farm.name_of(&worker), host.1);
            self.log(LogLevel::Info, format!("worker {text}"));
            self.decisions.note(worker.to_string(), text, now);
            self.farm.send_to_host(&worker, epoch, host, now);
            self.maintenance.sent.insert(worker, (tries + 1, now));
        }
    }

    /// The other native masters that are alive and not drained, best score first.
    pub(super) fn masters_in_service(&self) -> impl Iterator<Item = Neighbour<'_>> {
        self.registry.masters().into_iter().filter(|other| !self.marks.has_master(&other.presence.server_id))
    }

    /// The masters that may get the workers of this one.
    fn hosts(&self) -> impl Iterator<Item = Neighbour<'_>> {
        self.masters_in_service().filter(|other| self.directory().is_fellow(&other.presence.server_id))
    }

    /// The master that clients should use instead of this one.
    pub(super) fn stand_in(&self) -> Option<Neighbour<'_>> {
        self.masters_in_service().find(|other| other.takes_clients()).or_else(|| self.hosts().next())
    }

    fn state_word(&self) -> &'static str {
        if self.maintenance.is_stopping() { "stopping" } else { "drained" }
    }

    pub(super) fn redirect_to(&self, other: &Neighbour<'_>, task: &str, hops: u32) -> Redirect {
        let reason = format!("this master is {}", self.state_word());
        Redirect { task: task.to_owned(), target: other.address.clone(), hops: hops + 1, reason }
    }

    /// The answer to a new job. `None`: its key is known, so it is no new job. `stays`: it cannot be redirected.
    pub(super) fn turn_away(&self, submit: &Submit, stays: bool) -> Option<Body> {
        if submit.key.as_ref().is_some_and(|key| self.queue.find(&JobRef::Key(key.clone())).is_some()) {
            return None;
        }
        let advice = match self.stand_in() {
            Some(other) if submit.follow && !stays && submit.hops < MAX_HOPS => {
                return Some(Body::Redirect(Box::new(self.redirect_to(&other, "SUBMIT", submit.hops))));
            }
            Some(other) => format!("submit it to {} at {}", other.presence.name, other.address),
            None => "submit it again later".to_owned(),
        };
        let detail = format!("this master is {}, and has not accepted the job; {advice}", self.state_word());
        Some(Body::Error(Box::new(ErrorAnswer::new("SUBMIT", ErrorCode::Stopping, detail))))
    }

    /// What must still happen before this master can be switched off. Each item continues "it waits for".
    fn duties(&self) -> Vec<String> {
        let (running, runnable) = (self.queue.running(), self.runnable_jobs());
        let lost = if self.config.queue.durability == Durability::Memory { self.jobs_left() } else { 0 };
        let may_go = |worker| self.maintenance.sent.get(worker).is_none_or(|(tries, _)| *tries < TRIES);
        let has_host = self.hosts().next().is_some();
        let moving = self.farm.movable().filter(|(worker, goes)| *goes || (has_host && may_go(*worker))).count();
        let guests = self.loans.iter().flat_map(|loans| loans.guests()).count();
        let counted = [
            (running, "running job", ""),
            (runnable, "queued job", ""),
            (lost, "job", " that cannot run now and would be lost, because this master keeps jobs in memory"),
            (self.maintenance.recalled as u64, "lent worker", " to come home"),
            (guests as u64, "borrowed worker", " to go home"),
            (moving as u64, "worker", " to move to another master"),
        ];
        let counted = counted.into_iter().filter(|(count, ..)| *count > 0);
        let mut duties: Vec<String> = counted.map(|(count, what, rest)| counted_as(count, what) + rest).collect();
        let unserved = self.queue.held() > 0 || self.queue.pending() > runnable;
        if unserved && self.now < self.maintenance.workers_back_by {
            duties.push("its workers to reconnect after its restart".to_owned());
        }
        duties.extend(self.queue.is_writing().then(|| "its disk".to_owned()));
        let is_copying = self.copies.as_ref().is_some_and(|copies| copies.is_sending());
        duties.extend(is_copying.then(|| "another master to store the copies of its jobs".to_owned()));
        duties.extend(self.has_heir().then(|| "another master to take the lead".to_owned()));
        if let Some(absent) = self.absent_voters().filter(|absent| !absent.is_empty()) {
            duties.push(format!("{} to come back, or the group would lose its majority", absent.join(" or ")));
        }
        duties
    }

    /// The jobs that have not ended, and that this master will not run before it is resumed.
    fn jobs_left(&self) -> u64 {
        let counts = self.queue.counts();
        (counts.queued + counts.delayed - self.queue.parked()).saturating_sub(self.runnable_jobs())
    }

    /// If the majority of the group depends on this master, the names of the voters that are missing. There are none in
    /// a group of two.
    fn absent_voters(&self) -> Option<Vec<&str>> {
        let others = self.group.as_ref()?.fellow_voters();
        let is_there = |id| self.member(id).is_some_and(|member| member.state.is_live()) && !self.doubts(id);
        let absent: Vec<&str> = others.iter().filter(|(id, _)| !is_there(*id)).map(|(_, name)| *name).collect();
        let (voters, present) = (others.len() + 1, others.len() + 1 - absent.len());
        (voters > 1 && present == voters / 2 + 1).then_some(absent)
    }

    /// Whether this drained master can be switched off, and a sentence on that without its subject.
    pub(super) fn verdict(&self) -> (bool, String) {
        let duties = self.duties();
        if !duties.is_empty() {
            return (false, format!("waits for {}", duties.join(", ")));
        }
        let mut text = "can be switched off".to_owned();
        if let left @ 1.. = self.jobs_left() {
            text += &format!("; it keeps {} on its disk, delayed or without a worker", counted_as(left, "job"));
        }
        if let staying @ 1.. = self.farm.workers() {
            text += &format!("; it keeps {} that cannot move to another master", counted_as(staying, "worker"));
        }
        if self.absent_voters().is_some() {
            text += "; its group of two has no majority while it is off";
        }
        (true, text)
    }

    /// What `WHY` says first about a master that retires.
    pub(super) fn why_retiring(&self) -> Option<String> {
        self.is_retiring().then(|| format!("it is {}, accepts no jobs, and {}", self.state_word(), self.verdict().1))
    }
}

/// For example "1 job" or "2 jobs".
pub(super) fn counted_as(count: u64, what: &str) -> String {
    format!("{count} {what}{}", if count == 1 { "" } else { "s" })
}

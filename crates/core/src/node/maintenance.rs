//! A master that *retires*, because it is drained or told to stop, gives up its duties in this order:
//!
//! ```text
//!   at once                       no new jobs, no new loans; the leadership goes; lent workers come home
//!   no queued job can run here    guests go home, own workers go to other masters of the group
//!   no job runs                   it can be switched off
//! ```
//!
//! A worker that is handed over keeps its owner. Its host treats it as an orphan, and so sends it home when the owner
//! is alive and not drained. Steps are derived from the current state each time, so a restart continues where it was.

use std::time::Duration;

use mutirao_sorted::{Order, SortedMap};
use mutirao_state_machine::LogLevel;
use mutirao_wire::text::counted;
use mutirao_wire::time::Time;
use mutirao_wire::{Durability, ServerId, Status};

use super::subjects::{Duties, Operator};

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
    pub(super) grace: Duration,
    /// When it stops at the latest, once it was told to.
    stops_by: Option<Time>,
    /// How often each worker was handed over, and when last.
    sent: SortedMap<ServerId, (usize, Time)>,
    /// Lent workers that will come home.
    recalled: usize,
    /// After a restart with open jobs, workers that run them or could run them may reconnect until this time.
    pub(super) workers_back_by: Time,
}

impl Maintenance {
    pub(super) fn is_stopping(&self) -> bool {
        self.stops_by.is_some()
    }

    /// Gives up the grace period, also if that has begun.
    pub(super) fn hurry(&mut self, now: Time) {
        self.grace = Duration::ZERO;
        self.stops_by = self.stops_by.map(|end| end.min(now + LEAD_WITHIN));
    }

    /// This master is told to stop. Returns whether that is the first time.
    pub(super) fn begin_to_stop(&mut self, now: Time) -> bool {
        self.stops_by.replace(now + self.grace.max(LEAD_WITHIN)).is_none()
    }
}

/// What the node must do after a step of its retirement.
pub(super) enum Next {
    GoOn,
    Stop,
    /// First send the workers their orders to go.
    StopAfterOrders,
}

impl Operator<'_> {
    /// Takes the next steps of a master that retires.
    pub(super) fn retire(&mut self, now: Time) -> Next {
        if !self.availability().is_retiring() {
            self.maintenance.sent.clear();
            if let Some(group) = self.group.as_mut() {
                group.serve_again();
            }
            return Next::GoOn;
        }
        if let Some(group) = &mut self.group {
            group.retire(|voter| !self.drains.has_master(voter), now);
        }
        let Some(end) = self.maintenance.stops_by else {
            self.handover.due = Some(now + STEP);
            self.recall_lent(now);
            self.send_workers_away(now);
            return Next::GoOn;
        };
        let has_grace = !self.maintenance.grace.is_zero();
        let is_done = !self.duties().has_heir() && (!has_grace || self.duties().open_jobs() == 0);
        if !is_done && now < end {
            self.handover.due = Some(end.min(now + STOP_STEP));
            return Next::GoOn;
        }
        if has_grace && is_done {
            // Only now, because without a mark their hosts would send them back to a master that is alive.
            self.send_workers_away(now);
            return Next::StopAfterOrders;
        }
        Next::Stop
    }

    /// Ends the loans of own workers, whose leases nobody would renew.
    fn recall_lent(&mut self, now: Time) {
        let lent: Vec<ServerId> = self.loans.iter().flat_map(|loans| loans.lent()).map(|(id, _)| id.clone()).collect();
        let comes = |worker: &&ServerId| self.bring_home(worker, "its owner is drained", now) == Some(true);
        self.maintenance.recalled = lent.iter().filter(comes).count();
    }

    /// Sends away the workers that are not needed any more. A busy one stays, because its job may need another attempt.
    fn send_workers_away(&mut self, now: Time) {
        self.maintenance.sent.retain(|_, (_, last)| now < *last + FORGET_TRIES);
        if self.duties().runnable_jobs() + self.queue.held() > 0 {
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
        let mut hosts: Vec<_> =
            self.availability().hosts().map(|it| (it.presence.server_id.clone(), it.address.clone())).collect();
        if hosts.is_empty() {
            return;
        }
        // A drained owner passes its workers on to a master that is not.
        for (worker, owner, epoch) in orphans {
            if let Some((Status::Alive, _, address)) = self.directory().standing_of(&owner) {
                self.farm.send_to_owner(&worker, &owner, epoch, address, now);
            }
        }
        hosts.order();
        for worker in own {
            let (tries, last) = self.maintenance.sent.get(&worker).map_or((0, None), |it| (it.0, Some(it.1)));
            if tries >= TRIES || last.is_some_and(|last| now < last + AGAIN) {
                continue;
            }
            let generation = self.farm.epoch_of(&worker).unwrap_or_default().generation;
            let epoch = self.loans.as_mut().and_then(|loans| loans.next_epoch(generation));
            let Some(epoch) = epoch else { return };
            let link = self.farm.link_of(&worker);
            let mut in_turn =
                hosts.iter().cycle().skip((self.maintenance.sent.len() + tries) % hosts.len()).take(hosts.len());
            let Some(host) = in_turn.find(|(_, at)| link.is_none_or(|link| self.comm.can_reach(link, at))).cloned()
            else {
                let why = super::loopback::why_closed("the other master");
                self.comm
                    .log(LogLevel::Warn, format!("worker {} is not handed over: {why}", self.farm.name_of(&worker)));
                self.maintenance.sent.insert(worker, (TRIES, now));
                continue;
            };
            let text = format!("{} is handed over to the master at {}", self.farm.name_of(&worker), host.1);
            self.comm.log(LogLevel::Info, format!("worker {text}"));
            self.comm.decisions.note(worker.to_string(), text, now);
            self.farm.send_to_host(&worker, epoch, host, now);
            self.maintenance.sent.insert(worker, (tries + 1, now));
        }
    }

    /// Says what a master with a grace period waits for before it stops.
    pub(super) fn log_duties(&mut self) {
        if !self.own.stopped && !self.maintenance.grace.is_zero() {
            let waits = self.duties().list_duties().join(", ");
            self.comm.log(LogLevel::Info, format!("stopping: waiting for {waits}; a second signal ends this at once"));
        }
    }
}

impl Duties<'_> {
    /// Whether this master leads, and another could.
    fn has_heir(&self) -> bool {
        self.group.as_ref().is_some_and(|group| group.heir(|voter| !self.drains.has_master(voter)).is_some())
    }

    /// The jobs that run, and those that a worker here will run.
    fn open_jobs(&self) -> u64 {
        self.queue.running() + self.runnable_jobs()
    }

    /// The queued jobs and coming retries that a worker here will run.
    fn runnable_jobs(&self) -> u64 {
        let fits = |pair| self.farm.could_take(None, &super::dispatch::demand_of(self.queue, pair));
        let waiting = self.queue.waiting_services(fits).into_iter().filter(|(service, _)| self.farm.serves(service));
        let retrying = self.queue.retrying().filter(|service| self.farm.serves(service)).count() as u64;
        // A queue at its limit continues when one of its jobs ends.
        let limited = if self.queue.running() > 0 { self.queue.counts().queued - self.queue.pending() } else { 0 };
        waiting.map(|(_, jobs)| jobs).sum::<u64>() + retrying + limited
    }

    /// What must still happen before this master can be switched off. Each item continues "it waits for".
    fn list_duties(&self) -> Vec<String> {
        let running = self.queue.running();
        let runnable = self.runnable_jobs();
        let lost = if self.own.config.queue.durability == Durability::Memory { self.jobs_left() } else { 0 };
        let may_go = |worker| self.maintenance.sent.get(worker).is_none_or(|(tries, _)| *tries < TRIES);
        let has_host = self.availability().hosts().next().is_some();
        let moving = self.farm.movable().filter(|(worker, goes)| *goes || (has_host && may_go(*worker))).count();
        let guests = self.loans.iter().flat_map(|loans| loans.guests()).count();
        let all = [
            (running, "running job", ""),
            (runnable, "queued job", ""),
            (lost, "job", " that cannot run now and would be lost, because this master keeps jobs in memory"),
            (self.maintenance.recalled as u64, "lent worker", " to come home"),
            (guests as u64, "borrowed worker", " to go home"),
            (moving as u64, "worker", " to move to another master"),
        ];
        let present = all.into_iter().filter(|(count, ..)| *count > 0);
        let mut duties: Vec<String> = present.map(|(count, what, rest)| counted(count, what) + rest).collect();
        let unserved = self.queue.held() > 0 || self.queue.pending() > runnable;
        if unserved && self.own.now < self.maintenance.workers_back_by {
            duties.push("its workers to reconnect after its restart".to_owned());
        }
        if self.queue.is_writing() {
            duties.push("its disk".to_owned());
        }
        let is_copying = self.copies.as_ref().is_some_and(|copies| copies.is_sending());
        if is_copying {
            duties.push("another master to store the copies of its jobs".to_owned());
        }
        if self.has_heir() {
            duties.push("another master to take the lead".to_owned());
        }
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
        let is_there =
            |id| self.members().member(id).is_some_and(|member| member.state.is_live()) && !self.members().doubts(id);
        let absent: Vec<&str> = others.iter().filter(|(id, _)| !is_there(*id)).map(|(_, name)| *name).collect();
        let voters = others.len() + 1;
        let present = others.len() + 1 - absent.len();
        (voters > 1 && present == voters / 2 + 1).then_some(absent)
    }

    /// Whether this drained master can be switched off, and a sentence on that without its subject.
    pub(super) fn verdict(&self) -> (bool, String) {
        let duties = self.list_duties();
        if !duties.is_empty() {
            return (false, format!("waits for {}", duties.join(", ")));
        }
        let mut text = "can be switched off".to_owned();
        if let left @ 1.. = self.jobs_left() {
            text += &format!("; it keeps {} on its disk, delayed or without a worker", counted(left, "job"));
        }
        if let staying @ 1.. = self.farm.workers() {
            text += &format!("; it keeps {} that cannot move to another master", counted(staying, "worker"));
        }
        if self.absent_voters().is_some() {
            text += "; its group of two has no majority while it is off";
        }
        (true, text)
    }

    /// What `WHY` says first about a master that retires.
    pub(super) fn why_retiring(&self) -> Option<String> {
        self.availability()
            .is_retiring()
            .then(|| format!("it is {}, accepts no jobs, and {}", self.availability().state_word(), self.verdict().1))
    }
}

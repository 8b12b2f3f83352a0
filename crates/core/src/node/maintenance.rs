//! Hands a master's work over gracefully, so that it can be switched off. A master *retires* when it is drained or
//! asked to stop, and gives up its duties in this order:
//!
//! ```text
//!   immediately                   no new jobs, no new loans; leadership is transferred; lent workers are recalled
//!   no queued job can run here    borrowed workers are returned, local workers move to other masters of the group
//!   no job runs                   it can be switched off
//! ```
//!
//! An *orphan* is a worker that serves a master other than its owner without a loan. A *drain mark* is the shared value
//! that records that an operator has drained a node.
//!
//! A worker that is handed over keeps its owner. Its new host treats it as an orphan, and sends it back once the owner
//! is alive and not drained. Each step is derived from the current state, so the handover resumes after a restart.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_state_machine::LogLevel;
use mutirao_wire::text::counted;
use mutirao_wire::time::Time;
use mutirao_wire::{Durability, ServerId, Status};

use super::subjects::{ControlHandler, RemainingDuties};

/// The intervals between handover steps for a drained master and for a stopping one.
const DRAIN_STEP_INTERVAL: Duration = Duration::from_millis(250);
const STOP_STEP_INTERVAL: Duration = Duration::from_millis(20);

/// How long a master with no grace period may spend transferring its leadership. The whole shutdown must take less than
/// a second.
const LEADER_HANDOVER_TIMEOUT: Duration = Duration::from_millis(300);

/// If a worker comes back after being handed over, it is sent to the next master after this delay, at most
/// [`MAX_HANDOVER_TRIES`] times. It may come back because it cannot reach the other master, or because that master runs
/// a version that does not know about drains.
const HANDOVER_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_HANDOVER_TRIES: usize = 3;

/// After this time a worker's count of handover attempts is reset.
const TRIES_RESET_AFTER: Duration = Duration::from_secs(60);

/// The handover state of a master that is drained or stopping.
#[derive(Debug, Default)]
pub(super) struct Maintenance {
    /// How long this master may keep running its jobs after being told to stop.
    pub(super) grace: Duration,
    /// The shutdown deadline, once this master has been told to stop.
    shutdown_deadline: Option<Time>,
    /// The number of handover attempts for each worker, and the time of the last one.
    handovers: BTreeMap<ServerId, (usize, Time)>,
    /// The number of lent workers that have been recalled.
    recalled: usize,
    /// After a restart with unfinished jobs, the time until which workers are expected to reconnect.
    pub(super) reconnect_deadline: Time,
}

impl Maintenance {
    pub(super) fn is_stopping(&self) -> bool {
        self.shutdown_deadline.is_some()
    }

    /// Skips the grace period, even if it has already started.
    pub(super) fn skip_grace_period(&mut self, now: Time) {
        self.grace = Duration::ZERO;
        self.shutdown_deadline = self.shutdown_deadline.map(|end| end.min(now + LEADER_HANDOVER_TIMEOUT));
    }

    /// Records a request to stop. Returns whether it is the first.
    pub(super) fn begin_shutdown(&mut self, now: Time) -> bool {
        self.shutdown_deadline.replace(now + self.grace.max(LEADER_HANDOVER_TIMEOUT)).is_none()
    }
}

/// The node's next action after a handover step.
pub(super) enum RetirementStep {
    Continue,
    Stop,
    /// Stop, but first send the workers their move commands.
    StopAfterMoves,
}

impl ControlHandler<'_> {
    /// Advances the handover of a master that is drained or stopping.
    pub(super) fn retire(&mut self, now: Time) -> RetirementStep {
        if !self.availability().is_retiring() {
            self.maintenance.handovers.clear();
            if let Some(group) = self.group.as_mut() {
                group.cancel_retirement();
            }
            return RetirementStep::Continue;
        }
        if let Some(group) = &mut self.group {
            group.retire(|voter| !self.drains.has_master(voter), now);
        }
        let Some(end) = self.maintenance.shutdown_deadline else {
            self.handover.due = Some(now + DRAIN_STEP_INTERVAL);
            self.recall_lent(now);
            self.hand_over_workers(now);
            return RetirementStep::Continue;
        };
        let has_grace = !self.maintenance.grace.is_zero();
        let is_done = !self.duties().can_transfer_leadership() && (!has_grace || self.duties().open_jobs() == 0);
        if !is_done && now < end {
            self.handover.due = Some(end.min(now + STOP_STEP_INTERVAL));
            return RetirementStep::Continue;
        }
        if has_grace && is_done {
            // Hand the workers over only at the last moment. A stopping master is not marked as drained, so the other
            // masters would send its workers back for as long as it is alive.
            self.hand_over_workers(now);
            return RetirementStep::StopAfterMoves;
        }
        RetirementStep::Stop
    }

    /// Recalls this master's lent workers, because their leases could not be renewed once it is off.
    fn recall_lent(&mut self, now: Time) {
        let lent: Vec<ServerId> = self.loans.iter().flat_map(|loans| loans.lent()).map(|(id, _)| id.clone()).collect();
        let is_returning =
            |worker: &&ServerId| self.recall_worker(worker, "the worker's own master is drained", now) == Some(true);
        self.maintenance.recalled = lent.iter().filter(is_returning).count();
    }

    /// Returns or hands over the idle workers once no job needs them. A busy worker stays, because its job may need a
    /// retry.
    fn hand_over_workers(&mut self, now: Time) {
        self.maintenance.handovers.retain(|_, (_, last)| now < *last + TRIES_RESET_AFTER);
        if self.duties().runnable_jobs() + self.queue.report().held_count() > 0 {
            return;
        }
        let is_idle = |worker: &&ServerId| self.farm.running_count(worker).is_none_or(|runs| runs == 0);
        let borrowed = self.loans.iter().flat_map(|loans| loans.borrowed_workers()).map(|(worker, _)| worker);
        let borrowed: Vec<ServerId> = borrowed.filter(is_idle).cloned().collect();
        let own = self.farm.movable().filter(|(_, is_leaving)| !is_leaving).map(|(worker, _)| worker);
        let own: Vec<ServerId> = own.filter(is_idle).cloned().collect();
        let mut orphans = self.roster().orphans();
        orphans.retain(|(worker, ..)| is_idle(&worker));
        for worker in borrowed {
            self.loans
                .as_mut()
                .and_then(|loans| loans.return_worker(&worker, "this master is being switched off", now));
        }
        let mut hosts: Vec<_> = self
            .availability()
            .handover_targets()
            .map(|it| (it.presence.server_id.clone(), it.address.clone()))
            .collect();
        if hosts.is_empty() {
            return;
        }
        // Return orphaned workers to any live owner. If the owner is drained too, it passes them on.
        for (worker, owner, epoch) in orphans {
            if let Some((Status::Alive, _, address)) = self.directory().peer_status(&owner) {
                self.farm.send_to_owner(&worker, &owner, epoch, address, now);
            }
        }
        hosts.sort();
        for worker in own {
            let (tries, last) = self.maintenance.handovers.get(&worker).map_or((0, None), |it| (it.0, Some(it.1)));
            if tries >= MAX_HANDOVER_TRIES || last.is_some_and(|last| now < last + HANDOVER_RETRY_DELAY) {
                continue;
            }
            let generation = self.farm.epoch_of(&worker).unwrap_or_default().generation;
            let epoch = self.loans.as_mut().and_then(|loans| loans.next_epoch(generation));
            let Some(epoch) = epoch else { return };
            let link = self.farm.link_of(&worker);
            let mut in_turn =
                hosts.iter().cycle().skip((self.maintenance.handovers.len() + tries) % hosts.len()).take(hosts.len());
            let Some(host) = in_turn.find(|(_, at)| link.is_none_or(|link| self.outbox.can_reach(link, at))).cloned()
            else {
                let why = super::loopback::loopback_only_hint("the other master");
                self.outbox.log(
                    LogLevel::Warn,
                    format!("cannot move worker {} to another master: {why}", self.farm.name_of(&worker)),
                );
                self.maintenance.handovers.insert(worker, (MAX_HANDOVER_TRIES, now));
                continue;
            };
            let text = format!("{} is handed over to the master at {}", self.farm.name_of(&worker), host.1);
            self.outbox.log(LogLevel::Info, format!("worker {text}"));
            self.outbox.decisions.record(worker.to_string(), text, now);
            self.farm.send_to_host(&worker, epoch, host, now);
            self.maintenance.handovers.insert(worker, (tries + 1, now));
        }
    }

    /// Logs what a stopping master is waiting for during its grace period.
    pub(super) fn log_duties(&mut self) {
        if !self.own.stopped && !self.maintenance.grace.is_zero() {
            let waits = self.duties().list_duties().join(", ");
            self.outbox.log(
                LogLevel::Info,
                format!("stopping: waiting for {waits}; a second signal (Ctrl-C) stops immediately"),
            );
        }
    }
}

impl RemainingDuties<'_> {
    /// Whether this master is the leader and another member could take over.
    fn can_transfer_leadership(&self) -> bool {
        self.group.as_ref().is_some_and(|group| group.successor(|voter| !self.drains.has_master(voter)).is_some())
    }

    /// The number of jobs that are running or can still run on this master's workers.
    fn open_jobs(&self) -> u64 {
        self.queue.running() + self.runnable_jobs()
    }

    /// The number of queued jobs and pending retries that this master's workers can run.
    fn runnable_jobs(&self) -> u64 {
        let fits = |class| self.scheduler.matcher(self.queue, self.farm).has_worker_for(class);
        let waiting =
            self.queue.shares().waiting_services(fits).into_iter().filter(|(service, _)| self.farm.serves(service));
        let retrying = self.queue.retrying().filter(|service| self.farm.serves(service)).count() as u64;
        // Include jobs blocked by a queue's limit, since they can start when a running job finishes.
        let limited = if self.queue.running() > 0 { self.queue.counts().queued - self.queue.pending() } else { 0 };
        waiting.map(|(_, jobs)| jobs).sum::<u64>() + retrying + limited
    }

    /// Lists what must still happen before this master can be switched off. Each item completes the phrase "it waits
    /// for ...".
    fn list_duties(&self) -> Vec<String> {
        let running = self.queue.running();
        let runnable = self.runnable_jobs();
        let lost = if self.own.config.queue.durability == Durability::Memory { self.stranded_jobs() } else { 0 };
        let may_move =
            |worker| self.maintenance.handovers.get(worker).is_none_or(|(tries, _)| *tries < MAX_HANDOVER_TRIES);
        let has_host = self.availability().handover_targets().next().is_some();
        let moving =
            self.farm.movable().filter(|(worker, is_leaving)| *is_leaving || (has_host && may_move(*worker))).count();
        let borrowed = self.loans.iter().flat_map(|loans| loans.borrowed_workers()).count();
        let all = [
            (running, "running job", ""),
            (runnable, "queued job", ""),
            (lost, "job", " that cannot run now and would be lost, because this master keeps jobs in memory"),
            (self.maintenance.recalled as u64, "lent worker", " to return"),
            (borrowed as u64, "borrowed worker", " to be returned"),
            (moving as u64, "worker", " to move to another master"),
        ];
        let present = all.into_iter().filter(|(count, ..)| *count > 0);
        let mut duties: Vec<String> = present.map(|(count, what, rest)| counted(count, what) + rest).collect();
        let unserved = self.queue.report().held_count() > 0 || self.queue.pending() > runnable;
        if unserved && self.own.now < self.maintenance.reconnect_deadline {
            duties.push("its workers to reconnect after its restart".to_owned());
        }
        if self.queue.disk().is_writing() {
            duties.push("its disk writes to finish".to_owned());
        }
        let is_copying = self.replicator.as_ref().is_some_and(|replicator| replicator.is_sending());
        if is_copying {
            duties.push("another master to store the copies of its jobs".to_owned());
        }
        if self.can_transfer_leadership() {
            duties.push("another master to become the leader".to_owned());
        }
        if let Some(absent) = self.absent_voters().filter(|absent| !absent.is_empty()) {
            duties.push(format!("{} to come back, or the group would lose its majority", absent.join(" or ")));
        }
        duties
    }

    /// The number of unfinished jobs that cannot run until this master is resumed.
    fn stranded_jobs(&self) -> u64 {
        let counts = self.queue.counts();
        (counts.queued + counts.delayed - self.queue.report().parked_count()).saturating_sub(self.runnable_jobs())
    }

    /// Returns `Some` if the group has a majority now but would lose it without this master. The list names the voters
    /// that are already down. It is empty in a group of two, which needs both members.
    fn absent_voters(&self) -> Option<Vec<&str>> {
        let others = self.group.as_ref()?.other_voters();
        let is_present = |id| {
            self.members().member(id).is_some_and(|member| member.state.is_live()) && !self.members().is_suspect(id)
        };
        let absent: Vec<&str> = others.iter().filter(|(id, _)| !is_present(*id)).map(|(_, name)| *name).collect();
        let voters = others.len() + 1;
        let present = others.len() + 1 - absent.len();
        (voters > 1 && present == voters / 2 + 1).then_some(absent)
    }

    /// Whether this drained master can be switched off, and an explanation to print after the master's name.
    pub(super) fn shutdown_verdict(&self) -> (bool, String) {
        let duties = self.list_duties();
        if !duties.is_empty() {
            return (false, format!("waits for {}", duties.join(", ")));
        }
        let mut text = "can be switched off".to_owned();
        if let left @ 1.. = self.stranded_jobs() {
            text += &format!(
                "; it keeps {} on its disk that cannot run now (delayed, or without a worker)",
                counted(left, "job")
            );
        }
        if let staying @ 1.. = self.farm.worker_count() {
            text += &format!("; it keeps {} that cannot move to another master", counted(staying, "worker"));
        }
        if self.absent_voters().is_some() {
            text += "; its group has only two masters, so the other one cannot elect a leader while this one is off";
        }
        (true, text)
    }

    /// The start of the `WHY` answer for a master that is drained or stopping.
    pub(super) fn why_retiring(&self) -> Option<String> {
        self.availability().is_retiring().then(|| {
            format!("it is {}, accepts no jobs, and {}", self.availability().state_name(), self.shutdown_verdict().1)
        })
    }
}

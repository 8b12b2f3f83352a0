//! Replicates jobs with `COPIES` 2 to a second master, so that they survive the loss of one disk.
//!
//! The master that sends a job is its *primary*, and the receiver is its *backup*. Each sends every change to the other
//! (see `exchange`), whose queue merges it. [`Replicator::review`] applies these rules to each job:
//!
//! - While its primary is alive, a replica is parked (not scheduled). Once the primary times out, the job runs here.
//!   When the primary returns, the job is parked again, but an attempt that has already started here continues.
//! - In a lab, a job that was running on an unresponsive master stays parked for a grace period that grows with the age
//!   of its attempt.
//! - A job that may run here has one usable backup. A former backup keeps its replica until the new one has stored the
//!   job.
//! - A job's state is reported only once the other master has it too. If no other master is usable, states are still
//!   reported, but no new job is accepted.
//! - A master that was restored from an older snapshot of its state recovers the missing jobs from their backups.
//! - After a restart, jobs wait until their backups have reported or timed out.
//! - In a group of three or more, no job starts while this master has no contact with a `majority`.
//!
//! Only a replica's primary is persisted. Everything else is derived from which masters are reachable, so if a group of
//! two is partitioned, both masters run the job.
//!
//! The replicator's inputs are queue changes, requests, answers and ticks. Call [`Replicator::step`] after each one.
//!
//! Replicas are not kept in the ledger, because a group of two has no majority once one master is lost, and the ledger
//! would carry every job to every member.

mod exchange;
mod majority;
mod partner;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use exchange::IncomingRequest;
use mutirao_state_machine::{Config, JobNumber, LogLevel, Outbox, StateMachine};
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{Address, BEING_COPIED, CopyRequest, JobId, ServerId, SetName};
use partner::{ReplicationPartner, SyncStage};

use super::queue::{AttemptParity, Queue};

/// The maximum number of jobs reviewed per step after a partner's availability changes. The next step runs a
/// millisecond later.
const REVIEW_BATCH_SIZE: usize = 2000;

/// Why no master can store a copy of a job.
#[derive(Debug, thiserror::Error)]
pub enum NoBackup {
    #[error("master {id} cannot store job copies: {why}")]
    Refused { id: ServerId, why: String },
    #[error("no other master of this group is reachable")]
    NoOtherMaster,
}

/// Requests from [`Replicator`] to the node.
#[derive(Debug)]
pub enum ReplicationNotice {
    /// The node must call [`Replicator::step`].
    Due,
    /// Send this request, and pass the outcome to [`Replicator::on_answer`].
    SendRequest { to: Address, request: Box<CopyRequest> },
    /// Copy these files, and pass the outcome to [`Replicator::on_files_pushed`].
    PushFiles { to: Address, set: SetName },
}

/// The replication state of a job, including which other masters hold it.
#[derive(Debug)]
struct ReplicatedJob {
    id: JobId,
    primary: Option<ServerId>,
    /// The masters that hold a replica. The last one is the current backup.
    backups: Vec<ServerId>,
    /// Other masters that have also sent this job, which happens when two masters have run it concurrently.
    other_senders: Vec<ServerId>,
    /// The job was loaded from disk at startup, and no other master has since reported on it or stored its replica.
    is_unclaimed: bool,
    /// The master that shares this job has not reported its state since this master lost contact with the majority of
    /// its group. The job must not start until it does, or until `rejoin_deadline` has passed.
    awaits_report: bool,
    /// A master that shares the job has been out of contact with this one, so both may have run it.
    is_contested: bool,
    /// The attempt that another master last reported as running.
    remote_attempt: Option<RemoteAttempt>,
}

/// An attempt running on another master. It had run for `age` as of `observed_at`.
#[derive(Debug)]
struct RemoteAttempt {
    master: ServerId,
    age: Duration,
    observed_at: Time,
}

/// The state machine that replicates jobs between this master and its partners.
#[derive(Debug)]
pub struct Replicator {
    own_id: ServerId,
    /// The address that this master advertises.
    address: Address,
    interval: Duration,
    timeout: Duration,
    /// The sequence counter for requests and sessions. It keeps increasing across restarts.
    seq: u64,
    jobs: BTreeMap<JobNumber, ReplicatedJob>,
    partners: BTreeMap<ServerId, ReplicationPartner>,
    incoming: BTreeMap<ServerId, IncomingRequest>,
    /// The masters that are eligible as backups, in order of preference.
    candidates: Vec<(ServerId, Address)>,
    /// The time at which restored jobs stop waiting for their backups.
    startup_deadline: Option<Time>,
    /// When to try again to find a master for the jobs that have no replica yet.
    next_backup_search: Option<Time>,
    majority: majority::MajorityContact,
    /// The jobs that are waiting for an attempt on an unresponsive master, with their deadlines.
    grace_deadlines: BTreeMap<JobNumber, Time>,
    unreviewed: BTreeSet<JobNumber>,
    /// The time of the last step or tick.
    now: Time,
    out: Outbox<ReplicationNotice>,
}

impl Replicator {
    /// Creates the replicator, and starts tracking the jobs that the queue has restored from disk.
    pub fn new(own_id: ServerId, config: &Config, queue: &mut Queue, now: Time) -> Replicator {
        let mut replicator = Replicator {
            own_id,
            address: Address::of(config.bind),
            interval: config.interval,
            timeout: config.timeout,
            seq: u64::from(queue.boot()) << 32,
            jobs: BTreeMap::new(),
            partners: BTreeMap::new(),
            incoming: BTreeMap::new(),
            candidates: Vec::new(),
            startup_deadline: None,
            next_backup_search: None,
            grace_deadlines: BTreeMap::new(),
            majority: majority::MajorityContact::default(),
            unreviewed: BTreeSet::new(),
            now,
            out: Outbox::default(),
        };
        for number in queue.take_replica_changes() {
            replicator.startup_deadline = Some(now + config.timeout + config.interval);
            replicator.track(number, true, queue);
            replicator.review(number, queue);
        }
        replicator
    }

    /// Sets the address of this master, and the masters that may become backups.
    pub fn set_masters(&mut self, own: Address, candidates: Vec<(ServerId, Address)>) {
        for (id, address) in &candidates {
            self.partners.entry(id.clone()).and_modify(|partner| partner.address = address.clone());
        }
        self.address = own;
        self.candidates = candidates;
    }

    /// Selects the backup for the next job, or explains why none is available.
    pub fn next_backup(&self) -> Result<&(ServerId, Address), NoBackup> {
        let is_usable = |id| self.partners.get(id).is_none_or(ReplicationPartner::is_usable);
        let usable = self.candidates.iter().filter(|(id, _)| is_usable(id));
        let best = usable.min_by_key(|(id, _)| self.partners.get(id).is_some_and(|it| it.failing.is_some()));
        best.ok_or_else(|| {
            let refusal = |(id, _): &(ServerId, Address)| Some((id.clone(), self.partners.get(id)?.refusal.as_ref()?));
            match self.candidates.iter().find_map(refusal) {
                Some((id, (why, _))) => NoBackup::Refused { id, why: why.clone() },
                None => NoBackup::NoOtherMaster,
            }
        })
    }

    /// Describes a job's replication state as a human-readable clause. `None` if the job is not replicated.
    pub fn describe(&self, number: JobNumber) -> Option<String> {
        let job = self.jobs.get(&number)?;
        let other = job.primary.as_ref().or(job.backups.last());
        if let Some(id) = other.filter(|id| self.is_held(number) && self.partners[*id].is_lost) {
            return Some(format!("master {id} also has the job, but does not answer"));
        }
        let taken = job.primary.as_ref().map(|id| format!("it was taken over from master {id}; ")).unwrap_or_default();
        Some(match (self.live_primary(job), self.usable_backup(job)) {
            (Some(id), _) => format!("this is a copy of a job of master {id}"),
            (_, Some(id)) if self.partners[id].is_synced(number) => format!("{taken}master {id} has a copy"),
            (_, Some(id)) => format!("{taken}{BEING_COPIED} to master {id}"),
            _ => format!(
                "{taken}it has no current copy: {}",
                self.next_backup().err().map(|why| why.to_string()).unwrap_or_default()
            ),
        })
    }

    /// Whether a job is currently being replicated to a responsive backup.
    pub fn is_replicating(&self, number: JobNumber) -> bool {
        let job = self.jobs.get(&number).filter(|job| self.live_primary(job).is_none());
        job.and_then(|job| self.usable_backup(job)).is_some_and(|id| !self.partners[id].is_synced(number))
    }

    /// Whether this master's own job was restored from disk, and no other master has confirmed holding it.
    pub fn is_unconfirmed(&self, number: JobNumber) -> bool {
        self.jobs.get(&number).is_some_and(|job| job.is_unclaimed && job.primary.is_none())
    }

    /// Whether any job changes are queued or in flight to another master.
    pub fn is_sending(&self) -> bool {
        let is_busy = |partner: &ReplicationPartner| {
            let is_in_flight = partner.in_flight.as_ref().is_some_and(|flight| !flight.jobs.is_empty());
            is_in_flight || !partner.unsent.is_empty() || !partner.pushes.is_empty()
        };
        self.partners.values().any(|partner| partner.is_usable() && is_busy(partner))
    }

    /// Processes the queue's changes and incoming replicas, and sends the requests that are due.
    pub fn step(&mut self, queue: &mut Queue, now: Time) {
        self.now = now;
        self.process_queue_changes(queue);
        self.store_incoming(queue);
        self.process_queue_changes(queue);
        if self.next_backup_search.take_if(|due| *due <= now).is_some() {
            match self.next_backup() {
                Ok(_) => self.unreviewed.extend(self.jobs.keys()),
                Err(_) => self.next_backup_search = Some(now + self.interval),
            }
        }
        for _ in 0..REVIEW_BATCH_SIZE {
            let Some(number) = self.unreviewed.first().copied() else { break };
            self.review(number, queue);
        }
        let is_due = |partner: &ReplicationPartner| partner.next_request(self.interval).is_some_and(|due| due <= now);
        let due: Vec<ServerId> = self.partners.iter().filter(|(_, it)| is_due(it)).map(|(id, _)| id.clone()).collect();
        for id in due.iter() {
            self.send(id, queue);
        }
    }

    fn process_queue_changes(&mut self, queue: &mut Queue) {
        for number in queue.take_replica_changes() {
            if !queue.contains(number) {
                self.untrack(number);
            } else if self.jobs.contains_key(&number) {
                self.mark_dirty(number, None);
            } else {
                self.track(number, false, queue);
                self.reclaim_job(number, queue);
            }
            self.review(number, queue);
        }
    }

    fn track(&mut self, number: JobNumber, is_restored: bool, queue: &Queue) {
        // If this master lost one of its own jobs and got it back from the replica, the job's recorded origin is this
        // master itself. It is then not a replica, and has no primary.
        let original = queue.original(number).filter(|original| original.master != self.own_id);
        if let Some(original) = original {
            let stage = if is_restored { SyncStage::Dirty } else { SyncStage::Synced };
            self.partner(&original.master, &original.address).share(number, stage, false);
        }
        let id = queue.id(number);
        let primary = original.map(|original| original.master.clone());
        let started = primary.clone().zip(queue.age_if_started(number, self.now));
        self.jobs.insert(
            number,
            ReplicatedJob {
                id,
                primary,
                backups: Vec::new(),
                other_senders: Vec::new(),
                is_unclaimed: is_restored,
                awaits_report: false,
                is_contested: false,
                remote_attempt: started.map(|(master, age)| RemoteAttempt { master, age, observed_at: self.now }),
            },
        );
    }

    fn untrack(&mut self, number: JobNumber) {
        self.drop_backups(number, 0);
        if let Some(partner) = self.jobs.remove(&number).and_then(|job| self.partners.get_mut(&job.primary?)) {
            partner.unshare(number);
        }
    }

    /// Asks all but the last `kept` backups of a job to delete their replicas.
    fn drop_backups(&mut self, number: JobNumber, kept: usize) {
        let Some(job) = self.jobs.get_mut(&number) else { return };
        for id in job.backups.drain(..job.backups.len().saturating_sub(kept)) {
            self.partners.entry(id).and_modify(|partner| {
                partner.unshare(number);
                partner.forget.insert(job.id.clone());
            });
        }
    }

    /// Schedules a job's state to be sent to every master that holds the job, except `source`.
    fn mark_dirty(&mut self, number: JobNumber, source: Option<&ServerId>) {
        let Some(job) = self.jobs.get(&number) else { return };
        for id in job.primary.iter().chain(&job.backups).filter(|id| Some(*id) != source) {
            self.partners.entry(id.clone()).and_modify(|partner| partner.set_stage(number, SyncStage::Dirty));
        }
    }

    fn partner(&mut self, id: &ServerId, address: &Address) -> &mut ReplicationPartner {
        self.partners.entry(id.clone()).or_insert_with(|| {
            self.seq += 1;
            ReplicationPartner::new(address.clone(), self.seq, self.now)
        })
    }

    fn live_primary<'j>(&self, job: &'j ReplicatedJob) -> Option<&'j ServerId> {
        job.primary.as_ref().filter(|id| !self.partners[*id].is_lost)
    }

    fn usable_backup<'j>(&self, job: &'j ReplicatedJob) -> Option<&'j ServerId> {
        job.backups.last().filter(|id| self.partners[*id].is_usable())
    }

    /// Assigns a usable backup to a job if one is available, preferring a former backup.
    fn find_backup(&mut self, number: JobNumber) {
        let job = &self.jobs[&number];
        let former = job.backups.iter().find(|id| self.partners[*id].is_usable()).cloned();
        let chosen = former.or_else(|| {
            let (id, address) = self.next_backup().ok()?.clone();
            let job_id = self.jobs[&number].id.clone();
            let partner = self.partner(&id, &address);
            partner.forget.remove(&job_id);
            partner.share(number, SyncStage::Dirty, true);
            Some(id)
        });
        match (chosen, self.jobs.get_mut(&number)) {
            (Some(chosen), Some(job)) => {
                job.backups.retain(|id| *id != chosen);
                job.backups.push(chosen);
            }
            _ => _ = self.next_backup_search.get_or_insert(self.now + self.interval),
        }
    }

    /// Applies the replication rules (see the module documentation) to one job. This is idempotent.
    fn review(&mut self, number: JobNumber, queue: &mut Queue) {
        self.unreviewed.remove(&number);
        let Some(job) = self.jobs.get(&number) else { return };
        let primary = self.live_primary(job).cloned();
        let waits = primary.is_none() && job.is_unclaimed && self.startup_deadline.is_some();
        let is_held = self.is_held(number);
        // A job that is held for lack of a majority normally gets no new backup. It is safe to choose one, however, if
        // no other master has the job yet.
        let may_move = !is_held || (job.primary.is_none() && job.backups.is_empty() && !job.is_unclaimed);
        let lacks_backup = primary.is_none() && !waits && self.usable_backup(job).is_none();
        if job.primary.is_some() {
            queue.set_attempt_parity(number, AttemptParity::Even);
        } else if job.is_contested || lacks_backup && queue.jobs().is_accepted(number) {
            queue.set_attempt_parity(number, AttemptParity::Odd);
        }
        if lacks_backup && may_move {
            self.find_backup(number);
        }
        let other = match &primary {
            Some(id) => Some(id).filter(|id| self.partners[*id].is_usable()),
            None => self.usable_backup(&self.jobs[&number]),
        };
        let is_synced = other.map(|id| self.partners[id].is_synced(number));
        let is_indirect = other.is_some_and(|id| self.partners[id].jobs[&number].is_indirect);
        if is_synced == Some(true) {
            if !is_indirect {
                self.drop_backups(number, usize::from(primary.is_none()));
            }
            self.jobs.entry(number).and_modify(|job| job.is_unclaimed &= job.primary.is_some());
        }
        let job = &self.jobs[&number];
        let is_new = job.primary.is_none() && !queue.jobs().is_accepted(number);
        queue.set_awaits_replication(number, waits || !is_synced.unwrap_or(!is_new), self.now);
        let runs = |id: &&ServerId| !self.partners[*id].is_lost && self.partners[*id].jobs[&number].is_running;
        self.grace_deadlines.remove(&number);
        if let Some(RemoteAttempt { master, age, observed_at }) = &job.remote_attempt
            && let Some(unresponsive) = self.partners.get(master).filter(|partner| partner.is_lost)
        {
            let until = unresponsive.last_seen
                + queue.grace_policy.rerun_after(*age + unresponsive.last_seen.since(*observed_at));
            if self.now < until {
                self.grace_deadlines.insert(number, until);
                return queue.park(number, Some(master));
            }
        }
        match primary.as_ref().or(job.backups.iter().find(runs)) {
            None if !waits && !is_held => queue.unpark(number, self.now),
            responsible => queue.park(number, responsible),
        }
    }
}

impl StateMachine for Replicator {
    type Notice = ReplicationNotice;

    fn deadline(&self) -> Option<Time> {
        let partners = self.partners.values().flat_map(|partner| {
            let lost = (!partner.is_lost).then(|| partner.last_seen + self.timeout);
            [lost, partner.refusal.as_ref().map(|(_, until)| *until), partner.next_request(self.interval)]
        });
        let reviews = (!self.unreviewed.is_empty()).then_some(Time::ZERO);
        let awaited = self.grace_deadlines.values().min().copied();
        let first = partners
            .chain([self.startup_deadline, self.majority.rejoin_deadline, self.next_backup_search, reviews, awaited])
            .flatten()
            .min()?;
        Some(first.max(self.now + Duration::from_millis(1)))
    }

    fn tick(&mut self, now: Time) {
        if self.deadline().is_none_or(|due| due > now) {
            return;
        }
        self.now = now;
        if self.startup_deadline.take_if(|until| *until <= now).is_some() {
            self.unreviewed.extend(self.jobs.keys());
        }
        if self.majority.rejoin_deadline.take_if(|until| *until <= now).is_some() {
            self.unreviewed.extend(self.jobs.keys());
        }
        self.unreviewed
            .extend(self.grace_deadlines.iter().filter(|(_, until)| **until <= now).map(|(number, _)| *number));
        self.grace_deadlines.retain(|_, until| now < *until);
        for (id, partner) in &mut self.partners {
            let is_lost = !partner.is_lost && partner.last_seen + self.timeout <= now;
            partner.is_lost |= is_lost;
            if is_lost && !partner.jobs.is_empty() {
                // Change the session number. When the lost partner returns, this tells it that its jobs may have been
                // started here.
                self.seq += 1;
                partner.session = self.seq;
                let taken =
                    partner.jobs.keys().filter(|number| self.jobs[*number].primary.as_ref() == Some(id)).count();
                let silence = Seconds(self.timeout);
                let own = partner.jobs.len() - taken;
                let consequence = if self.majority.is_missing {
                    format!(
                        "{} replicated jobs are paused, because this master cannot reach a majority of its group",
                        taken + own
                    )
                } else {
                    format!(
                        "this master takes over {taken} of that master's jobs, and looks for another master to \
                         store the copies of {own} jobs of its own"
                    )
                };
                let text = format!("master {id} has not responded for {silence} s: {consequence}");
                self.out.log(LogLevel::Warn, text);
            }
            if is_lost | partner.refusal.take_if(|(_, until)| *until <= now).is_some() {
                self.unreviewed.extend(partner.jobs.keys());
            }
        }
        // Forget unresponsive partners that share no jobs with this master. If one returns, it sees a new session
        // number, and resends the jobs that it still holds.
        self.partners.retain(|id, it| {
            let is_idle = it.jobs.is_empty() && it.pushes.is_empty() && it.in_flight.is_none();
            !(it.is_lost && is_idle && !self.incoming.contains_key(id))
        });
        self.out.notice(ReplicationNotice::Due);
    }

    fn compensate_for_suspend(&mut self, lost: Duration, now: Time) {
        self.partners.values_mut().for_each(|partner| partner.last_seen = (partner.last_seen + lost).min(now));
        self.startup_deadline = self.startup_deadline.map(|until| until + lost);
        self.majority.rejoin_deadline = self.majority.rejoin_deadline.map(|until| until + lost);
    }

    fn outbox(&mut self) -> Option<&mut Outbox<ReplicationNotice>> {
        Some(&mut self.out)
    }

    fn check_invariants(&self) {
        for (number, job) in self.jobs.iter().take(256) {
            let is_shared =
                |id| self.partners.get(id).is_some_and(|it: &ReplicationPartner| it.jobs.contains_key(number));
            assert!(job.primary.iter().chain(&job.backups).all(is_shared), "{job:?}");
            assert!(job.backups.iter().all(|id| Some(id) != job.primary.as_ref()), "{job:?}");
        }
        let mut shared = self.partners.values().flat_map(|partner| partner.jobs.keys().take(256));
        assert!(shared.all(|number| self.jobs.contains_key(number)), "partners share only jobs that are tracked");
    }
}

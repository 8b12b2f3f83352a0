//! Fair-share scheduling: picks a user first, and then one of that user's queues. Priorities apply within the chosen
//! queue.
//!
//! At both levels, contenders that are running less than their weighted share go first, so long jobs cannot crowd out
//! short ones. Among users of equal weight, the one with the fewest slots goes first. Ties are broken by stride
//! scheduling, which distributes starts in proportion to the weights.
//!
//! All of a user's ordinary queues have a combined weight of 1. A queue's higher weight is divided among the users who
//! have jobs waiting in it. Jobs without an owner, and all jobs outside a lab, belong to the user with the empty name.

use mutirao_sorted::SortedMap;
use mutirao_state_machine::JobNumber;
use mutirao_wire::slots::UserShare;
use mutirao_wire::{JobStatus, QueueName};

use super::job::Job;
use super::job_classes::JobClassId;
use super::ready_queues::{SchedulingKey, key};
use super::state_machine::Queue;

/// The fixed-point value of weight 1, and the stride of one start at that weight. Chosen for its many divisors.
const UNIT: u64 = 720_720;

/// The stride-scheduling *pass* of each user or queue: the virtual time of its next turn.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct StridePasses {
    next: SortedMap<String, u64>,
    /// The pass of the most recent turn. A contender that was idle resumes from here, so that it accumulates no credit.
    floor: u64,
}

impl StridePasses {
    fn get(&self, name: &str) -> u64 {
        self.next.get(name).copied().unwrap_or(self.floor)
    }

    /// Charges a start to `name`. Returns whether that name is new.
    fn advance(&mut self, name: &str, slots: u32, weight: u64) -> bool {
        let known = self.next.len();
        self.floor = self.floor.max(self.get(name));
        *entry(&mut self.next, name) = self.floor + UNIT * UNIT * u64::from(slots) / weight;
        self.next.len() > known
    }
}

/// Gets or inserts a map entry, allocating the key only if it is new.
fn entry<'m, V: Default>(map: &'m mut SortedMap<String, V>, name: &str) -> &'m mut V {
    if !map.contains_key(name) {
        map.insert(name.to_owned(), V::default());
    }
    map.get_mut(name).expect("it was there or was just added")
}

fn name_of(queue: Option<&QueueName>) -> &str {
    queue.map_or("", QueueName::as_str)
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct FairShareState {
    users: StridePasses,
    /// The stride-scheduling state of each user's queues.
    queues: SortedMap<String, StridePasses>,
}

/// Each user's current usage on local and borrowed workers: the slot count, and the running jobs per queue.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct UserUsage(SortedMap<String, (u64, SortedMap<String, u64>)>);

impl UserUsage {
    /// Adds a running job (`step` 1) or subtracts it (-1).
    pub(super) fn count(&mut self, job: &Job, step: i64) {
        let user = job.owner().unwrap_or_default();
        let queue = name_of(job.options().and_then(|options| options.named_queue()));
        let taken = job.options().map_or(1, |options| options.needs.slots());
        let (slots, queues) = entry(&mut self.0, user);
        *slots = slots.saturating_add_signed(step * i64::from(taken));
        let jobs = entry(queues, queue);
        *jobs = jobs.saturating_add_signed(step);
        if *slots == 0 {
            self.0.remove(user);
        } else if *jobs == 0 {
            queues.remove(queue);
        }
    }
}

/// The job that fair-share scheduling has selected, and its worker.
#[derive(Clone, Copy, Debug)]
pub struct FairSharePick<W> {
    pub job: JobNumber,
    pub worker: W,
    /// The current weight of the job's user.
    weight: u64,
}

impl<W> From<(JobNumber, W)> for FairSharePick<W> {
    fn from((job, worker): (JobNumber, W)) -> FairSharePick<W> {
        FairSharePick { job, worker, weight: UNIT }
    }
}

/// A user or queue that competes for a free slot.
struct Contender<T> {
    running: u64,
    weight: u64,
    pass: u64,
    urgency: SchedulingKey,
    jobs: T,
}

fn pick_contender<T>(contenders: Vec<Contender<T>>, prefers_fewest: bool) -> Option<Contender<T>> {
    let weights: u64 = contenders.iter().map(|contender| contender.weight).sum();
    let slots = 1 + contenders.iter().map(|contender| contender.running).sum::<u64>();
    contenders.into_iter().min_by_key(|contender| {
        let is_at_share = contender.running * weights >= slots * contender.weight;
        (if prefers_fewest { contender.running } else { is_at_share.into() }, contender.pass, contender.urgency)
    })
}

impl Queue {
    /// Enables fair sharing between users, as on the master of a lab.
    pub fn enable_user_shares(&mut self) {
        let mut usage = UserUsage::default();
        self.table.iter_after(None, Some(JobStatus::Running)).for_each(|(_, job)| usage.count(job, 1));
        self.table.subtotals.user_usage = Some(usage);
    }

    /// Whether the next job must be chosen by [`Queue::pick_fairly`].
    #[inline]
    pub fn uses_fair_share(&self) -> bool {
        self.table.subtotals.user_usage.is_some() || self.uses_named_queues()
    }

    /// The user who submitted the jobs of a class. Empty if unknown.
    #[inline]
    pub fn owner_of(&self, class: JobClassId) -> &str {
        self.classes.owner(class).unwrap_or_default()
    }

    /// The user and the queue to which the jobs of a class are charged.
    pub(super) fn share_key(&self, class: JobClassId) -> (&str, Option<&QueueName>) {
        (if self.table.subtotals.user_usage.is_some() { self.owner_of(class) } else { "" }, self.classes.queue(class))
    }

    fn share_key_of(&self, number: JobNumber) -> (&str, Option<&QueueName>) {
        self.table.get(number).map(|job| self.share_key(job.class)).unwrap_or_default()
    }

    fn slots_of(&self, user: &str) -> u64 {
        self.table.subtotals.user_usage.as_ref().and_then(|all| all.0.get(user)).map_or(0, |(slots, _)| *slots)
    }

    fn running_in(&self, user: &str, queue: Option<&QueueName>) -> u64 {
        let Some(usage) = &self.table.subtotals.user_usage else { return self.count_in(queue, JobStatus::Running) };
        usage.0.get(user).and_then(|(_, queues)| queues.get(name_of(queue))).copied().unwrap_or(0)
    }

    fn weight(&self, queue: Option<&QueueName>) -> u64 {
        UNIT * u64::from(self.share(queue).weight.max(1))
    }

    fn pass(&self, user: &str, queue: Option<&QueueName>) -> u64 {
        self.shares.fair_share.queues.get(user).map_or(0, |passes| passes.get(name_of(queue)))
    }

    /// The slot usage and weight of the user who owns this job class. `None` outside a lab.
    pub fn user_share_of(&self, class: JobClassId) -> Option<UserShare> {
        self.table.subtotals.user_usage.as_ref()?;
        let (user, queue) = self.share_key(class);
        let slots = self.slots_of(user).try_into().unwrap_or(u32::MAX);
        Some(UserShare { user: user.to_owned(), slots, weight: self.share(queue).weight.max(1).into() })
    }

    /// Whether the waiting job `one` may use capacity that is reserved for `other`.
    pub fn overtakes(&self, one: JobNumber, other: JobNumber) -> bool {
        let [(user, queue), (other_user, other_queue)] = [one, other].map(|number| self.share_key_of(number));
        if user != other_user {
            // Each start advances its user's virtual time, so the other job cannot starve.
            return self.shares.fair_share.users.get(user) < self.shares.fair_share.users.get(other_user);
        }
        let urgency = |number| self.table.get(number).map(|job| (key(job.priority.into(), job.since), number));
        queue == other_queue && urgency(one) < urgency(other)
    }

    /// Whether the waiting job `one` is scheduled before `other`, so that capacity is reserved for it.
    pub fn precedes(&self, one: JobNumber, other: JobNumber) -> bool {
        let [(user, queue), (other_user, other_queue)] = [one, other].map(|number| self.share_key_of(number));
        if user != other_user {
            self.slots_of(user) * self.weight(other_queue) <= self.slots_of(other_user) * self.weight(queue)
                && !self.overtakes(other, one)
        } else if queue != other_queue {
            self.pass(user, queue) <= self.pass(user, other_queue)
        } else {
            self.overtakes(one, other)
        }
    }

    /// Selects the next job by fair share. `ready` yields the jobs that could start now, with their scheduling keys and
    /// workers.
    pub fn pick_fairly<W: Copy>(
        &self,
        ready: impl Iterator<Item = (SchedulingKey, (JobNumber, W))>,
    ) -> Option<FairSharePick<W>> {
        let ready = ready.map(|(urgency, (job, worker))| (self.share_key_of(job), urgency, (job, worker)));
        let mut heads = Vec::from_iter(ready.filter(|((_, queue), ..)| !self.is_at_limit(*queue)));
        if let [((_, queue), _, (job, worker))] = heads[..] {
            return Some(FairSharePick { job, worker, weight: self.weight(queue) });
        }
        heads.sort_unstable_by_key(|(share_key, urgency, _)| (*share_key, *urgency));
        heads.dedup_by_key(|(share_key, ..)| *share_key);
        let mut users = Vec::new();
        for jobs in heads.chunk_by(|((one, _), ..), ((other, _), ..)| one == other) {
            let ((user, _), ..) = jobs[0];
            let mut ordinary = 0;
            let mut weighted = 0;
            for ((_, queue), ..) in jobs {
                let sharers = heads.iter().filter(|((_, other), ..)| other == queue);
                match self.weight(*queue) {
                    UNIT => ordinary = UNIT,
                    weight => weighted += weight / sharers.count() as u64,
                }
            }
            let urgency = jobs.iter().map(|(_, urgency, _)| *urgency).min()?;
            let pass = self.shares.fair_share.users.get(user);
            users.push(Contender { running: self.slots_of(user), weight: ordinary + weighted, pass, urgency, jobs });
        }
        let are_equal = users.iter().all(|user| user.weight == users[0].weight);
        let Contender { weight, jobs, .. } = pick_contender(users, are_equal)?;
        let queues = jobs.iter().map(|&((user, queue), urgency, jobs)| {
            let running = self.running_in(user, queue);
            Contender { running, weight: self.weight(queue), pass: self.pass(user, queue), urgency, jobs }
        });
        let (job, worker) = pick_contender(queues.collect(), false)?.jobs;
        Some(FairSharePick { job, worker, weight })
    }

    /// Charges the start of a job to its user and its queue, once per slot that it takes.
    pub fn charge_start<W>(&mut self, pick: &FairSharePick<W>) {
        let mut state = std::mem::take(&mut self.shares.fair_share);
        let slots = self.options_of(pick.job).map_or(1, |options| options.needs.slots());
        let (user, queue) = self.share_key_of(pick.job);
        if state.users.advance(user, slots, pick.weight) {
            let waits = |name: &str| self.ready_queues.heads().any(|(class, _)| self.share_key(class).0 == name);
            state.users.next.retain(|name, _| self.slots_of(name) > 0 || waits(name));
            state.queues.retain(|name, _| state.users.next.contains_key(name));
        }
        let known = &self.table.subtotals.queues;
        let passes = entry(&mut state.queues, user);
        if passes.advance(name_of(queue), slots, self.weight(queue)) && passes.next.len() > 2 * known.len() {
            passes.next.retain(|name, _| QueueName::new(name.as_str()).is_none_or(|name| known.contains_key(&name)));
        }
        self.shares.fair_share = state;
    }

    /// A clause that states how many slots a waiting job's user has, if other users have any.
    pub(super) fn explain_user_share(&self, number: JobNumber) -> Option<String> {
        let (user, _) = self.share_key_of(number);
        let own = self.slots_of(user);
        let all: u64 = self.table.subtotals.user_usage.as_ref()?.0.values().map(|(slots, _)| slots).sum();
        (own < all && !user.is_empty())
            .then(|| format!("; free slots go to the person who has the fewest, and {user} has {own}"))
    }
}

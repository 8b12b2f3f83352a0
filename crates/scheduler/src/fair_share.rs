//! Fair-share scheduling: picks a user first, and then one of that user's queues. Priorities apply within the chosen
//! queue. Only a priority from `batch set` also puts a batch before or after its user's other batches.
//!
//! At both levels, contenders that are running less than their weighted share go first, so long jobs cannot crowd out
//! short ones. Among users of equal weight, the one with the fewest slots goes first. Ties are broken by stride
//! scheduling, which distributes starts in proportion to the weights.
//!
//! All of a user's ordinary queues have a combined weight of 1. A queue's higher weight is divided among the users who
//! have jobs waiting in it. Jobs without an owner, and all jobs outside a lab, belong to the user with the empty name.

use std::collections::BTreeMap;

use mutirao_queue::queue::{JobClassId, Queue, SchedulingKey};
use mutirao_state_machine::JobNumber;
use mutirao_wire::slots::UserShare;
use mutirao_wire::{DEFAULT_PRIORITY, QueueName};

/// Weight 1 in fixed-point form. It is also the virtual time that one start costs at that weight. The value has many
/// divisors, so that dividing it by a weight is usually exact.
const UNIT: u64 = 720_720;

/// The stride-scheduling *pass* of each user or queue: the virtual time of its next turn.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct StridePasses {
    next: BTreeMap<String, u64>,
    /// The virtual time of the most recent start. A user or queue that was idle resumes from here, so that it gains no
    /// credit by being idle.
    floor: u64,
}

impl StridePasses {
    fn get(&self, name: &str) -> u64 {
        self.next.get(name).copied().unwrap_or(self.floor)
    }

    /// Advances the virtual time of the user or queue `name` for a job that starts. Returns whether `name` had no entry
    /// before.
    fn advance(&mut self, name: &str, slots: u32, weight: u64) -> bool {
        let known = self.next.len();
        self.floor = self.floor.max(self.get(name));
        *self.next.entry(name.to_owned()).or_default() = self.floor + UNIT * UNIT * u64::from(slots) / weight;
        self.next.len() > known
    }
}

fn name_of(queue: Option<&QueueName>) -> &str {
    queue.map_or("", QueueName::as_str)
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct FairShare {
    users: StridePasses,
    /// The stride-scheduling state of each user's queues.
    queues: BTreeMap<String, StridePasses>,
}

/// The job that fair-share scheduling has selected, and its worker.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FairSharePick<W> {
    pub(crate) job: JobNumber,
    pub(crate) worker: W,
    /// The current weight of the job's user.
    weight: u64,
}

/// A user or queue that competes for a free slot.
struct Contender<T> {
    running: u64,
    weight: u64,
    pass: u64,
    urgency: SchedulingKey,
    choices: T,
}

fn pick_contender<T>(contenders: Vec<Contender<T>>, prefers_fewest: bool) -> Option<Contender<T>> {
    let weights: u64 = contenders.iter().map(|contender| contender.weight).sum();
    let slots = 1 + contenders.iter().map(|contender| contender.running).sum::<u64>();
    contenders.into_iter().min_by_key(|contender| {
        let is_at_share = contender.running * weights >= slots * contender.weight;
        (if prefers_fewest { contender.running } else { is_at_share.into() }, contender.pass, contender.urgency)
    })
}

impl<W> FairSharePick<W> {
    /// A pick by urgency alone, for when fair share does not apply.
    pub(crate) fn by_urgency((job, worker): (JobNumber, W)) -> FairSharePick<W> {
        FairSharePick { job, worker, weight: UNIT }
    }
}

/// The user and the queue to which a job is charged.
fn share_key(jobs: &Queue, number: JobNumber) -> (&str, Option<&QueueName>) {
    jobs.job(number).map(|job| jobs.shares().key(job.class())).unwrap_or_default()
}

fn weight_of(jobs: &Queue, queue: Option<&QueueName>) -> u64 {
    UNIT * u64::from(jobs.shares().share(queue).weight.max(1))
}

/// A job's owner, and the priority by which its batch competes with that owner's other batches: the default, unless
/// `batch set` has changed it. `None` outside a batch, and in a queue to which an administrator has given a weight.
fn rank_of(jobs: &Queue, number: JobNumber) -> Option<(&str, u8)> {
    let job = jobs.job(number)?;
    let classes = jobs.classes();
    let is_ranked = jobs.controls(classes.batch(job.class())?).is_some_and(|controls| controls.is_ranked);
    let rank = if is_ranked { job.priority() } else { DEFAULT_PRIORITY };
    (weight_of(jobs, classes.queue(job.class())) == UNIT).then(|| (classes.owner(job.class()), rank))
}

/// The slot usage and weight of the user who owns this job class. `None` outside a lab.
pub(crate) fn user_share_of(jobs: &Queue, class: JobClassId) -> Option<UserShare> {
    let shares = jobs.shares();
    let (user, queue) = shares.key(class);
    let slots = shares.slots_of(user).try_into().unwrap_or(u32::MAX);
    let weight = shares.share(queue).weight.max(1).into();
    shares.counts_users().then(|| UserShare { user: user.to_owned(), slots, weight, milli_gpus: None })
}

impl FairShare {
    /// Whether there are users or queues to share between, or limits to obey. Otherwise the most urgent job is always next.
    #[inline]
    pub(crate) fn applies(jobs: &Queue) -> bool {
        jobs.shares().counts_users() || jobs.shares().uses_named_queues() || jobs.shares().has_batch_limits()
    }

    fn pass(&self, user: &str, queue: Option<&QueueName>) -> u64 {
        self.queues.get(user).map_or(0, |passes| passes.get(name_of(queue)))
    }

    /// Whether the waiting job `one` may use capacity that is reserved for `other`.
    pub(crate) fn overtakes(&self, jobs: &Queue, one: JobNumber, other: JobNumber) -> bool {
        let [(user, queue), (other_user, other_queue)] = [one, other].map(|number| share_key(jobs, number));
        if user != other_user {
            // The user with the lower virtual time goes first. Each start advances that time, so `one`'s user cannot
            // overtake `other` for ever. The module `starvation` handles the remaining case, in which the turns of
            // `other`'s user go to their other jobs.
            return self.users.get(user) < self.users.get(other_user);
        }
        let urgency = |number| jobs.job(number).map(|job| (job.urgency(), number));
        queue == other_queue && urgency(one) < urgency(other)
    }

    /// Whether the waiting job `one` comes before `other` in fair-share order. If so, capacity may be reserved for
    /// `one` before `other` starts.
    pub(crate) fn precedes(&self, jobs: &Queue, one: JobNumber, other: JobNumber) -> bool {
        let [(user, queue), (other_user, other_queue)] = [one, other].map(|number| share_key(jobs, number));
        if user != other_user {
            jobs.shares().slots_of(user) * weight_of(jobs, other_queue)
                <= jobs.shares().slots_of(other_user) * weight_of(jobs, queue)
                && !self.overtakes(jobs, other, one)
        } else if queue != other_queue {
            self.pass(user, queue) <= self.pass(user, other_queue)
        } else {
            self.overtakes(jobs, one, other)
        }
    }

    /// Whether the waiting job `one` would certainly come before `other` for a slot that a job like `one` has just freed.
    pub(crate) fn keeps_slot(jobs: &Queue, one: JobNumber, other: JobNumber) -> bool {
        let [(user, queue), (other_user, other_queue)] = [one, other].map(|number| share_key(jobs, number));
        let has_less = |own: u64, others: u64| own * weight_of(jobs, other_queue) < others * weight_of(jobs, queue);
        let shares = jobs.shares();
        match rank_of(jobs, one).zip(rank_of(jobs, other)) {
            _ if user != other_user => {
                let freed = jobs.options_of(one).map_or(1, |options| options.needs.slots());
                has_less(shares.slots_of(user).saturating_sub(freed.into()), shares.slots_of(other_user))
            }
            Some(((owner, rank), (other_owner, other_rank))) if owner == other_owner && rank != other_rank => {
                rank > other_rank
            }
            _ if queue != other_queue => {
                has_less(shares.running_in(user, queue).saturating_sub(1), shares.running_in(user, other_queue))
            }
            _ => {
                let urgency = |number| jobs.job(number).map(|job| (job.urgency(), number));
                urgency(one) < urgency(other)
            }
        }
    }

    /// Selects the next job. `ready` yields the jobs that could start now, with their scheduling keys and workers.
    pub(crate) fn pick<W: Copy>(
        &self,
        jobs: &Queue,
        ready: impl Iterator<Item = (SchedulingKey, (JobNumber, W))>,
    ) -> Option<FairSharePick<W>> {
        if !FairShare::applies(jobs) {
            return ready.min_by_key(|(urgency, _)| *urgency).map(|(_, found)| FairSharePick::by_urgency(found));
        }
        let ready = ready.map(|(urgency, (job, worker))| (share_key(jobs, job), urgency, (job, worker)));
        let mut heads = Vec::from_iter(ready.filter(|(.., (job, _))| jobs.shares().may_start(*job)));
        if heads.len() > 1 && jobs.shares().has_batch_limits() {
            let mut highest = BTreeMap::new();
            for (owner, rank) in heads.iter().filter_map(|(.., (job, _))| rank_of(jobs, *job)) {
                let known = highest.entry(owner).or_insert(rank);
                *known = rank.max(*known);
            }
            heads.retain(|(.., (job, _))| {
                rank_of(jobs, *job).is_none_or(|(owner, rank)| highest.get(&owner) == Some(&rank))
            });
        }
        if let [((_, queue), _, (job, worker))] = heads[..] {
            return Some(FairSharePick { job, worker, weight: weight_of(jobs, queue) });
        }
        heads.sort_unstable_by_key(|(share_key, urgency, _)| (*share_key, *urgency));
        heads.dedup_by_key(|(share_key, ..)| *share_key);
        let mut users = Vec::new();
        for choices in heads.chunk_by(|((one, _), ..), ((other, _), ..)| one == other) {
            let ((user, _), ..) = choices[0];
            let mut ordinary = 0;
            let mut weighted = 0;
            for ((_, queue), ..) in choices {
                let sharers = heads.iter().filter(|((_, other), ..)| other == queue);
                match weight_of(jobs, *queue) {
                    UNIT => ordinary = UNIT,
                    weight => weighted += weight / sharers.count() as u64,
                }
            }
            let urgency = choices.iter().map(|(_, urgency, _)| *urgency).min()?;
            let pass = self.users.get(user);
            users.push(Contender {
                running: jobs.shares().slots_of(user),
                weight: ordinary + weighted,
                pass,
                urgency,
                choices,
            });
        }
        let are_equal = users.iter().all(|user| user.weight == users[0].weight);
        let Contender { weight, choices, .. } = pick_contender(users, are_equal)?;
        let queues = choices.iter().map(|&((user, queue), urgency, choices)| {
            let running = jobs.shares().running_in(user, queue);
            Contender { running, weight: weight_of(jobs, queue), pass: self.pass(user, queue), urgency, choices }
        });
        let (job, worker) = pick_contender(queues.collect(), false)?.choices;
        Some(FairSharePick { job, worker, weight })
    }

    /// Charges the start of a job to its user and its queue, once per slot that it takes.
    pub(crate) fn charge<W>(&mut self, jobs: &Queue, pick: &FairSharePick<W>) {
        let shares = jobs.shares();
        let slots = jobs.options_of(pick.job).map_or(1, |options| options.needs.slots());
        let (user, queue) = share_key(jobs, pick.job);
        if self.users.advance(user, slots, pick.weight) {
            let waits = |name: &str| jobs.ready().heads().any(|(class, _)| shares.key(class).0 == name);
            self.users.next.retain(|name, _| shares.slots_of(name) > 0 || waits(name));
            self.queues.retain(|name, _| self.users.next.contains_key(name));
        }
        let passes = self.queues.entry(user.to_owned()).or_default();
        if passes.advance(name_of(queue), slots, weight_of(jobs, queue)) && passes.next.len() > 2 * shares.queue_count()
        {
            passes.next.retain(|name, _| QueueName::new(name.as_str()).is_none_or(|name| shares.has_jobs(&name)));
        }
    }
}

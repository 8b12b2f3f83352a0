//! Stops preemptible jobs for waiting jobs that have a better claim to their slots or GPUs.
//!
//! A waiting job has a better claim if it belongs to the same user and has a higher priority, or if its user is below
//! their fair share. Shares are measured in GPUs if the waiting job needs one, and otherwise in slots.
//!
//! Three rules prevent thrashing. A preemption never reverses which user has more, except to give a user who has
//! nothing a turn. A preempted job then runs undisturbed for a time that doubles with each preemption, so every job
//! ends. And a preemptible job does not start while a job that would preempt it can start instead.
//!
//! A job is always preempted by its own master. If both jobs are this master's and the worker is too, the waiting job
//! is started in the same step. Otherwise another master of the lab passes the slot on by its fair share, and this one
//! waits to see the effect before it preempts another job for the same user. Where there are other masters, a claim
//! first waits for an idle slot of theirs, and then the masters serve it in turn.
//!
//! The job's own master knows what it would lose, the lender needs no new message, and the delays replace an agreement
//! between masters. On another master's worker, whose free resources are unknown here, a preemption that may not help
//! is tried once, and only if that master could run the waiting job. A job that fits nowhere must stop nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_farm::farm::{Farm, FarmWorker, WorkerKey};
use mutirao_loans::slots::SlotLoans;
use mutirao_queue::queue::{Job, JobClassId, Queue};
use mutirao_state_machine::JobNumber;
use mutirao_wire::gpus::GPU;
use mutirao_wire::slots::{SlotRequest, UserShare};
use mutirao_wire::time::{Backoff, Time};
use mutirao_wire::{Attempt, Needs, ServerId};

use crate::Scheduler;
use crate::borrowed_slots::queue_info_of;
use crate::decision::{OtherMasters, PlacementDecision};
use crate::fair_share::user_share_of;
use crate::matching::{JobRequirements, Matcher, Stage};

/// The interval between searches for a job to preempt, while jobs are waiting.
const SEARCH_INTERVAL: Duration = Duration::from_millis(250);

/// How long a job runs undisturbed after its first preemption, and after each further one.
const PROTECTION: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(365 * 24 * 3600));

/// The most preemptions that lengthen a job's protection while it keeps saving new checkpoints.
const MAX_COUNT_WITH_PROGRESS: u32 = 4;

/// After this long, a job with a checkpoint gives a user who has nothing a turn, even one who was waiting before it.
const TIME_SLICE: Duration = Duration::from_secs(3600);

/// How long another master may take to request a slot for a job that it has just preempted.
const REQUEST_LATENCY: Duration = Duration::from_secs(5);

/// How long a user who has not received the slot that was freed for them gets no further one.
const HANDOVER_BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(3600));

/// How long a job waits for an idle slot of another master before its own master preempts a job for it.
const BORROWING_TIME: Duration = Duration::from_secs(2);

/// How much longer each further master waits, so that it does not serve a claim that has just been served.
const STAGGER: Duration = Duration::from_millis(750);

/// Masters whose ranks differ by this many wait equally long.
const MAX_STAGGERS: usize = 8;

/// How long the handovers for a claim are remembered after it has gone. An offer that is declined hides it briefly.
const RECORD_LIFETIME: Duration = Duration::from_secs(1);

/// One slot or one whole GPU, in the unit in which usage is measured.
const WHOLE: u64 = UserShare::WHOLE_GPU as u64;

/// The master at which a user waits (`None` for this one), the user, and what their job needs.
type ClaimKey = (Option<ServerId>, String, Needs);

#[derive(Clone, Debug, Default)]
struct ClaimRecord {
    /// Since when every search has seen the claim. `None` if the last one did not.
    first_seen: Option<Time>,
    last_seen: Time,
    /// The user's usage when a slot was last freed for them through another master, how often that was done in vain
    /// before, and when to try again.
    handover: Option<(u64, u32, Time)>,
    /// The other masters' workers on which a job was preempted for this claim in vain, or with no effect yet.
    tried: Vec<ServerId>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Preemption {
    /// When to search again. `None` means as soon as a job is waiting.
    pub(crate) next_search: Option<Time>,
    claims: BTreeMap<ClaimKey, ClaimRecord>,
}

/// A waiting job's claim to the capacity of preemptible jobs.
struct Claim<'a> {
    /// The job, unless it waits at another master.
    job: Option<JobNumber>,
    /// The other master at which the job waits, and its request.
    remote: Option<(&'a ServerId, &'a SlotRequest)>,
    user: String,
    required: JobRequirements<'a>,
    priority: u8,
    weight: u64,
    /// What the user has now, in the contested resource.
    usage: u64,
    /// The slots that the user has now.
    slots: u64,
    waited: Duration,
}

impl Claim<'_> {
    fn key(&self) -> ClaimKey {
        (self.remote.map(|(master, _)| master.clone()), self.user.clone(), self.required.needs.clone())
    }

    fn is_for_gpus(&self) -> bool {
        self.required.needs.gpu_count() > 0
    }
}

/// A running job that may be preempted now.
struct Victim<'a> {
    number: JobNumber,
    job: &'a Job,
    attempt: Attempt,
    worker: &'a ServerId,
    /// Whether it runs on another master's slot, where GPUs are never shared.
    is_guest: bool,
    /// The slot time that a preemption would probably waste.
    loss: Duration,
}

/// Compares claims with what the users have.
struct Arbiter<'a> {
    matcher: Matcher<'a>,
    /// Each user's slots and GPUs.
    usage: BTreeMap<&'a str, [u64; 2]>,
    /// The memory of the largest GPU. A job that shares a GPU counts as its fraction of this.
    gpu_bytes: u64,
    now: Time,
}

fn protection_of(job: &Job) -> Duration {
    let history = job.preemptions();
    let count = history.count.min(history.since_checkpoint + MAX_COUNT_WITH_PROGRESS);
    count.checked_sub(1).map_or(Duration::ZERO, |earlier| PROTECTION.delay(earlier))
}

/// Whether a job fits in place of another on a worker whose resources are unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fit {
    /// It needs nothing that the other job does not free.
    Certain,
    /// It also needs something that the other job has not declared.
    Unknown,
    /// It needs more of something than the other job frees.
    TooLarge,
}

/// Whether a job with the needs `wanted` fits in place of a guest with the needs `taken`, which has its GPUs whole.
pub(crate) fn fit_in_place_of(taken: &Needs, wanted: &Needs) -> Fit {
    let count_of = |name| taken.named().iter().find(|(own, _)| own == name).map(|(_, count)| count.unwrap_or(1));
    let named = wanted.named().iter().filter(|(name, _)| name.as_str() != GPU);
    // For each amount that is wanted, whether enough of it is freed, if that is known.
    let mut amounts = Vec::from_iter(named.map(|(name, count)| Some(count_of(name)? >= count.unwrap_or(1))));
    amounts.push(Some(taken.slots() >= wanted.slots() && taken.gpu_count() >= wanted.gpu_count()));
    amounts.extend(wanted.memory().map(|bytes| Some(taken.memory()? >= bytes)));
    // A GPU may be larger than what its job has asked for.
    amounts.extend(wanted.gpu_memory().map(|bytes| (taken.gpu_memory()? >= bytes).then_some(true)));
    if amounts.contains(&Some(false)) {
        Fit::TooLarge
    } else if amounts.contains(&None) {
        Fit::Unknown
    } else {
        Fit::Certain
    }
}

impl<'a> Arbiter<'a> {
    fn new(matcher: Matcher<'a>, now: Time) -> Arbiter<'a> {
        let gpu_bytes = matcher.farm.workers().flat_map(FarmWorker::gpus).filter_map(|gpu| gpu.memory).max();
        let mut arbiter = Arbiter { matcher, usage: BTreeMap::new(), gpu_bytes: gpu_bytes.unwrap_or(1).max(1), now };
        let classes = matcher.queue.classes();
        for (_, job) in matcher.queue.running_jobs() {
            let is_guest = job.running().is_some_and(|(_, worker)| matcher.farm.get(worker).is_none());
            let amounts = [false, true].map(|is_gpus| arbiter.amount(classes.needs(job.class()), is_gpus, is_guest));
            let sums = arbiter.usage.entry(classes.owner(job.class())).or_default();
            *sums = [sums[0] + amounts[0], sums[1] + amounts[1]];
        }
        arbiter
    }

    /// How many GPUs or slots a job takes, in thousandths. A guest takes its GPUs whole.
    fn amount(&self, needs: &Needs, is_gpus: bool, is_guest: bool) -> u64 {
        if !is_gpus {
            return WHOLE * u64::from(needs.slots());
        }
        let shared = if is_guest { None } else { needs.gpu_memory() };
        let part = shared.map_or(WHOLE, |bytes| (bytes * WHOLE / self.gpu_bytes).clamp(1, WHOLE));
        part * u64::from(needs.gpu_count())
    }

    fn usage_of(&self, user: &str, is_gpus: bool) -> u64 {
        self.usage.get(user).map_or(0, |sums| sums[usize::from(is_gpus)])
    }

    fn weight_of(&self, class: JobClassId) -> u64 {
        let queue = self.matcher.queue;
        queue.shares().share(queue.classes().queue(class)).weight.max(1).into()
    }

    fn claim_of(&self, number: JobNumber) -> Option<Claim<'a>> {
        let job = self.matcher.queue.job(number)?;
        let required = self.matcher.requirements_of_job(number)?;
        let user = self.matcher.queue.classes().owner(job.class());
        Some(Claim {
            job: Some(number),
            remote: None,
            user: user.to_owned(),
            required,
            priority: job.priority(),
            weight: self.weight_of(job.class()),
            usage: self.usage_of(user, required.needs.gpu_count() > 0),
            slots: self.usage_of(user, false),
            waited: job.ready_for(self.now),
        })
    }

    /// The claims of this master's jobs and of the lab's other masters. The user with the least comes first.
    fn claims(&self, slots: Option<&'a SlotLoans>) -> Vec<Claim<'a>> {
        let mut claims = Vec::from_iter(self.matcher.claimants().filter_map(|job| self.claim_of(job)));
        for (master, request, share) in slots.into_iter().flat_map(SlotLoans::lab_requests) {
            let is_gpus = request.needs.gpu_count() > 0;
            let slots_there = WHOLE * u64::from(share.slots);
            // If the master says only how many slots its user has, each of them may come with a GPU.
            let there = if is_gpus { share.milli_gpus.map_or(slots_there, u64::from) } else { slots_there };
            claims.push(Claim {
                job: None,
                remote: Some((master, request)),
                required: JobRequirements::of_guest(request),
                priority: 0,
                weight: share.weight.max(1).into(),
                usage: self.usage_of(&share.user, is_gpus) + there,
                slots: self.usage_of(&share.user, false) + slots_there,
                user: share.user,
                waited: Duration::ZERO,
            });
        }
        claims.sort_by_key(|claim| (claim.usage / claim.weight, std::cmp::Reverse((claim.priority, claim.waited))));
        claims
    }

    /// The jobs that may be preempted now, those that lose least first.
    fn victims(&self) -> Vec<Victim<'a>> {
        let Matcher { queue, farm, .. } = self.matcher;
        let exposed = queue
            .running_jobs()
            .filter(|(_, job)| job.is_preemptible() && job.run_time(self.now) >= protection_of(job));
        let mut victims = Vec::from_iter(exposed.filter_map(|(number, job)| {
            let (nth, worker) = job.running()?;
            let attempt = Attempt { job_id: queue.id(number), attempt: nth };
            // A job that only uploads its outputs has finished.
            let has_finished = farm.get(worker).is_some_and(|it| it.computing().all(|other| *other != attempt))
                || queue.report().transfer_progress(number, self.now).delivering.jobs > 0;
            let is_guest = farm.get(worker).is_none();
            // Most jobs with a checkpoint save it when they are stopped, and lose much less than their unsaved time.
            let loss = job.unsaved_time(self.now) / if job.has_checkpoint() { 10 } else { 1 };
            let loss = loss * queue.classes().needs(job.class()).slots();
            (!has_finished).then_some(Victim { number, job, attempt, worker, is_guest, loss })
        }));
        victims.sort_by_key(|victim| (victim.loss, std::cmp::Reverse(victim.number)));
        victims
    }

    /// Whether the claimant, once started, has no more than a user who keeps `kept` and has this class's weight.
    /// `is_guest` says whether it would start on another master's slot.
    fn stays_below(&self, claim: &Claim<'_>, is_guest: bool, kept: u64, class: JobClassId) -> bool {
        let after = claim.usage + self.amount(claim.required.needs, claim.is_for_gpus(), is_guest);
        after * self.weight_of(class) <= kept * claim.weight
    }

    /// Whether a claim justifies preempting all these jobs.
    fn justifies(&self, claim: &Claim<'_>, victims: &[&Victim<'_>]) -> bool {
        let classes = self.matcher.queue.classes();
        victims.iter().all(|victim| {
            let class = victim.job.class();
            let user = classes.owner(class);
            if user == claim.user {
                return claim.priority > victim.job.priority();
            }
            let theirs = victims.iter().filter(|it| classes.owner(it.job.class()) == user);
            let amount =
                |it: &&Victim<'_>| self.amount(classes.needs(it.job.class()), claim.is_for_gpus(), it.is_guest);
            let taken: u64 = theirs.map(amount).sum();
            let has = self.usage_of(user, claim.is_for_gpus());
            // A claimant who was already waiting when the job started has just had, or will have, a fair turn.
            let ran = victim.job.assigned(self.now).map_or(Duration::ZERO, |(_, age)| age);
            let is_due_a_turn =
                claim.usage == 0 && (claim.waited <= ran || victim.job.has_checkpoint() && ran >= TIME_SLICE);
            // A job that needs a GPU may lack only a slot, which a user without GPUs holds.
            let lacks_slot = claim.is_for_gpus() && taken == 0;
            if lacks_slot {
                let after = claim.slots + self.amount(claim.required.needs, false, false);
                let freed = victims.len() as u64 * self.amount(classes.needs(class), false, false);
                let kept = self.usage_of(user, false).saturating_sub(freed);
                return after * self.weight_of(class) <= kept * claim.weight || is_due_a_turn && claim.slots == 0;
            }
            let is_guest = victim.is_guest || claim.remote.is_some();
            is_due_a_turn || self.stays_below(claim, is_guest, has.saturating_sub(taken), class)
        })
    }

    /// Whether the claimant would fit on a worker without these jobs.
    fn fits_without(&self, claim: &Claim<'_>, worker: &FarmWorker, victims: &[&Victim<'_>]) -> bool {
        let matcher = self.matcher;
        let required = &claim.required;
        let stopped = Vec::from_iter(victims.iter().map(|victim| victim.attempt.clone()));
        let mut free = required.usable(worker, worker.free_without(&stopped));
        if claim.remote.is_some() {
            free.gpus = free.gpus.for_guests();
        }
        let bytes = |job, needs: &Needs| matcher.memory_estimate(job).max(needs.memory().unwrap_or(0));
        let freed: u64 = victims.iter().map(|victim| bytes(victim.number, &worker.needs_of(&victim.attempt))).sum();
        free.fits(required.needs)
            && (matcher.has_memory_for(worker, required, &[])
                || claim.job.is_some_and(|job| bytes(job, required.needs) <= freed))
    }

    /// The cheapest jobs on one of this master's workers whose preemption lets the claimant start there.
    fn plan<'v>(&self, claim: &Claim<'_>, victims: &'v [Victim<'a>]) -> Option<(WorkerKey, Vec<&'v Victim<'a>>)> {
        let mut by_worker: BTreeMap<&ServerId, Vec<&Victim<'_>>> = BTreeMap::new();
        for victim in victims.iter().filter(|victim| self.justifies(claim, &[victim])) {
            by_worker.entry(victim.worker).or_default().push(victim);
        }
        let plans = by_worker.into_iter().filter_map(|(id, mut chosen)| {
            let worker = self.matcher.farm.get(id)?;
            let is_lendable = |(_, request): (_, &SlotRequest)| {
                self.matcher.farm.spare_worker(worker.key()).is_some() && !request.except.contains(id)
            };
            let is_eligible = worker.is_ready_for_jobs()
                && self.matcher.reaches(Stage::Eligible, worker, &claim.required)
                && claim.remote.is_none_or(is_lendable);
            if !is_eligible || self.fits_without(claim, worker, &[]) || !self.fits_without(claim, worker, &chosen) {
                return None;
            }
            // Spare each job that need not be stopped, beginning with the one that would lose most.
            for at in (0..chosen.len()).rev() {
                let spared = chosen.remove(at);
                if !self.fits_without(claim, worker, &chosen) {
                    chosen.insert(at, spared);
                }
            }
            self.justifies(claim, &chosen).then_some((worker.key(), chosen))
        });
        plans.min_by_key(|(_, chosen)| (chosen.iter().map(|victim| victim.loss).sum::<Duration>(), chosen.len()))
    }

    /// Whether the lender of a victim's slot has a worker that could run the claimant if it were idle.
    fn suits_lender(&self, claim: &Claim<'_>, victim: &Victim<'_>, slots: &SlotLoans) -> bool {
        let Some(lender) = slots.lender_of(&victim.attempt) else { return false };
        if let Some((master, request)) = claim.remote {
            return master == lender && request.can_run_locally;
        }
        let queue = self.matcher.queue;
        let job = claim.job.and_then(|job| queue.job(job));
        job.is_some_and(|job| slots.has_accepted_request(lender, &queue_info_of(queue, job.class())))
    }

    /// The cheapest job on a slot of another master of the lab that the claimant could use instead. If that is certain
    /// for none, each worker is tried once whose master could run the claimant.
    fn borrowed_victim<'v>(
        &self,
        claim: &Claim<'_>,
        victims: &'v [Victim<'a>],
        slots: &SlotLoans,
        tried: &[ServerId],
    ) -> Option<&'v Victim<'a>> {
        let classes = self.matcher.queue.classes();
        let required = &claim.required;
        let mut candidates = victims.iter().filter(|victim| {
            let class = victim.job.class();
            let may_run_there = match claim.remote {
                Some((_, request)) => !request.except.contains(victim.worker),
                None => {
                    !required.is_local
                        && required.admits(victim.worker, true)
                        && slots.workers_without_time(required.time).all(|short| short != victim.worker)
                }
            };
            may_run_there
                && slots.runs_in_lab(&victim.attempt)
                && (classes.service(class), classes.method(class)) == (required.service, required.method)
                && self.justifies(claim, &[victim])
        });
        let fit = |victim: &Victim<'_>| fit_in_place_of(classes.needs(victim.job.class()), required.needs);
        candidates.clone().find(|victim| fit(victim) == Fit::Certain).or_else(|| {
            candidates.find(|victim| {
                fit(victim) == Fit::Unknown && !tried.contains(victim.worker) && self.suits_lender(claim, victim, slots)
            })
        })
    }
}

impl Matcher<'_> {
    /// What the user of a job class has, for fair sharing between masters. `None` outside a lab.
    pub(crate) fn user_share(&self, class: JobClassId, now: Time) -> Option<UserShare> {
        let mut share = user_share_of(self.queue, class)?;
        if self.queue.classes().needs(class).gpu_count() > 0 {
            let gpus = Arbiter::new(*self, now).usage_of(&share.user, true);
            share.milli_gpus = Some(gpus.try_into().unwrap_or(u32::MAX));
        }
        Some(share)
    }

    /// The waiting job of each class that has the highest priority, if it could start on a worker that is not idle.
    pub(crate) fn claimants(&self) -> impl Iterator<Item = JobNumber> + use<'_> {
        let jobs = self.queue.ready().heads().filter_map(|(class, _)| self.queue.ready().highest_priority(class));
        jobs.filter(|job| {
            self.queue.shares().may_start(*job) && self.queue.job(*job).is_some_and(|it| !it.is_exclusive())
        })
    }

    /// A job that should start instead of `next`, because it would preempt `next` at once. `place` says where a job
    /// could start now.
    #[inline]
    pub(crate) fn better_claim<W>(
        &self,
        next: JobNumber,
        place: impl Fn(JobNumber) -> Option<W>,
        now: Time,
    ) -> Option<(JobNumber, W)> {
        let job = self.queue.job(next).filter(|job| job.is_preemptible())?;
        let classes = self.queue.classes();
        let user = classes.owner(job.class());
        let is_rival = |other: &Job| classes.owner(other.class()) != user || other.priority() > job.priority();
        let rivals = self.claimants().filter(|other| self.queue.job(*other).is_some_and(is_rival));
        let rivals = Vec::from_iter(rivals.filter_map(|other| Some((other, place(other)?))));
        if rivals.is_empty() {
            return None;
        }
        let arbiter = Arbiter::new(*self, now);
        let better = rivals.into_iter().filter_map(|(other, place)| {
            let claim = arbiter.claim_of(other)?;
            let is_own = claim.user == user;
            let is_below = arbiter.stays_below(&claim, false, arbiter.usage_of(user, claim.is_for_gpus()), job.class());
            (is_own || is_below).then_some(((is_own, std::cmp::Reverse(claim.priority), other), place))
        });
        better.min_by_key(|(rank, _)| *rank).map(|((.., other), place)| (other, place))
    }
}

/// How long a claim waits before this master serves it. `rank` is [`OtherMasters::rank`].
fn delay_of(claim: &Claim<'_>, rank: Option<usize>) -> Duration {
    match claim.remote {
        Some(_) => BORROWING_TIME + STAGGER * (1 + rank.unwrap_or(0) % MAX_STAGGERS) as u32,
        None if rank.is_some() && !claim.required.is_local => BORROWING_TIME,
        None => Duration::ZERO,
    }
}

impl Preemption {
    /// Records the current claims, and keeps those that have waited long enough.
    fn keep_due(&mut self, claims: &mut Vec<Claim<'_>>, rank: Option<usize>, now: Time) {
        let mut earlier = std::mem::take(&mut self.claims);
        claims.retain_mut(|claim| {
            let known = earlier.remove(&claim.key()).unwrap_or_default();
            let record = self.claims.entry(claim.key()).or_insert(known);
            record.last_seen = now;
            let seen_for = now.since(*record.first_seen.get_or_insert(now));
            if claim.remote.is_some() {
                claim.waited = seen_for + REQUEST_LATENCY;
            }
            seen_for.min(claim.waited) >= delay_of(claim, rank)
        });
        for (key, record) in earlier {
            if record.handover.is_some() && now < record.last_seen + RECORD_LIFETIME {
                self.claims.insert(key, ClaimRecord { first_seen: None, ..record });
            }
        }
    }

    /// Finds jobs to preempt, given that no waiting job fits anywhere.
    pub(crate) fn search(
        &mut self,
        matcher: Matcher<'_>,
        others: &OtherMasters<'_>,
        now: Time,
    ) -> Option<PlacementDecision> {
        let slots = others.slots.as_deref();
        let arbiter = Arbiter::new(matcher, now);
        let mut claims = arbiter.claims(if others.is_retiring { None } else { slots });
        self.keep_due(&mut claims, others.rank, now);
        if !matcher.queue.runs_preemptible_jobs() {
            self.claims.retain(|_, record| record.handover.is_some());
        }
        let victims = arbiter.victims();
        let decision = claims.iter().find_map(|claim| {
            let numbers = |victims: &[&Victim<'_>]| victims.iter().map(|victim| victim.number).collect();
            let user = claim.user.clone();
            let plan = arbiter.plan(claim, &victims);
            if let Some((job, (worker, victims))) = claim.job.zip(plan.as_ref()) {
                return Some(PlacementDecision::Replace { victims: numbers(victims), job, worker: *worker });
            }
            let record = self.claims.get_mut(&claim.key())?;
            let futile = match record.handover {
                Some((usage, _, retry_at)) if claim.usage <= usage && now < retry_at => return None,
                Some((usage, futile, _)) if claim.usage <= usage => futile + 1,
                _ => 0,
            };
            if futile == 0 {
                record.tried.clear();
            }
            let (worker, victims) = match plan {
                Some((worker, victims)) => (Some(worker), victims),
                None => {
                    let victim = arbiter.borrowed_victim(claim, &victims, slots?, &record.tried)?;
                    if !record.tried.contains(victim.worker) {
                        record.tried.push(victim.worker.clone());
                    }
                    (None, vec![victim])
                }
            };
            record.handover = Some((claim.usage, futile, now + HANDOVER_BACKOFF.delay(futile)));
            Some(PlacementDecision::HandOver { victims: numbers(&victims), user, worker })
        });
        if decision.is_none() {
            self.next_search = Some(now + SEARCH_INTERVAL);
        }
        decision
    }
}

impl Scheduler {
    /// Whether a dispatch should search for a job to preempt, even if nothing else has changed. Searches go on while any
    /// claim is recorded, so that a later claim is not mistaken for one that has gone.
    #[inline]
    pub fn may_preempt(&self, queue: &Queue, slots: Option<&SlotLoans>) -> bool {
        let has_claims = || queue.ready().waiting() > 0 || slots.is_some_and(SlotLoans::has_competing_masters);
        (queue.runs_preemptible_jobs() && has_claims() || !self.preemption.claims.is_empty())
            && self.preemption.next_search.is_none()
    }
}

/// Stops jobs for a waiting job of `user`, and frees their capacity on this master's workers at once.
pub(crate) fn stop_victims((queue, farm): (&mut Queue, &mut Farm), victims: &[JobNumber], user: &str, now: Time) {
    for &victim in victims {
        let Some((job, (_, worker))) = queue.job(victim).zip(queue.running_attempt(victim)) else { continue };
        let worker = worker.clone();
        let rival = match user {
            _ if queue.classes().owner(job.class()) == user => "a job with a higher priority".to_owned(),
            "" => "a job of another user".to_owned(),
            _ => format!("a job of {user}"),
        };
        let reason = format!("it was preempted for {rival}; the attempt is not counted");
        if let Some(attempt) = queue.preempt(victim, reason.clone(), now) {
            farm.stop_guest(&worker, &attempt, reason, now);
        }
    }
}

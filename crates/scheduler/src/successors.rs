//! Sends short jobs ahead, so that a slot does not idle for a round trip after each one. See [`mutirao_wire::series`].
//!
//! A series is the jobs of one class on one worker. Its depth follows from the jobs' measured duration and the measured
//! round trip, and is zero for long jobs. A successor only replaces a job of its own class, so it changes neither
//! anybody's share nor the worker's load. Successors are sent while the class would get its slots again anyway. They are
//! recalled when that changes, when a slot is idle, and when the jobs before them turn out to be long.
//!
//! A policy that should prevent even a successor belongs in `would_inherit`. The modules `successors` of `queue`,
//! `farm`, `loans` and `worker` follow such a job until it starts.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mutirao_farm::farm::{Farm, FarmWorker, SuccessorOrigin};
use mutirao_loans::slots::SlotLoans;
use mutirao_queue::queue::{Job, JobClassId, Queue};
use mutirao_state_machine::JobNumber;
use mutirao_state_machine::attempts::PlacementScope;
use mutirao_state_machine::ring_set::earlier;
use mutirao_wire::series::{MAX_DEPTH, SeriesStep, SlotReport};
use mutirao_wire::time::{Time, micros};
use mutirao_wire::{Attempt, ServerId, Watch};

use crate::decision::OtherMasters;
use crate::fair_share::{FairShare, FairSharePick};
use crate::matching::{Matcher, Stage};
use crate::speculation::may_duplicate;
use crate::{Scheduler, has_own_inputs, queue_info_of};

/// Jobs are sent ahead if a slot would otherwise idle for at least this part of their duration.
const IDLE_SHARE: u32 = 25;

/// Jobs that take longer are never sent ahead, so no round trip is measured for them.
const LONGEST_JOB: Duration = Duration::from_secs(20);

/// How long a measured round trip decides whether jobs join a series.
const ROUND_TRIP_LIFETIME: Duration = Duration::from_secs(10);

/// The shortest time without a start after which the jobs of a series count as long. Shorter pauses are noise.
const MIN_PATIENCE: Duration = Duration::from_millis(20);

/// The durations of a workload's latest successful jobs.
#[derive(Clone, Debug, Default)]
pub(crate) struct LatestDurations(VecDeque<Duration>);

impl LatestDurations {
    pub(crate) fn add(&mut self, took: Duration) {
        self.0.truncate(6);
        self.0.push_front(took);
    }

    /// The median, which a few long jobs among short ones do not change.
    fn typical(&self) -> Option<Duration> {
        let half = self.0.len() / 2;
        self.0.iter().copied().filter(|one| self.0.iter().filter(|other| *other <= one).count() > half).min()
    }
}

#[derive(Clone, Debug)]
struct Series {
    number: u64,
    class: JobClassId,
    worker: ServerId,
    /// The worker's master, if the slots are borrowed.
    lender: Option<ServerId>,
    /// Whether the jobs run there without side effects, so that a slow one may be duplicated.
    is_isolated: bool,
    /// `None` until the worker has confirmed a member, and again after it has returned a successor by itself.
    round_trip: Option<Duration>,
    /// The member whose confirmation is being timed.
    probe: Option<(JobNumber, Time)>,
    last_start: Time,
    /// The running jobs that can pass their slots on.
    members: Vec<JobNumber>,
    /// Oldest first.
    waiting: VecDeque<Waiting>,
}

#[derive(Clone, Copy, Debug)]
struct Waiting {
    job: JobNumber,
    is_recalled: bool,
    may_duplicate: bool,
}

/// All series of a master.
#[derive(Clone, Debug, Default)]
pub(crate) struct AllSeries {
    all: Vec<Series>,
    count: u64,
    /// The latest round trip to each worker, and when it was measured.
    round_trips: BTreeMap<ServerId, (Duration, Time)>,
    /// The jobs that were started in the ordinary way, and may join a series once they are sent.
    newcomers: Vec<JobNumber>,
    /// When the jobs of a series will count as long.
    pub(crate) due: Option<Time>,
}

/// How many successors each slot needs, so that one is always there with its inputs.
fn depth(job: Option<&Job>, duration: Duration, round_trip: Duration) -> usize {
    let gap = if job.and_then(Job::options).is_some_and(has_own_inputs) { 2 * round_trip } else { round_trip };
    if duration > gap * IDLE_SHARE {
        return 0;
    }
    // The extra quarter covers jitter.
    micros(gap + gap / 4).div_ceil(micros(duration).max(1)).min(MAX_DEPTH.into()) as usize
}

impl Series {
    fn send_step(
        &self,
        attempt: &Attempt,
        step: SeriesStep,
        farm: &mut Farm,
        slots: Option<&mut SlotLoans>,
        now: Time,
    ) -> bool {
        match self.lender {
            Some(_) => slots.is_some_and(|slots| slots.send_series_step(attempt, step, self.number, now)),
            None => farm.send_series_step(&self.worker, attempt, step, self.number),
        }
    }

    fn unrecalled(&self) -> impl DoubleEndedIterator<Item = JobNumber> {
        self.waiting.iter().filter(|it| !it.is_recalled).map(|it| it.job)
    }

    /// Recalls the successors that `wanted` accepts, asking about the newest first.
    fn recall(
        &mut self,
        (queue, farm): (&Queue, &mut Farm),
        mut slots: Option<&mut SlotLoans>,
        mut wanted: impl FnMut(JobNumber) -> bool,
        now: Time,
    ) {
        for at in (0..self.waiting.len()).rev() {
            let Waiting { job, is_recalled, .. } = self.waiting[at];
            if !is_recalled && wanted(job) {
                self.waiting[at].is_recalled = true;
                // If the link is down, the next one settles all successors.
                let attempt = Attempt { job_id: queue.id(job), attempt: 1 };
                self.send_step(&attempt, SeriesStep::Recall, farm, slots.as_deref_mut(), now);
            }
        }
    }
}

impl Matcher<'_> {
    /// Whether a worker's guests may pass their slots on, as far as this master's own jobs and the machine are concerned.
    pub fn may_lend_again(&self, worker: &ServerId) -> bool {
        self.farm.get(worker).is_some_and(|it| it.takes_successors() && it.may_lend_again())
            && !self.has_waiting_job_for(worker)
    }

    /// Whether the waiting `job` would get the next slot that a member of its series frees.
    fn would_inherit(
        &self,
        series: &Series,
        job: JobNumber,
        starved: Option<JobNumber>,
        slots: Option<&SlotLoans>,
        now: Time,
    ) -> bool {
        let Some(required) = self.requirements_of_job(job) else { return false };
        let Some(own) = self.queue.job(job) else { return false };
        let is_borrowable = |class, lender| {
            let admits = self.requirements(class).admits(&series.worker, true);
            admits
                && slots.is_some_and(|slots| {
                    slots.takes_successors(lender, &series.worker, &queue_info_of(self.queue, class))
                })
        };
        let fits = match (&series.lender, self.farm.get(&series.worker)) {
            (Some(lender), _) => {
                is_borrowable(series.class, lender)
                    && !self.would_exceed_ceiling(series.class, &series.worker)
                    && slots.is_some_and(|slots| self.pythons(slots).admits(job, &series.worker, now))
            }
            (None, Some(worker)) => {
                worker.takes_successors()
                    && self.reaches(Stage::Eligible, worker, &required)
                    && self.has_memory_for(worker, &required, &[])
                    && self.reservations.on(worker.key()).next().is_none()
                    && !slots.is_some_and(|slots| self.yields_to_other_master(series.class, slots, now))
            }
            (None, None) => false,
        };
        let beats = |(class, rival): (JobClassId, JobNumber)| {
            if class == series.class {
                // A job that was returned is older, but no reason to recall those that were sent after it.
                return self
                    .queue
                    .job(rival)
                    .is_some_and(|it| it.priority() > own.priority() && it.urgency() < own.urgency());
            }
            let could_run = || match &series.lender {
                Some(lender) => is_borrowable(class, lender),
                None => self.could_take(Some(&series.worker), &self.requirements(class)),
            };
            let has_free_gpu =
                |worker: &FarmWorker| worker.free_resources().gpus.fits(self.queue.classes().needs(class));
            let is_first = starved == Some(rival)
                || !FairShare::keeps_slot(self.queue, job, rival)
                || self.has_gpu_precedence(rival, job) && self.farm.get(&series.worker).is_some_and(has_free_gpu);
            is_first && self.queue.shares().may_start(rival) && could_run()
        };
        fits && !self.queue.ready().heads().any(beats)
    }

    /// Whether a user at another master of the lab would get the next slot that a job of this class frees.
    fn yields_to_other_master(&self, class: JobClassId, slots: &SlotLoans, now: Time) -> bool {
        slots.lab_requests().any(|(.., user)| {
            self.user_share(class, now).is_some_and(|mut own| {
                own.slots = own.slots.saturating_sub(self.queue.classes().needs(class).slots());
                user.precedes(&own)
            })
        })
    }

    /// How many jobs like this one could start on this master's idle slots.
    fn idle_slots_for(&self, job: JobNumber) -> usize {
        let Some(required) = self.requirements_of_job(job) else { return 0 };
        if self.find_worker(job).is_none() {
            return 0;
        }
        let idle = self.farm.idle_workers(required.service, required.method);
        let fitting = idle.filter(|worker| self.reaches(Stage::Free, worker, &required));
        fitting.map(|worker| (worker.free_resources().slots() / required.needs.slots()) as usize).sum()
    }
}

impl Scheduler {
    fn typical_duration(&self, class: JobClassId) -> Option<Duration> {
        self.constraints.workloads[class].latest_durations.typical().filter(|duration| *duration < LONGEST_JOB)
    }

    /// Notes that a job was started on a free slot.
    #[inline]
    pub(crate) fn offer_to_series(&mut self, job: JobNumber, class: JobClassId) {
        if class.scope() == PlacementScope::Anywhere && !self.constraints.workloads[class].latest_durations.0.is_empty()
        {
            self.series.newcomers.push(job);
        }
    }

    /// Handles a report about one of this master's own attempts on `worker`.
    pub fn on_slot_report(
        &mut self,
        queue: &mut Queue,
        worker: &ServerId,
        attempt: &Attempt,
        report: SlotReport,
        now: Time,
    ) {
        self.sync(queue);
        let Some(job) = queue.number(&attempt.job_id) else { return };
        let AllSeries { all, round_trips, .. } = &mut self.series;
        let mut on_worker = all.iter_mut().filter(|series| series.worker == *worker);
        match report {
            SlotReport::Released => {
                on_worker.for_each(|series| series.members.retain(|member| *member != job));
                let Some(job) = queue.job(job).filter(|job| !job.has_checkpoint()) else { return };
                // The next job starts before this one's result arrives, and needs a duration to join a series.
                let stats = &mut self.constraints.workloads[job.class()];
                if stats.health.is_batch && stats.latest_durations.0.is_empty() {
                    stats.latest_durations.add(job.run_time(now));
                }
            }
            SlotReport::Joined => {
                let Some(series) = on_worker.find(|series| series.probe.is_some_and(|(it, _)| it == job)) else {
                    return;
                };
                let measured = series.probe.take().map_or(Duration::ZERO, |(_, sent)| now.since(sent));
                let round_trip = series.round_trip.map_or(measured, |known| (known + measured) / 2);
                series.round_trip = Some(round_trip);
                if !round_trips.contains_key(worker) {
                    round_trips.retain(|_, (_, at)| now < *at + ROUND_TRIP_LIFETIME);
                }
                round_trips.insert(worker.clone(), (round_trip, now));
            }
            SlotReport::Started | SlotReport::Returned => {
                if queue.successor_of(attempt).is_none() {
                    return;
                }
                let found = on_worker.find_map(|it| Some((it.waiting.iter().position(|it| it.job == job)?, it)));
                let Some((at, series)) = found else { return };
                let Some(waiting) = series.waiting.remove(at) else { return };
                if report == SlotReport::Returned {
                    if !waiting.is_recalled {
                        series.round_trip = None;
                    }
                    return queue.on_successor_returned(job);
                }
                series.last_start = now;
                series.members.push(job);
                queue.on_successor_started(job, now);
                self.locality.record_start(queue, job, worker);
                if waiting.may_duplicate && queue.running_attempt(job).is_some() {
                    queue.allow_speculation(job);
                }
            }
        }
    }

    /// Sends jobs ahead and recalls them, and recalls the guests that must not inherit a slot. Call it after all free
    /// slots were filled. `watch` says whether a job's output is wanted while it runs.
    #[inline]
    pub fn send_ahead(
        &mut self,
        (queue, farm): (&mut Queue, &mut Farm),
        OtherMasters { mut slots, is_retiring, .. }: OtherMasters<'_>,
        watch: &dyn Fn(JobNumber) -> Watch,
        now: Time,
    ) {
        if let Some(slots) = slots.as_deref_mut() {
            slots.recall_guests(&|worker| !is_retiring && self.matcher(queue, farm).may_lend_again(worker));
        }
        for job in std::mem::take(&mut self.series.newcomers) {
            self.join_series((queue, farm), slots.as_deref_mut(), job, now);
        }
        self.series.due = None;
        if self.series.all.is_empty() {
            return;
        }
        farm.reindex_dirty();
        let has_changed = queue.take_successors_changed();
        let mut all = std::mem::take(&mut self.series.all);
        let mut sent = BTreeMap::<JobClassId, u64>::new();
        for series in &mut all {
            series.members.retain(|job| queue.running_attempt(*job).is_some_and(|(_, it)| *it == series.worker));
            if has_changed {
                series.waiting.retain(|it| queue.successor_on(it.job).is_some());
                series.recall((queue, farm), slots.as_deref_mut(), |job| queue.needs_recall(job), now);
            }
            *sent.entry(series.class).or_default() += series.waiting.len() as u64;
        }
        self.recall_for_idle_slots(&mut all, (queue, farm), slots.as_deref_mut(), now);
        all.retain_mut(|series| {
            let sent = sent.entry(series.class).or_default();
            let is_short = self.refill(series, (queue, farm), slots.as_deref_mut(), (sent, watch), now);
            is_short || !series.waiting.is_empty()
        });
        self.series.all = all;
    }

    /// Adds a running job to the series of its class on its worker, if it may be short enough for successors.
    fn join_series(
        &mut self,
        (queue, farm): (&Queue, &mut Farm),
        slots: Option<&mut SlotLoans>,
        number: JobNumber,
        now: Time,
    ) {
        let Some((job, (nth, worker))) = queue.job(number).zip(queue.running_attempt(number)) else { return };
        if job.is_unsent() {
            return self.series.newcomers.push(number);
        }
        let class = job.class();
        let Some(duration) = self.typical_duration(class) else { return };
        let AllSeries { all, count, round_trips, .. } = &mut self.series;
        let known = round_trips.get(worker).filter(|(_, at)| now < *at + ROUND_TRIP_LIFETIME);
        if known.is_some_and(|(round_trip, _)| depth(Some(job), duration, *round_trip) == 0)
            || queue.ready().backlog(class).is_none()
            || queue.classes().needs(class).gpu_count() > 0
        {
            return;
        }
        let attempt = Attempt { job_id: queue.id(number), attempt: nth };
        let lender = slots.as_deref().and_then(|slots| slots.lender_of(&attempt)).cloned();
        let found = all.iter().position(|it| it.class == class && it.worker == *worker && it.lender == lender);
        let at = found.unwrap_or_else(|| {
            // Lenders give odd numbers to the series of their guests.
            *count += 2;
            all.push(Series {
                number: *count,
                class,
                worker: worker.clone(),
                lender,
                is_isolated: false,
                round_trip: None,
                probe: None,
                last_start: now,
                members: Vec::new(),
                waiting: VecDeque::new(),
            });
            all.len() - 1
        });
        let series = &mut all[at];
        if series.send_step(&attempt, SeriesStep::Join, farm, slots, now) {
            series.probe.take_if(|(it, _)| queue.running_attempt(*it).is_none());
            series.probe.get_or_insert((number, now));
            series.is_isolated = queue.speculation().is_guest(number);
            series.last_start = now;
            series.members.push(number);
        }
    }

    /// Recalls a successor for each idle slot that could run it.
    fn recall_for_idle_slots(
        &self,
        all: &mut [Series],
        (queue, farm): (&Queue, &mut Farm),
        mut slots: Option<&mut SlotLoans>,
        now: Time,
    ) {
        if farm.available_variants() == 0 {
            return;
        }
        let mut idle = BTreeMap::new();
        for at in 0..all.len() {
            let class = all[at].class;
            let Some(job) = all[at].unrecalled().next() else { continue };
            let wanted = idle.entry(class).or_insert_with(|| {
                let waiting = all.iter().filter(|it| it.class == class).flat_map(|it| &it.waiting);
                self.matcher(queue, farm)
                    .idle_slots_for(job)
                    .saturating_sub(waiting.filter(|it| it.is_recalled).count())
            });
            let take_one = |_| wanted.checked_sub(1).map(|rest| *wanted = rest).is_some();
            all[at].recall((queue, farm), slots.as_deref_mut(), take_one, now);
        }
    }

    /// Brings a series to its depth, or recalls its successors. `sent` counts those of its class on all workers. Returns
    /// false if the series has no members, or its jobs are too long.
    fn refill(
        &mut self,
        series: &mut Series,
        (queue, farm): (&mut Queue, &mut Farm),
        mut slots: Option<&mut SlotLoans>,
        (sent, watch): (&mut u64, &dyn Fn(JobNumber) -> Watch),
        now: Time,
    ) -> bool {
        let member = series.members.first().and_then(|job| queue.job(*job)).filter(|job| job.class() == series.class);
        let (Some(duration), Some(_)) = (self.typical_duration(series.class), member) else {
            series.recall((queue, farm), slots, |_| true, now);
            return false;
        };
        let round_trip = series.round_trip.unwrap_or_default();
        let wanted = depth(member, duration, round_trip) * series.members.len();
        let stalls_at = series.last_start + MIN_PATIENCE.max(2 * (duration + round_trip));
        // Successors count towards limits, because a predecessor that is still delivering its outputs counts too.
        let capacity = queue.shares().capacity_for(series.class);
        let starved = self.constraints.starvation.starved;
        let inherits = |job| self.matcher(queue, farm).would_inherit(series, job, starved, slots.as_deref(), now);
        if now >= stalls_at || *sent > capacity || series.unrecalled().next_back().is_some_and(|job| !inherits(job)) {
            series.recall((queue, farm), slots, |_| true, now);
            return true;
        }
        let missing =
            wanted.saturating_sub(series.waiting.len()).min((capacity - *sent).try_into().unwrap_or(usize::MAX));
        if missing > 0 {
            queue.reserve_for_successors(series.class, missing, now);
        }
        for _ in 0..missing {
            if self.send_one(series, (queue, farm), slots.as_deref_mut(), watch, now).is_none() {
                break;
            }
            *sent += 1;
        }
        if series.unrecalled().next().is_some() {
            self.series.due = earlier(self.series.due, Some(stalls_at));
        }
        wanted > 0 || series.round_trip.is_none()
    }

    /// Sends the next job of a series' class ahead. `None` if that job should wait for a free slot.
    fn send_one(
        &mut self,
        series: &mut Series,
        (queue, farm): (&mut Queue, &mut Farm),
        slots: Option<&mut SlotLoans>,
        watch: &dyn Fn(JobNumber) -> Watch,
        now: Time,
    ) -> Option<()> {
        let matcher = self.constraints.matcher(queue, farm);
        let (_, head) = queue.ready().heads().find(|(class, _)| *class == series.class)?;
        let mut job = self.prefetches.choose(queue, head, &series.worker, now);
        if series.lender.is_none()
            && let Some(choice) = self.locality.prefetch_choice(matcher, &self.prefetches, job, &series.worker, now)
        {
            job = choice.wait_until.is_none().then_some(choice.job)?;
        }
        if !matcher.would_inherit(series, job, self.constraints.starvation.starved, slots.as_deref(), now)
            || matcher.idle_slots_for(job) > 0
            || !queue.may_send_ahead(job)
        {
            return None;
        }
        self.constraints.charge(queue, &FairSharePick::by_urgency((job, ())));
        let mut order = queue.send_ahead(job, &series.worker)?;
        order.output = watch(job);
        let may_duplicate = series.is_isolated && queue.job(job).is_some_and(|job| may_duplicate(job, &order));
        let is_sent = match series.lender.as_ref().zip(slots) {
            Some((lender, slots)) => {
                let user = queue.options_of(job).and_then(|options| options.owner.as_deref());
                let ready_queue = queue_info_of(queue, series.class);
                slots.run_successor((lender, &series.worker), ready_queue, (order, user), series.number, now)
            }
            None => {
                let origin = SuccessorOrigin::Own(queue.classes().owner(series.class));
                farm.send_successor(&series.worker, (order, queue.classes().needs(series.class)), series.number, origin)
            }
        };
        if !is_sent {
            queue.on_successor_returned(job);
            return None;
        }
        series.waiting.push_back(Waiting { job, is_recalled: false, may_duplicate });
        Some(())
    }
}

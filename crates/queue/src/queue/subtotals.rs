//! Counts jobs by batch, by queue and by owner while they change, so that reading the counts visits no job.
//!
//! A row exists as long as one of its jobs is kept. Jobs without options have no row.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_wire::time::Time;
use mutirao_wire::time_left::TimeNeed;
use mutirao_wire::{
    BatchName, BatchView, BatchesAnswer, JOBS_PAGE, JobCounts, JobOptions, JobStatus, NamesQuery, Needs, QueueName,
    ServiceName, Submit, literal,
};

use super::job::Job;
use super::lanes::MAX_LANES;
use super::moment::Moment;
use super::state_machine::Queue;
use super::table::{STATUSES, column};
use super::turns::Holdings;
use super::versions::Versions;

/// The jobs of one batch, queue or owner.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Row {
    pub(super) jobs: [u64; STATUSES],
    /// The same jobs by their shown status.
    pub(super) shown: [u64; STATUSES],
    first: Moment,
    /// The number of ended jobs whose duration is known, and the sum of these in milliseconds.
    timed: (u64, u64),
    /// The size of the jobs that have not ended.
    open_bytes: u64,
    /// How many jobs of a batch are OK without all their outputs.
    pub(super) cut: u64,
    /// Only for a batch.
    pub(super) versions: Versions,
}

impl Row {
    fn new(first: Moment) -> Row {
        Row {
            jobs: [0; STATUSES],
            shown: [0; STATUSES],
            first,
            timed: (0, 0),
            open_bytes: 0,
            cut: 0,
            versions: Versions::default(),
        }
    }

    pub(super) fn listed(&self) -> JobCounts {
        counts_by(|status| self.shown[status as usize])
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Subtotals {
    pub(super) batches: SortedMap<BatchName, Row>,
    pub(super) queues: SortedMap<QueueName, Row>,
    /// Only owners with a name that a user can have.
    owners: SortedMap<ServiceName, Row>,
    /// The jobs of all queues but the default one.
    pub(super) named: [u64; STATUSES],
    /// The same jobs by their shown status.
    pub(super) named_shown: [u64; STATUSES],
    /// The size of the displaced jobs.
    pub(super) displaced_bytes: u64,
    /// `None` outside a lab.
    pub(super) holdings: Option<Holdings>,
}

impl Subtotals {
    fn tables(&mut self) -> [&mut SortedMap<ServiceName, Row>; 3] {
        [&mut self.batches, &mut self.queues, &mut self.owners]
    }

    /// Adds a job (`step` 1) or subtracts it (-1).
    #[inline]
    pub(super) fn count(&mut self, job: &Job, step: i64) {
        if let Some(holdings) = &mut self.holdings
            && job.status() == Some(JobStatus::Running)
        {
            holdings.count(job, step);
        }
        let Some(options) = job.options() else { return };
        let add = |sum: &mut u64, amount: u32| *sum = sum.saturating_add_signed(step * i64::from(amount));
        let shown = column(job.shown());
        let column = column(job.status());
        add(&mut self.named[column], options.named_queue().is_some().into());
        add(&mut self.named_shown[shown], options.named_queue().is_some().into());
        if job.displaced_from().is_some() {
            self.displaced_bytes = self.displaced_bytes.saturating_add_signed(step * job.cost().cast_signed());
        }
        let is_cut = options.batch.is_some() && job.is_cut();
        let owner = job.owner().and_then(ServiceName::new);
        for (rows, name) in
            self.tables().into_iter().zip([options.batch.as_ref(), options.named_queue(), owner.as_ref()])
        {
            let Some(name) = name else { continue };
            let row = rows.entry(name.clone()).or_insert(Row::new(job.accepted));
            add(&mut row.cut, is_cut.into());
            add(&mut row.jobs[column], 1);
            add(&mut row.shown[shown], 1);
            if !job.status().is_some_and(JobStatus::is_ended) {
                row.open_bytes = row.open_bytes.saturating_add_signed(step * job.cost().cast_signed());
            }
            if let Some(took) = job.took_ms() {
                add(&mut row.timed.0, 1);
                row.timed.1 = row.timed.1.saturating_add_signed(step * took.cast_signed());
            }
            if row.jobs == [0; STATUSES] {
                rows.remove(name);
            }
        }
        if options.after.is_some()
            && let Some(row) = options.batch.as_ref().and_then(|name| self.batches.get_mut(name))
        {
            row.versions.count(job, step);
        }
    }

    /// Notes that only the shown status of a job has changed, from one column to another.
    #[inline]
    pub(super) fn shift_shown(&mut self, job: &Job, from: usize, to: usize) {
        let Some(options) = job.options() else { return };
        if options.named_queue().is_some() {
            shift(&mut self.named_shown, from, to);
        }
        let owner = job.owner().and_then(ServiceName::new);
        let names = [options.batch.as_ref(), options.named_queue(), owner.as_ref()];
        for (rows, name) in self.tables().into_iter().zip(names) {
            if let Some(row) = name.and_then(|name| rows.get_mut(name)) {
                shift(&mut row.shown, from, to);
            }
        }
    }
}

/// Moves one job from one column of the counts to another.
#[inline]
pub(super) fn shift(counts: &mut [u64; STATUSES], from: usize, to: usize) {
    counts[from] -= 1;
    counts[to] += 1;
}

/// The counts of all statuses.
pub(super) fn counts_by(count: impl Fn(JobStatus) -> u64) -> JobCounts {
    JobCounts {
        delayed: count(JobStatus::Delayed),
        queued: count(JobStatus::Queued),
        running: count(JobStatus::Running),
        ok: count(JobStatus::Ok),
        nok: count(JobStatus::Nok),
        cancelled: count(JobStatus::Cancelled),
        buried: count(JobStatus::Buried),
    }
}

/// Whether a query asks for this name.
pub(super) fn is_asked(query: &NamesQuery, name: &ServiceName) -> bool {
    query.name.as_ref().is_none_or(|only| only == name) && Some(name) > query.after.as_ref()
}

impl Queue {
    fn row_of(&self, user: &str) -> Option<&Row> {
        self.table.subtotals.owners.get(&ServiceName::new(user)?)
    }

    /// The number of a user's jobs for each status, and the bytes of those that have not ended.
    pub fn counts_of(&self, user: &str) -> (JobCounts, u64) {
        self.row_of(user).map(|row| (row.listed(), row.open_bytes)).unwrap_or_default()
    }

    /// Whether the open jobs of a user take as many places, bytes or lanes as are still free for this new job.
    pub fn is_share_used(&self, user: &str, submit: &Submit, options: &JobOptions) -> bool {
        let Some(row) = self.row_of(user) else { return false };
        let open = [None, Some(JobStatus::Delayed), Some(JobStatus::Queued), Some(JobStatus::Running)];
        let open: u64 = open.into_iter().map(|status| row.jobs[column(status)]).sum();
        // The lanes of a user are not counted, but they are no more than its open jobs and no more than all lanes.
        let needs = Needs::of_job(submit, Some(options));
        let time = TimeNeed::of_job(submit.timeout, &submit.params, Some(options));
        let free_lanes =
            self.lanes.free_for(self.names.find(&submit.service, &submit.method, Some(options), &needs, time));
        let has_lanes = free_lanes.is_some_and(|free| free <= MAX_LANES / 2 && open >= free as u64);
        open > 0
            && (has_lanes
                || open + self.table.open() >= self.config.max_jobs
                || row.open_bytes + self.bytes() >= self.config.max_bytes)
    }

    /// For each batch with running jobs, how long the oldest of their attempts has taken so far.
    fn longest_runs(&self, now: Time) -> SortedMap<&BatchName, Duration> {
        let mut all = SortedMap::new();
        for (_, job) in self.table.listed_after(None, Some(JobStatus::Running)) {
            if let Some((batch, (_, took))) = job.batch().zip(job.last_run(Moment::at(now))) {
                let longest = all.entry(batch).or_insert(took);
                *longest = took.max(*longest);
            }
        }
        all
    }

    /// A page of the batches. One without any job here is listed only if it is asked for by its name.
    pub fn batches(&mut self, query: &NamesQuery, now: Time) -> BatchesAnswer {
        let mut page = self.count_batches(query, now);
        for view in &mut page.batches {
            view.is_outdated = Some(self.is_pipeline_outdated(&view.name, now));
            view.gaps = self.gaps_of(&view.name);
            if view.gaps.is_mixed {
                view.is_complete = Some(false);
            }
        }
        page
    }

    fn count_batches(&self, query: &NamesQuery, now: Time) -> BatchesAnswer {
        let asked = self.batches.all.iter().filter(|(name, _)| is_asked(query, name));
        let mut rows = asked.filter(|(_, batch)| {
            !batch.jobs.is_empty() || query.name.is_some() && (batch.lacks_jobs() || !batch.displaced.is_empty())
        });
        let running = self.longest_runs(now);
        let empty = Row::new(Moment::at(now));
        let batches = rows.by_ref().take(JOBS_PAGE).map(|(name, batch)| {
            let row = self.table.subtotals.batches.get(name).unwrap_or(&empty);
            let counts = row.listed();
            let (timed, work) = row.timed;
            // On average, a running job is half done.
            let halves = 2 * (counts.queued + counts.delayed) + counts.running;
            let remaining =
                work.saturating_mul(halves).checked_div(2 * timed * counts.running).map(Duration::from_millis);
            // The ended jobs say nothing about one that has run far longer than they did.
            let usual = Duration::from_millis(work.checked_div(timed).unwrap_or(0)).saturating_mul(2);
            let longest = running.get(name).copied().unwrap_or_default();
            let remaining = remaining.filter(|remaining| longest <= usual.max(*remaining));
            let age = Moment::at(now).since(row.first);
            let work = Duration::from_millis(work);
            let (sent_cause, held) = query.name.as_ref().and_then(|name| self.why_batch_is_held(name)).unzip();
            let is_complete =
                Some(halves + row.jobs[column(None)] + row.cut == 0 && !batch.lacks_jobs() && !batch.jobs.is_empty());
            literal!(BatchView {
                name: name.clone(),
                owners: self.owners_of(name),
                contributors: batch.people.contributors(),
                is_own: None,
                namesakes: Vec::new(),
                counts,
                age,
                work,
                remaining,
                held,
                sent_cause,
                is_complete,
                is_outdated: None,
                traffic: self.traffic_of_batch(name, now),
                gaps: Default::default()
            })
        });
        BatchesAnswer { batches: batches.collect(), more: rows.next().is_some() }
    }
}

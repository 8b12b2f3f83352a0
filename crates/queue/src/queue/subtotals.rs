//! Job counts by batch, queue and owner. They are updated incrementally, so reading them needs no scan of the jobs.
//!
//! A batch, queue or owner has a row as long as one of its jobs is kept. A job that was submitted without `JobOptions`
//! has none of the three, and so is counted in no row.

use std::collections::BTreeMap;

use mutirao_state_machine::time_requirement::TimeRequirement;
use mutirao_wire::{BatchName, JobCounts, JobOptions, JobStatus, NamesQuery, Needs, QueueName, ServiceName, Submit};

use super::batches::VersionCounts;
use super::job::Job;
use super::ready_queues::MAX_READY_QUEUES;
use super::shares::UserUsage;
use super::signed_time::SignedTime;
use super::state_machine::Queue;
use super::table::{JobTable, STATUSES, column};

/// The job counts of one batch, queue or owner.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct SubtotalRow {
    pub(super) jobs: [u64; STATUSES],
    /// The job counts by the status that clients see, which may lag behind the actual status until a change is durable.
    pub(super) shown: [u64; STATUSES],
    pub(super) first_accepted: SignedTime,
    /// The count and total milliseconds of the known durations of finished jobs.
    pub(super) durations: (u64, u64),
    /// The total size of the unfinished jobs.
    open_bytes: u64,
    /// How many jobs of a batch succeeded with incomplete outputs.
    pub(super) truncated: u64,
    /// The dependency versions that the jobs ran with. Used only for batches.
    pub(super) versions: VersionCounts,
}

impl SubtotalRow {
    pub(super) fn new(first_accepted: SignedTime) -> SubtotalRow {
        SubtotalRow {
            jobs: [0; STATUSES],
            shown: [0; STATUSES],
            first_accepted,
            durations: (0, 0),
            open_bytes: 0,
            truncated: 0,
            versions: VersionCounts::default(),
        }
    }

    pub(super) fn listed(&self) -> JobCounts {
        counts_by(|status| self.shown[status as usize])
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Subtotals {
    pub(super) batches: BTreeMap<BatchName, SubtotalRow>,
    pub(super) queues: BTreeMap<QueueName, SubtotalRow>,
    /// The rows of the owners whose names are valid user names.
    owners: BTreeMap<ServiceName, SubtotalRow>,
    /// The job counts of all named queues together, by status.
    pub(super) named: [u64; STATUSES],
    /// Like `named`, but by client-visible status.
    pub(super) named_shown: [u64; STATUSES],
    /// The total size of the successful jobs that `--update` has removed from their batches, and that are kept for
    /// reuse.
    pub(super) displaced_bytes: u64,
    /// The slots that each user occupies. `None` outside a lab.
    pub(super) user_usage: Option<UserUsage>,
    /// The number of running jobs that were submitted with `PREEMPTIBLE`.
    pub(super) preemptible: u64,
    /// The number of QUEUED jobs that belong to a batch.
    pub(super) queued_in_batches: u64,
}

impl Subtotals {
    fn tables(&mut self) -> [&mut BTreeMap<ServiceName, SubtotalRow>; 3] {
        [&mut self.batches, &mut self.queues, &mut self.owners]
    }

    /// Adds a job (`step` 1) or subtracts it (-1).
    #[inline]
    pub(super) fn count(&mut self, job: &Job, step: i64) {
        if let Some(user_usage) = &mut self.user_usage
            && job.status() == Some(JobStatus::Running)
        {
            user_usage.count(job, step);
        }
        let Some(options) = job.options() else { return };
        let add = |sum: &mut u64, amount: u32| *sum = sum.saturating_add_signed(step * i64::from(amount));
        let shown = column(job.shown_status());
        let column = column(job.status());
        add(&mut self.preemptible, (options.preemptible && job.running().is_some()).into());
        add(&mut self.queued_in_batches, (options.batch.is_some() && job.status() == Some(JobStatus::Queued)).into());
        add(&mut self.named[column], options.named_queue().is_some().into());
        add(&mut self.named_shown[shown], options.named_queue().is_some().into());
        if job.displaced_from().is_some() {
            self.displaced_bytes = self.displaced_bytes.saturating_add_signed(step * job.cost().cast_signed());
        }
        let is_truncated = options.batch.is_some() && job.has_truncated_outputs();
        let owner = job.owner().and_then(ServiceName::new);
        for (rows, name) in
            self.tables().into_iter().zip([options.batch.as_ref(), options.named_queue(), owner.as_ref()])
        {
            let Some(name) = name else { continue };
            let row = rows.entry(name.clone()).or_insert(SubtotalRow::new(job.accepted));
            add(&mut row.truncated, is_truncated.into());
            add(&mut row.jobs[column], 1);
            add(&mut row.shown[shown], 1);
            if !job.status().is_some_and(JobStatus::is_ended) {
                row.open_bytes = row.open_bytes.saturating_add_signed(step * job.cost().cast_signed());
            }
            if let Some(took) = job.took_ms() {
                add(&mut row.durations.0, 1);
                row.durations.1 = row.durations.1.saturating_add_signed(step * took.cast_signed());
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

    /// Moves a job from status column `from` to `to` in the counts that clients see. Its actual status has not changed.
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

/// Builds job counts by calling `count` for each status.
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

/// Whether `name` passes the query's name filter and comes after its pagination cursor.
pub(super) fn matches_query(query: &NamesQuery, name: &ServiceName) -> bool {
    query.name.as_ref().is_none_or(|only| only == name) && Some(name) > query.after.as_ref()
}

impl JobTable {
    fn user_row(&self, user: &str) -> Option<&SubtotalRow> {
        self.subtotals.owners.get(&ServiceName::new(user)?)
    }

    /// A user's job counts by status, and the total size in bytes of their unfinished jobs.
    pub fn user_counts(&self, user: &str) -> (JobCounts, u64) {
        self.user_row(user).map(|row| (row.listed(), row.open_bytes)).unwrap_or_default()
    }
}

impl Queue {
    /// Whether a user has reached their quota: their unfinished jobs use at least as much of a resource as remains
    /// free. The resources are the number of jobs, their total size, and the number of ready queues.
    pub fn is_quota_reached(&self, user: &str, submit: &Submit, options: &JobOptions) -> bool {
        let Some(row) = self.table.user_row(user) else { return false };
        let open = [None, Some(JobStatus::Delayed), Some(JobStatus::Queued), Some(JobStatus::Running)];
        let open: u64 = open.into_iter().map(|status| row.jobs[column(status)]).sum();
        // Ready queues are not counted per user, so use an upper bound: the user's number of unfinished jobs, or the
        // total number of ready queues if that is lower.
        let needs = Needs::for_job(submit, Some(options));
        let time = TimeRequirement::for_job(submit.timeout, &submit.params, Some(options));
        let free_queues = self.ready_queues.remaining_capacity(self.classes.find(
            &submit.service,
            &submit.method,
            Some(options),
            &needs,
            time,
        ));
        let is_at_queue_quota = free_queues.is_some_and(|free| free <= MAX_READY_QUEUES / 2 && open >= free as u64);
        open > 0
            && (is_at_queue_quota
                || open + self.table.unfinished() >= self.config.max_jobs
                || row.open_bytes + self.table.bytes() >= self.config.max_bytes)
    }
}

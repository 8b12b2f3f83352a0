//! Describes batches and their jobs, for the answers to BATCHES and BATCH.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mutirao_state_machine::JobNumber;
use mutirao_wire::batch::{BatchJob, BatchQuery};
use mutirao_wire::time::Time;
use mutirao_wire::{BatchName, BatchView, BatchesAnswer, JOBS_PAGE, JobStatus, NamesQuery};

use super::{BatchEditor, BatchReader};
use crate::queue::signed_time::SignedTime;
use crate::queue::subtotals::{SubtotalRow, matches_query};
use crate::queue::table::column;

/// The number of jobs per page, roughly as many as fit into one protocol line.
const PAGE_SIZE: usize = 450;

/// The maximum number of outdated jobs per page for which a changed file is reported.
const MAX_EXPLAINED: usize = 8;

impl BatchReader<'_> {
    /// The age of the oldest running attempt of each batch that has one.
    fn longest_runs(&self, now: Time) -> BTreeMap<&BatchName, Duration> {
        let mut all = BTreeMap::new();
        for (_, job) in self.table.listed_after(None, Some(JobStatus::Running)) {
            if let Some((batch, (_, took))) = job.batch().zip(job.last_run(SignedTime::at(now))) {
                let longest = all.entry(batch).or_insert(took);
                *longest = took.max(*longest);
            }
        }
        all
    }

    /// One page of batches. The caller fills in `is_outdated`, `traffic`, `throttle` and `gaps`.
    pub(crate) fn summaries(&self, query: &NamesQuery, now: Time) -> BatchesAnswer {
        self.summaries_up_to(JOBS_PAGE, query, now)
    }

    /// All batches of which this master has more than replicas, with the gaps that their records hold.
    pub fn local_summaries(&self, now: Time) -> Vec<BatchView> {
        let mut batches = self.summaries_up_to(usize::MAX, &NamesQuery::default(), now).batches;
        batches.retain(|batch| self.local_part_is_replicated(&batch.name).is_some());
        for batch in &mut batches {
            batch.gaps = self.records.all.get(&batch.name).map(|record| record.gaps.clone()).unwrap_or_default();
        }
        batches
    }

    fn summaries_up_to(&self, limit: usize, query: &NamesQuery, now: Time) -> BatchesAnswer {
        let asked = self.records.all.iter().filter(|(name, _)| matches_query(query, name));
        let mut rows = asked.filter(|(_, batch)| {
            !batch.jobs.is_empty() || query.name.is_some() && (batch.has_missing_jobs() || !batch.displaced.is_empty())
        });
        let running = self.longest_runs(now);
        let empty = SubtotalRow::new(SignedTime::at(now));
        let batches = rows.by_ref().take(limit).map(|(name, batch)| {
            let row = self.table.subtotals.batches.get(name).unwrap_or(&empty);
            let counts = row.listed();
            let (timed, work) = row.durations;
            // On average, a running job is half done, so count the remaining work in half jobs.
            let halves = 2 * (counts.queued + counts.delayed) + counts.running;
            let remaining =
                work.saturating_mul(halves).checked_div(2 * timed * counts.running).map(Duration::from_millis);
            // Give no estimate if a running job has already taken far longer than the finished ones did.
            let usual = Duration::from_millis(work.checked_div(timed).unwrap_or(0)).saturating_mul(2);
            let longest = running.get(name).copied().unwrap_or_default();
            let remaining = remaining.filter(|remaining| longest <= usual.max(*remaining));
            let age = SignedTime::at(now).since(row.first_accepted);
            let work = Duration::from_millis(work);
            let (cause, held) = query.name.as_ref().and_then(|name| self.why_batch_is_blocked(name)).unzip();
            let is_complete = Some(
                halves + row.jobs[column(None)] + row.truncated == 0
                    && !batch.has_missing_jobs()
                    && !batch.jobs.is_empty(),
            );
            BatchView {
                name: name.clone(),
                owners: self.owners_of(name),
                contributors: batch.users.contributors(),
                is_own: None,
                namesakes: Vec::new(),
                counts,
                age,
                work,
                remaining,
                held,
                cause,
                is_complete,
                is_outdated: None,
                traffic: Default::default(),
                throttle: Default::default(),
                gaps: Default::default(),
            }
        });
        BatchesAnswer { batches: batches.collect(), more: rows.next().is_some() }
    }
}

impl BatchEditor<'_> {
    /// One page of a batch's jobs, and whether more follow. The caller fills in each job's `schedule`.
    pub(crate) fn page(&mut self, query: &BatchQuery) -> (Vec<(JobNumber, BatchJob)>, bool) {
        let after = query.after.as_ref().map(|id| self.ids.number_of(id).unwrap_or(JobNumber(u64::MAX)));
        let prefix = query.key_prefix.as_deref().unwrap_or_default();
        let members = self.reader().jobs_of(&query.name, after);
        let wanted = members.filter(|(_, job)| job.key.as_deref().unwrap_or("").starts_with(prefix));
        let wanted = wanted.filter(|(_, job)| !query.only_unsaved || job.has_unsaved_files() != Some(false));
        let mut numbers = BTreeSet::from_iter(wanted.map(|(number, _)| number).take(PAGE_SIZE + 1));
        if query.with_displaced {
            let displaced = self.reader().displaced_jobs(&query.name, after);
            numbers.extend(displaced.map(|(number, _)| number).take(PAGE_SIZE + 1));
        }
        let mut jobs =
            Vec::from_iter(numbers.iter().take(PAGE_SIZE).filter_map(|it| Some((*it, self.batch_job(*it)?))));
        for (number, job) in jobs.iter_mut().filter(|(_, job)| job.is_outdated && !job.is_displaced).take(MAX_EXPLAINED)
        {
            job.changed = self.changed_file(*number);
        }
        (jobs, numbers.len() > PAGE_SIZE)
    }

    fn batch_job(&mut self, number: JobNumber) -> Option<BatchJob> {
        let is_lost = self.records.lost.contains(&number);
        let is_current = if is_lost { Some(false) } else { self.has_current_outputs(number) };
        let job = self.table.get(number)?;
        let options = job.options()?;
        let has_unsaved = job.has_unsaved_files();
        Some(BatchJob {
            job_id: self.ids.id(number),
            // Report a failure even before it is durable. Otherwise `--update` would see an unfinished job, and keep it
            // in the expectation that it will succeed.
            status: if job.has_failed() { job.status() } else { job.shown_status() }.unwrap_or(JobStatus::Queued),
            identity: options.identity.clone(),
            position: options.position(),
            is_outdated: is_current != Some(true) || self.reader().has_shadowed_dependency(job),
            is_undecided: is_current.is_none(),
            changed: None,
            is_lost,
            schedule: None,
            lab_only: options.lab_only && !job.shown_status().is_some_and(JobStatus::is_ended),
            is_displaced: job.displaced_from().is_some(),
            has_unsaved: has_unsaved == Some(true),
            may_have_unsaved: has_unsaved.is_none(),
            is_unread: job.is_unread(),
        })
    }
}

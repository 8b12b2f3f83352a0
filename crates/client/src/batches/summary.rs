//! Combines the views that all masters have of a batch, including which jobs are missing.
//!
//! A batch's *gaps* say how it is incomplete, for example because jobs have expired. A *part* is the share of its jobs
//! that one master has accepted.

use std::collections::{BTreeMap, HashMap};
use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_wire::batch::{BatchAnswer, BatchChange, BatchJob, BatchQuery, Gaps, Part};
use mutirao_wire::{
    Address, BatchName, BatchView, BatchesAnswer, Body, ErrorAnswer, ErrorCode, JobCounts, JobStatus, NamesQuery,
    RecordsQuery, ServerId,
};

use super::unfinished;
use crate::ask::AskError;
use crate::connection::Connection;
use crate::gather::{Gathered, PlacedJobs, gather_with_hello, matching};
use crate::masters::OUTAGE_TIMEOUT;
use crate::question::{all_pages, question};

/// The extra timeout for a BATCH request, which may have to process a very large number of files.
const BATCH_EXTRA_TIME: Duration = Duration::from_secs(60);

/// How long a client waits for the other masters to learn about its jobs.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(1);

/// The answer of one master to BATCHES.
pub struct MasterBatches {
    pub address: Address,
    id: ServerId,
    pub lines: Vec<String>,
    pub batches: Vec<BatchView>,
}

/// The answers of all masters about a batch, starting with the connected master's. If the query was for several
/// batches, the only valid methods are [`BatchSummary::merged`] and [`BatchSummary::views`].
pub struct BatchSummary {
    pub(super) connection: Connection,
    pub answers: Vec<MasterBatches>,
    /// The errors of the masters that could not be queried.
    pub unavailable: Vec<AskError>,
}

fn has_jobs(batch: &BatchView) -> bool {
    batch.counts != JobCounts::default()
}

/// Asks a master whether outputs of a batch in `pages` are missing from its file store.
fn has_lost_outputs(connection: &mut Connection, pages: &[BatchesAnswer]) -> bool {
    let mut batches = pages.iter().flat_map(|page| &page.batches);
    let Some(batch) = batches.find(|batch| batch.is_outdated.is_some() && batch.counts.ok > 0) else { return false };
    let check = Body::Batch(Box::new(BatchQuery { wants_check: true, ..BatchQuery::first_page(&batch.name) }));
    question::<BatchAnswer>(connection, check, BATCH_EXTRA_TIME).is_ok_and(|(_, answer)| answer.lost > Some(0))
}

/// A batch's jobs, oldest first, each with the master where it has progressed furthest. Results are omitted.
pub fn jobs_of(connection: &Connection, name: &BatchName) -> Result<Gathered<PlacedJobs>, AskError> {
    matching(connection, &RecordsQuery { batch: Some(name.clone()), ..RecordsQuery::default() })
}

impl BatchSummary {
    /// Waits briefly until the other masters know that `master` holds jobs of this batch. If it then crashes, they can
    /// report those jobs as missing.
    pub fn await_propagation(master: &Connection, name: &BatchName) {
        let until = Instant::now() + PROPAGATION_TIMEOUT;
        let is_pending = |summary: BatchSummary| {
            let [own, others @ ..] = &summary.answers[..] else { return false };
            let lists = |answer: &MasterBatches, fits: &dyn Fn(&Part) -> bool| {
                answer.batches.iter().any(|batch| batch.gaps.elsewhere.iter().any(fits))
            };
            // Wait only if this master has jobs of its own in the batch, and not just replicas of another master's.
            let has_part = own.batches.iter().any(has_jobs) && !lists(own, &|part| part.is_copied);
            has_part && others.iter().any(|other| !lists(other, &|part| part.master == own.id.short()))
        };
        while master.masters().has_multiple()
            && Instant::now() < until
            && BatchSummary::fetch(master, Some(name)).is_ok_and(is_pending)
        {
            sleep(Duration::from_millis(10));
        }
    }

    /// Queries all masters for one batch, or for all batches. Fails only if no master answers.
    pub fn fetch(connection: &Connection, name: Option<&BatchName>) -> Result<BatchSummary, AskError> {
        let Gathered { found, unreachable: unavailable } = gather_with_hello(connection, |other, hello| {
            let page = |after| Body::Batches(Box::new(NamesQuery { name: name.cloned(), after }));
            let mut listing = all_pages::<BatchesAnswer>(other, Duration::ZERO, page)?;
            if has_lost_outputs(other, &listing.1) {
                listing = all_pages(other, Duration::ZERO, page)?;
            }
            let (lines, pages) = listing;
            let batches = pages.into_iter().flat_map(|page| page.batches).collect();
            let address = other.address().clone();
            Ok(MasterBatches { address, id: hello.presence.server_id.clone(), lines, batches })
        })?;
        let answers = found.into_iter().map(|master| master.answer).collect();
        let connection = connection.duplicate();
        Ok(BatchSummary { connection, answers, unavailable })
    }

    /// Merges the answers into one view per batch, paired with the masters that hold its jobs. The view's `gaps` (what
    /// is missing from the batch) cover the whole cluster, but its job counts come from the first of those masters
    /// only.
    pub fn merged(&self) -> Vec<(BatchView, Vec<&MasterBatches>)> {
        let mut all = BTreeMap::<&BatchName, Vec<_>>::new();
        for answer in &self.answers {
            answer.batches.iter().for_each(|batch| all.entry(&batch.name).or_default().push((answer, batch)));
        }
        all.into_values().filter_map(|views| self.merge(&views)).collect()
    }

    /// The progress of each batch in the whole cluster. The jobs of a batch that several masters hold are listed and
    /// counted, which fails if a further master has become unavailable.
    pub fn views(&self) -> Result<Vec<BatchView>, AskError> {
        let mut batches = Vec::new();
        for (mut batch, holders) in self.merged() {
            if holders.len() > 1 {
                let mut jobs = jobs_of(&self.connection, &batch.name)?;
                if jobs.unreachable.len() > self.unavailable.len() {
                    return Err(jobs.unreachable.remove(0));
                }
                let count = |status| jobs.found.iter().filter(|(_, job)| job.view.status == status).count() as u64;
                batch.counts = JobCounts {
                    delayed: count(JobStatus::Delayed),
                    queued: count(JobStatus::Queued),
                    running: count(JobStatus::Running),
                    ok: count(JobStatus::Ok),
                    nok: count(JobStatus::Nok),
                    cancelled: count(JobStatus::Cancelled),
                    buried: count(JobStatus::Buried),
                };
            }
            let is_complete = batch.gaps == Gaps::default() && unfinished(&batch.counts) == 0;
            batch.is_complete = Some(is_complete);
            batches.push(batch);
        }
        Ok(batches)
    }

    fn merge<'c>(&self, views: &[(&'c MasterBatches, &BatchView)]) -> Option<(BatchView, Vec<&'c MasterBatches>)> {
        let holders = Vec::from_iter(views.iter().filter(|(_, view)| has_jobs(view)));
        let mut merged = holders.first().copied().or(views.first())?.1.clone();
        merged.traffic = Default::default();
        for (_, view) in views {
            merged.age = merged.age.max(view.age);
            merged.remaining = merged.remaining.max(view.remaining);
            merged.traffic = merged.traffic.plus(view.traffic);
            if merged.held.is_none() {
                merged.held.clone_from(&view.held);
                merged.cause = view.cause;
            }
            // Take the maximum, because a sum would count replicas twice.
            merged.gaps.expired = merged.gaps.expired.max(view.gaps.expired);
            merged.gaps.expired_ok = merged.gaps.expired_ok.max(view.gaps.expired_ok);
            merged.gaps.is_salvaged |= view.gaps.is_salvaged;
            merged.gaps.cut = merged.gaps.cut.max(view.gaps.cut);
            merged.gaps.lost = merged.gaps.lost.max(view.gaps.lost);
            merged.is_outdated = merged.is_outdated.max(view.is_outdated);
        }
        // `is_mixed` means that results were computed from different versions of the dependencies. A master with only
        // replicas may lack the dependencies and so cannot tell. Ignore its view if the master that owns the jobs has
        // answered.
        let defers = |view: &BatchView| {
            let has_answered = |part: &Part| self.answers.iter().any(|answer| answer.id.short() == part.master);
            view.is_outdated != Some(true)
                && view.gaps.elsewhere.iter().any(|part| part.is_copied && has_answered(part))
        };
        merged.gaps.is_mixed = views.iter().any(|(_, view)| view.gaps.is_mixed && !defers(view));
        // Use the shortest list of unfinished submissions (`open`). When a submission finishes, the other masters take
        // a moment to learn of it, so longer lists may be stale.
        let marks = holders.iter().map(|(_, view)| &view.gaps.open);
        if let Some(open) = marks.min_by_key(|open| open.len()) {
            merged.gaps.open.clone_from(open);
        }
        let mut absent = self.unavailable_parts(views.iter().map(|(_, view)| *view));
        // Replicated jobs are not missing if their own master is the only unavailable one. If several are unavailable,
        // the replicas may be unreachable too.
        absent.retain(|part| !part.is_copied || holders.is_empty() || self.unavailable.len() > 1);
        merged.gaps.elsewhere = absent;
        let exists = !holders.is_empty() || merged.gaps != Gaps::default();
        exists.then(|| (merged, holders.iter().map(|(answer, _)| *answer).collect()))
    }

    /// The parts of the batch that are held by masters that did not answer.
    pub(super) fn unavailable_parts<'v>(&self, views: impl Iterator<Item = &'v BatchView>) -> Vec<Part> {
        let mut parts = Vec::from_iter(views.flat_map(|view| view.gaps.elsewhere.iter().cloned()));
        parts.retain(|part| self.answers.iter().all(|answer| answer.id.short() != part.master));
        parts.sort_by_key(|part| part.master.clone());
        parts.dedup();
        parts
    }

    /// The masters that have jobs of the batch.
    pub fn holders(&self) -> impl Iterator<Item = &MasterBatches> {
        self.answers.iter().filter(|answer| answer.batches.iter().any(has_jobs))
    }

    /// Builds a refusal for a problem with the batch that the client detected itself.
    pub(super) fn refusal(&self, code: ErrorCode, detail: String) -> AskError {
        AskError::Refused(self.connection.address().clone(), ErrorAnswer::new("BATCH", code, detail))
    }

    /// Fails unless every master that has accepted jobs of the batch is reachable.
    pub fn check_changeable(&self, name: &BatchName) -> Result<(), AskError> {
        let elsewhere = self.unavailable_parts(self.answers.iter().flat_map(|answer| &answer.batches));
        let gaps = Gaps { elsewhere, ..Gaps::default() };
        let why = gaps.describe(name.as_str()).pop();
        why.map_or(Ok(()), |why| Err(self.refusal(ErrorCode::WrongState, format!("nothing was changed: {why}"))))
    }

    /// Sends BATCH to one master, retrying while it is unavailable or busy.
    pub fn ask(&self, master: &Address, request: &Body) -> Result<BatchAnswer, AskError> {
        let mut connection = self.connection.pinned_to(master);
        let until = Instant::now() + OUTAGE_TIMEOUT;
        loop {
            match question(&mut connection, request.clone(), BATCH_EXTRA_TIME) {
                Err(error) if (error.is_unavailable() || error.is_code(&ErrorCode::Busy)) && Instant::now() < until => {
                    sleep(Duration::from_millis(100))
                }
                outcome => return outcome.map(|(_, answer)| answer),
            }
        }
    }

    /// Lists the batch's jobs, each with the master on which it has progressed furthest.
    pub fn jobs(&self, query: &BatchQuery) -> Result<Vec<(&Address, BatchJob)>, AskError> {
        let progress = |job: &BatchJob| {
            (
                job.status == JobStatus::Ok,
                job.status != JobStatus::Delayed,
                job.is_lost,
                !job.is_outdated,
                job.schedule.is_some(),
                !(job.has_unsaved || job.may_have_unsaved),
                !job.is_unread,
            )
        };
        let mut jobs = Vec::<(&Address, BatchJob)>::new();
        let mut indexes = HashMap::new();
        let should_query =
            |answer: &&MasterBatches| answer.batches.iter().any(|batch| has_jobs(batch) || query.with_displaced);
        for MasterBatches { address, .. } in self.answers.iter().filter(should_query) {
            let mut connection = self.connection.pinned_to(address);
            let page = |after| Body::Batch(Box::new(BatchQuery { after, ..query.clone() }));
            let (_, pages) = all_pages::<BatchAnswer>(&mut connection, Duration::ZERO, page)?;
            for job in pages.into_iter().flat_map(|page| page.jobs) {
                let index = *indexes.entry(job.job_id.clone()).or_insert(jobs.len());
                match jobs.get_mut(index) {
                    None => jobs.push((address, job)),
                    Some(known) if progress(&job) > progress(&known.1) => *known = (address, job),
                    Some(_) => {}
                }
            }
        }
        Ok(jobs)
    }

    /// Applies a change on every master that knows the batch.
    pub fn change(&self, change: BatchChange) -> Result<(), AskError> {
        let request = Body::BatchChange(Box::new(change));
        for answer in self.answers.iter().filter(|answer| !answer.batches.is_empty()) {
            while self.ask(&answer.address, &request)?.more {}
        }
        Ok(())
    }
}

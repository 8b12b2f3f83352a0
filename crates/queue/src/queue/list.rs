//! Lists jobs, one page at a time.

use mutirao_state_machine::JobNumber;
use mutirao_wire::command::without_terminal;
use mutirao_wire::time::Time;
use mutirao_wire::{
    DEFAULT_QUEUE, JOBS_PAGE, JobOptions, JobRecord, JobView, JobsQuery, MAX_LINE_BYTES, RecordsAnswer, RecordsQuery,
    ServerId, ServiceName,
};

use super::QueueReport;
use super::job::{Job, JobState};
use super::signed_time::SignedTime;

/// The maximum number of jobs scanned for a non-empty page. Scanning this many takes a fraction of a millisecond.
const SCAN_LIMIT: usize = 10_000;

/// The maximum number of jobs scanned while the page is still empty. It is high so that a listing rarely returns an
/// empty page.
const EMPTY_SCAN_LIMIT: usize = 1_000_000;

/// Larger results are omitted from listings of the newest jobs, because clients poll those frequently.
const MAX_LISTED_RESULT_BYTES: usize = 2048;

/// Which jobs a listing examines.
#[derive(Clone, Copy)]
enum ScanOrder {
    OldestFirst,
    /// Newest first, with at most this many jobs in the page.
    NewestFirst(usize),
    Only(JobNumber),
}

impl QueueReport<'_> {
    /// Returns a page of jobs in order of acceptance, and whether more may follow. The `AFTER` cursor stays valid if
    /// its job has been removed. If it belongs to another master, the page is empty.
    ///
    /// Jobs are listed and filtered by their client-visible status.
    pub fn list(&self, query: &JobsQuery, now: Time) -> (Vec<JobView>, bool) {
        self.list_for_owner(None, query, now)
    }

    /// Like [`Self::list`], optionally restricted to one owner's jobs.
    pub fn list_for_owner(&self, owner: Option<&str>, query: &JobsQuery, now: Time) -> (Vec<JobView>, bool) {
        let is_match = |job: &Job| owner.is_none() || job.owner() == owner;
        self.page(query, ScanOrder::OldestFirst, is_match, |number, _| Some((self.shown_view(number, now, true)?, 0)))
    }

    /// Like [`Self::list`], but returns each job's full record. `name_of` looks up a worker's name.
    pub fn records<'a>(
        &self,
        query: &RecordsQuery,
        name_of: &dyn Fn(&ServerId) -> Option<&'a str>,
        now: Time,
    ) -> RecordsAnswer {
        let RecordsQuery { status, service, batch, queue, owner, worker, max_age, min_age, after, .. } = query.clone();
        let order = match (query.job_id.as_ref().map(|id| self.ids.number_of(id)), query.newest) {
            (Some(None), _) => return RecordsAnswer { jobs: Vec::new(), more: false },
            (Some(Some(number)), _) => ScanOrder::Only(number),
            (None, Some(limit)) => ScanOrder::NewestFirst(limit as usize),
            (None, None) => ScanOrder::OldestFirst,
        };
        let is_match = |job: &Job| {
            let age = SignedTime::at(now).since(job.accepted);
            let ran = match &job.state {
                JobState::Ended(end) => end.worker.as_ref(),
                JobState::Running(run) if !job.is_unsent() => Some(&run.worker),
                _ => None,
            };
            let is_by = |text| ran.is_some_and(|id| id.as_str().starts_with(text) || name_of(id) == Some(text));
            let queue_name = || self.classes.queue(job.class).map_or(DEFAULT_QUEUE, ServiceName::as_str);
            (batch.is_none() || job.options().is_some_and(|options| options.batch == batch))
                && queue.as_ref().is_none_or(|name| name.as_str() == queue_name())
                && (owner.is_none() || job.owner() == owner.as_deref())
                && worker.as_deref().is_none_or(is_by)
                && min_age <= Some(age)
                && max_age.is_none_or(|limit| age <= limit)
        };
        let (jobs, more) =
            self.page(&JobsQuery { list: true, status, service, after }, order, is_match, |number, job| {
                let view = self.shown_view(number, now, true)?;
                let run = job.last_run(SignedTime::at(now));
                let usage = job.usage().filter(|_| view.status.is_ended());
                let mut record = JobRecord {
                    result_omitted: false,
                    params: job.params.as_ref().map(without_terminal),
                    key: job.key.as_deref().map(str::to_owned),
                    priority: job.priority.into(),
                    timeout: Some(job.timeout()),
                    // Omit the file set's id, because knowing it grants access to the files.
                    options: JobOptions { files: None, variables: None, ..job.options().cloned().unwrap_or_default() },
                    worker_name: view.worker.as_ref().and_then(name_of).map(str::to_owned),
                    started: run.map(|(started, _)| SignedTime::at(now).since(started)),
                    duration: run.map(|(_, took)| took),
                    exit: view.result.as_ref().and_then(|result| result.member("EXIT")?.as_str().parse().ok()),
                    cpu: usage.map(|usage| usage.cpu),
                    peak_memory: usage.map(|usage| usage.peak_memory),
                    past: self.describe_wait(number, now),
                    moved_after: job.moved_after().map(str::to_owned),
                    traffic: self.transfer_progress(number, now),
                    codes: if view.reason.is_some() { self.cause(number).into() } else { Default::default() },
                    view,
                };
                if let Some(printed) = job.partial_output().filter(|_| query.output) {
                    record.view.result = Some(printed.clone());
                }
                if query.newest.is_some() {
                    record.result_omitted =
                        record.view.result.take_if(|it| it.as_str().len() > MAX_LISTED_RESULT_BYTES).is_some();
                }
                let size = record.shrink_to_limit();
                Some((record, size))
            });
        RecordsAnswer { jobs, more }
    }

    /// One page of the jobs that match `query` and `filter`. `show` builds an entry and estimates its size in bytes.
    fn page<T>(
        &self,
        query: &JobsQuery,
        order: ScanOrder,
        filter: impl Fn(&Job) -> bool,
        show: impl Fn(JobNumber, &Job) -> Option<(T, usize)>,
    ) -> (Vec<T>, bool) {
        let after = match &query.after {
            None => None,
            Some(id) => match self.ids.number_of(id) {
                None => return (Vec::new(), false),
                cursor => cursor,
            },
        };
        let service = query.service.as_ref();
        if service.is_some_and(|name| !self.classes.has_service(name)) {
            return (Vec::new(), false);
        }
        let jobs: Box<dyn Iterator<Item = (JobNumber, &Job)>> = match order {
            ScanOrder::OldestFirst => Box::new(self.table.listed_after(after, query.status)),
            ScanOrder::NewestFirst(_) => Box::new(self.table.listed_before(after, query.status)),
            ScanOrder::Only(number) => Box::new(self.table.get(number).map(|job| (number, job)).into_iter()),
        };
        let limit = if let ScanOrder::NewestFirst(limit) = order { limit.min(JOBS_PAGE) } else { JOBS_PAGE };
        let mut page = Vec::new();
        let mut bytes = 0;
        for (scanned, (number, job)) in jobs.enumerate() {
            let is_full = page.len() == limit || bytes > MAX_LINE_BYTES;
            if is_full || scanned >= EMPTY_SCAN_LIMIT || scanned >= SCAN_LIMIT && !page.is_empty() {
                return (page, true);
            }
            let is_match = service.is_none_or(|name| name == self.classes.service(job.class))
                && query.status.is_none_or(|status| job.shown_status() == Some(status));
            if is_match
                && filter(job)
                && let Some((entry, size)) = show(number, job)
            {
                bytes += size;
                page.push(entry);
            }
        }
        (page, false)
    }
}

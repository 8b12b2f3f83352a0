//! Lists jobs, one page at a time.

use mutirao_state_machine::JobNumber;
use mutirao_wire::command::without_terminal;
use mutirao_wire::time::Time;
use mutirao_wire::{
    DEFAULT_QUEUE, JOBS_PAGE, JobOptions, JobRecord, JobView, JobsQuery, MAX_LINE_BYTES, RecordsAnswer, RecordsQuery,
    ServerId, ServiceName, literal,
};

use super::Queue;
use super::job::{Job, State};
use super::moment::Moment;

/// How many jobs a listing examines after it has found one. This takes some tenths of a millisecond.
const LOOK_AT: usize = 10_000;

/// How many jobs it examines until it finds the first one, so that each page makes progress.
const LOOK_AT_MOST: usize = 1_000_000;

/// The longest result in a list of the newest jobs, in bytes. Such lists are asked for again and again.
const SHORT_RESULT: usize = 2048;

/// Which jobs a listing examines.
#[derive(Clone, Copy)]
enum Walk {
    OldestFirst,
    /// The page ends when it has this many.
    NewestFirst(usize),
    Only(JobNumber),
}

impl Queue {
    /// A page of jobs in the order of their acceptance, and whether there may be more. If the job in `AFTER` is gone,
    /// the list continues where it was. If it belongs to another master, the list is empty.
    ///
    /// Jobs are listed and chosen by their shown status.
    pub fn list(&self, query: &JobsQuery, now: Time) -> (Vec<JobView>, bool) {
        self.list_of(None, query, now)
    }

    /// Like [`Queue::list`], with only the jobs of the owner if one is given.
    pub fn list_of(&self, owner: Option<&str>, query: &JobsQuery, now: Time) -> (Vec<JobView>, bool) {
        let fits = |job: &Job| owner.is_none() || job.owner() == owner;
        self.page(query, Walk::OldestFirst, fits, |number, _| Some((self.shown(number, now, true)?, 0)))
    }

    /// Like [`Queue::list`], with all that is known about each job. `name_of` gives the name of a worker.
    pub fn records<'a>(
        &self,
        query: &RecordsQuery,
        name_of: &dyn Fn(&ServerId) -> Option<&'a str>,
        now: Time,
    ) -> RecordsAnswer {
        let RecordsQuery { status, service, batch, queue, owner, worker, max_age, min_age, after, .. } = query.clone();
        let walk = match (query.job_id.as_ref().map(|id| self.number(id)), query.newest) {
            (Some(None), _) => return RecordsAnswer { jobs: Vec::new(), more: false },
            (Some(Some(number)), _) => Walk::Only(number),
            (None, Some(most)) => Walk::NewestFirst(most as usize),
            (None, None) => Walk::OldestFirst,
        };
        let fits = |job: &Job| {
            let age = Moment::at(now).since(job.accepted);
            let ran = match &job.state {
                State::Ended(end) => end.worker.as_ref(),
                State::Running(run) if !job.is_unsent() => Some(&run.worker),
                _ => None,
            };
            let is_by = |text| ran.is_some_and(|id| id.as_str().starts_with(text) || name_of(id) == Some(text));
            let its_queue = || self.names.queue(job.pair).map_or(DEFAULT_QUEUE, ServiceName::as_str);
            (batch.is_none() || job.options().is_some_and(|options| options.batch == batch))
                && queue.as_ref().is_none_or(|name| name.as_str() == its_queue())
                && (owner.is_none() || job.owner() == owner.as_deref())
                && worker.as_deref().is_none_or(is_by)
                && min_age <= Some(age)
                && max_age.is_none_or(|most| age <= most)
        };
        let (jobs, more) = self.page(&JobsQuery { list: true, status, service, after }, walk, fits, |number, job| {
            let view = self.shown(number, now, true)?;
            let run = job.last_run(Moment::at(now));
            let usage = job.usage().filter(|_| view.status.is_ended());
            let mut record = literal!(JobRecord {
                result_omitted: false,
                params: job.params.as_ref().map(without_terminal),
                key: job.key.as_deref().map(str::to_owned),
                priority: job.priority.into(),
                timeout: Some(job.timeout()),
                // The id of the files gives access to them.
                options: literal!(JobOptions {
                    files: None,
                    variables: None,
                    ..job.options().cloned().unwrap_or_default()
                }),
                worker_name: view.worker.as_ref().and_then(name_of).map(str::to_owned),
                started: run.map(|(begun, _)| Moment::at(now).since(begun)),
                duration: run.map(|(_, took)| took),
                exit: view.result.as_ref().and_then(|result| result.member("EXIT")?.as_str().parse().ok()),
                cpu: usage.map(|usage| usage.cpu),
                peak_memory: usage.map(|usage| usage.peak_memory),
                past: self.past(number, now),
                traffic: self.traffic_of(number, now),
                sent_facts: if view.reason.is_some() { self.cause(number).into() } else { Default::default() },
                view,
            });
            if let Some(printed) = job.printed().filter(|_| query.output) {
                record.view.result = Some(printed.clone());
            }
            if query.newest.is_some() {
                record.result_omitted = record.view.result.take_if(|it| it.as_str().len() > SHORT_RESULT).is_some();
            }
            let size = record.fit();
            Some((record, size))
        });
        RecordsAnswer { jobs, more }
    }

    /// The jobs that match the query and `also`. `show` makes an entry, and estimates its bytes.
    fn page<T>(
        &self,
        query: &JobsQuery,
        walk: Walk,
        also: impl Fn(&Job) -> bool,
        show: impl Fn(JobNumber, &Job) -> Option<(T, usize)>,
    ) -> (Vec<T>, bool) {
        let after = match &query.after {
            None => None,
            Some(id) => match self.ids.place(id) {
                None => return (Vec::new(), false),
                place => place,
            },
        };
        let service = query.service.as_ref();
        if service.is_some_and(|name| !self.names.has_service(name)) {
            return (Vec::new(), false);
        }
        let jobs: Box<dyn Iterator<Item = (JobNumber, &Job)>> = match walk {
            Walk::OldestFirst => Box::new(self.table.listed_after(after, query.status)),
            Walk::NewestFirst(_) => Box::new(self.table.listed_before(after, query.status)),
            Walk::Only(number) => Box::new(self.table.get(number).map(|job| (number, job)).into_iter()),
        };
        let most = if let Walk::NewestFirst(most) = walk { most.min(JOBS_PAGE) } else { JOBS_PAGE };
        let mut page = Vec::new();
        let mut bytes = 0;
        for (looked, (number, job)) in jobs.enumerate() {
            let is_full = page.len() == most || bytes > MAX_LINE_BYTES;
            if is_full || looked >= LOOK_AT_MOST || looked >= LOOK_AT && !page.is_empty() {
                return (page, true);
            }
            let fits = service.is_none_or(|name| name == self.names.service(job.pair))
                && query.status.is_none_or(|status| job.shown() == Some(status));
            if fits
                && also(job)
                && let Some((entry, size)) = show(number, job)
            {
                bytes += size;
                page.push(entry);
            }
        }
        (page, false)
    }
}

//! Stops a running job as soon as its progress reports show that its result would be refused.

use std::collections::HashSet;
use std::path::PathBuf;
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{mem, thread};

use mutirao_wire::{Body, JobId, JobRecord, JobRef, JobStatus, RecordsQuery};

use super::check::Verdict;
use super::{NeedKind, ResultCheck};
use crate::ask::AskError;
use crate::batches::current_user;
use crate::connection::Connection;
use crate::failover::ask_about;
use crate::question::each_page_of_records;

/// The bounds of the time between two looks, which grows while a command waits.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
const MAX_INTERVAL: Duration = Duration::from_secs(10);

/// Looks at the running jobs of one command from time to time.
pub(crate) struct RunningJobs {
    check: ResultCheck,
    began: Instant,
    next_look: Instant,
    /// The outputs of the last look. A job may remove a file again, so an output counts only when it is seen twice.
    outputs: HashSet<(JobId, PathBuf)>,
}

impl RunningJobs {
    pub(crate) fn new(check: &ResultCheck) -> RunningJobs {
        let began = Instant::now();
        RunningJobs { check: check.clone(), began, next_look: began + MIN_INTERVAL, outputs: HashSet::new() }
    }

    /// If it is time, looks at the running jobs that are like `sample`, and for which `is_awaited` holds.
    pub(crate) fn look(&mut self, master: &Connection, sample: &JobId, is_awaited: impl Fn(&JobId) -> bool) {
        let now = Instant::now();
        if now < self.next_look {
            return;
        }
        let (origin, keeps_jobs) = {
            let state = self.check.state();
            (state.origin_of(sample), state.settings.keeps_jobs)
        };
        let mut running = Vec::new();
        let master = &mut master.duplicate();
        if origin.is_private || keeps_jobs {
            let query = RecordsQuery { status: Some(JobStatus::Running), output: true, ..RecordsQuery::default() };
            let job_id = origin.batch.is_none().then(|| sample.clone());
            // Whatever this misses, the next look or the job's result has.
            let _: Result<(), AskError> = each_page_of_records(
                master,
                &RecordsQuery { batch: origin.batch.clone(), job_id, ..query },
                |_, _, page| {
                    running.extend(page.jobs.into_iter().filter(|job| is_awaited(&job.view.job_id)));
                    Ok(())
                },
            );
        }
        let interval = (self.began.elapsed() / 10).clamp(MIN_INTERVAL, MAX_INTERVAL).max(20 * now.elapsed());
        let earlier = mem::take(&mut self.outputs);
        running.iter().for_each(|job| self.stop_if_refused(master, job, &earlier));
        self.next_look = Instant::now() + interval;
    }

    fn stop_if_refused(&mut self, master: &mut Connection, job: &JobRecord, earlier: &HashSet<(JobId, PathBuf)>) {
        let id = &job.view.job_id;
        let mut state = self.check.state();
        let mut needs = state.needs_of(master, &job.view, false).unwrap_or_default();
        needs.retain(|need| {
            let output = (id.clone(), need.path.clone());
            self.outputs.insert(output.clone());
            need.kind != NeedKind::Output || earlier.contains(&output)
        });
        let origin = state.origin_of(id);
        // The files of this machine say nothing about a job that was submitted on another, or by somebody else.
        let owner = &job.options.owner;
        let mut is_own = || origin.root().is_dir() && (owner.is_none() || *owner == current_user(master));
        if needs.is_empty() || state.stopped.contains_key(id) || !is_own() {
            return;
        }
        // Only a result says whether a neighbour has produced it.
        let verdict = state.settle(&job.view, needs, origin.may_leave_lab);
        if verdict != Verdict::Accepted {
            state.stopped.insert(id.clone(), verdict);
            let job = JobRef::Id(id.clone());
            // If this fails, the job runs on, and is refused when it ends.
            let _: Result<_, AskError> = ask_about(master, &job, &Body::cancel(job.clone()));
        }
    }
}

impl ResultCheck {
    /// Stops this job if it turns out to need something, until the returned value is dropped.
    pub fn watch(&self, master: Connection, job: JobId) -> mpsc::Sender<()> {
        let (guard, dropped) = mpsc::channel();
        let mut running = RunningJobs::new(self);
        let watch = move || {
            while dropped.recv_timeout(MIN_INTERVAL / 4) == Err(mpsc::RecvTimeoutError::Timeout) {
                running.look(&master, &job, |other| *other == job);
            }
        };
        // Without the thread, the job is refused when it ends.
        let _: std::io::Result<_> = thread::Builder::new().name("outside".to_owned()).spawn(watch);
        guard
    }
}

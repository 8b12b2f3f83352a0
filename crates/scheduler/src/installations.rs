//! Keeps installations from delaying jobs. None of this is persisted.
//!
//! The first job of a Python program goes to a worker that has already installed its packages, if one has a free slot.
//! No job waits for such a worker. Later jobs are placed as usual, and once the first succeeds, its worker can take
//! over those still waiting for an installation elsewhere.
//!
//! A workload that is being installed on a worker keeps one slot there, for the job that does the work. Its other jobs
//! would only wait, so they give way to any job that can use their slots and has no lower priority.

use std::collections::{BTreeMap, VecDeque};

use mutirao_conventions::software::needs_python;
use mutirao_farm::farm::{FarmWorker, WorkerKey};
use mutirao_queue::queue::{Job, Queue};
use mutirao_state_machine::JobNumber;
use mutirao_wire::batch::digest;
use mutirao_wire::command::{CommandSpec, may_be_resident};
use mutirao_wire::files::parent_of;
use mutirao_wire::{Attempt, ServerId};

use crate::Scheduler;
use crate::decision::PlacementDecision;
use crate::fair_share::FairSharePick;
use crate::matching::{Matcher, Stage};

const MAX_INSTALLATIONS: usize = 1024;
const MAX_RUNS: usize = 64;

/// Records which workers have installed which software. Both lists have the newest entry first.
#[derive(Clone, Debug, Default)]
pub(crate) struct Installations {
    installed: VecDeque<(u64, ServerId)>,
    /// The runs of Python programs whose first job has started. Each run is identified by the file set that its jobs
    /// share.
    runs: VecDeque<String>,
}

/// A digest of the software that a job has its worker install. `None` unless the job has a setup and may run in a
/// long-lived (resident) process. The worker keeps that software for later runs.
fn software_of(queue: &Queue, job: JobNumber) -> Option<u64> {
    let spec = CommandSpec::parse(&queue.params_of(job).filter(may_be_resident)?);
    let conda = spec.conda.as_ref().map_or("", |conda| &conda.id);
    Some(digest([queue.classes().owner(queue.class_of(job)?.0), spec.setup.as_ref()?.name.as_str(), conda]))
}

impl Scheduler {
    /// Records that an attempt's worker has finished installing the job's software.
    pub fn on_installed(&mut self, queue: &Queue, attempt: &Attempt) {
        if let Some((job, _, worker)) = queue.job_running(attempt)
            && let Some(software) = software_of(queue, job)
        {
            let entry = (software, worker.clone());
            self.installations.installed.retain(|known| *known != entry);
            self.installations.installed.push_front(entry);
            self.installations.installed.truncate(MAX_INSTALLATIONS);
        }
    }
}

impl Installations {
    /// For the first job of a program run, a free worker that already has its software. `None` leaves the placement
    /// unchanged.
    pub(crate) fn worker_for(
        &mut self,
        matcher @ Matcher { queue, .. }: Matcher<'_>,
        job: JobNumber,
    ) -> Option<WorkerKey> {
        if self.installed.is_empty() {
            return None;
        }
        let set = queue.options_of(job)?.files.as_ref()?.as_str();
        let run = parent_of(set).unwrap_or(set);
        if self.runs.iter().any(|known| known == run) {
            return None;
        }
        self.runs.push_front(run.to_owned());
        self.runs.truncate(MAX_RUNS);
        let required = matcher.requirements_of_job(job).filter(|required| required.filter.is_none())?;
        let wanted = software_of(queue, job)?;
        matcher.pick_among(job, required, &|worker, is_borrowed| {
            !is_borrowed && self.installed.iter().any(|(software, known)| *software == wanted && known == worker)
        })
    }
}

impl<'a> Matcher<'a> {
    /// The jobs that wait for their software on this master's workers, oldest first.
    fn installing(&self) -> impl Iterator<Item = (JobNumber, &'a Job, &'a FarmWorker)> + use<'a> {
        let Matcher { queue, farm, .. } = *self;
        queue.fetches().filter_map(move |(number, job, _)| {
            let needs = queue.classes().needs(job.class());
            let worker = farm.get(job.running()?.1)?;
            (needs.implied().conda || needs_python(needs)).then_some((number, job, worker))
        })
    }

    /// Whether a waiting job may have a slot before `other`, because it would not just wait on that worker.
    fn may_pass(&self, job: JobNumber, worker: WorkerKey, other: &Job) -> bool {
        self.queue.job(job).is_some_and(|job| job.priority() >= other.priority() && !self.is_installing(job, worker))
    }

    fn is_installing(&self, job: &Job, worker: WorkerKey) -> bool {
        self.installing().any(|(_, other, on)| on.key() == worker && other.class().workload() == job.class().workload())
    }

    /// The job that should start instead of the one in `turn`, which would only wait for an installation.
    #[inline]
    pub(crate) fn turn_past_installation(&self, turn: &FairSharePick<WorkerKey>) -> Option<FairSharePick<WorkerKey>> {
        self.queue.fetches().next()?;
        let waiting = self.queue.job(turn.job)?;
        if !self.is_installing(waiting, turn.worker) {
            return None;
        }
        let others = self.startable_heads().filter(|(_, (job, worker))| self.may_pass(*job, *worker, waiting));
        self.fair_share.pick(self.queue, others)
    }

    /// Finds a waiting job that can start in the place of jobs that wait for another one to install their software.
    #[inline]
    pub(crate) fn find_displacement(&self) -> Option<PlacementDecision> {
        if self.queue.ready().waiting() == 0 {
            return None;
        }
        let mut groups: BTreeMap<_, (&FarmWorker, Vec<(JobNumber, &Job)>)> = BTreeMap::new();
        for (number, job, worker) in self.installing() {
            let group = groups.entry((worker.key(), job.class().workload()));
            group.and_modify(|(_, idle)| idle.push((number, job))).or_insert((worker, Vec::new()));
        }
        let mut groups = groups.into_values().filter(|(worker, idle)| !idle.is_empty() && worker.is_ready_for_jobs());
        groups.find_map(|(worker, idle)| self.claimants().find_map(|job| self.displacement(job, worker, &idle)))
    }

    /// Starts `job` in the place of the newest of the `idle` jobs that make enough room.
    fn displacement(
        &self,
        job: JobNumber,
        worker: &FarmWorker,
        idle: &[(JobNumber, &Job)],
    ) -> Option<PlacementDecision> {
        let required = self.requirements_of_job(job)?;
        if !self.reaches(Stage::Eligible, worker, &required) || !self.has_memory_for(worker, &required, &[]) {
            return None;
        }
        let mut revoked = Vec::new();
        let mut attempts = Vec::new();
        for (number, other) in idle.iter().rev().filter(|(_, other)| self.may_pass(job, worker.key(), other)) {
            revoked.push(*number);
            attempts.push(Attempt { job_id: self.queue.id(*number), attempt: other.running()?.0 });
            if required.usable(worker, worker.free_without(&attempts)).fits(required.needs) {
                return Some(PlacementDecision::Displace { revoked, job, worker: worker.key() });
            }
        }
        None
    }
}

//! Gives the first job of a Python program to a worker that has already installed its packages, if one has a free slot.
//!
//! No job waits for such a worker. Later jobs are placed as usual, and once the first succeeds, its worker can take
//! over those still waiting for an installation elsewhere. None of this is persisted.

use std::collections::VecDeque;

use mutirao_farm::farm::WorkerKey;
use mutirao_queue::queue::Queue;
use mutirao_state_machine::JobNumber;
use mutirao_wire::batch::digest;
use mutirao_wire::command::{CommandSpec, may_be_resident};
use mutirao_wire::files::parent_of;
use mutirao_wire::{Attempt, ServerId};

use crate::Scheduler;
use crate::matching::Matcher;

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

//! Gives the first job of a Python program to a worker that has installed its packages before, if one has room.
//!
//! No job waits for such a worker. Further jobs are spread as usual, and the first one's success lets its worker take
//! over those that wait for an installation elsewhere. A master forgets all this when it restarts.

use std::collections::VecDeque;

use mutirao_farm::farm::{Demand, Farm, WorkerKey};
use mutirao_queue::queue::Queue;
use mutirao_state_machine::JobNumber;
use mutirao_state_machine::attempts::{Admission, Filter, Reach};
use mutirao_wire::batch::digest;
use mutirao_wire::command::{CommandSpec, may_be_resident};
use mutirao_wire::files::parent_of;
use mutirao_wire::{Attempt, ServerId};

use super::dispatch::demand_of_job;

const MAX_INSTALLATIONS: usize = 1024;
const MAX_RUNS: usize = 64;

/// Both lists have the newest entry first.
#[derive(Clone, Debug, Default)]
pub(super) struct Installations {
    done: VecDeque<(u64, ServerId)>,
    /// The shared sets of the runs whose first job has started.
    runs: VecDeque<String>,
}

/// Stands for what a worker installs for a resident command, and keeps for the next run.
fn software_of(queue: &Queue, job: JobNumber) -> Option<u64> {
    let spec = CommandSpec::parse(&queue.params_of(job).filter(may_be_resident)?);
    let conda = spec.conda.as_ref().map_or("", |conda| &conda.id);
    Some(digest([queue.owner_of(queue.pair_of(job)?.0), spec.setup.as_ref()?.name.as_str(), conda]))
}

/// Admits the own workers that have this software.
#[derive(Debug)]
struct Equipped<'a>(&'a Installations, u64);

impl Admission for Equipped<'_> {
    fn admits(&self, _: Reach, worker: &ServerId, is_borrowed: bool) -> bool {
        !is_borrowed && self.0.done.iter().any(|(software, known)| *software == self.1 && known == worker)
    }
}

impl Installations {
    /// Reports that the worker of an attempt has completed a slow preparation.
    pub(super) fn note(&mut self, queue: &Queue, attempt: &Attempt) {
        if let Some(job) = queue.number(&attempt.job_id)
            && let Some((_, worker)) = queue.running_at(job).filter(|(nth, _)| *nth == attempt.attempt)
            && let Some(software) = software_of(queue, job)
        {
            let entry = (software, worker.clone());
            self.done.retain(|known| *known != entry);
            self.done.push_front(entry);
            self.done.truncate(MAX_INSTALLATIONS);
        }
    }

    /// The worker that should get a job that is about to start. `None`: the usual one.
    pub(super) fn worker_for(&mut self, queue: &Queue, farm: &Farm, job: JobNumber) -> Option<WorkerKey> {
        if self.done.is_empty() {
            return None;
        }
        let set = queue.options_of(job)?.files.as_ref()?.as_str();
        let run = parent_of(set).unwrap_or(set);
        if self.runs.iter().any(|known| known == run) {
            return None;
        }
        self.runs.push_front(run.to_owned());
        self.runs.truncate(MAX_RUNS);
        let demand = demand_of_job(queue, job).filter(|demand| demand.filter.is_none())?;
        let equipped = Equipped(self, software_of(queue, job)?);
        let filter = Some(Filter { admission: &equipped, reach: queue.pair_of(job)?.0.reach() });
        farm.pick_for(job, &Demand { filter, ..demand }, |_| false)
    }
}

//! Keeps each worker's latest report of its GPUs, and tracks which attempt has which of them.
//!
//! Any job with a GPU may take any card's extra slot, and a job with a whole card starts without one. A slot that
//! belonged to its card would spread sharing jobs over all cards during a sweep. The price is up to one more job for
//! each card that sharing jobs have left free.

use mutirao_state_machine::free_gpus::GpuSet;
use mutirao_wire::gpus::{GPU, Gpu, GpuJob, MAX_GPUS};
use mutirao_wire::needs::WorkerResources;
use mutirao_wire::{Attempt, Needs, ServerId, quote};

use super::state_machine::Farm;
use super::worker::FarmWorker;

/// Bounds a worker's report, and counts the GPUs that it offers.
pub(super) fn normalise_report(resources: &mut WorkerResources) {
    resources.gpus.truncate(MAX_GPUS);
    for Gpu { uuid, model, fault, warning, .. } in &mut resources.gpus {
        [uuid, model, fault, warning].into_iter().flatten().for_each(|text| *text = quote(text, 80));
    }
    if !resources.gpus.is_empty() {
        resources.named.set_count(GPU, resources.gpus.iter().filter(|gpu| gpu.is_offered()).count());
    }
}

/// Copies a new report's GPUs into the stored resources. Returns whether different jobs may fit now.
pub(super) fn update_gpus(old: &mut WorkerResources, new: &WorkerResources) -> bool {
    let is_same = old.gpus.len() == new.gpus.len()
        && old.gpus.iter().zip(&new.gpus).all(|(old, new)| old.has_capacity_of(new))
        && old.are_gpus_detected == new.are_gpus_detected
        && old.has_gpu_slots == new.has_gpu_slots;
    old.has_gpu_slots = new.has_gpu_slots;
    old.gpus.clone_from(&new.gpus);
    old.are_gpus_detected = new.are_gpus_detected;
    !is_same
}

impl FarmWorker {
    /// The worker's GPUs, by unit. Empty if it does not describe them.
    pub fn gpus(&self) -> &[Gpu] {
        self.resources().map_or(&[], |resources| &resources.gpus)
    }

    /// Whether jobs with a GPU have extra slots on the worker.
    #[inline]
    pub(super) fn has_gpu_slots(&self) -> bool {
        self.resources().is_some_and(|resources| resources.has_gpu_slots && !resources.gpus.is_empty())
    }

    /// The GPUs that an attempt has. If it started before this master did, only the worker's report says which.
    pub fn gpus_of(&self, attempt: &Attempt) -> GpuSet {
        let chosen = self.running.get(attempt).map(|running| running.gpus).unwrap_or_default();
        if !chosen.is_empty() {
            return chosen;
        }
        let reported = (0..).zip(self.gpus()).filter(|(_, gpu)| gpu.jobs.iter().any(|job| job.attempt == *attempt));
        reported.map(|(unit, _)| unit).collect()
    }

    /// The worker's GPUs, each with the attempts that have it now. The farm knows only some of their users.
    pub fn gpus_with_jobs(&self) -> Vec<Gpu> {
        let jobs_on = |unit| {
            let here = self.allocations().filter(|(attempt, _)| self.gpus_of(attempt).contains(unit));
            let job = |(attempt, needs): &(Attempt, Needs)| {
                let user = self.running.get(attempt).and_then(|running| running.user.as_deref()).map(str::to_owned);
                GpuJob { attempt: attempt.clone(), memory: needs.gpu_memory(), user }
            };
            here.map(job).collect()
        };
        (0..).zip(self.gpus()).map(|(unit, gpu)| Gpu { jobs: jobs_on(unit), ..gpu.clone() }).collect()
    }
}

impl Farm {
    /// A worker's resources as the list of workers shows them.
    pub fn listed_resources(&self, worker: &ServerId) -> Option<WorkerResources> {
        let worker = self.get(worker)?;
        Some(WorkerResources { gpus: worker.gpus_with_jobs(), ..worker.resources()?.clone() })
    }
}

//! Keeps the worker's list of GPUs, and reports it to the master.
//!
//! The list has one entry per unit of the resource `gpu`. If the machine's owner has declared no count, it follows the
//! measurements, and the GPUs count as detected.

use mutirao_state_machine::RunId;
use mutirao_state_machine::free_gpus::GpuSet;
use mutirao_wire::JobOrder;
use mutirao_wire::gpus::{GPU, Gpu, GpuJob, MAX_GPUS};
use mutirao_wire::needs::{ResourceGrant, WorkerResources};
use mutirao_wire::slots::{CIRCLE_METHOD, GUEST_METHOD};

use super::phases::WorkerMachine;
use super::reservations::ResourceReservations;

/// The most attempts that a report lists on its GPUs, so that it fits in a line. A restarted master guesses the GPUs of
/// the others, and the worker refuses any job that does not fit as a result.
const MAX_LISTED_JOBS: usize = 64;

/// The GPUs that a grant includes.
pub(super) fn gpus_of(grant: &ResourceGrant) -> GpuSet {
    grant.units.iter().filter(|(name, _)| name.as_str() == GPU).flat_map(|(_, units)| units).copied().collect()
}

impl ResourceReservations {
    /// Rebuilds the list of GPUs, after the resources or the measurement have changed.
    pub(super) fn update_gpus(&mut self) {
        let Some(resources) = &mut self.resources else { return };
        let declared = |resources: &WorkerResources| {
            resources.named.all().iter().find(|(name, _)| name.as_str() == GPU).map(|(_, count)| count.unwrap_or(0))
        };
        if let Some(measured) = &self.measured_gpus
            && (resources.are_gpus_detected || declared(resources).is_none())
        {
            resources.named.set_count(GPU, measured.len().min(MAX_GPUS));
            resources.are_gpus_detected = !measured.is_empty();
        }
        let count = declared(resources).unwrap_or(0) as usize;
        self.gpus = self.measured_gpus.clone().unwrap_or_default();
        self.gpus.resize(if count <= MAX_GPUS { count } else { 0 }, Gpu::default());
    }
}

impl WorkerMachine {
    /// Records a measurement. Returns `None` if the same jobs fit as before, and otherwise the waiting runs that no
    /// longer do.
    pub(super) fn on_gpus_measured(&mut self, measured: Vec<Gpu>) -> Option<Vec<RunId>> {
        let reservations = &mut self.jobs.reservations;
        let before = std::mem::take(&mut reservations.gpus);
        reservations.measured_gpus = Some(measured);
        reservations.update_gpus();
        let after = &reservations.gpus;
        let is_same =
            before.len() == after.len() && before.iter().zip(after).all(|(old, new)| old.has_capacity_of(new));
        (!is_same).then(|| reservations.waiting_without_gpus())
    }

    /// Adds the GPUs and their jobs to the resources that are reported to the master.
    pub(super) fn report_gpus(&self, resources: &mut WorkerResources) {
        let reservations = &self.jobs.reservations;
        if reservations.gpus.is_empty() {
            resources.has_gpu_slots = false;
            return;
        }
        let of_apps = reservations.free_for_jobs(0).gpus.taken();
        let mut gpus = reservations.gpus.clone();
        (0..).zip(&mut gpus).for_each(|(unit, gpu)| gpu.has_app = of_apps.contains(unit));
        let held =
            reservations.admitted().flat_map(|(run, needs, held)| held.units().map(move |unit| (run, needs, unit)));
        for (run, needs, unit) in held.take(MAX_LISTED_JOBS) {
            if let Some((gpu, attempt)) = gpus.get_mut(unit as usize).zip(self.jobs.attempt_of(run)) {
                gpu.jobs.push(GpuJob { attempt: attempt.clone(), memory: needs.gpu_memory(), user: None });
            }
        }
        resources.gpus = gpus;
    }

    /// Whether a neighbour's job asks for a GPU that the machine's owner has not declared. The worker checks this itself,
    /// because the policy is its owner's.
    pub(super) fn is_denied_gpus(&self, order: &JobOrder) -> bool {
        let ResourceReservations { resources, announced, .. } = &self.jobs.reservations;
        announced.as_ref().is_some_and(|it| {
            let is_neighbour = it.circle.is_some() || matches!(order.method.as_str(), GUEST_METHOD | CIRCLE_METHOD);
            let wants_gpus = it.attempt == order.attempt && it.is_guest && it.needs.gpu_count() > 0;
            wants_gpus && is_neighbour && resources.as_ref().is_some_and(|resources| resources.are_gpus_detected)
        })
    }
}

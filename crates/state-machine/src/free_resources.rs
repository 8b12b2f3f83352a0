//! The free resources of one worker. The master, a lender and the worker itself all use this to decide whether a job or
//! an app instance fits.
//!
//! A worker with the default number of slots has an extra *GPU slot* for each GPU, which jobs with a GPU take first.
//! Sharing jobs may have taken the slot of a GPU that they leave free, so a job that takes its GPUs whole needs no free
//! slot for them. The excess then keeps the next free slots from other jobs.

use mutirao_conventions::software::is_later_glibc;
use mutirao_wire::Needs;
use mutirao_wire::gpus::GPU;
use mutirao_wire::needs::{MAX_WORKER_RESOURCES, WorkerResources};

use crate::free_gpus::{FreeGpus, GpuSet};

/// The free slots, memory and named resources of a worker.
#[derive(Clone, Copy, Debug)]
pub struct FreeResources<'a> {
    /// The worker's total resources. `None` for a third-party worker, which can only run jobs without needs.
    total: Option<&'a WorkerResources>,
    slots: u32,
    /// The free GPU slots. `None` if the worker has none.
    gpu_slots: Option<u32>,
    memory: u64,
    /// The free amount of each named resource, in the order in which the worker lists them.
    named: [u32; MAX_WORKER_RESOURCES],
    /// The GPUs, if the worker describes them. Their count in `named` is then not used.
    pub gpus: FreeGpus<'a>,
}

impl<'a> FreeResources<'a> {
    /// The free resources of an idle worker, as if no other program used its GPUs.
    pub fn new(slots: u32, resources: Option<&'a WorkerResources>) -> FreeResources<'a> {
        let mut remaining = FreeResources {
            total: resources,
            slots,
            gpu_slots: None,
            memory: resources.map_or(0, |resources| resources.memory),
            named: [0; MAX_WORKER_RESOURCES],
            gpus: FreeGpus::new(resources.map_or(&[], |resources| &resources.gpus)),
        };
        for (free, (_, count)) in
            remaining.named.iter_mut().zip(resources.into_iter().flat_map(|resources| resources.named.all()))
        {
            *free = count.unwrap_or(1);
        }
        remaining
    }

    /// Adds the GPU slots, if the worker has any. They are for jobs, so app instances are subtracted before.
    #[must_use]
    pub fn with_gpu_slots(self) -> FreeResources<'a> {
        let has_any = self.total.is_some_and(|resources| resources.has_gpu_slots) && self.gpus.are_described();
        FreeResources { gpu_slots: has_any.then(|| self.gpus.cards().count() as u32), ..self }
    }

    /// The free slots that any job may take.
    pub fn slots(&self) -> u32 {
        self.slots
    }

    /// The free GPU slots.
    pub fn gpu_slots(&self) -> u32 {
        self.gpu_slots.unwrap_or(0)
    }

    /// Whether any job has a slot, if only one with a GPU.
    pub fn has_slot(&self) -> bool {
        self.slots > 0 || self.gpu_slots.is_some_and(|free| free > 0 || self.gpus.has_untaken())
    }

    fn has_slots_for(&self, needs: &Needs) -> bool {
        let extra = match (self.gpu_slots, needs.gpu_count()) {
            (None, _) | (_, 0) => 0,
            (Some(free), count) if self.gpus.is_taken_whole_by(needs) => free.max(count),
            (Some(free), _) => free,
        };
        needs.slots() <= self.slots.saturating_add(extra)
    }

    fn take_slots_for(&mut self, needs: &Needs) {
        let extra = if needs.gpu_count() > 0 { self.gpu_slots().min(needs.slots()) } else { 0 };
        self.gpu_slots = self.gpu_slots.map(|free| free - extra);
        self.take_slots(needs.slots() - extra);
    }

    /// The worker's total resources, if it reports them.
    pub fn total_resources(&self) -> Option<&'a WorkerResources> {
        self.total
    }

    /// The free memory and named resources, if the worker reports its resources.
    pub fn free_resources(&self) -> Option<WorkerResources> {
        let resources = self.total?;
        Some(WorkerResources {
            memory: self.memory,
            named: resources.named.reduced_to(&self.named),
            ..resources.clone()
        })
    }

    /// For each named resource in `needs`, its index in the worker's list and the amount that the job takes. An item is
    /// `None` if the worker lacks the resource.
    pub fn demands<'n>(&self, needs: &'n Needs) -> impl Iterator<Item = Option<(usize, u32)>> + use<'a, 'n> {
        let offered = self.total.map_or(&[][..], |resources| resources.named.all());
        let has_cards = self.gpus.are_described();
        needs.named().iter().map(move |(name, count)| {
            if has_cards && name.as_str() == GPU {
                // This need is accounted for per GPU. With an amount of 0, the index does not matter.
                return Some((0, 0));
            }
            let at = offered.iter().position(|(own, _)| own == name);
            let at = at.or_else(|| offered.iter().position(|(own, _)| is_later_glibc(own.as_str(), name.as_str())))?;
            Some((at, count.unwrap_or(offered[at].1.is_some().into())))
        })
    }

    fn has_named(&self, needs: &Needs) -> bool {
        self.demands(needs).all(|demand| demand.is_some_and(|(at, count)| count <= self.named[at]))
            && self.gpus.fits(needs)
            && self.total.is_none_or(|resources| needs.implied().unmet_by(resources).is_none())
    }

    fn has_memory(&self, needs: &Needs) -> bool {
        needs.memory().is_none_or(|bytes| bytes <= self.memory)
    }

    /// Whether a job with these needs fits in the free resources.
    pub fn fits(&self, needs: &Needs) -> bool {
        let is_new_enough = needs.is_plain() || self.total.is_some();
        is_new_enough && self.has_slots_for(needs) && self.has_memory(needs) && self.has_named(needs)
    }

    /// Subtracts a job's needs, saturating at zero. It gets the first GPUs that fit.
    pub fn take(&mut self, needs: &Needs) {
        self.take_on(needs, GpuSet::default());
    }

    /// Like [`FreeResources::take`], for a job that has these GPUs.
    pub fn take_on(&mut self, needs: &Needs, gpus: GpuSet) {
        self.gpus.take(needs, gpus);
        self.take_slots_for(needs);
        self.take_memory(needs);
        self.take_named(needs);
    }

    /// Subtracts `slots`, for jobs that need no other resources.
    pub fn take_slots(&mut self, slots: u32) {
        self.slots = self.slots.saturating_sub(slots);
    }

    /// The free memory, in bytes.
    pub fn memory(&self) -> u64 {
        self.memory
    }

    fn take_memory(&mut self, needs: &Needs) {
        self.memory = self.memory.saturating_sub(needs.memory().unwrap_or(0));
    }

    fn take_named(&mut self, needs: &Needs) {
        for (at, count) in self.demands(needs).flatten() {
            self.named[at] = self.named[at].saturating_sub(count);
        }
    }

    /// Reserves resources for a job that does not fit yet. Named resources are always reserved, memory only once the
    /// named resources are free, and slots only once the memory is free too. This way no slot sits idle while the job
    /// waits for a GPU, and the job never loses what it has already reserved.
    ///
    /// A sharing job that lacks only its one slot reserves no GPU, because a job that takes it whole could start at once.
    pub fn reserve(&mut self, needs: &Needs) {
        let lacks_only_slot =
            self.gpu_slots.is_some() && needs.slots() == 1 && !self.has_slots_for(needs) && self.gpus.fits(needs);
        if self.has_named(needs) {
            if self.has_memory(needs) {
                self.take_slots_for(needs);
            }
            self.take_memory(needs);
        }
        self.take_named(needs);
        if !lacks_only_slot {
            self.gpus.reserve(needs);
        }
    }

    /// Whether finishing a job that holds `taken` would free a resource that is missing for `needs`.
    pub fn is_helped_by(&self, needs: &Needs, taken: &Needs) -> bool {
        let frees = |at| self.demands(taken).flatten().any(|(it, count)| it == at && count > 0);
        !self.has_slots_for(needs)
            || !self.has_memory(needs) && taken.memory().is_some()
            || !self.gpus.fits(needs) && taken.gpu_count() > 0
            || self.demands(needs).flatten().any(|(at, count)| count > self.named[at] && frees(at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn worker_resources(memory: u64, named: &[&str]) -> WorkerResources {
        let mut resources = WorkerResources { memory, ..WorkerResources::default() };
        for text in named.iter() {
            resources.named.add(text).unwrap();
        }
        resources
    }

    fn named(text: &str) -> Needs {
        Needs::default().with_named([text]).unwrap()
    }

    #[test]
    fn a_checkpointing_job_takes_one_slot_of_a_supporting_worker() {
        let options = mutirao_wire::JobOptions { checkpoint: Some("state".to_owned()), ..Default::default() };
        let needs = Needs::for_job(&mutirao_wire::Submit::to("a.b", &Default::default()).unwrap(), Some(&options));
        let other = worker_resources(1, &["gpu=1"]);
        let supporting = WorkerResources { checkpoints: true, ..other.clone() };
        assert!(
            !needs.is_large()
                && !FreeResources::new(1, None).fits(&needs)
                && !FreeResources::new(1, Some(&other)).fits(&needs)
        );
        let mut remaining = FreeResources::new(2, Some(&supporting));
        remaining.take(&needs);
        assert!(remaining.fits(&needs) && remaining.free_resources() == Some(supporting.clone()));
    }

    #[test]
    fn a_name_without_a_count_is_a_tag_on_a_worker_and_one_unit_for_a_job() {
        for (has, needs, at_once) in
            [("gpu", "gpu", 8), ("gpu=2", "gpu", 2), ("gpu", "gpu=1", 1), ("gpu=5", "gpu=2", 2), ("tpu", "gpu", 0)]
        {
            let resources = worker_resources(0, &[has]);
            let mut remaining = FreeResources::new(8, Some(&resources));
            let started = std::iter::from_fn(|| remaining.fits(&named(needs)).then(|| remaining.take(&named(needs))));
            assert_eq!(started.count(), at_once, "--has {has}, --needs {needs}");
        }
    }

    #[test]
    fn a_later_c_library_meets_the_need_for_an_earlier_one() {
        let fits = |needed| FreeResources::new(1, Some(&worker_resources(0, &["glibc-2-28"]))).fits(&named(needed));
        assert_eq!(["glibc-2-5", "glibc-2-28", "glibc-2-34"].map(fits), [true, true, false]);
    }

    #[test]
    fn gpu_slots_are_only_for_jobs_with_a_gpu_and_a_whole_gpu_never_lacks_one() {
        let gpus = vec![mutirao_wire::gpus::Gpu { memory: Some(40), ..Default::default() }; 2];
        let resources = WorkerResources { gpus, has_gpu_slots: true, ..worker_resources(0, &["gpu=2"]) };
        let shared = Needs::default().with_gpu_memory(10);
        let mut free = FreeResources::new(1, Some(&resources)).with_gpu_slots();
        let jobs = [Needs::default(), Needs::default(), shared.clone(), shared.clone(), shared, named("gpu")];
        let started = jobs.map(|needs| free.fits(&needs).then(|| free.take(&needs)).is_some());
        assert_eq!(started, [true, false, true, true, false, true]);
        assert!(!free.has_slot());
    }

    #[test]
    fn slots_are_held_only_when_nothing_else_is_lacking() {
        let resources = worker_resources(100, &["gpu=1"]);
        let large = named("gpu").with_slots(4).with_memory(60);
        for (running, free) in [(named("gpu"), 3), (Needs::default().with_memory(50), 3), (Needs::default(), 0)] {
            let mut remaining = FreeResources::new(4, Some(&resources));
            remaining.take(&running);
            remaining.reserve(&large);
            assert_eq!(remaining.slots(), free, "beside a job with {running}");
            assert!(!remaining.fits(&named("gpu")));
        }
    }
}

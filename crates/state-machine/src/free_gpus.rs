//! The free part of each of a worker's GPUs. It is a part of [`crate::free_resources::FreeResources`], so the master, a
//! lender and the worker itself agree on what fits. Which of the fitting GPUs a job gets is the scheduler's decision.
//!
//! A job with `GPU_MEMORY` *shares* its GPUs with other such jobs. Any other job takes them *whole*.

use mutirao_wire::Needs;
use mutirao_wire::gpus::{Gpu, MAX_GPUS};

/// Some of a worker's GPUs, by unit. Units from [`MAX_GPUS`] on are ignored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct GpuSet(u32);

const _: () = assert!(MAX_GPUS <= u32::BITS as usize);

impl GpuSet {
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub fn contains(self, unit: u32) -> bool {
        self.0.checked_shr(unit).is_some_and(|bits| bits & 1 == 1)
    }

    /// The units, lowest first.
    pub fn units(self) -> impl Iterator<Item = u32> {
        (0..u32::BITS - self.0.leading_zeros()).filter(move |unit| self.contains(*unit))
    }
}

impl FromIterator<u32> for GpuSet {
    fn from_iter<I: IntoIterator<Item = u32>>(units: I) -> GpuSet {
        GpuSet(units.into_iter().fold(0, |bits, unit| bits | 1_u32.checked_shl(unit).unwrap_or(0)))
    }
}

/// What is free on the GPUs of a worker.
#[derive(Clone, Copy, Debug)]
pub struct FreeGpus<'a> {
    cards: &'a [Gpu],
    /// The bytes that sharing jobs have reserved on each GPU.
    reserved: [u64; MAX_GPUS],
    /// The GPUs that have any job.
    taken: GpuSet,
    /// The GPUs that take no further job.
    closed: GpuSet,
    counts_outside_use: bool,
    allows_sharing: bool,
}

impl<'a> FreeGpus<'a> {
    /// The GPUs of an idle worker, as if no other program used them.
    pub fn new(cards: &'a [Gpu]) -> FreeGpus<'a> {
        FreeGpus {
            cards: &cards[..cards.len().min(MAX_GPUS)],
            reserved: [0; MAX_GPUS],
            taken: GpuSet::default(),
            closed: GpuSet::default(),
            counts_outside_use: false,
            allows_sharing: true,
        }
    }

    /// Subtracts what other programs were using at the last measurement.
    pub fn subtract_outside_use(&mut self) {
        self.counts_outside_use = true;
    }

    /// These GPUs as guests get them: always whole. A GPU must still have the memory that a guest asks for.
    #[must_use]
    pub fn for_guests(self) -> FreeGpus<'a> {
        FreeGpus { allows_sharing: false, ..self }
    }

    /// Gives further jobs no other GPUs than these.
    pub fn restrict_to(&mut self, allowed: GpuSet) {
        self.closed.0 |= !allowed.0;
    }

    /// Whether the worker describes its GPUs. Otherwise they are only counted, like any named resource.
    pub fn are_described(&self) -> bool {
        !self.cards.is_empty()
    }

    /// The GPUs with their units.
    pub fn cards(&self) -> impl Iterator<Item = (u32, &'a Gpu)> + use<'a> {
        (0..).zip(self.cards)
    }

    /// The GPUs that have any job.
    pub fn taken(&self) -> GpuSet {
        self.taken
    }

    /// Whether some GPU has no job, and may get one.
    pub(crate) fn has_untaken(&self) -> bool {
        self.cards().any(|(unit, card)| card.is_offered() && !self.taken.contains(unit) && !self.closed.contains(unit))
    }

    /// Whether a job would have its GPUs to itself.
    pub(crate) fn is_taken_whole_by(&self, needs: &Needs) -> bool {
        needs.gpu_memory().is_none() || !self.allows_sharing
    }

    /// The bytes that a further sharing job could reserve on a GPU, if it is not taken whole.
    pub fn memory(&self, unit: u32) -> u64 {
        let Some(card) = self.cards.get(unit as usize) else { return 0 };
        let outside = if self.counts_outside_use { card.outside } else { 0 };
        card.memory.unwrap_or(0).saturating_sub(outside).saturating_sub(self.reserved[unit as usize])
    }

    /// The GPUs on which a job fits, lowest unit first.
    pub fn fitting(&self, needs: &Needs) -> impl Iterator<Item = (u32, &'a Gpu)> {
        let gpu_memory = needs.gpu_memory();
        self.cards().filter(move |(unit, card)| {
            let is_unused = !(self.taken.contains(*unit) || self.counts_outside_use && card.is_busy);
            let may_share = gpu_memory.is_some() && self.allows_sharing && !card.is_exclusive;
            card.is_offered()
                && !self.closed.contains(*unit)
                && (is_unused || may_share)
                && gpu_memory.is_none_or(|bytes| bytes <= self.memory(*unit) || is_unused && card.is_sized_like(bytes))
        })
    }

    /// Whether a job's GPUs are free. GPUs that are not described suit every job that needs no GPU memory.
    pub fn fits(&self, needs: &Needs) -> bool {
        if !self.are_described() {
            return needs.gpu_memory().is_none();
        }
        self.fitting(needs).count() >= needs.gpu_count() as usize
    }

    /// The lowest units on which a job fits. They are too few if it does not fit.
    pub fn first_fit(&self, needs: &Needs) -> GpuSet {
        if !self.are_described() {
            return GpuSet::default();
        }
        self.fitting(needs).take(needs.gpu_count() as usize).map(|(unit, _)| unit).collect()
    }

    /// Gives a job these GPUs, or the first that fit if the set is empty.
    pub fn take(&mut self, needs: &Needs, gpus: GpuSet) {
        let gpus = if gpus.is_empty() { self.first_fit(needs) } else { gpus };
        self.taken.0 |= gpus.0;
        match needs.gpu_memory() {
            Some(bytes) if self.allows_sharing => {
                for unit in gpus.units() {
                    self.reserved[unit as usize] = self.reserved[unit as usize].saturating_add(bytes);
                }
            }
            _ => self.closed.0 |= gpus.0,
        }
    }

    /// Keeps GPUs for a job. If it does not fit yet, closes those that are nearest to being empty, so that a stream of
    /// sharing jobs cannot keep them occupied.
    pub fn reserve(&mut self, needs: &Needs) {
        if self.fits(needs) {
            return self.take(needs, GpuSet::default());
        }
        let idle = FreeGpus { counts_outside_use: self.counts_outside_use, ..FreeGpus::new(self.cards) };
        let fitting: GpuSet = self.fitting(needs).map(|(unit, _)| unit).collect();
        let mut units = Vec::from_iter(idle.fitting(needs).map(|(unit, _)| unit));
        units
            .sort_by_key(|unit| (!fitting.contains(*unit), self.closed.contains(*unit), self.reserved[*unit as usize]));
        self.closed.0 |= GpuSet::from_iter(units.into_iter().take(needs.gpu_count() as usize)).0;
    }
}

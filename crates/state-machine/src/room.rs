//! What is left of one worker. The master, a lender and the worker itself all decide with this whether a job or an
//! instance of an app fits.

use mutirao_wire::Needs;
use mutirao_wire::needs::{MAX_STOCKED, Stock};
use mutirao_wire::software::is_later_glibc;

/// The free slots, memory and named amounts of a worker.
#[derive(Clone, Copy, Debug)]
pub struct Room<'a> {
    /// `None` for an older or a foreign worker, on which only jobs without needs fit.
    stock: Option<&'a Stock>,
    slots: u32,
    memory: u64,
    /// What is free of each name, in the order of the stock.
    named: [u32; MAX_STOCKED],
}

impl<'a> Room<'a> {
    /// A worker that runs nothing.
    pub fn new(slots: u32, stock: Option<&'a Stock>) -> Room<'a> {
        let mut room = Room { stock, slots, memory: stock.map_or(0, |stock| stock.memory), named: [0; MAX_STOCKED] };
        for (free, (_, count)) in room.named.iter_mut().zip(stock.into_iter().flat_map(|stock| stock.named.all())) {
            *free = count.unwrap_or(1);
        }
        room
    }

    /// The free slots.
    pub fn slots(&self) -> u32 {
        self.slots
    }

    /// All that the worker has, if it tells that.
    pub fn whole_stock(&self) -> Option<&'a Stock> {
        self.stock
    }

    /// The free memory and named amounts, if the worker tells what it has.
    pub fn stock(&self) -> Option<Stock> {
        let stock = self.stock?;
        Some(Stock { memory: self.memory, named: stock.named.reduced_to(&self.named), ..stock.clone() })
    }

    /// For each name that is needed, its place in the stock and how many the job takes. `None`: the worker lacks it.
    pub fn demands<'n>(&self, needs: &'n Needs) -> impl Iterator<Item = Option<(usize, u32)>> + use<'a, 'n> {
        let stocked = self.stock.map_or(&[][..], |stock| stock.named.all());
        let has_checkpoints = self.stock.is_some_and(|stock| stock.checkpoints);
        needs.named().iter().map(move |(name, count)| {
            if name.as_str() == mutirao_wire::checkpoint::NEED {
                // It takes nothing, so any place will do.
                return has_checkpoints.then_some((0, 0));
            }
            let at = stocked.iter().position(|(own, _)| own == name);
            let at = at.or_else(|| stocked.iter().position(|(own, _)| is_later_glibc(own.as_str(), name.as_str())))?;
            Some((at, count.unwrap_or(stocked[at].1.is_some().into())))
        })
    }

    fn has_named(&self, needs: &Needs) -> bool {
        self.demands(needs).all(|demand| demand.is_some_and(|(at, count)| count <= self.named[at]))
    }

    fn has_memory(&self, needs: &Needs) -> bool {
        needs.memory().is_none_or(|bytes| bytes <= self.memory)
    }

    /// Whether a job could start now.
    pub fn fits(&self, needs: &Needs) -> bool {
        let is_new_enough = needs.is_plain() || self.stock.is_some();
        is_new_enough && needs.slots() <= self.slots && self.has_memory(needs) && self.has_named(needs)
    }

    /// Takes what a job needs, or as much of it as is left.
    pub fn take(&mut self, needs: &Needs) {
        self.take_slots(needs.slots());
        self.take_memory(needs);
        self.take_named(needs);
    }

    /// Takes the slots of this many jobs that need nothing else.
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

    /// Keeps room for a job that does not fit yet: first its named amounts, then memory, and last slots. So no slot is
    /// idle while the job waits for a GPU, and what it has gathered is never lost again.
    pub fn hold(&mut self, needs: &Needs) {
        if self.has_named(needs) {
            if self.has_memory(needs) {
                self.take_slots(needs.slots());
            }
            self.take_memory(needs);
        }
        self.take_named(needs);
    }

    /// Whether the end of a job that has `taken` this would free something that `needs` lacks here.
    pub fn is_helped_by(&self, needs: &Needs, taken: &Needs) -> bool {
        let frees = |at| self.demands(taken).flatten().any(|(it, count)| it == at && count > 0);
        needs.slots() > self.slots
            || !self.has_memory(needs) && taken.memory().is_some()
            || self.demands(needs).flatten().any(|(at, count)| count > self.named[at] && frees(at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stock(memory: u64, named: &[&str]) -> Stock {
        let mut stock = Stock { memory, ..Stock::default() };
        for text in named.iter() {
            stock.named.add(text).unwrap();
        }
        stock
    }

    fn named(text: &str) -> Needs {
        Needs::default().with_named([text]).unwrap()
    }

    #[test]
    fn a_job_with_a_checkpoint_takes_one_slot_of_a_worker_that_knows_them() {
        let needs = Needs::default().with_checkpoints().unwrap();
        let older = stock(1, &["gpu=1"]);
        let newer = Stock { checkpoints: true, ..older.clone() };
        assert!(!needs.is_large() && !Room::new(1, None).fits(&needs) && !Room::new(1, Some(&older)).fits(&needs));
        let mut room = Room::new(2, Some(&newer));
        room.take(&needs);
        assert!(room.fits(&needs) && room.stock() == Some(newer.clone()));
    }

    #[test]
    fn a_name_without_a_count_is_a_property_of_a_worker_and_one_piece_for_a_job() {
        for (has, needs, at_once) in
            [("gpu", "gpu", 8), ("gpu=2", "gpu", 2), ("gpu", "gpu=1", 1), ("gpu=5", "gpu=2", 2), ("tpu", "gpu", 0)]
        {
            let stock = stock(0, &[has]);
            let mut room = Room::new(8, Some(&stock));
            let started = std::iter::from_fn(|| room.fits(&named(needs)).then(|| room.take(&named(needs))));
            assert_eq!(started.count(), at_once, "--has {has}, --needs {needs}");
        }
    }

    #[test]
    fn a_later_c_library_meets_the_need_for_an_earlier_one() {
        let fits = |needed| Room::new(1, Some(&stock(0, &["glibc-2-28"]))).fits(&named(needed));
        assert_eq!(["glibc-2-5", "glibc-2-28", "glibc-2-34"].map(fits), [true, true, false]);
    }

    #[test]
    fn slots_are_held_only_when_nothing_else_is_lacking() {
        let stock = stock(100, &["gpu=1"]);
        let large = named("gpu").with_slots(4).with_memory(60);
        for (running, free) in [(named("gpu"), 3), (Needs::default().with_memory(50), 3), (Needs::default(), 0)] {
            let mut room = Room::new(4, Some(&stock));
            room.take(&running);
            room.hold(&large);
            assert_eq!(room.slots(), free, "beside a job with {running}");
            assert!(!room.fits(&named("gpu")));
        }
    }
}

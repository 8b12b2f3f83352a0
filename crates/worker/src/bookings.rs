//! The worker's own account of what its runs take, so that it is not overbooked whatever its master believes.
//!
//! A stopped run keeps what it has until the executor reports its end. The master frees it at once, so the next job may
//! arrive earlier, and then waits here. Only a job without needs does not wait for another such job.
//!
//! What the instances of apps take is not offered to any master. A new instance waits for the jobs that still have
//! it.

use std::sync::Arc;
use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::room::Room;
use mutirao_state_machine::{Run, RunId};
use mutirao_wire::needs::{Allotment, JobNeeds, Stock};
use mutirao_wire::time::Time;
use mutirao_wire::traffic::SLOTS_RELEASED;
use mutirao_wire::{Attempt, Json, Needs, Progress};

use super::phases::Worker;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Booking {
    /// It waits until stopped runs have ended.
    Waiting(Needs, Box<Run>),
    Started(Arc<Allotment>),
    /// It was told to stop. `None`: it had no needs.
    Stopped(Option<Arc<Allotment>>),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Bookings {
    /// `None`: this worker does not tell what it has, and so gets no jobs with needs.
    pub(super) stock: Option<Stock>,
    /// What the next order takes.
    pub(super) announced: Option<Box<JobNeeds>>,
    /// The runs of attempts, except those without needs that simply run.
    runs: SortedMap<RunId, Booking>,
    /// Whose each run is, where the master has said so. One that was stopped stays until it has ended.
    pub(super) people: SortedMap<RunId, String>,
    /// The runs with the lowest priority, each with what it has got if it has no needs.
    pub(super) yielding: SortedMap<RunId, Arc<Allotment>>,
    /// The first allotments of runs that have got more memory. The executor has only a weak reference until a run begins.
    replaced: SortedMap<RunId, Arc<Allotment>>,
    /// The new time limits that the executor has not been told.
    raised: SortedMap<RunId, Duration>,
    /// The instances with needs, by their fencing numbers, each with what it has got unless it waits.
    instances: SortedMap<u64, (Needs, Option<Arc<Allotment>>)>,
}

impl Bookings {
    /// The needs of an order that has just arrived.
    #[inline]
    pub(super) fn needs_of(&mut self, attempt: &Attempt) -> Needs {
        self.announced.take().filter(|it| it.attempt == *attempt).map(|it| it.needs).unwrap_or_default()
    }

    /// What is left of `slots` by the `held` runs that are not stopped and have no booking.
    fn room(&self, slots: u32, held: usize) -> Room<'_> {
        let booked = self.runs.values().filter(|booking| !matches!(booking, Booking::Stopped(_))).count();
        let mut room = Room::new(slots, self.stock.as_ref());
        room.take_slots(u32::try_from(held.saturating_sub(booked)).unwrap_or(u32::MAX));
        room
    }

    /// Whether a job fits beside the `held` runs that are not stopped.
    #[inline]
    pub(super) fn admits(&self, needs: &Needs, slots: u32, held: usize) -> bool {
        if needs.is_plain() && self.runs.is_empty() && self.instances.is_empty() {
            return true;
        }
        let mut room = self.room(slots, held);
        self.instances.values().for_each(|(needs, _)| room.take(needs));
        for booking in self.runs.values() {
            match booking {
                Booking::Waiting(needs, _) => room.take(needs),
                Booking::Started(allotment) => room.take(&allotment.needs),
                Booking::Stopped(_) => {}
            }
        }
        room.fits(needs)
    }

    /// Books an admitted run. Returns it if it needs no booking; any other comes from [`Bookings::next_start`].
    #[inline]
    pub(super) fn add(&mut self, needs: Needs, run: Box<Run>) -> Option<Box<Run>> {
        if needs.is_plain() && !self.runs.values().any(|booking| matches!(booking, Booking::Stopped(Some(_)))) {
            return Some(run);
        }
        self.runs.insert(run.run, Booking::Waiting(needs, run));
        None
    }

    /// The runs that wait for room.
    pub(super) fn waiting(&self) -> Vec<RunId> {
        self.runs.iter().filter(|(_, booking)| matches!(booking, Booking::Waiting(..))).map(|(run, _)| *run).collect()
    }

    fn allotments(&self) -> impl Iterator<Item = &Allotment> {
        let of_runs = self.runs.values().filter_map(|booking| match booking {
            Booking::Started(allotment) | Booking::Stopped(Some(allotment)) => Some(&**allotment),
            _ => None,
        });
        of_runs.chain(self.instances.values().filter_map(|(_, allotment)| allotment.as_deref()))
    }

    /// What nothing uses now. `held` counts the runs that are not stopped, also those that wait.
    fn unused(&self, slots: u32, held: usize) -> Room<'_> {
        let mut room = self.room(slots, held);
        self.allotments().for_each(|allotment| room.take(&allotment.needs));
        self.runs.values().filter(|booking| **booking == Booking::Stopped(None)).for_each(|_| room.take_slots(1));
        room
    }

    /// What the instances leave for jobs.
    pub(super) fn for_jobs(&self, slots: u32) -> Room<'_> {
        let mut room = Room::new(slots, self.stock.as_ref());
        self.instances.values().for_each(|(needs, _)| room.take(needs));
        room
    }

    /// Books exactly these instances. Returns whether that is a change.
    pub(super) fn set_instances(&mut self, wanted: &SortedMap<u64, Needs>) -> bool {
        let is_change = !self.instances.keys().eq(wanted.keys());
        self.instances.retain(|fence, _| wanted.contains_key(fence));
        for (fence, needs) in wanted.iter() {
            self.instances.entry(*fence).or_insert((needs.clone(), None));
        }
        is_change
    }

    /// What a booked instance has got, if it has or can have it now.
    pub(super) fn allot_instance(&mut self, fence: u64, slots: u32, held: usize) -> Option<Arc<Allotment>> {
        let (needs, mut allotment) = self.instances.get(&fence)?.clone();
        if allotment.is_none() && self.unused(slots, held).fits(&needs) {
            allotment = Some(Arc::new(self.allot(needs.clone())));
            self.instances.insert(fence, (needs, allotment.clone()));
        }
        allotment
    }

    /// A waiting run that can start now. `held` counts the runs that are not stopped, also those that wait.
    #[inline]
    pub(super) fn next_start(&mut self, slots: u32, held: usize) -> Option<Box<Run>> {
        if self.runs.is_empty() {
            return None;
        }
        let room = self.unused(slots, held);
        let fits = |booking: &Booking| matches!(booking, Booking::Waiting(needs, _) if room.fits(needs));
        let id = *self.runs.iter().find(|(_, booking)| fits(booking))?.0;
        let Some(Booking::Waiting(needs, run)) = self.runs.remove(&id) else { return None };
        if needs.is_large() {
            let allotment = Allotment { yields: self.yielding.contains_key(&id), ..self.allot(needs) };
            self.runs.insert(id, Booking::Started(Arc::new(allotment)));
        }
        Some(run)
    }

    /// Chooses the lowest free numbers of each counted name.
    fn allot(&self, needs: Needs) -> Allotment {
        let counts =
            Room::new(0, self.stock.as_ref()).demands(&needs).map(|demand| demand.map_or(0, |(_, count)| count));
        let units = needs.named().iter().zip(counts).filter(|(_, count)| *count > 0).map(|((name, _), count)| {
            let others = self.allotments().flat_map(|allotment| &allotment.units).filter(|(it, _)| it == name);
            let taken: Vec<u32> = others.flat_map(|(_, units)| units).copied().collect();
            (name.clone(), (0..).filter(|unit| !taken.contains(unit)).take(count as usize).collect())
        });
        Allotment { units: units.collect(), needs, yields: false }
    }

    /// What a run has got, if it has needs or yields.
    pub(super) fn allotment(&self, run: RunId) -> Option<&Arc<Allotment>> {
        if let Some(Booking::Started(allotment)) = self.runs.get(&run) {
            Some(allotment)
        } else {
            self.yielding.get(&run)
        }
    }

    /// Raises the time limit of a run, and its memory in bytes if that much is free.
    pub(super) fn raise(&mut self, run: RunId, timeout: Duration, memory: Option<u64>) {
        self.raised.insert(run, timeout);
        let mut room = self.unused(0, 0);
        for booking in self.runs.values() {
            if let Booking::Waiting(needs, _) = booking {
                room.take(needs);
            }
        }
        let free = room.memory();
        if let Some(Booking::Started(allotment)) = self.runs.get_mut(&run)
            && let Some((old, new)) = allotment.needs.memory().zip(memory)
            && (1..=free).contains(&new.saturating_sub(old))
        {
            let needs = allotment.needs.clone().with_memory(new);
            let larger = Arc::new(Allotment { needs, units: allotment.units.clone(), yields: allotment.yields });
            self.replaced.entry(run).or_insert(std::mem::replace(allotment, larger));
        }
    }

    /// The run of an attempt is told to stop.
    pub(super) fn stop(&mut self, run: RunId) {
        match self.runs.remove(&run) {
            Some(Booking::Started(allotment)) => _ = self.runs.insert(run, Booking::Stopped(Some(allotment))),
            None if self.stock.is_some() => _ = self.runs.insert(run, Booking::Stopped(None)),
            _ => {}
        }
    }

    /// The command of a run has ended, so the run needs no resources any more.
    pub(super) fn release(&mut self, run: RunId) {
        self.runs.remove(&run);
    }

    /// Whether a run was told to stop, and its end is still to be reported.
    pub(super) fn is_stopping(&self, run: RunId) -> bool {
        matches!(self.runs.get(&run), Some(Booking::Stopped(_)))
    }

    /// The executor has reported the end of a run.
    #[inline]
    pub(super) fn end(&mut self, run: RunId) {
        self.runs.remove(&run);
        self.people.remove(&run);
        self.replaced.remove(&run);
        self.raised.remove(&run);
        self.yielding.remove(&run);
    }
}

impl Worker {
    /// Sets what this worker has beside its slots. Must be called before the first input.
    pub fn set_stock(&mut self, stock: Stock) {
        self.jobs.bookings.stock = Some(stock);
    }

    /// Offers the slots of a run that only delivers outputs to its master. Does nothing if too many runs deliver.
    pub fn release_slots(&mut self, run: RunId) {
        if let Some(attempt) = self.jobs.release_slots(run) {
            self.progress(Box::new(Progress { attempt, result: Json::trusted(SLOTS_RELEASED) }));
            self.start_booked();
        }
    }

    /// Its slots, and what it has beside them.
    pub fn capacity(&self) -> (u32, Option<&Stock>) {
        (self.jobs.slots, self.jobs.bookings.stock.as_ref())
    }

    /// What a run has got, if its job has needs.
    pub fn allotment(&self, run: RunId) -> Option<&Arc<Allotment>> {
        self.jobs.bookings.allotment(run)
    }

    /// The next run whose limits were raised, with its time limit and its memory in bytes.
    pub fn poll_raised(&mut self) -> Option<(RunId, Duration, Option<u64>)> {
        let (run, timeout) = self.jobs.bookings.raised.pop_first()?;
        Some((run, timeout, self.allotment(run).and_then(|allotment| allotment.needs.memory())))
    }

    /// Keeps from jobs what these instances of apps need, by their fencing numbers. Returns those that have got it.
    pub fn set_aside(&mut self, wanted: &SortedMap<u64, Needs>, now: Time) -> Vec<(u64, Arc<Allotment>)> {
        if self.jobs.bookings.set_instances(wanted) {
            // If a welcome is on its way, the new amounts are sent after it.
            if let Some(tie) = self.tie() {
                tie.abridged = true;
            }
            self.refresh(now);
            self.start_booked();
        }
        wanted.keys().filter_map(|fence| Some((*fence, self.jobs.allot_instance(*fence)?))).collect()
    }
}

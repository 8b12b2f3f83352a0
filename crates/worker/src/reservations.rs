//! The worker's own accounting of the resources that its executions use, so that it is never overcommitted, whatever
//! its master believes.
//!
//! An execution's *grant* lists the resources that it was given.
//!
//! A stopped execution keeps its resources until the executor reports its end. The master frees them immediately, so
//! the next job may arrive earlier, and then waits here. The exception is a job without needs, which does not wait for
//! another such job.
//!
//! Resources used by app instances are not offered to any master. A new instance waits for the jobs that still hold
//! them. The worker subtracts the instances' resources before it reports its own, so masters and lenders need not
//! account for instances.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mutirao_state_machine::free_gpus::{FreeGpus, GpuSet};
use mutirao_state_machine::free_resources::FreeResources;
use mutirao_state_machine::{Run, RunId};
use mutirao_wire::gpus::{GPU, Gpu};
use mutirao_wire::needs::{AttemptNeeds, ResourceGrant, WorkerResources};
use mutirao_wire::series::SlotReport;
use mutirao_wire::time::Time;
use mutirao_wire::traffic::{TransferProgress, TransferTotals};
use mutirao_wire::{Attempt, Needs, ServiceName};

use super::gpus::gpus_of;
use super::phases::WorkerMachine;

/// When a waiting run is first reported. A master allows an attempt a second more than its time limit.
const FIRST_WAIT_REPORT: Duration = Duration::from_millis(500);

/// The interval between further reports. Each one gives the attempt 40 seconds more than its time limit.
const WAIT_REPORT_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum RunReservation {
    /// The run is waiting for stopped runs to end. It will get these GPUs.
    Waiting(Needs, GpuSet, Box<Run>),
    Started(Arc<ResourceGrant>),
    /// The run was told to stop, and still holds this grant. `None` if it had no needs.
    Stopped(Option<Arc<ResourceGrant>>),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct ResourceReservations {
    /// The worker's resources. `None` if it does not report any, and so gets no jobs with needs.
    pub(super) resources: Option<WorkerResources>,
    /// The worker's GPUs, by unit. They are not kept in `resources`, which must not change with every measurement.
    pub(super) gpus: Vec<Gpu>,
    /// The latest measurement of the GPUs, if there has been one.
    pub(super) measured_gpus: Option<Vec<Gpu>>,
    /// The needs that the master announced for the next job.
    pub(super) announced: Option<Box<AttemptNeeds>>,
    /// When the waiting runs are next reported to the master.
    pub(super) wait_report_due: Option<Time>,
    /// The reservation of each run. Running jobs without needs have none.
    runs: BTreeMap<RunId, RunReservation>,
    /// The user of each run, if the master named one. A stopped run keeps its entry until it has ended.
    pub(super) users: BTreeMap<RunId, String>,
    /// The runs with the lowest priority, each with the grant to use if it has no needs.
    pub(super) low_priority: BTreeMap<RunId, Arc<ResourceGrant>>,
    /// Keeps alive the original grants of runs whose memory was raised. The executor has only a weak reference until a
    /// run starts.
    replaced: BTreeMap<RunId, Arc<ResourceGrant>>,
    /// Raised time limits that have not been passed to the executor yet.
    raised: BTreeMap<RunId, Duration>,
    /// The app instances with needs, by fencing token, each with its grant unless it is still waiting.
    instances: BTreeMap<u64, (Needs, Option<Arc<ResourceGrant>>)>,
}

impl ResourceReservations {
    /// Takes the announced needs of a job that has just arrived, and the GPUs that the master chose for it.
    #[inline]
    pub(super) fn needs_of(&mut self, attempt: &Attempt) -> (Needs, GpuSet) {
        let announced = self.announced.take().filter(|it| it.attempt == *attempt);
        announced.map(|it| (it.needs, it.gpus.into_iter().collect())).unwrap_or_default()
    }

    /// The resources that the worker has without jobs and app instances.
    fn idle(&self, slots: u32) -> FreeResources<'_> {
        let mut available = FreeResources::new(slots, self.resources.as_ref());
        available.gpus = FreeGpus::new(&self.gpus);
        available.gpus.subtract_outside_use();
        available
    }

    fn take_instances(&self, available: &mut FreeResources<'_>) {
        for (needs, grant) in self.instances.values() {
            available.take_on(needs, grant.as_deref().map(gpus_of).unwrap_or_default());
        }
    }

    /// The runs with a reservation that have not been told to stop, each with its needs and GPUs.
    pub(super) fn admitted(&self) -> impl Iterator<Item = (RunId, &Needs, GpuSet)> {
        self.runs.iter().filter_map(|(run, reservation)| match reservation {
            RunReservation::Waiting(needs, gpus, _) => Some((*run, needs, *gpus)),
            RunReservation::Started(grant) => Some((*run, &grant.needs, gpus_of(grant))),
            RunReservation::Stopped(_) => None,
        })
    }

    /// The resources left after subtracting one slot for each running job without needs, since those jobs have no
    /// reservation. `held` is the number of all runs that have not been told to stop.
    fn free_after_plain_runs(&self, slots: u32, held: usize) -> FreeResources<'_> {
        let reserved =
            self.runs.values().filter(|reservation| !matches!(reservation, RunReservation::Stopped(_))).count();
        let mut available = self.idle(slots);
        available.take_slots(u32::try_from(held.saturating_sub(reserved)).unwrap_or(u32::MAX));
        available
    }

    /// If a job fits alongside the current runs, the GPUs that it gets: those that the master has `chosen`, if any.
    /// `held` counts the runs that are not stopped.
    #[inline]
    pub(super) fn admit(&self, needs: &Needs, chosen: GpuSet, slots: u32, held: usize) -> Option<GpuSet> {
        if needs.is_plain() && self.runs.is_empty() && self.instances.is_empty() {
            return (held < slots as usize).then(GpuSet::default);
        }
        let mut available = self.free_after_plain_runs(slots, held);
        self.take_instances(&mut available);
        let mut available = available.with_gpu_slots();
        self.admitted().for_each(|(_, needs, gpus)| available.take_on(needs, gpus));
        if !chosen.is_empty() {
            available.gpus.restrict_to(chosen);
        }
        available.fits(needs).then(|| available.gpus.first_fit(needs))
    }

    /// The waiting runs whose GPUs would not be free even after the stopped runs have ended.
    pub(super) fn waiting_without_gpus(&self) -> Vec<RunId> {
        let lacks_gpus = |(run, needs, gpus): &(RunId, &Needs, GpuSet)| {
            let mut available = self.idle(0).gpus;
            self.admitted().filter(|(other, ..)| other != run).for_each(|(_, needs, gpus)| available.take(needs, gpus));
            available.restrict_to(*gpus);
            matches!(self.runs.get(run), Some(RunReservation::Waiting(..))) && !available.fits(needs)
        };
        self.admitted().filter(lacks_gpus).map(|(run, ..)| run).collect()
    }

    /// Reserves resources for an admitted run. Returns the run if it needs no reservation; otherwise
    /// [`ResourceReservations::next_start`] returns it later.
    #[inline]
    pub(super) fn add(&mut self, needs: Needs, gpus: GpuSet, run: Box<Run>) -> Option<Box<Run>> {
        if needs.is_plain()
            && !self.runs.values().any(|reservation| matches!(reservation, RunReservation::Stopped(Some(_))))
        {
            return Some(run);
        }
        self.runs.insert(run.run, RunReservation::Waiting(needs, gpus, run));
        None
    }

    /// The runs that are waiting for resources.
    pub(super) fn waiting(&self) -> Vec<RunId> {
        self.runs
            .iter()
            .filter(|(_, reservation)| matches!(reservation, RunReservation::Waiting(..)))
            .map(|(run, _)| *run)
            .collect()
    }

    fn grants(&self) -> impl Iterator<Item = &ResourceGrant> {
        let run_grants = self.runs.values().filter_map(|reservation| match reservation {
            RunReservation::Started(grant) | RunReservation::Stopped(Some(grant)) => Some(&**grant),
            _ => None,
        });
        run_grants.chain(self.instances.values().filter_map(|(_, grant)| grant.as_deref()))
    }

    /// The resources that are not in use now. `held` counts the runs that are not stopped, including waiting ones.
    fn unused(&self, slots: u32, held: usize) -> FreeResources<'_> {
        let mut available = self.free_after_plain_runs(slots, held).with_gpu_slots();
        self.grants().for_each(|grant| available.take_on(&grant.needs, gpus_of(grant)));
        self.runs
            .values()
            .filter(|reservation| **reservation == RunReservation::Stopped(None))
            .for_each(|_| available.take_slots(1));
        available
    }

    /// The resources that app instances leave for jobs.
    pub(super) fn free_for_jobs(&self, slots: u32) -> FreeResources<'_> {
        let mut available = self.idle(slots);
        self.take_instances(&mut available);
        available
    }

    /// Reserves resources for exactly these instances. Returns whether the set has changed.
    pub(super) fn set_instances(&mut self, wanted: &BTreeMap<u64, Needs>) -> bool {
        let is_change = !self.instances.keys().eq(wanted.keys());
        self.instances.retain(|fencing_token, _| wanted.contains_key(fencing_token));
        for (fencing_token, needs) in wanted.iter() {
            self.instances.entry(*fencing_token).or_insert((needs.clone(), None));
        }
        is_change
    }

    /// Returns an instance's grant, creating it if the resources are free now.
    pub(super) fn grant_instance(&mut self, fencing_token: u64, slots: u32, held: usize) -> Option<Arc<ResourceGrant>> {
        let (needs, mut grant) = self.instances.get(&fencing_token)?.clone();
        let mut available = self.unused(slots, held);
        self.admitted().for_each(|(_, needs, gpus)| available.gpus.take(needs, gpus));
        if grant.is_none() && available.fits(&needs) {
            grant = Some(Arc::new(self.new_grant(needs.clone(), available.gpus.first_fit(&needs))));
            self.instances.insert(fencing_token, (needs, grant.clone()));
        }
        grant
    }

    /// Takes a waiting run whose resources are now free. `held` counts the runs that are not stopped, including waiting
    /// ones.
    #[inline]
    pub(super) fn next_start(&mut self, slots: u32, held: usize) -> Option<Box<Run>> {
        if self.runs.is_empty() {
            return None;
        }
        let available = self.unused(slots, held);
        let fits = |reservation: &RunReservation| {
            let RunReservation::Waiting(needs, gpus, _) = reservation else { return false };
            let mut available = available;
            available.gpus.restrict_to(*gpus);
            available.fits(needs)
        };
        let id = *self.runs.iter().find(|(_, reservation)| fits(reservation))?.0;
        let Some(RunReservation::Waiting(needs, gpus, run)) = self.runs.remove(&id) else { return None };
        if needs.is_large() {
            let grant =
                ResourceGrant { is_low_priority: self.low_priority.contains_key(&id), ..self.new_grant(needs, gpus) };
            self.runs.insert(id, RunReservation::Started(Arc::new(grant)));
        }
        Some(run)
    }

    /// Creates a grant with these GPUs, and the lowest free unit numbers of each other counted resource.
    fn new_grant(&self, needs: Needs, gpus: GpuSet) -> ResourceGrant {
        let counts = self.idle(0).demands(&needs).map(|demand| demand.map_or(0, |(_, count)| count));
        let units = needs.named().iter().zip(counts).filter(|(_, count)| *count > 0).map(|((name, _), count)| {
            let others = self.grants().flat_map(|grant| &grant.units).filter(|(it, _)| it == name);
            let taken: Vec<u32> = others.flat_map(|(_, units)| units).copied().collect();
            (name.clone(), (0..).filter(|unit| !taken.contains(unit)).take(count as usize).collect())
        });
        let mut units = Vec::from_iter(units);
        if !gpus.is_empty() {
            units.push((ServiceName::new(GPU).expect("a name of letters"), gpus.units().collect()));
        }
        ResourceGrant { units, needs, is_low_priority: false }
    }

    /// A run's resource grant, if it has needs or runs at low priority.
    pub(super) fn grant(&self, run: RunId) -> Option<&Arc<ResourceGrant>> {
        if let Some(RunReservation::Started(grant)) = self.runs.get(&run) {
            Some(grant)
        } else {
            self.low_priority.get(&run)
        }
    }

    /// Changes a run's time limit. Also raises its memory limit to `memory` bytes, if enough is free.
    pub(super) fn raise(&mut self, run: RunId, timeout: Duration, memory: Option<u64>) {
        self.raised.insert(run, timeout);
        let mut available = self.unused(0, 0);
        for reservation in self.runs.values() {
            if let RunReservation::Waiting(needs, ..) = reservation {
                available.take(needs);
            }
        }
        let free = available.memory();
        if let Some(RunReservation::Started(grant)) = self.runs.get_mut(&run)
            && let Some((old, new)) = grant.needs.memory().zip(memory)
            && (1..=free).contains(&new.saturating_sub(old))
        {
            let needs = grant.needs.clone().with_memory(new);
            let larger =
                Arc::new(ResourceGrant { needs, units: grant.units.clone(), is_low_priority: grant.is_low_priority });
            self.replaced.entry(run).or_insert(std::mem::replace(grant, larger));
        }
    }

    /// Records that a run was told to stop.
    pub(super) fn stop(&mut self, run: RunId) {
        match self.runs.remove(&run) {
            Some(RunReservation::Started(grant)) => _ = self.runs.insert(run, RunReservation::Stopped(Some(grant))),
            None if self.resources.is_some() => _ = self.runs.insert(run, RunReservation::Stopped(None)),
            _ => {}
        }
    }

    /// Frees the resources of a run whose command has exited.
    pub(super) fn release(&mut self, run: RunId) {
        self.runs.remove(&run);
    }

    /// Whether a run was told to stop but has not been reported as ended yet.
    pub(super) fn is_stopping(&self, run: RunId) -> bool {
        matches!(self.runs.get(&run), Some(RunReservation::Stopped(_)))
    }

    /// Removes all state of a run that the executor has reported as ended.
    #[inline]
    pub(super) fn end(&mut self, run: RunId) {
        self.runs.remove(&run);
        self.users.remove(&run);
        self.replaced.remove(&run);
        self.raised.remove(&run);
        self.low_priority.remove(&run);
    }
}

impl WorkerMachine {
    /// Sets this worker's resources other than slots. Must be called before the first input.
    pub fn set_resources(&mut self, resources: WorkerResources) {
        self.jobs.reservations.resources = Some(resources);
        self.jobs.reservations.update_gpus();
    }

    /// Frees the slots of a run whose command has ended but whose outputs are still being delivered, and tells the
    /// master. Does nothing if there is already one such run per slot.
    pub fn release_slots(&mut self, run: RunId, now: Time) {
        if let Some(attempt) = self.jobs.release_slots(run) {
            self.pass_slot_on(run, true, now);
            self.report_slot(attempt, SlotReport::Released);
            self.start_waiting_runs(now);
        }
    }

    /// Starts a job that was accepted with a reservation, or lets it wait for stopped runs.
    pub(super) fn start_or_wait(&mut self, now: Time) {
        self.start_waiting_runs(now);
        if !self.jobs.reservations.waiting().is_empty() {
            let due = self.jobs.reservations.wait_report_due.get_or_insert(Time::FAR);
            *due = (*due).min(now + FIRST_WAIT_REPORT);
        }
    }

    /// Keeps the waiting runs from timing out at their masters, which may not know that another master's job is still
    /// stopping here. A report of fetching restarts an attempt's time limit, and the empty report
    /// after it takes back the claim that files are moving.
    pub(super) fn report_waiting_runs(&mut self, now: Time) {
        if self.jobs.reservations.wait_report_due.take_if(|due| *due <= now).is_none() {
            return;
        }
        let fetching = TransferTotals { jobs: 1, ..TransferTotals::default() };
        for run in self.jobs.reservations.waiting() {
            let Some(attempt) = self.jobs.attempt_of(run).cloned() else { continue };
            for traffic in [TransferProgress { fetching, ..TransferProgress::default() }, TransferProgress::default()] {
                self.progress(Box::new(traffic.report(attempt.clone())));
            }
            self.jobs.reservations.wait_report_due = Some(now + WAIT_REPORT_INTERVAL);
        }
    }

    /// The worker's slots and other resources.
    pub fn capacity(&self) -> (u32, Option<&WorkerResources>) {
        (self.jobs.slots, self.jobs.reservations.resources.as_ref())
    }

    /// A run's resource grant, if its job has needs.
    pub fn grant(&self, run: RunId) -> Option<&Arc<ResourceGrant>> {
        self.jobs.reservations.grant(run)
    }

    /// The next run whose limits were raised, with its time limit and its memory in bytes.
    pub fn poll_raised(&mut self) -> Option<(RunId, Duration, Option<u64>)> {
        let (run, timeout) = self.jobs.reservations.raised.pop_first()?;
        Some((run, timeout, self.grant(run).and_then(|grant| grant.needs.memory())))
    }

    /// Reserves resources for these app instances, keyed by fencing token. Returns the resource grants of the instances
    /// that are no longer waiting for resources.
    pub fn reserve_for_instances(
        &mut self,
        wanted: &BTreeMap<u64, Needs>,
        now: Time,
    ) -> Vec<(u64, Arc<ResourceGrant>)> {
        if self.jobs.reservations.set_instances(wanted) {
            self.announce_change(now);
            self.start_waiting_runs(now);
        }
        wanted
            .keys()
            .filter_map(|fencing_token| Some((*fencing_token, self.jobs.grant_instance(*fencing_token)?)))
            .collect()
    }
}

//! Checks how long jobs wait in the queue, once faults have stopped and the cluster has recovered.
//!
//! 1. **No job waits for more than a second while an eligible slot is free.**
//! 2. **A guest job that blocks one of the lender's own jobs is stopped** within a second after the grace time.
//!
//! Free slots and running jobs are read from the executors, and queued jobs and available workers from the masters.
//! Another master's slot is eligible unless the job is local, either master or the worker does not use slot lending,
//! the lender is out of service or limits its loans, or one of the borrower's jobs for the same service has recently
//! failed on that worker. A worker reserved for a job that must run alone has no free slots. The time needed to persist
//! a job start is added to the limit.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_wire::slots::{GuestOutcome, SlotMessage};
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, ServiceName, WorkerState, WorkerView};

use crate::context::InvariantResult;
use crate::host::NodeObservation;
use crate::machine::{master_of, worker_of};
use crate::network::HostId;
use crate::oracle::{Oracle, WorldView};
use crate::plan::{Plan, SimProgram};

const MAX_WAIT: Duration = Duration::from_secs(1);

/// The highest minimum network latency (`delay_min`) at which waits for another master's free slot are checked. On a
/// slower network, the round trips for the first loan take too long.
pub(super) const MAX_BASE_LATENCY: Duration = Duration::from_millis(10);

/// How long a borrower may avoid a worker on which one of its jobs has failed, allowing for the slowest clock.
const AVOIDANCE_TIME: Duration = Duration::from_secs(67);

/// The time after the last fault from which the invariants hold. Nodes need it to find each other again.
pub(super) fn settling_time(plan: &Plan) -> Duration {
    plan.timeout * 3 + Duration::from_secs(10)
}

/// Identifies a queue of waiting jobs by master, service, and whether the jobs are local.
type WaitingQueueKey = (HostId, ServiceName, bool);

/// A reason why the jobs in a queue should not be waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum NeedlessWait {
    FreeSlot { worker: HostId },
    Guest { worker: HostId },
}

/// A master's state after its last step.
#[derive(Default)]
struct ObservedScheduler {
    /// The non-empty queues, each with the time since which it has been waiting, by the master's clock.
    waiting: BTreeMap<WaitingQueueKey, Time>,
    /// The native workers that accept jobs.
    workers: Vec<(HostId, WorkerView)>,
    /// The workers that are reserved for a job that must run alone.
    reserved: Vec<HostId>,
    is_in_service: bool,
}

/// Checks the limits on waiting times.
#[derive(Default)]
pub(crate) struct WaitOracle {
    masters: BTreeMap<HostId, ObservedScheduler>,
    /// The service of each attempt on a borrowed slot.
    services: BTreeMap<Attempt, ServiceName>,
    /// When a job last failed on a borrowed slot, by master, service and worker.
    failed: BTreeMap<(HostId, ServiceName, HostId), Time>,
    /// The current needless waits, and when each began.
    needless: BTreeMap<(WaitingQueueKey, NeedlessWait), Time>,
}

impl WaitOracle {
    fn record_failure(&mut self, host: HostId, observation: &NodeObservation, now: Time) {
        if let Some((_, SlotMessage::Run { order, .. })) = observation.slots_sent() {
            self.services.insert(order.attempt.clone(), order.service.clone());
        }
        if let Some((_, SlotMessage::Ended(ended))) = observation.slots_received()
            && ended.ending == GuestOutcome::Nok
            && let Some(service) = self.services.get(&ended.attempt)
            && let Some(worker) = worker_of(ended.worker.as_str())
        {
            self.failed.insert((host, service.clone(), worker), now);
        }
    }

    fn sample_master(&mut self, host: HostId, world: &WorldView<'_>) {
        let before = self.masters.remove(&host).unwrap_or_default();
        let Some(node) = world.machines[host].node() else { return };
        let now = world.machines[host].clock.at(world.now);
        let mut master = ObservedScheduler::default();
        for (service, is_local, oldest) in node.waiting_classes() {
            let queue = (host, service.clone(), is_local);
            // A requeued job's age includes its earlier attempts, so count only from when the queue became non-empty.
            let since = before.waiting.get(&queue).map_or(now, |since| oldest.max(*since));
            master.waiting.insert(queue, since);
        }
        let views = node.workers_after(None, now).0.into_iter();
        let in_service = views.filter(|view| matches!(view.status, WorkerState::Idle | WorkerState::Busy));
        master.workers = in_service.filter_map(|view| Some((worker_of(view.worker.as_str())?, view))).collect();
        let reserved = master.workers.iter().filter(|(_, view)| node.has_exclusive_attempt(&view.worker));
        master.reserved = reserved.map(|(worker, _)| *worker).collect();
        master.is_in_service = node.readiness(now).iter().all(|(_, holds)| *holds);
        self.masters.insert(host, master);
    }

    /// Whether the jobs in a queue may use a worker of another master.
    fn may_borrow(
        &self,
        (borrower, service, is_local): &WaitingQueueKey,
        owner: HostId,
        worker: HostId,
        world: &WorldView<'_>,
    ) -> bool {
        let Plan { slots, loans, delay_min, .. } = world.plan;
        let failed = self.failed.get(&(*borrower, service.clone(), worker));
        !is_local
            && *delay_min <= MAX_BASE_LATENCY
            && slots.is_used_by(*borrower)
            && slots.is_used_by(owner)
            && slots.lendable.contains(&worker)
            && loans.as_ref().is_some_and(|loans| super::lends_all(&loans.config))
            && self.masters[&owner].is_in_service
            && failed.is_none_or(|failed| world.now.since(*failed) > AVOIDANCE_TIME)
    }

    /// The reasons why a queue that has waited this long should not be waiting.
    fn needless_waits(&self, queue: &WaitingQueueKey, waited: Duration, world: &WorldView<'_>) -> Vec<NeedlessWait> {
        let (home, service, is_local) = queue;
        let is_overdue = world.plan.loans.as_ref().is_some_and(|loans| waited >= loans.config.grace);
        let mut needless = Vec::new();
        for (at, master) in &self.masters {
            for (worker, view) in master.workers.iter().filter(|(_, view)| view.services.contains(service)) {
                let worker = *worker;
                let SimProgram::Worker { slots, .. } = world.plan.programs[worker] else { continue };
                let executor = &world.machines[worker].executor;
                let is_own = view.owner.is_none();
                let may_run = match at == home {
                    true => is_own || !is_local,
                    false => is_own && self.may_borrow(queue, *at, worker, world),
                };
                if may_run && !master.reserved.contains(&worker) && executor.active_attempts().count() < slots as usize
                {
                    needless.push(NeedlessWait::FreeSlot { worker });
                }
                let is_guest = |attempt: &Attempt| master_of(attempt.job_id.as_str()) != Some(*home);
                if at == home && is_own && is_overdue && executor.active_attempts().flatten().any(is_guest) {
                    needless.push(NeedlessWait::Guest { worker });
                }
            }
        }
        needless
    }
}

impl Oracle for WaitOracle {
    fn check_step(&mut self, host: HostId, observations: &[NodeObservation], world: &WorldView<'_>) -> InvariantResult {
        for observation in observations.iter() {
            self.record_failure(host, observation, world.now);
        }
        if world
            .faults_stopped_at
            .is_none_or(|faults_stopped_at| world.now < faults_stopped_at + settling_time(world.plan))
        {
            return Ok(());
        }
        let too_long =
            self.needless.iter().find(|(_, since)| world.now.since(**since) > MAX_WAIT + world.plan.sync_time * 2);
        if let Some((((master, service, _), needless), since)) = too_long {
            let place = match needless {
                NeedlessWait::FreeSlot { worker } => format!("beside a free slot of worker {worker}"),
                NeedlessWait::Guest { worker } => format!("beyond the grace time behind a guest on worker {worker}"),
            };
            let waited = world.now.since(*since);
            return Err(format!("a job for `{service}` of master {master} has waited for {waited:?} {place}"));
        }
        if host < world.plan.masters {
            self.sample_master(host, world);
        }
        let before = std::mem::take(&mut self.needless);
        let mut needless = BTreeMap::new();
        for (queue, since) in self.masters.values().flat_map(|master| &master.waiting) {
            let waited = world.machines[queue.0].clock.at(world.now).since(*since);
            for what in self.needless_waits(queue, waited, world) {
                let key = (queue.clone(), what);
                let since = before.get(&key).copied().unwrap_or(world.now);
                needless.insert(key, since);
            }
        }
        self.needless = needless;
        Ok(())
    }

    /// Resets the measurement of how long jobs have waited despite a free slot on this worker, because it has just
    /// started a job.
    fn check_run_start(
        &mut self,
        worker: HostId,
        _: &mutirao_state_machine::Run,
        _: &WorldView<'_>,
    ) -> InvariantResult {
        self.needless.retain(|(_, needless), _| *needless != NeedlessWait::FreeSlot { worker });
        Ok(())
    }
}

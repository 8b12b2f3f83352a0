//! Checks how long jobs wait, once the faults are over and the cluster has settled.
//!
//! 1. **No job waits longer than a second beside a free slot that may run it.**
//! 2. **A guest that keeps a job of the owner waiting is stopped** within a second after the grace time.
//!
//! The executors show which slots are free and whose jobs run. The masters show which jobs wait, and which workers are
//! in service. A slot of another master may run a job unless the job is local, one of the masters or the worker does
//! without slots, the owner retires or limits its loans, or such a job of that master has just failed on the worker.
//! A worker that is kept for a job that must run alone has no free slot, and the time for storing a start is added.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_wire::slots::{Ending, SlotMessage};
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, ServiceName, WorkerState, WorkerView};

use crate::context::Check;
use crate::host::Observation;
use crate::machine::{master_of, worker_of};
use crate::network::Host;
use crate::oracle::{Oracle, View};
use crate::plan::{Plan, Program};

const LONGEST_WAIT: Duration = Duration::from_secs(1);

/// The highest `delay_min` at which slots of other masters count. The first loan takes several round trips.
pub(super) const SLOWEST_NETWORK: Duration = Duration::from_millis(10);

/// How long a borrower may avoid a worker on which its job has failed, by the slowest clock.
const AVOIDED_FOR: Duration = Duration::from_secs(67);

/// The time after the last fault from which the laws hold. Until then, nodes find each other again.
pub(super) fn settling_time(plan: &Plan) -> Duration {
    plan.timeout * 3 + Duration::from_secs(10)
}

/// The waiting jobs of one master and service, and whether they are local.
type Lane = (Host, ServiceName, bool);

/// Why the wait of a lane is wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Wrong {
    FreeSlot { worker: Host },
    Guest { worker: Host },
}

/// What a master showed when it last acted.
#[derive(Default)]
struct Master {
    /// The lanes, each with the time since which it has waited by the master's clock.
    waiting: SortedMap<Lane, Time>,
    /// The native workers that take jobs.
    workers: Vec<(Host, WorkerView)>,
    /// Those of them that are kept for a job that must run alone.
    kept: Vec<Host>,
    is_in_service: bool,
}

/// Checks the laws.
#[derive(Default)]
pub(crate) struct Waits {
    masters: SortedMap<Host, Master>,
    /// The service of each attempt on a borrowed slot.
    services: SortedMap<Attempt, ServiceName>,
    /// When a job last failed on a borrowed slot, by master, service and worker.
    failed: SortedMap<(Host, ServiceName, Host), Time>,
    /// What is wrong now, and since when.
    wrong: SortedMap<(Lane, Wrong), Time>,
}

impl Waits {
    fn note_failure(&mut self, host: Host, observation: &Observation, now: Time) {
        if let Some((_, SlotMessage::Run { order, .. })) = observation.slots_sent() {
            self.services.insert(order.attempt.clone(), order.service.clone());
        }
        if let Some((_, SlotMessage::Ended(ended))) = observation.slots_received()
            && ended.ending == Ending::Nok
            && let Some(service) = self.services.get(&ended.attempt)
            && let Some(worker) = worker_of(ended.worker.as_str())
        {
            self.failed.insert((host, service.clone(), worker), now);
        }
    }

    fn look_at(&mut self, host: Host, see: &View<'_>) {
        let before = self.masters.remove(&host).unwrap_or_default();
        let Some(node) = see.machines[host].node() else { return };
        let now = see.machines[host].clock.at(see.now);
        let mut master = Master::default();
        for (service, is_local, oldest) in node.waiting_lanes() {
            let lane = (host, service.clone(), is_local);
            // A job that comes back from an attempt is older than its wait.
            let since = before.waiting.get(&lane).map_or(now, |since| oldest.max(*since));
            master.waiting.insert(lane, since);
        }
        let views = node.workers_after(None, now).0.into_iter();
        let in_service = views.filter(|view| matches!(view.status, WorkerState::Idle | WorkerState::Busy));
        master.workers = in_service.filter_map(|view| Some((worker_of(view.worker.as_str())?, view))).collect();
        let kept = master.workers.iter().filter(|(_, view)| node.is_kept_for_one_job(&view.worker));
        master.kept = kept.map(|(worker, _)| *worker).collect();
        master.is_in_service = node.readiness(now).iter().all(|(_, holds)| *holds);
        self.masters.insert(host, master);
    }

    /// Whether the jobs of a lane may use a worker of another master.
    fn may_borrow(&self, (borrower, service, is_local): &Lane, owner: Host, worker: Host, see: &View<'_>) -> bool {
        let Plan { slots, loans, delay_min, .. } = see.plan;
        let failed = self.failed.get(&(*borrower, service.clone(), worker));
        !is_local
            && *delay_min <= SLOWEST_NETWORK
            && slots.is_used_by(*borrower)
            && slots.is_used_by(owner)
            && slots.lendable.contains(&worker)
            && loans.as_ref().is_some_and(|loans| super::lends_all(&loans.config))
            && self.masters[&owner].is_in_service
            && failed.is_none_or(|failed| see.now.since(*failed) > AVOIDED_FOR)
    }

    /// What is wrong with a lane that has waited this long.
    fn judge(&self, lane: &Lane, waited: Duration, see: &View<'_>) -> Vec<Wrong> {
        let (home, service, is_local) = lane;
        let is_overdue = see.plan.loans.as_ref().is_some_and(|loans| waited >= loans.config.grace);
        let mut wrong = Vec::new();
        for (at, master) in &self.masters {
            for (worker, view) in master.workers.iter().filter(|(_, view)| view.services.contains(service)) {
                let worker = *worker;
                let Program::Worker { slots, .. } = see.plan.programs[worker] else { continue };
                let executor = &see.machines[worker].executor;
                let is_own = view.owner.is_none();
                let may_run = match at == home {
                    true => is_own || !is_local,
                    false => is_own && self.may_borrow(lane, *at, worker, see),
                };
                if may_run && !master.kept.contains(&worker) && executor.unstopped().count() < slots as usize {
                    wrong.push(Wrong::FreeSlot { worker });
                }
                let is_guest = |attempt: &Attempt| master_of(attempt.job_id.as_str()) != Some(*home);
                if at == home && is_own && is_overdue && executor.unstopped().flatten().any(is_guest) {
                    wrong.push(Wrong::Guest { worker });
                }
            }
        }
        wrong
    }
}

impl Oracle for Waits {
    fn acted(&mut self, host: Host, observations: &[Observation], see: &View<'_>) -> Check {
        for observation in observations.iter() {
            self.note_failure(host, observation, see.now);
        }
        if see.calm.is_none_or(|calm| see.now < calm + settling_time(see.plan)) {
            return Ok(());
        }
        let too_long = self.wrong.iter().find(|(_, since)| see.now.since(**since) > LONGEST_WAIT + see.plan.sync * 2);
        if let Some((((master, service, _), wrong), since)) = too_long {
            let place = match wrong {
                Wrong::FreeSlot { worker } => format!("beside a free slot of worker {worker}"),
                Wrong::Guest { worker } => format!("beyond the grace time behind a guest on worker {worker}"),
            };
            let waited = see.now.since(*since);
            return Err(format!("a job for `{service}` of master {master} has waited for {waited:?} {place}"));
        }
        if host < see.plan.masters {
            self.look_at(host, see);
        }
        let before = std::mem::take(&mut self.wrong);
        let mut wrong = SortedMap::new();
        for (lane, since) in self.masters.values().flat_map(|master| &master.waiting) {
            let waited = see.machines[lane.0].clock.at(see.now).since(*since);
            for what in self.judge(lane, waited, see) {
                let key = (lane.clone(), what);
                let since = before.get(&key).copied().unwrap_or(see.now);
                wrong.insert(key, since);
            }
        }
        self.wrong = wrong;
        Ok(())
    }

    /// A free slot is used.
    fn starts(&mut self, worker: Host, _: &mutirao_state_machine::Run, _: &View<'_>) -> Check {
        self.wrong.retain(|(_, wrong), _| *wrong != Wrong::FreeSlot { worker });
        Ok(())
    }
}

//! Chooses the worker for an app instance, based on the workers' latest reports and the leases in the current plan. It
//! keeps no state between plans.
//!
//! Among the workers that can take an instance, the best is on the machine with the fewest instances of that app. Ties
//! go to the worker with the fewest instances of the app, and then of all apps.

use std::collections::BTreeMap;

use mutirao_wire::AppName;
use mutirao_wire::apps::{Spec, UNPLACED};
use mutirao_wire::time::Time;

use super::worker_state::{MachineKey, ReportingWorker};
use crate::ledger::{InstanceLease, LedgerApps};

/// Maximum number of instances per worker, which keeps messages within the line limit.
const MAX_INSTANCES_PER_WORKER: usize = 64;

/// An instance that needs a worker.
#[derive(Clone, Copy)]
pub(super) struct PlacementRequest<'a> {
    pub(super) app: &'a AppName,
    pub(super) spec: &'a Spec,
    /// The fencing token of the instance to be replaced.
    pub(super) replaces: Option<u64>,
    /// Whether the replaced instance stops first, freeing its port and resources.
    pub(super) stops_first: bool,
}

/// How many other instances of an app are on a machine, and how many on one of its workers.
pub(super) type Crowding = (usize, usize);

/// A worker, evaluated for placing one instance.
pub(super) struct PlacementCandidate<'a> {
    pub(super) holder: &'a str,
    pub(super) worker: &'a ReportingWorker,
    pub(super) crowding: Crowding,
    /// The number of other instances on the worker, across all apps.
    load: usize,
    /// Why the worker cannot take the instance, as text to follow the worker's name.
    pub(super) obstacle: Option<&'static str>,
}

/// An instance that has a lease, or gets one in the current plan.
struct PlacedInstance<'a> {
    app: &'a AppName,
    spec: &'a Spec,
    fence: Option<u64>,
}

pub(super) struct InstancePlacement<'a> {
    workers: &'a BTreeMap<String, ReportingWorker>,
    /// The placed instances by lease holder.
    placed: BTreeMap<&'a str, Vec<PlacedInstance<'a>>>,
    now: Time,
}

impl<'a> InstancePlacement<'a> {
    pub(super) fn new(
        workers: &'a BTreeMap<String, ReportingWorker>,
        apps: &'a LedgerApps,
        instances: &'a [InstanceLease],
        now: Time,
    ) -> InstancePlacement<'a> {
        let mut placed = BTreeMap::<_, Vec<_>>::new();
        for instance in instances {
            // A revision that was rolled back is no longer stored. Assume that it needs the same resources as the
            // current one.
            let current = || apps.records.get(&instance.app).map(|record| &record.current.spec);
            if let Some(spec) = apps.spec_of(instance).or_else(current) {
                let entry = PlacedInstance { app: &instance.app, spec, fence: Some(instance.fence) };
                placed.entry(instance.holder.as_str()).or_default().push(entry);
            }
        }
        InstancePlacement { workers, placed, now }
    }

    /// Records a lease granted by the current plan.
    pub(super) fn add(&mut self, holder: &'a str, PlacementRequest { app, spec, .. }: PlacementRequest<'a>) {
        self.placed.entry(holder).or_default().push(PlacedInstance { app, spec, fence: None });
    }

    /// Evaluates each worker that is still reporting.
    pub(super) fn candidates(&self, request: PlacementRequest<'_>) -> Vec<PlacementCandidate<'a>> {
        let on = |holder: &'a str| self.placed.get(&holder).into_iter().flatten();
        let stays = |it: &&PlacedInstance<'_>| request.replaces.is_none() || it.fence != request.replaces;
        let overlaps = |it: &&PlacedInstance<'_>| !request.stops_first || stays(it);
        let siblings = |holder| on(holder).filter(stays).filter(|it| it.app == request.app).count();
        let has_port = |it: &PlacedInstance<'_>| request.spec.port.is_some() && it.spec.port == request.spec.port;
        // For each machine, the instances of the app and whether the port is taken.
        let mut machines = BTreeMap::<MachineKey<'a>, (usize, bool)>::new();
        for (holder, worker) in self.workers.iter() {
            let (count, is_port_taken) = machines.entry(worker.machine()).or_default();
            *count += siblings(holder);
            *is_port_taken |= on(holder).filter(overlaps).any(has_port);
        }
        let candidate = |(holder, worker): (&'a String, &'a ReportingWorker)| {
            let (on_machine, is_port_taken) = machines[&worker.machine()];
            let lacks_resources = request.spec.instance_needs().is_some_and(|needs| {
                let mut free = worker.total_resources();
                on(holder)
                    .filter(overlaps)
                    .filter_map(|it| it.spec.instance_needs())
                    .for_each(|taken| free.take(&taken));
                !free.fits(&needs)
            });
            let obstacles = [
                (is_port_taken, "is on a machine where another instance uses the port"),
                (lacks_resources, "has allocated the required resources to other instances"),
                (on(holder).count() >= MAX_INSTANCES_PER_WORKER, "has too many instances"),
            ];
            let lack = obstacles.into_iter().find_map(|(applies, why)| applies.then_some(why));
            let crowding = (on_machine, siblings(holder));
            let load = on(holder).filter(stays).count();
            PlacementCandidate { holder, worker, crowding, load, obstacle: worker.refusal(request.spec).or(lack) }
        };
        self.workers.iter().filter(|(_, worker)| self.now < worker.silent_at).map(candidate).collect()
    }

    /// The best worker that can run the instance and satisfies `is_allowed`.
    pub(super) fn best(
        &self,
        request: PlacementRequest<'_>,
        is_allowed: impl Fn(&PlacementCandidate<'a>) -> bool,
    ) -> Option<PlacementCandidate<'a>> {
        let eligible = self
            .candidates(request)
            .into_iter()
            .filter(|candidate| candidate.obstacle.is_none() && is_allowed(candidate));
        eligible.min_by_key(|candidate| (candidate.crowding, candidate.load))
    }

    /// Why no worker can take an instance. `None` if one can.
    pub(super) fn obstacle(&self, request: PlacementRequest<'_>) -> Option<String> {
        let candidates = self.candidates(request);
        if candidates.iter().any(|candidate| candidate.obstacle.is_none()) {
            return None;
        }
        // Prefer to name a worker that is only full at present. That is a more useful explanation than a worker that
        // could never take the instance.
        let most_relevant = candidates.iter().max_by_key(|candidate| candidate.worker.refusal(request.spec).is_none());
        Some(match most_relevant.and_then(|candidate| Some((&candidate.worker.sync.name, candidate.obstacle?))) {
            Some((name, why)) => format!("{UNPLACED}{name} {why}"),
            None => "no worker with --allow-exec is connected".to_owned(),
        })
    }
}

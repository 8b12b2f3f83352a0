//! Chooses the worker for an instance. It knows the workers' last reports and the leases of one plan, and stores
//! nothing.
//!
//! Among the workers that can take an instance, the best is on the machine with the fewest instances of that app.
//! Then it counts those on the worker itself, and last those of all apps.

use mutirao_sorted::SortedMap;
use mutirao_wire::AppName;
use mutirao_wire::apps::Spec;
use mutirao_wire::time::Time;

use super::reporter::{MachineKey, Reporter};
use crate::ledger::{Apps, Instance};

/// The most instances on a worker. It keeps messages within a line.
const MAX_ON_WORKER: usize = 64;

/// An instance that looks for a worker.
#[derive(Clone, Copy)]
pub(super) struct Wish<'a> {
    pub(super) app: &'a AppName,
    pub(super) spec: &'a Spec,
    /// The fencing number of the instance that it replaces.
    pub(super) replaces: Option<u64>,
    /// Whether that instance ends first, so that its port and its room are free.
    pub(super) stops_first: bool,
}

/// How many other instances of an app are on a machine, and how many on one of its workers.
pub(super) type Crowding = (usize, usize);

/// What an instance would find on a worker.
pub(super) struct Offer<'a> {
    pub(super) holder: &'a str,
    pub(super) worker: &'a Reporter,
    pub(super) crowding: Crowding,
    /// The other instances of all apps on the worker.
    load: usize,
    /// Why the worker cannot take it, as the rest of a sentence about the worker.
    pub(super) obstacle: Option<&'static str>,
}

/// An instance that has a lease, or gets one in the current plan.
struct Placed<'a> {
    app: &'a AppName,
    spec: &'a Spec,
    fence: Option<u64>,
}

pub(super) struct Placement<'a> {
    workers: &'a SortedMap<String, Reporter>,
    /// By the holder of the leases.
    placed: SortedMap<&'a str, Vec<Placed<'a>>>,
    now: Time,
}

impl<'a> Placement<'a> {
    pub(super) fn new(
        workers: &'a SortedMap<String, Reporter>,
        apps: &'a Apps,
        instances: &'a [Instance],
        now: Time,
    ) -> Placement<'a> {
        let mut placed = SortedMap::<_, Vec<_>>::new();
        for instance in instances {
            // A revision that was rolled back is not stored any more. It most likely took what the current one takes.
            let current = || apps.records.get(&instance.app).map(|record| &record.current.spec);
            if let Some(spec) = apps.spec_of(instance).or_else(current) {
                let entry = Placed { app: &instance.app, spec, fence: Some(instance.fence) };
                placed.entry(instance.holder.as_str()).or_default().push(entry);
            }
        }
        Placement { workers, placed, now }
    }

    /// Notes a lease that the current plan grants.
    pub(super) fn add(&mut self, holder: &'a str, Wish { app, spec, .. }: Wish<'a>) {
        self.placed.entry(holder).or_default().push(Placed { app, spec, fence: None });
    }

    /// An offer for each worker that is not silent.
    pub(super) fn offers(&self, wish: Wish<'_>) -> Vec<Offer<'a>> {
        let on = |holder: &'a str| self.placed.get(&holder).into_iter().flatten();
        let stays = |it: &&Placed<'_>| wish.replaces.is_none() || it.fence != wish.replaces;
        let overlaps = |it: &&Placed<'_>| !wish.stops_first || stays(it);
        let siblings = |holder| on(holder).filter(stays).filter(|it| it.app == wish.app).count();
        let has_port = |it: &Placed<'_>| wish.spec.port.is_some() && it.spec.port == wish.spec.port;
        // For each machine, the instances of the app and whether the port is taken.
        let mut machines = SortedMap::<MachineKey<'a>, (usize, bool)>::new();
        for (holder, worker) in self.workers.iter() {
            let (count, is_port_taken) = machines.entry(worker.machine()).or_default();
            *count += siblings(holder);
            *is_port_taken |= on(holder).filter(overlaps).any(has_port);
        }
        let offer = |(holder, worker): (&'a String, &'a Reporter)| {
            let (on_machine, is_port_taken) = machines[&worker.machine()];
            let lacks_room = wish.spec.takes().is_some_and(|needs| {
                let mut room = worker.room();
                on(holder).filter(overlaps).filter_map(|it| it.spec.takes()).for_each(|taken| room.take(&taken));
                !room.fits(&needs)
            });
            let obstacles = [
                (is_port_taken, "is on a machine where another instance has the port"),
                (lacks_room, "has given what the instance needs to other instances"),
                (on(holder).count() >= MAX_ON_WORKER, "has too many instances"),
            ];
            let lack = obstacles.into_iter().find_map(|(applies, why)| applies.then_some(why));
            let crowding = (on_machine, siblings(holder));
            let load = on(holder).filter(stays).count();
            Offer { holder, worker, crowding, load, obstacle: worker.refusal(wish.spec).or(lack) }
        };
        self.workers.iter().filter(|(_, worker)| self.now < worker.silent_at).map(offer).collect()
    }

    /// The best of the workers that can take an instance and that `is_allowed`.
    pub(super) fn best(&self, wish: Wish<'_>, is_allowed: impl Fn(&Offer<'a>) -> bool) -> Option<Offer<'a>> {
        let able = self.offers(wish).into_iter().filter(|offer| offer.obstacle.is_none() && is_allowed(offer));
        able.min_by_key(|offer| (offer.crowding, offer.load))
    }

    /// Why no worker can take an instance. `None` if one can.
    pub(super) fn obstacle(&self, wish: Wish<'_>) -> Option<String> {
        let offers = self.offers(wish);
        if offers.iter().any(|offer| offer.obstacle.is_none()) {
            return None;
        }
        // A worker that is only full says more than one that could never take the instance.
        let telling = offers.iter().max_by_key(|offer| offer.worker.refusal(wish.spec).is_none());
        Some(match telling.and_then(|offer| Some((&offer.worker.said.name, offer.obstacle?))) {
            Some((name, why)) => format!("no worker takes it: {name} {why}"),
            None => "no worker with --allow-exec is connected".to_owned(),
        })
    }
}

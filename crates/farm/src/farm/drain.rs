//! Tracks the workers that an operator has drained. The drained state is keyed by worker id, so it survives
//! reconnections.

use mutirao_wire::{ServerId, ServiceName};

use super::MAX_WORKERS;
use super::state_machine::Farm;

impl Farm {
    /// Sets whether a worker is drained. The worker does not have to be in the farm.
    pub fn set_drained(&mut self, id: &ServerId, drained: bool) {
        self.drained.remove(id);
        self.drained_everywhere.remove(id);
        if drained {
            if self.drained.len() >= MAX_WORKERS {
                self.drained.retain(|id| self.by_id.contains_key(id));
                self.drained_everywhere.retain(|id| self.by_id.contains_key(id));
            }
            self.drained.insert(id.clone());
        }
        self.remember_name(id);
        if let Some(key) = self.key_of(id) {
            self.workers.entry(key).and_modify(|worker| worker.drained = drained);
            self.reindex(key);
        }
    }

    /// Drains a worker cluster-wide. The worker need never have connected to this master.
    pub fn drain_everywhere(&mut self, id: &ServerId, name: &str) {
        self.set_drained(id, true);
        self.drained_everywhere.insert(id.clone());
        self.names.insert(id.clone(), name.to_owned());
    }

    pub fn is_drained(&self, id: &ServerId) -> bool {
        self.drained.contains(id)
    }

    pub fn is_drained_everywhere(&self, id: &ServerId) -> bool {
        self.drained_everywhere.contains(id)
    }

    /// How many jobs and calls a worker is running. `None` if it is not in the farm.
    pub fn running_count(&self, id: &ServerId) -> Option<usize> {
        self.get(id).map(|worker| worker.running.len() + worker.native().map_or(0, |native| native.calls.len()))
    }

    /// Whether any worker in the farm offers this service and is accepting jobs.
    pub fn serves(&self, service: &ServiceName) -> bool {
        let mut serving = self.workers.values().filter(|worker| !worker.is_draining() && !worker.is_dormant());
        serving.any(|worker| worker.services.iter().any(|offer| offer.name == *service))
    }

    /// Says why connected workers that offer this service get no jobs, if they have another protocol number.
    pub fn describe_other_protocols(&self, service: &ServiceName) -> Option<String> {
        let mut found = self.workers.values().filter_map(|worker| {
            let protocol = worker.other_protocol()?;
            let offers = worker.link.is_some() && worker.services.iter().any(|offer| offer.name == *service);
            offers.then_some((&worker.name, protocol))
        });
        let (name, protocol) = found.next()?;
        let mismatch = protocol.mismatch(&format!("worker {name}"), "this master");
        Some(match found.count() {
            0 => mismatch,
            more => format!("{mismatch} (`mutirao doctor` lists {more} more)"),
        })
    }

    /// This master's own connected native workers that could be sent to another master, each with whether it has
    /// already been told to move.
    pub fn movable(&self) -> impl Iterator<Item = (&ServerId, bool)> {
        let own = self.workers.values().filter(|it| it.owner.is_none() && it.link.is_some() && it.native().is_some());
        own.filter(|worker| worker.is_leaving() || !(worker.is_draining() || worker.reserved))
            .map(|it| (&it.id, it.is_leaving()))
    }

    /// The drained workers, including those that are not in the farm.
    pub fn drained(&self) -> impl Iterator<Item = &ServerId> {
        self.drained.iter()
    }

    /// The ids of all workers in the farm.
    pub fn ids(&self) -> impl Iterator<Item = &ServerId> {
        self.by_id.keys()
    }

    /// The name of a worker that is in the farm, or was drained or lent. Falls back to the id.
    pub fn name_of<'a>(&'a self, id: &'a ServerId) -> &'a str {
        self.get(id).map(|worker| &worker.name).or_else(|| self.names.get(id)).map_or(id.as_str(), String::as_str)
    }

    pub(super) fn remember_name(&mut self, id: &ServerId) {
        if self.names.len() >= MAX_WORKERS {
            self.names.pop_first();
        }
        self.names.insert(id.clone(), self.name_of(id).to_owned());
    }
}

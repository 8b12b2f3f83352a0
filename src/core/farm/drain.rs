//! Workers that an operator has drained. The mark belongs to the id, so it outlasts the worker's connections.

use super::MAX_WORKERS;
use super::machine::Farm;
use crate::wire::ServerId;

impl Farm {
    /// Drains a worker, or undoes that. The worker need not be here.
    pub(in crate::core) fn set_drained(&mut self, id: &ServerId, drained: bool) {
        self.drained.remove(id);
        if drained {
            if self.drained.len() >= MAX_WORKERS {
                self.drained.retain(|id| self.by_id.contains_key(id));
            }
            self.drained.insert(id.clone());
        }
        self.remember_name(id);
        if let Some(key) = self.key_of(id) {
            self.workers.entry(key).and_modify(|worker| worker.drained = drained);
            self.settle(key);
        }
    }

    /// The drained workers, including those that are not here.
    pub(in crate::core) fn drained(&self) -> impl Iterator<Item = &ServerId> {
        self.drained.iter()
    }

    /// The workers that are here.
    pub(in crate::core) fn ids(&self) -> impl Iterator<Item = &ServerId> {
        self.by_id.keys()
    }

    /// The name of a worker that is here, was drained or was lent. For any other one, its id.
    pub(in crate::core) fn name_of<'a>(&'a self, id: &'a ServerId) -> &'a str {
        self.get(id).map(|worker| &worker.name).or_else(|| self.names.get(id)).map_or(id.as_str(), String::as_str)
    }

    pub(super) fn remember_name(&mut self, id: &ServerId) {
        if self.names.len() >= MAX_WORKERS {
            self.names.pop_first();
        }
        self.names.insert(id.clone(), self.name_of(id).to_owned());
    }
}

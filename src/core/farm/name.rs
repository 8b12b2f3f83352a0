//! The name of a worker by its id.

use super::machine::Farm;
use crate::wire::ServerId;

impl Farm {
    /// `None` if the worker is not here.
    pub(in crate::core) fn worker_name(&self, id: &ServerId) -> Option<&str> {
        self.get(id).map(|worker| &*worker.name)
    }
}

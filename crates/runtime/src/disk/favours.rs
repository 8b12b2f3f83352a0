//! Passes the account of favours to its store.

use mutirao_core::Startup;
use mutirao_store::Dir;
use mutirao_store::favours::FavoursStore;
use mutirao_wire::favours::Favours;

use crate::event_loop::reactor::Reactor;

/// Gives a new master the account from its state directory. `None`: its account is not stored.
pub(crate) fn open(dir: &Dir, startup: &mut Startup) -> Option<FavoursStore> {
    let (store, stored) = FavoursStore::open(dir)?;
    startup.favours(stored);
    Some(store)
}

impl Reactor {
    pub(crate) fn store_favours(&mut self, totals: Vec<Favours>) {
        if let Some(store) = &mut self.favours {
            store.save(totals);
        }
    }

    /// Called when the loop has ended.
    pub(crate) fn store_last_favours(&mut self) {
        if self.node.view().has_unsaved_favours() {
            self.store_favours(self.node.view().favours());
        }
    }
}

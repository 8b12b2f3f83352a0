//! Compares the software of the workers with what jobs need.

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::room::Room;
use mutirao_wire::Needs;
use mutirao_wire::software::{misfit, usual_python};

use super::state_machine::Farm;
use super::worker::Worker;

impl Farm {
    /// The names of the workers that run commands but lack the software for these, by what they have instead.
    pub fn misfits(&self, needs: &Needs) -> SortedMap<String, Vec<&str>> {
        let mut misfits: SortedMap<String, Vec<&str>> = SortedMap::new();
        for worker in self.workers.values() {
            let runs_commands = worker.services.iter().any(|offer| offer.name.as_str() == "shell");
            // A recent worker tells its names only after its first message.
            let is_new_here = worker.stock().is_some_and(|stock| stock.checkpoints && stock.named.all().is_empty());
            if runs_commands
                && !is_new_here
                && let Some(has) = misfit(worker.stock(), needs)
            {
                misfits.entry(has).or_default().push(&worker.name);
            }
        }
        misfits
    }

    /// The versions of `python3` on the workers that have these needs, even if they take no jobs now.
    pub fn usual_pythons(&self, needs: &Needs) -> SortedSet<String> {
        let version = |worker: &Worker| {
            let slots = worker.native().map(|native| native.slots).filter(|slots| *slots > 0).unwrap_or(u32::MAX);
            if Room::new(slots, worker.stock()).fits(needs) { usual_python(worker.stock()?, false) } else { None }
        };
        self.workers.values().filter_map(version).collect()
    }
}

//! Checks the software installed on workers against job requirements.

use mutirao_conventions::software::{default_python, mismatch};
use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::free_resources::FreeResources;
use mutirao_wire::Needs;

use super::state_machine::Farm;
use super::worker::FarmWorker;

impl Farm {
    /// The names of the workers that run commands but lack the software in `needs`, grouped by what they have instead.
    pub fn software_mismatches(&self, needs: &Needs) -> SortedMap<String, Vec<&str>> {
        let mut mismatches: SortedMap<String, Vec<&str>> = SortedMap::new();
        for worker in self.workers.values() {
            let runs_commands = worker.services.iter().any(|offer| offer.name.as_str() == "shell");
            // Recent versions report their named resources only after their first message.
            let is_unreported =
                worker.resources().is_some_and(|resources| resources.checkpoints && resources.named.all().is_empty());
            if runs_commands
                && !is_unreported
                && let Some(has) = mismatch(worker.resources(), needs)
            {
                mismatches.entry(has).or_default().push(&worker.name);
            }
        }
        mismatches
    }

    /// The versions of `python3` on the workers that satisfy `needs`, even if they currently take no jobs.
    pub fn default_pythons(&self, needs: &Needs) -> SortedSet<String> {
        let version = |worker: &FarmWorker| {
            let slots = worker.native().map(|native| native.slots).filter(|slots| *slots > 0).unwrap_or(u32::MAX);
            if FreeResources::new(slots, worker.resources()).fits(needs) {
                default_python(worker.resources()?, false)
            } else {
                None
            }
        };
        self.workers.values().filter_map(version).collect()
    }
}

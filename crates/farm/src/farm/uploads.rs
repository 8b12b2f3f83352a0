//! Frees the slots of attempts whose commands have finished, but whose outputs are still being uploaded.
//!
//! Such an attempt has released its slots and other resources for the next job. In every other respect it is still
//! running: it can be stopped, and it is lost with its worker. The worker decides how many uploads it runs at once.

use mutirao_state_machine::LinkId;
use mutirao_wire::Attempt;
use mutirao_wire::time::Time;

use super::state_machine::Farm;
use super::worker::{FarmWorker, WorkerKind};

impl FarmWorker {
    /// The number of this worker's attempts that have released their slots and are only uploading.
    #[inline]
    pub(super) fn upload_count(&self) -> usize {
        self.native().map_or(0, |native| native.uploading.iter().filter(|it| self.running.get(it).is_some()).count())
    }

    pub(super) fn is_uploading(&self, attempt: &Attempt) -> bool {
        self.native().is_some_and(|native| native.uploading.contains(attempt))
    }
}

impl Farm {
    /// Frees the resources of an attempt, if the worker on this link runs it for this master.
    pub fn release_slots(&mut self, link: LinkId, attempt: Attempt, now: Time) {
        self.advance(now);
        let Some(key) = self.key_on(link) else { return };
        if let Some(FarmWorker { running, kind: WorkerKind::Native(native), .. }) = self.workers.get_mut(&key)
            && running.get(&attempt).is_some_and(|it| !it.is_guest && it.gate.is_none())
        {
            native.allocations.retain(|(other, _)| *other != attempt);
            native.uploading.retain(|other| *other != attempt && running.get(other).is_some());
            native.uploading.push(attempt);
            self.reindex(key);
        }
    }
}

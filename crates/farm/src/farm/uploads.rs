//! Frees the slots of attempts whose commands have finished, but whose outputs are still being uploaded.
//!
//! Such an attempt has released its slots and other resources for the next job. In every other respect it is still
//! running: it can be stopped, and it is lost with its worker. The worker decides how many uploads it runs at once.

use mutirao_wire::Attempt;

use super::WorkerKey;
use super::state_machine::Farm;
use super::worker::{FarmWorker, WorkerKind};

impl FarmWorker {
    /// The number of this worker's attempts that have released their slots and are only uploading.
    #[inline]
    pub(super) fn upload_count(&self) -> usize {
        self.native().map_or(0, |native| native.uploading.iter().filter(|it| self.running.get(it).is_some()).count())
    }

    /// Whether an attempt has released its slots.
    pub fn is_uploading(&self, attempt: &Attempt) -> bool {
        self.native().is_some_and(|native| native.uploading.contains(attempt))
    }
}

impl Farm {
    /// Frees the resources of an attempt. `None` if the worker does not run it.
    pub(super) fn release_slots(&mut self, key: WorkerKey, attempt: &Attempt) -> Option<()> {
        let FarmWorker { running, kind: WorkerKind::Native(native), .. } = self.workers.get_mut(&key)? else {
            return None;
        };
        running.get(attempt).filter(|it| it.gate.is_none())?;
        native.allocations.retain(|(other, _)| other != attempt);
        native.uploading.retain(|other| other != attempt && running.get(other).is_some());
        native.uploading.push(attempt.clone());
        self.reindex(key);
        Some(())
    }
}

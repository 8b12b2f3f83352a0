//! Checks, measures or deletes a batch's files before the core's answer to a `BATCH` request is sent.

use std::collections::HashSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use mutirao_wire::Body;
use mutirao_wire::batch::BatchAnswer;

use crate::{SharedFiles, TransferState};

impl TransferState {
    /// Returns a background task that checks, measures or deletes the file sets in `answer`, and completes the answer.
    pub fn batch_task(&self, mut answer: Box<BatchAnswer>) -> impl FnOnce() -> io::Result<Body> + use<> {
        let shared = Arc::clone(&self.shared);
        move || {
            let sets = HashSet::from_iter(answer.sets.drain(..).map(|set| set.to_string()));
            match &mut answer.bytes {
                Some(bytes) => *bytes += shared.bytes_of(&sets)?,
                None if answer.lost.is_some() => {
                    shared.find_lost()?;
                    answer.lost = Some(shared.mailbox.query(|transfers| transfers.host.view().lost_outputs())?);
                }
                None => shared.discard(&sets)?,
            }
            Ok(Body::BatchAnswer(answer))
        }
    }
}

impl SharedFiles {
    fn bytes_of(&self, sets: &HashSet<String>) -> io::Result<u64> {
        let mut bytes = self.store.objects_of(sets)?.iter().map(|object| object.size).sum();
        for set in sets.iter().filter(|set| self.sets.has_set(set)) {
            bytes += self.sets.list_set(set)?.iter().map(|file| file.bytes).sum::<u64>();
        }
        Ok(bytes)
    }

    /// Discards the file sets from the object store. Any of their files that are stored by name rather than as objects
    /// are deleted by the periodic sweep, once no job uses them.
    fn discard(&self, sets: &HashSet<String>) -> io::Result<()> {
        // Drop the cached trees of dependency outputs, which would keep those outputs pinned in the store.
        self.forget_older_than(Duration::ZERO);
        self.store.discard(sets)
    }
}

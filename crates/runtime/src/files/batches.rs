//! Checks, measures or deletes the files of a batch, before the core's answer to BATCH goes out.

use std::collections::HashSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use mutirao_wire::Body;
use mutirao_wire::batch::BatchAnswer;

use super::{Files, Shared};

impl Files {
    /// Returns the step for a thread that does the work on the `sets` of an answer, and completes the answer.
    pub(crate) fn work_for_batch(&self, mut answer: Box<BatchAnswer>) -> impl FnOnce() -> io::Result<Body> + use<> {
        let shared = Arc::clone(&self.shared);
        move || {
            let sets = HashSet::from_iter(answer.sets.drain(..).map(|set| set.to_string()));
            match &mut answer.bytes {
                Some(bytes) => *bytes += shared.bytes_of(&sets)?,
                None if answer.lost.is_some() => {
                    shared.find_lost()?;
                    answer.lost = Some(shared.post.ask_transfers(|transfers| transfers.core.view().lost_outputs())?);
                }
                None => shared.discard(&sets)?,
            }
            Ok(Body::BatchAnswer(answer))
        }
    }
}

impl Shared {
    fn bytes_of(&self, sets: &HashSet<String>) -> io::Result<u64> {
        let mut bytes = self.store.objects_of(sets)?.iter().map(|object| object.size).sum();
        for set in sets.iter().filter(|set| self.sets.has(set)) {
            bytes += self.sets.all(set)?.iter().map(|file| file.bytes).sum::<u64>();
        }
        Ok(bytes)
    }

    /// Plain files are left to the sweep, which deletes them as soon as no job uses them.
    fn discard(&self, sets: &HashSet<String>) -> io::Result<()> {
        // What was laid out for successors would keep the outputs in the store.
        self.forget_older_than(Duration::ZERO);
        self.store.discard(sets)
    }
}

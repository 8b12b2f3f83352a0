//! Measures or deletes the files of a batch, before the core's answer to BATCH goes out.

use std::collections::HashSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use mutirao_state_machine::LinkId;
use mutirao_wire::batch::BatchAnswer;
use mutirao_wire::{Body, ErrorAnswer, ErrorCode, Message, RequestId, Turn};

use super::Shared;
use crate::event_loop::reactor::Reactor;

impl Reactor {
    /// Sends an answer when the work on its `sets` is done.
    pub(crate) fn answer_about_files(
        &mut self,
        link: LinkId,
        turn: Turn,
        id: Option<RequestId>,
        mut answer: Box<BatchAnswer>,
    ) {
        let shared = Arc::clone(&self.files.shared);
        let work = move || {
            let sets = HashSet::from_iter(answer.sets.drain(..).map(|set| set.to_string()));
            match &mut answer.bytes {
                Some(bytes) => *bytes += shared.bytes_of(&sets)?,
                None => shared.discard(&sets)?,
            }
            Ok(Body::BatchAnswer(answer))
        };
        self.scheduler.in_background(work, move |reactor, body: io::Result<Body>| {
            let body = body.unwrap_or_else(|error| {
                let detail = format!("cannot read or delete the files of the batch: {error}");
                Body::Error(Box::new(ErrorAnswer::new("BATCH", ErrorCode::StoreFailed, detail)))
            });
            reactor.gate().answer(link, turn, Some(&mut Message { id, body }));
        });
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

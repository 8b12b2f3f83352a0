//! Attempts whose commands have ended, and whose outputs are still on their way.
//!
//! Their slots and other resources are free for the next job. In every other respect they are running: they can be
//! stopped, and they are lost with their worker. The worker decides how many it has.

use mutirao_state_machine::LinkId;
use mutirao_wire::Attempt;
use mutirao_wire::time::Time;

use super::state_machine::Farm;
use super::worker::{Kind, Worker};

impl Worker {
    /// The number of its attempts that have released their slots.
    #[inline]
    pub(super) fn deliveries(&self) -> usize {
        self.native().map_or(0, |native| native.delivering.iter().filter(|it| self.running.get(it).is_some()).count())
    }

    pub(super) fn is_delivering(&self, attempt: &Attempt) -> bool {
        self.native().is_some_and(|native| native.delivering.contains(attempt))
    }
}

impl Farm {
    /// Frees the resources of an attempt, if the worker on this link runs it for this master.
    pub fn release_slots(&mut self, link: LinkId, attempt: Attempt, now: Time) {
        self.advance(now);
        let Some(key) = self.key_on(link) else { return };
        if let Some(Worker { running, kind: Kind::Native(native), .. }) = self.workers.get_mut(&key)
            && running.get(&attempt).is_some_and(|it| !it.is_guest && it.gate.is_none())
        {
            native.booked.retain(|(other, _)| *other != attempt);
            native.delivering.retain(|other| *other != attempt && running.get(other).is_some());
            native.delivering.push(attempt);
            self.settle(key);
        }
    }
}

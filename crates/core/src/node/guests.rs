//! Lists the guest jobs that other masters run on this master's slots, to answer `LOANS` with `GUESTS`. Running guests
//! come from the slot-lending state machine, and finished ones from the history.

use mutirao_loans::slots::{LendingRule, SlotLoans};
use mutirao_state_machine::RunId;
use mutirao_wire::guests::{GuestView, GuestsAnswer, GuestsQuery, NeighbourView};
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, MAX_LINE_BYTES, ServerId};

use super::CoreView;
use super::subjects::Explainer;

/// The maximum size of the lists in an answer. The rest of the message is reserved for the `ID` and other fields.
const MAX_LIST_BYTES: usize = MAX_LINE_BYTES - 2048;

/// The part of `MAX_LIST_BYTES` that the list of neighbours may use. The rest has space for several guests.
const MAX_NEIGHBOUR_BYTES: usize = MAX_LIST_BYTES * 3 / 4;

/// The maximum number of disconnected neighbours listed in an answer, among those that used to connect to this master.
const MAX_DISCONNECTED: usize = 24;

impl Explainer<'_> {
    pub(super) fn guests(&self, query: &GuestsQuery, now: Time) -> GuestsAnswer {
        let mut answer = GuestsAnswer { threshold: true, next: query.from, ..GuestsAnswer::default() };
        let Some(slots) = self.slots.as_deref() else { return answer };
        answer.threshold = slots.policy().rule == LendingRule::Threshold;
        answer.neighbours = self.neighbours(slots, now);
        match query.ended {
            true => fill(&mut answer, self.history.guests(query.from, now)),
            false => fill(&mut answer, (0..).zip(slots.guest_views(now)).filter(|(index, _)| *index >= query.from)),
        }
        answer
    }

    fn neighbours(&self, slots: &SlotLoans, now: Time) -> Vec<NeighbourView> {
        let present = slots.neighbour_views();
        // Compare both name and master id, because a neighbour may reconnect with a different token or a new id.
        let master = |id: &ServerId| id.as_str().rsplit('/').next().map(str::to_owned);
        let is_gone = |(id, caller): &(&ServerId, NeighbourView)| {
            present.iter().all(|(other, it)| it.name != caller.name && other.and_then(master) != master(id))
        };
        let gone =
            self.history.inbound_neighbours(now.since(self.own.started), now).filter(is_gone).take(MAX_DISCONNECTED);
        let mut all: Vec<NeighbourView> = gone.map(|(_, view)| view).collect();
        all.extend(present.into_iter().map(|(_, view)| view));
        all.sort_by_key(|view| view.is_connected);
        let mut bytes = 0;
        all.retain(|view| {
            bytes += view.to_text().len() + 1;
            bytes <= MAX_NEIGHBOUR_BYTES
        });
        all
    }
}

/// Adds guest jobs to an answer until it reaches its size limit. Each guest's number is used for the pagination cursor.
fn fill(answer: &mut GuestsAnswer, guests: impl Iterator<Item = (u64, GuestView)>) {
    let mut bytes: usize = answer.neighbours.iter().map(|it| it.to_text().len() + 1).sum();
    for (number, guest) in guests {
        bytes += guest.to_text().len() + 1;
        answer.more = bytes > MAX_LIST_BYTES;
        if answer.more {
            return;
        }
        answer.next = number + 1;
        answer.guests.push(guest);
    }
}

impl<'a> CoreView<'a> {
    /// Whether this node is a worker on which guest jobs are running or still stopping.
    pub fn has_guests(self) -> bool {
        self.node().worker.as_ref().is_some_and(|worker| worker.has_guests())
    }

    /// The guests on this worker whose resource usage its master wants reported, and whether each is sandboxed.
    pub fn measured_guests(self) -> impl Iterator<Item = (RunId, &'a Attempt, bool)> {
        self.node().worker.iter().flat_map(|worker| worker.measured_guests())
    }
}

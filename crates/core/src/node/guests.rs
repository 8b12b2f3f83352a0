//! Answers `LOANS` with `GUESTS`, from what the slots know of the present and the history of the past.

use mutirao_loans::slots::{Rule, Slots};
use mutirao_sorted::Order;
use mutirao_state_machine::RunId;
use mutirao_wire::guests::{GuestView, GuestsAnswer, GuestsQuery, NeighbourView};
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, MAX_LINE_BYTES, ServerId};

use super::CoreView;
use super::subjects::Explainer;

/// Bytes for the lists of an answer. The rest of the line is for its `ID` and the other fields.
const ROOM: usize = MAX_LINE_BYTES - 2048;

/// The part of that for neighbours. It leaves room for several guests.
const ROOM_FOR_NEIGHBOURS: usize = ROOM * 3 / 4;

/// The most callers in an answer that are gone.
const MAX_GONE: usize = 24;

impl Explainer<'_> {
    pub(super) fn guests(&self, query: &GuestsQuery, now: Time) -> GuestsAnswer {
        let mut answer = GuestsAnswer { threshold: true, next: query.from, ..GuestsAnswer::default() };
        let Some(slots) = self.slots.as_deref() else { return answer };
        answer.threshold = slots.policy().rule == Rule::Threshold;
        answer.neighbours = self.neighbours(slots, now);
        match query.ended {
            true => fill(&mut answer, self.history.guests(query.from, now)),
            false => fill(&mut answer, (0..).zip(slots.guest_views(now)).filter(|(place, _)| *place >= query.from)),
        }
        answer
    }

    fn neighbours(&self, slots: &Slots, now: Time) -> Vec<NeighbourView> {
        let present = slots.neighbour_views();
        // A master may come back with another token, or with a new id.
        let master = |id: &ServerId| id.as_str().rsplit('/').next().map(str::to_owned);
        let is_gone = |(id, caller): &(&ServerId, NeighbourView)| {
            present.iter().all(|(other, it)| it.name != caller.name && other.and_then(master) != master(id))
        };
        let gone = self.history.callers(now.since(self.own.started), now).filter(is_gone).take(MAX_GONE);
        let mut all: Vec<NeighbourView> = gone.map(|(_, view)| view).collect();
        all.extend(present.into_iter().map(|(_, view)| view));
        all.order_by_key(|view| view.is_connected);
        let mut bytes = 0;
        all.retain(|view| {
            bytes += view.to_text().len() + 1;
            bytes <= ROOM_FOR_NEIGHBOURS
        });
        all
    }
}

/// Adds numbered guests to an answer, as far as they fit.
fn fill(answer: &mut GuestsAnswer, guests: impl Iterator<Item = (u64, GuestView)>) {
    let mut bytes: usize = answer.neighbours.iter().map(|it| it.to_text().len() + 1).sum();
    for (number, guest) in guests {
        bytes += guest.to_text().len() + 1;
        answer.more = bytes > ROOM;
        if answer.more {
            return;
        }
        answer.next = number + 1;
        answer.guests.push(guest);
    }
}

impl<'a> CoreView<'a> {
    /// Whether this is a worker on which anything runs for other masters, or is still stopping.
    pub fn has_guests(self) -> bool {
        self.node().worker.as_ref().is_some_and(|worker| worker.has_guests())
    }

    /// The guests of this worker of which its master wants to know what they use, each with whether it is confined.
    pub fn measured_guests(self) -> impl Iterator<Item = (RunId, &'a Attempt, bool)> {
        self.node().worker.iter().flat_map(|worker| worker.measured_guests())
    }
}

//! Lets a borrower's jobs pass their slots on to its successors, as long as it would be offered these slots again. See
//! [`mutirao_wire::series`].
//!
//! A successor is not a guest until it starts: it takes no offer, earns no credit, and is not listed to anybody.

use std::collections::VecDeque;

use mutirao_wire::series::{SeriesStep, SlotReport};
use mutirao_wire::slots::SlotMessage;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, Needs, ServerId};

use super::{BorrowerState, GuestAttempt, GuestKey};
use crate::slots::{SlotLoans, SlotNotice};

/// A borrower's job that waits on a local worker.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct WaitingGuest {
    pub(super) guest: GuestAttempt,
    pub(super) worker_name: String,
    pub(super) is_recalled: bool,
}

/// How many of the borrowers' series keep their numbers. The successors of an older one stall, and are recalled.
const MAX_SERIES: usize = 1024;

/// The numbers that workers get for the borrowers' series.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct SeriesNumbers {
    /// Oldest first.
    known: VecDeque<(u64, ServerId, Needs)>,
    forgotten: u64,
}

impl SeriesNumbers {
    /// It is odd, so that no borrower can name a series of this master, and it depends on the needs, so that a
    /// successor inherits no more than its predecessor had.
    pub(super) fn of(&mut self, borrower: &ServerId, series: u64, needs: &Needs) -> u64 {
        let found = self.known.iter().rposition(|it| (it.0, &it.1, &it.2) == (series, borrower, needs));
        let nth = self.forgotten + found.unwrap_or(self.known.len()) as u64;
        if found.is_none() {
            self.known.push_back((series, borrower.clone(), needs.clone()));
        }
        if self.known.len() > MAX_SERIES {
            self.known.pop_front();
            self.forgotten += 1;
        }
        2 * nth + 1
    }
}

impl SlotLoans {
    /// Whether, by the lending rules, a slot that a borrower frees on a worker would be offered to it again.
    pub(super) fn keeps_slots(&self, id: &ServerId, worker: &ServerId) -> bool {
        let Some(borrower) = self.lending.borrowers.get(id) else { return false };
        let has_better_claim = |(other_id, other): (&ServerId, &BorrowerState)| {
            other_id != id && other.accepts_offers() && !other.is_refused && other.slots() < borrower.slots()
        };
        borrower.shares.contains_key(worker)
            && !borrower.is_refused
            && borrower.results.len() < super::MAX_UNCONFIRMED
            && self.is_within_cap(borrower, worker)
            && !self.is_kept(worker, self.lending.healthy_workers)
            && !self.lending.paused.contains_key(worker)
            && self.lending.holds.is_empty()
            && !self.lending.borrowers.iter().any(has_better_claim)
    }

    /// Passes a borrower's step on to the worker, if it may be taken.
    pub(super) fn on_series_step(&mut self, id: &ServerId, key: GuestKey, step: SeriesStep, series: u64) {
        let guest = match step {
            SeriesStep::Join if self.keeps_slots(id, &key.1) => self.lending.guests.get(&key),
            SeriesStep::Recall => self.lending.successors.get(&key).map(|waiting| &waiting.guest),
            SeriesStep::Join | SeriesStep::Wait => None,
        };
        if let Some(guest) = guest.filter(|guest| guest.borrower == *id) {
            let series = self.lending.series_numbers.of(id, series, &guest.needs);
            self.links.out.notice(SlotNotice::SeriesStep { attempt: key.0, worker: key.1, step, series });
        }
    }

    /// Recalls the borrowers' successors that must not inherit a slot. `may_lend_again` says whether this master's own
    /// jobs and a worker's owner would allow that.
    #[inline]
    pub fn recall_guests(&mut self, may_lend_again: &dyn Fn(&ServerId) -> bool) {
        let mut known = std::collections::BTreeMap::new();
        let mut is_allowed = |id, worker| {
            *known.entry((id, worker)).or_insert_with(|| self.keeps_slots(id, worker) && may_lend_again(worker))
        };
        let waiting = self.lending.successors.iter().filter(|(_, it)| !it.is_recalled);
        let unwanted = waiting.filter(|((_, worker), it)| !is_allowed(&it.guest.borrower, worker));
        for key in Vec::from_iter(unwanted.map(|(key, _)| key.clone())) {
            self.lending.successors.entry(key.clone()).and_modify(|waiting| waiting.is_recalled = true);
            let step = SeriesStep::Recall;
            self.links.out.notice(SlotNotice::SeriesStep { attempt: key.0, worker: key.1, step, series: 0 });
        }
    }

    /// Handles a local worker's report, and tells the borrower. Returns whether the attempt is a borrower's.
    pub fn on_guest_report(&mut self, worker: &ServerId, attempt: &Attempt, report: SlotReport, now: Time) -> bool {
        let key = (attempt.clone(), worker.clone());
        let Some(id) = self.lending.guest_or_successor(&key).map(|guest| guest.borrower.clone()) else { return false };
        if matches!(report, SlotReport::Started | SlotReport::Returned)
            && let Some(WaitingGuest { guest, worker_name, .. }) = self.lending.successors.remove(&key)
            && report == SlotReport::Started
        {
            self.add_guest(key, GuestAttempt { started_at: now, ..guest }, worker_name, now);
        }
        self.send_slot_report(&id, attempt.clone(), report, now);
        true
    }

    pub(super) fn send_slot_report(&mut self, id: &ServerId, attempt: Attempt, report: SlotReport, now: Time) {
        if let Some(link) = self.lending.borrowers.get(id).and_then(|it| it.link) {
            self.links.send(link, SlotMessage::Progress(report.about(attempt)), now);
        }
    }

    /// Stops the successors of a borrower whose link has closed, because it could not be told whether they start.
    pub(super) fn stop_successors_of(&mut self, id: &ServerId, now: Time) {
        let waiting = self.lending.successors.iter().filter(|(_, it)| it.guest.borrower == *id);
        for key in Vec::from_iter(waiting.map(|(key, _)| key.clone())) {
            self.stop_guest(key, "the master of the job cannot be reached".to_owned(), now);
        }
    }
}

//! Sends this master's jobs ahead to borrowed slots. See [`mutirao_wire::series`].
//!
//! A successor is tracked like any attempt at its lender, but uses no offer, and is in no loan until it starts.

use mutirao_state_machine::attempts::DispatchGate;
use mutirao_wire::series::{SeriesStep, SlotReport};
use mutirao_wire::slots::SlotMessage;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, JobOrder, ServerId};

use crate::slots::{ReadyQueueInfo, SlotLoans, SlotNotice};

impl SlotLoans {
    /// Whether jobs of this ready queue may be sent ahead to a lender's worker.
    pub fn takes_successors(&self, lender: &ServerId, worker: &ServerId, ready_queue: &ReadyQueueInfo) -> bool {
        let known = self.borrowing.lenders.get(lender);
        known.and_then(|it| it.session.as_ref()).is_some_and(|session| session.listed.is_none())
            && self.may_run_at(lender, ready_queue)
            && !self.borrowing.released.contains_key(worker)
    }

    /// Asks an attempt's lender to add it to a series, or to return it. Returns whether that was sent.
    pub fn send_series_step(&mut self, attempt: &Attempt, step: SeriesStep, series: u64, now: Time) -> bool {
        let Some(borrowed) = self.borrowing.running.get(attempt).filter(|it| it.unsent.is_none()) else { return false };
        let lender = self.borrowing.lenders.get(&borrowed.lender);
        let Some(session) = lender.and_then(|lender| lender.session.as_ref()) else { return false };
        let message = SlotMessage::Series { worker: borrowed.worker.clone(), attempt: attempt.clone(), series, step };
        self.links.send(session.link, message, now);
        true
    }

    /// Sends a job ahead, whose attempt is persisted. Returns false, and sends nothing, if the lender is disconnected.
    pub fn run_successor(
        &mut self,
        (lender, worker): (&ServerId, &ServerId),
        ready_queue: ReadyQueueInfo,
        (order, user): (JobOrder, Option<&str>),
        series: u64,
        now: Time,
    ) -> bool {
        let Some(link) = self.borrowing.link_of(lender) else { return false };
        let attempt = order.attempt.clone();
        let mut borrowed =
            self.prepare_run((link, lender, worker), ready_queue, (order, user), DispatchGate::default(), now);
        borrowed.series = Some(series);
        self.begin_attempt(attempt.clone(), borrowed, "", now);
        self.on_attempt_stored(&attempt, now);
        true
    }

    /// Handles a lender's report about one of its attempts for this master.
    pub(super) fn on_slot_report(&mut self, attempt: &Attempt, report: SlotReport, now: Time) {
        let Some(borrowed) = self.borrowing.running.get(attempt) else { return };
        let worker = borrowed.worker.clone();
        if matches!(report, SlotReport::Started | SlotReport::Returned) {
            if borrowed.series.is_none() {
                return;
            }
            let waited = self.end_attempt(attempt, false, now);
            if let (Some(mut borrowed), SlotReport::Started) = (waited, report) {
                borrowed.series = None;
                borrowed.started_at = now;
                let name = self.loan_table.borrowed_worker_name(&borrowed.lender, &worker).unwrap_or(worker.short());
                let name = name.to_owned();
                self.begin_attempt(attempt.clone(), borrowed, &name, now);
            }
        }
        self.links.out.notice(SlotNotice::SlotReport { worker, attempt: attempt.clone(), report });
    }
}

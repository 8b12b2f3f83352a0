//! Passes the attempts of this master's jobs and of its guests to the usage meter, and answers ACCOUNTING.
//!
//! A job on a slot that was lent within the cluster is charged only by its own master, so the totals of several masters
//! can be added up.

use std::collections::BTreeSet;
use std::time::Duration;

use mutirao_queue::history::usage::{RunJob, StoredUsage};
use mutirao_state_machine::links::Reply;
use mutirao_wire::accounting::AccountingQuery;
use mutirao_wire::{Body, ServerId};

use super::CoreView;
use super::subjects::HistoryHandler;

impl HistoryHandler<'_> {
    /// Counts the finished jobs that the restored totals lack. Call it once, after jobs and history are restored.
    pub(super) fn start_accounting(&mut self, has_run_before: bool, wall: Duration) {
        let uncounted = self.history.usage.start(has_run_before, wall, self.own.now);
        self.queue.start_reporting_runs(&uncounted);
        self.charge_reported();
    }

    /// Charges the attempts that have ended, and the running ones if they are due. That needs no timer, because
    /// heartbeats arrive while any job runs.
    #[inline]
    pub(super) fn charge_usage(&mut self) {
        self.charge_reported();
        if self.history.usage.is_charge_due(self.own.now) {
            self.charge_running();
        }
    }

    #[inline]
    fn charge_reported(&mut self) {
        let farm = self.farm;
        let name_of = |worker: &ServerId| farm.name_of(worker).to_owned();
        let card_memory = |worker: &ServerId| farm.resources_of(worker)?.gpus.iter().filter_map(|gpu| gpu.memory).max();
        for run in self.queue.drain_runs() {
            self.history.charge_attempt(run, name_of, card_memory, self.own.now);
        }
        if self.queue.take_has_removed_jobs() {
            self.history.usage.mark_urgent();
        }
    }

    fn charge_running(&mut self) {
        let now = self.own.now;
        self.queue.report_running();
        self.charge_reported();
        let mut guests = BTreeSet::new();
        for guest in self.slots.iter().flat_map(|slots| slots.guest_runs(now)) {
            if !guest.is_unconfirmed {
                self.history.usage.charge_guest(&guest.view, &guest.neighbour, guest.gpus, now);
            }
            guests.insert(guest.view.attempt.job_id.clone());
        }
        let may_repeat = |job: &RunJob| match job {
            RunJob::Own(number) => self.queue.may_repeat_run(*number),
            RunJob::Guest(id) => guests.contains(id),
        };
        self.history.usage.on_running_charged(may_repeat, now);
    }

    /// Answers ACCOUNTING, including the time that running attempts have used so far.
    pub(super) fn accounting(&mut self, reply: &Reply, query: &AccountingQuery) {
        self.charge_running();
        match self.history.usage.page(query) {
            Ok(page) => self.outbox.reply(reply, Body::AccountingAnswer(Box::new(page))),
            Err(error) => self.outbox.reply_error(reply, error),
        }
    }
}

impl CoreView<'_> {
    /// A snapshot of the usage accounting, for the event loop to persist.
    pub fn stored_usage(self) -> StoredUsage {
        let node = self.node();
        StoredUsage { state: node.history.usage.state.clone(), uncounted: node.queue.unreported_jobs() }
    }
}

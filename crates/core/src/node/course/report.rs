//! Builds the `performance_report` that a master sends to the course's metrics collector every 10 s.

use std::collections::BTreeSet;

use mutirao_loans::course::{CourseRequestPurpose, HEARTBEAT_INTERVAL};
use mutirao_state_machine::course_state::CourseLoanRecord;
use mutirao_wire::course::{LoanState, Master, Party, Payload};
use mutirao_wire::time::{Time, micros};
use mutirao_wire::{EventKind, ServerId, Status};
use serde_json::{Value, json};

use crate::node::subjects::DialectHandler;

/// The maximum number of loans, and of neighbours, in a report, so that it fits on one line.
const MAX_LISTED: usize = 48;

impl DialectHandler<'_> {
    pub(super) fn report_to_collector(&mut self, now: Time) {
        let is_due = self.course.next_report <= now && self.worker.is_none();
        if let Some(collector) = self.course.settings.collector.as_ref().filter(|_| is_due).cloned() {
            self.course.next_report = now + HEARTBEAT_INTERVAL;
            let report = Payload::Report(self.performance_report(now));
            self.send_to_master(&collector, report, CourseRequestPurpose::Report);
        }
    }

    pub(super) fn on_report_result(&mut self, failure: Option<String>) {
        if self.course.was_reported.replace(failure.is_none()) != Some(failure.is_none()) {
            let (kind, detail) = match failure {
                None => (EventKind::SupervisorReached, "reports reach the collector, one every 10 s".to_owned()),
                Some(why) => (
                    EventKind::SupervisorUnreachable,
                    format!("reports do not reach the collector: {why}; retrying every 10 s"),
                ),
            };
            self.outbox.event(kind, None, self.course.settings.collector.as_ref().map(Master::address), detail);
        }
    }

    fn performance_report(&self, now: Time) -> Value {
        let stored = self.course.state();
        let config = self.load.config();
        let (completed, failed) = self.queue.finished_counts();
        let here = self.farm.state_counts();
        let is_open = |it: &&CourseLoanRecord| it.state.is_open();
        let in_loans = self.loans.iter().flat_map(|loans| loans.lent()).map(|(worker, _)| worker.clone());
        let away = in_loans.chain(stored.lent.iter().filter(is_open).map(CourseLoanRecord::worker));
        let is_absent = |worker: &ServerId| self.farm.is_borrowed(worker).is_none();
        let lent: BTreeSet<ServerId> = away.filter(is_absent).collect();
        let registered = stored.workers.iter().filter(|entry| !entry.is_native).map(|entry| entry.party.server_id());
        let lost = registered.filter(|it| is_absent(it) && !lent.contains(it)).count() as u64;
        let lent = lent.len() as u64;
        // A collector may refuse a report in which the borrower lists an offer, so only the lender lists offers.
        let borrowed = stored.borrowed.iter().filter(|it| it.state != LoanState::Offered);
        let loans = stored.lent.iter().chain(borrowed).filter(is_open).take(MAX_LISTED).map(|CourseLoanRecord { loan, state, .. }| {
            json!({"loan_id": loan.loan_id, "loan_label": loan.loan_label, "worker": loan.worker, "home_master": loan.home_master,
                "target_master": loan.target_master, "loan_state": state})
        });
        let saturation = config.capacity.max(1);
        json!({
            "uptime_seconds": now.since(self.own.started).as_secs(),
            "tasks_pending": self.queue.pending(),
            "tasks_running": self.queue.jobs().shown_running(),
            "tasks_completed": completed,
            "tasks_failed": failed,
            "workers_owned": self.farm.local_and_borrowed_counts().0 + lent + lost,
            "workers_active_here": here.busy + here.idle,
            "workers_busy": here.busy,
            "workers_idle": here.idle,
            "workers_reserved": here.reserved,
            "workers_lent": lent,
            "workers_received": here.borrowed,
            "workers_unavailable": here.away + lost,
            "thresholds": {
                "saturation_threshold": saturation,
                // Subtract one: in the course protocol, workers are released when the queue length equals the
                // threshold, but this node releases them only below `--release`.
                "release_threshold": config.release.min(saturation).saturating_sub(1),
                "stable_samples": config.hold.as_secs() + 1,
                "monitor_interval_ms": 1000,
            },
            "loans": loans.collect::<Vec<_>>(),
            "neighbors": self.neighbours_for_collector(now),
        })
    }

    /// The report's entries for the peers that have a course protocol identity.
    fn neighbours_for_collector(&self, now: Time) -> Vec<Value> {
        let rows = self.registry.rows().filter(|row| !row.is_self).filter_map(|row| {
            let met = self.course.peers.get(&row.address).map(|it| it.party.clone());
            let met = met.or_else(|| row.presence.as_ref().map(|it| Party::master(&it.server_id, &it.name)));
            let node = self.course.settings.master_at(&row.address).cloned().or_else(|| Some(met?.at(&row.address)))?;
            let status = match row.status {
                Status::Alive => "available",
                Status::Unknown if row.last_error.is_none() => "unknown",
                _ => "unavailable",
            };
            let seen = row
                .last_seen
                .map(|seen| self.course.stamper.unix_ms(now).saturating_sub(micros(now.since(seen)) / 1000));
            Some(json!({"node": node, "status": status, "last_seen_ms": seen}))
        });
        rows.take(MAX_LISTED).collect()
    }
}

//! The leader's in-memory copy of the log output of app instances, including that of recently stopped apps.
//!
//! Workers keep their latest lines too, and resend them to a new leader.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_wire::apps::{AppLines, AppLogs, AppOrders, AppSync, MAX_APPS};
use mutirao_wire::time::Time;
use mutirao_wire::{AppName, ServerId};

use super::log_buffer::{AppLogBuffer, BATCH_BYTES, size_of};
use crate::ledger::Ledger;

/// The log size limits per app and in total. The total allows at least 256 KiB per app, even with as many stopped apps
/// as running ones.
const MAX_BYTES_PER_APP: usize = 2 << 20;
const MAX_TOTAL_BYTES: usize = 2 * MAX_APPS * (256 << 10);

/// Maximum number of sessions (starts of a worker process) for which the last received line is remembered.
const MAX_SESSIONS: usize = 4096;

/// How long a new leader waits for workers to start resending their old lines. `OLD_LINES_TIMEOUT` limits how long it
/// waits for them to finish.
const FIRST_LINES_TIMEOUT: Duration = Duration::from_secs(2);
const OLD_LINES_TIMEOUT: Duration = Duration::from_secs(10);

/// The report interval of a worker that only has log lines left to send.
const LOG_REPORT_INTERVAL: Duration = Duration::from_millis(250);

/// The log lines of all apps.
#[derive(Debug, Default)]
pub(crate) struct LeaderLogs {
    apps: BTreeMap<AppName, AppLogBuffer>,
    /// The last line received from each worker, by session.
    sources: BTreeMap<u64, LogSource>,
    /// When this member became leader.
    leader_since: Option<Time>,
    /// The time until which workers are expected to resend old lines. `None` if no apps existed before this leader.
    collects_until: Option<Time>,
}

#[derive(Debug)]
struct LogSource {
    worker: ServerId,
    /// The `SEQ` of the worker's last line.
    logged: u64,
    last_seen: Time,
}

/// Acknowledges the log lines received from a worker.
pub(crate) struct LogAck {
    logged: u64,
    may_have_more: bool,
}

impl LogAck {
    /// Adds the acknowledgement to the answer to a report. After the last app is removed, the worker keeps reporting
    /// until all its lines have arrived.
    pub(crate) fn add_to(self, orders: &mut AppOrders) {
        orders.logged = self.logged;
        if self.may_have_more && orders.next.is_zero() {
            orders.next = LOG_REPORT_INTERVAL;
        }
    }
}

impl LeaderLogs {
    /// Called when this member leads and its ledger is current. Only the first call has an effect.
    pub(crate) fn begin(&mut self, ledger: &Ledger, now: Time) {
        if self.leader_since.is_none() {
            self.leader_since = Some(now);
            self.collects_until = ledger.apps().knows_any().then_some(now + FIRST_LINES_TIMEOUT);
        }
    }

    /// Moves the log lines from a worker's report into the buffers.
    pub(crate) fn ingest(&mut self, sync: &mut AppSync, ledger: &Ledger, now: Time) -> LogAck {
        let lines = std::mem::take(&mut sync.lines);
        let mut logged = self.sources.get(&sync.session).map_or(0, |source| source.logged);
        // If earlier lines are missing, as on a new leader, reject this report's lines so that the worker resends all.
        let has_gap = sync.logged > logged;
        let may_have_more = has_gap || !lines.is_empty();
        if self.leader_since.is_some_and(|began| now < began + OLD_LINES_TIMEOUT)
            && (has_gap || lines.iter().map(size_of).sum::<usize>() > BATCH_BYTES / 2)
        {
            self.collects_until = self.collects_until.map(|until| until.max(now + LOG_REPORT_INTERVAL * 2));
        }
        for line in lines.into_iter().filter(|_| !has_gap) {
            let Some(missed) = line.seq.saturating_sub(logged).checked_sub(1) else { continue };
            logged = line.seq;
            // Lines without a number (`NTH`) show no gaps, so dropped ones count for the instance that printed next.
            if self.apps.contains_key(&line.name) || ledger.apps().is_known(&line.name) {
                self.apps.entry(line.name.clone()).or_default().push(line, missed);
            }
        }
        if may_have_more {
            self.apps.retain(|name, _| ledger.apps().is_known(name));
            let max_bytes = MAX_BYTES_PER_APP.min(MAX_TOTAL_BYTES / self.apps.len().max(1));
            self.apps.values_mut().for_each(|log| log.trim(max_bytes));
        }
        self.sources.insert(sync.session, LogSource { worker: sync.worker.clone(), logged, last_seen: now });
        if self.sources.len() > MAX_SESSIONS {
            let oldest = self.sources.iter().min_by_key(|(_, source)| source.last_seen).map(|(session, _)| *session);
            self.sources.retain(|session, _| Some(*session) != oldest);
        }
        LogAck { logged, may_have_more }
    }

    /// Returns the next page of an app's log. `term` is this leader's term.
    pub(crate) fn lines(&self, query: &AppLogs, ledger: &Ledger, term: u64, now: Time) -> AppLines {
        let empty = AppLogBuffer::default();
        let log = self.apps.get(&query.name).unwrap_or(&empty);
        let (lines, through) = log.after(if query.term == term { query.through } else { 0 }, 2 * BATCH_BYTES);
        let more = through < log.last;
        let has_not_reported = |worker: &str| self.sources.values().all(|source| source.worker.as_str() != worker);
        let lacks_worker =
            || ledger.instances().any(|instance| instance.app == query.name && has_not_reported(instance.worker()));
        let collecting = !more && (self.collects_until.is_some_and(|until| now < until) || lacks_worker());
        AppLines { term, through, more, collecting, lines }
    }
}

//! The leader's copy of what the instances have printed, also those of apps that were stopped lately.
//!
//! It is only in memory. Workers keep their latest lines too, and send them again to a new leader.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_wire::apps::{AppLines, AppLogs, AppOrders, AppSync, MAX_APPS};
use mutirao_wire::time::Time;
use mutirao_wire::{AppName, ServerId, literal};

use super::log::{BATCH, Log, size_of};
use crate::ledger::Ledger;

/// The bytes for the lines of one app, and for those of all. Each gets 256 KiB or more, because as many stopped
/// apps as running ones are known.
const ROOM_OF_ONE: usize = 2 << 20;
const ROOM_OF_ALL: usize = 2 * MAX_APPS * (256 << 10);

/// The most workers whose positions are remembered.
const SESSIONS: usize = 4096;

/// How long a new leader expects workers to begin with their old lines, and how long at most to go on with them.
const FIRST_LINES_WITHIN: Duration = Duration::from_secs(2);
const OLD_LINES_WITHIN: Duration = Duration::from_secs(10);

/// The time until the next report of a worker that has only lines left to send.
const NEXT_LINES: Duration = Duration::from_millis(250);

/// The lines of all apps.
#[derive(Debug, Default)]
pub(crate) struct Logs {
    apps: SortedMap<AppName, Log>,
    /// By the session of a worker.
    sources: SortedMap<u64, Source>,
    /// When this member became leader.
    began: Option<Time>,
    /// Until when further old lines are expected. `None` if there were no apps before this leader.
    collects_until: Option<Time>,
}

#[derive(Debug)]
struct Source {
    worker: ServerId,
    /// `SEQ` of its last line.
    logged: u64,
    heard: Time,
}

/// How far the lines of a worker have arrived.
pub(crate) struct Receipt {
    logged: u64,
    may_have_more: bool,
}

impl Receipt {
    /// Completes the answer to the report. After the last app has gone, reports go on until all lines have come.
    pub(crate) fn add_to(self, orders: &mut AppOrders) {
        orders.logged = self.logged;
        if self.may_have_more && orders.next.is_zero() {
            orders.next = NEXT_LINES;
        }
    }
}

impl Logs {
    /// This member leads, and its ledger is current. Only the first call counts.
    pub(crate) fn begin(&mut self, ledger: &Ledger, now: Time) {
        if self.began.is_none() {
            self.began = Some(now);
            self.collects_until = ledger.apps().knows_any().then_some(now + FIRST_LINES_WITHIN);
        }
    }

    /// Takes the lines out of a report.
    pub(crate) fn take(&mut self, said: &mut AppSync, ledger: &Ledger, now: Time) -> Receipt {
        let lines = std::mem::take(&mut said.lines);
        let mut logged = self.sources.get(&said.session).map_or(0, |source| source.logged);
        // Lines after a gap are refused, so that a new leader gets the older ones too.
        let has_gap = said.logged > logged;
        let may_have_more = has_gap || !lines.is_empty();
        if self.began.is_some_and(|began| now < began + OLD_LINES_WITHIN)
            && (has_gap || lines.iter().map(size_of).sum::<usize>() > BATCH / 2)
        {
            self.collects_until = self.collects_until.map(|until| until.max(now + NEXT_LINES * 2));
        }
        for line in lines.into_iter().filter(|_| !has_gap) {
            let Some(missed) = line.seq.saturating_sub(logged).checked_sub(1) else { continue };
            logged = line.seq;
            // Older versions send no `NTH`. What they have dropped counts for the instance of their next line.
            if self.apps.contains_key(&line.name) || ledger.apps().is_known(&line.name) {
                self.apps.entry(line.name.clone()).or_default().push(line, missed);
            }
        }
        if may_have_more {
            self.apps.retain(|name, _| ledger.apps().is_known(name));
            let room = ROOM_OF_ONE.min(ROOM_OF_ALL / self.apps.len().max(1));
            self.apps.values_mut().for_each(|log| log.trim(room));
        }
        self.sources.insert(said.session, Source { worker: said.worker.clone(), logged, heard: now });
        if self.sources.len() > SESSIONS {
            let oldest = self.sources.iter().min_by_key(|(_, source)| source.heard).map(|(session, _)| *session);
            self.sources.retain(|session, _| Some(*session) != oldest);
        }
        Receipt { logged, may_have_more }
    }

    /// The next lines of an app. `term` is that of this leader.
    pub(crate) fn lines(&self, query: &AppLogs, ledger: &Ledger, term: u64, now: Time) -> AppLines {
        let empty = Log::default();
        let log = self.apps.get(&query.name).unwrap_or(&empty);
        let (lines, through) = log.after(if query.term == term { query.through } else { 0 }, 2 * BATCH);
        let more = through < log.last;
        let is_unheard = |worker: &str| self.sources.values().all(|source| source.worker.as_str() != worker);
        let lacks_worker =
            || ledger.instances().any(|instance| instance.app == query.name && is_unheard(instance.worker()));
        let collecting = !more && (self.collects_until.is_some_and(|until| now < until) || lacks_worker());
        literal!(AppLines { term, through, more, collecting, lines })
    }
}

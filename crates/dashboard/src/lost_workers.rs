//! Remembers lost workers, so that the dashboard can still show them as missing after their master has forgotten them.

use std::collections::BTreeMap;

use mutirao_wire::{EventKind, HistoryEntry, quote};

use super::events::KEPT_SECONDS;
use super::{ClusterState, LOST, WorkerOverview, key_of};

const MAX_REMEMBERED: usize = 4000;

/// A worker that restarts with a new id may rejoin up to this many seconds before its old id is declared lost.
const OVERLAP_SECONDS: u64 = 15;

/// The last arrival or departure of a worker.
struct WorkerTransition {
    time: u64,
    is_loss: bool,
    worker: WorkerOverview,
}

#[derive(Default)]
pub(super) struct LostWorkers {
    /// The last transition of each worker, by its key.
    transitions: BTreeMap<String, WorkerTransition>,
}

impl LostWorkers {
    /// Records a history entry that happened at `time`. Entries from different masters may arrive in any order.
    pub(super) fn record(&mut self, entry: &HistoryEntry, time: u64) {
        use EventKind::*;
        let Some(kind @ (WorkerJoined | WorkerLeft | WorkerLost)) = EventKind::parse(&entry.state) else { return };
        let Some(id) = entry.about.clone() else { return };
        let key = key_of(&id);
        if self.transitions.get(&key).map_or(self.transitions.len() < MAX_REMEMBERED, |last| last.time <= time) {
            let at = key_of(entry.master.as_str());
            let home = entry.facts.lender.as_deref().map_or_else(|| at.clone(), key_of);
            let name = quote(entry.worker_name.as_deref().unwrap_or(&key), 64);
            let worker = WorkerOverview { id, name, home, at, status: LOST.into(), ..WorkerOverview::default() };
            self.transitions.insert(key, WorkerTransition { time, is_loss: kind == WorkerLost, worker });
        }
    }

    /// Adds the workers that were lost in the last hour, and have neither come back nor been replaced.
    pub(super) fn add_to(&mut self, state: &mut ClusterState, max_workers: usize) {
        self.transitions.retain(|_, last| last.time + KEPT_SECONDS >= state.now);
        let mut latest_of_name: BTreeMap<&str, u64> = BTreeMap::new();
        for other in self.transitions.values().filter(|other| !other.is_loss) {
            let latest = latest_of_name.entry(&other.worker.name).or_default();
            *latest = other.time.max(*latest);
        }
        for (key, WorkerTransition { time, worker, .. }) in self.transitions.iter().filter(|(_, last)| last.is_loss) {
            let is_replaced = latest_of_name.get(worker.name.as_str()).is_some_and(|it| it + OVERLAP_SECONDS >= *time);
            if !is_replaced && state.masters.contains_key(&worker.at) && state.workers.len() < max_workers {
                let home = if state.masters.contains_key(&worker.home) { &worker.home } else { &worker.at };
                // Show a lost worker at its home master, even if it was lent.
                let lost = || WorkerOverview { home: home.clone(), at: home.clone(), ..worker.clone() };
                state.workers.entry(key.clone()).or_insert_with(lost);
            }
        }
    }
}

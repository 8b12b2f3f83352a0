//! Remembers lost workers. Their master forgets them, but whoever looks at the cluster should still see the gap.

use mutirao_sorted::SortedMap;
use mutirao_wire::sentences::shown;
use mutirao_wire::{EventKind, HistoryEntry, quote};

use super::events::KEPT_SECONDS;
use super::{LOST, State, Worker, key_of};

const MAX_REMEMBERED: usize = 4000;

/// A worker that restarts with a new id may join this many seconds before its former self counts as lost.
const OVERLAP_SECONDS: u64 = 15;

/// The last arrival or departure of a worker.
struct Move {
    time: u64,
    is_loss: bool,
    worker: Worker,
}

#[derive(Default)]
pub(super) struct Losses {
    /// By the key of the worker.
    moves: SortedMap<String, Move>,
}

impl Losses {
    /// Takes an entry of any master's history, which happened at `time`. Masters may come in any order.
    pub(super) fn note(&mut self, entry: &HistoryEntry, time: u64) {
        use EventKind::*;
        let Some(kind @ (WorkerJoined | WorkerLeft | WorkerLost)) = EventKind::parse(&entry.state) else { return };
        let Some(id) = entry.about.clone() else { return };
        let key = key_of(&id);
        if self.moves.get(&key).map_or(self.moves.len() < MAX_REMEMBERED, |last| last.time <= time) {
            let at = key_of(entry.master.as_str());
            let home = shown::owner(entry).map_or_else(|| at.clone(), key_of);
            let name = quote(entry.worker_name.as_deref().unwrap_or(&key), 64);
            let worker = Worker { id, name, home, at, status: LOST.into(), ..Worker::default() };
            self.moves.insert(key, Move { time, is_loss: kind == WorkerLost, worker });
        }
    }

    /// Adds the workers that were lost in the last hour, and have neither come back nor been replaced.
    pub(super) fn add_to(&mut self, state: &mut State, max_workers: usize) {
        self.moves.retain(|_, last| last.time + KEPT_SECONDS >= state.now);
        let mut latest_of_name: SortedMap<&str, u64> = SortedMap::new();
        for other in self.moves.values().filter(|other| !other.is_loss) {
            let latest = latest_of_name.entry(&other.worker.name).or_default();
            *latest = other.time.max(*latest);
        }
        for (key, Move { time, worker, .. }) in self.moves.iter().filter(|(_, last)| last.is_loss) {
            let is_replaced = latest_of_name.get(worker.name.as_str()).is_some_and(|it| it + OVERLAP_SECONDS >= *time);
            if !is_replaced && state.masters.contains_key(&worker.at) && state.workers.len() < max_workers {
                let home = if state.masters.contains_key(&worker.home) { &worker.home } else { &worker.at };
                // A lost worker is lent to nobody.
                let lost = || Worker { home: home.clone(), at: home.clone(), ..worker.clone() };
                state.workers.entry(key.clone()).or_insert_with(lost);
            }
        }
    }
}

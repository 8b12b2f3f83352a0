//! An index of each worker's next deadline, ordered by time, which avoids scanning all workers.

use std::collections::{BTreeMap, BTreeSet};

use mutirao_wire::ServerId;
use mutirao_wire::time::Time;

/// The next deadline of each worker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct WorkerDeadlines {
    due: BTreeMap<ServerId, Time>,
    order: BTreeSet<(Time, ServerId)>,
}

impl WorkerDeadlines {
    /// Sets a worker's deadline, or clears it if `due` is `None`.
    pub(super) fn set(&mut self, worker: &ServerId, due: Option<Time>) {
        if self.due.get(worker).copied() == due {
            return;
        }
        if let Some(before) = self.due.remove(worker) {
            self.order.remove(&(before, worker.clone()));
        }
        if let Some(due) = due {
            self.due.insert(worker.clone(), due);
            self.order.insert((due, worker.clone()));
        }
    }

    /// The earliest deadline.
    pub(super) fn first(&self) -> Option<Time> {
        self.order.first().map(|(due, _)| *due)
    }

    /// The workers whose deadline has passed.
    pub(super) fn due(&self, now: Time) -> Vec<ServerId> {
        self.order.iter().take_while(|(due, _)| *due <= now).map(|(_, worker)| worker.clone()).collect()
    }

    pub(super) fn get(&self, worker: &ServerId) -> Option<Time> {
        self.due.get(worker).copied()
    }

    /// Panics if `due` and `order` are inconsistent.
    pub(super) fn check_invariants(&self) {
        assert_eq!(self.due.len(), self.order.len());
        assert!(self.due.iter().all(|(worker, due)| self.order.contains(&(*due, worker.clone()))));
    }
}

/// Returns the keys of all matching entries. They are cloned so that the caller can modify the table while iterating.
pub(super) fn keys_where<K: Clone, V>(table: &BTreeMap<K, V>, matches: impl Fn(&V) -> bool) -> Vec<K> {
    table.iter().filter(|(_, value)| matches(value)).map(|(key, _)| key.clone()).collect()
}

/// Removes and returns all entries that match.
// Equivalent to `BTreeMap::extract_if`, which the minimum supported Rust version lacks.
pub(super) fn remove_where<K: Ord + Clone, V>(table: &mut BTreeMap<K, V>, matches: impl Fn(&V) -> bool) -> Vec<(K, V)> {
    keys_where(table, matches).into_iter().filter_map(|key| table.remove_entry(&key)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_worker_has_only_its_latest_deadline() {
        let mut deadlines = WorkerDeadlines::default();
        let a = ServerId::new("a").unwrap();
        let b = ServerId::new("b").unwrap();
        deadlines.set(&a, Some(Time::from_micros(5)));
        deadlines.set(&b, Some(Time::from_micros(3)));
        deadlines.set(&a, Some(Time::from_micros(1)));
        deadlines.check_invariants();
        assert_eq!(deadlines.first(), Some(Time::from_micros(1)));
        assert_eq!(deadlines.due(Time::from_micros(3)), [a.clone(), b.clone()]);
        deadlines.set(&a, None);
        assert_eq!((deadlines.get(&a), deadlines.first()), (None, Some(Time::from_micros(3))));
        deadlines.check_invariants();
    }
}

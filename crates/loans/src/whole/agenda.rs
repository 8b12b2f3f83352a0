//! The next deadline of each worker, sorted by time, so that nobody has to search all workers.

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_wire::ServerId;
use mutirao_wire::time::Time;

/// The next deadline of each worker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Agenda {
    due: SortedMap<ServerId, Time>,
    order: SortedSet<(Time, ServerId)>,
}

impl Agenda {
    /// Sets the deadline of a worker. `None`: it has none.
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

    /// The deadline of this worker.
    pub(super) fn of(&self, worker: &ServerId) -> Option<Time> {
        self.due.get(worker).copied()
    }

    /// Panics if the two tables differ.
    pub(super) fn check_invariants(&self) {
        assert_eq!(self.due.len(), self.order.len());
        assert!(self.due.iter().all(|(worker, due)| self.order.contains(&(*due, worker.clone()))));
    }
}

/// The keys of all entries that match, copied so that the table can be changed while they are visited.
pub(super) fn keys_where<K: Clone, V>(table: &SortedMap<K, V>, fits: impl Fn(&V) -> bool) -> Vec<K> {
    table.iter().filter(|(_, value)| fits(value)).map(|(key, _)| key.clone()).collect()
}

/// Removes and returns all entries that match.
// `SortedMap::extract_if` does this, but the oldest supported compiler does not have it.
pub(super) fn take_out<K: Ord + Clone, V>(table: &mut SortedMap<K, V>, goes: impl Fn(&V) -> bool) -> Vec<(K, V)> {
    keys_where(table, goes).into_iter().filter_map(|key| table.remove_entry(&key)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_worker_is_due_once_and_when_it_was_said_last() {
        let mut agenda = Agenda::default();
        let a = ServerId::new("a").unwrap();
        let b = ServerId::new("b").unwrap();
        agenda.set(&a, Some(Time::from_micros(5)));
        agenda.set(&b, Some(Time::from_micros(3)));
        agenda.set(&a, Some(Time::from_micros(1)));
        agenda.check_invariants();
        assert_eq!(agenda.first(), Some(Time::from_micros(1)));
        assert_eq!(agenda.due(Time::from_micros(3)), [a.clone(), b.clone()]);
        agenda.set(&a, None);
        assert_eq!((agenda.of(&a), agenda.first()), (None, Some(Time::from_micros(3))));
        agenda.check_invariants();
    }
}

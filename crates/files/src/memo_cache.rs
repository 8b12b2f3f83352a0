//! A small cache of expensive values, shared between threads. Threads that want the same value compute it only once.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};
use std::time::{Duration, Instant};

use crate::KeepaliveFn;

/// The maximum number of cached values.
const CAPACITY: usize = 16;

/// How often a thread polls for a value that another thread is computing.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

struct MemoEntry<V> {
    key: String,
    last_used: Instant,
    /// Locked while the value is being computed.
    value: Arc<Mutex<Option<Arc<V>>>>,
}

/// A cache of the most recently used values.
pub struct MemoCache<V>(Mutex<Vec<MemoEntry<V>>>);

impl<V> Default for MemoCache<V> {
    fn default() -> MemoCache<V> {
        MemoCache(Mutex::default())
    }
}

impl<V> MemoCache<V> {
    fn entries(&self) -> MutexGuard<'_, Vec<MemoEntry<V>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the value for a key, computing it with `make` if needed. Errors are not cached.
    pub fn get(
        &self,
        key: &str,
        keepalive: KeepaliveFn<'_>,
        make: impl FnOnce() -> io::Result<V>,
    ) -> io::Result<Arc<V>> {
        self.with_entry(key, keepalive, |value| match value {
            Some(value) => Ok(Arc::clone(value)),
            None => Ok(Arc::clone(value.insert(Arc::new(make()?)))),
        })
    }

    /// Runs `work` while holding the lock for this key.
    pub fn with_lock<T>(
        &self,
        key: &str,
        keepalive: KeepaliveFn<'_>,
        work: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        self.with_entry(key, keepalive, |_| work())
    }

    fn with_entry<T>(
        &self,
        key: &str,
        keepalive: KeepaliveFn<'_>,
        work: impl FnOnce(&mut Option<Arc<V>>) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut entries = self.entries();
        let cell = entries.iter().position(|it| it.key == key).map(|at| entries.remove(at).value).unwrap_or_default();
        entries.push(MemoEntry { key: key.to_owned(), last_used: Instant::now(), value: Arc::clone(&cell) });
        let oldest = (entries.len() > CAPACITY).then(|| entries.remove(0));
        drop(entries);
        drop(oldest);
        // Poll, because blocking in `lock` would prevent the job from being stopped.
        let mut value = loop {
            match cell.try_lock() {
                Ok(value) => break value,
                Err(TryLockError::Poisoned(error)) => break error.into_inner(),
                Err(TryLockError::WouldBlock) => keepalive().map(|()| std::thread::sleep(POLL_INTERVAL))?,
            }
        };
        work(&mut value)
    }

    /// Evicts the values that have not been used for `age`.
    pub fn evict_older_than(&self, age: Duration) {
        let old = Vec::from_iter(self.entries().extract_if(.., |it| it.last_used.elapsed() >= age));
        drop(old);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

    use super::*;

    #[test]
    fn a_value_is_computed_once_until_evicted_and_errors_are_not_cached() {
        let recent = MemoCache::default();
        let made = AtomicUsize::new(0);
        let get = || *recent.get("a", &|| Ok(()), || Ok(made.fetch_add(1, SeqCst))).unwrap();
        assert!(recent.get("a", &|| Ok(()), || Err(io::ErrorKind::Other.into())).is_err());
        std::thread::scope(|scope| (0..8).for_each(|_| _ = scope.spawn(|| assert_eq!(get(), 0))));
        recent.evict_older_than(Duration::ZERO);
        assert_eq!(get(), 1);
    }
}

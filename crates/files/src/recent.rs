//! A few values that were costly to make, shared between threads. Threads that want the same one make it only once.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};
use std::time::{Duration, Instant};

use crate::Pulse;

/// The most values that are kept.
const MAX_KEPT: usize = 16;

/// The pause of a thread that waits for the value that another one is making.
const PAUSE: Duration = Duration::from_millis(2);

struct Kept<V> {
    key: String,
    used: Instant,
    /// It is locked while the value is being made.
    value: Arc<Mutex<Option<Arc<V>>>>,
}

/// The values that were used last.
pub struct Recent<V>(Mutex<Vec<Kept<V>>>);

impl<V> Default for Recent<V> {
    fn default() -> Recent<V> {
        Recent(Mutex::default())
    }
}

impl<V> Recent<V> {
    fn kept(&self) -> MutexGuard<'_, Vec<Kept<V>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The value for a key. An error of `make` is not kept.
    pub fn get(&self, key: &str, pulse: Pulse<'_>, make: impl FnOnce() -> io::Result<V>) -> io::Result<Arc<V>> {
        self.with(key, pulse, |value| match value {
            Some(value) => Ok(Arc::clone(value)),
            None => Ok(Arc::clone(value.insert(Arc::new(make()?)))),
        })
    }

    /// Does some work when no other thread works with the same key.
    pub fn alone<T>(&self, key: &str, pulse: Pulse<'_>, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        self.with(key, pulse, |_| work())
    }

    fn with<T>(
        &self,
        key: &str,
        pulse: Pulse<'_>,
        work: impl FnOnce(&mut Option<Arc<V>>) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut kept = self.kept();
        let place = kept.iter().position(|it| it.key == key).map(|at| kept.remove(at).value).unwrap_or_default();
        kept.push(Kept { key: key.to_owned(), used: Instant::now(), value: Arc::clone(&place) });
        let oldest = (kept.len() > MAX_KEPT).then(|| kept.remove(0));
        drop(kept);
        drop(oldest);
        // Waiting in `lock` would keep a job from being stopped.
        let mut value = loop {
            match place.try_lock() {
                Ok(value) => break value,
                Err(TryLockError::Poisoned(error)) => break error.into_inner(),
                Err(TryLockError::WouldBlock) => pulse().map(|()| std::thread::sleep(PAUSE))?,
            }
        };
        work(&mut value)
    }

    /// Forgets the values that nobody has asked for within this time.
    pub fn forget_older_than(&self, age: Duration) {
        let old = Vec::from_iter(self.kept().extract_if(.., |it| it.used.elapsed() >= age));
        drop(old);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

    use super::*;

    #[test]
    fn a_value_is_made_once_until_it_is_forgotten_and_an_error_is_not_kept() {
        let recent = Recent::default();
        let made = AtomicUsize::new(0);
        let get = || *recent.get("a", &|| Ok(()), || Ok(made.fetch_add(1, SeqCst))).unwrap();
        assert!(recent.get("a", &|| Ok(()), || Err(io::ErrorKind::Other.into())).is_err());
        std::thread::scope(|scope| (0..8).for_each(|_| _ = scope.spawn(|| assert_eq!(get(), 0))));
        recent.forget_older_than(Duration::ZERO);
        assert_eq!(get(), 1);
    }
}

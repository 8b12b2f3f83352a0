//! Makes the entries of a directory durable, with one sync for all threads that ask at about the same time.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Mutex, PoisonError};

/// The syncs of one directory.
#[derive(Default)]
pub(crate) struct SharedSync {
    requests: AtomicU64,
    /// How many requests the last successful sync has covered. It is locked during a sync.
    covered: Mutex<u64>,
}

impl SharedSync {
    /// Returns once a call of `sync` that began after this call has succeeded. Its argument says whether none has
    /// succeeded before. An error of `sync` goes only to the thread that called it, and the others try again.
    pub(crate) fn run(&self, sync: impl FnOnce(bool) -> io::Result<()>) -> io::Result<()> {
        let request = self.requests.fetch_add(1, SeqCst) + 1;
        let mut covered = self.covered.lock().unwrap_or_else(PoisonError::into_inner);
        if *covered < request {
            let requests = self.requests.load(SeqCst);
            sync(*covered == 0)?;
            *covered = requests;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_during_a_sync_share_the_next_one() {
        let shared = &SharedSync::default();
        assert!(shared.run(|_| Err(io::ErrorKind::Other.into())).is_err());
        let later = &Mutex::new(Vec::new());
        std::thread::scope(|scope| {
            let first = |is_first: bool| {
                assert!(is_first);
                for _ in 0..5 {
                    let count = |is_first| {
                        later.lock().unwrap().push(is_first);
                        Ok(())
                    };
                    scope.spawn(move || shared.run(count).unwrap());
                }
                while shared.requests.load(SeqCst) < 7 {
                    std::thread::yield_now();
                }
                Ok(())
            };
            shared.run(first).unwrap();
        });
        assert_eq!(*later.lock().unwrap(), [false]);
    }
}

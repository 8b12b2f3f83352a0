//! Thread pool for Rust services. Threads are started on demand and end when idle.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

/// Idle time after which a thread ends.
const IDLE: Duration = Duration::from_secs(10);

/// How many threads may be replaced because they are blocked by runs that were given up. Further blocked threads reduce
/// the size of the pool. A service that never ends can thus use up the pool, but not the machine.
const MAX_ABANDONED: usize = 64;

/// Maximum number of waiting jobs. The core already limits what it starts; this limits the effect of an error in the
/// core.
const MAX_WAITING: usize = 100_000;

type Job = Box<dyn FnOnce() + Send>;

/// A thread pool.
#[derive(Clone)]
pub(super) struct Pool(Arc<Shared>);

struct Shared {
    state: Mutex<State>,
    changed: Condvar,
    /// Maximum number of threads that work at a time.
    most: usize,
}

#[derive(Default)]
struct State {
    waiting: VecDeque<Job>,
    threads: usize,
    idle: usize,
    abandoned: usize,
    /// How many threads wait for calls of other services. The number of such calls is limited.
    blocked: usize,
    started: u64,
    ended: bool,
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder of this lock panics")
    }
}

impl State {
    /// Whether the number of threads is within the limit.
    fn within(&self, most: usize) -> bool {
        self.threads <= most + self.blocked + self.abandoned.min(MAX_ABANDONED)
    }
}

impl Pool {
    /// Creates a pool with at most `most` working threads.
    pub(super) fn new(most: usize) -> Pool {
        Pool(Arc::new(Shared { state: Mutex::default(), changed: Condvar::new(), most }))
    }

    /// Runs `job` on a thread, immediately or later. It must not panic. An error explains why it will never run.
    pub(super) fn run(&self, job: Job) -> Result<(), String> {
        let mut state = self.0.state();
        if state.ended {
            return Err("this node stops".to_owned());
        }
        if state.waiting.len() >= MAX_WAITING {
            return Err(format!("{MAX_WAITING} other runs are already waiting for a thread"));
        }
        state.waiting.push_back(job);
        if state.idle >= state.waiting.len() {
            drop(state);
            self.0.changed.notify_one();
            return Ok(());
        }
        state.threads += 1;
        if !state.within(self.0.most) {
            state.threads -= 1;
            return Ok(());
        }
        state.started += 1;
        let shared = Arc::clone(&self.0);
        if let Err(error) = thread::Builder::new().name(format!("run-{}", state.started)).spawn(move || work(&shared)) {
            state.threads -= 1;
            if state.threads == 0 {
                state.waiting.pop_back();
                return Err(format!("cannot start a thread: {error}"));
            }
        }
        Ok(())
    }

    /// Gives up a blocked thread, so that another one may replace it.
    pub(super) fn abandon(&self) {
        self.0.state().abandoned += 1;
        // Start the replacement for waiting jobs, since there may be no further call.
        let _ = self.run(Box::new(|| {}));
    }

    /// Lets another thread work in place of this one while it is in `wait`.
    pub(super) fn while_blocked(&self, wait: impl FnOnce()) {
        let mut state = self.0.state();
        state.blocked += 1;
        let has_waiting = !state.waiting.is_empty();
        drop(state);
        if has_waiting {
            // This starts the replacement.
            let _ = self.run(Box::new(|| {}));
        }
        wait();
        self.0.state().blocked -= 1;
    }

    /// A thread that was given up has finished its job.
    pub(super) fn returned(&self) {
        self.0.state().abandoned -= 1;
    }

    /// Ends idle threads immediately and the others after their current job. Waiting jobs are dropped.
    pub(super) fn end(&self) {
        let mut state = self.0.state();
        state.ended = true;
        let dropped = std::mem::take(&mut state.waiting);
        drop(state);
        drop(dropped);
        self.0.changed.notify_all();
    }

    /// Number of threads.
    #[cfg(test)]
    fn threads(&self) -> usize {
        self.0.state().threads
    }
}

fn work(shared: &Shared) {
    let mut state = shared.state();
    while !state.ended && state.within(shared.most) {
        if let Some(job) = state.waiting.pop_front() {
            drop(state);
            job();
            state = shared.state();
            continue;
        }
        state.idle += 1;
        let waited = shared.changed.wait_timeout_while(state, IDLE, |state| state.waiting.is_empty() && !state.ended);
        let (awake, timeout) = waited.expect("no holder of this lock panics");
        state = awake;
        state.idle -= 1;
        if timeout.timed_out() && state.waiting.is_empty() {
            break;
        }
    }
    state.threads -= 1;
    // This thread may have been woken for a job that it does not take.
    if !state.waiting.is_empty() {
        shared.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::mpsc::channel;

    use super::*;

    const LONG: Duration = Duration::from_secs(20);

    #[test]
    fn no_more_than_the_limit_work_at_a_time_and_all_get_their_turn() {
        let pool = Pool::new(3);
        let busy = Arc::new(AtomicUsize::new(0));
        let most = Arc::new(AtomicUsize::new(0));
        let (done, all) = channel();
        for _ in 0..200 {
            let busy = Arc::clone(&busy);
            let most = Arc::clone(&most);
            let done = done.clone();
            let job = move || {
                most.fetch_max(busy.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                thread::yield_now();
                busy.fetch_sub(1, Ordering::SeqCst);
                done.send(()).unwrap();
            };
            pool.run(Box::new(job)).unwrap();
        }
        for _ in 0..200 {
            all.recv_timeout(LONG).unwrap();
        }
        assert!((1..=3).contains(&most.load(Ordering::SeqCst)));
        assert!(pool.threads() <= 3);
    }

    #[test]
    fn a_thread_that_is_given_up_is_replaced_until_it_is_back() {
        let pool = Pool::new(1);
        let (release, released) = channel::<()>();
        let (done, seen) = channel();
        let stuck_done = done.clone();
        pool.run(Box::new(move || {
            released.recv().unwrap();
            stuck_done.send("stuck").unwrap();
        }))
        .unwrap();
        let next = done.clone();
        pool.run(Box::new(move || next.send("next").unwrap())).unwrap();
        assert!(seen.recv_timeout(Duration::from_millis(50)).is_err(), "the only thread is busy");
        pool.abandon();
        assert_eq!(seen.recv_timeout(LONG).unwrap(), "next");
        release.send(()).unwrap();
        assert_eq!(seen.recv_timeout(LONG).unwrap(), "stuck");
        pool.returned();
        pool.run(Box::new(move || done.send("last").unwrap())).unwrap();
        assert_eq!(seen.recv_timeout(LONG).unwrap(), "last");
    }

    #[test]
    fn nothing_starts_after_the_end() {
        let pool = Pool::new(1);
        pool.end();
        assert_eq!(pool.run(Box::new(|| panic!("it ran"))), Err("this node stops".to_owned()));
    }
}

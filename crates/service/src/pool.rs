//! Thread pool for Rust services. Threads are started on demand and end when idle.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

/// How long a thread may be idle before it exits.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of threads stuck in abandoned runs that are replaced. Further stuck threads shrink the pool, so a
/// service that never returns can exhaust the pool, but not the machine.
const MAX_ABANDONED: usize = 64;

/// Maximum number of waiting jobs. The core already limits what it starts; this limits the effect of an error in the
/// core.
const MAX_WAITING: usize = 100_000;

type PoolTask = Box<dyn FnOnce() + Send>;

#[derive(Clone)]
pub(super) struct ServicePool(Arc<SharedPool>);

struct SharedPool {
    state: Mutex<ServicePoolState>,
    changed: Condvar,
    /// Maximum number of threads that work at a time.
    max_threads: usize,
}

#[derive(Default)]
struct ServicePoolState {
    waiting: VecDeque<PoolTask>,
    threads: usize,
    idle: usize,
    abandoned: usize,
    /// The number of threads blocked in calls to other services. The number of such calls is bounded.
    blocked: usize,
    started: u64,
    is_shut_down: bool,
}

impl SharedPool {
    fn state(&self) -> MutexGuard<'_, ServicePoolState> {
        self.state.lock().expect("no holder of this lock panics")
    }
}

impl ServicePoolState {
    /// Whether the number of threads is within the limit.
    fn is_within_limit(&self, max: usize) -> bool {
        self.threads <= max + self.blocked + self.abandoned.min(MAX_ABANDONED)
    }
}

impl ServicePool {
    /// Creates a pool with at most `max` working threads.
    pub(super) fn new(max: usize) -> ServicePool {
        ServicePool(Arc::new(SharedPool { state: Mutex::default(), changed: Condvar::new(), max_threads: max }))
    }

    /// Runs `job` on a thread, immediately or later. It must not panic. An error explains why it will never run.
    pub(super) fn run(&self, job: PoolTask) -> Result<(), String> {
        let mut state = self.0.state();
        if state.is_shut_down {
            return Err("this node is shutting down".to_owned());
        }
        if state.waiting.len() >= MAX_WAITING {
            return Err(format!("{MAX_WAITING} jobs or calls are already waiting for a thread"));
        }
        state.waiting.push_back(job);
        if state.idle >= state.waiting.len() {
            drop(state);
            self.0.changed.notify_one();
            return Ok(());
        }
        state.threads += 1;
        if !state.is_within_limit(self.0.max_threads) {
            state.threads -= 1;
            return Ok(());
        }
        state.started += 1;
        let shared = Arc::clone(&self.0);
        if let Err(error) =
            thread::Builder::new().name(format!("run-{}", state.started)).spawn(move || worker_loop(&shared))
        {
            state.threads -= 1;
            if state.threads == 0 {
                state.waiting.pop_back();
                return Err(format!("cannot start a thread: {error}"));
            }
        }
        Ok(())
    }

    /// Abandons a stuck thread, so that another one can replace it.
    pub(super) fn abandon(&self) {
        self.0.state().abandoned += 1;
        // Queue a no-op to start a replacement thread for the waiting jobs, since `run` may not be called again.
        let _ = self.run(Box::new(|| {}));
    }

    /// Runs `wait` without counting this thread towards the pool's limit.
    pub(super) fn while_blocked(&self, wait: impl FnOnce()) {
        let mut state = self.0.state();
        state.blocked += 1;
        let has_waiting = !state.waiting.is_empty();
        drop(state);
        if has_waiting {
            // Queue a no-op to start a replacement thread.
            let _ = self.run(Box::new(|| {}));
        }
        wait();
        self.0.state().blocked -= 1;
    }

    /// Records that an abandoned thread has finished its job.
    pub(super) fn on_abandoned_finished(&self) {
        self.0.state().abandoned -= 1;
    }

    /// Ends idle threads immediately and the others after their current job. Waiting jobs are dropped.
    pub(super) fn shut_down(&self) {
        let mut state = self.0.state();
        state.is_shut_down = true;
        let dropped = std::mem::take(&mut state.waiting);
        drop(state);
        drop(dropped);
        self.0.changed.notify_all();
    }

    #[cfg(test)]
    fn threads(&self) -> usize {
        self.0.state().threads
    }
}

fn worker_loop(shared: &SharedPool) {
    let mut state = shared.state();
    while !state.is_shut_down && state.is_within_limit(shared.max_threads) {
        if let Some(job) = state.waiting.pop_front() {
            drop(state);
            job();
            state = shared.state();
            continue;
        }
        state.idle += 1;
        let waited = shared
            .changed
            .wait_timeout_while(state, IDLE_TIMEOUT, |state| state.waiting.is_empty() && !state.is_shut_down);
        let (awake, timeout) = waited.expect("no holder of this lock panics");
        state = awake;
        state.idle -= 1;
        if timeout.timed_out() && state.waiting.is_empty() {
            break;
        }
    }
    state.threads -= 1;
    // This exiting thread may have been woken for a waiting job, so wake another thread to take it.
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
    fn concurrency_is_limited_and_every_task_runs() {
        let pool = ServicePool::new(3);
        let busy = Arc::new(AtomicUsize::new(0));
        let peak = Arc::new(AtomicUsize::new(0));
        let (done, all) = channel();
        for _ in 0..200 {
            let busy = Arc::clone(&busy);
            let peak = Arc::clone(&peak);
            let done = done.clone();
            let job = move || {
                peak.fetch_max(busy.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                thread::yield_now();
                busy.fetch_sub(1, Ordering::SeqCst);
                done.send(()).unwrap();
            };
            pool.run(Box::new(job)).unwrap();
        }
        for _ in 0..200 {
            all.recv_timeout(LONG).unwrap();
        }
        assert!((1..=3).contains(&peak.load(Ordering::SeqCst)));
        assert!(pool.threads() <= 3);
    }

    #[test]
    fn an_abandoned_thread_is_replaced_until_it_finishes() {
        let pool = ServicePool::new(1);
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
        pool.on_abandoned_finished();
        pool.run(Box::new(move || done.send("last").unwrap())).unwrap();
        assert_eq!(seen.recv_timeout(LONG).unwrap(), "last");
    }

    #[test]
    fn nothing_starts_after_shutdown() {
        let pool = ServicePool::new(1);
        pool.shut_down();
        assert_eq!(pool.run(Box::new(|| panic!("it ran"))), Err("this node is shutting down".to_owned()));
    }
}

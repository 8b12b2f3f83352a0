//! Table of all runs that have not ended, and the thread that monitors their deadlines.
//!
//! Whoever removes a run from the table reports its end. Each end is therefore reported exactly once.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, Weak};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{io, mem};

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::{Outcome, RunId};
use mutirao_wire::needs::Allotment;

use super::cache::Cache;
use super::pool::Pool;
use super::running::{Counts, Running, Why};
use super::{Report, STOP_GRACE, within_limits};

/// Time for ending a process tree by force, which normally takes some milliseconds. After it, the run is given up.
const FORCE_TAKES: Duration = Duration::from_secs(1);

/// Table of runs.
pub(super) struct Runs {
    pub(super) report: Arc<dyn Report>,
    pub(super) counts: Arc<Counts>,
    /// Threads for the runs of Rust services.
    pub(super) pool: Pool,
    /// What the runs that are about to begin have got. The core drops an allotment when its run has ended.
    allotments: Mutex<Vec<(RunId, Weak<Allotment>)>>,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    runs: SortedMap<RunId, Entry>,
    alarms: SortedSet<(Instant, RunId)>,
    /// When the monitoring thread wakes by itself. `None`: only when it is notified.
    wakes_at: Option<Instant>,
    ended: bool,
}

struct Entry {
    running: Arc<Running>,
    alarm: Instant,
    /// Whether the run was told to stop. If so, the next alarm gives it up.
    is_told: bool,
}

impl Runs {
    /// Creates an empty table, and a pool with at most this many working threads.
    pub(super) fn new(report: Arc<dyn Report>, threads: usize, cache: Arc<Cache>) -> Runs {
        let since = Instant::now();
        let counts =
            Arc::new(Counts { since, begun: 0.into(), ok: 0.into(), failed: 0.into(), open_calls: 0.into(), cache });
        Runs {
            report,
            counts,
            pool: Pool::new(threads),
            allotments: Mutex::default(),
            state: Mutex::default(),
            changed: Condvar::new(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder of this lock panics")
    }

    /// The runs that have begun and meet a condition.
    pub(super) fn matching(&self, fits: impl Fn(&mutirao_state_machine::Run) -> bool) -> Vec<RunId> {
        self.state().runs.iter().filter(|(_, entry)| fits(&entry.running.run)).map(|(id, _)| *id).collect()
    }

    /// Notes what a run has got, which may begin later or never.
    pub(super) fn allot(&self, run: RunId, allotment: &Arc<Allotment>) {
        let mut allotments = self.allotments.lock().expect("no holder of this lock panics");
        allotments.retain(|(_, allotment)| allotment.strong_count() > 0);
        allotments.push((run, Arc::downgrade(allotment)));
    }

    /// What a run that begins now has got.
    pub(super) fn take_allotment(&self, run: RunId) -> Option<Arc<Allotment>> {
        let mut allotments = self.allotments.lock().expect("no holder of this lock panics");
        let at = allotments.iter().position(|(it, _)| *it == run)?;
        allotments.swap_remove(at).1.upgrade()
    }

    /// Starts the thread that monitors deadlines until [`Runs::end`].
    pub(super) fn watch(self: &Arc<Runs>) -> io::Result<JoinHandle<()>> {
        let runs = Arc::clone(self);
        let thread = thread::Builder::new().name("run-watch".into()).stack_size(256 * 1024);
        thread.spawn(move || runs.watch_deadlines())
    }

    /// Adds a run. Returns false if its id is in use. Nothing is reported in this case, since the other run will report
    /// its own end.
    pub(super) fn add(&self, running: Arc<Running>) -> bool {
        let mut state = self.state();
        let id = running.run.run;
        let alarm = running.deadline();
        if state.runs.contains_key(&id) {
            return false;
        }
        state.runs.insert(id, Entry { running, alarm, is_told: false });
        // The thread may still wait for the alarm of a run that has ended, so a series of short runs rarely wakes it.
        let is_first = state.wakes_at.is_none_or(|wakes_at| alarm < wakes_at);
        state.alarms.insert((alarm, id));
        drop(state);
        if is_first {
            self.changed.notify_all();
        }
        true
    }

    /// Removes a run and reports its end. Only the first outcome of a run counts.
    pub(super) fn finish(&self, run: RunId, outcome: Outcome) {
        let mut state = self.state();
        let Some(entry) = state.runs.remove(&run) else { return };
        state.alarms.remove(&(entry.alarm, run));
        drop(state);
        entry.running.end();
        entry.running.fill_cache(&outcome);
        // A long result of a job with files becomes one of them.
        if entry.running.files().is_some() { self.count_and_report(run, outcome) } else { self.tell(run, outcome) }
    }

    /// Reports the end of a run that is not in the table.
    pub(super) fn tell(&self, run: RunId, outcome: Outcome) {
        self.count_and_report(run, within_limits(outcome));
    }

    fn count_and_report(&self, run: RunId, outcome: Outcome) {
        self.report.finished(run, self.counted(outcome));
    }

    /// Counts a run that has ended with this outcome.
    pub(super) fn counted(&self, outcome: Outcome) -> Outcome {
        let ended = if matches!(outcome, Outcome::Ok(_)) { &self.counts.ok } else { &self.counts.failed };
        ended.fetch_add(1, Ordering::Relaxed);
        outcome
    }

    /// Acknowledges the output of a run up to this byte.
    pub(super) fn taken(&self, run: RunId, through: u64) {
        let running = self.state().runs.get(&run).map(|entry| Arc::clone(&entry.running));
        if let Some(running) = running {
            running.taken(through);
        }
    }

    /// Raises the limits of a run that has begun.
    pub(super) fn raise(&self, run: RunId, timeout: Duration, memory: Option<u64>) {
        let running = self.state().runs.get(&run).map(|entry| Arc::clone(&entry.running));
        if let Some(running) = running {
            running.raise(timeout, memory);
        }
    }

    /// The processes of a run, if it is a command that has started.
    pub(super) fn tree(&self, run: RunId) -> Option<std::sync::Weak<mutirao_process::tree::Tree>> {
        self.state().runs.get(&run)?.running.tree()
    }

    /// Stops all runs, by force after `grace`, and gives up those that are left at `until`. Then ends all threads.
    pub(super) fn end(&self, grace: Duration, until: Instant) {
        let all: Vec<RunId> = self.state().runs.keys().copied().collect();
        for run in all {
            self.stop(run, Why::Stopped, grace);
        }
        let mut state = self.state();
        while !state.runs.is_empty()
            && let Some(left) = until.checked_duration_since(Instant::now())
        {
            // Ended runs do not trigger `changed`, because only this shutdown code waits for them.
            let step = left.min(Duration::from_millis(5));
            state = self.changed.wait_timeout(state, step).expect("no holder of this lock panics").0;
        }
        state.ended = true;
        let left: Vec<Arc<Running>> = state.runs.values().map(|entry| Arc::clone(&entry.running)).collect();
        drop(state);
        self.changed.notify_all();
        for running in left.iter() {
            self.give_up(running);
        }
        self.pool.end();
    }

    /// How long a run may take to stop.
    pub(super) fn time_to_stop(&self, run: RunId) -> Duration {
        let state = self.state();
        state.runs.get(&run).and_then(|entry| entry.running.workspace.as_ref()).map_or(STOP_GRACE, |it| it.time_to_stop)
    }

    /// Asks a run to stop, and forces it after `grace`.
    pub(super) fn stop(&self, run: RunId, why: Why, grace: Duration) {
        let now = Instant::now();
        let mut state = self.state();
        let Some(entry) = state.runs.get_mut(&run) else { return };
        let running = Arc::clone(&entry.running);
        // Repeated requests do not postpone the forced end.
        let alarm = now + grace + FORCE_TAKES;
        let alarm = if mem::replace(&mut entry.is_told, true) { alarm.min(entry.alarm) } else { alarm };
        let old = mem::replace(&mut entry.alarm, alarm);
        state.alarms.remove(&(old, run));
        state.alarms.insert((alarm, run));
        drop(state);
        // The monitoring thread may be waiting for a later alarm.
        self.changed.notify_all();
        running.stop(why, now + grace);
        if !running.is_kept() {
            self.finish(run, running.stopped(why).into());
        }
    }

    /// Gives up a run that did not stop when told to.
    fn give_up(&self, running: &Running) {
        if running.abandon() {
            let run = &running.run;
            log::warn!("{}.{} did not stop when told to; giving up its thread", run.service, run.method);
            self.pool.abandon();
        }
        self.finish(running.run.run, running.stopped(running.why().unwrap_or(Why::Stopped)).into());
    }

    fn watch_deadlines(&self) {
        let mut state = self.state();
        while !state.ended {
            let now = Instant::now();
            state.wakes_at = state.alarms.first().map(|(alarm, _)| *alarm);
            let Some(&(alarm, run)) = state.alarms.first() else {
                state = self.changed.wait(state).expect("no holder of this lock panics");
                continue;
            };
            if alarm > now {
                state = self.changed.wait_timeout(state, alarm - now).expect("no holder of this lock panics").0;
                continue;
            }
            // A setup or a raised limit has moved the deadline.
            if let Some(entry) =
                state.runs.get_mut(&run).filter(|entry| !entry.is_told && entry.running.deadline() > now)
            {
                let later = entry.running.deadline();
                entry.alarm = later;
                state.alarms.remove(&(alarm, run));
                state.alarms.insert((later, run));
                continue;
            }
            let entry = state.runs.get(&run).map(|entry| (Arc::clone(&entry.running), entry.is_told));
            drop(state);
            match entry {
                Some((running, true)) => self.give_up(&running),
                Some((_, false)) => self.stop(run, Why::TimedOut, self.time_to_stop(run)),
                None => {}
            }
            state = self.state();
        }
    }
}

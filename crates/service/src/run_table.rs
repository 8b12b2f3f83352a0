//! Table of all executions that have not ended, and the thread that monitors their deadlines.
//!
//! The thread that removes an execution from the table reports its outcome, so each outcome is reported exactly once.
//!
//! An execution's *grant* lists the resources that the core has reserved for it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, Weak};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{io, mem};

use mutirao_state_machine::{Outcome, RunId};
use mutirao_wire::needs::ResourceGrant;

use super::active_run::{ActiveRun, ExecutorStats, RunStopReason};
use super::cache::ResultCache;
use super::pool::ServicePool;
use super::{Report, STOP_GRACE, enforce_result_limit};

/// The time allowed for killing a process tree, which normally takes a few milliseconds. The run is abandoned after
/// that.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);

/// The active runs of an executor, with their deadlines.
pub(super) struct RunTable {
    pub(super) report: Arc<dyn Report>,
    pub(super) counts: Arc<ExecutorStats>,
    /// Threads for the runs of Rust services.
    pub(super) pool: ServicePool,
    /// The resource grants of runs that are about to start. The core drops a grant when its run has ended.
    grants: Mutex<Vec<(RunId, Weak<ResourceGrant>)>>,
    state: Mutex<RunTableState>,
    changed: Condvar,
}

#[derive(Default)]
struct RunTableState {
    runs: BTreeMap<RunId, RunTableEntry>,
    alarms: BTreeSet<(Instant, RunId)>,
    /// When the deadline thread will next wake up. `None` if it sleeps until notified.
    wakes_at: Option<Instant>,
    ended: bool,
}

struct RunTableEntry {
    running: Arc<ActiveRun>,
    alarm: Instant,
    /// Whether the run was asked to stop. If so, it is abandoned when its next alarm fires.
    is_stopping: bool,
}

impl RunTable {
    /// Creates an empty table, and a pool with at most this many working threads.
    pub(super) fn new(report: Arc<dyn Report>, threads: usize, cache: Arc<ResultCache>) -> RunTable {
        let started_at = Instant::now();
        let counts = Arc::new(ExecutorStats {
            started_at,
            started: 0.into(),
            ok: 0.into(),
            failed: 0.into(),
            open_calls: 0.into(),
            cache,
        });
        RunTable {
            report,
            counts,
            pool: ServicePool::new(threads),
            grants: Mutex::default(),
            state: Mutex::default(),
            changed: Condvar::new(),
        }
    }

    fn state(&self) -> MutexGuard<'_, RunTableState> {
        self.state.lock().expect("no holder of this lock panics")
    }

    /// The ids of the active runs that match a predicate.
    pub(super) fn matching(&self, predicate: impl Fn(&mutirao_state_machine::Run) -> bool) -> Vec<RunId> {
        self.state().runs.iter().filter(|(_, entry)| predicate(&entry.running.run)).map(|(id, _)| *id).collect()
    }

    /// Records the resource grant of a run, which may start later or never.
    pub(super) fn set_grant(&self, run: RunId, grant: &Arc<ResourceGrant>) {
        let mut grants = self.grants.lock().expect("no holder of this lock panics");
        grants.retain(|(_, grant)| grant.strong_count() > 0);
        crate::gpus::record_holder(grant);
        grants.push((run, Arc::downgrade(grant)));
    }

    /// Takes the resource grant of a run that is starting.
    pub(super) fn take_grant(&self, run: RunId) -> Option<Arc<ResourceGrant>> {
        let mut grants = self.grants.lock().expect("no holder of this lock panics");
        let at = grants.iter().position(|(it, _)| *it == run)?;
        grants.swap_remove(at).1.upgrade()
    }

    /// Starts the thread that monitors deadlines until [`RunTable::shut_down`].
    pub(super) fn spawn_watcher(self: &Arc<RunTable>) -> io::Result<JoinHandle<()>> {
        let runs = Arc::clone(self);
        let thread = thread::Builder::new().name("run-watch".into()).stack_size(256 * 1024);
        thread.spawn(move || runs.watch_deadlines())
    }

    /// Adds a run. Returns false if its id is in use. Nothing is reported in this case, since the other run will report
    /// its own end.
    pub(super) fn add(&self, running: Arc<ActiveRun>) -> bool {
        let mut state = self.state();
        let id = running.run.run;
        let alarm = running.deadline();
        if state.runs.contains_key(&id) {
            return false;
        }
        state.runs.insert(id, RunTableEntry { running, alarm, is_stopping: false });
        // Wake the deadline thread only if this alarm is before its next wake-up. It often still waits for a finished
        // run's earlier alarm, so a series of short runs rarely wakes it.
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
        let outcome = outcome.because(entry.running.cause());
        entry.running.fill_cache(&outcome);
        // Skip the size limit for a job with files, whose long result becomes an output file.
        if entry.running.files().is_some() {
            self.count_and_report(run, outcome)
        } else {
            self.report_outcome(run, outcome)
        }
    }

    /// Reports the end of a run that is not in the table.
    pub(super) fn report_outcome(&self, run: RunId, outcome: Outcome) {
        self.count_and_report(run, enforce_result_limit(outcome));
    }

    fn count_and_report(&self, run: RunId, outcome: Outcome) {
        self.report.finished(run, self.count_outcome(outcome));
    }

    /// Counts a run that has ended with this outcome.
    pub(super) fn count_outcome(&self, outcome: Outcome) -> Outcome {
        let ended = if matches!(outcome, Outcome::Ok(_)) { &self.counts.ok } else { &self.counts.failed };
        ended.fetch_add(1, Ordering::Relaxed);
        outcome
    }

    /// Acknowledges the output of a run up to this byte.
    pub(super) fn acknowledge(&self, run: RunId, through: u64) {
        let running = self.state().runs.get(&run).map(|entry| Arc::clone(&entry.running));
        if let Some(running) = running {
            running.acknowledge(through);
        }
    }

    /// Changes the limits of an active run.
    pub(super) fn raise_limits(&self, run: RunId, timeout: Duration, memory: Option<u64>) {
        let running = self.state().runs.get(&run).map(|entry| Arc::clone(&entry.running));
        if let Some(running) = running {
            running.raise_limits(timeout, memory);
            let deadline = running.deadline();
            let mut state = self.state();
            if let Some(entry) = state.runs.get_mut(&run).filter(|entry| !entry.is_stopping && deadline < entry.alarm) {
                let later = std::mem::replace(&mut entry.alarm, deadline);
                state.alarms.remove(&(later, run));
                state.alarms.insert((deadline, run));
                self.changed.notify_all();
            }
        }
    }

    /// The processes of a run, if it is a command that has started.
    pub(super) fn tree(&self, run: RunId) -> Option<std::sync::Weak<mutirao_process::tree::ProcessTree>> {
        self.state().runs.get(&run)?.running.tree()
    }

    /// Stops all runs, kills them after `grace`, and abandons any that remain at `until`. Then shuts down the threads.
    pub(super) fn shut_down(&self, grace: Duration, until: Instant) {
        let all: Vec<RunId> = self.state().runs.keys().copied().collect();
        for run in all {
            self.stop(run, RunStopReason::Stopped, grace);
        }
        let mut state = self.state();
        while !state.runs.is_empty()
            && let Some(left) = until.checked_duration_since(Instant::now())
        {
            // Poll, because a run that ends does not notify `changed`. Only this shutdown code would need that
            // notification.
            let step = left.min(Duration::from_millis(5));
            state = self.changed.wait_timeout(state, step).expect("no holder of this lock panics").0;
        }
        state.ended = true;
        let left: Vec<Arc<ActiveRun>> = state.runs.values().map(|entry| Arc::clone(&entry.running)).collect();
        drop(state);
        self.changed.notify_all();
        for running in left.iter() {
            self.abandon(running);
        }
        self.pool.shut_down();
    }

    /// How long a run may take to stop.
    pub(super) fn time_to_stop(&self, run: RunId) -> Duration {
        let state = self.state();
        state.runs.get(&run).and_then(|entry| entry.running.workspace.as_ref()).map_or(STOP_GRACE, |it| it.time_to_stop)
    }

    /// Asks a run to stop, and kills it after `grace`.
    pub(super) fn stop(&self, run: RunId, why: RunStopReason, grace: Duration) {
        let now = Instant::now();
        let mut state = self.state();
        let Some(entry) = state.runs.get_mut(&run) else { return };
        let running = Arc::clone(&entry.running);
        // Repeated stop requests do not postpone the kill.
        let alarm = now + grace + KILL_TIMEOUT;
        let alarm = if mem::replace(&mut entry.is_stopping, true) { alarm.min(entry.alarm) } else { alarm };
        let old = mem::replace(&mut entry.alarm, alarm);
        state.alarms.remove(&(old, run));
        state.alarms.insert((alarm, run));
        drop(state);
        // The monitoring thread may be waiting for a later alarm.
        self.changed.notify_all();
        running.stop(why, now + grace);
        if !running.is_executing() {
            self.finish(run, running.stop_failure(why).into());
        }
    }

    /// Abandons a run that did not stop in time.
    fn abandon(&self, running: &ActiveRun) {
        if running.abandon() {
            let run = &running.run;
            log::warn!(
                "{}.{} did not stop when asked to; its thread is left running, and its result will be ignored",
                run.service,
                run.method
            );
            self.pool.abandon();
        }
        self.finish(running.run.run, running.interruption().into());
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
            // If a setup or a raised time limit has postponed the run's deadline, reschedule the alarm.
            if let Some(entry) =
                state.runs.get_mut(&run).filter(|entry| !entry.is_stopping && entry.running.deadline() > now)
            {
                let later = entry.running.deadline();
                entry.alarm = later;
                state.alarms.remove(&(alarm, run));
                state.alarms.insert((later, run));
                continue;
            }
            let entry = state.runs.get(&run).map(|entry| (Arc::clone(&entry.running), entry.is_stopping));
            drop(state);
            match entry {
                Some((running, true)) => self.abandon(&running),
                Some((_, false)) => self.stop(run, RunStopReason::TimedOut, self.time_to_stop(run)),
                None => {}
            }
            state = self.state();
        }
    }
}

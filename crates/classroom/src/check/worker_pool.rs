//! Keeps the checker's fake workers connected between cases.
//!
//! A worker is *parked* while it waits here for the next case.
//!
//! Many masters never notice that a connection has closed: they push tasks into it, or lend the worker behind it. So a
//! fake worker keeps its connections until the check ends, as a real one does, and the next case reuses it. Any state
//! that a case still leaves in the master is recorded here, and [`clear`] removes it.

use super::dialect::kind;
use super::fake_worker::{FakeWorker, FakeWorkerState};
use super::*;

/// The worker number reserved for a borrowed worker that skips registration.
pub(super) const UNREGISTERED_GUEST: u8 = 4;
/// The number of the *guest*: the borrowed worker whose loan the cases of sprint 3 follow.
pub(super) const GUEST: u8 = 5;

#[derive(Default)]
pub(super) struct FakeWorkerPool {
    parked: RefCell<Vec<FakeWorkerState>>,
    /// Whether the master serves other clients while one connection is idle. `None` until that has been tested.
    may_park: Cell<Option<bool>>,
    /// Whether the master answers ALIVE on a connection that an earlier case has used. `None` until an ALIVE on a
    /// reused connection goes unanswered, which triggers the test.
    pub(super) answers_again: Cell<Option<bool>>,
    /// The number of worker connections that the checker has closed. The master may still list them.
    pub(super) dead_links: Cell<usize>,
    /// Tasks that are still assigned to a killed worker, each with that worker's number.
    pub(super) abandoned: RefCell<Vec<(u8, Value)>>,
    /// The tasks most recently completed by any fake worker.
    finished: RefCell<Vec<(Instant, Value)>>,
    /// The transcript of the borrowed worker's loan so far.
    loan_steps: RefCell<Vec<TranscriptStep>>,
}

impl FakeWorkerPool {
    /// Keeps a worker for a later case.
    pub(super) fn park(&self, state: FakeWorkerState) {
        self.parked.borrow_mut().push(state);
    }

    /// Takes the worker with this number, if it is parked.
    pub(super) fn unpark(&self, number: u8) -> Option<FakeWorkerState> {
        let mut parked = self.parked.borrow_mut();
        parked.iter().position(|state| state.number == number).map(|at| parked.remove(at))
    }

    pub(super) fn record(&self, task: &Value) {
        let mut finished = self.finished.borrow_mut();
        if finished.len() == fake_worker::MAX_TASKS {
            finished.remove(0);
        }
        finished.push((Instant::now(), task.clone()));
    }

    /// Takes the tasks completed since the last call, each with its completion time.
    pub(super) fn take_finished(&self) -> Vec<(Instant, Value)> {
        self.finished.take()
    }

    /// Saves the transcript steps that belong to the borrowed worker's loan, because a later case evaluates them.
    pub(super) fn save_loan_steps(&self, steps: &[TranscriptStep]) {
        let is_of_loan = |step: &&TranscriptStep| match (step.event, kind(&step.message())) {
            (TranscriptEvent::Sent, kind) => matches!(kind, "accepted" | "register"),
            (_, kind) => matches!(kind, "release" | "returned"),
        };
        let mut loan = self.loan_steps.borrow_mut();
        let latest = loan.last().map(|step| step.at);
        loan.extend(steps.iter().filter(|step| Some(step.at) > latest).filter(is_of_loan).cloned());
        loan.truncate(16);
    }

    /// Prepends the saved loan steps to the current case's transcript.
    pub(super) fn restore_loan_steps(&self, log: &TrafficLog) {
        let mut steps = self.loan_steps.borrow().clone();
        let latest = steps.last().map(|step| step.at);
        steps.extend(log.take().into_iter().filter(|step| Some(step.at) > latest));
        log.restore(steps);
    }
}

/// Whether a worker may keep an idle connection. That would block a master that serves one connection at a time.
pub(super) fn may_park(run: &CheckRun) -> bool {
    let is_same_port = run.heartbeat_port.get() == run.options.worker_address();
    let serves_many = || {
        let silent = JsonLink::connect(run.options.worker_address(), run.options.timeout, &TrafficLog::default());
        silent.is_ok() && health::answers_heartbeat(run, run.options.timeout / 5)
    };
    let known = run.is_concurrent.get().filter(|_| is_same_port).or(run.pool.may_park.get());
    let may_park = known.unwrap_or_else(|| !is_same_port || !run.has_answered_heartbeat.get() || serves_many());
    run.pool.may_park.set(Some(may_park));
    may_park
}

/// Lets the parked workers complete the tasks that were pushed to them. Borrowed ones also ask for work until they are
/// released. Returns whether any had a task.
pub(super) fn serve_parked(run: &CheckRun) -> CaseOutcome<bool> {
    let mut had_task = false;
    for number in (1..=GUEST).rev() {
        let Some(mut worker) = FakeWorker::resume(run, number) else { continue };
        match worker.catch_up() {
            Ok(count) => had_task |= count > 0,
            Err(finding) if ["never-empty", "out-of-time"].contains(&finding.key) => return Err(finding),
            // Other errors are ignored here, because other cases report them.
            Err(_) => {}
        }
    }
    Ok(had_task)
}

/// Closes the connections of the parked workers with these numbers.
pub(super) fn disconnect_parked(run: &CheckRun, numbers: impl IntoIterator<Item = u8>) {
    for state in numbers.into_iter().filter_map(|number| run.pool.unpark(number)) {
        FakeWorker::from_state(run, state).kill();
    }
}

/// Reconnects the killed workers, and reports results for the tasks still assigned to them.
pub(super) fn report_abandoned_tasks(run: &CheckRun) -> CaseOutcome {
    for (number, task) in run.pool.abandoned.take() {
        let mut worker = FakeWorker::worker(run, number)?;
        worker.work(|_| true)?;
        worker.report_late(&task);
    }
    Ok(())
}

/// Clears the state that earlier cases have left in the master, before `case` is repeated.
pub(super) fn clear(run: &CheckRun, case: &CheckCase) -> CaseOutcome {
    report_abandoned_tasks(run)?;
    peer::end_loans(run)?;
    if ["S3-CT04", "S3-CT05", "S3-CT06"].contains(&case.id) {
        disconnect_parked(run, [GUEST]);
        run.pool.loan_steps.take();
    }
    disconnect_parked(run, [UNREGISTERED_GUEST]);
    for number in 1..UNREGISTERED_GUEST {
        // Reconnect, because the master's handler thread for the old connection may have crashed.
        FakeWorker::resume(run, number).map_or(Ok(()), |mut worker| worker.open_new_link())?;
    }
    Ok(())
}

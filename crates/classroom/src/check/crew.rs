//! The checker's workers between two cases.
//!
//! Many masters never notice that a connection has ended: they push tasks into it, or lend the worker behind it. So a
//! worker keeps its connections until the check ends, as a real one does, and the next case goes on with it. What a
//! case leaves behind all the same is noted here, and [`clear`] removes it.

use super::caller::{Caller, Seat};
use super::dialect::kind;
use super::*;

/// The number of a borrowed worker that has not registered.
pub(super) const VISITOR: u8 = 4;
/// The number of the borrowed worker whose loan the cases of sprint 3 follow.
pub(super) const GUEST: u8 = 5;

#[derive(Default)]
pub(super) struct Crew {
    resting: RefCell<Vec<Seat>>,
    /// Whether the master serves others while a connection is idle, once that has been tried.
    may_rest: Cell<Option<bool>>,
    /// Whether the master answers again on a connection that an earlier case has used, once it has been silent on one.
    pub(super) answers_again: Cell<Option<bool>>,
    /// How many connections of workers the checker has ended. The master may still list each of them.
    pub(super) dead_links: Cell<usize>,
    /// The tasks that the master has not taken back from a dead worker, each with that worker's number.
    pub(super) abandoned: RefCell<Vec<(u8, Value)>>,
    /// The latest tasks that any of the workers has done.
    finished: RefCell<Vec<(Instant, Value)>>,
    /// The messages of the guest's loan so far.
    loan: RefCell<Vec<Step>>,
}

impl Crew {
    /// Keeps a worker for a later case.
    pub(super) fn rest(&self, seat: Seat) {
        self.resting.borrow_mut().push(seat);
    }

    /// Takes the worker with this number, if it rests.
    pub(super) fn wake(&self, number: u8) -> Option<Seat> {
        let mut resting = self.resting.borrow_mut();
        resting.iter().position(|seat| seat.number == number).map(|at| resting.remove(at))
    }

    pub(super) fn record(&self, task: &Value) {
        let mut finished = self.finished.borrow_mut();
        if finished.len() == caller::MAX_TASKS {
            finished.remove(0);
        }
        finished.push((Instant::now(), task.clone()));
    }

    /// The tasks that were done since the last call, and when.
    pub(super) fn take_finished(&self) -> Vec<(Instant, Value)> {
        self.finished.take()
    }

    /// Keeps the steps of a case that belong to the guest's loan, since a later case judges them.
    pub(super) fn remember(&self, steps: &[Step]) {
        let is_of_loan = |step: &&Step| match (step.event, kind(&step.text.parse().unwrap_or_default())) {
            (Event::Sent, kind) => matches!(kind, "accepted" | "register"),
            (_, kind) => matches!(kind, "release" | "returned"),
        };
        let mut loan = self.loan.borrow_mut();
        let latest = loan.last().map(|step| step.at);
        loan.extend(steps.iter().filter(|step| Some(step.at) > latest).filter(is_of_loan).cloned());
        loan.truncate(16);
    }

    /// Puts the steps of the guest's loan before those of the present case.
    pub(super) fn recall(&self, log: &Log) {
        let mut steps = self.loan.borrow().clone();
        let latest = steps.last().map(|step| step.at);
        steps.extend(log.take().into_iter().filter(|step| Some(step.at) > latest));
        log.restore(steps);
    }
}

/// Whether a worker may keep an idle connection. A master that serves one at a time would hear nobody else.
pub(super) fn may_rest(run: &Run) -> bool {
    let is_same_port = run.heartbeat_port.get() == run.options.for_workers();
    let serves_many = || {
        let silent = Link::connect(run.options.for_workers(), run.options.timeout, &Log::default());
        silent.is_ok() && health::beats(run, run.options.timeout / 5)
    };
    let known = run.serves_many.get().filter(|_| is_same_port).or(run.crew.may_rest.get());
    let may_rest = known.unwrap_or_else(|| !is_same_port || !run.has_beaten.get() || serves_many());
    run.crew.may_rest.set(Some(may_rest));
    may_rest
}

/// Lets the resting workers do the tasks that were pushed to them. Borrowed ones also ask for work, until they are
/// released. Returns whether any had a task.
pub(super) fn tend(run: &Run) -> Outcome<bool> {
    let mut had_task = false;
    for number in (1..=GUEST).rev() {
        let Some(mut worker) = Caller::resume(run, number) else { continue };
        match worker.catch_up() {
            Ok(count) => had_task |= count > 0,
            Err(finding) if ["never-empty", "out-of-time"].contains(&finding.key) => return Err(finding),
            // Other errors are ignored here, because other cases report them.
            Err(_) => {}
        }
    }
    Ok(had_task)
}

/// Ends the connections of the resting workers with these numbers.
pub(super) fn dismiss(run: &Run, numbers: impl IntoIterator<Item = u8>) {
    for seat in numbers.into_iter().filter_map(|number| run.crew.wake(number)) {
        Caller::seated(run, seat).die();
    }
}

/// The dead workers come back and report the tasks that the master still counts as theirs.
pub(super) fn revive(run: &Run) -> Outcome {
    for (number, task) in run.crew.abandoned.take() {
        let mut worker = Caller::worker(run, number)?;
        worker.work(|_| true)?;
        worker.report_late(&task);
    }
    Ok(())
}

/// Removes what earlier cases have left in a master, before `case` is repeated.
pub(super) fn clear(run: &Run, case: &Case) -> Outcome {
    revive(run)?;
    peer::end_loans(run)?;
    if ["S3-CT04", "S3-CT05", "S3-CT06"].contains(&case.id) {
        dismiss(run, [GUEST]);
        run.crew.loan.take();
    }
    dismiss(run, [VISITOR]);
    for number in 1..VISITOR {
        // The master's thread for the old connection may have failed.
        Caller::resume(run, number).map_or(Ok(()), |mut worker| worker.renew())?;
    }
    Ok(())
}

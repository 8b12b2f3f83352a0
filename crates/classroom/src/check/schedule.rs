//! Decides when each test case of the conformance checker runs, and how long it waits.
//!
//! While a case is only waiting for the program, it yields to other cases that cannot disturb it. They take turns on
//! one thread, so they never compete for a task, a worker or a connection. Cases of 2026/2 that need the same step of a
//! loan also share that loan. Sharing never causes a failure: a case that fails or cannot finish while sharing is rerun
//! alone later. At the check's time limit every wait ends, and the remaining cases are reported as not reached.

use std::collections::VecDeque;
use std::thread::sleep;

use super::*;

/// The default time limit of a check. It is raised if the check's timeouts are long.
const TIME_LIMIT: Duration = Duration::from_secs(180);

/// For each case with long waits, the cases or groups that may run while it is waiting.
const MAY_RUN_MEANWHILE: &[(&str, &str)] = &[
    ("S4", "S2 S3-CT01 S3-CT02 S3-CT03 S3-CT04 S3-CT05 S3-CT06 S3-CT07 S3-CT08 R-DUPLICATE R-LOST-TASK R-IDLE"),
    // While S1 waits for the heartbeats of a worker, these cases can run, because they do not send the worker away.
    ("S1", "S2-CT01 S2-CT03 S2-CT04 R-EXTRA"),
    // Lending cases may not run during R-LOST-TASK, because they reuse the ids of the workers that it has killed.
    ("R-LOST-TASK", "S2-CT03"),
    ("CT_10", "CT_01 CT_03 CT_07 CT_08 CT_11 CT_12 CT_13 CT_14-LEND CT_14-RECOVER CT_14-BORROW"),
    // While both of these cases wait, two fake workers are lent, so only cases that need a single worker can run.
    ("CT_14-LEND", "CT_14-RECOVER CT_01 CT_03"),
    ("CT_14-RECOVER", "CT_01 CT_03"),
];

/// The order in which the first cases for a 2026/2 master start. All others follow in table order. The longest waits
/// come first, and lending alternates with borrowing, so that the cool-down between two offers has passed when the next
/// one is needed.
const START_ORDER: &str = "R-ENVELOPE CT_10 CT_14-LEND CT_12-LEND CT_08-LEND CT_14-RECOVER CT_13 CT_11-LEND CT_14-BORROW \
    CT_12-BORROW CT_11-BORROW CT_08-BORROW CT_07 CT_09 CT_01 CT_02 CT_03 CT_04 CT_05 CT_06";

/// Groups of related cases: those in which the master borrows, and those in which it lends. If one case of a group has
/// to run alone, so do the others.
const FAMILIES: [&str; 2] = [
    "CT_07 CT_08-BORROW CT_11-BORROW CT_12-BORROW CT_14-RECOVER CT_14-BORROW",
    "CT_08-LEND CT_11-LEND CT_12-LEND CT_13 CT_14-LEND",
];

/// Each entry is a case and the later cases that wait for the same event. If the first times out, the later ones are
/// skipped.
const DEPENDENT_CASES: &[(&str, &str)] = &[
    ("S3-CT01", "S3-CT08"),
    ("CT_07", "CT_08-BORROW CT_11-BORROW CT_12-BORROW CT_14-RECOVER CT_14-BORROW"),
    ("CT_08-BORROW", "CT_11-BORROW CT_12-BORROW CT_14-RECOVER CT_14-BORROW"),
    ("CT_08-LEND", "CT_11-LEND CT_12-LEND CT_13 CT_14-LEND"),
    ("CT_14-REPORT", "CT_14-LEND CT_14-BORROW"),
];

thread_local! {
    /// The deadline of the check running on this thread.
    static DEADLINE: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Sets the check's deadline, early enough to wait for one last answer within the time limit.
pub(super) fn start_clock(options: &CheckOptions) {
    let limit = options.time_limit.unwrap_or(TIME_LIMIT.max(options.wait.max(options.timeout) * 6));
    DEADLINE.set(Some(Instant::now() + limit - options.timeout.min(limit / 10)));
}

/// Gives the check more time, unless its deadline has already passed.
pub(super) fn extend_deadline(time: Duration) {
    DEADLINE.set(DEADLINE.get().map(|end| if check_deadline().is_ok() { end + time } else { end }));
}

/// Fails once the check's deadline has passed.
pub(super) fn check_deadline() -> CaseOutcome {
    require(DEADLINE.get().is_none_or(|end| Instant::now() < end), not_reached("out-of-time"))
}

/// Whether the case is in this space-separated list of ids and groups.
pub(super) fn is_listed(list: &str, case: &CheckCase) -> bool {
    list.split(' ').any(|name| case.is_named(name))
}

fn lists(table: &[(&str, &str)], first: &CheckCase, second: &CheckCase) -> bool {
    table.iter().any(|(id, list)| *id == first.id && is_listed(list, second))
}

/// A callback that receives each result as soon as it is known, along with the earlier results.
type CaseResultListener = Box<dyn Fn(&CheckRun, &CaseResult, &[CaseResult])>;

#[derive(Default)]
pub(super) struct CaseSchedule {
    queue: RefCell<VecDeque<&'static CheckCase>>,
    /// The stack of cases in progress. All but the last have yielded.
    in_progress: RefCell<Vec<&'static CheckCase>>,
    done: RefCell<Vec<CaseResult>>,
    listener: Option<CaseResultListener>,
    /// The 2026/2 cases that were interleaved with another case, or shared a loan with one.
    shared: RefCell<Vec<&'static str>>,
    /// The cases that must run alone from now on.
    alone: RefCell<Vec<&'static str>>,
}

impl CheckRun {
    /// Runs the cases, and returns their results in the same order. `on_result` receives each result as soon as it is
    /// known, together with the earlier ones.
    pub fn check_all(
        &mut self,
        cases: &[&'static CheckCase],
        on_result: impl Fn(&CheckRun, &CaseResult, &[CaseResult]) + 'static,
    ) -> Vec<CaseResult> {
        self.schedule.listener = Some(Box::new(on_result));
        let mut queue = cases.to_vec();
        if self.generation() == CheckedGeneration::G2026_2 && self.options.role != Some(CheckedRole::Worker) {
            queue.sort_by_key(|case| START_ORDER.split(' ').position(|id| id == case.id).unwrap_or(usize::MAX));
        }
        self.schedule.queue.replace(queue.into());
        while self.check_queued(0) {}
        let mut results = self.schedule.done.take();
        results.sort_by_key(|result| cases.iter().position(|case| std::ptr::eq(*case, result.case)));
        results
    }

    /// Runs the case at this position in the queue, and returns whether there was one.
    fn check_queued(&self, index: usize) -> bool {
        let CaseSchedule { queue, in_progress, .. } = &self.schedule;
        let Some(case) = queue.borrow_mut().remove(index) else { return false };
        in_progress.borrow_mut().push(case);
        let result = self.run_and_confirm(case);
        in_progress.borrow_mut().pop();
        if self.must_run_alone(&result) {
            // The related cases in `FAMILIES` must run alone too, unless this one only failed for lack of a performance
            // report.
            let is_about_loans = result.ended_by.is_some_and(|finding| finding.key != "ct-no-report");
            let family = FAMILIES.into_iter().find(|family| is_about_loans && is_listed(family, case));
            queue.borrow_mut().push_back(case);
            self.postpone(family.unwrap_or(case.id));
        } else {
            self.publish(result);
        }
        true
    }

    fn publish(&self, result: CaseResult) {
        let CaseSchedule { done, listener, .. } = &self.schedule;
        if let Some(on_result) = listener {
            on_result(self, &result, &done.borrow());
        }
        done.borrow_mut().push(result);
    }

    /// The most recently finished case.
    pub(super) fn previous(&self) -> Option<&'static CheckCase> {
        self.schedule.done.borrow().last().map(|result| result.case)
    }

    /// Why the case with this id has failed, if it has.
    pub(super) fn failure_of(&self, id: &str) -> Option<CaseFinding> {
        let done = self.schedule.done.borrow();
        done.iter()
            .find(|result| result.case.id == id && result.verdict == CaseVerdict::Failed)?
            .findings
            .first()
            .cloned()
    }

    /// Whether the current case is the first to run.
    pub(super) fn is_first(&self) -> bool {
        self.previous().is_none() && self.schedule.in_progress.borrow().len() == 1
    }

    /// Whether no earlier case has shown this finding.
    pub(super) fn is_new(&self, finding: &CaseFinding) -> bool {
        finding.first_in(&self.schedule.done.borrow()).is_none()
    }

    /// Whether this case may have failed because of interference from another, and so has to be rerun alone.
    pub(super) fn must_run_alone(&self, result: &CaseResult) -> bool {
        let can_continue = check_deadline().is_ok() && self.blocked.borrow().is_none();
        let is_stuck = result.ended_by.as_ref().is_some_and(|finding| finding.verdict >= CaseVerdict::NotReached);
        can_continue && is_stuck && self.schedule.shared.borrow().contains(&result.case.id)
    }

    /// Moves the queued cases in `list` to the end of the queue, where they run alone and in table order.
    fn postpone(&self, list: &str) {
        let mut queue = self.schedule.queue.borrow_mut();
        let mut alone = self.schedule.alone.borrow_mut();
        alone.extend(queue.iter().filter(|case| is_listed(list, case)).map(|case| case.id));
        self.schedule.shared.borrow_mut().retain(|id| !alone.contains(id));
        let index = |case: &CheckCase| cases().position(|other| std::ptr::eq(case, other));
        queue.make_contiguous().sort_by_key(|case| index(case).filter(|_| alone.contains(&case.id)));
    }

    /// Moves the queued cases in `list` to the front of the queue, unless they have to run alone.
    pub(super) fn prefer(&self, list: &str) {
        let is_preferred = |case: &CheckCase| is_listed(list, case) && !self.schedule.alone.borrow().contains(&case.id);
        self.schedule.queue.borrow_mut().make_contiguous().sort_by_key(|case| !is_preferred(case));
    }

    /// Whether a case with this id has yet to begin.
    pub(super) fn is_queued(&self, id: &str) -> bool {
        self.schedule.queue.borrow().iter().any(|case| case.id == id)
    }

    fn current_case(&self) -> &'static str {
        self.uuid_counter.get().0
    }

    /// Whether the current case is interleaved with another, or shares a loan with one.
    pub(super) fn is_shared(&self) -> bool {
        self.schedule.shared.borrow().contains(&self.current_case())
    }

    /// How long to wait for an action that the program takes on its own. It is shorter if the case would be rerun after
    /// a failure.
    pub(super) fn wait_limit(&self) -> Duration {
        if self.is_shared() { self.options.wait / 2 } else { self.options.wait }
    }

    /// Whether the current case should do the checks of case `id`: either it is that case, or both may share one loan.
    /// If so, it must pass the outcome of those checks to [`CheckRun::finish_covered`].
    pub(super) fn covers(&self, id: &'static str) -> bool {
        let CaseSchedule { shared, alone, .. } = &self.schedule;
        let are_free = [id, self.current_case()].iter().all(|id| !alone.borrow().contains(id));
        let joins = are_free && self.is_queued(id);
        shared.borrow_mut().extend(joins.then_some(self.current_case()));
        joins || id == self.current_case()
    }

    /// Records the result of case `id`, whose checks the current case has done, with the transcript and findings so
    /// far.
    pub(super) fn finish_covered(&self, id: &'static str, outcome: CaseOutcome) {
        let queue = &self.schedule.queue;
        match outcome.err() {
            finding if id == self.current_case() => finding.into_iter().for_each(|finding| self.note(finding)),
            Some(finding) if finding.verdict >= CaseVerdict::NotReached => self.postpone(id),
            finding => {
                let index = queue.borrow().iter().position(|case| case.id == id);
                let Some(case) = index.and_then(|index| queue.borrow_mut().remove(index)) else { return };
                let findings = self.notes.borrow().iter().cloned().chain(finding).collect();
                let steps = self.log.take();
                self.log.restore(steps.clone());
                self.publish(CaseResult::new(case, findings, None, steps, Duration::ZERO));
            }
        }
    }

    /// The finding of an earlier case that timed out waiting for something that this case needs too.
    pub(super) fn earlier_timeout(&self, case: &CheckCase) -> Option<CaseFinding> {
        let done = self.schedule.done.borrow();
        let long = done.iter().filter(|it| it.duration >= self.options.wait && lists(DEPENDENT_CASES, it.case, case));
        long.filter_map(|it| it.ended_by.clone()).find(|finding| finding.verdict >= CaseVerdict::NotReached)
    }

    /// Whether the case `id` has yielded to the current one.
    pub(super) fn is_waiting(&self, id: &str) -> bool {
        self.schedule.in_progress.borrow().iter().rev().skip(1).any(|case| case.id == id)
    }

    /// The queue index of the next case that may run while the current one is waiting.
    fn next_concurrent(&self) -> Option<usize> {
        let CaseSchedule { queue, in_progress, alone, .. } = &self.schedule;
        let is_free = |case: &CheckCase| !alone.borrow().contains(&case.id);
        let fits = |next: &&CheckCase| {
            is_free(next) && in_progress.borrow().iter().all(|it| is_free(it) && lists(MAY_RUN_MEANWHILE, it, next))
        };
        let can_share = self.generation() == CheckedGeneration::G2026_2
            || self.options.role == Some(CheckedRole::Worker)
            || self.is_concurrent.get() == Some(true);
        let is_alone = self.repeat_number() > 0 && self.generation() != CheckedGeneration::G2026_2;
        queue.borrow().iter().position(fits).filter(|_| can_share && !is_alone)
    }

    pub(super) fn can_yield(&self) -> bool {
        self.next_concurrent().is_some()
    }

    /// Runs another case if one is allowed to, or else sleeps briefly. Fails if the program became unavailable during
    /// that case.
    pub(super) fn yield_now(&self) -> CaseOutcome {
        let Some(index) = self.next_concurrent() else {
            sleep(SHORT_DELAY);
            return Ok(());
        };
        if self.generation() == CheckedGeneration::G2026_2 {
            self.schedule.shared.borrow_mut().extend([self.current_case(), self.schedule.queue.borrow()[index].id]);
        }
        let notes = self.notes.take();
        let steps = self.log.take();
        let drawn = self.uuid_counter.get();
        self.check_queued(index);
        self.notes.replace(notes);
        self.log.restore(steps);
        self.uuid_counter.set(drawn);
        self.blocked.borrow().clone().map_or(Ok(()), |cause| Err(cause.into_not_reached()))
    }
}

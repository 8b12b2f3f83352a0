//! When each case runs, and how long it waits.
//!
//! While a case only waits for the program, it lets others run that cannot disturb it. They take turns on one thread,
//! so no two of them ever compete for a task, a worker or a connection. Cases of 2026/2 that need the same step of a
//! loan also share that loan. Such sharing can only lead to a pass: a case that it does not get through runs again
//! later, alone. At the time limit of the check every wait ends, and the remaining cases are not reached.

use std::collections::VecDeque;
use std::thread::sleep;

use mutirao_sorted::Order;

use super::*;

/// The least time limit of a check, unless one is given.
const TIME_LIMIT: Duration = Duration::from_secs(180);

/// A case that waits, and the cases or groups that may run meanwhile.
const COMPANY: &[(&str, &str)] = &[
    ("S4", "S2 S3-CT01 S3-CT02 S3-CT03 S3-CT04 S3-CT05 S3-CT06 S3-CT07 S3-CT08 R-DUPLICATE R-LOST-TASK R-IDLE"),
    // While S1 waits for the heartbeats of a worker, these cases can run, because they do not send the worker away.
    ("S1", "S2-CT01 S2-CT03 S2-CT04 R-EXTRA"),
    // The cases that lend would bring the dead workers back, since they use their ids.
    ("R-LOST-TASK", "S2-CT03"),
    ("CT_10", "CT_01 CT_03 CT_07 CT_08 CT_11 CT_12 CT_13 CT_14-LEND CT_14-RECOVER CT_14-BORROW"),
    // With two workers away, only one is left for these.
    ("CT_14-LEND", "CT_14-RECOVER CT_01 CT_03"),
    ("CT_14-RECOVER", "CT_01 CT_03"),
];

/// The cases for a master of 2026/2 that begin first; all others begin in the order of their tables. The longest waits
/// lead, and lending alternates with borrowing, so that the pause between two offers is over when the next one is
/// needed.
const FIRST: &str = "R-ENVELOPE CT_10 CT_14-LEND CT_12-LEND CT_08-LEND CT_14-RECOVER CT_13 CT_11-LEND CT_14-BORROW \
    CT_12-BORROW CT_11-BORROW CT_08-BORROW CT_07 CT_09 CT_01 CT_02 CT_03 CT_04 CT_05 CT_06";

/// If one case of such a family has to run alone, so have the others.
const FAMILIES: [&str; 2] = [
    "CT_07 CT_08-BORROW CT_11-BORROW CT_12-BORROW CT_14-RECOVER CT_14-BORROW",
    "CT_08-LEND CT_11-LEND CT_12-LEND CT_13 CT_14-LEND",
];

/// A case of a master, and the later ones that would wait in vain for the same thing as it has.
const FOLLOWERS: &[(&str, &str)] = &[
    ("S3-CT01", "S3-CT08"),
    ("CT_07", "CT_08-BORROW CT_11-BORROW CT_12-BORROW CT_14-RECOVER CT_14-BORROW"),
    ("CT_08-BORROW", "CT_11-BORROW CT_12-BORROW CT_14-RECOVER CT_14-BORROW"),
    ("CT_08-LEND", "CT_11-LEND CT_12-LEND CT_13 CT_14-LEND"),
    ("CT_14-REPORT", "CT_14-LEND CT_14-BORROW"),
];

thread_local! {
    /// When the check that runs on this thread must stop waiting.
    static END: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Starts the clock of a check. It leaves room for one last answer within the limit.
pub(super) fn start_clock(options: &Options) {
    let limit = options.time_limit.unwrap_or(TIME_LIMIT.max(options.wait.max(options.timeout) * 6));
    END.set(Some(Instant::now() + limit - options.timeout.min(limit / 10)));
}

/// Gives the check more time, unless its limit is over.
pub(super) fn prolong(time: Duration) {
    END.set(END.get().map(|end| if in_time().is_ok() { end + time } else { end }));
}

/// Fails once the time limit of the check is over.
pub(super) fn in_time() -> Outcome {
    require(END.get().is_none_or(|end| Instant::now() < end), not_reached("out-of-time"))
}

/// Whether the case is among these ids and groups, which blanks separate.
pub(super) fn names(list: &str, case: &Case) -> bool {
    list.split(' ').any(|name| case.is_named(name))
}

fn lists(table: &[(&str, &str)], first: &Case, second: &Case) -> bool {
    table.iter().any(|(id, list)| *id == first.id && names(list, second))
}

/// Gets each result as soon as it is known, and the results before it.
type Listener = Box<dyn Fn(&Run, &Checked, &[Checked])>;

#[derive(Default)]
pub(super) struct Schedule {
    queue: RefCell<VecDeque<&'static Case>>,
    /// The cases that have begun and not ended. All but the last are waiting.
    open: RefCell<Vec<&'static Case>>,
    done: RefCell<Vec<Checked>>,
    listener: Option<Listener>,
    /// The cases of 2026/2 that have shared their time or their loan with another.
    shared: RefCell<Vec<&'static str>>,
    /// The cases that may not do so any more.
    alone: RefCell<Vec<&'static str>>,
}

impl Run {
    /// Runs the cases, and returns their results in the same order. `tell` gets each when it is known, and those before
    /// it.
    pub fn check_all(
        &mut self,
        cases: &[&'static Case],
        tell: impl Fn(&Run, &Checked, &[Checked]) + 'static,
    ) -> Vec<Checked> {
        self.schedule.listener = Some(Box::new(tell));
        let mut queue = cases.to_vec();
        if self.generation() == Generation::G2026_2 && self.options.role != Some(Role::Worker) {
            queue.order_by_key(|case| FIRST.split(' ').position(|id| id == case.id).unwrap_or(usize::MAX));
        }
        self.schedule.queue.replace(queue.into());
        while self.check_queued(0) {}
        let mut results = self.schedule.done.take();
        results.order_by_key(|result| cases.iter().position(|case| std::ptr::eq(*case, result.case)));
        results
    }

    /// Runs the case at this place in the queue, and tells whether there was one.
    fn check_queued(&self, place: usize) -> bool {
        let Schedule { queue, open, .. } = &self.schedule;
        let Some(case) = queue.borrow_mut().remove(place) else { return false };
        open.borrow_mut().push(case);
        let result = self.confirmed(case);
        open.borrow_mut().pop();
        if self.must_run_alone(&result) {
            // A missing report says nothing about the loans.
            let is_about_loans = result.ended_by.is_some_and(|finding| finding.key != "ct-no-report");
            let family = FAMILIES.into_iter().find(|family| is_about_loans && names(family, case));
            queue.borrow_mut().push_back(case);
            self.postpone(family.unwrap_or(case.id));
        } else {
            self.publish(result);
        }
        true
    }

    fn publish(&self, result: Checked) {
        let Schedule { done, listener, .. } = &self.schedule;
        if let Some(tell) = listener {
            tell(self, &result, &done.borrow());
        }
        done.borrow_mut().push(result);
    }

    /// The case that has ended last.
    pub(super) fn previous(&self) -> Option<&'static Case> {
        self.schedule.done.borrow().last().map(|result| result.case)
    }

    /// Why the case with this id has failed, if it has.
    pub(super) fn failure_of(&self, id: &str) -> Option<Finding> {
        let done = self.schedule.done.borrow();
        done.iter().find(|result| result.case.id == id && result.verdict == Verdict::Failed)?.findings.first().cloned()
    }

    /// Whether no other case has begun.
    pub(super) fn is_first(&self) -> bool {
        self.previous().is_none() && self.schedule.open.borrow().len() == 1
    }

    /// Whether no earlier case has shown this finding.
    pub(super) fn is_new(&self, finding: &Finding) -> bool {
        finding.first_in(&self.schedule.done.borrow()).is_none()
    }

    /// Whether another case may be the reason why this one has not come through.
    pub(super) fn must_run_alone(&self, result: &Checked) -> bool {
        let can_go_on = in_time().is_ok() && self.blocked.borrow().is_none();
        let is_stuck = result.ended_by.as_ref().is_some_and(|finding| finding.verdict >= Verdict::NotReached);
        can_go_on && is_stuck && self.schedule.shared.borrow().contains(&result.case.id)
    }

    /// Moves the waiting cases of this list to the end, where they run alone and in the order of their table.
    fn postpone(&self, list: &str) {
        let mut queue = self.schedule.queue.borrow_mut();
        let mut alone = self.schedule.alone.borrow_mut();
        alone.extend(queue.iter().filter(|case| names(list, case)).map(|case| case.id));
        self.schedule.shared.borrow_mut().retain(|id| !alone.contains(id));
        let place = |case: &Case| cases().position(|other| std::ptr::eq(case, other));
        queue.make_contiguous().order_by_key(|case| place(case).filter(|_| alone.contains(&case.id)));
    }

    /// Moves the waiting cases of this list to the front, unless they have to run alone.
    pub(super) fn prefer(&self, list: &str) {
        let is_preferred = |case: &Case| names(list, case) && !self.schedule.alone.borrow().contains(&case.id);
        self.schedule.queue.borrow_mut().make_contiguous().order_by_key(|case| !is_preferred(case));
    }

    /// Whether a case with this id has yet to begin.
    pub(super) fn is_queued(&self, id: &str) -> bool {
        self.schedule.queue.borrow().iter().any(|case| case.id == id)
    }

    fn present(&self) -> &'static str {
        self.drawn.get().0
    }

    /// Whether the present case shares its time or its loan with another.
    pub(super) fn is_shared(&self) -> bool {
        self.schedule.shared.borrow().contains(&self.present())
    }

    /// The time to wait for what the program does by itself: less if the case would run again after a failure.
    pub(super) fn patience(&self) -> Duration {
        if self.is_shared() { self.options.wait / 2 } else { self.options.wait }
    }

    /// Whether the present case is this one, or may play it along. It then gives the result to [`Run::settle`].
    pub(super) fn also(&self, id: &'static str) -> bool {
        let Schedule { shared, alone, .. } = &self.schedule;
        let are_free = [id, self.present()].iter().all(|id| !alone.borrow().contains(id));
        let joins = are_free && self.is_queued(id);
        shared.borrow_mut().extend(joins.then_some(self.present()));
        joins || id == self.present()
    }

    /// Ends a case that was played along, with the conversation and the notes so far.
    pub(super) fn settle(&self, id: &'static str, outcome: Outcome) {
        let queue = &self.schedule.queue;
        match outcome.err() {
            finding if id == self.present() => finding.into_iter().for_each(|finding| self.note(finding)),
            Some(finding) if finding.verdict >= Verdict::NotReached => self.postpone(id),
            finding => {
                let place = queue.borrow().iter().position(|case| case.id == id);
                let Some(case) = place.and_then(|place| queue.borrow_mut().remove(place)) else { return };
                let findings = self.notes.borrow().iter().cloned().chain(finding).collect();
                let steps = self.log.take();
                self.log.restore(steps.clone());
                self.publish(Checked::new(case, findings, None, steps, Duration::ZERO));
            }
        }
    }

    /// What an earlier case has waited for in vain, if this case needs it too.
    pub(super) fn awaited_in_vain(&self, case: &Case) -> Option<Finding> {
        let done = self.schedule.done.borrow();
        let long = done.iter().filter(|it| it.took >= self.options.wait && lists(FOLLOWERS, it.case, case));
        long.filter_map(|it| it.ended_by.clone()).find(|finding| finding.verdict >= Verdict::NotReached)
    }

    /// Whether a case with this id waits while the present one runs.
    pub(super) fn is_waiting(&self, id: &str) -> bool {
        self.schedule.open.borrow().iter().rev().skip(1).any(|case| case.id == id)
    }

    /// The place in the queue of the next case that may run while the present one waits.
    fn companion(&self) -> Option<usize> {
        let Schedule { queue, open, alone, .. } = &self.schedule;
        let is_free = |case: &Case| !alone.borrow().contains(&case.id);
        let fits =
            |next: &&Case| is_free(next) && open.borrow().iter().all(|it| is_free(it) && lists(COMPANY, it, next));
        let can_share = self.generation() == Generation::G2026_2
            || self.options.role == Some(Role::Worker)
            || self.serves_many.get() == Some(true);
        let is_alone = self.repeat_number() > 0 && self.generation() != Generation::G2026_2;
        queue.borrow().iter().position(fits).filter(|_| can_share && !is_alone)
    }

    pub(super) fn has_company(&self) -> bool {
        self.companion().is_some()
    }

    /// Lets time pass: runs another case if one may, or else sleeps for a moment. Fails if that case has lost the
    /// program.
    pub(super) fn meanwhile(&self) -> Outcome {
        let Some(place) = self.companion() else {
            sleep(MOMENT);
            return Ok(());
        };
        if self.generation() == Generation::G2026_2 {
            self.schedule.shared.borrow_mut().extend([self.present(), self.schedule.queue.borrow()[place].id]);
        }
        let notes = self.notes.take();
        let steps = self.log.take();
        let drawn = self.drawn.get();
        self.check_queued(place);
        self.notes.replace(notes);
        self.log.restore(steps);
        self.drawn.set(drawn);
        self.blocked.borrow().clone().map_or(Ok(()), |cause| Err(cause.blocks()))
    }
}

//! Keeps a busy machine from causing a verdict.
//!
//! A finding that rests on time counts only if a second run of its case shows it again. Since the second run waits for
//! the whole time, the first may wait less. If the runs disagree and nothing explains why, the case is not reached.

use std::sync::{Arc, Mutex};
use std::thread::{self, sleep};

use super::*;
use crate::socket::{TICK, lock};

/// The findings that a correct program gets if it or the checker is late, or if two connections overtake each other.
const TIMED: &str = "no-answer closed crashed split-line joined-lines unknown-key one-at-a-time no-ack silent-when-idle \
    register-unanswered no-register no-discovery wrong-choice asks-before-answer missed-redirect stray-result \
    ct-no-answer ct-split ct-joined ct-no-error ct-no-comeback ct-task-twice ct-mismatch ct-no-expiry ct-guest-refused ct-twins";
const MAX_STALLS: usize = 1000;

/// The times when this process did not run, each as its start and length. The last entry is the present one.
struct Stalls(Arc<Mutex<Vec<(Instant, Duration)>>>);

impl Default for Stalls {
    fn default() -> Stalls {
        let stalls = Arc::new(Mutex::new(vec![(Instant::now(), Duration::ZERO)]));
        let watched = Arc::downgrade(&stalls);
        thread::spawn(move || {
            while let Some(stalls) = watched.upgrade() {
                sleep(TICK);
                let mut stalls = lock(&stalls);
                let ended = stalls.pop().map(|(start, _)| (start, start.elapsed()));
                let has_room = stalls.len() < MAX_STALLS;
                stalls.extend(ended.filter(|(_, length)| *length >= MOMENT && has_room));
                stalls.push((Instant::now(), Duration::ZERO));
            }
        });
        Stalls(stalls)
    }
}

impl Stalls {
    fn longest_since(&self, since: Instant) -> Duration {
        let stalls = lock(&self.0);
        let present = stalls.last().map(|(start, _)| start.elapsed());
        let ended = stalls.iter().filter(|(start, length)| *start + *length > since).map(|(_, length)| *length);
        ended.chain(present).max().unwrap_or_default()
    }
}

#[derive(Default)]
pub(super) struct Doubts {
    stalls: Stalls,
    /// The kinds of question whose latest one got no answer.
    ignored: RefCell<Vec<&'static str>>,
    /// It fades with each answer, so that one stall does not lengthen all later waits.
    slowest_answer: Cell<Duration>,
    shortened_waits: Cell<u32>,
    is_second_run: Cell<bool>,
}

impl Checked {
    /// The same conversation, with `reason` in place of the finding in doubt.
    fn undecided(mut self, doubt: &Finding, reason: &'static str) -> Checked {
        let reason = Finding { at: doubt.at, ..not_reached(reason).with(doubt.key) };
        self.findings.retain(|finding| finding.key != doubt.key);
        self.findings.push(reason.clone());
        Checked::new(self.case, self.findings, Some(reason), self.steps, self.took)
    }
}

impl Run {
    /// Runs a case, and once more if it has a new finding that is in doubt.
    pub(super) fn confirmed(&self, case: &'static Case) -> Checked {
        let Doubts { stalls, ignored, shortened_waits, is_second_run, .. } = &self.doubts;
        let waits_before = shortened_waits.get();
        let start = Instant::now();
        let first = self.check(case);
        let was_frozen = |since| stalls.longest_since(since) >= self.options.timeout / 2;
        let was_hasty = waits_before < shortened_waits.get();
        let was_stalled = stalls.longest_since(start) >= MOMENT;
        let is_void = was_frozen(start);
        let is_quick = first.took < self.options.wait;
        let is_in_doubt = |finding: &&Finding| {
            let is_timed = is_quick && TIMED.split(' ').any(|key| key == finding.key);
            let is_suspect = match finding.verdict {
                Verdict::Failed => is_timed || is_void || was_hasty && is_quick,
                // A mere difference is not worth another long wait.
                Verdict::Differs => is_timed && (was_stalled || first.took < self.options.timeout),
                _ => finding.key == "machine-busy",
            };
            is_suspect && self.is_new(finding)
        };
        let doubt = first.findings.iter().find(is_in_doubt).cloned();
        let Some(doubt) = doubt.filter(|_| self.blocked.borrow().is_none() && !self.must_run_alone(&first)) else {
            return first;
        };
        let restart = Instant::now();
        ignored.take();
        let outer = is_second_run.replace(true);
        let second = self.check(case);
        is_second_run.set(outer);
        let is_repeated = second.findings.iter().any(|finding| finding.key == doubt.key);
        let is_lost = self.blocked.borrow().is_some();
        if is_repeated && is_void && was_frozen(restart) {
            second.undecided(&doubt, "machine-busy")
        } else if is_repeated || was_hasty && !is_lost {
            second
        } else if is_lost || second.verdict == Verdict::NotReached {
            // The first run may have ended the program, or used up its tasks.
            if is_void { first.undecided(&doubt, "machine-busy") } else { first }
        } else if second.verdict == Verdict::Failed || doubt.verdict == Verdict::Failed && !was_stalled {
            first.undecided(&doubt, "unsteady")
        } else {
            second
        }
    }

    /// The time to wait for an answer that will probably never come. A failure after it is confirmed with the whole
    /// time.
    pub(super) fn short_wait(&self) -> Duration {
        let Doubts { slowest_answer, shortened_waits, .. } = &self.doubts;
        shortened_waits.set(shortened_waits.get() + 1);
        self.options.timeout.min((self.options.timeout / 10).max(slowest_answer.get() * 4).max(MOMENT * 2))
    }

    /// The time to wait for the answer to a question that the program has just answered in another shape.
    pub(super) fn repeated_wait(&self) -> Duration {
        if self.doubts.is_second_run.get() { self.options.timeout } else { self.short_wait() }
    }

    /// Calls `hear` with the time to wait for the answer to this kind of question: less if the last one was ignored.
    pub(super) fn patiently(
        &self,
        kind: &'static str,
        hear: impl FnOnce(Duration) -> Outcome<Value>,
    ) -> Outcome<Value> {
        let Doubts { ignored, slowest_answer, .. } = &self.doubts;
        let limit = if ignored.borrow().contains(&kind) { self.short_wait() } else { self.options.timeout };
        let start = Instant::now();
        let answer = hear(limit);
        ignored.borrow_mut().retain(|other| *other != kind);
        match &answer {
            Ok(_) => slowest_answer.set((slowest_answer.get() * 3 / 4).max(start.elapsed())),
            Err(finding) if finding.key == "no-answer" => ignored.borrow_mut().push(kind),
            Err(_) => {}
        }
        answer
    }
}

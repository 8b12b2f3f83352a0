//! Keeps the checker itself, and a busy machine, from causing a verdict.
//!
//! A failure counts only if a second run of its case shows it again: alone, after what earlier cases have left behind
//! is cleared, and with the keys that some teams add. Since the second run waits for the whole time, the first may wait
//! less. If the runs disagree and nothing explains why, or if there can be no second run, the case is undecided.
//! In 2026/2, whose messages have one form, only findings that rest on time are repeated.

use std::sync::{Arc, Mutex};
use std::thread::{self, sleep};

use super::dialect::Keys;
use super::*;
use crate::socket::{TICK, lock};

/// The findings that a correct program gets if it or the checker is late, or if two connections overtake each other.
const TIMED: &str = "no-answer closed crashed split-line joined-lines unknown-key one-at-a-time no-ack silent-when-idle \
    register-unanswered no-register no-discovery wrong-choice asks-before-answer missed-redirect stray-result \
    ct-no-answer ct-split ct-joined ct-no-error ct-no-comeback ct-task-twice ct-mismatch ct-no-expiry ct-guest-refused ct-twins";
/// These findings may only mean that the master needs a key that the plan lacks, so the case is repeated with more
/// keys.
const KEYED_FAILURES: &str = "no-answer closed wrong-answer no-ack register-unanswered no-redirect empty-redirect \
    never-lends still-lent no-release no-notice wrong-way-home";
const KEYED_OTHERS: &str = "no-workers guessed-address other-workers refused";
/// The failures that a second run may miss although they are real: a busy machine slows a worker that does not pause,
/// and a master offers a false worker only once.
const FLEETING: &str = "no-pause heartbeat-as-worker";
/// The cases that empty the queue, and so cannot be repeated without a fresh start.
const DRAINING: &str = "R-LOST-TASK S3-CT06";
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
    /// How many second runs have begun.
    repeats: Cell<u32>,
    /// How often a message has gone without the keys that some teams add.
    plain_messages: Cell<u32>,
    /// How often a case has stopped waiting early, in order to go on with those keys.
    cut_waits: Cell<u32>,
}

/// One run of a case, with what may excuse it.
struct Attempt {
    result: Checked,
    /// Whether a wait for an answer was shortened.
    was_hasty: bool,
    was_cut: bool,
    was_plain: bool,
    /// Whether nothing that the checker did before can have disturbed it.
    was_clean: bool,
    stall: Duration,
}

fn is_among(keys: &str, finding: &Finding) -> bool {
    keys.split(' ').any(|key| key == finding.key)
}

impl Checked {
    fn shows(&self, doubt: &Finding) -> bool {
        self.findings.iter().any(|finding| finding.key == doubt.key)
    }

    /// The same conversation, with `reason` in place of the finding in doubt and of other failures.
    fn undecided(mut self, doubt: &Finding, reason: &'static str) -> Checked {
        let reason = Finding { verdict: Verdict::Undecided, at: doubt.at, ..failed(reason).with(doubt.key) };
        self.findings.retain(|finding| finding.key != doubt.key && finding.verdict != Verdict::Failed);
        self.findings.push(reason.clone());
        Checked::new(self.case, self.findings, Some(reason), self.steps, self.took)
    }
}

impl Run {
    /// Runs a case, and once more if it has a new finding that is in doubt.
    pub(super) fn confirmed(&self, case: &'static Case) -> Checked {
        let mut first = self.attempt(case);
        if let Some(doubt) = self.may_need_keys(&first) {
            self.keys.set(Keys::OfTeams);
            let mut second = self.repeat(case);
            let is_stuck = second.result.verdict == Verdict::NotReached && doubt.key != "no-workers";
            if second.result.shows(&doubt) || is_stuck || self.blocked.borrow().is_some() {
                self.keys.set(Keys::OfPlan);
                return self.weigh(first, second, &doubt);
            }
            let was_late = first.was_cut || first.was_hasty || first.stall >= MOMENT && is_among(TIMED, &doubt);
            if second.result.verdict <= Verdict::Differs && !was_late {
                second.result.verdict = Verdict::Differs;
                second.result.findings.push(differs("needs-keys").with(doubt.key));
            }
            first = second;
        }
        let Some(doubt) = self.doubt_in(&first) else { return first.result };
        let second = self.repeat(case);
        self.weigh(first, second, &doubt)
    }

    fn attempt(&self, case: &'static Case) -> Attempt {
        let Doubts { stalls, shortened_waits, cut_waits, plain_messages, .. } = &self.doubts;
        let counts = || [shortened_waits, cut_waits, plain_messages].map(Cell::get);
        let is_draining = case.role != Role::Worker && schedule::names(DRAINING, case);
        let was_clean = self.is_first()
            || self.generation() == Generation::G2026_2
            || is_draining && self.crew.dead_links.get() == 0;
        let before = counts();
        let start = Instant::now();
        let result = self.check(case);
        let [was_shortened, was_cut, was_plain] = [0, 1, 2].map(|at| counts()[at] > before[at]);
        let was_hasty = was_shortened && result.took < self.options.wait;
        Attempt { result, was_hasty, was_cut, was_plain, was_clean, stall: stalls.longest_since(start) }
    }

    /// Clears what earlier cases have left behind, and runs this one with no other beside it.
    fn repeat(&self, case: &'static Case) -> Attempt {
        let Doubts { is_second_run, repeats, .. } = &self.doubts;
        let start = Instant::now();
        let outer = is_second_run.replace(true);
        repeats.set(repeats.get() + 1);
        // If this fails, so does the case, which says why.
        let _ = match case.role {
            _ if self.generation() == Generation::G2026_2 => Ok(()),
            Role::Worker => stage::stage(self).and_then(|stage| stage.clear(self)),
            _ => crew::clear(self, case),
        };
        self.forget_silences();
        let second = self.attempt(case);
        is_second_run.set(outer);
        if self.options.time_limit.is_none() {
            schedule::prolong(start.elapsed());
        }
        Attempt { was_clean: false, ..second }
    }

    fn can_repeat(&self, result: &Checked) -> bool {
        self.blocked.borrow().is_none() && !self.must_run_alone(result)
    }

    fn was_frozen(&self, attempt: &Attempt) -> bool {
        attempt.stall >= self.options.timeout / 2
    }

    /// Finds a finding that may disappear when the case is repeated with the keys that some teams add.
    fn may_need_keys(&self, first: &Attempt) -> Option<Finding> {
        let is_suspect = |finding: &&Finding| {
            let keyed = if finding.verdict == Verdict::Failed { KEYED_FAILURES } else { KEYED_OTHERS };
            first.was_cut && finding.verdict >= Verdict::NotReached || is_among(keyed, finding) && self.is_new(finding)
        };
        let may_help = first.was_plain && self.can_repeat(&first.result) && schedule::in_time().is_ok();
        first.result.findings.iter().find(is_suspect).filter(|_| may_help).cloned()
    }

    /// The finding for which the case is repeated.
    fn doubt_in(&self, first: &Attempt) -> Option<Finding> {
        let Checked { findings, took, .. } = &first.result;
        let is_quick = *took < self.options.wait;
        let is_strict = self.generation() == Generation::G2026_2;
        let is_in_doubt = |finding: &&Finding| {
            let is_timed = is_quick && is_among(TIMED, finding);
            let is_suspect = match finding.verdict {
                Verdict::Failed if self.was_frozen(first) || first.was_hasty => true,
                Verdict::Failed if is_strict => is_timed,
                Verdict::Failed if is_among(FLEETING, finding) => !first.was_clean,
                // A case that has waited for the whole time, with none before it, has run alone already.
                Verdict::Failed => is_quick || !first.was_clean,
                // A mere difference is not worth another long wait.
                Verdict::Differs => is_timed && (first.stall >= MOMENT || *took < self.options.timeout),
                _ => finding.key == "machine-busy",
            };
            is_suspect && self.is_new(finding)
        };
        findings.iter().find(is_in_doubt).filter(|_| self.can_repeat(&first.result)).cloned()
    }

    /// The verdict of two runs, of which the first has shown `doubt`.
    fn weigh(&self, first: Attempt, second: Attempt, doubt: &Finding) -> Checked {
        let is_void = self.was_frozen(&first);
        let is_failure = doubt.verdict == Verdict::Failed;
        let is_lost = self.blocked.borrow().is_some();
        let is_worker = first.result.case.role == Role::Worker;
        if second.result.shows(doubt) {
            return match second.result.verdict >= first.result.verdict {
                _ if is_void && self.was_frozen(&second) => second.result.undecided(doubt, "machine-busy"),
                true => second.result,
                false => first.result,
            };
        }
        if is_lost || second.result.verdict == Verdict::NotReached {
            // The first run may have ended the program, or used up its tasks.
            let has_stopped = is_lost && (is_worker || second.result.verdict == Verdict::Failed);
            return match is_failure {
                _ if first.was_cut && !is_lost => second.result,
                _ if is_void => first.result.undecided(doubt, "machine-busy"),
                false if has_stopped && second.result.verdict == Verdict::Failed => second.result,
                true if !has_stopped && (!first.was_clean || first.was_hasty && is_among(TIMED, doubt)) => {
                    first.result.undecided(doubt, "not-repeated")
                }
                _ => first.result,
            };
        }
        let is_explained = (first.stall >= MOMENT || !first.was_clean) && !is_among(FLEETING, doubt);
        if !first.was_hasty && (second.result.verdict == Verdict::Failed || is_failure && !is_explained) {
            return first.result.undecided(doubt, "unsteady");
        }
        second.result
    }

    /// The number of the present second run, or 0 during a first one.
    pub(super) fn repeat_number(&self) -> u32 {
        if self.doubts.is_second_run.get() { self.doubts.repeats.get() } else { 0 }
    }

    /// The keys for the next message to a master.
    pub(super) fn keys(&self) -> Keys {
        let plain_messages = &self.doubts.plain_messages;
        plain_messages.set(plain_messages.get() + u32::from(self.keys.get() == Keys::OfPlan));
        self.keys.get()
    }

    /// Waits for something that a master does by itself. A first run gives up after `short`, because the master may
    /// need more keys; the case is then repeated with them.
    pub(super) fn awaits<T>(&self, short: Duration, attempt: impl FnMut() -> Outcome<Option<T>>) -> Outcome<Option<T>> {
        let Doubts { is_second_run, cut_waits, .. } = &self.doubts;
        let is_cut = self.keys.get() == Keys::OfPlan && !is_second_run.get();
        let found = within(if is_cut { short.min(self.options.wait) } else { self.options.wait }, attempt)?;
        cut_waits.set(cut_waits.get() + u32::from(is_cut && found.is_none()));
        Ok(found)
    }

    /// Gives the next question of each kind the whole time again.
    pub(super) fn forget_silences(&self) {
        self.doubts.ignored.take();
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

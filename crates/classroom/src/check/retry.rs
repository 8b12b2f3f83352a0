//! Reruns failed cases, so that neither the checker itself nor a busy machine causes a false verdict.
//!
//! The *official* JSON keys are those of the course's specification. The *extended* key set adds the teams' extra keys.
//!
//! A failure only counts if a second run of the case reproduces it. The second run executes alone, after clearing the
//! state left by earlier cases, and with the extra keys that some teams require. Because it uses the full timeouts, the
//! first run can use shorter ones. If the two runs disagree for no known reason, or the case cannot be rerun, the
//! verdict is "undecided". In 2026/2, which has only one message format, only timing-dependent findings cause a rerun.

use std::sync::{Arc, Mutex};
use std::thread::{self, sleep};

use super::dialect::KeySet;
use super::*;
use crate::socket::{POLL_INTERVAL, lock};

/// Findings that even a correct program can get if it or the checker is slow, or if messages on two connections are
/// reordered.
const TIMING_SENSITIVE: &str = "no-answer closed crashed split-line joined-lines unknown-key one-at-a-time no-ack silent-when-idle \
    register-unanswered no-register no-discovery wrong-choice asks-before-answer missed-redirect stray-result \
    ct-no-answer ct-split ct-joined ct-no-error ct-no-comeback ct-task-twice ct-mismatch ct-no-expiry ct-guest-refused ct-twins";
/// Findings whose cause may simply be that the master needs a JSON key that is not in the specification. The case is
/// then rerun with the extended key set.
const MISSING_KEY_FAILURES: &str = "no-answer closed wrong-answer no-ack register-unanswered no-redirect empty-redirect \
    never-lends still-lent no-release no-notice wrong-way-home";
const MISSING_KEY_FINDINGS: &str = "no-workers guessed-address other-workers refused";
/// Real failures that a second run may not reproduce: a busy machine hides a worker's missing retry delay, and a master
/// offers a non-existent worker only once.
const INTERMITTENT: &str = "no-pause heartbeat-as-worker";
/// The cases that drain the task queue, and so cannot be repeated without restarting the master.
const DRAINING: &str = "R-LOST-TASK S3-CT06";
const MAX_STALLS: usize = 1000;

/// Records the periods in which this process was not scheduled, as start time and length. The last entry is the period
/// being measured.
struct StallMonitor(Arc<Mutex<Vec<(Instant, Duration)>>>);

impl Default for StallMonitor {
    fn default() -> StallMonitor {
        let stalls = Arc::new(Mutex::new(vec![(Instant::now(), Duration::ZERO)]));
        let watched = Arc::downgrade(&stalls);
        thread::spawn(move || {
            while let Some(stalls) = watched.upgrade() {
                sleep(POLL_INTERVAL);
                let mut stalls = lock(&stalls);
                let ended = stalls.pop().map(|(start, _)| (start, start.elapsed()));
                let has_capacity = stalls.len() < MAX_STALLS;
                stalls.extend(ended.filter(|(_, length)| *length >= SHORT_DELAY && has_capacity));
                stalls.push((Instant::now(), Duration::ZERO));
            }
        });
        StallMonitor(stalls)
    }
}

impl StallMonitor {
    fn longest_since(&self, since: Instant) -> Duration {
        let stalls = lock(&self.0);
        let present = stalls.last().map(|(start, _)| start.elapsed());
        let ended = stalls.iter().filter(|(start, length)| *start + *length > since).map(|(_, length)| *length);
        ended.chain(present).max().unwrap_or_default()
    }
}

#[derive(Default)]
pub(super) struct CaseRetryState {
    stalls: StallMonitor,
    /// The kinds of request whose latest instance got no answer.
    ignored: RefCell<Vec<&'static str>>,
    /// The slowest recent response time. It decays with each answer, so that one stall does not lengthen all later
    /// waits.
    slowest_answer: Cell<Duration>,
    shortened_waits: Cell<u32>,
    is_second_run: Cell<bool>,
    /// The number of reruns started so far.
    repeats: Cell<u32>,
    /// The number of messages sent with only the official keys.
    plain_messages: Cell<u32>,
    /// How often a case has stopped waiting early, in order to retry with the extended keys.
    aborted_waits: Cell<u32>,
}

/// One run of a case, with the circumstances that might explain a failure.
struct CaseAttempt {
    result: CaseResult,
    /// Whether a wait for an answer was shortened.
    had_short_timeout: bool,
    gave_up_early: bool,
    used_official_keys: bool,
    /// Whether this run cannot have been affected by anything that the checker did earlier.
    was_clean: bool,
    stall: Duration,
}

fn is_among(keys: &str, finding: &CaseFinding) -> bool {
    keys.split(' ').any(|key| key == finding.key)
}

impl CaseResult {
    fn has_finding(&self, suspect: &CaseFinding) -> bool {
        self.findings.iter().any(|finding| finding.key == suspect.key)
    }

    /// Marks this result as undecided. The unconfirmed finding `suspect` and all other failures are replaced by one
    /// finding with the key `reason`.
    fn undecided(mut self, suspect: &CaseFinding, reason: &'static str) -> CaseResult {
        let reason =
            CaseFinding { verdict: CaseVerdict::Undecided, at: suspect.at, ..failed(reason).with(suspect.key) };
        self.findings.retain(|finding| finding.key != suspect.key && finding.verdict != CaseVerdict::Failed);
        self.findings.push(reason.clone());
        CaseResult::new(self.case, self.findings, Some(reason), self.steps, self.duration)
    }
}

impl CheckRun {
    /// Runs a case, and reruns it if it has a new finding that needs confirmation.
    pub(super) fn run_and_confirm(&self, case: &'static CheckCase) -> CaseResult {
        let mut first = self.attempt(case);
        if let Some(suspect) = self.may_need_keys(&first) {
            self.keys.set(KeySet::Extended);
            let mut second = self.repeat(case);
            let is_stuck = second.result.verdict == CaseVerdict::NotReached && suspect.key != "no-workers";
            if second.result.has_finding(&suspect) || is_stuck || self.blocked.borrow().is_some() {
                self.keys.set(KeySet::Official);
                return self.combine_attempts(first, second, &suspect);
            }
            let was_late = first.gave_up_early
                || first.had_short_timeout
                || first.stall >= SHORT_DELAY && is_among(TIMING_SENSITIVE, &suspect);
            if second.result.verdict <= CaseVerdict::Differs && !was_late {
                second.result.verdict = CaseVerdict::Differs;
                second.result.findings.push(differs("needs-keys").with(suspect.key));
            }
            first = second;
        }
        let Some(suspect) = self.finding_to_confirm(&first) else { return first.result };
        let second = self.repeat(case);
        self.combine_attempts(first, second, &suspect)
    }

    fn attempt(&self, case: &'static CheckCase) -> CaseAttempt {
        let CaseRetryState { stalls, shortened_waits, aborted_waits, plain_messages, .. } = &self.retry_state;
        let counts = || [shortened_waits, aborted_waits, plain_messages].map(Cell::get);
        let is_draining = case.role != CheckedRole::Worker && schedule::is_listed(DRAINING, case);
        let was_clean = self.is_first()
            || self.generation() == CheckedGeneration::G2026_2
            || is_draining && self.pool.dead_links.get() == 0;
        let before = counts();
        let start = Instant::now();
        let result = self.check(case);
        let [was_shortened, gave_up_early, used_official_keys] = [0, 1, 2].map(|at| counts()[at] > before[at]);
        let had_short_timeout = was_shortened && result.duration < self.options.wait;
        CaseAttempt {
            result,
            had_short_timeout,
            gave_up_early,
            used_official_keys,
            was_clean,
            stall: stalls.longest_since(start),
        }
    }

    /// Clears the state left by earlier cases, and reruns `case` without interleaving any other.
    fn repeat(&self, case: &'static CheckCase) -> CaseAttempt {
        let CaseRetryState { is_second_run, repeats, .. } = &self.retry_state;
        let start = Instant::now();
        let outer = is_second_run.replace(true);
        repeats.set(repeats.get() + 1);
        // Ignore clean-up errors: the case will then fail too, and report the reason.
        let _ = match case.role {
            _ if self.generation() == CheckedGeneration::G2026_2 => Ok(()),
            CheckedRole::Worker => fake_masters::fake_masters(self).and_then(|fakes| fakes.clear(self)),
            _ => worker_pool::clear(self, case),
        };
        self.reset_timeouts();
        let second = self.attempt(case);
        is_second_run.set(outer);
        if self.options.time_limit.is_none() {
            schedule::extend_deadline(start.elapsed());
        }
        CaseAttempt { was_clean: false, ..second }
    }

    fn can_repeat(&self, result: &CaseResult) -> bool {
        self.blocked.borrow().is_none() && !self.must_run_alone(result)
    }

    fn was_stalled(&self, attempt: &CaseAttempt) -> bool {
        attempt.stall >= self.options.timeout / 2
    }

    /// Returns a finding that might go away if the case is rerun with the extended key set.
    fn may_need_keys(&self, first: &CaseAttempt) -> Option<CaseFinding> {
        let is_suspect = |finding: &&CaseFinding| {
            let keyed =
                if finding.verdict == CaseVerdict::Failed { MISSING_KEY_FAILURES } else { MISSING_KEY_FINDINGS };
            first.gave_up_early && finding.verdict >= CaseVerdict::NotReached
                || is_among(keyed, finding) && self.is_new(finding)
        };
        let may_help = first.used_official_keys && self.can_repeat(&first.result) && schedule::check_deadline().is_ok();
        first.result.findings.iter().find(is_suspect).filter(|_| may_help).cloned()
    }

    /// Returns a finding that has to be confirmed by a second run, if there is one.
    fn finding_to_confirm(&self, first: &CaseAttempt) -> Option<CaseFinding> {
        let CaseResult { findings, duration, .. } = &first.result;
        let is_quick = *duration < self.options.wait;
        let is_strict = self.generation() == CheckedGeneration::G2026_2;
        let needs_confirmation = |finding: &&CaseFinding| {
            let is_timed = is_quick && is_among(TIMING_SENSITIVE, finding);
            let is_suspect = match finding.verdict {
                CaseVerdict::Failed if self.was_stalled(first) || first.had_short_timeout => true,
                CaseVerdict::Failed if is_strict => is_timed,
                CaseVerdict::Failed if is_among(INTERMITTENT, finding) => !first.was_clean,
                // No rerun is needed if the case had a clean state and waited for the full timeout.
                CaseVerdict::Failed => is_quick || !first.was_clean,
                // Rerun for a mere dialect difference only if it depends on timing, and the checker stalled or the case
                // was quick.
                CaseVerdict::Differs => is_timed && (first.stall >= SHORT_DELAY || *duration < self.options.timeout),
                _ => finding.key == "machine-busy",
            };
            is_suspect && self.is_new(finding)
        };
        findings.iter().find(needs_confirmation).filter(|_| self.can_repeat(&first.result)).cloned()
    }

    /// Combines two runs into one result. The first run has shown the finding `suspect`.
    fn combine_attempts(&self, first: CaseAttempt, second: CaseAttempt, suspect: &CaseFinding) -> CaseResult {
        let was_stalled = self.was_stalled(&first);
        let is_failure = suspect.verdict == CaseVerdict::Failed;
        let is_lost = self.blocked.borrow().is_some();
        let is_worker = first.result.case.role == CheckedRole::Worker;
        if second.result.has_finding(suspect) {
            return match second.result.verdict >= first.result.verdict {
                _ if was_stalled && self.was_stalled(&second) => second.result.undecided(suspect, "machine-busy"),
                true => second.result,
                false => first.result,
            };
        }
        if is_lost || second.result.verdict == CaseVerdict::NotReached {
            // The first run may have crashed the program, or used up its tasks.
            let has_stopped = is_lost && (is_worker || second.result.verdict == CaseVerdict::Failed);
            return match is_failure {
                _ if first.gave_up_early && !is_lost => second.result,
                _ if was_stalled => first.result.undecided(suspect, "machine-busy"),
                false if has_stopped && second.result.verdict == CaseVerdict::Failed => second.result,
                true if !has_stopped
                    && (!first.was_clean || first.had_short_timeout && is_among(TIMING_SENSITIVE, suspect)) =>
                {
                    first.result.undecided(suspect, "not-repeated")
                }
                _ => first.result,
            };
        }
        let is_explained = (first.stall >= SHORT_DELAY || !first.was_clean) && !is_among(INTERMITTENT, suspect);
        if !first.had_short_timeout && (second.result.verdict == CaseVerdict::Failed || is_failure && !is_explained) {
            return first.result.undecided(suspect, "unsteady");
        }
        second.result
    }

    /// The sequence number of the current rerun, or 0 during a first run.
    pub(super) fn repeat_number(&self) -> u32 {
        if self.retry_state.is_second_run.get() { self.retry_state.repeats.get() } else { 0 }
    }

    /// Returns the key set for the next message to the master, and counts uses of the official one.
    pub(super) fn keys(&self) -> KeySet {
        let plain_messages = &self.retry_state.plain_messages;
        plain_messages.set(plain_messages.get() + u32::from(self.keys.get() == KeySet::Official));
        self.keys.get()
    }

    /// Waits for an action that the master takes on its own initiative. A first run gives up after `short`, because the
    /// master may need the extended keys; the case is then rerun with them.
    pub(super) fn await_master_action<T>(
        &self,
        short: Duration,
        attempt: impl FnMut() -> CaseOutcome<Option<T>>,
    ) -> CaseOutcome<Option<T>> {
        let CaseRetryState { is_second_run, aborted_waits, .. } = &self.retry_state;
        let is_cut = self.keys.get() == KeySet::Official && !is_second_run.get();
        let found = poll_until(if is_cut { short.min(self.options.wait) } else { self.options.wait }, attempt)?;
        aborted_waits.set(aborted_waits.get() + u32::from(is_cut && found.is_none()));
        Ok(found)
    }

    /// Restores the full timeout for every kind of request.
    pub(super) fn reset_timeouts(&self) {
        self.retry_state.ignored.take();
    }

    /// A shortened timeout for an answer that is unlikely to arrive. Any resulting failure is confirmed with the full
    /// timeout.
    pub(super) fn short_wait(&self) -> Duration {
        let CaseRetryState { slowest_answer, shortened_waits, .. } = &self.retry_state;
        shortened_waits.set(shortened_waits.get() + 1);
        self.options.timeout.min((self.options.timeout / 10).max(slowest_answer.get() * 4).max(SHORT_DELAY * 2))
    }

    /// The timeout for a variation of a request that the program has just answered: short in a first run, and the full
    /// timeout in a rerun.
    pub(super) fn repeated_wait(&self) -> Duration {
        if self.retry_state.is_second_run.get() { self.options.timeout } else { self.short_wait() }
    }

    /// Calls `receive` with the timeout for this kind of request, which is shorter if the previous one was ignored.
    pub(super) fn with_adaptive_timeout(
        &self,
        kind: &'static str,
        receive: impl FnOnce(Duration) -> CaseOutcome<Value>,
    ) -> CaseOutcome<Value> {
        let CaseRetryState { ignored, slowest_answer, .. } = &self.retry_state;
        let limit = if ignored.borrow().contains(&kind) { self.short_wait() } else { self.options.timeout };
        let start = Instant::now();
        let answer = receive(limit);
        ignored.borrow_mut().retain(|other| *other != kind);
        match &answer {
            Ok(_) => slowest_answer.set((slowest_answer.get() * 3 / 4).max(start.elapsed())),
            Err(finding) if finding.key == "no-answer" => ignored.borrow_mut().push(kind),
            Err(_) => {}
        }
        answer
    }
}

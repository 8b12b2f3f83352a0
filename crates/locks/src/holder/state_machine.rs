//! Decides when `mutirao lock run` acquires, renews and releases its lease, and when it starts and stops the command.
//! It is a state machine, `(input, now) -> outputs`, without clock, socket or process.
//!
//! ```text
//!                granted, and confirmed if that took long        command ends
//!   Waiting ────────────────────────────────────────> Holding ──────────────────> Releasing ──> Exited
//!      ^                                                 │ no renewal in time, OVER
//!      └── new name ──── Stopping (until all are gone) <─┘
//! ```
//!
//! A candidate that may wait only for a limited time passes that limit to the master, which answers by then with a
//! grant or a refusal. The lease is thus not granted to a process that has already left. The candidate gives up on its
//! own only if no answer comes; its exit then withdraws the request.
//!
//! A *candidate* is a process that competes for the lease, and a *grant* is one acquisition of it. A *tick* is a time
//! at which a schedule is due.

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_cli_support::exit;
use mutirao_cli_support::option_types::DurationArg;
use mutirao_group::HeldLease;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, ErrorCode, Lease, LeaseAction};

use super::limits::StopDeadlines;
use super::requests::{Goal, HedgedAttempt, HedgedRequests, request};
use super::timetable::TickPlanner;
use super::{CandidateAnswer, CandidateConfig, CandidateInput, CandidateOutput, ClockPair, CommandEnd, ProcessExit};

/// How long a node may let a candidate wait for the lease before it answers.
const ACQUIRE_WAIT: Duration = Duration::from_secs(4);

/// Time limit for an answer that does not wait for the lease. It allows for an election.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(6);

/// If a node is silent for this long, another one is asked as well.
const HEDGE_AFTER: Duration = Duration::from_secs(2);

/// Time limit for releasing the lease before the process exits.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);

/// How long to keep waiting for the master's final answer after the time limit for acquiring the lease has passed.
const FINAL_ANSWER_GRACE: Duration = Duration::from_millis(100);

/// The shortest wait that can be requested from a master, because `WAIT_MS` is in whole milliseconds.
const SHORTEST_WAIT: Duration = Duration::from_millis(1);

/// Age at which the list of members is requested again.
const MEMBERS_MAX_AGE: Duration = Duration::from_secs(30);

/// Longest sleep before a tick, since the wall clock may be changed in the meantime.
const MAX_TICK_SLEEP: Duration = Duration::from_secs(5);

/// The hedge delay, after which another node is also asked, is the TTL divided by this and clamped to `HEDGE_RANGE`.
const HEDGE_TTL_DIVISOR: u32 = 15;
const HEDGE_RANGE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// Signals that ask a process to end: HUP, INT, QUIT, TERM.
const TERMINATING_SIGNALS: [i32; 4] = [1, 2, 3, 15];

/// A process that competes for a lease, and runs the command while it holds it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LockCandidate {
    config: CandidateConfig,
    requests: HedgedRequests,
    phase: CandidatePhase,
    /// Number of holder names used so far.
    generation: u64,
    runs: u64,
    /// Exit code, if the process was asked to end.
    pending_exit: Option<u8>,
    /// Last message about waiting or failures, to avoid repeating it.
    last_message: Option<String>,
    /// Last failure of a node.
    last_error: Option<String>,
    members_fetched_at: Option<Time>,
    /// How long the last ACQUIRE asked the node to wait for the lease.
    wait: Duration,
    /// The time limit for obtaining the lease. It applies until the command starts.
    limit: Option<AcquireDeadline>,
    outputs: VecDeque<CandidateOutput>,
}

/// The time limit of a wait for the lease.
#[derive(Clone, Debug, PartialEq, Eq)]
struct AcquireDeadline {
    until: Time,
    /// The earliest time to give up, so that even with a very short time limit a master has a chance to answer once.
    first_answer_by: Time,
    /// The master's latest message about who holds the lease.
    held: Option<String>,
}

impl AcquireDeadline {
    fn new(wait: Duration, now: Time) -> AcquireDeadline {
        AcquireDeadline { until: now + wait, first_answer_by: now + HEDGE_AFTER, held: None }
    }
}

/// Phase of a candidate.
#[derive(Clone, Debug, PartialEq, Eq)]
enum CandidatePhase {
    /// Sending ACQUIRE requests.
    Waiting,
    /// The lease was granted, but the answer came late, so it is renewed before the command starts.
    Confirming { fence: u64 },
    /// Holds the lease.
    Holding(HoldingState),
    /// The lease is lost, but processes of this run still exist.
    Stopping { run: u64, fence: Option<u64>, backstop_at: Option<Time> },
    /// Sending RELEASE requests, after which the process exits with `code`.
    Releasing { until: Time, code: u8 },
    /// The process exits.
    Exited,
}

/// A lease that this process holds.
#[derive(Clone, Debug, PartialEq, Eq)]
struct HoldingState {
    fence: u64,
    lease: HeldLease,
    /// Number of the current run.
    run: Option<u64>,
    /// The deadline for starting the current run. After it, too little of the lease remains, and the watchdog refuses
    /// to start the command.
    start_by: Option<Time>,
    planner: Option<TickPlanner>,
    /// Whether the user was told that runs are suspended until this machine's clock catches up with the last claimed
    /// tick.
    waits_for_clock: bool,
    /// The tick that is being claimed or run.
    tick: Option<u64>,
    /// Processes of the run that cannot be stopped because they have changed their user.
    unstoppable: Option<String>,
}

impl LockCandidate {
    /// Creates a candidate that asks these nodes, at least one. It starts with the first [`CandidateInput::Wake`]. Its
    /// time limit counts from `now`.
    pub(super) fn new(config: CandidateConfig, nodes: Vec<Address>, now: ClockPair) -> LockCandidate {
        let mut candidate = LockCandidate {
            limit: config.wait.map(|wait| AcquireDeadline::new(wait, now.at)),
            config,
            requests: HedgedRequests::new(nodes),
            phase: CandidatePhase::Waiting,
            generation: 0,
            runs: 0,
            pending_exit: None,
            last_message: None,
            last_error: None,
            members_fetched_at: None,
            wait: Duration::ZERO,
            outputs: VecDeque::new(),
        };
        candidate.acquire(Duration::ZERO, now.at);
        candidate
    }

    /// Processes one input.
    pub(super) fn handle(&mut self, input: CandidateInput, now: ClockPair) {
        match input {
            CandidateInput::Wake => {}
            CandidateInput::Answered { request_id, answer } => self.on_answer(request_id, answer, now),
            CandidateInput::Signal { signal, delivered } => self.on_signal(signal, delivered, now),
            CandidateInput::Unstoppable { run, processes } => self.on_unstoppable(run, &processes),
            CandidateInput::Ended { run, end } => self.on_run_ended(run, end, now),
        }
        self.advance(now);
    }

    /// The next requested action. Must be called until it returns `None` after each input.
    pub(super) fn poll_output(&mut self) -> Option<CandidateOutput> {
        self.outputs.pop_front()
    }

    /// Latest time for the next [`CandidateInput::Wake`].
    pub(super) fn deadline(&self, now: ClockPair) -> Option<Time> {
        let own = match &self.phase {
            CandidatePhase::Holding(held) => {
                let limits = StopDeadlines::of(&held.lease, self.config.grace);
                let renewal = (!self.requests.is_active(Goal::Renew)).then(|| held.lease.renew_at());
                let tick = held.planner.as_ref().filter(|_| held.tick.is_none()).map(|planner| {
                    let wait = Duration::from_secs(planner.next()).saturating_sub(now.unix);
                    now.at + wait.min(MAX_TICK_SLEEP)
                });
                renewal.into_iter().chain(tick).chain([limits.term_at]).min()
            }
            CandidatePhase::Stopping { backstop_at, .. } => *backstop_at,
            CandidatePhase::Releasing { until, .. } => Some(*until),
            CandidatePhase::Waiting | CandidatePhase::Confirming { .. } => self.give_up_at(),
            CandidatePhase::Exited => None,
        };
        own.into_iter().chain(self.requests.deadline()).min()
    }

    /// The fencing token and the next tick, while this process holds the lease of a timetable.
    pub(super) fn next_run(&self) -> Option<(u64, u64)> {
        let CandidatePhase::Holding(held) = &self.phase else { return None };
        Some((held.fence, held.planner.as_ref()?.next()))
    }

    /// The known masters, beginning with the last one that answered.
    pub(super) fn nodes(&self) -> Vec<Address> {
        self.requests.nodes_in_order()
    }

    /// When to stop trying to acquire the lease if no final answer arrives. `None` without a time limit.
    fn give_up_at(&self) -> Option<Time> {
        let limit = self.limit.as_ref()?;
        Some(match (&self.phase, &limit.held) {
            (CandidatePhase::Confirming { .. }, _) => limit.until.max(limit.first_answer_by) + HEDGE_AFTER,
            (_, Some(_)) => limit.until + FINAL_ANSWER_GRACE,
            (_, None) => limit.until.max(limit.first_answer_by),
        })
    }

    fn give_up(&mut self, now: ClockPair) {
        let confirming = if let CandidatePhase::Confirming { fence } = self.phase { Some(fence) } else { None };
        let held = self.limit.take().and_then(|limit| limit.held).filter(|_| confirming.is_none());
        // Use a different exit code if the command has already run, so that scripts can tell that it may have done part
        // of its work.
        let code = if held.is_some() && self.runs == 0 { exit::NOT_OBTAINED } else { exit::FAILURE };
        let why = held.or(self.last_error.take()).unwrap_or_else(|| "no master has answered".to_owned());
        let wait = DurationArg(self.config.wait.unwrap_or_default());
        let again = if self.runs == 0 { "" } else { " again" };
        self.print(format!("lock not obtained within {wait}: {why}; the command was not started{again}"));
        match confirming {
            Some(fence) => self.release(fence, code, now),
            None => self.exit(code),
        }
    }

    /// The holder name for the next request. It changes after each grant, because a delayed request with an old name
    /// could still be granted.
    fn holder(&self) -> String {
        format!("{}-{}", self.config.holder, self.generation)
    }

    fn advance(&mut self, now: ClockPair) {
        let is_late = self.give_up_at().is_some_and(|at| at <= now.at);
        match &mut self.phase {
            CandidatePhase::Waiting | CandidatePhase::Confirming { .. } if is_late => self.give_up(now),
            CandidatePhase::Holding(held) => {
                let fence = held.fence;
                let lease = held.lease;
                if now.at >= StopDeadlines::of(&lease, self.config.grace).term_at {
                    let why =
                        self.last_error.take().unwrap_or_else(|| "the lock could not be renewed in time".to_owned());
                    self.on_lease_lost(&why, false, now);
                } else {
                    if now.at >= lease.renew_at() && !self.requests.is_active(Goal::Renew) {
                        self.renew(fence, now.at);
                    }
                    self.claim_due_tick(now);
                }
            }
            CandidatePhase::Stopping { backstop_at, .. } if backstop_at.is_some_and(|at| at <= now.at) => {
                *backstop_at = None;
                self.outputs.push_back(CandidateOutput::Kill);
            }
            CandidatePhase::Releasing { until, code } if *until <= now.at => {
                let code = *code;
                self.print(format!("`{}` could not be released; it becomes free when it expires", self.config.name));
                self.exit(code);
            }
            _ => {}
        }
        if self.phase != CandidatePhase::Exited {
            let due = self.requests.due(now.at);
            self.outputs.extend(due.into_iter().map(CandidateOutput::Ask));
        }
    }

    fn hedge(&self) -> Duration {
        (self.config.ttl / HEDGE_TTL_DIVISOR).clamp(HEDGE_RANGE.0, HEDGE_RANGE.1)
    }

    fn acquire(&mut self, wait: Duration, now: Time) {
        let wait = self.limit.as_ref().map_or(wait, |limit| wait.min(limit.until.since(now)));
        // With a time limit, ask the next master sooner, so that a silent one does not use up the time.
        let silence = if self.limit.is_some() { HEDGE_AFTER / 4 } else { HEDGE_AFTER };
        self.wait = wait;
        let action = LeaseAction::Acquire { holder: self.holder(), ttl: self.config.ttl, wait };
        self.requests.start_goal(
            Goal::Acquire,
            request(&self.config.name, action),
            wait + silence,
            wait + ANSWER_TIMEOUT,
            now,
        );
    }

    fn renew(&mut self, fence: u64, now: Time) {
        let action = LeaseAction::Renew { holder: self.holder(), fence };
        let hedge = self.hedge();
        self.requests.start_goal(Goal::Renew, request(&self.config.name, action), hedge, hedge * 5, now);
    }

    fn release_action(&self, fence: u64) -> Body {
        request(&self.config.name, LeaseAction::Release { holder: self.holder(), fence })
    }

    /// Claims the next tick if it is due.
    fn claim_due_tick(&mut self, now: ClockPair) {
        let holder = self.holder();
        let hedge = self.hedge();
        let CandidatePhase::Holding(held) = &mut self.phase else { return };
        let (Some(planner), None, None, None) = (&mut held.planner, held.tick, held.run, self.pending_exit) else {
            return;
        };
        let name = &self.config.name;
        let Some(tick) = planner.due(now.unix.as_secs()) else {
            if let Some(ahead) = planner.ahead(now.unix.as_secs()).filter(|_| !held.waits_for_clock) {
                held.waits_for_clock = true;
                self.outputs.push_back(CandidateOutput::Print(format!(
                    "the last run was started by a machine whose clock is {ahead} s ahead of this one; waiting until \
                     then, so that nothing runs twice. This clock was set back, or that of an earlier holder was \
                     wrong. To continue now, run `mutirao schedule reset {name}`"
                )));
            }
            return;
        };
        if std::mem::take(&mut held.waits_for_clock) {
            self.outputs.push_back(CandidateOutput::Print(format!("the schedule of `{name}` has resumed")));
        }
        held.tick = Some(tick);
        let action = LeaseAction::Tick { holder, fence: held.fence, tick, back: false };
        self.requests.start_goal(Goal::Tick(tick), request(&self.config.name, action), hedge, hedge * 5, now.at);
    }

    fn run_tick(&mut self, tick: u64, now: ClockPair) {
        let CandidatePhase::Holding(held) = &mut self.phase else { return };
        if let Some(planner) = &mut held.planner {
            planner.on_claimed(tick, now.unix.as_secs());
        }
        self.start(Some(tick), now);
    }

    /// Skips a tick that another holder has claimed.
    fn skip_tick(&mut self, tick: u64, now: ClockPair) {
        let CandidatePhase::Holding(held) = &mut self.phase else { return };
        held.tick = None;
        if let Some(planner) = &mut held.planner {
            planner.on_claimed(tick, now.unix.as_secs());
        }
        self.print(format!("skipping the run due at Unix time {tick}, because another process has already taken it"));
    }

    fn start(&mut self, tick: Option<u64>, now: ClockPair) {
        let holder = self.holder();
        let CandidatePhase::Holding(held) = &mut self.phase else { return };
        let limits = StopDeadlines::of(&held.lease, self.config.grace);
        if now.at >= limits.term_at {
            // Too little of the lease remains to start the command. The lease is about to be given up.
            return;
        }
        self.runs += 1;
        held.start_by = Some(limits.term_at);
        held.run = Some(self.runs);
        let run = self.runs;
        let fence = held.fence;
        self.outputs.push_back(CandidateOutput::Start { run, fence, holder, tick, limits });
    }

    fn print(&mut self, text: String) {
        self.outputs.push_back(CandidateOutput::Print(text));
    }

    fn print_once(&mut self, text: String) {
        if self.last_message.as_ref() != Some(&text) {
            self.last_message = Some(text.clone());
            self.print(text);
        }
    }
}

/// Processes answers: their effect on the lease, and whether they settle a request.
impl LockCandidate {
    fn on_answer(&mut self, number: u64, answer: CandidateAnswer, now: ClockPair) {
        let Some(attempt) = self.requests.take_attempt(number) else { return };
        if attempt.goal == Goal::Release && !matches!(self.phase, CandidatePhase::Releasing { .. }) {
            return;
        }
        match answer {
            CandidateAnswer::Members(members) => self.requests.set_discovered(members),
            // Ignore a failed request for the member list. It is repeated later.
            CandidateAnswer::Failed(_) | CandidateAnswer::Refused(..) if attempt.goal == Goal::Members => {}
            CandidateAnswer::Refused(code, text) if self.handle_refusal(&attempt, &code, &text, now) => {
                self.on_useful_answer(&attempt.node, now)
            }
            CandidateAnswer::Failed(text) | CandidateAnswer::Refused(_, text) => {
                self.requests.on_failure(&attempt, now.at);
                if self.phase == CandidatePhase::Waiting {
                    self.print_once(format!("{text}; still trying"));
                }
                self.last_error = Some(text);
            }
            CandidateAnswer::Lease(lease) => {
                self.on_useful_answer(&attempt.node, now);
                self.on_lease_answer(attempt.goal, attempt.sent, &lease, now);
            }
        }
    }

    /// Handles a useful answer: prefers this node, and sometimes requests the members of the group.
    fn on_useful_answer(&mut self, node: &Address, now: ClockPair) {
        self.requests.prefer(node);
        self.last_error = None;
        if self.phase != CandidatePhase::Exited
            && self.members_fetched_at.is_none_or(|at| now.at.since(at) >= MEMBERS_MAX_AGE)
        {
            self.members_fetched_at = Some(now.at);
            let request = self.requests.single_request(Goal::Members, Body::MembersQuestion, ANSWER_TIMEOUT, now.at);
            self.outputs.push_back(CandidateOutput::Ask(request));
        }
    }

    /// Handles a refusal, and returns whether it is final. If not, another node may give a better answer.
    fn handle_refusal(&mut self, attempt: &HedgedAttempt, code: &ErrorCode, text: &str, now: ClockPair) -> bool {
        let goal = attempt.goal;
        match (goal, code) {
            (Goal::Acquire, ErrorCode::Held) if self.phase == CandidatePhase::Waiting => {
                if let Some(limit) = &mut self.limit {
                    limit.held = Some(text.to_owned());
                    if limit.until.since(now.at) < SHORTEST_WAIT {
                        self.give_up(now);
                        return true;
                    }
                }
                self.print_once(format!("waiting: {text}"));
                // If the node did not wait as requested, pause before asking again.
                if !self.wait.is_zero() && now.at.since(attempt.sent) < self.wait / 4 {
                    self.requests.on_failure(attempt, now.at);
                } else {
                    self.acquire(ACQUIRE_WAIT, now.at);
                }
            }
            (Goal::Acquire, ErrorCode::Held) => {}
            (_, ErrorCode::BadField | ErrorCode::MissingField) => {
                self.print(format!("error: {text}"));
                self.requests.finish_goal(goal);
                match &self.phase {
                    CandidatePhase::Waiting | CandidatePhase::Releasing { .. } => self.exit(exit::FAILURE),
                    _ => self.on_lease_lost(text, true, now),
                }
            }
            // Exit on an authorisation error only while waiting for the lease. A holder continues until its lease
            // expires, because its access token may be replaced by a valid one before then.
            (_, ErrorCode::Unauthorized | ErrorCode::Forbidden) if self.phase == CandidatePhase::Waiting => {
                self.print(format!("error: {text}"));
                self.exit(exit::FAILURE);
            }
            (Goal::Release, ErrorCode::Over) => self.on_released(),
            (Goal::Renew | Goal::Tick(_), ErrorCode::Over) => match &self.phase {
                CandidatePhase::Confirming { .. } => self.restart(None, now),
                CandidatePhase::Holding(_) => self.on_lease_lost(text, true, now),
                _ => {}
            },
            // Another request for this tick has already succeeded.
            (Goal::Tick(_), ErrorCode::Claimed) if !self.requests.is_active(goal) => {}
            (Goal::Tick(tick), ErrorCode::Claimed) => {
                // Only the lease holder can claim a tick. If this was a repeated request, an earlier one may have
                // succeeded and its answer been lost, so treat the claim as this process's own.
                let ours = self.requests.attempts(goal) > 1;
                self.requests.finish_goal(goal);
                if ours { self.run_tick(tick, now) } else { self.skip_tick(tick, now) }
            }
            _ => return false,
        }
        true
    }

    /// Processes a successful answer about the lease.
    fn on_lease_answer(&mut self, goal: Goal, sent: Time, lease: &Lease, now: ClockPair) {
        let ours = lease.holder.as_deref() == Some(self.holder().as_str());
        match (goal, &mut self.phase) {
            (Goal::Acquire, CandidatePhase::Waiting) if ours => {
                self.requests.finish_goal(goal);
                let held = HeldLease::new(sent, lease.ttl);
                if now.at < held.renew_at() {
                    return self.hold(held, lease, now);
                }
                self.phase = CandidatePhase::Confirming { fence: lease.fence };
                self.renew(lease.fence, now.at);
            }
            (Goal::Renew, CandidatePhase::Confirming { fence }) if ours && lease.fence == *fence => {
                self.requests.finish_goal(goal);
                let held = HeldLease::new(sent, lease.ttl);
                if now.at < held.renew_at() { self.hold(held, lease, now) } else { self.renew(lease.fence, now.at) }
            }
            (Goal::Renew, CandidatePhase::Holding(held)) if ours && lease.fence == held.fence => {
                held.lease.renewed(sent, lease.ttl, now.at);
                if let Some(planner) = &mut held.planner {
                    planner.on_renewed(lease.tick, now.unix.as_secs());
                }
                let renewed = held.lease;
                let runs = held.run.is_some();
                if now.at < renewed.renew_at() {
                    self.requests.finish_goal(goal);
                }
                if runs {
                    self.outputs.push_back(CandidateOutput::Extend(StopDeadlines::of(&renewed, self.config.grace)));
                }
            }
            (Goal::Tick(tick), CandidatePhase::Holding(_)) if self.requests.is_active(goal) => {
                self.requests.finish_goal(goal);
                self.run_tick(tick, now);
            }
            (Goal::Release, CandidatePhase::Releasing { .. }) => self.on_released(),
            _ => {}
        }
    }

    fn hold(&mut self, held: HeldLease, lease: &Lease, now: ClockPair) {
        if self.last_message.take().is_some() {
            self.print(format!("obtained the lock `{}` (fencing token {})", self.config.name, lease.fence));
        }
        let unix = now.unix.as_secs();
        self.limit = None;
        let timetable = self.config.timetable.clone();
        let planner = timetable.map(|(schedule, missed)| TickPlanner::new(schedule, missed, lease.tick, unix));
        let is_scheduled = planner.is_some();
        self.phase = CandidatePhase::Holding(HoldingState {
            fence: lease.fence,
            lease: held,
            run: None,
            planner,
            waits_for_clock: false,
            tick: None,
            unstoppable: None,
            start_by: None,
        });
        if !is_scheduled {
            self.start(None, now);
        }
    }
}

/// Handles the end of the lease, of the command, and of the process.
impl LockCandidate {
    /// Handles the loss of the lease. `at_once` means that it may already belong to another holder, so the command is
    /// killed immediately.
    fn on_lease_lost(&mut self, why: &str, at_once: bool, now: ClockPair) {
        let CandidatePhase::Holding(held) = &self.phase else { return };
        let fence = held.fence;
        let run = held.run;
        let limits = StopDeadlines::of(&held.lease, self.config.grace);
        let consequence = match (run, &held.unstoppable) {
            (Some(_), Some(processes)) => format!("; {}", unstoppable_message(processes)),
            (Some(_), None) => "; stopping the command".to_owned(),
            (None, _) => String::new(),
        };
        self.print(format!("lost `{}` (fencing token {fence}): {why}{consequence}", self.config.name));
        let Some(run) = run else { return self.restart(Some(fence), now) };
        let kill_at = if at_once { now.at } else { limits.kill_at };
        self.requests.next_generation();
        self.outputs.push_back(CandidateOutput::Stop { kill_at });
        let backstop_at = if at_once { now.at + limits.backstop_at.since(limits.kill_at) } else { limits.backstop_at };
        // If the lease is certainly lost, it need not be released.
        let fence = (!at_once).then_some(fence);
        self.phase = CandidatePhase::Stopping { run, fence, backstop_at: Some(backstop_at) };
    }

    /// Starts competing for the lease again, with a new holder name, after the command has ended. `fence` is the
    /// fencing token of the previous acquisition, if that may still be valid and so must be released.
    fn restart(&mut self, fence: Option<u64>, now: ClockPair) {
        if let (Some(fence), Some(code)) = (fence, self.pending_exit) {
            return self.release(fence, code, now);
        }
        // Send the release only once. If it gets lost, the lease expires.
        let release = fence.map(|fence| self.release_action(fence));
        self.requests.next_generation();
        if let Some(body) = release {
            let request = self.requests.single_request(Goal::Release, body, ANSWER_TIMEOUT, now.at);
            self.outputs.push_back(CandidateOutput::Ask(request));
        }
        self.generation += 1;
        if let Some(code) = self.pending_exit {
            return self.exit(code);
        }
        self.phase = CandidatePhase::Waiting;
        self.limit = self.limit.take().or(self.config.wait.map(|wait| AcquireDeadline::new(wait, now.at)));
        self.acquire(Duration::ZERO, now.at);
    }

    /// Handles processes that cannot be stopped. The command continues until they end, and the lease stays held as long
    /// as it can be renewed.
    fn on_unstoppable(&mut self, run: u64, processes: &str) {
        let name = self.config.name.clone();
        let text = match &mut self.phase {
            CandidatePhase::Holding(held) if held.run == Some(run) => {
                held.unstoppable = Some(processes.to_owned());
                format!(
                    "warning: process {processes} of the command runs as another user, so it cannot be stopped; `{name}` stays held until it has ended"
                )
            }
            CandidatePhase::Stopping { run: stopping, backstop_at, .. } if *stopping == run => {
                *backstop_at = None;
                unstoppable_message(processes)
            }
            _ => return,
        };
        self.print_once(text);
    }

    fn on_run_ended(&mut self, run: u64, end: CommandEnd, now: ClockPair) {
        match &mut self.phase {
            CandidatePhase::Stopping { run: stopping, fence, .. } if *stopping == run => {
                let fence = *fence;
                self.restart(fence, now);
            }
            CandidatePhase::Holding(held) if held.run == Some(run) => {
                held.run = None;
                held.unstoppable = None;
                let fence = held.fence;
                let tick = held.tick.take();
                if let (Some(planner), Some(tick)) = (&mut held.planner, tick) {
                    planner.on_claimed(tick, now.unix.as_secs());
                }
                if matches!(end, CommandEnd::NotStarted(_)) && held.start_by.is_some_and(|limit| now.at >= limit) {
                    // The command failed to start only because this machine stalled until the lease had nearly expired.
                    // That must not end a schedule, so compete for the lease again instead of exiting.
                    self.print(format!(
                        "lost `{}` (fencing token {fence}) before the command could start",
                        self.config.name
                    ));
                    return self.restart(Some(fence), now);
                }
                self.on_exit_while_holding(fence, tick, end, now);
            }
            _ => {}
        }
    }

    fn on_exit_while_holding(&mut self, fence: u64, tick: Option<u64>, end: CommandEnd, now: ClockPair) {
        let name = self.config.name.clone();
        let what = tick.map_or_else(|| "the command".to_owned(), |tick| format!("tick {tick}"));
        match (end, tick) {
            (CommandEnd::Stopped, _) => {
                self.print(format!(
                    "lost `{name}` (fencing token {fence}): the lock could not be renewed in time; {what} was stopped"
                ));
                self.restart(Some(fence), now);
            }
            (CommandEnd::Exited(how), Some(_)) => {
                if how != ProcessExit::Code(0) {
                    self.print(format!("{what}: {how}"));
                }
                self.release_if_exiting(fence, now);
            }
            (CommandEnd::Exited(how), None) => self.release(fence, how.code(), now),
            (CommandEnd::WatchdogLost, _) => {
                self.print(format!(
                    "{what} was stopped because the mutirao helper that monitored it (its supervisor process) died"
                ));
                if tick.is_some() { self.release_if_exiting(fence, now) } else { self.restart(Some(fence), now) }
            }
            (CommandEnd::NotStarted(why), _) => {
                self.print(format!("error: cannot start {what}: {why}"));
                self.release(fence, exit::FAILURE, now);
            }
        }
    }

    fn release_if_exiting(&mut self, fence: u64, now: ClockPair) {
        if let Some(code) = self.pending_exit {
            self.release(fence, code, now);
        }
    }

    fn on_signal(&mut self, signal: i32, delivered: bool, now: ClockPair) {
        let code = TERMINATING_SIGNALS.contains(&signal).then(|| ProcessExit::Signal(signal).code());
        let (fence, runs) = match &self.phase {
            CandidatePhase::Holding(held) => (Some(held.fence), held.run.is_some()),
            CandidatePhase::Confirming { fence } => (Some(*fence), false),
            CandidatePhase::Stopping { .. } => (None, true),
            _ => (None, false),
        };
        if runs {
            // Only forward the signal, and let the command decide whether and when to exit.
            self.pending_exit = self.pending_exit.or(code);
            if !delivered {
                self.outputs.push_back(CandidateOutput::Forward(signal));
            }
            return;
        }
        let Some(code) = code else { return };
        match (&self.phase, fence) {
            // After a second signal, exit without waiting for the release.
            (CandidatePhase::Releasing { code, .. }, _) => self.exit(*code),
            (_, Some(fence)) => self.release(fence, code, now),
            (_, None) => self.exit(code),
        }
    }

    fn release(&mut self, fence: u64, code: u8, now: ClockPair) {
        let body = self.release_action(fence);
        let hedge = self.hedge();
        self.requests.next_generation();
        self.requests.start_goal(Goal::Release, body, hedge * 5, ANSWER_TIMEOUT, now.at);
        self.phase = CandidatePhase::Releasing { until: now.at + RELEASE_TIMEOUT, code };
    }

    fn on_released(&mut self) {
        if let CandidatePhase::Releasing { code, .. } = self.phase {
            self.exit(code);
        }
    }

    fn exit(&mut self, code: u8) {
        self.phase = CandidatePhase::Exited;
        self.requests.next_generation();
        self.outputs.push_back(CandidateOutput::Exit(code));
    }
}

/// Message about a command that must stop but cannot be stopped.
fn unstoppable_message(processes: &str) -> String {
    format!(
        "process {processes} runs as another user and cannot be stopped, so it KEEPS RUNNING: another holder may \
         start its command at the same time; no new command starts here until that process has ended"
    )
}

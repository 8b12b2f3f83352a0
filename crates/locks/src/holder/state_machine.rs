//! The state machine of `node lock run`. `(input, now) -> outputs`, without clock, socket or process.
//!
//! ```text
//!                granted, and confirmed if that took long        command ends
//!   Waiting ────────────────────────────────────────> Holding ──────────────────> Releasing ──> Over
//!      ^                                                 │ no renewal in time, OVER
//!      └── new name ──── Stopping (until all are gone) <─┘
//! ```
//!
//! A candidate with a time limit lets the master end its wait at that limit. The answer is then either a grant or a
//! refusal, and no grant is left behind. Only if no answer comes does it exit on its own, which withdraws the request.

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_cli_support::exit;
use mutirao_cli_support::option_types::Span;
use mutirao_group::HeldLease;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, ErrorCode, Lease, LeaseAction};

use super::limits::Limits;
use super::requests::{Ask, Goal, Requests, request};
use super::timetable::Timetable;
use super::{Answer, End, Exit, Input, Moment, Output, Plan};

/// How long a node may let a candidate wait for the lease before it answers.
const WAIT: Duration = Duration::from_secs(4);

/// Time limit for an answer that does not wait for the lease. It allows for an election.
const ANSWER: Duration = Duration::from_secs(6);

/// If a node is silent for this long, another one is asked as well.
const SILENCE: Duration = Duration::from_secs(2);

/// Time limit for releasing the lease before the process exits.
const RELEASE: Duration = Duration::from_secs(3);

/// How long after the time limit the master's last answer may come.
const LAST_ANSWER: Duration = Duration::from_millis(100);

/// The unit of `WAIT_MS`: a master cannot wait for less.
const SHORTEST_WAIT: Duration = Duration::from_millis(1);

/// Age at which the list of members is requested again.
const MEMBERS_AGE: Duration = Duration::from_secs(30);

/// Longest sleep before a tick, since the wall clock may be changed in the meantime.
const LOOK_AGAIN: Duration = Duration::from_secs(5);

/// If a node is silent for this fraction of the TTL, within the limits of `HEDGE`, another one is asked as well.
const HEDGES: u32 = 15;
const HEDGE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// Signals that ask a process to end: HUP, INT, QUIT, TERM.
const ENDING: [i32; 4] = [1, 2, 3, 15];

/// State of a candidate; see the module documentation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Candidate {
    plan: Plan,
    asks: Requests,
    phase: Phase,
    /// Number of holder names used so far.
    tenure: u64,
    runs: u64,
    /// Exit code, if the process was asked to end.
    ending: Option<u8>,
    /// Last message about waiting or failures, to avoid repeating it.
    said: Option<String>,
    /// Last failure of a node.
    trouble: Option<String>,
    learnt_at: Option<Time>,
    /// How long the last ACQUIRE asked the node to wait for the lease.
    wait: Duration,
    /// The time limit, while the command has not started under this grant.
    limit: Option<Limit>,
    outputs: VecDeque<Output>,
}

/// The time limit of a wait for the lease.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Limit {
    until: Time,
    /// Even a short limit leaves time for one answer.
    first_answer_by: Time,
    /// Who holds the lease, as a master has said last.
    held: Option<String>,
}

impl Limit {
    fn new(wait: Duration, now: Time) -> Limit {
        Limit { until: now + wait, first_answer_by: now + SILENCE, held: None }
    }
}

/// Phase of a candidate.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Phase {
    /// Pursues ACQUIRE.
    Waiting,
    /// The lease was granted, but the answer came late. Pursues RENEW before it starts the command.
    Confirming { fence: u64 },
    /// Holds the lease.
    Holding(Held),
    /// The lease is lost, but processes of this run still exist.
    Stopping { run: u64, fence: Option<u64>, backstop_at: Option<Time> },
    /// Pursues RELEASE, then exits with the code.
    Releasing { until: Time, code: u8 },
    /// The process exits.
    Over,
}

/// A lease that this process holds.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Held {
    fence: u64,
    lease: HeldLease,
    /// Number of the current run.
    run: Option<u64>,
    /// From this time on, the guard refuses to start the current run.
    start_by: Option<Time>,
    table: Option<Timetable>,
    /// Whether the user was told that the timetable waits for the clock.
    waits_for_clock: bool,
    /// The tick that is being claimed or run.
    tick: Option<u64>,
    /// Processes of the run that cannot be stopped because they have changed their user.
    foreign: Option<String>,
}

impl Candidate {
    /// Creates a candidate that asks these nodes, at least one. It starts with the first [`Input::Wake`]. Its time
    /// limit counts from `now`.
    pub(super) fn new(plan: Plan, nodes: Vec<Address>, now: Moment) -> Candidate {
        let mut candidate = Candidate {
            limit: plan.wait.map(|wait| Limit::new(wait, now.at)),
            plan,
            asks: Requests::new(nodes),
            phase: Phase::Waiting,
            tenure: 0,
            runs: 0,
            ending: None,
            said: None,
            trouble: None,
            learnt_at: None,
            wait: Duration::ZERO,
            outputs: VecDeque::new(),
        };
        candidate.acquire(Duration::ZERO, now.at);
        candidate
    }

    /// Processes one input.
    pub(super) fn handle(&mut self, input: Input, now: Moment) {
        match input {
            Input::Wake => {}
            Input::Answered { ask, answer } => self.answered(ask, answer, now),
            Input::Signal { signal, delivered } => self.signalled(signal, delivered, now),
            Input::Foreign { run, who } => self.foreign(run, &who),
            Input::Ended { run, end } => self.ended(run, end, now),
        }
        self.pass_time(now);
    }

    /// The next requested action. Must be called until it returns `None` after each input.
    pub(super) fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Latest time for the next [`Input::Wake`].
    pub(super) fn deadline(&self, now: Moment) -> Option<Time> {
        let own = match &self.phase {
            Phase::Holding(held) => {
                let limits = Limits::of(&held.lease, self.plan.grace);
                let renewal = (!self.asks.pursues(Goal::Renew)).then(|| held.lease.renew_at());
                let tick = held.table.as_ref().filter(|_| held.tick.is_none()).map(|table| {
                    let wait = Duration::from_secs(table.next()).saturating_sub(now.unix);
                    now.at + wait.min(LOOK_AGAIN)
                });
                renewal.into_iter().chain(tick).chain([limits.term_at]).min()
            }
            Phase::Stopping { backstop_at, .. } => *backstop_at,
            Phase::Releasing { until, .. } => Some(*until),
            Phase::Waiting | Phase::Confirming { .. } => self.give_up_at(),
            Phase::Over => None,
        };
        own.into_iter().chain(self.asks.deadline()).min()
    }

    /// The fence and the next tick, while this process holds the lease of a timetable.
    pub(super) fn next_run(&self) -> Option<(u64, u64)> {
        let Phase::Holding(held) = &self.phase else { return None };
        Some((held.fence, held.table.as_ref()?.next()))
    }

    /// The known masters, beginning with the last one that answered.
    pub(super) fn nodes(&self) -> Vec<Address> {
        self.asks.in_turn()
    }

    /// When to give up without an answer.
    fn give_up_at(&self) -> Option<Time> {
        let limit = self.limit.as_ref()?;
        Some(match (&self.phase, &limit.held) {
            (Phase::Confirming { .. }, _) => limit.until.max(limit.first_answer_by) + SILENCE,
            (_, Some(_)) => limit.until + LAST_ANSWER,
            (_, None) => limit.until.max(limit.first_answer_by),
        })
    }

    fn give_up(&mut self, now: Moment) {
        let confirming = if let Phase::Confirming { fence } = self.phase { Some(fence) } else { None };
        let held = self.limit.take().and_then(|limit| limit.held).filter(|_| confirming.is_none());
        // A command that was stopped may have done part of its work, which scripts must be able to tell.
        let code = if held.is_some() && self.runs == 0 { exit::NOT_OBTAINED } else { exit::FAILURE };
        let why = held.or(self.trouble.take()).unwrap_or_else(|| "no master has answered".to_owned());
        let wait = Span(self.plan.wait.unwrap_or_default());
        let again = if self.runs == 0 { "" } else { " again" };
        self.say(format!("lock not obtained within {wait}: {why}; the command was not started{again}"));
        match confirming {
            Some(fence) => self.release(fence, code, now),
            None => self.exit(code),
        }
    }

    /// Name for the next request. It changes after each grant, because a delayed request with an old name could still
    /// be granted.
    fn holder(&self) -> String {
        format!("{}-{}", self.plan.holder, self.tenure)
    }

    fn pass_time(&mut self, now: Moment) {
        let is_late = self.give_up_at().is_some_and(|at| at <= now.at);
        match &mut self.phase {
            Phase::Waiting | Phase::Confirming { .. } if is_late => self.give_up(now),
            Phase::Holding(held) => {
                let fence = held.fence;
                let lease = held.lease;
                if now.at >= Limits::of(&lease, self.plan.grace).term_at {
                    let why = self.trouble.take().unwrap_or_else(|| "no renewal was answered in time".to_owned());
                    self.lost(&why, false, now);
                } else {
                    if now.at >= lease.renew_at() && !self.asks.pursues(Goal::Renew) {
                        self.renew(fence, now.at);
                    }
                    self.look_at_timetable(now);
                }
            }
            Phase::Stopping { backstop_at, .. } if backstop_at.is_some_and(|at| at <= now.at) => {
                *backstop_at = None;
                self.outputs.push_back(Output::Kill);
            }
            Phase::Releasing { until, code } if *until <= now.at => {
                let code = *code;
                self.say(format!("`{}` could not be released; it becomes free when it expires", self.plan.name));
                self.exit(code);
            }
            _ => {}
        }
        if self.phase != Phase::Over {
            let due = self.asks.due(now.at);
            self.outputs.extend(due.into_iter().map(Output::Ask));
        }
    }

    fn hedge(&self) -> Duration {
        (self.plan.ttl / HEDGES).clamp(HEDGE.0, HEDGE.1)
    }

    fn acquire(&mut self, wait: Duration, now: Time) {
        let wait = self.limit.as_ref().map_or(wait, |limit| wait.min(limit.until.since(now)));
        // With a time limit, a silent master must leave time for the others.
        let silence = if self.limit.is_some() { SILENCE / 4 } else { SILENCE };
        self.wait = wait;
        let action = LeaseAction::Acquire { holder: self.holder(), ttl: self.plan.ttl, wait };
        self.asks.pursue(Goal::Acquire, request(&self.plan.name, action), wait + silence, wait + ANSWER, now);
    }

    fn renew(&mut self, fence: u64, now: Time) {
        let action = LeaseAction::Renew { holder: self.holder(), fence };
        let hedge = self.hedge();
        self.asks.pursue(Goal::Renew, request(&self.plan.name, action), hedge, hedge * 5, now);
    }

    fn release_action(&self, fence: u64) -> Body {
        request(&self.plan.name, LeaseAction::Release { holder: self.holder(), fence })
    }

    /// Claims the next tick if it is due.
    fn look_at_timetable(&mut self, now: Moment) {
        let holder = self.holder();
        let hedge = self.hedge();
        let Phase::Holding(held) = &mut self.phase else { return };
        let (Some(table), None, None, None) = (&mut held.table, held.tick, held.run, self.ending) else { return };
        let name = &self.plan.name;
        let Some(tick) = table.due(now.unix.as_secs()) else {
            if let Some(ahead) = table.ahead(now.unix.as_secs()).filter(|_| !held.waits_for_clock) {
                held.waits_for_clock = true;
                self.outputs.push_back(Output::Say(format!(
                    "the last tick was claimed by a clock that is {ahead} s ahead of this one; waiting until then, so that \
                     nothing runs twice. This clock was set back, or that of an earlier holder was wrong. To go on at \
                     once, run `node schedule reset {name}`"
                )));
            }
            return;
        };
        if std::mem::take(&mut held.waits_for_clock) {
            self.outputs.push_back(Output::Say(format!("the schedule of `{name}` goes on")));
        }
        held.tick = Some(tick);
        let action = LeaseAction::Tick { holder, fence: held.fence, tick, back: false };
        self.asks.pursue(Goal::Tick(tick), request(&self.plan.name, action), hedge, hedge * 5, now.at);
    }

    fn run_tick(&mut self, tick: u64, now: Moment) {
        let Phase::Holding(held) = &mut self.phase else { return };
        if let Some(table) = &mut held.table {
            table.claimed(tick, now.unix.as_secs());
        }
        self.start(Some(tick), now);
    }

    /// Skips a tick that another holder has claimed.
    fn leave_tick(&mut self, tick: u64, now: Moment) {
        let Phase::Holding(held) = &mut self.phase else { return };
        held.tick = None;
        if let Some(table) = &mut held.table {
            table.claimed(tick, now.unix.as_secs());
        }
        self.say(format!("tick {tick} was claimed by another holder; skipping it"));
    }

    fn start(&mut self, tick: Option<u64>, now: Moment) {
        let holder = self.holder();
        let Phase::Holding(held) = &mut self.phase else { return };
        let limits = Limits::of(&held.lease, self.plan.grace);
        if now.at >= limits.term_at {
            // The remaining time is too short. The lease is about to be given up.
            return;
        }
        self.runs += 1;
        held.start_by = Some(limits.term_at);
        held.run = Some(self.runs);
        let run = self.runs;
        let fence = held.fence;
        self.outputs.push_back(Output::Start { run, fence, holder, tick, limits });
    }

    fn say(&mut self, text: String) {
        self.outputs.push_back(Output::Say(text));
    }

    fn say_once(&mut self, text: String) {
        if self.said.as_ref() != Some(&text) {
            self.said = Some(text.clone());
            self.say(text);
        }
    }
}

/// Processes answers: their effect on the lease, and whether they settle a request.
impl Candidate {
    fn answered(&mut self, number: u64, answer: Answer, now: Moment) {
        let Some(ask) = self.asks.answered(number) else { return };
        if ask.goal == Goal::Release && !matches!(self.phase, Phase::Releasing { .. }) {
            return;
        }
        match answer {
            Answer::Members(members) => self.asks.learn(members),
            // The list of members is requested again later.
            Answer::Nothing(_) | Answer::Refused(..) if ask.goal == Goal::Members => {}
            Answer::Refused(code, text) if self.settled(&ask, &code, &text, now) => self.served(&ask.node, now),
            Answer::Nothing(text) | Answer::Refused(_, text) => {
                self.asks.trouble(&ask, now.at);
                if self.phase == Phase::Waiting {
                    self.say_once(format!("{text}; still trying"));
                }
                self.trouble = Some(text);
            }
            Answer::Lease(lease) => {
                self.served(&ask.node, now);
                self.granted(ask.goal, ask.sent, &lease, now);
            }
        }
    }

    /// Handles a useful answer: prefers this node, and sometimes requests the members of the group.
    fn served(&mut self, node: &Address, now: Moment) {
        self.asks.prefer(node);
        self.trouble = None;
        if self.phase != Phase::Over && self.learnt_at.is_none_or(|at| now.at.since(at) >= MEMBERS_AGE) {
            self.learnt_at = Some(now.at);
            let question = self.asks.once(Goal::Members, Body::MembersQuestion, ANSWER, now.at);
            self.outputs.push_back(Output::Ask(question));
        }
    }

    /// Whether a refusal is a final answer. If not, another node may give a better one.
    fn settled(&mut self, ask: &Ask, code: &ErrorCode, text: &str, now: Moment) -> bool {
        let goal = ask.goal;
        match (goal, code) {
            (Goal::Acquire, ErrorCode::Held) if self.phase == Phase::Waiting => {
                if let Some(limit) = &mut self.limit {
                    limit.held = Some(text.to_owned());
                    if limit.until.since(now.at) < SHORTEST_WAIT {
                        self.give_up(now);
                        return true;
                    }
                }
                self.say_once(format!("waiting: {text}"));
                // If the node did not wait as requested, pause before asking again.
                if !self.wait.is_zero() && now.at.since(ask.sent) < self.wait / 4 {
                    self.asks.trouble(ask, now.at);
                } else {
                    self.acquire(WAIT, now.at);
                }
            }
            (Goal::Acquire, ErrorCode::Held) => {}
            (_, ErrorCode::BadField | ErrorCode::MissingField) => {
                self.say(format!("error: {text}"));
                self.asks.settle(goal);
                match &self.phase {
                    Phase::Waiting | Phase::Releasing { .. } => self.exit(exit::FAILURE),
                    _ => self.lost(text, true, now),
                }
            }
            // A holder goes on until its lease ends, since its token may be replaced in time.
            (_, ErrorCode::Unauthorized | ErrorCode::Forbidden) if self.phase == Phase::Waiting => {
                self.say(format!("error: {text}"));
                self.exit(exit::FAILURE);
            }
            (Goal::Release, ErrorCode::Over) => self.released(),
            (Goal::Renew | Goal::Tick(_), ErrorCode::Over) => match &self.phase {
                Phase::Confirming { .. } => self.again(None, now),
                Phase::Holding(_) => self.lost(text, true, now),
                _ => {}
            },
            // Another request for this tick has already succeeded.
            (Goal::Tick(_), ErrorCode::Claimed) if !self.asks.pursues(goal) => {}
            (Goal::Tick(tick), ErrorCode::Claimed) => {
                // Only the holder can claim. If an earlier answer was lost, this process may have claimed the tick
                // itself.
                let ours = self.asks.asked(goal) > 1;
                self.asks.settle(goal);
                if ours { self.run_tick(tick, now) } else { self.leave_tick(tick, now) }
            }
            _ => return false,
        }
        true
    }

    /// Processes a successful answer about the lease.
    fn granted(&mut self, goal: Goal, sent: Time, lease: &Lease, now: Moment) {
        let ours = lease.holder.as_deref() == Some(self.holder().as_str());
        match (goal, &mut self.phase) {
            (Goal::Acquire, Phase::Waiting) if ours => {
                self.asks.settle(goal);
                let held = HeldLease::new(sent, lease.ttl);
                if now.at < held.renew_at() {
                    return self.hold(held, lease, now);
                }
                self.phase = Phase::Confirming { fence: lease.fence };
                self.renew(lease.fence, now.at);
            }
            (Goal::Renew, Phase::Confirming { fence }) if ours && lease.fence == *fence => {
                self.asks.settle(goal);
                let held = HeldLease::new(sent, lease.ttl);
                if now.at < held.renew_at() { self.hold(held, lease, now) } else { self.renew(lease.fence, now.at) }
            }
            (Goal::Renew, Phase::Holding(held)) if ours && lease.fence == held.fence => {
                held.lease.renewed(sent, lease.ttl, now.at);
                if let Some(table) = &mut held.table {
                    table.renewed(lease.tick, now.unix.as_secs());
                }
                let renewed = held.lease;
                let runs = held.run.is_some();
                if now.at < renewed.renew_at() {
                    self.asks.settle(goal);
                }
                if runs {
                    self.outputs.push_back(Output::Extend(Limits::of(&renewed, self.plan.grace)));
                }
            }
            (Goal::Tick(tick), Phase::Holding(_)) if self.asks.pursues(goal) => {
                self.asks.settle(goal);
                self.run_tick(tick, now);
            }
            (Goal::Release, Phase::Releasing { .. }) => self.released(),
            _ => {}
        }
    }

    fn hold(&mut self, held: HeldLease, lease: &Lease, now: Moment) {
        if self.said.take().is_some() {
            self.say(format!("holds `{}` with fence {}", self.plan.name, lease.fence));
        }
        let unix = now.unix.as_secs();
        self.limit = None;
        let timetable = self.plan.timetable.clone();
        let table = timetable.map(|(schedule, missed)| Timetable::new(schedule, missed, lease.tick, unix));
        let is_table = table.is_some();
        self.phase = Phase::Holding(Held {
            fence: lease.fence,
            lease: held,
            run: None,
            table,
            waits_for_clock: false,
            tick: None,
            foreign: None,
            start_by: None,
        });
        if !is_table {
            self.start(None, now);
        }
    }
}

/// Handles the end of the lease, of the command, and of the process.
impl Candidate {
    /// Handles the loss of the lease. `at_once`: it may already belong to another holder.
    fn lost(&mut self, why: &str, at_once: bool, now: Moment) {
        let Phase::Holding(held) = &self.phase else { return };
        let fence = held.fence;
        let run = held.run;
        let limits = Limits::of(&held.lease, self.plan.grace);
        let consequence = match (run, &held.foreign) {
            (Some(_), Some(who)) => format!("; {}", runs_on(who)),
            (Some(_), None) => "; stopping the command".to_owned(),
            (None, _) => String::new(),
        };
        self.say(format!("lost `{}` (fence {fence}): {why}{consequence}", self.plan.name));
        let Some(run) = run else { return self.again(Some(fence), now) };
        let kill_at = if at_once { now.at } else { limits.kill_at };
        self.asks.next_tenure();
        self.outputs.push_back(Output::Stop { kill_at });
        let backstop_at = if at_once { now.at + limits.backstop_at.since(limits.kill_at) } else { limits.backstop_at };
        // If the lease is certainly lost, it need not be released.
        let fence = (!at_once).then_some(fence);
        self.phase = Phase::Stopping { run, fence, backstop_at: Some(backstop_at) };
    }

    /// Becomes a candidate again, with a new holder name, after the command has ended. `fence`: the grant to release,
    /// if it may still be valid.
    fn again(&mut self, fence: Option<u64>, now: Moment) {
        if let (Some(fence), Some(code)) = (fence, self.ending) {
            return self.release(fence, code, now);
        }
        // Send the release only once. If it gets lost, the lease expires.
        let release = fence.map(|fence| self.release_action(fence));
        self.asks.next_tenure();
        if let Some(body) = release {
            let question = self.asks.once(Goal::Release, body, ANSWER, now.at);
            self.outputs.push_back(Output::Ask(question));
        }
        self.tenure += 1;
        if let Some(code) = self.ending {
            return self.exit(code);
        }
        self.phase = Phase::Waiting;
        self.limit = self.limit.take().or(self.plan.wait.map(|wait| Limit::new(wait, now.at)));
        self.acquire(Duration::ZERO, now.at);
    }

    /// Handles processes that cannot be stopped. The command continues until they end, and the lease stays held as long
    /// as it can be renewed.
    fn foreign(&mut self, run: u64, who: &str) {
        let name = self.plan.name.clone();
        let text = match &mut self.phase {
            Phase::Holding(held) if held.run == Some(run) => {
                held.foreign = Some(who.to_owned());
                format!(
                    "warning: process {who} of the command runs as another user, so it cannot be stopped; `{name}` stays held until it has ended"
                )
            }
            Phase::Stopping { run: stopping, backstop_at, .. } if *stopping == run => {
                *backstop_at = None;
                runs_on(who)
            }
            _ => return,
        };
        self.say_once(text);
    }

    fn ended(&mut self, run: u64, end: End, now: Moment) {
        match &mut self.phase {
            Phase::Stopping { run: stopping, fence, .. } if *stopping == run => {
                let fence = *fence;
                self.again(fence, now);
            }
            Phase::Holding(held) if held.run == Some(run) => {
                held.run = None;
                held.foreign = None;
                let fence = held.fence;
                let tick = held.tick.take();
                if let (Some(table), Some(tick)) = (&mut held.table, tick) {
                    table.claimed(tick, now.unix.as_secs());
                }
                if matches!(end, End::NotStarted(_)) && held.start_by.is_some_and(|limit| now.at >= limit) {
                    // A stall of this machine is no fault of the command, so it must not end a schedule.
                    self.say(format!("lost `{}` (fence {fence}) before the command could start", self.plan.name));
                    return self.again(Some(fence), now);
                }
                self.ended_while_holding(fence, tick, end, now);
            }
            _ => {}
        }
    }

    fn ended_while_holding(&mut self, fence: u64, tick: Option<u64>, end: End, now: Moment) {
        let name = self.plan.name.clone();
        let what = tick.map_or_else(|| "the command".to_owned(), |tick| format!("tick {tick}"));
        match (end, tick) {
            (End::Stopped, _) => {
                self.say(format!("lost `{name}` (fence {fence}): no renewal was answered in time; {what} was stopped"));
                self.again(Some(fence), now);
            }
            (End::Itself(how), Some(_)) => {
                if how != Exit::Code(0) {
                    self.say(format!("{what}: {how}"));
                }
                self.end_if_asked(fence, now);
            }
            (End::Itself(how), None) => self.release(fence, how.code(), now),
            (End::GuardLost, _) => {
                self.say(format!("{what} was stopped because its guard process died"));
                if tick.is_some() { self.end_if_asked(fence, now) } else { self.again(Some(fence), now) }
            }
            (End::NotStarted(why), _) => {
                self.say(format!("error: cannot start {what}: {why}"));
                self.release(fence, exit::FAILURE, now);
            }
        }
    }

    fn end_if_asked(&mut self, fence: u64, now: Moment) {
        if let Some(code) = self.ending {
            self.release(fence, code, now);
        }
    }

    fn signalled(&mut self, signal: i32, delivered: bool, now: Moment) {
        let code = ENDING.contains(&signal).then(|| Exit::Signal(signal).code());
        let (fence, runs) = match &self.phase {
            Phase::Holding(held) => (Some(held.fence), held.run.is_some()),
            Phase::Confirming { fence } => (Some(*fence), false),
            Phase::Stopping { .. } => (None, true),
            _ => (None, false),
        };
        if runs {
            // The command decides whether and when it ends.
            self.ending = self.ending.or(code);
            if !delivered {
                self.outputs.push_back(Output::Pass(signal));
            }
            return;
        }
        let Some(code) = code else { return };
        match (&self.phase, fence) {
            // A second signal does not wait for the release.
            (Phase::Releasing { code, .. }, _) => self.exit(*code),
            (_, Some(fence)) => self.release(fence, code, now),
            (_, None) => self.exit(code),
        }
    }

    fn release(&mut self, fence: u64, code: u8, now: Moment) {
        let body = self.release_action(fence);
        let hedge = self.hedge();
        self.asks.next_tenure();
        self.asks.pursue(Goal::Release, body, hedge * 5, ANSWER, now.at);
        self.phase = Phase::Releasing { until: now.at + RELEASE, code };
    }

    fn released(&mut self) {
        if let Phase::Releasing { code, .. } = self.phase {
            self.exit(code);
        }
    }

    fn exit(&mut self, code: u8) {
        self.phase = Phase::Over;
        self.asks.next_tenure();
        self.outputs.push_back(Output::Exit(code));
    }
}

/// Message about a command that must stop but cannot be stopped.
fn runs_on(who: &str) -> String {
    format!(
        "process {who} runs as another user and cannot be stopped, so it KEEPS RUNNING: another holder may start its command at the same time; \
         this process starts nothing until it has ended"
    )
}

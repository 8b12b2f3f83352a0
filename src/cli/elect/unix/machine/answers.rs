//! Processes answers: their effect on the lease, and whether they settle a request.

use super::{ANSWER, Candidate, Held, MEMBERS_AGE, Phase, WAIT};
use crate::cli::elect::unix::limits::Limits;
use crate::cli::elect::unix::requests::{Ask, Goal};
use crate::cli::elect::unix::timetable::Timetable;
use crate::cli::elect::unix::{Answer, Moment, Output};
use crate::cli::exit;
use crate::core::HeldLease;
use crate::time::Time;
use crate::wire::{Address, Body, ErrorCode, Lease};

impl Candidate {
    pub(super) fn answered(&mut self, number: u64, answer: Answer, now: Moment) {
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
        if self.learnt_at.is_none_or(|at| now.at.since(at) >= MEMBERS_AGE) {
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
                let (renewed, runs) = (held.lease, held.run.is_some());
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
        let table = self.plan.every.map(|(every, missed)| Timetable::new(every, missed, lease.tick, unix));
        if let (Some(table), Some((every, _))) = (&table, self.plan.every)
            && table.ahead(unix) > every
        {
            let ahead = table.ahead(unix);
            self.say(format!(
                "the last tick was claimed by a clock that is {ahead} s ahead of this one; waiting until then"
            ));
        }
        let is_table = table.is_some();
        self.phase =
            Phase::Holding(Held { fence: lease.fence, lease: held, run: None, table, tick: None, foreign: None });
        if !is_table {
            self.start(None, now);
        }
    }
}

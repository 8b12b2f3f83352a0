//! Decides from the nodes' answers whether the properties hold, and keeps the story of the run. It does no I/O, and
//! reads no clock.
//!
//! After each fault, a property must begin to hold within three timeouts, and then keep holding for half a timeout. A
//! step lasts at least one timeout, so that the program's own timers fire in it. A property that has failed is not
//! judged again, but the others are.

mod properties;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use self::properties::{ClusterView, REDIRECT_LOOP};
use super::bypass::Bypass;
use super::probe::{AnswerContent, ProbeAnswer, ProbedTask};
use super::schedule::{Conditions, Fault, Roles};
use super::testbed::Breakdown;
use super::{Language, Node, Text};
use crate::check::CaseVerdict;

const TIMEOUTS_TO_RECOVER: u32 = 3;

/// What a run judges, in the order of the report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Property {
    Running,
    Redirect,
    Leader,
    Partition,
    Term,
}

impl Property {
    /// The property's name in reports, which is also the key of its title.
    pub(super) fn id(self) -> &'static str {
        ["RUNNING", "REDIRECT", "LEADER", "PARTITION", "TERM"][self as usize]
    }
}

/// A sentence of the story, and when it happened.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct StoryLine {
    pub(super) at: Duration,
    pub(super) text: Text,
    /// Whether the sentence tells why a property has failed.
    pub(super) is_failure: bool,
}

impl StoryLine {
    pub(super) fn row(&self, language: Language) -> String {
        let mark = if self.is_failure { '>' } else { ' ' };
        format!("  {mark} {:5.1} s  {}\n", self.at.as_secs_f64(), self.text.render(language))
    }
}

/// The verdict on one property.
#[derive(Clone, Debug)]
pub(super) struct PropertyResult {
    pub(super) property: Property,
    pub(super) verdict: CaseVerdict,
    /// For a failure: from the last time that all was well, to the failure. Otherwise at most one explanation.
    pub(super) story: Vec<StoryLine>,
    /// The answers or the output that show the failure.
    pub(super) evidence: Vec<String>,
}

impl PropertyResult {
    /// Whether the nodes have disagreed before any fault, which suggests that they cannot talk to each other.
    pub(super) fn is_failed_first_election(&self) -> bool {
        let disagreements = ["two-leaders", "knows-no-leader", "follows-follower"];
        matches!(&self.story[..], [first, last] if first.text.key == "start" && disagreements.contains(&last.text.key))
    }
}

/// The progress of one property during one step.
#[derive(Clone, Copy, Default)]
struct Recovery {
    /// Since when the property holds without interruption.
    holds_since: Option<Duration>,
    is_decided: bool,
}

#[derive(Default)]
pub(super) struct Judge {
    timeout: Duration,
    view: ClusterView,
    story: Vec<StoryLine>,
    /// The index in `story` of the last line before the current fault.
    episode: usize,
    /// Results that no later step changes.
    results: BTreeMap<Property, PropertyResult>,
    step_began: Duration,
    last_tick: Duration,
    deadline: Duration,
    is_step_over: bool,
    election: Recovery,
    redirects: Recovery,
    /// The last leader that the majority agreed on.
    leader: Option<Node>,
    /// Since when the answers to REDIRECT form a loop.
    loop_since: Option<Duration>,
    has_redirect: bool,
    /// The first node that has claimed to lead each term of each group, and when.
    term_leaders: BTreeMap<(String, u64), (Node, Duration)>,
    split_brain: Option<StoryLine>,
}

impl Judge {
    pub(super) fn new(size: usize, timeout: Duration) -> Judge {
        Judge { timeout, view: ClusterView { size, ..ClusterView::default() }, is_step_over: true, ..Judge::default() }
    }

    pub(super) fn conditions(&self) -> &Conditions {
        &self.view.conditions
    }

    pub(super) fn roles(&self) -> Roles {
        let target = |node| match self.view.content(ProbedTask::Redirect, node) {
            AnswerContent::Target(target) if *target != node => Some(*target),
            _ => None,
        };
        Roles { leader: self.leader, redirect_targets: Node::all(self.view.size).filter_map(target).collect() }
    }

    pub(super) fn is_step_over(&self) -> bool {
        self.is_step_over
    }

    /// Whether further steps can show anything.
    pub(super) fn has_open_properties(&self) -> bool {
        self.is_open(Property::Leader) || self.is_open(Property::Redirect)
    }

    fn is_open(&self, property: Property) -> bool {
        !self.results.contains_key(&property)
    }

    fn is_partitioned(&self) -> bool {
        !self.view.conditions.cut_off.is_empty()
    }

    /// Begins a step, and returns its line of the story.
    pub(super) fn begin(&mut self, fault: &Fault, now: Duration) -> StoryLine {
        if self.view.conditions == Conditions::default() {
            let is_agreement = self.story.last().is_some_and(|line| line.text.key == "agreed");
            self.episode = self.story.len() - usize::from(is_agreement);
        }
        self.view.conditions.apply(fault);
        self.view.answers.clear();
        self.is_step_over = false;
        self.restart_deadline(now);
        self.tell(fault.text(), now)
    }

    /// Gives the program all its time again. Starting up does not count, because it may include compiling.
    pub(super) fn restart_deadline(&mut self, now: Duration) {
        // Delays may exceed a program's timeouts, so only the recovery from them is judged.
        let is_delayed = self.view.conditions.delayed.is_some();
        let recovery = |property| Recovery { holds_since: None, is_decided: is_delayed || !self.is_open(property) };
        [self.election, self.redirects] = [Property::Leader, Property::Redirect].map(recovery);
        self.loop_since = None;
        self.step_began = now;
        self.last_tick = now;
        self.deadline = now + TIMEOUTS_TO_RECOVER * self.timeout;
    }

    /// Takes an answer. Returns a line of the story if it shows two leaders of one term.
    pub(super) fn observe(&mut self, answer: ProbeAnswer) -> Option<StoryLine> {
        let ProbeAnswer { node, task, asked_at, .. } = answer;
        let mut failure = None;
        match &answer.content {
            AnswerContent::Election(view) if view.leader == Some(node) => {
                failure = view.term.clone().and_then(|term| self.claim_term(term, node, asked_at));
            }
            AnswerContent::Election(view) => self.view.followers_name_leader |= view.leader.is_some(),
            AnswerContent::Target(_) | AnswerContent::Unusable(_) => self.has_redirect |= task == ProbedTask::Redirect,
            AnswerContent::Missing | AnswerContent::Rejected(_) => {}
        }
        if asked_at >= self.step_began {
            self.view.answers.insert((task, node), answer);
        }
        failure
    }

    /// Only a node's own claim counts, because a follower may raise its term before it forgets the old leader.
    fn claim_term(&mut self, term: (String, u64), node: Node, at: Duration) -> Option<StoryLine> {
        let number = term.1;
        let (first, first_at) = *self.term_leaders.entry(term).or_insert((node, at));
        if first == node || !self.is_open(Property::Term) {
            return None;
        }
        let claim = StoryLine { at: first_at, text: Text::new("leads-term", &[&first, &number]), is_failure: false };
        let line = self.fail(Property::Term, Text::new("shared-term", &[&node, &number, &first]), Vec::new(), at);
        let story = &mut self.results.get_mut(&Property::Term)?.story;
        story.retain(|line| line.text.key != "agreed");
        story.insert(story.iter().take_while(|line| line.at < first_at && !line.is_failure).count(), claim);
        Some(line)
    }

    /// Records that a node has ended or does not start, and returns that line of the story.
    pub(super) fn break_down(&mut self, breakdown: Breakdown, now: Duration) -> StoryLine {
        self.fail(Property::Running, breakdown.text, breakdown.output, now)
    }

    /// Decides what is due, and returns the new lines of the story.
    pub(super) fn tick(&mut self, bypass: Bypass, now: Duration) -> Vec<StoryLine> {
        let told = self.story.len();
        // If the checker itself got no time, as on a suspended machine, the program may have had none either.
        let gap = now.saturating_sub(std::mem::replace(&mut self.last_tick, now));
        if gap > self.timeout / 5 {
            self.deadline += gap;
        }
        if self.is_partitioned() && matches!(bypass, Bypass::Seen(_)) {
            self.election.is_decided = true;
            self.redirects.is_decided = true;
        }
        if !self.election.is_decided {
            self.judge_election(bypass, now);
        }
        if !self.redirects.is_decided {
            self.judge_redirects(bypass, now);
        }
        self.is_step_over =
            self.election.is_decided && self.redirects.is_decided && now >= self.step_began + self.timeout;
        self.story[told..].to_vec()
    }

    /// Whether answers show that a property has held for long enough, in a step that has lasted long enough.
    fn is_steady(&self, task: ProbedTask, since: Duration) -> bool {
        let end = (since + self.timeout / 2).max(self.step_began + self.timeout);
        self.view.known_until(task).is_some_and(|known| known >= end)
    }

    fn judge_election(&mut self, bypass: Bypass, now: Duration) {
        let mut agreed = self.view.agreed_leader();
        if let Ok(leader) = agreed
            && let Some(earlier) = self.leader.replace(leader)
            && earlier != leader
            && self.election.holds_since.is_some()
        {
            agreed = Err(Text::new("leader-changes", &[&earlier, &leader]));
        }
        match agreed {
            Ok(leader) => {
                let since = *self.election.holds_since.get_or_insert(now);
                if self.is_steady(ProbedTask::Elect, since) {
                    self.election.is_decided = true;
                    self.confirm_leader(leader, since, now);
                }
            }
            Err(_) if now <= self.deadline => self.election.holds_since = None,
            Err(violation) => {
                self.election.is_decided = true;
                let evidence = vec![self.view.summary(ProbedTask::Elect)];
                if !self.is_partitioned() {
                    self.fail(Property::Leader, violation, evidence, now);
                } else if bypass == Bypass::NotSeen && violation.key != "follows-cut-off" {
                    self.fail(Property::Partition, violation, evidence, now);
                } else {
                    // The nodes may have heard each other in a way that the checker cannot see, such as UDP.
                    let line = self.tell(Text::new("maybe-bypassed", &[]), now);
                    self.decide(Property::Partition, CaseVerdict::Undecided, vec![line], evidence);
                }
            }
        }
    }

    fn confirm_leader(&mut self, leader: Node, since: Duration, now: Duration) {
        if !self.is_partitioned() {
            self.tell(Text::new("agreed", &[&leader]), since);
            return;
        }
        self.tell(Text::new("majority-agreed", &[&leader]), since);
        self.decide(Property::Partition, CaseVerdict::Passed, Vec::new(), Vec::new());
        let rival = self.view.conditions.cut_off.iter().copied().find(|node| self.view.claims_to_lead(*node));
        if let Some(rival) = rival
            && self.term_leaders.is_empty()
        {
            self.split_brain = Some(self.tell(Text::new("split-brain", &[&rival, &leader]), now));
        }
    }

    fn judge_redirects(&mut self, bypass: Bypass, now: Duration) {
        let checked = self.view.check_redirects();
        // The nodes answer at different moments, so a change of load can look like a loop for a short time.
        let is_loop = checked.as_ref().is_err_and(|violation| violation.key == REDIRECT_LOOP);
        self.loop_since = is_loop.then(|| self.loop_since.unwrap_or(now));
        if self.loop_since.is_some_and(|since| now < since + self.timeout / 8) {
            return;
        }
        match checked {
            Ok(()) => {
                let since = *self.redirects.holds_since.get_or_insert(now);
                self.redirects.is_decided = self.is_steady(ProbedTask::Redirect, since);
            }
            Err(_) if now <= self.deadline => self.redirects.holds_since = None,
            Err(violation) => {
                self.redirects.is_decided = true;
                if !self.has_redirect {
                    let line = self.tell(Text::new("no-redirect", &[]), now);
                    self.decide(Property::Redirect, CaseVerdict::NotApplicable, vec![line], Vec::new());
                } else if !self.is_partitioned() || bypass == Bypass::NotSeen {
                    self.fail(Property::Redirect, violation, vec![self.view.summary(ProbedTask::Redirect)], now);
                }
            }
        }
    }

    fn tell(&mut self, text: Text, at: Duration) -> StoryLine {
        let line = StoryLine { at, text, is_failure: false };
        self.story.push(line.clone());
        line
    }

    fn fail(&mut self, property: Property, text: Text, evidence: Vec<String>, at: Duration) -> StoryLine {
        let line = StoryLine { at, text, is_failure: true };
        let mut story = Vec::from_iter(self.story[self.episode..].iter().filter(|line| !line.is_failure).cloned());
        story.push(line.clone());
        self.story.push(line.clone());
        self.decide(property, CaseVerdict::Failed, story, evidence);
        line
    }

    fn decide(&mut self, property: Property, verdict: CaseVerdict, story: Vec<StoryLine>, evidence: Vec<String>) {
        self.results.entry(property).or_insert(PropertyResult { property, verdict, story, evidence });
    }

    /// The verdicts on all properties. Unless the schedule `is_complete`, those that have not failed are not reached.
    pub(super) fn finish(mut self, is_complete: bool, bypass: Bypass) -> Vec<PropertyResult> {
        let at = self.last_tick;
        let explained = |text| vec![StoryLine { at, text, is_failure: false }];
        if let Bypass::Seen(node) = bypass {
            self.results.remove(&Property::Partition);
            let story = explained(Text::new("bypassed", &[&node]));
            self.decide(Property::Partition, CaseVerdict::Undecided, story, Vec::new());
        }
        if is_complete && self.term_leaders.is_empty() {
            let story =
                self.split_brain.take().map_or_else(|| explained(Text::new("no-terms", &[])), |line| vec![line]);
            self.decide(Property::Term, CaseVerdict::NotApplicable, story, Vec::new());
        }
        if !is_complete {
            self.decide(
                Property::Running,
                CaseVerdict::NotReached,
                explained(Text::new("incomplete", &[])),
                Vec::new(),
            );
        }
        self.decide(Property::Partition, CaseVerdict::NotReached, Vec::new(), Vec::new());
        for property in [Property::Running, Property::Redirect, Property::Leader, Property::Term] {
            let verdict = if is_complete { CaseVerdict::Passed } else { CaseVerdict::NotReached };
            self.decide(property, verdict, Vec::new(), Vec::new());
        }
        self.results.values().cloned().collect()
    }
}

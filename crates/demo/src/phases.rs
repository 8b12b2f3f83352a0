//! Detects the phases of a loan in the logs of the masters, whose timestamps show when they happened.

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_wire::EventKind;
use mutirao_wire::sentences::shown::worker_of_success;

use crate::plan::{NodeIndex, Rule};

/// Phases of a successful loan, in order. Each rule has some of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Phase {
    /// More jobs wait than the capacity allows.
    Saturated,
    /// The master asks a neighbour for workers.
    Asked,
    /// The neighbour agrees.
    Agreed,
    /// The neighbour redirects its workers.
    Redirected,
    /// The neighbour runs a job of the master on a free slot.
    Lent,
    /// A worker of the neighbour has finished a job.
    Working,
    /// A borrowed slot is not needed any more.
    GivenBack,
    /// The queue is short again.
    Released,
    /// All workers are back at their own masters.
    Home,
}

impl Phase {
    /// The phases of a rule, in order.
    pub(super) fn of(rule: Rule) -> &'static [Phase] {
        match rule {
            Rule::Slots => &[Phase::Lent, Phase::Working, Phase::GivenBack],
            Rule::Threshold => &[
                Phase::Saturated,
                Phase::Asked,
                Phase::Agreed,
                Phase::Redirected,
                Phase::Working,
                Phase::Released,
                Phase::Home,
            ],
        }
    }

    /// Name of the phase in the output.
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Phase::Saturated => "saturated",
            Phase::Asked => "asked",
            Phase::Agreed => "agreed",
            Phase::Redirected => "redirected",
            Phase::Lent => "lent",
            Phase::Working => "working there",
            Phase::GivenBack => "given back",
            Phase::Released => "released",
            Phase::Home => "home again",
        }
    }
}

/// First sign of each phase, in milliseconds since 1970, and the owners of the workers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct PhaseTracker {
    rule: Rule,
    seen: SortedMap<Phase, u64>,
    /// Owner of each worker, by the worker's id.
    homes: SortedMap<String, NodeIndex>,
    /// Whether a worker was seen away from its master. Workers that were only told to go do not count as returned.
    was_away: bool,
    /// Masters whose log has shown no end of a loan since they last lent a worker.
    lenders: SortedSet<NodeIndex>,
}

impl PhaseTracker {
    /// Creates a tracker that sees only the phases of this rule.
    pub(super) fn new(rule: Rule) -> PhaseTracker {
        PhaseTracker { rule, ..PhaseTracker::default() }
    }

    /// Records the owner of a worker.
    pub(super) fn belongs(&mut self, worker: &str, home: NodeIndex) {
        self.homes.entry(worker.to_owned()).or_insert(home);
    }

    /// Whether a worker belongs to a different master. False for unknown workers.
    pub(super) fn is_of_another(&self, worker: &str, master: NodeIndex) -> bool {
        self.homes.get(worker).is_some_and(|home| *home != master)
    }

    /// Processes a log line of a master. Returns the phase if this is its first sign.
    pub(super) fn line(&mut self, master: NodeIndex, text: &str, at: u64) -> Option<Phase> {
        let word = text.split([':', ' ']).next()?;
        let kind = EventKind::ALL.into_iter().find(|kind| kind.as_str() == word)?;
        if kind == EventKind::WorkerLent {
            self.lenders.insert(master);
        } else if matches!(kind, EventKind::WorkerReturned | EventKind::LoanEnded) {
            // On a busy machine, a whole loan can fall between two polls.
            self.was_away |= self.lenders.remove(&master);
        }
        let phase = match kind {
            EventKind::Saturated => Phase::Saturated,
            EventKind::LoanAsked => Phase::Asked,
            // Both masters log this event. The lender does so first.
            EventKind::LoanAccepted if text.contains(" lent to ") => Phase::Agreed,
            EventKind::WorkerLent if self.rule == Rule::Slots => Phase::Lent,
            EventKind::WorkerLent => Phase::Redirected,
            // The borrower logs this even if the lender has died.
            EventKind::WorkerReturned if text.contains(" given back to ") => Phase::GivenBack,
            EventKind::JobEnded if worker_of_success(text).is_some_and(|id| self.is_of_another(id, master)) => {
                Phase::Working
            }
            EventKind::Released => Phase::Released,
            _ => return None,
        };
        self.see(phase, at)
    }

    /// Records that all workers are at their own masters. Returns the phase if this is its first sign. The
    /// phase also needs the return in the log of the lender, which may arrive later than its polled state.
    pub(super) fn all_home(&mut self, at: u64) -> Option<Phase> {
        if self.was_away && self.lenders.is_empty() { self.see(Phase::Home, at) } else { None }
    }

    /// Records that a node has ended, so that nothing more is expected in its log.
    pub(super) fn ended(&mut self, who: NodeIndex) {
        self.lenders.remove(&who);
    }

    /// Records that a worker is away.
    pub(super) fn not_home(&mut self) {
        self.was_away = true;
        self.seen.remove(&Phase::Home);
    }

    fn see(&mut self, phase: Phase, at: u64) -> Option<Phase> {
        if self.seen.contains_key(&phase) || !Phase::of(self.rule).contains(&phase) {
            return None;
        }
        self.seen.insert(phase, at);
        Some(phase)
    }

    /// When a phase was first seen.
    pub(super) fn at(&self, phase: Phase) -> Option<u64> {
        self.seen.get(&phase).copied()
    }

    /// Whether the log has shown the beginning of a loan, but not yet its end.
    pub(super) fn awaits_end(&self) -> bool {
        let (first, last) = match self.rule {
            Rule::Slots => (Phase::Working, Phase::GivenBack),
            Rule::Threshold => (Phase::Saturated, Phase::Released),
        };
        let awaits_return = self.rule == Rule::Threshold && !self.lenders.is_empty();
        awaits_return || (self.at(first).is_some() && self.at(last).is_none())
    }

    /// Milliseconds between two phases, if both were seen.
    pub(super) fn between(&self, from: Phase, to: Phase) -> Option<u64> {
        Some(self.at(to)?.saturating_sub(self.at(from)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DONE: &str = "JOB_ENDED: job 93d0b36c-1-9 (sleep.run) is OK by worker W-4, attempt 1; W-4, borrowed from m2";
    const RETURNED: &str = "WORKER_RETURNED (W-4): W-4: loan a-1 to m1: it is home, after 2.0 s";

    #[test]
    fn each_phase_is_seen_once_by_its_line() {
        let mut story = PhaseTracker::new(Rule::Threshold);
        story.belongs("W-4", NodeIndex(1));
        let lines = [
            ("SATURATED: 111 waiting, above the capacity of 12 for 0.3 s", Phase::Saturated),
            ("LOAN_ASKED (790ef0b8): m2 is asked for 25 workers", Phase::Asked),
            ("LOAN_ACCEPTED (93d0b36c): 2 workers lent to m1", Phase::Agreed),
            ("WORKER_LENT (W-4): W-4 goes to m1", Phase::Redirected),
            (DONE, Phase::Working),
            ("RELEASED: 0 waiting, below the release of 7 for 0.3 s", Phase::Released),
        ];
        for (at, (line, phase)) in (10..).zip(lines) {
            assert_eq!(story.line(NodeIndex(0), line, at), Some(phase));
            assert_eq!(story.line(NodeIndex(0), line, 99), None);
        }
        assert_eq!(story.all_home(19), None, "those that are told to go are still here");
        story.line(NodeIndex(0), RETURNED, 19);
        assert_eq!((story.all_home(20), story.all_home(21)), (Some(Phase::Home), None));
        assert!(Phase::of(Rule::Threshold).iter().all(|phase| story.at(*phase).is_some()));
        assert_eq!(story.between(Phase::Saturated, Phase::Working), Some(4));
        for other in [
            "",
            "LOAN_ACCEPTED (790ef0b8): m2 has promised 2 workers",
            "WORKER_LEFT (W-4): w4: it left",
            "it is SATURATED: no",
            "loan message request_help to m2",
        ] {
            assert_eq!(PhaseTracker::new(Rule::Threshold).line(NodeIndex(0), other, 1), None, "{other}");
        }
    }

    #[test]
    fn a_loan_of_slots_has_its_own_phases() {
        let mut story = PhaseTracker::new(Rule::Slots);
        story.belongs("W-4", NodeIndex(1));
        let lines = [
            ("SATURATED: 111 waiting, above the capacity of 100 for 2 s", None, false),
            ("WORKER_LENT (W-4): free slots of w4 are lent to m1 on loan slots-1", Some(Phase::Lent), false),
            (DONE, Some(Phase::Working), true),
            (
                "WORKER_RETURNED (W-4): the slots of w4 are given back to m2: loan slots-1",
                Some(Phase::GivenBack),
                false,
            ),
        ];
        for (line, phase, awaits_end) in lines {
            assert_eq!((story.line(NodeIndex(0), line, 1), story.awaits_end()), (phase, awaits_end), "{line}");
        }
    }

    #[test]
    fn only_what_workers_of_others_have_done_is_a_sign_that_they_work() {
        let mut story = PhaseTracker::new(Rule::Threshold);
        story.belongs("W-4", NodeIndex(1));
        story.belongs("W-4", NodeIndex(0));
        for (master, line) in [
            (NodeIndex(1), DONE),
            (NodeIndex(0), "JOB_ENDED: job a (sleep.run) is OK by worker W-5, attempt 1"),
            (NodeIndex(0), "JOB_ENDED: job a (sleep.run) is NOK by worker W-4, attempt 1"),
            (NodeIndex(0), "JOB_ENDED: job a (sleep.run) is CANCELLED"),
        ] {
            assert_eq!(story.line(master, line, 1), None, "{line}");
        }
        assert_eq!(story.line(NodeIndex(0), DONE, 1), Some(Phase::Working));
    }

    #[test]
    fn workers_are_home_only_when_their_lender_has_logged_it_or_has_ended() {
        let lender = NodeIndex(1);
        let mut story = PhaseTracker::new(Rule::Threshold);
        story.line(lender, "WORKER_LENT (W-4): W-4 goes to m1", 1);
        story.not_home();
        story.line(NodeIndex(0), "WORKER_RETURNED (W-4): it has gone home", 2);
        assert_eq!((story.all_home(3), story.awaits_end()), (None, true));

        let mut without_lender = story.clone();
        without_lender.ended(lender);
        assert_eq!(without_lender.all_home(4), Some(Phase::Home));

        story.line(lender, RETURNED, 2);
        assert_eq!((story.all_home(4), story.awaits_end()), (Some(Phase::Home), false));
    }

    #[test]
    fn a_worker_that_goes_again_is_not_home_and_comes_home_again() {
        let mut story = PhaseTracker::new(Rule::Threshold);
        story.not_home();
        assert_eq!(story.all_home(2), Some(Phase::Home));
        story.not_home();
        assert_eq!((story.at(Phase::Home), story.all_home(3)), (None, Some(Phase::Home)));
    }
}

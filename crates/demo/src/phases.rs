//! Detects the phases of a loan, and their timing, from the masters' logs.

use std::collections::{BTreeMap, BTreeSet};

use mutirao_wire::EventKind;
use mutirao_wire::log_text::worker_of_success;

use crate::plan::{DemoLendingRule, NodeIndex};

/// The phases of a successful loan, in order. Each lending rule uses a subset of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum DemoPhase {
    /// The number of waiting jobs exceeds the master's capacity.
    Saturated,
    /// The master asks a neighbour for workers.
    Asked,
    /// The neighbour agrees.
    Agreed,
    /// The neighbour redirects its workers.
    Redirected,
    /// The neighbour runs one of the master's jobs on a free slot.
    Lent,
    /// One of the neighbour's workers has finished a job.
    Working,
    /// A borrowed slot is no longer needed and has been returned.
    Returned,
    /// The master's queue is short again, so it is no longer saturated.
    Released,
    /// All workers are back at their own masters.
    Home,
}

impl DemoPhase {
    /// The phases that occur under a lending rule, in order.
    pub(super) fn for_rule(rule: DemoLendingRule) -> &'static [DemoPhase] {
        match rule {
            DemoLendingRule::Slots => &[DemoPhase::Lent, DemoPhase::Working, DemoPhase::Returned],
            DemoLendingRule::Threshold => &[
                DemoPhase::Saturated,
                DemoPhase::Asked,
                DemoPhase::Agreed,
                DemoPhase::Redirected,
                DemoPhase::Working,
                DemoPhase::Released,
                DemoPhase::Home,
            ],
        }
    }

    /// Name of the phase in the output.
    pub(super) fn as_str(self) -> &'static str {
        match self {
            DemoPhase::Saturated => "saturated",
            DemoPhase::Asked => "asked",
            DemoPhase::Agreed => "agreed",
            DemoPhase::Redirected => "redirected",
            DemoPhase::Lent => "lent",
            DemoPhase::Working => "working there",
            DemoPhase::Returned => "given back",
            DemoPhase::Released => "released",
            DemoPhase::Home => "home again",
        }
    }
}

/// Tracks when each phase was first seen, in milliseconds since 1970, and each worker's home master.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct PhaseTracker {
    rule: DemoLendingRule,
    seen: BTreeMap<DemoPhase, u64>,
    /// The home master of each worker, by worker id.
    homes: BTreeMap<String, NodeIndex>,
    /// Whether a worker was actually seen away from its master. A worker that was redirected but never left does not
    /// count as having returned.
    was_away: bool,
    /// The masters that have lent a worker and have not logged the end of that loan yet.
    lenders: BTreeSet<NodeIndex>,
}

impl PhaseTracker {
    /// Creates a tracker for the phases of one lending rule.
    pub(super) fn new(rule: DemoLendingRule) -> PhaseTracker {
        PhaseTracker { rule, ..PhaseTracker::default() }
    }

    /// Records the home master of a worker.
    pub(super) fn set_home(&mut self, worker: &str, home: NodeIndex) {
        self.homes.entry(worker.to_owned()).or_insert(home);
    }

    /// Whether a worker belongs to a different master. False for unknown workers.
    pub(super) fn is_borrowed(&self, worker: &str, master: NodeIndex) -> bool {
        self.homes.get(worker).is_some_and(|home| *home != master)
    }

    /// Processes a master's log line. Returns the loan phase that it shows, unless that phase was seen before.
    pub(super) fn on_log_line(&mut self, master: NodeIndex, text: &str, at: u64) -> Option<DemoPhase> {
        let word = text.split([':', ' ']).next()?;
        let kind = EventKind::ALL.into_iter().find(|kind| kind.as_str() == word)?;
        if kind == EventKind::WorkerLent {
            self.lenders.insert(master);
        } else if matches!(kind, EventKind::WorkerReturned | EventKind::LoanEnded) {
            // If this master had lent a worker, its log line proves that the worker was away. Polling alone could miss
            // that, because on a busy machine a whole loan can fall between two polls.
            self.was_away |= self.lenders.remove(&master);
        }
        let phase = match kind {
            EventKind::Saturated => DemoPhase::Saturated,
            EventKind::LoanAsked => DemoPhase::Asked,
            // Both masters log this event. The lender does so first.
            EventKind::LoanAccepted if text.contains(" lent to ") => DemoPhase::Agreed,
            EventKind::WorkerLent if self.rule == DemoLendingRule::Slots => DemoPhase::Lent,
            EventKind::WorkerLent => DemoPhase::Redirected,
            // The borrower logs this even if the lender has died.
            EventKind::WorkerReturned if text.contains(" given back to ") => DemoPhase::Returned,
            EventKind::JobEnded if worker_of_success(text).is_some_and(|id| self.is_borrowed(id, master)) => {
                DemoPhase::Working
            }
            EventKind::Released => DemoPhase::Released,
            _ => return None,
        };
        self.record(phase, at)
    }

    /// Records that polling shows all workers back at their own masters. Returns the `Home` phase once, and only after
    /// the lenders have also logged the end of their loans, because log lines can lag behind polling.
    pub(super) fn on_all_home(&mut self, at: u64) -> Option<DemoPhase> {
        if self.was_away && self.lenders.is_empty() { self.record(DemoPhase::Home, at) } else { None }
    }

    /// Records that a node has exited, so no more log lines are expected from it.
    pub(super) fn on_node_exit(&mut self, node: NodeIndex) {
        self.lenders.remove(&node);
    }

    /// Records that a worker is away from its home master.
    pub(super) fn on_worker_away(&mut self) {
        self.was_away = true;
        self.seen.remove(&DemoPhase::Home);
    }

    fn record(&mut self, phase: DemoPhase, at: u64) -> Option<DemoPhase> {
        if self.seen.contains_key(&phase) || !DemoPhase::for_rule(self.rule).contains(&phase) {
            return None;
        }
        self.seen.insert(phase, at);
        Some(phase)
    }

    /// When a phase was first seen.
    pub(super) fn seen_at(&self, phase: DemoPhase) -> Option<u64> {
        self.seen.get(&phase).copied()
    }

    /// Whether the log has shown the beginning of a loan, but not yet its end.
    pub(super) fn is_loan_in_progress(&self) -> bool {
        let (first, last) = match self.rule {
            DemoLendingRule::Slots => (DemoPhase::Working, DemoPhase::Returned),
            DemoLendingRule::Threshold => (DemoPhase::Saturated, DemoPhase::Released),
        };
        let awaits_return = self.rule == DemoLendingRule::Threshold && !self.lenders.is_empty();
        awaits_return || (self.seen_at(first).is_some() && self.seen_at(last).is_none())
    }

    /// Milliseconds between two phases, if both were seen.
    pub(super) fn between(&self, from: DemoPhase, to: DemoPhase) -> Option<u64> {
        Some(self.seen_at(to)?.saturating_sub(self.seen_at(from)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DONE: &str = "JOB_ENDED: job 93d0b36c-1-9 (sleep.run) is OK by worker W-4, attempt 1; W-4, borrowed from m2";
    const RETURNED: &str = "WORKER_RETURNED (W-4): W-4: loan a-1 to m1: the worker returned, after 2.0 s";

    #[test]
    fn each_phase_is_detected_once_from_its_log_line() {
        let mut story = PhaseTracker::new(DemoLendingRule::Threshold);
        story.set_home("W-4", NodeIndex(1));
        let lines = [
            ("SATURATED: 111 waiting, above the capacity of 12 for 0.3 s", DemoPhase::Saturated),
            ("LOAN_ASKED (790ef0b8): m2 is asked for 25 workers", DemoPhase::Asked),
            ("LOAN_ACCEPTED (93d0b36c): 2 workers lent to m1", DemoPhase::Agreed),
            ("WORKER_LENT (W-4): W-4 goes to m1", DemoPhase::Redirected),
            (DONE, DemoPhase::Working),
            ("RELEASED: 0 waiting, below the release threshold of 7 for 0.3 s", DemoPhase::Released),
        ];
        for (at, (line, phase)) in (10..).zip(lines) {
            assert_eq!(story.on_log_line(NodeIndex(0), line, at), Some(phase));
            assert_eq!(story.on_log_line(NodeIndex(0), line, 99), None);
        }
        assert_eq!(story.on_all_home(19), None, "those that are told to go are still here");
        story.on_log_line(NodeIndex(0), RETURNED, 19);
        assert_eq!((story.on_all_home(20), story.on_all_home(21)), (Some(DemoPhase::Home), None));
        assert!(DemoPhase::for_rule(DemoLendingRule::Threshold).iter().all(|phase| story.seen_at(*phase).is_some()));
        assert_eq!(story.between(DemoPhase::Saturated, DemoPhase::Working), Some(4));
        for other in [
            "",
            "LOAN_ACCEPTED (790ef0b8): m2 has promised 2 workers",
            "WORKER_LEFT (W-4): w4: it left",
            "it is SATURATED: no",
            "loan message request_help to m2",
        ] {
            assert_eq!(
                PhaseTracker::new(DemoLendingRule::Threshold).on_log_line(NodeIndex(0), other, 1),
                None,
                "{other}"
            );
        }
    }

    #[test]
    fn a_loan_of_slots_has_its_own_phases() {
        let mut story = PhaseTracker::new(DemoLendingRule::Slots);
        story.set_home("W-4", NodeIndex(1));
        let lines = [
            ("SATURATED: 111 waiting, above the capacity of 100 for 2 s", None, false),
            ("WORKER_LENT (W-4): free slots of w4 are lent to m1 on loan slots-1", Some(DemoPhase::Lent), false),
            (DONE, Some(DemoPhase::Working), true),
            (
                "WORKER_RETURNED (W-4): the slots of w4 are given back to m2: loan slots-1",
                Some(DemoPhase::Returned),
                false,
            ),
        ];
        for (line, phase, is_loan_in_progress) in lines {
            assert_eq!(
                (story.on_log_line(NodeIndex(0), line, 1), story.is_loan_in_progress()),
                (phase, is_loan_in_progress),
                "{line}"
            );
        }
    }

    #[test]
    fn only_jobs_done_by_borrowed_workers_start_the_working_phase() {
        let mut story = PhaseTracker::new(DemoLendingRule::Threshold);
        story.set_home("W-4", NodeIndex(1));
        story.set_home("W-4", NodeIndex(0));
        for (master, line) in [
            (NodeIndex(1), DONE),
            (NodeIndex(0), "JOB_ENDED: job a (sleep.run) is OK by worker W-5, attempt 1"),
            (NodeIndex(0), "JOB_ENDED: job a (sleep.run) is NOK by worker W-4, attempt 1"),
            (NodeIndex(0), "JOB_ENDED: job a (sleep.run) is CANCELLED"),
        ] {
            assert_eq!(story.on_log_line(master, line, 1), None, "{line}");
        }
        assert_eq!(story.on_log_line(NodeIndex(0), DONE, 1), Some(DemoPhase::Working));
    }

    #[test]
    fn workers_are_home_only_when_their_lender_has_logged_it_or_has_ended() {
        let lender = NodeIndex(1);
        let mut story = PhaseTracker::new(DemoLendingRule::Threshold);
        story.on_log_line(lender, "WORKER_LENT (W-4): W-4 goes to m1", 1);
        story.on_worker_away();
        story.on_log_line(NodeIndex(0), "WORKER_RETURNED (W-4): the worker returned to its own master", 2);
        assert_eq!((story.on_all_home(3), story.is_loan_in_progress()), (None, true));

        let mut without_lender = story.clone();
        without_lender.on_node_exit(lender);
        assert_eq!(without_lender.on_all_home(4), Some(DemoPhase::Home));

        story.on_log_line(lender, RETURNED, 2);
        assert_eq!((story.on_all_home(4), story.is_loan_in_progress()), (Some(DemoPhase::Home), false));
    }

    #[test]
    fn the_home_phase_repeats_if_a_worker_is_lent_again() {
        let mut story = PhaseTracker::new(DemoLendingRule::Threshold);
        story.on_worker_away();
        assert_eq!(story.on_all_home(2), Some(DemoPhase::Home));
        story.on_worker_away();
        assert_eq!((story.seen_at(DemoPhase::Home), story.on_all_home(3)), (None, Some(DemoPhase::Home)));
    }
}

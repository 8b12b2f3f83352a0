//! The latest ended loans, for display.

use std::collections::VecDeque;
use std::time::Duration;

use super::MAX_SHOWN_ENDED;
use crate::time::Time;
use crate::wire::{LoanState, LoanView};

/// The latest ended loans, oldest first, each with the time of its end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct History(VecDeque<(LoanView, Time)>);

impl History {
    /// Adds an ended loan. `view`: its last state.
    pub(super) fn add(&mut self, mut view: LoanView, reason: &str, now: Time) {
        (view.status, view.lease) = (LoanState::Ended, None);
        reason.clone_into(&mut view.reason);
        self.0.push_back((view, now));
        if self.0.len() > MAX_SHOWN_ENDED {
            self.0.pop_front();
        }
    }

    pub(super) fn views(&self) -> impl Iterator<Item = &LoanView> {
        self.0.iter().map(|(view, _)| view)
    }

    /// The last ended loan that fits, and how long ago it ended.
    pub(super) fn latest(&self, fits: impl Fn(&LoanView) -> bool, now: Time) -> Option<(LoanView, Duration)> {
        let (view, since) = self.0.iter().rev().find(|(view, _)| fits(view))?;
        Some((view.clone(), now.since(*since)))
    }

    pub(super) fn check_invariants(&self) {
        assert!(self.0.len() <= MAX_SHOWN_ENDED);
        assert!(self.0.iter().all(|(view, _)| view.status == LoanState::Ended));
    }
}

//! What users see of loans: the list, the latest ended ones, and a one-sentence explanation of each state.

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_wire::time::Time;
use mutirao_wire::{LOANS_PAGE, LoanId, LoanState, LoanView, LoansAnswer, ServerId};

use super::context::{span, workers};
use super::owner::{obstacle, well};
use super::{Candidate, Counts, Lend, Loans, MAX_SHOWN_ENDED};

/// The latest ended loans, oldest first, each with the time of its end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct History(VecDeque<(LoanView, Time)>);

impl History {
    /// Adds an ended loan. `view`: its last state.
    pub(super) fn add(&mut self, mut view: LoanView, reason: &str, now: Time) {
        view.status = LoanState::Ended;
        view.lease = None;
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

impl Loans {
    /// The answer to `LOANS`. `counts` comes from the farm.
    #[cfg(test)]
    pub fn answer(&self, after: Option<&LoanId>, counts: Counts, now: Time) -> LoansAnswer {
        self.answer_with(Vec::new(), after, counts, now)
    }

    /// The same, with the loans of slots among those of workers.
    pub fn answer_with(&self, slots: Vec<LoanView>, after: Option<&LoanId>, counts: Counts, now: Time) -> LoansAnswer {
        let all = self.owner.views(now).into_iter().chain(self.borrower.views(now)).chain(slots);
        // A loan may have ended as a lent one and go on as a borrowed one, or the reverse. Show the side that goes on.
        let mut listed: SortedMap<LoanId, LoanView> = SortedMap::new();
        for view in all.filter(|view| after.is_none_or(|after| view.loan_id > *after)) {
            let over = |view: &LoanView| view.status == LoanState::Ended;
            if listed.get(&view.loan_id).is_none_or(|before| over(before) || !over(&view)) {
                listed.insert(view.loan_id.clone(), view);
            }
        }
        let more = listed.len() > LOANS_PAGE;
        let Counts { local, lent, borrowed } = counts;
        LoansAnswer {
            server_id: self.ctx.own.server_id.clone(),
            local,
            lent,
            borrowed,
            asks: self.why_asks(now),
            loans: listed.into_values().take(LOANS_PAGE).collect(),
            more,
        }
    }

    /// Why this worker is where it is, and whether it is lent. `candidates`: all of this master's workers that are
    /// here. `None`: nothing is known about the worker.
    pub fn why(&self, worker: &ServerId, candidates: &[Candidate], now: Time) -> Option<String> {
        if let Some(view) = self.views(now).iter().find(|view| view.worker == *worker) {
            return Some(sentence(view));
        }
        if let Some(candidate) = candidates.iter().find(|one| one.worker == *worker) {
            return Some(format!("not lent: {}", not_lent(self, candidate, candidates, now)));
        }
        let (view, ago) = self.ended(|view| view.worker == *worker, now)?;
        let way = way(&view);
        let peer = &view.peer;
        let ago = span(ago);
        Some(format!("not here: its loan {} ({way} {peer}) ended {ago} ago: {}", view.loan_id, view.reason))
    }

    /// The state of this loan, and the reason for it. `None`: it is unknown, or ended long ago.
    pub fn why_loan(&self, loan: &LoanId, now: Time) -> Option<String> {
        if let Some(view) = self.views(now).iter().find(|view| view.loan_id == *loan) {
            return Some(format!("{} is {}", view.worker, sentence(view)));
        }
        let (view, ago) = self.ended(|view| view.loan_id == *loan, now)?;
        Some(format!("over for {}: {} was {} {}: {}", span(ago), view.worker, way(&view), view.peer, view.reason))
    }

    pub(super) fn ended(&self, fits: impl Fn(&LoanView) -> bool, now: Time) -> Option<(LoanView, Duration)> {
        self.owner.over.latest(&fits, now).or_else(|| self.borrower.over.latest(&fits, now))
    }
}

/// Describes a loan: the other master, its age, its state and the reason.
fn sentence(view: &LoanView) -> String {
    let LoanView { peer, loan_id, age, reason, .. } = view;
    let lease = view.lease.map_or("open-ended".to_owned(), |lease| format!("{} of its lease left", span(lease)));
    let status = view.status.as_str();
    format!("{} {peer} for {} on loan {loan_id}, {status}, {lease}: {reason}", way(view), span(*age))
}

fn way(view: &LoanView) -> &'static str {
    if view.out { "lent to" } else { "borrowed from" }
}

fn not_lent(loans: &Loans, candidate: &Candidate, candidates: &[Candidate], now: Time) -> String {
    let config = &loans.ctx.config;
    if let Some(why) = obstacle(candidate, &[]) {
        return format!("it is {why}");
    }
    if config.lend == Lend::Nobody {
        return "this master lends no workers (lend=nobody)".to_owned();
    }
    if loans.borrower.load.saturated {
        return "this master is saturated itself".to_owned();
    }
    if let Some(why) = loans.rests_on().sentence() {
        return why;
    }
    let free: Vec<Candidate> = candidates.iter().filter(|one| !loans.has_lent(&one.worker)).cloned().collect();
    let well = well(&free);
    if well <= config.keep as usize {
        return format!("it is reserved for this master: keep={}, and {} here", config.keep, workers(well));
    }
    let waiting = loans.owner.waiting(now);
    if waiting > 0 {
        let (whom, asks) =
            if waiting == 1 { ("a waiting borrower", "it asks") } else { ("waiting borrowers", "they ask") };
        return format!("it is reserved for {whom}, until {asks} again");
    }
    // The borrower may have been told of its cool-down long ago, so mention it here.
    let cooling = loans.owner.all_cooling(now).next();
    let cooling = cooling.map_or(String::new(), |(who, rest)| format!("; {who} may borrow again in {}", span(rest)));
    match loans.owner.last_asked(now) {
        Some((text, ago)) => format!("the last request was {} ago: {text}{cooling}", span(ago)),
        None => format!("nobody has asked for workers{cooling}"),
    }
}

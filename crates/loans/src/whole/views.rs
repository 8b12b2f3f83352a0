//! The user-facing views of whole-worker loans: the current list, the recently ended loans, and a one-sentence
//! explanation of each state.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mutirao_wire::time::Time;
use mutirao_wire::{LOANS_PAGE, LoanId, LoanState, LoanView, LoansAnswer, ServerId};

use super::context::{format_seconds, format_workers};
use super::lender::{count_healthy, why_unlendable};
use super::{Lend, LendCandidate, LoanCounts, MAX_SHOWN_ENDED, WorkerLoans};

/// The most recently ended loans, oldest first, each with its end time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct LoanHistory(VecDeque<(LoanView, Time)>);

impl LoanHistory {
    /// Adds an ended loan, given its final `view`.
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

    /// The most recently ended loan that matches, and how long ago it ended.
    pub(super) fn latest(&self, matches: impl Fn(&LoanView) -> bool, now: Time) -> Option<(LoanView, Duration)> {
        let (view, since) = self.0.iter().rev().find(|(view, _)| matches(view))?;
        Some((view.clone(), now.since(*since)))
    }

    pub(super) fn check_invariants(&self) {
        assert!(self.0.len() <= MAX_SHOWN_ENDED);
        assert!(self.0.iter().all(|(view, _)| view.status == LoanState::Ended));
    }
}

impl WorkerLoans {
    /// The answer to `LOANS`. `counts` comes from the farm.
    #[cfg(test)]
    pub fn answer(&self, after: Option<&LoanId>, counts: LoanCounts, now: Time) -> LoansAnswer {
        self.answer_with(Vec::new(), after, counts, now)
    }

    /// The answer to `LOANS`, listing the slot loans in `slots` along with the loans of whole workers.
    pub fn answer_with(
        &self,
        slots: Vec<LoanView>,
        after: Option<&LoanId>,
        counts: LoanCounts,
        now: Time,
    ) -> LoansAnswer {
        let all = self.lender.views(now).into_iter().chain(self.borrower.views(now)).chain(slots);
        // A loan may have ended on the lender's side and continue on the borrower's, or the reverse. Show the side that
        // continues.
        let mut listed: BTreeMap<LoanId, LoanView> = BTreeMap::new();
        for view in all.filter(|view| after.is_none_or(|after| view.loan_id > *after)) {
            let has_ended = |view: &LoanView| view.status == LoanState::Ended;
            if listed.get(&view.loan_id).is_none_or(|before| has_ended(before) || !has_ended(&view)) {
                listed.insert(view.loan_id.clone(), view);
            }
        }
        let more = listed.len() > LOANS_PAGE;
        let LoanCounts { local, lent, borrowed } = counts;
        LoansAnswer {
            server_id: self.ctx.own.server_id.clone(),
            local,
            lent,
            borrowed,
            asks: self.describe_borrowing(now),
            loans: listed.into_values().take(LOANS_PAGE).collect(),
            more,
        }
    }

    /// Explains why a worker is or is not on loan. `candidates` are this master's own connected workers. Returns `None`
    /// for an unknown worker.
    pub fn explain_worker(&self, worker: &ServerId, candidates: &[LendCandidate], now: Time) -> Option<String> {
        if let Some(view) = self.views(now).iter().find(|view| view.worker == *worker) {
            return Some(describe(view));
        }
        if let Some(candidate) = candidates.iter().find(|one| one.worker == *worker) {
            return Some(format!("not lent: {}", why_not_lent(self, candidate, candidates, now)));
        }
        let (view, ago) = self.find_ended(|view| view.worker == *worker, now)?;
        let way = direction(&view);
        let peer = &view.peer;
        let ago = format_seconds(ago);
        Some(format!(
            "no longer at this master: its loan {} ({way} {peer}) ended {ago} ago: {}",
            view.loan_id, view.reason
        ))
    }

    /// Explains a loan's state. Returns `None` if the loan is unknown or ended long ago.
    pub fn explain_loan(&self, loan: &LoanId, now: Time) -> Option<String> {
        if let Some(view) = self.views(now).iter().find(|view| view.loan_id == *loan) {
            return Some(format!("{} is {}", view.worker, describe(view)));
        }
        let (view, ago) = self.find_ended(|view| view.loan_id == *loan, now)?;
        Some(format!(
            "finished {} ago: {} was {} {}: {}",
            format_seconds(ago),
            view.worker,
            direction(&view),
            view.peer,
            view.reason
        ))
    }

    pub(super) fn find_ended(&self, matches: impl Fn(&LoanView) -> bool, now: Time) -> Option<(LoanView, Duration)> {
        self.lender.history.latest(&matches, now).or_else(|| self.borrower.history.latest(&matches, now))
    }
}

/// Describes a loan: the other master, its age, its state and the reason.
fn describe(view: &LoanView) -> String {
    let LoanView { peer, loan_id, age, reason, .. } = view;
    let lease =
        view.lease.map_or("open-ended".to_owned(), |lease| format!("{} of its lease left", format_seconds(lease)));
    let status = view.status.as_str();
    format!("{} {peer} for {} on loan {loan_id}, {status}, {lease}: {reason}", direction(view), format_seconds(*age))
}

fn direction(view: &LoanView) -> &'static str {
    if view.out { "lent to" } else { "borrowed from" }
}

fn why_not_lent(loans: &WorkerLoans, candidate: &LendCandidate, candidates: &[LendCandidate], now: Time) -> String {
    let config = &loans.ctx.config;
    if let Some(why) = why_unlendable(candidate, &[]) {
        return format!("it is {why}");
    }
    if config.lend == Lend::Nobody {
        return "this master lends no workers (lend=nobody)".to_owned();
    }
    if loans.borrower.load.saturated {
        return "this master is overloaded".to_owned();
    }
    if let Some(why) = loans.borrowed_counts().refusal_reason() {
        return why;
    }
    let free: Vec<LendCandidate> = candidates.iter().filter(|one| !loans.has_lent(&one.worker)).cloned().collect();
    let healthy = count_healthy(&free);
    if healthy <= config.keep as usize {
        return format!(
            "reserved for this master's own jobs (lending setting keep={}, {} here)",
            config.keep,
            format_workers(healthy)
        );
    }
    let waiting = loans.lender.waiting(now);
    if waiting > 0 {
        let (target, asks) =
            if waiting == 1 { ("a waiting borrower", "it asks") } else { ("waiting borrowers", "they ask") };
        return format!("reserved for {target} until {asks} again");
    }
    // Mention any cooldown separately, because the request that started it may no longer be the last one.
    let cooling = loans.lender.active_cooldowns(now).next();
    let cooling =
        cooling.map_or(String::new(), |(who, rest)| format!("; {who} may borrow again in {}", format_seconds(rest)));
    match loans.lender.last_request(now) {
        Some((text, ago)) => format!("the last request was {} ago: {text}{cooling}", format_seconds(ago)),
        None => format!("no master has asked for workers{cooling}"),
    }
}

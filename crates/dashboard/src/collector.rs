//! Asks each master for its figures, with the tasks that any client has.
//!
//! A round is a chain of requests: [`Collector::begin`] gives the first, and [`Collector::answered`] each further one.
//! A master that does not know a task, as older versions do not, only lacks those figures. Times are those since 1970.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_wire::favours::{Favours, TotalsQuery};
use mutirao_wire::{Body, HistoryQuery, LoadAnswer, LoanView, ServerId, StatsAnswer, WorkerView};

use super::Attendance;
use super::events::Events;
use super::survey::{Findings, Survey};

/// Entries of each list that are fetched from one master.
pub(super) const MAX_LISTED: usize = 1000;

/// The answers of one round.
#[derive(Default)]
pub(super) struct Report {
    /// When the figures of the queue arrived.
    pub(super) time: Duration,
    pub(super) load: Option<LoadAnswer>,
    pub(super) workers: Vec<WorkerView>,
    pub(super) loans: Vec<LoanView>,
    pub(super) favours: Vec<Favours>,
    pub(super) stats: Option<StatsAnswer>,
}

/// The request that a round waits for.
#[derive(Clone, Copy)]
enum Step {
    Load,
    Workers,
    Loans,
    Totals,
    Stats,
    Events,
}

#[derive(Default)]
struct Source {
    round: Option<(Step, Report)>,
    report: Option<Report>,
    /// `SEQ` of the last event that was fetched.
    seen: u64,
    survey: Survey,
}

/// What the masters have answered.
#[derive(Default)]
pub struct Collector {
    /// Whether the masters are those of a lab, which understand the full names of batches.
    pub is_lab: bool,
    /// Who has joined the lab. [`Collector::state`] marks those who are absent.
    pub attendance: Attendance,
    sources: SortedMap<ServerId, Source>,
    pub(super) events: Events,
    /// The names of workers, for the time in which one is on its way and no master lists it.
    pub(super) names: SortedMap<String, String>,
}

impl Collector {
    /// The first request of a new round. `None` if the last round of this master has not ended.
    pub fn begin(&mut self, master: &ServerId) -> Option<Body> {
        let round = &mut self.sources.entry(master.clone()).or_default().round;
        round.is_none().then(|| {
            *round = Some((Step::Load, Report::default()));
            Body::Load
        })
    }

    /// Takes the answer to the last request, and returns the next request. Without an answer the round is dropped.
    pub fn answered(&mut self, master: &ServerId, answer: Option<Body>, now: Duration) -> Option<Body> {
        let source = self.sources.get_mut(master)?;
        let (step, mut report) = source.round.take()?;
        let events =
            |since| Body::History(Box::new(HistoryQuery { local: true, since: Some(since), ..Default::default() }));
        let totals = |after| Body::Totals(Box::new(TotalsQuery::after(after)));
        let (step, request) = match (step, answer?) {
            (Step::Load, Body::LoadAnswer(load)) => {
                report.load = Some(*load);
                (Step::Workers, Body::Workers { after: None })
            }
            (Step::Workers, Body::WorkersAnswer(page)) => match append(&mut report.workers, page.workers, page.more) {
                Some(last) => (step, Body::Workers { after: Some(last.worker.clone()) }),
                None => (Step::Loans, Body::Loans { after: None }),
            },
            (Step::Loans, Body::LoansAnswer(page)) => match append(&mut report.loans, page.loans, page.more) {
                Some(last) => (step, Body::Loans { after: Some(last.loan_id.clone()) }),
                None => (Step::Totals, totals(None)),
            },
            (Step::Totals, Body::TotalsAnswer(page)) => match append(&mut report.favours, page.totals, page.more) {
                Some(last) => (step, totals(Some(last.peer.clone()))),
                None => (Step::Stats, Body::Stats),
            },
            (Step::Loans | Step::Totals, _) => (Step::Stats, Body::Stats),
            (Step::Stats, answer) => {
                let stats = if let Body::StatsAnswer(stats) = answer { Some(*stats) } else { None };
                source.report = Some(Report { time: now, stats, ..std::mem::take(&mut report) });
                (Step::Events, events(source.seen))
            }
            (Step::Events, Body::HistoryAnswer(page)) => {
                source.seen = page.entries.iter().map(|entry| entry.seq).max().filter(|seq| *seq > source.seen)?;
                source.round = Some((step, report));
                let request = events(source.seen);
                self.events.add(master, page.entries, now);
                return Some(request);
            }
            _ => return None,
        };
        source.round = Some((step, report));
        Some(request)
    }

    /// The first request of a survey, if one is due. `is_own`: whether the master is this node.
    pub fn begin_survey(&mut self, master: &ServerId, is_own: bool, now: Duration) -> Option<Body> {
        self.sources.entry(master.clone()).or_default().survey.begin(is_own, now)
    }

    /// Like [`Collector::answered`], for the requests of a survey.
    pub fn surveyed(&mut self, master: &ServerId, answer: Option<Body>) -> Option<Body> {
        self.sources.get_mut(master)?.survey.answered(answer)
    }

    /// Whether all rounds and surveys have ended.
    pub fn is_idle(&self) -> bool {
        self.sources.values().all(|source| source.round.is_none() && source.survey.is_idle())
    }

    /// Drops old events, and the masters that are no longer known.
    pub(super) fn forget(&mut self, is_known: impl Fn(&ServerId) -> bool, now: Duration) {
        self.sources.retain(|master, _| is_known(master));
        self.events.expire(now);
    }

    /// Turns the drains and resumptions that this node has learnt of into events.
    pub(super) fn follow_drains(&mut self, own: &ServerId, now: Duration) {
        if let Some(source) = self.sources.get(own) {
            self.events.follow_drains(own, &source.survey.findings, now);
        }
    }

    /// The last complete survey of a master.
    pub(super) fn findings(&self, master: &ServerId) -> Option<&Findings> {
        Some(&self.sources.get(master)?.survey.findings)
    }

    /// The last complete round of a master.
    pub(super) fn report(&self, master: &ServerId) -> Option<&Report> {
        self.sources.get(master)?.report.as_ref()
    }
}

/// Adds a page to a list. Returns its last entry if the next page is wanted.
pub(super) fn append<T>(list: &mut Vec<T>, page: Vec<T>, more: bool) -> Option<&T> {
    let more = more && !page.is_empty();
    list.extend(page);
    list.last().filter(|_| more && list.len() < MAX_LISTED)
}

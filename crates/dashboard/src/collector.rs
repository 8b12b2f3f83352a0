//! Polls each master for its statistics, using the same request types (tasks) as any client.
//!
//! A polling round is a chain of requests: [`ClusterCollector::begin`] returns the first, and
//! [`ClusterCollector::on_answer`] each later one. If a master refuses a task, only that task's statistics are
//! missing. Times are durations since 1970.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_wire::credit::{CreditTotals, TotalsQuery};
use mutirao_wire::{Body, HistoryQuery, LoadAnswer, LoanView, ServerId, StatsAnswer, WorkerView};

use super::events::EventLog;
use super::survey::{MasterSurvey, SurveyFindings};
use super::{GpuOverview, LabPresence};

/// The maximum number of entries fetched per list from one master.
pub(super) const MAX_LISTED: usize = 1000;

/// The results of one polling round.
#[derive(Default)]
pub(super) struct RoundResults {
    /// When the queue statistics arrived.
    pub(super) time: Duration,
    pub(super) load: Option<LoadAnswer>,
    pub(super) workers: Vec<WorkerView>,
    /// The cards of the workers that have any.
    pub(super) gpus: BTreeMap<ServerId, BTreeMap<u32, GpuOverview>>,
    pub(super) loans: Vec<LoanView>,
    pub(super) credit: Vec<CreditTotals>,
    pub(super) stats: Option<StatsAnswer>,
}

/// The request that a polling round is waiting on.
#[derive(Clone, Copy)]
enum RoundStep {
    Load,
    Workers,
    Loans,
    Totals,
    Stats,
    Events,
}

#[derive(Default)]
struct MasterPoller {
    round: Option<(RoundStep, RoundResults)>,
    report: Option<RoundResults>,
    /// `SEQ` of the last event that was fetched.
    last_seq: u64,
    survey: MasterSurvey,
}

/// Collects the masters' answers, from which the cluster state is built.
#[derive(Default)]
pub struct ClusterCollector {
    /// Whether the masters belong to a lab, and so support batch names qualified with their owner (`OWNER__NAME`).
    pub is_lab: bool,
    /// The lab's members. [`ClusterCollector::state`] marks the absent ones.
    pub presence: LabPresence,
    sources: BTreeMap<ServerId, MasterPoller>,
    pub(super) events: EventLog,
    /// The last known worker names, for when a worker is moving and no master lists it.
    pub(super) names: BTreeMap<String, String>,
}

impl ClusterCollector {
    /// Starts a polling round, and returns its first request. Returns `None` if the master's previous round is still
    /// running.
    pub fn begin(&mut self, master: &ServerId) -> Option<Body> {
        let round = &mut self.sources.entry(master.clone()).or_default().round;
        round.is_none().then(|| {
            *round = Some((RoundStep::Load, RoundResults::default()));
            Body::Load
        })
    }

    /// Handles the answer to the last request, and returns the next request. If `answer` is `None`, the round is
    /// abandoned.
    pub fn on_answer(&mut self, master: &ServerId, answer: Option<Body>, now: Duration) -> Option<Body> {
        let source = self.sources.get_mut(master)?;
        let (step, mut report) = source.round.take()?;
        let events =
            |since| Body::History(Box::new(HistoryQuery { local: true, since: Some(since), ..Default::default() }));
        let totals = |after| Body::Totals(Box::new(TotalsQuery::after(after)));
        let (step, request) = match (step, answer?) {
            (RoundStep::Load, Body::LoadAnswer(load)) => {
                report.load = Some(*load);
                (RoundStep::Workers, Body::Workers { after: None })
            }
            (RoundStep::Workers, Body::WorkersAnswer(page)) => {
                for worker in &page.workers {
                    if let Some(resources) = worker.resources.as_ref().filter(|resources| !resources.gpus.is_empty()) {
                        report.gpus.insert(worker.worker.clone(), GpuOverview::all(&resources.gpus));
                    }
                }
                match append(&mut report.workers, page.workers, page.more) {
                    Some(last) => (step, Body::Workers { after: Some(last.worker.clone()) }),
                    None => (RoundStep::Loans, Body::Loans { after: None }),
                }
            }
            (RoundStep::Loans, Body::LoansAnswer(page)) => match append(&mut report.loans, page.loans, page.more) {
                Some(last) => (step, Body::Loans { after: Some(last.loan_id.clone()) }),
                None => (RoundStep::Totals, totals(None)),
            },
            (RoundStep::Totals, Body::TotalsAnswer(page)) => match append(&mut report.credit, page.totals, page.more) {
                Some(last) => (step, totals(Some(last.peer.clone()))),
                None => (RoundStep::Stats, Body::Stats),
            },
            (RoundStep::Loans | RoundStep::Totals, _) => (RoundStep::Stats, Body::Stats),
            (RoundStep::Stats, answer) => {
                let stats = if let Body::StatsAnswer(stats) = answer { Some(*stats) } else { None };
                source.report = Some(RoundResults { time: now, stats, ..std::mem::take(&mut report) });
                (RoundStep::Events, events(source.last_seq))
            }
            (RoundStep::Events, Body::HistoryAnswer(page)) => {
                source.last_seq =
                    page.entries.iter().map(|entry| entry.seq).max().filter(|seq| *seq > source.last_seq)?;
                source.round = Some((step, report));
                let request = events(source.last_seq);
                self.events.add(master, page.entries, now);
                return Some(request);
            }
            _ => return None,
        };
        source.round = Some((step, report));
        Some(request)
    }

    /// Starts a survey (the slower poll) if one is due, and returns its first request. `is_own` says whether the master
    /// is this node.
    pub fn begin_survey(&mut self, master: &ServerId, is_own: bool, now: Duration) -> Option<Body> {
        self.sources.entry(master.clone()).or_default().survey.begin(is_own, now)
    }

    /// Like [`ClusterCollector::on_answer`], for the requests of a survey.
    pub fn on_survey_answer(&mut self, master: &ServerId, answer: Option<Body>) -> Option<Body> {
        self.sources.get_mut(master)?.survey.on_answer(answer)
    }

    /// Whether no polling round or survey is in progress.
    pub fn is_idle(&self) -> bool {
        self.sources.values().all(|source| source.round.is_none() && source.survey.is_idle())
    }

    /// Drops old events, and the masters that are no longer known.
    pub(super) fn prune(&mut self, is_known: impl Fn(&ServerId) -> bool, now: Duration) {
        self.sources.retain(|master, _| is_known(master));
        self.events.expire(now);
    }

    /// Creates events for nodes that were drained or resumed, according to this node's survey.
    pub(super) fn record_drain_events(&mut self, own: &ServerId, now: Duration) {
        if let Some(source) = self.sources.get(own) {
            self.events.record_drain_events(own, &source.survey.findings, now);
        }
    }

    /// The results of a master's last completed survey.
    pub(super) fn findings(&self, master: &ServerId) -> Option<&SurveyFindings> {
        Some(&self.sources.get(master)?.survey.findings)
    }

    /// The results of a master's last completed polling round.
    pub(super) fn report(&self, master: &ServerId) -> Option<&RoundResults> {
        self.sources.get(master)?.report.as_ref()
    }
}

/// Appends a page of results to `list`. If another page should be fetched, returns the last entry, as the cursor for
/// that request.
pub(super) fn append<T>(list: &mut Vec<T>, page: Vec<T>, more: bool) -> Option<&T> {
    let more = more && !page.is_empty();
    list.extend(page);
    list.last().filter(|_| more && list.len() < MAX_LISTED)
}

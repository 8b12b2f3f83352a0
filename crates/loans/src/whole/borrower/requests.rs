//! Requests workers from peers in rounds. A round asks the peers one at a time, best score first, until enough workers
//! are promised or every peer has been asked.
//!
//! - Only one request is in flight at a time, and no new round starts while promised workers may still arrive.
//! - Rounds that yield no workers are followed by an exponential backoff.
//! - If there are more peers than a round can ask, the next round begins with those that were not asked.
//! - A peer that answers in protocol 2025/2 is remembered, because its workers must also be returned with that
//!   protocol.
//!
//! A third-party master may only understand a different request format. If it closes the connection instead of
//! answering, the next format is tried immediately, until all have been tried. If it stays silent, the next round uses
//! the next format. The format that it answers is remembered ([`RequestForm`]).

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use mutirao_state_machine::LogLevel;
use mutirao_wire::facts::Facts;
use mutirao_wire::text::counted;
use mutirao_wire::time::{Backoff, Time};
use mutirao_wire::{
    Epoch, EventKind, LoanAnswer, LoanForm, LoanId, LoanRequest, LoanState, LoanView, MAX_QUOTE, MAX_WORKERS_NEEDED,
    NativeLoanRequest, OfferedWorker, RequestId, ServerId, ServiceName, quote,
};

use super::demand::OfferedServices;
use super::workers::{BorrowStage, IncomingLoan};
use super::{MAX_THIRD_PARTY_PEERS, WorkerBorrower};
use crate::whole::context::{format_seconds, format_workers};
use crate::whole::deadlines::remove_where;
use crate::whole::{
    LoanNotice, LoanParty, LoanPeer, LoanRequestToken, MAX_PROMISED, MAX_ROUND, Saturation, WorkerLoans,
};

/// The delay after a round of requests to peers, which gives the load time to reflect the newly borrowed workers.
const ROUND_DELAY: Duration = Duration::from_secs(2);

/// The maximum backoff after unsuccessful rounds. It bounds how long a borrower takes to ask again once a worker
/// becomes free.
const MAX_ROUND_DELAY: Duration = Duration::from_secs(10);

/// The delay after asking a master of generation 2026/2. Such a master refuses any request that arrives within 5 s of
/// the previous one, even if it refused that one too.
const COURSE_ROUND_DELAY: Duration = Duration::from_secs(6);

/// Maximum number of characters of a refusal that are shown.
const MAX_REASON: usize = 240;

/// Maximum number of services listed in one message.
const MAX_LISTED_SERVICES: usize = 3;

/// The request formats for third-party masters, in the order in which they are tried. `None` is the link's usual
/// format.
const FORMS: [Option<LoanForm>; 4] =
    [None, Some(LoanForm::Older), Some(LoanForm::UpperEnvelope), Some(LoanForm::LowerOlder)];

/// The request format currently used for a third-party master.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct RequestForm {
    /// The number of formats that have failed. It indexes [`FORMS`], wrapping around at the end.
    failed: usize,
    /// Whether the master has answered a request in the current format.
    answered: bool,
}

impl RequestForm {
    pub(super) fn form(self) -> Option<LoanForm> {
        FORMS[self.failed % FORMS.len()]
    }
}

/// The current round of requests.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct RequestRound {
    /// The peers that are still to be asked, best first.
    queue: VecDeque<LoanPeer>,
    /// Whether there are more peers than fit in one round, so that those that decline must be remembered.
    is_partial: bool,
    /// Whether some peers have not been asked yet and did not fit in this round.
    has_more: bool,
    in_flight: Option<OpenLoanRequest>,
    /// How many workers were promised in this round.
    promised: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct OpenLoanRequest {
    token: LoanRequestToken,
    request_id: RequestId,
    target: LoanPeer,
    needed: u32,
    sent: Time,
    until: Time,
}

/// A worker that was promised and has not arrived.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct PromisedWorker {
    pub(super) owner: LoanParty,
    pub(super) name: String,
    /// Whether the lender expects a `COMMAND_RELEASE` before its worker is returned.
    pub(super) needs_release_command: bool,
    pub(super) terms: Option<PromisedTerms>,
    pub(super) since: Time,
    /// When to stop waiting for the worker.
    pub(super) until: Time,
}

/// The loan terms that a native lender sends with its promise.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct PromisedTerms {
    pub(super) loan_id: LoanId,
    pub(super) epoch: Epoch,
    /// The end of the lease, counted from when the worker was requested.
    pub(super) lease_end: Time,
    pub(super) lease_duration: Duration,
    pub(super) agreed: bool,
}

/// Workers that lenders promised without giving their ids.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct UnnamedPromises {
    /// Each lender with the number of workers it promised, at least 1. They all come from one round, so there are at
    /// most [`MAX_ROUND`].
    lenders: Vec<(LoanPeer, u32)>,
    pub(super) until: Time,
}

impl UnnamedPromises {
    /// How many workers are expected.
    pub(super) fn count(&self) -> u32 {
        self.lenders.iter().fold(0, |sum, (_, count)| sum.saturating_add(*count))
    }

    /// Matches an arriving worker to the first lender that satisfies the predicate. Returns that lender, and expects
    /// one worker fewer from it.
    pub(super) fn take(&mut self, matches: impl Fn(&LoanPeer) -> bool) -> Option<LoanPeer> {
        let at = self.lenders.iter().position(|(lender, _)| matches(lender))?;
        self.lenders[at].1 -= 1;
        let lender = self.lenders[at].0.clone();
        self.lenders.retain(|(_, count)| *count > 0);
        Some(lender)
    }
}

impl RequestRound {
    /// The deadline of the current request.
    pub(super) fn until(&self) -> Option<Time> {
        self.in_flight.as_ref().map(|in_flight| in_flight.until)
    }

    #[cfg(test)]
    pub(super) fn force_timeout(&mut self, now: Time) -> bool {
        self.in_flight.as_mut().is_some_and(|in_flight| {
            in_flight.until = now;
            true
        })
    }

    pub(super) fn compensate_for_suspend(&mut self, lost: Duration) {
        if let Some(in_flight) = &mut self.in_flight {
            in_flight.until = in_flight.until + lost;
        }
    }
}

impl WorkerBorrower {
    /// Whether this master needs more workers than it has or expects.
    pub(super) fn needs_workers(&self) -> bool {
        self.shortfall() > 0
    }

    fn shortfall(&self) -> u32 {
        self.missing_workers().saturating_sub(self.recalled)
    }

    /// How many more workers to request from a peer whose workers offer these services.
    fn shortfall_for(&self, offers: OfferedServices<'_>) -> u32 {
        let wanted = self.load.extra_workers(self.load.runnable(offers));
        // Borrowed workers that run some of the same services already help with these jobs.
        let same = |one: &ServiceName| offers.includes(one) && self.load.needs_any_of(std::slice::from_ref(one));
        let expected = self.active_or_promised(|borrowed| borrowed.services.iter().any(same));
        wanted.saturating_sub(expected).saturating_sub(self.recalled).min(self.shortfall())
    }

    /// Explains why no master can be asked for workers. `all` is the number of known masters.
    fn why_no_lender(&self, all: usize) -> String {
        if all == 0 {
            return "no other master is known".to_owned();
        }
        let mut wanted: Vec<&str> =
            self.load.needs.iter().map(|need| need.service.as_str()).take(MAX_LISTED_SERVICES).collect();
        if self.load.needs.len() > MAX_LISTED_SERVICES {
            wanted.push("or another required service");
        }
        let wanted = wanted.join(", ");
        let which = if all == 1 { "master" } else { "masters" };
        format!("{all} {which} known, but none is reachable, has spare capacity and offers {wanted}")
    }

    /// The next peer of the round that can help, and how many workers to ask for.
    fn next_target(&mut self) -> Option<(LoanPeer, u32)> {
        while self.needs_workers() {
            let target = self.round.as_mut()?.queue.pop_front()?;
            let needed = self.shortfall_for(OfferedServices::from_peer(&target)).min(MAX_WORKERS_NEEDED);
            if needed > 0 {
                return Some((target, needed));
            }
        }
        None
    }

    /// The request format for a third-party master. `None` if the peer is native, or the table is full.
    fn form_of(&mut self, target: &LoanPeer) -> Option<&mut RequestForm> {
        let has_capacity =
            self.request_forms.len() < MAX_THIRD_PARTY_PEERS || self.request_forms.contains_key(&target.peer);
        (has_capacity && !target.native).then(|| self.request_forms.entry(target.peer.clone()).or_default())
    }

    /// Records that a third-party master did not answer the current request format. Returns whether any format is still
    /// untried.
    fn form_failed(&mut self, target: &LoanPeer) -> bool {
        let Some(form) = self.form_of(target) else { return false };
        // If the master has answered in this format before, retry it once before moving on to the next format.
        if !std::mem::take(&mut form.answered) {
            form.failed += 1;
        }
        form.failed < FORMS.len()
    }

    pub(super) fn take_request(&mut self, token: LoanRequestToken) -> Option<OpenLoanRequest> {
        self.round.as_mut()?.in_flight.take_if(|in_flight| in_flight.token == token)
    }
}

impl WorkerLoans {
    /// Whether the node should call [`WorkerLoans::start_round`] now.
    pub fn needs_round(&self, now: Time) -> bool {
        self.borrower.round.is_none()
            && self.borrower.promised_count() == 0
            && self.borrower.next_round_at <= now
            && self.borrower.needs_workers()
    }

    /// Starts a round with those of the `known` masters that are worth asking. The node calls this when a round is
    /// needed, right after [`WorkerLoans::set_load`].
    pub fn start_round(&mut self, known: Vec<LoanPeer>, now: Time) {
        if !self.needs_round(now) {
            return;
        }
        let is_self = |one: &LoanPeer| one.peer == self.ctx.own.server_id || one.address == self.ctx.own.address;
        let mut queue: Vec<LoanPeer> = known.into_iter().filter(|one| !is_self(one)).collect();
        let all = queue.len();
        queue.retain(|one| {
            one.alive && !one.saturated && self.borrower.shortfall_for(OfferedServices::from_peer(one)) > 0
        });
        if queue.is_empty() {
            // No request is sent, so there is no need to back off.
            self.borrower.last_outcome = self.borrower.why_no_lender(all);
            self.borrower.next_round_at = self.borrower.next_round_at.max(now + ROUND_DELAY);
            return;
        }
        let is_partial = queue.len() > MAX_ROUND;
        let fresh = queue.iter().filter(|one| !self.borrower.declined.contains(&one.peer)).count();
        if !is_partial || fresh == 0 {
            self.borrower.declined.clear();
        } else {
            let known: BTreeSet<&ServerId> = queue.iter().map(|one| &one.peer).collect();
            self.borrower.declined.retain(|peer| known.contains(peer));
        }
        let has_more = is_partial && (fresh == 0 || fresh > MAX_ROUND);
        let rank = |one: &LoanPeer| (self.borrower.declined.contains(&one.peer), one.score);
        queue.sort_by(|a, b| rank(a).cmp(&rank(b)).then_with(|| a.peer.cmp(&b.peer)));
        queue.truncate(MAX_ROUND);
        self.borrower.round =
            Some(RequestRound { queue: queue.into(), is_partial, has_more, in_flight: None, promised: 0 });
        self.ask_next(now);
    }

    /// Asks the next peer, or ends the round.
    fn ask_next(&mut self, now: Time) {
        let Some((target, needed)) = self.borrower.next_target() else { return self.end_round(now) };
        let Saturation { pending, capacity, .. } = self.borrower.load;
        let name = &target.name;
        let count = format_workers(needed as usize);
        let detail = format!("{name} is asked for {count}: {} waiting, capacity={capacity}", counted(pending, "job"));
        self.ctx.record_decision(target.peer.as_str(), detail.clone());
        let detail = Facts { workers: Some(needed), ..Facts::lent_by(name) }.with_text(detail);
        self.ctx.event(EventKind::LoanAsked, None, Some(&target.peer), detail);
        self.send_request(target, needed, now);
    }

    fn send_request(&mut self, target: LoanPeer, needed: u32, now: Time) {
        let token = self.ctx.next_token();
        let request_id = self.ctx.request_id();
        let services = self.borrower.load.needs.iter().map(|need| need.service.clone()).collect();
        let native = NativeLoanRequest { services, group: self.ctx.own.group.clone() };
        let request = LoanRequest {
            master: Some(self.ctx.own.server_id.clone()),
            name: Some(self.ctx.own.name.clone()),
            address: Some(self.ctx.own.address.clone()),
            port: Some(self.ctx.own.address.port),
            load: self.borrower.load.pending,
            capacity: self.borrower.load.capacity,
            needed,
            native: target.native.then_some(native),
            dialect: self.borrower.request_forms.get(&target.peer).and_then(|form| form.form()),
        };
        self.ctx.trace_sent("request_help", Some(&request_id), target.peer.as_str());
        // A third-party master that lists services is of generation 2026/2, and so refuses requests that follow each
        // other too quickly.
        if !target.native && !target.services.is_empty() {
            self.borrower.next_round_at = self.borrower.next_round_at.max(now + COURSE_ROUND_DELAY);
        }
        let to = LoanParty::from_peer(&target);
        self.ctx.out.notice(LoanNotice::RequestWorkers {
            token,
            to,
            link: target.link,
            request_id: request_id.clone(),
            request,
        });
        let in_flight =
            OpenLoanRequest { token, request_id, target, needed, sent: now, until: now + self.ctx.config.answer };
        if let Some(round) = &mut self.borrower.round {
            round.in_flight = Some(in_flight);
        }
    }

    fn end_round(&mut self, now: Time) {
        let Some(round) = self.borrower.round.take() else { return };
        let delay = if round.promised > 0 || !self.borrower.needs_workers() {
            self.borrower.failed_rounds = 0;
            ROUND_DELAY
        } else if round.has_more {
            // Some peers have not been asked yet, so do not increase the backoff.
            self.ctx.rng.jittered(ROUND_DELAY)
        } else {
            let delay = Backoff::new(ROUND_DELAY, MAX_ROUND_DELAY).delay(self.borrower.failed_rounds);
            self.borrower.failed_rounds = self.borrower.failed_rounds.saturating_add(1);
            self.ctx.rng.jittered(delay)
        };
        self.borrower.next_round_at = self.borrower.next_round_at.max(now + delay);
    }

    /// Handles a peer's answer.
    pub fn on_loan_answer(&mut self, token: LoanRequestToken, answer: LoanAnswer, now: Time) {
        let Some(in_flight) = self.borrower.take_request(token) else {
            let (LoanAnswer::Accepted { master, .. } | LoanAnswer::Rejected { master, .. }) = &answer;
            let who = master.as_ref().map_or("a master without an id", ServerId::as_str);
            let text = format!("{who} answered a request for workers too late, so the answer is ignored");
            return self.ctx.out.log(LogLevel::Info, text);
        };
        let name = in_flight.target.name.clone();
        let peer = in_flight.target.peer.clone();
        if let Some(form) = self.borrower.form_of(&in_flight.target) {
            form.answered = true;
        }
        match answer {
            LoanAnswer::Rejected { reason, .. } => {
                self.ctx.trace_received("response_rejected", Some(&in_flight.request_id), peer.as_str());
                let reason = quote(&reason, MAX_REASON);
                self.on_refused(&in_flight.target, &format!("{name} refuses: {reason}"));
            }
            LoanAnswer::Accepted { offered, workers: named, dialect, .. } => {
                self.ctx.trace_received("response_accepted", Some(&in_flight.request_id), peer.as_str());
                // A peer that answers in protocol 2025/2 requires a `COMMAND_RELEASE` before its workers are returned.
                let mut in_flight = in_flight;
                let speaks_2025 = dialect == Some(LoanForm::Older);
                in_flight.target.expects_release |= speaks_2025;
                self.set_speaks_2025(&peer, speaks_2025);
                let promised = self.record_promises(&in_flight, offered, named, now);
                if promised == 0 {
                    self.on_refused(&in_flight.target, &format!("{name} accepted the request, but offered no workers"));
                } else {
                    self.borrower.last_outcome = format!("{name} has promised {}", format_workers(promised as usize));
                    let detail = format!("{} ({} requested)", self.borrower.last_outcome, in_flight.needed);
                    self.ctx.record_decision(peer.as_str(), detail.clone());
                    let detail =
                        Facts { workers: Some(promised), ..Facts::lent_by(&in_flight.target.name) }.with_text(detail);
                    self.ctx.event(EventKind::LoanAccepted, None, Some(&peer), detail);
                    if let Some(round) = &mut self.borrower.round {
                        round.promised += promised;
                    }
                }
            }
        }
        self.ask_next(now);
    }

    /// Records whether a peer uses protocol 2025/2. Such a peer expects a `COMMAND_RELEASE` before its workers are
    /// returned, and its workers may arrive late or with other ids than it promised.
    pub fn set_speaks_2025(&mut self, peer: &ServerId, speaks_2025: bool) {
        if !speaks_2025 {
            self.borrower.peers_of_2025.remove(peer);
        } else if self.borrower.peers_of_2025.len() < MAX_THIRD_PARTY_PEERS {
            self.borrower.peers_of_2025.insert(peer.clone());
        }
    }

    /// Records the promised workers. Returns how many of them count towards the request.
    fn record_promises(
        &mut self,
        in_flight: &OpenLoanRequest,
        offered: u32,
        named: Vec<OfferedWorker>,
        now: Time,
    ) -> u32 {
        let until = now + self.ctx.config.match_timeout;
        let listed = named.len();
        let mut promised = 0;
        for OfferedWorker { worker, terms, .. } in named {
            // A lender may send more workers than it was asked for, so remember all that it names. If the table is
            // full, evict the entries of the oldest request.
            if self.borrower.promised_by.len() >= MAX_PROMISED {
                let oldest = self.borrower.promised_by.values().map(|(_, asked)| *asked).min();
                self.borrower.promised_by.retain(|_, (_, asked)| Some(*asked) != oldest);
            }
            self.borrower.promised_by.insert(worker.clone(), (in_flight.target.peer.clone(), in_flight.sent));
            let has_capacity = promised < in_flight.needed && self.borrower.promised_count() < MAX_PROMISED;
            if !has_capacity || self.borrower.promises.contains_key(&worker) {
                continue;
            }
            // The worker may have arrived before this answer, in which case it is already registered as borrowed.
            promised += 1;
            let terms = terms.map(|terms| PromisedTerms {
                loan_id: terms.loan_id,
                epoch: terms.epoch,
                lease_end: in_flight.sent + terms.lease,
                lease_duration: terms.lease,
                agreed: terms.agreed,
            });
            let owner = LoanParty::from_peer(&in_flight.target);
            let name = in_flight.target.name.clone();
            let promise = PromisedWorker {
                owner,
                name,
                needs_release_command: in_flight.target.expects_release,
                terms,
                since: now,
                until,
            };
            let loan_id = promise.loan_id();
            let fits = |borrowed: &IncomingLoan| {
                borrowed.loan_id.as_ref() == loan_id || (!borrowed.native && borrowed.loan_id.is_none())
            };
            let has_arrived = |borrowed: &IncomingLoan| borrowed.stage == BorrowStage::Active && fits(borrowed);
            if self.borrower.workers.get(&worker).is_some_and(has_arrived) {
                self.apply_promise(&worker, promise);
            } else {
                self.borrower.promises.insert(worker, promise);
            }
        }
        if listed == 0 && offered > 0 {
            promised = offered.min(in_flight.needed);
            let expected = self.borrower.promised_count();
            promised = promised.min(u32::try_from(MAX_PROMISED.saturating_sub(expected)).unwrap_or(0));
            if promised > 0 {
                self.borrower.unnamed.lenders.push((in_flight.target.clone(), promised));
                self.borrower.unnamed.until = until;
            }
        }
        promised
    }

    fn on_refused(&mut self, target: &LoanPeer, why: &str) {
        if self.borrower.round.as_ref().is_some_and(|round| round.is_partial) {
            self.borrower.declined.insert(target.peer.clone());
        }
        why.clone_into(&mut self.borrower.last_outcome);
        self.ctx.record_decision(target.peer.as_str(), why.to_owned());
        self.ctx.event(EventKind::LoanRefused, None, Some(&target.peer), why.to_owned());
    }

    /// Handles a request that was answered with an error or a disconnect. A third-party master may need a different
    /// request format.
    pub fn on_not_understood(&mut self, token: LoanRequestToken, reason: &str, now: Time) {
        let Some(in_flight) = self.borrower.take_request(token) else { return self.on_failed(token, reason, now) };
        if self.borrower.form_failed(&in_flight.target) {
            let why = format!(
                "{} did not answer a request for workers (request_help) in this format: {}",
                in_flight.target.name,
                quote(reason, MAX_QUOTE)
            );
            self.ctx.out.log(LogLevel::Info, format!("{why}; trying another form"));
            return self.send_request(in_flight.target, in_flight.needed, now);
        }
        self.on_request_failed(&in_flight, reason, now);
    }

    /// Records a failed request, and moves on to the next peer.
    pub(super) fn on_request_failed(&mut self, in_flight: &OpenLoanRequest, reason: &str, now: Time) {
        let why = format!("{} could not be asked: {}", in_flight.target.name, quote(reason, MAX_QUOTE));
        self.on_refused(&in_flight.target, &why);
        self.ask_next(now);
    }

    pub(super) fn tick_round(&mut self, now: Time) {
        if let Some(in_flight) =
            self.borrower.round.as_mut().and_then(|round| round.in_flight.take_if(|in_flight| in_flight.until <= now))
        {
            self.ctx.out.notice(LoanNotice::CancelRequest { token: in_flight.token });
            let why = format!(
                "{} did not answer within {}",
                in_flight.target.name,
                format_seconds(now.since(in_flight.sent))
            );
            self.ctx.out.log(LogLevel::Warn, format!("request_help: {why}"));
            self.borrower.form_failed(&in_flight.target);
            self.on_refused(&in_flight.target, &why);
            self.ask_next(now);
        }
        for (worker, promise) in remove_where(&mut self.borrower.promises, |promise| promise.until <= now) {
            let within = format_seconds(self.ctx.config.match_timeout);
            let text = format!("{} promised this worker, but it did not arrive within {within}", promise.name);
            self.ctx.record_decision(worker.as_str(), text.clone());
            let detail = Facts::default().because(&text).with_text(format!("{worker}: {text}"));
            self.ctx.event(EventKind::LoanEnded, Some(&worker), Some(&promise.owner.peer), detail);
        }
        if self.borrower.unnamed.until <= now {
            self.borrower.unnamed.lenders.clear();
        }
    }

    /// Whether this master is saturated and has found a master to ask for workers, or has borrowed some.
    pub fn is_asking(&self) -> bool {
        self.is_borrowing()
            || (self.borrower.load.saturated && (self.borrower.round.is_some() || self.borrower.failed_rounds > 0))
    }

    /// Describes in one sentence which master this one is asking for workers, or why it is not asking.
    pub fn describe_borrowing(&self, now: Time) -> String {
        let load = &self.borrower.load;
        if let Some(in_flight) = self.borrower.round.as_ref().and_then(|round| round.in_flight.as_ref()) {
            let name = &in_flight.target.name;
            let needed = format_workers(in_flight.needed as usize);
            return format!(
                "is waiting for {name}, which was asked for {needed} {} ago",
                format_seconds(now.since(in_flight.sent))
            );
        }
        if !load.saturated && !load.has_stranded_jobs {
            let Saturation { pending, capacity, .. } = *load;
            let hold = format_seconds(load.hold);
            return match pending > capacity {
                true => format!(
                    "is not borrowing yet: {pending} jobs waiting, above capacity={capacity} for less than {hold}"
                ),
                false => {
                    format!("is not borrowing: {} waiting, not above capacity={capacity}", counted(pending, "job"))
                }
            };
        }
        if let Some(promise) = self.borrower.promises.values().next() {
            let count = format_workers(self.borrower.promised_count());
            let since = format_seconds(now.since(promise.since));
            return format!("is expecting {count}, promised {since} ago by {}", promise.name);
        }
        if self.borrower.unnamed.count() > 0 {
            return format!("is expecting {}", format_workers(self.borrower.unnamed.count() as usize));
        }
        if !self.borrower.needs_workers() {
            let here = format_workers(self.borrower.active_workers().filter(|borrowed| borrowed.is_useful()).count());
            let recalled = format_workers(self.borrower.recalled as usize);
            return format!(
                "is not borrowing more: {here} borrowed and {recalled} recalled are enough for {}, capacity={}",
                counted(load.pending, "job"),
                load.capacity
            );
        }
        if self.borrower.next_round_at > now {
            return format!(
                "will ask for workers again in {}: {}",
                format_seconds(self.borrower.next_round_at.since(now)),
                self.borrower.last_outcome
            );
        }
        format!("is about to ask for workers: {}", self.borrower.last_outcome)
    }
}

impl PromisedWorker {
    /// The id of the loan, if the lender is native.
    pub(super) fn loan_id(&self) -> Option<&LoanId> {
        self.terms.as_ref().map(|terms| &terms.loan_id)
    }

    /// The user-visible view of the loan, if it has an id.
    pub(super) fn view(&self, worker: &ServerId, now: Time) -> Option<LoanView> {
        let terms = self.terms.as_ref()?;
        Some(LoanView {
            loan_id: terms.loan_id.clone(),
            worker: worker.clone(),
            out: false,
            peer: self.owner.peer.to_string(),
            status: LoanState::Moving,
            epoch: Some(terms.epoch),
            lease: Some(terms.lease_end.since(now)),
            agreed: terms.agreed,
            age: now.since(self.since),
            done: 0,
            reason: format!("promised by {}, but not connected yet", self.name),
            facts: Box::default(),
        })
    }
}

//! Asks neighbours for workers in rounds. A round asks one neighbour after the other, the best score first, until
//! enough workers are promised or all were asked.
//!
//! - There is only one request at a time, and no new round while promised workers may still arrive.
//! - After a round without any promise there is a pause, which doubles each time.
//! - If there are more neighbours than a round can ask, the next round begins with those that were not asked.
//! - A neighbour that offers in the form of protocol 2025/2 is remembered, because its workers must be sent home in
//!   that form, too.
//!
//! A stranger may only understand another form of the request. If it closes the connection instead of answering, it is
//! asked in the next form at once, until each was tried. If it stays silent, the next round uses the next form. The
//! form that it answers is remembered ([`RequestForm`]).

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_sorted::{Order, SortedSet};
use mutirao_state_machine::LogLevel;
use mutirao_wire::text::counted;
use mutirao_wire::time::{Backoff, Time};
use mutirao_wire::{
    Epoch, EventKind, LoanAnswer, LoanForm, LoanId, LoanRequest, LoanState, LoanView, MAX_QUOTE, MAX_WORKERS_NEEDED,
    NativeLoanRequest, OfferedWorker, RequestId, ServerId, ServiceName, quote,
};

use super::guests::{Stage, Visit};
use super::need::Offers;
use super::{Borrower, MAX_OLDER};
use crate::whole::agenda::take_out;
use crate::whole::context::{span, workers};
use crate::whole::{Loans, MAX_PROMISED, MAX_ROUND, Neighbour, Notice, Party, Token};

/// Pause after a round, until the node's load shows how much the new guests help.
const PAUSE: Duration = Duration::from_secs(2);

/// The longest pause after rounds without a promise. So a borrower asks again at most this long after a worker becomes
/// free.
const PAUSE_MOST: Duration = Duration::from_secs(10);

/// A master of generation 2026/2 refuses an asker for 5 s after its last request, even a refused one.
const COURSE_PAUSE: Duration = Duration::from_secs(6);

/// The most characters of a refusal that are shown.
const MAX_REASON: usize = 240;

/// Maximum number of services that one sentence names.
const MAX_SAID: usize = 3;

/// The forms of the request for strangers, in the order in which they are tried. `None` is the usual form on the link.
const FORMS: [Option<LoanForm>; 4] =
    [None, Some(LoanForm::Older), Some(LoanForm::UpperEnvelope), Some(LoanForm::LowerOlder)];

/// The form in which a stranger is asked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct RequestForm {
    /// How many forms have failed. This selects the next one of [`FORMS`], and starts again after the last.
    failed: usize,
    /// The stranger has answered the current form.
    answered: bool,
}

impl RequestForm {
    pub(super) fn form(self) -> Option<LoanForm> {
        FORMS[self.failed % FORMS.len()]
    }
}

/// The current round of requests.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Round {
    /// The neighbours that are still to be asked, best first.
    queue: VecDeque<Neighbour>,
    /// There are more neighbours than one round can ask, so those that promise nobody are remembered.
    of_many: bool,
    /// Some neighbours have not had their turn yet, and are not in this round either.
    more: bool,
    /// The current request.
    ask: Option<Ask>,
    /// How many workers were promised in this round.
    got: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Ask {
    token: Token,
    request_id: RequestId,
    whom: Neighbour,
    needed: u32,
    sent: Time,
    until: Time,
}

/// A worker that was promised and has not arrived.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Promise {
    pub(super) owner: Party,
    pub(super) name: String,
    /// The owner expects a `COMMAND_RELEASE` before its worker goes home.
    pub(super) asks_back: bool,
    pub(super) terms: Option<Promised>,
    pub(super) since: Time,
    /// After this time the worker is not expected any more.
    pub(super) until: Time,
}

/// The terms of a native owner.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Promised {
    pub(super) loan_id: LoanId,
    pub(super) epoch: Epoch,
    /// The end of the lease, counted from when the worker was requested.
    pub(super) lease: Time,
    pub(super) term: Duration,
    pub(super) agreed: bool,
}

/// Workers that were promised without their names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Unnamed {
    /// The neighbours that promised them, each with a number of at least 1. All are from one round, so at most
    /// [`MAX_ROUND`].
    by: Vec<(Neighbour, u32)>,
    pub(super) until: Time,
}

impl Unnamed {
    /// How many workers are expected.
    pub(super) fn count(&self) -> u32 {
        self.by.iter().fold(0, |sum, (_, count)| sum.saturating_add(*count))
    }

    /// A worker has arrived that may be one of these. Returns the first neighbour that matches, and expects one worker
    /// fewer from it.
    pub(super) fn take(&mut self, may: impl Fn(&Neighbour) -> bool) -> Option<Neighbour> {
        let at = self.by.iter().position(|(lender, _)| may(lender))?;
        self.by[at].1 -= 1;
        let lender = self.by[at].0.clone();
        self.by.retain(|(_, count)| *count > 0);
        Some(lender)
    }
}

impl Round {
    /// The deadline of the current request.
    pub(super) fn until(&self) -> Option<Time> {
        self.ask.as_ref().map(|ask| ask.until)
    }

    #[cfg(test)]
    pub(super) fn force(&mut self, now: Time) -> bool {
        self.ask.as_mut().is_some_and(|ask| {
            ask.until = now;
            true
        })
    }

    pub(super) fn excuse(&mut self, lost: Duration) {
        if let Some(ask) = &mut self.ask {
            ask.until = ask.until + lost;
        }
    }
}

impl Borrower {
    /// Whether this master needs more workers than are here or on their way.
    pub(super) fn lacks(&self) -> bool {
        self.lack() > 0
    }

    fn lack(&self) -> u32 {
        self.missing().saturating_sub(self.recalled)
    }

    /// How many of the missing workers may come from a neighbour with these services.
    fn lack_of(&self, offers: Offers<'_>) -> u32 {
        let wanted = self.load.extra(self.load.runnable(offers));
        // Guests that run some of the same services already help with these jobs.
        let same = |one: &ServiceName| offers.include(one) && self.load.is_for(std::slice::from_ref(one));
        let coming = self.coming(|visit| visit.services.iter().any(same));
        wanted.saturating_sub(coming).saturating_sub(self.recalled).min(self.lack())
    }

    /// Explains why none of the `all` known masters can be asked.
    fn nobody_of(&self, all: usize) -> String {
        if all == 0 {
            return "no other master is known".to_owned();
        }
        let mut wanted: Vec<&str> = self.load.needs.iter().map(|need| need.service.as_str()).take(MAX_SAID).collect();
        if self.load.needs.len() > MAX_SAID {
            wanted.push("or another that is needed");
        }
        let wanted = wanted.join(", ");
        let which = if all == 1 { "master" } else { "masters" };
        format!("{all} {which} known, but none that is ALIVE, not saturated, and offers {wanted}")
    }

    /// The next neighbour of the round that can help, and how many workers to ask for.
    fn next_of_round(&mut self) -> Option<(Neighbour, u32)> {
        while self.lacks() {
            let whom = self.round.as_mut()?.queue.pop_front()?;
            let needed = self.lack_of(Offers::of(&whom)).min(MAX_WORKERS_NEEDED);
            if needed > 0 {
                return Some((whom, needed));
            }
        }
        None
    }

    /// The form in which a stranger is asked. `None`: the neighbour is native, or the table is full.
    fn form_of(&mut self, whom: &Neighbour) -> Option<&mut RequestForm> {
        let room = self.request_forms.len() < MAX_OLDER || self.request_forms.contains_key(&whom.peer);
        (room && !whom.native).then(|| self.request_forms.entry(whom.peer.clone()).or_default())
    }

    /// Notes that a stranger did not answer this form of the request. Returns whether there is a form that was not
    /// tried yet.
    fn form_failed(&mut self, whom: &Neighbour) -> bool {
        let Some(form) = self.form_of(whom) else { return false };
        // A form that worked before gets a second chance.
        if !std::mem::take(&mut form.answered) {
            form.failed += 1;
        }
        form.failed < FORMS.len()
    }

    pub(super) fn take_ask(&mut self, token: Token) -> Option<Ask> {
        self.round.as_mut()?.ask.take_if(|ask| ask.token == token)
    }
}

impl Loans {
    /// Whether the node should call [`Loans::neighbours`] now.
    pub fn wants_neighbours(&self, now: Time) -> bool {
        self.borrower.round.is_none()
            && self.borrower.awaits() == 0
            && self.borrower.again <= now
            && self.borrower.lacks()
    }

    /// Begins a round with those of all known masters that are worth asking. The node calls this when it is wanted,
    /// right after [`Loans::load`].
    pub fn neighbours(&mut self, known: Vec<Neighbour>, now: Time) {
        if !self.wants_neighbours(now) {
            return;
        }
        let itself = |one: &Neighbour| one.peer == self.ctx.own.server_id || one.address == self.ctx.own.address;
        let mut queue: Vec<Neighbour> = known.into_iter().filter(|one| !itself(one)).collect();
        let all = queue.len();
        queue.retain(|one| one.alive && !one.saturated && self.borrower.lack_of(Offers::of(one)) > 0);
        if queue.is_empty() {
            // Nobody is asked, so a longer pause would spare nobody.
            self.borrower.outcome = self.borrower.nobody_of(all);
            self.borrower.again = self.borrower.again.max(now + PAUSE);
            return;
        }
        let of_many = queue.len() > MAX_ROUND;
        let fresh = queue.iter().filter(|one| !self.borrower.passed.contains(&one.peer)).count();
        if !of_many || fresh == 0 {
            self.borrower.passed.clear();
        } else {
            let known: SortedSet<&ServerId> = queue.iter().map(|one| &one.peer).collect();
            self.borrower.passed.retain(|peer| known.contains(peer));
        }
        let more = of_many && (fresh == 0 || fresh > MAX_ROUND);
        let rank = |one: &Neighbour| (self.borrower.passed.contains(&one.peer), one.score);
        queue.order_by(|a, b| rank(a).cmp(&rank(b)).then_with(|| a.peer.cmp(&b.peer)));
        queue.truncate(MAX_ROUND);
        self.borrower.round = Some(Round { queue: queue.into(), of_many, more, ask: None, got: 0 });
        self.ask_next(now);
    }

    /// Asks the next neighbour, or ends the round.
    fn ask_next(&mut self, now: Time) {
        let Some((whom, needed)) = self.borrower.next_of_round() else { return self.end_round(now) };
        let pending = self.borrower.load.pending;
        let capacity = self.borrower.load.capacity;
        let name = &whom.name;
        let count = workers(needed as usize);
        let detail = format!("{name} is asked for {count}: {} waiting, capacity={capacity}", counted(pending, "job"));
        self.ctx.record_decision(whom.peer.as_str(), detail.clone());
        self.ctx.event(EventKind::LoanAsked, None, Some(&whom.peer), detail);
        self.ask(whom, needed, now);
    }

    fn ask(&mut self, whom: Neighbour, needed: u32, now: Time) {
        let token = self.ctx.token();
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
            native: whom.native.then_some(native),
            dialect: self.borrower.request_forms.get(&whom.peer).and_then(|form| form.form()),
        };
        self.ctx.trace_sent("request_help", Some(&request_id), whom.peer.as_str());
        // Only strangers of that generation have services.
        if !whom.native && !whom.services.is_empty() {
            self.borrower.again = self.borrower.again.max(now + COURSE_PAUSE);
        }
        let to = Party::of_neighbour(&whom);
        self.ctx.out.notice(Notice::Ask { token, to, link: whom.link, request_id: request_id.clone(), request });
        let ask = Ask { token, request_id, whom, needed, sent: now, until: now + self.ctx.config.answer };
        if let Some(round) = &mut self.borrower.round {
            round.ask = Some(ask);
        }
    }

    fn end_round(&mut self, now: Time) {
        let Some(round) = self.borrower.round.take() else { return };
        let pause = if round.got > 0 || !self.borrower.lacks() {
            self.borrower.fruitless = 0;
            PAUSE
        } else if round.more {
            // Some neighbours have not been asked yet, so do not lengthen the pause.
            self.ctx.rng.shortened(PAUSE)
        } else {
            let pause = Backoff::new(PAUSE, PAUSE_MOST).pause(self.borrower.fruitless);
            self.borrower.fruitless = self.borrower.fruitless.saturating_add(1);
            self.ctx.rng.shortened(pause)
        };
        self.borrower.again = self.borrower.again.max(now + pause);
    }

    /// Handles a neighbour's answer.
    pub fn answered(&mut self, token: Token, answer: LoanAnswer, now: Time) {
        let Some(ask) = self.borrower.take_ask(token) else {
            let (LoanAnswer::Accepted { master, .. } | LoanAnswer::Rejected { master, .. }) = &answer;
            let who = master.as_ref().map_or("a master without an id", ServerId::as_str);
            let text = format!("a late answer from {who} to a request for workers is ignored");
            return self.ctx.out.log(LogLevel::Info, text);
        };
        let name = ask.whom.name.clone();
        let peer = ask.whom.peer.clone();
        if let Some(form) = self.borrower.form_of(&ask.whom) {
            form.answered = true;
        }
        match answer {
            LoanAnswer::Rejected { reason, .. } => {
                self.ctx.trace_received("response_rejected", Some(&ask.request_id), peer.as_str());
                let reason = quote(&reason, MAX_REASON);
                self.refused(&ask.whom, &format!("{name} refuses: {reason}"));
            }
            LoanAnswer::Accepted { offered, workers: named, dialect, .. } => {
                self.ctx.trace_received("response_accepted", Some(&ask.request_id), peer.as_str());
                // A neighbour that offers in the form of protocol 2025/2 expects `COMMAND_RELEASE` before its workers
                // go home, and knows no other way.
                let mut ask = ask;
                let older = dialect == Some(LoanForm::Older);
                ask.whom.asks_back |= older;
                self.speaks_older(&peer, older);
                let got = self.promised(&ask, offered, named, now);
                if got == 0 {
                    self.refused(&ask.whom, &format!("{name} agreed, but offered no workers"));
                } else {
                    self.borrower.outcome = format!("{name} has promised {}", workers(got as usize));
                    let detail = format!("{}, of {} asked for", self.borrower.outcome, ask.needed);
                    self.ctx.record_decision(peer.as_str(), detail.clone());
                    self.ctx.event(EventKind::LoanAccepted, None, Some(&peer), detail);
                    if let Some(round) = &mut self.borrower.round {
                        round.got += got;
                    }
                }
            }
        }
        self.ask_next(now);
    }

    /// Notes whether a neighbour speaks protocol 2025/2. Then it wants a `COMMAND_RELEASE` before its workers go home,
    /// and they may come late, or under other names than it promised.
    pub fn speaks_older(&mut self, peer: &ServerId, older: bool) {
        if !older {
            self.borrower.older.remove(peer);
        } else if self.borrower.older.len() < MAX_OLDER {
            self.borrower.older.insert(peer.clone());
        }
    }

    /// Records the promised workers. Returns how many of them count.
    fn promised(&mut self, ask: &Ask, offered: u32, named: Vec<OfferedWorker>, now: Time) -> u32 {
        let until = now + self.ctx.config.match_timeout;
        let listed = named.len();
        let mut got = 0;
        for OfferedWorker { worker, terms, .. } in named {
            // A lender may send more workers than it was asked for.
            if self.borrower.lenders.len() >= MAX_PROMISED {
                let oldest = self.borrower.lenders.values().map(|(_, asked)| *asked).min();
                self.borrower.lenders.retain(|_, (_, asked)| Some(*asked) != oldest);
            }
            self.borrower.lenders.insert(worker.clone(), (ask.whom.peer.clone(), ask.sent));
            let room = got < ask.needed && self.borrower.awaits() < MAX_PROMISED;
            if !room || self.borrower.promises.contains_key(&worker) {
                continue;
            }
            // The worker may have arrived before this answer. Then it is a guest already.
            got += 1;
            let terms = terms.map(|terms| Promised {
                loan_id: terms.loan_id,
                epoch: terms.epoch,
                lease: ask.sent + terms.lease,
                term: terms.lease,
                agreed: terms.agreed,
            });
            let owner = Party::of_neighbour(&ask.whom);
            let name = ask.whom.name.clone();
            let promise = Promise { owner, name, asks_back: ask.whom.asks_back, terms, since: now, until };
            let loan_id = promise.loan_id();
            let fits = |visit: &Visit| visit.loan_id.as_ref() == loan_id || (!visit.native && visit.loan_id.is_none());
            let came = |visit: &Visit| visit.stage == Stage::Active && fits(visit);
            if self.borrower.guests.get(&worker).is_some_and(came) {
                self.invite(&worker, promise);
            } else {
                self.borrower.promises.insert(worker, promise);
            }
        }
        if listed == 0 && offered > 0 {
            got = offered.min(ask.needed);
            let coming = self.borrower.awaits();
            got = got.min(u32::try_from(MAX_PROMISED.saturating_sub(coming)).unwrap_or(0));
            if got > 0 {
                self.borrower.unnamed.by.push((ask.whom.clone(), got));
                self.borrower.unnamed.until = until;
            }
        }
        got
    }

    fn refused(&mut self, whom: &Neighbour, why: &str) {
        if self.borrower.round.as_ref().is_some_and(|round| round.of_many) {
            self.borrower.passed.insert(whom.peer.clone());
        }
        why.clone_into(&mut self.borrower.outcome);
        self.ctx.record_decision(whom.peer.as_str(), why.to_owned());
        self.ctx.event(EventKind::LoanRefused, None, Some(&whom.peer), why.to_owned());
    }

    /// Reports that a request was sent, but was answered by an error or by the end of the connection. Another program
    /// may only understand another form of the request.
    pub fn not_understood(&mut self, token: Token, reason: &str, now: Time) {
        let Some(ask) = self.borrower.take_ask(token) else { return self.failed(token, reason, now) };
        if self.borrower.form_failed(&ask.whom) {
            let why =
                format!("{} does not answer this form of request_help: {}", ask.whom.name, quote(reason, MAX_QUOTE));
            self.ctx.out.log(LogLevel::Info, format!("{why}; trying another form"));
            return self.ask(ask.whom, ask.needed, now);
        }
        self.ask_failed(&ask, reason, now);
    }

    /// Goes on with the next neighbour, because this request has failed.
    pub(super) fn ask_failed(&mut self, ask: &Ask, reason: &str, now: Time) {
        let why = format!("{} could not be asked: {}", ask.whom.name, quote(reason, MAX_QUOTE));
        self.refused(&ask.whom, &why);
        self.ask_next(now);
    }

    pub(super) fn tick_round(&mut self, now: Time) {
        if let Some(ask) = self.borrower.round.as_mut().and_then(|round| round.ask.take_if(|ask| ask.until <= now)) {
            self.ctx.out.notice(Notice::Drop { token: ask.token });
            let why = format!("{} did not answer within {}", ask.whom.name, span(now.since(ask.sent)));
            self.ctx.out.log(LogLevel::Warn, format!("request_help: {why}"));
            self.borrower.form_failed(&ask.whom);
            self.refused(&ask.whom, &why);
            self.ask_next(now);
        }
        for (worker, promise) in take_out(&mut self.borrower.promises, |promise| promise.until <= now) {
            let within = span(self.ctx.config.match_timeout);
            let text = format!("{} promised this worker, but it did not arrive within {within}", promise.name);
            self.ctx.record_decision(worker.as_str(), text.clone());
            self.ctx.event(EventKind::LoanEnded, Some(&worker), Some(&promise.owner.peer), format!("{worker}: {text}"));
        }
        if self.borrower.unnamed.until <= now {
            self.borrower.unnamed.by.clear();
        }
    }

    /// Whether this master is saturated and has found a master to ask for workers, or has borrowed some.
    pub fn is_asking(&self) -> bool {
        self.is_borrowing()
            || (self.borrower.load.saturated && (self.borrower.round.is_some() || self.borrower.fruitless > 0))
    }

    /// Explains in one sentence whom this master asks for workers, or why it asks nobody.
    pub fn why_asks(&self, now: Time) -> String {
        let load = &self.borrower.load;
        if let Some(ask) = self.borrower.round.as_ref().and_then(|round| round.ask.as_ref()) {
            let name = &ask.whom.name;
            let needed = workers(ask.needed as usize);
            return format!("waits for {name}, which was asked for {needed} {} ago", span(now.since(ask.sent)));
        }
        if !load.saturated && !load.has_leftovers {
            let pending = load.pending;
            let capacity = load.capacity;
            let hold = span(load.hold);
            return match pending > capacity {
                true => format!(
                    "asks nobody yet: {pending} jobs waiting are above capacity={capacity}, but not yet for {hold}"
                ),
                false => {
                    format!("asks nobody: {} waiting, saturated above capacity={capacity}", counted(pending, "job"))
                }
            };
        }
        if let Some(promise) = self.borrower.promises.values().next() {
            let count = workers(self.borrower.awaits());
            let since = span(now.since(promise.since));
            return format!("asks nobody: {count} on the way, promised {since} ago by {}", promise.name);
        }
        if self.borrower.unnamed.count() > 0 {
            return format!("asks nobody: {} on the way", workers(self.borrower.unnamed.count() as usize));
        }
        if !self.borrower.lacks() {
            let here = workers(self.borrower.helping().filter(|visit| visit.is_useful()).count());
            let recalled = workers(self.borrower.recalled as usize);
            return format!(
                "asks nobody: {here} borrowed and {recalled} called back from loans are enough for {}, capacity={}",
                counted(load.pending, "job"),
                load.capacity
            );
        }
        if self.borrower.again > now {
            return format!("asks again in {}: {}", span(self.borrower.again.since(now)), self.borrower.outcome);
        }
        format!("is about to ask: {}", self.borrower.outcome)
    }
}

impl Promise {
    /// The id of the loan, if the owner is native.
    pub(super) fn loan_id(&self) -> Option<&LoanId> {
        self.terms.as_ref().map(|terms| &terms.loan_id)
    }

    /// The loan as users see it, if it has an id.
    pub(super) fn view(&self, worker: &ServerId, now: Time) -> Option<LoanView> {
        let terms = self.terms.as_ref()?;
        Some(LoanView {
            loan_id: terms.loan_id.clone(),
            worker: worker.clone(),
            out: false,
            peer: self.owner.peer.to_string(),
            status: LoanState::Moving,
            epoch: Some(terms.epoch),
            lease: Some(terms.lease.since(now)),
            agreed: terms.agreed,
            age: now.since(self.since),
            done: 0,
            reason: format!("{} has promised it, but it has not arrived yet", self.name),
        })
    }
}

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

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use super::guests::{Stage, Visit};
use super::need::Offers;
use super::{Borrower, MAX_OLDER};
use crate::core::LogLevel;
use crate::core::loans::agenda::take_out;
use crate::core::loans::context::{Context, span, workers};
use crate::core::loans::{MAX_PROMISED, MAX_ROUND, Neighbour, Notice, Party, Token};
use crate::time::Time;
use crate::wire::{
    Epoch, EventKind, LoanAnswer, LoanForm, LoanId, LoanRequest, LoanState, LoanView, MAX_QUOTE, MAX_WORKERS_NEEDED,
    NativeLoanRequest, OfferedWorker, RequestId, ServerId, ServiceName, quote,
};

/// Pause after a round, until the node's load shows how much the new guests help.
const PAUSE: Duration = Duration::from_secs(2);

/// The longest pause after rounds without a promise. So a borrower asks again at most this long after a worker becomes
/// free.
const PAUSE_MOST: Duration = Duration::from_secs(10);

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
    fn form(self) -> Option<LoanForm> {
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
struct Ask {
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

    /// Whether a round may begin.
    pub(in crate::core::loans) fn wants_neighbours(&self, now: Time) -> bool {
        self.round.is_none() && self.awaits() == 0 && self.again <= now && self.lacks()
    }

    /// Begins a round with the neighbours that are worth asking.
    pub(in crate::core::loans) fn neighbours(&mut self, ctx: &mut Context, known: Vec<Neighbour>, now: Time) {
        if !self.wants_neighbours(now) {
            return;
        }
        let itself = |one: &Neighbour| one.peer == ctx.own.server_id || one.address == ctx.own.address;
        let mut queue: Vec<Neighbour> = known.into_iter().filter(|one| !itself(one)).collect();
        let all = queue.len();
        queue.retain(|one| one.alive && !one.saturated && self.lack_of(one.offers()) > 0);
        if queue.is_empty() {
            // Nobody is asked, so a longer pause would spare nobody.
            self.outcome = self.nobody_of(all);
            self.again = self.again.max(now + PAUSE);
            return;
        }
        let of_many = queue.len() > MAX_ROUND;
        let fresh = queue.iter().filter(|one| !self.passed.contains(&one.peer)).count();
        if !of_many || fresh == 0 {
            self.passed.clear();
        } else {
            let known: BTreeSet<&ServerId> = queue.iter().map(|one| &one.peer).collect();
            self.passed.retain(|peer| known.contains(peer));
        }
        let more = of_many && (fresh == 0 || fresh > MAX_ROUND);
        let rank = |one: &Neighbour| (self.passed.contains(&one.peer), one.score);
        queue.sort_by(|a, b| rank(a).cmp(&rank(b)).then_with(|| a.peer.cmp(&b.peer)));
        queue.truncate(MAX_ROUND);
        self.round = Some(Round { queue: queue.into(), of_many, more, ask: None, got: 0 });
        self.ask_next(ctx, now);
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
        let (wanted, which) = (wanted.join(", "), if all == 1 { "master" } else { "masters" });
        format!("{all} {which} known, but none that is ALIVE, not saturated, and offers {wanted}")
    }

    /// The next neighbour of the round that can help, and how many workers to ask for.
    fn next_of_round(&mut self) -> Option<(Neighbour, u32)> {
        while self.lacks() {
            let whom = self.round.as_mut()?.queue.pop_front()?;
            let needed = self.lack_of(whom.offers()).min(MAX_WORKERS_NEEDED);
            if needed > 0 {
                return Some((whom, needed));
            }
        }
        None
    }

    /// Asks the next neighbour, or ends the round.
    fn ask_next(&mut self, ctx: &mut Context, now: Time) {
        if self.round.is_none() {
            return;
        }
        let Some((whom, needed)) = self.next_of_round() else { return self.end_round(ctx, now) };
        let (pending, capacity) = (self.load.pending, self.load.capacity);
        let detail = format!(
            "{} is asked for {}: {pending} jobs pending, capacity={capacity}",
            whom.name,
            workers(needed as usize)
        );
        ctx.record_decision(whom.peer.as_str(), detail.clone());
        ctx.event(EventKind::LoanAsked, None, Some(&whom.peer), detail);
        self.ask(ctx, whom, needed, now);
    }

    fn ask(&mut self, ctx: &mut Context, whom: Neighbour, needed: u32, now: Time) {
        let (token, request_id) = (ctx.token(), ctx.request_id());
        let services = self.load.needs.iter().map(|need| need.service.clone()).collect();
        let native = NativeLoanRequest { services, group: ctx.own.group.clone() };
        let request = LoanRequest {
            master: Some(ctx.own.server_id.clone()),
            name: Some(ctx.own.name.clone()),
            address: Some(ctx.own.address.clone()),
            port: Some(ctx.own.address.port),
            load: self.load.pending,
            capacity: self.load.capacity,
            needed,
            native: whom.native.then_some(native),
            dialect: self.request_forms.get(&whom.peer).and_then(|form| form.form()),
        };
        ctx.trace_sent("request_help", Some(&request_id), whom.peer.as_str());
        let to = whom.party();
        ctx.out.notice(Notice::Ask { token, to, link: whom.link, request_id: request_id.clone(), request });
        let ask = Ask { token, request_id, whom, needed, sent: now, until: now + ctx.config.answer };
        if let Some(round) = &mut self.round {
            round.ask = Some(ask);
        }
    }

    fn end_round(&mut self, ctx: &mut Context, now: Time) {
        let Some(round) = self.round.take() else { return };
        let pause = if round.got > 0 || !self.lacks() {
            self.fruitless = 0;
            PAUSE
        } else if round.more {
            // Some neighbours have not been asked yet, so do not lengthen the pause.
            ctx.rng.shortened(PAUSE)
        } else {
            let doubled = PAUSE.saturating_mul(1 << self.fruitless.min(8));
            self.fruitless = self.fruitless.saturating_add(1);
            ctx.rng.shortened(doubled.min(PAUSE_MOST))
        };
        self.again = self.again.max(now + pause);
    }

    /// Handles a neighbour's answer.
    pub(in crate::core::loans) fn answered(&mut self, ctx: &mut Context, token: Token, answer: LoanAnswer, now: Time) {
        let Some(ask) = self.take_ask(token) else {
            let (LoanAnswer::Accepted { master, .. } | LoanAnswer::Rejected { master, .. }) = &answer;
            let who = master.as_ref().map_or("a master without an id", ServerId::as_str);
            let text = format!("a late answer from {who} to a request for workers is ignored");
            return ctx.out.log(LogLevel::Info, text);
        };
        let (name, peer) = (ask.whom.name.clone(), ask.whom.peer.clone());
        if !ask.whom.native && (self.request_forms.len() < MAX_OLDER || self.request_forms.contains_key(&peer)) {
            self.request_forms.entry(peer.clone()).or_default().answered = true;
        }
        match answer {
            LoanAnswer::Rejected { reason, .. } => {
                ctx.trace_received("response_rejected", Some(&ask.request_id), peer.as_str());
                let reason = quote(&reason, MAX_QUOTE);
                self.refused(ctx, &ask.whom, &format!("{name} refuses: {reason}"));
            }
            LoanAnswer::Accepted { offered, workers: named, dialect, .. } => {
                ctx.trace_received("response_accepted", Some(&ask.request_id), peer.as_str());
                // A neighbour that offers in the form of protocol 2025/2 expects `COMMAND_RELEASE` before its workers
                // go home, and knows no other way.
                let mut ask = ask;
                let older = dialect == Some(LoanForm::Older);
                ask.whom.asks_back |= older;
                self.speaks_older(&peer, older);
                let got = self.promised(ctx, &ask, offered, named, now);
                if got == 0 {
                    self.refused(ctx, &ask.whom, &format!("{name} agreed, but offered no workers"));
                } else {
                    self.outcome = format!("{name} has promised {}", workers(got as usize));
                    let detail = format!("{}, of {} asked for", self.outcome, ask.needed);
                    ctx.record_decision(peer.as_str(), detail.clone());
                    ctx.event(EventKind::LoanAccepted, None, Some(&peer), detail);
                    if let Some(round) = &mut self.round {
                        round.got += got;
                    }
                }
            }
        }
        self.ask_next(ctx, now);
    }

    /// Notes whether a neighbour speaks protocol 2025/2. Then its workers may come late, or under other names than it
    /// promised.
    pub(in crate::core::loans) fn speaks_older(&mut self, peer: &ServerId, older: bool) {
        if !older {
            self.older.remove(peer);
        } else if self.older.len() < MAX_OLDER {
            self.older.insert(peer.clone());
        }
    }

    /// Records the promised workers. Returns how many of them count.
    fn promised(&mut self, ctx: &Context, ask: &Ask, offered: u32, named: Vec<OfferedWorker>, now: Time) -> u32 {
        let until = now + ctx.config.match_timeout;
        let listed = named.len();
        let mut got = 0;
        for OfferedWorker { worker, terms, .. } in named {
            let room = got < ask.needed && self.promises.len() + (self.unnamed.count() as usize) < MAX_PROMISED;
            if !room || self.promises.contains_key(&worker) {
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
            let (owner, name) = (ask.whom.party(), ask.whom.name.clone());
            let promise = Promise { owner, name, asks_back: ask.whom.asks_back, terms, since: now, until };
            let loan_id = promise.loan_id();
            let fits = |visit: &Visit| visit.loan_id.as_ref() == loan_id || (!visit.native && visit.loan_id.is_none());
            let came = |visit: &Visit| visit.stage == Stage::Active && fits(visit);
            if self.guests.get(&worker).is_some_and(came) {
                self.invite(&worker, promise);
            } else {
                self.promises.insert(worker, promise);
            }
        }
        if listed == 0 && offered > 0 {
            got = offered.min(ask.needed);
            let coming = self.awaits();
            got = got.min(u32::try_from(MAX_PROMISED.saturating_sub(coming)).unwrap_or(0));
            if got > 0 {
                self.unnamed.by.push((ask.whom.clone(), got));
                self.unnamed.until = until;
            }
        }
        got
    }

    fn refused(&mut self, ctx: &mut Context, whom: &Neighbour, why: &str) {
        if self.round.as_ref().is_some_and(|round| round.of_many) {
            self.passed.insert(whom.peer.clone());
        }
        why.clone_into(&mut self.outcome);
        ctx.record_decision(whom.peer.as_str(), why.to_owned());
        ctx.event(EventKind::LoanRefused, None, Some(&whom.peer), why.to_owned());
    }

    /// Notes that a stranger did not answer this form of the request. Returns whether there is a form that was not
    /// tried yet.
    fn form_failed(&mut self, whom: &Neighbour) -> bool {
        let room = self.request_forms.len() < MAX_OLDER || self.request_forms.contains_key(&whom.peer);
        if whom.native || !room {
            return false;
        }
        let form = self.request_forms.entry(whom.peer.clone()).or_default();
        // A form that worked before gets a second chance.
        if !std::mem::take(&mut form.answered) {
            form.failed += 1;
        }
        form.failed < FORMS.len()
    }

    /// Handles a request that the neighbour answered with an error or by closing the connection. A stranger is then
    /// asked in another form.
    pub(in crate::core::loans) fn ask_not_understood(
        &mut self,
        ctx: &mut Context,
        token: Token,
        reason: &str,
        now: Time,
    ) -> bool {
        let Some(ask) = self.take_ask(token) else { return false };
        if self.form_failed(&ask.whom) {
            let why =
                format!("{} does not answer this form of request_help: {}", ask.whom.name, quote(reason, MAX_QUOTE));
            ctx.out.log(LogLevel::Info, format!("{why}; trying another form"));
            self.ask(ctx, ask.whom, ask.needed, now);
            return true;
        }
        let why = format!("{} could not be asked: {}", ask.whom.name, quote(reason, MAX_QUOTE));
        self.refused(ctx, &ask.whom, &why);
        self.ask_next(ctx, now);
        true
    }

    /// Handles a failed request. Returns false if the token does not belong to this request.
    pub(super) fn ask_failed(&mut self, ctx: &mut Context, token: Token, reason: &str, now: Time) -> bool {
        let Some(ask) = self.take_ask(token) else { return false };
        let why = format!("{} could not be asked: {}", ask.whom.name, quote(reason, MAX_QUOTE));
        self.refused(ctx, &ask.whom, &why);
        self.ask_next(ctx, now);
        true
    }

    pub(super) fn tick_round(&mut self, ctx: &mut Context, now: Time) {
        let late = self.round.as_ref().and_then(|round| round.ask.as_ref()).filter(|ask| ask.until <= now);
        if let Some(token) = late.map(|ask| ask.token)
            && let Some(ask) = self.take_ask(token)
        {
            ctx.out.notice(Notice::Drop { token });
            let why = format!("{} did not answer within {}", ask.whom.name, span(now.since(ask.sent)));
            ctx.out.log(LogLevel::Warn, format!("request_help: {why}"));
            self.form_failed(&ask.whom);
            self.refused(ctx, &ask.whom, &why);
            self.ask_next(ctx, now);
        }
        let late = |promise: &Promise| promise.until <= now;
        for (worker, promise) in take_out(&mut self.promises, |_, promise| late(promise)) {
            let within = span(ctx.config.match_timeout);
            let text = format!("{} promised this worker, but it did not arrive within {within}", promise.name);
            ctx.record_decision(worker.as_str(), text.clone());
            ctx.event(EventKind::LoanEnded, Some(&worker), Some(&promise.owner.peer), format!("{worker}: {text}"));
        }
        if self.unnamed.until <= now {
            self.unnamed.by.clear();
        }
    }

    fn take_ask(&mut self, token: Token) -> Option<Ask> {
        self.round.as_mut()?.ask.take_if(|ask| ask.token == token)
    }

    /// Explains in one sentence whom this master asks for workers, or why it asks nobody.
    pub(in crate::core::loans) fn why_asks(&self, now: Time) -> String {
        let load = &self.load;
        if let Some(ask) = self.round.as_ref().and_then(|round| round.ask.as_ref()) {
            let (name, needed) = (&ask.whom.name, workers(ask.needed as usize));
            return format!("waits for {name}, which was asked for {needed} {} ago", span(now.since(ask.sent)));
        }
        if !load.saturated {
            let (pending, capacity, hold) = (load.pending, load.capacity, span(load.hold));
            return match pending > capacity {
                true => format!(
                    "asks nobody yet: {pending} jobs pending are above capacity={capacity}, but not yet for {hold}"
                ),
                false => format!("asks nobody: {pending} jobs pending, saturated above capacity={capacity}"),
            };
        }
        if let Some(promise) = self.promises.values().next() {
            let count = workers(self.awaits());
            let since = span(now.since(promise.since));
            return format!("asks nobody: {count} on the way, promised {since} ago by {}", promise.name);
        }
        if self.unnamed.count() > 0 {
            return format!("asks nobody: {} on the way", workers(self.unnamed.count() as usize));
        }
        if !self.lacks() {
            let useful = |visit: &&Visit| visit.stage == Stage::Active && visit.is_useful();
            let here = workers(self.guests.values().filter(useful).count());
            let recalled = workers(self.recalled as usize);
            return format!(
                "asks nobody: {here} borrowed and {recalled} called back from loans are enough for {} jobs, capacity={}",
                load.pending, load.capacity
            );
        }
        if self.again > now {
            return format!("asks again in {}: {}", span(self.again.since(now)), self.outcome);
        }
        format!("is about to ask: {}", self.outcome)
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

impl Neighbour {
    pub(super) fn party(&self) -> Party {
        Party { peer: self.peer.clone(), address: Some(self.address.clone()) }
    }
}

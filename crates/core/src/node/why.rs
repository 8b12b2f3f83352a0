//! WHY: explains in one sentence why a job, worker, peer or loan is in its state, and lists the latest decisions with
//! their reasons.

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_state_machine::Identity;
use mutirao_wire::cause::Extra;
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{
    Body, Decision, ErrorAnswer, ErrorCode, JobRef, JobStatus, LoanId, MAX_QUOTE, ServerId, WHY_PAGE, WhyAnswer,
    WhyQuery, quote,
};

use super::loans::{why_asks, why_no_stranger};
use super::subjects::Explainer;

/// Ids of at least this many bytes are replaced by names in sentences. A shorter one could be a part of any word.
const LONG_ID: usize = 32;

/// The number of decisions that are kept.
const KEPT: usize = 1000;

/// A decision that is repeated within this time is merged with the previous one.
const FOLDED: Duration = Duration::from_secs(60);

/// A decision that is kept.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Kept {
    seq: u64,
    at: Time,
    about: String,
    text: String,
    /// For decisions that are merged: how often it was made, and since when.
    folded: Option<(u64, Time)>,
}

impl Kept {
    fn sentence(&self) -> String {
        match self.folded {
            Some((times, since)) if times > 1 => {
                let span = Seconds(self.at.since(since));
                format!("{}; {times} times within {span} s, and this is the last", self.text)
            }
            _ => self.text.clone(),
        }
    }
}

/// The latest decisions, newest last.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Decisions {
    kept: VecDeque<Kept>,
    seq: u64,
}

impl Decisions {
    /// Records a decision.
    pub(super) fn note(&mut self, about: String, text: String, now: Time) {
        self.keep(about, text, None, now);
    }

    /// Records a decision that may repeat often. It replaces the last one about the same subject if that was recorded
    /// in this way, too.
    pub(super) fn fold(&mut self, about: String, text: String, now: Time) {
        let mut folded = (1, now);
        if let Some(last) = self.kept.iter().rposition(|kept| kept.about == about)
            && let Some((times, since)) = self.kept[last].folded
            && now.since(self.kept[last].at) < FOLDED
        {
            folded = (times + 1, since);
            self.kept.remove(last);
        }
        self.keep(about, text, Some(folded), now);
    }

    fn keep(&mut self, about: String, text: String, folded: Option<(u64, Time)>, now: Time) {
        self.seq += 1;
        if self.kept.len() >= KEPT {
            self.kept.pop_front();
        }
        self.kept.push_back(Kept { seq: self.seq, at: now, about, text, folded });
    }

    /// The sentences about a subject.
    #[cfg(test)]
    pub(super) fn about(&self, about: &str) -> Vec<String> {
        self.kept.iter().filter(|kept| kept.about == about).map(Kept::sentence).collect()
    }

    /// A page of decisions, newest first: those before a number and about a subject, where these are given. Also
    /// returns whether there are more.
    fn latest(&self, before: Option<u64>, about: Option<&str>, now: Time) -> (Vec<Decision>, bool) {
        let wanted = |kept: &&Kept| {
            before.is_none_or(|before| kept.seq < before) && about.is_none_or(|about| kept.about == about)
        };
        let mut rest = self.kept.iter().rev().filter(wanted);
        let page = rest.by_ref().take(WHY_PAGE).map(|kept| Decision {
            seq: kept.seq,
            age: now.since(kept.at),
            about: kept.about.clone(),
            text: kept.sentence(),
        });
        let page = page.collect();
        (page, rest.next().is_some())
    }
}

impl Explainer<'_> {
    pub(super) fn why(&self, query: &WhyQuery, now: Time) -> Body {
        let (why, about, before) = match query {
            WhyQuery::Latest { before } => (Ok(None), None, *before),
            WhyQuery::Job(job) => (self.why_job(job, now).map(Some), None, None),
            WhyQuery::Worker(worker) => {
                let worker = self.named_worker(worker);
                (self.why_worker(&worker, now).map(Some), Some(worker.as_str().to_owned()), None)
            }
            WhyQuery::Peer(peer) => match self.why_peer(peer, now) {
                Ok((id, why)) => (Ok(Some(why)), Some(id), None),
                Err(error) => (Err(error), None, None),
            },
            WhyQuery::Loan(loan) => (self.why_loan(loan, now).map(Some), Some(loan.as_str().to_owned()), None),
        };
        match why {
            Ok(why) => {
                let why = why.map(|why| self.with_names(why, now));
                let named = why.is_none() || about.is_some();
                let (decisions, more) = match named {
                    true => self.comm.decisions.latest(before, about.as_deref(), now),
                    false => (Vec::new(), false),
                };
                let server_id = self.own.identity.server_id.clone();
                let answer = Body::WhyAnswer(Box::new(WhyAnswer { server_id, why, decisions, more }));
                let job = if let WhyQuery::Job(job) = query { self.queue.find(job) } else { None };
                match job.and_then(|number| self.waits().advice(number, now)) {
                    Some(advice) => answer.with(Extra::Advice(advice)),
                    None => answer,
                }
            }
            Err(detail) => {
                let mut error = ErrorAnswer::new("WHY", ErrorCode::NotFound, detail);
                error.retry = false;
                Body::Error(Box::new(error))
            }
        }
    }

    /// Replaces the ids of masters and workers in a sentence by their names.
    fn with_names(&self, mut sentence: String, now: Time) -> String {
        for entry in self.registry.view(now) {
            if let (Some(id), Some(name)) = (&entry.server_id, &entry.name)
                && id.as_str().len() >= LONG_ID
            {
                sentence = sentence.replace(id.as_str(), name);
            }
        }
        let is_gap = |letter: char| !letter.is_alphanumeric() && letter != '-';
        let named = |part: &str| {
            let word = part.trim_end_matches(is_gap);
            let id = Some(word).filter(|word| word.len() >= LONG_ID).and_then(ServerId::new);
            [id.and_then(|id| self.history.known_name(&id)).unwrap_or(word), &part[word.len()..]].concat()
        };
        sentence.split_inclusive(is_gap).map(named).collect()
    }

    fn why_job(&self, job: &JobRef, now: Time) -> Result<String, String> {
        let view =
            self.queue.find(job).and_then(|number| self.queue.shown(number, now, false).map(|view| (number, view)));
        let Some((number, view)) = view else {
            let job = match job {
                JobRef::Id(id) => id.as_str(),
                JobRef::Key(key) => key,
            };
            return Err(format!(
                "no job `{}` is known here: it belongs to another master, or its result has expired",
                quote(job, MAX_QUOTE)
            ));
        };
        let reason = self.waits().why_queued(number).map(|(_, reason)| reason).or(view.reason).unwrap_or_default();
        let worker = view.worker.as_ref().map(|worker| format!(" on worker {worker}")).unwrap_or_default();
        let attempt = view.attempt;
        let past = self.queue.past(number, now).map(|past| format!("; {past}")).unwrap_or_default();
        let copies = self.copies.as_ref().and_then(|it| it.describe(number)).map(|it| format!("; {it}"));
        let why = match view.status {
            _ if self.queue.lags(number) => reason,
            JobStatus::Queued | JobStatus::Delayed => match self.queue.last_failure(number) {
                Some(why) => format!("{reason}; attempt {attempt} has ended: {why}"),
                None => reason,
            },
            JobStatus::Running => {
                format!("attempt {attempt} runs{worker}{}{past}", self.queue.traffic_of(number, now).suffix())
            }
            JobStatus::Ok => format!("it ended OK at attempt {attempt}{worker}{past}"),
            status => format!("{} at attempt {attempt}{worker}: {reason}{past}", status.as_str()),
        };
        // The reason of a waiting job has named them.
        let failing = if self.queue.is_queued(number) { String::new() } else { self.waits().failing_workers(number) };
        Ok(why + &copies.unwrap_or_default() + &failing)
    }

    /// Finds the id of a worker by its id or name: a worker of the farm, or this node itself.
    fn named_worker(&self, worker: &ServerId) -> ServerId {
        let Identity { server_id, name } = &self.own.identity;
        match self.farm.named(worker).or_else(|| self.slots.as_ref()?.named(worker.as_str()).cloned()) {
            Some(known) => known,
            None if self.worker.is_some() && worker.as_str() == name => server_id.clone(),
            None => worker.clone(),
        }
    }

    fn why_worker(&self, worker: &ServerId, now: Time) -> Result<String, String> {
        if let Some(machine) = self.worker.as_ref().filter(|_| *worker == self.own.identity.server_id) {
            return Ok(machine.why(now));
        }
        let failing = self.queue.failing_workers(now).filter(|it| it.is_called(worker.as_str()));
        let here = self.farm.reason_of(worker, now).into_iter().chain(failing.take(3).map(|it| it.reason));
        let here = here.reduce(|first, second| format!("{first}; {second}"));
        let lent = self.why_slots(worker, now).or_else(|| self.why_whole(worker, now));
        match (here, lent) {
            (Some(here), Some(lent)) => Ok(format!("{here}; {lent}")),
            (Some(why), None) | (None, Some(why)) => Ok(why),
            (None, None) => {
                Err(format!("no worker `{}` is known here; WORKERS lists them", quote(worker.as_str(), MAX_QUOTE)))
            }
        }
    }

    /// Who has slots of a worker. `None`: it is lent only whole.
    fn why_slots(&self, worker: &ServerId, now: Time) -> Option<String> {
        let slots = self.slots.as_deref()?;
        let loans = slots.views(now).filter(|view| view.worker == *worker);
        let mut loans: Vec<String> = loans.map(|view| format!("{} on loan {}", view.reason, view.loan_id)).collect();
        let withheld = self
            .farm
            .not_lent(worker)
            .map(str::to_owned)
            .or_else(|| super::slots::why_not_offered(slots, self.farm, worker, now));
        loans.extend(withheld.map(|why| format!("not lent: {why}")));
        if !loans.is_empty() {
            let limit = self.farm.lend_slots(worker).filter(|most| *most > 0);
            loans.extend(limit.map(|most| format!("its owner limits the slots that it lends (--lend-slots {most})")));
            return Some(loans.join("; "));
        }
        let is_here = self.farm.is_borrowed(worker) == Some(false) && self.farm.lends_slots(worker);
        let is_lent_whole = self.loans.as_ref().is_some_and(|loans| loans.has_lent(worker));
        if !slots.is_open_to_borrowers() || !is_here || is_lent_whole {
            return None;
        }
        if let Some(why) = slots.why_not_lent() {
            return Some(format!("not lent: {why}"));
        }
        // Foreign masters borrow it whole. The limits for that, such as the default of `keep`, do not apply to slots.
        let whole = self.why_whole(worker, now)?;
        Some(format!("no master asks for its slots, and as a whole worker it is {whole}"))
    }

    /// Whether a worker is lent whole, and why.
    fn why_whole(&self, worker: &ServerId, now: Time) -> Option<String> {
        let own: Vec<_> = self.farm.own(&self.comm.links).collect();
        self.loans.as_ref()?.why(worker, &own, now)
    }

    fn why_peer(&self, peer: &str, now: Time) -> Result<(String, String), String> {
        let entry = self.members().entries(now).into_iter().find(|entry| {
            entry.key == peer || entry.name.as_deref() == Some(peer) || entry.address.to_string() == peer
        });
        if self.is_this_master(peer, entry.is_some()) {
            return Ok((self.own.identity.server_id.as_str().to_owned(), self.why_itself(now)));
        }
        let Some(entry) = entry else {
            return Err(format!("no peer `{}` is known here; NODES lists them", quote(peer, MAX_QUOTE)));
        };
        let asks = self.whom_it_asks(now).map(|asks| format!("; for workers this master {asks}")).unwrap_or_default();
        Ok((entry.key.clone(), format!("{}: {}{asks}", entry.status.as_str(), entry.reason)))
    }

    /// Whom this master asks for help, or why it asks nobody. `None`: it borrows nothing.
    fn whom_it_asks(&self, now: Time) -> Option<String> {
        let mut asks = why_asks(self.loans.as_ref()?, self.slots.as_deref(), now);
        asks.extend(why_no_stranger(self.registry, self.load).map(|why| format!("; {why}")));
        Some(asks)
    }

    /// Whether `peer` means this master: by its id, its address, or its name if no peer has the same.
    fn is_this_master(&self, peer: &str, known: bool) -> bool {
        let Identity { server_id, name } = &self.own.identity;
        let called = peer == server_id.as_str()
            || peer == self.directory().own_address().to_string()
            || (peer == name && !known);
        self.worker.is_none() && called
    }

    /// Whether this master is saturated, and why it does or does not ask for workers.
    fn why_itself(&self, now: Time) -> String {
        let report = self.load.report();
        let config = self.load.config();
        let saturated = match self.load.saturated_since() {
            Some(since) => format!("saturated for {} s", Seconds(now.since(since))),
            None => "not saturated".to_owned(),
        };
        let pending = report.pending;
        let capacity = config.capacity;
        let release = config.release;
        let asks = self.whom_it_asks(now).unwrap_or_else(|| "neither lends nor borrows".to_owned());
        let drained = self.duties().why_retiring().map(|why| format!("{why}; ")).unwrap_or_default();
        format!(
            "{drained}it is this master itself, {saturated}: {pending} jobs waiting, capacity={capacity}, release={release}; \
             for workers it {asks}"
        )
    }

    fn why_loan(&self, loan: &LoanId, now: Time) -> Result<String, String> {
        let why = self.loans.as_ref().and_then(|loans| loans.why_loan(loan, now));
        let of_slots = || self.slots.as_ref()?.views(now).find(|view| view.loan_id == *loan).map(|view| view.reason);
        why.or_else(of_slots).ok_or_else(|| format!("no loan `{loan}` is known here; LOANS lists them"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_thousand_are_kept_and_told_page_by_page_the_newest_first() {
        let mut decisions = Decisions::default();
        let at = |nth: u64| Time::ZERO + Duration::from_secs(nth);
        for nth in 1..=1234 {
            decisions.note(["w", "p"][(nth % 2) as usize].to_owned(), format!("number {nth}"), at(nth));
        }
        let mut before = None;
        let mut told = Vec::new();
        loop {
            let (page, more) = decisions.latest(before, None, at(1300));
            assert!(page.len() <= WHY_PAGE);
            before = page.last().map(|last| last.seq);
            told.extend(page);
            if !more {
                break;
            }
        }
        assert_eq!(told.len(), KEPT);
        assert_eq!((told[0].seq, told[0].age, told[999].seq), (1234, Duration::from_secs(66), 235));
        let (about, more) = decisions.latest(None, Some("p"), at(1300));
        assert!(more && about.iter().all(|decision| decision.about == "p"));
    }

    #[test]
    fn what_is_decided_again_and_again_is_one_decision_that_tells_how_often() {
        let mut decisions = Decisions::default();
        let at = |ms: u64| Time::ZERO + Duration::from_millis(ms);
        decisions.note("w".into(), "it goes".into(), at(0));
        for nth in 0..5000 {
            decisions.fold("x".into(), format!("refused for {} workers", nth % 2 + 1), at(nth));
            decisions.fold("y".into(), "refused".into(), at(nth));
        }
        assert_eq!(decisions.kept.len(), 3);
        assert_eq!(decisions.about("x"), ["refused for 2 workers; 5000 times within 4.9 s, and this is the last"]);
        assert_eq!(decisions.about("w"), ["it goes"]);
        // A different decision in between prevents merging, and so does a long pause.
        decisions.note("x".into(), "it gets one".into(), at(5001));
        decisions.fold("x".into(), "refused".into(), at(5002));
        decisions.fold("x".into(), "refused".into(), at(5003) + FOLDED);
        assert_eq!(decisions.about("x")[1..], ["it gets one", "refused", "refused"]);
    }
}

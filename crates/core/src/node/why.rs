//! Answers WHY requests: explains in one sentence why a job, worker, peer or loan is in its current state, and lists
//! recent decisions with their reasons.

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_state_machine::Identity;
use mutirao_wire::facts::Facts;
use mutirao_wire::slots::denial_in;
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{
    Body, Decision, ErrorAnswer, ErrorCode, JobRef, JobStatus, LoanId, MAX_QUOTE, ServerId, Status, WHY_PAGE,
    WhyAnswer, WhyQuery, quote, status_words,
};

use super::loans::{explain_borrowing, why_no_third_party};
use super::subjects::Explainer;

/// Only ids of at least this many bytes are replaced by names in explanations. A shorter id could match part of an
/// ordinary word.
const MIN_REPLACED_ID_LEN: usize = 32;

/// The number of ids that are listed for an ambiguous name.
const MAX_CANDIDATES: usize = 5;

/// The number of decisions that are kept.
const MAX_DECISIONS: usize = 1000;

/// A decision that is repeated within this time is merged with the previous one.
const MERGE_WINDOW: Duration = Duration::from_secs(60);

/// One entry of the decision log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct DecisionEntry {
    seq: u64,
    at: Time,
    about: String,
    text: String,
    /// For a merged decision: how often it was made, and when it was first made.
    repeats: Option<(u64, Time)>,
}

impl DecisionEntry {
    fn display_text(&self) -> String {
        match self.repeats {
            Some((times, since)) if times > 1 => {
                let span = Seconds(self.at.since(since));
                format!("{}; {times} times within {span} s", self.text)
            }
            _ => self.text.clone(),
        }
    }
}

/// The latest decisions, newest last.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct DecisionLog {
    entries: VecDeque<DecisionEntry>,
    seq: u64,
}

impl DecisionLog {
    /// Records a decision.
    pub(super) fn record(&mut self, about: String, text: String, now: Time) {
        self.push(about, text, None, now);
    }

    /// Records a decision that may recur often. It is merged with the previous entry on the same topic if that is
    /// recent and also came from this method.
    pub(super) fn record_coalesced(&mut self, about: String, text: String, now: Time) {
        let mut repeats = (1, now);
        if let Some(last) = self.entries.iter().rposition(|entry| entry.about == about)
            && let Some((times, since)) = self.entries[last].repeats
            && now.since(self.entries[last].at) < MERGE_WINDOW
        {
            repeats = (times + 1, since);
            self.entries.remove(last);
        }
        self.push(about, text, Some(repeats), now);
    }

    fn push(&mut self, about: String, text: String, repeats: Option<(u64, Time)>, now: Time) {
        self.seq += 1;
        if self.entries.len() >= MAX_DECISIONS {
            self.entries.pop_front();
        }
        self.entries.push_back(DecisionEntry { seq: self.seq, at: now, about, text, repeats });
    }

    /// The texts of the decisions on a topic.
    #[cfg(test)]
    pub(super) fn about(&self, about: &str) -> Vec<String> {
        self.entries.iter().filter(|entry| entry.about == about).map(DecisionEntry::display_text).collect()
    }

    /// Returns a page of decisions, newest first, and whether there are more. `before` filters by sequence number, and
    /// `about` by topic.
    fn latest(&self, before: Option<u64>, about: Option<&str>, now: Time) -> (Vec<Decision>, bool) {
        let wanted = |entry: &&DecisionEntry| {
            before.is_none_or(|before| entry.seq < before) && about.is_none_or(|about| entry.about == about)
        };
        let mut rest = self.entries.iter().rev().filter(wanted);
        let page = rest.by_ref().take(WHY_PAGE).map(|entry| Decision {
            seq: entry.seq,
            age: now.since(entry.at),
            about: entry.about.clone(),
            text: entry.display_text(),
        });
        let page = page.collect();
        (page, rest.next().is_some())
    }
}

impl Explainer<'_> {
    pub(super) fn why(&self, query: &WhyQuery, now: Time) -> Body {
        if let Some(error) = self.refuse_ambiguous(query, now) {
            return Body::Error(Box::new(error));
        }
        let (why, about, before) = match query {
            WhyQuery::Latest { before } => (Ok(None), None, *before),
            WhyQuery::Job(job) => (self.why_job(job, now).map(Some), None, None),
            WhyQuery::Worker(worker) => {
                let worker = self.resolve_worker(worker);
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
                    true => self.outbox.decisions.latest(before, about.as_deref(), now),
                    false => (Vec::new(), false),
                };
                let server_id = self.own.identity.server_id.clone();
                let job = if let WhyQuery::Job(job) = query { self.queue.find(job) } else { None };
                let failing = job.into_iter().flat_map(|number| self.waits().failing_workers(number));
                let facts = failing.map(|it| Facts {
                    of: it.worker.to_string(),
                    why: Some(self.with_names(it.reason, now)),
                    ..Facts::default()
                });
                let advice = job.and_then(|number| self.waits().advice(number, now)).unwrap_or_default();
                let failing_workers = facts.collect();
                Body::WhyAnswer(Box::new(WhyAnswer { server_id, why, advice, failing_workers, decisions, more }))
            }
            Err(detail) => {
                let mut error = ErrorAnswer::new("WHY", ErrorCode::NotFound, detail);
                error.retry = false;
                Body::Error(Box::new(error))
            }
        }
    }

    /// Replaces the ids of masters and workers in a sentence by their names.
    fn with_names(&self, mut text: String, now: Time) -> String {
        for entry in self.registry.view(now) {
            if let (Some(id), Some(name)) = (&entry.server_id, &entry.name)
                && id.as_str().len() >= MIN_REPLACED_ID_LEN
            {
                text = text.replace(id.as_str(), name);
            }
        }
        let is_gap = |letter: char| !letter.is_alphanumeric() && letter != '-';
        let named = |part: &str| {
            let word = part.trim_end_matches(is_gap);
            let id = Some(word).filter(|word| word.len() >= MIN_REPLACED_ID_LEN).and_then(ServerId::new);
            [id.and_then(|id| self.history.known_name(&id)).unwrap_or(word), &part[word.len()..]].concat()
        };
        text.split_inclusive(is_gap).map(named).collect()
    }

    fn why_job(&self, job: &JobRef, now: Time) -> Result<String, String> {
        let view = self
            .queue
            .find(job)
            .and_then(|number| self.queue.report().shown_view(number, now, false).map(|view| (number, view)));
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
        let past = self.queue.report().describe_wait(number, now).map(|past| format!("; {past}")).unwrap_or_default();
        let replication = self.replicator.as_ref().and_then(|it| it.describe(number)).map(|it| format!("; {it}"));
        let why = match view.status {
            _ if self.queue.is_status_lagging(number) => reason,
            JobStatus::Queued | JobStatus::Delayed => match self.queue.last_failure(number) {
                Some(why) => format!("{reason}; attempt {attempt} has ended: {why}"),
                None => reason,
            },
            JobStatus::Running => {
                let transfers = self.queue.report().transfer_progress(number, now).suffix();
                format!("attempt {attempt} runs{worker}{transfers}{past}")
            }
            JobStatus::Ok => format!("succeeded at attempt {attempt}{worker}{past}"),
            JobStatus::Cancelled if attempt == 0 => format!("cancelled before it started: {reason}{past}"),
            status => format!("{} at attempt {attempt}{worker}: {reason}{past}", status_words::word(status)),
        };
        let why = match view.result.as_ref().or(self.queue.partial_output(number)).and_then(denial_in) {
            Some(denial) if !why.contains(&denial) => format!("{why}; {denial}"),
            _ => why,
        };
        // The reason of a waiting job already names the failing workers.
        let failing =
            if self.queue.is_queued(number) { String::new() } else { self.waits().describe_failing_workers(number) };
        Ok(why + &replication.unwrap_or_default() + &failing)
    }

    /// The workers with this id or name: those in the farm, or else those on loan.
    fn find_workers(&self, word: &ServerId) -> Vec<ServerId> {
        let own = self.farm.find_by_name(word);
        let on_loan = self.slots.iter().flat_map(|slots| slots.find_workers(word.as_str()));
        if own.is_empty() { on_loan.cloned().collect() } else { own }
    }

    /// Refuses a query whose name belongs to several workers, or to several live peers.
    fn refuse_ambiguous(&self, query: &WhyQuery, now: Time) -> Option<ErrorAnswer> {
        let (kind, word, ids) = match query {
            WhyQuery::Worker(word) => {
                ("workers", word.as_str(), Vec::from_iter(self.find_workers(word).iter().map(ServerId::to_string)))
            }
            // A worker of this master takes precedence over the namesakes that other masters have.
            WhyQuery::Peer(word) if self.find_workers(&ServerId::new(word.as_str())?).is_empty() => {
                let entries = self.members().entries(now).into_iter();
                let named = entries.filter(|it| it.status == Status::Alive && it.name.as_ref() == Some(word));
                ("peers", word.as_str(), named.map(|it| format!("{} at {}", it.key, it.address)).collect())
            }
            _ => return None,
        };
        if ids.len() < 2 {
            return None;
        }
        let examples = ids[..ids.len().min(MAX_CANDIDATES)].join(" or ");
        let detail = format!("{} {kind} are called `{word}`; expected an id, such as {examples}", ids.len());
        Some(ErrorAnswer::new("WHY", ErrorCode::BadField, detail))
    }

    /// Resolves a worker's id or name to its id. The worker may be in the farm, on loan, or this node itself.
    fn resolve_worker(&self, worker: &ServerId) -> ServerId {
        let Identity { server_id, name } = &self.own.identity;
        match self.find_workers(worker).pop() {
            Some(known) => known,
            None if self.worker.is_some() && worker.as_str() == name => server_id.clone(),
            None => worker.clone(),
        }
    }

    fn why_worker(&self, worker: &ServerId, now: Time) -> Result<String, String> {
        if let Some(machine) = self.worker.as_ref().filter(|_| *worker == self.own.identity.server_id) {
            return Ok(machine.why(now));
        }
        let failing = self.scheduler.failing_workers(self.queue, now).filter(|it| it.matches_name(worker.as_str()));
        let here = self.farm.describe_state(worker, now).into_iter().chain(failing.take(3).map(|it| it.reason));
        let here = here.reduce(|first, second| format!("{first}; {second}"));
        let lent = self.why_slots(worker, now).or_else(|| self.why_whole_loan(worker, now));
        match (here, lent) {
            (Some(here), Some(lent)) => Ok(format!("{here}; {lent}")),
            (Some(why), None) | (None, Some(why)) => Ok(why),
            (None, None) => Err(format!(
                "no worker `{}` is known here; `mutirao member ls` lists them",
                quote(worker.as_str(), MAX_QUOTE)
            )),
        }
    }

    /// Explains who has borrowed a worker's slots, or why nobody has. `None` if it can only be lent whole.
    fn why_slots(&self, worker: &ServerId, now: Time) -> Option<String> {
        let slots = self.slots.as_deref()?;
        let loans = slots.views(now).filter(|view| view.worker == *worker);
        let mut loans: Vec<String> = loans.map(|view| format!("{} on loan {}", view.reason, view.loan_id)).collect();
        let not_lendable = self
            .farm
            .why_not_lendable(worker)
            .map(str::to_owned)
            .or_else(|| super::slots::why_not_offered(slots, self.farm, worker, now));
        loans.extend(not_lendable.map(|why| format!("not lent: {why}")));
        if !loans.is_empty() {
            let limit = self.farm.lend_slot_limit(worker).filter(|most| *most > 0);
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
        // Explain whole-worker loans separately, because third-party masters borrow only whole workers. The limits on
        // those loans, such as the number of workers that a lender keeps (`keep`), do not apply to slots.
        let has_third_party = self.registry.loan_peers().into_iter().any(|peer| !peer.native);
        let whole = self.why_whole_loan(worker, now)?;
        let whole = if has_third_party {
            format!("; for third-party masters, which borrow entire workers, it is {whole}")
        } else {
            String::new()
        };
        Some(format!("no other master needs its slots{whole}"))
    }

    /// Explains why a worker is or is not lent as a whole.
    fn why_whole_loan(&self, worker: &ServerId, now: Time) -> Option<String> {
        let own: Vec<_> = self.farm.lending_candidates(&self.outbox.links).collect();
        self.loans.as_ref()?.explain_worker(worker, &own, now)
    }

    fn why_peer(&self, peer: &str, now: Time) -> Result<(String, String), String> {
        let entry = self.members().rows(now).into_iter().find(|entry| {
            entry.key == peer || entry.name.as_deref() == Some(peer) || entry.address.to_string() == peer
        });
        if self.is_this_master(peer, entry.is_some()) {
            return Ok((self.own.identity.server_id.as_str().to_owned(), self.why_self(now)));
        }
        let Some(entry) = entry else {
            return Err(format!("no peer `{}` is known here; `mutirao member ls` lists them", quote(peer, MAX_QUOTE)));
        };
        let asks = self.describe_borrowing(now).map(|asks| format!("; this master {asks}")).unwrap_or_default();
        Ok((entry.key.clone(), format!("{}: {}{asks}", entry.status.as_str(), entry.reason)))
    }

    /// Describes which masters this one asks for help, or why it asks none. `None` if borrowing is disabled.
    fn describe_borrowing(&self, now: Time) -> Option<String> {
        let mut asks = explain_borrowing(self.loans.as_ref()?, self.slots.as_deref(), now);
        asks.extend(why_no_third_party(self.registry, self.load).map(|why| format!("; {why}")));
        Some(asks)
    }

    /// Whether `peer` is this master's id or address, or its name if no peer shares that name.
    fn is_this_master(&self, peer: &str, known: bool) -> bool {
        let Identity { server_id, name } = &self.own.identity;
        let called = peer == server_id.as_str()
            || peer == self.directory().own_address().to_string()
            || (peer == name && !known);
        self.worker.is_none() && called
    }

    /// Explains whether this master is saturated, and why it is or is not borrowing workers.
    fn why_self(&self, now: Time) -> String {
        let report = self.load.report();
        let config = self.load.config();
        let saturated = match self.load.saturated_since() {
            Some(since) => format!("overloaded for {} s", Seconds(now.since(since))),
            None => "not overloaded".to_owned(),
        };
        let pending = report.pending;
        let capacity = config.capacity;
        let release = config.release;
        let asks = self.describe_borrowing(now).unwrap_or_else(|| "neither lends nor borrows".to_owned());
        let drained = self.duties().why_retiring().map(|why| format!("{why}; ")).unwrap_or_default();
        format!(
            "{drained}this master is {saturated} ({pending} jobs waiting, capacity={capacity}, release={release}); \
             it {asks}"
        )
    }

    fn why_loan(&self, loan: &LoanId, now: Time) -> Result<String, String> {
        let why = self.loans.as_ref().and_then(|loans| loans.explain_loan(loan, now));
        let of_slots = || self.slots.as_ref()?.views(now).find(|view| view.loan_id == *loan).map(|view| view.reason);
        why.or_else(of_slots).ok_or_else(|| format!("no loan `{loan}` is known here; `mutirao loan ls` lists them"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_thousand_decisions_are_kept_and_paged_newest_first() {
        let mut decisions = DecisionLog::default();
        let at = |nth: u64| Time::ZERO + Duration::from_secs(nth);
        for nth in 1..=1234 {
            decisions.record(["w", "p"][(nth % 2) as usize].to_owned(), format!("number {nth}"), at(nth));
        }
        let mut before = None;
        let mut listed = Vec::new();
        loop {
            let (page, more) = decisions.latest(before, None, at(1300));
            assert!(page.len() <= WHY_PAGE);
            before = page.last().map(|last| last.seq);
            listed.extend(page);
            if !more {
                break;
            }
        }
        assert_eq!(listed.len(), MAX_DECISIONS);
        assert_eq!((listed[0].seq, listed[0].age, listed[999].seq), (1234, Duration::from_secs(66), 235));
        let (about, more) = decisions.latest(None, Some("p"), at(1300));
        assert!(more && about.iter().all(|decision| decision.about == "p"));
    }

    #[test]
    fn a_repeated_decision_is_merged_into_one_entry_with_a_count() {
        let mut decisions = DecisionLog::default();
        let at = |ms: u64| Time::ZERO + Duration::from_millis(ms);
        decisions.record("w".into(), "it goes".into(), at(0));
        for nth in 0..5000 {
            decisions.record_coalesced("x".into(), format!("refused for {} workers", nth % 2 + 1), at(nth));
            decisions.record_coalesced("y".into(), "refused".into(), at(nth));
        }
        assert_eq!(decisions.entries.len(), 3);
        assert_eq!(decisions.about("x"), ["refused for 2 workers; 5000 times within 4.9 s"]);
        assert_eq!(decisions.about("w"), ["it goes"]);
        // A different decision in between prevents merging, and so does a long pause.
        decisions.record("x".into(), "it gets one".into(), at(5001));
        decisions.record_coalesced("x".into(), "refused".into(), at(5002));
        decisions.record_coalesced("x".into(), "refused".into(), at(5003) + MERGE_WINDOW);
        assert_eq!(decisions.about("x")[1..], ["it gets one", "refused", "refused"]);
    }
}

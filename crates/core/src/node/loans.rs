//! Connects the state machine that lends and borrows whole workers to the node, passing it requests from other masters
//! and updates from the ledger.
//!
//! A worker's *epoch* is a version number that rises as the worker is moved between masters, so that stale messages can
//! be recognised.

use std::collections::BTreeSet;
use std::time::Duration;

use mutirao_loans::slots::{LendingRule, SlotLoans};
use mutirao_loans::whole::{
    IncomingLoanRequest, LendCandidate, ProposalFailure, ProposalId, WorkerLoans, borrower_address,
};
use mutirao_peers::registry::Registry;
use mutirao_state_machine::links::Reply;
use mutirao_state_machine::{LinkId, StateMachine};
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{
    Body, Epoch, ErrorAnswer, ErrorCode, LoanAction, LoanAnswer, MAX_NAME_BYTES, MAX_QUOTE, ReleaseAnswer, RequestId,
    ServerId, StatusAck, quote,
};

use super::outbox::stopping_error;
use super::ownership::ADOPTION_REQUEST;
use super::subjects::Lending;
use super::worker_side::not_a_master;
use crate::load::LoadMonitor;

/// The delay between a change to the ledger's loans and reconciling with them. Changes come in bursts, and the leader
/// may confirm an entry before this member has applied it.
pub(super) const LEDGER_CHECK_DELAY: Duration = Duration::from_secs(1);

/// Describes which masters this one asks for slots and workers, or why it asks none. The text has no subject, because
/// the caller puts this master's name before it.
pub(super) fn explain_borrowing(loans: &WorkerLoans, slots: Option<&SlotLoans>, now: Time) -> String {
    match slots.filter(|slots| slots.policy().rule == LendingRule::Slots) {
        Some(slots) if loans.is_asking() => {
            format!(
                "{}; for loans of entire workers, this master {}",
                slots.describe_borrowing(),
                loans.describe_borrowing(now)
            )
        }
        Some(slots) => slots.describe_borrowing(),
        None => loans.describe_borrowing(now),
    }
}

/// A clause explaining why a master with waiting jobs is not asking a third-party peer for workers. `None` if it has no
/// such peer, or is asking.
pub(super) fn why_no_third_party(registry: &Registry, load: &LoadMonitor) -> Option<String> {
    let report = load.report();
    if report.saturated || report.pending == 0 {
        return None;
    }
    let third_party = registry.loan_peers().into_iter().find(|it| it.alive && !it.native)?;
    let capacity = load.config().capacity;
    let rule = match report.pending > capacity {
        true => format!(
            "only after the queue has had more than {capacity} waiting jobs for {} s; use --hold to shorten that time",
            Seconds(load.config().hold)
        ),
        false => format!("only when more than {capacity} jobs are waiting; use --capacity to lower that number"),
    };
    Some(format!("{}, a third-party master, is asked for workers {rule}", quote(&third_party.name, MAX_NAME_BYTES)))
}

impl Lending<'_> {
    /// Handles a request about loans.
    pub(super) fn on_loan_request(&mut self, reply: Reply, body: Body, now: Time) {
        let Some(from) = self.outbox.links.get(reply.link).map(|link| link.remote.ip()) else {
            return self.outbox.skip_answer(&reply);
        };
        if self.loans.is_none()
            || self.own.stopped
            || (self.availability().is_retiring() && matches!(body, Body::LoanRequest(_)))
        {
            return self.refuse_loan_request(&reply, &body);
        }
        let sender = self.directory().verified_sender(reply.link);
        // Refuse a request from a new group member that has not authenticated yet. It would be treated as an unknown
        // master, and neither side could then end the loan cleanly. It will authenticate shortly and ask again.
        if let Body::LoanRequest(request) = &body
            && request.native.is_some()
            && sender.is_none()
            && request.master.as_ref().is_some_and(|master| self.directory().is_member(master))
        {
            return self.refuse_loan_request(&reply, &body);
        }
        match body {
            Body::LoanRequest(request) => {
                let (known, trusted) = self.directory().identify_borrower(&request, from, sender);
                if let Some(known) = &known {
                    self.registry.record_activity(&known.address, "asks for workers");
                }
                let candidates = self.candidates(known.as_ref().map(|it| &it.peer));
                let mut incoming = IncomingLoanRequest { reply, from, request: *request, known, trusted, candidates };
                let is_out_of_reach = self.exclude_unreachable_workers(&mut incoming);
                let Some(loans) = &mut self.loans else { return };
                if is_out_of_reach {
                    loans.refuse_unreachable(incoming, now)
                } else {
                    loans.on_loan_request(incoming, now)
                }
            }
            Body::Release(release) => {
                let Some(loans) = &mut self.loans else { return };
                loans.on_release_command(reply, sender.as_ref(), from, *release, now);
            }
            Body::Returned(returned) => {
                let worker = returned.loan_id.is_some().then(|| returned.worker.clone());
                let Some(loans) = &mut self.loans else { return };
                loans.on_worker_returned(sender.as_ref(), from, *returned, reply.id.as_ref(), now);
                // Acknowledge the return to a native master, which is recognised by its loan id. Third-party protocols
                // define no answer, but a sender that sets a request ID may be expecting one.
                match worker.is_some() || reply.id.is_some() {
                    true => self.outbox.reply(&reply, Body::StatusAck(Box::new(StatusAck { worker, attempt: None }))),
                    false => self.outbox.skip_answer(&reply),
                }
            }
            Body::LoanAction(action) => {
                let Some(peer) = sender else {
                    let detail = "only a mutirão master that has identified itself on this connection may send this";
                    return self.outbox.reply_error(&reply, ErrorAnswer::new("LOANS", ErrorCode::NotAMember, detail));
                };
                let member = self.directory().is_fellow_member(&peer);
                let Some(loans) = &mut self.loans else { return };
                match *action {
                    LoanAction::Renew { loans: ids } => loans.renew(reply, &peer, member, ids, now),
                    other => loans.on_recall(reply, &peer, other, now),
                }
            }
            Body::Loans { after } => {
                let counts = self.roster().counts();
                let Some(loans) = &self.loans else { return };
                let slots = self.slots.iter().flat_map(|slots| slots.views(now)).collect();
                let mut answer = loans.answer_with(slots, after.as_ref(), counts, now);
                answer.asks = explain_borrowing(loans, self.slots.as_deref(), now);
                answer.asks.extend(why_no_third_party(self.registry, self.load).map(|why| format!("; {why}")));
                // A restarted borrower no longer knows whether the group agreed to the loan, so check the ledger.
                if let Some(group) = &self.group {
                    let guests = answer.loans.iter_mut().filter(|view| !view.out && !view.agreed);
                    guests.for_each(|view| view.agreed = group.is_loan_open(&view.loan_id));
                }
                // For a course protocol loan, show the epoch used in its messages, which student teams compare with
                // their logs.
                for record in self.course.state().lent.iter().chain(&self.course.state().borrowed) {
                    let id = record.loan.id();
                    if let Some(view) = answer.loans.iter_mut().find(|view| view.loan_id == id) {
                        view.epoch = Some(Epoch { generation: 0, counter: record.loan.assignment_epoch });
                    }
                }
                self.outbox.reply(&reply, Body::LoansAnswer(Box::new(answer)));
            }
            _ => self.outbox.skip_answer(&reply),
        }
    }

    /// Renews the loans to third-party masters that count as ALIVE, so that they do not expire. Heartbeats cannot be
    /// relied on for this, because not all such masters answer them.
    pub(super) fn renew_third_party_loans(&mut self, now: Time) {
        let Some(loans) = self.loans.as_mut().filter(|loans| loans.deadline().is_some_and(|due| due <= now)) else {
            return;
        };
        for neighbour in self.registry.loan_peers().iter().filter(|it| it.alive && !it.native) {
            loans.peer_alive(&neighbour.peer, now);
        }
    }

    /// The workers that may be lent whole to this borrower. If it can borrow slots, only workers whose slots cannot be
    /// lent qualify.
    fn candidates(&self, borrower: Option<&ServerId>) -> Vec<LendCandidate> {
        let mut all: Vec<LendCandidate> = self.farm.lending_candidates(&self.outbox.links).collect();
        let Some(slots) = self.slots.as_deref() else { return all };
        let gets_slots = borrower.is_some_and(|borrower| slots.lends_slots_to(borrower));
        // Remove the workers whose slots are lent or offered, so that they do not count towards the minimum number of
        // workers that the lender keeps for itself.
        all.retain(|candidate| !slots.is_shared(&candidate.worker));
        for it in all.iter_mut() {
            it.idle &= self.farm.why_not_lendable(&it.worker).is_none()
                && slots.why_paused(&it.worker, self.own.now).is_none();
            it.idle &= self.farm.lend_slot_limit(&it.worker).is_none();
            it.idle &= !gets_slots || !self.farm.lends_slots(&it.worker);
        }
        all
    }

    /// If the borrower listens only on loopback, excludes the workers that could not connect to it. Returns whether
    /// that excludes all idle workers.
    fn exclude_unreachable_workers(&self, incoming: &mut IncomingLoanRequest) -> bool {
        let IncomingLoanRequest { reply, from, request, known, trusted, candidates } = incoming;
        if self.outbox.host_for_remote(reply.link).is_some() {
            let answers = known.as_ref().is_some_and(|peer| peer.native && peer.alive);
            return request.native.is_some() && !answers && request.address.as_ref().is_some_and(|it| it.is_loopback());
        }
        let Some(target) = borrower_address(request, *from, known.as_ref(), trusted, self.own.config.bind.port())
        else {
            return false;
        };
        let target = self.directory().address_for_workers(target);
        let had_idle = candidates.iter().any(|it| it.idle);
        for it in candidates.iter_mut() {
            it.idle &= match self.farm.link_of(&it.worker) {
                Some(link) => self.outbox.can_reach(link, &target),
                None => {
                    !self.outbox.loopback.is_loopback_only(&target)
                        || it.address.as_ref().is_none_or(|at| at.is_loopback())
                }
            };
        }
        had_idle && !candidates.iter().any(|it| it.idle)
    }

    /// Refuses a request because this node is a worker, is stopping, or lends nothing. Third-party masters get a
    /// refusal in their own protocol.
    fn refuse_loan_request(&mut self, reply: &Reply, body: &Body) {
        match body {
            Body::LoanRequest(_) => {
                let master = Some(self.own.identity.server_id.clone());
                let answer = LoanAnswer::Rejected { master, reason: "refused".to_owned() };
                self.outbox.reply(reply, Body::LoanAnswer(Box::new(answer)));
            }
            Body::Loans { .. } | Body::LoanAction(_) => {
                let error = if self.own.stopped {
                    stopping_error("LOANS")
                } else {
                    let none = || {
                        ErrorAnswer::new("LOANS", ErrorCode::NotAMaster, "this node does not lend or borrow workers")
                    };
                    not_a_master(self.worker.as_deref(), "LOANS").unwrap_or_else(none)
                };
                self.outbox.reply_error(reply, error);
            }
            _ => self.outbox.skip_answer(reply),
        }
    }

    /// Logs that a lender of generation 2025/2 has confirmed the return of workers. The confirmation has no other
    /// effect.
    pub(super) fn log_release_answer(
        &mut self,
        link: LinkId,
        id: Option<&RequestId>,
        answer: &ReleaseAnswer,
        now: Time,
    ) {
        let Some(remote) = self.outbox.links.get(link).map(|link| link.remote).filter(|_| self.loans.is_some()) else {
            return;
        };
        let kind = if answer.completed { "release_completed" } else { "release_ack" };
        let who = answer.master.as_ref().map_or_else(|| remote.to_string(), |master| quote(master.as_str(), MAX_QUOTE));
        self.outbox.log_loan_message(false, kind, id, &who, now);
    }

    /// Reconciles this master's loans with the ledger, which may list loans from before a restart.
    pub(super) fn check_ledger(&mut self, (): (), now: Time) {
        let (Some(loans), Some(group)) = (&mut self.loans, &self.group) else { return };
        let own = group.loans_of(&self.own.identity.server_id);
        // Report a worker lent outside the group as being at home, so that its leftover ledger entry is ended at once.
        // Such borrowers do not renew leases, so the ledger cannot show whether the worker is still away.
        let of_member: BTreeSet<&ServerId> =
            own.iter().filter(|loan| group.has_member(&loan.borrower)).map(|loan| &loan.worker).collect();
        let here = |worker: &ServerId| !of_member.contains(worker) || self.farm.is_borrowed(worker) == Some(false);
        loans.reconcile_with_ledger(&own, here, now);
    }

    /// Passes the group's answer to a loan proposal to the loans state machine.
    pub(super) fn on_proposal_answer(&mut self, mark: u64, body: &Body, now: Time) {
        let Some(loans) = &mut self.loans else { return };
        let outcome = match body {
            Body::LoanDone(done) => Ok(done.index.unwrap_or_default()),
            Body::Error(error) => {
                let why = format!("{}: {}", error.code.as_str(), error.detail);
                Err(match error.code {
                    ErrorCode::NoGroup | ErrorCode::BadField | ErrorCode::WrongState => ProposalFailure::Never(why),
                    _ => ProposalFailure::Unknown(why),
                })
            }
            _ => {
                Err(ProposalFailure::Unknown("the group's answer did not say whether the change was stored".to_owned()))
            }
        };
        loans.on_proposal_result(ProposalId(mark - ADOPTION_REQUEST), outcome, now);
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::time::Duration;

    use crate::Input;
    use mutirao_loans::whole::{LoanConfig, LoanCounts, LoanNotice, Saturation, WorkerLoans};
    use mutirao_state_machine::masters::LoanPeer;
    use mutirao_state_machine::{Config, Effect, Identity, Output, StateMachine};
    use mutirao_wire::{
        Epoch, EventKind, GroupId, LentWorker, LoanId, LoanRecord, LoanRequest, Message, MoveKind, NativeWorker,
        OfferTerms, OfferedWorker, ServiceName, ServiceOffer, WorkerAlive,
    };

    use super::*;
    use crate::node::Node;

    fn id(text: &str) -> ServerId {
        ServerId::new(text).unwrap()
    }

    fn master() -> Node {
        let identity = Identity { server_id: id("A"), name: "a".to_owned() };
        let mut node = Node::new(Config::default(), identity, 1, Time::ZERO).unwrap();
        node.lend(LoanConfig { keep: 0, ..LoanConfig::default() }, 1, 1, Time::ZERO).unwrap();
        let at = SocketAddr::from(([127, 0, 0, 1], 9101));
        for link in [2, 4] {
            node.handle(Input::LinkOpened { link: LinkId(link), local: at, remote: at }, Time::ZERO);
        }
        node
    }

    /// Sends a native worker's ALIVE on this link, and returns the messages that it gets back.
    fn alive_on(
        node: &mut Node,
        link: u64,
        worker: &str,
        owner: Option<&str>,
        loan: Option<&LoanId>,
        now: Time,
    ) -> Vec<Body> {
        let link = LinkId(link);
        let services = vec![ServiceOffer {
            name: ServiceName::new("query").unwrap(),
            methods: vec![ServiceName::new("run").unwrap()],
            idempotent: Vec::new(),
        }];
        let epoch = loan.map(|_| Epoch { generation: 0, counter: 7 });
        let native = NativeWorker {
            protocol: mutirao_wire::Protocol::OWN,
            name: worker.to_owned(),
            slots: 1,
            resources: None,
            services,
            epoch,
            loan_id: loan.cloned(),
            jobs: Vec::new(),
        };
        let worker = id(worker);
        let owner = owner.map(str::to_owned);
        let alive = WorkerAlive { worker, owner, listens: None, native: Some(Box::new(native)) };
        let message = Message::plain(Body::WorkerAlive(Box::new(alive)));
        node.handle(Input::Message { link, message }, now);
        let outputs = std::iter::from_fn(|| node.poll_output());
        let sent = outputs.filter_map(|output| match output {
            Output::Send { link: to, message } if to == link => Some(message.body),
            _ => None,
        });
        sent.collect()
    }

    /// Saturates the loans state machine so that it requests workers from its only neighbour, B.
    fn saturate(loans: &mut WorkerLoans) -> Saturation {
        let saturated = Saturation {
            saturated: true,
            pending: 150,
            capacity: 100,
            release: 60,
            workers: 1,
            ..Saturation::default()
        };
        loans.set_load(saturated.clone(), Time::ZERO);
        let known = LoanPeer {
            peer: id("B"),
            name: "b".into(),
            address: "127.0.0.1:9102".parse().unwrap(),
            link: None,
            native: true,
            alive: true,
            saturated: false,
            score: 1,
            member: false,
            services: Vec::new(),
            expects_release: false,
        };
        loans.start_round(vec![known], Time::ZERO);
        saturated
    }

    /// Makes A send a loan request to B on a dedicated connection. Returns the link and the request ID.
    fn send_request(node: &mut Node) -> (LinkId, RequestId) {
        let loans = node.loans.as_mut().unwrap();
        saturate(loans);
        node.carry_out_effects(Time::ZERO);
        let link = std::iter::from_fn(|| node.poll_output()).find_map(|output| match output {
            Output::Open { link, .. } => Some(link),
            _ => None,
        });
        let link = link.unwrap();
        let at = SocketAddr::from(([127, 0, 0, 1], 9102));
        node.handle(Input::LinkOpened { link, local: at, remote: at }, Time::ZERO);
        let mark = std::iter::from_fn(|| node.poll_output()).find_map(|output| match output {
            Output::Send { link: to, message } if to == link => message.id,
            _ => None,
        });
        (link, mark.unwrap())
    }

    /// Collects the LOAN_REFUSED events, and whether the link was closed.
    fn refusals_and_close(node: &mut Node, link: LinkId) -> (Vec<String>, bool) {
        let mut refusals = Vec::new();
        let mut closed = false;
        while let Some(output) = node.poll_output() {
            match output {
                Output::Event(event) if event.kind == EventKind::LoanRefused => refusals.push(event.detail),
                Output::Close { link: which } => closed |= which == link,
                _ => {}
            }
        }
        (refusals, closed)
    }

    #[test]
    fn an_unreadable_answer_fails_the_request_immediately_and_one_with_another_id_counts() {
        let mut node = master();
        let (link, _) = send_request(&mut node);
        node.handle(Input::Stray { link, line: "hm".to_owned(), wrong: None }, Time::ZERO);
        assert_eq!(refusals_and_close(&mut node, link), (Vec::new(), false), "the answer may come yet");
        let wrong = Some("a response_accepted whose `worker_details` is no list of workers");
        node.handle(Input::Stray { link, line: "{..}".to_owned(), wrong }, Time::ZERO);
        let (refusals, closed) = refusals_and_close(&mut node, link);
        assert!(closed && refusals.len() == 1 && refusals[0].contains("is no list of workers: `{..}`"), "{refusals:?}");

        let answer = LoanAnswer::Rejected { master: Some(id("B")), reason: "high_load".to_owned() };
        let body = Body::LoanAnswer(Box::new(answer));
        for echo in [Some(None), Some(RequestId::new("another")), None] {
            let mut node = master();
            let (link, mark) = send_request(&mut node);
            let message = Message { id: echo.unwrap_or(Some(mark)), body: body.clone() };
            node.handle(Input::Message { link, message }, Time::ZERO);
            let (refusals, closed) = refusals_and_close(&mut node, link);
            assert!(closed && refusals[0].contains("b refuses: high_load"), "{refusals:?}");
        }
    }

    #[test]
    fn a_late_answer_is_logged_with_its_request_id() {
        let mut node = master();
        let body = Body::LoanDone(Box::new(mutirao_wire::LoanDone {
            action: "RENEW".to_owned(),
            index: None,
            renewed: Vec::new(),
        }));
        let message = Message { id: RequestId::new("late-1"), body };
        node.handle(Input::Message { link: LinkId(1), message }, Time::ZERO);
        let log = std::iter::from_fn(|| node.poll_output()).filter_map(|output| match output {
            Output::Log { text, .. } => Some(text),
            _ => None,
        });
        let log: Vec<String> = log.collect();
        assert!(
            log.iter().any(|text| text.contains("loans_renewed") && text.ends_with("request_id late-1")),
            "{log:?}"
        );
    }

    /// Simulates master B granting the worker `w` to the node under test (A), after which A no longer needs it.
    fn promise_unneeded_worker(node: &mut Node, loan: &LoanId) {
        let loans = node.loans.as_mut().unwrap();
        let saturated = saturate(loans);
        let token = std::iter::from_fn(|| loans.poll_effect()).find_map(|effect| match effect {
            Effect::Notice(LoanNotice::RequestWorkers { token, .. }) => Some(token),
            _ => None,
        });
        let epoch = Epoch { generation: 0, counter: 7 };
        let terms = OfferTerms { loan_id: loan.clone(), epoch, lease: Duration::from_secs(30), agreed: true };
        let workers = vec![OfferedWorker { worker: id("w"), address: None, terms: Some(terms) }];
        let answer = LoanAnswer::Accepted { master: Some(id("B")), offered: 1, workers, dialect: None };
        loans.on_loan_answer(token.unwrap(), answer, Time::ZERO);
        loans.set_load(Saturation { saturated: false, released: true, pending: 0, ..saturated }, Time::ZERO);
        while loans.poll_effect().is_some() {}
    }

    #[test]
    fn a_worker_that_is_no_longer_needed_is_returned_right_after_its_welcome() {
        let mut node = master();
        let loan = LoanId::new("B-1").unwrap();
        promise_unneeded_worker(&mut node, &loan);
        let sent = alive_on(&mut node, 2, "w", Some("B"), Some(&loan), Time::ZERO);
        let [_, Body::Move(order)] = sent.as_slice() else { panic!("{sent:?}") };
        assert_eq!(order.kind, MoveKind::Return);
        assert_eq!(order.native.as_ref().unwrap().loan_id.as_ref(), Some(&loan));
    }

    #[test]
    fn a_promised_worker_counts_as_borrowed_whatever_it_claims_and_even_if_it_is_late() {
        let requested_at = Time::ZERO;
        let late = Time::ZERO + Duration::from_secs(60);
        for (owner, now) in [(None, requested_at), (Some("A"), requested_at), (None, late)] {
            let mut node = master();
            promise_unneeded_worker(&mut node, &LoanId::new("B-1").unwrap());
            node.handle(Input::Tick, now);
            let alive = WorkerAlive { worker: id("w"), owner: owner.map(str::to_owned), listens: None, native: None };
            let message = Message::plain(Body::WorkerAlive(Box::new(alive)));
            node.handle(Input::Message { link: LinkId(2), message }, now);
            let is_borrowed = |output| matches!(output, Output::Event(it) if it.kind == EventKind::WorkerBorrowed);
            assert!(std::iter::from_fn(|| node.poll_output()).any(is_borrowed), "{owner:?} at {now:?}");
        }
    }

    #[test]
    fn a_worker_is_counted_once_wherever_it_is() {
        let mut node = master();
        let loan = LoanId::new("B-1").unwrap();
        let comes = |node: &mut Node, link: u64, worker: &str, owner: Option<&str>, loan: Option<&LoanId>| {
            alive_on(node, link, worker, owner, loan, Time::ZERO)
        };
        comes(&mut node, 2, "own", None, None);
        assert_eq!(node.roster().counts(), LoanCounts { local: 1, lent: 0, borrowed: 0 });
        // The worker has received its move command, but has not left yet.
        let request = LoanRequest {
            master: Some(id("C")),
            name: None,
            address: Some("127.0.0.1:9103".parse().unwrap()),
            port: None,
            load: 150,
            capacity: 100,
            needed: 1,
            native: None,
            dialect: None,
        };
        let message = Message { id: RequestId::new("r"), body: Body::LoanRequest(Box::new(request)) };
        node.handle(Input::Message { link: LinkId(4), message }, Time::ZERO);
        assert!(node.farm.link_of(&id("own")).is_some(), "it is here");
        assert_eq!(node.roster().counts(), LoanCounts { local: 0, lent: 1, borrowed: 0 });
        node.handle(Input::LinkClosed { link: LinkId(2), reason: "gone".to_owned() }, Time::ZERO);
        assert_eq!(node.roster().counts(), LoanCounts { local: 0, lent: 1, borrowed: 0 });

        let mut node = master();
        promise_unneeded_worker(&mut node, &loan);
        comes(&mut node, 4, "w", Some("B"), Some(&loan));
        assert_eq!(node.roster().counts(), LoanCounts { local: 0, lent: 0, borrowed: 1 });
    }

    #[test]
    fn a_loan_that_only_the_ledger_knows_is_ended_there_and_a_quiet_ledger_is_not_checked() {
        let run = |node: &mut Node, span: Duration| {
            let until = node.own.now + span;
            while let Some(due) = node.deadline().filter(|due| *due <= until) {
                node.handle(Input::Tick, due);
                while let Some(output) = node.poll_output() {
                    if let Output::WriteGroup { seq, .. } = output {
                        node.handle(Input::GroupWritten { through: seq }, due);
                    }
                }
            }
        };
        let [owner, borrower, worker] = ["A", "B", "w"].map(|id| ServerId::new(id).unwrap());
        let identity = Identity { server_id: owner.clone(), name: "a".to_owned() };
        let mut node = Node::new(Config::default(), identity, 1, Time::ZERO).unwrap();
        let stored = mutirao_state_machine::StoredGroup::fresh(GroupId::new("12345678").unwrap());
        node.agree(Default::default(), stored, [7; 32], 1, Time::ZERO).unwrap();
        node.lend(LoanConfig::default(), 2, 1, Time::ZERO).unwrap();
        run(&mut node, LEDGER_CHECK_DELAY * 5);
        assert_eq!(node.ledger_check.due, None);

        // A proposal from before the restart is committed late.
        let loan_id = LoanId::new("A-1").unwrap();
        let lease = Duration::from_secs(30);
        let epoch = Epoch { generation: 0, counter: 1 };
        let loan = LentWorker { loan_id: loan_id.clone(), worker, owner, borrower, epoch, lease };
        node.group.as_mut().unwrap().ask(99, LoanAction::Record(LoanRecord::Lend(loan)), node.own.now);
        // The test has called the group directly, so the node needs a tick to carry out the effects.
        node.group.as_mut().unwrap().poll_soon(node.own.now);
        run(&mut node, LEDGER_CHECK_DELAY / 2);
        assert!(node.group.as_ref().unwrap().is_loan_open(&loan_id));
        run(&mut node, LEDGER_CHECK_DELAY * 5);
        assert!(!node.group.as_ref().unwrap().is_loan_open(&loan_id));
        assert_eq!(node.ledger_check.due, None);
    }

    #[test]
    fn another_masters_worker_is_an_orphan_only_without_a_loan() {
        let mut node = master();
        alive_on(&mut node, 2, "lent", Some("B"), LoanId::new("B-7").as_ref(), Time::ZERO);
        alive_on(&mut node, 4, "orphan", Some("B"), None, Time::ZERO);
        assert_eq!(node.roster().orphans(), [(id("orphan"), id("B"), Epoch::default())]);
    }

    #[test]
    fn a_worker_that_comes_home_gets_a_higher_epoch_and_keeps_it() {
        let mut node = master();
        let mut welcome = || match alive_on(&mut node, 2, "w", None, LoanId::new("A-7").as_ref(), Time::ZERO).pop() {
            Some(Body::WorkerWelcome(welcome)) => welcome.terms.unwrap().epoch,
            other => panic!("{other:?}"),
        };
        let first = welcome();
        assert!(first > Epoch { generation: 0, counter: 7 });
        assert_eq!(welcome(), first, "it asks again before it has read the first welcome");
    }
}

//! Connects the state machine for loans with the node: passes on what other masters and the ledger say.

use std::time::Duration;

use mutirao_loans::slots::{Rule, Slots};
use mutirao_loans::whole::{Asked, Candidate, Loans, Proposal, Unagreed, of_borrower};
use mutirao_peers::registry::Registry;
use mutirao_sorted::SortedSet;
use mutirao_state_machine::links::Reply;
use mutirao_state_machine::{LinkId, StateMachine};
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{
    Body, Epoch, ErrorAnswer, ErrorCode, LoanAction, LoanAnswer, MAX_NAME_BYTES, MAX_QUOTE, ReleaseAnswer, RequestId,
    ServerId, StatusAck, quote,
};

use super::comm::stopping;
use super::ownership::ADOPTION;
use super::subjects::Lending;
use super::work::not_a_master;
use crate::load::Load;

/// Time from a change of the loans in the ledger until they are checked. Changes come in bursts, and the leader may
/// confirm an entry before this member has applied it.
pub(super) const CHECK_AFTER: Duration = Duration::from_secs(1);

/// Whom a master asks for slots and for workers, or why it asks nobody, as a sentence without its subject.
pub(super) fn why_asks(loans: &Loans, slots: Option<&Slots>, now: Time) -> String {
    match slots.filter(|slots| slots.policy().rule == Rule::Slots) {
        Some(slots) if loans.is_asking() => {
            format!("{}; for whole workers it {}", slots.why_asks(), loans.why_asks(now))
        }
        Some(slots) => slots.why_asks(),
        None => loans.why_asks(now),
    }
}

/// Why a master with waiting jobs asks no neighbour of the classroom, as a clause. `None` if it has none, or asks.
pub(super) fn why_no_stranger(registry: &Registry, load: &Load) -> Option<String> {
    let report = load.report();
    if report.saturated || report.pending == 0 {
        return None;
    }
    let stranger = registry.neighbours().into_iter().find(|it| it.alive && !it.native)?;
    let capacity = load.config().capacity;
    let rule = match report.pending > capacity {
        true => format!("when more than {capacity} jobs have waited for {} s (--hold)", Seconds(load.config().hold)),
        false => format!("only above the capacity of {capacity} waiting jobs; --capacity N lowers it"),
    };
    Some(format!("{}, a program of the classroom, is asked for workers {rule}", quote(&stranger.name, MAX_NAME_BYTES)))
}

impl Lending<'_> {
    /// Handles a request about loans.
    pub(super) fn loan_request(&mut self, reply: Reply, body: Body, now: Time) {
        let Some(from) = self.comm.links.get(reply.link).map(|link| link.remote.ip()) else {
            return self.comm.unanswered(&reply);
        };
        if self.loans.is_none()
            || self.own.stopped
            || (self.availability().is_retiring() && matches!(body, Body::LoanRequest(_)))
        {
            return self.no_loans(&reply, &body);
        }
        let speaker = self.directory().speaker(reply.link);
        // A new member proves its identity a moment after its admission, and then asks again. Until then it would get
        // the terms of a stranger, on which neither side can end the loan in order.
        if let Body::LoanRequest(request) = &body
            && request.native.is_some()
            && speaker.is_none()
            && request.master.as_ref().is_some_and(|master| self.directory().is_member(master))
        {
            return self.no_loans(&reply, &body);
        }
        match body {
            Body::LoanRequest(request) => {
                let (known, trusted) = self.directory().borrower(&request, from, speaker);
                if let Some(known) = &known {
                    self.registry.saw(&known.address, "asks for workers");
                }
                let candidates = self.candidates(known.as_ref().map(|it| &it.peer));
                let mut asked = Asked { reply, from, request: *request, known, trusted, candidates };
                let is_out_of_reach = self.keep_remote_workers(&mut asked);
                let Some(loans) = &mut self.loans else { return };
                if is_out_of_reach { loans.refuse_unreachable(asked, now) } else { loans.asked(asked, now) }
            }
            Body::Release(release) => {
                let Some(loans) = &mut self.loans else { return };
                loans.released(reply, speaker.as_ref(), from, *release, now);
            }
            Body::Returned(returned) => {
                let worker = returned.loan_id.is_some().then(|| returned.worker.clone());
                let Some(loans) = &mut self.loans else { return };
                loans.returned(speaker.as_ref(), from, *returned, reply.id.as_ref(), now);
                // Only native masters name the loan. For others the protocol defines no answer, but a sender that sets
                // a request ID may wait for one.
                match worker.is_some() || reply.id.is_some() {
                    true => self.comm.reply(&reply, Body::StatusAck(Box::new(StatusAck { worker, attempt: None }))),
                    false => self.comm.unanswered(&reply),
                }
            }
            Body::LoanAction(action) => {
                let Some(peer) = speaker else {
                    let detail = "only a native master that has identified itself on this connection may send this";
                    return self.comm.reply_error(&reply, ErrorAnswer::new("LOANS", ErrorCode::NotAMember, detail));
                };
                let member = self.directory().is_fellow(&peer);
                let Some(loans) = &mut self.loans else { return };
                match *action {
                    LoanAction::Renew { loans: ids } => loans.renew(reply, &peer, member, ids, now),
                    other => loans.recalled(reply, &peer, other, now),
                }
            }
            Body::Loans { after } => {
                let counts = self.roster().counts();
                let Some(loans) = &self.loans else { return };
                let slots = self.slots.iter().flat_map(|slots| slots.views(now)).collect();
                let mut answer = loans.answer_with(slots, after.as_ref(), counts, now);
                answer.asks = why_asks(loans, self.slots.as_deref(), now);
                answer.asks.extend(why_no_stranger(self.registry, self.load).map(|why| format!("; {why}")));
                // A borrower that was restarted does not know whether the group agreed. The ledger does.
                if let Some(group) = &self.group {
                    let guests = answer.loans.iter_mut().filter(|view| !view.out && !view.agreed);
                    guests.for_each(|view| view.agreed = group.holds(&view.loan_id));
                }
                // A loan of 2026/2 shows the epoch of its messages, which teams compare with their logs.
                for record in self.course.book().lent.iter().chain(&self.course.book().borrowed) {
                    let id = record.loan.id();
                    if let Some(view) = answer.loans.iter_mut().find(|view| view.loan_id == id) {
                        view.epoch = Some(Epoch { generation: 0, counter: record.loan.assignment_epoch });
                    }
                }
                self.comm.reply(&reply, Body::LoansAnswer(Box::new(answer)));
            }
            _ => self.comm.unanswered(&reply),
        }
    }

    /// Before a loan can run out, renews those of the strangers that count as ALIVE. Not all of them answer heartbeats.
    pub(super) fn renew_for_strangers(&mut self, now: Time) {
        let Some(loans) = self.loans.as_mut().filter(|loans| loans.deadline().is_some_and(|due| due <= now)) else {
            return;
        };
        for neighbour in self.registry.neighbours().iter().filter(|it| it.alive && !it.native) {
            loans.peer_alive(&neighbour.peer, now);
        }
    }

    /// The workers that may be lent whole to this borrower. One that gets slots takes only those that have none to
    /// lend.
    fn candidates(&self, borrower: Option<&ServerId>) -> Vec<Candidate> {
        let mut all: Vec<Candidate> = self.farm.own(&self.comm.links).collect();
        let Some(slots) = self.slots.as_deref() else { return all };
        let gets_slots = borrower.is_some_and(|borrower| slots.lends_slots_to(borrower));
        // A worker with guest jobs is not one of those that are kept.
        all.retain(|candidate| !slots.is_shared(&candidate.worker));
        for it in all.iter_mut() {
            it.idle &= self.farm.not_lent(&it.worker).is_none() && slots.why_rests(&it.worker, self.own.now).is_none();
            it.idle &= self.farm.lend_slots(&it.worker).is_none();
            it.idle &= !gets_slots || !self.farm.lends_slots(&it.worker);
        }
        all
    }

    /// If the borrower listens only on loopback, withholds the workers that could not connect to it. Returns whether that
    /// leaves none of the idle ones.
    fn keep_remote_workers(&self, asked: &mut Asked) -> bool {
        let Asked { reply, from, request, known, trusted, candidates } = asked;
        if self.comm.host_for_remote(reply.link).is_some() {
            let answers = known.as_ref().is_some_and(|peer| peer.native && peer.alive);
            return request.native.is_some() && !answers && request.address.as_ref().is_some_and(|it| it.is_loopback());
        }
        let Some(target) = of_borrower(request, *from, known.as_ref(), trusted, self.own.config.bind.port()) else {
            return false;
        };
        let target = self.directory().address_for_workers(target);
        let had_idle = candidates.iter().any(|it| it.idle);
        for it in candidates.iter_mut() {
            it.idle &= match self.farm.link_of(&it.worker) {
                Some(link) => self.comm.can_reach(link, &target),
                None => !self.comm.loopback.is_closed(&target) || it.address.as_ref().is_none_or(|at| at.is_loopback()),
            };
        }
        had_idle && !candidates.iter().any(|it| it.idle)
    }

    /// Refuses a request because this node is a worker, is stopping, or lends nothing. Foreign masters get a refusal in
    /// their own protocol.
    fn no_loans(&mut self, reply: &Reply, body: &Body) {
        match body {
            Body::LoanRequest(_) => {
                let master = Some(self.own.identity.server_id.clone());
                let answer = LoanAnswer::Rejected { master, reason: "refused".to_owned() };
                self.comm.reply(reply, Body::LoanAnswer(Box::new(answer)));
            }
            Body::Loans { .. } | Body::LoanAction(_) => {
                let error = if self.own.stopped {
                    stopping("LOANS")
                } else {
                    let none =
                        || ErrorAnswer::new("LOANS", ErrorCode::NotAMaster, "this node lends and borrows no workers");
                    not_a_master(self.worker.as_deref(), "LOANS").unwrap_or_else(none)
                };
                self.comm.reply_error(reply, error);
            }
            _ => self.comm.unanswered(reply),
        }
    }

    /// Logs that an owner with protocol version 2025/2 confirms the return of workers. Nothing depends on it.
    pub(super) fn release_told(&mut self, link: LinkId, id: Option<&RequestId>, answer: &ReleaseAnswer, now: Time) {
        let Some(remote) = self.comm.links.get(link).map(|link| link.remote).filter(|_| self.loans.is_some()) else {
            return;
        };
        let kind = if answer.completed { "release_completed" } else { "release_ack" };
        let who = answer.master.as_ref().map_or_else(|| remote.to_string(), |master| quote(master.as_str(), MAX_QUOTE));
        self.comm.trace(false, kind, id, &who, now);
    }

    /// Finds loans of this master that only the ledger knows, because they are from before a restart.
    pub(super) fn check_ledger(&mut self, (): (), now: Time) {
        let (Some(loans), Some(group)) = (&mut self.loans, &self.group) else { return };
        let own = group.loans_of(&self.own.identity.server_id);
        // Masters outside the group do not renew leases, so the ledger cannot tell whether their borrowed workers are
        // still on the way.
        let of_member: SortedSet<&ServerId> =
            own.iter().filter(|loan| group.has_member(&loan.borrower)).map(|loan| &loan.worker).collect();
        let here = |worker: &ServerId| !of_member.contains(worker) || self.farm.is_borrowed(worker) == Some(false);
        loans.in_ledger(&own, here, now);
    }

    /// Passes the group's answer to a loan proposal on.
    pub(super) fn proposal_answered(&mut self, mark: u64, body: &Body, now: Time) {
        let Some(loans) = &mut self.loans else { return };
        let outcome = match body {
            Body::LoanDone(done) => Ok(done.index.unwrap_or_default()),
            Body::Error(error) => {
                let why = format!("{}: {}", error.code.as_str(), error.detail);
                Err(match error.code {
                    ErrorCode::NoGroup | ErrorCode::BadField | ErrorCode::WrongState => Unagreed::Never(why),
                    _ => Unagreed::Unknown(why),
                })
            }
            _ => Err(Unagreed::Unknown("the group gave another answer".to_owned())),
        };
        loans.agreed(Proposal(mark - ADOPTION), outcome, now);
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::time::Duration;

    use mutirao_loans::whole::{Counts, LoanConfig, Loans, Notice, Saturation};
    use mutirao_state_machine::masters::Neighbour;
    use mutirao_state_machine::{Config, Effect, Identity, Input, Output, StateMachine};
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

    /// The messages to a native worker that says ALIVE on this link.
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
            name: worker.to_owned(),
            slots: 1,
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
        let said = outputs.filter_map(|output| match output {
            Output::Send { link: to, message } if to == link => Some(message.body),
            _ => None,
        });
        said.collect()
    }

    /// Puts the state machine in need of workers, with B as the only neighbour.
    fn needs(loans: &mut Loans) -> Saturation {
        let saturated = Saturation {
            saturated: true,
            pending: 150,
            capacity: 100,
            release: 60,
            workers: 1,
            ..Saturation::default()
        };
        loans.load(saturated.clone(), Time::ZERO);
        let known = Neighbour {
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
            asks_back: false,
        };
        loans.neighbours(vec![known], Time::ZERO);
        saturated
    }

    /// A sends a request to B on a connection of its own. Returns the connection and the request ID.
    fn asks(node: &mut Node) -> (LinkId, RequestId) {
        let loans = node.loans.as_mut().unwrap();
        needs(loans);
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

    /// The events about refusals, and whether the connection was closed.
    fn told(node: &mut Node, link: LinkId) -> (Vec<String>, bool) {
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
    fn an_answer_that_cannot_be_read_fails_the_request_at_once_and_one_that_bears_another_mark_counts() {
        let mut node = master();
        let (link, _) = asks(&mut node);
        node.handle(Input::Stray { link, line: "hm".to_owned(), wrong: None }, Time::ZERO);
        assert_eq!(told(&mut node, link), (Vec::new(), false), "the answer may come yet");
        let wrong = Some("a response_accepted whose `worker_details` is no list of workers");
        node.handle(Input::Stray { link, line: "{..}".to_owned(), wrong }, Time::ZERO);
        let (refusals, closed) = told(&mut node, link);
        assert!(closed && refusals.len() == 1 && refusals[0].contains("is no list of workers: `{..}`"), "{refusals:?}");

        let answer = LoanAnswer::Rejected { master: Some(id("B")), reason: "high_load".to_owned() };
        let body = Body::LoanAnswer(Box::new(answer));
        for echo in [Some(None), Some(RequestId::new("another")), None] {
            let mut node = master();
            let (link, mark) = asks(&mut node);
            let message = Message { id: echo.unwrap_or(Some(mark)), body: body.clone() };
            node.handle(Input::Message { link, message }, Time::ZERO);
            let (refusals, closed) = told(&mut node, link);
            assert!(closed && refusals[0].contains("b refuses: high_load"), "{refusals:?}");
        }
    }

    #[test]
    fn an_answer_that_comes_too_late_is_in_the_log_with_its_mark() {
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

    /// B lends the worker `w` to A, which then no longer needs it.
    fn promised_for_nothing(node: &mut Node, loan: &LoanId) {
        let loans = node.loans.as_mut().unwrap();
        let saturated = needs(loans);
        let token = std::iter::from_fn(|| loans.poll_effect()).find_map(|effect| match effect {
            Effect::Notice(Notice::Ask { token, .. }) => Some(token),
            _ => None,
        });
        let epoch = Epoch { generation: 0, counter: 7 };
        let terms = OfferTerms { loan_id: loan.clone(), epoch, lease: Duration::from_secs(30), agreed: true };
        let workers = vec![OfferedWorker { worker: id("w"), address: None, terms: Some(terms) }];
        let answer = LoanAnswer::Accepted { master: Some(id("B")), offered: 1, workers, dialect: None };
        loans.answered(token.unwrap(), answer, Time::ZERO);
        loans.load(Saturation { saturated: false, released: true, pending: 0, ..saturated }, Time::ZERO);
        while loans.poll_effect().is_some() {}
    }

    #[test]
    fn who_comes_when_it_is_not_needed_any_more_is_sent_home_behind_its_welcome() {
        let mut node = master();
        let loan = LoanId::new("B-1").unwrap();
        promised_for_nothing(&mut node, &loan);
        let told = alive_on(&mut node, 2, "w", Some("B"), Some(&loan), Time::ZERO);
        let [_, Body::Move(order)] = told.as_slice() else { panic!("{told:?}") };
        assert_eq!(order.kind, MoveKind::Return);
        assert_eq!(order.native.as_ref().unwrap().loan_id.as_ref(), Some(&loan));
    }

    #[test]
    fn a_promised_worker_is_a_guest_whatever_it_says_and_even_if_it_comes_late() {
        let asked = Time::ZERO;
        let late = Time::ZERO + Duration::from_secs(60);
        for (owner, now) in [(None, asked), (Some("A"), asked), (None, late)] {
            let mut node = master();
            promised_for_nothing(&mut node, &LoanId::new("B-1").unwrap());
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
        assert_eq!(node.roster().counts(), Counts { local: 1, lent: 0, borrowed: 0 });
        // The worker has its order but has not left yet.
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
        assert_eq!(node.roster().counts(), Counts { local: 0, lent: 1, borrowed: 0 });
        node.handle(Input::LinkClosed { link: LinkId(2), reason: "gone".to_owned() }, Time::ZERO);
        assert_eq!(node.roster().counts(), Counts { local: 0, lent: 1, borrowed: 0 });

        let mut node = master();
        promised_for_nothing(&mut node, &loan);
        comes(&mut node, 4, "w", Some("B"), Some(&loan));
        assert_eq!(node.roster().counts(), Counts { local: 0, lent: 0, borrowed: 1 });
    }

    #[test]
    fn a_loan_that_only_the_ledger_knows_is_ended_there_and_a_quiet_ledger_is_not_checked() {
        let run = |node: &mut Node, span: Duration| {
            let until = node.own.now + span;
            while let Some(due) = node.deadline().filter(|due| *due <= until) {
                node.handle(Input::Tick, due);
                while let Some(output) = node.poll_output() {
                    if let Output::WriteGroup { ticket, .. } = output {
                        node.handle(Input::GroupWritten { through: ticket }, due);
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
        run(&mut node, CHECK_AFTER * 5);
        assert_eq!(node.ledger_check.due, None);

        // A proposal from before the restart is committed late.
        let loan_id = LoanId::new("A-1").unwrap();
        let lease = Duration::from_secs(30);
        let epoch = Epoch { generation: 0, counter: 1 };
        let loan = LentWorker { loan_id: loan_id.clone(), worker, owner, borrower, epoch, lease };
        node.group.as_mut().unwrap().ask(99, LoanAction::Record(LoanRecord::Lend(loan)), node.own.now);
        // The test has called the group directly, so the node needs a tick to carry out the effects.
        node.group.as_mut().unwrap().look_soon(node.own.now);
        run(&mut node, CHECK_AFTER / 2);
        assert!(node.group.as_ref().unwrap().holds(&loan_id));
        run(&mut node, CHECK_AFTER * 5);
        assert!(!node.group.as_ref().unwrap().holds(&loan_id));
        assert_eq!(node.ledger_check.due, None);
    }

    #[test]
    fn a_guest_is_an_orphan_only_without_a_loan() {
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

//! Handles workers that connect, ask for work or leave. Decides whether each is borrowed, orphaned or returning from a
//! loan, and notifies the loans state machine before the farm answers it.
//!
//! An *orphan* is a worker that serves a master other than its owner without a loan. A worker's *epoch* is a version
//! number that rises as the worker is moved between masters, so that stale messages can be recognised. A *welcome* is a
//! native master's answer to a native worker's ALIVE.

use std::net::IpAddr;
use std::time::Duration;

use mutirao_loans::whole::{ArrivingWorker, LoanParty, THIRD_PARTY_SERVICE};
use mutirao_state_machine::links::Reply;
use mutirao_state_machine::{LinkId, LogLevel};
use mutirao_wire::time::Time;
use mutirao_wire::{
    Address, Body, Epoch, REGISTER_WAIT, Registration, ServerId, ServiceName, StatusAck, Terms, WorkerAlive,
};

use super::subjects::Arrivals;

/// An upper bound on how long a worker's registration is buffered by its session before it is handled. If the worker
/// has sent a message on another link within this time, the registration is stale.
const MAX_REGISTRATION_AGE: Duration = REGISTER_WAIT.saturating_mul(4);

/// A worker whose message has not been answered yet. It has been reported to the loans state machine, but may not be in
/// the farm yet.
pub(super) struct WorkerArrival {
    reply: Reply,
    host: IpAddr,
    alive: WorkerAlive,
    expected: ExpectedAnswer,
    status: ArrivalStatus,
}

/// The kind of answer that a worker expects.
enum ExpectedAnswer {
    Welcome,
    Ack,
    /// A job in answer to TASK REQUEST, with the worker id from the request, if any.
    Task(Option<ServerId>),
}

/// The result of reporting a worker's arrival to the loans state machine.
#[derive(Default)]
struct ArrivalStatus {
    /// A native worker's owner and epoch, as known before the loans state machine's effects are applied.
    terms: Option<Terms>,
    /// Whether the worker is here under a loan, whose terms it must be sent.
    is_borrowed: bool,
    /// Whether the effects of the loans state machine must be carried out before the worker is answered.
    waits_for_loans: bool,
}

impl WorkerArrival {
    /// Returns the worker's id if the loans state machine's effects must be applied before [`Arrivals::welcome`].
    pub(super) fn waits_for_loans(&self) -> Option<&ServerId> {
        self.status.waits_for_loans.then_some(&self.alive.worker)
    }
}

impl Arrivals<'_> {
    /// Handles a message from a worker. Returns the arrival if the worker must still be answered by
    /// [`Arrivals::welcome`]. Not used for this node's own connection to a master.
    pub(super) fn on_worker_message(&mut self, reply: Reply, body: Body, now: Time) -> Option<WorkerArrival> {
        if let Some(error) = super::worker_side::not_a_master(self.worker.as_deref(), "WORKER") {
            self.outbox.refuse_once(&reply, error);
            return None;
        }
        let Some(host) = self.outbox.links.get(reply.link).map(|link| link.remote.ip()) else {
            self.outbox.skip_answer(&reply);
            return None;
        };
        match body {
            Body::WorkerAlive(mut alive) => {
                alive.listens = self.directory().checked_listen_address(alive.listens.take(), host);
                if self.refuse_impostor(&reply, host, &alive) {
                    return None;
                }
                if alive.native.is_none() {
                    let claimed =
                        alive.owner.take().filter(|owner| !self.has_stayed_after_release(&alive.worker, owner, now));
                    alive.owner = self.owner_of(&alive.worker, claimed, reply.link, now);
                }
                let status = self.report_arrival(reply.link, &alive, None, now);
                Some(WorkerArrival { reply, host, alive: *alive, expected: ExpectedAnswer::Welcome, status })
            }
            Body::Register(registration) => self.on_registration(reply, host, *registration, now),
            Body::TaskRequest { worker } => self.on_task_request(reply, host, worker, now),
            Body::ElectionAck { worker, selected } => {
                let text =
                    format!("worker {worker} has elected `{selected}` as its master, and asks this master to confirm");
                self.outbox.log_limited(LogLevel::Info, "ELECTION_ACK of workers", text, now);
                let master = self.own.identity.name.clone();
                self.outbox.reply(&reply, Body::ElectionAccepted { master });
                None
            }
            _ => {
                self.outbox.skip_answer(&reply);
                None
            }
        }
    }

    /// Whether a third-party worker counts as this master's own although it names another owner. That happens if this
    /// master told it to go back to its lender, but it stayed. A worker that names its owner by address always counts
    /// as borrowed.
    fn has_stayed_after_release(&self, worker: &ServerId, owner: &str, now: Time) -> bool {
        let is_own = self.farm.is_borrowed(worker) == Some(false);
        self.loans.as_ref().is_some_and(|loans| loans.is_actually_local(worker, is_own, now))
            && owner.parse::<Address>().is_err()
    }

    /// The owner of a third-party worker, or `None` if it is this master's own. `claimed` is the owner that it names.
    fn owner_of(&self, worker: &ServerId, claimed: Option<String>, link: LinkId, now: Time) -> Option<String> {
        // Some programs always claim their current master as their owner, and some claim none. A worker promised by a
        // lender counts as borrowed regardless.
        claimed.filter(|owner| !self.directory().refers_to_self(owner, link)).or_else(|| {
            let lender = self.loans.as_ref()?.lender_of(worker, self.farm.local_since(worker), now)?;
            Some(lender.to_string())
        })
    }

    /// Whether a native worker that reports no loan was lent by a third-party master, whose loans have no id or epoch.
    /// `lender` is the worker's owner, if that is a known master. If the owner is a live third-party master, the worker
    /// counts as lent rather than orphaned.
    fn is_lent_by_third_party(&self, worker: &ServerId, lender: Option<&LoanParty>, now: Time) -> bool {
        let Some(loans) = self.loans.as_ref() else { return false };
        let is_alive = |lender: &LoanParty| {
            self.registry.loan_peers().iter().any(|it| it.peer == lender.peer && it.alive && !it.native)
        };
        loans.is_borrowed(worker) || loans.lender_of(worker, None, now).is_some() || lender.is_some_and(is_alive)
    }

    /// Reports a worker's arrival to the loans state machine. `home` is its owner's address, if it gave one.
    fn report_arrival(&mut self, link: LinkId, alive: &WorkerAlive, home: Option<Address>, now: Time) -> ArrivalStatus {
        let terms = self.roster().terms_for(alive);
        let own_id = self.own.identity.server_id.clone();
        let worker = alive.worker.clone();
        let native = alive.native.as_deref();
        let owner = match &terms {
            Some(terms) => (terms.owner != own_id).then(|| terms.owner.clone()),
            None => alive.owner.as_deref().and_then(ServerId::new).filter(|owner| *owner != own_id),
        };
        let epoch = native.and_then(|native| native.epoch);
        // A third-party worker that was sent away is no longer in the farm, so a new message means that it has
        // returned.
        let fresh = match native {
            Some(_) => self.farm.link_of(&worker) != Some(link),
            None => self.farm.is_borrowed(&worker) != Some(owner.is_some()),
        };
        let home = home.or_else(|| alive.owner.as_deref().and_then(|text| text.parse().ok()));
        let lender = owner.as_ref().filter(|_| fresh).and_then(|owner| {
            let at_home = || self.directory().resolve_peer(&home.as_ref()?.to_string());
            self.directory().resolve_peer(owner.as_str()).or_else(at_home)
        });
        let older = |lender: &&LoanParty| {
            let hint = lender.address.as_ref().and_then(|address| self.own.config.hints.get(address));
            hint.is_some_and(|hint| hint.older)
        };
        let older = lender.as_ref().filter(older).map(|lender| lender.peer.clone());
        let is_lent_by_third_party =
            native.is_some() && epoch.is_none() && self.is_lent_by_third_party(&worker, lender.as_ref(), now);
        let Some(loans) = &mut self.loans else { return ArrivalStatus { terms, ..ArrivalStatus::default() } };
        if let Some(owner) = owner {
            if let Some(lender) = older {
                loans.set_speaks_2025(&lender, true);
            }
            // A native worker that belongs to another master but has no loan is either orphaned or unaware of its new
            // owner.
            let orphan = native.is_some_and(|native| native.loan_id.is_none()) && !is_lent_by_third_party;
            if fresh && orphan {
                loans.on_borrowed_worker_gone(&worker, now);
            } else if fresh {
                let loan_id = native.and_then(|native| native.loan_id.clone());
                let services = match native {
                    Some(native) => native.services.iter().map(|offer| offer.name.clone()).collect(),
                    None => ServiceName::new(THIRD_PARTY_SERVICE).into_iter().collect(),
                };
                let guest = ArrivingWorker {
                    worker: worker.clone(),
                    owner: Some(owner),
                    lender,
                    home,
                    loan_id,
                    epoch,
                    native: native.is_some(),
                    services,
                };
                loans.on_worker_arrived(guest, now);
            } else if let Some(native) = native {
                loans.set_worker_services(&worker, native.services.iter().map(|offer| &offer.name), now);
            }
            // If the worker is not in the farm yet, add it first, so that the farm can deliver any move command.
            let waits_for_loans = fresh && !orphan && self.farm.is_borrowed(&worker).is_some();
            return ArrivalStatus { terms, is_borrowed: !orphan, waits_for_loans };
        }
        if !fresh {
            let known = self.farm.epoch_of(&worker).unwrap_or_default();
            let terms = terms.map(|terms| Terms { epoch: terms.epoch.max(known), ..terms });
            return ArrivalStatus { terms, ..ArrivalStatus::default() };
        }
        let generation = terms.as_ref().map_or(0, |terms| terms.epoch.generation);
        // End any loan under which the worker was borrowed, since a restarted worker forgets its loan.
        loans.on_borrowed_worker_gone(&worker, now);
        loans.on_worker_home(&worker, epoch, generation, now);
        // If the worker is not in the farm yet, add it first, so that the farm can deliver any move command.
        let waits_for_loans = native.is_some() || self.farm.is_borrowed(&worker).is_some();
        ArrivalStatus { terms, is_borrowed: false, waits_for_loans }
    }

    /// Answers an arriving worker. If it is returning from a loan, `home` is its new epoch (the version number of its
    /// assignment to a master).
    pub(super) fn welcome(
        &mut self,
        WorkerArrival { reply, host, alive, expected, status }: WorkerArrival,
        home: Option<Epoch>,
        now: Time,
    ) {
        match expected {
            ExpectedAnswer::Welcome => {
                let terms = status.terms.map(|terms| match status.is_borrowed {
                    true => self.loan_terms(&alive.worker, terms, now),
                    false => Terms { epoch: terms.epoch.max(home.unwrap_or_default()), ..terms },
                });
                self.farm.on_alive(reply, host, alive, terms, now);
            }
            ExpectedAnswer::Ack => {
                let ack = StatusAck { worker: Some(alive.worker), attempt: None };
                self.outbox.reply(&reply, Body::StatusAck(Box::new(ack)));
            }
            ExpectedAnswer::Task(worker) => self.farm.on_task_request(reply, host, worker, now),
        }
    }

    /// Fills in the owner, epoch and other loan details that a borrowed worker is sent, from the record of its loan.
    fn loan_terms(&self, worker: &ServerId, terms: Terms, now: Time) -> Terms {
        let Some(lent) = self.loans.as_ref().and_then(|loans| loans.terms(worker, now)) else { return terms };
        // The registry may know the owner's address if the loan does not.
        let owner_address = lent.owner_address.or(terms.owner_address);
        Terms { owner_address, epoch: lent.epoch.max(terms.epoch), ..lent }
    }

    /// Handles a `register_temporary_worker` that is not followed by an ALIVE.
    fn on_registration(
        &mut self,
        reply: Reply,
        host: IpAddr,
        registration: Registration,
        now: Time,
    ) -> Option<WorkerArrival> {
        let Registration { worker, home, owner, listens, wants_ack } = registration;
        // The worker has since used another link, so it is no longer waiting for this answer.
        if self.farm.was_seen_on_other_link(&worker, reply.link, now - MAX_REGISTRATION_AGE) {
            self.outbox.skip_answer(&reply);
            return None;
        }
        let owner = owner.or_else(|| home.as_ref().map(Address::to_string));
        let owner = self.owner_of(&worker, owner, reply.link, now);
        let listens = self.directory().checked_listen_address(listens.map(Into::into), host);
        let alive = WorkerAlive { worker, owner, listens, native: None };
        if self.refuse_impostor(&reply, host, &alive) {
            return None;
        }
        let status = self.report_arrival(reply.link, &alive, home, now);
        Some(WorkerArrival {
            reply,
            host,
            alive,
            expected: if wants_ack { ExpectedAnswer::Ack } else { ExpectedAnswer::Welcome },
            status,
        })
    }

    /// Handles a worker's disconnection. It may be a local worker leaving for a borrower, or a borrowed one returning
    /// to its lender.
    pub(super) fn on_worker_gone(&mut self, worker: &ServerId, now: Time) {
        let pushed = self.farm.has_pushed_move(worker);
        let Some(loans) = &mut self.loans else { return };
        loans.on_borrowed_worker_gone(worker, now);
        if pushed {
            // The worker was sent its move command, but may not have read it.
            loans.on_move_sent(worker, now);
        } else {
            loans.on_worker_left(worker, now);
        }
    }

    /// Whether a third-party program is using the id of a native worker. Its messages must not change that worker's
    /// state, so it is answered with NO_TASK.
    fn refuse_impostor(&mut self, reply: &Reply, host: IpAddr, alive: &WorkerAlive) -> bool {
        let lent = self.loans.as_ref().is_some_and(|loans| loans.has_lent_native(&alive.worker));
        if alive.native.is_some()
            || !(lent || self.farm.is_native(&alive.worker) || self.farm.is_enrolled(&alive.worker))
        {
            return false;
        }
        let worker = &alive.worker;
        let is = if lent { "is lent" } else { "is here" };
        let text = format!("a program at {host} gets no jobs: it uses the id {worker} of a mutirao worker that {is}");
        self.outbox.log_limited(LogLevel::Warn, "programs that use the id of a mutirao worker", text, self.own.now);
        self.outbox.reply(reply, Body::NoTask);
        true
    }

    /// Handles TASK REQUEST. If it comes from a lent worker, that worker has returned.
    fn on_task_request(
        &mut self,
        reply: Reply,
        host: IpAddr,
        worker: Option<ServerId>,
        now: Time,
    ) -> Option<WorkerArrival> {
        let worker_id = worker.as_ref().or_else(|| self.farm.pushed_move_on(reply.link)).cloned();
        let lent = |worker: &ServerId| self.loans.as_ref().is_some_and(|loans| loans.has_lent(worker));
        if let Some(worker_id) = worker_id.filter(lent) {
            let alive = WorkerAlive { worker: worker_id, owner: None, listens: None, native: None };
            if self.refuse_impostor(&reply, host, &alive) {
                return None;
            }
            let status = self.report_arrival(reply.link, &alive, None, now);
            return Some(WorkerArrival { reply, host, alive, expected: ExpectedAnswer::Task(worker), status });
        }
        self.farm.on_task_request(reply, host, worker, now);
        None
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::time::Duration;

    use crate::Input;
    use mutirao_loans::whole::{LoanConfig, LoanCounts};
    use mutirao_state_machine::{Config, Identity, Output, PeerHint, QueueConfig};
    use mutirao_wire::{
        Durability, HeartbeatAnswer, LoanAnswer, LoanForm, LoanRequest, LoanState, Message, MoveKind, NativeWorker,
        Registration, Release, RequestId, ServiceName, ServiceOffer,
    };

    use super::*;
    use crate::node::Node;

    const OWN: &str = "10.0.0.1:9101";
    const PEER: &str = "10.0.0.2:9102";

    fn id(text: &str) -> ServerId {
        ServerId::new(text).unwrap()
    }

    /// A master A, named ana, at 10.0.0.1:9101. It knows the third-party master SERVER_2 at 10.0.0.2:9102.
    struct ArrivalsFixture {
        node: Node,
        now: Time,
        sent: Vec<(LinkId, Body)>,
        opened: Vec<(LinkId, Address)>,
        logged: Vec<String>,
    }

    impl ArrivalsFixture {
        fn new() -> ArrivalsFixture {
            ArrivalsFixture::with_hint(PeerHint::default())
        }

        /// Like `new`, with this hint about SERVER_2.
        fn with_hint(hint: PeerHint) -> ArrivalsFixture {
            ArrivalsFixture::with(hint, Duration::from_secs(60))
        }

        fn with(hint: PeerHint, timeout: Duration) -> ArrivalsFixture {
            let identity = Identity { server_id: id("A"), name: "ana".to_owned() };
            let config = Config {
                bind: OWN.parse().unwrap(),
                peers: vec![PEER.parse().unwrap()],
                hints: [(PEER.parse().unwrap(), hint)].into(),
                timeout,
                queue: QueueConfig { durability: Durability::Memory, ..QueueConfig::default() },
                forget_owner: Duration::from_secs(120),
                ..Config::default()
            };
            let mut node = Node::new(config, identity, 1, Time::ZERO).unwrap();
            node.lend(LoanConfig { keep: 0, ..LoanConfig::default() }, 1, 1, Time::ZERO).unwrap();
            let sent = Vec::new();
            let opened = Vec::new();
            let logged = Vec::new();
            let mut fixture = ArrivalsFixture { node, now: Time::ZERO, sent, opened, logged };
            fixture.handle(Input::Tick);
            let (link, _) = fixture.opened.remove(0);
            fixture.link(link.0, "10.0.0.2:9102");
            let answer = HeartbeatAnswer { server_id: id("SERVER_2"), presence: None, details: None };
            fixture.receive(link.0, None, Body::HeartbeatAnswer(answer));
            fixture.take();
            fixture
        }

        fn handle(&mut self, input: Input) {
            self.node.handle(input, self.now);
            while let Some(output) = self.node.poll_output() {
                match output {
                    Output::Send { link, message } => self.sent.push((link, message.body)),
                    Output::Open { link, address, .. } => self.opened.push((link, address)),
                    Output::Log { text, .. } => self.logged.push(text),
                    _ => {}
                }
            }
        }

        fn link(&mut self, link: u64, remote: &str) {
            let local: SocketAddr = OWN.parse().unwrap();
            let remote: SocketAddr = remote.parse().unwrap();
            self.handle(Input::LinkOpened { link: LinkId(link), local, remote });
        }

        fn close(&mut self, link: u64) {
            self.handle(Input::LinkClosed { link: LinkId(link), reason: "gone".to_owned() });
        }

        fn receive(&mut self, link: u64, mark: Option<&str>, body: Body) {
            let message = Message { id: mark.and_then(RequestId::new), body };
            self.handle(Input::Message { link: LinkId(link), message });
        }

        fn advance(&mut self, ms: u64) {
            let end = self.now + Duration::from_millis(ms);
            while let Some(due) = self.node.deadline().filter(|due| *due <= end) {
                self.now = self.now.max(due);
                self.handle(Input::Tick);
            }
            self.now = end;
            self.handle(Input::Tick);
        }

        fn take(&mut self) -> Vec<(LinkId, Body)> {
            std::mem::take(&mut self.sent)
        }

        /// The messages on this link since the last call.
        fn sent_on(&mut self, link: u64) -> Vec<Body> {
            self.take().into_iter().filter(|(to, _)| *to == LinkId(link)).map(|(_, body)| body).collect()
        }

        fn alive(&mut self, link: u64, worker: &str, owner: Option<&str>) -> Vec<Body> {
            let owner = owner.map(str::to_owned);
            let alive = WorkerAlive { worker: id(worker), owner, listens: None, native: None };
            self.receive(link, None, Body::WorkerAlive(Box::new(alive)));
            self.sent_on(link)
        }

        fn native(&mut self, link: u64, worker: &str) {
            let name = ServiceName::new("query").unwrap();
            let services = vec![ServiceOffer { name, methods: Vec::new(), idempotent: Vec::new() }];
            let name = worker.to_owned();
            let jobs = Vec::new();
            let native = NativeWorker {
                protocol: mutirao_wire::Protocol::OWN,
                name,
                slots: 1,
                resources: None,
                services,
                epoch: None,
                loan_id: None,
                jobs,
            };
            let native = Some(Box::new(native));
            let alive = WorkerAlive { worker: id(worker), owner: None, listens: None, native };
            self.receive(link, None, Body::WorkerAlive(Box::new(alive)));
            self.take();
        }

        /// Sends a loan request for one worker on this link, on behalf of `master`.
        fn request_loan(&mut self, link: u64, master: &str) -> Vec<(LinkId, Body)> {
            let address = Some("10.0.0.2:9102".parse().unwrap());
            let request = LoanRequest { master: Some(id(master)), address, ..minimal_request() };
            self.receive(link, Some("r-1"), Body::LoanRequest(Box::new(request)));
            let sent = self.take();
            let accepted =
                |body: &Body| matches!(body, Body::LoanAnswer(it) if matches!(**it, LoanAnswer::Accepted { .. }));
            assert!(sent.iter().any(|(to, body)| *to == LinkId(link) && accepted(body)), "{sent:?}");
            sent
        }

        fn loans(&self) -> Vec<(String, LoanState)> {
            self.node.loan_views(self.now).into_iter().map(|view| (view.peer, view.status)).collect()
        }

        /// A fixture in which A's third-party worker W was waiting for work on link 6, and was pushed a command to move
        /// to SERVER_2.
        fn with_pushed_move() -> ArrivalsFixture {
            let mut fixture = ArrivalsFixture::new();
            fixture.link(6, "10.0.0.9:40000");
            fixture.alive(6, "W", None);
            fixture.advance(4_000);
            fixture.link(8, "10.0.0.2:50000");
            fixture.take();
            let sent = fixture.request_loan(8, "SERVER_2");
            let sent: Vec<Body> = sent.into_iter().filter(|(to, _)| *to == LinkId(6)).map(|(_, body)| body).collect();
            assert!(matches!(&sent[..], [Body::Move(order)] if order.kind == MoveKind::Redirect), "{sent:?}");
            fixture
        }
    }

    /// The address to which A sends a third-party worker after SERVER_2 has requested one.
    fn sent_to(fixture: &mut ArrivalsFixture) -> String {
        fixture.link(6, "10.0.0.9:40000");
        fixture.alive(6, "W", None);
        fixture.link(8, "10.0.0.2:50000");
        fixture.request_loan(8, "SERVER_2");
        match &fixture.alive(6, "W", None)[..] {
            [Body::Move(order)] => order.target.as_ref().unwrap().to_string(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn an_unnamed_borrower_is_identified_by_its_address() {
        for master in [None, Some("A_NAME_OF_ITS_OWN")] {
            for (port, peer) in [(9102, "SERVER_2"), (9109, "10.0.0.2:9109")] {
                let mut fixture = ArrivalsFixture::new();
                fixture.link(6, "10.0.0.9:40000");
                fixture.alive(6, "W", None);
                fixture.link(8, "10.0.0.2:50000");
                let request = LoanRequest {
                    master: master.map(id),
                    address: Some(format!("10.0.0.2:{port}").parse().unwrap()),
                    ..minimal_request()
                };
                fixture.receive(8, None, Body::LoanRequest(Box::new(request)));
                assert_eq!(fixture.loans(), [(peer.to_owned(), LoanState::Moving)], "{master:?} at {port}");
            }
        }
        // A request without an address, as in the course's examples, belongs to the only peer on its host.
        let mut fixture = ArrivalsFixture::new();
        fixture.link(6, "10.0.0.9:40000");
        fixture.alive(6, "W", None);
        fixture.link(8, "10.0.0.2:50000");
        fixture.receive(
            8,
            None,
            Body::LoanRequest(Box::new(LoanRequest { master: Some(id("A_NAME")), ..minimal_request() })),
        );
        assert_eq!(fixture.loans(), [("SERVER_2".to_owned(), LoanState::Moving)]);
        // The request gives the peer's worker port, which the operator has configured as a hint.
        let mut fixture = ArrivalsFixture::with_hint(PeerHint { older: true, workers: Some(9103) });
        fixture.link(6, "10.0.0.9:40000");
        fixture.alive(6, "W", None);
        fixture.link(8, "10.0.0.2:50000");
        let request = LoanRequest { address: Some("10.0.0.2:9103".parse().unwrap()), ..minimal_request() };
        fixture.receive(8, None, Body::LoanRequest(Box::new(request)));
        assert_eq!(fixture.loans(), [("SERVER_2".to_owned(), LoanState::Moving)]);
        assert!(
            fixture.node.directory().resolve_peer("10.0.0.2:9103").is_some_and(|party| party.peer == id("SERVER_2"))
        );
        // The same request from another host.
        let mut fixture = ArrivalsFixture::new();
        fixture.link(6, "10.0.0.9:40000");
        fixture.alive(6, "W", None);
        fixture.link(8, "10.0.0.3:50000");
        let request = LoanRequest { address: Some("10.0.0.3:9102".parse().unwrap()), ..minimal_request() };
        fixture.receive(8, None, Body::LoanRequest(Box::new(request)));
        assert_eq!(fixture.loans(), [("10.0.0.3:9102".to_owned(), LoanState::Moving)]);
    }

    /// A request with only the required fields.
    fn minimal_request() -> LoanRequest {
        LoanRequest {
            master: None,
            name: None,
            address: None,
            port: None,
            load: 150,
            capacity: 100,
            needed: 1,
            native: None,
            dialect: None,
        }
    }

    #[test]
    fn a_worker_is_sent_to_the_port_on_which_a_peer_serves_workers() {
        assert_eq!(sent_to(&mut ArrivalsFixture::new()), PEER);
        let hint = PeerHint { older: false, workers: Some(9103) };
        assert_eq!(sent_to(&mut ArrivalsFixture::with_hint(hint)), "10.0.0.2:9103");
    }

    #[test]
    fn an_unannounced_worker_of_an_older_program_is_returned_in_its_own_dialect() {
        let request_with = |hint: PeerHint| {
            let mut fixture = ArrivalsFixture::with_hint(hint);
            fixture.link(6, "10.0.0.9:40000");
            fixture.alive(6, "W", Some("SERVER_2"));
            assert_eq!(fixture.node.roster().counts().borrowed, 1);
            let moved = |fixture: &mut ArrivalsFixture| {
                fixture.sent_on(6).into_iter().find_map(|body| match body {
                    Body::Move(order) => Some((order.dialect, order.target.as_ref().unwrap().to_string())),
                    _ => None,
                })
            };
            // No lender announced this borrowed worker, so the master keeps it for a while before returning it. The
            // worker is waiting for a job, so its move command is sent without a further request.
            fixture.advance(12_000);
            let early = moved(&mut fixture);
            assert_eq!(early.is_none(), hint.older, "COMMAND_RELEASE comes first, and waits for its answer");
            fixture.advance(6_000);
            early.or_else(|| moved(&mut fixture)).unwrap()
        };
        assert_eq!(request_with(PeerHint::default()), (None, PEER.to_owned()));
        let older = PeerHint { older: true, workers: Some(9103) };
        assert_eq!(request_with(older), (Some(LoanForm::Older), "10.0.0.2:9103".to_owned()));
    }

    #[test]
    fn a_worker_that_names_this_master_as_owner_in_any_form_is_not_borrowed() {
        for name in ["A", "ana", OWN, "10.0.0.1"] {
            let mut fixture = ArrivalsFixture::new();
            fixture.link(6, "10.0.0.9:40000");
            fixture.alive(6, "W", Some(name));
            assert_eq!(fixture.node.roster().counts(), LoanCounts { local: 1, lent: 0, borrowed: 0 }, "{name}");
        }
        for name in ["SERVER_2", PEER, "10.0.0.2", "10.0.0.1:9109", "B"] {
            let mut fixture = ArrivalsFixture::new();
            fixture.link(6, "10.0.0.9:40000");
            fixture.alive(6, "W", Some(name));
            assert_eq!(fixture.node.roster().counts(), LoanCounts { local: 0, lent: 0, borrowed: 1 }, "{name}");
        }
    }

    #[test]
    fn a_worker_that_is_lent_and_comes_home_under_its_masters_name_is_counted_once() {
        let mut fixture = ArrivalsFixture::with_pushed_move();
        fixture.close(6);
        assert_eq!(fixture.node.roster().counts(), LoanCounts { local: 0, lent: 1, borrowed: 0 });
        fixture.advance(10_000);
        fixture.link(10, "10.0.0.9:40001");
        fixture.alive(10, "W", Some("ana"));
        assert_eq!(fixture.node.roster().counts(), LoanCounts { local: 1, lent: 0, borrowed: 0 });
        let mut fixture = ArrivalsFixture::with_pushed_move();
        fixture.close(6);
        fixture.advance(10_000);
        fixture.link(10, "10.0.0.9:40001");
        let worker = id("W");
        let home = Some(OWN.parse().unwrap());
        let body = Registration { worker, home, owner: None, listens: None, wants_ack: true };
        fixture.receive(10, None, Body::Register(Box::new(body)));
        fixture.advance(10_000);
        assert_eq!(fixture.loans(), [], "it has registered at home");
    }

    #[test]
    fn a_worker_that_names_a_fixed_owner_and_stays_after_its_release_is_local() {
        for (owner, releases) in [("Master_A", 1), ("SERVER_2", 2)] {
            let mut fixture = ArrivalsFixture::new();
            fixture.link(6, "10.0.0.9:40000");
            let mut orders = 0;
            for _ in 0..100 {
                orders += fixture.alive(6, "W", Some(owner)).iter().filter(|it| matches!(it, Body::Move(_))).count();
                fixture.advance(2_000);
            }
            assert_eq!(orders, releases, "{owner}");
            assert_eq!(fixture.node.roster().counts(), LoanCounts { local: 1, lent: 0, borrowed: 0 }, "{owner}");
        }
    }

    #[test]
    fn a_worker_that_is_silent_after_its_move_command_is_lent_and_one_that_asks_gets_it_again() {
        for asks_again in [false, true] {
            let mut fixture = ArrivalsFixture::new();
            let listens: Address = "10.0.0.9:7001".parse().unwrap();
            let alive = WorkerAlive { worker: id("W"), owner: None, listens: Some(listens.into()), native: None };
            fixture.link(6, "10.0.0.9:40000");
            fixture.receive(6, None, Body::WorkerAlive(Box::new(alive)));
            fixture.close(6);
            fixture.link(8, "10.0.0.2:50000");
            fixture.request_loan(8, "SERVER_2");
            let (call, _) = fixture.opened.pop().expect("the worker is called");
            fixture.link(call.0, "10.0.0.9:7001");
            fixture.advance(7_000);
            if asks_again {
                fixture.link(10, "10.0.0.9:40001");
                assert!(matches!(&fixture.alive(10, "W", None)[..], [Body::Move(_)]));
            }
            fixture.advance(13_000);
            assert_eq!(fixture.loans(), [("SERVER_2".to_owned(), LoanState::Active)]);
            assert_eq!(fixture.node.roster().counts(), LoanCounts { local: 0, lent: 1, borrowed: 0 });
        }
    }

    /// Submits this many `query` jobs, and returns the borrowing status that LOANS then reports.
    fn borrowing_status_with(fixture: &mut ArrivalsFixture, jobs: usize) -> String {
        fixture.link(20, "10.0.0.7:40000");
        for _ in 0..jobs {
            let submit = mutirao_wire::decode(br#"{"TASK":"SUBMIT","SERVICE":"query","PARAMS":{"USER":"ana"}}"#);
            fixture.receive(20, None, submit.unwrap().body);
        }
        fixture.receive(20, None, Body::Loans { after: None });
        let Some(Body::LoansAnswer(answer)) = fixture.sent_on(20).pop() else { panic!("LOANS has no answer") };
        fixture.close(20);
        answer.asks
    }

    #[test]
    fn a_master_below_its_capacity_names_it_as_the_reason_not_to_ask_a_classroom_neighbour() {
        let mut fixture = ArrivalsFixture::new();
        assert!(!borrowing_status_with(&mut fixture, 0).contains("--capacity"));
        let asks = borrowing_status_with(&mut fixture, 10);
        let reason = "SERVER_2, a third-party master, is asked for workers only when more than 100 jobs are \
             waiting; use --capacity to lower that number";
        assert!(asks.ends_with(reason), "{asks}");
    }

    #[test]
    fn a_borrowed_worker_that_has_stopped_polling_does_not_count_as_capacity() {
        let mut fixture = ArrivalsFixture::with(PeerHint::default(), Duration::from_secs(6));
        borrowing_status_with(&mut fixture, 110);
        fixture.link(6, "10.0.0.9:40000");
        fixture.alive(6, "W", Some("SERVER_2"));
        let done = mutirao_wire::decode(br#"{"STATUS":"OK","TASK":"QUERY","WORKER_UUID":"W"}"#);
        fixture.receive(6, None, done.unwrap().body);
        fixture.close(6);
        fixture.advance(5_500);
        assert!(borrowing_status_with(&mut fixture, 0).contains("are enough for 109 jobs"));
        fixture.advance(2_000);
        assert!(!borrowing_status_with(&mut fixture, 0).contains("are enough"));
    }

    #[test]
    fn a_bare_host_shared_with_another_master_does_not_identify_this_one() {
        let mut fixture = ArrivalsFixture::new();
        fixture.node.own.config.peers.push("10.0.0.1:9105".parse().unwrap());
        assert!(
            !fixture.node.directory().refers_to_self("10.0.0.1", LinkId(6))
                && fixture.node.directory().refers_to_self(OWN, LinkId(6))
        );
    }

    #[test]
    fn an_unannounced_borrowed_worker_is_returned_to_the_peer_that_it_names() {
        for owner in ["SERVER_2", PEER, "10.0.0.2"] {
            let mut fixture = ArrivalsFixture::new();
            fixture.link(6, "10.0.0.9:40000");
            fixture.alive(6, "W", Some(owner));
            fixture.advance(11_000);
            let sent = fixture.sent_on(6);
            let [Body::Move(order)] = &sent[..] else { panic!("{owner}: {sent:?}") };
            assert_eq!((order.kind, order.target.clone()), (MoveKind::Return, Some(PEER.parse().unwrap())), "{owner}");
            let sent = |fixture: &ArrivalsFixture| {
                fixture.logged.iter().any(|text| text.contains("notify_worker_returned to"))
            };
            assert!(!sent(&fixture), "the message is not sent yet");
            let (link, address) = fixture.opened.pop().expect("its owner is called");
            assert_eq!(address, PEER.parse().unwrap());
            fixture.link(link.0, PEER);
            assert!(
                matches!(&fixture.sent_on(link.0)[..], [Body::Returned(returned)] if returned.worker == id("W")),
                "{owner}"
            );
            assert!(sent(&fixture));
        }
        // An owner that is not a peer cannot be notified, and the log must not claim that it was.
        let mut fixture = ArrivalsFixture::new();
        fixture.link(6, "10.0.0.9:40000");
        fixture.alive(6, "W", Some("STRANGER"));
        fixture.advance(11_000);
        assert!(fixture.logged.iter().any(|text| text.starts_with("could not tell STRANGER")), "{:?}", fixture.logged);
        assert!(!fixture.logged.iter().any(|text| text.contains("notify_worker_returned to")));
    }

    #[test]
    fn a_request_from_another_host_cannot_impersonate_a_master() {
        for (from, peer) in [("10.0.0.2:50000", "SERVER_2"), ("10.6.6.6:50000", PEER)] {
            let mut fixture = ArrivalsFixture::new();
            fixture.link(6, "10.0.0.9:40000");
            fixture.alive(6, "W", None);
            fixture.link(8, from);
            fixture.request_loan(8, "SERVER_2");
            assert_eq!(fixture.loans()[0].0, peer, "identified by its address, because the id is unproven");
        }
    }

    #[test]
    fn a_third_party_program_cannot_impersonate_a_lent_native_worker() {
        let mut fixture = ArrivalsFixture::new();
        fixture.link(6, "10.0.0.9:40000");
        fixture.native(6, "W");
        fixture.link(8, "10.0.0.2:50000");
        fixture.request_loan(8, "SERVER_2");
        fixture.close(6);
        let lent = [("SERVER_2".to_owned(), LoanState::Active)];
        assert_eq!(fixture.loans(), lent);
        fixture.link(10, "10.6.6.6:40000");
        assert_eq!(fixture.alive(10, "W", None), [Body::NoTask]);
        fixture.receive(10, None, Body::TaskRequest { worker: Some(id("W")) });
        assert_eq!(fixture.sent_on(10), [Body::NoTask]);
        assert_eq!(fixture.loans(), lent);
        assert!(fixture.logged.iter().any(|text| text.contains("uses the id W of a mutirao worker that is lent")));
        assert_eq!(fixture.node.roster().counts(), LoanCounts { local: 0, lent: 1, borrowed: 0 });
        for _ in 0..200 {
            assert_eq!(fixture.alive(10, "W", None), [Body::NoTask]);
        }
        let lines = fixture.logged.iter().filter(|text| text.contains("uses the id W")).count();
        assert!(lines < 40, "repetitions do not flood the log: {lines} lines");
        fixture.link(12, "10.0.0.9:40001");
        fixture.native(12, "W");
        assert_eq!(fixture.loans(), [], "the native worker itself has returned");
    }

    #[test]
    fn a_third_party_worker_that_ignores_a_pushed_move_is_readmitted() {
        let mut fixture = ArrivalsFixture::with_pushed_move();
        assert_eq!(fixture.loans(), [("SERVER_2".to_owned(), LoanState::Moving)]);
        fixture.advance(9_900);
        assert_eq!(fixture.loans().len(), 1);
        fixture.advance(200);
        assert_eq!(fixture.loans(), []);
        assert_eq!(
            fixture.node.roster().counts(),
            LoanCounts { local: 1, lent: 0, borrowed: 0 },
            "the worker belongs to the farm again"
        );
        // A worker that disconnects is assumed to have obeyed the move command.
        let mut fixture = ArrivalsFixture::with_pushed_move();
        fixture.close(6);
        assert_eq!(fixture.loans(), [("SERVER_2".to_owned(), LoanState::Active)]);
        fixture.advance(15_000);
        assert_eq!(fixture.loans().len(), 1);
    }

    #[test]
    fn an_unread_pushed_move_is_resent_when_the_worker_asks_on_any_connection() {
        let is_order = |sent: &[Body]| matches!(sent, [Body::Move(order)] if order.kind == MoveKind::Redirect);
        for worker_id in [Some(id("W")), None] {
            let mut fixture = ArrivalsFixture::with_pushed_move();
            fixture.receive(6, None, Body::TaskRequest { worker: worker_id });
            assert!(is_order(&fixture.sent_on(6)), "the worker has not left");
            assert_eq!(fixture.loans(), [("SERVER_2".to_owned(), LoanState::Active)]);
        }
        let mut fixture = ArrivalsFixture::with_pushed_move();
        fixture.advance(5_000);
        fixture.close(6);
        fixture.advance(9_000);
        fixture.link(10, "10.0.0.9:40001");
        assert!(is_order(&fixture.alive(10, "W", None)));
        // This time the move command answered the worker's own request, so a further request means that it has
        // returned.
        assert_eq!(fixture.alive(10, "W", None), [Body::NoTask]);
        assert_eq!(fixture.loans(), []);
        assert_eq!(fixture.node.roster().counts(), LoanCounts { local: 1, lent: 0, borrowed: 0 });
    }

    #[test]
    fn a_loan_lasts_while_its_borrower_counts_as_alive_although_it_answers_no_heartbeat() {
        let mut fixture = ArrivalsFixture::with_pushed_move();
        fixture.close(6);
        fixture.advance(50_000);
        assert_eq!(fixture.loans(), [("SERVER_2".to_owned(), LoanState::Active)]);
        fixture.advance(10_000);
        assert_eq!(fixture.loans(), [], "the borrower is TIMEOUT");
    }

    #[test]
    fn a_third_party_master_borrows_and_releases_on_the_heartbeat_link_and_the_lender_recalls_the_worker() {
        let mut fixture = ArrivalsFixture::new();
        let peer = mutirao_state_machine::links::LinkOwner::Registry.link(0).0;
        fixture.link(6, "10.0.0.9:40000");
        fixture.native(6, "W");
        fixture.request_loan(peer, "SERVER_2");
        fixture.close(6);
        fixture.link(10, "10.0.0.9:40001");
        let own = fixture.node.description().presence(LinkId(10));
        let presence = mutirao_wire::Presence { server_id: id("W"), role: mutirao_wire::Role::Worker, ..own };
        let beat = mutirao_wire::Heartbeat { sender: None, presence: Some(Box::new(presence)), listens: None };
        fixture.receive(10, None, Body::Heartbeat(beat.clone()));
        assert!(matches!(fixture.sent_on(10)[..], [Body::HeartbeatAnswer(_)]));
        fixture.receive(peer, None, Body::Release(Box::new(Release { master: None, workers: vec![id("W")] })));
        fixture.receive(10, None, Body::Heartbeat(beat));
        let sent = fixture.sent_on(10);
        assert!(matches!(&sent[..], [_, Body::Move(order)] if order.kind == MoveKind::Return), "{sent:?}");
    }

    #[test]
    fn a_release_from_a_host_that_is_not_the_borrower_is_ignored() {
        let mut fixture = ArrivalsFixture::with_pushed_move();
        fixture.close(6);
        fixture.link(14, "10.6.6.6:1");
        let release = Release { master: Some(id("SERVER_2")), workers: vec![id("W")] };
        fixture.receive(14, Some("x"), Body::Release(Box::new(release)));
        assert_eq!(fixture.loans(), [("SERVER_2".to_owned(), LoanState::Active)]);
    }
}

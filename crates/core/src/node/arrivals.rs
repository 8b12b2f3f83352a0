//! Workers that arrive, ask for work or leave: decides whether one is a guest, an orphan or back from a loan, and tells
//! the loans before the farm answers it.

use std::net::IpAddr;
use std::time::Duration;

use mutirao_loans::whole::{FOREIGN_SERVICE, Guest, Party};
use mutirao_state_machine::links::Reply;
use mutirao_state_machine::{LinkId, LogLevel};
use mutirao_wire::time::Time;
use mutirao_wire::{
    Address, Body, Epoch, REGISTER_WAIT, Registration, ServerId, ServiceName, StatusAck, Terms, WorkerAlive,
};

use super::subjects::Arrivals;

/// A forwarded registration may be this old, because registrations are held back for a while. If the worker has spoken
/// on another link since then, the registration is obsolete.
const SINCE: Duration = REGISTER_WAIT.saturating_mul(4);

/// A worker that waits for its answer. The loans know of it, the farm may not yet.
pub(super) struct Arrival {
    reply: Reply,
    host: IpAddr,
    alive: WorkerAlive,
    wish: Wish,
    seen: Seen,
}

/// What a worker has asked for.
enum Wish {
    Welcome,
    Ack,
    /// A task, for the worker that the request names, if any.
    Task(Option<ServerId>),
}

/// What follows from telling the loans of a worker.
#[derive(Default)]
struct Seen {
    /// The owner and epoch for a native worker, as far as they are known before the effects of the loans.
    terms: Option<Terms>,
    /// Whether it is here on a loan, whose terms it gets.
    is_borrowed: bool,
    /// Whether the effects of the loans come before the answer.
    waits_for_loans: bool,
}

impl Arrival {
    /// The worker, if the effects of the loans must be carried out before [`Arrivals::welcome`].
    pub(super) fn waits_for_loans(&self) -> Option<&ServerId> {
        self.seen.waits_for_loans.then_some(&self.alive.worker)
    }
}

impl Arrivals<'_> {
    /// Handles a message of a worker on a link that is not this node's own connection to a master. Returns
    /// the worker if its answer is left to [`Arrivals::welcome`].
    pub(super) fn worker_says(&mut self, reply: Reply, body: Body, now: Time) -> Option<Arrival> {
        if let Some(error) = super::work::not_a_master(self.worker.as_deref(), "WORKER") {
            self.comm.refuse_once(&reply, error);
            return None;
        }
        let Some(host) = self.comm.links.get(reply.link).map(|link| link.remote.ip()) else {
            self.comm.unanswered(&reply);
            return None;
        };
        match body {
            Body::WorkerAlive(mut alive) => {
                alive.listens = self.directory().checked_listen_address(alive.listens.take(), host);
                if self.is_impostor(host, &alive) {
                    self.comm.reply(&reply, Body::NoTask);
                    return None;
                }
                if alive.native.is_none() {
                    let said = alive.owner.take().filter(|owner| !self.stays(&alive.worker, owner, now));
                    alive.owner = self.owner_of(&alive.worker, said, reply.link, now);
                }
                let seen = self.worker_seen(reply.link, &alive, None, now);
                Some(Arrival { reply, host, alive: *alive, wish: Wish::Welcome, seen })
            }
            Body::Register(registration) => self.registers(reply, host, *registration, now),
            Body::TaskRequest { worker } => self.worker_requests(reply, host, worker, now),
            Body::ElectionAck { worker, selected } => {
                let text = format!("worker {worker} has elected `{selected}`, and asks this master");
                self.comm.log_limited(LogLevel::Info, "ELECTION_ACK of workers", text, now);
                let master = self.own.identity.name.clone();
                self.comm.reply(&reply, Body::ElectionAccepted { master });
                None
            }
            _ => {
                self.comm.unanswered(&reply);
                None
            }
        }
    }

    /// Whether a foreign worker belongs to this master although it names another owner, because it has stayed after its
    /// release. A worker that names its owner by an address always counts as a guest.
    fn stays(&self, worker: &ServerId, owner: &str, now: Time) -> bool {
        let is_own = self.farm.is_borrowed(worker) == Some(false);
        self.loans.as_ref().is_some_and(|loans| loans.stays(worker, is_own, now)) && owner.parse::<Address>().is_err()
    }

    /// The owner of a foreign worker, or `None` if it is this master's own. `said`: the owner that it names.
    fn owner_of(&self, worker: &ServerId, said: Option<String>, link: LinkId, now: Time) -> Option<String> {
        // Some programs always name their present master, and some name nobody. A promised worker is a guest even so.
        said.filter(|owner| !self.directory().is_own(owner, link)).or_else(|| {
            let lender = self.loans.as_ref()?.lender_of(worker, self.farm.own_since(worker), now)?;
            Some(lender.to_string())
        })
    }

    /// Whether a native worker without an epoch is here on a loan of a foreign master, which has no id. `lender`: its
    /// owner, if that is a known master. A worker whose owner is alive is no orphan.
    fn is_lent_by_stranger(&self, worker: &ServerId, lender: Option<&Party>, now: Time) -> bool {
        let Some(loans) = self.loans.as_ref() else { return false };
        let lives = |lender: &Party| {
            self.registry.neighbours().iter().any(|it| it.peer == lender.peer && it.alive && !it.native)
        };
        loans.is_guest(worker) || loans.lender_of(worker, None, now).is_some() || lender.is_some_and(lives)
    }

    /// Tells the loans that a worker is here. `home`: the address of its owner, if it names one.
    fn worker_seen(&mut self, link: LinkId, alive: &WorkerAlive, home: Option<Address>, now: Time) -> Seen {
        let terms = self.roster().terms_for(alive);
        let own_id = self.own.identity.server_id.clone();
        let worker = alive.worker.clone();
        let native = alive.native.as_deref();
        let owner = match &terms {
            Some(terms) => (terms.owner != own_id).then(|| terms.owner.clone()),
            None => alive.owner.as_deref().and_then(ServerId::new).filter(|owner| *owner != own_id),
        };
        let epoch = native.and_then(|native| native.epoch);
        // A foreign worker that was sent away is no longer in the farm. If it speaks here again, it has come back.
        let fresh = match native {
            Some(_) => self.farm.link_of(&worker) != Some(link),
            None => self.farm.is_borrowed(&worker) != Some(owner.is_some()),
        };
        let home = home.or_else(|| alive.owner.as_deref().and_then(|text| text.parse().ok()));
        let lender = owner.as_ref().filter(|_| fresh).and_then(|owner| {
            let at_home = || self.directory().peer_named(&home.as_ref()?.to_string());
            self.directory().peer_named(owner.as_str()).or_else(at_home)
        });
        let older = |lender: &&Party| {
            let hint = lender.address.as_ref().and_then(|address| self.own.config.hints.get(address));
            hint.is_some_and(|hint| hint.older)
        };
        let older = lender.as_ref().filter(older).map(|lender| lender.peer.clone());
        let is_lent_by_stranger =
            native.is_some() && epoch.is_none() && self.is_lent_by_stranger(&worker, lender.as_ref(), now);
        let Some(loans) = &mut self.loans else { return Seen { terms, ..Seen::default() } };
        if let Some(owner) = owner {
            if let Some(lender) = older {
                loans.speaks_older(&lender, true);
            }
            // A native worker that has an owner elsewhere but no loan is an orphan, or has not heard of its new owner
            // yet.
            let orphan = native.is_some_and(|native| native.loan_id.is_none()) && !is_lent_by_stranger;
            if fresh && orphan {
                loans.gone(&worker, now);
            } else if fresh {
                let loan_id = native.and_then(|native| native.loan_id.clone());
                let services = match native {
                    Some(native) => native.service_names().cloned().collect(),
                    None => ServiceName::new(FOREIGN_SERVICE).into_iter().collect(),
                };
                let guest = Guest {
                    worker: worker.clone(),
                    owner: Some(owner),
                    lender,
                    home,
                    loan_id,
                    epoch,
                    native: native.is_some(),
                    services,
                };
                loans.came(guest, now);
            } else if let Some(native) = native {
                loans.offers(&worker, native.service_names(), now);
            }
            // An order to a worker that the farm does not know yet must wait until it does.
            let waits_for_loans = fresh && !orphan && self.farm.is_borrowed(&worker).is_some();
            return Seen { terms, is_borrowed: !orphan, waits_for_loans };
        }
        if !fresh {
            let known = self.farm.epoch_of(&worker).unwrap_or_default();
            let terms = terms.map(|terms| Terms { epoch: terms.epoch.max(known), ..terms });
            return Seen { terms, ..Seen::default() };
        }
        let generation = terms.as_ref().map_or(0, |terms| terms.epoch.generation);
        // A restarted worker process does not know its loan any more.
        loans.gone(&worker, now);
        loans.home(&worker, epoch, generation, now);
        // An order to a worker that the farm does not know yet must wait until it does.
        let waits_for_loans = native.is_some() || self.farm.is_borrowed(&worker).is_some();
        Seen { terms, is_borrowed: false, waits_for_loans }
    }

    /// Answers a worker. `home`: the epoch that the loans have given it, if it has come back from a loan.
    pub(super) fn welcome(
        &mut self,
        Arrival { reply, host, alive, wish, seen }: Arrival,
        home: Option<Epoch>,
        now: Time,
    ) {
        match wish {
            Wish::Welcome => {
                let terms = seen.terms.map(|terms| match seen.is_borrowed {
                    true => self.terms_of_loan(&alive.worker, terms, now),
                    false => Terms { epoch: terms.epoch.max(home.unwrap_or_default()), ..terms },
                });
                self.farm.alive_with(reply, host, alive, terms, now);
            }
            Wish::Ack => {
                let ack = StatusAck { worker: Some(alive.worker), attempt: None };
                self.comm.reply(&reply, Body::StatusAck(Box::new(ack)));
            }
            Wish::Task(worker) => self.farm.request(reply, host, worker, now),
        }
    }

    /// Completes the terms of a guest from its loan.
    fn terms_of_loan(&self, worker: &ServerId, terms: Terms, now: Time) -> Terms {
        let Some(lent) = self.loans.as_ref().and_then(|loans| loans.terms(worker, now)) else { return terms };
        // The registry may know the owner's address if the loan does not.
        let owner_address = lent.owner_address.or(terms.owner_address);
        Terms { owner_address, epoch: lent.epoch.max(terms.epoch), ..lent }
    }

    /// Handles `register_temporary_worker` that no ALIVE follows.
    fn registers(&mut self, reply: Reply, host: IpAddr, registration: Registration, now: Time) -> Option<Arrival> {
        let Registration { worker, home, owner, listens, wants_ack } = registration;
        // The worker has spoken on another link since it sent this, so nobody waits for the answer.
        if self.farm.spoke_elsewhere(&worker, reply.link, now - SINCE) {
            self.comm.unanswered(&reply);
            return None;
        }
        let owner = owner.or_else(|| home.as_ref().map(Address::to_string));
        let owner = self.owner_of(&worker, owner, reply.link, now);
        let listens = self.directory().checked_listen_address(listens.map(Into::into), host);
        let alive = WorkerAlive { worker, owner, listens, native: None };
        if self.is_impostor(host, &alive) {
            self.comm.reply(&reply, Body::NoTask);
            return None;
        }
        let seen = self.worker_seen(reply.link, &alive, home, now);
        Some(Arrival { reply, host, alive, wish: if wants_ack { Wish::Ack } else { Wish::Welcome }, seen })
    }

    /// A worker has disconnected. It may be an own worker that leaves for a borrower, or a guest that goes home.
    pub(super) fn worker_gone(&mut self, worker: &ServerId, now: Time) {
        let pushed = self.farm.is_pushed_away(worker);
        let Some(loans) = &mut self.loans else { return };
        loans.gone(worker, now);
        if pushed {
            // It was sent its order, but may not have read it.
            loans.told(worker, now);
        } else {
            loans.left(worker, now);
        }
    }

    /// Whether a foreign program uses the id of a native worker. What it says must not change the state of the native
    /// worker.
    fn is_impostor(&mut self, host: IpAddr, alive: &WorkerAlive) -> bool {
        let lent = self.loans.as_ref().is_some_and(|loans| loans.has_lent_native(&alive.worker));
        if alive.native.is_some()
            || !(lent || self.farm.is_native(&alive.worker) || self.farm.is_enrolled(&alive.worker))
        {
            return false;
        }
        let worker = &alive.worker;
        let is = if lent { "is lent" } else { "is here" };
        let text =
            format!("a program at {host} uses the id {worker}, which belongs to a native worker that {is}: NO_TASK");
        self.comm.log_limited(LogLevel::Warn, "programs that use the id of a native worker", text, self.own.now);
        true
    }

    /// Handles TASK REQUEST. From a lent worker it shows that the worker has come back.
    fn worker_requests(&mut self, reply: Reply, host: IpAddr, worker: Option<ServerId>, now: Time) -> Option<Arrival> {
        let who = worker.as_ref().or_else(|| self.farm.pushed_away_on(reply.link)).cloned();
        let lent = |worker: &ServerId| self.loans.as_ref().is_some_and(|loans| loans.has_lent(worker));
        if let Some(who) = who.filter(lent) {
            let alive = WorkerAlive { worker: who, owner: None, listens: None, native: None };
            if self.is_impostor(host, &alive) {
                self.comm.reply(&reply, Body::NoTask);
                return None;
            }
            let seen = self.worker_seen(reply.link, &alive, None, now);
            return Some(Arrival { reply, host, alive, wish: Wish::Task(worker), seen });
        }
        self.farm.request(reply, host, worker, now);
        None
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::time::Duration;

    use mutirao_loans::whole::{Counts, LoanConfig};
    use mutirao_state_machine::{Config, Identity, Input, Output, PeerHint, QueueConfig};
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

    /// A master A, named ana, at 10.0.0.1:9101. It knows the foreign master SERVER_2 at 10.0.0.2:9102.
    struct Fixture {
        node: Node,
        now: Time,
        said: Vec<(LinkId, Body)>,
        opened: Vec<(LinkId, Address)>,
        logged: Vec<String>,
    }

    impl Fixture {
        fn new() -> Fixture {
            Fixture::knowing(PeerHint::default())
        }

        /// Like `new`, with this hint about SERVER_2.
        fn knowing(hint: PeerHint) -> Fixture {
            Fixture::with(hint, Duration::from_secs(60))
        }

        fn with(hint: PeerHint, timeout: Duration) -> Fixture {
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
            let said = Vec::new();
            let opened = Vec::new();
            let logged = Vec::new();
            let mut fixture = Fixture { node, now: Time::ZERO, said, opened, logged };
            fixture.handle(Input::Tick);
            let (link, _) = fixture.opened.remove(0);
            fixture.link(link.0, "10.0.0.2:9102");
            let answer = HeartbeatAnswer { server_id: id("SERVER_2"), presence: None };
            fixture.say(link.0, None, Body::HeartbeatAnswer(answer));
            fixture.take();
            fixture
        }

        fn handle(&mut self, input: Input) {
            self.node.handle(input, self.now);
            while let Some(output) = self.node.poll_output() {
                match output {
                    Output::Send { link, message } => self.said.push((link, message.body)),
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

        fn say(&mut self, link: u64, mark: Option<&str>, body: Body) {
            let message = Message { id: mark.and_then(RequestId::new), body };
            self.handle(Input::Message { link: LinkId(link), message });
        }

        fn pass(&mut self, ms: u64) {
            let end = self.now + Duration::from_millis(ms);
            while let Some(due) = self.node.deadline().filter(|due| *due <= end) {
                self.now = self.now.max(due);
                self.handle(Input::Tick);
            }
            self.now = end;
            self.handle(Input::Tick);
        }

        fn take(&mut self) -> Vec<(LinkId, Body)> {
            self.said.drain(..).collect()
        }

        /// The messages on this link since the last call.
        fn told(&mut self, link: u64) -> Vec<Body> {
            self.take().into_iter().filter(|(to, _)| *to == LinkId(link)).map(|(_, body)| body).collect()
        }

        fn alive(&mut self, link: u64, worker: &str, owner: Option<&str>) -> Vec<Body> {
            let owner = owner.map(str::to_owned);
            let alive = WorkerAlive { worker: id(worker), owner, listens: None, native: None };
            self.say(link, None, Body::WorkerAlive(Box::new(alive)));
            self.told(link)
        }

        fn native(&mut self, link: u64, worker: &str) {
            let name = ServiceName::new("query").unwrap();
            let services = vec![ServiceOffer { name, methods: Vec::new(), idempotent: Vec::new() }];
            let name = worker.to_owned();
            let jobs = Vec::new();
            let native = NativeWorker { name, slots: 1, services, epoch: None, loan_id: None, jobs };
            let native = Some(Box::new(native));
            let alive = WorkerAlive { worker: id(worker), owner: None, listens: None, native };
            self.say(link, None, Body::WorkerAlive(Box::new(alive)));
            self.take();
        }

        /// Requests a worker on this link, in the name of this master.
        fn asked(&mut self, link: u64, master: &str) -> Vec<(LinkId, Body)> {
            let address = Some("10.0.0.2:9102".parse().unwrap());
            let request = LoanRequest { master: Some(id(master)), address, ..bare() };
            self.say(link, Some("r-1"), Body::LoanRequest(Box::new(request)));
            let said = self.take();
            let accepted =
                |body: &Body| matches!(body, Body::LoanAnswer(it) if matches!(**it, LoanAnswer::Accepted { .. }));
            assert!(said.iter().any(|(to, body)| *to == LinkId(link) && accepted(body)), "{said:?}");
            said
        }

        fn loans(&self) -> Vec<(String, LoanState)> {
            self.node.loan_views(self.now).into_iter().map(|view| (view.peer, view.status)).collect()
        }

        /// A foreign worker W of A that was waiting for work on link 6, and was told there that it is lent to SERVER_2.
        fn pushed_away() -> Fixture {
            let mut fixture = Fixture::new();
            fixture.link(6, "10.0.0.9:40000");
            fixture.alive(6, "W", None);
            fixture.pass(4_000);
            fixture.link(8, "10.0.0.2:50000");
            fixture.take();
            let told = fixture.asked(8, "SERVER_2");
            let told: Vec<Body> = told.into_iter().filter(|(to, _)| *to == LinkId(6)).map(|(_, body)| body).collect();
            assert!(matches!(&told[..], [Body::Move(order)] if order.kind == MoveKind::Redirect), "{told:?}");
            fixture
        }
    }

    /// The address to which A sends a foreign worker after SERVER_2 has asked for one.
    fn sent_to(fixture: &mut Fixture) -> String {
        fixture.link(6, "10.0.0.9:40000");
        fixture.alive(6, "W", None);
        fixture.link(8, "10.0.0.2:50000");
        fixture.asked(8, "SERVER_2");
        match &fixture.alive(6, "W", None)[..] {
            [Body::Move(order)] => order.target.as_ref().unwrap().to_string(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn who_asks_without_its_name_is_known_by_where_it_is_called() {
        for master in [None, Some("A_NAME_OF_ITS_OWN")] {
            for (port, peer) in [(9102, "SERVER_2"), (9109, "10.0.0.2:9109")] {
                let mut fixture = Fixture::new();
                fixture.link(6, "10.0.0.9:40000");
                fixture.alive(6, "W", None);
                fixture.link(8, "10.0.0.2:50000");
                let request = LoanRequest {
                    master: master.map(id),
                    address: Some(format!("10.0.0.2:{port}").parse().unwrap()),
                    ..bare()
                };
                fixture.say(8, None, Body::LoanRequest(Box::new(request)));
                assert_eq!(fixture.loans(), [(peer.to_owned(), LoanState::Moving)], "{master:?} at {port}");
            }
        }
        // A request without an address, as in the course's examples, belongs to the only peer on its host.
        let mut fixture = Fixture::new();
        fixture.link(6, "10.0.0.9:40000");
        fixture.alive(6, "W", None);
        fixture.link(8, "10.0.0.2:50000");
        fixture.say(8, None, Body::LoanRequest(Box::new(LoanRequest { master: Some(id("A_NAME")), ..bare() })));
        assert_eq!(fixture.loans(), [("SERVER_2".to_owned(), LoanState::Moving)]);
        // The request names the port for workers, which the operator has configured.
        let mut fixture = Fixture::knowing(PeerHint { older: true, workers: Some(9103) });
        fixture.link(6, "10.0.0.9:40000");
        fixture.alive(6, "W", None);
        fixture.link(8, "10.0.0.2:50000");
        let request = LoanRequest { address: Some("10.0.0.2:9103".parse().unwrap()), ..bare() };
        fixture.say(8, None, Body::LoanRequest(Box::new(request)));
        assert_eq!(fixture.loans(), [("SERVER_2".to_owned(), LoanState::Moving)]);
        assert!(fixture.node.directory().peer_named("10.0.0.2:9103").is_some_and(|party| party.peer == id("SERVER_2")));
        // The same request from another host.
        let mut fixture = Fixture::new();
        fixture.link(6, "10.0.0.9:40000");
        fixture.alive(6, "W", None);
        fixture.link(8, "10.0.0.3:50000");
        let request = LoanRequest { address: Some("10.0.0.3:9102".parse().unwrap()), ..bare() };
        fixture.say(8, None, Body::LoanRequest(Box::new(request)));
        assert_eq!(fixture.loans(), [("10.0.0.3:9102".to_owned(), LoanState::Moving)]);
    }

    /// A request with only the required fields.
    fn bare() -> LoanRequest {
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
        assert_eq!(sent_to(&mut Fixture::new()), PEER);
        let hint = PeerHint { older: false, workers: Some(9103) };
        assert_eq!(sent_to(&mut Fixture::knowing(hint)), "10.0.0.2:9103");
    }

    #[test]
    fn a_guest_of_an_older_program_goes_home_by_its_words_although_nobody_has_promised_it() {
        let told = |hint: PeerHint| {
            let mut fixture = Fixture::knowing(hint);
            fixture.link(6, "10.0.0.9:40000");
            fixture.alive(6, "W", Some("SERVER_2"));
            assert_eq!(fixture.node.roster().counts().borrowed, 1);
            let moved = |fixture: &mut Fixture| {
                fixture.told(6).into_iter().find_map(|body| match body {
                    Body::Move(order) => Some((order.dialect, order.target.as_ref().unwrap().to_string())),
                    _ => None,
                })
            };
            // Nobody has announced this guest, so it may work for a while first. Then it gets its order without asking,
            // because it waits.
            fixture.pass(12_000);
            let early = moved(&mut fixture);
            assert_eq!(early.is_none(), hint.older, "COMMAND_RELEASE comes first, and waits for its answer");
            fixture.pass(6_000);
            early.or_else(|| moved(&mut fixture)).unwrap()
        };
        assert_eq!(told(PeerHint::default()), (None, PEER.to_owned()));
        let older = PeerHint { older: true, workers: Some(9103) };
        assert_eq!(told(older), (Some(LoanForm::Older), "10.0.0.2:9103".to_owned()));
    }

    #[test]
    fn a_worker_that_names_its_own_master_is_no_guest_however_it_calls_it() {
        for name in ["A", "ana", OWN, "10.0.0.1"] {
            let mut fixture = Fixture::new();
            fixture.link(6, "10.0.0.9:40000");
            fixture.alive(6, "W", Some(name));
            assert_eq!(fixture.node.roster().counts(), Counts { local: 1, lent: 0, borrowed: 0 }, "{name}");
        }
        for name in ["SERVER_2", PEER, "10.0.0.2", "10.0.0.1:9109", "B"] {
            let mut fixture = Fixture::new();
            fixture.link(6, "10.0.0.9:40000");
            fixture.alive(6, "W", Some(name));
            assert_eq!(fixture.node.roster().counts(), Counts { local: 0, lent: 0, borrowed: 1 }, "{name}");
        }
    }

    #[test]
    fn a_worker_that_is_lent_and_comes_home_under_its_masters_name_is_counted_once() {
        let mut fixture = Fixture::pushed_away();
        fixture.close(6);
        assert_eq!(fixture.node.roster().counts(), Counts { local: 0, lent: 1, borrowed: 0 });
        fixture.pass(10_000);
        fixture.link(10, "10.0.0.9:40001");
        fixture.alive(10, "W", Some("ana"));
        assert_eq!(fixture.node.roster().counts(), Counts { local: 1, lent: 0, borrowed: 0 });
        let mut fixture = Fixture::pushed_away();
        fixture.close(6);
        fixture.pass(10_000);
        fixture.link(10, "10.0.0.9:40001");
        let worker = id("W");
        let home = Some(OWN.parse().unwrap());
        let body = Registration { worker, home, owner: None, listens: None, wants_ack: true };
        fixture.say(10, None, Body::Register(Box::new(body)));
        fixture.pass(10_000);
        assert_eq!(fixture.loans(), [], "it has registered at home");
    }

    #[test]
    fn a_worker_that_names_a_fixed_owner_and_stays_after_its_release_is_an_own_one() {
        for (owner, releases) in [("Master_A", 1), ("SERVER_2", 2)] {
            let mut fixture = Fixture::new();
            fixture.link(6, "10.0.0.9:40000");
            let mut orders = 0;
            for _ in 0..100 {
                orders += fixture.alive(6, "W", Some(owner)).iter().filter(|it| matches!(it, Body::Move(_))).count();
                fixture.pass(2_000);
            }
            assert_eq!(orders, releases, "{owner}");
            assert_eq!(fixture.node.roster().counts(), Counts { local: 1, lent: 0, borrowed: 0 }, "{owner}");
        }
    }

    #[test]
    fn a_worker_that_is_called_and_falls_silent_is_lent_and_one_that_asks_again_is_told_again() {
        for asks_again in [false, true] {
            let mut fixture = Fixture::new();
            let listens: Address = "10.0.0.9:7001".parse().unwrap();
            let alive = WorkerAlive { worker: id("W"), owner: None, listens: Some(listens.into()), native: None };
            fixture.link(6, "10.0.0.9:40000");
            fixture.say(6, None, Body::WorkerAlive(Box::new(alive)));
            fixture.close(6);
            fixture.link(8, "10.0.0.2:50000");
            fixture.asked(8, "SERVER_2");
            let (call, _) = fixture.opened.pop().expect("the worker is called");
            fixture.link(call.0, "10.0.0.9:7001");
            fixture.pass(7_000);
            if asks_again {
                fixture.link(10, "10.0.0.9:40001");
                assert!(matches!(&fixture.alive(10, "W", None)[..], [Body::Move(_)]));
            }
            fixture.pass(13_000);
            assert_eq!(fixture.loans(), [("SERVER_2".to_owned(), LoanState::Active)]);
            assert_eq!(fixture.node.roster().counts(), Counts { local: 0, lent: 1, borrowed: 0 });
        }
    }

    /// Queues this many jobs of `query`, and returns what LOANS then says about asking for workers.
    fn asks_with(fixture: &mut Fixture, jobs: usize) -> String {
        fixture.link(20, "10.0.0.7:40000");
        for _ in 0..jobs {
            let submit = mutirao_wire::decode(br#"{"TASK":"SUBMIT","SERVICE":"query","PARAMS":{"USER":"ana"}}"#);
            fixture.say(20, None, submit.unwrap().body);
        }
        fixture.say(20, None, Body::Loans { after: None });
        let Some(Body::LoansAnswer(answer)) = fixture.told(20).pop() else { panic!("LOANS has no answer") };
        fixture.close(20);
        answer.asks
    }

    #[test]
    fn a_master_below_its_capacity_names_it_as_the_reason_not_to_ask_a_classroom_neighbour() {
        let mut fixture = Fixture::new();
        assert!(!asks_with(&mut fixture, 0).contains("--capacity"));
        let asks = asks_with(&mut fixture, 10);
        let reason = "SERVER_2, a program of the classroom, is asked for workers only above the capacity of 100 waiting \
                      jobs; --capacity N lowers it";
        assert!(asks.ends_with(reason), "{asks}");
    }

    #[test]
    fn a_guest_that_has_stopped_asking_for_work_is_not_enough_for_any_job() {
        let mut fixture = Fixture::with(PeerHint::default(), Duration::from_secs(6));
        asks_with(&mut fixture, 110);
        fixture.link(6, "10.0.0.9:40000");
        fixture.alive(6, "W", Some("SERVER_2"));
        let done = mutirao_wire::decode(br#"{"STATUS":"OK","TASK":"QUERY","WORKER_UUID":"W"}"#);
        fixture.say(6, None, done.unwrap().body);
        fixture.close(6);
        fixture.pass(5_500);
        assert!(asks_with(&mut fixture, 0).contains("are enough for 109 jobs"));
        fixture.pass(2_000);
        assert!(!asks_with(&mut fixture, 0).contains("are enough"));
    }

    #[test]
    fn the_bare_host_that_another_master_shares_is_not_ones_own() {
        let mut fixture = Fixture::new();
        fixture.node.own.config.peers.push("10.0.0.1:9105".parse().unwrap());
        assert!(
            !fixture.node.directory().is_own("10.0.0.1", LinkId(6)) && fixture.node.directory().is_own(OWN, LinkId(6))
        );
    }

    #[test]
    fn a_guest_that_was_not_promised_is_given_back_to_the_peer_that_it_names() {
        for owner in ["SERVER_2", PEER, "10.0.0.2"] {
            let mut fixture = Fixture::new();
            fixture.link(6, "10.0.0.9:40000");
            fixture.alive(6, "W", Some(owner));
            fixture.pass(11_000);
            let told = fixture.told(6);
            let [Body::Move(order)] = &told[..] else { panic!("{owner}: {told:?}") };
            assert_eq!((order.kind, order.target.clone()), (MoveKind::Return, Some(PEER.parse().unwrap())), "{owner}");
            let told = |fixture: &Fixture| fixture.logged.iter().any(|text| text.contains("notify_worker_returned to"));
            assert!(!told(&fixture), "the message is not sent yet");
            let (link, address) = fixture.opened.pop().expect("its owner is called");
            assert_eq!(address, PEER.parse().unwrap());
            fixture.link(link.0, PEER);
            assert!(
                matches!(&fixture.told(link.0)[..], [Body::Returned(returned)] if returned.worker == id("W")),
                "{owner}"
            );
            assert!(told(&fixture));
        }
        // An owner that is not a peer cannot be told, and the log must not claim that it was.
        let mut fixture = Fixture::new();
        fixture.link(6, "10.0.0.9:40000");
        fixture.alive(6, "W", Some("STRANGER"));
        fixture.pass(11_000);
        assert!(fixture.logged.iter().any(|text| text.starts_with("STRANGER is not told")), "{:?}", fixture.logged);
        assert!(!fixture.logged.iter().any(|text| text.contains("notify_worker_returned to")));
    }

    #[test]
    fn who_asks_in_the_name_of_a_master_from_another_host_is_not_taken_for_it() {
        for (from, peer) in [("10.0.0.2:50000", "SERVER_2"), ("10.6.6.6:50000", PEER)] {
            let mut fixture = Fixture::new();
            fixture.link(6, "10.0.0.9:40000");
            fixture.alive(6, "W", None);
            fixture.link(8, from);
            fixture.asked(8, "SERVER_2");
            assert_eq!(fixture.loans()[0].0, peer, "identified by its address, because the id is unproven");
        }
    }

    #[test]
    fn what_a_foreign_program_says_under_the_id_of_a_native_worker_that_is_lent_is_no_sign_of_it() {
        let mut fixture = Fixture::new();
        fixture.link(6, "10.0.0.9:40000");
        fixture.native(6, "W");
        fixture.link(8, "10.0.0.2:50000");
        fixture.asked(8, "SERVER_2");
        fixture.close(6);
        let lent = [("SERVER_2".to_owned(), LoanState::Active)];
        assert_eq!(fixture.loans(), lent);
        fixture.link(10, "10.6.6.6:40000");
        assert_eq!(fixture.alive(10, "W", None), [Body::NoTask]);
        fixture.say(10, None, Body::TaskRequest { worker: Some(id("W")) });
        assert_eq!(fixture.told(10), [Body::NoTask]);
        assert_eq!(fixture.loans(), lent);
        assert!(
            fixture
                .logged
                .iter()
                .any(|text| text.contains("uses the id W, which belongs to a native worker that is lent"))
        );
        assert_eq!(fixture.node.roster().counts(), Counts { local: 0, lent: 1, borrowed: 0 });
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
    fn a_foreign_worker_that_does_not_heed_a_pushed_order_is_taken_back() {
        let mut fixture = Fixture::pushed_away();
        assert_eq!(fixture.loans(), [("SERVER_2".to_owned(), LoanState::Moving)]);
        fixture.pass(9_900);
        assert_eq!(fixture.loans().len(), 1);
        fixture.pass(200);
        assert_eq!(fixture.loans(), []);
        assert_eq!(
            fixture.node.roster().counts(),
            Counts { local: 1, lent: 0, borrowed: 0 },
            "the worker belongs to the farm again"
        );
        // A worker that disconnects has followed the order.
        let mut fixture = Fixture::pushed_away();
        fixture.close(6);
        assert_eq!(fixture.loans(), [("SERVER_2".to_owned(), LoanState::Active)]);
        fixture.pass(15_000);
        assert_eq!(fixture.loans().len(), 1);
    }

    #[test]
    fn a_pushed_order_that_was_not_read_is_repeated_when_the_worker_asks_on_any_connection() {
        let is_order = |told: &[Body]| matches!(told, [Body::Move(order)] if order.kind == MoveKind::Redirect);
        for who in [Some(id("W")), None] {
            let mut fixture = Fixture::pushed_away();
            fixture.say(6, None, Body::TaskRequest { worker: who });
            assert!(is_order(&fixture.told(6)), "the worker has not left");
            assert_eq!(fixture.loans(), [("SERVER_2".to_owned(), LoanState::Active)]);
        }
        let mut fixture = Fixture::pushed_away();
        fixture.pass(5_000);
        fixture.close(6);
        fixture.pass(9_000);
        fixture.link(10, "10.0.0.9:40001");
        assert!(is_order(&fixture.alive(10, "W", None)));
        // This order was an answer to the worker's request. If it asks again, it has come back.
        assert_eq!(fixture.alive(10, "W", None), [Body::NoTask]);
        assert_eq!(fixture.loans(), []);
        assert_eq!(fixture.node.roster().counts(), Counts { local: 1, lent: 0, borrowed: 0 });
    }

    #[test]
    fn a_loan_lasts_while_its_borrower_counts_as_alive_although_it_answers_no_heartbeat() {
        let mut fixture = Fixture::pushed_away();
        fixture.close(6);
        fixture.pass(50_000);
        assert_eq!(fixture.loans(), [("SERVER_2".to_owned(), LoanState::Active)]);
        fixture.pass(10_000);
        assert_eq!(fixture.loans(), [], "the borrower is TIMEOUT");
    }

    #[test]
    fn a_stranger_borrows_and_gives_back_on_the_link_of_the_heartbeats_and_the_owner_calls_the_worker_home() {
        let mut fixture = Fixture::new();
        let peer = mutirao_state_machine::links::LinkOwner::Registry.link(0).0;
        fixture.link(6, "10.0.0.9:40000");
        fixture.native(6, "W");
        fixture.asked(peer, "SERVER_2");
        fixture.close(6);
        fixture.link(10, "10.0.0.9:40001");
        let own = fixture.node.description().presence(LinkId(10));
        let presence = mutirao_wire::Presence { server_id: id("W"), role: mutirao_wire::Role::Worker, ..own };
        let beat = mutirao_wire::Heartbeat { sender: None, presence: Some(Box::new(presence)), listens: None };
        fixture.say(10, None, Body::Heartbeat(beat.clone()));
        assert!(matches!(fixture.told(10)[..], [Body::HeartbeatAnswer(_)]));
        fixture.say(peer, None, Body::Release(Box::new(Release { master: None, workers: vec![id("W")] })));
        fixture.say(10, None, Body::Heartbeat(beat));
        let told = fixture.told(10);
        assert!(matches!(&told[..], [_, Body::Move(order)] if order.kind == MoveKind::Return), "{told:?}");
    }

    #[test]
    fn a_release_by_a_host_that_borrows_nothing_ends_nothing() {
        let mut fixture = Fixture::pushed_away();
        fixture.close(6);
        fixture.link(14, "10.6.6.6:1");
        let release = Release { master: Some(id("SERVER_2")), workers: vec![id("W")] };
        fixture.say(14, Some("x"), Body::Release(Box::new(release)));
        assert_eq!(fixture.loans(), [("SERVER_2".to_owned(), LoanState::Active)]);
    }
}

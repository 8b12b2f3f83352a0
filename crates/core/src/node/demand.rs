//! Reports demand to the loans state machine: how many jobs are waiting, for which services, and whether local workers
//! can run them.

use std::collections::BTreeSet;
use std::time::Duration;

use mutirao_loans::whole::{MAX_NEEDS, Saturation, ServiceDemand};
use mutirao_wire::ServiceName;
use mutirao_wire::time::Time;

use super::subjects::DemandReporter;

/// The shortest time between two reports if only the number of waiting jobs has changed.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);

/// The load that was last reported to the loans state machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct ReportedLoad {
    load: Saturation,
    at: Time,
    /// Whether any workers were borrowed at the time of the report.
    borrowing: bool,
    /// Whether any workers have been borrowed since the queue was last empty.
    has_borrowed: bool,
}

impl DemandReporter<'_> {
    /// Reports the load after a possible change of the queue or the farm. Almost every input changes the number of
    /// waiting jobs, so a change of that number alone is reported only every [`REPORT_INTERVAL`].
    pub(super) fn report_load(&mut self, now: Time) {
        let load = self.saturation(Vec::new());
        let Some(loans) = &mut self.loans else { return };
        let borrowing = loans.is_borrowing();
        let has_changed =
            borrowing != self.reported_load.borrowing || !load.differs_only_in_jobs(&self.reported_load.load);
        if !has_changed && now.since(self.reported_load.at) < REPORT_INTERVAL {
            if load.saturated || borrowing || load.pending != self.reported_load.load.pending {
                self.load_report.due = Some(self.reported_load.at + REPORT_INTERVAL);
            }
            return;
        }
        self.report_load_now(now);
    }

    /// Like [`DemandReporter::report_load`], but without delay.
    pub(super) fn report_load_now(&mut self, now: Time) {
        let Some(borrowing) = self.loans.as_ref().map(|loans| loans.is_borrowing()) else { return };
        // The services with waiting jobs matter only for deciding which master to ask, or which borrowed worker to
        // return.
        let counts = borrowing || self.load.report().saturated;
        let has_borrowed = borrowing || (self.reported_load.has_borrowed && self.has_open_jobs());
        let mut load = self.saturation(if counts || has_borrowed { self.service_demand() } else { Vec::new() });
        if !counts {
            // Report the leftover jobs that no local worker can run, such as one that was awaiting a retry when the
            // borrowed workers left. There may be too few of them to saturate this master.
            load.needs.retain(|need| !need.has_local_worker);
            load.has_stranded_jobs = !load.needs.is_empty();
        }
        load.absent = self.farm.absent_borrowed(now).cloned().collect();
        let Some(loans) = &mut self.loans else { return };
        let sent = ReportedLoad { load: load.clone(), at: now, borrowing, has_borrowed };
        self.load_report.due = None;
        let before = std::mem::replace(&mut *self.reported_load, sent);
        if before.load != load {
            loans.set_load(load, now);
        }
    }

    fn has_open_jobs(&self) -> bool {
        let counts = self.queue.counts();
        counts.queued + counts.delayed + counts.running > 0
    }

    fn saturation(&self, needs: Vec<ServiceDemand>) -> Saturation {
        let report = self.load.report();
        let config = self.load.config();
        Saturation {
            saturated: report.saturated,
            released: !report.saturated && report.pending < config.release,
            has_stranded_jobs: false,
            pending: report.pending,
            capacity: config.capacity,
            release: config.release,
            hold: config.hold,
            workers: self.farm.local_and_borrowed_counts().0,
            needs,
            absent: Vec::new(),
        }
    }

    /// The services with the most waiting jobs, ordered by name.
    fn service_demand(&self) -> Vec<ServiceDemand> {
        let matcher = self.scheduler.matcher(self.queue, self.farm);
        let mut waiting = self.queue.shares().waiting_services(|class| matcher.would_borrowing_help(class));
        if waiting.len() > MAX_NEEDS {
            waiting.sort_by(|(one, few), (other, many)| many.cmp(few).then_with(|| one.cmp(other)));
            waiting.truncate(MAX_NEEDS);
            waiting.sort();
        }
        let mut stranded: BTreeSet<&ServiceName> = waiting.iter().map(|(service, _)| service).collect();
        for service in self.farm.local_services() {
            // Stop early, because the first few workers usually offer all services.
            if stranded.is_empty() {
                break;
            }
            stranded.remove(service);
        }
        let has_local_worker: Vec<bool> = waiting.iter().map(|(service, _)| !stranded.contains(service)).collect();
        let all = waiting.into_iter().zip(has_local_worker);
        all.map(|((service, waiting), has_local_worker)| ServiceDemand { service, waiting, has_local_worker }).collect()
    }

    /// Starts a round of loan requests to the known neighbours, if the loans state machine needs more workers.
    pub(super) fn start_borrowing_round(&mut self, now: Time) {
        let wanted = |lenders: &Self| lenders.loans.as_ref().is_some_and(|loans| loans.needs_round(now));
        if self.own.stopped || !wanted(self) {
            return;
        }
        self.report_load_now(now);
        if !wanted(self) {
            return;
        }
        let mut known = self.directory().neighbours();
        known.retain(|neighbour| !self.drains.has_master(&neighbour.peer));
        known.retain(|neighbour| !self.slots.as_deref().is_some_and(|slots| slots.offers_only_slots(&neighbour.peer)));
        for neighbour in &mut known {
            if let Some(it) = self.course.peers.get(&neighbour.address) {
                neighbour.name = it.party.node_label.clone();
                neighbour.services = vec![super::course::sum_range()];
            }
        }
        let own = self.directory().local_master();
        if let Some(loans) = &mut self.loans {
            loans.set_identity(own);
            loans.start_round(known, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use crate::Input;
    use mutirao_loans::whole::{LoanConfig, LoanNotice};
    use mutirao_state_machine::masters::LoanPeer;
    use mutirao_state_machine::{Config, Effect, Identity, LinkId, LoadConfig, Output, QueueConfig, StateMachine};
    use mutirao_wire::{
        Body, Durability, Epoch, Json, LoanAnswer, LoanId, Message, MoveKind, NativeWorker, OfferTerms, OfferedWorker,
        ServerId, ServiceOffer, Submit, WhyQuery, WorkerAlive,
    };

    use super::*;
    use crate::node::Node;

    fn id(text: &str) -> ServerId {
        ServerId::new(text).unwrap()
    }

    fn service(text: &str) -> ServiceName {
        ServiceName::new(text).unwrap()
    }

    fn at(ms: u64) -> Time {
        Time::ZERO + Duration::from_millis(ms)
    }

    /// Creates the master "A", which becomes saturated once it has had more than two jobs for `hold` ms.
    fn master(hold: u64) -> Node {
        let load = LoadConfig { capacity: 2, release: 1, hold: Duration::from_millis(hold), ..LoadConfig::default() };
        let queue = QueueConfig { durability: Durability::Memory, ..QueueConfig::default() };
        let identity = Identity { server_id: id("A"), name: "a".to_owned() };
        let mut node = Node::new(Config { load, queue, ..Config::default() }, identity, 1, Time::ZERO).unwrap();
        node.lend(LoanConfig { keep: 0, ..LoanConfig::default() }, 1, 1, Time::ZERO).unwrap();
        let here = SocketAddr::from(([127, 0, 0, 1], 9101));
        for link in [2, 4] {
            node.handle(Input::LinkOpened { link: LinkId(link), local: here, remote: here }, Time::ZERO);
        }
        node
    }

    fn exchange(node: &mut Node, link: u64, body: Body, now: Time) -> Vec<Body> {
        node.handle(Input::Message { link: LinkId(link), message: Message::plain(body) }, now);
        sent_on(node, link)
    }

    fn sent_on(node: &mut Node, link: u64) -> Vec<Body> {
        let outputs = std::iter::from_fn(|| node.poll_output());
        let lines = outputs.filter_map(|output| match output {
            Output::Send { link: to, message } if to == LinkId(link) => Some(message.body),
            _ => None,
        });
        lines.collect()
    }

    fn submit(node: &mut Node, name: &str, now: Time) {
        let submit = Submit::new(service(name), ServiceName::run(), Json::null());
        exchange(node, 4, Body::from(submit), now);
    }

    /// Sends an ALIVE from a native worker on link 2.
    fn alive(node: &mut Node, services: &[&str], loan: Option<&LoanId>, now: Time) -> Vec<Body> {
        let offer = |name: &&str| ServiceOffer {
            name: service(name),
            methods: vec![ServiceName::run()],
            idempotent: Vec::new(),
        };
        let native = NativeWorker {
            protocol: mutirao_wire::Protocol::OWN,
            name: "w".to_owned(),
            slots: 1,
            resources: None,
            services: services.iter().map(offer).collect(),
            epoch: loan.map(|_| Epoch { generation: 0, counter: 7 }),
            loan_id: loan.cloned(),
            jobs: Vec::new(),
        };
        let owner = loan.map(|_| "B".to_owned());
        let alive = WorkerAlive { worker: id("w"), owner, listens: None, native: Some(Box::new(native)) };
        exchange(node, 2, Body::WorkerAlive(Box::new(alive)), now)
    }

    #[test]
    fn waiting_jobs_are_reported_per_service_with_local_availability_up_to_a_limit() {
        let mut node = master(0);
        for nth in 0..300 {
            submit(&mut node, &format!("s{nth:03}"), Time::ZERO);
        }
        (0..2).for_each(|_| submit(&mut node, "s299", Time::ZERO));
        alive(&mut node, &["query"], None, Time::ZERO);
        let needs = node.demand().service_demand();
        assert_eq!(needs.len(), MAX_NEEDS);
        assert!(needs.is_sorted_by(|a, b| a.service < b.service));
        assert_eq!(
            (needs[255].service.as_str(), needs[255].waiting),
            ("s299", 3),
            "the one with the most is among them"
        );
        assert!(needs.iter().all(|need| !need.has_local_worker));
        // `has_local_worker` shows whether a local worker offers the service. The worker runs one of the two `query`
        // jobs, and the other one waits.
        let mut node = master(0);
        for name in ["query", "query", "slepp"] {
            submit(&mut node, name, Time::ZERO);
        }
        alive(&mut node, &["query", "sleep"], None, Time::ZERO);
        let service_demand =
            |name: &str, has_local_worker| ServiceDemand { service: service(name), waiting: 1, has_local_worker };
        assert_eq!(node.demand().service_demand(), [service_demand("query", true), service_demand("slepp", false)]);
    }

    #[test]
    fn a_throttled_change_is_reported_after_the_interval_without_further_input() {
        let mut node = master(2000);
        submit(&mut node, "query", at(1_000));
        submit(&mut node, "query", at(1_010));
        let pending = |node: &Node| node.reported_load.load.pending;
        assert_eq!((pending(&node), node.load.report().pending), (1, 2));
        let due = node.deadline().unwrap();
        assert_eq!(due, at(1_100));
        node.handle(Input::Tick, due);
        assert_eq!(pending(&node), 2);
        assert!(node.deadline().is_none_or(|due| due > at(1_100)), "it would spin");
    }

    #[test]
    fn a_why_message_uses_figures_from_a_single_snapshot() {
        let mut node = master(2000);
        for nth in 0..5 {
            submit(&mut node, "query", at(1_000 + nth));
        }
        let answers = exchange(&mut node, 4, Body::Why(Box::new(WhyQuery::Peer("A".to_owned()))), at(1_010));
        let [Body::WhyAnswer(answer)] = answers.as_slice() else { panic!("{answers:?}") };
        let why = answer.why.as_deref().unwrap();
        let expected = "not overloaded (5 jobs waiting, capacity=2, release=1); it is not borrowing yet: \
            5 jobs waiting, above capacity=2 for less than 2.0 s";
        assert!(why.ends_with(expected), "{why}");
        submit(&mut node, "query", at(1_011));
        let answers = exchange(&mut node, 4, Body::Loans { after: None }, at(1_012));
        let [Body::LoansAnswer(answer)] = answers.as_slice() else { panic!("{answers:?}") };
        assert!(answer.asks.contains("6 jobs waiting"), "{}", answer.asks);
    }

    /// Simulates master B granting the worker `w` to the node under test (A), with this loan id, at time zero.
    fn promise_worker(node: &mut Node, loan: &LoanId) {
        let loans = node.loans.as_mut().unwrap();
        let needs = vec![ServiceDemand { service: service("query"), waiting: 3, has_local_worker: true }];
        let saturated = Saturation { saturated: true, pending: 3, capacity: 2, needs, ..Saturation::default() };
        loans.set_load(saturated, Time::ZERO);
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
        let token = std::iter::from_fn(|| loans.poll_effect()).find_map(|effect| match effect {
            Effect::Notice(LoanNotice::RequestWorkers { token, .. }) => Some(token),
            _ => None,
        });
        let epoch = Epoch { generation: 0, counter: 7 };
        let terms = OfferTerms { loan_id: loan.clone(), epoch, lease: Duration::from_secs(30), agreed: true };
        let workers = vec![OfferedWorker { worker: id("w"), address: None, terms: Some(terms) }];
        let answer = LoanAnswer::Accepted { master: Some(id("B")), offered: 1, workers, dialect: None };
        loans.on_loan_answer(token.unwrap(), answer, Time::ZERO);
    }

    /// The time in ms, up to 25 s, at which a saturated master with waiting `slepp` jobs returns a borrowed worker.
    /// `offers` lists the service that the worker offers from each time onwards.
    fn return_time(offers: &[(u64, &str)]) -> Option<u64> {
        let mut node = master(0);
        let loan = LoanId::new("B-1").unwrap();
        promise_worker(&mut node, &loan);
        for name in ["slepp"; 5] {
            submit(&mut node, name, Time::ZERO);
        }
        let mut goes_by = |now: u64| {
            let mut sent = Vec::new();
            while let Some(due) = node.deadline().filter(|due| *due <= at(now)) {
                node.handle(Input::Tick, due);
                sent.extend(sent_on(&mut node, 2));
            }
            let offered = offers.iter().rev().find(|(from, _)| *from <= now).unwrap().1;
            sent.extend(alive(&mut node, &[offered], Some(&loan), at(now)));
            assert!(node.load.report().saturated);
            sent.iter().any(|body| matches!(body, Body::Move(order) if order.kind == MoveKind::Return))
        };
        (0..50).map(|half| half * 500).find(|now| goes_by(*now))
    }

    #[test]
    fn a_borrowed_worker_stays_at_a_saturated_master_while_it_offers_a_needed_service() {
        assert_eq!(return_time(&[(0, "query")]), Some(10_000));
        assert_eq!(return_time(&[(0, "query"), (5_000, "slepp")]), None);
        assert_eq!(return_time(&[(0, "slepp"), (5_000, "query")]), Some(15_000));
    }

    #[test]
    fn a_master_asks_again_for_a_job_that_borrowed_workers_have_left_behind() {
        for has_borrowed in [false, true] {
            let mut node = master(0);
            if has_borrowed {
                promise_worker(&mut node, &LoanId::new("B-1").unwrap());
            }
            submit(&mut node, "query", Time::ZERO);
            while let Some(due) = node.deadline().filter(|due| *due <= at(20_000)) {
                node.handle(Input::Tick, due);
            }
            assert_eq!(node.loans.as_ref().unwrap().needs_round(at(30_000)), has_borrowed);
        }
    }
}

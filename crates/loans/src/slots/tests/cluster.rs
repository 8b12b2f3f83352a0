//! A test cluster of a few masters, each with the real [`SlotLoans`] and a minimal queue and farm. The test controls
//! when messages are delivered.

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_state_machine::attempts::{AttemptLoss, DispatchGate};
use mutirao_state_machine::free_resources::FreeResources;
use mutirao_state_machine::{Effect, LinkId, Outcome, Output, StateMachine};
use mutirao_wire::slots::{LoanSide, QualifiedMethod, SlotHello, SlotMessage};
use mutirao_wire::time::Time;
use mutirao_wire::{
    Address, Attempt, Body, JobId, JobOrder, Json, Message, ServerId, ServiceName, ServiceOffer, Watch, decode, encode,
};

use crate::slots::{
    KnownPeerInfo, LenderCandidate, NeighbourConfig, ReadyQueueInfo, SlotConfig, SlotLoans, SlotNotice, SlotPolicy,
    SpareWorker, WaitingJobs,
};
use crate::whole::LoanConfig;

pub(super) const TIMEOUT: Duration = Duration::from_secs(6);

pub(super) fn id(text: impl Into<String>) -> ServerId {
    ServerId::new(text.into()).unwrap()
}

pub(super) fn address(master: usize) -> Address {
    format!("127.0.0.1:{}", 9100 + master).parse().unwrap()
}

pub(super) fn ready_queue(service: &str, number: u32) -> ReadyQueueInfo {
    let method = QualifiedMethod { service: ServiceName::new(service).unwrap(), method: ServiceName::run() };
    ReadyQueueInfo { method, number, is_local: false, is_lab_only: false, needs: mutirao_wire::Needs::default() }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum FakeJobState {
    Waiting,
    Running(ServerId),
    /// The job was running when its master crashed.
    Held(ServerId),
    Ended(ServerId, bool),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct FakeJob {
    pub(super) ready_queue: ReadyQueueInfo,
    pub(super) state: FakeJobState,
    pub(super) attempt: Attempt,
    /// The number of lost attempts that count against the job.
    pub(super) counted: u32,
    pub(super) reason: String,
    since: Time,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct SlotTestWorker {
    pub(super) id: ServerId,
    pub(super) slots: u32,
    pub(super) reserved: u32,
    pub(super) running: Vec<Attempt>,
    services: Vec<ServiceOffer>,
}

impl SlotTestWorker {
    fn free(&self) -> u32 {
        self.slots.saturating_sub(self.reserved + u32::try_from(self.running.len()).unwrap())
    }

    fn offers(&self, method: &QualifiedMethod) -> bool {
        self.services.iter().any(|offer| offer.name == method.service)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct SlotTestMaster {
    pub(super) slots: SlotLoans,
    pub(super) jobs: Vec<FakeJob>,
    /// Borrowed workers that lack something that the jobs of a ready queue require, each with that ready queue.
    pub(super) avoided: Vec<(ReadyQueueInfo, ServerId)>,
    pub(super) workers: Vec<SlotTestWorker>,
    /// Whether the master is frozen, and so neither reads nor ticks.
    pub(super) is_frozen: bool,
    /// Whether the master's jobs are known to be slow.
    pub(super) is_slow: bool,
    held_until: Option<Time>,
    neighbours: Vec<NeighbourConfig>,
}

/// An event waiting to be delivered to one end of a link.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum EndpointEvent {
    Opened,
    Message(Body),
    Closed,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct LinkEndpoint {
    master: usize,
    link: LinkId,
    other: (usize, LinkId),
    inbox: VecDeque<EndpointEvent>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct SlotTestCluster {
    pub(super) now: Time,
    pub(super) masters: Vec<SlotTestMaster>,
    pub(super) ends: Vec<LinkEndpoint>,
    /// Whether all attempts to open a link fail.
    pub(super) is_partitioned: bool,
    accepted: u64,
    /// How many messages were sent.
    pub(super) sent: usize,
    /// Whether any worker was ever given more jobs than it has slots.
    pub(super) is_oversubscribed: bool,
}

pub(super) fn policy() -> SlotPolicy {
    SlotConfig::default().policy(&LoanConfig::default())
}

pub(super) fn hello(master: usize) -> SlotHello {
    let name = format!("m{master}");
    let port = address(master).port.into();
    SlotHello {
        protocol: mutirao_wire::Protocol::OWN,
        server_id: id(&name),
        name,
        side: LoanSide::Borrower,
        port,
        timeout: TIMEOUT,
        open: false,
        is_quiet: false,
        files: None,
    }
}

impl SlotTestCluster {
    /// Creates one master per entry of `farms`, which lists the slot counts of its workers. All workers offer `sleep`
    /// and `shell`.
    pub(super) fn new(farms: &[&[u32]]) -> SlotTestCluster {
        let offer = |name| ServiceOffer { name: ServiceName::new(name).unwrap(), methods: vec![], idempotent: vec![] };
        let master = |(master, farm): (usize, &&[u32])| {
            let worker = |(nth, slots): (usize, &u32)| SlotTestWorker {
                id: id(format!("m{master}-w{nth}")),
                slots: *slots,
                reserved: 0,
                running: Vec::new(),
                services: vec![offer("sleep"), offer("shell")],
            };
            SlotTestMaster {
                slots: SlotLoans::new(hello(master), policy(), &[]),
                jobs: Vec::new(),
                avoided: Vec::new(),
                workers: farm.iter().enumerate().map(worker).collect(),
                is_frozen: false,
                is_slow: false,
                held_until: None,
                neighbours: Vec::new(),
            }
        };
        let masters = farms.iter().enumerate().map(master).collect();
        let now = Time::ZERO + Duration::from_secs(100);
        SlotTestCluster {
            now,
            masters,
            ends: Vec::new(),
            is_partitioned: false,
            accepted: 0,
            sent: 0,
            is_oversubscribed: false,
        }
    }

    pub(super) fn configure(&mut self, master: usize, policy: SlotPolicy) {
        self.masters[master].slots.configure(policy);
        self.settle(master);
    }

    pub(super) fn submit(&mut self, master: usize, ready_queue: &ReadyQueueInfo, count: usize) {
        for _ in 0..count {
            let jobs = &mut self.masters[master].jobs;
            let attempt = Attempt { job_id: JobId::new(format!("m{master}-{}", jobs.len())).unwrap(), attempt: 0 };
            let ready_queue = ready_queue.clone();
            let reason = String::new();
            jobs.push(FakeJob {
                ready_queue,
                state: FakeJobState::Waiting,
                attempt,
                counted: 0,
                reason,
                since: self.now,
            });
        }
        self.settle(master);
    }

    /// Finishes the `nth` running attempt of a worker.
    pub(super) fn finish(&mut self, master: usize, worker: usize, nth: usize, outcome: Outcome) {
        let it = &mut self.masters[master];
        let attempt = it.workers[worker].running.remove(nth);
        let worker = it.workers[worker].id.clone();
        match it.slots.is_guest(&worker, &attempt) {
            true => it.slots.guest_ended(&worker, attempt, outcome, self.now),
            false => it.end(&attempt, worker, &outcome),
        }
        self.settle(master);
    }

    /// Restarts a worker, which loses its running attempts.
    pub(super) fn lose_worker(&mut self, master: usize, worker: usize) {
        let it = &mut self.masters[master];
        let worker = &mut it.workers[worker];
        worker.reserved = 0;
        let worker_id = worker.id.clone();
        for attempt in std::mem::take(&mut worker.running) {
            match it.slots.is_guest(&worker_id, &attempt) {
                true => it.slots.guest_lost(&worker_id, attempt, "it is lost", AttemptLoss::WorkerDiedAlone, self.now),
                false => it.requeue(&attempt, "it is lost".to_owned(), true),
            }
        }
        self.settle(master);
    }

    /// Kills and restarts a master. It keeps its jobs, and its workers keep running them but lose their guests.
    pub(super) fn crash(&mut self, master: usize) {
        let own: Vec<(usize, LinkId)> = self.ends.iter().filter(|it| it.master == master).map(|it| it.other).collect();
        self.ends.retain(|end| end.master != master);
        for other in own {
            self.enqueue(other, EndpointEvent::Closed);
        }
        // The new process reuses link ids, so it must not receive messages sent on the old links.
        self.ends.iter_mut().filter(|end| end.other.0 == master).for_each(|end| end.other.1 = LinkId(u64::MAX));
        let it = &mut self.masters[master];
        it.slots = SlotLoans::new(hello(master), it.slots.policy().clone(), &it.neighbours);
        for worker in &mut it.workers {
            worker.reserved = 0;
            worker.running.retain(|attempt| it.jobs.iter().any(|job| job.attempt == *attempt));
        }
        for job in &mut it.jobs {
            if let FakeJobState::Running(worker) = &job.state
                && it.workers.iter().all(|own| own.id != *worker)
            {
                job.state = FakeJobState::Held(worker.clone());
                it.held_until = Some(self.now + TIMEOUT);
                it.slots.start_recovery(self.now + TIMEOUT, self.now);
            }
        }
        self.settle(master);
    }

    /// Breaks all links, dropping the messages in flight.
    pub(super) fn break_links(&mut self) {
        for end in &mut self.ends {
            end.inbox = [EndpointEvent::Closed].into();
        }
    }

    /// The indices of the link ends that have something to read.
    pub(super) fn readable(&self) -> impl Iterator<Item = usize> {
        let is_ready = |end: &LinkEndpoint| !end.inbox.is_empty() && !self.masters[end.master].is_frozen;
        (0..self.ends.len()).filter(move |nth| is_ready(&self.ends[*nth]))
    }

    pub(super) fn deliver(&mut self, end: usize) {
        let LinkEndpoint { master, link, other, .. } = self.ends[end];
        let slots = &mut self.masters[master].slots;
        let now = self.now;
        match self.ends[end].inbox.pop_front().unwrap() {
            EndpointEvent::Opened => slots.on_opened(link, now),
            EndpointEvent::Closed => {
                self.ends.remove(end);
                slots.on_closed(link, "it was closed", now);
            }
            EndpointEvent::Message(Body::Slots(message)) => match *message {
                SlotMessage::Hello(hello) => {
                    let from = address(other.0);
                    let known =
                        KnownPeerInfo { host: from.host.clone(), address: Some(from), is_unauthenticated: false };
                    slots.on_hello(link, hello, known, now);
                }
                message => slots.on_message(link, message, now),
            },
            EndpointEvent::Message(Body::Error(error)) if error.code == mutirao_wire::ErrorCode::OtherProtocol => {
                slots.on_error(link, error.detail, now)
            }
            EndpointEvent::Message(other) => panic!("one master has refused the other: {other:?}"),
        }
        self.settle(master);
    }

    pub(super) fn deliver_all(&mut self) {
        for _ in 0..100_000 {
            let Some(end) = self.readable().next() else { return };
            self.deliver(end);
        }
        panic!("the masters exchange messages for ever");
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        let awake = self.masters.iter().filter(|master| !master.is_frozen);
        awake.flat_map(|master| [master.slots.deadline(), master.held_until]).flatten().min()
    }

    /// Advances the clock, and runs each master's expired timers.
    pub(super) fn tick(&mut self, to: Time) {
        self.now = self.now.max(to);
        for master in 0..self.masters.len() {
            let it = &mut self.masters[master];
            if it.is_frozen {
                continue;
            }
            if it.held_until.take_if(|until| *until <= self.now).is_some() {
                it.jobs
                    .iter_mut()
                    .filter(|job| matches!(job.state, FakeJobState::Held(_)))
                    .for_each(|job| job.state = FakeJobState::Waiting);
            }
            it.slots.tick(self.now);
            self.settle(master);
            let due = self.masters[master].slots.deadline();
            assert!(due.is_none_or(|due| due > self.now), "m{master} is still due after a tick: {due:?}");
        }
    }

    /// Advances the clock. Messages are delivered instantly.
    pub(super) fn run(&mut self, time: Duration) {
        let end = self.now + time;
        self.deliver_all();
        while self.now < end {
            self.tick(self.deadline().map_or(end, |due| due.min(end)));
            self.deliver_all();
        }
    }

    /// Connects master 0 to master 1 as a neighbour. `grants[n]` holds the permissions that master `n` gives the other.
    pub(super) fn connect_neighbours(&mut self, grants: &[crate::slots::NeighbourGrant; 2]) {
        self.masters[0].slots.set_neighbour(&address(1), Some(&grants[0]), self.now);
        self.tick(self.now);
        for end in self.ends.iter().filter(|end| end.master == 1) {
            self.masters[1].slots.set_grant(end.link, grants[1].clone());
        }
        self.deliver_all();
    }

    fn enqueue(&mut self, (master, link): (usize, LinkId), event: EndpointEvent) {
        if let Some(end) = self.ends.iter_mut().find(|end| (end.master, end.link) == (master, link)) {
            end.inbox.push_back(event);
        }
    }

    /// Repeats a master's scheduling steps (see the module `slots`) until they produce no more effects.
    fn settle(&mut self, master: usize) {
        self.apply_effects(master);
        loop {
            let others = (0..self.masters.len()).filter(|other| *other != master);
            let candidate =
                |other| LenderCandidate { server_id: id(format!("m{other}")), address: address(other), is_busy: false };
            let candidates = others.map(candidate).collect();
            self.masters[master].step(candidates, self.now);
            if !self.apply_effects(master) {
                return self.masters[master].slots.check_invariants();
            }
        }
    }

    fn apply_effects(&mut self, master: usize) -> bool {
        let mut has_any = false;
        while let Some(effect) = self.masters[master].slots.poll_effect() {
            has_any = true;
            let end_of =
                |ends: &[LinkEndpoint], link| ends.iter().position(|end| (end.master, end.link) == (master, link));
            match effect {
                Effect::Notice(notice) => self.is_oversubscribed |= !self.masters[master].on_notice(notice, self.now),
                Effect::Output(Output::Open { link, address, .. }) => self.open(master, link, &address),
                Effect::Output(Output::Send { link, message }) => {
                    self.sent += 1;
                    if let Some(end) = end_of(&self.ends, link) {
                        self.enqueue(self.ends[end].other, EndpointEvent::Message(round_trip(&message)));
                    }
                }
                Effect::Close { link } => {
                    if let Some(end) = end_of(&self.ends, link) {
                        let other = self.ends.remove(end).other;
                        self.enqueue(other, EndpointEvent::Closed);
                    }
                }
                _ => {}
            }
        }
        has_any
    }

    fn open(&mut self, master: usize, link: LinkId, to: &Address) {
        self.accepted += 2;
        let other = (usize::from(to.port - 9100), LinkId(self.accepted));
        let event = if self.is_partitioned { EndpointEvent::Closed } else { EndpointEvent::Opened };
        self.ends.push(LinkEndpoint { master, link, other, inbox: [event].into() });
        if !self.is_partitioned {
            self.ends.push(LinkEndpoint {
                master: other.0,
                link: other.1,
                other: (master, link),
                inbox: VecDeque::new(),
            });
        }
    }
}

/// Encodes and decodes a message, checking that it is unchanged.
fn round_trip(message: &Message) -> Body {
    let mut line = Vec::new();
    encode(message, &mut line);
    assert!(line.len() <= mutirao_wire::MAX_LINE_BYTES);
    let read = decode(line.trim_ascii_end()).unwrap();
    assert_eq!(read, *message);
    read.body
}

impl SlotTestMaster {
    fn step(&mut self, candidates: Vec<LenderCandidate>, now: Time) {
        for job in self.jobs.iter_mut().filter(|job| job.state == FakeJobState::Waiting) {
            if let Some(worker) = self.workers.iter_mut().find(|it| it.free() > 0 && it.offers(&job.ready_queue.method))
            {
                worker.running.push(job.start(&worker.id).attempt);
            }
        }
        self.slots.on_dispatched(self.jobs.iter().any(|job| job.state == FakeJobState::Waiting));
        while let Some(offer) = self.slots.next_offer() {
            let fits = |job: &&mut FakeJob| {
                job.state == FakeJobState::Waiting
                    && offer.methods().contains(&job.ready_queue.method)
                    && self.slots.fits(offer, &job.ready_queue)
                    && !self.avoided.contains(&(job.ready_queue.clone(), offer.worker().clone()))
            };
            match self.jobs.iter_mut().find(fits) {
                Some(job) => {
                    let order = job.start(offer.worker());
                    self.slots.run(job.ready_queue.clone(), order, None, DispatchGate::default(), now);
                }
                None => self.slots.decline(),
            }
        }
        if self.slots.needs_waiting_jobs(now) {
            self.slots.set_waiting_jobs(self.waiting(), now);
            let could_run = |id: &ServerId, _: &Attempt, ready_queue: &ReadyQueueInfo| {
                self.workers.iter().any(|it| it.id == *id && it.offers(&ready_queue.method))
            };
            self.slots.preempt_blocking_guest(&could_run, now);
        }
        if self.slots.needs_candidates(now) {
            self.slots.ask_candidates(candidates, now);
        }
        if self.slots.needs_spare_workers() {
            let free = self.workers.iter().filter(|worker| worker.free() > 0);
            let spares = free.map(|it| SpareWorker {
                worker: &it.id,
                name: it.id.as_str(),
                free: FreeResources::new(it.free(), None),
                total: FreeResources::new(it.slots, None),
                services: &it.services,
                cores: u32::MAX,
            });
            self.slots.lend(&spares.collect::<Vec<_>>(), (self.workers.len(), false), &|_| false, now);
        }
        self.slots.flush(&|_| true, now);
    }

    fn waiting(&self) -> Vec<WaitingJobs> {
        let mut all: Vec<WaitingJobs> = Vec::new();
        for job in self.jobs.iter().filter(|job| job.state == FakeJobState::Waiting) {
            match all.iter_mut().find(|it| it.ready_queue == job.ready_queue) {
                Some(waiting) => waiting.count += 1,
                None => {
                    let avoided = self.avoided.iter().filter(|(ready_queue, _)| *ready_queue == job.ready_queue);
                    let except = avoided.map(|(_, worker)| worker.clone()).collect();
                    all.push(WaitingJobs {
                        user: None,
                        ready_queue: job.ready_queue.clone(),
                        count: 1,
                        since: job.since,
                        is_slow: self.is_slow,
                        can_run_locally: !self.workers.is_empty(),
                        except,
                    });
                }
            }
        }
        all
    }

    /// Applies a notice. Returns false if it oversubscribes a worker.
    fn on_notice(&mut self, notice: SlotNotice, now: Time) -> bool {
        match notice {
            SlotNotice::Reserve { worker, jobs, .. } => self.worker(&worker).reserved = jobs,
            SlotNotice::Successor { .. } | SlotNotice::SeriesStep { .. } | SlotNotice::SlotReport { .. } => {
                unreachable!("these masters send nothing ahead")
            }
            SlotNotice::Start { worker, order, .. } => {
                let worker = self.worker(&worker);
                worker.running.push(order.attempt);
                return worker.running.len() <= worker.slots as usize;
            }
            SlotNotice::Stop { worker, attempt, .. } => self.worker(&worker).running.retain(|it| *it != attempt),
            SlotNotice::Claim { lender, worker, name, attempt } => {
                let is_held =
                    |job: &&mut FakeJob| job.attempt == attempt && job.state == FakeJobState::Held(worker.clone());
                let ready_queue = self.jobs.iter_mut().find(is_held).map(|job| {
                    job.state = FakeJobState::Running(worker.clone());
                    job.ready_queue.clone()
                });
                self.slots.resolve_claim(
                    &lender,
                    (worker, &name),
                    attempt,
                    ready_queue.map(|ready_queue| (ready_queue, Duration::ZERO)),
                    now,
                );
            }
            SlotNotice::Changed { .. } | SlotNotice::RaiseLimits { .. } => {}
            SlotNotice::Finished { worker, attempt, outcome, .. } => self.end(&attempt, worker, &outcome),
            SlotNotice::Unfit { worker, attempt, detail, .. } => {
                let ready_queue = self.running(&attempt).ready_queue.clone();
                self.avoided.push((ready_queue, worker));
                self.requeue(&attempt, detail, false);
            }
            SlotNotice::Lost { attempt, reason, loss } => {
                self.requeue(&attempt, reason, loss == AttemptLoss::WorkerDiedAlone)
            }
            SlotNotice::GuestEnded(_) | SlotNotice::Abandoned { .. } | SlotNotice::InboundNeighbour { .. } => {}
            SlotNotice::OutputAck { .. }
            | SlotNotice::Output(..)
            | SlotNotice::Progress(_)
            | SlotNotice::WorkerName { .. } => {}
        }
        true
    }

    fn worker(&mut self, id: &ServerId) -> &mut SlotTestWorker {
        self.workers.iter_mut().find(|worker| worker.id == *id).unwrap()
    }

    fn running(&mut self, attempt: &Attempt) -> &mut FakeJob {
        let job =
            self.jobs.iter_mut().find(|job| job.attempt == *attempt && matches!(job.state, FakeJobState::Running(_)));
        job.expect("an attempt ends once, and only while it runs")
    }

    fn end(&mut self, attempt: &Attempt, worker: ServerId, outcome: &Outcome) {
        self.running(attempt).state = FakeJobState::Ended(worker, matches!(outcome, Outcome::Ok(_)));
    }

    fn requeue(&mut self, attempt: &Attempt, reason: String, counts: bool) {
        let job = self.running(attempt);
        job.state = FakeJobState::Waiting;
        job.counted += u32::from(counts);
        job.reason = reason;
    }
}

impl FakeJob {
    fn start(&mut self, worker: &ServerId) -> JobOrder {
        self.attempt.attempt += 1;
        self.state = FakeJobState::Running(worker.clone());
        let QualifiedMethod { service, method } = self.ready_queue.method.clone();
        let attempt = self.attempt.clone();
        let timeout = Duration::from_secs(600);
        JobOrder {
            attempt,
            call: false,
            service,
            method,
            params: Json::null(),
            timeout,
            output: Watch::No,
            files: None,
        }
    }
}

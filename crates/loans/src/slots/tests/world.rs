//! A few masters with the real [`Slots`], a minimal queue and farm each, and links that deliver when they are told to.

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_state_machine::attempts::{Gate, Loss};
use mutirao_state_machine::room::Room;
use mutirao_state_machine::{Effect, LinkId, Outcome, Output, StateMachine};
use mutirao_wire::cause::Cause;
use mutirao_wire::slots::{Hello, Method, Side, SlotMessage};
use mutirao_wire::time::Time;
use mutirao_wire::{
    Address, Attempt, Body, JobId, JobOrder, Json, Message, ServerId, ServiceName, ServiceOffer, Watch, decode, encode,
};

use crate::slots::{Acquaintance, Candidate, Lane, Neighbour, Notice, Policy, SlotConfig, Slots, Spare, Waiting};
use crate::whole::LoanConfig;

pub(super) const TIMEOUT: Duration = Duration::from_secs(6);

pub(super) fn id(text: impl Into<String>) -> ServerId {
    ServerId::new(text.into()).unwrap()
}

pub(super) fn address(master: usize) -> Address {
    format!("127.0.0.1:{}", 9100 + master).parse().unwrap()
}

pub(super) fn lane(service: &str, number: u32) -> Lane {
    let method = Method { service: ServiceName::new(service).unwrap(), method: ServiceName::run() };
    Lane { method, number, is_local: false, needs: mutirao_wire::Needs::default() }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum State {
    Waiting,
    Running(ServerId),
    /// It was running when its master crashed.
    Held(ServerId),
    Ended(ServerId, bool),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Job {
    pub(super) lane: Lane,
    pub(super) state: State,
    pub(super) attempt: Attempt,
    /// Attempts that were lost, and count.
    pub(super) counted: u32,
    pub(super) reason: String,
    since: Time,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Worker {
    pub(super) id: ServerId,
    pub(super) slots: u32,
    pub(super) reserved: u32,
    pub(super) running: Vec<Attempt>,
    services: Vec<ServiceOffer>,
}

impl Worker {
    fn free(&self) -> u32 {
        self.slots.saturating_sub(self.reserved + u32::try_from(self.running.len()).unwrap())
    }

    fn offers(&self, method: &Method) -> bool {
        self.services.iter().any(|offer| offer.name == method.service)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Master {
    pub(super) slots: Slots,
    pub(super) jobs: Vec<Job>,
    /// Borrowed workers that have turned out to be unfit for a lane.
    pub(super) avoided: Vec<(Lane, ServerId)>,
    pub(super) workers: Vec<Worker>,
    /// It neither reads nor ticks.
    pub(super) is_frozen: bool,
    /// Its jobs are known to be slow.
    pub(super) is_slow: bool,
    held_until: Option<Time>,
    neighbours: Vec<Neighbour>,
}

/// What an end of a link has yet to learn.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Arrival {
    Opened,
    Message(Body),
    Closed,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct End {
    master: usize,
    link: LinkId,
    other: (usize, LinkId),
    inbox: VecDeque<Arrival>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct World {
    pub(super) now: Time,
    pub(super) masters: Vec<Master>,
    pub(super) ends: Vec<End>,
    /// No link can be opened.
    pub(super) is_cut: bool,
    accepted: u64,
    /// How many messages were sent.
    pub(super) sent: usize,
    /// A worker was given more than it has slots.
    pub(super) is_overrun: bool,
}

pub(super) fn policy() -> Policy {
    SlotConfig::default().policy(&LoanConfig::default())
}

pub(super) fn hello(master: usize) -> Hello {
    let name = format!("m{master}");
    let port = address(master).port.into();
    Hello {
        server_id: id(&name),
        name,
        side: Side::Borrower,
        port,
        timeout: TIMEOUT,
        open: false,
        takes_progress: true,
        is_quiet: false,
        takes_starved: true,
        takes_raise: true,
        takes_needs: true,
        files: None,
    }
}

impl World {
    /// Masters whose workers have these numbers of slots. All offer `sleep` and `shell`.
    pub(super) fn new(farms: &[&[u32]]) -> World {
        let offer = |name| ServiceOffer { name: ServiceName::new(name).unwrap(), methods: vec![], idempotent: vec![] };
        let master = |(master, farm): (usize, &&[u32])| {
            let worker = |(nth, slots): (usize, &u32)| Worker {
                id: id(format!("m{master}-w{nth}")),
                slots: *slots,
                reserved: 0,
                running: Vec::new(),
                services: vec![offer("sleep"), offer("shell")],
            };
            Master {
                slots: Slots::new(hello(master), policy(), &[]),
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
        World { now, masters, ends: Vec::new(), is_cut: false, accepted: 0, sent: 0, is_overrun: false }
    }

    pub(super) fn configure(&mut self, master: usize, policy: Policy) {
        self.masters[master].slots.configure(policy);
        self.settle(master);
    }

    pub(super) fn submit(&mut self, master: usize, lane: &Lane, count: usize) {
        for _ in 0..count {
            let jobs = &mut self.masters[master].jobs;
            let attempt = Attempt { job_id: JobId::new(format!("m{master}-{}", jobs.len())).unwrap(), attempt: 0 };
            let lane = lane.clone();
            let reason = String::new();
            jobs.push(Job { lane, state: State::Waiting, attempt, counted: 0, reason, since: self.now });
        }
        self.settle(master);
    }

    /// The worker with this number ends its `nth` attempt.
    pub(super) fn finish(&mut self, master: usize, worker: usize, nth: usize, outcome: Outcome) {
        let it = &mut self.masters[master];
        let attempt = it.workers[worker].running.remove(nth);
        let worker = it.workers[worker].id.clone();
        match it.slots.is_guest(&worker, &attempt) {
            true => it.slots.guest_ended(&worker, attempt, outcome, Cause::Other, self.now),
            false => it.end(&attempt, worker, &outcome),
        }
        self.settle(master);
    }

    /// A worker is restarted.
    pub(super) fn lose_worker(&mut self, master: usize, worker: usize) {
        let it = &mut self.masters[master];
        let worker = &mut it.workers[worker];
        worker.reserved = 0;
        let worker_id = worker.id.clone();
        for attempt in std::mem::take(&mut worker.running) {
            match it.slots.is_guest(&worker_id, &attempt) {
                true => it.slots.guest_lost(&worker_id, attempt, "it is lost", Loss::Alone, self.now),
                false => it.queue_again(&attempt, "it is lost".to_owned(), true),
            }
        }
        self.settle(master);
    }

    /// A master is killed and started again. It keeps its jobs, and its workers keep those that are its own.
    pub(super) fn crash(&mut self, master: usize) {
        let own: Vec<(usize, LinkId)> = self.ends.iter().filter(|it| it.master == master).map(|it| it.other).collect();
        self.ends.retain(|end| end.master != master);
        for other in own {
            self.post(other, Arrival::Closed);
        }
        // The new process numbers its links anew, and must get nothing that is sent on the old ones.
        self.ends.iter_mut().filter(|end| end.other.0 == master).for_each(|end| end.other.1 = LinkId(u64::MAX));
        let it = &mut self.masters[master];
        it.slots = Slots::new(hello(master), it.slots.policy().clone(), &it.neighbours);
        for worker in &mut it.workers {
            worker.reserved = 0;
            worker.running.retain(|attempt| it.jobs.iter().any(|job| job.attempt == *attempt));
        }
        for job in &mut it.jobs {
            if let State::Running(worker) = &job.state
                && it.workers.iter().all(|own| own.id != *worker)
            {
                job.state = State::Held(worker.clone());
                it.held_until = Some(self.now + TIMEOUT);
                it.slots.search(self.now + TIMEOUT, self.now);
            }
        }
        self.settle(master);
    }

    /// All links break, and what is on its way is lost.
    pub(super) fn break_links(&mut self) {
        for end in &mut self.ends {
            end.inbox = [Arrival::Closed].into();
        }
    }

    /// The ends that have something to read.
    pub(super) fn readable(&self) -> impl Iterator<Item = usize> {
        let is_ready = |end: &End| !end.inbox.is_empty() && !self.masters[end.master].is_frozen;
        (0..self.ends.len()).filter(move |nth| is_ready(&self.ends[*nth]))
    }

    pub(super) fn deliver(&mut self, end: usize) {
        let End { master, link, other, .. } = self.ends[end];
        let slots = &mut self.masters[master].slots;
        let now = self.now;
        match self.ends[end].inbox.pop_front().unwrap() {
            Arrival::Opened => slots.opened(link, now),
            Arrival::Closed => {
                self.ends.remove(end);
                slots.closed(link, "it was closed", now);
            }
            Arrival::Message(Body::Slots(message)) => match *message {
                SlotMessage::Hello(hello) => {
                    let from = address(other.0);
                    let known = Acquaintance { host: from.host.clone(), address: Some(from), is_unchecked: false };
                    slots.hello(link, hello, known, now);
                }
                message => slots.message(link, message, now),
            },
            Arrival::Message(other) => panic!("one master has refused the other: {other:?}"),
        }
        self.settle(master);
    }

    pub(super) fn deliver_all(&mut self) {
        for _ in 0..100_000 {
            let Some(end) = self.readable().next() else { return };
            self.deliver(end);
        }
        panic!("the masters talk without end");
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        let awake = self.masters.iter().filter(|master| !master.is_frozen);
        awake.flat_map(|master| [master.slots.deadline(), master.held_until]).flatten().min()
    }

    /// Moves the clock, and lets each master do what is due.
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
                    .filter(|job| matches!(job.state, State::Held(_)))
                    .for_each(|job| job.state = State::Waiting);
            }
            it.slots.tick(self.now);
            self.settle(master);
            let due = self.masters[master].slots.deadline();
            assert!(due.is_none_or(|due| due > self.now), "m{master} is still due after a tick: {due:?}");
        }
    }

    /// Lets time pass. Messages take none.
    pub(super) fn run(&mut self, time: Duration) {
        let end = self.now + time;
        self.deliver_all();
        while self.now < end {
            self.tick(self.deadline().map_or(end, |due| due.min(end)));
            self.deliver_all();
        }
    }

    /// Master 0 calls master 1 as a neighbour. Each gives the other one of the grants.
    pub(super) fn introduce(&mut self, grants: &[crate::slots::Grant; 2]) {
        self.masters[0].slots.call_neighbour(&address(1), Some(&grants[0]), self.now);
        self.tick(self.now);
        for end in self.ends.iter().filter(|end| end.master == 1) {
            self.masters[1].slots.granted(end.link, grants[1].clone());
        }
        self.deliver_all();
    }

    fn post(&mut self, (master, link): (usize, LinkId), arrival: Arrival) {
        if let Some(end) = self.ends.iter_mut().find(|end| (end.master, end.link) == (master, link)) {
            end.inbox.push_back(arrival);
        }
    }

    /// Takes the steps of the node, as the module `slots` describes them.
    fn settle(&mut self, master: usize) {
        self.carry_out(master);
        loop {
            let others = (0..self.masters.len()).filter(|other| *other != master);
            let candidate =
                |other| Candidate { server_id: id(format!("m{other}")), address: address(other), is_busy: false };
            let candidates = others.map(candidate).collect();
            self.masters[master].step(candidates, self.now);
            if !self.carry_out(master) {
                return self.masters[master].slots.check_invariants();
            }
        }
    }

    fn carry_out(&mut self, master: usize) -> bool {
        let mut has_any = false;
        while let Some(effect) = self.masters[master].slots.poll_effect() {
            has_any = true;
            let end_of = |ends: &[End], link| ends.iter().position(|end| (end.master, end.link) == (master, link));
            match effect {
                Effect::Notice(notice) => self.is_overrun |= !self.masters[master].notice(notice, self.now),
                Effect::Output(Output::Open { link, address, .. }) => self.open(master, link, &address),
                Effect::Output(Output::Send { link, message }) => {
                    self.sent += 1;
                    if let Some(end) = end_of(&self.ends, link) {
                        self.post(self.ends[end].other, Arrival::Message(over_the_wire(&message)));
                    }
                }
                Effect::Close { link } => {
                    if let Some(end) = end_of(&self.ends, link) {
                        let other = self.ends.remove(end).other;
                        self.post(other, Arrival::Closed);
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
        let arrival = if self.is_cut { Arrival::Closed } else { Arrival::Opened };
        self.ends.push(End { master, link, other, inbox: [arrival].into() });
        if !self.is_cut {
            self.ends.push(End { master: other.0, link: other.1, other: (master, link), inbox: VecDeque::new() });
        }
    }
}

/// Writes a message and reads it again.
fn over_the_wire(message: &Message) -> Body {
    let mut line = Vec::new();
    encode(message, &mut line);
    assert!(line.len() <= mutirao_wire::MAX_LINE_BYTES);
    let read = decode(line.trim_ascii_end()).unwrap();
    assert_eq!(read, *message);
    read.body
}

impl Master {
    fn step(&mut self, candidates: Vec<Candidate>, now: Time) {
        for job in self.jobs.iter_mut().filter(|job| job.state == State::Waiting) {
            if let Some(worker) = self.workers.iter_mut().find(|it| it.free() > 0 && it.offers(&job.lane.method)) {
                worker.running.push(job.start(&worker.id).attempt);
            }
        }
        self.slots.dispatched(self.jobs.iter().any(|job| job.state == State::Waiting));
        while let Some(offer) = self.slots.next_offer() {
            let fits = |job: &&mut Job| {
                job.state == State::Waiting
                    && offer.methods().contains(&job.lane.method)
                    && self.slots.fits(offer, &job.lane)
                    && !self.avoided.contains(&(job.lane.clone(), offer.worker().clone()))
            };
            match self.jobs.iter_mut().find(fits) {
                Some(job) => {
                    let order = job.start(offer.worker());
                    self.slots.run(job.lane.clone(), order, None, Gate::default(), now);
                }
                None => self.slots.decline(),
            }
        }
        if self.slots.wants_waiting(now) {
            self.slots.waiting(self.waiting(), now);
            let could_run = |id: &ServerId, _: &Attempt, lane: &Lane| {
                self.workers.iter().any(|it| it.id == *id && it.offers(&lane.method))
            };
            self.slots.make_room(&could_run, now);
        }
        if self.slots.wants_candidates(now) {
            self.slots.ask(candidates, now);
        }
        if self.slots.wants_spares() {
            let free = self.workers.iter().filter(|worker| worker.free() > 0);
            let spares = free.map(|it| Spare {
                worker: &it.id,
                name: it.id.as_str(),
                room: Room::new(it.free(), None),
                whole: Room::new(it.slots, None),
                services: &it.services,
                cores: u32::MAX,
            });
            self.slots.lend(&spares.collect::<Vec<_>>(), (self.workers.len(), false), &|_| false, now);
        }
        self.slots.settle(&|_| true, now);
    }

    fn waiting(&self) -> Vec<Waiting> {
        let mut all: Vec<Waiting> = Vec::new();
        for job in self.jobs.iter().filter(|job| job.state == State::Waiting) {
            match all.iter_mut().find(|it| it.lane == job.lane) {
                Some(waiting) => waiting.count += 1,
                None => {
                    let avoided = self.avoided.iter().filter(|(lane, _)| *lane == job.lane);
                    let except = avoided.map(|(_, worker)| worker.clone()).collect();
                    all.push(Waiting {
                        person: None,
                        lane: job.lane.clone(),
                        count: 1,
                        since: job.since,
                        is_slow: self.is_slow,
                        has_home: !self.workers.is_empty(),
                        except,
                    });
                }
            }
        }
        all
    }

    /// Returns false if a worker gets more than it has slots.
    fn notice(&mut self, notice: Notice, now: Time) -> bool {
        match notice {
            Notice::Reserve { worker, jobs, .. } => self.worker(&worker).reserved = jobs,
            Notice::Start { worker, order, .. } => {
                let worker = self.worker(&worker);
                worker.running.push(order.attempt);
                return worker.running.len() <= worker.slots as usize;
            }
            Notice::Stop { worker, attempt, .. } => self.worker(&worker).running.retain(|it| *it != attempt),
            Notice::Claim { lender, worker, name, attempt } => {
                let is_held = |job: &&mut Job| job.attempt == attempt && job.state == State::Held(worker.clone());
                let lane = self.jobs.iter_mut().find(is_held).map(|job| {
                    job.state = State::Running(worker.clone());
                    job.lane.clone()
                });
                self.slots.claimed(&lender, (worker, &name), attempt, lane.map(|lane| (lane, Duration::ZERO)), now);
            }
            Notice::Changed { .. } | Notice::Raise { .. } => {}
            Notice::Finished { worker, attempt, outcome, .. } => self.end(&attempt, worker, &outcome),
            Notice::Unfit { worker, attempt, detail, .. } => {
                let lane = self.running(&attempt).lane.clone();
                self.avoided.push((lane, worker));
                self.queue_again(&attempt, detail, false);
            }
            Notice::Lost { attempt, reason, loss } => self.queue_again(&attempt, reason, loss == Loss::Alone),
            Notice::GuestEnded(_) | Notice::Abandoned { .. } | Notice::Caller { .. } => {}
            Notice::Taken { .. } | Notice::Printed(..) | Notice::Progress(_) | Notice::Named { .. } => {}
        }
        true
    }

    fn worker(&mut self, id: &ServerId) -> &mut Worker {
        self.workers.iter_mut().find(|worker| worker.id == *id).unwrap()
    }

    fn running(&mut self, attempt: &Attempt) -> &mut Job {
        let job = self.jobs.iter_mut().find(|job| job.attempt == *attempt && matches!(job.state, State::Running(_)));
        job.expect("an attempt ends once, and only while it runs")
    }

    fn end(&mut self, attempt: &Attempt, worker: ServerId, outcome: &Outcome) {
        self.running(attempt).state = State::Ended(worker, matches!(outcome, Outcome::Ok(_)));
    }

    fn queue_again(&mut self, attempt: &Attempt, reason: String, counts: bool) {
        let job = self.running(attempt);
        job.state = State::Waiting;
        job.counted += u32::from(counts);
        job.reason = reason;
    }
}

impl Job {
    fn start(&mut self, worker: &ServerId) -> JobOrder {
        self.attempt.attempt += 1;
        self.state = State::Running(worker.clone());
        let Method { service, method } = self.lane.method.clone();
        let attempt = self.attempt.clone();
        let timeout = Duration::from_secs(600);
        JobOrder { attempt, call: false, service, method, params: Json::null(), timeout, output: Watch::No }
    }
}

//! Our nodes in a classroom of generated partners. A seed gives a team's [`Habits`] and a [`Cast`]. The nodes have
//! their default settings but for the thresholds of the load, and are not told the generation. These laws hold:
//!
//! 1. **The work is done**, unless a habit makes that impossible for any program.
//! 2. **Every worker comes home**, and our master closes its loans. Ours do so also from a borrower that keeps them.
//! 3. **Nothing is repeated without a pause and a limit**, whatever the habits are.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use mutirao_loans::whole::LoanConfig;
use mutirao_sorted::SortedMap;
use mutirao_state_machine::{Config, LoadConfig};
use mutirao_wire::course::SUM_RANGE;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, EventKind, JobStatus};
use serde_json::{Value, json};

use super::partner::{Action, Event, Generation, Habit, Habits, Link, Partner};
use crate::actor::Actor;
use crate::context::{Check, Context};
use crate::host::{Observation, address, host_called};
use crate::jobs::JobPlan;
use crate::loans::LoanPlan;
use crate::machine::{self, Process};
use crate::network::{Arrival, Conn, Host};
use crate::plan::{FaultPlan, Plan, Program};
use crate::world::{Step, World};

const OURS: Host = 0;
const THEIRS: Host = 1;
const THEIR_OTHER: Host = 2;
const WORKERS: [Host; 2] = [3, 4];
const CLIENT: Host = 5;

const TASKS: u64 = 4;
const SECOND: Duration = Duration::from_secs(1);

/// How long a world runs at most.
const LONGEST: Duration = Duration::from_secs(300);

/// How long a world runs in which the work cannot be done, and a borrower that cannot return its workers.
const DEMONSTRATION: Duration = Duration::from_secs(30);

/// The time in which repetitions are counted, and for which everything must stay settled at the end.
const WINDOW: Duration = Duration::from_secs(10);

/// Who plays which part.
#[derive(Clone, Copy, Debug)]
struct Cast {
    /// The master of the two workers.
    owner: Host,
    /// The master that has the tasks. It borrows if it is not the owner.
    busy: Host,
    are_workers_ours: bool,
}

const CASTS: [Cast; 7] = [
    Cast { owner: OURS, busy: OURS, are_workers_ours: false },
    Cast { owner: THEIRS, busy: THEIRS, are_workers_ours: true },
    Cast { owner: OURS, busy: THEIRS, are_workers_ours: true },
    Cast { owner: OURS, busy: THEIRS, are_workers_ours: false },
    Cast { owner: THEIRS, busy: OURS, are_workers_ours: true },
    Cast { owner: THEIRS, busy: OURS, are_workers_ours: false },
    Cast { owner: THEIRS, busy: THEIR_OTHER, are_workers_ours: true },
];

/// What can be asked of our nodes with these partners.
struct Laws {
    /// Otherwise only the other laws hold.
    is_work_possible: bool,
    /// From when on their borrower is stopped, if its work is done or impossible.
    stop: Option<Time>,
    /// Otherwise the partner loses its own workers, and our master only has to close its loans.
    is_return_possible: bool,
}

impl Laws {
    /// `dies`: whether a borrower of theirs is killed in the middle of its work.
    fn of(habits: &Habits, cast: Cast, dies: bool) -> Laws {
        use Habit::*;
        let any = |wanted: &[Habit]| wanted.iter().any(|habit| habits.has(*habit));
        let is_loan = cast.owner != cast.busy;
        let they_lend = is_loan && cast.owner != OURS;
        let they_borrow = is_loan && cast.busy != OURS;
        let they_work = !cast.are_workers_ours;
        let never_lends = any(&[AlwaysRefuses, NeverRedirects, RedirectsTheAsker, EmptyRedirect, NamesItselfTarget]);
        // Between two masters of theirs, nobody corrects a wrong address.
        let misleads = they_lend && they_borrow && any(&[AnnouncesLoopback, AnnouncesAnyAddress, ReadsHostAndPort]);
        // The plan of 2026/2 demands that these messages are refused.
        let has_invalid_ids = any(&[IdsWithPrefix]) && habits.generation == Generation::Of2026_2;
        let is_invalid = (any(&[KeepsEpoch]) && (they_lend || (they_work && is_loan)))
            || (has_invalid_ids && (is_loan || they_work));
        // Our master keeps its only worker. In 2026/2 the plan lets two with one id push each other out.
        let is_one_worker = any(&[SharedIdentity]) && (they_borrow || habits.generation == Generation::Of2026_2);
        // Their master knows a worker by its connection, and their workers keep none.
        let knows_no_worker = any(&[ConnectionPerCycle]) && any(&[ForgetsClosedWorkers, PushesToEveryName]);
        let is_impossible = (they_lend && never_lends)
            || (they_lend && they_work && knows_no_worker)
            || misleads
            || is_invalid
            || (they_borrow && dies)
            || (any(&[OnlySprintOne]) && (they_lend || cast.busy != OURS))
            || (they_borrow && !they_work && any(&[RefusesOtherGroups]))
            || (they_work && any(&[StatusError]))
            || (they_work && they_borrow && any(&[RegistersEachCycle]))
            || (they_work && is_one_worker);
        // Our workers go home when they get no more tasks. Theirs stay until the borrower sends them, or is stopped.
        let loses_track = any(&[FindsOwnerById, ForgetsClosedWorkers, PushesToEveryName]);
        let forgets = loses_track || any(&[NeverReleases, ReleasesToItself, EmptyRelease, TellsOnlyTheOwner]);
        let keeps = match they_work {
            true => forgets || any(&[NamesNoOwner]) || is_impossible,
            false => forgets && any(&[TaskAfterHeartbeat]),
        };
        let stop = if dies { Some(SECOND * 5) } else { keeps.then_some(DEMONSTRATION) };
        let stop = stop.filter(|_| they_borrow).map(|after| Time::ZERO + after);
        let is_stranded = they_work && any(&[StaysWithDeadBorrower]) && (stop.is_some() || is_impossible);
        // Their lender sends out the second worker with that id before the first has given up its refused registration.
        let take_turns = they_work && they_lend && is_invalid && any(&[SharedIdentity]);
        // Their worker registers again after each error. Our master never admits it, and so has no guest to release.
        let is_never_admitted = they_work && they_lend && has_invalid_ids;
        let is_return_possible = !is_stranded && !take_turns && !is_never_admitted;
        Laws { is_work_possible: !is_impossible, stop, is_return_possible }
    }
}

/// A partner on a simulated machine.
struct Seated {
    host: Host,
    partner: Rc<RefCell<Partner>>,
    links: SortedMap<Conn, Link>,
    /// What has arrived since the last read. A short line is never split on a LAN, and close ones are read together.
    unread: SortedMap<Conn, Vec<u8>>,
    next_read: Option<Time>,
    repeats: Repeats,
    results: Rc<Cell<u64>>,
    is_traced: bool,
}

/// When our nodes have sent each kind of message to a partner, or have called it.
#[derive(Default)]
struct Repeats(SortedMap<(Host, String), Vec<Time>>);

impl Repeats {
    fn count(&mut self, from: Host, kind: String, now: Time) -> Check {
        let is = |words: &[&str]| words.iter().any(|word| kind.contains(word));
        // The highest number in a window, and in all.
        let (often, most) = match () {
            () if is(&["ack", "no_task", "protocol_error", "response"]) => return Ok(()),
            () if is(&["connection"]) => (40, usize::MAX),
            () if is(&["alive", "task_request", "heartbeat"]) => (25, usize::MAX),
            () if is(&["get_loan_status"]) => (15, usize::MAX),
            () if is(&["question about"]) => (15, 130),
            () if is(&["query", "task_result", "task_assignment"]) => (25, 100),
            () if is(&["redirect", "release", "return"]) => (8, 30),
            () => (10, usize::MAX),
        };
        let times = self.0.entry((from, kind.clone())).or_default();
        times.push(now);
        let lately = times.iter().rev().take_while(|at| now.since(**at) < WINDOW).count();
        if lately > often || times.len() > most {
            return Err(format!("host {from} repeats `{kind}`: {lately} times in {WINDOW:?}, {} in all", times.len()));
        }
        Ok(())
    }
}

/// The words that tell what kind of message a line is, in lower case.
fn kind_of(line: &str) -> String {
    let line: Value = serde_json::from_str(&line.to_lowercase()).unwrap_or_default();
    let words = ["type", "task", "worker", "status"].iter().filter_map(|key| line[key].as_str());
    words.chain(line.get("response").map(|_| "response")).collect::<Vec<_>>().join(" ")
}

/// The loan of a `get_loan_status`. As a heartbeat, that message names a new loan each time.
fn loan_asked_for(line: &str) -> Option<Value> {
    let line: Value = serde_json::from_str(line).ok()?;
    (line["type"] == "get_loan_status").then(|| line["payload"]["loan_id"].clone())
}

impl Seated {
    fn give(&mut self, event: Event<'_>, context: &mut Context) {
        let actions = self.partner.borrow_mut().handle(event, context.now.since(Time::ZERO));
        for action in actions {
            let conn_of = |link| self.links.iter().find(|(_, it)| **it == link).map(|(conn, _)| *conn);
            match action {
                Action::Dial(link, to) => {
                    let to = host_called(&Address::of(to), self.host);
                    self.links.insert(context.call(self.host, to, SECOND), link);
                }
                Action::Write(link, bytes) => {
                    let Some(conn) = conn_of(link) else { continue };
                    self.trace(conn, "says to", &String::from_utf8_lossy(&bytes), context);
                    context.oracles.flood.says(self.host, b"\n");
                    context.network.send(conn, self.host, &bytes, context.now);
                }
                Action::Close(link) => {
                    let Some(conn) = conn_of(link) else { continue };
                    self.trace(conn, "closes to", "", context);
                    self.links.remove(&conn);
                    context.close(self.host, conn);
                }
            }
        }
    }

    fn trace(&self, conn: Conn, verb: &str, line: &str, context: &Context) {
        if let Some(peer) = context.network.peer_of(conn, self.host).filter(|_| self.is_traced) {
            println!("{:.3?} {} {verb} {peer} #{} {}", context.now.since(Time::ZERO), self.host, conn.0, line.trim());
        }
    }

    fn read(&mut self, conn: Conn, context: &mut Context) -> Check {
        let (Some(bytes), Some(&link)) = (self.unread.remove(&conn), self.links.get(&conn)) else { return Ok(()) };
        let from = context.network.peer_of(conn, self.host).filter(|from| !context.plan.is_foreign(*from));
        for (line, from) in String::from_utf8_lossy(&bytes).lines().filter_map(|line| Some((line, from?))) {
            self.trace(conn, "hears", line, context);
            self.repeats.count(from, kind_of(line), context.now)?;
            self.results.set(self.results.get() + u64::from(kind_of(line) == "query ok"));
            if let Some(loan) = loan_asked_for(line) {
                self.repeats.count(from, format!("question about {loan}"), context.now)?;
            }
        }
        self.give(Event::Read(link, &bytes), context);
        Ok(())
    }
}

impl Actor for Seated {
    fn deadline(&self) -> Option<Time> {
        Some((Time::ZERO + self.partner.borrow().deadline()).min(self.next_read.unwrap_or(Time::FAR)))
    }

    fn tick(&mut self, context: &mut Context) -> Check {
        if self.next_read.take_if(|at| *at <= context.now).is_some() {
            let whole = self.unread.iter().filter(|(_, bytes)| is_whole(bytes)).map(|(conn, _)| *conn);
            whole.collect::<Vec<_>>().into_iter().try_for_each(|conn| self.read(conn, context))?;
        }
        self.give(Event::Tick, context);
        Ok(())
    }

    fn arrival(&mut self, arrival: Arrival, context: &mut Context) -> Check {
        match arrival {
            Arrival::Accepted { conn, from } => {
                self.links.insert(conn, self.partner.borrow_mut().accept(SocketAddr::new(address(from).ip(), 40_000)));
                if !context.plan.is_foreign(from) {
                    self.repeats.count(from, "connection".to_owned(), context.now)?;
                }
            }
            Arrival::Connected { conn } => {
                if let Some(link) = self.links.get(&conn).copied() {
                    self.give(Event::Opened(link), context);
                }
            }
            Arrival::Bytes { conn, bytes } => {
                self.unread.entry(conn).or_default().extend(bytes);
                self.next_read = self.next_read.or(Some(context.now + Duration::from_micros(200)));
            }
            Arrival::Refused { conn, .. } | Arrival::Closed { conn } => {
                self.read(conn, context)?;
                if let Some(link) = self.links.get(&conn).copied() {
                    self.give(Event::Closed(link), context);
                }
            }
            Arrival::Datagram { .. } => {}
        }
        Ok(())
    }

    fn calm(&mut self, _: &mut Context) {}
}

fn is_whole(bytes: &[u8]) -> bool {
    bytes.ends_with(b"\n") || (bytes.starts_with(b"{") && serde_json::from_slice::<Value>(bytes).is_ok())
}

/// The world of a seed.
struct Classroom {
    habits: Habits,
    cast: Cast,
    laws: Laws,
    world: World,
    partners: SortedMap<Host, Rc<RefCell<Partner>>>,
    /// The jobs of our master that have ended well.
    done: u64,
    /// The results that our workers have reported to partners of 2025/2 and 2026/1.
    results: Rc<Cell<u64>>,
    /// The workers that still have to come home.
    awaited: Vec<Host>,
    is_traced: bool,
}

fn plan(seed: u64, cast: Cast) -> Plan {
    let ms = Duration::from_millis;
    // The machines of partners are marked as foreign, and get their programs from the classroom.
    let foreign = Program::ForeignWorker { home: THEIRS };
    let worker = Program::Worker { home: cast.owner, masters: vec![cast.owner], slots: 1, relief: false };
    let peers = if cast.owner == cast.busy { Vec::new() } else { vec![THEIRS] };
    let mut programs = vec![Program::Master { peers }];
    programs.resize(CLIENT + 1, foreign);
    WORKERS.into_iter().filter(|_| cast.are_workers_ours).for_each(|host| programs[host] = worker.clone());
    let Config { interval, timeout, forget_owner, .. } = Config::default();
    let load = LoadConfig { capacity: 1, release: 1, hold: SECOND, ..LoadConfig::default() };
    let mut plan = Plan {
        interval,
        timeout,
        delay_min: ms(1),
        delay_max: ms(1 + seed % 2 * 4),
        sync: ms(1),
        skew: 0,
        programs,
        masters: 1,
        faults: FaultPlan::Nothing,
        jobs: JobPlan { count: 1, run_least: ms(300), run_most: ms(900), retry_pause: SECOND, ..JobPlan::default() },
        loans: Some(LoanPlan { load, config: LoanConfig::default(), forget_owner, fairness: false }),
        is_measured: true,
        ..Plan::draw(seed)
    };
    plan.slots.services.extend(WORKERS.map(|host| (host, vec!["query", SUM_RANGE])));
    plan
}

impl Classroom {
    fn new(seed: u64, is_traced: bool) -> Classroom {
        let habits = Habits::draw(seed).with_more(seed);
        let habits = habits.with_some(seed, Habit::PushesToEveryName..=Habit::QueryWithUserIsTask, 6);
        let habits = habits.with_some(seed, Habit::SendsKeepalive..=Habit::ClosesOnNameless, 4);
        let cast = CASTS[(seed / 3) as usize % CASTS.len()];
        let mut world = World::new(plan(seed, cast));
        world.context.calm = Some(Time::ZERO);
        world.watched = Some(Vec::new());
        let laws = Laws::of(&habits, cast, seed / 21 % 6 == 5);
        let partners = SortedMap::new();
        let awaited = WORKERS.to_vec();
        Classroom { habits, cast, laws, world, partners, done: 0, results: Rc::default(), awaited, is_traced }
    }

    fn with_habits(seed: u64, habits: &[Habit]) -> Classroom {
        let mut room = Classroom::new(seed, false);
        room.habits.list = habits.to_vec();
        room.laws = Laws::of(&room.habits, room.cast, false);
        room
    }

    /// Gives their busy master more tasks after a pause.
    fn add_tasks_after(&mut self, pause: Duration, count: u64) -> Check {
        self.pass(pause)?;
        let first = self.world.context.now.since(Time::ZERO).as_secs() * 10;
        (first..first + count).for_each(|number| self.partners[&self.cast.busy].borrow_mut().add_task(number));
        Ok(())
    }

    fn start(&mut self, host: Host) -> Check {
        let Cast { owner, busy, .. } = self.cast;
        let partner = match host {
            _ if !self.world.context.plan.is_foreign(host) => return self.world.execute(Step::Start { host }),
            THEIRS | THEIR_OTHER => {
                let neighbour = (owner != busy).then(|| address(if host == owner { busy } else { owner }));
                Partner::master(self.habits.clone(), address(host), neighbour, if host == busy { TASKS } else { 0 })
            }
            _ if self.habits.has(Habit::SharedIdentity) => {
                Partner::worker(self.habits.clone(), address(WORKERS[0]), address(owner))
            }
            _ => Partner::worker(self.habits.clone(), address(host), address(owner)),
        };
        let partner = Rc::new(RefCell::new(partner));
        self.partners.insert(host, Rc::clone(&partner));
        self.world.machines[host].process = Process::Actor(Box::new(Seated {
            host,
            partner,
            links: SortedMap::new(),
            unread: SortedMap::new(),
            next_read: None,
            repeats: Repeats::default(),
            results: Rc::clone(&self.results),
            is_traced: self.is_traced,
        }));
        self.world.context.network.host_up(host);
        self.world.tell(host, machine::Event::Tick)
    }

    fn pass(&mut self, time: Duration) -> Check {
        let until = self.world.context.now + time;
        // This step does nothing, but lets the time end exactly.
        self.world.context.at(until, Step::Tick { host: CLIENT });
        while self.world.context.now < until {
            self.world.step()?;
            for (host, observation) in self.world.watched.replace(Vec::new()).unwrap_or_default() {
                let Observation::Event(event) = observation else { continue };
                let ours = &self.world.machines[OURS];
                if let Some(node) = ours.node().filter(|_| event.kind == EventKind::JobEnded) {
                    let jobs = node.statistics(ours.clock.at(self.world.context.now)).jobs;
                    self.done = jobs.iter().map(|counts| counts.reached(JobStatus::Ok)).sum();
                }
                if self.is_traced {
                    println!(
                        "{:.3?} {host} {:?} {}",
                        self.world.context.now.since(Time::ZERO),
                        event.kind,
                        event.detail
                    );
                }
            }
        }
        Ok(())
    }

    fn submit(&mut self) -> Check {
        let conn = self.world.context.call(CLIENT, OURS, SECOND);
        self.pass(SECOND)?;
        for number in 0..TASKS {
            let line = match self.habits.generation {
                Generation::Of2026_2 => {
                    json!({ "TASK": "SUBMIT", "SERVICE": SUM_RANGE, "PARAMS": { "start": 0, "end": number } })
                }
                _ => json!({ "TASK": "SUBMIT", "SERVICE": "query", "PARAMS": { "USER": format!("user{number}") } }),
            };
            self.world.context.send(CLIENT, conn, format!("{line}\n").into_bytes())?;
        }
        Ok(())
    }

    fn is_work_done(&self) -> bool {
        self.partners.get(&self.cast.busy).map_or(self.done >= TASKS, |master| master.borrow().is_settled())
    }

    /// The first law that does not hold yet.
    fn missing(&mut self) -> Option<String> {
        if self.laws.is_work_possible && !self.is_work_done() {
            return Some("the work is not done".to_owned());
        }
        if !self.is_work_done() && self.world.context.now < Time::ZERO + DEMONSTRATION {
            return Some("the demonstration is not over".to_owned());
        }
        let home = Some(Address::of(address(self.cast.owner)));
        let is_away = |host: &Host| match self.world.machines[*host].node() {
            // A silent master never shows that it has taken the worker, which therefore calls it again and again.
            Some(node) if self.habits.has(Habit::SilentWhenEmpty) && self.cast.owner != OURS => {
                node.master_address().is_some() && node.master_address() != home
            }
            Some(node) => node.master_address() != home || node.away_from_home().is_some(),
            None => self.laws.is_return_possible && !self.partners[host].borrow().is_settled(),
        };
        // While the work is not done, a worker is lent again and again. It need not be at home together with the other.
        let awaited = if self.is_work_done() { WORKERS.to_vec() } else { self.awaited.clone() };
        self.awaited = awaited.into_iter().filter(is_away).collect();
        if let Some(host) = self.awaited.first() {
            return Some(format!("worker {host} is not at home"));
        }
        let counts = self.world.machines[OURS].node().map(|node| node.loan_counts());
        counts.filter(|counts| *counts != (0, 0)).map(|counts| format!("our master counts the loans {counts:?}"))
    }

    fn run(&mut self) -> Check {
        let Cast { owner, busy, .. } = self.cast;
        self.start(owner)?;
        if busy != owner {
            self.start(busy)?;
        }
        self.pass(SECOND / 10)?;
        WORKERS.into_iter().try_for_each(|host| self.start(host))?;
        if busy == OURS {
            self.submit()?;
        }
        self.settle()?;
        if busy == THEIRS && owner == THEIRS && self.laws.is_work_possible {
            // An idle period, and then a trickle.
            [45, 6, 6].into_iter().try_for_each(|pause| self.add_tasks_after(SECOND * pause, 1))?;
            self.settle()?;
        }
        Ok(())
    }

    /// Runs until all laws hold.
    fn settle(&mut self) -> Check {
        let busy = self.cast.busy;
        let mut unsettled = Time::ZERO;
        loop {
            self.pass(SECOND)?;
            let now = self.world.context.now;
            let is_over = self.is_work_done() || !self.laws.is_work_possible;
            if is_over && self.laws.stop.is_some_and(|stop| stop < now) {
                self.world.machines[busy].gone = true;
                self.world.crash(busy, Duration::ZERO)?;
            }
            match self.missing() {
                Some(what) if now > Time::ZERO + LONGEST => return Err(what),
                Some(_) => unsettled = now,
                // While the work is not done, a master goes on borrowing. Then it is enough that the workers come back.
                None if now.since(unsettled) >= WINDOW || !self.is_work_done() => return Ok(()),
                None => {}
            }
        }
    }
}

/// Runs the worlds of these seeds, or only that of `MUTIRAO_SIM_SEED` with all its lines.
fn serve(seeds: std::ops::Range<u64>) {
    let replayed: Option<u64> = std::env::var("MUTIRAO_SIM_SEED").ok().and_then(|seed| seed.parse().ok());
    let seeds = replayed.map_or(seeds, |seed| seed..seed + 1);
    let mut failures = Vec::new();
    let mut with_work = 0;
    for seed in seeds.clone() {
        let mut room = Classroom::new(seed, replayed.is_some());
        let run = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| room.run()));
        match run.unwrap_or_else(|_| Err("it panicked".to_owned())) {
            Ok(()) => with_work += u64::from(room.is_work_done()),
            Err(what) => {
                println!("seed {seed}: {what}; {:?}; {}", room.cast, room.habits);
                failures.push(seed);
            }
        }
    }
    println!("{} partners, {} failures, all work done with {with_work}", seeds.count(), failures.len());
    let replay = "MUTIRAO_SIM_SEED=N cargo test -p mutirao-sim --lib dozens_of -- --nocapture";
    assert!(failures.is_empty(), "the seeds {failures:?} fail; replay one: {replay}");
}

/// Takes `MUTIRAO_SIM_SEED`.
#[test]
#[ignore = "slow without optimisation"]
fn dozens_of_generated_partners_are_served() {
    serve(0..42);
}

#[test]
#[ignore = "slow without optimisation"]
fn a_borrower_stops_asking_for_workers_that_are_committed_and_never_come() {
    // With this seed, a master of 2026/2 lends its own two workers to ours.
    let mut room = Classroom::with_habits(17, &[Habit::NeverRedirects]);
    room.run().unwrap();
    room.pass(SECOND * 700).unwrap();
}

#[test]
fn a_borrower_closes_the_loans_of_workers_whose_registrations_are_invalid() {
    // With this seed, a master of 2026/2 lends its own two workers to ours.
    let mut room = Classroom::with_habits(17, &[Habit::IdsWithPrefix]);
    room.run().unwrap();
    assert_eq!(room.world.machines[OURS].node().unwrap().loan_counts(), (0, 0));
}

#[test]
fn no_task_is_lost_at_a_master_that_pushes_into_every_connection_that_has_named_a_worker() {
    use Habit::*;
    let pushes = [PushesToEveryName, KeepsDeadSockets, IgnoresHeartbeats, SilentWhenEmpty];
    for more in [&[][..], &[ClosesOnNameless], &[ClosesOnNameless, SendsKeepalive], &[ClosesOnNameless, SendsPing]] {
        // With this seed, our two workers belong to a master of 2026/1.
        let mut room = Classroom::with_habits(4, &[&pushes, more].concat());
        room.run().unwrap();
        room.results.set(0);
        let pauses = [7, 2, 45, 13, 600];
        pauses.into_iter().try_for_each(|pause| room.add_tasks_after(SECOND * pause, TASKS)).unwrap();
        room.pass(WINDOW).unwrap();
        assert_eq!(room.results.get(), TASKS * pauses.len() as u64, "{more:?}");
    }
}

#[test]
#[ignore = "slow without optimisation"]
fn a_trickle_of_tasks_keeps_no_worker_at_a_borrower_that_never_releases() {
    // With these seeds, our master or one of theirs lends our workers, in each generation.
    for (seed, pause) in [(6, 1), (7, 6), (8, 6), (18, 20), (19, 1), (19, 6), (20, 3)] {
        let mut room = Classroom::with_habits(seed, &[Habit::NeverReleases]);
        let Cast { owner, busy, .. } = room.cast;
        [owner, busy, WORKERS[0], WORKERS[1]].into_iter().try_for_each(|host| room.start(host)).unwrap();
        room.pass(WINDOW).unwrap();
        let is_lent = |room: &Classroom, host: Host| {
            room.world.machines[host].node().unwrap().master_address() == Some(Address::of(address(busy)))
        };
        let lent = WORKERS.into_iter().find(|host| is_lent(&room, *host)).unwrap();
        let comes_home = (0..130).any(|second| {
            room.add_tasks_after(SECOND, u64::from(second % pause == 0)).unwrap();
            !is_lent(&room, lent)
        });
        assert!(comes_home, "seed {seed}, a task every {pause} s");
    }
}

#[test]
#[ignore = "too slow without optimisation"]
fn thousands_of_generated_partners_are_served() {
    let count = std::env::var("MUTIRAO_SIM_PARTNERS").ok().and_then(|count| count.parse().ok());
    serve(0..count.unwrap_or(2100));
}

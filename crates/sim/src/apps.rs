//! Apps: a group of masters keeps an app running on workers, while a client updates and scales it. Processes crash,
//! are slow to start and to end, and some revisions never become healthy. Their guards work even while a worker is
//! paused.
//!
//! Laws:
//!
//! 1. An index has two processes only during a handover: their revisions differ, or a worker is stopping. It never has
//!    three. This does not hold in the third of the worlds whose app has `KEEP_RUNNING`.
//! 2. A fencing number belongs to one process of one worker.
//! 3. A missing instance is replaced within the time to detect that, plus the time to start. That counts from the last
//!    fault or election, while a worker reaches the leader and the disks work.
//! 4. A revision that is never healthy never gets requests.
//! 5. After the faults, exactly the wanted instances run, in one healthy revision, and every master lists them. They
//!    are spread evenly over the workers.
//!
//! A quarter of the worlds only restart masters and break their connections. There this holds too:
//!
//! 6. No instance is started twice, unless it leaves a worker that has another. With `KEEP_RUNNING`, a master may be
//!    down for longer than the lease.

use std::time::Duration;

use mutirao_core::CoreInput;
use mutirao_group::apps::{Launch, Limits, ProcessNews, ProcessOrder};
use mutirao_sorted::{Order, SortedMap, SortedSet};
use mutirao_wire::Body;
use mutirao_wire::cause::Cause;
use mutirao_wire::time::Time;
use serde_json::{Value, json};

use super::agreement::AgreementPlan;
use super::client::{Asked, Client, Next, Request};
use super::context::{Check, Context};
use super::dice::Dice;
use super::host::Observation;
use super::machine::{Event, Machine};
use super::network::Host;
use super::oracle::{Oracle, View};
use super::plan::{FaultPlan, Plan, Program, masters};
use super::world::{Step, World};
use super::{Planted, Tally};

/// The instances that are always wanted. The client sometimes asks for more.
const COPIES: u32 = 3;

/// What a replacement may take besides the lease: a plan, the entry, a report, and the start of the process.
const START_UP: Duration = Duration::from_millis(2500);

/// Draws a world.
pub(super) fn plan(seed: u64) -> Plan {
    let plan = super::agreement::plan(seed);
    let mut dice = Dice::new(seed ^ 0xf1ee_7f1e_e7f1);
    let ms = Duration::from_millis;
    let count = dice.one_of(&[1, 3, 3]);
    let mut programs = masters(count, 0);
    for home in (0..2 + dice.pick(3)).map(|nth| nth % count) {
        let masters = (0..count).map(|other| (home + other) % count).collect();
        programs.push(Program::Worker { home, masters, slots: 1, relief: false });
    }
    programs.push(Program::GroupClient);
    let faults =
        if seed.is_multiple_of(4) { FaultPlan::OneAtATime { repair: ms(10_000) } } else { FaultPlan::Everything };
    let agreement = Some(AgreementPlan::draw(vec![0; count], ms(500), &mut dice));
    let first_fault = ms(8000);
    let fault_every = dice.duration(ms(1000), ms(12_000));
    let safety = ms(45_000);
    let jobs = super::jobs::JobPlan { grace: ms(20_000), ..plan.jobs.clone() };
    Plan {
        programs,
        masters: count,
        faults,
        agreement,
        first_fault,
        fault_every,
        safety,
        jobs,
        recovery: ms(90_000),
        ..plan
    }
}

fn is_gentle(plan: &Plan) -> bool {
    matches!(plan.faults, FaultPlan::OneAtATime { .. })
}

fn keeps_running(plan: &Plan) -> bool {
    plan.seed.is_multiple_of(3)
}

fn lease(plan: &Plan) -> Duration {
    Duration::from_secs(if is_gentle(plan) { 20 } else { 2 + plan.seed % 5 })
}

/// A process under its guard. The times are those of the world.
#[derive(Clone, Debug)]
pub(super) struct Instance {
    index: u32,
    revision: u64,
    fence: u64,
    port: u16,
    /// [`Time::FAR`] for a bad revision.
    healthy_at: Time,
    crashes_at: Time,
    term_at: Time,
    kill_at: Time,
    /// The times of TERM and KILL after an order to stop. Its lease may end it earlier.
    stop: Limits,
    /// How long it takes to end after TERM.
    lingers: Duration,
    /// Deliberate fault: its guard acts this much too late.
    late: Duration,
    /// Whether its worker was told to stop.
    leaves: bool,
}

impl Instance {
    fn ends_at(&self) -> Time {
        let kill_at = self.kill_at.min(self.stop.kill_at);
        self.crashes_at.min(kill_at.min(self.term_at.min(self.stop.term_at) + self.lingers) + self.late)
    }
}

/// The processes that run now, each with its machine.
fn running(machines: &[Machine], now: Time) -> impl Iterator<Item = (Host, &Instance)> {
    let all = machines.iter().enumerate().flat_map(|(host, it)| it.instances.values().map(move |one| (host, one)));
    all.filter(move |(_, instance)| now < instance.ends_at())
}

impl World {
    /// Restarts a master, or breaks its connections.
    pub(super) fn gentle_fault(&mut self, repair: Duration) -> Check {
        let Context { plan, dice, now, network, .. } = &mut self.context;
        let master = dice.pick(plan.masters);
        let longest = if keeps_running(plan) { lease(plan) * 2 } else { Duration::from_secs(3) };
        let down = dice.duration(Duration::from_millis(1), longest);
        let next = *now + down + repair;
        let breaks = dice.chance(30);
        if breaks {
            for conn in network.conns_of(master) {
                network.break_up(conn, *now);
            }
        }
        self.context.at(next, Step::Fault);
        if breaks { Ok(()) } else { self.crash(master, down) }
    }

    /// Does what a worker orders of a process.
    pub(super) fn order_process(&mut self, host: Host, process: u64, order: ProcessOrder) -> Check {
        let context = &mut self.context;
        let machine = &mut self.machines[host];
        let now = context.now;
        let life = machine.life;
        let clock = machine.clock;
        let news = |news| Step::Process { host, life, process, news: Some(news) };
        match (order, machine.instances.get_mut(&(life, process))) {
            (ProcessOrder::Start(launch), _) => {
                let instance = draw_instance(&launch, machine, process, context);
                context.at(now, news(ProcessNews::Started(instance.port)));
                machine.instances.insert((life, process), instance);
            }
            (ProcessOrder::Extend(limits), Some(it)) if now < it.term_at => {
                it.term_at = it.term_at.max(clock.reached(limits.term_at));
                it.kill_at = it.kill_at.max(clock.reached(limits.kill_at));
            }
            (ProcessOrder::Stop(kill_at), Some(it)) => {
                it.stop.term_at = it.stop.term_at.min(now);
                it.stop.kill_at = it.stop.kill_at.min(clock.reached(kill_at));
            }
            (ProcessOrder::Check(..), Some(it)) => {
                let result = if (it.healthy_at..it.term_at.min(it.stop.term_at)).contains(&now) {
                    Ok(())
                } else {
                    Err("refused".to_owned())
                };
                let at = context.soon(0, 30);
                context.at(at, news(ProcessNews::Checked(result)));
                return Ok(());
            }
            _ => return Ok(()),
        }
        let ends_at = machine.instances[&(life, process)].ends_at();
        context.at(ends_at, Step::Process { host, life, process, news: None });
        Ok(())
    }

    /// Passes on news of a process. Without any, the process may have ended.
    pub(super) fn process_step(&mut self, host: Host, key: (u64, u64), news: Option<ProcessNews>) -> Check {
        let now = self.context.now;
        let machine = &mut self.machines[host];
        let has_ended = news.is_none() && machine.instances.get(&key).is_some_and(|it| it.ends_at() <= now);
        let ended = has_ended
            .then(|| machine.instances.remove(&key))
            .map(|_| ProcessNews::Ended(Cause::Other, "ended".to_owned()));
        match news.or(ended).filter(|_| machine.life == key.0) {
            Some(news) => self.tell(host, Event::Told(CoreInput::Process(key.1, news))),
            None => Ok(()),
        }
    }
}

impl Machine {
    /// The guards notice that their worker is gone.
    pub(super) fn orphan_instances(&mut self, now: Time) {
        for it in self.instances.values_mut() {
            it.term_at = it.term_at.min(now);
            it.kill_at = it.kill_at.min(now + Duration::from_secs(1));
        }
    }

    pub(super) fn told_to_stop(&mut self) {
        self.stops_in = self.life;
        self.instances.values_mut().for_each(|it| it.leaves = true);
    }
}

fn draw_instance(launch: &Launch, machine: &Machine, process: u64, context: &mut Context) -> Instance {
    let variable = |name: &str| {
        let found = launch.variables.iter().find(|(key, _)| *key == name);
        found.and_then(|(_, value)| value.parse::<u64>().ok()).expect("every instance gets this number")
    };
    let crashes = !is_gentle(&context.plan) && context.calm.is_none() && context.dice.chance(15);
    let late = if context.plan.planted == Planted::LateGuards { lease(&context.plan) * 3 } else { Duration::ZERO };
    let reached = |limit| if limit == Time::FAR { limit } else { machine.clock.reached(limit) };
    Instance {
        index: variable("MUTIRAO_INDEX") as u32,
        revision: variable("MUTIRAO_REVISION"),
        fence: variable("MUTIRAO_FENCE"),
        port: (machine.life * 2000 + process % 2000) as u16,
        healthy_at: if launch.spec.command[0] == "bad" { Time::FAR } else { context.soon(0, 400) },
        crashes_at: if crashes { context.soon(3000, 30_000) } else { Time::FAR },
        term_at: reached(launch.limits.term_at),
        kill_at: reached(launch.limits.kill_at),
        stop: Limits { term_at: Time::FAR, kill_at: Time::FAR },
        late,
        lingers: Duration::from_millis(context.dice.one_of(&[0, 10, 300, 60_000])),
        leaves: machine.stops_in == machine.life,
    }
}

/// Checks the laws.
#[derive(Default)]
pub(super) struct Apps {
    /// The machine and its life for each fencing number.
    fences: SortedMap<u64, (Host, u64)>,
    /// The processes that were seen, as machine, life and number.
    seen: SortedSet<(Host, u64, u64)>,
    /// When each index was last seen with a process.
    present: SortedMap<u32, Time>,
    /// Where each index was last started.
    hosts: SortedMap<u32, Host>,
    /// For each worker that takes instances, since when it gets orders, and when it last got some.
    served: SortedMap<Host, (Time, Time)>,
    /// The number of faults, the highest term, and when one of them last changed.
    upset: (u64, u64, Time),
}

impl Oracle for Apps {
    fn acted(&mut self, host: Host, observations: &[Observation], see: &View<'_>) -> Check {
        let machine = &see.machines[host];
        if observations.iter().any(
            |it| matches!(it, Observation::Received { body: Body::FleetOrders(orders), .. } if !orders.next.is_zero()),
        ) {
            let served = self.served.entry(host).or_insert((see.now, see.now));
            *served = (if see.now > served.1 + lease(see.plan) / 4 { see.now } else { served.0 }, see.now);
        }
        if host < see.plan.masters || machine.stops_in == machine.life {
            self.served.remove(&host);
        }
        let term = machine.node().and_then(|node| node.group_view()).map_or(0, |view| view.term).max(self.upset.1);
        if (see.faults, term) != (self.upset.0, self.upset.1) {
            self.upset = (see.faults, term, see.now);
        }
        for (&(life, process), new) in &machine.instances {
            if !self.seen.insert((host, life, process)) {
                continue;
            }
            if *self.fences.entry(new.fence).or_insert((host, life)) != (host, life) {
                return Err(format!("two workers have got the fencing number of {new:?}"));
            }
            self.present.insert(new.index, see.now);
            let before = self.hosts.insert(new.index, host).filter(|_| is_gentle(see.plan));
            if before.is_some_and(|before| before == host || self.hosts.values().all(|other| *other != before)) {
                return Err(format!("needless restart: {new:?}"));
            }
            let all: Vec<_> = running(see.machines, see.now).filter(|(_, it)| it.index == new.index).collect();
            match all[..] {
                [] | [_] => {}
                _ if keeps_running(see.plan) => {}
                [(_, one), (_, other)] if one.revision != other.revision || one.leaves || other.leaves => {}
                _ => return Err(format!("a surplus instance outside of a handover: {all:?}")),
            }
        }
        Ok(())
    }

    fn survey(&mut self, see: &View<'_>) -> Result<Vec<String>, String> {
        let all: Vec<_> = running(see.machines, see.now).collect();
        self.present.extend(all.iter().map(|(_, it)| (it.index, see.now)));
        let disks = see.machines.iter().map(|it| it.disk.failing_until.max(it.disk.slow.0)).max().unwrap_or_default();
        let served = self.served.values().filter(|(_, last)| see.now <= *last + lease(see.plan) / 4);
        let able = served.map(|(since, _)| *since).min().unwrap_or(Time::FAR).max(disks).max(self.upset.2);
        // A worker that has just failed may still get a lease for four reports. The leader's clock may be slow by a
        // tenth.
        let detection = (lease(see.plan) + (lease(see.plan) / 2).min(Duration::from_secs(2))) * 10 / 9;
        let limit = detection + START_UP + see.plan.interval;
        if let Some((index, _)) = self.present.range(..COPIES).find(|(_, last)| see.now.since(able.max(**last)) > limit)
        {
            return Err(format!("instance {index} is not replaced within {limit:?}"));
        }
        let address = |(host, it): &(Host, &Instance)| format!("10.0.0.{host}:{}", it.port);
        let wanted: SortedSet<String> = all.iter().map(address).collect();
        let mut missing = Vec::new();
        for node in see.machines[..see.plan.masters].iter().filter_map(Machine::node) {
            let listed: SortedSet<String> = node.ready_instances().map(|(_, it)| it.address.to_string()).collect();
            if let Some(bad) = all.iter().find(|it| it.1.healthy_at == Time::FAR && listed.contains(&address(it))) {
                return Err(format!("{bad:?} gets requests"));
            }
            missing.extend((listed != wanted).then(|| format!("{listed:?} are listed, but {wanted:?} run")));
        }
        let mut indexes: Vec<u32> = all.iter().map(|(_, it)| it.index).collect();
        indexes.order();
        if !indexes.into_iter().eq(0..COPIES) || all.iter().any(|(_, it)| it.revision != all[0].1.revision) {
            missing.push(format!("these run: {all:?}"));
        }
        let count_on = |host: &Host| all.iter().filter(|(other, _)| other == host).count();
        let counts: Vec<usize> = self.served.keys().map(count_on).collect();
        if counts.iter().max().zip(counts.iter().min()).is_some_and(|(most, least)| most - least > 1) {
            missing.push(format!("the workers have {counts:?} instances"));
        }
        Ok(missing)
    }

    fn count(&self, tally: &mut Tally) {
        tally.jobs = self.fences.len() as u64;
        tally.attempts = self.seen.len() as u64;
    }
}

/// Declares the app, changes it all through the faults, and then waits until it is settled.
#[derive(Default)]
pub(super) struct Operator {
    asked: u64,
    is_declared: bool,
    is_calm: bool,
    is_settled: bool,
    /// The number of copies, as last heard after the faults.
    copies: Option<u64>,
}

impl Client for Operator {
    type About = ();

    fn server(&mut self, connected: Option<Host>, context: &mut Context) -> Host {
        connected.unwrap_or_else(|| context.dice.pick(context.plan.masters))
    }

    fn ask(&mut self, context: &mut Context) -> Option<Request<()>> {
        let lease = lease(&context.plan).as_millis() as u64;
        let changes = !self.is_calm && !is_gentle(&context.plan);
        let mut line = match context.dice.pick(30) {
            _ if !self.is_declared => json!({
                "ACTION": "RUN", "COPIES": COPIES, "COMMAND": ["good"], "HEALTH": "/", "LEASE_MS": lease,
                "START_WITHIN_MS": 1500, "KEEP_RUNNING": keeps_running(&context.plan),
            }),
            _ if self.copies.is_some_and(|copies| copies != u64::from(COPIES)) => {
                json!({"ACTION": "SCALE", "COPIES": COPIES})
            }
            0 if changes => json!({"ACTION": "UPDATE", "COMMAND": [context.dice.one_of(&["good", "bad"])]}),
            1 if changes => json!({"ACTION": "SCALE", "COPIES": COPIES + context.dice.pick(3) as u32}),
            _ => json!({}),
        };
        self.asked += 1;
        line["TASK"] = json!("FLEET");
        line["NAME"] = json!("web");
        line["ID"] = json!(self.asked.to_string());
        Some(Request { line, patience: Duration::from_secs(15), about: () })
    }

    fn heard(&mut self, answer: &Value, asked: Option<&Asked<()>>, context: &mut Context) -> Result<Next, String> {
        if asked.is_none() {
            return Ok(Next::Wait);
        }
        if self.is_declared && answer["SERVICES"] == json!([]) {
            return Err("the app is lost".to_owned());
        }
        let app = &answer["SERVICES"][0];
        self.is_declared |= answer["REVISION"].is_u64();
        self.copies = app["COPIES"].as_u64().filter(|_| self.is_calm);
        self.is_settled = app["SETTLED"] == true && self.copies == Some(u64::from(COPIES));
        Ok(Next::Ask(context.soon(1, 1000)))
    }

    fn calm(&mut self, _: &mut Context) {
        self.is_calm = true;
    }

    fn missing(&self) -> Option<String> {
        (!self.is_settled).then(|| "the app is not settled".to_owned())
    }
}

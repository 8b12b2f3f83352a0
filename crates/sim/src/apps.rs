//! App worlds: a group of masters keeps an app running on workers, while a client updates and scales it. Processes
//! crash, are slow to start and to exit, and some revisions never become healthy. Process watchdogs keep working while
//! a worker is paused.
//!
//! Invariants:
//!
//! 1. An instance index has two processes only during a handover, when their revisions differ or a worker is stopping.
//!    It never has three. Apps with `KEEP_RUNNING`, used in a third of the worlds, are exempt.
//! 2. A fencing token belongs to one process of one worker.
//! 3. A missing instance is replaced within the detection time plus the start-up time. This is measured from the last
//!    fault or election, and only while a worker can reach the leader and the disks work.
//! 4. A revision that is never healthy never gets requests.
//! 5. After the faults, exactly the wanted instances run, in one healthy revision, and every master lists them. They
//!    are spread evenly over the workers.
//!
//! A quarter of the worlds only restart masters and break their connections. These worlds have one more invariant:
//!
//! 6. No instance is restarted, except to move it off a worker that runs another instance. With `KEEP_RUNNING`, a
//!    master may be down for longer than the lease.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mutirao_core::Input;
use mutirao_state_machine::processes::{KillDeadlines, ProcessCommand, ProcessEvent, ProcessLaunch};
use mutirao_wire::Body;
use mutirao_wire::cause::Cause;
use mutirao_wire::time::Time;
use serde_json::{Value, json};

use super::agreement::AgreementPlan;
use super::client::{ClientAction, ClientRequest, SentRequest, SimClient};
use super::context::{InvariantResult, SimContext};
use super::host::NodeObservation;
use super::machine::{MachineEvent, SimMachine};
use super::network::HostId;
use super::oracle::{Oracle, WorldView};
use super::plan::{FaultPlan, Plan, SimProgram, masters};
use super::rng::SimRng;
use super::world::{SimStep, World};
use super::{Planted, Tally};

/// The minimum number of instances. The client sometimes asks for more.
const MIN_INSTANCES: u32 = 3;

/// Time allowed for replacing an instance, on top of the lease: planning, the ledger entry, a report, and process
/// start-up.
const STARTUP_MARGIN: Duration = Duration::from_millis(2500);

/// Generates a random app world.
pub(super) fn plan(seed: u64) -> Plan {
    let plan = super::agreement::plan(seed);
    let mut rng = SimRng::new(seed ^ 0xf1ee_7f1e_e7f1);
    let ms = Duration::from_millis;
    let count = rng.one_of(&[1, 3, 3]);
    let mut programs = masters(count, 0);
    for home in (0..2 + rng.pick(3)).map(|nth| nth % count) {
        let masters = (0..count).map(|other| (home + other) % count).collect();
        programs.push(SimProgram::Worker { home, masters, slots: 1, relief: false });
    }
    programs.push(SimProgram::GroupClient);
    let faults =
        if seed.is_multiple_of(4) { FaultPlan::OneAtATime { repair: ms(10_000) } } else { FaultPlan::Everything };
    let agreement = Some(AgreementPlan::random(vec![0; count], ms(500), &mut rng));
    let fault_every = rng.duration(ms(1000), ms(12_000));
    let jobs = super::jobs::JobPlan { grace: ms(20_000), ..plan.jobs.clone() };
    Plan {
        programs,
        masters: count,
        faults,
        agreement,
        first_fault: ms(8000),
        fault_every,
        safety: ms(45_000),
        jobs,
        recovery: ms(90_000),
        ..plan
    }
}

fn has_master_faults_only(plan: &Plan) -> bool {
    matches!(plan.faults, FaultPlan::OneAtATime { .. })
}

fn keeps_running(plan: &Plan) -> bool {
    plan.seed.is_multiple_of(3)
}

fn lease_duration(plan: &Plan) -> Duration {
    Duration::from_secs(if has_master_faults_only(plan) { 20 } else { 2 + plan.seed % 5 })
}

/// An app process with its watchdog. All times are simulation times.
#[derive(Clone, Debug)]
pub(super) struct SimInstance {
    index: u32,
    revision: u64,
    fence: u64,
    port: u16,
    /// When the process becomes healthy. [`Time::FAR`] for a bad revision.
    healthy_at: Time,
    crashes_at: Time,
    term_at: Time,
    kill_at: Time,
    /// When TERM and KILL are sent after a stop command. The process may end earlier if its lease expires.
    stop: KillDeadlines,
    /// How long the process takes to exit after TERM.
    exit_delay: Duration,
    /// Deliberate fault: the watchdog acts this much too late.
    watchdog_delay: Duration,
    /// Whether the instance's worker was asked to stop.
    is_worker_stopping: bool,
}

impl SimInstance {
    fn ends_at(&self) -> Time {
        let kill_at = self.kill_at.min(self.stop.kill_at);
        self.crashes_at.min(kill_at.min(self.term_at.min(self.stop.term_at) + self.exit_delay) + self.watchdog_delay)
    }
}

/// The running app processes, each with its machine.
fn running(machines: &[SimMachine], now: Time) -> impl Iterator<Item = (HostId, &SimInstance)> {
    let all = machines.iter().enumerate().flat_map(|(host, it)| it.instances.values().map(move |one| (host, one)));
    all.filter(move |(_, instance)| now < instance.ends_at())
}

impl World {
    /// Restarts a master, or breaks its connections.
    pub(super) fn inject_master_fault(&mut self, repair: Duration) -> InvariantResult {
        let SimContext { plan, rng, now, network, .. } = &mut self.context;
        let master = rng.pick(plan.masters);
        let longest = if keeps_running(plan) { lease_duration(plan) * 2 } else { Duration::from_secs(3) };
        let down = rng.duration(Duration::from_millis(1), longest);
        let next = *now + down + repair;
        let breaks = rng.chance(30);
        if breaks {
            for conn in network.conns_of(master) {
                network.break_connection(conn, *now);
            }
        }
        self.context.schedule_at(next, SimStep::Fault);
        if breaks { Ok(()) } else { self.crash(master, down) }
    }

    /// Carries out a worker's command to start, extend, stop or health-check a process.
    pub(super) fn handle_process_command(
        &mut self,
        host: HostId,
        process: u64,
        command: ProcessCommand,
    ) -> InvariantResult {
        let context = &mut self.context;
        let machine = &mut self.machines[host];
        let now = context.now;
        let incarnation = machine.incarnation;
        let clock = machine.clock;
        let event = |event| SimStep::Process { host, incarnation, process, event: Some(event) };
        match (command, machine.instances.get_mut(&(incarnation, process))) {
            (ProcessCommand::Start(launch), _) => {
                let instance = random_instance(&launch, machine, process, context);
                context.schedule_at(now, event(ProcessEvent::Started(instance.port)));
                machine.instances.insert((incarnation, process), instance);
            }
            (ProcessCommand::Extend(limits), Some(it)) if now < it.term_at => {
                it.term_at = it.term_at.max(clock.to_sim_time(limits.term_at));
                it.kill_at = it.kill_at.max(clock.to_sim_time(limits.kill_at));
            }
            (ProcessCommand::Stop(kill_at), Some(it)) => {
                it.stop.term_at = it.stop.term_at.min(now);
                it.stop.kill_at = it.stop.kill_at.min(clock.to_sim_time(kill_at));
            }
            (ProcessCommand::Check(..), Some(it)) => {
                let result = if (it.healthy_at..it.term_at.min(it.stop.term_at)).contains(&now) {
                    Ok(())
                } else {
                    Err("refused".to_owned())
                };
                let at = context.random_time(0, 30);
                context.schedule_at(at, event(ProcessEvent::Checked(result)));
                return Ok(());
            }
            _ => return Ok(()),
        }
        let ends_at = machine.instances[&(incarnation, process)].ends_at();
        context.schedule_at(ends_at, SimStep::Process { host, incarnation, process, event: None });
        Ok(())
    }

    /// Delivers a process event to its worker. If there is no event, checks whether the process has exited.
    pub(super) fn process_step(
        &mut self,
        host: HostId,
        key: (u64, u64),
        event: Option<ProcessEvent>,
    ) -> InvariantResult {
        let now = self.context.now;
        let machine = &mut self.machines[host];
        let has_ended = event.is_none() && machine.instances.get(&key).is_some_and(|it| it.ends_at() <= now);
        let ended = has_ended
            .then(|| machine.instances.remove(&key))
            .map(|_| ProcessEvent::Ended(Cause::Other, "ended".to_owned()));
        match event.or(ended).filter(|_| machine.incarnation == key.0) {
            Some(event) => self.deliver(host, MachineEvent::Input(Input::Process(key.1, event))),
            None => Ok(()),
        }
    }
}

impl SimMachine {
    /// Terminates the instances, as their watchdogs do when the worker dies.
    pub(super) fn orphan_instances(&mut self, now: Time) {
        for it in self.instances.values_mut() {
            it.term_at = it.term_at.min(now);
            it.kill_at = it.kill_at.min(now + Duration::from_secs(1));
        }
    }

    pub(super) fn mark_stopping(&mut self) {
        self.stop_requested_in = self.incarnation;
        self.instances.values_mut().for_each(|it| it.is_worker_stopping = true);
    }
}

fn random_instance(
    launch: &ProcessLaunch,
    machine: &SimMachine,
    process: u64,
    context: &mut SimContext,
) -> SimInstance {
    let variable = |name: &str| {
        let found = launch.variables.iter().find(|(key, _)| *key == name);
        found.and_then(|(_, value)| value.parse::<u64>().ok()).expect("every instance gets this number")
    };
    let crashes =
        !has_master_faults_only(&context.plan) && context.faults_stopped_at.is_none() && context.rng.chance(15);
    let watchdog_delay =
        if context.plan.injected == Planted::LateGuards { lease_duration(&context.plan) * 3 } else { Duration::ZERO };
    let reached = |limit| if limit == Time::FAR { limit } else { machine.clock.to_sim_time(limit) };
    SimInstance {
        index: variable("MUTIRAO_INDEX") as u32,
        revision: variable("MUTIRAO_REVISION"),
        fence: variable("MUTIRAO_FENCE"),
        port: (machine.incarnation * 2000 + process % 2000) as u16,
        healthy_at: if launch.spec.command[0] == "bad" { Time::FAR } else { context.random_time(0, 400) },
        crashes_at: if crashes { context.random_time(3000, 30_000) } else { Time::FAR },
        term_at: reached(launch.limits.term_at),
        kill_at: reached(launch.limits.kill_at),
        stop: KillDeadlines { term_at: Time::FAR, kill_at: Time::FAR },
        watchdog_delay,
        exit_delay: Duration::from_millis(context.rng.one_of(&[0, 10, 300, 60_000])),
        is_worker_stopping: machine.stop_requested_in == machine.incarnation,
    }
}

/// Checks the invariants of app worlds.
#[derive(Default)]
pub(super) struct AppsOracle {
    /// The machine, and its incarnation, that received each fencing token.
    fences: BTreeMap<u64, (HostId, u64)>,
    /// The processes seen so far, as machine, incarnation and process number.
    seen: BTreeSet<(HostId, u64, u64)>,
    /// When each instance index last had a running process.
    last_seen: BTreeMap<u32, Time>,
    /// The machine on which each instance index was last started.
    hosts: BTreeMap<u32, HostId>,
    /// For each worker that accepts instances: since when it has been receiving assignments, and when it last received
    /// any.
    served: BTreeMap<HostId, (Time, Time)>,
    /// The number of faults, the highest term, and when one of them last changed.
    last_disruption: (u64, u64, Time),
}

impl Oracle for AppsOracle {
    fn check_step(&mut self, host: HostId, observations: &[NodeObservation], world: &WorldView<'_>) -> InvariantResult {
        let machine = &world.machines[host];
        if observations.iter().any(
            |it| matches!(it, NodeObservation::Received { body: Body::AppOrders(orders), .. } if !orders.next.is_zero()),
        ) {
            let served = self.served.entry(host).or_insert((world.now, world.now));
            *served = (if world.now > served.1 + lease_duration(world.plan) / 4 { world.now } else { served.0 }, world.now);
        }
        if host < world.plan.masters || machine.stop_requested_in == machine.incarnation {
            self.served.remove(&host);
        }
        let term =
            machine.node().and_then(|node| node.group_view()).map_or(0, |view| view.term).max(self.last_disruption.1);
        if (world.faults, term) != (self.last_disruption.0, self.last_disruption.1) {
            self.last_disruption = (world.faults, term, world.now);
        }
        for (&(incarnation, process), new) in &machine.instances {
            if !self.seen.insert((host, incarnation, process)) {
                continue;
            }
            if *self.fences.entry(new.fence).or_insert((host, incarnation)) != (host, incarnation) {
                return Err(format!("two workers have got the fencing number of {new:?}"));
            }
            self.last_seen.insert(new.index, world.now);
            let before = self.hosts.insert(new.index, host).filter(|_| has_master_faults_only(world.plan));
            if before.is_some_and(|before| before == host || self.hosts.values().all(|other| *other != before)) {
                return Err(format!("needless restart: {new:?}"));
            }
            let all: Vec<_> = running(world.machines, world.now).filter(|(_, it)| it.index == new.index).collect();
            match all[..] {
                [] | [_] => {}
                _ if keeps_running(world.plan) => {}
                [(_, one), (_, other)]
                    if one.revision != other.revision || one.is_worker_stopping || other.is_worker_stopping => {}
                _ => return Err(format!("a surplus instance outside of a handover: {all:?}")),
            }
        }
        Ok(())
    }

    fn check_periodically(&mut self, world: &WorldView<'_>) -> Result<Vec<String>, String> {
        let all: Vec<_> = running(world.machines, world.now).collect();
        self.last_seen.extend(all.iter().map(|(_, it)| (it.index, world.now)));
        let disks =
            world.machines.iter().map(|it| it.disk.failing_until.max(it.disk.slowdown.0)).max().unwrap_or_default();
        let served = self.served.values().filter(|(_, last)| world.now <= *last + lease_duration(world.plan) / 4);
        let healthy_since =
            served.map(|(since, _)| *since).min().unwrap_or(Time::FAR).max(disks).max(self.last_disruption.2);
        // A worker that has just failed may still be granted a lease for up to four report intervals, and the leader's
        // clock may run 10 % slow.
        let detection =
            (lease_duration(world.plan) + (lease_duration(world.plan) / 2).min(Duration::from_secs(2))) * 10 / 9;
        let limit = detection + STARTUP_MARGIN + world.plan.interval;
        if let Some((index, _)) =
            self.last_seen.range(..MIN_INSTANCES).find(|(_, last)| world.now.since(healthy_since.max(**last)) > limit)
        {
            return Err(format!("instance {index} is not replaced within {limit:?}"));
        }
        let address = |(host, it): &(HostId, &SimInstance)| format!("10.0.0.{host}:{}", it.port);
        let wanted: BTreeSet<String> = all.iter().map(address).collect();
        let mut missing = Vec::new();
        for node in world.machines[..world.plan.masters].iter().filter_map(SimMachine::node) {
            let listed: BTreeSet<String> = node.ready_instances().map(|(_, it)| it.address.to_string()).collect();
            if let Some(bad) = all.iter().find(|it| it.1.healthy_at == Time::FAR && listed.contains(&address(it))) {
                return Err(format!("{bad:?} gets requests"));
            }
            missing.extend((listed != wanted).then(|| format!("{listed:?} are listed, but {wanted:?} run")));
        }
        let mut indexes: Vec<u32> = all.iter().map(|(_, it)| it.index).collect();
        indexes.sort();
        if !indexes.into_iter().eq(0..MIN_INSTANCES) || all.iter().any(|(_, it)| it.revision != all[0].1.revision) {
            missing.push(format!("these run: {all:?}"));
        }
        let count_on = |host: &HostId| all.iter().filter(|(other, _)| other == host).count();
        let counts: Vec<usize> = self.served.keys().map(count_on).collect();
        if counts.iter().max().zip(counts.iter().min()).is_some_and(|(most, least)| most - least > 1) {
            missing.push(format!("the workers have {counts:?} instances"));
        }
        Ok(missing)
    }

    fn add_stats(&self, stats: &mut Tally) {
        stats.jobs = self.fences.len() as u64;
        stats.attempts = self.seen.len() as u64;
    }
}

/// A client that deploys the app, keeps changing it while faults are injected, and then waits for it to converge.
#[derive(Default)]
pub(super) struct AppClient {
    is_declared: bool,
    faults_stopped: bool,
    is_settled: bool,
    /// The number of instances last reported after faults stopped.
    instances: Option<u64>,
}

impl SimClient for AppClient {
    type Operation = ();

    fn choose_server(&mut self, connected: Option<HostId>, context: &mut SimContext) -> HostId {
        connected.unwrap_or_else(|| context.rng.pick(context.plan.masters))
    }

    fn next_request(&mut self, context: &mut SimContext) -> Option<ClientRequest<()>> {
        let lease = lease_duration(&context.plan).as_millis() as u64;
        let changes = !self.faults_stopped && !has_master_faults_only(&context.plan);
        let mut line = match context.rng.pick(30) {
            _ if !self.is_declared => json!({
                "ACTION": "RUN", "COPIES": MIN_INSTANCES, "COMMAND": ["good"], "HEALTH": "/", "LEASE_MS": lease,
                "START_WITHIN_MS": 1500, "KEEP_RUNNING": keeps_running(&context.plan),
            }),
            _ if self.instances.is_some_and(|instances| instances != u64::from(MIN_INSTANCES)) => {
                json!({"ACTION": "SCALE", "COPIES": MIN_INSTANCES})
            }
            0 if changes => json!({"ACTION": "UPDATE", "COMMAND": [context.rng.one_of(&["good", "bad"])]}),
            1 if changes => json!({"ACTION": "SCALE", "COPIES": MIN_INSTANCES + context.rng.pick(3) as u32}),
            _ => json!({}),
        };
        line["TASK"] = json!("FLEET");
        line["NAME"] = json!("web");
        Some(ClientRequest { line, timeout: Duration::from_secs(15), operation: () })
    }

    fn on_message(
        &mut self,
        answer: &Value,
        asked: Option<&SentRequest<()>>,
        context: &mut SimContext,
    ) -> Result<ClientAction, String> {
        if asked.is_none() {
            return Ok(ClientAction::Wait);
        }
        if self.is_declared && answer["SERVICES"] == json!([]) {
            return Err("the app is lost".to_owned());
        }
        let app = &answer["SERVICES"][0];
        self.is_declared |= answer["REVISION"].is_u64();
        self.instances = app["COPIES"].as_u64().filter(|_| self.faults_stopped);
        self.is_settled = app["SETTLED"] == true && self.instances == Some(u64::from(MIN_INSTANCES));
        Ok(ClientAction::SendAt(context.random_time(1, 1000)))
    }

    fn on_faults_stopped(&mut self, _: &mut SimContext) {
        self.faults_stopped = true;
    }

    fn waiting_for(&self) -> Option<String> {
        (!self.is_settled).then(|| "the app is not settled".to_owned())
    }
}

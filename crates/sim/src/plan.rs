//! The parameters of a world. All scenarios use this one format, and each generates its own plans from the seed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mutirao_state_machine::grace_policy::GracePolicy;

use super::agreement::{self, AgreementPlan};
use super::disk::DiskLog;
use super::gpus::GpuPlan;
use super::jobs::{self, JobPlan};
use super::loans::{self, LoanPlan};
use super::needs::SimResources;
use super::network::HostId;
use super::rng::SimRng;
use super::slots::{self, SlotPlan};
use super::third_party::{MasterBehaviour, MinimalPeerBehaviour};
use super::{Kind, Planted, registry, scale};

/// The program that runs on a machine.
#[derive(Clone, Debug)]
pub(super) enum SimProgram {
    /// A master that is configured with these peers.
    Master { peers: Vec<HostId> },
    /// A worker of the master `home`. It is configured with `masters`, or discovers one if that is empty. A `relief`
    /// worker starts only after the faults, so it is never lent and every job can finish.
    Worker { home: HostId, masters: Vec<HostId>, slots: u32, relief: bool },
    /// A third-party master.
    ThirdPartyMaster(MasterBehaviour),
    /// A minimal student program that supports at most `HEARTBEAT`, `LOAD`, `REDIRECT` and `ELECT`.
    MinimalPeer(MinimalPeerBehaviour),
    /// A third-party worker that belongs to the master `home`.
    ThirdPartyWorker { home: HostId },
    /// A client that submits jobs to this master.
    JobClient { home: HostId },
    /// A client that maintains a backlog of small jobs at the master `home`.
    SmallJobClient { home: HostId },
    /// A client that changes settings and holds leases at any master.
    GroupClient,
    /// A client that writes, reads and watches shared values at any master.
    ValueClient,
    /// An operator who drains and resumes nodes at any master.
    DrainClient,
    /// A client that submits each of these jobs at its scheduled time.
    Submitter(Arc<[scale::WorkloadJob]>),
}

/// Which faults are injected during the safety phase.
#[derive(Clone, Copy, Debug)]
pub(super) enum FaultPlan {
    /// All kinds of faults, at random times.
    Everything,
    /// Only network partitions between the master and its two workers: `times` of them, each lasting at most `longest`,
    /// with at least `pause` in between.
    Cuts { times: u64, longest: Duration, pause: Duration },
    /// One master fault at a time, each followed by a fault-free period of length `repair`.
    OneAtATime { repair: Duration },
    /// No faults.
    Nothing,
}

/// The parameters of one simulation.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The seed from which the whole run is derived.
    pub seed: u64,
    /// Time between heartbeats, 100 ms to 2 s.
    pub interval: Duration,
    /// How long a peer may be silent before it is marked TIMEOUT, 2.5 to 5 intervals.
    pub timeout: Duration,
    /// The minimum network latency.
    pub delay_min: Duration,
    /// The maximum normal network latency. One transmission in a hundred takes up to ten times as long.
    pub delay_max: Duration,
    /// Mean time between two faults.
    pub fault_every: Duration,
    /// The length of the safety phase, during which faults are injected.
    pub safety: Duration,
    /// The maximum clock drift in parts per thousand, 0 to 100.
    pub skew: u64,
    /// The percentage of datagrams that are lost.
    pub loss: u64,
    /// The percentage of datagrams that are duplicated.
    pub doubled: u64,
    pub(super) kind: Kind,
    /// A deliberate fault, to test the oracles.
    pub(super) injected: Planted,
    /// The program of each machine. Native masters come first.
    pub(super) programs: Vec<SimProgram>,
    /// The number of native masters.
    pub(super) masters: usize,
    pub(super) faults: FaultPlan,
    /// When random faults begin.
    pub(super) first_fault: Duration,
    /// The time limit for the cluster to recover after the last fault.
    pub(super) recovery: Duration,
    /// Whether native workers are restarted after the faults, each at its original master.
    pub(super) restarts_workers: bool,
    /// The maximum time that a healthy disk takes to sync a batch of writes.
    pub(super) sync_time: Duration,
    pub(super) jobs: JobPlan,
    /// Whether attempts on unreachable nodes get a grace period before they are rerun, as they do in a lab.
    pub(super) grace_policy: GracePolicy,
    /// The consensus parameters. `None` if masters form no groups.
    pub(super) agreement: Option<AgreementPlan>,
    /// How masters lend workers to each other. `None` if they do not.
    pub(super) loans: Option<LoanPlan>,
    /// Which masters and workers also lend slots.
    pub(super) slots: SlotPlan,
    /// The resources of each worker that supports resource requirements. If empty, no job has such requirements.
    pub(super) resources: BTreeMap<HostId, SimResources>,
    /// The workers that keep jobs which are sent ahead. Unless it is empty, all jobs are in batches.
    pub(super) takes_successors: Vec<HostId>,
    /// The workers' cards and their users. `None` if GPUs are only counted.
    pub(super) gpus: Option<GpuPlan>,
    /// Whether this world is only for measurements. Such worlds are too large for checking the job and loan invariants.
    pub(super) is_benchmark: bool,
    /// Whether the nodes use protocol generation 2026/2.
    pub(super) is_course: bool,
    /// Whether masters remember their peers as in production: across restarts, and for ten minutes after they go
    /// silent.
    pub(super) is_exercise: bool,
    /// Whether masters gossip. Gossip is disabled in teaching scenarios and in simulations with a [`Planted`] fault.
    pub(super) has_gossip: bool,
    /// Whether gossip can use UDP. Otherwise it falls back to TCP.
    pub(super) has_udp: bool,
    /// Whether half of all process starts get a wall clock that is off by up to a year.
    pub(super) has_wrong_dates: bool,
    /// Deliberate fault: a function that alters each line and each gossip packet in transit.
    pub(super) tamper: Option<fn(&str) -> String>,
    /// Deliberate fault: a master starts without its stored values.
    pub(super) forgets_values: bool,
}

impl Plan {
    /// Whether a lost data directory is restored from an old backup instead of starting empty.
    pub(super) fn restores_backup(&self) -> bool {
        self.seed % 4 >= 2
    }

    /// Generates the parameters that all kinds of worlds share from this seed. The plan has no machines yet.
    pub fn draw(seed: u64) -> Plan {
        let mut rng = SimRng::new(seed);
        let ms = Duration::from_millis;
        let interval = rng.duration(ms(100), ms(2000));
        let delay_min = rng.duration(ms(0), interval / 20);
        let fault_every = interval * rng.between(1, 20) as u32;
        Plan {
            seed,
            interval,
            timeout: random_timeout(interval, &mut rng),
            delay_min,
            delay_max: delay_min + rng.duration(ms(0), interval / 4),
            fault_every,
            safety: interval * rng.between(40, 120) as u32,
            skew: rng.one_of(&[0, 0, 10, 100]),
            loss: rng.between(0, 30),
            doubled: rng.between(0, 50),
            kind: Kind::Registry,
            injected: Planted::Nothing,
            programs: Vec::new(),
            masters: 0,
            faults: FaultPlan::Everything,
            first_fault: fault_every,
            recovery: Duration::from_secs(3600),
            restarts_workers: false,
            sync_time: rng.duration(ms(0), ms(50)),
            jobs: JobPlan::default(),
            grace_policy: GracePolicy::Strict,
            agreement: None,
            loans: None,
            slots: SlotPlan::default(),
            resources: BTreeMap::new(),
            takes_successors: Vec::new(),
            gpus: None,
            is_benchmark: false,
            is_course: false,
            is_exercise: false,
            has_gossip: true,
            has_udp: rng.chance(80),
            has_wrong_dates: false,
            tamper: None,
            forgets_values: false,
        }
    }

    /// Generates the plan for a simulation of the given kind and seed.
    pub(super) fn of(kind: Kind, seed: u64, injected: Planted) -> Plan {
        let mut plan = match kind {
            Kind::Registry => registry::plan(seed),
            Kind::Farm => jobs::farm(seed),
            Kind::Cuts => jobs::cuts(seed, injected),
            Kind::Group => agreement::plan(seed),
            Kind::Copies => super::replication::plan(seed),
            Kind::Apps => crate::apps::plan(seed),
            Kind::Loans => loans::plan(seed, injected),
        };
        // A world with a deliberate fault runs only its main scenario, so that this scenario's invariant is violated
        // first.
        plan.has_gossip = injected == Planted::Nothing;
        if injected == Planted::Nothing && matches!(kind, Kind::Farm | Kind::Cuts | Kind::Copies | Kind::Loans) {
            slots::add_to(&mut plan);
        }
        let is_slots_world = !plan.slots.services.is_empty() && plan.resources.is_empty() && !plan.slots.isolates;
        let is_sweep = kind == Kind::Farm && seed % 4 == 3 || kind == Kind::Loans && is_slots_world && seed % 16 == 1;
        if injected == Planted::Nothing && is_sweep {
            super::series::add_to(&mut plan);
        }
        if plan.has_gossip && matches!(plan.faults, FaultPlan::Everything) {
            plan.programs.push(SimProgram::ValueClient);
            // Leave drains out of app worlds: a drain moves app instances to other workers, which the app invariants do
            // not allow for. In a world with GPUs, it would look like a preemption.
            let may_drain = !matches!(kind, Kind::Registry | Kind::Apps) && plan.gpus.is_none();
            if may_drain && SimRng::new(seed ^ 0xd7a1).chance(50) {
                plan.programs.push(SimProgram::DrainClient);
            }
        }
        // If the injected fault makes the disk acknowledge ledger writes early, also make the disk slow. Otherwise a
        // crash would rarely lose such a write.
        let slow = injected.acks_early(DiskLog::Group) && plan.agreement.is_some();
        Plan { kind, injected, sync_time: if slow { plan.timeout } else { plan.sync_time }, ..plan }
    }

    /// Applies the deliberate fault `tamper` to these lines or this packet.
    pub(super) fn tampered(&self, bytes: Vec<u8>) -> Vec<u8> {
        let Some(tamper) = self.tamper else { return bytes };
        String::from_utf8_lossy(&bytes).split_inclusive('\n').map(tamper).collect::<String>().into_bytes()
    }

    /// Whether this machine is started only after the faults.
    pub(super) fn is_relief(&self, host: HostId) -> bool {
        matches!(self.programs[host], SimProgram::Worker { relief: true, .. })
    }

    /// Whether this machine runs a third-party program.
    pub(super) fn is_third_party(&self, host: HostId) -> bool {
        matches!(
            self.programs[host],
            SimProgram::ThirdPartyMaster(_) | SimProgram::MinimalPeer(_) | SimProgram::ThirdPartyWorker { .. }
        )
    }

    /// Whether this machine runs a client.
    pub(super) fn is_client(&self, host: HostId) -> bool {
        use SimProgram::{DrainClient, GroupClient, JobClient, SmallJobClient, Submitter, ValueClient};
        matches!(
            self.programs[host],
            JobClient { .. } | SmallJobClient { .. } | GroupClient | ValueClient | DrainClient | Submitter(_)
        )
    }

    /// The native masters that `master` should discover through gossip, including itself, in ascending order. Masters
    /// that use protocol generation 2026/2 do not gossip with each other.
    pub(super) fn cluster_of(&self, master: HostId) -> Vec<HostId> {
        let calls =
            |from: HostId, to| matches!(&self.programs[from], SimProgram::Master { peers } if peers.contains(&to));
        let mut cluster = vec![master];
        let joins = |new: HostId, cluster: &[HostId]| {
            !self.is_course && !cluster.contains(&new) && cluster.iter().any(|old| calls(*old, new) || calls(new, *old))
        };
        while let Some(next) = (0..self.masters).find(|new| joins(*new, &cluster)) {
            cluster.push(next);
        }
        cluster.sort();
        cluster
    }
}

/// A timeout of 2.5 to 5 intervals. Like the simulated clocks, it uses whole microseconds.
pub(super) fn random_timeout(interval: Duration, rng: &mut SimRng) -> Duration {
    Duration::from_micros(mutirao_wire::time::micros(interval) * rng.between(25, 50) / 10)
}

/// Builds `count` native masters that peer with each other and with the `third_party` masters on the following
/// machines.
pub(super) fn masters(count: usize, third_party_count: usize) -> Vec<SimProgram> {
    let peers = |host: HostId| (0..count + third_party_count).filter(|peer| *peer != host).collect();
    (0..count).map(|host| SimProgram::Master { peers: peers(host) }).collect()
}

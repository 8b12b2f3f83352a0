//! Simulated machines, and the code that starts their programs.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mutirao_core::{Core, CoreView, Input, Startup};
use mutirao_group::apps::WorkerIncarnation;
use mutirao_loans::whole::LoanConfig;
use mutirao_state_machine::course_state::CourseState;
use mutirao_state_machine::grace_policy::GracePolicy;
use mutirao_state_machine::masters::ExpectedMaster;
use mutirao_state_machine::{Config, Identity, QueueConfig, RestoreHistory, WorkerConfig};
use mutirao_wire::course::SUM_RANGE;
use mutirao_wire::slots::{FEATURES_METHOD, GUEST_METHOD, ISOLATED_METHOD};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Role, ServerId, ServiceName, ServiceOffer};

use super::actor::SimActor;
use super::agreement::GroupClient;
use super::client::ClientActor;
use super::clock::SkewedClock;
use super::context::SimContext;
use super::disk::{DiskSnapshot, SimDisk};
use super::drains::DrainClient;
use super::executor::SimExecutor;
use super::gpus::UsageSnapshot;
use super::host::{NativeHost, address};
use super::jobs::JobClient;
use super::network::{HostId, NetworkEvent};
use super::plan::{Plan, SimProgram};
use super::rng::SimRng;
use super::third_party::{MinimalPeer, ThirdPartyMaster, ThirdPartyWorker};
use super::values::ValueClient;
use super::world::WALL_CLOCK_START;
use super::{Planted, scale};

const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

/// An event for the program on a machine.
#[derive(Clone, Debug)]
pub(super) enum MachineEvent {
    /// An event from the network.
    Arrival(NetworkEvent),
    /// An input for the node, from the disk or the executor.
    Input(Input),
    /// The program's deadline has been reached.
    Tick,
}

/// The process on a machine.
pub(super) enum MachineProcess {
    /// No process is running.
    Down,
    /// A node. `paused` is when it was paused, and `inbox` holds the events to deliver when it resumes.
    Node { it: Box<NativeHost>, paused: Option<Time>, inbox: VecDeque<MachineEvent> },
    /// A program that is not a node.
    Actor(Box<dyn SimActor>),
}

/// A simulated machine with its process, clock, disk and executor.
pub(super) struct SimMachine {
    pub(super) process: MachineProcess,
    pub(super) clock: SkewedClock,
    /// The machine's wall-clock time when the simulation began.
    wall_at_zero: Duration,
    /// The number of times a process has been started on this machine.
    pub(super) incarnation: u64,
    /// How often the disk was destroyed, which gives the master a new id each time.
    pub(super) disk_losses: u64,
    /// The latest period during which this master is deliberately cut off from the others.
    pub(super) cut_off: Option<std::ops::Range<Time>>,
    /// The next scheduled wake-up.
    pub(super) next_tick: Time,
    pub(super) disk: SimDisk,
    /// An older copy of the disk.
    pub(super) backup: Option<DiskSnapshot>,
    pub(super) restore_history: RestoreHistory,
    /// The loan state of protocol generation 2026/2, as stored on disk. `pending_course_state` is a newer version that
    /// is still being written.
    pub(super) course_state: CourseState,
    pub(super) pending_course_state: Option<CourseState>,
    /// The guest jobs that the master saved at its last shutdown. `None` if this master never saves guest jobs, and
    /// returns them to the borrower instead.
    pub(super) guests: Option<Vec<mutirao_wire::slots::StoredGuest>>,
    /// The master last seen at each peer address.
    pub(super) expected_masters: Vec<(Address, ExpectedMaster)>,
    pub(super) usage: UsageSnapshot,
    /// How often this master has archived a group.
    pub(super) archives: u64,
    pub(super) executor: SimExecutor,
    /// When the worker was last told the state of its GPUs.
    pub(super) gpus_measured_at: Time,
    /// The app processes, keyed by the incarnation that started them and their number.
    pub(super) instances: BTreeMap<(u64, u64), crate::apps::SimInstance>,
    /// The last incarnation in which the node was told to stop.
    pub(super) stop_requested_in: u64,
    /// Whether the machine is never started again.
    pub(super) stays_down: bool,
}

impl SimMachine {
    /// A machine that is switched off. The clocks of clients and third-party programs are exact.
    pub(super) fn new(host: HostId, plan: &Plan, rng: &mut SimRng) -> SimMachine {
        let is_node = !plan.is_client(host) && !plan.is_third_party(host);
        SimMachine {
            process: MachineProcess::Down,
            clock: SkewedClock::random(if is_node { plan.skew } else { 0 }, rng),
            wall_at_zero: WALL_CLOCK_START,
            incarnation: 0,
            disk_losses: 0,
            cut_off: None,
            next_tick: Time::FAR,
            disk: SimDisk::new(plan.injected == Planted::EndsLost, rng),
            backup: None,
            restore_history: RestoreHistory::default(),
            course_state: CourseState::default(),
            pending_course_state: None,
            guests: None,
            expected_masters: Vec::new(),
            usage: UsageSnapshot::default(),
            archives: 0,
            executor: SimExecutor::default(),
            gpus_measured_at: Time::ZERO,
            instances: BTreeMap::new(),
            stop_requested_in: 0,
            stays_down: false,
        }
    }

    /// The node of this machine, if it is running.
    pub(super) fn node(&self) -> Option<CoreView<'_>> {
        match &self.process {
            MachineProcess::Node { it, .. } => Some(it.node.view()),
            _ => None,
        }
    }

    /// The id of the master on this machine. Job ids include only its first eight characters.
    pub(super) fn master_id(&self, host: HostId) -> String {
        if self.disk_losses == 0 { format!("master-{host}") } else { format!("new{}-{host}", self.disk_losses) }
    }

    /// This machine's wall-clock time.
    pub(super) fn wall(&self, now: Time) -> Duration {
        self.wall_at_zero + now.since(Time::ZERO)
    }

    /// Whether no process is running on this machine.
    pub(super) fn is_down(&self) -> bool {
        matches!(self.process, MachineProcess::Down)
    }

    /// Starts the program of this machine. Returns the first event for it.
    pub(super) fn start(&mut self, host: HostId, context: &mut SimContext) -> Result<MachineEvent, String> {
        // A write that was in flight during a crash may still have reached the disk.
        if let Some(course_state) = self.pending_course_state.take().filter(|_| context.rng.chance(50)) {
            self.course_state = course_state;
        }
        if context.plan.has_wrong_dates {
            let error = if context.rng.chance(50) { YEAR } else { context.rng.duration(Duration::ZERO, YEAR * 2) };
            self.wall_at_zero = WALL_CLOCK_START - YEAR + error;
        }
        let actor: Box<dyn SimActor> = match context.plan.programs[host].clone() {
            SimProgram::Master { .. } | SimProgram::Worker { .. } => {
                let it = Box::new(NativeHost::new(host, self.clock, self.node_from_disk(host, context)?));
                self.process = MachineProcess::Node { it, paused: None, inbox: VecDeque::new() };
                let is_worker = matches!(context.plan.programs[host], SimProgram::Worker { .. });
                return Ok(MachineEvent::Input(if is_worker { offers(host, &context.plan) } else { Input::Tick }));
            }
            SimProgram::ThirdPartyMaster(behaviour) => {
                Box::new(ThirdPartyMaster::new(host, self.incarnation, behaviour, context))
            }
            SimProgram::MinimalPeer(behaviour) => Box::new(MinimalPeer::new(host, behaviour)),
            SimProgram::ThirdPartyWorker { home } => {
                Box::new(ClientActor::new(host, ThirdPartyWorker::new(host, home, context), context.now))
            }
            SimProgram::JobClient { home } if context.plan.kind == super::Kind::Copies => {
                Box::new(ClientActor::new(host, super::replication::ReplicationClient::new(host, home), context.now))
            }
            SimProgram::JobClient { home } => {
                Box::new(ClientActor::new(host, JobClient::new(host, home, context), context.now))
            }
            SimProgram::GroupClient if context.plan.kind == super::Kind::Apps => {
                Box::new(ClientActor::new(host, crate::apps::AppClient::default(), context.now))
            }
            SimProgram::GroupClient => Box::new(ClientActor::new(host, GroupClient::new(host), context.now)),
            SimProgram::SmallJobClient { home } => {
                Box::new(ClientActor::new(host, super::needs::SmallJobClient::new(home, context), context.now))
            }
            SimProgram::ValueClient => Box::new(ClientActor::new(host, ValueClient::new(host), context.now)),
            SimProgram::DrainClient => Box::new(ClientActor::new(host, DrainClient::default(), context.now)),
            SimProgram::Submitter(jobs) => Box::new(scale::WorkloadSubmitter::new(host, jobs)),
        };
        self.process = MachineProcess::Actor(actor);
        Ok(MachineEvent::Tick)
    }

    /// Creates the node of this machine, restored from its disk.
    fn node_from_disk(&mut self, host: HostId, context: &mut SimContext) -> Result<Core, String> {
        let SimContext { plan, rng, now, .. } = context;
        let at = |hosts: &[HostId]| -> Vec<Address> { hosts.iter().map(|host| Address::of(address(*host))).collect() };
        let mut config = Config {
            interval: plan.interval,
            timeout: plan.timeout,
            forget: if plan.is_exercise { Config::default().forget } else { plan.timeout * 4 },
            bind: address(host),
            queue: QueueConfig { retry_pause: plan.jobs.retry_delay, ..QueueConfig::default() },
            ..Config::default()
        };
        let name = match &plan.programs[host] {
            SimProgram::Worker { masters, slots, .. } => {
                let slots = slots + u32::from(plan.injected == Planted::TooManySlots);
                config.worker = Some(WorkerConfig { masters: at(masters), slots, grace: plan.jobs.grace });
                config.role = Role::Worker;
                format!("worker-{host}")
            }
            SimProgram::Master { peers } => {
                config.peers = at(peers);
                if plan.is_benchmark { scale::master_id(host) } else { self.master_id(host) }
            }
            other => return Err(format!("{other:?} is no node")),
        };
        let is_master = config.role == Role::Master;
        let loans = if is_master { plan.loans.as_ref() } else { None };
        let agreement = if is_master { plan.agreement.as_ref() } else { None };
        if let Some(loans) = loans {
            config.load = loans.load.clone();
            config.forget_owner = loans.forget_owner;
        }
        if let Some(agreement) = agreement {
            config.group = format!("group-{}", agreement.group_of[host]);
        }
        let identity = Identity { server_id: ServerId::new(name.clone()).ok_or("a name that is no id")?, name };
        let boot = u32::try_from(self.incarnation).map_err(|error| error.to_string())?;
        let seed = rng.next();
        let mut startup = Startup::new(config, identity, boot, seed).map_err(|error| error.to_string())?;
        startup.expected_masters = self.expected_masters.clone();
        startup.jobs = self.disk.stored_jobs(*now);
        startup.restore_history = RestoreHistory { highest: self.disk.stored.highest, ..self.restore_history };
        startup.values = Some(if plan.forgets_values { Vec::new() } else { self.disk.stored.values.clone() });
        startup.is_lab = plan.grace_policy == GracePolicy::Growing;
        if is_master && plan.grace_policy == GracePolicy::Growing {
            startup.credit = Some(Vec::new());
            self.guests.get_or_insert_default();
        }
        if is_master && plan.gpus.is_some() {
            startup.history = Some(self.usage.restore());
        }
        if plan.has_gossip {
            startup.gossip(seed.rotate_left(8), plan.has_udp);
        }
        if let Some(loans) = loans {
            // Deliberate fault: after a restart, the master reuses the epochs of its first boot.
            let boot = if plan.injected == Planted::OldBoots { 1 } else { boot };
            let grace = if plan.slots.ignores_grace { Duration::from_secs(3600) } else { loans.config.grace };
            startup.loans(LoanConfig { grace, ..loans.config.clone() }, boot, seed);
        }
        if let Some(amount) = plan.resources.get(&host) {
            startup.resources = Some(amount.to_worker_resources());
        }
        if plan.takes_successors.contains(&host) {
            startup.resources = Some(mutirao_wire::needs::WorkerResources { series: true, ..Default::default() });
        }
        if let Some(slots) = plan.slots.config(host) {
            startup.slots = Some(slots);
        }
        if let Some(guests) = &mut self.guests {
            startup.guests = Some(std::mem::take(guests));
        }
        // Running commands requires an authenticated cluster, so treat these nodes as if they shared a secret.
        if plan.kind == super::Kind::Apps || plan.slots.services.values().any(|it| it.contains(&"shell")) {
            startup.is_protected = true;
        }
        if let Some(agreement) = agreement {
            let mut entropy = [0; 32];
            entropy.chunks_mut(8).for_each(|chunk| chunk.copy_from_slice(&rng.next().to_be_bytes()));
            startup.group(agreement.config(host), self.disk.stored.group.clone(), entropy, rng.next());
            startup.may_be_exercise = true;
            startup.snapshot_every = Some(agreement.snapshot_every);
        }
        if plan.kind == super::Kind::Apps {
            let number = |incarnation: u64| (host as u64) << 32 | incarnation;
            // A third of the workers have no state directory, so they do not remember earlier incarnations.
            let follows = (self.incarnation.saturating_sub(4)..self.incarnation)
                .filter(|_| !(plan.seed + host as u64).is_multiple_of(3));
            startup.instance_session = Some(WorkerIncarnation {
                number: number(self.incarnation),
                follows: follows.map(number).collect(),
                machine: host as u64,
            });
        }
        let course = if plan.is_course { super::loans::course::settings(host, plan) } else { Default::default() };
        startup.course(course, Some(self.course_state.clone()), seed.rotate_left(24));
        Core::start(startup, self.wall(*now), self.clock.at(*now))
            .map_err(|why| format!("master {host} cannot use its stored state: {why}"))
    }
}

/// The services that a worker offers.
fn offers(host: HostId, plan: &Plan) -> Input {
    let name = |text: &str| ServiceName::new(text).expect("a name of letters");
    let offer = |service, methods: &[&str]| ServiceOffer {
        name: name(service),
        methods: methods.iter().copied().map(name).collect(),
        idempotent: Vec::new(),
    };
    let services = match plan.slots.services.get(&host) {
        Some(services) => services.clone(),
        None if plan.kind == super::Kind::Apps => vec!["shell"],
        None => vec!["query", if plan.is_course { SUM_RANGE } else { "work" }],
    };
    let mark = plan.slots.lendable.contains(&host).then(|| offer("system", &[FEATURES_METHOD]));
    let methods: &[&str] = if plan.slots.isolates { &["run", GUEST_METHOD, ISOLATED_METHOD] } else { &["run"] };
    Input::Offers(services.into_iter().map(|service| offer(service, methods)).chain(mark).collect())
}

/// Parses a native worker's id, `worker-N`, into its host.
pub(super) fn worker_of(id: &str) -> Option<HostId> {
    id.strip_prefix("worker-")?.parse().ok()
}

/// Extracts a native master's host from its id, `master-N`, or from a job id, `master-N-<boot>-<count>`.
pub(super) fn master_of(id: &str) -> Option<HostId> {
    id.strip_prefix("master-")?.split('-').next()?.parse().ok()
}

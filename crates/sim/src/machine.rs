//! The machines of a world, and how their programs are started.

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_core::{Core, CoreInput, CoreView, Startup};
use mutirao_group::apps::Session;
use mutirao_loans::course::Book;
use mutirao_loans::whole::LoanConfig;
use mutirao_sorted::SortedMap;
use mutirao_state_machine::masters::Occupant;
use mutirao_state_machine::patience::Patience;
use mutirao_state_machine::{Config, Identity, Input, Lineage, QueueConfig, WorkerConfig};
use mutirao_wire::course::SUM_RANGE;
use mutirao_wire::slots::{FEATURES, GUEST, ISOLATED};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Role, ServerId, ServiceName, ServiceOffer};

use super::actor::Actor;
use super::agreement::GroupClient;
use super::client::Caller;
use super::clock::Clock;
use super::context::Context;
use super::dice::Dice;
use super::disk::{Backup, Disk};
use super::drains::Drainer;
use super::executor::Executor;
use super::foreign::{ForeignMaster, ForeignWorker, FourTaskPeer};
use super::host::{NativeHost, address};
use super::jobs::JobClient;
use super::network::{Arrival, Host};
use super::plan::{Plan, Program};
use super::values::ValueClient;
use super::world::BEGIN;
use super::{Planted, scale};

const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

/// An event for the program on a machine.
#[derive(Clone, Debug)]
pub(super) enum Event {
    /// The network delivers something.
    Arrival(Arrival),
    /// The disk or the executor reports something to a node.
    Told(CoreInput),
    /// The deadline of the program has come.
    Tick,
}

/// The process on a machine.
pub(super) enum Process {
    /// None.
    Down,
    /// A node. `paused`: since when it is paused. `inbox`: what it will see afterwards.
    Node { it: Box<NativeHost>, paused: Option<Time>, inbox: VecDeque<Event> },
    /// Another program.
    Actor(Box<dyn Actor>),
}

/// A machine.
pub(super) struct Machine {
    pub(super) process: Process,
    pub(super) clock: Clock,
    /// What its wall clock showed when the world began.
    wall_at_zero: Duration,
    /// How often a process was started on this machine.
    pub(super) life: u64,
    /// How often its disk was destroyed, so that it got a new id.
    pub(super) losses: u64,
    /// The latest time in which it is cut off from the other masters on purpose.
    pub(super) cut_off: Option<std::ops::Range<Time>>,
    /// The next scheduled wake-up.
    pub(super) armed: Time,
    pub(super) disk: Disk,
    /// An older copy of the disk.
    pub(super) backup: Option<Backup>,
    pub(super) lineage: Lineage,
    /// The stored book of generation 2026/2, and the one that is being written.
    pub(super) book: Book,
    pub(super) next_book: Option<Book>,
    /// The guest jobs that a master has stored at its last stop. `None`: it stores none, and hands them back instead.
    pub(super) guests: Option<Vec<mutirao_wire::slots::KeptGuest>>,
    /// The masters that have answered at its peers' addresses.
    pub(super) occupants: Vec<(Address, Occupant)>,
    /// How often it has set a group aside.
    pub(super) archives: u64,
    pub(super) executor: Executor,
    /// The processes of apps, by the life in which they were started and their number.
    pub(super) instances: SortedMap<(u64, u64), crate::apps::Instance>,
    /// The last life in which it was told to stop.
    pub(super) stops_in: u64,
    /// Whether it is never started again.
    pub(super) gone: bool,
}

impl Machine {
    /// A machine that is switched off. The clocks of clients and foreign programs are exact.
    pub(super) fn new(host: Host, plan: &Plan, dice: &mut Dice) -> Machine {
        let is_node = !plan.is_client(host) && !plan.is_foreign(host);
        Machine {
            process: Process::Down,
            clock: Clock::draw(if is_node { plan.skew } else { 0 }, dice),
            wall_at_zero: BEGIN,
            life: 0,
            losses: 0,
            cut_off: None,
            armed: Time::FAR,
            disk: Disk::new(plan.planted == Planted::EndsLost, dice),
            backup: None,
            lineage: Lineage::default(),
            book: Book::default(),
            next_book: None,
            guests: None,
            occupants: Vec::new(),
            archives: 0,
            executor: Executor::default(),
            instances: SortedMap::new(),
            stops_in: 0,
            gone: false,
        }
    }

    /// The node of this machine, if it is running.
    pub(super) fn node(&self) -> Option<CoreView<'_>> {
        match &self.process {
            Process::Node { it, .. } => Some(it.node.view()),
            _ => None,
        }
    }

    /// The id of the master on this machine. Job ids have only its first eight characters.
    pub(super) fn master_id(&self, host: Host) -> String {
        if self.losses == 0 { format!("master-{host}") } else { format!("new{}-{host}", self.losses) }
    }

    /// What the wall clock of this machine shows.
    pub(super) fn wall(&self, now: Time) -> Duration {
        self.wall_at_zero + now.since(Time::ZERO)
    }

    /// Whether no process is running on this machine.
    pub(super) fn is_down(&self) -> bool {
        matches!(self.process, Process::Down)
    }

    /// Starts the program of this machine. Returns the first event for it.
    pub(super) fn start(&mut self, host: Host, context: &mut Context) -> Result<Event, String> {
        // A write that a crash has interrupted may have been completed.
        if let Some(book) = self.next_book.take().filter(|_| context.dice.chance(50)) {
            self.book = book;
        }
        if context.plan.has_wrong_dates {
            let error = if context.dice.chance(50) { YEAR } else { context.dice.duration(Duration::ZERO, YEAR * 2) };
            self.wall_at_zero = BEGIN - YEAR + error;
        }
        let actor: Box<dyn Actor> = match context.plan.programs[host].clone() {
            Program::Master { .. } | Program::Worker { .. } => {
                let it = Box::new(NativeHost::new(host, self.clock, self.node_from_disk(host, context)?));
                self.process = Process::Node { it, paused: None, inbox: VecDeque::new() };
                let works = matches!(context.plan.programs[host], Program::Worker { .. });
                return Ok(Event::Told(if works { offers(host, &context.plan) } else { Input::Tick }.into()));
            }
            Program::ForeignMaster(behaviour) => Box::new(ForeignMaster::new(host, self.life, behaviour, context)),
            Program::FourTaskPeer(behaviour) => Box::new(FourTaskPeer::new(host, behaviour)),
            Program::ForeignWorker { home } => {
                Box::new(Caller::new(host, ForeignWorker::new(host, home, context), context.now))
            }
            Program::JobClient { home } if context.plan.kind == super::Kind::Copies => {
                Box::new(Caller::new(host, super::copies::CopyClient::new(host, home), context.now))
            }
            Program::JobClient { home } => {
                Box::new(Caller::new(host, JobClient::new(host, home, context), context.now))
            }
            Program::GroupClient if context.plan.kind == super::Kind::Fleet => {
                Box::new(Caller::new(host, crate::apps::Operator::default(), context.now))
            }
            Program::GroupClient => Box::new(Caller::new(host, GroupClient::new(host), context.now)),
            Program::Stream { home } => {
                Box::new(Caller::new(host, super::needs::Stream::new(home, context), context.now))
            }
            Program::ValueClient => Box::new(Caller::new(host, ValueClient::new(host), context.now)),
            Program::Drainer => Box::new(Caller::new(host, Drainer::default(), context.now)),
            Program::Submitter(jobs) => Box::new(scale::Submitter::new(host, jobs)),
        };
        self.process = Process::Actor(actor);
        Ok(Event::Tick)
    }

    /// Creates the node of this machine, restored from its disk.
    fn node_from_disk(&mut self, host: Host, context: &mut Context) -> Result<Core, String> {
        let Context { plan, dice, now, .. } = context;
        let at = |hosts: &[Host]| -> Vec<Address> { hosts.iter().map(|host| Address::of(address(*host))).collect() };
        let mut config = Config {
            interval: plan.interval,
            timeout: plan.timeout,
            forget: if plan.is_exercise { Config::default().forget } else { plan.timeout * 4 },
            bind: address(host),
            queue: QueueConfig { retry_pause: plan.jobs.retry_pause, ..QueueConfig::default() },
            ..Config::default()
        };
        let name = match &plan.programs[host] {
            Program::Worker { masters, slots, .. } => {
                let slots = slots + u32::from(plan.planted == Planted::TooManySlots);
                config.worker = Some(WorkerConfig { masters: at(masters), slots, grace: plan.jobs.grace });
                config.role = Role::Worker;
                format!("worker-{host}")
            }
            Program::Master { peers } => {
                config.peers = at(peers);
                if plan.is_measured { scale::master_id(host) } else { self.master_id(host) }
            }
            other => return Err(format!("{other:?} is no node")),
        };
        let is_master = config.role == Role::Master;
        let loans = plan.loans.as_ref().filter(|_| is_master);
        let agreement = plan.agreement.as_ref().filter(|_| is_master);
        if let Some(loans) = loans {
            config.load = loans.load.clone();
            config.forget_owner = loans.forget_owner;
        }
        if let Some(agreement) = agreement {
            config.group = format!("group-{}", agreement.of[host]);
        }
        let identity = Identity { server_id: ServerId::new(name.clone()).ok_or("a name that is no id")?, name };
        let boot = u32::try_from(self.life).map_err(|error| error.to_string())?;
        let seed = dice.next();
        let mut startup = Startup::new(config, identity, boot, seed).map_err(|error| error.to_string())?;
        startup.occupants(self.occupants.clone());
        startup.jobs(self.disk.stored_jobs(*now));
        startup.lineage(Lineage { highest: self.disk.highest_job(), ..self.lineage });
        startup.values(if plan.forgets_values { Vec::new() } else { self.disk.stored_values() });
        startup.lab(plan.patience == Patience::Growing);
        if is_master && plan.patience == Patience::Growing {
            startup.favours(Vec::new());
            self.guests.get_or_insert_default();
        }
        if plan.has_gossip {
            startup.gossip(seed.rotate_left(8), plan.has_udp);
        }
        if let Some(loans) = loans {
            // Deliberate fault: a new start reuses the epochs of the first.
            let boot = if plan.planted == Planted::OldBoots { 1 } else { boot };
            let grace = if plan.slots.ignores_grace { Duration::from_secs(3600) } else { loans.config.grace };
            startup.loans(LoanConfig { grace, ..loans.config.clone() }, boot, seed);
        }
        if let Some(amount) = plan.stocks.get(&host) {
            startup.stock(amount.stock());
        }
        if let Some(slots) = plan.slots.config(host) {
            startup.slots(slots);
        }
        if let Some(guests) = &mut self.guests {
            startup.guests(std::mem::take(guests));
        }
        // Simulated machines that run commands trust each other, like nodes with a secret.
        if plan.kind == super::Kind::Fleet || plan.slots.services.values().any(|it| it.contains(&"shell")) {
            startup.protected(true);
        }
        if let Some(agreement) = agreement {
            let mut entropy = [0; 32];
            entropy.chunks_mut(8).for_each(|chunk| chunk.copy_from_slice(&dice.next().to_be_bytes()));
            startup.group(agreement.config(host), self.disk.stored_group().clone(), entropy, dice.next());
            startup.may_be_exercise();
            startup.snapshot_every(agreement.snapshot_every);
        }
        if plan.kind == super::Kind::Fleet {
            let number = |life: u64| (host as u64) << 32 | life;
            // A third of the workers have no state directory, and so know no earlier start.
            let follows =
                (self.life.saturating_sub(4)..self.life).filter(|_| !(plan.seed + host as u64).is_multiple_of(3));
            startup.instances(Session {
                number: number(self.life),
                follows: follows.map(number).collect(),
                machine: host as u64,
            });
        }
        let course = if plan.is_course { super::loans::course::settings(host, plan) } else { Default::default() };
        startup.course(course, Some(self.book.clone()), seed.rotate_left(24));
        Core::start(startup, self.wall(*now), self.clock.at(*now))
            .map_err(|why| format!("master {host} cannot use its stored state: {why}"))
    }
}

/// The services that a worker offers.
fn offers(host: Host, plan: &Plan) -> Input {
    let name = |text: &str| ServiceName::new(text).expect("a name of letters");
    let offer = |service, methods: &[&str]| ServiceOffer {
        name: name(service),
        methods: methods.iter().copied().map(name).collect(),
        idempotent: Vec::new(),
    };
    let services = match plan.slots.services.get(&host) {
        Some(services) => services.clone(),
        None if plan.kind == super::Kind::Fleet => vec!["shell"],
        None => vec!["query", if plan.is_course { SUM_RANGE } else { "work" }],
    };
    let mark = plan.slots.lendable.contains(&host).then(|| offer("system", &[FEATURES]));
    let methods: &[&str] = if plan.slots.isolates { &["run", GUEST, ISOLATED] } else { &["run"] };
    Input::Offers(services.into_iter().map(|service| offer(service, methods)).chain(mark).collect())
}

/// The native worker with this id, `worker-N`.
pub(super) fn worker_of(id: &str) -> Option<Host> {
    id.strip_prefix("worker-")?.parse().ok()
}

/// The native master with this id, `master-N`, or with this job, `master-N-<boot>-<count>`.
pub(super) fn master_of(id: &str) -> Option<Host> {
    id.strip_prefix("master-")?.split('-').next()?.parse().ok()
}

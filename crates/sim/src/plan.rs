//! The parameters of a world. All subjects use this one format; each draws its own plans from the seed.

use std::sync::Arc;
use std::time::Duration;

use mutirao_sorted::{Order, SortedMap};
use mutirao_state_machine::patience::Patience;

use super::agreement::{self, AgreementPlan};
use super::dice::Dice;
use super::disk::Log;
use super::foreign::{Behaviour, FourTaskBehaviour};
use super::jobs::{self, JobPlan};
use super::loans::{self, LoanPlan};
use super::needs::Amount;
use super::network::Host;
use super::slots::{self, SlotPlan};
use super::{Kind, Planted, registry, scale};

/// The program that runs on a machine.
#[derive(Clone, Debug)]
pub(super) enum Program {
    /// A master that is configured to call these machines.
    Master { peers: Vec<Host> },
    /// A worker of the master `home`. It is configured with `masters`; if there are none, it discovers one. `relief`:
    /// it is started only after the faults. So it is never lent, and every job can end.
    Worker { home: Host, masters: Vec<Host>, slots: u32, relief: bool },
    /// A master of another author.
    ForeignMaster(Behaviour),
    /// A student's program that knows at most the four tasks.
    FourTaskPeer(FourTaskBehaviour),
    /// A worker of another author, which belongs to this master.
    ForeignWorker { home: Host },
    /// A client that submits jobs to this master.
    JobClient { home: Host },
    /// A client that keeps small jobs waiting at this master.
    Stream { home: Host },
    /// A client that changes settings and holds leases at any master.
    GroupClient,
    /// A client that writes, reads and watches shared values at any master.
    ValueClient,
    /// An operator who drains and resumes nodes at any master.
    Drainer,
    /// A client that submits these jobs at their times.
    Submitter(Arc<[scale::Job]>),
}

/// The faults of the first phase.
#[derive(Clone, Copy, Debug)]
pub(super) enum FaultPlan {
    /// All kinds of faults, at random times.
    Everything,
    /// Only cuts between the master and its two workers: their number, the longest one, and the time between the end of
    /// a cut and the beginning of the next one.
    Cuts { times: u64, longest: Duration, pause: Duration },
    /// One fault of a master at a time, and this long without faults after each.
    OneAtATime { repair: Duration },
    /// No faults.
    Nothing,
}

/// The parameters of a world.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The seed.
    pub seed: u64,
    /// Time between heartbeats, 100 ms to 2 s.
    pub interval: Duration,
    /// Silence after which a peer becomes TIMEOUT, 2.5 to 5 intervals.
    pub timeout: Duration,
    /// Shortest transmission time.
    pub delay_min: Duration,
    /// Longest transmission time. One in a hundred transmissions takes up to ten times as long.
    pub delay_max: Duration,
    /// Mean time between two faults.
    pub fault_every: Duration,
    /// Length of the first phase, which has faults.
    pub safety: Duration,
    /// Clocks run up to this many thousandths fast or slow: 0 to 100.
    pub skew: u64,
    /// Lost datagrams, in percent.
    pub loss: u64,
    /// Duplicated datagrams, in percent.
    pub doubled: u64,
    pub(super) kind: Kind,
    /// A deliberate fault, to test the oracles.
    pub(super) planted: Planted,
    /// The program of each machine. Native masters come first.
    pub(super) programs: Vec<Program>,
    /// The number of native masters.
    pub(super) masters: usize,
    pub(super) faults: FaultPlan,
    /// When random faults begin.
    pub(super) first_fault: Duration,
    /// The time after the last fault in which everything must recover.
    pub(super) recovery: Duration,
    /// Whether native workers are restarted after the faults, each at its original master.
    pub(super) anew: bool,
    /// Longest time in which a healthy disk stores a batch.
    pub(super) sync: Duration,
    pub(super) jobs: JobPlan,
    /// Whether the nodes wait as those of a lab do.
    pub(super) patience: Patience,
    /// How masters agree. `None` if they form no groups.
    pub(super) agreement: Option<AgreementPlan>,
    /// How masters lend workers to each other. `None` if they do not.
    pub(super) loans: Option<LoanPlan>,
    /// Who also lends slots.
    pub(super) slots: SlotPlan,
    /// What the workers have that know needs. If there are none, no job has needs.
    pub(super) stocks: SortedMap<Host, Amount>,
    /// Whether this world only measures. It is too large for the laws of jobs and loans.
    pub(super) is_measured: bool,
    /// Whether the nodes speak generation 2026/2.
    pub(super) is_course: bool,
    /// Whether masters remember their peers as real ones do: across restarts, and for ten minutes of silence.
    pub(super) is_exercise: bool,
    /// Whether masters gossip. Scenarios and the worlds of a [`Planted`] fault do without it.
    pub(super) has_gossip: bool,
    /// Whether gossip has UDP, or must do with TCP.
    pub(super) has_udp: bool,
    /// Whether a wall clock is wrong by up to a year after every second start.
    pub(super) has_wrong_dates: bool,
    /// Deliberate fault: changes each line and each packet of gossip on its way.
    pub(super) tamper: Option<fn(&str) -> String>,
    /// Deliberate fault: a master starts without its stored values.
    pub(super) forgets_values: bool,
}

impl Plan {
    /// Whether a lost data directory is replaced by an older copy of it, and not by an empty one.
    pub(super) fn restores(&self) -> bool {
        self.seed % 4 >= 2
    }

    /// The parameters of this seed that all kinds of worlds share. There are no machines yet.
    pub fn draw(seed: u64) -> Plan {
        let mut dice = Dice::new(seed);
        let ms = Duration::from_millis;
        let interval = dice.duration(ms(100), ms(2000));
        let delay_min = dice.duration(ms(0), interval / 20);
        let fault_every = interval * dice.between(1, 20) as u32;
        Plan {
            seed,
            interval,
            timeout: draw_timeout(interval, &mut dice),
            delay_min,
            delay_max: delay_min + dice.duration(ms(0), interval / 4),
            fault_every,
            safety: interval * dice.between(40, 120) as u32,
            skew: dice.one_of(&[0, 0, 10, 100]),
            loss: dice.between(0, 30),
            doubled: dice.between(0, 50),
            kind: Kind::Registry,
            planted: Planted::Nothing,
            programs: Vec::new(),
            masters: 0,
            faults: FaultPlan::Everything,
            first_fault: fault_every,
            recovery: Duration::from_secs(3600),
            anew: false,
            sync: dice.duration(ms(0), ms(50)),
            jobs: JobPlan::default(),
            patience: Patience::Strict,
            agreement: None,
            loans: None,
            slots: SlotPlan::default(),
            stocks: SortedMap::new(),
            is_measured: false,
            is_course: false,
            is_exercise: false,
            has_gossip: true,
            has_udp: dice.chance(80),
            has_wrong_dates: false,
            tamper: None,
            forgets_values: false,
        }
    }

    /// Draws the plan of a world.
    pub(super) fn of(kind: Kind, seed: u64, planted: Planted) -> Plan {
        let mut plan = match kind {
            Kind::Registry => registry::plan(seed),
            Kind::Farm => jobs::farm(seed),
            Kind::Cuts => jobs::cuts(seed, planted),
            Kind::Group => agreement::plan(seed),
            Kind::Copies => super::copies::plan(seed),
            Kind::Fleet => crate::apps::plan(seed),
            Kind::Loans => loans::plan(seed, planted),
        };
        // A world with a deliberate fault has only its own subject, so that the law of that one is broken first.
        plan.has_gossip = planted == Planted::Nothing;
        if planted == Planted::Nothing && matches!(kind, Kind::Farm | Kind::Cuts | Kind::Copies | Kind::Loans) {
            slots::add_to(&mut plan);
        }
        if plan.has_gossip && matches!(plan.faults, FaultPlan::Everything) {
            plan.programs.push(Program::ValueClient);
            // The laws of apps do not know the handover of an instance that a drain causes.
            if !matches!(kind, Kind::Registry | Kind::Fleet) && Dice::new(seed ^ 0xd7a1).chance(50) {
                plan.programs.push(Program::Drainer);
            }
        }
        // A disk that lies about a ledger reports early, so it must be slow for that to matter.
        let slow = planted.lies(Log::Group) && plan.agreement.is_some();
        Plan { kind, planted, sync: if slow { plan.timeout } else { plan.sync }, ..plan }
    }

    /// What is left of these lines or this packet after the deliberate fault `tamper`.
    pub(super) fn tampered(&self, bytes: Vec<u8>) -> Vec<u8> {
        let Some(tamper) = self.tamper else { return bytes };
        String::from_utf8_lossy(&bytes).split_inclusive('\n').map(tamper).collect::<String>().into_bytes()
    }

    /// Whether this machine is started only after the faults.
    pub(super) fn is_relief(&self, host: Host) -> bool {
        matches!(self.programs[host], Program::Worker { relief: true, .. })
    }

    /// Whether this machine runs a program of another author.
    pub(super) fn is_foreign(&self, host: Host) -> bool {
        matches!(
            self.programs[host],
            Program::ForeignMaster(_) | Program::FourTaskPeer(_) | Program::ForeignWorker { .. }
        )
    }

    /// Whether this machine runs a client.
    pub(super) fn is_client(&self, host: Host) -> bool {
        use Program::{Drainer, GroupClient, JobClient, Stream, Submitter, ValueClient};
        matches!(
            self.programs[host],
            JobClient { .. } | Stream { .. } | GroupClient | ValueClient | Drainer | Submitter(_)
        )
    }

    /// The native masters that gossip must connect with this one, in their order and including itself. Those of
    /// generation 2026/2 do not gossip with each other.
    pub(super) fn cluster_of(&self, master: Host) -> Vec<Host> {
        let calls = |from: Host, to| matches!(&self.programs[from], Program::Master { peers } if peers.contains(&to));
        let mut cluster = vec![master];
        let joins = |new: Host, cluster: &[Host]| {
            !self.is_course && !cluster.contains(&new) && cluster.iter().any(|old| calls(*old, new) || calls(new, *old))
        };
        while let Some(next) = (0..self.masters).find(|new| joins(*new, &cluster)) {
            cluster.push(next);
        }
        cluster.order();
        cluster
    }
}

/// A timeout of 2.5 to 5 intervals. Like the simulated clocks, it uses whole microseconds.
pub(super) fn draw_timeout(interval: Duration, dice: &mut Dice) -> Duration {
    Duration::from_micros(mutirao_wire::time::micros(interval) * dice.between(25, 50) / 10)
}

/// Native masters that call each other and `foreign` masters of other authors, which are the next machines.
pub(super) fn masters(count: usize, foreign: usize) -> Vec<Program> {
    let peers = |host: Host| (0..count + foreign).filter(|peer| *peer != host).collect();
    (0..count).map(|host| Program::Master { peers: peers(host) }).collect()
}

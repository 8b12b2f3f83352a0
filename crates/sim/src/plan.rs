//! The parameters of a world. All subjects use this one format; each draws its own plans from the seed.

use std::time::Duration;

use super::agreement::{self, AgreementPlan};
use super::dice::Dice;
use super::disk::Log;
use super::foreign::Behaviour;
use super::jobs::{self, JobPlan};
use super::loans::{self, LoanPlan};
use super::network::Host;
use super::{Kind, Planted, registry};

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
    /// A worker of another author, which belongs to this master.
    ForeignWorker { home: Host },
    /// A client that submits jobs to this master.
    JobClient { home: Host },
    /// A client that changes settings and holds leases at any master.
    GroupClient,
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
    /// How masters agree. `None` if they form no groups.
    pub(super) agreement: Option<AgreementPlan>,
    /// How masters lend workers to each other. `None` if they do not.
    pub(super) loans: Option<LoanPlan>,
    /// Whether the nodes speak generation 2026/2.
    pub(super) is_course: bool,
}

impl Plan {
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
            agreement: None,
            loans: None,
            is_course: false,
        }
    }

    /// Draws the plan of a world.
    pub(super) fn of(kind: Kind, seed: u64, planted: Planted) -> Plan {
        let plan = match kind {
            Kind::Registry => registry::plan(seed),
            Kind::Farm => jobs::farm(seed),
            Kind::Cuts => jobs::cuts(seed, planted),
            Kind::Group => agreement::plan(seed),
            Kind::Copies => super::copies::plan(seed),
            Kind::Fleet => super::fleet::plan(seed),
            Kind::Loans => loans::plan(seed, planted),
        };
        // A disk that lies about a ledger reports early, so it must be slow for that to matter.
        let slow = planted.lies(Log::Group) && plan.agreement.is_some();
        Plan { kind, planted, sync: if slow { plan.timeout } else { plan.sync }, ..plan }
    }

    /// Whether this machine is started only after the faults.
    pub(super) fn is_relief(&self, host: Host) -> bool {
        matches!(self.programs[host], Program::Worker { relief: true, .. })
    }

    /// Whether this machine runs a program of another author.
    pub(super) fn is_foreign(&self, host: Host) -> bool {
        matches!(self.programs[host], Program::ForeignMaster(_) | Program::ForeignWorker { .. })
    }

    /// Whether this machine runs a client.
    pub(super) fn is_client(&self, host: Host) -> bool {
        matches!(self.programs[host], Program::JobClient { .. } | Program::GroupClient)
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

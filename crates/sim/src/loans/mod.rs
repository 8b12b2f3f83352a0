//! Loans: masters that saturate easily and lend workers to each other.
//!
//! All faults and invariants of farms apply. Masters are independent, or belong to one or two groups, whose ledgers
//! record loans and adoptions. Owners may be down for so long that their workers are adopted. Simulated masters and
//! workers of other authors also lend and borrow. After the faults, every job must end and every loan must be over.
//! Every native worker must be where it belongs, and all records must agree.
//!
//! Some worlds check fairness instead. They have no faults, one owner without jobs, and several borrowers that are
//! saturated for long. The borrowers must get fair shares of the owner's workers.
//!
//! Every fourth world, from seed 3 on, speaks generation 2026/2. Every fourth from seed 1 on is drawn by `slots`.

pub(super) mod course;
mod disputes;
mod fairness;
mod oracle;
mod worker_orders;

use std::time::Duration;

pub(super) use fairness::Fairness;
use mutirao_loans::whole::LoanConfig;
use mutirao_state_machine::{Config, LoadConfig};
use mutirao_wire::Permille;
pub(super) use oracle::Loans;

use super::Planted;
use super::agreement::AgreementPlan;
use super::dice::Dice;
use super::foreign::Behaviour;
use super::jobs::{self, JobPlan, draw_jobs};
use super::plan::{FaultPlan, Plan, Program, masters};

/// How long a fairness world runs, including the time in which the borrowers become saturated.
const FAIRNESS_TIME: Duration = Duration::from_secs(600);

/// The percentage of fairness worlds.
const FAIRNESS_PERCENT: u64 = 3;

/// The lease of a deliberate fault, in which loans practically never end.
const LONGEST: Duration = Duration::from_secs(3600);

/// How masters lend workers to each other.
#[derive(Clone, Debug)]
pub(super) struct LoanPlan {
    /// When a master is saturated.
    pub(super) load: LoadConfig,
    /// The lending policies.
    pub(super) config: LoanConfig,
    /// How long workers wait for a lost owner.
    pub(super) forget_owner: Duration,
    /// Whether this is a fairness world: master 0 has workers and no jobs, the others have jobs.
    pub(super) fairness: bool,
}

impl LoanPlan {
    /// The default settings, but that workers wait longer for their owner than this timeout.
    pub(super) fn with_timeout(timeout: Duration) -> LoanPlan {
        let forget_owner = Config::default().forget_owner.max(timeout * 2);
        LoanPlan { load: LoadConfig::default(), config: LoanConfig::default(), forget_owner, fairness: false }
    }
}

/// Draws the world of a seed.
pub(super) fn plan(seed: u64, planted: Planted) -> Plan {
    let mut dice = Dice::new(seed ^ 0x10a9_10a9_10a9_10a9);
    if planted == Planted::Nothing && seed % 4 == 3 {
        return course::convert(faulty(seed, planted, &mut dice));
    }
    if planted == Planted::Nothing && seed % 4 == 1 {
        let mut plan = super::slots::plan(seed, &mut dice);
        if seed % 8 == 5 {
            super::needs::add_to(&mut plan, &mut dice);
        }
        return plan;
    }
    let fairness = match planted {
        Planted::Nothing => dice.chance(FAIRNESS_PERCENT),
        other => other == Planted::OneIsNotHeard,
    };
    if fairness { fair(seed, &mut dice) } else { faulty(seed, planted, &mut dice) }
}

/// Draws a world with all kinds of faults.
fn faulty(seed: u64, planted: Planted, dice: &mut Dice) -> Plan {
    let ms = Duration::from_millis;
    let mut plan = jobs::farm(seed);
    let grouped = dice.chance(50) || matches!(planted, Planted::GroupDiskLies | Planted::EndsLostOnTheWay);
    let of: Vec<usize> = match dice.pick(3) {
        0 => vec![0; 2 + dice.pick(3)],
        1 => (0..2).flat_map(|group| vec![group; 1 + dice.pick(3)]).collect(),
        _ => vec![0; 3],
    };
    let count = of.len();
    if grouped {
        form_groups(of, &mut plan, dice);
    }
    let behaviours: Vec<Behaviour> = (0..dice.one_of(&[0, 0, 1, 1, 2])).map(|_| Behaviour::draw(dice)).collect();
    let foreign = behaviours.len();
    let worker = |home, slots, relief| Program::Worker { home, masters: vec![home], slots, relief };
    let mut programs = masters(count, foreign);
    programs.extend(behaviours.into_iter().map(Program::ForeignMaster));
    for nth in 0..count + dice.pick(2 * count) {
        let home = nth % count;
        let mut worker = worker(home, 1 + dice.pick(2) as u32, false);
        if let (Program::Worker { masters, .. }, true) = (&mut worker, dice.chance(50)) {
            masters.extend((0..count).filter(|other| *other != home));
        }
        programs.push(worker);
    }
    programs.extend((0..count).map(|home| worker(home, 1, true)));
    // Workers of other authors belong to native masters, and one or two to each master of another author.
    programs.extend((0..dice.pick(3)).map(|nth| Program::ForeignWorker { home: nth % count }));
    let of_foreign = foreign * (1 + dice.pick(2));
    programs.extend((0..of_foreign).map(|nth| Program::ForeignWorker { home: count + nth % foreign }));
    // If all clients use one master, it saturates and the others do not.
    let crowded = dice.chance(70);
    programs
        .extend((0..1 + dice.pick(3)).map(|nth| Program::JobClient { home: if crowded { 0 } else { nth % count } }));
    let config = LoanConfig {
        keep: dice.pick(2) as u32,
        cap: dice.one_of(&[None, Some(1), Some(3)]),
        cooldown: dice.duration(ms(0), ms(6000)),
        lease: if planted == Planted::ReturnsLost { LONGEST } else { dice.duration(ms(1000), ms(30_000)) },
        grace: dice.duration(ms(0), ms(10_000)),
        ..LoanConfig::default()
    };
    let capacity = 1 + dice.pick(6) as u64;
    let forget_owner = plan.timeout + dice.duration(ms(1), ms(15_000));
    Plan {
        programs,
        masters: count,
        fault_every: dice.duration(ms(700), ms(6000)),
        anew: dice.chance(40),
        jobs: JobPlan { count: 4 + dice.pick(40), ..draw_jobs(plan.timeout, dice) },
        loans: Some(LoanPlan { load: draw_load(capacity, dice), config, forget_owner, fairness: false }),
        ..plan
    }
}

/// Draws a fairness world: one owner and two or three saturated borrowers.
fn fair(seed: u64, dice: &mut Dice) -> Plan {
    let ms = Duration::from_millis;
    let interval = dice.duration(ms(400), ms(1000));
    let timeout = interval * 4;
    let mut plan = Plan {
        interval,
        timeout,
        delay_min: ms(0),
        delay_max: dice.duration(ms(1), ms(20)),
        skew: 0,
        ..Plan::draw(seed)
    };
    let borrowers = 2 + dice.pick(2);
    let count = 1 + borrowers;
    if dice.chance(50) {
        form_groups(vec![0; count], &mut plan, dice);
    }
    let worker = |home, relief| Program::Worker { home, masters: vec![home], slots: 1, relief };
    let mut programs = masters(count, 0);
    programs.extend((0..1 + dice.pick(6)).map(|_| worker(0, false)));
    programs.extend((1..count).map(|home| worker(home, false)));
    programs.extend((0..count).map(|home| worker(home, true)));
    programs.extend((0..borrowers * 3).map(|nth| Program::JobClient { home: 1 + nth % borrowers }));
    let config = LoanConfig {
        keep: 0,
        cap: None,
        cooldown: dice.duration(ms(0), ms(3000)),
        lease: dice.duration(ms(1000), ms(5000)),
        grace: dice.duration(ms(0), ms(10_000)),
        ..LoanConfig::default()
    };
    let load = LoadConfig { hold: ms(500), ..draw_load(3, dice) };
    Plan {
        programs,
        masters: count,
        faults: FaultPlan::Nothing,
        safety: FAIRNESS_TIME,
        jobs: JobPlan {
            count: 70,
            run_least: ms(4000),
            run_most: ms(8000),
            timeout: ms(60_000),
            grace: dice.duration(ms(0), timeout * 2),
            ..JobPlan::default()
        },
        loans: Some(LoanPlan { load, config, forget_owner: timeout * 2, fairness: true }),
        ..plan
    }
}

pub(super) fn draw_load(capacity: u64, dice: &mut Dice) -> LoadConfig {
    LoadConfig {
        capacity,
        release: dice.between(1, capacity),
        hold: dice.duration(Duration::ZERO, Duration::from_millis(2000)),
        cpu_threshold: Permille::new(0),
    }
}

/// Lets masters form groups, and makes the network and the disks fast enough for their elections.
pub(super) fn form_groups(of: Vec<usize>, plan: &mut Plan, dice: &mut Dice) {
    let ms = Duration::from_millis;
    let election = dice.duration(ms(200), ms(800));
    plan.delay_min = plan.delay_min.min(dice.duration(ms(0), election / 50));
    plan.delay_max = plan.delay_min + dice.duration(ms(0), election / 10);
    plan.sync = dice.duration(ms(0), election / 8);
    plan.agreement = Some(AgreementPlan::draw(of, election, dice));
}

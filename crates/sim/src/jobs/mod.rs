//! Jobs: masters with workers and clients. Every accepted job must end properly.
//!
//! ```text
//!   client ── SUBMIT, RESULT, CANCEL, BURY, KICK ──> master ── JOB, STOP ──> worker ── start, stop ──> executor
//!     │ requests and answers                           │ writes                │ started attempts          │ results
//!     └──────────────────────> oracle <────────────────┴───────────────────────┴────────────────────────────┘
//! ```
//!
//! There are two kinds of worlds. Farms have all kinds of faults. In the others, a master and two workers are only cut
//! off from each other, and the jobs outlast the timeout. Invariant: a cut that is shorter than the timeout starts no
//! job twice and costs no attempt, whatever the interval and the timeout are, even if connections break or die silently
//! during the cut. Half of the cuts are nearly as long as the timeout.

mod attempts;
mod client;
mod oracle;

use std::time::Duration;

pub(super) use attempts::started_twice;
pub(super) use client::JobClient;
pub(super) use oracle::Jobs;

use super::Planted;
use super::dice::Dice;
use super::plan::{FaultPlan, Plan, Program, masters};

/// Shortest safety phase. It must be long enough for backoffs and timeouts of several seconds.
const SAFETY_LEAST: Duration = Duration::from_secs(30);

/// Shortest mean time between faults. With more faults, nothing would work in between.
const FAULTS_LEAST: Duration = Duration::from_millis(700);

/// Number of times that workers are cut off in worlds with short cuts.
const CUTS: u64 = 25;

/// The jobs of a world.
#[derive(Clone, Debug, Default)]
pub(super) struct JobPlan {
    /// Jobs per client.
    pub(super) count: usize,
    /// Whether clients cancel, bury and kick jobs.
    pub(super) meddle: bool,
    /// Shortest duration of an attempt.
    pub(super) run_least: Duration,
    /// Longest duration of an attempt.
    pub(super) run_most: Duration,
    /// Attempts that take only a fiftieth of that, in percent.
    pub(super) short: u64,
    /// Jobs that must stay on the workers of their master, in percent.
    pub(super) local: u64,
    /// The services from which that of each job is drawn. If there are none, it is the usual one.
    pub(super) services: Vec<&'static str>,
    /// Times since the start, until about one of which each job is delayed.
    pub(super) bursts: Vec<Duration>,
    /// Failing attempts, in percent.
    pub(super) failing: u64,
    /// The TIMEOUT_MS of the jobs.
    pub(super) timeout: Duration,
    /// Pause after the first failed attempt.
    pub(super) retry_pause: Duration,
    /// How long a worker that is told to stop continues with its jobs.
    pub(super) grace: Duration,
}

/// Draws a farm with all kinds of faults.
pub(super) fn farm(seed: u64) -> Plan {
    let plan = Plan::draw(seed);
    let mut dice = Dice::new(seed ^ 0xfa12_4a12_fa12_4a12);
    let count = 1 + dice.pick(2);
    let mut programs = masters(count, 0);
    let discovering = dice.one_of(&[0, 0, 30]);
    for nth in 0..count.max(1 + dice.pick(5)) {
        let home = nth % count;
        let masters = if dice.chance(discovering) {
            Vec::new()
        } else if dice.chance(50) {
            (0..count).map(|other| (home + other) % count).collect()
        } else {
            vec![home]
        };
        programs.push(Program::Worker { home, masters, slots: 1 + dice.pick(4) as u32, relief: false });
    }
    programs.extend((0..dice.pick(3)).map(|nth| Program::ForeignWorker { home: nth % count }));
    programs.extend((0..1 + dice.pick(3)).map(|nth| Program::JobClient { home: nth % count }));
    Plan {
        programs,
        masters: count,
        safety: plan.safety.clamp(SAFETY_LEAST, SAFETY_LEAST * 4),
        fault_every: plan.fault_every.max(FAULTS_LEAST),
        // Other masters still have some of the workers after the faults. They must send them home.
        anew: count > 1,
        jobs: draw_jobs(plan.timeout, &mut dice),
        ..plan
    }
}

/// Draws jobs, some of which are longer than the timeout of the connections.
pub(super) fn draw_jobs(timeout: Duration, dice: &mut Dice) -> JobPlan {
    let ms = Duration::from_millis;
    let run_most = dice.duration(ms(5), timeout * 3);
    JobPlan {
        count: 1 + dice.pick(12),
        meddle: dice.chance(60),
        run_least: ms(0),
        run_most,
        failing: dice.one_of(&[0, 20, 60]),
        timeout: dice.duration(run_most / 2, run_most * 4).max(ms(10)),
        retry_pause: dice.duration(ms(0), ms(1000)),
        grace: dice.duration(ms(0), timeout * 2),
        ..JobPlan::default()
    }
}

/// Draws a master and two workers with short network cuts between them.
pub(super) fn cuts(seed: u64, planted: Planted) -> Plan {
    let mut dice = Dice::new(seed ^ 0xc075_c075_c075_c075);
    let ms = Duration::from_millis;
    // The default settings, similar ones, and sometimes a timeout that is shorter than an answer may take.
    let (timeout, interval) = match dice.pick(4) {
        0 => (ms(6000), ms(2000)),
        1 => (dice.duration(ms(200), ms(3000)), ms(100)),
        _ => {
            let timeout = dice.duration(ms(3000), ms(20_000));
            (timeout, timeout * dice.between(5, 95) as u32 / 100)
        }
    };
    let delay_min = dice.duration(ms(0), ms(25));
    let longest = match planted {
        Planted::LongCuts => timeout * 2 + ms(5000),
        _ => timeout - Duration::from_micros(1),
    };
    // Long enough that a side which noticed the last cut late has recovered.
    let pause = timeout + interval + ms(3000);
    let slots = [1 + dice.pick(2), 1 + dice.pick(2)];
    let worker = |slots| Program::Worker { home: 0, masters: vec![0], slots: slots as u32, relief: false };
    Plan {
        interval,
        timeout,
        delay_min,
        delay_max: delay_min + dice.duration(ms(0), ms(100)),
        skew: 0,
        loss: 0,
        doubled: 0,
        programs: masters(1, 0).into_iter().chain(slots.map(worker)).chain([Program::JobClient { home: 0 }]).collect(),
        masters: 1,
        faults: FaultPlan::Cuts { times: CUTS, longest, pause },
        first_fault: pause * 2,
        sync: ms(10),
        jobs: JobPlan {
            // Enough jobs to have some running at all times. A cut and a pause take about two timeouts and some
            // seconds, and so does a job.
            count: slots.iter().sum::<usize>() * CUTS as usize,
            run_least: timeout / 2,
            run_most: timeout * 3 + ms(6000),
            timeout: timeout * 100 + ms(100_000),
            grace: timeout,
            ..JobPlan::default()
        },
        ..Plan::draw(seed)
    }
}

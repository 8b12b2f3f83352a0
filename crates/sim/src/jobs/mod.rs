//! Job simulations: masters with workers and clients. Every accepted job must finish correctly.
//!
//! ```text
//!   client ── SUBMIT, RESULT, CANCEL, BURY, KICK ──> master ── JOB, STOP ──> worker ── start, stop ──> executor
//!     │ requests and answers                           │ writes                │ started attempts          │ results
//!     └──────────────────────> oracle <────────────────┴───────────────────────┴────────────────────────────┘
//! ```
//!
//! There are two scenarios. Farm worlds inject all kinds of faults. Cut worlds only partition a master from its two
//! workers, whose jobs run longer than the peer timeout. Their invariant: a partition shorter than the timeout neither
//! starts a job twice nor uses up an attempt, for any interval and timeout, even if connections break or die silently
//! meanwhile. Half of the partitions last almost as long as the timeout.

mod attempts;
mod client;
mod oracle;

use std::time::Duration;

pub(super) use attempts::started_twice;
pub(super) use client::JobClient;
pub(super) use oracle::JobsOracle;

use super::Planted;
use super::plan::{FaultPlan, Plan, SimProgram, masters};
use super::rng::SimRng;

/// The minimum length of the safety phase. It must cover backoffs and timeouts of several seconds.
const MIN_SAFETY_PHASE: Duration = Duration::from_secs(30);

/// The minimum mean time between faults. With more frequent faults, the cluster would make no progress.
const MIN_FAULT_INTERVAL: Duration = Duration::from_millis(700);

/// The number of brief network partitions in each `Kind::Cuts` simulation.
const CUTS: u64 = 25;

/// The job parameters of a simulation.
#[derive(Clone, Debug, Default)]
pub(super) struct JobPlan {
    /// Jobs per client.
    pub(super) count: usize,
    /// Whether clients cancel, bury and retry jobs.
    pub(super) controls_jobs: bool,
    /// Shortest duration of an attempt.
    pub(super) min_run: Duration,
    /// Longest duration of an attempt.
    pub(super) max_run: Duration,
    /// The percentage of attempts that take only a fiftieth of the normal duration.
    pub(super) short_percent: u64,
    /// The percentage of jobs that may only run on their own master's workers.
    pub(super) local_percent: u64,
    /// The services from which each job's service is chosen. If empty, the default service is used.
    pub(super) services: Vec<&'static str>,
    /// The times at which bursts of jobs become ready to run, measured from the start of the simulation. Each job is
    /// delayed until roughly one of these times.
    pub(super) bursts: Vec<Duration>,
    /// The percentage of attempts that fail.
    pub(super) failure_percent: u64,
    /// The TIMEOUT_MS of the jobs.
    pub(super) timeout: Duration,
    /// The retry delay after the first failed attempt.
    pub(super) retry_delay: Duration,
    /// How long a stopping worker may keep running its jobs.
    pub(super) grace: Duration,
}

/// Generates a random farm plan with all kinds of faults.
pub(super) fn farm(seed: u64) -> Plan {
    let plan = Plan::draw(seed);
    let mut rng = SimRng::new(seed ^ 0xfa12_4a12_fa12_4a12);
    let count = 1 + rng.pick(2);
    let mut programs = masters(count, 0);
    let discovering = rng.one_of(&[0, 0, 30]);
    for nth in 0..count.max(1 + rng.pick(5)) {
        let home = nth % count;
        let masters = if rng.chance(discovering) {
            Vec::new()
        } else if rng.chance(50) {
            (0..count).map(|other| (home + other) % count).collect()
        } else {
            vec![home]
        };
        programs.push(SimProgram::Worker { home, masters, slots: 1 + rng.pick(4) as u32, relief: false });
    }
    programs.extend((0..rng.pick(3)).map(|nth| SimProgram::ThirdPartyWorker { home: nth % count }));
    programs.extend((0..1 + rng.pick(3)).map(|nth| SimProgram::JobClient { home: nth % count }));
    Plan {
        programs,
        masters: count,
        safety: plan.safety.clamp(MIN_SAFETY_PHASE, MIN_SAFETY_PHASE * 4),
        fault_every: plan.fault_every.max(MIN_FAULT_INTERVAL),
        // With several masters, some workers may end up at the wrong one. Restart them after the faults, so that each
        // returns to its home master.
        restarts_workers: count > 1,
        jobs: random_jobs(plan.timeout, &mut rng),
        ..plan
    }
}

/// Generates random job parameters. Some jobs run longer than the connection timeout.
pub(super) fn random_jobs(timeout: Duration, rng: &mut SimRng) -> JobPlan {
    let ms = Duration::from_millis;
    let max_run = rng.duration(ms(5), timeout * 3);
    JobPlan {
        count: 1 + rng.pick(12),
        controls_jobs: rng.chance(60),
        min_run: ms(0),
        max_run,
        failure_percent: rng.one_of(&[0, 20, 60]),
        timeout: rng.duration(max_run / 2, max_run * 4).max(ms(10)),
        retry_delay: rng.duration(ms(0), ms(1000)),
        grace: rng.duration(ms(0), timeout * 2),
        ..JobPlan::default()
    }
}

/// Generates a plan with one master, two workers, and brief network partitions between them.
pub(super) fn cuts(seed: u64, injected: Planted) -> Plan {
    let mut rng = SimRng::new(seed ^ 0xc075_c075_c075_c075);
    let ms = Duration::from_millis;
    // Use the default timing, similar values, or occasionally a timeout shorter than the worst-case response time.
    let (timeout, interval) = match rng.pick(4) {
        0 => (ms(6000), ms(2000)),
        1 => (rng.duration(ms(200), ms(3000)), ms(100)),
        _ => {
            let timeout = rng.duration(ms(3000), ms(20_000));
            (timeout, timeout * rng.between(5, 95) as u32 / 100)
        }
    };
    let delay_min = rng.duration(ms(0), ms(25));
    let longest = match injected {
        Planted::LongCuts => timeout * 2 + ms(5000),
        _ => timeout - Duration::from_micros(1),
    };
    // Leave enough time for a node to recover, even if it detected the previous partition late.
    let pause = timeout + interval + ms(3000);
    let slots = [1 + rng.pick(2), 1 + rng.pick(2)];
    let worker = |slots| SimProgram::Worker { home: 0, masters: vec![0], slots: slots as u32, relief: false };
    Plan {
        interval,
        timeout,
        delay_min,
        delay_max: delay_min + rng.duration(ms(0), ms(100)),
        skew: 0,
        loss: 0,
        doubled: 0,
        programs: masters(1, 0)
            .into_iter()
            .chain(slots.map(worker))
            .chain([SimProgram::JobClient { home: 0 }])
            .collect(),
        masters: 1,
        faults: FaultPlan::Cuts { times: CUTS, longest, pause },
        first_fault: pause * 2,
        sync_time: ms(10),
        jobs: JobPlan {
            // Submit enough jobs to keep some running throughout. A job takes about as long as one partition plus its
            // recovery period: two timeouts and a few seconds.
            count: slots.iter().sum::<usize>() * CUTS as usize,
            min_run: timeout / 2,
            max_run: timeout * 3 + ms(6000),
            timeout: timeout * 100 + ms(100_000),
            grace: timeout,
            ..JobPlan::default()
        },
        ..Plan::draw(seed)
    }
}

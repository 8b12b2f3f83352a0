//! Checks that borrowing never hurts: **a batch that succeeds on its own farm also succeeds with any lenders, and takes
//! at most 1.1 times as long plus 2 s.**
//!
//! A seed determines a batch of commands, a farm, and up to five lenders with a [`LenderDefect`] each. The batch runs
//! twice on complete nodes with default settings: once as local jobs, and once with borrowing. An outage may hit a
//! lender while it holds a job that the borrower must assume has started. The time limit is then extended by the time
//! to detect the outage and to rerun the job.
//!
//! Each seed also generates a case in which the lenders isolate their guests, and may be slow or starved. In that case
//! outages do not extend the time limit. If the jobs differ in length, it is extended by the duration of the longest.

mod trial;

use std::time::Duration;

use trial::BorrowingTrial;

use crate::rng::SimRng;
use crate::scale::ClusterSize;
use crate::tests::seeds;

const SECOND: Duration = Duration::from_secs(1);

/// The maximum time until a borrower gives up on a job whose lender or worker is unresponsive: the link timeout plus
/// the time allowed for reconnecting.
const LOSS_DETECTION_TIME: Duration = Duration::from_secs(6 + 10);

/// A permanent defect of a lender's workers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LenderDefect {
    None,
    /// Each command exits immediately with this code.
    LacksSoftware(u8),
    FullDisk,
    /// Fetching the inputs of each job takes this long.
    SlowLink(Duration),
    /// Commands are slowed down by this factor.
    Slow(u32),
}

const STARVED: LenderDefect = LenderDefect::Slow(1000);

/// A failure that hits a lender during the batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LenderOutage {
    /// The lender's connections break.
    DropsConnections,
    /// The lender is cut off from the borrower for this long.
    Cut(Duration),
    /// The lender shuts down cleanly, and is back within two seconds.
    Restarts,
    /// The lender and its workers lose power for this long.
    LosesPower(Duration),
}

#[derive(Debug)]
struct BorrowingCase {
    seed: u64,
    size: ClusterSize,
    /// How long each command takes.
    jobs: Vec<Duration>,
    /// Whether the jobs are submitted with a batch name.
    is_named: bool,
    /// Whether the lenders are neighbours that run commands in a sandbox without network access.
    is_isolated: bool,
    /// The defect of each master. The batch is submitted to the first master.
    defects: Vec<LenderDefect>,
    /// The outages, each with its time after submission and the master that it hits.
    outages: Vec<(Duration, usize, LenderOutage)>,
}

impl BorrowingCase {
    fn random(seed: u64) -> BorrowingCase {
        let rng = &mut SimRng::new(seed);
        let size = ClusterSize { masters: 2 + rng.pick(5), workers: 1 + rng.pick(2), slots: rng.one_of(&[1, 2, 4]) };
        let own_slots = size.workers * size.slots as usize;
        let usual = rng.one_of(&[SECOND / 10, SECOND, SECOND * 5]);
        let count = 1 + rng.pick(own_slots * 10);
        let jobs = Vec::from_iter((0..count).map(|_| rng.duration(usual / 2, usual * 3 / 2)));
        let mut defects = vec![LenderDefect::None];
        let mut outages = Vec::new();
        for master in 1..size.masters {
            let lacks = LenderDefect::LacksSoftware(rng.one_of(&[1, 127]));
            let [slow, slower] = [3, 300].map(|most| LenderDefect::SlowLink(rng.duration(SECOND / 10, SECOND * most)));
            defects.push(rng.one_of(&[LenderDefect::None, lacks, lacks, LenderDefect::FullDisk, slow, slower]));
            if rng.chance(30) {
                let long = rng.duration(SECOND, SECOND * 60);
                let outage = rng.one_of(&[
                    LenderOutage::DropsConnections,
                    LenderOutage::Cut(long),
                    LenderOutage::Restarts,
                    LenderOutage::LosesPower(long),
                ]);
                let times = if outage == LenderOutage::DropsConnections { 5 } else { 1 };
                let latest = usual * count.div_ceil(own_slots) as u32;
                outages.extend((0..times).map(|_| (rng.duration(Duration::ZERO, latest), master, outage)));
            }
        }
        BorrowingCase { seed, size, jobs, is_named: rng.chance(70), is_isolated: false, defects, outages }
    }

    fn random_isolated(seed: u64) -> BorrowingCase {
        let mut case = BorrowingCase { is_isolated: true, ..BorrowingCase::random(seed) };
        let rng = &mut SimRng::new(!seed);
        for defect in &mut case.defects[1..] {
            *defect = rng.one_of(&[
                *defect,
                *defect,
                LenderDefect::None,
                LenderDefect::Slow(2),
                LenderDefect::Slow(10),
                STARVED,
            ]);
        }
        if rng.chance(70) {
            case.jobs = vec![case.jobs[0]; case.jobs.len()];
        }
        case
    }

    /// A case with 10 s jobs on a farm with four slots, and one neighbour that has this defect and isolates its guests.
    fn with_neighbour(count: usize, defect: LenderDefect) -> BorrowingCase {
        let size = ClusterSize { masters: 2, workers: 1, slots: 4 };
        let jobs = vec![SECOND * 10; count];
        BorrowingCase {
            seed: 1,
            size,
            jobs,
            is_named: true,
            is_isolated: true,
            defects: vec![LenderDefect::None, defect],
            outages: vec![],
        }
    }

    /// Runs the batch with and without borrowing, and fails if borrowing makes it too slow. Returns whether borrowing
    /// made it faster.
    fn check(&self) -> Result<bool, String> {
        let alone = BorrowingTrial::run(self, true)?.makespan;
        let helped = BorrowingTrial::run(self, false)?;
        let longest = self.jobs.iter().copied().max().unwrap_or_default();
        let allowed = if !self.is_isolated {
            helped.interrupted.map_or(alone, |at| alone.max(at + LOSS_DETECTION_TIME + longest) + longest)
        } else if self.jobs.iter().all(|duration| *duration == longest) {
            alone
        } else {
            alone + longest
        };
        if helped.makespan > allowed.mul_f64(1.1) + SECOND * 2 {
            return Err(format!("the batch took {alone:?} alone, and with help: {helped:?}"));
        }
        let loses_nothing =
            self.outages.iter().all(|(.., it)| matches!(it, LenderOutage::DropsConnections | LenderOutage::Restarts));
        // Fewer starts than jobs are acceptable if there were speculative attempts. They are not counted in `starts`,
        // and may finish a job before its attempt on the lender has started.
        let is_start_missing = helped.starts < self.jobs.len() && helped.speculated.is_zero();
        if loses_nothing && (helped.starts > self.jobs.len() || is_start_missing) {
            return Err(format!("{} commands were started {} times", self.jobs.len(), helped.starts));
        }
        Ok(helped.makespan < alone.mul_f64(0.9))
    }
}

/// Set `MUTIRAO_SIM_SEED` to run a single seed.
#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn help_never_hurts() {
    check_cases(8);
}

#[test]
#[ignore = "takes minutes without optimisation: .ci/run models"]
fn help_never_hurts_in_many_mixes() {
    check_cases(std::env::var("MUTIRAO_SIM_SEEDS").map_or(100, |text| text.parse().expect("a number of seeds")));
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn a_batch_does_not_wait_for_a_slow_starved_or_vanished_helper() {
    for defect in [LenderDefect::Slow(10), STARVED] {
        BorrowingCase::with_neighbour(8, defect).check().unwrap();
    }
    for (count, at) in [(8, 1), (8, 9), (16, 19)] {
        let outages = vec![(SECOND * at, 1, LenderOutage::LosesPower(SECOND * 60))];
        BorrowingCase { outages, ..BorrowingCase::with_neighbour(count, LenderDefect::None) }.check().unwrap();
    }
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn among_healthy_machines_speculation_takes_at_most_a_twentieth_of_ten_rounds() {
    let rng = &mut SimRng::new(1);
    for spread in [Duration::ZERO, SECOND * 5] {
        let mut case = BorrowingCase::with_neighbour(78, LenderDefect::None);
        case.jobs.fill_with(|| rng.duration(SECOND * 10 - spread, SECOND * 10 + spread));
        let figures = BorrowingTrial::run(&case, false).unwrap();
        assert!(figures.makespan < SECOND * 120 && figures.speculated * 20 <= case.jobs.iter().sum(), "{figures:?}");
    }
}

fn check_cases(count: u64) {
    let mut quicker = Vec::new();
    let mut broken = Vec::new();
    for case in seeds(count).flat_map(|seed| [BorrowingCase::random(seed), BorrowingCase::random_isolated(seed)]) {
        match case.check() {
            Ok(is_quicker) => quicker.push(is_quicker),
            Err(what) => broken.push(format!("MUTIRAO_SIM_SEED={}: {what}\n  {case:.2?}", case.seed)),
        }
    }
    assert!(broken.is_empty(), "{}", broken.join("\n"));
    assert!(quicker.iter().filter(|it| **it).count() >= quicker.len() / 4, "the helpers have hardly helped");
}

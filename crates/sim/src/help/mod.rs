//! The law of help: **a batch that succeeds on its own farm also succeeds with any helpers, and takes at most 1.1 times
//! as long plus 2 s.**
//!
//! A seed gives a batch of commands, a farm, and up to five helpers with a [`Flaw`] each. The batch runs twice on whole
//! nodes with the default settings: as local jobs, and with help. If a helper is interrupted while it has a job that may
//! have started, as far as the borrower knows, the time for noticing that and for repeating it is added to the limit.
//!
//! Each seed also gives a case in which the helpers isolate their guests, and may be slow or starved. There no
//! interruption is excused. The longest job is added to the limit only if the jobs differ in length.

mod trial;

use std::time::Duration;

use trial::Trial;

use crate::dice::Dice;
use crate::scale::Size;
use crate::tests::seeds;

const SECOND: Duration = Duration::from_secs(1);

/// The longest time until a borrower gives up a job whose lender or worker is silent: the timeout of the link,
/// and then the time for a new one.
const NOTICED_WITHIN: Duration = Duration::from_secs(6 + 10);

/// What is wrong with the workers of a helper all the time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Flaw {
    None,
    /// Each command exits at once with this code.
    LacksSoftware(u8),
    FullDisk,
    /// The inputs of each job take this long.
    SlowLink(Duration),
    /// Each command takes this many times as long.
    Slow(u32),
}

const STARVED: Flaw = Flaw::Slow(1000);

/// What happens to a helper during the batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mishap {
    /// The connections of its master break.
    Drops,
    /// It hears nothing of the borrower for this long.
    Cut(Duration),
    /// Its master stops in order, and is back within two seconds.
    Restarts,
    /// All its machines lose power for this long.
    Vanishes(Duration),
}

#[derive(Debug)]
struct Case {
    seed: u64,
    size: Size,
    /// How long each command takes.
    jobs: Vec<Duration>,
    /// Whether the jobs name their batch.
    is_named: bool,
    /// Whether the helpers are neighbours that run commands confined and without a network.
    is_isolated: bool,
    /// By master. The first master has the batch.
    flaws: Vec<Flaw>,
    /// Each with its time after the submission, and its master.
    mishaps: Vec<(Duration, usize, Mishap)>,
}

impl Case {
    fn draw(seed: u64) -> Case {
        let dice = &mut Dice::new(seed);
        let size = Size { masters: 2 + dice.pick(5), workers: 1 + dice.pick(2), slots: dice.one_of(&[1, 2, 4]) };
        let own_slots = size.workers * size.slots as usize;
        let usual = dice.one_of(&[SECOND / 10, SECOND, SECOND * 5]);
        let count = 1 + dice.pick(own_slots * 10);
        let jobs = Vec::from_iter((0..count).map(|_| dice.duration(usual / 2, usual * 3 / 2)));
        let mut flaws = vec![Flaw::None];
        let mut mishaps = Vec::new();
        for master in 1..size.masters {
            let lacks = Flaw::LacksSoftware(dice.one_of(&[1, 127]));
            let [slow, slower] = [3, 300].map(|most| Flaw::SlowLink(dice.duration(SECOND / 10, SECOND * most)));
            flaws.push(dice.one_of(&[Flaw::None, lacks, lacks, Flaw::FullDisk, slow, slower]));
            if dice.chance(30) {
                let long = dice.duration(SECOND, SECOND * 60);
                let mishap = dice.one_of(&[Mishap::Drops, Mishap::Cut(long), Mishap::Restarts, Mishap::Vanishes(long)]);
                let times = if mishap == Mishap::Drops { 5 } else { 1 };
                let latest = usual * count.div_ceil(own_slots) as u32;
                mishaps.extend((0..times).map(|_| (dice.duration(Duration::ZERO, latest), master, mishap)));
            }
        }
        Case { seed, size, jobs, is_named: dice.chance(70), is_isolated: false, flaws, mishaps }
    }

    fn draw_isolated(seed: u64) -> Case {
        let mut case = Case { is_isolated: true, ..Case::draw(seed) };
        let dice = &mut Dice::new(!seed);
        for flaw in &mut case.flaws[1..] {
            *flaw = dice.one_of(&[*flaw, *flaw, Flaw::None, Flaw::Slow(2), Flaw::Slow(10), STARVED]);
        }
        if dice.chance(70) {
            case.jobs = vec![case.jobs[0]; case.jobs.len()];
        }
        case
    }

    /// Jobs of 10 s on a farm with four slots, and one such helper that isolates them.
    fn with_neighbour(count: usize, flaw: Flaw) -> Case {
        let size = Size { masters: 2, workers: 1, slots: 4 };
        let jobs = vec![SECOND * 10; count];
        Case { seed: 1, size, jobs, is_named: true, is_isolated: true, flaws: vec![Flaw::None, flaw], mishaps: vec![] }
    }

    /// Returns whether help has made the batch quicker.
    fn check(&self) -> Result<bool, String> {
        let alone = Trial::run(self, true)?.makespan;
        let helped = Trial::run(self, false)?;
        let longest = self.jobs.iter().copied().max().unwrap_or_default();
        let excused = if !self.is_isolated {
            helped.interrupted.map_or(alone, |at| alone.max(at + NOTICED_WITHIN + longest) + longest)
        } else if self.jobs.iter().all(|takes| *takes == longest) {
            alone
        } else {
            alone + longest
        };
        if helped.makespan > excused.mul_f64(1.1) + SECOND * 2 {
            return Err(format!("the batch took {alone:?} alone, and with help: {helped:?}"));
        }
        let loses_nothing = self.mishaps.iter().all(|(.., it)| matches!(it, Mishap::Drops | Mishap::Restarts));
        // A speculative attempt may finish a job whose guest has never begun.
        let is_start_missing = helped.starts < self.jobs.len() && helped.speculated.is_zero();
        if loses_nothing && (helped.starts > self.jobs.len() || is_start_missing) {
            return Err(format!("{} commands were started {} times", self.jobs.len(), helped.starts));
        }
        Ok(helped.makespan < alone.mul_f64(0.9))
    }
}

/// Takes `MUTIRAO_SIM_SEED`.
#[test]
#[ignore = "slow without optimisation"]
fn help_never_hurts() {
    check_cases(8);
}

#[test]
#[ignore = "takes minutes without optimisation"]
fn help_never_hurts_in_many_mixes() {
    check_cases(std::env::var("MUTIRAO_SIM_SEEDS").map_or(100, |text| text.parse().expect("a number of seeds")));
}

#[test]
#[ignore = "slow without optimisation"]
fn a_batch_does_not_wait_for_a_slow_starved_or_vanished_helper() {
    for flaw in [Flaw::Slow(10), STARVED] {
        Case::with_neighbour(8, flaw).check().unwrap();
    }
    for (count, at) in [(8, 1), (8, 9), (16, 19)] {
        let mishaps = vec![(SECOND * at, 1, Mishap::Vanishes(SECOND * 60))];
        Case { mishaps, ..Case::with_neighbour(count, Flaw::None) }.check().unwrap();
    }
}

#[test]
#[ignore = "slow without optimisation"]
fn among_healthy_machines_speculation_takes_at_most_a_twentieth_of_ten_rounds() {
    let dice = &mut Dice::new(1);
    for spread in [Duration::ZERO, SECOND * 5] {
        let mut case = Case::with_neighbour(78, Flaw::None);
        case.jobs.fill_with(|| dice.duration(SECOND * 10 - spread, SECOND * 10 + spread));
        let figures = Trial::run(&case, false).unwrap();
        assert!(figures.makespan < SECOND * 120 && figures.speculated * 20 <= case.jobs.iter().sum(), "{figures:?}");
    }
}

fn check_cases(count: u64) {
    let mut quicker = Vec::new();
    let mut broken = Vec::new();
    for case in seeds(count).flat_map(|seed| [Case::draw(seed), Case::draw_isolated(seed)]) {
        match case.check() {
            Ok(is_quicker) => quicker.push(is_quicker),
            Err(what) => broken.push(format!("MUTIRAO_SIM_SEED={}: {what}\n  {case:.2?}", case.seed)),
        }
    }
    assert!(broken.is_empty(), "{}", broken.join("\n"));
    assert!(quicker.iter().filter(|it| **it).count() >= quicker.len() / 4, "the helpers have hardly helped");
}

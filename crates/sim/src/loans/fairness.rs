//! Checks fairness: borrowers that stay saturated for a long time share a lender's workers.
//!
//! A *turn* is the time for which one borrower keeps a worker before the next borrower gets it.
//!
//! Only the time during which all borrowers are saturated is counted. Over [`ROUNDS`] turns per borrower, each must get
//! at least a quarter of the worker time of any other.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_wire::time::{Time, micros};

use crate::Tally;
use crate::context::InvariantResult;
use crate::network::HostId;
use crate::oracle::{Oracle, WorldView};

/// The number of turns per borrower needed before fairness is checked.
const ROUNDS: u32 = 3;

/// Extra time allowed per turn, for a free worker to wait until the next borrower asks for it. It is three times the
/// maximum delay between borrow requests.
const TURN_MARGIN: Duration = Duration::from_secs(30);

/// The highest allowed ratio between the worker times of two borrowers.
const MAX_RATIO: u64 = 4;

/// Accumulates the worker time of each borrower, and checks that the shares are fair.
#[derive(Default)]
pub(crate) struct FairnessOracle {
    /// How long a loan lasts before the next borrower gets the worker.
    turn: Duration,
    last: Time,
    /// Since when all borrowers have been saturated.
    since: Option<Time>,
    /// The time measured so far, during which all borrowers were saturated. It excludes the first turns.
    measured: Duration,
    /// The worker time of each borrower, in microseconds.
    worker_time: BTreeMap<HostId, u64>,
}

impl Oracle for FairnessOracle {
    /// Takes samples during the safety phase, and checks the shares afterwards.
    fn check_periodically(&mut self, world: &WorldView<'_>) -> Result<Vec<String>, String> {
        if world.faults_stopped_at.is_some() {
            return self.check().map(|()| Vec::new());
        }
        let borrower = |host: HostId| {
            let Some(node) = world.machines[host].node() else { return (host, false, 0) };
            (host, node.load().load.saturated, node.loan_counts().1)
        };
        let all: Vec<(HostId, bool, u64)> = (1..world.plan.masters).map(borrower).collect();
        self.sample(world.now, &all);
        Ok(Vec::new())
    }

    fn add_stats(&self, stats: &mut Tally) {
        stats.feasts = u64::from(self.has_enough_data());
    }
}

impl FairnessOracle {
    /// Creates the oracle for loans with this lease duration.
    pub(crate) fn new(lease: Duration) -> FairnessOracle {
        FairnessOracle { turn: (lease * 2).max(Duration::from_secs(10)), ..FairnessOracle::default() }
    }

    /// Records a sample: for each borrower, whether it is saturated and how many workers it has borrowed.
    fn sample(&mut self, now: Time, borrowers: &[(HostId, bool, u64)]) {
        let passed = now.since(self.last);
        self.last = now;
        if !borrowers.iter().all(|(_, saturated, _)| *saturated) {
            self.since = None;
            return;
        }
        let since = *self.since.get_or_insert(now);
        // Skip the warm-up period, in which the first borrower may hold the workers for a full turn and the others may
        // have to ask twice.
        if now.since(since) < self.turn * 2 + Duration::from_secs(60) {
            return;
        }
        self.measured += passed;
        for (host, _, workers) in borrowers {
            *self.worker_time.entry(*host).or_default() += workers * micros(passed);
        }
    }

    /// Whether the measurement has run long enough to judge fairness.
    fn has_enough_data(&self) -> bool {
        let borrowers = u32::try_from(self.worker_time.len()).unwrap_or(u32::MAX);
        !self.worker_time.is_empty() && self.measured >= (self.turn + TURN_MARGIN) * borrowers * ROUNDS
    }

    /// Checks that no borrower's share of worker time is unfairly small.
    fn check(&self) -> InvariantResult {
        let (Some(least), Some(most)) = (self.worker_time.values().min(), self.worker_time.values().max()) else {
            return Ok(());
        };
        if self.has_enough_data() && *most > least * MAX_RATIO {
            return Err(format!(
                "unfair shares: while all borrowers were saturated for {:?}, their worker times were {:?} us",
                self.measured, self.worker_time
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn none_has_less_than_a_quarter_of_what_another_has() {
        let measured = |mine: u64, yours: u64| {
            let mut fairness = FairnessOracle::new(Duration::from_secs(5));
            for second in 0..400 {
                let now = Time::ZERO + Duration::from_secs(second);
                fairness.sample(now, &[(1, true, mine), (2, true, yours)]);
            }
            assert!(fairness.has_enough_data());
            fairness.check()
        };
        assert!(measured(4, 1).is_ok() && measured(1, 4).is_ok());
        assert!(measured(5, 1).is_err() && measured(1, 0).is_err());
        let mut fairness = FairnessOracle::new(Duration::from_secs(5));
        fairness.sample(Time::ZERO + Duration::from_secs(300), &[(1, true, 3), (2, false, 0)]);
        assert!(!fairness.has_enough_data() && fairness.check().is_ok(), "one of them is not hungry");
    }
}

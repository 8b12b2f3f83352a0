//! Checks fairness: borrowers that are saturated for long share the workers of an owner.
//!
//! Only the time in which all of them are saturated is counted. Over [`ROUNDS`] turns of each borrower, none gets
//! less than a quarter of the worker time of another.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_wire::time::{Time, micros};

use crate::Tally;
use crate::context::Check;
use crate::network::Host;
use crate::oracle::{Oracle, View};

/// Turns of each borrower before the result is checked.
const ROUNDS: u32 = 3;

/// Additional time per turn, a generous estimate: three of the longest pauses between two requests, during which a
/// free worker waits for the next borrower.
const PAUSE: Duration = Duration::from_secs(30);

/// The highest allowed ratio between the worker times of two borrowers.
const FACTOR: u64 = 4;

/// The worker time of each borrower.
#[derive(Default)]
pub(crate) struct Fairness {
    /// How long a loan lasts before the next borrower gets the worker.
    turn: Duration,
    last: Time,
    /// Since when all borrowers have been saturated.
    since: Option<Time>,
    /// The counted time: all were saturated, and the first turns are over.
    hungry: Duration,
    /// The worker time of each borrower, in microseconds.
    had: SortedMap<Host, u64>,
}

impl Oracle for Fairness {
    /// Takes samples until the end of the first phase, and then checks the result.
    fn survey(&mut self, see: &View<'_>) -> Result<Vec<String>, String> {
        if see.calm.is_some() {
            return self.check().map(|()| Vec::new());
        }
        let borrower = |host: Host| {
            let Some(node) = see.machines[host].node() else { return (host, false, 0) };
            (host, node.load().load.saturated, node.loan_counts().1)
        };
        let all: Vec<(Host, bool, u64)> = (1..see.plan.masters).map(borrower).collect();
        self.sample(see.now, &all);
        Ok(Vec::new())
    }

    fn count(&self, tally: &mut Tally) {
        tally.feasts = u64::from(self.is_told());
    }
}

impl Fairness {
    /// `lease`: the lease of the loans.
    pub(crate) fn new(lease: Duration) -> Fairness {
        Fairness { turn: (lease * 2).max(Duration::from_secs(10)), ..Fairness::default() }
    }

    /// Records a sample: for each borrower, whether it is saturated, and how many workers of the owner it has.
    fn sample(&mut self, now: Time, borrowers: &[(Host, bool, u64)]) {
        let passed = now.since(self.last);
        self.last = now;
        if !borrowers.iter().all(|(_, saturated, _)| *saturated) {
            self.since = None;
            return;
        }
        let since = *self.since.get_or_insert(now);
        // Skip the first turns: the first borrower may use its turn, and the others may have to ask twice.
        if now.since(since) < self.turn * 2 + Duration::from_secs(60) {
            return;
        }
        self.hungry += passed;
        for (host, _, workers) in borrowers {
            *self.had.entry(*host).or_default() += workers * micros(passed);
        }
    }

    /// Whether enough time was counted for a check.
    fn is_told(&self) -> bool {
        let borrowers = u32::try_from(self.had.len()).unwrap_or(u32::MAX);
        !self.had.is_empty() && self.hungry >= (self.turn + PAUSE) * borrowers * ROUNDS
    }

    /// Checks that no borrower got too little.
    fn check(&self) -> Check {
        let (Some(least), Some(most)) = (self.had.values().min(), self.had.values().max()) else { return Ok(()) };
        if self.is_told() && *most > least * FACTOR {
            return Err(format!(
                "unfair shares: while all borrowers were saturated for {:?}, their worker times were {:?} us",
                self.hungry, self.had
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
            let mut fairness = Fairness::new(Duration::from_secs(5));
            for second in 0..400 {
                let now = Time::ZERO + Duration::from_secs(second);
                fairness.sample(now, &[(1, true, mine), (2, true, yours)]);
            }
            assert!(fairness.is_told());
            fairness.check()
        };
        assert!(measured(4, 1).is_ok() && measured(1, 4).is_ok());
        assert!(measured(5, 1).is_err() && measured(1, 0).is_err());
        let mut fairness = Fairness::new(Duration::from_secs(5));
        fairness.sample(Time::ZERO + Duration::from_secs(300), &[(1, true, 3), (2, false, 0)]);
        assert!(!fairness.is_told() && fairness.check().is_ok(), "one of them is not hungry");
    }
}

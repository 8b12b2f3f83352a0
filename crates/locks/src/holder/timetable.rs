//! Decides which tick of a schedule to run next. A tick is a scheduled time in Unix seconds, so all candidates compute
//! the same ticks, and ticks stay comparable if the schedule changes.
//!
//! The ledger, not the clock, makes sure that no tick runs twice. A tick is claimed before it runs, and it must be
//! later than all claimed ones. If the holder's clock is behind, ticks run late. If it is ahead, they run early, and
//! later holders wait until their clocks have caught up. The same happens after a clock is set back. The leading master
//! limits the wait to an hour: it refuses and drops claims that are further ahead of its own clock.

use super::MissedRunPolicy;
use super::schedule::TickSchedule;

/// Plans the next tick of a schedule whose lease this process holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TickPlanner {
    schedule: TickSchedule,
    missed: MissedRunPolicy,
    /// Last claimed tick; 0 if there is none.
    last: u64,
    /// Next tick.
    next: u64,
    /// The time at which `next` was chosen.
    planned_at: u64,
}

impl TickPlanner {
    /// Creates a planner. `last` is the last claimed tick, or 0 for a new schedule, which has no missed ticks. `unix`
    /// is the current time in Unix seconds.
    pub(super) fn new(schedule: TickSchedule, missed: MissedRunPolicy, last: u64, unix: u64) -> TickPlanner {
        let mut planner = TickPlanner { schedule, missed, last, next: 0, planned_at: unix };
        planner.plan_next(unix);
        planner
    }

    /// The tick to claim and run at this moment, if any. Must not be called while a tick is running.
    pub(super) fn due(&mut self, unix: u64) -> Option<u64> {
        if unix < self.planned_at {
            // The clock was set back, so plan again: an unclaimed tick may now come before `next`.
            self.plan_next(unix);
        }
        if unix < self.next {
            return None;
        }
        let current = self.schedule.latest_tick(unix);
        if current > self.next {
            // This process was suspended during some ticks.
            match self.missed {
                MissedRunPolicy::Run => {
                    self.next = current;
                    self.planned_at = unix;
                }
                MissedRunPolicy::Skip => {
                    self.next = self.schedule.next_tick(current);
                    self.planned_at = unix;
                    return None;
                }
            }
        }
        Some(self.next)
    }

    /// Records that a tick was claimed by this or another holder, and plans the next one. Must be called again when the
    /// tick's run has ended, so that ticks that passed during the run are taken into account.
    pub(super) fn on_claimed(&mut self, tick: u64, unix: u64) {
        self.last = self.last.max(tick);
        self.plan_next(unix);
    }

    /// Time of the next tick, in seconds since 1970.
    pub(super) fn next(&self) -> u64 {
        self.next
    }

    /// How far the last claimed tick is ahead of this clock, in seconds, if that is so far that a clock must be wrong.
    pub(super) fn ahead(&self, unix: u64) -> Option<u64> {
        self.last.checked_sub(unix).filter(|ahead| *ahead > self.schedule.tolerance())
    }

    /// Updates the last claimed tick from the answer to a lease renewal. The value falls when the leading master starts
    /// to ignore a claim that is far in the future, and rises when it honours that claim again.
    pub(super) fn on_renewed(&mut self, last: u64, unix: u64) {
        if last > self.last || (last < self.last && self.ahead(unix).is_some()) {
            self.last = last;
            self.plan_next(unix);
        }
    }

    fn plan_next(&mut self, unix: u64) {
        let current = self.schedule.latest_tick(unix);
        self.planned_at = unix;
        self.next = match self.missed {
            MissedRunPolicy::Run if self.last > 0 && self.last < current => current,
            _ => self.schedule.next_tick(current.max(self.last)),
        };
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_new_timetable_begins_with_the_next_tick() {
        for missed in [MissedRunPolicy::Run, MissedRunPolicy::Skip] {
            let mut planner = TickPlanner::new(TickSchedule::Every(60), missed, 0, 1000);
            assert_eq!(
                (planner.due(1000), planner.next(), planner.due(1019), planner.due(1020)),
                (None, 1020, None, Some(1020))
            );
            planner.on_claimed(1020, 1020);
            assert_eq!((planner.due(1079), planner.due(1080)), (None, Some(1080)));
        }
    }

    #[test]
    fn ticks_missed_during_a_failover_are_run_once_or_skipped() {
        let mut run = TickPlanner::new(TickSchedule::Every(60), MissedRunPolicy::Run, 600, 1000);
        assert_eq!(run.due(1000), Some(960), "several missed ones are one");
        run.on_claimed(960, 1000);
        assert_eq!((run.due(1001), run.due(1020)), (None, Some(1020)));
        let mut skip = TickPlanner::new(TickSchedule::Every(60), MissedRunPolicy::Skip, 600, 1000);
        assert_eq!((skip.due(1000), skip.due(1020)), (None, Some(1020)));
    }

    #[test]
    fn a_command_that_takes_longer_than_the_interval_delays_or_skips() {
        let mut run = TickPlanner::new(TickSchedule::Every(10), MissedRunPolicy::Run, 100, 100);
        run.on_claimed(110, 110);
        run.on_claimed(110, 135);
        assert_eq!(run.due(135), Some(130));
        let mut skip = TickPlanner::new(TickSchedule::Every(10), MissedRunPolicy::Skip, 100, 100);
        skip.on_claimed(110, 110);
        skip.on_claimed(110, 135);
        assert_eq!((skip.due(135), skip.due(140)), (None, Some(140)));
        assert_eq!(skip.due(155), None, "slept through");
        assert_eq!(skip.due(160), Some(160));
    }

    #[test]
    fn a_clock_that_was_ahead_makes_the_others_wait_and_changed_intervals_stay_comparable() {
        let mut planner = TickPlanner::new(TickSchedule::Every(60), MissedRunPolicy::Run, 6000, 1000);
        assert_eq!((planner.due(1000), planner.next(), planner.ahead(1000)), (None, 6060, Some(5000)));
        planner.on_renewed(6000, 1000);
        assert_eq!(planner.next(), 6060, "it still counts");
        planner.on_renewed(0, 1000);
        assert_eq!((planner.due(1000), planner.next()), (None, 1020), "it was found to be of a wrong clock");
        let mut planner = TickPlanner::new(TickSchedule::Every(7), MissedRunPolicy::Run, 960, 1000);
        assert_eq!(planner.due(1000), Some(994));
    }

    #[test]
    fn a_clock_that_is_set_back_delays_nothing_that_was_not_claimed() {
        for missed in [MissedRunPolicy::Run, MissedRunPolicy::Skip] {
            for last in [0, 960] {
                let mut planner = TickPlanner::new(TickSchedule::Every(60), missed, last, 90_000);
                assert_eq!((planner.due(1000), planner.next(), planner.due(1020)), (None, 1020, Some(1020)));
            }
        }
    }

    proptest! {
        /// For any clocks and holders: a due tick is later than all claimed ones, a multiple of the interval, and not
        /// in the future.
        #[test]
        fn no_tick_is_due_twice(
            every in 1..100u64,
            run in any::<bool>(),
            steps in proptest::collection::vec((0..2000u64, any::<bool>(), any::<bool>()), 1..60),
        ) {
            let missed = if run { MissedRunPolicy::Run } else { MissedRunPolicy::Skip };
            let mut last = 0;
            let mut planner = TickPlanner::new(TickSchedule::Every(every), missed, last, 0);
            for (unix, another, fails) in steps {
                if another {
                    planner = TickPlanner::new(TickSchedule::Every(every), missed, last, unix);
                }
                if let Some(tick) = planner.due(unix) {
                    prop_assert!(tick > last && tick % every == 0 && tick <= unix);
                    prop_assert_eq!(planner.due(unix), Some(tick), "until it is claimed");
                    if !fails {
                        last = tick;
                        planner.on_claimed(tick, unix);
                        prop_assert_eq!(planner.due(unix), None);
                    }
                } else {
                    prop_assert!(planner.next() > unix);
                }
            }
        }
    }
}

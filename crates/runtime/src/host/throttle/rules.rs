//! Shares out the CPU time that the machine's owner does not need: decides how many cores are free for guests, which
//! guests pause, and which are *starved* (have gone without CPU time for too long). Time is counted in samples, which
//! are a second apart. All amounts are in cores.
//!
//! On a saturated machine, the load does not show how much CPU the owner would use without the guests. Where process
//! priority does not protect the owner, a *trial* measures this: all guests are paused briefly, and then share the
//! capacity that stayed idle.

use std::collections::BTreeMap;

use mutirao_state_machine::RunId;

/// CPU usage below this many cores is treated as none.
const NEGLIGIBLE_CORES: f32 = 0.1;

/// A core still counts as free with this fraction in use, because a desktop is never completely idle.
const IDLE_TOLERANCE: f32 = 0.4;

/// A guest is starved after this many samples without CPU, plus a tenth of the samples in which it has run. A guest
/// that would lose more work is thus given longer.
const STARVATION_SAMPLES: u32 = 3;

/// The minimum number of samples between two trials, in which all guests are paused briefly to measure the owner's
/// load.
const TRIAL_INTERVAL: u32 = 3;

/// A paused guest runs for one in this many samples, so that it finishes even if it has nowhere else to go.
const TURN_INTERVAL: u32 = 30;

/// After a guest has been starved of CPU, no new guest takes its slot for this many samples.
const COOLDOWN_SAMPLES: u32 = 10;

/// The CPU usage since the previous sample.
pub(super) struct CpuSample {
    pub(super) cores: f32,
    pub(super) idle: f32,
    /// The cores used by programs other than this worker and its jobs.
    pub(super) others: f32,
    pub(super) guests: Vec<(RunId, CpuDemand)>,
}

#[derive(Clone, Copy, Default)]
pub(super) struct CpuDemand {
    pub(super) used: f32,
    /// The number of the guest's threads that run or wait for a core.
    pub(super) runnable: usize,
}

#[derive(Default)]
struct GuestCpuState {
    /// The cores that the guest would use, as measured when it last ran.
    wanted_cores: f32,
    /// For how many more samples the guest stays paused.
    pause_samples: u32,
    starved_samples: u32,
    served_samples: u32,
}

impl GuestCpuState {
    fn record_sample(&mut self, demand: CpuDemand, is_saturated: bool) {
        if self.pause_samples == 0 {
            self.wanted_cores = demand.used.max(demand.runnable as f32);
        }
        if self.pause_samples > 0 || is_saturated && demand.runnable > 0 && demand.used < NEGLIGIBLE_CORES {
            self.starved_samples += 1;
        } else {
            // Reduce the count gradually, because running for one sample does not make up for a long pause.
            self.starved_samples = self.starved_samples.min(self.starvation_limit()).saturating_sub(STARVATION_SAMPLES);
            self.served_samples += 1;
        }
        self.pause_samples = self.pause_samples.saturating_sub(1);
    }

    fn starvation_limit(&self) -> u32 {
        STARVATION_SAMPLES + self.served_samples / 10
    }
}

#[derive(Default)]
pub(super) struct ThrottleRules {
    /// The guests, oldest first.
    guests: BTreeMap<RunId, GuestCpuState>,
    others_before: f32,
    sleeping_before: u32,
    samples_until_trial: u32,
    /// After a guest has starved: the remaining samples of the cooldown, and the maximum number of guests during it.
    cooldown: Option<(u32, u32)>,
    /// The number of cores available to guests, or `None` if all are.
    pub(super) free_cores: Option<u32>,
}

impl ThrottleRules {
    /// Processes a sample. The callback `trial` pauses all guests briefly and returns the cores that stay idle. It
    /// returns `None` if that is unnecessary, because the guests' low process priority already protects the owner.
    pub(super) fn update(&mut self, sample: &CpuSample, trial: impl FnOnce() -> Option<f32>) {
        let tolerated = IDLE_TOLERANCE * sample.cores.min(1.0);
        let is_saturated = sample.idle < tolerated;
        let mut before = std::mem::take(&mut self.guests);
        for (run, demand) in &sample.guests {
            let mut guest = before.remove(run).unwrap_or_default();
            guest.record_sample(*demand, is_saturated);
            self.guests.insert(*run, guest);
        }

        // Short guests usually finish between two samples, and show only in the load.
        let worker_load = sample.cores - sample.idle - sample.others;
        let competes =
            self.guests.values().any(|guest| guest.pause_samples == 0 && guest.wanted_cores >= NEGLIGIBLE_CORES);
        let may_harm =
            is_saturated && competes && sample.others > NEGLIGIBLE_CORES && worker_load > sample.others / 20.0;
        self.samples_until_trial = self.samples_until_trial.saturating_sub(1);
        let trial_idle = if may_harm && self.samples_until_trial == 0 { trial() } else { None };
        if trial_idle.is_some() {
            self.samples_until_trial = TRIAL_INTERVAL;
        }
        self.distribute(trial_idle.unwrap_or(sample.idle) + tolerated, sample.cores, trial_idle.is_some());

        let starved = self.starved().count();
        self.cooldown = match starved {
            0 => self.cooldown.and_then(|(samples, guests)| Some((samples.checked_sub(1)?, guests))),
            _ => Some((COOLDOWN_SAMPLES, (self.guests.len() - starved) as u32)),
        };
        let sustained_load = sample.others.min(std::mem::replace(&mut self.others_before, sample.others));
        // The master counts a core for each guest, but a sleeping guest needs none, so report an extra free core for
        // each. Take the higher count of two samples, in case one guest has just ended and the next has not started.
        let sleeping = self.guests.values().filter(|guest| guest.wanted_cores < NEGLIGIBLE_CORES).count() as u32;
        let sleeping = sleeping.max(std::mem::replace(&mut self.sleeping_before, sleeping));
        let unused =
            (sustained_load > tolerated).then_some((sample.cores - sustained_load + tolerated) as u32 + sleeping);
        self.free_cores = unused.into_iter().chain(self.cooldown.map(|(_, guests)| guests)).min();
    }

    /// Distributes `spare` cores among the paused guests, or among all busy guests if `is_for_all`. Guests that do not
    /// fit are paused.
    fn distribute(&mut self, mut spare: f32, cores: f32, is_for_all: bool) {
        let is_owner_idle = spare >= cores;
        // A paused guest is occasionally allowed to run for one sample. Give all of them the same countdown, so that
        // they run together and disturb the owner only once.
        let pause =
            self.guests.values().map(|guest| guest.pause_samples).find(|pause| *pause > 0).unwrap_or(TURN_INTERVAL);
        for guest in self
            .guests
            .values_mut()
            .filter(|guest| guest.pause_samples > 0 || is_for_all && guest.wanted_cores >= NEGLIGIBLE_CORES)
        {
            if is_owner_idle || guest.wanted_cores <= spare {
                spare -= guest.wanted_cores;
                guest.pause_samples = 0;
            } else {
                guest.pause_samples = pause;
            }
        }
    }

    pub(super) fn is_paused(&self, run: RunId) -> bool {
        self.guests.get(&run).is_some_and(|guest| guest.pause_samples > 0)
    }

    pub(super) fn starved(&self) -> impl Iterator<Item = RunId> {
        self.guests.iter().filter(|(_, guest)| guest.starved_samples >= guest.starvation_limit()).map(|(run, _)| *run)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates one second on two cores. The owner wants `owner` cores, and `threads` has each guest's number of busy
    /// threads. Guests that do not yield get at least one core. Returns the cores that the owner gets.
    fn simulate_second(rules: &mut ThrottleRules, owner: f32, threads: &[usize], yields: bool) -> f32 {
        let runs = (0..).map(RunId).zip(threads);
        let running = Vec::from_iter(runs.map(|(run, threads)| (run, if rules.is_paused(run) { 0 } else { *threads })));
        let wanted = running.iter().map(|(_, threads)| *threads as f32).sum::<f32>();
        let worker_load = wanted.min((2.0 - owner).max(if yields { 0.02 } else { 1.0 }));
        let others = owner.min(2.0 - worker_load);
        let demand = |runnable| CpuDemand { used: worker_load * runnable as f32 / wanted.max(1.0), runnable };
        let guests = running.into_iter().map(|(run, threads)| (run, demand(threads))).collect();
        let sample = CpuSample { cores: 2.0, idle: 2.0 - worker_load - others, others, guests };
        rules.update(&sample, || (!yields).then_some(2.0 - owner));
        others
    }

    #[test]
    fn only_sustained_load_reduces_the_free_cores() {
        let mut rules = ThrottleRules::default();
        let free = [2.0, 0.2, 1.1, 1.1, 2.0, 2.0, 0.0].map(|owner| {
            simulate_second(&mut rules, owner, &[], true);
            rules.free_cores
        });
        assert_eq!(free, [None, None, None, Some(1), Some(1), Some(0), None]);
    }

    #[test]
    fn a_sleeping_guest_leaves_its_core_free() {
        let mut rules = ThrottleRules::default();
        let free = [&[][..], &[], &[0], &[0, 1], &[1], &[1]].map(|threads| {
            simulate_second(&mut rules, 1.0, threads, true);
            rules.free_cores
        });
        assert_eq!(free, [None, Some(1), Some(2), Some(2), Some(2), Some(1)]);
    }

    #[test]
    fn a_guest_starves_later_if_it_has_more_to_lose_and_never_while_it_sleeps() {
        for (worked, yields, expected) in [(0, true, 3), (0, false, 4), (600, true, 63), (600, false, 72)] {
            let mut rules = ThrottleRules::default();
            (0..worked).for_each(|_| _ = simulate_second(&mut rules, 0.0, &[0, 1], yields));
            let after = (1..999).find(|_| {
                simulate_second(&mut rules, 2.0, &[0, 1], yields);
                rules.starved().eq([RunId(1)])
            });
            assert_eq!(after, Some(expected));
        }
    }

    #[test]
    fn guests_that_do_not_yield_pause_as_far_as_needed_and_still_get_turns() {
        let mut rules = ThrottleRules::default();
        for (owner, paused) in [(1.0, [false, true]), (2.0, [true, true]), (0.0, [false, false])] {
            let got: f32 = (0..25).map(|_| simulate_second(&mut rules, owner, &[1, 1], false)).sum();
            assert!(got * 1.1 >= owner * 25.0, "{got} for {owner}");
            assert_eq!([0, 1].map(|run| rules.is_paused(RunId(run))), paused);
        }
        assert_eq!((0..300).filter(|_| simulate_second(&mut rules, 2.0, &[1, 1], false) < 2.0).count(), 10);
    }
}

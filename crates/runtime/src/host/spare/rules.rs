//! Decides how many cores are free, which guests pause, and which are starved. Its time is counted in looks, which are
//! a second apart. All amounts are in cores.
//!
//! On a full machine, the load does not show how much the owner would use without the guests. Where priority does not
//! protect the owner, a *trial* finds that out: all guests pause for a moment, and then get what has stayed idle.

use mutirao_sorted::SortedMap;
use mutirao_state_machine::RunId;

/// Less than this is almost no CPU.
const LITTLE: f32 = 0.1;

/// A core is free although this part of it is used, because a desktop is never quite idle.
const TOLERATED: f32 = 0.4;

/// A guest is starved after this many hungry looks, plus a tenth of those in which it has done work that would be lost.
const PATIENCE: u32 = 3;

/// The fewest looks from one trial to the next.
const TRIAL_EVERY: u32 = 3;

/// A paused guest runs for one of this many looks, so that it ends even if it has nowhere else to go.
const TURN_EVERY: u32 = 30;

/// For this many looks, no guest takes the place of a starved one.
const WARY_LOOKS: u32 = 10;

/// What has happened since the last look.
pub(super) struct Look {
    pub(super) cores: f32,
    pub(super) idle: f32,
    /// What programs other than this worker and its jobs have used.
    pub(super) others: f32,
    pub(super) guests: Vec<(RunId, Appetite)>,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Appetite {
    pub(super) used: f32,
    /// Its threads that run or wait for a core.
    pub(super) runnable: usize,
}

#[derive(Default)]
struct Guest {
    /// What it would use, as seen when it last ran.
    wants: f32,
    /// For how many more looks it pauses.
    pause: u32,
    hungry_looks: u32,
    fed_looks: u32,
}

impl Guest {
    fn note(&mut self, appetite: Appetite, is_full: bool) {
        if self.pause == 0 {
            self.wants = appetite.used.max(appetite.runnable as f32);
        }
        if self.pause > 0 || is_full && appetite.runnable > 0 && appetite.used < LITTLE {
            self.hungry_looks += 1;
        } else {
            // A single turn does not make up for a long pause.
            self.hungry_looks = self.hungry_looks.min(self.patience()).saturating_sub(PATIENCE);
            self.fed_looks += 1;
        }
        self.pause = self.pause.saturating_sub(1);
    }

    fn patience(&self) -> u32 {
        PATIENCE + self.fed_looks / 10
    }
}

#[derive(Default)]
pub(super) struct Rules {
    /// The oldest first.
    guests: SortedMap<RunId, Guest>,
    others_before: f32,
    resting_before: u32,
    looks_until_trial: u32,
    /// For how many more looks only so many guests are welcome.
    wary: Option<(u32, u32)>,
    /// `None` while the owner leaves all cores free.
    pub(super) free_cores: Option<u32>,
}

impl Rules {
    /// `trial` makes a trial and returns the idle cores, or `None` if priority protects the owner.
    pub(super) fn look(&mut self, look: &Look, trial: impl FnOnce() -> Option<f32>) {
        let tolerated = TOLERATED * look.cores.min(1.0);
        let is_full = look.idle < tolerated;
        let mut before = std::mem::take(&mut self.guests);
        for (run, appetite) in &look.guests {
            let mut guest = before.remove(run).unwrap_or_default();
            guest.note(*appetite, is_full);
            self.guests.insert(*run, guest);
        }

        // Short guests have mostly ended before a look, and show only in the load.
        let taken = look.cores - look.idle - look.others;
        let competes = self.guests.values().any(|guest| guest.pause == 0 && guest.wants >= LITTLE);
        let may_harm = is_full && competes && look.others > LITTLE && taken > look.others / 20.0;
        self.looks_until_trial = self.looks_until_trial.saturating_sub(1);
        let tried = if may_harm && self.looks_until_trial == 0 { trial() } else { None };
        if tried.is_some() {
            self.looks_until_trial = TRIAL_EVERY;
        }
        self.share(tried.unwrap_or(look.idle) + tolerated, look.cores, tried.is_some());

        let starved = self.starved().count();
        self.wary = match starved {
            0 => self.wary.and_then(|(looks, guests)| Some((looks.checked_sub(1)?, guests))),
            _ => Some((WARY_LOOKS, (self.guests.len() - starved) as u32)),
        };
        let lasting = look.others.min(std::mem::replace(&mut self.others_before, look.others));
        // The master counts a core for each guest, but one that only waits needs none. Two looks cover the gap between
        // such a guest and the next.
        let resting = self.guests.values().filter(|guest| guest.wants < LITTLE).count() as u32;
        let resting = resting.max(std::mem::replace(&mut self.resting_before, resting));
        let unused = (lasting > tolerated).then_some((look.cores - lasting + tolerated) as u32 + resting);
        self.free_cores = unused.into_iter().chain(self.wary.map(|(_, guests)| guests)).min();
    }

    /// Gives `room` to the paused guests, or after a trial to all. Those that do not fit pause.
    fn share(&mut self, mut room: f32, cores: f32, is_for_all: bool) {
        let is_owner_idle = room >= cores;
        // All have their turn together, so that the owner is disturbed only once.
        let pause = self.guests.values().map(|guest| guest.pause).find(|pause| *pause > 0).unwrap_or(TURN_EVERY);
        for guest in self.guests.values_mut().filter(|guest| guest.pause > 0 || is_for_all && guest.wants >= LITTLE) {
            if is_owner_idle || guest.wants <= room {
                room -= guest.wants;
                guest.pause = 0;
            } else {
                guest.pause = pause;
            }
        }
    }

    pub(super) fn is_paused(&self, run: RunId) -> bool {
        self.guests.get(&run).is_some_and(|guest| guest.pause > 0)
    }

    pub(super) fn starved(&self) -> impl Iterator<Item = RunId> {
        self.guests.iter().filter(|(_, guest)| guest.hungry_looks >= guest.patience()).map(|(run, _)| *run)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A second on two cores, of which the owner wants some, beside guests with so many busy threads. If these do not
    /// yield, they get at least one core. Returns what the owner gets.
    fn second(rules: &mut Rules, owner: f32, threads: &[usize], yields: bool) -> f32 {
        let runs = (0..).map(RunId).zip(threads);
        let running = Vec::from_iter(runs.map(|(run, threads)| (run, if rules.is_paused(run) { 0 } else { *threads })));
        let wanted = running.iter().map(|(_, threads)| *threads as f32).sum::<f32>();
        let taken = wanted.min((2.0 - owner).max(if yields { 0.02 } else { 1.0 }));
        let others = owner.min(2.0 - taken);
        let appetite = |runnable| Appetite { used: taken * runnable as f32 / wanted.max(1.0), runnable };
        let guests = running.into_iter().map(|(run, threads)| (run, appetite(threads))).collect();
        let look = Look { cores: 2.0, idle: 2.0 - taken - others, others, guests };
        rules.look(&look, || (!yields).then_some(2.0 - owner));
        others
    }

    #[test]
    fn only_lasting_load_takes_cores_from_the_offer() {
        let mut rules = Rules::default();
        let free = [2.0, 0.2, 1.1, 1.1, 2.0, 2.0, 0.0].map(|owner| {
            second(&mut rules, owner, &[], true);
            rules.free_cores
        });
        assert_eq!(free, [None, None, None, Some(1), Some(1), Some(0), None]);
    }

    #[test]
    fn a_guest_that_only_waits_leaves_its_core_on_offer() {
        let mut rules = Rules::default();
        let free = [&[][..], &[], &[0], &[0, 1], &[1], &[1]].map(|threads| {
            second(&mut rules, 1.0, threads, true);
            rules.free_cores
        });
        assert_eq!(free, [None, Some(1), Some(2), Some(2), Some(2), Some(1)]);
    }

    #[test]
    fn a_guest_starves_later_if_it_has_more_to_lose_and_never_while_it_sleeps() {
        for (worked, yields, expected) in [(0, true, 3), (0, false, 4), (600, true, 63), (600, false, 72)] {
            let mut rules = Rules::default();
            (0..worked).for_each(|_| _ = second(&mut rules, 0.0, &[0, 1], yields));
            let after = (1..999).find(|_| {
                second(&mut rules, 2.0, &[0, 1], yields);
                rules.starved().eq([RunId(1)])
            });
            assert_eq!(after, Some(expected));
        }
    }

    #[test]
    fn guests_that_do_not_yield_pause_as_far_as_needed_and_still_get_turns() {
        let mut rules = Rules::default();
        for (owner, paused) in [(1.0, [false, true]), (2.0, [true, true]), (0.0, [false, false])] {
            let got: f32 = (0..25).map(|_| second(&mut rules, owner, &[1, 1], false)).sum();
            assert!(got * 1.1 >= owner * 25.0, "{got} for {owner}");
            assert_eq!([0, 1].map(|run| rules.is_paused(RunId(run))), paused);
        }
        assert_eq!((0..300).filter(|_| second(&mut rules, 2.0, &[1, 1], false) < 2.0).count(), 10);
    }
}

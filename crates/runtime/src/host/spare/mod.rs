//! Keeps confined guests to the CPU time that the owner does not need. This file measures and acts, and `rules` decides.

mod rules;

use std::sync::Weak;
use std::thread;
use std::time::Duration;

use mutirao_core::CoreInput;
use mutirao_process::tree::Tree;
use mutirao_service::Report;
use mutirao_sorted::SortedMap;
use mutirao_state_machine::RunId;
use mutirao_wire::Attempt;
use mutirao_wire::guests::starvation;

use self::rules::{Appetite, Look, Rules};
use super::activity::{cpu_of, own_family, runnable_threads};
use super::cores::{Reading, has_own_share};
use crate::event_loop::mailbox::Post;

/// How long guests pause for a trial: two usual periods of a quota.
const TRIAL: Duration = Duration::from_millis(200);

/// Below this load in cores, it is not worth finding out whose it is.
const QUIET: f32 = 0.2;

/// The confined guests whose commands have started.
pub(super) type Confined = SortedMap<RunId, (Attempt, Weak<Tree>)>;

#[derive(Default)]
pub(super) struct SpareTime {
    rules: Rules,
    /// The counters of the last look: of the cores, of this worker with its jobs, and of each guest.
    reading: Option<Reading>,
    own_cpu: Duration,
    guest_cpu: SortedMap<RunId, Duration>,
    suspended: SortedMap<RunId, Weak<Tree>>,
}

impl SpareTime {
    /// Call it once a second. It may block for a [`TRIAL`].
    pub(super) fn look(&mut self, guests: &Confined, post: &Post) {
        let mut rules = std::mem::take(&mut self.rules);
        let free_before = rules.free_cores;
        match self.measure(guests) {
            Some(look) => rules.look(&look, || self.trial(guests)),
            None => rules = Rules::default(),
        }
        self.suspend(guests, |run| rules.is_paused(run));
        // The master must learn this first, or it would offer the slot of a starved guest again.
        let free = rules.free_cores;
        if free != free_before {
            post.run_on_loop(move |reactor| reactor.pass_core_input(CoreInput::FreeCores(free)));
        }
        rules.starved().for_each(|run| post.progress(starvation(guests[&run].0.clone())));
        self.rules = rules;
    }

    fn measure(&mut self, guests: &Confined) -> Option<Look> {
        let before = std::mem::replace(&mut self.reading, Reading::take())?;
        let reading = self.reading.as_ref()?;
        let rate = |now: Duration, then| now.saturating_sub(then).div_duration_f32(reading.at - before.at);
        let cores = reading.cores();
        let idle = reading.idle_since(&before);
        let mut others = 0.0;
        if cores - idle > QUIET || !guests.is_empty() {
            // After a quiet time, the first look may count too much as this worker's.
            let own = cpu_of(&own_family());
            others = cores - idle - rate(own, std::mem::replace(&mut self.own_cpu, own));
        }
        let cpu_before = std::mem::take(&mut self.guest_cpu);
        let appetites = guests.iter().map(|(run, (_, tree))| {
            let members = tree.upgrade().map(|tree| tree.members());
            let Some(members) = members else { return (*run, Appetite::default()) };
            let cpu = cpu_of(&members);
            self.guest_cpu.insert(*run, cpu);
            let used = cpu_before.get(run).map_or(0.0, |then| rate(cpu, *then));
            // Even its start runs at the lowest priority.
            (*run, Appetite { used, runnable: if members.is_empty() { 1 } else { runnable_threads(&members) } })
        });
        Some(Look { cores, idle, others, guests: appetites.collect() })
    }

    fn trial(&mut self, guests: &Confined) -> Option<f32> {
        if !has_own_share() {
            return None;
        }
        self.suspend(guests, |_| true);
        self.reading = Reading::take();
        thread::sleep(TRIAL);
        // This also keeps the idle time of the trial out of the next look.
        Some(self.measure(guests)?.idle)
    }

    /// Suspends the chosen guests, and lets all others go on. One that is being stopped may have a checkpoint to finish.
    fn suspend(&mut self, guests: &Confined, is_chosen: impl Fn(RunId) -> bool) {
        let chosen = guests.iter().filter(|(run, _)| is_chosen(**run)).map(|(run, (_, tree))| (*run, tree.clone()));
        let mut released = std::mem::replace(&mut self.suspended, chosen.collect());
        released.retain(|run, _| !self.suspended.contains_key(run));
        released.values().filter_map(Weak::upgrade).for_each(|tree| tree.suspend(false));
        // At each look, because a process that was just starting may have missed the signal.
        self.suspended.values().filter_map(Weak::upgrade).for_each(|tree| tree.suspend(true));
    }
}

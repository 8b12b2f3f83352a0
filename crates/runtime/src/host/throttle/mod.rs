//! Limits sandboxed guests to the CPU time that the machine's owner does not need. This file measures and acts, and
//! `rules` decides.

mod rules;

use std::collections::BTreeMap;
use std::sync::Weak;
use std::thread;
use std::time::Duration;

use mutirao_core::Input;
use mutirao_process::tree::ProcessTree;
use mutirao_service::Report;
use mutirao_state_machine::RunId;
use mutirao_wire::Attempt;
use mutirao_wire::guests::starvation_report;

use self::rules::{CpuDemand, CpuSample, ThrottleRules};
use super::activity::{own_process_tree, runnable_threads, total_cpu_time};
use super::cores::{CpuReading, has_cgroup_weight};
use crate::event_loop::mailbox::MailboxSender;

/// How long guests are paused to measure the load without them: two typical periods of a cgroup CPU quota.
const TRIAL_TIME: Duration = Duration::from_millis(200);

/// Below this total load, in cores, it is not worth attributing the load to processes.
const QUIET_CORES: f32 = 0.2;

/// The sandboxed guests whose commands have started.
pub(super) type SandboxedGuests = BTreeMap<RunId, (Attempt, Weak<ProcessTree>)>;

#[derive(Default)]
pub(super) struct GuestThrottle {
    rules: ThrottleRules,
    /// The counters at the last sample: of the cores, of this worker with its jobs, and of each guest.
    reading: Option<CpuReading>,
    own_cpu: Duration,
    guest_cpu: BTreeMap<RunId, Duration>,
    suspended: BTreeMap<RunId, Weak<ProcessTree>>,
}

impl GuestThrottle {
    /// Samples the load and throttles the guests. Call it once a second. It may block for a [`TRIAL_TIME`].
    pub(super) fn update(&mut self, guests: &SandboxedGuests, mailbox: &MailboxSender) {
        let mut rules = std::mem::take(&mut self.rules);
        let free_before = rules.free_cores;
        match self.measure(guests) {
            Some(sample) => rules.update(&sample, || self.trial(guests)),
            None => rules = ThrottleRules::default(),
        }
        self.suspend(guests, |run| rules.is_paused(run));
        // Report the free cores before giving up the guests that are starved of CPU. Otherwise the master would lend
        // their slots again at once.
        let free = rules.free_cores;
        if free != free_before {
            mailbox.notify_core(Input::FreeCores(free));
        }
        rules.starved().for_each(|run| mailbox.progress(starvation_report(guests[&run].0.clone())));
        self.rules = rules;
    }

    fn measure(&mut self, guests: &SandboxedGuests) -> Option<CpuSample> {
        let before = std::mem::replace(&mut self.reading, CpuReading::take())?;
        let reading = self.reading.as_ref()?;
        let rate = |now: Duration, then| now.saturating_sub(then).div_duration_f32(reading.at - before.at);
        let cores = reading.cores();
        let idle = reading.idle_since(&before);
        let mut others = 0.0;
        if cores - idle > QUIET_CORES || !guests.is_empty() {
            // `own_cpu` is not updated while the machine is quiet, so the first sample afterwards may attribute too
            // much CPU time to this worker.
            let own = total_cpu_time(&own_process_tree());
            others = cores - idle - rate(own, std::mem::replace(&mut self.own_cpu, own));
        }
        let cpu_before = std::mem::take(&mut self.guest_cpu);
        let demands = guests.iter().map(|(run, (_, tree))| {
            let members = tree.upgrade().map(|tree| tree.members());
            let Some(members) = members else { return (*run, CpuDemand::default()) };
            let cpu = total_cpu_time(&members);
            self.guest_cpu.insert(*run, cpu);
            let used = cpu_before.get(run).map_or(0.0, |then| rate(cpu, *then));
            // A guest that has no processes yet counts as one runnable thread. Its startup runs at the lowest priority
            // too, so it may already be waiting for a core.
            (*run, CpuDemand { used, runnable: if members.is_empty() { 1 } else { runnable_threads(&members) } })
        });
        Some(CpuSample { cores, idle, others, guests: demands.collect() })
    }

    fn trial(&mut self, guests: &SandboxedGuests) -> Option<f32> {
        if !has_cgroup_weight() {
            return None;
        }
        self.suspend(guests, |_| true);
        self.reading = CpuReading::take();
        thread::sleep(TRIAL_TIME);
        // Taking a full sample here also resets the baseline, so the time for which the guests were paused does not
        // count as idle in the next sample.
        Some(self.measure(guests)?.idle)
    }

    /// Suspends the chosen guests, and resumes all others. A guest that is being stopped must be left running, because
    /// it may have a checkpoint to finish.
    fn suspend(&mut self, guests: &SandboxedGuests, is_chosen: impl Fn(RunId) -> bool) {
        let chosen = guests.iter().filter(|(run, _)| is_chosen(**run)).map(|(run, (_, tree))| (*run, tree.clone()));
        let mut released = std::mem::replace(&mut self.suspended, chosen.collect());
        released.retain(|run, _| !self.suspended.contains_key(run));
        released.values().filter_map(Weak::upgrade).for_each(|tree| tree.suspend(false));
        // Suspend again at each sample, because a process that was just starting may have missed the signal.
        self.suspended.values().filter_map(Weak::upgrade).for_each(|tree| tree.suspend(true));
    }
}

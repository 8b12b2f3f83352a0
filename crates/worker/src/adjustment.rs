//! Changes to a running worker: new limits from the machine's owner, refusing or handing back jobs, and reactions to
//! stop signals.
//!
//! A *welcome* is a native master's answer to a native worker's ALIVE.

use std::time::Duration;

use mutirao_state_machine::{LogLevel, Output, RunId, StateMachine};
use mutirao_wire::Attempt;
use mutirao_wire::cause::Cause;
use mutirao_wire::needs::WorkerResources;
use mutirao_wire::time::Time;

use super::phases::WorkerMachine;

/// The grace period of a worker that must stop quickly. It is enough to deliver the finished results.
pub(super) const SHORT_GRACE: Duration = Duration::from_secs(2);

/// A change to the settings or state of a running worker.
#[derive(Clone, Debug)]
pub enum WorkerAdjustment {
    /// New resource limits. Running jobs continue, even if they exceed them. Only `memory`, `named`, `lend_slots`,
    /// `trusted_circles`, `are_gpus_detected` and `has_gpu_slots` are copied from `resources`.
    Limits { slots: u32, resources: Box<WorkerResources>, grace: Duration },
    /// A new measurement of the GPUs, by unit. If no count of `gpu` was declared, the worker offers all of them.
    Gpus(Vec<mutirao_wire::gpus::Gpu>),
    /// Whether the worker refuses new jobs. Unlike a drain, this has no deadline and can be undone.
    Closed(bool),
    /// Stop these runs. Their jobs are requeued, and the attempts do not count.
    HandBack(Vec<RunId>),
    /// New conditions under which the worker exits by itself.
    Lifetime(crate::LifetimeLimits),
    /// The free bytes on a disk that has become nearly full, or `None` once it has enough space again.
    LowDisk(Option<u64>),
    /// What the worker's caches hold now.
    Caches(Option<mutirao_wire::doctor::CacheSizes>),
    /// The worker has received SIGCONT, which Slurm sends to all processes before SIGTERM.
    SignalExpected,
    /// The worker has received a stop signal inside a Slurm allocation.
    Signalled,
}

impl WorkerMachine {
    /// Applies an adjustment, and notifies the master.
    pub fn adjust(&mut self, adjustment: WorkerAdjustment, now: Time) {
        let mut unwanted = Vec::new();
        match adjustment {
            WorkerAdjustment::Limits { slots, resources, grace } => {
                self.grace = grace;
                self.jobs.slots = slots;
                self.jobs.peak_slots = self.jobs.peak_slots.max(slots);
                if let Some(own) = &mut self.jobs.reservations.resources {
                    own.memory = resources.memory;
                    own.named = resources.named;
                    own.shell = resources.shell;
                    own.lend_slots = resources.lend_slots;
                    own.trusted_circles = resources.trusted_circles;
                    own.are_gpus_detected = resources.are_gpus_detected;
                    own.has_gpu_slots = resources.has_gpu_slots;
                }
                self.jobs.reservations.update_gpus();
                // The caller re-evaluates the lending policy after this change. Suspend eviction until then, or a block
                // from the old policy could evict jobs that only the new policy applies to.
                if let Some(lending_block) = &mut self.lending_block {
                    lending_block.evicts = false;
                }
                // Return the runs that are still waiting for resources to the master, because they may never fit under
                // the new limits.
                unwanted = self.jobs.reservations.waiting();
            }
            WorkerAdjustment::Gpus(measured) => match self.on_gpus_measured(measured) {
                Some(displaced) => unwanted = displaced,
                // The next periodic ALIVE is early enough for values that are only displayed.
                None => return,
            },
            WorkerAdjustment::Closed(is_closed) if is_closed == self.is_closed => return,
            WorkerAdjustment::Closed(is_closed) => self.is_closed = is_closed,
            WorkerAdjustment::HandBack(runs) => unwanted = runs,
            WorkerAdjustment::Lifetime(ends) => self.set_lifetime(ends, now),
            WorkerAdjustment::LowDisk(free) => {
                self.jobs.reservations.resources.iter_mut().for_each(|own| own.low_disk = free)
            }
            WorkerAdjustment::Caches(sizes) => {
                self.jobs.reservations.resources.iter_mut().for_each(|own| own.caches = sizes)
            }
            WorkerAdjustment::SignalExpected => return self.expect_signal(now),
            WorkerAdjustment::Signalled => self.on_stop_signal(now),
        }
        self.announce_change(now);
        for run in unwanted {
            self.out.output(Output::StopRun { run });
            self.hand_back(run, Cause::HandedBack);
        }
        self.start_waiting_runs(now);
        self.tick(now);
    }

    /// Shortens the grace period of the current or next drain to at most `SHORT_GRACE`.
    pub fn shorten_grace(&mut self, now: Time) {
        self.grace = self.grace.min(SHORT_GRACE);
        self.draining = self.draining.map(|until| until.min(now + self.grace));
        self.tick(now);
    }

    /// Stops all jobs and discards their results, which no master would accept. The worker keeps trying to connect,
    /// because it may get a new token.
    pub fn on_revoked(&mut self, now: Time) {
        if self.jobs.holds_attempts() {
            self.out.log(LogLevel::Warn, "this worker's token was revoked, so it stops its jobs".to_owned());
        }
        self.stop_all();
        self.tick(now);
    }

    /// The attempts that a restart would lose: those that run, and those whose results are not acknowledged.
    pub fn held_attempts(&self) -> Vec<Attempt> {
        self.jobs.attempts()
    }
}

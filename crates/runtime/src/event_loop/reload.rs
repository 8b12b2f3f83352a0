//! Gives a running worker a new lending policy and new limits, and prepares a node for its restart.

use std::io;

use crossbeam_channel::Sender;
use mutirao_core::{Input, LifetimeLimits, WorkerAdjustment, WorkerExitReason};
use mutirao_service::Service;
use mutirao_service::gpus::GpuOffer;
use mutirao_state_machine::WorkerConfig;
use mutirao_wire::Attempt;

use super::controls::NodeControls;
use super::reactor::Reactor;
use crate::ProtocolConfig;

/// The settings of a worker that can change while it runs jobs.
pub struct WorkerReload {
    /// The worker's name, which it uses to acknowledge the machine owner's request to pause lending.
    pub name: String,
    /// Only the slots and the grace period are applied.
    pub worker: WorkerConfig,
    /// Only the resources, the GPU and lending policies and `max_stop_within` are applied.
    pub protocols: ProtocolConfig,
    /// The cache size limit, or `None` for the default.
    pub max_cache_bytes: Option<u64>,
    /// The shell service for commands started after the reload.
    pub shell: Option<Box<dyn Service>>,
    /// Whether all commands must now be sandboxed, so that running unsandboxed ones have to stop.
    pub begins_sandboxing: bool,
}

impl NodeControls {
    /// Returns once the settings apply. Fails if a thread cannot be started, or the node has ended.
    pub fn reload(&self, reload: WorkerReload) -> io::Result<()> {
        self.0.query(move |reactor| reactor.reload(reload)).map_err(io::Error::other)?
    }

    /// Sets whether a worker refuses new jobs.
    pub fn set_closed(&self, is_closed: bool) {
        self.0.run_on_loop(move |reactor| reactor.adjust(WorkerAdjustment::Closed(is_closed)));
    }

    /// Sets the limits at which a worker exits by itself.
    pub fn set_lifetime_limits(&self, limits: LifetimeLimits) {
        self.0.run_on_loop(move |reactor| {
            reactor.shutdown.is_in_allocation = limits.is_in_allocation;
            reactor.adjust(WorkerAdjustment::Lifetime(limits));
        });
    }

    /// Registers a channel that receives the reason if the worker exits by itself. The channel must have spare
    /// capacity.
    pub fn on_exit(&self, listener: Sender<WorkerExitReason>) {
        self.0.run_on_loop(move |reactor| reactor.shutdown.on_exit = Some(listener));
    }

    /// Tells a worker in an allocation that its jobs may be about to get SIGTERM.
    pub fn expect_signal(&self) {
        self.0.run_on_loop(|reactor| reactor.adjust(WorkerAdjustment::SignalExpected));
    }

    /// The attempts that a restart of this worker would lose. Blocks until the next loop iteration.
    pub fn held_attempts(&self) -> Vec<Attempt> {
        self.0.inspect(|node, _| node.held_attempts()).unwrap_or_default()
    }

    /// Whether shutdown has begun. Blocks until the next loop iteration.
    pub fn is_stopping(&self) -> bool {
        self.0.query(|reactor| reactor.shutdown.has_begun()).unwrap_or(true)
    }

    /// Makes the node stop without waiting for running jobs. They still get time to save checkpoints.
    pub fn skip_grace_period(&self) {
        self.0.notify_core(Input::SkipGracePeriod);
    }
}

impl Reactor {
    pub(super) fn adjust(&mut self, adjustment: WorkerAdjustment) {
        self.pass_input(Input::Adjust(Box::new(adjustment)));
    }

    fn reload(&mut self, reload: WorkerReload) -> io::Result<()> {
        let ProtocolConfig { mut resources, lending_policy: policy, gpu_policy, max_stop_within, .. } =
            reload.protocols;
        let WorkerConfig { slots, grace, .. } = reload.worker;
        if let Some(policy) = policy {
            self.work.enforcer.insert(policy.enforce(&reload.name, &self.scheduler.mailbox)?).monitor_guests();
        }
        let gpu_offer = GpuOffer::new(gpu_policy, &resources);
        if gpu_offer.is_none() {
            // Otherwise the last measurement of cards that are no longer declared would offer them as detected.
            self.adjust(WorkerAdjustment::Gpus(Vec::new()));
        }
        self.work.gpus.set_offer(gpu_offer, &self.scheduler.mailbox)?;
        self.files.set_limits(reload.max_cache_bytes, max_stop_within);
        self.shutdown.set_grace(grace);
        if resources.memory == 0 {
            resources.memory = mutirao_service::usable_memory();
        }
        if let Some((services, shell)) = self.work.services.as_mut().zip(reload.shell) {
            let plain_commands = services.replace_shell(shell);
            if reload.begins_sandboxing {
                self.adjust(WorkerAdjustment::HandBack(plain_commands));
            }
        }
        self.adjust(WorkerAdjustment::Limits { slots, resources: Box::new(resources), grace });
        Ok(())
    }
}

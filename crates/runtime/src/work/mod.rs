//! Runs a worker's services and app instances, and passes on their output.

pub mod instances;
mod listeners;
pub(crate) mod run_output;
pub(crate) mod services;
pub(crate) mod session;

use std::sync::Arc;
use std::time::Duration;
use std::{io, mem};

use mutirao_core::{CoreView, Input};
use mutirao_service::{Services, ServicesAtRest};
use mutirao_state_machine::{Outcome, Run, RunId};
use mutirao_wire::cause::Cause;

use self::instances::{InstanceProcesses, Launcher};
use self::run_output::RunOutput;
use self::services::OpenCalls;
use crate::event_loop::driver::CoreDriver;
use crate::event_loop::mailbox::MailboxSender;
use crate::host::gpus::GpuMonitor;
use crate::limits::SERVICES_DEADLINE;

/// The service runs and app instances that a node is executing.
pub(crate) struct Execution {
    /// `None` if this node runs no services.
    pub(crate) services: Option<Box<dyn Services>>,
    pub(crate) open_calls: OpenCalls,
    pub(crate) run_output: RunOutput,
    pub(crate) processes: InstanceProcesses,
    /// Applies the machine's lending policy. `None` if this node has none.
    pub(crate) enforcer: Option<crate::lending_policy::PolicyEnforcer>,
    pub(crate) gpus: GpuMonitor,
}

impl Execution {
    /// Starts the executor of services.
    pub(crate) fn start(
        services: Option<Box<dyn ServicesAtRest>>,
        launcher: Option<Launcher>,
        mailbox: &MailboxSender,
    ) -> io::Result<Execution> {
        Ok(Execution {
            services: services.map(|services| services.start(Arc::new(mailbox.clone()))).transpose()?,
            open_calls: OpenCalls::default(),
            run_output: RunOutput::default(),
            processes: InstanceProcesses::new(launcher),
            enforcer: None,
            gpus: GpuMonitor::default(),
        })
    }

    /// Lets the executor serve jobs without a thread. Each event with `token` needs a [`Services::collect_answers`].
    #[cfg(target_os = "linux")]
    pub(crate) fn watch_answers(&mut self, registry: &mio::Registry, token: mio::Token) -> io::Result<()> {
        let Some(source) = self.services.as_mut().and_then(|services| services.answer_source()) else { return Ok(()) };
        registry.register(&mut mio::unix::SourceFd(&source), token, mio::Interest::READABLE)
    }

    /// Tells the executor which resources the core has reserved for a run.
    pub(crate) fn grant_resources(&self, run: RunId, node: CoreView<'_>) {
        if let Some((services, grant)) = self.services.as_ref().zip(node.resource_grant(run)) {
            services.set_grant(run, grant);
        }
    }

    /// Starts a run. Returns its outcome if it finished synchronously.
    pub(crate) fn run(&self, run: Run, core: &mut CoreDriver) -> Option<Outcome> {
        match &self.services {
            Some(services) if run.attempt.is_none() && core.view().is_inner_call(run.run) => services.run_inner(run),
            // A run without an attempt is a call, and may return its outcome directly. A job may not, because its
            // completion may have to wait for its output and files.
            Some(services) if run.attempt.is_none() => return services.run_inline(run),
            Some(services) => services.run(run),
            None => {
                let detail =
                    "this node is not set up to run jobs or calls; send them to a master that has workers".to_owned();
                let outcome = Outcome::Failed { detail, result: None, retry: true, cause: Cause::Other };
                core.defer(Input::Finished { run: run.run, outcome });
            }
        }
        None
    }

    pub(crate) fn stop(&self, run: RunId) {
        if let Some(services) = &self.services {
            services.stop(run);
        }
    }

    /// Acknowledges a run's output up to the offset `through`, which allows the run to produce more.
    pub(crate) fn ack_output(&self, run: RunId, through: u64) {
        if let Some(services) = &self.services {
            services.taken(run, through);
        }
    }

    /// Stops all runs and instances, and waits for them to exit. Called after the event loop has stopped.
    pub(crate) fn finish(&mut self, is_graceful: bool) {
        if let Some(services) = self.services.take() {
            services.finish(if is_graceful { SERVICES_DEADLINE } else { Duration::ZERO });
        }
        mem::take(&mut self.processes).stop_all(is_graceful);
    }
}

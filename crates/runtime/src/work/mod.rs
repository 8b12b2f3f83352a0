//! What a worker runs: services, instances, and what they print.

pub mod instances;
mod listeners;
pub(crate) mod run_output;
pub(crate) mod services;
pub(crate) mod session;

use std::sync::Arc;
use std::time::Duration;
use std::{io, mem};

use mutirao_core::CoreView;
use mutirao_service::{Services, ServicesAtRest};
use mutirao_state_machine::{Input, Outcome, Run, RunId};

use self::instances::{Launcher, Processes};
use self::run_output::RunOutput;
use self::services::OpenCalls;
use crate::event_loop::driver::CoreDriver;
use crate::event_loop::mailbox::Post;
use crate::limits::SERVICES_DEADLINE;

/// The runs and instances of a node.
pub(crate) struct Work {
    /// `None` if this node runs no services.
    pub(crate) services: Option<Box<dyn Services>>,
    pub(crate) open_calls: OpenCalls,
    pub(crate) run_output: RunOutput,
    pub(crate) processes: Processes,
    /// `None` if this node follows no terms of its machine.
    pub(crate) warden: Option<crate::terms::Warden>,
}

impl Work {
    /// Starts the executor of services.
    pub(crate) fn start(
        services: Option<Box<dyn ServicesAtRest>>,
        launcher: Option<Launcher>,
        post: &Post,
    ) -> io::Result<Work> {
        Ok(Work {
            services: services.map(|services| services.start(Arc::new(post.clone()))).transpose()?,
            open_calls: OpenCalls::default(),
            run_output: RunOutput::default(),
            processes: Processes::new(launcher),
            warden: None,
        })
    }

    /// Tells the executor what the core has set aside for a run.
    pub(crate) fn allot(&self, run: RunId, node: CoreView<'_>) {
        if let Some((services, allotment)) = self.services.as_ref().zip(node.allotment(run)) {
            services.allot(run, allotment);
        }
    }

    /// Starts a run. Returns its outcome if it has ended at once.
    pub(crate) fn run(&self, run: Run, core: &mut CoreDriver) -> Option<Outcome> {
        match &self.services {
            Some(services) if run.attempt.is_none() && core.view().is_inner_call(run.run) => services.run_inner(run),
            // The end of a job may have to wait for its output and its files. That of a call has neither.
            Some(services) if run.attempt.is_none() => return services.run_at_once(run),
            Some(services) => services.run(run),
            None => {
                let detail = "this node was started without services".to_owned();
                let outcome = Outcome::Failed { detail, result: None, retry: true };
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

    /// Lets a run print more, because its readers have taken its output up to `through`.
    pub(crate) fn taken(&self, run: RunId, through: u64) {
        if let Some(services) = &self.services {
            services.taken(run, through);
        }
    }

    /// Ends all runs and instances, and waits for that. Called when the loop has ended.
    pub(crate) fn finish(&mut self, is_graceful: bool) {
        if let Some(services) = self.services.take() {
            services.finish(if is_graceful { SERVICES_DEADLINE } else { Duration::ZERO });
        }
        mem::take(&mut self.processes).stop_all(is_graceful);
    }
}

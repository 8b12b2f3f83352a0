//! Owns the core and its pending inputs. Every part of the reactor may read the core and defer inputs for it, but only
//! the modules `core_io` and `transfers` pass inputs to it.

use std::mem::take;

use mutirao_core::{Core, CoreView, Input, Startup};
use mutirao_os::wall_clock;
use mutirao_wire::Role;
use mutirao_wire::time::Time;

use crate::{ProtocolConfig, RunError, Settings, StorageConfig, random};

pub(crate) struct CoreDriver {
    pub(super) node: Core,
    /// Whether the core has postponed work, because more inputs of the same burst may follow.
    pub(super) is_in_burst: bool,
    /// The core's cached next deadline. Each input resets it to `None`.
    pub(super) deadline: Option<Time>,
    /// The number of heartbeats that sessions have answered by themselves, and that the core has not counted yet.
    pub(super) heartbeats: u64,
    /// Inputs deferred until the end of this loop iteration.
    pub(super) deferred: Vec<Input>,
    /// A log of the inputs passed to the core, for tests.
    #[cfg(test)]
    pub(crate) inputs_seen: Vec<Input>,
}

/// Builds the core's startup data from the settings. `has_launcher` says whether this process can start instances.
pub(super) fn startup(
    settings: &mut Settings,
    storage: &StorageConfig,
    protocols: &mut ProtocolConfig,
    has_launcher: bool,
) -> Result<Startup, RunError> {
    let Settings { boot, seed, .. } = *settings;
    let mut startup = Startup::new(settings.config.clone(), settings.identity.clone(), boot, seed)?;
    startup.jobs = take(&mut settings.stored);
    startup.restore_history = storage.restore_history;
    startup.stop_grace = settings.stop_grace;
    startup.default_copies = storage.replicas;
    if let Some(stored) = settings.stored_group.take() {
        startup.group(take(&mut settings.agreement), stored, settings.entropy, seed.rotate_left(32));
    }
    if let Some(loans) = settings.loans.take() {
        startup.loans(loans, boot, seed.rotate_left(16));
    }
    startup.slots = Some(take(&mut protocols.slots));
    if settings.config.role == Role::Worker {
        if has_launcher {
            startup.instance_session = Some(crate::work::session::begin(storage.dir.as_ref(), random()));
        }
        let mut resources = take(&mut protocols.resources);
        if resources.memory == 0 {
            resources.memory = mutirao_service::usable_memory();
        }
        resources.checkpoints = true;
        resources.raises = true;
        resources.series = true;
        resources.terms = protocols.lending_policy.is_some();
        resources.owners = protocols.lending_policy.as_ref().and_then(|policy| policy.owners.clone());
        resources.tag = protocols.tag.take().filter(|tag| !tag.is_empty());
        startup.resources = Some(resources);
        startup.fallback = protocols.fallback.take();
    }
    startup.is_lab = protocols.is_lab;
    startup.tag = protocols.tag.take();
    Ok(startup)
}

impl CoreDriver {
    pub(super) fn start(startup: Startup, now: Time) -> Result<CoreDriver, RunError> {
        Ok(CoreDriver {
            node: Core::start(startup, wall_clock(), now).map_err(|error| RunError::Group(error.into()))?,
            is_in_burst: false,
            deadline: None,
            heartbeats: 0,
            deferred: Vec::new(),
            #[cfg(test)]
            inputs_seen: Vec::new(),
        })
    }

    #[inline]
    pub(crate) fn view(&self) -> CoreView<'_> {
        self.node.view()
    }

    /// Defers an input until the end of this loop iteration. This is safe while another input's outputs are being
    /// executed.
    pub(crate) fn defer(&mut self, input: Input) {
        self.deferred.push(input);
    }

    /// Passes an input to the core immediately. Its outputs stay queued until the loop polls them.
    pub(crate) fn pass_now(&mut self, input: mutirao_core::Input, now: Time) {
        self.node.handle(input, now);
        self.deadline = None;
    }
}

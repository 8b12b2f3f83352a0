//! The core, with the inputs that are still owed to it. All parts may look at it and defer inputs. Only the event loop
//! passes inputs to it, in `core_io` and `transfers`.

use std::mem::take;

use mutirao_core::{Core, CoreView, Startup};
use mutirao_os::wall_clock;
use mutirao_state_machine::Input;
use mutirao_wire::Role;
use mutirao_wire::time::Time;

use crate::{Protocols, RunError, Settings, Storage, random};

pub(crate) struct CoreDriver {
    pub(super) node: Core,
    /// Whether the core has postponed work, because more inputs of the same burst may follow.
    pub(super) is_in_burst: bool,
    /// The core's next deadline; `None` after each input, until it is queried.
    pub(super) deadline: Option<Time>,
    /// Plain heartbeats that sessions have answered, and that the core has not counted yet.
    pub(super) heartbeats: u64,
    /// Inputs that wait for the end of the turn.
    pub(super) deferred: Vec<Input>,
    /// All inputs of the core.
    #[cfg(test)]
    pub(crate) heard: Vec<Input>,
}

/// Takes from the settings what the core starts with. `has_launcher`: whether this process can start instances.
pub(super) fn startup(
    settings: &mut Settings,
    storage: &Storage,
    protocols: &mut Protocols,
    has_launcher: bool,
) -> Result<Startup, RunError> {
    let Settings { boot, seed, .. } = *settings;
    let mut startup = Startup::new(settings.config.clone(), settings.identity.clone(), boot, seed)?;
    startup.jobs(take(&mut settings.stored));
    startup.lineage(storage.lineage);
    startup.stop_grace(settings.stop_grace);
    startup.default_copies(storage.copies);
    if let Some(stored) = settings.stored_group.take() {
        startup.group(take(&mut settings.agreement), stored, settings.entropy, seed.rotate_left(32));
    }
    if let Some(loans) = settings.loans.take() {
        startup.loans(loans, boot, seed.rotate_left(16));
    }
    startup.slots(take(&mut protocols.slots));
    if settings.config.role == Role::Worker {
        if has_launcher {
            startup.instances(crate::work::session::begin(storage.dir.as_ref(), random()));
        }
        let mut stock = take(&mut protocols.stock);
        if stock.memory == 0 {
            stock.memory = mutirao_service::usable_memory();
        }
        stock.checkpoints = true;
        stock.raises = true;
        stock.terms = protocols.terms.is_some();
        stock.owners = protocols.terms.as_ref().and_then(|terms| terms.owners.clone());
        stock.tag = protocols.tag.take().filter(|tag| !tag.is_empty());
        startup.stock(stock);
        startup.fallback(protocols.fallback.take());
    }
    startup.lab(protocols.is_lab);
    startup.tag(protocols.tag.take());
    Ok(startup)
}

impl CoreDriver {
    pub(super) fn start(startup: Startup, now: Time) -> Result<CoreDriver, RunError> {
        Ok(CoreDriver {
            node: Core::start(startup, wall_clock(), now).map_err(RunError::Group)?,
            is_in_burst: false,
            deadline: None,
            heartbeats: 0,
            deferred: Vec::new(),
            #[cfg(test)]
            heard: Vec::new(),
        })
    }

    #[inline]
    pub(crate) fn view(&self) -> CoreView<'_> {
        self.node.view()
    }

    /// Keeps an input for the end of the turn. That is safe even while the outputs of another input are carried out.
    pub(crate) fn defer(&mut self, input: Input) {
        self.deferred.push(input);
    }

    /// Passes an input at once. Its outputs wait until the loop takes them.
    pub(crate) fn tell(&mut self, input: mutirao_core::CoreInput, now: Time) {
        self.node.handle(input, now);
        self.deadline = None;
    }
}

//! Gives a running worker new terms and limits, and prepares a node for its restart.

use std::io;

use crossbeam_channel::{Sender, bounded};
use mutirao_core::{Adjustment, CoreInput, Ending, Ends};
use mutirao_service::Service;
use mutirao_state_machine::WorkerConfig;
use mutirao_wire::Attempt;

use super::controls::Controls;
use super::reactor::Reactor;
use crate::Protocols;

/// The settings of a worker that can change while it runs jobs.
pub struct Reload {
    /// How it calls itself when it answers a pause.
    pub name: String,
    /// Its slots and its grace period count.
    pub worker: WorkerConfig,
    /// The stock, the terms and `max_stop_within` count.
    pub protocols: Protocols,
    /// `None` for the default.
    pub max_cache_bytes: Option<u64>,
    /// Runs the commands that start from now on.
    pub shell: Option<Box<dyn Service>>,
    /// Whether all commands must now be confined, so that the running ones that are not have to stop.
    pub begins_to_confine: bool,
}

impl Controls {
    /// Returns when the settings apply. Fails if the system has no thread, or the node has ended.
    pub fn reload(&self, reload: Reload) -> io::Result<()> {
        let (tell, told) = bounded(1);
        self.0.run_on_loop(move |reactor| _ = tell.send(reactor.reload(reload)));
        told.recv().map_err(io::Error::other)?
    }

    /// Sets whether a worker refuses new jobs.
    pub fn set_closed(&self, is_closed: bool) {
        self.0.run_on_loop(move |reactor| reactor.adjust(Adjustment::Closed(is_closed)));
    }

    /// Sets when a worker ends by itself.
    pub fn set_ends(&self, ends: Ends) {
        self.0.run_on_loop(move |reactor| {
            reactor.shutdown.is_in_allocation = ends.is_in_allocation;
            reactor.adjust(Adjustment::Ends(ends));
        });
    }

    /// Has a worker say why it has ended, if it ends by itself. The channel must have room.
    pub fn on_ending(&self, listener: Sender<Ending>) {
        self.0.run_on_loop(move |reactor| reactor.shutdown.on_ending = Some(listener));
    }

    /// Tells a worker in an allocation that its jobs may be about to get SIGTERM.
    pub fn expect_signal(&self) {
        self.0.run_on_loop(|reactor| reactor.adjust(Adjustment::SignalExpected));
    }

    /// The attempts that a restart of this worker would lose. Waits for the next turn.
    pub fn held_attempts(&self) -> Vec<Attempt> {
        self.0.look(|node, _| node.held_attempts()).unwrap_or_default()
    }

    /// Whether the node was told to stop. Waits for the next turn.
    pub fn is_stopping(&self) -> bool {
        let (tell, told) = bounded(1);
        self.0.run_on_loop(move |reactor| _ = tell.send(reactor.shutdown.has_begun()));
        told.recv().unwrap_or(true)
    }

    /// Keeps the node from waiting for jobs when it stops. They still get their time to save checkpoints.
    pub fn hurry(&self) {
        self.0.run_on_loop(|reactor| reactor.pass_core_input(CoreInput::Hurry));
    }
}

impl Reactor {
    pub(super) fn adjust(&mut self, adjustment: Adjustment) {
        self.pass_core_input(CoreInput::Adjust(Box::new(adjustment)));
    }

    fn reload(&mut self, reload: Reload) -> io::Result<()> {
        let Protocols { mut stock, terms, max_stop_within, .. } = reload.protocols;
        let WorkerConfig { slots, grace, .. } = reload.worker;
        if let Some(terms) = terms {
            self.work.warden.insert(terms.enforce(&reload.name, &self.scheduler.post)?).guests_run();
        }
        self.files.set_limits(reload.max_cache_bytes, max_stop_within);
        self.shutdown.set_grace(grace);
        if stock.memory == 0 {
            stock.memory = mutirao_service::usable_memory();
        }
        if let Some((services, shell)) = self.work.services.as_mut().zip(reload.shell) {
            let plain_commands = services.replace_shell(shell);
            if reload.begins_to_confine {
                self.adjust(Adjustment::HandBack(plain_commands));
            }
        }
        self.adjust(Adjustment::Limits { slots, stock: Box::new(stock), grace });
        Ok(())
    }
}

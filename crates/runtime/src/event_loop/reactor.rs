//! The reactor, which owns all parts of a running node and drives them in each iteration ("turn") of the event loop.

use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use mio::Events;
use mutirao_core::Input;
use mutirao_os::wall_clock;
use mutirao_state_machine::Command;
use mutirao_state_machine::grace_policy::GracePolicy;
use mutirao_transfer::{TransferConfig, TransferState};
use mutirao_wire::time::Time;

use super::driver::{self, CoreDriver};
use super::mailbox::{LoopMessage, Stopper};
use super::observers::Observers;
use super::poller::Poller;
use super::scheduler::LoopScheduler;
use super::shutdown::Shutdown;
use super::timers::TimerOwner;
use super::tokens::{self, EventSource};
use crate::access::AccessControl;
use crate::dashboard::Dashboard;
use crate::datagrams::Datagrams;
use crate::disk::NodeStores;
use crate::limits::{CATCH_UP_ROUNDS, DATAGRAMS_PER_TURN, EVENTS_PER_TURN, MAILBOX_MESSAGES_PER_TURN, READ_BUFFER};
use crate::metrics::Metrics;
use crate::sockets::{Sockets, accept_gate};
use crate::web::Web;
use crate::web::queries::MasterQueries;
use crate::work::Execution;
use crate::{NodeLaunch, RunError, Stop, Watcher, random};

/// A node's core, together with its sockets, stores, timers and threads.
///
/// One turn of the loop waits for events, reads the clock once, reads sockets, fires timers, and writes.
pub(crate) struct Reactor {
    pub(crate) poller: Poller,
    pub(crate) scheduler: LoopScheduler,
    pub(crate) core: CoreDriver,
    pub(super) observers: Observers,
    pub(crate) work: Execution,
    pub(crate) sockets: Sockets,
    pub(super) datagrams: Datagrams,
    pub(crate) access: AccessControl,
    pub(crate) web: Web,
    pub(super) queries: MasterQueries,
    /// The dashboard, which exists only while it has viewers.
    pub(super) dashboard: Option<Box<Dashboard>>,
    pub(super) files: TransferState,
    pub(crate) disk: NodeStores,
    pub(super) metrics: Metrics,
    pub(crate) shutdown: Shutdown,
}

impl Reactor {
    /// Sets up a node. Its socket is already listening, but no requests are answered until `run` is called.
    pub(crate) fn new(launch: NodeLaunch) -> Result<Reactor, RunError> {
        let NodeLaunch { listener, mut settings, security, storage, mut protocols, launcher } = launch;
        settings.config.bind = listener.local_addr();
        settings.config.supervisor = settings.supervisor.as_ref().map(|supervisor| supervisor.address.clone());
        let max_accepted = accept_gate::reserve_descriptors(&settings);
        let poller = Poller::new()?;
        let mut scheduler = LoopScheduler::new(poller.mailbox.sender.clone());
        let logins = take(&mut protocols.neighbour_logins);
        let mut access = AccessControl::new(security.clone(), logins, storage.dir.clone(), &settings.config)?;
        access.batch_names.is_lab = protocols.is_lab;
        let transfer_config = TransferConfig {
            dir: storage.dir.clone(),
            is_encrypted: storage.is_encrypted,
            max_file_bytes: storage.max_file_bytes,
            max_cache_bytes: storage.max_cache_bytes,
            forward_port: protocols.forward_port,
            max_stop_within: protocols.max_stop_within,
            grace_policy: if protocols.is_lab { GracePolicy::Growing } else { GracePolicy::Strict },
        };
        let files = TransferState::new(transfer_config, &settings.config, Arc::new(scheduler.mailbox.clone()));

        let gpu_offer = mutirao_service::gpus::GpuOffer::new(protocols.gpu_policy, &protocols.resources);
        // Service programs start before the first measurement.
        gpu_offer.iter().for_each(mutirao_service::gpus::GpuOffer::apply_to_programs);
        let mut startup = driver::startup(&mut settings, &storage, &mut protocols, launcher.is_some())?;
        startup.is_protected = access.authority.is_protected();
        let mut disk = NodeStores::open(storage.dir.clone(), &settings, protocols.course, &mut startup, scheduler.now)?;
        let datagrams = Datagrams::open(&mut settings, &security, protocols.no_udp, poller.registry())?;
        startup.gossip(random(), datagrams.why_no_gossip().is_none());
        let core = CoreDriver::start(startup, scheduler.now)?;

        listener.shutdown_handle().set(scheduler.mailbox.stopper());
        let mut observers =
            Observers::start(&mut settings, protocols.reporting, disk.path(), files.cache_meter(), &mut scheduler)?;
        observers.departures = protocols.on_event.is_some().then(Vec::new);
        let sockets = Sockets::new(listener, max_accepted, &mut settings, poller.registry(), &scheduler.mailbox)?;
        let mut work = Execution::start(settings.services.take(), launcher, &scheduler.mailbox)?;
        #[cfg(target_os = "linux")]
        work.watch_answers(poller.registry(), tokens::ANSWERS)?;
        // Only `up` makes a worker forget its lost cards, so others do not remember them.
        if protocols.is_lab {
            work.gpus = crate::host::gpus::GpuMonitor::remembering(disk.path().as_deref());
        }
        work.gpus.set_offer(gpu_offer, &scheduler.mailbox)?;
        work.enforcer = protocols
            .lending_policy
            .map(|policy| policy.enforce(&settings.identity.name, &scheduler.mailbox))
            .transpose()?;
        disk.start(&mut settings, &scheduler.mailbox)?;
        crate::hook::start(protocols.on_event, &settings.identity, storage.dir.as_ref(), &scheduler.mailbox)?;
        Ok(Reactor {
            poller,
            scheduler,
            core,
            observers,
            work,
            sockets,
            datagrams,
            access,
            web: Web::new(&security, &settings.config, protocols.is_insecure),
            queries: MasterQueries::default(),
            dashboard: None,
            files,
            disk,
            metrics: Metrics::default(),
            shutdown: Shutdown::new(&settings),
        })
    }

    /// A handle that asks the node to stop.
    pub(crate) fn stopper(&self) -> Stopper {
        self.scheduler.mailbox.stopper()
    }

    /// Runs until the node has stopped, then ends the other threads.
    pub(crate) fn run(mut self, watcher: &mut dyn Watcher) -> Result<Stop, RunError> {
        let ended = self.run_loop(watcher);
        if let Some((listener, ending)) = self.shutdown.on_exit.take().zip(self.core.view().exit_reason()) {
            _ = listener.send(ending);
        }
        self.disk.flush_remaining(self.core.view());
        // Drop the mailbox first, so that no thread waits for the loop to receive something.
        drop(self.poller.mailbox);
        self.work.finish(matches!(ended, Ok(Stop::Graceful)));
        // Dropping `files` deletes the scratch directory, which must happen before the state directory is unlocked.
        let lock = self.disk.close();
        drop(self.files);
        drop(lock);
        ended
    }

    /// Runs the event loop until the node has stopped.
    fn run_loop(&mut self, watcher: &mut dyn Watcher) -> Result<Stop, RunError> {
        let mut events = Events::with_capacity(EVENTS_PER_TURN);
        let mut buffer = vec![0; READ_BUFFER];
        loop {
            if let Some(stop) = self.turn(watcher, &mut events, &mut buffer)? {
                return Ok(stop);
            }
        }
    }

    /// Runs one loop iteration. Returns `Some` once the node has stopped.
    pub(crate) fn turn(
        &mut self,
        watcher: &mut dyn Watcher,
        events: &mut Events,
        buffer: &mut [u8],
    ) -> Result<Option<Stop>, RunError> {
        let timeout = self.timeout();
        let slept_at = self.scheduler.now;
        self.poll_events(events, timeout, true, buffer)?;
        self.continue_reading(buffer);
        self.serve_queues(buffer);
        self.read_mailbox();
        let due = self.next_deadline();
        if due <= self.scheduler.now {
            self.metrics.loop_delay(self.scheduler.clock.now().since(due.max(slept_at)));
            self.catch_up(events, buffer)?;
            self.read_mailbox();
            self.fire_timers();
            if self.core_deadline() <= self.scheduler.now {
                // Give the core the wall-clock time before each tick. A member of a group ticks several times a second.
                self.core.node.handle(Input::WallClock(wall_clock()), self.scheduler.now);
                self.pass_input(Input::Tick);
            }
        }
        self.stop_after_checkpoints();
        self.deliver_answers();
        self.serve_dashboard();
        if self.sockets.held_until().is_some_and(|until| until <= self.scheduler.now) {
            self.sockets.flush_held_back();
        }
        self.flush_connections();
        self.collect_writes();
        self.disk.flush(&mut self.scheduler);
        self.serve_watchers();
        self.transfers(|transfers| transfers.serve_files());
        self.disk.store_history(self.core.view(), &mut self.scheduler);
        for reader in self.sockets.check_congestion() {
            self.pass_input(reader);
        }
        self.observers.show_events(watcher, self.core.view());
        if self.observers.advance(self.core.view(), &mut self.scheduler) {
            self.pass_heartbeats();
            self.observers.show_registry(watcher, self.core.view(), self.scheduler.now);
        }
        self.observers.show_changes(watcher, self.core.view(), &mut self.scheduler);
        self.poller.end_turn(&mut self.scheduler);
        if self.shutdown.is_flushing() && self.files.has_pending_saves() {
            return Ok(None);
        }
        Ok(self.shutdown.poll_exit(&mut self.sockets, buffer, self.scheduler.now))
    }

    /// The poll timeout for this iteration. `None` means no timeout, in which case the alarm (a timer registered with
    /// the poller) ends the wait at the next deadline.
    fn timeout(&mut self) -> Option<Duration> {
        let min_wait = self.poller.min_wait(self.scheduler.now);
        if self.has_work_left() || !self.poller.mailbox.may_sleep() {
            return Some(min_wait);
        }
        let query_deadline =
            self.queries.deadline().min(self.dashboard.as_ref().map_or(Time::FAR, |dashboard| dashboard.deadline()));
        if query_deadline <= self.scheduler.now {
            return Some(min_wait);
        }
        let next = self.next_deadline().min(query_deadline);
        let next = if min_wait.is_zero() { next } else { next.max(self.scheduler.now + min_wait) };
        let timeout = self.poller.alarm.arm(next, self.scheduler.now);
        let Some(held_until) = self.sockets.held_until() else { return timeout };
        // Output that is delayed to coalesce writes needs no precise wake-up. Use the poll timeout for it, and avoid
        // resetting the alarm timer.
        let held = held_until.since(self.scheduler.now);
        Some(timeout.map_or(held, |timeout| timeout.min(held)))
    }

    /// Whether there is work that can proceed without waiting for an event.
    fn has_work_left(&self) -> bool {
        !self.sockets.to_reread.is_empty()
            || !self.sockets.dirty.is_empty()
            || !self.core.deferred.is_empty()
            || self.web.has_queued()
            || (self.work.run_output.has_queued() && !self.sockets.is_congested())
            || self.sockets.accept_gate.is_ready
            || self.datagrams.discovery_is_ready
            || self.datagrams.gossip_is_ready
    }

    /// The earliest of the timers and the core's deadline.
    fn next_deadline(&mut self) -> Time {
        self.core_deadline().min(self.scheduler.timers.next().unwrap_or(Time::FAR))
    }

    /// Waits for events, reads the clock, and handles the events. Returns how many there were.
    fn poll_events(
        &mut self,
        events: &mut Events,
        timeout: Option<Duration>,
        is_new_turn: bool,
        buffer: &mut [u8],
    ) -> Result<usize, RunError> {
        self.poller.wait(events, timeout, &mut self.scheduler)?;
        if is_new_turn {
            self.web.begin_slice(self.scheduler.now);
        }
        self.gate().apply_secret_rotation();
        self.gate().check_expiry();
        if self.gate().apply_own_revocation() {
            self.work.services.iter().for_each(|services| services.end_idle_processes());
        }
        for event in &*events {
            match tokens::source(event.token()) {
                EventSource::Connection(slot) => self.on_socket_event(slot, event, buffer),
                EventSource::Dial(key) => self.dial(|dialer, context| dialer.on_ready(key, context)),
                EventSource::Listener => self.sockets.accept_gate.is_ready = true,
                EventSource::Alarm => self.poller.alarm.rang(),
                EventSource::Discovery => self.datagrams.discovery_is_ready = true,
                EventSource::Gossip => self.datagrams.gossip_is_ready = true,
                EventSource::Answers => self.work.services.iter().for_each(|services| services.collect_answers()),
                // The mailbox is read in every iteration anyway.
                EventSource::Waker => {}
                EventSource::Signals => {
                    if let Some(may_force) = self.poller.take_signals() {
                        self.stop_on_signal(may_force);
                    }
                }
            }
        }
        if self.sockets.accept_gate.is_ready {
            self.accept();
        }
        if self.datagrams.discovery_is_ready {
            for (from, datagram) in self.datagrams.receive_discovery(self.scheduler.now) {
                self.pass_input(Input::Datagram { from, datagram });
            }
        }
        if self.datagrams.gossip_is_ready {
            self.receive_packets();
        }
        Ok(events.iter().count())
    }

    /// Passes a limited number of gossip packets to the core, so that a flood cannot starve connections.
    fn receive_packets(&mut self) {
        for _ in 0..DATAGRAMS_PER_TURN {
            let secret = self.access.authority.secret.as_ref();
            let own = &self.core.view().identity().server_id;
            match self.datagrams.receive_packet(secret, own, &mut self.metrics, &mut self.scheduler) {
                Some(packet) => self.pass_input(Input::Packet(Box::new(packet))),
                None if self.datagrams.gossip_is_ready => {}
                None => return,
            }
        }
    }

    /// Handles pending mailbox messages, up to a limit.
    fn read_mailbox(&mut self) {
        for _ in 0..self.poller.mailbox.take_stops() {
            self.stop(!self.shutdown.is_in_allocation);
        }
        self.work.run_output.reset_budget(self.sockets.is_congested());
        while let Some(input) = self.work.run_output.next() {
            self.pass_input(input);
        }
        for _ in 0..MAILBOX_MESSAGES_PER_TURN {
            let Some(message) = self.poller.mailbox.take() else { break };
            match message {
                LoopMessage::Input(input) => {
                    let input = self.transfers(|transfers| transfers.intercept_finished(input));
                    match input.and_then(|input| self.work.run_output.admit(input)) {
                        Some(input @ Input::Finished { .. }) => self.pass_in_burst(input),
                        Some(input) => self.pass_input(input),
                        None => {}
                    }
                }
                LoopMessage::Continue(continuation) => {
                    self.end_burst();
                    self.scheduler.worked = true;
                    (continuation.0)(self);
                }
                LoopMessage::Resolved { name, found } => {
                    self.dial(|dialer, context| dialer.on_resolved(&name, &found, context));
                }
            }
        }
        self.end_burst();
    }

    /// Handles a stop signal. The jobs may have received it too, for example at a batch system's time limit, so a
    /// master first waits for the checkpoints that they save in response.
    fn stop_on_signal(&mut self, may_force: bool) {
        if self.shutdown.is_in_allocation {
            // Never force the stop: Slurm and a batch script may each send a signal, and checkpoints must still be
            // saved.
            self.adjust(mutirao_core::WorkerAdjustment::Signalled);
            return self.stop(false);
        }
        if self.shutdown.has_begun() || self.shutdown.signalled_at.replace(self.scheduler.now).is_some() {
            self.stop(may_force);
        }
        self.stop_after_checkpoints();
    }

    fn stop_after_checkpoints(&mut self) {
        let Some(signalled_at) = self.shutdown.signalled_at else { return };
        if self.shutdown.has_begun() {
            return;
        }
        match self.transfers(|transfers| transfers.final_checkpoint_deadline(signalled_at)) {
            Some(until) => self.scheduler.timers.arm(until, TimerOwner::Stop),
            None => self.stop(false),
        }
    }

    /// Handles a request to stop. The first one is graceful. A second one ends the loop at once if `may_force`.
    fn stop(&mut self, may_force: bool) {
        if !self.shutdown.has_begun() {
            self.begin_shutdown();
            self.pass_input(Input::Command(Command::Stop));
        } else if may_force {
            // Even on a forced stop, a worker notifies its master if it can do so without blocking.
            self.pass_input(Input::Command(Command::Stop));
            self.shutdown.force();
        }
    }

    /// Starts the shutdown, and sets a deadline at which the loop exits even if the core has not stopped.
    pub(crate) fn begin_shutdown(&mut self) {
        self.shutdown.begin(self.core.view(), &mut self.sockets, &mut self.scheduler);
    }

    /// Reads every socket that has data before timers fire. The process may have been suspended for a minute, while
    /// answers arrived in time and are still in socket buffers.
    fn catch_up(&mut self, events: &mut Events, buffer: &mut [u8]) -> Result<(), RunError> {
        for _ in 0..CATCH_UP_ROUNDS {
            if self.poll_events(events, Some(Duration::ZERO), false, buffer)? < EVENTS_PER_TURN {
                break;
            }
        }
        Ok(())
    }

    /// Fires all timers that are due.
    pub(crate) fn fire_timers(&mut self) {
        while let Some(owner) = self.scheduler.timers.expire(self.scheduler.now) {
            match owner {
                TimerOwner::Connection(slot) => self.on_connection_timer(slot as usize),
                TimerOwner::Dial(key) => self.dial(|dialer, context| dialer.on_timeout(key as usize, context)),
                TimerOwner::Acceptor => self.accept(),
                TimerOwner::Polls => self.maintain_servers(),
                TimerOwner::Inputs => self.drive_transfers(|transfers| transfers.report_slow_inputs()),
                TimerOwner::Flush => self.disk.on_flush_timer(),
                // These timers only wake the loop. Their deadlines are checked at the end of the iteration.
                TimerOwner::Stop | TimerOwner::History | TimerOwner::Registry => {}
            }
        }
    }
}

//! The parts of a running node, and the order in which one turn of the loop serves them.

use std::mem::take;
use std::time::Duration;

use mio::Events;
use mutirao_core::CoreInput;
use mutirao_os::wall_clock;
use mutirao_state_machine::patience::Patience;
use mutirao_state_machine::{Command, Input};
use mutirao_wire::time::Time;

use super::driver::{self, CoreDriver};
use super::mailbox::{Note, Stopper};
use super::observers::Observers;
use super::poller::Poller;
use super::scheduler::Scheduler;
use super::shutdown::Shutdown;
use super::timers::TimerOwner;
use super::tokens::{self, Source};
use crate::access::AccessControl;
use crate::dashboard::Dashboard;
use crate::datagrams::Datagrams;
use crate::disk::Disk;
use crate::files::Files;
use crate::limits::{CATCH_UP_ROUNDS, DATAGRAMS_PER_TURN, EVENTS_PER_TURN, NOTES_PER_TURN, READ_BUFFER};
use crate::metrics::Metrics;
use crate::sockets::{Sockets, entrance};
use crate::web::Web;
use crate::web::questions::Questions;
use crate::work::Work;
use crate::{Launch, RunError, Stop, Watcher, random};

/// A node and everything around it.
///
/// One turn of the loop waits for events, reads the clock once, reads sockets, fires timers, and writes.
pub(crate) struct Reactor {
    pub(crate) poller: Poller,
    pub(crate) scheduler: Scheduler,
    pub(crate) core: CoreDriver,
    pub(super) observers: Observers,
    pub(crate) work: Work,
    pub(crate) sockets: Sockets,
    pub(super) datagrams: Datagrams,
    pub(crate) access: AccessControl,
    pub(crate) web: Web,
    pub(super) questions: Questions,
    /// It exists only while somebody looks.
    pub(super) dashboard: Option<Box<Dashboard>>,
    pub(super) files: Files,
    pub(crate) disk: Disk,
    pub(super) metrics: Metrics,
    pub(crate) shutdown: Shutdown,
}

impl Reactor {
    /// Prepares a node. Its socket already listens, but nothing is answered before it runs.
    pub(crate) fn new(launch: Launch) -> Result<Reactor, RunError> {
        let Launch { listener, mut settings, security, storage, mut protocols, launcher } = launch;
        settings.config.bind = listener.local_addr();
        settings.config.supervisor = settings.supervisor.as_ref().map(|supervisor| supervisor.address.clone());
        let max_accepted = entrance::make_room(&settings);
        let poller = Poller::new()?;
        let mut scheduler = Scheduler::new(poller.mailbox.post.clone());
        let logins = take(&mut protocols.neighbour_logins);
        let mut access = AccessControl::new(security.clone(), logins, storage.dir.clone(), settings.config.role)?;
        access.people.is_lab = protocols.is_lab;
        let mut files = Files::new(&storage, &settings.config, &protocols, &scheduler.post);
        if protocols.is_lab {
            files.patience = Patience::Growing;
        }

        let mut startup = driver::startup(&mut settings, &storage, &mut protocols, launcher.is_some())?;
        startup.protected(access.authority.is_protected());
        let mut disk = Disk::open(storage.dir, &settings, protocols.course, &mut startup, scheduler.now)?;
        let datagrams = Datagrams::open(&mut settings, &security, protocols.no_udp, poller.registry())?;
        startup.gossip(random(), datagrams.why_no_gossip().is_none());
        let core = CoreDriver::start(startup, scheduler.now)?;

        listener.brake().set(scheduler.post.stopper());
        let observers = Observers::start(&mut settings, protocols.reporting, disk.path(), &mut scheduler)?;
        let sockets = Sockets::new(listener, max_accepted, &mut settings, poller.registry(), &scheduler.post)?;
        let mut work = Work::start(settings.services.take(), launcher, &scheduler.post)?;
        work.warden =
            protocols.terms.map(|terms| terms.enforce(&settings.identity.name, &scheduler.post)).transpose()?;
        disk.start(&mut settings, &scheduler.post)?;
        Ok(Reactor {
            poller,
            scheduler,
            core,
            observers,
            work,
            sockets,
            datagrams,
            access,
            web: Web::new(&security, &settings.config),
            questions: Questions::default(),
            dashboard: None,
            files,
            disk,
            metrics: Metrics::default(),
            shutdown: Shutdown::new(&settings),
        })
    }

    /// A handle that asks the node to stop.
    pub(crate) fn stopper(&self) -> Stopper {
        self.scheduler.post.stopper()
    }

    /// Runs until the node has stopped, then ends the other threads.
    pub(crate) fn run(mut self, watcher: &mut dyn Watcher) -> Result<Stop, RunError> {
        let ended = self.turns(watcher);
        if let Some((listener, ending)) = self.shutdown.on_ending.take().zip(self.core.view().ending()) {
            _ = listener.send(ending);
        }
        self.disk.store_rest(self.core.view());
        // Drop the mailbox first, so that no thread waits for the loop to receive something.
        drop(self.poller.mailbox);
        self.work.finish(matches!(ended, Ok(Stop::Graceful)));
        // The files delete their scratch directory, which must happen before another node may use the state directory.
        let lock = self.disk.close();
        drop(self.files);
        drop(lock);
        ended
    }

    /// Repeats turns until the node has stopped.
    fn turns(&mut self, watcher: &mut dyn Watcher) -> Result<Stop, RunError> {
        let mut events = Events::with_capacity(EVENTS_PER_TURN);
        let mut buffer = vec![0; READ_BUFFER];
        loop {
            if let Some(stop) = self.turn(watcher, &mut events, &mut buffer)? {
                return Ok(stop);
            }
        }
    }

    /// Runs one turn. Returns how the node has stopped, once it has.
    pub(crate) fn turn(
        &mut self,
        watcher: &mut dyn Watcher,
        events: &mut Events,
        buffer: &mut [u8],
    ) -> Result<Option<Stop>, RunError> {
        let timeout = self.timeout();
        let slept_at = self.scheduler.now;
        self.take_events(events, timeout, true, buffer)?;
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
                // With a group, this happens several times a second.
                self.core.node.handle(CoreInput::WallClock(wall_clock()), self.scheduler.now);
                self.pass_input(Input::Tick);
            }
        }
        self.stop_after_checkpoints();
        self.deliver_answers();
        self.serve_dashboard();
        if self.sockets.held_until().is_some_and(|until| until <= self.scheduler.now) {
            self.sockets.flush_held_back();
        }
        self.settle_all();
        self.collect_writes();
        self.disk.flush(&mut self.scheduler);
        self.serve_watchers();
        self.transfers().serve_files();
        self.disk.store_history(self.core.view(), &mut self.scheduler);
        for reader in self.sockets.check_printing() {
            self.pass_input(reader);
        }
        self.observers.show_events(watcher, self.core.view());
        if self.observers.advance(self.core.view(), &mut self.scheduler) {
            self.pass_heartbeats();
            self.observers.show_registry(watcher, self.core.view(), self.scheduler.now);
        }
        self.observers.show_changes(watcher, self.core.view(), &mut self.scheduler);
        self.poller.end_turn(&mut self.scheduler);
        if self.shutdown.is_flushing() && self.files.are_being_saved() {
            return Ok(None);
        }
        Ok(self.shutdown.ended(&mut self.sockets, buffer, self.scheduler.now))
    }

    /// How long this turn may wait. `None` means until an event; the alarm is one.
    fn timeout(&mut self) -> Option<Duration> {
        let rest = self.poller.rest(self.scheduler.now);
        if self.has_work_left() || !self.poller.mailbox.may_sleep() {
            return Some(rest);
        }
        let asking =
            self.questions.deadline().min(self.dashboard.as_ref().map_or(Time::FAR, |dashboard| dashboard.deadline()));
        if asking <= self.scheduler.now {
            return Some(rest);
        }
        let next = self.next_deadline().min(asking);
        let next = if rest.is_zero() { next } else { next.max(self.scheduler.now + rest) };
        let timeout = self.poller.alarm.arm(next, self.scheduler.now);
        let Some(held_until) = self.sockets.held_until() else { return timeout };
        // Held-back output is not urgent: a rough timeout is enough, without setting the alarm.
        let held = held_until.since(self.scheduler.now);
        Some(timeout.map_or(held, |timeout| timeout.min(held)))
    }

    /// Whether a part can continue without a new event.
    fn has_work_left(&self) -> bool {
        !self.sockets.again.is_empty()
            || !self.sockets.dirty.is_empty()
            || !self.core.deferred.is_empty()
            || self.web.has_queued()
            || (self.work.run_output.is_waiting() && !self.sockets.is_congested())
            || self.sockets.entrance.is_ready
            || self.datagrams.discovery_is_ready
            || self.datagrams.gossip_is_ready
    }

    /// The earliest of the timers and the core's deadline.
    fn next_deadline(&mut self) -> Time {
        self.core_deadline().min(self.scheduler.timers.next().unwrap_or(Time::FAR))
    }

    /// Waits for events, reads the clock, and handles the events. Returns how many there were.
    fn take_events(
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
        self.gate().follow_rotation();
        self.gate().follow_expiry();
        for event in &*events {
            match tokens::source(event.token()) {
                Source::Connection(slot) => self.ready(slot, event, buffer),
                Source::Dial(key) => self.dial(|dialer, context| dialer.ready(key, context)),
                Source::Listener => self.sockets.entrance.is_ready = true,
                Source::Alarm => self.poller.alarm.rang(),
                Source::Discovery => self.datagrams.discovery_is_ready = true,
                Source::Gossip => self.datagrams.gossip_is_ready = true,
                // Every turn reads the mailbox.
                Source::Waker => {}
                Source::Signals => {
                    if let Some(may_force) = self.poller.take_signals() {
                        self.stop_on_signal(may_force);
                    }
                }
            }
        }
        if self.sockets.entrance.is_ready {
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

    /// Passes a limited number of packets of gossip to the core, so that a flood does not starve connections.
    fn receive_packets(&mut self) {
        for _ in 0..DATAGRAMS_PER_TURN {
            let secret = self.access.authority.secret.as_ref();
            let own = &self.core.view().identity().server_id;
            match self.datagrams.receive_packet(secret, own, &mut self.metrics, &mut self.scheduler) {
                Some(packet) => self.pass_core_input(CoreInput::Packet(Box::new(packet))),
                None if self.datagrams.gossip_is_ready => {}
                None => return,
            }
        }
    }

    /// Passes the waiting messages of the mailbox to the core, up to a limit.
    fn read_mailbox(&mut self) {
        for _ in 0..self.poller.mailbox.take_stops() {
            self.stop(!self.shutdown.is_in_allocation);
        }
        self.work.run_output.begin(self.sockets.is_congested());
        while let Some(input) = self.work.run_output.next() {
            self.pass_input(input);
        }
        for _ in 0..NOTES_PER_TURN {
            let Some(note) = self.poller.mailbox.take() else { break };
            match note {
                Note::Input(input) => {
                    match self.transfers().keep_outputs(input).and_then(|input| self.work.run_output.admit(input)) {
                        Some(input @ Input::Finished { .. }) => self.pass_in_burst(input),
                        Some(input) => self.pass_input(input),
                        None => {}
                    }
                }
                Note::Continue(continuation) => {
                    self.end_burst();
                    self.scheduler.worked = true;
                    (continuation.0)(self);
                }
                Note::Resolved { name, found } => {
                    self.dial(|dialer, context| dialer.resolved(&name, &found, context));
                }
            }
        }
        self.end_burst();
    }

    /// A signal may have gone to all processes, as at the time limit of a batch system. So a master first takes the
    /// checkpoints that its jobs save because of it.
    fn stop_on_signal(&mut self, may_force: bool) {
        if self.shutdown.is_in_allocation {
            // Slurm and a batch script may each send one, and checkpoints must still be saved.
            self.adjust(mutirao_core::Adjustment::Signalled);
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
        match self.transfers().awaits_last_checkpoints(signalled_at) {
            Some(until) => self.scheduler.timers.arm(until, TimerOwner::Stop),
            None => self.stop(false),
        }
    }

    /// Handles a request to stop. The first one is graceful. A second one ends the loop at once if `may_force`.
    fn stop(&mut self, may_force: bool) {
        if !self.shutdown.has_begun() {
            self.begin_to_stop();
            self.pass_input(Input::Command(Command::Stop));
        } else if may_force {
            // A worker says goodbye even now, as far as that can be written at once.
            self.pass_input(Input::Command(Command::Stop));
            self.shutdown.force();
        }
    }

    /// Sets the deadline by which the loop ends, whatever the core does.
    pub(crate) fn begin_to_stop(&mut self) {
        self.shutdown.begin(self.core.view(), &mut self.sockets, &mut self.scheduler);
    }

    /// Reads every socket that has data before timers fire. The process may have been suspended for a minute, while
    /// answers arrived in time and are still in socket buffers.
    fn catch_up(&mut self, events: &mut Events, buffer: &mut [u8]) -> Result<(), RunError> {
        for _ in 0..CATCH_UP_ROUNDS {
            if self.take_events(events, Some(Duration::ZERO), false, buffer)? < EVENTS_PER_TURN {
                break;
            }
        }
        Ok(())
    }

    /// Fires all timers that are due.
    pub(crate) fn fire_timers(&mut self) {
        while let Some(who) = self.scheduler.timers.expire(self.scheduler.now) {
            match who {
                TimerOwner::Connection(slot) => self.expired(slot as usize),
                TimerOwner::Dial(key) => self.dial(|dialer, context| dialer.expired(key as usize, context)),
                TimerOwner::Acceptor => self.accept(),
                TimerOwner::Polls => self.tend_servers(),
                TimerOwner::Inputs => self.with_transfers(|transfers| transfers.report_slow_inputs()),
                TimerOwner::Flush => self.disk.flush_is_due(),
                // The end of the turn checks the time.
                TimerOwner::Stop | TimerOwner::History | TimerOwner::Registry => {}
            }
        }
    }
}

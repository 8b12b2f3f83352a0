//! The event loop: wait, read, fire timers, write.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use mio::{Events, Poll};
use mutirao_core::{Core, CoreInput, Startup};
use mutirao_service::Services;
use mutirao_state_machine::Input;
use mutirao_store::peers::PeersStore;
use mutirao_wire::doctor::UdpState;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, DialectMemory, ErrorAnswer, ErrorCode, Event, Message, Prepared, Role, encode};

use super::busy_poll::BusyPoll;
use super::clock::{Clock, wall_clock};
use super::mailbox::{Mailbox, Note, Stopper};
use super::spin_guard::SpinGuard;
use super::stopping::Stopping;
use super::timers::{TimerOwner, Timers};
use super::tokens::{self, Source};
use crate::access::AccessControl;
use crate::dashboard::Dashboard;
use crate::datagrams::gossip::GossipSocket;
use crate::datagrams::udp::Udp;
use crate::disk::history::HistorySaver;
use crate::disk::stores::{GroupLog, Jobs, group_input, job_input};
use crate::disk::values::ValueSaver;
use crate::files::Files;
use crate::host::sampler::Sampler;
use crate::limits::{
    CATCH_UP_ROUNDS, CONNECTIONS, DESCRIPTORS_FOR_SERVICES, DESCRIPTORS_PER_RUN, EVENTS_PER_TURN, FIRST_REGISTRY,
    READ_BUFFER, RESERVED_DESCRIPTORS, SERVICES_DEADLINE, STOP_AFTER_GRACE, STOP_DEADLINE,
};
use crate::metrics::Metrics;
use crate::sockets::connections::Connections;
use crate::sockets::dialer::Dialer;
use crate::sockets::listener::Acceptor;
use crate::sockets::outbox::Pool;
use crate::sockets::resolver::Resolver;
use crate::supervisor::Reporter;
use crate::web::Web;
use crate::web::polls::Polls;
use crate::web::questions::Questions;
use crate::work::run_output::RunOutput;
use crate::{Launch, Protocols, RunError, Settings, Stop, Watcher, os};

/// A node and everything around it.
///
/// One turn of the loop waits for events, reads the clock once, reads sockets, fires timers, and writes. Functions
/// with a `slot` argument act on the connection in that slot. An empty slot is no error, because the core may have
/// closed the connection in the meantime.
pub(crate) struct Reactor {
    pub(crate) poll: Poll,
    pub(crate) mailbox: Mailbox,
    pub(crate) timers: Timers,
    pub(crate) clock: Clock,
    busy_poll: BusyPoll,
    spin_guard: SpinGuard,
    /// Whether this turn did any work.
    pub(crate) worked: bool,
    /// Whether the node received a message in this turn for which others wait.
    pub(crate) has_new_work: bool,
    alarm: os::Alarm,
    /// The time of the current turn.
    pub(crate) now: Time,

    pub(crate) node: Core,
    /// The node has postponed work, because more inputs may follow.
    pub(crate) unsettled: bool,
    /// The node's next deadline; `None` after each input, until it is queried.
    node_deadline: Option<Time>,
    /// Answered plain heartbeats that are not reported to the node yet.
    pub(crate) heartbeats: u64,
    /// Inputs for the node at the end of the turn, caused by carrying out its outputs.
    pub(crate) deferred: Vec<Input>,
    /// Events for the watcher at the end of the turn.
    pub(crate) new_events: Vec<Event>,
    pub(crate) inside: super::inside::InsideSender,
    pub(crate) open_calls: crate::work::services::OpenCalls,

    pub(crate) connections: Connections,
    pub(crate) pool: Pool,
    /// Slots of connections whose pending output may contain what jobs printed.
    pub(crate) printing: Vec<usize>,
    /// Whether one of these connections has too much pending output.
    pub(crate) congested: bool,
    pub(crate) run_output: RunOutput,
    /// Messages that the connection being read has passed to the node.
    pub(crate) messages_read: usize,
    /// Slots to settle at the end of the turn.
    pub(crate) dirty: Vec<usize>,
    /// Slots whose output is held back until there is more of it, or until `held_until`.
    pub(crate) held_back: Vec<usize>,
    /// When to write held-back output. Meaningless if there is none.
    pub(crate) held_until: Time,
    /// Slots to continue reading in the next turn.
    pub(crate) again: Vec<usize>,

    pub(crate) access: AccessControl,
    pub(crate) web: Web,
    pub(crate) files: Files,
    pub(crate) polls: Polls,
    pub(crate) questions: Questions,
    pub(crate) dashboard: Option<Box<Dashboard>>,
    pub(crate) metrics: Metrics,

    pub(crate) prepared: Prepared,
    /// The answer to connections beyond the limit.
    pub(crate) busy_answer: Vec<u8>,
    /// The highest number of accepted connections.
    pub(crate) max_accepted: usize,
    pub(crate) acceptor: Option<Acceptor>,
    /// More connections may be waiting to be accepted.
    pub(crate) accept_more: bool,
    /// Accepting is paused until then.
    pub(crate) accept_at: Time,
    pub(crate) dialer: Dialer,
    pub(crate) dialects: DialectMemory,
    pub(crate) state_dir: Option<mutirao_store::Dir>,
    history: Option<HistorySaver>,
    pub(crate) values: ValueSaver,
    pub(crate) favours: Option<mutirao_store::favours::FavoursStore>,
    pub(crate) peers: Option<PeersStore>,
    writer: Option<mutirao_store::Writer>,
    pub(crate) jobs: Option<Box<dyn Jobs>>,
    pub(crate) group: Option<Box<dyn GroupLog>>,
    /// Writes for the job store or the group store were queued in this turn.
    pub(crate) pushed: bool,
    /// When the queued writes that may wait are made durable. [`Time::FAR`] if there are none.
    pub(crate) flush_at: Time,
    pub(crate) services: Option<Box<dyn Services>>,
    pub(crate) processes: crate::work::instances::Processes,
    pub(crate) launcher: Option<crate::work::instances::Launcher>,
    pub(crate) udp: Option<Udp>,
    pub(crate) reporter: Option<Reporter>,
    /// More datagrams may be waiting.
    pub(crate) udp_more: bool,
    /// The socket of gossip, or why there is none.
    pub(crate) gossip: Result<GossipSocket, UdpState>,
    /// More packets may be waiting there.
    pub(crate) packets_more: bool,
    /// All inputs of the node.
    #[cfg(test)]
    pub(crate) heard: Vec<Input>,
    sampler: Sampler,
    signals: Option<os::Signals>,

    interval: Duration,
    /// When to show the registry to the watcher next.
    registry_at: Time,
    /// Intervals in which the registry is not shown if nothing happens.
    registry_skips: usize,
    pub(crate) stopping: Stopping,
    /// The longest time from the first request to stop until the loop ends.
    pub(crate) stop_within: Duration,
    /// Whether to serve peers and clients after the first request to stop, until the node has stopped. A worker does,
    /// because its state is queried while it finishes its jobs.
    pub(crate) serves_to_the_end: bool,
}

/// A number from the operating system. Its two highest bits are fixed.
fn random() -> u64 {
    uuid::Uuid::new_v4().as_u64_pair().1
}

impl Reactor {
    /// Prepares a node. Its socket already listens, but nothing is answered before it runs.
    pub(crate) fn new(launch: Launch) -> Result<Reactor, RunError> {
        let Launch { listener, settings, security, storage, protocols, launcher } = launch;
        let Settings { mut config, identity, seed, boot, jobs, group, services, discovery, supervisor, .. } = settings;
        config.bind = listener.local_addr();
        config.supervisor = supervisor.as_ref().map(|supervisor| supervisor.address.clone());
        let interval = config.interval;
        // Two per peer: the node's own link, and a new one that is being opened to replace it.
        let mut reserved = RESERVED_DESCRIPTORS + 2 * config.peers.len();
        let limit = os::raise_descriptor_limit();
        if services.is_some() {
            let slots = config.worker.as_ref().map_or(0, |worker| worker.slots as usize);
            // If the limit is low, connections get three quarters: a node that cannot be reached needs no services.
            reserved += (DESCRIPTORS_FOR_SERVICES + DESCRIPTORS_PER_RUN * slots).min(limit / 4);
        }
        let of_master = Some(settings.stop_grace).filter(|grace| !grace.is_zero());
        let grace = config.worker.as_ref().map(|worker| worker.grace).or(of_master);
        let room = limit.saturating_sub(reserved).clamp(1, CONNECTIONS);

        let mut clock = Clock::default();
        let now = clock.now();
        let prepared = Prepared::new(&identity.server_id);
        let web = Web::new(&security, &config);
        let Protocols { no_udp, course, reporting, slots, neighbour_logins, mut stock, fallback } = protocols;
        let access = AccessControl::new(security.clone(), neighbour_logins, storage.dir.clone())?;
        let files = Files::new(&storage, &config);
        let poll = Poll::new()?;
        let role = config.role;
        let own = identity.server_id.clone();
        let mut startup = Startup::new(config, identity, boot, seed)?;
        startup.jobs(settings.stored);
        startup.lineage(storage.lineage);
        startup.stop_grace(settings.stop_grace);
        startup.default_copies(storage.copies);
        startup.protected(access.authority.is_protected());
        if launcher.is_some() && role == Role::Worker {
            startup.instances(crate::work::session::begin(storage.dir.as_ref(), random()));
        }
        if let Some(stored) = settings.stored_group {
            startup.group(settings.agreement, stored, settings.entropy, seed.rotate_left(32));
        }
        if let Some(loans) = settings.loans {
            startup.loans(loans, boot, seed.rotate_left(16));
        }
        startup.slots(slots);
        if role == Role::Worker {
            if stock.memory == 0 {
                stock.memory = mutirao_service::usable_memory();
            }
            startup.stock(stock);
            startup.fallback(fallback);
        }
        let state_dir = storage.dir;
        let master_dir = state_dir.as_ref().filter(|_| role == Role::Master);
        let history = master_dir.map(|dir| HistorySaver::open(dir, &own, &mut startup, boot, now)).transpose()?;
        startup.course(course, state_dir.as_ref().map(mutirao_store::course::load).transpose()?, random());
        let values = ValueSaver::open(master_dir, &mut startup)?;
        let favours = master_dir.and_then(|dir| crate::disk::favours::open(dir, &mut startup));
        let (peers, occupants) = master_dir.map(PeersStore::open).unzip();
        startup.occupants(occupants.unwrap_or_default());
        let gossip =
            GossipSocket::open(role, listener.local_addr(), &security, no_udp, discovery.as_ref(), poll.registry());
        startup.gossip(random(), gossip.is_ok());
        let node = Core::start(startup, wall_clock(), now).map_err(RunError::Group)?;
        let mut busy = Vec::new();
        let detail = format!("this node serves {room} connections already; try again later");
        let refusal = ErrorAnswer::new("", ErrorCode::Busy, detail);
        encode(&Message::plain(Body::Error(Box::new(refusal))), &mut busy);

        let alarm = os::Alarm::new(poll.registry(), tokens::ALARM)?;
        let mailbox = Mailbox::new(poll.registry(), tokens::WAKER)?;
        listener.brake().set(mailbox.post.stopper());
        let sampler = Sampler::start(mailbox.post.clone(), state_dir.as_ref().map(|dir| dir.join(".")))?;
        let dialer = Dialer::new(Resolver::new(mailbox.post.clone()));
        let udp = discovery.map(|discovery| Udp::new(discovery, listener.local_addr(), poll.registry())).transpose()?;
        let reporter = supervisor.map(|it| Reporter::start(it, reporting, mailbox.post.clone())).transpose()?;
        let acceptor = Acceptor::new(listener, poll.registry(), tokens::LISTENER)?;
        let post = mailbox.post.clone();
        let jobs =
            jobs.map(|jobs| jobs.start(Box::new(move |note| post.send(Note::Input(job_input(note)))))).transpose()?;
        let post = mailbox.post.clone();
        let group = group
            .map(|group| group.start(Box::new(move |note| post.send(Note::Input(group_input(note))))))
            .transpose()?;
        let services = services.map(|services| services.start(Arc::new(mailbox.post.clone()))).transpose()?;
        let mut timers = Timers::default();
        let registry_at = now + interval.min(FIRST_REGISTRY);
        timers.arm(registry_at, TimerOwner::Registry);
        Ok(Reactor {
            poll,
            mailbox,
            timers,
            clock,
            busy_poll: BusyPoll::default(),
            spin_guard: SpinGuard::new(now),
            worked: false,
            has_new_work: false,
            alarm,
            now,
            node,
            unsettled: false,
            node_deadline: None,
            heartbeats: 0,
            deferred: Vec::new(),
            new_events: Vec::new(),
            inside: Default::default(),
            open_calls: Default::default(),
            connections: Connections::default(),
            pool: Pool::default(),
            printing: Vec::new(),
            congested: false,
            run_output: RunOutput::default(),
            messages_read: 0,
            dirty: Vec::new(),
            held_back: Vec::new(),
            held_until: now,
            again: Vec::new(),
            access,
            web,
            files,
            polls: Polls::default(),
            questions: Questions::default(),
            dashboard: None,
            metrics: Metrics::default(),
            prepared,
            busy_answer: busy,
            max_accepted: room,
            acceptor: Some(acceptor),
            accept_more: false,
            accept_at: now,
            dialer,
            dialects: settings.dialects,
            state_dir,
            history,
            values,
            favours,
            peers,
            writer: settings.writer,
            jobs,
            group,
            pushed: false,
            flush_at: Time::FAR,
            services,
            processes: Default::default(),
            launcher,
            udp,
            reporter,
            udp_more: false,
            gossip,
            packets_more: false,
            #[cfg(test)]
            heard: Vec::new(),
            sampler,
            signals: None,
            interval,
            registry_at,
            registry_skips: 0,
            stopping: Stopping::No,
            stop_within: grace.map_or(STOP_DEADLINE, |grace| grace + STOP_AFTER_GRACE),
            serves_to_the_end: grace.is_some(),
        })
    }

    /// Makes signals stop the node gracefully instead of killing the process.
    pub(crate) fn watch_signals(&mut self) -> io::Result<()> {
        let stopper = self.stopper();
        self.signals = Some(os::Signals::watch(self.poll.registry(), tokens::SIGNALS, stopper)?);
        Ok(())
    }

    /// A handle that asks the node to stop.
    pub(crate) fn stopper(&self) -> Stopper {
        self.mailbox.post.stopper()
    }

    /// Runs until the node has stopped, then ends the other threads.
    pub(crate) fn run(mut self, watcher: &mut dyn Watcher) -> Result<Stop, RunError> {
        let ended = self.turns(watcher);
        if let Some(saver) = &mut self.history {
            saver.save(self.node.view().history());
        }
        self.store_last_favours();
        let Reactor {
            mailbox, services, jobs, group, history, values, favours, peers, files, writer, processes, ..
        } = self;
        // Drop the mailbox first, so that no thread waits for the loop to receive something.
        drop(mailbox);
        let is_graceful = matches!(ended, Ok(Stop::Graceful));
        if let Some(services) = services {
            services.finish(if is_graceful { SERVICES_DEADLINE } else { Duration::ZERO });
        }
        crate::instances::stop_all(processes, is_graceful);
        drop((group, jobs, history, values, favours, peers, files, writer));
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
        let (timeout, slept_at) = (self.timeout(), self.now);
        self.take_events(events, timeout, true, buffer)?;
        self.continue_reading(buffer);
        self.serve_queues(buffer);
        self.read_mailbox();
        let due = self.next_deadline();
        if due <= self.now {
            self.metrics.loop_delay(self.clock.now().since(due.max(slept_at)));
            self.catch_up(events, buffer)?;
            self.read_mailbox();
            self.fire_timers();
            if self.node_deadline() <= self.now {
                // With a group, this happens several times a second.
                self.node.handle(CoreInput::WallClock(wall_clock()), self.now);
                self.pass_input(Input::Tick);
            }
        }
        self.deliver_answers();
        self.serve_dashboard();
        if self.held_until <= self.now {
            self.flush_held_back();
        }
        self.settle_all();
        self.collect_writes();
        self.flush_stores();
        self.serve_watchers();
        self.serve_files();
        if let Some(saver) = &mut self.history {
            saver.turn(self.node.view().history(), &mut self.timers, self.now);
        }
        self.check_printing();
        self.show(watcher);
        if self.spin_guard.turned(std::mem::take(&mut self.worked), self.now) {
            log::warn!(
                target: crate::LOG,
                "bug: the event loop of this node spins without doing any work. The node continues, with a pause of 10 ms after each idle turn. \
                 Please report this line"
            );
        }
        Ok(self.ended(buffer))
    }

    /// How long this turn may wait. `None` means until an event; the alarm is one.
    fn timeout(&mut self) -> Option<Duration> {
        let rest = self.spin_guard.rest(self.now);
        if !self.again.is_empty() || !self.dirty.is_empty() || !self.deferred.is_empty() || self.web.has_queued() {
            return Some(rest);
        }
        let talks = self.run_output.is_waiting() && !self.congested;
        if talks || self.accept_more || self.udp_more || self.packets_more || !self.mailbox.may_sleep() {
            return Some(rest);
        }
        let asking =
            self.questions.deadline().min(self.dashboard.as_ref().map_or(Time::FAR, |dashboard| dashboard.deadline()));
        if asking <= self.now {
            return Some(rest);
        }
        let next = self.next_deadline().min(asking);
        let next = if rest.is_zero() { next } else { next.max(self.now + rest) };
        let timeout = self.alarm.arm(next, self.now);
        if self.held_back.is_empty() {
            return timeout;
        }
        // Held-back output is not urgent: a rough timeout is enough, without setting the alarm.
        let held = self.held_until.since(self.now);
        Some(timeout.map_or(held, |timeout| timeout.min(held)))
    }

    /// The earliest of the timers and the node's deadline.
    fn next_deadline(&mut self) -> Time {
        self.node_deadline().min(self.timers.next().unwrap_or(Time::FAR))
    }

    /// The node's next deadline. Queried once after its inputs, not before each wait.
    fn node_deadline(&mut self) -> Time {
        self.end_burst();
        let node = &self.node;
        *self.node_deadline.get_or_insert_with(|| node.deadline().unwrap_or(Time::FAR))
    }

    /// Forgets the node's deadline, because an input may have changed it.
    pub(crate) fn node_changed(&mut self) {
        self.node_deadline = None;
    }

    /// Waits for events, reads the clock, and handles the events. Returns how many there were.
    fn take_events(
        &mut self,
        events: &mut Events,
        timeout: Option<Duration>,
        is_new_turn: bool,
        buffer: &mut [u8],
    ) -> Result<usize, RunError> {
        // Poll briefly only after messages for the node. Requests that the sessions answer themselves are handled more
        // cheaply in larger batches.
        let works = std::mem::take(&mut self.has_new_work) && timeout != Some(Duration::ZERO);
        let begun = if works { self.clock.now() } else { self.now };
        if !(works && self.poll_briefly(events, begun)?) {
            self.wait(events, timeout)?;
        }
        self.mailbox.wakes_up();
        self.now = self.clock.now();
        if is_new_turn {
            self.web.begin_slice(self.now);
        }
        if works {
            self.busy_poll.waited(self.now.since(begun));
        }
        self.follow_rotation();
        self.follow_expiry();
        for event in &*events {
            match tokens::source(event.token()) {
                Source::Connection(slot) => self.ready(slot, event, buffer),
                Source::Dial(key) => self.dial(|dialer, context| dialer.ready(key, context)),
                Source::Listener => self.accept_more = true,
                Source::Alarm => self.alarm.rang(),
                Source::Discovery => self.udp_more = true,
                Source::Gossip => self.packets_more = true,
                // Every turn reads the mailbox.
                Source::Waker => {}
                Source::Signals => {
                    if let Some(may_force) = self.signals.as_mut().and_then(os::Signals::pending) {
                        self.stop(may_force);
                    }
                }
            }
        }
        if self.accept_more {
            self.accept();
        }
        if self.udp_more {
            self.receive_datagrams();
        }
        if self.packets_more {
            self.receive_packets();
        }
        Ok(events.iter().count())
    }

    fn wait(&mut self, events: &mut Events, timeout: Option<Duration>) -> Result<(), RunError> {
        match self.poll.poll(events, timeout) {
            Ok(()) => Ok(()),
            // A signal interrupted the wait. It has its own event.
            Err(error) if error.kind() == ErrorKind::Interrupted => {
                events.clear();
                Ok(())
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Polls for events for a short time instead of sleeping, if that is likely to help. Returns whether there are
    /// any, the alarm included.
    fn poll_briefly(&mut self, events: &mut Events, begun: Time) -> Result<bool, RunError> {
        let until = begun + self.busy_poll.time();
        if until == begun {
            return Ok(false);
        }
        loop {
            self.wait(events, Some(Duration::ZERO))?;
            if !events.is_empty() {
                return Ok(true);
            }
            if self.clock.now() >= until {
                self.busy_poll.in_vain();
                return Ok(false);
            }
            std::thread::yield_now();
        }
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
        while let Some(who) = self.timers.expire(self.now) {
            match who {
                TimerOwner::Connection(slot) => self.expired(slot as usize),
                TimerOwner::Dial(key) => self.dial(|dialer, context| dialer.expired(key as usize, context)),
                TimerOwner::Acceptor => self.accept(),
                TimerOwner::Polls => self.start_polls(),
                TimerOwner::Flush => self.pushed = true,
                // The end of the turn checks the time.
                TimerOwner::Stop | TimerOwner::History | TimerOwner::Registry => {}
            }
        }
    }

    /// Shows the events of this turn to the watcher, and the registry if it is due.
    fn show(&mut self, watcher: &mut dyn Watcher) {
        if self.node.view().uses_agreement() {
            watcher.agreement_is_used();
        }
        for event in self.new_events.drain(..) {
            watcher.event(&event);
            self.registry_skips = 0;
        }
        if self.registry_at <= self.now {
            // After a suspension, skip the missed ones.
            self.registry_at = (self.registry_at + self.interval).max(self.now + Duration::from_micros(1));
            let own = self.node.view().load().load;
            let may_skip = self.node.view().is_in_large_cluster() && own.pending + own.running == 0;
            self.sampler.set_slow(may_skip);
            // In a large cluster, probes wake the loop often enough.
            if !may_skip {
                self.timers.arm(self.registry_at, TimerOwner::Registry);
            }
            if may_skip && self.registry_skips > 0 {
                self.registry_skips -= 1;
                return;
            }
            self.pass_heartbeats();
            if let Some(farm) = self.node.view().farm_view(self.now) {
                watcher.farm(farm);
            }
            let load = self.node.view().load();
            let group = self.node.view().group_standing();
            let nodes = self.node.view().registry(self.now);
            watcher.registry(self.node.view().identity(), &load, group, &nodes);
            // So an idle node shows as many rows a second in a large cluster as in a small one.
            self.registry_skips = if may_skip { nodes.len() / mutirao_state_machine::FEW_MASTERS } else { 0 };
        }
    }

    /// Stores the dialects of peers after a change.
    pub(crate) fn store_dialects(&self) {
        if let Some(writer) = &self.writer {
            writer.save_dialects(&self.dialects);
        }
    }
}

//! The node: combines all state machines of the core and passes messages between them.
//!
//! The table below declares the state machines, and `machines` drives them. `routes` dispatches incoming messages to
//! handlers, and `notices` dispatches notifications between machines. Only this routing code sees the whole [`Node`].
//! Each handler belongs to a *subject*, which declares the fields that it reads and changes (see `subjects`). Handlers
//! answer through `outbox`, and look up masters in the `directory` and workers in the `roster`. Begin with `tasks`,
//! which has the handlers of HEARTBEAT, LOAD, REDIRECT and ELECT.
//!
//! Other crates use the node through `interface`, `startup` and `view`.

mod accounting;
mod apps;
mod arrivals;
mod availability;
mod batches;
mod bursts;
mod calls;
mod commands;
mod control;
mod course;
mod credit;
mod deadlines;
mod demand;
mod directory;
mod dispatch;
mod distant;
mod drains;
mod files;
mod gossip;
mod group;
mod guests;
mod history;
mod ignored;
mod inner_calls;
mod input;
mod inputs;
mod intake;
mod interface;
mod jobs;
mod limits;
mod loans;
mod log_limiter;
mod loopback;
mod machines;
mod maintenance;
mod members;
mod newcomers;
mod notices;
mod outbox;
mod outgoing;
mod output_buffers;
mod overview;
mod own_state;
mod ownership;
mod peer_tasks;
mod pending_workers;
mod readers;
mod records;
mod replication;
mod report;
mod results;
mod roster;
mod routes;
mod settings;
mod slots;
mod small_dialects;
mod startup;
mod statistics;
mod subjects;
mod tasks;
mod third_parties;
mod user_views;
mod values;
mod view;
mod waiters;
mod waits;
mod why;
mod worker_side;

use std::collections::VecDeque;

use deadlines::TickMonitor;
pub use files::FileEvent;
pub use inner_calls::{SERVICES_LINK, ServiceCall};
pub use input::{ForbiddenRequest, Input};
pub use interface::Core;
use maintenance::RetirementStep;
use mutirao_farm::calls::{CallKey, CallRouter};
use mutirao_farm::farm::Farm;
use mutirao_group::apps::InstanceRunner;
use mutirao_group::group::ConsensusGroup;
use mutirao_loans::course::CourseProtocol;
use mutirao_loans::slots::SlotLoans;
use mutirao_loans::whole::WorkerLoans;
use mutirao_peers::gossip::Gossip;
use mutirao_peers::registry::Registry;
use mutirao_peers::values::SharedValues;
use mutirao_queue::history::History;
use mutirao_queue::history::search::HistorySearches;
use mutirao_queue::queue::Queue;
use mutirao_queue::replication::Replicator;
pub use mutirao_scheduler::InputContent;
use mutirao_scheduler::Scheduler;
use mutirao_state_machine::links::LinkOwner;
use mutirao_state_machine::requests::{LinkEvent, RequestPolicy, RequestTracker};
use mutirao_state_machine::worker_timing::lost_after;
use mutirao_state_machine::{
    Command, Config, Identity, LinkId, Outcome, Output, RunId, StateMachine, StoredJob, Timer,
};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, EventKind, LoadAnswer, Message};
use mutirao_worker::WorkerMachine;
use outbox::NodeOutbox;
use own_state::OwnState;
pub use pending_workers::{AllocationBacklog, LoginAnnouncement, PendingWorker};
pub use startup::Startup;
pub use statistics::Statistics;
pub use view::CoreView;
use waiters::Waiters;

use crate::load::LoadMonitor;
use crate::report::ReportSchedule;

machines::node! {
    |config, identity, boot, seed, now|

    // Each row declares a state machine, its constructor, and the handler of its notices, which is a method of the node
    // or (with `in`) of a subject. Effects are carried out in this order.
    machines {
        load: LoadMonitor = LoadMonitor::new(config.load.clone()) => no_handler,
        /// Must precede the queue, so that a client whose wait is extended is registered again before the queue
        /// announces that its job is durable.
        waiters: Waiters = Waiters::default() => on_wait_timeout in jobs,
        outbox: NodeOutbox = NodeOutbox::new(config) => no_handler,
        registry: Registry = Registry::new(config, identity.server_id.clone(), seed, now) => on_registry,
        queue: Queue = Queue::new(config.queue.clone(), &identity.server_id, boot) => on_queue in jobs,
        scheduler: Scheduler = Scheduler::default() => no_handler,
        /// `None` until the first replicated job.
        replicator: Option<Box<Replicator>> = None => on_replication,
        farm: Farm = Farm::new(identity, config) => on_farm,
        calls: CallRouter = CallRouter::default() => on_calls in call_handler,
        distant_calls: RequestTracker<CallKey> = RequestTracker::new(distant::POLICY) => on_distant_call in call_handler,
        searches: HistorySearches = HistorySearches::default() => no_handler,
        /// `None` on a master.
        worker: Option<Box<WorkerMachine>> = worker_side::new_worker(config, identity, seed, now) => on_worker,
        /// `None` until this worker's master has apps.
        instance_runner: Option<Box<InstanceRunner>> = None => on_instance_runner in worker_side,
        /// `None` if this node takes no part in a consensus group.
        group: Option<Box<ConsensusGroup>> = None => on_group,
        /// `None` on a worker.
        loans: Option<Box<WorkerLoans>> = None => on_loans,
        /// `None` on a worker.
        slots: Option<Box<SlotLoans>> = None => on_slots in jobs,
        /// `None` on a worker.
        gossip: Option<Box<Gossip>> = None => on_gossip,
        /// `None` on a worker.
        values: Option<Box<SharedValues>> = None => on_values,
        course: CourseProtocol = CourseProtocol::new(Default::default(), Default::default(), seed.rotate_left(8)) => on_course,
        /// The workers that use the classroom dialect "version 1.0". `None` until the first one registers.
        version1: Option<Box<small_dialects::Version1Workers>> = None => on_offline in dialects,
        requests: RequestTracker<gossip::RequestPurpose> = RequestTracker::new(RequestPolicy::SHARED) => on_outcome,
        load_polls: RequestTracker<Address> = RequestTracker::new(third_parties::LOAD_POLICY) => on_load_polled in peers,
        orphan_check: Timer = Timer::default() => check_orphans in ownership,
        /// Drives the handover of work while this master is drained or shutting down.
        handover: Timer = Timer::default() => hand_over,
        ledger_check: Timer = Timer::default() => check_ledger in lending,
        /// Wakes the node, so that it reports its load to the loans state machine.
        load_report: Timer = Timer::default() => no_handler,
        /// Armed while the lending credit has unsaved changes.
        credit_write: Timer = Timer::default() => store_account in accountant,
        /// Resends raised limits to workers, while any running attempt has them.
        raise_timer: Timer = Timer::default() => resend_limits in limit_sender,
        /// Wakes the node while a job is blocked on a client reading its output, or such a client is catching up.
        reader_timer: Timer = Timer::default() => no_handler,
        /// Wakes the node when a slot's locality delay ends. Until then, the slot is kept free for a job whose inputs
        /// its worker has cached.
        locality_timer: Timer = Timer::default() => no_handler,
        /// The schedule of status reports to the course's supervisor, if one is configured.
        reports: Option<Box<ReportSchedule>> = config.supervisor.as_ref().map(|_| ReportSchedule::new(now).into()) => no_handler,
    }

    // Handler state that is not part of a state machine. Fields without an initialiser use their default.
    state {
        own: OwnState = OwnState::new(config.clone(), identity.clone(), now),
        progress: TickMonitor = TickMonitor::new(now + config.interval, now),
        /// Whether work that was deferred for a burst of inputs is still outstanding. See [`Node::settle`].
        has_deferred_work: bool,
        /// The number of invariant checks that a debug build has skipped since the last one.
        skipped_checks: u64,
        history: History,
        throughput: statistics::Throughput,
        ignored: ignored::IgnoredLineLimiter,
        cluster: members::MembershipState,
        /// Outgoing gossip datagrams. `None` if UDP is not in use.
        packets: Option<VecDeque<(std::net::SocketAddr, mutirao_wire::gossip::Packet)>>,
        value_clients: values::ValueClients,
        batch_sync: batches::BatchSyncState,
        drains: drains::DrainMarks,
        maintenance: maintenance::Maintenance,
        settings: settings::SettingSources,
        intake_state: intake::IntakeState,
        assignments: dispatch::DispatchState,
        readers: readers::OutputReaders,
        files: files::FileState,
        /// When the list of masters that could store job replicas was last refreshed.
        backups_listed_at: Option<Time>,
        outgoing: RequestTracker<outgoing::AnswerRecipient> = RequestTracker::new(outgoing::POLICY),
        /// The load that was last reported to the loans state machine.
        reported_load: demand::ReportedLoad,
        /// Whether a proposal to adopt orphaned workers is waiting for the group's answer.
        adopting: bool,
        exec_policy: commands::ExecPolicy,
        peer_tasks: peer_tasks::PeerTaskCounter,
        credit_storage: credit::CreditStorage,
        /// Whether [`Output::CaughtUp`] is waiting to be emitted.
        has_caught_up: bool,
        /// Whether [`Output::ArchiveGroup`] is waiting to be emitted.
        must_archive_group: bool,
    }
}

impl Node {
    /// Creates a node without stored state, and with none of the parts that [`Startup`] adds.
    #[cfg(test)]
    pub(crate) fn new(
        config: Config,
        identity: Identity,
        seed: u64,
        now: Time,
    ) -> Result<Node, mutirao_state_machine::ConfigError> {
        config.check()?;
        let mut node = Node::assemble(&config, &identity, 1, seed, now);
        node.restore_jobs(Vec::new(), now);
        Ok(node)
    }

    fn restore_jobs(&mut self, jobs: Vec<StoredJob>, now: Time) {
        self.queue.set_hold_duration(lost_after(self.own.config.timeout));
        for job in jobs {
            self.queue.restore(job, now);
        }
        self.scheduler.sync(&mut self.queue);
        if self.queue.has_replica_changes() {
            self.replication().refresh_backups(now);
        }
        self.jobs().log_restored();
        if self.queue.pending() + self.queue.report().held_count() > 0 {
            self.maintenance.reconnect_deadline = now + lost_after(self.own.config.timeout);
        }
        self.history_handler().record_jobs();
    }

    /// Processes one input. Never blocks, and never panics on external input. `now` is clamped so that time never goes
    /// backwards.
    pub(crate) fn handle(&mut self, input: Input, now: Time) {
        let ticks = matches!(input, Input::Tick);
        self.settle(now);
        self.process_input(input, now);
        self.settle(now);
        if ticks {
            self.finish_tick();
        }
    }

    /// Does the work that [`Node::handle_one_of_many`] has deferred, such as assigning jobs, and queues the resulting
    /// outputs.
    pub(crate) fn settle(&mut self, now: Time) {
        if !self.has_deferred_work {
            return;
        }
        let now = now.max(self.own.now);
        self.group_handler().update_group_view(now);
        self.run_to_quiescence(now);
        self.status_reporter().report_if_due(now);
        self.has_deferred_work = false;
        if cfg!(debug_assertions) {
            self.check_invariants_if_due();
        }
    }

    /// Checks the invariants, less often the more unfinished jobs there are. A check scans the jobs, so running it
    /// after every change of a large batch could make the master unresponsive to its workers.
    fn check_invariants_if_due(&mut self) {
        const JOBS_PER_SKIPPED_CHECK: u64 = 64;
        self.skipped_checks += 1;
        if self.skipped_checks * JOBS_PER_SKIPPED_CHECK >= self.queue.pending() + self.queue.running() {
            self.skipped_checks = 0;
            self.check_invariants();
        }
    }

    /// Performs the preparation common to all inputs. Returns the input's time, clamped so that it never goes
    /// backwards.
    #[inline]
    fn begin_input(&mut self, now: Time) -> Time {
        let now = now.max(self.own.now);
        // Advance the clock only when it has changed. The event loop may pass hundreds of inputs with the same
        // timestamp.
        if now != self.own.now {
            self.throughput.advance(now, &self.queue);
            self.advance(now);
        }
        if self.farm.has_borrowed() || self.slots.as_deref().is_some_and(SlotLoans::is_borrowing) {
            self.intake_state.last_borrowed = Some(now);
        }
        self.queue.set_muted(!self.own.config.tell_ends && !self.outbox.events.has_subscribers());
        self.has_deferred_work = true;
        now
    }

    fn process_input(&mut self, input: Input, now: Time) {
        let now = self.begin_input(now);
        match input {
            Input::LinkOpened { link, .. } if is_for_requests(link) => {
                self.on_request_link(link, LinkEvent::Opened, now)
            }
            Input::LinkRefused { link, reason, is_port_closed: true } if is_for_requests(link) => {
                self.on_request_link(link, LinkEvent::PortClosed(reason), now)
            }
            Input::LinkRefused { link, reason, .. } | Input::LinkClosed { link, reason } if is_for_requests(link) => {
                self.on_request_link(link, LinkEvent::Closed(reason), now)
            }
            Input::Message { link, message } if is_for_requests(link) => {
                self.on_request_link(link, LinkEvent::Message(message), now)
            }
            Input::LinkOpened { link, local, remote } if LinkOwner::Slots.owns(link) => {
                self.outbox.links.opened(link, local, remote);
                if let Some(slots) = &mut self.slots {
                    slots.on_opened(link, now);
                }
            }
            Input::LinkRefused { link, reason, .. } | Input::LinkClosed { link, reason }
                if LinkOwner::Slots.owns(link) =>
            {
                self.on_link_closed(link, &reason, now)
            }
            Input::LinkOpened { link, local, remote } => {
                self.outbox.links.opened(link, local, remote);
                let outgoing = self.outgoing.owns_link(link);
                let callable = self.directory().reachable_address_on(link);
                match &mut self.worker {
                    Some(worker) if worker.is_session(link) => {
                        worker.set_listen_address(callable);
                        worker.on_opened(link, now);
                    }
                    _ if outgoing => self.lending().on_outgoing_opened(link, now),
                    _ if link.is_outbound() => self.registry.on_opened(link, local, remote, now),
                    _ => {}
                }
            }
            Input::LinkRefused { link, reason, is_port_closed } if self.outgoing.owns_link(link) => {
                if is_port_closed {
                    self.outgoing.on_port_closed(link, &reason, now);
                }
                self.lending().on_outgoing_closed(link, &reason, now)
            }
            Input::LinkRefused { link, reason, .. } => match &mut self.worker {
                Some(worker) if worker.is_session(link) => worker.on_connect_failed(link, &reason, now),
                _ => self.registry.on_connect_failed(link, reason, now),
            },
            Input::LinkClosed { link, reason } => {
                self.on_link_closed(link, &reason, now);
                self.peers().probe_peer_on(link, now);
                self.dialects().on_peer_disconnected(link);
                match &mut self.worker {
                    Some(worker) if worker.is_session(link) => worker.on_closed(link, &reason, now),
                    _ => self.registry.on_closed(link, reason, now),
                }
            }
            Input::Message { link, message } => self.route_message(link, message, now),
            Input::Request { link, seq, message } => {
                self.outbox.links.begin_request(link, Some(seq));
                self.route_message(link, message, now);
                self.outbox.release_request();
            }
            Input::Stray { link, line, wrong: Some(why) } if self.outgoing.owns_link(link) => {
                self.lending().fail_outgoing(link, &format!("its answer cannot be read: {why}: `{line}`"), now);
            }
            Input::Stray { link, line, .. } => match &mut self.worker {
                Some(worker) if worker.is_session(link) => worker.on_unknown_line(now),
                _ => self.registry.on_stray_line(link, &line, now),
            },
            Input::Ignored { link, seq, why, line, refusal } => {
                self.outbox.links.begin_request(link, seq);
                self.unreadable_lines().ignore(link, why, &line, refusal, now);
                self.outbox.release_request();
            }
            Input::HeartbeatsAnswered { count } => {
                self.outbox.heartbeats = self.outbox.heartbeats.saturating_add(count)
            }
            Input::Datagram { from, datagram } => self.worker_side().on_datagram(from, datagram, now),
            Input::LoadSample(sample) => self.load.sample(sample),
            Input::Written { through } => self.queue.on_written(through, now),
            Input::WriteFailed { from, through, reason } => {
                self.queue.on_write_failed(from, through, &reason, now);
                self.jobs().fail_unstored_waiters();
            }
            Input::Reader { link, slow } => self.jobs().set_reader_slow(link, slow),
            Input::Finished { run, outcome } => self.on_run_finished(run, outcome, now),
            Input::Printed { run, stream, data, at } => {
                if let Some(worker) = &mut self.worker {
                    worker.on_output(run, stream, data, at);
                }
            }
            Input::Offers(offers) => {
                if let Some(worker) = &mut self.worker {
                    worker.set_services(offers.clone(), now);
                }
                self.own.offers = offers;
            }
            Input::GroupWritten { through } => {
                if let Some(group) = &mut self.group {
                    group.written(through, now);
                }
            }
            Input::GroupTrouble { reason } => {
                if let Some(group) = &mut self.group {
                    group.set_disk_error(reason);
                }
            }
            Input::Reported(outcome) => self.status_reporter().on_report_result(outcome),
            Input::Command(Command::Stop) => match &self.worker {
                Some(_) => self.worker_side().stop_worker(now),
                None => self.begin_shutdown(now),
            },
            Input::Tick => {
                self.lending().renew_third_party_loans(now);
                self.tick_machines(now);
                // Delayed jobs may be ready.
                self.assignments.may_assign = true;
            }
            _ => unreachable!("`Core::handle` passes the other inputs to their handlers itself"),
        }
    }

    fn on_request_link(&mut self, link: LinkId, event: LinkEvent, now: Time) {
        if LinkOwner::Course.owns(link) {
            self.course.on_request_link(link, event, now);
        } else if LinkOwner::Requests.owns(link) {
            self.requests.on_link(link, event, now);
        } else if LinkOwner::Calls.owns(link) {
            self.distant_calls.on_link(link, event, now);
        } else {
            self.load_polls.on_link(link, event, now);
        }
    }

    fn on_run_finished(&mut self, run: RunId, outcome: Outcome, now: Time) {
        match (CallKey::from_run_id(run), &mut self.worker) {
            (Some(call), _) => self.calls.on_result(call, None, outcome, now),
            (None, Some(worker)) => worker.finished(run, outcome, now),
            (None, None) => {}
        }
    }

    /// The next output, or `None` if nothing is left to do.
    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        self.outbox.outputs.pop_front()
    }

    /// The load, as `LOAD` reports it.
    pub(crate) fn load(&self) -> LoadAnswer {
        self.description().load_answer()
    }

    /// Panics if the node's state is inconsistent. Called automatically in debug builds.
    pub(crate) fn check_invariants(&self) {
        self.check_machines();
        assert!(self.own.started <= self.own.now);
    }

    /// Starts a graceful shutdown of this master. A second request stops it immediately.
    fn begin_shutdown(&mut self, now: Time) {
        if !self.maintenance.begin_shutdown(now) {
            return self.stop_now();
        }
        self.hand_over((), now);
        self.control_handler().log_duties();
    }

    /// Advances the handover of a master that is draining or stopping.
    fn hand_over(&mut self, (): (), now: Time) {
        match self.control_handler().retire(now) {
            RetirementStep::Continue => {}
            RetirementStep::Stop => self.stop_now(),
            RetirementStep::StopAfterMoves => {
                self.carry_out_effects(now);
                self.stop_now();
            }
        }
    }

    /// Stops the node and notifies its peers. Pending job writes still complete before it exits.
    fn stop_now(&mut self) {
        if self.own.stopped {
            return;
        }
        self.outbox.event(EventKind::Stopping, None, None, "this node is shutting down".to_owned());
        // A drained master evicts its guests instead of keeping them across a restart, because it will be off for
        // longer than their borrowers would wait.
        let keeps_guests = self.credit_storage.keeps_guests && !self.drains.has_master(&self.own.identity.server_id);
        if let Some(slots) = self.slots.as_mut().filter(|_| !keeps_guests) {
            slots.evict_guests(None, "the worker's own master is shutting down", self.own.now);
        }
        let links: Vec<LinkId> = self.registry.native_links().chain(self.outbox.links.native()).collect();
        for link in links {
            let body = Body::Leave { server_id: self.own.identity.server_id.clone() };
            self.outbox.outputs.push_back(Output::Send { link, message: Message::plain(body) });
        }
        if let Some(gossip) = &mut self.gossip {
            gossip.leave();
        }
        self.dialects().release_for_shutdown();
        self.own.stopped = true;
        self.jobs().release_waiters();
    }

    /// Emits [`Output::Stopped`] once no write is pending.
    fn finish_stopping(&mut self) {
        if self.own.stopped
            && !self.own.ended
            && !self.queue.disk().is_writing()
            && !self.values.as_deref().is_some_and(SharedValues::is_writing)
        {
            self.own.ended = true;
            self.outbox.outputs.push_back(Output::Stopped);
        }
    }

    /// Carries out the effects of all state machines, assigns every job that can be assigned, and acts on the new load.
    fn run_to_quiescence(&mut self, now: Time) {
        self.carry_out_effects(now);
        for _ in 0..machines::MAX_ROUNDS {
            self.replication().step_replication(now);
            self.batches().sync(now);
            self.assignments.may_assign |= self.queue.open_gates(now);
            self.jobs().schedule(now);
            self.sharing().trade_slots(now);
            if !self.own.stopped {
                self.scheduler.speculate(&mut self.queue, &mut self.farm, now);
            }
            self.farm.end_of_input(now);
            if !self.carry_out_effects(now) {
                break;
            }
        }
        let running = self.worker.as_ref().map_or_else(|| self.queue.jobs().shown_running(), |worker| worker.running());
        self.load.record_queue(self.queue.pending(), running, self.farm.worker_count(), now);
        self.demand().report_load(now);
        self.demand().start_borrowing_round(now);
        self.carry_out_effects(now);
        if self.farm.has_borrowed() {
            self.orphan_check.due.get_or_insert(now);
        }
        self.accountant().update_account(now);
        self.history_handler().record_jobs();
        self.history_handler().charge_usage();
        self.value_requests().check_value_sources();
        self.jobs().release_output();
        self.limit_sender().schedule_resend();
        self.finish_stopping();
    }

    /// Closes a link once its queued messages have been written.
    fn close(&mut self, link: LinkId, now: Time) {
        self.on_link_closed(link, "closed by this node", now);
        self.outbox.outputs.push_back(Output::Close { link });
    }

    fn on_link_closed(&mut self, link: LinkId, reason: &str, now: Time) {
        self.outbox.on_link_closed(link);
        self.dialects().end_session(link, "the connection was closed", now);
        self.dialects().unregister(link, "the connection was closed", now);
        self.lending().on_outgoing_closed(link, reason, now);
        if let Some(worker) = self.farm.native_on(link).cloned()
            && self.farm.is_borrowed(&worker) == Some(false)
            && let Some(loans) = &mut self.loans
        {
            loans.on_worker_left(&worker, now);
        }
        if let Some(group) = &mut self.group {
            group.on_link_closed(link, now);
        }
        if let Some(worker) = &mut self.worker {
            worker.stop_calls(link);
            self.registry.resume(link, now);
        }
        if let Some(slots) = &mut self.slots {
            slots.on_closed(link, reason, now);
        }
        if let Some(runner) = &mut self.instance_runner {
            runner.on_link_closed(link);
        }
        self.jobs().set_reader_slow(link, false);
        self.farm.on_link_closed(link, now);
        self.calls.on_link_closed(link, reason, now);
        self.searches.on_link_closed(link, now);
        self.waiters.on_link_closed(link);
        self.value_requests().on_link_closed(link);
    }
}

/// Whether a [`RequestTracker`] has opened this link for its requests.
fn is_for_requests(link: LinkId) -> bool {
    [LinkOwner::Course, LinkOwner::Requests, LinkOwner::Calls, LinkOwner::LoadPolls].iter().any(|it| it.owns(link))
}

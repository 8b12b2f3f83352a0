//! The node: combines all state machines of the core and passes messages between them.
//!
//! The table below names the machines, and `machines` drives them. `routes` passes each message to its handler. Decisions
//! that involve several machines have a module each: `dispatch`, `arrivals`, `ownership` and `needs`. They look masters up
//! in the `directory`, and workers in the `roster`.
//!
//! Other crates reach all this through `interface`, `startup` and `view`. The `pub` methods of [`Node`] are those of the
//! published library, and no others may become `pub`.

mod arrivals;
mod calls;
mod commands;
mod control;
mod copies;
mod course;
mod directory;
mod dispatch;
mod farm;
mod files;
mod fleet;
mod flood;
mod gossip;
mod group;
mod history;
mod ignored;
mod info;
mod interface;
mod jobs;
mod loans;
mod machines;
mod maintenance;
mod marks;
mod members;
mod needs;
mod outgoing;
mod overview;
mod ownership;
mod progress;
mod readers;
mod records;
mod report;
mod roster;
mod routes;
mod settings;
mod speak;
mod startup;
mod statistics;
mod values;
mod variants;
mod view;
mod waiters;
mod why;
mod work;

use std::collections::{BTreeMap, VecDeque};

use super::events::Events;
use super::load::Load;
use super::report::Reports;
use mutirao_agree::fleet::Keeper;
use mutirao_agree::group::Group;
use mutirao_farm::LoanConfig;
use mutirao_farm::calls::{CallKey, Calls};
use mutirao_farm::course::Course;
use mutirao_farm::farm::Farm;
use mutirao_farm::loans::Loans;
use mutirao_farm::worker::Worker;
use mutirao_machine::links::{LinkOwner, Links, Reply};
use mutirao_machine::requests::{Policy, Requests};
use mutirao_machine::worker_timing::lost_after;
use mutirao_machine::{
    Command, Config, ConfigError, Identity, Input, JobNumber, LinkId, Machine, Output, StoredJob, Timer,
};
use mutirao_peers::gossip::Gossip;
use mutirao_peers::registry::Registry;
use mutirao_peers::values::Values;
use mutirao_queue::copies::Copies;
use mutirao_queue::history::History;
use mutirao_queue::history::search::Searches;
use mutirao_queue::queue::Queue;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, Body, EventKind, LoadAnswer, Message, ServiceOffer, SettingName};

use flood::Floods;
use ignored::Ignored;
pub use interface::{Core, CoreInput, CoreOutput, FilePush, Forbidden};
use progress::Progress;
pub use startup::Startup;
pub use statistics::Statistics;
pub use view::CoreView;
use waiters::Waiters;

machines::node! {
    |config, identity, boot, seed, now|

    // Each row has a state machine, how it is made, and the handler of its notices. Their effects are carried out in this
    // order.
    machines {
        load: Load = Load::new(config.load.clone()) => Node::nothing,
        /// Comes before the queue, so that a client that goes on waiting is back when its job is settled.
        waiters: Waiters = Waiters::default() => Node::on_wait_over,
        floods: Floods = Floods::default() => Node::nothing,
        registry: Registry = Registry::new(config, identity.server_id.clone(), seed, now) => Node::on_registry,
        queue: Queue = Queue::new(config.queue.clone(), &identity.server_id, boot) => Node::on_queue,
        /// `None` until the first job with two copies.
        copies: Option<Box<Copies>> = None => Node::on_copies,
        farm: Farm = Farm::new(identity, config) => Node::on_farm,
        calls: Calls = Calls::default() => Node::on_calls,
        searches: Searches = Searches::default() => Node::nothing,
        /// `None` on a master.
        worker: Option<Box<Worker>> = work::machine(config, identity, seed, now) => Node::on_worker,
        /// `None` until the master of this worker has services.
        keeper: Option<Box<Keeper>> = None => Node::on_keeper,
        /// `None` if this node takes no part in agreement.
        group: Option<Box<Group>> = None => Node::on_group,
        /// `None` on a worker.
        loans: Option<Box<Loans>> = None => Node::on_loans,
        /// `None` on a worker.
        gossip: Option<Box<Gossip>> = None => Node::on_gossip,
        /// `None` on a worker.
        values: Option<Box<Values>> = None => Node::on_values,
        course: Course = Course::new(Default::default(), Default::default(), seed.rotate_left(8)) => Node::on_course,
        /// `None` until a worker of version 1.0 registers.
        version1: Option<Box<variants::Registrations>> = None => Node::on_offline,
        requests: Requests<gossip::Purpose> = Requests::new(Policy::SHARED) => Node::on_outcome,
        orphan_check: Timer = Timer::default() => Node::check_orphans,
        /// Runs while this master is drained or about to stop.
        handover: Timer = Timer::default() => Node::hand_over,
        ledger_check: Timer = Timer::default() => Node::check_ledger,
        /// Wakes the node, which tells the loans its load when it settles.
        load_report: Timer = Timer::default() => Node::nothing,
        /// `None` without a supervisor.
        reports: Option<Box<Reports>> = config.supervisor.as_ref().map(|_| Reports::new(now).into()) => Node::nothing,
    }

    // What the handlers share. A field without a value starts with its default.
    state {
        config: Config = config.clone(),
        identity: Identity = identity.clone(),
        links: Links,
        cluster: members::Cluster,
        events: Events,
        history: History,
        outputs: VecDeque<Output>,
        /// Datagrams of gossip to send. `None` without UDP.
        packets: Option<VecDeque<(std::net::SocketAddr, mutirao_wire::gossip::Packet)>>,
        started: Time = now,
        /// The latest `now` that was passed in.
        now: Time = now,
        progress: Progress = Progress::new(now + config.interval, now),
        heartbeats: u64,
        stopped: bool,
        /// [`Output::Stopped`] was emitted.
        ended: bool,
        /// Whether the master of this worker is reachable from other machines.
        master_is_open: bool,
        /// Tells this process from others of the same worker. `None` if it cannot run instances.
        instance_session: Option<u64>,
        files: files::FileWork,
        /// Whether jobs get two copies unless they say otherwise.
        copies_by_default: bool,
        /// When the masters that may store copies were last listed.
        backups_seen: Option<Time>,
        marks: marks::Marks,
        maintenance: maintenance::Maintenance,
        /// Whether the event loop authenticates connections. See [`Startup::protected`].
        protected: bool,
        throughput: statistics::Throughput,
        readers: readers::Readers,
        value_clients: values::Clients,
        ignored: Ignored,
        /// Attempts whose results are not on disk yet. Each is acknowledged to its worker after the write.
        unacknowledged: BTreeMap<JobNumber, Vec<Attempt>>,
        /// The services that this node itself can run.
        offers: Vec<ServiceOffer>,
        /// Whether a job may have become ready since jobs were last assigned.
        may_assign: bool,
        /// Whether work that is done once for several inputs is still to be done. See [`Node::settle`].
        unsettled: bool,
        /// When a borrowed worker was here last.
        helped: Option<Time>,
        /// Settings that the group has agreed on. They override `config` and `loan_options`.
        agreed: BTreeMap<SettingName, u64>,
        loan_options: LoanConfig,
        /// Whether a request for new owners of orphans waits for the group's answer.
        adopting: bool,
        outgoing: Requests<outgoing::AnswerTo> = Requests::new(outgoing::POLICY),
        /// The load that the loans were last told.
        reported: needs::ReportedLoad,
        /// The latest decisions, for `WHY`.
        decisions: why::Decisions,
    }
}

impl Node {
    /// Creates a node at the time `now`. All randomness comes from `seed`. Fails if the settings do not fit together.
    pub fn new(config: Config, identity: Identity, seed: u64, now: Time) -> Result<Node, ConfigError> {
        Node::restored(config, identity, 1, Vec::new(), seed, now)
    }

    /// Creates a node that continues with the jobs of its last run. `boot` counts the starts with this identity and
    /// never repeats. `jobs` are ordered by number.
    pub fn restored(
        config: Config,
        identity: Identity,
        boot: u32,
        jobs: Vec<StoredJob>,
        seed: u64,
        now: Time,
    ) -> Result<Node, ConfigError> {
        config.check()?;
        let mut node = Node::assemble(&config, &identity, boot, seed, now);
        node.queue.hold_for(lost_after(config.timeout));
        jobs.into_iter().for_each(|job| node.queue.restore(job, now));
        if node.queue.has_changed() {
            node.look_for_backups(now);
        }
        node.restore_done();
        if node.queue.pending() + node.queue.held() > 0 {
            node.maintenance.workers_back_by = now + lost_after(config.timeout);
        }
        node.record_jobs();
        Ok(node)
    }

    /// Processes one input. Never blocks, and never panics on external input. A `now` before the last one counts as the
    /// last one.
    pub fn handle(&mut self, input: Input, now: Time) {
        let ticks = matches!(input, Input::Tick);
        self.settle(now);
        self.take(input, now);
        self.settle(now);
        if ticks {
            self.finish_tick();
        }
    }

    /// Like [`Node::handle`], for one of several inputs that arrive together. Work that can be done once for all of
    /// them, such as assigning jobs, may be left to the next [`Node::handle`] or [`Node::settle`]. Call one of the two
    /// before you call [`Node::deadline`]. All other outputs are available at once, in the same order.
    pub fn handle_one_of_many(&mut self, input: Input, now: Time) {
        let (link, turn, Message { id, body }) = match input {
            Input::Message { link, message } if is_batched(link, &message) => (link, None, message),
            Input::Request { link, turn, message } if is_batched(link, &message) => (link, Some(turn), message),
            input => return self.handle(input, now),
        };
        if now != self.now {
            self.settle(now);
        }
        let (now, reply) = (self.begin_input(now), Reply { link, id, turn });
        match body {
            Body::Submit(submit) => self.submit(reply, *submit, None, now),
            Body::SubmitWith(with) => self.submit(reply, with.submit, Some(&with.options), now),
            Body::WorkerStatus(status) => self.status(reply, *status, now),
            _ => self.unanswered(&reply),
        }
        self.carry_out_effects(now);
    }

    /// Does the work that [`Node::handle_one_of_many`] has left, and queues its outputs.
    pub fn settle(&mut self, now: Time) {
        if !self.unsettled {
            return;
        }
        let now = now.max(self.now);
        self.look_for_group(now);
        self.carry_out(now);
        self.report_if_due(now);
        self.unsettled = false;
        if cfg!(debug_assertions) {
            self.check_invariants();
        }
    }

    /// Does what every input needs first. Returns its time, which never goes backwards.
    #[inline]
    fn begin_input(&mut self, now: Time) -> Time {
        let now = now.max(self.now);
        // Only the first input with a new time matters. The event loop may pass hundreds with the same time.
        if now != self.now {
            self.throughput.advance(now, &self.queue);
            self.advance(now);
        }
        if self.farm.has_guests() {
            self.helped = Some(now);
        }
        self.queue.mute(!self.config.tell_ends && !self.events.is_heard());
        self.unsettled = true;
        now
    }

    fn take(&mut self, input: Input, now: Time) {
        let now = self.begin_input(now);
        match input {
            Input::LinkOpened { link, .. }
            | Input::LinkRefused { link, .. }
            | Input::LinkClosed { link, .. }
            | Input::Message { link, .. }
                if LinkOwner::Course.owns(link) =>
            {
                self.course.exchange_input(input, now)
            }
            Input::LinkOpened { link, .. } if LinkOwner::Requests.owns(link) => self.requests.opened(link),
            Input::LinkRefused { link, reason } | Input::LinkClosed { link, reason }
                if LinkOwner::Requests.owns(link) =>
            {
                self.requests.ended(link, &reason, now)
            }
            Input::Message { link, message } if LinkOwner::Requests.owns(link) => {
                self.requests.answered(link, message, now);
            }
            Input::LinkOpened { link, local, remote } => {
                self.links.opened(link, local, remote);
                let outgoing = self.outgoing.is_dialled(link);
                let callable = self.directory().callable_on(link);
                match &mut self.worker {
                    Some(worker) if worker.is_session(link) => {
                        worker.listens_at(callable);
                        worker.opened(link, now);
                    }
                    _ if outgoing => self.outgoing_opened(link, now),
                    _ if link.is_outbound() => self.registry.opened(link, now),
                    _ => {}
                }
            }
            Input::LinkRefused { link, reason } if self.outgoing.is_dialled(link) => {
                self.outgoing_closed(link, &reason, now)
            }
            Input::LinkRefused { link, reason } => match &mut self.worker {
                Some(worker) if worker.is_session(link) => worker.refused(link, &reason, now),
                _ => self.registry.refused(link, reason, now),
            },
            Input::LinkClosed { link, reason } => {
                self.forget_link(link, &reason, now);
                self.doubt_peer_on(link, now);
                match &mut self.worker {
                    Some(worker) if worker.is_session(link) => worker.closed(link, &reason, now),
                    _ => self.registry.closed(link, reason, now),
                }
            }
            Input::Message { link, message } => self.message(link, message, now),
            Input::Request { link, turn, message } => {
                self.links.asked(link, Some(turn));
                self.message(link, message, now);
                self.give_back_turn();
            }
            Input::Stray { link, line, wrong: Some(why) } if self.outgoing.is_dialled(link) => {
                self.outgoing_failed(link, &format!("its answer cannot be read: {why}: `{line}`"), now);
            }
            Input::Stray { link, line, .. } => self.registry.stray(link, &line, now),
            Input::Ignored { link, turn, why, line, refusal } => {
                self.links.asked(link, turn);
                self.ignore(link, why, &line, refusal, now);
                self.give_back_turn();
            }
            Input::HeartbeatsAnswered { count } => self.heartbeats = self.heartbeats.saturating_add(count),
            Input::Datagram { from, datagram } => self.datagram(from, datagram, now),
            Input::LoadSample(sample) => self.load.sample(sample),
            Input::Written { through } => self.queue.written(through, now),
            Input::WriteFailed { from, through, reason } => {
                self.queue.write_failed(from, through, &reason, now);
                self.release_unstored();
            }
            Input::Reader { link, slow } => self.reader(link, slow),
            Input::Finished { run, outcome } => match (CallKey::of_run(run), &mut self.worker) {
                (Some(call), _) => self.calls.ended(call, None, outcome, now),
                (None, Some(worker)) => worker.finished(run, outcome, now),
                (None, None) => {}
            },
            Input::Printed { run, stream, data, at } => {
                if let Some(worker) = &mut self.worker {
                    worker.printed(run, stream, data, at);
                }
            }
            Input::Offers(offers) => {
                if let Some(worker) = &mut self.worker {
                    worker.offers(offers.clone(), now);
                }
                self.offers = offers;
            }
            Input::GroupWritten { through } => {
                if let Some(group) = &mut self.group {
                    group.written(through, now);
                }
            }
            Input::GroupTrouble { reason } => {
                if let Some(group) = &mut self.group {
                    group.troubled(reason);
                }
            }
            Input::Reported(outcome) => self.reported(outcome),
            Input::Command(Command::Stop) => match &self.worker {
                Some(_) => self.stop_worker(now),
                None => self.begin_to_stop(now),
            },
            Input::Tick => {
                self.tick_machines(now);
                // Delayed jobs may be ready.
                self.may_assign = true;
            }
        }
    }

    /// The next output, or `None` if nothing is left to do.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// The load, as `LOAD` reports it.
    pub fn load(&self) -> LoadAnswer {
        let config = self.load.config();
        LoadAnswer {
            server_id: self.identity.server_id.clone(),
            load: self.load.report(),
            score: self.load.score(),
            hot: self.load.is_hot(),
            capacity: config.capacity,
            release: config.release,
            hold: config.hold,
            cpu_threshold: config.cpu_threshold,
        }
    }

    /// The identity of this node.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The settings with which the node was created.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Panics if the state contradicts itself. Called after each input in debug builds.
    pub fn check_invariants(&self) {
        self.check_machines();
        assert!(self.events.streams().all(|link| self.links.get(link).is_some()), "event streams belong to open links");
        assert!(self.started <= self.now);
    }

    /// Says goodbye to the peers. Accepted jobs still become durable before the node ends.
    fn stop_now(&mut self) {
        if self.stopped {
            return;
        }
        self.event(EventKind::Stopping, None, None, "this node stops".to_owned());
        let links: Vec<LinkId> = self.registry.native_links().chain(self.links.native()).collect();
        for link in links {
            let body = Body::Leave { server_id: self.identity.server_id.clone() };
            self.outputs.push_back(Output::Send { link, message: Message::plain(body) });
        }
        self.gossip.iter_mut().for_each(|gossip| gossip.leave());
        self.release_for_shutdown();
        self.stopped = true;
        self.release_waiters();
    }

    /// Emits [`Output::Stopped`] once no write is pending.
    fn end(&mut self) {
        if self.stopped
            && !self.ended
            && !self.queue.is_writing()
            && !self.values.as_deref().is_some_and(Values::is_writing)
        {
            self.ended = true;
            self.outputs.push_back(Output::Stopped);
        }
    }

    /// Carries out the effects of all state machines, assigns every job that can be assigned, and acts on the new load.
    fn carry_out(&mut self, now: Time) {
        self.carry_out_effects(now);
        for _ in 0..machines::ROUNDS {
            self.step_copies(now);
            self.dispatch(now);
            self.farm.end_of_input(now);
            if !self.carry_out_effects(now) {
                break;
            }
        }
        let running = self.worker.as_ref().map_or_else(|| self.queue.running(), |worker| worker.running());
        self.load.queue(self.queue.pending(), running, self.farm.workers(), now);
        self.tell_loans_load(now);
        self.offer_neighbours(now);
        self.carry_out_effects(now);
        if self.farm.has_guests() {
            self.orphan_check.due.get_or_insert(now);
        }
        self.record_jobs();
        self.check_value_sources();
        self.release_output();
        self.end();
    }

    fn forget_link(&mut self, link: LinkId, reason: &str, now: Time) {
        self.links.closed(link);
        self.end_session(link, "its connection has ended", now);
        self.course.link_gone(link);
        self.unregister(link, "its connection has ended", now);
        self.outgoing_closed(link, reason, now);
        if let Some(worker) = self.farm.native_on(link).cloned()
            && self.farm.is_borrowed(&worker) == Some(false)
            && let Some(loans) = &mut self.loans
        {
            loans.left(&worker, now);
        }
        if let Some(group) = &mut self.group {
            group.closed(link, now);
        }
        if let Some(worker) = &mut self.worker {
            worker.hang_up_calls(link);
            self.registry.go_on(link, now);
        }
        self.keeper.iter_mut().for_each(|keeper| keeper.closed(link));
        self.events.unsubscribe(link);
        self.reader(link, false);
        self.farm.closed(link, now);
        self.calls.link_gone(link, reason, now);
        self.searches.link_gone(link, now);
        self.waiters.link_gone(link);
        self.values_link_gone(link);
    }
}

/// Whether this is a new job or the result of one, after which the node need not settle at once.
fn is_batched(link: LinkId, message: &Message) -> bool {
    let is_result = matches!(&message.body, Body::WorkerStatus(status) if status.attempt.is_some());
    !link.is_outbound() && (is_result || matches!(message.body, Body::Submit(_) | Body::SubmitWith(_)))
}

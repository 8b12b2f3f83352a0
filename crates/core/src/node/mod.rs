//! The node: combines all state machines of the core and passes messages between them.
//!
//! The table below names the machines, and `machines` drives them. `routes` passes each message to its handler, and
//! `notices` does the same for what a machine tells the others. Only this routing sees the whole [`Node`]. A handler
//! belongs to a *subject*, which declares the fields that it reads and changes (see `subjects`). Handlers answer
//! through `comm`, and look masters up in the `directory` and workers in the `roster`.
//!
//! Other crates reach all this through `interface`, `startup` and `view`. The `pub` methods of [`Node`] are those of
//! the published library, and no others may become `pub`.

mod apps;
mod arrivals;
mod availability;
mod backlog;
mod batches;
mod bursts;
mod calls;
mod comm;
mod commands;
mod control;
mod copies;
mod course;
mod demand;
mod directory;
mod dispatch;
mod distant;
mod drains;
mod errands;
mod favours;
mod files;
mod flood;
mod gossip;
mod group;
mod guests;
mod history;
mod ignored;
mod info;
mod inner_calls;
mod inputs;
mod installations;
mod intake;
mod interface;
mod jobs;
mod limits;
mod loans;
mod locality;
mod loopback;
mod machines;
mod maintenance;
mod members;
mod non_voters;
mod notices;
mod outgoing;
mod overview;
mod own;
mod owners;
mod ownership;
mod places;
mod prefetch;
mod progress;
mod prospects;
mod readers;
mod records;
mod report;
mod roster;
mod routes;
mod settings;
mod slots;
mod small_dialects;
mod software;
mod speculation;
mod startup;
mod statistics;
mod strangers;
mod subjects;
mod third_parties;
mod time_left;
mod values;
mod view;
mod waiters;
mod why;
mod work;

use std::collections::VecDeque;

use comm::Comm;
pub use files::FileNews;
pub use inner_calls::{SERVICES_LINK, ServiceCall};
pub use interface::{Core, CoreInput, CoreOutput, FilePush, Forbidden};
pub use locality::Content;
use maintenance::Next;
use mutirao_farm::calls::{CallKey, Calls};
use mutirao_farm::farm::Farm;
use mutirao_group::apps::Keeper;
use mutirao_group::group::Group;
use mutirao_loans::course::Course;
use mutirao_loans::slots::Slots;
use mutirao_loans::whole::Loans;
use mutirao_peers::gossip::Gossip;
use mutirao_peers::registry::Registry;
use mutirao_peers::values::Values;
use mutirao_queue::copies::Copies;
use mutirao_queue::history::History;
use mutirao_queue::history::search::Searches;
use mutirao_queue::queue::Queue;
use mutirao_state_machine::links::LinkOwner;
use mutirao_state_machine::requests::{Policy, Requests};
use mutirao_state_machine::worker_timing::lost_after;
use mutirao_state_machine::{
    Command, Config, ConfigError, Identity, Input, LinkId, Outcome, Output, RunId, StateMachine, StoredJob, Timer,
};
use mutirao_wire::cause::Cause;
use mutirao_wire::sentences;
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, EventKind, LoadAnswer, Message};
use mutirao_worker::Worker;
use own::Own;
use progress::Progress;
pub use prospects::{Announcement, Backlog, Prospect};
pub use startup::Startup;
pub use statistics::Statistics;
pub use view::CoreView;
use waiters::Waiters;

use crate::load::Load;
use crate::report::Reports;

machines::node! {
    |config, identity, boot, seed, now|

    // Each row has a state machine, how it is made, and the handler of its notices: one of the node, or one `in` a
    // subject. Their effects are carried out in this order.
    machines {
        load: Load = Load::new(config.load.clone()) => nothing,
        /// Comes before the queue, so that a client that goes on waiting is back when its job is settled.
        waiters: Waiters = Waiters::default() => on_wait_over in jobs,
        comm: Comm = Comm::new(config) => nothing,
        registry: Registry = Registry::new(config, identity.server_id.clone(), seed, now) => on_registry,
        queue: Queue = Queue::new(config.queue.clone(), &identity.server_id, boot) => on_queue in jobs,
        /// `None` until the first job with two copies.
        copies: Option<Box<Copies>> = None => on_copies,
        farm: Farm = Farm::new(identity, config) => on_farm,
        calls: Calls = Calls::default() => on_calls in caller,
        distant_calls: Requests<CallKey> = Requests::new(distant::POLICY) => on_distant_call in caller,
        searches: Searches = Searches::default() => nothing,
        /// `None` on a master.
        worker: Option<Box<Worker>> = work::machine(config, identity, seed, now) => on_worker,
        /// `None` until the master of this worker has services.
        keeper: Option<Box<Keeper>> = None => on_keeper in work,
        /// `None` if this node takes no part in agreement.
        group: Option<Box<Group>> = None => on_group,
        /// `None` on a worker.
        loans: Option<Box<Loans>> = None => on_loans,
        /// `None` on a worker.
        slots: Option<Box<Slots>> = None => on_slots in jobs,
        /// `None` on a worker.
        gossip: Option<Box<Gossip>> = None => on_gossip,
        /// `None` on a worker.
        values: Option<Box<Values>> = None => on_values,
        course: Course = Course::new(Default::default(), Default::default(), seed.rotate_left(8)) => on_course,
        /// `None` until a worker of version 1.0 registers.
        version1: Option<Box<small_dialects::Registrations>> = None => on_offline in classroom,
        requests: Requests<gossip::Purpose> = Requests::new(Policy::SHARED) => on_outcome,
        load_polls: Requests<Address> = Requests::new(third_parties::LOAD_POLICY) => on_load_polled in peers,
        orphan_check: Timer = Timer::default() => check_orphans in ownership,
        /// Runs while this master is drained or about to stop.
        handover: Timer = Timer::default() => hand_over,
        ledger_check: Timer = Timer::default() => check_ledger in lending,
        /// Wakes the node, which tells the loans its load when it settles.
        load_report: Timer = Timer::default() => nothing,
        /// Runs while the account of favours has changes that are not stored.
        account_write: Timer = Timer::default() => store_account in accountant,
        /// Runs while attempts have raised limits.
        raise_timer: Timer = Timer::default() => raise_again in raiser,
        /// Wakes the node while a job waits for a reader, or a reader catches up.
        reader_timer: Timer = Timer::default() => nothing,
        /// Wakes the node when a free slot has waited long enough for a job whose inputs it has.
        locality_timer: Timer = Timer::default() => nothing,
        /// `None` without a supervisor.
        reports: Option<Box<Reports>> = config.supervisor.as_ref().map(|_| Reports::new(now).into()) => nothing,
    }

    // The state that handlers keep outside the machines. A field without a value starts with its default.
    state {
        own: Own = Own::new(config.clone(), identity.clone(), now),
        progress: Progress = Progress::new(now + config.interval, now),
        /// Whether work that is done once for several inputs is still to be done. See [`Node::settle`].
        unsettled: bool,
        /// How often a debug build has settled since it last checked the invariants.
        unchecked: u64,
        history: History,
        throughput: statistics::Throughput,
        ignored: ignored::Ignored,
        cluster: members::Cluster,
        /// Datagrams of gossip to send. `None` without UDP.
        packets: Option<VecDeque<(std::net::SocketAddr, mutirao_wire::gossip::Packet)>>,
        value_clients: values::Clients,
        batch_work: batches::BatchWork,
        drains: drains::Drains,
        maintenance: maintenance::Maintenance,
        settings: settings::Settings,
        reception: intake::Reception,
        assignments: dispatch::Assignments,
        readers: readers::Readers,
        files: files::FileWork,
        /// When the masters that may store copies were last listed.
        backups_seen: Option<Time>,
        outgoing: Requests<outgoing::AnswerTo> = Requests::new(outgoing::POLICY),
        /// The load that the loans were last told.
        reported: demand::ReportedLoad,
        /// Whether a request for new owners of orphans waits for the group's answer.
        adopting: bool,
        permits: commands::Permits,
        errands: errands::Errands,
        bookkeeping: favours::Bookkeeping,
        /// Whether [`CoreOutput::CaughtUp`] is due.
        has_caught_up: bool,
        /// Whether [`CoreOutput::ArchiveGroup`] is due.
        must_archive_group: bool,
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
        node.restore_jobs(jobs, now);
        Ok(node)
    }

    fn restore_jobs(&mut self, jobs: Vec<StoredJob>, now: Time) {
        self.queue.hold_for(lost_after(self.own.config.timeout));
        for job in jobs {
            self.queue.restore(job, now);
        }
        if self.queue.has_changed() {
            self.copier().look_for_backups(now);
        }
        self.jobs().restore_done();
        if self.queue.pending() + self.queue.held() > 0 {
            self.maintenance.workers_back_by = now + lost_after(self.own.config.timeout);
        }
        self.historian().record_jobs();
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

    /// Does the work that [`Node::handle_one_of_many`] has left, and queues its outputs.
    pub fn settle(&mut self, now: Time) {
        if !self.unsettled {
            return;
        }
        let now = now.max(self.own.now);
        self.agreement().look_for_group(now);
        self.carry_out(now);
        self.figures().report_if_due(now);
        self.unsettled = false;
        if cfg!(debug_assertions) {
            self.check_invariants_if_due();
        }
    }

    /// Checks the invariants after each change, but less often while many jobs are open. A check visits the jobs, so
    /// during a large batch it could otherwise keep the master from answering its workers.
    fn check_invariants_if_due(&mut self) {
        const JOBS_FOR_EACH_CHANGE: u64 = 64;
        self.unchecked += 1;
        if self.unchecked * JOBS_FOR_EACH_CHANGE >= self.queue.pending() + self.queue.running() {
            self.unchecked = 0;
            self.check_invariants();
        }
    }

    /// Does what every input needs first. Returns its time, which never goes backwards.
    #[inline]
    fn begin_input(&mut self, now: Time) -> Time {
        let now = now.max(self.own.now);
        // Only the first input with a new time matters. The event loop may pass hundreds with the same time.
        if now != self.own.now {
            self.throughput.advance(now, &self.queue);
            self.advance(now);
        }
        if self.farm.has_guests() || self.slots.as_deref().is_some_and(Slots::is_borrowing) {
            self.reception.helped = Some(now);
        }
        self.queue.mute(!self.own.config.tell_ends && !self.comm.events.is_heard());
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
            Input::LinkOpened { link, .. } if LinkOwner::Calls.owns(link) => self.distant_calls.opened(link),
            Input::LinkRefused { link, reason } | Input::LinkClosed { link, reason } if LinkOwner::Calls.owns(link) => {
                self.distant_calls.ended(link, &reason, now)
            }
            Input::Message { link, message } if LinkOwner::Calls.owns(link) => {
                self.distant_calls.answered(link, message, now);
            }
            Input::LinkOpened { link, .. } if LinkOwner::LoadPolls.owns(link) => self.load_polls.opened(link),
            Input::LinkRefused { link, reason } | Input::LinkClosed { link, reason }
                if LinkOwner::LoadPolls.owns(link) =>
            {
                self.load_polls.ended(link, &reason, now)
            }
            Input::Message { link, message } if LinkOwner::LoadPolls.owns(link) => {
                self.load_polls.answered(link, message, now);
            }
            Input::LinkOpened { link, local, remote } if LinkOwner::Slots.owns(link) => {
                self.comm.links.opened(link, local, remote);
                if let Some(slots) = &mut self.slots {
                    slots.opened(link, now);
                }
            }
            Input::LinkRefused { link, reason } | Input::LinkClosed { link, reason } if LinkOwner::Slots.owns(link) => {
                self.forget_link(link, &reason, now)
            }
            Input::LinkOpened { link, local, remote } => {
                self.comm.links.opened(link, local, remote);
                let outgoing = self.outgoing.is_dialled(link);
                let callable = self.directory().callable_on(link);
                match &mut self.worker {
                    Some(worker) if worker.is_session(link) => {
                        worker.listens_at(callable);
                        worker.opened(link, now);
                    }
                    _ if outgoing => self.lending().outgoing_opened(link, now),
                    _ if link.is_outbound() => self.registry.opened(link, local, remote, now),
                    _ => {}
                }
            }
            Input::LinkRefused { link, reason } if self.outgoing.is_dialled(link) => {
                self.lending().outgoing_closed(link, &reason, now)
            }
            Input::LinkRefused { link, reason } => match &mut self.worker {
                Some(worker) if worker.is_session(link) => worker.refused(link, &reason, now),
                _ => self.registry.refused(link, reason, now),
            },
            Input::LinkClosed { link, reason } => {
                self.forget_link(link, &reason, now);
                self.peers().doubt_peer_on(link, now);
                self.classroom().peer_hung_up(link);
                match &mut self.worker {
                    Some(worker) if worker.is_session(link) => worker.closed(link, &reason, now),
                    _ => self.registry.closed(link, reason, now),
                }
            }
            Input::Message { link, message } => self.message(link, message, now),
            Input::Request { link, turn, message } => {
                self.comm.links.asked(link, Some(turn));
                self.message(link, message, now);
                self.comm.give_back_turn();
            }
            Input::Stray { link, line, wrong: Some(why) } if self.outgoing.is_dialled(link) => {
                self.lending().outgoing_failed(link, &format!("its answer cannot be read: {why}: `{line}`"), now);
            }
            Input::Stray { link, line, .. } => match &mut self.worker {
                Some(worker) if worker.is_session(link) => worker.heard_unknown_line(now),
                _ => self.registry.stray(link, &line, now),
            },
            Input::Ignored { link, turn, why, line, refusal } => {
                self.comm.links.asked(link, turn);
                self.unread().ignore(link, why, &line, refusal, now);
                self.comm.give_back_turn();
            }
            Input::HeartbeatsAnswered { count } => self.comm.heartbeats = self.comm.heartbeats.saturating_add(count),
            Input::Datagram { from, datagram } => self.work().datagram(from, datagram, now),
            Input::LoadSample(sample) => self.load.sample(sample),
            Input::Written { through } => self.queue.written(through, now),
            Input::WriteFailed { from, through, reason } => {
                self.queue.write_failed(from, through, &reason, now);
                self.jobs().release_unstored();
            }
            Input::Reader { link, slow } => self.jobs().reader(link, slow),
            Input::Finished { run, outcome } => self.finished(run, outcome, now),
            Input::Printed { run, stream, data, at } => {
                if let Some(worker) = &mut self.worker {
                    worker.printed(run, stream, data, at);
                }
            }
            Input::Offers(offers) => {
                if let Some(worker) = &mut self.worker {
                    worker.offers(offers.clone(), now);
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
                    group.troubled(reason);
                }
            }
            Input::Reported(outcome) => self.figures().reported(outcome),
            Input::Command(Command::Stop) => match &self.worker {
                Some(_) => self.work().stop_worker(now),
                None => self.begin_to_stop(now),
            },
            Input::Tick => {
                self.lending().renew_for_strangers(now);
                self.tick_machines(now);
                // Delayed jobs may be ready.
                self.assignments.may_assign = true;
            }
        }
    }

    fn finished(&mut self, run: RunId, outcome: Outcome, now: Time) {
        match (CallKey::of_run(run), &mut self.worker) {
            (Some(call), _) => self.calls.ended(call, None, outcome, now),
            (None, Some(worker)) => {
                if !self.comm.has_causes
                    && matches!(&outcome, Outcome::Failed { detail, .. } if sentences::is_terminated(detail))
                {
                    worker.fails(run, Cause::Terminated);
                }
                worker.finished(run, outcome, now);
            }
            (None, None) => {}
        }
    }

    /// The next output, or `None` if nothing is left to do.
    pub fn poll_output(&mut self) -> Option<Output> {
        if !self.comm.has_causes
            && let Output::Send { message, .. } | Output::Answer { message: Some(message), .. } =
                self.comm.outputs.front_mut()?
        {
            message.body.take_extra();
        }
        self.comm.outputs.pop_front()
    }

    /// The load, as `LOAD` reports it.
    pub fn load(&self) -> LoadAnswer {
        let config = self.load.config();
        LoadAnswer {
            server_id: self.own.identity.server_id.clone(),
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
        &self.own.identity
    }

    /// The settings with which the node was created.
    pub fn config(&self) -> &Config {
        &self.own.config
    }

    /// Panics if the state contradicts itself. Called after each input in debug builds.
    pub fn check_invariants(&self) {
        self.check_machines();
        assert!(self.own.started <= self.own.now);
    }

    /// This master is told to stop. The second time it does so at once.
    fn begin_to_stop(&mut self, now: Time) {
        if !self.maintenance.begin_to_stop(now) {
            return self.stop_now();
        }
        self.hand_over((), now);
        self.operator().log_duties();
    }

    /// Takes the next steps of a master that retires.
    fn hand_over(&mut self, (): (), now: Time) {
        match self.operator().retire(now) {
            Next::GoOn => {}
            Next::Stop => self.stop_now(),
            Next::StopAfterOrders => {
                self.carry_out_effects(now);
                self.stop_now();
            }
        }
    }

    /// Says goodbye to the peers. Accepted jobs still become durable before the node ends.
    fn stop_now(&mut self) {
        if self.own.stopped {
            return;
        }
        self.comm.event(EventKind::Stopping, None, None, "this node stops".to_owned());
        // A drained master is switched off for longer than its borrowers would wait.
        let keeps_guests = self.bookkeeping.keeps_guests && !self.drains.has_master(&self.own.identity.server_id);
        if let Some(slots) = self.slots.as_mut().filter(|_| !keeps_guests) {
            slots.dismiss(None, "the owner of the worker stops", self.own.now);
        }
        let links: Vec<LinkId> = self.registry.native_links().chain(self.comm.links.native()).collect();
        for link in links {
            let body = Body::Leave { server_id: self.own.identity.server_id.clone() };
            self.comm.outputs.push_back(Output::Send { link, message: Message::plain(body) });
        }
        if let Some(gossip) = &mut self.gossip {
            gossip.leave();
        }
        self.classroom().release_for_shutdown();
        self.own.stopped = true;
        self.jobs().release_waiters();
    }

    /// Emits [`Output::Stopped`] once no write is pending.
    fn end(&mut self) {
        if self.own.stopped
            && !self.own.ended
            && !self.queue.is_writing()
            && !self.values.as_deref().is_some_and(Values::is_writing)
        {
            self.own.ended = true;
            self.comm.outputs.push_back(Output::Stopped);
        }
    }

    /// Carries out the effects of all state machines, assigns every job that can be assigned, and acts on the new load.
    fn carry_out(&mut self, now: Time) {
        self.carry_out_effects(now);
        for _ in 0..machines::ROUNDS {
            self.copier().step_copies(now);
            self.batches().follow(now);
            self.assignments.may_assign |= self.queue.open_gates(now);
            self.jobs().dispatch(now);
            self.jobs().share_slots(now);
            self.jobs().review_places(now);
            self.sharing().trade_slots(now);
            self.jobs().speculate(now);
            self.farm.end_of_input(now);
            if !self.carry_out_effects(now) {
                break;
            }
        }
        let running = self.worker.as_ref().map_or_else(|| self.queue.shown_running(), |worker| worker.running());
        self.load.queue(self.queue.pending(), running, self.farm.workers(), now);
        self.demand().tell_loans_load(now);
        self.demand().offer_neighbours(now);
        self.carry_out_effects(now);
        if self.farm.has_guests() {
            self.orphan_check.due.get_or_insert(now);
        }
        self.accountant().keep_account(now);
        self.historian().record_jobs();
        self.value_requests().check_value_sources();
        self.jobs().release_output();
        self.raiser().plan();
        self.end();
    }

    /// Closes a link after everything sent on it is written.
    fn close(&mut self, link: LinkId, now: Time) {
        self.forget_link(link, "closed here", now);
        self.comm.outputs.push_back(Output::Close { link });
    }

    fn forget_link(&mut self, link: LinkId, reason: &str, now: Time) {
        self.comm.link_gone(link);
        self.classroom().end_session(link, "its connection has ended", now);
        self.classroom().unregister(link, "its connection has ended", now);
        self.lending().outgoing_closed(link, reason, now);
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
        if let Some(slots) = &mut self.slots {
            slots.closed(link, reason, now);
        }
        if let Some(keeper) = &mut self.keeper {
            keeper.closed(link);
        }
        self.jobs().reader(link, false);
        self.farm.closed(link, now);
        self.calls.link_gone(link, reason, now);
        self.searches.link_gone(link, now);
        self.waiters.link_gone(link);
        self.value_requests().values_link_gone(link);
    }
}

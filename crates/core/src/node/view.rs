//! A read-only view of a node, for the console, metrics, HTTP, authentication and the simulator's oracles.

use std::time::Duration;

use mutirao_group::{GroupStanding, GroupView};
use mutirao_peers::values::ValueTable;
use mutirao_queue::history::History;
use mutirao_scheduler::{JobRequirements, WaitReason};
use mutirao_state_machine::{Config, FarmView, Identity, JobNumber, LinkId};
use mutirao_wire::apps::Endpoint;
use mutirao_wire::credit::CreditTotals;
use mutirao_wire::gossip::{State, WebServer};
use mutirao_wire::slots::LoanSide;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Address, After, Body, Heartbeat, JobId, JobRef, JobView, LoadAnswer, LoanView, NodeEntry, Score, ServerId,
    ServiceName, ServiceOffer, SetName, WorkerView,
};
use mutirao_worker::{OwnershipView, WorkerPhase};

use super::Node;
use super::interface::Core;
use super::statistics::Statistics;

/// A read-only reference to a node between two inputs.
#[derive(Clone, Copy, Debug)]
pub struct CoreView<'a> {
    core: &'a Core,
}

/// General information about the node.
impl<'a> CoreView<'a> {
    #[inline]
    pub(super) fn of(core: &'a Core) -> CoreView<'a> {
        CoreView { core }
    }

    #[inline]
    pub(super) fn node(self) -> &'a Node {
        &self.core.node
    }

    /// The identity of this node.
    #[inline]
    pub fn identity(self) -> &'a Identity {
        &self.node().own.identity
    }

    /// The settings with which the node was started.
    #[inline]
    pub fn config(self) -> &'a Config {
        &self.node().own.config
    }

    /// The time since the node started.
    pub fn uptime(self, now: Time) -> Duration {
        now.since(self.node().own.started)
    }

    /// The load, as `LOAD` reports it.
    pub fn load(self) -> LoadAnswer {
        self.node().load()
    }

    /// The node's monitoring statistics.
    pub fn statistics(self, now: Time) -> Statistics<'a> {
        let node = self.node();
        let group = node.group.as_deref();
        Statistics {
            uptime: now.since(node.own.started),
            heartbeats: node.outbox.heartbeats,
            workers: node.roster().report(),
            jobs: node.queue.jobs().counts_by_service(),
            job_bytes: node.queue.jobs().bytes(),
            oldest_job: node.queue.oldest_queued(now).unwrap_or_default(),
            disk_works: node.queue.disk().problem(now).or_else(|| group?.disk_problem(now)).is_none(),
            group: group.map(|group| (group.elect_answer(now), group.ledger_answer())),
        }
    }

    /// The readiness checks for accepting new work, each with its name and result. Quorum is not one of them, because
    /// jobs and calls do not need it.
    pub fn readiness(self, now: Time) -> Vec<(&'static str, bool)> {
        let node = self.node();
        match node.worker.as_ref().map(|worker| worker.state().phase) {
            Some(phase) => {
                vec![("shutdown", phase != WorkerPhase::Draining), ("master", phase == WorkerPhase::Serving)]
            }
            None => vec![
                ("shutdown", !node.own.stopped && !node.maintenance.is_stopping()),
                ("drain", !node.availability().is_drained()),
                ("disk", node.queue.disk().problem(now).is_none()),
                ("values", node.values.as_ref().is_none_or(|values| values.is_ready())),
            ],
        }
    }

    /// The history of jobs and events, for the event loop to persist. Always empty on a worker.
    #[inline]
    pub fn history(self) -> &'a History {
        &self.node().history
    }

    /// Builds the answer to a heartbeat, without recording anything about its sender.
    pub fn heartbeat_answer(self, link: LinkId, heartbeat: &Heartbeat) -> Body {
        self.node().description().heartbeat_answer(link, heartbeat)
    }

    /// Whether this node is reachable without authentication, while the peer on this link may be listening only on
    /// loopback. This node could then give other machines indirect access to that peer.
    pub fn would_expose(self, link: LinkId) -> bool {
        self.node().directory().would_expose(link)
    }

    /// Describes a state machine that was wrongly still due after the last tick, if any.
    pub fn stall_report(self) -> Option<&'a str> {
        self.node().progress.stall.as_deref()
    }
}

/// Queries about peers, gossip and shared values.
impl<'a> CoreView<'a> {
    /// The known nodes, ordered by key. A native node has one entry, however many addresses lead to it.
    pub fn registry(self, now: Time) -> Vec<NodeEntry> {
        self.node().members().entries(now)
    }

    /// The entries of `NODES`, ordered by key.
    pub fn registry_rows(self, now: Time) -> Vec<NodeEntry> {
        self.node().registry(now)
    }

    /// The next time at which a LEFT peer is shown as TIMEOUT. No event announces that.
    pub fn next_shown_timeout(self, now: Time) -> Option<Time> {
        self.node().registry.next_shown_timeout(now)
    }

    /// The peers that this node sends heartbeats to, without information from gossip.
    pub fn heartbeat_peers(self, now: Time) -> Vec<NodeEntry> {
        self.node().registry.view(now)
    }

    /// An entry for this node, followed by those of all other known nodes.
    pub fn masters(self, now: Time) -> Vec<NodeEntry> {
        let node = self.node();
        let own = NodeEntry::from_own_presence(node.description().presence(LinkId::OWN));
        let mut all: Vec<NodeEntry> = [own].into_iter().chain(node.members().entries(now)).collect();
        // Take the leader from the consensus group, which learns of a change before heartbeats do.
        let group_id = all[0].group_id.clone();
        let leader = node.directory().group_presence().leader;
        for member in all.iter_mut().filter(|entry| group_id.is_some() && entry.group_id == group_id) {
            member.leads = member.server_id == leader && member.status == mutirao_wire::Status::Alive;
        }
        all
    }

    /// The load score and address of the master to which a new client should be redirected, among those that it
    /// `can_reach`. `None` if it should not be redirected.
    pub fn redirect_target(self, can_reach: impl Fn(&Address) -> bool) -> Option<(Score, &'a Address)> {
        self.node()
            .availability()
            .redirect_target(&self.node().load, can_reach)
            .map(|other| (other.score, other.address))
    }

    /// Translates an address for a client at `remote` that has connected to `local`. `None` if the client cannot reach
    /// it.
    pub fn address_for(
        self,
        address: &Address,
        local: std::net::SocketAddr,
        remote: std::net::IpAddr,
    ) -> Option<Address> {
        let loopback = &self.node().outbox.loopback;
        loopback
            .host_for_remote(local, remote)
            .map_or_else(|| Some(address.clone()), |host| loopback.external(address, &host))
    }

    /// Converts a recent event to a history entry, with names in place of ids.
    pub fn event_entry(self, event: &mutirao_wire::Event) -> mutirao_wire::HistoryEntry {
        let node = self.node();
        let name = event.server_id.as_ref().and_then(|id| {
            let of_gossip = || Some(node.members().member(id)?.profile.name.as_str());
            node.registry.name_of(id).or_else(of_gossip).or_else(|| node.history.known_name(id))
        });
        node.history.event_entry(event, name, &node.own.identity, &|number| node.queue.id(number), node.own.now)
    }

    /// Whether new clients should be redirected to a web server with this load score.
    pub fn should_redirect_to(self, score: Score) -> bool {
        self.node().load.should_redirect_to(score)
    }

    /// Why nothing is borrowed for the longest-waiting jobs. `None` unless they have waited for `min_wait`, another
    /// master is known, and nothing is borrowed.
    pub fn why_nothing_is_borrowed(self, min_wait: Duration, now: Time) -> Option<String> {
        let Node { queue, slots, loans, registry, .. } = self.node();
        let slots = slots.as_deref()?;
        let is_alone = registry.rows().next().is_none() && !slots.has_lenders();
        if is_alone || slots.is_borrowing() || loans.as_ref()?.is_borrowing() {
            return None;
        }
        let overdue = queue.shares().startable().filter(|(.., since)| *since + min_wait <= now);
        let (class, ..) = overdue.min_by_key(|(.., since)| *since)?;
        let clauses = self.node().waits().why_not_borrowing(&mutirao_scheduler::queue_info_of(queue, class));
        let clauses = clauses.into_iter().map(|(_, clause)| clause).reduce(|first, next| format!("{first}; {next}"));
        clauses.or_else(|| {
            Some(format!("this master {}", super::loans::explain_borrowing(loans.as_ref()?, Some(slots), now)))
        })
    }

    /// The addresses of the peers that answer with this node's id. The registry does not list them.
    pub fn duplicate_id_peers(self) -> Vec<mutirao_wire::Address> {
        self.node().registry.rows().filter(|row| row.is_self).map(|row| row.address.clone()).collect()
    }

    /// The open link to a native master that is ALIVE.
    pub fn link_to(self, master: &ServerId) -> Option<LinkId> {
        self.node().registry.native_link_to(master)
    }

    /// Whether a native master may be down, because gossip suspects it or the connection to it was lost.
    pub fn is_suspect(self, master: &ServerId) -> bool {
        self.node().members().is_suspect(master)
    }

    /// Whether the cluster is large enough that gossip replaces heartbeats between masters.
    #[inline]
    pub fn is_in_large_cluster(self) -> bool {
        self.node().cluster.is_large
    }

    /// Whether gossip over UDP is working.
    pub fn gossips_over_udp(self) -> bool {
        self.node().gossip.as_ref().is_some_and(|gossip| gossip.has_udp())
    }

    /// The number of gossip datagrams accepted since startup.
    pub fn accepted_packets(self) -> u64 {
        self.core.accepted_packets
    }

    /// The number of gossip datagrams that were replayed, out of order, or not from a member.
    pub fn rejected_packets(self) -> u64 {
        self.core.rejected_packets
    }

    /// The number of gossip members in this state, including this node.
    pub fn count_members(self, state: State) -> usize {
        let members = self.node().gossip.iter().flat_map(|gossip| gossip.members().iter());
        members.filter(|member| member.state == state).count()
    }

    /// The healthy web servers registered with other live masters, except those bound to another machine's loopback.
    pub fn remote_servers(self) -> impl Iterator<Item = &'a WebServer> {
        self.node().members().remote_servers()
    }

    /// The shared values, without the writes that are not durable yet. `None` on a worker.
    pub fn values(self) -> Option<&'a ValueTable> {
        self.node().values.as_ref().map(|values| values.table())
    }

    /// The links of `WATCH` clients that may have unsent changes.
    pub fn watchers_behind(self) -> Vec<LinkId> {
        self.node().value_clients.watchers_behind(self.node().values.as_deref())
    }
}

/// Queries about the consensus group and its apps.
impl<'a> CoreView<'a> {
    /// This node's role in its consensus group. `None` if it takes no part in one.
    pub fn group_standing(self) -> Option<GroupStanding> {
        self.node().group_standing()
    }

    /// Whether the consensus group is in use, so that leader and quorum changes are worth showing to users.
    pub fn uses_consensus(self) -> bool {
        self.node().group.as_ref().is_some_and(|group| group.is_in_use())
    }

    /// Whether users should be told who leads the group.
    pub fn shows_leader(self) -> bool {
        self.node().group.as_ref().is_some_and(|group| group.shows_leader())
    }

    /// A short human-readable description of the consensus group. `None` if this node takes no part in one.
    pub fn group_summary(self, now: Time) -> Option<String> {
        self.node().group_summary(now)
    }

    /// This node's state as a member of the consensus group. `None` if it is not a member.
    pub fn group_view(self) -> Option<GroupView> {
        self.node().group.as_ref()?.view_as_member()
    }

    /// The ledger as text, in the form of a snapshot. `None` if this node belongs to no group.
    pub fn ledger_text(self) -> Option<String> {
        self.node().group.as_ref()?.ledger_text()
    }

    /// The input file sets of the current and fallback revisions of all apps.
    pub fn app_inputs(self) -> impl Iterator<Item = &'a String> {
        let records = self.node().group.iter().flat_map(|group| group.apps().records.values());
        records.flat_map(|it| it.fallback.iter().chain([&it.current])).filter_map(|it| it.spec.input.as_ref())
    }

    /// The addresses of the other members of the consensus group.
    pub fn other_member_addresses(self) -> Vec<Address> {
        let members = self.node().group.iter().filter_map(|group| group.members_answer()).flat_map(|it| it.members);
        members.filter(|(it, _)| it.server_id != self.identity().server_id).map(|(it, _)| it.address).collect()
    }

    /// The consensus group, which holds the apps and their recent history. `None` on a worker.
    pub fn consensus_group(self) -> Option<&'a mutirao_group::group::ConsensusGroup> {
        self.node().group.as_deref()
    }

    /// The app instances that are ready to serve requests, each with its app's name.
    pub fn ready_instances(self) -> impl Iterator<Item = (&'a ServiceName, &'a Endpoint)> {
        self.node()
            .group
            .iter()
            .map(|group| group.apps())
            .flat_map(|apps| apps.records.keys().flat_map(|name| apps.ready(name).iter().map(move |it| (name, it))))
    }
}

/// Queries about a master's workers and jobs.
impl<'a> CoreView<'a> {
    /// A summary of a master's workers. `None` on a worker.
    pub fn farm_view(self, now: Time) -> Option<FarmView> {
        self.node().farm_view(now)
    }

    /// The master and worker names for the supervisor report that the node has just emitted.
    pub fn report_names(self) -> mutirao_wire::ReportNames {
        self.node().roster().report_names()
    }

    /// A page of the workers, and whether more follow.
    pub fn workers_after(self, after: Option<&ServerId>, now: Time) -> (Vec<WorkerView>, bool) {
        self.node().farm.view(after, now)
    }

    /// The id, name and GPUs of each worker, with the jobs on each card.
    pub fn gpus(self) -> impl Iterator<Item = (&'a ServerId, &'a str, Vec<mutirao_wire::gpus::Gpu>)> {
        self.node().farm.workers().map(|worker| (worker.id(), worker.name(), worker.gpus_with_jobs()))
    }

    /// How many attempts hold a slot on this worker, including those whose assignment has not been sent yet.
    pub fn attempt_count(self, worker: &ServerId) -> usize {
        self.node().farm.attempt_count(worker)
    }

    /// Whether this worker is reserved for a job that needs it exclusively.
    pub fn has_exclusive_attempt(self, worker: &ServerId) -> bool {
        self.node().farm.has_exclusive_attempt(worker)
    }

    /// The drained workers, including those that are off or belong to other masters.
    pub fn drained_workers(self) -> impl Iterator<Item = &'a ServerId> {
        self.node().farm.drained()
    }

    /// The services of this node and of its workers.
    pub fn local_services(self) -> Vec<ServiceOffer> {
        let node = self.node();
        let is_new = |offer: &ServiceOffer| !node.own.offers.iter().any(|own| own.name == offer.name);
        node.own.offers.iter().cloned().chain(node.farm.offers().into_iter().filter(is_new)).collect()
    }

    /// Whether a run is serving a nested call from another service.
    pub fn is_inner_call(self, run: mutirao_state_machine::RunId) -> bool {
        self.node().depth_of(run) > 0
    }

    /// Per-method statistics of the calls that this node has answered.
    pub fn call_counts(
        self,
    ) -> impl Iterator<Item = (&'a mutirao_farm::calls::CallStatsKey, &'a mutirao_farm::calls::CallStats)> {
        self.node().calls.counts()
    }

    /// The number of workers that are lent or reserved for a borrower, and the number that are borrowed.
    pub fn loan_counts(self) -> (u64, u64) {
        let (lent, borrowed) = self.node().loans.as_ref().map_or((0, 0), |loans| loans.counts());
        let shared = |side| self.node().slots.as_ref().map_or(0, |slots| slots.workers(side).len() as u64);
        (lent + shared(LoanSide::Lender), borrowed + shared(LoanSide::Borrower))
    }

    /// All current loans in both directions.
    pub fn loan_views(self, now: Time) -> Vec<LoanView> {
        self.node().loan_views(now)
    }

    /// The lending credit, ordered by partner. It is computed as of the last input, so that the totals of a later call
    /// are never smaller.
    pub fn credit(self) -> Vec<CreditTotals> {
        let node = self.node();
        node.slots.iter().flat_map(|slots| slots.account().totals(None, node.own.now)).collect()
    }

    /// Whether the lending credit has changed since the event loop was last told to store it.
    pub fn has_unsaved_credit(self) -> bool {
        let node = self.node();
        node.credit_storage.to_store.is_some() || node.slots.as_ref().is_some_and(|slots| slots.account().is_unsaved())
    }

    /// The local workers that get no jobs because they are reserved for a borrower.
    pub fn reserved_workers(self) -> impl Iterator<Item = &'a ServerId> {
        self.node().farm.reserved_workers()
    }

    /// A job's service and method, for checking tokens that are restricted to certain methods.
    pub fn method_of(self, job: &JobRef) -> Option<(&'a ServiceName, &'a ServiceName)> {
        let queue = &self.node().queue;
        queue.class_of(queue.find(job)?).map(|(_, service, method)| (service, method))
    }

    /// The job classes that are waiting only for a free slot. Each item is the class's service, whether it must run on
    /// this master's own workers, and when its oldest job started waiting.
    pub fn waiting_classes(self) -> impl Iterator<Item = (&'a ServiceName, bool, Time)> {
        let queue = &self.node().queue;
        let classes = queue.classes();
        queue.shares().startable().map(|(class, _, since)| (classes.service(class), classes.is_local(class), since))
    }

    /// How many jobs of the same class as this command are waiting. 0 for a job of another service.
    pub fn commands_waiting_like(self, job: JobNumber) -> u64 {
        let queue = &self.node().queue;
        let class = queue.class_of(job).filter(|(_, service, method)| mutirao_wire::is_shell(service, method));
        class.and_then(|(class, ..)| queue.ready().backlog(class)).map_or(0, |(count, _)| count)
    }

    /// Whether a native worker has a slot that is neither in use nor offered to a borrower.
    pub fn has_free_slot(self, worker: &ServerId) -> bool {
        let farm = &self.node().farm;
        farm.is_native(worker) && farm.get(worker).is_some_and(|worker| worker.free_resources().slots() > 0)
    }

    /// What the next job of each class requires, and the scheduler's reason for not starting it. Leaves out a job
    /// whose state is still being written, and all jobs once the node has stopped.
    pub fn wait_reasons(self) -> impl Iterator<Item = (JobRequirements<'a>, WaitReason<'a>)> {
        let Node { queue, slots, .. } = self.node();
        let matcher = self.node().waits().matcher();
        let heads = queue.ready().heads().filter(move |(_, job)| !self.node().own.stopped && queue.is_settled(*job));
        heads.filter_map(move |(class, job)| {
            Some((matcher.requirements(class), matcher.wait_reason(job, slots.as_deref())?))
        })
    }

    /// The guest jobs that a stopped master must persist.
    pub fn guests_to_persist(self) -> Vec<mutirao_wire::slots::StoredGuest> {
        let node = self.node();
        node.slots.as_deref().map(|slots| slots.guests_to_persist(node.own.now)).unwrap_or_default()
    }

    /// Whether this attempt is its job's current attempt, or a speculative one that races it.
    pub fn is_running(self, attempt: &mutirao_wire::Attempt) -> bool {
        let queue = &self.node().queue;
        let running = queue.number(&attempt.job_id).and_then(|number| queue.running_attempt(number));
        running.is_some_and(|(nth, _)| nth == attempt.attempt) || queue.speculative(attempt).is_some()
    }

    /// The number of a job's running attempt, and whether its worker has reported that it is draining.
    pub fn running_attempt(self, job: &JobId) -> Option<(u32, bool)> {
        let Node { queue, farm, .. } = self.node();
        let (attempt, worker) = queue.running_attempt(queue.number(job)?)?;
        Some((attempt, farm.link_of(worker).is_some() && farm.slots_of(worker).is_none()))
    }

    /// The worker on which an attempt waits, if it was sent ahead.
    pub fn successor_on(self, attempt: &mutirao_wire::Attempt) -> Option<&'a ServerId> {
        let queue = &self.node().queue;
        queue.successor_on(queue.successor_of(attempt)?)
    }

    /// The worker running an attempt, if it is an active speculative attempt.
    pub fn speculating_worker(self, attempt: &mutirao_wire::Attempt) -> Option<&'a ServerId> {
        self.node().queue.speculative(attempt).map(|(_, worker)| worker)
    }

    /// The jobs that have attempts exempt from the attempt limit, and the number of such attempts for each.
    pub fn uncounted_attempts(self) -> impl Iterator<Item = (JobId, u32)> {
        self.node().queue.report().uncounted_attempts()
    }

    /// The timeout of each attempt of a job.
    pub fn time_limit_of(self, job: &JobId) -> Option<Duration> {
        let queue = &self.node().queue;
        Some(queue.job(queue.number(job)?)?.timeout())
    }

    /// A job's file set and client-visible state. `None` if it has no files.
    pub fn files_of(self, job: &JobId, now: Time) -> Option<(&'a ServiceName, JobView)> {
        let queue = &self.node().queue;
        let number = queue.find(&JobRef::Id(job.clone()))?;
        Some((queue.options_of(number)?.files.as_ref()?, queue.report().shown_view(number, now, false)?))
    }

    /// Whether a job has finished but its replication partner has not confirmed that yet, as after a restart.
    pub fn has_unconfirmed_end(self, job: &JobId, now: Time) -> bool {
        let queue = &self.node().queue;
        let number = queue.find(&JobRef::Id(job.clone())).filter(|number| queue.awaits_replication(*number));
        number.and_then(|number| queue.report().view(number, now, false)).is_some_and(|job| job.status.is_ended())
    }

    /// The options of a job, if it has any.
    pub fn job_options(self, job: &JobId) -> Option<&'a mutirao_wire::JobOptions> {
        let queue = &self.node().queue;
        queue.options_of(queue.number(job)?)
    }

    /// The result of a successful job, which may contain its outputs.
    pub fn result_of(self, job: &JobId, now: Time) -> Option<mutirao_wire::Json> {
        let queue = &self.node().queue;
        let view = queue.report().view(queue.number(job)?, now, true);
        view.filter(|job| job.status == mutirao_wire::JobStatus::Ok)?.result
    }

    /// Whether this job's inputs may differ from those of the other jobs in its batch.
    pub fn has_own_inputs(self, job: &JobId) -> bool {
        self.job_options(job).is_some_and(mutirao_scheduler::has_own_inputs)
    }

    /// The job that this job's worker will probably get next.
    pub fn promised_after(self, job: &JobId) -> Option<JobId> {
        let queue = &self.node().queue;
        self.node().scheduler.promised_after(queue.number(job)?).map(|number| queue.id(number))
    }

    /// The slot-lending state machine. `None` on a worker.
    pub fn slots(self) -> Option<&'a mutirao_loans::slots::SlotLoans> {
        self.node().slots.as_deref()
    }

    /// The jobs whose outputs must be included when this file set is replicated to the master at `to`.
    pub fn jobs_to_push(self, set: &SetName, to: &Address, now: Time) -> Vec<JobView> {
        let numbers = self.node().replicator.iter().flat_map(|replicator| replicator.jobs_to_push(set, to));
        numbers.filter_map(|number| self.node().queue.report().view(number, now, false)).collect()
    }

    /// The file sets that hold the inherited environment variables of the jobs being replicated to `to` along with
    /// `set`. Includes jobs that will be accepted only once the copy is complete.
    pub fn variables_to_push(self, set: &SetName, to: &Address) -> std::collections::BTreeSet<ServiceName> {
        let numbers = self.node().replicator.iter().flat_map(|replicator| replicator.jobs_to_push(set, to));
        numbers.filter_map(|number| self.node().queue.options_of(number)?.variables.clone()).collect()
    }

    /// A job's dependencies (its `AFTER` option). `None` if it has none, or if its service does not support files.
    pub fn after_of(self, job: &JobId) -> Option<&'a After> {
        let queue = &self.node().queue;
        let number = queue.number(job)?;
        let (_, service, _) = queue.class_of(number)?;
        queue.options_of(number)?.after.as_deref().filter(|_| super::files::supports_files(service))
    }

    /// A cache key for a job's dependencies: two jobs get the same key only if they have the same dependencies. `None`
    /// if the job can no longer run.
    pub fn dependencies_tag(self, job: &JobId) -> Option<String> {
        self.node().queue.batches().dependencies_tag(self.node().queue.number(job)?)
    }

    /// The answer to the last [`super::FileEvent::Inspected`]: a version id of the current outputs of the job's
    /// dependencies, and whether the job ran with those outputs. `None` unless the dependencies are done.
    pub fn inspected(self) -> Option<(u64, bool)> {
        self.node().files.inspected
    }

    /// The answer to the last [`super::FileEvent::RequestsInputs`]: why the job must not get its dependencies' outputs.
    pub fn refused_inputs(self) -> Option<&'a str> {
        self.node().files.refused_inputs.as_deref()
    }

    /// The parameters of a job.
    pub fn params_of(self, job: &JobId) -> Option<mutirao_wire::Json> {
        self.node().queue.params_of(self.node().queue.number(job)?)
    }

    /// Whether a job would now receive only some of its dependencies' outputs.
    pub fn has_incomplete_dependencies(self, job: &JobId) -> bool {
        let queue = &self.node().queue;
        queue.number(job).is_some_and(|number| queue.batches().has_incomplete_dependencies(number))
    }

    /// The services and methods that a batch's jobs call. This scans the whole batch.
    pub fn methods_in(self, batch: &ServiceName) -> Vec<(&'a ServiceName, &'a ServiceName)> {
        self.node().queue.report().methods_in(batch)
    }

    /// The dependencies whose outputs this job receives.
    pub fn dependencies(self, job: &JobId, now: Time) -> Vec<crate::DependencyJob> {
        let queue = &self.node().queue;
        queue.number(job).map(|number| queue.report().dependencies(number, now)).unwrap_or_default()
    }

    /// Iterates over the successful jobs that have a file set, starting after job `after`.
    pub fn jobs_with_outputs(
        self,
        after: Option<JobNumber>,
        now: Time,
    ) -> impl Iterator<Item = (JobNumber, ServiceName, JobView)> {
        self.node().queue.report().jobs_with_outputs(after, now)
    }

    /// The number of retained jobs whose outputs are missing from the file store.
    pub fn lost_outputs(self) -> u64 {
        self.node().queue.batches().lost_outputs()
    }

    /// The results superseded by batch updates that may be deleted to free space, with their file sets.
    pub fn evictable(self) -> impl Iterator<Item = (ServiceName, JobId)> {
        self.node().queue.report().evictable()
    }

    /// Whether any worker is rejecting jobs because its disk is full.
    pub fn any_worker_disk_full(self, now: Time) -> bool {
        self.node().scheduler.any_worker_disk_full(&self.node().queue, now)
    }

    /// The file sets that are still in use. A set may appear more than once.
    pub fn file_sets_in_use(self) -> impl Iterator<Item = &'a ServiceName> {
        self.node().queue.jobs().file_sets()
    }
}

/// The state of a worker node. On a master, these methods return nothing.
impl<'a> CoreView<'a> {
    /// The runner of this worker's app instances. `None` until a master has asked for app reports.
    pub fn instance_runner(self) -> Option<&'a mutirao_group::apps::InstanceRunner> {
        self.node().instance_runner.as_deref()
    }

    /// The attempts that a restart of this worker would lose.
    pub fn held_attempts(self) -> Vec<mutirao_wire::Attempt> {
        self.node().worker.as_ref().map(|worker| worker.held_attempts()).unwrap_or_default()
    }

    /// Why this worker has shut itself down, if it has.
    pub fn exit_reason(self) -> Option<mutirao_worker::WorkerExitReason> {
        self.node().worker.as_ref()?.exit_reason()
    }

    /// The master of this worker.
    pub fn master_address(self) -> Option<Address> {
        self.node().worker.as_ref()?.state().master
    }

    /// The link to the native master that this worker serves now.
    pub fn native_master_link(self) -> Option<LinkId> {
        self.node().worker.as_ref()?.native_link()
    }

    /// Whether this worker's master serves other machines without requiring a token.
    pub fn master_is_unauthenticated(self) -> bool {
        self.node().exec_policy.master_is_unauthenticated
    }

    /// The master for which this worker runs jobs now, and the link to it.
    pub fn current_master(self) -> Option<(&'a Address, Option<LinkId>)> {
        self.node().worker.as_ref()?.master()
    }

    /// The resources granted to a run on this worker, if its job has needs.
    pub fn resource_grant(
        self,
        run: mutirao_state_machine::RunId,
    ) -> Option<&'a std::sync::Arc<mutirao_wire::needs::ResourceGrant>> {
        self.node().worker.as_ref()?.grant(run)
    }

    /// How many jobs this worker runs.
    pub fn running_jobs(self) -> Option<u64> {
        self.node().worker.as_ref().map(|worker| worker.running())
    }

    /// Explains why this worker is not serving its home master. `None` if it is, or if it has no home master yet.
    pub fn away_from_home(self) -> Option<String> {
        self.node().worker.as_ref()?.away_from_home()
    }

    /// The owner and the current master of this worker.
    pub fn ownership_view(self) -> Option<OwnershipView> {
        self.node().worker.as_ref().map(|worker| worker.ownership_view())
    }
}

//! What the console, the metrics, HTTP, the authentication and the oracles of the simulator read of a node, without
//! sending it a request.

use std::time::Duration;

use mutirao_group::{GroupStanding, GroupView};
use mutirao_peers::values::Table;
use mutirao_queue::history::History;
use mutirao_state_machine::{Config, FarmView, Identity, JobNumber, LinkId};
use mutirao_wire::apps::Endpoint;
use mutirao_wire::favours::Favours;
use mutirao_wire::gossip::{State, WebServer};
use mutirao_wire::slots::Side;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Address, After, Body, Heartbeat, JobId, JobRef, JobView, LoadAnswer, LoanView, NodeEntry, Score, ServerId,
    ServiceName, ServiceOffer, SetName, WorkerView,
};
use mutirao_worker::{AssignmentView, Phase};

use super::Node;
use super::interface::Core;
use super::statistics::Statistics;

/// A node between two inputs. It is a reference, and changes nothing.
#[derive(Clone, Copy, Debug)]
pub struct CoreView<'a> {
    core: &'a Core,
}

/// The node itself.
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

    /// The time since the start.
    pub fn uptime(self, now: Time) -> Duration {
        now.since(self.node().own.started)
    }

    /// The load, as `LOAD` reports it.
    pub fn load(self) -> LoadAnswer {
        self.node().load()
    }

    /// The figures for monitoring.
    pub fn statistics(self, now: Time) -> Statistics<'a> {
        self.node().statistics(now)
    }

    /// The conditions for taking new work, each with its name and whether it holds. A quorum is not among them, because
    /// jobs and calls need none.
    pub fn readiness(self, now: Time) -> Vec<(&'static str, bool)> {
        let node = self.node();
        match node.worker.as_ref().map(|worker| worker.state().phase) {
            Some(phase) => vec![("shutdown", phase != Phase::Draining), ("master", phase == Phase::Serving)],
            None => vec![
                ("shutdown", !node.own.stopped && !node.maintenance.is_stopping()),
                ("drain", !node.availability().is_drained()),
                ("disk", node.queue.disk_trouble(now).is_none()),
                ("values", node.values.as_ref().is_none_or(|values| values.is_ready())),
            ],
        }
    }

    /// The history, for storing it. That of a worker stays empty.
    #[inline]
    pub fn history(self) -> &'a History {
        &self.node().history
    }

    /// The answer to a heartbeat. Nothing is learnt from it.
    pub fn heartbeat_answer(self, link: LinkId, heartbeat: &Heartbeat) -> Body {
        self.node().description().heartbeat_answer(link, heartbeat)
    }

    /// Whether anybody can reach this node, while the peer on this link may serve only its own machine.
    pub fn would_expose(self, link: LinkId) -> bool {
        self.node().directory().would_expose(link)
    }

    /// What the last tick has wrongly left due. `None` if nothing.
    pub fn broken_progress(self) -> Option<&'a str> {
        self.node().broken_progress()
    }
}

/// Other masters, and what they share.
impl<'a> CoreView<'a> {
    /// The known nodes, as `NODES` reports them, ordered by key.
    pub fn registry(self, now: Time) -> Vec<NodeEntry> {
        self.node().registry(now)
    }

    /// The peers that this node calls, as heartbeats alone show them.
    pub fn called_peers(self, now: Time) -> Vec<NodeEntry> {
        self.node().registry.view(now)
    }

    /// An entry for this node, followed by those of all other known nodes.
    pub fn masters(self, now: Time) -> Vec<NodeEntry> {
        self.node().masters(now)
    }

    /// The master to which a new client is sent, among those that it `can_reach`, with its score. `None`: it stays here.
    pub fn better_master(self, can_reach: impl Fn(&Address) -> bool) -> Option<(Score, &'a Address)> {
        self.node().availability().better_master(&self.node().load, can_reach).map(|other| (other.score, other.address))
    }

    /// This address as a client at `remote` must use it, which has connected to `local`. `None` if it cannot connect there.
    pub fn address_for(
        self,
        address: &Address,
        local: std::net::SocketAddr,
        remote: std::net::IpAddr,
    ) -> Option<Address> {
        let loopback = &self.node().comm.loopback;
        loopback
            .host_for_remote(local, remote)
            .map_or_else(|| Some(address.clone()), |host| loopback.external(address, &host))
    }

    /// An event of the latest inputs as the history shows it, with names instead of ids.
    pub fn entry_of(self, event: &mutirao_wire::Event) -> mutirao_wire::HistoryEntry {
        let node = self.node();
        let name = event.server_id.as_ref().and_then(|id| {
            let of_gossip = || Some(node.members().member(id)?.profile.name.as_str());
            node.registry.name_of(id).or_else(of_gossip).or_else(|| node.history.known_name(id))
        });
        node.history.entry_of(event, name, &node.own.identity, &|number| node.queue.id(number), node.own.now)
    }

    /// Whether new clients are better off at a web server with this score.
    pub fn yields_to(self, score: Score) -> bool {
        self.node().load.yields_to(score)
    }

    /// Why the jobs that have waited longest get no help. `None` unless they have waited for `patience`, another master
    /// is known, and nothing is borrowed.
    pub fn why_nothing_is_borrowed(self, patience: Duration, now: Time) -> Option<String> {
        let Node { queue, slots, loans, registry, .. } = self.node();
        let slots = slots.as_deref()?;
        let is_alone = registry.rows().next().is_none() && !slots.has_lenders();
        if is_alone || slots.is_borrowing() || loans.as_ref()?.is_borrowing() {
            return None;
        }
        let overdue = queue.startable().filter(|(.., since)| *since + patience <= now);
        let (pair, ..) = overdue.min_by_key(|(.., since)| *since)?;
        let clauses = self.node().waits().why_no_help(&super::slots::lane_of(queue, pair));
        let clauses = clauses.into_iter().map(|(_, clause)| clause).reduce(|first, next| format!("{first}; {next}"));
        clauses.or_else(|| Some(format!("this master {}", super::loans::why_asks(loans.as_ref()?, Some(slots), now))))
    }

    /// The addresses of the peers that answer with this node's id. The registry does not list them.
    pub fn doubles(self) -> Vec<mutirao_wire::Address> {
        self.node().registry.rows().filter(|row| row.is_self).map(|row| row.address.clone()).collect()
    }

    /// The open link to a native master that is ALIVE.
    pub fn link_to(self, master: &ServerId) -> Option<LinkId> {
        self.node().registry.native_link_to(master)
    }

    /// Whether there are signs that a native master is gone: a suspicion, or the loss of the connection to it.
    pub fn doubts(self, master: &ServerId) -> bool {
        self.node().members().doubts(master)
    }

    /// Whether gossip has replaced the heartbeats between masters.
    #[inline]
    pub fn is_in_large_cluster(self) -> bool {
        self.node().cluster.is_large
    }

    /// Whether datagrams of gossip get through.
    pub fn gossips_over_udp(self) -> bool {
        self.node().gossip.as_ref().is_some_and(|gossip| gossip.has_udp())
    }

    /// The datagrams of gossip that were accepted since the start.
    pub fn accepted_packets(self) -> u64 {
        self.core.accepted_packets
    }

    /// Those that were replayed, overtaken by a later one, or not from a member.
    pub fn rejected_packets(self) -> u64 {
        self.core.rejected_packets
    }

    /// The members of gossip in this state, including this node.
    pub fn count_members(self, state: State) -> usize {
        let members = self.node().gossip.iter().flat_map(|gossip| gossip.members().iter());
        members.filter(|member| member.state == state).count()
    }

    /// The healthy web servers of the other live masters, but for those on the loopback of another machine.
    pub fn remote_servers(self) -> impl Iterator<Item = &'a WebServer> {
        self.node().members().remote_servers()
    }

    /// The shared values, without the writes that are not durable yet. `None` on a worker.
    pub fn values(self) -> Option<&'a Table> {
        self.node().values.as_ref().map(|values| values.table())
    }

    /// The links that watch shared values, and may not have been sent every change.
    pub fn watchers_behind(self) -> Vec<LinkId> {
        self.node().value_clients.watchers_behind(self.node().values.as_deref())
    }
}

/// The group.
impl<'a> CoreView<'a> {
    /// The role of this node in its group. `None` if it takes no part in agreement.
    pub fn group_standing(self) -> Option<GroupStanding> {
        self.node().group_standing()
    }

    /// Whether anybody uses agreement, so that people want to hear of leaders and majorities.
    pub fn uses_agreement(self) -> bool {
        self.node().group.as_ref().is_some_and(|group| group.is_in_use())
    }

    /// A short description of the group for people. `None` if this node takes no part in agreement.
    pub fn group_summary(self, now: Time) -> Option<String> {
        self.node().group_summary(now)
    }

    /// The state of this member. `None` if it belongs to no group.
    pub fn group_view(self) -> Option<GroupView> {
        self.node().group.as_ref()?.view_as_member()
    }

    /// The ledger as text, in the form of a snapshot. `None` if this node belongs to no group.
    pub fn ledger_text(self) -> Option<String> {
        self.node().group.as_ref()?.ledger_text()
    }

    /// The sets of files that the current and the fallback revisions of apps use.
    pub fn app_inputs(self) -> impl Iterator<Item = &'a String> {
        let records = self.node().group.iter().flat_map(|group| group.apps().records.values());
        records.flat_map(|it| it.fallback.iter().chain([&it.current])).filter_map(|it| it.spec.input.as_ref())
    }

    /// The addresses of the other members.
    pub fn fellow_addresses(self) -> Vec<Address> {
        let members = self.node().group.iter().filter_map(|group| group.members_answer()).flat_map(|it| it.members);
        members.filter(|(it, _)| it.server_id != self.identity().server_id).map(|(it, _)| it.address).collect()
    }

    /// The group, which knows the apps and what has happened to them. `None` on a worker.
    pub fn group_of_apps(self) -> Option<&'a mutirao_group::group::Group> {
        self.node().group.as_deref()
    }

    /// The instances that get requests, each with its app.
    pub fn ready_instances(self) -> impl Iterator<Item = (&'a ServiceName, &'a Endpoint)> {
        self.node()
            .group
            .iter()
            .map(|group| group.apps())
            .flat_map(|apps| apps.records.keys().flat_map(|name| apps.ready(name).iter().map(move |it| (name, it))))
    }
}

/// The workers and jobs of a master.
impl<'a> CoreView<'a> {
    /// The farm of a master. `None` on a worker.
    pub fn farm_view(self, now: Time) -> Option<FarmView> {
        self.node().farm_view(now)
    }

    /// The names that belong to the report which the node has just put out.
    pub fn report_names(self) -> mutirao_wire::ReportNames {
        self.node().roster().report_names()
    }

    /// A page of the workers, and whether more follow.
    pub fn workers_after(self, after: Option<&ServerId>, now: Time) -> (Vec<WorkerView>, bool) {
        self.node().farm.view(after, now)
    }

    /// How many attempts have a slot of this worker, including those whose orders wait.
    pub fn attempts_at(self, worker: &ServerId) -> usize {
        self.node().farm.attempts_at(worker)
    }

    /// Whether this worker is kept for a job that must run alone.
    pub fn is_kept_for_one_job(self, worker: &ServerId) -> bool {
        self.node().farm.is_kept_for_one_job(worker)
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

    /// Whether a run serves the call of another service.
    pub fn is_inner_call(self, run: mutirao_state_machine::RunId) -> bool {
        self.node().depth_of(run) > 0
    }

    /// The calls that this node has answered, by method.
    pub fn call_counts(
        self,
    ) -> impl Iterator<Item = (&'a mutirao_farm::calls::Counted, &'a mutirao_farm::calls::Tally)> {
        self.node().calls.counts()
    }

    /// The number of own workers that are lent or promised, and of borrowed workers.
    pub fn loan_counts(self) -> (u64, u64) {
        let (lent, borrowed) = self.node().loans.as_ref().map_or((0, 0), |loans| loans.counts());
        let shared = |side| self.node().slots.as_ref().map_or(0, |slots| slots.workers(side).len() as u64);
        (lent + shared(Side::Lender), borrowed + shared(Side::Borrower))
    }

    /// All current loans in both directions.
    pub fn loan_views(self, now: Time) -> Vec<LoanView> {
        self.node().loan_views(now)
    }

    /// The account of favours, ordered by partner. It is that of the last input, so no later total is smaller.
    pub fn favours(self) -> Vec<Favours> {
        let node = self.node();
        node.slots.iter().flat_map(|slots| slots.account().totals(None, node.own.now)).collect()
    }

    /// Whether the account has changed since the event loop was last told to store it.
    pub fn has_unsaved_favours(self) -> bool {
        let node = self.node();
        node.bookkeeping.to_store.is_some() || node.slots.as_ref().is_some_and(|slots| slots.account().is_unsaved())
    }

    /// Own workers that get no jobs because they are promised to a borrower.
    pub fn spoken_for(self) -> impl Iterator<Item = &'a ServerId> {
        self.node().farm.spoken_for()
    }

    /// The service and method of a job, for tokens that may use only some.
    pub fn method_of(self, job: &JobRef) -> Option<(&'a ServiceName, &'a ServiceName)> {
        let queue = &self.node().queue;
        queue.pair_of(queue.find(job)?).map(|(_, service, method)| (service, method))
    }

    /// The kinds of jobs that lack only a slot: their service, whether they are local, and since when the oldest has
    /// waited.
    pub fn waiting_lanes(self) -> impl Iterator<Item = (&'a ServiceName, bool, Time)> {
        let queue = &self.node().queue;
        queue.startable().map(|(pair, _, since)| (queue.method_of(pair).0, queue.group_of(pair).1, since))
    }

    /// What a master that has stopped must store of its guest jobs.
    pub fn kept_guests(self) -> Vec<mutirao_wire::slots::KeptGuest> {
        let node = self.node();
        node.slots.as_deref().map(|slots| slots.kept_guests(node.own.now)).unwrap_or_default()
    }

    /// Whether this attempt is the one that its job runs, or races that one.
    pub fn runs(self, attempt: &mutirao_wire::Attempt) -> bool {
        let queue = &self.node().queue;
        let running = queue.number(&attempt.job_id).and_then(|number| queue.running_at(number));
        running.is_some_and(|(nth, _)| nth == attempt.attempt) || queue.speculative(attempt).is_some()
    }

    /// The number of the attempt that a job runs, and whether its worker has said that it takes no more jobs.
    pub fn running_attempt(self, job: &JobId) -> Option<(u32, bool)> {
        let Node { queue, farm, .. } = self.node();
        let (attempt, worker) = queue.running_at(queue.number(job)?)?;
        Some((attempt, farm.link_of(worker).is_some() && farm.slots_of(worker).is_none()))
    }

    /// The worker of an attempt, if that is speculative and still wanted.
    pub fn speculating_worker(self, attempt: &mutirao_wire::Attempt) -> Option<&'a ServerId> {
        self.node().queue.speculative(attempt).map(|(_, worker)| worker)
    }

    /// All jobs with attempts that do not count, with the number of these attempts.
    pub fn all_spared(self) -> impl Iterator<Item = (JobId, u32)> {
        self.node().queue.all_spared()
    }

    /// How long an attempt at a job may take.
    pub fn time_limit_of(self, job: &JobId) -> Option<Duration> {
        let queue = &self.node().queue;
        queue.time_limit_of(queue.number(job)?)
    }

    /// The set of files and the shown state of a job that has files.
    pub fn files_of(self, job: &JobId, now: Time) -> Option<(&'a ServiceName, JobView)> {
        let queue = &self.node().queue;
        let number = queue.find(&JobRef::Id(job.clone()))?;
        Some((queue.options_of(number)?.files.as_ref()?, queue.shown(number, now, false)?))
    }

    /// Whether a job has ended, but the master with its other copy has not confirmed that, as after a restart.
    pub fn has_unconfirmed_end(self, job: &JobId, now: Time) -> bool {
        let queue = &self.node().queue;
        let number = queue.find(&JobRef::Id(job.clone())).filter(|number| queue.is_uncopied(*number));
        number.and_then(|number| queue.view(number, now, false)).is_some_and(|job| job.status.is_ended())
    }

    /// The options of a job, if it has any.
    pub fn job_options(self, job: &JobId) -> Option<&'a mutirao_wire::JobOptions> {
        let queue = &self.node().queue;
        queue.options_of(queue.number(job)?)
    }

    /// The result of a job that is OK, which may have its outputs.
    pub fn result_of(self, job: &JobId, now: Time) -> Option<mutirao_wire::Json> {
        let queue = &self.node().queue;
        queue.view(queue.number(job)?, now, true).filter(|job| job.status == mutirao_wire::JobStatus::Ok)?.result
    }

    /// Whether the next job of the same batch may have other inputs than this one.
    pub fn has_own_inputs(self, job: &JobId) -> bool {
        let queue = &self.node().queue;
        queue.number(job).and_then(|number| queue.options_of(number)).is_some_and(super::prefetch::has_own_inputs)
    }

    /// The job that the worker of this one will probably get next.
    pub fn promised_after(self, job: &JobId) -> Option<JobId> {
        let queue = &self.node().queue;
        self.node().files.promises.after(queue.number(job)?).map(|number| queue.id(number))
    }

    /// The slots that this master lends and borrows. `None` on a worker.
    pub fn slots(self) -> Option<&'a mutirao_loans::slots::Slots> {
        self.node().slots.as_deref()
    }

    /// The jobs whose outputs must be among the files of this set that are being copied to another master.
    pub fn jobs_to_push(self, set: &SetName, to: &Address, now: Time) -> Vec<JobView> {
        let numbers = self.node().copies.iter().flat_map(|copies| copies.jobs_to_push(set, to));
        numbers.filter_map(|number| self.node().queue.view(number, now, false)).collect()
    }

    /// The sets with the inherited variables of those jobs, including jobs that are accepted only after the push.
    pub fn variables_to_push(self, set: &SetName, to: &Address) -> mutirao_sorted::SortedSet<ServiceName> {
        let numbers = self.node().copies.iter().flat_map(|copies| copies.jobs_to_push(set, to));
        numbers.filter_map(|number| self.node().queue.options_of(number)?.variables.clone()).collect()
    }

    /// What a job waits for, if it has `AFTER` and a service that takes files.
    pub fn after_of(self, job: &JobId) -> Option<&'a After> {
        let queue = &self.node().queue;
        let number = queue.number(job)?;
        let (_, service, _) = queue.pair_of(number)?;
        queue.options_of(number)?.after.as_deref().filter(|_| super::files::takes_files(service))
    }

    /// A text that is the same for two jobs only if their predecessors are. `None` if the job can no longer run.
    pub fn predecessors_tag(self, job: &JobId) -> Option<String> {
        self.node().queue.predecessors_tag(self.node().queue.number(job)?)
    }

    /// For the job of the last [`super::FileNews::Inspected`]: an id of the current outputs of its predecessors, and
    /// whether it ran with those. `None` unless they are done.
    pub fn inspected(self) -> Option<(u64, bool)> {
        self.node().files.inspected
    }

    /// The parameters of a job.
    pub fn params_of(self, job: &JobId) -> Option<mutirao_wire::Json> {
        self.node().queue.params_of(self.node().queue.number(job)?)
    }

    /// Whether a job would now get only a part of the outputs of its predecessors.
    pub fn lacks_predecessors(self, job: &JobId) -> bool {
        self.node().queue.number(job).is_some_and(|number| self.node().queue.lacks_predecessors(number))
    }

    /// The services and methods of the jobs of a batch. It visits all of them.
    pub fn methods_in(self, batch: &ServiceName) -> Vec<(&'a ServiceName, &'a ServiceName)> {
        self.node().queue.methods_in(batch)
    }

    /// The jobs whose outputs this one gets.
    pub fn predecessors(self, job: &JobId, now: Time) -> Vec<crate::Predecessor> {
        let queue = &self.node().queue;
        queue.number(job).map(|number| queue.predecessors(number, now)).unwrap_or_default()
    }

    /// The OK jobs after this number that have a set of files.
    pub fn jobs_with_outputs(
        self,
        after: Option<JobNumber>,
        now: Time,
    ) -> impl Iterator<Item = (JobNumber, ServiceName, JobView)> {
        self.node().queue.jobs_with_outputs(after, now)
    }

    /// How many of the kept jobs have lost their outputs.
    pub fn lost_outputs(self) -> u64 {
        self.node().queue.lost_outputs()
    }

    /// The displaced results that may be deleted to free space, with their sets of files.
    pub fn evictable(self) -> impl Iterator<Item = (ServiceName, JobId)> {
        self.node().queue.evictable()
    }

    /// Whether a worker hands jobs back because its disk is full.
    pub fn has_full_worker(self, now: Time) -> bool {
        self.node().queue.has_full_worker(now)
    }

    /// The sets of files that must be kept. A set may appear several times.
    pub fn file_sets_in_use(self) -> impl Iterator<Item = &'a ServiceName> {
        self.node().queue.file_sets()
    }
}

/// A worker. Each is `None` on a master.
impl<'a> CoreView<'a> {
    /// The instances of apps on this worker, once a master has asked for reports.
    pub fn keeper(self) -> Option<&'a mutirao_group::apps::Keeper> {
        self.node().keeper.as_deref()
    }

    /// The attempts that a restart of this worker would lose.
    pub fn held_attempts(self) -> Vec<mutirao_wire::Attempt> {
        self.node().worker.as_ref().map(|worker| worker.held_attempts()).unwrap_or_default()
    }

    /// Why this worker has ended by itself, if it has.
    pub fn ending(self) -> Option<mutirao_worker::Ending> {
        self.node().worker.as_ref()?.ending()
    }

    /// The master of this worker.
    pub fn master_address(self) -> Option<Address> {
        self.node().worker.as_ref()?.state().master
    }

    /// The link to the native master that this worker serves now.
    pub fn native_master_link(self) -> Option<LinkId> {
        self.node().worker.as_ref()?.native_link()
    }

    /// Whether that master serves other machines without asking for a token.
    pub fn master_serves_anybody(self) -> bool {
        self.node().permits.master_serves_anybody
    }

    /// The master for which this worker runs jobs now, and the link to it.
    pub fn current_master(self) -> Option<(&'a Address, Option<LinkId>)> {
        self.node().worker.as_ref()?.master()
    }

    /// What a run of this worker has got, if its job has needs.
    pub fn allotment(
        self,
        run: mutirao_state_machine::RunId,
    ) -> Option<&'a std::sync::Arc<mutirao_wire::needs::Allotment>> {
        self.node().worker.as_ref()?.allotment(run)
    }

    /// How many jobs this worker runs.
    pub fn running_jobs(self) -> Option<u64> {
        self.node().worker.as_ref().map(|worker| worker.running())
    }

    /// Why this worker is not with its owner. `None` if it is, or if it has no owner yet.
    pub fn away_from_home(self) -> Option<String> {
        self.node().worker.as_ref()?.away_from_home()
    }

    /// The owner and the current master of this worker.
    pub fn assignment_view(self) -> Option<AssignmentView> {
        self.node().worker.as_ref().map(|worker| worker.assignment_view())
    }
}

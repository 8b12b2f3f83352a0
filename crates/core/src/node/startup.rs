//! Node startup: a builder for the configuration and persisted state, and the initialisation order of the node's
//! components.

use std::time::Duration;

use mutirao_group::AgreementConfig;
use mutirao_group::apps::WorkerIncarnation;
use mutirao_group::group::{ConsensusGroup, Entropy, LocalNode};
use mutirao_loans::course;
use mutirao_loans::course::{CourseProtocol, CourseSettings};
use mutirao_loans::slots::{CreditAccount, SlotConfig, SlotLoans};
use mutirao_loans::whole::{LoanConfig, WorkerLoans};
use mutirao_peers::gossip::Gossip;
use mutirao_peers::values::SharedValues;
use mutirao_queue::history::History;
use mutirao_state_machine::course_state::CourseState;
use mutirao_state_machine::grace_policy::GracePolicy;
use mutirao_state_machine::masters::ExpectedMaster;
use mutirao_state_machine::worker_timing::lost_after;
use mutirao_state_machine::{Config, ConfigError, Identity, LoadConfig, RestoreHistory, StoredGroup, StoredJob};
use mutirao_wire::batch::{Gaps, OpenMark, marked_batch};
use mutirao_wire::credit::CreditTotals;
use mutirao_wire::gossip::{Bits, Profile};
use mutirao_wire::needs::WorkerResources;
use mutirao_wire::shared::Entry;
use mutirao_wire::slots::{LoanSide, SlotHello, StoredGuest};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, MAX_NAME_BYTES, Role};

use super::Node;

/// The settings and the stored state with which [`super::Core::start`] starts a node.
#[derive(Debug)]
pub struct Startup {
    config: Config,
    identity: Identity,
    boot: u32,
    seed: u64,
    /// The jobs of the previous run. They must be sorted by number.
    pub jobs: Vec<StoredJob>,
    /// What the store knows about being restored from a backup, which shows what the stored state may be missing.
    pub restore_history: RestoreHistory,
    /// The history of finished jobs and events from before the restart.
    pub history: Option<History>,
    /// Enables the shared key-value store on a master, and restores these entries. Each comes with the Unix time at
    /// which it was stored.
    pub values: Option<Vec<(Duration, Entry)>>,
    /// How long a master keeps running its jobs after it is told to stop. Default zero.
    pub stop_grace: Duration,
    /// The default number of masters that store each job: 1 (the default) or 2.
    pub default_copies: u32,
    /// Whether the event loop passes on only authorised messages. If so, this node can be reachable from other machines
    /// without exposing the `shell` service. The event loop must then flag a master's answer to ALIVE as `open`
    /// (unauthenticated) unless that master has proved that it knows the secret. Default `false`.
    pub is_protected: bool,
    /// Allows this master's consensus group to count as a classroom exercise, which it may archive and leave to join
    /// another group. Set it only if no earlier run had a secret, and if the caller carries out
    /// [`mutirao_state_machine::Output::ArchiveGroup`].
    pub may_be_exercise: bool,
    gossip: Option<(u64, bool)>,
    /// Set if the event loop can run app instances, as processes under watchdogs.
    pub instance_session: Option<WorkerIncarnation>,
    /// The resources that a worker reports in addition to its slots. Without them, the worker is treated like one of
    /// version 0.1, and gets no jobs that use newer options.
    pub resources: Option<WorkerResources>,
    /// The master that a worker connects to if discovery finds none.
    pub fallback: Option<Address>,
    /// The tag (display label) that a master publishes. An empty tag removes the one from before a restart.
    pub tag: Option<String>,
    /// Whether the node belongs to a lab, where users share the workers fairly and jobs on unresponsive workers get a
    /// grace period.
    pub is_lab: bool,
    group: Option<(AgreementConfig, StoredGroup, [u8; 32], u64)>,
    /// Takes a snapshot of the ledger after this many entries, at least 1, so that short simulations include snapshots.
    /// Default 4096.
    pub snapshot_every: Option<u64>,
    loans: Option<(LoanConfig, u32, u64)>,
    /// Enables lending and borrowing slots. Requires [`Startup::loans`].
    pub slots: Option<SlotConfig>,
    /// Restores the lending credit of a master that has [`Startup::slots`], and enables saving it.
    pub credit: Option<Vec<CreditTotals>>,
    /// Restores these guest jobs, and makes the master leave its guests running when it shuts down. After the shutdown,
    /// the caller must persist `CoreView::guests_to_persist`. Requires [`Startup::slots`].
    pub guests: Option<Vec<StoredGuest>>,
    /// Restores the record of which master answered at each configured peer address in earlier runs.
    pub expected_masters: Vec<(Address, ExpectedMaster)>,
    course: Option<(course::CourseSettings, Option<CourseState>, u64)>,
}

impl Startup {
    /// Creates a builder with no persisted state. `boot` is this identity's boot count, which must never repeat.
    ///
    /// # Errors
    /// Fails if the configuration is inconsistent.
    pub fn new(config: Config, identity: Identity, boot: u32, seed: u64) -> Result<Startup, ConfigError> {
        config.check()?;
        Ok(Startup {
            config,
            identity,
            boot,
            seed,
            jobs: Vec::new(),
            restore_history: RestoreHistory::default(),
            history: None,
            values: None,
            stop_grace: Duration::ZERO,
            default_copies: 1,
            is_protected: false,
            may_be_exercise: false,
            gossip: None,
            instance_session: None,
            resources: None,
            fallback: None,
            tag: None,
            is_lab: false,
            group: None,
            snapshot_every: None,
            loans: None,
            slots: None,
            credit: None,
            guests: None,
            expected_masters: Vec::new(),
            course: None,
        })
    }

    /// Makes a master take part in gossip, over TCP only unless it `has_udp`. `run` must be random data from the
    /// operating system, because it prevents outsiders from forging packets.
    pub fn gossip(&mut self, run: u64, has_udp: bool) {
        self.gossip = Some((run, has_udp));
    }

    /// Makes a master take part in a consensus group, starting from the stored state. `entropy` must come from the
    /// operating system, because keys and challenges are derived from it.
    pub fn group(&mut self, settings: AgreementConfig, stored: StoredGroup, entropy: [u8; 32], seed: u64) {
        self.group = Some((settings, stored, entropy, seed));
    }

    /// Whether the master was in a group in its last run.
    pub fn has_stored_group(&self) -> bool {
        self.group.as_ref().is_some_and(|(_, stored, ..)| stored.membership.is_some())
    }

    /// Enables lending and borrowing whole workers. `boot` is the boot count passed to [`Startup::new`]. It keeps the
    /// workers' epochs (ownership versions) unique across restarts.
    pub fn loans(&mut self, settings: LoanConfig, boot: u32, seed: u64) {
        self.loans = Some((settings, boot, seed));
    }

    /// Sets the identities used in the course protocol (generation 2026/2), and restores that protocol's stored state.
    /// If `state` is `None`, nothing is persisted.
    pub fn course(&mut self, settings: course::CourseSettings, state: Option<CourseState>, seed: u64) {
        self.course = Some((settings, state, seed));
    }

    /// Builds the node and starts its parts in order. Each part may use those started before it.
    pub(super) fn into_node(self, wall: Duration, now: Time) -> Result<Node, String> {
        let grace_policy = if self.is_lab { GracePolicy::Growing } else { GracePolicy::Strict };
        let is_master = self.config.role == Role::Master;
        let mut node = Node::assemble(&self.config, &self.identity, self.boot, self.seed, now);
        node.queue.set_restore_history(self.restore_history);
        node.queue.set_grace_policy(grace_policy);
        node.restore_jobs(self.jobs, now);
        node.registry.restore_occupants(self.expected_masters);
        // Job dependencies are checked before the shared values are loaded. Until then, treat every batch that has a
        // stored shared value as still being submitted, so that it is not mistaken for complete.
        for name in self.values.iter().flatten().filter_map(|(_, entry)| marked_batch(&entry.key)) {
            let mut marks = Gaps::default();
            marks.open.push(OpenMark::default());
            node.queue.batches_mut().set_marks(&name, marks);
            node.batch_sync.unread.insert(name);
        }
        node.maintenance.grace = self.stop_grace;
        node.exec_policy.instance_session = self.instance_session;
        if let Some((worker, resources)) = node.worker.as_mut().zip(self.resources) {
            worker.set_resources(resources);
        }
        if let Some(worker) = &mut node.worker {
            worker.set_fallback(self.fallback);
            worker.set_grace_policy(grace_policy);
        }
        if let Some(history) = self.history {
            node.history = history;
        }
        node.history_handler().start_accounting(self.boot > 1, wall);
        node.intake_state.replicates_by_default = self.default_copies > 1;
        if self.is_protected {
            node.own.protected = true;
            node.farm.mark_secured();
        }
        if let Some((settings, stored, entropy, seed)) = self.group {
            node.agree(settings, stored, entropy, seed, now)?;
            node.wall_clock(wall, now);
        }
        if let Some(group) = node.group.as_mut().filter(|_| self.restore_history.is_catching_up) {
            group.mark_restored(now);
        }
        if let Some(group) = &mut node.group {
            group.may_be_exercise = self.may_be_exercise && !self.is_protected;
        }
        if let (Some(group), Some(entries)) = (&mut node.group, self.snapshot_every) {
            group.snapshot_every = entries.max(1);
        }
        if let Some((settings, boot, seed)) = self.loans {
            node.lend(settings, boot, seed, now)?;
        }
        if let Some(settings) = self.slots.filter(|_| node.loans.is_some()) {
            node.start_slots(settings, grace_policy, now);
        }
        if let (Some(slots), Some(stored)) = (&mut node.slots, self.credit) {
            *slots.account_mut() = CreditAccount::restored(stored);
            node.credit_storage.is_durable = true;
        }
        if let (Some(slots), Some(stored)) = (&mut node.slots, self.guests) {
            slots.restore_guests(stored, now);
            node.credit_storage.keeps_guests = true;
        }
        if let Some((settings, state, seed)) = self.course {
            node.start_course(settings, state, seed, wall, now);
        }
        if let Some((run, has_udp)) = self.gossip {
            node.start_gossip(run, has_udp, self.seed.rotate_left(48), now);
        }
        if is_master && let Some(stored) = self.values {
            node.start_values(stored, wall, now);
        }
        if self.is_lab {
            node.queue.enable_user_shares();
            node.slots.iter_mut().for_each(|slots| slots.enable_fair_share());
        }
        if let Some(tag) = self.tag {
            let own = node.own.identity.server_id.clone();
            node.value_requests().publish_tag(&own, &tag, None, now);
        }
        Ok(node)
    }
}

impl Node {
    /// Makes this master take part in a consensus group, starting from the stored state. Call it once, before the first
    /// input. `entropy` must come from the operating system, because keys and challenges are derived from it.
    ///
    /// # Errors
    /// If the settings are out of range or the stored state is inconsistent. The node then takes no part in a consensus
    /// group.
    pub(crate) fn agree(
        &mut self,
        settings: AgreementConfig,
        stored: StoredGroup,
        entropy: [u8; 32],
        seed: u64,
        now: Time,
    ) -> Result<(), String> {
        settings.check().map_err(|error| error.to_string())?;
        let own = LocalNode {
            server_id: self.own.identity.server_id.clone(),
            name: self.own.identity.name.clone(),
            address: self.directory().own_address(),
            group: self.own.config.group.clone(),
        };
        let times = (self.own.config.timeout, self.own.config.forget);
        let mut group = ConsensusGroup::new(settings, own, times, stored, Entropy::new(entropy), seed, now)?;
        group.set_peer_count(self.own.config.peers.len());
        self.group = Some(Box::new(group));
        self.ledger_check.due = Some(now);
        self.registry.enable_duplicate_check();
        self.run_to_quiescence(now);
        Ok(())
    }

    /// Enables lending and borrowing with these settings. Call it once, on a master, before the first input. `boot` is
    /// the boot count passed to [`Startup::new`].
    ///
    /// # Errors
    /// If the settings are out of range. The node then lends and borrows nothing.
    pub(crate) fn lend(&mut self, settings: LoanConfig, boot: u32, seed: u64, now: Time) -> Result<(), String> {
        settings.check().map_err(|error| error.to_string())?;
        let loans = WorkerLoans::new(self.directory().local_master(), settings.clone(), u64::from(boot), seed, now);
        self.loans = Some(Box::new(loans));
        self.settings.loan_options = settings;
        self.ledger_check.due = self.group.is_some().then_some(now);
        Ok(())
    }

    /// Makes this master lend and borrow slots. Call it once, after [`Node::lend`].
    fn start_slots(&mut self, mut settings: SlotConfig, grace_policy: GracePolicy, now: Time) {
        let config = &self.own.config;
        let default = LoadConfig::default();
        let thresholds = |load: &LoadConfig| (load.capacity, load.release, load.hold);
        settings.sets_threshold |= thresholds(&config.load) != thresholds(&default);
        let own = SlotHello {
            protocol: mutirao_wire::Protocol::OWN,
            server_id: self.own.identity.server_id.clone(),
            name: self.own.identity.name.clone(),
            side: LoanSide::Borrower,
            accepts_progress: true,
            is_quiet: false,
            accepts_starved: true,
            accepts_raise: true,
            accepts_series: true,
            accepts_needs: true,
            // The event loop fills this in, because the core generates no secrets.
            files: None,
            port: self.directory().own_address().port.into(),
            timeout: config.timeout,
            open: config.is_exposed() && !self.own.protected,
        };
        self.settings.slot_options = settings;
        let policy = self.settings.slot_policy(&self.settings.loan_options);
        let mut slots = SlotLoans::new(own, policy, &self.settings.slot_options.neighbours);
        slots.set_grace_policy(grace_policy);
        if self.settings.slot_options.has_common_locale {
            self.queue.set_locale(self.settings.slot_options.locale.clone());
        }
        slots.set_locale(self.settings.slot_options.locale.clone());
        if self.queue.report().held_count() > 0 {
            slots.start_recovery(now + lost_after(config.timeout), now);
            slots.watch_for_lost_attempts(now);
        }
        self.slots = Some(Box::new(slots));
    }

    /// Makes this master take part in gossip. Call it once, before the first input. `run` must be random data from the
    /// operating system, because it prevents outsiders from forging packets. With `has_udp`, send the queued `packets`
    /// after each input.
    fn start_gossip(&mut self, run: u64, has_udp: bool, seed: u64, now: Time) {
        if self.worker.is_some() || self.own.identity.server_id.as_str().len() > MAX_NAME_BYTES {
            return;
        }
        let profile = Profile {
            version: 0,
            run: Bits(run),
            name: self.own.identity.name.clone(),
            address: self.directory().own_address(),
            group: self.own.config.group.clone(),
            load: self.load.report(),
            services: Vec::new(),
            servers: Vec::new(),
        };
        let mut gossip = Gossip::new(self.own.identity.server_id.clone(), profile, &self.own.config, seed, now);
        if !has_udp {
            gossip.expect_no_udp();
        }
        self.gossip = Some(Box::new(gossip));
        self.packets = has_udp.then(Default::default);
    }

    /// Starts the shared key-value store. Call it once, after [`Node::start_gossip`]. See [`SharedValues::new`].
    fn start_values(&mut self, stored: Vec<(Duration, Entry)>, wall: Duration, now: Time) {
        let values = SharedValues::new(self.own.identity.server_id.clone(), stored, wall, now);
        if let Some(gossip) = &mut self.gossip {
            gossip.set_values_digest(values.table().digest);
        }
        self.values = Some(Box::new(values));
        self.jobs().read_shares();
        self.batches().read_marks();
        self.control_handler().read_marks(now);
        self.value_requests().check_value_sources();
    }

    /// Restores the state of the course protocol (generation 2026/2), and starts probing for masters that speak it.
    /// Call it once, after [`Node::lend`] and before the first input. If `state` is given, call
    /// [`Node::poll_course_state`] after each input. `wall` is the time since 1970.
    pub(super) fn start_course(
        &mut self,
        settings: CourseSettings,
        state: Option<CourseState>,
        seed: u64,
        wall: Duration,
        now: Time,
    ) {
        let is_durable = state.is_some();
        let state = state.unwrap_or_default();
        if let Some(worker) = &mut self.worker {
            worker.init_course(settings.clone(), state.worker_state.clone(), (wall, now));
        }
        // Course protocol masters cannot host or return orphaned workers, so remove them from the failover list.
        self.farm.retain_failover(|peer| !settings.uses_course_protocol(peer));
        self.course = CourseProtocol::new(settings, state, seed);
        self.course.is_durable = is_durable;
        self.course.stamper.wall_clock = (wall, now);
        self.course.sends_if_store_fails = self.worker.is_some();
        self.course.probes = Some(Default::default());
        self.dialects().restore_lent(now);
        self.credit_storage.needs_recount = true;
        self.course.schedule_check(now);
    }
}

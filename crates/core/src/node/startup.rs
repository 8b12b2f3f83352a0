//! Everything that a node gets before its first input, and the order in which its parts start.

use std::time::Duration;

use mutirao_group::AgreementConfig;
use mutirao_group::apps::Session;
use mutirao_group::group::{Entropy, Group, LocalNode};
use mutirao_loans::course;
use mutirao_loans::course::{Book, Course, Settings};
use mutirao_loans::slots::{Account, SlotConfig, Slots};
use mutirao_loans::whole::{LoanConfig, Loans};
use mutirao_peers::gossip::Gossip;
use mutirao_peers::values::Values;
use mutirao_queue::history::History;
use mutirao_state_machine::masters::Occupant;
use mutirao_state_machine::patience::Patience;
use mutirao_state_machine::worker_timing::lost_after;
use mutirao_state_machine::{Config, ConfigError, Identity, Lineage, LoadConfig, StoredGroup, StoredJob};
use mutirao_wire::batch::{Gaps, OpenMark, marked_batch};
use mutirao_wire::favours::Favours;
use mutirao_wire::gossip::{Bits, Profile};
use mutirao_wire::needs::Stock;
use mutirao_wire::shared::Entry;
use mutirao_wire::slots::{Hello, KeptGuest, Side};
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
    jobs: Vec<StoredJob>,
    lineage: Lineage,
    history: Option<History>,
    values: Option<Vec<(Duration, Entry)>>,
    stop_grace: Duration,
    default_copies: u32,
    is_protected: bool,
    may_be_exercise: bool,
    gossip: Option<(u64, bool)>,
    instance_session: Option<Session>,
    stock: Option<Stock>,
    fallback: Option<Address>,
    tag: Option<String>,
    is_lab: bool,
    group: Option<(AgreementConfig, StoredGroup, [u8; 32], u64)>,
    snapshot_every: Option<u64>,
    loans: Option<(LoanConfig, u32, u64)>,
    slots: Option<SlotConfig>,
    favours: Option<Vec<Favours>>,
    guests: Option<Vec<KeptGuest>>,
    occupants: Vec<(Address, Occupant)>,
    course: Option<(course::Settings, Option<Book>, u64)>,
}

impl Startup {
    /// A node that has stored nothing. `boot` counts the starts with this identity and never repeats.
    ///
    /// # Errors
    /// If the settings do not fit together.
    pub fn new(config: Config, identity: Identity, boot: u32, seed: u64) -> Result<Startup, ConfigError> {
        config.check()?;
        Ok(Startup {
            config,
            identity,
            boot,
            seed,
            jobs: Vec::new(),
            lineage: Lineage::default(),
            history: None,
            values: None,
            stop_grace: Duration::ZERO,
            default_copies: 1,
            is_protected: false,
            may_be_exercise: false,
            gossip: None,
            instance_session: None,
            stock: None,
            fallback: None,
            tag: None,
            is_lab: false,
            group: None,
            snapshot_every: None,
            loans: None,
            slots: None,
            favours: None,
            guests: None,
            occupants: Vec::new(),
            course: None,
        })
    }

    /// Continues with the jobs of the last run, ordered by number.
    pub fn jobs(&mut self, jobs: Vec<StoredJob>) {
        self.jobs = jobs;
    }

    /// Says what the stored state may lack.
    pub fn lineage(&mut self, lineage: Lineage) {
        self.lineage = lineage;
    }

    /// Continues with the history of the last run.
    pub fn history(&mut self, history: History) {
        self.history = Some(history);
    }

    /// Makes a master keep shared values. It continues with these, each with the time since 1970 at which it was
    /// stored.
    pub fn values(&mut self, values: Vec<(Duration, Entry)>) {
        self.values = Some(values);
    }

    /// Lets a master go on with its jobs for this long after it is told to stop. Default zero.
    pub fn stop_grace(&mut self, grace: Duration) {
        self.stop_grace = grace;
    }

    /// Sets how many masters store a job that does not say so itself: 1 or 2. Default 1.
    pub fn default_copies(&mut self, copies: u32) {
        self.default_copies = copies;
    }

    /// Declares whether the event loop passes on only messages that their senders may send. Then other machines may
    /// reach this node without getting at `shell`. The event loop marks the welcome of a master as open unless that
    /// master has proved the secret. Default `false`.
    pub fn protected(&mut self, is_protected: bool) {
        self.is_protected = is_protected;
    }

    /// Declares that no earlier run had a secret, and that the caller carries out [`super::CoreOutput::ArchiveGroup`].
    /// Without this call, a master never sets its group aside.
    pub fn may_be_exercise(&mut self) {
        self.may_be_exercise = true;
    }

    /// Makes a master take part in gossip, over TCP only unless it `has_udp`. `run` must come from the operating
    /// system, because it keeps strangers from forging packets.
    pub fn gossip(&mut self, run: u64, has_udp: bool) {
        self.gossip = Some((run, has_udp));
    }

    /// Declares that the event loop can run processes under guards.
    pub fn instances(&mut self, session: Session) {
        self.instance_session = Some(session);
    }

    /// Makes a worker tell what it has beside its slots. Without this call it gets no jobs with newer options.
    pub fn stock(&mut self, stock: Stock) {
        self.stock = Some(stock);
    }

    /// Makes a master publish this tag. An empty one removes that of an earlier start.
    pub fn tag(&mut self, tag: Option<String>) {
        self.tag = tag;
    }

    /// Says whether the node belongs to a lab, whose people share the workers, and whose jobs outlast silence.
    pub fn lab(&mut self, is_lab: bool) {
        self.is_lab = is_lab;
    }

    /// Names the master that a worker calls when nobody answers its discovery.
    pub fn fallback(&mut self, master: Option<Address>) {
        self.fallback = master;
    }

    /// Makes a master take part in agreement, starting from the stored state. `entropy` must come from the operating
    /// system, because keys and challenges are derived from it.
    pub fn group(&mut self, settings: AgreementConfig, stored: StoredGroup, entropy: [u8; 32], seed: u64) {
        self.group = Some((settings, stored, entropy, seed));
    }

    /// Whether the master was in a group in its last run.
    pub fn has_stored_group(&self) -> bool {
        self.group.as_ref().is_some_and(|(_, stored, ..)| stored.membership.is_some())
    }

    /// Takes a snapshot of the ledger after this many entries, at least 1, so that short simulations include snapshots.
    /// Default 4096.
    pub fn snapshot_every(&mut self, entries: u64) {
        self.snapshot_every = Some(entries);
    }

    /// Makes a master lend and borrow workers. `boot` is the one of [`Startup::new`]; it keeps epochs from repeating.
    pub fn loans(&mut self, settings: LoanConfig, boot: u32, seed: u64) {
        self.loans = Some((settings, boot, seed));
    }

    /// Makes a master that has [`Startup::loans`] also lend and borrow slots.
    pub fn slots(&mut self, settings: SlotConfig) {
        self.slots = Some(settings);
    }

    /// Makes a master that has [`Startup::slots`] continue with these guest jobs, and leave its guests running when it
    /// stops. The caller then stores what `CoreView::kept_guests` returns.
    pub fn guests(&mut self, stored: Vec<KeptGuest>) {
        self.guests = Some(stored);
    }

    /// Makes a master that has [`Startup::slots`] continue with this account of favours, and have it stored.
    pub fn favours(&mut self, stored: Vec<Favours>) {
        self.favours = Some(stored);
    }

    /// Continues with the masters that have answered at the configured addresses in earlier runs.
    pub fn occupants(&mut self, stored: Vec<(Address, Occupant)>) {
        self.occupants = stored;
    }

    /// Says who is who in generation 2026/2, and continues with a stored book. Without one, no book is stored.
    pub fn course(&mut self, settings: course::Settings, book: Option<Book>, seed: u64) {
        self.course = Some((settings, book, seed));
    }

    /// Each part may use those that have started before it.
    pub(super) fn into_node(self, wall: Duration, now: Time) -> Result<Node, String> {
        let patience = if self.is_lab { Patience::Growing } else { Patience::Strict };
        let is_master = self.config.role == Role::Master;
        let mut node = Node::assemble(&self.config, &self.identity, self.boot, self.seed, now);
        node.queue.set_lineage(self.lineage);
        node.queue.set_patience(patience);
        node.restore_jobs(self.jobs, now);
        node.registry.restore_occupants(self.occupants);
        // Held jobs are examined before the shared values have started, which then say which of these marks still
        // count.
        for name in self.values.iter().flatten().filter_map(|(_, entry)| marked_batch(&entry.key)) {
            let mut marks = Gaps::default();
            marks.open.push(OpenMark::default());
            node.queue.set_marks(&name, marks);
            node.batch_work.unread.insert(name);
        }
        node.maintenance.grace = self.stop_grace;
        node.permits.instance_session = self.instance_session;
        if let Some((worker, stock)) = node.worker.as_mut().zip(self.stock) {
            worker.set_stock(stock);
        }
        if let Some(worker) = &mut node.worker {
            worker.set_fallback(self.fallback);
            worker.set_patience(patience);
        }
        if let Some(history) = self.history {
            node.history = history;
        }
        node.reception.copies_by_default = self.default_copies > 1;
        if self.is_protected {
            node.own.protected = true;
            node.farm.protect();
        }
        if let Some((settings, stored, entropy, seed)) = self.group {
            node.agree(settings, stored, entropy, seed, now)?;
            node.wall_clock(wall, now);
        }
        if let Some(group) = node.group.as_mut().filter(|_| self.lineage.is_catching_up) {
            group.restored(now);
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
            node.start_slots(settings, patience, now);
        }
        if let (Some(slots), Some(stored)) = (&mut node.slots, self.favours) {
            *slots.account_mut() = Account::restored(stored);
            node.bookkeeping.is_durable = true;
        }
        if let (Some(slots), Some(stored)) = (&mut node.slots, self.guests) {
            slots.restore_guests(stored, now);
            node.bookkeeping.keeps_guests = true;
        }
        if let Some((settings, book, seed)) = self.course {
            node.start_course(settings, book, seed, wall, now);
        }
        if let Some((run, has_udp)) = self.gossip {
            node.start_gossip(run, has_udp, self.seed.rotate_left(48), now);
        }
        if let Some(stored) = self.values.filter(|_| is_master) {
            node.start_values(stored, wall, now);
        }
        if self.is_lab {
            node.queue.share_among_people();
            node.slots.iter_mut().for_each(|slots| slots.share_among_people());
        }
        if let Some(tag) = self.tag {
            let own = node.own.identity.server_id.clone();
            node.value_requests().publish_tag(&own, &tag, None, now);
        }
        Ok(node)
    }
}

impl Node {
    /// Makes this master take part in agreement, starting from the stored state. Call it once, before the first input.
    /// `entropy` must come from the operating system, because keys and challenges are derived from it.
    ///
    /// # Errors
    /// If the settings are out of range or the stored state contradicts itself. The node then takes no part in
    /// agreement.
    pub fn agree(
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
        let mut group = Group::new(settings, own, times, stored, Entropy::new(entropy), seed, now)?;
        group.configured_peers(self.own.config.peers.len());
        self.group = Some(Box::new(group));
        self.ledger_check.due = Some(now);
        self.registry.ask_doubles();
        self.carry_out(now);
        Ok(())
    }

    /// Enables lending and borrowing with these settings. Call it once, on a master, before the first input. `boot` is
    /// the one of [`Node::restored`].
    ///
    /// # Errors
    /// If the settings are out of range. The node then lends and borrows nothing.
    pub fn lend(&mut self, settings: LoanConfig, boot: u32, seed: u64, now: Time) -> Result<(), String> {
        settings.check().map_err(|error| error.to_string())?;
        let loans = Loans::new(self.directory().local_master(), settings.clone(), u64::from(boot), seed, now);
        self.loans = Some(Box::new(loans));
        self.settings.loan_options = settings;
        self.ledger_check.due = self.group.is_some().then_some(now);
        Ok(())
    }

    /// Makes this master lend and borrow slots. Call it once, after [`Node::lend`].
    fn start_slots(&mut self, mut settings: SlotConfig, patience: Patience, now: Time) {
        let config = &self.own.config;
        let default = LoadConfig::default();
        let thresholds = |load: &LoadConfig| (load.capacity, load.release, load.hold);
        settings.sets_threshold |= thresholds(&config.load) != thresholds(&default);
        let own = Hello {
            server_id: self.own.identity.server_id.clone(),
            name: self.own.identity.name.clone(),
            side: Side::Borrower,
            takes_progress: true,
            is_quiet: false,
            takes_starved: true,
            takes_raise: true,
            takes_needs: true,
            // The event loop adds it, because the core makes no secrets.
            files: None,
            port: self.directory().own_address().port.into(),
            timeout: config.timeout,
            open: config.is_open() && !self.own.protected,
        };
        self.settings.slot_options = settings;
        let policy = self.settings.slot_policy(&self.settings.loan_options);
        let mut slots = Slots::new(own, policy, &self.settings.slot_options.neighbours);
        slots.set_patience(patience);
        if self.settings.slot_options.has_common_locale {
            self.queue.set_locale(self.settings.slot_options.locale.clone());
        }
        slots.set_locale(self.settings.slot_options.locale.clone());
        if self.queue.held() > 0 {
            slots.search(now + lost_after(config.timeout), now);
            slots.look_out(now);
        }
        self.slots = Some(Box::new(slots));
    }

    /// Makes this master take part in gossip. Call it once, before the first input. `run` must come from the operating
    /// system, because it keeps strangers from forging packets. With `has_udp`, call [`Node::poll_packet`] after each
    /// input.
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

    /// Makes this master keep shared values. Call it once, after [`Node::start_gossip`]. See [`Values::new`].
    fn start_values(&mut self, stored: Vec<(Duration, Entry)>, wall: Duration, now: Time) {
        let values = Values::new(self.own.identity.server_id.clone(), stored, wall, now);
        if let Some(gossip) = &mut self.gossip {
            gossip.set_values_digest(values.table().digest);
        }
        self.values = Some(Box::new(values));
        self.jobs().read_shares();
        self.batches().read_marks();
        self.operator().read_marks(now);
        self.value_requests().check_value_sources();
    }

    /// Continues with a stored book, and looks for masters of this generation. Call it once, after [`Node::lend`] and
    /// before the first input. With a book, call [`Node::poll_book`] after each input. `wall` is the time since 1970.
    pub(super) fn start_course(
        &mut self,
        settings: Settings,
        book: Option<Book>,
        seed: u64,
        wall: Duration,
        now: Time,
    ) {
        let is_durable = book.is_some();
        let book = book.unwrap_or_default();
        if let Some(worker) = &mut self.worker {
            worker.enrol(settings.clone(), book.standing.clone(), (wall, now));
        }
        // The masters of this generation neither take orphans nor send them home.
        self.farm.limit_failover(|peer| !settings.speaks(peer));
        self.course = Course::new(settings, book, seed);
        self.course.is_durable = is_durable;
        self.course.stamper.wall = (wall, now);
        self.course.goes_on_unstored = self.worker.is_some();
        self.course.probes = Some(Default::default());
        self.classroom().restore_lent(now);
        self.bookkeeping.must_count = true;
        self.course.check_later(now);
    }
}

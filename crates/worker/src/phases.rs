//! The phases of a worker: it looks for a master, keeps a session with it, and drains.
//!
//! A session starts when the worker chooses a master and ends when it gives up on that master, and may span several
//! links. Until the master has accepted the worker, the first failure ends the session. Afterwards the worker
//! reconnects to the same master until it is TIMEOUT: first immediately, then at a fixed interval, or with backoff for
//! a third-party master.

use std::net::SocketAddr;
use std::time::Duration;

use mutirao_state_machine::grace_policy::GracePolicy;
use mutirao_state_machine::links::LinkOwner;
use mutirao_state_machine::refusals::DRAINING;
use mutirao_state_machine::rng::Rng;
use mutirao_state_machine::worker_timing::{CONNECT_TIMEOUT, RECONNECT_BACKOFF, lost_after};
use mutirao_state_machine::{LinkId, LogLevel, Outbox, Outcome, Output, RunId, StateMachine, WorkerConfig};
use mutirao_wire::cause::Cause;
use mutirao_wire::text::counted;
use mutirao_wire::time::{Backoff, Seconds, Time};
use mutirao_wire::{
    Address, Attempt, Body, Datagram, EventKind, JobOutput, MAX_NAME_BYTES, MAX_QUOTE, Message, ServerId, ServiceOffer,
    Stream, quote,
};

use super::course::CourseClient;
use super::discovery::MasterDiscovery;
use super::jobs::{HeldAttempt, RunEndAction, WorkerJobs};
use super::master_session::{MasterSession, SessionLinkState};
use super::masters::{FIRST_ROUND_DELAY, MasterList, backoff};
use super::minority_failover::MinorityFailover;
use super::ownership::WorkerOwnership;
use super::session::SessionStage;
use super::{WorkerEffect, WorkerNotice, WorkerPhase, WorkerStateView};

/// The maximum connect timeout. It allows for the SYN retransmissions after 1 s and 3 s.
const MAX_CONNECT_TIME: Duration = Duration::from_secs(5);

/// The worker reconnects immediately if its link lasted at least this long. Otherwise it backs off, so that
/// incompatible programs do not reconnect in a tight loop.
const STABLE_LINK_AGE: Duration = Duration::from_secs(1);

/// How long a stopping worker whose jobs have ended tries to deliver their results. Its master may be gone for good.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of steps per tick. Only a few steps can trigger one another, so reaching the limit means that a
/// deadline stays due after being handled, which is a bug that the node detects.
const MAX_STEPS: usize = 32;

/// The master whose jobs the worker holds.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum AssigningMaster {
    /// A native master, at any address.
    Native(ServerId),
    /// The third-party master at this address.
    ThirdParty(Address),
}

/// Where the addresses of masters come from.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum MasterSource {
    /// `--master`, and the failover list.
    List(MasterList),
    /// No master was configured.
    Discovery(MasterDiscovery),
}

/// Whether the worker has a master.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum AttachState {
    /// The worker has no master, and tries the next one at `due`.
    Detached {
        due: Time,
    },
    /// A discovery is running.
    Discovering,
    /// The worker has chosen a master.
    Attached(Box<MasterSession>),
    Gone,
}

/// The state machine of a worker. See the documentation of the module.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct WorkerMachine {
    pub(super) server_id: ServerId,
    pub(super) name: String,
    pub(super) grace: Duration,
    /// Whether the worker refuses new jobs because it is waiting to restart.
    pub(super) is_closed: bool,
    pub(super) interval: Duration,
    pub(super) timeout: Duration,
    /// How long the worker may be silent before its native master considers it lost. The master states this in its
    /// answer to ALIVE.
    pub(super) master_timeout: Duration,
    pub(super) services: Vec<ServiceOffer>,
    pub(super) jobs: WorkerJobs,
    pub(super) successors: crate::successors::Successors,
    pub(super) job_owner: Option<AssigningMaster>,
    /// The master that the worker belongs to. This need not be the one that it works for.
    pub(super) ownership: WorkerOwnership,
    pub(super) course: Box<CourseClient>,
    pub(super) source: MasterSource,
    pub(super) attachment: AttachState,
    /// The address at which this worker accepts connections from masters, if known.
    pub(super) listen_address: Option<Address>,
    /// The drain deadline, if the worker is draining.
    pub(super) draining: Option<Time>,
    pub(super) lending_block: Option<crate::LendingBlock>,
    /// `None` unless the worker may exit by itself.
    pub(super) lifetime: Option<Box<crate::lifetime::LifetimeState>>,
    /// Whether a drain must wait for app instances to move to other workers.
    waits_for_apps: bool,
    /// How long beyond the grace period a drain may wait for app instances to move.
    pub extra_drain_time: Duration,
    /// The native master that the worker has lost, and the latest time to retry it.
    pub(super) lost_master: Option<(Address, Time)>,
    /// When the worker gave up on the lost master.
    pub(super) lost_at: Time,
    pub(super) minority_failover: MinorityFailover,
    /// How long it took to open the last link.
    pub(super) last_connect_time: Duration,
    pub(super) reason: String,
    pub(super) rng: Rng,
    pub(super) next_link: u64,
    pub(super) out: Outbox<WorkerNotice>,
}

impl WorkerMachine {
    /// Creates a worker that immediately starts looking for a master. `name` is for display, `interval` and `timeout`
    /// apply to heartbeats, and `seed` is the only source of randomness.
    pub fn new(
        config: WorkerConfig,
        server_id: ServerId,
        name: String,
        interval: Duration,
        timeout: Duration,
        seed: u64,
        now: Time,
    ) -> WorkerMachine {
        let source = match config.masters.as_slice() {
            [] => MasterSource::Discovery(MasterDiscovery::new()),
            all => MasterSource::List(MasterList::new(all)),
        };
        WorkerMachine {
            jobs: WorkerJobs::new(server_id.clone(), config.slots),
            server_id,
            name,
            grace: config.grace,
            is_closed: false,
            interval,
            timeout,
            master_timeout: timeout,
            services: Vec::new(),
            successors: Default::default(),
            job_owner: None,
            ownership: WorkerOwnership::default(),
            course: Box::new(CourseClient::new(seed.rotate_left(24))),
            source,
            attachment: AttachState::Detached { due: now },
            listen_address: None,
            draining: None,
            lending_block: None,
            lifetime: None,
            waits_for_apps: false,
            extra_drain_time: Duration::ZERO,
            lost_master: None,
            lost_at: Time::ZERO,
            minority_failover: MinorityFailover::default(),
            last_connect_time: Duration::ZERO,
            reason: "the worker has just started".to_owned(),
            rng: Rng::new(seed),
            next_link: 0,
            out: Outbox::default(),
        }
    }

    /// Performs the next due step of the master search or the session.
    fn step(&mut self, now: Time) {
        match &self.attachment {
            AttachState::Gone => {}
            AttachState::Detached { .. } => self.connect_next(now),
            AttachState::Discovering => self.tick_discovery(now),
            AttachState::Attached(session) => {
                if self.timeout_due(session) <= now {
                    let silent = now.since(session.disconnected_since.unwrap_or(session.last_received));
                    self.give_up(&format!("is TIMEOUT: no contact for {} s", Seconds(silent)), now);
                } else if let SessionLinkState::Down { .. } = session.connection {
                    self.connect(now);
                } else {
                    self.session_tick(now);
                }
            }
        }
    }

    /// Sets the address at which masters can connect to this worker, if any. Call it before opening the links on which
    /// the address is reported.
    pub fn set_listen_address(&mut self, address: Option<Address>) {
        self.listen_address = address;
    }

    /// The chosen master, and the session link to it if one is open.
    pub fn master(&self) -> Option<(&Address, Option<LinkId>)> {
        self.session().map(|session| (&session.address, session.link()))
    }

    /// Handles the opening of the session link.
    pub fn on_opened(&mut self, link: LinkId, now: Time) {
        if let Some(session) = self.session_on(link) {
            let before = std::mem::replace(
                &mut session.connection,
                SessionLinkState::Up { link, since: now, stage: SessionStage::Fresh },
            );
            if let SessionLinkState::Connecting { since, .. } = before {
                self.last_connect_time = now.since(since);
            }
            self.open_session(link, now);
            self.tick(now);
        }
    }

    /// Handles a failure to open the session link.
    pub fn on_connect_failed(&mut self, link: LinkId, reason: &str, now: Time) {
        let Some(session) = self.session_on(link) else { return };
        let line = std::mem::replace(&mut session.connection, SessionLinkState::Down { due: Time::FAR });
        let joined = session.joined;
        let reason = quote(reason, MAX_QUOTE);
        // The course expects a worker to go home at once when its borrower has died.
        if joined && self.course_loan().is_none() {
            let since = if let SessionLinkState::Connecting { since, .. } = line { since } else { now };
            self.schedule_reconnect(since, now);
            self.reason = format!("its master cannot be reached: {reason}");
        } else {
            self.give_up(&format!("cannot be reached: {reason}"), now);
        }
        self.tick(now);
    }

    /// Handles the closing of a session link.
    pub fn on_closed(&mut self, link: LinkId, reason: &str, now: Time) {
        if self.session_mut().and_then(|session| session.registered_on.take_if(|kept| *kept == link)).is_some() {
            self.stop_calls(link);
        }
        let Some(session) = self.session_on(link) else { return };
        let line = std::mem::replace(&mut session.connection, SessionLinkState::Down { due: Time::FAR });
        // Pushed tasks count as lost with their link: the master gives them to another worker.
        session.pushed.clear();
        if let SessionLinkState::Up { since, stage, .. } = line {
            if now.since(since) >= STABLE_LINK_AGE {
                session.drops = 0;
            }
            let joined = session.joined;
            let was_expected = std::mem::take(&mut session.close_expected);
            let address = session.address.clone();
            self.stop_calls(link);
            let reason = quote(reason, MAX_QUOTE);
            if let SessionStage::Registering { .. } = stage {
                // Many masters close the link instead of answering.
                self.ownership.mark_registered();
                self.reconnect_at(now);
            } else if joined {
                self.on_session_closed(stage, &reason, now);
            } else if was_expected {
                self.reconnect_at(now);
            } else {
                // Try other dialects only with a master that has never accepted this worker. One that has evidently
                // understands the current dialect.
                if self.job_owner != Some(AssigningMaster::ThirdParty(address.clone()))
                    && let Some(probes) = &mut self.course.dialect_probes
                {
                    probes.on_disconnect(&address);
                }
                self.on_alive_rejected(&format!("closed the connection before it answered: {reason}"), now);
            }
        }
        self.tick(now);
    }

    /// Whether this is the session link (open or still connecting), or the link on which the worker registered.
    pub fn is_session(&self, link: LinkId) -> bool {
        self.session().is_some_and(|session| session.link() == Some(link) || session.registered_on == Some(link))
    }

    /// Handles a datagram. Only answers to a running discovery matter.
    pub fn on_datagram(&mut self, from: SocketAddr, datagram: Datagram, now: Time) {
        self.tick(now);
        if let (AttachState::Discovering, MasterSource::Discovery(discovery), Datagram::Reply(offer)) =
            (&self.attachment, &mut self.source, datagram)
        {
            discovery.on_reply(offer, from);
        }
    }

    /// Handles the end of a run.
    pub fn finished(&mut self, run: RunId, outcome: Outcome, now: Time) {
        if let Some(outcome) = self.confirm(run, outcome, now) {
            self.report_end(run, outcome, now);
        }
        self.tick(now);
    }

    pub(super) fn report_end(&mut self, run: RunId, mut outcome: Outcome, now: Time) {
        // A shutdown signals the jobs along with their worker, so report the job as handed back rather than failed.
        if self.is_draining() && outcome.cause() == Cause::Terminated && self.jobs.is_job(run) {
            outcome = super::jobs::handed_back(Cause::HandedBack, DRAINING);
        }
        if let Some(usage) = self.ownership.usage() {
            usage.task_ended(now);
        }
        let action = self.jobs.finished(run, outcome);
        self.pass_slot_on(run, matches!(&action, RunEndAction::Job(report) if report.status.ok), now);
        match action {
            RunEndAction::Job(status) => {
                if let Some(link) = self.native_link() {
                    self.send(link, status.body());
                }
            }
            RunEndAction::Call(link, status) => self.send(link, status.body()),
            RunEndAction::Task => self.on_task_done(now),
            RunEndAction::Nothing => {}
        }
        self.start_waiting_runs(now);
    }

    /// Forwards a run's output to the master. While disconnected, the output is buffered if the master acknowledges
    /// output, and dropped otherwise.
    pub fn on_output(&mut self, run: RunId, stream: Stream, data: Vec<u8>, at: Option<u64>) {
        let Some(Attempt { job_id, attempt }) = self.jobs.attempt_of(run).cloned() else { return };
        let output = JobOutput { job_id, attempt, at, stream, data, altered: false };
        self.jobs.unacked_output.push(&output);
        if let Some(link) = self.native_link() {
            self.send(link, Body::JobOutput(Box::new(output)));
        }
    }

    /// The attempt or call that a run executes.
    pub fn attempt_of(&self, run: RunId) -> Option<&Attempt> {
        self.jobs.attempt_of(run)
    }

    /// The native master that has welcomed this worker, and the link to it while that is open.
    pub fn native_master(&self) -> Option<(&ServerId, LinkId)> {
        self.native_owner().zip(self.native_link())
    }

    /// Sends a job's progress report to the master, even if the job has since been stopped.
    pub fn progress(&mut self, progress: Box<mutirao_wire::AttemptProgress>) {
        if let Some(link) = self.native_link() {
            self.send(link, Body::Progress(progress));
        }
    }

    /// Sets the services that this worker offers. A native master is notified immediately.
    pub fn set_services(&mut self, services: Vec<ServiceOffer>, now: Time) {
        if self.services != services {
            self.services = services;
            self.announce_change(now);
        }
    }

    /// Handles a heartbeat answer from the master at `address`.
    pub fn master_alive(&mut self, address: &Address, now: Time) {
        if let Some(session) = self.session_mut().filter(|session| session.address == *address && session.watched) {
            session.answers_heartbeats = Some(true);
            self.reopen_silent_link(now);
        }
        self.minority_failover.set_reachable(address, Some(now));
        self.renew_on_activity(address, now);
        self.tick(now);
    }

    /// Handles a heartbeat timeout of the master at `address`.
    pub fn master_timeout(&mut self, address: &Address, now: Time) {
        self.minority_failover.set_reachable(address, None);
        let native = self.native_owner().is_some();
        if let Some(session) = self.session_mut().filter(|session| session.address == *address && session.watched) {
            // Some third-party masters never answer heartbeats on their worker port, so silence counts only if they
            // have answered before.
            if native || session.answers_heartbeats.is_some() {
                session.answers_heartbeats = Some(false);
                if let SessionLinkState::Up { stage: SessionStage::Listening { until }, .. } = &mut session.connection
                    && *until < Time::FAR
                {
                    *until = now;
                }
            }
        }
        self.tick(now);
    }

    /// Stops accepting jobs, lets the running ones finish within the grace period, and then emits
    /// [`WorkerNotice::Drained`]. A second call ends the wait immediately.
    pub fn drain(&mut self, now: Time) {
        if self.draining.is_none() && self.attachment != AttachState::Gone {
            self.draining = Some(now + self.grace);
            self.reason = "it was told to stop".to_owned();
            if !self.jobs.is_idle() {
                let running = self.jobs.running();
                let within = Seconds(self.grace);
                let hint = if self.is_ending() { "" } else { "; a second signal (Ctrl-C) ends the wait" };
                self.out.log(
                    LogLevel::Info,
                    format!("draining: waiting up to {within} s for {}{hint}", counted(running as u64, "running job")),
                );
                self.refresh(now);
            }
        } else if self.attachment != AttachState::Gone {
            // Called again: stop waiting.
            self.draining = Some(now);
            self.extra_drain_time = Duration::ZERO;
        }
        self.tick(now);
    }

    /// Sets whether a drain must also wait for app instances to move.
    pub fn set_waits_for_apps(&mut self, waits_for_apps: bool, now: Time) {
        if std::mem::replace(&mut self.waits_for_apps, waits_for_apps) && !waits_for_apps {
            self.tick(now);
        }
    }

    /// The deadline of the current drain, if any.
    fn drain_deadline(&self) -> Option<Time> {
        self.draining.map(|until| if self.waits_for_apps { until + self.extra_drain_time } else { until })
    }

    pub fn is_draining(&self) -> bool {
        self.draining.is_some()
    }

    /// How many jobs and calls are running.
    pub fn running(&self) -> u64 {
        self.jobs.running() as u64
    }

    /// The worker's state, for display.
    pub fn state(&self) -> WorkerStateView {
        let phase = match &self.attachment {
            AttachState::Gone => WorkerPhase::Gone,
            _ if self.draining.is_some() => WorkerPhase::Draining,
            AttachState::Discovering => WorkerPhase::Discovering,
            AttachState::Detached { .. } => WorkerPhase::BackingOff,
            AttachState::Attached(session) if !session.joined => WorkerPhase::Connecting,
            AttachState::Attached(session)
                if matches!(session.connection, SessionLinkState::Up { .. })
                    || session.disconnected_since.is_none() =>
            {
                WorkerPhase::Serving
            }
            AttachState::Attached(_) => WorkerPhase::Reconnecting,
        };
        let master = self.session().map(|session| session.address.clone());
        WorkerStateView { phase, master, running: self.jobs.running(), reason: self.reason.clone() }
    }

    /// The id of the master that assigned the held jobs, if it is native.
    pub(super) fn native_owner(&self) -> Option<&ServerId> {
        if let Some(AssigningMaster::Native(id)) = &self.job_owner { Some(id) } else { None }
    }

    pub(super) fn session(&self) -> Option<&MasterSession> {
        if let AttachState::Attached(session) = &self.attachment { Some(session) } else { None }
    }

    pub(super) fn session_mut(&mut self) -> Option<&mut MasterSession> {
        if let AttachState::Attached(session) = &mut self.attachment { Some(session) } else { None }
    }

    fn session_on(&mut self, link: LinkId) -> Option<&mut MasterSession> {
        self.session_mut().filter(|session| session.link() == Some(link))
    }

    /// When the worker gives up on an unresponsive master, or `Time::FAR` if no such deadline applies. Until the master
    /// has accepted the worker, only the timeouts for connecting and registering apply.
    fn timeout_due(&self, session: &MasterSession) -> Time {
        match (session.disconnected_since, &session.connection) {
            _ if !session.joined => Time::FAR,
            (Some(away), _) => away + self.silence_limit(),
            // A third-party master may ignore heartbeats while it waits for a result, so missed heartbeats never make
            // it time out. Only an unanswered ALIVE does.
            _ if self.is_third_party_owner() => Time::FAR,
            (None, SessionLinkState::Up { .. } | SessionLinkState::Down { .. })
                if session.answers_heartbeats == Some(false) =>
            {
                session.last_received + self.silence_limit()
            }
            _ => Time::FAR,
        }
    }

    /// How long a master may be silent before the worker tries another. A worker with jobs waits at least as long as
    /// the master keeps those jobs assigned to it. Leaving earlier would stop jobs that the master would then have to
    /// run again.
    fn silence_limit(&self) -> Duration {
        let holds_jobs = self.jobs.holds_attempts() && self.native_owner().is_some();
        if holds_jobs { lost_after(self.timeout.max(self.master_timeout)) } else { self.timeout }
    }

    /// Whether the chosen master is native and owns the held jobs. Then the link to it is kept alive and reopened
    /// quickly (see [`mutirao_state_machine::worker_timing`]).
    pub(super) fn is_native_owner(&self) -> bool {
        matches!((&self.attachment, &self.job_owner), (AttachState::Attached(session), Some(AssigningMaster::Native(_))) if session.joined)
    }

    pub(super) fn attach(&mut self, address: Address, elected: Option<String>, now: Time) {
        let shown = elected.as_ref().map(|name| format!("{} at ", quote(name, MAX_NAME_BYTES))).unwrap_or_default();
        self.log_search(LogLevel::Info, format!("CONNECTING to {shown}{address}"));
        self.reason = format!("connecting to {address}");
        self.attachment = AttachState::Attached(Box::new(MasterSession::new(address, elected, now)));
        self.connect(now);
    }

    fn connect(&mut self, now: Time) {
        let link = LinkOwner::Worker.link(self.next_link);
        let is_native_owner = self.is_native_owner();
        // While searching for a lost master, use a short timeout, so that connecting to a powered-off machine does not
        // delay the next attempt to reach that master.
        let within = if self.lost_master.is_some() {
            (self.last_connect_time * 4).clamp(CONNECT_TIMEOUT * 3 / 2, MAX_CONNECT_TIME)
        } else {
            MAX_CONNECT_TIME
        };
        let within = within.min(self.timeout);
        let Some(session) = self.session_mut() else { return };
        let within = if is_native_owner { session.base_timeout().max(CONNECT_TIMEOUT) } else { within };
        session.disconnected_since.get_or_insert(now);
        session.connection = SessionLinkState::Connecting { link, since: now };
        let address = session.address.clone();
        self.next_link += 1;
        self.out.output(Output::Open { link, address, within });
    }

    /// Schedules a reconnect to the same master after the link dropped or failed to open. `since` is when the last
    /// attempt began. The first reconnect is immediate. With a native owner the delays stay short, because it keeps the
    /// jobs for a limited time only.
    pub(super) fn schedule_reconnect(&mut self, since: Time, now: Time) {
        let is_native_owner = self.is_native_owner();
        let AttachState::Attached(session) = &mut self.attachment else { return };
        let refused = session.disconnected_since.is_some();
        session.disconnected_since.get_or_insert(now);
        let due = match session.drops {
            0 if !refused => now,
            drops if is_native_owner => {
                let delay = Backoff::new(RECONNECT_BACKOFF, CONNECT_TIMEOUT).delay(drops.saturating_sub(1));
                (since + delay).max(now + self.rng.jittered(RECONNECT_BACKOFF))
            }
            drops => now + backoff(FIRST_ROUND_DELAY, drops.saturating_sub(1), &mut self.rng),
        };
        session.drops = session.drops.saturating_add(1);
        session.connection = SessionLinkState::Down { due };
    }

    /// Closes and reopens the link after the native master has failed to answer an ALIVE in time.
    pub(super) fn on_link_timeout(&mut self, now: Time) {
        let Some(session) = self.session_mut() else { return };
        let SessionLinkState::Up { link, since, .. } = session.connection else { return };
        if now.since(since) >= STABLE_LINK_AGE {
            session.drops = 0;
        }
        let waited = Seconds(now.since(session.alive_sent_at.take().unwrap_or(now)));
        session.unanswered = session.unanswered.saturating_add(1);
        let first = session.disconnected_since.is_none();
        self.stop_calls(link);
        self.close(link);
        self.schedule_reconnect(now, now);
        if let Some(session) = self.session_mut().filter(|_| first) {
            // Treat the master as disconnected since its last message, not since now.
            session.disconnected_since = Some(session.last_received);
        }
        self.out.log(
            LogLevel::Info,
            format!("the master has not answered this worker's registration for {waited} s; reconnecting"),
        );
        self.reason = format!("the master has not answered this worker's registration for {waited} s");
    }

    /// Schedules the next connection after a link was closed on purpose.
    pub(super) fn reconnect_at(&mut self, due: Time) {
        if let Some(session) = self.session_mut() {
            session.connection = SessionLinkState::Down { due };
            session.disconnected_since = None;
        }
    }

    /// Gives up on the current master and tries the next, leaving jobs running. `why` is logged after the master's
    /// address.
    pub(super) fn give_up(&mut self, why: &str, now: Time) {
        let AttachState::Attached(session) =
            std::mem::replace(&mut self.attachment, AttachState::Detached { due: now })
        else {
            return;
        };
        self.log_search(LogLevel::Warn, format!("FALLBACK: master {} {why}", session.address));
        self.reason = format!("master {} {why}", session.address);
        if let Some(lifetime) = &mut self.lifetime {
            lifetime.last_failure = Some(self.reason.clone());
        }
        let is_lost_now =
            session.joined && self.native_owner().is_some() && !self.ownership.is_lent_to(&session.address);
        if is_lost_now && self.jobs.grace_policy == GracePolicy::Growing {
            self.lost_at = now;
        }
        if is_lost_now || self.lost_master.as_ref().is_some_and(|(address, _)| *address == session.address) {
            self.lost_master = Some((session.address.clone(), now + CONNECT_TIMEOUT / 2));
        }
        self.on_master_lost(&session.address, now);
        if let (MasterSource::Discovery(discovery), Some(name), false) =
            (&mut self.source, &session.elected, session.joined)
        {
            discovery.skip_once(name.clone());
        }
        self.detach(*session, EventKind::WorkerLost, why.to_owned());
    }

    /// Ends a session: closes its links, and stops its calls and heartbeats.
    fn detach(&mut self, session: MasterSession, kind: EventKind, detail: String) {
        let kept = session.registered_on.filter(|link| session.link() != Some(*link));
        for link in session.link().into_iter().chain(kept) {
            self.stop_calls(link);
            self.out.push(WorkerEffect::Close { link });
        }
        self.watch_only([]);
        if session.watched {
            self.out.notice(WorkerNotice::Unwatch(session.address.clone()));
        }
        if session.joined {
            let server_id = self.native_owner().cloned();
            self.out.push(WorkerEffect::Event {
                kind,
                server_id,
                address: Some(session.address),
                detail,
                facts: Box::default(),
            });
        }
    }

    /// Closes a link to the chosen master.
    pub(super) fn close(&mut self, link: LinkId) {
        if let Some(session) = self.session_mut() {
            session.registered_on.take_if(|kept| *kept == link);
        }
        self.out.push(WorkerEffect::Close { link });
    }

    /// Stops the calls received on a link that has closed.
    pub fn stop_calls(&mut self, link: LinkId) {
        for run in self.jobs.on_link_closed(link) {
            self.out.output(Output::StopRun { run });
        }
    }

    /// Completes a drain: stops any remaining runs, and signs off from the master.
    fn finish_drain(&mut self, why: &str) {
        if let (Some((link, SessionStage::Working)), Some(HeldAttempt::Running(_))) =
            (self.session_link(), self.jobs.task())
        {
            self.send(link, self.jobs.refusal(None, Cause::HandedBack, "the worker is shutting down").body());
        }
        self.leave_master(AttachState::Gone, "this worker is shutting down".to_owned());
        self.out.log(LogLevel::Info, format!("drained: {why}"));
        self.reason = format!("drained: {why}");
        self.out.notice(WorkerNotice::Drained);
    }

    /// Leaves the current master, enters the state `next`, and stops any remaining runs. A native master is notified.
    pub(super) fn leave_master(&mut self, next: AttachState, detail: String) {
        if let Some(link) = self.native_link() {
            self.send(link, Body::Leave { server_id: self.server_id.clone() });
        }
        if let AttachState::Attached(session) = std::mem::replace(&mut self.attachment, next) {
            self.detach(*session, EventKind::WorkerLeft, detail);
        }
        self.stop_all();
    }

    /// Stops and discards all work assigned by the current master.
    pub(super) fn stop_all(&mut self) {
        for run in self.jobs.abandon() {
            self.out.output(Output::StopRun { run });
        }
    }

    pub(super) fn send(&mut self, link: LinkId, body: Body) {
        if matches!(&body, Body::WorkerStatus(status) if status.attempt.is_none()) {
            self.out.notice(WorkerNotice::TaskReported(link));
        }
        let body = match body {
            Body::WorkerStatus(status) if status.attempt.is_none() && self.piggybacks() => self.as_result(*status),
            body => body,
        };
        self.out.send(link, Message::plain(body));
    }
}

impl StateMachine for WorkerMachine {
    type Notice = WorkerNotice;
    const RUNS_WHILE_STOPPING: bool = true;

    fn deadline(&self) -> Option<Time> {
        let due = match &self.attachment {
            AttachState::Gone => return None,
            AttachState::Detached { due } => *due,
            AttachState::Discovering => match &self.source {
                MasterSource::Discovery(discovery) => discovery.deadline(),
                MasterSource::List(_) => Time::FAR,
            },
            AttachState::Attached(session) => {
                let line = match &session.connection {
                    SessionLinkState::Down { due } => *due,
                    SessionLinkState::Connecting { .. } => Time::FAR,
                    SessionLinkState::Up { stage, .. } => stage.deadline(),
                };
                line.min(self.timeout_due(session))
            }
        };
        let due = due.min(self.lifetime_deadline()).min(self.jobs.reservations.wait_report_due.unwrap_or(Time::FAR));
        Some(due.min(self.drain_deadline().unwrap_or_else(|| self.ownership.deadline()))).filter(|due| *due < Time::FAR)
    }

    fn tick(&mut self, now: Time) {
        self.report_waiting_runs(now);
        if self.refuses_jobs() {
            self.return_successors(|_| true);
        }
        for _ in 0..MAX_STEPS {
            self.tick_lifetime(now);
            if let Some(until) = self.drain_deadline().filter(|_| self.attachment != AttachState::Gone) {
                if self.jobs.is_idle() && !self.waits_for_apps {
                    return self.finish_drain("no jobs are running, and all results were delivered");
                }
                if until <= now {
                    return self.finish_drain("timed out waiting for jobs to finish");
                }
                if self.jobs.running() == 0 && !self.waits_for_apps {
                    self.draining = Some(until.min(now + DELIVERY_TIMEOUT));
                }
            }
            if self.tick_ownership(now) {
                continue;
            }
            if self.deadline().is_none_or(|due| due > now) {
                return;
            }
            self.step(now);
        }
    }

    fn check_invariants(&self) {
        self.jobs.check_invariants();
        if self.jobs.holds_attempts() {
            assert!(self.native_owner().is_some(), "only native masters give attempts");
            assert!(self.jobs.task().is_none(), "never the work of two masters");
        }
        if self.jobs.task().is_some() {
            assert!(matches!(self.job_owner, Some(AssigningMaster::ThirdParty(_))), "only foreign masters give tasks");
        }
        match &self.attachment {
            AttachState::Gone => assert!(self.jobs.is_idle()),
            AttachState::Discovering => assert!(matches!(self.source, MasterSource::Discovery(_))),
            AttachState::Detached { .. } => {}
            AttachState::Attached(session) => {
                if let SessionLinkState::Up { stage, .. } = &session.connection {
                    assert!(*stage != SessionStage::Fresh, "nothing was sent on an open link");
                    assert!(session.joined || !matches!(stage, SessionStage::Native { .. }));
                }
                assert!(!session.joined || self.job_owner.is_some());
                assert!(session.link().is_none_or(|link| link.0 % 4 == 3 && link.0 < self.next_link * 4));
            }
        }
    }

    fn outbox(&mut self) -> Option<&mut Outbox<Self::Notice>> {
        Some(&mut self.out)
    }
}

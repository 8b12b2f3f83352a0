//! The phases of a worker: it looks for a master, is tied to one, and drains.
//!
//! A tie begins when the worker chooses a master and ends when it gives that master up. It may outlast several links.
//! Until the master has accepted the worker, the first failure ends the tie. Afterwards the worker reconnects to the
//! same master until that is TIMEOUT: at once, and then at a fixed pace, or with growing pauses if the master is
//! foreign.

use std::net::SocketAddr;
use std::time::Duration;

use mutirao_state_machine::links::LinkOwner;
use mutirao_state_machine::patience::Patience;
use mutirao_state_machine::refusals::DRAINING;
use mutirao_state_machine::rng::Rng;
use mutirao_state_machine::worker_timing::{AGAIN, DIAL, lost_after};
use mutirao_state_machine::{LinkId, LogLevel, Outbox, Outcome, Output, RunId, StateMachine, WorkerConfig};
use mutirao_wire::cause::Cause;
use mutirao_wire::text::counted;
use mutirao_wire::time::{Backoff, Seconds, Time};
use mutirao_wire::{
    Address, Attempt, Body, Datagram, EventKind, JobOutput, MAX_NAME_BYTES, MAX_QUOTE, Message, ServerId, ServiceOffer,
    Stream, quote,
};

use super::assignment::Assignment;
use super::course::Enrolment;
use super::detour::Detour;
use super::discovery::Discovery;
use super::jobs::{Ended, Held, Jobs};
use super::masters::{Masters, ROUND_FIRST, backoff};
use super::session::Stage;
use super::tie::{Line, Tie};
use super::{Effect, Notice, Phase, Standing};

/// The longest time for an attempt to connect. A SYN is repeated after 1 s and 3 s.
const DIAL_WITHIN: Duration = Duration::from_secs(5);

/// After a link that lasted this long, the worker reconnects at once. After shorter ones it pauses, so that two
/// programs that disagree do not reconnect in a tight loop.
const STEADY: Duration = Duration::from_secs(1);

/// How long a stopping worker whose jobs have ended tries to deliver their results. Its master may be gone for good.
const DELIVER_WITHIN: Duration = Duration::from_secs(30);

/// Maximum number of steps in one tick. A few can follow from each other. More mean that something is always due, which
/// the node notices.
const STEPS: usize = 32;

/// The master whose jobs the worker holds.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Owner {
    /// A native master, at any address.
    Native(ServerId),
    /// The foreign master at this address.
    Foreign(Address),
}

/// Where the addresses of masters come from.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Source {
    /// `--master`, and the failover list.
    List(Masters),
    /// No master was configured.
    Discovery(Discovery),
}

/// Where the worker is.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Place {
    /// It has no master, and tries the next one at `due`.
    Nowhere {
        due: Time,
    },
    /// It runs a discovery.
    Seeking,
    /// It has chosen a master.
    Tied(Box<Tie>),
    Gone,
}

/// The state machine of a worker. See the documentation of the module.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Worker {
    pub(super) me: ServerId,
    pub(super) name: String,
    pub(super) grace: Duration,
    /// Whether it takes no new jobs, because it waits for a restart.
    pub(super) is_closed: bool,
    pub(super) interval: Duration,
    pub(super) timeout: Duration,
    /// After this silence the native master considers the worker lost, as it has said.
    pub(super) patience: Duration,
    pub(super) services: Vec<ServiceOffer>,
    pub(super) jobs: Jobs,
    pub(super) owner: Option<Owner>,
    /// The master that the worker belongs to. This need not be the one that it works for.
    pub(super) assignment: Assignment,
    pub(super) course: Box<Enrolment>,
    pub(super) source: Source,
    pub(super) place: Place,
    /// Where masters can connect to this worker, as far as it knows.
    pub(super) listens: Option<Address>,
    /// The worker drains, until this time at most.
    pub(super) draining: Option<Time>,
    pub(super) withheld: Option<crate::Withheld>,
    /// `None` unless it may end by itself.
    pub(super) life: Option<Box<crate::ends::Life>>,
    /// Whether a drain waits for instances of apps to move.
    lingers: bool,
    /// How much longer than the grace period a drain may wait for that.
    pub overtime: Duration,
    /// The native master that it has lost, and when to call it again at the latest.
    pub(super) awaited: Option<(Address, Time)>,
    /// When it gave that master up.
    pub(super) lost_at: Time,
    pub(super) detour: Detour,
    /// How long it took to open the last link.
    pub(super) dial_took: Duration,
    pub(super) reason: String,
    pub(super) rng: Rng,
    pub(super) next_link: u64,
    pub(super) out: Outbox<Notice>,
}

impl Worker {
    /// A worker that looks for a master at once. `name` is for display, `interval` and `timeout` apply to heartbeats,
    /// and `seed` is the only source of randomness.
    pub fn new(
        config: WorkerConfig,
        server_id: ServerId,
        name: String,
        interval: Duration,
        timeout: Duration,
        seed: u64,
        now: Time,
    ) -> Worker {
        let source = match config.masters.as_slice() {
            [] => Source::Discovery(Discovery::new()),
            all => Source::List(Masters::new(all)),
        };
        Worker {
            jobs: Jobs::new(server_id.clone(), config.slots),
            me: server_id,
            name,
            grace: config.grace,
            is_closed: false,
            interval,
            timeout,
            patience: timeout,
            services: Vec::new(),
            owner: None,
            assignment: Assignment::default(),
            course: Box::new(Enrolment::new(seed.rotate_left(24))),
            source,
            place: Place::Nowhere { due: now },
            listens: None,
            draining: None,
            withheld: None,
            life: None,
            lingers: false,
            overtime: Duration::ZERO,
            awaited: None,
            lost_at: Time::ZERO,
            detour: Detour::default(),
            dial_took: Duration::ZERO,
            reason: "it has just started".to_owned(),
            rng: Rng::new(seed),
            next_link: 0,
            out: Outbox::default(),
        }
    }

    /// Does the next thing that is due for finding a master or for the session.
    fn step(&mut self, now: Time) {
        match &self.place {
            Place::Gone => {}
            Place::Nowhere { .. } => self.call_next(now),
            Place::Seeking => self.seek(now),
            Place::Tied(tie) => {
                if self.timeout_due(tie) <= now {
                    let silent = now.since(tie.away.unwrap_or(tie.contact));
                    self.give_up(&format!("is TIMEOUT: no contact for {} s", Seconds(silent)), now);
                } else if let Line::Down { .. } = tie.line {
                    self.dial(now);
                } else {
                    self.session_tick(now);
                }
            }
        }
    }

    /// Sets the address at which masters can connect to this worker. `None`: they cannot. Must be called before the
    /// links on which the worker reports it are opened.
    pub fn listens_at(&mut self, address: Option<Address>) {
        self.listens = address;
    }

    /// The chosen master, and the session link to it if one is open.
    pub fn master(&self) -> Option<(&Address, Option<LinkId>)> {
        self.tied().map(|tie| (&tie.address, tie.link()))
    }

    /// A session link is open.
    pub fn opened(&mut self, link: LinkId, now: Time) {
        if let Some(tie) = self.tie_of(link) {
            let before = std::mem::replace(&mut tie.line, Line::Up { link, since: now, stage: Stage::Fresh });
            if let Line::Dialling { since, .. } = before {
                self.dial_took = now.since(since);
            }
            self.open_session(link, now);
            self.tick(now);
        }
    }

    /// A session link could not be opened.
    pub fn refused(&mut self, link: LinkId, reason: &str, now: Time) {
        let Some(tie) = self.tie_of(link) else { return };
        let line = std::mem::replace(&mut tie.line, Line::Down { due: Time::FAR });
        let joined = tie.joined;
        let reason = quote(reason, MAX_QUOTE);
        // The course expects a worker to go home at once when its borrower has died.
        if joined && self.visit().is_none() {
            let since = if let Line::Dialling { since, .. } = line { since } else { now };
            self.redial_later(since, now);
            self.reason = format!("its master cannot be reached: {reason}");
        } else {
            self.give_up(&format!("cannot be reached: {reason}"), now);
        }
        self.tick(now);
    }

    /// A session link is closed.
    pub fn closed(&mut self, link: LinkId, reason: &str, now: Time) {
        if self.tie().and_then(|tie| tie.registered_on.take_if(|kept| *kept == link)).is_some() {
            self.hang_up_calls(link);
        }
        let Some(tie) = self.tie_of(link) else { return };
        let line = std::mem::replace(&mut tie.line, Line::Down { due: Time::FAR });
        // Pushed tasks count as lost with their link: the master gives them to another worker.
        tie.pushed.clear();
        if let Line::Up { since, stage, .. } = line {
            if now.since(since) >= STEADY {
                tie.drops = 0;
            }
            let joined = tie.joined;
            let spare = std::mem::take(&mut tie.spare);
            let address = tie.address.clone();
            self.hang_up_calls(link);
            let reason = quote(reason, MAX_QUOTE);
            if let Stage::Registering { .. } = stage {
                // Many masters close the link instead of answering.
                self.assignment.has_registered();
                self.set_due(now);
            } else if joined {
                self.session_closed(stage, &reason, now);
            } else if spare {
                self.set_due(now);
            } else {
                // A master that has served this worker before has shown that it reads its lines.
                if self.owner != Some(Owner::Foreign(address.clone()))
                    && let Some(trials) = &mut self.course.trials
                {
                    trials.hung_up(&address);
                }
                self.turned_away(&format!("closed the link before it answered: {reason}"), now);
            }
        }
        self.tick(now);
    }

    /// Whether this is the session link, open or not yet, or the link on which the worker has registered.
    pub fn is_session(&self, link: LinkId) -> bool {
        self.tied().is_some_and(|tie| tie.link() == Some(link) || tie.registered_on == Some(link))
    }

    /// Handles a datagram. Only answers to a running discovery matter.
    pub fn datagram(&mut self, from: SocketAddr, datagram: Datagram, now: Time) {
        self.tick(now);
        if let (Place::Seeking, Source::Discovery(discovery), Datagram::Reply(offer)) =
            (&self.place, &mut self.source, datagram)
        {
            discovery.reply(offer, from);
        }
    }

    /// Notes why a run fails. Call it before [`Worker::finished`]; the last call counts.
    pub fn fails(&mut self, run: RunId, cause: Cause) {
        if self.jobs.is_job(run) {
            self.jobs.causes.insert(run, cause);
        }
    }

    /// A run has ended.
    pub fn finished(&mut self, run: RunId, outcome: Outcome, now: Time) {
        if let Some(outcome) = self.confirm(run, outcome, now) {
            self.report_end(run, outcome, now);
        }
        self.tick(now);
    }

    pub(super) fn report_end(&mut self, run: RunId, mut outcome: Outcome, now: Time) {
        // A shutdown signals the jobs together with their worker. The master takes this for a hand-back.
        if self.is_draining() && self.jobs.causes.get(&run) == Some(&Cause::Terminated) {
            self.fails(run, Cause::HandedBack);
            outcome = Outcome::Failed { detail: DRAINING.to_owned(), result: None, retry: true };
        }
        if let Some(usage) = self.assignment.usage() {
            usage.task_ended(now);
        }
        match self.jobs.finished(run, outcome) {
            Ended::Job(status) => {
                if let Some(link) = self.native_link() {
                    self.send(link, status.body());
                }
            }
            Ended::Call(link, status) => self.send(link, status.body()),
            Ended::Task => self.task_done(now),
            Ended::Nothing => {}
        }
        self.start_booked();
    }

    /// A run has printed something. Without a session, the output is sent later if the master confirms output, and lost
    /// otherwise.
    pub fn printed(&mut self, run: RunId, stream: Stream, data: Vec<u8>, at: Option<u64>) {
        let Some(Attempt { job_id, attempt }) = self.jobs.attempt_of(run).cloned() else { return };
        let output = JobOutput { job_id, attempt, at, stream, data, altered: false };
        self.jobs.unread.keep(&output);
        if let Some(link) = self.native_link() {
            self.send(link, Body::JobOutput(Box::new(output)));
        }
    }

    /// The attempt or call of the master that a run belongs to.
    pub fn order_of(&self, run: RunId) -> Option<&Attempt> {
        self.jobs.attempt_of(run)
    }

    /// The native master that has welcomed this worker, and the link to it while that is open.
    pub fn native_master(&self) -> Option<(&ServerId, LinkId)> {
        self.native_owner().zip(self.native_link())
    }

    /// Tells the master what a job has printed so far, also if the job has been stopped meanwhile.
    pub fn progress(&mut self, progress: Box<mutirao_wire::Progress>) {
        if let Some(link) = self.native_link() {
            self.send(link, Body::Progress(progress));
        }
    }

    /// Sets the services that can run here. A native master is told at once.
    pub fn offers(&mut self, services: Vec<ServiceOffer>, now: Time) {
        if self.services != services {
            self.services = services;
            if let Some(tie) = self.tie() {
                // If a welcome is on its way, the services are sent after it.
                tie.abridged = true;
            }
            self.refresh(now);
        }
    }

    /// The master at this address has answered a heartbeat.
    pub fn master_alive(&mut self, address: &Address, now: Time) {
        if let Some(tie) = self.tie().filter(|tie| tie.address == *address && tie.watched) {
            tie.beats = Some(true);
            self.end_silence(now);
        }
        self.detour.heard(address, Some(now));
        self.renewed_by_life(address, now);
        self.tick(now);
    }

    /// The master at this address has not answered heartbeats for the timeout.
    pub fn master_timeout(&mut self, address: &Address, now: Time) {
        self.detour.heard(address, None);
        let native = self.native_owner().is_some();
        if let Some(tie) = self.tie().filter(|tie| tie.address == *address && tie.watched) {
            // Foreign masters may not answer heartbeats on the port for workers, so silence alone means nothing.
            if native || tie.beats.is_some() {
                tie.beats = Some(false);
                if let Line::Up { stage: Stage::Listening { until }, .. } = &mut tie.line
                    && *until < Time::FAR
                {
                    *until = now;
                }
            }
        }
        self.tick(now);
    }

    /// Takes no new jobs, lets the running ones finish within the grace period, then emits [`Notice::Drained`]. A
    /// second call ends the wait at once.
    pub fn drain(&mut self, now: Time) {
        if self.draining.is_none() && self.place != Place::Gone {
            self.draining = Some(now + self.grace);
            self.reason = "it was told to stop".to_owned();
            if !self.jobs.is_idle() {
                let running = self.jobs.running();
                let within = Seconds(self.grace);
                let hint = if self.is_ending() { "" } else { "; a second signal ends the wait" };
                self.out.log(
                    LogLevel::Info,
                    format!("draining: waits up to {within} s for {}{hint}", counted(running as u64, "running job")),
                );
                self.refresh(now);
            }
        } else if self.place != Place::Gone {
            // Called again: stop waiting.
            self.draining = Some(now);
            self.overtime = Duration::ZERO;
        }
        self.tick(now);
    }

    /// Sets whether a drain waits for something else than jobs.
    pub fn linger(&mut self, lingers: bool, now: Time) {
        if std::mem::replace(&mut self.lingers, lingers) && !lingers {
            self.tick(now);
        }
    }

    /// When a drain ends at the latest.
    fn drain_ends(&self) -> Option<Time> {
        self.draining.map(|until| if self.lingers { until + self.overtime } else { until })
    }

    pub fn is_draining(&self) -> bool {
        self.draining.is_some()
    }

    /// How many jobs and calls are running.
    pub fn running(&self) -> u64 {
        self.jobs.running() as u64
    }

    /// The worker's state, for display.
    pub fn state(&self) -> Standing {
        let phase = match &self.place {
            Place::Gone => Phase::Gone,
            _ if self.draining.is_some() => Phase::Draining,
            Place::Seeking => Phase::Discovering,
            Place::Nowhere { .. } => Phase::Pausing,
            Place::Tied(tie) if !tie.joined => Phase::Connecting,
            Place::Tied(tie) if matches!(tie.line, Line::Up { .. }) || tie.away.is_none() => Phase::Serving,
            Place::Tied(_) => Phase::Away,
        };
        let master = self.tied().map(|tie| tie.address.clone());
        Standing { phase, master, running: self.jobs.running(), reason: self.reason.clone() }
    }

    /// The id of the owner, if it is native.
    pub(super) fn native_owner(&self) -> Option<&ServerId> {
        if let Some(Owner::Native(id)) = &self.owner { Some(id) } else { None }
    }

    pub(super) fn tied(&self) -> Option<&Tie> {
        if let Place::Tied(tie) = &self.place { Some(tie) } else { None }
    }

    pub(super) fn tie(&mut self) -> Option<&mut Tie> {
        if let Place::Tied(tie) = &mut self.place { Some(tie) } else { None }
    }

    fn tie_of(&mut self, link: LinkId) -> Option<&mut Tie> {
        self.tie().filter(|tie| tie.link() == Some(link))
    }

    /// When the chosen master becomes TIMEOUT. Other limits apply until it has accepted the worker.
    fn timeout_due(&self, tie: &Tie) -> Time {
        match (tie.away, &tie.line) {
            _ if !tie.joined => Time::FAR,
            (Some(away), _) => away + self.stays(),
            // A foreign master may answer no heartbeat while it waits for a result. Its answer to ALIVE decides.
            _ if self.is_foreign_owner() => Time::FAR,
            (None, Line::Up { .. } | Line::Down { .. }) if tie.beats == Some(false) => tie.contact + self.stays(),
            _ => Time::FAR,
        }
    }

    /// How long a master may be silent before the worker tries another. A worker that holds jobs waits at least as long
    /// as its master lets it resume them. Otherwise the jobs would be stopped here and run again there.
    fn stays(&self) -> Duration {
        let holds = self.jobs.holds_attempts() && self.native_owner().is_some();
        if holds { lost_after(self.timeout.max(self.patience)) } else { self.timeout }
    }

    /// Whether the chosen master is native and owns the held jobs. Then the link to it is kept alive and reopened
    /// quickly (see [`mutirao_state_machine::worker_timing`]).
    pub(super) fn is_native_owner(&self) -> bool {
        matches!((&self.place, &self.owner), (Place::Tied(tie), Some(Owner::Native(_))) if tie.joined)
    }

    pub(super) fn choose(&mut self, address: Address, elected: Option<String>, now: Time) {
        let shown = elected.as_ref().map(|name| format!("{} at ", quote(name, MAX_NAME_BYTES))).unwrap_or_default();
        self.log_search(LogLevel::Info, format!("CONNECTING to {shown}{address}"));
        self.reason = format!("it is connecting to {address}");
        self.place = Place::Tied(Box::new(Tie::new(address, elected, now)));
        self.dial(now);
    }

    fn dial(&mut self, now: Time) {
        let link = LinkOwner::Worker.link(self.next_link);
        let owner = self.is_native_owner();
        // A machine that is switched off must not keep the worker from the master that it awaits.
        let within =
            if self.awaited.is_some() { (self.dial_took * 4).clamp(DIAL * 3 / 2, DIAL_WITHIN) } else { DIAL_WITHIN };
        let within = within.min(self.timeout);
        let Some(tie) = self.tie() else { return };
        let within = if owner { tie.usual().max(DIAL) } else { within };
        tie.away.get_or_insert(now);
        tie.line = Line::Dialling { link, since: now };
        let address = tie.address.clone();
        self.next_link += 1;
        self.out.output(Output::Open { link, address, within });
    }

    /// Plans the next connection to the same master after the link dropped or could not be opened. `since`: when the
    /// last attempt began. The first time it reconnects at once. With a native owner the pauses stay short, because
    /// that holds the jobs open for a limited time only.
    pub(super) fn redial_later(&mut self, since: Time, now: Time) {
        let owner = self.is_native_owner();
        let Place::Tied(tie) = &mut self.place else { return };
        let refused = tie.away.is_some();
        tie.away.get_or_insert(now);
        let due = match tie.drops {
            0 if !refused => now,
            drops if owner => {
                let pause = Backoff::new(AGAIN, DIAL).pause(drops.saturating_sub(1));
                (since + pause).max(now + self.rng.shortened(AGAIN))
            }
            drops => now + backoff(ROUND_FIRST, drops.saturating_sub(1), &mut self.rng),
        };
        tie.drops = tie.drops.saturating_add(1);
        tie.line = Line::Down { due };
    }

    /// The native owner has not answered an ALIVE in time, so the worker closes the link and opens a new one.
    pub(super) fn suspect(&mut self, now: Time) {
        let Some(tie) = self.tie() else { return };
        let Line::Up { link, since, .. } = tie.line else { return };
        if now.since(since) >= STEADY {
            tie.drops = 0;
        }
        let waited = Seconds(now.since(tie.said.take().unwrap_or(now)));
        tie.unanswered = tie.unanswered.saturating_add(1);
        let first = tie.away.is_none();
        self.hang_up_calls(link);
        self.close(link);
        self.redial_later(now, now);
        if let Some(tie) = self.tie().filter(|_| first) {
            // The master was already gone when it last answered.
            tie.away = Some(tie.contact);
        }
        self.out.log(LogLevel::Info, format!("its master has not answered ALIVE for {waited} s: reconnecting"));
        self.reason = format!("its master has not answered ALIVE for {waited} s");
    }

    /// The link is closed as intended. Plans the next one.
    pub(super) fn set_due(&mut self, due: Time) {
        if let Some(tie) = self.tie() {
            tie.line = Line::Down { due };
            tie.away = None;
        }
    }

    /// Gives up the master and tries the next. `why` continues a sentence that begins with the master's address.
    /// Running jobs continue.
    pub(super) fn give_up(&mut self, why: &str, now: Time) {
        let Place::Tied(tie) = std::mem::replace(&mut self.place, Place::Nowhere { due: now }) else { return };
        self.log_search(LogLevel::Warn, format!("FALLBACK: master {} {why}", tie.address));
        self.reason = format!("master {} {why}", tie.address);
        if let Some(life) = &mut self.life {
            life.last_failure = Some(self.reason.clone());
        }
        let is_lost_now = tie.joined && self.native_owner().is_some() && !self.assignment.is_lent_to(&tie.address);
        if is_lost_now && self.jobs.patience == Patience::Growing {
            self.lost_at = now;
        }
        if is_lost_now || self.awaited.as_ref().is_some_and(|(address, _)| *address == tie.address) {
            self.awaited = Some((tie.address.clone(), now + DIAL / 2));
        }
        self.lost_master(&tie.address, now);
        if let (Source::Discovery(discovery), Some(name), false) = (&mut self.source, &tie.elected, tie.joined) {
            discovery.shun(name.clone());
        }
        self.untie(*tie, EventKind::WorkerLost, why.to_owned());
    }

    /// Releases a master: closes its link, stops its calls, and ends the heartbeats.
    fn untie(&mut self, tie: Tie, kind: EventKind, detail: String) {
        let kept = tie.registered_on.filter(|link| tie.link() != Some(*link));
        for link in tie.link().into_iter().chain(kept) {
            self.hang_up_calls(link);
            self.out.push(Effect::Close { link });
        }
        self.watch_only([]);
        if tie.watched {
            self.out.notice(Notice::Unwatch(tie.address.clone()));
        }
        if tie.joined {
            let server_id = self.native_owner().cloned();
            self.out.push(Effect::Event { kind, server_id, address: Some(tie.address), detail });
        }
    }

    /// Closes a link to the chosen master.
    pub(super) fn close(&mut self, link: LinkId) {
        if let Some(tie) = self.tie() {
            tie.registered_on.take_if(|kept| *kept == link);
        }
        self.out.push(Effect::Close { link });
    }

    /// A link is gone, so the calls from it are stopped.
    pub fn hang_up_calls(&mut self, link: LinkId) {
        for run in self.jobs.link_gone(link) {
            self.out.output(Output::StopRun { run });
        }
    }

    /// Ends the draining: stops what still runs, and says goodbye.
    fn leave(&mut self, why: &str) {
        if let (Some((link, Stage::Working)), Some(Held::Running(_))) = (self.session(), self.jobs.task()) {
            self.send(link, self.jobs.refusal(None, Cause::HandedBack, "the worker stops").body());
        }
        self.say_goodbye(Place::Gone, "this worker stops".to_owned());
        self.out.log(LogLevel::Info, format!("drained: {why}"));
        self.reason = format!("it has drained: {why}");
        self.out.notice(Notice::Drained);
    }

    /// Leaves the chosen master for `next`, and stops what still runs. A native master is told.
    pub(super) fn say_goodbye(&mut self, next: Place, detail: String) {
        if let Some(link) = self.native_link() {
            self.send(link, Body::Leave { server_id: self.me.clone() });
        }
        if let Place::Tied(tie) = std::mem::replace(&mut self.place, next) {
            self.untie(*tie, EventKind::WorkerLeft, detail);
        }
        self.stop_all();
    }

    /// Stops and forgets everything that the owner gave.
    pub(super) fn stop_all(&mut self) {
        for run in self.jobs.abandon() {
            self.out.output(Output::StopRun { run });
        }
    }

    pub(super) fn send(&mut self, link: LinkId, body: Body) {
        if matches!(&body, Body::WorkerStatus(status) if status.attempt.is_none()) {
            self.out.notice(Notice::TaskReported(link));
        }
        let body = match body {
            Body::WorkerStatus(status) if status.attempt.is_none() && self.piggybacks() => self.as_result(*status),
            body => body,
        };
        self.out.send(link, Message::plain(body));
    }
}

impl StateMachine for Worker {
    type Notice = Notice;
    const RUNS_WHILE_STOPPING: bool = true;

    fn deadline(&self) -> Option<Time> {
        let due = match &self.place {
            Place::Gone => return None,
            Place::Nowhere { due } => *due,
            Place::Seeking => match &self.source {
                Source::Discovery(discovery) => discovery.deadline(),
                Source::List(_) => Time::FAR,
            },
            Place::Tied(tie) => {
                let line = match &tie.line {
                    Line::Down { due } => *due,
                    Line::Dialling { .. } => Time::FAR,
                    Line::Up { stage, .. } => stage.deadline(),
                };
                line.min(self.timeout_due(tie))
            }
        };
        let due = due.min(self.ends_deadline());
        Some(due.min(self.drain_ends().unwrap_or_else(|| self.assignment.deadline()))).filter(|due| *due < Time::FAR)
    }

    fn tick(&mut self, now: Time) {
        for _ in 0..STEPS {
            self.tick_ends(now);
            if let Some(until) = self.drain_ends().filter(|_| self.place != Place::Gone) {
                if self.jobs.is_idle() && !self.lingers {
                    return self.leave("nothing runs, and every result is acknowledged");
                }
                if until <= now {
                    return self.leave("the time to finish is over");
                }
                if self.jobs.running() == 0 && !self.lingers {
                    self.draining = Some(until.min(now + DELIVER_WITHIN));
                }
            }
            if self.tick_assignment(now) {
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
            assert!(matches!(self.owner, Some(Owner::Foreign(_))), "only foreign masters give tasks");
        }
        match &self.place {
            Place::Gone => assert!(self.jobs.is_idle()),
            Place::Seeking => assert!(matches!(self.source, Source::Discovery(_))),
            Place::Nowhere { .. } => {}
            Place::Tied(tie) => {
                if let Line::Up { stage, .. } = &tie.line {
                    assert!(*stage != Stage::Fresh, "nothing was sent on an open link");
                    assert!(tie.joined || !matches!(stage, Stage::Native { .. }));
                }
                assert!(!tie.joined || self.owner.is_some());
                assert!(tie.link().is_none_or(|link| link.0 % 4 == 3 && link.0 < self.next_link * 4));
            }
        }
    }

    fn outbox(&mut self) -> Option<&mut Outbox<Self::Notice>> {
        Some(&mut self.out)
    }
}

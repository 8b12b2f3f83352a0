//! The worker side of apps: runs the instances that the worker holds leases for, health-checks and restarts them, and
//! reports to the leader.
//!
//! The leader answers a report with *orders*, which list the instances that this worker holds leases for. In a
//! *handover*, a stopping worker keeps its instances running until the leader has replaced them elsewhere.
//!
//! ```text
//!   order ──> STARTING ──> READY ── exits, or fails its checks ──> BACKOFF ── delay ──> STARTING
//!   any state ── told to stop, or the lease expires ──> STOPPING ──> STOPPED ── released ──> removed
//! ```
//!
//! A lease counts from when the report that renewed it was sent. TERM is sent at 70% of the lease and KILL at 80%, so
//! the process is gone before the leader reassigns the lease, even if their clock speeds differ by a fifth.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use mutirao_state_machine::{Identity, LinkId, LogLevel, Outbox, StateMachine};
use mutirao_wire::apps::InstanceState::{Backoff, Ready, Starting, Stopped, Stopping};
use mutirao_wire::apps::{AppOrders, AppSync, InstanceReport, InstanceState, LogLine, Order, Spec};
use mutirao_wire::cause::Cause;
use mutirao_wire::needs::{ResourceGrant, WorkerResources};
use mutirao_wire::time::{self, Seconds, Time};
use mutirao_wire::{Address, Body, Message, Needs, RequestId};

use super::log_buffer::{AppLogBuffer, BATCH_BYTES};
use super::{UNLIST_DELAY, WorkerIncarnation};
use mutirao_state_machine::processes::{KillDeadlines, ProcessCommand, ProcessEvent, ProcessLaunch};

/// The prefix of the `ID` of reports.
const REPORT_ID_PREFIX: &str = "fleet-";

/// Maximum number of reports whose answers are still accepted.
const MAX_OPEN_REPORTS: usize = 64;

/// `SHORT_DELAY` is the delay before a change is reported to the leader. `FIRST_REPORT_INTERVAL` is the time between
/// reports until the leader sets an interval.
const SHORT_DELAY: Duration = Duration::from_millis(20);
const FIRST_REPORT_INTERVAL: Duration = Duration::from_millis(250);

/// The size of the output buffer. Lines that were already sent are kept for a future leader.
const MAX_LOG_BYTES: usize = 4 << 20;

/// While more than this many lines are unsent, the next report is sent `BACKLOG_DELAY` after each answer.
const BACKLOG_LINES: u64 = 100;
const BACKLOG_DELAY: Duration = Duration::from_millis(4);

/// The time between health checks before and after the first success, and how many may fail in a row.
const STARTING_CHECK_INTERVAL: Duration = Duration::from_millis(200);
const READY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const MAX_FAILED_CHECKS: u32 = 3;

/// Without a health check, an instance is ready when it has run this long.
const UNCHECKED_READY_DELAY: Duration = Duration::from_secs(1);

/// The backoff before a restart. It is reset once an instance has been ready for a while.
const RESTART_BACKOFF: time::Backoff = time::Backoff::new(Duration::from_millis(250), Duration::from_secs(30));
const BACKOFF_RESET_TIME: Duration = Duration::from_secs(10);

/// The default time between TERM and KILL, if `--stop-within` is not set. Lease expiry may shorten it.
pub const GRACE: Duration = Duration::from_secs(10);

/// How long a worker that is told to stop waits for its instances to move.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether an answer with this `ID` belongs to a report.
pub fn is_report(id: &RequestId) -> bool {
    id.as_str().starts_with(REPORT_ID_PREFIX)
}

/// Runs a worker's app instances. Its only notice (an output to the node) tells a stopping worker that it no longer
/// needs to wait for the instances.
#[derive(Debug)]
pub struct InstanceRunner {
    /// The fields about this worker that every report contains.
    pub report_template: AppSync,
    /// The link on which reports are sent, if the master's group has apps, and the local IP address that instances use.
    link: Option<(LinkId, IpAddr)>,
    report_interval: Duration,
    report_at: Time,
    answered_at: Option<Time>,
    /// The unanswered reports with their times, oldest first.
    sent: VecDeque<(RequestId, Time)>,
    /// The counter from which report ids and process numbers are allocated.
    last_number: u64,
    /// The instances by fencing token.
    instances: BTreeMap<u64, LocalInstance>,
    log: AppLogBuffer,
    /// The deadline until which a stopping worker waits for its instances.
    waits_until: Option<Time>,
    /// When a stopping worker gives up waiting for replacements and stops its remaining instances. Set only if an
    /// instance has `--stop-within`, and so may take long to exit.
    gives_up_at: Option<Time>,
    pub processes: VecDeque<(u64, ProcessCommand)>,
    out: Outbox<()>,
}

#[derive(Debug)]
struct LocalInstance {
    order: Order,
    host: IpAddr,
    deadlines: KillDeadlines,
    report: InstanceReport,
    /// When the instance entered its current state.
    since: Time,
    process: Option<u64>,
    /// The time of the next health check or restart. [`Time::FAR`] while waiting for a process event.
    due: Time,
    /// Failed checks in a row.
    failed_checks: u32,
    /// The cause of the last failure.
    failure: Option<(Cause, String)>,
    /// The port of the last process, for an app with `KEEP_RUNNING`.
    former_port: Option<u16>,
    /// The worker resources granted to the instance. An instance with needs cannot start without them.
    grant: Option<Arc<ResourceGrant>>,
}

impl LocalInstance {
    fn keeps_running(&self) -> bool {
        self.order.spec.as_ref().is_some_and(|spec| spec.keep_running)
    }

    fn is_terminating(&self) -> bool {
        matches!(self.report.state, Stopping | Stopped)
    }

    fn deadline(&self) -> Option<Time> {
        let waits = self.report.state == Backoff && self.process.is_some();
        (!self.is_terminating()).then(|| self.deadlines.term_at.min(if waits { Time::FAR } else { self.due }))
    }
}

impl InstanceRunner {
    /// `slots` and `resources` are the worker's total capacity.
    pub fn new(
        identity: &Identity,
        session: &WorkerIncarnation,
        (slots, resources): (u32, Option<&WorkerResources>),
        for_anybody: bool,
    ) -> InstanceRunner {
        InstanceRunner {
            report_template: AppSync {
                session: session.number,
                follows: session.follows.clone(),
                machine: Some(session.machine),
                slots,
                stock: resources.cloned(),
                worker: identity.server_id.clone(),
                name: identity.name.clone(),
                drained: false,
                stopping: false,
                open: false,
                for_anybody,
                answered: None,
                instances: Vec::new(),
                logged: 0,
                lines: Vec::new(),
            },
            link: None,
            report_interval: FIRST_REPORT_INTERVAL,
            report_at: Time::ZERO,
            answered_at: None,
            sent: VecDeque::new(),
            last_number: 0,
            instances: BTreeMap::new(),
            log: AppLogBuffer::default(),
            waits_until: None,
            gives_up_at: None,
            processes: VecDeque::new(),
            out: Outbox::default(),
        }
    }

    /// Starts sending reports on this link, as the master has requested.
    pub fn start_reporting(&mut self, link: LinkId, host: IpAddr, now: Time) {
        if self.link.replace((link, host)).is_none_or(|(before, _)| before != link) {
            self.send_report(now);
        }
    }

    /// Whether an instance runs or will be started.
    pub fn has_instances(&self) -> bool {
        self.instances.values().any(|instance| !instance.is_terminating())
    }

    /// Whether 40% of a lease has passed without an answer from the leader, so that the worker should try another
    /// master.
    pub fn is_lease_at_risk(&self, now: Time) -> bool {
        let silence = now.since(self.answered_at.unwrap_or(now));
        self.instances.values().any(|instance| !instance.is_terminating() && silence >= instance.order.lease / 5 * 2)
    }

    /// The resource needs of the instances, by fencing token.
    pub fn needs(&self) -> BTreeMap<u64, Needs> {
        let present = self.instances.iter().filter(|(_, instance)| instance.report.state != Stopped);
        present
            .filter_map(|(fence, instance)| Some((*fence, instance.order.spec.as_ref()?.instance_needs()?)))
            .collect()
    }

    /// Records the resources that the worker has reserved for an instance.
    pub fn set_grant(&mut self, fence: u64, grant: Arc<ResourceGrant>) {
        if let Some(it) = self.instances.get_mut(&fence) {
            it.grant = Some(Arc::clone(&grant));
        }
    }

    /// Why the process of an instance cannot be started yet.
    fn start_blocker(&self, instance: &LocalInstance) -> Option<&'static str> {
        let port = |it: &LocalInstance| it.order.spec.as_ref()?.port;
        let has_port = |other: &LocalInstance| other.process.is_some() && port(other) == port(instance);
        if instance.order.spec.as_ref().and_then(Spec::instance_needs).is_some() && instance.grant.is_none() {
            Some("waiting for other jobs or instances to free the required resources")
        } else if port(instance).is_some() && self.instances.values().any(has_port) {
            Some("waiting for another instance to free the port")
        } else {
            None
        }
    }

    pub fn on_link_closed(&mut self, link: LinkId) {
        self.link.take_if(|(own, _)| *own == link);
        self.end_wait();
    }

    /// Starts the handover when the worker is told to stop. Returns whether the worker must keep running until this
    /// runner's notice says that the handover is over.
    pub fn begin_handover(&mut self, now: Time) -> bool {
        if !std::mem::replace(&mut self.report_template.stopping, true)
            && self.link.is_some()
            && !self.instances.is_empty()
        {
            // The worker must stay to renew the leases, or the instances would be killed early.
            self.waits_until = Some(now + self.handover_time().unwrap_or(HANDOVER_TIMEOUT));
            self.gives_up_at = self.handover_time().map(|_| now + HANDOVER_TIMEOUT);
            let text = "moving app instances to other workers; a second signal stops them immediately";
            self.out.log(LogLevel::Info, text.to_owned());
        }
        self.send_report(now);
        self.waits_until.is_some()
    }

    /// The maximum time for a stopping worker to move its instances elsewhere and then stop them. `None` unless an
    /// instance has `--stop-within`.
    pub fn handover_time(&self) -> Option<Duration> {
        let longest = self.instances.values().filter_map(|it| it.order.spec.as_ref()?.stop_within).max();
        longest.map(|longest| HANDOVER_TIMEOUT.saturating_add(longest))
    }

    /// Whether any instance runs, or may be restarted.
    pub fn has_live_instances(&self) -> bool {
        self.instances.values().any(|instance| instance.report.state != Stopped)
    }

    /// Whether the instance with this fencing token runs, or may be restarted.
    pub fn is_live(&self, fence: u64) -> bool {
        self.instances.get(&fence).is_some_and(|it| it.report.state != Stopped)
    }

    fn end_wait(&mut self) {
        if self.waits_until.take_if(|_| self.link.is_none() || self.instances.is_empty()).is_some() {
            self.out.notice(());
        }
    }

    fn send_report(&mut self, now: Time) {
        let Some((link, _)) = self.link else { return };
        self.last_number += 1;
        self.report_at = now + self.report_interval;
        let Some(id) = RequestId::new(format!("{REPORT_ID_PREFIX}{}", self.last_number)) else { return };
        if self.sent.len() >= MAX_OPEN_REPORTS {
            self.sent.pop_front();
        }
        self.sent.push_back((id.clone(), now));
        let report = |it: &LocalInstance| InstanceReport { age: now.since(it.since), ..it.report.clone() };
        let instances = self.instances.values().map(report).collect();
        let lines = self.log.after(self.report_template.logged, BATCH_BYTES).0;
        let answered = self.answered_at.map(|at| now.since(at));
        let body = Body::AppSync(Box::new(AppSync { answered, instances, lines, ..self.report_template.clone() }));
        self.out.send(link, Message { id: Some(id), body });
    }

    /// Handles the leader's answer to a report. It is ignored if a later report was answered first.
    pub fn on_orders(&mut self, id: &RequestId, answer: AppOrders, now: Time) {
        let (Some(at), Some((_, host))) = (self.sent.iter().position(|(own, _)| own == id), self.link) else { return };
        let sent = self.sent[at].1;
        self.sent.drain(..=at);
        for instance in self.instances.values_mut().filter(|instance| instance.since < sent) {
            instance.report.told = Some(instance.report.restarts);
        }
        // Report again soon, because the leader assigns instances only to a worker that is known to receive its
        // answers.
        if self.answered_at.replace(now).is_none_or(|before| now > before + self.report_interval * 2) {
            self.report_at = self.report_at.min(now + SHORT_DELAY);
        }
        // Stop expired instances first, so that this answer cannot renew their leases.
        self.step_instances(now);
        let is_forbidden = self.report_template.open && !self.report_template.for_anybody;
        let mut unwanted: Vec<u64> = self.instances.keys().copied().collect();
        for order in answer.orders {
            let fence = order.fence;
            let stop = order.stop || is_forbidden;
            let deadlines =
                KillDeadlines { term_at: sent + order.lease / 10 * 7, kill_at: sent + order.lease / 10 * 8 };
            unwanted.retain(|other| *other != fence);
            if let Some(instance) = self.instances.get_mut(&fence) {
                let guarded = instance.process.filter(|_| !instance.keeps_running());
                instance.deadlines = if instance.keeps_running() { KillDeadlines::NONE } else { deadlines };
                self.processes.extend(guarded.map(|process| (process, ProcessCommand::Extend(deadlines))));
            } else if stop || (order.spec.is_some() && now < deadlines.term_at) {
                let report = InstanceReport { fence, state: Backoff, ..InstanceReport::default() };
                let deadlines =
                    if order.spec.as_ref().is_some_and(|it| it.keep_running) { KillDeadlines::NONE } else { deadlines };
                let instance = LocalInstance {
                    order,
                    host,
                    deadlines,
                    report,
                    since: now,
                    process: None,
                    due: now,
                    failed_checks: 0,
                    failure: None,
                    former_port: None,
                    grant: None,
                };
                self.instances.insert(fence, instance);
            }
            if stop {
                self.stop_instance(fence, "the instance is no longer needed", now);
            }
        }
        for fence in &unwanted {
            match self.instances.get_mut(fence).filter(|it| it.keeps_running() && it.report.state == Ready) {
                // Delay the stop. A proxy that was cut off from the leader together with this worker has not read the
                // new list of ready instances yet, and may still send requests here.
                Some(surplus) => surplus.deadlines.term_at = surplus.deadlines.term_at.min(now + UNLIST_DELAY),
                None => {
                    self.stop_instance(*fence, "the leading master no longer assigns the instance to this worker", now)
                }
            }
        }
        self.instances.retain(|fence, instance| instance.process.is_some() || !unwanted.contains(fence));
        self.step_instances(now);
        if answer.logged != self.report_template.logged && answer.logged < self.log.last {
            let delay = if self.log.last - answer.logged > BACKLOG_LINES { BACKLOG_DELAY } else { SHORT_DELAY };
            self.report_at = self.report_at.min(now + delay);
        }
        self.report_template.logged = answer.logged;
        if !answer.next.is_zero() {
            self.report_interval = answer.next.max(SHORT_DELAY);
            self.report_at = self.report_at.min(now + self.report_interval);
        } else if self.instances.is_empty() {
            self.link = None;
        }
        self.end_wait();
    }

    /// Handles an event from an instance's process.
    pub fn on_process_event(&mut self, process: u64, event: ProcessEvent, now: Time) {
        self.step_instances(now);
        let Some((&fence, it)) = self.instances.iter_mut().find(|(_, it)| it.process == Some(process)) else { return };
        let state = it.report.state;
        let start_within = it.order.spec.as_ref().map(|spec| spec.start_within);
        let is_checked = it.order.spec.as_ref().is_some_and(|spec| spec.health.is_some());
        match event {
            ProcessEvent::Printed(lines) => lines.into_iter().for_each(|text| self.log_line(fence, text)),
            ProcessEvent::Ended(cause, how) => {
                it.process = None;
                it.report.address = None;
                match state {
                    Starting | Ready => self.fail(fence, cause, how, now),
                    Stopping => self.set_state(fence, Stopped, &how, now),
                    _ => {}
                }
            }
            _ if !matches!(state, Starting | Ready) => {}
            ProcessEvent::Started(port) => {
                it.report.address = Some(Address::of(SocketAddr::new(it.host, port)));
                it.due = now + if is_checked { SHORT_DELAY } else { UNCHECKED_READY_DELAY };
                it.former_port = it.keeps_running().then_some(port);
                // The time spent downloading inputs does not count towards the start timeout.
                it.since = now;
            }
            // The instance gets no more requests, and does not become ready, while its remaining processes stop.
            ProcessEvent::Ending => (it.report.address, it.due) = (None, Time::FAR),
            ProcessEvent::Checked(_) if it.report.address.is_none() => {}
            ProcessEvent::Checked(Ok(())) => {
                it.failed_checks = 0;
                it.due = now + READY_CHECK_INTERVAL;
                if state == Starting {
                    let why = if is_checked { "the health check passed" } else { "the process is still running" };
                    self.set_state(fence, Ready, why, now);
                }
            }
            ProcessEvent::Checked(Err(why)) if state == Starting => match start_within {
                Some(limit) if now < it.since + limit => {
                    it.due = now + STARTING_CHECK_INTERVAL;
                    it.report.cause = Some(Cause::Unhealthy);
                    it.report.reason = Some(format!("health check: {why}"));
                }
                _ => self.fail(
                    fence,
                    Cause::Unhealthy,
                    format!("not healthy within {} s: {why}", Seconds(start_within.unwrap_or_default())),
                    now,
                ),
            },
            ProcessEvent::Checked(Err(why)) => {
                it.failed_checks += 1;
                it.due = now + READY_CHECK_INTERVAL;
                if it.failed_checks >= MAX_FAILED_CHECKS {
                    self.fail(
                        fence,
                        Cause::Unhealthy,
                        format!("{MAX_FAILED_CHECKS} health checks have failed: {why}"),
                        now,
                    );
                }
            }
        }
    }

    fn log_line(&mut self, fence: u64, text: String) {
        let Some(LocalInstance { order, .. }) = self.instances.get(&fence) else { return };
        let name = order.name.clone();
        let session = self.report_template.session;
        let seq = self.log.last + 1;
        self.log.push(LogLine { name, index: order.index, session, seq, nth: 0, text }, 0);
        self.log.trim(MAX_LOG_BYTES);
    }

    /// Changes an instance's state, logs the reason, and schedules a report.
    fn set_state(&mut self, fence: u64, state: InstanceState, why: &str, now: Time) {
        let Some(it) = self.instances.get_mut(&fence) else { return };
        if let (Backoff | Stopping, Some(process)) = (state, it.process) {
            let grace = it.order.spec.as_ref().and_then(|spec| spec.stop_within).unwrap_or(GRACE);
            self.processes.push_back((process, ProcessCommand::Stop(now + grace)));
        }
        if matches!(state, Starting | Ready | Backoff) {
            (it.report.cause, it.report.reason) = it.failure.clone().unzip();
        }
        it.report.state = state;
        it.since = now;
        self.report_at = self.report_at.min(now + SHORT_DELAY);
        let text = format!("{}: {why}", state.as_str());
        let level = if state == Backoff { LogLevel::Warn } else { LogLevel::Info };
        self.out.log(level, format!("instance {}.{} is {text}", it.order.name, it.order.index));
        self.log_line(fence, format!("[{}] {text}", self.report_template.name));
    }

    fn fail(&mut self, fence: u64, cause: Cause, why: String, now: Time) {
        let Some(it) = self.instances.get_mut(&fence) else { return };
        let before =
            if it.report.state == Ready && now >= it.since + BACKOFF_RESET_TIME { 0 } else { it.report.failures };
        let delay = RESTART_BACKOFF.delay(before);
        it.report.failures = before.saturating_add(1);
        it.report.restarts = it.report.restarts.saturating_add(1);
        let text = format!("{why}; restart in {} s", Seconds(delay));
        it.due = now + delay;
        it.failure = Some((cause, why));
        self.set_state(fence, Backoff, &text, now);
    }

    /// Stops every instance, even those that keep running without a lease.
    pub fn stop_all(&mut self, why: &str, now: Time) {
        for fence in Vec::from_iter(self.instances.keys().copied()) {
            self.stop_instance(fence, why, now);
        }
    }

    fn stop_instance(&mut self, fence: u64, why: &str, now: Time) {
        if let Some(instance) = self.instances.get(&fence).filter(|instance| !instance.is_terminating()) {
            self.set_state(fence, if instance.process.is_some() { Stopping } else { Stopped }, why, now);
        }
    }

    /// Runs the starts, health checks and lease expiries that are due.
    fn step_instances(&mut self, now: Time) {
        let is_due = |(_, it): &(&u64, &LocalInstance)| it.deadline().is_some_and(|due| due <= now);
        while let Some(fence) = self.instances.iter().find(is_due).map(|(fence, _)| *fence) {
            let start_blocker = self.start_blocker(&self.instances[&fence]);
            let Some(it) = self.instances.get_mut(&fence) else { return };
            let Order { name, index, revision, .. } = &it.order;
            let limits = it.deadlines;
            let Some(spec) = it.order.spec.as_ref().filter(|_| now < limits.term_at) else {
                let why = if it.keeps_running() {
                    "the app has more instances than it needs"
                } else {
                    "the leading master did not confirm in time that the instance may keep running"
                };
                self.stop_instance(fence, why, now);
                continue;
            };
            it.due = Time::FAR;
            match (it.process, &spec.health, it.report.address.as_ref().and_then(Address::socket)) {
                (Some(process), path, Some(at)) if path.is_some() || spec.port.is_some() => {
                    self.processes.push_back((process, ProcessCommand::Check(at, path.clone().unwrap_or_default())));
                }
                (Some(_), ..) => self.set_state(fence, Ready, "the process is still running", now),
                (None, ..) if start_blocker.is_some() => {
                    it.report.state = Starting;
                    it.report.cause = Some(Cause::Other);
                    it.report.reason = start_blocker.map(str::to_owned);
                    it.due = now + STARTING_CHECK_INTERVAL;
                }
                (None, ..) => {
                    let variables = vec![
                        ("MUTIRAO_SERVICE", name.to_string()),
                        ("MUTIRAO_INDEX", index.to_string()),
                        ("MUTIRAO_REVISION", revision.to_string()),
                        ("MUTIRAO_FENCE", fence.to_string()),
                        ("MUTIRAO_HOST", it.host.to_string()),
                    ];
                    self.last_number += 1;
                    let grant = it.grant.clone();
                    let ticket = it.order.ticket.clone();
                    let launch = Box::new(ProcessLaunch {
                        spec: spec.clone(),
                        variables,
                        limits,
                        fence,
                        host: it.host,
                        ticket,
                        former_port: it.former_port,
                        grant,
                    });
                    self.processes.push_back((self.last_number, ProcessCommand::Start(launch)));
                    let why = format!("revision {revision}, fencing token {fence}");
                    it.process = Some(self.last_number);
                    it.failed_checks = 0;
                    self.set_state(fence, Starting, &why, now);
                }
            }
        }
    }
}

impl StateMachine for InstanceRunner {
    type Notice = ();

    fn deadline(&self) -> Option<Time> {
        let instances = self.instances.values().filter_map(LocalInstance::deadline);
        instances.chain(self.link.map(|_| self.report_at)).chain(self.waits_until).chain(self.gives_up_at).min()
    }

    fn tick(&mut self, now: Time) {
        self.step_instances(now);
        if self.report_at <= now {
            self.send_report(now);
        }
        if self.gives_up_at.take_if(|at| *at <= now).is_some() {
            self.stop_all("the worker is stopping", now);
        }
        if self.waits_until.take_if(|until| *until <= now).is_some() {
            self.out.notice(());
        }
    }

    fn outbox(&mut self) -> Option<&mut Outbox<()>> {
        Some(&mut self.out)
    }
}

//! The worker's side: runs the instances for which it holds leases, checks and restarts them, and reports to the
//! leader.
//!
//! ```text
//!   order ──> STARTING ──> READY ── ends, or fails its checks ──> BACKOFF ── pause ──> STARTING
//!   any state ── told to stop, or the lease lapses ──> STOPPING ──> STOPPED ── released ──> forgotten
//! ```
//!
//! A lease counts from before the report that has renewed it. TERM comes at 70 % of it and KILL at 80 %, so the process
//! is gone before the leader gives the lease away, even if the speeds of their clocks differ by a fifth.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::{Identity, LinkId, LogLevel, Outbox, StateMachine};
use mutirao_wire::apps::InstanceState::{Backoff, Ready, Starting, Stopped, Stopping};
use mutirao_wire::apps::{AppOrders, AppSync, InstanceReport, InstanceState, LogLine, Order, Spec};
use mutirao_wire::cause::Cause;
use mutirao_wire::needs::{Allotment, Stock};
use mutirao_wire::time::{self, Seconds, Time};
use mutirao_wire::{Address, Body, Message, Needs, RequestId, literal};

use super::log::{BATCH, Log};
use super::{Launch, Limits, ProcessNews, ProcessOrder, Session, UNLISTED};

/// The prefix of the `ID` of reports.
const REPORT: &str = "fleet-";

/// The most reports whose answers are still accepted.
const OPEN_REPORTS: usize = 64;

/// The delay of a report with news, and the time between reports until the leader has named one.
const SOON: Duration = Duration::from_millis(20);
const FIRST_PACE: Duration = Duration::from_millis(250);

/// The bytes of output that are kept, for the leader and for the next one.
const LOG_ROOM: usize = 4 << 20;

/// While more lines than this wait, each report follows the answer to the last one after a short pause.
const BACKLOG: u64 = 100;
const BACKLOG_PAUSE: Duration = Duration::from_millis(4);

/// The time between health checks before and after the first success, and how many may fail in a row.
const CHECK_STARTING: Duration = Duration::from_millis(200);
const CHECK_READY: Duration = Duration::from_secs(1);
const MISSES: u32 = 3;

/// Without a health check, an instance is ready when it has run this long.
const UNCHECKED: Duration = Duration::from_secs(1);

/// The pause before a restart doubles from the first to the longest. It begins anew after an instance has been ready
/// for a while.
const PAUSES: time::Backoff = time::Backoff::new(Duration::from_millis(250), Duration::from_secs(30));
const RECOVERED: Duration = Duration::from_secs(10);

/// The time between TERM and KILL without `--stop-within`, unless the lease runs out before.
pub const GRACE: Duration = Duration::from_secs(10);

/// How long a worker that is told to stop waits for its instances to move.
const HANDOVER: Duration = Duration::from_secs(30);

/// Whether an answer with this `ID` belongs to a report.
pub fn is_report(id: &RequestId) -> bool {
    id.as_str().starts_with(REPORT)
}

/// The instances of a worker. Its only notice says that a worker which is told to stop need not wait for them.
#[derive(Debug)]
pub struct Keeper {
    /// What every report says about this worker.
    pub own: AppSync,
    /// The link to a master whose group has apps, and this machine's address for instances.
    link: Option<(LinkId, IpAddr)>,
    pace: Duration,
    report_at: Time,
    answered_at: Option<Time>,
    /// The unanswered reports with their times, oldest first.
    sent: VecDeque<(RequestId, Time)>,
    /// The last number of a report or a process.
    count: u64,
    /// By fencing number.
    instances: SortedMap<u64, Instance>,
    log: Log,
    /// Until when a worker that is told to stop waits.
    waits_until: Option<Time>,
    /// When such a worker stops the instances that have not moved, if they may take long to end.
    gives_up_at: Option<Time>,
    pub processes: VecDeque<(u64, ProcessOrder)>,
    out: Outbox<()>,
}

#[derive(Debug)]
struct Instance {
    order: Order,
    host: IpAddr,
    limits: Limits,
    report: InstanceReport,
    /// When its state began.
    since: Time,
    process: Option<u64>,
    /// The next check, or the restart. [`Time::FAR`] while it waits for news.
    due: Time,
    /// Failed checks in a row.
    misses: u32,
    /// Why it last failed.
    failure: Option<(Cause, String)>,
    /// The port of its last process, if it keeps running.
    former_port: Option<u16>,
    /// What it has got of the worker. With needs, it cannot start without this.
    allotment: Option<Arc<Allotment>>,
}

impl Instance {
    fn keeps_running(&self) -> bool {
        self.order.spec.as_ref().is_some_and(|spec| spec.keep_running)
    }

    fn is_over(&self) -> bool {
        matches!(self.report.state, Stopping | Stopped)
    }

    fn deadline(&self) -> Option<Time> {
        let waits = self.report.state == Backoff && self.process.is_some();
        (!self.is_over()).then(|| self.limits.term_at.min(if waits { Time::FAR } else { self.due }))
    }
}

impl Keeper {
    /// `slots` and `stock` are all that the worker has.
    pub fn new(
        identity: &Identity,
        session: &Session,
        (slots, stock): (u32, Option<&Stock>),
        for_anybody: bool,
    ) -> Keeper {
        Keeper {
            own: literal!(AppSync {
                session: session.number,
                follows: session.follows.clone(),
                machine: Some(session.machine),
                slots,
                stock: stock.cloned(),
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
            }),
            link: None,
            pace: FIRST_PACE,
            report_at: Time::ZERO,
            answered_at: None,
            sent: VecDeque::new(),
            count: 0,
            instances: SortedMap::new(),
            log: Log::default(),
            waits_until: None,
            gives_up_at: None,
            processes: VecDeque::new(),
            out: Outbox::default(),
        }
    }

    /// The master on this link asks for reports.
    pub fn invited(&mut self, link: LinkId, host: IpAddr, now: Time) {
        if self.link.replace((link, host)).is_none_or(|(before, _)| before != link) {
            self.send_report(now);
        }
    }

    /// Whether an instance runs or will be started.
    pub fn has_instances(&self) -> bool {
        self.instances.values().any(|instance| !instance.is_over())
    }

    /// Whether two fifths of a lease have passed without orders, so that it is time to turn to another master.
    pub fn is_in_danger(&self, now: Time) -> bool {
        let silence = now.since(self.answered_at.unwrap_or(now));
        self.instances.values().any(|instance| !instance.is_over() && silence >= instance.order.lease / 5 * 2)
    }

    /// What the instances take of the worker, by their fencing numbers.
    pub fn needs(&self) -> SortedMap<u64, Needs> {
        let present = self.instances.iter().filter(|(_, instance)| instance.report.state != Stopped);
        present.filter_map(|(fence, instance)| Some((*fence, instance.order.spec.as_ref()?.takes()?))).collect()
    }

    /// The worker has set this aside for an instance.
    pub fn allotted(&mut self, fence: u64, allotment: Arc<Allotment>) {
        if let Some(it) = self.instances.get_mut(&fence) {
            it.allotment = Some(Arc::clone(&allotment));
        }
    }

    /// Why the process of an instance cannot be started yet.
    fn hindrance(&self, instance: &Instance) -> Option<&'static str> {
        let port = |it: &Instance| it.order.spec.as_ref()?.port;
        let has_port = |other: &Instance| other.process.is_some() && port(other) == port(instance);
        if instance.order.spec.as_ref().and_then(Spec::takes).is_some() && instance.allotment.is_none() {
            Some("it waits for jobs or instances that still have what it needs")
        } else if port(instance).is_some() && self.instances.values().any(has_port) {
            Some("it waits for an instance that still has its port")
        } else {
            None
        }
    }

    pub fn closed(&mut self, link: LinkId) {
        self.link.take_if(|(own, _)| *own == link);
        self.end_wait();
    }

    /// The worker is told to stop. Returns whether it must wait for the notice.
    pub fn leave(&mut self, now: Time) -> bool {
        if !std::mem::replace(&mut self.own.stopping, true) && self.link.is_some() && !self.instances.is_empty() {
            // Only while the worker stays are the leases renewed, without which the instances would be killed early.
            self.waits_until = Some(now + self.time_to_leave().unwrap_or(HANDOVER));
            self.gives_up_at = self.time_to_leave().map(|_| now + HANDOVER);
            let text = "handing over the instances of apps; a second signal ends them at once";
            self.out.log(LogLevel::Info, text.to_owned());
        }
        self.send_report(now);
        self.waits_until.is_some()
    }

    /// How long the handover and the stop of all instances may take, if one of them has `--stop-within`.
    pub fn time_to_leave(&self) -> Option<Duration> {
        let longest = self.instances.values().filter_map(|it| it.order.spec.as_ref()?.stop_within).max();
        longest.map(|longest| HANDOVER.saturating_add(longest))
    }

    /// Whether any instance runs, or may be restarted.
    pub fn keeps_any(&self) -> bool {
        self.instances.values().any(|instance| instance.report.state != Stopped)
    }

    /// Whether the instance with this fencing number runs, or may be restarted.
    pub fn keeps(&self, fence: u64) -> bool {
        self.instances.get(&fence).is_some_and(|it| it.report.state != Stopped)
    }

    fn end_wait(&mut self) {
        if self.waits_until.take_if(|_| self.link.is_none() || self.instances.is_empty()).is_some() {
            self.out.notice(());
        }
    }

    fn send_report(&mut self, now: Time) {
        let Some((link, _)) = self.link else { return };
        self.count += 1;
        self.report_at = now + self.pace;
        let Some(id) = RequestId::new(format!("{REPORT}{}", self.count)) else { return };
        if self.sent.len() >= OPEN_REPORTS {
            self.sent.pop_front();
        }
        self.sent.push_back((id.clone(), now));
        let report = |it: &Instance| literal!(InstanceReport { age: now.since(it.since), ..it.report.clone() });
        let instances = self.instances.values().map(report).collect();
        let lines = self.log.after(self.own.logged, BATCH).0;
        let answered = self.answered_at.map(|at| now.since(at));
        let body = Body::FleetSync(Box::new(literal!(AppSync { answered, instances, lines, ..self.own.clone() })));
        self.out.send(link, Message { id: Some(id), body });
    }

    /// Handles the answer to a report, unless a later one was answered first.
    pub fn answered(&mut self, id: &RequestId, answer: AppOrders, now: Time) {
        let (Some(at), Some((_, host))) = (self.sent.iter().position(|(own, _)| own == id), self.link) else { return };
        let sent = self.sent[at].1;
        self.sent.drain(..=at);
        for instance in self.instances.values_mut().filter(|instance| instance.since < sent) {
            instance.report.told = Some(instance.report.restarts);
        }
        // The leader gives instances only to a worker that is known to hear it.
        if self.answered_at.replace(now).is_none_or(|before| now > before + self.pace * 2) {
            self.report_at = self.report_at.min(now + SOON);
        }
        // A lease that has lapsed is not renewed.
        self.step_instances(now);
        let is_forbidden = self.own.open && !self.own.for_anybody;
        let mut unwanted: Vec<u64> = self.instances.keys().copied().collect();
        for order in answer.orders {
            let fence = order.fence;
            let stop = order.stop || is_forbidden;
            let limits = Limits { term_at: sent + order.lease / 10 * 7, kill_at: sent + order.lease / 10 * 8 };
            unwanted.retain(|other| *other != fence);
            if let Some(instance) = self.instances.get_mut(&fence) {
                let guarded = instance.process.filter(|_| !instance.keeps_running());
                instance.limits = if instance.keeps_running() { Limits::NONE } else { limits };
                self.processes.extend(guarded.map(|process| (process, ProcessOrder::Extend(limits))));
            } else if stop || (order.spec.is_some() && now < limits.term_at) {
                let report = literal!(InstanceReport { fence, state: Backoff, ..InstanceReport::default() });
                let limits = if order.spec.as_ref().is_some_and(|it| it.keep_running) { Limits::NONE } else { limits };
                let instance = Instance {
                    order,
                    host,
                    limits,
                    report,
                    since: now,
                    process: None,
                    due: now,
                    misses: 0,
                    failure: None,
                    former_port: None,
                    allotment: None,
                };
                self.instances.insert(fence, instance);
            }
            if stop {
                self.give_up(fence, "it is no longer needed", now);
            }
        }
        for fence in &unwanted {
            match self.instances.get_mut(fence).filter(|it| it.keeps_running() && it.report.state == Ready) {
                // A proxy that was cut off together with this worker has yet to read the new list.
                Some(surplus) => surplus.limits.term_at = surplus.limits.term_at.min(now + UNLISTED),
                None => self.give_up(*fence, "its lease has ended", now),
            }
        }
        self.instances.retain(|fence, instance| instance.process.is_some() || !unwanted.contains(fence));
        self.step_instances(now);
        if answer.logged != self.own.logged && answer.logged < self.log.last {
            let pause = if self.log.last - answer.logged > BACKLOG { BACKLOG_PAUSE } else { SOON };
            self.report_at = self.report_at.min(now + pause);
        }
        self.own.logged = answer.logged;
        if !answer.next.is_zero() {
            self.pace = answer.next.max(SOON);
            self.report_at = self.report_at.min(now + self.pace);
        } else if self.instances.is_empty() {
            self.link = None;
        }
        self.end_wait();
    }

    /// Handles news of a process.
    pub fn heard(&mut self, process: u64, news: ProcessNews, now: Time) {
        self.step_instances(now);
        let Some((&fence, it)) = self.instances.iter_mut().find(|(_, it)| it.process == Some(process)) else { return };
        let state = it.report.state;
        let start_within = it.order.spec.as_ref().map(|spec| spec.start_within);
        match news {
            ProcessNews::Printed(lines) => lines.into_iter().for_each(|text| self.print(fence, text)),
            ProcessNews::Ended(cause, how) => {
                it.process = None;
                it.report.address = None;
                match state {
                    Starting | Ready => self.fail(fence, cause, how, now),
                    Stopping => self.enter(fence, Stopped, &how, now),
                    _ => {}
                }
            }
            _ if !matches!(state, Starting | Ready) => {}
            ProcessNews::Started(port) => {
                let is_checked = it.order.spec.as_ref().is_some_and(|spec| spec.health.is_some());
                it.report.address = Some(Address::of(SocketAddr::new(it.host, port)));
                it.due = now + if is_checked { SOON } else { UNCHECKED };
                it.former_port = it.keeps_running().then_some(port);
                // The download of its inputs does not count as its start.
                it.since = now;
            }
            // It gets no more requests, and does not become ready, while the rest of its processes stop.
            ProcessNews::Ending => (it.report.address, it.due) = (None, Time::FAR),
            ProcessNews::Checked(_) if it.report.address.is_none() => {}
            ProcessNews::Checked(Ok(())) => {
                it.misses = 0;
                it.due = now + CHECK_READY;
                if state == Starting {
                    let is_checked = it.order.spec.as_ref().is_some_and(|spec| spec.health.is_some());
                    let why = if is_checked { "its health check has passed" } else { "it keeps running" };
                    self.enter(fence, Ready, why, now);
                }
            }
            ProcessNews::Checked(Err(why)) if state == Starting => match start_within {
                Some(limit) if now < it.since + limit => {
                    it.due = now + CHECK_STARTING;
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
            ProcessNews::Checked(Err(why)) => {
                it.misses += 1;
                it.due = now + CHECK_READY;
                if it.misses >= MISSES {
                    self.fail(fence, Cause::Unhealthy, format!("{MISSES} health checks have failed: {why}"), now);
                }
            }
        }
    }

    fn print(&mut self, fence: u64, text: String) {
        let Some(Instance { order, .. }) = self.instances.get(&fence) else { return };
        let name = order.name.clone();
        let session = self.own.session;
        let seq = self.log.last + 1;
        self.log.push(literal!(LogLine { name, index: order.index, session, seq, nth: 0, text }), 0);
        self.log.trim(LOG_ROOM);
    }

    /// Changes the state of an instance, and tells everybody why.
    fn enter(&mut self, fence: u64, state: InstanceState, why: &str, now: Time) {
        let Some(it) = self.instances.get_mut(&fence) else { return };
        if let (Backoff | Stopping, Some(process)) = (state, it.process) {
            let grace = it.order.spec.as_ref().and_then(|spec| spec.stop_within).unwrap_or(GRACE);
            self.processes.push_back((process, ProcessOrder::Stop(now + grace)));
        }
        if matches!(state, Starting | Ready | Backoff) {
            (it.report.cause, it.report.reason) = it.failure.clone().unzip();
        }
        it.report.state = state;
        it.since = now;
        self.report_at = self.report_at.min(now + SOON);
        let text = format!("{}: {why}", state.as_str());
        let level = if state == Backoff { LogLevel::Warn } else { LogLevel::Info };
        self.out.log(level, format!("instance {}.{} is {text}", it.order.name, it.order.index));
        self.print(fence, format!("[{}] {text}", self.own.name));
    }

    fn fail(&mut self, fence: u64, cause: Cause, why: String, now: Time) {
        let Some(it) = self.instances.get_mut(&fence) else { return };
        let before = if it.report.state == Ready && now >= it.since + RECOVERED { 0 } else { it.report.failures };
        let pause = PAUSES.pause(before);
        it.report.failures = before.saturating_add(1);
        it.report.restarts = it.report.restarts.saturating_add(1);
        let text = format!("{why}; restart in {} s", Seconds(pause));
        it.due = now + pause;
        it.failure = Some((cause, why));
        self.enter(fence, Backoff, &text, now);
    }

    fn give_up(&mut self, fence: u64, why: &str, now: Time) {
        if let Some(instance) = self.instances.get(&fence).filter(|instance| !instance.is_over()) {
            self.enter(fence, if instance.process.is_some() { Stopping } else { Stopped }, why, now);
        }
    }

    /// Does what is due for each instance.
    fn step_instances(&mut self, now: Time) {
        let is_due = |(_, it): &(&u64, &Instance)| it.deadline().is_some_and(|due| due <= now);
        while let Some(fence) = self.instances.iter().find(is_due).map(|(fence, _)| *fence) {
            let hindrance = self.hindrance(&self.instances[&fence]);
            let Some(it) = self.instances.get_mut(&fence) else { return };
            let Order { name, index, revision, .. } = &it.order;
            let limits = it.limits;
            let Some(spec) = it.order.spec.as_ref().filter(|_| now < limits.term_at) else {
                let why = if it.keeps_running() { "it is surplus" } else { "its lease could not be renewed" };
                self.give_up(fence, why, now);
                continue;
            };
            it.due = Time::FAR;
            match (it.process, &spec.health, it.report.address.as_ref().and_then(Address::socket)) {
                (Some(process), path, Some(at)) if path.is_some() || spec.port.is_some() => {
                    self.processes.push_back((process, ProcessOrder::Check(at, path.clone().unwrap_or_default())));
                }
                (Some(_), ..) => self.enter(fence, Ready, "it keeps running", now),
                (None, ..) if hindrance.is_some() => {
                    it.report.state = Starting;
                    it.report.cause = Some(Cause::Other);
                    it.report.reason = hindrance.map(str::to_owned);
                    it.due = now + CHECK_STARTING;
                }
                (None, ..) => {
                    let variables = vec![
                        ("MUTIRAO_SERVICE", name.to_string()),
                        ("MUTIRAO_INDEX", index.to_string()),
                        ("MUTIRAO_REVISION", revision.to_string()),
                        ("MUTIRAO_FENCE", fence.to_string()),
                        ("MUTIRAO_HOST", it.host.to_string()),
                    ];
                    self.count += 1;
                    let allotment = it.allotment.clone();
                    let ticket = it.order.ticket.clone();
                    let launch = Box::new(Launch {
                        spec: spec.clone(),
                        variables,
                        limits,
                        fence,
                        host: it.host,
                        ticket,
                        former_port: it.former_port,
                        allotment,
                    });
                    self.processes.push_back((self.count, ProcessOrder::Start(launch)));
                    let why = format!("revision {revision}, fencing number {fence}");
                    it.process = Some(self.count);
                    it.misses = 0;
                    self.enter(fence, Starting, &why, now);
                }
            }
        }
    }
}

impl StateMachine for Keeper {
    type Notice = ();

    fn deadline(&self) -> Option<Time> {
        let instances = self.instances.values().filter_map(Instance::deadline);
        instances.chain(self.link.map(|_| self.report_at)).chain(self.waits_until).chain(self.gives_up_at).min()
    }

    fn tick(&mut self, now: Time) {
        self.step_instances(now);
        if self.report_at <= now {
            self.send_report(now);
        }
        if self.gives_up_at.take_if(|at| *at <= now).is_some() {
            for fence in Vec::from_iter(self.instances.keys().copied()) {
                self.give_up(fence, "its worker stops", now);
            }
        }
        if self.waits_until.take_if(|until| *until <= now).is_some() {
            self.out.notice(());
        }
    }

    fn outbox(&mut self) -> Option<&mut Outbox<()>> {
        Some(&mut self.out)
    }
}

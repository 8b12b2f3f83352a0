//! What the farm knows about a single worker, and what follows from it.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use mutirao_sorted::SortedSet;
use mutirao_state_machine::LinkId;
use mutirao_state_machine::attempts::{Gate, Loss, Process};
use mutirao_state_machine::links::Reply;
use mutirao_state_machine::ring_map::RingMap;
use mutirao_state_machine::worker_timing::lost_after;
use mutirao_wire::guests::{AT_HOST, HAS, NOT_LENT};
use mutirao_wire::needs::Stock;
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{
    Address, Attempt, Epoch, JobId, JobOrder, Needs, ServerId, ServiceOffer, Terms, WorkerMove, WorkerState,
    WorkerView, quote,
};

use super::index::{Rank, Standing, Variant};
use super::ownership::Ordered;
use super::quarantine::Conduct;
use super::{
    FORGET_AFTER, MAX_CALLS, PAUSE_BEFORE_PUSH, REPORTS_WITHIN, REPORTS_WITHIN_TIMES, WAITS_FOR_PUSH, WorkerKey,
};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Worker {
    pub(super) key: WorkerKey,
    pub(super) id: ServerId,
    pub(super) name: String,
    /// The owner of a borrowed worker, as the worker names it.
    pub(super) owner: Option<String>,
    /// The host of its last message.
    pub(super) host: IpAddr,
    /// The link on which it is reached. Each worker has at most one link, and each link at most one worker.
    pub(super) link: Option<LinkId>,
    /// The services that it offers, each named once.
    pub(super) services: Vec<ServiceOffer>,
    /// The same services as variants of the index.
    pub(super) variants: Vec<Variant>,
    /// When its last message arrived.
    pub(super) seen: Time,
    pub(super) done: u64,
    pub(super) failed: u64,
    /// The counter value of the last job that it got.
    pub(super) given: u64,
    pub(super) running: RingMap<Attempt, Running>,
    pub(super) conduct: Conduct,
    pub(super) kind: Kind,
    /// It is reserved for another master and gets no new jobs.
    pub(super) reserved: bool,
    /// An operator has drained it.
    pub(super) drained: bool,
    /// An order that it may not have seen, or that it will follow soon.
    pub(super) ordered: Option<Box<Ordered>>,
    /// Its place in the farm's tables.
    pub(super) filed: Filed,
    /// `filed` may be out of date.
    pub(super) loose: bool,
}

/// An attempt that a worker has.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Running {
    /// The order for it. `None`: the worker brought the attempt along.
    pub(super) order: Option<Arc<JobOrder>>,
    pub(super) begun: Time,
    /// Nobody waits for the result any more, but a foreign worker cannot be told.
    pub(super) unwanted: bool,
    /// What its order waits for. `None`: the order was sent.
    pub(super) gate: Option<Gate>,
    /// It is an attempt of another master.
    pub(super) is_guest: bool,
    /// Whose job it is, if its worker is to be told.
    pub(super) person: Option<Box<str>>,
    /// The circle of the neighbour whose job it is.
    pub(super) circle: Option<Box<str>>,
}

/// The kind of worker, with the data for that kind.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[allow(clippy::large_enum_variant, reason = "most workers are native, and each of their jobs reads this")]
pub(super) enum Kind {
    Native(Native),
    Foreign(Foreign),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Native {
    /// When its time for jobs is up, if its stock has one.
    pub(super) ends_at: Time,
    /// How many jobs it can run at a time. 0: it is draining.
    pub(super) slots: u32,
    /// What else it has. `None` for an older worker.
    pub(super) stock: Option<Box<Stock>>,
    /// The needs of its large attempts. An entry counts only while its attempt is in [`Worker::running`].
    pub(super) booked: Vec<(Attempt, Needs)>,
    /// The attempts that only deliver outputs, and take no slot. An entry counts as long as one of `booked` does.
    pub(super) delivering: Vec<Attempt>,
    /// For how many jobs of other masters it is offered, and the needs of those that have any.
    pub(super) offered: u32,
    pub(super) offered_for: Vec<Needs>,
    pub(super) calls: SortedSet<JobId>,
    /// The counter value of the last call that it got.
    pub(super) called: u64,
    /// The welcome that waits until all claims are answered. The worker gets no jobs until then.
    pub(super) welcome: Option<Welcome>,
    /// When it last came back on a new link.
    pub(super) resumed_at: Option<Time>,
    /// The epoch that it was last told.
    pub(super) epoch: Epoch,
    /// The attempt that needs this worker for itself. The worker gets no other until it has ended.
    pub(super) alone: Option<Attempt>,
    /// It has shown that it repeats its ALIVE, so it is no person who types.
    pub(super) sends_heartbeats: bool,
    /// Its silence is not checked again before this time. See [`super::silence`].
    pub(super) stays_until: Time,
}

/// The answer to a native ALIVE that is being prepared.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Welcome {
    pub(super) reply: Reply,
    /// The attempts that the worker has.
    pub(super) jobs: SortedSet<Attempt>,
    /// On a new link, what the worker says about its process.
    pub(super) resumed: Option<Process>,
    /// Claims that are not answered yet.
    pub(super) claims: SortedSet<Attempt>,
    pub(super) drop: Vec<Attempt>,
    /// What the worker is told about its owner and loan.
    pub(super) terms: Option<Box<Terms>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Foreign {
    pub(super) stage: Stage,
    /// It has registered, and is never pushed anything.
    pub(super) is_enrolled: bool,
    /// It understands only answers, so it is neither pushed a job nor lent.
    pub(super) only_asks: bool,
    /// It sends TASK REQUEST, so its ALIVE is answered with ACK.
    pub(super) requests: bool,
    /// It has finished a pushed job and has not asked for work since, so it waits for the next push.
    pub(super) waits: bool,
    /// The address at which it accepts orders to go.
    pub(super) listens: Option<Address>,
    /// The state of the connection that orders it to go.
    pub(super) call: Call,
    /// It answers NO_TASK and ACK with NOK. So it gets neither of them.
    pub(super) objects: bool,
    /// When its connection closed, if it has a job.
    pub(super) gone: Option<Time>,
    /// The longest time so far between its order and a report on another connection.
    pub(super) slowest: Duration,
    /// How often its job was sent again.
    pub(super) repeats: u8,
    /// When it joined the farm.
    pub(super) joined: Time,
}

/// A connection from this master to a foreign worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Call {
    /// None was tried.
    None,
    /// It is under way. The worker must answer before `until`.
    UnderWay { until: Time },
    /// The worker could not be reached. It gets its order when it asks for work.
    Failed,
    /// The worker was sent its order and did not answer. It gets the order again if it asks for work before `until`.
    /// Otherwise it has gone.
    Unanswered { until: Time },
}

impl Foreign {
    pub(super) fn new(now: Time) -> Foreign {
        Foreign {
            stage: Stage::Quiet { since: now },
            is_enrolled: false,
            only_asks: false,
            requests: false,
            waits: false,
            listens: None,
            call: Call::None,
            objects: false,
            gone: None,
            slowest: Duration::ZERO,
            repeats: 0,
            joined: now,
        }
    }

    /// From when on it may be pushed a job if it stays silent.
    pub(super) fn pushable(&self) -> Option<Time> {
        match self.stage {
            _ if self.is_enrolled || self.only_asks => None,
            Stage::Quiet { since } if self.waits || self.objects => Some(since + PAUSE_BEFORE_PUSH),
            Stage::Quiet { since } => Some(since + WAITS_FOR_PUSH),
            _ => None,
        }
    }

    /// When its job goes to another worker, if its connection is closed and it does not report.
    pub(super) fn reports_until(&self) -> Option<Time> {
        Some(self.gone? + REPORTS_WITHIN.max(self.slowest * REPORTS_WITHIN_TIMES))
    }
}

/// The stage of the conversation with a foreign worker.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Stage {
    /// It has asked for work. It is answered at the end of the input at the latest.
    Asking { reply: Reply, requested: bool },
    /// It was answered at `since`, and will ask again or wait to be pushed.
    Quiet { since: Time },
    /// It has reported a result. It gets an ACK when that is recorded.
    Reported,
    /// It has its only attempt. `pushed`: the attempt was pushed on this link, and nothing has arrived since.
    Working { pushed: Option<LinkId> },
}

/// The place of a worker in the tables of the farm.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Filed {
    pub(super) standing: Standing,
    pub(super) due: Option<Time>,
    pub(super) left_behind: Option<(IpAddr, Time)>,
}

impl Worker {
    /// The order that it may not have seen. A draining worker has seen its order to go.
    pub(super) fn unseen_order(&self) -> Option<WorkerMove> {
        let drains = self.native().is_some_and(|native| native.slots == 0);
        let unseen = self.ordered.as_ref().filter(|ordered| !(ordered.goes && drains));
        unseen.map(|ordered| ordered.order.clone())
    }

    /// Whether it was ordered to go to another master.
    pub(super) fn goes(&self) -> bool {
        self.ordered.as_ref().is_some_and(|ordered| ordered.goes)
    }

    /// Whether it takes no new jobs any more.
    pub(super) fn is_draining(&self) -> bool {
        self.drained || self.goes() || self.native().is_some_and(|native| native.slots == 0)
    }

    /// The worker for display, such as `W-B1, borrowed from SERVER_2`.
    pub(super) fn called(&self) -> String {
        let tag = self.id.tag();
        let worker = match self.native() {
            Some(_) if self.name != tag => format!("{} ({tag})", self.name),
            _ => self.id.to_string(),
        };
        match &self.owner {
            Some(owner) => format!("{worker}, borrowed from {}", quote(owner, 64)),
            None => worker,
        }
    }

    pub(super) fn native(&self) -> Option<&Native> {
        match &self.kind {
            Kind::Native(native) => Some(native),
            Kind::Foreign(_) => None,
        }
    }

    pub(super) fn native_mut(&mut self) -> Option<&mut Native> {
        match &mut self.kind {
            Kind::Native(native) => Some(native),
            Kind::Foreign(_) => None,
        }
    }

    pub(super) fn foreign(&self) -> Option<&Foreign> {
        match &self.kind {
            Kind::Foreign(foreign) => Some(foreign),
            Kind::Native(_) => None,
        }
    }

    pub(super) fn foreign_mut(&mut self) -> Option<&mut Foreign> {
        match &mut self.kind {
            Kind::Foreign(foreign) => Some(foreign),
            Kind::Native(_) => None,
        }
    }

    /// Whether it has an attempt that somebody waits for.
    pub(super) fn is_awaited(&self) -> bool {
        self.running.values().any(|running| !running.unwanted)
    }

    /// Whether an order for it only waits until its number is stored. An order to go must not overtake that one.
    pub(super) fn awaits_disk(&self) -> bool {
        self.running.values().any(|running| running.gate.is_some_and(|gate| !gate.is_alone))
    }

    /// What it means for the attempts that it has begun if this worker goes down now.
    pub(super) fn loss_if_down(&self) -> Loss {
        Loss::among(self.running.values().filter(|running| running.gate.is_none()).count())
    }

    /// The slots of a native worker that are neither busy nor offered.
    #[inline]
    pub(super) fn free_slots(&self) -> u32 {
        let Some(native) = self.native() else { return 0 };
        let offered = native.offered + native.offered_for.iter().map(|needs| needs.slots() - 1).sum::<u32>();
        native.slots.saturating_sub(offered).saturating_sub(self.busy_slots())
    }

    /// The slots that its attempts take.
    #[inline]
    pub(super) fn busy_slots(&self) -> u32 {
        let further: u32 = self.booked().map(|(_, needs)| needs.slots() - 1).sum();
        u32::try_from(self.running.len() - self.deliveries()).unwrap_or(u32::MAX).saturating_add(further)
    }

    /// Whether it gets new jobs when it has room for them.
    pub(super) fn takes_jobs(&self) -> bool {
        !self.reserved && !self.is_draining() && self.conduct.quarantine().is_none()
    }

    /// Whether it can take a job now.
    pub(super) fn has_room(&self, now: Time) -> bool {
        if self.reserved || self.goes() || self.drained || self.conduct.quarantine().is_some() {
            return false;
        }
        match &self.kind {
            Kind::Native(native) => {
                self.link.is_some() && native.welcome.is_none() && native.alone.is_none() && self.free_slots() > 0
            }
            Kind::Foreign(foreign) => match foreign.stage {
                Stage::Asking { .. } => true,
                _ => self.link.is_some() && foreign.pushable().is_some_and(|from| from <= now),
            },
        }
    }

    pub(super) fn standing(&self, now: Time) -> Standing {
        let quarantined = self.conduct.quarantine().is_some();
        let rank = (self.busy_slots(), self.given, self.key);
        let idle = self.has_room(now).then_some(rank);
        match &self.kind {
            Kind::Native(native) => {
                let linked = self.link.is_some();
                let calls = u32::try_from(native.calls.len()).unwrap_or(u32::MAX);
                let room = linked && !quarantined && !self.is_draining() && native.calls.len() < MAX_CALLS;
                let callable: Option<Rank> = room.then_some((calls, native.called, self.key));
                let draining = linked && !quarantined && self.is_draining();
                let promised = linked && !quarantined && !draining && self.reserved;
                Standing { alive: linked, linked, quarantined, draining, promised, idle, callable }
            }
            Kind::Foreign(_) => {
                // A foreign worker gets its order when it asks for work. Until then one of this master counts as
                // reserved, and a guest as draining.
                let goes = !quarantined && (self.reserved || self.goes());
                let draining = (goes && self.owner.is_some()) || (self.drained && !quarantined);
                let promised = goes && !draining;
                Standing { alive: true, linked: false, quarantined, draining, promised, idle, callable: None }
            }
        }
    }

    /// When the next deadline passes: the worker is lost or forgotten, may be pushed a job, or leaves quarantine.
    pub(super) fn due(&self, timeout: Duration, now: Time) -> Option<Time> {
        let own = match &self.kind {
            Kind::Native(native) => Some(native.stays_until.max(self.seen + lost_after(timeout))),
            Kind::Foreign(Foreign { call: Call::UnderWay { until }, .. }) => Some(*until),
            Kind::Foreign(Foreign { call: Call::Unanswered { until }, .. }) => Some(*until),
            Kind::Foreign(_) if self.is_left_behind() => Some(self.seen + timeout * FORGET_AFTER),
            Kind::Foreign(foreign) if self.link.is_none() => foreign.reports_until(),
            Kind::Foreign(foreign) => foreign.pushable().filter(|from| *from > now),
        };
        [own, self.conduct.quarantine().map(|quarantine| quarantine.until)].into_iter().flatten().min()
    }

    /// Whether it is a foreign worker without a link and without a job that somebody waits for.
    pub(super) fn is_left_behind(&self) -> bool {
        self.link.is_none() && self.foreign().is_some() && !self.is_awaited()
    }

    pub(super) fn view(&self, timeout: Duration, now: Time) -> WorkerView {
        // An attempt whose order waits at its gate takes a slot, but does not run.
        let sent = self.running.values().filter(|running| running.gate.is_none()).count();
        // Deliveries take no slot either, but their worker must not look idle.
        let sent = sent.saturating_sub(self.deliveries()).max(sent.min(1));
        let running = u32::try_from(sent).unwrap_or(u32::MAX);
        let (status, mut reason) = self.state(timeout, now);
        if let Some(stock) = self.stock() {
            reason.extend(stock.time.map(|time| format!("; ends in {}", mutirao_wire::time::age_text(time.left))));
            reason.extend((self.name == self.id.short()).then(|| format!("{AT_HOST}{}", self.host)));
            reason.extend(self.not_lent().map(|why| format!("{NOT_LENT}{why}")));
            reason = format!("{reason}{HAS}{stock}");
        }
        WorkerView {
            worker: self.id.clone(),
            name: self.name.clone(),
            status,
            native: self.native().is_some(),
            owner: self.owner.clone(),
            slots: self.native().map_or(1, |native| native.slots),
            running,
            done: self.done,
            failed: self.failed,
            services: self.services.iter().map(|offer| offer.name.clone()).collect(),
            last_seen: now.since(self.seen),
            reason,
        }
    }

    pub(super) fn state(&self, timeout: Duration, now: Time) -> (WorkerState, String) {
        let silent = Seconds(now.since(self.seen));
        if let (None, Some(_)) = (self.link, self.native()) {
            let rest = Seconds((self.seen + lost_after(timeout)).since(now));
            return (WorkerState::Away, format!("its link is gone; it may resume within {rest} s"));
        }
        if self.link.is_none() && self.running.is_empty() && now.since(self.seen) >= timeout {
            return (WorkerState::Away, format!("it has not asked for work for {silent} s"));
        }
        if self.drained {
            let reason = "an operator has drained it, so it gets no new jobs until it is resumed".to_owned();
            return (WorkerState::Draining, reason);
        }
        if let Some(quarantine) = self.conduct.quarantine() {
            let rest = Seconds(quarantine.until.since(now));
            return (WorkerState::Quarantined, format!("{}; {rest} s to go", quarantine.reason));
        }
        if self.goes() {
            let reason = "it was ordered to go to another master, and finishes its jobs first".to_owned();
            return (WorkerState::Draining, reason);
        }
        if self.reserved {
            return (WorkerState::Draining, "it is promised to another master, and gets no new jobs".to_owned());
        }
        match &self.kind {
            Kind::Native(native) if native.slots == 0 => {
                (WorkerState::Draining, "it takes no new jobs, and finishes the running ones".to_owned())
            }
            Kind::Native(Native { alone: Some(attempt), .. }) => {
                (WorkerState::Busy, format!("it is kept for job {}, which must run alone", attempt.job_id))
            }
            Kind::Native(native) if self.running.is_empty() => {
                (WorkerState::Idle, format!("{} of {} slots are free", native.slots, native.slots))
            }
            Kind::Native(native) => {
                (WorkerState::Busy, format!("{} of {} slots are busy", self.busy_slots(), native.slots))
            }
            Kind::Foreign(foreign) => match foreign.stage {
                Stage::Working { .. } if self.is_awaited() => {
                    (WorkerState::Busy, format!("it has one job; its last message was {silent} s ago"))
                }
                Stage::Working { .. } => {
                    (WorkerState::Busy, "it runs a job that nobody waits for any more, but cannot be told".to_owned())
                }
                Stage::Reported => (WorkerState::Busy, "its result is being recorded".to_owned()),
                Stage::Asking { .. } => (WorkerState::Idle, "it asks for work".to_owned()),
                Stage::Quiet { .. } if self.link.is_none() => {
                    (WorkerState::Idle, "it asks again on a new connection".to_owned())
                }
                Stage::Quiet { .. } if foreign.pushable().is_none() => {
                    (WorkerState::Idle, "it gets work when it asks".to_owned())
                }
                Stage::Quiet { .. } => (WorkerState::Idle, "it asks again, or waits to be pushed".to_owned()),
            },
        }
    }
}

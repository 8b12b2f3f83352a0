//! The leader's side: compares the ledger with the reports of workers, and decides who gets or loses a seat.
//!
//! ```text
//!   an index without a seat       gets one, on the worker with the fewest instances of the service
//!   an unwanted instance          gets a second seat beside it: it is outdated, or its worker leaves
//!   two seats of one index        the worse one retires when the better one is steady
//!   retiring                      taken off the ready list, told to stop after a pause, released when it has stopped
//!   a new revision fails          the record goes back to its fallback, so the same rules undo the update
//! ```

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_wire::fleet::{Endpoint, FleetOrders, FleetSync, InstanceReport, InstanceState, Order, ServiceRecord};
use mutirao_wire::time::Time;
use mutirao_wire::{Command, MAX_QUOTE, ServiceName, literal, quote};

use super::log::Log;
use crate::ledger::{Ledger, Seat, Services};

/// The time between two plans, and the longest time between two reports of a worker.
const PLAN_EVERY: Duration = Duration::from_millis(100);
const REPORT_EVERY: Duration = Duration::from_millis(500);

/// A worker that has missed this many reports or answers gets no new instances.
const MISSED_REPORTS: u32 = 4;

/// A silent worker without seats is forgotten after this time.
const FORGET: Duration = Duration::from_secs(60);

/// How long an instance must be ready before it replaces another.
const STEADY: Duration = Duration::from_secs(1);

/// The time between taking an instance off the ready list and stopping it. Proxies read the list once a second.
const UNLISTED: Duration = Duration::from_secs(3);

/// After this many failures in a row, an instance moves to a worker on which its revision runs.
const HOPELESS: u32 = 5;

/// The most instances on a worker, and the most specs in one answer. Both keep messages within a line.
pub(super) const MAX_ON_WORKER: usize = 64;
const SPECS_AT_ONCE: usize = 4;

/// What a leader knows besides the ledger.
#[derive(Debug, Default)]
pub(crate) struct Scheduler {
    /// The workers, by the holder of their seats.
    pub(super) workers: SortedMap<String, Reporter>,
    /// When each retiring instance is told to stop, by its fencing number. [`Time::FAR`] while it is on the ready list.
    pub(super) retiring: SortedMap<u64, Time>,
    pub(super) logs: SortedMap<ServiceName, Log>,
    /// Nothing is placed until all workers have had time to report, or the first one would get everything.
    places_from: Option<Time>,
    /// When to plan next. `None` without services.
    pub(crate) due: Option<Time>,
    /// The last entry about services that this leader has proposed. Nothing is decided until it is applied.
    pub(crate) proposed: u64,
}

/// A worker with its last report.
#[derive(Debug)]
pub(super) struct Reporter {
    pub(super) said: FleetSync,
    heard: Time,
    /// It counts as silent from this time.
    pub(super) silent_at: Time,
    logged: u64,
}

impl Reporter {
    /// Why it does not get instances of a service, as the rest of a sentence about it.
    pub(super) fn refusal(&self, record: &ServiceRecord) -> Option<&'static str> {
        match &self.said {
            said if said.stopping => Some("is stopping"),
            said if said.drained => Some("is drained, or belongs to another group"),
            said if (said.open || record.current.spec.open) && !said.for_anybody => {
                Some("runs no commands for an open master; use --secret-file, or --allow-exec-from-anybody")
            }
            _ => None,
        }
    }
}

/// The service and the worker of each seat, including those that the current plan grants.
type Placed = Vec<(ServiceName, String)>;

impl Scheduler {
    /// Handles the report of a worker. `renew` renews a seat, and says whether that was possible.
    pub(crate) fn report(
        &mut self,
        mut said: FleetSync,
        ledger: &Ledger,
        mut renew: impl FnMut(&Seat) -> bool,
        now: Time,
    ) -> FleetOrders {
        let (holder, records) = (format!("{}/{}", said.session, said.worker), &ledger.services().records);
        let Some(shortest) = records.values().map(|record| record.current.spec.lease).min() else {
            return FleetOrders::default();
        };
        let mut logged = self.workers.get(&holder).map_or(0, |worker| worker.logged);
        // Lines after a gap are refused, so that a new leader gets the older ones too.
        let has_gap = said.logged > logged;
        for line in std::mem::take(&mut said.lines).into_iter().filter(|_| !has_gap) {
            if line.seq > logged && records.contains_key(&line.name) {
                self.logs.entry(line.name.clone()).or_default().push(line.clone());
            }
            logged = logged.max(line.seq);
        }
        let seats: Vec<Seat> = ledger.seats().filter(|seat| seat.holder == holder).collect();
        let next = (seats.iter().map(|seat| seat.ttl).fold(shortest, Duration::min) / 8).min(REPORT_EVERY);
        // Reports may arrive although no answer does. Such a worker must not keep seats that it has never heard of.
        let silent_at = said.answered.map_or(now, |ago| now + (next * MISSED_REPORTS).saturating_sub(ago));
        let (mut orders, mut specs) = (Vec::new(), 0);
        for seat in seats {
            let is_new = said.instances.iter().all(|instance| instance.fence != seat.fence);
            if (is_new && silent_at <= now) || !renew(&seat) {
                continue;
            }
            let mut revisions =
                records.get(&seat.service).into_iter().flat_map(|it| [Some(&it.current), it.fallback.as_ref()]);
            let spec = revisions.find_map(|it| it.filter(|it| it.number == seat.revision)).map(|it| &it.spec);
            let stop = self.retiring.get(&seat.fence).is_some_and(|at| *at <= now) || (is_new && spec.is_none());
            let spec = spec.filter(|_| is_new && !stop && specs < SPECS_AT_ONCE).cloned();
            specs += usize::from(spec.is_some());
            let Seat { service: name, index, revision, fence, ttl: lease, .. } = seat;
            orders.push(literal!(Order { name, index, revision, fence, lease, stop, spec }));
        }
        self.places_from.get_or_insert(now + next + PLAN_EVERY);
        self.workers.insert(holder, Reporter { said, heard: now, silent_at, logged });
        literal!(FleetOrders { next, logged, orders })
    }

    /// The entries to propose now. There are none unless the ledger `is_current`.
    pub(crate) fn plan(&mut self, ledger: &Ledger, is_current: bool, now: Time) -> Vec<Command> {
        let services = ledger.services();
        if services.records.is_empty() {
            *self = Scheduler { proposed: self.proposed, ..Scheduler::default() };
            return Vec::new();
        }
        self.due = Some(now + PLAN_EVERY);
        if !is_current || ledger.index() < self.proposed {
            return Vec::new();
        }
        let seats: Vec<Seat> = ledger.seats().collect();
        self.retiring.retain(|fence, _| seats.iter().any(|seat| seat.fence == *fence));
        self.workers.retain(|holder, it| now < it.heard + FORGET || seats.iter().any(|seat| seat.holder == *holder));
        self.logs.retain(|name, _| services.records.contains_key(name));
        let mut placed: Placed = seats.iter().map(|seat| (seat.service.clone(), seat.holder.clone())).collect();
        let mut commands = Vec::new();
        for (name, record) in &services.records {
            let seats: Vec<&Seat> = seats.iter().filter(|seat| seat.service == *name).collect();
            if let Some(next) = self.next_record(record, &seats) {
                commands.push(Services::set_record(name, next.as_ref()));
                continue;
            }
            commands.extend(self.plan_seats((name, record), &seats, &mut placed, now));
            commands.extend(self.plan_ready(name, services.ready(name), &seats, now));
        }
        commands
    }

    /// What the worker of a seat has last said about its instance.
    pub(super) fn report_of(&self, seat: &Seat) -> Option<&InstanceReport> {
        self.workers.get(&seat.holder)?.said.instances.iter().find(|instance| instance.fence == seat.fence)
    }

    /// `None` if that is not known.
    fn is_ready(&self, seat: &Seat) -> Option<bool> {
        self.report_of(seat).map(|report| report.state == InstanceState::Ready)
    }

    fn is_steady(&self, seat: &Seat) -> bool {
        self.report_of(seat).is_some_and(|report| report.state == InstanceState::Ready && report.age >= STEADY)
    }

    fn is_hopeless(&self, seat: &Seat) -> bool {
        self.report_of(seat).is_some_and(|it| it.failures >= HOPELESS && it.state != InstanceState::Ready)
    }

    /// Whether an instance has the right revision, on a worker that keeps it.
    fn is_wanted(&self, seat: &Seat, record: &ServiceRecord) -> bool {
        let leaves = self.workers.get(&seat.holder).is_some_and(|worker| worker.refusal(record).is_some());
        seat.revision == record.current.number && !leaves && !self.is_hopeless(seat)
    }

    /// The record after the end of an update, its failure, or the end of the last instance of a stopped service.
    fn next_record(&self, record: &ServiceRecord, seats: &[&Seat]) -> Option<Option<ServiceRecord>> {
        if record.stopped {
            return seats.is_empty().then_some(None);
        }
        let fallback = record.fallback.as_ref()?;
        let new = || seats.iter().filter(|seat| seat.revision == record.current.number);
        let failed = new().find_map(|seat| Some((seat, self.report_of(seat).filter(|report| report.restarts > 0)?)));
        if let Some((seat, report)) = failed {
            let why = quote(report.reason.as_deref().unwrap_or("it has failed"), MAX_QUOTE);
            let note = format!("revision {} was rolled back: instance {}: {why}", seat.revision, seat.index);
            let current = fallback.clone();
            return Some(Some(literal!(ServiceRecord { current, fallback: None, note: Some(note), ..record.clone() })));
        }
        let is_done = (0..record.copies).all(|index| new().any(|seat| seat.index == index && self.is_steady(seat)));
        is_done.then(|| Some(literal!(ServiceRecord { fallback: None, ..record.clone() })))
    }

    fn retire(&mut self, seat: &Seat) {
        self.retiring.entry(seat.fence).or_insert(Time::ZERO);
    }

    /// Grants, retires and releases the seats of one service.
    fn plan_seats(
        &mut self,
        (name, record): (&ServiceName, &ServiceRecord),
        seats: &[&Seat],
        placed: &mut Placed,
        now: Time,
    ) -> Vec<Command> {
        let mut commands = Vec::new();
        for seat in seats {
            let state = self.report_of(seat).map(|report| report.state);
            if seat.index >= record.copies || matches!(state, Some(InstanceState::Stopping | InstanceState::Stopped)) {
                self.retire(seat);
            }
            if state == Some(InstanceState::Stopped) {
                commands.push(Command::Release { name: seat.lease.clone(), fence: seat.grant });
            }
        }
        let at = |index| seats.iter().copied().filter(|seat| seat.index == index).collect::<Vec<_>>();
        // Ready instances are updated one at a time, and only while those of the new revision are steady.
        let mut is_busy = (0..record.copies).any(|index| match at(index)[..] {
            [seat] => record.fallback.is_some() && seat.revision == record.current.number && !self.is_steady(seat),
            _ => true,
        });
        for index in 0..record.copies {
            let taken = match at(index)[..] {
                [] => None,
                ref here if here.iter().any(|seat| self.retiring.contains_key(&seat.fence)) => continue,
                [seat] => {
                    let Some(worker) = self.workers.get(&seat.holder) else { continue };
                    let must_wait = is_busy && self.is_ready(seat) != Some(false) && worker.refusal(record).is_none();
                    if self.is_wanted(seat, record) || must_wait {
                        continue;
                    }
                    Some(seat)
                }
                [one, other, ..] => {
                    let rank = |seat: &Seat| (self.is_wanted(seat, record), self.is_ready(seat), seat.fence);
                    let (better, worse) = if rank(one) > rank(other) { (one, other) } else { (other, one) };
                    let is_known =
                        self.workers.contains_key(&worse.holder) && self.workers.contains_key(&better.holder);
                    if is_known && (self.is_steady(better) || self.is_ready(worse) == Some(false)) {
                        self.retire(worse);
                    }
                    continue;
                }
            };
            match (self.choose((name, record), taken, seats, placed, now), taken) {
                (Some(holder), _) => {
                    commands.push(Seat::acquire((name, index), record, &holder, taken));
                    placed.push((name.clone(), holder));
                    is_busy = true;
                }
                (None, Some(seat)) if self.may_place(now) && self.workers[&seat.holder].said.stopping => {
                    self.retire(seat)
                }
                (None, _) => {}
            }
        }
        commands
    }

    fn may_place(&self, now: Time) -> bool {
        self.places_from.is_some_and(|from| from <= now)
    }

    /// The worker for a new instance, which may replace `old`.
    fn choose(
        &self,
        (name, record): (&ServiceName, &ServiceRecord),
        old: Option<&Seat>,
        seats: &[&Seat],
        placed: &Placed,
        now: Time,
    ) -> Option<String> {
        let needs_proof = old.is_some_and(|old| self.is_hopeless(old) && old.revision == record.current.number);
        let candidates = self.workers.iter().filter_map(|(holder, worker)| {
            let here = || placed.iter().filter(|(_, other)| other == holder);
            let is_proof =
                |seat: &&Seat| seat.holder == *holder && self.is_steady(seat) && self.is_wanted(seat, record);
            let has_old = old.is_some_and(|old| old.holder == *holder);
            let fits = now < worker.silent_at
                && worker.refusal(record).is_none()
                && here().count() < MAX_ON_WORKER
                && (!needs_proof || (!has_old && seats.iter().any(is_proof)));
            let same = here().filter(|(service, _)| service == name).count().saturating_sub(usize::from(has_old));
            fits.then(|| (same, here().count() - usize::from(has_old), holder))
        });
        candidates.min().filter(|_| self.may_place(now)).map(|(.., holder)| holder.clone())
    }

    /// Keeps the ready list of one service up to date, and times the stop of instances that have left it.
    fn plan_ready(&mut self, name: &ServiceName, listed: &[Endpoint], seats: &[&Seat], now: Time) -> Option<Command> {
        let mut ready = Vec::new();
        for seat in seats {
            let entry = listed.iter().find(|endpoint| endpoint.fence == seat.fence);
            if let Some(stop_at) = self.retiring.get_mut(&seat.fence) {
                if entry.is_some() || *stop_at == Time::FAR {
                    *stop_at = if entry.is_some() { Time::FAR } else { now + UNLISTED };
                }
                continue;
            }
            ready.extend(match self.report_of(seat) {
                None => entry.cloned(),
                Some(report) if report.state != InstanceState::Ready => None,
                Some(report) => report.address.clone().map(|address| literal!(Endpoint { fence: seat.fence, address })),
            });
        }
        (ready != listed).then(|| Services::set_ready(name, ready))
    }
}

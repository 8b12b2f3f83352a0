//! Gives every start of a job a new attempt number, without a wait for the disk before each start.
//!
//! An order goes to its worker only when the disk says that its attempt may have begun. After a restart, the next
//! attempt then gets a higher number. While jobs start in quick succession, the first attempts of the next jobs are
//! *reserved* ahead, along with writes that are made anyway:
//!
//! ```text
//!   waiting ── reserve ──> Writing ── written ──> Stored ── start: the order goes at once
//!      ^  └── start: the order waits for its write    │
//!      └────────── not started for a while ───────────┘
//! ```
//!
//! So only a job that was about to start when its master went down can skip a number. That number does not count.

use std::time::Duration;

use mutirao_state_machine::attempts::Gate;
use mutirao_state_machine::{JobNumber, JobWrite, Output};
use mutirao_wire::command::{has_room_for_files, with_default_locale, with_one_thread};
use mutirao_wire::files::is_optional;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, JobOrder, Json, MAX_JSON_BYTES, ServerId, Watch, is_shell};

use super::Notice;
use super::disk::Kind;
use super::holds::NOTE_AFTER;
use super::job::{Job, Order, State};
use super::moment::Moment;
use super::names::Pair;
use super::past::NO_WAIT;
use super::state_machine::{Failure, Queue};

/// The most waiting jobs of a lane that are reserved ahead.
const MAX_AHEAD: usize = 2048;

/// After this many starts, more jobs are reserved although those before them are not used up.
const REFILL_EVERY: usize = MAX_AHEAD / 4;

/// How long an order may wait at its gate. The time limit of the attempt begins after that wait.
const MAX_WAIT: Duration = Duration::from_secs(24 * 3600);

/// How long an attempt may go on after the last sign that its files are on their way.
const PROLONGED_BY: Duration = Duration::from_secs(40);

/// Only jobs that were queued at most this much later may overtake a job, so that it cannot starve.
const OVERTAKEN_FOR: Duration = Duration::from_secs(60);

/// Whether the disk knows of the attempt that a job runs, or of the next one of a job that waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Record {
    Missing,
    /// A write of the kind [`Kind::Start`] is on its way. Only first attempts are written in this way.
    Writing,
    /// The disk knows of it as soon as the job is settled.
    Stored,
}

/// The rate of starts, and the jobs that were reserved lately.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Starts {
    /// See [`Queue::set_locale`].
    locale: Option<Json>,
    /// When the current period ends. Each lasts [`NOTE_AFTER`].
    period_ends: Time,
    current: usize,
    previous: usize,
    /// The service and method of the job that was started last.
    last: Option<Pair>,
    /// The jobs that were reserved since the last call of [`Queue::end_reservations`].
    young: Vec<JobNumber>,
    /// Those that were reserved before it.
    old: Vec<JobNumber>,
    /// See [`Queue::raised_jobs`].
    pub(super) raised: mutirao_sorted::SortedSet<JobNumber>,
}

impl Starts {
    /// How many jobs will probably start within the next period.
    fn expected(&mut self, now: Time) -> usize {
        if now >= self.period_ends {
            self.previous = if now < self.period_ends + NOTE_AFTER { self.current } else { 0 };
            self.current = 0;
            self.period_ends = now + NOTE_AFTER;
        }
        self.current.max(self.previous).min(MAX_AHEAD)
    }

    pub(super) fn has_reservations(&self) -> bool {
        !self.young.is_empty() || !self.old.is_empty()
    }
}

impl Queue {
    /// Gives all commands this time zone and locale, as an object of variables.
    pub fn set_locale(&mut self, locale: Option<Json>) {
        self.starts.locale = locale;
    }

    /// The parameters for the order of a command, if this master adds anything to them.
    #[inline]
    pub(super) fn with_defaults(&self, number: JobNumber) -> Option<Json> {
        let job = self.table.get(number)?;
        if !is_shell(self.names.service(job.pair), self.names.method(job.pair)) {
            return None;
        }
        let mut params = job.params.clone()?;
        // The worker of such a job is told of no needs, because any worker will do.
        if job.options().is_some_and(|options| options.needs.states_one_slot()) {
            params = with_one_thread(&params).filter(|params| params.as_str().len() <= MAX_JSON_BYTES)?;
        }
        let with_locale = self.starts.locale.as_ref().and_then(|locale| with_default_locale(&params, locale));
        with_locale.filter(has_room_for_files).or(Some(params))
    }

    /// Starts the next attempt at this job on `worker`. `None`: the job is not waiting. The order must not be sent
    /// before [`Queue::gate`] allows it.
    #[inline]
    pub fn start(&mut self, number: JobNumber, worker: &ServerId, now: Time) -> Option<JobOrder> {
        let job = self.table.get(number).filter(|job| matches!(job.state, State::Queued))?;
        self.lanes.remove(job.pair, job.priority, job.since, number);
        let is_durable = self.is_durable();
        let unused = self.first_unused_attempt(number, job);
        let (due, pair, attempt, params, timeout, record) = self.table.change(number, |job| {
            let cause = self.names.stall(job.pair).end(job.since, Moment::at(now));
            if Moment::at(now).since(job.since) >= NO_WAIT || job.wait == super::past::Wait::Resumed {
                job.wait = cause;
            }
            if job.attempt < unused {
                job.begin_round_after(unused);
            }
            job.skip_replacements();
            job.skip_foreign_numbers();
            let mut due = job.run(job.attempt.saturating_add(1), worker, Moment::at(now));
            job.order = match (is_durable && !job.is_start_stored(), job.runs_alone()) {
                (false, false) => Order::Sent,
                (true, false) => Order::AwaitsDisk,
                (false, true) => Order::AwaitsWorker,
                (true, true) => Order::AwaitsDiskAndWorker,
            };
            if job.is_unsent() {
                due = job.set_clock(Moment::at(now), MAX_WAIT);
            }
            (due, job.pair, job.attempt, job.params(), job.timeout(), job.record)
        })?;
        self.note_outputs(number, now);
        self.agenda.insert((due, number));
        self.holds.begins(now);
        let params = self.with_defaults(number).unwrap_or(params);
        if is_durable {
            if record == Record::Missing {
                self.store_start(number, now);
            }
            let expected = self.starts.expected(now);
            self.starts.current += 1;
            self.starts.last = Some(pair);
            if attempt == 1 && record == Record::Missing || self.starts.current.is_multiple_of(REFILL_EVERY) {
                let next = self.lanes.firsts(pair, expected);
                for next in next {
                    self.reserve(next, now);
                }
            }
        }
        Some(JobOrder {
            attempt: Attempt { job_id: self.ids.starting(number), attempt },
            call: false,
            service: self.names.service(pair).clone(),
            method: self.names.method(pair).clone(),
            params,
            timeout,
            output: Watch::No,
        })
    }

    /// A number above the attempts that a restore may have erased; 0 if the job is newer than the last restore. The
    /// number of the start that found the restored state is large enough, and differs for each restore.
    #[inline]
    pub(super) fn first_unused_attempt(&self, number: JobNumber, job: &Job) -> u32 {
        let restored = self.copied.lineage.restored;
        if restored == 0 {
            return 0;
        }
        // A job that was taken back from its backup has a new number, but its id shows its age.
        let original = job.rare.as_ref().and_then(|rare| rare.stored.original.as_ref());
        let first = original.and_then(|original| self.ids.parse(&original.job_id)).unwrap_or(number);
        if first.boot() < restored { restored } else { 0 }
    }

    /// Whether clients might not get the files of an attempt that is not running here. Its worker may then not go on
    /// with it, and its result is ignored.
    pub(super) fn may_lack_outputs(&self, number: JobNumber, job: &Job, nth: u32) -> bool {
        let Some(set) = job.options().and_then(|options| options.files.as_ref()) else { return false };
        // Clients get the files of the last attempt.
        let is_overtaken = nth < job.attempt;
        // A master that has lent a slot to the other master of a job sees attempts that it has not ordered.
        let may_be_foreign = job.has_copies() && !(nth == job.attempt && job.resumable);
        // The worker may have uploaded them after the backup was made. A long printed text is not worth a repetition.
        let may_be_erased = nth < self.first_unused_attempt(number, job) && !is_optional(set.as_str());
        is_overtaken || may_be_foreign || may_be_erased
    }

    /// What the order of a job that has just been started waits for. If it is unstored, [`Notice::Stored`] follows.
    #[inline]
    pub fn gate(&self, number: JobNumber) -> Gate {
        let gate = |job: &Job| Gate { is_unstored: job.order.is_unstored(), is_alone: job.runs_alone() };
        self.table.get(number).map(gate).unwrap_or_default()
    }

    /// Reports that an order has gone to its worker after a wait at its gate. The time limit begins now.
    pub fn ordered(&mut self, attempt: &Attempt, now: Time) {
        let Some(number) = self.number(&attempt.job_id) else { return };
        if self.table.get(number).and_then(Job::running).is_some_and(|(nth, _)| nth == attempt.attempt) {
            self.withdraw(number);
            let due = self.table.change_shown(number, |job| {
                job.order = if job.order.is_unstored() { Order::SentEarly } else { Order::Sent };
                job.set_clock(Moment::at(now), Duration::ZERO)
            });
            due.map(|due| self.agenda.insert((due, number)));
        }
    }

    /// Gives an attempt more time, because its files are on their way or wait for room. That is no fault of the job.
    pub fn prolong(&mut self, attempt: &Attempt, now: Time) {
        let Some(number) = self.number(&attempt.job_id) else { return };
        let due = Moment::at(now).after(PROLONGED_BY);
        let is_short =
            |job: &Job| matches!(&job.state, State::Running(run) if job.attempt == attempt.attempt && run.due < due);
        if self.table.get(number).is_some_and(is_short) {
            self.withdraw(number);
            self.table.change_shown(number, |job| {
                if let State::Running(run) = &mut job.state {
                    run.due = due;
                }
            });
            self.agenda.insert((due, number));
        }
    }

    /// The most urgent jobs that wait together with this one, at most `most` of them.
    pub fn waiting_beside(&self, number: JobNumber, most: usize) -> Vec<JobNumber> {
        self.table.get(number).map(|job| self.lanes.firsts(job.pair, most)).unwrap_or_default()
    }

    /// The waiting jobs after this one that may start in its place, at most `most`. They have the same batch, priority
    /// and memory, and pass no job of a higher priority.
    pub fn substitutes_for(&self, number: JobNumber, most: usize) -> Vec<JobNumber> {
        let Some(first) = self.table.get(number) else { return Vec::new() };
        let urgency = |job: &Job| super::lanes::key(job.priority.into(), job.since);
        let heads = self.lanes.heads().filter_map(|(_, head)| self.table.get(head));
        let higher = heads.filter(|head| head.priority > first.priority).map(urgency).find(|it| *it >= urgency(first));
        let is_equal = |other: &JobNumber| {
            self.table.get(*other).is_some_and(|job| {
                job.priority == first.priority
                    && job.options().map(|it| &it.batch) == first.options().map(|it| &it.batch)
                    && job.since <= first.since.after(OVERTAKEN_FOR)
                    && higher.is_none_or(|higher| urgency(job) < higher)
                    && self.memory_estimate(*other) == self.memory_estimate(number)
            })
        };
        let firsts = self.lanes.firsts(first.pair, 2 * most).into_iter();
        firsts.skip_while(|other| *other != number).skip(1).take(most).take_while(is_equal).collect()
    }

    /// Whether a job waits for a worker.
    pub fn is_queued(&self, number: JobNumber) -> bool {
        self.table.get(number).is_some_and(|job| job.state == State::Queued)
    }

    /// The worker on which a job runs, and the number of that attempt.
    pub fn running_at(&self, number: JobNumber) -> Option<(u32, &ServerId)> {
        self.table.get(number)?.running()
    }

    /// Reports that a job has just been started on a borrowed slot. A lender does not say when an attempt that must
    /// run alone begins, so it counts as running as soon as its order may go to the lender.
    #[inline]
    pub fn goes_to_lender(&mut self, number: JobNumber) {
        self.table.change_shown(number, |job| {
            job.order = if job.order.is_unstored() { Order::AwaitsDisk } else { Order::Sent };
        });
    }

    /// Writes the attempt that a job has just begun without a reservation.
    fn store_start(&mut self, number: JobNumber, now: Time) {
        let Some(job) = self.table.get(number) else { return };
        let is_first = job.attempt == 1;
        if is_first && job.writes == 0 && !job.postponed && self.disk.failure().is_none() {
            return self.send_start(number, now);
        }
        // A repetition names its worker at once, so that it counts even if the job takes this machine down.
        self.table.change_writes(number, |job| {
            job.record = Record::Stored;
            job.noted = !is_first;
        });
        // A master that takes a job over never uses the number 1, so it need not hear of the first attempt.
        if is_first { self.store(number, now) } else { self.save(number, now) }
    }

    /// Reserves the first attempt of a job that is being accepted, if it will probably start at once.
    #[inline]
    pub(super) fn reserve_new(&mut self, number: JobNumber, pair: Pair, now: Time) {
        // A job of another method may have no worker at all. A restart would hold it back for nothing.
        if self.starts.last == Some(pair) && self.lanes.len() < self.starts.expected(now) as u64 {
            self.reserve(number, now);
        }
    }

    fn reserve(&mut self, number: JobNumber, now: Time) {
        let is_plain = |job: &Job| {
            let is_quiet = job.state == State::Accepting || job.writes == 0 && !job.postponed;
            job.record == Record::Missing && job.attempt == 0 && is_quiet && !job.is_copy() && !job.begun_elsewhere
        };
        if self.disk.failure().is_none() && self.table.get(number).is_some_and(is_plain) {
            self.send_start(number, now);
            self.starts.young.push(number);
            self.holds.begins(now);
        }
    }

    fn send_start(&mut self, number: JobNumber, now: Time) {
        self.table.change_writes(number, |job| job.record = Record::Writing);
        self.send_unawaited(number, Kind::Start, now);
    }

    /// Writes the state of a job, but lets no answer about the job wait for that.
    pub(super) fn send_unawaited(&mut self, number: JobNumber, kind: Kind, now: Time) {
        let Some(state) = self.table.get(number).map(Job::stored) else { return };
        let ticket = self.disk.send(number, kind, now);
        self.out.output(Output::Write { ticket, write: Box::new(JobWrite::State { number, state }) });
    }

    /// Handles the end of a write of the kind [`Kind::Start`].
    pub(super) fn start_written(&mut self, number: JobNumber, has_failed: bool, now: Time) {
        let is_running = self.table.change_writes(number, |job| {
            if job.record != Record::Writing {
                return false;
            }
            let is_running = job.running().is_some();
            job.record = if has_failed && !is_running { Record::Missing } else { Record::Stored };
            is_running
        });
        match is_running {
            Some(true) if has_failed => self.store(number, now),
            Some(true) => self.open_gate(number, now),
            _ => {}
        }
    }

    /// Lets the order of a job go if it has waited for a write that is done now.
    pub(super) fn open_gate(&mut self, number: JobNumber, now: Time) {
        let Some(job) = self.table.get(number).filter(|job| job.order.is_unstored() && job.is_start_stored()) else {
            return;
        };
        let Some((nth, worker)) = job.running() else { return };
        let attempt = Attempt { job_id: self.id(number), attempt: nth };
        let worker = worker.clone();
        if !job.may_use(nth) {
            let reason = "the master with its copy may use the same attempt number".to_owned();
            self.out.notice(Notice::Unwanted { attempt, worker, reason: reason.clone() });
            return self.fail(number, nth, Failure::TakenAway, reason, now);
        }
        if !job.runs_alone() {
            self.ordered(&attempt, now);
        }
        self.table.change_shown(number, |job| {
            job.order = if job.order == Order::AwaitsDiskAndWorker { Order::AwaitsWorker } else { Order::Sent };
        });
        self.out.notice(Notice::Stored { attempt, worker });
    }

    /// Takes back the reservations that are older than the last call and still unused.
    pub(super) fn end_reservations(&mut self, now: Time) {
        let young = std::mem::take(&mut self.starts.young);
        for number in std::mem::replace(&mut self.starts.old, young) {
            match self.table.get(number).filter(|job| job.running().is_none()).map(|job| job.record) {
                Some(Record::Writing) => self.starts.old.push(number),
                Some(Record::Stored) if self.disk.failure().is_none() => {
                    self.table.change_writes(number, |job| job.record = Record::Missing);
                    self.send_unawaited(number, Kind::Note, now);
                }
                _ => {}
            }
        }
    }
}

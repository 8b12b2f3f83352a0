//! Starts attempts. Each gets a number that is unique across restarts, usually without waiting for a disk write.
//!
//! An assignment is sent only once the job log records that its attempt may have started, so that the next attempt
//! after a restart gets a higher number. While jobs start in quick succession, the first attempts of the next jobs are
//! *reserved* in advance, along with writes that are made anyway:
//!
//! ```text
//!   waiting ── reserve ──> Writing ── written ──> Stored ── start: sent immediately
//!      ^  └── start: sent once its write completes    │
//!      └────────── not started for a while ───────────┘
//! ```
//!
//! As a result, only a job that was about to start when its master crashed can skip an attempt number. The skipped
//! number does not count as an attempt.

use std::time::Duration;

use mutirao_state_machine::attempts::DispatchGate;
use mutirao_state_machine::{JobNumber, JobWrite, Output};
use mutirao_wire::command::{has_space_for_files, with_default_locale, with_one_thread};
use mutirao_wire::files::is_optional;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, JobOrder, Json, MAX_JSON_BYTES, ServerId, Watch, is_shell};

use super::QueueNotice;
use super::disk::WriteKind;
use super::holds::PERSIST_AFTER;
use super::job::{AssignmentState, Job, JobState};
use super::job_classes::JobClassId;
use super::past_waits::NEGLIGIBLE_WAIT;
use super::signed_time::SignedTime;
use super::state_machine::{AttemptFailure, Queue};

/// The maximum number of waiting jobs per class whose first attempt is persisted in advance.
const MAX_RESERVED: usize = 2048;

/// Reservations are topped up after this many job starts, even if some remain.
const REFILL_INTERVAL: usize = MAX_RESERVED / 4;

/// While jobs are sent ahead, reservations are topped up when one of this many next jobs has none.
const LOOKAHEAD: usize = 16;

/// Extra time that is added to an attempt's deadline while its assignment has not been sent to the worker yet. The real
/// time limit starts when it is sent.
const MAX_GATE_WAIT: Duration = Duration::from_secs(24 * 3600);

/// How long an attempt may continue after the last sign that its files are being transferred.
const TRANSFER_EXTENSION: Duration = Duration::from_secs(40);

/// Whether the start of a job's running attempt, or of a waiting job's next attempt, is persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum StartRecord {
    Missing,
    /// A [`WriteKind::Start`] write is in flight. This is used only for first attempts.
    Writing,
    /// The start is durable once the job's pending writes and replication complete.
    Stored,
}

/// Tracks the rate at which jobs start, and the jobs whose first attempts were recently persisted in advance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct StartReservations {
    /// The default time zone and locale of commands; see [`Queue::set_locale`].
    locale: Option<Json>,
    /// The end of the current rate measurement period, which lasts [`PERSIST_AFTER`].
    period_ends: Time,
    current: usize,
    previous: usize,
    /// The class of the most recently started job.
    last_class: Option<JobClassId>,
    /// The jobs whose first attempt was persisted in advance (reserved) since the last call of
    /// [`Queue::expire_reservations`].
    recent: Vec<JobNumber>,
    /// The jobs that were reserved one period earlier than those in `recent`.
    older: Vec<JobNumber>,
    /// The jobs whose limits were raised while they were running; see [`Queue::jobs_with_raised_limits`].
    pub(super) raised_limits: std::collections::BTreeSet<JobNumber>,
}

impl StartReservations {
    /// How many jobs will probably start within the next period.
    fn expected(&mut self, now: Time) -> usize {
        if now >= self.period_ends {
            self.previous = if now < self.period_ends + PERSIST_AFTER { self.current } else { 0 };
            self.current = 0;
            self.period_ends = now + PERSIST_AFTER;
        }
        self.current.max(self.previous).min(MAX_RESERVED)
    }

    pub(super) fn has_reservations(&self) -> bool {
        !self.recent.is_empty() || !self.older.is_empty()
    }
}

impl Queue {
    /// Sets the default time zone and locale for commands, as a JSON object of environment variables.
    pub fn set_locale(&mut self, locale: Option<Json>) {
        self.starts.locale = locale;
    }

    /// The parameters to send to the worker for a command, with this master's defaults applied. `None` if there is
    /// nothing to add.
    #[inline]
    pub(super) fn with_defaults(&self, number: JobNumber) -> Option<Json> {
        let job = self.table.get(number)?;
        if !is_shell(self.classes.service(job.class), self.classes.method(job.class)) {
            return None;
        }
        let mut params = job.params.clone()?;
        // A job that explicitly asks for one slot is sent to the worker without its resource needs, because any worker
        // can run it. So its limit of one thread must go into its parameters.
        if job.options().is_some_and(|options| options.needs.has_explicit_single_slot()) {
            params = with_one_thread(&params).filter(|params| params.as_str().len() <= MAX_JSON_BYTES)?;
        }
        let with_locale = self.starts.locale.as_ref().and_then(|locale| with_default_locale(&params, locale));
        with_locale.filter(has_space_for_files).or(Some(params))
    }

    /// Starts the next attempt of this job on `worker`. `None` if the job is not waiting. The assignment must not be
    /// sent until [`Queue::start_gate`] allows it.
    #[inline]
    pub fn start(&mut self, number: JobNumber, worker: &ServerId, now: Time) -> Option<JobOrder> {
        let attempt = self.begin_attempt(number, worker, now)?;
        let mut order = self.order_for(number, attempt)?;
        self.tell_of_lost_attempt(self.table.get(number)?, &mut order, now);
        Some(order)
    }

    /// Makes a waiting job run on `worker`, and returns the number of the attempt.
    #[inline]
    pub(super) fn begin_attempt(&mut self, number: JobNumber, worker: &ServerId, now: Time) -> Option<u32> {
        self.allow_time_to_stop(number, worker, now);
        let job = self.table.get(number).filter(|job| matches!(job.state, JobState::Queued))?;
        self.ready_queues.remove(job.class, job.priority, job.since, number);
        let is_durable = self.is_durable();
        let unused = self.first_unused_attempt(number, job);
        let (due, class, attempt, record) = self.table.change(number, |job| {
            let cause = self.classes.stall(job.class).end(job.since, SignedTime::at(now));
            if SignedTime::at(now).since(job.since) >= NEGLIGIBLE_WAIT
                || job.past_wait == super::past_waits::PastWait::Resumed
            {
                job.past_wait = cause;
            }
            // Neither a backup nor a replica shows every start.
            if job.attempt < unused || job.attempt == 0 && job.is_replica() {
                job.mark_lost();
            }
            if job.attempt < unused {
                job.begin_round_after(unused);
            }
            job.skip_replacements();
            job.skip_remote_attempts();
            let mut due = job.start_attempt(job.attempt.saturating_add(1), worker, SignedTime::at(now));
            job.assignment = match (is_durable && !job.is_start_stored(), job.is_exclusive()) {
                (false, false) => AssignmentState::Sent,
                (true, false) => AssignmentState::AwaitsDisk,
                (false, true) => AssignmentState::AwaitsWorker,
                (true, true) => AssignmentState::AwaitsDiskAndWorker,
            };
            if job.is_unsent() {
                due = job.restart_timer(SignedTime::at(now), MAX_GATE_WAIT);
            }
            (due, job.class, job.attempt, job.start_record)
        })?;
        let stamp = self.batches_mut().on_start(number);
        self.stamp_versions(stamp, now);
        self.deadlines.insert((due, number));
        self.holds.schedule_check(now);
        if is_durable {
            if record == StartRecord::Missing {
                self.store_start(number, now);
            }
            let expected = self.starts.expected(now);
            self.starts.current += 1;
            self.starts.last_class = Some(class);
            if attempt == 1 && record == StartRecord::Missing || self.starts.current.is_multiple_of(REFILL_INTERVAL) {
                let next = self.ready_queues.most_urgent(class, expected);
                for next in next {
                    self.reserve(next, now);
                }
            }
        }
        Some(attempt)
    }

    /// The assignment for this attempt of a job.
    #[inline]
    pub(super) fn order_for(&mut self, number: JobNumber, attempt: u32) -> Option<JobOrder> {
        let job = self.table.get(number)?;
        Some(JobOrder {
            params: self.with_defaults(number).unwrap_or_else(|| job.params()),
            attempt: Attempt { job_id: self.ids.id_for_start(number), attempt },
            call: false,
            service: self.classes.service(job.class).clone(),
            method: self.classes.method(job.class).clone(),
            timeout: job.timeout(),
            output: Watch::No,
            files: None,
        })
    }

    /// An attempt number above any that the job may have used before this master was restored from a backup, which can
    /// erase the record of attempts. Returns 0 if the job was submitted after the last restore.
    ///
    /// The master's boot count at the restore serves as that number, because it is large enough and differs for each
    /// restore.
    #[inline]
    pub(super) fn first_unused_attempt(&self, number: JobNumber, job: &Job) -> u32 {
        self.restore_after_submission(number, job, self.replicas.restore_history.restored)
    }

    /// Whether this master was restored from a backup that may lack the files of attempt `nth`. A salvage of the job
    /// log loses no files.
    pub(super) fn may_predate_backup_restore(&self, number: JobNumber, job: &Job, nth: u32) -> bool {
        let history = self.replicas.restore_history;
        nth < self.restore_after_submission(number, job, history.before_salvage.unwrap_or(history.restored))
    }

    /// Returns the boot number `restored` if the job was submitted before it, and otherwise 0.
    #[inline]
    fn restore_after_submission(&self, number: JobNumber, job: &Job, restored: u32) -> u32 {
        if restored == 0 {
            return 0;
        }
        // A job that was recovered from its replica on another master has a new number, but its id still shows the boot
        // in which it was submitted.
        let original = job.extras.as_ref().and_then(|extras| extras.stored.original.as_ref());
        let first = original.and_then(|original| self.ids.parse(&original.job_id)).unwrap_or(number);
        if first.boot() < restored { restored } else { 0 }
    }

    /// Whether this master might be unable to serve the output files of attempt `nth`, which it does not list as
    /// running. If so, the attempt's worker may not continue it, and its result is ignored.
    pub(super) fn may_lack_outputs(&self, number: JobNumber, job: &Job, nth: u32) -> bool {
        let Some(set) = job.options().and_then(|options| options.files.as_ref()) else { return false };
        // Clients are served only the files of the latest attempt.
        let is_superseded = nth < job.attempt;
        // For a replicated job, the other master may have assigned this attempt, and then receives its files. The
        // attempt can still be reported here if this master lent the slot on which it runs.
        let may_be_remote = job.is_replicated() && !(nth == job.attempt && job.resumable);
        // If this master was restored from a backup, files that the worker uploaded after the backup are gone. Ignore
        // that for an optional file set, which holds only long console output and does not justify a rerun.
        // After a salvage, only the attempt that the intact records show is known to have this job's inputs.
        let is_intact = nth == job.attempt && job.resumable && !self.may_predate_backup_restore(number, job, nth);
        let may_be_erased = nth < self.first_unused_attempt(number, job) && !is_intact && !is_optional(set.as_str());
        is_superseded || may_be_remote || may_be_erased
    }

    /// The conditions that the assignment of a newly started job must wait for. If its start is not durable yet,
    /// [`QueueNotice::Stored`] follows.
    #[inline]
    pub fn start_gate(&self, number: JobNumber) -> DispatchGate {
        let gate =
            |job: &Job| DispatchGate { is_unstored: job.assignment.is_unstored(), must_run_alone: job.is_exclusive() };
        self.table.get(number).map(gate).unwrap_or_default()
    }

    /// Records that a held-back assignment has been sent to its worker. The time limit starts now.
    pub fn on_assignment_sent(&mut self, attempt: &Attempt, now: Time) {
        let Some(number) = self.number(&attempt.job_id) else { return };
        if self.table.get(number).and_then(Job::running).is_some_and(|(nth, _)| nth == attempt.attempt) {
            self.remove_from_index(number);
            let due = self.table.change_shown(number, |job| {
                job.assignment =
                    if job.assignment.is_unstored() { AssignmentState::SentEarly } else { AssignmentState::Sent };
                job.restart_timer(SignedTime::at(now), Duration::ZERO)
            });
            due.map(|due| self.deadlines.insert((due, number)));
        }
    }

    /// Extends an attempt's deadline because its files are being transferred or are waiting for disk space, which is
    /// not the job's fault.
    pub fn extend_deadline(&mut self, attempt: &Attempt, now: Time) {
        let Some(number) = self.number(&attempt.job_id) else { return };
        let due = SignedTime::at(now).after(TRANSFER_EXTENSION);
        let is_short =
            |job: &Job| matches!(&job.state, JobState::Running(run) if job.attempt == attempt.attempt && run.due < due);
        if self.table.get(number).is_some_and(is_short) {
            self.remove_from_index(number);
            self.table.change_shown(number, |job| {
                if let JobState::Running(run) = &mut job.state {
                    run.due = due;
                }
            });
            self.deadlines.insert((due, number));
        }
    }

    /// Whether a job is waiting in a ready queue.
    pub fn is_queued(&self, number: JobNumber) -> bool {
        self.table.get(number).is_some_and(|job| job.state == JobState::Queued) && self.successor_on(number).is_none()
    }

    /// The number and worker of a job's running attempt.
    pub fn running_attempt(&self, number: JobNumber) -> Option<(u32, &ServerId)> {
        self.table.get(number)?.running()
    }

    /// Records that a job was started on a borrowed slot. An attempt that needs a worker to itself normally waits until
    /// that worker is idle, but a lender does not report when that happens. So the attempt counts as running as soon as
    /// its assignment may be sent to the lender.
    #[inline]
    pub fn on_assigned_to_lender(&mut self, number: JobNumber) {
        self.table.change_shown(number, |job| {
            job.assignment =
                if job.assignment.is_unstored() { AssignmentState::AwaitsDisk } else { AssignmentState::Sent };
        });
    }

    /// Persists the start of an attempt that was not reserved in advance.
    fn store_start(&mut self, number: JobNumber, now: Time) {
        let Some(job) = self.table.get(number) else { return };
        let is_first = job.attempt == 1;
        if is_first && job.writes == 0 && !job.postponed && self.disk.failure().is_none() {
            return self.send_start(number, now);
        }
        // A retry is persisted with its worker's id immediately, so that it counts towards the attempt limit even if
        // the job crashes this machine.
        self.table.change_untracked(number, |job| {
            job.start_record = StartRecord::Stored;
            job.is_worker_stored = !is_first;
        });
        // A master that takes a job over never uses attempt number 1, so the first attempt need not be replicated.
        if is_first { self.store(number, now) } else { self.save(number, now) }
    }

    /// Persists a new job's first attempt in advance, if the job is likely to start immediately.
    #[inline]
    pub(super) fn reserve_new(&mut self, number: JobNumber, class: JobClassId, now: Time) {
        // Reserve only for the class of the most recently started job. A job of another class may have no suitable
        // worker, and after a restart its reservation would hold it back as if it might be running.
        if self.starts.last_class == Some(class) && self.ready_queues.len() < self.starts.expected(now) as u64 {
            self.reserve(number, now);
        }
    }

    /// Persists the first attempts of a class's next jobs in advance, so that at least `count` can soon be sent ahead,
    /// and later ones without a pause.
    pub fn reserve_for_successors(&mut self, class: JobClassId, count: usize, now: Time) {
        let wanted = self.starts.expected(now).max(count);
        let is_missing = |number| self.table.get(number).is_some_and(|job| job.start_record == StartRecord::Missing);
        let next = || self.ready_queues.most_urgent(class, wanted.div_ceil(2).min(LOOKAHEAD));
        if self.is_durable() && next().into_iter().any(is_missing) {
            for number in self.ready_queues.most_urgent(class, wanted) {
                self.reserve(number, now);
            }
        }
    }

    fn reserve(&mut self, number: JobNumber, now: Time) {
        let is_eligible = |job: &Job| {
            let is_quiet = job.state == JobState::Accepting || job.writes == 0 && !job.postponed;
            job.start_record == StartRecord::Missing
                && job.attempt == 0
                && is_quiet
                && !job.is_replica()
                && !job.started_remotely
        };
        if self.disk.failure().is_none() && self.table.get(number).is_some_and(is_eligible) {
            self.send_start(number, now);
            self.starts.recent.push(number);
            self.holds.schedule_check(now);
        }
    }

    fn send_start(&mut self, number: JobNumber, now: Time) {
        self.table.change_untracked(number, |job| job.start_record = StartRecord::Writing);
        self.send_unawaited(number, WriteKind::Start, now);
    }

    /// Writes a job's state without making any answer about the job wait for the write.
    pub(super) fn send_unawaited(&mut self, number: JobNumber, kind: WriteKind, now: Time) {
        let Some(state) = self.table.get(number).map(Job::stored_state) else { return };
        let seq = self.disk.send(number, kind, now);
        self.out.output(Output::Write { seq, write: Box::new(JobWrite::State { number, state }) });
    }

    /// Handles the completion or failure of a [`WriteKind::Start`] write.
    pub(super) fn on_start_written(&mut self, number: JobNumber, has_failed: bool, now: Time) {
        let is_running = self.table.change_untracked(number, |job| {
            if job.start_record != StartRecord::Writing {
                return false;
            }
            let is_running = job.running().is_some();
            job.start_record = if has_failed && !is_running { StartRecord::Missing } else { StartRecord::Stored };
            is_running
        });
        match is_running {
            Some(true) if has_failed => self.store(number, now),
            Some(true) => self.open_start_gate(number, now),
            _ => {}
        }
    }

    /// Releases a job's assignment if the write that it was waiting for has completed.
    pub(super) fn open_start_gate(&mut self, number: JobNumber, now: Time) {
        let Some(job) = self.table.get(number).filter(|job| job.assignment.is_unstored() && job.is_start_stored())
        else {
            return;
        };
        let Some((nth, worker)) = job.running() else { return };
        let attempt = Attempt { job_id: self.id(number), attempt: nth };
        let worker = worker.clone();
        if !job.may_use_attempt(nth) {
            let reason = "the attempt was withdrawn, because the master that has the job's copy may start one \
                 with the same number"
                .to_owned();
            self.out.notice(QueueNotice::Unwanted { attempt, worker, reason: reason.clone() });
            return self.fail(number, nth, AttemptFailure::Preempted, reason, now);
        }
        if !job.is_exclusive() {
            self.on_assignment_sent(&attempt, now);
        }
        self.table.change_shown(number, |job| {
            job.assignment = if job.assignment == AssignmentState::AwaitsDiskAndWorker {
                AssignmentState::AwaitsWorker
            } else {
                AssignmentState::Sent
            };
        });
        self.out.notice(QueueNotice::Stored { attempt, worker });
    }

    /// Cancels the unused reservations that were made before the previous call.
    pub(super) fn expire_reservations(&mut self, now: Time) {
        let recent = std::mem::take(&mut self.starts.recent);
        for number in std::mem::replace(&mut self.starts.older, recent) {
            match self.table.get(number).filter(|job| job.running().is_none()).map(|job| job.start_record) {
                Some(StartRecord::Writing) => self.starts.older.push(number),
                Some(_) if self.successor_on(number).is_some() => self.starts.older.push(number),
                Some(StartRecord::Stored) if self.disk.failure().is_none() => {
                    self.table.change_untracked(number, |job| job.start_record = StartRecord::Missing);
                    self.send_unawaited(number, WriteKind::Hint, now);
                }
                _ => {}
            }
        }
    }
}

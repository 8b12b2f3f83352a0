//! Accounts for the time that attempts use, per user, machine and neighbour.
//!
//! The same attempt may be reported many times: each minute while it runs, when its worker is lost, when that worker
//! returns, and after a restart. So the meter keeps a [`Watermark`] for each job and worker, and charges only the time
//! after it.
//!
//! Totals and watermarks are stored together, as a snapshot that may be ahead of the job log or behind it:
//! - A job is counted only once its end is durable, so no crash makes it finish a second time.
//! - The snapshot lists the jobs that are not counted yet. After a restart, those that the job log shows as finished
//!   are counted from there.
//!
//! A crash therefore loses no finished job that is still in the log. Of any other attempt, it loses at most the time
//! since its last report in the snapshot.
//!
//! Combinations of user, machine and neighbour are not kept, so a class of 100 students on 50 machines needs 150 rows a
//! day instead of 5,000.

mod totals;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use mutirao_state_machine::JobNumber;
use mutirao_wire::accounting::{AccountKind, AccountUsage, AccountingAnswer, AccountingQuery};
use mutirao_wire::credit::MAX_TOTAL;
use mutirao_wire::guests::GuestView;
use mutirao_wire::time::Time;
use mutirao_wire::timeline::AttemptState;
use mutirao_wire::{ErrorAnswer, ErrorCode, JobId, ServerId};
pub use totals::{Accounts, Amounts, UsageTotals};

use super::page::MAX_PAGE_BYTES;
use super::{History, millis};
use crate::queue::{AttemptRun, RunStage};

/// How often running attempts are charged.
const CHARGE_INTERVAL: Duration = Duration::from_secs(60);

/// How many obsolete watermarks may accumulate before they are pruned.
const SPARE_WATERMARKS: usize = 256;

/// How many forgotten workers may accumulate in [`UsageState::lenders`].
const SPARE_LENDERS: usize = 256;

/// How long the watermark of an interrupted guest is kept in case the guest returns, in milliseconds.
const GUEST_RETURN_MS: i64 = 3_600_000;

/// A change of the wall clock by less than this many milliseconds is ignored as jitter.
const MIN_CLOCK_STEP_MS: u64 = 1000;

/// An upper bound on the bytes of an account in an answer, apart from its name.
const ACCOUNT_BYTES: usize = 200;

/// A job of this master, or of a neighbour.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RunJob {
    Own(JobNumber),
    Guest(JobId),
}

/// A span of time in which an attempt has occupied a worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunReport {
    pub job: RunJob,
    pub attempt: u32,
    pub worker: ServerId,
    /// Unix time.
    pub start_ms: i64,
    pub end_ms: i64,
    pub slots: u32,
    /// The attempt's GPUs, in thousandths of a card.
    pub milli_gpus: u64,
    /// The CPU time of the whole attempt, once it has ended.
    pub cpu: Option<Duration>,
    /// The job has finished with this attempt.
    pub is_final: bool,
}

/// What has been charged for one job on one worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Watermark {
    /// The Unix time up to which the job is charged.
    pub until_ms: i64,
    /// The last attempt whose CPU time was charged, or 0.
    pub measured: u32,
    /// The last attempt with which the job was counted as finished, or 0.
    pub counted: u32,
}

/// The part of a meter that survives a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UsageState {
    pub totals: UsageTotals,
    pub watermarks: BTreeMap<(RunJob, ServerId), Watermark>,
    /// The neighbour of each borrowed worker that does not belong to this cluster.
    pub lenders: BTreeMap<ServerId, Arc<str>>,
}

/// A snapshot of a meter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredUsage {
    pub state: UsageState,
    /// The ascending, half-open ranges of the numbers of the jobs that are not counted yet, including future ones.
    pub uncounted: Vec<(u64, u64)>,
}

/// The usage accounting of one master.
#[derive(Debug, Default)]
pub struct UsageMeter {
    pub state: UsageState,
    /// Every report before deduplication, if a simulation has asked for them. Skipped time has a report without slots.
    pub journal: Option<Vec<RunReport>>,
    /// [`StoredUsage::uncounted`], until [`UsageMeter::start`] takes it.
    uncounted: Option<Vec<(u64, u64)>>,
    /// The origin of the node's clock, in Unix milliseconds.
    epoch_ms: i64,
    changes: u64,
    /// The value of `changes` at the last call of [`UsageMeter::mark_urgent`].
    urgent_changes: u64,
    next_charge: Time,
    /// The number of watermarks after they were last pruned.
    watermarks_in_use: usize,
}

impl UsageMeter {
    /// Restores a meter from its snapshot, if there is one.
    pub fn restored(stored: Option<StoredUsage>) -> UsageMeter {
        let (state, uncounted) = stored.map(|stored| (stored.state, stored.uncounted)).unzip();
        UsageMeter { state: state.unwrap_or_default(), uncounted, ..UsageMeter::default() }
    }

    /// Sets the clock, and returns the ranges of job numbers that the totals do not include. Without a snapshot, these
    /// are all numbers, and a master that `has_run_before` may lack its earlier usage.
    pub fn start(&mut self, has_run_before: bool, wall: Duration, now: Time) -> Vec<(u64, u64)> {
        self.epoch_ms = wall.as_millis() as i64 - millis(now);
        self.uncounted.take().unwrap_or_else(|| {
            self.state.totals.incomplete_until = has_run_before.then(|| totals::day_of(self.unix_ms(now)));
            self.changes += 1;
            vec![(0, u64::MAX)]
        })
    }

    /// Follows a step of the wall clock. It changes the day on which later usage counts, but not its amount.
    #[inline]
    pub fn set_wall_clock(&mut self, wall: Duration, now: Time) {
        let step = (wall.as_millis() as i64).saturating_sub(self.unix_ms(now));
        if step.unsigned_abs() >= MIN_CLOCK_STEP_MS {
            self.epoch_ms += step;
            self.state.watermarks.values_mut().for_each(|mark| mark.until_ms = mark.until_ms.saturating_add(step));
        }
    }

    fn unix_ms(&self, time: Time) -> i64 {
        self.epoch_ms + millis(time)
    }

    /// A counter of the changes that must be saved.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// Asks for the changes so far to be saved without delay, because the job log cannot restore them.
    pub fn mark_urgent(&mut self) {
        self.urgent_changes = self.changes;
    }

    /// Whether a snapshot with this value of [`UsageMeter::changes`] must be replaced without delay.
    pub fn is_urgent(&self, saved: u64) -> bool {
        saved < self.urgent_changes
    }

    /// Whether the node should report its running attempts, and then call [`UsageMeter::on_running_charged`].
    #[inline]
    pub fn is_charge_due(&self, now: Time) -> bool {
        now >= self.next_charge || self.has_too_many_watermarks()
    }

    fn has_too_many_watermarks(&self) -> bool {
        self.state.watermarks.len() > 2 * self.watermarks_in_use + SPARE_WATERMARKS
    }

    /// Bounds the tables. `may_repeat` says whether time that a job was charged for may be reported again, as it is
    /// for every guest that may still be running.
    pub fn on_running_charged(&mut self, may_repeat: impl Fn(&RunJob) -> bool, now: Time) {
        self.next_charge = now + CHARGE_INTERVAL;
        self.state.totals.compact();
        if self.has_too_many_watermarks() {
            let oldest = self.unix_ms(now) - GUEST_RETURN_MS;
            self.state.watermarks.retain(|(job, _), mark| {
                may_repeat(job) || matches!(job, RunJob::Guest(_)) && mark.counted == 0 && mark.until_ms > oldest
            });
            self.watermarks_in_use = self.state.watermarks.len();
        }
    }

    /// Charges a neighbour's job. Call it while the guest runs, and when it has ended.
    pub fn charge_guest(&mut self, guest: &GuestView, neighbour: &str, gpus: u32, now: Time) {
        let end_ms = self.unix_ms(now);
        let report = RunReport {
            job: RunJob::Guest(guest.attempt.job_id.clone()),
            attempt: guest.attempt.attempt,
            worker: guest.worker.clone(),
            start_ms: end_ms - guest.duration.as_millis() as i64,
            end_ms,
            slots: guest.slots,
            milli_gpus: 1000 * u64::from(gpus),
            cpu: if guest.state == AttemptState::Running { None } else { guest.cpu },
            is_final: matches!(guest.state, AttemptState::Done | AttemptState::Failed),
        };
        let accounts = [(AccountKind::Lent, neighbour), (AccountKind::Machine, machine_of(&guest.worker_name))];
        self.charge(report, &accounts);
    }

    /// Adds the part of a report that is new.
    #[inline]
    fn charge(&mut self, report: RunReport, accounts: &[(AccountKind, &str)]) {
        if let Some(journal) = &mut self.journal {
            journal.push(report.clone());
        }
        let RunReport { job, attempt, worker, start_ms, end_ms, slots, milli_gpus, cpu, is_final } = report;
        let is_last_report = is_final && matches!(job, RunJob::Own(_));
        let UsageState { totals, watermarks, .. } = &mut self.state;
        let key = (job, worker);
        let mut mark = watermarks.remove(&key).unwrap_or_default();
        let from = start_ms.max(mark.until_ms).min(end_ms);
        let new_ms = end_ms.abs_diff(from);
        let mut new = Amounts {
            slot_ms: new_ms.saturating_mul(slots.into()),
            gpu_ms: new_ms.saturating_mul(milli_gpus) / 1000,
            ..Amounts::default()
        };
        if new_ms > 0 {
            mark.until_ms = end_ms;
        }
        if is_final && std::mem::replace(&mut mark.counted, attempt) != attempt {
            new.jobs = 1;
        }
        if new != Amounts::default() {
            totals.spread(from..end_ms, accounts, new);
        }
        if let Some(cpu) = cpu
            && std::mem::replace(&mut mark.measured, attempt) != attempt
        {
            let cpu_ms = cpu.min(MAX_TOTAL).as_millis() as u64;
            let measured_ms = end_ms.abs_diff(start_ms).saturating_mul(slots.into());
            totals.spread(start_ms..end_ms, accounts, Amounts { cpu_ms, measured_ms, ..Amounts::default() });
        }
        if !is_last_report {
            watermarks.insert(key, mark);
        }
        self.changes += 1;
    }

    /// The worker on which a job was last charged.
    fn last_worker(&self, number: JobNumber) -> Option<ServerId> {
        // Ids have no control characters, so none sorts before a space.
        let first = (RunJob::Own(number), ServerId::new(" ")?);
        let of_job = self.state.watermarks.range(first..).take_while(|((job, _), _)| *job == RunJob::Own(number));
        of_job.max_by_key(|(_, mark)| mark.until_ms).map(|((_, worker), _)| worker.clone())
    }

    /// The totals of all accounts over these days.
    pub fn totals(&self, days: RangeInclusive<u32>) -> BTreeMap<(AccountKind, Arc<str>), Amounts> {
        self.state.totals.sum(days)
    }

    /// Answers ACCOUNTING with one page, which fits in a single message.
    ///
    /// # Errors
    /// The period begins or ends within a month whose days were merged.
    pub fn page(&self, query: &AccountingQuery) -> Result<AccountingAnswer, ErrorAnswer> {
        let totals = &self.state.totals;
        let days = query.first_day.unwrap_or(0)..=query.last_day.unwrap_or(u32::MAX);
        if totals.splits_month(*days.start()) || totals.splits_month(days.end().saturating_add(1)) {
            let detail = "usage that old is kept only by month; ask for whole months";
            return Err(ErrorAnswer::new("ACCOUNTING", ErrorCode::BadField, detail));
        }
        let incomplete_until = totals.incomplete_until.filter(|day| day >= days.start());
        let mut answer = AccountingAnswer { incomplete_until, ..AccountingAnswer::default() };
        let after = query.after.as_ref().and_then(|cursor| cursor.split_once(':'));
        let after = after.and_then(|(kind, name)| Some((AccountKind::parse(kind)?, name)));
        let time = |ms| Duration::from_millis(ms).min(MAX_TOTAL);
        let mut bytes = 0;
        for ((kind, name), amounts) in totals.sum(days) {
            let is_wanted = query.user.as_deref().is_none_or(|user| kind == AccountKind::User && user == &*name);
            if !is_wanted || after >= Some((kind, &*name)) {
                continue;
            }
            // JSON needs at most six bytes for a byte of the name.
            bytes += ACCOUNT_BYTES + 6 * name.len();
            if bytes > MAX_PAGE_BYTES {
                answer.next = answer.accounts.last().map(|last| format!("{}:{}", last.kind.as_str(), last.name));
                break;
            }
            answer.accounts.push(AccountUsage {
                kind,
                name: name.to_string(),
                jobs: amounts.jobs,
                slot_time: time(amounts.slot_ms),
                cpu_time: time(amounts.cpu_ms),
                gpu_time: time(amounts.gpu_ms),
                unmeasured: time(amounts.slot_ms.saturating_sub(amounts.measured_ms)),
            });
        }
        Ok(answer)
    }
}

/// The account of a worker. All Slurm allocations of a login node, which are named `LOGIN-slurm-ID`, share one.
fn machine_of(worker_name: &str) -> &str {
    let stem = worker_name.trim_end_matches(|letter: char| letter.is_ascii_digit());
    stem.strip_suffix('-').filter(|stem| stem.ends_with("-slurm")).unwrap_or(worker_name)
}

impl History {
    /// Charges an attempt of one of this master's jobs. `name_of` names a worker that the history does not know, and
    /// `card_memory` gives the bytes of one of its GPUs.
    #[inline]
    pub fn charge_attempt(
        &mut self,
        run: AttemptRun,
        name_of: impl FnOnce(&ServerId) -> String,
        card_memory: impl FnOnce(&ServerId) -> Option<u64>,
        now: Time,
    ) {
        let AttemptRun { number, attempt, worker, user, needs, start_ms, end_ms, cpu, stage } = run;
        let meter = &mut self.usage;
        let Some(worker) = worker.or_else(|| meter.last_worker(number)) else { return };
        let job = RunJob::Own(number);
        let end_ms = meter.epoch_ms + end_ms.unwrap_or(millis(now));
        if matches!(stage, RunStage::Skipped | RunStage::Counted) {
            let mark = meter.state.watermarks.entry((job.clone(), worker.clone())).or_default();
            if let (RunStage::Skipped, Some(journal)) = (stage, &mut meter.journal) {
                let start_ms = mark.until_ms;
                journal.push(RunReport {
                    job,
                    attempt,
                    worker,
                    start_ms,
                    end_ms,
                    slots: 0,
                    milli_gpus: 0,
                    cpu: None,
                    is_final: false,
                });
            }
            mark.until_ms = mark.until_ms.max(end_ms);
            mark.counted = if stage == RunStage::Counted { attempt } else { mark.counted };
            return;
        }
        let share = needs.gpu_memory().and_then(|bytes| bytes.saturating_mul(1000).checked_div(card_memory(&worker)?));
        let milli_gpus = u64::from(needs.gpu_count()) * share.unwrap_or(1000).clamp(1, 1000);
        let lender = meter.state.lenders.get(&worker).cloned();
        let unknown_name;
        let site = match (&lender, self.names.get(&worker)) {
            (Some(neighbour), _) => (AccountKind::Borrowed, &**neighbour),
            (None, Some(name)) => (AccountKind::Machine, machine_of(name)),
            (None, None) => {
                unknown_name = name_of(&worker);
                (AccountKind::Machine, machine_of(&unknown_name))
            }
        };
        let report = RunReport {
            job,
            attempt,
            worker: worker.clone(),
            start_ms: meter.epoch_ms + start_ms,
            end_ms,
            slots: needs.slots(),
            milli_gpus,
            cpu,
            is_final: stage == RunStage::Final,
        };
        meter.charge(report, &[(AccountKind::User, user.as_deref().unwrap_or_default()), site]);
    }

    /// Records to which neighbour a worker belongs, if to any. Call it after [`History::record_name`].
    pub fn record_lender(&mut self, worker: &ServerId, neighbour: Option<&str>) {
        let lenders = &mut self.usage.state.lenders;
        if lenders.get(worker).map(|known| &**known) == neighbour {
            return;
        }
        if lenders.len() > self.names.len() + SPARE_LENDERS {
            lenders.retain(|worker, _| self.names.contains_key(worker));
        }
        match neighbour {
            Some(neighbour) => lenders.insert(worker.clone(), neighbour.into()),
            None => lenders.remove(worker),
        };
        self.usage.changes += 1;
        self.usage.mark_urgent();
    }
}

//! A single job: its data, its state, and what is reported about it.

use std::sync::Arc;
use std::time::Duration;

use mutirao_state_machine::{JobEnd, StoredState};
use mutirao_wire::cause::Cause;
use mutirao_wire::command::may_be_resident;
use mutirao_wire::files::ATTACHED_FIELD;
use mutirao_wire::sentences;
use mutirao_wire::time::{Backoff, Seconds, Time, micros};
use mutirao_wire::usage::Usage;
use mutirao_wire::{
    After, JobId, JobOptions, JobStatus, JobView, Json, MAX_QUOTE, ServerId, ServiceName, StoredOptions, abridge,
};

use super::copies::Numbers;
use super::moment::Moment;
use super::names::Pair;
use super::past::Wait;
use super::retention::Shelf;
use super::setbacks::Setbacks;
use super::starts::Record;

/// Extra time that the master waits after the timeout of a job. The worker enforces the timeout itself, and its report
/// takes a moment.
pub(super) const MARGIN: Duration = Duration::from_secs(1);

/// The same for a job with inputs. Short transfers are not reported, and a saturated link delays the first report.
const MARGIN_WITH_FILES: Duration = Duration::from_secs(10);

/// The longest pause after a failed attempt.
const MAX_PAUSE: Duration = Duration::from_secs(300);

/// The longest reason that is kept, in bytes: room for a sentence and the end of stderr.
const MAX_REASON: usize = 4096;

/// The size of a job without its texts, in bytes. This is about what it needs in memory, with its places in the
/// indexes.
const JOB_BYTES: u64 = 200;

/// Longer parameters are not kept once nobody can run the job again, in bytes.
const KEPT_PARAMS: usize = 4096;
/// The duration of a job that did not end in a known attempt.
const UNTIMED: [u8; 5] = [u8::MAX; 5];

/// The state of a job.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum State {
    /// It is being written to the disk.
    Accepting,
    /// It is delayed until [`Job::since`].
    Delayed,
    Queued,
    Running(Run),
    /// It ended at [`Job::since`]. [`Job::why`] has the reason if it is not OK.
    Ended(End),
}

/// A running attempt.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Run {
    pub(super) worker: ServerId,
    /// When it was started, or claimed again.
    pub(super) begun: Moment,
    /// When it is overdue.
    pub(super) due: Moment,
}

/// Where the order for the running attempt is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Order {
    /// It goes to its worker when its start is stored.
    AwaitsDisk,
    /// It goes when its worker runs nothing else.
    AwaitsWorker,
    AwaitsDiskAndWorker,
    /// It has gone although its start is not stored yet. Foreign workers get it at once.
    SentEarly,
    /// It has gone, or no attempt is running.
    Sent,
}

impl Order {
    /// Whether the start of its attempt is still being stored.
    pub(super) fn is_unstored(self) -> bool {
        matches!(self, Order::AwaitsDisk | Order::AwaitsDiskAndWorker | Order::SentEarly)
    }
}

/// How a job ended.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct End {
    pub(super) status: JobStatus,
    /// The status that clients see: the one from before this end, until it is stored.
    pub(super) shown: JobStatus,
    /// Another master has ended the job, and that is not counted yet.
    pub(super) is_from_copy: bool,
    /// The worker that finished it.
    pub(super) worker: Option<ServerId>,
    pub(super) result: Option<Json>,
    /// How long the last attempt took, or [`UNTIMED`]. Five bytes hold 34 years; more would make every job larger.
    took_ms: [u8; 5],
}

impl End {
    pub(super) fn new(status: JobStatus, worker: Option<ServerId>, result: Option<Json>) -> End {
        End { status, shown: status, is_from_copy: false, worker, result, took_ms: UNTIMED }
    }

    fn set_took(&mut self, ms: u64) {
        let [low @ .., 0, 0, 0] = ms.to_le_bytes() else { return };
        self.took_ms = low;
    }
}

/// Data that few jobs have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Rare {
    pub(super) stored: StoredOptions,
    /// Of an ended job: why the attempt before the last one failed.
    earlier: Option<Box<str>>,
    /// Of an ended job: the code for its reason.
    cause: Cause,
    /// Of an open job: what it has printed so far, as a result. It is not stored.
    /// It comes with the number of its attempt.
    pub(super) progress: Option<(u32, Json)>,
    pub(super) setbacks: Option<Box<Setbacks>>,
    /// Its description must be written with its state, until the job is settled.
    pub(super) is_revision_unstored: bool,
    /// The set of files from before that revision, which a crash would bring back.
    pub(super) replaced: Option<Box<ServiceName>>,
}

impl Rare {
    pub(super) fn new(stored: StoredOptions) -> Box<Rare> {
        Box::new(Rare { stored, ..Rare::default() })
    }
}

/// A job. There may be a million in memory, so its size matters: rare data share a field, and names are stored only
/// once.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Job {
    pub(super) pair: Pair,
    /// The parameters. `None`: they were longer than [`KEPT_PARAMS`], and the job is OK.
    pub(super) params: Option<Json>,
    pub(super) rare: Option<Box<Rare>>,
    /// Why it waited.
    pub(super) wait: Wait,
    pub(super) key: Option<Arc<str>>,
    pub(super) accepted: Moment,
    /// DELAYED: until when. QUEUED and RUNNING: since when it has waited, or had waited. Ended: when it ended.
    pub(super) since: Moment,
    /// The timeout of an attempt, in microseconds.
    pub(super) timeout: u64,
    pub(super) state: State,
    /// Why the last attempt failed, or why an ended job is not OK.
    pub(super) why: Option<Box<str>>,
    /// How many attempts were begun.
    pub(super) attempt: u32,
    /// How many attempts one round has. A job that is kicked after it has used them up gets another round.
    pub(super) attempts: u32,
    /// How many of the attempts do not count, because their worker was taken away. Only the first 255 are exempt.
    pub(super) spared: u8,
    /// The number of writes whose result is not known yet.
    pub(super) writes: u32,
    pub(super) priority: u8,
    /// The length of its service and method together, in bytes.
    names: u8,
    /// Its state must be written again.
    pub(super) postponed: bool,
    /// Its state has not reached the master with its other copy.
    pub(super) uncopied: bool,
    /// Its end must be reported when that is durable.
    pub(super) untold: bool,
    /// It was restored after a restart, so attempts may have been forgotten.
    pub(super) restored: bool,
    /// The last attempt was lost without an answer, so its worker may come back with it.
    pub(super) resumable: bool,
    /// The worker of the running attempt was written to the disk.
    pub(super) noted: bool,
    pub(super) record: Record,
    pub(super) order: Order,
    /// The last attempt is from before a restart. It is spared until a worker shows that it has begun.
    pub(super) doubtful: bool,
    /// The master with its other copy has begun the next attempt.
    pub(super) begun_elsewhere: bool,
    pub(super) numbers: Numbers,
    /// How many workers in a row went down while they ran it.
    pub(super) losses: u8,
}

/// The data for a new job.
pub(super) struct Making {
    pub(super) pair: Pair,
    /// The length of its service and method together, in bytes: see [`names_of`].
    pub(super) names: u8,
    pub(super) params: Json,
    pub(super) key: Option<Arc<str>>,
    pub(super) priority: u8,
    pub(super) timeout: Duration,
    pub(super) attempts: u32,
    pub(super) accepted: Moment,
    pub(super) since: Moment,
    pub(super) state: State,
}

impl Job {
    /// A job without attempts.
    #[inline]
    pub(super) fn new(making: Making) -> Box<Job> {
        let Making { pair, names, params, key, priority, timeout, attempts, accepted, since, state } = making;
        Box::new(Job {
            pair,
            names,
            params: Some(params),
            rare: None,
            wait: if since > accepted { Wait::Delay } else { Wait::Unknown },
            key,
            accepted,
            since,
            timeout: micros(timeout),
            state,
            why: None,
            attempt: 0,
            attempts: attempts.max(1),
            spared: 0,
            writes: 0,
            priority,
            postponed: false,
            uncopied: false,
            untold: false,
            restored: false,
            resumable: false,
            noted: false,
            record: Record::Missing,
            order: Order::Sent,
            doubtful: false,
            begun_elsewhere: false,
            numbers: Numbers::All,
            losses: 0,
        })
    }

    /// Its status. `None`: it is not accepted yet.
    pub(super) fn status(&self) -> Option<JobStatus> {
        match &self.state {
            State::Accepting => None,
            State::Delayed => Some(JobStatus::Delayed),
            State::Queued => Some(JobStatus::Queued),
            State::Running(_) => Some(JobStatus::Running),
            State::Ended(end) => Some(end.status),
        }
    }

    /// Whether all its writes are done, also those of its copy.
    pub(super) fn is_settled(&self) -> bool {
        self.writes == 0 && !self.postponed && !self.uncopied
    }

    /// The status that clients see. `None`: it is not accepted yet.
    #[inline]
    pub(super) fn shown(&self) -> Option<JobStatus> {
        match &self.state {
            State::Running(_) if self.is_unsent() => Some(JobStatus::Queued),
            State::Ended(end) => Some(end.shown),
            _ => self.status(),
        }
    }

    /// Whether it has a slot for an attempt whose order has not gone to the worker yet.
    pub(super) fn is_unsent(&self) -> bool {
        !matches!(self.order, Order::Sent | Order::SentEarly)
    }

    /// Its size in bytes: [`JOB_BYTES`] and the length of each of its texts.
    #[inline]
    pub(super) fn cost(&self) -> u64 {
        let text = |text: &Option<Box<str>>| text.as_ref().map_or(0, |text| text.len());
        let state = match &self.state {
            State::Ended(end) => {
                let result = end.result.as_ref().map_or(0, |result| result.as_str().len());
                result + end.worker.as_ref().map_or(0, |worker| worker.as_str().len())
            }
            _ => 0,
        };
        let progress = |rare: &Rare| rare.progress.as_ref().map_or(0, |(_, result)| result.as_str().len());
        let rare = self.rare.as_ref().map_or(0, |rare| size_of::<Rare>() + text(&rare.earlier) + progress(rare));
        let row = self.options().and_then(|options| options.row.as_ref()).map_or(0, |row| row.as_str().len());
        let key = self.key.as_ref().map_or(0, |key| key.len());
        let params = self.params.as_ref().map_or("null", Json::as_str).len();
        let after = self.after().map_or(0, After::size);
        cost_of(self.names, params, key) + (text(&self.why) + state + rare + row + after) as u64
    }

    pub(super) fn params(&self) -> Json {
        self.params.clone().unwrap_or_else(Json::null)
    }

    #[inline]
    pub(super) fn options(&self) -> Option<&JobOptions> {
        self.rare.as_ref().map(|rare| &rare.stored.options)
    }

    pub(super) fn owner(&self) -> Option<&str> {
        self.options()?.owner.as_deref()
    }

    /// Which rule keeps it after its end.
    pub(super) fn shelf(&self) -> Shelf {
        let is_fetched = self.rare.as_ref().is_some_and(|rare| rare.stored.is_fetched);
        match self.status() {
            Some(JobStatus::Buried) => Shelf::Buried,
            _ if self.displaced_from().is_some() => Shelf::Displaced,
            _ if self.batch().is_some() && is_fetched => Shelf::FetchedBatch,
            _ if self.batch().is_some() => Shelf::Batch,
            _ if is_fetched => Shelf::Fetched,
            _ => Shelf::Ended,
        }
    }

    /// How long the attempt took in which it ended.
    pub(super) fn took_ms(&self) -> Option<u64> {
        match &self.state {
            State::Ended(end) if end.took_ms != UNTIMED => {
                Some(end.took_ms.iter().rfold(0, |ms, byte| ms << 8 | u64::from(*byte)))
            }
            _ => None,
        }
    }

    /// When the attempt began that runs or has ended the job, and how long it has taken.
    pub(super) fn last_run(&self, now: Moment) -> Option<(Moment, Duration)> {
        if let State::Running(run) = &self.state {
            return (!self.is_unsent()).then(|| (run.begun, now.since(run.begun)));
        }
        let took = Duration::from_millis(self.took_ms()?);
        Some((self.since.before(took), took))
    }

    /// What the command has used in the attempt in which the job ended.
    pub(super) fn usage(&self) -> Option<Usage> {
        let State::Ended(end) = &self.state else { return None };
        Usage::of(end.result.as_ref()?)
    }

    /// Why the attempt before that one failed.
    pub(super) fn earlier_failure(&self) -> Option<&str> {
        if self.running().is_some() { self.why.as_deref() } else { self.rare.as_ref()?.earlier.as_deref() }
    }

    /// The timeout of an attempt.
    pub(super) fn timeout(&self) -> Duration {
        Duration::from_micros(self.timeout)
    }

    /// The number of the last attempt in this round. That is the next multiple of `attempts` above the attempts before
    /// this round, plus those that do not count. It only depends on stored counts, so it is the same after a restart.
    pub(super) fn limit(&self) -> u32 {
        let begun = match self.state {
            // The running attempt belongs to this round.
            State::Running(_) => self.attempt.saturating_sub(1),
            _ => self.attempt,
        };
        let spared = u32::from(self.spared);
        let rounds = begun.saturating_sub(spared) / self.attempts;
        rounds.saturating_add(1).saturating_mul(self.attempts).saturating_add(spared)
    }

    /// How many of the first `nth` attempts count.
    pub(super) fn counted(&self, nth: u32) -> u32 {
        nth.saturating_sub(self.spared.into())
    }

    /// Records that attempt `nth` does not count.
    pub(super) fn spare(&mut self, nth: u32) {
        self.attempt = nth;
        self.spared = self.spared.saturating_add(1);
        self.forget_start();
    }

    /// Passes over whole rounds of attempts, until at least `nth` numbers are used.
    pub(super) fn begin_round_after(&mut self, nth: u32) {
        self.attempt = nth.next_multiple_of(self.attempts).saturating_add(self.spared.into());
        self.forget_start();
    }

    /// Forgets what was known about the start of an attempt, because the job has gone past it.
    pub(super) fn forget_start(&mut self) {
        self.record = Record::Missing;
        self.order = Order::Sent;
        self.doubtful = false;
        self.begun_elsewhere = false;
    }

    /// Whether a restart would know of the running attempt, and so would a master that takes the job over.
    pub(super) fn is_start_stored(&self) -> bool {
        self.record == Record::Stored && self.is_settled()
    }

    /// Whether the running attempt must have its worker for itself, to show whether this job takes workers down. One
    /// lost worker is no reason for that while further attempts are left, because it would leave many slots idle.
    /// A job may also need all the memory after an OOM kill.
    #[inline]
    pub(super) fn runs_alone(&self) -> bool {
        self.losses > 1
            || self.losses == 1 && self.attempt >= self.limit()
            || self.more_room().is_some_and(|room| room.is_alone)
    }

    /// The running attempt, if any, and its worker.
    pub(super) fn running(&self) -> Option<(u32, &ServerId)> {
        match &self.state {
            State::Running(run) => Some((self.attempt, &run.worker)),
            _ => None,
        }
    }

    /// Whether attempt `nth` is running on this worker.
    pub(super) fn is_run_by(&self, nth: u32, worker: &ServerId) -> bool {
        matches!(&self.state, State::Running(run) if run.worker == *worker) && self.attempt == nth
    }

    /// Whether attempt `nth` may have been begun.
    pub(super) fn may_have_begun(&self, nth: u32) -> bool {
        nth >= self.first_attempt().max(1) && (nth <= self.attempt || self.restored && nth <= self.limit())
    }

    /// Whether attempt `nth`, which a worker claims to run, may continue. Only valid if no other attempt is running.
    pub(super) fn may_resume(&self, nth: u32) -> bool {
        let known = nth == self.attempt && self.resumable;
        let forgotten = nth > self.attempt && self.restored && nth <= self.limit();
        nth >= self.first_attempt().max(1) && (known || forgotten)
    }

    /// Starts attempt `nth` on `worker`. Returns when it is overdue.
    #[inline]
    pub(super) fn run(&mut self, nth: u32, worker: &ServerId, now: Moment) -> Moment {
        if std::mem::take(&mut self.doubtful) && nth == self.attempt {
            self.spared = self.spared.saturating_sub(1);
        }
        self.attempt = nth;
        self.resumable = false;
        self.noted = false;
        self.state = State::Running(Run { worker: worker.clone(), begun: now, due: now });
        self.set_clock(now, Duration::ZERO)
    }

    /// Lets the running attempt begin now, with this much time on top of its limit. Returns when it is overdue.
    #[inline]
    pub(super) fn set_clock(&mut self, now: Moment, extra: Duration) -> Moment {
        let due = now.after(self.time_allowed() + extra);
        if let State::Running(run) = &mut self.state {
            run.begun = now;
            run.due = due;
        }
        due
    }

    /// How long an attempt may take, apart from the transfers that its worker reports.
    #[inline]
    pub(super) fn time_allowed(&self) -> Duration {
        let has_directory = self.options().is_some_and(|options| {
            let set = options.files.as_ref();
            set.is_some_and(|set| options.after.is_some() || !mutirao_wire::files::is_optional(set.as_str()))
        });
        let margin = if has_directory { MARGIN_WITH_FILES } else { MARGIN };
        self.timeout() + margin + self.time_to_stop() + self.time_for_setup()
    }

    /// The time that its worker allows for a setup.
    #[inline]
    fn time_for_setup(&self) -> Duration {
        let needs = |name| self.options().is_some_and(|options| options.needs.has_name(name));
        let has_setup = needs(mutirao_wire::setup::NEED) || needs(mutirao_wire::conda::NEED);
        if has_setup { mutirao_wire::setup::time_limit(self.timeout()) } else { Duration::ZERO }
    }

    /// The pause after attempt `nth` failed. It doubles with each attempt of a round.
    pub(super) fn pause(&self, first: Duration, nth: u32) -> Duration {
        let doublings = self.counted(nth).saturating_sub(1) % self.attempts;
        Backoff::new(first, MAX_PAUSE).pause(doublings.min(20))
    }

    /// Ends the job. `attempt`: how many attempts were begun. `why`: the reason if it is not OK.
    #[inline]
    pub(super) fn end(&mut self, mut end: End, attempt: u32, why: Option<(Cause, Box<str>)>, now: Moment) {
        let (cause, why) = why.unzip();
        let cause = cause.unwrap_or_default();
        if cause != self.end_cause() {
            self.rare.get_or_insert_default().cause = cause;
        }
        if end.status == JobStatus::Ok {
            // Restoring and reproducing a command with files need its parameters.
            let has_files = || end.result.as_ref().is_some_and(|result| result.member(ATTACHED_FIELD).is_some());
            self.params
                .take_if(|params| params.as_str().len() > KEPT_PARAMS && (may_be_resident(params) || !has_files()));
        }
        let progress = self.rare.as_mut().and_then(|rare| rare.progress.take()).map(|(_, result)| result);
        let setbacks = self.rare.as_mut().and_then(|rare| rare.setbacks.take());
        if progress.is_some() || setbacks.is_some() {
            self.rare.take_if(|rare| **rare == Rare::default());
        }
        if matches!(end.status, JobStatus::Cancelled | JobStatus::Buried) {
            end.result = end.result.or(progress);
        }
        if let State::Running(run) = &self.state {
            end.set_took(micros(now.since(run.begun)) / 1000);
            if let Some(why) = &self.why {
                self.rare.get_or_insert_default().earlier = Some(abridge(why, 2 * MAX_QUOTE).into());
            }
        }
        self.why = why;
        self.attempt = attempt;
        self.since = now;
        self.untold = true;
        self.resumable = false;
        self.forget_start();
        self.state = State::Ended(end);
    }

    /// Ends the job as it was stored, here or at another master. `shown`: what clients see until the job is settled.
    pub(super) fn restore_end(&mut self, stored: JobEnd, shown: JobStatus, at: Moment) {
        let JobEnd { status, attempt, worker, result, reason } = stored;
        let mut lines = worker.as_deref().unwrap_or_default().lines();
        let mut end = End::new(status, lines.next().and_then(ServerId::new), result);
        end.shown = shown;
        if let Some(ms) = lines.next().and_then(|ms| ms.parse().ok()) {
            end.set_took(ms);
        }
        self.wait =
            lines.next().and_then(|code| Wait::ALL.get(code.parse::<usize>().ok()?).copied()).unwrap_or_default();
        if let Some(earlier) = lines.next().filter(|line| !line.is_empty()) {
            self.rare.get_or_insert_default().earlier = Some(earlier.into());
        }
        self.state = State::Queued;
        let stated = lines.next().map(|code| Cause::parse(code).unwrap_or_default());
        let why = reason.map(|reason| (stated.unwrap_or_else(|| sentences::of_end(status, &reason)), reason));
        self.end(end, attempt, why, at);
    }

    /// The code for the reason of its last end.
    pub(super) fn end_cause(&self) -> Cause {
        self.rare.as_ref().map_or(Cause::Other, |rare| rare.cause)
    }

    /// The text of [`JobEnd::worker`].
    fn stored_run(&self, end: &End) -> Option<Box<str>> {
        let worker = end.worker.as_ref().map(ServerId::as_str);
        // Earlier releases take an empty line before the code for a failure. So the code is left out if the reason
        // implies it.
        let cause = self.end_cause();
        let is_implied = self.why.as_ref().is_none_or(|why| sentences::of_end(end.status, why) == cause);
        let code = if is_implied { String::new() } else { format!("\n{}", cause.as_str()) };
        let earlier = self.earlier_failure().unwrap_or_default();
        match (self.took_ms(), worker.unwrap_or_default()) {
            (Some(took), worker) => Some(format!("{worker}\n{took}\n{}\n{earlier}{code}", self.wait as u8).into()),
            (None, _) if is_implied => worker.map(Box::from),
            (None, worker) => Some(format!("{worker}\n\n\n{code}").into()),
        }
    }

    /// The state to write to the disk.
    pub(super) fn stored(&self) -> StoredState {
        match &self.state {
            State::Ended(end) => StoredState::Ended(Box::new(JobEnd {
                status: end.status,
                attempt: self.attempt,
                worker: self.stored_run(end),
                result: end.result.clone(),
                reason: self.why.clone(),
            })),
            State::Running(run) => {
                let worker = if self.noted { run.worker.as_str() } else { "" };
                StoredState::Begun { attempt: self.attempt, spared: self.spared, worker: worker.into() }
            }
            _ if self.record != Record::Missing || self.begun_elsewhere => {
                StoredState::Begun { attempt: self.attempt.saturating_add(1), spared: self.spared, worker: "".into() }
            }
            _ => StoredState::Open { attempt: self.attempt, spared: self.spared },
        }
    }

    /// The state of the job, whether it may be shown or not. `None`: it is not accepted yet. `names`: its service and
    /// method, if these and the age are to be included.
    #[inline]
    pub(super) fn view(
        &self,
        job_id: JobId,
        now: Time,
        names: Option<(&ServiceName, &ServiceName)>,
    ) -> Option<JobView> {
        let status = self.status()?;
        let (worker, result, reason) = match &self.state {
            State::Running(run) => (Some(run.worker.clone()), None, Some(self.reason(now))),
            State::Ended(end) => {
                let result = end.result.as_ref().map(Usage::removed_from);
                (end.worker.clone(), result, self.why.as_deref().map(str::to_owned))
            }
            _ => (None, None, Some(self.reason(now))),
        };
        Some(JobView {
            job_id,
            status,
            service: names.map(|(service, _)| service.clone()),
            method: names.map(|(_, method)| method.clone()),
            attempt: self.attempt,
            age: names.map(|_| Moment::at(now).since(self.accepted)),
            worker,
            result,
            reason,
        })
    }

    /// Why it has not ended.
    fn reason(&self, now: Time) -> String {
        let now = Moment::at(now);
        match &self.state {
            State::Running(run) if self.is_unsent() && self.order.is_unstored() => {
                format!("waits until its start is stored, and then goes to worker {}", run.worker)
            }
            State::Running(run) if self.runs_alone() => format!(
                "has worker {} for itself once the other jobs there have ended, because {}",
                run.worker,
                if self.more_room().is_some() { "memory ran out" } else { "a worker went down with it" }
            ),
            State::Running(run) => format!("on worker {} for {} s", run.worker, Seconds(now.since(run.begun))),
            State::Delayed if self.attempt == 0 => {
                format!("not before {} s from now, as its DELAY_MS says", Seconds(self.since.since(now)))
            }
            State::Delayed => {
                let next = self.attempt + 1;
                let limit = self.limit();
                let mut text = format!("attempt {next} of {limit} in {} s", Seconds(self.since.since(now)));
                if let Some(last) = &self.why {
                    text.push_str(": ");
                    text.push_str(last);
                }
                text
            }
            _ => "waits for a worker".to_owned(),
        }
    }
}

/// The length of a service and a method together, in bytes. Each has at most 64.
pub(super) fn names_of(service: &ServiceName, method: &ServiceName) -> u8 {
    const { assert!(2 * mutirao_wire::MAX_NAME_BYTES <= u8::MAX as usize) };
    (service.as_str().len() + method.as_str().len()) as u8
}

/// The size of a submitted job whose texts have these lengths, in bytes.
pub(super) fn cost_of(names: u8, params: usize, key: usize) -> u64 {
    JOB_BYTES + (usize::from(names) + params + key) as u64
}

/// Shortens a long reason.
pub(super) fn clipped(mut reason: String) -> Box<str> {
    if reason.len() > MAX_REASON {
        let end = (0..=MAX_REASON).rev().find(|at| reason.is_char_boundary(*at)).unwrap_or(0);
        reason.truncate(end);
        reason.push('…');
    }
    reason.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(attempts: u32) -> Box<Job> {
        let start = Moment::at(Time::ZERO);
        Job::new(Making {
            pair: Pair::new(0),
            names: 8,
            params: Json::null(),
            key: None,
            priority: 4,
            timeout: Duration::from_secs(10),
            attempts,
            accepted: start,
            since: start,
            state: State::Queued,
        })
    }

    #[test]
    fn a_million_of_them_fit_in_what_the_manual_says() {
        // The allocator gives 144 bytes for this, of which it uses 8 itself.
        assert!(size_of::<Job>() <= 152, "{}", size_of::<Job>());
    }

    #[test]
    fn rounds_of_attempts_follow_from_the_count() {
        let mut job = job(3);
        let worker = ServerId::new("W1").unwrap();
        for (nth, limit) in [(1, 3), (2, 3), (3, 3), (4, 6), (6, 6), (7, 9)] {
            job.run(nth, &worker, Moment::at(Time::ZERO));
            assert_eq!(job.limit(), limit, "while attempt {nth} runs");
            assert_eq!(job.stored(), StoredState::Begun { attempt: nth, spared: 0, worker: "".into() });
        }
        job.state = State::Queued;
        job.attempt = 3;
        assert_eq!(job.limit(), 6, "all of the first round were begun");
        job.attempt = u32::MAX;
        assert_eq!(job.limit(), u32::MAX);
    }

    #[test]
    fn attempts_that_were_taken_away_do_not_count() {
        let mut job = job(2);
        let worker = ServerId::new("W1").unwrap();
        let run = |job: &mut Job, nth| {
            job.run(nth, &worker, Moment::at(Time::ZERO));
        };
        for nth in 1..=7 {
            run(&mut job, nth);
            assert_eq!(job.limit(), nth + 1, "both are left");
            job.spare(nth);
            job.state = State::Queued;
        }
        assert_eq!(job.stored(), StoredState::Open { attempt: 7, spared: 7 }, "it is the same after a restart");
        run(&mut job, 8);
        assert_eq!((job.limit(), job.counted(8)), (9, 1));
        job.state = State::Queued;
        run(&mut job, 9);
        assert_eq!((job.limit(), job.counted(9)), (9, 2), "the last one");
        assert_eq!(job.pause(Duration::from_secs(1), 9).as_secs(), 2, "the second failure");
    }

    #[test]
    fn pauses_double_up_to_five_minutes_and_begin_anew_with_a_round() {
        let job = job(20);
        let second = Duration::from_secs(1);
        let pauses: Vec<_> = [1, 2, 3, 9, 10, 20, 21].map(|nth| job.pause(second, nth).as_secs()).into();
        assert_eq!(pauses, [1, 2, 4, 256, 300, 300, 1]);
        assert_eq!(job.pause(Duration::ZERO, 5), Duration::ZERO);
    }

    #[test]
    fn only_attempts_that_can_have_been_begun_count() {
        let mut job = job(3);
        job.attempt = 1;
        assert!(job.may_have_begun(1) && !job.may_have_begun(2) && !job.may_have_begun(0));
        assert!(!job.may_resume(1), "it failed");
        job.resumable = true;
        assert!(job.may_resume(1) && !job.may_resume(2));
        job.restored = true;
        assert!(job.may_resume(3) && !job.may_resume(4) && job.may_have_begun(3) && !job.may_have_begun(4));
    }

    #[test]
    fn long_reasons_are_cut_at_characters() {
        let reason = clipped("ç".repeat(MAX_REASON));
        assert!(reason.len() <= MAX_REASON + '…'.len_utf8() && reason.ends_with("ç…"));
        assert_eq!(&*clipped("short".to_owned()), "short");
    }

    #[test]
    fn an_attempt_of_a_year_is_not_overdue_and_its_duration_is_stored() {
        let year = mutirao_wire::MAX_JOB_TIME;
        let begun = Moment::at(Time::ZERO);
        let mut long = job(1);
        long.timeout = micros(year);
        let mut restored = long.clone();
        assert_eq!(long.run(1, &ServerId::new("W1").unwrap(), begun), begun.after(year + MARGIN));
        long.end(End::new(JobStatus::Ok, None, None), 1, None, begun.after(year));
        let StoredState::Ended(stored) = long.stored() else { panic!("the job has ended") };
        restored.restore_end(*stored, JobStatus::Ok, begun.after(year));
        assert_eq!(restored.last_run(begun.after(year)), Some((begun, year)));
    }
}

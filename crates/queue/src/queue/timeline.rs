//! Answers TIMELINE requests, which list the start, end and worker of each attempt.
//!
//! Each job records its last attempt, and retained jobs are ordered by completion time, so a job that succeeds costs
//! nothing extra. Only superseded attempts, such as recalled ones, are kept in [`PastAttempts`], and they are not
//! persisted. An attempt may be listed twice, in which case its first end counts.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mutirao_state_machine::JobNumber;
use mutirao_wire::time::Time;
use mutirao_wire::timeline::{AttemptKind, AttemptState, TimelineAnswer, TimelineCursor, TimelineQuery};
use mutirao_wire::{JobStatus, MAX_LINE_BYTES, ServerId, quote};

use super::job::{Job, JobState};
use super::report::QueueReport;
use super::signed_time::SignedTime;
use super::state_machine::Queue;

/// How many attempts [`PastAttempts`] keeps.
const MAX_PAST_ATTEMPTS: usize = 10_000;

/// The maximum number of past jobs in a timeline that is not filtered by batch, so that a slow client can still catch
/// up.
const MAX_RECENT_JOBS: usize = 100_000;

/// The maximum number of jobs scanned per answer, so that filtering by batch does not stall the event loop.
const SCAN_LIMIT: usize = 10_000;

/// The size at which a page is full. The rest of the message is reserved for the final entry and the other fields.
const MAX_PAGE_BYTES: usize = MAX_LINE_BYTES - 4096;

/// An upper bound on the bytes for the keys, state and slot count of an [`AttemptKind`].
const KIND_BYTES: usize = 100;

/// When and where one attempt ran.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct AttemptSpan {
    kind: AttemptKind,
    /// The numeric suffix of the job's id.
    count: u64,
    attempt: u32,
    worker: ServerId,
    end: SignedTime,
    took: Duration,
}

/// The most recent superseded attempts, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct PastAttempts {
    spans: VecDeque<AttemptSpan>,
    /// The number of older attempts that have been evicted.
    dropped: u64,
}

/// A builder for one page of a TIMELINE answer.
struct TimelinePage<'a> {
    query: &'a TimelineQuery,
    name_of: &'a dyn Fn(&ServerId) -> Option<&'a str>,
    now: SignedTime,
    answer: TimelineAnswer,
    workers: BTreeMap<ServerId, u64>,
    kinds: BTreeMap<AttemptKind, u64>,
    bytes: usize,
}

impl TimelinePage<'_> {
    fn includes(&self, job: &Job) -> bool {
        self.query.batch.is_none() || job.options().is_some_and(|options| options.batch == self.query.batch)
    }

    /// Whether another attempt fits in the page. If not, sets the answer's `more` flag.
    fn has_space(&mut self) -> bool {
        self.answer.more |= self.bytes >= MAX_PAGE_BYTES;
        self.bytes < MAX_PAGE_BYTES
    }

    fn add(&mut self, span: AttemptSpan) {
        let AttemptSpan { kind, count, attempt, worker, end, took } = span;
        let answer = &mut self.answer;
        let worker = *self.workers.entry(worker.clone()).or_insert_with(|| {
            let name = quote((self.name_of)(&worker).unwrap_or_default(), 64);
            self.bytes += max_json_bytes(worker.tag()) + max_json_bytes(&name);
            answer.workers.push(worker.tag().to_owned());
            answer.names.push(name);
            answer.workers.len() as u64 - 1
        });
        let kind = self.kinds.get(&kind).copied().unwrap_or_else(|| {
            let names = [&kind.service, &kind.method].into_iter().chain(&kind.batch);
            let name_bytes: usize = names.map(|name| max_json_bytes(name.as_str())).sum();
            self.bytes += KIND_BYTES + max_json_bytes(&kind.stem) + name_bytes;
            let index = answer.kinds.len() as u64;
            self.kinds.insert(kind.clone(), index);
            answer.kinds.push(kind);
            index
        });
        let age = self.now.since(end);
        for number in [worker, kind, count, attempt.into(), age.as_millis() as u64, took.as_millis() as u64] {
            // Count the number's digits and a comma.
            self.bytes += number.checked_ilog10().unwrap_or(0) as usize + 2;
            answer.attempts.push(number);
        }
    }
}

/// An upper bound on the size of a string in a JSON list.
fn max_json_bytes(text: &str) -> usize {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_. ".contains(&byte);
    3 + text.bytes().map(|byte| if is_plain(byte) { 1 } else { 3 }).sum::<usize>()
}

impl Queue {
    /// Records a job's last attempt before it is superseded. `state` is the attempt's outcome.
    pub(super) fn record_span(&mut self, number: JobNumber, state: AttemptState, now: Time) {
        self.report_stopped(number);
        // Record nothing if the queue has no history. That is the case in the model checker, which would otherwise
        // treat queues with different pasts as different states.
        let job = self.table.get(number).filter(|_| self.completions.has_history());
        let Some(span) = job.and_then(|job| self.report().span(number, job, state, SignedTime::at(now))) else {
            return;
        };
        if self.past_attempts.spans.len() == MAX_PAST_ATTEMPTS {
            self.past_attempts.spans.pop_front();
            self.past_attempts.dropped += 1;
        }
        self.past_attempts.spans.push_back(span);
    }
}

impl QueueReport<'_> {
    /// The span of a job's last attempt. `None` if the job has not run, or if the worker or time is unknown.
    fn span(&self, number: JobNumber, job: &Job, state: AttemptState, now: SignedTime) -> Option<AttemptSpan> {
        let worker = match &job.state {
            JobState::Running(run) => &run.worker,
            // The master that holds a job's replica uses even attempt numbers. An odd-numbered attempt therefore ran on
            // the job's original master, and belongs in that master's timeline.
            JobState::Ended(_) if job.is_replica() && !job.attempt.is_multiple_of(2) => return None,
            JobState::Ended(end) => end.worker.as_ref()?,
            _ => return None,
        };
        let (started, took) = job.last_run(now)?;
        let id = self.ids.id(number);
        let (stem, count) = id.as_str().split_at(id.as_str().rfind('-')? + 1);
        let kind = AttemptKind {
            state,
            stem: stem.to_owned(),
            service: self.classes.service(job.class).clone(),
            method: self.classes.method(job.class).clone(),
            batch: job.options().and_then(|options| options.batch.clone()),
            slots: self.classes.needs(job.class).slots(),
        };
        let end = started.after(took);
        Some(AttemptSpan { kind, count: count.parse().ok()?, attempt: job.attempt, worker: worker.clone(), end, took })
    }

    /// Returns one page of attempts, which fits in a single message. `name_of` looks up a worker's name.
    pub fn timeline<'a>(
        &self,
        query: &'a TimelineQuery,
        name_of: &'a dyn Fn(&ServerId) -> Option<&'a str>,
        now: Time,
    ) -> TimelineAnswer {
        let answer = TimelineAnswer { clock: now.since(Time::ZERO), ..TimelineAnswer::default() };
        let now = SignedTime::at(now);
        let mut page =
            TimelinePage { query, name_of, now, answer, workers: BTreeMap::new(), kinds: BTreeMap::new(), bytes: 0 };
        // A restart resets the clock, so a cursor from an earlier boot starts again from the beginning.
        let boot = u64::from(self.ids.boot());
        let after = query.after.filter(|cursor| cursor.0[0] == boot);
        let [_, earlier, end, number] = after.map_or([boot, 0, i64::MIN.cast_unsigned(), 0], |cursor| cursor.0);
        page.answer.next = if query.running {
            TimelineCursor([boot, earlier, end, self.list_running(&mut page, JobNumber(number)).0])
        } else {
            let earlier = self.list_past_attempts(&mut page, earlier);
            let (end, number) = self.list_ended(&mut page, (SignedTime::from_bits(end), JobNumber(number)));
            TimelineCursor([boot, earlier, end.to_bits(), number.0])
        };
        page.answer.skipped &= after.is_some();
        page.answer
    }

    /// Adds the running jobs from this number onwards, and returns the next cursor position.
    fn list_running(&self, page: &mut TimelinePage<'_>, mut from: JobNumber) -> JobNumber {
        let running = self.table.iter_after(from.0.checked_sub(1).map(JobNumber), Some(JobStatus::Running));
        for (scanned, (number, job)) in running.enumerate() {
            page.answer.more |= scanned == SCAN_LIMIT;
            if page.answer.more || !page.has_space() {
                break;
            }
            if page.includes(job)
                && let Some(span) = self.span(number, job, AttemptState::Running, page.now)
            {
                page.add(span);
            }
            from = JobNumber(number.0.saturating_add(1));
        }
        from
    }

    /// Adds the superseded attempts, and returns the next cursor position. `from` indexes all attempts ever recorded,
    /// including dropped ones.
    fn list_past_attempts(&self, page: &mut TimelinePage<'_>, from: u64) -> u64 {
        let PastAttempts { spans, dropped } = &self.past_attempts;
        page.answer.skipped |= from < *dropped;
        let mut index = from.saturating_sub(*dropped).min(spans.len() as u64);
        while let Some(span) = spans.get(index as usize)
            && page.has_space()
        {
            if page.query.batch.is_none() || span.kind.batch == page.query.batch {
                page.add(span.clone());
            }
            index += 1;
        }
        dropped + index
    }

    /// Adds the last attempts of finished jobs in order of completion, as far as they are durable. Returns the next
    /// cursor position.
    fn list_ended(&self, page: &mut TimelinePage<'_>, mut from: (SignedTime, JobNumber)) -> (SignedTime, JobNumber) {
        let recent = self.retention.start_of_last(MAX_RECENT_JOBS).filter(|_| page.query.batch.is_none());
        if let Some(recent) = recent.filter(|recent| from < *recent) {
            page.answer.skipped = true;
            from = recent;
        }
        let ended = self.retention.ended_from(from, SCAN_LIMIT, page.query.batch.is_some());
        let had_more = page.answer.more;
        page.answer.more |= ended.len() == SCAN_LIMIT;
        for (end, number) in ended {
            // Stop before the current instant: a job with a lower number could still finish at this time, and the
            // cursor would skip it.
            if end >= page.now || !page.has_space() {
                break;
            }
            let job = self.table.get(number);
            // Stop at the first result that is not on disk yet. Writes complete in order, so later results are not on
            // disk either. A result that is only waiting for replication is listed.
            if job.is_some_and(|job| job.shown_status() != job.status() && (job.writes > 0 || job.postponed)) {
                page.answer.more = had_more;
                break;
            }
            if let Some(job) = job.filter(|job| page.includes(job)) {
                let state = if job.status() == Some(JobStatus::Ok) { AttemptState::Done } else { AttemptState::Failed };
                if let Some(span) = self.span(number, job, state, page.now) {
                    page.add(span);
                }
            }
            from = (end, JobNumber(number.0.saturating_add(1)));
        }
        from
    }
}

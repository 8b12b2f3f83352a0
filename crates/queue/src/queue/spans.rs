//! Answers TIMELINE: from when to when each attempt ran, and on which worker.
//!
//! A job knows its last attempt, and the kept jobs are sorted by their ends. So a job that succeeds costs nothing here.
//! Only the attempts that a job forgets, such as one that was recalled, are noted in [`Earlier`], and they are not
//! stored. An attempt may be listed twice. Its first end is the one that counts.

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::JobNumber;
use mutirao_wire::time::Time;
use mutirao_wire::timeline::{AttemptKind, AttemptState, TimelineAnswer, TimelineCursor, TimelineQuery};
use mutirao_wire::{JobStatus, MAX_LINE_BYTES, ServerId, quote};

use super::job::{Job, State};
use super::moment::Moment;
use super::state_machine::Queue;

/// How many attempts [`Earlier`] keeps.
const MAX_EARLIER: usize = 10_000;

/// A list without a batch goes back this many jobs at most, so that a slow viewer still sees the present.
const RECENT: usize = 100_000;

/// How many jobs one answer examines, so that the search for a batch does not hold up the event loop.
const LOOK_AT: usize = 10_000;

/// Bytes for the lists of an answer. The rest of the line is for the entry that fills it, and for the other fields.
const ROOM: usize = MAX_LINE_BYTES - 4096;

/// More bytes than the keys, the state and the number of an [`AttemptKind`] take.
const KIND_BYTES: usize = 100;

/// One attempt.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Span {
    kind: AttemptKind,
    /// The number at the end of the id of its job.
    count: u64,
    attempt: u32,
    worker: ServerId,
    end: Moment,
    took: Duration,
}

/// The latest attempts that their jobs no longer know, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Earlier {
    spans: VecDeque<Span>,
    /// How many older ones were dropped.
    dropped: u64,
}

/// An answer that is being filled.
struct Page<'a> {
    query: &'a TimelineQuery,
    name_of: &'a dyn Fn(&ServerId) -> Option<&'a str>,
    now: Moment,
    answer: TimelineAnswer,
    workers: SortedMap<ServerId, u64>,
    kinds: SortedMap<AttemptKind, u64>,
    bytes: usize,
}

impl Page<'_> {
    fn wants(&self, job: &Job) -> bool {
        self.query.batch.is_none() || job.options().is_some_and(|options| options.batch == self.query.batch)
    }

    /// Whether another attempt fits. If not, the answer says that there is more.
    fn has_room(&mut self) -> bool {
        self.answer.more |= self.bytes >= ROOM;
        self.bytes < ROOM
    }

    fn add(&mut self, span: Span) {
        let Span { kind, count, attempt, worker, end, took } = span;
        let answer = &mut self.answer;
        let worker = *self.workers.entry(worker.clone()).or_insert_with(|| {
            let name = quote((self.name_of)(&worker).unwrap_or_default(), 64);
            self.bytes += most_bytes(worker.tag()) + most_bytes(&name);
            answer.workers.push(worker.tag().to_owned());
            answer.names.push(name);
            answer.workers.len() as u64 - 1
        });
        let kind = self.kinds.get(&kind).copied().unwrap_or_else(|| {
            let names = [&kind.service, &kind.method].into_iter().chain(&kind.batch);
            let name_bytes: usize = names.map(|name| most_bytes(name.as_str())).sum();
            self.bytes += KIND_BYTES + most_bytes(&kind.stem) + name_bytes;
            let place = answer.kinds.len() as u64;
            self.kinds.insert(kind.clone(), place);
            answer.kinds.push(kind);
            place
        });
        let age = self.now.since(end);
        for number in [worker, kind, count, attempt.into(), age.as_millis() as u64, took.as_millis() as u64] {
            // Its digits and a comma.
            self.bytes += number.checked_ilog10().unwrap_or(0) as usize + 2;
            answer.attempts.push(number);
        }
    }
}

/// The most bytes that a text takes in a list of JSON.
fn most_bytes(text: &str) -> usize {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_. ".contains(&byte);
    3 + text.bytes().map(|byte| if is_plain(byte) { 1 } else { 3 }).sum::<usize>()
}

impl Queue {
    /// Notes the last attempt of a job that is about to forget it. `state`: what has become of it.
    pub(super) fn note_span(&mut self, number: JobNumber, state: AttemptState, now: Time) {
        // The model checker has no history. It would take queues with different pasts for different states.
        let job = self.table.get(number).filter(|_| self.ends.has_history());
        let Some(span) = job.and_then(|job| self.span(number, job, state, Moment::at(now))) else { return };
        if self.earlier.spans.len() == MAX_EARLIER {
            self.earlier.spans.pop_front();
            self.earlier.dropped += 1;
        }
        self.earlier.spans.push_back(span);
    }

    /// The last attempt of a job. `None` if it has had none, or if it is not known where and when that ran.
    fn span(&self, number: JobNumber, job: &Job, state: AttemptState, now: Moment) -> Option<Span> {
        let worker = match &job.state {
            State::Running(run) => &run.worker,
            // The first master of a copy has made that attempt, and lists it.
            State::Ended(_) if job.is_copy() && !job.attempt.is_multiple_of(2) => return None,
            State::Ended(end) => end.worker.as_ref()?,
            _ => return None,
        };
        let (begun, took) = job.last_run(now)?;
        let id = self.id(number);
        let (stem, count) = id.as_str().split_at(id.as_str().rfind('-')? + 1);
        let kind = AttemptKind {
            state,
            stem: stem.to_owned(),
            service: self.names.service(job.pair).clone(),
            method: self.names.method(job.pair).clone(),
            batch: job.options().and_then(|options| options.batch.clone()),
            slots: self.names.needs(job.pair).slots(),
        };
        let end = begun.after(took);
        Some(Span { kind, count: count.parse().ok()?, attempt: job.attempt, worker: worker.clone(), end, took })
    }

    /// A page of attempts that fits into a line. `name_of` gives the name of a worker.
    pub fn timeline<'a>(
        &self,
        query: &'a TimelineQuery,
        name_of: &'a dyn Fn(&ServerId) -> Option<&'a str>,
        now: Time,
    ) -> TimelineAnswer {
        let answer = TimelineAnswer { clock: now.since(Time::ZERO), ..TimelineAnswer::default() };
        let now = Moment::at(now);
        let mut page =
            Page { query, name_of, now, answer, workers: SortedMap::new(), kinds: SortedMap::new(), bytes: 0 };
        // A restart sets the clock back, so the list begins again.
        let boot = u64::from(self.boot());
        let after = query.after.filter(|cursor| cursor.0[0] == boot);
        let [_, earlier, end, number] = after.map_or([boot, 0, i64::MIN.cast_unsigned(), 0], |cursor| cursor.0);
        page.answer.next = if query.running {
            TimelineCursor([boot, earlier, end, self.list_running(&mut page, JobNumber(number)).0])
        } else {
            let earlier = self.list_earlier(&mut page, earlier);
            let (end, number) = self.list_ended(&mut page, (Moment::from_bits(end), JobNumber(number)));
            TimelineCursor([boot, earlier, end.to_bits(), number.0])
        };
        page.answer.skipped &= after.is_some();
        page.answer
    }

    /// Adds the running jobs from this number on. Returns where to continue, as the next two functions do.
    fn list_running(&self, page: &mut Page<'_>, mut from: JobNumber) -> JobNumber {
        let running = self.table.after(from.0.checked_sub(1).map(JobNumber), Some(JobStatus::Running));
        for (looked, (number, job)) in running.enumerate() {
            page.answer.more |= looked == LOOK_AT;
            if page.answer.more || !page.has_room() {
                break;
            }
            if page.wants(job)
                && let Some(span) = self.span(number, job, AttemptState::Running, page.now)
            {
                page.add(span);
            }
            from = JobNumber(number.0.saturating_add(1));
        }
        from
    }

    /// Adds the noted attempts. `from` counts all that were ever noted.
    fn list_earlier(&self, page: &mut Page<'_>, from: u64) -> u64 {
        let Earlier { spans, dropped } = &self.earlier;
        page.answer.skipped |= from < *dropped;
        let mut place = from.saturating_sub(*dropped).min(spans.len() as u64);
        while let Some(span) = spans.get(place as usize)
            && page.has_room()
        {
            if page.query.batch.is_none() || span.kind.batch == page.query.batch {
                page.add(span.clone());
            }
            place += 1;
        }
        dropped + place
    }

    /// Adds the last attempts of the kept jobs, in the order of their ends, as far as these are on the disk.
    fn list_ended(&self, page: &mut Page<'_>, mut from: (Moment, JobNumber)) -> (Moment, JobNumber) {
        let recent = self.retention.start_of_last(RECENT).filter(|_| page.query.batch.is_none());
        if let Some(recent) = recent.filter(|recent| from < *recent) {
            page.answer.skipped = true;
            from = recent;
        }
        let ended = self.retention.ended_from(from, LOOK_AT, page.query.batch.is_some());
        let had_more = page.answer.more;
        page.answer.more |= ended.len() == LOOK_AT;
        for (end, number) in ended {
            // A job with a lower number may still end in the present moment, and the cursor would have passed it.
            if end >= page.now || !page.has_room() {
                break;
            }
            let job = self.table.get(number);
            // The disk writes in order, so the later ends are not stored either. A missing copy holds up nothing here.
            if job.is_some_and(|job| job.shown() != job.status() && (job.writes > 0 || job.postponed)) {
                page.answer.more = had_more;
                break;
            }
            if let Some(job) = job.filter(|job| page.wants(job)) {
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

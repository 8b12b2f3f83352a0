//! Decides what an event hook reports, and when. It has no clock and does no I/O.
//!
//! It compares the current state of each *subject* (a machine, its disk or GPUs, or a batch) with what was last
//! reported about it. Nothing is queued, so a change that is undone in time is never reported, and the last state
//! always is. Three rules delay a report:
//!
//! - A change must last for a while, so that restarts and upgrades go unnoticed.
//! - A subject that keeps having problems waits longer each time.
//! - Each kind of event waits longer when it is frequent. One delivery then has all the subjects that are waiting.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mutirao_store::hook::{StoredSubject, Topic};
use mutirao_wire::gpus::Gpu;
use mutirao_wire::gpus::is_unmeasured;
use mutirao_wire::text::bytes_text;
use mutirao_wire::time::{Backoff, Time};
use mutirao_wire::{BatchView, EventKind};
use serde_json::{Value, json};

const MINUTE: Duration = Duration::from_secs(60);

/// How long a change must last. A machine that has stopped on purpose, and any machine after this master's own start,
/// gets the time for a restart.
const SETTLE_TIME: Duration = Duration::from_secs(10);
const RESTART_TIME: Duration = Duration::from_secs(30);

/// The same for a batch, whose client may add or retry jobs at once.
const BATCH_SETTLE_TIME: Duration = Duration::from_secs(1);

/// Subjects that are due this soon join a delivery. The workers of one machine do not time out at the same instant.
const JOIN_WINDOW: Duration = Duration::from_secs(3);

/// The pauses between the problems of one subject, and between the deliveries of one kind.
const SUBJECT_PAUSES: Backoff = Backoff::new(MINUTE, Duration::from_secs(3600));
const KIND_PAUSES: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(600));

/// The pauses after a failed command. The attempts are limited, because a command may fail after it has done its work.
const RETRY_PAUSES: Backoff = Backoff::new(MINUTE, Duration::from_secs(3600));
const MAX_ATTEMPTS: u32 = 6;

/// Above this many subjects, the problems that were reported are forgotten.
const MAX_SUBJECTS: usize = 20_000;

/// A machine that is in contact with the master.
pub(super) struct Machine {
    pub(super) topic: Topic,
    pub(super) id: String,
    /// `None` for a lent worker, which is watched only if it was seen here before.
    pub(super) name: Option<String>,
}

/// The state of a master at one moment.
#[derive(Default)]
pub(super) struct Observation {
    pub(super) present: Vec<Machine>,
    /// The ids of the machines that have said goodbye since the last observation.
    pub(super) left: Vec<String>,
    /// The ids of the machines that nobody should miss.
    pub(super) excused: Vec<String>,
    /// The id and name of each node that reports on its disk, with the free bytes if that is nearly full.
    pub(super) disks: Vec<(String, String, Option<u64>)>,
    /// The id and name of each worker, with its GPUs.
    pub(super) gpus: Vec<(String, String, Vec<Gpu>)>,
    pub(super) batches: Vec<BatchView>,
}

type SubjectKey = (Topic, String);

#[derive(Default)]
struct Subject {
    name: String,
    /// Whether the last report was a problem.
    has_problem: bool,
    /// Whether the machine has said goodbye since it was last present.
    has_left: bool,
    /// The report that is owed, and the time from which it may be delivered.
    pending: Option<(Time, Report)>,
    problems: Pacer,
}

#[derive(Clone, PartialEq)]
struct Report {
    kind: &'static str,
    is_problem: bool,
    /// An entry of `SUBJECTS`.
    json: Value,
}

/// Spaces out occurrences. The pauses start afresh after a quiet time of twice the longest.
#[derive(Default)]
struct Pacer {
    count: u32,
    ready_at: Time,
}

impl Pacer {
    fn record(&mut self, pauses: Backoff, now: Time) {
        if now.since(self.ready_at) >= 2 * pauses.longest {
            self.count = 0;
        }
        self.ready_at = now + pauses.delay(self.count);
        self.count = self.count.saturating_add(1);
    }
}

#[derive(Default)]
struct KindState {
    deliveries: Pacer,
    failures: u32,
}

/// The counters of a batch at one moment. Comparing two tallies shows whether a job has ended in between, even if the
/// batch was never seen running.
#[derive(Clone, Copy)]
struct BatchTally {
    /// The finished jobs, including the expired ones.
    ended: u64,
    expired: u64,
    /// The successful jobs and the duration of all, which a retry changes.
    outcome: (u64, Duration),
}

impl BatchTally {
    fn of(BatchView { counts, gaps, work, .. }: &BatchView) -> BatchTally {
        let ended = counts.ok + counts.nok + counts.cancelled + counts.buried + gaps.expired;
        BatchTally { ended, expired: gaps.expired, outcome: (counts.ok, *work) }
    }

    fn has_advanced(self, before: BatchTally) -> bool {
        let has_same_jobs = (self.ended, self.expired) == (before.ended, before.expired);
        self.ended > before.ended || has_same_jobs && self.outcome != before.outcome
    }
}

pub(super) struct HookPolicy {
    started_at: Time,
    subjects: BTreeMap<SubjectKey, Subject>,
    /// The batches of the last observation. `None` before the first, whose finished batches are old news.
    tallies: Option<BTreeMap<String, BatchTally>>,
    kinds: BTreeMap<&'static str, KindState>,
    /// The reports that the running command has got.
    delivering: Vec<(SubjectKey, Report)>,
}

impl HookPolicy {
    pub(super) fn new(stored: Vec<StoredSubject>, now: Time) -> HookPolicy {
        let restore = |StoredSubject { topic, id, name, has_problem }| {
            ((topic, id), Subject { name, has_problem, ..Subject::default() })
        };
        let subjects = stored.into_iter().map(restore).collect();
        HookPolicy { started_at: now, subjects, tallies: None, kinds: BTreeMap::new(), delivering: Vec::new() }
    }

    pub(super) fn to_store(&self) -> Vec<StoredSubject> {
        let store = |((topic, id), subject): (&SubjectKey, &Subject)| StoredSubject {
            topic: *topic,
            id: id.clone(),
            name: subject.name.clone(),
            has_problem: subject.has_problem,
        };
        self.subjects.iter().map(store).collect()
    }

    /// The ids of the machines that are watched.
    pub(super) fn machines(&self) -> impl Iterator<Item = &str> {
        self.subjects.keys().filter(|(topic, _)| is_machine(*topic)).map(|(_, id)| id.as_str())
    }

    pub(super) fn observe(&mut self, seen: Observation, now: Time) {
        self.observe_machines(seen.present, &seen.left, now);
        for (id, name, free) in seen.disks {
            let (kind, detail) = match free {
                Some(free) => ("DISK_LOW", format!("the disk of {name} is nearly full ({} free)", bytes_text(free))),
                None => ("DISK_WELL", format!("the disk of {name} has enough space again")),
            };
            let json = json!({"NAME": name, "SERVER_ID": id, "DETAIL": detail, "FREE_BYTES": free});
            let subject = self.subjects.entry((Topic::Disk, id)).or_default();
            subject.name = name;
            subject.update(Report { kind, is_problem: free.is_some(), json }, now + SETTLE_TIME);
        }
        self.observe_gpus(seen.gpus, now);
        self.observe_batches(&seen.batches, now);
        let excused = BTreeSet::from_iter(seen.excused);
        let is_full = self.subjects.len() > MAX_SUBJECTS;
        self.subjects.retain(|(topic, id), subject| match topic {
            Topic::Batch => true,
            _ if is_full && subject.pending.is_none() => false,
            Topic::Disk | Topic::Gpus => subject.pending.is_some() || subject.has_problem || subject.problems.count > 0,
            Topic::Master | Topic::Worker => !excused.contains(id),
        });
    }

    fn observe_gpus(&mut self, workers: Vec<(String, String, Vec<Gpu>)>, now: Time) {
        for (id, name, mut gpus) in workers {
            gpus.retain(|gpu| !gpu.is_forgotten);
            // A worker that has just started does not show that its GPUs work again.
            if gpus.is_empty() || gpus.iter().any(|gpu| gpu.fault.as_deref().is_some_and(is_unmeasured)) {
                continue;
            }
            let faults = (0..).zip(&gpus).filter_map(|(unit, gpu)| Some((gpu.index.unwrap_or(unit), gpu.problem()?)));
            let (failed, faults): (Vec<u32>, Vec<&str>) = faults.unzip();
            let (kind, detail) = match faults.first() {
                Some(why) => {
                    ("GPU_FAILED", format!("{name} cannot use {} of {} GPUs: {why}", failed.len(), gpus.len()))
                }
                None => ("GPU_WELL", format!("{name} has no failed GPU any more")),
            };
            let json = json!({"NAME": name, "SERVER_ID": id, "DETAIL": detail, "GPUS": failed});
            let subject = self.subjects.entry((Topic::Gpus, id)).or_default();
            subject.name = name;
            subject.update(Report { kind, is_problem: !failed.is_empty(), json }, now + SETTLE_TIME);
        }
    }

    fn observe_machines(&mut self, present: Vec<Machine>, left: &[String], now: Time) {
        let present_ids = BTreeSet::from_iter(present.iter().map(|machine| machine.id.clone()));
        for Machine { topic, id, name } in present {
            let Some(name) = name else { continue };
            let key = (topic, id);
            if !self.subjects.contains_key(&key) {
                // A node that has lost its state returns with its name, but with a new id.
                let mut absent = self.subjects.iter().filter(|((_, id), _)| !present_ids.contains(id));
                let former = absent.find(|(other, subject)| other.0 == topic && subject.name == name);
                let former = former.map(|(other, _)| other.clone()).and_then(|other| self.subjects.remove(&other));
                self.subjects.insert(key.clone(), former.unwrap_or_default());
            }
            self.subjects.entry(key).or_default().name = name;
        }
        for ((topic, id), subject) in self.subjects.iter_mut().filter(|((topic, _), _)| is_machine(*topic)) {
            let is_present = present_ids.contains(id);
            subject.has_left = !is_present && (subject.has_left || left.contains(id));
            let (of_worker, of_master, what) = match (is_present, subject.has_left) {
                (true, _) => (EventKind::WorkerJoined, EventKind::PeerAlive, "is back"),
                (false, true) => (EventKind::WorkerLeft, EventKind::PeerLeft, "was shut down"),
                (false, false) => (EventKind::WorkerLost, EventKind::PeerTimeout, "does not answer"),
            };
            let (kind, role) = if *topic == Topic::Worker { (of_worker, "worker") } else { (of_master, "master") };
            let name = &subject.name;
            let json = json!({"NAME": name, "SERVER_ID": id, "DETAIL": format!("{role} {name} {what}")});
            let due = match (is_present, subject.has_left) {
                (true, _) => now + SETTLE_TIME,
                (false, true) => now + RESTART_TIME,
                (false, false) => (now + SETTLE_TIME).max(self.started_at + RESTART_TIME),
            };
            subject.update(Report { kind: kind.as_str(), is_problem: !is_present, json }, due);
        }
    }

    /// A batch is a subject from the time that it is seen to have work until its end is reported.
    fn observe_batches(&mut self, batches: &[BatchView], now: Time) {
        let mut tallies = BTreeMap::new();
        for batch in batches {
            let BatchView { name, counts, gaps, .. } = batch;
            let tally = BatchTally::of(batch);
            let is_finished =
                counts.delayed + counts.queued + counts.running == 0 && tally.ended > 0 && !gaps.is_growing();
            let is_news = |earlier: &BTreeMap<String, BatchTally>| {
                earlier.get(name.as_str()).is_none_or(|before| tally.has_advanced(*before))
            };
            let key = (Topic::Batch, name.to_string());
            if !is_finished {
                self.subjects.entry(key).or_default().pending = None;
            } else if self.tallies.as_ref().is_some_and(is_news) || self.subjects.contains_key(&key) {
                self.subjects.entry(key).or_default().owe(batch_report(batch), now + BATCH_SETTLE_TIME);
            }
            tallies.insert(name.to_string(), tally);
        }
        self.subjects
            .retain(|(topic, id), it| *topic != Topic::Batch || it.pending.is_some() || tallies.contains_key(id));
        self.tallies = Some(tallies);
    }

    /// Begins a delivery if one is due and none is running. Returns the event's kind and its subjects, problems first.
    pub(super) fn next_delivery(&mut self, now: Time) -> Option<(&'static str, Vec<Value>)> {
        if !self.delivering.is_empty() {
            return None;
        }
        let pending = || self.subjects.iter().filter_map(|(key, subject)| Some((key, subject.pending.as_ref()?)));
        let ready_at = |kind: &'static str| self.kinds.get(&kind).map_or(Time::ZERO, |it| it.deliveries.ready_at);
        let (due, kind) = pending().map(|(_, (due, it))| (ready_at(it.kind).max(*due), it.kind)).min()?;
        if due > now {
            return None;
        }
        let joining = pending().filter(|(_, (due, report))| report.kind == kind && *due <= now + JOIN_WINDOW);
        self.delivering = joining.map(|(key, (_, report))| (key.clone(), report.clone())).collect();
        self.delivering.sort_by_key(|(_, report)| !report.is_problem);
        Some((kind, self.delivering.iter().map(|(_, report)| report.json.clone()).collect()))
    }

    /// Ends the delivery. Returns the delay if it will be tried again. Call [`HookPolicy::observe`] before the next one.
    pub(super) fn finish_delivery(&mut self, has_succeeded: bool, now: Time) -> Option<Duration> {
        let delivered = std::mem::take(&mut self.delivering);
        let kind = self.kinds.entry(delivered.first()?.1.kind).or_default();
        kind.deliveries.record(KIND_PAUSES, now);
        if !has_succeeded && kind.failures + 1 < MAX_ATTEMPTS {
            kind.deliveries.ready_at = kind.deliveries.ready_at.max(now + RETRY_PAUSES.delay(kind.failures));
            kind.failures += 1;
            return Some(kind.deliveries.ready_at.since(now));
        }
        kind.failures = 0;
        for (key, report) in delivered {
            let Some(subject) = self.subjects.get_mut(&key) else { continue };
            if key.0 != Topic::Batch {
                subject.pending = None;
                subject.has_problem = report.is_problem;
                if report.is_problem {
                    subject.problems.record(SUBJECT_PAUSES, now);
                }
            } else if subject.pending.as_ref().is_some_and(|(_, pending)| *pending == report) {
                self.subjects.remove(&key);
            }
        }
        None
    }
}

impl Subject {
    /// Records the current state of a machine or disk. If that is news, it is reported at `due`.
    fn update(&mut self, report: Report, due: Time) {
        match (self.has_problem, report.is_problem) {
            (false, true) => self.owe(report, due.max(self.problems.ready_at)),
            (true, false) => self.owe(report, due),
            _ => self.pending = None,
        }
    }

    /// Sets the pending report. One that replaces another keeps its time.
    fn owe(&mut self, report: Report, due: Time) {
        self.pending = Some((self.pending.as_ref().map_or(due, |(earlier, _)| *earlier), report));
    }
}

fn is_machine(topic: Topic) -> bool {
    matches!(topic, Topic::Master | Topic::Worker)
}

fn batch_report(BatchView { name, counts, gaps, owners, .. }: &BatchView) -> Report {
    let ok = counts.ok + gaps.expired_ok;
    let failed = counts.nok + counts.buried + gaps.expired.saturating_sub(gaps.expired_ok);
    let cancelled = counts.cancelled;
    let mut detail = format!("batch {name}");
    if !owners.is_empty() {
        detail += &format!(" of {}", owners.join(", "));
    }
    detail += &format!(" has finished: {ok} OK, {failed} failed");
    if cancelled > 0 {
        detail += &format!(", {cancelled} cancelled");
    }
    let is_partial = !gaps.open.is_empty() || !gaps.elsewhere.is_empty();
    if !gaps.open.is_empty() {
        detail += " (its submission was interrupted)";
    } else if is_partial {
        detail += " (other masters have jobs of it too)";
    }
    let json = json!({
        "NAME": name.as_str(), "DETAIL": detail, "OWNERS": owners, "OK": ok, "FAILED": failed, "CANCELLED": cancelled,
        "PARTIAL": is_partial,
    });
    Report { kind: "BATCH_ENDED", is_problem: failed > 0, json }
}

#[cfg(test)]
mod tests;

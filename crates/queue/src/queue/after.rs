//! Holds a job with `AFTER` until its predecessors have ended OK, and that is durable.
//!
//! Jobs that name the same predecessors share a *gate*. Whenever such a job would become QUEUED while its gate is shut,
//! it is *held* instead: it counts as DELAYED. Nothing about that is stored, because it follows from the jobs. The
//! state of a batch is read from its counts, so the end of a predecessor costs the same however many jobs wait for it.
//!
//! ```text
//!   held ──┬── all predecessors are OK, and no batch among them is still being submitted: QUEUED
//!          ├── one is NOK or BURIED: it stays held, because that one may be kicked
//!          └── one is CANCELLED: CANCELLED
//! ```
//!
//! A job stays at its gate until it is OK, CANCELLED or forgotten. For so long its predecessors are kept, because each
//! attempt needs their outputs. [`Queue::open_gates`] must follow each input.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::JobNumber;
use mutirao_wire::time::Time;
use mutirao_wire::{
    After, BatchName, ErrorAnswer, ErrorCode, JobId, JobOptions, JobStatus, JobTask, JobView, Json, MAX_JSON_BYTES,
    OPEN_PREFIX, ServiceName, Submit, WAITS_FOR_OTHERS, WAITS_FOR_RETRY,
};

use super::job::{End, Job, State};
use super::moment::Moment;
use super::past::Cause;
use super::state_machine::{Queue, refusal};

/// How many jobs and batches are examined to explain why a job is held.
const EXPLAINED: usize = 100;

/// The names in `AFTER`, which identify a gate.
type Key = Arc<[ServiceName]>;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Gate {
    /// The job for which it was made.
    first: JobId,
    /// The jobs that may still run.
    jobs: BTreeSet<JobNumber>,
    /// The held ones among them, each after the number of predecessors that it expects.
    held: BTreeSet<(u64, JobNumber)>,
}

/// A job or batch that gates name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Awaited {
    gates: SortedSet<Key>,
    /// Its jobs that are NOK or BURIED.
    failed: BTreeSet<JobNumber>,
    /// Its jobs that would have been forgotten by now.
    kept: Vec<JobNumber>,
}

/// The queue's tables for jobs with `AFTER`. They grow with the number of these jobs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Gates {
    gates: BTreeMap<Key, Gate>,
    awaited: BTreeMap<ServiceName, Awaited>,
    /// For each batch, how many of its jobs are at each gate.
    by_batch: SortedMap<BatchName, SortedMap<Key, u64>>,
    /// The batches that are still being submitted.
    open: SortedSet<ServiceName>,
    /// The awaited names that [`Queue::open_gates`] must look at.
    changed: SortedSet<ServiceName>,
    /// While jobs are being restored, a batch may look complete although it is not.
    pub(super) is_restoring: bool,
}

/// How far some predecessors have come.
#[derive(Default)]
struct Standing {
    jobs: u64,
    ok: u64,
    is_cancelled: bool,
    /// An end is not durable yet, more jobs may follow, or a name stands for no job here.
    is_incomplete: bool,
}

impl Standing {
    fn is_done(&self) -> bool {
        !self.is_incomplete && self.ok == self.jobs
    }
}

/// A job whose outputs another one gets.
pub struct Predecessor {
    /// The name in `AFTER` that stands for it.
    pub name: ServiceName,
    /// The job with its service and method.
    pub job: JobView,
    pub params: Option<Json>,
    pub row: Option<Json>,
    pub files: Option<ServiceName>,
}

impl Job {
    #[inline]
    pub(super) fn after(&self) -> Option<&After> {
        self.options()?.after.as_deref()
    }

    fn batch(&self) -> Option<&ServiceName> {
        self.options()?.batch.as_ref()
    }

    fn has_failed(&self) -> bool {
        matches!(self.status(), Some(JobStatus::Nok | JobStatus::Buried))
    }
}

/// The name of a batch as its owner knows it. That of a user is stored behind the user's name and `__`.
fn shown<'n>(name: &'n ServiceName, owner: Option<&str>) -> &'n str {
    owner.and_then(|owner| name.as_str().strip_prefix(owner)?.strip_prefix("__")).unwrap_or(name.as_str())
}

impl Queue {
    /// The job that a name in `AFTER` stands for, whether it is kept or not. `None`: it stands for a batch.
    fn named_job(&self, name: &ServiceName) -> Option<JobNumber> {
        self.ids.place(&JobId::new(name.as_str())?)
    }

    /// The names by which a job can be awaited: its id, and its batch.
    fn names_for(&self, number: JobNumber) -> impl Iterator<Item = ServiceName> + use<> {
        let batch = self.table.get(number).and_then(Job::batch).filter(|batch| self.named_job(batch).is_none());
        ServiceName::new(self.id(number).as_str()).into_iter().chain(batch.cloned())
    }

    /// The accepted jobs that a name stands for, in order. For a batch, it visits all jobs with this status.
    fn members(&self, name: &ServiceName, status: JobStatus) -> Vec<JobNumber> {
        if let Some(number) = self.named_job(name) {
            return self
                .table
                .get(number)
                .filter(|job| job.status() == Some(status))
                .map(|_| number)
                .into_iter()
                .collect();
        }
        let jobs = self.table.after(None, Some(status));
        jobs.filter(|(_, job)| job.batch() == Some(name)).map(|(number, _)| number).collect()
    }

    fn standing(&self, names: &[ServiceName]) -> Standing {
        let mut all = Standing::default();
        for name in names {
            let before = all.jobs;
            if let Some(number) = self.named_job(name) {
                let job = self.table.get(number);
                let status = job.and_then(Job::status);
                let is_stored = job.is_some_and(Job::is_settled);
                all.jobs += u64::from(job.is_some());
                all.ok += u64::from(status == Some(JobStatus::Ok));
                all.is_cancelled |= status == Some(JobStatus::Cancelled) && is_stored;
                all.is_incomplete |= !is_stored;
            } else if let Some(row) = self.table.subtotals.batches.get(name) {
                let counts = row.listed();
                all.jobs += row.jobs.iter().sum::<u64>();
                all.ok += row.jobs[JobStatus::Ok as usize];
                let has_unstored_ok = counts.ok != row.jobs[JobStatus::Ok as usize];
                all.is_cancelled |= counts.cancelled > 0;
                all.is_incomplete |= has_unstored_ok || self.after.open.contains(name);
            }
            all.is_incomplete |= all.jobs == before;
        }
        all
    }

    /// These names, then those that their jobs wait for, and so on. It stops when it has `most` of them.
    fn upstream<'q>(&'q self, names: &'q [ServiceName], most: usize) -> Vec<&'q ServiceName> {
        let mut found = Vec::from_iter(names);
        let mut seen = BTreeSet::from_iter(names);
        let mut next = 0;
        while let Some(name) = found.get(next).copied().filter(|_| found.len() < most) {
            next += 1;
            let job = self.named_job(name).and_then(|number| self.table.get(number));
            let of_job = job.filter(|job| job.status() != Some(JobStatus::Ok)).and_then(Job::after);
            let of_batch =
                self.after.by_batch.get(name).into_iter().flat_map(SortedMap::keys).flat_map(|key| key.iter());
            let awaited = of_job.into_iter().flat_map(|after| &after.names).chain(of_batch);
            found.extend(awaited.take(most).filter(|name| seen.insert(*name)));
        }
        found
    }

    /// Checks the `AFTER` of a new job, and completes its options. After an error, the job is refused.
    pub(super) fn prepare_after(&self, submit: &Submit, options: &mut JobOptions) -> Result<(), ErrorAnswer> {
        let Some(after) = &mut options.after else { return Ok(()) };
        let owner = options.owner.as_deref();
        let refuse = |code, detail: String| {
            Err(ErrorAnswer { retry: false, ..refusal(JobTask::Submit, code, detail + "; nothing was accepted") })
        };
        let row = options.row.as_ref().map_or(0, |row| row.as_str().len());
        if submit.params.as_str().len() + row + after.size() > MAX_JSON_BYTES {
            return refuse(ErrorCode::BadField, format!("`PARAMS` and `AFTER` have more than {MAX_JSON_BYTES} bytes"));
        }
        for name in &after.names {
            let standing = self.standing(std::slice::from_ref(name));
            let text = shown(name, owner);
            if standing.jobs == 0 && !self.after.open.contains(name) {
                let detail = "which is no job or batch here; it may be another master's, or forgotten";
                return refuse(ErrorCode::NotFound, format!("`AFTER` names `{text}`, {detail}"));
            }
            if standing.is_cancelled {
                return refuse(
                    ErrorCode::WrongState,
                    format!("the job could never start: {}", self.cancelled(name, owner)),
                );
            }
        }
        // Nothing waits for the id of a new job yet, so a circle can only lead through its batch.
        if let Some(batch) = &options.batch
            && (after.names.contains(batch)
                || self.after.awaited.contains_key(batch) && self.upstream(&after.names, usize::MAX).contains(&batch))
        {
            let batch = shown(batch, owner);
            let detail = format!("the job would wait for its own batch `{batch}`, directly or through other jobs");
            return refuse(ErrorCode::BadField, detail + "; give it another batch");
        }
        after.jobs = self.standing(&after.names).jobs;
        // The job gets a directory, and what it writes there needs a set.
        options.files = options.files.take().or_else(|| ServiceName::new(format!("_{}", self.id(self.next))));
        Ok(())
    }

    /// Says that a name stands for a cancelled job.
    fn cancelled(&self, name: &ServiceName, owner: Option<&str>) -> String {
        match self.named_job(name) {
            Some(_) => format!("it waits for job {name}, which was cancelled"),
            None => format!("it waits for batch `{}`, of which a job was cancelled", shown(name, owner)),
        }
    }

    /// Puts a job that has just entered the table at its gate, if it has `AFTER`.
    pub(super) fn join_gate(&mut self, number: JobNumber) {
        let Some((job, after)) = self.table.get(number).and_then(|job| Some((job, job.after()?))) else { return };
        let known = self.after.gates.get_key_value(&*after.names).map(|(key, _)| Arc::clone(key));
        let key = known.unwrap_or_else(|| after.names.as_slice().into());
        for name in key.iter() {
            if !self.after.awaited.contains_key(name) {
                let failed = [JobStatus::Nok, JobStatus::Buried].into_iter().flat_map(|it| self.members(name, it));
                self.after.awaited.insert(name.clone(), Awaited { failed: failed.collect(), ..Awaited::default() });
            }
            self.after.awaited.entry(name.clone()).and_modify(|awaited| _ = awaited.gates.insert(Arc::clone(&key)));
        }
        if let Some(batch) = job.batch() {
            *self.after.by_batch.entry(batch.clone()).or_default().entry(Arc::clone(&key)).or_default() += 1;
        }
        let new = Gate { first: self.id(number), jobs: BTreeSet::new(), held: BTreeSet::new() };
        self.after.gates.entry(key).or_insert(new).jobs.insert(number);
    }

    /// Notes that the state of a job has become durable, or that the job is about to be removed.
    #[inline]
    pub(super) fn tell_gates(&mut self, number: JobNumber, is_removed: bool) {
        if !self.after.is_in_use() {
            return;
        }
        let Some(job) = self.table.get(number) else { return };
        for name in self.names_for(number) {
            let Some(awaited) = self.after.awaited.get_mut(&name) else { continue };
            match job.has_failed() && !is_removed {
                true => awaited.failed.insert(number),
                false => awaited.failed.remove(&number),
            };
            self.after.changed.insert(name);
        }
        if is_removed || matches!(job.status(), Some(JobStatus::Ok | JobStatus::Cancelled)) {
            self.after.leave(number, job);
        }
    }

    /// Holds a job that is about to enter its lane, unless its predecessors are done.
    pub(super) fn hold_at_gate(&mut self, number: JobNumber) {
        let Some(after) = self.table.get(number).filter(|job| job.state == State::Queued).and_then(Job::after) else {
            return;
        };
        let standing = self.standing(&after.names);
        if self.after.is_restoring || standing.is_cancelled {
            self.after.changed.extend(after.names.iter().cloned());
        } else if standing.is_done() && standing.jobs >= after.jobs {
            return;
        }
        let Some(gate) = self.after.gates.get_mut(&*after.names) else { return };
        gate.held.insert((after.jobs, number));
        self.table.change(number, |job| {
            job.state = State::Delayed;
            job.since = Moment::at(Time::FAR);
            job.cause = Cause::After;
        });
    }

    /// Ends the hold on a job that leaves the agenda, if it is held.
    pub(super) fn take_from_gate(&mut self, number: JobNumber) {
        let Some(after) = self.table.get(number).and_then(Job::after) else { return };
        if self.after.gates.get_mut(&*after.names).is_some_and(|gate| gate.held.remove(&(after.jobs, number))) {
            self.table.change_writes(number, |job| job.since = job.accepted);
        }
    }

    pub(super) fn is_held_at_gate(&self, number: JobNumber) -> bool {
        let is_held = |after: &After| Some(self.after.gates.get(&*after.names)?.held.contains(&(after.jobs, number)));
        self.table.get(number).and_then(Job::after).and_then(is_held).unwrap_or(false)
    }

    /// Sets which batches are still being submitted.
    pub fn set_open_batches(&mut self, open: impl Iterator<Item = ServiceName>) {
        let before = std::mem::replace(&mut self.after.open, open.collect());
        self.after.changed.extend(before.difference(&self.after.open).cloned());
    }

    /// Releases or cancels the jobs whose predecessors have ended. Returns whether a job may be waiting for a worker
    /// now.
    #[inline]
    pub fn open_gates(&mut self, now: Time) -> bool {
        self.after.is_restoring = false;
        let has_changed = !self.after.changed.is_empty();
        while let Some(name) = self.after.changed.pop_first() {
            self.review_gates_of(&name, now);
        }
        has_changed
    }

    fn review_gates_of(&mut self, name: &ServiceName, now: Time) {
        let Some(awaited) = self.after.awaited.get(name) else { return };
        if awaited.gates.is_empty() {
            for number in self.after.awaited.remove(name).unwrap_or_default().kept {
                if self.retention.unpin(number) {
                    self.admit(number);
                    // They are due already, and after a tick nothing may be.
                    self.retention.rest(now + Duration::from_millis(1));
                }
            }
            return;
        }
        let own = self.standing(std::slice::from_ref(name));
        if !own.is_done() && !own.is_cancelled {
            return;
        }
        for key in awaited.gates.clone() {
            let all = self.standing(&key);
            let Some(gate) = self.after.gates.get(&key).filter(|_| own.is_cancelled || all.is_done()) else { continue };
            let due = gate.held.iter().take_while(|(expected, _)| own.is_cancelled || *expected <= all.jobs);
            for (_, number) in Vec::from_iter(due.copied()) {
                if let Some(job) = self.table.get(number).filter(|_| own.is_cancelled) {
                    let why = Some(self.cancelled(name, job.owner()).into());
                    self.end(number, End::new(JobStatus::Cancelled, None, None), job.attempt, why, None, now);
                } else {
                    self.withdraw(number);
                    self.table.change(number, |job| {
                        job.state = State::Queued;
                        job.since = Moment::at(now);
                    });
                    self.admit(number);
                }
            }
        }
    }

    /// Takes an ended job out of the retention if it is a predecessor of one that may still run. Returns whether it is.
    #[inline]
    pub(super) fn keep_if_awaited(&mut self, number: JobNumber) -> bool {
        if !self.after.is_in_use() {
            return false;
        }
        let Some(name) = self.names_for(number).find(|name| self.after.awaited.contains_key(name)) else {
            return false;
        };
        self.withdraw(number);
        self.retention.pin(number);
        self.after.awaited.entry(name).and_modify(|awaited| awaited.kept.push(number));
        true
    }

    /// Why a job is held. `None` if it is not.
    pub(super) fn why_held(&self, number: JobNumber) -> Option<String> {
        let job = self.table.get(number).filter(|_| self.is_held_at_gate(number))?;
        let names = &job.after()?.names;
        // The failure may be several steps earlier in a pipeline.
        if let Some(failure) = self.upstream(names, EXPLAINED).into_iter().find_map(|name| self.failure_in(name)) {
            return Some(format!("{WAITS_FOR_RETRY}{failure}"));
        }
        let standings = names.iter().map(|name| (name, self.standing(std::slice::from_ref(name))));
        let Some((name, standing)) = standings.into_iter().find(|(_, standing)| !standing.is_done()) else {
            return Some(format!(
                "{WAITS_FOR_OTHERS}this master has only some of them; cancel it if the others are lost"
            ));
        };
        let text = shown(name, job.owner());
        let state = if self.after.open.contains(name) {
            format!(
                "batch `{text}` is still being submitted; if that was interrupted, run its command again, or declare \
                 the batch complete with `node value rm {OPEN_PREFIX}{text}`"
            )
        } else if standing.jobs == 0 {
            format!("this master has no job or batch `{text}`; cancel it if that is lost")
        } else if self.named_job(name).is_some() {
            format!("job {name} has not ended")
        } else {
            format!("{} of the {} jobs of batch `{text}` are OK", standing.ok, standing.jobs)
        };
        Some(format!("{WAITS_FOR_OTHERS}{state}"))
    }

    /// Names a failed job of an awaited name, and says how to go on.
    fn failure_in(&self, name: &ServiceName) -> Option<String> {
        let failed = &self.after.awaited.get(name)?.failed;
        let (number, job) =
            failed.iter().find_map(|it| Some((*it, self.table.get(*it).filter(|job| job.has_failed())?)))?;
        let id = self.id(number);
        if self.named_job(name).is_some() {
            return Some(format!("job {id} has failed; to go on: node job retry {id}"));
        }
        let batch = shown(name, job.owner());
        let others = if failed.len() > 1 { format!(" and {} more", failed.len() - 1) } else { String::new() };
        let verb = if failed.len() > 1 { "have" } else { "has" };
        Some(format!("job {id}{others} of batch `{batch}` {verb} failed; to go on: node batch retry {batch} --failed"))
    }

    /// Why jobs of a batch are held. A failure is named before anything else.
    pub(super) fn why_batch_is_held(&self, batch: &BatchName) -> Option<String> {
        let gates = self.after.by_batch.get(batch)?.keys().take(EXPLAINED).filter_map(|key| self.after.gates.get(key));
        let reasons = gates.filter_map(|gate| self.why_held(gate.held.first()?.1));
        reasons.min_by_key(|reason| !reason.starts_with(WAITS_FOR_RETRY))
    }

    /// A text that is the same for two jobs only if [`Queue::predecessors`] is. `None` if the job has no `AFTER`.
    pub fn predecessors_tag(&self, number: JobNumber) -> Option<String> {
        let names = &self.table.get(number)?.after()?.names;
        // A job that is OK never changes, and none is removed while the gate exists.
        Some(format!("{} {}", self.after.gates.get(&**names)?.first, self.standing(names).ok))
    }

    /// The predecessors of a job that are OK, name by name and in the order of their acceptance. Visits every job that
    /// is OK.
    pub fn predecessors(&self, number: JobNumber, now: Time) -> Vec<Predecessor> {
        let describe = |name: &ServiceName, owner, number| {
            let job = self.table.get(number)?;
            let files = job.options().and_then(|options| options.files.clone());
            let row = job.options().and_then(|options| options.row.clone());
            let name = ServiceName::new(shown(name, owner)).unwrap_or_else(|| name.clone());
            Some(Predecessor { name, job: self.view(number, now, true)?, params: job.params.clone(), row, files })
        };
        let Some(job) = self.table.get(number) else { return Vec::new() };
        let mut found = Vec::new();
        for name in job.after().into_iter().flat_map(|after| &after.names) {
            found
                .extend(self.members(name, JobStatus::Ok).into_iter().filter_map(|it| describe(name, job.owner(), it)));
        }
        found
    }
}

impl Gates {
    /// Whether any job or batch is awaited.
    #[inline]
    pub(super) fn is_in_use(&self) -> bool {
        !self.awaited.is_empty()
    }

    /// Takes a job that can never run again away from its gate, and removes the gate with its last job.
    fn leave(&mut self, number: JobNumber, job: &Job) {
        let Some(names) = job.after().map(|after| after.names.as_slice()) else { return };
        let Some(gate) = self.gates.get_mut(names) else { return };
        if !gate.jobs.remove(&number) {
            return;
        }
        if gate.jobs.is_empty() {
            self.gates.remove(names);
            for name in names {
                self.awaited.entry(name.clone()).and_modify(|awaited| _ = awaited.gates.remove(names));
                if self.awaited.get(name).is_some_and(|awaited| awaited.gates.is_empty()) {
                    self.changed.insert(name.clone());
                }
            }
        }
        let Some((batch, gates)) = job.batch().and_then(|it| Some((it, self.by_batch.get_mut(it)?))) else { return };
        match gates.get_mut(names) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = gates.remove(names),
        }
        if gates.is_empty() {
            self.by_batch.remove(batch);
        }
    }
}

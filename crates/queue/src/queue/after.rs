//! Holds a job with `AFTER` until its predecessors have ended OK, and that is durable.
//!
//! Jobs that name the same predecessors share a *gate*. Whenever such a job would become QUEUED while its gate is shut,
//! it is *held* instead: it counts as DELAYED. Nothing about that is stored, because it follows from the jobs. The
//! state of a batch is read from its counts, so the end of a predecessor costs the same however many jobs wait for it.
//!
//! ```text
//!   held ──┬── all predecessors are OK, and no batch among them lacks jobs: QUEUED
//!          ├── one is NOK or BURIED: it stays held, because that one may be kicked
//!          └── one is CANCELLED: CANCELLED
//! ```
//!
//! Predecessors of `AFTER_ANY` only have to end. If the predecessors change, a job that has not started is held again.
//!
//! A job stays at its gate until it is OK, CANCELLED or forgotten. For so long its predecessors are kept, because each
//! attempt needs their outputs. [`Queue::open_gates`] must follow each input.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::JobNumber;
use mutirao_wire::cause::Cause;
use mutirao_wire::time::Time;
use mutirao_wire::{
    After, BatchName, ErrorAnswer, ErrorCode, JobId, JobOptions, JobStatus, JobTask, JobView, Json, MAX_JSON_BYTES,
    ServiceName, Submit, WAITS_FOR_OTHERS, WAITS_FOR_RETRY,
};

use super::job::{End, Job, State};
use super::moment::Moment;
use super::passed_on::PassedOn;
use super::past::Wait;
use super::state_machine::{Queue, refusal};

/// How many jobs and batches are examined to explain why a job is held.
const EXPLAINED: usize = 100;

/// A name in `AFTER`, and whether its jobs may end in any way.
pub(super) type Condition = (ServiceName, bool);

/// What identifies a gate.
pub(super) type Key = Arc<[Condition]>;

pub(super) fn key_of(after: &After) -> Key {
    after.names.iter().map(|name| (name.clone(), after.any.contains(name))).collect()
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Gate {
    /// The job for which it was made, and the next job at that time. A retry may make a second gate for the same job.
    first: String,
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
    /// How often a job has joined it, left it, moved in it or begun anew.
    changes: u64,
    /// Whether a job may have passed one of its gates since the last change.
    has_released: bool,
}

/// The queue's tables for jobs with `AFTER`. They grow with the number of these jobs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Gates {
    gates: BTreeMap<Key, Gate>,
    awaited: BTreeMap<ServiceName, Awaited>,
    /// For each batch, how many of its jobs are at each gate.
    by_batch: SortedMap<BatchName, SortedMap<Key, u64>>,
    /// The awaited names that have changed after they had released a job.
    disturbed: SortedSet<ServiceName>,
    /// The digests of the outputs of names whose jobs have all ended. They are made when they are needed.
    pub(super) digests: BTreeMap<ServiceName, Arc<PassedOn>>,
    /// The jobs at the gates whose last attempts have fetched the outputs that they started with.
    pub(super) supplied: BTreeSet<JobNumber>,
    /// The batches that a job has left mixed, for [`Queue::open_gates`] to review.
    mixed: SortedSet<BatchName>,
    /// The awaited names that [`Queue::open_gates`] must look at.
    changed: SortedSet<ServiceName>,
    /// While jobs are being restored, a batch may look complete although it is not.
    pub(super) is_restoring: bool,
}

/// How far some predecessors have come.
#[derive(Default)]
pub(super) struct Standing {
    jobs: u64,
    /// Those that have ended as they must.
    ok: u64,
    is_cancelled: bool,
    /// An end is not durable yet, a batch lacks jobs, or a name stands for no job here.
    is_incomplete: bool,
}

impl Standing {
    pub(super) fn is_done(&self) -> bool {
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
    /// Whether its name is in `AFTER_ANY`.
    pub may_fail: bool,
}

impl Job {
    #[inline]
    pub(super) fn after(&self) -> Option<&After> {
        self.options()?.after.as_deref()
    }

    pub(super) fn batch(&self) -> Option<&ServiceName> {
        self.options()?.batch.as_ref()
    }

    pub(super) fn has_failed(&self) -> bool {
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

    /// The jobs that a name stands for, in the order of their acceptance.
    pub(super) fn members(&self, name: &ServiceName) -> Vec<(JobNumber, &Job)> {
        match self.named_job(name) {
            Some(number) => self.table.get(number).map(|job| (number, job)).into_iter().collect(),
            None => self.jobs_of(name, None).collect(),
        }
    }

    pub(super) fn standing(&self, conditions: &[Condition]) -> Standing {
        let mut all = Standing::default();
        for (name, may_fail) in conditions {
            let before = all.jobs;
            let suffices = |status: JobStatus| status == JobStatus::Ok || *may_fail && status.is_ended();
            if let Some(number) = self.named_job(name) {
                let job = self.table.get(number);
                let status = job.and_then(Job::status);
                let is_stored = job.is_some_and(Job::is_settled);
                all.jobs += u64::from(job.is_some());
                all.ok += u64::from(status.is_some_and(suffices));
                all.is_cancelled |= status == Some(JobStatus::Cancelled) && is_stored && !may_fail;
                all.is_incomplete |= !is_stored;
            } else if let Some((row, batch)) = self.table.subtotals.batches.get(name).zip(self.batches.all.get(name)) {
                all.jobs += row.jobs.iter().sum::<u64>();
                for status in JobStatus::ALL.into_iter().filter(|status| suffices(*status)) {
                    all.ok += row.jobs[status as usize];
                    all.is_incomplete |= row.shown[status as usize] != row.jobs[status as usize];
                }
                all.is_cancelled |= row.listed().cancelled > 0 && !may_fail;
                all.is_incomplete |= batch.lacks_jobs() || self.is_mixed(name);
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
            let of_batch = self
                .after
                .by_batch
                .get(name)
                .into_iter()
                .flat_map(SortedMap::keys)
                .flat_map(|key| key.iter().map(|it| &it.0));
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
            let standing = self.standing(&[(name.clone(), after.any.contains(name))]);
            let text = shown(name, owner);
            let gaps = self.gaps_of(name);
            if gaps.needs_update() && gaps.open.is_empty() {
                return refuse(ErrorCode::WrongState, gaps.describe(text).swap_remove(0));
            }
            if standing.jobs == 0 && gaps.open.is_empty() {
                let detail = "which is no job or batch here; it may be another master's, or forgotten";
                return refuse(ErrorCode::NotFound, format!("`AFTER` names `{text}`, {detail}"));
            }
            if standing.is_cancelled {
                let advice = "run that again with --update, or go on without it with --after-any";
                return refuse(
                    ErrorCode::WrongState,
                    format!("the job could never start: {}; {advice}", self.cancelled(name, owner)),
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
        after.jobs = self.standing(&key_of(after)).jobs;
        after.seen = None;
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
        let key = key_of(after);
        let key = self.after.gates.get_key_value(&key).map_or(key, |(known, _)| Arc::clone(known));
        for (name, _) in key.iter() {
            if !self.after.awaited.contains_key(name) {
                let failed =
                    self.members(name).into_iter().filter(|(_, job)| job.has_failed()).map(|it| it.0).collect();
                // A restored job may have passed its gate before.
                self.after.awaited.insert(name.clone(), Awaited { failed, has_released: true, ..Awaited::default() });
            }
            self.after.awaited.entry(name.clone()).and_modify(|awaited| _ = awaited.gates.insert(Arc::clone(&key)));
        }
        if let Some(batch) = job.batch() {
            *self.after.by_batch.entry(batch.clone()).or_default().entry(Arc::clone(&key)).or_default() += 1;
        }
        let new = Gate {
            first: format!("{} {}", self.id(number), self.next.0),
            jobs: BTreeSet::new(),
            held: BTreeSet::new(),
        };
        self.after.gates.entry(key).or_insert(new).jobs.insert(number);
    }

    /// Notes that the state of a job has become durable, or that the job is about to be removed.
    #[inline]
    pub(super) fn tell_gates(&mut self, number: JobNumber, is_removed: bool) {
        if !self.after.is_in_use() && self.after.digests.is_empty() {
            return;
        }
        if is_removed || self.table.get(number).is_some_and(|job| !matches!(job.state, State::Ended(_))) {
            self.disturb(number);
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
            if let Some(batch) = job.batch().filter(|batch| !is_removed && self.is_mixed(batch)) {
                self.after.mixed.insert(batch.clone());
            }
        }
    }

    /// Notes that the successors of this job would no longer get what they would have got before.
    #[inline]
    pub(super) fn disturb(&mut self, number: JobNumber) {
        if self.after.is_restoring || !self.after.is_in_use() && self.after.digests.is_empty() {
            return;
        }
        for name in self.names_for(number) {
            self.after.digests.remove(&name);
            let Some(awaited) = self.after.awaited.get_mut(&name) else { continue };
            awaited.changes += 1;
            if std::mem::take(&mut awaited.has_released) {
                self.after.disturbed.insert(name);
            }
        }
    }

    /// Lets the successors of a batch start with fewer predecessors than they were accepted with.
    pub(super) fn expect_fewer(&mut self, name: &BatchName, now: Time) {
        for number in self.after.successors(name) {
            let Some(after) = self.table.get(number).and_then(Job::after).filter(|it| it.jobs > 0) else { continue };
            if let Some(gate) = self.after.gates.get_mut(&key_of(after))
                && gate.held.remove(&(after.jobs, number))
            {
                gate.held.insert((0, number));
            }
            self.change_options(number, now, |options| options.after.iter_mut().for_each(|after| after.jobs = 0));
        }
        self.after.review(name);
    }

    /// Holds a job that is about to enter its lane, unless its predecessors are done.
    pub(super) fn hold_at_gate(&mut self, number: JobNumber) {
        let Some(after) = self.table.get(number).filter(|job| job.state == State::Queued).and_then(Job::after) else {
            return;
        };
        let key = key_of(after);
        let standing = self.standing(&key);
        if self.after.is_restoring || standing.is_cancelled {
            self.after.changed.extend(after.names.iter().cloned());
        } else if standing.is_done() && standing.jobs >= after.jobs {
            for name in &after.names {
                self.after.awaited.entry(name.clone()).and_modify(|awaited| awaited.has_released = true);
            }
            return;
        }
        let Some(gate) = self.after.gates.get_mut(&key) else { return };
        gate.held.insert((after.jobs, number));
        self.table.change(number, |job| {
            job.state = State::Delayed;
            job.since = Moment::at(Time::FAR);
            job.wait = Wait::After;
        });
    }

    /// Ends the hold on a job that leaves the agenda, if it is held.
    pub(super) fn take_from_gate(&mut self, number: JobNumber) {
        let Some(after) = self.table.get(number).and_then(Job::after) else { return };
        if self.after.gates.get_mut(&key_of(after)).is_some_and(|gate| gate.held.remove(&(after.jobs, number))) {
            self.table.change_writes(number, |job| job.since = job.accepted);
        }
    }

    pub(super) fn is_held_at_gate(&self, number: JobNumber) -> bool {
        let is_held = |after: &After| Some(self.after.gates.get(&key_of(after))?.held.contains(&(after.jobs, number)));
        self.table.get(number).and_then(Job::after).and_then(is_held).unwrap_or(false)
    }

    /// Releases or cancels the jobs whose predecessors have ended. Returns whether a job may be waiting for a worker
    /// now.
    #[inline]
    pub fn open_gates(&mut self, now: Time) -> bool {
        self.after.is_restoring = false;
        while let Some(name) = self.after.disturbed.pop_first() {
            for number in self.after.successors(&name) {
                if !self.after.supplied.contains(&number) {
                    self.doubt_outputs(number, now);
                }
                if self.table.get(number).is_some_and(|job| job.state == State::Queued) {
                    self.withdraw(number);
                    self.admit(number);
                }
            }
        }
        while let Some(name) = self.after.mixed.pop_first() {
            self.review_versions(&name, now);
        }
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
        let strict = self.standing(&[(name.clone(), false)]);
        if !strict.is_cancelled && !self.standing(&[(name.clone(), true)]).is_done() {
            return;
        }
        for key in awaited.gates.clone() {
            let is_cancelled = strict.is_cancelled && key.contains(&(name.clone(), false));
            let all = self.standing(&key);
            let Some(gate) = self.after.gates.get(&key).filter(|_| is_cancelled || all.is_done()) else { continue };
            let due = gate.held.iter().take_while(|(expected, _)| is_cancelled || *expected <= all.jobs);
            for (_, number) in Vec::from_iter(due.copied()) {
                if let Some(job) = self.table.get(number).filter(|_| is_cancelled) {
                    let why = Some((Cause::Other, self.cancelled(name, job.owner()).into()));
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

    /// Whether a job is a predecessor of one that may still run.
    pub(super) fn is_awaited(&self, number: JobNumber) -> bool {
        self.names_for(number).any(|name| self.after.awaited.contains_key(&name))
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
    pub(super) fn why_held(&self, number: JobNumber) -> Option<(Cause, String)> {
        let job = self.table.get(number).filter(|_| self.is_held_at_gate(number))?;
        let after = job.after()?;
        // The cause may be several steps earlier in a pipeline.
        for name in self.upstream(&after.names, EXPLAINED) {
            let gaps = self.gaps_of(name);
            let is_stuck = !gaps.is_growing() && (gaps.needs_update() || !gaps.open.is_empty());
            let lack = is_stuck.then(|| gaps.describe(shown(name, job.owner())).swap_remove(0));
            if let Some(cause) = lack.or_else(|| self.failure_in(name).filter(|_| !after.any.contains(name))) {
                return Some((Cause::AwaitsRetry, format!("{WAITS_FOR_RETRY}{cause}")));
            }
        }
        let key = key_of(after);
        let mut standings = key.iter().map(|it| (it, self.standing(std::slice::from_ref(it))));
        let Some(((name, may_fail), standing)) = standings.find(|(_, standing)| !standing.is_done()) else {
            let state = "this master has only some of them; cancel it if the others are lost";
            return Some((Cause::AwaitsOthers, format!("{WAITS_FOR_OTHERS}{state}")));
        };
        let text = shown(name, job.owner());
        let state = if let Some(batch) = self.batches.all.get(name).filter(|batch| batch.lacks_jobs()) {
            batch.gaps.describe(text).swap_remove(0)
        } else if standing.jobs == 0 {
            format!("this master has no job or batch `{text}`; cancel it if that is lost")
        } else if self.named_job(name).is_some() {
            format!("job {name} has not ended")
        } else {
            let state = if *may_fail { "have ended" } else { "are OK" };
            format!("{} of the {} jobs of batch `{text}` {state}", standing.ok, standing.jobs)
        };
        Some((Cause::AwaitsOthers, format!("{WAITS_FOR_OTHERS}{state}")))
    }

    /// Names a failed job of an awaited name, and says how to go on.
    fn failure_in(&self, name: &ServiceName) -> Option<String> {
        let must_succeed = |it: &&Awaited| it.gates.iter().any(|key| key.contains(&(name.clone(), false)));
        let failed = &self.after.awaited.get(name).filter(must_succeed)?.failed;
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
    pub(super) fn why_batch_is_held(&self, batch: &BatchName) -> Option<(Cause, String)> {
        let gates = self.after.by_batch.get(batch)?.keys().take(EXPLAINED).filter_map(|key| self.after.gates.get(key));
        let reasons = gates.filter_map(|gate| self.why_held(gate.held.first()?.1));
        reasons.min_by_key(|(cause, _)| *cause != Cause::AwaitsRetry)
    }

    /// A text that is the same for two jobs only if [`Queue::predecessors`] is. `None` if the job has no `AFTER`.
    pub fn predecessors_tag(&self, number: JobNumber) -> Option<String> {
        let after = self.table.get(number)?.after()?;
        let key = key_of(after);
        let names = String::from_iter(after.aliases.iter().map(|alias| format!(" {}={}", alias.name, alias.batch)));
        Some(format!(
            "{} {} {}{names}",
            self.after.gates.get(&key)?.first,
            self.standing(&key).ok,
            self.after.changes(&key)
        ))
    }

    /// The parameters of a job, whose command may name files of its predecessors.
    pub fn params_of(&self, number: JobNumber) -> Option<Json> {
        self.table.get(number).map(Job::params)
    }

    /// Whether the predecessors of a job have changed, so that it would now get only a part of their outputs.
    pub fn lacks_predecessors(&self, number: JobNumber) -> bool {
        let key = self.table.get(number).and_then(Job::after).map(key_of);
        key.is_some_and(|key| self.after.changes(&key) > 0 && !self.standing(&key).is_done())
    }

    /// The predecessors of a job, name by name and in the order of their acceptance.
    pub fn predecessors(&self, number: JobNumber, now: Time) -> Vec<Predecessor> {
        let Some((job, after)) = self.table.get(number).and_then(|it| Some((it, it.after()?))) else {
            return Vec::new();
        };
        let describe = |name: &ServiceName, (number, member): (JobNumber, &Job)| {
            Some(Predecessor {
                name: after
                    .alias_of(name)
                    .cloned()
                    .or_else(|| ServiceName::new(shown(name, job.owner())))
                    .unwrap_or_else(|| name.clone()),
                job: self.view(number, now, true)?,
                params: member.params.clone(),
                row: member.options().and_then(|options| options.row.clone()),
                files: member.options().and_then(|options| options.files.clone()),
                may_fail: after.any.contains(name),
            })
        };
        let of_name = |name| self.members(name).into_iter().filter_map(move |member| describe(name, member));
        after.names.iter().flat_map(of_name).collect()
    }
}

impl Gates {
    /// Whether any job or batch is awaited.
    #[inline]
    pub(super) fn is_in_use(&self) -> bool {
        !self.awaited.is_empty()
    }

    /// Has [`Queue::open_gates`] look at a name.
    pub(super) fn review(&mut self, name: &ServiceName) {
        if self.awaited.contains_key(name) {
            self.changed.insert(name.clone());
        }
    }

    /// The jobs that wait for a name and may still run.
    pub(super) fn successors(&self, name: &ServiceName) -> Vec<JobNumber> {
        let keys = self.awaited.get(name).into_iter().flat_map(|awaited| awaited.gates.iter());
        keys.filter_map(|key| self.gates.get(key)).flat_map(|gate| gate.jobs.iter().copied()).collect()
    }

    fn changes(&self, key: &[Condition]) -> u64 {
        key.iter().filter_map(|(name, _)| self.awaited.get(name)).map(|awaited| awaited.changes).sum()
    }

    /// Takes a job that can never run again away from its gate, and removes the gate with its last job.
    fn leave(&mut self, number: JobNumber, job: &Job) {
        let Some(names) = &job.after().map(key_of) else { return };
        self.supplied.remove(&number);
        let Some(gate) = self.gates.get_mut(names) else { return };
        if !gate.jobs.remove(&number) {
            return;
        }
        if gate.jobs.is_empty() {
            self.gates.remove(names);
            for (name, _) in names.iter() {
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

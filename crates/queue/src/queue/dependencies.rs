//! Job dependencies: blocks a job with `AFTER` until its dependencies have succeeded and their results are durable.
//!
//! Jobs with the same dependencies share a *gate*. A job that would become QUEUED while its gate is closed is *blocked*
//! instead, and counts as DELAYED. Gates are not persisted, because they can be derived from the jobs. A batch's
//! progress is read from its counts, so the cost of finishing a dependency does not grow with the number of dependents.
//!
//! ```text
//!   blocked ──┬── all dependencies are OK, and no batch among them has missing jobs: QUEUED
//!             ├── one is NOK or BURIED: still blocked, because that one may be retried
//!             └── one is CANCELLED: CANCELLED
//! ```
//!
//! Dependencies in `AFTER_ANY` only have to finish. If its dependencies change, a job that has not started is blocked
//! again.
//!
//! A job stays at its gate until it is OK, CANCELLED or removed. Its dependencies are retained until then, because each
//! attempt needs their outputs. [`Queue::open_gates`] must be called after each input.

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

use super::job::{FinalState, Job, JobState};
use super::output_digests::OutputDigests;
use super::signed_time::SignedTime;
use super::state_machine::{Queue, refusal};
use super::wait_reasons::WaitReason;

/// How many jobs and batches are examined to explain why a job is blocked.
const MAX_EXPLAINED: usize = 100;

/// A name in `AFTER`, and whether its jobs are allowed to fail (`AFTER_ANY`).
pub(super) type DependencyCondition = (ServiceName, bool);

/// The list of dependencies that identifies a gate.
pub(super) type GateKey = Arc<[DependencyCondition]>;

pub(super) fn gate_key(after: &After) -> GateKey {
    after.names.iter().map(|name| (name.clone(), after.any.contains(name))).collect()
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct DependencyGate {
    /// A unique tag: the id of the gate's first job, plus the next job number at that time, because a retry may create
    /// a second gate for the same job.
    tag: String,
    /// The jobs behind this gate that may still run.
    jobs: BTreeSet<JobNumber>,
    /// The blocked jobs, ordered by the number of dependency jobs that each expects.
    blocked: BTreeSet<(u64, JobNumber)>,
}

/// A job or batch that at least one gate depends on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct AwaitedDependency {
    gates: SortedSet<GateKey>,
    /// The dependency's jobs that are NOK or BURIED.
    failed: BTreeSet<JobNumber>,
    /// The dependency's jobs that are retained past their expiry.
    pinned: Vec<JobNumber>,
    /// How often one of the dependency's jobs has been added, removed, reordered or restarted.
    changes: u64,
    /// Whether a dependent job may have been unblocked since this dependency last changed.
    has_released: bool,
}

/// The queue's dependency tables. Their size is proportional to the number of jobs with `AFTER`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct DependencyGates {
    gates: BTreeMap<GateKey, DependencyGate>,
    awaited: BTreeMap<ServiceName, AwaitedDependency>,
    /// For each batch, the number of its jobs that have each set of dependencies.
    by_batch: SortedMap<BatchName, SortedMap<GateKey, u64>>,
    /// The dependencies that changed after they had already released a job.
    invalidated: SortedSet<ServiceName>,
    /// Lazily computed digests of the outputs of finished dependencies.
    pub(super) digests: BTreeMap<ServiceName, Arc<OutputDigests>>,
    /// The dependent jobs whose last attempt has fetched the same version of its inputs that it started with.
    pub(super) inputs_fetched: BTreeSet<JobNumber>,
    /// The batches whose jobs have run with different versions of their dependencies' outputs, for
    /// [`Queue::open_gates`] to review.
    mixed: SortedSet<BatchName>,
    /// The dependencies that [`Queue::open_gates`] must check.
    changed: SortedSet<ServiceName>,
    /// Whether jobs are still being restored from disk, in which case a partly loaded batch may look complete.
    pub(super) is_restoring: bool,
}

/// The combined progress of a set of dependencies.
#[derive(Default)]
pub(super) struct DependencyProgress {
    jobs: u64,
    /// The number of jobs that have finished with an acceptable status.
    ok: u64,
    is_cancelled: bool,
    /// A result is not durable yet, a batch has missing jobs, or a name matches no job on this master.
    is_incomplete: bool,
}

impl DependencyProgress {
    pub(super) fn is_done(&self) -> bool {
        !self.is_incomplete && self.ok == self.jobs
    }
}

/// A job whose outputs are passed to a dependent job.
pub struct DependencyJob {
    /// The name in `AFTER` that refers to this job.
    pub name: ServiceName,
    /// The job's view, including its service and method.
    pub job: JobView,
    pub params: Option<Json>,
    pub row: Option<Json>,
    pub files: Option<ServiceName>,
    /// Whether the dependency is in `AFTER_ANY`, and so is allowed to fail.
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

/// The name of a batch without the `USER__` prefix under which it is stored.
fn display_name<'n>(name: &'n ServiceName, owner: Option<&str>) -> &'n str {
    owner.and_then(|owner| name.as_str().strip_prefix(owner)?.strip_prefix("__")).unwrap_or(name.as_str())
}

impl Queue {
    /// The job that a name in `AFTER` refers to, even if it no longer exists. `None` if the name refers to a batch.
    fn named_job(&self, name: &ServiceName) -> Option<JobNumber> {
        self.ids.number_of(&JobId::new(name.as_str())?)
    }

    /// The names under which other jobs can depend on this one: its id and its batch name.
    fn dependency_names(&self, number: JobNumber) -> impl Iterator<Item = ServiceName> + use<> {
        let batch = self.table.get(number).and_then(Job::batch).filter(|batch| self.named_job(batch).is_none());
        ServiceName::new(self.id(number).as_str()).into_iter().chain(batch.cloned())
    }

    /// The jobs that a name in `AFTER` refers to, in order of acceptance.
    pub(super) fn dependency_jobs(&self, name: &ServiceName) -> Vec<(JobNumber, &Job)> {
        match self.named_job(name) {
            Some(number) => self.table.get(number).map(|job| (number, job)).into_iter().collect(),
            None => self.jobs_of(name, None).collect(),
        }
    }

    pub(super) fn dependency_progress(&self, conditions: &[DependencyCondition]) -> DependencyProgress {
        let mut all = DependencyProgress::default();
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
                all.is_incomplete |= batch.has_missing_jobs() || self.is_mixed(name);
            }
            all.is_incomplete |= all.jobs == before;
        }
        all
    }

    /// Returns `names` and their transitive dependencies, breadth first. Stops once it has found `limit` names.
    fn upstream<'q>(&'q self, names: &'q [ServiceName], limit: usize) -> Vec<&'q ServiceName> {
        let mut found = Vec::from_iter(names);
        let mut seen = BTreeSet::from_iter(names);
        let mut next = 0;
        while let Some(name) = found.get(next).copied().filter(|_| found.len() < limit) {
            next += 1;
            let job = self.named_job(name).and_then(|number| self.table.get(number));
            let of_job = job.filter(|job| job.status() != Some(JobStatus::Ok)).and_then(Job::after);
            let of_batch = self
                .gates
                .by_batch
                .get(name)
                .into_iter()
                .flat_map(SortedMap::keys)
                .flat_map(|key| key.iter().map(|it| &it.0));
            let awaited = of_job.into_iter().flat_map(|after| &after.names).chain(of_batch);
            found.extend(awaited.take(limit).filter(|name| seen.insert(*name)));
        }
        found
    }

    /// Validates a new job's dependencies (`AFTER`), and fills in the options derived from them. An error refuses the
    /// job.
    pub(super) fn prepare_dependencies(&self, submit: &Submit, options: &mut JobOptions) -> Result<(), ErrorAnswer> {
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
            let progress = self.dependency_progress(&[(name.clone(), after.any.contains(name))]);
            let text = display_name(name, owner);
            let gaps = self.gaps_of(name);
            if gaps.needs_update() && gaps.open.is_empty() {
                return refuse(ErrorCode::WrongState, gaps.describe(text).swap_remove(0));
            }
            if progress.jobs == 0 && gaps.open.is_empty() {
                let detail = "which is no job or batch here; it may be another master's, or forgotten";
                return refuse(ErrorCode::NotFound, format!("`AFTER` names `{text}`, {detail}"));
            }
            if progress.is_cancelled {
                let advice = "run that again with --update, or go on without it with --after-any";
                return refuse(
                    ErrorCode::WrongState,
                    format!("the job could never start: {}; {advice}", self.cancelled_dependency_reason(name, owner)),
                );
            }
        }
        // Nothing depends on a new job's id yet, so a cycle can only pass through its batch.
        if let Some(batch) = &options.batch
            && (after.names.contains(batch)
                || self.gates.awaited.contains_key(batch) && self.upstream(&after.names, usize::MAX).contains(&batch))
        {
            let batch = display_name(batch, owner);
            let detail = format!("the job would wait for its own batch `{batch}`, directly or through other jobs");
            return refuse(ErrorCode::BadField, detail + "; give it another batch");
        }
        after.jobs = self.dependency_progress(&gate_key(after)).jobs;
        after.seen = None;
        // A dependent job gets its own directory, so it needs a file set for its outputs.
        options.files = options.files.take().or_else(|| ServiceName::new(format!("_{}", self.id(self.next_number))));
        Ok(())
    }

    /// The message for a dependency that is, or contains, a cancelled job.
    fn cancelled_dependency_reason(&self, name: &ServiceName, owner: Option<&str>) -> String {
        match self.named_job(name) {
            Some(_) => format!("it waits for job {name}, which was cancelled"),
            None => format!("it waits for batch `{}`, of which a job was cancelled", display_name(name, owner)),
        }
    }

    /// Registers a newly inserted job with its dependency gate, if it has dependencies.
    pub(super) fn join_gate(&mut self, number: JobNumber) {
        let Some((job, after)) = self.table.get(number).and_then(|job| Some((job, job.after()?))) else { return };
        let key = gate_key(after);
        let key = self.gates.gates.get_key_value(&key).map_or(key, |(known, _)| Arc::clone(known));
        for (name, _) in key.iter() {
            if !self.gates.awaited.contains_key(name) {
                let failed =
                    self.dependency_jobs(name).into_iter().filter(|(_, job)| job.has_failed()).map(|it| it.0).collect();
                // A restored job may already have been unblocked before the restart.
                self.gates.awaited.insert(
                    name.clone(),
                    AwaitedDependency { failed, has_released: true, ..AwaitedDependency::default() },
                );
            }
            self.gates.awaited.entry(name.clone()).and_modify(|awaited| _ = awaited.gates.insert(Arc::clone(&key)));
        }
        if let Some(batch) = job.batch() {
            *self.gates.by_batch.entry(batch.clone()).or_default().entry(Arc::clone(&key)).or_default() += 1;
        }
        let new = DependencyGate {
            tag: format!("{} {}", self.id(number), self.next_number.0),
            jobs: BTreeSet::new(),
            blocked: BTreeSet::new(),
        };
        self.gates.gates.entry(key).or_insert(new).jobs.insert(number);
    }

    /// Updates the dependency gates when a job's state has become durable, or the job is about to be removed.
    #[inline]
    pub(super) fn notify_gates(&mut self, number: JobNumber, is_removed: bool) {
        if !self.gates.is_in_use() && self.gates.digests.is_empty() {
            return;
        }
        if is_removed || self.table.get(number).is_some_and(|job| !matches!(job.state, JobState::Ended(_))) {
            self.invalidate_outputs(number);
        }
        let Some(job) = self.table.get(number) else { return };
        for name in self.dependency_names(number) {
            let Some(awaited) = self.gates.awaited.get_mut(&name) else { continue };
            match job.has_failed() && !is_removed {
                true => awaited.failed.insert(number),
                false => awaited.failed.remove(&number),
            };
            self.gates.changed.insert(name);
        }
        if is_removed || matches!(job.status(), Some(JobStatus::Ok | JobStatus::Cancelled)) {
            self.gates.leave(number, job);
            if let Some(batch) = job.batch().filter(|batch| !is_removed && self.is_mixed(batch)) {
                self.gates.mixed.insert(batch.clone());
            }
        }
    }

    /// Records that the outputs which this job passes to its dependents have changed.
    #[inline]
    pub(super) fn invalidate_outputs(&mut self, number: JobNumber) {
        if self.gates.is_restoring || !self.gates.is_in_use() && self.gates.digests.is_empty() {
            return;
        }
        for name in self.dependency_names(number) {
            self.gates.digests.remove(&name);
            let Some(awaited) = self.gates.awaited.get_mut(&name) else { continue };
            awaited.changes += 1;
            if std::mem::take(&mut awaited.has_released) {
                self.gates.invalidated.insert(name);
            }
        }
    }

    /// Lets the dependents of a batch start with fewer dependency jobs than there were at their submission.
    pub(super) fn allow_fewer_dependencies(&mut self, name: &BatchName, now: Time) {
        for number in self.gates.dependents(name) {
            let Some(after) = self.table.get(number).and_then(Job::after).filter(|it| it.jobs > 0) else { continue };
            if let Some(gate) = self.gates.gates.get_mut(&gate_key(after))
                && gate.blocked.remove(&(after.jobs, number))
            {
                gate.blocked.insert((0, number));
            }
            self.change_options(number, now, |options| options.after.iter_mut().for_each(|after| after.jobs = 0));
        }
        self.gates.mark_changed(name);
    }

    /// Blocks a job that is about to enter its ready queue, unless its dependencies are done.
    pub(super) fn block_at_gate(&mut self, number: JobNumber) {
        let Some(after) = self.table.get(number).filter(|job| job.state == JobState::Queued).and_then(Job::after)
        else {
            return;
        };
        let key = gate_key(after);
        let progress = self.dependency_progress(&key);
        if self.gates.is_restoring || progress.is_cancelled {
            self.gates.changed.extend(after.names.iter().cloned());
        } else if progress.is_done() && progress.jobs >= after.jobs {
            for name in &after.names {
                self.gates.awaited.entry(name.clone()).and_modify(|awaited| awaited.has_released = true);
            }
            return;
        }
        let Some(gate) = self.gates.gates.get_mut(&key) else { return };
        gate.blocked.insert((after.jobs, number));
        self.table.change(number, |job| {
            job.state = JobState::Delayed;
            job.since = SignedTime::at(Time::FAR);
            job.wait_reason = WaitReason::After;
        });
    }

    /// Unblocks a job that is leaving the deadline queue, if it is blocked.
    pub(super) fn unblock_at_gate(&mut self, number: JobNumber) {
        let Some(after) = self.table.get(number).and_then(Job::after) else { return };
        if self.gates.gates.get_mut(&gate_key(after)).is_some_and(|gate| gate.blocked.remove(&(after.jobs, number))) {
            self.table.change_untracked(number, |job| job.since = job.accepted);
        }
    }

    pub(super) fn is_blocked_at_gate(&self, number: JobNumber) -> bool {
        let is_held =
            |after: &After| Some(self.gates.gates.get(&gate_key(after))?.blocked.contains(&(after.jobs, number)));
        self.table.get(number).and_then(Job::after).and_then(is_held).unwrap_or(false)
    }

    /// Releases or cancels the jobs whose dependencies have finished. Returns whether a job may now be ready for a
    /// worker.
    #[inline]
    pub fn open_gates(&mut self, now: Time) -> bool {
        self.gates.is_restoring = false;
        while let Some(name) = self.gates.invalidated.pop_first() {
            for number in self.gates.dependents(&name) {
                if !self.gates.inputs_fetched.contains(&number) {
                    self.mark_version_unknown(number, now);
                }
                if self.table.get(number).is_some_and(|job| job.state == JobState::Queued) {
                    self.remove_from_index(number);
                    self.add_to_index(number);
                }
            }
        }
        while let Some(name) = self.gates.mixed.pop_first() {
            self.review_versions(&name, now);
        }
        let has_changed = !self.gates.changed.is_empty();
        while let Some(name) = self.gates.changed.pop_first() {
            self.review_gates_of(&name, now);
        }
        has_changed
    }

    fn review_gates_of(&mut self, name: &ServiceName, now: Time) {
        let Some(awaited) = self.gates.awaited.get(name) else { return };
        if awaited.gates.is_empty() {
            for number in self.gates.awaited.remove(name).unwrap_or_default().pinned {
                if self.retention.unpin(number) {
                    self.add_to_index(number);
                    // Unpinned jobs are already overdue, but no deadline may be due directly after a tick.
                    self.retention.pause_until(now + Duration::from_millis(1));
                }
            }
            return;
        }
        let strict = self.dependency_progress(&[(name.clone(), false)]);
        if !strict.is_cancelled && !self.dependency_progress(&[(name.clone(), true)]).is_done() {
            return;
        }
        for key in awaited.gates.clone() {
            let is_cancelled = strict.is_cancelled && key.contains(&(name.clone(), false));
            let all = self.dependency_progress(&key);
            let Some(gate) = self.gates.gates.get(&key).filter(|_| is_cancelled || all.is_done()) else { continue };
            let due = gate.blocked.iter().take_while(|(expected, _)| is_cancelled || *expected <= all.jobs);
            for (_, number) in Vec::from_iter(due.copied()) {
                if let Some(job) = self.table.get(number).filter(|_| is_cancelled) {
                    let why = Some((Cause::Other, self.cancelled_dependency_reason(name, job.owner()).into()));
                    self.end(number, FinalState::new(JobStatus::Cancelled, None, None), job.attempt, why, None, now);
                } else {
                    self.remove_from_index(number);
                    self.table.change(number, |job| {
                        job.state = JobState::Queued;
                        job.since = SignedTime::at(now);
                    });
                    self.add_to_index(number);
                }
            }
        }
    }

    /// Whether a job is a dependency of one that may still run.
    pub(super) fn is_awaited(&self, number: JobNumber) -> bool {
        self.dependency_names(number).any(|name| self.gates.awaited.contains_key(&name))
    }

    /// Exempts a finished job from expiry if one of its dependents may still run. Returns whether it was pinned.
    #[inline]
    pub(super) fn pin_if_awaited(&mut self, number: JobNumber) -> bool {
        if !self.gates.is_in_use() {
            return false;
        }
        let Some(name) = self.dependency_names(number).find(|name| self.gates.awaited.contains_key(name)) else {
            return false;
        };
        self.remove_from_index(number);
        self.retention.pin(number);
        self.gates.awaited.entry(name).and_modify(|awaited| awaited.pinned.push(number));
        true
    }

    /// Explains why a job is blocked on its dependencies. `None` if it is not.
    pub(super) fn why_blocked(&self, number: JobNumber) -> Option<(Cause, String)> {
        let job = self.table.get(number).filter(|_| self.is_blocked_at_gate(number))?;
        let after = job.after()?;
        // The root cause may be several steps upstream in the pipeline.
        for name in self.upstream(&after.names, MAX_EXPLAINED) {
            let gaps = self.gaps_of(name);
            let is_stuck = !gaps.is_growing() && (gaps.needs_update() || !gaps.open.is_empty());
            let missing = is_stuck.then(|| gaps.describe(display_name(name, job.owner())).swap_remove(0));
            if let Some(cause) =
                missing.or_else(|| self.describe_failed_dependency(name).filter(|_| !after.any.contains(name)))
            {
                return Some((Cause::AwaitsRetry, format!("{WAITS_FOR_RETRY}{cause}")));
            }
        }
        let key = gate_key(after);
        let mut progresses = key.iter().map(|it| (it, self.dependency_progress(std::slice::from_ref(it))));
        let Some(((name, may_fail), progress)) = progresses.find(|(_, progress)| !progress.is_done()) else {
            let state = "this master has only some of them; cancel it if the others are lost";
            return Some((Cause::AwaitsOthers, format!("{WAITS_FOR_OTHERS}{state}")));
        };
        let text = display_name(name, job.owner());
        let state = if let Some(batch) = self.batches.all.get(name).filter(|batch| batch.has_missing_jobs()) {
            batch.gaps.describe(text).swap_remove(0)
        } else if progress.jobs == 0 {
            format!("this master has no job or batch `{text}`; cancel it if that is lost")
        } else if self.named_job(name).is_some() {
            format!("job {name} has not ended")
        } else {
            let state = if *may_fail { "have ended" } else { "are OK" };
            format!("{} of the {} jobs of batch `{text}` {state}", progress.ok, progress.jobs)
        };
        Some((Cause::AwaitsOthers, format!("{WAITS_FOR_OTHERS}{state}")))
    }

    /// Describes a failed job of the dependency `name`, with the command that retries it.
    fn describe_failed_dependency(&self, name: &ServiceName) -> Option<String> {
        let must_succeed = |it: &&AwaitedDependency| it.gates.iter().any(|key| key.contains(&(name.clone(), false)));
        let failed = &self.gates.awaited.get(name).filter(must_succeed)?.failed;
        let (number, job) =
            failed.iter().find_map(|it| Some((*it, self.table.get(*it).filter(|job| job.has_failed())?)))?;
        let id = self.id(number);
        if self.named_job(name).is_some() {
            return Some(format!("job {id} has failed; to go on: node job retry {id}"));
        }
        let batch = display_name(name, job.owner());
        let others = if failed.len() > 1 { format!(" and {} more", failed.len() - 1) } else { String::new() };
        let verb = if failed.len() > 1 { "have" } else { "has" };
        Some(format!("job {id}{others} of batch `{batch}` {verb} failed; to go on: node batch retry {batch} --failed"))
    }

    /// Explains why jobs of a batch are blocked. A failed dependency takes precedence over other reasons.
    pub(super) fn why_batch_is_blocked(&self, batch: &BatchName) -> Option<(Cause, String)> {
        let gates =
            self.gates.by_batch.get(batch)?.keys().take(MAX_EXPLAINED).filter_map(|key| self.gates.gates.get(key));
        let reasons = gates.filter_map(|gate| self.why_blocked(gate.blocked.first()?.1));
        reasons.min_by_key(|(cause, _)| *cause != Cause::AwaitsRetry)
    }

    /// A cache key: two jobs have the same tag only if [`Queue::dependencies`] is the same for both. `None` if the job
    /// has no `AFTER`.
    pub fn dependencies_tag(&self, number: JobNumber) -> Option<String> {
        let after = self.table.get(number)?.after()?;
        let key = gate_key(after);
        let names = String::from_iter(after.aliases.iter().map(|alias| format!(" {}={}", alias.name, alias.batch)));
        Some(format!(
            "{} {} {}{names}",
            self.gates.gates.get(&key)?.tag,
            self.dependency_progress(&key).ok,
            self.gates.changes(&key)
        ))
    }

    /// The parameters of a job, whose command may name files of its dependencies.
    pub fn params_of(&self, number: JobNumber) -> Option<Json> {
        self.table.get(number).map(Job::params)
    }

    /// Whether a job's dependencies have changed, so that it would now receive only some of their outputs.
    pub fn has_incomplete_dependencies(&self, number: JobNumber) -> bool {
        let key = self.table.get(number).and_then(Job::after).map(gate_key);
        key.is_some_and(|key| self.gates.changes(&key) > 0 && !self.dependency_progress(&key).is_done())
    }

    /// The dependencies of a job, grouped by name and in order of acceptance.
    pub fn dependencies(&self, number: JobNumber, now: Time) -> Vec<DependencyJob> {
        let Some((job, after)) = self.table.get(number).and_then(|it| Some((it, it.after()?))) else {
            return Vec::new();
        };
        let describe = |name: &ServiceName, (number, member): (JobNumber, &Job)| {
            Some(DependencyJob {
                name: after
                    .alias_of(name)
                    .cloned()
                    .or_else(|| ServiceName::new(display_name(name, job.owner())))
                    .unwrap_or_else(|| name.clone()),
                job: self.view(number, now, true)?,
                params: member.params.clone(),
                row: member.options().and_then(|options| options.row.clone()),
                files: member.options().and_then(|options| options.files.clone()),
                may_fail: after.any.contains(name),
            })
        };
        let of_name = |name| self.dependency_jobs(name).into_iter().filter_map(move |member| describe(name, member));
        after.names.iter().flat_map(of_name).collect()
    }
}

impl DependencyGates {
    /// Whether any job or batch currently has dependents.
    #[inline]
    pub(super) fn is_in_use(&self) -> bool {
        !self.awaited.is_empty()
    }

    /// Schedules a dependency to be checked by [`Queue::open_gates`].
    pub(super) fn mark_changed(&mut self, name: &ServiceName) {
        if self.awaited.contains_key(name) {
            self.changed.insert(name.clone());
        }
    }

    /// The jobs that depend on `name` and may still run.
    pub(super) fn dependents(&self, name: &ServiceName) -> Vec<JobNumber> {
        let keys = self.awaited.get(name).into_iter().flat_map(|awaited| awaited.gates.iter());
        keys.filter_map(|key| self.gates.get(key)).flat_map(|gate| gate.jobs.iter().copied()).collect()
    }

    fn changes(&self, key: &[DependencyCondition]) -> u64 {
        key.iter().filter_map(|(name, _)| self.awaited.get(name)).map(|awaited| awaited.changes).sum()
    }

    /// Unregisters a job that can never run again from its dependency gate, and removes the gate if it is now empty.
    fn leave(&mut self, number: JobNumber, job: &Job) {
        let Some(names) = &job.after().map(gate_key) else { return };
        self.inputs_fetched.remove(&number);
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

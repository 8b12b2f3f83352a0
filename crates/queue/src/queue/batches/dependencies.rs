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
//! again. A job in a project also depends on the *earlier stages*: whatever its dependencies have depended on.
//!
//! A job stays at its gate until it is OK, CANCELLED or removed. Its dependencies are retained until then, because each
//! attempt needs their outputs. `Queue::open_gates` must be called after each input.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mutirao_state_machine::JobNumber;
use mutirao_wire::cause::Cause;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::{
    After, BatchName, ErrorAnswer, ErrorCode, JobId, JobOptions, JobStatus, JobTask, MAX_JSON_BYTES, ServiceName,
    Submit,
};

use super::output_digests::OutputDigests;
use super::{BatchEditor, BatchReader, Batches};
use crate::queue::job::{Job, JobState};
use crate::queue::state_machine::refusal;

/// How many jobs and batches are examined to explain why a job is blocked.
const MAX_EXPLAINED: usize = 100;

/// A name in `AFTER`, and whether its jobs are allowed to fail (`AFTER_ANY`).
pub(super) type DependencyCondition = (ServiceName, bool);

/// The key of a gate, which is where jobs with the same dependencies wait: the list of those dependencies.
pub(super) type GateKey = Arc<[DependencyCondition]>;

pub(super) fn gate_key(after: &After) -> GateKey {
    after.awaited().map(|name| (name.clone(), after.may_fail(name))).collect()
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct DependencyGate {
    /// A unique tag for this gate: the id of its first job, combined with the queue's next job number when the gate was
    /// created. The id alone is not unique, because a retry may create a second gate for the same job.
    tag: String,
    /// The jobs behind this gate that may still run.
    jobs: BTreeSet<JobNumber>,
    /// The blocked jobs, each with the number of jobs that its dependencies had at its submission. A job stays blocked
    /// until they have at least that many.
    blocked: BTreeSet<(u64, JobNumber)>,
}

/// A job or batch that other jobs depend on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct AwaitedDependency {
    gates: BTreeSet<GateKey>,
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
    by_batch: BTreeMap<BatchName, BTreeMap<GateKey, u64>>,
    /// The dependencies that changed after a job that depends on them had already been unblocked.
    invalidated: BTreeSet<ServiceName>,
    /// Lazily computed digests of the outputs of finished dependencies.
    pub(super) digests: BTreeMap<ServiceName, Arc<OutputDigests>>,
    /// The dependent jobs whose last attempt has fetched its inputs, and got the same version of them that was current
    /// when it started.
    pub(super) inputs_fetched: BTreeSet<JobNumber>,
    /// The batches whose jobs have run with different versions of their dependencies' outputs, for
    /// `Queue::open_gates` to review.
    mixed: BTreeSet<BatchName>,
    /// The dependencies that `Queue::open_gates` must check.
    changed: BTreeSet<ServiceName>,
    /// Whether jobs are still being restored from disk, in which case a partly loaded batch may look complete.
    is_restoring: bool,
}

/// The combined progress of a set of dependencies.
#[derive(Default)]
pub(super) struct DependencyProgress {
    jobs: u64,
    /// The number of jobs that have finished with an acceptable status.
    ok: u64,
    is_cancelled: bool,
    /// Whether the dependencies cannot count as done yet: a result is not durable, a batch has missing jobs, or a name
    /// matches no job on this master.
    is_incomplete: bool,
}

impl DependencyProgress {
    pub(super) fn is_done(&self) -> bool {
        !self.is_incomplete && self.ok == self.jobs
    }
}

/// The decision to unblock or cancel jobs that wait for one set of dependencies (a gate). [`BatchReader::due_jobs`]
/// lists the jobs to which it applies.
pub(crate) struct GateVerdict {
    key: GateKey,
    /// Whether the jobs are cancelled instead of released.
    pub(crate) cancels: bool,
}

impl Job {
    #[inline]
    pub(crate) fn after(&self) -> Option<&After> {
        self.options()?.after.as_deref()
    }

    pub(crate) fn batch(&self) -> Option<&ServiceName> {
        self.options()?.batch.as_ref()
    }

    pub(crate) fn has_failed(&self) -> bool {
        matches!(self.status(), Some(JobStatus::Nok | JobStatus::Buried))
    }
}

/// The name of a batch without the `USER__` prefix under which it is stored.
pub(crate) fn display_name<'n>(name: &'n ServiceName, owner: Option<&str>) -> &'n str {
    owner.and_then(|owner| name.as_str().strip_prefix(owner)?.strip_prefix("__")).unwrap_or(name.as_str())
}

impl<'q> BatchReader<'q> {
    /// The job that a name in `AFTER` refers to, even if it no longer exists. `None` if the name refers to a batch.
    pub(crate) fn named_job(&self, name: &ServiceName) -> Option<JobNumber> {
        self.ids.number_of(&JobId::new(name.as_str())?)
    }

    /// The names under which other jobs can depend on this one: its id and its batch name.
    fn dependency_names(&self, number: JobNumber) -> impl Iterator<Item = ServiceName> + use<> {
        let batch = self.table.get(number).and_then(Job::batch).filter(|batch| self.named_job(batch).is_none());
        ServiceName::new(self.ids.id(number).as_str()).into_iter().chain(batch.cloned())
    }

    /// The jobs that a name in `AFTER` refers to, in order of acceptance.
    pub(crate) fn dependency_jobs(&self, name: &ServiceName) -> Vec<(JobNumber, &'q Job)> {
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
            } else if let Some((row, batch)) = self.table.subtotals.batches.get(name).zip(self.records.all.get(name)) {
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

    /// Returns the names in `after` and their transitive dependencies, breadth first. Stops once it has found `limit` names.
    fn upstream(&self, after: &'q After, limit: usize) -> Vec<&'q ServiceName> {
        let mut found = Vec::from_iter(after.awaited());
        let mut seen = BTreeSet::from_iter(after.awaited());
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
                .flat_map(BTreeMap::keys)
                .flat_map(|key| key.iter().map(|it| &it.0));
            let awaited = of_job.into_iter().flat_map(After::awaited).chain(of_batch);
            found.extend(awaited.take(limit).filter(|name| seen.insert(*name)));
        }
        found
    }

    /// The jobs and batches that those in `names` depend on, directly or not, as far as this master still has them.
    fn earlier_stages(&self, names: &[ServiceName], own_batch: Option<&BatchName>) -> Vec<ServiceName> {
        let mut found = BTreeSet::from_iter(names.iter().chain(own_batch).cloned());
        let mut next = names.to_vec();
        while let Some(name) = next.pop() {
            let job = self.named_job(&name).and_then(|number| self.table.get(number));
            let of_job = job.and_then(Job::after).into_iter().flat_map(|after| after.names.iter().cloned());
            let unfinished = self.gates.by_batch.get(&name).into_iter().flat_map(BTreeMap::keys);
            let of_batch = unfinished.flat_map(|key| key.iter().map(|it| it.0.clone())).chain(self.input_names(&name));
            next.extend(of_job.chain(of_batch).filter(|name| found.insert(name.clone())));
        }
        let exists = |name: &ServiceName| {
            self.dependency_progress(&[(name.clone(), true)]).jobs > 0 || !self.gaps_of(name).open.is_empty()
        };
        found.into_iter().filter(|name| !names.contains(name) && Some(name) != own_batch && exists(name)).collect()
    }

    /// Validates a new job's dependencies (`AFTER`), and fills in the options derived from them. An error refuses the
    /// job.
    pub(crate) fn prepare_dependencies(&self, submit: &Submit, options: &mut JobOptions) -> Result<(), ErrorAnswer> {
        let Some(after) = &mut options.after else { return Ok(()) };
        let owner = options.owner.as_deref();
        let refuse = |code, detail: String| {
            Err(ErrorAnswer { retry: false, ..refusal(JobTask::Submit, code, detail + "; nothing was accepted") })
        };
        let is_in_project = CommandSpec::parse(&submit.params).project.is_some();
        after.earlier =
            if is_in_project { self.earlier_stages(&after.names, options.batch.as_ref()) } else { Vec::new() };
        let row = options.row.as_ref().map_or(0, |row| row.as_str().len());
        if submit.params.as_str().len() + row + after.size() > MAX_JSON_BYTES {
            return refuse(
                ErrorCode::BadField,
                format!("the job is too large: `PARAMS` and `AFTER` have more than {MAX_JSON_BYTES} bytes"),
            );
        }
        for name in after.awaited() {
            let progress = self.dependency_progress(&[(name.clone(), after.may_fail(name))]);
            let text = display_name(name, owner);
            let gaps = self.gaps_of(name);
            if gaps.needs_update() && gaps.open.is_empty() {
                return refuse(ErrorCode::WrongState, gaps.describe(text).swap_remove(0));
            }
            if progress.jobs == 0 && gaps.open.is_empty() {
                let detail = "which is not a job or batch on this master; it may be on another master, or have expired";
                return refuse(ErrorCode::NotFound, format!("the job depends on `{text}`, {detail}"));
            }
            if progress.is_cancelled {
                let advice = "run the dependency again with --update, or continue without it with --after-any";
                return refuse(
                    ErrorCode::WrongState,
                    format!("the job could never start: {}; {advice}", self.cancelled_dependency_reason(name, owner)),
                );
            }
        }
        // Nothing depends on a new job's id yet, so a cycle can only pass through its batch.
        if let Some(batch) = &options.batch
            && (after.names.contains(batch)
                || self.gates.awaited.contains_key(batch) && self.upstream(after, usize::MAX).contains(&batch))
        {
            let batch = display_name(batch, owner);
            let detail = format!("the job would wait for its own batch `{batch}`, directly or through other jobs");
            return refuse(ErrorCode::BadField, detail + "; submit the job in another batch");
        }
        after.jobs = self.dependency_progress(&gate_key(after)).jobs;
        after.seen = None;
        // A dependent job runs in its own directory, so it needs a file set for its outputs.
        options.files =
            options.files.take().or_else(|| ServiceName::new(format!("_{}", self.ids.id(self.next_number))));
        Ok(())
    }

    /// The message for a dependency that is, or contains, a cancelled job.
    pub(crate) fn cancelled_dependency_reason(&self, name: &ServiceName, owner: Option<&str>) -> String {
        match self.named_job(name) {
            Some(_) => format!("it depends on job {name}, which was cancelled"),
            None => format!("it depends on batch `{}`, in which a job was cancelled", display_name(name, owner)),
        }
    }

    pub(crate) fn is_blocked_at_gate(&self, number: JobNumber) -> bool {
        let is_held =
            |after: &After| Some(self.gates.gates.get(&gate_key(after))?.blocked.contains(&(after.jobs, number)));
        self.table.get(number).and_then(Job::after).and_then(is_held).unwrap_or(false)
    }

    /// Whether a job is a dependency of one that may still run.
    pub(crate) fn is_awaited(&self, number: JobNumber) -> bool {
        self.dependency_names(number).any(|name| self.gates.awaited.contains_key(&name))
    }

    /// Explains why a job is blocked on its dependencies. `None` if it is not.
    pub(crate) fn why_blocked(&self, number: JobNumber) -> Option<(Cause, String)> {
        if !self.is_blocked_at_gate(number) {
            return None;
        }
        let job = self.table.get(number)?;
        let after = job.after()?;
        // The root cause may be several steps upstream in the pipeline.
        for name in self.upstream(after, MAX_EXPLAINED) {
            let gaps = self.gaps_of(name);
            let is_stuck = !gaps.is_growing() && (gaps.needs_update() || !gaps.open.is_empty());
            let missing = is_stuck.then(|| gaps.describe(display_name(name, job.owner())).swap_remove(0));
            if let Some(cause) =
                missing.or_else(|| if after.any.contains(name) { None } else { self.describe_failed_dependency(name) })
            {
                return Some((Cause::AwaitsRetry, format!("waits for a retry: {cause}")));
            }
        }
        let key = gate_key(after);
        let mut progresses = key.iter().map(|it| (it, self.dependency_progress(std::slice::from_ref(it))));
        let Some(((name, may_fail), progress)) = progresses.find(|(_, progress)| !progress.is_done()) else {
            let state = "some --after jobs are missing on this master; cancel this job if they are lost";
            return Some((Cause::AwaitsOthers, format!("waits for other jobs: {state}")));
        };
        let text = display_name(name, job.owner());
        let state = if let Some(batch) = self.records.all.get(name).filter(|batch| batch.has_missing_jobs()) {
            batch.gaps.describe(text).swap_remove(0)
        } else if progress.jobs == 0 {
            format!("this master has no job or batch `{text}`; cancel this job if that dependency is lost")
        } else if self.named_job(name).is_some() {
            // This message and the next must end with the word "ended". If a user writes `--after $(mutirao submit
            // ...)` without quotes, the message ends up on the command line, and the client uses that word to find
            // where it stops.
            format!("job {name} has not ended")
        } else {
            let state = if *may_fail { "have ended" } else { "have successfully ended" };
            format!("{} of the {} jobs of batch `{text}` {state}", progress.ok, progress.jobs)
        };
        Some((Cause::AwaitsOthers, format!("waits for other jobs: {state}")))
    }

    /// Describes a failed job of the dependency `name`, with the command that retries it.
    fn describe_failed_dependency(&self, name: &ServiceName) -> Option<String> {
        let must_succeed = |it: &&AwaitedDependency| it.gates.iter().any(|key| key.contains(&(name.clone(), false)));
        let failed = &self.gates.awaited.get(name).filter(must_succeed)?.failed;
        let (number, job) =
            failed.iter().find_map(|it| Some((*it, self.table.get(*it).filter(|job| job.has_failed())?)))?;
        let id = self.ids.id(number);
        if self.named_job(name).is_some() {
            return Some(format!("job {id} has failed; to continue: mutirao job retry {id}"));
        }
        let batch = display_name(name, job.owner());
        let others = if failed.len() > 1 { format!(" and {} more", failed.len() - 1) } else { String::new() };
        let verb = if failed.len() > 1 { "have" } else { "has" };
        Some(format!(
            "job {id}{others} of batch `{batch}` {verb} failed; to continue: mutirao batch retry {batch} --failed"
        ))
    }

    /// Explains why jobs of a batch are blocked. A failed dependency takes precedence over other reasons.
    pub(super) fn why_batch_is_blocked(&self, batch: &BatchName) -> Option<(Cause, String)> {
        let gates =
            self.gates.by_batch.get(batch)?.keys().take(MAX_EXPLAINED).filter_map(|key| self.gates.gates.get(key));
        let reasons = gates.filter_map(|gate| self.why_blocked(gate.blocked.first()?.1));
        reasons.min_by_key(|(cause, _)| *cause != Cause::AwaitsRetry)
    }

    /// A cache key that is equal for two jobs only if they depend on the same jobs. `None` if the job has no `AFTER`.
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

    /// Whether a job's dependencies have changed, so that it would now receive only some of their outputs.
    pub fn has_incomplete_dependencies(&self, number: JobNumber) -> bool {
        let key = self.table.get(number).and_then(Job::after).map(gate_key);
        key.is_some_and(|key| self.gates.changes(&key) > 0 && !self.dependency_progress(&key).is_done())
    }

    /// The jobs that depend on `name` and may still run.
    pub(crate) fn dependents(&self, name: &ServiceName) -> Vec<JobNumber> {
        let keys = self.gates.awaited.get(name).into_iter().flat_map(|awaited| awaited.gates.iter());
        keys.filter_map(|key| self.gates.gates.get(key)).flat_map(|gate| gate.jobs.iter().copied()).collect()
    }

    /// Decides, for each gate that waits for the dependency `name`, whether its jobs are to be cancelled or may be
    /// unblocked. Empty if the dependency is neither finished nor cancelled.
    pub(crate) fn verdicts(&self, name: &ServiceName) -> Vec<GateVerdict> {
        let Some(awaited) = self.gates.awaited.get(name) else { return Vec::new() };
        let strict = [(name.clone(), false)];
        let is_cancelled = self.dependency_progress(&strict).is_cancelled;
        if !is_cancelled && !self.dependency_progress(&[(name.clone(), true)]).is_done() {
            return Vec::new();
        }
        let keys = awaited.gates.iter().cloned();
        keys.map(|key| GateVerdict { cancels: is_cancelled && key.contains(&strict[0]), key }).collect()
    }

    /// The blocked jobs that a verdict unblocks or cancels. Carry out earlier verdicts first, because they may cancel
    /// one of these jobs' dependencies.
    pub(crate) fn due_jobs(&self, GateVerdict { key, cancels }: &GateVerdict) -> Vec<JobNumber> {
        let all = self.dependency_progress(key);
        let blocked = self.gates.gates.get(key).into_iter().flat_map(|gate| &gate.blocked);
        let due = blocked.take_while(|(expected, _)| *cancels || all.is_done() && *expected <= all.jobs);
        due.map(|(_, number)| *number).collect()
    }
}

impl BatchEditor<'_> {
    /// Registers a newly inserted job with its dependency gate, if it has dependencies.
    pub(crate) fn join_gate(&mut self, number: JobNumber) {
        let Some((job, after)) = self.table.get(number).and_then(|job| Some((job, job.after()?))) else { return };
        let key = gate_key(after);
        let key = self.gates.gates.get_key_value(&key).map_or(key, |(known, _)| Arc::clone(known));
        for (name, _) in key.iter() {
            if !self.gates.awaited.contains_key(name) {
                let failed = self
                    .reader()
                    .dependency_jobs(name)
                    .into_iter()
                    .filter(|(_, job)| job.has_failed())
                    .map(|it| it.0)
                    .collect();
                // Set `has_released`, because a job restored from disk may already have been unblocked before the
                // restart.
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
            tag: format!("{} {}", self.ids.id(number), self.next_number.0),
            jobs: BTreeSet::new(),
            blocked: BTreeSet::new(),
        };
        self.gates.gates.entry(key).or_insert(new).jobs.insert(number);
    }

    /// Updates the dependency gates when a job's state has become durable, or the job is about to be removed.
    #[inline]
    pub(crate) fn notify_gates(&mut self, number: JobNumber, is_removed: bool) {
        if !self.gates.is_in_use() && self.gates.digests.is_empty() {
            return;
        }
        if is_removed || self.table.get(number).is_some_and(|job| !matches!(job.state, JobState::Ended(_))) {
            self.invalidate_outputs(number);
        }
        let Some(job) = self.table.get(number) else { return };
        for name in self.reader().dependency_names(number) {
            let Some(awaited) = self.gates.awaited.get_mut(&name) else { continue };
            match job.has_failed() && !is_removed {
                true => awaited.failed.insert(number),
                false => awaited.failed.remove(&number),
            };
            self.gates.changed.insert(name);
        }
        if is_removed || matches!(job.status(), Some(JobStatus::Ok | JobStatus::Cancelled)) {
            self.gates.leave(number, job);
            if let Some(batch) = job.batch().filter(|batch| !is_removed && self.reader().is_mixed(batch)) {
                self.gates.mixed.insert(batch.clone());
            }
        }
    }

    /// Records that the outputs which this job passes to its dependents have changed.
    #[inline]
    pub(crate) fn invalidate_outputs(&mut self, number: JobNumber) {
        if self.gates.is_restoring || !self.gates.is_in_use() && self.gates.digests.is_empty() {
            return;
        }
        for name in self.reader().dependency_names(number) {
            self.gates.digests.remove(&name);
            let Some(awaited) = self.gates.awaited.get_mut(&name) else { continue };
            awaited.changes += 1;
            if std::mem::take(&mut awaited.has_released) {
                self.gates.invalidated.insert(name);
            }
        }
    }

    /// Lets a job start even if its dependencies now have fewer jobs than at its submission. Returns whether the caller
    /// must also reset the job count that is stored in the job's `AFTER`.
    pub(crate) fn waive_job_count(&mut self, number: JobNumber) -> bool {
        let Some(after) = self.table.get(number).and_then(Job::after).filter(|it| it.jobs > 0) else { return false };
        if let Some(gate) = self.gates.gates.get_mut(&gate_key(after))
            && gate.blocked.remove(&(after.jobs, number))
        {
            gate.blocked.insert((0, number));
        }
        true
    }

    /// Blocks a QUEUED job unless its dependencies are done. Returns whether it must stay out of its ready queue.
    pub(crate) fn block(&mut self, number: JobNumber) -> bool {
        let job = self.table.get(number).filter(|job| job.state == JobState::Queued);
        let Some(after) = job.and_then(Job::after) else { return false };
        let key = gate_key(after);
        let progress = self.reader().dependency_progress(&key);
        if self.gates.is_restoring || progress.is_cancelled {
            self.gates.changed.extend(after.awaited().cloned());
        } else if progress.is_done() && progress.jobs >= after.jobs {
            for name in after.awaited() {
                self.gates.awaited.entry(name.clone()).and_modify(|awaited| awaited.has_released = true);
            }
            return false;
        }
        let Some(gate) = self.gates.gates.get_mut(&key) else { return false };
        gate.blocked.insert((after.jobs, number));
        true
    }

    /// Removes a job from its gate's blocked jobs, when the queue takes it out of the index of DELAYED jobs. Returns
    /// whether it was blocked.
    pub(crate) fn unblock(&mut self, number: JobNumber) -> bool {
        let Some(after) = self.table.get(number).and_then(Job::after) else { return false };
        self.gates.gates.get_mut(&gate_key(after)).is_some_and(|gate| gate.blocked.remove(&(after.jobs, number)))
    }

    /// Pins a finished job if one of its dependents may still run. Returns whether it must be exempted from expiry.
    pub(crate) fn pin(&mut self, number: JobNumber) -> bool {
        let name = self.reader().dependency_names(number).find(|name| self.gates.awaited.contains_key(name));
        let Some(awaited) = name.and_then(|name| self.gates.awaited.get_mut(&name)) else { return false };
        awaited.pinned.push(number);
        true
    }
}

impl Batches {
    /// Whether any job or batch currently has dependents.
    #[inline]
    pub(crate) fn has_dependents(&self) -> bool {
        self.gates.is_in_use()
    }

    /// Keeps all gates closed while jobs are being restored from disk.
    #[inline]
    pub(crate) fn set_restoring(&mut self, is_restoring: bool) {
        self.gates.is_restoring = is_restoring;
    }

    /// Pops a dependency that changed after a job that depends on it had already been unblocked.
    #[inline]
    pub(crate) fn pop_invalidated(&mut self) -> Option<ServiceName> {
        self.gates.invalidated.pop_first()
    }

    /// Pops a batch whose jobs ran with different versions of their dependencies' outputs, and must be reviewed.
    #[inline]
    pub(crate) fn pop_mixed(&mut self) -> Option<BatchName> {
        self.gates.mixed.pop_first()
    }

    /// Schedules a check of the gates that wait for `name`.
    pub(crate) fn recheck(&mut self, name: &ServiceName) {
        self.gates.mark_changed(name);
    }

    /// Pops a dependency whose waiting jobs must be checked. If no job depends on it any more, also returns its
    /// finished jobs that were kept past their expiry, which the caller must unpin.
    #[inline]
    pub(crate) fn pop_unchecked(&mut self) -> Option<(ServiceName, Vec<JobNumber>)> {
        let name = self.gates.changed.pop_first()?;
        let is_unused = self.gates.awaited.get(&name).is_some_and(|awaited| awaited.gates.is_empty());
        let unused = if is_unused { self.gates.awaited.remove(&name) } else { None };
        Some((name, unused.unwrap_or_default().pinned))
    }

    /// Whether all dependency tracking state has been freed, apart from cached digests.
    #[cfg(test)]
    pub(crate) fn has_no_gates(&self) -> bool {
        DependencyGates { digests: BTreeMap::new(), ..self.gates.clone() } == DependencyGates::default()
    }
}

impl DependencyGates {
    /// Whether any job or batch currently has dependents.
    #[inline]
    pub(super) fn is_in_use(&self) -> bool {
        !self.awaited.is_empty()
    }

    /// Schedules a dependency to be checked by `Queue::open_gates`.
    pub(super) fn mark_changed(&mut self, name: &ServiceName) {
        if self.awaited.contains_key(name) {
            self.changed.insert(name.clone());
        }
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

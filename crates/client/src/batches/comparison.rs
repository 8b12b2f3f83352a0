//! Diffs the jobs that a batch should have against the jobs that it has, without doing any I/O.
//!
//! Each existing job matches at most one new job, so duplicate inputs remain separate jobs.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Bound;

use mutirao_wire::batch::{BatchJob, NewPosition, digest};
use mutirao_wire::command::{CommandSpec, may_have_datasets};
use mutirao_wire::option_table::{JOB_OPTIONS, appended_identity};
use mutirao_wire::stable_text::format_stable;
use mutirao_wire::{JobId, JobOptions, JobStatus, ServiceName, Submit};

use super::uses::{CHANGED_FILES, MAX_NAMED, Outdated};

/// Digests of everything that determines a job's result, except the outputs of its dependencies, which the master
/// compares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct JobIdentity {
    /// A digest of what distinguishes the job from the others in its batch: its input value, or else its parameters. An
    /// old and a new job with the same `input` count as versions of the same job.
    pub input: u64,
    /// A digest of the service, the parameters, and the names of the dependencies.
    pub command: u64,
    pub files: u64,
    /// A digest of the job's limits and resource needs. Changing them does not invalidate a successful result, but
    /// affects unfinished jobs, which may be waiting because of the old values.
    pub(super) settings: u32,
    /// A digest of the conda environment. It only serves to tell the user why a job runs again, because `files` already
    /// changes with the environment.
    pub conda: Option<u16>,
}

/// The value of [`JobIdentity::settings`]. The text is frozen; the table of options appends the later ones.
pub(super) fn settings_digest(submit: &Submit, options: &JobOptions) -> u32 {
    let Submit { priority, delay, timeout, attempts, .. } = submit;
    let JobOptions { queue, retry_on_exit, copies, local, needs, checkpoint, stop_within, preemptible, .. } = options;
    let settings = format_stable(
        "(%, %, %, %, %, %, %, %, %, %, %)",
        &[priority, delay, timeout, attempts, queue, retry_on_exit, copies, local, needs, checkpoint, stop_within],
    );
    let preemptible = if *preemptible { " preemptible" } else { "" };
    digest([settings.0 + preemptible + &appended_identity(JOB_OPTIONS, options)]) as u32
}

impl JobIdentity {
    /// Computes a job's identity. `files` is a digest of its input files.
    pub(crate) fn of(submit: &Submit, options: &JobOptions, input: &str, files: &str) -> JobIdentity {
        let names = |names: &[ServiceName]| Vec::from_iter(names.iter().map(ServiceName::as_str)).join(" ");
        let after = options.after.as_ref().map(|it| [names(&it.names), names(&it.any), it.take.join("\0")].join("\n"));
        let command = format!("{}.{} {}\n{}", submit.service, submit.method, submit.params, after.unwrap_or_default());
        let settings = settings_digest(submit, options);
        JobIdentity {
            input: digest([input]),
            command: digest([command]),
            files: digest([files]),
            settings,
            conda: None,
        }
    }

    /// Like [`JobIdentity::of`], for a job with a parsed command. The versions of its datasets and conda environment
    /// count as files. If there is no `input`, the remaining parameters identify the job within its batch.
    pub(crate) fn for_command(
        spec: &CommandSpec,
        submit: &Submit,
        options: &JobOptions,
        input: Option<&str>,
        files: &str,
    ) -> JobIdentity {
        let split = if may_have_datasets(&submit.params) { spec.split_versions() } else { None };
        let (submit, versions) = match split {
            Some((params, versions)) => (&Submit { params, ..submit.clone() }, versions),
            None => (submit, String::new()),
        };
        let input = input.unwrap_or(submit.params.as_str());
        // The digest is cut to 16 bits, because the encoded identity has no room for more.
        let conda = spec.conda.as_ref().map(|conda| digest([&conda.id]) as u16);
        JobIdentity { conda, ..JobIdentity::of(submit, options, input, &format!("{files}{versions}")) }
    }

    /// The identity of this job with the variables that have this digest, if it gets any.
    pub(crate) fn with_variables(self, variables: Option<&str>) -> JobIdentity {
        let command = variables.map_or(self.command, |variables| digest([format!("{:x} {variables}", self.command)]));
        JobIdentity { command, ..self }
    }

    /// Encodes the identity as the string that is stored with the job in [`JobOptions::identity`].
    pub(crate) fn to_name(self) -> Option<ServiceName> {
        let conda = self.conda.map(|conda| format!("-{conda:x}")).unwrap_or_default();
        ServiceName::new(format!("{:x}-{:x}-{:x}-{:x}{conda}", self.input, self.command, self.files, self.settings))
    }

    /// Parses a job's stored identity. `None` if it has none, or one written by another program.
    pub(crate) fn from_job(job: &BatchJob) -> Option<JobIdentity> {
        JobIdentity::from_name(job.identity.as_ref()?)
    }

    /// The inverse of [`JobIdentity::to_name`].
    pub(crate) fn from_name(name: &ServiceName) -> Option<JobIdentity> {
        let mut parts = name.as_str().split('-').map(|part| u64::from_str_radix(part, 16).ok());
        let mut next = || parts.next().flatten();
        Some(JobIdentity {
            input: next()?,
            command: next()?,
            files: next()?,
            settings: next()?.try_into().ok()?,
            conda: next().and_then(|conda| conda.try_into().ok()),
        })
    }

    pub(crate) fn work_key(self) -> [u64; 3] {
        [self.input, self.command, self.files]
    }
}

/// Which unchanged jobs a batch update keeps instead of running them again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeepPolicy {
    Nothing,
    /// Keep jobs that have succeeded or may still succeed.
    UnlessFailed,
    /// Keep failed jobs too.
    UnlessCancelled,
}

/// A summary of the jobs that an update kept, ran and removed. Its `Display` form also gives the reasons for running
/// them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct UpdateReport {
    /// The number of unchanged jobs, which are kept with their results.
    pub kept: usize,
    /// How many of the kept jobs are unfinished, and get a different priority, limits or set of workers.
    pub rescheduled: usize,
    /// The number of jobs that an earlier update removed from the batch, and that this one restores with their stored
    /// results.
    pub restored: usize,
    /// The number of jobs to run, by reason.
    pub run: BTreeMap<&'static str, usize>,
    /// The number of jobs that are removed without a replacement.
    pub removed: usize,
    /// Some of the files whose changes make jobs run again.
    pub changed: BTreeSet<String>,
}

impl fmt::Display for UpdateReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} kept, ", self.kept)?;
        if self.restored > 0 {
            write!(f, "{} restored, ", self.restored)?;
        }
        write!(f, "{} to run", self.run.values().sum::<usize>())?;
        if !self.run.is_empty() {
            write!(
                f,
                " ({})",
                Vec::from_iter(self.run.iter().map(|(why, count)| format!("{count} {why}"))).join(", ")
            )?;
        }
        if self.rescheduled > 0 {
            write!(f, ", options of {} changed in place", self.rescheduled)?;
        }
        if self.removed > 0 { write!(f, ", {} to remove", self.removed) } else { Ok(()) }
    }
}

/// The state of comparing a batch's new jobs with its existing ones.
#[derive(Default)]
pub(crate) struct BatchComparison {
    /// The existing jobs. An entry becomes `None` once its job is kept or moved to `to_remove`.
    existing: Vec<Option<BatchJob>>,
    /// The existing jobs that may be kept, as (digests of input, command and files; position in the batch; index in
    /// `existing`). The index is reversed, so that the newer of two otherwise equal jobs sorts first.
    keepable: BTreeSet<([u64; 3], Option<u64>, Reverse<usize>)>,
    /// The indexes of the existing jobs that no new job has matched yet, by input.
    unclaimed: BTreeSet<(Option<u64>, Reverse<usize>)>,
    /// The verdicts on the uses of the existing jobs that were checked, by their indexes.
    checked: BTreeMap<usize, Option<Outdated>>,
    /// Maps job ids to indexes in `existing`. Built on first use.
    indexes: Option<BTreeMap<JobId, usize>>,
    pub(super) to_remove: Vec<JobId>,
    /// The jobs that are removed although no new one takes their place.
    pub(super) dropped: BTreeSet<JobId>,
    /// Jobs that an earlier update removed but whose results were retained, and that the current update restores to the
    /// batch.
    pub(super) to_restore: Vec<JobId>,
    pub(super) moves: Vec<NewPosition>,
    /// Whether all work of the existing jobs is discarded, including their checkpoints.
    discards_all: bool,
    /// The old job that was just replaced, with its index in `existing`. Set only if its replacement may resume from
    /// its checkpoint.
    unfinished: Option<(usize, BatchJob)>,
    pub(crate) report: UpdateReport,
    pub(crate) rescheduling: super::reschedule::Rescheduling,
}

impl BatchComparison {
    /// Starts a comparison with the batch's existing `jobs`, oldest first.
    pub(crate) fn new(jobs: impl IntoIterator<Item = BatchJob>, keep: KeepPolicy) -> BatchComparison {
        let mut comparison =
            BatchComparison { discards_all: keep == KeepPolicy::Nothing, ..BatchComparison::default() };
        for (index, job) in jobs.into_iter().enumerate() {
            let identity = JobIdentity::from_job(&job);
            let is_keepable = match job.status {
                JobStatus::Cancelled => false,
                JobStatus::Nok | JobStatus::Buried => keep == KeepPolicy::UnlessCancelled,
                _ => keep != KeepPolicy::Nothing,
            };
            if let Some(identity) = identity.filter(|_| is_keepable && !job.is_outdated) {
                // Sort jobs that an earlier update removed last, so that jobs still in the batch are preferred.
                let position = if job.is_displaced { Some(u64::MAX) } else { job.position };
                comparison.keepable.insert((identity.work_key(), position, Reverse(index)));
            }
            if !job.is_displaced {
                comparison.unclaimed.insert((identity.map(|it| it.input), Reverse(index)));
            }
            comparison.existing.push(Some(job));
        }
        comparison
    }

    /// The existing jobs that are neither kept nor removed yet, oldest first. None if all are discarded anyway.
    pub(crate) fn existing(&self) -> impl Iterator<Item = &BatchJob> {
        self.existing.iter().take(if self.discards_all { 0 } else { usize::MAX }).flatten()
    }

    /// The identity under which a job is stored that has the input and command of `new`, and that `check` does not find
    /// outdated. It is `new` if there is none. `check` also gets the job's digest of files, and those that fail it can no
    /// longer be kept.
    pub(crate) fn find_current(
        &mut self,
        new: JobIdentity,
        check: &dyn Fn(&BatchJob, u64) -> Option<Outdated>,
    ) -> JobIdentity {
        if self.discards_all {
            return new;
        }
        let key = |files| [new.input, new.command, files];
        let mut after = Bound::Included((key(0), None, Reverse(usize::MAX)));
        let mut best = None;
        while let Some(&entry) = self.keepable.range((after, Bound::Unbounded)).next()
            && let ([input, command, files], _, Reverse(index)) = entry
            && [input, command] == [new.input, new.command]
        {
            after = Bound::Excluded(entry);
            let Some(job) = &self.existing[index] else { continue };
            if self.checked.entry(index).or_insert_with(|| check(job, files)).is_some() {
                self.keepable.remove(&entry);
            } else if job.status.is_ended() {
                best = best.into_iter().chain([(job.is_displaced, files != new.files, files)]).min();
                after = Bound::Excluded((key(files), Some(u64::MAX), Reverse(0)));
            } else {
                best = Some((false, false, files));
            }
        }
        // The summary gives the reason even if the job could not have been kept anyway.
        if let (None, Some(index)) = (best, self.earlier_index(new.input))
            && let Some(job) = &self.existing[index]
            && let Some(old) = JobIdentity::from_job(job)
        {
            self.checked.entry(index).or_insert_with(|| check(job, old.files));
        }
        best.map_or(new, |(.., files)| JobIdentity { files, ..new })
    }

    /// Matches the next new job against the existing ones. Returns the id of the job to keep in its place, if any.
    pub(crate) fn match_job(&mut self, identity: JobIdentity, position: Option<u64>) -> Option<JobId> {
        self.unfinished = None;
        let same_work =
            (identity.work_key(), None, Reverse(usize::MAX))..=(identity.work_key(), Some(u64::MAX), Reverse(0));
        while let Some(entry) = self.keepable.range(same_work.clone()).next().copied() {
            self.keepable.remove(&entry);
            let (.., Reverse(index)) = entry;
            let fits = |job: &mut BatchJob| {
                job.status.is_ended()
                    || JobIdentity::from_job(job) == Some(identity) && self.rescheduling.has_wanted_reach(job)
                    || self.rescheduling.try_reschedule(job, identity)
            };
            let Some(job) = self.existing[index].take_if(fits) else { continue };
            return Some(self.claim(index, job, identity, position));
        }
        let why = self.replace(identity).unwrap_or("new");
        *self.report.run.entry(why).or_default() += 1;
        None
    }

    /// Keeps the existing job `id` as the match for the next new job, without comparing the two. Does nothing if `id`
    /// is no longer in the batch.
    pub(crate) fn keep(&mut self, id: &JobId, position: Option<u64>) {
        let indexes = || {
            self.existing.iter().enumerate().filter_map(|(at, job)| Some((job.as_ref()?.job_id.clone(), at))).collect()
        };
        let indexes = self.indexes.take().unwrap_or_else(indexes);
        let Some(&index) = self.indexes.insert(indexes).get(id) else { return };
        if let Some(identity) = self.existing[index].as_ref().and_then(JobIdentity::from_job)
            && let Some(job) = self.existing[index].take()
        {
            self.claim(index, job, identity, position);
        }
    }

    fn claim(&mut self, index: usize, job: BatchJob, identity: JobIdentity, position: Option<u64>) -> JobId {
        self.unclaimed.remove(&(Some(identity.input), Reverse(index)));
        if let Some(position) = position
            && job.position != Some(position)
        {
            self.moves.push(NewPosition { job_id: job.job_id.clone(), position });
        }
        if job.is_displaced {
            self.replace(identity);
            self.to_restore.push(job.job_id.clone());
            self.report.restored += 1;
        } else {
            self.report.kept += 1;
        }
        job.job_id
    }

    /// Whether a job with the same input, command and files could be kept.
    pub(crate) fn has_work(&self, identity: JobIdentity) -> bool {
        let work = identity.work_key();
        let same_work = (work, None, Reverse(usize::MAX))..=(work, Some(u64::MAX), Reverse(0));
        self.keepable.range(same_work).any(|(.., Reverse(index))| self.existing[*index].is_some())
    }

    /// Whether the job that this one would replace has the same input, command and files, and has not succeeded.
    pub(crate) fn has_unfinished_work(&self, identity: JobIdentity) -> bool {
        let unfinished = self.earlier_version(identity.input).filter(|job| job.status != JobStatus::Ok);
        unfinished.and_then(JobIdentity::from_job).is_some_and(|old| old.work_key() == identity.work_key())
    }

    /// The keepable jobs with the input of `new`, but another command.
    pub(crate) fn with_other_command(&self, new: JobIdentity) -> impl Iterator<Item = &BatchJob> {
        let versions = self.keepable.range(([new.input, 0, 0], None, Reverse(usize::MAX))..);
        let versions = versions.take_while(move |([input, ..], ..)| *input == new.input);
        let others = versions.filter(move |([_, command, _], ..)| *command != new.command);
        others.filter_map(|(.., Reverse(index))| self.existing[*index].as_ref())
    }

    /// The job that a new one with this input would replace.
    pub(crate) fn earlier_version(&self, input: u64) -> Option<&BatchJob> {
        self.existing[self.earlier_index(input)?].as_ref()
    }

    fn earlier_index(&self, input: u64) -> Option<usize> {
        let versions = (Some(input), Reverse(usize::MAX))..=(Some(input), Reverse(0));
        self.unclaimed.range(versions).next().map(|(_, Reverse(index))| *index)
    }

    /// Marks the previous version of a job as replaced, and returns the reason. `None` if there is no previous version.
    fn replace(&mut self, new: JobIdentity) -> Option<&'static str> {
        let index = self.earlier_index(new.input)?;
        self.unclaimed.remove(&(Some(new.input), Reverse(index)));
        let job = self.existing[index].as_ref()?;
        let old = JobIdentity::from_job(job)?;
        let checked = self.checked.get(&index);
        let outdated = checked.and_then(Option::as_ref);
        if self.report.changed.len() <= MAX_NAMED {
            self.report.changed.extend(outdated.iter().flat_map(|it| &it.files).chain(&job.changed).cloned());
        }
        let why = match job.status {
            _ if old.conda != new.conda => "with changed conda packages",
            _ if old.command != new.command => "with a changed command, directory or variable",
            _ if checked.is_none() && old.files != new.files => CHANGED_FILES,
            _ if let Some(outdated) = outdated => outdated.why,
            JobStatus::Nok | JobStatus::Buried => "failed before",
            JobStatus::Cancelled => "cancelled before",
            _ if job.is_lost => "with lost outputs",
            _ if job.is_undecided => "with unfinished dependencies",
            _ if job.is_outdated => "with changed dependencies",
            _ if old.settings != new.settings || !job.status.is_ended() && !self.rescheduling.has_wanted_reach(job) => {
                "with changed options"
            }
            _ => "unchanged",
        };
        // Do not resume a job that failed with the same limits, because its checkpoint may have caused the failure.
        let may_resume = job.status != JobStatus::Ok && (job.status != JobStatus::Nok || old.settings != new.settings);
        let is_current = old.work_key() == new.work_key() && !job.is_outdated && outdated.is_none();
        if may_resume && is_current && !self.discards_all {
            self.unfinished = Some((index, job.clone()));
        }
        // Keep a successful result until the update ends, but remove any other job now, so that it uses no slot.
        self.to_remove.extend(self.existing[index].take_if(|job| job.status != JobStatus::Ok).map(|job| job.job_id));
        Some(why)
    }

    /// The job from whose checkpoint the latest new job may resume.
    pub(crate) fn unfinished(&self) -> Option<&BatchJob> {
        self.unfinished.as_ref().map(|(_, job)| job)
    }

    /// Cancels the pending removal of the job in `self.unfinished`. It is removed at the end of the update instead, so
    /// that an interrupted update does not lose its checkpoint. With `permanently`, it is not removed at all.
    pub(crate) fn retain_unfinished(&mut self, permanently: bool) {
        let Some((index, job)) = self.unfinished.take() else { return };
        self.to_remove.retain(|id| *id != job.job_id);
        self.keepable.retain(|(.., Reverse(other))| *other != index);
        self.existing[index] = (!permanently).then_some(job);
    }

    /// Takes the jobs that no new job has matched, and whose files nobody has saved, out of those to remove.
    pub(super) fn take_unsaved_leftovers(&mut self) -> Vec<JobId> {
        let leftovers = self.unclaimed.iter().map(|(_, Reverse(index))| *index);
        leftovers.filter_map(|index| Some(self.existing[index].take_if(|job| job.has_unsaved)?.job_id)).collect()
    }

    /// Marks the replaced jobs for removal. With `is_full_update`, jobs that no new job has matched are removed too.
    pub(crate) fn finish(&mut self, is_full_update: bool) -> UpdateReport {
        if is_full_update {
            self.report.removed = self.unclaimed.len();
            let unclaimed = self.unclaimed.iter().filter_map(|(_, Reverse(index))| self.existing[*index].as_ref());
            self.dropped = unclaimed.map(|job| job.job_id.clone()).collect();
        } else {
            self.unclaimed.iter().for_each(|(_, Reverse(index))| self.existing[*index] = None);
        }
        let rest = self.existing.iter_mut().filter_map(Option::take);
        self.to_remove.extend(rest.filter(|job| !job.is_displaced).map(|job| job.job_id));
        self.report.rescheduled = self.rescheduling.count;
        self.report.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(input: u64) -> JobIdentity {
        JobIdentity { input, command: 0, files: 0, settings: 0, conda: None }
    }

    fn comparison(jobs: &[(u64, JobStatus)]) -> BatchComparison {
        let job = |(&(input, status), position): (&(u64, JobStatus), u64)| BatchJob {
            job_id: JobId::new(position.to_string()).unwrap(),
            status,
            identity: identity(input).to_name(),
            position: Some(position),
            is_outdated: false,
            is_undecided: false,
            changed: None,
            is_lost: false,
            schedule: None,
            lab_only: false,
            is_displaced: false,
            has_unsaved: false,
            may_have_unsaved: false,
            is_unread: false,
        };
        BatchComparison::new(jobs.iter().zip(1..).map(job), KeepPolicy::UnlessFailed)
    }

    #[test]
    fn an_identity_has_the_value_that_version_0_3_has_stored() {
        let submit = Submit { attempts: Some(2), ..Submit::to("a.b", &serde_json::json!([1])).unwrap() };
        let name = JobIdentity::of(&submit, &JobOptions::default(), "in", "files").to_name().unwrap();
        assert_eq!(name.as_str(), "fc9592ea161532a4-b89e2596b8352373-7aad4f1eeeac7c9f-5c47a85b");
    }

    #[test]
    fn staying_in_the_lab_is_no_part_of_an_identity() {
        let submit = Submit::to("shell.run", &serde_json::json!({})).unwrap();
        let in_lab = JobOptions { lab_only: true, ..Default::default() };
        assert_eq!(settings_digest(&submit, &in_lab), settings_digest(&submit, &JobOptions::default()));
    }

    #[test]
    fn a_result_that_was_stored_with_ignored_needs_is_kept_and_a_waiting_job_is_replaced_with_a_reason() {
        let submit = Submit::to("shell.run", &serde_json::json!({"line": "a", "setup": {"command": ["b"]}})).unwrap();
        let settings = settings_digest(&submit, &JobOptions::default());
        // The stored digests covered a need of the setup, so they differ from that of the same job today.
        let mut batch = comparison(&[(1, JobStatus::Ok), (2, JobStatus::Queued)]);
        batch.rescheduling.wanted = Some((submit, JobOptions::default()));
        let found = [1, 2].map(|input| batch.match_job(JobIdentity { settings, ..identity(input) }, Some(input)));
        assert_eq!(found, [JobId::new("1"), None]);
        assert_eq!(batch.unfinished().map(|job| job.job_id.as_str()), Some("2"), "its checkpoint is passed on");
        assert_eq!(batch.finish(true).to_string(), "1 kept, 1 to run (1 with changed options)");
    }

    #[test]
    fn a_job_whose_options_are_fixed_is_replaced_if_it_must_stay_in_the_lab() {
        let mut batch = comparison(&[(1, JobStatus::Ok), (2, JobStatus::Delayed)]);
        let options = JobOptions { lab_only: true, ..Default::default() };
        batch.rescheduling.wanted = Some((Submit::to("a.b", &serde_json::json!(1)).unwrap(), options));
        assert_eq!([1, 2].map(|input| batch.match_job(identity(input), Some(input))), [JobId::new("1"), None]);
    }

    #[test]
    fn a_job_is_kept_once_wherever_its_input_has_moved() {
        let mut batch = comparison(&[(7, JobStatus::Ok), (8, JobStatus::Ok), (9, JobStatus::Nok)]);
        let found = [(8, 1), (8, 2), (9, 3)].map(|(input, position)| batch.match_job(identity(input), Some(position)));
        assert_eq!(found, [JobId::new("2"), None, None]);
        assert_eq!(batch.moves, [NewPosition { job_id: JobId::new("2").unwrap(), position: 1 }]);
        assert_eq!(batch.finish(true).to_string(), "1 kept, 2 to run (1 failed before, 1 new), 1 to remove");
        assert_eq!(Vec::from_iter(batch.to_remove.iter().map(JobId::as_str)), ["3", "1"]);
    }

    #[test]
    fn other_limits_replace_a_job_only_if_it_has_not_ended() {
        let mut batch = comparison(&[(1, JobStatus::Ok), (2, JobStatus::Queued)]);
        let found = [1, 2].map(|input| batch.match_job(JobIdentity { settings: 5, ..identity(input) }, Some(input)));
        assert_eq!(found, [JobId::new("1"), None]);
    }

    #[test]
    fn continuing_removes_only_the_jobs_that_it_replaces() {
        let mut batch = comparison(&[(1, JobStatus::Ok), (2, JobStatus::Ok)]);
        batch.match_job(JobIdentity { files: 5, ..identity(2) }, Some(1));
        batch.finish(false);
        assert_eq!(batch.to_remove, [JobId::new("2").unwrap()]);
    }
}

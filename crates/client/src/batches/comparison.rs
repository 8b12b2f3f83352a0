//! Compares the jobs that a batch should have with those that it has. It does no I/O.
//!
//! An earlier job is kept for at most one new job, so equal inputs stay separate jobs.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use mutirao_wire::batch::{BatchJob, NewPlace, digest};
use mutirao_wire::command::{CommandSpec, may_have_datasets};
use mutirao_wire::spelling::spelled;
use mutirao_wire::{JobId, JobOptions, JobStatus, ServiceName, Submit};

/// What decides the result of a job, apart from the outputs of its predecessors, which its master compares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    /// What tells the job from the others of its batch. Jobs with the same `input` are versions of one job.
    pub input: u64,
    /// The service, the parameters, and the names of the predecessors.
    pub command: u64,
    pub files: u64,
    /// Limits and needs. They count only until the job has ended, because it may be waiting for the wrong ones.
    pub(super) settings: u32,
    /// The conda environment. It only names the reason for a run, because `files` covers it.
    pub conda: Option<u16>,
}

/// The value of [`Identity::settings`].
pub(super) fn settings_digest(submit: &Submit, options: &JobOptions) -> u32 {
    let Submit { priority, delay, timeout, attempts, .. } = submit;
    let JobOptions { queue, retry_on_exit, copies, local, needs, checkpoint, stop_within, .. } = options;
    let settings = spelled(
        "(%, %, %, %, %, %, %, %, %, %, %)",
        &[priority, delay, timeout, attempts, queue, retry_on_exit, copies, local, needs, checkpoint, stop_within],
    );
    digest([settings.0]) as u32
}

impl Identity {
    /// `files` stands for the content of its input files.
    pub(crate) fn of(submit: &Submit, options: &JobOptions, input: &str, files: &str) -> Identity {
        let names = |names: &[ServiceName]| Vec::from_iter(names.iter().map(ServiceName::as_str)).join(" ");
        let after = options.after.as_ref().map(|it| [names(&it.names), names(&it.any), it.take.join("\0")].join("\n"));
        let command = format!("{}.{} {}\n{}", submit.service, submit.method, submit.params, after.unwrap_or_default());
        let settings = settings_digest(submit, options);
        Identity { input: digest([input]), command: digest([command]), files: digest([files]), settings, conda: None }
    }

    /// Like [`Identity::of`], for a job with this parsed command. The versions of its datasets and its conda environment
    /// count as files. Without an `input`, the rest of its parameters tells it from the other jobs.
    pub(crate) fn of_command(
        spec: &CommandSpec,
        submit: &Submit,
        options: &JobOptions,
        input: Option<&str>,
        files: &str,
    ) -> Identity {
        let split = if may_have_datasets(&submit.params) { spec.split_versions() } else { None };
        let (submit, versions) = match split {
            Some((params, versions)) => (&Submit { params, ..submit.clone() }, versions),
            None => (submit, String::new()),
        };
        let input = input.unwrap_or(submit.params.as_str());
        // A name has no room for more bits.
        let conda = spec.conda.as_ref().map(|conda| digest([&conda.id]) as u16);
        Identity { conda, ..Identity::of(submit, options, input, &format!("{files}{versions}")) }
    }

    /// The value for [`JobOptions::identity`].
    pub(crate) fn to_name(self) -> Option<ServiceName> {
        let conda = self.conda.map(|conda| format!("-{conda:x}")).unwrap_or_default();
        ServiceName::new(format!("{:x}-{:x}-{:x}-{:x}{conda}", self.input, self.command, self.files, self.settings))
    }

    /// `None` if the job has none, or that of another program.
    pub(crate) fn of_job(job: &BatchJob) -> Option<Identity> {
        let mut parts = job.identity.as_ref()?.as_str().split('-').map(|part| u64::from_str_radix(part, 16).ok());
        let mut next = || parts.next().flatten();
        Some(Identity {
            input: next()?,
            command: next()?,
            files: next()?,
            settings: next()?.try_into().ok()?,
            conda: next().and_then(|conda| conda.try_into().ok()),
        })
    }

    fn work(self) -> [u64; 3] {
        [self.input, self.command, self.files]
    }
}

/// Which of the unchanged jobs are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keep {
    Nothing,
    /// Those that are OK, or may still become so.
    Good,
    /// Also those that have failed.
    Uncancelled,
}

/// What an update has kept, run and removed. As text it also says what has changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct UpdateReport {
    /// How many jobs are unchanged, and stay with their results.
    pub kept: usize,
    /// How many of these have not ended, and get another priority or other limits.
    pub rescheduled: usize,
    /// How many results that an earlier update had displaced return to the batch without running.
    pub restored: usize,
    /// How many jobs run, for each reason.
    pub run: BTreeMap<&'static str, usize>,
    /// How many jobs leave the batch without a new one in their place.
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

/// The state of one comparison.
#[derive(Default)]
pub(crate) struct Comparison {
    /// `None` once a job is kept, or is in `leaving`.
    earlier: Vec<Option<BatchJob>>,
    /// The indexes of those that may be kept, by their work and place. Of two runs, the later one comes first.
    keepable: BTreeSet<([u64; 3], Option<u64>, Reverse<usize>)>,
    /// The indexes of those that no new job stands for yet, by their input.
    unclaimed: BTreeSet<(Option<u64>, Reverse<usize>)>,
    /// The index of each job, once one is asked for by its id.
    indexes: Option<BTreeMap<JobId, usize>>,
    pub(super) leaving: Vec<JobId>,
    /// The displaced jobs that return to the batch.
    pub(super) returning: Vec<JobId>,
    pub(super) moves: Vec<NewPlace>,
    /// Whether no work of the earlier jobs is to be used.
    starts_afresh: bool,
    /// The job that the last new one has replaced, if its checkpoint is as good for that one.
    unfinished: Option<(usize, BatchJob)>,
    pub(crate) report: UpdateReport,
    pub(crate) rescheduling: super::reschedule::Rescheduling,
}

impl Comparison {
    /// `jobs`: what the batch has, oldest first.
    pub(crate) fn new(jobs: impl IntoIterator<Item = BatchJob>, keep: Keep) -> Comparison {
        let mut comparison = Comparison { starts_afresh: keep == Keep::Nothing, ..Comparison::default() };
        for (index, job) in jobs.into_iter().enumerate() {
            let identity = Identity::of_job(&job);
            let is_keepable = match job.status {
                JobStatus::Cancelled => false,
                JobStatus::Nok | JobStatus::Buried => keep == Keep::Uncancelled,
                _ => keep != Keep::Nothing,
            };
            if let Some(identity) = identity.filter(|_| is_keepable && !job.is_outdated) {
                // The jobs that are still in the batch come first.
                let place = if job.is_displaced { Some(u64::MAX) } else { job.place };
                comparison.keepable.insert((identity.work(), place, Reverse(index)));
            }
            if !job.is_displaced {
                comparison.unclaimed.insert((identity.map(|it| it.input), Reverse(index)));
            }
            comparison.earlier.push(Some(job));
        }
        comparison
    }

    /// Takes the next job that the batch should have. Returns the earlier job that is kept for it, if there is one.
    pub(crate) fn find(&mut self, identity: Identity, place: Option<u64>) -> Option<JobId> {
        self.unfinished = None;
        let same_work = (identity.work(), None, Reverse(usize::MAX))..=(identity.work(), Some(u64::MAX), Reverse(0));
        while let Some(entry) = self.keepable.range(same_work.clone()).next().copied() {
            self.keepable.remove(&entry);
            let (.., Reverse(index)) = entry;
            let fits = |job: &mut BatchJob| {
                job.status.is_ended()
                    || Identity::of_job(job) == Some(identity)
                    || self.rescheduling.adopt(job, identity)
            };
            let Some(job) = self.earlier[index].take_if(fits) else { continue };
            return Some(self.claim(index, job, identity, place));
        }
        let why = self.replace(identity).unwrap_or("new");
        *self.report.run.entry(why).or_default() += 1;
        None
    }

    /// Keeps this earlier job for the next new one, if the batch still has it.
    pub(crate) fn keep(&mut self, id: &JobId, place: Option<u64>) {
        let indexes = || {
            self.earlier.iter().enumerate().filter_map(|(at, job)| Some((job.as_ref()?.job_id.clone(), at))).collect()
        };
        let indexes = self.indexes.take().unwrap_or_else(indexes);
        let Some(&index) = self.indexes.insert(indexes).get(id) else { return };
        if let Some(identity) = self.earlier[index].as_ref().and_then(Identity::of_job)
            && let Some(job) = self.earlier[index].take()
        {
            self.claim(index, job, identity, place);
        }
    }

    fn claim(&mut self, index: usize, job: BatchJob, identity: Identity, place: Option<u64>) -> JobId {
        self.unclaimed.remove(&(Some(identity.input), Reverse(index)));
        if let Some(place) = place
            && job.place != Some(place)
        {
            self.moves.push(NewPlace { job_id: job.job_id.clone(), place });
        }
        if job.is_displaced {
            self.replace(identity);
            self.returning.push(job.job_id.clone());
            self.report.restored += 1;
        } else {
            self.report.kept += 1;
        }
        job.job_id
    }

    /// The jobs that could be kept for a new one if they had its command. Empty if one has that.
    pub(crate) fn with_other_command(&self, new: Identity) -> Vec<&BatchJob> {
        let versions = self.keepable.range(([new.input, 0, 0], None, Reverse(usize::MAX))..);
        let versions = versions.take_while(|([input, ..], ..)| *input == new.input);
        let mut found = Vec::new();
        for (work, _, Reverse(index)) in versions.filter(|([.., files], ..)| *files == new.files) {
            if *work == new.work() {
                return Vec::new();
            }
            found.extend(&self.earlier[*index]);
        }
        found
    }

    /// The job that a new one with this input would replace.
    pub(crate) fn earlier_version(&self, input: u64) -> Option<&BatchJob> {
        let versions = (Some(input), Reverse(usize::MAX))..=(Some(input), Reverse(0));
        let (_, Reverse(index)) = self.unclaimed.range(versions).next()?;
        self.earlier[*index].as_ref()
    }

    /// Says why the earlier version of a job is not kept. `None` if there is none.
    fn replace(&mut self, new: Identity) -> Option<&'static str> {
        let input = Some(new.input);
        let (_, Reverse(index)) = *self.unclaimed.range((input, Reverse(usize::MAX))..=(input, Reverse(0))).next()?;
        self.unclaimed.remove(&(input, Reverse(index)));
        let job = self.earlier[index].as_ref()?;
        let old = Identity::of_job(job)?;
        let why = match job.status {
            _ if old.conda != new.conda => "with changed conda packages",
            _ if old.command != new.command => "with a changed command, directory or variable",
            _ if old.files != new.files => "with changed input files",
            JobStatus::Nok | JobStatus::Buried => "failed before",
            JobStatus::Cancelled => "cancelled before",
            _ if job.is_lost => "with lost outputs",
            _ if job.is_undecided => "with unfinished predecessors",
            _ if job.is_outdated => "with changed predecessors",
            _ if old.settings != new.settings => "with changed options",
            _ => "unchanged",
        };
        // A command that has failed with the same limits may have failed because of its checkpoint.
        let may_go_on = job.status != JobStatus::Ok && (job.status != JobStatus::Nok || old.settings != new.settings);
        if may_go_on && old.work() == new.work() && !job.is_outdated && !self.starts_afresh {
            self.unfinished = Some((index, job.clone()));
        }
        // A result stays until the end, but no slot is spent on a job that is going to leave.
        self.leaving.extend(self.earlier[index].take_if(|job| job.status != JobStatus::Ok).map(|job| job.job_id));
        Some(why)
    }

    /// The job from whose checkpoint the last new one may go on.
    pub(crate) fn unfinished(&self) -> Option<&BatchJob> {
        self.unfinished.as_ref().map(|(_, job)| job)
    }

    /// Lets that job stay until the end, so that an interrupted update loses no checkpoint. `for_good`: also beyond.
    pub(crate) fn spare_unfinished(&mut self, for_good: bool) {
        let Some((index, job)) = self.unfinished.take() else { return };
        self.leaving.retain(|id| *id != job.job_id);
        self.keepable.retain(|(.., Reverse(other))| *other != index);
        self.earlier[index] = (!for_good).then_some(job);
    }

    /// Lets the replaced jobs leave. `is_whole`: so do those that no new job stands for.
    pub(crate) fn end(&mut self, is_whole: bool) -> UpdateReport {
        if is_whole {
            self.report.removed = self.unclaimed.len();
        } else {
            self.unclaimed.iter().for_each(|(_, Reverse(index))| self.earlier[*index] = None);
        }
        let rest = self.earlier.iter_mut().filter_map(Option::take);
        self.leaving.extend(rest.filter(|job| !job.is_displaced).map(|job| job.job_id));
        self.report.rescheduled = self.rescheduling.count;
        self.report.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(input: u64) -> Identity {
        Identity { input, command: 0, files: 0, settings: 0, conda: None }
    }

    fn comparison(jobs: &[(u64, JobStatus)]) -> Comparison {
        let job = |(&(input, status), place): (&(u64, JobStatus), u64)| BatchJob {
            job_id: JobId::new(place.to_string()).unwrap(),
            status,
            identity: identity(input).to_name(),
            place: Some(place),
            is_outdated: false,
            is_undecided: false,
            changed: None,
            is_lost: false,
            schedule: None,
            is_displaced: false,
        };
        Comparison::new(jobs.iter().zip(1..).map(job), Keep::Good)
    }

    #[test]
    fn an_identity_has_the_value_that_version_0_3_has_stored() {
        let submit = Submit { attempts: Some(2), ..Submit::to("a.b", &serde_json::json!([1])).unwrap() };
        let name = Identity::of(&submit, &JobOptions::default(), "in", "files").to_name().unwrap();
        assert_eq!(name.as_str(), "fc9592ea161532a4-b89e2596b8352373-7aad4f1eeeac7c9f-5c47a85b");
    }

    #[test]
    fn a_job_is_kept_once_wherever_its_input_has_moved() {
        let mut batch = comparison(&[(7, JobStatus::Ok), (8, JobStatus::Ok), (9, JobStatus::Nok)]);
        let found = [(8, 1), (8, 2), (9, 3)].map(|(input, place)| batch.find(identity(input), Some(place)));
        assert_eq!(found, [JobId::new("2"), None, None]);
        assert_eq!(batch.moves, [NewPlace { job_id: JobId::new("2").unwrap(), place: 1 }]);
        assert_eq!(batch.end(true).to_string(), "1 kept, 2 to run (1 failed before, 1 new), 1 to remove");
        assert_eq!(Vec::from_iter(batch.leaving.iter().map(JobId::as_str)), ["3", "1"]);
    }

    #[test]
    fn other_limits_replace_a_job_only_if_it_has_not_ended() {
        let mut batch = comparison(&[(1, JobStatus::Ok), (2, JobStatus::Queued)]);
        let found = [1, 2].map(|input| batch.find(Identity { settings: 5, ..identity(input) }, Some(input)));
        assert_eq!(found, [JobId::new("1"), None]);
    }

    #[test]
    fn continuing_removes_only_the_jobs_that_it_replaces() {
        let mut batch = comparison(&[(1, JobStatus::Ok), (2, JobStatus::Ok)]);
        batch.find(Identity { files: 5, ..identity(2) }, Some(1));
        batch.end(false);
        assert_eq!(batch.leaving, [JobId::new("2").unwrap()]);
    }
}

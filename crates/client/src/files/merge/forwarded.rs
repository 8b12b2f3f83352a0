//! Which versions each job has got in a run that *forwards* changes: with `-j 1`, a job's inputs include what was merged
//! of the jobs before it. Each forwarding is a *step*. This state is rebuilt from the [log](super::log).

use std::collections::{BTreeMap, HashMap};

use mutirao_files::TreePath;

use crate::user_files::FileVersion;

#[derive(Default)]
pub(super) struct ForwardedVersions {
    step: usize,
    /// The versions of each changed path, with the steps from which jobs have got them.
    versions: BTreeMap<TreePath, Vec<(usize, FileVersion)>>,
    steps_of_jobs: HashMap<String, usize>,
    /// The last step, until its job is accepted. A client may be killed before it learns that job's id.
    unclaimed: Option<usize>,
    /// The same, of an earlier invocation of the run.
    left_unclaimed: Option<usize>,
}

impl ForwardedVersions {
    pub(super) fn is_used(&self) -> bool {
        self.step > 0
    }

    /// An invocation resumes the run. It reads the files anew, and [sends](ForwardedVersions::set) those that exist.
    pub(super) fn on_resumed<'a>(&mut self, changed: impl Iterator<Item = &'a TreePath>) {
        if self.is_used() {
            self.left_unclaimed = self.unclaimed.take().or(self.left_unclaimed);
            self.step += 1;
            changed.for_each(|name| self.set(name.clone(), FileVersion::Absent));
        }
    }

    pub(super) fn begin_step(&mut self) {
        self.step += 1;
        self.unclaimed = Some(self.step);
    }

    /// Jobs get this version from the current step on.
    pub(super) fn set(&mut self, name: TreePath, version: FileVersion) {
        self.versions.entry(name).or_default().push((self.step, version));
    }

    /// `is_kept` means that an earlier invocation has submitted the job.
    pub(super) fn on_accepted(&mut self, job: String, is_kept: bool) {
        self.unclaimed = None;
        if let Some(step) = if is_kept { self.left_unclaimed } else { Some(self.step) } {
            self.steps_of_jobs.entry(job).or_insert(step);
        }
    }

    /// The version that a job has got, if that path had been changed by then.
    pub(super) fn of_job(&self, name: &TreePath, job: &str, is_kept: bool) -> Option<FileVersion> {
        let unclaimed = if is_kept { self.left_unclaimed } else { self.unclaimed };
        let step = self.steps_of_jobs.get(job).copied().or(unclaimed)?;
        Some(self.versions.get(name)?.iter().rfind(|(from, _)| *from <= step)?.1)
    }

    /// The forwarded paths with this name or below it.
    pub(super) fn at_or_below(&self, top: &TreePath) -> impl Iterator<Item = &TreePath> {
        self.versions.range(top..).map(|(name, _)| name).take_while(move |it| *it == top || it.is_below(top))
    }
}

#[cfg(test)]
mod tests {
    use mutirao_files::Object;

    use super::*;

    #[test]
    fn a_job_whose_id_was_never_logged_has_the_versions_of_the_last_step() {
        let name = TreePath::parse("state").unwrap();
        let version = |text: &str| FileVersion::File(Object::of(text.as_bytes()), 0o644);
        let mut all = ForwardedVersions::default();
        all.begin_step();
        all.on_accepted("first".into(), false);
        all.begin_step();
        all.set(name.clone(), version("1"));
        assert!(all.of_job(&name, "first", false).is_none());
        assert!(all.of_job(&name, "second", false) == Some(version("1")));

        all.on_resumed([&name].into_iter());
        all.set(name.clone(), version("edited"));
        all.begin_step();
        all.on_accepted("second".into(), true);
        all.begin_step();
        all.on_accepted("third".into(), false);
        assert!(all.of_job(&name, "second", true) == Some(version("1")));
        assert!(all.of_job(&name, "third", false) == Some(version("edited")));
    }
}

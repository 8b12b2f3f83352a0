//! Lets an update keep a job although `--output` has changed. A master stores all files that a job writes, but the
//! paths of `--output` are part of its parameters, and so of its stored identity. The master is therefore asked whether
//! the earlier job has the requested files. If that query fails, the job runs again.

use mutirao_files::attached::requested_output;
use mutirao_files::listing::unescape;
use mutirao_wire::batch::BatchJob;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::files::LEFT_BEHIND_FIELD;
use mutirao_wire::{JobRecord, JobStatus, Submit};

use super::saving::FileLinkPools;
use crate::batches::JobIdentity;
use crate::connection::Connection;
use crate::waiting::record_of;

/// Stop looking for `--output`-only changes after this many consecutive jobs turn out to differ in other ways, because
/// each check costs a round trip.
const MAX_MISSES: usize = 50;

/// Matches an update's jobs with earlier ones that differ only in `--output`.
#[derive(Default)]
pub(super) struct OutputChangeMatcher {
    links: FileLinkPools,
    misses: usize,
}

impl OutputChangeMatcher {
    /// Checks whether the new job differs from `earlier` only in `--output`, and whether `earlier` has the requested
    /// files. If so, returns the new job's identity computed with the old `--output`, so that the two match.
    pub(super) fn identity(
        &mut self,
        master: &mut Connection,
        earlier: &BatchJob,
        (submit, spec): (&Submit, &CommandSpec),
        identify: &dyn Fn(&Submit, &CommandSpec) -> JobIdentity,
    ) -> Option<JobIdentity> {
        let has_failed = earlier.status.is_ended() && earlier.status != JobStatus::Ok;
        if has_failed || earlier.is_outdated || self.misses >= MAX_MISSES {
            return None;
        }
        self.misses += 1;
        let record = record_of(master, &earlier.job_id, Default::default())?;
        let before = CommandSpec::parse(record.params.as_ref()?);
        let mut as_before = spec.clone();
        as_before.outputs.clone_from(&before.outputs);
        as_before.in_place.clone_from(&before.in_place);
        let params = as_before.to_params();
        let identity = identify(&Submit { params: params.clone(), ..submit.clone() }, &CommandSpec::parse(&params));
        if identity.command != JobIdentity::from_job(earlier)?.command {
            return None;
        }
        self.misses = 0;
        let mut added = spec.outputs.iter().filter(|path| !before.outputs.contains(path));
        added.all(|path| self.has_output(master, &record, path, spec.outputs.len() == 1)).then_some(identity)
    }

    fn has_output(&mut self, master: &Connection, job: &JobRecord, path: &str, is_only: bool) -> bool {
        let Some(name) = unescape(path) else { return false };
        if !job.view.status.is_ended() {
            // The job has not finished, and may never write this output. Keep it only if there is no stale local file
            // that would then be mistaken for the output.
            return name.to_path().is_ok_and(|path| !path.exists());
        }
        let outputs = self.links.outputs_of(master, &job.view.job_id, job.view.result.as_ref());
        let is_stored =
            outputs.tree().is_ok_and(|tree| requested_output(tree, &outputs.result, &name, is_only).is_some());
        is_stored && !job.result_omitted && outputs.result.member(LEFT_BEHIND_FIELD).is_none()
    }
}

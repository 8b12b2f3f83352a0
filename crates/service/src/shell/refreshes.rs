//! Lets a job in a directory on NFS see what its user did there before submitting it.
//!
//! The worker [refreshes](mutirao_os::refresh_tree) the project before the first job of each run, while the other jobs
//! of that run wait. It does so again before a later attempt, because the user may have repaired a file and retried.
//!
//! The whole project is refreshed, because users cannot change mount options, and nothing tells which files a command
//! will read.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use mutirao_wire::JobId;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::terminal::checksum;

use crate::Context;

/// How many refreshes are remembered. A run whose refresh was forgotten gets another.
const MAX_REMEMBERED: usize = 256;

/// The jobs that share a refresh.
#[derive(PartialEq)]
struct RefreshKey {
    run: u32,
    root: PathBuf,
    /// The job and the number of its attempt, unless it is the first.
    retry: Option<(JobId, u32)>,
}

/// A worker's recent refreshes, newest first. Each tells whether it has covered the whole project.
#[derive(Default)]
pub(super) struct ProjectRefreshes(Mutex<VecDeque<(RefreshKey, Arc<OnceLock<bool>>)>>);

impl ProjectRefreshes {
    /// Refreshes the command's project, unless that was done for this job. Returns false if a part was left out.
    pub(super) fn ensure(&self, spec: &CommandSpec, context: &Context) -> bool {
        let Some((run, root, dir)) = shared_project(spec) else { return true };
        let retry = context.attempt().filter(|it| it.attempt > 1).map(|it| (it.job_id.clone(), it.attempt));
        self.once(RefreshKey { run, root: root.to_owned(), retry }, || mutirao_os::refresh_tree(root, dir))
    }

    fn once(&self, key: RefreshKey, refresh: impl FnOnce() -> bool) -> bool {
        let mut recent = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let known = recent.iter().position(|(other, _)| *other == key).and_then(|at| recent.remove(at));
        let outcome = known.map(|(_, outcome)| outcome).unwrap_or_default();
        recent.push_front((key, Arc::clone(&outcome)));
        recent.truncate(MAX_REMEMBERED);
        drop(recent);
        *outcome.get_or_init(refresh)
    }
}

/// The run of a command that may start in its user's directory, the root of its project, and that directory.
fn shared_project(spec: &CommandSpec) -> Option<(u32, &Path, &Path)> {
    if let (Some(resident), Some(dir), None) = (&spec.resident, &spec.caller_dir, &spec.project) {
        // Each executor in Python has a key of its own.
        return Some((checksum(&resident.key), Path::new(dir), Path::new(dir)));
    }
    let dir = Path::new(spec.dir.as_ref()?);
    let terminal = spec.terminal.as_ref()?;
    Some((terminal.run?, dir.ancestors().nth(terminal.depth.unwrap_or(0))?, dir))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_jobs_of_a_run_share_one_refresh_and_a_retry_gets_its_own() {
        let refreshes = ProjectRefreshes::default();
        let retry = Some((JobId::new("m-1").unwrap(), 2));
        let is_refreshed = [(1, None), (2, None), (1, None), (1, retry.clone()), (1, retry)].map(|(run, retry)| {
            let is_called = OnceLock::new();
            refreshes.once(RefreshKey { run, root: "/p".into(), retry }, || *is_called.get_or_init(|| true));
            is_called.get().is_some()
        });
        assert_eq!(is_refreshed, [true, true, false, true, false]);
    }
}

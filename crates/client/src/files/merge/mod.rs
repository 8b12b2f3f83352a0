//! Applies what each job has done in its private directory to the current directory, for `each --output .`.
//!
//! A successful job is merged wholly or not at all, and of a failed one only the new files are. The files of a job that
//! cannot be merged go to [`CONFLICTS`]. Results are untrusted: nothing is changed in `.git`, or behind a link that a job
//! has made.
//!
//! ```text
//!   plan     what to do to each path, and what is in the way;  commit: does that
//!   log      what the run has sent and changed
//!   report   how the result differs from that of a local loop
//! ```

mod commit;
mod log;
mod plan;
mod report;

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};

use mutirao_files::attached::{Attached, DELETED_FILE, all_ours, aside};
use mutirao_files::listing::unescape;
use mutirao_files::project::CONFLICTS;
use mutirao_files::{Name, Node, Tree};
use mutirao_wire::JobId;
use mutirao_wire::batch::digest;

use self::commit::{Abort, Commit};
use self::log::Log;
use self::plan::{Plan, Planner};
use self::report::{Difference, Differences};
use super::Report;
use super::incidental::NamedPaths;
use super::inputs::Inputs;
use super::outputs::JobOutputs;
use super::saved::Saved;
use crate::engine::saving::{folder_of, left_behind};
use crate::user_files::{Version, locked};

/// The merge of one run. The threads that submit and collect share it.
#[derive(Default)]
pub struct Merge {
    /// The start of the name of its log, which identifies the command.
    prefix: OnceLock<String>,
    /// It is not locked during downloads, so that these do not delay submissions.
    log: Mutex<Log>,
    differences: Mutex<Differences>,
}

/// An ended job.
pub struct Ended<'a> {
    pub id: &'a JobId,
    pub is_ok: bool,
    /// Its shell command line.
    pub line: &'a str,
    pub outputs: &'a JobOutputs,
}

impl Merge {
    /// The merges of the interrupted and failed runs in the current directory.
    pub fn earlier() -> impl Iterator<Item = Merge> {
        Log::all("").map(|log| Merge { log: Mutex::new(log), ..Merge::default() })
    }

    /// The digests that these inputs had in interrupted runs of this `command`, if only the jobs of such a run have
    /// changed them since. Call it before [`Merge::start`], so that this run can be found in the same way.
    pub fn original_digests(&self, command: &str, inputs: &Inputs) -> Vec<String> {
        let prefix = self.prefix.get_or_init(|| format!("{:016x}-", digest([command])));
        Log::all(prefix).filter_map(|log| log.original_digest(inputs)).collect()
    }

    /// Starts or continues the run with this id. `shared` are the inputs of all jobs, which `digest` identifies.
    pub fn start(&self, run: &str, shared: &Inputs, digest: &str) {
        let mut log = locked(&self.log);
        let name = self.prefix.get().cloned().unwrap_or_default() + run;
        *log = Log::start(&name).inspect_err(log::warn_unrecorded).unwrap_or_default();
        log.note_sent(shared, digest.to_owned());
    }

    /// Notes the inputs of one job. If the run has edited them, they keep their digest, so the job is not repeated.
    pub fn add_inputs(&self, own: &mut Inputs) {
        own.original_digest = locked(&self.log).original_digest(own);
        locked(&self.log).note_sent(own, own.digest());
    }

    /// Notes a job that an earlier command of the run has submitted.
    pub fn keep(&self, job: &JobId) {
        locked(&self.log).note_kept(job.as_str());
    }

    /// Leaves a job for a later command to merge.
    pub fn postpone(&self, job: &JobId) {
        locked(&self.log).note_end(job.as_str(), false);
    }

    /// Whether this job has failed in the run or was postponed, and has not been merged since.
    pub fn awaits(&self, job: &JobId) -> bool {
        locked(&self.log).failed.contains(job.as_str())
    }

    /// Call it when the run will not be continued.
    pub fn finish(&self) {
        locked(&self.log).finish();
    }

    /// Merges a job through `saved`, which must be [that job's](Saved::for_job). Returns the paths that it has edited in
    /// place, or `None` if it has failed or cannot be merged; the [report](Merge::report) then says why. After an error,
    /// the project has none of its changes.
    pub fn apply(&self, job: &Ended<'_>, saved: &Saved) -> io::Result<Option<Vec<PathBuf>>> {
        let Ended { id, is_ok, outputs, .. } = *job;
        if !is_ok {
            locked(&self.log).note_end(id.as_str(), false);
            // Any file of an earlier update may be this job's last good output.
            saved.spare(Path::new("."));
        }
        let mut tree = match outputs.tree() {
            Err(error) if error.kind() == ErrorKind::NotFound && !is_ok => return Ok(None),
            tree => tree?.clone(),
        };
        for name in all_ours(&tree, &outputs.result) {
            tree.remove(&name);
        }
        let attached = Attached::of(&outputs.result).unwrap_or_default();
        let deleted = self.deleted_by(job, &attached, &mut tree)?;
        let named = &NamedPaths::of(job.line);
        let plan = &Planner::new(self, job, saved, named, attached.modes_kept).plan(&mut tree, deleted)?;
        let lost = left_behind(outputs);
        let mut obstacles = Vec::from_iter(plan.differences.iter().filter(|(it, _)| it.is_obstacle()).cloned());
        let mut edited = None;
        if obstacles.is_empty() && (lost.is_none() || !is_ok) {
            match (Commit { plan, saved, named, modes_kept: attached.modes_kept })
                .run(outputs, || self.note_changes(id, plan))
            {
                Ok(paths) => edited = Some(paths),
                Err(Abort::Obstacle(difference, path)) => obstacles.push((difference, path)),
                Err(Abort::Failed(error)) => return Err(error),
            }
        }
        if edited.is_some() {
            self.note_merged(plan, &attached);
        } else if is_ok {
            obstacles.into_iter().for_each(|(difference, path)| self.note(difference, path));
            self.reject(job, &tree, saved)?;
        }
        if is_ok && edited.is_some() {
            locked(&self.log).note_end(id.as_str(), true);
        }
        lost.map_or(Ok(if is_ok { edited } else { None }), |text| Err(io::Error::other(text)))
    }

    /// The inputs that a job has deleted, without what was below them. A long list is one of its `outputs`.
    fn deleted_by(&self, job: &Ended<'_>, attached: &Attached, outputs: &mut Tree) -> io::Result<Vec<Name>> {
        let list = outputs.remove(&aside(DELETED_FILE));
        match (attached.deleted(), list) {
            _ if !job.is_ok => Ok(Vec::new()),
            (Some(names), _) => Ok(names),
            (None, Some(Node::File(file))) => {
                let mut text = Vec::new();
                job.outputs.copy(&file, &mut text)?;
                let names: Option<_> = String::from_utf8_lossy(&text).lines().map(unescape).collect();
                names.ok_or_else(|| io::Error::other("its list of deleted files is damaged"))
            }
            (None, _) => {
                self.note(Difference::DeletionsUnknown, job.id.as_str().into());
                Ok(Vec::new())
            }
        }
    }

    /// Logs the changes before they are made, so that a killed client leaves none unrecorded.
    fn note_changes(&self, job: &JobId, plan: &Plan) {
        let mut log = locked(&self.log);
        for removal in &plan.removals {
            log.note_change(&removal.name, job.as_str(), Version::Absent);
        }
        for write in plan.writes.iter().filter(|write| !write.is_present() || write.node != Node::Directory) {
            log.note_change(&write.name, job.as_str(), Version::of(&write.node));
        }
    }

    /// Notes what the user must be told of a job that was merged.
    fn note_merged(&self, plan: &Plan, attached: &Attached) {
        let mut is_trashed = Vec::from_iter(plan.removals.iter().map(|it| it.found.mode().is_some() && !it.is_own));
        plan.writes.iter().filter_map(|write| write.renamed).for_each(|index| is_trashed[index] = false);
        let trashed = plan.removals.iter().zip(is_trashed).filter(|(_, is_trashed)| *is_trashed);
        trashed.for_each(|(removal, _)| self.note(Difference::Trashed, removal.path.clone()));
        plan.differences.iter().for_each(|(difference, path)| self.note(*difference, path.clone()));
        let with_mode = attached.directory_with_mode.as_deref().and_then(unescape).and_then(|it| it.to_path().ok());
        let is_skipped = |dir: &PathBuf| plan.differences.iter().any(|(_, skipped)| dir.starts_with(skipped));
        with_mode.filter(|dir| !is_skipped(dir)).into_iter().for_each(|dir| self.note(Difference::DirectoryMode, dir));
    }

    /// Saves the files of a job that cannot be merged in its folder of [`CONFLICTS`].
    fn reject(&self, job: &Ended<'_>, outputs: &Tree, saved: &Saved) -> io::Result<()> {
        locked(&self.differences).rejected += 1;
        let folder = Name::of_path(&folder_of(Path::new(CONFLICTS), job.id)).ok_or(ErrorKind::InvalidFilename)?;
        job.outputs.save_entries(Path::new("."), saved, outputs.iter().map(|(name, node)| (folder.join(name), node)))
    }

    fn note(&self, difference: Difference, path: PathBuf) {
        locked(&self.differences).add(difference, path);
    }

    /// How the result differs from that of a local loop. `batch` is the name of the run's batch.
    pub fn report(&self, batch: &str) -> Report {
        locked(&self.differences).report(batch)
    }
}

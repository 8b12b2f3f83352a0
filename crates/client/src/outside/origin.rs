//! Where a job was submitted from, which decides what its paths mean.

use std::path::{Path, PathBuf};

use mutirao_wire::command::CommandSpec;
use mutirao_wire::observation::unescape_path;
use mutirao_wire::{BatchName, JobOptions, JobRecord, ServiceName};

use crate::project::Project;
use crate::user_files::canonical;

/// What the check of a job's result must know of its submission.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct JobOrigin {
    /// The canonical directory in which the user has typed the command.
    pub(super) dir: PathBuf,
    /// The root of the job's project, if it has one.
    pub(super) project: Option<PathBuf>,
    /// Whether the job has a directory of its own, so that `--input` does not change where it runs.
    pub(super) is_private: bool,
    pub(super) batch: Option<BatchName>,
    pub(super) after: Vec<ServiceName>,
    pub(super) may_leave_lab: bool,
}

impl JobOrigin {
    /// The origin of the jobs that this command submits with these options.
    pub fn here(project: Option<&Project>, is_private: bool, options: &JobOptions) -> JobOrigin {
        JobOrigin {
            dir: project.map_or_else(|| canonical(Path::new(".")), Project::directory),
            project: project.map(|project| project.root.clone()),
            is_private,
            batch: options.batch.clone(),
            after: options.after.as_ref().map(|after| after.names.clone()).unwrap_or_default(),
            may_leave_lab: !options.lab_only && !options.local,
        }
    }

    pub(super) fn of(JobRecord { params, options, .. }: &JobRecord) -> JobOrigin {
        let spec = params.as_ref().map(CommandSpec::parse).unwrap_or_default();
        let project = spec.project.as_ref().map(Project::of_job);
        let mut origin = JobOrigin::here(project.as_ref(), spec.dir.is_none(), options);
        let dir = spec.places().and_then(|places| places.dir.as_deref()).map(unescape_path);
        if let Some(dir) = dir.or_else(|| spec.dir.map(PathBuf::from)).filter(|dir| dir.is_absolute()) {
            origin.dir = dir;
        }
        origin
    }

    /// The directory for which the job's own stands.
    pub(super) fn root(&self) -> &Path {
        self.project.as_ref().unwrap_or(&self.dir)
    }
}

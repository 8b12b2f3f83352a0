//! Shows each job's directory to a resident process that is already running.
//!
//! A running sandbox cannot be given access to new paths, and a process may remember the paths of its first job. So the
//! directory is mounted at its project's own path, or renamed to one path in the process's scratch directory.

use std::path::{Path, PathBuf};
use std::{fs, io};

use super::{ResidentJob, ResidentProcess, checkpoint_of};

/// The directory of a job with a project that is only for its resident process. It is moved out of the project.
pub(super) const KIT: &str = ".mutirao-kit";

/// Where a process with this scratch directory finds its job's [`KIT`].
pub(super) fn kit_in(scratch: &Path) -> PathBuf {
    scratch.join("kit")
}

/// A job's directory while it has another name. Dropping this moves it back.
pub(super) struct MovedInputs {
    original: PathBuf,
    /// `None` once the directory is back.
    moved: Option<PathBuf>,
}

impl MovedInputs {
    fn move_back(&mut self) -> io::Result<()> {
        self.moved.take().map_or(Ok(()), |moved| fs::rename(moved, &self.original))
    }
}

impl Drop for MovedInputs {
    fn drop(&mut self) {
        // The job has already failed.
        let _: io::Result<()> = self.move_back();
    }
}

impl ResidentJob<'_> {
    fn inputs(&self) -> Option<&Path> {
        if self.resident.has_inputs { self.context.files().map(|files| &*files.dir) } else { None }
    }

    /// Whether the directory is renamed. With outputs, it never is on Windows, which cannot move a directory that has
    /// an open file, or while its checkpoint is being watched.
    fn moves_inputs(&self) -> bool {
        match self.layout {
            Some(layout) if layout.has_own_path || self.has_places() => false,
            _ if self.resident.has_outputs => !self.is_sandboxed && checkpoint_of(self.context).is_none() && cfg!(unix),
            Some(_) => cfg!(unix),
            None => self.is_sandboxed,
        }
    }

    /// Whether the user has named paths outside the project. A process is shown those of its first job.
    pub(super) fn has_places(&self) -> bool {
        self.layout.is_some() && self.spec.places().is_some_and(|places| !places.named.is_empty())
    }

    /// Whether the next job would be where the process expects its project.
    pub(super) fn leaves_process_usable(&self) -> bool {
        !self.has_places() && self.layout.is_none_or(|layout| layout.has_own_path || self.moves_inputs())
    }

    /// The path at which a process with this scratch directory sees the job's directory.
    pub(super) fn visible_dir(&self, scratch: &Path) -> Option<PathBuf> {
        let inputs = self.inputs()?;
        Some(match (self.layout, self.moves_inputs()) {
            // With the level between them, what a job writes to `..` is apart from the process's own files.
            (Some(_), true) => scratch.join("project/files"),
            (Some(layout), false) => layout.root().to_owned(),
            (None, true) => scratch.join("files"),
            (None, false) => inputs.to_owned(),
        })
    }

    /// Renames the job's directory to its [`ResidentJob::visible_dir`], if that is how the process gets it.
    pub(super) fn move_inputs(&self, scratch: &Path) -> io::Result<Option<MovedInputs>> {
        let (Some(inputs), Some(visible), true) = (self.inputs(), self.visible_dir(scratch), self.moves_inputs())
        else {
            return Ok(None);
        };
        if self.layout.is_some() {
            fs::create_dir_all(visible.with_file_name(""))?;
        }
        fs::rename(inputs, &visible)?;
        Ok(Some(MovedInputs { original: inputs.to_owned(), moved: Some(visible) }))
    }
}

impl ResidentProcess {
    /// Lets the process see its job's directory during `work`, which gets the path.
    pub(super) fn with_inputs<T>(
        &mut self,
        job: &ResidentJob<'_>,
        work: impl FnOnce(&mut ResidentProcess, Option<&Path>) -> io::Result<T>,
    ) -> io::Result<T> {
        let visible = job.visible_dir(self.scratch.path());
        let moved = self.first_inputs.take().map_or_else(|| job.move_inputs(self.scratch.path()), |it| Ok(Some(it)))?;
        if let Some(layout) = job.layout {
            self.show(&layout.dir, &layout.kept)?;
        }
        let dir = moved.as_ref().and_then(|it| it.moved.as_ref()).zip(job.layout).map(|(dir, _)| dir);
        let kit = dir.or(job.layout.map(|layout| &layout.dir)).map(|dir| self.move_kit(dir)).transpose()?;
        let outcome = work(self, visible.as_deref());
        drop(kit);
        if let Some(mut moved) = moved {
            moved.move_back()?;
            if let Some((layout, visible)) = job.layout.zip(visible) {
                let beside = fs::read_dir(visible.with_file_name(""))?.flatten();
                layout.collect_beside(beside.map(|entry| entry.path()));
            }
        }
        if !job.is_sandboxed {
            job.context.0.workspace.iter().for_each(|workspace| self.prepared.collect_outside(workspace));
        }
        if job.layout.is_some() && self.prepared.view.is_some() {
            // Another job may get the directory, and the real project must stay hidden. A process with a checkpoint
            // keeps the directory until it exits.
            if outcome.is_ok() && self.checkpoint.is_none() {
                let empty = self.scratch.path().join("project");
                if fs::create_dir_all(&empty).and_then(|()| self.show(&empty, &[])).is_err() {
                    self.tree.stop(std::time::Duration::ZERO);
                }
            }
        }
        outcome
    }

    fn move_kit(&self, dir: &Path) -> io::Result<MovedInputs> {
        let original = dir.join(KIT);
        let moved = original.symlink_metadata().is_ok().then(|| kit_in(self.scratch.path()));
        if let Some(moved) = &moved {
            // The last one is still there if its job has taken that name.
            mutirao_os::remove_all(moved).and_then(|()| fs::rename(&original, moved))?;
        }
        Ok(MovedInputs { original, moved })
    }

    /// Changes what the process sees at its project's own path, if it has a view.
    fn show(&mut self, source: &Path, kept: &[PathBuf]) -> io::Result<()> {
        if let Some(view) = self.prepared.view.as_mut().filter(|view| view.source() != source) {
            view.set_source(source, kept)?;
            #[cfg(unix)]
            self.tree.update_view(view)?;
        }
        Ok(())
    }
}

//! Adds to a copy of a project what is not among the job's files, and removes it again so that it is no output: the
//! directory in which the command starts, and links to its software, its in-place datasets and `after`.
//!
//! What the copy already has stays as it is. No symlink is followed, because a sandboxed command may have made it.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use super::{ProjectLayout, unusable_dir};
use crate::Failure;
use crate::setup::link;

/// The directory with the outputs of a job's dependencies.
const AFTER: &str = "after";

/// The entries that were added to one copy. Drop this when the command has exited.
pub(in crate::shell) struct AddedEntries {
    top: PathBuf,
    /// The name and type of each entry, parents first.
    added: Vec<(PathBuf, fs::FileType)>,
}

impl ProjectLayout<'_> {
    /// Completes the job's directory.
    pub(in crate::shell) fn complete(&self) -> Result<AddedEntries, Failure> {
        self.add_entries(&self.dir, self.has_own_path).map_err(unusable_dir)
    }

    /// Completes the copy at `top`. If it is shown in a view, the real project's entries need mount points.
    pub(in crate::shell) fn add_entries(&self, top: &Path, is_in_view: bool) -> io::Result<AddedEntries> {
        let mut entries = AddedEntries { top: top.to_owned(), added: Vec::new() };
        entries.add(&self.paths.dir, &|path| fs::create_dir(path))?;
        for name in &self.kept {
            let real = Path::new(&self.spec.root).join(name);
            entries.add(name, &|path| match (is_in_view, real.is_dir()) {
                (true, true) => fs::create_dir(path),
                (true, false) => File::create_new(path).map(drop),
                (false, _) => link(&real, path),
            })?;
        }
        if let Some((name, environment)) = self.paths.environment.as_ref().zip(self.environment.as_ref()) {
            entries.add(name, &|path| link(environment, path))?;
        }
        if self.paths.has_dependencies && cfg!(unix) && top.join(AFTER).is_dir() {
            let target = PathBuf::from_iter(self.paths.dir.iter().map(|_| "..").chain([AFTER]));
            entries.add(&self.paths.dir.join(AFTER), &|path| link(&target, path))?;
        }
        Ok(entries)
    }
}

impl AddedEntries {
    /// Creates the entry `name` and its parents, unless something else is in the way.
    fn add(&mut self, name: &Path, create: &dyn Fn(&Path) -> io::Result<()>) -> io::Result<()> {
        let mut prefix = PathBuf::new();
        for part in name {
            prefix.push(part);
            let path = self.top.join(&prefix);
            match path.symlink_metadata() {
                Ok(found) if found.is_dir() => continue,
                Ok(_) => break,
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                Err(_) if prefix == name => create(&path)?,
                Err(_) => fs::create_dir(&path)?,
            }
            self.added.push((prefix.clone(), path.symlink_metadata()?.file_type()));
        }
        Ok(())
    }
}

impl Drop for AddedEntries {
    fn drop(&mut self) {
        let kind_of = |name: &Path| super::join(&self.top, name).symlink_metadata().ok().map(|it| it.file_type());
        for (name, kind) in self.added.iter().rev() {
            let has_real_parents = name.ancestors().skip(1).all(|dir| kind_of(dir).is_some_and(|it| it.is_dir()));
            let is_same = |now: fs::FileType| (now.is_dir(), now.is_symlink()) == (kind.is_dir(), kind.is_symlink());
            if has_real_parents && kind_of(name).is_some_and(is_same) {
                let path = self.top.join(name);
                // This fails for a directory in which the command has written outputs.
                let _: io::Result<()> = fs::remove_file(&path).or_else(|_| fs::remove_dir(&path));
            }
        }
    }
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn added_entries_go_unless_they_hold_outputs_and_no_symlink_is_followed() {
        let [job, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let mut entries = AddedEntries { top: job.path().to_owned(), added: Vec::new() };
        link(other.path(), &job.path().join("linked")).unwrap();
        for name in [".pixi/envs/default", "scripts/after", "swapped/data", "linked/data"] {
            entries.add(name.as_ref(), &|path| link("/none".as_ref(), path)).unwrap();
        }
        assert_eq!(fs::read_dir(&other).unwrap().count(), 0);
        fs::write(job.path().join("scripts/result"), "").unwrap();
        fs::rename(job.path().join("swapped"), other.path().join("swapped")).unwrap();
        link(&other.path().join("swapped"), &job.path().join("swapped")).unwrap();
        drop(entries);
        let exists = |name| job.path().join(name).symlink_metadata().is_ok();
        assert_eq!(
            [".pixi", "scripts/after", "scripts/result", "swapped/data"].map(exists),
            [false, false, true, true]
        );
    }
}

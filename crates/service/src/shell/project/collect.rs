//! Moves what a command has written in its [places](super::places) into [`OUTSIDE_DIR`], so that it is delivered with
//! the outputs. Hidden entries stay unless the user has named them, because they are the state of tools.
//!
//! No symlink is followed, because a sandboxed command may have made it.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use mutirao_os::observed::version_at;
use mutirao_os::{locked, remove_all};
use mutirao_wire::observation::Version;
use mutirao_wire::places::{OUTSIDE_DIR, outside_name};

use super::places::JobPlaces;
use crate::Workspace;
use crate::shell::PreparedCommand;

struct Collector<'a> {
    places: &'a JobPlaces,
    workspace: &'a Workspace,
}

impl PreparedCommand {
    /// Collects the writes of a command that has exited, or of one job of a resident process. What the user has not
    /// named counts as lost.
    pub(in crate::shell) fn collect_outside(&self, workspace: &Workspace) {
        let places = &self.places;
        let collector = Collector { places, workspace };
        for (root, path) in &places.roots {
            collector.take_entries(root, path, true);
        }
        if let Some((beside, anchor)) = places.beside.as_ref().zip(places.anchor.as_ref()) {
            collector.take_beside(beside, anchor.parent().unwrap_or(anchor));
        }
        let outputs = || places.places.iter().filter(|place| place.input.is_none());
        if let Some(view) = &self.view {
            for place in outputs().filter(|place| place.is_at_own_path && place.before.is_none()) {
                view.backing_of(&place.path).inspect(|backing| collector.take(backing, &place.path, false));
            }
            for (path, backing) in view.new_entries() {
                if !view.is_beside(&path) || !workspace.move_beside(&backing) {
                    collector.take(&backing, &path, false);
                }
            }
        }
        for place in outputs() {
            // A checkpoint has only the job's directory.
            let has_entries = || workspace.dir().join(outside_name(&place.path)).is_dir();
            if workspace.resumes_with_stdout.get().is_some()
                && place.before.is_none()
                && (place.is_directory && places.is_project || has_entries())
            {
                locked(&workspace.lost).push(format!("{} (before the checkpoint)", place.path.display()));
            }
            let now = place.before.as_ref().map(|_| version_at(&place.path));
            let is_new = now != place.before;
            // The client must know that the job has written to the shared disk. A project's jobs need not all write into
            // a directory.
            let noted = match now {
                Some(Version::Stamp(..)) if is_new => {
                    collector.destination(&place.path).and_then(|copy| copy_new(&place.path, &copy))
                }
                Some(Version::Directory) if is_new => collector.add_directory(&place.path),
                _ if place.is_directory && places.is_project => collector.add_directory(&place.path),
                _ => Ok(()),
            };
            if noted.is_err() {
                collector.record_loss(&place.path);
            }
        }
    }
}

impl Workspace {
    /// Whether the client learns from the command's report what that has written, and decides whether it matters.
    fn is_judged_by_client(&self) -> bool {
        self.command.as_ref().is_some_and(|(_, spec)| spec.resident.is_none())
            && locked(&self.observation).as_ref().is_some_and(|report| !report.is_incomplete)
    }

    /// Treats an entry as if the command had written it to `..` in the job's directory. Returns whether it could.
    pub(in crate::shell) fn move_beside(&self, entry: &Path) -> bool {
        let name = entry.file_name().unwrap_or_default();
        let beside = self.root.join(name);
        let is_free = !self.own_entries.iter().any(|own| name == *own) && beside.symlink_metadata().is_err();
        is_free && fs::rename(entry, beside).is_ok()
    }
}

impl Collector<'_> {
    /// Takes the entries of a private directory that stands for the user's `path`.
    fn take_entries(&self, dir: &Path, path: &Path, may_be_state: bool) {
        if !dir.symlink_metadata().is_ok_and(|found| found.is_dir()) {
            return;
        }
        for entry in Vec::from_iter(fs::read_dir(dir).into_iter().flatten().flatten()) {
            let name = entry.file_name();
            let is_state = may_be_state && name.as_encoded_bytes().starts_with(b".");
            self.take(&entry.path(), &path.join(name), is_state);
        }
    }

    /// Takes the places beside the job's directory, and removes their links. Other entries there are outputs anyway.
    fn take_beside(&self, beside: &Path, parent: &Path) {
        for entry in Vec::from_iter(fs::read_dir(beside).into_iter().flatten().flatten()) {
            let path = parent.join(entry.file_name());
            let is_workers = self.workspace.own_entries.iter().any(|own| entry.file_name() == *own);
            let is_place = self.places.places.iter().any(|place| place.path == path && place.input.is_none());
            if !is_workers && (is_place || self.places.scaffold.has(&entry.path())) {
                self.take(&entry.path(), &path, false);
                let _: io::Result<()> = remove_all(&entry.path());
            }
        }
    }

    fn take(&self, entry: &Path, path: &Path, is_state: bool) {
        let Ok(kind) = entry.symlink_metadata().map(|found| found.file_type()) else { return };
        let scaffold = &self.places.scaffold;
        let is_named = self.places.places.iter().any(|place| place.input.is_none() && path.starts_with(&place.path));
        if scaffold.is_intact(entry, kind) {
            let inner = if kind.is_dir() { fs::read_dir(entry).ok() } else { None };
            for inner in Vec::from_iter(inner.into_iter().flatten().flatten()) {
                let name = inner.file_name();
                self.take(&inner.path(), &path.join(&name), is_state || name.as_encoded_bytes().starts_with(b"."));
            }
        } else if is_state && !is_named {
            if let Some((origin, name)) = entry.parent().and_then(|dir| scaffold.origin_of(dir)).zip(entry.file_name())
                && origin.join(name).symlink_metadata().is_err()
            {
                // A cache can be made again.
                let _: io::Result<()> = fs::rename(entry, origin.join(name));
            }
        } else {
            let moved = self.destination(path).and_then(|destination| merge(entry, &destination));
            if moved.is_err() || !is_named && !self.workspace.is_judged_by_client() {
                self.record_loss(path);
                // A resident process's next job must not be blamed for it.
                let _: io::Result<()> = remove_all(entry);
            }
        }
    }

    fn record_loss(&self, path: &Path) {
        locked(&self.workspace.lost).push(path.display().to_string());
    }

    /// Where the outputs have the user's `path`. Creates the directories above it.
    fn destination(&self, path: &Path) -> io::Result<PathBuf> {
        let name = outside_name(path);
        let mut dir = self.workspace.dir();
        if !dir.symlink_metadata()?.is_dir() {
            return Err(ErrorKind::NotADirectory.into());
        }
        for part in name.parent().unwrap_or(OUTSIDE_DIR.as_ref()) {
            dir.push(part);
            make_dir(&dir)?;
        }
        Ok(self.workspace.dir().join(name))
    }

    fn add_directory(&self, path: &Path) -> io::Result<()> {
        make_dir(&self.destination(path)?)
    }
}

/// Creates a directory, unless it exists. Its permissions restrict none of the user's.
fn make_dir(dir: &Path) -> io::Result<()> {
    if dir.symlink_metadata().is_ok_and(|found| found.is_dir()) {
        return Ok(());
    }
    fs::create_dir(dir)?;
    #[cfg(unix)]
    fs::set_permissions(dir, std::os::unix::fs::PermissionsExt::from_mode(0o777))?;
    Ok(())
}

fn copy_new(file: &Path, copy: &Path) -> io::Result<()> {
    remove_all(copy)?;
    fs::copy(file, copy).map(drop)
}

/// Moves an entry. If both are directories, it moves their entries.
fn merge(entry: &Path, destination: &Path) -> io::Result<()> {
    if ![entry, destination].iter().all(|path| path.symlink_metadata().is_ok_and(|found| found.is_dir())) {
        return fs::rename(entry, destination);
    }
    for inner in fs::read_dir(entry)?.collect::<io::Result<Vec<_>>>()? {
        merge(&inner.path(), &destination.join(inner.file_name()))?;
    }
    fs::remove_dir(entry)
}

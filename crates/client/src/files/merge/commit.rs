//! Carries out the plan for one job: first it downloads all files, and then it renames them. If a rename fails, those
//! before it are reverted, so the project has all of the job's changes or none.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use mutirao_files::local::at;
use mutirao_files::{FileEntry, Node};

use super::plan::{Plan, Write, merged_mode, stamp_at, starts_with};
use super::report::Difference;
use crate::files::incidental::NamedPaths;
use crate::files::outputs::JobOutputs;
use crate::files::saved::{Saved, Source};
use crate::user_files::{Destination, Partial, Retention, Version, delay_exit};

/// Why a plan was not carried out. The project is as it was.
pub(super) enum Abort {
    /// Something has changed on the disk since the plan was made.
    Obstacle(Difference, PathBuf),
    Failed(io::Error),
}

pub(super) struct Commit<'a> {
    pub plan: &'a Plan,
    pub saved: &'a Saved,
    pub named: &'a NamedPaths,
    pub modes_kept: bool,
}

impl Commit<'_> {
    /// Returns the paths that the job has edited in place: a second run of it would start from its own result there.
    /// `before_changes` is called once nothing else can keep them from being made.
    pub(super) fn run(&self, outputs: &JobOutputs, before_changes: impl FnOnce()) -> Result<Vec<PathBuf>, Abort> {
        let mut downloads = self.download(outputs).map_err(Abort::Failed)?;
        let removals = self.plan.removals.iter().map(|it| (&it.path, it.stamp));
        let stamps = removals.chain(self.plan.writes.iter().map(|it| (&it.path, it.stamp)));
        for (path, stamp) in stamps.filter(|(_, stamp)| stamp.is_some_and(|stamp| !stamp.kind.is_dir())) {
            // The inode numbers of some disks do not last.
            if stamp_at(path).map(|it| it.size_and_time()) != stamp.map(|it| it.size_and_time()) {
                return Err(Abort::Obstacle(Difference::Changed, path.clone()));
            }
        }
        let edits =
            Vec::from_iter(self.plan.writes.iter().map(|write| self.is_edit(write, downloads.get(&write.path))));
        before_changes();
        let exit = delay_exit();
        let applied = self.apply(&mut downloads, &edits);
        drop(exit);
        if let Err((path, error)) = applied {
            let report = self.saved.files.roll_back();
            self.saved.note_restored(&report);
            return Err(match report.failed.first() {
                Some((stuck, why)) => {
                    let detail =
                        format!("{error}; the job is merged in part, because {stuck:?} cannot be restored: {why}");
                    Abort::Failed(at(&path)(io::Error::other(detail)))
                }
                None if matches!(error.kind(), ErrorKind::AlreadyExists | ErrorKind::DirectoryNotEmpty) => {
                    Abort::Obstacle(Difference::Blocked, path)
                }
                None => Abort::Failed(at(&path)(error)),
            });
        }
        let written = self.plan.writes.iter().zip(edits).filter(|(_, is_edit)| *is_edit).map(|(write, _)| &write.path);
        let removed =
            self.plan.removals.iter().filter(|it| !it.is_own && it.found != Version::Directory).map(|it| &it.path);
        Ok(written.chain(removed).cloned().collect())
    }

    fn download(&self, outputs: &JobOutputs) -> io::Result<HashMap<PathBuf, Partial>> {
        let mut bases = HashMap::new();
        let mut files = Vec::new();
        for write in self.plan.writes.iter().filter(|write| !write.is_present() && write.renamed.is_none()) {
            if let Node::File(file) = write.node {
                files
                    .push((Destination::via(write.path.clone(), &write.existing_dir, &file.content.to_string()), file));
                bases.insert(&write.path, write.base);
            }
        }
        let mut downloads = HashMap::new();
        outputs.download(files, &self.saved.files, &mut |mut partial, file| {
            let path = partial.destination().path.clone();
            let mode = |inherited: Option<u32>, present| match bases[&path] {
                base @ Version::File(..) => merged_mode(file, base, inherited.unwrap_or(present), self.modes_kept),
                base => merged_mode(file, base, present, self.modes_kept),
            };
            partial.complete(file.modified, mode)?;
            partial.close();
            downloads.insert(path, partial);
            Ok(())
        })?;
        Ok(downloads)
    }

    /// Whether the job may have made the new version from the old one. Nothing shows that for certain, so only an
    /// evident overwrite does not count.
    fn is_edit(&self, write: &Write, download: Option<&Partial>) -> bool {
        let is_update = self.saved.is_update;
        if !matches!(write.node, Node::File(_)) || write.base.matches(Version::of(&write.node)) {
            return false;
        }
        let Version::File(old, _) = write.base else {
            // An update does not send its outputs, so a job never appends to them.
            return !is_update && self.named.is_appended(&write.name);
        };
        let has_grown = || download.and_then(Partial::hidden).is_some_and(|hidden| starts_with(hidden, old));
        match write.earlier {
            _ if self.named.is_only_overwritten(&write.name) => false,
            Some(earlier) if earlier.is_edited && earlier.is_of_batch && is_update => false,
            Some(earlier) if earlier.is_of_command && !earlier.is_edited => {
                self.named.is_appended(&write.name) || has_grown()
            }
            _ => true,
        }
    }

    /// `edits` has [`Commit::is_edit`] for each write. The error comes with its path.
    fn apply(&self, downloads: &mut HashMap<PathBuf, Partial>, edits: &[bool]) -> Result<(), (PathBuf, io::Error)> {
        let files = &self.saved.files;
        let mut trashed = HashMap::new();
        for (index, removal) in self.plan.removals.iter().enumerate().rev() {
            let removed = match removal.found {
                Version::Directory => files.remove_dir(&removal.path),
                found => {
                    files.remove(&removal.path, found, Retention::Trash).map(|kept| _ = trashed.insert(index, kept))
                }
            };
            removed.map_err(|error| (removal.path.clone(), error))?;
        }
        let consumes_input = self.consumes_input(edits);
        for (write, is_edit) in self.plan.writes.iter().zip(edits) {
            let Write { path, found, .. } = write;
            let was_own = write.earlier.is_some_and(|it| it.is_of_batch && (!it.is_edited || self.saved.is_update));
            let is_own = !consumes_input && (write.base == Version::Absent || was_own);
            let source = if is_own { Source::Written } else { Source::Input };
            let new = Version::of(&write.node);
            let put = |change: &mut dyn FnMut() -> io::Result<()>| {
                self.saved.put(path, new.content(), source, *found == Version::Absent, change)
            };
            let written = match &write.node {
                _ if write.is_present() => self.confirm(write, source),
                Node::Directory => self.saved.put(path, None, Source::Written, true, || files.create_dir(path)),
                Node::Link(text) => put(&mut || files.create_link(text, path)),
                Node::File(file) => put(&mut || {
                    let retention = self.retention(write, *is_edit);
                    let kept = match write.renamed {
                        Some(index) => self.rename(write, file, index, &trashed[&index], retention)?,
                        None => files.install(downloads.remove(path).ok_or(ErrorKind::NotFound)?, *found, retention)?,
                    };
                    self.saved.tell_if_set_aside(path, kept, retention);
                    Ok(())
                }),
            };
            written.map_err(|error| (path.clone(), error))?;
        }
        Ok(())
    }

    /// Whether the job removes or replaces a file of the user. After `gzip a`, its output is the only copy of the data,
    /// so that becomes the user's too, and no update removes it.
    fn consumes_input(&self, edits: &[bool]) -> bool {
        let replaces_users_file = |(write, is_edit): (&Write, &bool)| {
            write.base != Version::Absent && (*is_edit || (!write.is_present() && write.earlier.is_none()))
        };
        self.plan.removals.iter().any(|removal| !removal.is_own && removal.base != Version::Absent)
            || self.plan.writes.iter().zip(edits).any(replaces_users_file)
    }

    /// Takes what is there already for the job's version.
    fn confirm(&self, write: &Write, source: Source) -> io::Result<()> {
        match write.found.content() {
            None => self.saved.note_current(&write.path),
            Some(content) if source == Source::Written => self.saved.note_equal(&write.path, content),
            content => self.saved.put(&write.path, content, source, true, || Ok(()))?,
        }
        let Node::File(file) = &write.node else { return Ok(()) };
        self.set_attributes(&write.path, write.found, write.base, file)
    }

    fn retention(&self, write: &Write, is_edit: bool) -> Retention {
        match write.earlier {
            Some(earlier) if earlier.is_edited && earlier.is_of_batch && self.saved.is_update => {
                Retention::Beside("edited")
            }
            Some(earlier) if !earlier.is_edited && !is_edit => Retention::Output,
            _ => Retention::Trash,
        }
    }

    /// Moves a removed file from the trash to its new name. Returns where the file is that had this name.
    fn rename(
        &self,
        write: &Write,
        file: &FileEntry,
        index: usize,
        trashed: &Path,
        retention: Retention,
    ) -> io::Result<Option<PathBuf>> {
        let files = &self.saved.files;
        let removal = &self.plan.removals[index];
        let kept =
            (write.found != Version::Absent).then(|| files.remove(&write.path, write.found, retention)).transpose()?;
        files.move_in(trashed, &write.path, removal.found)?;
        self.set_attributes(&write.path, removal.found, removal.base, file).map(|()| kept)
    }

    fn set_attributes(&self, path: &Path, found: Version, base: Version, file: &FileEntry) -> io::Result<()> {
        let mode = found.mode().map(|present| merged_mode(file, base, present, self.modes_kept));
        self.saved.files.set_attributes(path, found, mode, file.modified)
    }
}

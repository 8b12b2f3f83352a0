//! Applies one job's merge plan: it downloads all files first, and then renames them into place. If a rename fails, the
//! earlier ones are rolled back, so the project gets all of the job's changes or none.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use mutirao_files::local::with_path;
use mutirao_files::{FileEntry, TreeNode};

use super::appends::starts_with;
use super::plan::{MergePlan, PlannedWrite, stamp_at};
use super::report::MergeDifference;
use crate::files::incidental::NamedPaths;
use crate::files::modes::{ModePolicy, directory_limit};
use crate::files::outputs::JobOutputs;
use crate::files::saved::{FileSource, SavedOutputs};
use crate::user_files::{Destination, FileVersion, OldVersionPolicy, PartialFile, UserFiles, delay_exit, narrowed};

/// The reason why a merge plan was not applied. The project is unchanged.
pub(super) enum MergeAbort {
    /// Something has changed on the disk since the plan was made.
    Obstacle(MergeDifference, PathBuf),
    Failed(io::Error),
}

pub(super) struct MergeCommit<'a> {
    pub plan: &'a MergePlan,
    pub saved: &'a SavedOutputs,
    pub named: &'a NamedPaths,
    pub modes: ModePolicy,
    /// Whether the job has succeeded.
    pub is_ok: bool,
}

impl MergeCommit<'_> {
    /// Applies the plan, and returns the paths that the job edited in place, which a rerun of the job would edit a
    /// second time. `before_changes` is called after all checks, just before the first change. `downloads` has the
    /// files that are downloaded already.
    pub(super) fn run(
        &self,
        outputs: &JobOutputs,
        mut downloads: HashMap<PathBuf, PartialFile>,
        before_changes: impl FnOnce(),
    ) -> Result<Vec<PathBuf>, MergeAbort> {
        let is_missing = |write: &&PlannedWrite| {
            !write.is_present() && write.rename_source.is_none() && !downloads.contains_key(&write.path)
        };
        let rest = self.download(outputs, self.plan.writes.iter().filter(is_missing)).map_err(MergeAbort::Failed)?;
        downloads.extend(rest);
        let (appends, others): (Vec<_>, Vec<_>) = self.plan.writes.iter().partition(|it| it.appends_to.is_some());
        for write in appends {
            let is_untouched = stamp_at(&write.path) == write.stamp;
            if !is_untouched && write.appends_to.is_some_and(|base| !starts_with(&write.path, base)) {
                return Err(MergeAbort::Obstacle(MergeDifference::Changed, write.path.clone()));
            }
        }
        let removals = self.plan.removals.iter().map(|it| (&it.path, it.stamp));
        let stamps = removals.chain(others.iter().map(|it| (&it.path, it.stamp)));
        for (path, stamp) in stamps.filter(|(_, stamp)| stamp.is_some_and(|stamp| !stamp.kind.is_dir())) {
            // Compare only size and time, because inode numbers are not stable on some file systems.
            if stamp_at(path).map(|it| it.size_and_time()) != stamp.map(|it| it.size_and_time()) {
                return Err(MergeAbort::Obstacle(MergeDifference::Changed, path.clone()));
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
            self.saved.record_restored(&report);
            return Err(match report.failed.first() {
                Some((stuck, why)) => {
                    let detail =
                        format!("{error}; the job was only partly merged, because {stuck:?} cannot be restored: {why}");
                    MergeAbort::Failed(with_path(&path)(io::Error::other(detail)))
                }
                None if matches!(error.kind(), ErrorKind::AlreadyExists | ErrorKind::DirectoryNotEmpty) => {
                    MergeAbort::Obstacle(MergeDifference::Blocked, path)
                }
                None => MergeAbort::Failed(with_path(&path)(error)),
            });
        }
        let written = self.plan.writes.iter().zip(edits).filter(|(_, is_edit)| *is_edit).map(|(write, _)| &write.path);
        let removed =
            self.plan.removals.iter().filter(|it| !it.is_own && it.found != FileVersion::Directory).map(|it| &it.path);
        Ok(written.chain(removed).cloned().collect())
    }

    /// Downloads the files of these writes, and returns them by their paths.
    pub(super) fn download<'w>(
        &self,
        outputs: &JobOutputs,
        writes: impl Iterator<Item = &'w PlannedWrite>,
    ) -> io::Result<HashMap<PathBuf, PartialFile>> {
        let mut versions = HashMap::new();
        let mut files = Vec::new();
        for write in writes {
            if let TreeNode::File(file) = write.node {
                files.push((
                    Destination::staged_in(write.path.clone(), &write.existing_dir, &file.content.to_string()),
                    file,
                ));
                versions.insert(&write.path, (write.base, write.found));
            }
        }
        let mut downloads = HashMap::new();
        if files.is_empty() {
            return Ok(downloads);
        }
        outputs.download(files, &self.saved.files, &mut |mut partial, file| {
            let path = partial.destination().path.clone();
            let (base, found) = versions[&path];
            let mode = |inherited: Option<u32>, present| {
                // A file on disk that the merge removes first hands nothing down.
                let is_inherited = base.mode().or(found.mode()).is_some();
                self.modes.merged(file, base, found, if is_inherited { inherited.unwrap_or(present) } else { present })
            };
            partial.complete(file.modified, mode)?;
            partial.close();
            downloads.insert(path, partial);
            Ok(())
        })?;
        Ok(downloads)
    }

    /// Whether the job edited the file, meaning that it may have derived the new version from the old one. This cannot
    /// be known for certain, so anything but an obvious overwrite counts as an edit.
    fn is_edit(&self, write: &PlannedWrite, download: Option<&PartialFile>) -> bool {
        let is_update = self.saved.is_update;
        if write.appends_to.is_some() {
            return true;
        }
        if !matches!(write.node, TreeNode::File(_)) || write.base.matches(FileVersion::of(&write.node)) {
            return false;
        }
        let FileVersion::File(old, _) = write.base else {
            // An update keeps the job while nothing changes, so it does not append a second time.
            return !is_update && (write.starts_file || self.named.is_appended(&write.name));
        };
        let has_grown = || download.and_then(PartialFile::hidden).is_some_and(|hidden| starts_with(hidden, old));
        match write.earlier {
            _ if self.named.is_only_overwritten(&write.name) => false,
            Some(earlier) if earlier.is_same_batch && is_update || earlier.is_updated && !earlier.is_edited => false,
            Some(earlier) if earlier.is_same_command && !earlier.is_edited => {
                self.named.is_appended(&write.name) || has_grown()
            }
            _ => true,
        }
    }

    /// Performs the removals and writes. `edits` has [`MergeCommit::is_edit`] for each write. An error comes with its
    /// path.
    fn apply(&self, downloads: &mut HashMap<PathBuf, PartialFile>, edits: &[bool]) -> Result<(), (PathBuf, io::Error)> {
        let files = &self.saved.files;
        let mut trashed = HashMap::new();
        for (index, removal) in self.plan.removals.iter().enumerate().rev() {
            let removed = match removal.found {
                FileVersion::Directory => files.remove_dir(&removal.path),
                found => files
                    .remove(&removal.path, found, OldVersionPolicy::Trash)
                    .map(|kept| _ = trashed.insert(index, kept)),
            };
            removed.map_err(|error| (removal.path.clone(), error))?;
        }
        let consumes_input = self.consumes_input(edits);
        for (write, is_edit) in self.plan.writes.iter().zip(edits) {
            let PlannedWrite { path, found, .. } = write;
            let was_own = write.earlier.is_some_and(|it| it.is_same_batch && (!it.is_edited || self.saved.is_update));
            // A failed job's log must not count as a change of the inputs when the command is repeated.
            let is_own = !self.is_ok || (!consumes_input && (write.base == FileVersion::Absent || was_own));
            let source = if is_own { FileSource::Written } else { FileSource::Input };
            let new = FileVersion::of(&write.node);
            let put = |change: &mut dyn FnMut() -> io::Result<()>| {
                self.saved.put(path, new.content(), source, *found == FileVersion::Absent, change)
            };
            let written = match &write.node {
                _ if write.is_present() => self.accept_existing(write, source),
                TreeNode::Directory(mode) => {
                    self.saved.put(path, None, FileSource::Written, true, || files.create_dir_with_mode(path, *mode))
                }
                TreeNode::Link(text) => {
                    put(&mut || files.create_link(text, path, write.bounds.as_ref().ok_or(ErrorKind::InvalidInput)?))
                }
                TreeNode::File(_) if write.appends_to.is_some() => self.append(write, downloads.remove(path)),
                TreeNode::File(file) => put(&mut || {
                    let retention = self.old_version_policy(write, *is_edit);
                    let kept = match write.rename_source {
                        Some(index) => self.rename(write, file, index, &trashed[&index], retention)?,
                        None => {
                            let download = downloads.remove(path).ok_or(ErrorKind::NotFound)?;
                            let install =
                                if write.starts_file { UserFiles::install_as_part } else { UserFiles::install };
                            install(files, download, *found, retention)?
                        }
                    };
                    self.saved.report_if_set_aside(path, kept, retention);
                    Ok(())
                }),
            };
            written.map_err(|error| (path.clone(), error))?;
        }
        Ok(())
    }

    fn append(&self, write: &PlannedWrite, download: Option<PartialFile>) -> io::Result<()> {
        let (source, base) =
            download.as_ref().and_then(PartialFile::hidden).zip(write.appends_to).ok_or(ErrorKind::NotFound)?;
        let new = self.saved.files.append(&write.path, source, base.size)?;
        self.saved.put(&write.path, new.content(), FileSource::Input, true, || Ok(()))
    }

    /// Whether the job removes or replaces one of the user's files. After `gzip a`, for example, the output is the only
    /// copy of the data, so it is treated as a user file and no update withholds it.
    fn consumes_input(&self, edits: &[bool]) -> bool {
        let replaces_users_file = |(write, is_edit): (&PlannedWrite, &bool)| {
            write.base != FileVersion::Absent && (*is_edit || (!write.is_present() && write.earlier.is_none()))
        };
        self.plan.removals.iter().any(|removal| !removal.is_own && removal.base != FileVersion::Absent)
            || self.plan.writes.iter().zip(edits).any(replaces_users_file)
    }

    /// Accepts an existing file that already equals the job's version.
    fn accept_existing(&self, write: &PlannedWrite, source: FileSource) -> io::Result<()> {
        match write.found.content() {
            None => self.saved.mark_current(&write.path),
            Some(content) if source == FileSource::Written => self.saved.record_unchanged(&write.path, content),
            content => self.saved.put(&write.path, content, source, true, || Ok(()))?,
        }
        match write.node {
            TreeNode::File(file) => self.set_attributes(write, write.found, write.base, &file),
            TreeNode::Directory(mode) => {
                let limit = if write.base == FileVersion::Directory { mode } else { directory_limit(mode) };
                self.saved.files.restrict_dir(&write.path, limit)
            }
            TreeNode::Link(_) => Ok(()),
        }
    }

    fn old_version_policy(&self, write: &PlannedWrite, is_edit: bool) -> OldVersionPolicy {
        match write.earlier {
            _ if !self.is_ok => OldVersionPolicy::Trash,
            Some(earlier) if earlier.is_edited && earlier.is_same_batch && self.saved.is_update => {
                OldVersionPolicy::Beside("edited")
            }
            Some(earlier) if !earlier.is_edited && !is_edit => OldVersionPolicy::Output,
            _ => OldVersionPolicy::Trash,
        }
    }

    /// Moves a removed file from the trash to its new name. Returns where the previous file of that name was put.
    fn rename(
        &self,
        write: &PlannedWrite,
        file: &FileEntry,
        index: usize,
        trashed: &Path,
        retention: OldVersionPolicy,
    ) -> io::Result<Option<PathBuf>> {
        let files = &self.saved.files;
        let removal = &self.plan.removals[index];
        let kept = (write.found != FileVersion::Absent)
            .then(|| files.remove(&write.path, write.found, retention))
            .transpose()?;
        files.move_in(trashed, &write.path, removal.found)?;
        self.set_attributes(write, removal.found, removal.base, file).map(|()| kept)
    }

    /// Sets the attributes of the file `found`, which is now at the path of `write`, and which the job knew as `base`.
    fn set_attributes(
        &self,
        write: &PlannedWrite,
        found: FileVersion,
        base: FileVersion,
        file: &FileEntry,
    ) -> io::Result<()> {
        let mut mode = found.mode().map(|present| self.modes.merged(file, base, found, present));
        if self.modes.is_guest {
            // A renamed file is also limited by the one that it replaces.
            mode = mode.map(|mode| write.found.mode().map_or(mode, |limit| narrowed(mode, limit)));
        }
        self.saved.files.set_attributes(&write.path, found, mode, file.modified)
    }
}

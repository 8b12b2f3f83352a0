//! Decides the permissions of a merged file. A job's `chmod` is applied, with two limits: a new file gets no permission
//! that the local umask denies, and a guest lets nobody read or write a file who could not before.

use std::collections::HashMap;

use mutirao_files::{FileEntry, TreePath};

use super::plan::MergePlan;
use crate::files::sinks::executable;
use crate::user_files::{FileVersion, narrowed};

/// The facts about a job that decide the permissions of its merged files.
#[derive(Clone, Copy)]
pub(super) struct ModePolicy {
    /// Whether read-only inputs were read-only for the job too.
    pub keeps_read_only: bool,
    /// Whether the job may have run at a neighbour.
    pub is_guest: bool,
}

impl ModePolicy {
    /// The permissions for a merged file whose current mode is `present`. `base` is the version that the job started
    /// from, and `found` the one at the file's path.
    pub(super) fn merged(self, file: &FileEntry, base: FileVersion, found: FileVersion, present: u32) -> u32 {
        let wanted = match base.mode() {
            // Earlier releases transfer files without a modification time or permissions, so keep the current mode.
            _ if file.modified.is_none() => present,
            Some(sent) if file.mode == sent | if self.keeps_read_only { 0o400 } else { 0o600 } => {
                // A file that takes the place of a symlink is new, and has only the permissions of the umask so far.
                if found == FileVersion::Absent { sent } else { present }
            }
            Some(_) => file.mode,
            None => executable(present) & file.mode,
        };
        if !self.is_guest {
            return wanted;
        }
        let limits = found.mode().or(base.mode());
        limits.map_or(wanted, |limit| narrowed(wanted, limit) & (limit | !0o600))
    }

    /// Whether a guest has given a file permissions that are not merged.
    pub(super) fn refuses(self, file: &FileEntry, base: FileVersion) -> bool {
        let for_own_job = ModePolicy { is_guest: false, ..self };
        base.mode()
            .is_some_and(|sent| self.merged(file, base, base, sent) != for_own_job.merged(file, base, base, sent))
    }
}

/// The permissions of the directories that a job may have renamed, by their new names. Jobs do not get the permissions
/// of directories, so a new one is limited by each removed one that had an entry of the same name.
pub(super) fn modes_of_renamed_directories(plan: &MergePlan) -> HashMap<TreePath, u32> {
    let directories = plan.removals.iter().filter(|removal| removal.found == FileVersion::Directory);
    let removed = HashMap::<_, _>::from_iter(directories.filter_map(|it| Some((&it.name, it.stamp?.mode | 0o700))));
    let mut by_entry = HashMap::new();
    for removal in &plan.removals {
        if let Some(mode) = removed.get(&removal.name.parent()) {
            *by_entry.entry(removal.name.last()).or_insert(0o777) &= mode;
        }
    }
    let mut modes = HashMap::new();
    for write in &plan.writes {
        if let Some(mode) = by_entry.get(&write.name.last()) {
            *modes.entry(write.name.parent()).or_insert(0o777) &= mode;
        }
    }
    modes
}

#[cfg(test)]
mod tests {
    use mutirao_files::Object;

    use super::*;

    #[test]
    fn a_guest_never_adds_a_permission_to_read_or_write() {
        let content = Object::of(b"");
        let merged = |is_guest, before, after| {
            let old = FileVersion::File(content, before);
            let file = FileEntry { content, mode: after, modified: Some(0) };
            ModePolicy { keeps_read_only: true, is_guest }.merged(&file, old, old, before)
        };
        assert_eq!(merged(false, 0o600, 0o777), 0o777);
        assert_eq!(
            [(0o600, 0o777), (0o644, 0o755), (0o664, 0o600)].map(|(a, b)| merged(true, a, b)),
            [0o700, 0o755, 0o600]
        );
        for (before, after) in (0..=0o777).flat_map(|before| (0..=0o777).map(move |after| (before, after))) {
            assert_eq!(merged(true, before, after) & 0o666 & !before, 0, "{before:o} to {after:o}");
        }
    }
}

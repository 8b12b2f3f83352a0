//! Decides the permissions of every saved output, which is never more readable than the command would leave it in a
//! terminal.
//!
//! A new file has the job's permissions, less the umask. A replaced file keeps its own, unless the job has changed them.
//! A guest lets nobody read or write a file who could not before.

use mutirao_files::FileEntry;
use mutirao_os::umask;

use crate::user_files::{FileVersion, narrowed};

/// The facts about a job that decide the permissions of its files.
#[derive(Clone, Copy)]
pub(super) struct ModePolicy {
    /// Whether read-only inputs were read-only for the job too.
    pub keeps_read_only: bool,
    /// Whether the job may have run at a neighbour.
    pub is_guest: bool,
}

impl ModePolicy {
    /// The permissions for a merged file. `base` is the version that the job started from, and `found` the one at the
    /// file's path. `present` is the mode of that one or, if there is none, of a new file with the job's permissions.
    pub(super) fn merged(self, file: &FileEntry, base: FileVersion, found: FileVersion, present: u32) -> u32 {
        let wanted = match base.mode() {
            None => created_by_job(file, found.mode().and(Some(present)), present, umask()),
            // Plain files have no modification time or permissions, so keep the current mode.
            _ if file.modified.is_none() => present,
            Some(sent) if file.mode == sent | if self.keeps_read_only { 0o400 } else { 0o600 } => {
                // A file that takes the place of a symlink is new, and has only the permissions of the umask so far.
                if found == FileVersion::Absent { sent } else { present }
            }
            Some(_) => file.mode,
        };
        self.limited(wanted, found.mode().or(base.mode()))
    }

    /// The permissions for an output that is saved without a merge. `has_new_mode` means that the job got the file as an
    /// input and changed them. `old` is the mode of the file that it replaces, and `present` that of a new file with
    /// the job's permissions.
    pub(super) fn saved(self, file: &FileEntry, has_new_mode: bool, old: Option<u32>, present: u32) -> u32 {
        let wanted =
            if has_new_mode && old.is_some() { file.mode } else { created_by_job(file, old, present, umask()) };
        self.limited(wanted, old)
    }

    /// Takes from a guest's file the permissions to read and write that the `old` one did not give.
    fn limited(self, wanted: u32, old: Option<u32>) -> u32 {
        match old {
            Some(old) if self.is_guest => narrowed(wanted, old) & (old | !0o600),
            _ => wanted,
        }
    }

    /// Whether a guest has given a file permissions that are not merged.
    pub(super) fn refuses(self, file: &FileEntry, base: FileVersion) -> bool {
        let for_own_job = ModePolicy { is_guest: false, ..self };
        base.mode()
            .is_some_and(|sent| self.merged(file, base, base, sent) != for_own_job.merged(file, base, base, sent))
    }
}

/// The permissions of a file that the job has created without seeing the `old` one at its path.
///
/// With the permissions that the umask gives, the job counts as having written into the old file. Any others are its own
/// choice. They cannot add readers or writers, because `chmod +x` would not have added any to the old file.
fn created_by_job(file: &FileEntry, old: Option<u32>, present: u32, umask: u16) -> u32 {
    match old {
        None => present & file.mode,
        Some(old) if file.modified.is_none() || (file.mode ^ 0o666) & !u32::from(umask & 0o066) == 0 => old,
        Some(old) => narrowed(file.mode, old),
    }
}

/// The permissions that an existing directory may keep, if a job that has not seen it has created it with `mode`. What
/// the umask denies was not the job's choice.
pub(super) fn directory_limit(mode: u32) -> u32 {
    mode | u32::from(umask())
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

    #[test]
    fn an_output_that_the_job_has_created_keeps_or_narrows_the_permissions_of_the_file_that_it_replaces() {
        let saved = |old, mode| {
            let file = FileEntry { content: Object::of(b""), mode, modified: Some(0) };
            created_by_job(&file, Some(old), 0, 0o022)
        };
        let cases = [(0o600, 0o644), (0o664, 0o644), (0o644, 0o600), (0o600, 0o755), (0o664, 0o755), (0o644, 0o444)];
        assert_eq!(cases.map(|(old, mode)| saved(old, mode)), [0o600, 0o664, 0o600, 0o700, 0o755, 0o444]);
        for (old, mode) in (0..=0o777).flat_map(|old| (0..=0o777).map(move |mode| (old, mode))) {
            assert_eq!(saved(old, mode) & 0o066 & !old, 0, "{old:o} replaced by {mode:o}");
        }
    }
}

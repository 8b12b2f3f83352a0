//! Describes where a command finds the user's directories and what it has read elsewhere, so that its client can tell
//! what the paths in its report stand for.

use std::path::{Path, PathBuf};

use mutirao_conventions::outside_paths::{PathKind, is_among_programs, kind_of};
use mutirao_os::FileStamp;
use mutirao_os::observed::{MAX_CHECKSUM_BYTES, content_checksum};
use mutirao_wire::observation::{Observation, Surroundings, Version, escape_path, unescape_path};

use super::PreparedCommand;

impl PreparedCommand {
    /// `root` is where the command sees its private directory.
    pub(super) fn surroundings(&self, root: Option<&Path>) -> Surroundings {
        let directory = |name: &str| {
            let dir = self.variable(name).map(PathBuf::from).filter(|dir| dir.is_absolute())?;
            // A directory that only the command's view has cannot be resolved here, and has no links.
            Some(escape_path(&dir.canonicalize().unwrap_or(dir)))
        };
        Surroundings {
            root: root.map(escape_path),
            home: directory("HOME"),
            temporary: directory("TMPDIR"),
            ..Surroundings::default()
        }
    }

    /// Adds the checksums of the outside data files that the command has only read, the smallest first.
    pub(super) fn add_checksums(&self, Observation { outside, surroundings, .. }: &mut Observation) {
        let home = surroundings.home.as_deref().map(unescape_path);
        // A command without a private directory runs in the user's own.
        let is_users = surroundings.root.is_none() && !self.may_be_in_copy;
        let shared = if is_users { self.command.get_current_dir() } else { None };
        let mut files = Vec::from_iter(outside.iter_mut().filter_map(|(path, used)| match used.before {
            Version::Stamp(size, ..) if used.read && !used.is_output() => Some((size, unescape_path(path), used)),
            _ => None,
        }));
        files.retain(|(_, path, _)| {
            !is_among_programs(path)
                && !shared.is_some_and(|dir| path.starts_with(dir))
                && matches!(kind_of(path, home.as_deref()), PathKind::Other | PathKind::Settings)
                // A checksum would confirm a guess at the content of a secret file.
                && self.sandbox().is_none_or(|sandbox| sandbox.shared.iter().any(|dir| path.starts_with(dir)))
                && FileStamp::at(path).is_ok_and(|stamp| stamp.mode & 0o044 != 0)
        });
        files.sort_by_key(|(size, ..)| *size);
        let mut bytes: u64 = 0;
        for (size, path, used) in files {
            bytes = bytes.saturating_add(size);
            used.checksum = if bytes <= MAX_CHECKSUM_BYTES { content_checksum(&path, &used.before) } else { None };
        }
    }
}

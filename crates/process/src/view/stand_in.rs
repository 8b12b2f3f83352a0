//! A directory that takes the place of a real one in a view, so that a path below it can exist. Outside the view, its
//! mount points are empty files and directories.

use std::collections::HashSet;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

/// Each entry of the real directory takes a mount.
const MAX_ENTRIES: usize = 1000;

pub(super) struct StandIn {
    dir: TempDir,
    /// The directories that lead from `dir` to the mount point of the view.
    missing: PathBuf,
    /// The names of the real directory's entries.
    real_names: HashSet<OsString>,
    /// Whether the real directory is for temporary files, as `/tmp` is.
    is_temporary: bool,
}

impl StandIn {
    /// Creates, in `scratch`, a stand-in for `real` that also has the directory `missing`.
    pub(super) fn new(real: &Path, missing: &Path, scratch: &Path) -> io::Result<StandIn> {
        let entries = match fs::read_dir(real) {
            Ok(entries) => entries.take(MAX_ENTRIES + 1).collect::<io::Result<Vec<_>>>()?,
            // Nothing is lost by hiding a directory that cannot be entered, such as another account's home.
            Err(_) if !real.join(".").is_dir() => Vec::new(),
            Err(error) => return Err(io::Error::other(format!("cannot list {}: {error}", real.display()))),
        };
        if entries.len() > MAX_ENTRIES {
            return Err(io::Error::other(format!("{} has more than {MAX_ENTRIES} entries", real.display())));
        }
        let dir = tempfile::Builder::new().prefix(".view-").tempdir_in(scratch)?;
        fs::create_dir_all(dir.path().join(missing))?;
        for entry in entries.iter().filter(|entry| !missing.starts_with(entry.file_name())) {
            let path = dir.path().join(entry.file_name());
            match entry.file_type() {
                Ok(kind) if kind.is_dir() => fs::create_dir(path)?,
                #[cfg(unix)]
                Ok(kind) if kind.is_symlink() => std::os::unix::fs::symlink(fs::read_link(entry.path())?, path)?,
                Ok(_) => drop(File::create_new(path)?),
                // The entry has just been deleted.
                Err(_) => {}
            }
        }
        let real_names = entries.iter().map(fs::DirEntry::file_name).collect();
        let is_temporary = real.ends_with("tmp") || real == std::env::temp_dir();
        Ok(StandIn { dir, missing: missing.to_owned(), real_names, is_temporary })
    }

    pub(super) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// See [`super::View::new_entries`]. Caches in a home directory and temporary files are not worth reporting.
    pub(super) fn new_entries(&self) -> Vec<(usize, PathBuf)> {
        let mut found = Vec::new();
        for (ups, (own, parent)) in (1..).zip(self.missing.ancestors().zip(self.missing.ancestors().skip(1))) {
            let is_top = parent.as_os_str().is_empty();
            for entry in fs::read_dir(self.dir().join(parent)).into_iter().flatten().flatten() {
                let name = entry.file_name();
                let is_litter = name.as_encoded_bytes().starts_with(b".") || self.is_temporary && ups > 1;
                let is_ignored = own.ends_with(&name) || is_top && (is_litter || self.real_names.contains(&name));
                if !is_ignored {
                    found.push((ups, entry.path()));
                }
            }
        }
        found
    }
}

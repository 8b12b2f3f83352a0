//! Finds the plaintext that encrypting a state directory leaves behind.
//!
//! A conversion covers only the state in use. Copies that a salvage, a restore, `--fresh` or the operator has made are
//! kept for a person to examine, so they are neither changed nor deleted, but named. Whatever is not known to be
//! encrypted or harmless counts as plaintext. Links are not followed.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use mutirao_wire::text::one_line;

use super::convert::{DIRECTORIES, SCRATCH, small_files};
use super::keyring::{Keyring, SealError};
use crate::identity::IDENTITY;
use crate::{group, jobs};

/// Entries of a state directory that are never encrypted, and hold nothing of any job.
const HARMLESS: [&str; 6] = ["lock", "mark", "reserve", "room-wanted", "former", "lost+found"];

/// The places in and beside an encrypted state directory that may hold plaintext.
#[derive(Debug)]
pub struct PlaintextLeftovers(Vec<PathBuf>);

impl PlaintextLeftovers {
    /// Searches the state directories `dirs`, those that `--fresh` has set aside next to them, and `other_copies`. The
    /// state in use is skipped, so its conversion need not have happened yet.
    pub fn find(
        dirs: impl IntoIterator<Item = PathBuf>,
        other_copies: impl IntoIterator<Item = PathBuf>,
    ) -> PlaintextLeftovers {
        let mut found = Vec::from_iter(other_copies.into_iter().filter(|copy| may_hold_plaintext(copy)));
        for dir in dirs {
            found.extend(leftovers_in(&dir));
            found.extend(set_aside(&dir).into_iter().filter(|copy| may_hold_plaintext(copy)));
        }
        found.sort();
        PlaintextLeftovers(found)
    }

    /// One line that names the places and says what to do. `None` if there are none.
    pub fn warning(&self) -> Option<String> {
        let paths = Vec::from_iter(self.0.iter().map(|path| one_line(&path.to_string_lossy()))).join(", ");
        (!self.0.is_empty()).then(|| {
            format!(
                "the key does not encrypt old copies and foreign files, so jobs may remain readable in {paths}. The \
                 node does not use them; delete them, or move them to a safe place"
            )
        })
    }
}

fn leftovers_in(dir: &Path) -> Vec<PathBuf> {
    let mut found = entries(dir).unwrap_or_default();
    found.retain(|path| !is_own(name_of(path)) && may_hold_plaintext(path));
    found
}

/// Whether this entry of an encrypted state directory is encrypted with it, is needed by running jobs, or is harmless.
fn is_own(name: &str) -> bool {
    let temporary = name.strip_prefix('.').and_then(|name| name.strip_suffix(".tmp"));
    let name = temporary.or(name.strip_suffix(".damaged")).unwrap_or(name);
    small_files().chain([IDENTITY]).chain(DIRECTORIES).chain(SCRATCH).chain(HARMLESS).any(|own| own == name)
}

/// The former state directories of the same node. A name ends with a master's port or the hash of a worker's name.
fn set_aside(dir: &Path) -> Vec<PathBuf> {
    let Some((_, node)) = name_of(dir).rsplit_once('-') else { return Vec::new() };
    let mut found = dir.parent().and_then(|base| entries(base).ok()).unwrap_or_default();
    found.retain(|path| name_of(path).contains(&format!("-{node}.old")));
    found
}

fn may_hold_plaintext(path: &Path) -> bool {
    let Ok(metadata) = fs::symlink_metadata(path) else { return false };
    if !metadata.is_dir() {
        return metadata.is_file() && metadata.len() > 0;
    }
    if matches!(Keyring::open(path, IDENTITY, None), Err(SealError::NoKey { .. })) {
        return !leftovers_in(path).is_empty();
    }
    let Ok(below) = entries(path) else { return true };
    // A log is never partly encrypted, so one file tells, even if the others are damaged.
    !below.iter().any(|file| is_encrypted_log(file)) && below.iter().any(|path| may_hold_plaintext(path))
}

fn is_encrypted_log(file: &Path) -> bool {
    let name = name_of(file);
    if !name.ends_with(".log") || !file.is_file() {
        false
    } else if name.starts_with(jobs::JOBS) {
        let mut start = [0; 12];
        File::open(file).and_then(|mut file| file.read_exact(&mut start)).is_ok() && jobs::frame::is_encrypted(&start)
    } else {
        name.starts_with(group::GROUP) && fs::read(file).is_ok_and(|bytes| group::frame::is_encrypted(&bytes))
    }
}

fn entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
    fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect()
}

fn name_of(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

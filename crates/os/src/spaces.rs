//! Finds a place without whitespace in its path, for software that a worker installs.
//!
//! conda writes an environment's path into scripts without quoting it, and the default state directory on macOS is in
//! `Application Support`. A symbolic link to the environment would not help, because installers resolve it.

use std::path::{Path, PathBuf};

use mutirao_primitives::fingerprint::digest;

use crate::directories::create_private_dir;
use crate::{FileStamp, user_id};

/// Where all the workers with a state in or below the canonical path `dir` have their [`place_without_spaces`]: beside
/// the first directory whose name has whitespace. `None` if no name has any, and on Windows. It need not exist.
pub fn directory_without_spaces(dir: &Path) -> Option<PathBuf> {
    let is_plain = |path: &&Path| !path.to_string_lossy().contains(char::is_whitespace);
    let above = dir.ancestors().find(is_plain).filter(|above| *above != dir && cfg!(unix))?;
    Some(above.join(format!("mutirao-setups-{}", user_id())))
}

/// A private path without whitespace on the disk of the existing directory `state`, which always gets the same one. Its
/// parent is created. `None` if `state` has no whitespace itself, or if this user has no such place.
pub fn place_without_spaces(state: &Path) -> Option<PathBuf> {
    let state = state.canonicalize().ok()?;
    let parent = directory_without_spaces(&state)?;
    let device = |path: &Path| FileStamp::at(path).ok().map(|stamp| stamp.id.0);
    let is_usable = device(parent.parent()?) == device(&state) && create_private_dir(&parent);
    is_usable.then(|| parent.join(format!("{:016x}", digest([state.as_os_str().as_encoded_bytes()]))))
}

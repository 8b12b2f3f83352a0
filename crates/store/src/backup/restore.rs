//! Restores a backup into a locked state directory. Restoring needs no encryption key and deletes nothing.
//!
//! 1. The backup is unpacked into `unpacking/` and checked. After an error, the state is unchanged.
//! 2. That directory is moved into `restoring/`. A node refuses to start while `restoring/` exists.
//! 3. The former state is moved aside, and the new one takes its place.
//! 4. At its next start, when it has the key, the node imports the revoked tokens of the former state from `former/`.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use mutirao_os::{create_dir, sync_dir};

use super::{BackupLabel, read};
use crate::disk::{if_found, remove, unused_path};
use crate::encryption::convert::{DIRECTORIES, SMALL_FILES};
use crate::identity::IDENTITY;
use crate::{DataDir, Keyring, SealKey, StateDir, StateError, revocations};

const UNPACKING: &str = "unpacking";
const RESTORING: &str = "restoring";
const FORMER: &str = "former";

/// The result of [`restore`].
#[derive(Debug)]
pub struct RestoreOutcome {
    pub label: BackupLabel,
    /// The directory to which the previous state was moved, if there was any.
    pub replaced: Option<PathBuf>,
}

/// Replaces the state in `dir` with a backup. If a `key` is given, it must be able to decrypt an encrypted backup.
///
/// # Errors
/// The backup is damaged, the key is wrong, or the system reports an error. Nothing is lost, and the call may be
/// repeated.
pub fn restore(dir: &StateDir, backup: impl Read, key: Option<&SealKey>) -> io::Result<RestoreOutcome> {
    let dir = dir.path();
    let unpacking = dir.join(UNPACKING);
    remove(&unpacking)?;
    let label = unpack(backup, &unpacking, key).inspect_err(|_| drop(remove(&unpacking)))?;
    let restoring = dir.join(RESTORING);
    // If `restoring/` already exists, keep it. An earlier restore may have left the state half replaced, and the
    // directory stops a node from starting with that state.
    create_dir(&restoring)?;
    let fresh = restoring.join(UNPACKING);
    remove(&fresh)?;
    fs::rename(&unpacking, &fresh)?;
    let replaced = archive_state(dir)?;
    crate::jobs::remove_witnesses(dir, None)?;
    move_state(&fresh, dir)?;
    remove(&restoring)?;
    sync_dir(dir)?;
    Ok(RestoreOutcome { label, replaced })
}

fn unpack(backup: impl Read, to: &Path, key: Option<&SealKey>) -> io::Result<BackupLabel> {
    let label = read(backup, &mut |name, content| {
        if name.starts_with(super::lab::LAB) {
            return Ok(());
        }
        let path = to.join(name);
        let folder = path.parent().unwrap_or(to);
        create_dir(folder)?;
        let mut options = File::options();
        // The group log contains the group's key, so keep the files private.
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let mut file = options.write(true).create_new(true).open(&path)?;
        io::copy(content, &mut file)?;
        mutirao_os::sync_file(&file)?;
        sync_dir(folder)
    })?;
    if key.is_some() {
        Keyring::open(to, IDENTITY, key).map_err(io::Error::other)?;
    }
    Ok(label)
}

/// Moves the old state in `dir` to a new subdirectory. Also copies the files from which the node's next start imports
/// the old state's revoked tokens.
fn archive_state(dir: &Path) -> io::Result<Option<PathBuf>> {
    if !state_entries().any(|name| dir.join(name).exists()) {
        return Ok(None);
    }
    if dir.join(revocations::FILE).exists() {
        let former = unused_path(|number| dir.join(FORMER).join(number.to_string()));
        create_dir(&former)?;
        for name in [IDENTITY, revocations::FILE] {
            let Some(bytes) = if_found(fs::read(dir.join(name)))? else { continue };
            mutirao_os::replace(&former, name, &bytes)?;
        }
    }
    let aside = unused_archive_dir(dir);
    create_dir(&aside)?;
    move_state(dir, &aside)?;
    Ok(Some(aside))
}

/// The path of a new directory for state that is replaced in `dir`.
pub(crate) fn unused_archive_dir(dir: &Path) -> PathBuf {
    unused_path(|number| dir.join(format!("replaced-{number}")))
}

fn state_entries() -> impl Iterator<Item = &'static str> {
    DIRECTORIES.into_iter().chain(SMALL_FILES).chain([IDENTITY])
}

fn move_state(from: &Path, to: &Path) -> io::Result<()> {
    for name in state_entries() {
        if_found(fs::rename(from.join(name), to.join(name)))?;
    }
    sync_dir(to)
}

/// Refuses a directory in which a restore was interrupted, unless its state is to be discarded.
pub(crate) fn check_complete(dir: &Path, fresh: bool) -> Result<(), StateError> {
    let file = dir.join(RESTORING);
    if !file.exists() || (fresh && remove(&file).is_ok()) {
        return Ok(());
    }
    Err(StateError::Damaged { file, what: "a restore was interrupted; run `mutirao admin restore` again".to_owned() })
}

/// Adds the revoked tokens from each old state that a restore has replaced to the current list, so that they stay
/// revoked. An old state that cannot be read is tried again at the next start.
pub(crate) fn import_revocations(dir: &DataDir, key: Option<&SealKey>) {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let import = |path: &Path| -> io::Result<()> {
        let keyring = Keyring::open(path, IDENTITY, key).map_err(io::Error::other)?;
        let former =
            DataDir { path: path.to_owned(), cipher: keyring.as_ref().map(Keyring::cipher).unwrap_or_default() };
        let mut tokens = revocations::load(dir)?;
        for (id, expires) in revocations::load(&former)?.iter() {
            tokens.add(id, *expires, now).map_err(|error| io::Error::other(error.detail))?;
        }
        revocations::save(dir, tokens)?;
        remove(path)
    };
    for entry in fs::read_dir(dir.join(FORMER)).into_iter().flatten().flatten() {
        if let Err(error) = import(&entry.path()) {
            log::warn!("state: tokens that were revoked after the backup may work again: {error}");
        }
    }
    // The removal fails if the directory still holds an old state that could not be imported. This is intended: the
    // next start tries that state again.
    let _: io::Result<()> = fs::remove_dir(dir.join(FORMER));
}

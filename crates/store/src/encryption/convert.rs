//! Opens a state directory with a key, and converts all its data from plain to encrypted or back.
//!
//! 1. A converted copy of all data is written to `converting/` and synced. Until the next step, a restart discards it.
//! 2. The keyring is written with a flag that marks the copy as complete. This is the commit point.
//! 3. Each part of the copy replaces its original. A restart that finds the flag repeats this step.
//! 4. `identity.json` gets its final content: the keyring without the flag, or the plain id.
//!
//! As a result, no store sees a mix of encrypted and plain files.

use std::path::Path;
use std::{fs, io};

use mutirao_wire::ServerId;
use serde::de::IgnoredAny;

use super::keyring::{ConversionTarget, Keyring, SealError, SealKey};
use super::leftovers::PlaintextLeftovers;
use super::{Cipher, DataDir};
use crate::disk::{if_found, remove};
use crate::identity::IDENTITY;
use crate::state_dir::{io_error, unreadable};
use crate::{
    StateDir, StateError, course, credit, dialects, files, group, history, hook, jobs, peers, revocations, values,
};

/// The directory of the converted copy.
const STAGE: &str = "converting";

pub(crate) const SMALL_FILES: [&str; 8] = [
    jobs::BOOT,
    dialects::DIALECTS,
    revocations::FILE,
    course::FILE,
    credit::FILE,
    peers::FILE,
    crate::transfer_key::FILE,
    crate::guests::FILE,
];

pub(crate) const DIRECTORIES: [&str; 5] = [group::GROUP, jobs::JOBS, values::VALUES, history::HISTORY, files::FILES];

/// The directories in which jobs run, and their caches. They cannot be encrypted, so a conversion deletes them.
pub(super) const SCRATCH: [&str; 3] = [files::WORK, files::SETUPS, files::DATASETS];

/// All small files that are encrypted, including the one that backups leave out.
pub(super) fn small_files() -> impl Iterator<Item = &'static str> {
    SMALL_FILES.into_iter().chain([hook::FILE])
}

impl StateDir {
    /// Opens the keyring, if the directory is encrypted, and completes an interrupted conversion. Call this before
    /// anything is read. If the state is to be discarded (`fresh`), a keyring that cannot be opened is not an error.
    pub fn unlock(&mut self, key: Option<&SealKey>, fresh: bool) -> Result<(), SealError> {
        crate::backup::check_complete(self.path(), fresh)?;
        match Keyring::open(self.path(), IDENTITY, key) {
            Ok(keyring) => self.keyring = keyring,
            Err(error @ SealError::State(StateError::Io { .. })) => return Err(error),
            Err(_) if fresh => {
                log::warn!("seal: without the key, --fresh also discards the revoked tokens and the files of jobs");
                for path in [revocations::FILE, files::FILES].map(|name| self.path().join(name)) {
                    remove(&path).map_err(io_error("remove", &path))?;
                }
            }
            Err(error) => return Err(error),
        }
        self.install_staged().map_err(|error| self.conversion_error(error))?;
        crate::backup::import_revocations(&self.dir(), key);
        Ok(())
    }

    /// Encrypts the data of the node `owner` if it is still plain or, if `unseal` is set, decrypts it. Without a key,
    /// nothing is converted. If the directory ends up encrypted, this also starts watching the key file, switches to
    /// any new key in it, and warns of any plaintext that remains.
    pub fn use_key(&mut self, key: Option<&SealKey>, unseal: bool, owner: &ServerId) -> Result<(), SealError> {
        let path = self.path().to_owned();
        let stage = self.path().join(STAGE);
        remove(&stage).map_err(io_error("remove", &stage))?;
        let Some(key) = key else { return Ok(()) };
        match (&self.keyring, unseal) {
            (None, false) => {
                let identity = fs::read_to_string(path.join(IDENTITY)).map_err(|error| self.conversion_error(error))?;
                let keyring = Keyring::new(&path, IDENTITY, key, identity);
                self.stage(keyring.cipher(), owner)?;
                self.keyring = Some(keyring);
                self.commit(ConversionTarget::Encrypted)?;
            }
            (Some(_), true) => {
                self.stage(Cipher::default(), owner)?;
                self.commit(ConversionTarget::Plain)?;
                log::warn!(
                    "seal: the state is not encrypted any more; leave out --seal-key-file and --unseal from now on"
                );
            }
            _ => {}
        }
        if let Some(keyring) = &mut self.keyring {
            keyring.watch_key(key).map_err(io_error("start a thread for", &path))?;
            log::info!("seal: the state is encrypted with key {}", keyring.fingerprint());
            if let Some(warning) = PlaintextLeftovers::find([path], []).warning() {
                log::warn!("seal: {warning}");
            }
        }
        Ok(())
    }

    /// Writes the converted copy to the staging directory, which is removed on error.
    fn stage(&self, cipher: Cipher, owner: &ServerId) -> Result<(), SealError> {
        // Load the stored dialects, lending credit and peers. This discards their files if they are corrupt, so that
        // they cannot block the conversion.
        self.dialects();
        drop(credit::load(&self.dir()));
        drop(peers::PeersStore::open(&self.dir()));
        let from = self.dir();
        let to = DataDir { path: self.path().join(STAGE), cipher };
        let bytes = check_convertible(&from.path).map_err(|error| self.conversion_error(error))?;
        if bytes > 0 {
            log::warn!("seal: converting {bytes} bytes of {:?} data to {:?}", from.cipher, to.cipher);
        }
        copy(&from, &to, owner).map_err(|error| {
            let _: io::Result<()> = remove(&to.path);
            match error {
                StateError::Io { action, path, error } => self.conversion_error(io::Error::new(
                    error.kind(),
                    format!("cannot {action} {}: {error}", path.display()),
                )),
                error => error.into(),
            }
        })
    }

    fn commit(&mut self, target: ConversionTarget) -> Result<(), SealError> {
        let noted = self.keyring.iter().try_for_each(|keyring| keyring.update(|ring| ring.moving = Some(target)));
        noted.and_then(|()| self.install_staged()).map_err(|error| self.conversion_error(error))
    }

    /// Replaces the original files with the converted copy in the staging directory, if the keyring marks that copy as
    /// complete.
    fn install_staged(&mut self) -> io::Result<()> {
        let Some((keyring, target)) = self.keyring.as_ref().and_then(|it| Some((it, it.pending_conversion()?))) else {
            return Ok(());
        };
        let dir = self.path();
        let stage = self.path().join(STAGE);
        for name in small_files().chain(DIRECTORIES) {
            if stage.join(name).try_exists()? {
                remove(&dir.join(name))?;
                fs::rename(stage.join(name), dir.join(name))?;
            }
        }
        // Crashes and repairs can leave these files behind, and they contain plaintext.
        let leftovers = small_files().flat_map(|name| [format!(".{name}.tmp"), format!("{name}.damaged")]);
        for name in leftovers.chain(SCRATCH.map(str::to_owned)) {
            remove(&dir.join(name))?;
        }
        mutirao_os::sync_dir(dir)?;
        remove(&stage)?;
        if target == ConversionTarget::Encrypted {
            return keyring.update(|ring| ring.moving = None);
        }
        mutirao_os::replace(dir, IDENTITY, keyring.content().as_bytes())?;
        self.keyring = None;
        Ok(())
    }

    fn conversion_error(&self, error: io::Error) -> SealError {
        SealError::Conversion { dir: self.path().to_owned(), error }
    }
}

fn copy(from: &DataDir, to: &DataDir, owner: &ServerId) -> Result<(), StateError> {
    mutirao_os::create_dir(&to.path).map_err(io_error("make the directory", &to.path))?;
    for name in SMALL_FILES {
        let file = from.join(name);
        let Some(content) = from.read(name).map_err(unreadable(&file))? else { continue };
        // Refuse a damaged file now, because nobody could repair it by hand once it is encrypted.
        if let Err(error) = serde_json::from_slice::<IgnoredAny>(&content) {
            return Err(StateError::Damaged { file, what: format!("not JSON ({error})") });
        }
        to.replace(name, content).map_err(io_error("write", &to.join(name)))?;
    }
    // The hook's file counts as empty if it cannot be used, so it must not block the conversion.
    if let Ok(Some(content)) = from.read(hook::FILE) {
        to.replace(hook::FILE, content).map_err(io_error("write", &to.join(hook::FILE)))?;
    }
    for name in DIRECTORIES.into_iter().filter(|name| from.join(name).exists()) {
        let path = to.join(name);
        mutirao_os::create_dir(&path).map_err(io_error("make the directory", &path))?;
        match name {
            group::GROUP => group::frame::convert::<group::frame::GroupFormat>(from, to)?,
            values::VALUES => group::frame::convert::<values::ValuesFormat>(from, to)?,
            jobs::JOBS => jobs::convert(from, to, owner)?,
            history::HISTORY => history::convert(from, to).map_err(io_error("copy", &from.join(name)))?,
            _ => files::convert(from, to)?,
        }
        mutirao_os::sync_dir(&path).map_err(io_error("sync", &path))?;
    }
    [to, from].into_iter().try_for_each(|dir| mutirao_os::sync_dir(&dir.path).map_err(io_error("sync", &dir.path)))
}

/// Checks that the data can be replaced, and that the disk has room for a copy. Returns its size in bytes.
fn check_convertible(dir: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for path in DIRECTORIES.map(|name| dir.join(name)) {
        let Some(metadata) = if_found(fs::symlink_metadata(&path))? else { continue };
        #[cfg(unix)]
        let disks = [&metadata, &fs::metadata(dir)?].map(std::os::unix::fs::MetadataExt::dev);
        #[cfg(not(unix))]
        let disks = [0, 0];
        if metadata.is_symlink() || disks[0] != disks[1] {
            let what = "is a link or a mount point; move its content into the state directory first";
            return Err(io::Error::other(format!("{} {what}", path.display())));
        }
        bytes += size(&path)?;
    }
    match files::free_bytes(dir).filter(|free| *free < bytes) {
        Some(free) => {
            let what =
                format!("not enough disk space for a copy: at least {bytes} bytes are needed, and {free} are free");
            Err(io::Error::new(io::ErrorKind::StorageFull, what))
        }
        None => Ok(bytes),
    }
}

fn size(path: &Path) -> io::Result<u64> {
    let metadata = fs::symlink_metadata(path)?;
    if !metadata.is_dir() {
        return Ok(metadata.len());
    }
    let mut bytes = 0;
    mutirao_os::walk(path, |_, found| {
        bytes += if found.is_dir() { 0 } else { found.len() };
        Ok(true)
    })?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use mutirao_auth::Secret;
    use mutirao_wire::Durability;

    use super::*;
    use crate::group::GroupStore;
    use crate::jobs::JobStore;

    /// Opens the state like a starting master. Returns the directory, the node id, the group's state id and the boot
    /// number.
    fn start(base: &Path, key: Option<&SealKey>, unseal: bool) -> (StateDir, ServerId, String, u32) {
        let mut dir = StateDir::open(base, "127.0.0.1:9101".parse().unwrap()).unwrap();
        dir.unlock(key, false).unwrap();
        let id = dir.identity().unwrap().unwrap_or_else(|| dir.create_identity().unwrap());
        dir.use_key(key, unseal, &id).unwrap();
        let group = GroupStore::open_in(&dir.dir(), &id).unwrap().1;
        let boot = JobStore::open_in(&dir.dir(), Durability::Fsync, &id).unwrap().1.boot;
        (dir, id, format!("{:?}", group.state_id), boot)
    }

    #[test]
    fn plain_copies_are_kept_and_named_and_encrypted_ones_are_not_named() {
        let key = SealKey::from(Secret::new("k".repeat(32)).unwrap());
        let base = tempfile::tempdir().unwrap();
        let copy_logs = |dir: &StateDir| {
            let salvaged = crate::backup::unused_archive_dir(dir.path()).join(jobs::JOBS);
            fs::create_dir_all(&salvaged).unwrap();
            for segment in fs::read_dir(dir.path().join(jobs::JOBS)).unwrap().map(Result::unwrap) {
                fs::copy(segment.path(), salvaged.join(segment.file_name())).unwrap();
            }
            group::archive(&dir.dir()).unwrap();
        };
        let warning = |dir: &StateDir| PlaintextLeftovers::find([dir.path().to_owned()], []).warning();
        let (dir, ..) = start(base.path(), None, false);
        copy_logs(&dir);
        dir.dir().replace(hook::FILE, b"PLANTED".to_vec()).unwrap();
        let path = dir.path().to_owned();
        let aside = base.path().join("00000000-10.0.0.7-9101.old1");
        fs::create_dir(&aside).unwrap();
        for file in [aside.join(IDENTITY), path.join("backup.tar"), base.path().join("unrelated")] {
            fs::write(file, "PLANTED").unwrap();
        }
        drop(dir);

        let (dir, ..) = start(base.path(), Some(&key), false);
        copy_logs(&dir);
        assert_eq!(dir.dir().read(hook::FILE).unwrap().unwrap(), b"PLANTED");
        let plain = [aside, path.join("backup.tar"), path.join("group.old1"), path.join("replaced-1")];
        let named = plain.each_ref().map(|path| path.display().to_string()).join(", ");
        assert!(warning(&dir).unwrap().contains(&format!(" in {named}. ")), "{:?}", warning(&dir));
        for path in plain {
            assert!(path.exists());
            remove(&path).unwrap();
        }
        assert_eq!(warning(&dir), None);
    }

    #[test]
    fn a_conversion_that_ends_after_any_step_is_repeated_or_completed() {
        let key = SealKey::from(Secret::new("k".repeat(32)).unwrap());
        for (target, steps) in [ConversionTarget::Encrypted, ConversionTarget::Plain]
            .into_iter()
            .flat_map(|it| (0..9usize).map(move |n| (it, n)))
        {
            let base = tempfile::tempdir().unwrap();
            let unseal = target == ConversionTarget::Plain;
            let (mut dir, id, group, _) = start(base.path(), Some(&key), !unseal);
            let path = dir.path().to_owned();
            let new = || Keyring::new(&path, IDENTITY, &key, fs::read_to_string(path.join(IDENTITY)).unwrap());
            let new = (!unseal).then(new);
            dir.stage(new.as_ref().map(Keyring::cipher).unwrap_or_default(), &id).unwrap();
            let keyring = new.or(dir.keyring.take()).unwrap();
            for step in 0..steps {
                let name = [jobs::BOOT, group::GROUP, jobs::JOBS, STAGE][step.saturating_sub(1) / 2];
                match step {
                    0 => keyring.update(|ring| ring.moving = Some(target)).unwrap(),
                    _ if step % 2 == 1 => remove(&path.join(name)).unwrap(),
                    _ => fs::rename(path.join(STAGE).join(name), path.join(name)).unwrap(),
                }
            }
            drop((keyring, dir));
            let (dir, same_id, same_group, boot) = start(base.path(), Some(&key), unseal);
            assert_eq!((same_id, same_group, boot, dir.dir().cipher.is_enabled()), (id, group, 2, !unseal), "{steps}");
            assert!(!path.join(STAGE).exists());
        }
    }
}

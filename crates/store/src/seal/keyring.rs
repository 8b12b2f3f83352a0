//! The data keys of a directory, wrapped with the operator's key and stored in the place of one small file.
//!
//! The keyring also holds that file's plain content. So one atomic write makes a directory sealed, or rotates its key,
//! and a release without encryption finds a format that it refuses.
//!
//! A rotation adds a random data key, which only the new key wraps. The old key and an old copy of the keyring
//! therefore open nothing that is written later.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fmt, io};

use base64::prelude::{BASE64_STANDARD, Engine};
use crossbeam_channel::{RecvTimeoutError, bounded};
use mutirao_auth::{Key, Secret, SecretError, read_keys};
use ring::hkdf::{HKDF_SHA256, Salt};
use serde::{Deserialize, Serialize};

use super::{Seal, data_key, not_authentic, random};
use crate::log::writer::WritingThread;
use crate::state_dir::io_error;
use crate::{StateError, disk};

/// The format of a keyring. The plain `identity.json` has format 1.
const FORMAT: u64 = 2;

/// A keyring is padded to this length. Releases without encryption would take a shorter one for the key of cookies.
const MIN_BYTES: usize = 4100;

/// Time between two looks at the key file. A change counts once two looks agree, since a file may be half written.
const RELOAD_INTERVAL: Duration = Duration::from_millis(500);

/// The key with which a node encrypts what it stores. `Debug` does not show it.
#[derive(Clone)]
pub struct SealKey {
    /// The key to use, and then the others that stored data may have.
    keys: Vec<Key>,
    /// The file to follow.
    file: Option<PathBuf>,
}

impl SealKey {
    /// Reads the key from a file such as [`Secret::create`] writes, and up to three earlier keys from the files in the
    /// directory `PATH.accepted`, if that exists. A running node changes to a new key in the file within about a
    /// second.
    ///
    /// # Errors
    /// Those of [`Secret::read`], for any of these files.
    pub fn read(path: impl AsRef<Path>) -> Result<SealKey, SecretError> {
        let path = path.as_ref();
        // A pipe can be read only once.
        Ok(SealKey { keys: read_keys(path)?, file: path.is_file().then(|| path.to_owned()) })
    }
}

/// A key that does not come from a file.
impl From<Secret> for SealKey {
    fn from(secret: Secret) -> SealKey {
        SealKey { keys: secret.accepted().to_vec(), file: None }
    }
}

impl fmt::Debug for SealKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SealKey")
    }
}

/// Why encrypted state cannot be opened, or why state cannot be converted.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SealError {
    /// The data is encrypted, and no key was given. Nothing was changed.
    #[error("key missing: {} is sealed with key {needed}; give it with --seal-key-file. Nothing was changed", file.display())]
    NoKey {
        /// The keyring.
        file: PathBuf,
        /// The fingerprint of its key.
        needed: String,
    },
    /// The data is encrypted with another key. Nothing was changed.
    #[error(
        "wrong key: {} is sealed with key {needed}, and --seal-key-file has key {given}; give the right one, or put it \
         into the directory FILE.accepted to change to the new one. Nothing was changed", file.display()
    )]
    WrongKey {
        /// The keyring.
        file: PathBuf,
        /// The fingerprint of its key.
        needed: String,
        /// The fingerprint of the key that was given.
        given: String,
    },
    /// A conversion failed, for example for lack of room. Nothing is lost, and the next start tries again.
    #[error("cannot convert {}: {error}. Nothing is lost; the next start tries again", dir.display())]
    Conversion {
        /// The state directory.
        dir: PathBuf,
        /// The reason.
        error: io::Error,
    },
    /// The state is damaged, or cannot be read.
    #[error(transparent)]
    State(#[from] StateError),
}

#[derive(Serialize, Deserialize)]
struct Stored {
    format: u64,
    /// The fingerprint of the operator's key.
    key: String,
    /// [`Ring`], sealed with that key, in base64.
    sealed: String,
}

/// What a conversion makes of the data.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) enum Target {
    Sealed,
    Plain,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Ring {
    /// The content that the file would have without encryption.
    pub(crate) content: String,
    /// Set while the complete result of a conversion is moved into place.
    pub(super) moving: Option<Target>,
    names: [u8; 32],
    data: Vec<[u8; 32]>,
}

/// An open keyring. It follows the key file from [`Keyring::follow`] until it is dropped.
pub struct Keyring {
    shared: Arc<Mutex<Shared>>,
    /// Dropping it waits for the thread: the directory is unlocked next, and must not be written to after that.
    follower: Option<WritingThread<()>>,
}

struct Shared {
    dir: PathBuf,
    name: &'static str,
    key: Key,
    ring: Ring,
    seal: Seal,
}

impl Keyring {
    /// New data keys for the file `name` in `dir`. Stores nothing.
    pub fn new(dir: &Path, name: &'static str, key: &SealKey, content: String) -> Keyring {
        Keyring::of(dir, name, &key.keys[0], Ring { content, moving: None, names: random(), data: vec![random()] })
    }

    fn of(dir: &Path, name: &'static str, key: &Key, ring: Ring) -> Keyring {
        let seal = Seal::new(&ring.names, ring.data.iter().map(data_key).collect());
        let shared = Shared { dir: dir.to_owned(), name, key: key.clone(), ring, seal };
        Keyring { shared: Arc::new(Mutex::new(shared)), follower: None }
    }

    /// Opens the file `name` in `dir`. `None` if it is missing or no keyring. Changes nothing.
    pub fn open(dir: &Path, name: &'static str, key: Option<&SealKey>) -> Result<Option<Keyring>, SealError> {
        let file = dir.join(name);
        let bytes = disk::if_found(fs::read(&file)).map_err(io_error("read", &file))?.unwrap_or_default();
        let Ok(Stored { format: FORMAT, key: needed, sealed }) = serde_json::from_slice(&bytes) else {
            return Ok(None);
        };
        let needed = needed.escape_debug().to_string();
        let Some(SealKey { keys, .. }) = key else { return Err(SealError::NoKey { file, needed }) };
        let sealed = BASE64_STANDARD.decode(sealed).unwrap_or_default();
        let open = |key| serde_json::from_slice(&wrapper(key).open(name.as_bytes(), &sealed).ok()?).ok();
        match keys.iter().find_map(|key| Some((key, open(key)?))) {
            Some((key, ring)) => Ok(Some(Keyring::of(dir, name, key, ring))),
            None if keys.iter().any(|key| fingerprint(key) == needed) => {
                Err(StateError::Damaged { file, what: not_authentic().to_string() }.into())
            }
            None => Err(SealError::WrongKey { file, needed, given: fingerprint(&keys[0]) }),
        }
    }

    pub(crate) fn seal(&self) -> Seal {
        lock(&self.shared).seal.clone()
    }

    pub fn content(&self) -> String {
        lock(&self.shared).ring.content.clone()
    }

    pub(super) fn moving(&self) -> Option<Target> {
        lock(&self.shared).ring.moving
    }

    pub(super) fn fingerprint(&self) -> String {
        fingerprint(&lock(&self.shared).key)
    }

    /// The bytes of the file.
    pub fn encode(&self) -> Vec<u8> {
        let shared = lock(&self.shared);
        encode(shared.name, &shared.key, &shared.ring)
    }

    /// Stores the keyring atomically and durably.
    pub fn store(&self) -> io::Result<()> {
        self.update(|_| ())
    }

    /// Stores a change atomically and durably.
    pub(crate) fn update(&self, change: impl FnOnce(&mut Ring)) -> io::Result<()> {
        let mut shared = lock(&self.shared);
        let key = shared.key.clone();
        let mut ring = shared.ring.clone();
        change(&mut ring);
        shared.replace(key, ring)
    }

    /// Changes to the current key of `key`, now and whenever its file changes. Failures are logged and retried.
    ///
    /// # Errors
    /// No thread can be started.
    pub fn follow(&mut self, key: &SealKey) -> io::Result<()> {
        let shared = Arc::clone(&self.shared);
        let mut failure = None;
        let mut apply = move |found: Result<Key, String>| {
            let mut shared = lock(&shared);
            let error = found.and_then(|key| shared.rotate(key)).err();
            if let Some(error) = error.as_ref().filter(|_| error != failure) {
                log::warn!("seal: {error}; key {} stays in use", fingerprint(&shared.key));
            }
            failure = error;
        };
        let mut seen = Ok(key.keys[0].clone());
        apply(seen.clone());
        let Some(file) = key.file.clone() else { return Ok(()) };
        let (stop, stopped) = bounded(0);
        let follow = move || {
            while stopped.recv_timeout(RELOAD_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let found = Secret::read(&file).map(|secret| secret.current()).map_err(|error| error.to_string());
                if std::mem::replace(&mut seen, found.clone()) == found {
                    apply(found);
                }
            }
        };
        self.follower = Some(WritingThread::start("seal", "seal", stop, follow)?);
        Ok(())
    }
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Keyring")
    }
}

impl Shared {
    fn replace(&mut self, key: Key, ring: Ring) -> io::Result<()> {
        // Proxies share their keyring, and with it the name of its temporary file.
        let _turn = File::open(&self.dir).and_then(|dir| dir.lock().map(|()| dir));
        mutirao_os::replace(&self.dir, self.name, &encode(self.name, &key, &ring))?;
        self.key = key;
        self.ring = ring;
        Ok(())
    }

    fn rotate(&mut self, key: Key) -> Result<(), String> {
        if key == self.key {
            return Ok(());
        }
        let mut ring = self.ring.clone();
        let new = random();
        let old = fingerprint(&self.key);
        ring.data.push(new);
        // Nothing is sealed with the new data key before it is durable.
        self.replace(key, ring)
            .map_err(|error| format!("cannot write {}: {error}", self.dir.join(self.name).display()))?;
        self.seal.add(data_key(&new));
        log::info!("seal: switched to key {}; key {old} is not needed any more", fingerprint(&self.key));
        Ok(())
    }
}

fn lock(shared: &Mutex<Shared>) -> MutexGuard<'_, Shared> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

fn fingerprint(key: &Key) -> String {
    format!("{:016x}", key.fingerprint.0)
}

/// Seals with the operator's key itself.
fn wrapper(key: &Key) -> Seal {
    Seal::new(&[], vec![key.extract(&Salt::new(HKDF_SHA256, b"mutirao keyring"))])
}

fn encode(name: &str, key: &Key, ring: &Ring) -> Vec<u8> {
    let ring = serde_json::to_vec(ring).expect("numbers and strings are JSON");
    let sealed = BASE64_STANDARD.encode(wrapper(key).close(name.as_bytes(), ring));
    let stored = serde_json::to_string(&Stored { format: FORMAT, key: fingerprint(key), sealed });
    format!("{:MIN_BYTES$}\n", stored.expect("numbers and strings are JSON")).into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_key_with_an_old_keyring_opens_nothing_that_is_sealed_after_a_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let [old, new] = ["o", "n"].map(|letter| SealKey::from(Secret::new(letter.repeat(32)).unwrap()));
        let open = |key| Keyring::open(dir.path(), "ring", Some(key));
        let mut keyring = Keyring::new(dir.path(), "ring", &old, "id".into());
        keyring.store().unwrap();
        let seal = keyring.seal();
        let backup = open(&old).unwrap().unwrap().seal();
        let before = seal.close(b"", "before");
        keyring.follow(&new).unwrap();
        let after = seal.close(b"", "after");
        assert!(backup.open(b"", &before).is_ok() && backup.open(b"", &after).is_err());
        assert!(matches!(open(&old), Err(SealError::WrongKey { .. })));
        let reopened = open(&new).unwrap().unwrap().seal();
        assert!(reopened.open(b"", &before).is_ok() && reopened.open(b"", &after).is_ok());
    }
}

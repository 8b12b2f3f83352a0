//! The keyring: the keys that encrypt a directory's data, themselves encrypted with the operator's key. It takes the
//! place of an existing small file, which in a node's state directory is `identity.json`.
//!
//! The keyring also holds that file's plain content. So one atomic write marks a directory as encrypted, or rotates its
//! key, and a release without encryption finds a format that it refuses.
//!
//! A rotation adds a random data key, which is wrapped only with the new key. The old key and an old copy of the
//! keyring therefore cannot decrypt anything written later.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fmt, io};

use base64::prelude::{BASE64_STANDARD, Engine};
use crossbeam_channel::{RecvTimeoutError, bounded};
use mutirao_auth::{Secret, SecretError, SecretKey, read_keys};
use mutirao_os::locked;
use ring::hkdf::{HKDF_SHA256, Salt};
use serde::{Deserialize, Serialize};

use super::{Cipher, authentication_error, data_key, random};
use crate::log::writer::WriterThread;
use crate::state_dir::io_error;
use crate::{StateError, disk};

/// The format of a keyring. The plain `identity.json` has format 1.
const FORMAT: u64 = 2;

/// A keyring is padded to this length. The proxy stores its keyring in the file of its cookie key, where a shorter
/// keyring could pass for that key.
const MIN_BYTES: usize = 4100;

/// How often the key file is polled. A new key is used only once two reads agree, since the file may be half written.
const RELOAD_INTERVAL: Duration = Duration::from_millis(500);

/// The key for encryption at rest. Its `Debug` output is redacted.
#[derive(Clone)]
pub struct SealKey {
    /// The current key, followed by earlier keys that stored data may still use.
    keys: Vec<SecretKey>,
    /// The key file to watch for changes.
    file: Option<PathBuf>,
}

impl SealKey {
    /// Reads the key from a file such as [`Secret::create`] writes, and up to three earlier keys from the files in the
    /// directory `PATH.accepted`, if that exists. A running node changes to a new key in the file within about a
    /// second.
    ///
    /// # Errors
    /// The errors of [`Secret::read`], for any of these files.
    pub fn read(path: impl AsRef<Path>) -> Result<SealKey, SecretError> {
        let path = path.as_ref();
        // Watch only a regular file: a pipe can be read only once.
        Ok(SealKey { keys: read_keys(path)?, file: path.is_file().then(|| path.to_owned()) })
    }
}

/// Creates a fixed key, which is not reloaded from a file.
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
    #[error("key missing: {} is encrypted with key {needed}; give it with --seal-key-file. Nothing was changed", file.display())]
    NoKey {
        /// The path of the keyring.
        file: PathBuf,
        /// The fingerprint of the required key.
        needed: String,
    },
    /// The data is encrypted with another key. Nothing was changed.
    #[error(
        "wrong key: {} is encrypted with key {needed}, and --seal-key-file has key {given}; give the right key \
         file. To change keys instead, put the old key into the directory FILE.accepted, where FILE is the new \
         key file. Nothing was changed", file.display()
    )]
    WrongKey {
        /// The path of the keyring.
        file: PathBuf,
        /// The fingerprint of the required key.
        needed: String,
        /// The fingerprint of the key that was given.
        given: String,
    },
    /// Encrypting or decrypting the state failed, for example because the disk is full. Nothing is lost, and the next
    /// start retries.
    #[error("cannot convert {}: {error}. Nothing is lost; the next start tries again", dir.display())]
    Conversion {
        /// The state directory.
        dir: PathBuf,
        /// The underlying I/O error.
        error: io::Error,
    },
    /// The state is damaged, or cannot be read.
    #[error(transparent)]
    State(#[from] StateError),
}

#[derive(Serialize, Deserialize)]
struct KeyringFile {
    format: u64,
    /// The fingerprint of the operator's key.
    key: String,
    /// [`KeyringData`], encrypted with the operator's key, in base64.
    #[serde(rename = "sealed")]
    ciphertext: String,
}

/// The form to which the data is being converted.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) enum ConversionTarget {
    #[serde(rename = "Sealed")]
    Encrypted,
    Plain,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct KeyringData {
    /// The plain content of the file that the keyring replaces, such as `identity.json`.
    pub(crate) content: String,
    /// Whether the data is being encrypted or decrypted. Set only while the finished converted copy is replacing the
    /// original files.
    pub(super) moving: Option<ConversionTarget>,
    names: [u8; 32],
    data: Vec<[u8; 32]>,
}

/// An open keyring. After [`Keyring::watch_key`], it watches the key file until it is dropped.
pub struct Keyring {
    shared: Arc<Mutex<KeyringState>>,
    /// The thread that watches the key file. Dropping this handle waits for the thread to exit, because it must not
    /// write after the lock on the directory has been released.
    watcher: Option<WriterThread<()>>,
}

struct KeyringState {
    dir: PathBuf,
    name: &'static str,
    key: SecretKey,
    ring: KeyringData,
    cipher: Cipher,
}

impl Keyring {
    /// Generates new data keys for the file `name` in `dir`, without writing anything.
    pub fn new(dir: &Path, name: &'static str, key: &SealKey, content: String) -> Keyring {
        Keyring::from_data(
            dir,
            name,
            &key.keys[0],
            KeyringData { content, moving: None, names: random(), data: vec![random()] },
        )
    }

    fn from_data(dir: &Path, name: &'static str, key: &SecretKey, ring: KeyringData) -> Keyring {
        let cipher = Cipher::new(&ring.names, ring.data.iter().map(data_key).collect());
        let shared = KeyringState { dir: dir.to_owned(), name, key: key.clone(), ring, cipher };
        Keyring { shared: Arc::new(Mutex::new(shared)), watcher: None }
    }

    /// Opens the keyring `name` in `dir` without modifying it. Returns `None` if the file is missing or is not a
    /// keyring.
    pub fn open(dir: &Path, name: &'static str, key: Option<&SealKey>) -> Result<Option<Keyring>, SealError> {
        let file = dir.join(name);
        let bytes = disk::if_found(fs::read(&file)).map_err(io_error("read", &file))?.unwrap_or_default();
        let Ok(KeyringFile { format: FORMAT, key: needed, ciphertext }) = serde_json::from_slice(&bytes) else {
            return Ok(None);
        };
        let needed = needed.escape_debug().to_string();
        let Some(SealKey { keys, .. }) = key else { return Err(SealError::NoKey { file, needed }) };
        let ciphertext = BASE64_STANDARD.decode(ciphertext).unwrap_or_default();
        let open = |key| serde_json::from_slice(&wrapping_cipher(key).decrypt(name.as_bytes(), &ciphertext).ok()?).ok();
        match keys.iter().find_map(|key| Some((key, open(key)?))) {
            Some((key, ring)) => Ok(Some(Keyring::from_data(dir, name, key, ring))),
            None if keys.iter().any(|key| fingerprint(key) == needed) => {
                Err(StateError::Damaged { file, what: authentication_error().to_string() }.into())
            }
            None => Err(SealError::WrongKey { file, needed, given: fingerprint(&keys[0]) }),
        }
    }

    pub(crate) fn cipher(&self) -> Cipher {
        locked(&self.shared).cipher.clone()
    }

    pub fn content(&self) -> String {
        locked(&self.shared).ring.content.clone()
    }

    pub(super) fn pending_conversion(&self) -> Option<ConversionTarget> {
        locked(&self.shared).ring.moving
    }

    pub(super) fn fingerprint(&self) -> String {
        fingerprint(&locked(&self.shared).key)
    }

    /// Encodes the keyring file.
    pub fn encode(&self) -> Vec<u8> {
        let shared = locked(&self.shared);
        encode(shared.name, &shared.key, &shared.ring)
    }

    /// Stores the keyring atomically and durably.
    pub fn store(&self) -> io::Result<()> {
        self.update(|_| ())
    }

    /// Stores a change atomically and durably.
    pub(crate) fn update(&self, change: impl FnOnce(&mut KeyringData)) -> io::Result<()> {
        let mut shared = locked(&self.shared);
        let key = shared.key.clone();
        let mut ring = shared.ring.clone();
        change(&mut ring);
        shared.replace(key, ring)
    }

    /// Rotates to the current key of `key`, now and whenever its file changes. Failures are logged and retried.
    ///
    /// # Errors
    /// Fails if the watcher thread cannot be started.
    pub fn watch_key(&mut self, key: &SealKey) -> io::Result<()> {
        let shared = Arc::clone(&self.shared);
        let mut failure = None;
        let mut apply = move |found: Result<SecretKey, String>| {
            let mut shared = locked(&shared);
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
        self.watcher = Some(WriterThread::start("seal", "seal", stop, follow)?);
        Ok(())
    }
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Keyring")
    }
}

impl KeyringState {
    fn replace(&mut self, key: SecretKey, ring: KeyringData) -> io::Result<()> {
        // Lock the directory, because several proxy processes may share one keyring, and would all write the same
        // temporary file.
        let _lock = File::open(&self.dir).and_then(|dir| dir.lock().map(|()| dir));
        mutirao_os::replace(&self.dir, self.name, &encode(self.name, &key, &ring))?;
        self.key = key;
        self.ring = ring;
        Ok(())
    }

    fn rotate(&mut self, key: SecretKey) -> Result<(), String> {
        if key == self.key {
            return Ok(());
        }
        let mut ring = self.ring.clone();
        let new = random();
        let old = fingerprint(&self.key);
        ring.data.push(new);
        // Store the keyring before giving the new data key to the cipher, so that nothing is encrypted with a key that
        // a crash could lose.
        self.replace(key, ring)
            .map_err(|error| format!("cannot write {}: {error}", self.dir.join(self.name).display()))?;
        self.cipher.add_key(data_key(&new));
        log::info!("seal: switched to key {}; key {old} is not needed any more", fingerprint(&self.key));
        Ok(())
    }
}

fn fingerprint(key: &SecretKey) -> String {
    format!("{:016x}", key.fingerprint.0)
}

/// A cipher that encrypts the keyring itself. It uses the operator's key instead of a data key.
fn wrapping_cipher(key: &SecretKey) -> Cipher {
    Cipher::new(&[], vec![key.extract(&Salt::new(HKDF_SHA256, b"mutirao keyring"))])
}

fn encode(name: &str, key: &SecretKey, ring: &KeyringData) -> Vec<u8> {
    let ring = serde_json::to_vec(ring).expect("numbers and strings are JSON");
    let ciphertext = BASE64_STANDARD.encode(wrapping_cipher(key).encrypt(name.as_bytes(), ring));
    let stored = serde_json::to_string(&KeyringFile { format: FORMAT, key: fingerprint(key), ciphertext });
    format!("{:MIN_BYTES$}\n", stored.expect("numbers and strings are JSON")).into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_key_with_an_old_keyring_decrypts_nothing_written_after_a_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let [old, new] = ["o", "n"].map(|letter| SealKey::from(Secret::new(letter.repeat(32)).unwrap()));
        let open = |key| Keyring::open(dir.path(), "ring", Some(key));
        let mut keyring = Keyring::new(dir.path(), "ring", &old, "id".into());
        keyring.store().unwrap();
        let cipher = keyring.cipher();
        let backup = open(&old).unwrap().unwrap().cipher();
        let before = cipher.encrypt(b"", "before");
        keyring.watch_key(&new).unwrap();
        let after = cipher.encrypt(b"", "after");
        assert!(backup.decrypt(b"", &before).is_ok() && backup.decrypt(b"", &after).is_err());
        assert!(matches!(open(&old), Err(SealError::WrongKey { .. })));
        let reopened = open(&new).unwrap().unwrap().cipher();
        assert!(reopened.decrypt(b"", &before).is_ok() && reopened.decrypt(b"", &after).is_ok());
    }
}

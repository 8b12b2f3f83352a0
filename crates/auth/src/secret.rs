//! The secret that the nodes of a cluster share.

use std::fmt;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use data_encoding::HEXLOWER;
use mutirao_wire::gossip::Bits;
use ring::rand::{SecureRandom, SystemRandom};
use ring::{hkdf, hmac};

/// RFC 7518 requires a key at least as long as the hash output.
const MIN_BYTES: usize = 32;

/// A longer file was probably given by mistake, such as `/dev/urandom`.
const MAX_BYTES: usize = 4096;

/// The key with which nodes authenticate each other, encrypt packets and sign tokens. `Debug` does not show it.
#[derive(Clone)]
pub struct Secret(pub(super) Arc<Mutex<Arc<[SecretKey]>>>);

/// One key of a [`Secret`], which holds several during a rotation.
#[derive(Clone, PartialEq)]
pub struct SecretKey {
    pub(super) bytes: Arc<[u8]>,
    /// Identifies the key without revealing it.
    pub fingerprint: Bits,
}

impl SecretKey {
    fn new(bytes: &[u8]) -> SecretKey {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, bytes), b"fingerprint");
        let first = *tag.as_ref().first_chunk().expect("the hash has 32 bytes");
        SecretKey { bytes: bytes.into(), fingerprint: Bits(u64::from_be_bytes(first)) }
    }

    /// Derives a key with HKDF, for the purpose identified by `salt`.
    pub fn extract(&self, salt: &hkdf::Salt) -> hkdf::Prk {
        salt.extract(&self.bytes)
    }
}

/// An error from reading or creating a secret. Nothing was changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SecretError {
    /// The file cannot be read or created.
    #[error("{path}: {1}", path = .0.display())]
    File(PathBuf, io::Error),
    /// The secret has fewer than 32 bytes.
    #[error("the secret has {0} bytes; expected at least {MIN_BYTES}. Create one with `mutirao admin secret FILE`")]
    TooShort(usize),
    /// The secret has more than 4,096 bytes.
    #[error("the secret has more than {MAX_BYTES} bytes. Create one with `mutirao admin secret FILE`")]
    TooLong,
}

impl Secret {
    /// Creates a secret from 32 to 4,096 bytes. Surrounding whitespace and a byte order mark are stripped, because
    /// editors add them.
    pub fn new(bytes: impl AsRef<[u8]>) -> Result<Secret, SecretError> {
        let bytes = bytes.as_ref();
        match bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes).trim_ascii() {
            _ if bytes.len() > MAX_BYTES => Err(SecretError::TooLong),
            short if short.len() < MIN_BYTES => Err(SecretError::TooShort(short.len())),
            secret => Ok(Secret::from_keys(&[SecretKey::new(secret)])),
        }
    }

    /// Reads the secret from a file. Fails like [`Secret::new`], or if the file cannot be read.
    pub fn read(path: impl AsRef<Path>) -> Result<Secret, SecretError> {
        let mut bytes = Vec::new();
        let read = File::open(&path).and_then(|file| file.take(MAX_BYTES as u64 + 1).read_to_end(&mut bytes));
        read.map_err(|error| SecretError::File(path.as_ref().to_owned(), error))?;
        Secret::new(bytes)
    }

    /// Writes a random secret to a new file that only its owner can read. Fails if the file exists.
    pub fn create(path: impl AsRef<Path>) -> Result<Secret, SecretError> {
        let failed = |error| SecretError::File(path.as_ref().to_owned(), error);
        let mut random = [0; MIN_BYTES];
        SystemRandom::new()
            .fill(&mut random)
            .map_err(|_| failed(io::Error::other("the system's random number generator failed")))?;
        let text = HEXLOWER.encode(&random);
        let mut options = OpenOptions::new();
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let mut file = options.write(true).create_new(true).open(&path).map_err(failed)?;
        writeln!(file, "{text}").and_then(|()| mutirao_os::sync_file(&file)).map_err(failed)?;
        Secret::new(text)
    }

    /// Builds a secret from its keys. The first one is the current key.
    pub(super) fn from_keys(keys: &[SecretKey]) -> Secret {
        Secret(Arc::new(Mutex::new(keys.into())))
    }

    pub(super) fn keys(&self) -> MutexGuard<'_, Arc<[SecretKey]>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The key that this process uses to sign and encrypt.
    #[doc(hidden)]
    pub fn current(&self) -> SecretKey {
        self.keys()[0].clone()
    }

    /// The keys accepted from other nodes, starting with the current one.
    #[doc(hidden)]
    pub fn accepted(&self) -> Arc<[SecretKey]> {
        self.keys().clone()
    }

    pub(crate) fn accepts(&self, fingerprint: Bits) -> bool {
        self.keys().iter().any(|key| key.fingerprint == fingerprint)
    }

    #[doc(hidden)]
    pub fn fingerprints(&self) -> Vec<Bits> {
        self.keys().iter().map(|key| key.fingerprint).collect()
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_survives_editors_and_is_never_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("secret");
        let secret = Secret::create(&path).unwrap();
        assert!(matches!(Secret::create(&path), Err(SecretError::File(..))));
        let text = std::fs::read_to_string(&path).unwrap();
        std::fs::write(&path, format!("\u{feff}{}\r\n", text.trim())).unwrap();
        assert_eq!(Secret::read(&path).unwrap().current().bytes, secret.current().bytes);
    }

    #[test]
    fn short_and_endless_secrets_are_refused() {
        assert!(matches!(Secret::new(format!("password{:40}", "")), Err(SecretError::TooShort(8))));
        assert!(matches!(Secret::new([b'x'; MAX_BYTES + 1]), Err(SecretError::TooLong)));
    }
}

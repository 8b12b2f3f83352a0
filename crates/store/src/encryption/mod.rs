//! Encryption at rest. `docs/contributing/formats.md` gives the formats.
//!
//! ```text
//!   mod       Cipher encrypts one piece of data;  DataDir: a directory, its Cipher and its small files
//!   keyring   the data keys, wrapped with the operator's key; rotation
//!   convert   opens a state directory with a key, and converts it in either direction
//!   leftovers finds the old copies that a conversion leaves in plaintext
//!   content   the files of jobs, in chunks
//! ```
//!
//! An encrypted piece is `ciphertext │ tag 16 │ number of the data key 4 │ salt 24`. Each piece has its own key,
//! derived from the data key and the random salt. So no counter has to survive a crash or a restored backup, and no
//! nonce is used twice under one key. The piece's location is authenticated as associated data, so it cannot be
//! decrypted anywhere else.

pub(super) mod content;
pub(super) mod convert;
pub(super) mod keyring;
pub(super) mod leftovers;

use std::borrow::Cow;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};
use std::{fmt, fs, io};

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Prk};
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};

use super::disk;

const SALT_BYTES: usize = 24;

/// The size of the trailer, which holds the data key's index and the salt.
const TRAILER_BYTES: usize = 4 + SALT_BYTES;

/// The number of bytes that encryption adds to a piece.
pub(super) const OVERHEAD: usize = 16 + TRAILER_BYTES;

/// Encrypts and decrypts stored data. The default leaves data unencrypted. Clones share their keys, so a rotation
/// reaches all of them.
#[derive(Clone, Default)]
pub struct Cipher(Option<Arc<CipherKeys>>);

struct CipherKeys {
    names: hmac::Key,
    /// The data keys; never empty. The last one is used for encryption.
    data: RwLock<Vec<Prk>>,
}

impl Cipher {
    fn new(names: &[u8], data: Vec<Prk>) -> Cipher {
        Cipher(Some(Arc::new(CipherKeys { names: hmac::Key::new(hmac::HMAC_SHA256, names), data: RwLock::new(data) })))
    }

    /// Creates a cipher with random keys, for data that does not outlive the process.
    pub fn temporary() -> Cipher {
        Cipher::new(&random::<32>(), vec![data_key(&random())])
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.0.is_some()
    }

    /// Encrypts with this key from now on.
    fn add_key(&self, key: Prk) {
        if let Some(keys) = &self.0 {
            keys.data.write().unwrap_or_else(PoisonError::into_inner).push(key);
        }
    }

    /// Encrypts the contents of `buffer` from offset `from` on, in place.
    pub(super) fn encrypt_from(&self, aad: &[u8], buffer: &mut Vec<u8>, from: usize) {
        let Some(keys) = &self.0 else { return };
        let salt = random::<SALT_BYTES>();
        let data = keys.data.read().unwrap_or_else(PoisonError::into_inner);
        let number = data.len() - 1;
        let (key, nonce) = piece_key(&data[number], &salt);
        let tag = key.seal_in_place_separate_tag(nonce, Aad::from(aad), &mut buffer[from..]);
        buffer.extend_from_slice(tag.expect("no piece has 256 GiB").as_ref());
        buffer.extend_from_slice(&(number as u32).to_le_bytes());
        buffer.extend_from_slice(&salt);
    }

    /// Encrypts `plain`, or returns it unchanged if encryption is disabled.
    pub(super) fn encrypt(&self, aad: &[u8], plain: impl Into<Vec<u8>>) -> Vec<u8> {
        let mut bytes = plain.into();
        self.encrypt_from(aad, &mut bytes, 0);
        bytes
    }

    /// Decrypts stored bytes. Fails with `InvalidData` unless they were encrypted with this associated data and these
    /// keys.
    pub(super) fn decrypt<'a>(&self, aad: &[u8], stored: &'a [u8]) -> io::Result<Cow<'a, [u8]>> {
        let Some(keys) = &self.0 else { return Ok(Cow::Borrowed(stored)) };
        let open = || {
            let (ciphertext, trailer) = stored.split_last_chunk::<TRAILER_BYTES>()?;
            let (number, salt) = trailer.split_first_chunk()?;
            let data = keys.data.read().unwrap_or_else(PoisonError::into_inner);
            let (key, nonce) = piece_key(data.get(u32::from_le_bytes(*number) as usize)?, salt);
            let mut bytes = ciphertext.to_vec();
            let length = key.open_in_place(nonce, Aad::from(aad), &mut bytes).ok()?.len();
            bytes.truncate(length);
            Some(Cow::Owned(bytes))
        };
        open().ok_or_else(authentication_error)
    }

    /// The keyed hash that replaces a user-chosen name in a file name. Equal names hash differently in different
    /// `scope`s.
    pub(super) fn hash_name(&self, scope: &str, name: &str) -> String {
        let Some(keys) = &self.0 else { return name.to_owned() };
        let tag = hmac::sign(&keys.names, format!("{scope}/{name}").as_bytes());
        format!("{:032x}", u128::from_be_bytes(*tag.as_ref().first_chunk().expect("the hash has 32 bytes")))
    }
}

impl fmt::Debug for Cipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_enabled() { "sealed" } else { "plain" })
    }
}

fn authentication_error() -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        "the key is right, but the data is damaged, changed or in the wrong file",
    )
}

fn data_key(bytes: &[u8; 32]) -> Prk {
    Prk::new_less_safe(HKDF_SHA256, bytes)
}

/// Derives the key for one encrypted piece of data from the data key and the piece's random salt. The derived key
/// encrypts nothing else, so its nonce can be fixed.
fn piece_key(data: &Prk, salt: &[u8]) -> (LessSafeKey, Nonce) {
    let info = [b"mutirao piece", salt];
    let key = UnboundKey::from(data.expand(&info, &CHACHA20_POLY1305).expect("one key is not too long for HKDF"));
    (LessSafeKey::new(key), Nonce::assume_unique_for_key([0; 12]))
}

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the system has random bytes");
    bytes
}

/// A directory, and the cipher for its data.
#[derive(Clone, Debug)]
pub struct DataDir {
    pub(crate) path: PathBuf,
    pub cipher: Cipher,
}

impl DataDir {
    pub(super) fn plain(path: &Path) -> DataDir {
        DataDir { path: path.to_owned(), cipher: Cipher::default() }
    }

    pub fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// Reads and decrypts a small file. Returns `None` if it does not exist, and fails with `InvalidData` if
    /// authentication fails.
    pub(super) fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        let stored = disk::if_found(fs::read(self.join(name)))?;
        stored.map(|stored| self.cipher.decrypt(name.as_bytes(), &stored).map(Cow::into_owned)).transpose()
    }

    /// Replaces a small file, as [`mutirao_os::replace`] does.
    pub(super) fn replace(&self, name: &str, content: Vec<u8>) -> io::Result<()> {
        mutirao_os::replace(&self.path, name, &self.cipher.encrypt(name.as_bytes(), content))
    }

    /// Like [`DataDir::replace`], but serialises `content` as one line of JSON.
    pub(super) fn replace_json(&self, name: &str, content: &impl serde::Serialize) -> io::Result<()> {
        self.replace(name, (serde_json::to_string(content)? + "\n").into_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_piece_decrypts_only_unchanged_with_its_associated_data_and_keys() {
        let cipher = Cipher::temporary();
        let mut stored = cipher.encrypt(b"here", "text");
        assert_eq!((stored.len(), &*cipher.decrypt(b"here", &stored).unwrap()), (4 + OVERHEAD, &b"text"[..]));
        assert_ne!(stored[..20], cipher.encrypt(b"here", "text")[..20], "each piece has its own key");
        assert!(cipher.decrypt(b"there", &stored).is_err() && Cipher::temporary().decrypt(b"here", &stored).is_err());
        for bit in 0..stored.len() * 8 {
            assert!(cipher.decrypt(b"here", &stored[..bit / 8]).is_err());
            stored[bit / 8] ^= 1 << (bit % 8);
            assert!(cipher.decrypt(b"here", &stored).is_err(), "bit {bit}");
            stored[bit / 8] ^= 1 << (bit % 8);
        }
    }
}

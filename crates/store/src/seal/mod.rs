//! Encryption at rest. `docs/contributing/formats.md` gives the formats.
//!
//! ```text
//!   mod       Seal encrypts one piece of data;  Dir: a directory with its Seal, and its small files
//!   keyring   the data keys, wrapped with the operator's key; rotation
//!   convert   opens a state directory with a key, and converts it in either direction
//!   content   the files of jobs, in chunks
//! ```
//!
//! A sealed piece is `ciphertext │ tag 16 │ number of the data key 4 │ salt 24`. Each piece has a key of its own,
//! derived from the data key and the random salt. So no counter has to survive a crash or a restored backup, and no
//! nonce is used twice under one key. The piece's place is authenticated with it: it does not open anywhere else.

pub(super) mod content;
pub(super) mod convert;
pub(super) mod keyring;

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

/// The number of the data key, and the salt.
const TRAILER_BYTES: usize = 4 + SALT_BYTES;

/// How much longer a piece is when it is sealed.
pub(super) const OVERHEAD: usize = 16 + TRAILER_BYTES;

/// How data is stored. The default leaves it as it is. Clones share their keys, so a rotation reaches all of them.
#[derive(Clone, Default)]
pub struct Seal(Option<Arc<Keys>>);

struct Keys {
    names: hmac::Key,
    /// Never empty. The last one seals.
    data: RwLock<Vec<Prk>>,
}

impl Seal {
    fn new(names: &[u8], data: Vec<Prk>) -> Seal {
        Seal(Some(Arc::new(Keys { names: hmac::Key::new(hmac::HMAC_SHA256, names), data: RwLock::new(data) })))
    }

    /// Random keys, for data that ends with the process.
    pub fn temporary() -> Seal {
        Seal::new(&random::<32>(), vec![data_key(&random())])
    }

    pub(super) fn is_on(&self) -> bool {
        self.0.is_some()
    }

    /// Seals with this key from now on.
    fn add(&self, key: Prk) {
        if let Some(keys) = &self.0 {
            keys.data.write().unwrap_or_else(PoisonError::into_inner).push(key);
        }
    }

    /// Seals what `buffer` holds from offset `from` on.
    pub(super) fn close_from(&self, place: &[u8], buffer: &mut Vec<u8>, from: usize) {
        let Some(keys) = &self.0 else { return };
        let salt = random::<SALT_BYTES>();
        let data = keys.data.read().unwrap_or_else(PoisonError::into_inner);
        let number = data.len() - 1;
        let (key, nonce) = piece_key(&data[number], &salt);
        let tag = key.seal_in_place_separate_tag(nonce, Aad::from(place), &mut buffer[from..]);
        buffer.extend_from_slice(tag.expect("no piece has 256 GiB").as_ref());
        buffer.extend_from_slice(&(number as u32).to_le_bytes());
        buffer.extend_from_slice(&salt);
    }

    /// The bytes to store for `plain`.
    pub(super) fn close(&self, place: &[u8], plain: impl Into<Vec<u8>>) -> Vec<u8> {
        let mut bytes = plain.into();
        self.close_from(place, &mut bytes, 0);
        bytes
    }

    /// The content of stored bytes. Fails with `InvalidData` unless they were sealed for this place with these keys.
    pub(super) fn open<'a>(&self, place: &[u8], stored: &'a [u8]) -> io::Result<Cow<'a, [u8]>> {
        let Some(keys) = &self.0 else { return Ok(Cow::Borrowed(stored)) };
        let open = || {
            let (sealed, trailer) = stored.split_last_chunk::<TRAILER_BYTES>()?;
            let (number, salt) = trailer.split_first_chunk()?;
            let data = keys.data.read().unwrap_or_else(PoisonError::into_inner);
            let (key, nonce) = piece_key(data.get(u32::from_le_bytes(*number) as usize)?, salt);
            let mut bytes = sealed.to_vec();
            let length = key.open_in_place(nonce, Aad::from(place), &mut bytes).ok()?.len();
            bytes.truncate(length);
            Some(Cow::Owned(bytes))
        };
        open().ok_or_else(not_authentic)
    }

    /// What stands for a user's name in the name of a file. Equal names look different in different `scope`s.
    pub(super) fn name(&self, scope: &str, name: &str) -> String {
        let Some(keys) = &self.0 else { return name.to_owned() };
        let tag = hmac::sign(&keys.names, format!("{scope}/{name}").as_bytes());
        format!("{:032x}", u128::from_be_bytes(*tag.as_ref().first_chunk().expect("the hash has 32 bytes")))
    }
}

impl fmt::Debug for Seal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_on() { "sealed" } else { "plain" })
    }
}

fn not_authentic() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the key is right, but the data is damaged, changed or misplaced")
}

fn data_key(bytes: &[u8; 32]) -> Prk {
    Prk::new_less_safe(HKDF_SHA256, bytes)
}

/// The key of one piece. It seals nothing else, so its nonce can be fixed.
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

/// A directory, and how its data is stored.
#[derive(Clone, Debug)]
pub struct Dir {
    pub(crate) path: PathBuf,
    pub seal: Seal,
}

impl Dir {
    pub(super) fn plain(path: &Path) -> Dir {
        Dir { path: path.to_owned(), seal: Seal::default() }
    }

    pub fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// The content of a small file; `None` if it does not exist. `InvalidData` if it is not authentic.
    pub(super) fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        let stored = disk::if_found(fs::read(self.join(name)))?;
        stored.map(|stored| self.seal.open(name.as_bytes(), &stored).map(Cow::into_owned)).transpose()
    }

    /// Replaces a small file, as [`mutirao_os::replace`] does.
    pub(super) fn replace(&self, name: &str, content: Vec<u8>) -> io::Result<()> {
        mutirao_os::replace(&self.path, name, &self.seal.close(name.as_bytes(), content))
    }

    /// Like [`Dir::replace`], with one line of JSON.
    pub(super) fn replace_json(&self, name: &str, content: &impl serde::Serialize) -> io::Result<()> {
        self.replace(name, (serde_json::to_string(content)? + "\n").into_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_piece_opens_only_unchanged_at_its_place_with_its_keys() {
        let seal = Seal::temporary();
        let mut stored = seal.close(b"here", "text");
        assert_eq!((stored.len(), &*seal.open(b"here", &stored).unwrap()), (4 + OVERHEAD, &b"text"[..]));
        assert_ne!(stored[..20], seal.close(b"here", "text")[..20], "each piece has its own key");
        assert!(seal.open(b"there", &stored).is_err() && Seal::temporary().open(b"here", &stored).is_err());
        for bit in 0..stored.len() * 8 {
            assert!(seal.open(b"here", &stored[..bit / 8]).is_err());
            stored[bit / 8] ^= 1 << (bit % 8);
            assert!(seal.open(b"here", &stored).is_err(), "bit {bit}");
            stored[bit / 8] ^= 1 << (bit % 8);
        }
    }
}

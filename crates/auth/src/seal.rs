//! Encrypts and authenticates datagrams: a version byte, a random salt, and the output of ChaCha20-Poly1305.
//!
//! Each datagram has its own key, derived from the secret and the salt. Random 96-bit nonces under one key are safe for
//! only 2^32 datagrams, which a large cluster sends within days, and counters would have to survive restarts.

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::{SecureRandom, SystemRandom};

use super::{Secret, SecretKey};

/// The version byte of an encrypted datagram. No JSON text starts with it.
const VERSION: [u8; 1] = [1];
const SALT_BYTES: usize = 24;

/// The number of bytes that encryption adds to a datagram.
pub const SEAL_OVERHEAD: usize = VERSION.len() + SALT_BYTES + MAX_TAG_LEN;

fn cipher(key: &SecretKey, salt: &[u8]) -> (LessSafeKey, Nonce) {
    let extracted = Salt::new(HKDF_SHA256, salt).extract(&key.bytes);
    let derived = extracted.expand(&[b"mutirao gossip"], &CHACHA20_POLY1305).expect("HKDF can derive 32 bytes");
    (LessSafeKey::new(derived.into()), Nonce::assume_unique_for_key([0; NONCE_LEN]))
}

impl Secret {
    /// Encrypts a datagram with the current secret. `None` if the system cannot supply random bytes.
    #[doc(hidden)]
    pub fn seal(&self, mut content: Vec<u8>) -> Option<Vec<u8>> {
        let mut salt = [0; SALT_BYTES];
        SystemRandom::new().fill(&mut salt).ok()?;
        let (cipher, nonce) = cipher(&self.current(), &salt);
        cipher.seal_in_place_append_tag(nonce, Aad::from(VERSION), &mut content).ok()?;
        Some([&VERSION[..], &salt, &content].concat())
    }

    /// Decrypts a datagram. `None` unless it was encrypted with an accepted secret and is unmodified.
    #[doc(hidden)]
    pub fn unseal(&self, datagram: &[u8]) -> Option<Vec<u8>> {
        let (salt, sealed) = datagram.strip_prefix(&VERSION)?.split_at_checked(SALT_BYTES)?;
        self.accepted().iter().find_map(|key| {
            let (cipher, nonce) = cipher(key, salt);
            Some(cipher.open_in_place(nonce, Aad::from(VERSION), &mut sealed.to_vec()).ok()?.to_vec())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_unchanged_datagram_opens_and_only_with_its_secret() {
        let secret = Secret::new([b'a'; 32]).unwrap();
        let [sealed, again] = [(); 2].map(|()| secret.seal(b"some content".to_vec()).unwrap());
        assert_eq!((secret.unseal(&sealed).unwrap(), sealed.len()), (b"some content".to_vec(), 12 + SEAL_OVERHEAD));
        assert_ne!(sealed[1 + SALT_BYTES..], again[1 + SALT_BYTES..]);
        assert_eq!(Secret::new([b'b'; 32]).unwrap().unseal(&sealed), None);
        for at in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[at] ^= 1;
            assert_eq!((secret.unseal(&changed), secret.unseal(&sealed[..at])), (None, None), "{at}");
        }
    }
}

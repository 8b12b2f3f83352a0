//! Encrypts and authenticates datagrams: a version byte, a random salt, and the output of ChaCha20-Poly1305.
//!
//! Each datagram has its own key, derived from the secret and the salt. Random 96-bit nonces under one key are safe for
//! only 2^32 datagrams, which a large cluster sends within days, and counters would have to survive restarts.

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::{SecureRandom, SystemRandom};

use super::{Key, Secret};

/// No JSON begins with this byte.
const VERSION: [u8; 1] = [1];
const SALT_BYTES: usize = 24;

/// What sealing adds to the length of a datagram.
pub const SEAL_BYTES: usize = VERSION.len() + SALT_BYTES + MAX_TAG_LEN;

fn cipher(key: &Key, salt: &[u8]) -> (LessSafeKey, Nonce) {
    let extracted = Salt::new(HKDF_SHA256, salt).extract(&key.bytes);
    let derived = extracted.expand(&[b"mutirao gossip"], &CHACHA20_POLY1305).expect("HKDF can derive 32 bytes");
    (LessSafeKey::new(derived.into()), Nonce::assume_unique_for_key([0; NONCE_LEN]))
}

impl Secret {
    /// `None` if the system has no random bytes.
    #[doc(hidden)]
    pub fn seal(&self, mut content: Vec<u8>) -> Option<Vec<u8>> {
        let mut salt = [0; SALT_BYTES];
        SystemRandom::new().fill(&mut salt).ok()?;
        let (cipher, nonce) = cipher(&self.current(), &salt);
        cipher.seal_in_place_append_tag(nonce, Aad::from(VERSION), &mut content).ok()?;
        Some([&VERSION[..], &salt, &content].concat())
    }

    /// `None` unless the datagram was sealed with an accepted secret and is unchanged.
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
        assert_eq!((secret.unseal(&sealed).unwrap(), sealed.len()), (b"some content".to_vec(), 12 + SEAL_BYTES));
        assert_ne!(sealed[1 + SALT_BYTES..], again[1 + SALT_BYTES..]);
        assert_eq!(Secret::new([b'b'; 32]).unwrap().unseal(&sealed), None);
        for at in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[at] ^= 1;
            assert_eq!((secret.unseal(&changed), secret.unseal(&sealed[..at])), (None, None), "{at}");
        }
    }
}

//! How a member shows who it is: it signs the certificate of the master that it asks, with Ed25519.
//!
//! A proof is of no use at any other master. So a master that is revoked cannot pose as the members that it has served.

use data_encoding::HEXLOWER;
use mutirao_auth::fingerprint;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use serde::{Deserialize, Serialize};

/// Both fields are hexadecimal digits.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Proof {
    public: String,
    signature: String,
}

fn pair(key: &str) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(fingerprint(key.as_bytes()).as_bytes()).expect("a fingerprint has 32 digits")
}

/// The id of the member with this private key, which is any random text.
pub(crate) fn id_of(key: &str) -> String {
    fingerprint(pair(key).public_key().as_ref())
}

impl Proof {
    /// `certificate` is in DER.
    pub(crate) fn new(key: &str, certificate: &[u8]) -> Proof {
        let pair = pair(key);
        let signature = HEXLOWER.encode(pair.sign(certificate).as_ref());
        Proof { public: HEXLOWER.encode(pair.public_key().as_ref()), signature }
    }

    /// The id of the member, if the proof was made for this certificate.
    pub(crate) fn member(&self, certificate: &[u8]) -> Option<String> {
        let public = HEXLOWER.decode(self.public.as_bytes()).ok()?;
        let signature = HEXLOWER.decode(self.signature.as_bytes()).ok()?;
        UnparsedPublicKey::new(&ED25519, &public).verify(certificate, &signature).ok()?;
        Some(fingerprint(&public))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proof_counts_only_at_the_master_that_it_was_made_for() {
        let proof = Proof::new("key", b"first");
        assert_eq!([proof.member(b"first"), proof.member(b"second")], [Some(id_of("key")), None]);
        assert_eq!(Proof::default().member(b"first"), None);
    }
}

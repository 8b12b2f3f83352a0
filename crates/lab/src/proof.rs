//! Member authentication: a member signs the certificate of the master that it contacts, using Ed25519.
//!
//! A proof is only valid at that master, so a revoked master cannot impersonate the members that it has served.

use data_encoding::HEXLOWER;
use mutirao_auth::fingerprint;
use rcgen::SigningKey;
use ring::signature::{ECDSA_P256_SHA256_ASN1, ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};

/// A public key and a signature, both in hexadecimal.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct MemberProof {
    public: String,
    signature: String,
}

fn key_pair(key: &str) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(fingerprint(key.as_bytes()).as_bytes()).expect("a fingerprint has 32 digits")
}

/// Derives a member's id from its private key, which can be any random string.
pub(crate) fn member_id(key: &str) -> String {
    fingerprint(key_pair(key).public_key().as_ref())
}

impl MemberProof {
    /// Signs a master's DER-encoded `certificate` with the member's private key.
    pub(crate) fn new(key: &str, certificate: &[u8]) -> MemberProof {
        let pair = key_pair(key);
        let signature = HEXLOWER.encode(pair.sign(certificate).as_ref());
        MemberProof { public: HEXLOWER.encode(pair.public_key().as_ref()), signature }
    }

    /// Returns the member's id if the proof is valid for this certificate.
    pub(crate) fn verify(&self, certificate: &[u8]) -> Option<String> {
        let public = HEXLOWER.decode(self.public.as_bytes()).ok()?;
        let signature = HEXLOWER.decode(self.signature.as_bytes()).ok()?;
        UnparsedPublicKey::new(&ED25519, &public).verify(certificate, &signature).ok()?;
        Some(fingerprint(&public))
    }
}

/// Proves a lab's identity to a neighbour. It works like a member's proof, but is signed with the key of the lab's CA.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct LabProof {
    /// The PEM-encoded CA certificate.
    authority: String,
    #[serde(flatten)]
    proof: MemberProof,
}

/// A prefix for the signed data, so that the CA's signature cannot be reused in a certificate.
const SIGNATURE_CONTEXT: &[u8] = b"mutirao neighbour\n";

impl LabProof {
    /// Returns `None` if `key` is not a PEM key, as on a machine that has no lab yet.
    pub(crate) fn new(authority: &str, key: &str, certificate: &[u8]) -> Option<LabProof> {
        LabProof::sign(authority, key, SIGNATURE_CONTEXT, certificate)
    }

    /// Signs arbitrary content, prefixed with a line that states its purpose.
    pub(crate) fn sign(authority: &str, key: &str, purpose: &[u8], content: &[u8]) -> Option<LabProof> {
        let key_pair = rcgen::KeyPair::from_pem(key).ok()?;
        let signature = HEXLOWER.encode(&key_pair.sign(&[purpose, content].concat()).ok()?);
        let proof = MemberProof { public: HEXLOWER.encode(key_pair.public_key_raw()), signature };
        Some(LabProof { authority: authority.to_owned(), proof })
    }

    /// Returns the lab's fingerprint if the proof is valid for this certificate.
    pub(crate) fn verify(&self, certificate: &[u8]) -> Option<String> {
        self.signer(SIGNATURE_CONTEXT, certificate)
    }

    /// The fingerprint of the lab, if the proof is its valid signature of `content`.
    pub(crate) fn signer(&self, purpose: &[u8], content: &[u8]) -> Option<String> {
        let authority = CertificateDer::from_pem_slice(self.authority.as_bytes()).ok()?;
        let public = HEXLOWER.decode(self.proof.public.as_bytes()).ok()?;
        let signature = HEXLOWER.decode(self.proof.signature.as_bytes()).ok()?;
        // Check that the certificate contains the signing key. A substring search is enough, because inserting another
        // key into the certificate would change its fingerprint.
        memchr::memmem::find(&authority, &public)?;
        let signed = [purpose, content].concat();
        UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, &public).verify(&signed, &signature).ok()?;
        Some(fingerprint(&authority))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lab_proof_requires_the_ca_key() {
        let [own, other] = [(); 2].map(|()| crate::certificates::new_key().unwrap());
        let certificate = rcgen::CertificateParams::default().self_signed(&own).unwrap();
        let proof = |key: &rcgen::KeyPair| LabProof::new(&certificate.pem(), &key.serialize_pem(), b"first").unwrap();
        assert_eq!(proof(&own).verify(b"first"), Some(fingerprint(certificate.der())));
        assert_eq!([proof(&own).verify(b"second"), proof(&other).verify(b"first")], [None, None]);
    }

    #[test]
    fn a_proof_is_only_valid_at_its_target_master() {
        let proof = MemberProof::new("key", b"first");
        assert_eq!([proof.verify(b"first"), proof.verify(b"second")], [Some(member_id("key")), None]);
        assert_eq!(MemberProof::default().verify(b"first"), None);
    }
}

//! How a member shows who it is: it signs the certificate of the master that it asks, with Ed25519.
//!
//! A proof is of no use at any other master. So a master that is revoked cannot pose as the members that it has served.

use data_encoding::HEXLOWER;
use mutirao_auth::fingerprint;
use rcgen::SigningKey;
use ring::signature::{ECDSA_P256_SHA256_ASN1, ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};

/// Both fields are hexadecimal digits.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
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

/// How a lab shows a neighbour who it is: the same kind of proof, made with the key of its authority.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct LabProof {
    /// The certificate of the authority, in PEM.
    authority: String,
    #[serde(flatten)]
    proof: Proof,
}

/// Precedes what an authority signs here, so that the signature is of no use in a certificate.
const PURPOSE: &[u8] = b"mutirao neighbour\n";

impl LabProof {
    /// `None` if `key` is no key in PEM, as on a machine that has no lab yet.
    pub(crate) fn new(authority: &str, key: &str, certificate: &[u8]) -> Option<LabProof> {
        LabProof::sign(authority, key, PURPOSE, certificate)
    }

    /// The same for any content, after a line that says what it is.
    pub(crate) fn sign(authority: &str, key: &str, purpose: &[u8], content: &[u8]) -> Option<LabProof> {
        let pair = rcgen::KeyPair::from_pem(key).ok()?;
        let signature = HEXLOWER.encode(&pair.sign(&[purpose, content].concat()).ok()?);
        let proof = Proof { public: HEXLOWER.encode(pair.public_key_raw()), signature };
        Some(LabProof { authority: authority.to_owned(), proof })
    }

    /// The fingerprint of the lab, if the proof was made for this certificate.
    pub(crate) fn lab(&self, certificate: &[u8]) -> Option<String> {
        self.signer(PURPOSE, certificate)
    }

    /// The fingerprint of the lab, if it has signed this.
    pub(crate) fn signer(&self, purpose: &[u8], content: &[u8]) -> Option<String> {
        let authority = CertificateDer::from_pem_slice(self.authority.as_bytes()).ok()?;
        let public = HEXLOWER.decode(self.proof.public.as_bytes()).ok()?;
        let signature = HEXLOWER.decode(self.proof.signature.as_bytes()).ok()?;
        // Searching is enough: whoever puts another key into these bytes changes their fingerprint.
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
    fn a_lab_is_proved_only_with_the_key_of_its_authority() {
        let [own, other] = [(); 2].map(|()| rcgen::generate_simple_self_signed(Vec::<String>::new()).unwrap());
        let proof = |key: &rcgen::KeyPair| LabProof::new(&own.cert.pem(), &key.serialize_pem(), b"first").unwrap();
        assert_eq!(proof(&own.signing_key).lab(b"first"), Some(fingerprint(own.cert.der())));
        assert_eq!([proof(&own.signing_key).lab(b"second"), proof(&other.signing_key).lab(b"first")], [None, None]);
    }

    #[test]
    fn a_proof_counts_only_at_the_master_that_it_was_made_for() {
        let proof = Proof::new("key", b"first");
        assert_eq!([proof.member(b"first"), proof.member(b"second")], [Some(id_of("key")), None]);
        assert_eq!(Proof::default().member(b"first"), None);
    }
}

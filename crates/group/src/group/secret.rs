//! Random secrets, and proofs that a node knows the key of its group.

use std::fmt;

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use mutirao_wire::Refuses;
use ring::hmac;

/// The length of a challenge, in hexadecimal digits.
const CHALLENGE_DIGITS: usize = 32;

/// A deterministic generator of unpredictable values, seeded with 32 bytes from the operating system. Used for keys and
/// challenges; the node's other random seed is only for jitter.
#[derive(Clone)]
pub struct Entropy {
    key: [u8; 32],
    drawn: u64,
}

impl fmt::Debug for Entropy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Entropy").field("drawn", &self.drawn).finish_non_exhaustive()
    }
}

impl Entropy {
    pub fn new(key: [u8; 32]) -> Entropy {
        Entropy { key, drawn: 0 }
    }

    /// A new key for a group: 64 hexadecimal digits.
    pub(crate) fn key(&mut self) -> String {
        HEXLOWER.encode(self.draw().as_ref())
    }

    /// A new challenge: 32 hexadecimal digits.
    pub(crate) fn challenge(&mut self) -> String {
        self.key()[..CHALLENGE_DIGITS].to_owned()
    }

    /// A new UUID, version 4.
    pub(crate) fn uuid(&mut self) -> String {
        let mut bytes = [0; 16];
        bytes.copy_from_slice(&self.draw().as_ref()[..16]);
        uuid::Builder::from_random_bytes(bytes).into_uuid().to_string()
    }

    fn draw(&mut self) -> hmac::Tag {
        self.drawn += 1;
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.key), &self.drawn.to_be_bytes())
    }
}

/// Which end of a connection makes a proof. The role is part of the signed text, so that one end cannot replay the
/// other's proof.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HandshakeRole {
    /// The end that opened the connection.
    Initiator,
    /// The end that accepted the connection. It may prove its identity and still refuse the other end.
    Accepter { refuses: Option<Refuses> },
}

/// The content of a proof: that `end` knows the key, for this group, these two members and these challenges.
#[derive(Clone, Copy, Debug)]
pub(super) struct ProofClaim<'a> {
    pub(super) end: HandshakeRole,
    pub(super) group_id: &'a str,
    /// The identity that the initiator has sent.
    pub(super) initiator: &'a str,
    /// The identity that the accepter has sent.
    pub(super) accepter: &'a str,
    /// The initiator's challenge.
    pub(super) asked: &'a str,
    /// The challenge of the accepter.
    pub(super) countered: &'a str,
}

impl ProofClaim<'_> {
    /// Computes the proof, as 64 hexadecimal digits.
    pub(super) fn prove(&self, key: &str) -> String {
        let key = hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes());
        HEXLOWER.encode(hmac::sign(&key, &self.text()).as_ref())
    }

    /// Verifies `proof` in constant time.
    pub(super) fn verify(&self, key: &str, proof: &str) -> bool {
        let key = hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes());
        HEXLOWER_PERMISSIVE.decode(proof.as_bytes()).is_ok_and(|proof| hmac::verify(&key, &self.text(), &proof).is_ok())
    }

    /// The signed text. No part contains a zero byte, so different claims have different texts.
    fn text(&self) -> Vec<u8> {
        let end = match self.end {
            HandshakeRole::Initiator => "dialler",
            HandshakeRole::Accepter { refuses: None } => "accepter",
            HandshakeRole::Accepter { refuses: Some(refuses) } => refuses.as_str(),
        };
        let parts = ["mutirao group", end, self.group_id, self.initiator, self.accepter, self.asked, self.countered];
        parts.join("\0").into_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLAIM: ProofClaim<'_> = ProofClaim {
        end: HandshakeRole::Initiator,
        group_id: "g",
        initiator: "a/1",
        accepter: "b/2",
        asked: "00",
        countered: "11",
    };

    #[test]
    fn a_proof_holds_for_its_claim_and_key_and_for_nothing_else() {
        let proof = CLAIM.prove("key");
        assert!(CLAIM.verify("key", &proof));
        assert!(!CLAIM.verify("other", &proof));
        assert!(!CLAIM.verify("key", &proof[2..]));
        assert!(!CLAIM.verify("key", "not hexadecimal"));
        let others = [
            ProofClaim { end: HandshakeRole::Accepter { refuses: None }, ..CLAIM },
            ProofClaim { end: HandshakeRole::Accepter { refuses: Some(Refuses::Gone) }, ..CLAIM },
            ProofClaim { group_id: "h", ..CLAIM },
            ProofClaim { initiator: "a/2", ..CLAIM },
            ProofClaim { accepter: "b/3", ..CLAIM },
            ProofClaim { asked: "01", ..CLAIM },
            ProofClaim { countered: "10", ..CLAIM },
        ];
        for other in others {
            assert!(!other.verify("key", &proof), "{other:?}");
        }
    }

    #[test]
    fn hmac_matches_the_rfc_test_vector() {
        // RFC 4231, test case 2.
        let key = hmac::Key::new(hmac::HMAC_SHA256, b"Jefe");
        let tag = HEXLOWER.encode(hmac::sign(&key, b"what do ya want for nothing?").as_ref());
        assert_eq!(tag, "5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843");
    }

    #[test]
    fn generated_values_never_repeat() {
        let mut entropy = Entropy::new([7; 32]);
        let drawn: std::collections::BTreeSet<String> = (0..100).map(|_| entropy.challenge()).collect();
        assert_eq!(drawn.len(), 100);
        assert_eq!(uuid::Uuid::parse_str(&entropy.uuid()).unwrap().get_version_num(), 4);
        assert!(!format!("{entropy:?}").contains('7'), "the key is in no log");
    }
}

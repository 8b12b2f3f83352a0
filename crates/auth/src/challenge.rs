//! Two nodes prove to each other that they know a key, without sending it.
//!
//! The key is the secret. A worker that has only a token uses the token as the key and sends it without its signature.
//! The master computes the signature from the secret. So a false master learns nothing that it could use.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use mutirao_wire::Token;
use ring::hmac;
use subtle::ConstantTimeEq;

use super::Key;

/// Who gives a proof. The two proofs differ, so that one cannot be sent back as the other.
#[derive(Clone, Copy, Debug)]
pub enum Side {
    Caller,
    Callee,
}

/// One exchange of proofs.
pub struct Challenge {
    key: hmac::Key,
    /// The nonce of the caller, and the addresses that it named.
    opening: String,
}

impl Challenge {
    /// `to`: the addresses that the caller named, or nothing.
    pub fn new(key: &Token, nonce: &str, to: &str) -> Challenge {
        Challenge { key: hmac::Key::new(hmac::HMAC_SHA256, key.expose().as_bytes()), opening: format!("{nonce} {to}") }
    }

    /// The proof of one side. `nonce`: that of the callee.
    pub fn proof(&self, side: Side, nonce: &str) -> String {
        let side = if let Side::Caller = side { "caller" } else { "callee" };
        super::hex(hmac::sign(&self.key, format!("{side} {nonce} {}", self.opening).as_bytes()).as_ref())
    }

    /// Checks a proof in constant time.
    pub fn is_proved(&self, side: Side, nonce: &str, proof: &str) -> bool {
        self.proof(side, nonce).as_bytes().ct_eq(proof.as_bytes()).into()
    }
}

/// A token without its signature.
pub fn unsigned(token: &Token) -> &str {
    token.expose().rsplit_once('.').map_or("", |(unsigned, _)| unsigned)
}

/// Digits of a caller's nonce that are random. The other 8 are its mark.
const RANDOM_DIGITS: usize = 24;

/// A nonce by which a callee with several secrets recognises the caller's key. The mark proves nothing.
pub fn marked_nonce(key: &Token) -> String {
    with_mark(key, &super::nonce()[..RANDOM_DIGITS])
}

pub fn is_marked(key: &Token, nonce: &str) -> bool {
    nonce.get(..RANDOM_DIGITS).is_some_and(|random| with_mark(key, random) == nonce)
}

fn with_mark(key: &Token, random: &str) -> String {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key.expose().as_bytes()), random.as_bytes());
    format!("{random}{}", super::hex(&tag.as_ref()[..4]))
}

impl Key {
    /// Adds the signature to a token that lacks it. The result must not leave this node.
    pub fn complete(&self, unsigned: &str) -> Token {
        let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.bytes), unsigned.as_bytes());
        Token::new(format!("{unsigned}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature)))
    }

    /// The key of challenges between nodes that have the secret. It is not a valid JWT.
    pub fn node_key(&self) -> Token {
        self.complete("node")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proof_fits_one_key_one_side_one_pair_of_nonces_and_one_address() {
        let key = Token::new("key");
        let other = Token::new("other");
        let proof = Challenge::new(&key, "1", "a:1").proof(Side::Caller, "2");
        let fits = |key, first, to, side, second| Challenge::new(key, first, to).is_proved(side, second, &proof);
        assert!(fits(&key, "1", "a:1", Side::Caller, "2"));
        assert!(!fits(&other, "1", "a:1", Side::Caller, "2"));
        assert!(!fits(&key, "3", "a:1", Side::Caller, "2"));
        assert!(!fits(&key, "1", "", Side::Caller, "2"));
        assert!(!fits(&key, "1", "a:1", Side::Callee, "2"));
        assert!(!fits(&key, "1", "a:1", Side::Caller, "3"));
    }
}

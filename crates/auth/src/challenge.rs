//! Challenge-response authentication: two nodes prove to each other that they know a key, without sending it.
//!
//! The key is normally the cluster secret. A worker that has only a token uses the token as the key, and sends it
//! without its signature, which the master recomputes from the secret. An impostor master therefore learns nothing
//! useful.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use mutirao_wire::Token;
use ring::hmac;
use subtle::ConstantTimeEq;

use super::SecretKey;

/// The side that gives a proof. The two sides' proofs differ, so that one cannot be replayed as the other.
#[derive(Clone, Copy, Debug)]
pub enum ProofSide {
    Caller,
    Callee,
}

/// The state of one challenge-response exchange.
pub struct Challenge {
    key: hmac::Key,
    /// The caller's nonce, and the addresses that it connected to.
    context: String,
}

impl Challenge {
    /// Starts an exchange. `nonce` is the caller's nonce. `to` lists the addresses that the caller connected to, so
    /// that the challenge cannot be relayed to another node. It may be empty.
    pub fn new(key: &Token, nonce: &str, to: &str) -> Challenge {
        Challenge { key: hmac::Key::new(hmac::HMAC_SHA256, key.expose().as_bytes()), context: format!("{nonce} {to}") }
    }

    /// Computes one side's proof. `nonce` is the callee's nonce.
    pub fn proof(&self, side: ProofSide, nonce: &str) -> String {
        let side = if let ProofSide::Caller = side { "caller" } else { "callee" };
        super::hex(hmac::sign(&self.key, format!("{side} {nonce} {}", self.context).as_bytes()).as_ref())
    }

    /// Checks a proof in constant time.
    pub fn verify_proof(&self, side: ProofSide, nonce: &str, proof: &str) -> bool {
        self.proof(side, nonce).as_bytes().ct_eq(proof.as_bytes()).into()
    }
}

/// A token without its signature.
pub fn unsigned(token: &Token) -> &str {
    token.expose().rsplit_once('.').map_or("", |(unsigned, _)| unsigned)
}

/// The number of random digits in a caller's nonce. The other 8 digits identify the key; see `marked_nonce`.
const RANDOM_DIGITS: usize = 24;

/// Generates a nonce that ends with a *mark*, a short HMAC of its random part. The mark tells a callee with several
/// secrets which key the caller uses. It does not authenticate anything.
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

impl SecretKey {
    /// Adds the signature to a token that lacks it. The result is a valid token, so it must not leave this node.
    pub fn append_signature(&self, unsigned: &str) -> Token {
        let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.bytes), unsigned.as_bytes());
        Token::new(format!("{unsigned}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature)))
    }

    /// The challenge key for nodes that have the secret. It is not a valid JWT.
    pub fn node_key(&self) -> Token {
        self.append_signature("node")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proof_fits_one_key_one_side_one_pair_of_nonces_and_one_address() {
        let key = Token::new("key");
        let other = Token::new("other");
        let proof = Challenge::new(&key, "1", "a:1").proof(ProofSide::Caller, "2");
        let fits = |key, first, to, side, second| Challenge::new(key, first, to).verify_proof(side, second, &proof);
        assert!(fits(&key, "1", "a:1", ProofSide::Caller, "2"));
        assert!(!fits(&other, "1", "a:1", ProofSide::Caller, "2"));
        assert!(!fits(&key, "3", "a:1", ProofSide::Caller, "2"));
        assert!(!fits(&key, "1", "", ProofSide::Caller, "2"));
        assert!(!fits(&key, "1", "a:1", ProofSide::Callee, "2"));
        assert!(!fits(&key, "1", "a:1", ProofSide::Caller, "3"));
    }
}

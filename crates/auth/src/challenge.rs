//! Challenge-response authentication: two nodes prove to each other that they know a key, without sending it.
//!
//! The key is normally the cluster secret. A worker that has only a token uses the token as the key, and sends it
//! without its signature, which the master recomputes from the secret. An impostor master therefore learns nothing
//! useful.
//!
//! Over HTTP only the caller gives a proof, for a nonce that the node has issued on the same connection.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use data_encoding::HEXLOWER;
use mutirao_wire::{Address, ErrorAnswer, Token};
use ring::hmac;
use subtle::ConstantTimeEq;

use super::{Rights, SecretKey, TokenAuthority, unauthorized};

/// The HTTP authentication scheme of proofs. Alone in `Authorization`, it asks for a nonce.
pub const PROOF_SCHEME: &str = "Mutirao-Proof";

/// Takes the place of the caller's nonce over HTTP.
const HTTP_NONCE: &str = "http";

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
        HEXLOWER.encode(hmac::sign(&self.key, format!("{side} {nonce} {}", self.context).as_bytes()).as_ref())
    }

    /// Checks a proof in constant time.
    pub fn verify_proof(&self, side: ProofSide, nonce: &str, proof: &str) -> bool {
        self.proof(side, nonce).as_bytes().ct_eq(proof.as_bytes()).into()
    }
}

/// The text of a challenge's addresses.
pub fn join_addresses(addresses: &[Address]) -> String {
    addresses.iter().map(Address::to_string).collect::<Vec<_>>().join(",")
}

/// Checks that a challenge was not relayed: the addresses in `to`, if any, must include one of the callee's `own`.
pub fn check_called(to: &[Address], own: &[Option<Address>]) -> Result<(), ErrorAnswer> {
    match to.first() {
        Some(first) if !own.iter().flatten().any(|own| to.contains(own)) => Err(unauthorized(format!(
            "{first} is not this node's address; if that port is forwarded, start the node with --advertise"
        ))),
        _ => Ok(()),
    }
}

/// The value of `Authorization` that proves `token` on the connection that got `nonce`.
pub fn http_proof(token: &Token, nonce: &str, to: &[Address]) -> String {
    let to = join_addresses(to);
    let proof = Challenge::new(token, HTTP_NONCE, &to).proof(ProofSide::Caller, nonce);
    format!("{PROOF_SCHEME} {} {proof} {to}", unsigned(token))
}

impl TokenAuthority {
    /// Verifies what follows the scheme in an [`http_proof`], and returns the token's rights. `nonce` is the
    /// connection's unused nonce, and `own` are this node's addresses.
    pub fn check_http_proof(
        &self,
        text: &str,
        nonce: Option<String>,
        own: &[Option<Address>],
        now: u64,
    ) -> Result<Rights, ErrorAnswer> {
        let invalid = || unauthorized("the proof was made with another secret, or for another connection");
        let mut words = text.split_whitespace();
        let ((claims, proof), nonce) = words.next().zip(words.next()).zip(nonce).ok_or_else(invalid)?;
        let to = words.next().unwrap_or_default();
        let called: Result<Vec<Address>, _> = to.split_terminator(',').map(str::parse).collect();
        check_called(&called.map_err(|_| invalid())?, own)?;
        let fits = |token: &Token| Challenge::new(token, HTTP_NONCE, to).verify_proof(ProofSide::Caller, &nonce, proof);
        let token = self.secret()?.accepted().iter().map(|key| key.append_signature(claims)).find(fits);
        self.check(&token.ok_or_else(invalid)?, now)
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
    format!("{random}{}", HEXLOWER.encode(&tag.as_ref()[..4]))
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
    use crate::{Revocations, Secret, TokenRequest, TokenRole};

    #[test]
    fn an_http_proof_fits_one_secret_one_nonce_and_one_node() {
        let secret = |byte| Secret::new([byte; 32]).unwrap();
        let token = secret(b'a').issue(&TokenRequest::new(TokenRole::Admin)).unwrap();
        let field = http_proof(&token, "1", &["a:1".parse().unwrap()]);
        assert!(!field.contains(token.expose()));
        let fits = |byte, nonce: Option<&str>, own: &str, text: &str| {
            let node = TokenAuthority {
                secret: Some(secret(byte)),
                has_token: false,
                checks_accounts: false,
                revoked: Revocations::default(),
            };
            node.check_http_proof(text, nonce.map(str::to_owned), &[own.parse().ok()], 0).is_ok()
        };
        let text = field.strip_prefix(PROOF_SCHEME).unwrap();
        assert!(fits(b'a', Some("1"), "a:1", text));
        assert!(!fits(b'b', Some("1"), "a:1", text));
        assert!(!fits(b'a', Some("2"), "a:1", text));
        assert!(!fits(b'a', None, "a:1", text));
        assert!(!fits(b'a', Some("1"), "b:1", text));
        assert!(!fits(b'a', Some("1"), "b:1", text.strip_suffix("a:1").unwrap()));
    }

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

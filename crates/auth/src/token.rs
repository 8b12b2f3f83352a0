//! Issues and verifies tokens: JWTs with HS256 and the claims of [`Claims`].

use std::str::FromStr;
use std::time::Duration;

use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use mutirao_wire::expiry::{CredentialKind, CredentialLifetime};
use mutirao_wire::gossip::Bits;
use mutirao_wire::{Iso8601, MAX_QUOTE, ServerId, ServiceName, Token, is_valid_name, quote};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use super::rights::covers;
use super::{AnyClaims, Secret, SecretKey, hs256};

/// The maximum number of method patterns in a token, chosen so that the token still fits in the head of an HTTP
/// request.
const MAX_PATTERNS: usize = 32;

/// How many times in a row one token may be exchanged for another. Each exchange adds a parent id to the new token.
const MAX_EXCHANGES: usize = 8;

const MAX_TTL: Duration = Duration::from_secs(3650 * 24 * 3600);

/// What the holder of a token may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TokenRole {
    /// Everything that users and operators can do.
    Admin,
    /// Read, submit jobs, call services and hold leases.
    Client,
    /// Act as a worker.
    Worker,
}

impl FromStr for TokenRole {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<TokenRole, TokenError> {
        serde_json::from_value(text.into()).map_err(|_| TokenError("expected the role admin, client or worker".into()))
    }
}

/// The parameters of a new token.
#[derive(Clone, Debug)]
pub struct TokenRequest {
    /// The role.
    pub role: TokenRole,
    /// The name of the token's holder, 1 to 64 bytes. Default none.
    pub subject: Option<String>,
    /// The token's lifetime, 1 s to 3,650 days. Default 24 h.
    pub ttl: Duration,
    /// The only methods that the token may use, at most 32: `service.method`, or a prefix of that followed by `*`.
    /// Default none, which allows all.
    pub methods: Vec<String>,
}

impl TokenRequest {
    /// A request with the defaults.
    pub fn new(role: TokenRole) -> TokenRequest {
        TokenRequest { role, subject: None, ttl: Duration::from_secs(24 * 3600), methods: Vec::new() }
    }

    /// The claims of a token that is issued at `now`.
    #[doc(hidden)]
    pub fn claims(&self, now: u64) -> Result<Claims, TokenError> {
        let TokenRequest { role, subject, ttl, methods } = self.clone();
        let problem = if let Some(pattern) = methods.iter().find(|pattern| !is_pattern(pattern)) {
            format!("the pattern `{}` is invalid; expected one like text.reverse or text.*", quote(pattern, MAX_QUOTE))
        } else if methods.len() > MAX_PATTERNS {
            format!("there are {} method patterns; expected at most {MAX_PATTERNS}", methods.len())
        } else if role == TokenRole::Worker && !methods.is_empty() {
            "a worker token cannot be limited to certain methods".to_owned()
        } else if !(Duration::from_secs(1)..=MAX_TTL).contains(&ttl) {
            format!("the lifetime is {ttl:?}; expected 1 s to 3650 days")
        } else if !subject.as_deref().is_none_or(is_valid_name) {
            "the subject is invalid; expected 1 to 64 bytes without control characters".to_owned()
        } else {
            let id = super::nonce();
            let expires = now + ttl.as_secs();
            return Ok(Claims {
                id,
                subject,
                role,
                methods,
                issued: now,
                not_before: 0,
                expires,
                parents: Vec::new(),
                machine_user: None,
                signer: None,
            });
        };
        Err(TokenError(problem))
    }
}

fn is_pattern(pattern: &str) -> bool {
    let is_name = |name: &str| ServiceName::new(name).is_some();
    let is_prefix_pattern = |name: &str| name.strip_suffix('*').is_some_and(|name| name.is_empty() || is_name(name));
    match pattern.split_once('.') {
        Some((service, method)) => is_name(service) && (is_name(method) || is_prefix_pattern(method)),
        None => is_prefix_pattern(pattern),
    }
}

/// The claims of a token. Times are seconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claims {
    /// `jti`: the id by which the token is revoked. If the token has no valid `jti`, its hash is used.
    #[serde(rename = "jti", default)]
    pub id: String,
    /// `sub`: the token's holder.
    #[serde(rename = "sub", skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    /// `role`: what the holder may do.
    pub role: TokenRole,
    /// `methods`: see [`TokenRequest::methods`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub methods: Vec<String>,
    /// `exp`: the time from which the token is refused.
    #[serde(rename = "exp", deserialize_with = "seconds")]
    pub expires: u64,
    #[serde(rename = "iat", default, deserialize_with = "seconds")]
    issued: u64,
    #[serde(rename = "nbf", default, deserialize_with = "seconds", skip_serializing)]
    not_before: u64,
    /// The ids of the tokens that this one was derived from.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) parents: Vec<String>,
    /// `machine_user`: in both tokens of a machine that joined with a plain invitation, the sandboxed user as whom it
    /// submits jobs.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine_user: Option<String>,
    /// The fingerprint of the secret that signed the token, once verified.
    #[serde(skip)]
    pub(super) signer: Option<Bits>,
}

/// Reads a time in whole seconds, although RFC 7519 allows a token to contain fractions.
fn seconds<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    f64::deserialize(from).map(|seconds| seconds as u64)
}

impl Claims {
    /// Turns `wanted` into the claims of a child of this token: the child expires no later, and is revoked along with
    /// it. Fails if `wanted` grants more than this token.
    #[doc(hidden)]
    pub fn narrow(&self, wanted: Claims) -> Result<Claims, TokenError> {
        let is_unlimited = wanted.methods.is_empty() && wanted.role != TokenRole::Worker;
        let problem = if self.role != TokenRole::Admin && wanted.role != self.role {
            "only an admin token can be exchanged for one with another role"
        } else if (is_unlimited && !self.methods.is_empty()) || !wanted.methods.iter().all(|it| covers(self, it)) {
            "the new token would allow methods that this one does not"
        } else if self.parents.len() >= MAX_EXCHANGES {
            "too many tokens were issued in a chain, each from the previous one; use the original token"
        } else {
            let parents = self.parents.iter().chain([&self.id]).cloned().collect();
            // Keep the same signer. Otherwise the holder of an old secret could obtain tokens that outlive that secret.
            return Ok(Claims {
                signer: self.signer,
                expires: wanted.expires.min(self.expires),
                parents,
                machine_user: self.machine_user.clone(),
                ..wanted
            });
        };
        Err(TokenError(problem.to_owned()))
    }

    pub(super) fn lifetime(&self) -> CredentialLifetime {
        CredentialLifetime::new(
            CredentialKind::Token,
            Some(self.issued.max(self.not_before)).filter(|at| *at > 0),
            self.expires,
        )
    }

    pub(super) fn with_id(mut self, token: &Token) -> Claims {
        if ServerId::new(self.id.as_str()).is_none() {
            self.id = super::fingerprint(super::unsigned(token).as_bytes());
        }
        self
    }
}

/// Why a token cannot be issued or is not accepted. The text never contains the token.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TokenError(pub(super) String);

fn token_error(error: jsonwebtoken::errors::Error) -> TokenError {
    let text = match error.kind() {
        ErrorKind::InvalidSignature => {
            "the token was not signed with the secret of this node, so it may be for another cluster"
        }
        ErrorKind::InvalidAudience => "the token has the claim `aud`, so it is meant for another service",
        _ => return malformed(),
    };
    TokenError(text.to_owned())
}

pub(super) fn malformed() -> TokenError {
    TokenError(
        "the token is incomplete or was not made by mutirao (it is not a JWT with the algorithm HS256 and the claims \
         `role` and `exp`); get one with `mutirao admin token`"
            .to_owned(),
    )
}

fn date(seconds: u64) -> Iso8601 {
    Iso8601(Duration::from_secs(seconds))
}

/// The error message for a token that expired at this time.
pub(super) fn expired_message(at: u64) -> String {
    format!("the token expired at {}; get a new one", date(at))
}

pub(super) fn read_unverified(token: &Token) -> Result<Value, TokenError> {
    jsonwebtoken::dangerous::insecure_decode_claims(token.expose()).map_err(token_error)
}

/// Reads a token's claims without verifying its signature. Fails if it is not in this program's token format, or has
/// the role `neighbour` or `user`.
pub fn inspect(token: &Token) -> Result<Claims, TokenError> {
    match AnyClaims::inspect(token)? {
        AnyClaims::Own(claims) => Ok(claims),
        AnyClaims::Neighbour(_) => Err(TokenError(
            "the token has the role neighbour, which is only for the option --neighbour of a master".into(),
        )),
        AnyClaims::User(_) => Err(TokenError("the token has the role user, which is only for clients".into())),
    }
}

impl SecretKey {
    pub(super) fn sign(&self, claims: &Value) -> Result<Token, TokenError> {
        hs256::install();
        let key = EncodingKey::from_secret(&self.bytes).map_err(token_error)?;
        jsonwebtoken::encode(&Header::new(Algorithm::HS256), claims, &key).map(Token::new).map_err(token_error)
    }
}

impl Secret {
    /// Issues a token that is valid from now on. Fails if a field of the request is out of its range.
    pub fn issue(&self, request: &TokenRequest) -> Result<Token, TokenError> {
        self.sign(&request.claims(jsonwebtoken::get_current_timestamp())?)
    }

    #[doc(hidden)]
    pub fn sign(&self, claims: &Claims) -> Result<Token, TokenError> {
        let keys = self.accepted();
        let key = keys.iter().find(|key| claims.signer.is_none_or(|signer| signer == key.fingerprint));
        key.ok_or_else(|| token_error(ErrorKind::InvalidSignature.into()))?.sign(&serde_json::json!(claims))
    }

    /// Verifies that a token was signed with an accepted secret and is valid at `now`, and returns its claims.
    pub(crate) fn verify(&self, token: &Token, now: u64) -> Result<AnyClaims, TokenError> {
        hs256::install();
        let mut validation = Validation::new(Algorithm::HS256);
        validation.validate_exp = false;
        let keys = self.accepted();
        let mut tries = keys.iter().map(|key| -> jsonwebtoken::errors::Result<(Value, Bits)> {
            let decoded = jsonwebtoken::decode(token.expose(), &DecodingKey::from_secret(&key.bytes)?, &validation)?;
            Ok((decoded.claims, key.fingerprint))
        });
        let signed =
            tries.find(|tried| !tried.as_ref().is_err_and(|it| matches!(it.kind(), ErrorKind::InvalidSignature)));
        let (json, signer) = signed.unwrap_or_else(|| Err(ErrorKind::InvalidSignature.into())).map_err(token_error)?;
        let read = AnyClaims::read(json, |claims| Claims { signer: Some(signer), ..claims.with_id(token) })?;
        let claims = read.common();
        if claims.expires <= now {
            return Err(TokenError(expired_message(claims.expires)));
        }
        if now < claims.not_before {
            return Err(TokenError(format!("the token is not valid before {}", date(claims.not_before))));
        }
        Ok(read)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use base64::prelude::*;

    use super::TokenRole::{Admin, Client, Worker};
    use super::*;

    pub(crate) fn claims(role: TokenRole, methods: &[&str]) -> Claims {
        let methods = methods.iter().map(ToString::to_string).collect();
        TokenRequest { methods, ttl: Duration::from_secs(60), ..TokenRequest::new(role) }.claims(1000).unwrap()
    }

    #[test]
    fn a_token_is_valid_with_its_secret_until_it_expires() {
        let secret = Secret::new([b'a'; 32]).unwrap();
        let claims = claims(Client, &["a.*"]);
        let token = secret.sign(&claims).unwrap();
        let verified = Claims { signer: Some(secret.current().fingerprint), ..claims };
        assert_eq!(secret.verify(&token, 1059), Ok(AnyClaims::Own(verified)));
        assert!(secret.verify(&token, 1060).unwrap_err().0.contains("expired at 1970-01-01T00:17:40Z"));
        assert!(Secret::new([b'b'; 32]).unwrap().verify(&token, 1000).unwrap_err().0.contains("not signed"));
    }

    #[test]
    fn tokens_of_other_libraries_are_checked_claim_by_claim() {
        let secret = Secret::new([b'a'; 32]).unwrap();
        let verify = |algorithm: &str, claims: &str| {
            let parts = [&format!(r#"{{"alg":"{algorithm}"}}"#), claims].map(|it| BASE64_URL_SAFE_NO_PAD.encode(it));
            assert!(secret.verify(&Token::new(parts.join(".") + "."), 1000).is_err(), "it has no signature");
            secret.verify(&secret.current().append_signature(&parts.join(".")), 1000)
        };
        let good = r#"{"role":"client","exp":2000.5}"#;
        assert_eq!(verify("HS256", good).unwrap().id().len(), 32, "it can be revoked without `jti`");
        for algorithm in ["none", "HS512", "RS256"] {
            assert!(verify(algorithm, good).is_err(), "{algorithm}");
        }
        for bad in [
            r#"{"role":"client"}"#,
            r#"{"exp":2000}"#,
            r#"{"role":"node","exp":2000}"#,
            r#"{"role":"client","exp":-1}"#,
            r#"{"role":"client","exp":2000,"nbf":1e300}"#,
            r#"{"role":"client","exp":2000,"aud":"other"}"#,
        ] {
            assert!(verify("HS256", bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn an_exchange_never_adds_rights() {
        for (held, wanted, allowed) in [
            (claims(Admin, &[]), claims(Worker, &[]), true),
            (claims(Admin, &[]), claims(Client, &["shell.run"]), true),
            (claims(Client, &[]), claims(Client, &["a.*"]), true),
            (claims(Client, &["a.*"]), claims(Client, &["a.b*"]), true),
            (claims(Client, &[]), claims(Admin, &[]), false),
            (claims(Client, &[]), claims(Worker, &[]), false),
            (claims(Worker, &[]), claims(Client, &[]), false),
            (claims(Client, &["*"]), claims(Client, &["shell.*"]), false),
            (claims(Client, &["a.*"]), claims(Client, &[]), false),
            (claims(Client, &["a.*"]), claims(Client, &["a*"]), false),
            (claims(Admin, &["a.b"]), claims(Client, &["a.b*"]), false),
        ] {
            let got = held.narrow(Claims { expires: 9999, ..wanted.clone() }).ok();
            let expected = allowed.then(|| (held.expires, vec![held.id.clone()]));
            assert_eq!(got.map(|got| (got.expires, got.parents)), expected, "{held:?} for {wanted:?}");
        }
    }

    #[test]
    fn an_exchange_keeps_a_worker_token_bound_to_its_machine() {
        let held = Claims { machine_user: Some("pc".into()), ..claims(Worker, &[]) };
        assert_eq!(held.narrow(claims(Worker, &[])).unwrap().machine_user, held.machine_user);
    }

    #[test]
    fn patterns_have_a_star_only_at_their_end() {
        assert!(["*", "a*", "a.*", "a.b*", "a.b"].into_iter().all(is_pattern));
        assert!(!["", "a", "*.b", "a.", "a.**", "a.b.c", "a/b"].into_iter().any(is_pattern));
    }
}

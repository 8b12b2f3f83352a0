//! Validates tokens against the node's secret and its revocation list.

use std::sync::Arc;

use mutirao_wire::cause::Cause;
use mutirao_wire::{ErrorAnswer, Token};

use super::token::expired_message;
use super::{AnyClaims, Revocations, Rights, Secret, unauthorized};

/// The reason for refusing a revoked token.
pub const REVOKED_TOKEN: &str = "the token was revoked";

/// The state with which a node authenticates itself and others.
pub struct TokenAuthority {
    pub secret: Option<Secret>,
    /// Whether this is a worker that has a token in place of the secret.
    pub has_token: bool,
    /// Whether callers need no token, but only those of this node's account have all rights.
    pub checks_accounts: bool,
    pub revoked: Revocations,
}

impl TokenAuthority {
    /// Whether callers need a token.
    pub fn is_protected(&self) -> bool {
        self.secret.is_some() || self.has_token
    }

    /// The secret, or an error on a worker that has none.
    pub fn secret(&self) -> Result<&Secret, ErrorAnswer> {
        self.secret.as_ref().ok_or_else(|| {
            unauthorized("this worker has no secret to check tokens; send the request to its master")
                .with_cause(Cause::NoSecret)
        })
    }

    /// Verifies a token, and returns the rights that it grants.
    pub fn check(&self, token: &Token, now: u64) -> Result<Rights, ErrorAnswer> {
        let claims = self.secret()?.verify(token, now).map_err(|error| unauthorized(error.to_string()))?;
        let rights = match claims {
            AnyClaims::Own(claims) => Rights::Token(Arc::new(claims)),
            AnyClaims::Neighbour(claims) => Rights::Neighbour(Some(Arc::new(claims))),
            AnyClaims::User(user) => Rights::User(Arc::new(user)),
        };
        self.recheck(&rights, now).map(|()| rights)
    }

    /// Whether the token is revoked, whatever else may be wrong with it.
    pub fn is_revoked(&self, token: &Token) -> bool {
        AnyClaims::inspect(token).is_ok_and(|claims| self.revoked.contains(claims.common()))
    }

    /// Checks that previously granted rights are still valid.
    pub fn recheck(&self, rights: &Rights, now: u64) -> Result<(), ErrorAnswer> {
        let is_retired = |signer| self.secret.as_ref().is_some_and(|secret| !secret.accepts(signer));
        match rights.any_claims() {
            Some(claims) if claims.expires <= now => Err(unauthorized(expired_message(claims.expires))),
            Some(claims) if self.revoked.contains(claims) => Err(unauthorized(REVOKED_TOKEN)),
            Some(claims) if claims.signer.is_some_and(is_retired) => {
                Err(unauthorized("the token was signed with a secret that has been replaced; get a new token"))
            }
            _ => Ok(()),
        }
    }
}

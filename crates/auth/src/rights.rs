//! What a caller may do.

use std::sync::Arc;

use mutirao_wire::expiry::Lifetime;
use mutirao_wire::{ErrorAnswer, Permission, is_valid_name};

use super::{Claims, NeighbourClaims, TokenRole, UserClaims, forbidden, unauthorized};

/// The rights of a connection or an HTTP request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rights {
    /// The caller has shown nothing.
    Anonymous,
    /// The caller did not use TLS, which this node demands. Its tokens are not accepted either.
    Unencrypted,
    /// The caller's address is in `--allow-open`. It may do everything except run commands and manage tokens.
    Open,
    /// The caller has shown a token.
    Token(Arc<Claims>),
    /// The caller is one user among several. It has no permission, but may send some requests about what it owns.
    User(Arc<UserClaims>),
    /// The other side is a master of another cluster. It has no permission, but may exchange heartbeats and `SLOTS`.
    /// `None`: this node has called it, with a token from there.
    Neighbour(Option<Arc<NeighbourClaims>>),
    /// The caller has proved the secret, or this node has none.
    All,
}

impl Rights {
    /// The claims of the caller's token. Neighbours and users have none here, so they cannot exchange their tokens.
    pub fn claims(&self) -> Option<&Claims> {
        if let Rights::Token(claims) = self { Some(claims) } else { None }
    }

    /// Like [`Rights::claims`], and also those of a user.
    pub(super) fn client_claims(&self) -> Option<&Claims> {
        self.user().map(|user| &user.common).or(self.claims())
    }

    /// The claims that decide how long these rights hold.
    pub(super) fn any_claims(&self) -> Option<&Claims> {
        if let Rights::Neighbour(Some(claims)) = self { Some(claims.common()) } else { self.client_claims() }
    }

    /// When the caller's token is valid, without a holder.
    pub fn lifetime(&self) -> Option<Lifetime> {
        self.any_claims().map(Claims::lifetime)
    }

    /// The caller, if it is one user among several.
    pub fn user(&self) -> Option<&UserClaims> {
        if let Rights::User(user) = self { Some(user) } else { None }
    }

    /// The owner of what the caller makes: the subject of its token, if that has 1 to 64 bytes of plain text.
    pub fn owner(&self) -> Option<&str> {
        self.client_claims()?.subject.as_deref().filter(|subject| is_valid_name(subject))
    }

    pub fn has(&self, permission: Permission) -> bool {
        match self {
            _ if permission == Permission::Public => true,
            Rights::Anonymous | Rights::Unencrypted | Rights::Neighbour(_) | Rights::User(_) => false,
            Rights::Open | Rights::All => true,
            Rights::Token(claims) => match claims.role {
                TokenRole::Admin => permission != Permission::Node,
                TokenRole::Client => matches!(permission, Permission::Read | Permission::Submit),
                TokenRole::Worker => permission == Permission::Work,
            },
        }
    }

    /// Like [`Rights::has`], with a refusal that says what is missing.
    pub fn require(&self, permission: Permission) -> Result<(), ErrorAnswer> {
        Err(match (self, permission) {
            _ if self.has(permission) => return Ok(()),
            (Rights::Unencrypted, _) => {
                unauthorized("this node serves this only over TLS; connect with TLS, or use https://")
            }
            (Rights::Anonymous, Permission::Node) => {
                unauthorized("this node is protected; other nodes need its secret")
            }
            (Rights::Anonymous, _) => unauthorized(
                "this node is protected; send a token from `node admin token` as TOKEN in HELLO, or as a bearer token over HTTP",
            ),
            (Rights::Neighbour(_), _) => {
                forbidden("a neighbour may only exchange heartbeats, and borrow and lend slots")
            }
            (Rights::User(_), _) => {
                forbidden("a token with the role user allows only its own jobs, files, values, locks and schedules")
            }
            (_, Permission::Node) => forbidden("only nodes that have the secret may send this"),
            (_, Permission::Admin) => forbidden("this needs a token with the role admin"),
            (_, Permission::Work) => forbidden("this needs a token with the role worker or admin"),
            _ => forbidden("this needs a token with the role client or admin"),
        })
    }

    /// Whether the caller may use any method, commands included.
    pub fn has_all_methods(&self) -> bool {
        *self == Rights::All || self.claims().is_some_and(|it| it.role == TokenRole::Admin && it.methods.is_empty())
    }

    /// The methods that the caller may use, in a form that can be stored: see [`patterns_allow`]. `None` for all.
    pub fn method_patterns(&self) -> Option<Vec<String>> {
        let named = self.client_claims().map(|claims| claims.methods.clone()).filter(|named| !named.is_empty());
        let mut patterns = named.unwrap_or_else(|| vec!["*".to_owned()]);
        patterns.extend(self.require_method("shell", "run").is_ok().then(|| "shell.run".to_owned()));
        (!self.has_all_methods()).then_some(patterns)
    }

    /// Checks that the caller may use this method, in a job or in a call.
    pub fn require_method(&self, service: &str, method: &str) -> Result<(), ErrorAnswer> {
        if (service, method) == ("system", "invalidate") {
            self.require(Permission::Admin)?;
        }
        match (self, self.client_claims()) {
            (Rights::Neighbour(_), _) => self.require(Permission::Submit),
            (Rights::Open, _) if service == "shell" => {
                Err(unauthorized("commands need a token, even with --allow-open"))
            }
            (_, Some(claims)) if service == "shell" || !claims.methods.is_empty() => {
                let name = format!("{service}.{method}");
                let refusal = || forbidden(format!("this token does not allow `{name}`; get one with --method {name}"));
                covers(claims, &name).then_some(()).ok_or_else(refusal)
            }
            _ => Ok(()),
        }
    }
}

/// Whether a token allows this method, or all that this pattern allows.
pub(super) fn covers(claims: &Claims, name: &str) -> bool {
    any_covers(&claims.methods, claims.role, name)
}

/// Whether the result of [`Rights::method_patterns`] allows `SERVICE.METHOD`.
pub fn patterns_allow(patterns: &[String], name: &str) -> bool {
    any_covers(patterns, TokenRole::Client, name)
}

fn any_covers(patterns: &[String], role: TokenRole, name: &str) -> bool {
    // A command can read the secret of its worker, so a client needs a pattern that names `shell`.
    let must_be_named = role != TokenRole::Admin && name.starts_with("shell.");
    let matches = |pattern: &String| {
        let fits = pattern.strip_suffix('*').map_or(pattern == name, |beginning| name.starts_with(beginning));
        fits && (!must_be_named || pattern.starts_with("shell."))
    };
    if patterns.is_empty() { !must_be_named } else { patterns.iter().any(matches) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::token::tests::claims;

    #[test]
    fn commands_are_for_admins_and_for_tokens_that_name_them() {
        let may = |role, methods| Rights::Token(claims(role, methods).into()).require_method("shell", "run").is_ok();
        assert!(may(TokenRole::Admin, &[]) && may(TokenRole::Client, &["shell.*"]));
        assert!(!may(TokenRole::Client, &[]) && !may(TokenRole::Client, &["*", "shell*"]));
        assert!(!may(TokenRole::Admin, &["text.*"]));
        assert!(Rights::Open.require_method("shell", "run").is_err());
    }
}

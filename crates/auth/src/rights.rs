//! The access rights of a caller, and the checks against them.

use std::sync::Arc;

use mutirao_wire::cause::Cause;
use mutirao_wire::expiry::CredentialLifetime;
use mutirao_wire::{ErrorAnswer, Permission, is_valid_name};

use super::{Claims, NeighbourClaims, TokenRole, UserClaims, forbidden, unauthorized};

/// The rights of a connection or an HTTP request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rights {
    /// The caller has presented no credentials.
    Anonymous,
    /// The caller did not use TLS, which this node requires, so even its tokens are rejected.
    Unencrypted,
    /// The caller's address is in `--allow-open`. It may do everything except run commands and manage tokens.
    Open,
    /// This node has no secret and serves only its own machine, and the peer is not known to belong to its account. It
    /// has every permission, but not for commands, apps and files.
    OtherAccount,
    /// The caller has presented a token.
    Token(Arc<Claims>),
    /// The caller has a token with the role `user`. It has no general permissions, but may send some requests about
    /// what it owns.
    User(Arc<UserClaims>),
    /// The peer is a master of another cluster. It has no general permissions, but may exchange heartbeats and `SLOTS`.
    /// `None` if this node opened the connection, using a token issued by that cluster.
    Neighbour(Option<Arc<NeighbourClaims>>),
    /// Full access: the caller has proved that it knows the secret, or this node has none and trusts it.
    All,
}

impl Rights {
    /// The claims of the caller's token. `None` for tokens with the role `neighbour` or `user`, so that these cannot be
    /// used to obtain new tokens.
    pub fn claims(&self) -> Option<&Claims> {
        if let Rights::Token(claims) = self { Some(claims) } else { None }
    }

    /// Like [`Rights::claims`], but includes the claims of a user token.
    pub(super) fn client_claims(&self) -> Option<&Claims> {
        self.user().map(|user| &user.common).or(self.claims())
    }

    /// The claims of a token of any role, for checking expiry and revocation.
    pub(super) fn any_claims(&self) -> Option<&Claims> {
        if let Rights::Neighbour(Some(claims)) = self { Some(claims.common()) } else { self.client_claims() }
    }

    /// The validity period of the caller's token, with the `holder` field left empty.
    pub fn lifetime(&self) -> Option<CredentialLifetime> {
        self.any_claims().map(Claims::lifetime)
    }

    /// The caller's claims, if its token has the role `user`.
    pub fn user(&self) -> Option<&UserClaims> {
        if let Rights::User(user) = self { Some(user) } else { None }
    }

    /// The owner to record for anything that the caller creates: the token's subject, if it is 1 to 64 bytes of plain
    /// text.
    pub fn owner(&self) -> Option<&str> {
        self.client_claims()?.subject.as_deref().filter(|subject| is_valid_name(subject))
    }

    pub fn has(&self, permission: Permission) -> bool {
        match self {
            _ if permission == Permission::Public => true,
            Rights::Anonymous | Rights::Unencrypted | Rights::Neighbour(_) | Rights::User(_) => false,
            Rights::Open | Rights::OtherAccount | Rights::All => true,
            Rights::Token(claims) => match claims.role {
                TokenRole::Admin => permission != Permission::Node,
                TokenRole::Client => matches!(permission, Permission::Read | Permission::Submit),
                TokenRole::Worker => permission == Permission::Work,
            },
        }
    }

    /// Like [`Rights::has`], but returns an error that names the missing credential.
    pub fn require(&self, permission: Permission) -> Result<(), ErrorAnswer> {
        Err(match (self, permission) {
            _ if self.has(permission) => return Ok(()),
            (Rights::Unencrypted, _) => {
                unauthorized("this node serves this only over TLS; connect with TLS, or use https://")
                    .with_cause(Cause::TlsOnly)
            }
            (Rights::Anonymous, Permission::Node) => {
                unauthorized("this node is protected; other nodes need its secret, given with --secret-file")
            }
            (Rights::Anonymous, _) => unauthorized(
                "this node is protected; send a token from `mutirao admin token` as TOKEN in HELLO, or as a bearer token over HTTP",
            ),
            (Rights::Neighbour(_), _) => {
                forbidden("a neighbour may only exchange heartbeats, and borrow and lend slots")
            }
            (Rights::User(user), _) if user.is_machine() => forbidden(
                "this machine may only run commands as jobs, and see its own jobs, files and values; for more, it \
                 must join again with an invitation from `mutirao invite --trust`",
            ),
            (Rights::User(user), _) if user.is_sandboxed() => {
                forbidden("a sandboxed user may only run commands as jobs, and see their own jobs, files and values")
            }
            (Rights::User(_), _) => {
                forbidden("a token with the role user allows only its own jobs, files, values, locks and schedules")
            }
            (_, Permission::Node) => forbidden("only nodes that have the cluster's secret may send this request"),
            (_, Permission::Admin) => forbidden("this needs a token with the role admin"),
            (_, Permission::Work) => forbidden("this needs a token with the role worker or admin"),
            _ => forbidden("this needs a token with the role client or admin"),
        })
    }

    /// Checks that the caller may use file sets by their names, which do not say whose jobs the files belong to.
    pub fn require_files(&self) -> Result<(), ErrorAnswer> {
        if *self == Rights::OtherAccount { Err(other_account_error()) } else { Ok(()) }
    }

    /// Whether the caller may use any method, commands included.
    pub fn has_all_methods(&self) -> bool {
        *self == Rights::All || self.claims().is_some_and(|it| it.role == TokenRole::Admin && it.methods.is_empty())
    }

    /// Patterns that match the methods that the caller may use. They can be stored, and checked later with
    /// [`patterns_allow`]. `None` if all methods are allowed.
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
            (Rights::User(user), Some(claims))
                if user.is_sandboxed() && !covers(claims, &format!("{service}.{method}")) =>
            {
                self.require(Permission::Submit)
            }
            (Rights::OtherAccount, _) if is_command_service(service) => Err(other_account_error()),
            (Rights::Open, _) if service == "shell" => {
                Err(unauthorized("shell commands need a token, even with --allow-open"))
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

/// Whether a job or call of this service may run a command.
pub fn is_command_service(service: &str) -> bool {
    service == "shell"
}

/// The error for a request that [`Rights::OtherAccount`] does not allow.
pub fn other_account_error() -> ErrorAnswer {
    forbidden(
        "without a secret, this node serves commands, apps, their records and files only to the account that runs it, \
         and not through a proxy. Use that account, start a cluster of your own with `mutirao up`, or give the node \
         --secret-file and use a token",
    )
}

/// Whether the token allows the method `name` or, if `name` is a pattern, every method that it matches.
pub(super) fn covers(claims: &Claims, name: &str) -> bool {
    any_covers(&claims.methods, claims.role, name)
}

/// Whether the result of [`Rights::method_patterns`] allows `SERVICE.METHOD`.
pub fn patterns_allow(patterns: &[String], name: &str) -> bool {
    any_covers(patterns, TokenRole::Client, name)
}

fn any_covers(patterns: &[String], role: TokenRole, name: &str) -> bool {
    // A shell command can read the cluster secret on its worker. So unless the token is an admin's, only a pattern that
    // begins with `shell.` allows commands; `*` does not.
    let must_be_named = role != TokenRole::Admin && name.starts_with("shell.");
    let matches = |pattern: &String| {
        let fits = pattern.strip_suffix('*').map_or(pattern == name, |prefix| name.starts_with(prefix));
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

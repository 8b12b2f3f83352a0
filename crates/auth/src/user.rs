//! Tokens with the role `user`, which isolate the users of a shared cluster from each other.
//!
//! A user has no general permissions. The allowed requests are listed where requests are checked, so a new task or
//! route is denied by default. Like neighbours' tokens, these have their own type, and `Claims` cannot hold them.
//!
//! Each user has a separate namespace for job keys, batches and file sets. The master stores them under names that
//! contain the user's name.
//!
//! A *sandboxed* user may use only one method, `shell.confined`, whatever the claim `methods` says.

use mutirao_wire::files::is_optional;
use mutirao_wire::shared::{is_valid_key, lease_name_of};
use mutirao_wire::slots::CONFINED_METHOD;
use mutirao_wire::{ErrorAnswer, ErrorCode, MAX_NAME_BYTES, MAX_QUOTE, ServiceName, Token, quote};

use super::{Claims, Secret, TokenError, TokenRequest, TokenRole, forbidden};

pub(super) const ROLE: &str = "user";

/// The role in the token of a sandboxed user.
pub(super) const SANDBOXED_ROLE: &str = "confined-user";

/// The maximum length of a user name. It must fit in the stored name of a file set, together with the 33 bytes that the
/// command line generates for that name.
pub const MAX_USER_BYTES: usize = 24;

const MAX_PREFIXES: usize = 16;

/// Separates the user name from the name of a batch or file set.
const SEPARATOR: &str = "__";

/// Delimits the user name in a stored job key. Clients' keys cannot contain control characters.
const KEY_MARK: char = '\u{1f}';

/// The prefix of the cluster's own value keys and lease names.
const RESERVED: &str = "mutirao.";

/// The claims of a token with the role `user`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UserClaims {
    /// The claims common to all tokens. Their `role` is a dummy value, so they are not exposed outside this crate.
    pub(super) common: Claims,
    name: String,
    prefixes: Vec<String>,
    is_sandboxed: bool,
}

impl UserClaims {
    /// Validates the subject, which is the user's name, and the prefixes allowed for the user's value keys and lease
    /// names. The default prefix is `SUBJECT/`.
    pub(super) fn new(
        mut common: Claims,
        mut prefixes: Vec<String>,
        is_sandboxed: bool,
    ) -> Result<UserClaims, TokenError> {
        let name = parse_user_name(common.subject.as_deref().unwrap_or_default())?;
        let is_reserved = |prefix: &str| prefix.starts_with(RESERVED) || RESERVED.starts_with(prefix);
        if let Some(prefix) = prefixes.iter().find(|prefix| !is_valid_key(prefix) || is_reserved(prefix)) {
            let prefix = quote(prefix, MAX_QUOTE);
            return Err(TokenError(format!(
                "the prefix `{prefix}` is invalid; expected one like {name}/, outside the reserved prefix {RESERVED}"
            )));
        }
        if prefixes.len() > MAX_PREFIXES {
            return Err(TokenError(format!("there are {} prefixes; expected at most {MAX_PREFIXES}", prefixes.len())));
        }
        if prefixes.is_empty() {
            prefixes.push(format!("{name}/"));
        }
        if is_sandboxed {
            common.methods = vec![format!("shell.{CONFINED_METHOD}")];
        }
        Ok(UserClaims { common, name, prefixes, is_sandboxed })
    }

    /// Whether the user's commands must be sandboxed. Such a user may use no other service.
    pub fn is_sandboxed(&self) -> bool {
        self.is_sandboxed
    }

    /// Whether the user stands for a machine that joined with a plain invitation, and so may have workers.
    pub fn is_machine(&self) -> bool {
        self.common.machine_user.is_some()
    }

    /// The token's subject, who owns everything created with the token.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The prefixes of the user's value keys and lease names. There is at least one.
    pub fn prefixes(&self) -> &[String] {
        &self.prefixes
    }

    /// Whether the user may use the lease with this name.
    pub fn may_use_lease(&self, name: &str) -> bool {
        self.prefixes.iter().any(|prefix| name.starts_with(prefix))
    }

    /// Whether the user may use this shared value: one under the user's prefixes, or a record of one of their
    /// schedules.
    pub fn may_use_value(&self, key: &str) -> bool {
        self.may_use_lease(lease_name_of(key).unwrap_or(key))
    }

    /// The error for a value key or lease name outside the user's prefixes.
    pub fn outside_prefixes_error(&self, name: &str) -> ErrorAnswer {
        let prefixes = self.prefixes.join("` or `");
        forbidden(format!(
            "this token allows only names that begin with `{prefixes}`, not `{}`",
            quote(name, MAX_QUOTE)
        ))
    }

    /// The job key as the master stores it.
    pub fn stored_key(&self, key: &str) -> String {
        format!("{KEY_MARK}{}{KEY_MARK}{key}", self.name)
    }

    /// The name of a batch as the master stores it. Fails if that is too long.
    pub fn stored_name(&self, name: &str) -> Result<ServiceName, ErrorAnswer> {
        self.qualified_name("", name)
    }

    /// The name of a file set as the master stores it. A leading `_`, which marks a set that only stores a command's
    /// long output, stays at the front.
    pub fn stored_set(&self, set: &str) -> Result<ServiceName, ErrorAnswer> {
        if is_optional(set) { self.qualified_name("_", &set[1..]) } else { self.qualified_name("", set) }
    }

    fn qualified_name(&self, mark: &str, name: &str) -> Result<ServiceName, ErrorAnswer> {
        ServiceName::new(format!("{mark}{}{SEPARATOR}{name}", self.name)).ok_or_else(|| {
            let max = MAX_NAME_BYTES - SEPARATOR.len() - self.name.len();
            let detail = format!("the name `{mark}{name}` is too long; for this user, expected at most {max} bytes");
            ErrorAnswer::new("", ErrorCode::BadField, detail)
        })
    }

    /// The inverse of [`UserClaims::stored_name`]. `None` for a name that is not this user's.
    pub fn shown_name(&self, stored: &ServiceName) -> Option<ServiceName> {
        ServiceName::new(stored.as_str().strip_prefix(&self.name)?.strip_prefix(SEPARATOR)?)
    }
}

/// Whether all users may use this queue. That is so unless its name contains `__`, as the stored names of users'
/// batches do.
pub fn is_common_queue(name: &ServiceName) -> bool {
    !name.as_str().contains(SEPARATOR)
}

/// A job key as it was submitted. The inverse of [`UserClaims::stored_key`], for any user.
pub fn shown_key(stored: &str) -> &str {
    stored.rsplit_once(KEY_MARK).map_or(stored, |(_, key)| key)
}

/// Validates the name of a user. The rules keep different users' stored names distinct, even on case-insensitive file
/// systems.
pub fn parse_user_name(name: &str) -> Result<String, TokenError> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    if name.len() <= MAX_USER_BYTES && name.split('_').all(|part| !part.is_empty() && part.bytes().all(is_allowed)) {
        return Ok(name.to_owned());
    }
    Err(TokenError(format!(
        "a user needs a subject (user name) of 1 to {MAX_USER_BYTES} lower-case letters, digits, `-` and single `_` \
         inside"
    )))
}

impl Secret {
    /// Like [`Secret::issue`], but overrides the requested role with `user`.
    #[doc(hidden)]
    pub fn issue_to_user(&self, request: &TokenRequest, prefixes: Vec<String>) -> Result<Token, TokenError> {
        let request = TokenRequest { role: TokenRole::Client, ..request.clone() };
        self.sign_for_user(request.claims(jsonwebtoken::get_current_timestamp())?, prefixes, false)
    }

    /// Signs these claims for a user. Fails if their subject is not a user name, or a prefix is invalid.
    #[doc(hidden)]
    pub fn sign_for_user(
        &self,
        claims: Claims,
        prefixes: Vec<String>,
        is_sandboxed: bool,
    ) -> Result<Token, TokenError> {
        let user = UserClaims::new(claims, prefixes, is_sandboxed)?;
        let mut json = serde_json::json!(user.common);
        json["role"] = if is_sandboxed { SANDBOXED_ROLE } else { ROLE }.into();
        json["prefixes"] = user.prefixes.into();
        self.current().sign(&json)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{AnyClaims, Rights, inspect};

    fn issue(name: &str, prefixes: &[&str]) -> Result<Token, TokenError> {
        let request = TokenRequest { subject: Some(name.to_owned()), ..TokenRequest::new(TokenRole::Admin) };
        Secret::new([b'x'; 32]).unwrap().issue_to_user(&request, prefixes.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn names_and_prefixes_that_could_overlap_other_namespaces_are_refused() {
        for name in ["", "Ana", "ana_", "_ana", "a__b", "a:b", "a/b", &"a".repeat(25)] {
            assert!(issue(name, &[]).is_err(), "{name}");
        }
        for prefix in ["", "m", "mutirao.", "mutirao.queue:", "a\n"] {
            assert!(issue("ana", &[prefix]).is_err(), "{prefix}");
        }
        assert!(issue("ana_b-2", &["m/", "team."]).is_ok());
    }

    #[test]
    fn a_reader_that_knows_only_the_cluster_wide_roles_refuses_the_token() {
        let token = issue("ana", &[]).unwrap();
        assert!(inspect(&token).is_err());
        assert!(serde_json::from_value::<Claims>(crate::token::read_unverified(&token).unwrap()).is_err());
        let Ok(AnyClaims::User(user)) = AnyClaims::inspect(&token) else { panic!("it is the token of a user") };
        assert!(user.may_use_value("ana/k") && user.may_use_value("mutirao.run:ana/report"));
        assert!(
            !user.may_use_value("anabel/k") && !user.may_use_value("mutirao.queue:ana/") && !user.may_use_lease("ana")
        );
    }

    #[test]
    fn a_sandboxed_user_has_one_method_whatever_the_token_lists() {
        let secret = Secret::new([b'x'; 32]).unwrap();
        let claims = serde_json::json!({"role": "confined-user", "sub": "ana", "exp": 1, "methods": ["*", "shell.*"]});
        let Ok(AnyClaims::User(user)) = secret.verify(&secret.current().sign(&claims).unwrap(), 0) else {
            panic!("it is the token of a user")
        };
        let rights = Rights::User(user.into());
        let methods = [("shell", "confined"), ("shell", "run"), ("shell", "guest"), ("system", "info")];
        let allowed = methods.map(|(service, method)| rights.require_method(service, method).is_ok());
        assert_eq!(allowed, [true, false, false, false]);
    }
}

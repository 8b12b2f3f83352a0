//! Tokens with the role `neighbour`, for masters of other clusters.
//!
//! Code that reads [`Claims`] must not mistake a neighbour for a [`TokenRole`] of this cluster. These tokens therefore
//! have their own type, and [`inspect`](crate::inspect) rejects them.

use mutirao_wire::expiry::CredentialLifetime;
use mutirao_wire::{Token, is_valid_name};
use serde_json::Value;

use super::token::{malformed, read_unverified};
use super::{Claims, Secret, TokenError, TokenRequest, TokenRole, UserClaims, user};

const ROLE: &str = "neighbour";

/// The role in tokens issued to the labs of a circle.
const CIRCLE_ROLE: &str = "circle";

/// The claims of a token with the role `neighbour`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NeighbourClaims {
    /// The claims common to all tokens. Their `role` is a dummy value, so they are not exposed outside this crate.
    common: Claims,
    /// `slots`: the maximum number of slots that the neighbour may use at a time. `None` means no limit.
    pub slots: Option<u32>,
    /// The claim "confined": the neighbour's commands must be sandboxed.
    pub sandboxed: bool,
    /// `circle`: if the holder is a neighbour because both labs belong to a circle, the issuer's name for that circle.
    pub circle: Option<String>,
}

impl NeighbourClaims {
    /// The name of the token's holder: the subject, or else the token id. 1 to 64 bytes.
    pub fn name(&self) -> &str {
        self.common.subject.as_ref().unwrap_or(&self.common.id)
    }

    /// The methods for which jobs may be exchanged with this neighbour. Empty means all.
    pub fn methods(&self) -> &[String] {
        &self.common.methods
    }

    pub(super) fn common(&self) -> &Claims {
        &self.common
    }
}

/// The claims of a token with any role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AnyClaims {
    /// A token for a member or client of this cluster.
    Own(Claims),
    /// A token for a master of another cluster.
    Neighbour(NeighbourClaims),
    /// A token for one user of a multi-user cluster.
    User(UserClaims),
}

impl AnyClaims {
    /// Reads a token's claims without verifying its signature. Fails if it is not in this program's token format.
    pub fn inspect(token: &Token) -> Result<AnyClaims, TokenError> {
        AnyClaims::read(read_unverified(token)?, |claims| claims.with_id(token))
    }

    /// The id by which the token is revoked.
    pub fn id(&self) -> &str {
        &self.common().id
    }

    /// The time from which the token is refused.
    pub fn expires(&self) -> u64 {
        self.common().expires
    }

    /// The token's validity period, with the `holder` field left empty.
    pub fn lifetime(&self) -> CredentialLifetime {
        self.common().lifetime()
    }

    /// Parses a token's JSON claims. `complete` fills in the values that the JSON lacks.
    pub(super) fn read(mut json: Value, complete: impl FnOnce(Claims) -> Claims) -> Result<AnyClaims, TokenError> {
        let common = |json| serde_json::from_value(json).map(complete).map_err(|_| malformed());
        let is_sandboxed_user = json["role"] == user::SANDBOXED_ROLE;
        if is_sandboxed_user || json["role"] == user::ROLE {
            let prefixes: Option<Vec<String>> = serde_json::from_value(json["prefixes"].take()).map_err(|_| {
                TokenError("the token's claim `prefixes` is invalid; expected a list of strings".into())
            })?;
            json["role"] = serde_json::json!(TokenRole::Client);
            return UserClaims::new(common(json)?, prefixes.unwrap_or_default(), is_sandboxed_user)
                .map(AnyClaims::User);
        }
        let circle = match (json["role"].as_str(), json["circle"].as_str()) {
            (Some(ROLE), _) => None,
            (Some(CIRCLE_ROLE), Some(circle)) if is_valid_name(circle) => Some(circle.to_owned()),
            (Some(CIRCLE_ROLE), _) => {
                return Err(TokenError("the token's claim `circle` is invalid; expected a name".into()));
            }
            _ => return common(json).map(AnyClaims::Own),
        };
        let slots = serde_json::from_value(json["slots"].take());
        let slots =
            slots.map_err(|_| TokenError("the token's claim `slots` is invalid; expected a whole number".into()))?;
        let sandboxed: Option<bool> = serde_json::from_value(json["confined"].take())
            .map_err(|_| TokenError("the token's claim `confined` is invalid; expected true or false".into()))?;
        json["role"] = serde_json::json!(TokenRole::Client);
        let sandboxed = sandboxed == Some(true) || circle.is_some();
        let claims = NeighbourClaims { common: common(json)?, slots, sandboxed, circle };
        if !is_valid_name(claims.name()) {
            return Err(TokenError(
                "the token's claim `sub` (its name) is invalid; expected 1 to 64 bytes without control characters"
                    .into(),
            ));
        }
        Ok(AnyClaims::Neighbour(claims))
    }

    pub(super) fn common(&self) -> &Claims {
        match self {
            AnyClaims::Own(claims) => claims,
            AnyClaims::Neighbour(claims) => &claims.common,
            AnyClaims::User(user) => &user.common,
        }
    }
}

impl Secret {
    /// Like [`Secret::issue`], but overrides the requested role with `neighbour`.
    #[doc(hidden)]
    pub fn issue_to_neighbour(
        &self,
        request: &TokenRequest,
        slots: Option<u32>,
        sandboxed: bool,
    ) -> Result<Token, TokenError> {
        let request = TokenRequest { role: TokenRole::Client, ..request.clone() };
        self.sign_for_neighbour(&request.claims(jsonwebtoken::get_current_timestamp())?, slots, sandboxed)
    }

    /// Signs these claims for a member of a circle, whose commands are always sandboxed.
    #[doc(hidden)]
    pub fn sign_for_circle(&self, claims: &Claims, circle: &str) -> Result<Token, TokenError> {
        let mut json = serde_json::json!(claims);
        json["role"] = CIRCLE_ROLE.into();
        json["circle"] = circle.into();
        self.current().sign(&json)
    }

    /// Signs these claims with the role `neighbour`.
    #[doc(hidden)]
    pub fn sign_for_neighbour(
        &self,
        claims: &Claims,
        slots: Option<u32>,
        sandboxed: bool,
    ) -> Result<Token, TokenError> {
        let mut json = serde_json::json!(claims);
        json["role"] = ROLE.into();
        if let Some(slots) = slots {
            json["slots"] = slots.into();
        }
        if sandboxed {
            json["confined"] = true.into();
        }
        self.current().sign(&json)
    }
}

#[cfg(test)]
mod tests {
    use mutirao_wire::Permission;
    use serde_json::json;

    use super::*;
    use crate::{Revocations, Rights, TokenAuthority, inspect};

    fn authority() -> TokenAuthority {
        TokenAuthority {
            secret: Secret::new([b'a'; 32]).ok(),
            has_token: false,
            checks_accounts: false,
            revoked: Revocations::default(),
        }
    }

    #[test]
    fn a_neighbour_has_its_limits_and_none_of_the_other_roles() {
        let mut authority = authority();
        let request = TokenRequest { methods: vec!["a.*".into()], ..TokenRequest::new(TokenRole::Admin) };
        let token = authority.secret().unwrap().issue_to_neighbour(&request, Some(3), false).unwrap();
        let rights = authority.check(&token, 0).unwrap();
        let Rights::Neighbour(Some(claims)) = &rights else { panic!("{rights:?}") };
        assert_eq!((claims.slots, claims.methods()), (Some(3), &request.methods[..]));
        assert!(Permission::ALL.into_iter().all(|it| rights.has(it) == (it == Permission::Public)));
        assert_eq!(rights.claims(), None, "there is nothing to exchange");
        assert!(rights.require_method("a", "run").is_err());
        assert!(inspect(&token).unwrap_err().0.contains("--neighbour"));
        assert!(serde_json::from_value::<Claims>(read_unverified(&token).unwrap()).is_err());

        let read = AnyClaims::inspect(&token).unwrap();
        assert!(authority.recheck(&rights, read.expires()).unwrap_err().detail.contains("expired"));
        authority.revoked.add(read.id(), None, 0).unwrap();
        assert!(authority.recheck(&rights, 0).unwrap_err().detail.contains("revoked"));
    }

    #[test]
    fn a_circle_member_is_a_sandboxed_neighbour_with_a_role_of_its_own() {
        let authority = authority();
        let request = TokenRequest { subject: Some("rui@physics".into()), ..TokenRequest::new(TokenRole::Client) };
        let sign = |circle| authority.secret().unwrap().sign_for_circle(&request.claims(0).unwrap(), circle).unwrap();
        let Ok(Rights::Neighbour(Some(claims))) = authority.check(&sign("physics"), 0) else { panic!("refused") };
        assert_eq!((claims.name(), claims.circle.as_deref(), claims.sandboxed), ("rui@physics", Some("physics"), true));
        assert_ne!(read_unverified(&sign("physics")).unwrap()["role"], ROLE);
        assert!(authority.check(&sign(""), 0).is_err());
    }

    #[test]
    fn an_invalid_limit_is_not_treated_as_unlimited() {
        let authority = authority();
        let check = |key: &str, value: Value| {
            let mut json = json!({"role": "neighbour", "exp": 2000});
            json[key] = value;
            authority.check(&authority.secret().unwrap().current().sign(&json).unwrap(), 0)
        };
        assert!(check("slots", json!(0)).is_ok());
        for (key, value) in [("slots", json!(-1)), ("slots", json!("2")), ("methods", json!("a.*")), ("sub", json!(""))]
        {
            assert!(check(key, value.clone()).is_err(), "{key}: {value}");
        }
    }
}

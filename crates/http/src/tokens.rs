//! Tokens over HTTP: `Authorization`, `/auth/token`, `/auth/revoke` and `/lab`.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use mutirao_auth::{
    AnyClaims, Claims, PROOF_SCHEME, Rights, Secret, TokenError, TokenRequest, TokenRole, forbidden,
    other_account_error, unauthorized,
};
use mutirao_http_framing::Head;
use mutirao_wire::{Address, Auth, Body, ErrorAnswer, ErrorCode, Permission, ServerId, Token};
use serde::Deserialize;
use serde_json::json;
use subtle::ConstantTimeEq;

use super::answers::AnswerFormat;
use super::context::{HandlerResult, RequestContext, RouteAction, ask_core, respond};
use super::response::{TEXT, accepts};
use super::{HttpCaller, NodeView, PendingAction, Response};

/// Authenticates the current request. Rights do not carry over from earlier requests, because a proxy may multiplex
/// many users on one connection.
pub(super) fn authenticate(caller: &mut HttpCaller, head: &Head<'_>, view: NodeView<'_>) -> Result<(), Response> {
    let now = view.wall.as_secs();
    let takes_tokens = matches!(caller.basic_rights, Rights::Anonymous | Rights::Open) && view.authority.is_protected();
    let presented = head.field("authorization").filter(|_| takes_tokens);
    if let (Some(presented), Some(known)) = (presented, &caller.credential)
        && bool::from(presented.as_bytes().ct_eq(known.expose().as_bytes()))
    {
        return view.authority.recheck(&caller.rights, now).map_err(|error| refuse(head, error, caller.may_prompt));
    }
    caller.rights = caller.basic_rights.clone();
    caller.credential = None;
    if view.authority.checks_accounts && !caller.has_certificate {
        identify_account(caller, head, view);
    }
    let Some(presented) = presented else { return Ok(()) };
    let rights = match presented.strip_prefix(PROOF_SCHEME) {
        Some("") => {
            let challenge = format!("{PROOF_SCHEME} {}", caller.nonce.insert(mutirao_auth::nonce()));
            return Err(Response::new(TEXT, &[]).status(401).with_header("WWW-Authenticate", &challenge));
        }
        Some(proof) => {
            let own = [Some(Address::of(caller.local)), view.node.config().advertise.clone()];
            view.authority.check_http_proof(proof, caller.nonce.take(), &own, now)
        }
        None => parse_authorization(presented)
            .ok_or_else(|| unauthorized("Authorization is invalid; expected `Bearer TOKEN`"))
            .and_then(|token| view.authority.check(&token, now)),
    };
    caller.rights = rights.map_err(|error| refuse(head, error, caller.may_prompt))?;
    caller.credential = Some(Token::new(presented));
    Ok(())
}

/// Corrects the rights that the account of a connection gives to one of its requests. A proxy speaks for others, and a
/// browser or curl can present the node's account key only as a token.
fn identify_account(caller: &mut HttpCaller, head: &Head<'_>, view: NodeView<'_>) {
    let has_key = || {
        let token = head.field("authorization").and_then(parse_authorization);
        view.account_key.zip(token).is_some_and(|(key, token)| key.matches(token.expose().as_bytes()))
    };
    if matches!(caller.rights, Rights::All | Rights::OtherAccount) {
        let is_own = (caller.rights == Rights::All && !super::gate::is_forwarded(head)) || has_key();
        caller.rights = if is_own { Rights::All } else { Rights::OtherAccount };
    }
}

/// The refusal of the dashboard to another account. If the node has an account key, a browser asks for it.
pub fn refuse_dashboard(view: NodeView<'_>) -> Response {
    let Some(key) = view.account_key else { return other_account_error().into() };
    let detail = format!("the dashboard shows commands, so enter the key in {} as the password", key.path().display());
    Response::from(unauthorized(detail))
        .with_header("WWW-Authenticate", "Basic realm=\"Enter the key as the password\"")
}

/// A bearer token, or the password of basic authentication.
pub(super) fn parse_authorization(authorization: &str) -> Option<Token> {
    let (scheme, value) = authorization.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("basic") {
        let pair = String::from_utf8(BASE64_STANDARD.decode(value.trim()).ok()?).ok()?;
        return pair.split_once(':').map(|(_, password)| Token::new(password));
    }
    scheme.eq_ignore_ascii_case("bearer").then(|| Token::new(value))
}

/// Checks that the caller has a route's permission. With `None`, any token suffices.
pub(super) fn authorize(caller: &HttpCaller, head: &Head<'_>, permission: Option<Permission>) -> Result<(), Response> {
    let any = if caller.rights.claims().is_some() { Permission::Public } else { Permission::Read };
    caller.rights.require(permission.unwrap_or(any)).map_err(|error| refuse(head, error, caller.may_prompt))
}

/// Builds the response for an authentication error. A browser cannot send a bearer token when it opens a page, so it
/// gets a Basic challenge, which prompts for a password, unless the token would cross the network unencrypted.
pub(super) fn refuse(head: &Head<'_>, error: ErrorAnswer, may_prompt: bool) -> Response {
    let response = Response::from(error);
    if response.status != 401 || !(accepts(head, "accept", "text/html") || head.path.contains("/assets/")) {
        return response;
    }
    // The browser's own connection may end at a tunnel or a container's port on its machine, or at a proxy with TLS.
    let is_relayed = ["localhost", "127.0.0.1", "[::1]"].contains(&head.host_name())
        || head.field("x-forwarded-proto") == Some("https");
    if may_prompt || is_relayed {
        return response.with_header("WWW-Authenticate", "Basic realm=\"Enter a token as the password\"");
    }
    Response::from(unauthorized(
        "this page needs a token, which your browser would send to another machine unencrypted; use TLS or an SSH \
         tunnel, or on a trusted network start the server with --insecure",
    ))
}

/// The secret of this node, and the claims of the caller.
fn credentials<'a>(context: &RequestContext<'a>) -> Result<(&'a Secret, &'a Claims), Response> {
    let detail = "this node has no secret, so it needs no tokens; to require tokens, start it with --secret-file";
    let secret =
        context.view.authority.secret.as_ref().ok_or_else(|| Response::error(ErrorCode::WrongState, detail))?;
    let claims = context.caller.rights.claims();
    Ok((
        secret,
        claims.ok_or_else(|| unauthorized("this request needs a token; create one with `mutirao admin token`"))?,
    ))
}

fn bad_field(error: TokenError) -> Response {
    Response::error(ErrorCode::BadField, error.to_string())
}

pub(super) fn exchange(context: &mut RequestContext<'_>) -> HandlerResult {
    // Unknown fields are refused, so that a misspelt restriction does not yield an unrestricted token.
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct TokenBody {
        node_id: Option<String>,
        role: Option<TokenRole>,
        /// The lifetime in seconds.
        ttl: Option<u64>,
        methods: Option<Vec<String>>,
    }
    let (secret, held) = credentials(context)?;
    let TokenBody { node_id, role, ttl, methods } = context.object()?;
    let mut request = TokenRequest::new(role.unwrap_or(held.role));
    request.subject = node_id.or_else(|| held.subject.clone());
    request.ttl = ttl.map_or(request.ttl, Duration::from_secs);
    request.methods = methods.unwrap_or_else(|| held.methods.clone());
    // The subject owns commands, and may read their variables.
    let runs_commands = request.methods.iter().any(|pattern| pattern.starts_with("shell."));
    if runs_commands && request.subject != held.subject && held.role != TokenRole::Admin {
        let detail = "only an admin can give another subject to a token that allows commands; leave out `node_id`";
        return Err(forbidden(detail).into());
    }
    let now = context.view.wall.as_secs();
    let claims = held.narrow(request.claims(now).map_err(bad_field)?).map_err(|error| forbidden(error.to_string()))?;
    respond(Response::json(&json!({
        "access_token": secret.sign(&claims).map_err(bad_field)?.expose(),
        "token_type": "bearer",
        "expires_in": claims.expires.saturating_sub(now),
        "token_id": claims.id,
    })))
}

pub(super) fn revoke(context: &mut RequestContext<'_>) -> HandlerResult {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct TokenBody {
        token: Option<String>,
        token_id: Option<String>,
    }
    credentials(context)?;
    let (token_id, expires) = match context.object()? {
        TokenBody { token: Some(token), token_id: None } => {
            let claims = AnyClaims::inspect(&Token::new(token)).map_err(bad_field)?;
            (claims.id().to_owned(), Some(claims.expires()))
        }
        TokenBody { token: None, token_id: Some(id) } if ServerId::new(&*id).is_some() => (id, None),
        _ => return Err(Response::error(ErrorCode::BadField, "expected `token`, or `token_id` with 1 to 128 bytes")),
    };
    ask_core(Body::Auth(Box::new(Auth::Revoke { token_id, expires })), AnswerFormat::Done)
}

pub(super) fn join(context: &mut RequestContext<'_>) -> HandlerResult {
    let body = context.object()?;
    if !context.caller.encrypted {
        return Err(Response::error(
            ErrorCode::WrongState,
            "joining a lab needs a TLS connection to a master that was started with `mutirao up`",
        ));
    }
    Ok(RouteAction::Wait(PendingAction::Lab(body), AnswerFormat::Done))
}

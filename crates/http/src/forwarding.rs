//! Forwards cluster-wide HTTP requests from a worker to its master, since a worker knows only that master.
//!
//! The request is forwarded over HTTP with the caller's own token, which the master checks as usual. This works even if
//! the worker has no secret to check tokens with. The event loop decides whether the worker may act for the caller.

use std::net::IpAddr;
use std::time::Duration;

use mutirao_auth::Rights;
use mutirao_http_framing::Head;
use mutirao_wire::time::parse_duration;
use mutirao_wire::{Address, DEFAULT_CALL, MAX_CALL, ServiceName, Token};

use super::context::RequestContext;
use super::routes::HttpRoute;
use super::tokens::parse_authorization;
use super::{HttpCaller, NodeView, Response};

const CALL: &str = "/rpc/{service}/{method}";

/// The routes that a worker forwards.
const FORWARDED_ROUTES: [&str; 4] = [CALL, "/admin/broadcast", "/cache", "/cluster/nodes"];

/// A request for the master of this worker.
pub struct ForwardedRequest {
    pub master: Address,
    pub method: &'static str,
    /// The path and the query.
    pub target: String,
    /// The header fields to forward, each with its CR LF.
    pub fields: String,
    pub body: Vec<u8>,
    /// How long the master may wait for services.
    pub timeout: Duration,
    pub caller: IpAddr,
    /// Whether the caller lacks rights here because of its account.
    pub is_other_account: bool,
    /// Whether the caller has used TLS.
    pub is_encrypted: bool,
    /// The token that the caller presented, valid or not. It is not among the `fields`.
    pub token: Option<Token>,
    /// The fallback response, which redirects the caller to the master.
    pub redirect: Response,
}

/// The master to forward this route to, if the route is forwarded and a native master is connected.
fn master_for(route: &HttpRoute, view: NodeView<'_>) -> Option<Address> {
    view.node
        .native_master_link()
        .filter(|_| FORWARDED_ROUTES.contains(&route.path))
        .and_then(|_| view.node.master_address())
}

/// Whether only the master can check this request's token. If so, the request must be forwarded, and counts as
/// [`Rights::Anonymous`] here.
pub(super) fn needs_check_by_master(
    route: &HttpRoute,
    head: &Head<'_>,
    caller: &HttpCaller,
    view: NodeView<'_>,
) -> bool {
    view.authority.has_token
        && matches!(caller.basic_rights, Rights::Anonymous | Rights::Open)
        && head.field("authorization").is_some()
        && master_for(route, view).is_some()
}

/// Builds the request to forward to the master. `None` if this node serves the request itself.
pub(super) fn request(route: &HttpRoute, context: &RequestContext<'_>) -> Option<ForwardedRequest> {
    let RequestContext { view, caller, head, .. } = *context;
    let master = master_for(route, view)?;
    if route.path == CALL && caller.rights != Rights::Anonymous && can_serve_call(context) {
        return None;
    }
    let target = if head.query.is_empty() { head.path.to_owned() } else { format!("{}?{}", head.path, head.query) };
    // The token goes into a header again, and a decoded password may contain line breaks.
    let is_printable = |token: &Token| token.expose().bytes().all(|byte| byte.is_ascii_graphic());
    let token = |field| parse_authorization(field).filter(is_printable).unwrap_or_else(|| Token::new("invalid"));
    let timeout = context.parameter("timeout").and_then(|timeout| parse_duration(&timeout));
    Some(ForwardedRequest {
        redirect: context.redirect_to_master(&master, &target),
        master,
        method: route.method,
        target,
        fields: head
            .field("x-redirect-count")
            .map(|count| format!("x-redirect-count: {count}\r\n"))
            .unwrap_or_default(),
        body: context.body.to_vec(),
        timeout: timeout.unwrap_or(DEFAULT_CALL).min(MAX_CALL),
        caller: caller.ip,
        is_other_account: caller.rights == Rights::OtherAccount,
        is_encrypted: caller.encrypted,
        token: head.field("authorization").map(token),
    })
}

/// Whether this worker offers the requested method. Also true for an invalid method name, which the local handler
/// rejects.
fn can_serve_call(context: &RequestContext<'_>) -> bool {
    let Some(method) = ServiceName::new(context.argument(1)) else { return true };
    let service = context.argument(0);
    context.view.node.local_services().iter().any(|offer| offer.name.as_str() == service && offer.has(&method))
}

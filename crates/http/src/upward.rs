//! A worker knows only its master, so it passes requests about the whole cluster on to that one.
//!
//! The request goes there over HTTP with the caller's own token, and the master checks it as it would any other. That
//! also works on a worker that has no secret to check tokens. The event loop decides whether the worker may act for the
//! caller.

use std::net::IpAddr;
use std::time::Duration;

use mutirao_auth::Rights;
use mutirao_http_framing::Head;
use mutirao_wire::time::parse_duration;
use mutirao_wire::{Address, DEFAULT_CALL, MAX_CALL, ServiceName};

use super::context::Context;
use super::routes::Route;
use super::{Caller, Response, View};

const CALL: &str = "/rpc/{service}/{method}";

/// The routes that a worker passes on.
const PASSED_ON: [&str; 4] = [CALL, "/admin/broadcast", "/cache", "/cluster/nodes"];

/// A request for the master of this worker.
pub struct Upward {
    pub master: Address,
    pub method: &'static str,
    /// The path and the query.
    pub target: String,
    /// The fields that are passed on, each with its CR LF.
    pub fields: String,
    pub body: Vec<u8>,
    /// How long the master may wait for services.
    pub timeout: Duration,
    pub caller: IpAddr,
    /// Whether the caller has used TLS.
    pub is_encrypted: bool,
    /// Whether the caller has shown a token, which need not be valid.
    pub has_token: bool,
    /// The response that sends the caller to the master instead.
    pub redirect: Response,
}

/// The master to which requests on this route can be passed on now.
fn master_for(route: &Route, view: View<'_>) -> Option<Address> {
    view.node.native_master_link().filter(|_| PASSED_ON.contains(&route.path)).and_then(|_| view.node.master_address())
}

/// Whether only the master can check the token of this request. It must then be passed on, with [`Rights::Anonymous`].
pub(super) fn needs_check_by_master(route: &Route, head: &Head<'_>, caller: &Caller, view: View<'_>) -> bool {
    view.authority.has_token
        && matches!(caller.basic_rights, Rights::Anonymous | Rights::Open)
        && head.field("authorization").is_some()
        && master_for(route, view).is_some()
}

/// What to send to the master. `None` if this node serves the request itself.
pub(super) fn request(route: &Route, context: &Context<'_>) -> Option<Upward> {
    let Context { view, caller, head, .. } = *context;
    let master = master_for(route, view)?;
    if route.path == CALL && caller.rights != Rights::Anonymous && can_serve_call(context) {
        return None;
    }
    let target = if head.query.is_empty() { head.path.to_owned() } else { format!("{}?{}", head.path, head.query) };
    let passed = |name| head.field(name).map(|value| format!("{name}: {value}\r\n"));
    let timeout = context.parameter("timeout").and_then(|timeout| parse_duration(&timeout));
    Some(Upward {
        redirect: context.to_master(&master, &target),
        master,
        method: route.method,
        target,
        fields: ["authorization", "x-redirect-count"].into_iter().filter_map(passed).collect(),
        body: context.body.to_vec(),
        timeout: timeout.unwrap_or(DEFAULT_CALL).min(MAX_CALL),
        caller: caller.ip,
        is_encrypted: caller.encrypted,
        has_token: head.field("authorization").is_some(),
    })
}

/// Whether this worker offers the method in the path. The handler refuses invalid names.
fn can_serve_call(context: &Context<'_>) -> bool {
    let Some(method) = ServiceName::new(context.argument(1)) else { return true };
    let service = context.argument(0);
    context.view.node.local_services().iter().any(|offer| offer.name.as_str() == service && offer.has(&method))
}

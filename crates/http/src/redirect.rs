//! `GET /` and `GET /redirect`: send clients to the peer with the best score.

use mutirao_wire::{MAX_HOPS, Score};
use serde_json::json;

use super::Response;
use super::context::{HandlerResult, RequestContext, RequestTarget, respond};
use super::response::accepts;
use super::servers::{HttpEndpoint, other_endpoints, web_servers};
use super::status::percent;
use crate::dashboard;

/// The score and URL of the best peer that can accept clients. Servers registered for a named service are not
/// candidates.
fn best_peer(context: &RequestContext<'_>, mut peers: Vec<HttpEndpoint>) -> Option<(Score, String)> {
    // Do not send a remote caller to a loopback address. Masters' addresses have already been translated for the
    // caller, but a web server on loopback has no other known address.
    let is_remote = !context.caller.ip.to_canonical().is_loopback()
        && context.caller.ip.to_canonical() != context.caller.local.ip().to_canonical();
    let is_on_loopback = |url: &str| {
        url.rsplit('/').next().and_then(|at| at.parse().ok()).is_some_and(|at: mutirao_wire::Address| at.is_loopback())
    };
    peers.retain(|peer| !(is_remote && is_on_loopback(&peer.url)));
    let candidates = peers.into_iter().filter(|peer| peer.service.is_none() && !peer.saturated);
    candidates.filter_map(|peer| Some((peer.load?.1, peer.url))).min()
}

fn redirect(peer: &str, target: &str, hops: u32) -> HandlerResult {
    let response = Response::json(&json!({ "redirected_to": peer })).status(307);
    respond(
        response.with_header("Location", &format!("{peer}{target}")).with_header("X-Redirect-Count", &hops.to_string()),
    )
}

pub(super) fn to_best(context: &mut RequestContext<'_>) -> HandlerResult {
    match best_peer(context, other_endpoints(context)) {
        Some((_, peer)) => redirect(&peer, "/?hops=1", 1),
        None => {
            let message = "no other node can take clients";
            respond(Response::json(&json!({ "redirected_to": context.own_url(), "message": message })))
        }
    }
}

pub(super) fn home(context: &mut RequestContext<'_>) -> HandlerResult {
    let own = context.view.node.load();
    let hops = context.hops()?;
    let is_busy = own.hot || own.load.saturated;
    let node = context.view.node;
    let master = node.redirect_target(|address| context.url_of(address).is_some());
    let master = master.and_then(|(score, address)| Some((score, context.url_of(address)?)));
    let server = best_peer(context, web_servers(context)).filter(|(score, _)| node.should_redirect_to(*score));
    let better = master.into_iter().chain(server).min().map(|(_, url)| url);
    if accepts(context.head, "accept", "text/html") {
        return dashboard::page(context, better.as_deref());
    }
    match better.filter(|_| hops < MAX_HOPS) {
        Some(peer) => redirect(
            &peer,
            &RequestTarget::from_head(context.head).with_parameter("hops", &(hops + 1).to_string()),
            hops + 1,
        ),
        None => respond(Response::json(&json!({
            "message": "mutirão; /docs describes this API",
            "status": "running",
            "name": context.view.node.identity().name,
            "address": context.own_url(),
            "cpuLoad": percent(own.load.cpu),
            "busy": is_busy,
        }))),
    }
}

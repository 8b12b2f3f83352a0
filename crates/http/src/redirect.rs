//! `GET /` and `GET /redirect`: send clients to the peer with the best score.

use mutirao_wire::{MAX_HOPS, Score};
use serde_json::json;

use super::Response;
use super::context::{Context, Handled, Target, respond};
use super::response::accepts;
use super::servers::others;
use super::status::percent;
use crate::dashboard;

/// The score and URL of the best peer that can take clients. Servers of a named service serve something else.
fn best_peer(context: &Context<'_>) -> Option<(Score, String)> {
    let candidates = others(context).into_iter().filter(|peer| peer.service.is_none() && !peer.saturated);
    candidates.filter_map(|peer| Some((peer.load?.1, peer.url))).min()
}

fn redirect(peer: &str, target: &str, hops: u32) -> Handled {
    let response = Response::json(&json!({ "redirected_to": peer })).status(307);
    respond(response.with("Location", &format!("{peer}{target}")).with("X-Redirect-Count", &hops.to_string()))
}

pub(super) fn to_best(context: &mut Context<'_>) -> Handled {
    match best_peer(context) {
        Some((_, peer)) => redirect(&peer, "/?hops=1", 1),
        None => {
            let message = "no other node can take clients";
            respond(Response::json(&json!({ "redirected_to": context.own_url(), "message": message })))
        }
    }
}

pub(super) fn home(context: &mut Context<'_>) -> Handled {
    let own = context.view.node.load();
    let hops = context.hops()?;
    let is_busy = own.hot || own.load.saturated;
    let best = is_busy.then(|| best_peer(context)).flatten();
    let better = best.filter(|(score, _)| own.load.saturated || *score < own.score).map(|(_, peer)| peer);
    if accepts(context.head, "accept", "text/html") {
        return dashboard::page(context, better.as_deref());
    }
    match better.filter(|_| hops < MAX_HOPS) {
        Some(peer) => redirect(&peer, &Target::of(context.head).with("hops", &(hops + 1).to_string()), hops + 1),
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

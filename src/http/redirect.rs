//! `GET /` and `GET /redirect`: send clients to the peer with the best score.

use serde_json::json;

use super::Response;
use super::context::{Context, Handled, Target, respond};
use super::response::{HTML, accepts};
use super::servers::others;
use super::status::percent;
use crate::wire::{MAX_HOPS, Score};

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
    let (own, hops) = (context.view.node.load(), context.hops()?);
    let is_busy = own.hot || own.load.saturated;
    let best = is_busy.then(|| best_peer(context)).flatten();
    let better = best.filter(|(score, _)| own.load.saturated || *score < own.score).map(|(_, peer)| peer);
    if accepts(context.head, "accept", "text/html") {
        return respond(Response::new(HTML, page(context, better.as_deref()).into_bytes()));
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

/// The page for browsers. Somebody who opens a busy node wants to see that node, so it only links to a better one.
fn page(context: &Context<'_>, better: Option<&str>) -> String {
    let link = |url: &str| format!(r#"<a href="{0}/">{0}</a>"#, escape(url));
    let load = context.view.node.load().load;
    format!(
        include_str!("assets/home.html"),
        name = escape(&context.view.node.identity().name),
        busy = better.map(|peer| format!("This node is busy. {} has less to do.", link(peer))).unwrap_or_default(),
        cpu = percent(load.cpu),
        pending = load.pending,
        running = load.running,
        workers = load.workers,
        peers = others(context).iter().map(|peer| format!("<li>{}</li>", link(&peer.url))).collect::<String>(),
    )
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

//! Serves the static pages and assets embedded in the binary. Request paths never touch the file system.

use std::sync::OnceLock;

use super::context::{HandlerResult, RequestContext, respond};
use super::response::{HTML, JSON};
use super::{Response, openapi};

macro_rules! embed {
    ($($name:literal)+) => { &[$(($name, include_str!(concat!("assets/", $name)))),+] };
}

const ASSETS: &[(&str, &str)] = embed! {
    "icon.svg" "docs.css" "docs.js" "dashboard.css" "farms.css" "actions.js" "api.js" "dashboard.js" "dom.js"
    "events.js" "exposure.js" "farms.js" "favours.js" "format.js" "history.js" "jobs.js" "loans.js" "model.js" "queue.js"
    "selection.js" "shell.js" "stream.js" "proxy.css" "proxy.js"
    "attention.js" "guests.js" "circles.js" "gpus.js" "timeline-guests.js" "overview.css"
    "views.js" "views.css" "apps.js" "batches.js" "parts.js" "records.js" "schedules.js" "values.js"
    "files.js" "results.js" "results-data.js" "results-plot.js"
    "timeline.css" "timeline.js" "timeline-bars.js" "timeline-canvas.js" "timeline-feed.js"
};

pub(super) fn serve(context: &mut RequestContext<'_>) -> HandlerResult {
    respond(match context.head.path {
        "/openapi.json" => Response::new(JSON, openapi(context.view.authority.is_protected())),
        "/docs" | "/redoc" => Response::new(HTML, include_bytes!("assets/docs.html")),
        path => asset(path).unwrap_or_else(|| Response::refusal(404, "there is no such document")),
    })
}

/// The file at a path such as `/assets/icon.svg`.
pub fn asset(path: &str) -> Option<Response> {
    let name = path.strip_prefix("/assets/")?;
    let (_, text) = ASSETS.iter().find(|(known, _)| *known == name)?;
    let content_type = match name.rsplit('.').next() {
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    Some(Response::new(content_type, text.as_bytes()))
}

/// The dashboard, with `notice_html` at its top. The notice is not escaped, and may be empty.
pub(crate) fn dashboard(notice_html: &str) -> Response {
    Response::new(HTML, include_str!("assets/dashboard.html").replace("{notice}", notice_html).into_bytes())
}

/// The page of a proxy. It loads its assets from `/proxy/assets/`.
pub fn proxy_page() -> Response {
    Response::new(HTML, include_bytes!("assets/proxy.html"))
}

/// The OpenAPI document, built on first use. One process may run both open and protected nodes.
fn openapi(protected: bool) -> &'static [u8] {
    static TEXTS: [OnceLock<String>; 2] = [const { OnceLock::new() }; 2];
    TEXTS[usize::from(protected)].get_or_init(|| format!("{}\n", openapi::document(protected))).as_bytes()
}

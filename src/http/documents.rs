//! Documents that are built into the program. No path ever reaches the file system.

use std::sync::OnceLock;

use super::context::{Context, Handled, respond};
use super::response::{HTML, JSON};
use super::{Response, openapi};

pub(super) fn serve(context: &mut Context<'_>) -> Handled {
    respond(match context.head.path {
        "/openapi.json" => Response::new(JSON, openapi(context.view.authority.is_protected())),
        "/docs" | "/redoc" => Response::new(HTML, include_bytes!("assets/docs.html")),
        "/assets/docs.css" => Response::new("text/css; charset=utf-8", include_bytes!("assets/docs.css")),
        "/assets/docs.js" => Response::new("text/javascript; charset=utf-8", include_bytes!("assets/docs.js")),
        "/assets/icon.svg" => Response::new("image/svg+xml", include_bytes!("assets/icon.svg")),
        _ => Response::refusal(404, "there is no such document"),
    })
}

/// The OpenAPI document, built on first use. One process may run both open and protected nodes.
fn openapi(protected: bool) -> &'static [u8] {
    static TEXTS: [OnceLock<String>; 2] = [const { OnceLock::new() }; 2];
    TEXTS[usize::from(protected)].get_or_init(|| format!("{}\n", openapi::document(protected))).as_bytes()
}

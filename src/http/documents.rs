//! Documents that are built into the program. No path ever reaches the file system.

use super::Response;
use super::context::{Context, Handled, respond};

pub(super) fn serve(context: &mut Context<'_>) -> Handled {
    respond(match context.head.path {
        "/assets/icon.svg" => Response::new("image/svg+xml", include_bytes!("assets/icon.svg")),
        _ => Response::refusal(404, "there is no such document"),
    })
}

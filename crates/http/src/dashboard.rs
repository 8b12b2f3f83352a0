//! The dashboard's routes. A worker has no view of the cluster, so it redirects to its master.

use mutirao_auth::Rights;
use mutirao_wire::{ErrorCode, Role};

use super::answers::AnswerFormat;
use super::context::{HandlerResult, RequestContext, RouteAction, respond};
use super::{PendingAction, Response, documents, refuse_dashboard};

/// Serves the dashboard page. `better` is the URL of a less busy node, if there is one. The page links to it rather
/// than redirecting, because the user asked to see this node.
pub(super) fn page(context: &RequestContext<'_>, better: Option<&str>) -> HandlerResult {
    require_master(context)?;
    // A browser sends a password to all paths only if this page has asked for it.
    if context.caller.rights == Rights::OtherAccount && context.view.node.has_commands() {
        return Err(refuse_dashboard(context.view));
    }
    // No escaping is needed, because addresses cannot contain HTML special characters.
    let notice = better.map(|url| format!(r#"This node is busy. <a href="{url}/">{url}</a> has less to do."#));
    respond(documents::dashboard(&notice.unwrap_or_default()))
}

pub(super) fn state(context: &mut RequestContext<'_>) -> HandlerResult {
    require_master(context).map(|()| RouteAction::Wait(PendingAction::Dashboard { streams: false }, AnswerFormat::Line))
}

pub(super) fn stream(context: &mut RequestContext<'_>) -> HandlerResult {
    require_master(context).map(|()| RouteAction::Wait(PendingAction::Dashboard { streams: true }, AnswerFormat::Line))
}

pub(super) fn presence(_: &mut RequestContext<'_>) -> HandlerResult {
    Ok(RouteAction::Wait(PendingAction::Presence, AnswerFormat::Line))
}

fn require_master(context: &RequestContext<'_>) -> Result<(), Response> {
    if context.view.node.config().role == Role::Master {
        return Ok(());
    }
    let no_master = || {
        Response::error(
            ErrorCode::NotAMaster,
            "this worker is not connected to a master, so it cannot show the cluster",
        )
    };
    Err(context.redirect_to_master(&context.view.node.master_address().ok_or_else(no_master)?, context.head.path))
}

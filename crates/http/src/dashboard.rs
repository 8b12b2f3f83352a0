//! The routes of the dashboard. A worker knows only its master, so it sends viewers there.

use mutirao_wire::{ErrorCode, Role};

use super::answers::Form;
use super::context::{Action, Context, Handled, respond};
use super::{Need, Response, documents};

/// The page. Somebody who opens a busy node wants to see that node, so it only links to the `better` one.
pub(super) fn page(context: &Context<'_>, better: Option<&str>) -> Handled {
    on_master(context)?;
    // Addresses have no characters that mean something in HTML.
    let notice = better.map(|url| format!(r#"This node is busy. <a href="{url}/">{url}</a> has less to do."#));
    respond(documents::dashboard(&notice.unwrap_or_default()))
}

pub(super) fn state(context: &mut Context<'_>) -> Handled {
    on_master(context).map(|()| Action::Wait(Need::Board { streams: false }, Form::Line))
}

pub(super) fn stream(context: &mut Context<'_>) -> Handled {
    on_master(context).map(|()| Action::Wait(Need::Board { streams: true }, Form::Line))
}

pub(super) fn attendance(_: &mut Context<'_>) -> Handled {
    Ok(Action::Wait(Need::Attendance, Form::Line))
}

fn on_master(context: &Context<'_>) -> Result<(), Response> {
    if context.view.node.config().role == Role::Master {
        return Ok(());
    }
    let alone = || Response::error(ErrorCode::NotAMaster, "this worker has no master now, so it knows no cluster");
    Err(context.to_master(&context.view.node.master_address().ok_or_else(alone)?, context.head.path))
}

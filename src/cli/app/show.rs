//! `mutirao app ls`: fetches the state of apps and formats it as a table.

use mutirao_client::ask::AskError;
use mutirao_client::connection::Connection;
use mutirao_client::question::{CONSENSUS_TIMEOUT, WithLines, all_pages};
use mutirao_os::PROGRAM;
use mutirao_wire::apps::{AppView, AppsAnswer, AppsQuery, InstanceState, InstanceView};
use mutirao_wire::text::printable;
use mutirao_wire::time::age_text;
use mutirao_wire::{AppName, Body};

use crate::cli::output::command_output::OutputStyle;
use crate::cli::output::table::{TableColumns, grid};

/// Fetches the named app, or all apps.
pub(super) fn fetch_apps(master: &mut Connection, name: Option<&AppName>) -> Result<WithLines<Vec<AppView>>, AskError> {
    let page = |after| Body::Apps(Box::new(AppsQuery { name: name.cloned(), after }));
    let (lines, pages) = all_pages::<AppsAnswer>(master, CONSENSUS_TIMEOUT, page)?;
    Ok((lines, pages.into_iter().flat_map(|page| page.services).collect()))
}

/// A one-line summary of an app's state.
pub(super) fn summary(AppView { name, copies, revision, updating, note, instances, .. }: &AppView) -> String {
    let counts = |it: &&InstanceView| it.report.state == InstanceState::Ready && it.revision == *revision;
    let mut text = match (instances.iter().filter(counts).count(), copies) {
        (ready @ 1.., 0) => format!("{name}: {ready} still ready, 0 requested, revision {revision}"),
        (ready, _) => format!("{name}: {ready} of {copies} ready, revision {revision}"),
    };
    text.extend(updating.then_some(", updating"));
    if let stopping @ 1.. = instances.iter().filter(|it| it.report.state == InstanceState::Stopping).count() {
        text += &format!(", {stopping} stopping");
    }
    text.extend(note.iter().map(|note| format!("; {}", printable(note))));
    text
}

const INSTANCES: TableColumns = TableColumns {
    titles: &["INSTANCE", "REV", "STATE", "FOR", "WORKER", "ADDRESS", "RESTARTS"],
    numbers: &[1, 3, 6],
    droppable: &[3, 1],
    coloured: None,
};

/// Formats the app summaries, a table of all instances, and then each instance's status reason, which would not fit in
/// a column.
pub(super) fn table(apps: &[AppView], style: OutputStyle) -> String {
    if apps.is_empty() {
        return format!("no apps; to start one, run `{PROGRAM} app run`. To list jobs, run `{PROGRAM} job ls`");
    }
    let mut rows = Vec::new();
    let mut reasons = Vec::new();
    for app in apps {
        reasons.extend(app.warning.iter().map(|text| format!("{}: warning: {}", app.name, printable(text))));
        for InstanceView { index, revision, worker, report, .. } in &app.instances {
            let name = format!("{}.{index}", app.name);
            let cell = |text: Option<String>| text.unwrap_or("-".into());
            let when = if report.state == InstanceState::Ready && report.restarts > 0 { "last failure: " } else { "" };
            reasons.extend(report.reason.iter().map(|reason| format!("{name}: {when}{}", printable(reason))));
            let is_timed =
                matches!(report.state, InstanceState::Starting | InstanceState::Ready | InstanceState::Backoff);
            rows.push([
                name,
                revision.to_string(),
                report.state.as_str().to_owned(),
                cell(is_timed.then(|| age_text(report.age))),
                cell(worker.as_deref().map(printable)),
                cell(report.address.as_ref().map(ToString::to_string)),
                report.restarts.to_string(),
            ]);
        }
    }
    let table = if rows.is_empty() { Vec::new() } else { grid(&INSTANCES, &rows, style.viewport()) };
    let parts = [apps.iter().map(summary).collect(), table, reasons];
    parts.iter().filter(|lines| !lines.is_empty()).map(|lines| lines.join("\n")).collect::<Vec<_>>().join("\n\n")
}

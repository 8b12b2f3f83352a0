//! `mutirao why` for an app: its state, what is wrong and how to fix it, its recent incidents, and its last output
//! lines.

use std::time::Duration;

use mutirao_client::ask::AskError;
use mutirao_client::connection::Connection;
use mutirao_client::question::{WithLines, question};
use mutirao_os::PROGRAM;
use mutirao_wire::apps::{InstanceState, InstanceView};
use mutirao_wire::cause::Cause;
use mutirao_wire::text::one_line;
use mutirao_wire::time::age_text;
use mutirao_wire::{AppName, Body, HistoryAnswer, HistoryKind, HistoryQuery};

use super::logs::{AppLogReader, select};
use super::show::{fetch_apps, summary};

/// The maximum number of incidents to show, and of output lines from a failing instance.
const MAX_INCIDENTS: u32 = 10;
const LAST_LINES: usize = 10;

/// An instance that has been ready for this time no longer counts as failing.
const RECOVERY_TIME: Duration = Duration::from_secs(10);

/// Explains an app's state. Returns `None` if no app of this name exists or was stopped recently.
pub(crate) fn explain(master: &mut Connection, name: &AppName) -> Result<Option<WithLines<Vec<String>>>, AskError> {
    let (mut answers, found) = fetch_apps(master, Some(name))?;
    // Ignore errors, because a token may be allowed to list apps but not to read their output.
    let printed = AppLogReader::new(name).fetch_all(master, Duration::ZERO).ok().map(|(lines, _)| lines);
    let query = HistoryQuery { service: Some(name.clone()), limit: Some(MAX_INCIDENTS), ..HistoryQuery::default() };
    let mut lines = match (found.first(), &printed) {
        (Some(app), _) => vec![summary(app)],
        (None, Some(_)) => {
            vec![format!("{name} was stopped; `{PROGRAM} app logs {name}` shows what is left of its output")]
        }
        (None, None) => return Ok(None),
    };
    lines.extend(found.iter().flat_map(|app| &app.warning).map(|text| format!("Warning: {}.", one_line(text))));
    let instances = found.first().map_or(&[][..], |app| &app.instances);
    lines.extend(instances.iter().filter_map(|instance| describe_problem(name, instance)).map(|text| one_line(&text)));
    // Allow extra time, because the master waits up to two seconds for its peers.
    if let Ok((history_lines, past)) =
        question::<HistoryAnswer>(master, Body::History(Box::new(query)), Duration::from_secs(2))
    {
        answers.extend(history_lines);
        let incidents = past.entries.iter().filter(|entry| entry.kind != HistoryKind::Job);
        lines.extend(incidents.map(|entry| format!("{} ago: {}", age_text(entry.age), one_line(&entry.detail))));
        let unreached = past.unreached.iter().map(|master| one_line(&master.name));
        lines.extend(unreached.map(|master| format!("The history of {master} could not be searched.")));
    }
    let is_failing = |InstanceView { report, .. }: &&InstanceView| {
        report.failures > 0 && (report.state != InstanceState::Ready || report.age < RECOVERY_TIME)
    };
    if let Some((instance, printed)) = instances.iter().find(is_failing).zip(printed) {
        lines.push(format!("The last lines of {name}.{}:", instance.index));
        let last = select(printed, Some(instance.index), Some(LAST_LINES)).join("\n");
        lines.extend(last.lines().map(|line| format!("  {line}")));
    }
    Ok(Some((answers, lines)))
}

/// Describes an instance's problem and its remedy. `None` if there is no problem.
fn describe_problem(name: &AppName, InstanceView { index, worker, report, .. }: &InstanceView) -> Option<String> {
    let worker = worker.as_deref().unwrap_or("no worker");
    let reason = report.reason.as_deref();
    let why = reason.map(|reason| format!(": {reason}")).unwrap_or_default();
    let times = |count: u32| if count == 1 { "once".to_owned() } else { format!("{count} times") };
    let remedy = match report.cause.unwrap_or_default() {
        Cause::CannotStart => "Check that its program and its directory exist on that worker",
        Cause::Unhealthy => "Check that it listens on $PORT and answers its health check, or raise --start-within",
        Cause::Detached => "Run the program in the foreground, not as a daemon",
        Cause::NoScript => "Send that file with --input",
        Cause::OutOfMemory => "Raise --memory",
        _ => "Find the cause in its output",
    };
    let text = match report.state {
        InstanceState::Pending if reason.is_none() => "is about to get a worker.".to_owned(),
        InstanceState::Pending => format!("has no worker{why}. Start a worker with --allow-exec that can run it."),
        InstanceState::Unknown => {
            format!("is on {worker}, which is not responding{why}. Check that worker and its network.")
        }
        InstanceState::Stopping | InstanceState::Stopped => format!("is stopping on {worker}."),
        InstanceState::Ready if report.restarts > 0 => {
            format!("is ready on {worker} again, after failing {}{why}.", times(report.restarts))
        }
        InstanceState::Ready => format!("is ready on {worker}, but {}.", reason?),
        _ if report.failures > 0 => format!(
            "has failed {} in a row on {worker}{why}. {remedy}; `{PROGRAM} app run {name} --update` restarts it.",
            times(report.failures)
        ),
        _ => format!("has been starting on {worker} for {}{why}.", age_text(report.age)),
    };
    Some(format!("{name}.{index} {text}"))
}

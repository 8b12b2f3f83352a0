//! `mutirao lock ls`, `schedule ls` and `schedule reset`. Locks and schedules are both named leases in the consensus
//! group.

use std::time::Duration;

use clap::Args;
use jiff::tz::TimeZone;
use mutirao_cli_support::CliResult;
use mutirao_cli_support::option_types::DurationArg;
use mutirao_client::Client;
use mutirao_client::ask::{AskError, RequestChannel};
use mutirao_client::question::{CONSENSUS_TIMEOUT, WithLines, all_pages, question};
use mutirao_group::is_reserved;
use mutirao_os::PROGRAM;
use mutirao_wire::text::printable;
use mutirao_wire::{Body, DEFAULT_LEASE_TTL, Lease, LeaseAction, LeaseRequest, LeasesAnswer};
use serde_json::json;

use super::schedules::{self, ScheduleStatuses};
use crate::cli::node::view::unix_now;
use crate::cli::node_args::{NodeArgs, RequestArgs};
use crate::cli::output::command_output::{CommandOutput, OutputStyle};
use crate::cli::output::table::{self, TableColumns};

/// Options of `mutirao lock ls` and `mutirao schedule ls`.
#[derive(Args, Debug)]
pub(crate) struct LeaseListArgs {
    /// Read this node's own copy, which may be out of date, without consulting the others
    #[arg(long)]
    local: bool,

    /// List locks and schedules together
    #[arg(long)]
    all: bool,

    #[command(flatten)]
    node: NodeArgs,

    /// Print the JSON responses, with SCHEDULE, NEXT_RUN and LAST_RUN added to each schedule
    #[arg(long)]
    json: bool,
}

/// Options of `mutirao schedule reset`.
#[derive(Args, Debug)]
pub(crate) struct ResetArgs {
    /// Name of the schedule
    name: String,

    #[command(flatten)]
    request: RequestArgs,
}

/// What a named lease is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaseKind {
    Lock,
    Schedule,
}

/// Resets a schedule, and prints what has changed.
pub(crate) fn run_reset(args: &ResetArgs) -> u8 {
    let shown = |text: String| args.request.style().text_or_json(&text, &json!({"NAME": args.name, "DETAIL": text}));
    reset(&mut args.request.to.open(), &args.name, unix_now() as u64).map_or_else(CommandOutput::error, shown).print()
}

/// Prints the leases of this kind.
pub(crate) fn list(args: &LeaseListArgs, kind: LeaseKind) -> u8 {
    let to = args.node.to();
    let local = args.local;
    let style = OutputStyle::for_stdout(args.json);
    let mut connection = to.open();
    let mut schedules = ScheduleStatuses::new();
    let mut outcome = leases(&mut connection, local);
    if let Ok((lines, leases)) = &mut outcome {
        match schedules::read(&mut Client::from_connection(connection), leases) {
            Ok(found) => schedules = found,
            Err(error) => eprintln!("warning: schedules and results are not shown: {error}"),
        }
        for line in lines.iter_mut() {
            *line = schedules::add_to(line, &schedules);
        }
        let count = leases.len();
        let is_schedule = |lease: &Lease| lease.tick > 0 || schedules.contains_key(&lease.name);
        // Hide the internal leases of app instances, which `mutirao app ls` shows instead.
        leases.retain(|lease| {
            !is_reserved(&lease.name) && (args.all || is_schedule(lease) == (kind == LeaseKind::Schedule))
        });
        if leases.len() < count {
            for line in lines.iter_mut() {
                *line = filter_page(line, leases);
            }
        }
        schedules.retain(|name, _| leases.iter().any(|lease| lease.name == *name));
    }
    let text = |leases: Vec<Lease>| match kind {
        _ if !leases.is_empty() || args.all => listing(&leases, &schedules, style),
        LeaseKind::Lock => format!("no locks are held. To take one, run `{PROGRAM} lock run NAME -- COMMAND`"),
        LeaseKind::Schedule => {
            format!("no schedules exist. To start one, run `{PROGRAM} schedule run NAME --every 1h -- COMMAND`")
        }
    };
    CommandOutput::answer(outcome, style, text).print()
}

/// Filters a JSON response page down to the leases in `kept`.
fn filter_page(line: &str, kept: &[Lease]) -> String {
    let mut page: serde_json::Value = serde_json::from_str(line).unwrap_or_default();
    if let Some(leases) = page.get_mut("LEASES").and_then(serde_json::Value::as_array_mut) {
        leases.retain(|lease| kept.iter().any(|kept| lease["NAME"] == kept.name));
    }
    page.to_string()
}

/// Resets a schedule whose last recorded run (its tick) is in the future, by setting the tick to `unix`, the current
/// time in seconds since 1970.
fn reset(connection: &mut dyn RequestChannel, name: &str, unix: u64) -> CliResult<String> {
    let (_, leases) = leases(connection, false)?;
    let lease = leases.into_iter().find(|lease| lease.name == name);
    let shown = printable(name);
    let lease = lease.ok_or_else(|| format!("there is no schedule `{shown}`; `{PROGRAM} schedule ls` lists them"))?;
    if lease.tick <= unix {
        return Ok(format!("nothing to reset: no run of `{shown}` is recorded with a future time"));
    }
    let mut send = |action| {
        let request = LeaseRequest { name: name.to_owned(), action };
        question(connection, Body::Lease(Box::new(request)), CONSENSUS_TIMEOUT)
            .map(|(_, lease): WithLines<Lease>| lease)
    };
    // Only the lease holder can change the time of the last run (the tick). If there is a holder, use its name and
    // fencing token; it sees the change at its next renewal. Otherwise acquire a short lease.
    let (holder, fence, is_ours) = match lease.holder {
        Some(holder) => (holder, lease.fence, false),
        None => {
            let holder = format!("reset-{}", uuid::Uuid::new_v4().simple());
            let acquire = LeaseAction::Acquire { holder: holder.clone(), ttl: DEFAULT_LEASE_TTL, wait: Duration::ZERO };
            (holder, send(acquire)?.fence, true)
        }
    };
    let done = send(LeaseAction::Tick { holder: holder.clone(), fence, tick: unix, back: true });
    if is_ours {
        send(LeaseAction::Release { holder, fence })?;
    }
    done?;
    let ahead = DurationArg(Duration::from_secs(lease.tick - unix));
    Ok(format!("reset `{shown}`: dropped a run that was dated {ahead} in the future; the schedule resumes"))
}

/// Requests all pages of the list of leases.
pub(crate) fn leases(connection: &mut dyn RequestChannel, local: bool) -> Result<WithLines<Vec<Lease>>, AskError> {
    let page = |after| Body::LeaseQuestion { local, after };
    let (lines, pages) = all_pages::<LeasesAnswer>(connection, CONSENSUS_TIMEOUT, page)?;
    Ok((lines, pages.into_iter().flat_map(|page| page.leases).collect()))
}

const LEASES: TableColumns = TableColumns {
    titles: &["NAME", "HOLDER", "FENCE", "TTL", "TICK"],
    numbers: &[2, 3, 4],
    droppable: &[3, 4],
    coloured: None,
};

const SCHEDULES: TableColumns = TableColumns {
    titles: &["NAME", "HOLDER", "FENCE", "TTL", "TICK", "SCHEDULE", "NEXT RUN", "LAST RUN", "RESULT", "OWNER"],
    droppable: &[3, 4, 2, 5, 1],
    ..LEASES
};

fn listing(leases: &[Lease], schedules: &ScheduleStatuses, style: OutputStyle) -> String {
    if leases.is_empty() {
        return format!("no locks are held. To take one, run `{PROGRAM} lock run NAME -- COMMAND`");
    }
    let zone = TimeZone::try_system().unwrap_or(TimeZone::UTC);
    let cells = |lease: &Lease| schedules.get(&lease.name).map(|it| it.cells(&zone)).unwrap_or_default();
    let owner = |lease: &Lease| schedules.get(&lease.name).and_then(|it| it.owner.clone()).unwrap_or_default();
    let rows: Vec<_> = leases.iter().map(|lease| [&row(lease)[..], &cells(lease), &[owner(lease)]].concat()).collect();
    let columns = if schedules.is_empty() { &LEASES } else { &SCHEDULES };
    let has_owners = schedules.values().any(|it| it.owner.is_some());
    table::grid_with_optional(columns, &[("OWNER", has_owners)], &rows, style.viewport()).join("\n")
}

fn row(lease: &Lease) -> [String; 5] {
    let tick = if lease.tick == 0 { String::new() } else { lease.tick.to_string() };
    let holder = lease.holder.clone().unwrap_or_else(|| "(free)".to_owned());
    [lease.name.clone(), holder, lease.fence.to_string(), DurationArg(lease.ttl).to_string(), tick]
}

#[cfg(test)]
mod tests {
    use mutirao_testing::scripted::{ScriptStep, ScriptedNode};

    use super::*;

    fn lease(name: &str, holder: Option<&str>, tick: u64) -> Lease {
        let holder = holder.map(str::to_owned);
        Lease { name: name.to_owned(), holder, fence: 7, ttl: Duration::from_millis(1500), tick }
    }

    fn page(names: &[&str], more: bool) -> ScriptStep {
        let leases = names.iter().map(|name| lease(name, None, 0)).collect();
        ScriptStep::Answer(Body::LeasesAnswer(Box::new(LeasesAnswer { index: 9, local: false, leases, more })))
    }

    #[test]
    fn all_pages_are_fetched_and_a_paging_loop_is_broken() {
        let mut script = ScriptedNode::new("a:1", [page(&["a", "b"], true), page(&["c"], false)]);
        assert_eq!(leases(&mut script, true).unwrap().1.len(), 3);
        assert_eq!(script.requests()[1], Body::LeaseQuestion { local: true, after: Some("b".to_owned()) });
        let mut script = ScriptedNode::new("a:1", (0..9).map(|_| page(&["a"], true)));
        leases(&mut script, false).unwrap();
        assert_eq!(script.requests().len(), 2);
        let mut script = ScriptedNode::new("a:1", [page(&[], true)]);
        assert_eq!(leases(&mut script, false).unwrap().1.len(), 0);
    }

    #[test]
    fn a_schedule_is_reset_under_the_current_lease_or_a_short_new_one() {
        let found = |holder, tick| {
            let leases = vec![lease("report", holder, tick)];
            ScriptStep::Answer(Body::LeasesAnswer(Box::new(LeasesAnswer {
                index: 9,
                local: false,
                leases,
                more: false,
            })))
        };
        let done = || ScriptStep::Answer(Body::LeaseAnswer(Box::new(lease("report", None, 0))));
        let asked = |script: &ScriptedNode| -> Vec<String> {
            let sent = script.requests().into_iter().filter_map(|body| match body {
                Body::Lease(request) => Some(request.action),
                _ => None,
            });
            sent.map(|action| match action {
                LeaseAction::Tick { holder, fence: 7, tick: 100, back: true } if holder == "me" => "BACK".to_owned(),
                action => action.word().to_owned(),
            })
            .collect()
        };
        let mut held = ScriptedNode::new("a:1", [found(Some("me"), 3700), done()]);
        let message = reset(&mut held, "report", 100).unwrap();
        assert!(message.contains("3600 s in the future"), "{message}");
        assert_eq!(asked(&held), ["BACK"]);
        let mut free = ScriptedNode::new("a:1", [found(None, 3700), done(), done(), done()]);
        reset(&mut free, "report", 100).unwrap();
        assert_eq!(asked(&free), ["ACQUIRE", "TICK", "RELEASE"]);
        let mut well = ScriptedNode::new("a:1", [found(None, 100)]);
        assert!(reset(&mut well, "report", 100).unwrap().contains("no run"));
        assert!(asked(&well).is_empty());
        let mut none = ScriptedNode::new("a:1", [found(None, 3700)]);
        assert!(reset(&mut none, "reprot", 100).unwrap_err().message().contains("no schedule `reprot`"));
    }

    #[test]
    fn the_listing_shows_each_lease_and_its_holder() {
        let style = OutputStyle { json: false, terminal: false, colour: false };
        let text =
            listing(&[lease("backup", Some("me"), 0), lease("report", None, 60)], &ScheduleStatuses::new(), style);
        let lines: Vec<String> =
            text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        assert_eq!(lines, ["NAME HOLDER FENCE TTL TICK", "backup me 7 1.5 s", "report (free) 7 1.5 s 60"]);
        assert!(listing(&[], &ScheduleStatuses::new(), style).contains("no locks"));
    }
}

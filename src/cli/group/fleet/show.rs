//! `node ps` and `node logs`.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Write};
use std::thread::sleep;
use std::time::Duration;

use clap::Args;
use mutirao_api::ask::AskError;
use mutirao_api::connection::Connection;
use mutirao_api::question::{AGREEMENT, Told, all_pages, question};
use mutirao_wire::fleet::{FleetAnswer, FleetLines, FleetLogs, FleetQuery, InstanceState, InstanceView, ServiceView};
use mutirao_wire::text::printable;
use mutirao_wire::time::age_text;
use mutirao_wire::{Body, ServiceName, literal};

use super::settings::parse_name;
use crate::cli::exit;
use crate::cli::node_args::ToArgs;
use crate::cli::output::command_output::{Form, unwritten};
use crate::cli::output::table::{Columns, grid};

#[derive(Args, Debug)]
pub(crate) struct LogsArgs {
    /// Name of the service
    #[arg(value_parser = parse_name)]
    name: ServiceName,

    /// Go on printing new lines until Ctrl-C
    #[arg(long, short)]
    follow: bool,

    /// Only the instance with this index
    #[arg(long, value_name = "INDEX")]
    index: Option<u32>,

    /// Begin with the last lines only
    #[arg(long, value_name = "COUNT")]
    tail: Option<usize>,

    #[command(flatten)]
    to: ToArgs,
}

/// Asks for one service, or for all.
pub(super) fn services(
    master: &mut Connection,
    name: Option<&ServiceName>,
) -> Result<Told<Vec<ServiceView>>, AskError> {
    let page = |after| Body::Fleet(Box::new(literal!(FleetQuery { name: name.cloned(), after })));
    let (lines, pages) = all_pages::<FleetAnswer>(master, AGREEMENT, page)?;
    Ok((lines, pages.into_iter().flat_map(|page| page.services).collect()))
}

/// One line about a service.
pub(super) fn summary(ServiceView { name, copies, revision, updating, note, instances, .. }: &ServiceView) -> String {
    let counts = |it: &&InstanceView| it.report.state == InstanceState::Ready && it.revision == *revision;
    let mut text =
        format!("{name}: {} of {copies} ready, revision {revision}", instances.iter().filter(counts).count());
    text.extend(updating.then_some(", updating"));
    if let stopping @ 1.. = instances.iter().filter(|it| it.report.state == InstanceState::Stopping).count() {
        text += &format!(", {stopping} stopping");
    }
    text.extend(note.iter().map(|note| format!("; {}", printable(note))));
    text
}

const INSTANCES: Columns = Columns {
    titles: &["INSTANCE", "REV", "STATE", "FOR", "WORKER", "ADDRESS", "RESTARTS"],
    numbers: &[1, 3, 6],
    dispensable: &[3, 1],
    coloured: None,
};

/// The summaries, the table of all instances, and their reasons, which are too long for a column.
pub(super) fn table(services: &[ServiceView], form: Form) -> String {
    if services.is_empty() {
        return "no services; `node run` starts one".to_owned();
    }
    let (mut rows, mut reasons) = (Vec::new(), Vec::new());
    for service in services {
        for InstanceView { index, revision, worker, report, .. } in &service.instances {
            let (name, cell) = (format!("{}.{index}", service.name), |text: Option<String>| text.unwrap_or("-".into()));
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
    let table = if rows.is_empty() { Vec::new() } else { grid(&INSTANCES, &rows, form.room()) };
    let parts = [services.iter().map(summary).collect(), table, reasons];
    parts.iter().filter(|lines| !lines.is_empty()).map(|lines| lines.join("\n")).collect::<Vec<_>>().join("\n\n")
}

pub(super) fn logs(args: &LogsArgs) -> Result<u8, AskError> {
    let mut master = args.to.open();
    let mut query = literal!(FleetLogs { name: args.name.clone(), term: 0, through: 0 });
    // A new leader repeats lines. This is the last one of each worker.
    let mut seen = BTreeMap::<u64, u64>::new();
    let (mut waiting, mut tail, mut is_failing, mut rounds) = (VecDeque::new(), args.tail, false, 0_u64);
    loop {
        let answer = match question::<FleetLines>(&mut master, Body::FleetLogs(Box::new(query.clone())), AGREEMENT) {
            Ok((_, answer)) => answer,
            Err(error) if error.retry() && args.follow && rounds > 0 => {
                if !std::mem::replace(&mut is_failing, true) {
                    eprintln!("warning: {error}; trying again");
                }
                master.hang_up();
                sleep(Duration::from_millis(500));
                continue;
            }
            Err(error) => return Err(error),
        };
        (query.term, query.through, is_failing, rounds) = (answer.term, answer.through, false, rounds + 1);
        for line in answer.lines {
            let last = seen.entry(line.session).or_default();
            if line.seq > *last && args.index.is_none_or(|index| index == line.index) {
                waiting.push_back(format!("{}.{} | {}", line.name, line.index, printable(&line.text)));
            }
            *last = line.seq.max(*last);
        }
        // The whole log has fewer pages, but a service may print faster than they are read.
        if answer.more && rounds < 16 {
            continue;
        }
        let skipped = tail.take().map_or(0, |tail| waiting.len().saturating_sub(tail));
        if let Err(error) = waiting.drain(..).skip(skipped).try_for_each(|line| writeln!(io::stdout(), "{line}")) {
            return Ok(unwritten(&error, exit::OK));
        }
        if !args.follow {
            return Ok(exit::OK);
        }
        if !answer.more {
            sleep(Duration::from_millis(200));
        }
    }
}

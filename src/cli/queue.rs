//! `mutirao queue`: shows how the queues share the workers, and sets their weights and limits.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{ArgGroup, Args};
use mutirao_batch::fields::parse_name;
use mutirao_cli_support::CliResult;
use mutirao_cli_support::option_types::whole_number;
use mutirao_client::Client;
use mutirao_client::ask::{AskError, RequestChannel};
use mutirao_client::failover::is_standby;
use mutirao_client::gather::matching;
use mutirao_client::question::{WithLines, all_pages};
use mutirao_os::PROGRAM;
use mutirao_wire::{
    Body, JobStatus, NamesQuery, QueueView, QueuesAnswer, RecordsQuery, SHARE_PREFIX, ServiceName, Share,
};
use serde_json::json;

use super::batch::grouped;
use crate::cli::all_masters::{MasterAnswer, MasterScopeArgs, ReportUnreachable, lines};
use crate::cli::node_args::{RequestArgs, ToArgs};
use crate::cli::output::command_output::{CommandOutput, OutputStyle};
use crate::cli::output::table::{TableColumns, grid};

/// Options of `mutirao queue ls`.
#[derive(Args, Debug)]
pub(crate) struct QueueArgs {
    /// A queue, or a batch that was submitted without --queue [default: all that are in use]
    #[arg(value_parser = parse_name)]
    name: Option<ServiceName>,

    #[command(flatten)]
    request: RequestArgs,

    #[command(flatten)]
    scope: MasterScopeArgs,
}

/// Options of `mutirao queue set`.
#[derive(Args, Debug)]
#[command(group = ArgGroup::new("change").args(["weight", "limit"]).multiple(true).required(true))]
pub(crate) struct QueueSetArgs {
    /// A queue, or a batch that was submitted without --queue
    #[arg(value_parser = parse_name)]
    name: ServiceName,

    /// The queue's share of the workers; relative to other queues with waiting jobs, initially 1
    #[arg(long, value_name = "1-100", value_parser = whole_number::<u8>(1..=100))]
    weight: Option<u8>,

    /// Maximum running jobs per master; 0 pauses the queue, none removes the limit
    #[arg(long, value_name = "COUNT", value_parser = parse_limit)]
    limit: Option<QueueLimitArg>,

    #[command(flatten)]
    request: RequestArgs,

    #[command(flatten)]
    scope: MasterScopeArgs,
}

#[derive(Clone, Copy, Debug)]
struct QueueLimitArg(Option<u32>);

fn parse_limit(text: &str) -> Result<QueueLimitArg, &'static str> {
    (text != "none")
        .then(|| text.parse())
        .transpose()
        .map(QueueLimitArg)
        .map_err(|_| "expected a number of jobs, or none")
}

/// Prints one queue, or all that are in use.
pub(crate) fn list(QueueArgs { name, request, scope }: &QueueArgs) -> CliResult {
    let (lines, queues) = gather_queues(&request.to, *scope, name.as_ref())?;
    match name {
        Some(name) if queues.is_empty() => Err(not_found(name).into()),
        _ => Ok(print(name.as_ref(), (lines, queues), request.style())),
    }
}

/// Changes a queue, and prints it.
pub(crate) fn set(QueueSetArgs { name, weight, limit, request, scope }: &QueueSetArgs) -> CliResult {
    let mut client = Client::from_connection(request.to.open());
    let key = format!("{SHARE_PREFIX}{name}");
    let old = client.read(&key)?.and_then(|value| Share::parse(&value)).unwrap_or_default();
    match (weight.unwrap_or(old.weight), limit.map_or(old.limit, |limit| limit.0.map(u64::from))) {
        (1, None) => client.delete(&key),
        (weight, None) => client.publish(&key, json!({"WEIGHT": weight}).to_string()),
        (weight, Some(limit)) => client.publish(&key, json!({"WEIGHT": weight, "LIMIT": limit}).to_string()),
    }?;
    Ok(print(Some(name), gather_queues(&request.to, *scope, Some(name))?, request.style()))
}

fn gather_queues(
    to: &ToArgs,
    scope: MasterScopeArgs,
    name: Option<&ServiceName>,
) -> Result<WithLines<Vec<QueueView>>, AskError> {
    let parts = scope.gather(to, |connection| fetch_queues(connection, name))?.report_unreachable();
    Ok((lines(&parts), summed(to, &parts)?))
}

/// Prints the queues that are in use, and returns the exit code.
fn print(name: Option<&ServiceName>, (lines, mut queues): WithLines<Vec<QueueView>>, style: OutputStyle) -> u8 {
    queues.retain(is_used);
    let text = |queues: Vec<QueueView>| match name {
        Some(name) if queues.is_empty() => {
            format!("{name} has no unfinished jobs, and the default settings (weight 1, no limit)")
        }
        _ => table(&queues, style),
    };
    CommandOutput::answer(Ok((lines, queues)), style, text).print()
}

/// The error message for a queue that no master knows.
pub(super) fn not_found(name: &ServiceName) -> String {
    format!("there is no queue `{name}`; `{PROGRAM} queue ls` lists those in use")
}

/// Merges the masters' queues by name, summing their unfinished jobs. The weight and limit come from the first master
/// that lists the queue.
fn summed(to: &ToArgs, parts: &[MasterAnswer<WithLines<Vec<QueueView>>>]) -> Result<Vec<QueueView>, AskError> {
    let mut all = BTreeMap::<&ServiceName, QueueView>::new();
    for queue in parts.iter().flat_map(|part| &part.answer.1) {
        let Some(known) = all.get_mut(&queue.name) else {
            all.insert(&queue.name, queue.clone());
            continue;
        };
        known.counts.delayed = known.counts.delayed.saturating_add(queue.counts.delayed);
        known.counts.queued = known.counts.queued.saturating_add(queue.counts.queued);
        known.counts.running = known.counts.running.saturating_add(queue.counts.running);
    }
    // Recount the delayed jobs without standby replicas, which other masters also report as DELAYED.
    for queue in all.values_mut().filter(|queue| parts.len() > 1 && queue.counts.delayed > 0) {
        let name = Some(queue.name.clone());
        let delayed = RecordsQuery { queue: name, status: Some(JobStatus::Delayed), ..RecordsQuery::default() };
        let jobs = matching(&to.join()?, &delayed)?.found;
        queue.counts.delayed = jobs.iter().filter(|(_, job)| !is_standby(&job.codes)).count() as u64;
    }
    Ok(all.into_values().collect())
}

/// Fetches one queue, or all queues, from a master.
pub(super) fn fetch_queues(
    connection: &mut dyn RequestChannel,
    name: Option<&ServiceName>,
) -> Result<WithLines<Vec<QueueView>>, AskError> {
    let page = |after| Body::Queues(Box::new(NamesQuery { name: name.cloned(), after }));
    let (lines, pages) = all_pages::<QueuesAnswer>(connection, Duration::ZERO, page)?;
    Ok((lines, pages.into_iter().flat_map(|page| page.queues).collect()))
}

/// Whether a queue has unfinished jobs, a weight or a limit. Other queues are not listed, because every finished batch
/// leaves an empty queue behind.
pub(super) fn is_used(queue: &QueueView) -> bool {
    queue.share != Share::default() || grouped(&queue.counts)[..2] != [0, 0]
}

const QUEUES: TableColumns = TableColumns {
    titles: &["QUEUE", "WEIGHT", "LIMIT", "WAITING", "RUNNING"],
    numbers: &[1, 2, 3, 4],
    droppable: &[],
    coloured: None,
};

pub(crate) fn table(queues: &[QueueView], style: OutputStyle) -> String {
    let row = |QueueView { name, share, counts, .. }: &QueueView| {
        let limit = share.limit.map_or_else(|| "-".to_owned(), |limit| limit.to_string());
        [name.to_string(), share.weight.to_string(), limit, grouped(counts)[0].to_string(), counts.running.to_string()]
    };
    grid(&QUEUES, &queues.iter().map(row).collect::<Vec<_>>(), style.viewport()).join("\n")
}

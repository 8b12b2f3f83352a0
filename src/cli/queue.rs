//! `node queue`: shows how the queues share the workers, and sets their weights and limits.

use std::error::Error;
use std::time::Duration;

use clap::Args;
use mutirao_batch::fields::parse_name;
use mutirao_client::Client;
use mutirao_client::ask::{AskError, Conversation};
use mutirao_client::failover::is_standby;
use mutirao_client::question::{Told, all_pages};
use mutirao_os::PROGRAM;
use mutirao_sorted::SortedMap;
use mutirao_wire::{
    Body, JobStatus, NamesQuery, QueueView, QueuesAnswer, RecordsQuery, SHARE_PREFIX, ServiceName, Share, literal,
};
use serde_json::json;

use super::batch::{grouped, jobs};
use crate::cli::everywhere::{Part, Scope, lines};
use crate::cli::node_args::{RequestArgs, ToArgs};
use crate::cli::output::command_output::{CommandOutput, Form};
use crate::cli::output::table::{Columns, grid};

/// Options of `node queue`.
#[derive(Args, Debug)]
pub(crate) struct QueueArgs {
    /// A queue, or a batch that was submitted without --queue [default: all that are in use]
    #[arg(value_parser = parse_name)]
    name: Option<ServiceName>,

    /// The queue's share of the workers; relative to other queues with waiting jobs, initially 1
    #[arg(long, value_name = "1-100", requires = "name", value_parser = clap::value_parser!(u8).range(1..=100))]
    weight: Option<u8>,

    /// Maximum running jobs per master; 0 pauses the queue, none removes the limit
    #[arg(long, value_name = "COUNT", requires = "name", value_parser = parse_limit)]
    limit: Option<Limit>,

    #[command(flatten)]
    request: RequestArgs,

    #[command(flatten)]
    scope: Scope,
}

#[derive(Clone, Copy, Debug)]
struct Limit(Option<u32>);

fn parse_limit(text: &str) -> Result<Limit, &'static str> {
    (text != "none").then(|| text.parse()).transpose().map(Limit).map_err(|_| "expected a number of jobs, or none")
}

/// Makes the changes, if any, and prints the queues.
pub(crate) fn run(args: &QueueArgs) -> Result<u8, Box<dyn Error>> {
    let to = &args.request.to;
    let form = Form::here(args.request.json);
    let is_set = args.weight.is_some() || args.limit.is_some();
    if let Some(name) = args.name.as_ref().filter(|_| is_set) {
        let mut client = Client::over(to.open());
        let key = format!("{SHARE_PREFIX}{name}");
        let old = client.read(&key)?.and_then(|value| Share::parse(&value)).unwrap_or_default();
        match (args.weight.unwrap_or(old.weight), args.limit.map_or(old.limit, |limit| limit.0.map(u64::from))) {
            (1, None) => client.delete(&key),
            (weight, None) => client.publish(&key, json!({"WEIGHT": weight}).to_string()),
            (weight, Some(limit)) => client.publish(&key, json!({"WEIGHT": weight, "LIMIT": limit}).to_string()),
        }?;
    }
    let parts = args.scope.gather(to, |talk| known(talk, args.name.as_ref()))?.noted();
    let mut all = summed(to, &parts)?;
    if let Some(name) = args.name.as_ref().filter(|_| all.is_empty() && !is_set && !args.scope.as_before) {
        return Err(unknown(name).into());
    }
    all.retain(is_used);
    let text = |queues: Vec<QueueView>| match &args.name {
        Some(name) if queues.is_empty() => format!("{name} has no open jobs, weight 1 and no limit"),
        _ => table(&queues, form),
    };
    Ok(CommandOutput::answer(Ok((lines(&parts), all)), form, text).print())
}

/// The error about a queue that no master has.
pub(super) fn unknown(name: &ServiceName) -> String {
    format!("there is no queue `{name}`; `{PROGRAM} queue ls` lists those in use")
}

/// Each queue once, with the open jobs of all masters. Its weight and limit are those that the first master knows.
fn summed(to: &ToArgs, parts: &[Part<Told<Vec<QueueView>>>]) -> Result<Vec<QueueView>, AskError> {
    let mut all = SortedMap::<&ServiceName, QueueView>::new();
    for queue in parts.iter().flat_map(|part| &part.answer.1) {
        let Some(known) = all.get_mut(&queue.name) else {
            all.insert(&queue.name, queue.clone());
            continue;
        };
        known.counts.delayed = known.counts.delayed.saturating_add(queue.counts.delayed);
        known.counts.queued = known.counts.queued.saturating_add(queue.counts.queued);
        known.counts.running = known.counts.running.saturating_add(queue.counts.running);
    }
    // The second copy of a job is DELAYED at another master, and must not count.
    for queue in all.values_mut().filter(|queue| parts.len() > 1 && queue.counts.delayed > 0) {
        let name = Some(queue.name.clone());
        let delayed =
            literal!(RecordsQuery { queue: name, status: Some(JobStatus::Delayed), ..RecordsQuery::default() });
        let jobs = jobs::matching(&to.join()?, &delayed)?.found;
        queue.counts.delayed = jobs.iter().filter(|(_, job)| !is_standby(&job.facts())).count() as u64;
    }
    Ok(all.into_values().collect())
}

/// Asks a master for one queue, or for all that it knows.
pub(super) fn known(talk: &mut dyn Conversation, name: Option<&ServiceName>) -> Result<Told<Vec<QueueView>>, AskError> {
    let page = |after| Body::Queues(Box::new(NamesQuery { name: name.cloned(), after }));
    let (lines, pages) = all_pages::<QueuesAnswer>(talk, Duration::ZERO, page)?;
    Ok((lines, pages.into_iter().flat_map(|page| page.queues).collect()))
}

/// Whether a queue has open jobs, a weight or a limit. The others are not listed, because every past batch has one.
pub(super) fn is_used(queue: &QueueView) -> bool {
    queue.share != Share::default() || grouped(&queue.counts)[..2] != [0, 0]
}

const QUEUES: Columns = Columns {
    titles: &["QUEUE", "WEIGHT", "LIMIT", "WAITING", "RUNNING"],
    numbers: &[1, 2, 3, 4],
    dispensable: &[],
    coloured: None,
};

/// Formats the queues.
pub(crate) fn table(queues: &[QueueView], form: Form) -> String {
    let row = |QueueView { name, share, counts, .. }: &QueueView| {
        let limit = share.limit.map_or_else(|| "-".to_owned(), |limit| limit.to_string());
        [name.to_string(), share.weight.to_string(), limit, grouped(counts)[0].to_string(), counts.running.to_string()]
    };
    grid(&QUEUES, &queues.iter().map(row).collect::<Vec<_>>(), form.room()).join("\n")
}

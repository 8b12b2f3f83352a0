//! `mutirao history`: searches the finished jobs and past events of all masters, or reports their usage.

mod usage;

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use mutirao_cli_support::CliResult;
use mutirao_cli_support::option_types::whole_number;
use mutirao_client::ask::{AskError, RequestChannel};
use mutirao_client::question::{WithLines, question};
use mutirao_wire::text::one_line;
use mutirao_wire::time::age_text;
use mutirao_wire::{
    Body, HISTORY_PAGE, HistoryAnswer, HistoryKind, HistoryQuery, JobRef, ServerId, ServiceName, status_words,
};

use crate::cli::exit;
use crate::cli::names::{self, Access, Noun, Work};
use crate::cli::node_args::{NodeArgs, is_plain_address};
use crate::cli::output::command_output::{CommandOutput, OutputStyle};
use crate::cli::submit::work::parse_service;

/// The number of entries per line of JSON when searches are merged.
const MERGED_PAGE: usize = 25;

/// Options of `mutirao history`.
#[derive(Args, Debug)]
pub(crate) struct HistoryArgs {
    /// The id of a job, loan, worker or node, its first four or more characters, or a name
    #[arg(value_name = "ID", value_parser = parse_id)]
    about: Option<String>,

    #[command(flatten)]
    node: NodeArgs,

    /// Only jobs and events of this service
    #[arg(long, value_name = "NAME", value_parser = parse_service)]
    service: Option<ServiceName>,

    /// Only jobs and events of this worker, by name or id
    #[arg(long, value_name = "NAME", value_parser = parse_id)]
    worker: Option<String>,

    /// Only jobs with these statuses, or events of these kinds, such as failed,PEER_TIMEOUT
    #[arg(long, alias = "state", value_name = "STATE", value_parser = parse_state)]
    status: Option<BTreeSet<&'static str>>,

    /// Only entries of this kind: job, loan, election, failure or event
    #[arg(long, value_parser = parse_kind)]
    kind: Option<HistoryKind>,

    /// Maximum number of entries to show
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = whole_number::<u32>(1..=u32::MAX))]
    limit: u32,

    #[command(flatten)]
    report: usage::UsageArgs,

    /// Print the raw JSON responses, one line per page; with --usage, one JSON object
    #[arg(long)]
    json: bool,
}

fn parse_id(text: &str) -> Result<String, &'static str> {
    ServerId::new(text).map(|_| text.to_owned()).ok_or("expected 1 to 128 bytes without control characters")
}

fn parse_state(text: &str) -> Result<BTreeSet<&'static str>, &'static str> {
    let expected = "expected succeeded, failed, cancelled or an event such as PEER_TIMEOUT, separated by commas";
    let mut states = BTreeSet::new();
    for name in text.split(',') {
        let statuses = status_words::selected_by(name);
        let code = HistoryQuery::parse_state(name.trim());
        if statuses.is_empty() && code.is_none() {
            return Err(expected);
        }
        states.extend(statuses.iter().map(|status| status.as_str()).chain(code));
    }
    Ok(states)
}

fn parse_kind(text: &str) -> Result<HistoryKind, String> {
    HistoryKind::parse(&text.to_ascii_lowercase())
        .ok_or_else(|| format!("expected one of {}", HistoryKind::ALL.map(HistoryKind::as_str).join(", ")))
}

/// Searches the history and prints the entries. Gaps in the results are reported on standard error.
pub(crate) fn run(args: HistoryArgs) -> CliResult {
    let HistoryArgs { about, node, service, worker, status, kind, limit, report, json } = args;
    if report.usage {
        return usage::run(&report, &node.to(), OutputStyle::for_stdout(json));
    }
    if let Some(address) = about.as_deref().filter(|word| is_plain_address(word)) {
        eprintln!("note: searching for the text {address}; to query the node at this address, write --to {address}");
    }
    let states = status.unwrap_or_default();
    let query =
        HistoryQuery { about, service, worker, state: states.first().copied(), kind, ..HistoryQuery::default() };
    let to = node.to();
    let channel = &mut to.open();
    let mut find = |query: &HistoryQuery| {
        if states.len() > 1 { search_each(channel, query, &states, limit) } else { search(channel, query, limit) }
    };
    let mut found = find(&query);
    if query.about.as_deref() == Some(names::LAST)
        && found.as_ref().is_ok_and(|(_, all)| all.entries.is_empty())
        && let Work::Job(JobRef::Id(id)) = names::latest(&mut to.join()?, Noun::Job, Access::Read)?
    {
        found = find(&HistoryQuery { about: Some(id.to_string()), ..query });
    }
    let style = OutputStyle::for_stdout(json);
    Ok(CommandOutput::answer(found, style, |all| listing(&all, style)).print())
}

/// Runs one search per state and merges the results, because a master can filter by only one state at a time. The
/// merged pages have no cursor.
fn search_each(
    channel: &mut dyn RequestChannel,
    query: &HistoryQuery,
    states: &BTreeSet<&'static str>,
    limit: u32,
) -> Result<WithLines<HistoryAnswer>, AskError> {
    let mut all = HistoryAnswer::default();
    for &state in states {
        let (_, mut found) = search(channel, &HistoryQuery { state: Some(state), ..query.clone() }, limit)?;
        found.unreached.retain(|master| !all.unreached.contains(master));
        all.unreached.extend(found.unreached);
        all.entries.extend(found.entries);
        all.next = all.next.or(found.next);
    }
    all.entries.sort_by_key(|entry| entry.age);
    if all.entries.len() > limit as usize {
        all.entries.truncate(limit as usize);
        all.next.get_or_insert_default();
    }
    let pages = all.entries.chunks(MERGED_PAGE).map(<[_]>::to_vec).chain(all.entries.is_empty().then(Vec::new));
    let answer = |entries| HistoryAnswer { entries, unreached: all.unreached.clone(), next: None };
    let lines = pages.map(|entries| OutputStyle::encoded(Body::HistoryAnswer(Box::new(answer(entries))))).collect();
    Ok((lines, all))
}

/// Fetches pages until there are `limit` entries or no more pages.
fn search(
    channel: &mut dyn RequestChannel,
    query: &HistoryQuery,
    mut limit: u32,
) -> Result<WithLines<HistoryAnswer>, AskError> {
    let mut lines = Vec::new();
    let mut all = HistoryAnswer::default();
    while limit > 0 {
        let query = HistoryQuery { limit: Some(limit.min(HISTORY_PAGE)), before: all.next, ..query.clone() };
        // Allow extra time, because the master waits up to two seconds for its peers.
        let (line, page) = question::<HistoryAnswer>(channel, Body::History(Box::new(query)), Duration::from_secs(2))?;
        limit = if page.next.is_some() { limit.saturating_sub(page.entries.len().max(1) as u32) } else { 0 };
        lines.extend(line);
        all.entries.extend(page.entries);
        all.unreached.extend(page.unreached);
        all.next = page.next;
    }
    Ok((lines, all))
}

fn listing(all: &HistoryAnswer, style: OutputStyle) -> CommandOutput {
    let mut rows = vec![["AGE", "MASTER", "STATE", "DETAIL"].map(str::to_owned)];
    rows.extend(all.entries.iter().map(|entry| {
        let job = entry.about.as_ref().filter(|_| entry.kind == HistoryKind::Job).map(|id| format!("{id}: "));
        let state = status_words::label(&entry.state, style.terminal).to_owned();
        [age_text(entry.age), entry.master_name.clone(), state, job.unwrap_or_default() + &entry.detail]
    }));
    let [a, m, s] = [0, 1, 2].map(|at| rows.iter().map(|row| row[at].chars().count()).max().unwrap_or(0));
    let line = |[age, master, state, detail]: &[String; 4]| format!("{age:>a$}  {master:m$}  {state:s$}  {detail}");
    let lines: Vec<String> = rows.iter().map(|row| one_line(&line(row))).collect();
    let text = if all.entries.is_empty() { "nothing found".to_owned() } else { lines.join("\n") };
    let missing = all.unreached.iter().map(|it| format!("not searched: {} at {}: {}", it.name, it.address, it.reason));
    let more = all.next.as_ref().map(|_| "there are older entries; raise --limit to see them".to_owned());
    let err = BTreeSet::from_iter(missing.chain(more)).iter().map(|note| one_line(note) + "\n").collect();
    CommandOutput { err, ..CommandOutput::line(text, exit::OK) }
}

//! `mutirao batch ls`: the batches of all masters, each with its progress, its size, and whether it has unfetched
//! files.

use std::collections::BTreeMap;

use mutirao_cli_support::CliResult;
use mutirao_client::batches::{BatchSummary, MasterBatches, Thoroughness};
use mutirao_os::PROGRAM;
use mutirao_wire::batch::BatchQuery;
use mutirao_wire::time::age_text;
use mutirao_wire::{BatchName, BatchView, Body, quote};
use serde_json::Value;

use super::{grouped, merged_views, pages, remaining, throttle_note, total};
use crate::cli::all_masters::ReportUnreachable;
use crate::cli::node_args::RequestArgs;
use crate::cli::output::command_output::{CommandOutput, OutputStyle};
use crate::cli::output::table::{TableColumns, grid_with_optional};

const BATCHES: TableColumns = TableColumns {
    titles: &[
        "BATCH",
        "JOBS",
        "WAITING",
        "RUNNING",
        "OK",
        "FAILED",
        "CANCELLED",
        "AGE",
        "LEFT",
        "SIZE",
        "FILES",
        "OWNER",
    ],
    numbers: &[1, 2, 3, 4, 5, 6, 7, 8, 9],
    droppable: &[6, 7, 2],
    coloured: None,
};

/// Prints the list, and returns the exit code.
pub(super) fn list(request: &RequestArgs, owner: Option<&String>) -> CliResult {
    let style = OutputStyle::for_stdout(request.json);
    let mut summary = BatchSummary::fetch(&request.to.join()?, None)?;
    if let Some(owner) = owner {
        for answer in &mut summary.answers {
            if answer.batches.iter().any(|batch| batch.owners.is_empty()) {
                eprintln!(
                    "note: the master at {} does not know who submitted some batches, so --owner leaves \
                     them out",
                    answer.address
                );
            }
            answer.batches.retain(|batch| batch.owners.contains(owner));
            answer.lines = pages(&answer.batches);
        }
    }
    let sizes = sizes(&summary);
    let unfetched = summary.batches_with_unfetched_files(Thoroughness::Quick);
    let (lines, batches) = merged_views(summary)?.report_unreachable();
    let lines = lines.iter().map(|line| with_files(line, &sizes, &unfetched)).collect();
    let table = |mut batches: Vec<BatchView>| {
        let has_owners = batches.iter().any(|batch| !batch.owners.is_empty());

        let row = |batch: &BatchView| {
            let size = sizes.get(&batch.name).map(|bytes| indicatif::HumanBytes(*bytes).to_string());
            let mut row = vec![batch.name.to_string(), total(&batch.counts).to_string()];
            row.extend(grouped(&batch.counts).map(|count| count.to_string()));
            row.push(age_text(batch.age));
            row.extend([remaining(batch), size].map(|cell| cell.unwrap_or_else(|| "-".to_owned())));
            row.push(if unfetched.contains(&batch.name) { "unfetched" } else { "-" }.to_owned());
            row.push(quote(&batch.owners.join(","), 80));
            row
        };
        let own = || batches.iter().filter(|batch| batch.is_own != Some(false));
        for BatchView { name, .. } in own().filter(|batch| batch.gaps != Default::default()) {
            eprintln!("note: `{name}` is incomplete; see: {PROGRAM} batch show {name}");
        }
        batches.iter().filter_map(throttle_note).for_each(|note| eprintln!("note: {note}"));
        own().filter_map(BatchView::why_outdated).for_each(|why| eprintln!("{why}"));
        batches.sort_by_key(|batch| std::cmp::Reverse(batch.age));
        let rows: Vec<_> = batches.iter().map(row).collect();
        let optional = [("FILES", !unfetched.is_empty()), ("OWNER", has_owners)];
        grid_with_optional(&BATCHES, &optional, &rows, style.viewport()).join("\n")
    };
    Ok(CommandOutput::answer(Ok((lines, batches)), style, table).print())
}

/// The total size of each batch in bytes, if all of its masters report one.
fn sizes(summary: &BatchSummary) -> BTreeMap<BatchName, u64> {
    let size = |(batch, holders): (BatchView, Vec<&MasterBatches>)| {
        let request = Body::Batch(Box::new(BatchQuery { wants_size: true, ..BatchQuery::first_page(&batch.name) }));
        let add =
            |sum: u64, holder: &&MasterBatches| sum.checked_add(summary.ask(&holder.address, &request).ok()?.bytes?);
        Some((batch.name, holders.iter().try_fold(0, add)?))
    };
    summary.merged().into_iter().filter_map(size).collect()
}

/// Adds `BYTES` and `UNFETCHED` to the batches in an answer to BATCHES.
fn with_files(line: &str, sizes: &BTreeMap<BatchName, u64>, unfetched: &[BatchName]) -> String {
    let Ok(mut answer) = serde_json::from_str::<Value>(line) else { return line.to_owned() };
    for batch in answer.get_mut("BATCHES").and_then(Value::as_array_mut).into_iter().flatten() {
        let Some(name) = batch["NAME"].as_str().and_then(BatchName::new) else { continue };
        if let Some(bytes) = sizes.get(&name) {
            batch["BYTES"] = (*bytes).into();
        }
        if unfetched.contains(&name) {
            batch["UNFETCHED"] = true.into();
        }
    }
    answer.to_string()
}

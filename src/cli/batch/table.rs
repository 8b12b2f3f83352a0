//! `node batch results --table`: fetches a batch's outputs and prints them as a table, using `mutirao_batch::table`.

use std::collections::BTreeMap;
use std::error::Error;
use std::io::{self, BufWriter, Cursor, IsTerminal};
use std::time::Instant;

use mutirao_batch::table::{CsvResultTable, in_input_order, missing_rows};
use mutirao_client::command_result::{exit_code, stream_tail};
use mutirao_client::engine::exchange::PipelinedRequests;
use mutirao_client::engine::results::{CollectedJob, CollectedStatus, collect_results};
use mutirao_client::engine::saving::{FileLinkPools, copy_result};
use mutirao_wire::text::one_line;
use mutirao_wire::{Address, JobRecord, Stream};

use super::collect::{exit_code_for, report};
use crate::cli::exit;
use crate::cli::job::ls::command_text;
use crate::cli::node_args::ToArgs;
use crate::cli::output::command_output::report_write_error;
use crate::cli::submit::progress::show;
use crate::cli::submit::work::runs_command;

/// The maximum number of bytes fetched per output. A longer JSON object is treated as text.
const MAX_OUTPUT_BYTES: usize = 1 << 20;

type JobListResult = Result<Vec<(Address, JobRecord)>, Box<dyn Error>>;

/// Prints the table of the jobs that `list` returns, waiting for them no later than `until`. Returns the exit code.
pub(super) fn print(
    to: &ToArgs,
    list: impl Fn() -> JobListResult,
    until: Option<Instant>,
    has_bom: bool,
) -> Result<u8, Box<dyn Error>> {
    let mut jobs = in_input_order(list()?);
    let (add, rows) = crossbeam_channel::unbounded();
    jobs.iter().enumerate().try_for_each(move |(row, job)| add.send((job.view.job_id.clone(), row)))?;
    let mut table = CsvResultTable::default();
    table.has_bom = has_bom;
    table.is_for_terminal = io::stdout().is_terminal();
    let mut buffer = vec![0; MAX_OUTPUT_BYTES];
    // The row indices of jobs that finished after `list` was called, so that their records are out of date.
    let mut outdated = Vec::new();
    let mut is_incomplete = false;
    let mut links = FileLinkPools::default();
    let counts =
        collect_results(&rows, PipelinedRequests::long_polling(&to.open(), show), until, &mut |outcomes, _| {
            for outcome in outcomes.iter().filter(|outcome| outcome.ended) {
                let job = &jobs[*outcome.info];
                if CollectedStatus::Known(job.view.status) != outcome.status {
                    outdated.push(*outcome.info);
                }
                let mut output = Cursor::new(buffer.as_mut_slice());
                let outputs = links.outputs_of(&to.open_at(outcome.master), outcome.id, outcome.result);
                let fetched = outcome.result.map_or(Ok(()), |_| copy_result(&outputs, &mut output));
                let length = output.position() as usize;
                // Ignore the error if the buffer is full, because that is how the download of a long output stops.
                if let Some(error) = fetched.err().filter(|_| length < MAX_OUTPUT_BYTES) {
                    eprintln!("error: job {}: {error}", outcome.id);
                    is_incomplete = true;
                }
                if !outcome.status.is_ok() {
                    let reason = outcome.reason.map(|reason| format!(": {reason}")).unwrap_or_default();
                    let row = outcome.info + 1;
                    eprintln!(
                        "{}",
                        one_line(&format!("row {row}, job {}: {}{reason}", outcome.id, outcome.status.as_str()))
                    );
                }
                // The table uses the last JSON object in the output, so keep the end of a long output.
                if length == MAX_OUTPUT_BYTES
                    && let Some((end, _)) = outcome.result.and_then(|it| stream_tail(it, Stream::Out))
                {
                    let end = [b"\n{ left out\n...", end.as_slice()].concat();
                    buffer.splice(MAX_OUTPUT_BYTES.saturating_sub(end.len()).., end);
                }
                let output = &buffer[..length];
                let text = serde_json::from_slice::<Option<String>>(output).ok().filter(|_| !runs_command(&job.view));
                let output = text.map_or_else(|| output.to_vec(), |text| text.unwrap_or_default().into_bytes());
                table.add(*outcome.info, job_exit_code(job, outcome), output);
            }
            Ok(())
        });
    let counts = match counts {
        Ok(counts) => counts,
        Err(error) => return Ok(exit::error(exit_code_for(&error), format!("{error}; no table was written"))),
    };
    if !outdated.is_empty() {
        // Fetch the records again, because only they include the duration and the worker's name.
        let mut newer: BTreeMap<_, _> = list()?.into_iter().map(|(_, job)| (job.view.job_id.clone(), job)).collect();
        for row in outdated {
            if let Some(record) = newer.remove(&jobs[row].view.job_id) {
                jobs[row] = record;
            }
        }
    }
    if let Err(error) = table.write(&jobs, command_text, &mut BufWriter::new(io::stdout().lock())) {
        return Ok(report_write_error(&error, if counts.failed > 0 { exit::FAILURE } else { exit::OK }));
    }
    if table.shortened > 0 {
        eprintln!(
            "note: {} cells are cut to what a spreadsheet can hold; --output-dir saves whole outputs",
            table.shortened
        );
    }
    let missing = missing_rows(&jobs);
    if missing > 0 {
        eprintln!(
            "note: {missing} inputs have no row: their jobs were not accepted, have expired, or cannot be reached"
        );
    }
    let code = report(counts);
    Ok(if is_incomplete || table.shortened + missing > 0 { exit::FAILURE } else { code })
}

/// A job's exit code for the table. `None` if its command was stopped or never started. Jobs that run no command get 0
/// or 1.
fn job_exit_code(job: &JobRecord, outcome: &CollectedJob<'_, usize>) -> Option<u8> {
    if !runs_command(&job.view) {
        return Some(u8::from(!outcome.status.is_ok()));
    }
    exit_code(outcome.result.filter(|result| result.member("EXIT").or_else(|| result.member("SIGNAL")).is_some())?)
}

//! `node batch results --table`: fetches the outputs of a batch, and prints the table that `mutirao_batch::table`
//! makes.

use std::collections::BTreeMap;
use std::error::Error;
use std::io::{self, BufWriter, Cursor};
use std::time::Instant;

use mutirao_batch::table::{Table, in_input_order, missing_rows};
use mutirao_client::command_result::{exit_code, stream};
use mutirao_client::engine::exchange::Exchange;
use mutirao_client::engine::results::{Outcome, results};
use mutirao_client::engine::saving::{Links, copy_result};
use mutirao_wire::text::one_line;
use mutirao_wire::{Address, JobRecord, Stream};

use super::collect::{code_of, report};
use crate::cli::exit;
use crate::cli::job::ls::work_text;
use crate::cli::node_args::ToArgs;
use crate::cli::output::command_output::unwritten;
use crate::cli::submit::progress::show;
use crate::cli::submit::work::runs_command;

/// How much of an output is fetched, in bytes. A longer JSON object counts as text.
const MAX_OUTPUT: usize = 1 << 20;

type Listed = Result<Vec<(Address, JobRecord)>, Box<dyn Error>>;

/// Prints the table of the jobs that `list` gives, after waiting for them at most `until` then. Returns the exit code.
pub(super) fn print(
    to: &ToArgs,
    list: impl Fn() -> Listed,
    until: Option<Instant>,
    has_bom: bool,
) -> Result<u8, Box<dyn Error>> {
    let mut jobs = in_input_order(list()?);
    let (add, rows) = crossbeam_channel::unbounded();
    jobs.iter().enumerate().try_for_each(move |(row, job)| add.send((job.view.job_id.clone(), row)))?;
    let mut table = Table::default();
    table.has_bom = has_bom;
    let mut buffer = vec![0; MAX_OUTPUT];
    // The rows of the jobs that have ended since they were listed.
    let mut outdated = Vec::new();
    let mut is_incomplete = false;
    let mut links = Links::default();
    let tally = results(&rows, Exchange::patient(&to.open(), show), until, &mut |outcomes, _| {
        for outcome in outcomes.iter().filter(|outcome| outcome.ended) {
            let job = &jobs[*outcome.about];
            if job.view.status.as_str() != outcome.status {
                outdated.push(*outcome.about);
            }
            let mut output = Cursor::new(buffer.as_mut_slice());
            let outputs = links.outputs_of(&to.open_at(outcome.master), outcome.id, outcome.result);
            let fetched = outcome.result.map_or(Ok(()), |_| copy_result(&outputs, &mut output));
            let length = output.position() as usize;
            // A full buffer ends the download with an error.
            if let Some(error) = fetched.err().filter(|_| length < MAX_OUTPUT) {
                eprintln!("error: job {}: {error}", outcome.id);
                is_incomplete = true;
            }
            if outcome.status != "OK" {
                let reason = outcome.reason.map(|reason| format!(": {reason}")).unwrap_or_default();
                let row = outcome.about + 1;
                eprintln!("{}", one_line(&format!("row {row}, job {}: {}{reason}", outcome.id, outcome.status)));
            }
            // The object that counts is the last one, so only the end of a long output may have one.
            if length == MAX_OUTPUT
                && let Some((end, _)) = outcome.result.and_then(|it| stream(it, Stream::Out))
            {
                let end = [b"\n{ left out\n...", end.as_slice()].concat();
                buffer.splice(MAX_OUTPUT.saturating_sub(end.len()).., end);
            }
            let output = &buffer[..length];
            let text = serde_json::from_slice::<Option<String>>(output).ok().filter(|_| !runs_command(&job.view));
            let output = text.map_or_else(|| output.to_vec(), |text| text.unwrap_or_default().into_bytes());
            table.add(*outcome.about, exit_of(job, outcome), output);
        }
        Ok(())
    });
    let tally = match tally {
        Ok(tally) => tally,
        Err(error) => return Ok(exit::error(code_of(&error), format!("{error}; no table was written"))),
    };
    if !outdated.is_empty() {
        // Only records have the duration and the worker's name.
        let mut newer: BTreeMap<_, _> = list()?.into_iter().map(|(_, job)| (job.view.job_id.clone(), job)).collect();
        for row in outdated {
            if let Some(record) = newer.remove(&jobs[row].view.job_id) {
                jobs[row] = record;
            }
        }
    }
    if let Err(error) = table.write(&jobs, work_text, &mut BufWriter::new(io::stdout().lock())) {
        return Ok(unwritten(&error, if tally.failed > 0 { exit::FAILURE } else { exit::OK }));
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
            "note: {missing} inputs have no row: their jobs were not accepted, are forgotten, or cannot be reached"
        );
    }
    let code = report(tally);
    Ok(if is_incomplete || table.shortened + missing > 0 { exit::FAILURE } else { code })
}

/// The exit code of a command, unless it was stopped or never started. Another service has 0 or 1.
fn exit_of(job: &JobRecord, outcome: &Outcome<'_, usize>) -> Option<u8> {
    if !runs_command(&job.view) {
        return Some(u8::from(outcome.status != "OK"));
    }
    exit_code(outcome.result.filter(|result| result.member("EXIT").or_else(|| result.member("SIGNAL")).is_some())?)
}

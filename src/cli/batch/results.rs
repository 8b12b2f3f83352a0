//! `node batch results`: prints the outputs of finished jobs, and saves any `--output` files that have not been fetched
//! yet. With `--table`, it prints them as CSV instead.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, IsTerminal};
use std::path::Path;
use std::time::Instant;

use mutirao_batch::collect::{Collector, JobSaver, Rerun};
use mutirao_batch::table::{CsvResultTable, in_input_order, missing_rows};
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_client::command_result::command_text;
use mutirao_client::engine::exchange::PipelinedRequests;
use mutirao_client::engine::results::{CollectedStatus, collect_results};
use mutirao_client::engine::saving::FileLinkPools;
use mutirao_wire::JobRecord;
use mutirao_wire::text::one_line;

use super::BatchArgs;
use super::printer::{ResultPrinter, exit_code_for, report};
use crate::cli::exit;
use crate::cli::output::command_output::report_write_error;
use crate::cli::submit::interruption::warn_on_interrupt;
use crate::cli::submit::progress::{progress_bar, show};

impl BatchArgs {
    /// Prints or saves the results, and returns the exit code. With `saves_all`, every `--output` file is saved, not
    /// only those that an earlier command in this directory left unsaved.
    pub(super) fn results(&self, dir: Option<&Path>, saves_all: bool, until: Option<Instant>) -> CliResult {
        let (all, gaps) = self.all_jobs(until)?;
        let (saver, jobs) = JobSaver::for_results(&self.name, in_input_order(all), dir, saves_all)?;
        if saver.expects_files {
            warn_on_interrupt("repeat this command".to_owned())?;
        }
        let total = jobs.len();
        let BatchArgs { name: batch, request } = self;
        let collector = Collector::new(saver)?;
        let mut printer =
            ResultPrinter { request, batch, bar: progress_bar(total), collector, links: Default::default() };
        let exchange = PipelinedRequests::long_polling(&request.to.open(), show);
        let outcome = collect_results(&jobs, exchange, until, &mut |jobs, _| {
            jobs.iter().filter(|job| job.ended).try_for_each(|job| printer.show(job, b""))
        });
        printer.report_saving();
        let code = printer.finish(outcome, Some(total as u64), Some(Rerun::Retry));
        printer.collector.saver.saved.report();
        Ok(gaps.report(code))
    }

    /// Prints the table of these jobs, waiting for them no later than `until`. Returns the exit code.
    pub(super) fn print_table(&self, mut jobs: Vec<JobRecord>, until: Option<Instant>, has_bom: bool) -> CliResult {
        let to = &self.request.to;
        let (add, rows) = crossbeam_channel::unbounded();
        jobs.iter().enumerate().try_for_each(move |(row, job)| add.send((job.view.job_id.clone(), row)))?;
        let mut table = CsvResultTable::default();
        table.has_bom = has_bom;
        table.is_for_terminal = io::stdout().is_terminal();
        // The rows of jobs that have finished since they were listed, so that their records are out of date.
        let mut outdated = Vec::new();
        let mut is_incomplete = false;
        let mut links = FileLinkPools::default();
        let exchange = PipelinedRequests::long_polling(&to.open(), show);
        let counts = collect_results(&rows, exchange, until, &mut |outcomes, _| {
            for outcome in outcomes.iter().filter(|outcome| outcome.ended) {
                let job = &jobs[*outcome.info].view;
                outdated.extend((CollectedStatus::Known(job.status) != outcome.status).then_some(*outcome.info));
                let outputs = links.outputs_of(&to.open_at(outcome.master), outcome.id, outcome.result);
                if let Err(error) = table.fetch(job, outcome, &outputs) {
                    eprintln!("error: job {}: {error}", outcome.id);
                    is_incomplete = true;
                }
                if !outcome.status.is_ok() {
                    let status = outcome.with_reason(outcome.status.as_str());
                    eprintln!("{}", one_line(&format!("row {}, job {}: {status}", outcome.info + 1, outcome.id)));
                }
            }
            Ok(())
        });
        let counts = match counts {
            Ok(counts) => counts,
            Err(error) => {
                return Ok(CommandError::new(exit_code_for(&error), error).with_hint("no table was written").report());
            }
        };
        if !outdated.is_empty() {
            // Fetch the records again, because only they include the duration and the worker's name.
            let mut newer: BTreeMap<_, _> =
                self.jobs(|_| true)?.into_iter().map(|(_, job)| (job.view.job_id.clone(), job)).collect();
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
        let code = report(counts, 0);
        Ok(if is_incomplete || table.shortened + missing > 0 { exit::FAILURE } else { code })
    }
}

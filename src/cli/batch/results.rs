//! `mutirao batch results`: prints the outputs of finished jobs, and saves any `--output` files that have not been
//! fetched yet. With `--table`, it prints them as CSV instead.

use std::collections::{BTreeMap, HashMap};
use std::io::{self, BufWriter, IsTerminal};
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_batch::collect::{Collector, FinishedJob, InputOrder, Rerun};
use mutirao_batch::table::{CsvResultTable, in_input_order, missing_rows};
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_client::command_result::command_text;
use mutirao_client::engine::exchange::PipelinedRequests;
use mutirao_client::engine::results::{CollectedStatus, collect_results};
use mutirao_client::engine::saving::FileLinkPools;
use mutirao_client::files::pending::{PendingJob, PendingOutputs};
use mutirao_client::project::Project;
use mutirao_client::transaction::Transaction;
use mutirao_client::user_files::canonical;
use mutirao_client::user_files::undo::{is_running, logged_batches, other_directories_of};
use mutirao_os::PROGRAM;
use mutirao_wire::text::one_line;
use mutirao_wire::{JobId, JobRecord, JobStatus};

use super::BatchArgs;
use super::printer::{ResultPrinter, exit_code_for, report};
use super::retried::names_outputs;
use crate::cli::exit;
use crate::cli::output::command_output::report_write_error;
use crate::cli::submit::interruption::warn_on_interrupt;
use crate::cli::submit::progress::{progress_bar, show};

impl BatchArgs {
    /// Prints or saves the results, and returns the exit code. With `saves_all`, every `--output` file is saved, not
    /// only those that an earlier command in this directory left unsaved.
    pub(super) fn results(
        &self,
        project: Option<&Project>,
        dir: Option<&Path>,
        saves_all: bool,
        keeps_order: bool,
        until: Option<Instant>,
    ) -> CliResult {
        let (all, gaps) = self.all_jobs(until)?;
        let all = in_input_order(all);
        self.introduce(&all);
        // With `--output-dir`, save the `--output` paths only on request: the user expects no files outside that
        // directory.
        let mut pending =
            if saves_all || dir.is_none() { self.pending(&all, saves_all, until) } else { HashMap::new() };
        // Only jobs submitted by `mutirao each` have an input row. The others are saved by the rules of
        // `mutirao submit`.
        let single = all.iter().filter(|job| job.options.row.is_none() && !saves_all);
        let mut single = HashMap::<_, _>::from_iter(single.filter_map(|job| pending.remove_entry(&job.view.job_id)));
        let numbers = HashMap::<_, _>::from_iter(all.iter().map(|job| job.view.job_id.clone()).zip(1..));
        let transaction = Transaction::later(&self.name, pending, dir, saves_all)?;
        let (add, jobs) = crossbeam_channel::unbounded();
        for job in &all {
            add.send((job.view.job_id.clone(), transaction.describe(job, saves_all)?))?;
        }
        drop(add);
        let has_single = !single.is_empty();
        if transaction.expects_files() || has_single {
            warn_on_interrupt("repeat this command".to_owned())?;
        }
        let total = jobs.len();
        let BatchArgs { name: batch, request, check } = self;
        let mut collector = Collector::new(transaction);
        collector.failures.project = project.cloned();
        let mut printer = ResultPrinter {
            request,
            batch,
            bar: progress_bar(total),
            collector,
            links: Default::default(),
            check: check.clone(),
            is_muted: false,
        };
        let exchange = PipelinedRequests::long_polling(&request.to.open(), show);
        let mut order = InputOrder::default();
        let mut print = |job: &FinishedJob<'_>| printer.show(job, b"");
        let outcome = collect_results(&jobs, exchange, until, check, &mut |jobs, _| {
            let mut ended = jobs.iter().filter(|job| job.ended);
            ended.try_for_each(|job| if keeps_order { order.add(numbers[job.id], job, &mut print) } else { print(job) })
        });
        mutirao_client::engine::terminal::refresh_project();
        let outcome = outcome.and_then(|counts| Ok(order.release(true, &mut print).map(|()| counts)?));
        printer.report_saving();
        let mut code = exit::OK;
        if outcome.is_ok() && has_single {
            code = self.save_pending(JobStatus::is_ended, |job| single.remove(&job.view.job_id).unwrap_or_default())?;
        }
        let is_elsewhere = printer.bar.suspend(|| self.note_directories(&all, request.json || dir.is_some()));
        let was_saved_here = || all.iter().all(names_outputs) && logged_batches().contains(&batch.to_string());
        if is_elsewhere || has_single || was_saved_here() {
            printer.collector.tally.left_on_master = 0;
        }
        let code = code.max(printer.finish(outcome, Some(total as u64), Some(Rerun::Retry)));
        printer.collector.transaction.close();
        Ok(gaps.report(code))
    }

    /// Prepares the check of these jobs' results.
    fn introduce(&self, jobs: &[JobRecord]) {
        jobs.iter().for_each(|job| self.check.add_record(job));
        self.check.remember_discards(self.name.as_str());
    }

    /// What is left to save of these jobs in the current directory. While their own command still runs, it saves the
    /// files itself, so this waits for it no later than `until`.
    fn pending(&self, jobs: &[JobRecord], includes_undone: bool, until: Option<Instant>) -> HashMap<JobId, PendingJob> {
        let here = Path::new(".");
        let load = |skips_interrupted| {
            let mut all = PendingOutputs::of(here);
            all.skips_interrupted = skips_interrupted;
            all.includes_undone = includes_undone;
            let pending = jobs.iter().map(|job| (job.view.job_id.clone(), all.of_job(job)));
            HashMap::from_iter(pending.filter(|(_, pending)| !pending.is_empty()))
        };
        let is_running = || is_running(self.name.as_str(), here);
        if !self.request.json && is_running() && !load(false).is_empty() {
            eprintln!("note: the command that started this batch is still running, and saves its outputs");
            while is_running() && until.is_none_or(|until| Instant::now() < until) {
                sleep(Duration::from_millis(200));
            }
        }
        load(self.request.json || is_running())
    }

    /// Names the directories in which outputs of these jobs are left to save, and returns whether there are any.
    /// `includes_own` means that this command does not save those of the current directory.
    fn note_directories(&self, jobs: &[JobRecord], includes_own: bool) -> bool {
        let batch = self.name.as_str();
        let here = Path::new(".");
        let mut directories = other_directories_of(batch, here);
        directories.extend(includes_own.then(|| canonical(here)));
        directories.retain(|directory| {
            let pending = PendingOutputs::of(directory);
            let mut wanted = jobs.iter().filter(|job| job.view.status == JobStatus::Ok || !job.view.status.is_ended());
            wanted.any(|job| !pending.of_job(job).is_empty()) && !is_running(batch, directory)
        });
        for directory in &directories {
            let moved = if directory.is_dir() { "" } else { ", or wherever that directory is now" };
            eprintln!(
                "note: some outputs of this batch are not in their places yet; to save them, run `{PROGRAM} batch \
                 results {batch} --wait` in {directory:?}{moved}"
            );
        }
        !directories.is_empty()
    }

    /// Prints the table of these jobs, waiting for them no later than `until`. Returns the exit code.
    pub(super) fn print_table(&self, mut jobs: Vec<JobRecord>, until: Option<Instant>, has_bom: bool) -> CliResult {
        self.introduce(&jobs);
        let to = &self.request.to;
        let (add, rows) = crossbeam_channel::unbounded();
        jobs.iter().enumerate().try_for_each(move |(row, job)| add.send((job.view.job_id.clone(), row)))?;
        let mut table = CsvResultTable::default();
        table.has_bom = has_bom;
        table.is_for_terminal = io::stdout().is_terminal();
        // The rows of jobs that have finished since they were listed, so that their records are out of date.
        let mut outdated = Vec::new();
        let mut refused = Vec::new();
        let mut is_incomplete = false;
        let mut links = FileLinkPools::default();
        let exchange = PipelinedRequests::long_polling(&to.open(), show);
        let counts = collect_results(&rows, exchange, until, &self.check, &mut |outcomes, _| {
            for outcome in outcomes.iter().filter(|outcome| outcome.ended) {
                let job = &jobs[*outcome.info].view;
                outdated.extend((CollectedStatus::Known(job.status) != outcome.status).then_some(*outcome.info));
                let outputs = links.outputs_of(&to.open_at(outcome.master), outcome.id, outcome.result);
                if let Err(error) = table.fetch(job, outcome, &outputs) {
                    eprintln!("error: job {}: {error}", outcome.id);
                    is_incomplete = true;
                }
                if !outcome.status.is_ok() {
                    refused.push((*outcome.info, outcome.reason.map(str::to_owned)));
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
        // The master lists a job whose result was refused as it has ended.
        for (row, reason) in refused {
            if jobs[row].view.status == JobStatus::Ok {
                jobs[row].view.status = JobStatus::Nok;
                jobs[row].view.reason = reason;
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
        self.note_directories(&jobs, true);
        let code = report(counts, 0);
        Ok(if is_incomplete || table.shortened + missing > 0 { exit::FAILURE } else { code })
    }
}

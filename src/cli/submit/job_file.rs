//! `mutirao submit --file`: submits a file of jobs over one connection, with a progress bar and a summary. With
//! `--wait` it also prints their results. It reports why it waits, and how many jobs were accepted if it is
//! interrupted.
//!
//! The file is read twice: once to validate it and once to send it. Memory use is independent of its length.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::iter;
use std::path::Path;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use mutirao_batch::inputs::Shell;
use mutirao_batch::job_file::{CheckedJob, JobFileDefaults, JobFileReader, JobPosition, SpoolingReader};
use mutirao_batch::result_lines::{FileJobInfo, row, rows};
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_client::advisor::JobAdvisor;
use mutirao_client::batches::BatchUses;
use mutirao_client::command_result::is_truncated;
use mutirao_client::connection::Connection;
use mutirao_client::engine::command::CommandOptions;
use mutirao_client::engine::exchange::PipelinedRequests;
use mutirao_client::engine::pipeline::SendWindow;
use mutirao_client::engine::results::{OutcomeCounts, ResultsError, collect_results};
use mutirao_client::engine::spill_map::SpillQueue;
use mutirao_client::engine::submitter::{EncodedJob, SubmitVerdict};
use mutirao_client::engine::written_twice::WrittenTwice;
use mutirao_client::engine::{self, BatchPlan, JobDraft, JobSource, NextJob, SubmitSummary};
use mutirao_client::files::datasets::JobDatasets;
use mutirao_client::files::inputs::{InputFiles, InputNaming};
use mutirao_client::outside::ResultCheck;
use mutirao_client::transaction::{RunFiles, Transaction};
use mutirao_client::waiting::check_no_worker;
use mutirao_wire::setup::SetupSpec;
use mutirao_wire::stable_text::format_stable;
use mutirao_wire::text::counted;
use mutirao_wire::text::{TextDecoder, printable};
use mutirao_wire::time::age_text;
use mutirao_wire::{BatchName, JobOptions, MAX_AFTER, MAX_SERVICES, Needs, ServiceName};
use tempfile::SpooledTempFile;

use super::SubmitArgs;
use super::job_args::note_time_limit;
use super::progress::{InputProblems, SubmitMonitor, empty_update, preview, progress_bar, show, unsent};
use super::work::WaitLimit;
use crate::cli::batch::printer::{exit_code_for, report};
use crate::cli::exit;

/// How to continue after an interruption.
const RESUME_HINT: &str = "submit the same file again within 20 h to send only the remaining jobs";

/// How to continue after an interruption, with `--wait`.
const RESUME_AND_WAIT_HINT: &str =
    "run the same command within 20 h to send only the remaining jobs and wait for all results";

/// Time between two progress messages if there is no terminal for a progress bar.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Submits the jobs of a file and returns the exit code.
pub(crate) fn submit(args: &SubmitArgs, path: &Path, check: &ResultCheck) -> CliResult {
    let mut plan = args.plan();
    let file = JobFile::new(args, path, &plan)?;
    let mut inputs = file.find_inputs()?;
    let (mut jobs, digest) = file.check(&plan, &mut inputs)?;
    if let Some(bundle) = &args.job.bundle {
        bundle.send_with(&mut inputs)?;
    }
    file.resume(&mut plan, digest, &jobs.stats, inputs);
    if args.dry_run {
        let drafts = iter::from_fn(|| jobs.next_valid().transpose()).map(|next| Ok(next?.1));
        return preview(plan, drafts, args.json);
    }
    let run = plan.start()?;
    jobs.stats.batches.iter().for_each(|batch| check.remember_discards(batch.as_str()));
    let total = jobs.stats.total;
    let bar = jobs.bar.clone();
    let watch = SubmitMonitor::start(
        &run,
        if args.wait.is_some() { RESUME_AND_WAIT_HINT } else { RESUME_HINT }.to_owned(),
        &bar,
    )?;
    let uses = run.plan.uses.clone();
    let collect = |accepted: &_| args.wait.map(|wait| wait_for(args, wait, total, &bar, &uses, accepted, check));
    let (summary, results) = run.submit_all(&mut jobs, &|progress| watch.update(progress), collect)?;
    jobs.finish(summary, results, &watch)
}

/// A job file, and the command-line settings that apply to all its jobs.
struct JobFile<'a> {
    args: &'a SubmitArgs,
    path: &'a Path,
    options: JobOptions,
    setup: Option<SetupSpec>,
    written_twice: WrittenTwice,
    datasets: JobDatasets,
}

/// The results of validating a job file.
#[derive(Default)]
struct JobFileStats {
    total: usize,
    bad: InputProblems,
    /// The batches of the jobs, up to a limit.
    batches: Vec<BatchName>,
    /// The position of the first job for each combination of service and resource requirements.
    firsts: BTreeMap<(ServiceName, Needs), JobPosition>,
    /// The first command that sets no time limit.
    first_without_limit: Option<JobPosition>,
}

impl JobFileStats {
    /// Counts a job of the run with this id. Fails if the job is too large to send.
    fn add(
        &mut self,
        position: JobPosition,
        JobDraft { submit, options, .. }: JobDraft,
        run: &str,
    ) -> Result<(), String> {
        let copy = JobDraft::new(submit.clone(), options.clone());
        EncodedJob::new(run, position.to_string(), copy, ()).map_err(|error| error.to_string())?;
        self.total += 1;
        if self.batches.len() < MAX_AFTER {
            self.batches.extend(options.batch.filter(|batch| !self.batches.contains(batch)));
        }
        if submit.timeout.is_none() && submit.service.as_str() == "shell" {
            self.first_without_limit.get_or_insert(position);
        }
        if self.firsts.len() < MAX_SERVICES {
            self.firsts.entry((submit.service, options.needs)).or_insert(position);
        }
        Ok(())
    }
}

impl<'a> JobFile<'a> {
    fn new(args: &'a SubmitArgs, path: &'a Path, plan: &BatchPlan) -> CliResult<JobFile<'a>> {
        let setup = args.job.setup(Shell::Sh);
        let written_twice = WrittenTwice::find(&args.to.open(), plan.options(), &args.files.paths());
        let datasets = args.files.datasets()?;
        Ok(JobFile { args, path, options: plan.options().clone(), setup, written_twice, datasets })
    }

    fn find_inputs(&self) -> CliResult<InputFiles> {
        let exclusions = self.args.files.exclude.exclusions(self.args.to.open(), None, None)?;
        InputFiles::find_for_batch(&self.args.files.input, &self.args.files.dataset, InputNaming::LastPart, &exclusions)
            .map_err(CommandError::from)
    }

    fn read_error(&self, error: io::Error) -> CommandError {
        let what = format!("--file {}: {error}", self.path.display());
        if error.kind() == io::ErrorKind::InvalidData { unsent(what) } else { CommandError::from(what) }
    }

    /// Reads and validates the next job.
    fn read(&self, reader: &mut JobFileReader<impl Read>) -> CliResult<Option<CheckedJob>> {
        let job = &self.args.job;
        let defaults = &|target: &_| job.defaults(target);
        let files = &self.args.files;
        let command = CommandOptions {
            project: None,
            inherited: job.inherited.as_ref(),
            env: &job.env,
            setup: self.setup.as_ref(),
            checkpoints: &job.table.checkpoints,
            datasets: Some(&self.datasets),
            conda: job.bundle.as_deref(),
            plain: job.plain,
            has_files: !files.input.is_empty() || files.dataset.iter().any(|path| path.is_relative()),
        };
        let settings = JobFileDefaults { defaults, options: &self.options, command };
        let review = |draft: JobDraft| {
            if job.update && (draft.submit.key.is_some() || draft.options.batch != self.options.batch) {
                return Err("with --update, a job can have neither a `KEY` nor another `BATCH`".to_owned());
            }
            self.written_twice.check(&draft.submit.params).map(|()| draft).map_err(|error| error.to_string())
        };
        let next = reader.next_job(&settings).map_err(|error| self.read_error(error))?;
        Ok(next.map(|(position, draft)| (position, draft.and_then(review))))
    }

    /// Checks every line, and completes the inputs. Returns the jobs, and the digest of the file.
    fn check(&self, plan: &BatchPlan, inputs: &mut InputFiles) -> CliResult<(FileJobSource<'_>, Vec<u8>)> {
        let JobFile { args, path, .. } = self;
        let read_error = |error| self.read_error(error);
        let source: Box<dyn Read> = if path.as_os_str() == "-" {
            Box::new(io::stdin())
        } else {
            Box::new(File::open(path).map_err(read_error)?)
        };
        let mut text = SpoolingReader::new(TextDecoder::new(source));
        let mut reader = JobFileReader::new(&mut text);
        let mut stats = JobFileStats::default();
        let batch = self.options.batch.clone();
        let mut transaction = Transaction::open(RunFiles { batch, is_update: args.job.update, ..RunFiles::default() });
        transaction.leave_out_outputs(inputs);
        // Stop at an overlong line unless bad lines are skipped, because it may never end.
        while (args.skip_bad || !reader.is_in_long_line)
            && let Some((position, draft)) = self.read(&mut reader)?
        {
            if let Ok(draft) = &draft {
                transaction.add_named(inputs, &draft.submit.params)?;
            }
            if let Err(what) = draft.and_then(|draft| stats.add(position, draft, &plan.record().run)) {
                stats.bad.add(position.line, what);
            }
        }
        stats.bad.print("line");
        if stats.bad.count > 0 && !args.skip_bad {
            let advice = "so nothing was sent; add --skip-bad to submit only the valid ones";
            let file = if *path == Path::new("-") { "standard input".into() } else { path.to_string_lossy() };
            let lines = counted(stats.bad.count as u64, "invalid line");
            return Err(CommandError::usage(format!("{file} has {lines}, {advice}")));
        } else if stats.total == 0 && args.job.update {
            return Err(empty_update());
        } else if stats.total + stats.bad.count == 0 {
            eprintln!("note: there are no jobs in {}", path.display());
        }
        let (text, digest) = text.finish().map_err(read_error)?;
        let bar = progress_bar(stats.total);
        let refused = InputProblems::default();
        let jobs = FileJobSource {
            file: self,
            reader: JobFileReader::new(text),
            stats,
            bar,
            supplied: 0,
            refused,
            unsure: 0,
            advisors: Vec::new(),
            rejected: None,
        };
        Ok((jobs, digest))
    }

    /// Sets the plan's shared inputs, and resumes any interrupted run with the same file, variables, setup and inputs.
    fn resume(&self, plan: &mut BatchPlan, mut run_key: Vec<u8>, stats: &JobFileStats, inputs: InputFiles) {
        if !self.args.job.env.is_empty() {
            run_key.extend(format_stable("%", &[&self.args.job.env]).0.bytes());
        }
        if let Some(SetupSpec { command, name, .. }) = &self.setup {
            run_key.extend(
                format_stable("Setup { command: %, name: %, run: None, inputs: None }", &[command, name]).0.bytes(),
            );
        }
        run_key.extend(self.args.job.run_key_paths().0.bytes());
        run_key.extend(self.datasets.fingerprint().bytes());
        if self.args.job.plain {
            run_key.extend(b"plain");
        }
        let total = stats.total;
        plan.resume_same_jobs(&run_key, total, stats.batches.clone(), inputs);

        let before = plan.record().count.min(total);
        let done = format!("{total} jobs were already accepted {} ago", age_text(plan.record().age));
        let again = "To submit all jobs again, add --again";
        if before > 0 && before == total && plan.settings().wait.is_some() {
            eprintln!("all {done}; waiting only for their results. {again}");
        } else if before > 0 {
            let rest = total - before;
            eprintln!("{before} of {done}, in a run that was interrupted; submitting only the other {rest}. {again}");
        }
        if before > 0 && self.args.job.wants_neighbours() {
            eprintln!(
                "note: jobs that were sent without --neighbours still stay in this lab; --update changes those of a \
                 batch"
            );
        }
    }
}

/// Feeds the jobs of a validated file to the batch engine, and tracks their outcomes.
struct FileJobSource<'a> {
    file: &'a JobFile<'a>,
    reader: JobFileReader<SpooledTempFile>,
    stats: JobFileStats,
    bar: ProgressBar,
    supplied: u64,
    refused: InputProblems,
    /// How many of the jobs counted as refused may nevertheless have been accepted.
    unsure: usize,
    advisors: Vec<JobAdvisor>,
    /// The error for the last job that the engine rejected.
    rejected: Option<engine::Error>,
}

impl FileJobSource<'_> {
    fn next_valid(&mut self) -> CliResult<Option<(JobPosition, JobDraft)>> {
        while let Some((position, draft)) = self.file.read(&mut self.reader)? {
            let Ok(mut draft) = draft else { continue };
            self.supplied += 1;
            if self.file.args.job.update {
                draft.options.set_position(self.supplied);
            }
            return Ok(Some((position, draft)));
        }
        Ok(None)
    }

    /// Prints the summary, and returns the exit code.
    fn finish(
        self,
        sent: SubmitSummary<FileJobInfo>,
        results: Option<CollectResult>,
        watch: &SubmitMonitor,
    ) -> CliResult {
        let SubmitSummary { outcome, elapsed, submitter, is_mixed } = sent;
        self.bar.finish_and_clear();
        self.refused.print("line");
        let sum =
            summary(&submitter.exchange.jobs, self.unsure, submitter.already_submitted, self.stats.bad.count, elapsed);
        // With `--json` or `--wait`, standard output is reserved for answers or results.
        let is_reserved = self.file.args.json || results.is_some();
        let printed = if is_reserved { writeln!(io::stderr(), "{sum}") } else { writeln!(io::stdout(), "{sum}") };
        outcome.map_err(|error| watch.failure(error))?;
        if let (missing @ 1.., Some(error)) = (self.stats.total - submitter.added, self.rejected) {
            return Err(watch.failure(format!(
                "{missing} jobs were not submitted, because their definitions are too large with --input: {error}"
            )));
        }
        let (code, have_ended) = results.map_or((exit::OK, true), report_results);
        if submitter.exchange.jobs.gave_up {
            eprintln!("error: {}", watch.unfinished());
        } else if have_ended {
            submitter.record.finish();
        }
        Ok(if self.refused.count == 0 && printed.is_ok() && !is_mixed { code } else { exit::FAILURE })
    }
}

impl JobSource for FileJobSource<'_> {
    type JobInfo = FileJobInfo;

    fn next(&mut self) -> io::Result<NextJob<FileJobInfo>> {
        let next = self.next_valid().map_err(|error| io::Error::other(error.message()))?;
        let Some((position, draft)) = next else { return Ok(NextJob::End) };
        let about = FileJobInfo { place: position, key: draft.submit.key.clone() };
        Ok(NextJob::Job(Box::new(draft), position.to_string(), about))
    }

    fn on_rejected(&mut self, error: engine::Error) {
        self.rejected = Some(error);
    }

    fn on_verdicts(&mut self, verdicts: &[(FileJobInfo, SubmitVerdict)], master: &Connection) {
        let args = self.file.args;
        if args.wait.is_none() {
            self.bar.inc(verdicts.len() as u64);
        }
        for (FileJobInfo { place: position, key }, verdict) in verdicts {
            match verdict {
                SubmitVerdict::Accepted(id) => {
                    let is_first = self.stats.firsts.values().any(|first| first == position);
                    if is_first && let Some(note) = check_no_worker(&mut args.to.open(), id) {
                        self.bar.suspend(|| eprintln!("line {position}: {note}"));
                    }
                    if is_first {
                        let bar = self.bar.clone();
                        let notify = move |note: &str| bar.suspend(|| eprintln!("{note}"));
                        self.advisors.extend(JobAdvisor::start(master, id, args.job.advisor_options(), notify));
                    }
                    if self.stats.first_without_limit == Some(*position) {
                        self.bar.suspend(|| note_time_limit(&mut master.duplicate(), id));
                    }
                }
                SubmitVerdict::Refused(why) | SubmitVerdict::InDoubt(why) => {
                    let is_unsure = matches!(verdict, SubmitVerdict::InDoubt(_));
                    self.unsure += usize::from(is_unsure);
                    self.refused.add(position, why.clone());
                    if args.wait.is_some() {
                        let status = if is_unsure { "UNKNOWN" } else { "REFUSED" };
                        // A closed pipe is not an error.
                        let _ = io::stdout().write_all(&row(*position, None, key.as_deref(), status, None, Some(why)));
                    }
                }
            }
        }
    }
}

/// The job outcome counts, and the number of truncated results.
type CollectResult = Result<(OutcomeCounts, usize), ResultsError>;

/// Prints the results of the accepted jobs, and the progress.
fn wait_for(
    args: &SubmitArgs,
    wait: WaitLimit,
    total: usize,
    bar: &ProgressBar,
    uses: &BatchUses,
    accepted: &SpillQueue<FileJobInfo>,
    check: &ResultCheck,
) -> CollectResult {
    let until = wait.0.map(|wait| Instant::now() + wait);
    let mut last_report = Instant::now();
    let mut truncated = 0;
    let mut seen = OutcomeCounts::default();
    let counts = collect_results(
        accepted,
        PipelinedRequests::long_polling(&args.to.open(), show),
        until,
        check,
        &mut |jobs, counts| {
            jobs.iter().for_each(|job| uses.on_collected(job));
            for job in jobs.iter().filter(|job| job.result.is_some_and(is_truncated)) {
                truncated += 1;
                let id = printable(job.id.as_str());
                bar.suspend(|| {
                    eprintln!(
                        "line {}: the result of job {id} has only a part of its output, because the output \
                         was too long",
                        job.info.place
                    )
                });
            }
            seen = counts;
            let OutcomeCounts { ok, failed, .. } = counts;
            if bar.is_hidden() && last_report.elapsed() >= PROGRESS_INTERVAL {
                last_report = Instant::now();
                eprintln!("{} of {total} jobs finished, {failed} of them failed", ok + failed);
            }
            bar.set_position((ok + failed) as u64);
            bar.suspend(|| io::stdout().write_all(&rows(jobs)).and_then(|()| io::stdout().flush()))
        },
    );
    mutirao_client::engine::terminal::refresh_project();
    match counts {
        // A closed pipe is not an error, but failures seen so far must still be reported.
        Err(ResultsError::Output(error))
            if error.kind() == io::ErrorKind::BrokenPipe && seen.failed + truncated > 0 =>
        {
            Ok((seen, truncated))
        }
        counts => Ok((counts?, truncated)),
    }
}

/// Prints how the jobs ended. Returns the exit code, and whether all have ended.
fn report_results(results: CollectResult) -> (u8, bool) {
    match results {
        Ok((counts, truncated)) => {
            let code = report(counts, 0);
            (if truncated > 0 { exit::FAILURE } else { code }, counts.unfinished == 0)
        }
        Err(ResultsError::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => (exit::OK, true),
        Err(error) => {
            eprintln!("error: results are missing: {error}; {RESUME_AND_WAIT_HINT}");
            (exit_code_for(&error), false)
        }
    }
}

/// Formats a summary such as `10000 accepted in 0.31 s (32258/s), 0 refused`. `before` counts the jobs accepted in an
/// interrupted run.
fn summary(jobs: &SendWindow, unsure: usize, before: usize, bad: usize, took: Duration) -> String {
    let seconds = took.as_secs_f64();
    // Avoid a division by zero.
    let rate = jobs.accepted as f64 / seconds.max(1e-6);
    let mut text =
        format!("{} accepted in {seconds:.2} s ({rate:.0}/s), {} refused", jobs.accepted, jobs.refused - unsure);
    if unsure > 0 {
        text += &format!(", {unsure} may have been accepted");
    }
    if before > 0 {
        text += &format!(", {before} were accepted before");
    }
    // Don't report duplicate keys when resuming, because the interrupted run submitted those jobs from this same file.
    if jobs.known > 0 && before == 0 {
        text += &format!(", {} already submitted with the same key", jobs.known);
    }
    if bad > 0 {
        text += &format!(", {} skipped", counted(bad as u64, "invalid line"));
    }
    text
}

#[cfg(test)]
mod tests {
    use mutirao_client::engine::pipeline::SubmitOutcome;

    use super::*;

    #[test]
    fn the_summary_shows_rate_refusals_duplicates_and_skipped_lines() {
        let mut jobs = SendWindow::new(3);
        jobs.take_sendable();
        jobs.on_answer(0, SubmitOutcome::Accepted { known: false });
        jobs.on_answer(1, SubmitOutcome::Refused("no".to_owned()));
        assert_eq!(summary(&jobs, 0, 0, 0, Duration::from_millis(500)), "1 accepted in 0.50 s (2/s), 1 refused");
        jobs.on_answer(2, SubmitOutcome::Accepted { known: true });
        let text = summary(&jobs, 0, 0, 4, Duration::from_millis(500));
        assert_eq!(
            text,
            "2 accepted in 0.50 s (4/s), 1 refused, 1 already submitted with the same key, 4 invalid lines skipped"
        );
    }
}

//! `node submit --file`: submits a file of jobs over one connection, with a progress bar and a summary. With `--wait`
//! it also prints their results. It reports why it waits, and how many jobs were accepted if it is interrupted.
//!
//! The file is read twice, to check all of it and to send it. Neither needs more memory for a longer file.

use std::fs::File;
use std::io::{self, Read, Write};
use std::iter;
use std::path::Path;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use mutirao_batch::inputs::Shell;
use mutirao_batch::job_file::{Checked, Copying, Place, Reader, Settings};
use mutirao_batch::result_lines::{Awaited, row, rows};
use mutirao_client::advisor::Advisor;
use mutirao_client::command_result::is_cut;
use mutirao_client::connection::Connection;
use mutirao_client::engine::command::CommandOptions;
use mutirao_client::engine::exchange::Exchange;
use mutirao_client::engine::pipeline::Pipeline;
use mutirao_client::engine::results::{ResultsError, Tally, results};
use mutirao_client::engine::scripts::Placement;
use mutirao_client::engine::shelf::Backlog;
use mutirao_client::engine::submitter::{Job, Verdict};
use mutirao_client::engine::twice::WrittenTwice;
use mutirao_client::engine::{self, Draft, Next, Plan, Summary, Supply};
use mutirao_client::files::datasets::Datasets;
use mutirao_client::files::inputs::{Inputs, Naming};
use mutirao_client::waiting::nobody_offers;
use mutirao_sorted::SortedMap;
use mutirao_wire::setup::Setup;
use mutirao_wire::spelling::spelled;
use mutirao_wire::text::{Decoder, printable};
use mutirao_wire::time::age_text;
use mutirao_wire::{JobOptions, MAX_AFTER, MAX_SERVICES, Needs, ServiceName, batch, checkpoint};
use tempfile::SpooledTempFile;

use super::SubmitArgs;
use super::job_args::note_time_limit;
use super::progress::{Failure, Problems, Watch, preview, progress_bar, show};
use super::work::WaitLimit;
use crate::cli::batch::collect::{code_of, report};
use crate::cli::exit;

/// How to continue after an interruption.
const REST: &str = "submit the same file again within 20 h to send only the others";

/// How to continue after an interruption, with `--wait`.
const REST_AND_WAIT: &str = "run the same command within 20 h to send only the others and wait for all results";

/// Time between two progress messages if there is no terminal for a progress bar.
const TOLD_EVERY: Duration = Duration::from_secs(10);

/// Submits the jobs of a file and returns the exit code.
pub(crate) fn submit(args: &SubmitArgs, path: &Path) -> Result<u8, Failure> {
    let mut plan = args.plan();
    let file = JobFile::new(args, path, &plan)?;
    let mut inputs = file.find_inputs()?;
    let (mut jobs, digest) = file.check(&mut plan, &mut inputs)?;
    if let Some(bundle) = &args.job.bundle {
        bundle.send_with(&mut inputs)?;
    }
    file.resume(&mut plan, digest, inputs);
    if args.dry_run {
        let drafts = iter::from_fn(|| jobs.next_valid().transpose()).map(|next| Ok(next?.1));
        return preview(plan, drafts, args.json);
    }
    let run = plan.start()?;
    let total = jobs.survey.total;
    let bar = jobs.bar.clone();
    let watch = Watch::start(&run, if args.wait.is_some() { REST_AND_WAIT } else { REST }.to_owned(), &bar)?;
    let collect = |accepted: &_| args.wait.map(|wait| wait_for(args, wait, total, &bar, accepted));
    let (summary, results) = run.submit_all(&mut jobs, &|progress| watch.update(progress), collect)?;
    jobs.conclude(summary, results, &watch)
}

/// A file, and what the command line says about all its jobs.
struct JobFile<'a> {
    args: &'a SubmitArgs,
    path: &'a Path,
    options: JobOptions,
    setup: Option<Setup>,
    twice: WrittenTwice,
    datasets: Datasets,
}

/// What the check of a file has found.
#[derive(Default)]
struct Survey {
    total: usize,
    bad: Problems,
    /// The first job of each service, and of each set of needs within it.
    firsts: SortedMap<(ServiceName, Needs), Place>,
    /// The first command that sets no time limit.
    first_without_limit: Option<Place>,
}

impl Survey {
    /// Counts a job, and notes in the plan what it needs. Fails if it is too long.
    fn add(&mut self, place: Place, Draft { submit, options, .. }: Draft, plan: &mut Plan) -> Result<(), String> {
        let copy = Draft::new(submit.clone(), options.clone());
        Job::new(&plan.record.run, place.to_string(), copy, ()).map_err(|error| error.to_string())?;
        self.total += 1;
        let newness = |option: &&str| [checkpoint::OPTIONS, batch::OPTIONS].iter().position(|newer| newer == option);
        plan.newer_option = options.newer_option(&submit).into_iter().chain(plan.newer_option).max_by_key(newness);
        if plan.batches.len() < MAX_AFTER {
            plan.batches.extend(options.batch.filter(|batch| !plan.batches.contains(batch)));
        }
        if submit.timeout.is_none() && submit.service.as_str() == "shell" {
            self.first_without_limit.get_or_insert(place);
        }
        if self.firsts.len() < MAX_SERVICES {
            self.firsts.entry((submit.service, options.needs)).or_insert(place);
        }
        Ok(())
    }
}

impl<'a> JobFile<'a> {
    fn new(args: &'a SubmitArgs, path: &'a Path, plan: &Plan) -> Result<JobFile<'a>, Failure> {
        let setup = args.job.setup(Shell::Sh).map_err(Failure::Other)?;
        let twice = WrittenTwice::find(&args.to.open(), &plan.options, &args.files.paths());
        let datasets = args.files.datasets().map_err(Failure::Other)?;
        Ok(JobFile { args, path, options: plan.options.clone(), setup, twice, datasets })
    }

    fn find_inputs(&self) -> Result<Inputs, Failure> {
        let exclusions = self.args.files.exclude.exclusions(self.args.to.open(), None).map_err(Failure::Other)?;
        Inputs::for_many(&self.args.files.input, &self.args.files.dataset, Naming::LastPart, &exclusions)
            .map_err(Failure::Other)
    }

    fn unread(&self, error: io::Error) -> Failure {
        let what = format!("--file {}: {error}", self.path.display());
        if error.kind() == io::ErrorKind::InvalidData { Failure::unsent(what) } else { Failure::Other(what) }
    }

    /// The next job, or what is wrong with it.
    fn read(&self, reader: &mut Reader<impl Read>) -> Result<Option<Checked>, Failure> {
        let job = &self.args.job;
        let defaults = &|target: &_| job.defaults(target);
        let files = &self.args.files;
        let command = CommandOptions {
            inherited: job.inherited.as_ref(),
            env: &job.env,
            setup: self.setup.as_ref(),
            checkpoints: &job.checkpoint,
            datasets: Some(&self.datasets),
            conda: job.bundle.as_deref(),
            has_files: !files.input.is_empty() || files.dataset.iter().any(|path| path.is_relative()),
        };
        let settings = Settings { defaults, options: &self.options, command };
        let review = |draft: Draft| {
            if job.update && (draft.submit.key.is_some() || draft.options.batch != self.options.batch) {
                return Err("with --update, a job can have neither a `KEY` nor another `BATCH`".to_owned());
            }
            self.twice.check(&draft.submit.params).map(|()| draft).map_err(|error| error.to_string())
        };
        let next = reader.next_job(&settings).map_err(|error| self.unread(error))?;
        Ok(next.map(|(place, draft)| (place, draft.and_then(review))))
    }

    /// Checks every line, and completes the plan and the inputs. Returns the jobs, and the digest of the file.
    fn check(&self, plan: &mut Plan, inputs: &mut Inputs) -> Result<(Jobs<'_>, Vec<u8>), Failure> {
        let JobFile { args, path, .. } = self;
        let unread = |error| self.unread(error);
        let source: Box<dyn Read> =
            if path.as_os_str() == "-" { Box::new(io::stdin()) } else { Box::new(File::open(path).map_err(unread)?) };
        let mut text = Copying::new(Decoder::new(source));
        let mut reader = Reader::new(&mut text);
        let mut survey = Survey::default();
        let saved = &args.files.saved(&args.job);
        let incidental = inputs.leave_out_saved(saved);
        let mut misplaced = None;
        plan.batches.clear();
        // A line that is too long may have no end.
        while (args.skip_bad || !reader.is_in_long_line)
            && let Some((place, draft)) = self.read(&mut reader)?
        {
            if let Ok(draft) = &draft {
                inputs.add_named(incidental.named(&draft.submit.params, &[], saved), saved)?;
                misplaced = misplaced.or_else(|| Placement::copies(&args.files.input, &draft.submit.params).1);
            }
            if let Err(what) = draft.and_then(|draft| survey.add(place, draft, plan)) {
                survey.bad.add(place.line, what);
            }
        }
        survey.bad.name("line");
        if survey.bad.count > 0 && !args.skip_bad {
            let advice = "so nothing was sent; correct them, or add --skip-bad to skip them";
            return Err(Failure::Usage(format!("{} invalid lines in {}, {advice}", survey.bad.count, path.display())));
        } else if survey.total == 0 && args.job.update {
            return Err(Failure::EmptyUpdate);
        } else if survey.total + survey.bad.count == 0 {
            eprintln!("note: there are no jobs in {}", path.display());
        }
        if let Some(input) = misplaced {
            eprintln!("warning: {}", super::paths::arrives_at_top(&input));
        }
        plan.total = Some(survey.total);
        // With `--wait`, standard output is reserved for the results.
        plan.shows_answers = args.json && args.wait.is_none();
        let (text, digest) = text.finish().map_err(unread)?;
        let bar = progress_bar(survey.total);
        let refused = Problems::default();
        Ok((
            Jobs {
                file: self,
                reader: Reader::new(text),
                survey,
                bar,
                supplied: 0,
                refused,
                unsure: 0,
                advisors: Vec::new(),
                rejected: None,
            },
            digest,
        ))
    }

    /// Shares the inputs, and continues an interrupted run that had the same file, variables, setup and inputs.
    fn resume(&self, plan: &mut Plan, mut work: Vec<u8>, mut inputs: Inputs) {
        if !self.args.job.env.is_empty() {
            work.extend(spelled("%", &[&self.args.job.env]).0.bytes());
        }
        if let Some(Setup { command, name, .. }) = &self.setup {
            work.extend(spelled("Setup { command: %, name: %, run: None, inputs: None }", &[command, name]).0.bytes());
        }
        work.extend(self.args.job.spelled_paths().0.bytes());
        work.extend(self.datasets.spelled().bytes());
        // In the record of an earlier release, the times of the files count too.
        let with_times = [&work, inputs.root().to_string().as_bytes()].concat();
        if !inputs.is_empty() {
            plan.share(inputs);
            plan.flattened.clone_from(&self.args.files.input);
        }
        work.extend(plan.content.bytes());
        plan.is_private = !self.args.files.input.is_empty();
        plan.resume_same_jobs(if plan.has_record(&with_times) { &with_times } else { &work });

        let total = plan.total.unwrap_or_default();
        let before = plan.record.count.min(total);
        let done = format!("{total} jobs were already accepted {} ago", age_text(plan.record.age));
        let again = "To submit all again: --again";
        if before > 0 && before == total && plan.wait.is_some() {
            eprintln!("all {done}; waiting only for their results. {again}");
        } else if before > 0 {
            let rest = total - before;
            eprintln!("{before} of {done}, in a run that was interrupted; submitting only the other {rest}. {again}");
        }
    }
}

/// The jobs of a checked file, and what has become of them.
struct Jobs<'a> {
    file: &'a JobFile<'a>,
    reader: Reader<SpooledTempFile>,
    survey: Survey,
    bar: ProgressBar,
    supplied: u64,
    refused: Problems,
    /// How many of the refused jobs a master may have all the same.
    unsure: usize,
    advisors: Vec<Advisor>,
    /// Why the last job that the engine has rejected cannot be sent.
    rejected: Option<engine::Error>,
}

impl Jobs<'_> {
    fn next_valid(&mut self) -> Result<Option<(Place, Draft)>, Failure> {
        while let Some((place, draft)) = self.file.read(&mut self.reader)? {
            let Ok(mut draft) = draft else { continue };
            self.supplied += 1;
            if self.file.args.job.update {
                draft.options.set_place(self.supplied);
            }
            return Ok(Some((place, draft)));
        }
        Ok(None)
    }

    /// Prints the summary, and returns the exit code.
    fn conclude(self, sent: Summary<Awaited>, results: Option<Results>, watch: &Watch) -> Result<u8, Failure> {
        let Summary { outcome, took, submitter, is_mixed } = sent;
        self.bar.finish_and_clear();
        self.refused.name("line");
        let sum = summary(&submitter.exchange.jobs, self.unsure, submitter.earlier, self.survey.bad.count, took);
        // With `--json` or `--wait`, standard output is reserved for answers or results.
        let is_reserved = self.file.args.json || results.is_some();
        let printed = if is_reserved { writeln!(io::stderr(), "{sum}") } else { writeln!(io::stdout(), "{sum}") };
        outcome.map_err(|error| watch.failure(error))?;
        if let (missing @ 1.., Some(error)) = (self.survey.total - submitter.added, self.rejected) {
            return Err(watch.failure(format!("{missing} jobs are too long with --input: {error}")));
        }
        let (code, have_ended) = results.map_or((exit::OK, true), told);
        if submitter.exchange.jobs.gave_up {
            eprintln!("error: {}", watch.unfinished());
        } else if have_ended {
            submitter.record.finish();
        }
        Ok(if self.refused.count == 0 && printed.is_ok() && !is_mixed { code } else { exit::FAILURE })
    }
}

impl Supply for Jobs<'_> {
    type About = Awaited;

    fn next(&mut self) -> io::Result<Next<Awaited>> {
        let Some((place, draft)) = self.next_valid().map_err(io::Error::other)? else { return Ok(Next::End) };
        let about = Awaited { place, key: draft.submit.key.clone() };
        Ok(Next::Job(Box::new(draft), place.to_string(), about))
    }

    fn reject(&mut self, error: engine::Error) {
        self.rejected = Some(error);
    }

    fn settle(&mut self, verdicts: &[(Awaited, Verdict)], master: &Connection) {
        let args = self.file.args;
        if args.wait.is_none() {
            self.bar.inc(verdicts.len() as u64);
        }
        for (Awaited { place, key }, verdict) in verdicts {
            match verdict {
                Verdict::Accepted(id) => {
                    let is_first = self.survey.firsts.values().any(|first| first == place);
                    if is_first && let Some(note) = nobody_offers(&mut args.to.open(), id) {
                        self.bar.suspend(|| eprintln!("line {place}: {note}"));
                    }
                    if is_first {
                        let bar = self.bar.clone();
                        self.advisors
                            .extend(Advisor::start(master, id, move |note| bar.suspend(|| eprintln!("{note}"))));
                    }
                    if self.survey.first_without_limit == Some(*place) {
                        self.bar.suspend(|| note_time_limit(&mut master.another(), id));
                    }
                }
                Verdict::Refused(why) | Verdict::Unsure(why) => {
                    let is_unsure = matches!(verdict, Verdict::Unsure(_));
                    self.unsure += usize::from(is_unsure);
                    self.refused.add(place, why.clone());
                    if args.wait.is_some() {
                        let status = if is_unsure { "UNKNOWN" } else { "REFUSED" };
                        // A closed pipe is not an error.
                        let _ = io::stdout().write_all(&row(*place, None, key.as_deref(), status, None, Some(why)));
                    }
                }
            }
        }
    }
}

/// How the jobs have ended, and how many of their results are cut.
type Results = Result<(Tally, usize), ResultsError>;

/// Prints the results of the accepted jobs, and the progress.
fn wait_for(
    args: &SubmitArgs,
    wait: WaitLimit,
    total: usize,
    bar: &ProgressBar,
    accepted: &Backlog<Awaited>,
) -> Results {
    let until = wait.0.map(|wait| Instant::now() + wait);
    let mut told = Instant::now();
    let mut cut = 0;
    let mut seen = Tally::default();
    let tally = results(accepted, Exchange::patient(&args.to.open(), show), until, &mut |jobs, tally| {
        for job in jobs.iter().filter(|job| job.result.is_some_and(is_cut)) {
            cut += 1;
            let id = printable(job.id.as_str());
            bar.suspend(|| eprintln!("line {}: the result of job {id} has only a part of its output", job.about.place));
        }
        seen = tally;
        let Tally { ok, failed, .. } = tally;
        if bar.is_hidden() && told.elapsed() >= TOLD_EVERY {
            told = Instant::now();
            eprintln!("{} of {total} jobs have ended, {failed} of them failed", ok + failed);
        }
        bar.set_position((ok + failed) as u64);
        bar.suspend(|| io::stdout().write_all(&rows(jobs)).and_then(|()| io::stdout().flush()))
    });
    match tally {
        // A closed pipe is no error, but it does not undo a failure.
        Err(ResultsError::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe && seen.failed + cut > 0 => {
            Ok((seen, cut))
        }
        tally => Ok((tally?, cut)),
    }
}

/// Prints how the jobs ended. Returns the exit code, and whether all have ended.
fn told(results: Results) -> (u8, bool) {
    match results {
        Ok((tally, cut)) => {
            let code = report(tally);
            (if cut > 0 { exit::FAILURE } else { code }, tally.unfinished == 0)
        }
        Err(ResultsError::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => (exit::OK, true),
        Err(error) => {
            eprintln!("error: results are missing: {error}; {REST_AND_WAIT}");
            (code_of(&error), false)
        }
    }
}

/// `10000 accepted in 0.31 s (32258/s), 0 refused`. `before`: jobs that were accepted in an interrupted run.
fn summary(jobs: &Pipeline, unsure: usize, before: usize, bad: usize, took: Duration) -> String {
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
    // After an interruption, the known keys are from the same file.
    if jobs.known > 0 && before == 0 {
        text += &format!(", {} were known by their keys", jobs.known);
    }
    if bad > 0 {
        text += &format!(", {bad} invalid lines skipped");
    }
    text
}

#[cfg(test)]
mod tests {
    use mutirao_client::engine::pipeline::Fate;

    use super::*;

    #[test]
    fn the_sum_tells_rate_refusals_and_what_was_known_or_left_out() {
        let mut jobs = Pipeline::new(3);
        jobs.take();
        jobs.settle(0, Fate::Accepted { known: false });
        jobs.settle(1, Fate::Refused("no".to_owned()));
        assert_eq!(summary(&jobs, 0, 0, 0, Duration::from_millis(500)), "1 accepted in 0.50 s (2/s), 1 refused");
        jobs.settle(2, Fate::Accepted { known: true });
        let text = summary(&jobs, 0, 0, 4, Duration::from_millis(500));
        assert_eq!(text, "2 accepted in 0.50 s (4/s), 1 refused, 1 were known by their keys, 4 invalid lines skipped");
    }
}

//! `node submit --file`: submits a file of jobs over one connection, with a progress bar and a summary. With `--wait`
//! it also prints their results. It reports why it waits, and how many jobs were accepted if it is interrupted.

use std::fmt;
use std::fs;
use std::io::{self, IsTerminal, Read, Write};
use std::path::Path;
use std::process;
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, select, unbounded};
use indicatif::style::TemplateError;
use indicatif::{ProgressBar, ProgressState, ProgressStyle};
use mutirao_api::failover::ask_about;
use mutirao_api::waiting::{nobody_offers, status_query};
use mutirao_bulk::exchange::{self, Exchange};
use mutirao_bulk::job_file::{self, Jobs, Place};
use mutirao_bulk::pipeline::Pipeline;
use mutirao_bulk::record::Record;
use mutirao_bulk::results::{Awaited, ResultsError, Tally, results, row, rows};
use mutirao_command::interrupts::interrupts;
use mutirao_store::default_base;
use mutirao_wire::files::RESULT_IN_FILE;
use mutirao_wire::text::printable;
use mutirao_wire::text::to_utf8;
use mutirao_wire::time::age_text;
use mutirao_wire::{ErrorCode, JobId, JobRef, Json};

use super::submit::SubmitArgs;
use super::work::WaitLimit;
use crate::cli::exit;
use crate::cli::node_args::ToArgs;
use crate::cli::output::command_output::left_out;

/// Maximum number of invalid or refused lines that are listed.
const NAMED: usize = 20;

/// The remaining jobs are given up if no job is accepted for this long.
pub(crate) const GIVE_UP: Duration = Duration::from_secs(60);

/// How to continue after an interruption.
const REST: &str = "submit the same file again within 20 h to send only the others";

/// How to continue after an interruption, with `--wait`.
const REST_AND_WAIT: &str = "run the same command within 20 h to send only the others and wait for all results";

/// Time between two progress messages if there is no terminal for a progress bar.
const TOLD_EVERY: Duration = Duration::from_secs(10);

/// Submits the jobs of a file and returns the exit code, or an error sentence.
pub(crate) fn submit(args: &SubmitArgs, file: &Path) -> Result<u8, String> {
    let mut bytes = Vec::new();
    let read = match file.as_os_str() == "-" {
        true => io::stdin().lock().read_to_end(&mut bytes).map(|_| bytes),
        false => fs::read(file),
    };
    let text = to_utf8(read.map_err(|error| format!("--file {}: {error}", file.display()))?);
    let mut record = record(args, &text);
    let defaults = |target: &_| args.job.defaults(target);
    let (jobs, bad) = job_file::read(
        &text,
        &record.run,
        &|place| record.accepted.contains_key(place),
        &defaults,
        &args.job.options(),
    );
    drop(text);
    name(bad.iter().map(|(line, what)| (line.to_string(), what.as_str())));
    if !bad.is_empty() && !args.skip_bad {
        if record.accepted.is_empty() {
            record.finish();
        }
        let (count, file) = (bad.len(), file.display());
        eprintln!(
            "error: {count} invalid lines in {file}, so nothing was sent; correct them, or add --skip-bad to skip them"
        );
        return Ok(exit::USAGE);
    }
    let before = record.accepted.len();
    let total = before + jobs.len();
    let age = age_text(record.age);
    if total == 0 && bad.is_empty() {
        eprintln!("note: there are no jobs in {}", file.display());
    } else if before == total && before > 0 && args.wait.is_some() {
        eprintln!(
            "all {total} jobs were already accepted {age} ago; waiting only for their results. To submit all again: --again"
        );
    } else if before > 0 {
        eprintln!(
            "{before} of {total} jobs were already accepted {age} ago, in a run that was interrupted; submitting only the \
             other {}. To submit all again: --again",
            jobs.len()
        );
    }

    let bar = &progress(if args.wait.is_some() { total } else { jobs.len() });
    let rest = if args.wait.is_some() { REST_AND_WAIT } else { REST };
    let progress = |done: &Pipeline| Progress {
        total,
        accepted: before + done.accepted,
        done: done.is_done(),
        trouble: done.last_trouble.clone(),
        rest,
    };
    // With `--wait`, standard output is reserved for the results.
    let show = args.json && args.wait.is_none();
    let mut exchange = Exchange::new(jobs.len(), &args.to.open(), show);
    let found = choose_master(&args.to, &mut exchange, &jobs, &mut record)?;
    let started = Instant::now();
    let (outcome, took, results) = thread::scope(|scope| {
        let interrupts = interrupts(false)?;
        let (news, heard) = unbounded();
        let start = progress(&exchange.jobs);
        let watch = move || watch(start, &heard, &interrupts, bar);
        thread::Builder::new().name("watch".to_owned()).spawn_scoped(scope, watch)?;
        let (accept, accepted) = unbounded();
        let wait_for = |wait| {
            let results = move || wait_for(args, wait, total, bar, &accepted);
            thread::Builder::new().name("results".to_owned()).spawn_scoped(scope, results)
        };
        let results = args.wait.map(wait_for).transpose()?;
        let await_job = |place: Place, job_id: &JobId| {
            // Without `--wait`, or if the results cannot be printed any more, nobody receives this.
            let key = jobs.key(place).map(str::to_owned);
            let _: Result<(), _> = accept.send((job_id.clone(), Awaited { place, key }));
        };
        let known = record.accepted.iter().filter_map(|(place, id)| Some((Place::parse(place)?, id)));
        known.for_each(|(place, id)| await_job(place, id));
        found.iter().for_each(|(job, id)| await_job(jobs.place(*job), id));
        let outcome = exchange::submit(&mut exchange, &jobs, GIVE_UP, |exchange, accepted| {
            let done = &exchange.jobs;
            record.note_master(exchange.address());
            accepted.iter().for_each(|(job, id)| record.note(&jobs.place(*job).to_string(), id));
            record.flush();
            if args.wait.is_none() {
                bar.set_position(done.accepted as u64 + done.refused.len() as u64);
            }
            let _: Result<(), _> = news.send(progress(done));
            for (job, id) in accepted {
                await_job(jobs.place(*job), id);
                if jobs.first_of(*job).is_some()
                    && let Some(note) = nobody_offers(&mut args.to.open(), id)
                {
                    bar.suspend(|| eprintln!("line {}: {note}", jobs.place(*job)));
                }
            }
        });
        let took = started.elapsed();
        // Closing the channel tells the thread that no more jobs follow. It ends after the last result.
        drop(accept);
        let results = results.map(|thread| thread.join().expect("the thread of the results does not panic"));
        Ok((outcome, took, results))
    })
    .map_err(|error: io::Error| format!("cannot start a thread: {error}"))?;
    bar.finish_and_clear();

    let done = &exchange.jobs;
    name(done.refused.iter().map(|(job, why)| (jobs.place(*job).to_string(), why.as_str())));
    let sum = summary(done, before, bad.len(), took);
    if results.is_some() {
        for (job, why) in &done.refused {
            let place = jobs.place(*job);
            let status = if done.unsure().contains(job) { "UNKNOWN" } else { "REFUSED" };
            // A closed pipe is not an error.
            let _: io::Result<()> = io::stdout().write_all(&row(place, None, jobs.key(place), status, None, Some(why)));
        }
    }
    // With `--json` or `--wait`, standard output is reserved for answers or results.
    let printed =
        if args.json || results.is_some() { writeln!(io::stderr(), "{sum}") } else { writeln!(io::stdout(), "{sum}") };
    let progress = progress(done);
    if let Err(error) = outcome {
        let rest = if progress.accepted > 0 { format!("\nerror: {}", progress.unfinished()) } else { String::new() };
        return Err(format!("{error}{rest}"));
    }
    let (code, ended) = results.map_or((exit::OK, true), told);
    if done.gave_up {
        eprintln!("error: {}", progress.unfinished());
    } else if ended {
        record.finish();
    }
    let fine = done.refused.is_empty() && printed.is_ok();
    Ok(if fine { code } else { exit::FAILURE })
}

/// Leads the exchange to a master that is there. Returns the jobs that other masters have from an earlier run, which are
/// not sent. Fails if a master is away that may have unrecorded jobs of an interrupted run, since they would be doubled.
fn choose_master(
    to: &ToArgs,
    exchange: &mut Exchange,
    jobs: &Jobs,
    record: &mut Record,
) -> Result<Vec<(usize, JobId)>, String> {
    if jobs.is_empty() {
        return Ok(Vec::new());
    }
    let mut talk = to.join().map_err(|error| error.to_string())?;
    for master in &record.masters {
        talk.move_to(master);
        let advice =
            "the interrupted run has sent jobs there, so try again when it is back, or add --again to send all";
        talk.connect().map_err(|error| format!("{error}; {advice}"))?;
    }
    exchange.move_to(talk.address());
    let has_own_key = |job: &usize| talk.masters().are_several_named() && jobs.key(jobs.place(*job)).is_some();
    let doubtful: Vec<usize> = (0..jobs.len()).filter(|job| record.masters.len() > 1 || has_own_key(job)).collect();
    record.note_master(talk.address());
    record.flush();
    Ok(if doubtful.is_empty() { Vec::new() } else { exchange.find_keys(jobs, &doubtful).into_iter().collect() })
}

/// Prints the results of the accepted jobs, and the progress. Also returns how many results are cut.
fn wait_for(
    args: &SubmitArgs,
    wait: WaitLimit,
    total: usize,
    bar: &ProgressBar,
    accepted: &Receiver<(JobId, Awaited)>,
) -> Result<(Tally, usize), ResultsError> {
    let until = wait.0.map(|wait| Instant::now() + wait);
    let mut told = Instant::now();
    let mut cut = 0;
    let tally = results(accepted, Exchange::patient(&args.to.open()), until, &mut |jobs, tally| {
        for job in jobs.iter().filter(|job| job.result.is_some_and(is_cut)) {
            cut += 1;
            let id = printable(job.id.as_str());
            bar.suspend(|| eprintln!("line {}: the result of job {id} has only a part of its output", job.about.place));
        }
        let Tally { ok, failed, .. } = tally;
        if bar.is_hidden() && told.elapsed() >= TOLD_EVERY {
            told = Instant::now();
            eprintln!("{} of {total} jobs have ended, {failed} of them failed", ok + failed);
        }
        bar.set_position((ok + failed) as u64);
        bar.suspend(|| io::stdout().write_all(&rows(jobs)).and_then(|()| io::stdout().flush()))
    })?;
    Ok((tally, cut))
}

fn is_cut(result: &Json) -> bool {
    result.as_str() == RESULT_IN_FILE || left_out(result).is_some()
}

/// Prints how the jobs ended. Returns the exit code, and whether all have ended.
fn told(results: Result<(Tally, usize), ResultsError>) -> (u8, bool) {
    match results {
        Ok((tally, cut)) => {
            let code = tally.report();
            (if cut > 0 { exit::FAILURE } else { code }, tally.unfinished == 0)
        }
        Err(ResultsError::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => (exit::OK, true),
        Err(error) => {
            eprintln!("error: results are missing: {error}; {REST_AND_WAIT}");
            (error.exit_code(), false)
        }
    }
}

/// Opens the record of an interrupted run of the same file. The record is ignored if the master no longer knows the
/// last accepted job: its jobs were in memory only, or its state was discarded.
fn record(args: &SubmitArgs, text: &[u8]) -> Record {
    let opened = default_base().map_err(io::Error::other).and_then(|base| Record::open(&base, &args.to.to, text));
    let mut record = match opened {
        Ok(record) => record,
        Err(error) => {
            eprintln!("note: cannot record progress, so after an interruption all jobs would be sent again: {error}");
            return Record::unkept();
        }
    };
    let begun = if args.again { record.begin_anew() } else { Ok(()) };
    if let Some(last) = record.last.take() {
        let last = JobRef::Id(last);
        let found = ask_about(&mut args.to.open(), &last, &status_query(last.clone(), None));
        if found.is_err_and(|error| error.is_code(&ErrorCode::NotFound) && !error.retry()) {
            // Keep the keys of that run, so that a job that the master still knows is not submitted twice.
            record.accepted.clear();
        }
    }
    if begun.is_err() { Record::unkept() } else { record }
}

/// Prints the first problems with their places in the file. Consecutive places with the same problem are combined.
pub(crate) fn name<'a>(places: impl Iterator<Item = (String, &'a str)>) {
    let mut groups: Vec<(String, String, &str)> = Vec::new();
    for (place, what) in places {
        match groups.last_mut() {
            Some((_, last, same)) if *same == what => *last = place,
            _ => groups.push((place.clone(), place, what)),
        }
    }
    for (first, last, what) in groups.iter().take(NAMED) {
        let lines = if first == last { format!("line {first}") } else { format!("lines {first} to {last}") };
        eprintln!("{lines}: {}", printable(what));
    }
    if groups.len() > NAMED {
        eprintln!("... and {} more", groups.len() - NAMED);
    }
}

/// `10000 accepted in 0.31 s (32258/s), 0 refused`. `before`: jobs that were accepted in an interrupted run.
fn summary(jobs: &Pipeline, before: usize, bad: usize, took: Duration) -> String {
    let seconds = took.as_secs_f64();
    // Avoid a division by zero.
    let rate = jobs.accepted as f64 / seconds.max(1e-6);
    let unsure = jobs.refused.iter().filter(|(job, _)| jobs.unsure().contains(job)).count();
    let mut text =
        format!("{} accepted in {seconds:.2} s ({rate:.0}/s), {} refused", jobs.accepted, jobs.refused.len() - unsure);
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

pub(crate) fn progress(total: usize) -> ProgressBar {
    if !io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    ProgressBar::new(total as u64).with_style(style().unwrap_or_else(|_| ProgressStyle::default_bar()))
}

fn style() -> Result<ProgressStyle, TemplateError> {
    let rate = |state: &ProgressState, out: &mut dyn fmt::Write| {
        // Errors when drawing the progress bar are ignored.
        let _ = write!(out, "{:.0}/s", state.per_sec());
    };
    Ok(ProgressStyle::with_template("{bar:30} {human_pos}/{human_len}  {rate}  {eta} left")?.with_key("rate", rate))
}

/// Time without progress after which the reason is reported.
const SILENT: Duration = Duration::from_secs(2);

/// Time between repeated reports.
const AGAIN: Duration = Duration::from_secs(15);

/// How often to check the progress.
const LOOK: Duration = Duration::from_millis(100);

/// Progress of the submission.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Progress {
    /// Number of jobs in the file.
    total: usize,
    /// Number of accepted jobs, including those of an interrupted run.
    accepted: usize,
    /// True once every job has been accepted or refused.
    done: bool,
    /// Why the last job was not accepted, if the master gave a reason.
    trouble: String,
    /// How to submit the others after an interruption.
    rest: &'static str,
}

impl Progress {
    /// `412 of 1000 jobs were accepted; ...`.
    fn unfinished(&self) -> String {
        format!("{} of {} jobs were accepted; {}", self.accepted, self.total, self.rest)
    }
}

/// Reports the progress until no more `news` can follow. On Ctrl-C and SIGTERM it reports the accepted jobs and ends the
/// process.
fn watch(progress: Progress, news: &Receiver<Progress>, interrupts: &Receiver<()>, bar: &ProgressBar) {
    let mut waiting = Waiting { progress, since: Instant::now(), told: None };
    loop {
        select! {
            recv(news) -> new => match new {
                Ok(progress) => waiting.update(progress),
                Err(_) => return,
            },
            recv(interrupts) -> _ => {
                bar.finish_and_clear();
                eprintln!("interrupted: {}", waiting.progress.unfinished());
                process::exit(exit::INTERRUPTED.into());
            }
            default(LOOK) => {
                if let Some(text) = waiting.report(Instant::now()) {
                    bar.suspend(|| eprintln!("{text}"));
                }
            }
        }
    }
}

/// Decides when the reason for waiting is reported.
struct Waiting {
    progress: Progress,
    /// When a job was last accepted, and when the reason was last reported.
    since: Instant,
    told: Option<Instant>,
}

impl Waiting {
    fn update(&mut self, progress: Progress) {
        if self.progress.accepted != progress.accepted {
            (self.since, self.told) = (Instant::now(), None);
        }
        self.progress = progress;
    }

    /// A message about the reason for waiting, if one is due.
    fn report(&mut self, now: Instant) -> Option<String> {
        let quiet = now.saturating_duration_since(self.told.unwrap_or(self.since));
        if self.progress.done || quiet < if self.told.is_some() { AGAIN } else { SILENT } {
            return None;
        }
        self.told = Some(now);
        let Progress { total, accepted, trouble, .. } = &self.progress;
        let reason = if trouble.is_empty() { "the master has not answered yet" } else { trouble };
        let left = GIVE_UP.saturating_sub(now.saturating_duration_since(self.since)).as_secs();
        let reason = printable(reason);
        Some(format!(
            "waiting: {reason}. {accepted} of {total} jobs are accepted; giving up after {left} s without progress"
        ))
    }
}

#[cfg(test)]
mod tests {
    use mutirao_bulk::pipeline::Fate;

    use super::*;

    #[test]
    fn the_progress_bar_has_a_template_that_is_one() {
        style().unwrap();
    }

    #[test]
    fn the_sum_tells_rate_refusals_and_what_was_known_or_left_out() {
        let mut jobs = Pipeline::new(3);
        jobs.take();
        jobs.settle(0, Fate::Accepted { known: false });
        jobs.settle(1, Fate::Refused("no".to_owned()));
        assert_eq!(summary(&jobs, 0, 0, Duration::from_millis(500)), "1 accepted in 0.50 s (2/s), 1 refused");
        jobs.settle(2, Fate::Accepted { known: true });
        let text = summary(&jobs, 0, 4, Duration::from_millis(500));
        assert_eq!(text, "2 accepted in 0.50 s (4/s), 1 refused, 1 were known by their keys, 4 invalid lines skipped");
    }

    #[test]
    fn a_wait_is_told_with_its_reason_and_not_all_the_time() {
        let start = Instant::now();
        let trouble = "the queue holds 5 jobs".to_owned();
        let progress = Progress { total: 9, accepted: 5, done: false, trouble, rest: "" };
        let mut waiting = Waiting { progress, since: start, told: None };
        assert_eq!(waiting.report(start + Duration::from_secs(1)), None);
        let text = waiting.report(start + SILENT).unwrap();
        assert!(text.contains("the queue holds 5 jobs. 5 of 9 jobs are accepted; giving up after 58 s"), "{text}");
        assert_eq!(waiting.report(start + SILENT * 2), None);
        waiting.progress.trouble.clear();
        assert!(waiting.report(start + SILENT + AGAIN).unwrap().contains("has not answered"));
        waiting.progress.done = true;
        assert_eq!(waiting.report(start + SILENT + AGAIN * 2), None);
    }
}

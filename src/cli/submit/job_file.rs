//! `node submit --file`: submits a file of jobs over one connection, with a progress bar and a summary. With `--wait`
//! it also prints their results. It reports why it waits, and how many jobs were accepted if it is interrupted.
//!
//! The file is read twice, to check all of it and to send it. Neither needs more memory for a longer file.

use std::error::Error;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use mutirao_batch::exchange::Exchange;
use mutirao_batch::fields::new_key;
use mutirao_batch::job_file::{Copying, Place, Reader, Settings};
use mutirao_batch::pipeline::Pipeline;
use mutirao_batch::record::Record;
use mutirao_batch::results::{Awaited, ResultsError, Tally, results, row, rows};
use mutirao_batch::shelf::Backlog;
use mutirao_batch::submitter::{Submitter, Verdict};
use mutirao_client::batches::Identity;
use mutirao_client::files::inputs::{Inputs, Naming};
use mutirao_client::waiting::nobody_offers;
use mutirao_sorted::SortedSet;
use mutirao_wire::files::RESULT_IN_FILE;
use mutirao_wire::text::{Decoder, printable};
use mutirao_wire::time::age_text;
use mutirao_wire::{BatchName, JobOptions, Json, MAX_SERVICES, Submit, batch, checkpoint};

use super::SubmitArgs;
use super::job_args::note_time_limit;
use super::submitting::{self, GIVE_UP, Problems, Watch, choose_master, progress_bar};
use super::twice::WrittenTwice;
use super::update::{Run, note_earlier_jobs};
use super::work::WaitLimit;
use crate::cli::exit;
use crate::cli::output::command_output::left_out;

/// How to continue after an interruption.
const REST: &str = "submit the same file again within 20 h to send only the others";

/// How to continue after an interruption, with `--wait`.
const REST_AND_WAIT: &str = "run the same command within 20 h to send only the others and wait for all results";

/// Time between two progress messages if there is no terminal for a progress bar.
const TOLD_EVERY: Duration = Duration::from_secs(10);

/// What the check of a file has found.
#[derive(Default)]
struct Survey {
    total: usize,
    bad: Problems,
    newer_option: Option<&'static str>,
    /// The first job of each service, and of each set of needs within it.
    firsts: Vec<Place>,
    batches: SortedSet<BatchName>,
}

/// Checks every line. Without `skip_bad` it stops at a line that is too long, which may have no end.
fn check(
    text: impl Read,
    settings: &Settings<'_>,
    skip_bad: bool,
    mut review: impl FnMut(&Submit, &mut JobOptions) -> Result<(), String>,
) -> io::Result<Survey> {
    let mut survey = Survey::default();
    let mut kinds = SortedSet::new();
    let mut reader = Reader::new(text);
    while (skip_bad || !reader.is_in_long_line)
        && let Some(checked) = reader.next_job_with(settings, &mut review)?
    {
        match checked {
            Ok((job, kind)) => {
                if kinds.len() < MAX_SERVICES && kinds.insert(kind) {
                    survey.firsts.push(job.about.place);
                }
                let newness = |option: &&str| [checkpoint::OPTIONS, batch::OPTIONS].iter().position(|it| it == option);
                survey.newer_option = job.newer_option.into_iter().chain(survey.newer_option).max_by_key(newness);
                survey.total += 1;
            }
            Err((line, what)) => survey.bad.add(line, what),
        }
    }
    Ok(Survey { batches: reader.batches, ..survey })
}

/// Submits the jobs of a file and returns the exit code.
pub(crate) fn submit(args: &SubmitArgs, file: &Path) -> Result<u8, Box<dyn Error>> {
    let unread = |error| format!("--file {}: {error}", file.display());
    let source: Box<dyn Read> =
        if file.as_os_str() == "-" { Box::new(io::stdin()) } else { Box::new(File::open(file).map_err(unread)?) };
    let defaults = |target: &_| args.job.defaults(target);
    let env = &args.job.env;
    let setup = args.job.setup(args.shell.unwrap_or(mutirao_batch::inputs::Shell::Sh))?;
    let setup = setup.as_ref();
    let exclusions = args.files.exclude.exclusions(args.to.open(), None)?;
    let mut files = Inputs::for_many(&args.files.input, Naming::LastPart, &exclusions)?;
    let mut options = args.job.options();
    let mut text = Copying::new(Decoder::new(source));
    let settings = Settings { run: &new_key(), defaults: &defaults, options: &options, env, setup };
    let twice = WrittenTwice::find(&args.to, &options, &args.files.paths());
    let named = options.batch.clone();
    let review = |submit: &Submit, options: &mut JobOptions| {
        if args.job.update && (submit.key.is_some() || options.batch != named) {
            return Err("with --update, a job can have neither a `KEY` nor another `BATCH`".to_owned());
        }
        twice.check(&submit.params)
    };
    let Survey { total, bad, newer_option, firsts, batches } = match check(&mut text, &settings, args.skip_bad, review)
    {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            return Ok(exit::error(exit::USAGE, format!("{}; nothing was sent", unread(error))));
        }
        survey => survey.map_err(unread)?,
    };
    bad.name("line");
    if bad.count > 0 && !args.skip_bad {
        eprintln!(
            "error: {} invalid lines in {}, so nothing was sent; correct them, or add --skip-bad to skip them",
            bad.count,
            file.display()
        );
        return Ok(exit::USAGE);
    }
    let (text, mut work) = text.finish().map_err(unread)?;
    if !env.is_empty() {
        work.extend(format!("{env:?}").bytes());
    }
    work.extend(setup.iter().flat_map(|setup| format!("{setup:?}").into_bytes()));
    if args.job.update && total == 0 {
        return Ok(exit::error(exit::USAGE, super::update::NO_JOBS));
    }
    let content = if files.is_empty() { String::new() } else { files.digest() };
    // In the record of an earlier release, the times of the files count too.
    let with_times = [&work, files.root().to_string().as_bytes()].concat();
    let work =
        if submitting::has_record(&args.to, &with_times) { with_times } else { [&work, content.as_bytes()].concat() };
    let record = if args.job.update { Record::unkept() } else { submitting::record(&args.to, &work, args.again) };
    let before = record.count.min(total);
    let age = age_text(record.age);
    if total == 0 && bad.count == 0 {
        eprintln!("note: there are no jobs in {}", file.display());
    } else if before == total && before > 0 && args.wait.is_some() {
        eprintln!(
            "all {total} jobs were already accepted {age} ago; waiting only for their results. To submit all again: --again"
        );
    } else if before > 0 {
        eprintln!(
            "{before} of {total} jobs were already accepted {age} ago, in a run that was interrupted; submitting only the \
             other {}. To submit all again: --again",
            total - before
        );
    }
    let mut master = if before < total { choose_master(&args.to, &record, newer_option)? } else { args.to.open() };
    let mut batch = Run::new(args.job.mode(args.again, !args.files.input.is_empty()), &mut master, &options, &record)?;
    let mut reader = Reader::new(text);
    let mut places = 1..;
    // The next job, and the earlier one that is kept in its place.
    let mut next = |reader: &mut Reader<_>, settings: &Settings<'_>, batch: &mut Run| {
        let mut kept = None;
        let checked = reader.next_job_with(settings, &mut |submit, options| {
            review(submit, options)?;
            if let Some(place) = places.next().filter(|_| args.job.update) {
                options.set_place(place);
            }
            if options.batch.is_some() {
                kept = batch.find(Identity::of(submit, options, submit.params.as_str(), &content), options);
            }
            Ok(())
        });
        checked.map(|checked| checked.map(|checked| (checked, kept))).map_err(unread)
    };
    if args.dry_run {
        batch.compare(&options, None)?;
        while next(&mut reader, &settings, &mut batch)?.is_some() {}
        return Ok(batch.print_plan(args.json));
    }
    let mut hold = None;
    if before < total {
        hold = files.share(&record.run, &mut master, &mut options)?;
        args.job.name_run(&mut options);
        // Directories among the inputs are a newer option, too.
        master.require(newer_option.or(options.newer_option(&defaults(&"shell".parse()?))))?;
    }

    let batches = Vec::from_iter(batches);
    if !args.job.update && record.masters.is_empty() {
        batches.iter().for_each(|name| note_earlier_jobs(&master, name));
    }
    batch.mark(&master, &batches, &record, Some(total))?;
    let bar = &progress_bar(total);
    let rest = if args.wait.is_some() { REST_AND_WAIT } else { REST };
    let watch = Watch::start(Some(total), rest.to_owned(), &record, bar, batch.open.share())?;
    batch.compare(&options, args.wait.map(|wait| wait.0))?;
    let run = record.run.clone();
    let settings = Settings { run: &run, defaults: &defaults, options: &options, env, setup };
    // With `--wait`, standard output is reserved for the results.
    let exchange = Exchange::new(0, &master, args.json && args.wait.is_none());
    let mut submitter = Submitter::new(exchange, record, GIVE_UP);
    submitter.is_pinned = hold.is_some() || options.after.is_some() || args.job.update;
    let accepted = Backlog::default();
    let mut refused = Problems::default();
    let mut unsure = 0;
    let send = || -> Result<(), Box<dyn Error>> {
        // The marks must not outlive the submitting.
        let mut batch = batch;
        loop {
            while submitter.has_room()
                && let Some((checked, kept)) = next(&mut reader, &settings, &mut batch)?
            {
                let Ok((job, _)) = checked else { continue };
                match kept {
                    Some(id) => submitter.keep(id, job.about),
                    None => submitter.add(job)?,
                }
            }
            batch.flush()?;
            if submitter.is_idle() {
                let missing = total - submitter.added;
                return if missing == 0 {
                    // A run of which nothing was accepted leaves its batch as it was.
                    let is_void = refused.count == total && unsure == 0 && !args.job.update;
                    if refused.count == 0 || is_void { batch.finish(0) } else { Ok(()) }
                } else {
                    Err(format!("{missing} jobs are too long with --input").into())
                };
            }
            watch.update(&submitter);
            let verdicts = submitter.turn()?;
            watch.update(&submitter);
            if args.wait.is_none() {
                bar.inc(verdicts.len() as u64);
            }
            let mut awaited = Vec::new();
            for (job, verdict) in verdicts {
                let (status, why) = match verdict {
                    Verdict::Accepted(id) => {
                        if firsts.binary_search(&job.place).is_ok()
                            && let Some(note) = nobody_offers(&mut args.to.open(), &id)
                        {
                            bar.suspend(|| eprintln!("line {}: {note}", job.place));
                        }
                        if reader.first_without_limit == Some(job.place) {
                            bar.suspend(|| note_time_limit(&mut submitter.exchange.client.another(), &id));
                        }
                        awaited.extend(args.wait.map(|_| (id, job)));
                        continue;
                    }
                    Verdict::Refused(why) => ("REFUSED", why),
                    Verdict::Unsure(why) => ("UNKNOWN", why),
                };
                unsure += usize::from(status == "UNKNOWN");
                if args.wait.is_some() {
                    // A closed pipe is not an error.
                    let _: io::Result<()> =
                        io::stdout().write_all(&row(job.place, None, job.key.as_deref(), status, None, Some(&why)));
                }
                refused.add(job.place, why);
            }
            accepted.extend(awaited);
        }
    };
    let started = Instant::now();
    let (outcome, took, results) = thread::scope(|scope| {
        let accepted = &accepted;
        let results = args.wait.map(|wait| scope.spawn(move || wait_for(args, wait, total, bar, accepted)));
        let outcome = send();
        let took = started.elapsed();
        watch.rest();
        accepted.close();
        drop(hold);
        (outcome, took, results.map(|thread| thread.join().expect("the thread of the results does not panic")))
    });
    bar.finish_and_clear();

    refused.name("line");
    let done = &submitter.exchange.jobs;
    let sum = summary(done, unsure, submitter.earlier, bad.count, took);
    // With `--json` or `--wait`, standard output is reserved for answers or results.
    let printed =
        if args.json || results.is_some() { writeln!(io::stderr(), "{sum}") } else { writeln!(io::stdout(), "{sum}") };
    if let Err(error) = outcome {
        let has_begun = before + done.accepted > 0;
        return Err(if has_begun { format!("{error}\nerror: {}", watch.unfinished()).into() } else { error });
    }
    let (code, ended) = results.map_or((exit::OK, true), told);
    if done.gave_up {
        eprintln!("error: {}", watch.unfinished());
    } else if ended {
        submitter.record.finish();
    }
    Ok(if refused.count == 0 && printed.is_ok() { code } else { exit::FAILURE })
}

/// Prints the results of the accepted jobs, and the progress. Also returns how many results are cut.
fn wait_for(
    args: &SubmitArgs,
    wait: WaitLimit,
    total: usize,
    bar: &ProgressBar,
    accepted: &Backlog<Awaited>,
) -> Result<(Tally, usize), ResultsError> {
    let until = wait.0.map(|wait| Instant::now() + wait);
    let mut told = Instant::now();
    let mut cut = 0;
    let mut seen = Tally::default();
    let tally = results(accepted, Exchange::patient(&args.to.open()), until, &mut |jobs, tally| {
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

/// Whether a result has only a part of what its job has printed or returned.
pub(crate) fn is_cut(result: &Json) -> bool {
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
    use mutirao_batch::pipeline::Fate;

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

//! What `node each` and `node submit --file` share while they submit: the record by which the same command continues,
//! the choice of the master, and what the user is told about a wait, an interruption and refused jobs.

use std::collections::HashSet;
use std::fmt;
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};
use std::{process, thread};

use crossbeam_channel::RecvTimeoutError;
use indicatif::style::TemplateError;
use indicatif::{ProgressBar, ProgressState, ProgressStyle};
use mutirao_batch::record::Record;
use mutirao_batch::submitter::Submitter;
use mutirao_cli_support::interrupts::interrupts;
use mutirao_client::batches::OpenBatches;
use mutirao_client::connection::Connection;
use mutirao_client::failover::ask_about;
use mutirao_client::waiting::status_query;
use mutirao_store::default_base;
use mutirao_wire::text::printable;
use mutirao_wire::{Body, ErrorCode, JobRef, JobStatus};

use crate::cli::exit;
use crate::cli::node_args::ToArgs;

/// Maximum number of invalid or refused lines that are listed.
const NAMED: usize = 20;

/// The remaining jobs are given up if no master serves them for this long.
pub(crate) const GIVE_UP: Duration = Duration::from_secs(60);

/// Time without progress after which the reason is reported.
const SILENT: Duration = Duration::from_secs(2);

/// Time between repeated reports.
const AGAIN: Duration = Duration::from_secs(15);

/// How often to check the progress.
const LOOK: Duration = Duration::from_millis(250);

/// How often the record is touched, so that it does not expire while the command runs.
const TOUCH_EVERY: Duration = Duration::from_secs(60);

/// Opens the record of an interrupted run of the same `work`, unless all is to run `again`. A run whose last job was
/// cancelled is not continued. If no master knows that job any more, all jobs are sent with their old keys.
pub(crate) fn record(to: &ToArgs, work: &[u8], again: bool) -> Record {
    record_where(to, work, again, &mut |_| true)
}

/// Whether a run of this work was interrupted.
pub(crate) fn has_record(to: &ToArgs, work: &[u8]) -> bool {
    default_base().is_ok_and(|base| Record::exists(&base, &to.to, work))
}

/// Like [`record`], with the `fits` of [`Record::open_where`].
pub(crate) fn record_where(
    to: &ToArgs,
    work: &[u8],
    again: bool,
    fits: &mut dyn FnMut(&HashSet<u64>) -> bool,
) -> Record {
    let mut open = || {
        let mut record = Record::open_where(&default_base().map_err(io::Error::other)?, &to.to, work, fits)?;
        let last = record.last.take().filter(|_| !again).map(JobRef::Id);
        let is_cancelled = |body: &Body| matches!(body, Body::JobAnswer(it) if it.job.status == JobStatus::Cancelled);
        match last.map(|last| ask_about(&mut to.open(), &last, &status_query(last.clone(), None))) {
            Some(Ok(reply)) if is_cancelled(&reply.message.body) && !record.was_halted => record.begin_anew()?,
            Some(Err(error)) if error.is_code(&ErrorCode::NotFound) && !error.retry() => record.forget_jobs()?,
            None if again => record.begin_anew()?,
            _ => {}
        }
        Ok(record)
    };
    open().unwrap_or_else(|error: io::Error| {
        eprintln!("note: cannot record progress, so after an interruption all jobs would be sent again: {error}");
        Record::unkept()
    })
}

/// A conversation with a master that is there and knows the `newer_option` of the jobs. Fails if a master is away that
/// may have unrecorded jobs of an interrupted run, since they would be doubled.
pub(crate) fn choose_master(
    to: &ToArgs,
    record: &Record,
    newer_option: Option<&'static str>,
) -> Result<Connection, String> {
    let mut talk = to.join_for(newer_option).map_err(|error| error.to_string())?;
    for master in &record.masters {
        talk.move_to(master);
        let advice =
            "the interrupted run has sent jobs there, so try again when it is back, or add --again to send all";
        talk.connect().map_err(|error| format!("{error}; {advice}"))?;
    }
    Ok(talk)
}

/// The first problems with their places in the input. Consecutive places with the same problem are combined.
#[derive(Default)]
pub(crate) struct Problems {
    /// The first place, the last place and the problem of each group. The last entry is always the latest group.
    groups: Vec<(String, String, String)>,
    unnamed: usize,
    pub(crate) count: usize,
}

impl Problems {
    pub(crate) fn add(&mut self, place: impl ToString, what: String) {
        self.count += 1;
        match self.groups.last_mut() {
            Some((_, last, same)) if *same == what => *last = place.to_string(),
            _ => {
                self.unnamed += usize::from(self.groups.len() >= NAMED);
                self.groups.truncate(NAMED);
                self.groups.push((place.to_string(), place.to_string(), what));
            }
        }
    }

    /// Prints them. `unit` is what a place counts, such as `line`.
    pub(crate) fn name(&self, unit: &str) {
        for (first, last, what) in self.groups.iter().take(NAMED) {
            let places = if first == last { format!("{unit} {first}") } else { format!("{unit}s {first} to {last}") };
            eprintln!("{places}: {}", printable(what));
        }
        if self.unnamed > 0 {
            eprintln!("... and {} more", self.unnamed);
        }
    }
}

pub(crate) fn progress_bar(total: usize) -> ProgressBar {
    if !io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    ProgressBar::new(total as u64).with_style(style().unwrap_or_else(|_| ProgressStyle::default_bar()))
}

/// Erases the progress bar and prints a line on standard error, so that the two do not run together.
/// `ProgressBar::suspend` would do that too, but it blocks while nobody reads standard output.
pub(crate) fn over_bar(text: &str) {
    let erase = if io::stderr().is_terminal() { "\r\x1b[2K" } else { "" };
    let _: io::Result<()> = io::stderr().write_all(format!("{erase}{text}\n").as_bytes());
}

fn style() -> Result<ProgressStyle, TemplateError> {
    let rate = |state: &ProgressState, out: &mut dyn fmt::Write| {
        let decimals = usize::from(state.per_sec() < 10.0);
        // Errors when drawing the progress bar are ignored.
        let _ = write!(out, "{:.decimals$}/s", state.per_sec());
    };
    Ok(ProgressStyle::with_template("{bar:30} {human_pos}/{human_len}  {rate}  {eta} left")?.with_key("rate", rate))
}

/// Reports why the submission waits. On Ctrl-C and SIGTERM it reports the accepted jobs and ends the process.
#[derive(Clone)]
pub(crate) struct Watch(Arc<Mutex<Progress>>);

impl Watch {
    /// Watches for the rest of the process. `total` is the number of jobs if that is known, and `rest` says how to
    /// continue. `open` is dropped at an interruption.
    pub(crate) fn start(
        total: Option<usize>,
        rest: String,
        record: &Record,
        bar: &ProgressBar,
        open: OpenBatches,
    ) -> Result<Watch, String> {
        let watch = Watch(Arc::new(Mutex::new(Progress { total, rest, ..Progress::default() })));
        let unstarted = |error| format!("cannot start a thread: {error}");
        let interrupts = interrupts(false).map_err(unstarted)?;
        let path = record.path().map(ToOwned::to_owned);
        let seen = watch.clone();
        // This thread leaves the bar alone, which is locked for as long as standard output is not read.
        let await_interrupt = move || {
            while interrupts.recv_timeout(TOUCH_EVERY) == Err(RecvTimeoutError::Timeout) {
                let file = path.as_ref().and_then(|path| File::options().write(true).open(path).ok());
                let _: Option<io::Result<()>> = file.map(|file| file.set_modified(SystemTime::now()));
            }
            let line_break = if io::stderr().is_terminal() { "\n" } else { "" };
            eprintln!("{line_break}interrupted: {}", seen.unfinished());
            drop(open);
            process::exit(exit::INTERRUPTED.into());
        };
        thread::Builder::new().name("interrupt".to_owned()).spawn(await_interrupt).map_err(unstarted)?;
        let seen = watch.clone();
        let bar = bar.clone();
        let report = move || {
            loop {
                thread::sleep(LOOK);
                let text = seen.lock().report(Instant::now());
                if let Some(text) = text {
                    bar.suspend(|| eprintln!("{text}"));
                }
            }
        };
        thread::Builder::new().name("watch".to_owned()).spawn(report).map_err(unstarted)?;
        Ok(watch)
    }

    /// Takes the state before and after each turn.
    pub(crate) fn update<T>(&self, submitter: &Submitter<T>) {
        let mut progress = self.lock();
        let accepted = submitter.record.count.max(submitter.earlier) + submitter.exchange.jobs.accepted;
        if submitter.is_idle() || progress.accepted != accepted {
            progress.since = None;
            progress.told = None;
        }
        if !submitter.is_idle() {
            progress.since.get_or_insert_with(Instant::now);
        }
        progress.accepted = accepted;
        progress.is_full = submitter.is_full;
        progress.trouble.clone_from(&submitter.exchange.jobs.last_trouble);
    }

    /// Reports no wait any more, although jobs are left.
    pub(crate) fn rest(&self) {
        self.lock().since = None;
    }

    /// `412 of 1000 jobs were accepted; ...`.
    pub(crate) fn unfinished(&self) -> String {
        let progress = self.lock();
        format!("{} jobs were accepted; {}", progress.share(), progress.rest)
    }

    fn lock(&self) -> MutexGuard<'_, Progress> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Progress of the submission.
#[derive(Default)]
struct Progress {
    total: Option<usize>,
    /// Number of accepted jobs, including those of an interrupted run.
    accepted: usize,
    /// Why the last job was not accepted, if the master gave a reason.
    trouble: String,
    is_full: bool,
    /// How to submit the others after an interruption.
    rest: String,
    /// Since when jobs wait without progress, and when the reason was last reported.
    since: Option<Instant>,
    told: Option<Instant>,
}

impl Progress {
    fn share(&self) -> String {
        self.total.map_or_else(|| self.accepted.to_string(), |total| format!("{} of {total}", self.accepted))
    }

    /// A message about the reason for waiting, if one is due.
    fn report(&mut self, now: Instant) -> Option<String> {
        let since = self.since?;
        if now < self.told.map_or(since + SILENT, |told| told + AGAIN) {
            return None;
        }
        self.told = Some(now);
        let reason = if self.trouble.is_empty() { "the master has not answered yet" } else { &self.trouble };
        let end = match self.is_full {
            true => "the others follow when there is room".to_owned(),
            false => format!("giving up after {} s without progress", GIVE_UP.saturating_sub(now - since).as_secs()),
        };
        Some(format!("waiting: {}. {} jobs are accepted; {end}", printable(reason), self.share()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_progress_bar_has_a_template_that_is_one() {
        style().unwrap();
    }

    #[test]
    fn a_wait_is_told_with_its_reason_and_not_all_the_time() {
        let start = Instant::now();
        let trouble = "the disk is full".to_owned();
        let mut progress = Progress { total: Some(9), accepted: 5, trouble, since: Some(start), ..Progress::default() };
        assert_eq!(progress.report(start + Duration::from_secs(1)), None);
        let text = progress.report(start + SILENT).unwrap();
        assert!(text.contains("the disk is full. 5 of 9 jobs are accepted; giving up after 58 s"), "{text}");
        assert_eq!(progress.report(start + SILENT * 2), None);
        progress.trouble.clear();
        assert!(progress.report(start + SILENT + AGAIN).unwrap().contains("has not answered"));
        progress.since = None;
        assert_eq!(progress.report(start + SILENT + AGAIN * 2), None);
    }

    #[test]
    fn only_the_first_problems_are_kept() {
        let mut problems = Problems::default();
        (0..1000).for_each(|line| problems.add(line, (line / 2).to_string()));
        assert_eq!((problems.count, problems.groups.len(), problems.unnamed), (1000, NAMED + 1, 500 - NAMED));
    }
}

//! Shows what the engine reports to `node each` and `node submit`: its events, a wait, an interruption and refused jobs.

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};
use std::{fmt, thread};

use crossbeam_channel::RecvTimeoutError;
use indicatif::style::TemplateError;
use indicatif::{ProgressBar, ProgressState, ProgressStyle};
use mutirao_cli_support::interrupts::interrupts;
use mutirao_client::engine::submitter::Progress;
use mutirao_client::engine::{self, Draft, Event, GIVE_UP, Plan, Run};
use mutirao_os::PROGRAM;
use mutirao_wire::text::printable;
use serde_json::json;

use crate::cli::exit;
use crate::cli::output::command_output::unwritten;

/// Maximum number of invalid or refused lines that are listed.
const NAMED: usize = 20;

/// Time without progress after which the reason is reported.
const SILENT: Duration = Duration::from_secs(2);

/// Time between repeated reports.
const AGAIN: Duration = Duration::from_secs(15);

/// How often to check the progress.
const LOOK: Duration = Duration::from_millis(250);

/// How often the record is touched, so that it does not expire while the command runs.
const TOUCH_EVERY: Duration = Duration::from_secs(60);

/// Why a command that submits jobs fails.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// The command or its inputs are wrong.
    #[error("{0}")]
    Usage(String),
    /// This more likely comes from a mistake than from the wish for an empty batch.
    #[error("--update has got no input, so the batch is unchanged; `{PROGRAM} batch rm` removes a batch")]
    EmptyUpdate,
    #[error(transparent)]
    Engine(#[from] engine::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("{0}")]
    Other(String),
}

impl Failure {
    /// A mistake that is found before the first job.
    pub(crate) fn unsent(what: impl fmt::Display) -> Failure {
        Failure::Usage(format!("{what}; nothing was sent"))
    }

    /// Prints it, and returns the exit code.
    pub(crate) fn report(self) -> u8 {
        exit::error(
            if matches!(self, Failure::Usage(_) | Failure::EmptyUpdate) { exit::USAGE } else { exit::FAILURE },
            self,
        )
    }
}

/// Prints an event of the engine.
pub(crate) fn show(event: Event<'_>) {
    match event {
        // A closed pipe is not an error; the jobs are still submitted.
        Event::Answer(line) => _ = writeln!(io::stdout(), "{line}"),
        event => over_bar(&event.to_string()),
    }
}

/// Prints what an update with these jobs would do, and returns the exit code.
pub(crate) fn preview(
    plan: Plan,
    drafts: impl IntoIterator<Item = Result<Draft, Failure>>,
    json: bool,
) -> Result<u8, Failure> {
    let batch = plan.options.batch.as_ref().map(ToString::to_string).unwrap_or_default();
    let report = plan.preview(drafts)?;
    let fields = json!({"BATCH": batch, "KEPT": report.kept, "RESTORED": report.restored, "RUN": report.run, "REMOVED": report.removed});
    let line = if json { fields.to_string() } else { format!("{batch}: {report}") };
    Ok(writeln!(io::stdout(), "{line}").map_or_else(|error| unwritten(&error, exit::OK), |()| exit::OK))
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
    Ok(ProgressStyle::with_template("{bar:30} {human_pos}/{human_len}  {rate}  {eta} left{wide_msg}")?
        .with_key("rate", rate))
}

/// Reports why the submission waits. On Ctrl-C and SIGTERM it reports the accepted jobs and ends the process.
#[derive(Clone)]
pub(crate) struct Watch(Arc<Mutex<Watched>>);

impl Watch {
    /// Watches for the rest of the process. `rest` says how to continue after an interruption.
    pub(crate) fn start(run: &Run, rest: String, bar: &ProgressBar) -> Result<Watch, Failure> {
        let watch = Watch(Arc::new(Mutex::new(Watched { total: run.plan.total, rest, ..Watched::default() })));
        let unstarted = |error| Failure::Other(format!("cannot start a thread: {error}"));
        let marks = run.marks.share();
        let interrupts = interrupts(false).map_err(unstarted)?;
        let path = run.plan.record.path().map(ToOwned::to_owned);
        let seen = watch.clone();
        // This thread leaves the bar alone, which is locked for as long as standard output is not read.
        let await_interrupt = move || {
            while interrupts.recv_timeout(TOUCH_EVERY) == Err(RecvTimeoutError::Timeout) {
                let file = path.as_ref().and_then(|path| File::options().write(true).open(path).ok());
                let _: Option<io::Result<()>> = file.map(|file| file.set_modified(SystemTime::now()));
            }
            super::interruption::exit_with(&seen.unfinished(), || marks.stop());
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
    pub(crate) fn update(&self, progress: Progress) {
        let mut watched = self.lock();
        if !progress.is_waiting || watched.progress.accepted != progress.accepted {
            watched.since = None;
            watched.told = None;
        }
        if progress.is_waiting {
            watched.since.get_or_insert_with(Instant::now);
        }
        watched.progress = progress;
    }

    /// The failure of a run. If jobs were accepted, it also says how to continue.
    pub(crate) fn failure(&self, error: impl fmt::Display) -> Failure {
        let has_begun = self.lock().progress.accepted > 0;
        Failure::Other(if has_begun { format!("{error}\nerror: {}", self.unfinished()) } else { error.to_string() })
    }

    /// `412 of 1000 jobs were accepted; ...`.
    pub(crate) fn unfinished(&self) -> String {
        let progress = self.lock();
        format!("{} jobs were accepted; {}", progress.share(), progress.rest)
    }

    fn lock(&self) -> MutexGuard<'_, Watched> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The progress of the submission, and what the user has been told of it.
#[derive(Default)]
struct Watched {
    total: Option<usize>,
    progress: Progress,
    /// How to submit the others after an interruption.
    rest: String,
    /// Since when jobs wait without progress, and when the reason was last reported.
    since: Option<Instant>,
    told: Option<Instant>,
}

impl Watched {
    fn share(&self) -> String {
        let accepted = self.progress.accepted;
        self.total.map_or_else(|| accepted.to_string(), |total| format!("{accepted} of {total}"))
    }

    /// A message about the reason for waiting, if one is due.
    fn report(&mut self, now: Instant) -> Option<String> {
        let since = self.since?;
        if now < self.told.map_or(since + SILENT, |told| told + AGAIN) {
            return None;
        }
        self.told = Some(now);
        let Progress { trouble, is_full, .. } = &self.progress;
        let reason = if trouble.is_empty() { "the master has not answered yet" } else { trouble };
        let end = match is_full {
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
        let progress = Progress { accepted: 5, trouble, ..Progress::default() };
        let mut watched = Watched { total: Some(9), progress, since: Some(start), ..Watched::default() };
        assert_eq!(watched.report(start + Duration::from_secs(1)), None);
        let text = watched.report(start + SILENT).unwrap();
        assert!(text.contains("the disk is full. 5 of 9 jobs are accepted; giving up after 58 s"), "{text}");
        assert_eq!(watched.report(start + SILENT * 2), None);
        watched.progress.trouble.clear();
        assert!(watched.report(start + SILENT + AGAIN).unwrap().contains("has not answered"));
        watched.since = None;
        assert_eq!(watched.report(start + SILENT + AGAIN * 2), None);
    }

    #[test]
    fn only_the_first_problems_are_kept() {
        let mut problems = Problems::default();
        (0..1000).for_each(|line| problems.add(line, (line / 2).to_string()));
        assert_eq!((problems.count, problems.groups.len(), problems.unnamed), (1000, NAMED + 1, 500 - NAMED));
    }
}

//! Progress reporting for `mutirao each` and `mutirao submit`: engine events, stalls, interruptions and refused jobs.
//!
//! A run's stored *record* lets it resume after an interruption.

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};
use std::{fmt, thread};

use crossbeam_channel::RecvTimeoutError;
use indicatif::style::TemplateError;
use indicatif::{ProgressBar, ProgressState, ProgressStyle};
use mutirao_cli_support::interrupts::interrupts;
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_client::engine::submitter::SubmitProgress;
use mutirao_client::engine::{BatchPlan, BatchRun, EngineEvent, JobDraft, SUBMIT_TIMEOUT};
use mutirao_os::PROGRAM;
use mutirao_wire::text::{printable, printable_with_tabs};
use serde_json::json;

use crate::cli::exit;
use crate::cli::output::command_output::report_write_error;

/// Maximum number of invalid or refused lines that are listed.
const MAX_LISTED: usize = 20;

/// How long a submission may stall before the reason is reported.
const FIRST_REPORT_AFTER: Duration = Duration::from_secs(2);

/// Time between repeated reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(15);

/// How often to check the progress.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How often the run record is touched, so that it does not expire while the command is running.
const TOUCH_INTERVAL: Duration = Duration::from_secs(60);

/// A usage error detected before any job was sent.
pub(crate) fn unsent(what: impl fmt::Display) -> CommandError {
    CommandError::usage(what).with_hint("nothing was sent")
}

/// The error for `--update` without inputs, which is more likely a mistake than a request to empty the batch.
pub(crate) fn empty_update() -> CommandError {
    CommandError::usage("--update received no inputs, so the batch is unchanged")
        .with_hint(format!("`{PROGRAM} batch rm` removes a batch"))
}

/// Prints an event of the engine.
pub(crate) fn show(event: EngineEvent<'_>) {
    match event {
        // A closed pipe is not an error; the jobs are still submitted.
        EngineEvent::Answer(line) => _ = writeln!(io::stdout(), "{line}"),
        event => print_over_bar(&event.to_string()),
    }
}

/// Prints what `--update` would do with these jobs, without submitting them. Returns the exit code.
pub(crate) fn preview(plan: BatchPlan, drafts: impl IntoIterator<Item = CliResult<JobDraft>>, json: bool) -> CliResult {
    let batch = plan.options().batch.as_ref().map(ToString::to_string).unwrap_or_default();
    let report = plan.preview(drafts)?;
    let fields = json!({"BATCH": batch, "KEPT": report.kept, "RESTORED": report.restored, "RUN": report.run, "REMOVED": report.removed});
    let line = if json { fields.to_string() } else { format!("{batch}: {report}") };
    Ok(writeln!(io::stdout(), "{line}").map_or_else(|error| report_write_error(&error, exit::OK), |()| exit::OK))
}

/// The first few problems in the input, with their positions. Consecutive identical problems are merged.
#[derive(Default)]
pub(crate) struct InputProblems {
    /// The first position, last position and message of each run of identical problems. Beyond `MAX_LISTED`, one extra
    /// entry holds the most recent run.
    groups: Vec<(String, String, String)>,
    omitted: usize,
    pub(crate) count: usize,
}

impl InputProblems {
    pub(crate) fn add(&mut self, position: impl ToString, what: String) {
        self.count += 1;
        match self.groups.last_mut() {
            Some((_, last, same)) if *same == what => *last = position.to_string(),
            _ => {
                self.omitted += usize::from(self.groups.len() >= MAX_LISTED);
                self.groups.truncate(MAX_LISTED);
                self.groups.push((position.to_string(), position.to_string(), what));
            }
        }
    }

    /// Prints the problems. `unit` names what the positions count, such as `line`.
    pub(crate) fn print(&self, unit: &str) {
        for (first, last, what) in self.groups.iter().take(MAX_LISTED) {
            let positions =
                if first == last { format!("{unit} {first}") } else { format!("{unit}s {first} to {last}") };
            eprintln!("{positions}: {}", printable(what));
        }
        if self.omitted > 0 {
            eprintln!("... and {} more", self.omitted);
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
pub(crate) fn print_over_bar(text: &str) {
    let erase = if io::stderr().is_terminal() { "\r\x1b[2K" } else { "" };
    let text = printable_with_tabs(text);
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

/// Says how to get the files of a detached run.
pub(crate) fn collection_hint(batch: &mutirao_wire::BatchName) -> String {
    format!("to save the output files, run in this directory: {} batch results {batch} --wait", mutirao_os::PROGRAM)
}

/// Reports why a submission is stalled. On Ctrl-C or SIGTERM, it reports how many jobs were accepted and exits.
#[derive(Clone)]
pub(crate) struct SubmitMonitor(Arc<Mutex<MonitorState>>);

impl SubmitMonitor {
    /// Starts monitoring until the process exits. `resume_hint` says how to continue after an interruption.
    pub(crate) fn start(run: &BatchRun, resume_hint: String, bar: &ProgressBar) -> CliResult<SubmitMonitor> {
        let watch = SubmitMonitor(Arc::new(Mutex::new(MonitorState {
            total: run.plan.settings().total,
            resume_hint,
            ..MonitorState::default()
        })));
        let spawn_error = |error| CommandError::from(format!("cannot start a thread: {error}"));
        let marks = run.marks.share();
        let interrupts = interrupts(false).map_err(spawn_error)?;
        let path = run.plan.record().path().map(ToOwned::to_owned);
        let seen = watch.clone();
        // This thread must not touch the progress bar, which stays locked while standard output is blocked.
        let await_interrupt = move || {
            while interrupts.recv_timeout(TOUCH_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let file = path.as_ref().and_then(|path| File::options().write(true).open(path).ok());
                let _: Option<io::Result<()>> = file.map(|file| file.set_modified(SystemTime::now()));
            }
            if !seen.lock().is_replaced {
                super::interruption::exit_with(&seen.summary(", and the unfinished ones keep running"), || {
                    marks.stop()
                });
            }
        };
        thread::Builder::new().name("interrupt".to_owned()).spawn(await_interrupt).map_err(spawn_error)?;
        let seen = watch.clone();
        let bar = bar.clone();
        let report = move || {
            loop {
                thread::sleep(POLL_INTERVAL);
                let text = seen.lock().report(Instant::now());
                if let Some(text) = text {
                    bar.suspend(|| eprintln!("{text}"));
                }
            }
        };
        thread::Builder::new().name("watch".to_owned()).spawn(report).map_err(spawn_error)?;
        Ok(watch)
    }

    /// Leaves Ctrl-C to the monitor of the command's next run.
    pub(crate) fn hand_over(&self) {
        self.lock().is_replaced = true;
    }

    /// Records the engine's progress. It is called before and after each round of requests.
    pub(crate) fn update(&self, progress: SubmitProgress) {
        let mut watched = self.lock();
        if !progress.is_waiting || watched.progress.accepted != progress.accepted {
            watched.since = None;
            watched.last_report = None;
        }
        if progress.is_waiting {
            watched.since.get_or_insert_with(Instant::now);
        }
        watched.progress = progress;
    }

    /// Builds the error for a failed run.
    pub(crate) fn failure(&self, error: impl fmt::Display) -> CommandError {
        CommandError::from(self.with_progress(error))
    }

    /// Adds to an error's text how to resume, if some jobs were accepted.
    pub(crate) fn with_progress(&self, error: impl fmt::Display) -> String {
        let has_begun = self.lock().progress.accepted > 0;
        if has_begun { format!("{error}\nerror: {}", self.unfinished()) } else { error.to_string() }
    }

    /// A message such as `412 of 1000 jobs were accepted; ...`, with the hint on how to resume.
    pub(crate) fn unfinished(&self) -> String {
        self.summary("")
    }

    fn summary(&self, remark: &str) -> String {
        let progress = self.lock();
        format!("{} jobs were accepted{remark}; {}", progress.accepted_text(), progress.resume_hint)
    }

    fn lock(&self) -> MutexGuard<'_, MonitorState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The progress of the submission, and when it was last reported.
#[derive(Default)]
struct MonitorState {
    total: Option<usize>,
    progress: SubmitProgress,
    /// How to submit the remaining jobs after an interruption.
    resume_hint: String,
    /// When the submission stalled, and when that was last reported.
    since: Option<Instant>,
    last_report: Option<Instant>,
    is_replaced: bool,
}

impl MonitorState {
    fn accepted_text(&self) -> String {
        let accepted = self.progress.accepted;
        self.total.map_or_else(|| accepted.to_string(), |total| format!("{accepted} of {total}"))
    }

    /// A message about the reason for waiting, if one is due.
    fn report(&mut self, now: Instant) -> Option<String> {
        let since = self.since?;
        if now < self.last_report.map_or(since + FIRST_REPORT_AFTER, |last_report| last_report + REPORT_INTERVAL) {
            return None;
        }
        self.last_report = Some(now);
        let SubmitProgress { last_error: problem, is_full, .. } = &self.progress;
        let reason = if problem.is_empty() { "the master has not answered yet" } else { problem };
        let end = match is_full {
            true => "the rest will be submitted when the queue has room".to_owned(),
            false => {
                format!("giving up after {} s without progress", SUBMIT_TIMEOUT.saturating_sub(now - since).as_secs())
            }
        };
        Some(format!("waiting: {}. {} jobs are accepted; {end}", printable(reason), self.accepted_text()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_progress_bar_template_is_valid() {
        style().unwrap();
    }

    #[test]
    fn a_wait_is_reported_with_its_reason_at_intervals() {
        let start = Instant::now();
        let problem = "the disk is full".to_owned();
        let progress = SubmitProgress { accepted: 5, last_error: problem, ..SubmitProgress::default() };
        let mut watched = MonitorState { total: Some(9), progress, since: Some(start), ..MonitorState::default() };
        assert_eq!(watched.report(start + Duration::from_secs(1)), None);
        let text = watched.report(start + FIRST_REPORT_AFTER).unwrap();
        assert!(text.contains("the disk is full. 5 of 9 jobs are accepted; giving up after 58 s"), "{text}");
        assert_eq!(watched.report(start + FIRST_REPORT_AFTER * 2), None);
        watched.progress.last_error.clear();
        assert!(watched.report(start + FIRST_REPORT_AFTER + REPORT_INTERVAL).unwrap().contains("has not answered"));
        watched.since = None;
        assert_eq!(watched.report(start + FIRST_REPORT_AFTER + REPORT_INTERVAL * 2), None);
    }

    #[test]
    fn only_the_first_problems_are_kept() {
        let mut problems = InputProblems::default();
        (0..1000).for_each(|line| problems.add(line, (line / 2).to_string()));
        assert_eq!((problems.count, problems.groups.len(), problems.omitted), (1000, MAX_LISTED + 1, 500 - MAX_LISTED));
    }
}

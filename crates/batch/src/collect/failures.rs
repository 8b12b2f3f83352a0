//! Remembers how the jobs of a batch have failed, so that each kind of failure is reported once, and suggests a remedy.

use std::collections::BTreeSet;
use std::mem;

use mutirao_client::command_result::{exit_code, last_stderr_line};
use mutirao_client::engine::results::CollectedStatus;
use mutirao_os::PROGRAM;
use mutirao_wire::cause::Cause;
use mutirao_wire::text::one_line;
use mutirao_wire::{BatchName, JobId, JobStatus, quote};

use super::FinishedJob;
use crate::unsent::unsent_note;

/// The maximum number of distinct failures that are grouped. Any others are reported job by job.
const MAX_GROUPS: usize = 32;
const MAX_LISTED_INPUTS: usize = 10;

/// The jobs that failed in the same way as `first`.
struct FailureGroup {
    first: JobId,
    exit_code: Option<u8>,
    /// The first job's status, reason and last line of standard error.
    symptoms: String,
    /// The words of the first job's command, which include its input.
    own_words: BTreeSet<String>,
    commands: Vec<String>,
    count: usize,
}

/// How the user can run the failed jobs again.
#[derive(Clone, Copy)]
pub enum Rerun {
    /// With `batch retry`.
    Retry,
    /// By repeating `each --update`. A retry would use the old input files even after the user has fixed them.
    RepeatUpdate,
}

/// The failures so far.
#[derive(Default)]
pub struct FailureLog {
    groups: Vec<FailureGroup>,
    /// The number of jobs that have not run because their setup has failed.
    pub setup_failures: usize,
    /// Why the last job with a missing directory or environment could not start.
    last_start_failure: Option<String>,
    /// A hint about a file that a failed job could not find.
    pub unsent_note: Option<String>,
    remedy: Remedy,
    /// Whether a failed job has named outputs, which a retry has to save.
    pub(super) has_postponed: bool,
}

/// What may help the failed jobs. The last one that applies to any job is suggested.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Remedy {
    #[default]
    None,
    Rerun,
    SendDirectory,
}

impl FailureLog {
    /// Whether a job could not start for the same reason as an earlier one, so that its output would only repeat that
    /// job's. Call it once for each job.
    pub fn repeats(&mut self, job: &FinishedJob<'_>) -> bool {
        self.setup_failures += usize::from(job.cause == Cause::SetupFailed);
        match job.cause {
            Cause::SetupFailed => self.setup_failures > 1,
            Cause::NoEnvironment | Cause::NoDirectory => {
                mem::replace(&mut self.last_start_failure, job.reason.map(str::to_owned)).as_deref() == job.reason
            }
            _ => false,
        }
    }

    /// Records a failed job, and returns whether to report it. `is_repeated` comes from [`FailureLog::repeats`].
    pub fn record(&mut self, job: &FinishedJob<'_>, is_repeated: bool) -> bool {
        let is_new = job.cause == Cause::SetupFailed || self.add_to_group(job);
        if !is_repeated {
            self.unsent_note = self.unsent_note.take().or_else(|| unsent_note(job.result, job.reason, &[]));
            self.remedy = self.remedy.max(match (job.cause, job.status) {
                (Cause::NoDirectory, _) => Remedy::SendDirectory,
                (Cause::NoEnvironment, _) => Remedy::None,
                (_, CollectedStatus::Known(JobStatus::Nok | JobStatus::Buried)) => Remedy::Rerun,
                _ => Remedy::None,
            });
        }
        is_new && !is_repeated
    }

    /// Returns whether the job's failure is new. Differences in the job's id or input are ignored.
    fn add_to_group(&mut self, job: &FinishedJob<'_>) -> bool {
        let printed = job.result.and_then(last_stderr_line).unwrap_or_default();
        let symptoms =
            [job.status.as_str(), job.reason.unwrap_or_default(), &printed].join(" ").replace(job.id.as_str(), "");
        let exit_code = job.result.and_then(exit_code);
        let own_words = BTreeSet::from_iter(words(&job.info.text).map(str::to_owned));
        let known = self.groups.iter_mut().find(|group| {
            let is_fixed = |word: &&str| !own_words.contains(*word) && !group.own_words.contains(*word);
            group.exit_code == exit_code
                && words(&group.symptoms).filter(is_fixed).eq(words(&symptoms).filter(is_fixed))
        });
        if let Some(group) = known {
            group.count += 1;
            group.commands.extend((group.count <= MAX_LISTED_INPUTS).then(|| job.info.text.clone()));
            return false;
        }
        if self.groups.len() < MAX_GROUPS {
            let commands = vec![job.info.text.clone()];
            let first = job.id.clone();
            self.groups.push(FailureGroup { first, exit_code, symptoms, own_words, commands, count: 1 });
        }
        true
    }

    /// Describes each failure that occurred more than once, with its count and its inputs.
    pub fn repeated(&self, batch: &BatchName) -> Vec<String> {
        let mut lines = Vec::new();
        for FailureGroup { first, exit_code, commands, count, .. } in self.groups.iter().filter(|it| it.count > 1) {
            let code = if let Some(code @ 1..) = exit_code { format!(" (exit code {code})") } else { String::new() };
            let inputs = one_line(&inputs(commands));
            lines.push(format!("{count} jobs had the same error as {first}{code}; inputs: {inputs}"));
            if let more @ 1.. = count - commands.len() {
                lines
                    .push(format!("  and {more} more; to list them: {PROGRAM} job ls --batch {batch} --status failed"));
            }
        }
        lines
    }

    /// Says what to do about the failures. `rerun` is `None` if running them again is not to be suggested.
    pub fn advice(&self, batch: &BatchName, rerun: Option<Rerun>, has_merge: bool) -> Option<String> {
        let wait = if self.has_postponed || has_merge { " --wait" } else { "" };
        let how = match (self.remedy, rerun) {
            (Remedy::SendDirectory, _) => {
                return Some(format!(
                    "the jobs' working directory is missing on a worker; with `{PROGRAM} each --input . --output .` the \
                 files travel with the jobs, and with `--workdir .` the commands run in the worker's own directory"
                ));
            }
            (Remedy::None, _) | (_, None) => return None,
            (_, Some(Rerun::Retry)) => format!(": {PROGRAM} batch retry {batch} --failed{wait}"),
            (_, Some(Rerun::RepeatUpdate)) => ", with any edits to your files: repeat this command".to_owned(),
        };
        Some(format!("to run the failed jobs again{how}"))
    }
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|letter: char| !letter.is_alphanumeric()).filter(|word| !word.is_empty())
}

/// Guesses each job's input by listing the words of its command that the other commands do not share. If there are
/// none, lists the whole command.
fn inputs(commands: &[String]) -> String {
    let all = Vec::from_iter(commands.iter().map(|command| Vec::from_iter(command.split(' '))));
    let inputs = all.iter().map(|own| {
        let is_shared = |at: usize| {
            all.iter().all(|other| other.get(at) == own.get(at))
                || all.iter().all(|other| other.iter().nth_back(own.len() - 1 - at) == own.get(at))
        };
        let differing = Vec::from_iter((0..own.len()).filter(|at| !is_shared(*at)).map(|at| own[at]));
        quote(if differing.is_empty() { own } else { &differing }.join(" ").trim_end_matches(';'), 80)
    });
    Vec::from_iter(inputs).join(", ")
}

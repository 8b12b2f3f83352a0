//! Remembers how the jobs of a batch have failed, so that each kind of failure is reported once, and suggests a remedy.

use std::collections::BTreeSet;
use std::mem;

use mutirao_client::command_result::{exit_code, last_stderr_line};
use mutirao_client::engine::results::CollectedStatus;
use mutirao_client::project::Project;
use mutirao_os::PROGRAM;
use mutirao_wire::cause::Cause;
use mutirao_wire::text::one_line;
use mutirao_wire::{BatchName, JobId, JobStatus, Json, quote};

use super::FinishedJob;
use crate::hints::failure_note;
use crate::table::inputs_in;

/// The maximum number of distinct failures that are grouped. Any others are reported job by job.
const MAX_GROUPS: usize = 32;
const MAX_LISTED_INPUTS: usize = 10;
const MAX_INPUT_CHARS: usize = 200;

/// The jobs that failed in the same way as `first`.
struct FailureGroup {
    first: JobId,
    exit_code: Option<u8>,
    /// The first job's status, reason and last line of standard error.
    symptoms: String,
    /// The words of the first job's command, which include its input.
    own_words: BTreeSet<String>,
    /// The inputs of the first few jobs.
    inputs: Vec<String>,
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
    /// A hint about what a failed job has lacked.
    pub note: Option<String>,
    /// The project in which the jobs run, if any.
    pub project: Option<Project>,
    remedy: Remedy,
    /// Whether a failed job has named outputs, which a retry has to save.
    pub(super) has_postponed: bool,
}

/// What may help the failed jobs. The last one that applies to any job is suggested.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Remedy {
    #[default]
    None,
    /// The shell could not run the command, and a retry would run the same one.
    CorrectCommand,
    /// The shell could not parse the command.
    CorrectSyntax,
    /// The job did not end by itself, so a retry may succeed as it is.
    Rerun,
    /// The command failed, and a retry sees the user's edits.
    FixAndRerun,
    /// The command failed with files that were sent, and a plain retry would use those again.
    SendEdits,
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
            self.note = self.note.take().or_else(|| failure_note(job.result, job.reason, self.project.is_some()));
            self.remedy = self.remedy.max(match (job.cause, job.status) {
                (Cause::NoDirectory, _) => Remedy::SendDirectory,
                (Cause::NoEnvironment, _) => Remedy::None,
                (Cause::OutOfMemory | Cause::Terminated, _) | (_, CollectedStatus::Known(JobStatus::Buried)) => {
                    Remedy::Rerun
                }
                // The command could not even be started, and its reason says why.
                (Cause::Other, _) if job.info.is_shell && job.result.is_none() => Remedy::None,
                (_, CollectedStatus::Known(JobStatus::Nok)) => match job.result.and_then(exit_code) {
                    Some(126 | 127) => Remedy::CorrectCommand,
                    Some(2) if job.result.and_then(last_stderr_line).is_some_and(|line| is_syntax_error(&line)) => {
                        Remedy::CorrectSyntax
                    }
                    _ if job.info.sees_edits || !job.info.is_shell => Remedy::FixAndRerun,
                    _ => Remedy::SendEdits,
                },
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
            group.inputs.extend((group.count <= MAX_LISTED_INPUTS).then(|| input_of(job)));
            return false;
        }
        if self.groups.len() < MAX_GROUPS {
            let inputs = vec![input_of(job)];
            let first = job.id.clone();
            self.groups.push(FailureGroup { first, exit_code, symptoms, own_words, inputs, count: 1 });
        }
        true
    }

    /// Describes each failure that occurred more than once, with its count and its inputs.
    pub fn repeated(&self, batch: &BatchName) -> Vec<String> {
        let mut lines = Vec::new();
        for FailureGroup { first, exit_code, inputs, count, .. } in self.groups.iter().filter(|it| it.count > 1) {
            let code = if let Some(code @ 1..) = exit_code { format!(" (exit code {code})") } else { String::new() };
            let listed = one_line(&inputs.join(", "));
            lines.push(format!("{count} jobs had the same error as {first}{code}; inputs: {listed}"));
            if let more @ 1.. = count - inputs.len() {
                lines
                    .push(format!("  and {more} more; to list them: {PROGRAM} job ls --batch {batch} --status failed"));
            }
        }
        lines
    }

    /// Says what to do about the failures. `rerun` is `None` if running them again is not to be suggested.
    pub fn advice(&self, batch: &BatchName, rerun: Option<Rerun>, has_merge: bool) -> Option<String> {
        let wait = if self.has_postponed || has_merge { " --wait" } else { "" };
        let retry = format!("{PROGRAM} batch retry {batch}");
        let how = match (self.remedy, rerun) {
            (Remedy::SendDirectory, _) => {
                return Some(format!(
                    "the jobs' working directory is missing on a worker; with `{PROGRAM} each --project` the \
                 files travel with the jobs, and with `--workdir .` the commands run in the worker's own directory"
                ));
            }
            (Remedy::None, _) | (_, None) => return None,
            (Remedy::CorrectCommand, _) => {
                let how = if self.project.is_some() { "--software" } else { "--project" };
                let remedy = format!("correct it, or send it with {how}, and submit the jobs again");
                return Some(format!("a program was not found or is not executable; {remedy}"));
            }
            (Remedy::CorrectSyntax, _) => {
                return Some("the command has a syntax error; correct it, and submit the jobs again".to_owned());
            }
            (_, Some(Rerun::RepeatUpdate)) => ", with any edits to your files: repeat this command".to_owned(),
            (Remedy::Rerun, _) => format!(" (add --job-timeout or --memory if they need more): {retry} --failed{wait}"),
            (Remedy::FixAndRerun, _) => format!(", once the cause is fixed: {retry} --failed{wait}"),
            (Remedy::SendEdits, _) if has_merge => format!(", with any edits to your files: repeat `{PROGRAM} each`"),
            (Remedy::SendEdits, _) => format!(", with a file that you have fixed: {retry} --input FILE{wait}"),
        };
        Some(format!("to run the failed jobs again{how}"))
    }
}

/// Whether bash or dash says that it cannot parse the command itself. For a script, which the user can edit before a
/// retry, they name the file instead.
fn is_syntax_error(line: &str) -> bool {
    let (program, rest) = line.split_once(": ").unwrap_or_default();
    rest.starts_with("-c: line ") || program.rsplit('/').next() == Some("sh") && rest.contains(": Syntax error: ")
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|letter: char| !letter.is_alphanumeric()).filter(|word| !word.is_empty())
}

/// A job's input values as they were given, or its command if it has none.
fn input_of(job: &FinishedJob<'_>) -> String {
    let row = job.info.row.as_deref().and_then(Json::new);
    let values = row.as_ref().and_then(inputs_in).unwrap_or_default().into_iter().map(|(_, value)| value);
    let text = Vec::from_iter(values).join(" ");
    quote(if text.is_empty() { &job.info.text } else { &text }, MAX_INPUT_CHARS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_syntax_error_of_the_command_is_told_from_that_of_a_script() {
        assert!(is_syntax_error("bash: -c: line 1: `echo (a'"));
        assert!(is_syntax_error("/bin/sh: 1: Syntax error: Unterminated quoted string"));
        assert!(!is_syntax_error("fit.sh: line 3: syntax error: unexpected end of file"));
        assert!(!is_syntax_error("fit.sh: 3: Syntax error: end of file unexpected"));
    }
}

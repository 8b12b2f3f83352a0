//! Groups the identical failures of a batch, so that each is reported once.

use std::collections::BTreeSet;

use mutirao_client::command_result::exit_code;
use mutirao_client::engine::results::CollectedJob;
use mutirao_client::engine::saving::JobDescription;
use mutirao_os::PROGRAM;
use mutirao_wire::text::one_line;
use mutirao_wire::{BatchName, JobId, quote};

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

#[derive(Default)]
pub(super) struct FailureGroups(Vec<FailureGroup>);

impl FailureGroups {
    /// Records a failed job, and returns whether its failure is new. Differences in the job's id or input are ignored.
    pub(super) fn insert(&mut self, job: &CollectedJob<'_, JobDescription>) -> bool {
        let printed = job.result.and_then(super::last_stderr_line).unwrap_or_default();
        let symptoms =
            [job.status.as_str(), job.reason.unwrap_or_default(), &printed].join(" ").replace(job.id.as_str(), "");
        let exit_code = job.result.and_then(exit_code);
        let own_words = BTreeSet::from_iter(words(&job.info.text).map(str::to_owned));
        let known = self.0.iter_mut().find(|group| {
            let is_fixed = |word: &&str| !own_words.contains(*word) && !group.own_words.contains(*word);
            group.exit_code == exit_code
                && words(&group.symptoms).filter(is_fixed).eq(words(&symptoms).filter(is_fixed))
        });
        if let Some(group) = known {
            group.count += 1;
            group.commands.extend((group.count <= MAX_LISTED_INPUTS).then(|| job.info.text.clone()));
            return false;
        }
        if self.0.len() < MAX_GROUPS {
            let commands = vec![job.info.text.clone()];
            self.0.push(FailureGroup { first: job.id.clone(), exit_code, symptoms, own_words, commands, count: 1 });
        }
        true
    }

    /// Prints the count and the inputs of each failure that occurred more than once.
    pub(super) fn report(&self, batch: &BatchName) {
        for FailureGroup { first, exit_code, commands, count, .. } in self.0.iter().filter(|group| group.count > 1) {
            let code =
                exit_code.filter(|code| *code != 0).map(|code| format!(" (exit code {code})")).unwrap_or_default();
            eprintln!("{count} jobs had the same error as {first}{code}; inputs: {}", one_line(&inputs(commands)));
            if let more @ 1.. = count - commands.len() {
                eprintln!("  and {more} more; to list them: {PROGRAM} job ls --batch {batch} --status failed");
            }
        }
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

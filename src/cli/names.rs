//! Resolves what people type for jobs and batches: several names, `last`, a line that `submit` has printed, and the
//! name of a batch where a job is expected, or the reverse.
//!
//! A real name always wins over `last`. Where jobs have no user, or a master does not answer, the latest job may be the
//! wrong one, so `last` is refused for commands that change something.

use mutirao_cli_support::{CliResult, CommandError};
use mutirao_client::ask::AskError;
use mutirao_client::batches::{BatchSummary, current_user};
use mutirao_client::connection::Connection;
use mutirao_client::failover::ask_about;
use mutirao_client::gather::{Gathered, records};
use mutirao_client::waiting::status_query;
use mutirao_os::PROGRAM;
use mutirao_wire::{BatchName, ErrorCode, JOBS_PAGE, JobId, JobRef, JobStatus, RecordsQuery, status_words};

use super::exit;
use super::node_args::ToArgs;

pub(super) const LAST: &str = "last";

/// What a name refers to.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Work {
    Job(JobRef),
    Batch(BatchName),
}

/// What a command expects, and what `last` therefore means.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Noun {
    Job,
    Batch,
}

/// Whether a command only reads.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Access {
    Read,
    Change,
}

/// Whether a word ends like the ids that masters give out, such as `3fa9c1d2-7-42`.
fn resembles_id(word: &str) -> bool {
    word.split('-').count() > 2 && word.rsplit('-').take(2).all(|part| part.parse::<u64>().is_ok())
}

/// The distinct names in these arguments. A line such as `ID QUEUED`, in one argument or several, counts as its id.
pub(super) fn typed<'a>(arguments: impl IntoIterator<Item = &'a str>) -> Vec<&'a str> {
    let is_code = |word: &str| JobStatus::parse(word.trim_end_matches([',', ':'])).is_some();
    let is_word = |word: &str| JobStatus::ALL.map(status_words::word).contains(&word.trim_end_matches([',', ':']));
    let is_line = |words: &[&str]| matches!(words, [id, it, ..] if resembles_id(id) && (is_code(it) || is_word(it)));
    let mut words = Vec::new();
    for argument in arguments {
        let parts = Vec::from_iter(argument.split_whitespace());
        words.extend(if is_line(&parts) { parts } else { vec![argument] });
    }
    let mut names = Vec::new();
    let mut rest = &words[..];
    while let Some(name) = rest.first() {
        if !names.contains(name) {
            names.push(*name);
        }
        let used = if !is_line(rest) {
            1
        } else if rest[1].ends_with([',', ':']) {
            // A reason follows, which may mention other jobs and batches. It ends where the next line begins.
            (2..rest.len()).find(|at| is_line(&rest[*at..]) && is_code(rest[at + 1])).unwrap_or(rest.len())
        } else {
            2
        };
        rest = &rest[used..];
    }
    names
}

/// Finds what a valid name refers to. An unknown one is taken as a `noun`, so that the command itself reports it.
pub(super) fn resolve(to: &ToArgs, name: &str, noun: Noun, access: Access) -> CliResult<Work> {
    let job = JobId::new(name).map(JobRef::Id);
    let batch = BatchName::new(name);
    let is_id = resembles_id(name)
        && name.split('-').next().is_some_and(|it| u32::from_str_radix(it, 16).is_ok() && it.len() == 8);
    // The usual cases need no request.
    let (job, batch) = match (noun, job, batch) {
        (Noun::Job, Some(job), Some(batch)) if !is_id => (job, batch),
        (Noun::Batch, Some(job), Some(batch)) if resembles_id(name) || name == LAST => (job, batch),
        (Noun::Batch, _, Some(batch)) => return Ok(Work::Batch(batch)),
        (_, Some(job), _) => return Ok(Work::Job(job)),
        _ => return Err(CommandError::usage(format!("`{name}` is not the name of a job or batch"))),
    };
    let is_job = || match ask_about(&mut to.open(), &job, &status_query(job.clone(), None)) {
        Err(error) if error.is_code(&ErrorCode::NotFound) => Ok(false),
        other => other.map(|_| true),
    };
    let is_batch = || Ok::<_, AskError>(!BatchSummary::fetch(&to.join()?, Some(&batch))?.merged().is_empty());
    if name == LAST {
        return if is_batch()? { Ok(Work::Batch(batch)) } else { latest(&mut to.join()?, noun, access) };
    }
    // Errors are left to the command, which may wait for its master.
    let is_batch = match noun {
        Noun::Job => is_batch().unwrap_or(false) && !is_job().unwrap_or(true),
        Noun::Batch => is_batch().unwrap_or(true) || !is_job().unwrap_or(false),
    };
    Ok(if is_batch { Work::Batch(batch) } else { Work::Job(job) })
}

/// The job that the user has submitted last, or the batch that the user has added to last. Names it on standard error.
pub(super) fn latest(connection: &mut Connection, noun: Noun, access: Access) -> CliResult<Work> {
    let owner = current_user(connection);
    let newest = Some(JOBS_PAGE as u32);
    let query = RecordsQuery { owner: owner.clone(), newest, ..RecordsQuery::default() };
    let Gathered { found, unreachable } = records(connection, &query, false)?;
    let jobs = found.into_iter().flat_map(|master| master.answer);
    let jobs = jobs.filter(|job| job.options.owner == owner && (noun == Noun::Job || job.options.batch.is_some()));
    let word = if noun == Noun::Job { "job" } else { "batch" };
    let mut work = jobs.min_by_key(|job| job.view.age).map(|job| match (noun, job.options.batch) {
        (Noun::Batch, Some(batch)) => (batch.to_string(), Work::Batch(batch)),
        _ => (job.view.job_id.to_string(), Work::Job(JobRef::Id(job.view.job_id))),
    });
    if work.is_none() && noun == Noun::Batch {
        // A whole page of single jobs may have followed the batch.
        let batches = BatchSummary::fetch(connection, None)?.views()?.into_iter();
        let own = batches.filter(|batch| batch.owners.first() == owner.as_ref()).min_by_key(|batch| batch.age);
        work = own.map(|batch| (batch.name.to_string(), Work::Batch(batch.name)));
    }
    let (name, work) = work.ok_or_else(|| format!("`{LAST}` is your latest {word}, but you have none"))?;
    let doubt = match unreachable.first() {
        Some(error) => Some(format!("a later one may be at another master ({error})")),
        None => owner.is_none().then(|| "jobs have no user here, so it may be somebody else's".to_owned()),
    };
    match doubt {
        Some(doubt) if access == Access::Change => {
            let error = CommandError::from(format!("the latest {word} is {name}, but {doubt}"));
            return Err(error.with_hint("if you mean it, type its name").before_any_change());
        }
        Some(doubt) => eprintln!("note: the latest {word} is {name}, but {doubt}"),
        None => eprintln!("{word} {name}"),
    }
    Ok(work)
}

impl Work {
    /// The job. For a batch, the error names `batch VERB`.
    pub(super) fn job(self, verb: &str) -> CliResult<JobRef> {
        match self {
            Work::Job(job) => Ok(job),
            Work::Batch(name) => Err(format!("`{name}` is a batch; use `{PROGRAM} batch {verb} {name}`").into()),
        }
    }

    /// The batch. For a job, the error names `job VERB`.
    pub(super) fn batch(self, verb: &str) -> CliResult<BatchName> {
        match self {
            Work::Batch(name) => Ok(name),
            Work::Job(JobRef::Id(id)) => Err(format!("`{id}` is a job; use `{PROGRAM} job {verb} {id}`").into()),
            Work::Job(_) => Err(format!("this is a job; use `{PROGRAM} job {verb}`").into()),
        }
    }
}

/// Runs a command for each item, also after an error. Returns the first exit code that is not 0.
pub(super) fn for_each<T>(items: impl IntoIterator<Item = T>, mut run: impl FnMut(T) -> CliResult) -> u8 {
    let codes = items.into_iter().map(|item| run(item).unwrap_or_else(CommandError::report));
    codes.fold(exit::OK, |first, code| if first == exit::OK { code } else { first })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_printed_line_counts_as_its_id_whether_quoted_or_not() {
        for (line, names) in [
            ("a-1-1 QUEUED", &["a-1-1"][..]),
            ("a-1-1 waiting", &["a-1-1"]),
            ("a-1-1 OK, submitted before with this key", &["a-1-1"]),
            ("a-1-3 DELAYED: job a-1-2 failed in batch split\na-1-4 QUEUED", &["a-1-3", "a-1-4"]),
        ] {
            assert_eq!(typed([line]), names);
            assert_eq!(typed(line.split_whitespace()), names);
        }
    }

    #[test]
    fn other_names_stay_as_they_are_but_count_once() {
        assert_eq!(typed(["sweep", "OK", "my key", "a-1-1", "sweep"]), ["sweep", "OK", "my key", "a-1-1"]);
    }
}

//! Asks before a command cancels or removes another user's work, or deletes files that nobody has fetched.
//!
//! The question guards against mistakes; masters decide what a token may do. It is asked only if standard error is a
//! terminal. If standard input is something else, as under `xargs`, the answer is read from the controlling terminal.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal};

use mutirao_cli_support::{CliResult, CommandError};
use mutirao_client::batches::{BatchSummary, Thoroughness, current_user};
use mutirao_client::connection::Connection;
use mutirao_client::failover::ask_about;
use mutirao_client::waiting::{record_of, status_query};
use mutirao_os::PROGRAM;
use mutirao_wire::text::{counted, one_line};
use mutirao_wire::{BatchName, Body, JobRecord, JobRef, JobStatus, RecordsQuery};

use super::stderr;

const TERMINAL: &str = if cfg!(windows) { "CONIN$" } else { "/dev/tty" };

/// Whether a user can see a question and answer it.
pub(super) fn is_possible() -> bool {
    stderr::is_terminal() && (io::stdin().is_terminal() || File::open(TERMINAL).is_ok())
}

/// Asks a question, and returns whether the answer is yes.
pub(super) fn ask(question: &str) -> bool {
    ["y", "yes"].contains(&read_answer(&format!("{question} [y/N]")).as_str())
}

/// Shows a prompt, and returns the answer in lower case. It is empty if none can be read.
pub(super) fn read_answer(prompt: &str) -> String {
    eprint!("{} ", one_line(prompt));
    let mut answer = String::new();
    let read = if io::stdin().is_terminal() {
        io::stdin().read_line(&mut answer)
    } else {
        File::open(TERMINAL).and_then(|terminal| BufReader::new(terminal).read_line(&mut answer))
    };
    if !answer.ends_with('\n') {
        eprint!("\n");
    }
    read.map(|_| answer.trim().to_lowercase()).unwrap_or_default()
}

fn require(question: &str) -> CliResult<()> {
    if ask(question) { Ok(()) } else { Err("not confirmed, so nothing was changed".into()) }
}

/// Confirms an action such as `Cancel`, if the job is another user's and the action could still change it.
pub(super) fn for_job(connection: &mut Connection, action: &str, job: &JobRef) -> CliResult<()> {
    if !is_possible() {
        return Ok(());
    }
    let Body::JobAnswer(answer) = ask_about(connection, job, &status_query(job.clone(), None))?.message.body else {
        return Ok(());
    };
    if matches!(answer.job.status, JobStatus::Ok | JobStatus::Nok | JobStatus::Cancelled) {
        return Ok(());
    }
    let id = &answer.job.job_id;
    match record_of(connection, id, RecordsQuery::default()).and_then(|record| record.options.owner) {
        Some(owner) if current_user(connection).as_ref() != Some(&owner) => {
            require(&format!("{action} job {id}, which belongs to {owner}?"))
        }
        _ => Ok(()),
    }
}

/// Confirms cancelling these jobs, if any belong to other users.
pub(super) fn for_cancelling<'a>(
    connection: &mut Connection,
    jobs: impl Iterator<Item = &'a JobRecord>,
) -> CliResult<()> {
    let mut owners = Vec::from_iter(jobs.filter_map(|job| job.options.owner.as_deref()));
    if !owners.is_empty() && is_possible() {
        let user = current_user(connection);
        owners.retain(|owner| Some(*owner) != user.as_deref());
        if !owners.is_empty() {
            let jobs = counted(owners.len() as u64, "unfinished job");
            return require(&format!("Cancel {jobs} of {}?", Vec::from_iter(BTreeSet::from_iter(owners)).join(", ")));
        }
    }
    Ok(())
}

/// Confirms removing a batch, if other users have jobs in it or it has unfetched files. If nobody can be asked, the
/// files prevent it.
pub(super) fn for_removing(summary: &BatchSummary, name: &BatchName) -> CliResult<()> {
    let others = if is_possible() { summary.other_users().join(", ") } else { String::new() };
    let whose = if others.is_empty() { others } else { format!(", with the jobs and results of {others}") };
    if !summary.has_unfetched_files(name, Thoroughness::Exact)? {
        return if whose.is_empty() { Ok(()) } else { require(&format!("Remove batch `{name}`{whose}?")) };
    }
    let fact = format!("batch `{name}` has the only copy of files that its jobs wrote");
    let advice = format!("to save them all: {PROGRAM} batch results {name} --output-dir DIR");
    if !is_possible() {
        let hint = format!("{advice}; to delete them, add --force");
        return Err(CommandError::from(format!("{fact}, so nothing was removed")).with_hint(hint));
    }
    eprintln!("warning: {fact}; {advice}");
    require(&format!("Delete those files, and remove batch `{name}`{whose}?"))
}

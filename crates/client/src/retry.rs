//! Retries a job. Only a retry with changes needs a master that knows `RETRY`.

use std::io;
use std::path::{Path, PathBuf};

use mutirao_wire::{Body, JobAnswer, JobId, JobRecord, JobRef, JobView, RecordsQuery, Retry, RetryOptions};

use crate::Client;
use crate::ask::{AskError, Reply};
use crate::connection::Connection;
use crate::failover::ask_about;
use crate::files::amend::amend;
use crate::files::inputs::Exclusions;
use crate::waiting::{record_of, status_query};

impl Client {
    /// Queues a failed or buried job again, under the same id, and also a cancelled one if the options say so.
    ///
    /// Each of `inputs` replaces the file or directory with its path among the inputs of the job, or is added to them.
    /// The others stay as they were sent. A master that is too old for changes refuses them, and leaves the job alone.
    pub fn retry(&mut self, job: &JobId, options: &RetryOptions, inputs: &[&Path]) -> Result<JobView, AskError> {
        let paths = Vec::from_iter(inputs.iter().map(PathBuf::from));
        let none = Exclusions::new(&[], None).map_err(AskError::Files)?;
        self.node.roam();
        retry(&mut self.node, &JobRef::Id(job.clone()), options, &paths, &none).map(|retried| retried.job)
    }
}

/// A job that waits again.
pub struct Retried {
    /// The answer of its master.
    pub line: String,
    pub job: JobView,
    /// What it was before, if the master tells.
    pub before: Option<JobRecord>,
}

/// The request that the oldest possible master understands.
pub fn request(retry: Retry) -> Body {
    let is_unchanged = retry.options == RetryOptions::default() && retry.files.is_none();
    if is_unchanged { Body::Kick(retry.job) } else { Body::Retry(Box::new(retry)) }
}

/// Retries a job at the master that has it, with these newer inputs.
pub fn retry(
    master: &mut Connection,
    job: &JobRef,
    options: &RetryOptions,
    inputs: &[PathBuf],
    exclusions: &Exclusions,
) -> Result<Retried, AskError> {
    let before = match ask_about(master, job, &status_query(job.clone(), None)) {
        // A token may allow the retry, but no questions.
        Err(AskError::Refused(..)) if inputs.is_empty() => None,
        reply => {
            let (_, found) = read(reply?, master)?;
            record_of(master, &found.job_id, RecordsQuery::default())
        }
    };
    let mut retry = Retry { job: job.clone(), options: options.clone(), files: None, tree: false };
    let upload = || {
        let record =
            before.as_ref().ok_or_else(|| io::Error::other("the master does not tell the inputs of the job"))?;
        amend(master, inputs, exclusions, [(record, &mut retry)].into_iter())
    };
    let _hold = (!inputs.is_empty()).then(upload).transpose().map_err(AskError::Files)?;
    let reply = ask_about(master, job, &request(retry))?;
    read(reply, master).map(|(line, job)| Retried { line, job, before })
}

fn read(reply: Reply, master: &Connection) -> Result<(String, JobView), AskError> {
    match reply.message.body {
        Body::RetryAnswer(_) => reply.read(master.address()),
        _ => reply.read(master.address()).map(|(line, JobAnswer { job, .. })| (line, job)),
    }
}

//! Retries a job. The master needs to support `RETRY` only if the retry changes the job.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use mutirao_wire::observation::{EXCERPT_FIELD, OBSERVED_FIELD, Observation, unescape_path};
use mutirao_wire::{Body, JobAnswer, JobId, JobRecord, JobRef, JobView, RecordsQuery, RetryOptions, RetryRequest};

use crate::Client;
use crate::ask::{AskError, NodeReply};
use crate::connection::Connection;
use crate::failover::ask_about;
use crate::files::amend::amend;
use crate::files::inputs::Exclusions;
use crate::waiting::{record_of, status_query};

impl Client {
    /// Requeues a failed or buried job under the same id. A cancelled job can be requeued too, if the options allow it.
    ///
    /// Each of `inputs` replaces the job's input with the same path, or is added if there is none. The other inputs are
    /// unchanged.
    pub fn retry(&mut self, job: &JobId, options: &RetryOptions, inputs: &[&Path]) -> Result<JobView, AskError> {
        let paths = Vec::from_iter(inputs.iter().map(PathBuf::from));
        let none = Exclusions::new(&[], None).map_err(AskError::Files)?;
        self.node.allow_failover();
        retry(&mut self.node, &JobRef::Id(job.clone()), options, &paths, &none).map(|retried| retried.job)
    }
}

/// How many of the `succeeded` jobs have used one of the inputs that a retry `replaces`, and which inputs those are. A job
/// whose result lacks a complete report has used all.
pub fn outdated_by_retry<'a>(
    replaces: &[PathBuf],
    succeeded: impl Iterator<Item = &'a JobRecord>,
) -> (usize, BTreeSet<PathBuf>) {
    let mut count = 0;
    let mut paths = BTreeSet::new();
    for job in succeeded {
        let result = job.view.result.as_ref();
        let member = result.and_then(|it| it.member(EXCERPT_FIELD).or_else(|| it.member(OBSERVED_FIELD)));
        let report = member.and_then(|member| serde_json::from_str::<Observation>(member.as_str()).ok());
        let is_used = |path: &&PathBuf| {
            let Some(Observation { inside, is_incomplete: false, .. }) = &report else { return true };
            // An input is staged under its path, or under its last name.
            let names = [path.strip_prefix(".").unwrap_or(path), path.file_name().unwrap_or_default().as_ref()];
            inside.keys().any(|used| names.iter().any(|name| unescape_path(used).starts_with(name)))
        };
        let used = Vec::from_iter(replaces.iter().filter(is_used).cloned());
        count += usize::from(!used.is_empty());
        paths.extend(used);
    }
    (count, paths)
}

/// A job that has been queued again.
pub struct RetriedJob {
    /// The master's answer, as the raw line.
    pub line: String,
    pub job: JobView,
    /// The job's record from before the retry, if the master provides it.
    pub before: Option<JobRecord>,
}

/// Builds the request: `KICK`, which all masters understand, or `RETRY` if the job is changed.
pub fn request(retry: RetryRequest) -> Body {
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
) -> Result<RetriedJob, AskError> {
    let before = match ask_about(master, job, &status_query(job.clone(), None)) {
        // The token may permit the retry but not the status query, so continue without the record.
        Err(AskError::Refused(..)) if inputs.is_empty() => None,
        reply => {
            let (_, found) = read(reply?, master)?;
            record_of(master, &found.job_id, RecordsQuery::default())
        }
    };
    let mut retry = RetryRequest { job: job.clone(), options: options.clone(), files: None, lab_only: false };
    let upload = || {
        let record = before.as_ref().ok_or_else(|| {
            io::Error::other("the master did not report the job's inputs, so they cannot be replaced")
        })?;
        amend(master, inputs, exclusions, [(record, &mut retry)].into_iter())
    };
    let _hold = (!inputs.is_empty()).then(upload).transpose().map_err(AskError::Files)?;
    let reply = ask_about(master, job, &request(retry))?;
    read(reply, master).map(|(line, job)| RetriedJob { line, job, before })
}

fn read(reply: NodeReply, master: &Connection) -> Result<(String, JobView), AskError> {
    match reply.message.body {
        Body::RetryAnswer(answer) => Ok((reply.line, answer.job)),
        _ => reply.read(master.address()).map(|(line, JobAnswer { job, .. })| (line, job)),
    }
}

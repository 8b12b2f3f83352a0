//! Receives a cancelled job's files, which reach the master after the job has ended.
//!
//! The queue and the loans release a stopped attempt immediately, so the upload does not occupy a slot. Only a client
//! that requests the outputs waits, until the worker finishes or times out.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use mutirao_files::link::LinkRequest;
use mutirao_files::store::Folder;
use mutirao_state_machine::LinkId;
use mutirao_wire::files::{attempt_of, folder_of};
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, JobStatus};

use crate::Transfers;
use crate::grants::{TransferGrant, WriteGrant, busy, forbidden};

/// How long to wait for an unresponsive worker. A worker with files to send reports every second.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);

/// The stopped attempts that may still upload files, each with its deadline and the link on which it was stopped.
#[derive(Default)]
pub(crate) struct StoppedAttempts(BTreeMap<Attempt, (Time, Option<LinkId>)>);

impl StoppedAttempts {
    /// Extends the deadlines of all attempts on the same link while one attempt's files arrive, because the others'
    /// reports may be queued behind those files.
    pub(crate) fn on_progress(&mut self, attempt: &Attempt, now: Time) {
        let Some(&(_, busy)) = self.0.get(attempt) else { return };
        for (until, _) in self.0.values_mut().filter(|(until, link)| *link == busy && now < *until) {
            *until = now + SILENCE_TIMEOUT;
        }
    }

    /// The number of stopped attempts that may still send files through the lender on this link.
    pub(crate) fn count_via(&self, lender: LinkId, now: Time) -> usize {
        self.0.values().filter(|(until, link)| *link == Some(lender) && now < *until).count()
    }

    pub(crate) fn remove_expired(&mut self, now: Time) {
        self.0.retain(|_, (until, _)| now < *until);
    }
}

impl Transfers<'_> {
    /// Records that the worker or lender on this link is being told to stop an attempt, and may still upload its files.
    pub(crate) fn expect_files_of(&mut self, attempt: &Attempt, link: LinkId) {
        if self.has_directory(&attempt.job_id) {
            self.files.stopped.0.insert(attempt.clone(), (self.now + SILENCE_TIMEOUT, Some(link)));
            self.files.mark_used(self.now);
        }
    }

    /// Whether the files of a cancelled job are on their way to this folder.
    pub(crate) fn awaits_files(&self, folder: &str) -> bool {
        let now = self.now;
        let Some(attempt) = attempt_of(folder) else { return false };
        self.files.stopped.0.get(&attempt).is_some_and(|(until, _)| now < *until)
            && self
                .host
                .view()
                .files_of(&attempt.job_id, now)
                .is_some_and(|(_, job)| job.status == JobStatus::Cancelled)
    }

    /// Authorises the upload of a stopped attempt's partial outputs (`PUT` with `STOPPED`). They are wanted only if the
    /// job was cancelled. A worker does not know why its attempt was stopped, so it always offers them.
    pub(crate) fn grant_stopped_upload(
        &mut self,
        folder: &str,
        lender: Option<String>,
        request: &LinkRequest,
    ) -> io::Result<TransferGrant> {
        let unwanted = || {
            forbidden(
                "the master keeps a stopped attempt's partial outputs only if the job was cancelled during that \
             attempt",
            )
        };
        let now = self.now;
        let view = self.host.view();
        let attempt = attempt_of(folder).ok_or_else(unwanted)?;
        let found = view.files_of(&attempt.job_id, now).filter(|(_, job)| job.attempt == attempt.attempt);
        let (set, job) = found.ok_or_else(unwanted)?;
        match job.status {
            JobStatus::Cancelled => {}
            JobStatus::Running if !view.is_running(&attempt) => {
                return Err(busy(
                    "the master cannot accept the job's partial outputs until it has stored the job's final \
                     status",
                ));
            }
            _ => return Err(unwanted()),
        }
        let (until, _) = self.files.stopped.0.entry(attempt.clone()).or_default();
        *until = if request.stopped == Some(true) { now + SILENCE_TIMEOUT } else { now };
        let Some(root) = request.folders.first().and_then(|folder| folder.roots.first()) else {
            return Ok(TransferGrant::Nothing { wait: false });
        };
        let folder = Folder { set: set.to_string(), folder: folder_of(&job), roots: vec![*root] };
        Ok(TransferGrant::Write(WriteGrant::for_attempt(attempt, lender, folder)))
    }
}
